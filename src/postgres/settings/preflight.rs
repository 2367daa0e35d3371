//! Checks whether PostgreSQL can run here, before anything is changed.
//!
//! Each error is one line: what is wrong, where, and what to do. The agent ends with the first one.

use crate::last_start::AccessFile;
use crate::{PostgresSettings, start_requirements};
use hathi_postgres_data_dir::{major_version, old_data, unfinished_copy};
use hathi_postgres_formats::hba::{self, HbaClient, HbaVerdict};
use hathi_postgres_programs::probes::{major_of, version};
use rustix::fs::{Access, access};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const SUPPORTED_MAJORS: std::ops::RangeInclusive<u32> = 13..=19;

/// Checks user, programs, directories and port. Blocks on the disk and runs `postgres --version`, so it is
/// for the start of the agent only.
///
/// # Errors
/// The first obstacle. Nothing was changed.
pub fn preflight(settings: &PostgresSettings) -> Result<(), String> {
    if rustix::process::geteuid().is_root() {
        let owner = std::fs::metadata(&settings.data_dir).map(|meta| meta.uid());
        let owner_name =
            owner.map_or_else(|_| "postgres".into(), |uid| format!("the user with id {uid}"));
        return Err(format!("PostgreSQL does not run as root: start hathi as {owner_name}"));
    }
    check_programs(settings)?;
    check_data_dir(settings)?;
    check_passfile(settings)?;
    if let Some(line) = start_requirements::obstacles(settings).into_iter().next() {
        return Err(line);
    }
    // The pg_hba.conf of an existing cluster may admit the agent. There the caller only warns.
    if major_version(&settings.data_dir) == 0
        && let Some(why) = own_login(settings)
    {
        return Err(why);
    }
    check_port(settings)
}

/// Returns one line if `postgresql.pg_hba` certainly locks out the agent itself, in whatever role. Such a cluster
/// would be created, but would never have a leader, or would not accept another one.
pub fn own_login(settings: &PostgresSettings) -> Option<String> {
    settings.clone().in_each_role().iter().find_map(|settings| own_login_in_role(settings))
}

fn own_login_in_role(settings: &PostgresSettings) -> Option<String> {
    if settings.pg_hba.is_empty() || settings.parameters.contains_key("hba_file") {
        return None;
    }
    let host = settings.local_host(settings.use_unix_socket);
    let any = |listen: &str| listen.split(',').any(|a| matches!(a.trim(), "*" | "::" | "::1"));
    let clients = if host.starts_with('/') {
        vec![HbaClient::Socket]
    } else if host == "localhost" {
        let v4 = HbaClient::Address(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST));
        let v6 = HbaClient::Address(IpAddr::V6(std::net::Ipv6Addr::LOCALHOST));
        if any(&settings.listen_addresses) { vec![v4, v6] } else { vec![v4] }
    } else {
        vec![HbaClient::Address(host.parse().ok()?)]
    };
    let user = settings.superuser.username.as_deref()?;
    let database = &settings.database;
    let locked_out = clients
        .iter()
        .all(|from| hba::admits(&settings.pg_hba, *from, database, user) == HbaVerdict::No);
    let line = match clients.first()? {
        HbaClient::Socket => format!("local {database} {user} scram-sha-256"),
        HbaClient::Address(ip) => {
            let bits = if ip.is_ipv4() { 32 } else { 128 };
            format!("host {database} {user} {ip}/{bits} scram-sha-256")
        }
    };
    locked_out.then(|| {
        format!(
            "postgresql.{}: no line lets the agent itself in (user {user}, database {database}, \
             from {host}); add: {line}",
            AccessFile::PgHba.section(settings)
        )
    })
}

/// Fails if the path of the passfile belongs to something else.
fn check_passfile(settings: &PostgresSettings) -> Result<(), String> {
    if !settings.pgpass.exists() || settings.pgpass.is_file() {
        return Ok(());
    }
    let path = settings.pgpass.display();
    Err(format!("postgresql.pgpass: {path} exists and is not a file: name another one"))
}

fn check_programs(settings: &PostgresSettings) -> Result<(), String> {
    let location = match &settings.bin_dir {
        Some(dir) => format!("in postgresql.bin_dir {}", dir.display()),
        None => "on the PATH: set postgresql.bin_dir".to_owned(),
    };
    let mut needed = vec!["postgres", "initdb", "pg_basebackup", "pg_controldata"];
    if settings.use_pg_rewind {
        needed.push("pg_rewind");
    }
    for name in needed {
        if !settings.has_binary(name) {
            let file = settings.binary(name);
            return Err(format!(
                "{} is not {location}",
                file.file_name().unwrap_or_default().display()
            ));
        }
    }
    let major = release(settings)?;
    let data = major_version(&settings.data_dir);
    // Such data are replaced or undone, which needs a running agent.
    let is_unfinished = old_data::read_marks(&settings.data_dir).begun.is_some()
        || unfinished_copy::is_marked(&settings.data_dir);
    if data != 0 && data != major && !is_unfinished {
        return Err(format!(
            "{} was made by PostgreSQL {data}, and {} is {major}: set postgresql.bin_dir to that of {data}",
            settings.data_dir.display(),
            settings.binary("postgres").display()
        ));
    }
    Ok(())
}

/// Returns the major version of the installed PostgreSQL. Blocks on `postgres --version`.
///
/// # Errors
/// The program cannot be run, or its version is not supported.
pub fn release(settings: &PostgresSettings) -> Result<u32, String> {
    let binary = settings.binary("postgres");
    let text =
        version(&binary).map_err(|why| format!("{} cannot be run: {why}", binary.display()))?;
    let Some(major) = major_of(&text) else {
        return Err(format!("{} --version says {:?}", binary.display(), text.trim()));
    };
    if !SUPPORTED_MAJORS.contains(&major) {
        let (first, last) = (SUPPORTED_MAJORS.start(), SUPPORTED_MAJORS.end());
        return Err(format!(
            "{} is PostgreSQL {major}; {first} to {last} are supported",
            binary.display()
        ));
    }
    Ok(major)
}

fn check_data_dir(settings: &PostgresSettings) -> Result<(), String> {
    let path = &settings.data_dir;
    let path_text = path.display();
    match std::fs::metadata(path) {
        Ok(meta) if !meta.is_dir() => {
            Err(format!("postgresql.data_dir: {path_text} is not a directory"))
        }
        Ok(meta) => {
            let own_uid = rustix::process::geteuid().as_raw();
            if meta.uid() != own_uid {
                return Err(format!(
                    "postgresql.data_dir: {path_text} belongs to the user with id {}, and hathi runs as {own_uid}",
                    meta.uid()
                ));
            }
            check_writable("postgresql.data_dir", path)
        }
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => {
            let parent = path.ancestors().skip(1).find(|parent| parent.exists());
            let parent = parent.unwrap_or(Path::new("/"));
            check_writable("postgresql.data_dir", parent).map_err(|why| {
                format!(
                    "{why}; {path_text} cannot be made there: correct the path or make it by hand"
                )
            })
        }
        Err(why) => Err(format!("postgresql.data_dir: {path_text}: {why}")),
    }
}

fn check_writable(key: &str, path: &Path) -> Result<(), String> {
    access(path, Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|why| format!("{key}: cannot write to {}: {why}", path.display()))
}

/// Fails if another program uses the port. A running PostgreSQL of this data directory is no obstacle.
fn check_port(settings: &PostgresSettings) -> Result<(), String> {
    if hathi_process::find(&settings.data_dir).is_some() {
        return Ok(());
    }
    for host in settings.listen_addresses.split(',').map(str::trim) {
        let address: IpAddr = match host {
            "*" => IpAddr::from([0, 0, 0, 0]),
            "localhost" => IpAddr::from([127, 0, 0, 1]),
            // Only PostgreSQL resolves names.
            other => match other.parse() {
                Ok(address) => address,
                Err(_) => continue,
            },
        };
        match TcpListener::bind(SocketAddr::new(address, settings.port)) {
            Err(why) if why.kind() == std::io::ErrorKind::AddrInUse => {
                return Err(format!(
                    "postgresql.listen: port {} on {host} is in use by another program",
                    settings.port
                ));
            }
            Err(why) if why.kind() == std::io::ErrorKind::AddrNotAvailable => {
                return Err(format!("postgresql.listen: {host} is not an address of this machine"));
            }
            // PostgreSQL's start decides.
            Err(why) => {
                tracing::warn!("whether the port on {host} is free is not known: {why}")
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_no_passfile() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = PostgresSettings::new("a", "s", dir.path().join("data"), 1);
        settings.pgpass = dir.path().join("pgpass");
        assert_eq!(check_passfile(&settings), Ok(()), "it will be made");
        std::fs::write(&settings.pgpass, "").unwrap();
        assert_eq!(check_passfile(&settings), Ok(()));
        settings.pgpass = dir.path().to_owned();
        assert!(check_passfile(&settings).unwrap_err().starts_with("postgresql.pgpass: "));
    }

    #[test]
    fn unusable_directories_and_ports_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let busy = hathi_test_support::ports::free_port();
        let taken = TcpListener::bind(("127.0.0.1", busy)).unwrap();
        let mut settings = PostgresSettings::new("a", "s", dir.path().join("data"), busy);
        settings.bin_dir = Some(dir.path().join("bin"));
        let error = check_programs(&settings).unwrap_err();
        assert!(error.contains("postgres") && error.contains("bin_dir"), "{error}");
        let error = check_port(&settings).unwrap_err();
        assert!(error.contains(&busy.to_string()) && error.contains("in use"), "{error}");
        drop(taken);
        assert_eq!(check_port(&settings), Ok(()));
        settings.listen_addresses = "192.0.2.1".into();
        assert!(check_port(&settings).unwrap_err().contains("192.0.2.1"));
        assert_eq!(check_data_dir(&settings), Ok(()), "it can be made");
        std::fs::write(&settings.data_dir, "").unwrap();
        assert!(check_data_dir(&settings).unwrap_err().contains("not a directory"));
        std::fs::remove_file(&settings.data_dir).unwrap();
        std::fs::create_dir(&settings.data_dir).unwrap();
        assert_eq!(check_data_dir(&settings), Ok(()));
    }
}
