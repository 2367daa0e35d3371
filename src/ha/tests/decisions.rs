//! Decisions of one cycle: data, start, leader, follower, requests, election, outage of the DCS, tasks and pause.

use crate::loop_state::rewind::RewindState;
use crate::tests::effect::*;
use crate::tests::harness::running_task;
use crate::tests::harness::{
    CycleOutcome, Scenario, TestWorld, control, down, member, replica_at, standby, unreachable,
};
use hathi_dcs::{
    DcsError, Expect, Failover, History, Leader, Lsn, MemberName, Millis, Role, State, Stored,
    SyncState, SystemId, Timeline, Version,
};
use hathi_model::effects::CloneMethod;
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::task::{Demotion, Task, TaskKind, TaskOutcome};
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd};
use serde_json::{Map, json};

fn held_by(name: &str) -> DcsError {
    DcsError::NotOwner { holder: Some(name.into()) }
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

fn starts(came: &CycleOutcome, kind: TaskKind) -> bool {
    came.task.as_ref().is_some_and(|task| task.kind() == kind)
}

#[test]
fn an_empty_data_directory() {
    let empty = || {
        Scenario::replica().set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Empty;
            script.pg.system_id = None;
            script.pg.role = Role::Uninitialized;
        })
    };
    let new = |scene: Scenario| {
        scene.set(|script| {
            script.view.leader = None;
            script.view.initialize = None;
            script.view.members.clear();
        })
    };
    let came = new(empty()).cycle();
    assert!(matches!(came.task, Some(Task::Bootstrap)), "{came:?}");
    assert!(came.did(WriteInitialize("", Expect::Absent)), "created only if absent");

    let came = new(empty())
        .set(|script| script.initialize = Err(DcsError::conflict("initialize")))
        .cycle();
    assert!(came.task.is_none(), "lost the race: {came:?}");
    assert!(new(empty()).set(|script| script.settings.nofailover = true).cycle().task.is_none());
    assert!(
        new(empty()).set(|script| script.settings.may_bootstrap = false).cycle().task.is_none()
    );
    let came = new(empty()).set(|script| script.view.initialize = Some(String::new())).cycle();
    assert!(came.task.is_none() && came.line.contains("waiting for leader to bootstrap"));

    // There is no leader, and a backup could supply the data.
    let with_backup = |initialize: Option<&str>, may_create: bool, configured: bool| {
        let initialize = initialize.map(str::to_owned);
        let scene = new(empty()).set(|script| {
            script.view.initialize = initialize;
            script.settings.may_bootstrap = may_create;
            script.settings.copies_without_leader = configured;
        });
        { scene }.cycle()
    };
    for (initialize, may_create, copies) in [
        (Some("7711467298858918990"), true, true),
        (Some("7711467298858918990"), false, true),
        (Some(""), false, false),
        (None, false, true),
    ] {
        let came = with_backup(initialize, may_create, true);
        let task = matches!(came.task, Some(Task::CloneWithoutLeader));
        assert_eq!(task, copies, "{initialize:?} {may_create}: {came:?}");
        assert!(with_backup(initialize, may_create, false).task.is_none());
    }
    assert!(matches!(with_backup(None, true, true).task, Some(Task::Bootstrap)));
    let (outcome, done) = empty().perform(Task::CloneWithoutLeader);
    assert_eq!(outcome, TaskOutcome::Done);
    let steps =
        [like!(CloneFrom("nobody", CloneMethod::WithoutLeader)), like!(StartStandby(None, _))];
    assert!(done.has_in_order(&steps), "{done:?}");

    let came = empty().cycle();
    let Some(Task::Clone { source, follow }) = &came.task else { panic!("{came:?}") };
    assert_eq!((source.name.as_str(), follow.name.as_str()), ("b", "b"));
    let offered = member(
        "c",
        r#"{"conn_url":"postgres://c:1/postgres","state":"running","tags":{"clonefrom":true}}"#,
    );
    let came = empty().set(|script| script.view.members[2] = offered).cycle();
    let Some(Task::Clone { source, follow }) = &came.task else { panic!("{came:?}") };
    assert_eq!((source.name.as_str(), follow.name.as_str()), ("c", "b"));
}

/// Proves INV-20.
#[test]
fn a_leader_without_data_releases_the_lock() {
    let came = Scenario::leader()
        .set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Empty;
            script.pg.system_id = None;
        })
        .cycle();
    assert!(came.did(Release) && came.task.is_none(), "{came:?}");
}

#[test]
fn the_data_must_belong_to_the_cluster() {
    let unreadable = Scenario::replica().set(|script| script.pg.system_id = None).cycle();
    assert!(unreadable.fired(Rule::UnreadableSystemId) && unreadable.task.is_none());
    let foreign = Scenario::replica()
        .set(|script| script.pg.system_id = SystemId::parse("1234567890123"))
        .cycle();
    assert!(foreign.fired(Rule::OtherCluster) && foreign.exit, "{foreign:?}");
    assert!(Scenario::replica().cycle().line.starts_with("no action"));
}

/// Only certain members may give the cluster its system identifier.
#[test]
fn a_cluster_without_identifier() {
    let unknown = |scene: Scenario| {
        scene
            .set(|script| {
                script.view.initialize = None;
                script.view.leader = None;
            })
            .remember(|loop_state| loop_state.has_joined = false)
    };
    let came = unknown(Scenario::replica()).cycle();
    assert!(came.exit && !came.did(like!(WriteInitialize(..))), "a standby refuses: {came:?}");
    let primary = Scenario::replica().set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
        script.pg.is_primary = true;
    });
    let came = unknown(primary).cycle();
    assert!(came.did(WriteInitialize("7711467298858918990", Expect::Absent)), "{came:?}");
}

#[test]
fn a_leader_restores_deleted_records() {
    let came = Scenario::leader()
        .set(|script| {
            script.view.initialize = None;
            script.dynamic = Map::from_iter([("ttl".to_owned(), json!(30))]);
        })
        .cycle();
    assert!(came.did(WriteInitialize("7711467298858918990", Expect::Absent)), "{came:?}");
    assert!(came.did(WriteConfig), "{came:?}");
    let healthy = Scenario::leader().cycle();
    assert!(!healthy.did(like!(WriteInitialize(..))) && !healthy.did(WriteConfig));
    assert!(
        !Scenario::replica()
            .set(|script| script.view.initialize = None)
            .cycle()
            .did(like!(WriteInitialize(..)))
    );
}

#[test]
fn a_changed_configuration_is_applied_once() {
    let mut scene = Scenario::replica().set(|script| {
        let value = Map::from_iter([("ttl".to_owned(), json!(40))]);
        script.view.config = Some(Stored { value: value.into(), version: Version(3) });
    });
    assert!(scene.cycle().did(ApplyConfig));
    assert!(!scene.cycle().did(ApplyConfig));
    let mut bad = Scenario::replica().set(|script| {
        let value = Map::from_iter([("bad".to_owned(), json!(1))]);
        script.view.config = Some(Stored { value: value.into(), version: Version(3) });
    });
    assert!(bad.cycle().fired(Rule::ConfigRejected));
    assert!(!bad.cycle().did(ApplyConfig), "said once");
}

#[test]
fn a_crashed_primary_starts_in_place() {
    let came = Scenario::crashed_leader().cycle();
    assert!(came.did(SetState(State::Crashed)) && came.did(Renew), "{came:?}");
    assert!(matches!(came.task, Some(Task::StartAsPrimary { .. })), "{came:?}");
    for (why, scene) in [
        ("not the lock any more", Scenario::crashed_leader().set(|s| s.renew = Err(held_by("b")))),
        (
            "a standby",
            Scenario::crashed_leader().set(|s| {
                s.control = Some(hathi_model::observation::ControlData {
                    has_standby_signal: true,
                    ..control(ControlState::InProduction)
                });
            }),
        ),
        ("was a replica", Scenario::crashed_leader().set(|s| s.pg.role = Role::Replica)),
        ("was stopped by us", Scenario::crashed_leader().set(|s| s.pg.state = State::Stopped)),
    ] {
        let mut scene = scene;
        let came = scene.cycle();
        assert!(!matches!(came.task, Some(Task::StartAsPrimary { .. })), "{why}: {came:?}");
    }
}

/// True if the scripts heard that this server is no leader any more before another one could become leader.
fn told_first(done: &[Effect]) -> bool {
    done.has_in_order(&[like!(ReportDemotion), like!(Release)])
}

/// Proves INV-23.
#[test]
fn a_crashed_primary_fails_over_at_once_if_configured() {
    let impatient = |scene: Scenario| scene.set(|script| script.settings.primary_start_timeout = 0);
    let came = impatient(Scenario::crashed_leader()).cycle();
    assert!(came.fired(Rule::FailoverAfterCrash) && told_first(&came.done), "{came:?}");
    let alone = impatient(Scenario::crashed_leader()).set(|script| script.probes.clear()).cycle();
    assert!(!alone.did(Release), "nobody can take over: {alone:?}");
}

/// A member that released the leader lock does not return before the others had their election. It waits no
/// longer than that, and returns at once behind a new leader.
#[test]
fn the_lock_is_left_to_other_members() {
    let gave_up = || {
        let mut scene = Scenario::crashed_leader().set(|s| s.settings.primary_start_timeout = 0);
        assert!(scene.cycle().did(Release));
        scene.set(|script| script.view.leader = None)
    };
    let mut waits = gave_up();
    let came = waits.cycle();
    assert!(came.fired(Rule::YieldsToOthers) && came.task.is_none(), "{came:?}");
    let came = waits.set(|script| script.now = script.now.plus(2_000)).cycle();
    assert_eq!(came.task, Some(Task::SingleUser), "{came:?}");
    let leader = hathi_dcs::Leader { name: "b".into(), version: hathi_dcs::Version(2) };
    let came = gave_up().set(|script| script.view.leader = Some(leader)).cycle();
    assert!(came.task.is_some(), "a new leader ends the wait: {came:?}");
}

/// A restored backup gets no crash recovery, on any version.
#[test]
fn crash_recovery_without_clients_once() {
    let crashed = || {
        Scenario::replica().set(|script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::InProduction));
        })
    };
    let mut scene = crashed();
    assert!(matches!(scene.cycle().task, Some(Task::SingleUser)));
    assert!(!matches!(scene.cycle().task, Some(Task::SingleUser)), "once per outage");
    let no_use = crashed().set(|script| script.pg.can_rewind = false).cycle();
    assert!(!starts(&no_use, TaskKind::SingleUser), "a leader is there, and no rewind: {no_use:?}");
    let restored = crashed()
        .set(|script| {
            let backup = control(ControlState::InProduction);
            script.control =
                Some(hathi_model::observation::ControlData { has_backup_label: true, ..backup });
        })
        .cycle();
    assert!(!starts(&restored, TaskKind::SingleUser));
}

#[test]
fn a_stopped_owner_of_the_lock_starts_as_a_standby_first() {
    let came = Scenario::crashed_leader()
        .set(|script| {
            script.pg.state = State::Stopped;
            script.control = Some(control(ControlState::ShutDown));
        })
        .cycle();
    let expected = Some(Task::Follow { upstream: None, restart: false });
    assert_eq!(came.task, expected, "{came:?}");
}

#[test]
fn a_dead_replica_is_started_behind_the_leader() {
    let came = Scenario::replica().set(|script| down(&mut script.pg)).cycle();
    let Some(Task::Follow { upstream: Some(up), restart: false }) = &came.task else {
        panic!("{came:?}")
    };
    assert_eq!(up.name.as_str(), "b");
    let came = Scenario::leaderless().set(|script| down(&mut script.pg)).cycle();
    assert_eq!(came.task, Some(Task::Follow { upstream: None, restart: false }), "{came:?}");
}

fn diverged(scene: Scenario) -> Scenario {
    scene.set(|script| {
        down(&mut script.pg);
        script.pg.state = State::Stopped;
        script.control = Some(control(ControlState::ShutDown));
        script.view.members[1].data.timeline = Some(Timeline(2));
        script.local_end = Some(LocalEnd {
            timeline: Timeline(1),
            lsn: Lsn(500),
            was_primary: true,
            checkpoint_end: None,
        });
        script.source = Ok(SourceHistory {
            in_recovery: false,
            timeline: Timeline(2),
            ends: vec![TimelineEnd {
                timeline: Timeline(1),
                switch_lsn: Lsn(400),
                reason: String::new(),
                at: None,
            }],
            checkpoint_timeline: None,
            oldest: None,
            position: None,
            rewind_login_error: None,
        });
    })
}

/// Proves INV-30.
#[test]
fn a_diverged_data_directory_is_rewound_before_it_starts() {
    let came = diverged(Scenario::replica()).cycle();
    assert!(matches!(came.task, Some(Task::Rewind { stop_first: false, .. })), "{came:?}");
    let early = diverged(Scenario::replica())
        .set(|script| script.view.members[1].data.checkpoint_after_promote = Some(false))
        .cycle();
    assert!(early.task.is_none() && early.fired(Rule::AwaitsCheckpoint), "{early:?}");
    let removed = diverged(Scenario::replica())
        .set(|script| {
            script.pg.can_rewind = false;
            script.settings.remove_data_directory_on_diverged_timelines = true;
        })
        .cycle();
    assert!(matches!(removed.task, Some(Task::Reinitialize { .. })), "{removed:?}");
    let standby_leader = diverged(Scenario::replica())
        .set(|script| {
            if let Ok(source) = &mut script.source {
                source.in_recovery = true;
            }
        })
        .cycle();
    assert!(!starts(&standby_leader, TaskKind::Rewind), "not against a node in recovery");
}

/// A script that manages an address for this primary runs at its end, even if the leader lock is gone already.
#[test]
fn a_failed_start_is_judged() {
    let owner = Scenario::crashed_leader()
        .remember(|loop_state| loop_state.recovery.is_start_pending = true)
        .cycle();
    assert!(told_first(&owner.done) && owner.did(SetRole(Role::Demoted)), "{owner:?}");
    let other = Scenario::replica()
        .set(|script| down(&mut script.pg))
        .remember(|loop_state| loop_state.recovery.is_start_pending = true)
        .cycle();
    assert!(!other.did(Release) && other.task.is_none(), "{other:?}");
    assert!(other.did(ReportDemotion), "{other:?}");
}

#[test]
fn a_server_that_starts() {
    let starting = |scene: Scenario| {
        scene.set(|script| {
            script.pg.state = State::Starting;
            script.pg.server = ServerStatus::Starting;
            script.pg.state_since = script.now;
        })
    };
    let waits = starting(Scenario::leader()).cycle();
    assert!(waits.task.is_none() && waits.line.contains("seconds until timeout"), "{waits:?}");
    let standby = starting(Scenario::replica()).cycle();
    assert!(standby.task.is_none(), "{standby:?}");
    let late = |scene: Scenario| scene.set(|script| script.pg.state_since = Millis(0));
    let too_long = late(starting(Scenario::leader())).cycle();
    assert_eq!(too_long.task, Some(Task::Demote(Demotion::Immediate)), "{too_long:?}");
    let alone = late(starting(Scenario::leader())).set(|script| script.probes.clear()).cycle();
    assert!(alone.task.is_none(), "nobody to fail over to: {alone:?}");
    let lost = starting(Scenario::leader())
        .set(|script| {
            script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
            script.renew = Err(held_by("b"));
        })
        .cycle();
    assert_eq!(lost.task, Some(Task::Demote(Demotion::LostLock)), "{lost:?}");
    let asked = starting(Scenario::leader())
        .set(|script| script.view.failover = Some(asks(Some("a"), None)))
        .cycle();
    assert_eq!(asked.task, Some(Task::Demote(Demotion::Graceful)), "{asked:?}");
}

#[test]
fn a_leader_with_nothing_to_do() {
    let came = Scenario::leader().cycle();
    assert_eq!(came.line, "no action. I am (a), the leader with the lock");
    assert!(
        came.task.is_none()
            && came.did(WriteStatus(r#"{"optime":1000}"#))
            && came.did(like!(WriteMember(_)))
    );
    let mute = Scenario::leader()
        .set(|script| script.pg.server = ServerStatus::Unresponsive("stuck".into()))
        .cycle();
    assert!(
        mute.task.is_none() && !mute.did(like!(WriteStatus(_))),
        "no position, no status: {mute:?}"
    );
}

#[test]
fn a_primary_that_does_not_answer_is_not_demoted() {
    let came = Scenario::leader()
        .set(|script| script.pg.server = ServerStatus::Unresponsive("stuck".into()))
        .cycle();
    assert!(came.task.is_none() && came.fired(Rule::Unresponsive), "{came:?}");
}

/// Proves INV-31.
#[test]
fn a_lock_that_looks_lost_is_asked_for_once() {
    let elsewhere = |scene: Scenario| {
        scene.set(|script| {
            script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
        })
    };
    let lost = elsewhere(Scenario::leader()).set(|script| script.renew = Err(held_by("b"))).cycle();
    assert_eq!(lost.task, Some(Task::Demote(Demotion::LostLock)), "{lost:?}");
    let silent =
        elsewhere(Scenario::leader()).set(|script| script.renew = Err(unreachable())).cycle();
    assert!(silent.task.is_none(), "no answer is no loss: {silent:?}");
    let vanished = Scenario::leader().set(|script| script.view.leader = None).cycle();
    assert!(vanished.did(Renew) && vanished.task.is_none(), "taken back: {vanished:?}");
    let standby = elsewhere(Scenario::leader())
        .set(|script| {
            script.renew = Err(held_by("b"));
            script.pg.is_primary = false;
            script.pg.server = standby(1000);
        })
        .cycle();
    assert!(standby.task.is_none(), "not promoted: {standby:?}");
}

#[test]
fn a_primary_without_the_lock_stops() {
    let came = Scenario::replica()
        .set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
            script.pg.is_primary = true;
        })
        .cycle();
    assert_eq!(came.task, Some(Task::Demote(Demotion::LostLock)), "{came:?}");
}

/// Another upstream needs a reload or a restart, and the same one needs nothing.
#[test]
fn a_replica_follows_the_leader() {
    for (change, done, task) in [
        (FollowChange::Nothing, None, None),
        (FollowChange::Reload, Some(Follow(Some("b"))), None),
        (FollowChange::Restart, None, Some(TaskKind::Follow)),
    ] {
        let came = Scenario::replica().set(|script| script.follow = change).cycle();
        assert_eq!(came.done.iter().any(|it| Some(*it) == done), done.is_some(), "{came:?}");
        assert_eq!(came.task.as_ref().map(Task::kind), task, "{change:?}: {came:?}");
    }
    let chosen = Scenario::replica()
        .set(|script| {
            script.follow = FollowChange::Reload;
            script.settings.replicatefrom = Some("c".into());
        })
        .cycle();
    assert!(chosen.did(Follow(Some("c"))), "{chosen:?}");
}

/// A standby is observed again soon, not after `loop_wait`, until it streams from its new upstream. In the
/// cycle of the change it still shows the old stream.
#[test]
fn a_standby_is_observed_until_it_streams() {
    for (change, streaming, again) in [
        (FollowChange::Nothing, true, None),
        (FollowChange::Nothing, false, Some(500)),
        (FollowChange::Reload, false, Some(500)),
        (FollowChange::Reload, true, Some(500)),
    ] {
        let mut scene = Scenario::replica().set(|script| {
            script.follow = change;
            if let ServerStatus::Standby(standby) = &mut script.pg.server {
                standby.streaming = streaming;
            }
        });
        let now = scene.now();
        let came = scene.cycle();
        let soon = came.again_at.map(|at| at.since(now));
        assert_eq!(soon, again, "{change:?}, streaming {streaming}: {came:?}");
    }
    // A setting that another tool overrides is not set twice a second.
    let mut scene = Scenario::replica().set(|script| script.follow = FollowChange::Reload);
    assert!(scene.cycle().again_at.is_some());
    let came = scene.cycle();
    assert!(came.did(Follow(Some("b"))) && came.again_at.is_none(), "{came:?}");
    let mut scene = scene.set(|script| script.settings.replicatefrom = Some("c".into()));
    let came = scene.cycle();
    assert!(came.did(Follow(Some("c"))) && came.again_at.is_some(), "another one: {came:?}");
}

#[test]
fn an_operators_request_on_the_leader() {
    let asked = |request| Scenario::leader().set(|script| script.view.failover = Some(request));
    let graceful = Some(Task::Demote(Demotion::Graceful));
    assert_eq!(asked(asks(Some("a"), Some("b"))).cycle().task, graceful);
    assert_eq!(asked(asks(Some("a"), None)).cycle().task, graceful);
    assert_eq!(asked(asks(None, Some("c"))).cycle().task, graceful);
    for (why, request) in [
        ("another leader is named", asks(Some("c"), Some("b"))),
        ("I am the candidate", asks(None, Some("a"))),
    ] {
        let came = asked(request).cycle();
        assert!(came.task.is_none() && came.did(WriteFailover("{}")), "{why}: {came:?}");
    }
    let nobody = asked(asks(Some("a"), Some("b"))).set(|script| script.probes.clear()).cycle();
    assert!(nobody.task.is_none() && nobody.did(WriteFailover("{}")), "{nobody:?}");
    let lags = asked(asks(Some("a"), Some("b")))
        .set(|script| {
            script.settings.maximum_lag_on_failover = 10;
            script.probes.insert("b", replica_at(900));
        })
        .cycle();
    assert!(lags.task.is_none() && lags.did(WriteFailover("{}")), "{lags:?}");
}

#[test]
fn a_scheduled_switchover_waits_for_its_moment() {
    let at = |seconds: i64| {
        let mut request = asks(Some("a"), Some("b"));
        request.value.scheduled_at = chrono::DateTime::from_timestamp(1_800_000_000 + seconds, 0)
            .map(|at| at.fixed_offset());
        Scenario::leader().set(|script| script.view.failover = Some(request)).cycle()
    };
    let early = at(100);
    assert!(early.task.is_none() && !early.did(like!(WriteFailover(_))), "{early:?}");
    assert_eq!(at(-1).task, Some(Task::Demote(Demotion::Graceful)));
    let stale = at(-16);
    assert!(stale.task.is_none() && stale.did(WriteFailover("{}")), "{stale:?}");
}

/// Proves INV-3.
#[test]
fn the_healthiest_member_acquires_the_lock_and_promotes() {
    let won = Scenario::leaderless().cycle();
    assert!(won.did(Acquire) && matches!(won.task, Some(Task::Promote)), "{won:?}");
    assert!(won.did(ArmFence), "the guard knows the lease before the promotion: {won:?}");
    let beaten = Scenario::leaderless().set(|script| script.acquire = Err(held_by("c"))).cycle();
    assert!(beaten.task.is_none() && beaten.fired(Rule::RaceLost), "{beaten:?}");
    let unknown = Scenario::leaderless().set(|script| script.acquire = Err(unreachable())).cycle();
    assert!(unknown.task.is_none(), "an unknown outcome promotes nobody: {unknown:?}");
    let asked = Scenario::leaderless()
        .set(|script| script.view.failover = Some(asks(Some("b"), Some("a"))))
        .cycle();
    assert!(asked.did(WriteFailover("{}")), "the winner empties the request: {asked:?}");
}

#[test]
fn a_less_healthy_member_leaves_the_lock() {
    let ahead = replica_at(2000);
    let alive = PeerStatus { in_recovery: false, ..replica_at(1) };
    let old_primary = |scene: Scenario| {
        scene.set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
            script.pg.is_primary = true;
            script.view.history = History::parse("[[1,1,\"\"]]");
        })
    };
    for (why, rule, scene) in [
        (
            "released a moment ago",
            Rule::Abstaining,
            Scenario::leaderless().remember(|loop_state| {
                loop_state.set("election/released_at", Some(Millis(999_999)))
            }),
        ),
        (
            "does not answer",
            Rule::NotRunning,
            Scenario::leaderless()
                .set(|script| script.pg.server = ServerStatus::Unresponsive("stuck".into())),
        ),
        (
            "nofailover",
            Rule::Nofailover,
            Scenario::leaderless().set(|s| s.settings.nofailover = true),
        ),
        (
            "no guard",
            Rule::CannotFence,
            Scenario::leaderless().set(|s| s.broken_fence = Some("gone".into())),
        ),
        (
            "not synchronous",
            Rule::NotSynchronous,
            Scenario::leaderless().set(|script| {
                let value = SyncState {
                    leader: Some("b".into()),
                    voters: vec!["c".into()],
                    ..SyncState::default()
                };
                script.view.sync = Some(Stored { value, version: Version(1) });
                script.settings.synchronous.mode = hathi_model::settings::SynchronousMode::Priority;
            }),
        ),
        (
            "behind a peer",
            Rule::PeerIsAhead,
            Scenario::leaderless().set(|s| {
                s.probes.insert("c", ahead);
            }),
        ),
        (
            "a primary lives",
            Rule::PeerIsPrimary,
            Scenario::leaderless().set(|s| {
                s.probes.insert("c", alive);
            }),
        ),
        (
            "lags",
            Rule::Lags,
            Scenario::leaderless().set(|script| script.view.status.optime = Lsn(10_000_000)),
        ),
        ("stale primary", Rule::StalePrimary, old_primary(Scenario::leaderless())),
    ] {
        let mut scene = scene;
        let came = scene.cycle();
        assert!(came.fired(rule) && !came.did(Acquire), "{why}: {came:?}");
        assert!(!matches!(came.task, Some(Task::Promote)), "{why}: {came:?}");
    }
    let stale = old_primary(Scenario::leaderless()).cycle();
    assert_eq!(stale.task, Some(Task::Demote(Demotion::LostLock)), "{stale:?}");
}

/// A former primary still sends WAL to two standbys. Each reads its own position before the other one answers. The
/// member compares its position again, by what it has at that moment. One that is really behind does not lead, and
/// neither does one of a lower priority with the same WAL.
#[test]
fn positions_are_compared_at_the_same_moment() {
    let race = |arrives: fn(&mut TestWorld), change: fn(&mut TestWorld)| {
        let scene = Scenario::leaderless().meanwhile(like!(ProbePeers), arrives).set(|script| {
            script.probes.insert("c", replica_at(1_500));
        });
        scene.set(change).cycle()
    };
    let as_it_is = |_: &mut TestWorld| {};
    let equal = race(|script| script.pg.server = standby(1_500), as_it_is);
    assert!(equal.did(Acquire), "{equal:?}");
    let ahead = race(|script| script.pg.server = standby(9_000), as_it_is);
    assert!(ahead.did(Acquire), "{ahead:?}");
    let behind = race(|script| script.pg.server = standby(1_499), as_it_is);
    assert!(!behind.did(Acquire) && behind.fired(Rule::PeerIsAhead), "{behind:?}");
    let other_timeline = |script: &mut TestWorld| {
        if let ServerStatus::Standby(standby) = &mut script.pg.server {
            (standby.timeline, standby.received) = (Timeline(2), Some(Lsn(9_000)));
        }
    };
    let other_timeline = race(other_timeline, as_it_is);
    assert!(!other_timeline.did(Acquire), "{other_timeline:?}");
    let preferred = |script: &mut TestWorld| {
        let c = PeerStatus { failover_priority: 2, ..replica_at(1_500) };
        script.probes.insert("c", c);
    };
    let preferred = race(|script| script.pg.server = standby(9_000), preferred);
    assert!(!preferred.did(Acquire), "c may have as much by now: {preferred:?}");
    // In a synchronous cluster c may confirm further commits to the former primary.
    let synchronous = |script: &mut TestWorld| {
        let voters = vec!["a".into(), "c".into()];
        let value = SyncState { leader: Some("b".into()), voters, ..SyncState::default() };
        script.view.sync = Some(Stored { value, version: Version(1) });
        script.settings.synchronous.mode = hathi_model::settings::SynchronousMode::Priority;
    };
    let synchronous = race(|script| script.pg.server = standby(9_000), synchronous);
    assert!(!synchronous.did(Acquire), "{synchronous:?}");
}

/// Proves INV-14: a primary without the leader lock finds the lock free. Before it takes the lock, it asks
/// the members whether there is another leader. An etcd leader that was frozen ends all
/// leases when it wakes up, the new leader's among them.
#[test]
fn a_primary_asks_before_it_acquires_a_free_lock() {
    let primary = || {
        Scenario::leaderless().set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
            script.pg.is_primary = true;
        })
    };
    assert!(primary().cycle().did(Acquire), "nobody else leads");
    let alone = primary().set(|script| script.probes.clear());
    assert!({ alone }.cycle().did(Acquire), "nobody answers");
    let answers = |answer: PeerStatus| {
        primary().set(|script| {
            script.probes.insert("c", answer);
        })
    };
    let mut streams = answers(replica_at(2000)).meanwhile(like!(ProbePeers), |script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(2000) };
    });
    assert!(streams.cycle().did(Acquire), "what was streamed since it was looked at");
    let leads = PeerStatus { in_recovery: false, timeline: Some(Timeline(2)), ..replica_at(1) };
    let follows = PeerStatus { timeline: Some(Timeline(2)), ..replica_at(1) };
    for (why, answer) in [
        ("another leads", leads),
        ("others follow another", follows),
        ("it has lost WAL", replica_at(2000)),
    ] {
        let came = answers(answer).cycle();
        assert!(came.fired(Rule::StalePrimary) && !came.did(Acquire), "{why}: {came:?}");
        assert_eq!(came.task, Some(Task::Demote(Demotion::LostLock)), "{why}: {came:?}");
    }
}

#[test]
fn the_race_after_an_operators_request() {
    let asked = |request| Scenario::leaderless().set(|script| script.view.failover = Some(request));
    assert!(asked(asks(Some("b"), Some("a"))).cycle().did(Acquire), "I am the candidate");
    for request in [asks(Some("b"), Some("a")), asks(None, Some("a")), asks(Some("b"), None)] {
        let leads = PeerStatus { in_recovery: false, ..replica_at(1) };
        let mut scene = asked(request).set(|script| {
            script.probes.insert("b", leads);
        });
        let alive = scene.cycle();
        assert!(
            !alive.did(Acquire) && alive.fired(Rule::PeerIsPrimary),
            "the store let go: {alive:?}"
        );
    }
    let other = asked(asks(Some("b"), Some("c"))).cycle();
    assert!(
        !other.did(Acquire) && other.fired(Rule::RequestedCandidate),
        "the candidate lives: {other:?}"
    );
    let dead = asked(asks(Some("b"), Some("c"))).set(|script| {
        script.probes.remove("c");
    });
    let mut dead = dead;
    assert!(dead.cycle().did(Acquire), "the candidate is gone");
    let stopped = asked(asks(Some("a"), None)).cycle();
    assert!(!stopped.did(Acquire), "I was asked to stop, and others can lead: {stopped:?}");
    let last = asked(asks(Some("a"), None)).set(|script| script.probes.clear());
    let mut last = last;
    assert!(last.cycle().did(Acquire), "nobody else is left");
}

/// A candidate that a rule keeps from the leader lock for good deletes the request. Patroni members would
/// wait for it for ever, because it answers.
#[test]
fn an_ineligible_candidate_deletes_the_request() {
    let old = || {
        Scenario::leaderless().set(|script| {
            script.settings.check_timeline = true;
            script.view.history = History::parse(r#"[[1,100,""],[2,200,""]]"#);
            script.view.failover = Some(asks(None, Some("a")));
        })
    };
    let outside = || {
        Scenario::leaderless().set(|script| {
            script.settings.failsafe_mode = true;
            script.view.failsafe = hathi_dcs::Failsafe::parse(r#"{"b":"http://b:8008/patroni"}"#);
            script.view.failover = Some(asks(Some("b"), Some("a")));
        })
    };
    let unfit = |change: fn(&mut crate::tests::harness::TestWorld)| {
        Scenario::leaderless().set(change).set(|script| {
            script.view.failover = Some(asks(Some("b"), Some("a")));
        })
    };
    for (why, rule, mut scene) in [
        ("behind", Rule::OldTimeline, old()),
        ("not in /failsafe", Rule::OutsideFailsafe, outside()),
        ("tagged since", Rule::Nofailover, unfit(|script| script.settings.nofailover = true)),
        ("no guard", Rule::CannotFence, unfit(|script| script.broken_fence = Some("gone".into()))),
        (
            "no watchdog",
            Rule::CannotFence,
            unfit(|script| script.bad_watchdog = Some("gone".into())),
        ),
        (
            "a dead disk",
            Rule::DiskUnresponsive,
            unfit(|script| {
                (script.settings.primary_disk_timeout_ms, script.pg.disk_stalls_ms) = (9, 10)
            }),
        ),
    ] {
        let came = scene.cycle();
        assert!(came.fired(rule) && !came.did(Acquire), "{why}: {came:?}");
        assert!(came.did(WriteFailover("{}")), "{why}: {came:?}");
    }
    let later = || {
        outside().set(|script| {
            let at = chrono::DateTime::from_timestamp_millis(crate::tests::harness::WALL + 60_000);
            let request = &mut script.view.failover.as_mut().unwrap().value;
            request.scheduled_at = at.map(|at| at.fixed_offset());
        })
    };
    for (why, mut scene) in [
        ("another's", old().set(|script| script.view.failover = Some(asks(None, Some("c"))))),
        ("not due", later()),
        ("paused", old().set(|script| script.settings.pause = true)),
        (
            "it waits",
            old().set(|script| script.pg.server = ServerStatus::Unresponsive("frozen".into())),
        ),
    ] {
        let came = scene.cycle();
        assert!(!came.did(like!(WriteFailover(_))) && !came.did(Acquire), "{why}: {came:?}");
    }
}

/// A named candidate that answers and does not take the leader lock, for whatever reason, is waited for no
/// longer than a ttl, by the old leader and by the others.
#[test]
fn an_absent_candidate_is_awaited_for_a_ttl() {
    for leader in ["a", "b"] {
        let mut scene = Scenario::leaderless()
            .set(|script| script.view.failover = Some(asks(Some(leader), Some("c"))));
        for (later, takes) in [(0, false), (29_000, false), (2_000, true)] {
            scene = scene.later(later);
            let came = scene.cycle();
            assert!(came.fired(Rule::RequestedCandidate), "{came:?}");
            assert_eq!(came.did(Acquire), takes, "{leader} after {later} more: {came:?}");
        }
    }
}

#[test]
fn a_replica_keeps_streaming_without_a_leader() {
    let mut scene = Scenario::leaderless().set(|script| {
        script.probes.insert("c", replica_at(2000));
        script.follow = FollowChange::Reload;
    });
    assert!(!scene.cycle().did(like!(Follow(_))));
}

#[test]
fn a_dcs_outage() {
    let silent = |scene: Scenario| {
        scene.set(|script| {
            script.load = Err(unreachable());
            script.renew = Err(unreachable());
        })
    };
    let healthy = silent(Scenario::leader()).cycle();
    assert!(healthy.task.is_none(), "the lease lives: {healthy:?}");
    for (role, disarms) in [(Role::Replica, true), (Role::Promoted, false)] {
        let mut elected = silent(Scenario::leader()).set(|script| {
            (script.pg.server, script.pg.is_primary, script.pg.role) = (standby(1000), false, role);
        });
        assert_eq!(elected.cycle().did(WatchdogOff), disarms, "{role:?}");
    }
    // With a ttl of 30 s the lease is trusted for 28.5 s, and the last sixth of the ttl (5 s) is for
    // stopping.
    let before = silent(Scenario::leader().later(23_400)).cycle();
    assert!(before.task.is_none(), "{before:?}");
    let due = silent(Scenario::leader().later(23_600)).cycle();
    assert!(matches!(due.task, Some(Task::Demote(Demotion::Offline { .. }))), "{due:?}");
    let over = silent(Scenario::leader().later(40_000)).cycle();
    assert!(matches!(over.task, Some(Task::Demote(Demotion::Offline { until: None }))));
    assert!(silent(Scenario::replica()).cycle().task.is_none());
    assert!(silent(Scenario::crashed_leader()).cycle().task.is_none());
    let paused = silent(Scenario::leader().later(40_000)).set(|s| s.settings.pause = true).cycle();
    assert!(paused.task.is_none(), "in pause nothing happens: {paused:?}");
}

/// A promotion that takes too long may still succeed. So the server is stopped when the lease ends or another
/// member leads, as a primary is.
#[test]
fn a_requested_promotion_is_not_left_alone() {
    let promotes = |scene: Scenario| {
        scene.set(|script| {
            script.pg.server = standby(1_000);
            script.pg.role = Role::Promoted;
            script.pg.is_primary = false;
        })
    };
    let silent = |scene: Scenario| {
        promotes(scene).set(|script| {
            script.load = Err(unreachable());
            script.renew = Err(unreachable());
        })
    };
    let early = silent(Scenario::leader()).cycle();
    assert!(early.task.is_none(), "{early:?}");
    let due = silent(Scenario::leader().later(23_600)).cycle();
    assert!(matches!(due.task, Some(Task::Demote(Demotion::Offline { .. }))), "{due:?}");
    let beaten = promotes(Scenario::replica()).cycle();
    assert_eq!(beaten.task, Some(Task::Demote(Demotion::LostLock)), "{beaten:?}");
}

/// A stalled keeper does not cost a healthy leader its lease. The cycle renews it before the demotion would begin.
#[test]
fn the_cycle_renews_when_the_keeper_does_not() {
    let mut early = Scenario::leader().later(20_000);
    assert!(!early.cycle().fired(Rule::LeaseDeadline), "the keeper's work");
    let mut late = Scenario::leader().later(24_000);
    let came = late.cycle();
    assert!(came.task.is_none() && came.fired(Rule::LeaseDeadline), "{came:?}");
    assert_eq!(late.lease_left(), Some(28_500));
    let lost =
        Scenario::leader().later(24_000).set(|script| script.renew = Err(held_by("b"))).cycle();
    assert!(matches!(lost.task, Some(Task::Demote(Demotion::LostLock))), "{lost:?}");
}

/// Proves INV-8, INV-17: a member may win by old answers, because it or the DCS was frozen before it
/// requested the leader lock. It releases the lock if there was another leader meanwhile.
#[test]
fn a_winner_by_old_answers_releases_the_lock() {
    let with_key = |raced: fn(&mut hathi_dcs::ClusterView)| {
        let mut scene = Scenario::leader().set(|script| {
            script.pg.server = standby(1000);
            script.pg.is_primary = false;
            script.pg.role = Role::Replica;
        });
        let mut view = scene.view();
        raced(&mut view);
        scene = scene.remember(|loop_state| loop_state.set("election/race_view", view));
        scene.cycle()
    };
    let same = with_key(|_| {});
    assert!(starts(&same, TaskKind::Promote), "{same:?}");
    let changes: [fn(&mut hathi_dcs::ClusterView); 2] = [
        |view| view.status.optime = Lsn(1),
        |view| view.history = History::parse(r#"[[1,100,"no target","2026-01-01T00:00:00","c"]]"#),
    ];
    for raced in changes {
        let led = with_key(raced);
        assert!(led.task.is_none() && led.did(Release), "{led:?}");
    }
}

/// In a switchover no member waits for a candidate that `/sync` keeps from the election.
#[test]
fn an_ineligible_candidate_is_not_awaited() {
    let asked = |names: &str| {
        let record =
            SyncState::parse(&format!(r#"{{"leader":"a","quorum":0,"sync_standby":{names}}}"#));
        Scenario::leaderless().set(|script| {
            script.settings.synchronous.mode = hathi_model::settings::SynchronousMode::Priority;
            script.view.sync = Some(Stored { value: record, version: Version(3) });
            script.view.failover = Some(asks(Some("a"), Some("c")));
            script.probes.insert("c", replica_at(1000));
        })
    };
    assert!(!asked(r#""c""#).cycle().did(Acquire), "c may, and is healthy");
    let came = asked("null").cycle();
    assert!(came.did(Acquire), "{came:?}");
}

/// Proves INV-24: a request that could not be deleted does not demote the same primary twice.
#[test]
fn a_request_demotes_once() {
    let mut scene = Scenario::leader().set(|script| {
        script.view.failover = Some(asks(None, Some("c")));
        script.probes.insert("c", replica_at(1000));
    });
    assert_eq!(scene.cycle().task, Some(Task::Demote(Demotion::Graceful)));
    let again = scene.cycle();
    assert!(again.task.is_none() && again.did(WriteFailover("{}")), "{again:?}");
    let mut scene = scene.set(|script| {
        let request = asks(None, Some("c"));
        script.view.failover = Some(Stored { version: Version(8), ..request });
    });
    assert_eq!(scene.cycle().task, Some(Task::Demote(Demotion::Graceful)), "another request");
}

#[test]
fn while_a_task_runs() {
    let with = |scene: Scenario, kind| {
        scene.remember(|loop_state| {
            loop_state.task = Some(running_task("promote", kind, Millis(0)));
        })
    };
    let kept = with(Scenario::leader(), TaskKind::Promote).cycle();
    assert!(kept.task.is_none() && !kept.did(Cancel), "{kept:?}");
    let lost = with(Scenario::leader(), TaskKind::Promote)
        .set(|script| {
            script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
            script.renew = Err(held_by("b"));
        })
        .cycle();
    assert!(lost.did(Cancel), "{lost:?}");
    let clone = with(Scenario::replica(), TaskKind::Clone).cycle();
    assert!(!clone.did(Cancel) && clone.task.is_none(), "{clone:?}");
}

#[test]
fn the_leader_writes_the_history_of_its_timeline() {
    let came = Scenario::leader()
        .set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
        })
        .cycle();
    assert!(came.did(like!(WriteHistory(json) if json.starts_with("[[1,100,"))), "{came:?}");
    assert!(!Scenario::leader().cycle().did(like!(WriteHistory(_))));
}

#[test]
fn in_pause_nothing_is_started_stopped_or_promoted() {
    let paused = |scene: Scenario| scene.set(|script| script.settings.pause = true);
    let leader = paused(Scenario::leader()).cycle();
    assert!(leader.task.is_none() && leader.did(DisarmFence), "{leader:?}");
    let crashed = paused(Scenario::crashed_leader()).cycle();
    assert!(crashed.task.is_none() && crashed.did(Release), "{crashed:?}");
    assert!(paused(Scenario::leaderless()).cycle().task.is_none());
    let lost = paused(Scenario::leader())
        .set(|script| {
            script.view.leader = Some(Leader { name: "b".into(), version: Version(2) });
            script.renew = Err(held_by("b"));
        })
        .cycle();
    assert!(lost.task.is_none(), "goes on as primary: {lost:?}");
    let adopted = paused(Scenario::leader()).set(|script| script.view.leader = None);
    let mut adopted = adopted;
    assert!(adopted.cycle().task.is_none());
}

#[test]
fn after_a_pause_the_rewind_check_begins_anew() {
    let mut scene = Scenario::replica().remember(|loop_state| {
        loop_state.set("pause/was_paused", true);
        loop_state.rewind = RewindState::Failed;
    });
    scene.cycle();
    assert_ne!(scene.loop_state.rewind, RewindState::Failed);
    assert!(!scene.loop_state.get::<bool>("pause/was_paused"));
}

#[test]
fn the_members_of_the_last_leader_are_remembered() {
    let mut scene = Scenario::leaderless();
    let before = scene.loop_state.last_leader_view.clone();
    scene.cycle();
    assert_eq!(scene.loop_state.last_leader_view, before, "a view without leader replaces nothing");
    let mut led = Scenario::replica();
    led.cycle();
    assert!(led.loop_state.last_leader_view.as_ref().is_some_and(|view| view.leader.is_some()));
}
