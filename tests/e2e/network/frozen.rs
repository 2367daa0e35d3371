//! Processes that are frozen, and processes that die together.

use super::network_test::{NetworkTest, PAST_THE_LEASE};
use hathi_test_support::process::signal_pid;
use hathi_test_support::{Network, Store};
use rustix::process::Signal;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Agent, guard, PostgreSQL and the DCS member of the primary's machine stop, as in a paused virtual machine.
/// When they continue, there has been another leader for long.
pub async fn whole_primary_frozen_past_its_lease(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let frozen = Instant::now();
    test.cluster.freeze_node(old);
    let (new, _) = test.another_writes(old, frozen).await;
    test.cluster.thaw_node(old);
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    test.end(&[]).await;
}

/// The postmaster dies while the agent is frozen. The guard has nothing to do, there is another leader, and
/// the agent becomes a standby when it wakes up.
pub async fn agent_frozen_and_its_postmaster_killed(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let frozen = Instant::now();
    test.cluster.signal_agent(old, Signal::STOP);
    test.cluster.kill_postmaster(old);
    let (new, _) = test.another_writes(old, frozen).await;
    test.cluster.signal_agent(old, Signal::CONT);
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    test.end(&[]).await;
}

/// Only the postmaster is frozen: open sessions continue, and new ones wait. Whatever the agent does, no row
/// is lost, and no other node accepts writes at the same time.
pub async fn postmaster_frozen(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let postmaster = test.cluster.nodes[old].postmaster().expect("a postmaster");
    signal_pid(postmaster, Signal::STOP);
    tokio::time::sleep(PAST_THE_LEASE).await;
    signal_pid(postmaster, Signal::CONT);
    test.writes(Instant::now()).await;
    test.cluster.healthy().await;
    test.end(&[]).await;
}

/// A guard that died is started again. A frozen guard has no effect.
pub async fn guard_frozen_or_killed_is_replaced(network: Arc<Network>, store: Store) {
    let test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let guard = test.cluster.guard_pid(old).expect("a guard");
    signal_pid(guard, Signal::STOP);
    test.keeps_writing(old, PAST_THE_LEASE, Duration::from_secs(8)).await;
    signal_pid(guard, Signal::CONT);
    test.keeps_writing(old, Duration::from_secs(3), Duration::from_secs(8)).await;
    signal_pid(guard, Signal::KILL);
    test.cluster
        .wait("another guard", || async {
            match test.cluster.guard_pid(old) {
                Some(pid) if pid != guard => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    assert_eq!(test.cluster.leader().await, Ok(old), "{}", test.cluster.report());
    test.end(&[]).await;
}

/// Agent and guard die at once, and the agent is started again in time. Clients notice nothing, and
/// PostgreSQL has a guard again.
pub async fn agent_and_guard_killed_at_once(network: Arc<Network>, store: Store) {
    let mut test = NetworkTest::new(network, store).await;
    let old = test.primary;
    let guard = test.cluster.guard_pid(old).expect("a guard");
    let postmaster = test.cluster.nodes[old].postmaster();
    signal_pid(guard, Signal::KILL);
    test.cluster.kill_agent(old);
    test.cluster.start_agent(old);
    test.keeps_writing(old, PAST_THE_LEASE, Duration::from_secs(8)).await;
    assert_eq!(test.cluster.nodes[old].postmaster(), postmaster, "PostgreSQL was restarted");
    test.cluster
        .wait("another guard", || async {
            match test.cluster.guard_pid(old) {
                Some(pid) if pid != guard => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    test.end(&[]).await;
}
