//! Finds the programs of a major version, so that no file has to be edited after an upgrade. All of it blocks on the disk.

use crate::PostgresSettings;
use hathi_model::operation::Operations;
use hathi_model::upgrade::Upgrade;
use hathi_postgres_data_dir::agent_files::PROGRAMS_FILE;
use hathi_postgres_data_dir::atomic_files::replace_if_changed;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_data_dir::old_data::with_suffix;
use hathi_postgres_programs::probes::major_in;
use hathi_process::private_file;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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

fn directory_on_path() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).find(|directory| directory.join("postgres").is_file())
}

/// Returns the first directory with this major version: one of `known`, one whose path differs from theirs only by the
/// version, or the distribution's. `None` in `known` is the `PATH`.
pub fn find(major: u32, known: &[Option<PathBuf>]) -> Option<PathBuf> {
    let known: Vec<PathBuf> =
        known.iter().filter_map(|it| it.clone().or_else(directory_on_path)).collect();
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

/// The file that lists the directories of the programs that this member has used, the latest first. It lies beside the
/// data directory, because that may be empty, or have a backup.
fn used_file(settings: &PostgresSettings) -> PathBuf {
    with_suffix(&settings.data_dir, "_cluster.programs")
}

/// Reads that file, unless another user may have written it.
fn used_directories(settings: &PostgresSettings) -> Vec<PathBuf> {
    let file = private_file::open(&used_file(settings), std::fs::File::options().read(true));
    let text = file.and_then(std::io::read_to_string).unwrap_or_default();
    text.lines().map(PathBuf::from).collect()
}

/// Adds the present programs and the `chosen` ones to that file. A member that has only used `configured` has none.
pub(crate) fn note_used(
    settings: &PostgresSettings,
    configured: Option<&Path>,
    chosen: Option<&Path>,
) {
    let (present, earlier) = (settings.bin_dir.as_deref(), used_directories(settings));
    if chosen == configured && present == configured {
        return;
    }
    let all = chosen.into_iter().chain(present).chain(earlier.iter().map(PathBuf::as_path));
    let mut seen = BTreeSet::new();
    let lines: Vec<_> = all.filter(|it| seen.insert(*it)).map(Path::to_string_lossy).collect();
    let file = used_file(settings);
    if let Err(why) = replace_if_changed(&file, lines.join("\n").as_bytes(), 0o600) {
        tracing::warn!("{}: {why}; set postgresql.bin_dir to the programs in use", file.display());
    }
}

/// Returns the directories that upgrades have named or used.
fn hints(settings: &PostgresSettings, operations: &Operations) -> Vec<PathBuf> {
    let noted = std::fs::read_to_string(settings.data_dir.join(PROGRAMS_FILE)).ok();
    let last = operations.last::<Upgrade>();
    let named = noted.into_iter().chain(last.and_then(|upgrade| upgrade.request.bin_dir.clone()));
    // PostgreSQL's user can write both, and must not choose a program for root's `hathi ctl doctor`.
    let owner = settings.data_dir.metadata().map(|it| it.uid()).ok();
    let user = rustix::process::geteuid();
    let named = named.filter(|_| !user.is_root() || owner == Some(user.as_raw()));
    named.map(PathBuf::from).chain(used_directories(settings)).collect()
}

fn find_with_hints(major: u32, configured: Option<&Path>, hints: &[PathBuf]) -> Option<PathBuf> {
    let hints = hints.iter().cloned().map(Some);
    find(major, &[configured.map(Path::to_owned)].into_iter().chain(hints).collect::<Vec<_>>())
}

/// Returns the directory of the programs of a version that the cluster has had.
pub fn of_major(
    settings: &PostgresSettings,
    operations: &Operations,
    major: u32,
) -> Option<PathBuf> {
    find_with_hints(major, settings.bin_dir.as_deref(), &hints(settings, operations))
}

/// Returns the directory of the programs of the `wanted` version, or else for the data directory as it is now. It is
/// `configured`, unless the cluster was upgraded by `hathi ctl upgrade` and `configured` has another version.
pub(crate) fn for_data(
    settings: &PostgresSettings,
    configured: Option<&Path>,
    operations: &Operations,
    wanted: Option<u32>,
) -> Option<PathBuf> {
    let hints = hints(settings, operations);
    let is_upgraded = !hints.is_empty() || operations.last::<Upgrade>().is_some();
    let of_data = Some(major_version(&settings.data_dir)).filter(|it| *it > 0 && is_upgraded);
    let major = wanted.or(of_data).or_else(|| operations.major());
    let found = major.and_then(|major| find_with_hints(major, configured, &hints));
    // The old version may be uninstalled. The agent needs some programs to start, and then learns the cluster's version.
    let has_server = |directory: &Path| directory.join("postgres").is_file();
    let is_installed = || match configured {
        Some(directory) => has_server(directory),
        None => directory_on_path().is_some(),
    };
    let last_used = || hints.iter().find(|it| has_server(it) && !is_installed()).cloned();
    found.or_else(last_used).or(configured.map(Path::to_owned))
}

/// Returns the major versions that the cluster has had, and whose programs are not found.
pub fn missing_majors(
    settings: &PostgresSettings,
    configured: Option<&Path>,
    operations: &Operations,
) -> Vec<u32> {
    let hints = hints(settings, operations);
    let majors: BTreeSet<u32> = operations.generations().iter().map(|it| it.major).collect();
    majors.into_iter().filter(|it| find_with_hints(*it, configured, &hints).is_none()).collect()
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

    /// The programs follow the data only after an upgrade, and the configured ones come first.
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
        let none = Operations::default();
        let chosen = |configured: &str| for_data(&settings, Some(&at(configured)), &none, None);
        std::fs::write(at("PG_VERSION"), "36\n").unwrap();
        assert_eq!(chosen("old"), Some(at("old")), "a wrong bin_dir stays an error");
        std::fs::write(at(PROGRAMS_FILE), at("new").to_str().unwrap()).unwrap();
        assert_eq!(chosen("old"), Some(at("new")));
        assert_eq!(chosen("removed"), Some(at("new")));
        assert_eq!(chosen("own"), Some(at("own")));

        // The data directory is lost, and then gets a backup.
        let mut emptied = PostgresSettings::new("a", "s", at("data"), 5432);
        emptied.bin_dir = Some(at("old"));
        note_used(&emptied, Some(&at("old")), Some(&at("new")));
        let found = |configured: &str| for_data(&emptied, Some(&at(configured)), &none, None);
        assert_eq!([found("old"), found("removed")], [Some(at("old")), Some(at("new"))]);
        std::fs::create_dir(at("data")).unwrap();
        for (major, configured, expected) in [("36", "old", "new"), ("35", "new", "old")] {
            std::fs::write(at("data/PG_VERSION"), major).unwrap();
            assert_eq!(found(configured), Some(at(expected)));
        }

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
