//! A paused cluster, decision by decision.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{CycleOutcome, Scenario, control, down, unreachable};
use hathi_dcs::{
    DcsError, Failover, Leader, Lsn, MemberName, Millis, Role, State, Stored, SystemId, Timeline,
    Version,
};
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, Task, TaskKind};
use hathi_model::upstream::FollowChange;
use serde_json::{Map, json};

fn paused(scene: Scenario) -> Scenario {
    scene.set(|script| script.settings.pause = true)
}

fn asks(leader: Option<&str>, candidate: Option<&str>) -> Stored<Failover> {
    let value = Failover {
        leader: leader.map(MemberName::from),
        candidate: candidate.map(MemberName::from),
        scheduled_at: None,
        site: None,
    };
    Stored { value, version: Version(7) }
}

/// Proves INV-23: a server that does not answer may be about to become a primary, so its leader lock is not released.
#[test]
fn a_silent_server_keeps_its_lock() {
    let quiet = paused(Scenario::leader()).set(|script| {
        script.pg.server = ServerStatus::Unresponsive("timed out".into());
        script.pg.role = Role::Replica;
        script.pg.is_primary = false;
    });
    let came = { quiet }.cycle();
    assert!(
        came.fired(Rule::Unresponsive) && !came.did(Release) && came.task.is_none(),
        "{came:?}"
    );
}

/// A candidate that an operator named in pause does not take the leader lock while its server does not
/// answer, because its timeline is unknown.
#[test]
fn a_silent_candidate_acquires_no_lock() {
    let asked = || {
        let asked = |script: &mut crate::tests::harness::TestWorld| {
            script.view.failover = Some(asks(None, Some("a")));
        };
        paused(Scenario::leaderless()).set(asked)
    };
    assert!(asked().cycle().did(Acquire), "it answers");
    let came = asked()
        .set(|script| script.pg.server = ServerStatus::Unresponsive("timed out".into()))
        .cycle();
    assert!(came.fired(Rule::NotRunning) && !came.did(Acquire), "{came:?}");
}

fn lost(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
        script.renew = Err(DcsError::NotOwner { holder: Some("b".into()) });
    })
}

fn primary(scene: Scenario) -> Scenario {
    scene.set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
        script.pg.role = Role::Primary;
        script.pg.is_primary = true;
    })
}

fn left_alone(came: &CycleOutcome) -> bool {
    let touches = like!(SetRole(Role::Demoted) | Cancel | Follow(_) | CallFailsafe(..));
    came.task.is_none() && !came.exit && !came.did(touches)
}

/// Proves INV-27: in any state of the lock, nothing is started, stopped or promoted, the guard is off, and
/// the status line gives the reason.
#[test]
fn postgres_is_left_alone_in_every_state_of_the_lock() {
    let table = vec![
        ("the leader", paused(Scenario::leader())),
        ("a replica", paused(Scenario::replica())),
        ("nobody leads", paused(Scenario::leaderless())),
        ("a primary that lost the lock", lost(paused(Scenario::leader()))),
        ("a primary beside another", paused(primary(Scenario::replica()))),
        ("a crashed leader", paused(Scenario::crashed_leader())),
        ("the lease ended, the store is silent", {
            paused(Scenario::leader()).later(60_000).set(|script| script.load = Err(unreachable()))
        }),
        ("a restart would be needed to follow", {
            paused(Scenario::replica()).set(|script| script.follow = FollowChange::Restart)
        }),
        ("a diverged replica", {
            paused(Scenario::replica())
                .remember(|loop_state| loop_state.rewind = RewindState::Needed)
        }),
    ];
    for (why, mut scene) in table {
        let came = scene.cycle();
        assert!(left_alone(&came), "{why}: {came:?}");
        assert!(
            came.line.starts_with("PAUSE: ") && !came.line.contains("PAUSE: PAUSE"),
            "{came:?}"
        );
        assert!(came.did(DisarmFence), "{why}: {came:?}");
        let last = came.done.only(like!(ArmFence | DisarmFence)).pop();
        assert_eq!(last, Some(DisarmFence), "{why}: never armed: {came:?}");
    }
}

/// The owner keeps the lock while it is a primary. A primary takes the lock if there is no leader and its
/// system identifier is the cluster's, or the cluster has none.
#[test]
fn the_owner_of_the_lock_in_pause() {
    assert!(!paused(Scenario::leader()).cycle().did(Release));
    let demoted_by_hand = paused(Scenario::leader()).set(|script| {
        script.pg.server = crate::tests::harness::standby(1000);
        script.pg.is_primary = false;
    });
    let mut demoted_by_hand = demoted_by_hand;
    assert!(demoted_by_hand.cycle().did(Release));
    let alone = |initialize: Option<&str>| {
        let initialize = initialize.map(str::to_owned);
        paused(primary(Scenario::leaderless()))
            .set(|script| script.view.initialize = initialize)
            .cycle()
    };
    assert!(alone(Some("7711467298858918990")).did(Acquire));
    for empty in [None, Some("")] {
        assert!(alone(empty).did(Acquire), "{empty:?}");
    }
    let foreign = alone(Some("1234567890123"));
    assert!(!foreign.did(Acquire) && foreign.fired(Rule::OtherCluster), "{foreign:?}");
    let standby = paused(Scenario::leaderless()).cycle();
    assert!(!standby.did(Acquire) && standby.fired(Rule::NoElectionInPause), "{standby:?}");
}

/// The primary that takes the lock again restores what is missing.
#[test]
fn deleted_records_are_written_again() {
    let mut scene = paused(Scenario::leader()).later(60_000).set(|script| {
        script.view = hathi_dcs::ClusterView::default();
        script.dynamic = Map::from_iter([("pause".to_owned(), json!(true))]);
    });
    assert!(scene.cycle().did(Acquire), "nobody leads any more");
    let mut scene = scene.set(|script| {
        script.view.leader = Some(Leader { name: "a".into(), version: Version(1) });
    });
    let came = scene.cycle();
    assert!(
        came.did(like!(WriteInitialize("7711467298858918990", _))) && came.did(WriteConfig),
        "{came:?}"
    );
    assert!(left_alone(&came), "{came:?}");
}

#[test]
fn a_standby_leader_in_pause() {
    let remote = |script: &mut crate::tests::harness::TestWorld| {
        script.settings.standby_cluster =
            Some(hathi_model::settings::RemotePrimary { conn_url: None });
        script.pg.server = crate::tests::harness::standby(1000);
        script.pg.is_primary = false;
        script.pg.role = Role::StandbyLeader;
    };
    let kept = paused(Scenario::leader()).set(remote).cycle();
    assert!(!kept.did(Release) && left_alone(&kept), "{kept:?}");
    let wiped =
        paused(Scenario::leaderless()).set(remote).set(|s| s.view.initialize = None).cycle();
    assert!(wiped.did(Acquire), "{wiped:?}");
}

/// A stopped server stays stopped, and its member releases the lock. Only a server that a requested failover
/// stopped is started again.
#[test]
fn a_stopped_server_stays_stopped() {
    let mut owner = paused(Scenario::crashed_leader());
    let came = owner.cycle();
    assert!(
        came.did(Release) && came.did(SetState(State::Stopped)) && came.task.is_none(),
        "{came:?}"
    );
    let stopped = || {
        paused(Scenario::replica()).set(|script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::ShutDown));
        })
    };
    assert!(left_alone(&stopped().cycle()));
    let came = stopped().remember(|loop_state| loop_state.set("pause/owes_restart", true)).cycle();
    assert!(matches!(came.task, Some(Task::Follow { .. })), "{came:?}");
    let leaderless = stopped()
        .remember(|loop_state| loop_state.set("pause/owes_restart", true))
        .set(|script| script.view.leader = None)
        .cycle();
    assert!(leaderless.task.is_none(), "not before there is a leader: {leaderless:?}");
}

/// A server that hangs keeps its state and the leader lock. Once its postmaster is gone, its state is
/// `stopped`, as with Patroni, and the lock is released.
#[test]
fn a_server_that_hangs_and_is_killed() {
    let mut scene = paused(Scenario::leader()).set(|script| {
        script.pg.server = ServerStatus::Unresponsive("frozen".into());
    });
    let came = scene.cycle();
    assert!(!came.did(Release) && !came.did(like!(SetState(_))) && came.task.is_none(), "{came:?}");
    let mut scene = scene.set(|script| {
        down(&mut script.pg);
        script.pg.state = State::Crashed;
    });
    let came = scene.cycle();
    assert!(
        came.did(SetState(State::Stopped)) && came.did(Release) && came.task.is_none(),
        "{came:?}"
    );
}

#[test]
fn data_of_another_cluster() {
    let empty = |script: &mut crate::tests::harness::TestWorld| {
        down(&mut script.pg);
        script.pg.data_dir = DataDirContent::Empty;
        script.pg.system_id = None;
    };
    let came = paused(Scenario::replica()).set(empty).cycle();
    assert!(left_alone(&came), "no clone: {came:?}");
    assert!(paused(Scenario::leader()).set(empty).cycle().did(Release));
    let foreign = |script: &mut crate::tests::harness::TestWorld| {
        script.pg.system_id = SystemId::parse("1234567890123");
    };
    let came = paused(Scenario::leader()).set(foreign).cycle();
    assert!(came.fired(Rule::OtherCluster) && came.did(Release) && left_alone(&came), "{came:?}");
    let came = paused(Scenario::replica()).set(foreign).cycle();
    assert!(came.fired(Rule::OtherCluster) && left_alone(&came), "{came:?}");
}

/// Only to a named candidate, and nothing scheduled.
#[test]
fn a_failover_in_pause_needs_a_name() {
    let with = |request: Stored<Failover>| {
        paused(Scenario::leader()).set(|script| script.view.failover = Some(request))
    };
    let mut scene = with(asks(Some("a"), Some("b")));
    let came = scene.cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::Graceful))), "{came:?}");
    assert!(scene.loop_state.get::<bool>("pause/owes_restart"), "it comes back as a replica");
    let came = with(asks(Some("a"), None)).cycle();
    assert!(left_alone(&came) && came.did(WriteFailover("{}")), "{came:?}");
    let mut later = asks(Some("a"), Some("b"));
    later.value.scheduled_at = chrono::DateTime::from_timestamp(1_800_000_000, 0).map(Into::into);
    let came = with(later).cycle();
    assert!(
        left_alone(&came) && !came.did(like!(WriteFailover(_))),
        "never due in pause: {came:?}"
    );
}

#[test]
fn the_named_candidate_is_promoted_in_pause() {
    let with = |scene: Scenario, request: Stored<Failover>| {
        paused(scene).set(|script| script.view.failover = Some(request))
    };
    let came = with(Scenario::leaderless(), asks(Some("b"), Some("a"))).cycle();
    assert!(came.did(Acquire), "{came:?}");
    assert!(
        came.did(WriteFailover(r#"{"member":"a"}"#)),
        "remembered until it is a primary: {came:?}"
    );
    assert!(came.task.as_ref().is_some_and(|task| task.kind() == TaskKind::Promote), "{came:?}");
    let tagged = with(Scenario::leaderless(), asks(Some("b"), Some("a")))
        .set(|script| script.settings.nofailover = true)
        .cycle();
    assert!(!tagged.did(Acquire), "{tagged:?}");
    let other = with(Scenario::leaderless(), asks(Some("b"), Some("c"))).cycle();
    assert!(!other.did(Acquire) && other.fired(Rule::RequestedCandidate), "{other:?}");
    let nobody = with(Scenario::leaderless(), asks(Some("b"), None)).cycle();
    assert!(!nobody.did(Acquire) && nobody.fired(Rule::RequestedCandidate), "{nobody:?}");
    let waits = with(primary(Scenario::leaderless()), asks(None, Some("c"))).cycle();
    assert!(!waits.did(Acquire), "a primary leaves it to the candidate: {waits:?}");
    let gone = with(primary(Scenario::leaderless()), asks(None, Some("x"))).cycle();
    assert!(gone.did(WriteFailover("{}")) && gone.did(Acquire), "who is not there: {gone:?}");
}

#[test]
fn an_unfinished_promotion_goes_on_in_pause() {
    let scene = || {
        paused(Scenario::leader()).set(|script| {
            script.pg.server = crate::tests::harness::standby(1000);
            script.pg.is_primary = false;
            script.pg.role = Role::Replica;
            script.view.failover = Some(asks(None, Some("a")));
        })
    };
    let came = scene().cycle();
    assert!(!came.did(Release) && came.fired(Rule::PromotionInPause), "{came:?}");
    assert!(came.task.is_some_and(|task| task.kind() == TaskKind::Promote));
}

/// With `from`, the members would be rewound to the copy after the pause.
#[test]
fn a_copy_that_is_named_in_a_pause_is_not_vouched_for() {
    for (timeline, has_from) in [(1, true), (2, false)] {
        let mut scene = paused(Scenario::leader()).set(|script| {
            script.pg.server = crate::tests::harness::standby(1000);
            if let ServerStatus::Standby(standby) = &mut script.pg.server {
                standby.timeline = Timeline(timeline);
            }
            script.pg.is_primary = false;
            script.pg.role = Role::Replica;
            script.view.failover = Some(asks(None, Some("a")));
        });
        let came = scene.cycle();
        assert!(came.did(like!(WriteStatus(json) if json.contains("reservation"))), "{came:?}");
        let vouches = came.did(like!(WriteStatus(json) if json.contains(r#""from":"#)));
        assert_eq!(vouches, has_from, "{came:?}");
        let (last, _) = scene.loop_state.view.as_ref().unwrap();
        assert!(last.status.reservation.is_some(), "a release of the lock would remove it");
        assert!(came.task.is_some_and(|task| task.kind() == TaskKind::Promote));
    }
}

/// Another upstream by a reload, the role of a parallel primary kept.
#[test]
fn following_in_pause() {
    let came =
        paused(Scenario::replica()).set(|script| script.follow = FollowChange::Reload).cycle();
    assert!(came.did(Follow(Some("b"))) && came.task.is_none(), "{came:?}");
    let beside =
        paused(primary(Scenario::replica())).set(|script| script.pg.role = Role::Replica).cycle();
    assert!(beside.did(SetRole(Role::Primary)) && beside.fired(Rule::Paused), "{beside:?}");
}

/// The callbacks hear of a promotion by hand when the member has the leader lock, and not before.
#[test]
fn a_promotion_by_hand_is_reported() {
    let abstains = Scenario::leaderless().set(|script| {
        script.view.failover = Some(asks(None, Some("b")));
    });
    for (why, scene, is_reported) in [
        ("it has the lock", Scenario::leader(), true),
        ("another member has the lock", Scenario::replica(), false),
        ("the lock is free for another member", abstains, false),
    ] {
        let mut scene = paused(primary(scene)).set(|script| script.pg.role = Role::Replica);
        let came = scene.cycle();
        assert!(came.did(SetRole(Role::Primary)), "{why}: {came:?}");
        assert_eq!(came.did(ReportRoleChange), is_reported, "{why}: {came:?}");
    }
    let came = paused(Scenario::leader()).cycle();
    assert!(came.did(ReportRoleChange), "the role is older than the lock: {came:?}");
}

/// The member record shows the pause.
#[test]
fn the_member_record_shows_the_pause() {
    let said = |came: &CycleOutcome| came.done.publishes(r#""pause":true"#);
    assert!(
        said(&paused(Scenario::leader()).cycle()) && said(&paused(Scenario::replica()).cycle())
    );
    assert!(!said(&Scenario::leader().cycle()));
}

/// The slot of a member that is gone stays in pause.
#[test]
fn slots_in_pause() {
    let scene = |pause: bool| {
        Scenario::leader()
            .set(|script| {
                script.settings.pause = pause;
                script.settings.use_slots = true;
                script.pg.slots = vec![hathi_model::slots::Slot {
                    name: "gone".into(),
                    ..hathi_model::slots::Slot::default()
                }];
            })
            .remember(|loop_state| {
                loop_state
                    .set("slots/last_wanted", serde_json::json!({ "gone": Millis(1_000_000) }));
                loop_state.set("slots/managed", ["gone"]);
            })
            .later(0)
    };
    let dropped = |scene: Scenario| {
        let scene = scene.later(1_800_001);
        scene.hold_lease();
        let mut scene = scene;
        scene.cycle().did(DropSlot("gone"))
    };
    assert!(dropped(scene(false)) && !dropped(scene(true)));
}

/// No task is cancelled because of the lock.
#[test]
fn tasks_go_on_in_pause() {
    let came = lost(paused(Scenario::leader()))
        .remember(|loop_state| {
            loop_state.task = Some(running_task("promote", TaskKind::Promote, Millis(0)));
        })
        .cycle();
    assert!(!came.did(Cancel) && came.line == "PAUSE: promote in progress", "{came:?}");
}

/// The first cycle after a pause confirms the lock, which arms the guard, and checks again what was known before.
#[test]
fn the_first_cycle_after_a_pause() {
    let mut scene = paused(Scenario::leader());
    scene.cycle();
    let mut scene = scene
        .set(|script| script.settings.pause = false)
        .remember(|loop_state| loop_state.rewind = RewindState::NotNeeded);
    let came = scene.cycle();
    assert!(came.fired(Rule::PauseEnded) && came.did(Renew) && came.did(ArmFence), "{came:?}");
    assert!(came.task.is_none() && !scene.loop_state.get::<bool>("pause/was_paused"), "{came:?}");
    let mut replica =
        paused(Scenario::replica()).set(|script| script.follow = FollowChange::Reload);
    replica.cycle();
    let replica = replica.remember(|loop_state| loop_state.rewind = RewindState::Failed);
    let mut replica = replica.set(|script| script.settings.pause = false);
    replica.cycle();
    assert_ne!(replica.loop_state.rewind, RewindState::Failed, "asked anew");
}

/// The end of a pause corrects what the pause left alone.
#[test]
fn a_resume_recovers() {
    let resumed = |mut scene: Scenario| {
        scene.cycle();
        scene.set(|script| script.settings.pause = false)
    };
    let came = resumed(paused(primary(Scenario::replica()))).cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::LostLock))), "{came:?}");
    let mut stopped = resumed(paused(Scenario::replica()).set(|script| {
        down(&mut script.pg);
        script.pg.state = State::Stopped;
        script.control = Some(control(ControlState::ShutDownInRecovery));
    }));
    assert!(matches!(stopped.cycle().task, Some(Task::Follow { .. })));
    let mut lost_lock = resumed(lost(paused(Scenario::leader())));
    let came = lost_lock.cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::LostLock))), "{came:?}");
    let mut foreign = resumed(
        paused(Scenario::replica())
            .set(|script| script.pg.system_id = SystemId::parse("1234567890123")),
    );
    assert!(foreign.cycle().exit, "foreign data end the agent again");
}

/// Proves INV-2: a server that was promoted in a pause is demoted after it, even if the server has not answered since.
#[test]
fn a_resume_demotes_a_silent_primary() {
    let resumed = |state: ControlState, has_standby_signal: bool| {
        let mut scene = paused(Scenario::replica()).set(|script| {
            script.pg.server = ServerStatus::Unresponsive("timed out".into());
            script.control.insert(control(state)).has_standby_signal = has_standby_signal;
        });
        assert_eq!(scene.cycle().task, None);
        scene.set(|script| script.settings.pause = false).cycle().task
    };
    assert_eq!(resumed(ControlState::InProduction, false), Some(Task::Demote(Demotion::LostLock)));
    let started_by_hand = resumed(ControlState::InCrashRecovery, false);
    assert_eq!(started_by_hand, Some(Task::Demote(Demotion::LostLock)));
    assert_eq!(resumed(ControlState::InArchiveRecovery, true), None);
    assert_eq!(resumed(ControlState::InProduction, true), None, "a new copy of a primary");
}

/// A leader that is cut off from the DCS has never read the request, and goes on without its lock.
#[test]
fn a_switchover_in_a_pause_makes_no_second_primary() {
    for (leader, is_primary, acquires) in
        [(Some("b"), true, false), (Some("b"), false, true), (None, true, true)]
    {
        let mut scene = Scenario::replica().set(|script| script.settings.pause = true);
        scene.cycle();
        let mut scene = scene.set(|script| {
            let value = Failover {
                leader: leader.map(Into::into),
                candidate: Some("a".into()),
                ..Failover::default()
            };
            script.view.failover = Some(Stored { value, version: Version(7) });
            script.view.leader = None;
            script.probes.entry("b").or_default().in_recovery = !is_primary;
        });
        let came = scene.cycle();
        assert_eq!(came.did(Acquire), acquires, "{leader:?}, {is_primary}: {came:?}");
    }
}
