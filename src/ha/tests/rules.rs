//! Rules of the HA loop about the order of steps, about time, and about what is given up.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{Scenario, control, down, member, standby, unreachable};
use hathi_dcs::{DcsError, Expect, Failover, Lsn, Millis, Role, State, Stored, Timeline, Version};
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus, StandbyStatus};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{Demotion, Task, TaskKind, TaskOutcome};
use hathi_model::upstream::FollowChange;

fn busy(scene: Scenario) -> Scenario {
    scene.remember(|loop_state| {
        let (name, kind) = ("bootstrap from leader", TaskKind::Clone);
        loop_state.task = Some(running_task(name, kind, Millis(900_000)));
    })
}

/// Each step ends the cycle before the next one is evaluated, in this order.
#[test]
fn the_steps_come_in_their_order() {
    // Everything is wrong at first, and one thing after the other is corrected.
    let all = |mended: usize| {
        let scene = Scenario::replica().set(move |script| {
            if mended < 2 {
                script.pg.server = ServerStatus::Starting;
                script.pg.state = State::Starting;
            } else if mended < 5 {
                down(&mut script.pg);
                script.pg.state = State::Stopped;
            }
            if mended < 4 {
                script.pg.data_dir = DataDirContent::Empty;
            }
            if mended < 5 {
                script.pg.system_id = None;
            }
        });
        let scene =
            scene.remember(move |loop_state| loop_state.recovery.is_start_pending = mended < 3);
        if mended < 1 { busy(scene) } else { scene }
    };
    for (mended, line) in [
        (0, "bootstrap from leader in progress"),
        (1, "starting as a secondary in progress"),
        (2, "failed to start postgres"),
        (3, "trying to bootstrap from leader 'b'"),
        (4, "system ID is invalid"),
        (5, "no action. I am (a), a secondary"),
    ] {
        let came = all(mended).cycle();
        assert!(came.line.contains(line), "{mended}: {came:?}");
    }
    let dead = all(5).set(|script| down(&mut script.pg));
    assert!({ dead }.cycle().line.contains("starting as a secondary"));
}

#[test]
fn the_view_of_the_race_is_the_last_one_with_a_leader() {
    let mut scene = Scenario::replica();
    scene.cycle();
    let scene_members = scene.loop_state.last_leader_view.clone().expect("a view").members.len();
    assert_eq!(scene_members, 3);
    let mut scene = scene.set(|script| {
        script.view.leader = None;
        script.view.members.truncate(1);
    });
    scene.cycle();
    let kept = scene.loop_state.last_leader_view.clone().expect("a view");
    assert_eq!((kept.leader_name().map(|name| name.as_str()), kept.members.len()), (Some("b"), 3));
}

/// A member key that was deleted is there again after one cycle.
#[test]
fn a_vanished_member_key_is_written_again() {
    let mut scene = Scenario::replica();
    assert!(scene.cycle().did(like!(WriteMember(_))));
    assert!(!scene.cycle().did(like!(WriteMember(_))), "nothing changed");
    let mut scene = scene.set(|script| {
        script.view.members.remove(0);
    });
    assert!(scene.cycle().did(like!(WriteMember(_))));
}

/// A cycle that begins a task does not wait until the DCS has stored the member record. The next cycle, which
/// follows at once, writes it.
#[test]
fn a_decision_does_not_wait_for_the_member_record() {
    let mut scene = Scenario::replica().set(|script| down(&mut script.pg));
    let came = scene.cycle();
    assert!(came.task.is_some() && !came.did(like!(WriteMember(_))), "{came:?}");
    assert_eq!(came.again_at, Some(Millis(1_000_000)));
    let mut scene = busy(scene);
    assert!(scene.cycle().did(like!(WriteMember(_))));
}

/// Proves INV-28: the lease is counted from before the request, on a clock of its own, and is trusted for a
/// twentieth less than the ttl.
#[test]
fn the_lease_counts_from_before_the_request() {
    let scene = Scenario::leader().set(|script| script.renew_takes = 800);
    scene.hold_lease();
    assert_eq!(scene.lease_left(), Some(30_000 - 1_500 - 800));
}

/// A renewal without an answer is no lost lock, and does not permit what needs the lock.
#[test]
fn a_renewal_without_an_answer() {
    let silent = |scene: Scenario| scene.set(|script| script.renew = Err(unreachable()));
    let came = silent(Scenario::crashed_leader()).cycle();
    assert!(came.fired(Rule::LockNotRenewed), "{came:?}");
    assert!(!matches!(came.task, Some(Task::StartAsPrimary { .. } | Task::Demote(_))), "{came:?}");
    let came = silent(Scenario::leader()).cycle();
    assert!(came.task.is_none() && came.line.contains("the leader with the lock"), "{came:?}");
}

/// While the cluster is created nothing else is done.
#[test]
fn nothing_beside_a_bootstrap() {
    let scene = Scenario::replica().set(|script| {
        script.view.initialize = Some(String::new());
        script.view.leader = None;
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
        script.pg.is_primary = true;
    });
    let mut scene = scene.remember(|loop_state| {
        loop_state.task = Some(running_task("bootstrap", TaskKind::Bootstrap, Millis(900_000)));
    });
    let came = scene.cycle();
    assert_eq!(came.line, "bootstrap in progress");
    assert!(!came.did(like!(Acquire | WriteInitialize(..) | Stop(..) | Cancel)), "{came:?}");
    assert!(!came.did(like!(SetRole(_) | ReportRoleChange)), "{came:?}");
}

/// While there is no leader a standby keeps its upstream.
#[test]
fn no_stream_is_cut_without_a_leader() {
    let came = Scenario::leaderless().set(|script| script.settings.nofailover = true).cycle();
    assert!(!came.did(like!(Follow(_))) && came.task.is_none(), "{came:?}");
}

/// Only a synchronous cluster limits the planned stop of its primary.
#[test]
fn the_limit_of_a_planned_stop() {
    for (mode, seconds, expected) in [
        (SynchronousMode::Off, 30, None),
        (SynchronousMode::Priority, 0, None),
        (SynchronousMode::Priority, 30, Some(30_000)),
        (SynchronousMode::Quorum, 5, Some(5_000)),
    ] {
        let mut scene = Scenario::leader().set(|script| {
            script.settings.synchronous.mode = mode;
            script.settings.primary_stop_timeout = seconds;
        });
        let (_, done) = scene.perform(Task::Demote(Demotion::Graceful));
        let stop = done.only(like!(Stop(..))).first().copied();
        assert_eq!(stop, Some(Stop(Fast, expected)), "{mode:?} {seconds}");
    }
}

/// A standby waits, but a primary and an operator's candidate do not.
#[test]
fn the_race_can_be_configured_to_wait() {
    let patient = |scene: Scenario| scene.set(|script| script.settings.primary_race_backoff = 30);
    let mut scene = patient(Scenario::leaderless());
    let came = scene.cycle();
    assert!(!came.did(Acquire) && came.fired(Rule::RaceBackoff), "{came:?}");
    assert_eq!(came.again_at, Some(Millis(1_010_000)), "a whole loop_wait first");
    // WAL still arrives after the loss of the leader: a second at a time.
    let mut scene = scene.later(10_000).set(|script| script.pg.server = standby(2_000));
    let came = scene.cycle();
    assert_eq!(came.again_at, Some(Millis(1_011_000)), "{came:?}");
    let mut scene = scene.later(1_000);
    assert!(scene.cycle().did(Acquire), "it came to an end");
    let mut scene = patient(Scenario::leaderless());
    scene.cycle();
    let mut scene = scene.set(|script| {
        script.view.leader = Some(hathi_dcs::Leader { name: "b".into(), version: Version(3) });
    });
    scene.cycle();
    assert_eq!(
        scene.loop_state.get::<Option<serde_json::Value>>("election/leaderless"),
        None,
        "the next time counts anew"
    );
    let value = Failover { candidate: Some("a".into()), ..Failover::default() };
    let asked = patient(Scenario::leaderless())
        .set(|script| script.view.failover = Some(Stored { value, version: Version(1) }));
    assert!({ asked }.cycle().did(Acquire));
    // A switchover without a named candidate: the former leader was asked to stop.
    let mut value = Failover { leader: Some("b".into()), ..Failover::default() };
    let asked = |value: Failover| {
        patient(Scenario::leaderless())
            .set(|script| script.view.failover = Some(Stored { value, version: Version(1) }))
    };
    let came = asked(value.clone()).cycle();
    assert!(came.did(Acquire) && !came.fired(Rule::RaceBackoff), "{came:?}");
    let later = crate::tests::harness::WALL + 60_000;
    value.scheduled_at = chrono::DateTime::from_timestamp_millis(later).map(|at| at.fixed_offset());
    assert!(asked(value).cycle().fired(Rule::RaceBackoff), "the switchover is not due yet");
    let primary = patient(Scenario::leaderless()).set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
        script.pg.is_primary = true;
        script.pg.role = Role::Primary;
    });
    assert!({ primary }.cycle().did(Acquire));
}

/// No more starts in place than allowed, if another member can take over.
#[test]
fn a_primary_that_crashes_again_and_again() {
    let crash = |limit, times: u64| {
        Scenario::crashed_leader()
            .set(move |script| script.settings.primary_restart_limit = limit)
            .remember(move |loop_state| {
                (0..times).for_each(|n| loop_state.recovery.record_crash(Millis(900_000 + n)));
            })
    };
    for (limit, times, released) in [(0, 50, false), (2, 1, false), (2, 2, true), (2, 3, true)] {
        let came = crash(limit, times).cycle();
        assert_eq!(came.did(Release), released, "{limit} {times}: {came:?}");
        let starts = matches!(came.task, Some(Task::StartAsPrimary { .. }));
        assert_eq!(starts, !released, "{limit} {times}: {came:?}");
    }
    let mut once = crash(2, 0);
    once.cycle();
    assert_eq!(once.loop_state.get::<Vec<Millis>>("recovery/crashes"), [Millis(1_000_000)]);
    let long_ago = crash(2, 0)
        .remember(|loop_state| loop_state.set("recovery/crashes", [Millis(1); 5]))
        .cycle();
    assert!(!long_ago.did(Release), "{long_ago:?}");
    let alone = crash(2, 2).set(|script| script.probes.clear()).cycle();
    assert!(!alone.did(Release), "nobody can take over: {alone:?}");
}

/// After a rewind the server starts behind a leader, or waits for one.
#[test]
fn after_a_rewind_it_waits_for_a_leader() {
    for state in [RewindState::Succeeded, RewindState::Failed] {
        let dead = |scene: Scenario| {
            scene
                .set(|script| {
                    down(&mut script.pg);
                    script.pg.state = State::Stopped;
                    script.control = Some(control(ControlState::InArchiveRecovery));
                })
                .remember(move |loop_state| loop_state.rewind = state)
        };
        let came = dead(Scenario::leaderless()).cycle();
        assert!(came.task.is_none() && came.fired(Rule::AwaitsLeader), "{state:?}: {came:?}");
        let came = dead(Scenario::replica()).cycle();
        assert!(matches!(came.task, Some(Task::Follow { upstream: Some(_), .. })), "{came:?}");
    }
}

/// Proves INV-35.
#[test]
fn a_standby_that_does_not_stream_checks_again() {
    let mut scene = Scenario::replica()
        .set(|script| {
            let idle = StandbyStatus {
                timeline: Timeline(1),
                replayed: Some(Lsn(1000)),
                ..StandbyStatus::default()
            };
            script.pg.server = ServerStatus::Standby(idle);
        })
        .remember(|loop_state| {
            loop_state.rewind = RewindState::NotNeeded;
            loop_state.set("follower/leader_timeline", Timeline(1));
            loop_state.set("follower/checked_at", Millis(999_000));
        });
    assert!(!scene.cycle().fired(Rule::TimelineHistory), "asked a moment ago");
    let mut scene = scene.later(5_000);
    assert!(scene.cycle().fired(Rule::TimelineHistory));
}

fn created(member_state: &str) -> Scenario {
    let wire = format!(r#"{{"api_url":"x","state":"{member_state}"}}"#);
    Scenario::replica().set(move |script| {
        down(&mut script.pg);
        script.pg.data_dir = DataDirContent::Empty;
        script.pg.system_id = None;
        script.pg.role = Role::Uninitialized;
        script.view.leader = None;
        script.view.initialize = Some(String::new());
        script.view.initialize_version = Some(Version(4));
        script.view.members = vec![member("a", "{}"), member("b", &wire)];
    })
}

/// Proves INV-22: a dead node may leave `initialize` empty. Another member takes it over, by its version,
/// when no member has bootstrapped for a ttl and two cycles.
#[test]
fn an_abandoned_initialize_is_taken_over() {
    let mut scene = created("stopped");
    let came = scene.cycle();
    assert!(came.task.is_none() && !came.did(like!(WriteInitialize(..))), "{came:?}");
    assert_eq!(came.again_at, Some(Millis(1_050_000)));
    let mut scene = scene.later(49_999);
    assert!(scene.cycle().task.is_none(), "not yet");
    let mut scene = scene.later(1);
    let came = scene.cycle();
    assert_eq!(came.task, Some(Task::Bootstrap), "{came:?}");
    assert!(came.did(WriteInitialize("", Expect::Version(Version(4)))), "{came:?}");
    for state in ["initializing new cluster", "running", "creating replica", "crashed"] {
        let mut scene = created(state);
        scene.cycle();
        let mut scene = scene.later(100_000);
        assert!(scene.cycle().task.is_none(), "{state}: somebody is at it, or has data");
        assert_eq!(
            scene.loop_state.get::<Option<serde_json::Value>>("election/idle_initialize"),
            None
        );
    }
    for forbid in [
        |script: &mut crate::tests::harness::TestWorld| script.settings.nofailover = true,
        |script: &mut crate::tests::harness::TestWorld| script.settings.may_bootstrap = false,
        |script: &mut crate::tests::harness::TestWorld| script.view.initialize_version = None,
    ] {
        let mut scene = created("stopped").set(forbid);
        scene.cycle();
        assert!(scene.later(100_000).cycle().task.is_none());
    }
    // Another member took it over, and gets the full time for its bootstrap.
    let mut taken = created("stopped");
    taken.cycle();
    let mut taken =
        taken.later(60_000).set(|script| script.view.initialize_version = Some(Version(5)));
    let came = taken.cycle();
    assert_eq!((came.task, came.again_at), (None, Some(Millis(1_110_000))));
    let mut lost = created("stopped");
    lost.cycle();
    let mut lost =
        lost.later(60_000).set(|script| script.initialize = Err(DcsError::conflict("initialize")));
    assert!(lost.cycle().task.is_none(), "somebody was faster");
}

/// Proves INV-22: a member that was taken for dead does not finish a bootstrap that another member has taken
/// over, and does not delete its key either.
#[test]
fn a_bootstrap_that_was_taken_over_ends() {
    let mut scene = created("stopped").set(|script| {
        script.initialize = Err(DcsError::conflict("initialize"));
        script.pg.system_id = hathi_dcs::SystemId::parse("7711467298858918990");
    });
    let (outcome, done) = scene.perform(Task::Bootstrap);
    assert!(matches!(outcome, TaskOutcome::Fatal(_)), "{outcome:?}");

    assert!(
        done.has(WriteInitialize("7711467298858918990", Expect::Version(Version(4)))),
        "{done:?}"
    );
    assert!(done.has(SetAside) && !done.has(like!(DeleteInitialize | Take)), "{done:?}");
}

/// The data stay if the DCS may have their system identifier.
#[test]
fn a_bootstrap_keeps_its_data_if_the_dcs_fails() {
    let mut scene = created("stopped").set(|script| {
        let (store, why) = ("etcd".into(), "the answer was lost".into());
        script.initialize = Err(DcsError::Unreachable { store, tried_ms: 1_000, why });
        script.pg.system_id = hathi_dcs::SystemId::parse("7711467298858918990");
    });
    let (outcome, done) = scene.perform(Task::Bootstrap);
    assert!(matches!(outcome, TaskOutcome::Failed(_)), "{outcome:?}");

    assert!(
        done.has(like!(Stop(Immediate, _))) && !done.has(like!(SetAside | DeleteInitialize)),
        "{done:?}"
    );
}

/// A short ttl is in force while every member reports that it supports one.
#[test]
fn a_short_ttl_is_agreed_on() {
    let short = |script: &mut crate::tests::harness::TestWorld| {
        script.settings.short_ttl = true;
        for member in &mut script.view.members {
            member.data.short_ttl = true;
        }
    };
    let came = Scenario::replica().cycle();
    assert!(!came.did(like!(AllowShortTtl(_))), "nobody wants it");
    let mut scene = Scenario::replica().set(short);
    let came = scene.cycle();
    assert!(came.did(AllowShortTtl(true)) && came.fired(Rule::ShortTtl), "{came:?}");
    assert!(came.done.publishes(r#""short_ttl":true"#), "{:?}", came.done);
    assert!(!scene.cycle().did(like!(AllowShortTtl(_))), "once");
    // A Patroni member joins.
    let mut scene = scene.set(|script| script.view.members[2].data.short_ttl = false);
    let came = scene.cycle();
    assert!(came.did(AllowShortTtl(false)), "{came:?}");
    assert_eq!(scene.facts().0.timing.ttl, 20);
    let mut alone = Scenario::replica().set(|script| script.settings.short_ttl = true);
    assert!(!alone.cycle().did(like!(AllowShortTtl(_))), "the others do not say so");
}

/// A leader reports that a fast stop takes longer here than the lease allows, once for each value, and which
/// ttl would suffice.
#[test]
fn a_slow_stop_is_reported() {
    // A ttl of 30 s leaves 5 s from the demotion to the end. The last 2.5 of them are for an immediate stop.
    let stops = |ms: Option<u64>| Scenario::leader().set(move |script| script.pg.fast_stop_ms = ms);
    assert!(!stops(None).cycle().fired(Rule::SlowStop));
    assert!(!stops(Some(2_500)).cycle().fired(Rule::SlowStop));
    let mut scene = stops(Some(4_000));
    assert!(scene.cycle().fired(Rule::SlowStop));
    assert!(!scene.cycle().fired(Rule::SlowStop), "once");
    let mut scene = scene.set(|script| script.settings.timing.ttl = 48);
    assert!(!scene.cycle().fired(Rule::SlowStop), "as it was told");
    let mut scene = scene.set(|script| script.pg.fast_stop_ms = Some(9_000));
    assert!(scene.cycle().fired(Rule::SlowStop), "another value");
}

/// A disk that hangs costs a primary its role if another member can take over, and a standby its place in the
/// election. The check is off by default.
#[test]
fn a_dead_disk() {
    let stalls = |scene: Scenario, ms: u64, timeout: u64| {
        scene.set(move |script| {
            script.pg.disk_stalls_ms = ms;
            script.settings.primary_disk_timeout_ms = timeout;
        })
    };
    let mut scene = stalls(Scenario::leader(), 15_000, 15_000);
    let came = scene.cycle();
    assert_eq!(came.task, Some(Task::Demote(Demotion::LostLock)), "{came:?}");
    assert!(came.fired(Rule::DiskUnresponsive) && !came.did(Release), "the key runs out: {came:?}");
    assert_eq!(scene.lease_left(), None, "nobody prolongs it");
    for (ms, timeout) in [(14_999, 15_000), (60_000, 0), (0, 15_000)] {
        assert!(stalls(Scenario::leader(), ms, timeout).cycle().task.is_none(), "{ms} {timeout}");
    }
    let alone = stalls(Scenario::leader(), 60_000, 15_000).set(|script| script.probes.clear());
    let came = { alone }.cycle();
    assert!(came.task.is_none() && came.fired(Rule::NoSuccessor), "there is nobody: {came:?}");
    let paused =
        stalls(Scenario::leader(), 60_000, 15_000).set(|script| script.settings.pause = true);
    assert!({ paused }.cycle().task.is_none());
    let came = stalls(Scenario::leaderless(), 60_000, 15_000).cycle();
    assert!(came.fired(Rule::DiskUnresponsive) && !came.did(Acquire), "{came:?}");
}

/// A standby whose WAL is gone reports it, and is copied again if that is configured.
#[test]
fn a_standby_whose_wal_is_gone() {
    let stuck = |wanted: bool, oldest: u64| {
        Scenario::replica()
            .set(move |script| {
                script.pg.server =
                    ServerStatus::Standby(StandbyStatus { streaming: false, ..at(1_000) });
                script.settings.reinitialize_without_wal = wanted;
                script.source.as_mut().unwrap().oldest = Some(Lsn(oldest));
            })
            .remember(|loop_state| loop_state.rewind = RewindState::Check)
    };
    let came = stuck(false, 1_001).cycle();
    assert!(came.fired(Rule::WalIsGone) && came.task.is_none(), "{came:?}");
    assert!(came.line.contains("reinitialize me"), "{came:?}");
    let came = stuck(true, 1_001).cycle();
    assert!(matches!(came.task, Some(Task::Reinitialize { .. })), "{came:?}");
    for mut scene in [
        stuck(true, 1_000),
        stuck(true, 1_001).set(|script| script.settings.pause = true),
        stuck(true, 1_001).set(|script| {
            script.pg.server = ServerStatus::Standby(StandbyStatus {
                streaming: false,
                from_archive: true,
                ..at(1_000)
            });
        }),
    ] {
        let came = scene.cycle();
        assert!(came.task.is_none(), "{came:?}");
    }
}

pub(super) fn at(lsn: u64) -> StandbyStatus {
    let ServerStatus::Standby(standby) = standby(lsn) else { unreachable!() };
    standby
}

/// If the received WAL does not continue its own, the standby follows no server from then on, and stays up.
#[test]
fn a_stream_of_another_history_ends() {
    let mut scene = Scenario::replica()
        .remember(|loop_state| {
            loop_state.rewind = crate::loop_state::rewind::RewindState::OtherHistory
        })
        .set(|script| script.follow = FollowChange::Reload);
    let came = scene.cycle();
    assert!(came.fired(Rule::TimelineHistory) && came.did(Follow(None)), "{came:?}");
    assert!(came.line.contains("reinitialize me") && came.task.is_none(), "{came:?}");
    let mut scene = scene
        .remember(|loop_state| {
            loop_state.rewind = crate::loop_state::rewind::RewindState::OtherHistory
        })
        .set(|script| script.follow = FollowChange::Nothing);
    assert!(!scene.cycle().did(Follow(None)), "it is left alone once it follows nobody");
}

/// The standby stops streaming, by a reload where that suffices. Once it has no upstream it is left alone.
#[test]
fn nostream_ends_a_stream() {
    for (change, does) in [
        (FollowChange::Nothing, None),
        (FollowChange::Reload, Some(Follow(None))),
        (FollowChange::Restart, None),
    ] {
        let came = Scenario::replica()
            .set(|script| {
                script.settings.nostream = true;
                script.follow = change;
            })
            .cycle();
        let followed = came.done.only(like!(Follow(_))).first().copied();
        assert_eq!(followed, does, "{change:?}: {came:?}");
        let restarts = matches!(came.task, Some(Task::Follow { upstream: None, restart: true }));
        assert_eq!(restarts, change == FollowChange::Restart, "{came:?}");
    }
}
