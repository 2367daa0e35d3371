//! The slots of a server that pg_rewind returns to another server's history.
//!
//! pg_rewind removes all slots of its target. Without its slot a cascading standby waits for 5 s before it asks
//! again, and nothing keeps the WAL of an absent member. So physical slots come back, at a position that both
//! histories share. The state of a logical slot belongs to the old history: it is read from the source. PostgreSQL
//! copies failover slots itself.

use crate::logical_slots::{slot_files_after_rewind, write_slot};
use hathi_dcs::Lsn;
use hathi_model::slots::SlotFiles;
use hathi_model::upstream::Upstream;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::backup_label::redo_start;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_settings::PostgresSettings;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The first bytes of a slot's file, as PostgreSQL writes a number of four bytes.
const FILE_MAGIC: u32 = 0x0105_1CA1;
/// The place of the database's oid in that file, behind a header of 16 bytes and the name. A physical slot has
/// the oid 0. All versions from 13 to 19 have it there.
const DATABASE_AT: usize = 80;
/// The place of `restart_lsn`, in the same versions.
const RESTART_LSN: Range<usize> = 96..104;
/// The place of the checksum, which covers all that follows it.
const CHECKSUM: Range<usize> = 4..8;
/// PostgreSQL's default of `max_replication_slots`.
const DEFAULT_MAX_SLOTS: usize = 10;

/// The slots of a stopped server.
#[derive(Debug, Default)]
pub struct PreservedSlots {
    physical: SlotFiles,
    logical: Vec<String>,
}

impl PreservedSlots {
    /// Reads the slots. Leaves out what cannot be read: the agent creates a missing slot after the start. Blocks
    /// on the disk.
    fn read(data_dir: &Path) -> Self {
        let mut preserved = Self::default();
        let slots = std::fs::read_dir(data_dir.join("pg_replslot")).into_iter().flatten().flatten();
        for slot in slots {
            let Ok(name) = slot.file_name().into_string() else { continue };
            let Ok(state) = std::fs::read(slot.path().join("state")) else { continue };
            match is_physical(&state) {
                _ if name.ends_with(".tmp") => {}
                Some(true) => {
                    preserved.physical.insert(name, state);
                }
                Some(false) => preserved.logical.push(name),
                None => {}
            }
        }
        preserved
    }
}

/// `None`: this is no file of a slot.
pub fn is_physical(state: &[u8]) -> Option<bool> {
    let number = |at: usize| Some(u32::from_ne_bytes(state.get(at..at + 4)?.try_into().ok()?));
    (number(0)? == FILE_MAGIC).then_some(number(DATABASE_AT)? == 0)
}

/// Returns the file of a physical slot with a position of at most `limit`. A position on the discarded timeline would
/// keep no WAL, and PostgreSQL moves no slot back. `None`: the file is damaged, and PostgreSQL would not start with it.
fn limit_position(mut state: Vec<u8>, limit: Lsn) -> Option<Vec<u8>> {
    let checksum = |state: &[u8]| crc32c::crc32c(&state[CHECKSUM.end..]).to_ne_bytes();
    let position = u64::from_ne_bytes(state.get(RESTART_LSN)?.try_into().ok()?);
    if state[CHECKSUM] != checksum(&state) {
        return None;
    }
    state[RESTART_LSN].copy_from_slice(&position.min(limit.0).to_ne_bytes());
    let new_checksum = checksum(&state);
    state[CHECKSUM].copy_from_slice(&new_checksum);
    Some(state)
}

/// Writes the slots that pg_rewind removed. A failure is only logged, because the agent creates missing
/// slots after the start.
pub async fn restore_slots(
    server: &ServerState,
    settings: &Arc<PostgresSettings>,
    own: PreservedSlots,
    source: &Upstream,
) {
    let value = |name: &str| settings.parameters.get(name).map(String::as_str);
    let data_dir = settings.data_dir.clone();
    // Without a label pg_rewind had nothing to do, and has left the slots alone.
    let Some(redo) = run_blocking(move || redo_start(&data_dir)).await.flatten() else { return };
    let limited = |(name, state)| Some((name, limit_position(state, redo.lsn)?));
    let mut files: SlotFiles = own.physical.into_iter().filter_map(limited).collect();
    // Without this level PostgreSQL does not start with a logical slot.
    if !own.logical.is_empty() && !source.remote && value("wal_level") == Some("logical") {
        match slot_files_after_rewind(server, source, &own.logical).await {
            Ok(logical) => files.extend(logical),
            Err(why) => {
                tracing::info!("logical slots after pg_rewind: {why}")
            }
        }
    }
    // PostgreSQL does not start with more slots than configured.
    let most = value("max_replication_slots").and_then(|text| text.parse().ok());
    if files.len() > most.unwrap_or(DEFAULT_MAX_SLOTS) {
        return;
    }
    let data_dir = settings.data_dir.clone();
    let written = run_blocking(move || write_missing(&data_dir, &files)).await;
    match written {
        Some(Ok(names)) if !names.is_empty() => tracing::info!(
            "pg_rewind removed the replication slots; created again: {}",
            names.join(", ")
        ),
        Some(Err(why)) => {
            tracing::warn!("replication slots after pg_rewind: {why}");
        }
        Some(Ok(_)) | None => {}
    }
}

pub async fn read_own_slots(settings: &PostgresSettings) -> PreservedSlots {
    let data_dir = settings.data_dir.clone();
    run_blocking(move || PreservedSlots::read(&data_dir)).await.unwrap_or_default()
}

/// Writes the slots that do not exist, and returns their names.
fn write_missing(data_dir: &Path, files: &SlotFiles) -> std::io::Result<Vec<String>> {
    let mut written = Vec::new();
    for (name, state) in files {
        if !data_dir.join("pg_replslot").join(name).exists() {
            write_slot(data_dir, name, state)?;
            written.push(name.clone());
        }
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(database: u32) -> Vec<u8> {
        let mut state = vec![0; 184];
        state[..4].copy_from_slice(&FILE_MAGIC.to_ne_bytes());
        state[DATABASE_AT..DATABASE_AT + 4].copy_from_slice(&database.to_ne_bytes());
        state
    }

    /// The physical ones, unless pg_rewind had nothing to do.
    #[test]
    fn physical_slots_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let slots = dir.path().join("pg_replslot");
        let (physical, logical) = (state(0), state(5));
        for (name, content) in [
            ("node2", physical.as_slice()),
            ("node3", physical.as_slice()),
            ("cdc", logical.as_slice()),
            ("broken", b"?".as_slice()),
            ("half.tmp", physical.as_slice()),
        ] {
            std::fs::create_dir_all(slots.join(name)).unwrap();
            std::fs::write(slots.join(name).join("state"), content).unwrap();
        }
        let own = PreservedSlots::read(dir.path());
        assert_eq!(own.logical, ["cdc"]);
        assert_eq!(own.physical.keys().collect::<Vec<_>>(), ["node2", "node3"]);
        std::fs::remove_dir_all(slots.join("node2")).unwrap();
        assert_eq!(write_missing(dir.path(), &own.physical).unwrap(), ["node2"]);
        assert_eq!(std::fs::read(slots.join("node2/state")).unwrap(), physical);
    }

    #[test]
    fn a_slot_comes_back_on_the_common_history() {
        let slot_at = |position: u64| {
            let mut state = state(0);
            state[RESTART_LSN].copy_from_slice(&position.to_ne_bytes());
            let checksum = crc32c::crc32c(&state[8..]);
            state[CHECKSUM].copy_from_slice(&checksum.to_ne_bytes());
            state
        };
        for (before, after) in [(0, 0), (400, 400), (500, 500), (9_000, 500)] {
            assert_eq!(limit_position(slot_at(before), Lsn(500)), Some(slot_at(after)), "{before}");
        }
        assert_eq!(limit_position(state(0), Lsn(500)), None, "a wrong checksum");
        assert_eq!(limit_position(vec![0; 90], Lsn(500)), None, "too short");
    }

    #[test]
    fn a_server_without_slots_has_nothing_to_keep() {
        let dir = tempfile::tempdir().unwrap();
        let own = PreservedSlots::read(dir.path());
        assert!(own.physical.is_empty() && own.logical.is_empty());
    }
}
