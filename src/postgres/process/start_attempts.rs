//! Repeats a start that failed: with the configuration of the last start, and without entries of
//! postgresql.auto.conf. (PG-544, PG-549)
//!
//! ```text
//!  the start fails ──► the next change of the plan ──► it runs: log what is not in force, and why
//!                        ▲          │
//!                        └─ it fails┴─ nothing is left: everything as it was, and the first error
//! ```
//!
//! An attempt that succeeds proves nothing against the configuration: the machine may have recovered meanwhile,
//! or the earlier files may need no write. A change outlasts the start only if PostgreSQL has named a reason
//! to refuse the configuration. (PG-643)

use crate::blocking::run_blocking;
use crate::config::auto_conf::AutoConf;
use crate::config::last_start::{RESTORE_COMMAND, RevertedValues};
use crate::config::{PostgresSettings, auto_conf};
use crate::process::start::Starter;
use crate::process::subprocess::SubprocessOptions;
use hathi_dcs::Deadline;
use hathi_model::effects::{PgError, StartOutcome};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::process::Command;

/// Maximum number of entries that are tried one by one.
const MAX_SINGLE_ENTRIES: usize = 4;

/// How an attempt differs from the start that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StartChange {
    /// Uses the configured values of the last start.
    last_values: bool,
    /// Lines of postgresql.auto.conf that are set aside.
    disabled_lines: BTreeSet<usize>,
    without_restore_command: bool,
}

impl StartChange {
    /// Returns the part of a successful change that outlasts the start. `restore_command` needs no refusal,
    /// because it is left out only if the shell has shown that it cannot run it. (PG-643)
    fn outlasting_start(&self, is_refused: bool) -> Self {
        if is_refused {
            return self.clone();
        }
        Self { without_restore_command: self.without_restore_command, ..Self::default() }
    }
}

/// Returns the attempts in their order. The first one that succeeds ends them, so the small changes
/// come first. Before an operator's entry or `restore_command` is touched, the start has to fail with it twice.
fn plan(
    has_last_values: bool,
    suspects: &BTreeSet<usize>,
    restores: bool,
) -> VecDeque<StartChange> {
    let without = |last_values, disabled_lines: &BTreeSet<usize>| StartChange {
        last_values,
        disabled_lines: disabled_lines.clone(),
        without_restore_command: false,
    };
    let mut plan = VecDeque::new();
    if has_last_values {
        plan.push_back(without(true, &BTreeSet::new()));
    }
    if !suspects.is_empty() || restores {
        plan.push_back(StartChange::default());
    }
    if (2..=MAX_SINGLE_ENTRIES).contains(&suspects.len()) {
        plan.extend(suspects.iter().map(|line| without(false, &BTreeSet::from([*line]))));
    }
    if !suspects.is_empty() {
        plan.push_back(without(false, suspects));
        plan.extend(has_last_values.then(|| without(true, suspects)));
    }
    if restores {
        let alone = StartChange { without_restore_command: true, ..StartChange::default() };
        plan.push_back(alone.clone());
        plan.extend(has_last_values.then_some(StartChange { last_values: true, ..alone }));
    }
    plan
}

/// True if the shell cannot run the `restore_command`. No other failure may cost a standby its archive: a promotion would
/// miss the WAL there.
async fn cannot_run_restore_command(failed_settings: &PostgresSettings, by: Deadline) -> bool {
    let Some(text) = failed_settings.recovery_conf.get(RESTORE_COMMAND) else { return false };
    // As PostgreSQL asks for a timeline that does not exist. A wrapper may hide the missing program from a mere look.
    let text = text.replace("%f", "FFFFFFFF.history").replace("%p", "pg_wal/RECOVERYHISTORY");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &text]).current_dir(&failed_settings.data_dir);
    let by = by.earlier(Deadline::in_ms(5_000));
    let ended = SubprocessOptions::new(RESTORE_COMMAND).by(by).quiet().run(command).await;
    // The codes of a shell for "not executable" and "not found".
    ended.is_ok_and(|ended| matches!(ended.status.code(), Some(126 | 127)))
}

/// A start that failed, with the attempts that are left.
pub(crate) struct FailedStart {
    /// The error of the first attempt.
    pub why: PgError,
    failed_settings: Arc<PostgresSettings>,
    /// The reason for which PostgreSQL refuses the configuration. `None`: the cause may be the machine.
    refusal: Option<String>,
    /// What was reverted before, and what has to be for the values of the last start.
    reverted: RevertedValues,
    last_values: RevertedValues,
    auto_conf: AutoConf,
    current: StartChange,
    remaining_changes: VecDeque<StartChange>,
}

impl Starter {
    /// Plans the attempts after a start that ended by itself. `was_running`: the postmaster began.
    ///
    /// # Errors
    /// `why`, if there is nothing else to try.
    pub(super) async fn plan_attempts(
        &self,
        why: PgError,
        failed_settings: Arc<PostgresSettings>,
        was_running: bool,
        by: Deadline,
    ) -> Result<FailedStart, PgError> {
        let (reverted, last_values, started) = {
            let memory = self.server.active_settings.start_memory();
            (memory.reverted.clone(), memory.changes_since_start(), memory.started_auto_conf())
        };
        let settings = failed_settings.clone();
        let auto_conf = run_blocking(move || AutoConf::read(&settings, started)).await;
        let auto_conf = auto_conf.unwrap_or_default();
        let suspects = if auto_conf.is_empty() {
            BTreeSet::new()
        } else {
            auto_conf.suspects(&self.parameter_contexts(&failed_settings, by).await)
        };
        let restores = was_running && cannot_run_restore_command(&failed_settings, by).await;
        let remaining_changes = plan(last_values.is_some(), &suspects, restores);
        if remaining_changes.is_empty() {
            self.revert(RevertedValues::default());
            return Err(why);
        }
        let refusal =
            if was_running { self.find_refusal(failed_settings.clone(), by).await } else { None };
        let (last_values, current) = (last_values.unwrap_or_default(), StartChange::default());
        Ok(FailedStart {
            why,
            failed_settings,
            refusal,
            reverted,
            last_values,
            auto_conf,
            current,
            remaining_changes,
        })
    }

    /// Prepares the next attempt. `false`: none is left, and everything is configured as before.
    pub(super) async fn next_attempt(&self, failed: &mut FailedStart) -> bool {
        let next = failed.remaining_changes.pop_front();
        let is_planned = next.is_some();
        if !is_planned {
            // The next start is tried with what is configured.
            failed.reverted = RevertedValues::default();
        }
        self.apply_change(failed, next.unwrap_or_default()).await;
        is_planned
    }

    /// Makes the settings and postgresql.auto.conf differ from those of the failed start by this change alone.
    async fn apply_change(&self, failed: &mut FailedStart, change: StartChange) {
        let reverted =
            if change.last_values { &failed.last_values } else { &failed.reverted }.clone();
        self.revert(if change.without_restore_command {
            reverted.and_restore_command(&failed.failed_settings)
        } else {
            reverted
        });
        if change.disabled_lines != failed.current.disabled_lines {
            let (auto_conf, disabled_lines) =
                (failed.auto_conf.clone(), change.disabled_lines.clone());
            let written = run_blocking(move || auto_conf.write_without(&disabled_lines)).await;
            if let Some(Err(why)) = written {
                tracing::warn!(target: "hathi::postgres", "postgresql.auto.conf: {why}");
            }
        }
        failed.current = change;
    }

    /// Ends the attempts, because the last one was stopped or took long. Everything is configured as before.
    pub(super) async fn end_attempts(&self, mut failed: FailedStart) -> PgError {
        failed.remaining_changes.clear();
        self.next_attempt(&mut failed).await;
        failed.why
    }

    /// Takes back what PostgreSQL has not refused, after an attempt has succeeded. Logs what stays out of force,
    /// and why.
    pub(super) async fn conclude_attempts(&self, mut failed: FailedStart, outcome: StartOutcome) {
        let reason = failed.refusal.clone();
        let reason =
            reason.unwrap_or_else(|| format!("{}; PostgreSQL's log may say more", failed.why));
        let lasting_change = failed.current.outlasting_start(failed.refusal.is_some());
        if lasting_change != failed.current {
            tracing::warn!(
                target: "hathi::postgres",
                "PostgreSQL did not start as configured, and has started with earlier values. The configured ones \
                 take effect as far as a reload can, and the next start tries them again. The reason: {reason}"
            );
            self.apply_change(&mut failed, lasting_change).await;
            self.server.mark_settings_due(); // PG-622
            // The start has recorded the values of its attempt as reverted.
            self.server.active_settings.save_last_start().await;
        }
        let FailedStart { auto_conf, current, .. } = failed;
        if current.last_values || current.without_restore_command {
            self.config_files.report_reverted(&reason, outcome).await;
        }
        if current.disabled_lines.is_empty() {
            return;
        }
        match run_blocking(move || auto_conf.save_refused_lines(&current.disabled_lines)).await {
            Some(Ok(lines)) => tracing::warn!(
                target: "hathi::postgres",
                "PostgreSQL does not start with {lines}, and runs without it. What was set aside is kept in \
                 postgresql.auto.conf.refused; correct it and set it again with ALTER SYSTEM. The reason: {reason}"
            ),
            Some(Err(why)) => tracing::error!(
                target: "hathi::postgres",
                "PostgreSQL runs without entries of postgresql.auto.conf, which are comments there now. They could \
                 not be copied to postgresql.auto.conf.refused: {why}"
            ),
            None => {}
        }
    }

    fn revert(&self, reverted: RevertedValues) {
        self.server.active_settings.change_start_memory(|memory| memory.reverted = reverted);
    }

    /// Asks the program when each parameter can be changed. Empty if it does not say.
    async fn parameter_contexts(
        &self,
        settings: &PostgresSettings,
        by: Deadline,
    ) -> BTreeMap<String, String> {
        let mut command = Command::new(settings.binary("postgres"));
        command.arg("--describe-config");
        let by = by.earlier(Deadline::in_ms(5_000));
        let ended =
            SubprocessOptions::new("postgres --describe-config").by(by).quiet().run(command);
        ended.await.map(|ended| auto_conf::contexts(&ended.stdout)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-643 (what outlasts a start).
    #[test]
    fn only_a_refusal_makes_a_change_last() {
        let change = |last_values, lines: &[usize], without_restore_command| StartChange {
            last_values,
            disabled_lines: lines.iter().copied().collect(),
            without_restore_command,
        };
        for (succeeded, without_refusal) in [
            (change(true, &[], false), change(false, &[], false)),
            (change(false, &[3], false), change(false, &[], false)),
            (change(true, &[], true), change(false, &[], true)),
        ] {
            assert_eq!(succeeded.outlasting_start(true), succeeded);
            assert_eq!(succeeded.outlasting_start(false), without_refusal, "{succeeded:?}");
        }
    }

    /// Proves PG-549 (the order of the attempts).
    #[test]
    fn small_changes_are_tried_first() {
        let change = |last_values, lines: &[usize]| StartChange {
            last_values,
            disabled_lines: lines.iter().copied().collect(),
            without_restore_command: false,
        };
        let all = [1, 2, 3, 4, 5];
        for (has_last_values, suspects, expected) in [
            (false, &[][..], vec![]),
            (true, &[], vec![change(true, &[])]),
            (false, &[3], vec![change(false, &[]), change(false, &[3])]),
            (
                true,
                &[3, 4],
                vec![
                    change(true, &[]),
                    change(false, &[]),
                    change(false, &[3]),
                    change(false, &[4]),
                    change(false, &[3, 4]),
                    change(true, &[3, 4]),
                ],
            ),
            (false, &all, vec![change(false, &[]), change(false, &all)]),
        ] {
            let suspects = suspects.iter().copied().collect();
            assert_eq!(plan(has_last_values, &suspects, false), expected, "{suspects:?}");
        }
        let last = StartChange { without_restore_command: true, ..change(false, &[]) };
        assert_eq!(plan(false, &BTreeSet::new(), true), [change(false, &[]), last]);
    }
}
