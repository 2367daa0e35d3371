//! A data directory that pg_rewind left half written, and a start that makes no progress.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::fail_rewind_round;
use crate::tests::harness::{CycleOutcome, Scenario, control, down, unreachable};
use hathi_dcs::{Leader, Lsn, Millis, State, Timeline, Version};
use hathi_model::effects::PgError;
use hathi_model::observation::{ControlState, ServerStatus, UnfinishedRewind};
use hathi_model::rule::Rule;
use hathi_model::settings::RemotePrimary;
use hathi_model::task::{ReinitReason, Task};
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd};

/// The member was down and being rewound to b, on timeline 2, when that failed.
fn half_written(scene: Scenario) -> Scenario {
    on_timeline_2(scene).set(|script| {
        down(&mut script.pg);
        script.pg.state = State::Stopped;
        script.pg.unfinished_rewind =
            Some(UnfinishedRewind { source: "b".into(), timeline: Timeline(2) });
        // pg_rewind changes it last.
        script.control = Some(control(ControlState::ShutDown));
    })
}

/// The leader is on timeline 2, which began before the end of this member's WAL.
fn on_timeline_2(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.view.members[1].data.timeline = Some(Timeline(2));
        script.local_end = Some(LocalEnd {
            timeline: Timeline(1),
            lsn: Lsn(500),
            was_primary: true,
            checkpoint_end: None,
        });
        let reason = String::new();
        let end = TimelineEnd { timeline: Timeline(1), switch_lsn: Lsn(400), reason, at: None };
        script.source = Ok(SourceHistory {
            in_recovery: false,
            timeline: Timeline(2),
            ends: vec![end],
            checkpoint_timeline: Some(Timeline(2)),
            oldest: None,
            position: None,
            rewind_login_error: None,
        });
    })
}

fn is_copied(came: &CycleOutcome) -> bool {
    matches!(came.task, Some(Task::Reinitialize { why: ReinitReason::RewindFailed, .. }))
}

/// The member is rewound again by the same leader, and copied anew when that is not possible, with both options off.
#[test]
fn a_half_written_directory_is_rewound_again_or_copied() {
    let again = half_written(Scenario::replica()).cycle();
    assert!(matches!(again.task, Some(Task::Rewind { stop_first: false, .. })), "{again:?}");
    assert!(again.fired(Rule::UnfinishedRewind), "{again:?}");
    let three_times = half_written(Scenario::replica())
        .remember(|loop_state| loop_state.rewind = RewindState::Failed)
        .cycle();
    assert!(is_copied(&three_times) && three_times.fired(Rule::NoRewind), "{three_times:?}");
    let next_leader = half_written(Scenario::replica())
        .set(|script| {
            script.view.leader = Some(Leader { name: "c".into(), version: Version(2) });
            script.view.members = vec![crate::tests::harness::running("c", "primary")];
        })
        .cycle();
    assert!(is_copied(&next_leader), "files of b may be wrong here: {next_leader:?}");
    // PostgreSQL 13 empties the control file first. Nothing else about the data is known then.
    let unreadable = half_written(Scenario::replica())
        .set(|script| (script.pg.can_rewind, script.pg.system_id) = (false, None))
        .cycle();
    assert!(is_copied(&unreadable), "{unreadable:?}");
    let started_by_hand = half_written(Scenario::replica())
        .set(|script| {
            script.pg.alive = true;
            script.pg.state = State::Starting;
            script.pg.server = ServerStatus::Starting;
        })
        .cycle();
    assert!(
        matches!(started_by_hand.task, Some(Task::Rewind { stop_first: true, .. })),
        "{started_by_hand:?}"
    );
}

/// Without a leader, and while the leader does not answer, nothing is started in the directory: neither a
/// standby nor a crash recovery. The member says what it waits for.
#[test]
fn nothing_is_started_in_a_half_written_directory() {
    for state in [RewindState::Unchecked, RewindState::Needed, RewindState::Failed] {
        for found in
            [ControlState::ShutDown, ControlState::InArchiveRecovery, ControlState::InProduction]
        {
            let leaderless = half_written(Scenario::leaderless())
                .set(|script| script.control = Some(control(found)))
                .remember(|loop_state| loop_state.rewind = state)
                .cycle();
            assert!(leaderless.task.is_none(), "{state:?}, {found:?}: {leaderless:?}");
            assert!(!leaderless.did(Acquire), "{leaderless:?}");
            let record = leaderless.done.member_records().first().copied();
            assert!(record.is_some_and(|record| record.contains("waits_for")), "{leaderless:?}");
        }
    }
    let silent = half_written(Scenario::replica())
        .set(|script| {
            script.source = Err(PgError::TimedOut { what: "source", waited_ms: 1 });
        })
        .cycle();
    assert!(silent.task.is_none() && silent.again_at.is_some(), "{silent:?}");
    let no_dcs =
        half_written(Scenario::replica()).set(|script| script.load = Err(unreachable())).cycle();
    assert!(no_dcs.task.is_none(), "{no_dcs:?}");
}

/// Proves INV-20: the owner of the leader lock removes no data. It releases the lock first.
#[test]
fn the_owner_of_the_lock_releases_it_first() {
    let owner = half_written(Scenario::leader())
        .remember(|loop_state| loop_state.rewind = RewindState::Failed)
        .cycle();
    assert!(owner.task.is_none() && owner.did(Release), "{owner:?}");
    let section = || RemotePrimary { conn_url: Some("postgres://far:5432/postgres".into()) };
    // The only member of a standby cluster has no leader to copy from but the remote primary.
    let alone = |alone: bool| {
        half_written(Scenario::leaderless())
            .set(|script| {
                script.settings.standby_cluster = Some(section());
                script.view.members.truncate(if alone { 1 } else { 3 });
            })
            .remember(|loop_state| loop_state.rewind = RewindState::Failed)
            .cycle()
    };
    let copied = alone(true);
    let Some(Task::Reinitialize { source, .. }) = &copied.task else { panic!("{copied:?}") };
    assert!(source.remote, "{copied:?}");
    let waits = alone(false);
    assert!(waits.task.is_none(), "another member can lead: {waits:?}");
}

/// A standby that has been starting without progress for this long.
fn starting(stalls_ms: u64) -> Scenario {
    Scenario::replica().set(move |script| {
        script.pg.state = State::Starting;
        script.pg.server = ServerStatus::Starting;
        script.pg.start_stalls_ms = stalls_ms;
    })
}

/// A standby whose start makes no progress is rewound if its data diverged, and otherwise follows the leader of
/// today. One that makes progress is left alone, however long it takes.
#[test]
fn a_start_without_progress_leads_to_a_decision() {
    let busy =
        on_timeline_2(starting(59_999)).set(|script| script.pg.state_since = Millis(0)).cycle();
    assert!(busy.task.is_none() && !busy.fired(Rule::StartStuck), "{busy:?}");
    let stuck = on_timeline_2(starting(60_000)).cycle();
    assert!(matches!(stuck.task, Some(Task::Rewind { stop_first: true, .. })), "{stuck:?}");
    assert!(stuck.fired(Rule::StartStuck), "{stuck:?}");
    let other_upstream =
        starting(60_000).set(|script| script.follow = FollowChange::Reload).cycle();
    assert!(other_upstream.did(Follow(Some("b"))), "{other_upstream:?}");
    let record = other_upstream.done.member_records().first().copied();
    assert!(record.is_some_and(|record| record.contains("waits_for")), "{other_upstream:?}");
    let hopeless = on_timeline_2(starting(60_000))
        .remember(|loop_state| {
            loop_state.rewind = RewindState::Failed;
            fail_rewind_round(loop_state, hathi_dcs::Millis(999_000));
            loop_state.set("follower/leader_timeline", Timeline(2));
        })
        .cycle();
    assert!(hopeless.task.is_none() && hopeless.line.contains("without progress"), "{hopeless:?}");
    let leaderless = starting(60_000).set(|script| script.view.leader = None).cycle();
    assert!(leaderless.task.is_none() && !leaderless.did(Acquire), "{leaderless:?}");
}

/// A standby that cannot start because its next WAL was removed is copied again if that is configured.
#[test]
fn a_start_that_waits_for_removed_wal() {
    for wanted in [true, false] {
        let came = starting(60_000)
            .set(|script| {
                script.settings.reinitialize_without_wal = wanted;
                if let Ok(source) = &mut script.source {
                    source.oldest = Some(Lsn(5_000));
                }
            })
            .cycle();
        let copied =
            matches!(came.task, Some(Task::Reinitialize { why: ReinitReason::WalIsGone, .. }));
        assert!(came.fired(Rule::WalIsGone) && copied == wanted, "{came:?}");
    }
}
