//! A planned stop prepares, and then cuts.

use crate::loop_state::LoopState;
use crate::rules::preparation::{Backlogs, Occasion, describe_wait};
use crate::shutdown;
use crate::switchover::request::await_outcome;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, WALL, standby, unreachable};
use crate::tests::synchronous::{leader, recorded};
use futures::executor::block_on;
use hathi_dcs::{
    Deadline, Failover, Lsn, MemberName, Millis, Preparation, Stored, Timeline, Version,
};
use hathi_model::archive::ArchiveProgress;
use hathi_model::command::{
    CommandReply, MemberCommand, OperatorReply, RestartConditions, ScheduledRestart,
    SwitchoverRequest,
};
use hathi_model::effects::StartMode;
use hathi_model::observation::{ServerStatus, WalSender};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{Demotion, Task, TaskOutcome};
use std::sync::Arc;

const GRACEFUL: Task = Task::Demote(Demotion::Graceful);
const MB: u64 = 1 << 20;
/// The end of the leader's WAL.
const END: u64 = 100 * MB + 8;

/// The leader a, whose standbys b and c have received everything, and have these bytes to replay.
fn with_backlogs(b: u64, c: u64) -> Scenario {
    leader(SynchronousMode::Off, &[("b", END), ("c", END)]).set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(END) };
        script.probes.values_mut().for_each(|probe| probe.lsn = Lsn(END));
        script.pg.replication.senders[0].replayed = Lsn(END - b);
        script.pg.replication.senders[1].replayed = Lsn(END - c);
    })
}

fn catch_up(script: &mut TestWorld) {
    script.pg.replication.senders.iter_mut().for_each(|sender| sender.replayed = Lsn(END));
}

fn asked(scene: Scenario, request: &str) -> Scenario {
    let stored = Stored { value: Failover::parse(request), version: Version(7) };
    scene.set(|script| script.view.failover = Some(stored))
}

const TO_B: &str = r#"{"leader":"a","member":"b"}"#;

/// Runs a cycle after this time. The DCS keeps the request that the cycle writes.
fn cycle_after(scene: Scenario, ms: u64) -> (Scenario, CycleOutcome) {
    let mut scene = scene.later(ms);
    scene.hold_lease();
    let came = scene.cycle();
    match came.done.only(like!(WriteFailover(_))).pop() {
        Some(WriteFailover(request)) => (asked(scene, request), came),
        Some(_) | None => (scene, came),
    }
}

/// What a stop waits for at once, after 5 s without progress, and at the limit.
#[test]
fn what_a_stop_waits_for() {
    use Occasion::{Restart, Shutdown, Switchover};
    type Row = (&'static str, (u64, u64), fn(&mut TestWorld), Occasion, [usize; 3]);
    fn quorum(script: &mut TestWorld) {
        script.settings.synchronous.mode = SynchronousMode::Quorum;
        script.view.sync = Some(recorded("a", &["b", "c"], 1, 1));
    }
    fn archiver(script: &mut TestWorld) {
        script.pg.storage.archive = ArchiveProgress::Before(Lsn(END - 32 * MB));
    }
    fn strict_pair(script: &mut TestWorld) {
        quorum(script);
        archiver(script);
        script.settings.synchronous.strict = true;
        script.pg.replication.senders.truncate(1);
    }
    fn two_confirm(script: &mut TestWorld) {
        quorum(script);
        (script.settings.synchronous.strict, script.settings.synchronous.node_count) = (true, 2);
    }
    fn consumer(script: &mut TestWorld) {
        let replication = &mut script.pg.replication;
        let (name, slot) = ("warehouse".into(), Some("cdc".to_owned()));
        let (written, flushed) = (Lsn(MB), Lsn(MB));
        let sender = WalSender { name, slot, written, flushed, ..replication.senders[0].clone() };
        replication.senders.push(sender);
        replication.failover.ready = vec!["cdc".into()];
    }
    let table: [Row; 13] = [
        ("idle", (0, 0), quorum, Switchover, [0, 0, 0]),
        ("the successor", (50, 0), |_| {}, Switchover, [1, 1, 1]),
        ("a standby that confirms nothing", (0, MB), |_| {}, Switchover, [0, 0, 0]),
        ("a voter beside the former primary", (0, MB), quorum, Switchover, [1, 0, 0]),
        ("a voter that each commit needs", (0, MB), two_confirm, Switchover, [1, 1, 1]),
        ("a voter without the former primary", (0, MB), quorum, Shutdown, [1, 1, 0]),
        ("one voter is enough", (0, MB), quorum, Restart, [0, 0, 0]),
        ("the archiver", (0, 0), archiver, Switchover, [1, 0, 0]),
        ("the archiver of the only voter to be", (0, 0), strict_pair, Switchover, [1, 1, 1]),
        ("the archiver in a restart", (0, 0), strict_pair, Restart, [1, 1, 0]),
        ("the archiver of an agent that ends", (0, 0), strict_pair, Shutdown, [0, 0, 0]),
        ("a consumer", (0, 0), consumer, Switchover, [1, 0, 0]),
        ("a consumer of an agent that ends", (0, 0), consumer, Shutdown, [0, 0, 0]),
    ];
    for (what, (b, c), change, occasion, expected) in table {
        let scene = with_backlogs(b, c).set(change);
        let ((settings, pg), view) = (scene.facts(), scene.view());
        let successor = (occasion != Restart).then(|| MemberName::from("b"));
        let mut backlogs = Backlogs::default();
        let counts = [0, 5_000, 45_000].map(|ms| {
            backlogs.update(&view, &pg, Millis(ms));
            let awaited =
                backlogs.awaited(occasion, successor.as_ref(), &settings, &view, 45_000 - ms);
            describe_wait(&awaited).behind.len()
        });
        assert_eq!(counts, expected, "{what}");
    }
}

/// The leader serves, shows the backlog, and keeps the request from binding until the cut.
#[test]
fn a_switchover_waits_for_the_replay() {
    assert_eq!(asked(with_backlogs(0, 0), TO_B).cycle().task, Some(GRACEFUL));
    let failover = asked(with_backlogs(40 * MB, 0), r#"{"member":"b"}"#).cycle();
    assert_eq!(failover.task, Some(GRACEFUL), "a failover does not wait");

    let (scene, came) = cycle_after(asked(with_backlogs(40 * MB, 0), TO_B), 0);
    let shown = r#""preparation":{"behind":["b has 40 MB of WAL to replay"],"standbys":["b"]}"#;
    assert!(came.task.is_none() && came.done.publishes(shown), "{came:?}");
    assert!(!came.did(like!(WriteFailover(_))), "{came:?}");
    let (scene, came) = cycle_after(scene, 1_000);
    let at = scene.view().failover.and_then(|stored| stored.value.scheduled_at);
    assert!(at.is_some_and(|at| at.timestamp_millis() > WALL + 44_000), "{came:?}");
    let (scene, came) = cycle_after(scene, 500);
    assert!(came.fired(Rule::SwitchoverWaits) && !came.did(like!(WriteFailover(_))), "{came:?}");
    let (scene, came) = cycle_after(scene.set(catch_up), 500);
    assert!(came.task.is_none() && came.did(WriteFailover(TO_B)), "it is due again: {came:?}");
    // Clients go on writing, which must not restart the wait.
    let scene = scene.set(|script| script.pg.replication.senders[0].replayed = Lsn(END - 50));
    assert_eq!(cycle_after(scene, 20).1.task, Some(GRACEFUL));
}

#[test]
fn a_backlog_that_stays_refuses_the_switchover() {
    let (scene, _) = cycle_after(asked(with_backlogs(40 * MB, 0), TO_B), 0);
    let (scene, _) = cycle_after(scene, 25_000);
    let (scene, came) = cycle_after(scene, 20_000);
    assert!(came.task.is_none() && came.fired(Rule::CatchUpTimedOut), "{came:?}");
    let steps =
        [like!(WriteMember(record) if record.contains("refusal")), like!(WriteFailover("{}"))];
    assert!(came.done.has_in_order(&steps), "{came:?}");

    let shown = scene.loop_state.switchover.preparation(scene.now());
    let scene = scene.set(|script| {
        script.view.members[0].data.preparation = shown;
        script.sleeps = Some(|_| {});
    });
    let request = SwitchoverRequest { switchover: true, failover: Failover::parse(TO_B) };
    let (ports, by) = (scene.ports(), Deadline(scene.now().plus(20_000)));
    let reply = block_on(await_outcome(&ports, &request, Some("a".into()), by));
    assert_eq!(reply.text, "Switchover failed");
    assert!(reply.reasons[0].starts_with("b has 40 MB of WAL to replay"), "{reply:?}");
}

#[test]
fn the_answer_outlasts_the_preparation() {
    let scene = asked(Scenario::leader(), TO_B).set(|script| {
        let shown = Preparation { behind: vec!["b is slow".into()], ..Preparation::default() };
        script.view.members[0].data.preparation = Some(shown);
        script.sleeps = Some(|_| {});
    });
    let request = SwitchoverRequest { switchover: true, failover: Failover::parse(TO_B) };
    let (ports, began) = (scene.ports(), scene.now());
    let by = Deadline(began.plus(20_000));
    let reply = block_on(await_outcome(&ports, &request, Some("a".into()), by));
    assert_eq!(reply.reasons[0], "a still waits: b is slow");
    assert_eq!(scene.now().since(began), 120_000);
}

#[test]
fn a_member_that_is_ready_is_preferred() {
    let (scene, came) = cycle_after(asked(with_backlogs(40 * MB, 0), r#"{"leader":"a"}"#), 0);
    assert!(came.task.is_none() && !came.did(like!(WriteFailover(_))), "{came:?}");
    let (scene, came) = cycle_after(scene, 1_000);
    assert!(came.did(WriteFailover(r#"{"leader":"a","member":"c"}"#)), "{came:?}");
    assert_eq!(cycle_after(scene, 20).1.task, Some(GRACEFUL));
}

#[test]
fn a_failing_archiver_delays_nothing() {
    for is_failing in [false, true] {
        let mut scene = asked(with_backlogs(0, 0), TO_B).set(|script| {
            script.pg.storage.archive = ArchiveProgress::Before(Lsn(MB));
            script.is_archiver_failing = is_failing;
        });
        assert_eq!(scene.cycle().task.is_some(), is_failing);
    }
}

#[test]
fn only_an_awaited_standby_ends_its_queries() {
    for (awaited, expected) in [("a", true), ("c", false)] {
        let mut scene = Scenario::replica().set(|script| {
            let (behind, standbys) = (vec!["a backlog".into()], vec![awaited.into()]);
            script.view.members[1].data.preparation =
                Some(Preparation { behind, standbys, ..Preparation::default() });
        });
        assert_eq!(scene.cycle().did(EndReplayConflicts), expected);
    }
}

#[test]
fn a_backlog_from_the_time_of_the_checkpoint_is_waited_for() {
    let scene = |sleeps: fn(&mut TestWorld)| {
        asked(with_backlogs(40 * MB, 0), TO_B).set(|script| script.sleeps = Some(sleeps))
    };
    let (outcome, done) = scene(catch_up).perform(GRACEFUL);
    let steps = [like!(PrepareStop(_)), like!(WriteMember(_)), like!(Announce(..))];
    assert!(outcome == TaskOutcome::Done && done.has_in_order(&steps), "{done:?}");
    let (outcome, done) = scene(|script| assert!(!script.has_run_before_stop)).perform(GRACEFUL);
    assert!(outcome.failure().is_some_and(|why| why.starts_with("b has 40 MB")), "{outcome:?}");
    assert!(!done.has(like!(Announce(..) | Stop(..))), "{done:?}");

    let mut scene = asked(with_backlogs(0, 0), TO_B).set(|script| {
        script.pg.storage.archive = ArchiveProgress::Before(Lsn(MB));
        script.sleeps = Some(|_| {});
    });
    let (outcome, done) = scene.perform(GRACEFUL);
    assert!(outcome == TaskOutcome::Done && !done.publishes("the archiver"), "{done:?}");
}

/// A leader in strict mode, both of whose voters have a backlog.
fn with_late_voters() -> Scenario {
    with_backlogs(40 * MB, 40 * MB).set(|script| {
        script.settings.synchronous.mode = SynchronousMode::Quorum;
        script.settings.synchronous.strict = true;
        script.view.sync = Some(recorded("a", &["b", "c"], 1, 1));
    })
}

const RESTART: MemberCommand = MemberCommand::Restart(RestartConditions {
    role: None,
    older_than: None,
    pending: false,
    timeout: Some(7),
});

/// Returns that leader after it has accepted a restart.
fn with_waiting_restart() -> Scenario {
    let mut scene = with_late_voters();
    let (came, reply) = scene.asked(Some(&RESTART));
    assert_eq!((&came.task, reply), (&None, Some(CommandReply::WhenDone)), "{came:?}");
    assert!(came.done.publishes("has 40 MB of WAL to replay"), "{came:?}");
    scene
}

/// A restart waits in the cycles, and they give up a synchronous standby that dies meanwhile.
#[test]
fn a_restart_waits_in_the_cycles() {
    let mut scene = with_waiting_restart();
    let refusal = OperatorReply::new(503, "restart already in progress");
    assert_eq!(scene.asked(Some(&RESTART)).1, Some(CommandReply::Now(refusal)));
    let scene = scene.set(|script| drop(script.pg.replication.senders.remove(0)));
    let (scene, came) = cycle_after(scene, 500);
    let gives_up_b = came.did(like!(WriteSync(record, _) if record.contains(r#"standby":"c""#)));
    assert!(came.task.is_none() && came.fired(Rule::RestartWaits) && gives_up_b, "{came:?}");
    let (scene, came) = cycle_after(scene.set(catch_up), 500);
    assert_eq!(came.task, Some(Task::Restart { how: StartMode::AsPrimary, timeout_ms: 7_000 }));
    assert_eq!(scene.loop_state.restart_wait, None);

    let mut scheduled = with_late_voters().remember(|loop_state| {
        loop_state.scheduled_restart = Some(ScheduledRestart {
            at: chrono::DateTime::from_timestamp_millis(WALL).unwrap().fixed_offset(),
            conditions: RestartConditions::default(),
            request: Default::default(),
            postmaster_start_time: None,
        });
    });
    assert_eq!(scheduled.cycle().task, None);
    let (_, came) = cycle_after(scheduled.set(catch_up), 500);
    assert!(matches!(came.task, Some(Task::Restart { .. })), "{came:?}");
}

/// What ends the wait of a restart.
#[test]
fn a_restart_that_waits_is_given_up() {
    let (scene, _) = cycle_after(with_waiting_restart(), 25_000);
    let (scene, came) = cycle_after(scene, 20_000);
    assert!(came.reasons.iter().any(|why| why.contains("did not catch up in time")), "{came:?}");
    assert!(came.task.is_none() && scene.loop_state.restart_wait.is_none(), "{came:?}");

    let (scene, came) = cycle_after(asked(with_waiting_restart(), r#"{"member":"b"}"#), 500);
    assert_eq!((came.task, scene.loop_state.restart_wait), (Some(GRACEFUL), None));

    let outage = with_waiting_restart().set(|script| script.load = Err(unreachable()));
    let (scene, came) = cycle_after(outage, 500);
    assert_eq!((came.task, scene.loop_state.restart_wait), (None, None));
}

/// The agent waits, and ends all the same.
#[test]
fn the_end_of_the_agent_waits_too() {
    let scene = with_late_voters().set(|script| script.sleeps = Some(|_| {}));
    let (ports, lease, began) = (scene.ports(), scene.shared_lease(), scene.now());
    let view = Some((Arc::new(scene.view()), began));
    let mut loop_state = LoopState { view, ..LoopState::default() };
    block_on(shutdown::stop(&ports, &lease, &mut loop_state, None));
    let steps = [like!(WriteMember(record) if record.contains("to replay")), like!(Stop(Fast, _))];
    assert!(scene.done().has_in_order(&steps), "{:?}", scene.done());
}

/// The standby asks, and the leader makes one checkpoint.
#[test]
fn the_last_standby_asks_for_a_checkpoint() {
    for (strict, expected) in [(true, true), (false, false)] {
        let mut scene = Scenario::replica().set(|script| {
            script.settings.synchronous.mode = SynchronousMode::Priority;
            script.settings.synchronous.strict = strict;
            script.view.sync = Some(recorded("b", &["a"], 0, 1));
            script.view.members.truncate(2);
            script.pg.server = standby(END);
            script.sleeps = Some(|_| {});
        });
        let (outcome, done) =
            scene.perform(Task::Restart { how: StartMode::AsStandby(None), timeout_ms: 1_000 });
        assert_eq!(outcome, TaskOutcome::Done, "a leader that makes none prevents nothing");
        assert_eq!(done.publishes("checkpoint_after"), expected, "{done:?}");
    }
    // The last checkpoint of the leader is at 1000.
    for (position, expected) in [(END, true), (1_000, false), (END + 8, false)] {
        let mut scene = with_backlogs(0, 0).set(|script| {
            let checkpoint_after = Some(Lsn(position));
            script.view.members[1].data.preparation =
                Some(Preparation { checkpoint_after, ..Preparation::default() });
        });
        assert_eq!(scene.cycle().fired(Rule::RestartCheckpoint), expected, "{position}");
    }
}

#[test]
fn a_backlog_does_not_hand_the_switchover_to_an_unfit_standby() {
    for is_fit in [true, false] {
        let scene = with_backlogs(90 * MB, 0).set(|script| {
            let c = script.view.members.iter_mut().find(|it| it.name.as_str() == "c").unwrap();
            c.data.unfit = c.data.unfit.with((!is_fit).then_some(hathi_dcs::Unfit::DiskSpace));
        });
        let (scene, _) = cycle_after(asked(scene, r#"{"leader":"a"}"#), 0);
        let (scene, came) = cycle_after(scene, 3_000);
        let candidate = scene.view().failover.unwrap().value.candidate;
        assert_eq!(candidate == Some("c".into()), is_fit, "{came:?}");
    }
}
