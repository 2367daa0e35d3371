//! The HA loop around a cycle, and the time limit of a cycle.

use crate::cycle::perform::Outcome;
use crate::events::Events;
use crate::ha_loop;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{Scenario, TestWorld, replica_at, running, standby, unreachable};
use futures::FutureExt;
use hathi_dcs::{Lsn, Millis, Role, SystemId, Timeline};
use hathi_model::event::{Event, LoopExit};
use hathi_model::observation::ServerStatus;
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;

/// The steps of a leader's cycle add up. The rest of the lease is for the members' promise or the demotion,
/// and no further step begins.
#[test]
fn a_cycle_ends_when_its_time_is_up() {
    // The lease is trusted for 28.5 s. The demotion needs the last 5, and asking the members 5 more.
    let slow = |what: Pattern, ms: u64| {
        Scenario::leader().set(move |script| {
            script.takes.push((what, ms));
            script.settings.failsafe_mode = true;
            script.view.history = hathi_dcs::History::parse(r#"[[1,1,"r","t","b"]]"#);
        })
    };
    let (status, failsafe) = (like!(WriteStatus(_)), like!(WriteFailsafe(_)));
    for (what, call, ms, goes_on) in [
        ("status", status, 18_400, true),
        ("status", status, 18_500, false),
        ("status", status, 60_000, false),
        ("failsafe", failsafe, 18_400, true),
        ("failsafe", failsafe, 18_500, false),
    ] {
        let mut scene = slow(call, ms);
        let came = scene.cycle();
        let up = came.line == "I am (a), the leader, and the store is slow";
        assert_eq!(!up, goes_on, "{what} takes {ms}: {came:?}");
        assert_eq!(came.did(WatchdogOn), goes_on, "{what} takes {ms}: {came:?}");
        assert_eq!(came.did(like!(WriteHistory(_))), goes_on, "{what} takes {ms}: {came:?}");
        assert_eq!(came.did(like!(WriteMember(_))), goes_on, "not even its record: {came:?}");
        if !goes_on {
            assert!(came.fired(Rule::LeaseDeadline) && came.again_at.is_some(), "{came:?}");
            assert_eq!(came.did(failsafe), what == "failsafe", "{came:?}");
        }
        assert!(came.task.is_none(), "the next turn decides: {came:?}");
    }
    let came = slow(status, 18_500).set(|script| script.settings.failsafe_mode = false).cycle();
    assert!(!came.line.contains("slow"), "without the mode there are 5 s more: {came:?}");
    // The limit protects the lease. A member without a lease has none.
    let mut replica = Scenario::replica().takes(like!(CompareUpstream(_)), 60_000);
    assert!(replica.cycle().did(like!(WriteMember(_))));
}

/// The next cycle begins `loop_wait` after the begin of the last one. It begins earlier if a rule or the
/// lease requires it, at once if the cycle took longer, and never in a tight loop.
#[test]
fn the_start_of_the_next_cycle() {
    let now = Millis(1_000_000);
    let after = |scene: &Scenario, started: u64, again: Option<u64>| {
        let outcome = Outcome { again_at: again.map(Millis), ..Outcome::default() };
        ha_loop::next_cycle_at(&scene.ports(), scene.lease(), &outcome, Millis(started)).since(now)
    };
    let replica = Scenario::replica();
    assert_eq!(after(&replica, 1_000_000, None), 10_000);
    assert_eq!(after(&replica, 996_000, None), 6_000, "counted from where it began");
    assert_eq!(after(&replica, 980_000, None), 20, "it took longer than that");
    assert_eq!(after(&replica, 1_000_000, Some(1_000_500)), 500, "a rule asks for it");
    assert_eq!(after(&replica, 1_000_000, Some(1_060_000)), 10_000, "not later than loop_wait");
    // The lease ends in 28.5 s. The loop must not sleep past the begin of the demotion.
    let leader = Scenario::leader().set(|script| script.settings.timing.loop_wait = 30);
    assert_eq!(after(&leader, 1_000_000, None), 23_500);
}

/// Whatever a port answers, the loop continues and demotes no primary. Only an error that an operator must
/// mend ends the loop: PostgreSQL is stopped and the leader lock released on the way out.
#[test]
fn what_ends_the_loop() {
    let bad_day = |script: &mut TestWorld| {
        script.pg.server = ServerStatus::Unresponsive("internal error".into());
        script.names = Err(hathi_model::effects::PgError::Cancelled);
        script.sync = Err(unreachable());
    };
    let mut scene = Scenario::leader().set(bad_day);
    for _ in 0..3 {
        let came = scene.cycle();
        assert!(came.task.is_none() && !came.exit && !came.did(like!(Stop(..))), "{came:?}");
    }
    let foreign = Scenario::leader().set(|script| {
        script.pg.system_id = SystemId::parse("7711467298858918991");
    });
    let (events, queue) = Events::new();
    let ports = foreign.ports();
    let exit = ha_loop::run_loop(
        ports,
        foreign.shared_lease(),
        Default::default(),
        Default::default(),
        events,
        queue,
    )
    .now_or_never();
    assert!(matches!(exit, Some(LoopExit::Fatal(_))), "{exit:?}");
    let done = foreign.done();
    assert!(done.has_in_order(&[like!(Stop(Fast, _)), like!(Release)]), "{done:?}");
    // SIGTERM ends it the same way.
    let leader = Scenario::leader();
    let (events, queue) = Events::new();
    events.post(Event::Shutdown);
    let exit = ha_loop::run_loop(
        leader.ports(),
        leader.shared_lease(),
        Default::default(),
        Default::default(),
        events,
        queue,
    )
    .now_or_never();
    assert_eq!(exit, Some(LoopExit::Stopped));
}

/// The member record between the acquisition of the lock and the end of recovery.
#[test]
fn the_record_of_a_promotion() {
    let promoting = |role: Role, server: ServerStatus| {
        let mut scene = Scenario::leader().set(|script| {
            script.pg.role = role;
            script.pg.server = server;
            script.pg.is_primary = role == Role::Primary;
        });
        scene.loop_state.leader.checkpoint = crate::loop_state::leader::PromotionCheckpoint::Due;
        scene.loop_state.task =
            Some(running_task("promote", hathi_model::task::TaskKind::Promote, Millis(999_000)));
        let came = scene.cycle();
        came.done.member_records().first().copied().unwrap_or_default()
    };
    let before = promoting(Role::Promoted, standby(1000));
    assert!(before.contains(r#""role":"promoted""#), "{before}");
    assert!(!before.contains("checkpoint_after_promote"), "it is not a primary yet: {before}");
    let after =
        promoting(Role::Primary, ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1) });
    assert!(after.contains(r#""role":"primary""#), "{after}");
    assert!(after.contains(r#""checkpoint_after_promote":false"#), "{after}");
}

/// The first answer that decides ends the election. No further answer is waited for.
#[test]
fn the_race_ends_with_the_first_answer_that_decides() {
    let silent = |script: &mut TestWorld| {
        script.silent.push("c");
        script.view.members.push(running("d", "replica"));
    };
    let mut primary = Scenario::leaderless().set(silent).set(|script| {
        script.probes.insert("b", PeerStatus { in_recovery: false, ..replica_at(1000) });
    });
    let came = primary.cycle_at_once().expect("nobody waits for c");
    assert!(came.fired(Rule::PeerIsPrimary) && !came.did(Acquire), "{came:?}");
    let mut ahead = Scenario::leaderless().set(silent);
    ahead = ahead.set(|script| {
        script.probes.insert("b", replica_at(2000));
    });
    assert!(!ahead.cycle_at_once().expect("nor here").did(Acquire));
    let mut open = Scenario::leaderless().set(silent);
    assert!(open.cycle_at_once().is_none(), "c may still say that it leads");
    // A connection that is refused counts as an answer: the member is down.
    let mut gone = Scenario::leaderless().set(|script| script.probes.clear());
    assert!(gone.cycle_at_once().expect("at once").did(Acquire));
}

/// The next cycle uses nothing of the last observation of PostgreSQL.
#[test]
fn every_cycle_observes_again() {
    let mut scene = Scenario::replica();
    assert!(scene.cycle().line.contains("a secondary"));
    let mut scene = scene.set(|script| crate::tests::harness::down(&mut script.pg));
    assert!(scene.cycle().fired(Rule::Crashed), "nobody told it that the server died");
    let mut scene = scene.set(|script| {
        script.pg = Scenario::leader().facts().1;
    });
    assert!(scene.cycle().fired(Rule::PrimaryWithoutLock), "and now it is a primary");
}

/// A setting may be overridden (`ALTER SYSTEM`, on PostgreSQL 13). Then a standby is restarted twice for it,
/// and after that ever more rarely. The same holds for a copy whose WAL is gone again before it is complete.
/// An operator's command does not wait.
#[test]
fn useless_repetitions_become_rare() {
    use hathi_model::task::{ReinitReason, Task};
    let source = || hathi_model::upstream::Upstream {
        name: "b".into(),
        conn_url: "postgres://b:5432/postgres".into(),
        remote: false,
        alias: false,
        lacks_slot: false,
    };
    let renewal = |why| Task::Reinitialize { source: source(), follow: source(), why };
    for (task, expected) in [
        (Task::Follow { upstream: None, restart: true }, [0, 1, 21, 61, 141].as_slice()),
        (renewal(ReinitReason::WalIsGone), &[0, 1, 21, 61, 141]),
        (renewal(ReinitReason::Asked { from_leader: false, force: false }), &[0, 1, 2, 3, 4]),
    ] {
        let (mut beside, mut begun) = (ha_loop::BackgroundWork::default(), Vec::new());
        for second in 0..300 {
            let scene = Scenario::replica().later(second * 1000);
            let mut loop_state = crate::loop_state::LoopState::default();
            let (ports, lease, mut came) =
                (scene.ports(), scene.shared_lease(), Outcome::default());
            ha_loop::start_task(
                &ports,
                &lease,
                &mut loop_state,
                &mut beside,
                None,
                task.clone(),
                &mut came,
            );
            match loop_state.task {
                Some(_) => begun.push(second),
                None => assert!(came.again_at > Some(scene.now()), "{came:?}"),
            }
        }
        assert_eq!(&begun[..5], expected, "{task:?}");
    }
}

/// The member stays in the DCS while each new copy fails.
#[test]
fn the_record_is_written_while_a_task_is_held_back() {
    let scene = Scenario::replica().set(|script| {
        crate::tests::harness::down(&mut script.pg);
        script.pg.data_dir = hathi_model::observation::DataDirContent::Empty;
        script.sleeps =
            Some(|script| script.sleeps = script.sleeps.filter(|_| script.now.0 < 1_120_000));
    });
    let (events, queue) = Events::new();
    ha_loop::run_loop(
        scene.ports(),
        scene.shared_lease(),
        Default::default(),
        Default::default(),
        events,
        queue,
    )
    .now_or_never();
    assert!(scene.done().member_records().len() >= 4, "{:?}", scene.done());
}
