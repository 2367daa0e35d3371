//! The state that a member remembers of the DCS: the copy that its watch keeps up to date, the revision of
//! its last write, and its own records as it last wrote or read them.

use crate::MemberName;
use crate::kv::watch_cache::{KeyValue, WatchCache};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// For [`OwnWrites::record_write`]: a write of this member that has no revision. The remembered state does not count
/// until the DCS was read again.
pub const UNKNOWN_REVISION: i64 = i64::MAX;

/// This member's writes up to one moment. A reader takes it before its read, because a write that is
/// acknowledged while the read is under way need not be in the read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteMark {
    /// The highest revision of these writes, or [`UNKNOWN_REVISION`].
    revision: i64,
    count: u64,
}

impl WriteMark {
    /// True if a later read at `revision` lacks one of these writes. The DCS was then restored to an
    /// older state, or the server lags; a watch then notes an [`UNKNOWN_REVISION`].
    pub fn are_missing_at(self, revision: i64) -> bool {
        self.revision != UNKNOWN_REVISION && revision < self.revision
    }
}

/// The state that this member remembers of the DCS. `L` is the type of the store's lease identifiers.
pub struct OwnWrites<L> {
    /// The cluster as the watch shows it.
    pub copy: WatchCache<L>,
    /// This member's writes. A copy without the last one is too old.
    writes: Mutex<WriteMark>,
    /// This member's records as last written or read, for the time without a living copy.
    own_records: Mutex<HashMap<String, KeyValue<L>>>,
    own_keys: [String; 3],
    /// The DCS refused a request, so the copy may be outdated.
    needs_fresh_read: AtomicBool,
    /// Tells the watch to start again.
    watch_restart: Notify,
}

impl<L: Clone> OwnWrites<L> {
    /// Remembers nothing yet.
    pub fn new(me: &MemberName) -> Self {
        let own_keys = ["status".to_owned(), "failsafe".to_owned(), format!("members/{me}")];
        Self {
            copy: WatchCache::default(),
            writes: Mutex::default(),
            own_records: Mutex::new(HashMap::new()),
            own_keys,
            needs_fresh_read: AtomicBool::new(false),
            watch_restart: Notify::new(),
        }
    }

    /// Notes that the DCS refused something: the next read asks the DCS, whatever the copy shows.
    pub(in crate::kv) fn require_fresh_read(&self) {
        self.needs_fresh_read.store(true, Ordering::Release);
    }

    pub(in crate::kv) fn needs_fresh_read(&self) -> bool {
        self.needs_fresh_read.load(Ordering::Acquire)
    }

    pub(in crate::kv) fn begin_fresh_read(&self) {
        self.needs_fresh_read.store(false, Ordering::Release);
    }

    /// Discards the watch because it may show something else than the DCS, and starts a new one.
    pub fn restart_watch(&self) {
        self.copy.mark_unusable();
        self.watch_restart.notify_one();
    }

    /// Waits until the watch must start again.
    pub(in crate::kv) async fn watch_restart_requested(&self) {
        self.watch_restart.notified().await;
    }

    /// The revision of this member's last write, or [`UNKNOWN_REVISION`].
    pub fn revision(&self) -> i64 {
        self.writes.lock().revision
    }

    /// The writes that a read has to contain if it begins now.
    pub fn write_mark(&self) -> WriteMark {
        *self.writes.lock()
    }

    /// Notes the revision of a write of this member, or [`UNKNOWN_REVISION`].
    pub fn record_write(&self, revision: i64) {
        let mut writes = self.writes.lock();
        writes.revision = writes.revision.max(revision);
        writes.count = writes.count.wrapping_add(1);
    }

    /// Replaces an [`UNKNOWN_REVISION`] by that of a read that began after the writes `before`, unless
    /// this member wrote meanwhile.
    pub fn resolve_unknown_revision(&self, before: WriteMark, revision: i64) {
        let mut writes = self.writes.lock();
        if *writes == before && before.revision == UNKNOWN_REVISION {
            writes.revision = revision;
        }
    }

    /// Notes a read of all keys at `revision` that began after the writes `before`. Only a read that
    /// contains every write of this member replaces the remembered records.
    pub fn record_read(
        &self,
        before: WriteMark,
        revision: i64,
        keys: &BTreeMap<String, KeyValue<L>>,
    ) {
        self.resolve_unknown_revision(before, revision);
        // Holds the mutex, so that no write is noted between the comparison and the replacement.
        let writes = self.writes.lock();
        if before.are_missing_at(revision) {
            self.forget_all();
        } else if writes.count == before.count {
            self.replace_own_records(keys);
        }
    }

    /// Takes this member's records from a read of all keys.
    fn replace_own_records(&self, keys: &BTreeMap<String, KeyValue<L>>) {
        let mut own_records = self.own_records.lock();
        for name in &self.own_keys {
            match keys.get(name) {
                Some(entry) => own_records.insert(name.clone(), entry.clone()),
                None => own_records.remove(name),
            };
        }
    }

    /// Notes the record that was written under this key.
    pub fn remember(&self, name: &str, entry: KeyValue<L>) {
        self.own_records.lock().insert(name.to_owned(), entry);
    }

    /// Forgets the record under this key. To be called before a write: until the answer arrives,
    /// the value in the DCS is unknown.
    pub fn forget(&self, name: &str) {
        self.own_records.lock().remove(name);
    }

    /// Forgets all records of this member.
    pub fn forget_all(&self) {
        self.own_records.lock().clear();
    }

    /// The value of a key as far as it is known without a request.
    pub fn cached_entry(&self, name: &str) -> Option<KeyValue<L>> {
        match self.copy.entry(name, self.revision()) {
            Some(entry) => entry,
            None => self.own_records.lock().get(name).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: &str) -> BTreeMap<String, KeyValue<i64>> {
        [("status".to_owned(), KeyValue { value: value.into(), version: 1, lease: 0 })].into()
    }

    #[test]
    fn a_write_without_revision_is_read_again_once() {
        let own_writes = OwnWrites::<i64>::new(&"a".into());
        own_writes.record_write(5);
        own_writes.record_write(UNKNOWN_REVISION);
        own_writes.record_write(7);
        assert_eq!(own_writes.revision(), UNKNOWN_REVISION);
        own_writes.record_read(own_writes.write_mark(), 9, &status("read"));
        assert_eq!(own_writes.revision(), 9);
        assert_eq!(own_writes.cached_entry("status"), status("read").remove("status"));
    }

    #[test]
    fn a_read_does_not_cover_a_write_that_ended_meanwhile() {
        for (first, second) in [
            (5, 9),
            (5, UNKNOWN_REVISION),
            (UNKNOWN_REVISION, 9),
            (UNKNOWN_REVISION, UNKNOWN_REVISION),
        ] {
            let own_writes = OwnWrites::<i64>::new(&"a".into());
            own_writes.record_write(first);
            let before = own_writes.write_mark();
            own_writes.record_write(second);
            assert!(!before.are_missing_at(8), "{first}, {second}: no restore");
            own_writes.record_read(before, 8, &status("old"));
            assert_eq!(own_writes.revision(), first.max(second));
            assert_eq!(own_writes.cached_entry("status"), None, "{first}, {second}");
        }
    }

    #[test]
    fn a_restored_dcs_leaves_no_remembered_record() {
        let own_writes = OwnWrites::<i64>::new(&"a".into());
        own_writes.record_read(own_writes.write_mark(), 50, &status("lost"));
        own_writes.record_write(50);
        let before = own_writes.write_mark();
        assert!(before.are_missing_at(8));
        own_writes.record_read(before, 8, &status("restored"));
        assert_eq!(own_writes.cached_entry("status"), None);
    }

    #[test]
    fn a_reading_replaces_what_was_written() {
        let own_writes = OwnWrites::<i64>::new(&"a".into());
        let entry = |value: &str| KeyValue { value: value.into(), version: 1, lease: 0 };
        own_writes.remember("status", entry("old"));
        own_writes.remember("members/a", entry("gone"));
        own_writes.replace_own_records(
            &[("status".to_owned(), entry("new")), ("sync".to_owned(), entry("x"))].into(),
        );
        assert_eq!(own_writes.cached_entry("status"), Some(entry("new")));
        assert_eq!(
            (own_writes.cached_entry("members/a"), own_writes.cached_entry("sync")),
            (None, None)
        );
        own_writes.forget("status");
        assert_eq!(own_writes.cached_entry("status"), None);
    }
}
