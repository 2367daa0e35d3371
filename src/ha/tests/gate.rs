//! The gate before a primary, and the data that a member keeps.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, replica_at, running};
use hathi_dcs::{Failover, History, Lsn, Role, Stored, SyncState, Timeline, Version};
use hathi_model::observation::{ControlState, DataDirContent, DivergedData, ServerStatus, WalEnd};
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{Demotion, Task};

/// A crashed leader that had published the position 1000, and whose WAL now ends here.
fn crashed_at(lsn: u64, max_sent: u64) -> Scenario {
    Scenario::crashed_leader().set(|script| {
        let end = WalEnd { timeline: Timeline(1), lsn: Lsn(lsn), max_sent_lsn: Lsn(max_sent) };
        script.pg.storage.wal_end = Some(end);
        script.probes.clear();
    })
}

fn answers(status: PeerStatus) -> impl FnOnce(&mut TestWorld) {
    |script| drop(script.probes.insert("c", status))
}

#[test]
fn a_crashed_primary_starts_only_with_all_its_wal() {
    let far = PeerStatus { is_diverged: true, ..replica_at(5000) };
    for (case, mut scene, starts) in [
        ("all there", crashed_at(1000, 1000).set(answers(replica_at(1000))), true),
        ("a record was cut off", crashed_at(900, 1200).set(answers(replica_at(1200))), true),
        ("a diverged standby is no evidence", crashed_at(1000, 1000).set(answers(far)), true),
        ("behind /status", crashed_at(999, 999), false),
        ("behind a standby", crashed_at(1000, 1000).set(answers(replica_at(1001))), false),
    ] {
        let came = scene.cycle();
        assert_eq!(
            matches!(came.task, Some(Task::StartAsPrimary { .. })),
            starts,
            "{case}: {came:?}"
        );
        assert_eq!(came.did(Release), !starts, "{case}: {came:?}");
    }
}

/// Only the clean stop of a handover that has just failed spares the wait for the other members.
#[test]
fn a_leader_that_has_kept_its_lock_starts_without_asking() {
    for (role, state, has_failed, asks) in [
        (Role::Demoted, ControlState::ShutDown, true, false),
        (Role::Demoted, ControlState::ShutDown, false, true),
        (Role::Demoted, ControlState::InProduction, true, true),
        (Role::Primary, ControlState::ShutDown, true, true),
    ] {
        let mut scene = crashed_at(1000, 1000).set(|script| {
            // This answer would end its leadership.
            script.probes.insert("c", replica_at(1001));
            (script.pg.role, script.pg.state) = (role, hathi_dcs::State::Stopped);
            script.control.as_mut().unwrap().state = state;
        });
        scene.loop_state.switchover.refusal = has_failed.then(|| ("silent".into(), scene.now()));
        let came = scene.cycle();
        assert_eq!(came.did(Release), asks, "{role:?} {state:?} {has_failed}: {came:?}");
    }
}

/// The member that showed the loss may go away, and only an operator ends the wait.
#[test]
fn a_primary_that_lost_wal_stays_down_until_it_is_named() {
    let mut scene = crashed_at(1000, 1000).set(answers(replica_at(1001)));
    assert!(scene.cycle().did(Release));
    let mut scene = scene.set(|script| {
        script.view.leader = None;
        script.probes.clear();
    });
    let came = scene.cycle();
    assert!(came.task.is_none() && came.line.contains("c has timeline 1 up to"), "{came:?}");
    let mut scene = scene.set(|script| {
        let value = Failover { candidate: Some("a".into()), ..Failover::default() };
        script.view.failover = Some(Stored { value, version: Version(9) });
    });
    assert_eq!(scene.cycle().task, Some(Task::SingleUser));
}

/// The standby may be a copy that was promoted by hand, and did not know that yet.
#[test]
fn a_standby_that_has_diverged_takes_its_evidence_back() {
    let diverged = PeerStatus { is_diverged: true, ..replica_at(5000) };
    let promoted = PeerStatus { timeline: Some(Timeline(2)), ..diverged.clone() };
    for (case, peer, status, status_lsn, starts) in [
        ("it has diverged", "c", diverged.clone(), 1000, true),
        ("it says the same", "c", replica_at(5000), 1000, false),
        ("it has less WAL now", "c", replica_at(1000), 1000, false),
        ("it was promoted since", "c", promoted, 1000, false),
        ("another one has diverged", "b", diverged.clone(), 1000, false),
        ("the DCS shows the loss too", "c", diverged, 1001, false),
    ] {
        let mut scene = crashed_at(1000, 1000).set(answers(replica_at(5000)));
        assert!(scene.cycle().did(Release));
        let mut scene = scene.set(|script| {
            script.view.leader = None;
            script.view.status.optime = Lsn(status_lsn);
            script.probes = [(peer, status)].into();
        });
        let came = scene.cycle();
        assert_eq!(came.task, starts.then_some(Task::SingleUser), "{case}: {came:?}");
    }
}

#[test]
fn a_lock_that_was_found_needs_the_word_of_the_members() {
    let found = |status| {
        Scenario::leader()
            .remember(|state| state.set("gate/is_admitted", false))
            .set(answers(status))
            .cycle()
    };
    assert_eq!(found(replica_at(1)).task, None);
    for status in [
        PeerStatus { in_recovery: false, ..replica_at(1) },
        PeerStatus {
            timeline: Some(Timeline(2)),
            fitness: hathi_dcs::Unfit::Nofailover.into(),
            ..replica_at(1)
        },
        replica_at(1 << 40),
    ] {
        let came = found(status.clone());
        assert_eq!(came.task, Some(Task::Demote(Demotion::Immediate)), "{status:?}: {came:?}");
    }
}

#[test]
fn a_member_that_began_a_later_timeline_does_not_run_without_it() {
    let race = |began: &str| {
        let history = History::parse(&format!(r#"[[1,500,"why","when","{began}"]]"#));
        let mut scene = Scenario::leaderless().set(|script| {
            script.view.history = history;
            script.probes.clear();
            if let ServerStatus::Standby(it) = &mut script.pg.server {
                it.streaming = false;
            }
        });
        scene.cycle()
    };
    assert!(race("b").did(Acquire), "check_timeline is off");
    let came = race("a");
    assert!(came.fired(Rule::IneligibleData) && !came.did(Acquire), "{came:?}");
}

/// A deposed primary that held the lock again for a moment does not bar the last leader.
#[test]
fn the_last_leader_of_the_records_may_lead_although_it_has_diverged() {
    for (began, leads) in [("a", true), ("b", false)] {
        let mut scene = Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = SynchronousMode::Priority;
            script.view.history = History::parse(&format!(r#"[[1,500,"why","when","{began}"]]"#));
            let value = SyncState { leader: Some("a".into()), quorum: 0, voters: Vec::new() };
            script.view.sync = Some(Stored { value, version: Version(3) });
            let why = "I am on timeline 2, and the leader b was on 1".to_owned();
            script.pg.storage.kept_data =
                Some(DivergedData { leader: "b".into(), why, is_kept: true });
            script.probes.clear();
            if let ServerStatus::Standby(it) = &mut script.pg.server {
                (it.timeline, it.streaming) = (Timeline(2), false);
            }
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), leads, "{began}: {came:?}");
    }
}

#[test]
fn a_copy_waits_for_the_promotion() {
    for (role, copies) in [("replica", false), ("promoted", false), ("primary", true)] {
        let mut scene = Scenario::replica().set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Empty;
            script.view.members = vec![running("b", role)];
        });
        assert_eq!(matches!(scene.cycle().task, Some(Task::Clone { .. })), copies, "{role}");
    }
}
