//! Repeats a start that failed: with values of the last start, and without entries of postgresql.auto.conf.
//!
//! ```text
//!  the start fails ──► the next change of the plan ──► it runs: log what is not in force, and why
//!                        ▲          │
//!                        └─ it fails┴─ nothing is left: everything as it was, and the first error
//! ```
//!
//! If PostgreSQL names a reason, trial starts first find the smallest change that removes it. The other attempts are
//! made on suspicion, and take back no protection.
//!
//! An attempt that succeeds proves nothing against the configuration: the machine may have recovered meanwhile,
//! or the earlier files may need no write. A change outlasts the start only if PostgreSQL has named a reason
//! to refuse the configuration.

use crate::start::Starter;
use hathi_dcs::Deadline;
use hathi_model::effects::{PgError, StartOutcome};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_settings::auto_conf::AutoConf;
use hathi_postgres_settings::last_start::{RESTORE_COMMAND, RevertedValues};
use hathi_postgres_settings::protections::{Fallback, fallback_for, is_tls};
use hathi_postgres_settings::{PostgresSettings, auto_conf};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::process::Command;

/// Maximum number of values, and of entries, that are tried one by one.
const MAX_SINGLE_ENTRIES: usize = 4;

/// How an attempt differs from the start that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StartChange {
    /// The parameters and access files that get the values of the last start.
    last_values: BTreeSet<String>,
    /// Lines of postgresql.auto.conf that are set aside.
    disabled_lines: BTreeSet<usize>,
    without_restore_command: bool,
}

impl StartChange {
    /// Returns the part of a successful change that outlasts the start. `restore_command` needs no refusal,
    /// because it is left out only if the shell has shown that it cannot run it.
    fn outlasting_start(&self, is_refused: bool) -> Self {
        if is_refused {
            return self.clone();
        }
        Self { without_restore_command: self.without_restore_command, ..Self::default() }
    }

    fn of(last_values: &BTreeSet<String>, disabled_lines: &BTreeSet<usize>) -> Self {
        let (last_values, disabled_lines) = (last_values.clone(), disabled_lines.clone());
        Self { last_values, disabled_lines, without_restore_command: false }
    }

    fn and(self, other: &Self) -> Self {
        Self::of(
            &(&self.last_values | &other.last_values),
            &(&self.disabled_lines | &other.disabled_lines),
        )
    }

    /// Names what is not as configured, without the values, which may be secret.
    fn names(&self) -> String {
        let values = self.last_values.iter().map(String::as_str);
        let entries = (!self.disabled_lines.is_empty()).then_some("entries of ALTER SYSTEM");
        let command = self.without_restore_command.then_some(RESTORE_COMMAND);
        values.chain(entries).chain(command).collect::<Vec<_>>().join(", ")
    }
}

/// A value or an entry with which no start has succeeded.
#[derive(Clone, Debug)]
struct Suspect {
    name: String,
    /// Its line in postgresql.auto.conf; `None`: it is configured.
    line: Option<usize>,
    is_start_only: bool,
    fallback: Fallback,
}

/// Returns the changes that may be made for a proven cause, the least welcome first: protections, then values that may have
/// been in force. The parameters of TLS work only together, so they are one change.
fn separate_changes(suspects: &[Suspect]) -> Vec<StartChange> {
    let mut changes = BTreeMap::<_, StartChange>::new();
    for suspect in suspects.iter().filter(|it| it.fallback != Fallback::Never) {
        let name = if is_tls(&suspect.name) { "ssl" } else { suspect.name.as_str() };
        let order = (suspect.fallback == Fallback::Allowed, suspect.is_start_only, name);
        let change = changes.entry(order).or_default();
        match suspect.line {
            Some(line) => change.disabled_lines.insert(line),
            None => change.last_values.insert(suspect.name.clone()),
        };
    }
    changes.into_values().collect()
}

/// Returns the attempts that are made on suspicion, in their order. The first one that succeeds ends them, so the small
/// changes come first. Before an operator's entry or `restore_command` is touched, the start has to fail with it twice.
/// `access`: the access files that have changed.
fn plan(suspects: &[Suspect], access: &BTreeSet<String>, restores: bool) -> VecDeque<StartChange> {
    let allowed = || suspects.iter().filter(|it| it.fallback == Fallback::Allowed);
    let values: BTreeSet<String> =
        allowed().filter(|it| it.line.is_none()).map(|it| it.name.clone()).collect();
    let lines: BTreeSet<usize> = allowed().filter_map(|it| it.line).collect();
    // A start that succeeds without one value alone shows the cause. For TLS a trial start would have shown it.
    let may_try =
        |it: &&Suspect| it.line.is_none() && it.fallback != Fallback::Never && !is_tls(&it.name);
    let mut singles: Vec<&Suspect> = suspects.iter().filter(may_try).collect();
    singles.sort_by_key(|it| (it.fallback != Fallback::Allowed, !it.is_start_only));
    let singles =
        singles.iter().take(MAX_SINGLE_ENTRIES).map(|it| BTreeSet::from([it.name.clone()]));
    let (all, no_values, no_lines) = (&values | access, BTreeSet::new(), BTreeSet::new());
    let earlier = singles.chain([access.clone(), values, all.clone()]).filter(|it| !it.is_empty());
    let mut plan: Vec<_> = earlier.map(|values| StartChange::of(&values, &no_lines)).collect();
    if !lines.is_empty() || restores {
        plan.push(StartChange::default());
    }
    if lines.len() <= MAX_SINGLE_ENTRIES {
        plan.extend(lines.iter().map(|line| StartChange::of(&no_values, &[*line].into())));
    }
    if !lines.is_empty() {
        plan.extend([&no_values, &all].map(|values| StartChange::of(values, &lines)));
    }
    if restores {
        let with = |values| StartChange {
            without_restore_command: true,
            ..StartChange::of(values, &no_lines)
        };
        plan.extend([&no_values, &all].map(with));
    }
    let is_first =
        |(at, change): &(usize, &StartChange)| !plan.iter().take(*at).any(|it| it == *change);
    plan.iter().enumerate().filter(is_first).map(|(_, change)| change.clone()).collect()
}

/// True if the shell cannot run the `restore_command`. No other failure may cost a standby its archive: a promotion would
/// miss the WAL there.
async fn cannot_run_restore_command(failed_settings: &PostgresSettings, by: Deadline) -> bool {
    let Some(text) = failed_settings.recovery_conf.get(RESTORE_COMMAND) else { return false };
    // The command is run for a timeline that does not exist, because a wrapper may hide that the program is missing.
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
    /// What was reverted before, and what else differs from the last start.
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
        let (reverted, last_values, started, has_served_tls) = {
            let memory = self.server.active_settings.start_memory();
            let (changes, started) = (memory.changes_since_start(), memory.started_auto_conf());
            (memory.reverted.clone(), changes, started, memory.has_served_tls())
        };
        let settings = failed_settings.clone();
        let auto_conf = run_blocking(move || AutoConf::read(&settings, started)).await;
        let auto_conf = auto_conf.unwrap_or_default();
        let (parameters, access) = last_values.names();
        let contexts = if auto_conf.is_empty() && parameters.is_empty() {
            BTreeMap::new()
        } else {
            self.parameter_contexts(&failed_settings, by).await
        };
        let suspect = |(name, line): (String, Option<usize>)| {
            let is_start_only = contexts.get(&name).is_some_and(|it| it == "postmaster");
            let fallback = fallback_for(&name, is_start_only, has_served_tls);
            Suspect { name, line, is_start_only, fallback }
        };
        let entries =
            auto_conf.suspects(&contexts).into_iter().map(|at| (auto_conf.name_at(at), Some(at)));
        let suspects: Vec<Suspect> =
            parameters.into_iter().map(|name| (name, None)).chain(entries).map(suspect).collect();
        let restores = was_running && cannot_run_restore_command(&failed_settings, by).await;
        let (changes, remaining_changes) =
            (separate_changes(&suspects), plan(&suspects, &access, restores));
        if changes.is_empty() && remaining_changes.is_empty() {
            self.revert(RevertedValues::default());
            return Err(why);
        }
        let refusal =
            if was_running { self.find_refusal(failed_settings.clone(), by).await } else { None };
        let mut failed = FailedStart {
            why,
            failed_settings,
            refusal,
            reverted,
            last_values,
            auto_conf,
            current: StartChange::default(),
            remaining_changes,
        };
        if failed.refusal.is_some()
            && let Some(smallest) = self.find_smallest_change(&mut failed, changes, by).await
        {
            // A trial start reads no access file, and runs no `restore_command`.
            let with_access = StartChange::of(&access, &BTreeSet::new()).and(&smallest);
            if restores {
                let change = StartChange { without_restore_command: true, ..smallest.clone() };
                failed.remaining_changes.push_front(change);
            }
            if with_access != smallest {
                failed.remaining_changes.push_front(with_access);
            }
            failed.remaining_changes.push_front(smallest);
        }
        Ok(failed)
    }

    /// Makes all these changes, and then drops each one that PostgreSQL does not need, in their order. `None`: it
    /// refuses its configuration even with all of them.
    async fn find_smallest_change(
        &self,
        failed: &mut FailedStart,
        changes: Vec<StartChange>,
        by: Deadline,
    ) -> Option<StartChange> {
        let (mut needed, mut untried) = (StartChange::default(), changes.as_slice());
        let all = untried.iter().fold(StartChange::default(), StartChange::and);
        if untried.is_empty() || self.is_refused_with(failed, all, by).await {
            return None;
        }
        while let Some((change, rest)) = untried.split_first() {
            self.server.cancel.check().ok()?;
            let without = rest.iter().fold(needed.clone(), StartChange::and);
            if without == StartChange::default() || self.is_refused_with(failed, without, by).await
            {
                needed = needed.and(change);
            }
            untried = rest;
        }
        Some(needed)
    }

    /// Writes the files with this change, and makes a trial start.
    async fn is_refused_with(
        &self,
        failed: &mut FailedStart,
        change: StartChange,
        by: Deadline,
    ) -> bool {
        self.apply_change(failed, change).await;
        self.config_files.rewrite_configuration().await.is_err()
            || self.find_refusal(self.server.settings(), by).await.is_some()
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
            failed.reverted.clone().and_some_of(&failed.last_values, &change.last_values);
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
                tracing::warn!("postgresql.auto.conf: {why}");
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
    /// and why. Returns the outcome of the whole start.
    pub(super) async fn conclude_attempts(
        &self,
        failed: FailedStart,
        outcome: StartOutcome,
    ) -> StartOutcome {
        let names = failed.current.names();
        self.keep_refused_changes(failed, &outcome).await;
        if outcome == StartOutcome::Ready && !names.is_empty() {
            StartOutcome::FellBack(names)
        } else {
            outcome
        }
    }

    async fn keep_refused_changes(&self, mut failed: FailedStart, outcome: &StartOutcome) {
        let reason = failed.refusal.clone();
        let reason =
            reason.unwrap_or_else(|| format!("{}; PostgreSQL's log may say more", failed.why));
        let lasting_change = failed.current.outlasting_start(failed.refusal.is_some());
        if lasting_change != failed.current {
            tracing::warn!(
                "PostgreSQL did not start as configured, and has started with earlier values. The configured ones \
                 take effect as far as a reload can, and the next start tries them again. The reason: {reason}"
            );
            self.apply_change(&mut failed, lasting_change).await;
            self.server.mark_settings_due();
            // The start has recorded the values of its attempt as reverted.
            self.server.active_settings.save_last_start().await;
        }
        let FailedStart { auto_conf, current, .. } = failed;
        if !current.last_values.is_empty() || current.without_restore_command {
            self.config_files.report_reverted(&reason, outcome).await;
        }
        if current.disabled_lines.is_empty() {
            return;
        }
        match run_blocking(move || auto_conf.save_refused_lines(&current.disabled_lines)).await {
            Some(Ok(lines)) => tracing::warn!(
                "PostgreSQL does not start with {lines}, and runs without it. What was set aside is kept in \
                 postgresql.auto.conf.refused; correct it and set it again with ALTER SYSTEM. The reason: {reason}"
            ),
            Some(Err(why)) => tracing::error!(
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

    fn change(values: &[&str], lines: &[usize], without_restore_command: bool) -> StartChange {
        StartChange {
            last_values: values.iter().map(ToString::to_string).collect(),
            disabled_lines: lines.iter().copied().collect(),
            without_restore_command,
        }
    }

    fn suspect(name: &str, line: Option<usize>, has_served_tls: bool) -> Suspect {
        let is_start_only = ["wal_buffers", "hba_file"].contains(&name);
        let fallback = fallback_for(name, is_start_only, has_served_tls);
        Suspect { name: name.into(), line, is_start_only, fallback }
    }

    #[test]
    fn only_a_refusal_makes_a_change_last() {
        for (succeeded, without_refusal) in [
            (change(&["a"], &[], false), change(&[], &[], false)),
            (change(&[], &[3], false), change(&[], &[], false)),
            (change(&["a"], &[], true), change(&[], &[], true)),
        ] {
            assert_eq!(succeeded.outlasting_start(true), succeeded);
            assert_eq!(succeeded.outlasting_start(false), without_refusal, "{succeeded:?}");
        }
    }

    #[test]
    fn small_changes_are_tried_first() {
        let change = |values: &[&str], lines: &[usize]| change(values, lines, false);
        let all = [1, 2, 3, 4, 5];
        for (values, lines, expected) in [
            (&[][..], &[][..], vec![]),
            (&["ssl", "synchronous_commit"], &[], vec![]),
            (&["a"], &[], vec![change(&["a"], &[])]),
            (&[], &[3], vec![change(&[], &[]), change(&[], &[3])]),
            (
                &["a", "hba_file", "ssl", "wal_buffers"],
                &[3, 4],
                vec![
                    change(&["wal_buffers"], &[]),
                    change(&["a"], &[]),
                    change(&["hba_file"], &[]),
                    change(&["a", "wal_buffers"], &[]),
                    change(&[], &[]),
                    change(&[], &[3]),
                    change(&[], &[4]),
                    change(&[], &[3, 4]),
                    change(&["a", "wal_buffers"], &[3, 4]),
                ],
            ),
            (&[], &all, vec![change(&[], &[]), change(&[], &all)]),
        ] {
            let entries = lines.iter().map(|at| suspect("b", Some(*at), false));
            let suspects = values.iter().map(|name| suspect(name, None, false)).chain(entries);
            let suspects: Vec<_> = suspects.chain([suspect("ssl", Some(9), false)]).collect();
            assert_eq!(plan(&suspects, &BTreeSet::new(), false), expected, "{suspects:?}");
        }
        let last = StartChange { without_restore_command: true, ..change(&[], &[]) };
        assert_eq!(plan(&[], &BTreeSet::new(), true), [change(&[], &[]), last]);
    }

    #[test]
    fn values_that_were_never_in_force_are_the_last_to_be_spared() {
        for (has_served_tls, of_tls) in [(false, &[7][..]), (true, &[])] {
            let names = ["wal_buffers", "log_directory", "ssl_cert_file", "fsync"];
            let mut suspects = names.map(|name| suspect(name, None, has_served_tls)).to_vec();
            suspects.push(suspect("ssl", Some(7), has_served_tls));
            let expected = [
                change(&["ssl_cert_file"], of_tls, false),
                change(&["log_directory"], &[], false),
                change(&["wal_buffers"], &[], false),
            ];
            assert_eq!(separate_changes(&suspects), expected);
        }
    }
}
