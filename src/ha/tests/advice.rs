//! What a member advises when it does not stream, and what it asks before a new copy.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::Effects;
use crate::tests::harness::{Scenario, TestWorld, down, running};
use crate::tests::rules::at;
use hathi_dcs::{History, Leader, Role, SystemId, Timeline, Version};
use hathi_model::command::{CommandReply, MemberCommand};
use hathi_model::effects::PgError;
use hathi_model::observation::{ApplyDelay, ServerStatus, StandbyStatus};
use hathi_model::problem::Problem;
use hathi_model::rule::Rule;
use hathi_model::settings::RemotePrimary;
use hathi_model::upstream::FollowChange;

/// Makes a standby that does not stream. `holds_replay`: it has a delay, for which it waits or does not.
fn idle(holds_replay: Option<bool>) -> ServerStatus {
    let apply_delay =
        holds_replay.map(|holds_replay| ApplyDelay { setting: "1h".into(), holds_replay });
    ServerStatus::Standby(StandbyStatus { streaming: false, apply_delay, ..at(1_000) })
}

/// Returns the problem that the member reports after a minute.
fn problem_of(mut scene: Scenario) -> Option<Problem> {
    for _ in 0..7 {
        scene.cycle();
        scene = scene.later(10_000);
    }
    scene.loop_state.progress.problem()
}

#[test]
fn a_new_copy_needs_consent_if_it_discards_something() {
    let with = |change: fn(&mut TestWorld)| Scenario::replica().set(change);
    let cases = || {
        [
            (with(|it| it.pg.server = idle(Some(false))), Some("the earlier state")),
            (
                with(|it| {
                    it.pg.server =
                        ServerStatus::Standby(StandbyStatus { replay_paused: true, ..at(1_000) });
                }),
                Some("the earlier state"),
            ),
            (
                with(|it| it.pg.system_id = SystemId::parse("7277694203142172922")),
                Some("another cluster"),
            ),
            (
                with(|it| {
                    down(&mut it.pg);
                    (it.pg.storage.has_apply_delay, it.settings.pause) = (true, true);
                }),
                Some("the earlier state"),
            ),
            (with(|it| it.pg.is_primary = true), Some("the only copy")),
            (
                with(|_| {}).remember(|it| it.rewind = RewindState::OtherHistory),
                Some("the only copy"),
            ),
            (
                with(|it| it.view.history = History::parse(r#"[[1,999,"x"]]"#)),
                Some("the only copy"),
            ),
            (
                with(|it| {
                    it.pg.server =
                        ServerStatus::Standby(StandbyStatus { timeline: Timeline(2), ..at(1_000) });
                }),
                Some("the only copy"),
            ),
            (with(|it| it.view.history = History::parse(r#"[[1,1000,"x"]]"#)), None),
            (with(|it| it.pg.server = idle(None)), None),
        ]
    };
    for force in [false, true] {
        for (mut scene, loss) in cases() {
            let command = MemberCommand::Reinitialize { force, from_leader: true, full: true };
            let (came, reply) = scene.asked(Some(&command));
            let Some(CommandReply::Now(reply)) = reply else { panic!("{loss:?}: {came:?}") };
            let is_refused = loss.is_some() && !force;
            assert_eq!(reply.status, if is_refused { 409 } else { 200 }, "{loss:?}: {reply:?}");
            let said = if is_refused { Some(&reply.text) } else { reply.reasons.first() };
            assert_eq!(said.is_some(), loss.is_some(), "{reply:?}");
            assert!(said.zip(loss).is_none_or(|(said, loss)| said.contains(loss)), "{reply:?}");
        }
    }
}

#[test]
fn a_delay_is_no_fault_and_no_reason_for_a_new_copy() {
    let scene = |holds_replay| Scenario::replica().set(|it| it.pg.server = idle(holds_replay));
    let advice = |scene| problem_of(scene).map(|problem| problem.advice);
    assert!(advice(scene(None)).is_some_and(|it| it.contains("hathi ctl reinit")));
    assert_eq!(advice(scene(Some(true))), None);
    let came = scene(Some(true)).cycle();
    assert!(
        came.fired(Rule::ApplyDelay) && came.done.publishes(r#""awaited_delay":"1h""#),
        "{came:?}"
    );
    let without_wal = scene(Some(true)).set(|script| {
        script.source.as_mut().unwrap().oldest = Some(hathi_dcs::Lsn(2_000));
    });
    for scene in [scene(Some(false)), without_wal] {
        let advice = advice(scene).expect("the delay does not explain it");
        assert!(advice.contains("would discard") && !advice.contains("reinit"), "{advice}");
    }
}

#[test]
fn a_stream_that_does_not_replay_is_no_reason_for_a_new_copy() {
    for (received, oldest, is_advised) in
        [(1_000, 0, true), (1_500, 0, false), (1_500, 2_000, true)]
    {
        let scene = Scenario::replica().set(|it| {
            let received = Some(hathi_dcs::Lsn(received));
            it.pg.server =
                ServerStatus::Standby(StandbyStatus { streaming: false, received, ..at(1_000) });
            it.source.as_mut().unwrap().oldest = Some(hathi_dcs::Lsn(oldest));
            it.source.as_mut().unwrap().position = Some(hathi_dcs::Lsn(3_000));
        });
        let advice = problem_of(scene).expect("it does not stream").advice;
        assert_eq!(advice.contains("reinit"), is_advised, "{received} {oldest}: {advice}");
    }
}

/// A member that waits for its new upstream goes on streaming from the old one.
#[test]
fn only_a_stream_from_the_intended_upstream_counts() {
    let follower = |follow| {
        Scenario::replica().set(|script| {
            script.follow = follow;
            script.source = Err(PgError::failed("source", "its system identifier is 1, not 2"));
        })
    };
    let standby_leader = |follow| {
        let scene = follower(follow).set(|script| {
            let conn_url = Some("postgres://far:5432/postgres".into());
            script.settings.standby_cluster = Some(RemotePrimary { conn_url });
            script.view.leader = Some(Leader { name: "a".into(), version: Version(1) });
            script.view.members = vec![running("a", "standby_leader"), running("b", "replica")];
            script.pg.role = Role::StandbyLeader;
        });
        scene.hold_lease();
        scene
    };
    for (follow, counts) in [(FollowChange::Nothing, true), (FollowChange::Reload, false)] {
        let came = standby_leader(follow).cycle();
        assert_eq!(came.done.publishes("streaming"), counts, "{came:?}");
        assert_eq!(problem_of(follower(follow)).is_none(), counts);
        let problem = problem_of(standby_leader(follow));
        assert_eq!(problem.is_none(), counts);
        assert!(problem.is_none_or(|it| it.advice.contains("correct standby_cluster")));
    }
}
