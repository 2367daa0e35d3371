//! A DCS that is older than the members, or empty.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, replica_at, running};
use hathi_dcs::{
    ClusterView, Failover, History, Leader, Lsn, Role, Stored, SyncState, Timeline, Version,
};
use hathi_model::observation::{DataDirContent, ServerStatus};
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::{FastFailoverMode, SynchronousMode};
use hathi_model::task::{Demotion, Task};

fn on_second_timeline(lsn: u64) -> PeerStatus {
    PeerStatus { timeline: Some(Timeline(2)), ..replica_at(lsn) }
}

fn sync(leader: &str, voter: &str, version: u64) -> Option<Stored<SyncState>> {
    let value = SyncState { leader: Some(leader.into()), quorum: 0, voters: vec![voter.into()] };
    Some(Stored { value, version: Version(version) })
}

/// The scenario after one cycle on timeline 2, whose leader has c as its synchronous standby.
fn after_failover(scene: Scenario) -> Scenario {
    let mut scene = scene.set(|script| {
        let leader = script.view.leader_name().unwrap().clone();
        script.settings.synchronous.mode = SynchronousMode::Priority;
        script.view.history = History::parse(&format!(r#"[[1,500,"why","when","{leader}"]]"#));
        script.view.sync = sync(leader.as_str(), "c", 9);
        script.view.members.iter_mut().for_each(|it| it.data.timeline = Some(Timeline(2)));
        script.probes = [("b", on_second_timeline(900)), ("c", on_second_timeline(900))].into();
        match &mut script.pg.server {
            ServerStatus::Primary { timeline, .. } => *timeline = Timeline(2),
            ServerStatus::Standby(standby) => standby.timeline = Timeline(2),
            _ => unreachable!(),
        }
    });
    scene.cycle();
    scene
}

/// Puts back the records of the time at which `leader` led timeline 1.
fn restore(lock: Option<&'static str>, leader: &'static str) -> impl FnOnce(&mut TestWorld) {
    move |script| {
        script.view.leader = lock.map(|name| Leader { name: name.into(), version: Version(1) });
        script.view.history = History::default();
        script.view.status.optime = Lsn(400);
        script.view.sync = sync(leader, "b", 2);
        script.view.members = ["a", "b", "c"].map(|name| running(name, "replica")).into();
    }
}

#[test]
fn the_primary_takes_its_lock_back_and_replaces_the_records() {
    let restored = || {
        let scene = after_failover(Scenario::leader()).set(restore(Some("c"), "c")).set(|script| {
            script.settings.cluster.fast_failover = FastFailoverMode::On;
            let value = Failover { candidate: Some("b".into()), ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(3) });
        });
        scene.lease().end_locally();
        scene
    };
    let mut scene = restored().meanwhile(like!(Revoke), |script| script.view.leader = None);
    let came = scene.cycle();
    assert!(came.task.is_none() && came.did(Revoke) && came.did(Acquire), "{came:?}");
    assert!(
        came.did(like!(WriteSync(r#"{"leader":"a","quorum":0,"sync_standby":null}"#, _))),
        "{came:?}"
    );
    assert!(came.did(like!(WriteFailover(_))), "{came:?}");

    let second_primary = PeerStatus { in_recovery: false, ..replica_at(500) };
    let came = restored().set(|script| drop(script.probes.insert("c", second_primary))).cycle();
    assert!(came.task == Some(Task::Demote(Demotion::LostLock)) && !came.did(Revoke), "{came:?}");

    let mut scene = restored();
    assert_eq!(scene.cycle().task, None, "the lock is still there");
    assert_eq!(scene.later(5_000).cycle().task, Some(Task::Demote(Demotion::LostLock)));
}

/// Proves INV-12: a primary that stood still between its two writes leaves `/sync` to a later leader.
#[test]
fn the_records_of_a_successor_are_not_replaced() {
    let has_successor: fn(&mut TestWorld) = |script| {
        script.view.leader = Some(Leader { name: "b".into(), version: Version(20) });
        script.view.sync = sync("b", "c", 21);
    };
    let has_led: fn(&mut TestWorld) = |script| script.view.sync = sync("b", "c", 21);
    for (takes_ms, change, is_leader) in [
        (0, (|_| ()) as fn(&mut TestWorld), true),
        (0, has_successor, false),
        (60_000, has_led, false),
    ] {
        let scene = after_failover(Scenario::leader()).set(restore(None, "c")).set(|script| {
            let value = Failover { candidate: Some("b".into()), ..Failover::default() };
            script.view.failover = Some(Stored { value, version: Version(3) });
        });
        scene.lease().end_locally();
        let clears = like!(WriteFailover(_));
        let came = scene.takes(clears, takes_ms).meanwhile(clears, change).cycle();
        assert!(came.did(clears), "{came:?}");
        assert_eq!(came.did(ANY_SYNC), is_leader, "{takes_ms} ms: {came:?}");
    }
}

/// A higher timeline is no licence.
#[test]
fn a_standby_that_was_promoted_by_hand_takes_no_lock() {
    let scene = after_failover(Scenario::replica()).set(restore(Some("c"), "c"));
    let came = scene
        .set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(3), lsn: Lsn(1000) };
            (script.pg.role, script.pg.is_primary) = (Role::Primary, true);
        })
        .cycle();
    assert!(came.task == Some(Task::Demote(Demotion::LostLock)) && !came.did(Revoke), "{came:?}");
}

#[test]
fn old_records_elect_no_standby_even_after_a_restart_of_its_agent() {
    let mut scene = after_failover(Scenario::replica())
        .remember(|state| *state = Default::default())
        .set(restore(Some("a"), "a"))
        .set(|script| drop(script.probes.insert("c", on_second_timeline(1001))));
    let came = scene.cycle();
    assert!(came.did(Release) && came.task.is_none(), "{came:?}");
    let mut scene = scene.set(|script| script.view.leader = None);
    let came = scene.cycle();
    assert!(came.fired(Rule::OutdatedElection) && !came.did(Acquire), "{came:?}");
    let problem = scene.loop_state.records.problem().unwrap();
    assert!(problem.what.contains("c has timeline 2"), "{problem:?}");
    let mut scene = scene.set(|script| {
        let value = Failover { candidate: Some("a".into()), ..Failover::default() };
        script.view.failover = Some(Stored { value, version: Version(3) });
    });
    assert!(scene.cycle().did(Acquire), "an operator overrules it");
}

#[test]
fn a_member_that_was_away_believes_a_report() {
    for (is_reported, leads) in [(false, true), (true, false)] {
        let came = Scenario::leaderless()
            .set(|script| {
                script.settings.synchronous.mode = SynchronousMode::Priority;
                script.view.sync = sync("b", "a", 2);
                script.view.members[2].data.outdated_records = is_reported;
                script.probes = [("c", replica_at(1001))].into();
                script.heartbeats.insert("b", Default::default());
            })
            .cycle();
        assert_eq!(came.fired(Rule::OutdatedElection), !leads, "{came:?}");
    }
}

/// The leader b and the member c are ahead, and neither could win.
#[test]
fn a_member_that_was_away_gives_the_others_time_to_report() {
    let diverged = PeerStatus { is_diverged: true, ..replica_at(1001) };
    for (case, lock_seen_ms_ago, peer, status, waits) in [
        ("the leader is ahead", None, "b", replica_at(1001), true),
        ("a member outside /sync is ahead", None, "c", replica_at(1001), true),
        ("it has the same WAL", None, "b", replica_at(1000), false),
        ("it has diverged", None, "c", diverged, false),
        ("an ordinary failover", Some(10_000), "b", replica_at(1001), false),
        ("this member was cut off", Some(21_000), "b", replica_at(1001), true),
    ] {
        let mut scene = Scenario::replica().set(|script| {
            script.settings.synchronous.mode = SynchronousMode::Priority;
            script.settings.cluster.fast_failover = FastFailoverMode::Off;
            script.view.sync = sync("b", "a", 2);
            script.probes = [("b", replica_at(1000)), (peer, status)].into();
        });
        if let Some(ms) = lock_seen_ms_ago {
            scene.cycle();
            scene = scene.later(ms);
        }
        let mut scene = scene.set(|script| script.view.leader = None);
        let came = scene.cycle();
        assert_eq!(
            (came.fired(Rule::DcsOutdated), came.did(Acquire)),
            (waits, !waits),
            "{case}: {came:?}"
        );
        assert!(!waits || scene.later(21_000).cycle().did(Acquire), "{case}: the wait ends");
    }
}

#[test]
fn a_member_that_has_seen_data_creates_a_cluster_only_when_asked() {
    let mut scene = Scenario::leaderless().set(|script| {
        down(&mut script.pg);
        (script.pg.data_dir, script.pg.system_id) = (DataDirContent::Empty, None);
    });
    scene.cycle();
    let mut scene = scene
        .remember(|state| *state = Default::default())
        .set(|script| script.view = ClusterView::default());
    let came = scene.cycle();
    assert!(came.fired(Rule::NoPermit) && !came.did(like!(WriteInitialize(..))), "{came:?}");
    assert!(scene.loop_state.records.problem().is_some());
    let came = scene.set(|script| script.pg.storage.creation.has_permit = true).cycle();
    assert!(came.did(like!(WriteInitialize(..))), "{came:?}");
}

/// A deposed leader's note is as old as the records.
#[test]
fn a_former_leader_waits_for_members_that_have_seen_more() {
    let mut scene = after_failover(Scenario::replica())
        .remember(|state| state.records.note.as_mut().unwrap().was_leader = true)
        .set(|script| {
            script.view.leader = None;
            script.view.members[2].data.outdated_records = true;
            script.probes.clear();
        });
    scene.cycle();
    let came = scene.later(31_000).cycle();
    assert!(!came.did(Acquire) && came.line.contains("no answer from b, c"), "{came:?}");
}

/// The remote cluster may have begun a timeline of the same number.
#[test]
fn wal_of_the_remote_cluster_gets_no_votes() {
    for (led, acquires) in [(Timeline(2), true), (crate::rules::lineage::ANY_TIMELINE, false)] {
        let mut scene = after_failover(Scenario::replica())
            .remember(|state| state.records.note.as_mut().unwrap().led_timeline = Some(led))
            .set(|script| {
                script.view.leader = None;
                script.settings.synchronous.mode = SynchronousMode::Quorum;
            });
        let came = [scene.cycle(), scene.later(31_000).cycle()];
        assert_eq!(came.iter().any(|it| it.did(Acquire)), acquires, "{led}: {came:?}");
    }
}
