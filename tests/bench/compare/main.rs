//! Measures hathi beside real Patroni, on this machine, in one run, and prints a table of medians.
//! Nothing here is a test: a slow machine gives slow numbers, and the ratio is what counts.
//!
//! `scripts/bench [--rounds N] [--baseline PROGRAM] [--only hathi-raft|hathi-etcd|patroni-etcd]... [--part idle|failover|switchover|http|crowd|ctl|restart|balancers|drivers|delta|upgrade|lease|stalls|exposure|fast|fast-haproxy|fast-store|fast-nine|fast-idle]...`

mod balancers;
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

use hathi_test_support::{Agent, Cluster, ClusterOptions, Store};
use serde_json::json;
use std::path::PathBuf;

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
/// Another build of hathi, for the parts `idle`, `failover` and `switchover`.
const BASELINE: Contender = Contender { name: "baseline-etcd", ..CONTENDERS[1] };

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
    let mut table = table::Table::new(rounds);
    if ["idle", "failover", "switchover"].into_iter().any(wanted) {
        let chosen = CONTENDERS
            .into_iter()
            .filter(|it| only.is_empty() || only.iter().any(|name| name == it.name));
        let builds = baseline.iter().map(|program| (BASELINE, program));
        for (contender, program) in builds.chain(chosen.map(|it| (it, &hathi))) {
            eprintln!("{}: bootstrap", contender.name);
            let mut cluster = Cluster::start(options(contender, program)).await;
            measure::all(&mut cluster, contender, rounds, &parts, &mut table).await;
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
    if wanted("restart") {
        restart::compare(rounds).await;
    }
    if wanted("delta") {
        delta_copy::compare(rounds).await;
    }
    if wanted("upgrade") {
        upgrade::compare().await;
    }
    if wanted("drivers") {
        drivers::compare(rounds);
    }
    if wanted("balancers") {
        balancers::compare(rounds).await;
    }
    fast_failover::compare(rounds, &only, wanted).await;
    if wanted("lease") {
        lease::costs(rounds).await;
    }
    if wanted("stalls") {
        lease::stalls(rounds).await;
    }
}

/// The timing of a default installation. A crash of the primary fails over at once.
fn options(contender: Contender, hathi: &str) -> ClusterOptions {
    let mut options = ClusterOptions::new(contender.agent, contender.store, hathi);
    options.dcs = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "primary_start_timeout": 0
    });
    options
}

/// Path of the release binary: beside this program.
fn hathi_binary() -> String {
    let own = std::env::current_exe().expect("our own path");
    let beside: Option<PathBuf> = own.parent().map(|p| p.join("hathi"));
    let path = beside.expect("a target directory");
    assert!(path.exists(), "{} is not there: scripts/bench builds it", path.display());
    path.display().to_string()
}
