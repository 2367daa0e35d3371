//! Notes in the repository what a failed verification has proved, so that each later reader knows it, even after the loss
//! of the cluster. A failure that may be the network's or this machine's proves nothing.

use super::archive::Archive;
use super::catalog::{Backup, ask};
use super::{BackupError, READ_LIMIT, Wanted, run, shell};
use hathi_config::{Repository, ToolAction};
use hathi_dcs::Lsn;
use hathi_disk::on_disk;
use hathi_postgres_data_dir::agent_files::RESTORE_DIR;
use std::path::Path;

/// The words of a restore for a stored file that is wrong or missing: pgBackRest's codes, and those of Barman's Python.
const SIGNS_OF_DAMAGE: [&str; 11] = [
    "[026]",
    "[029]",
    "[055]",
    "[095]",
    "Missing file",
    "unexpected end of data",
    "invalid compressed data",
    "not a gzip file",
    "bad checksum",
    "invalid header",
    "empty file",
];

/// The same for a fetch of WAL. pgBackRest has one code for each failure, and names the cause in a further line.
const UNPACKING_ERRORS: &str = "FormatError|ChecksumError|CryptoError|end-of-stream marker|CRC check failed|\
                                Not a gzipped file|while decompressing|Invalid data stream";

async fn note(repository: &Repository, backup: &Backup, subject: &str) -> Result<(), BackupError> {
    let action = ToolAction::NoteDamage { backup: &backup.name, subject };
    ask(repository, action, backup.major).await.map(drop)
}

/// Returns the part that the error of a restore shows to be damaged. Unless it names one, the whole chain is in doubt.
fn find_damaged_part<'a>(parts: &'a [String], line: &str) -> Option<&'a String> {
    let part = parts.iter().rfind(|it| line.contains(*it)).or(parts.first());
    part.filter(|_| SIGNS_OF_DAMAGE.iter().any(|it| line.contains(it)))
}

/// Notes the damage that has made a restore fail, if there is some.
pub(super) async fn note_of_restore(
    repository: &Repository,
    backup: &Backup,
    failure: &BackupError,
) -> Result<(), BackupError> {
    match find_damaged_part(&backup.parts, failure.output.as_deref().unwrap_or_default()) {
        Some(part) => note(repository, backup, part).await,
        None => Ok(()),
    }
}

/// Returns a `restore_command` that fetches no segment from `next` on, and keeps account of the others. A busy cluster
/// archives faster than the recovery may replay.
pub(super) fn restore_command(fetch: &str, next: &str) -> String {
    format!(
        "f=%f; p=${{f#????????}}; note() {{ case $f in *.history) ;; *) test $p '<' {} && \
         echo $p $1 >>{RESTORE_DIR}/fetches;; esac; }}; note asked && {fetch} && note got",
        next.get(8..).unwrap_or_default()
    )
}

fn read_fetches(data_dir: &Path) -> String {
    std::fs::read_to_string(data_dir.join(RESTORE_DIR).join("fetches")).unwrap_or_default()
}

/// Returns how often [`restore_command`] has fetched a segment. Blocks on the disk.
pub(super) fn count_fetched(data_dir: &Path) -> u64 {
    read_fetches(data_dir).matches("got").count() as u64
}

/// Notes the last segment that a recovery with [`restore_command`] has asked for, if that is the cause of its failure.
pub(super) async fn note_of_recovery(
    repository: &Repository,
    wanted: &Wanted,
    data_dir: &Path,
    failure: &BackupError,
) -> Result<(), BackupError> {
    let place = data_dir.to_owned();
    let account = on_disk(move || Ok(read_fetches(&place))).await?;
    let Some((place, word)) = account.lines().max().and_then(|it| it.split_once(' ')) else {
        return Ok(());
    };
    let Some(mut archive) = Archive::open(repository, wanted).await? else { return Ok(()) };
    let start = Lsn(u64::from_str_radix(place, 16)?);
    archive.list(&archive.directories_between(start, start)).await?;
    let segment = archive.segments().find(|it| it.1.ends_with(place));
    let Some(((_, name, stored), backup)) = segment.zip(archive.backups.first()) else {
        return Ok(());
    };
    let is_damaged = if word == "got" {
        failure.is_of_unreadable_wal()
    } else {
        let line =
            repository.command(ToolAction::FetchSegment(&name), data_dir, Some(backup.major));
        let line = format!("{{ {line}; }} 2>&1 | grep -qE '{UNPACKING_ERRORS}'");
        run(shell(&line)?, "", READ_LIMIT).await.is_ok()
    };
    if is_damaged { note(repository, backup, &format!("{name}-{stored}")).await } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wrong_file_proves_damage() {
        let parts = ["1F".to_owned(), "1F_2I".to_owned()];
        for (line, expected) in [
            ("ERROR: [029]: zlib threw error: [-3] data error", Some("1F")),
            (
                "ERROR: [055]: unable to open missing file '/r/backup/main/1F_2I/bundle/1'",
                Some("1F_2I"),
            ),
            ("ERROR: Barman cloud restore exception: unexpected end of data", Some("1F")),
            ("ERROR: [049]: unable to connect to 's3.test:9000'", None),
            ("ERROR: [064]: unable to write '/v/1F/1': [28] No space left on device", None),
        ] {
            assert_eq!(find_damaged_part(&parts, line).map(String::as_str), expected, "{line}");
        }
    }
}
