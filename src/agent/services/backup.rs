//! Takes the backups of the section `backup`, beside the HA loop. `hathi_model::backup` decides. (HA-750 … HA-756)
//!
//! The service wakes with the views that the cycles publish, and has a timer only while its command runs.

use crate::active_config::ActiveConfig;
use crate::ports::publisher::Publisher;
use crate::services::cycle_views::next_view;
use chrono::{DateTime, Utc};
use hathi_api::Snapshot;
use hathi_config::BackupSection;
use hathi_dcs::{ClusterView, Dcs, Deadline, Millis, boottime};
use hathi_model::backup::{
    self, BackupCandidate, BackupResult, BackupRun, BackupSituation, BackupSource, BackupStatus,
    BackupStep, Backups, CLAIM_LIFETIME_MS, RENEWAL_INTERVAL_MS,
};
use hathi_model::operation::{Operations, UpdateError};
use hathi_postgres::settings::subprocess::{GRACE_PERIOD, ProcessOutput, run_tethered};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time limit in milliseconds for a change of the record.
const WRITE_LIMIT_MS: u64 = 10_000;
/// Time between two looks at the cluster while the command runs, and between two attempts to write.
const TICK: Duration = Duration::from_secs(1);
/// Characters of the command's output that the record keeps.
const MAX_OUTPUT_CHARS: usize = 300;

/// The backups of one member.
pub struct BackupService {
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
        dcs: Arc<dyn Dcs>,
        configuration: Arc<ActiveConfig>,
        publisher: Arc<Publisher>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        Self { dcs, configuration, publisher, snapshots, seen: None, good_seen: (None, Utc::now()) }
    }

    /// Runs until the agent ends.
    pub async fn run(mut self) {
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

    /// Does what this view asks of the member, which is usually nothing. After a failed write the next view decides again.
    async fn serve(&mut self, section: &BackupSection, snapshot: &Snapshot, view: &ClusterView) {
        let (situation, unchanged_ms) = self.observe(section, view);
        let name = &snapshot.settings.me;
        let source_in = |view: &ClusterView| match snapshot.status.task {
            Some(_) => BackupSource::Unfit,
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
            let is_same = BackupSituation::of(latest, now, good_seen_at, |it| {
                section.schedule.next_after(it)
            }) == situation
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
                    let failure = Some("its agent was stopped, or lost the DCS".to_owned());
                    record.end(BackupResult { run, seconds: None, failure, output: None });
                    Some(None)
                }
                BackupStep::Wait => None,
            }
        };
        let taken = update(&*self.dcs, Deadline::in_ms(WRITE_LIMIT_MS), take_step).await;
        match taken {
            Ok(Some(run)) => {
                self.execute(section, run, snapshot.postgres.is_primary, sent_at).await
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
        let situation = BackupSituation::of(view, now, self.good_seen.1, next_after);
        self.seen.take_if(|(seen, _)| *seen != situation);
        let since = self.seen.get_or_insert_with(|| (situation.clone(), boottime())).1;
        let unchanged_ms = boottime().since(since);
        let too_old_at = last_good.and_then(next_after).and_then(next_after);
        self.show(BackupStatus { problem: situation.problem(unchanged_ms), last_good, too_old_at });
        (situation, unchanged_ms)
    }

    fn show(&self, status: BackupStatus) {
        let is_new = self.snapshots.borrow().backup != status;
        if is_new {
            self.publisher.change(|snapshot| snapshot.backup = status);
        }
    }

    /// Runs the command for a claim that was sent at `claimed_at`, and records the result.
    async fn execute(
        &mut self,
        section: &BackupSection,
        run: BackupRun,
        is_of_primary: bool,
        claimed_at: Millis,
    ) {
        tracing::info!("a backup begins ({})", run.reason.as_str());
        let ended = tokio::select! {
            ended = run_tethered("backup", &section.command) => ended.map_err(|why| why.to_string()),
            why = self.keep_claim(section, &run, claimed_at) => Err(format!("it was ended, because {why}")),
        };
        let seconds = boottime().since(claimed_at) / 1_000;
        let (failure, output) = match ended {
            Ok(ProcessOutput { status, .. }) if status.success() => (None, None),
            Ok(ProcessOutput { status, last_lines, .. }) => {
                (Some(status.to_string()), find_error_line(&last_lines))
            }
            Err(why) => {
                // The command is still being ended, and the claim keeps the next one from beginning.
                tokio::time::sleep(GRACE_PERIOD).await;
                (Some(why), None)
            }
        };
        match &failure {
            Some(why) => tracing::warn!("the backup failed after {seconds} s: {why}"),
            None => tracing::info!("the backup succeeded after {seconds} s"),
        }
        let result = BackupResult { run, seconds: Some(seconds), failure, output };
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

    /// Renews the claim for as long as the command may run, and then returns why it may not. (HA-751, HA-754)
    async fn keep_claim(
        &mut self,
        section: &BackupSection,
        run: &BackupRun,
        claimed_at: Millis,
    ) -> String {
        let renew = |record: &mut Backups, _: &ClusterView| {
            let is_own = record.running.as_ref().is_some_and(|claim| claim.is_same(run));
            is_own.then(|| record.renewals = record.renewals.wrapping_add(1))
        };
        let mut renewed_at = claimed_at;
        loop {
            tokio::time::sleep(TICK).await;
            let view = self.snapshots.borrow().last_view.clone();
            if let Some(view) = view {
                self.observe(section, &view);
                if let Some(operation) = backup::running_operation(&view) {
                    return operation.to_owned();
                }
            }
            let (now, lifetime) = (boottime(), Deadline(renewed_at.plus(CLAIM_LIFETIME_MS)));
            if now.since(claimed_at) / 1_000 >= section.timeout {
                return format!("backup.timeout is {} s", section.timeout);
            }
            if lifetime.left().is_zero() {
                return "the DCS did not answer".to_owned();
            }
            if now.since(renewed_at) >= RENEWAL_INTERVAL_MS {
                let by = Deadline::in_ms(WRITE_LIMIT_MS).earlier(lifetime);
                match update(&*self.dcs, by, renew).await {
                    Ok(()) => renewed_at = now,
                    Err(UpdateError::Dcs(_)) => {}
                    Err(UpdateError::Gone(_) | UpdateError::Refused(_)) => {
                        return "the DCS has lost its claim".to_owned();
                    }
                }
            }
        }
    }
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

/// Returns the last line that names an error, or else the last line, without the passwords that can be recognised.
fn find_error_line(last_lines: &str) -> Option<String> {
    let error = last_lines.lines().rfind(|line| line.contains("ERROR"));
    let line = error.or(last_lines.lines().next_back())?;
    let masked = hathi_config::masked("", &Value::from(line.trim()));
    Some(masked.as_str()?.replace(char::is_control, " ").chars().take(MAX_OUTPUT_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CTL-761 (the error line).
    #[test]
    fn the_last_error_line_is_kept() {
        for (lines, expected) in [
            ("", None),
            ("one\n two\x1b", Some("two ")),
            ("ERROR: one\nERROR: [056]: two\n  HINT: three", Some("ERROR: [056]: two")),
            ("no login with password=dummy", Some("no login with password=***")),
        ] {
            assert_eq!(find_error_line(lines).as_deref(), expected);
        }
        assert_eq!(find_error_line(&"ä".repeat(1_000)).unwrap().chars().count(), MAX_OUTPUT_CHARS);
    }
}
