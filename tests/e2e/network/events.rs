//! The cluster's list of events, held to what its clients saw.

use super::network_test::NetworkTest;
use super::on_machines;
use hathi_test_support::process::signal_pid;
use hathi_test_support::{sql, stall};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the entries as `hathi ctl` prints them for programs.
async fn events(test: &NetworkTest) -> Result<Vec<Value>, String> {
    let (_, said) = test.cluster.run_ctl(test.primary, "events -f json").await;
    serde_json::from_str(&said).map_err(|why| format!("{why}: {said}"))
}

/// Waits for an entry that has these fields. A text counts if the field contains it.
async fn entry(test: &NetworkTest, fields: Value) -> Value {
    let has = |entry: &Value, (key, wanted): (&String, &Value)| match (
        entry[key].as_str(),
        wanted.as_str(),
    ) {
        (Some(text), Some(part)) => text.contains(part),
        _ => entry[key] == *wanted,
    };
    let probe = || async {
        let all = events(test).await?;
        let fits =
            |entry: &&Value| fields.as_object().expect("fields").iter().all(|it| has(entry, it));
        all.iter().rfind(fits).cloned().ok_or_else(|| json!(all).to_string())
    };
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
                compare(Failure::LoseBothStandbys, last.cloned().as_slice(), &gaps(&test, began))
            };
            test.cluster.wait("an entry as long as the outage", probe).await;
            if returns_leader {
                test.primary = test.ready().await;
            }
        }
    });
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    PowerOff,
    Unplug,
    Freeze,
    KillPostmaster,
    KillBackend,
    StopAgent,
    Switchover,
    Restart,
    LoseOneStandby,
    LoseBothStandbys,
}

/// Causes the failure, waits until writes go on, and repairs it.
async fn play(test: &mut NetworkTest, failure: Failure) {
    let (old, one, other) = (test.primary, test.replica(), test.other_replica());
    let (began, name) = (Instant::now(), test.cluster.nodes[old].name.clone());
    match failure {
        Failure::PowerOff => {
            test.cluster.power_off(old);
            test.another_writes(old, began).await;
            test.cluster.power_on(old);
        }
        Failure::Unplug => {
            test.network.unplug(old);
            test.another_writes(old, began).await;
            test.network.plug(old);
        }
        Failure::Freeze => {
            test.cluster.freeze_node(old);
            test.another_writes(old, began).await;
            test.cluster.thaw_node(old);
        }
        Failure::KillPostmaster => test.cluster.kill_postmaster(old),
        Failure::KillBackend => kill_backend(test).await,
        Failure::StopAgent => {
            test.cluster.stop_agent(old).await;
            test.another_writes(old, began).await;
            test.cluster.start_agent(old);
        }
        Failure::Switchover | Failure::Restart => {
            let words = match failure {
                Failure::Restart => format!("restart hathi-test {name} --force"),
                _ => format!("switchover --force --candidate {}", test.cluster.nodes[one].name),
            };
            let (code, said) = test.cluster.run_ctl(one, &words).await;
            assert_eq!(code, 0, "{said}");
        }
        // These two last for some seconds.
        Failure::LoseOneStandby => {
            test.cluster.power_off(one);
            tokio::time::sleep(3 * SECOND).await;
            test.cluster.power_on(one);
        }
        Failure::LoseBothStandbys => {
            for standby in [one, other] {
                test.cluster.freeze_node(standby);
            }
            tokio::time::sleep(3 * SECOND).await;
            for standby in [one, other] {
                test.cluster.thaw_node(standby);
            }
        }
    }
    // A killed process may still have answered a moment later.
    test.writes(Instant::now() + SECOND / 2).await;
    test.cluster.healthy().await;
    test.primary = test.ready().await;
    test.writes(Instant::now()).await;
}

/// Returns the times after `since` in which no row was acknowledged for over half a second, or the primary changed.
fn gaps(test: &NetworkTest, since: Instant) -> Vec<(Instant, Instant)> {
    test.writers.with_rows(|rows| {
        let pairs = rows.array_windows().filter(|[_, next]| next.acked > since);
        let pairs = pairs
            .filter(|[last, next]| next.acked - last.acked > SECOND / 2 || next.node != last.node);
        pairs.map(|[last, next]| (last.acked, next.acked)).collect()
    })
}

/// Holds the interruptions that were listed during one failure to the gaps of the writers.
fn compare(failure: Failure, listed: &[Value], gaps: &[(Instant, Instant)]) -> Result<(), String> {
    let complaint = |what| {
        Err(format!(
            "{failure:?}: {what}: {}; the writers saw {:?}",
            json!(listed),
            Vec::from_iter(gaps.iter().map(|(from, to)| *to - *from))
        ))
    };
    let mut unlisted = gaps.to_vec();
    let ends_sessions = !matches!(failure, Failure::LoseOneStandby | Failure::LoseBothStandbys);
    for entry in listed {
        let ms = Duration::from_millis(entry["writes_stopped_ms"].as_u64().expect("a duration"));
        let at: chrono::DateTime<chrono::Utc> =
            entry["at"].as_str().expect("a time").parse().expect("a time");
        let at = Instant::now() - (chrono::Utc::now() - at).to_std().unwrap_or_default();
        let fits = |(from, to): &(Instant, Instant)| {
            let limit = SECOND + stall::allowance(*from, *to);
            ms.abs_diff(*to - *from) <= limit && at.max(*from) - at.min(*from) <= limit
        };
        match unlisted.iter().position(fits) {
            Some(index) => drop(unlisted.remove(index)),
            // The gap may be too short to be seen.
            None if ends_sessions && listed.len() == 1 && ms < SECOND => {}
            None => return complaint("an entry is invented, or has the wrong times"),
        }
    }
    let is_long =
        |(from, to): &(Instant, Instant)| *to - *from > 2 * SECOND + stall::allowance(*from, *to);
    if unlisted.iter().any(is_long) || ends_sessions && listed.is_empty() {
        return complaint("an entry is missing");
    }
    let says = |text: &str| json!(listed).to_string().contains(text);
    let has_cause = match failure {
        Failure::KillPostmaster | Failure::KillBackend => says("crashed"),
        Failure::StopAgent => says("was stopped") && says(r#""commits_lost":false"#),
        Failure::Switchover => says("handed over") && says("@") && says(r#""commits_lost":false"#),
        Failure::Restart => says("was restarted") && says("@"),
        Failure::PowerOff | Failure::Unplug | Failure::Freeze => {
            says(r#""kind":"failover""#) && says(r#""commits_lost":false"#)
        }
        Failure::LoseOneStandby | Failure::LoseBothStandbys => true,
    };
    if has_cause { Ok(()) } else { complaint("the cause, the requester or the loss is wrong") }
}

/// Each kind of failure comes twice, in a random order. `HATHI_EVENTS_SEED` repeats an order.
#[test]
fn twenty_random_failures_are_listed_as_the_clients_saw_them() {
    use Failure::*;
    let seed = std::env::var("HATHI_EVENTS_SEED")
        .map_or_else(|_| u64::from(std::process::id()), |it| it.parse().expect("a number"));
    let failures = [
        PowerOff,
        Unplug,
        Freeze,
        KillPostmaster,
        KillBackend,
        StopAgent,
        Switchover,
        Restart,
        LoseOneStandby,
        LoseBothStandbys,
    ]
    .repeat(2);
    let mut failures = Vec::from_iter(failures.into_iter().enumerate());
    failures.sort_by_key(|(index, _)| {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, index))
    });
    println!("seed {seed}: {failures:?}");
    on_machines(3, |network| async move {
        // Repeated failovers disarm the cluster for a ttl.
        let dcs = json!({"ttl": 12, "loop_wait": 2, "retry_timeout": 4});
        let mut test = NetworkTest::start(network, dcs).await;
        let mut played = Vec::new();
        for (_, failure) in failures {
            let began = (Instant::now(), chrono::Utc::now() - SECOND / 2);
            play(&mut test, failure).await;
            // The next failure must not take the only member that knows of this one.
            test.keeps_writing(test.primary, 3 * SECOND, 5 * SECOND).await;
            played.push((failure, began, gaps(&test, began.0)));
        }
        let probe = || async {
            let mut all = events(&test).await?;
            all.retain(|it| it["writes_stopped_ms"].is_u64());
            let mut complaints = Vec::new();
            for (failure, (_, began), gaps) in played.iter().rev() {
                let is_later = |it: &mut Value| {
                    serde_json::from_value(it["at"].clone())
                        .is_ok_and(|at: chrono::DateTime<chrono::Utc>| at >= *began)
                };
                let listed = Vec::from_iter(all.extract_if(.., is_later));
                complaints.extend(compare(*failure, &listed, gaps).err());
            }
            if complaints.is_empty() { Ok(()) } else { Err(complaints.join("\n")) }
        };
        println!("{}", test.cluster.run_ctl(test.primary, "events").await.1);
        test.cluster.wait("a list that agrees with the writers", probe).await;
        let (_, lines) = test.cluster.run_ctl(test.primary, "events").await;
        assert!(!lines.lines().any(|line| line.ends_with("; writes stopped")), "{lines}");
        // A primary that is unplugged goes on writing commits, which are never confirmed.
        entry(&test, json!({"kind": "discard", "kept_wal": "/wal-"})).await;
        test.end(&[]).await;
    });
}
