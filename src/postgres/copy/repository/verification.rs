//! Proves the latest backup by restoring it beside the running server.

use super::private_copy::PrivateCopy;
use super::{BackupError, NO_LIMIT, Range, Wanted, damage, quote, run, shell};
use crate::bootstrap::restore::recovery_state;
use crate::bootstrap::{isolation, restore_check};
use hathi_config::{Repository, VerifySettings};
use hathi_dcs::{Deadline, boottime};
use hathi_disk::on_disk;
use hathi_model::backup::Verified;
use hathi_postgres_data_dir::agent_files::RESTORE_DIR;
use hathi_postgres_data_dir::atomic_files::remove_directory;
use hathi_postgres_data_dir::disk_space;
use hathi_postgres_settings::PostgresSettings;
use rustix::process::Signal;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The most WAL that the recovery is expected to keep: the default of `max_wal_size`.
const WAL_BYTES: u64 = 1 << 30;
/// Time limit in milliseconds for `backup.verify_query`.
const QUERY_LIMIT_MS: u64 = 3_600_000;
/// Puts a shell and its children last for the processor and the disk.
const LOW_PRIORITY: &str = "{ renice -n 19 -p $$; ionice -c 3 -p $$; } >/dev/null 2>&1; ";

/// Returns the directory below which this member restores copies.
pub(super) fn parent<'a>(settings: &'a PostgresSettings, verify: &'a VerifySettings) -> &'a Path {
    verify.directory.as_deref().unwrap_or(hathi_disk::parent(&settings.data_dir))
}

/// Returns the directory in which this member verifies. All in it belongs to the verification.
pub fn directory(settings: &PostgresSettings, verify: &VerifySettings) -> PathBuf {
    let name = format!("hathi-verification.{}.{}", settings.port, settings.name.slot_name());
    parent(settings, verify).join(name)
}

/// Stops what still runs in such a directory, and deletes it. It follows no link.
///
/// # Errors
/// Those of the disk.
pub async fn remove(directory: PathBuf) -> Result<(), String> {
    on_disk(move || {
        stop_server(&directory.join("data"));
        // The copy was confined, unless its restore failed.
        let _ = fs_err::set_permissions(
            directory.join("data/pg_tblspc"),
            Permissions::from_mode(0o700),
        );
        remove_directory(&directory)
    })
    .await
}

/// Stops a private server at once, and waits up to ten seconds for that. Blocks.
pub fn stop_server(data_dir: &Path) {
    let Some(server) = hathi_process::find(data_dir) else { return };
    hathi_process::kill(server, Signal::QUIT);
    let by = Deadline::in_ms(10_000);
    while server.alive().is_some() && !by.left().is_zero() {
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Checks that the restore of this range leaves no shortage in `place`. Without a size from the tool, that of the data in
/// `data_dir` is taken. Blocks on the disk.
///
/// # Errors
/// The line for the operator.
pub fn check_room(place: &Path, range: &Range, data_dir: &Path) -> io::Result<()> {
    let data = range.backup.bytes.unwrap_or_else(|| disk_space::copied_bytes(data_dir, &[]));
    let needed =
        data.saturating_add(range.end.0.saturating_sub(range.backup.start.0).min(WAL_BYTES));
    let space = disk_space::measure(place)?;
    let left = disk_space::DiskSpace { free: space.free.saturating_sub(needed), ..space };
    left.describe_shortage().map_or(Ok(()), |_| {
        Err(io::Error::other(format!(
            "the restore needs {} MB and a reserve in {}, and {} MB are free: make room there",
            needed >> 20,
            place.display(),
            space.free >> 20
        )))
    })
}

/// Makes the empty [`directory`], and checks its room.
///
/// # Errors
/// The line for the operator. It says nothing of the backup.
pub async fn prepare(directory: PathBuf, range: Range, data_dir: PathBuf) -> Result<(), String> {
    remove(directory.clone()).await?;
    let made = on_disk(move || {
        let made = std::fs::DirBuilder::new().mode(0o700).create(&directory);
        made.map_err(|why| {
            io::Error::other(format!("{}: {why}; correct that", directory.display()))
        })?;
        check_room(hathi_disk::parent(&directory), &range, &data_dir)
    });
    made.await.map_err(|why| format!("{why}, or set backup.verify_directory"))
}

/// Restores, recovers and checks a range in the prepared [`directory`], which the caller removes. The server of `live` must
/// have replayed the whole range, so that its tablespaces are known.
///
/// # Errors
/// The backup is not proved.
pub async fn verify(
    repository: &Repository,
    range: &Range,
    live: &PostgresSettings,
    verify: &VerifySettings,
) -> Result<Verified, BackupError> {
    let mut copy =
        PrivateCopy::new(repository, range, live, directory(live, verify), "take a backup first");
    copy.preamble += LOW_PRIORITY;
    tokio::select! {
        verified = restore_and_check(&copy, verify) => verified,
        full = copy.watch_room() => full,
    }
}

async fn restore_and_check(
    copy: &PrivateCopy<'_>,
    verify: &VerifySettings,
) -> Result<Verified, BackupError> {
    let PrivateCopy { repository, range, settings, preamble, .. } = copy;
    let (began, backup) = (boottime(), &range.backup);
    let warn = |why: BackupError| tracing::warn!("damage cannot be noted: {}", why.into_line());
    if let Err(why) = copy.restore().await {
        damage::note_of_restore(repository, backup, &why).await.unwrap_or_else(warn);
        return Err(why);
    }
    copy.confine().await?;
    let recovered = copy.recover(None).await;
    if let Err(why) = &recovered {
        let wanted = Wanted::of_range(range);
        damage::note_of_recovery(repository, &wanted, &settings.data_dir, why)
            .await
            .unwrap_or_else(warn);
    }
    let _server = recovered?;
    let restore_seconds = boottime().since(began).div_ceil(1_000);

    let database = verify.database.as_ref().unwrap_or(&settings.database);
    isolation::prepare_checks(settings, &recovery_state(settings, database).await?.0).await?;
    let (session, _) = recovery_state(settings, database).await?;
    let last_commit = restore_check::read_last_commit(&session).await;
    isolation::isolate(settings, &session).await?;
    let has_amcheck = backup.major >= 14;
    if has_amcheck {
        run_amcheck(settings, preamble).await?;
    }
    if let Some(query) = &verify.query {
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        session.run("SET search_path = public; SET default_transaction_read_only = on", by).await?;
        let row = session.row(query, by).await;
        let row = row.map_err(|why| {
            BackupError::with_output("backup.verify_query has failed", &why.to_string())
        })?;
        if row.try_get(0).ok().flatten() != Some("t") {
            return Err("backup.verify_query has not returned true".into());
        }
    }
    Ok(Verified { restore_seconds, last_commit, has_amcheck })
}

/// Checks the tables and B-trees of the restored copy.
async fn run_amcheck(settings: &PostgresSettings, preamble: &str) -> Result<(), BackupError> {
    let (program, port) = (quote(&settings.binary("pg_amcheck")), settings.port);
    let line = format!("{preamble}{program} --all --install-missing -h /proc/self/cwd -p {port}");
    let mut command = shell(&line)?;
    command.current_dir(settings.data_dir.join(RESTORE_DIR));
    command.envs(settings.superuser.username.as_ref().map(|name| ("PGUSER", name)));
    command.env("PGOPTIONS", settings.local_target(0).options);
    run(command, "pg_amcheck has failed", NO_LIMIT).await.map(drop)
}
