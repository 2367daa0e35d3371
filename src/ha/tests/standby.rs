//! A cluster that follows another one.

use crate::loop_state::rewind::RewindState;
use crate::rules::slots;
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, control, down, replica_at, running, standby, unreachable};
use hathi_dcs::{
    DcsError, History, Leader, Lsn, MemberName, Role, State, Stored, SyncState, Timeline, Version,
};
use hathi_model::effects::{PgError, StopProgress};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{
    ControlState, DataDirContent, Observation, ServerStatus, StandbyStatus,
};
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::RemotePrimary;
use hathi_model::task::{Demotion, Task, TaskKind};
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn section() -> Option<RemotePrimary> {
    Some(RemotePrimary { conn_url: Some("postgres://far:5432/postgres".into()) })
}

/// a is a replica of the standby leader b.
fn replica() -> Scenario {
    Scenario::replica().set(|script| {
        script.settings.standby_cluster = section();
        script.view.members =
            vec![running("a", "replica"), running("b", "standby_leader"), running("c", "replica")];
    })
}

/// a is the standby leader, and holds the lease.
fn leader() -> Scenario {
    let scene = replica().set(|script| {
        script.view.leader = Some(Leader { name: "a".into(), version: Version(1) });
        script.pg.role = Role::StandbyLeader;
        script.view.members = vec![running("a", "standby_leader"), running("b", "replica")];
    });
    scene.hold_lease();
    scene
}

fn leaderless() -> Scenario {
    Scenario::leaderless().set(|script| script.settings.standby_cluster = section())
}

/// A primary with the leader lock, in a cluster that has just become a standby cluster.
fn former_primary() -> Scenario {
    Scenario::leader().set(|script| script.settings.standby_cluster = section())
}

fn history(timeline: u32, ends: &[(u32, u64)]) -> SourceHistory {
    let end = |(timeline, lsn): &(u32, u64)| TimelineEnd {
        timeline: Timeline(*timeline),
        switch_lsn: Lsn(*lsn),
        reason: String::new(),
        at: None,
    };
    SourceHistory {
        in_recovery: false,
        timeline: Timeline(timeline),
        ends: ends.iter().map(end).collect(),
        checkpoint_timeline: Some(Timeline(timeline)),
        oldest: None,
        position: None,
        rewind_login_error: None,
    }
}

fn away() -> PgError {
    PgError::Failed { what: "connect", why: "no route to host".into() }
}

fn kind(task: Option<&Task>) -> Option<TaskKind> {
    task.map(Task::kind)
}

/// The owner of the lock follows the remote member as standby_leader, is never promoted, writes no history
/// and makes no checkpoint. Its lease does not arm the guard.
#[test]
fn the_leader_follows_the_remote_member() {
    let mut scene = leader();
    let came = scene.cycle();
    assert_eq!(came.line, "no action. I am (a), the standby leader with the lock");
    assert!(came.task.is_none() && came.did(CompareUpstream(Some("remote_member"))), "{came:?}");
    assert!(!came.did(like!(WriteHistory(_))), "{came:?}");
    assert!(came.did(DisarmFence), "nothing to fence: {came:?}");
    let came = scene.later(10_000).cycle();
    assert!(!came.did(ArmFence), "a renewal arms nothing: {came:?}");

    let came = leader().set(|script| script.pg.role = Role::Replica).cycle();
    assert!(came.did(SetRole(Role::StandbyLeader)) && came.did(ReportRoleChange), "{came:?}");
    let came = leader().set(|script| script.follow = FollowChange::Reload).cycle();
    assert!(
        came.did(AskHistory("remote_member")) && came.did(Follow(Some("remote_member"))),
        "{came:?}"
    );
    let came = leader().set(|script| script.follow = FollowChange::Restart).cycle();
    let task = came.task.expect("a restart");
    assert!(
        matches!(&task, Task::Follow { upstream: Some(up), restart: true } if up.remote),
        "{task:?}"
    );
}

/// Remains of synchronous replication have no effect here, and neither nostream nor replicatefrom makes a
/// standby leader follow another member.
#[test]
fn the_leader_never_follows_a_member() {
    let came = leader().set(|script| script.settings.replicatefrom = Some("b".into())).cycle();
    assert!(came.did(CompareUpstream(Some("remote_member"))), "{came:?}");
    let came = leader().set(|script| script.settings.nostream = true).cycle();
    assert!(
        !came.did(CompareUpstream(Some("remote_member"))),
        "fed by the archive alone: {came:?}"
    );
}

/// The others follow the standby leader or the member in their tag. An unknown leader changes nothing.
/// Without a leader they follow the remote member.
#[test]
fn the_others_cascade() {
    let came = replica().cycle();
    assert_eq!(came.line, "no action. I am (a), a secondary, and following a standby leader (b)");
    assert!(came.did(CompareUpstream(Some("b"))), "{came:?}");
    let came = replica().set(|script| script.settings.replicatefrom = Some("c".into())).cycle();
    assert!(came.did(CompareUpstream(Some("c"))), "{came:?}");
    let came = replica()
        .set(|script| {
            script.view.leader = Some(Leader { name: "gone".into(), version: Version(1) });
            script.follow = FollowChange::Reload;
        })
        .cycle();
    assert_eq!(came.line, "continue following the old known standby leader");
    assert!(!came.did(like!(Follow(_))) && came.fired(Rule::NoLeaderAddress), "{came:?}");

    let nofailover =
        |script: &mut crate::tests::harness::TestWorld| script.settings.nofailover = true;
    let came = leaderless().set(nofailover).set(|s| s.follow = FollowChange::Reload).cycle();
    assert!(came.did(Follow(Some("remote_member"))) && !came.did(Acquire), "{came:?}");
    let came = leaderless().set(nofailover).set(|s| s.settings.pause = true).cycle();
    assert!(
        !came.did(like!(Follow(_))) && !came.did(like!(CompareUpstream(_) | CompareSlots(..))),
        "not in pause: {came:?}"
    );
}

/// The election ignores timelines and synchronous members. The winner becomes the standby leader and is not promoted.
#[test]
fn the_race() {
    let came = leaderless().cycle();
    assert!(came.did(Acquire) && came.task.is_none(), "{came:?}");
    assert_eq!(came.line, "promoted self to a standby leader by acquiring session lock");
    assert!(
        came.did(SetRole(Role::StandbyLeader)) && came.did(CompareUpstream(Some("remote_member"))),
        "{came:?}"
    );

    let primary_history = |scene: Scenario| {
        scene.set(|script| {
            script.settings.check_timeline = true;
            script.view.history = History::parse(r#"[[4,500,"x"]]"#);
            script.view.sync = Some(Stored {
                value: SyncState { leader: Some("b".into()), ..SyncState::default() },
                version: Version(1),
            });
        })
    };
    assert!(primary_history(leaderless()).cycle().did(Acquire));
    let primary_cluster = primary_history(Scenario::leaderless()).cycle();
    assert!(!primary_cluster.did(Acquire), "{primary_cluster:?}");
    let came = leaderless().set(|script| script.probes.extend([("c", replica_at(1001))])).cycle();
    assert!(!came.did(Acquire), "the furthest one still wins: {came:?}");
    let primary = PeerStatus { in_recovery: false, ..replica_at(1) };
    let came = leaderless().set(|script| script.probes.extend([("c", primary)])).cycle();
    assert!(!came.did(Acquire), "a primary that is not demoted yet: {came:?}");
}

/// After the section was removed the standby leader is promoted, but only with a lock that was confirmed
/// after the guard was armed again.
#[test]
fn without_the_section_it_is_promoted() {
    let mut scene = leader();
    scene.cycle();
    let mut scene = scene.set(|script| script.settings.standby_cluster = None);
    let came = scene.cycle();
    assert_eq!(kind(came.task.as_ref()), Some(TaskKind::Promote), "{came:?}");
    assert!(came.did(Renew) && came.did(ArmFence), "armed before the promotion: {came:?}");

    // A `/status` that it wrote itself as the standby leader does not indicate another leader.
    let mut scene = leader().remember(|loop_state| {
        loop_state.set("election/race_view", hathi_dcs::ClusterView::default())
    });
    scene.cycle();
    let mut scene = scene.set(|script| script.settings.standby_cluster = None);
    let came = scene.cycle();
    assert!(!came.fired(Rule::Race) && !came.did(Release), "{came:?}");
    assert_eq!(kind(came.task.as_ref()), Some(TaskKind::Promote), "{came:?}");
    // No election here has used this `/sync` record. The members that it names have precedence.
    let mut scene = leader();
    scene.cycle();
    let mut scene = scene.set(|script| {
        script.settings.standby_cluster = None;
        script.settings.synchronous.mode = hathi_model::settings::SynchronousMode::Priority;
        let value = SyncState::parse(r#"{"leader":"b","sync_standby":"c"}"#);
        script.view.sync = Some(Stored { value, version: Version(7) });
    });
    let came = scene.cycle();
    assert!(
        came.fired(Rule::SyncForPromotion) && came.did(Release) && came.task.is_none(),
        "{came:?}"
    );

    let mut scene = leader();
    scene.cycle();
    let mut scene = scene.set(|script| {
        script.settings.standby_cluster = None;
        script.renew = Err(unreachable());
    });
    let came = scene.cycle();
    assert!(came.task.is_none(), "not without a confirmed lock: {came:?}");
    let came = scene.set(|script| script.renew = Ok(())).cycle();
    assert_eq!(kind(came.task.as_ref()), Some(TaskKind::Promote), "{came:?}");
}

/// A member that may not lead does not go on receiving the WAL of the remote primary.
#[test]
fn a_promoted_cluster_without_a_leader_leaves_the_remote_primary() {
    let mut scene = leaderless().set(|script| script.settings.nofailover = true);
    assert!(scene.cycle().did(CompareUpstream(Some("remote_member"))));
    let mut scene = scene.set(|script| {
        script.settings.standby_cluster = None;
        script.follow = FollowChange::Reload;
    });
    let came = scene.cycle();
    assert!(came.fired(Rule::ClusterPromoted) && came.did(like!(Follow(_))), "{came:?}");

    let came = Scenario::leaderless()
        .set(|script| {
            script.settings.nofailover = true;
            script.follow = FollowChange::Reload;
        })
        .cycle();
    assert!(!came.did(like!(Follow(_))), "any other standby keeps its upstream: {came:?}");
}

/// A `/config` that is missing, empty or invalid never promotes a member.
#[test]
fn a_deleted_config_promotes_no_member() {
    let documents = [None, Some(json!({})), Some(json!({"ttl": "refused"}))];
    for document in documents {
        let mut scene = leader();
        scene.cycle();
        let mut scene = scene.set(|script| {
            script.dynamic =
                json!({"standby_cluster": {"host": "far"}}).as_object().unwrap().clone();
            script.view.config = document.clone().map(|value| Stored {
                value: value.as_object().unwrap().clone().into(),
                version: Version(9),
            });
        });
        let came = scene.cycle();
        assert!(came.task.is_none(), "{document:?}: {came:?}");
        assert!(came.line.contains("standby leader"), "{document:?}: {came:?}");
    }
}

/// The history file of the next timeline causes a check against the remote member, and a diverged server is
/// rewound to it.
#[test]
fn the_remote_member_moved_on() {
    let stuck = || {
        leader().set(|script| {
            script.next_history = true;
            script.pg.server =
                ServerStatus::Standby(StandbyStatus { streaming: false, ..of(standby(1000)) });
        })
    };
    let came = stuck().set(|script| script.remote = Some(Ok(history(2, &[(1, 1000)])))).cycle();
    assert!(came.fired(Rule::RemotePromoted) && came.did(AskHistory("remote_member")), "{came:?}");
    assert!(came.task.is_none(), "it was not past the switch: {came:?}");
    let came = stuck().set(|script| script.remote = Some(Ok(history(2, &[(1, 400)])))).cycle();
    let task = came.task.expect("a rewind");
    assert!(
        matches!(&task, Task::Rewind { source, stop_first: true, .. } if source.remote),
        "{task:?}"
    );
    let late = SourceHistory { checkpoint_timeline: Some(Timeline(1)), ..history(2, &[(1, 400)]) };
    let came = stuck().set(|script| script.remote = Some(Ok(late))).cycle();
    assert!(
        came.task.is_none() && came.fired(Rule::AwaitsCheckpoint),
        "not before its checkpoint: {came:?}"
    );
    let came = stuck().set(|script| script.next_history = false).cycle();
    assert!(!came.did(like!(AskHistory(_))), "{came:?}");
    let streaming = leader().set(|script| script.next_history = true).cycle();
    assert!(!streaming.did(like!(AskHistory(_))), "it streams on: {streaming:?}");
}

fn of(server: ServerStatus) -> StandbyStatus {
    match server {
        ServerStatus::Standby(standby) => standby,
        other => panic!("{other:?}"),
    }
}

/// A member is rewound to the remote member only. While that is unreachable, the standby leader's answer
/// suffices to follow it, but not for a rewind. No data is removed.
#[test]
fn the_sources_of_a_rewind() {
    let asking = || {
        let scene = replica().set(|script| {
            script.follow = FollowChange::Reload;
            script.settings.remove_data_directory_on_diverged_timelines = true;
        });
        scene.remember(|loop_state| loop_state.rewind = RewindState::Check)
    };
    let recovering = |mut history: SourceHistory| {
        history.in_recovery = true;
        history
    };
    let came = asking()
        .set(|script| {
            script.remote = Some(Err(away()));
            script.source = Ok(recovering(history(1, &[])));
        })
        .cycle();
    assert!(came.did(AskHistory("b")) && came.did(Follow(Some("b"))), "{came:?}");
    assert!(!came.did(like!(AwaitPromotion(_))), "{came:?}");
    let mut scene = asking().set(|script| {
        script.remote = Some(Err(away()));
        script.source = Ok(recovering(history(2, &[(1, 400)])));
    });
    let came = scene.cycle();
    assert!(came.task.is_none() && !came.did(like!(Follow(_))), "nobody can say: {came:?}");
    assert_eq!(scene.loop_state.rewind, RewindState::Check);
    let mut scene = asking().set(|script| {
        script.remote = Some(Ok(history(2, &[(1, 400)])));
        script.pg.can_rewind = false;
    });
    let came = scene.cycle();
    assert!(came.task.is_none(), "a new copy is the operator's decision: {came:?}");
    // The remote member may be a standby itself. Then it can be followed, but not be the source of a rewind.
    let came = leader()
        .set(|script| {
            script.follow = FollowChange::Reload;
            script.remote = Some(Ok(recovering(history(1, &[]))));
        })
        .cycle();
    assert!(came.did(Follow(Some("remote_member"))), "{came:?}");
}

/// A primary with the lock is demoted when the section appears, with the stop of a demotion to a standby
/// cluster. Without the lock, it stops at once.
#[test]
fn the_section_appears_under_a_primary() {
    let mut scene = former_primary();
    let came = scene.cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::Cluster))), "{came:?}");
    let (kind, outcome) =
        (hathi_model::task::TaskKind::Demote, hathi_model::task::TaskOutcome::Done);
    let now = scene.now();
    scene.loop_state.on_task_ended(&hathi_model::task::TaskReport { kind, outcome }, now);
    assert_eq!(scene.loop_state.rewind, RewindState::Check);
    let came = replica()
        .set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
            script.pg.is_primary = true;
        })
        .cycle();
    assert!(matches!(came.task, Some(Task::Demote(Demotion::LostLock))), "{came:?}");
}

/// The lock is released only to a member that has the shutdown checkpoint, and not at all with an archive.
/// The segment with that checkpoint is archived.
#[test]
fn demoting_a_cluster() {
    let tells = |script: &mut crate::tests::harness::TestWorld| {
        let written = StopProgress::ShutDown { checkpoint: Lsn(5_000), previous: Lsn(4_900) };
        script.stop = vec![written, StopProgress::Stopped];
    };
    let has_it = |script: &mut crate::tests::harness::TestWorld| {
        tells(script);
        script.probes.extend([("b", replica_at(5_000))]);
    };
    let scene = former_primary().set(has_it);
    let done = scene.run(Task::Demote(Demotion::Cluster));
    assert!(done.has(Release), "{done:?}");
    assert_eq!(scene.released(), Some(Lsn(5_000)), "the checkpoint itself, not what was before it");
    let done = former_primary().set(tells).run(Task::Demote(Demotion::Cluster));
    assert!(!done.has(Release), "nobody has it: {done:?}");
    let done = former_primary()
        .set(has_it)
        .set(|script| script.archives = true)
        .run(Task::Demote(Demotion::Cluster));
    assert!(!done.has(Release), "{done:?}");
    assert!(done.has_in_order(&[like!(Stop(..)), like!(ArchiveCheckpoint)]), "{done:?}");
}

/// A stopped server starts behind the remote member, in the role that the lock gives, and never as a primary.
#[test]
fn a_stopped_server_is_started() {
    let stopped = |scene: Scenario| {
        scene.set(|script| {
            down(&mut script.pg);
            script.pg.state = State::Stopped;
            script.control = Some(control(ControlState::ShutDownInRecovery));
        })
    };
    let follows = |scene: Scenario| {
        let came = { scene }.cycle();
        match came.task {
            Some(Task::Follow { upstream: Some(upstream), restart: false }) => {
                (came.line, upstream.name.to_string())
            }
            other => panic!("{}: {other:?}", came.line),
        }
    };
    let (line, from) = follows(stopped(leader()));
    assert_eq!(line, "starting as a standby leader because i had the session lock");
    assert_eq!(from, "remote_member");
    let (line, from) = follows(stopped(leaderless()));
    assert_eq!(line, "trying to follow a remote member because standby cluster is unhealthy");
    assert_eq!(from, "remote_member");
    let (line, from) = follows(stopped(replica()));
    assert_eq!((line.as_str(), from.as_str()), ("starting as a secondary", "b"));

    // The server crashed as a primary just before the section appeared.
    let crashed =
        Scenario::crashed_leader().set(|script| script.settings.standby_cluster = section());
    let came = { crashed }.cycle();
    assert_ne!(kind(came.task.as_ref()), Some(TaskKind::StartAsPrimary), "{came:?}");
}

/// A candidate that an operator named in pause gets the leader lock. Steps that would stop its PostgreSQL
/// wait for the end of the pause. It is not promoted either, whatever the request still contains.
#[test]
fn a_named_standby_leader_in_pause() {
    let asked = |script: &mut crate::tests::harness::TestWorld| {
        script.settings.pause = true;
        let value =
            hathi_dcs::Failover { candidate: Some("a".into()), ..hathi_dcs::Failover::default() };
        script.view.failover = Some(Stored { value, version: Version(7) });
    };
    let mut scene = leaderless().set(asked).set(|script| script.follow = FollowChange::Restart);
    let came = scene.cycle();
    assert!(came.did(Acquire) && came.task.is_none(), "{came:?}");
    let mut diverged = leaderless()
        .set(asked)
        .remember(|loop_state| loop_state.rewind = RewindState::Check)
        .set(|script| script.source = Ok(history(2, &[(1, 500)])));
    let came = diverged.cycle();
    assert!(came.did(Acquire) && came.task.is_none() && came.fired(Rule::Paused), "{came:?}");
    let came = leader().set(asked).cycle();
    assert!(
        came.task.is_none() && !came.fired(Rule::PromotionInPause) && !came.did(Release),
        "{came:?}"
    );
}

/// In pause the standby leader keeps the lock and may change its upstream by a reload. No server is
/// restarted, demoted or promoted.
#[test]
fn in_pause() {
    let paused = |scene: Scenario| scene.set(|script| script.settings.pause = true);
    let came = paused(leader()).cycle();
    assert!(!came.did(Release) && came.task.is_none(), "{came:?}");
    let came = paused(leader()).set(|script| script.follow = FollowChange::Reload).cycle();
    assert!(came.did(Follow(Some("remote_member"))), "{came:?}");
    let came = paused(leader()).set(|script| script.follow = FollowChange::Restart).cycle();
    assert!(came.task.is_none() && came.line.contains("not done"), "{came:?}");
    let came = paused(former_primary()).cycle();
    assert!(came.task.is_none() && !came.did(Release), "{came:?}");
}

/// The first node copies the remote member. After the task it is a standby leader with the lock, and neither users
/// were created nor scripts run.
#[test]
fn the_first_node() {
    let empty = || {
        replica().set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Empty;
            script.pg.system_id = None;
            script.pg.role = Role::Uninitialized;
            script.view.leader = None;
            script.view.initialize = None;
            script.view.members.clear();
        })
    };
    let came = empty().cycle();
    let task = came.task.expect("a bootstrap");
    assert!(matches!(&task, Task::BootstrapStandbyLeader { remote } if remote.remote), "{task:?}");
    assert_eq!(task.name(), "bootstrap_standby_leader");
    let done = replica().run(task);
    let steps = [
        like!(CloneFrom("remote_member", _)),
        like!(SetRole(Role::StandbyLeader)),
        like!(StartStandby(Some("remote_member"), _)),
        like!(Take),
    ];
    assert!(done.has_in_order(&steps), "{done:?}");
    assert!(!done.has(PostBootstrap), "{done:?}");
    let came = empty().set(|script| script.view.initialize = Some(String::new())).cycle();
    assert_eq!(came.line, "waiting for standby_leader to bootstrap");
}

/// A DCS that was emptied under a standby cluster is filled again, although there is no primary.
#[test]
fn a_wiped_dcs_gets_the_identifier_of_a_standby() {
    let mut scene = leaderless()
        .set(|script| script.view.initialize = None)
        .remember(|loop_state| loop_state.has_joined = false);
    let came = scene.cycle();
    assert!(!came.exit && came.did(like!(WriteInitialize(..))), "{came:?}");
}

/// The standby leader writes its own position and those of its slots, as a primary does.
#[test]
fn the_status_of_a_standby_leader() {
    let scene = leader();
    let (mut settings, pg): (HaSettings, Observation) = scene.facts();
    settings.use_slots = true;
    let view = hathi_dcs::ClusterView::default();
    let status = slots::status(&settings, &view, &pg, &scene.loop_state.slots, scene.now())
        .expect("a status");
    assert_eq!(status.optime, Lsn(1000));
    assert_eq!(status.slots, BTreeMap::from([("a".to_owned(), Lsn(1000))]));
    let primary_cluster = HaSettings { standby_cluster: None, ..settings };
    assert_eq!(
        slots::status(&primary_cluster, &view, &pg, &scene.loop_state.slots, scene.now()),
        None
    );
}

/// The member record is the same as Patroni's.
#[test]
fn the_record_of_a_standby_leader() {
    let came = leader().cycle();
    let record = came.done.member_records().first().copied().expect("a record");
    let record: Value = serde_json::from_str(record).expect("JSON");
    assert_eq!(record["role"], "standby_leader", "{record}");
    assert_eq!(record["checkpoint_after_promote"], false, "{record}");
    assert_eq!(record["timeline"], 1, "{record}");
}

/// A section without a host describes the remote member by its archive alone.
#[test]
fn fed_by_an_archive() {
    let archive = || {
        leader().set(|script| {
            script.settings.standby_cluster = Some(RemotePrimary { conn_url: None });
            script.follow = FollowChange::Reload;
        })
    };
    let came = archive().cycle();
    assert!(came.did(Follow(Some("remote_member"))) && !came.did(like!(AskHistory(_))), "{came:?}");
    let local =
        LocalEnd { timeline: Timeline(1), lsn: Lsn(1), was_primary: true, checkpoint_end: None };
    let came = archive()
        .set(|script| {
            down(&mut script.pg);
            script.pg.state = State::Stopped;
            script.local_end = Some(local);
            script.control = Some(control(ControlState::ShutDown));
        })
        .cycle();
    assert_eq!(kind(came.task.as_ref()), Some(TaskKind::Follow), "{came:?}");
    let _ = (MemberName::from("a"), DcsError::conflict("x"));
}

/// The old `/history` is deleted when the standby leader streams an older timeline, and not before. A cluster
/// that never was a primary cluster writes none.
#[test]
fn the_history_of_the_primary_cluster_is_removed() {
    let former = |script: &mut crate::tests::harness::TestWorld| {
        script.view.history = History::parse(r#"[[1,100,"r","t","a"],[2,200,"r","t","a"]]"#);
    };
    let came = leader().set(former).cycle();
    assert!(came.fired(Rule::PrimaryRecords) && came.did(WriteHistory("[]")), "{came:?}");
    let catching_up = leader().set(former).set(|script| {
        script.pg.server = ServerStatus::Standby(StandbyStatus {
            timeline: Timeline(1),
            received: Some(Lsn(1000)),
            replayed: Some(Lsn(1000)),
            ..StandbyStatus::default()
        });
    });
    assert!(!{ catching_up }.cycle().did(like!(WriteHistory(_))), "it does not stream");
    assert!(!leader().cycle().did(like!(WriteHistory(_))));
    assert!(!replica().set(former).cycle().did(like!(WriteHistory(_))), "only the leader");
    // The commits that were confirmed under /sync have been handed over. The record would restrict the next
    // promotion.
    let confirmed = |script: &mut crate::tests::harness::TestWorld| {
        let value = hathi_dcs::SyncState::parse(r#"{"leader":"b","sync_standby":"c"}"#);
        script.view.sync = Some(hathi_dcs::Stored { value, version: Version(7) });
    };
    let came = leader().set(confirmed).cycle();
    assert!(came.fired(Rule::PrimaryRecords) && came.did(like!(DeleteSync(_))), "{came:?}");
    let paused = leader().set(confirmed).set(|script| script.settings.pause = true);
    for mut scene in [paused, replica().set(confirmed)] {
        assert!(!scene.cycle().did(like!(DeleteSync(_))));
    }
}

/// A leader that cannot follow the remote member, and must not be copied again without an order, lets another
/// member lead.
#[test]
fn a_leader_that_cannot_follow_gives_way() {
    let parted = || leader().remember(|loop_state| loop_state.rewind = RewindState::OtherHistory);
    let came = parted().cycle();
    assert!(came.fired(Rule::TimelineHistory) && came.did(Release), "{came:?}");
    let mut again =
        parted().remember(|loop_state| loop_state.set("leader/has_handed_over_lock", true));
    assert!(!again.cycle().did(Release), "nobody was better");
    let came = parted().set(|script| script.probes.clear()).cycle();
    assert!(!came.did(Release) && came.line.contains("reinitialize me"), "nobody else: {came:?}");
}
