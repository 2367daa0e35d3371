//! A paused cluster, in which the operator is responsible for PostgreSQL.

use super::faults::{all_are_synchronous, execute, leads, prepare, start};
use super::{TTL, cluster, keeps_every_row, options, start_writers};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_process::stat;
use hathi_test_support::process::{alive, ends_with_its_parent, signal_pid};
use hathi_test_support::{Agent, Cluster, Store, check, sql};
use rustix::process::Signal;
use serde_json::json;
use std::time::{Duration, Instant};

async fn set_pause(cluster: &Cluster, through: usize, on: bool) {
    let answer = cluster.send(through, "PATCH", "/config", json!({"pause": on})).await;
    let answer = answer.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    cluster
        .wait("every agent knows", || async {
            let shown = cluster.get(through, "/cluster").await?.json();
            if (shown["pause"] == true) != on {
                return Err(format!("{shown}"));
            }
            for i in 0..cluster.nodes.len() {
                let status = cluster.get(i, "/patroni").await?.json();
                if (status["pause"] == true) != on {
                    return Err(format!("{}: {status}", cluster.nodes[i].name));
                }
            }
            Ok(())
        })
        .await;
    // An agent shows a pause before its HA loop has applied it.
    for (i, node) in cluster.nodes.iter().enumerate() {
        if on && node.agent == Agent::Hathi {
            cluster.decides_in_pause(i, true).await;
        }
    }
}

/// Checks that a condition holds for a whole lease.
async fn stays(cluster: &Cluster, what: &str, holds: impl AsyncFn() -> Result<(), String>) {
    let end = Instant::now() + TTL + Duration::from_secs(5);
    while Instant::now() < end {
        if let Err(why) = holds().await {
            panic!("{what}: {why}\n{}", cluster.report());
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// Kills the primary's postmaster in pause, as `kill -9` does. No server is started or promoted, for longer
/// than any lease. The end of the pause restores the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn killed_postgres_stays_down_in_pause() {
    let cluster = cluster(Store::Raft).await;
    let (leader, writers) = start_writers(&cluster).await;
    let written = writers.stop().await;
    check::same_rows_everywhere(&cluster).await;
    set_pause(&cluster, leader, true).await;
    let killed = cluster.nodes[leader].postmaster();
    cluster.kill_postmaster(leader);
    stays(&cluster, "nothing is started or promoted", async || {
        // The killed process may not have been reaped yet.
        let now = cluster.nodes[leader].postmaster();
        if let Some(pid) = now.filter(|pid| Some(*pid) != killed) {
            return Err(format!("a postmaster {pid} runs"));
        }
        for (i, node) in cluster.nodes.iter().enumerate().filter(|(i, _)| *i != leader) {
            let in_recovery = sql::value(node.pg(), "SELECT pg_is_in_recovery()").await?;
            if in_recovery != "t" {
                return Err(format!("{i} was promoted"));
            }
        }
        Ok(())
    })
    .await;
    let status = cluster.get(leader, "/patroni").await.expect("an answer").json();
    assert_eq!(status["state"], "stopped", "{status}");
    set_pause(&cluster, leader, false).await;
    cluster.healthy().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Tries each way to a promotion while the primary runs without its agent.
async fn no_promotion_is_accepted(cluster: &Cluster, primary: usize) {
    let other = (primary + 1) % cluster.nodes.len();
    let candidate = &cluster.nodes[other].name;
    let failover = format!("failover --candidate {candidate} --force");
    // The embedded store may have to elect a leader first.
    let reads = || async {
        let (code, said) = cluster.run_ctl(other, "show-config").await;
        if code == 0 { Ok(()) } else { Err(said) }
    };
    cluster.wait("the store", reads).await;
    for words in ["resume", "edit-config --force -s pause=false", &failover] {
        let (code, said) = cluster.run_ctl(other, words).await;
        assert!(code == 1 && said.contains("a second primary"), "{words}: {said}");
    }
    for (method, path, body, status) in [
        ("POST", "/failover", json!({"candidate": candidate}), 412),
        ("PATCH", "/config", json!({"pause": null, "synchronous_mode": false}), 422),
    ] {
        let answer = cluster.send(other, method, path, body).await.expect("an answer");
        let is_refused = answer.status == status && answer.body.contains("a second primary");
        assert!(is_refused, "{path}: {}\n{}", answer.body, cluster.report());
    }
}

/// Every agent ends and comes back in pause. The primary's agent is killed and stays away for longer than the
/// lease. No PostgreSQL is touched, not even by the guard.
pub async fn agents_come_and_go_in_pause(store: Store) {
    let mut cluster = cluster(store).await;
    let (leader, writers) = start_writers(&cluster).await;
    set_pause(&cluster, leader, true).await;
    let before: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();
    for i in 0..cluster.nodes.len() {
        let status = cluster.stop_agent(i).await;
        assert!(status.success(), "{status}\n{}", cluster.report());
        cluster.start_agent(i);
        cluster.healthy().await;
    }
    cluster.kill_agent(leader);
    no_promotion_is_accepted(&cluster, leader).await;
    stays(&cluster, "the primary goes on", async || {
        match writers.accepts_within(Duration::from_secs(8)).await {
            Ok(accepted) if accepted.node == leader => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    no_promotion_is_accepted(&cluster, leader).await;
    cluster.start_agent(leader);
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    set_pause(&cluster, leader, false).await;
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    let after: Vec<_> = cluster.nodes.iter().map(|node| node.postmaster()).collect();
    assert_eq!(before, after, "no PostgreSQL was restarted\n{}", cluster.report());
    keeps_every_row(&cluster, writers).await;
}

/// A switchover in pause needs a named candidate. With one it happens, and the old primary comes back as a
/// replica although the cluster is paused.
async fn only_a_named_candidate_in_pause(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    set_pause(cluster, old, true).await;
    let name = |i: usize| cluster.nodes[i].name.clone();
    let anyone = cluster.send(old, "POST", "/switchover", json!({"leader": name(old)})).await;
    assert_eq!(anyone.expect("an answer").status, 400);
    cluster.switch_over(old, json!({"leader": name(old), "candidate": name(new)})).await;
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    set_pause(cluster, new, false).await;
    test.led_by(new).await;
    Expected::NEW_LEADER
}

/// The operator stops the primary and promotes the standby. A callback may move the clients' address, so it must run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_by_hand_runs_the_callback() {
    let mut cluster = prepare(2, json!({})).await;
    let calls = cluster.nodes[1].dir.join("calls");
    let script = format!("sh -c 'echo $1 $2 >> {}' x", calls.display());
    cluster.change_file(1, |file| {
        file["postgresql"]["callbacks"] = json!({"on_start": script, "on_role_change": script});
    });
    start(&mut cluster).await;
    all_are_synchronous(&cluster).await;
    set_pause(&cluster, 0, true).await;
    let postmaster = cluster.nodes[0].postmaster().expect("it runs");
    signal_pid(postmaster, Signal::INT);
    let has_ended = || async { if alive(postmaster) { Err("it runs".to_owned()) } else { Ok(()) } };
    cluster.wait("the end of the primary", has_ended).await;
    execute(&cluster, 1, "SELECT pg_promote()").await;
    leads(&cluster, 1).await;
    let is_told = || async {
        let told = std::fs::read_to_string(&calls).unwrap_or_default();
        if told.ends_with("on_role_change primary\n") { Ok(()) } else { Err(told) }
    };
    cluster.wait("the callback of the new primary", is_told).await;
}

/// The postmaster's parent, which is a guard, is killed in pause. PostgreSQL goes on, and is still the same
/// server after the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn postgres_outlives_its_parent_in_pause() {
    let mut one_node = options(Store::Raft);
    one_node.nodes = 1;
    let cluster = Cluster::start(one_node).await;
    set_pause(&cluster, 0, true).await;
    let postmaster = cluster.nodes[0].postmaster().expect("it runs");
    let parent = stat(postmaster.cast_signed()).expect("its entry in /proc").parent.cast_unsigned();
    let title = std::fs::read_to_string(format!("/proc/{parent}/cmdline")).expect("its title");
    assert!(title.starts_with("lease\0parent"), "{title:?}");
    cluster
        .wait("the parent knows of the pause", || async {
            if ends_with_its_parent(postmaster) { Err("not yet".to_owned()) } else { Ok(()) }
        })
        .await;
    signal_pid(parent, Signal::KILL);
    cluster
        .wait("the parent's end", || async {
            if alive(parent) { Err("it lives".to_owned()) } else { Ok(()) }
        })
        .await;
    set_pause(&cluster, 0, false).await;
    cluster.healthy().await;
    assert!(sql::value(cluster.nodes[0].pg(), "SELECT 1").await.is_ok(), "{}", cluster.report());
    assert_eq!(cluster.nodes[0].postmaster(), Some(postmaster), "{}", cluster.report());
}

steps! {
    quick: only_a_named_candidate_in_pause;
}
