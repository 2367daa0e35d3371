//! What being on a network costs, beside another build: health checks over kept connections with and without TLS, the
//! memory of an idle agent, and a minute of strangers.

use crate::load::{self, Load, Outcome};
use crate::table::Table;
use crate::{BASELINES, CONTENDERS, options};
use hathi_test_support::certs::Certs;
use hathi_test_support::{Cluster, Flood};
use serde_json::json;
use std::time::{Duration, Instant};

const LOAD_DURATION: Duration = Duration::from_secs(1);
const FLOOD_DURATION: Duration = Duration::from_secs(60);
/// The agent releases the memory of its start after a minute.
const SETTLED_AFTER: Duration = Duration::from_secs(65);
const TLS_REQUESTS: u32 = 10_000;

async fn check_health(
    cluster: &Cluster,
    node: usize,
    connections: usize,
    keep: bool,
    lasts: Duration,
) -> Outcome {
    let (to, load) =
        (cluster.nodes[node].rest(), Load { paths: &["/primary"], connections, keep, lasts });
    tokio::task::spawn_blocking(move || load::run(to, load))
        .await
        .expect("the client ends")
        .expect("sockets")
}

fn memory_kb(pid: u32, field: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
    value.expect("a number")
}

/// Returns the checks a second that curl makes over one kept connection.
fn checks_by_curl(cluster: &Cluster, node: usize) -> f64 {
    let url = format!("https://{}/primary?n=[1-{TLS_REQUESTS}]", cluster.nodes[node].rest());
    let began = Instant::now();
    let output = std::process::Command::new("curl").args(["-ksSf", &url]).output().expect("curl");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    f64::from(TLS_REQUESTS) / began.elapsed().as_secs_f64()
}

/// Both builds run at the same time, and are measured in turn.
pub async fn compare(rounds: usize, hathi: &str, baseline: Option<&str>) {
    let mut table = Table::new(rounds);
    let builds = baseline.map(|program| (BASELINES[0], program));
    let mut clusters = Vec::new();
    for (who, program) in builds.into_iter().chain([(CONTENDERS[0], hathi)]) {
        let cluster = Cluster::start(options(who, program)).await;
        clusters.push((who, cluster.healthy().await, cluster));
    }
    tokio::time::sleep(SETTLED_AFTER).await;
    for (who, _, cluster) in &clusters {
        for (i, node) in cluster.nodes.iter().enumerate() {
            let (agent, guard) =
                (node.agent_pid().expect("it runs"), cluster.guard_pid(i).expect("it runs"));
            table.add(*who, "idle agent, own memory (kB)", memory_kb(agent, "RssAnon:"));
            table.add(*who, "idle agent, with mapped files (kB)", memory_kb(agent, "VmRSS:"));
            table.add(*who, "guard, own memory (kB)", memory_kb(guard, "RssAnon:"));
        }
    }
    for _ in 0..rounds {
        for (who, leader, cluster) in &clusters {
            let outcome = check_health(cluster, *leader, 16, true, LOAD_DURATION).await;
            table.add(*who, "health checks a second, kept connections", outcome.per_second);
        }
    }
    let (who, leader, cluster) = clusters.last().expect("this build");
    let flood = Flood::start(cluster);
    let outcome = check_health(cluster, *leader, 1, false, FLOOD_DURATION).await;
    table.add(*who, "flood: connections of strangers", flood.stop() as f64);
    table.add(
        *who,
        "flood: health check, 99th percentile (ms)",
        outcome.p99.as_secs_f64() * 1000.0,
    );
    table.add(*who, "flood: health checks with 200", outcome.ok as f64);
    table.add(*who, "flood: health checks without", (outcome.unavailable + outcome.broken) as f64);
    assert_eq!(cluster.healthy().await, *leader, "the leader has moved");

    for (_, leader, cluster) in &clusters {
        let certs = Certs::make(cluster.dir());
        let tls = json!({"certfile": certs.cert, "keyfile": certs.key});
        cluster.change_file(*leader, |file| {
            hathi_test_support::yaml::merge(&mut file["restapi"], &tls)
        });
        let is_https = || async {
            cluster.get(*leader, "/primary").await.err().ok_or_else(|| "http".to_owned())
        };
        cluster.wait("https", is_https).await;
    }
    for _ in 0..rounds {
        for (who, leader, cluster) in &clusters {
            table.add(
                *who,
                "health checks a second, curl over TLS",
                checks_by_curl(cluster, *leader),
            );
        }
    }
    table.print();
}
