//! Single-user mode: crash recovery without clients, and a superuser for a backup that has none. Also
//! archives the WAL that a crash left behind. (PG-130 … PG-133, PG-141, PG-550)

use crate::config::PostgresSettings;
use crate::config::config_files::write_signal_files;
use crate::config::postgresql_conf::RecoverySettings;
use crate::process::spawn::dead_postmaster;
use crate::process::subprocess::{SubprocessOptions, command_line};
use crate::server::{LocalPostgres, on_disk};
use hathi_dcs::{Deadline, Lsn, Timeline};
use hathi_model::effects::PgError;
use hathi_pgclient::session::{identifier, operating_system_user};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

const OPERATION: &str = "crash recovery in single-user mode";

/// Time that a running `archive_command` of the agent gets to end.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

impl LocalPostgres {
    pub(crate) async fn recover_alone(&self) -> Result<(), PgError> {
        let _busy = self.busy();
        self.cancel.check()?;
        self.refuse_while_running(OPERATION).await?;
        self.refuse_half_written(OPERATION).await?;
        let settings = self.settings();
        self.end_orphans(&settings, Deadline::in_ms(2000)).await;
        self.archive_pending(&settings).await?;
        let status = settings.data_dir.join("pg_wal/archive_status");
        match on_disk(move || empty_directory(&status)).await {
            Some(Ok(())) => {}
            Some(Err(why)) => return Err(Self::failed(OPERATION, why)),
            None => return Err(PgError::Cancelled),
        }
        let command = self.single_user_command(&settings).await?;
        SubprocessOptions::new(OPERATION).cancel(&self.cancel).success(command).await?;
        // The recovery has marked its WAL for an archiver. Without one, the marks would raise a false alarm. (PG-620)
        if self.read_parameter(&settings, "archive_mode").await.is_ok_and(|mode| mode == "off") {
            let status = settings.data_dir.join("pg_wal/archive_status");
            on_disk(move || empty_directory(&status)).await;
        }
        Ok(())
    }

    /// Lets the configured superuser log in, if no superuser of a restored backup may. The server must be
    /// down. (PG-550)
    pub(crate) async fn unlock_superuser(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<(), PgError> {
        let name = settings.superuser.username.clone().unwrap_or_else(operating_system_user);
        tracing::warn!(
            target: "hathi::postgres",
            "no superuser of the restored backup may log in: {name} is made one that may, in single-user mode"
        );
        let command = self.single_user_command(settings).await?;
        let name = identifier(&name);
        // If the role exists, the first line fails, and single-user mode goes on with the second.
        let sql = format!("CREATE ROLE {name}\nALTER ROLE {name} LOGIN SUPERUSER\n");
        let options = SubprocessOptions::new("single-user mode").cancel(&self.cancel).quiet();
        let options = SubprocessOptions { stdin: Some(sql.as_bytes()), ..options };
        options.success(command).await.map(|_| ())
    }

    /// Returns the command that runs the server without clients, with the options of its last start. It reads
    /// SQL from its standard input, a statement a line. (PG-132)
    async fn single_user_command(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<Command, PgError> {
        let prepare = settings.clone();
        let options = on_disk(move || -> std::io::Result<Vec<String>> {
            write_signal_files(&prepare, &RecoverySettings::Primary)?;
            let text = std::fs::read_to_string(prepare.data_dir.join("postmaster.opts"));
            Ok(parse_options(&text.unwrap_or_default()))
        });
        let options = match options.await {
            Some(Ok(options)) => options,
            Some(Err(why)) => return Err(Self::failed(OPERATION, why)),
            None => return Err(PgError::Cancelled),
        };
        self.write_configuration(&RecoverySettings::Primary, None).await?;
        let mut command = Command::new(settings.binary("postgres"));
        command.arg("--single").arg("-D").arg(&settings.data_dir);
        for option in options {
            if !option.starts_with("archive_mode=") && !option.starts_with("archive_command=") {
                command.args(["-c", &option]);
            }
        }
        command.args(["-c", "archive_mode=on", "-c", "archive_command=false"]);
        command.args(["-c", "default_transaction_read_only=off", "template1"]);
        command.envs(dead_postmaster(settings));
        Ok(command)
    }

    /// Archives finished segments that are not archived yet, because a rewind would lose them. A segment
    /// that cannot be archived stays as it is. (PG-141)
    pub(crate) async fn archive_pending(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<(), PgError> {
        let wal = settings.data_dir.join("pg_wal");
        let directory = wal.clone();
        let segments = on_disk(move || ready_segments(&directory)).await.unwrap_or_default();
        if segments.is_empty() {
            return Ok(());
        }
        let Some(text) = self.archive_command().await else { return Ok(()) };
        // The same file is not archived twice at the same time. A command that hangs does not block the rewind.
        let _alone = tokio::time::timeout(ARCHIVER_LIMIT, self.archiver.lock()).await;
        for segment in segments {
            self.cancel.check()?;
            let mut command = Command::new("sh");
            command.arg("-c").arg(expand(&text, &segment)).current_dir(&settings.data_dir);
            let run = SubprocessOptions::new("archive_command")
                .cancel(&self.cancel)
                .success(command)
                .await;
            match run {
                Ok(_) => {
                    let status = wal.join("archive_status");
                    let (from, to) = (
                        status.join(format!("{segment}.ready")),
                        status.join(format!("{segment}.done")),
                    );
                    on_disk(move || std::fs::rename(from, to)).await;
                }
                Err(PgError::Cancelled) => return Err(PgError::Cancelled),
                Err(why) => tracing::warn!(target: "hathi::postgres", %segment, "{why}"),
            }
        }
        Ok(())
    }

    /// Returns the command with which this server archives its WAL; `None` if it does not archive.
    pub(crate) async fn archive_command(&self) -> Option<String> {
        let settings = self.settings();
        let mode = self.read_parameter(&settings, "archive_mode").await.ok()?;
        let text = self.read_parameter(&settings, "archive_command").await.ok()?;
        let archives = matches!(mode.as_str(), "on" | "always");
        (archives && !text.is_empty() && text != "(disabled)").then_some(text)
    }

    /// Archives the segment with the shutdown checkpoint. It may be a segment of its own, and a stopped
    /// server archives nothing. Segments that are ready are archived before it. (HA-116)
    pub(crate) async fn archive_last_segment(&self, by: Deadline) -> Result<(), PgError> {
        let _busy = self.busy();
        let settings = self.settings();
        let failed = |why: &str| Self::failed("archiving the shutdown checkpoint", why);
        let Some(text) = self.archive_command().await else { return Ok(()) };
        self.archive_pending(&settings).await?;
        let control = self.control_data(by).await.ok_or_else(|| failed("no control file"))?;
        let size = self.read_parameter(&settings, "wal_segment_size").await?;
        let size = size.parse().ok().filter(|size| *size > 0).unwrap_or(16 << 20);
        let segment = segment_name(control.checkpoint_timeline, control.checkpoint, size);
        let mut command = Command::new("sh");
        command.arg("-c").arg(expand(&text, &segment)).current_dir(&settings.data_dir);
        SubprocessOptions::new("archive_command")
            .cancel(&self.cancel)
            .by(by)
            .success(command)
            .await
            .map(|_| ())
    }

    /// Reads a parameter of the stopped server from its files. Empty if `postgres` cannot print it.
    pub(crate) async fn read_parameter(
        &self,
        settings: &PostgresSettings,
        name: &str,
    ) -> Result<String, PgError> {
        let mut command = Command::new(settings.binary("postgres"));
        command.arg("-D").arg(&settings.data_dir).args(["-C", name]);
        let mut config_file = std::ffi::OsString::from("--config-file=");
        config_file.push(settings.config_file());
        command.arg(config_file);
        let by = Deadline::in_ms(10_000);
        let ended = SubprocessOptions::new("postgres -C")
            .cancel(&self.cancel)
            .by(by)
            .quiet()
            .ended(command)
            .await?;
        Ok(if ended.status.success() { ended.stdout.trim().to_owned() } else { String::new() })
    }
}

/// Returns the name of the WAL segment that contains this position.
fn segment_name(timeline: Timeline, at: Lsn, size: u64) -> String {
    let number = at.0 / size;
    let each = (1 << 32) / size;
    format!("{:08X}{:08X}{:08X}", timeline.0, number / each, number % each)
}

/// Replaces `%p`, `%f`, `%r` and `%%`.
pub(crate) fn expand(command: &str, segment: &str) -> String {
    let mut out = String::new();
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match (c, c == '%') {
            (_, true) => match chars.next() {
                Some('p') => out.push_str(&format!("pg_wal/{segment}")),
                Some('f') => out.push_str(segment),
                Some('r') => out.push_str("000000010000000000000001"),
                Some('%') => out.push('%'),
                Some(other) => out.extend(['%', other]),
                None => out.push('%'),
            },
            (c, false) => out.push(c),
        }
    }
    out
}

fn ready_segments(wal: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(wal.join("archive_status")) else { return Vec::new() };
    let mut found: Vec<_> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned();
            let segment = name.strip_suffix(".partial").unwrap_or(&name);
            let valid = segment.len() == 24 && segment.bytes().all(|b| b.is_ascii_hexdigit());
            (valid && wal.join(&name).exists()).then_some(name)
        })
        .collect();
    found.sort();
    found
}

/// Removes the files of a directory.
fn empty_directory(directory: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)?.flatten() {
        if entry.path().is_file() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the `name=value` options of postmaster.opts: `--name=value` of an agent, and `-c name=value`, with which
/// Debian names the configuration file. (PG-132)
pub(crate) fn parse_options(text: &str) -> Vec<String> {
    let words = shell_words::split(text.trim()).unwrap_or_default();
    let mut words = words.iter();
    let mut options = Vec::new();
    while let Some(word) = words.next() {
        let option = match (word.strip_prefix("--"), word.strip_prefix("-c")) {
            (Some(option), _) => Some(option),
            (None, Some("")) => words.next().map(String::as_str),
            (None, option) => option,
        };
        if let Some((name, value)) = option.and_then(|option| option.split_once('=')) {
            options.push(format!("{}={value}", name.replace('-', "_")));
        }
    }
    options
}

/// Splits and expands a restore command for one segment. (PG-157)
pub(crate) fn restore_command(text: &str, segment: &str) -> Result<Command, PgError> {
    command_line("restore_command", &expand(text, segment))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-132 (the options), PG-141 (which segments, the expansion).
    #[test]
    fn options_and_segments_after_a_crash() {
        let text = "/usr/lib/postgresql/15/bin/postgres \"-D\" \"/srv/d\" \
                    \"--config-file=/srv/d/postgresql.conf\" \"--cluster_name=a b\" \"--port=1\"\n";
        let options = parse_options(text);
        assert_eq!(options, ["config_file=/srv/d/postgresql.conf", "cluster_name=a b", "port=1"]);
        let by_hand =
            "/bin/postgres \"-D\" \"/d\" \"-c\" \"config-file=/etc/x.conf\" \"-cport=2\" \"-i\"\n";
        assert_eq!(parse_options(by_hand), ["config_file=/etc/x.conf", "port=2"]);
        let dir = tempfile::tempdir().unwrap();
        let status = dir.path().join("archive_status");
        std::fs::create_dir(&status).unwrap();
        let names = ["000000010000000000000002", "000000010000000000000001", "00000002.history"];
        for name in names {
            std::fs::write(status.join(format!("{name}.ready")), "").unwrap();
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        std::fs::write(status.join("000000010000000000000009.ready"), "").unwrap();
        std::fs::write(status.join("000000010000000000000003.done"), "").unwrap();
        assert_eq!(ready_segments(dir.path()), [names[1], names[0]]);
        assert_eq!(expand("cp %p /a/%f 5%% %x %", "S"), "cp pg_wal/S /a/S 5% %x %");
    }
}
