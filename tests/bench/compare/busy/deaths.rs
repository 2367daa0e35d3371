//! The deaths of machines. `phase` is the part of a `loop_wait` by which this round is later than the first one, so that
//! each round meets another phase of the renewals.

use super::testbed::Testbed;
use super::{Column, DEATH, NOT_REACHED, Outcome};
use crate::balancers::switch_over;
use hathi_test_support::fast_failover::{looks_armed, looks_protected};
use hathi_test_support::network::{Cut, RAFT_PORT, Traffic};
use hathi_test_support::process::signal_pid;
use hathi_test_support::writers::Accepted;
use hathi_test_support::{StoreServers, wait, yaml};
use rustix::process::Signal;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LOOP_WAIT: Duration = Duration::from_secs(10);
/// Time after a failover at which the second primary dies, if the cluster is not armed earlier.
const SECOND_DEATH: Duration = Duration::from_secs(20);

/// Returns the primary of a cluster that is ready. The leader of etcd is on its machine or not, as wanted. The leader of
/// the embedded store is always on another one.
pub async fn ready(bed: &Testbed, phase: f64, with_etcd_leader: bool) -> usize {
    let primary = loop {
        let primary = bed.ready().await;
        let Some(etcd) = &bed.cluster.etcd else {
            bed.cluster.store_leader_beside(primary).await;
            break primary;
        };
        if (etcd.leader().await == Some(primary)) == with_etcd_leader {
            break primary;
        }
        switch_over(&bed.cluster, primary).await;
    };
    sleep(LOOP_WAIT.mul_f64(phase)).await;
    primary
}

async fn leads_store(bed: &Testbed, node: usize) -> bool {
    if let Some(etcd) = &bed.cluster.etcd {
        return etcd.leader().await == Some(node);
    }
    let (_, said) = bed.cluster.run_ctl(node, "dcs status").await;
    let name = format!("| {} ", bed.cluster.nodes[node].name);
    said.lines().any(|line| line.contains("| leader") && line.contains(&name))
}

/// Kills a machine. Returns the seconds without a commit, and the first commit afterwards.
async fn kill(bed: &mut Testbed, node: usize) -> Result<(f64, Accepted), &'static str> {
    let died = bed.mark(&format!("the machine of {} dies", bed.cluster.nodes[node].name));
    bed.cluster.power_off(node);
    let dead = Instant::now();
    let first = bed.await_commit(|row| row.node != node && row.sent > dead).await?;
    Ok((bed.longest_gap(died, &first).await?, first))
}

pub async fn measure(bed: &mut Testbed, node: usize) -> Outcome {
    Ok(kill(bed, node).await?.0)
}

pub async fn of_primary(bed: &mut Testbed, phase: f64) -> Outcome {
    let primary = ready(bed, phase, false).await;
    measure(bed, primary).await
}

pub async fn with_store_leader(bed: &mut Testbed, phase: f64) -> Outcome {
    let primary = ready(bed, phase, true).await;
    // The embedded store leaves the primary's machine again. A build that tries so at once has to fail first.
    for hold_ms in [0, 2_200, 0, 2_200] {
        if bed.cluster.etcd.is_some() || elect_primary_in_store(bed, primary, hold_ms).await {
            return measure(bed, primary).await;
        }
        if bed.ready().await != primary {
            break;
        }
    }
    Err(NOT_REACHED)
}

/// Restarts the leader of the embedded store while only the primary can collect votes, and repairs the links `hold_ms`
/// after its election. True if it still leads the store when the cluster is armed.
async fn elect_primary_in_store(bed: &mut Testbed, primary: usize, hold_ms: u64) -> bool {
    let leader = bed.cluster.store_leader_beside(primary).await;
    let third = 3 - primary - leader;
    let log = bed.cluster.nodes[primary].log();
    let elections = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.matches("this member leads the store").count()
    };
    let before = elections();
    let links = [(leader, primary), (third, primary), (leader, third), (third, leader)];
    bed.network.cut(&links.map(|(from, to)| Cut { from, to, what: Traffic::ToPort(RAFT_PORT) }));
    bed.cluster.kill_agent(leader);
    bed.cluster.start_agent(leader);
    let began = Instant::now();
    while elections() == before && began.elapsed() < Duration::from_secs(10) {
        sleep(Duration::from_millis(20)).await;
    }
    sleep(Duration::from_millis(hold_ms)).await;
    bed.network.heal_all();
    sleep(Duration::from_millis(1_500)).await;
    let armed = wait::until_within("armed", Duration::from_secs(3), || looks_armed(&bed.cluster));
    armed.await == Ok(primary) && leads_store(bed, primary).await
}

pub async fn beside_reports(bed: &mut Testbed, phase: f64, count: usize) -> Outcome {
    let primary = ready(bed, phase, false).await;
    let _reports = bed.start_reports(primary, count).await?;
    measure(bed, primary).await
}

/// The preferred standby has replayed everything. The other one has received it, and replays for 2 ms in every 100.
pub async fn with_backlog(bed: &mut Testbed, phase: f64) -> Outcome {
    let primary = ready(bed, phase, false).await;
    let (quick, slow) = ((primary + 1) % 3, (primary + 2) % 3);
    bed.cluster.tag(quick, &json!({"failover_priority": 2})).await;
    let startup = bed.stop_replay(slow).await;
    let fill = "CREATE TABLE backlog (a int PRIMARY KEY); INSERT INTO backlog SELECT generate_series(1, 500000)";
    bed.run(primary, fill).await;
    bed.await_wal(primary, &[slow], "receive").await;
    bed.await_wal(primary, &[quick], "replay").await;
    let mut brake = JoinSet::<()>::new();
    brake.spawn(async move {
        loop {
            signal_pid(startup, Signal::CONT);
            sleep(Duration::from_millis(2)).await;
            signal_pid(startup, Signal::STOP);
            sleep(Duration::from_millis(100)).await;
        }
    });
    sleep(Duration::from_secs(1)).await;
    let seconds = measure(bed, primary).await;
    brake.shutdown().await;
    signal_pid(startup, Signal::CONT);
    seconds
}

pub async fn at_a_distance(bed: &mut Testbed, phase: f64) -> Outcome {
    let primary = ready(bed, phase, false).await;
    bed.links.as_ref().expect("links with a delay").set_round_trip_ms(80);
    sleep(Duration::from_secs(8)).await;
    measure(bed, primary).await
}

/// The first machine has come back. Its death counts as a round of the plain row.
pub async fn of_second_primary(bed: &mut Testbed, phase: f64, column: &mut Column<'_>) -> Outcome {
    let primary = ready(bed, phase, false).await;
    let (seconds, first) = kill(bed, primary).await?;
    column.add(DEATH, Ok(seconds));
    bed.cluster.power_on(primary);
    let second = bed.cluster.wait("a whole cluster", || looks_protected(&bed.cluster)).await;
    if bed.cluster.etcd.is_none() {
        bed.cluster.store_leader_beside(second).await;
    }
    let left = SECOND_DEATH.saturating_sub(first.acked.elapsed());
    let _ = wait::until_within("armed", left, || looks_armed(&bed.cluster)).await;
    sleep(Duration::from_secs(1)).await;
    mention_store(bed, second).await;
    if first.acked.elapsed().as_secs() >= u64::from(yaml::INIT_TTL) {
        return Err(NOT_REACHED);
    }
    measure(bed, second).await
}

pub async fn of_only_standby(bed: &mut Testbed, phase: f64) -> Outcome {
    let standby = 1 - ready(bed, phase, false).await;
    mention_store(bed, standby).await;
    measure(bed, standby).await
}

/// Says if the store will have to elect a leader too, where a row leaves that to chance.
async fn mention_store(bed: &Testbed, node: usize) {
    if leads_store(bed, node).await {
        bed.mark("the machine that dies next leads the store");
    }
}
