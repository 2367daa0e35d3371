//! The directory outside of the data directory where a copy puts its WAL.
//!
//! If a data directory is lost, its link to the WAL directory is lost, too. Then pg_basebackup fails for
//! ever, because the WAL directory is not empty. The agent empties it only if its content is certainly left
//! over from a copy of this cluster. Otherwise the error names the content.

use crate::atomic_files::list_if_present;
use hathi_config::ToolOption;
use hathi_dcs::SystemId;
use hathi_postgres_formats::wal_record::is_segment_name;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Returns the directory that these options of pg_basebackup name for the WAL.
pub fn wal_directory(options: &[ToolOption]) -> Option<PathBuf> {
    options.iter().find_map(|(name, value)| {
        // For pg_basebackup `- waldir: /x` and `- waldir=/x` are the same option.
        let (name, value) = match value {
            Some(value) => (name.as_str(), value.as_str()),
            None => name.split_once('=')?,
        };
        matches!(name, "waldir" | "xlogdir").then(|| PathBuf::from(value))
    })
}

/// True if the directory is not empty. Blocks on the disk.
pub fn is_used(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

/// Removes the WAL that an earlier copy of this cluster left in `directory`. Blocks on the disk.
///
/// # Errors
/// The directory contains something else, or WAL that may still be needed; then nothing was removed. Or a
/// removal failed.
pub fn clear_wal(directory: &Path, data_dir: &Path, cluster: &SystemId) -> Result<(), String> {
    let in_the_way = |why: String| format!("{} is not empty, and {why}", directory.display());
    let failed = |why: std::io::Error| in_the_way(why.to_string());
    if let Some(owner) = owning_data_dir(directory, data_dir)
        .map_err(|why| in_the_way(format!("its owner is not known: {why}")))?
    {
        return Err(in_the_way(format!("is the WAL of {}", owner.display())));
    }
    let entries = std::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(failed)?;
    let mut is_known = false;
    for entry in &entries {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !belongs_to_a_log(&name) {
            return Err(in_the_way(format!("{name} is not a WAL file")));
        }
        match system_id(&entry.path()).filter(|_| is_segment_name(&name)) {
            Some(segment_system_id) if segment_system_id == *cluster => is_known = true,
            Some(segment_system_id) => {
                return Err(in_the_way(format!(
                    "its WAL is of a cluster with the system identifier {segment_system_id}, this one has {cluster}"
                )));
            }
            None => {}
        }
    }
    if !is_known {
        return Err(in_the_way("nothing there says which cluster it is of".into()));
    }
    for entry in &entries {
        let path = entry.path();
        let is_dir = entry.file_type().map_err(failed)?.is_dir();
        let removed =
            if is_dir { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        removed.map_err(failed)?;
    }
    tracing::info!("{} contained WAL of an earlier copy and was emptied", directory.display());
    Ok(())
}

/// Returns the data directory that uses this WAL: that of a running server, or one beside ours that was set
/// aside. Fails if the candidates cannot be listed.
fn owning_data_dir(directory: &Path, data_dir: &Path) -> std::io::Result<Option<PathBuf>> {
    let real_path = directory.canonicalize()?;
    let running =
        list_if_present(Path::new("/proc"))?.into_iter().map(|entry| entry.path().join("cwd"));
    let siblings = list_if_present(data_dir.parent().unwrap_or(data_dir))?
        .into_iter()
        .map(|entry| entry.path());
    let mut candidates = running.chain(siblings);
    let owner = candidates
        .find(|path| path.join("pg_wal").canonicalize().is_ok_and(|target| target == real_path));
    Ok(owner.map(|owner| owner.canonicalize().unwrap_or(owner)))
}

fn belongs_to_a_log(name: &str) -> bool {
    is_segment_name(name)
        || [".history", ".partial", ".backup"].iter().any(|end| name.ends_with(end))
        || ["xlogtemp.", "RECOVERYXLOG", "RECOVERYHISTORY"]
            .iter()
            .any(|start| name.starts_with(start))
        || ["archive_status", "summaries"].contains(&name)
}

/// Returns the system identifier in the header of a segment; `None` if there is none yet.
fn system_id(segment: &Path) -> Option<SystemId> {
    let mut header = [0_u8; 32];
    std::fs::File::open(segment).ok()?.read_exact(&mut header).ok()?;
    let id = u64::from_ne_bytes(header.get(24..32)?.try_into().ok()?);
    SystemId::parse(&id.to_string()).filter(|_| id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: u64 = 7_711_467_298_858_918_990;

    fn segment(path: &Path, id: u64) {
        let mut bytes = vec![0_u8; 64];
        bytes[24..32].copy_from_slice(&id.to_ne_bytes());
        std::fs::write(path, bytes).unwrap();
    }

    #[test]
    fn only_the_wal_of_an_earlier_copy_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (data, wal) = (dir.path().join("data"), dir.path().join("wal"));
        let cluster = SystemId::parse(&OURS.to_string()).unwrap();
        let first = wal.join("000000010000000000000001");
        let build = || {
            std::fs::create_dir_all(wal.join("archive_status")).unwrap();
            segment(&first, OURS);
            segment(&wal.join("000000010000000000000002"), 0);
            std::fs::write(wal.join("00000002.history"), "1").unwrap();
        };
        build();
        clear_wal(&wal, &data, &cluster).unwrap();
        assert!(wal.exists() && !is_used(&wal));
        let refused = |what: &str, word: &str| {
            let before = std::fs::read_dir(&wal).unwrap().count();
            let why = clear_wal(&wal, &data, &cluster).unwrap_err();
            assert!(why.contains(word) && why.contains("is not empty"), "{what}: {why}");
            assert_eq!(
                std::fs::read_dir(&wal).unwrap().count(),
                before,
                "{what}: nothing is removed"
            );
        };
        build();
        segment(&first, OURS + 1);
        refused("another cluster", "system identifier");
        segment(&first, 0);
        refused("no header", "nothing there says");
        segment(&first, OURS);
        std::fs::write(wal.join("thesis.odt"), "x").unwrap();
        refused("a stranger's file", "thesis.odt");
        std::fs::remove_file(wal.join("thesis.odt")).unwrap();
        let aside = dir.path().join("data.old");
        std::fs::create_dir(&aside).unwrap();
        std::os::unix::fs::symlink(&wal, aside.join("pg_wal")).unwrap();
        refused("the old data is kept", "data.old");
    }

    #[test]
    fn the_wal_directory_is_found_in_both_spellings() {
        let of = |name: &str, value: Option<&str>| {
            wal_directory(&[
                ("checkpoint".into(), Some("fast".into())),
                (name.into(), value.map(Into::into)),
            ])
        };
        assert_eq!(of("waldir", Some("/w")), Some("/w".into()));
        assert_eq!(of("waldir=/w", None), Some("/w".into()));
        assert_eq!(of("verbose", None), None);
    }

    #[test]
    fn wal_stays_if_its_owner_is_not_known() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, parent) = (dir.path().join("wal"), dir.path().join("parent"));
        std::fs::create_dir(&wal).unwrap();
        std::fs::write(&parent, "").unwrap();
        let file = wal.join("000000010000000000000001");
        segment(&file, OURS);
        let cluster = SystemId::parse(&OURS.to_string()).unwrap();
        let why = clear_wal(&wal, &parent.join("data"), &cluster).unwrap_err();
        assert!(why.contains("its owner is not known") && file.exists(), "{why}");
    }
}
