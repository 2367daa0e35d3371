//! The REST API of one node compared with Patroni's: answers in a second and their latency, with PostgreSQL
//! healthy, silent and dead, and with the DCS unreachable. Also: hathi with many other clients.

use crate::http_results::{HttpResults, Line};
use crate::load::{self, Load, Outcome};
use crate::measure::{agents_of, is_postgres};
use crate::{Contender, crowd, hathi_binary, options};
use hathi_test_support::process::{belonging_to, cpu_seconds, signal_pid};
use hathi_test_support::{Agent, Cluster, Store, rest};
use rustix::process::Signal;
use serde_json::json;
use std::time::Duration;

const CONTENDERS: [Contender; 2] = [
    Contender { name: "hathi", agent: Agent::Hathi, store: Store::Etcd { members: 1 } },
    Contender { name: "Patroni", agent: Agent::Patroni, store: Store::Etcd { members: 1 } },
];
/// Duration of each load in each round.
const LOAD_DURATION: Duration = Duration::from_millis(400);

/// The health checks, requested in turn, as load balancers and probes do.
const CHECKS: [&str; 13] = [
    "/primary",
    "/replica",
    "/leader",
    "/standby-leader",
    "/read-only",
    "/sync",
    "/async",
    "/quorum",
    "/read-only-sync",
    "/read-only-quorum",
    "/health",
    "/liveness",
    "/readiness",
];
const LOADS: [(&str, &[&str]); 3] =
    [("health checks", &CHECKS), ("/patroni", &["/patroni"]), ("/metrics", &["/metrics"])];
/// Numbers of connections, and whether they are kept open.
const CONNECTIONS: [(usize, bool); 6] =
    [(1, true), (16, true), (256, true), (1, false), (16, false), (256, false)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Healthy,
    Frozen,
    Dead,
    NoStore,
}

impl Condition {
    fn name(self) -> &'static str {
        match self {
            Self::Healthy => "PostgreSQL healthy",
            Self::Frozen => "PostgreSQL silent",
            Self::Dead => "PostgreSQL dead",
            Self::NoStore => "DCS unreachable",
        }
    }
}

/// Measures all contenders. Without `loads`, only hathi with many other clients.
pub async fn compare(rounds: usize, only: &[String], loads: bool) {
    let hathi = hathi_binary();
    let mut results = HttpResults::default();
    for (at, contender) in CONTENDERS.into_iter().enumerate() {
        let is_measured = loads || contender.agent == Agent::Hathi;
        if !is_measured
            || !only.is_empty() && !only.iter().any(|one| one.eq_ignore_ascii_case(contender.name))
        {
            continue;
        }
        let mut options = options(contender, &hathi);
        options.nodes = 1;
        let cluster = Cluster::start(options).await;
        let states = [Condition::Healthy, Condition::Frozen, Condition::Dead, Condition::NoStore];
        for state in states.into_iter().filter(|_| loads) {
            eprintln!("{}: {}", contender.name, state.name());
            cluster.healthy().await;
            enter(&cluster, state).await;
            for _ in 0..rounds {
                all_loads(&cluster, at, state, &mut results).await;
            }
            leave(&cluster, state).await;
        }
        if contender.agent == Agent::Hathi {
            eprintln!("{}: many other clients", contender.name);
            cluster.healthy().await;
            let add = |crowd, outcome| results.add(at, Line::Crowd(crowd), outcome);
            crowd::all(&cluster, rounds, LOAD_DURATION, add).await;
        }
    }
    results.print(rounds, LOAD_DURATION);
    results.print_markdown();
}

async fn all_loads(cluster: &Cluster, who: usize, state: Condition, results: &mut HttpResults) {
    for (what, paths) in LOADS {
        for (connections, kept) in CONNECTIONS {
            let load = Load { paths, connections, keep: kept, lasts: LOAD_DURATION };
            let outcome = on_a_thread(cluster, load).await;
            let line = Line::Load { state: state.name(), what, connections, kept };
            results.add(who, line, outcome);
        }
    }
}

/// Longest wait between two loads for what the first one left behind.
const SETTLE_PAUSE: Duration = Duration::from_secs(2);

async fn on_a_thread(cluster: &Cluster, load: Load<'static>) -> Outcome {
    let to = cluster.nodes[0].rest();
    // A server that does not answer at all within that time is measured in that state.
    let _ = rest::request("GET", to, "/liveness", None, SETTLE_PAUSE).await;
    let cpu = || agents_of(cluster, 0).into_iter().filter_map(cpu_seconds).sum::<f64>();
    let before = cpu();
    let run = tokio::task::spawn_blocking(move || load::run(to, load));
    let mut outcome = run.await.expect("the client ends").expect("sockets");
    outcome.agent_cpu = Duration::from_secs_f64((cpu() - before).max(0.0));
    outcome
}

fn servers(cluster: &Cluster) -> Vec<u32> {
    let all = belonging_to(&cluster.nodes[0].dir).into_iter();
    all.filter(|pid| is_postgres(*pid)).collect()
}

fn stores(cluster: &Cluster) -> Vec<u32> {
    cluster.etcd.as_ref().map(|etcd| belonging_to(etcd.dir())).unwrap_or_default()
}

fn tell(pids: &[u32], signal: Signal) {
    pids.iter().for_each(|pid| signal_pid(*pid, signal));
}

async fn pause(cluster: &Cluster, on: bool) {
    let wanted = json!({"pause": if on { json!(true) } else { json!(null) }});
    let answer = cluster.send(0, "PATCH", "/config", wanted).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    cluster
        .wait("pause", || async {
            let shown = cluster.get(0, "/patroni").await?.json();
            if shown["pause"] == json!(on) || (!on && shown["pause"].is_null()) {
                Ok(())
            } else {
                Err(shown.to_string())
            }
        })
        .await;
}

async fn enter(cluster: &Cluster, state: Condition) {
    match state {
        Condition::Healthy => {}
        Condition::Frozen => tell(&servers(cluster), Signal::STOP),
        Condition::Dead => {
            // In pause the agent does not start PostgreSQL again.
            pause(cluster, true).await;
            cluster.kill_postmaster(0);
        }
        Condition::NoStore => tell(&stores(cluster), Signal::STOP),
    }
}

async fn leave(cluster: &Cluster, state: Condition) {
    match state {
        Condition::Healthy => {}
        Condition::Frozen => tell(&servers(cluster), Signal::CONT),
        Condition::Dead => pause(cluster, false).await,
        Condition::NoStore => tell(&stores(cluster), Signal::CONT),
    }
}
