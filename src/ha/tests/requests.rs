//! Switchover and failover as an operator requests them: the checks before the request is written, and the answers.

use crate::switchover::request::{await_outcome, submit};
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, WALL, replica_at, running, unreachable};
use chrono::DateTime;
use hathi_dcs::{Deadline, Failover, Leader, MemberName, Millis, Stored, Version};
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use serde_json::{Map, json};

fn asked(
    switchover: bool,
    leader: Option<&str>,
    candidate: Option<&str>,
    later: bool,
) -> SwitchoverRequest {
    let at = DateTime::from_timestamp_millis(WALL + 60_000).map(|at| at.fixed_offset());
    let failover = Failover {
        leader: leader.map(MemberName::from),
        candidate: candidate.map(MemberName::from),
        scheduled_at: at.filter(|_| later),
        site: None,
    };
    SwitchoverRequest { switchover, failover }
}

const BY: Deadline = Deadline(Millis(1_010_000));

fn answered(
    scene: &Scenario,
    asks: &SwitchoverRequest,
) -> Result<Option<MemberName>, (u16, String)> {
    let said = futures::executor::block_on(submit(&scene.ports(), asks, BY));
    said.map_err(|OperatorReply { status, text, .. }| (status, text))
}

fn refused(change: impl FnOnce(&mut TestWorld), asks: &SwitchoverRequest) -> (u16, String) {
    answered(&Scenario::replica().set(change), asks).expect_err("refused")
}

/// The check reads `pause` as the HA loop does.
#[test]
fn a_pause_in_any_spelling_needs_a_candidate() {
    let specific = "Switchover is possible only to a specific candidate in a paused state";
    for pause in [json!("on"), json!("True"), json!("yes"), json!(1)] {
        let value = Map::from_iter([("pause".to_owned(), pause.clone())]);
        let config = Some(Stored { value: value.into(), version: Version(1) });
        let got =
            refused(|script| script.view.config = config, &asked(true, Some("b"), None, false));
        assert_eq!(got, (400, specific.to_owned()), "{pause}");
    }
}

/// A schedule is checked as well. A refusal names each member with its reason.
#[test]
fn what_is_checked_before_a_request_is_written() {
    let paused = |script: &mut TestWorld| {
        let value = Map::from_iter([("pause".to_owned(), json!(true))]);
        script.view.config = Some(Stored { value: value.into(), version: Version(1) });
    };
    let none = |_: &mut TestWorld| {};
    let b_to = |candidate, later| asked(true, Some("b"), candidate, later);
    let specific = "Switchover is possible only to a specific candidate in a paused state";
    for (got, status, text) in [
        (
            refused(paused, &b_to(Some("c"), true)),
            400,
            "Can't schedule switchover in the paused state",
        ),
        (refused(paused, &b_to(None, false)), 400, specific),
        (refused(none, &b_to(Some("b"), false)), 400, "Switchover target and source are the same"),
        (refused(none, &b_to(Some("b"), true)), 400, "Switchover target and source are the same"),
        (
            refused(none, &asked(true, Some("c"), Some("a"), false)),
            412,
            "leader name does not match",
        ),
        (
            refused(none, &asked(true, Some("c"), Some("a"), true)),
            412,
            "leader name does not match",
        ),
        (
            refused(none, &asked(false, Some("c"), Some("a"), false)),
            412,
            "leader name does not match",
        ),
        (refused(none, &b_to(Some("x"), false)), 412, "candidate does not exists"),
        (refused(none, &b_to(Some("x"), true)), 412, "candidate does not exists"),
        (
            refused(
                |script| script.view.members.retain(|m| m.name.as_str() == "b"),
                &b_to(None, false),
            ),
            412,
            "switchover is not possible: cluster does not have members except leader",
        ),
        (
            refused(|script| script.probes.clear(), &asked(false, None, Some("c"), false)),
            412,
            "failover is not possible: no good candidates have been found",
        ),
    ] {
        assert_eq!(got.0, status, "{}", got.1);
        assert_eq!(got.1, text, "to the letter");
    }
    let silent = refused(|script| script.load = Err(unreachable()), &b_to(Some("c"), false));
    assert_eq!(silent.0, 503, "{}", silent.1);
    let scene = Scenario::replica().set(|script| script.probes.clear());
    let asks = asked(false, None, Some("c"), false);
    let refusal = futures::executor::block_on(submit(&scene.ports(), &asks, BY));
    assert_eq!(refusal.expect_err("refused").reasons, ["c: not reachable: down"]);
}

/// The lag is not checked before the request is written.
#[test]
fn what_is_written() {
    let scene = Scenario::replica().set(|script| script.probes = [("c", replica_at(1))].into());
    let said = answered(&scene, &asked(true, Some("b"), Some("c"), false));
    assert_eq!(said, Ok(Some("b".into())), "the leader of that moment");
    assert_eq!(scene.done(), [WriteFailover(r#"{"leader":"b","member":"c"}"#)]);
    let scene = Scenario::replica();
    let scheduled = asked(true, Some("b"), None, true);
    let leader = answered(&scene, &scheduled).expect("accepted");
    let reply = futures::executor::block_on(await_outcome(&scene.ports(), &scheduled, leader, BY));
    assert_eq!((reply.status, reply.text.as_str()), (202, "Switchover scheduled"));
    let record = r#"{"leader":"b","scheduled_at":"2027-01-15T08:01:00+00:00"}"#;
    assert_eq!(scene.done(), [WriteFailover(record)]);
}

#[test]
fn the_outcome_is_reported() {
    for (leader, candidate, switchover, status, text) in [
        ("c", Some("c"), true, 200, "Successfully switched over to \"c\""),
        ("c", None, false, 200, "Successfully failed over to \"c\""),
        ("c", Some("a"), true, 200, "Switched over to \"c\" instead of \"a\""),
        ("c", Some("a"), false, 200, "Failed over to \"c\" instead of \"a\""),
    ] {
        let scene = Scenario::replica().set(|script| {
            script.view.leader = Some(Leader { name: leader.into(), version: Version(2) });
            script.view.members[1] = running("b", "demoted");
        });
        let asks = asked(switchover, None, candidate, false);
        let ports = scene.ports();
        let came = await_outcome(&ports, &asks, Some("b".into()), BY);
        assert_eq!(futures::executor::block_on(came), OperatorReply::new(status, text));
    }
    // The leader reports what its stop waits for, and the answer repeats it.
    let scene = Scenario::replica().set(|script| {
        script.view.failover = Some(Stored {
            value: Failover { leader: Some("b".into()), ..Failover::default() },
            version: Version(3),
        });
        let b = script.view.members.iter_mut().find(|member| member.name.as_str() == "b");
        b.expect("the leader").data.waits_for = Some("the archiver: archiving 07 (pid 9)".into());
        script.sleeps = Some(|_| {});
    });
    let asks = asked(true, Some("b"), None, false);
    let ports = scene.ports();
    let late = futures::executor::block_on(await_outcome(&ports, &asks, Some("b".into()), BY));
    assert_eq!((late.status, late.text.as_str()), (503, "Switchover status unknown"));
    let why = "b cannot stop yet: it waits for the archiver: archiving 07 (pid 9)";
    assert_eq!(late.reasons.first().map(String::as_str), Some(why));
}

#[test]
fn no_member_is_promoted_beside_a_primary_without_its_agent() {
    let asks = asked(false, None, Some("c"), false);
    let scene = |state: Option<&str>| {
        Scenario::replica().set(|script| {
            let value = Map::from_iter([("pause".to_owned(), json!(true))]);
            script.view.config = Some(Stored { value: value.into(), version: Version(1) });
            script.view.leader = None;
            script.view.members.remove(1);
            script.view.members[1].data.replication_state = state.map(str::to_owned);
        })
    };
    let (status, text) = answered(&scene(Some("streaming")), &asks).expect_err("refused");
    assert!(status == 412 && text.contains("a second primary"), "{status} {text}");
    assert_eq!(answered(&scene(None), &asks), Ok(None));
}

/// The answer of an agent counts for more than the store's opinion that it is gone.
#[test]
fn an_agent_that_has_returned_manages_its_primary() {
    for answers in [true, false] {
        let scene = Scenario::replica().set(|script| {
            let value = Map::from_iter([("pause".to_owned(), json!(true))]);
            script.view.config = Some(Stored { value: value.into(), version: Version(1) });
            script.view.store =
                hathi_dcs::StoreRecord::parse(r#"{"servers":[{"name":"b","gone_since":1}]}"#);
            script.view.members[2].data.replication_state = Some("streaming".into());
            script.probes.retain(|name, _| answers || *name != "b");
        });
        let (ports, view) = (scene.ports(), scene.view());
        let found = futures::executor::block_on(crate::probe_unmanaged_primary(&ports, &view));
        assert_eq!(found.is_none(), answers);
    }
}

#[test]
fn the_lock_alone_is_no_success() {
    for (role, status) in [("replica", 503), ("promoted", 503), ("primary", 200)] {
        let scene = Scenario::replica().set(|script| {
            script.view.members[1] = running("b", role);
            script.view.members[1].data.agent =
                serde_json::from_value(json!({"volume": "v", "mount": "m"})).ok();
            script.sleeps = Some(|_| {});
        });
        let (ports, asks) = (scene.ports(), asked(false, None, Some("b"), false));
        let reply = futures::executor::block_on(await_outcome(&ports, &asks, None, BY));
        assert_eq!(reply.status, status, "{role}: {reply:?}");
        assert_eq!(reply.reasons.concat().contains("not promoted yet"), status == 503, "{reply:?}");
    }
}
