//! The leader's pass over `/sync` and `synchronous_standby_names`, cycle by cycle.
//!
//! `sync/exhaustive.rs` tests which change comes next. The tests here are about when a cycle makes it, when
//! it stops, and what a refused write means.

use crate::rules::standby_names::PLACEHOLDER;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, member, replica_at, running};
use hathi_dcs::{Expect, Failover, Leader, Lsn, Stored, SyncState, Timeline, Version};
use hathi_model::observation::{ServerStatus, WalSender};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::settings::SynchronousMode::{Priority, Quorum};
use hathi_model::task::Task;

/// A leader in this mode, with these standbys streaming at these positions. Its own WAL ends at 1000.
pub fn leader(mode: SynchronousMode, standbys: &[(&str, u64)]) -> Scenario {
    let senders = streaming(standbys);
    Scenario::leader().set(move |script| {
        script.settings.synchronous.mode = mode;
        script.settings.synchronous.node_count = 1;
        script.pg.replication.senders = senders;
    })
}

fn streaming(standbys: &[(&str, u64)]) -> Vec<WalSender> {
    let sender = |(name, lsn): &(&str, u64)| WalSender {
        name: (*name).into(),
        streaming: true,
        alias: false,
        slot: None,
        address: None,
        sync_state: "async".to_owned(),
        written: Lsn(*lsn),
        flushed: Lsn(*lsn),
        replayed: Lsn(*lsn),
    };
    standbys.iter().map(sender).collect()
}

pub fn recorded(leader: &str, voters: &[&str], quorum: u64, version: u64) -> Stored<SyncState> {
    let voters = voters.iter().map(|name| (*name).into()).collect();
    Stored {
        value: SyncState { leader: Some(leader.into()), quorum, voters },
        version: Version(version),
    }
}

/// The writes of a cycle to `/sync` and to the names, in order. Unchanged names are left out.
fn written(came: &CycleOutcome) -> Vec<Effect> {
    came.done.only(like!(WriteSync(..) | DeleteSync(_) | SetSyncNames(_)))
}

/// The content of `/sync`, and the names in force.
pub(super) fn records(scene: &Scenario) -> (Option<SyncState>, String) {
    let (_, pg) = scene.facts();
    (scene.view().sync.map(|stored| stored.value), pg.replication.names)
}

/// Proves INV-49: the last voter is not given up by an old observation.
#[test]
fn a_standby_that_connects_during_a_slow_cycle_stays_a_voter() {
    let slow = || {
        let scene = leader(Priority, &[]).set(|script| {
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.pg.replication.names = "b".into();
        });
        scene.takes(like!(WriteStatus(_)), 6_000)
    };
    assert_ne!(written(&slow().cycle()), []);
    let mut connects = slow().meanwhile(like!(WriteStatus(_)), |script| {
        script.pg.replication.senders = streaming(&[("b", 1000)]);
    });
    assert_eq!(written(&connects.cycle()), []);
}

/// A new primary continues with its passes. In the `loop_wait` after its promotion it removes members that
/// are gone and adds members that connect, each within a cycle.
#[test]
fn the_passes_go_on_after_a_promotion() {
    let now = Scenario::leader().now();
    let mut scene = leader(Quorum, &[])
        .set(|script| {
            // State after `take_over_voters`: d was the leader, and a has taken over its voters.
            script.view.sync = Some(recorded("a", &["b", "c"], 1, 7));
            script.pg.replication.names = "ANY 1 (b,c)".into();
        })
        .remember(|loop_state| loop_state.set("sync/promoted_at", now));
    let came = scene.cycle();
    assert!(
        written(&came).is_empty() && came.fired(Rule::AwaitsStandbys),
        "nobody is there yet: {came:?}"
    );
    let again = came.again_at.expect("it looks again").since(now);
    assert!(again <= 500, "in {again} ms");

    let mut scene = scene.later(500).set(|script| {
        script.pg.replication.senders = streaming(&[("b", 1000)]);
        script.pg.replication.senders[0].sync_state = "quorum".into();
    });
    let came = scene.cycle();
    assert_eq!(records(&scene).1, "ANY 1 (b)", "{came:?}");
    assert!(came.fired(Rule::SyncWritten), "the record follows in the same turn: {came:?}");

    let mut scene = scene.later(500).set(|script| {
        let mut both = streaming(&[("b", 1000), ("c", 1000)]);
        both[0].sync_state = "quorum".into();
        script.pg.replication.senders = both;
    });
    let came = scene.cycle();
    assert_eq!(
        records(&scene),
        (Some(recorded("a", &["b", "c"], 1, 0).value), "ANY 1 (b,c)".into())
    );
    assert!(scene.now().since(now) < 10_000, "all of it within loop_wait: {came:?}");
}

/// a has replaced the dead e. Under `ANY 1 (b)` an election would need all four voters.
#[test]
fn a_new_primary_keeps_the_count_while_further_standbys_connect() {
    let (now, all) = (Scenario::leader().now(), "ANY 2 (b,c,d,e)");
    for (connected, lost, after_ms, names) in [
        (&[("b", 1000)][..], &["e"][..], 500, all),
        (&[("b", 1000), ("c", 1000)], &["e"], 500, "ANY 2 (b,c)"),
        (&[("b", 1000)], &["e"], 3_000, "ANY 1 (b)"),
        (&[("b", 1000)], &["c", "d", "e"], 500, "ANY 1 (b)"),
    ] {
        let scene = leader(Quorum, connected).set(|script| {
            script.settings.synchronous.node_count = 2;
            script.view.members.push(running("d", "replica"));
            script.view.sync = Some(recorded("a", &["b", "c", "d", "e"], 2, 7));
            script.pg.replication.names = all.into();
        });
        let scene = scene.remember(|state| {
            state.sync.promoted_at = Some(now);
            state.sync.not_awaited = lost.iter().map(|name| (*name).into()).collect();
        });
        let mut scene = scene.later(after_ms);
        let came = scene.cycle();
        assert_eq!(records(&scene).1, names, "{connected:?} {lost:?} {after_ms}: {came:?}");
    }
}

#[test]
fn a_new_primary_does_not_wait_for_removed_members() {
    let now = Scenario::leader().now();
    for (removed, waits) in [(vec!["b".into()], true), (vec!["b".into(), "c".into()], false)] {
        let store = hathi_dcs::StoreRecord { servers: Vec::new(), removed };
        let mut scene = leader(Quorum, &[])
            .set(|script| {
                script.view.sync = Some(recorded("a", &["b", "c"], 1, 7));
                script.view.store = Some(store);
                script.pg.replication.names = "ANY 1 (b,c)".into();
            })
            .remember(|loop_state| loop_state.set("sync/promoted_at", now));
        let came = scene.cycle();
        if waits {
            assert!(written(&came).is_empty() && came.fired(Rule::AwaitsStandbys), "{came:?}");
        } else {
            let [record, names] = written(&came)[..] else { panic!("{came:?}") };
            assert!(ANY_SYNC(record) && names == SetSyncNames(Some("")), "{came:?}");
            assert_eq!(records(&scene), (Some(recorded("a", &[], 0, 0).value), String::new()));
        }
    }
}

/// Without a confirmed standby, a primary in priority mode is alone in `/sync`, and is recorded so before its
/// commits stop waiting. After its death only this member may lead again, or one that an operator names.
#[test]
fn a_primary_without_standbys_stands_alone() {
    let mut scene = leader(Priority, &[]).set(|script| {
        script.view.sync = Some(recorded("a", &["b"], 0, 7));
        script.pg.replication.names = "b".into();
    });
    let came = scene.cycle();
    let [record, names] = written(&came)[..] else { panic!("{came:?}") };
    assert!(ANY_SYNC(record) && names == SetSyncNames(Some("")), "the record first: {came:?}");
    assert_eq!(records(&scene), (Some(recorded("a", &[], 0, 0).value), String::new()));

    // b was alone in the record and is gone. No other member has all that b confirmed, whatever its position.
    let alone = || {
        Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = Priority;
            script.view.sync = Some(recorded("b", &[], 0, 7));
            script.probes.remove("b");
        })
    };
    let came = { alone() }.cycle();
    assert!(came.fired(Rule::NotSynchronous) && !came.did(Acquire), "{came:?}");
    let mut scene = alone().set(|script| {
        let candidate = Failover { candidate: Some("a".into()), ..Failover::default() };
        script.view.failover = Some(Stored { value: candidate, version: Version(3) });
    });
    assert!(scene.cycle().did(Acquire), "an operator's failover");
    // The member that returns is the one in the record.
    let mut scene = alone().set(|script| {
        script.view.sync = Some(recorded("a", &[], 0, 7));
        script.probes.insert("b", replica_at(1000));
    });
    assert!(scene.cycle().did(Acquire), "the one that stood alone");
}

#[test]
fn an_invalid_input_changes_nothing() {
    let crowd: Vec<String> = (0..200).map(|n| format!("n{n}")).collect();
    let names: Vec<&str> = crowd.iter().map(String::as_str).collect();
    for mode in [Priority, Quorum] {
        let mut scene = leader(mode, &[("b", 1000)]).set(|script| {
            script.view.sync = Some(recorded("a", &names, 0, 7));
            script.pg.replication.names = "ANY 1 (b,c)".into();
        });
        let before = records(&scene);
        let came = scene.cycle();
        assert!(came.fired(Rule::TooManyMembers) && written(&came).is_empty(), "{came:?}");
        assert_eq!(records(&scene), before);
        assert!(came.line.starts_with("no action. I am (a), the leader"), "{came:?}");
    }
}

/// A pass that takes too long stops before its next change, whichever that is. So does a pass whose `/sync`
/// write was refused. The next cycle begins with the state that it finds.
#[test]
fn a_pass_ends_in_time_and_is_found_again() {
    // The change of the names takes eight seconds. With a ttl of 30, a pass has 7.5.
    let mut scene = leader(Quorum, &[("b", 1000), ("c", 1000)]).set(|script| {
        script.view.sync = Some(recorded("a", &[], 0, 7));
        script.takes.push((like!(SetSyncNames(_)), 8_000));
    });
    let came = scene.cycle();
    assert_eq!(written(&came), [SetSyncNames(Some("ANY 1 (b,c)"))], "{came:?}");
    assert!(came.fired(Rule::SyncPostponed), "{came:?}");
    assert!(came.again_at.is_some_and(|at| at.since(scene.now()) <= 200), "{came:?}");
    let mut scene = scene.set(|script| script.takes.clear());
    let came = scene.cycle();
    assert!(ANY_SYNC(written(&came)[0]), "it goes on with the record: {came:?}");
    assert_eq!(records(&scene).0, Some(recorded("a", &["b", "c"], 1, 0).value));

    let mut scene = leader(Priority, &[]).set(|script| {
        script.view.sync = Some(recorded("a", &["b"], 0, 7));
        script.pg.replication.names = "b".into();
        script.sync = Err(crate::tests::harness::unreachable());
    });
    let came = scene.cycle();
    assert!(
        written(&came).len() == 1 && came.fired(Rule::SyncPostponed),
        "no names after it: {came:?}"
    );
    assert_eq!(records(&scene).1, "b");
    let mut scene = scene.set(|script| script.sync = Ok(()));
    assert_eq!(written(&scene.cycle()).len(), 2);
    assert_eq!(records(&scene), (Some(recorded("a", &[], 0, 0).value), String::new()));
}

/// In strict mode commits always wait for a standby: for one named standby at least, or until one can be named.
/// Outside strict mode they do not wait then.
#[test]
fn strict_mode_always_waits_for_a_standby() {
    for (mode, standbys, strict, node_count, expected) in [
        (Priority, &[][..], true, 1, PLACEHOLDER),
        (Quorum, &[][..], true, 1, PLACEHOLDER),
        (Priority, &[][..], false, 1, ""),
        (Quorum, &[][..], false, 1, ""),
        (Priority, &["b"][..], true, 0, "b"),
        (Quorum, &["b"][..], true, 0, "ANY 1 (b)"),
        (Quorum, &["b", "c"][..], true, 2, "ANY 2 (b,c)"),
        (Quorum, &["b", "c"][..], true, 3, "ANY 2 (b,c)"),
    ] {
        let there: Vec<(&str, u64)> = standbys.iter().map(|name| (*name, 1000)).collect();
        let mut scene = leader(mode, &there).set(|script| {
            script.settings.synchronous.strict = strict;
            script.settings.synchronous.node_count = node_count;
            script.view.sync = Some(recorded("a", &[], 0, 7));
            script.pg.replication.names = if mode == Quorum { "ANY 1 (b)" } else { "b" }.into();
        });
        for _ in 0..4 {
            let came = scene.cycle();
            let open = came.did(SetSyncNames(Some("")));
            assert!(!strict || !open, "{mode:?} {standbys:?}: {came:?}");
        }
        assert_eq!(records(&scene).1, expected, "{mode:?} {standbys:?} {strict} {node_count}");
    }
}

/// Without standbys, strict mode keeps the voters that still have every commit.
#[test]
fn strict_mode_keeps_the_last_voters() {
    let strict = |mode, standbys: &[(&str, u64)], voters: &[&str], quorum, names: &str| {
        leader(mode, standbys).set(|script| {
            script.settings.synchronous.strict = true;
            script.view.sync = Some(recorded("a", voters, quorum, 7));
            script.pg.replication.names = names.into();
        })
    };
    for (mode, voters, quorum, names) in [
        (Priority, &["b"][..], 0, "b"),
        (Priority, &["b", "c"][..], 0, "2 (b,c)"),
        (Quorum, &["b", "c"][..], 1, "ANY 1 (b,c)"),
        (Quorum, &["b", "c"][..], 0, "ANY 2 (b,c)"),
    ] {
        let came = { strict(mode, &[], voters, quorum, names) }.cycle();
        assert!(written(&came).is_empty() && came.fired(Rule::CommitsWait), "{names}: {came:?}");
    }
    for (mode, names, with_c) in [(Priority, "b", "c"), (Quorum, "ANY 1 (b)", "ANY 1 (c)")] {
        let mut replaced = strict(mode, &[("c", 1000)], &["b"], 0, names);
        assert!(!replaced.cycle().fired(Rule::CommitsWait));
        assert_eq!(records(&replaced).1, with_c);

        let copying = strict(mode, &[], &["b"], 0, names).set(|script| {
            script.view.members.retain(|member| member.name.as_str() != "b");
            script.view.members.push(member("b", r#"{"state":"creating replica"}"#));
        });
        let stranger = strict(mode, &[("b", 1000)], &["b"], 0, names)
            .set(|script| script.view.members.retain(|member| member.name.as_str() != "b"));
        for mut scene in [copying, stranger] {
            let came = scene.cycle();
            let nobody = (Some(recorded("a", &[], 0, 0).value), PLACEHOLDER.to_owned());
            assert_eq!(records(&scene), nobody, "{came:?}");
        }
    }
}

/// In strict mode the successor's commits wait for the former leader and the other voters.
#[test]
fn a_strict_successor_keeps_the_former_leader() {
    for (strict, quorum, voters, names) in [
        (true, 0, &["b", "c"][..], "2 (b,c)"),
        (true, 1, &[][..], PLACEHOLDER),
        (false, 0, &[][..], ""),
    ] {
        let mut scene = Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = Priority;
            script.settings.synchronous.strict = strict;
            script.view.sync = Some(recorded("b", &["a", "c"], quorum, 7));
            script.probes.remove("b");
            script.probes.insert("c", replica_at(900));
        });
        assert!(scene.cycle().did(Detach));
        let came = scene.cycle();
        assert!(came.did(Acquire), "{came:?}");
        assert_eq!(records(&scene).0, Some(recorded("a", voters, 0, 0).value), "{came:?}");
        assert!(came.did(SetSyncNames(Some(leak(names)))), "{came:?}");
    }
}

/// While commits may not wait, `/sync` has no voters. Afterwards a standby needs the WAL up to the proof.
#[test]
fn unproven_names_give_no_voters() {
    let alone = Some(recorded("a", &[], 0, 0).value);
    for (mode, names) in [(Priority, "b"), (Quorum, "ANY 1 (b)")] {
        for (voters, first_names) in [(&[][..], ""), (&["b"][..], names)] {
            let mut scene = leader(mode, &[("b", 1000)]).set(|script| {
                script.view.sync = Some(recorded("a", voters, 0, 7));
                script.pg.replication.names = first_names.into();
                script.pg.replication.is_unproven = true;
            });
            let came = scene.cycle();
            assert_eq!(records(&scene), (alone.clone(), names.into()), "{came:?}");
            assert!(came.fired(Rule::UnprovenNames) && came.again_at.is_some(), "{came:?}");
            assert!(written(&scene.cycle()).is_empty(), "it only waits");

            let mut scene = scene.set(|script| {
                script.pg.replication.is_unproven = false;
                script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(2000) };
            });
            let came = scene.cycle();
            assert_eq!(records(&scene).0, alone, "b lacks commits that did not wait: {came:?}");
            let mut scene =
                scene.set(|script| script.pg.replication.senders[0].flushed = Lsn(2000));
            let came = scene.cycle();
            assert_eq!(records(&scene).0, Some(recorded("a", &["b"], 0, 0).value), "{came:?}");
        }
    }
}

/// Without the proof a standby is promoted alone, and in strict mode not yet.
#[test]
fn a_promotion_does_not_rely_on_unproven_names() {
    for (mode, strict, is_unproven, voters, promotes) in [
        (Quorum, false, false, &["b", "c"][..], true),
        (Quorum, false, true, &[][..], true),
        (Quorum, true, true, &["b", "c"][..], false),
        (Priority, true, false, &["b", "c"][..], true),
        (Priority, true, true, &["b", "c"][..], false),
    ] {
        let mut scene = Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = mode;
            script.settings.synchronous.strict = strict;
            script.view.sync = Some(recorded("b", &["a", "c"], 0, 7));
            script.probes.remove("b");
            script.probes.insert("c", replica_at(900));
            script.pg.replication.is_unproven = is_unproven;
        });
        assert!(scene.cycle().did(Detach));
        let came = scene.cycle();
        assert_eq!(records(&scene).0, Some(recorded("a", voters, 0, 0).value), "{came:?}");
        assert_eq!(came.task == Some(Task::Promote), promotes, "{came:?}");
        assert_eq!(came.fired(Rule::AwaitsProof), is_unproven, "{came:?}");
    }
}

/// After a conflict on `/sync` the record is read again and the write repeated in the same cycle, once.
/// Version 0 is a version, not the absence of the record. A member that reads that there is another leader
/// writes nothing.
#[test]
fn a_refused_write_is_repeated_in_the_same_cycle() {
    let shrinking = || {
        leader(Priority, &[]).set(|script| {
            script.view.sync = Some(recorded("a", &["b"], 0, 0));
            script.pg.replication.names = "b".into();
        })
    };
    let came = { shrinking() }.cycle();
    let [record, _] = written(&came)[..] else { panic!("{came:?}") };
    assert!(matches!(record, WriteSync(_, Expect::Version(Version(0)))), "{came:?}");
    let came = { shrinking().set(|script| script.view.sync = None) }.cycle();
    assert!(matches!(written(&came)[0], WriteSync(_, Expect::Absent)), "{came:?}");

    let mut scene = shrinking().set(|script| script.sync_conflicts = 1);
    let came = scene.cycle();
    assert_eq!(written(&came).len(), 3, "twice the record, then the names: {came:?}");
    assert_eq!(records(&scene), (Some(recorded("a", &[], 0, 0).value), String::new()));

    let mut scene = shrinking().set(|script| script.sync_conflicts = 2);
    let came = scene.cycle();
    assert_eq!(written(&came).len(), 2, "not for ever: {came:?}");
    assert!(came.fired(Rule::SyncPostponed), "{came:?}");
    assert_eq!(records(&scene).1, "b", "and nothing after it");
    let again = came.again_at.expect("the next turn").since(scene.now());
    assert!(again <= 500, "in {again} ms");

    // The leader lock was lost since this cycle began, and the record belongs to the new owner.
    let mut scene = shrinking().set(|script| {
        script.sync_conflicts = 1;
        script.led_since = Some(Leader { name: "c".into(), version: Version(9) });
    });
    let came = scene.cycle();
    assert_eq!(written(&came).len(), 1, "{came:?}");
    assert_eq!(records(&scene).1, "b");
}

#[test]
fn a_kept_voter_keeps_its_alias() {
    let mut scene = leader(Priority, &[]).set(|script| {
        script.settings.synchronous.strict = true;
        script.view.sync = Some(recorded("a", &["b"], 0, 7));
        script.pg.replication.names = "\"/b\"".into();
    });
    let came = scene.cycle();
    assert!(written(&came).is_empty(), "{came:?}");
}

/// The cycle learns of the successor from a refused write of `/sync`.
#[test]
fn a_deposed_primary_leaves_history_and_slots_alone() {
    for owner in [Some("a"), Some("b"), None] {
        let mut scene = leader(Priority, &[]).set(|script| {
            script.settings.use_slots = true;
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.pg.replication.names = "b".into();
        });
        scene = scene.meanwhile(like!(WriteStatus(_)), |script| {
            script.sync_conflicts = 1;
            script.view.sync = Some(recorded("b", &["c"], 0, 8));
            script.view.history = hathi_dcs::History::parse(r#"[[1,500,"why","when","b"]]"#);
        });
        let mut scene = scene.meanwhile(
            like!(WriteSync(..)),
            match owner {
                Some("a") => |_| {},
                Some(_) => {
                    |it| it.view.leader = Some(Leader { name: "b".into(), version: Version(9) })
                }
                None => |it| it.view.leader = None,
            },
        );
        let came = scene.cycle();
        assert!(came.did(like!(WriteSync(..))), "{owner:?}: {came:?}");
        assert_eq!(came.done.only(like!(WriteHistory(_) | SetSlots(_))), [], "{owner:?}");
    }
}

/// The member led before under the same names, at 500. Since then commits up to 1000 were confirmed under another
/// leader, and a standby at 900 lacks them.
#[test]
fn a_second_promotion_forgets_the_position_of_the_first() {
    let mut scene = Scenario::leaderless().set(|script| {
        script.settings.synchronous.mode = Priority;
        script.settings.synchronous.node_count = 1;
        script.settings.synchronous.strict = true;
        script.view.sync = Some(recorded("b", &["a"], 0, 7));
    });
    scene.loop_state.sync.names = Some("b".into());
    scene.loop_state.sync.mark = Lsn(500);
    let came = scene.cycle();
    assert_eq!(came.task, Some(Task::Promote), "{came:?}");
    assert!(came.did(SetSyncNames(Some("b"))), "the names are the same again: {came:?}");
    scene.loop_state.task = None;
    let mut scene = scene.later(500).set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
        (script.pg.role, script.pg.is_primary) = (hathi_dcs::Role::Primary, true);
        script.view.leader = Some(Leader { name: "a".into(), version: Version(2) });
        script.pg.replication.names = "b".into();
        script.pg.replication.senders = streaming(&[("b", 900)]);
    });
    let came = scene.cycle();
    assert_eq!(scene.loop_state.sync.mark, Lsn(1000), "{came:?}");
}
