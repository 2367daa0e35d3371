//! The work on a repository of backups. `hathi_config::Repository` has the commands; the tool copies all data.
//!
//! ```text
//!  catalog: backups + WAL ──► Range ──► a new standby, a restore of the cluster
//!                               └─► recovery, by a private server ──► a verification, `init --from-backup`
//! ```
//! Nothing here has state, or needs an agent. A future that is dropped ends its processes.

mod catalog;
mod recovery;
mod restore_points;
pub mod verification;

pub use catalog::{Range, Wanted, find_range, find_ranges, format_time, list_clusters};
pub use recovery::{Recovered, restore_for_bootstrap};
pub use restore_points::{SharedPoint, find_restore_point};

use catalog::Catalog;
use chrono::{TimeDelta, Utc};
use hathi_config::{BackupTool, Repository, ToolAction, default_retention_days};
use hathi_dcs::Deadline;
use hathi_disk::on_disk;
use hathi_postgres_data_dir::{disk_space, old_data};
use hathi_postgres_programs::subprocess::{SubprocessOptions, tethered_command};
use hathi_postgres_settings::{PostgresSettings, preflight};
use std::path::Path;
use tokio::process::Command;

const OPERATION: &str = "the backup tool";
/// Time limit in milliseconds for a question to the repository.
const READ_LIMIT_MS: u64 = 45_000;
/// The age of the last full backup from which the next backup is a full one. It is less than a week, so that the day stays.
const FULL_INTERVAL: TimeDelta = TimeDelta::hours(6 * 24 + 12);
/// Characters of a program's output that an error keeps.
const MAX_OUTPUT_CHARS: usize = 300;

/// Why the work has failed. The caller shows it; nothing is repeated here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupError {
    /// In hathi's words.
    pub what: String,
    /// A program's error line. It may contain a secret or data, so it is not for the REST API.
    pub output: Option<String>,
}

impl BackupError {
    /// Keeps the last line that names an error, or else the last line, without the passwords that can be recognised.
    pub fn with_output(what: impl Into<String>, lines: &str) -> Self {
        let is_error = |line: &&str| ["ERROR", "FATAL", "PANIC"].iter().any(|it| line.contains(it));
        let line = lines.lines().rfind(is_error).or(lines.trim_end().lines().next_back());
        let masked = line.map(|line| hathi_config::masked("", &line.trim().into()));
        let output = masked.as_ref().and_then(|it| it.as_str()).map(|line| {
            line.replace(char::is_control, " ").chars().take(MAX_OUTPUT_CHARS).collect()
        });
        Self { what: what.into(), output }
    }

    /// Returns both parts as one line.
    pub fn into_line(self) -> String {
        self.output.iter().fold(self.what, |what, line| format!("{what}: {line}"))
    }
}

impl<E: std::fmt::Display> From<E> for BackupError {
    fn from(why: E) -> Self {
        Self { what: why.to_string(), output: None }
    }
}

fn quote(path: &Path) -> String {
    shell_words::quote(&path.to_string_lossy()).into_owned()
}

fn shell(line: &str) -> Result<Command, BackupError> {
    let line = format!("exec 2>&1; {line}");
    Ok(tethered_command(OPERATION, &format!("/bin/sh -c {}", shell_words::quote(&line)))?)
}

/// Runs a command of [`shell`]. `failure` begins the error. Without a deadline the caller limits the time.
async fn run(command: Command, failure: &str, by: Option<Deadline>) -> Result<(), BackupError> {
    let options = SubprocessOptions { by, ..SubprocessOptions::new(OPERATION).quiet().tethered() };
    let ended = options.run(command).await.map_err(|why| format!("{failure}: {why}"))?;
    for line in ended.stdout.lines() {
        tracing::info!("backup: {line}");
    }
    match ended.status.code() {
        Some(0) => Ok(()),
        Some(127) => Err(BackupError::with_output("a program must be installed", &ended.stdout)),
        _ => Err(BackupError::with_output(failure, &ended.stdout)),
    }
}

/// Returns the major version of this member's programs.
///
/// # Errors
/// They cannot be run.
pub async fn major_of(settings: &PostgresSettings) -> Result<u32, BackupError> {
    let settings = settings.clone();
    Ok(on_disk(move || preflight::release(&settings).map_err(std::io::Error::other)).await?)
}

/// Checks that this member can read and write the repository, and that `is_own` accepts the system identifier of what
/// it has under the cluster's name. Returns a retention in days with which none of those backups expires now.
///
/// # Errors
/// What the operator has to correct.
pub async fn check(
    repository: &Repository,
    settings: &PostgresSettings,
    is_own: impl Fn(&str) -> bool,
) -> Result<u64, BackupError> {
    let (location, major) = (&repository.location, major_of(settings).await?);
    let catalog = Catalog::read(repository, major).await?;
    catalog.check_owner(repository, is_own)?;
    if let Some(directory) = repository.directory().map(Path::to_owned) {
        let (space, needed) = (settings.data_dir.clone(), catalog.backups.is_empty());
        let measure =
            move || Ok((disk_space::measure(&directory)?, disk_space::copied_bytes(&space, &[])));
        let (mut space, data) = on_disk(measure).await?;
        // Few databases shrink to less than a tenth.
        space.free = space.free.saturating_sub(if needed { data / 10 } else { 0 });
        if space.describe_shortage().is_some() {
            return Err(format!("{location} is too full for a backup: make room there").into());
        }
    }
    let scratch =
        on_disk(|| tempfile::Builder::new().prefix("hathi-probe-").rand_bytes(12).tempdir())
            .await?;
    let mut probe = repository.clone();
    probe.cluster = scratch.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut line = probe.command(ToolAction::TestWrite, scratch.path(), Some(major));
    if repository.tool == BackupTool::PgBackRest {
        // It writes nothing without a control file. That also shows whether it knows this version of PostgreSQL.
        let (initdb, directory) = (quote(&settings.binary("initdb")), quote(scratch.path()));
        line = format!(
            "{initdb} -N -A reject --no-locale --wal-segsize=1 {directory} >/dev/null || exit; {line}"
        );
    }
    let failure = format!("the backup tool cannot write to {location}");
    let written = run(shell(&line)?, &failure, Some(Deadline::in_ms(READ_LIMIT_MS))).await;
    on_disk(move || scratch.close()).await?;
    let oldest = catalog.backups.first().map_or(0, |it| (Utc::now() - it.ended).num_days() + 1);
    written.map(|()| oldest.max(0).unsigned_abs().max(default_retention_days()))
}

/// Takes a backup of the running primary, and returns its name when the repository lists it with its WAL. `variable` is
/// set for the tool's processes.
///
/// # Errors
/// There is no such backup.
pub async fn take_backup(
    repository: &Repository,
    settings: &PostgresSettings,
    retention_days: u64,
    needs_full: bool,
    variable: (&str, &str),
) -> Result<String, BackupError> {
    let (major, data_dir) = (major_of(settings).await?, settings.data_dir.clone());
    let system_id = on_disk(move || Ok(old_data::system_id(&data_dir))).await?;
    let before = Catalog::read(repository, major).await?;
    before
        .check_owner(repository, |id| system_id.as_ref().is_some_and(|own| own.as_str() == id))?;
    let last_full = before.backups.iter().rfind(|it| it.is_full);
    let is_full = needs_full || last_full.is_none_or(|it| Utc::now() - it.ended > FULL_INTERVAL);
    let action = ToolAction::Backup { is_full, retention_days };
    let mut command = shell(&repository.command(action, &settings.data_dir, Some(major)))?;
    let target = settings.local_target(0);
    let mut login = Vec::from_iter(target.login.options);
    login.extend(target.login.username.map(|name| ("user".into(), name)));
    login.extend(target.login.password.map(|password| ("password".into(), password)));
    command.envs(
        login.iter().map(|(key, it)| (format!("PG{}", key.replace('_', "").to_uppercase()), it)),
    );
    command.env("PGHOST", target.host).env("PGPORT", target.port.to_string());
    command.env("PGDATABASE", target.dbname).env("PGOPTIONS", target.options).envs([variable]);
    run(command, "the backup tool has failed", None).await?;
    let mut after = Catalog::read(repository, major).await?.backups;
    after.retain(|new| before.backups.iter().all(|old| old.name != new.name));
    let new =
        after.pop().ok_or("the backup tool has ended, and the repository has no new backup")?;
    let (backup, timeline) = (Some(new.name), Some(new.timeline));
    let wanted = Wanted { major, backup, timeline, ..Wanted::default() };
    Ok(find_range(repository, &wanted).await?.backup.name)
}

/// Returns a command line without a shell's syntax, which restores the backup of this range to its own places.
pub(crate) fn restore_command_line(repository: &Repository, range: &Range, to: &Path) -> String {
    let action = ToolAction::Restore { backup: &range.backup.name, tablespaces: None };
    // A restore empties this directory, which Debian's package closes to all users but postgres.
    let is_closed = Path::new("/var/spool/pgbackrest/archive").try_exists().is_err();
    let spool =
        if is_closed { format!("PGBACKREST_SPOOL_PATH={} ", quote(to)) } else { String::new() };
    format!("env {spool}{}", repository.command(action, to, Some(range.backup.major)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_line_is_kept() {
        let kept = |lines: &str| BackupError::with_output("", lines).output;
        for (lines, expected) in [
            ("", None),
            ("one\n two\x1b", Some("two ")),
            ("ERROR: one\nERROR: [056]: two\n  HINT: three", Some("ERROR: [056]: two")),
            ("no login with password=dummy", Some("no login with password=***")),
        ] {
            assert_eq!(kept(lines).as_deref(), expected);
        }
        assert_eq!(kept(&"ä".repeat(1_000)).unwrap().chars().count(), MAX_OUTPUT_CHARS);
    }
}
