//! Starts the postmaster so that it survives the agent. Its parent is a guard process, or init.

use hathi_postgres_settings::{FORCED_PARAMETERS, PostgresSettings};
use hathi_process::ProcessId;
use hathi_process::spawn::{detached, ended_at_once, scrub_environment};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

/// Time that a parent process has to report the pid of the postmaster.
const PID_REPORT_LIMIT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

/// The postmaster's command line.
pub fn arguments(
    settings: &PostgresSettings,
    parameters: &BTreeMap<String, String>,
) -> Vec<OsString> {
    let mut config_file = OsString::from("--config-file=");
    config_file.push(settings.config_file());
    let mut all = vec![OsString::from("-D"), settings.data_dir.clone().into(), config_file];
    for name in FORCED_PARAMETERS {
        if let Some(value) = parameters.get(name) {
            all.push(format!("--{name}={value}").into());
        }
    }
    all
}

/// Returns the variables that the server gets besides those of the agent: the limit of memory arenas applies to
/// the server alone. `own` reads the agent's variables.
fn server_environment(
    own: impl Fn(&'static str) -> Option<OsString>,
) -> Option<(&'static str, OsString)> {
    own("PG_MALLOC_ARENA_MAX").map(|count| ("MALLOC_ARENA_MAX", count))
}

/// Starts the postmaster and returns its process. Blocks until the program runs (not until it is ready).
/// `more` are options for this start only; they override the files and `parameters`.
///
/// `parent` is the beginning of a command line. Its program runs the rest of the command line as a child
/// process, and writes the child's pid, or one line of error, to its own standard input, which is a pipe.
/// If `parent` is empty, or its program does not work, the postmaster is started without it.
///
/// # Errors
/// The program cannot be run, or ended at once.
pub fn postmaster(
    settings: &PostgresSettings,
    parameters: &BTreeMap<String, String>,
    more: &[String],
    parent: &[OsString],
) -> io::Result<ProcessId> {
    if let Some((program, words)) = parent.split_first() {
        let mut command = Command::new(program);
        command.args(words).arg(settings.binary("postgres"));
        configure_command(&mut command, settings, parameters, more)?;
        match child_of_parent(command) {
            Ok(started) => return started,
            Err(why) => tracing::error!(
                "PostgreSQL is started without a guard process as its parent: {why}"
            ),
        }
    }
    let mut command = Command::new(settings.binary("postgres"));
    configure_command(&mut command, settings, parameters, more)?;
    scrub_environment(&mut command);
    command.stdin(Stdio::null());
    detached(command)
}

/// Sets arguments, environment and output, which a parent process passes on.
fn configure_command(
    command: &mut Command,
    settings: &PostgresSettings,
    parameters: &BTreeMap<String, String>,
    more: &[String],
) -> io::Result<()> {
    command.args(arguments(settings, parameters)).args(more);
    hathi_process::directory_lock::mark_for_server(command, &settings.data_dir);
    command.envs(server_environment(std::env::var_os));
    if settings.replication.password.is_some() {
        // A standby would prefer it to its passfile.
        command.env_remove("PGPASSWORD");
    }
    if let Some((name, pid)) = dead_postmaster_variable(settings) {
        command.env(name, pid);
    }
    if let Some(path) = &settings.server_output {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
        command.stdout(file.try_clone()?).stderr(file);
    }
    Ok(())
}

/// Runs a parent process and reads the pid of its child. The outer error means that there is neither a
/// parent process nor a child.
fn child_of_parent(mut command: Command) -> Result<io::Result<ProcessId>, String> {
    let cannot = |why: &dyn std::fmt::Display| why.to_string();
    let pipe = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC);
    let (answer, child_end): (OwnedFd, OwnedFd) = pipe.map_err(|why| cannot(&why))?;
    command.stdin(Stdio::from(child_end));
    // Drops the command, and with it this process's copy of the pipe's write end.
    let parent = detached(command).map_err(|why| cannot(&why))?;
    let mut text = [0_u8; 1024];
    let length = match poll(&mut [PollFd::new(&answer, PollFlags::IN)], Some(&PID_REPORT_LIMIT)) {
        Ok(1) => rustix::io::read(&answer, &mut text).unwrap_or_default(),
        Ok(_) | Err(_) => 0,
    };
    if length == 0 {
        // If it has already started a child, the kernel ends the child.
        hathi_process::kill(parent, Signal::KILL);
        return Err("it did not say that it runs".to_owned());
    }
    let text = String::from_utf8_lossy(text.get(..length).unwrap_or_default());
    Ok(match text.trim().parse() {
        Ok(pid) => ProcessId::of(pid).ok_or_else(ended_at_once),
        Err(_) => Err(io::Error::other(text.trim().to_owned())),
    })
}

/// Returns the variable that shows PostgreSQL's programs that the pid in `postmaster.pid` is not a
/// postmaster; `None` if there is no such pid.
pub fn dead_postmaster_variable(settings: &PostgresSettings) -> Option<(&'static str, String)> {
    let pid = hathi_process::stale_pid(&settings.data_dir, &settings.socket_locks())?;
    Some(("PG_GRANDPARENT_PID", pid.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected command line is that of a real Patroni.
    #[test]
    fn the_command_line_is_what_patroni_runs() {
        let mut settings = PostgresSettings::new("beta", "golden", "/srv/pg/beta/data", 22433);
        settings.listen_addresses = "127.0.0.1".into();
        settings.parameters.insert("max_connections".into(), "40".into());
        let all = arguments(&settings, &settings.effective_parameters());
        let text: Vec<_> = all.iter().map(|word| word.to_string_lossy()).collect();
        assert_eq!(
            text.join(" "),
            "-D /srv/pg/beta/data --config-file=/srv/pg/beta/data/postgresql.conf \
             --listen_addresses=127.0.0.1 --port=22433 --cluster_name=golden --wal_level=replica \
             --hot_standby=on --max_connections=40 --max_wal_senders=10 \
             --max_prepared_transactions=0 --max_locks_per_transaction=64 \
             --track_commit_timestamp=off --max_replication_slots=10 --max_worker_processes=8 \
             --wal_log_hints=on"
        );
    }

    #[test]
    fn the_limit_of_arenas_is_for_the_server() {
        let own = |name: &str| (name == "PG_MALLOC_ARENA_MAX").then(|| OsString::from("2"));
        assert_eq!(server_environment(own), Some(("MALLOC_ARENA_MAX", OsString::from("2"))));
        assert_eq!(server_environment(|_| None), None);
    }

    /// The pid of a zombie, in `postmaster.pid` or in the lock file of a socket.
    #[test]
    fn a_dead_postmaster_is_named_to_the_next_one() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        std::fs::create_dir(at("data")).unwrap();
        let mut settings = PostgresSettings::new("a", "demo", at("data"), 5432);
        let sockets = folder.path().display().to_string();
        settings.parameters.insert("unix_socket_directories".into(), sockets);
        assert_eq!(dead_postmaster_variable(&settings), None);
        let mut child = Command::new("true").spawn().unwrap();
        let pid = child.id().cast_signed();
        let by = hathi_dcs::Deadline::in_ms(60_000);
        while ProcessId::of(pid).is_some() {
            assert!(!by.left().is_zero(), "it does not end");
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let lock = |directory: &str| format!("{pid}\n{}\n1\n5432\n", at(directory).display());
        let expected = Some(("PG_GRANDPARENT_PID", pid.to_string()));
        for (file, directory, expected) in [
            ("data/postmaster.pid", "data", &expected),
            (".s.PGSQL.5432.lock", "data", &expected),
            (".s.PGSQL.5432.lock", "other", &None),
        ] {
            std::fs::write(at(file), lock(directory)).unwrap();
            assert_eq!(&dead_postmaster_variable(&settings), expected, "{file} of {directory}");
            std::fs::remove_file(at(file)).unwrap();
        }
        child.wait().unwrap();
    }
}
