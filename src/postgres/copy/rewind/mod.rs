//! Runs pg_rewind, which returns a diverged data directory to the history of another server.

pub mod divergence;
mod early_logins;
mod file_check;

use crate::basebackup::option_word;
use crate::copy_target::CopyTarget;
use crate::preserved_files::PreservedFiles;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::observation::{ControlState, UnfinishedRewind};
use hathi_model::upstream::{TimelineEnd, Upstream};
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_postgres_data_dir::atomic_files::{is_syncfs_reliable, sync_data};
use hathi_postgres_data_dir::delta_stage::discard_stage;
use hathi_postgres_data_dir::{major_version, orphaned_processes};
use hathi_postgres_formats::control_file::ControlFile;
use hathi_postgres_formats::wal_record::is_segment_name;
use hathi_postgres_lifecycle::archiver::{Archiver, shell_command};
use hathi_postgres_lifecycle::single_user::SingleUserMode;
use hathi_postgres_programs::subprocess::{ProcessOutput, SubprocessOptions};
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_server::supervisor::consistency::request_wal_record;
use hathi_postgres_server::supervisor::spawn::dead_postmaster_variable;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_postgres_settings::start_requirements::passfile_for;
use hathi_postgres_slots::preserved_slots::{read_own_slots, restore_slots};
use std::path::Path;
use std::sync::Arc;
use tokio::process::Command;

const OPERATION: &str = "pg_rewind";
/// The option before the address of the source. It also identifies a running pg_rewind, whatever the
/// program is called.
const SOURCE_OPTION: &str = "--source-server";

/// Finds out whether this server has diverged, and runs pg_rewind.
pub struct Rewinder {
    pub server: Arc<ServerState>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub config_files: Arc<ConfigFiles>,
    pub archiver: Arc<Archiver>,
    pub single_user: Arc<SingleUserMode>,
    pub copy_target: Arc<CopyTarget>,
    pub early_logins: parking_lot::Mutex<Option<early_logins::EarlyLogins>>,
}

impl Rewinder {
    /// Runs pg_rewind. From before its first change until its success the data directory is marked, and
    /// PostgreSQL does not start in it.
    async fn rewind_to(&self, source: &Upstream) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.server.cancel.check()?;
        self.supervisor.refuse_while_running(OPERATION).await?;
        end_earlier_rewind(&self.server.settings(), OPERATION).await?;
        let settings = self.server.settings();
        let address = ServerAddress::from_url(&source.conn_url).ok_or_else(|| {
            PgError::failed(OPERATION, format!("{} has no usable address", source.name))
        })?;
        self.supervisor.end_orphans(&settings, Deadline::in_ms(2000)).await;
        let mut unfinished = self.data_dir.unfinished_rewind().await?;
        if unfinished.is_none() {
            self.archiver.archive_pending(&settings).await?;
            let control = self.data_dir.control_file(Deadline::in_ms(10_000)).await;
            let unread = || PgError::failed(OPERATION, "pg_control or pg_wal cannot be read");
            let control = control.ok_or_else(unread)?;
            let inconsistent = self.data_dir.is_inconsistent(&control, Deadline::in_ms(10_000));
            let is_inconsistent = inconsistent.await.ok_or_else(unread)?;
            if is_inconsistent || needs_recovery(&control, major_version(&settings.data_dir)) {
                // A recovery would write WAL of its own before the fork, which pg_rewind does not undo.
                let history = self.query_source_history(source, Deadline::in_ms(10_000)).await?;
                if control.min_recovery_timeline == Some(history.timeline)
                    || (!is_inconsistent && is_before_fork(&control, &history.ends))
                {
                    tracing::info!(
                        "no rewind, as this standby has not diverged from {}",
                        source.name
                    );
                    return Ok(());
                }
                if is_inconsistent {
                    return self.require_new_copy(&control, source).await;
                }
                let rewind =
                    UnfinishedRewind { source: source.name.clone(), timeline: history.timeline };
                self.check_files(source).await?;
                self.recover_standby(source, &rewind).await?;
                unfinished = Some(rewind);
            }
        }
        self.rewind_files(&settings, source, &address, unfinished).await
    }

    /// The part of a rewind that changes files. `unfinished`: the rewind that has begun to change them.
    async fn rewind_files(
        &self,
        settings: &Arc<PostgresSettings>,
        source: &Upstream,
        address: &ServerAddress,
        unfinished: Option<UnfinishedRewind>,
    ) -> Result<(), PgError> {
        let login = settings.rewind_login();
        // A separate file, because the one for streaming must survive a failed rewind.
        let passfile = passfile_for(settings, "rewind");
        self.config_files.write_passfile(&passfile, address, login).await?;
        let mut info = Conninfo::new(address, login);
        info.set("target_session_attrs", "read-write");
        let timeline = self.query_source_history(source, Deadline::in_ms(10_000)).await?.timeline;
        let rewind = UnfinishedRewind { source: source.name.clone(), timeline };
        if let Some(other) = unfinished.as_ref().filter(|other| **other != rewind) {
            // Files that were copied from the other server may contain changes that this one never had, and
            // pg_rewind would not notice.
            let why = format!(
                "a rewind to {} on timeline {} did not finish, so none to {} on timeline {} is possible",
                other.source, other.timeline, rewind.source, rewind.timeline
            );
            return Err(PgError::failed(OPERATION, why));
        }
        self.check_files(source).await?;
        self.data_dir.mark_rewind(&rewind).await?;
        let mut is_half_written = unfinished.is_some();
        let result = self.run_rewind(settings, &info, &passfile, &mut is_half_written).await;
        if result.is_ok() {
            // The control file first: after a power cut, a second rewind would trust files that are half on the disk.
            let sync = |dir: &Path| {
                hathi_disk::sync(&dir.join("global/pg_control")).and_then(|()| sync_data(dir))
            };
            self.data_dir.change(OPERATION, sync).await?;
        }
        if result.is_ok() || !is_half_written {
            // Before the mark goes, because the next agent would take the source's files for the member's own.
            self.copy_target.restore_own_files(settings, PreservedFiles::restore).await?;
            self.data_dir.clear_rewind_mark().await?;
        }
        result?;
        self.archiver.mark_replaced_done(settings).await;
        // The standby answers queries only after the next record, which an idle source would not write.
        request_wal_record(&self.server.settings(), source, Deadline::in_ms(3000)).await;
        Ok(())
    }

    async fn check_files(&self, source: &Upstream) -> Result<(), PgError> {
        tokio::select! {
            checked = file_check::check_files(&self.server, source) => {
                checked.map_err(|why| PgError::failed("the check before pg_rewind", why))
            }
            () = self.server.cancel.wait() => Err(PgError::Cancelled),
        }
    }

    /// Returns the `restore_command` that pg_rewind finds in the files; empty if there is none. The files of a former
    /// primary get the configured one first.
    async fn provide_restore_command(
        &self,
        settings: &PostgresSettings,
    ) -> Result<String, PgError> {
        const NAME: &str = "restore_command";
        let provided = async {
            let found = read_parameter(&self.server.cancel, settings, NAME).await?;
            let configured = self.config_files.written_settings().recovery_conf.get(NAME).cloned();
            let Some(command) = configured.filter(|_| found.is_empty()) else { return Ok(found) };
            let recovery = RecoverySettings::Explicit([(NAME.to_owned(), command.clone())].into());
            self.config_files.write_configuration(&recovery, None).await.map(|_| command)
        };
        match provided.await {
            // pg_rewind itself fails if it lacks WAL.
            Err(why @ PgError::Failed { .. }) => {
                tracing::warn!("pg_rewind runs without restore_command: {why}");
                Ok(String::new())
            }
            provided => provided,
        }
    }

    /// Runs the program until it has all WAL of this server that it needs. `is_half_written` is whether an
    /// earlier run may have begun to write, and then whether one of these did and failed.
    async fn run_rewind(
        &self,
        settings: &Arc<PostgresSettings>,
        info: &Conninfo,
        passfile: &Path,
        is_half_written: &mut bool,
    ) -> Result<(), PgError> {
        let major = major_version(&settings.data_dir);
        let restore = self.provide_restore_command(settings).await?;
        let outside = settings.config_dir != settings.data_dir;
        // Before PostgreSQL 15, pg_rewind lacks `--config-file`, and finds the command only in the data directory.
        let by_itself = !restore.is_empty() && (major >= 15 || !outside);
        // pg_rewind itself disables the other timeouts. Its session is idle while it writes. If the session
        // ends early, only a full copy repairs the directory. Only a superuser may switch off event
        // triggers, which could end the login.
        let options = match (major, &settings.rewind) {
            (17.., None) => {
                "-c statement_timeout=0 -c idle_session_timeout=0 -c event_triggers=off"
            }
            (14.., _) => "-c statement_timeout=0 -c idle_session_timeout=0",
            _ => "-c statement_timeout=0",
        };
        // `target_session_attrs` would refuse a primary whose clients are read-only by default.
        let options = format!("{options} -c default_transaction_read_only=off");
        let mut fetched = Vec::new();
        loop {
            let mut command = Command::new(settings.binary("pg_rewind"));
            // With the first option, pg_rewind reports whether it has begun to write. The caller syncs the result.
            command.arg("--progress").args(is_syncfs_reliable().then_some("--no-sync"));
            if *is_half_written {
                // pg_rewind would otherwise run a server on the half written data.
                command.arg("--no-ensure-shutdown");
            }
            if by_itself {
                command.arg("--restore-target-wal");
            }
            if outside && major >= 15 {
                let mut word = std::ffi::OsString::from("--config-file=");
                word.push(settings.config_file());
                command.arg(word);
            }
            for (name, value) in &settings.rewind_options {
                command.arg(option_word(name, value.as_deref()));
            }
            command
                .arg("-D")
                .arg(&settings.data_dir)
                .arg(SOURCE_OPTION)
                .arg(crate::basebackup::source_argument(info, major))
                .envs(info.environment())
                .env("LANG", "C")
                .env("LC_ALL", "C")
                .env("PGOPTIONS", &options)
                .envs(settings.kerberos_service())
                .envs(dead_postmaster_variable(settings));
            if settings.rewind_login().password.is_some() {
                // libpq would prefer the variable to the passfile.
                command.env("PGPASSFILE", passfile).env_remove("PGPASSWORD");
            }
            let before = *is_half_written;
            let ended = SubprocessOptions::new(OPERATION)
                .cancel(&self.server.cancel)
                .run_noting_start(command, is_half_written)
                .await?;
            if ended.status.success() {
                return Ok(());
            }
            if !wrote_nothing(&ended.last_lines) {
                return Err(without_foreign_lines(&ended));
            }
            *is_half_written = before;
            // Without a restore command pg_rewind stops at the first segment that is only in the archive.
            let missing = missing_segment(&ended.last_lines)
                .filter(|segment| !by_itself && !restore.is_empty() && !fetched.contains(segment));
            let Some(segment) = missing else { return Err(without_foreign_lines(&ended)) };
            let command = shell_command(&restore, &segment, &settings.data_dir);
            let options = SubprocessOptions::new("restore_command").cancel(&self.server.cancel);
            options.run_script(command).await?;
            fetched.push(segment);
        }
    }

    /// Fails a rewind of data that are not consistent. Their pages may have changes that their WAL lacks, or lack
    /// changes that it has, and pg_rewind would not notice. They are marked like those of an unfinished rewind on their
    /// own timeline, so that a new copy replaces them.
    async fn require_new_copy(
        &self,
        control: &ControlFile,
        source: &Upstream,
    ) -> Result<(), PgError> {
        let timeline = control.min_recovery_timeline.unwrap_or(control.checkpoint_timeline);
        let unfinished = UnfinishedRewind { source: source.name.clone(), timeline };
        self.data_dir.mark_rewind(&unfinished).await?;
        let why = format!(
            "this server has not become consistent since it got files of timeline {timeline}, so it needs a new copy"
        );
        // The next cycle only knows the mark.
        tracing::warn!("{why}");
        Err(PgError::failed(OPERATION, why))
    }

    /// Finishes the recovery of a standby with a checkpoint. pg_rewind cannot do that itself, because single-user
    /// mode refuses the configuration of a standby.
    async fn recover_standby(
        &self,
        source: &Upstream,
        rewind: &UnfinishedRewind,
    ) -> Result<(), PgError> {
        self.single_user.run_crash_recovery(Some(rewind)).await?;
        // pg_rewind may need WAL from the archive of the standby.
        let recovery = RecoverySettings::Standby(Some(source.clone()));
        self.config_files.write_configuration(&recovery, None).await.map(|_| ())
    }

    /// Runs pg_rewind, and keeps the user's own files and the slots of this node.
    pub async fn rewind_with_own_files(&self, source: &Upstream) -> Result<(), PgError> {
        let settings = self.server.settings();
        self.copy_target.preserve_own_files(&settings).await;
        discard_stage(&self.server.settings().data_dir).await;
        let slots = read_own_slots(&settings).await;
        self.rewind_to(source).await?;
        restore_slots(&self.server, &settings, slots, source).await;
        self.copy_target.forget_own_files().await
    }
}

/// True if pg_rewind cannot work on the data of this standby as they are: it was killed, or it has had no restartpoint
/// on its timeline. Before PostgreSQL 16, pg_rewind then reads the WAL of the timeline before.
fn needs_recovery(control: &ControlFile, major: u32) -> bool {
    let has_old_checkpoint = control.min_recovery_timeline > Some(control.checkpoint_timeline);
    control.state == ControlState::InArchiveRecovery || (major < 16 && has_old_checkpoint)
}

/// True if the data of this stopped standby have no change that a source with these ended timelines lacks. The minimum
/// recovery point is the end of a record, and the checkpoint is the beginning of one.
fn is_before_fork(control: &ControlFile, ends: &[TimelineEnd]) -> bool {
    let own = control.checkpoint_timeline.max_known(control.min_recovery_timeline);
    let fork = ends.iter().find(|end| end.timeline == own).map(|end| end.switch_lsn);
    fork.is_some_and(|fork| control.min_recovery_end <= fork && control.checkpoint < fork)
}

/// Ends a pg_rewind that has outlived the agent which started it, or the task that was cancelled. It would
/// write into whatever comes next.
pub(crate) async fn end_earlier_rewind(
    settings: &PostgresSettings,
    what: &'static str,
) -> Result<(), PgError> {
    let words = vec![SOURCE_OPTION.into(), settings.data_dir.clone().into()];
    orphaned_processes::end(OPERATION, words).await.map_err(|why| PgError::failed(what, why))
}

/// Returns the segment that pg_rewind could not open.
fn missing_segment(output: &str) -> Option<String> {
    let (_, rest) = output.split_once("could not open file \"")?;
    let (path, _) = rest.split_once('"')?;
    let (directory, name) = path.rsplit_once('/')?;
    (is_segment_name(name) && directory.ends_with("pg_wal")).then(|| name.to_owned())
}

/// True if a failed pg_rewind changed nothing, according to the last lines of its output. With `--progress`
/// it says how much it is going to copy directly before its first change, and from then on how much it has
/// copied. Without an error of its own, as after a signal, the output proves nothing.
fn wrote_nothing(output: &str) -> bool {
    let said_why = ["error: ", "fatal: "].iter().any(|word| output.contains(word));
    said_why && !output.contains("need to copy") && !output.contains("%) copied")
}

/// Returns the error of a pg_rewind that failed, without what `restore_command` printed below it, which may contain a
/// secret.
fn without_foreign_lines(ended: &ProcessOutput) -> PgError {
    let own =
        Vec::from_iter(ended.last_lines.lines().filter(|line| line.starts_with("pg_rewind: ")));
    let separator = if own.is_empty() { "" } else { ": " };
    PgError::failed(OPERATION, format!("{}{separator}{}", ended.status, own.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The samples are the output of PostgreSQL 13 to 19.
    #[test]
    fn the_output_tells_whether_anything_was_written() {
        let lost = "pg_rewind: error: unexpected result while fetching remote files: server closed";
        let refused = "pg_rewind: connected to server\n\
                       pg_rewind: servers diverged at WAL location 0/4000000 on timeline 1\n\
                       pg_rewind: error: could not read WAL record at 0/5662628";
        for (output, expected) in [
            (refused.to_owned(), true),
            ("pg_rewind: fatal: unexpected control file size 0, expected 8192".to_owned(), true),
            (format!("pg_rewind: need to copy 54 MB (total 72 MB)\n{lost}"), false),
            (format!("    0/55533 kB (0%) copied\n{lost}"), false),
            ("signal: 9 (SIGKILL): pg_rewind: reading WAL in target".to_owned(), false),
            (String::new(), false),
        ] {
            assert_eq!(wrote_nothing(&output), expected, "{output}");
        }
    }

    /// A pg_rewind that an earlier agent left behind is ended, and that of another server is not.
    #[tokio::test]
    async fn a_rewind_that_was_left_behind_is_ended() {
        let dir = tempfile::tempdir().unwrap();
        let data = |name: &str| dir.path().join(name);
        let run = |name: &str| {
            // It waits for its input.
            let mut command = std::process::Command::new("sh");
            command.args(["-c", "read line", "pg_rewind", "-D"]).arg(data(name));
            command.args([SOURCE_OPTION, "host=x"]).stdin(std::process::Stdio::piped());
            command.spawn().unwrap()
        };
        let (mut own, mut other) = (run("own"), run("other"));
        let settings = PostgresSettings::new("a", "demo", data("own"), 1);
        end_earlier_rewind(&settings, OPERATION).await.unwrap();
        assert!(!own.wait().unwrap().success());
        assert!(other.try_wait().unwrap().is_none(), "it belongs to another server");
        other.kill().unwrap();
        other.wait().unwrap();
    }

    /// Only a program that has started may have written.
    #[tokio::test]
    async fn a_missing_program_has_written_nothing() {
        for (program, expected) in [("/opt/renamed", false), ("false", true)] {
            let (options, mut has_started) = (SubprocessOptions::new(OPERATION), false);
            let _ = options.run_noting_start(Command::new(program), &mut has_started).await;
            assert_eq!(has_started, expected, "{program}");
        }
    }

    #[test]
    fn the_missing_segment_is_found_in_the_output() {
        let text = "pg_rewind: error: could not open file \
                    \"/d/pg_wal/000000010000000000000003\": No such file or directory";
        assert_eq!(missing_segment(text).as_deref(), Some("000000010000000000000003"));
        assert_eq!(missing_segment("could not open file \"/d/base/1\": x"), None);
        assert_eq!(missing_segment(""), None);
    }

    #[test]
    fn only_the_own_lines_are_in_the_error() {
        let ended = ProcessOutput {
            status: std::os::unix::process::ExitStatusExt::from_raw(1 << 8),
            stdout: String::new(),
            last_lines: "login with dummy\npg_rewind: error: no WAL\ndummy".to_owned(),
        };
        assert_eq!(
            without_foreign_lines(&ended),
            PgError::failed(OPERATION, "exit status: 1: pg_rewind: error: no WAL")
        );
    }
}
