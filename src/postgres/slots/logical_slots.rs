//! Logical replication slots: created on a primary, and advanced on a standby.
//!
//! Creating a slot waits for all running transactions, and advancing one reads all WAL in between. So both
//! are done beside the cycles, by one worker that ends when its work or the server does.

use crate::SlotManager;
use crate::slot_safety::ComparedSlot;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_model::slots::{RowRelease, SlotFiles, UnprovenSlots, UnsyncedSlots, WantedLogicalSlot};
use hathi_model::upstream::Upstream;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, literal};
use hathi_postgres_data_dir::atomic_files::{remove_directory, replace};
use hathi_postgres_server::sql::monitoring::{is_left_to_postgresql, lost};
use hathi_postgres_server::sql::remote::{connect_to_member, decode_hex, literal_list};
use hathi_postgres_server::state::ServerState;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

pub const OPERATION: &str = "logical slots";
/// Time limit in milliseconds for one slot of the worker. What is not done by then is started again.
const SLOT_LIMIT_MS: u64 = 600_000;
/// Shortest and longest pause in milliseconds between two attempts to create a slot that cannot be created.
const FIRST_PAUSE_MS: u64 = 5_000;
const LONGEST_PAUSE_MS: u64 = 600_000;
/// Time limit in milliseconds for a login, and for a query to another member.
pub const QUERY_LIMIT_MS: u64 = 10_000;

/// Has a row if PostgreSQL has failover slots.
const HAS_FAILOVER_QUERY: &str =
    "SELECT 1 WHERE current_setting('server_version_num')::int >= 170000";

/// State that is kept between the calls.
#[derive(Debug, Default)]
pub(crate) struct LogicalSlotState {
    worker: Option<tokio::task::JoinHandle<()>>,

    /// Slots that could not be created, by name.
    failed: BTreeMap<String, FailedSlot>,
    /// Slots that did not get the option `failover` when it was tried.
    pub(crate) unconverted: BTreeSet<String>,
    /// What is known of the slots of this standby, by name.
    pub(crate) compared: BTreeMap<String, ComparedSlot>,
}

/// True if the same attempt will fail again. A missing free slot, or a server that starts or stops, is
/// temporary.
fn is_permanent_error(code: &str) -> bool {
    !["53", "57"].iter().any(|class| code.starts_with(class))
}

/// A slot that cannot be created: its database or plugin is missing, or `wal_level` waits for a restart.
#[derive(Clone, Debug)]
struct FailedSlot {
    wanted: WantedLogicalSlot,
    since: Millis,
    last: Millis,
}

impl FailedSlot {
    /// True if it is time for the next attempt. Each attempt also writes to the server's log, so the pauses
    /// grow.
    fn is_due(&self, now: Millis) -> bool {
        let pause = self.last.since(self.since).clamp(FIRST_PAUSE_MS, LONGEST_PAUSE_MS);
        now.since(self.last) >= pause
    }
}

/// Work that no cycle waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotWork {
    /// A slot to create (without a position) or to advance.
    Slot { name: String, wanted: WantedLogicalSlot },
    /// A slot that gets the option `failover`.
    Convert(String),
    /// Physical slots that stop keeping dead rows.
    ReleaseRows(BTreeMap<String, RowRelease>),
    /// Logical slots to compare with those of the leader.
    Unproven(UnprovenSlots),
    /// Slots to drop as soon as the leader has them.
    Unsynced(UnsyncedSlots),
    /// Failover slots of the leader that this standby copies at once.
    CopyFailoverSlots,
}

impl SlotManager {
    /// Makes the worker create missing slots on a primary, and advance those of a standby. Returns at once.
    /// While the worker is busy with an earlier plan, this one is ignored; the next cycle brings it again.
    pub(crate) fn start_logical_worker(self: &Arc<Self>, todo: Vec<SlotWork>) {
        let mut logical = self.logical.lock();
        if todo.is_empty() || logical.worker.as_ref().is_some_and(|work| !work.is_finished()) {
            return;
        }
        let manager = self.clone();
        logical.worker = Some(hathi_tasks::spawn(async move {
            let mut session = None;
            for todo in todo {
                let done = match &todo {
                    SlotWork::Slot { name, wanted } => {
                        manager.create_or_advance_slot(&mut session, name, wanted).await
                    }
                    SlotWork::Convert(name) => manager.convert_slot(name).await,
                    SlotWork::ReleaseRows(slots) => {
                        let released = manager.release_rows(slots).await;
                        released.map_err(|why| format!("dead rows of idle slots: {why}"))
                    }
                    SlotWork::Unproven(slots) => manager.compare_with_leader(slots).await,
                    SlotWork::Unsynced(unsynced) => manager.drop_unsynced(unsynced).await,
                    SlotWork::CopyFailoverSlots => manager.copy_failover_slots().await,
                };
                if let Err(why) = done {
                    manager.server.warn_once(why);
                }
            }
        }));
    }

    /// `last`: the database and the session of the slot before this one.
    async fn create_or_advance_slot(
        &self,
        last: &mut Option<(String, Session)>,
        name: &str,
        wanted: &WantedLogicalSlot,
    ) -> Result<(), String> {
        let now = boottime();
        let known = self.logical.lock().failed.get(name).cloned();
        let known = known.filter(|failed| failed.wanted == *wanted);
        if known.as_ref().is_some_and(|failed| !failed.is_due(now)) {
            return Ok(());
        }
        let since = known.map_or(now, |failed| failed.since);
        let why = |why: SqlError| {
            if wanted.position.is_none() && why.code().is_some_and(is_permanent_error) {
                let failed = FailedSlot { wanted: wanted.clone(), since, last: now };
                self.logical.lock().failed.insert(name.to_owned(), failed);
            }
            format!("slot {name}: {why}")
        };
        let by = Deadline::in_ms(SLOT_LIMIT_MS);
        last.take_if(|(database, session)| *database != wanted.database || session.is_closed());
        let (_, session) = match last {
            Some(open) => open,
            None => {
                let target = ConnectTarget {
                    dbname: wanted.database.clone(),
                    ..self.supervisor.reachable_settings().local_target(0)
                };
                let session = Session::open(&target, Deadline::in_ms(QUERY_LIMIT_MS)).await;
                last.insert((target.dbname, session.map_err(why)?))
            }
        };
        let slot = literal(name);
        let Some(to) = wanted.position else {
            let plugin = literal(&wanted.plugin);
            let has_failover = !session.rows(HAS_FAILOVER_QUERY, by).await.map_err(why)?.is_empty();
            // Only the consumer of such a slot waits for the standbys. An existing slot keeps its option, because a
            // change would have to disconnect its consumer.
            let failover = if wanted.failover && has_failover { ", failover => true" } else { "" };
            let sql =
                format!("SELECT pg_create_logical_replication_slot({slot}, {plugin}{failover})");
            return session.run(&sql, by).await.map_err(why);
        };
        let sql = format!("SELECT pg_replication_slot_advance({slot}, '{to}')");
        let Err(error) = session.run(&sql, by).await else { return Ok(()) };
        // The WAL that the slot needs is missing, or the slot is unusable: it needs a new copy.
        if matches!(error.code(), Some("58P01" | "55000")) {
            let dropped =
                session.run(&format!("SELECT pg_drop_replication_slot({slot})"), by).await;
            dropped.map_err(why)?;
        }
        Err(why(error))
    }

    /// Forgets failed slots, because another server may be able to create or convert them.
    pub fn forget_failed_slots(&self) {
        let mut logical = self.logical.lock();
        logical.failed.clear();
        logical.unconverted.clear();
    }
}

/// Reads the usable ones of these slots from `source`, whose WAL this stopped server has just got.
pub(crate) async fn slot_files_after_rewind(
    server: &ServerState,
    source: &Upstream,
    names: &[String],
) -> Result<SlotFiles, String> {
    let by = Deadline::in_ms(QUERY_LIMIT_MS);
    let session = connect_to_member(server, source, by).await?;
    let rows = session.rows(&slot_files_query(server, names), by).await;
    let mut files = SlotFiles::new();
    for row in rows.map_err(|why| format!("{}: {why}", source.name))? {
        let text = |name: &str| row.try_get(name).ok().flatten();
        let is_usable = text("lost") != Some("t") && text("restart_lsn").is_some();
        if let (true, Some(name), Some(state)) =
            (is_usable, text("slot_name"), text("state").and_then(decode_hex))
        {
            files.insert(name.to_owned(), state);
        }
    }
    Ok(files)
}

/// A snapshot has four bytes for each recent transaction that has changed the catalogs.
const LARGEST_SNAPSHOT: usize = 64 << 20;

/// Selects these logical slots with their files. The files are read from the source's disk, so they are never
/// newer than what the consumers confirmed. A slot without a position would be gone after the next start.
///
/// `state` has the slot's file, and after it the name, a slash and the content of the snapshot at `restart_lsn`, if there is
/// one. Without that snapshot, a copy would skip each commit until it has built another one.
pub fn slot_files_query(server: &ServerState, names: &[String]) -> String {
    format!(
        "SELECT slot_name, restart_lsn, {} AS lost, \
         encode(pg_read_binary_file('pg_replslot/' || slot_name || '/state') || coalesce((snapshot || '/')::bytea \
         || pg_read_binary_file('pg_logical/snapshots/' || snapshot || '.snap', 0, {LARGEST_SNAPSHOT}, true), ''), 'hex') AS state \
         FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
         CROSS JOIN LATERAL regexp_replace(restart_lsn::text, '^(.*)/0*(.+)$', '\\1-\\2') snapshot \
         WHERE slot_type = 'logical' AND NOT temporary AND confirmed_flush_lsn IS NOT NULL \
         AND NOT {} AND slot_name IN ({})",
        lost!(),
        is_left_to_postgresql(server.settings().copied_slots()),
        literal_list(names)
    )
}

/// Separates the file of a slot from the snapshot that [`slot_files_query`] has appended, with its name.
fn split_snapshot(files: &[u8]) -> Option<(&[u8], &str, &[u8])> {
    // The file's header has 16 bytes, and ends with the length of the rest.
    let length = u32::from_ne_bytes(*files.get(12..)?.first_chunk()?);
    let (state, rest) = files.split_at_checked(16 + length as usize)?;
    let (name, snapshot) = rest.split_at(rest.iter().position(|byte| *byte == b'/')?);
    Some((state, str::from_utf8(name).ok()?, snapshot.get(1..)?))
}

/// Writes the whole slot or nothing, also in a crash: PostgreSQL removes directories whose names end in
/// `.tmp`.
pub fn write_slot(data_dir: &Path, name: &str, mut state: &[u8]) -> std::io::Result<()> {
    let slots = data_dir.join("pg_replslot");
    let (temporary, slot_dir) = (slots.join(format!("{name}.tmp")), slots.join(name));
    remove_directory(&temporary)?;
    remove_directory(&slot_dir)?;
    let mode = std::fs::metadata(&slots)?.permissions().mode() & 0o777;
    if let Some((own, position, snapshot)) = split_snapshot(state) {
        let file = data_dir.join(format!("pg_logical/snapshots/{position}.snap"));
        replace(&file, snapshot, mode & 0o666)?;
        state = own;
    }
    std::fs::DirBuilder::new().mode(mode).create(&temporary)?;
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(mode))?;
    replace(&temporary.join("state"), state, mode & 0o666)?;
    std::fs::rename(&temporary, &slot_dir)?;
    hathi_disk::sync(&slots)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses grow while a slot cannot be created.
    #[test]
    fn the_pauses_between_failed_attempts_grow() {
        let wanted = WantedLogicalSlot {
            database: "none".into(),
            plugin: "x".into(),
            failover: false,
            position: None,
        };
        let mut failed = FailedSlot { wanted, since: Millis(0), last: Millis(0) };
        let mut attempts = 0;
        for now in (0..3_600_000).step_by(1_000).map(Millis) {
            if failed.is_due(now) {
                failed.last = now;
                attempts += 1;
            }
        }
        assert_eq!(attempts, 12, "in an hour");
    }

    /// An old slot is replaced, and the modes are those of the directory.
    #[test]
    fn a_slot_is_written_over_an_old_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let slots = dir.path().join("pg_replslot");
        std::fs::create_dir_all(slots.join("cdc/snap")).expect("an old slot");
        std::fs::create_dir_all(slots.join("cdc.tmp")).expect("an attempt that failed");
        std::fs::set_permissions(&slots, std::fs::Permissions::from_mode(0o750)).expect("modes");
        write_slot(dir.path(), "cdc", b"new").expect("written");
        let found: Vec<_> = std::fs::read_dir(&slots).expect("slots").flatten().collect();
        assert_eq!(found.len(), 1);
        assert_eq!(std::fs::read(slots.join("cdc/state")).expect("the state"), b"new");
        let mode = |path: &Path| std::fs::metadata(path).expect("there").permissions().mode();
        assert_eq!(mode(&slots.join("cdc")) & 0o777, 0o750);
        assert_eq!(mode(&slots.join("cdc/state")) & 0o777, 0o640);
    }
}
