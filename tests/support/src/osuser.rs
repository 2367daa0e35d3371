//! The OS user that runs the servers. PostgreSQL refuses root, so as root everything runs as the user
//! postgres; otherwise as the user that started the test.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

/// The numeric ids to run servers under.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OsUser {
    pub uid: u32,
    pub gid: u32,
}

/// `Some` as root (the user postgres), `None` as an ordinary user.
pub fn servers_run_as() -> Option<OsUser> {
    static USER: OnceLock<Option<OsUser>> = OnceLock::new();
    *USER.get_or_init(|| {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        // The unit tests also run where PostgreSQL was never installed.
        let user = ["postgres", "nobody"].into_iter().find_map(|name| {
            let id = |flag| {
                let out = Command::new("id").args([flag, name]).output().expect("id runs");
                String::from_utf8_lossy(&out.stdout).trim().parse().ok()
            };
            Some(OsUser { uid: id("-u")?, gid: id("-g")? })
        });
        Some(user.expect("there is no OS user postgres (scripts/setup installs PostgreSQL)"))
    })
}

/// Makes `command` run as the servers' user.
pub fn as_server(command: &mut Command) -> &mut Command {
    if let Some(user) = servers_run_as() {
        command.gid(user.gid).uid(user.uid);
        // libpq gives up TLS if it may not look for a certificate in the home directory.
        if !command.get_envs().any(|(name, _)| name == "HOME") {
            command.env_remove("HOME");
        }
    }
    command
}

/// Gives a file or directory (not what is below it) to the servers' user.
pub fn give(path: &Path) {
    if let Some(user) = servers_run_as() {
        std::os::unix::fs::chown(path, Some(user.uid), Some(user.gid))
            .unwrap_or_else(|e| panic!("chown {}: {e}", path.display()));
    }
}

/// Makes a new directory below the system's temporary one. It belongs to the servers' user.
pub fn server_dir(prefix: &str) -> tempfile::TempDir {
    let dir = tempfile::Builder::new().prefix(prefix).tempdir().expect("a temporary directory");
    give(dir.path());
    dir
}
