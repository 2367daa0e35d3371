//! What psycopg and pgjdbc with their defaults notice behind a floating address, beside the cluster's own time without
//! writes. `hathi route` moves the address for hathi, and vip-manager for Patroni. docs/speed.md describes the rows.

use super::testbed::{Layout, Testbed};
use super::{Outcome, deaths, switchovers};
use crate::drivers::{self, CLIENT_MACHINE, Client, Driver};
use crate::table::Table;
use crate::{Contender, on_machines};
use hathi_test_support::floating_address::{ADDRESS, holders, start_router};
use hathi_test_support::network::PG_PORT;
use hathi_test_support::process::Process;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Agent, Cluster, Network, yaml};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

const CLIENTS: [Client; 2] =
    [("psycopg", Driver::PlainPsycopg, ""), ("pgjdbc", Driver::PlainJdbc, "")];

#[derive(Clone, Copy)]
enum Fault {
    Switchover,
    Death,
}

/// The faults of a round, each with the beginning of its rows. The cluster is not used again after a death.
const FAULTS: [(Fault, &str); 2] =
    [(Fault::Switchover, "switchover"), (Fault::Death, "machine dies")];

/// Measures each round on a new cluster, and prints the medians.
pub fn compare(rounds: usize, builds: &[(Contender, String)]) {
    let mut table = Table::new(rounds);
    for &(who, ref program) in builds {
        for round in 0..rounds {
            let measure = async |network: Arc<Network>| {
                let label = format!("{}-floating-{}", who.name, round + 1);
                let mut bed = Testbed::start(who, program, network, Layout::Floating, label).await;
                measure_round(&mut bed, who, round as f64 / rounds as f64, &mut table).await;
            };
            // The harness has printed the reason and the logs. The other rounds are still worth their time.
            if catch_unwind(AssertUnwindSafe(|| on_machines(CLIENT_MACHINE + 1, measure))).is_err()
            {
                table.note(who, "a whole round", "failed");
            }
        }
    }
    println!(
        "\nwithout a commit through a floating address; Patroni has vip-manager and etcd's v2 API"
    );
    table.print();
}

async fn measure_round(bed: &mut Testbed, who: Contender, phase: f64, table: &mut Table) {
    let start_mover = match who.agent {
        Agent::Hathi => start_router,
        Agent::Patroni => start_vip_manager,
    };
    let _movers: Vec<Process> =
        (0..bed.cluster.nodes.len()).map(|node| start_mover(&bed.cluster, node)).collect();
    drivers::prepare(&bed.cluster).await;
    for (fault, title) in FAULTS {
        let (own, gaps) = measure_fault(bed, fault, phase).await;
        let own_row = format!("{title}: the cluster, s");
        let own = match own {
            Ok(seconds) => seconds,
            Err(why) => return table.note(who, &own_row, why),
        };
        table.add(who, &own_row, own);
        for ((client, ..), gap) in CLIENTS.into_iter().zip(gaps) {
            let row = format!("{title}: {client}, s");
            // A client that only waits for an answer never learns of a death. To leave its round out would flatter the median.
            if gap.is_infinite() {
                table.note(who, &row, "still waits");
            }
            table.add(who, &row, gap);
            table.add(who, &format!("{title}: {client}, divided by the cluster"), gap / own);
        }
    }
}

/// Returns the seconds without a commit of the cluster, and of each client.
async fn measure_fault(
    bed: &mut Testbed,
    fault: Fault,
    phase: f64,
) -> (Outcome, [f64; CLIENTS.len()]) {
    let old = match fault {
        Fault::Switchover => bed.ready().await,
        Fault::Death => deaths::ready(bed, phase, false).await,
    };
    let network = bed.network.clone();
    let is_in_place = || async {
        let found = holders(&network, ADDRESS);
        if found == [old] { Ok(()) } else { Err(format!("the machines {found:?} have it")) }
    };
    bed.cluster.wait("the address on the primary alone", is_in_place).await;
    let host = SocketAddr::new(ADDRESS, PG_PORT).to_string();
    let clients = drivers::start(&network, &bed.cluster, &host, CLIENTS).await;

    let (began, began_ms) = (Instant::now(), chrono::Utc::now().timestamp_millis());
    let own = match fault {
        Fault::Switchover => switchovers::measure(bed, old).await,
        Fault::Death => deaths::measure(bed, old).await,
    };
    (own, drivers::longest_gaps(&clients, began_ms, began + PATIENCE).await)
}

/// Starts Debian's vip-manager beside a node, with its defaults. Its directory makes it die with that node.
fn start_vip_manager(cluster: &Cluster, i: usize) -> Process {
    let (node, etcd) = (&cluster.nodes[i], cluster.etcd.as_ref().expect("Patroni's etcd"));
    let mut command = Command::new("vip-manager");
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").current_dir(&node.dir);
    command.args(["--ip", &ADDRESS.to_string(), "--netmask", "24", "--interface", "eth0"]);
    command.args(["--trigger-key", &format!("/service/{}/leader", yaml::SCOPE)]);
    command.args(["--trigger-value", &node.name, "--dcs-endpoints", &etcd.urls().join(",")]);
    // It runs `ip`, which needs root in place of the servers' user.
    let spawn = |command: &mut Command| cluster.machine(i).spawn(command.uid(0).gid(0));
    Process::start_by(command, &node.dir.join("vip-manager.log"), spawn)
}
