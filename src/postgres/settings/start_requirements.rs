//! Checks what a start needs outside of the data directory: directories to write to, and files to read.
//! This happens before anything is created, so that a wrong setting does not waste an initdb.

use crate::PostgresSettings;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_programs::probes;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Returns the path of a second passfile, for a login that must not change the first one. It is beside the
/// first one, or in the directory for temporary files if the first one's directory is not writable.
pub fn passfile_for(settings: &PostgresSettings, what: &str) -> PathBuf {
    let sibling = settings.pgpass.with_extension(what);
    match sibling.parent().map(may_write) {
        None | Some(Ok(())) => sibling,
        Some(Err(_)) => tempfile::env::temp_dir().join(format!("hathi-{}.{what}", settings.port)),
    }
}

/// True if a secret may be written into this file in place, as Patroni does if the directory is not writable.
pub fn is_private_file(path: &Path) -> bool {
    hathi_process::private_file::open(path, std::fs::File::options().write(true)).is_ok()
}

/// Returns one line for each path that would keep PostgreSQL from starting, in whatever role: setting, path,
/// user, what to do.
pub fn obstacles(settings: &PostgresSettings) -> Vec<String> {
    let mut issues = Vec::new();
    for settings in settings.clone().in_each_role() {
        for obstacle in obstacles_in_role(&settings) {
            if !issues.contains(&obstacle) {
                issues.push(obstacle);
            }
        }
    }
    issues
}

fn obstacles_in_role(settings: &PostgresSettings) -> Vec<String> {
    const OWNER_ADVICE: &str = "change its owner, or set another one";
    let mut issues = Vec::new();
    let key_of = |name: &str| format!("postgresql.{}.{name}", settings.section_of(name));
    let directory = |issues: &mut Vec<String>, key: &str, directory: &Path, advice: &str| {
        if let Err((denied_path, why)) = may_write(directory) {
            issues.push(format!(
                "{key}: {} cannot write to {} ({why}); {advice}",
                process_user(),
                denied_path.display()
            ));
        }
    };
    if settings.config_dir != settings.data_dir {
        // The directory may be missing: Debian's own bootstrap creates it.
        directory(&mut issues, "postgresql.config_dir", &settings.config_dir, OWNER_ADVICE);
    }
    let pgpass = &settings.pgpass;
    if let Some(parent) = pgpass.parent().filter(|_| !is_private_file(pgpass)) {
        let advice = format!(
            "set it to a file in a directory of this user, or to a file of this user with mode 0600 (it is {} now, by default in the home directory)",
            pgpass.display()
        );
        directory(&mut issues, "postgresql.pgpass", parent, &advice);
    }
    if let Some(owner) = owned_by_another(pgpass) {
        issues.push(format!(
            "postgresql.pgpass: {} belongs to the user with id {owner} and cannot be replaced by {}; remove \
             it, or name another file",
            pgpass.display(),
            process_user()
        ));
    }
    let sockets = key_of("unix_socket_directories");
    let advice = "set it to a directory that this user may write to, such as /tmp";
    for path in settings.socket_directories().unwrap_or_else(|| default_sockets(settings)) {
        directory(&mut issues, &sockets, &path, advice);
    }
    let parameter = |name: &str| settings.parameters.get(name).map(String::as_str);
    let is_on = |name: &str| {
        let value = parameter(name).unwrap_or_default().to_ascii_lowercase();
        matches!(value.as_str(), "on" | "true" | "yes" | "1")
    };
    if let Some(path) = parameter("log_directory").filter(|_| is_on("logging_collector")) {
        let path = settings.data_dir.join(path);
        directory(&mut issues, &key_of("log_directory"), &path, OWNER_ADVICE);
    }
    let waldir = |(name, value): &(String, Option<String>)| match name.split_once('=') {
        Some(("waldir", path)) => Some(path.to_owned()),
        _ => value.clone().filter(|_| name == "waldir"),
    };
    if major_version(&settings.data_dir) == 0
        && let Some(path) = settings.bootstrap.initdb.iter().find_map(waldir)
    {
        directory(&mut issues, "bootstrap.initdb.waldir", Path::new(&path), OWNER_ADVICE);
    }
    let certificates = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"];
    let certificates = certificates.into_iter().filter(|_| is_on("ssl"));
    for name in ["hba_file", "ident_file"].into_iter().chain(certificates) {
        // Files in the data directory come with the data.
        let path = parameter(name).map(Path::new).filter(|path| path.is_absolute());
        if let Some(path) = path.filter(|path| !path.starts_with(&settings.data_dir))
            && let Err(why) = access(path, Access::READ_OK)
        {
            issues.push(format!(
                "{}: {} cannot read {} ({why}); PostgreSQL does not start without it",
                key_of(name),
                process_user(),
                path.display()
            ));
        }
    }
    issues
}

/// Returns the owner of `file`, if only that other user can remove it. In a directory such as `/tmp` every
/// user may create files, but only their owner may remove them.
fn owned_by_another(file: &Path) -> Option<u32> {
    let own_user = rustix::process::geteuid();
    let owner = std::fs::symlink_metadata(file).ok()?.uid();
    let directory = std::fs::metadata(file.parent()?).ok()?;
    let shared = directory.mode() & 0o1000 != 0 && directory.uid() != own_user.as_raw();
    (shared && owner != own_user.as_raw() && !own_user.is_root()).then_some(owner)
}

/// Checks that files can be created in this directory, or that it could be created. The error has the path
/// that prevents it.
pub fn may_write(directory: &Path) -> Result<(), (PathBuf, Errno)> {
    let wanted = normalize_path(directory);
    let there = wanted.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    if !there.is_dir() {
        return Err((there.to_owned(), Errno::NOTDIR));
    }
    access(there, Access::WRITE_OK | Access::EXEC_OK).map_err(|why| (there.to_owned(), why))
}

/// Returns the absolute path without `.` and `..`, because a parent may not exist yet.
fn normalize_path(path: &Path) -> PathBuf {
    let mut plain = std::env::current_dir().unwrap_or_default();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                plain.pop();
            }
            Component::CurDir => {}
            Component::RootDir => plain = PathBuf::from("/"),
            Component::Normal(name) => plain.push(name),
            Component::Prefix(_) => {}
        }
    }
    plain
}

/// Returns the socket directories that the server was built with, for when none are configured. Empty if
/// the usual one is writable.
fn default_sockets(settings: &PostgresSettings) -> Vec<PathBuf> {
    let usual = Path::new("/var/run/postgresql");
    if may_write(usual).is_ok() && usual.is_dir() {
        return Vec::new();
    }
    let value = probes::default_of(&settings.binary("postgres"), "unix_socket_directories")
        .unwrap_or_default();
    let each = value.split(',').map(str::trim).filter(|path| path.starts_with('/'));
    each.map(PathBuf::from).collect()
}

/// Returns the user of this process: `postgres`, or `the user with id 999`.
pub fn process_user() -> String {
    let id = rustix::process::geteuid().as_raw();
    hathi_process::owner::effective_user_name().unwrap_or_else(|| format!("the user with id {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn settings(dir: &Path) -> PostgresSettings {
        let mut settings = PostgresSettings::new("a", "s", dir.join("new/data"), 5432);
        settings.pgpass = dir.join("pass/pgpass");
        settings.parameters.insert("unix_socket_directories".into(), "., ..".into());
        settings
    }

    /// Each line names the setting and the path. A file in the place of a directory is an obstacle for root, too.
    #[test]
    fn each_place_in_the_way_is_named_with_its_setting() {
        let dir = tempfile::tempdir().unwrap();
        let good = settings(dir.path());
        assert_eq!(obstacles(&good), Vec::<String>::new(), "all of it can be made");
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let below = file.join("x").display().to_string();
        let set = |name: &str, value: &str| {
            let mut settings = good.clone();
            settings.parameters.insert(name.into(), value.into());
            settings.parameters.insert("logging_collector".into(), "True".into());
            settings.parameters.insert("ssl".into(), "on".into());
            settings
        };
        let parameter = |name: &str| (set(name, &below), format!("postgresql.parameters.{name}: "));
        let mut wrong = vec![
            parameter("unix_socket_directories"),
            parameter("log_directory"),
            parameter("hba_file"),
            parameter("ssl_key_file"),
        ];
        let pgpass = PostgresSettings { pgpass: file.join("x/pgpass"), ..good.clone() };
        wrong.push((pgpass, "postgresql.pgpass: ".to_owned()));
        let mut waldir = good.clone();
        waldir.bootstrap.initdb.push((format!("waldir={below}"), None));
        wrong.push((waldir, "bootstrap.initdb.waldir: ".to_owned()));
        let config_dir = PostgresSettings { config_dir: file.join("x"), ..good.clone() };
        wrong.push((config_dir, "postgresql.config_dir: ".to_owned()));
        for (settings, key) in wrong {
            let lines = obstacles(&settings);
            assert_eq!(lines.len(), 1, "{lines:?}");
            let path = file.display().to_string();
            assert!(lines[0].starts_with(&key) && lines[0].contains(&path), "{lines:?}");
        }
        let mut off = set("ssl_key_file", &below);
        off.parameters.insert("ssl".into(), "off".into());
        assert_eq!(obstacles(&off), Vec::<String>::new());
    }

    /// A writable passfile in a directory that is not writable.
    #[test]
    fn a_writable_file_in_a_closed_directory_will_do() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = settings(dir.path());
        settings.parameters.insert("unix_socket_directories".into(), "/tmp".into());
        settings.data_dir = std::env::temp_dir().join("hathi-places/data");
        settings.pgpass = dir.path().join("pgpass");
        std::fs::write(&settings.pgpass, "").unwrap();
        assert_eq!(passfile_for(&settings, "rewind"), dir.path().join("pgpass.rewind"));
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o500)).unwrap();
        assert_eq!(obstacles(&settings), Vec::<String>::new());
        // Root may write to every directory.
        if !rustix::process::geteuid().is_root() {
            assert_eq!(
                passfile_for(&settings, "rewind"),
                std::env::temp_dir().join("hathi-5432.rewind")
            );
        }
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();
    }
}
