//! Processes that are frozen, and processes that die together.

use super::network_test::{NetworkTest, PAST_THE_LEASE};
use super::on_machines;
use crate::shared::{Expected, steps};
use hathi_test_support::Store;
use hathi_test_support::process::signal_pid;
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// Agent, guard, PostgreSQL and the DCS member of the primary's machine stop, as in a paused virtual machine.
/// When they continue, there has been another leader for long.
async fn whole_primary_frozen_past_its_lease(test: &mut NetworkTest) {
    let old = test.primary;
    let frozen = Instant::now();
    test.cluster.freeze_node(old);
    let (new, _) = test.another_writes(old, frozen).await;
    tokio::time::sleep(PAST_THE_LEASE.saturating_sub(frozen.elapsed())).await;
    test.cluster.thaw_node(old);
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    test.recovers().await;
}

/// The postmaster dies while the agent is frozen. The guard has nothing to do, there is another leader, and
/// the agent becomes a standby when it wakes up.
async fn agent_frozen_and_its_postmaster_killed(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    let frozen = Instant::now();
    test.cluster.signal_agent(old, Signal::STOP);
    test.cluster.kill_postmaster(old);
    let (new, _) = test.another_writes(old, frozen).await;
    test.cluster.signal_agent(old, Signal::CONT);
    assert_eq!(test.cluster.healthy().await, new, "{}", test.cluster.report());
    Expected::NEW_LEADER
}

/// Only the postmaster is frozen: open sessions continue, and new ones wait. Whatever the agent does, no row
/// is lost, and no other node accepts writes at the same time.
async fn postmaster_frozen(test: &mut NetworkTest) {
    let old = test.primary;
    let postmaster = test.cluster.nodes[old].postmaster().expect("a postmaster");
    signal_pid(postmaster, Signal::STOP);
    tokio::time::sleep(PAST_THE_LEASE).await;
    signal_pid(postmaster, Signal::CONT);
    test.writes(Instant::now()).await;
    test.recovers().await;
}

/// A guard that died is started again. A frozen guard has no effect.
async fn guard_frozen_or_killed_is_replaced(test: &mut NetworkTest) {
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
    test.recovers().await;
}

/// Agent and guard die at once, and the agent is started again in time. Clients notice nothing, and
/// PostgreSQL has a guard again.
async fn agent_and_guard_killed_at_once(test: &mut NetworkTest) {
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
    test.recovers().await;
}

steps! {
    full: agent_frozen_and_its_postmaster_killed;
}

/// These scenarios outlast a lease, so they take turns on a cluster of their own.
#[test]
fn processes_are_away_past_the_lease() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::new(network, Store::Raft).await;
        guard_frozen_or_killed_is_replaced(&mut test).await;
        agent_and_guard_killed_at_once(&mut test).await;
        postmaster_frozen(&mut test).await;
        whole_primary_frozen_past_its_lease(&mut test).await;
        test.end(&[]).await;
    });
}

mod long {
    use super::*;
    use crate::network::ETCD;
    use crate::shared::check_gaps;

    #[test]
    fn processes_are_away_on_etcd() {
        on_machines(3, |network| async move {
            let (mut test, began) = (NetworkTest::new(network, ETCD).await, Instant::now());
            let expected = agent_frozen_and_its_postmaster_killed(&mut test).await;
            test.recovers().await;
            check_gaps(&test, began, &expected);
            agent_and_guard_killed_at_once(&mut test).await;
            whole_primary_frozen_past_its_lease(&mut test).await;
            test.end(&[]).await;
        });
    }
}
