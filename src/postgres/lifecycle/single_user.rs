//! Single-user mode: crash recovery without clients, and a superuser for a backup that has none.

use crate::archiver::Archiver;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::observation::UnfinishedRewind;
use hathi_pgclient::session::{identifier, operating_system_user};
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_formats::postmaster_opts::parse_options;
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_server::supervisor::spawn::dead_postmaster_variable;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::file_operations::write_signal_files;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use std::path::Path;
use std::sync::Arc;
use tokio::process::Command;

const OPERATION: &str = "crash recovery in single-user mode";

/// Runs the server without clients.
pub struct SingleUserMode {
    pub server: Arc<ServerState>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
    pub archiver: Arc<Archiver>,
}

impl SingleUserMode {
    /// Replays the WAL to its end, and writes a checkpoint there. On a standby that checkpoint lies on the timeline of
    /// another server, and only the rewind that follows removes it. So the directory first gets the mark of that `rewind`.
    pub async fn run_crash_recovery(
        &self,
        rewind: Option<&UnfinishedRewind>,
    ) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.server.cancel.check()?;
        self.supervisor.refuse_while_running(OPERATION).await?;
        self.data_dir.refuse_half_written(OPERATION).await?;
        let settings = self.server.settings();
        self.supervisor.end_orphans(&settings, Deadline::in_ms(2000)).await;
        self.archiver.archive_pending(&settings).await?;
        if let Some(rewind) = rewind {
            self.data_dir.mark_rewind(rewind).await?;
        }
        // The checkpoint would recycle the segments that are marked as archived.
        let status = settings.data_dir.join("pg_wal/archive_status");
        try_blocking(OPERATION, move || empty_directory(&status)).await?;
        let command = self.single_user_command(&settings).await?;
        SubprocessOptions::new(OPERATION).cancel(&self.server.cancel).run_checked(command).await?;
        self.archiver.mark_replaced_done(&settings).await;
        // The recovery has marked its WAL for an archiver. Without one, tools that count the marks would raise a false alarm.
        if read_parameter(&self.server.cancel, &settings, "archive_mode")
            .await
            .is_ok_and(|mode| mode == "off")
        {
            let status = settings.data_dir.join("pg_wal/archive_status");
            run_blocking(move || empty_directory(&status)).await;
        }
        Ok(())
    }

    /// Lets the configured superuser log in, if no superuser of a restored backup may. The server must be down.
    pub async fn unlock_superuser(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        let name = settings.superuser.username.clone().unwrap_or_else(operating_system_user);
        tracing::warn!(
            "no superuser of the restored backup may log in: {name} is given that right, in single-user mode"
        );
        let command = self.single_user_command(settings).await?;
        let name = identifier(&name);
        // If the role exists, the first line fails, and single-user mode goes on with the second.
        let sql = format!("CREATE ROLE {name}\nALTER ROLE {name} LOGIN SUPERUSER\n");
        let options =
            SubprocessOptions::new("single-user mode").cancel(&self.server.cancel).quiet();
        let options = SubprocessOptions { stdin: Some(sql.as_bytes()), ..options };
        options.run_checked(command).await.map(|_| ())
    }

    /// Returns the command that runs the server without clients, with the options of its last start. It reads
    /// SQL from its standard input, a statement a line.
    async fn single_user_command(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<Command, PgError> {
        let task_settings = settings.clone();
        let options = try_blocking(OPERATION, move || {
            write_signal_files(&task_settings, &RecoverySettings::Primary)?;
            let text = std::fs::read_to_string(task_settings.data_dir.join("postmaster.opts"));
            std::io::Result::Ok(parse_options(&text.unwrap_or_default()))
        });
        let options = options.await?;
        self.config_files.write_configuration(&RecoverySettings::Primary, None).await?;
        let mut command = Command::new(settings.binary("postgres"));
        command.arg("--single").arg("-D").arg(&settings.data_dir);
        for option in options {
            if !option.starts_with("archive_mode=") && !option.starts_with("archive_command=") {
                command.args(["-c", &option]);
            }
        }
        // The checkpoint then recycles no segment, because none counts as archived. pg_rewind may need that WAL.
        command.args(["-c", "archive_mode=on", "-c", "archive_command=false"]);
        command.args(["-c", "default_transaction_read_only=off", "template1"]);
        command.envs(dead_postmaster_variable(settings));
        Ok(command)
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archiver::{expand_placeholders, ready_segments};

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
        assert_eq!(expand_placeholders("cp %p /a/%f 5%% %x %", "S"), "cp pg_wal/S /a/S 5% %x %");
    }
}
