//! Standbys that are silent or have a backlog: commits do not wait for them in vain, and an election passes them over.

use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, replica_at, standby};
use crate::tests::synchronous::{leader, recorded, records};
use hathi_dcs::{Failover, Lsn, State, Stored, SyncState, Timeline, Version};
use hathi_model::effects::StopProgress;
use hathi_model::heartbeat::Heartbeat;
use hathi_model::observation::ServerStatus;
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode::{Off, Priority, Quorum};
use hathi_model::task::{Demotion, Task};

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

/// The primary is at 1000, so a standby at 900 holds its commits up.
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

/// The record of b says all the time that it streams, and its machine answers again.
#[test]
fn a_silent_standby_is_named_again_when_its_sender_has_caught_up() {
    let scene = leader(Priority, &[("b", 900)]).set(|script| name(script, &["b"], 0, "b"));
    let (mut scene, _) = miss(scene, &["b"]);
    let came = scene.cycle();
    assert!(records(&scene).1.is_empty() && came.fired(Rule::SilentStandby), "{came:?}");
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
        assert_eq!(came.fired(Rule::BacklogEndsWait), !waits, "{what}: {came:?}");
    }
    // After a switchover the former leader connects in a moment.
    let mut scene = promoted(false).remember(|state| state.sync.not_awaited.clear());
    scene.cycle();
    assert!(scene.later(150).cycle().fired(Rule::AwaitsStandbys));
}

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
        assert_eq!(came.fired(Rule::ReplayPaused), !waits, "{came:?}");
    }
}

#[test]
fn commits_do_not_wait_for_the_leader_that_was_lost() {
    let wall = Scenario::leader().ports().clock.wall().fixed_offset();
    for (is_requested, due_in_s, is_silent, is_switchover) in [
        (false, None, false, false),
        (true, None, false, true),
        (true, None, true, false),
        (true, Some(-1), false, true),
        (true, Some(86_400), false, false),
        (true, Some(-86_400), false, false),
    ] {
        let scheduled_at = due_in_s.map(|seconds| wall + chrono::TimeDelta::seconds(seconds));
        let mut scene = Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = Quorum;
            script.view.sync = Some(recorded("b", &["a"], 0, 7));
            script.heartbeats.insert("b", Heartbeat::default());
            let (leader, candidate) = (Some("b".into()), Some("a".into()));
            let value = Failover { leader, candidate, scheduled_at, ..Failover::default() };
            script.view.failover = is_requested.then_some(Stored { value, version: Version(3) });
        });
        scene.loop_state.detach.silent_primary = is_silent.then(|| "b".into());
        if is_silent {
            assert!(scene.cycle().did(Detach));
        }
        let came = scene.cycle();
        assert!(came.did(Acquire), "{came:?}");
        assert_eq!(scene.loop_state.sync.not_awaited.is_empty(), is_switchover, "{came:?}");
    }
    // c is not named, and could take the place of b.
    for (members, state, names) in [
        (3, State::Running, "ANY 1 (b)"),
        (3, State::Starting, "ANY 1 (b)"),
        (3, State::StartFailed, ""),
        (3, State::CreatingReplica, ""),
        (2, State::Running, ""),
    ] {
        let mut scene = promoted(false).set(|script| {
            name(script, &["b"], 0, "ANY 1 (b)");
            script.view.members[2].data.state = Some(state);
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
    assert!(came.fired(Rule::PeerHasReplayedMore) && !came.did(Acquire), "{came:?}");
    let came = scene.later(3_001).cycle();
    assert!(came.did(Acquire), "c had its time: {came:?}");
    let came = race().meanwhile(like!(ProbePeers), |it| replay_here(it, 50 * MB)).cycle();
    assert!(came.did(Acquire), "c was ahead only by the time of its answer: {came:?}");
}

/// Returns a leader whose stop lasts for five seconds. Only these members answer, and they have the WAL up to `lsn`.
fn slow_stop(alive: &[&'static str], lsn: u64) -> Scenario {
    Scenario::leader().set(|script| {
        script.probes = alive.iter().map(|name| (*name, replica_at(lsn))).collect();
        for member in &mut script.view.members {
            member.data.replication_state = Some("streaming".into());
        }
        script.settings.synchronous.mode = Quorum;
        script.view.sync = Some(recorded("a", &["b", "c"], 0, 7));
        script.view.status.synchronous_commits = Some(hathi_dcs::SynchronousCommits::All);
        let shut_down = StopProgress::ShutDown { checkpoint: Lsn(1000), previous: Lsn(1000) };
        script.stop = Vec::from_iter((lsn >= 1000).then_some(shut_down));
        script.stop.push(StopProgress::Stopped);
        script.stop_hangs = true;
        script.sleeps = Some(|script| script.stop_hangs = script.now.0 < 1_005_000);
    })
}

#[test]
fn a_stop_gives_silent_members_up_and_keeps_the_lock_without_a_successor() {
    let switchover = || Task::Demote(Demotion::Graceful);
    for (task, candidate, alive, abandoned, releases) in [
        (switchover(), None, &["b", "c"][..], 0, true),
        (switchover(), None, &["b"], 1, true),
        (switchover(), Some("b"), &["b"], 1, true),
        (switchover(), Some("c"), &["b"], 1, false),
        (switchover(), None, &[], 2, false),
        (Task::StopForRestore, None, &["b"], 0, true),
        (Task::StopForRestore, None, &[], 0, true),
        (Task::Demote(Demotion::Cluster), None, &["b"], 1, false),
    ] {
        let mut scene = slow_stop(alive, 900).set(|script| {
            let (leader, candidate) = (Some("a".into()), candidate.map(Into::into));
            let value = Failover { leader, candidate, ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(3) });
        });
        let (_, done) = scene.perform(task);
        let count = (1..=2).find(|count| done.has(AbandonReceivers(*count, false))).unwrap_or(0);
        assert_eq!((count, done.has(Release)), (abandoned, releases), "{alive:?}: {done:?}");
    }
}

/// Where no vote protects the commits, only another successor with all WAL ends the wait for a silent one.
#[test]
fn a_stop_waits_for_a_silent_successor_that_could_lead_with_a_loss() {
    let changes: [fn(&mut TestWorld); 4] = [
        |it| (it.settings.synchronous.mode, it.view.sync) = (Off, None),
        |it| it.settings.pause = true,
        |it| it.view.status.synchronous_commits = Some(hathi_dcs::SynchronousCommits::Partial),
        |it| {
            let value = Failover { candidate: Some("c".into()), ..Failover::default() };
            it.view.failover = Some(Stored { value, version: Version(3) });
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        // The last request names c, so b is no successor.
        for lsn in [900, 1000].into_iter().take(if number == 3 { 1 } else { 2 }) {
            let (_, done) =
                slow_stop(&["b"], lsn).set(change).perform(Task::Demote(Demotion::Graceful));
            let has_successor = lsn == 1000;
            assert_eq!(
                done.has(like!(AbandonReceivers(1, _))),
                has_successor,
                "{number} {lsn}: {done:?}"
            );
        }
    }
}

/// The vote of a silent member is not waited for, whatever the quorum.
#[test]
fn a_successor_with_all_wal_ends_the_wait_for_a_silent_voter() {
    for (quorum, behind, gives_up) in [(0, 0, true), (1, 0, true), (1, 1, false)] {
        let mut scene = slow_stop(&["b"], 1000).set(|script| {
            script.view.sync = Some(recorded("a", &["b", "c"], quorum, 7));
            script.probes.insert("b", replica_at(1000 - behind));
            script.sleeps_yield = true;
        });
        let (_, done) = scene.perform(Task::StopForRestore);
        assert_eq!(done.has(AbandonReceivers(1, false)), gives_up, "{quorum} {behind}: {done:?}");
        assert!(done.has(Release), "{done:?}");
    }
}

#[test]
fn a_stop_ends_slow_receivers_only_if_commits_wait_for_this_server() {
    for (mode, members, lsn, expected) in [
        (Quorum, 2, 1000, true),
        (Quorum, 2, 900, false),
        (Quorum, 3, 1000, false),
        (Off, 2, 1000, false),
    ] {
        let mut scene = slow_stop(&["b", "c"], lsn).set(|script| {
            script.settings.synchronous.mode = mode;
            script.view.members.truncate(members);
        });
        let (_, done) = scene.perform(Task::Demote(Demotion::Graceful));
        assert_eq!(done.has(AbandonReceivers(0, true)), expected, "{mode:?} {members}: {done:?}");
    }
}

/// The standby b streams after 300 ms.
#[test]
fn the_time_without_writes_ends_when_a_commit_can_be_confirmed() {
    for (names, expected) in [("", Some(0)), ("ANY 1 (b,c)", Some(3)), ("ANY 2 (b,c)", None)] {
        let scene = leader(Quorum, &[("b", 1000)]).set(|script| {
            name(script, &["b", "c"], 1, names);
            script.pg.replication.senders[0].streaming = false;
            script.sleeps =
                Some(|it| it.pg.replication.senders[0].streaming = it.now.0 >= 1_000_300);
        });
        let (began, ports) = (scene.now(), scene.ports());
        let at = futures::executor::block_on(crate::task::takeover::wait_for_standbys(&ports));
        assert_eq!(at.map(|at| at.since(began) / 100), expected, "{names}");
    }
}

#[test]
fn a_switchover_waits_for_no_member_outside_sync() {
    let mut scene = Scenario::leaderless().set(|script| {
        script.settings.synchronous.mode = Quorum;
        script.view.sync = Some(recorded("b", &["a"], 0, 7));
        script.heartbeats.insert("b", Heartbeat::default());
        script.probes.insert("b", PeerStatus { in_recovery: false, ..replica_at(1000) });
        let value = Failover { leader: Some("b".into()), ..Failover::default() };
        script.view.failover = Some(Stored { value, version: Version(3) });
    });
    let began = scene.now();
    assert!(!scene.cycle().did(Acquire));
    let mut scene = scene.later(500).set(|script| {
        script.probes.remove("b");
        script.silent = vec!["c"];
    });
    let came = scene.cycle();
    assert!(came.did(Acquire) && scene.now().since(began) == 500, "{came:?}");
    assert_eq!(scene.loop_state.switchover.takeover_start.map(|(_, at)| at), Some(began));
}

#[test]
fn a_candidate_needs_its_votes_in_a_pause_too() {
    for (lsn, leads) in [(1000, true), (2000, false)] {
        let mut scene = Scenario::leaderless().set(|script| {
            (script.settings.synchronous.mode, script.settings.pause) = (Quorum, true);
            script.view.sync = Some(recorded("b", &["a", "c"], 1, 7));
            script.heartbeats.insert("b", Heartbeat::default());
            script.probes = [("c", replica_at(lsn))].into();
            let (leader, candidate) = (Some("b".into()), Some("a".into()));
            let value = Failover { leader, candidate, ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(3) });
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), leads, "{came:?}");
    }
}
