//! The raft log and the vote on disk, behind openraft's storage traits.
//!
//! The whole log is in memory, too, because it is short. Writes are synced before they are acknowledged. They
//! happen on the raft thread, so a member whose disk hangs neither leads nor votes.

use crate::disk::{self, DiskRecord};
use crate::error::StartError;
use crate::reserve;
use crate::state_machine::RequestId;
use crate::types::{LogEntry, LogId, Raft, Vote};
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftLogReader, StorageError, StorageIOError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::RangeBounds;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Failure = StorageError<u64>;

/// Bytes of entries after which a batch for another member ends. It must arrive within the time limit of one request.
const BATCH_BYTES: usize = 256 << 10;

/// One record of the log file.
#[derive(Serialize, Deserialize)]
enum LogRecord {
    Entries(Vec<LogEntry>),
    /// All entries from this index on were removed.
    Truncated(u64),
    /// All entries up to this one are in a snapshot.
    Purged(LogId),
}

struct Inner {
    dir: PathBuf,
    file: File,
    /// Bytes in the file, and how many of them a rewrite would keep.
    length: usize,
    live: usize,
    entries: BTreeMap<u64, LogEntry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
}

/// Cheap to clone; all clones are the same log.
#[derive(Clone)]
pub(crate) struct LogStore(Arc<Mutex<Inner>>);

impl LogStore {
    /// Reads the log. Cuts off a record that a crash tore, and refuses a damaged log.
    pub(crate) fn open(dir: &Path) -> Result<Self, StartError> {
        let data_dir_error = |error: io::Error| StartError::data_dir(dir, error);
        let vote_path = dir.join("vote");
        let vote = match disk::read_single_record(&vote_path)? {
            None => None,
            Some(bytes) => {
                Some(serde_json::from_slice(&bytes).map_err(|e| disk::damaged(&vote_path, 0, e))?)
            }
        };
        let path = dir.join("log");
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(disk::FILE_MODE)
            .open(&path)
            .map_err(data_dir_error)?;
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut file, &mut bytes).map_err(data_dir_error)?;
        let (mut entries, mut purged, mut at) = (BTreeMap::new(), None, 0);
        loop {
            match disk::parse_record(&bytes[at..]) {
                DiskRecord::End => break,
                tail @ (DiskRecord::Torn | DiskRecord::Doubtful) => {
                    let lost = bytes.len() - at;
                    if matches!(tail, DiskRecord::Doubtful) {
                        let why = format!(
                            "the last record of the log ({lost} bytes) does not match its checksum"
                        );
                        disk::mark_log_in_doubt(dir, &why).map_err(data_dir_error)?;
                    } else {
                        tracing::warn!("{}: cutting {lost} bytes torn by a crash", path.display());
                    }
                    file.set_len(at as u64).map_err(data_dir_error)?;
                    file.sync_all().map_err(data_dir_error)?;
                    break;
                }
                DiskRecord::Bad(why) => return Err(disk::damaged(&path, at, why)),
                DiskRecord::Record { payload, length } => {
                    match serde_json::from_slice(payload) {
                        Err(error) => return Err(disk::damaged(&path, at, error)),
                        Ok(LogRecord::Entries(new)) => {
                            entries.extend(new.into_iter().map(|e| (e.log_id.index, e)));
                        }
                        Ok(LogRecord::Truncated(from)) => drop(entries.split_off(&from)),
                        Ok(LogRecord::Purged(upto)) => {
                            entries = entries.split_off(&(upto.index + 1));
                            purged = Some(upto);
                        }
                    }
                    at += length;
                }
            }
        }
        hathi_disk::sync(dir).map_err(data_dir_error)?;
        reserve::refill(dir);
        let inner =
            Inner { dir: dir.to_owned(), file, length: at, live: at, entries, purged, vote };
        Ok(Self(Arc::new(Mutex::new(inner))))
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.0.lock().vote
    }

    /// Keeps openraft from leading again without an election, as it does at the start if this member led last. Call it
    /// before the engine reads the vote.
    pub(crate) fn resign_leadership(&self, own_id: u64) {
        if let Some(vote) = &mut self.0.lock().vote
            && vote.leader_id.voted_for() == Some(own_id)
        {
            vote.committed = false;
        }
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.0.lock().purged
    }

    /// Returns about the bytes of the entries.
    pub(crate) fn size(&self) -> usize {
        self.0.lock().live
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.0.lock().last()
    }

    pub(crate) fn entries_after(&self, applied: Option<LogId>) -> Vec<LogEntry> {
        let first = applied.map_or(0, |id| id.index + 1);
        self.0.lock().entries.range(first..).map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns the index of the last entry that holds this command.
    pub(crate) fn index_of(&self, id: RequestId) -> Option<u64> {
        let holds_it =
            |entry: &&LogEntry| matches!(&entry.payload, EntryPayload::Normal(it) if it.id == id);
        self.0.lock().entries.values().rev().find(holds_it).map(|entry| entry.log_id.index)
    }

    /// Appends entries in one record. Outside of openraft's trait, call it only before the engine starts.
    pub(crate) fn append_entries(&self, entries: Vec<LogEntry>) -> io::Result<()> {
        let (record, mut inner) = (LogRecord::Entries(entries), self.0.lock());
        let before = inner.length;
        inner.write(&record)?;
        inner.live += inner.length - before;
        if let LogRecord::Entries(entries) = record {
            inner.entries.extend(entries.into_iter().map(|e| (e.log_id.index, e)));
        }
        Ok(())
    }
}

impl Inner {
    fn write(&mut self, record: &LogRecord) -> io::Result<()> {
        let bytes = disk::record(&serde_json::to_vec(record)?)?;
        reserve::append(&self.dir, &self.file, &bytes)?;
        // A failed sync is never repeated: the kernel may have dropped the data.
        self.file.sync_data()?;
        self.length += bytes.len();
        Ok(())
    }

    fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    /// Rewrites the file without obsolete records once they are most of it.
    fn compact(&mut self) -> io::Result<()> {
        if self.length < 2 * self.live + (64 << 10) {
            return Ok(());
        }
        let mut bytes = Vec::new();
        if let Some(purged) = self.purged {
            bytes = disk::record(&serde_json::to_vec(&LogRecord::Purged(purged))?)?;
        }
        // All entries together may be too large for one record.
        for entry in self.entries.values() {
            let record = LogRecord::Entries(vec![entry.clone()]);
            bytes.extend(disk::record(&serde_json::to_vec(&record)?)?);
        }
        let path = self.dir.join("log");
        disk::replace(&path, &bytes)?;
        self.file = OpenOptions::new().read(true).append(true).open(&path)?;
        self.length = bytes.len();
        self.live = bytes.len();
        reserve::refill(&self.dir);
        Ok(())
    }
}

fn write_error(error: io::Error) -> Failure {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

impl RaftLogReader<Raft> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, Failure> {
        Ok(self.0.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    /// Returns at most as many entries as fit comfortably into one frame, and at least one.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, Failure> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (_, entry) in self.0.lock().entries.range(start..end).take(64) {
            bytes += serde_json::to_vec(entry).map_or(0, |json| json.len());
            if bytes > BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(entry.clone());
        }
        Ok(batch)
    }
}

impl RaftLogStorage<Raft> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Raft>, Failure> {
        let inner = self.0.lock();
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: inner.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), Failure> {
        let mut inner = self.0.lock();
        let failed = |error: io::Error| StorageIOError::write_vote(AnyError::new(&error));
        let bytes = serde_json::to_vec(vote)
            .map_err(io::Error::from)
            .and_then(|json| disk::record(&json))
            .map_err(failed)?;
        disk::replace(&inner.dir.join("vote"), &bytes).map_err(failed)?;
        inner.vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, Failure> {
        Ok(self.0.lock().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Raft>) -> Result<(), Failure>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.append_entries(entries.into_iter().collect()).map_err(write_error)?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), Failure> {
        let mut inner = self.0.lock();
        inner.write(&LogRecord::Truncated(log_id.index)).map_err(write_error)?;
        drop(inner.entries.split_off(&log_id.index));
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), Failure> {
        let mut inner = self.0.lock();
        inner.write(&LogRecord::Purged(log_id)).map_err(write_error)?;
        let before = inner.entries.len().max(1);
        inner.entries = inner.entries.split_off(&(log_id.index + 1));
        inner.purged = Some(log_id);
        inner.live = inner.live * inner.entries.len() / before;
        inner.compact().map_err(write_error)
    }
}
