//! The death of the primary's machine with the files of `hathi init`, beside Patroni in quorum mode.
//!
//! | `--part` | Case |
//! |---|---|
//! | `fast` | There are three members, each with a client. The store's own leader is on a machine that survives. |
//! | `fast-haproxy` | One client connects through HAProxy, which is configured by `hathi route` or from Patroni's template. |
//! | `fast-store` | The leader of etcd dies together with the primary. |
//! | `fast-nine` | There are nine members. Only hathi is measured. |
//! | `fast-idle` | Nothing fails. This part measures the CPU time of idle agents with fast failover off and on. |

use crate::balancers::{RETRIES, switch_over};
use crate::measure::{agents_of, percent_of_core};
use crate::table::Table;
use crate::{Contender, init_options, on_machines};
use hathi_test_support::fast_failover::{looks_armed, looks_protected};
use hathi_test_support::writers::{Pace, TABLE};
use hathi_test_support::{
    Agent, Cluster, ClusterOptions, Haproxy, HaproxyOptions, Router, Store, StoreServers, Writers,
    haproxy, sql,
};
use serde_json::json;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(20);
const LOOP_WAIT: Duration = Duration::from_secs(10);
const IDLE_DURATION: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Direct,
    Haproxy,
    StoreLeader,
    NineMembers,
}

/// Each case, with its name for `--part` and its row in the table.
const CASES: [(Case, &str, &str); 4] = [
    (Case::Direct, "fast", "machine dies: first confirmed write, s"),
    (Case::Haproxy, "fast-haproxy", "machine dies, through HAProxy, s"),
    (Case::StoreLeader, "fast-store", "machine dies with the store's leader, s"),
    (Case::NineMembers, "fast-nine", "machine dies, nine members, s"),
];

/// Measures the wanted parts, and prints their medians.
pub fn compare(rounds: usize, builds: &[(Contender, String)], is_wanted: impl Fn(&str) -> bool) {
    let cases: Vec<_> = CASES.into_iter().filter(|(_, part, _)| is_wanted(part)).collect();
    if cases.is_empty() && !is_wanted("fast-idle") {
        return;
    }
    let mut table = Table::new(rounds);
    for &(who, ref program) in builds {
        for &(case, _, row) in &cases {
            let applies = match case {
                Case::Direct | Case::Haproxy => true,
                // The leader of the embedded store does not stay beside the primary.
                Case::StoreLeader => who.store != Store::Raft,
                Case::NineMembers => who.agent == Agent::Hathi,
            };
            if !applies {
                continue;
            }
            let nodes = if case == Case::NineMembers { 9 } else { 3 };
            let measure =
                async |network| deaths(init_options(who, program, &network), case, rounds).await;
            for seconds in on_machines(nodes, measure) {
                table.add(who, row, seconds);
            }
        }
        if is_wanted("fast-idle") && who.agent == Agent::Hathi {
            for mode in ["off", "on"] {
                on_machines(3, async |network| {
                    idle(init_options(who, program, &network), who, mode, &mut table).await;
                });
            }
        }
    }
    println!("\nthe files of hathi init: TLS, quorum commit, ttl 30, and for hathi fast failover");
    table.print();
}

/// Waits until the standbys may take over, and returns the primary.
async fn ready(cluster: &Cluster, is_armed: bool) -> usize {
    if is_armed {
        cluster.wait("an armed cluster", || looks_armed(cluster)).await
    } else {
        cluster.wait("standbys that may take over", || looks_protected(cluster)).await
    }
}

/// Returns for each round the seconds from the death to the first confirmed row of a later timeline.
async fn deaths(mut options: ClusterOptions, case: Case, rounds: usize) -> Vec<f64> {
    let is_hathi = options.agent == Agent::Hathi;
    if case == Case::NineMembers {
        // Eight copies at once take two senders each.
        options.dcs["postgresql"] =
            json!({"parameters": {"max_wal_senders": 24, "max_replication_slots": 24}});
    }
    if options.store != Store::Raft {
        options.store = Store::Etcd { members: 3 };
    }
    let mut cluster = Cluster::start(options).await;
    ready(&cluster, is_hathi).await;

    let mut writers = Writers::start_at(&cluster, Pace::Constant(PAUSE)).await;
    let _balancer = if case == Case::Haproxy {
        // The rows of the direct writers have the ids that the new writer begins with.
        writers.stop().await;
        let primary = cluster.nodes[cluster.healthy().await].pg();
        sql::query(primary, &format!("TRUNCATE {TABLE}")).await.expect("an empty table");
        let more = if is_hathi { RETRIES } else { "" };
        let checks = "inter 3s fall 3 rise 2 check-ssl verify none";
        let servers = haproxy::of_cluster(&cluster);
        let haproxy =
            Haproxy::start(&HaproxyOptions { more, checks, ..HaproxyOptions::new(servers) }).await;
        let section = json!({"haproxy": {"socket": haproxy.socket()}});
        writers = Writers::on_ports(&[haproxy.ports[0]], Pace::Constant(PAUSE));
        Some((is_hathi.then(|| Router::start(&cluster, &section)), haproxy))
    } else {
        None
    };

    let mut seconds = Vec::new();
    for round in 0..rounds {
        let old = loop {
            let primary = ready(&cluster, is_hathi).await;
            // The leader of the embedded store moves away meanwhile, and each round meets another phase of the renewals.
            tokio::time::sleep(LOOP_WAIT.mul_f64(1.0 + round as f64 / rounds as f64)).await;
            let Some(etcd) = &cluster.etcd else {
                cluster.store_leader_beside(primary).await;
                break primary;
            };
            if (etcd.leader().await == Some(primary)) == (case == Case::StoreLeader) {
                break primary;
            }
            switch_over(&cluster, primary).await;
        };
        let timeline = writers.accepts_after(Instant::now()).await.expect("a write").timeline;
        let died = Instant::now();
        cluster.power_off(old);
        let first_row = || async {
            let first =
                writers.with_rows(|rows| rows.iter().find(|it| it.timeline > timeline).cloned());
            first.ok_or_else(|| "no such row".to_owned())
        };
        let first = cluster.wait("a row of a later timeline", first_row).await;
        seconds.push(first.acked.duration_since(died).as_secs_f64());
        cluster.power_on(old);
    }
    seconds
}

async fn idle(mut options: ClusterOptions, who: Contender, mode: &str, table: &mut Table) {
    options.dcs["fast_failover"] = json!(mode);
    let cluster = Cluster::start(options).await;
    let primary = ready(&cluster, mode == "on").await;
    tokio::time::sleep(LOOP_WAIT).await;
    let pids = [primary, (primary + 1) % 3].map(|node| agents_of(&cluster, node));
    let (of_primary, of_standby) = tokio::join!(
        percent_of_core(&pids[0], IDLE_DURATION),
        percent_of_core(&pids[1], IDLE_DURATION)
    );
    table.add(who, &format!("idle, {mode}: primary's agent, % of a core"), of_primary);
    table.add(who, &format!("idle, {mode}: standby's agent, % of a core"), of_standby);
}
