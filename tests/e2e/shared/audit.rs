//! What must hold after each step, whatever the step is about.

use super::Expected;
use super::clients::{self, Clients};
use super::stage::Stage;
use crate::network::network_test::NetworkTest;
use chrono::{DateTime, Utc};
use hathi_test_support::writers::{Accepted, TABLE};
use hathi_test_support::{check, sql, stall};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// The cluster as a step finds it.
pub struct Before {
    at: Instant,
    wall_clock: DateTime<Utc>,
    last_row: Accepted,
    postmaster: Option<u32>,
    reads: u64,
}

impl Before {
    pub fn now(test: &NetworkTest, clients: &Clients) -> Self {
        Self {
            at: Instant::now(),
            wall_clock: Utc::now(),
            last_row: test.writers.last().expect("a row"),
            postmaster: test.cluster.nodes[test.primary].postmaster(),
            reads: clients.reads().current,
        }
    }
}

/// Waits until the cluster is whole, armed and healthy, and takes writes.
pub async fn settle(test: &mut NetworkTest) {
    let cluster = &test.cluster;
    let names = clients::slots().as_object().expect("a mapping").len();
    let has_slots = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_type = 'logical' HAVING count(*) = {names}"
    );
    for node in &cluster.nodes {
        let what = format!("the consumers' slots, and no other logical one, on {}", node.name);
        cluster.wait(&what, || sql::value(node.pg(), &has_slots)).await;
    }
    let primary = test.ready().await;
    let is_healthy = || async {
        let (status, said) = cluster.run_ctl(primary, "health").await;
        if status == 0 && said.contains("Writes work") { Ok(()) } else { Err(said) }
    };
    cluster.wait("`health` finds nothing", is_healthy).await;
    assert_eq!(test.writes(Instant::now()).await, primary, "{}", cluster.report());
    test.primary = primary;
}

pub async fn audit(stage: &mut Stage, before: &Before, expected: &Expected) {
    settle(&mut stage.test).await;
    let (test, clients) = (&stage.test, &stage.clients);
    let all = test.writers.with_rows(<[Accepted]>::to_vec);
    let first = all.iter().position(|row| *row == before.last_row).expect("the journal keeps it");
    check::no_row_is_lost(&test.cluster, &all, &[]).await;
    check_outage(test, before, &all[first..], expected);
    check_copies(test, clients, &all[first..]).await;

    let has_read = || async {
        let reads = clients.reads();
        if reads.current > before.reads + 1 { Ok(reads) } else { Err(clients.report()) }
    };
    let stale = test.cluster.wait("a read through the balancer", has_read).await.stale;
    assert!(
        stale.is_empty(),
        "reads have missed the confirmed rows {stale:?}\n{}",
        clients.report()
    );

    let agrees = || async {
        let listed = interruptions_since(test, before.wall_clock).await?;
        compare_interruptions(&listed, &gaps(test, before.at))?;
        compare_leaders(test, &listed, &all[first..])
    };
    test.cluster.wait("`events` agrees with the writers", agrees).await;
}

/// Returns the members that took over, in their order.
fn successors(rows: &[Accepted]) -> Vec<usize> {
    let mut firsts = rows.to_vec();
    firsts.sort_by_key(|row| row.timeline);
    firsts.dedup_by_key(|row| row.timeline);
    firsts
        .array_windows()
        .filter(|[old, new]| old.node != new.node)
        .map(|[_, new]| new.node)
        .collect()
}

/// Checks that the leader has changed only if the step calls for it, and that writes were back in time.
fn check_outage(test: &NetworkTest, before: &Before, rows: &[Accepted], expected: &Expected) {
    let report = || format!("{expected:?}\n{}", test.cluster.report());
    let successors = successors(rows);
    assert!(
        expected.new_leaders.contains(&successors.len()),
        "{successors:?} took over: {}",
        report()
    );
    let is_same_server = test.cluster.nodes[test.primary].postmaster() == before.postmaster;
    assert!(is_same_server || !expected.keeps_primary, "the primary was restarted: {}", report());
    check_gaps(test, before.at, expected);
}

/// Checks that writes were back in time after each gap since `since`. A test with a cluster of its own calls this too.
pub fn check_gaps(test: &NetworkTest, since: Instant, expected: &Expected) {
    let report = || format!("{expected:?}\n{}", test.cluster.report());
    for (from, to) in gaps(test, since) {
        let limit = expected.longest_gap + stall::allowance(from, to);
        println!("no write for {:.1?} of {limit:.1?}", to - from);
        assert!(to - from <= limit, "no write for {:?}: {}", to - from, report());
    }
}

/// Waits until the standbys, the consumer and the subscriber have each of these rows.
async fn check_copies(test: &NetworkTest, clients: &Clients, rows: &[Accepted]) {
    let confirmed: HashSet<u64> = rows.iter().map(|row| row.id).collect();
    let first = *confirmed.iter().min().expect("a row");
    let has_all = |present: HashSet<u64>| {
        let missing = Vec::from_iter(confirmed.difference(&present));
        let Some(lowest) = missing.iter().min() else { return Ok(()) };
        Err(format!("{} rows are missing, from {lowest} on\n{}", missing.len(), clients.report()))
    };
    let query = format!("SELECT id FROM {TABLE} WHERE id >= {first}");
    for node in [test.replica(), test.other_replica()].map(|i| &test.cluster.nodes[i]) {
        let probe = || async {
            let ids = sql::query(node.pg(), &query).await?.into_iter().flatten().flatten();
            has_all(ids.flat_map(|id| id.parse()).collect())
        };
        test.cluster.wait(&format!("each confirmed row on {}", node.name), probe).await;
    }
    let consumer = || async { has_all(clients.consumed()) };
    test.cluster.wait("each confirmed row at the consumer", consumer).await;
    let subscriber = || async { has_all(clients.subscribed(first).await?) };
    test.cluster.wait("each confirmed row at the subscriber", subscriber).await;
}

/// Returns the entries as `hathi ctl` prints them for programs.
pub async fn events(test: &NetworkTest) -> Result<Vec<Value>, String> {
    let (_, said) = test.cluster.run_ctl(test.primary, "events -f json").await;
    serde_json::from_str(&said).map_err(|why| format!("{why}: {said}"))
}

fn time_of(entry: &Value) -> DateTime<Utc> {
    entry["at"].as_str().and_then(|at| at.parse().ok()).expect("the time of an entry")
}

/// Returns the interruptions that have ended after `since`.
async fn interruptions_since(
    test: &NetworkTest,
    since: DateTime<Utc>,
) -> Result<Vec<Value>, String> {
    let mut listed = events(test).await?;
    listed.retain(|entry| {
        let lasted = entry["writes_stopped_ms"].as_u64().map(Duration::from_millis);
        lasted.is_some_and(|lasted| time_of(entry) + lasted > since)
    });
    Ok(listed)
}

/// Returns the times after `since` in which no row was acknowledged for over half a second, or the primary changed.
pub fn gaps(test: &NetworkTest, since: Instant) -> Vec<(Instant, Instant)> {
    test.writers.with_rows(|rows| {
        let pairs = rows.array_windows().filter(|[_, next]| next.acked > since);
        let pairs = pairs
            .filter(|[last, next]| next.acked - last.acked > SECOND / 2 || next.node != last.node);
        pairs.map(|[last, next]| (last.acked, next.acked)).collect()
    })
}

/// Holds listed interruptions to the gaps of the writers: none is invented, and no long one is missing.
pub fn compare_interruptions(listed: &[Value], gaps: &[(Instant, Instant)]) -> Result<(), String> {
    let complaint = |what| {
        let seen = Vec::from_iter(gaps.iter().map(|(from, to)| (from.elapsed(), *to - *from)));
        Err(format!(
            "{what}: {}; at {} the ages and lengths of the writers' gaps are {seen:?}",
            json!(listed),
            Utc::now()
        ))
    };
    let mut unlisted = gaps.to_vec();
    for entry in listed {
        let ms = Duration::from_millis(entry["writes_stopped_ms"].as_u64().expect("a duration"));
        let at = Instant::now() - (Utc::now() - time_of(entry)).to_std().unwrap_or_default();
        let fits = |(from, to): &(Instant, Instant)| {
            let limit = SECOND + stall::allowance(*from, *to);
            ms.abs_diff(*to - *from) <= limit && at.max(*from) - at.min(*from) <= limit
        };
        match unlisted.iter().position(fits) {
            Some(index) => drop(unlisted.remove(index)),
            // A restart can be too short for a gap. Waiting commits are listed only after a second.
            None if ms < SECOND && entry["kind"] != "interruption" => {}
            None => return complaint("an entry is invented, or has the wrong times"),
        }
    }
    let is_long =
        |(from, to): &(Instant, Instant)| *to - *from > 2 * SECOND + stall::allowance(*from, *to);
    if unlisted.iter().any(is_long) { complaint("an entry is missing") } else { Ok(()) }
}

/// Checks that the entries name the writers' successors, no loss, and no lease that has ended.
fn compare_leaders(test: &NetworkTest, listed: &[Value], rows: &[Accepted]) -> Result<(), String> {
    let seen = successors(rows).into_iter().map(|node| test.cluster.nodes[node].name.as_str());
    let seen = Vec::from_iter(seen);
    let named = Vec::from_iter(listed.iter().filter_map(|entry| entry["new_leader"].as_str()));
    let text = json!(listed).to_string();
    assert!(!text.contains("lease had ended"), "{text}\n{}", test.cluster.report());
    // No election proves that the candidate of an operator's failover has every commit.
    let fears_loss =
        |it: &Value| it["commits_lost"] == true && it["why"] != "failover by an operator";
    let is_right = named == seen && !listed.iter().any(fears_loss);
    if is_right { Ok(()) } else { Err(format!("{seen:?} took over without a loss: {text}")) }
}
