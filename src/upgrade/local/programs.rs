//! Runs initdb, pg_upgrade, and servers that no client can reach.
//!
//! Every such server reads the member's real configuration. So the new version proves that it accepts it, and no limit in
//! the new control file is above those that the standbys have.

use crate::local::bundle::{self, OldFiles};
use crate::local::layout::copy_own_files;
use crate::local::reports;
use crate::local::{LocalUpgrader, QUERY_LIMIT_MS, WORK_LIMIT_MS};
use hathi_dcs::Deadline;
use hathi_disk::on_disk;
use hathi_model::upgrade::{Bundle, UpgradeRequest};
use hathi_pgclient::Login;
use hathi_pgclient::session::{ConnectTarget, SESSION_OPTIONS, Session};
use hathi_postgres::PostgresSettings;
use hathi_postgres::data_dir::agent_files::PROGRAMS_FILE;
use hathi_postgres::data_dir::atomic_files::create_directory;
use hathi_postgres::data_dir::major_version;
use hathi_postgres::data_dir::orphaned_processes;
use hathi_postgres::probes;
use hathi_postgres::settings::programs;
use hathi_postgres::subprocess::{CancelSwitch, SubprocessOptions};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// The variable by which an agent finds the processes of an earlier one. Its value is the directory of their work.
const WORK_VARIABLE: &str = "HATHI_UPGRADE_DIRECTORY";
/// Time limit in milliseconds for the stop of a server that has written nothing.
const OLD_SERVER_LIMIT_MS: u64 = 10_000;
/// Only the name of a socket in a private directory.
const PORT: u16 = 50432;
/// The file in the directory of the work with the name of the user that made the cluster, whom pg_upgrade needs.
const USER_FILE: &str = "user";
/// The file in the directory of the work with the output of the last private server.
const LOG_FILE: &str = "server.log";

/// The settings that keep a server to itself. They are on the command line, because `ALTER SYSTEM` overrides any file.
const PRIVATE_SETTINGS: [&str; 12] = [
    "archive_mode=off",
    "logging_collector=off",
    "log_destination=stderr",
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "lc_messages=C",
    // The libraries are loaded, but their workers find no slot. A commit after pg_upgrade has read the next transaction
    // ID would corrupt a table.
    "max_worker_processes=0",
    "max_logical_replication_workers=0",
    "synchronous_standby_names=",
    "default_transaction_read_only=off",
    "shared_buffers=128MB",
    "huge_pages=off",
];

const INITDB_QUERY: &str = "SELECT pg_get_userbyid(10), pg_encoding_to_char(encoding), datcollate, datctype, \
     (SELECT setting::bigint / 1048576 FROM pg_settings WHERE name = 'wal_segment_size'), \
     current_setting('data_checksums') FROM pg_database WHERE datname = 'template0'";

/// The programs of both versions, for the work in one directory.
pub struct Programs {
    settings: Arc<PostgresSettings>,
    old: PathBuf,
    pub new: PathBuf,
    to: u32,
    work_dir: PathBuf,
    /// For sockets and generated files. Its path is short, and needs no quotes.
    private_dir: TempDir,
    cancel: CancelSwitch,
}

/// Ends the programs and servers of the work in this directory, which an earlier agent or a cancelled task has left.
pub async fn end_processes(work_dir: &Path) -> Result<(), String> {
    let mut variable = OsString::from(format!("{WORK_VARIABLE}="));
    variable.push(work_dir);
    orphaned_processes::end_by_variable("program of the upgrade", variable).await
}

/// Stops the server that an interrupted pg_upgrade has left in the old data. A kill would empty their unlogged tables.
/// The caller kills a server that does not stop.
pub async fn stop_old_server(old_dir: PathBuf) {
    let Ok(Some(server)) = on_disk(move || Ok(hathi_process::find(&old_dir))).await else { return };
    hathi_process::kill(server, rustix::process::Signal::INT);
    let by = Deadline::in_ms(OLD_SERVER_LIMIT_MS);
    while server.alive().is_some() && !by.left().is_zero() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Programs {
    /// Finds the programs. `cancel` ends the one that runs.
    pub async fn find(
        settings: Arc<PostgresSettings>,
        request: &UpgradeRequest,
        work_dir: PathBuf,
        cancel: CancelSwitch,
    ) -> Result<Self, String> {
        let (to, requested) = (request.to, request.bin_dir.clone().map(PathBuf::from));
        on_disk(move || {
            let own = [settings.bin_dir.clone()];
            let refuse = |why: String| Err(std::io::Error::other(why));
            let old = settings.bin_dir.clone().or_else(|| programs::find(major_version(&settings.data_dir), &own));
            let Some(old) = old else { return refuse("the old programs are not found: set postgresql.bin_dir".into()) };
            let new = match requested {
                Some(directory) if probes::major_in(&directory) == Some(to) => directory,
                Some(directory) => return refuse(format!("{} has no PostgreSQL {to}: install it, or fix --bin-dir", directory.display())),
                None => match programs::find(to, &own) {
                    Some(directory) => directory,
                    None => return refuse(format!("PostgreSQL {to} is not found: install it, or name its directory with --bin-dir")),
                },
            };
            let needed = ["initdb", "pg_ctl", "pg_upgrade", "pg_dump", "pg_basebackup"];
            if let Some(missing) = needed.into_iter().find(|name| !new.join(name).is_file()) {
                return refuse(format!("{} lacks {missing}: install all of PostgreSQL {to}", new.display()));
            }
            create_directory(&work_dir)?;
            let private_dir = tempfile::Builder::new().prefix("hathi").tempdir()?;
            std::fs::set_permissions(private_dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
            std::fs::write(private_dir.path().join("hba"), "local all all trust\n")?;
            std::fs::write(private_dir.path().join("ident"), "")?;
            Ok(Self { settings, old, new, to, work_dir, private_dir, cancel })
        })
        .await
    }

    fn command(&self, program: PathBuf) -> Command {
        let mut command = Command::new(program);
        hathi_process::spawn::scrub_environment(&mut command);
        // PGDATA, PGPORT, PGSERVICE and the like are meant for the real server.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG"))
        {
            command.env_remove(name);
        }
        command.env(WORK_VARIABLE, &self.work_dir).env("LC_ALL", "C").current_dir(&self.work_dir);
        command
    }

    /// Returns the program's standard output. `logs`: the file or the directory in which it leaves its errors.
    async fn run(
        &self,
        what: &'static str,
        command: Command,
        logs: Option<PathBuf>,
    ) -> Result<String, String> {
        let options = SubprocessOptions::new(what)
            .cancel(&self.cancel)
            .by(Deadline::in_ms(WORK_LIMIT_MS))
            .quiet();
        let ended = options.run(command.into()).await.map_err(|why| why.to_string())?;
        if ended.status.success() {
            return Ok(ended.stdout);
        }
        tracing::warn!("{what}: {}", ended.last_lines);
        let has_own_report = ended.stdout.contains(reports::FAILURE_LINE);
        let output = if has_own_report { ended.stdout } else { ended.last_lines };
        let work_dir = self.work_dir.clone();
        let reason =
            on_disk(move || Ok(reports::explain_failure(&output, &work_dir, logs.as_deref())))
                .await?;
        Err(format!("{what} failed: {reason}"))
    }

    /// Runs initdb with the properties of the running cluster, not with those of `bootstrap.initdb`.
    pub async fn create_cluster(
        &self,
        node: &LocalUpgrader,
        directory: &Path,
        wal: Option<&Path>,
    ) -> Result<(), String> {
        let session = node.connect(None).await?;
        let row = session
            .row(INITDB_QUERY, Deadline::in_ms(QUERY_LIMIT_MS))
            .await
            .map_err(|why| why.to_string())?;
        let value = |index: usize| row.try_get(index).ok().flatten().unwrap_or_default().to_owned();
        let mut command = self.command(self.new.join("initdb"));
        command.args(["--no-sync", "--auth=reject", "--pgdata"]).arg(directory);
        let options = ["username", "encoding", "lc-collate", "lc-ctype", "wal-segsize"];
        command.args(
            options
                .iter()
                .enumerate()
                .map(|(index, option)| format!("--{option}={}", value(index))),
        );
        command.args(match (value(5) == "on", self.to) {
            (true, _) => Some("--data-checksums"),
            (false, 18..) => Some("--no-data-checksums"),
            (false, _) => None,
        });
        command.args(wal.map(|wal| [Path::new("--waldir"), wal]).into_iter().flatten());
        let (data_dir, user_file, user) =
            (self.settings.data_dir.clone(), self.work_dir.join(USER_FILE), value(0));
        let mode = on_disk(move || {
            std::fs::write(user_file, user).and_then(|()| Ok(data_dir.metadata()?.mode()))
        })
        .await?;
        command.args((mode & 0o050 != 0).then_some("--allow-group-access"));
        self.run("initdb", command, None).await.map(drop)
    }

    async fn user(&self) -> Result<String, String> {
        let file = self.work_dir.join(USER_FILE);
        on_disk(move || std::fs::read_to_string(file)).await
    }

    /// Gives a new data directory the member's own files from `old_dir`, and the note of its programs.
    pub async fn configure(&self, old_dir: &Path, new_dir: &Path) -> Result<(), String> {
        let (old_dir, new_dir, programs) =
            (old_dir.to_owned(), new_dir.to_owned(), self.new.clone());
        on_disk(move || {
            copy_own_files(&old_dir, &new_dir)?;
            std::fs::write(new_dir.join(PROGRAMS_FILE), programs.as_os_str().as_encoded_bytes())
        })
        .await
    }

    /// Returns the options of a private server in this directory, which has the member's own files.
    async fn server_options(&self, directory: &Path) -> Result<String, String> {
        let real = self.settings.config_file();
        let real = real
            .strip_prefix(&self.settings.data_dir)
            .map_or(real.clone(), |inside| directory.join(inside));
        let (private, directory) = (self.private_dir.path().to_owned(), directory.to_owned());
        on_disk(move || {
            let major = major_version(&directory);
            let quote =
                |path: &Path| path.display().to_string().replace('\\', "\\\\").replace('\'', "''");
            let file = private.join(format!("{major}.conf"));
            std::fs::write(
                &file,
                format!("include '{}'\ndata_directory = '{}'\n", quote(&real), quote(&directory)),
            )?;
            let private = private.display();
            let mut settings: Vec<String> = PRIVATE_SETTINGS.map(str::to_owned).into();
            settings.push(format!("config_file={}", file.display()));
            settings.push(format!("external_pid_file={private}/external_pid"));
            settings.extend(match major {
                ..15 => Some("stats_temp_directory=pg_stat_tmp".into()),
                17.. => Some("synchronized_standby_slots=".into()),
                _ => None,
            });
            Ok(settings.iter().map(|setting| format!("-c {setting} ")).collect())
        })
        .await
    }

    /// Returns the options with which only the agent's user can log in, and needs no password.
    fn private_access(&self) -> String {
        let private = self.private_dir.path().display();
        format!("-c ssl=off -c hba_file={private}/hba -c ident_file={private}/ident ")
    }

    /// Starts a server in this directory that no client can reach.
    async fn launch(&self, directory: &Path, more: &str) -> Result<(), String> {
        let (private, log) =
            (self.private_dir.path().display().to_string(), self.work_dir.join(LOG_FILE));
        let options = self.server_options(directory).await?;
        let options = format!(
            "-p {PORT} -c listen_addresses= -c unix_socket_directories={private} -c fsync=off {options}{more}"
        );
        let earlier = log.clone();
        on_disk(move || std::fs::write(earlier, "")).await?;
        let mut command = self.pg_ctl(directory).await?;
        command.args(["start", "--options", &options, "--log"]).arg(&log);
        self.run("the start of a private server", command, Some(log)).await.map(drop)
    }

    /// Starts and stops a server in this directory with the member's access rules and TLS files. Returns the lines of
    /// those rules that it refuses. A wrong line of pg_ident.conf prevents no start, but every mapping.
    ///
    /// # Errors
    /// It does not start for another reason.
    pub async fn try_configuration(&self, directory: &Path) -> Result<Vec<String>, String> {
        self.try_start(directory, "").await
    }

    /// The same with these lines of pg_hba.conf and of pg_ident.conf in place of the member's files.
    pub async fn try_access_rules(
        &self,
        directory: &Path,
        [hba, ident]: [Vec<String>; 2],
    ) -> Result<Vec<String>, String> {
        let private = self.private_dir.path().to_owned();
        let options =
            format!("-c hba_file={0}/tried_hba -c ident_file={0}/tried_ident", private.display());
        on_disk(move || {
            // A file without an entry is refused.
            let hba = format!("local all all reject\n{}\n", hba.join("\n"));
            std::fs::write(private.join("tried_hba"), hba)?;
            std::fs::write(private.join("tried_ident"), ident.join("\n") + "\n")
        })
        .await?;
        self.try_start(directory, &options).await
    }

    async fn try_start(&self, directory: &Path, more: &str) -> Result<Vec<String>, String> {
        let started = self.launch(directory, more).await;
        let log = self.work_dir.join(LOG_FILE);
        let refused = on_disk(move || Ok(reports::refused_lines(&log))).await?;
        match started {
            Ok(()) => self.stop_server(directory).await.map(|()| refused),
            Err(why) if refused.is_empty() => Err(why),
            Err(_) => Ok(refused),
        }
    }

    /// Starts a private server in this directory, without autovacuum, and logs in. `more`: further options.
    pub async fn start_server(&self, directory: &Path, more: &str) -> Result<Session, String> {
        self.launch(directory, &format!("-b {}{more}", self.private_access())).await?;
        let login = Login { username: Some(self.user().await?), ..Login::default() };
        let target = ConnectTarget {
            host: self.private_dir.path().display().to_string(),
            port: PORT,
            dbname: "template1".into(),
            login,
            options: SESSION_OPTIONS.into(),
        };
        Session::open(&target, Deadline::in_ms(QUERY_LIMIT_MS)).await.map_err(|why| why.to_string())
    }

    pub async fn stop_server(&self, directory: &Path) -> Result<(), String> {
        let mut command = self.pg_ctl(directory).await?;
        command.args(["stop", "--mode=fast"]);
        self.run("the stop of a private server", command, None).await.map(drop)
    }

    async fn pg_ctl(&self, directory: &Path) -> Result<Command, String> {
        let asked = directory.to_owned();
        let is_new = on_disk(move || Ok(major_version(&asked))).await? == self.to;
        let mut command = self.command(if is_new { &self.new } else { &self.old }.join("pg_ctl"));
        command.args(["--timeout=3600", "--pgdata"]).arg(directory);
        Ok(command)
    }

    /// Upgrades a stopped cluster into an empty one by hard links, and writes the bundle. Also returns the output of
    /// pg_upgrade. `more`: further options for it.
    pub async fn upgrade(
        &self,
        old_dir: &Path,
        new_dir: &Path,
        bundle_file: &Path,
        more: &[&str],
    ) -> Result<(Bundle, String), String> {
        self.configure(old_dir, new_dir).await?;
        let read = old_dir.to_owned();
        let (old_files, from) =
            on_disk(move || Ok((OldFiles::read(&read)?, major_version(&read)))).await?;
        // The dump locks every table. More workers enlarge the lock table, and unlike the usual settings for that they are
        // not written to the WAL, at which the standbys would pause after a way back.
        let workers = if from >= 18 { "autovacuum_worker_slots" } else { "autovacuum_max_workers" };
        let access = self.private_access();
        let old_options =
            format!("{}{access}-c {workers}=200", self.server_options(old_dir).await?);
        let new_options = format!("{}{access}", self.server_options(new_dir).await?);
        let jobs = std::thread::available_parallelism().map_or(1, |count| count.get().min(8));
        let mut command = self.command(self.new.join("pg_upgrade"));
        command.args([
            "--link",
            "--no-sync",
            "--jobs",
            &jobs.to_string(),
            "--username",
            &self.user().await?,
        ]);
        command
            .arg("--old-bindir")
            .arg(&self.old)
            .arg("--old-datadir")
            .arg(old_dir)
            .args(["--old-options", &old_options]);
        command.arg("--new-datadir").arg(new_dir).args(["--new-options", &new_options]);
        command.arg("--socketdir").arg(self.private_dir.path()).args(more);
        let output =
            self.run("pg_upgrade", command, Some(new_dir.join("pg_upgrade_output.d"))).await?;
        let (new_dir, file) = (new_dir.to_owned(), bundle_file.to_owned());
        Ok((on_disk(move || bundle::create(&new_dir, &old_files, &file)).await?, output))
    }
}
