//! The same faults in every mode, one after the other on one cluster: the primary is cut from everything, its
//! whole machine is frozen past the lease, it is killed, and wall clocks jump. Where a mode guarantees that
//! no acknowledged row is lost, none may be. One DCS is enough for each mode: the other scenarios test the
//! differences between them.

use crate::network::network_test::{NetworkTest, PAST_THE_LEASE, options};
use crate::network::{ETCD, on_machines};
use hathi_test_support::chaos::Mode;
use hathi_test_support::check::Loss;
use hathi_test_support::network::Traffic;
use hathi_test_support::{Agent, Network, Store};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

const HOUR: i64 = 3600;
/// The longest time that a client waits while the primary is healthy.
const MAX_WRITE_GAP: Duration = Duration::from_secs(8);

/// Proves INV-2, INV-6, INV-12.
#[test]
fn faults_in_synchronous_mode() {
    on_machines(3, |network| faults_in_turn(network, Store::Raft, Mode::Sync));
}

/// Proves INV-2 and INV-7 behind real cuts, quorum commit.
#[test]
fn faults_in_quorum_mode() {
    on_machines(3, |network| faults_in_turn(network, ETCD, Mode::Quorum));
}

/// Proves INV-2: while the members promise, the primary continues without the DCS. Without their promises it stops.
#[test]
fn faults_in_failsafe_mode() {
    on_machines(3, |network| faults_in_turn(network, ETCD, Mode::Failsafe));
}

async fn faults_in_turn(network: Arc<Network>, store: Store, mode: Mode) {
    let mut test = begin(network, store, mode.dcs()).await;
    let mut losses = Vec::new();
    let mut note = |loss: Loss| losses.extend(mode.may_lose().then_some(loss));

    test.ready().await;
    let cut = Instant::now();
    test.network.cut(&test.network.isolation(test.primary, Traffic::All));
    let (new, loss) = test.another_writes(test.primary, cut).await;
    test.gives_up(test.primary).await;
    test.network.heal_all();
    note(loss);
    test.led_by(new).await;

    test.ready().await;
    let frozen = Instant::now();
    test.cluster.freeze_node(test.primary);
    let (new, loss) = test.another_writes(test.primary, frozen).await;
    test.cluster.thaw_node(test.primary);
    note(loss);
    test.led_by(new).await;

    test.ready().await;
    let killed = Instant::now();
    let old = test.primary;
    test.cluster.kill_node(old);
    let (new, loss) = test.another_writes(old, killed).await;
    test.cluster.restart_members();
    test.cluster.start_agent(old);
    note(loss);
    test.led_by(new).await;

    clocks_jump(&test).await;
    if mode == Mode::Failsafe {
        for node in 0..test.cluster.nodes.len() {
            test.network.cut(&test.network.isolation(node, Traffic::Store));
        }
        test.keeps_writing(test.primary, PAST_THE_LEASE, MAX_WRITE_GAP).await;
        test.network.heal_all();
        test.keeps_writing(test.primary, Duration::from_secs(5), MAX_WRITE_GAP).await;
    }
    assert_eq!(test.cluster.healthy().await, test.primary, "{}", test.cluster.report());
    test.end(&losses).await;
}

/// In pause no member is promoted or stopped, whatever is cut, frozen or killed except PostgreSQL itself.
/// Afterwards everything is as before.
///
/// Proves INV-2.
#[test]
fn faults_in_pause() {
    on_machines(3, pause_through_faults);
}

async fn pause_through_faults(network: Arc<Network>) {
    let mut test = begin(network, Store::Raft, Mode::Async.dcs()).await;
    let primary = test.primary;
    paused(&test, true).await;

    test.network.cut(&test.network.isolation(primary, Traffic::All));
    test.keeps_writing(primary, PAST_THE_LEASE, MAX_WRITE_GAP).await;
    test.network.heal_all();
    test.streams(test.replica(), primary).await;

    test.cluster.signal_agent(primary, Signal::STOP);
    test.keeps_writing(primary, PAST_THE_LEASE, MAX_WRITE_GAP).await;
    test.cluster.signal_agent(primary, Signal::CONT);

    test.cluster.kill_agent(primary);
    test.keeps_writing(primary, PAST_THE_LEASE, MAX_WRITE_GAP).await;
    test.cluster.start_agent(primary);
    clocks_jump(&test).await;

    test.cluster.wait("a leader in pause", || test.cluster.leader()).await;
    paused(&test, false).await;
    test.led_by(primary).await;
    let killed = Instant::now();
    test.cluster.kill_node(primary);
    let (new, loss) = test.another_writes(primary, killed).await;
    test.cluster.restart_members();
    test.cluster.start_agent(primary);
    test.led_by(new).await;
    test.end(&[loss]).await;
}

async fn begin(network: Arc<Network>, store: Store, mut dcs: Value) -> NetworkTest {
    // PostgreSQL checks the keepalives of a connection by its wall clock. That is outside of this test.
    dcs["postgresql"] = json!({"parameters": {"wal_sender_timeout": "0"}});
    let mut options = options(&network, store);
    options.wall_clocks = true;
    options.dcs = dcs;
    NetworkTest::with(network, options).await
}

async fn clocks_jump(test: &NetworkTest) {
    for (node, ahead) in [
        (test.primary, HOUR),
        (test.replica(), -HOUR),
        (test.primary, -HOUR),
        (test.replica(), 0),
        (test.primary, 0),
    ] {
        test.cluster.machine(node).set_wall_clock(ahead);
        test.shows_wall_clock(node, ahead).await;
        test.keeps_writing(test.primary, Duration::from_secs(2), MAX_WRITE_GAP).await;
    }
}

/// Begins or ends a pause, and waits until every agent applies it.
async fn paused(test: &NetworkTest, pause: bool) {
    let order = json!({"pause": pause});
    let answer = test.cluster.send(test.primary, "PATCH", "/config", order).await;
    assert_eq!(answer.as_ref().map(|answer| answer.status), Ok(200), "{answer:?}");
    for node in 0..test.cluster.nodes.len() {
        test.cluster
            .wait("every agent knows of the pause", || async {
                let answer = test.cluster.get(node, "/patroni").await?;
                let status: Value =
                    serde_json::from_str(&answer.body).map_err(|e| format!("{e}"))?;
                let told = status["pause"].as_bool().unwrap_or(false);
                if told == pause { Ok(()) } else { Err(answer.body) }
            })
            .await;
        if test.cluster.nodes[node].agent == Agent::Hathi {
            test.cluster.decides_in_pause(node, pause).await;
        }
    }
}
