//! Handovers: what routers and operators are told before, during and after a planned change of the leader.

use crate::loop_state::LoopState;
use crate::shutdown;
use crate::switchover::completed::find_completed;
use crate::switchover::request::await_outcome;
use crate::task::takeover;
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, member, running};
use hathi_dcs::{
    ClusterView, Deadline, Failover, HandoverAnnouncement, HandoverPart, Leader, Lsn, MemberName,
    Millis, State, Stored, Version,
};
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::effects::{StartMode, StopMode, StopProgress};
use hathi_model::event::LoopExit;
use hathi_model::handover::{HandoverStep, HandoverTimes};
use hathi_model::task::{Demotion, Task, TaskKind, TaskOutcome};
use std::sync::Arc;

const GRACEFUL: Task = Task::Demote(Demotion::Graceful);

fn ask(script: &mut TestWorld, leader: Option<&str>, candidate: Option<&str>) {
    let value = Failover {
        leader: leader.map(MemberName::from),
        candidate: candidate.map(MemberName::from),
        scheduled_at: None,
        site: None,
    };
    script.view.failover = Some(Stored { value, version: Version(3) });
}

/// The leader of three members, asked to hand over to `b`, with routers that may be waited for.
fn asked_leader(change: impl FnOnce(&mut TestWorld)) -> Scenario {
    Scenario::leader().set(|script| {
        ask(script, Some("a"), Some("b"));
        script.settings.router_pause_timeout_ms = 2_000;
        script.stop = vec![StopProgress::SafePoint, StopProgress::Stopped];
        change(script);
    })
}

/// The steps of a handover.
const STEPS: Pattern =
    like!(PrepareStop(_) | Announce(..) | AnnounceNothing | WaitForRouters(_) | Stop(..) | Release);

/// PostgreSQL is prepared first, then the routers are told and waited for, and only then it stops.
#[test]
fn routers_are_told_before_the_stop() {
    let steps = |change: fn(&mut TestWorld)| {
        let (outcome, done) = asked_leader(change).perform(GRACEFUL);
        assert_eq!(outcome, TaskOutcome::Done);
        done.only(STEPS)
    };
    let all = |to: Option<Text>| {
        [PrepareStop(true), Announce("a", to), WaitForRouters(2_000), Stop(Fast, None), Release]
    };
    assert_eq!(steps(|script| script.routers_pause_after = Some(300)), all(Some("b")));
    assert_eq!(steps(|_| {}), all(Some("b")), "they never answer, and it goes on");
    assert_eq!(steps(|script| ask(script, Some("a"), None)), all(None), "b or c");
    let only_b = |script: &mut TestWorld| {
        ask(script, Some("a"), None);
        script.view.members[2].data.tags.insert("nofailover".into(), true.into());
    };
    assert_eq!(steps(only_b), all(Some("b")), "no other member may lead");
}

/// No handover waits in a failover, in a pause, in a standby cluster, or if the cluster does not ask for it.
#[test]
fn when_a_handover_waits() {
    let waits = |change: fn(&mut TestWorld)| {
        let (_, done) = asked_leader(change).perform(GRACEFUL);
        assert!(done.has(like!(Stop(Fast, _))), "{done:?}");
        done.only(like!(WaitForRouters(_))).first().copied()
    };
    assert_eq!(waits(|_| {}), Some(WaitForRouters(2_000)));
    assert_eq!(waits(|script| ask(script, None, Some("b"))), None, "a failover");
    assert_eq!(waits(|script| script.settings.pause = true), None);
    assert_eq!(waits(|script| script.settings.router_pause_timeout_ms = 0), None);
    let follows = |script: &mut TestWorld| {
        let conn_url = Some("postgres://far:5432/postgres".to_owned());
        script.settings.standby_cluster = Some(hathi_model::settings::RemotePrimary { conn_url });
    };
    assert_eq!(waits(follows), None);
    for how in [Demotion::Immediate, Demotion::LostLock, Demotion::Offline { until: None }] {
        let (_, done) = asked_leader(|_| {}).perform(Task::Demote(how));
        assert!(
            !done.has(like!(Announce(..) | AnnounceNothing | WaitForRouters(_) | PrepareStop(_))),
            "{how:?}"
        );
    }
}

/// The wait ends while there is time for a fast stop.
#[test]
fn the_wait_never_costs_the_lease() {
    let scene = |later_ms: u64| {
        asked_leader(|script| script.settings.router_pause_timeout_ms = 10_000).later(later_ms)
    };
    // The lease lasts 28.5 s, and the last 5 are for the demotion.
    for (later_ms, expected) in [
        (0, vec![WaitForRouters(10_000)]),
        (20_000, vec![WaitForRouters(3_500)]),
        (23_500, vec![]),
        (30_000, vec![]),
    ] {
        let (_, done) = scene(later_ms).perform(GRACEFUL);
        assert_eq!(done.only(like!(WaitForRouters(_))), expected, "after {later_ms} ms");
    }
}

/// A long checkpoint does not use up the time for a fast stop, if the DCS does not answer.
#[test]
fn a_long_checkpoint_never_costs_the_lease() {
    let scene = asked_leader(|script| {
        script.preparation_hangs = true;
        script.settings.router_pause_timeout_ms = 0;
        script.sleeps = Some(|_| {});
    });
    let began = scene.now();
    let mut scene = scene;
    let (_, done) = scene.perform(GRACEFUL);
    assert_eq!(done.only(like!(Stop(..))), [Stop(Fast, None)], "{done:?}");
    assert_eq!(scene.now().since(began), 23_500, "5 s of the lease are left");
}

/// If no member can take over any more when the preparation is done, PostgreSQL goes on.
#[test]
fn a_handover_without_a_successor_is_given_up() {
    for (wait_ms, given_up) in [(2_000, true), (900, false)] {
        let scene = asked_leader(|script| {
            script.settings.router_pause_timeout_ms = wait_ms;
            script.probes.clear();
        });
        let (outcome, done) = { scene }.perform(GRACEFUL);
        assert_eq!(matches!(outcome, TaskOutcome::Failed(_)), given_up, "{outcome:?}");
        assert_eq!(done.has(like!(Stop(..))), !given_up, "{done:?}");
        assert_eq!(done.has(AnnounceNothing), given_up, "{done:?}");
    }
}

/// The planned end of the agent is announced as a switchover is. There is no checkpoint before it: the standbys may be
/// stopped at the same moment, and would lack what clients write meanwhile.
#[test]
fn the_end_of_a_leaders_agent_is_announced() {
    let scene = asked_leader(|script| script.view.failover = None);
    let (ports, lease) = (scene.ports(), scene.shared_lease());
    let view = Some((Arc::new(scene.view()), scene.now()));
    let mut loop_state = LoopState { view, ..LoopState::default() };
    let stop = shutdown::stop(&ports, &lease, &mut loop_state, None);
    assert_eq!(futures::executor::block_on(stop), LoopExit::Stopped);
    let done = scene.done();
    assert_eq!(done.only(STEPS).len(), 4, "{done:?}");
    assert_eq!(scene.stops(), [(StopMode::Fast, false)]);
    let record = done.member_records().pop().expect("a last record");
    assert!(record.contains(r#""reason":"shutdown""#), "{record}");
}

/// The leader of a Citus worker group.
fn worker(change: impl FnOnce(&mut TestWorld)) -> Scenario {
    asked_leader(|script| {
        script.coordinator_answers = Some(true);
        script.settings.router_pause_timeout_ms = 0;
        change(script);
    })
}

#[test]
fn only_a_planned_stop_waits_for_the_coordinator() {
    let waits = |task: Task, change: fn(&mut TestWorld)| {
        let (_, done) = worker(change).perform(task);
        assert!(done.has(like!(Stop(..))), "{done:?}");
        done.only(like!(PauseCoordinator | Stop(..))).first() == Some(&PauseCoordinator)
    };
    assert!(waits(GRACEFUL, |_| {}));
    assert!(waits(Task::Restart { how: StartMode::AsPrimary, timeout_ms: 1_000 }, |_| {}));
    assert!(!waits(GRACEFUL, |script| ask(script, None, Some("b"))), "a failover");
    for how in [Demotion::Immediate, Demotion::LostLock, Demotion::Offline { until: None }] {
        assert!(!waits(Task::Demote(how), |_| {}), "{how:?}");
    }
    for state in [State::Running, State::Stopped] {
        let scene = worker(|script| {
            script.view.failover = None;
            script.sleeps = Some(|_| {});
            script.view.members.iter_mut().for_each(|member| member.data.state = Some(state));
        });
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        let view = Some((Arc::new(scene.view()), scene.now()));
        let mut loop_state = LoopState { view, ..LoopState::default() };
        futures::executor::block_on(shutdown::stop(&ports, &lease, &mut loop_state, None));
        assert_eq!(scene.done().has(PauseCoordinator), state == State::Running, "{state}");
    }
}

#[test]
fn a_silent_coordinator_never_costs_the_lease() {
    let mut scene = worker(|script| {
        script.coordinator_answers = Some(false);
        script.sleeps = Some(|_| {});
    });
    let began = scene.now();
    let (_, done) = scene.perform(GRACEFUL);
    assert_eq!(done.only(like!(Stop(..))), [Stop(Fast, None)], "{done:?}");
    assert_eq!(scene.now().since(began), 23_500, "5 s of the lease are left");
}

fn first_part() -> HandoverPart {
    let announced = HandoverAnnouncement {
        id: "1-a".into(),
        reason: "switchover".into(),
        at: "2026-12-22T08:30:00+00:00".into(),
    };
    let steps = [("routers_paused", 1), ("writes_stopped", 2), ("checkpoint_received", 3)];
    let steps = steps.into_iter().chain([("lock_released", 4)]);
    HandoverPart {
        announced: Some(announced),
        optime: Some(Lsn(7)),
        steps_ms: steps.map(|(step, ms)| (step.to_owned(), ms)).collect(),
    }
}

fn second_part(optime: u64) -> HandoverPart {
    let steps = [("promoted", 50), ("writes_accepted", 6)];
    let steps_ms = steps.map(|(step, ms)| (step.to_owned(), ms)).into();
    HandoverPart { announced: None, optime: Some(Lsn(optime)), steps_ms }
}

/// `a` handed over to `b`.
fn handed_over(view: &mut ClusterView, first: Option<HandoverPart>, second: Option<HandoverPart>) {
    view.leader = Some(Leader { name: "b".into(), version: Version(2) });
    view.members = vec![running("a", "replica"), running("b", "replica"), running("c", "replica")];
    view.members[0].data.handover = first;
    view.members[1].data.handover = second;
}

/// Both members' parts make the whole, if they belong together.
#[test]
fn the_parts_of_a_handover_belong_together() {
    let of = |first: Option<HandoverPart>, second: Option<HandoverPart>| {
        let mut view = ClusterView::default();
        handed_over(&mut view, first, second);
        find_completed(&view)
    };
    let done = of(Some(first_part()), Some(second_part(7))).expect("it is complete");
    assert_eq!((done.from.name.as_str(), done.to.name.as_str()), ("a", "b"));
    assert_eq!(done.times, HandoverTimes([1, 2, 3, 4, 50, 6]));
    assert_eq!(done.times.without_writes_ms(), 65, "without the first step");
    assert_eq!(of(Some(first_part()), None), None);
    assert_eq!(of(None, Some(second_part(7))), None, "a failover");
    assert_eq!(of(Some(first_part()), Some(second_part(8))), None, "that of another change");
    assert_eq!(of(Some(first_part()), Some(first_part())), None, "b announced one itself");
    let unfinished = HandoverPart { steps_ms: Default::default(), ..first_part() };
    assert_eq!(of(Some(unfinished), Some(second_part(7))), None);
}

/// The member record has it while the task runs.
#[test]
fn the_old_leader_measures_its_part() {
    let scene = asked_leader(|script| {
        script.routers_pause_after = Some(300);
        script.takes = vec![(like!(PrepareStop(_)), 400), (like!(Release), 5)];
    });
    let part = scene.hand_over();
    assert_eq!(part.announced.as_ref().map(|it| it.reason.as_str()), Some("switchover"));
    let steps: Vec<_> = HandoverStep::ALL[..4]
        .iter()
        .map(|step| part.steps_ms.get(step.as_str()).copied())
        .collect();
    assert_eq!(steps, [Some(300), Some(0), Some(0), Some(5)], "without the checkpoint");
    let scene =
        Scenario::leader().remember(|loop_state| loop_state.switchover.handover = Some(part));
    let record = { scene }.cycle().done.member_records().first().copied();
    assert!(record.is_some_and(|record| record.contains(r#""lock_released":5"#)));
}

/// A new primary is shown before the next cycle writes anything, and its promotion is measured from the moment at
/// which it found the lock free.
#[test]
fn the_next_leader_measures_its_part() {
    let mut scene = Scenario::leaderless().set(|script| {
        ask(script, Some("b"), Some("a"));
        script.takes = vec![(like!(Acquire), 10)];
    });
    let came = scene.cycle();
    assert_eq!(came.task.as_ref().map(Task::kind), Some(TaskKind::Promote), "{came:?}");
    let mut scene = scene.later(80).set(|script| {
        script.takes = vec![(like!(ShowServer), 3)];
        script.done.clear();
    });
    let ports = scene.ports();
    futures::executor::block_on(takeover::publish_new_primary(
        &ports,
        &mut scene.loop_state.switchover,
        &Default::default(),
        &crate::Events::new().0,
    ));
    assert_eq!(scene.done(), [ShowServer]);
    let part = scene.loop_state.switchover.handover.clone().expect("a part");
    assert_eq!((part.announced, part.optime), (None, Some(Lsn(1000))));
    assert_eq!(
        part.steps_ms,
        [("promoted".to_owned(), 90), ("writes_accepted".to_owned(), 3)].into()
    );
    assert_eq!(
        scene.loop_state.get::<Option<serde_json::Value>>("switchover/takeover_start"),
        None
    );
}

/// The answer to the operator comes when the next leader accepts writes, with the times. It does not wait for members
/// that publish none.
#[test]
fn the_answer_comes_when_writes_are_accepted() {
    let asks = SwitchoverRequest {
        switchover: true,
        failover: Failover { leader: Some("a".into()), ..Failover::default() },
    };
    let by = Deadline(Millis(1_060_000));
    let answer = |change: fn(&mut TestWorld)| {
        let scene = Scenario::leader().set(change);
        let ports = scene.ports();
        let reply = futures::executor::block_on(await_outcome(&ports, &asks, Some("a".into()), by));
        let text = "Successfully switched over to \"b\"";
        assert_eq!((reply.status, reply.text.as_str()), (200, text));
        let OperatorReply { times, .. } = reply;
        (times, scene.now().since(Millis(1_000_000)))
    };
    let times = Some(HandoverTimes([1, 2, 3, 4, 50, 6]));
    let complete = |script: &mut TestWorld| {
        handed_over(&mut script.view, Some(first_part()), Some(second_part(7)));
    };
    assert_eq!(answer(complete), (times, 0));
    let promotes = |script: &mut TestWorld| {
        handed_over(&mut script.view, Some(first_part()), None);
        script.sleeps = Some(|script| {
            handed_over(&mut script.view, Some(first_part()), Some(second_part(7)));
        });
    };
    assert_eq!(answer(promotes), (times, 300));
    // Of two members of Patroni there is nothing to wait for.
    assert_eq!(answer(|script| handed_over(&mut script.view, None, None)), (None, 0));
    let to_patroni = |script: &mut TestWorld| {
        handed_over(&mut script.view, Some(first_part()), None);
        script.view.members[1] = member("b", r#"{"role":"primary","api_url":"x"}"#);
        script.sleeps = Some(|_| {});
    };
    assert_eq!(answer(to_patroni), (None, 600));
    let slow = |script: &mut TestWorld| {
        handed_over(&mut script.view, Some(first_part()), None);
        script.sleeps = Some(|_| {});
    };
    assert_eq!(answer(slow), (None, 3_000), "a script delays the promotion");
}

/// A promotion is no success as long as commits wait for a standby.
#[test]
fn a_primary_whose_commits_wait_is_no_success() {
    let asks = SwitchoverRequest {
        switchover: true,
        failover: Failover { leader: Some("a".into()), ..Failover::default() },
    };
    for (part, waited_ms, status) in
        [(None, 9_999, None), (None, 10_000, Some(503)), (Some(second_part(7)), 0, Some(200))]
    {
        let mut view = ClusterView::default();
        handed_over(&mut view, Some(first_part()), None);
        view.members[1] = member("b", r#"{"role":"primary","agent":{"volume":"v","mount":"m"}}"#);
        view.members[1].data.handover = part;
        let reply = crate::judge_change(&view, &asks, Some(&"a".into()), waited_ms);
        assert_eq!(reply.as_ref().map(|it| it.status), status, "{reply:?}");
        let has_reason = reply.is_some_and(|it| it.reasons.concat().contains("a commit can end"));
        assert_eq!(has_reason, status == Some(503));
    }
}

/// Only the old leader's own record makes a new leader the success of a switchover.
#[test]
fn a_crash_during_a_switchover_is_a_failover() {
    fn of_hathi(view: &mut ClusterView, part: Option<HandoverPart>) {
        view.members[0] = member("a", r#"{"role":"replica","agent":{"volume":"v","mount":"m"}}"#);
        view.members[0].data.handover = part;
    }
    fn promoted_at(view: &mut ClusterView, lsn: u64) {
        of_hathi(view, Some(first_part()));
        view.members[1] = member("b", r#"{"role":"primary","timeline":2}"#);
        let rows = format!(r#"[[1,{lsn},"x","2027-01-01T00:00:00+00:00","b"]]"#);
        view.history = hathi_dcs::History::parse(&rows);
    }
    type Change = fn(&mut ClusterView);
    let cases: [(&str, Change, u16); 11] = [
        ("released", |it| of_hathi(it, Some(first_part())), 200),
        ("no record", |it| drop(it.members.remove(0)), 503),
        ("no handover", |it| of_hathi(it, None), 503),
        (
            "no clean stop",
            |it| of_hathi(it, Some(HandoverPart { optime: None, ..first_part() })),
            503,
        ),
        (
            "only announced",
            |it| {
                let announced = first_part().announced;
                of_hathi(it, Some(HandoverPart { announced, ..HandoverPart::default() }));
            },
            503,
        ),
        ("an earlier takeover", |it| of_hathi(it, Some(second_part(7))), 503),
        ("all WAL", |it| promoted_at(it, 7), 200),
        ("not all WAL", |it| promoted_at(it, 6), 503),
        ("Patroni stepped down", |it| it.members[0] = running("a", "demoted"), 200),
        ("Patroni died", |it| it.members[0] = running("a", "primary"), 503),
        (
            "crashed",
            |it| it.members[0] = member("a", r#"{"role":"demoted","state":"crashed"}"#),
            503,
        ),
    ];
    for (what, change, status) in cases {
        for leader in [Some("a".into()), None] {
            let scene = Scenario::replica().set(|script| {
                handed_over(&mut script.view, None, None);
                change(&mut script.view);
                script.sleeps = Some(|_| {});
            });
            let switchover = leader.is_some();
            let failover = Failover { leader, candidate: Some("b".into()), ..Failover::default() };
            let asks = SwitchoverRequest { switchover, failover };
            let (ports, by) = (scene.ports(), Deadline(scene.now().plus(1_000)));
            let reply =
                futures::executor::block_on(await_outcome(&ports, &asks, Some("a".into()), by));
            let status = if switchover { status } else { 200 };
            let is_failover = reply.text.starts_with("A failover to \"b\" has taken place");
            assert_eq!((reply.status, is_failover), (status, status == 503), "{what}: {reply:?}");
        }
    }
    // The handover of an earlier term is no evidence for the next one.
    let mut scene =
        Scenario::leaderless().remember(|state| state.switchover.handover = Some(first_part()));
    assert!(scene.cycle().did(Acquire) && scene.loop_state.switchover.handover.is_none());
}
