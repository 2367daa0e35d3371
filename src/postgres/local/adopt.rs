//! What `hathi init` changes on a server that no agent has managed yet: the agent's users, the configuration files, and
//! one restart. All of it runs as the owner of the data.

use crate::running_server::RunningServer;
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::session::{Session, SqlError, literal};
use hathi_postgres_data_dir::atomic_files::{mode_for, replace};
use hathi_postgres_formats::stored_password;
use hathi_postgres_server::sql::users;
use hathi_postgres_settings::member_lines;
use hathi_postgres_settings::postgresql_conf::quote;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Ends the name of each file that was replaced.
pub const SAVED_SUFFIX: &str = ".before-hathi";
/// Time limit of pg_ctl for a stop or a start, in seconds. A large server needs many minutes for its checkpoint.
const PG_CTL_LIMIT: &str = "--timeout=3600";

/// Creates the superuser, the replication user and the rewind user, or gives them these passwords.
///
/// # Errors
/// A statement failed. The call can be repeated.
pub async fn create_users(
    session: &Session,
    [superuser, replication, rewind]: &[Login; 3],
    by: Deadline,
) -> Result<(), SqlError> {
    session.run(users::QUIET_SESSION, by).await?;
    // The members log in by SCRAM, whatever the server uses for its other users.
    session.run("SET password_encryption TO 'scram-sha-256'", by).await?;
    users::create_or_alter(session, superuser, "SUPERUSER", by).await?;
    users::create_or_alter(session, replication, "REPLICATION", by).await?;
    users::create_rewind_user(session, rewind, by).await
}

/// True if the server has this user with this password. A standby has that only from the cluster that it follows.
///
/// # Errors
/// The query failed.
pub async fn has_user(session: &Session, login: &Login, by: Deadline) -> Result<bool, SqlError> {
    let (Some(name), Some(password)) = (&login.username, &login.password) else { return Ok(false) };
    let sql = format!("SELECT rolpassword FROM pg_authid WHERE rolname = {}", literal(name));
    let rows = session.rows(&sql, by).await?;
    let stored = rows.first().and_then(|row| row.get(0));
    Ok(stored.is_some_and(|stored| stored_password::matches_password(stored, name, password)))
}

/// Returns the lines of `postgresql.pg_hba_members` that admit this machine.
pub fn own_member_lines(templates: &[String]) -> Vec<String> {
    member_lines::expand(templates, &BTreeSet::new())
}

/// True if Debian's tools count the server with this postgresql.conf among their clusters. They do while the file exists.
pub fn is_listed_by_debian(config_file: &Path) -> bool {
    config_file.ends_with("postgresql.conf") && config_file.with_file_name("start.conf").exists()
}

/// The configuration with which a server runs until its agent writes one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FirstConfiguration {
    pub parameters: BTreeMap<String, String>,
    pub pg_hba: Vec<String>,
    pub pg_ident: Vec<String>,
}

impl FirstConfiguration {
    /// Returns the files of the data directory. They name no other file, so a copy of the data works on any machine.
    fn files(&self) -> [(&'static str, String); 5] {
        let file = |lines: &[String]| {
            let heading =
                "# Written by `hathi init`. Change settings with `hathi ctl edit-config`.";
            lines.iter().fold(format!("{heading}\n"), |text, line| text + line + "\n")
        };
        let parameters = self.parameters.iter();
        let parameters: Vec<String> =
            parameters.map(|(name, value)| format!("{name} = '{}'", quote(value))).collect();
        [
            // The agent's configuration has all values. These two files would keep or override those that it changes.
            ("postgresql.base.conf", file(&[])),
            ("postgresql.auto.conf", file(&[])),
            ("postgresql.conf", file(&parameters)),
            ("pg_hba.conf", file(&self.pg_hba)),
            ("pg_ident.conf", file(&self.pg_ident)),
        ]
    }
}

/// The files that were changed, each with the new name of what it was.
#[derive(Default)]
struct ChangedFiles(Vec<(PathBuf, Option<PathBuf>)>);

impl ChangedFiles {
    /// Gives a file, if there is one, a name that nothing has yet.
    fn set_aside(&mut self, path: &Path) -> io::Result<()> {
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        let mut saved = path.to_owned();
        while exists(&saved) {
            saved.as_mut_os_string().push(SAVED_SUFFIX);
        }
        let saved = (saved != path).then_some(saved);
        saved.iter().try_for_each(|saved| std::fs::rename(path, saved))?;
        self.0.push((path.to_owned(), saved));
        Ok(())
    }

    fn write(&mut self, server: &RunningServer, new: &FirstConfiguration) -> Result<(), String> {
        for (name, text) in new.files() {
            let path = server.data_dir.join(name);
            let written = self
                .set_aside(&path)
                .and_then(|()| replace(&path, text.as_bytes(), mode_for(&server.data_dir, &path)));
            written.map_err(|why| format!("{}: {why}", path.display()))?;
        }
        let old = &server.config_file;
        if !old.starts_with(&server.data_dir) && is_listed_by_debian(old) {
            self.set_aside(old).map_err(|why| format!("{}: {why}", old.display()))?;
        }
        Ok(())
    }

    /// Puts back as much as it can. The start that follows shows whether that was enough.
    fn undo(self) {
        for (path, saved) in self.0 {
            let _ = match saved {
                Some(saved) => std::fs::rename(saved, path),
                None => std::fs::remove_file(path),
            };
        }
    }
}

/// Restarts the server with this configuration in its data directory. It goes on writing to its log file, or to
/// `other_log` if it has none. Blocks.
///
/// # Errors
/// One line, which says whether the server runs. Its files are as they were.
pub fn restart(
    server: &RunningServer,
    new: &FirstConfiguration,
    other_log: &Path,
) -> Result<(), String> {
    let log = std::fs::read_link(format!("/proc/{}/fd/2", server.pid)).ok();
    let may_append =
        |log: &PathBuf| log.is_file() && std::fs::File::options().append(true).open(log).is_ok();
    let log = log.filter(may_append).unwrap_or_else(|| other_log.to_owned());
    let to_log = format!("--log={}", log.display());
    let old_options = format!("--options={}", present_options(server));
    let mut changed = ChangedFiles::default();
    let stopped =
        changed.write(server, new).and_then(|()| pg_ctl(server, &["stop", "--mode=fast"]));
    if let Err(why) = stopped {
        changed.undo();
        return Err(format!("PostgreSQL was not restarted: {why}"));
    }
    if pg_ctl(server, &["start", &to_log]).is_ok() {
        return Ok(());
    }
    changed.undo();
    let state = match pg_ctl(server, &["start", &to_log, &old_options]) {
        Ok(()) => "it runs again with the old one",
        Err(_) => "its files are as before, but it is STOPPED",
    };
    Err(format!(
        "PostgreSQL did not start with the new configuration, and {state}; the reason is in {}",
        log.display()
    ))
}

/// Returns the command line of the running server, for a shell. Its paths may be relative, so absolute ones follow.
fn present_options(server: &RunningServer) -> String {
    let text = std::fs::read_to_string(server.data_dir.join("postmaster.opts")).unwrap_or_default();
    let options = text.find(" \"").and_then(|at| text.get(at..)).unwrap_or_default().trim();
    let quoted = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
    format!(
        "{options} -D {} -c config_file={}",
        quoted(&server.data_dir),
        quoted(&server.config_file)
    )
}

fn pg_ctl(server: &RunningServer, words: &[&str]) -> Result<(), String> {
    let mut command = Command::new(server.bin_dir.join("pg_ctl"));
    command.args(["--wait", PG_CTL_LIMIT, "--pgdata"]).arg(&server.data_dir).args(words);
    // The operator's login must not become that of the WAL receiver, or of archive_command.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG"))
    {
        command.env_remove(name);
    }
    let output = command.stdin(Stdio::null()).output().map_err(|why| format!("pg_ctl: {why}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(said.lines().next().unwrap_or("pg_ctl failed").to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// The pg_ctl of this test refuses the new configuration at first.
    #[test]
    fn a_failed_start_puts_every_file_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let script = "#!/bin/sh\ncd \"$(dirname \"$0\")\"; echo \"$5\" >>calls\n\
                      [ \"$5\" = stop ] || ! grep -qs refused data/postgresql.conf\n";
        let old = [
            ("etc/postgresql.conf", "work_mem = 5MB"),
            ("etc/start.conf", "auto"),
            ("data/postgresql.auto.conf", "ssl = off"),
            ("pg_ctl", script),
        ];
        for (name, text) in old {
            std::fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            std::fs::write(path(name), text).unwrap();
            std::fs::set_permissions(path(name), PermissionsExt::from_mode(0o700)).unwrap();
        }
        let server = RunningServer {
            data_dir: path("data"),
            config_file: path("etc/postgresql.conf"),
            bin_dir: dir.path().into(),
            ..RunningServer::default()
        };
        let with = |value: &str| FirstConfiguration {
            parameters: [("shop.region".to_owned(), value.to_owned())].into(),
            ..FirstConfiguration::default()
        };
        let read = |name: &str| std::fs::read_to_string(path(name)).unwrap();

        let why = restart(&server, &with("refused"), &path("log")).unwrap_err();
        assert!(why.contains("runs again with the old one"), "{why}");
        assert_eq!(read("calls"), "stop\nstart\nstart\n");
        assert!(old.iter().all(|(name, text)| read(name) == *text));
        assert_eq!(std::fs::read_dir(path("data")).unwrap().count(), 1);

        restart(&server, &with("it's"), &path("log")).unwrap();
        assert!(read("data/postgresql.conf").ends_with("shop.region = 'it''s'\n"));
        assert!(!read("data/postgresql.auto.conf").contains("ssl"));
        assert_eq!(read("data/postgresql.auto.conf.before-hathi"), "ssl = off");
        assert_eq!(read("etc/postgresql.conf.before-hathi"), "work_mem = 5MB");
        assert!(!server.config_file.exists());
    }
}
