//! Tests of the watchdog: when it is armed, kept alive and disabled.

use crate::tests::effect::*;
use crate::tests::harness::*;
use hathi_model::observation::{ControlState, DataDirContent};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, Task};

fn bad() -> Option<String> {
    Some("/dev/watchdog: no such file".into())
}

/// A replica that has won and cannot arm the watchdog releases the leader lock.
#[test]
fn armed_before_a_promotion_or_no_promotion() {
    let came = Scenario::leaderless().cycle();
    assert_eq!(came.task, Some(Task::Promote));
    assert!(came.did(WatchdogOn), "{:?}", came.done);
    // The device failed between the election and the acquisition of the lock.
    let mut scene = Scenario::leader().set(|script| {
        script.pg.server = standby(1000);
        script.pg.role = hathi_dcs::Role::Replica;
        script.pg.is_primary = false;
        script.bad_watchdog = bad();
    });
    let came = scene.cycle();
    assert!(
        came.fired(Rule::WatchdogFailed) && came.did(Release) && came.task.is_none(),
        "{came:?}"
    );
    assert_eq!(came.line, "Not promoting self because watchdog could not be activated");
    assert!(scene.loop_state.get::<Option<serde_json::Value>>("election/released_at").is_some());
}

/// Proves INV-26: the watchdog is armed in every cycle of a leader.
#[test]
fn a_primary_without_the_required_one_is_demoted() {
    assert!(Scenario::leader().cycle().did(WatchdogOn));
    let came = Scenario::leader().set(|script| script.bad_watchdog = bad()).cycle();
    assert_eq!(came.task, Some(Task::Demote(Demotion::Immediate)));
    assert_eq!(came.line, "Demoting self because watchdog could not be activated");
}

#[test]
fn without_the_required_one_there_is_no_race() {
    let came = Scenario::leaderless().set(|script| script.bad_watchdog = bad()).cycle();
    assert!(came.fired(Rule::CannotFence) && !came.did(Acquire) && came.task.is_none(), "{came:?}");
}

/// Only a confirmed renewal keeps the watchdog alive, with the moment up to which the lease is confirmed.
#[test]
fn kept_alive_by_renewals_only() {
    let mut scene = Scenario::leader().later(20_000);
    let came = scene.cycle();
    assert!(!came.did(like!(WatchdogAlive(_))), "a turn alone: {:?}", came.done);
    scene.hold_lease();
    let until = 1_000_000 + 20_000 + 28_500;
    assert!(scene.done().has(WatchdogAlive(until)), "{:?}", scene.done());
    let mut scene =
        Scenario::leader().later(29_000).set(|script| script.renew = Err(unreachable()));
    let came = scene.cycle();
    assert!(came.did(Renew) && !came.did(like!(WatchdogAlive(_))), "{:?}", came.done);
}

/// The time of the device ran on while the lock was gone, so the next renewal would come too late.
#[test]
fn kept_alive_as_soon_as_a_primary_has_its_lock_back() {
    let came = Scenario::leader().set(|script| script.view.leader = None).later(20_000).cycle();
    assert!(came.did(WatchdogAlive(1_000_000 + 20_000 + 28_500)), "{came:?}");
}

/// The watchdog is disabled in a pause, without a data directory, and while the server is down.
#[test]
fn disabled_when_nothing_can_be_written() {
    let came = Scenario::leader().set(|script| script.settings.pause = true).cycle();
    assert!(came.did(WatchdogOff) && !came.did(WatchdogOn), "{:?}", came.done);
    let came = Scenario::leader()
        .set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Empty;
        })
        .cycle();
    assert!(came.did(WatchdogOff), "{:?}", came.done);
    let came = Scenario::replica()
        .set(|script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::InProduction));
        })
        .cycle();
    assert!(came.did(WatchdogOff), "{:?}", came.done);
    let came = Scenario::leader()
        .set(|script| down(&mut script.pg))
        .remember(|loop_state| loop_state.recovery.is_start_pending = true)
        .cycle();
    assert!(came.fired(Rule::StartFailed) && came.did(WatchdogOff), "{came:?}");
}

/// A crashed primary that starts in place stays watched.
#[test]
fn a_primary_that_starts_in_place_stays_watched() {
    let came = Scenario::crashed_leader().cycle();
    assert!(matches!(came.task, Some(Task::StartAsPrimary { .. })), "{came:?}");
    assert!(came.did(WatchdogOn) && !came.did(WatchdogOff), "{:?}", came.done);
    let came = Scenario::crashed_leader().set(|script| script.bad_watchdog = bad()).cycle();
    assert!(!matches!(came.task, Some(Task::StartAsPrimary { .. })), "{came:?}");
}

/// A watchdog that a killed agent left armed is disabled by the next agent's first observation of a standby,
/// before the DCS answers. Not under a primary, and not later. Otherwise the machine of a
/// standby would be reset while its new agent waits.
#[test]
fn a_watchdog_left_armed_does_not_wait_for_the_dcs() {
    let silent = |script: &mut TestWorld| script.load = Err(unreachable());
    let first = |loop_state: &mut crate::loop_state::LoopState| loop_state.view = None;
    assert!(Scenario::replica().remember(first).set(silent).cycle().did(WatchdogOff));
    assert!(!Scenario::leader().remember(first).set(silent).cycle().did(WatchdogOff), "a primary");
}
