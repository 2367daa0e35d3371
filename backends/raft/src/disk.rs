//! Records with checksums, and small files that are replaced as a whole.
//!
//! A record is `length, crc(length), crc(payload), payload`. Acknowledged records were synced, so a crash can
//! only tear the last record of a log. A bad record anywhere else is damage. A last record that is complete and
//! wrong may be either.

use crate::error::StartError;
use crate::reserve;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The files contain `/config`, which may contain secrets.
pub(crate) const FILE_MODE: u32 = 0o600;
pub(crate) const HEADER_BYTES: usize = 12;
/// Exists while the log may lack entries that this member has acknowledged.
pub(crate) const LOG_IN_DOUBT_FILE: &str = "log-in-doubt";
/// Exists while this member has lost its data, and has not got all of it again.
pub(crate) const REJOINING_FILE: &str = "rejoining";
/// Size limit of a record in bytes. Larger records are never written, so a greater length is damage.
const MAX_RECORD_BYTES: usize = 64 << 20;

pub(crate) fn record(payload: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(payload.len())
        .ok()
        .filter(|length| (*length as usize) < MAX_RECORD_BYTES)
        .ok_or_else(|| io::Error::other("a record of more than 64 MiB"))?
        .to_be_bytes();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    bytes.extend_from_slice(&length);
    bytes.extend_from_slice(&crc32fast::hash(&length).to_be_bytes());
    bytes.extend_from_slice(&crc32fast::hash(payload).to_be_bytes());
    bytes.extend_from_slice(payload);
    Ok(bytes)
}

/// Result of reading the beginning of a byte slice.
pub(crate) enum DiskRecord<'a> {
    Record {
        payload: &'a [u8],
        length: usize,
    },
    /// The file ends in the middle of this record, or in zeros that the file system left.
    Torn,
    /// The last record has its whole length and a wrong checksum. It may have been acknowledged.
    Doubtful,
    Bad(&'static str),
    End,
}

pub(crate) fn parse_record(bytes: &[u8]) -> DiskRecord<'_> {
    if bytes.is_empty() {
        return DiskRecord::End;
    }
    let word = |at: usize| {
        let mut word = [0; 4];
        word.copy_from_slice(&bytes[at..at + 4]);
        word
    };
    if bytes.len() < HEADER_BYTES || bytes.iter().all(|byte| *byte == 0) {
        return DiskRecord::Torn;
    }
    if crc32fast::hash(&word(0)) != u32::from_be_bytes(word(4)) {
        return DiskRecord::Bad("the head of a record does not match its checksum");
    }
    let end = HEADER_BYTES + u32::from_be_bytes(word(0)) as usize;
    let Some(payload) = bytes.get(HEADER_BYTES..end) else {
        return DiskRecord::Torn;
    };
    if crc32fast::hash(payload) == u32::from_be_bytes(word(8)) {
        DiskRecord::Record { payload, length: end }
    } else if end == bytes.len() {
        DiskRecord::Doubtful
    } else {
        DiskRecord::Bad("a record does not match its checksum")
    }
}

/// Replaces the content of a file. A crash leaves the old or the new content; on `Ok` the new content is on
/// disk.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut new = hathi_disk::NewFile::new(path);
    // With a fixed name, what a crash has left takes space only until the next write.
    new.temporary = path.with_extension("new");
    reserve::with_space(hathi_disk::parent(path), || new.commit(content, FILE_MODE)).map(drop)
}

/// Reads the payload of a file that consists of one record; `None` if there is no such file.
pub(crate) fn read_single_record(path: &Path) -> Result<Option<Vec<u8>>, StartError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::data_dir(path.parent().unwrap_or(path), error)),
    };
    match parse_record(&bytes) {
        DiskRecord::Record { payload, length } if length == bytes.len() => {
            Ok(Some(payload.to_vec()))
        }
        _ => Err(damaged(path, 0, "it does not match its checksum")),
    }
}

/// Records that the log may lack acknowledged entries. Call it before anything removes the evidence.
pub(crate) fn mark_log_in_doubt(dir: &Path, why: &str) -> io::Result<()> {
    tracing::error!(
        "store: {}: {why}; this member may have lost writes that it acknowledged",
        dir.display()
    );
    replace(&dir.join(LOG_IN_DOUBT_FILE), why.as_bytes())
}

pub(crate) fn damaged(path: &Path, at: usize, why: impl ToString) -> StartError {
    StartError::Corrupt {
        file: path.display().to_string(),
        at: at as u64,
        why: why.to_string(),
        dir: path.parent().map(|dir| dir.display().to_string()).unwrap_or_default(),
    }
}

/// The data directory, locked by this process as long as this value exists.
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it. An existing one may serve other programs, and keeps its
    /// mode.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        let data_dir_error = |error: io::Error| StartError::data_dir(path, error);
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(data_dir_error)?;
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path.join("lock"))
            .map_err(data_dir_error)?;
        lock.try_lock().map_err(|_| StartError::InUse { dir: path.display().to_string() })?;
        Ok(Self { path: path.to_owned(), _lock: lock })
    }
}
