//! The world may change while a cycle waits for an answer, so no irreversible step is taken on an old
//! observation. A leader lock that is not wanted any more is released.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, control, down, standby};
use hathi_dcs::{DcsError, Failover, Leader, Lsn, MemberName, Role, Stored, Timeline, Version};
use hathi_model::command::MemberCommand;
use hathi_model::command::RestartConditions;
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{ReinitReason, Task, TaskKind};
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd};

/// Age at which an observation is old: more than 5 s, which is a sixth of the ttl of 30 s.
const OLD_AGE_MS: u64 = 5_100;
const RECENT_AGE_MS: u64 = 4_900;

fn kind(came: &CycleOutcome) -> Option<TaskKind> {
    came.task.as_ref().map(Task::kind)
}

/// a holds the leader lock and is a standby, so it is promoted.
fn promotes() -> Scenario {
    Scenario::leader().set(|script| {
        script.pg.server = standby(1000);
        script.pg.role = Role::Replica;
        script.pg.is_primary = false;
    })
}

/// a's PostgreSQL is down, and its WAL diverged from b's.
fn rewinds() -> Scenario {
    Scenario::replica()
        .set(|script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::ShutDown));
            script.local_end = Some(LocalEnd {
                timeline: Timeline(1),
                lsn: Lsn(1000),
                was_primary: true,
                checkpoint_end: Some(Lsn(1000)),
            });
            script.view.members[1].data.timeline = Some(Timeline(2));
            script.source = Ok(SourceHistory {
                in_recovery: false,
                timeline: Timeline(2),
                ends: vec![TimelineEnd {
                    timeline: Timeline(1),
                    switch_lsn: Lsn(500),
                    reason: String::new(),
                    at: None,
                }],
                checkpoint_timeline: Some(Timeline(2)),
                oldest: None,
                position: None,
                rewind_login_error: None,
            });
        })
        .remember(|loop_state| loop_state.rewind = RewindState::Needed)
}

/// The same, but only a new copy helps.
fn reinitializes() -> Scenario {
    rewinds().set(|script| {
        script.pg.can_rewind = false;
        script.settings.remove_data_directory_on_diverged_timelines = true;
    })
}

fn asked_to_switch() -> Scenario {
    Scenario::leader().set(|script| {
        let value = Failover {
            leader: Some("a".into()),
            candidate: Some(MemberName::from("b")),
            scheduled_at: None,
            site: None,
        };
        script.view.failover = Some(Stored { value, version: Version(7) });
        script.settings.failsafe_mode = true;
    })
}

fn empty() -> Scenario {
    Scenario::replica().set(|script| {
        down(&mut script.pg);
        script.pg.data_dir = DataDirContent::Empty;
        script.pg.system_id = None;
    })
}

fn led_by_c(script: &mut TestWorld) {
    script.view.leader = Some(Leader { name: "c".into(), version: Version(9) });
}

fn is_up(script: &mut TestWorld) {
    script.pg.alive = true;
    script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
    script.pg.is_primary = true;
}

fn withdrawn(script: &mut TestWorld) {
    script.view.failover = None;
}

fn is_silent(script: &mut TestWorld) {
    script.pg.server = ServerStatus::Unresponsive("frozen".into());
}

fn has_data(script: &mut TestWorld) {
    script.pg.data_dir = DataDirContent::Present;
}

/// The question to the candidates of a switchover ends when the demotion is due.
#[test]
fn a_silent_candidate_does_not_use_up_the_lease() {
    let scene = asked_to_switch().set(|script| {
        script.probes.clear();
        script.settings.failsafe_mode = false;
    });
    let mut scene = scene.takes(like!(WriteStatus(_)), 22_500).takes(like!(ProbePeers), 2_000);
    assert!(scene.cycle().fired(Rule::Switchover));
    // With a ttl of 30 s the demotion begins 5 s before the end of the lease.
    assert_eq!(scene.lease_left(), Some(5_000));
}

/// Each of these steps waits for something before it. If the observation is still young, the step is taken at
/// once. If it is old, the state is observed again, and a changed state is left to the next cycle.
#[test]
fn irreversible_steps_need_a_recent_observation() {
    type Change = fn(&mut TestWorld);
    type Row = (&'static str, fn() -> Scenario, TaskKind, Pattern, Change);
    let table: Vec<Row> = vec![
        ("a promotion", promotes, TaskKind::Promote, like!(WatchdogOn), is_silent),
        ("the leadership lost", promotes, TaskKind::Promote, like!(WatchdogOn), led_by_c),
        (
            "a start as a primary",
            Scenario::crashed_leader,
            TaskKind::StartAsPrimary,
            like!(Renew),
            is_up,
        ),
        ("a rewind", rewinds, TaskKind::Rewind, like!(AskHistory(_)), led_by_c),
        ("a rewind of what is up again", rewinds, TaskKind::Rewind, like!(AskHistory(_)), is_up),
        (
            "a switchover that was withdrawn",
            asked_to_switch,
            TaskKind::Demote,
            like!(WriteFailsafe(_)),
            withdrawn,
        ),
        ("a copy into what is not empty", empty, TaskKind::Clone, like!(LoadView), has_data),
    ];
    for (what, scene, wanted, slow, change) in table {
        let mut scene_ = scene().takes(slow, RECENT_AGE_MS);
        scene_.observations();
        assert_eq!(kind(&scene_.cycle()), Some(wanted), "{what}: young");
        let (_, young) = scene_.observations();

        let mut scene_ = scene().takes(slow, OLD_AGE_MS);
        scene_.observations();
        let came = scene_.cycle();
        assert_eq!(kind(&came), Some(wanted), "{what}: old, and nothing changed: {came:?}");
        assert_eq!(scene_.observations().1, young + 1, "{what}: looked at once more");

        let mut scene_ = scene().set(|script| {
            script.takes.push((slow, OLD_AGE_MS));
            script.meanwhile.push((slow, change));
        });
        let came = scene_.cycle();
        assert_ne!(kind(&came), Some(wanted), "{what}: old, and the world changed: {came:?}");
        if !slow(LoadView) {
            assert!(
                came.fired(Rule::OldObservation) && came.again_at == Some(scene_.now()),
                "{what}: {came:?}"
            );
        }
    }
}

#[test]
fn removing_data_needs_a_recent_observation() {
    let slow = || reinitializes().takes(like!(AskHistory(_)), OLD_AGE_MS);
    let check =
        |scene: Scenario| scene.remember(|loop_state| loop_state.rewind = RewindState::Check);
    let came = check(slow()).cycle();
    assert!(
        matches!(came.task, Some(Task::Reinitialize { why: ReinitReason::Diverged, .. })),
        "{came:?}"
    );
    let came = check(slow()).meanwhile(like!(AskHistory(_)), led_by_c).cycle();
    assert!(came.task.is_none() && came.fired(Rule::OldObservation), "{came:?}");
}

/// A member does not request the leader lock by a state of PostgreSQL from before a slow answer of the DCS. A
/// DCS that cannot be read again is no reason to act.
#[test]
fn acquiring_the_lock_needs_a_recent_observation() {
    let slow = |change: fn(&mut TestWorld)| {
        Scenario::leaderless().set(move |script| {
            script.takes.push((like!(LoadView), OLD_AGE_MS));
            script.meanwhile.push((like!(LoadView), change));
        })
    };
    assert!(slow(|_| ()).cycle().did(Acquire));
    let came = slow(is_silent).cycle();
    assert!(!came.did(Acquire) && came.fired(Rule::NotRunning), "{came:?}");

    // In pause the former primary requests the leader lock again, unless it is no primary any more.
    let paused = |change: fn(&mut TestWorld)| {
        let mut scene = Scenario::leaderless().set(is_up).set(move |script| {
            script.settings.pause = true;
            let value = Failover { candidate: Some("gone".into()), ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(7) });
            script.takes.push((like!(WriteFailover(_)), OLD_AGE_MS));
            script.meanwhile.push((like!(WriteFailover(_)), change));
        });
        scene.cycle()
    };
    assert!(paused(|_| ()).did(Acquire));
    let came = paused(is_silent);
    assert!(!came.did(Acquire) && came.fired(Rule::OldObservation), "{came:?}");
    let came = paused(|script| script.load = Err(crate::tests::harness::unreachable()));
    assert!(!came.did(Acquire) && came.fired(Rule::OldObservation), "{came:?}");
}

/// Proves INV-12: a primary that stood still while it acquired the lock leaves `/sync` to a later leader.
#[test]
fn a_primary_does_not_act_on_a_lock_that_has_ended_since_it_was_acquired() {
    let has_successor: fn(&mut TestWorld) =
        |script| script.view.leader = Scenario::replica().view().leader;
    for (takes_ms, change, is_leader) in [
        (OLD_AGE_MS, (|_| ()) as fn(&mut TestWorld), true),
        (OLD_AGE_MS, has_successor, false),
        (60_000, has_successor, false),
        (60_000, |_| (), false),
    ] {
        let scene = Scenario::leaderless().set(is_up).set(|script| {
            script.settings.pause = true;
            script.settings.synchronous.mode = SynchronousMode::Quorum;
        });
        let came = scene.takes(like!(Acquire), takes_ms).meanwhile(like!(Acquire), change).cycle();
        assert!(came.did(Acquire), "{came:?}");
        assert_eq!(came.did(ANY_SYNC), is_leader, "{takes_ms} ms: {came:?}");
    }
}

/// The lock of a dead PostgreSQL is released only while PostgreSQL is dead. (INV-23)
#[test]
fn releasing_the_lock_needs_a_recent_observation() {
    let slow = |change: fn(&mut TestWorld)| {
        let mut scene = Scenario::crashed_leader().set(move |script| {
            script.settings.primary_start_timeout = 0;
            script.dynamic.insert("ttl".into(), 30.into());
            script.takes.push((like!(WriteConfig), OLD_AGE_MS));
            script.meanwhile.push((like!(WriteConfig), change));
        });
        scene.cycle()
    };
    assert!(slow(|_| ()).did(Release));
    let came = slow(is_up);
    assert!(!came.did(Release) && came.fired(Rule::OldObservation), "{came:?}");
}

/// An operator's restart of a primary in pause is not done if there is another leader meanwhile.
#[test]
fn a_restart_needs_a_recent_observation() {
    let command = MemberCommand::Restart(RestartConditions::default());
    let slow = |change: fn(&mut TestWorld)| {
        let mut scene = Scenario::leaderless().set(move |script| {
            down(&mut script.pg);
            script.settings.pause = true;
            script.control = Some(control(ControlState::ShutDown));
            script.takes.push((like!(SetState(_)), OLD_AGE_MS));
            script.meanwhile.push((like!(SetState(_)), change));
        });
        scene.asked(Some(&command)).0
    };
    assert!(kind(&slow(|_| ())).is_some_and(|kind| kind == TaskKind::Restart { primary: true }));
    let came = slow(led_by_c);
    assert!(came.task.is_none() && came.fired(Rule::OldObservation), "{came:?}");
}

/// A lease that ended while the cycle waited is not renewed.
#[test]
fn a_lease_that_ran_out_is_not_renewed() {
    let mut scene = Scenario::crashed_leader().later(22_000).set(|script| {
        // Longer than the rest of the lease.
        script.takes.push((like!(SetState(_)), 8_000));
    });
    let came = scene.cycle();
    assert!(!came.did(Renew) && kind(&came) != Some(TaskKind::StartAsPrimary), "{came:?}");
}

/// A leader lock that a delayed request brings back after its release is released again. Not by a primary,
/// and not by a member that has requested the lock since.
#[test]
fn a_lock_that_comes_back_late_is_released() {
    let given_up = || {
        let scene = promotes();
        let (ports, by) = (scene.ports(), hathi_dcs::Deadline(scene.now().plus(1_000)));
        futures::executor::block_on(scene.lease().release(&ports, None, by)).unwrap();
        // The DCS will apply the coming release, and c becomes the leader.
        scene.meanwhile(like!(Release), led_by_c)
    };
    let came = given_up().cycle();
    assert!(came.fired(Rule::StaleLock) && came.did(Release) && !came.did(Renew), "{came:?}");
    assert!(came.line.ends_with("following a leader (c)"), "{came:?}");
    let came = given_up().set(|script| script.meanwhile.clear()).cycle();
    assert!(
        came.fired(Rule::StaleLock) && came.task.is_none(),
        "the store did not hear of it: {came:?}"
    );

    let mut scene = given_up();
    scene
        .loop_state
        .on_task_started(&Task::Demote(hathi_model::task::Demotion::Graceful), scene.now());
    assert!(scene.cycle().fired(Rule::StaleLock), "also while the demotion runs");

    let mut scene = given_up().set(|script| script.settings.pause = true);
    assert!(scene.cycle().fired(Rule::StaleLock), "also in pause");

    let came = given_up().set(is_up).cycle();
    assert!(!came.did(Release), "a primary may need it: {came:?}");

    // A lock that this member requested may be its own; after a refusal it is not.
    for (answer, refused) in [
        (Err(crate::tests::harness::unreachable()), false),
        (Err(DcsError::NotOwner { holder: Some("c".into()) }), true),
        (Err(DcsError::NotOwner { holder: Some("a".into()) }), false),
        (Ok(()), false),
    ] {
        let scene = given_up().set(|script| script.acquire = answer.clone());
        let (ports, by) = (scene.ports(), hathi_dcs::Deadline(scene.now().plus(1_000)));
        let _ = futures::executor::block_on(scene.lease().acquire(&ports, by));
        assert_eq!(scene.lease().is_released(), refused, "{answer:?}");
    }
    // An agent that just started does not know what it released before.
    let came = Scenario::leader().later(40_000).cycle();
    assert!(!came.fired(Rule::StaleLock) && came.did(Renew), "{came:?}");
}

/// Proves INV-5: a step of a cycle that begins before the guard's deadline also ends before it.
#[test]
fn late_steps_end_before_the_guard_acts() {
    for ttl in [3, 5, 30] {
        let scene = Scenario::leader().set(|script| script.settings.timing.ttl = ttl);
        scene.hold_lease();
        let (settings, _) = scene.facts();
        let until = scene.lease().until(scene.now()).unwrap();
        let guard_at =
            until.minus(crate::rules::fencing::DemotionMargins::of(settings.timing).guard);
        for before_ms in 1..2_000 {
            let by = crate::context::bounded_deadline(
                scene.lease(),
                &settings,
                guard_at.minus(before_ms),
                10_000,
            );
            assert!(by.0 < guard_at, "ttl {ttl}, {before_ms} ms before");
        }
    }
}

/// Proves INV-5: the guard keeps its deadline when the lock is lost, and so does a primary that asks for the lock
/// again.
#[test]
fn a_primary_that_lost_its_lock_asks_for_it_only_until_its_guard_would_act() {
    for (before_ms, acquires) in [(2_000, true), (1, true), (0, false)] {
        let scene = Scenario::leader().set(|script| {
            script.view.leader = None;
            script.renew = Err(DcsError::NotOwner { holder: None });
        });
        let (settings, _) = scene.facts();
        let margin_ms = crate::rules::fencing::DemotionMargins::of(settings.timing).immediate;
        let stop_at = scene.lease().until(scene.now()).unwrap().minus(margin_ms);
        let by = hathi_dcs::Deadline(scene.now().plus(1_000));
        futures::executor::block_on(scene.lease().renew(&scene.ports(), by)).unwrap_err();
        let mut scene = scene.set(|script| script.now = stop_at.minus(before_ms));
        let by = crate::context::bounded_deadline(scene.lease(), &settings, scene.now(), 10_000);
        assert!(!acquires || by.0 <= stop_at, "{before_ms} ms before");
        let came = scene.cycle();
        assert_eq!((came.did(Acquire), came.task.is_none()), (acquires, acquires), "{came:?}");
    }
    let scene = Scenario::replica();
    scene.hold_lease();
    let mut scene = scene.set(|script| script.renew = Err(DcsError::NotOwner { holder: None }));
    let by = hathi_dcs::Deadline(scene.now().plus(1_000));
    futures::executor::block_on(scene.lease().renew(&scene.ports(), by)).unwrap_err();
    assert!(scene.lease().guarded_until(scene.now()).is_some());
    scene.cycle();
    assert_eq!(scene.lease().guarded_until(scene.now()), None, "a standby has no such limit");
}

/// A promotion that ends while the members are asked is not given up.
#[test]
fn a_late_promotion_is_not_stopped_after_its_end() {
    let overdue = || {
        let scene = Scenario::leaderless().set(|script| {
            script.view.leader = Some(Leader { name: "a".into(), version: Version(1) });
            script.settings.primary_start_timeout = 5;
        });
        scene.hold_lease();
        let now = scene.now();
        scene.later(6_000).remember(|state| {
            state.gate.is_admitted = true;
            state.progress.promotion_stall_ms(now);
        })
    };
    let came = overdue().cycle();
    assert!(matches!(came.task, Some(Task::Demote(_))), "{came:?}");
    let mut scene = overdue().meanwhile(like!(ProbePeers), |script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
        script.pg.is_primary = true;
    });
    assert_eq!(scene.cycle().task, None);
}

/// A disk that has returned during a slow cycle costs no primary.
#[test]
fn a_disk_is_not_judged_by_an_old_observation() {
    let slow = || {
        Scenario::leader()
            .set(|it| (it.settings.primary_disk_timeout_ms, it.pg.disk_stalls_ms) = (9, 10))
            .takes(like!(WriteStatus(_)), 6_000)
    };
    assert!(matches!(slow().cycle().task, Some(Task::Demote(_))));
    let mut returns = slow().meanwhile(like!(WriteStatus(_)), |it| it.pg.disk_stalls_ms = 0);
    assert_eq!(returns.cycle().task, None);
}
