//! The loop state: what one cycle remembers for the next.
//!
//! [`LoopState`] has the few facts that all situations use, and owns one part for each situation. An event that concerns
//! several parts is one method here. No part knows the cycle: its methods get what they need as arguments. A field with a
//! rule is private to its part.

pub mod detach;
pub mod election;
pub mod failsafe;
pub mod follower;
pub mod gate;
pub mod leader;
pub mod name;
pub mod records;
pub mod recovery;
pub mod remedies;
pub mod rewind;
pub mod small_parts;
pub mod switchover;
pub mod sync;

use crate::loop_state::detach::DetachState;
use crate::loop_state::election::ElectionState;
use crate::loop_state::failsafe::FailsafeState;
use crate::loop_state::follower::FollowerState;
use crate::loop_state::gate::GateState;
use crate::loop_state::leader::LeaderState;
use crate::loop_state::name::NameState;
use crate::loop_state::records::RecordsState;
use crate::loop_state::recovery::RecoveryState;
use crate::loop_state::remedies::RemedyState;
use crate::loop_state::rewind::{RewindAttempts, RewindState};
use crate::loop_state::small_parts::{
    LastSeen, PauseState, RestartWait, RestoreState, SlotMaintenance,
};
use crate::loop_state::switchover::SwitchoverState;
use crate::loop_state::sync::SyncTracking;
use crate::rules::progress::ProgressMonitor;
use crate::rules::slots::SlotState;
use crate::rules::target_timeline::TargetTimeline;
use crate::rules::timeline_origin::OriginState;
use hathi_dcs::{ClusterView, MemberData, Millis, Role};
use hathi_model::command::{MemberCommand, ScheduledRestart};
use hathi_model::effects::StartMode;
use hathi_model::observation::Observation;
use hathi_model::serde_help::StaticStr;
use hathi_model::task::{Demotion, Task, TaskKind, TaskOutcome, TaskReport};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The running task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTask {
    #[serde(deserialize_with = "hathi_model::serde_help::word")]
    pub name: StaticStr,
    pub kind: TaskKind,
    pub since: Millis,
    /// It is a demotion that releases the leader lock, so the lock must not be requested again.
    pub releases_lock: bool,
    /// It is the demotion of a switchover. PostgreSQL serves clients until its checkpoint is done.
    pub is_handover: bool,
    /// It was cancelled, and has not ended yet.
    pub is_cancelled: bool,
}

/// The state that one cycle leaves to the next. Recordings contain it, so a change of any part needs a new format of
/// recordings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoopState {
    /// The last view of the DCS, and when it was read.
    pub view: Option<(Arc<ClusterView>, Millis)>,
    /// The last view with a leader, or else the first view: members and leader for the next election. Never modified.
    pub last_leader_view: Option<Arc<ClusterView>>,
    /// The next cycle must read the DCS itself, not a cached copy, because the next step depends on something just
    /// written.
    pub needs_latest_view: bool,
    /// PostgreSQL was seen running under this agent as part of the cluster.
    pub has_joined: bool,
    pub task: Option<RunningTask>,
    /// The operator's command for the cycle that begins, which takes it.
    pub command: Option<MemberCommand>,
    /// A restart that an operator scheduled.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// A restart of this primary that waits for backlogs.
    pub restart_wait: Option<RestartWait>,
    /// The member record that was written last, and when.
    pub published_record: Option<(MemberData, Millis)>,
    /// This standby is stopping or restarting: commits must not wait for it.
    pub is_withdrawn_from_sync: bool,
    /// Set while this member has a part in a major upgrade: the end of its last work.
    pub upgrade_idle_since: Option<Millis>,

    pub last_seen: LastSeen,
    pub name: NameState,
    pub pause: PauseState,
    pub restore: RestoreState,
    pub recovery: RecoveryState,
    pub rewind: RewindState,
    pub rewind_attempts: RewindAttempts,
    pub follower: FollowerState,
    pub remedies: RemedyState,
    pub election: ElectionState,
    pub gate: GateState,
    pub records: RecordsState,
    pub leader: LeaderState,
    pub switchover: SwitchoverState,
    pub failsafe: FailsafeState,
    pub sync: SyncTracking,
    pub detach: DetachState,
    pub slots: SlotState,
    pub slot_maintenance: SlotMaintenance,
    pub origin: OriginState,
    pub target_timeline: TargetTimeline,
    pub progress: ProgressMonitor,
}

impl LoopState {
    /// Remembers a new view, for this election and the next.
    pub fn on_view(&mut self, view: &Arc<ClusterView>, now: Millis) {
        if view.leader.is_some() || self.last_leader_view.is_none() {
            self.last_leader_view = Some(view.clone());
        }
        self.election.on_view(view, self.view.as_ref().map(|(before, _)| &**before));
        let gap_ms = self.view.as_ref().map_or(0, |(_, at)| now.since(*at));
        self.election.longest_gap_ms =
            if view.is_unlocked() { self.election.longest_gap_ms.max(gap_ms) } else { 0 };
        self.switchover.failback.on_view(view);
        self.switchover.unlocked_at =
            view.is_unlocked().then(|| self.switchover.unlocked_at.unwrap_or(now));
        self.view = Some((view.clone(), now));
    }

    /// Forgets all positions, timelines and verdicts, as a new agent process would: they are those of other data.
    /// A scheduled restart stays, so that a later cycle reports why it is dropped.
    pub fn forget_cluster(&mut self) {
        let old = std::mem::take(self);
        *self = Self {
            view: old.view,
            needs_latest_view: old.needs_latest_view,
            published_record: old.published_record,
            last_seen: old.last_seen,
            name: old.name,
            command: old.command,
            scheduled_restart: old.scheduled_restart,
            restore: old.restore,
            upgrade_idle_since: old.upgrade_idle_since,
            ..Self::default()
        };
    }

    /// True if a stream of this standby is not to be shown, because it does not come from the intended upstream. Each
    /// failover leaves the followers so for a moment, so theirs is hidden only when that has become a problem.
    pub fn hides_stream(&self, pg: &Observation) -> bool {
        self.follower.has_other_upstream
            && (pg.role == Role::StandbyLeader || self.progress.lacks_wal())
    }

    /// Returns the name of the running task. For operators a restart is in progress while it waits, too.
    pub fn work_in_progress(&self) -> Option<&'static str> {
        self.task.map(|task| task.name).or(self.restart_wait.as_ref().map(|_| "restart"))
    }

    /// Notes the task that runs from now on.
    pub fn on_task_started(&mut self, task: &Task, now: Millis) {
        self.is_withdrawn_from_sync = matches!(
            task,
            Task::Follow { restart: true, .. }
                | Task::Restart { how: StartMode::AsStandby(_), .. }
                | Task::CopySlots { .. }
        );
        let releases_lock = match task {
            // A demotion to a standby cluster releases the lock or keeps it.
            Task::Demote(Demotion::Graceful | Demotion::Immediate | Demotion::Cluster)
            | Task::StopForRestore => true,
            Task::Demote(Demotion::LostLock | Demotion::Offline { .. })
            | Task::Bootstrap
            | Task::BootstrapStandbyLeader { .. }
            | Task::Clone { .. }
            | Task::CloneWithoutLeader
            | Task::Reinitialize { .. }
            | Task::DeltaCopy { .. }
            | Task::StartAsPrimary { .. }
            | Task::Follow { .. }
            | Task::Promote
            | Task::Rewind { .. }
            | Task::SingleUser
            | Task::CopySlots { .. }
            | Task::Restore(_)
            | Task::Upgrade { .. }
            | Task::Restart { .. } => false,
        };
        self.remedies.source = task.source().filter(|it| !it.remote).map(|it| it.name.clone());
        let (name, kind) = (task.name(), task.kind());
        let is_handover = *task == Task::Demote(Demotion::Graceful);
        self.switchover.wait.take_if(|_| is_handover);
        self.task = Some(RunningTask {
            name,
            kind,
            since: now,
            releases_lock,
            is_handover,
            is_cancelled: false,
        });
    }

    /// Takes the result of the task into every part that it concerns.
    pub fn on_task_ended(&mut self, report: &TaskReport, now: Millis) {
        let task = self.task.take();
        let releases_lock = task.is_some_and(|task| task.releases_lock);
        self.is_withdrawn_from_sync = false;
        self.needs_latest_view = true;
        let failure = report.outcome.failure();
        let has_succeeded = failure.is_none();
        if task.is_some_and(|task| task.is_handover) {
            self.switchover.refusal = failure.map(|why| (why.to_owned(), now));
        }
        if let Some(why) = failure {
            self.progress.record_failed_task(why);
        } else if matches!(report.kind, TaskKind::Clone | TaskKind::Rewind) {
            self.progress.forget_positions();
            self.rewind_attempts.reset_backoff();
            self.gate.forget_divergence();
        }
        match report.kind {
            TaskKind::Bootstrap => {
                self.has_joined = has_succeeded;
                self.gate.on_bootstrap_ended(has_succeeded);
            }
            TaskKind::Restore => {
                self.restore.failure = failure.map(str::to_owned);
                self.gate.on_bootstrap_ended(has_succeeded);
            }
            TaskKind::Clone | TaskKind::Rewind
                if matches!(report.outcome, TaskOutcome::DataKept(_)) => {}
            TaskKind::Clone => {
                self.follower.forget_missing_wal();
                self.remedies.has_new_copy = has_succeeded;
                self.gate.forget_divergence();
                self.origin.reset();
                self.slots.forget_copies();
                self.rewind = RewindState::Unchecked;
            }
            TaskKind::Rewind => {
                self.origin.reset();
                self.slots.forget_copies();
                self.recovery.is_start_pending = has_succeeded;
                self.rewind = self.rewind_attempts.count_run(!has_succeeded, now);
            }
            TaskKind::Demote => {
                self.rewind.request_check();
                self.recovery.on_demotion_ended(releases_lock && has_succeeded, now);
            }
            TaskKind::Promote => self.origin.on_promotion_ended(has_succeeded),
            TaskKind::CopySlots => self.slots.on_copy_ended(has_succeeded, now),
            TaskKind::Restart { .. } => self.gate.on_server_ended(),
            TaskKind::StartAsPrimary
            | TaskKind::Follow
            | TaskKind::SingleUser
            | TaskKind::Upgrade { .. } => {}
        }
    }
}
