//! Synchronous elections in which the usual successor cannot lead, or all standbys lag.

use crate::switchover::request::candidate_criteria;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, member, replica_at};
use crate::tests::synchronous::{leader, recorded, records};
use hathi_dcs::SynchronousCommits::{All, Off, Partial};
use hathi_dcs::{Failover, Failsafe, Lsn, Stored, Timeline, Version};
use hathi_model::heartbeat::{Detachment, Heartbeat};
use hathi_model::observation::{ServerStatus, SynchronousCommit};
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::settings::SynchronousMode::{Priority, Quorum};

/// a is at position 1000, the primary b is dead, and c has detached at `lsn`.
fn after_death(mode: SynchronousMode, voters: &[&str], quorum: u64, lsn: u64) -> Scenario {
    Scenario::leaderless().set(|script| {
        script.settings.synchronous.mode = mode;
        script.view.sync = Some(recorded("b", voters, quorum, 7));
        script.view.status.synchronous_commits = Some(All);
        script.probes.remove("b");
        script.probes.insert("c", replica_at(lsn));
        let detachment =
            Some(Detachment { from: "b".into(), timeline: Some(Timeline(1)), lsn: Lsn(lsn) });
        script.heartbeats.insert("c", Heartbeat { detachment, ..Heartbeat::default() });
    })
}

fn forbid_c(script: &mut TestWorld) {
    let status = script.probes["c"].clone();
    script
        .probes
        .insert("c", PeerStatus { fitness: hathi_dcs::Unfit::Nofailover.into(), ..status });
}

/// Runs the cycle in which a detaches, and returns the next one.
fn race(scene: &mut Scenario) -> CycleOutcome {
    assert!(scene.cycle().did(Detach));
    scene.cycle()
}

#[test]
fn a_member_outside_sync_leads_if_the_voter_may_not() {
    for mode in [Priority, Quorum] {
        let came = race(&mut after_death(mode, &["c"], 0, 1000).set(forbid_c));
        assert!(came.did(Acquire), "{mode:?}: {came:?}");
        let mut attached = after_death(mode, &["c"], 0, 1000)
            .set(forbid_c)
            .set(|script| drop(script.heartbeats.insert("c", Heartbeat::default())));
        let came = race(&mut attached);
        assert!(came.fired(Rule::NotDetached) && !came.did(Acquire), "{mode:?}: {came:?}");
    }
    let came = race(&mut after_death(Priority, &["c"], 0, 900));
    assert!(
        came.fired(Rule::NotSynchronous) && !came.did(Acquire),
        "the voter goes first: {came:?}"
    );
}

/// Under a record without voters, the former primary must say that it has stopped.
#[test]
fn the_former_leader_votes_only_if_it_writes_no_more() {
    for may_write in [true, false] {
        let mut scene = after_death(Quorum, &[], 0, 900).set(|script| {
            script.probes.insert("b", replica_at(1000));
            script.heartbeats.insert("b", Heartbeat { may_write, ..Heartbeat::default() });
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), !may_write, "{came:?}");
    }
}

#[test]
fn the_lag_binds_only_where_sync_proves_nothing() {
    let far = |script: &mut TestWorld| script.view.status.optime = Lsn(900_000_000);
    for (mode, voters, quorum) in [(Priority, &["a"][..], 0), (Quorum, &["a", "c"][..], 1)] {
        let came = race(&mut after_death(mode, voters, quorum, 900).set(far));
        assert!(came.did(Acquire), "{mode:?}: {came:?}");
        let mut local = after_death(mode, voters, quorum, 900)
            .set(far)
            .set(|script| script.pg.replication.commit = SynchronousCommit::Local);
        assert!(race(&mut local).did(Acquire), "{mode:?}: its own value says nothing");
        for published in [Some(Partial), Some(Off), None] {
            let mut scene = after_death(mode, voters, quorum, 900)
                .set(far)
                .set(|script| script.view.status.synchronous_commits = published);
            assert!(!race(&mut scene).did(Acquire), "{mode:?}: {published:?}");
        }
    }
    let mut restored = after_death(Priority, &[], 0, 900)
        .set(far)
        .set(|script| script.view.sync = Some(recorded("a", &[], 0, 7)));
    let came = restored.cycle();
    assert!(came.fired(Rule::Lags) && !came.did(Acquire), "it has lost its own WAL: {came:?}");
}

/// The leader is at 1000, and its only voter at `flushed`.
#[test]
fn the_leader_publishes_the_values_in_force() {
    use SynchronousCommit::{Flushed, Local};
    for (mode, commit, has_opt_outs, before, flushed, expected) in [
        (SynchronousMode::Off, Flushed, None, Some(All), 1000, None),
        (Priority, Flushed, Some(false), None, 1000, Some(All)),
        (Priority, Local, Some(false), Some(All), 1000, Some(Off)),
        (Quorum, Flushed, Some(true), Some(All), 1000, Some(Partial)),
        (Quorum, Flushed, None, Some(All), 900, Some(All)),
        (Quorum, Flushed, None, None, 1000, Some(Partial)),
        (Priority, Flushed, Some(false), None, 900, Some(Partial)),
    ] {
        let mut scene = leader(mode, &[("b", flushed)]).set(|script| {
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.view.status.synchronous_commits = before;
            script.pg.replication.commit = commit;
            script.pg.replication.has_opt_outs = has_opt_outs;
        });
        let status = hathi_dcs::Status::parse(scene.cycle().done.status_record().unwrap());
        assert_eq!(status.synchronous_commits, expected, "{commit:?} {has_opt_outs:?} {before:?}");
    }
}

/// The primary goes on writing, so its standby never has all of its WAL.
#[test]
fn a_repair_counts_when_the_standby_has_the_earlier_commits() {
    let mut scene = leader(Priority, &[("b", 0)]);
    for (lsn, flushed, has_opt_outs, expected) in [
        (1000, 900, false, Partial),
        (2000, 900, true, Partial),
        (3000, 2999, false, Partial),
        (4000, 3000, false, All),
    ] {
        scene = scene.set(|script| {
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(lsn) };
            script.pg.replication.senders[0].flushed = Lsn(flushed);
            script.pg.replication.has_opt_outs = Some(has_opt_outs);
        });
        let status = hathi_dcs::Status::parse(scene.cycle().done.status_record().unwrap());
        assert_eq!(status.synchronous_commits, Some(expected), "at {lsn}");
    }
}

#[test]
fn a_switchover_to_a_voter_depends_on_votes_and_not_on_the_lag() {
    for (quorum, name, state, is_bound) in [
        (0, "c", "", false),
        (1, "c", "streaming", false),
        (1, "c", "", true),
        (0, "d", "streaming", true),
    ] {
        let scene = leader(Quorum, &[]);
        let (mut view, (settings, _)) = (scene.view(), scene.facts());
        view.sync = Some(recorded("a", &["b", "c"], quorum, 7));
        view.status.synchronous_commits = Some(All);
        view.members = vec![member(name, &format!(r#"{{"replication_state":"{state}"}}"#))];
        let name = name.into();
        let limit = candidate_criteria(&settings, &view, Some(&name), Lsn(0)).maximum_lag;
        assert_eq!(limit < u64::MAX, is_bound, "{quorum} {name} {state}");
        view.status.synchronous_commits = Some(Partial);
        assert!(candidate_criteria(&settings, &view, Some(&name), Lsn(0)).maximum_lag < u64::MAX);
    }
    for (lsn, in_recovery, leads) in [(1000, true, true), (1001, true, false), (1000, false, false)]
    {
        let mut scene = after_death(Quorum, &["a", "c"], 1, lsn).set(|script| {
            script.probes.insert("c", PeerStatus { in_recovery, ..replica_at(lsn) });
            let (leader, candidate) = (Some("b".into()), Some("a".into()));
            let value = Failover { leader, candidate, ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(3) });
            script.heartbeats.insert("b", Heartbeat::default());
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), leads, "{came:?}");
    }
}

#[test]
fn a_candidate_fetches_what_a_voter_has_more() {
    let mut scene = after_death(Priority, &["c"], 0, 1200)
        .set(forbid_c)
        .set(|script| script.follow = hathi_model::upstream::FollowChange::Reload);
    let came = race(&mut scene);
    assert!(came.fired(Rule::FetchingWal) && !came.did(Acquire), "{came:?}");
    let mut scene = scene.set(|script| script.pg.server = crate::tests::harness::standby(1200));
    assert!(scene.cycle().did(Acquire));
}

/// The local timeline 2 begins at 100.
#[test]
fn a_candidate_fetches_no_wal_of_another_history() {
    use hathi_model::upstream::{FollowChange, TimelineEnd};
    for (switch_lsn, fetches) in [(Lsn(100), true), (Lsn(90), false)] {
        let mut scene = after_death(Priority, &["c"], 0, 1200).set(forbid_c).set(|script| {
            script.follow = FollowChange::Reload;
            script.view.history = hathi_dcs::History::parse(r#"[[1,100,"r","t","b"]]"#);
            if let ServerStatus::Standby(standby) = &mut script.pg.server {
                standby.timeline = Timeline(2);
            }
            script.local_end.as_mut().unwrap().timeline = Timeline(2);
            script.probes.get_mut("c").unwrap().timeline = Some(Timeline(2));
            let source = script.source.as_mut().unwrap();
            let end =
                TimelineEnd { timeline: Timeline(1), switch_lsn, reason: String::new(), at: None };
            (source.timeline, source.ends) = (Timeline(2), vec![end]);
        });
        let came = race(&mut scene);
        assert_eq!(came.fired(Rule::FetchingWal), fetches, "{came:?}");
    }
}

/// The previous agent may have written names and not reloaded them.
#[test]
fn a_new_agent_writes_the_names_before_it_adds_a_voter() {
    let mut scene = leader(Priority, &[("b", 1000)])
        .remember(|state| state.sync.has_applied_names = false)
        .set(|script| {
            script.view.sync = Some(recorded("a", &[], 0, 7));
            script.pg.replication.names = "b".into();
            script.pg.replication.senders[0].sync_state = "sync".into();
        });
    let came = scene.cycle();
    assert!(
        came.done.has_in_order(&[like!(SetSyncNames(Some("b"))), like!(WriteSync(..))]),
        "{came:?}"
    );
}

/// Proves INV-29.
#[test]
fn a_deposed_primary_leaves_the_status_of_its_successor() {
    for (leader_of_sync, writes) in [("a", true), ("b", false)] {
        let scene = leader(Priority, &[]).set(|script| {
            script.view.sync = Some(recorded(leader_of_sync, &[], 0, 7));
            script.view.members.retain(|member| member.name.as_str() == "a");
            script.control.as_mut().unwrap().state =
                hathi_model::observation::ControlState::ShutDown;
        });
        let mut state = crate::loop_state::LoopState::default();
        state.on_view(&scene.view().into(), scene.now());
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        futures::executor::block_on(crate::shutdown::stop(&ports, &lease, &mut state, None));
        assert!(scene.done().has(like!(Release)));
        scene.set(|script| assert_eq!(script.released.is_some(), writes, "{leader_of_sync}"));
    }
}

#[test]
fn a_primary_that_has_just_started_keeps_its_voters() {
    for (mode, names) in [(Priority, "b"), (Quorum, "ANY 1 (b)")] {
        let mut scene = leader(mode, &[]).set(|script| {
            script.view.sync = Some(recorded("a", &["b"], 0, 7));
            script.pg.replication.names = names.into();
            script.pg.state_since = script.now;
        });
        assert!(scene.cycle().fired(Rule::AwaitsStandbys));
        assert_eq!(records(&scene), (Some(recorded("a", &["b"], 0, 7).value), names.into()));
        let mut scene = scene.later(10_000);
        scene.cycle();
        assert_eq!(records(&scene).0, Some(recorded("a", &[], 0, 7).value), "after loop_wait");
    }
}

/// The records are written again after a long outage of the DCS.
#[test]
fn voters_stay_while_all_records_are_written_again() {
    let mut scene = leader(Priority, &[("b", 1000)]).set(|script| {
        script.view.sync = Some(recorded("a", &["b"], 0, 7));
        script.pg.replication.names = "b".into();
        script.view.members.clear();
    });
    assert!(scene.cycle().fired(Rule::AwaitsStandbys));
    assert_eq!(records(&scene).0, Some(recorded("a", &["b"], 0, 7).value));
}

#[test]
fn a_better_member_that_does_not_lead_is_passed_over_after_a_ttl() {
    let mut scene = after_death(Priority, &["a", "c"], 0, 1200);
    assert!(!race(&mut scene).did(Acquire));
    let mut scene = scene.later(30_001);
    for _ in 0..5 {
        assert!(!scene.cycle().did(Acquire), "the other one gets a last chance");
    }
    let came = scene.cycle();
    assert!(came.fired(Rule::PreferenceExpired) && came.did(Acquire), "{came:?}");
    let mut scene = after_death(Quorum, &["a", "c"], 1, 1200);
    assert!(!race(&mut scene).did(Acquire));
    let mut scene = scene.later(30_001);
    assert!((0..9).all(|_| !scene.cycle().did(Acquire)), "never without a proof");
}

#[test]
fn a_dead_wal_sender_makes_no_synchronous_standby() {
    for (state, sent, names) in [("", 900, ""), ("", 1000, "b"), ("streaming", 900, "b")] {
        let record =
            format!(r#"{{"state":"running","replay_lsn":900,"replication_state":"{state}"}}"#);
        let mut scene = leader(Priority, &[("b", sent)]).set(|script| {
            script.view.members.retain(|member| member.name.as_str() != "b");
            script.view.members.push(member("b", &record));
        });
        scene.cycle();
        assert_eq!(records(&scene).1, names, "{state} {sent}");
    }
}

#[test]
fn the_leader_empties_failsafe_when_the_mode_is_off() {
    let map = Failsafe([("a".to_owned(), "http://a:8008/patroni".to_owned())].into());
    let came = Scenario::leader().set(|script| script.view.failsafe = Some(map)).cycle();
    assert!(came.did(like!(WriteFailsafe(_))), "{came:?}");
    assert!(!Scenario::leader().cycle().did(like!(WriteFailsafe(_))));
}
