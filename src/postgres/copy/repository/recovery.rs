//! Recovers a restored backup with a private server, which needs no agent and none of the original's files.

use super::{BackupError, NO_LIMIT, Range, quote, run, shell};
use crate::bootstrap::restore::{prepare_recovery_access, prepare_restored, recovery_state};
use crate::bootstrap::{isolation, recovery_log, restore_check};
use chrono::{DateTime, Utc};
use hathi_config::{Repository, ToolAction};
use hathi_dcs::Lsn;
use hathi_disk::on_disk;
use hathi_model::restore::RestoreTarget;
use hathi_postgres_data_dir::agent_files::{DYNAMIC_CONFIG_FILE, OF_INIT_FILE, RESTORE_DIR};
use hathi_postgres_data_dir::atomic_files::{list_if_present, replace};
use hathi_postgres_data_dir::restore_progress::{self, RestoreStep};
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::wal_record::segment_name;
use hathi_postgres_formats::{control_file, included_files, timeline_history};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::RECOVERY_SYNC;
use hathi_postgres_settings::postgresql_conf::cleaned_auto_conf;
use hathi_process::PidFile;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use serde_json::{Map, Value};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// The words with which PostgreSQL logs WAL that it has and cannot read.
const BAD_RECORD: [&str; 6] = [
    "invalid ",
    "incorrect ",
    "unexpected ",
    "contrecord flag",
    "out-of-sequence",
    "different database",
];
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The parameters that the replay needs as the original had them, beside those of the control file.
const INHERITED: [&str; 8] = [
    "dynamic_library_path",
    "max_active_replication_origins",
    "max_replication_slots",
    "max_wal_size",
    "shared_buffers",
    "shared_preload_libraries",
    "track_commit_timestamp",
    "wal_level",
];

const UNREADABLE: &str = "cannot be fetched or is damaged";

impl BackupError {
    /// True if a recovery has failed because its WAL has ended too early.
    pub(super) fn is_of_unreadable_wal(&self) -> bool {
        let signs = [
            UNREADABLE,
            "WAL ends before",
            "has wrong size",
            "could not locate required checkpoint",
        ];
        let line = self.clone().into_line();
        signs.iter().any(|it| line.contains(it))
    }
}

/// One recovery.
pub(super) struct Recovery<'a> {
    /// Its `data_dir` has the restored backup.
    pub settings: &'a PostgresSettings,
    pub range: &'a Range,
    /// See [`RestoreTarget::parameter`]. `None`: the recovery must reach the end of the range.
    pub target: Option<(&'static str, String)>,
    /// The files with the original's parameters; the last one counts most.
    pub configuration: Vec<PathBuf>,
    /// Further options of the server, with its `restore_command`.
    pub options: Vec<String>,
    /// Commands for the shell that becomes the server.
    pub preamble: &'a str,
}

/// A server that stops at once when it is dropped, or when this process dies.
pub(super) struct PrivateServer(Child);

impl PrivateServer {
    pub fn id(&self) -> Option<u32> {
        self.0.id()
    }

    fn signal(&self, signal: Signal) {
        // A child that has not been waited for keeps its number, so the call cannot fail.
        let pid = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let _ = pid.map(|pid| kill_process(pid, signal));
    }
}

impl Drop for PrivateServer {
    fn drop(&mut self) {
        self.signal(Signal::QUIT);
    }
}

/// Writes the files for a start, and returns the limits of the control file as options. Blocks on the disk.
fn prepare_start(data_dir: &Path, configuration: &[PathBuf]) -> io::Result<Vec<String>> {
    restore_progress::record(data_dir, RestoreStep::Recovering)?;
    prepare_recovery_access(data_dir)?;
    let lines = configuration.iter().flat_map(|file| included_files::lines(file));
    let lines = lines.filter(|it| INHERITED.contains(&included_files::name(&it.text).as_str()));
    let text = file_bytes::join(lines.map(|it| it.bytes));
    replace(&data_dir.join(RESTORE_DIR).join("postgresql.conf"), &text, 0o600)?;
    let auto_conf = data_dir.join("postgresql.auto.conf");
    if let Some(text) = cleaned_auto_conf(&file_bytes::read(&auto_conf)?) {
        replace(&auto_conf, &text, 0o600)?;
    }
    hathi_disk::remove(&data_dir.join("standby.signal"))?;
    replace(&data_dir.join("recovery.signal"), b"", 0o600)?;
    let control = control_file::parse(&fs_err::read(data_dir.join("global/pg_control"))?);
    let limits = control.map_err(io::Error::other)?.limits;
    Ok(limits.map(|(name, value)| format!("--{name}={value}")).into())
}

impl Recovery<'_> {
    /// Returns the server when it accepts writes, however long that takes.
    pub async fn run(&self) -> Result<PrivateServer, BackupError> {
        let mut tried = Vec::new();
        loop {
            let (settings, files) = (self.settings.clone(), self.configuration.clone());
            let prepare = move || {
                let mut options = prepare_start(&settings.data_dir, &files)?;
                options.extend(isolation::server_options(&settings.data_dir, false));
                Ok(options)
            };
            // The start is repeated only if the WAL has raised a limit.
            let options = on_disk(prepare).await?;
            if options == tried {
                let time = self.target.as_ref().filter(|it| it.0.ends_with("_time"));
                let advice =
                    time.map_or("", |_| ", which needs intact WAL up to a commit after --time,");
                return Err(self.explain(format!("the recovery{advice} has failed")).await);
            }
            let mut server = self.start(&options)?;
            tried = options;
            while server.0.try_wait()?.is_none() {
                tokio::time::sleep(POLL_INTERVAL).await;
                let data_dir = self.settings.data_dir.clone();
                let file = on_disk(move || Ok(PidFile::read(&data_dir))).await?;
                if file.is_some_and(|file| file.status == "ready") {
                    return self.check_end().await.map(|()| server);
                }
            }
        }
    }

    fn start(&self, options: &[String]) -> io::Result<PrivateServer> {
        let Self { settings, range, preamble, .. } = self;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(format!("{preamble}exec \"$0\" \"$@\" >{RESTORE_DIR}/log 2>&1"));
        command.arg(settings.binary("postgres")).arg("-D").arg(&settings.data_dir).args(options);
        command.args(recovery_log::LOG_OPTIONS).arg(format!("--port={}", settings.port));
        command.arg(format!("--config_file={RESTORE_DIR}/postgresql.conf"));
        command.args(["--ssl=off", "--autovacuum=off", "--wal_log_hints=on", "--log_line_prefix="]);
        // PostgreSQL accepts a number only if it finds that timeline's history file.
        let later = (range.timeline != range.backup.timeline).then(|| range.timeline.to_string());
        command
            .arg(format!("--recovery_target_timeline={}", later.as_deref().unwrap_or("current")));
        let target = self.target.as_ref().map(|(name, value)| format!("--{name}={value}"));
        command.args(target).arg("--recovery_target_action=promote").args(&self.options);
        command.current_dir(&settings.data_dir).stdin(Stdio::null()).process_group(0);
        // SAFETY: the closure makes one system call.
        unsafe {
            command
                .env_remove("NOTIFY_SOCKET")
                .pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::QUIT))?))
        };
        command.spawn().map(PrivateServer)
    }

    /// PostgreSQL takes a segment that it cannot fetch or read for the end of the archive.
    async fn check_end(&self) -> Result<(), BackupError> {
        let wal = self.settings.data_dir.join("pg_wal");
        let read = move || {
            let files = list_if_present(&wal)?.into_iter().map(|entry| entry.path());
            let histories = files.filter(|it| it.extension().is_some_and(|it| it == "history"));
            file_bytes::read_lossy(histories.max().unwrap_or_default())
        };
        let end = timeline_history::parse(&on_disk(read).await?).pop().map(|it| it.switch_lsn);
        let (end, Range { end: expected, backup, .. }) = (end.unwrap_or_default(), self.range);
        if self.target.is_some()
            || !restore_check::has_missed_segment(end, *expected, backup.segment_bytes)
        {
            return Ok(());
        }
        // A long record may begin several segments before the end of the archive, which then lacks its rest.
        let last = Lsn(expected.0.saturating_sub(1));
        let last = segment_name(self.range.timeline, last, backup.segment_bytes);
        let log = self.read_log().await;
        if log.contains(&format!("restored log file \"{last}\""))
            && !BAD_RECORD.iter().any(|words| log.contains(words))
        {
            return Ok(());
        }
        let what = format!("the WAL at {end} {UNREADABLE}, and the archive goes on to {expected}");
        Err(self.explain(what).await)
    }

    async fn read_log(&self) -> String {
        let log = self.settings.data_dir.join(RESTORE_DIR).join("log");
        on_disk(move || file_bytes::read_lossy(log)).await.unwrap_or_default()
    }

    async fn explain(&self, what: String) -> BackupError {
        BackupError::with_output(what, &self.read_log().await)
    }
}

/// What [`restore_for_bootstrap`] has found.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The dynamic configuration at the time of the backup.
    pub dynamic: Option<Map<String, Value>>,
    /// By the clock of the former primary. `None`: no commit was replayed, or the superuser has another name.
    pub last_commit: Option<DateTime<Utc>>,
    /// A sentence for each thing that was disabled.
    pub disabled: Vec<String>,
    /// The databases that have the extension, if the node is in a Citus group.
    pub citus_databases: Vec<String>,
    /// The address of the server that was backed up, if it listened on just one.
    pub original: Option<(String, u16)>,
}

/// Restores and recovers a backup in the empty data directory. The agent's bootstrap then goes on with these data.
///
/// # Errors
/// The caller removes the directory.
pub async fn restore_for_bootstrap(
    repository: &Repository,
    range: &Range,
    target: &RestoreTarget,
    settings: &PostgresSettings,
) -> Result<Recovered, BackupError> {
    let data_dir = &settings.data_dir;
    let restore = super::restore_command_line(repository, range, data_dir);
    let line = format!("{restore} && sync -f {}", quote(data_dir));
    run(shell(&line)?, &format!("the restore of {} has failed", range.backup.name), NO_LIMIT)
        .await?;
    // The new timeline waits in pg_wal for the archive of the new cluster.
    let mode = if settings.repository.is_some() { "on" } else { "off" };
    let fetch = repository.command(ToolAction::FetchWal, data_dir, None);
    let mut options = vec![format!("--restore_command={fetch}"), format!("--archive_mode={mode}")];
    options.extend((range.backup.major >= 14).then(|| format!("--{RECOVERY_SYNC}=syncfs")));
    // The original's machine may have been larger.
    let size = |name| Some(format!("--{name}={}", settings.parameters.get(name)?));
    options.extend(["shared_buffers", "max_wal_size"].into_iter().filter_map(size));
    let files = ["postgresql.conf.backup", "postgresql.conf"].map(|name| data_dir.join(name));
    let recovery = Recovery {
        settings,
        range,
        target: target.parameter(),
        configuration: files.into(),
        options,
        preamble: "",
    };
    let (mut server, mut recovered) = (recovery.run().await?, Recovered::default());
    // The agent also gets into a backup with another superuser, and isolates it then.
    if let Ok((session, _)) = recovery_state(settings, "template1").await {
        recovered.last_commit = restore_check::read_last_commit(&session).await;
        recovered.disabled = isolation::isolate(settings, &session).await?;
        if settings.citus.is_some() {
            recovered.citus_databases = isolation::list_citus_databases(settings, &session).await?;
        }
    }
    server.signal(Signal::INT);
    server.0.wait().await?;
    let settings = settings.clone();
    let finish = move || {
        let text = std::fs::read(settings.data_dir.join(DYNAMIC_CONFIG_FILE)).unwrap_or_default();
        recovered.dynamic = serde_json::from_slice(&text).ok();
        let lines = included_files::lines(&settings.data_dir.join("postgresql.conf"));
        let value = |name: &str| {
            let line = lines.iter().rfind(|it| included_files::name(&it.text) == name)?;
            Some(included_files::argument(&line.text))
        };
        let host = value("listen_addresses").filter(|it| !it.contains(['*', ',']));
        recovered.original = host.zip(value("port").and_then(|it| it.parse().ok()));
        prepare_restored(&settings, Default::default())?;
        replace(&settings.data_dir.join(OF_INIT_FILE), b"", 0o600).map(|()| recovered)
    };
    Ok(on_disk(finish).await?)
}
