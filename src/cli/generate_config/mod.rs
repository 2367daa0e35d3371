//! `hathi generate-config [FILE]`: the configuration with which an agent takes over a running PostgreSQL, without a
//! restart and with every setting as it is.
//!
//! ```text
//!  --dsn, PG* ─► connection ─► RunningServer ─► adoption: sections and notes ─► configuration_file
//! ```

pub(super) mod adoption;
pub(super) mod connection;

use super::configuration_file::{self, LocalHost};
use super::environment;
use adoption::Adoption;
use anyhow::{Context, bail};
use hathi_config as config;
use hathi_dcs::Deadline;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Time limit for all queries, in milliseconds.
const READ_TIMEOUT_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct GenerateConfigArgs {
    /// The file to write, in place of the standard output, which gets no secrets.
    pub file: Option<PathBuf>,
    /// How to connect, in libpq's words or as a URL, in place of the PG* variables. The user must be a superuser.
    #[arg(long)]
    pub dsn: Option<String>,
    /// Replace an existing file.
    #[arg(long)]
    pub force: bool,
}

/// Reads the running server, and prints or writes the configuration. Changes nothing on the server.
///
/// # Errors
/// The file exists, the server cannot be read or runs elsewhere, or the file cannot be written. There is no new file then.
pub fn run(args: &GenerateConfigArgs) -> anyhow::Result<()> {
    if let Some(file) = &args.file {
        configuration_file::check_output_path(file, args.force)?;
    }
    let environment = environment();
    let runtime = crate::cli::runtime()?;
    let (server, login, by_socket) = runtime.block_on(async {
        let connection = connection::open(args.dsn.as_deref(), &environment).await?;
        let read = hathi_postgres::RunningServer::read(
            &connection.session,
            Deadline::in_ms(READ_TIMEOUT_MS),
        );
        let server =
            read.await.with_context(|| format!("PostgreSQL at {}", connection.endpoint))?;
        anyhow::Ok((server, connection.login, connection.by_socket))
    })?;
    let data_dir = server.data_dir.clone();
    if !runs_locally(&data_dir, server.pid) {
        let path = data_dir.display();
        bail!("PostgreSQL in {path} does not run on this machine; run this command where it runs");
    }
    let node = LocalHost::detect();
    let unit = systemd_unit(server.pid);
    let adoption = Adoption { server, login, by_socket, node, unit };
    // Without any variable there is nothing to merge.
    let from_environment = config::merged(None, &environment).unwrap_or_default();
    match &args.file {
        None => print!("{}", adoption.text(from_environment, false)),
        Some(file) => {
            // The agent will run as the user that owns the data.
            let owner =
                std::fs::metadata(&data_dir).ok().map(|metadata| (metadata.uid(), metadata.gid()));
            configuration_file::write(
                file,
                &adoption.text(from_environment, true),
                args.force,
                owner,
            )?;
        }
    }
    Ok(())
}

/// True if this directory and this process exist here. A user who may not look into the directory still sees that it
/// exists.
fn runs_locally(data_dir: &Path, pid: i32) -> bool {
    let is_missing = std::fs::metadata(data_dir)
        .is_err_and(|why| why.kind() != std::io::ErrorKind::PermissionDenied);
    !is_missing && hathi_process::ProcessId::of(pid).is_some()
}

/// Returns the systemd service that started this server, if a package of PostgreSQL brought it.
pub(super) fn systemd_unit(pid: i32) -> Option<String> {
    unit_in(&std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

/// A user chooses the names below its own slice, so only the system's slice counts.
fn unit_in(cgroup: &str) -> Option<String> {
    let paths = cgroup.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    let paths = paths.filter_map(|path| path.strip_prefix("/system.slice/"));
    let mut units = paths.filter_map(|path| path.split('/').find(|part| !part.ends_with(".slice")));
    units
        .find(|unit| {
            unit.ends_with(".service") && unit.contains("postgres") && !unit.starts_with("hathi")
        })
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_of_postgresql_is_named() {
        let of = |path: &str| unit_in(&format!("0::/system.slice/{path}\n"));
        let debian = of("system-postgresql.slice/postgresql@15-main.service");
        assert_eq!(debian.as_deref(), Some("postgresql@15-main.service"));
        assert_eq!(of("postgresql-17.service").as_deref(), Some("postgresql-17.service"));
        assert_eq!(of("hathi.service"), None);
        assert_eq!(of("cron.service"), None);
        assert_eq!(of("hathi@postgres.service"), None);
        assert_eq!(of("cron.service/postgresql.service"), None);
        assert_eq!(unit_in("0::/user.slice/user@26.service/postgresql.service\n"), None);
    }

    #[test]
    fn a_server_elsewhere_is_recognised() {
        let dir = tempfile::tempdir().unwrap();
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(runs_locally(dir.path(), pid));
        assert!(!runs_locally(&dir.path().join("none"), pid));
        assert!(!runs_locally(dir.path(), i32::MAX));
    }
}
