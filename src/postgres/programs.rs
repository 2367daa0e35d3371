//! Finds the programs of a major version, so that no file has to be edited after an upgrade. All of it blocks on the disk.
//! (PG-825)

use crate::config::PostgresSettings;
use crate::data_dir::major_version;
use crate::data_dir::preflight::major_of;
use hathi_model::upgrade::Upgrade;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The file in an upgraded data directory that names the directory of its programs. Copies leave it out by its name.
pub const PROGRAMS_FILE: &str = "pgsql_tmp.hathi.programs";

/// The directories in which distributions keep a version beside others; `{}` is the major version.
const USUAL_DIRECTORIES: [&str; 5] = [
    "/usr/lib/postgresql/{}/bin",
    "/usr/pgsql-{}/bin",
    "/usr/lib/postgresql{}/bin",
    "/usr/libexec/postgresql{}",
    "/usr/lib64/pgsql/postgresql-{}/bin",
];

/// Returns the directories in which a distribution may have installed a version, the newest first.
pub fn usual_directories() -> impl Iterator<Item = PathBuf> {
    (10..=39).rev().flat_map(usual_directories_of)
}

fn usual_directories_of(major: u32) -> [PathBuf; 5] {
    USUAL_DIRECTORIES.map(|it| it.replace("{}", &major.to_string()).into())
}

/// Returns the major version of the server in this directory.
pub fn major_in(directory: &Path) -> Option<u32> {
    let output =
        std::process::Command::new(directory.join("postgres")).arg("--version").output().ok()?;
    major_of(&String::from_utf8_lossy(&output.stdout))
}

/// Returns the first directory with this major version: one of `known`, one whose path differs from theirs only by the
/// version, or the distribution's. `None` in `known` is the `PATH`.
pub fn find(major: u32, known: &[Option<PathBuf>]) -> Option<PathBuf> {
    let on_path = || {
        let path = std::env::var_os("PATH")?;
        std::env::split_paths(&path).find(|directory| directory.join("postgres").is_file())
    };
    let known: Vec<PathBuf> = known.iter().filter_map(|it| it.clone().or_else(on_path)).collect();
    let siblings = known.iter().map(|it| with_major(&it.to_string_lossy(), major).into());
    let usual = usual_directories_of(major);
    known.iter().cloned().chain(siblings).chain(usual).find(|it| major_in(it) == Some(major))
}

/// Replaces each number in a path that can be a major version.
fn with_major(path: &str, major: u32) -> String {
    let parts = path.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let replace = |part: &[u8]| match String::from_utf8_lossy(part) {
        number if part.len() == 2 && matches!(number.parse(), Ok(13..=39_u32)) => major.to_string(),
        other => other.into_owned(),
    };
    parts.map(replace).collect()
}

/// Returns the directory of the programs for the data directory as it is now. It is `configured`, unless the cluster was
/// upgraded by `hathi ctl upgrade` and `configured` has another version. `last`: the last such upgrade.
pub(crate) fn for_data(
    settings: &PostgresSettings,
    configured: Option<&Path>,
    last: Option<&Upgrade>,
) -> Option<PathBuf> {
    let noted = std::fs::read_to_string(settings.data_dir.join(PROGRAMS_FILE)).ok();
    let major = match major_version(&settings.data_dir) {
        0 => last.map(|upgrade| upgrade.major()),
        major => (noted.is_some() || last.is_some()).then_some(major),
    };
    let configured = configured.map(Path::to_owned);
    let hints = noted.into_iter().chain(last.and_then(|upgrade| upgrade.request.bin_dir.clone()));
    // PostgreSQL's user can write both, and must not choose a program for root's `hathi ctl doctor`.
    let owner = settings.data_dir.metadata().map(|it| it.uid()).ok();
    let user = rustix::process::geteuid();
    let hints = hints.filter(|_| !user.is_root() || owner == Some(user.as_raw()));
    let known: Vec<_> =
        [configured.clone()].into_iter().chain(hints.map(|it| Some(it.into()))).collect();
    major.and_then(|major| find(major, &known)).or(configured)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_the_version_in_a_path_changes() {
        for (path, expected) in [
            ("/usr/lib/postgresql/15/bin", "/usr/lib/postgresql/17/bin"),
            ("/opt/pg-15/x86_64/lib64/15/bin", "/opt/pg-17/x86_64/lib64/17/bin"),
            ("/srv/2015/äbin", "/srv/2015/äbin"),
        ] {
            assert_eq!(with_major(path, 17), expected);
        }
    }

    /// Proves PG-825: the programs follow the data only after an upgrade, and the configured ones come first.
    #[test]
    fn the_programs_follow_upgraded_data() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for (name, major) in [("old", 35), ("new", 36), ("own", 36)] {
            std::fs::create_dir(at(name)).unwrap();
            let program = at(name).join("postgres");
            std::fs::write(&program, format!("#!/bin/sh\necho 'postgres (PostgreSQL) {major}.1'"))
                .unwrap();
            std::fs::set_permissions(program, PermissionsExt::from_mode(0o755)).unwrap();
        }
        let settings = PostgresSettings::new("a", "s", dir.path(), 5432);
        let chosen = |configured: &str| for_data(&settings, Some(&at(configured)), None);
        std::fs::write(at("PG_VERSION"), "36\n").unwrap();
        assert_eq!(chosen("old"), Some(at("old")), "a wrong bin_dir stays an error");
        std::fs::write(at(PROGRAMS_FILE), at("new").to_str().unwrap()).unwrap();
        assert_eq!(chosen("old"), Some(at("new")));
        assert_eq!(chosen("removed"), Some(at("new")));
        assert_eq!(chosen("own"), Some(at("own")));
        // Only root can give a directory away.
        if std::os::unix::fs::chown(dir.path(), Some(65534), None).is_ok() {
            assert_eq!(
                chosen("old"),
                Some(at("old")),
                "root runs no program of another user's choice"
            );
        }
    }
}
