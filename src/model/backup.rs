//! The backups that the agents take and verify: their record in the key `operation`, and the rule that
//! says when one is due and which member takes it.
//!
//! ```text
//!  due ── claim (compare-and-set) ──► running ── the runner renews its claim ──► a result
//!                                        └─ no renewal: the runner ends the command, and then another member
//!                                           records the failure
//! ```
//! Only the schedule depends on a wall clock. Every wait is measured by the member that waits.
//! The claim is not in the member record, which outlives its agent on Kubernetes. No event makes a backup due: the rule
//! compares the data of the last good backup with the cluster's, so nothing can be missed.

#[cfg(test)]
mod tests;

use crate::archive::archive_gap_since;
use crate::cluster_settings::ClusterSettings;
use crate::observation::{Observation, ServerStatus};
use crate::operation::{OperationStep, Operations};
use crate::problem::{Problem, ProblemKind};
use crate::restore::Restore;
use crate::upgrade::Upgrade;
use chrono::{DateTime, Utc};
use hathi_dcs::{ClusterView, MemberName, State, Unfit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Milliseconds between two renewals of a claim.
pub const RENEWAL_INTERVAL_MS: u64 = 15_000;
/// Milliseconds after its last renewal at which the runner ends the command.
pub const CLAIM_LIFETIME_MS: u64 = 45_000;
/// Milliseconds without a renewal after which other members end a claim. The command has had its time to end by then.
pub const CLAIM_EXPIRY_MS: u64 = 60_000;
/// The pause after the first failure, and the longest one, in milliseconds. It doubles with each failure.
const RETRY_PAUSE_MS: (u64, u64) = (30_000, 3_600_000);
/// Milliseconds after which a due backup that has not begun is a problem.
const OVERDUE_MS: u64 = 600_000;
/// Milliseconds for which a leader without standbys leaves a verification to one that may come.
const ALONE_MS: u64 = 60_000;
/// Bytes of WAL that a standby may have left to replay when it begins a backup.
const MAX_LAG_BYTES: u64 = 256 << 20;
/// Every cycle reads the record, so it must stay small.
const MAX_RESULTS: usize = 10;

/// Milliseconds in which a backup that works reads or writes at least [`MIN_PROGRESS_BYTES`].
const STALL_MS: u64 = 300_000;
pub const MIN_PROGRESS_BYTES: u64 = 1 << 20;

/// Why a backup is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupReason {
    /// `hathi ctl backup` has asked for it.
    Request,
    /// The record has no good backup.
    First,
    /// A restore, an upgrade or a rollback has replaced the data since the last good backup.
    NewData,
    /// The archive may lack WAL from after the last good backup.
    ArchiveGap,
    /// The last backup failed.
    Retry,
    Schedule,
    /// The run takes no backup, and restores the latest one. It shares the claim, so that nothing expires meanwhile.
    Verification,
    /// A later version of hathi has written the reason.
    #[serde(other)]
    Unknown,
}

impl BackupReason {
    /// Returns the words for the operator.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::First => "first backup",
            Self::NewData => "restore or upgrade",
            Self::ArchiveGap => "gap in the archive",
            Self::Retry => "retry",
            Self::Schedule => "schedule",
            Self::Verification => "verification",
            Self::Unknown => "unknown",
        }
    }
}

/// One run of the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRun {
    pub member: MemberName,
    pub reason: BackupReason,
    /// By the clock of that member.
    pub started: DateTime<Utc>,
    /// Identifies the cluster's data at the start. Each restore, upgrade and rollback changes it.
    pub data: String,
    /// The request that this run serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<DateTime<Utc>>,
    /// `found_at` of the gap in the archive that this run ends if it succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<DateTime<Utc>>,
}

impl BackupRun {
    pub fn is_verification(&self) -> bool {
        self.reason == BackupReason::Verification
    }

    /// Returns the noun for the operator.
    pub fn noun(&self) -> &'static str {
        if self.is_verification() { "verification" } else { "backup" }
    }

    /// True for the same run, also if the record has a reason that only a later version knows.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.member, self.started) == (&other.member, other.started)
    }

    /// Replaces a claim that cannot be read. Its command may run, so the claim lasts as long as it is renewed.
    fn unreadable() -> Self {
        Self {
            member: "an unknown member".into(),
            reason: BackupReason::Unknown,
            started: DateTime::UNIX_EPOCH,
            data: String::new(),
            request: None,
            gap: None,
        }
    }
}

/// A run that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupResult {
    #[serde(flatten)]
    pub run: BackupRun,
    /// The duration; `None` if the runner was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// Why it failed, in hathi's words; `None`: the command exited with 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The command's last error line. It may contain a secret, so the REST API never shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
    /// The name in the repository of the backup that was taken, or whose restore has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<Verified>,
}

/// What a verification that has succeeded has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// From the start of the restore until the server accepted writes.
    pub restore_seconds: u64,
    /// By the primary's clock. `None`: no commit was replayed.
    pub last_commit: Option<DateTime<Utc>>,
    /// False for PostgreSQL 13, which has no pg_amcheck.
    pub has_amcheck: bool,
}

impl BackupResult {
    pub fn new(run: BackupRun, failure: Option<String>) -> Self {
        Self { run, seconds: None, failure, output: None, backup: None, verified: None }
    }

    /// Returns the result of a backup that began on a primary, by a view that was read after its end. A primary that
    /// was replaced meanwhile may have ended the backup with WAL that the cluster does not have.
    pub fn of_primary(&self, view: &ClusterView) -> Self {
        let is_replaced = view.leader_name() != Some(&self.run.member);
        let why = "its server has ceased to be the primary, so it may end on an abandoned timeline";
        let failure = self.failure.clone().or_else(|| is_replaced.then(|| why.to_owned()));
        Self { failure, ..self.clone() }
    }
}

/// The field `backups` of the key `operation`. `dcs move` copies it. The members' copies and `dcs restore` leave it
/// out, so a backup is due after the loss of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    /// The time of a request that no member has taken yet. It only identifies the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested: Option<DateTime<Utc>>,
    /// The claim of the member that runs the command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub running: Option<BackupRun>,
    /// Counts the renewals of the claim, so that the other members see each one.
    pub renewals: u64,
    /// The newest first.
    pub results: Vec<BackupResult>,
    /// It may be older than all `results`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<BackupRun>,
    /// `found_at` of the last gap in the archive that a backup has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_gap: Option<DateTime<Utc>>,
    /// As `requested`, for a verification.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification_requested: Option<DateTime<Utc>>,
    /// The last verification that was not interrupted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification: Option<BackupResult>,
    /// The operator has cancelled the present run, or else the last one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelled: bool,
}

impl Backups {
    pub const KEY: &str = "backups";

    /// Reads the record of the cluster. A field or a result that cannot be read costs only itself.
    pub fn of(view: &ClusterView) -> Self {
        Self::parse(view.operation_value(Self::KEY))
    }

    pub(crate) fn parse(value: Option<&Value>) -> Self {
        fn read<T: DeserializeOwned>(value: &Value) -> Option<T> {
            T::deserialize(value).ok()
        }
        let record = value.unwrap_or(&Value::Null);
        let claim = Some(&record["running"]).filter(|claim| !claim.is_null());
        Self {
            requested: read(&record["requested"]),
            running: claim.map(|claim| read(claim).unwrap_or_else(BackupRun::unreadable)),
            renewals: read(&record["renewals"]).unwrap_or(0),
            results: record["results"].as_array().into_iter().flatten().filter_map(read).collect(),
            last_good: read(&record["last_good"]),
            ended_gap: read(&record["ended_gap"]),
            verification_requested: read(&record["verification_requested"]),
            verification: read(&record["verification"]),
            is_cancelled: record["is_cancelled"] == true,
        }
    }

    pub fn request_mut(&mut self, is_verification: bool) -> &mut Option<DateTime<Utc>> {
        if is_verification { &mut self.verification_requested } else { &mut self.requested }
    }

    /// Returns the claim of a backup, which a stop of its server would end. A verification just begins again.
    pub fn running_backup(&self) -> Option<&BackupRun> {
        self.running.as_ref().filter(|run| !run.is_verification())
    }

    /// True if the last good backup is of the cluster's present data.
    pub fn has_present_data(&self, view: &ClusterView) -> bool {
        self.last_good.as_ref().is_some_and(|good| good.data == data_identity(view))
    }

    /// Returns the name in the repository of the last good backup, if the record still has it.
    pub fn last_good_name(&self) -> Option<&String> {
        self.results.iter().find(|it| it.failure.is_none())?.backup.as_ref()
    }

    /// True if the next backup must not build on the earlier ones.
    pub fn needs_full(&self, view: &ClusterView) -> bool {
        let is_in_doubt = self.verification.as_ref().is_some_and(|it| {
            it.failure.is_some() && it.backup.is_some() && !self.has_backup_after(&it.run)
        });
        is_in_doubt || !self.has_present_data(view) || archive_gap_since(view).is_some()
    }

    fn has_backup_after(&self, run: &BackupRun) -> bool {
        self.last_good.as_ref().is_some_and(|good| good.started > run.started)
    }

    /// True if a verification is due. `next_after` returns `None` if there is no schedule.
    pub fn is_verification_due(
        &self,
        now: DateTime<Utc>,
        next_after: impl Fn(DateTime<Utc>) -> Option<DateTime<Utc>>,
    ) -> bool {
        let is_outdated = |good: &BackupRun| {
            self.verification.as_ref().is_none_or(|last| {
                last.run.data != good.data
                    || last.failure.is_some() && self.has_backup_after(&last.run)
                    || next_after(last.run.started).is_some_and(|at| at <= now)
            })
        };
        self.verification_requested.is_some()
            || !self.is_cancelled
                && next_after(now).is_some()
                && self.last_good.as_ref().is_some_and(is_outdated)
    }

    /// Returns the problem of the running backup, if it has made no progress for `idle_ms`. A command that works on
    /// another machine shows none, so it must also be slower than usual.
    pub fn stall_problem(&self, running_ms: u64, idle_ms: u64) -> Option<Problem> {
        let good = self.results.iter().filter(|it| it.failure.is_none());
        let usual_ms = good.filter_map(|it| it.seconds).max().unwrap_or(0).saturating_mul(1_000);
        let run =
            self.running_backup().filter(|_| idle_ms >= STALL_MS && running_ms / 2 > usual_ms)?;
        let what = format!(
            "the backup on {} has read and written nothing for {} minutes or more",
            run.member,
            STALL_MS / 60_000
        );
        Some(Problem::with_advice(
            ProblemKind::Backup,
            &what,
            "if it hangs, run `hathi ctl backup --cancel`",
        ))
    }

    /// Claims the next backup for this member, and takes over the request if there is one.
    pub fn begin(
        &mut self,
        member: MemberName,
        reason: BackupReason,
        started: DateTime<Utc>,
        view: &ClusterView,
    ) -> BackupRun {
        let request = self.request_mut(reason == BackupReason::Verification).take();
        // A standby's backup begins at its last restartpoint, which may be from before the gap.
        let gap = archive_gap_since(view).filter(|_| view.leader_name() == Some(&member));
        let run = BackupRun { member, reason, started, data: data_identity(view), request, gap };
        (self.running, self.renewals, self.is_cancelled) = (Some(run.clone()), 0, false);
        run
    }

    /// Replaces the claim by its result. A verification without a duration was interrupted or cancelled, and has none.
    pub fn end(&mut self, result: BackupResult) {
        self.running = None;
        if result.run.is_verification() {
            if result.seconds.is_some() {
                self.verification = Some(result);
            } else if !self.is_cancelled {
                self.verification_requested = self.verification_requested.or(result.run.request);
            }
            return;
        }
        if result.failure.is_none() {
            self.last_good = Some(result.run.clone());
            self.ended_gap = result.run.gap.or(self.ended_gap);
        }
        self.results.insert(0, result);
        self.results.truncate(MAX_RESULTS);
    }

    /// The failures since the last good backup, the newest first.
    fn failures(&self) -> impl Iterator<Item = &BackupResult> {
        self.results.iter().take_while(|result| result.failure.is_some())
    }
}

/// Removes the output of the commands from a value of the key `operation`.
pub fn hide_output(operation: &mut Map<String, Value>) {
    let record = operation.get_mut(Backups::KEY).and_then(Value::as_object_mut);
    for field in record.into_iter().flat_map(Map::values_mut) {
        let results = match field {
            Value::Array(results) => results,
            one => std::slice::from_mut(one),
        };
        for result in results.iter_mut().filter_map(Value::as_object_mut) {
            result.shift_remove("output");
        }
    }
}

/// Returns when the last good backup began, by the clock of the member that took it.
pub fn last_good_backup_start(view: &ClusterView) -> Option<DateTime<Utc>> {
    Backups::of(view).last_good.map(|run| run.started)
}

fn data_identity(view: &ClusterView) -> String {
    let restore = Restore::last(view).map(|it| it.id).unwrap_or_default();
    let upgrade = Upgrade::last(view).map(|it| format!("{}/{}", it.id, it.is_rolled_back));
    let system_id = view.initialize.as_deref().unwrap_or_default();
    format!("{system_id}/{restore}/{}", upgrade.unwrap_or_default())
}

/// Names the operation during which no backup may run. An upgrade includes its backup hook.
pub fn running_operation(view: &ClusterView) -> Option<&'static str> {
    let is_restoring = Restore::pending(view).is_some_and(|it| it.step == OperationStep::Running)
        || Restore::last(view).is_some_and(|it| it.step < OperationStep::Done);
    let is_upgrading = Upgrade::pending(view).is_some_and(|it| it.step == OperationStep::Running)
        || Upgrade::last(view).is_some_and(|it| it.step < OperationStep::Done);
    if is_restoring {
        Some("a restore is under way")
    } else {
        is_upgrading.then_some("an upgrade is under way")
    }
}

/// Returns why no backup may begin now.
pub fn obstacle(view: &ClusterView, is_requested: bool) -> Option<&'static str> {
    if let Some(operation) = running_operation(view) {
        Some(operation)
    } else if view.is_unlocked() || view.system_id().is_none() || view.config.is_none() {
        // In a new store the leader takes its lock before it writes `/config`, which may have a pause.
        Some("the cluster has no leader")
    } else {
        // During `dcs move`, which pauses the cluster, each of the two stores would grant a claim.
        (ClusterSettings::stored(view).pause && !is_requested).then_some("the cluster is paused")
    }
}

/// What a member is, as far as a backup is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupSource {
    /// The leader, with a server that runs. `has_standbys`: another member without a damaged page streams.
    Leader {
        has_standbys: bool,
    },
    /// A standby that streams on the leader's timeline, is not far behind, and has no damaged page.
    Standby,
    Unfit,
}

impl BackupSource {
    /// Judges this member's server.
    pub fn of(view: &ClusterView, me: &MemberName, postgres: &Observation) -> Self {
        let leads = view.leader_name() == Some(me);
        let intact = view.members.iter().filter(|it| !it.data.unfit.has(Unfit::DamagedPage));
        let has_standbys = intact.clone().any(|it| it.name != *me && it.data.is_streaming());
        let timeline = view.leader_member().and_then(|leader| leader.data.timeline);
        // The leader writes lost records back only while the key is absent, so no claim may create it first.
        let awaits_key = !view.has_operation_key()
            && postgres
                .storage
                .operations
                .as_deref()
                .is_some_and(|it| *it != Operations::default());
        match &postgres.server {
            _ if postgres.state != State::Running || awaits_key => Self::Unfit,
            ServerStatus::Primary { .. } if leads => Self::Leader { has_standbys },
            ServerStatus::Standby(_) if leads && is_standby_cluster(view) => {
                Self::Leader { has_standbys }
            }
            ServerStatus::Standby(standby)
                if !leads
                    && standby.streaming
                    && !standby.replay_paused
                    && intact.clone().any(|it| it.name == *me)
                    && Some(standby.timeline) == timeline
                    && standby.replayed.is_some_and(|replayed| {
                        view.status.optime.0.saturating_sub(replayed.0) <= MAX_LAG_BYTES
                    }) =>
            {
                Self::Standby
            }
            ServerStatus::Primary { .. }
            | ServerStatus::Standby(_)
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => Self::Unfit,
        }
    }
}

/// True if the cluster has no primary of its own, so that only a command that works on a standby can back it up.
pub fn is_standby_cluster(view: &ClusterView) -> bool {
    ClusterSettings::stored(view).standby_cluster.is_some()
}

/// What every member knows alike about the backups. A change of it begins all waits again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSituation {
    pub record: Backups,
    /// Why the last good backup does not suffice: any reason but `Request` and `Retry`.
    pub outdated: Option<BackupReason>,
    pub obstacle: Option<&'static str>,
    /// Only a member with a repository sets it.
    pub is_verification_due: bool,
}

/// The member that asks the rule.
#[derive(Clone, Copy, Debug)]
pub struct BackupCandidate<'a> {
    pub name: &'a MemberName,
    pub source: BackupSource,
    /// `backup.from_standby` in its file.
    pub from_standby: bool,
    /// Milliseconds for which this member has seen the same situation.
    pub unchanged_ms: u64,
    /// Milliseconds that it leaves to each better choice.
    pub turn_ms: u64,
}

/// The next step of a member that does not run the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupStep {
    Wait,
    /// Claim the backup, and run the command.
    Begin(BackupReason),
    /// Record that the runner was lost.
    EndClaim,
}

impl BackupSituation {
    /// Reads the situation. `next_after` returns the first time of the schedule after a given one. `good_seen_at`: when
    /// this member first saw the last good backup, by the same clock as `now`.
    pub fn of(
        view: &ClusterView,
        now: DateTime<Utc>,
        good_seen_at: DateTime<Utc>,
        next_after: impl Fn(DateTime<Utc>) -> Option<DateTime<Utc>>,
    ) -> Self {
        let record = Backups::of(view);
        let outdated = record.last_good.as_ref().map_or(Some(BackupReason::First), |good| {
            // One clock that was years ahead must not end all backups until then. But while that member keeps the
            // schedule by its own clock, each backup here would make its next one due. So a whole period must pass
            // without one.
            let missed = next_after(good_seen_at).and_then(&next_after);
            let is_scheduled =
                next_after(good.started).into_iter().chain(missed).any(|at| at <= now);
            if good.data != data_identity(view) {
                Some(BackupReason::NewData)
            } else if is_scheduled {
                // The schedule is tested before the gap, so that standbys keep it while the leader takes no backups.
                Some(BackupReason::Schedule)
            } else {
                archive_gap_since(view).map(|_| BackupReason::ArchiveGap)
            }
        });
        let obstacle = obstacle(view, record.requested.or(record.verification_requested).is_some());
        Self { record, outdated, obstacle, is_verification_due: false }
    }

    fn due(&self) -> Option<BackupReason> {
        let retry = self.record.failures().next().map(|_| BackupReason::Retry);
        let verification = self.is_verification_due.then_some(BackupReason::Verification);
        let requested = self.record.requested.map(|_| BackupReason::Request);
        let requested = requested.or(self.record.verification_requested.and(verification));
        requested.or(retry).or(self.outdated).or(verification)
    }

    /// Decides whether a backup is due, and whether this member takes it.
    pub fn next_step(&self, member: &BackupCandidate<'_>) -> BackupStep {
        if let Some(run) = &self.record.running {
            // A claim under the own name is of an earlier agent, whose command has ended with it.
            let is_lost = run.member == *member.name || member.unchanged_ms >= CLAIM_EXPIRY_MS;
            return if is_lost { BackupStep::EndClaim } else { BackupStep::Wait };
        }
        match (self.due(), self.obstacle, self.turn_of(member)) {
            (Some(reason @ BackupReason::Verification), None, _) => {
                // The primary does it only if no standby comes.
                let may_begin = member.source == BackupSource::Standby
                    || member.source == BackupSource::Leader { has_standbys: false }
                        && (member.unchanged_ms >= ALONE_MS
                            || self.record.verification_requested.is_some());
                if may_begin { BackupStep::Begin(reason) } else { BackupStep::Wait }
            }
            (Some(reason), None, Some(turn))
                if member.unchanged_ms >= self.retry_pause_ms() + turn * member.turn_ms =>
            {
                BackupStep::Begin(reason)
            }
            _ => BackupStep::Wait,
        }
    }

    /// Returns the place of a member among those that may take the backup, from 0 to 2.
    fn turn_of(&self, member: &BackupCandidate<'_>) -> Option<u64> {
        // A standby's backup begins at its last restartpoint, which may be from before the gap or the restore.
        let prefers_leader =
            matches!(self.outdated, Some(BackupReason::NewData | BackupReason::ArchiveGap));
        let has_failed = self.record.failures().any(|result| result.run.member == *member.name);
        let needs_leader =
            self.outdated == Some(BackupReason::ArchiveGap) && self.record.requested.is_none();
        match (member.source, member.from_standby && !needs_leader) {
            (BackupSource::Unfit, _) | (BackupSource::Standby, false) => None,
            (BackupSource::Leader { .. }, false)
            | (BackupSource::Leader { has_standbys: false }, true) => Some(0),
            (BackupSource::Leader { .. } | BackupSource::Standby, true) if has_failed => Some(2),
            (BackupSource::Leader { .. }, true) => Some(u64::from(!prefers_leader)),
            (BackupSource::Standby, true) => Some(u64::from(prefers_leader)),
        }
    }

    /// Returns the pause after the failures so far. An operator who asks has repaired something, and does not wait.
    fn retry_pause_ms(&self) -> u64 {
        let (first, longest) = RETRY_PAUSE_MS;
        // A storage that damages or loses each backup must not be filled with new ones.
        let is_repair = |reason| matches!(reason, BackupReason::First | BackupReason::ArchiveGap);
        let results = self.record.results.iter().filter(|_| self.outdated.is_some_and(is_repair));
        let repairs = results.take_while(|it| is_repair(it.run.reason)).skip(2).count();
        match self.record.failures().count().max(repairs).min(MAX_RESULTS) {
            failures if failures == 0 || self.record.requested.is_some() => 0,
            // A cancelled backup counts as failed, and must not begin again at once.
            _ if self.record.is_cancelled => longest,
            failures => (first << (failures - 1)).min(longest),
        }
    }

    /// Returns the problem of a backup that has failed, or is due and does not begin.
    pub fn problem(&self, unchanged_ms: u64) -> Option<Problem> {
        let what = if let Some(last) = self.record.failures().next() {
            let why = last.failure.as_deref().unwrap_or_default();
            format!("the last backup failed on {}: {why}", last.run.member)
        } else if let Some(BackupResult { run, failure: Some(why), .. }) = &self.record.verification
        {
            let what = format!("the last verification of a backup failed on {}: {why}", run.member);
            let advice = "`hathi ctl backup --list` shows the error; run `hathi ctl backup`, and then `hathi ctl backup --verify`";
            return Some(Problem::with_advice(ProblemKind::Backup, &what, advice));
        } else if self.record.running.is_none() && unchanged_ms >= OVERDUE_MS {
            format!(
                "a backup ({}) has been due for more than {} minutes, but {}",
                self.due()?.as_str(),
                OVERDUE_MS / 60_000,
                self.obstacle.unwrap_or("no healthy member may take it")
            )
        } else {
            return None;
        };
        Some(Problem::new(ProblemKind::Backup, &what))
    }
}

/// What a member with the section `backup` shows of the cluster's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    pub problem: Option<Problem>,
    /// The start of the last good backup.
    pub last_good: Option<DateTime<Utc>>,
    /// The second time of the schedule after that: by then one backup has been missed altogether.
    pub too_old_at: Option<DateTime<Utc>>,
    /// The start of the last verification, and its findings if it has succeeded.
    pub verification: Option<(DateTime<Utc>, Option<Verified>)>,
}
