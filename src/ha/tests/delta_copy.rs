//! When a delta copy is tried, and what follows a refusal.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, WorldChange, control, down};
use crate::tests::rules::at;
use hathi_dcs::{Lsn, Millis, Timeline};
use hathi_model::command::MemberCommand;
use hathi_model::delta_copy::{DeltaRefusal, PendingStep};
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus, StandbyStatus, WalEnd};
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task, TaskOutcome};
use hathi_model::upstream::Upstream;

/// The leader has WAL from position 2000 on.
#[test]
fn only_a_standby_that_cannot_go_on_is_copied() {
    let waiting = || StandbyStatus { streaming: false, ..at(1_000) };
    for (standby, may_copy_all, pause, expected) in [
        (waiting(), false, false, Some(false)),
        (waiting(), true, false, Some(true)),
        (waiting(), true, true, None),
        (StandbyStatus { received: None, ..waiting() }, true, false, None),
        (StandbyStatus { received: Some(Lsn(2_000)), ..waiting() }, true, false, None),
        (StandbyStatus { replay_paused: true, ..waiting() }, true, false, None),
        (StandbyStatus { from_archive: true, ..waiting() }, true, false, None),
    ] {
        let scene = Scenario::replica().set(|script| {
            (script.pg.server, script.pg.tries_delta_copy) =
                (ServerStatus::Standby(standby.clone()), true);
            (script.settings.reinitialize_without_wal, script.settings.pause) =
                (may_copy_all, pause);
            script.source.as_mut().unwrap().oldest = Some(Lsn(2_000));
        });
        let came = scene.remember(|loop_state| loop_state.rewind = RewindState::Check).cycle();
        let has_fallback = came.task.map(|task| match task {
            Task::DeltaCopy { fallback, .. } => fallback.is_some(),
            other => panic!("{other:?}"),
        });
        assert_eq!(has_fallback, expected, "{standby:?}");
    }
}

/// The leader may remove WAL that the standby has received since the cycle began. Neither kind of copy follows from
/// that.
#[test]
fn wal_that_has_arrived_meanwhile_is_not_gone() {
    fn receives(script: &mut TestWorld, later_timelines: u32, lsn: u64) {
        let (timeline, received) = (Timeline(at(0).timeline.0 + later_timelines), Some(Lsn(lsn)));
        let standby = StandbyStatus { timeline, received, streaming: false, ..at(1_000) };
        script.pg.server = ServerStatus::Standby(standby);
    }
    let cases: [(&str, WorldChange, bool); 5] = [
        ("nothing has arrived", |_| {}, true),
        ("too little has arrived", |it| receives(it, 0, 1_999), true),
        ("it has arrived", |it| receives(it, 0, 2_000), false),
        ("the receiver is on the next timeline", |it| receives(it, 1, 2_000), false),
        ("no answer", |it| it.pg.server = ServerStatus::Unresponsive("busy".to_owned()), false),
    ];
    for (case, change, is_copied) in cases {
        for tries_delta_copy in [false, true] {
            let scene = Scenario::replica().set(|script| {
                receives(script, 0, 1_000);
                script.pg.tries_delta_copy = tries_delta_copy;
                script.settings.reinitialize_without_wal = true;
                script.source.as_mut().unwrap().oldest = Some(Lsn(2_000));
            });
            let came = scene
                .meanwhile(like!(AskHistory(_)), change)
                .remember(|loop_state| loop_state.rewind = RewindState::Check)
                .cycle();
            assert_eq!(came.task.is_some(), is_copied, "{case}: {came:?}");
        }
    }
}

/// The control file of a stopped standby shows how far it has replayed. One whose replay is delayed has much more WAL,
/// and keeps its data after the start.
#[test]
fn the_control_file_does_not_prove_that_wal_is_gone() {
    let waiting = |script: &mut TestWorld| {
        let on_disk = Some(WalEnd { lsn: Lsn(2_000), ..script.pg.wal_end().unwrap() });
        let standby = StandbyStatus { received: None, on_disk, streaming: false, ..at(1_000) };
        script.pg.server = ServerStatus::Standby(standby);
        script.settings.reinitialize_without_wal = true;
        script.source.as_mut().unwrap().oldest = Some(Lsn(2_000));
    };
    let mut scene = Scenario::replica().set(waiting);
    assert!(scene.cycle().task.is_none());
    let (_, running) = scene.facts();
    let mut scene = scene.set(|script| {
        down(&mut script.pg);
        script.control = Some(control(ControlState::ShutDownInRecovery));
    });
    let came = scene.cycle();
    assert!(
        came.fired(Rule::TimelineHistory) && matches!(came.task, Some(Task::Follow { .. })),
        "{came:?}"
    );
    let came = scene.set(|script| script.pg = running).cycle();
    assert!(came.task.is_none() && !came.fired(Rule::WalIsGone), "{came:?}");
}

#[test]
fn a_reinitialize_chooses_its_way_and_its_source() {
    // The member with the index `damaged` has a damaged page.
    for (full, optime, offers, damaged, expected) in [
        (false, 1 << 20, true, None, "b, else c"),
        (true, 1 << 20, true, None, "c"),
        (true, 2 << 30, true, None, "b"),
        (true, 1 << 20, true, Some(2), "b"),
        (true, 1 << 20, false, None, "b"),
        (true, 1 << 20, false, Some(1), "c"),
    ] {
        let mut scene = Scenario::replica().set(|script| {
            (script.pg.tries_delta_copy, script.view.status.optime) = (true, Lsn(optime));
            script.view.members[2].data.tags.insert("clonefrom".into(), offers.into());
            if let Some(member) = damaged.and_then(|at: usize| script.view.members.get_mut(at)) {
                member.data.unfit = hathi_dcs::Unfit::DamagedPage.into();
            }
            script.view.members[2].data.replay_lsn = Some(Lsn(1_000));
        });
        let (came, _) = scene.asked(Some(&MemberCommand::Reinitialize {
            force: false,
            from_leader: false,
            full,
        }));
        let chosen = match came.task {
            Some(Task::DeltaCopy { leader, fallback: Some(other), .. }) => {
                format!("{}, else {}", leader.name, other.name)
            }
            Some(Task::Reinitialize { source, .. }) => source.name.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(chosen, expected);
    }
}

/// Proves INV-20: the server stops only after the check, and the data go only with a permission.
#[test]
fn a_refusal_removes_data_only_where_a_full_copy_may_follow() {
    let leader = Upstream {
        name: "b".into(),
        conn_url: "x".into(),
        remote: false,
        alias: false,
        lacks_slot: false,
    };
    let full = || Err(DeltaRefusal::UseFullCopy("why".into()));
    for (results, has_fallback, expected) in [
        ([Ok(()), Ok(())], true, "delta stop delta start"),
        ([full(), Ok(())], false, "delta"),
        ([full(), Ok(())], true, "delta stop clone start"),
        ([Ok(()), full()], false, "delta stop delta"),
        ([Ok(()), Err(DeltaRefusal::KeepData("why".into()))], true, "delta stop delta"),
        ([Err(DeltaRefusal::NotNeeded), Ok(())], true, "delta"),
    ] {
        let fallback = has_fallback.then(|| leader.clone());
        let task =
            Task::DeltaCopy { leader: leader.clone(), fallback, why: ReinitReason::WalIsGone };
        let (outcome, done) =
            Scenario::replica().set(|script| script.delta_copy = results).perform(task);
        let word = |effect: &Effect| match effect {
            CheckDeltaCopy(_) | CopyDelta(_) => Some("delta"),
            Stop(..) => Some("stop"),
            RemoveData => Some("remove"),
            CloneFrom(..) => Some("clone"),
            StartPrimary(_) | StartStandby(..) => Some("start"),
            _ => None,
        };
        let steps: Vec<_> = done.iter().filter_map(word).collect();
        assert_eq!(steps.join(" "), expected);
        assert_eq!(
            matches!(outcome, TaskOutcome::DataKept(_)),
            !expected.ends_with("start"),
            "{outcome:?}"
        );
    }
}

/// If the archive brings no progress, a delta copy follows, and never a full one.
#[test]
fn an_archive_gets_a_minute() {
    for (long_ago, expected) in [(1_000, true), (999, false)] {
        let scene = Scenario::replica().set(|script| {
            script.pg.server = ServerStatus::Standby(StandbyStatus {
                streaming: false,
                from_archive: true,
                ..at(1_000)
            });
            (script.pg.tries_delta_copy, script.settings.reinitialize_without_wal) = (true, true);
            script.source.as_mut().unwrap().oldest = Some(Lsn(2_000));
        });
        let mut scene = scene.remember(|loop_state| {
            loop_state.rewind = RewindState::Check;
            loop_state.set("follower/restored_to", (Lsn(long_ago), Millis(0)));
        });
        let came = scene.cycle();
        assert_eq!(
            matches!(came.task, Some(Task::DeltaCopy { fallback: None, .. })),
            expected,
            "{came:?}"
        );
    }
}

/// A member with a half applied copy finishes it, and creates no new cluster in its place.
#[test]
fn a_half_applied_copy_needs_no_leader() {
    let mut scene = Scenario::replica().set(|script| {
        (script.pg.alive, script.pg.server, script.pg.data_dir) =
            (false, ServerStatus::Down, DataDirContent::Empty);
        (script.view.leader, script.view.initialize, script.pg.pending_step) =
            (None, None, Some(PendingStep::ApplyDelta));
    });
    assert_eq!(scene.cycle().task, Some(Task::CloneWithoutLeader));
}
