//! Measures hathi beside real Patroni, on this machine, in one run, and prints a table of medians.
//! Nothing here is a test: a slow machine gives slow numbers, and the ratio is what counts.
//!
//! `scripts/bench [--rounds N] [--baseline PROGRAM] [--only hathi-raft|hathi-etcd|patroni-etcd]... [--part idle|failover|switchover|http|crowd|ctl|restart|balancers|drivers|delta|upgrade|lease|stalls|exposure|fast|fast-haproxy|fast-store|fast-nine|fast-idle|busy|busy-…|stops|stops-…|floating|citus]...`

mod balancers;
mod busy;
mod citus;
mod crowd;
mod ctl;
mod delta_copy;
mod drivers;
mod exposure;
mod fast_failover;
mod http;
mod http_results;
mod lease;
mod load;
mod measure;
mod restart;
mod table;
mod upgrade;

use hathi_test_support::{Agent, Cluster, ClusterOptions, Network, Store};
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;

/// One column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contender {
    pub name: &'static str,
    pub agent: Agent,
    pub store: Store,
}

const CONTENDERS: [Contender; 3] = [
    Contender { name: "hathi-raft", agent: Agent::Hathi, store: Store::Raft },
    Contender { name: "hathi-etcd", agent: Agent::Hathi, store: Store::Etcd { members: 1 } },
    Contender { name: "patroni-etcd", agent: Agent::Patroni, store: Store::Etcd { members: 1 } },
];
/// Another build of hathi on the same stores, for the parts `idle`, `failover`, `switchover`, `upgrade`, `fast…`, `busy…`, `stops…`, `floating` and `citus`.
const BASELINES: [Contender; 2] = [
    Contender { name: "baseline-raft", ..CONTENDERS[0] },
    Contender { name: "baseline-etcd", ..CONTENDERS[1] },
];

#[tokio::main]
async fn main() {
    let mut rounds = 3_usize;
    let mut only: Vec<String> = Vec::new();
    let mut parts: Vec<String> = Vec::new();
    let mut baseline = None;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match (arg.as_str(), args.next()) {
            ("--rounds", Some(n)) => rounds = n.parse().expect("--rounds wants a number"),
            ("--baseline", Some(program)) => baseline = Some(program),
            ("--only", Some(name)) => only.push(name),
            ("--part", Some(part)) => parts.push(part),
            _ => panic!(
                "usage: compare [--rounds N] [--baseline PROGRAM] [--only NAME]... [--part PART]..."
            ),
        }
    }
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|p| p == part);
    let hathi = hathi_binary();
    let builds = builds(&only, &hathi, baseline.as_deref());
    let mut table = table::Table::new(rounds);
    if ["idle", "failover", "switchover"].into_iter().any(wanted) {
        for (who, program) in &builds {
            eprintln!("{}: bootstrap", who.name);
            on_machines(3, async |network| {
                let mut options = init_options(*who, program, &network);
                // Otherwise a crashed PostgreSQL is restarted in place, and no failover is measured.
                options.dcs["primary_start_timeout"] = json!(0);
                let mut cluster = Cluster::start(options).await;
                measure::all(&mut cluster, *who, rounds, &parts, &mut table).await;
            });
        }
        table.print();
    }
    if wanted("http") || wanted("crowd") {
        http::compare(rounds, &only, wanted("http")).await;
    }
    if wanted("exposure") {
        exposure::compare(rounds, &hathi, baseline.as_deref()).await;
    }
    if wanted("ctl") {
        ctl::compare(rounds).await;
    }
    if wanted("clusters") {
        ctl::compare_clusters(rounds).await;
    }
    if wanted("restart") {
        restart::compare(rounds).await;
    }
    if wanted("delta") {
        delta_copy::compare(rounds).await;
    }
    if wanted("upgrade") {
        upgrade::compare(baseline.as_deref()).await;
    }
    if wanted("drivers") {
        drivers::compare(rounds);
    }
    if wanted("balancers") {
        balancers::compare(rounds).await;
    }
    fast_failover::compare(rounds, &builds, wanted);
    busy::stops::compare(rounds, &builds, wanted);
    if wanted("lease") {
        lease::costs(rounds).await;
    }
    if wanted("stalls") {
        lease::stalls(rounds).await;
    }
    busy::compare(rounds, &builds, wanted);
    if wanted("floating") {
        busy::floating::compare(rounds, &builds);
    }
    if wanted("citus") {
        citus::compare(rounds, &builds);
    }
}

/// Returns the chosen contenders with their programs, each build of hathi after its baseline.
fn builds(only: &[String], hathi: &str, baseline: Option<&str>) -> Vec<(Contender, String)> {
    let mut builds = Vec::new();
    for (at, who) in CONTENDERS.into_iter().enumerate() {
        if only.is_empty() || only.iter().any(|name| name == who.name) {
            builds.extend(BASELINES.get(at).copied().zip(baseline.map(str::to_owned)));
            builds.push((who, hathi.to_owned()));
        }
    }
    builds
}

/// Runs a measurement on so many machines. Its thread enters their network for good, and has a runtime of its own.
fn on_machines<T: Send>(count: usize, measure: impl AsyncFnOnce(Arc<Network>) -> T + Send) -> T {
    std::thread::scope(|threads| {
        let measuring = threads.spawn(|| {
            let network = Network::lay(count).unwrap_or_else(|why| panic!("{why}"));
            network.observe(measure(network.clone()))
        });
        measuring.join().expect("the measurement")
    })
}

/// The files that `hathi init` writes, for the main rows. Patroni gets the same TLS and quorum commit.
fn init_options(contender: Contender, hathi: &str, network: &Arc<Network>) -> ClusterOptions {
    ClusterOptions::new(contender.agent, contender.store, hathi).initialized_on(network)
}

/// The timing of a default installation, without TLS and with asynchronous replication. A crash of the primary fails over at once.
fn options(contender: Contender, hathi: &str) -> ClusterOptions {
    let mut options = ClusterOptions::new(contender.agent, contender.store, hathi);
    options.dcs = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "primary_start_timeout": 0
    });
    options
}

/// Path of the program under test: beside this program.
fn hathi_binary() -> String {
    let own = std::env::current_exe().expect("our own path");
    let beside: Option<PathBuf> = own.parent().map(|p| p.join("hathi"));
    let path = beside.expect("a target directory");
    assert!(path.exists(), "{} is not there: scripts/bench builds it", path.display());
    path.display().to_string()
}
