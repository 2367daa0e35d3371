//! Clocks. The boottime of each machine in these scenarios is days apart from the next one's (time
//! namespaces), so any comparison between the clocks of two machines would fail visibly. In this file the
//! wall clocks jump as well (libfaketime: agents and PostgreSQL; etcd reads its clock without libc and keeps
//! the true one).

use super::network_test::{NetworkTest, TTL, options};
use super::on_machines;
use hathi_test_support::{Network, Store};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The wall clock jumps an hour forward and two back, on the primary, then on a replica, then on all
/// machines. The lease does not depend on wall clocks, so the leader stays and clients notice nothing. Then
/// there is a takeover, while every machine has another wall clock.
async fn jump_wall_clocks(network: Arc<Network>, store: Store) {
    let mut options = options(&network, store);
    options.wall_clocks = true;
    // PostgreSQL checks the keepalives of a connection by its wall clock. That is outside of this test.
    options.dcs = json!({"postgresql": {"parameters": {"wal_sender_timeout": "0"}}});
    let mut test = NetworkTest::with(network, options).await;
    let old = test.primary;
    assert_believes(&test, old);
    let hour = 3600;
    for (node, ahead) in [
        (old, hour),
        (old, -hour),
        (test.replica(), hour),
        (test.replica(), -hour),
        (test.other_replica(), 24 * hour),
        (old, 0),
    ] {
        test.cluster.machine(node).set_wall_clock(ahead);
        test.shows_wall_clock(node, ahead).await;
        test.keeps_writing(old, Duration::from_secs(4), Duration::from_secs(8)).await;
    }
    test.cluster.machine(old).set_wall_clock(-24 * hour);
    test.keeps_writing(old, TTL + Duration::from_secs(3), Duration::from_secs(8)).await;
    test.cluster.logged(old, "problem (clock): the system clock was set back").await;
    assert_eq!(test.ready().await, old, "{}", test.cluster.report());

    let killed = Instant::now();
    test.cluster.kill_node(old);
    let (new, _) = test.another_writes(old, killed).await;
    test.cluster.restart_members();
    test.cluster.start_agent(old);
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    test.end(&[]).await;
}

/// Checks that libfaketime is active in the agent and in PostgreSQL, and that the boottimes differ. Otherwise
/// the scenario would prove nothing.
fn assert_believes(test: &NetworkTest, node: usize) {
    let agent = test.cluster.nodes[node].agent_pid().expect("an agent");
    let postmaster = test.cluster.nodes[node].postmaster().expect("a postmaster");
    for pid in [agent, postmaster] {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("its maps");
        assert!(maps.contains("libfaketime"), "process {pid} has the true clock");
    }
    let of = |i: usize| {
        let pid = test.cluster.nodes[i].agent_pid().expect("an agent");
        std::fs::read_to_string(format!("/proc/{pid}/timens_offsets")).expect("its offsets")
    };
    let (one, two) = (of(1), of(2));
    assert!(one.contains("86400") && two.contains("172800"), "{one}{two}");
}

#[test]
fn wall_clocks_jump() {
    on_machines(3, |network| jump_wall_clocks(network, Store::Raft));
}

mod long {
    #[test]
    fn wall_clocks_jump_on_etcd() {
        super::on_machines(3, |network| super::jump_wall_clocks(network, crate::network::ETCD));
    }
}
