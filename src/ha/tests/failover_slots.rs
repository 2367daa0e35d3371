//! Failover slots, which PostgreSQL itself copies to the standbys.

use crate::rules::failover_slots::wanted_synchronized_slots;
use crate::switchover::request::await_outcome;
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, WALL};
use hathi_dcs::{Deadline, Failover, Leader, Lsn, MemberName, Stored, SyncState, Version};
use hathi_model::observation::WalSender;
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::slots::Slot;
use hathi_model::task::{Demotion, Task};

/// b and c stream from the primary, each by its slot. A consumer reads from the failover slot cdc.
fn with_consumer(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.settings.use_slots = true;
        let slot = |name: &str| Slot {
            name: name.into(),
            active: true,
            restart_lsn: Some(Lsn(1000)),
            ..Slot::default()
        };
        script.pg.slots = vec![slot("b"), slot("c")];
        let sender = |(name, slot): (&str, &str)| WalSender {
            name: name.into(),
            alias: false,
            streaming: true,
            slot: Some(slot.into()),
            address: None,
            sync_state: "async".into(),
            written: Lsn(1000),
            flushed: Lsn(1000),
            replayed: Lsn(1000),
        };
        let senders = [("b", "b"), ("c", "c"), ("warehouse", "cdc")];
        script.pg.replication.senders = senders.into_iter().map(sender).collect();
        script.pg.replication.failover.ready = vec!["cdc".into()];
    })
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Consumers wait for the members that may take over, and for no others.
#[test]
fn consumers_wait_for_possible_successors() {
    type Change = fn(&mut TestWorld);
    let listed = |change: Change| {
        let scene = with_consumer(Scenario::leader()).set(change);
        let (settings, pg) = scene.facts();
        let list = wanted_synchronized_slots(&settings, &scene.view(), &pg, &[]);
        list.map(|slots| slots.into_iter().collect::<Vec<_>>().join(","))
    };
    let table: [(&str, Change, Option<&str>); 11] = [
        ("both stream", |_| {}, Some("b,c")),
        (
            "it is so already",
            |script| script.pg.replication.failover.waits_for = strings(&["c", "b"]),
            None,
        ),
        ("c is gone", |script| script.pg.replication.senders[1].streaming = false, Some("b")),
        ("c has no record", |script| script.view.members.truncate(2), Some("b")),
        ("c's slot is lost", |script| script.pg.slots[1].lost = true, Some("b")),
        (
            "c never leads",
            |script| {
                let tags = &mut script.view.members[2].data.tags;
                tags.insert("nofailover".into(), true.into());
            },
            Some("b"),
        ),
        (
            "the last failover slot was dropped",
            |script| {
                script.pg.replication.failover.ready.clear();
                script.pg.replication.failover.waits_for = strings(&["b"]);
            },
            Some(""),
        ),
        (
            "only c may take over, although it does not stream now",
            |script| {
                script.settings.synchronous.mode = SynchronousMode::Priority;
                let (leader, voters) = (Some("a".into()), vec!["c".into()]);
                let value = SyncState { leader, quorum: 0, voters };
                script.view.sync = Some(Stored { value, version: Version(1) });
                script.pg.replication.senders[1].streaming = false;
            },
            Some("c"),
        ),
        (
            "only c may take over, although its record has expired",
            |script| {
                script.settings.synchronous.mode = SynchronousMode::Priority;
                let (leader, voters) = (Some("a".into()), vec!["c".into()]);
                let value = SyncState { leader, quorum: 0, voters };
                script.view.sync = Some(Stored { value, version: Version(1) });
                script.view.members.truncate(2);
            },
            Some("c"),
        ),
        (
            "c never leads, but b may take over with the WAL of c",
            |script| {
                script.settings.synchronous.mode = SynchronousMode::Priority;
                let (leader, voters) = (Some("a".into()), vec!["c".into()]);
                let value = SyncState { leader, quorum: 0, voters };
                script.view.sync = Some(Stored { value, version: Version(1) });
                let tags = &mut script.view.members[2].data.tags;
                tags.insert("nofailover".into(), true.into());
            },
            Some("c"),
        ),
        (
            "an operator set the list",
            |script| script.pg.replication.failover.is_set_by_operator = true,
            None,
        ),
    ];
    for (why, change, expected) in table {
        assert_eq!(listed(change).as_deref(), expected, "{why}");
    }
    let scene = with_consumer(Scenario::leader());
    let (settings, pg) = scene.facts();
    let list = wanted_synchronized_slots(&settings, &scene.view(), &pg, &strings(&["c"]));
    assert_eq!(list, Some(["b".to_owned()].into()), "the slot of c is about to be dropped");
    let came = with_consumer(Scenario::leader()).cycle();
    assert!(
        came.did(ConsumersWaitFor(&["b", "c"])) && came.fired(Rule::SynchronizedSlots),
        "{came:?}"
    );
    let came = with_consumer(Scenario::replica()).cycle();
    assert!(!came.did(like!(ConsumersWaitFor(_))), "a standby has no consumers: {came:?}");
    let came = Scenario::leader().cycle();
    assert!(!came.did(like!(ConsumersWaitFor(_))), "without failover slots: {came:?}");
}

/// The cycle may never end after its write of `/sync`.
#[test]
fn consumers_wait_for_a_standby_before_it_may_take_over() {
    for mode in [SynchronousMode::Priority, SynchronousMode::Quorum] {
        let alone = || {
            with_consumer(Scenario::leader()).set(|script| {
                script.settings.synchronous.mode = mode;
                script.view.sync = Some(super::synchronous::recorded("a", &[], 0, 7));
                script.pg.replication.senders.remove(1);
            })
        };
        let done = alone().cycle().done.only(like!(ConsumersWaitFor(_) | WriteSync(..)));
        assert!(matches!(done[..], [ConsumersWaitFor(["b"]), WriteSync(..), ..]), "{done:?}");
        // The answer to that write may be lost, and the standby may be gone.
        let scene = alone().set(|script| {
            script.pg.replication.names = r#""/c""#.into();
            script.pg.replication.failover.waits_for = strings(&["c"]);
        });
        let (settings, pg) = scene.facts();
        assert_eq!(wanted_synchronized_slots(&settings, &scene.view(), &pg, &[]), None);
    }
}

/// The slots exist and are listed before a consumer can connect.
#[test]
fn the_first_list_precedes_the_promotion() {
    let candidate = |ready: &[&str], own: Option<Slot>| {
        let mut scene = Scenario::replica().set(|script| {
            script.view.leader = Some(Leader { name: "a".into(), version: Version(1) });
            script.settings.use_slots = true;
            script.settings.synchronous.mode = SynchronousMode::Quorum;
            let value = SyncState::parse(r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#);
            script.view.sync = Some(Stored { value, version: Version(1) });
            script.pg.slots = vec![Slot { name: "b".into(), ..Slot::default() }];
            script.pg.slots.extend(own);
            script.pg.replication.failover.ready = strings(ready);
        });
        scene.hold_lease();
        scene.cycle()
    };
    let of_former_primary = Slot { name: "cdc".into(), unsynced: true, ..Slot::default() };
    assert!(candidate(&[], Some(of_former_primary)).did(ConsumersWaitFor(&["b", "c"])));
    let came = candidate(&["cdc"], None);
    assert_eq!(came.task, Some(Task::Promote), "{came:?}");
    assert!(
        came.did(like!(KeepPhysical("c", _))) && !came.did(like!(KeepPhysical("b", _))),
        "{came:?}"
    );
    assert!(came.did(ConsumersWaitFor(&["b", "c"])), "{came:?}");
    let came = candidate(&[], None);
    assert_eq!(came.task, Some(Task::Promote), "{came:?}");
    assert!(
        !came.did(like!(SetSlots(_))),
        "without failover slots nothing delays the promotion: {came:?}"
    );
}

/// A slot in an operator's own list that no standby uses holds up all consumers.
#[test]
fn a_list_of_an_operator_is_checked() {
    let came = |names: &[&str]| {
        let mut scene = with_consumer(Scenario::leader()).set(|script| {
            script.pg.replication.failover.is_set_by_operator = true;
            script.pg.replication.failover.waits_for = strings(names);
        });
        scene.cycle()
    };
    assert!(!came(&["b", "c"]).fired(Rule::MissingSynchronizedSlot));
    assert!(came(&["b", "gone"]).fired(Rule::MissingSynchronizedSlot));
}

fn asked(leader: Option<&str>, candidate: Option<&str>, version: u64) -> Stored<Failover> {
    let name = |name: Option<&str>| name.map(MemberName::from);
    let value =
        Failover { leader: name(leader), candidate: name(candidate), ..Failover::default() };
    Stored { value, version: Version(version) }
}

/// The operator's request on the leader, with the slots that b and c have ready.
fn switchover(request: Stored<Failover>, b: &[&str], c: &[&str]) -> Scenario {
    with_consumer(Scenario::leader()).set(|script| {
        script.view.failover = Some(request);
        script.failover_slots = [("b", strings(b)), ("c", strings(c))].into();
    })
}

const GRACEFUL: Option<Task> = Some(Task::Demote(Demotion::Graceful));

/// A switchover waits until the candidate has the failover slots, but not for ever, and then names the
/// consumers that lose their place. A manual failover does not wait.
#[test]
fn a_switchover_waits_for_the_failover_slots() {
    let to_b = || asked(Some("a"), Some("b"), 7);
    let came = switchover(to_b(), &["cdc"], &[]).cycle();
    assert!(came.task == GRACEFUL && !came.fired(Rule::LacksSlots), "{came:?}");

    let mut scene = switchover(to_b(), &[], &["cdc"]);
    let now = scene.now();
    let came = scene.cycle();
    assert!(came.task.is_none() && came.fired(Rule::LacksSlots), "{came:?}");
    assert_eq!(came.again_at, Some(now.plus(500)));
    let mut scene = scene.later(9_000);
    scene.hold_lease();
    assert_eq!(scene.cycle().task, None);
    let mut scene = scene.later(1_000);
    scene.hold_lease();
    let came = scene.cycle();
    assert!(came.task == GRACEFUL && came.fired(Rule::LacksSlots), "{came:?}");

    let mut scene = switchover(to_b(), &[], &[]);
    assert_eq!(scene.cycle().task, None);
    let mut scene = scene.set(|script| {
        script.failover_slots.insert("b", strings(&["cdc"]));
    });
    assert_eq!(scene.cycle().task, GRACEFUL, "it is ready now");

    let came = switchover(asked(None, Some("b"), 7), &[], &[]).cycle();
    assert!(came.task == GRACEFUL && came.fired(Rule::LacksSlots), "{came:?}");
    // The PostgreSQL of b does not answer, but its record tells.
    let mut scene = switchover(to_b(), &[], &[]).set(|script| {
        script.failover_slots.clear();
        script.view.members[1].data.failover_slots = strings(&["cdc"]);
    });
    assert_eq!(scene.cycle().task, GRACEFUL);
    let came = Scenario::leader().set(|script| script.view.failover = Some(to_b())).cycle();
    assert!(
        came.task == GRACEFUL && !came.did(like!(AskFailoverSlots(_))),
        "without such slots: {came:?}"
    );
}

/// A standby copies the failover slots at once while a switchover waits for them.
#[test]
fn a_standby_copies_the_slots_that_a_switchover_needs() {
    let scene = |ready: &[&str], request: Option<Stored<Failover>>| {
        Scenario::replica().set(|script| {
            script.view.members[1].data.failover_slots = strings(&["cdc"]);
            script.pg.replication.failover.ready = strings(ready);
            script.view.failover = request;
        })
    };
    let copies = |ready: &[&str], request| scene(ready, request).cycle().did(CopyFailoverSlots);
    let now = || Some(asked(Some("b"), Some("a"), 7));
    assert!(copies(&[], now()));
    assert!(!copies(&["cdc"], now()), "it has them");
    assert!(!copies(&[], None), "no hurry");
    let mut tomorrow = asked(Some("b"), Some("a"), 7);
    tomorrow.value.scheduled_at =
        chrono::DateTime::from_timestamp_millis(WALL + 86_400_000).map(|at| at.fixed_offset());
    assert!(!copies(&[], Some(tomorrow)), "not due");
    let mut scene = scene(&[], now());
    let soon = scene.now().plus(500);
    assert_eq!(scene.cycle().again_at, Some(soon), "until they are ready");
}

/// Without a named candidate, the member with the most failover slots becomes it.
#[test]
fn a_switchover_prefers_the_member_with_the_slots() {
    let anywhere = || asked(Some("a"), None, 7);
    let mut scene = switchover(anywhere(), &[], &["cdc"]);
    let came = scene.cycle();
    let named = WriteFailover(r#"{"leader":"a","member":"c"}"#);
    assert!(came.task.is_none() && came.did(named), "{came:?}");
    let mut scene = scene.set(|script| script.view.failover = Some(asked(Some("a"), Some("c"), 2)));
    assert_eq!(scene.cycle().task, GRACEFUL);
    let came = switchover(anywhere(), &["cdc"], &["cdc"]).cycle();
    assert!(came.task == GRACEFUL && !came.did(like!(WriteFailover(_))), "both have it: {came:?}");
}

#[test]
fn the_operator_learns_which_slots_are_lost() {
    let scene = Scenario::replica().set(|script| {
        script.view.leader = Some(Leader { name: "c".into(), version: Version(2) });
        script.view.members[1].data.role = Some(hathi_dcs::Role::Demoted);
        script.view.members[1].data.failover_slots = strings(&["audit", "cdc"]);
        script.failover_slots = [("c", strings(&["audit"]))].into();
    });
    let request = hathi_model::command::SwitchoverRequest {
        switchover: true,
        failover: asked(Some("b"), None, 7).value,
    };
    let by = Deadline(scene.now().plus(10_000));
    let ports = scene.ports();
    let answer = await_outcome(&ports, &request, Some("b".into()), by);
    let answer = futures::executor::block_on(answer);
    let lost = "c lacks the failover slots cdc: their consumers lost their place";
    assert_eq!((answer.status, answer.reasons), (200, strings(&[lost])));

    let came = with_consumer(Scenario::leader()).cycle();
    assert!(came.done.publishes(r#""failover_slots":["cdc"]"#), "{came:?}");
}
