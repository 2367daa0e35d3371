//! The cluster's list of events, held to what its clients saw.

use super::network_test::NetworkTest;
use super::on_machines;
use crate::shared::{Expected, compare_interruptions, events, gaps, steps};
use chrono::{DateTime, Utc};
use hathi_test_support::process::signal_pid;
use hathi_test_support::sql;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the last entry that has these fields. A text counts if the field contains it.
fn find(all: &[Value], fields: &Value) -> Result<Value, String> {
    let has = |entry: &Value, (key, wanted): (&String, &Value)| match (
        entry[key].as_str(),
        wanted.as_str(),
    ) {
        (Some(text), Some(part)) => text.contains(part),
        _ => entry[key] == *wanted,
    };
    let fits = |entry: &&Value| fields.as_object().expect("fields").iter().all(|it| has(entry, it));
    all.iter().rfind(fits).cloned().ok_or_else(|| json!(all).to_string())
}

/// Waits for such an entry.
async fn entry(test: &NetworkTest, fields: Value) -> Value {
    let probe = || async { find(&events(test).await?, &fields) };
    test.cluster.wait(&format!("an event with {fields}"), probe).await
}

/// Kills the session of a client, so that the postmaster ends all others and recovers.
async fn kill_backend(test: &NetworkTest) {
    let find = "SELECT min(pid) FROM pg_stat_activity WHERE query LIKE 'INSERT%'";
    let pid = sql::value(test.cluster.nodes[test.primary].pg(), find).await.expect("a writer");
    signal_pid(pid.parse().expect("a number"), Signal::KILL);
}

/// Without fast failover no heartbeat looks at the server, which has recovered before the next cycle.
#[test]
fn a_crash_a_request_and_a_stop_are_on_record() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({"fast_failover": "off"})).await;
        let (old, name) = (test.primary, test.cluster.nodes[test.primary].name.clone());
        let edit = "edit-config --force -p application_name=private";
        let (code, said) = test.cluster.run_ctl(old, edit).await;
        assert_eq!(code, 0, "{said}");
        kill_backend(&test).await;
        let key = "postgresql.parameters.application_name";
        entry(&test, json!({"kind": "configuration", "what": key, "asked_by": "@"})).await;
        let crash = entry(&test, json!({"kind": "crash", "member": name, "ended_at": "T"})).await;
        assert!(crash["writes_stopped_ms"].is_u64(), "{crash}");

        test.ready().await;
        test.cluster.stop_agent(old).await;
        test.primary = test.another_writes(old, Instant::now()).await.0;
        let (what, new) =
            (format!("the agent of {name} was stopped"), &test.cluster.nodes[test.primary].name);
        entry(&test, json!({"what": what, "new_leader": new, "commits_lost": false})).await;
        let (_, history) = test.cluster.run_ctl(test.primary, "history").await;
        assert!(history.contains("the leader's agent was stopped"), "{history}");
        let (_, lines) = test.cluster.run_ctl(test.primary, "events").await;
        assert_eq!(lines.matches("; writes stopped for ").count(), 2, "{lines}");
        let listed = || async {
            let shown = test.cluster.get(test.primary, "/event-log").await?.json().to_string();
            if shown.contains(&what) { Ok(shown) } else { Err(shown) }
        };
        let shown = test.cluster.wait("the list in the REST API", listed).await;
        assert!(shown.contains(key) && !shown.contains("private"), "{shown}");
    });
}

/// No member lives to see the beginning. After it the records still show the old leader as running.
#[test]
fn a_power_cut_of_all_machines_has_its_whole_length() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({})).await;
        for returns_leader in [true, false] {
            let (old, began) = (test.primary, Instant::now());
            (0..3).for_each(|node| test.cluster.power_off(node));
            tokio::time::sleep(8 * SECOND).await;
            (0..3)
                .filter(|it| returns_leader || *it != old)
                .for_each(|it| test.cluster.power_on(it));
            test.writes(Instant::now()).await;
            test.primary = test.writers.with_rows(|rows| rows.last().expect("a row").node);
            let probe = || async {
                let mut listed = events(&test).await?;
                listed.retain(|it| it["writes_stopped_ms"].is_u64());
                let last = listed.last().filter(|it| it["what"].to_string().contains("went down"));
                compare_interruptions(last.cloned().as_slice(), &gaps(&test, began))
            };
            test.cluster.wait("an entry as long as the outage", probe).await;
            if returns_leader {
                test.primary = test.ready().await;
            }
        }
    });
}

/// Waits until writes go on, and until an interruption since `began` has these fields. The audit holds its times to the
/// writers'.
async fn listed(test: &mut NetworkTest, began: DateTime<Utc>, fields: Value) {
    // A killed process may still have answered a moment later.
    test.primary = test.writes(Instant::now() + SECOND / 2).await;
    let probe = || async {
        let mut all = events(test).await?;
        all.retain(|entry| {
            let ended = entry["ended_at"].as_str().and_then(|at| at.parse::<DateTime<Utc>>().ok());
            entry["writes_stopped_ms"].is_u64() && ended > Some(began)
        });
        find(&all, &fields)
    };
    test.cluster.wait(&format!("an interruption with {fields}"), probe).await;
}

fn failover() -> Value {
    json!({"kind": "failover", "commits_lost": false})
}

async fn a_death_is_listed(test: &mut NetworkTest) -> Expected {
    let (old, began) = (test.primary, Utc::now());
    test.cluster.power_off(old);
    test.another_writes(old, Instant::now()).await;
    test.cluster.power_on(old);
    listed(test, began, failover()).await;
    Expected::NEW_LEADER
}

/// The client on the unplugged machine goes on writing commits, which are never confirmed.
async fn an_unplugged_primary_is_listed_with_what_it_discards(test: &mut NetworkTest) -> Expected {
    let (old, began) = (test.primary, Utc::now());
    test.network.unplug(old);
    test.another_writes(old, Instant::now()).await;
    test.network.plug(old);
    listed(test, began, failover()).await;
    let name = &test.cluster.nodes[old].name;
    entry(test, json!({"kind": "discard", "member": name, "kept_wal": "/wal-"})).await;
    Expected::NEW_LEADER
}

async fn a_frozen_primary_is_listed(test: &mut NetworkTest) -> Expected {
    let (old, began) = (test.primary, Utc::now());
    test.cluster.freeze_node(old);
    test.another_writes(old, Instant::now()).await;
    test.cluster.thaw_node(old);
    listed(test, began, failover()).await;
    Expected::NEW_LEADER
}

async fn a_killed_postmaster_is_listed(test: &mut NetworkTest) -> Expected {
    let began = Utc::now();
    test.cluster.kill_postmaster(test.primary);
    listed(test, began, json!({"what": "crashed"})).await;
    Expected::CRASH
}

async fn a_killed_backend_is_listed(test: &mut NetworkTest) -> Expected {
    let began = Utc::now();
    kill_backend(test).await;
    listed(test, began, json!({"what": "crashed"})).await;
    Expected::CRASH
}

async fn a_stopped_agent_is_listed(test: &mut NetworkTest) -> Expected {
    let (old, began) = (test.primary, Utc::now());
    test.cluster.stop_agent(old).await;
    test.another_writes(old, Instant::now()).await;
    test.cluster.start_agent(old);
    listed(test, began, json!({"what": "was stopped", "commits_lost": false})).await;
    Expected::NEW_LEADER
}

async fn a_switchover_is_listed_with_its_requester(test: &mut NetworkTest) -> Expected {
    let (next, began) = (test.replica(), Utc::now());
    let words = format!("switchover --force --candidate {}", test.cluster.nodes[next].name);
    let (code, said) = test.cluster.run_ctl(next, &words).await;
    assert_eq!(code, 0, "{said}");
    listed(test, began, json!({"what": "handed over", "asked_by": "@", "commits_lost": false}))
        .await;
    let (_, lines) = test.cluster.run_ctl(test.primary, "events").await;
    assert!(!lines.lines().any(|line| line.ends_with("; writes stopped")), "{lines}");
    Expected::NEW_LEADER
}

async fn a_restart_is_listed_with_its_requester(test: &mut NetworkTest) -> Expected {
    let began = Utc::now();
    let words = format!("restart hathi-test {} --force", test.cluster.nodes[test.primary].name);
    let (code, said) = test.cluster.run_ctl(test.replica(), &words).await;
    assert_eq!(code, 0, "{said}");
    listed(test, began, json!({"what": "was restarted", "asked_by": "@"})).await;
    Expected::INTERRUPTION
}

async fn a_standby_is_off_for_some_seconds(test: &mut NetworkTest) -> Expected {
    test.cluster.power_off(test.replica());
    tokio::time::sleep(3 * SECOND).await;
    test.cluster.power_on(test.replica());
    Expected::CALM
}

async fn both_standbys_stand_still_for_some_seconds(test: &mut NetworkTest) -> Expected {
    let standbys = [test.replica(), test.other_replica()];
    standbys.iter().for_each(|standby| test.cluster.freeze_node(*standby));
    tokio::time::sleep(3 * SECOND).await;
    standbys.iter().for_each(|standby| test.cluster.thaw_node(*standby));
    Expected::INTERRUPTION.held_for(3 * SECOND)
}

steps! {
    quick: a_death_is_listed, a_killed_backend_is_listed, a_standby_is_off_for_some_seconds;
    full: a_switchover_is_listed_with_its_requester, an_unplugged_primary_is_listed_with_what_it_discards,
        a_frozen_primary_is_listed, a_killed_postmaster_is_listed, a_stopped_agent_is_listed,
        a_restart_is_listed_with_its_requester, both_standbys_stand_still_for_some_seconds;
}
