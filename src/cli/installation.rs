//! What PostgreSQL's packages have put on this machine: the programs, the directory for data, and the OS user.

use anyhow::{Context, bail, ensure};
use hathi_process::owner::User;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Lets `command` run as that user, without supplementary groups: the standard library drops those
/// of root when it changes the uid. The command does not get root's controlling terminal.
pub fn become_user<'a>(command: &'a mut Command, user: Option<&User>) -> &'a mut Command {
    match user {
        // SAFETY: the function only makes system calls.
        Some(user) => unsafe {
            command.gid(user.gid).uid(user.uid).pre_exec(|| {
                hathi_process::owner::leave_terminal();
                Ok(())
            })
        },
        None => command,
    }
}

/// Returns the user to run as: `None` for an ordinary user, `postgres` for root, as which PostgreSQL refuses to run.
///
/// # Errors
/// Root has started the command, and there is no such user.
pub fn run_as() -> anyhow::Result<Option<User>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let user = User::by_name("postgres").context(
        "PostgreSQL does not run as root and there is no OS user postgres: install PostgreSQL, \
         or run this command as an ordinary user",
    )?;
    Ok(Some(user))
}

/// Returns the directory of initdb, postgres and pg_ctl.
///
/// # Errors
/// No directory has all of them.
pub fn postgres_bin_dir(requested: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(dir) = requested {
        ensure!(
            has_programs(dir),
            "--bin-dir {}: no postgres, initdb and pg_ctl there",
            dir.display()
        );
        return std::path::absolute(dir).context("--bin-dir is not a usable path");
    }
    if let Some(newest) = newest_installed(Path::new("/")) {
        return Ok(newest);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    match std::env::split_paths(&path).find(|dir| has_programs(dir)) {
        Some(dir) => Ok(dir),
        None => bail!(
            "no PostgreSQL found (looked in /usr/lib/postgresql, in /usr/pgsql-* and in the PATH): \
             install its server, or name the directory of its programs with --bin-dir"
        ),
    }
}

fn has_programs(dir: &Path) -> bool {
    ["postgres", "initdb", "pg_ctl"].iter().all(|program| dir.join(program).exists())
}

/// Returns the programs of the newest server that a distribution's packages have installed below `root`.
pub fn newest_installed(root: &Path) -> Option<PathBuf> {
    hathi_postgres::settings::programs::usual_directories()
        .map(|dir| root.join(dir.strip_prefix("/").unwrap_or(&dir)))
        .find(|dir| has_programs(dir))
}

/// Returns the directory for data that the packages of Debian's or of Red Hat's family make below `root`.
pub fn system_data(root: &Path) -> PathBuf {
    let [debian, red_hat] = ["var/lib/postgresql", "var/lib/pgsql"].map(|dir| root.join(dir));
    if red_hat.is_dir() && !debian.is_dir() { red_hat } else { debian }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layouts_of_debian_and_red_hat_are_found() {
        for (programs, data) in [
            ("usr/lib/postgresql/{}/bin", "var/lib/postgresql"),
            ("usr/pgsql-{}/bin", "var/lib/pgsql"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let root = root.path();
            assert_eq!(newest_installed(root), None);
            let bin_dir = |major| root.join(programs.replace("{}", major));
            let server = ["postgres", "initdb", "pg_ctl"].as_slice();
            // Of the newest version only the client is installed.
            for (major, files) in [("15", server), ("17", server), ("18", &["psql"])] {
                std::fs::create_dir_all(bin_dir(major)).unwrap();
                for file in files {
                    std::fs::write(bin_dir(major).join(file), "").unwrap();
                }
            }
            std::fs::create_dir_all(root.join(data)).unwrap();
            assert_eq!(newest_installed(root), Some(bin_dir("17")));
            assert_eq!(system_data(root), root.join(data));
        }
    }
}
