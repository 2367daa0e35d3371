//! Standbys that are silent or have a backlog: commits do not wait for them in vain, and an election passes them over.
//! (HA-841 … HA-849)

use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, replica_at, standby};
use crate::tests::synchronous::{leader, recorded, records};
use hathi_dcs::{Failover, Lsn, Stored, SyncState, Timeline, Version};
use hathi_model::heartbeat::Heartbeat;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::PeerStatus;
use hathi_model::settings::SynchronousMode::{Priority, Quorum};

const MB: u64 = 1 << 20;

fn record_of(voters: &[&str], quorum: u64) -> Option<SyncState> {
    Some(recorded("a", voters, quorum, 0).value)
}

/// Sets `/sync` and the names of the leader a.
fn name(script: &mut TestWorld, voters: &[&str], quorum: u64, names: &str) {
    script.view.sync = Some(recorded("a", voters, quorum, 7));
    script.pg.replication.names = names.into();
    let state = if names.starts_with("ANY") { "quorum" } else { "sync" };
    for sender in &mut script.pg.replication.senders {
        if voters.contains(&sender.name.as_str()) {
            sender.sync_state = state.into();
        }
    }
}

/// Runs two cycles in which these standbys have missed all rounds. The first one changes nothing.
fn miss(scene: Scenario, standbys: &[&str]) -> (Scenario, CycleOutcome) {
    let mut scene = scene.remember(|state| {
        state.sync.missed_rounds = standbys.iter().map(|name| ((*name).into(), 5)).collect();
    });
    let before = records(&scene);
    let came = scene.cycle();
    assert_eq!(records(&scene), before, "{came:?}");
    let mut scene = scene.later(400);
    let came = scene.cycle();
    (scene.remember(|state| state.sync.missed_rounds.clear()), came)
}

/// Proves HA-841 and HA-842. The primary is at 1000, so a standby at 900 holds its commits up.
#[test]
fn a_silent_standby_is_given_up_unless_a_wait_is_better() {
    let (one, spare) = (&[("b", 900)][..], &[("b", 900), ("c", 1000)][..]);
    let (both, idle) = (&[("b", 900), ("c", 900)][..], &[("b", 1000)][..]);
    let (b, bc, any) = (&["b"][..], &["b", "c"][..], "ANY 1 (b,c)");
    for (mode, strict, standbys, names, missing, voters, names_after) in [
        (Priority, false, one, "b", b, &[][..], ""),
        (Quorum, false, one, "ANY 1 (b)", b, &[][..], ""),
        (Priority, false, idle, "b", b, b, "b"),
        (Priority, true, one, "b", b, b, "b"),
        (Priority, false, spare, "b", b, &["c"][..], "c"),
        (Priority, true, spare, "b", b, &["c"][..], "c"),
        (Quorum, false, spare, any, b, &["c"][..], "ANY 1 (c)"),
        (Priority, false, both, "b", bc, b, "b"),
        (Quorum, false, both, any, bc, bc, any),
    ] {
        let scene = leader(mode, standbys).set(|script| {
            script.settings.synchronous.strict = strict;
            name(script, if names == any { bc } else { b }, u64::from(names == any), names);
        });
        let (scene, came) = miss(scene, missing);
        let expected = (record_of(voters, u64::from(names_after == any)), names_after.to_owned());
        assert_eq!(records(&scene), expected, "{mode:?} {strict} {standbys:?}: {came:?}");
    }
}

/// Proves HA-843: the record of b says all the time that it streams, and its machine answers again.
#[test]
fn a_silent_standby_is_named_again_when_its_sender_has_caught_up() {
    let scene = leader(Priority, &[("b", 900)]).set(|script| name(script, &["b"], 0, "b"));
    let (mut scene, _) = miss(scene, &["b"]);
    let came = scene.cycle();
    assert!(records(&scene).1.is_empty() && came.fired("HA-841"), "{came:?}");
    assert!(came.again_at.is_some(), "{came:?}");
    let mut scene = scene.set(|script| {
        let sender = &mut script.pg.replication.senders[0];
        (sender.written, sender.flushed) = (Lsn(1000), Lsn(1000));
    });
    let came = scene.cycle();
    assert_eq!(records(&scene), (record_of(&["b"], 0), "b".to_owned()), "{came:?}");
}

/// Lets c answer that it has received 100 MB, and has replayed this much of it.
fn replay(script: &mut TestWorld, bytes: u64) {
    script.probes.insert("c", PeerStatus { replayed: Some(Lsn(bytes)), ..replica_at(100 * MB) });
}

/// a has just replaced the dead b. The record of c shows a backlog.
fn promoted(strict: bool) -> Scenario {
    let now = Scenario::leader().now();
    let scene = leader(Quorum, &[]).set(|script| {
        script.settings.synchronous.strict = strict;
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(100 * MB) };
        name(script, &["b", "c"], 1, "ANY 1 (b,c)");
        let c = &mut script.view.members[2].data;
        (c.receive_lsn, c.replay_lsn) = (Some(Lsn(100 * MB)), Some(Lsn(40 * MB)));
        replay(script, 40 * MB);
    });
    scene.remember(|state| {
        state.sync.promoted_at = Some(now);
        state.sync.not_awaited = vec!["b".into()];
    })
}

/// Proves HA-846 and HA-847 (the log).
#[test]
fn commits_wait_only_for_a_backlog_that_ends_in_a_moment() {
    for (what, strict, replayed, waits) in [
        ("no progress", false, 40 * MB, false),
        ("slow", false, 42 * MB, false),
        ("quick", false, 60 * MB, true),
        ("only a record that is cut off", false, 100 * MB - 8_192, true),
        ("strict", true, 40 * MB, true),
    ] {
        let mut scene = promoted(strict);
        let came = scene.cycle();
        assert!(came.reasons.iter().any(|why| why.contains("c has 60 MB")), "{what}: {came:?}");
        assert_eq!(records(&scene).1, "ANY 1 (b,c)", "{what}: {came:?}");
        let mut scene = scene.later(150).set(|script| replay(script, replayed));
        let came = scene.cycle();
        let expected = if waits {
            (record_of(&["b", "c"], 1), "ANY 1 (b,c)".to_owned())
        } else {
            (record_of(&[], 0), String::new())
        };
        assert_eq!(records(&scene), expected, "{what}: {came:?}");
        assert_eq!(came.fired("HA-846"), !waits, "{what}: {came:?}");
    }
    // After a switchover the former leader connects in a moment.
    let mut scene = promoted(false).remember(|state| state.sync.not_awaited.clear());
    scene.cycle();
    assert!(scene.later(150).cycle().fired("HA-200"));
}

/// Proves HA-849.
#[test]
fn commits_do_not_wait_for_a_paused_replay() {
    for (strict, is_paused, waits) in
        [(false, true, false), (false, false, true), (true, true, true)]
    {
        let mut scene = promoted(strict).set(|script| {
            let c = &mut script.view.members[2].data;
            (c.replay_lsn, c.replay_paused) = (c.receive_lsn, is_paused);
        });
        let came = scene.cycle();
        assert_eq!(records(&scene).1.is_empty(), !waits, "{strict} {is_paused}: {came:?}");
        assert_eq!(came.fired("HA-849"), !waits, "{came:?}");
    }
}

/// Proves HA-845.
#[test]
fn commits_do_not_wait_for_the_leader_that_was_lost() {
    for is_switchover in [false, true] {
        let mut scene = Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = Quorum;
            script.view.sync = Some(recorded("b", &["a"], 0, 7));
            script.heartbeats.insert("b", Heartbeat::default());
            let (leader, candidate) = (Some("b".into()), Some("a".into()));
            let value = Failover { leader, candidate, ..Failover::default() };
            script.view.failover = is_switchover.then_some(Stored { value, version: Version(3) });
        });
        let came = scene.cycle();
        assert!(came.did(Acquire), "{came:?}");
        assert_eq!(scene.loop_state.sync.not_awaited.is_empty(), is_switchover, "{came:?}");
    }
    // c is not named, and could take the place of b.
    for (members, names) in [(3, "ANY 1 (b)"), (2, "")] {
        let mut scene = promoted(false).set(|script| {
            name(script, &["b"], 0, "ANY 1 (b)");
            script.view.members.truncate(members);
        });
        let came = scene.cycle();
        assert_eq!(records(&scene).1, names, "{came:?}");
    }
}

/// Gives a 100 MB of WAL, of which it has replayed this much.
fn replay_here(script: &mut TestWorld, bytes: u64) {
    script.pg.server = standby(100 * MB);
    if let ServerStatus::Standby(status) = &mut script.pg.server {
        status.replayed = Some(Lsn(bytes));
    }
}

/// Proves HA-848 (positions that move, and the limit).
#[test]
fn a_member_with_a_backlog_gives_way_for_a_while() {
    let race = || {
        Scenario::leaderless().set(|script| {
            script.probes.remove("b");
            replay(script, 50 * MB);
            replay_here(script, 40 * MB);
        })
    };
    let mut scene = race();
    let came = scene.cycle();
    assert!(came.fired("HA-848") && !came.did(Acquire), "{came:?}");
    let came = scene.later(3_001).cycle();
    assert!(came.did(Acquire), "c had its time: {came:?}");
    let came = race().meanwhile(like!(ProbePeers), |it| replay_here(it, 50 * MB)).cycle();
    assert!(came.did(Acquire), "c was ahead only by the time of its answer: {came:?}");
}
