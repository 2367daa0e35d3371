//! New passwords for the agent's own users, node by node, while the cluster serves.

use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, rest, sql};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const USERS: [&str; 3] = ["superuser", "replication", "rewind"];
/// Other passwords for these users than those of the files.
const SECOND: [&str; 3] = ["dummy-super-2", "dummy-repl-2", "dummy-rewind-2"];
/// Time between two health checks of a node.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Asks every node for its health until it is stopped.
struct HealthChecks {
    stop: Arc<AtomicBool>,
    failures: tokio::task::JoinHandle<Vec<String>>,
}

impl HealthChecks {
    fn begin(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (ends, nodes) = (stop.clone(), cluster.nodes.iter().map(|node| node.api()));
        let nodes: Vec<_> = nodes.collect();
        let failures = hathi_tasks::spawn(async move {
            let mut failures = Vec::new();
            while !ends.load(Ordering::Relaxed) {
                for node in &nodes {
                    match rest::get(*node, "/health").await {
                        Ok(answer) if answer.status == 200 => {}
                        other => failures.push(format!("{node:?}: {other:?}")),
                    }
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            failures
        });
        Self { stop, failures }
    }

    /// Returns the checks that failed.
    async fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.failures.await.expect("the task of the checks")
    }
}

/// Writes these passwords into the file of a node. A running agent reads it again.
fn configure(cluster: &Cluster, node: usize, passwords: [&str; 3]) {
    cluster.change_file(node, |file| {
        for (user, password) in USERS.iter().zip(passwords) {
            file["postgresql"]["authentication"][*user]["password"] = json!(password);
        }
    });
}

/// Waits until a node shows that it awaits this number of passwords.
async fn awaits(cluster: &Cluster, node: usize, number: usize) {
    cluster
        .wait("the awaited passwords", || async {
            let shown = cluster.get(node, "/patroni").await?.json();
            let awaited = shown["awaited_passwords"].as_array().map_or(0, Vec::len);
            if awaited == number { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
}

/// Waits until both standbys have replayed what the leader has written by now. The harness's own check would need its
/// own password.
async fn both_follow(cluster: &Cluster, leader: usize, password: &str) {
    const POSITION: &str = "SELECT pg_current_wal_lsn()";
    let port = cluster.nodes[leader].pg();
    let session = sql::connect_with(port, password, PATIENCE).await.expect("a login");
    let rows = session.rows(POSITION, PATIENCE).await.expect("a position");
    let position = rows.into_iter().flatten().flatten().next().expect("a position");
    let followers = format!(
        "SELECT application_name FROM pg_stat_replication \
         WHERE application_name LIKE 'node%' AND state = 'streaming' AND replay_lsn >= '{position}'"
    );
    cluster
        .wait("both standbys follow", || async {
            let rows = session.rows(&followers, PATIENCE).await?;
            if rows.len() == 2 { Ok(()) } else { Err(format!("{position}: {rows:?}")) }
        })
        .await;
}

/// Logs in to every node.
async fn is_accepted(cluster: &Cluster, password: &str) {
    for node in &cluster.nodes {
        let session = sql::connect_with(node.pg(), password, PATIENCE).await;
        assert!(session.is_ok(), "{}: {:?}", node.name, session.err());
    }
}

async fn restart(cluster: &Cluster, node: usize) {
    let answer = cluster.send(node, "POST", "/restart", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}\n{}", answer.body, cluster.report());
}

/// Whichever file has the new passwords first, the old ones are in force until the last file has them. No health check
/// fails, the writer goes on, and each standby streams again after a restart, before the change is complete as well as
/// after it. An agent that was not running when its file changed logs in as well.
async fn passwords_change_in_any_order(test: &mut NetworkTest) -> Expected {
    let (leader, one, other) = (test.primary, test.replica(), test.other_replica());
    // The writer on the leader keeps its session, so it needs no new password.
    let (cluster, writers) = (&mut test.cluster, &test.writers);
    let logins = &cluster.nodes[leader].file()["postgresql"]["authentication"];
    let first = USERS.map(|user| logins[user]["password"].as_str().expect("a password"));

    let mut in_force = first;
    for order in [[leader, one, other], [one, leader, other], [one, other, leader]] {
        let new = if in_force == first { SECOND } else { first };
        // The status of a standby follows its restart a moment later.
        let all_healthy = cluster.wait("every node is healthy", || async {
            for node in 0..cluster.nodes.len() {
                let answer = cluster.get(node, "/health").await?;
                if answer.status != 200 {
                    return Err(answer.body);
                }
            }
            Ok(())
        });
        all_healthy.await;
        let checks = HealthChecks::begin(cluster);
        for node in order {
            configure(cluster, node, new);
            if node != order[2] {
                awaits(cluster, node, USERS.len()).await;
                is_accepted(cluster, in_force[0]).await;
            }
            writers.accepts_after(Instant::now()).await.expect("a write");
        }
        for node in order {
            awaits(cluster, node, 0).await;
        }
        both_follow(cluster, leader, new[0]).await;
        is_accepted(cluster, new[0]).await;
        let failures = checks.end().await;
        assert!(failures.is_empty(), "{order:?}: {failures:?}\n{}", cluster.report());
        for standby in [one, other] {
            restart(cluster, standby).await;
            both_follow(cluster, leader, new[0]).await;
        }
        in_force = new;
    }

    // The harness's own passwords again. One standby restarts while the others do not have them yet, and the agent of
    // the other one does not run when its file changes.
    assert_eq!(in_force, SECOND);
    configure(cluster, one, first);
    awaits(cluster, one, USERS.len()).await;
    restart(cluster, one).await;
    both_follow(cluster, leader, SECOND[0]).await;
    let status = cluster.stop_agent(other).await;
    assert!(status.success(), "{status}\n{}", cluster.report());
    configure(cluster, other, first);
    cluster.start_agent(other);
    awaits(cluster, other, USERS.len()).await;
    both_follow(cluster, leader, SECOND[0]).await;
    configure(cluster, leader, first);
    for node in [one, other, leader] {
        awaits(cluster, node, 0).await;
    }
    Expected::CALM
}

steps! {
    full: passwords_change_in_any_order;
}
