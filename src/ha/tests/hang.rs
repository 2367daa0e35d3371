//! A leader whose PostgreSQL hangs, and a restart that must not be given up.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, control, running_task};
use hathi_dcs::{Failover, MemberName, State, Stored, Version};
use hathi_model::effects::StopProgress;
use hathi_model::observation::{ControlState, HangStatus, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, Task, TaskKind, TaskOutcome};

fn silent_for(silent_ms: u64, primary_start_timeout: u32) -> Scenario {
    Scenario::leader().set(|script| {
        script.settings.primary_start_timeout = primary_start_timeout;
        script.pg.server = ServerStatus::Unresponsive("no answer".into());
        script.pg.hang = HangStatus { ignores_logins: silent_ms >= 3_000, silent_ms };
    })
}

fn ask(leader: Option<&'static str>) -> impl FnOnce(&mut TestWorld) {
    move |script| {
        let (leader, candidate) = (leader.map(MemberName::from), Some("b".into()));
        let value = Failover { leader, candidate, ..Failover::default() };
        script.view.failover = Some(Stored { value, version: Version(7) });
    }
}

fn during(scene: Scenario, kind: TaskKind, for_ms: u64) -> Scenario {
    let since = scene.now().minus(for_ms);
    scene.remember(|state| state.task = Some(running_task("a stop", kind, since)))
}

/// The ttl is 30 s.
#[test]
fn a_silent_primary_is_replaced_after_the_limit() {
    for (silent_ms, timeout, pause, is_replaced) in [
        (0, 0, false, false),
        (29_999, 0, false, false),
        (30_000, 0, false, true),
        (29_999, 10, false, false),
        (299_999, 300, false, false),
        (300_000, 300, false, true),
        (900_000, 0, true, false),
    ] {
        let mut scene = silent_for(silent_ms, timeout).set(|script| script.settings.pause = pause);
        let came = scene.cycle();
        let expected = is_replaced.then_some(Task::Demote(Demotion::Immediate));
        assert_eq!(came.task, expected, "{silent_ms} of {timeout}: {came:?}");
        assert!(!came.did(Release) && !came.did(like!(Stop(..))), "{came:?}");
    }
    let mut scene = silent_for(29_000, 0);
    assert_eq!(scene.cycle().again_at, Some(scene.now().plus(1_000)));
}

/// Without a successor the server is ended once, and the member keeps the lock.
#[test]
fn a_hung_primary_without_a_successor_is_ended_once() {
    let mut scene = silent_for(30_000, 0).set(|script| script.probes.clear());
    let came = scene.cycle();
    assert!(
        came.did(like!(Stop(Immediate, _))) && !came.did(Release) && came.task.is_none(),
        "{came:?}"
    );
    assert!(!scene.cycle().did(like!(Stop(..))));
}

/// The lock is released when the server is gone or killed, and not before.
#[test]
fn the_lock_is_released_only_after_the_kill() {
    let failed = || StopProgress::Failed("no permission".into());
    for (steps, is_released) in [
        (vec![StopProgress::SafePoint, failed()], false),
        (vec![StopProgress::Killed, failed()], true),
        (vec![StopProgress::Stopped], true),
    ] {
        for how in [Demotion::Immediate, Demotion::Graceful] {
            let mut scene = Scenario::leader().set(|script| script.stop.clone_from(&steps));
            let (_, done) = scene.perform(Task::Demote(how));
            assert_eq!(done.has(Release), is_released, "{steps:?}: {done:?}");
        }
    }
}

#[test]
fn a_planned_stop_does_not_wait_for_a_hung_server() {
    let restart = TaskKind::Restart { primary: true };
    for (silent_ms, kind, request, is_killed) in [
        (299_999, TaskKind::Demote, Some(Some("a")), false),
        (300_000, TaskKind::Demote, Some(Some("a")), true),
        (2_999, TaskKind::Demote, Some(None), false),
        (3_000, TaskKind::Demote, Some(None), true),
        (3_000, restart, Some(None), true),
        (3_000, restart, None, false),
        (300_000, restart, None, true),
    ] {
        let mut scene = during(silent_for(silent_ms, 300), kind, 5_000);
        if let Some(leader) = request {
            scene = scene.set(ask(leader));
        }
        let came = scene.cycle();
        assert_eq!(
            came.did(like!(Stop(Immediate, _))),
            is_killed,
            "{silent_ms} {kind:?}: {came:?}"
        );
        let is_switchover = request.flatten().is_some();
        assert_eq!(came.did(like!(WriteFailover(_))), is_killed && is_switchover, "{came:?}");
    }
    // The server answers, and a failover is requested during its restart.
    for (for_ms, is_killed) in [(19_999, false), (20_000, true)] {
        let came = during(Scenario::leader(), restart, for_ms).set(ask(None)).cycle();
        assert_eq!(came.did(like!(Stop(Immediate, _))), is_killed, "{for_ms}: {came:?}");
    }
    let late = || during(Scenario::leader(), restart, 20_000).set(ask(None));
    let mut scene = late();
    assert!(
        scene.cycle().did(like!(Stop(Immediate, _)))
            && !scene.cycle().did(like!(Stop(Immediate, _))),
        "once"
    );
    let came = late().set(|script| script.pg.state = State::Starting).cycle();
    assert!(!came.did(like!(Stop(Immediate, _))), "the new server: {came:?}");
    let came = late().set(|script| script.probes.clear()).cycle();
    assert!(!came.did(like!(Stop(Immediate, _))), "the candidate does not answer: {came:?}");
}

#[test]
fn a_failover_has_limits_and_a_switchover_needs_an_answer() {
    let (outcome, done) =
        Scenario::leader().set(ask(None)).perform(Task::Demote(Demotion::Graceful));
    assert_eq!(outcome, TaskOutcome::Done);
    assert!(done.has(Stop(Fast, Some(10_000))), "{done:?}");
    let came = silent_for(3_000, 300).set(ask(None)).cycle();
    assert_eq!(came.task, Some(Task::Demote(Demotion::Graceful)), "{came:?}");
    let came = silent_for(3_000, 300).set(ask(Some("a"))).cycle();
    assert!(came.task.is_none() && came.fired(Rule::NoCleanStop), "{came:?}");
}

/// A standby that comes up during a restart in place does not end it.
#[test]
fn a_restart_that_has_succeeded_is_not_given_up() {
    let mut probes = Default::default();
    let mut scene = Scenario::crashed_leader().set(|script| {
        script.settings.primary_start_timeout = 0;
        probes = std::mem::take(&mut script.probes);
    });
    assert_eq!(scene.cycle().task, Some(Task::SingleUser));
    let mut scene = scene.set(|script| {
        (script.probes, script.control) = (probes, Some(control(ControlState::ShutDown)));
    });
    scene.loop_state.task = None;
    let came = scene.cycle();
    assert_eq!(came.task, Some(Task::Follow { upstream: None, restart: false }), "{came:?}");

    // The state is `starting` until the first answer of a server that was found running.
    let came = silent_for(0, 0).set(|script| script.pg.state = State::Starting).cycle();
    assert!(came.task.is_none(), "{came:?}");
    let came = silent_for(30_000, 0).set(|script| script.pg.state = State::Starting).cycle();
    assert!(came.fired(Rule::Hung), "{came:?}");
}
