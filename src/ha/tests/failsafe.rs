//! Failsafe mode, decision by decision.

use crate::lease::lease_duration_ms;
use crate::promise::PromiseGuard;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{CycleOutcome, Scenario, replica_at, running, unreachable};
use hathi_dcs::{
    DcsError, Failover, Failsafe, Leader, Lsn, MemberName, Millis, Stored, Timeline, Timing,
    Version,
};
use hathi_model::heartbeat::Heartbeat;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::PeerStatus;
use hathi_model::peers::{FailsafeReply, FailsafeRequest};
use hathi_model::ports::Promises;
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, Task, TaskKind};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAP: &str =
    r#"{"a":"http://a:8008/patroni","b":"http://b:8008/patroni","c":"http://c:8008/patroni"}"#;

fn accepts() -> FailsafeReply {
    FailsafeReply::Accepted { lsn: Some(Lsn(900)) }
}

fn call(from: &str) -> FailsafeRequest {
    FailsafeRequest {
        name: from.into(),
        conn_url: format!("postgres://{from}:5432/postgres"),
        api_url: format!("http://{from}:8008/patroni"),
        slots: BTreeMap::new(),
        ttl: Some(30),
    }
}

fn in_failsafe_mode(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.settings.failsafe_mode = true;
        script.view.failsafe = Failsafe::parse(MAP);
        script.failsafe_replies = [("b", accepts()), ("c", accepts())].into();
    })
}

/// A leader in failsafe mode that has read the map, and whose DCS became unreachable `ms` ago.
pub(super) fn cut_off(ms: u64) -> Scenario {
    let mut scene = in_failsafe_mode(Scenario::leader());
    scene.cycle();
    scene.later(ms).set(|script| {
        script.load = Err(unreachable());
        script.renew = Err(unreachable());
    })
}

fn goes_on(came: &CycleOutcome) -> bool {
    came.task.is_none() && came.line.starts_with("continue to run as a leader")
}

fn is_demoted(came: &CycleOutcome) -> bool {
    matches!(came.task, Some(Task::Demote(Demotion::Offline { .. })))
}

/// Proves INV-16: every entry of the map must accept.
#[test]
fn every_member_must_accept() {
    let mut scene = cut_off(12_000);
    let came = scene.cycle();
    assert!(goes_on(&came) && came.fired(Rule::FailsafeAccepted) && came.did(ArmFence), "{came:?}");
    let [CallFailsafe(call, _), ..] = came.done.only(like!(CallFailsafe(..)))[..] else {
        panic!("{came:?}")
    };
    for part in [r#""name":"a""#, "postgres://a:5432/postgres", "http://a:8008/patroni", "slots"] {
        assert!(call.contains(part), "{part}: {call}");
    }
    // The demotion is due 23.5 s after the renewal.
    type Change = fn(&mut crate::tests::harness::TestWorld);
    let refusals: Vec<(&str, Change)> = vec![
        ("one does not answer", |script| {
            script.failsafe_replies.remove("c");
        }),
        ("one refuses", |script| {
            script
                .failsafe_replies
                .insert("b", FailsafeReply::Refused("500 Running as a leader".into()));
        }),
    ];
    for (why, refuses) in refusals {
        let came = cut_off(12_000).set(refuses).cycle();
        assert!(
            came.task.is_none() && came.fired(Rule::FailsafeRefused),
            "{why}, the lease lives: {came:?}"
        );
        assert!(!came.did(ArmFence), "{why}: {came:?}");
        let came = cut_off(24_000).set(refuses).cycle();
        assert!(is_demoted(&came) && came.fired(Rule::LeaseEnds), "{why}, it ends: {came:?}");
    }
}

/// A server that does not answer does not use up the time that the members promised. Of a lease of 3 s, half
/// a second remains to ask them again and to demote, however long the slots take.
#[test]
fn the_promise_outlives_a_frozen_server() {
    for silent_load in [false, true] {
        let mut scene = in_failsafe_mode(Scenario::leader()).set(|script| {
            script.settings.timing = Timing { ttl: 3, loop_wait: 1, retry_timeout: 1 };
        });
        scene.hold_lease();
        scene.cycle();
        let mut scene = scene.later(1_600).set(|script| {
            script.settings.use_slots = true;
            script.renew = Err(unreachable());
            script.load = if silent_load { Err(unreachable()) } else { Ok(()) };
            script.takes.push((like!(SetSlots(_)), 60_000));
        });
        let came = scene.cycle();
        assert!(goes_on(&came) && came.fired(Rule::SlotsNotUpdated), "{silent_load}: {came:?}");
        let left = scene.lease_left().expect("licensed");
        assert!(left >= 1_300, "{silent_load}: {left} ms are left: {came:?}");
        // The members are asked again in time, and promise again.
        let came = scene.later(left - 1_300).set(|script| script.takes.clear()).cycle();
        assert!(goes_on(&came), "{silent_load}: {came:?}");
    }
}

/// The map itself.
#[test]
fn the_members_of_the_map_are_asked() {
    let with_map = |map: &'static str| {
        let mut scene = in_failsafe_mode(Scenario::leader())
            .set(|script| script.view.failsafe = Failsafe::parse(map));
        scene.cycle();
        // A map that was written without being read back counts too, so it is cleared here.
        scene.loop_state.set("failsafe/unconfirmed", serde_json::json!({}));
        scene.later(20_000).set(|script| script.load = Err(unreachable()))
    };
    assert!(goes_on(&with_map(r#"{"a":"http://a:8008/patroni"}"#).cycle()), "alone");
    for unusable in ["[]", r#"{"b":"http://b:8008/patroni"}"#] {
        let came = with_map(unusable).cycle();
        assert!(
            !goes_on(&came)
                && came.fired(Rule::NoFailsafeMap)
                && !came.did(like!(CallFailsafe(..))),
            "{came:?}"
        );
    }
}

/// A map whose write had no answer may be in force.
#[test]
fn members_of_both_possible_maps_are_asked() {
    let mut scene = in_failsafe_mode(Scenario::leader())
        .set(|script| script.view.members.push(running("d", "replica")));
    let came = scene.cycle();
    assert!(came.did(like!(WriteFailsafe(map) if map.contains("http://d"))));
    let mut scene = scene.later(12_000).set(|script| script.load = Err(unreachable()));
    let came = scene.cycle();
    assert!(!goes_on(&came), "d was not heard: {came:?}");
    assert!(goes_on(
        &scene.set(|script| drop(script.failsafe_replies.insert("d", accepts()))).cycle()
    ));
}

#[test]
fn the_leader_keeps_the_map() {
    let mut scene = in_failsafe_mode(Scenario::leader());
    assert!(!scene.cycle().did(like!(WriteFailsafe(_))), "unchanged");
    let mut scene = scene.set(|script| script.view.failsafe = None);
    assert!(scene.cycle().did(WriteFailsafe(MAP)));
    let mut scene = scene.set(|script| {
        script.view.members[2].data.api_url = None;
    });
    let came = scene.cycle();
    assert!(
        came.did(WriteFailsafe(r#"{"a":"http://a:8008/patroni","b":"http://b:8008/patroni"}"#)),
        "without an address nobody can be asked: {came:?}"
    );
    let mut off = scene.set(|script| script.settings.failsafe_mode = false);
    assert!(!off.cycle().did(like!(WriteFailsafe(_))), "no map is begun without failsafe mode");
    let mut off =
        in_failsafe_mode(Scenario::leader()).set(|script| script.settings.failsafe_mode = false);
    assert!(off.cycle().did(WriteFailsafe("{}")), "a map that would grow old is emptied");
    let mut off = off.set(|script| script.view.failsafe = Some(Default::default()));
    assert!(!off.cycle().did(like!(WriteFailsafe(_))), "once");
    let mut replica =
        in_failsafe_mode(Scenario::replica()).set(|script| script.view.failsafe = None);
    assert!(!replica.cycle().did(like!(WriteFailsafe(_))), "only the leader");
}

/// Proves INV-28: the promised time counts from before the calls were sent, however long the answers take,
/// and a second acceptance extends it again.
#[test]
fn the_extension_counts_from_the_request() {
    let mut scene = cut_off(12_000).set(|script| script.failsafe_replies_take = 4_000);
    assert!(goes_on(&scene.cycle()));
    let asked = 1_000_000 + 12_000;
    let until = Millis(asked + lease_duration_ms(Timing::default()));
    assert_eq!(scene.lease().until(Millis(asked + 4_000)), Some(until));
    let mut scene = scene.later(10_000).set(|script| script.failsafe_replies_take = 0);
    assert!(goes_on(&scene.cycle()));
    assert_eq!(scene.lease().until(Millis(asked + 14_000)), Some(until.plus(14_000)));
}

/// The members are asked so early that a refusal leaves enough time for the demotion, and no answer is waited
/// for longer.
#[test]
fn asking_leaves_time_to_demote() {
    let by = |ms: u64| -> Option<u64> {
        let came = cut_off(ms).cycle();
        came.done.iter().find_map(|it| if let CallFailsafe(_, by) = *it { Some(by) } else { None })
    };
    assert_eq!(by(12_000), Some(1_012_000 + 5_000), "half of retry_timeout");
    assert_eq!(by(20_500), Some(1_000_000 + 23_500), "what is left before the demotion");
    let late = cut_off(23_500).cycle();
    assert!(is_demoted(&late) && !late.did(like!(CallFailsafe(..))), "{late:?}");
    // The DCS can be read, but the renewals have had no answer.
    let mut scene = in_failsafe_mode(Scenario::leader());
    scene.cycle();
    let mut scene = scene.set(|script| script.renew = Err(unreachable())).later(18_600);
    scene.renew_fails();
    let came = scene.cycle();
    assert!(goes_on(&came) && came.did(like!(CallFailsafe(..))), "{came:?}");
}

/// Proves INV-16: an answer of the DCS takes precedence over the members' promises.
#[test]
fn an_answer_of_the_dcs_ends_the_promises() {
    let mut scene = cut_off(12_000);
    assert!(goes_on(&scene.cycle()));
    let mut scene = scene.later(5_000).set(|script| {
        script.load = Ok(());
        script.view.leader = Some(Leader { name: "b".into(), version: Version(9) });
        script.renew = Err(DcsError::NotOwner { holder: Some("b".into()) });
    });
    let came = scene.cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::LostLock))), "{came:?}");
    assert_eq!(scene.lease().until(Millis(1_017_000)), None);
}

/// The DCS comes back without the leader lock, and the primary takes the lock again without a demotion.
#[test]
fn the_lock_is_acquired_again_without_a_demotion() {
    let mut scene = cut_off(12_000);
    assert!(goes_on(&scene.cycle()));
    let mut scene = scene.later(20_000).set(|script| {
        script.load = Ok(());
        script.renew = Ok(());
        script.view.leader = None;
    });
    let came = scene.cycle();
    assert!(came.task.is_none() && came.did(Renew) && came.fired(Rule::LockRechecked), "{came:?}");
    assert!(scene.lease().failsafe_until(Millis(1_032_000)).is_none(), "the store's word is back");
}

/// Without failsafe mode, or after the end of the lease, no member is asked.
#[test]
fn when_no_member_is_asked() {
    let off = cut_off(12_000).set(|script| script.settings.failsafe_mode = false).cycle();
    assert!(!off.did(like!(CallFailsafe(..))) && off.task.is_none(), "{off:?}");
    let ended = cut_off(29_000).cycle();
    assert!(is_demoted(&ended) && !ended.did(like!(CallFailsafe(..))), "{ended:?}");
    let paused = cut_off(24_000).set(|script| script.settings.pause = true).cycle();
    assert!(
        !paused.did(like!(CallFailsafe(..)))
            && paused.task.is_none()
            && paused.fired(Rule::OutageInPause),
        "{paused:?}"
    );
}

fn promised(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.promise_guard = Arc::new(PromiseGuard::default());
        script.promise_guard.accept(call("b"), 30_000, script.now).unwrap();
    })
}

/// Proves INV-15: a fresh promise makes its caller the leader of the local view.
#[test]
fn a_member_that_promised_does_not_race() {
    let promised = || {
        promised(in_failsafe_mode(Scenario::leaderless())).set(|script| {
            script.probes.clear(); // without the promise, nothing would prevent an election
        })
    };
    for ms in [0, 30_000, 31_400] {
        let came = promised().later(ms).cycle();
        assert!(!came.did(Acquire) && came.task.is_none(), "{ms}: {came:?}");
        assert!(came.line.contains("following a leader (b)"), "{ms}: {came:?}");
        let left = format!("for another {} s", (31_500_u64 - ms).div_ceil(1000));
        assert!(came.reasons.concat().contains(&left), "{ms}: {came:?}");
    }
    let mut scene = promised();
    scene.cycle();
    assert!(scene.later(31_500).cycle().did(Acquire), "the promise has run out");
    let off = promised().set(|script| script.settings.failsafe_mode = false).cycle();
    assert!(!off.did(Acquire), "promised is promised, whatever the mode is now: {off:?}");
}

/// The caller may have no member key any more. It is followed by the address in its call.
#[test]
fn the_caller_is_followed_by_the_address_in_its_call() {
    let mut scene = promised(in_failsafe_mode(Scenario::leaderless()))
        .set(|script| {
            script.view.members.retain(|member| member.name.as_str() != "b");
            script.follow = hathi_model::upstream::FollowChange::Reload;
        })
        .remember(|loop_state| {
            loop_state.rewind = crate::loop_state::rewind::RewindState::NotNeeded
        });
    let came = scene.cycle();
    assert!(came.did(Follow(Some("b"))), "{came:?}");
}

/// Proves INV-15: a leader lock that arrives late is released, not used.
#[test]
fn a_late_lock_is_not_used() {
    let came = promised(in_failsafe_mode(Scenario::replica()))
        .set(|script| script.view.leader = Some(Leader { name: "a".into(), version: Version(1) }))
        .cycle();
    assert!(came.did(Release) && came.task.is_none() && came.fired(Rule::Promised), "{came:?}");
}

/// A member promises nothing from the beginning of its election until the outcome is known. After a lost
/// election it promises again.
#[test]
fn a_race_refuses_requests() {
    let scene = |acquire: Result<(), DcsError>| {
        in_failsafe_mode(Scenario::leaderless()).set(|script| script.acquire = acquire)
    };
    let promise_guard = |scene: &Scenario| scene.promise_guard();
    let now = Millis(1_000_000);
    let mut won = scene(Ok(()));
    assert!(won.cycle().did(Acquire));
    assert!(promise_guard(&won).accept(call("b"), 30_000, now).is_err(), "it has the key");
    let mut unknown = scene(Err(unreachable()));
    assert!(unknown.cycle().did(Acquire));
    assert!(promise_guard(&unknown).accept(call("b"), 30_000, now).is_err(), "it may have the key");
    let mut lost = scene(Err(DcsError::NotOwner { holder: Some("c".into()) }));
    assert!(lost.cycle().did(Acquire));
    assert!(promise_guard(&lost).accept(call("b"), 30_000, now).is_ok(), "it lost");
}

/// A leader that the DCS confirms is bound by no promise of its own. A promise to another member stays.
#[test]
fn a_confirmed_leader_forgets_the_promise() {
    let mut leader = promised(in_failsafe_mode(Scenario::leader()));
    leader.cycle();
    assert_eq!(leader.promise_guard().current_promise(Millis(1_000_001)), None);
    let mut replica = promised(in_failsafe_mode(Scenario::replica()));
    replica.cycle();
    assert!(replica.promise_guard().current_promise(Millis(1_000_001)).is_some());
}

/// Proves INV-13.
#[test]
fn no_member_outside_the_map_races() {
    let with = |map: &'static str| {
        in_failsafe_mode(Scenario::leaderless())
            .set(|script| script.view.failsafe = Failsafe::parse(map))
    };
    let came = with(r#"{"b":"http://b:8008/patroni"}"#).cycle();
    assert!(came.fired(Rule::OutsideFailsafe) && !came.did(Acquire), "{came:?}");
    assert!(with(MAP).cycle().did(Acquire));
    assert!(with("{}").cycle().did(Acquire), "an empty map forbids nothing");
    assert!(with("[]").cycle().did(Acquire), "nor one that cannot be read");
    let mut scene = with(r#"{"b":"http://b:8008/patroni"}"#);
    scene.cycle();
    let mut off = scene.set(|script| script.settings.failsafe_mode = false);
    assert!(
        off.cycle().fired(Rule::OutsideFailsafe),
        "who is cut off does not know yet that it is off"
    );
    assert!(off.later(31_600).cycle().did(Acquire));
}

/// An agent that has not read the DCS for long cannot tell when the mode was switched off.
#[test]
fn the_map_binds_from_the_first_view_without_the_mode() {
    let without_me = r#"{"b":"http://b:8008/patroni"}"#;
    for (was_on, map_before, waits) in
        [(true, without_me, true), (false, "{}", true), (false, without_me, false)]
    {
        let mut scene = Scenario::replica().set(|script| {
            script.settings.failsafe_mode = was_on;
            script.view.failsafe = Failsafe::parse(map_before);
        });
        scene.cycle();
        let mut scene = scene.later(100_000).set(|script| {
            script.settings.failsafe_mode = false;
            script.view.failsafe = Failsafe::parse(without_me);
            script.view.leader = None;
        });
        assert_eq!(scene.cycle().fired(Rule::OutsideFailsafe), waits, "{was_on} {map_before}");
        assert!(!scene.later(31_600).cycle().fired(Rule::OutsideFailsafe));
    }
}

/// An agent that started recently does not know what it promised before the restart.
#[test]
fn a_restarted_agent_waits_for_silent_members() {
    let silent = || {
        in_failsafe_mode(Scenario::leaderless()).set(|script| {
            script.probes.remove("b");
        })
    };
    let mut scene = silent();
    let came = scene.cycle();
    assert!(came.fired(Rule::MayHavePromised) && !came.did(Acquire), "{came:?}");
    assert!(scene.later(31_500).cycle().did(Acquire), "whatever it promised has run out");
    assert!(in_failsafe_mode(Scenario::leaderless()).cycle().did(Acquire), "everybody answers");
    let mut off = silent().set(|script| script.settings.failsafe_mode = false);
    assert!(!off.cycle().did(Acquire), "who it was promised to may not know that the mode is off");
    assert!(off.later(31_500).cycle().did(Acquire));
}

#[test]
fn a_leader_that_needs_no_promise_ends_the_wait_of_a_restarted_agent() {
    let needs_none = |scene: &Scenario| scene.lease().needs_no_promise(scene.ports().clock.now());
    assert!(!needs_none(&Scenario::replica()) && !needs_none(&cut_off(31_000)), "no lease");
    for is_accepted in [false, true] {
        let mut scene =
            cut_off(12_000).set(|script| script.failsafe_replies.retain(|_, _| is_accepted));
        assert!(needs_none(&scene));
        scene.cycle();
        assert!(!needs_none(&scene), "an answer may be on its way until the cycle has ended");
        scene.lease().cycle_done(scene.ports().clock.now());
        assert_eq!(needs_none(&scene), !is_accepted);
    }
    let told = || {
        in_failsafe_mode(Scenario::leaderless())
            .set(|script| drop(script.probes.remove("b")))
            .remember(|state| state.failsafe.are_old_promises_void = true)
    };
    assert!(told().cycle().did(Acquire));
    assert!(!promised(told()).cycle().did(Acquire), "a promise of this agent still binds");
}

#[test]
fn a_promise_ends_when_its_member_waives_it() {
    for (why, is_locked, answer, ends) in [
        ("b has handed over", false, Some((false, true)), true),
        ("b leads with the DCS again", true, Some((true, true)), true),
        ("the view lacks the lock that b has got back", false, Some((true, true)), false),
        ("b relies on it", true, Some((true, false)), false),
        ("a new agent of b knows of nothing", false, Some((false, false)), false),
        ("b is silent", false, None, false),
    ] {
        let scene = if is_locked { Scenario::replica() } else { Scenario::leaderless() };
        let mut scene = promised(in_failsafe_mode(scene)).set(|script| match answer {
            Some((has_lease, needs_no_promise)) => {
                let heartbeat = Heartbeat { has_lease, needs_no_promise, ..Heartbeat::default() };
                script.heartbeats.insert("b", heartbeat);
            }
            None => script.probes.clear(),
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), ends && !is_locked, "{why}");
        let asks_soon = came.again_at.is_some_and(|at| at <= scene.now().plus(500));
        assert!(!is_locked || asks_soon != ends, "{why}: {came:?}");
        assert_eq!(scene.promise_guard().current_promise(scene.now()).is_none(), ends, "{why}");
    }
}

/// After a lost lock, the server may still run.
#[test]
fn only_a_release_is_a_handover() {
    let scene =
        Scenario::leader().set(|script| script.renew = Err(DcsError::NotOwner { holder: None }));
    let (ports, lease, by) =
        (scene.ports(), scene.lease(), hathi_dcs::Deadline(scene.now().plus(1_000)));
    let lose = || {
        assert!(futures::executor::block_on(lease.renew(&ports, by)).is_err());
        lease.end_locally();
        assert!(!lease.has_handed_over());
    };
    lose();
    futures::executor::block_on(lease.release(&ports, None, by)).unwrap();
    assert!(lease.has_handed_over());
    lose();
}

#[test]
fn a_member_waives_only_its_own_earlier_promise() {
    let same_name = FailsafeRequest { name: "b".into(), ..call("c") };
    for (before, after, until) in [
        (call("b"), None, None),
        (call("b"), Some(call("b")), Some(34_500)),
        (call("c"), None, Some(31_500)),
        (same_name, None, Some(31_500)),
    ] {
        let guard = PromiseGuard::default();
        for (call, at) in [(before, 0), (call("b"), 1_000), (call("b"), 2_000)] {
            guard.accept(call, 30_000, Millis(at)).unwrap();
        }
        let waived = guard.current_promise(Millis(2_000)).unwrap();
        if let Some(call) = after {
            guard.accept(call, 30_000, Millis(3_000)).unwrap();
        }
        guard.end_promise(&waived);
        assert_eq!(guard.current_promise(Millis(4_000)).map(|it| it.until.0), until);
    }
}

/// An operator's request does not cancel a promise from before the restart either.
#[test]
fn a_restarted_candidate_waits_too() {
    let asked = |leader: Option<&str>, candidate: Option<&str>| {
        let value = Failover {
            leader: leader.map(MemberName::from),
            candidate: candidate.map(MemberName::from),
            scheduled_at: None,
            site: None,
        };
        in_failsafe_mode(Scenario::leaderless())
            .set(|script| script.view.failover = Some(Stored { value, version: Version(7) }))
    };
    for (leader, candidate) in [(None, Some("a")), (Some("b"), Some("a")), (Some("a"), Some("c"))] {
        let silent = || asked(leader, candidate).set(|script| script.probes.clear());
        let mut scene = silent();
        let came = scene.cycle();
        assert!(
            came.fired(Rule::MayHavePromised) && !came.did(Acquire),
            "{leader:?} {candidate:?}: {came:?}"
        );
        assert!(scene.later(31_500).cycle().did(Acquire), "{leader:?} {candidate:?}");
    }
    assert!(asked(None, Some("a")).cycle().did(Acquire), "everybody answers");
    let leads = asked(None, Some("a")).set(|script| {
        let primary = PeerStatus { in_recovery: false, ..replica_at(1) };
        script.probes.insert("b", primary);
    });
    let came = { leads }.cycle();
    assert!(!came.did(Acquire), "b goes on as a primary: {came:?}");
}

/// A former leader that starts as a standby may promise again. While it may still accept writes it does not.
#[test]
fn a_former_leader_promises_as_soon_as_it_cannot_write() {
    for (kind, promises) in
        [(TaskKind::Follow, true), (TaskKind::Rewind, true), (TaskKind::Demote, false)]
    {
        let mut scene = in_failsafe_mode(Scenario::replica()).remember(|loop_state| {
            loop_state.task = Some(running_task("task", kind, Millis(0)));
        });
        assert!(scene.promise_guard().suspend_promises(Millis(0)));
        scene.cycle();
        let answer = scene.promise_guard().accept(call("b"), 30_000, Millis(1_000_000));
        assert_eq!(answer.is_ok(), promises, "{kind:?}: {answer:?}");
    }
}

/// A replica keeps its stream, and its slots follow the caller's.
#[test]
fn a_replica_without_the_dcs() {
    let mut scene = promised(in_failsafe_mode(Scenario::replica())).set(|script| {
        script.settings.use_slots = true;
    });
    scene.cycle();
    let mut scene = scene.set(|script| script.load = Err(unreachable()));
    let came = scene.cycle();
    assert!(
        came.task.is_none() && came.fired(Rule::StandbyAwaitsDcs) && !came.did(like!(Follow(_))),
        "{came:?}"
    );
    assert!(came.did(like!(SetSlots(_))), "{came:?}");
    let mut off = scene.set(|script| script.settings.failsafe_mode = false);
    assert!(!off.cycle().did(like!(SetSlots(_))), "only in failsafe mode");
}

/// A crashed primary does not start as one after it gave a promise.
#[test]
fn a_promise_forbids_a_start_as_primary() {
    let came = promised(in_failsafe_mode(Scenario::crashed_leader())).cycle();
    assert!(
        came.task.as_ref().is_none_or(|task| task.kind() != TaskKind::StartAsPrimary),
        "{came:?}"
    );
}

/// Proves INV-31: no error of the DCS is ever taken for a lost lock, in whatever step it happens. The only
/// consequence of an unknown outcome is another observation.
#[test]
fn a_short_outage_costs_nothing_within_the_lease() {
    let errors = || {
        vec![
            unreachable(),
            DcsError::conflict("leader"),
            DcsError::Refused { store: "store".into(), why: "auth".into() },
            DcsError::NotRetriable { store: "store".into(), why: "lessor".into() },
        ]
    };
    for failsafe_mode in [false, true] {
        for error in errors() {
            let leader = |ms| {
                let mut scene = Scenario::leader().set(|script| {
                    script.settings.failsafe_mode = failsafe_mode;
                    script.pg.server =
                        ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
                });
                scene.cycle();
                scene.later(ms)
            };
            let read = leader(10_000).set(|script| script.load = Err(error.clone())).cycle();
            assert!(read.task.is_none() && !read.did(Release), "cannot be read: {read:?}");
            let gone = leader(10_000)
                .set(|script| {
                    script.view.leader = None;
                    script.renew = Err(error.clone());
                })
                .cycle();
            assert!(gone.task.is_none(), "the key is not shown, and not asked for: {gone:?}");
            let other = leader(10_000)
                .set(|script| {
                    script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
                    script.renew = Err(error.clone());
                })
                .cycle();
            assert!(other.task.is_none(), "a stale copy shows another: {other:?}");
            let ended = leader(24_000).set(|script| script.load = Err(error.clone())).cycle();
            assert!(is_demoted(&ended), "not a moment longer: {ended:?}");
            assert!(!ended.fired(Rule::LockLost), "and not as a lost lock: {ended:?}");
            let mut race = Scenario::leaderless().set(|script| script.acquire = Err(error.clone()));
            let came = race.cycle();
            assert!(came.task.is_none() && came.line.contains("no known outcome"), "{came:?}");
        }
    }
}

/// A restart that takes longer than the lease continues because the members promised. It ends with the lease
/// if one of them refuses. Proves INV-31 for the end.
#[test]
fn a_restart_continues_by_the_members_promises() {
    let restarting = |ms: u64, primary: bool| {
        let mut scene = cut_off(ms).set(|script| crate::tests::harness::down(&mut script.pg));
        scene.loop_state.task =
            Some(running_task("restart", TaskKind::Restart { primary }, Millis(1_000_000)));
        scene
    };
    let mut scene = restarting(20_000, true);
    let came = scene.cycle();
    assert!(
        came.fired(Rule::FailsafeAccepted) && came.did(ArmFence) && !came.did(Cancel),
        "{came:?}"
    );
    assert!(scene.lease_left().is_some_and(|left| left > 28_000), "{:?}", scene.lease_left());
    let refuses =
        |script: &mut crate::tests::harness::TestWorld| drop(script.failsafe_replies.remove("c"));
    let mut scene = restarting(20_000, true).set(refuses);
    let came = scene.cycle();
    assert!(!came.did(Cancel) && came.again_at.is_some(), "there is time left: {came:?}");
    let came = scene.later(4_000).cycle();
    assert!(came.fired(Rule::TaskStopped) && came.did(Cancel), "{came:?}");
    // The lease is valid and only unconfirmed, so no row may be lost. (INV-31)
    assert!(came.did(like!(Stop(Fast, _))) && !came.did(like!(Stop(Immediate, _))), "{came:?}");
    let came = restarting(29_000, true).set(refuses).cycle();
    assert!(came.did(Cancel) && came.did(like!(Stop(Immediate, _))), "the lease is over: {came:?}");
    assert!(
        !restarting(20_000, false).cycle().did(like!(CallFailsafe(..))),
        "a standby owes nobody a question"
    );
}

/// During a DCS outage, the slot of a member that streams from another standby moves with the position in the
/// member's answers, not with its old member record.
#[test]
fn slots_move_with_the_answers() {
    let mut scene = cut_off(12_000).set(|script| script.settings.use_slots = true);
    let behind_b =
        r#"{"tags":{"replicatefrom":"b"},"xlog_location":500,"receive_lsn":500,"replay_lsn":500}"#;
    scene = scene.remember(|loop_state| {
        let (view, at) = loop_state.view.take().expect("seen before");
        let mut view = (*view).clone();
        view.members[2] = crate::tests::harness::member("c", behind_b);
        loop_state.view = Some((Arc::new(view), at));
    });
    let came = scene.cycle();
    assert!(goes_on(&came) && came.did(KeepPhysical("c", Some(900))), "{came:?}");
    let mut later = scene.later(20_000).set(|script| {
        script.failsafe_replies.insert("c", FailsafeReply::Accepted { lsn: Some(Lsn(5_000)) });
    });
    let came = later.cycle();
    assert!(goes_on(&came) && came.did(KeepPhysical("c", Some(5000))), "{came:?}");
}
