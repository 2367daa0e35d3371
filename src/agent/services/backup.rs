//! Takes and verifies the backups of the section `backup`, beside the HA loop. `hathi_model::backup` decides.
//!
//! The service wakes with the views that the cycles publish, and has a timer only while its command runs.

use crate::active_config::ActiveConfig;
use crate::ports::publisher::Publisher;
use crate::services::cycle_views::next_view;
use chrono::{DateTime, Utc};
use hathi_api::Snapshot;
use hathi_config::{BackupMethod, BackupSection, Repository};
use hathi_dcs::{ClusterView, Dcs, Deadline, MemberName, Millis, boottime};
use hathi_model::archive::ArchiveProgress;
use hathi_model::backup::{
    self, BackupCandidate, BackupResult, BackupRun, BackupSituation, BackupSource, BackupStatus,
    BackupStep, Backups, CLAIM_LIFETIME_MS, MIN_PROGRESS_BYTES, RENEWAL_INTERVAL_MS,
};
use hathi_model::observation::ServerStatus;
use hathi_model::operation::{Operations, UpdateError};
use hathi_model::problem::Problem;
use hathi_postgres::data_dir::blocking::run_blocking_until;
use hathi_postgres::repository::{self, BackupError, Wanted, verification};
use hathi_postgres::subprocess::{GRACE_PERIOD, run_tethered};
use hathi_postgres::{LocalPostgres, PostgresSettings};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time limit in milliseconds for a change of the record.
const WRITE_LIMIT_MS: u64 = 10_000;
/// Time between two looks at the cluster while the command runs, and between two attempts to write.
const TICK: Duration = Duration::from_secs(1);
/// Time for which a verification waits until its standby has replayed what is archived.
const REPLAY_LIMIT: Duration = Duration::from_secs(600);
/// The variable by which the processes of a backup are found.
const MARK_VARIABLE: &str = "HATHI_BACKUP_START";

/// Why work was ended before it had a result.
#[derive(Debug, thiserror::Error)]
enum Ending {
    #[error("backup.timeout is {0} s")]
    Timeout(u64),
    /// It says nothing of the work itself.
    #[error("{0}")]
    Interrupted(&'static str),
}

/// The backups of one member.
pub struct BackupService {
    postgres: LocalPostgres,
    /// The problem of the backup that runs here.
    stall: Option<Problem>,
    dcs: Arc<dyn Dcs>,
    configuration: Arc<ActiveConfig>,
    publisher: Arc<Publisher>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// The last situation, and since when this member has seen it.
    seen: Option<(BackupSituation, Millis)>,
    /// The start of the last good backup, and when this member first saw that by its own wall clock.
    good_seen: (Option<DateTime<Utc>>, DateTime<Utc>),
}

impl BackupService {
    pub fn new(
        postgres: LocalPostgres,
        dcs: Arc<dyn Dcs>,
        configuration: Arc<ActiveConfig>,
        publisher: Arc<Publisher>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        let good_seen = (None, Utc::now());
        Self {
            postgres,
            stall: None,
            dcs,
            configuration,
            publisher,
            snapshots,
            seen: None,
            good_seen,
        }
    }

    /// Runs until the agent ends.
    pub async fn run(mut self) {
        if let Some(section) = self.configuration.backup_section() {
            self.remove_verification(&section).await;
        }
        let mut served_at = None;
        while let Some((snapshot, view)) = next_view(&mut self.snapshots, &mut served_at).await {
            let section = self.configuration.backup_section();
            match section.filter(|it| it.from_standby || !backup::is_standby_cluster(&view)) {
                Some(section) => self.serve(&section, &snapshot, &view).await,
                None => {
                    self.seen = None;
                    self.show(BackupStatus::default());
                }
            }
        }
    }

    /// Does what this view asks of the member, which is usually nothing. After a failed write the next view decides
    /// again.
    async fn serve(
        &mut self,
        section: &Arc<BackupSection>,
        snapshot: &Snapshot,
        view: &ClusterView,
    ) {
        let (situation, unchanged_ms) = self.observe(section, view);
        let (name, settings, pg) =
            (&snapshot.settings.me, self.postgres.settings(), &snapshot.postgres);
        // The first is a primary whose restart for `archive_mode` is pending.
        let is_unready = if pg.is_primary {
            pg.storage.archive == ArchiveProgress::Off
        } else {
            settings.has_apply_delay()
        };
        let source_in = |view: &ClusterView| match snapshot.status.task {
            Some(_) => BackupSource::Unfit,
            None if is_unready && section.repository().is_some() => BackupSource::Unfit,
            None => BackupSource::of(view, name, &snapshot.postgres),
        };
        let member = BackupCandidate {
            name,
            source: source_in(view),
            from_standby: section.from_standby,
            unchanged_ms,
            // A better choice notices within one `loop_wait` that a backup is due.
            turn_ms: 2 * snapshot.settings.timing.loop_wait_ms(),
        };
        let step = situation.next_step(&member);
        if step == BackupStep::Wait {
            return;
        }
        let (sent_at, good_seen_at) = (boottime(), self.good_seen.1);
        let take_step = |record: &mut Backups, latest: &ClusterView| {
            let now = Utc::now();
            let is_same = read_situation(section, latest, good_seen_at) == situation
                && source_in(latest) == member.source;
            if !is_same {
                return None;
            }
            match step {
                BackupStep::Begin(reason) => {
                    Some(Some(record.begin(name.clone(), reason, now, latest)))
                }
                BackupStep::EndClaim => {
                    let run = record.running.clone()?;
                    let failure = Some("its agent was stopped, or lost the store".to_owned());
                    record.end(BackupResult::new(run, failure));
                    Some(None)
                }
                BackupStep::Wait => None,
            }
        };
        let taken = update(&*self.dcs, Deadline::in_ms(WRITE_LIMIT_MS), take_step).await;
        match taken {
            Ok(Some(run)) => {
                let (view, snapshots) = (view.clone(), self.snapshots.clone());
                let work = Work { section: section.clone(), settings, view, snapshots };
                self.execute(work, run, pg.is_primary, sent_at).await;
                self.remove_verification(section).await;
            }
            Ok(None) | Err(UpdateError::Refused(_)) => {}
            Err(why) => tracing::warn!("the record of the backups cannot be written: {why}"),
        }
    }

    /// Shows the state of the backups. Returns the situation, and the milliseconds for which it has been the same.
    fn observe(&mut self, section: &BackupSection, view: &ClusterView) -> (BackupSituation, u64) {
        let next_after = |time| section.schedule.next_after(time);
        let (last_good, now) = (backup::last_good_backup_start(view), Utc::now());
        if last_good != self.good_seen.0 || now < self.good_seen.1 {
            self.good_seen = (last_good, now);
        }
        let situation = read_situation(section, view, self.good_seen.1);
        self.seen.take_if(|(seen, _)| *seen != situation);
        let since = self.seen.get_or_insert_with(|| (situation.clone(), boottime())).1;
        let unchanged_ms = boottime().since(since);
        let too_old_at = last_good.and_then(next_after).and_then(next_after);
        let problem = self.stall.clone().or_else(|| situation.problem(unchanged_ms));
        let verification =
            situation.record.verification.as_ref().map(|it| (it.run.started, it.verified));
        self.show(BackupStatus { problem, last_good, too_old_at, verification });
        (situation, unchanged_ms)
    }

    fn show(&self, status: BackupStatus) {
        let is_new = self.snapshots.borrow().backup != status;
        if is_new {
            self.publisher.change(|snapshot| snapshot.backup = status);
        }
    }

    async fn remove_verification(&self, section: &BackupSection) {
        let settings = self.postgres.settings();
        repository::temporary_copy::remove_abandoned(&settings, &section.verify).await;
        let directory = verification::directory(&settings, &section.verify);
        if let Err(why) = verification::remove(directory).await {
            tracing::warn!("the data of a verification were not deleted: {why}");
        }
    }

    /// Does the work of a claim that was sent at `claimed_at`, and records the result.
    async fn execute(
        &mut self,
        mut work: Work,
        run: BackupRun,
        is_of_primary: bool,
        claimed_at: Millis,
    ) {
        let (noun, section, leader) =
            (run.noun(), work.section.clone(), work.view.leader_name().cloned());
        tracing::info!("a {noun} begins ({})", run.reason.as_str());
        let (mut result, mut snapshots) =
            (BackupResult::new(run.clone(), None), self.snapshots.clone());
        let interruption =
            async { snapshots.wait_for(|it| must_yield(it, leader.as_ref())).await.is_ok() };
        let ended = tokio::select! {
            ended = work.run(&mut result) => Ok(ended),
            _ = interruption, if run.is_verification() => Err(Ending::Interrupted("the cluster is changing")),
            why = self.keep_claim(&section, &run, claimed_at) => Err(why),
        };
        let seconds = boottime().since(claimed_at) / 1_000;
        let is_repeated = run.is_verification() && matches!(ended, Err(Ending::Interrupted(_)));
        (result.seconds, self.stall) = ((!is_repeated).then_some(seconds), None);
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(why)) => (result.failure, result.output) = (Some(why.what), why.output),
            Err(why) => {
                // The command is still being ended, and the claim keeps the next one from beginning.
                tokio::time::sleep(GRACE_PERIOD).await;
                (result.failure, result.backup) =
                    (Some(format!("it was ended, because {why}")), None);
            }
        }
        match &result.failure {
            Some(why) => tracing::warn!("the {noun} failed after {seconds} s: {why}"),
            None => tracing::info!("the {noun} succeeded after {seconds} s"),
        }
        let is_of_primary = is_of_primary && !run.is_verification();
        let end = |record: &mut Backups, view: &ClusterView| {
            let result = if is_of_primary { result.of_primary(view) } else { result.clone() };
            let is_own = record.running.as_ref().is_some_and(|claim| claim.is_same(&result.run));
            is_own.then(|| record.end(result))
        };
        // A DCS that does not answer is a problem of its own, and no backup can begin until it does.
        while let Err(UpdateError::Dcs(_)) =
            update(&*self.dcs, Deadline::in_ms(WRITE_LIMIT_MS), end).await
        {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Renews the claim for as long as the command may run, and then returns why it may not.
    async fn keep_claim(
        &mut self,
        section: &BackupSection,
        run: &BackupRun,
        claimed_at: Millis,
    ) -> Ending {
        let renew = |record: &mut Backups, _: &ClusterView| {
            let is_own = record.running.as_ref().is_some_and(|claim| claim.is_same(run));
            is_own.then(|| record.renewals = record.renewals.wrapping_add(1))
        };
        let (mut renewed_at, mut progress_at, mut transferred) = (claimed_at, claimed_at, 0);
        loop {
            tokio::time::sleep(TICK).await;
            let view = self.snapshots.borrow().last_view.clone();
            if let Some(view) = view {
                let record = self.observe(section, &view).0.record;
                self.stall = record
                    .stall_problem(boottime().since(claimed_at), boottime().since(progress_at));
                if record.is_cancelled && record.running.is_some_and(|claim| claim.is_same(run)) {
                    return Ending::Interrupted("an operator has cancelled it");
                }
                if let Some(operation) = backup::running_operation(&view) {
                    return Ending::Interrupted(operation);
                }
            }
            let (now, lifetime) = (boottime(), Deadline(renewed_at.plus(CLAIM_LIFETIME_MS)));
            let timeout =
                self.configuration.backup_section().map_or(section.timeout, |it| it.timeout);
            if now.since(claimed_at) / 1_000 >= timeout {
                return Ending::Timeout(timeout);
            }
            if lifetime.left().is_zero() {
                return Ending::Interrupted("the store did not answer");
            }
            if now.since(renewed_at) >= RENEWAL_INTERVAL_MS {
                if let Some(bytes) = transferred_bytes(run).await
                    && bytes.abs_diff(transferred) >= MIN_PROGRESS_BYTES
                {
                    (progress_at, transferred) = (now, bytes);
                }
                let by = Deadline::in_ms(WRITE_LIMIT_MS).earlier(lifetime);
                match update(&*self.dcs, by, renew).await {
                    Ok(()) => renewed_at = now,
                    Err(UpdateError::Dcs(_)) => {}
                    Err(UpdateError::Gone(_) | UpdateError::Refused(_)) => {
                        return Ending::Interrupted("the store has lost its claim");
                    }
                }
            }
        }
    }
}

fn read_situation(
    section: &BackupSection,
    view: &ClusterView,
    good_seen_at: DateTime<Utc>,
) -> BackupSituation {
    let now = Utc::now();
    let mut situation =
        BackupSituation::of(view, now, good_seen_at, |it| section.schedule.next_after(it));
    if section.repository().is_some() {
        let next_after = |time| section.verify.schedule.as_ref()?.next_after(time);
        situation.is_verification_due = situation.record.is_verification_due(now, next_after);
    } else {
        // Nothing could end the problem of a verification from the time of a repository.
        situation.record.verification = None;
    }
    situation
}

/// Changes the record by a compare-and-set. If `change` returns `None`, nothing is written, and the error is `Refused`.
async fn update<T: Send>(
    dcs: &dyn Dcs,
    by: Deadline,
    change: impl Fn(&mut Backups, &ClusterView) -> Option<T> + Send + Sync,
) -> Result<T, UpdateError> {
    let changed = || UpdateError::Refused("the record of the backups has changed".to_owned());
    Operations::update(dcs, by, |all, view| change(&mut all.backups, view).ok_or_else(changed))
        .await
}

/// The work of one claim.
struct Work {
    section: Arc<BackupSection>,
    settings: Arc<PostgresSettings>,
    /// The cluster at the start.
    view: ClusterView,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Work {
    /// Adds to `result` what becomes known, also before a failure.
    async fn run(&mut self, result: &mut BackupResult) -> Result<(), BackupError> {
        let (section, mark) = (self.section.clone(), mark_of(&result.run));
        match &section.method {
            BackupMethod::Repository(repository) if result.run.is_verification() => {
                self.verify(repository, result).await?;
            }
            BackupMethod::Repository(repository) => {
                let (days, needs_full) =
                    (section.retention_days, Backups::of(&self.view).needs_full(&self.view));
                let taken = repository::take_backup(
                    repository,
                    &self.settings,
                    days,
                    needs_full,
                    (MARK_VARIABLE, &mark),
                );
                result.backup = Some(taken.await?);
            }
            BackupMethod::Command(line) => {
                let ended =
                    run_tethered("backup", &format!("env {MARK_VARIABLE}={mark} {line}")).await?;
                if !ended.status.success() {
                    return Err(BackupError::with_output(
                        ended.status.to_string(),
                        &ended.last_lines,
                    ));
                }
            }
        }
        Ok(())
    }

    async fn verify(
        &mut self,
        repository: &Repository,
        result: &mut BackupResult,
    ) -> Result<(), BackupError> {
        let (settings, verify) = (&*self.settings, &self.section.verify);
        let mut wanted = Wanted::present(&self.view, repository::major_of(settings).await?);
        // If the latest backup is unusable, the verification must fail, and not take an older one.
        wanted.backup = Backups::of(&self.view).last_good_name().cloned();
        let range = repository::find_range(repository, &wanted).await?;
        if let Some(damage) = range.backup.describe_damage() {
            return Err(damage.into());
        } else if range.ends_at_gap(self.view.status.archived) {
            return Err(format!("the archive {}", range.describe_gap()).into());
        }
        let has_replayed = |it: &Arc<Snapshot>| match &it.postgres.server {
            ServerStatus::Standby(standby) => standby.replayed >= Some(range.end),
            _ => it.postgres.is_primary,
        };
        let replayed = tokio::time::timeout(REPLAY_LIMIT, self.snapshots.wait_for(has_replayed));
        replayed.await.map_err(|_| "its standby is far behind the archive")?.map(drop)?;
        verification::prepare(
            verification::directory(settings, verify),
            range.clone(),
            settings.data_dir.clone(),
        )
        .await?;
        result.backup = Some(range.backup.name.clone());
        result.verified = Some(verification::verify(repository, &range, settings, verify).await?);
        Ok(())
    }
}

fn mark_of(run: &BackupRun) -> String {
    run.started.to_rfc3339()
}

/// Returns the bytes that the processes of a backup have read and written.
async fn transferred_bytes(run: &BackupRun) -> Option<u64> {
    let words = [format!("{MARK_VARIABLE}={}", mark_of(run)).into()];
    let sum = move || {
        let processes = hathi_process::find_by_words("environ", &words);
        processes.iter().map(|it| hathi_process::transferred_bytes(it.pid)).sum()
    };
    run_blocking_until(Deadline::in_ms(1_000), sum).await
}

/// True if a verification must make room for more urgent work.
fn must_yield(snapshot: &Snapshot, leader: Option<&MemberName>) -> bool {
    snapshot.status.task.is_some()
        || snapshot.last_view.as_ref().is_none_or(|view| view.leader_name() != leader)
}
