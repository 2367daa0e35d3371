//! The work on a repository of backups. `hathi_config::Repository` has the commands; the tool copies all data.
//!
//! ```text
//!  catalog + archive ──► Range ──► a new standby, a restore of the cluster
//!     ▲                    └─► recovery, by a private server ──► a verification, a temporary copy, `init --from-backup`
//!     └───────────────────────────── notes about damage ◄────────────┘
//! ```
//! Nothing here has state, or needs an agent. A future that is dropped ends its processes.

mod archive;
mod catalog;
mod damage;
mod private_copy;
mod ranges;
mod recovery;
mod restore_points;
pub mod temporary_copy;
pub mod verification;

pub use catalog::list_clusters;
pub use ranges::{Depth, Range, Survey, Wanted, find_range, format_time, survey};
pub use recovery::{Recovered, restore_for_bootstrap};
pub use restore_points::{SharedPoint, find_restore_point};

use archive::Archive;
use catalog::{Backup, Catalog, ask_json, items, list_destinations};
use chrono::{TimeDelta, Utc};
use hathi_config::{BackupTool, Repository, ToolAction, default_retention_days};
use hathi_disk::on_disk;
use hathi_postgres_data_dir::{disk_space, old_data};
use hathi_postgres_programs::subprocess::{LastProgress, SubprocessOptions, tethered_command};
use hathi_postgres_settings::{PostgresSettings, preflight};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const OPERATION: &str = "the backup tool";
const FAILED: &str = "the backup tool has failed";
/// The time for which a question to the repository may show no progress.
const READ_LIMIT: Duration = Duration::from_secs(45);
/// For work whose time the caller limits.
const NO_LIMIT: Duration = Duration::ZERO;
/// The age of the last full backup from which the next backup is a full one. It is less than a week, so that the day stays.
const FULL_INTERVAL: TimeDelta = TimeDelta::hours(6 * 24 + 12);
/// The same for a further repository. It is more than a week, so that the operator's own weekly backups suffice.
const FURTHER_INTERVAL: TimeDelta = TimeDelta::hours(7 * 24 + 12);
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

    fn says(&self, words: &str) -> bool {
        self.output.as_ref().is_some_and(|line| line.contains(words))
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

/// Runs a command of [`shell`], until it has printed nothing for `idle_limit`. `failure` begins the error.
async fn run(command: Command, failure: &str, idle_limit: Duration) -> Result<(), BackupError> {
    let progress = LastProgress::now();
    let options =
        SubprocessOptions::new(OPERATION).quiet().tethered().idle_limit(&progress, idle_limit);
    let ended = options.run(command).await.map_err(|why| format!("{failure}: {why}"))?;
    for line in ended.stdout.lines().filter(|it| !it.is_empty()) {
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
    let numbers =
        Vec::from_iter(list_destinations(&probe, major).await?.iter().map(|it| it.number));
    let mut line = probe.command(ToolAction::TestWrite(&numbers), scratch.path(), Some(major));
    if repository.tool == BackupTool::PgBackRest {
        // It writes nothing without a control file. That also shows whether it knows this version of PostgreSQL.
        let (initdb, directory) = (quote(&settings.binary("initdb")), quote(scratch.path()));
        line = format!(
            "{initdb} -N -A reject --no-locale --wal-segsize=1 {directory} >/dev/null || exit; {line}"
        );
    }
    let failure = format!("the backup tool cannot write to {location}");
    let written = run(shell(&line)?, &failure, READ_LIMIT).await;
    on_disk(move || scratch.close()).await?;
    written.map(|()| days_to_keep(catalog.backups.first()).max(default_retention_days()))
}

/// Returns a retention with which this backup does not expire now.
fn days_to_keep(backup: Option<&Backup>) -> u64 {
    backup.map_or(0, |it| (Utc::now() - it.ended).num_days() + 1).max(0).unsigned_abs()
}

/// Takes a backup of the running primary, and returns its name when the repository lists it with its WAL. `variable` is
/// set for the tool's processes.
///
/// # Errors
/// There is no such backup, or it has a damaged page.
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
    // While a page is damaged each backup fails and is repeated, so full ones would fill the repository.
    let is_full =
        before.backups.last().is_some_and(|it| it.is_broken || needs_full && !it.is_marked)
            || last_full.is_none_or(|it| Utc::now() - it.ended > FULL_INTERVAL);
    // The tool counts damaged backups too, and would let the last intact one expire.
    let intact = before.backups.iter().rfind(|it| it.describe_damage().is_none());
    let retention_days = retention_days.max(days_to_keep(intact));
    let destinations = list_destinations(repository, major).await?;
    let perform = |action| command_with_login(repository, action, settings, major, variable);
    // This needs the lock that the asynchronous archiver of a busy server holds most of the time.
    if destinations.iter().any(|it| it.lacks_stanza) {
        run(perform(ToolAction::Prepare)?, FAILED, NO_LIMIT).await?;
    }
    run(perform(ToolAction::Backup { is_full, retention_days })?, FAILED, NO_LIMIT).await?;
    let after = Catalog::read(repository, major).await?;
    let new =
        after.backups.iter().rfind(|new| before.backups.iter().all(|old| old.name != new.name));
    let new =
        new.cloned().ok_or("the backup tool has ended, and the repository has no new backup")?;
    if let Some(damage) = new.describe_damage() {
        let details = ask_json(repository, ToolAction::DescribeBackup(&new.name), major).await;
        let files = &details.unwrap_or_default()[0]["backup"][0]["error-list"];
        let files = Vec::from_iter(items(files).iter().filter_map(|it| it.as_str())).join(", ");
        let what = format!(
            "{damage}, whose checksum is wrong on this server; switch over, or repair the file"
        );
        return Err(BackupError::with_output(what, &files));
    }
    let (backup, timeline) = (Some(new.name.clone()), Some(new.timeline));
    let wanted = Wanted { major, backup, timeline, ..Wanted::default() };
    let incomplete = || format!("the repository lacks files or WAL of the new backup {}", new.name);
    let mut archive = Archive::of(after, repository, &wanted).await?.ok_or_else(incomplete)?;
    archive.find_range(None).await?.ok_or_else(incomplete)?;
    // Without a backup the WAL in a further repository is of no use, and never expires.
    for further in destinations.iter().filter(|it| it.number != 1) {
        if further.last_backup.is_none_or(|it| Utc::now() - it > FURTHER_INTERVAL) {
            let failure = format!("{FAILED} for its repo{}", further.number);
            let taken = run(perform(ToolAction::BackupTo(further.number))?, &failure, NO_LIMIT);
            // Ours is good, and must not be repeated. The next one tries this again.
            taken.await.unwrap_or_else(|why| tracing::warn!("{}", why.into_line()));
        }
    }
    Ok(new.name)
}

/// Returns the command for an action that needs the running server.
fn command_with_login(
    repository: &Repository,
    action: ToolAction<'_>,
    settings: &PostgresSettings,
    major: u32,
    variable: (&str, &str),
) -> Result<Command, BackupError> {
    let mut command = shell(&repository.command(action, &settings.data_dir, Some(major)))?;
    let target = settings.local_target(0);
    let mut login = Vec::from_iter(target.login.options);
    // The tool's own file may name a Unix socket, where libpq fails with this option.
    login.retain(|(key, _)| key != "channel_binding");
    login.extend(target.login.username.map(|name| ("user".into(), name)));
    login.extend(target.login.password.map(|password| ("password".into(), password)));
    command.envs(
        login.iter().map(|(key, it)| (format!("PG{}", key.replace('_', "").to_uppercase()), it)),
    );
    command.env("PGHOST", target.host).env("PGPORT", target.port.to_string());
    command.env("PGDATABASE", target.dbname).env("PGOPTIONS", target.options).envs([variable]);
    Ok(command)
}

/// Returns a command line without a shell's syntax, which restores the backup of this range to its own places.
pub(crate) fn restore_command_line(repository: &Repository, range: &Range, to: &Path) -> String {
    let action = ToolAction::Restore { backup: &range.backup.name, tablespaces: None };
    // A restore empties this directory, which Debian's package closes to all users but postgres.
    let is_closed = Path::new("/var/spool/pgbackrest/archive").try_exists().is_err();
    let spool =
        if is_closed { format!("PGBACKREST_SPOOL_PATH={} ", quote(to)) } else { String::new() };
    let line = repository.command(action, to, Some(range.backup.major));
    shell_words::join(["/bin/sh", "-c", &format!("exec env {spool}{line}")])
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
