//! Logical replication slots: created on a primary, copied to a standby, and advanced there.
//! (PG-271 … PG-273)
//!
//! Creating a slot waits for all running transactions, and advancing one reads all WAL in between. So both
//! are done beside the cycles, by one worker that ends when its work or the server does.

use crate::replication::missing_wal;
use crate::replication::slot_safety::ComparedSlot;
use crate::replication::timeline_history::oldest_log;
use crate::server::{LocalPostgres, on_disk};
use crate::sql::monitoring::lost;
use futures::StreamExt;
use hathi_dcs::{Deadline, Lsn, Millis, State, boottime};
use hathi_model::effects::{PgError, StopMode, StopProgress, StopRequest, WalReceivers};
use hathi_model::slots::{RowRelease, SlotFiles, UnprovenSlots, UnsyncedSlots, WantedLogicalSlot};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, literal};
use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use tokio_postgres::SimpleQueryRow;

const OPERATION: &str = "logical slots";
/// Time limit in milliseconds for one slot of the worker. What is not done by then is started again.
const SLOT_LIMIT_MS: u64 = 600_000;
/// Time limit in milliseconds for the start after a copy. A longer start continues, but is not waited for.
const START_LIMIT_MS: u64 = 60_000;
/// Shortest and longest pause in milliseconds between two attempts to create a slot that cannot be created.
/// (PG-547)
const FIRST_PAUSE_MS: u64 = 5_000;
const LONGEST_PAUSE_MS: u64 = 600_000;
/// Interval in milliseconds at which the log repeats the same error, and the number of errors that are
/// remembered.
const LOG_REPEAT_MS: u64 = 3_600_000;
const MAX_LOGGED_ERRORS: usize = 64;
/// Time limit in milliseconds for a query to another member.
const QUERY_LIMIT_MS: u64 = 10_000;

/// Asks whether the standbys copy failover slots; null before PostgreSQL 17.
const SYNCHRONIZES_QUERY: &str = "SELECT current_setting('sync_replication_slots', true)";

/// State that is kept between the calls.
#[derive(Debug, Default)]
pub(crate) struct LogicalSlotState {
    worker: Option<tokio::task::JoinHandle<()>>,
    /// Logged errors with their times, so that each is logged once.
    said: Vec<(String, Millis)>,
    /// Slots that could not be created, by name.
    failed: BTreeMap<String, FailedSlot>,
    /// What is known of the slots of this standby, by name. (PG-274)
    pub(super) compared: BTreeMap<String, ComparedSlot>,
}

/// True if the same attempt will fail again. A missing free slot, or a server that starts or stops, is
/// temporary.
fn is_lasting(code: &str) -> bool {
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
    /// Physical slots that stop keeping dead rows. (PG-457)
    ReleaseRows(BTreeMap<String, RowRelease>),
    /// Logical slots to compare with those of the leader. (PG-274)
    Unproven(UnprovenSlots),
    /// Slots to drop as soon as the leader has them. (PG-395)
    Unsynced(UnsyncedSlots),
    /// Failover slots of the leader that this standby copies at once. (PG-572)
    CopyFailoverSlots,
}

impl LocalPostgres {
    /// Makes the worker create missing slots on a primary, and advance those of a standby. Returns at once.
    /// While the worker is busy with an earlier plan, this one is ignored; the next cycle brings it again.
    pub(crate) fn work_on_logical(&self, todo: Vec<SlotWork>) {
        let mut logical = self.logical.lock();
        if todo.is_empty() || logical.worker.as_ref().is_some_and(|work| !work.is_finished()) {
            return;
        }
        let postgres = self.clone();
        logical.worker = Some(tokio::spawn(async move {
            for todo in todo {
                let done = match &todo {
                    SlotWork::Slot { name, wanted } => postgres.work_on(name, wanted).await,
                    SlotWork::ReleaseRows(slots) => postgres.release_rows(slots).await,
                    SlotWork::Unproven(slots) => postgres.compare_with_leader(slots).await,
                    SlotWork::Unsynced(unsynced) => postgres.drop_unsynced(unsynced).await,
                    SlotWork::CopyFailoverSlots => postgres.copy_failover_slots().await,
                };
                if let Err(why) = done {
                    postgres.say_once(why);
                }
            }
        }));
    }

    async fn work_on(&self, name: &str, wanted: &WantedLogicalSlot) -> Result<(), String> {
        let now = boottime();
        let known = self.logical.lock().failed.get(name).cloned();
        let known = known.filter(|failed| failed.wanted == *wanted);
        if known.as_ref().is_some_and(|failed| !failed.is_due(now)) {
            return Ok(());
        }
        let since = known.map_or(now, |failed| failed.since);
        let why = |why: SqlError| {
            if wanted.position.is_none() && why.code().is_some_and(is_lasting) {
                let failed = FailedSlot { wanted: wanted.clone(), since, last: now };
                self.logical.lock().failed.insert(name.to_owned(), failed);
            }
            format!("slot {name}: {why}")
        };
        let by = Deadline::in_ms(SLOT_LIMIT_MS);
        let target = ConnectTarget {
            dbname: wanted.database.clone(),
            ..self.reachable_settings().local_target(0)
        };
        let session = Session::open(&target, by.earlier(Deadline::in_ms(3_000))).await;
        let session = session.map_err(why)?;
        let slot = literal(name);
        let Some(to) = wanted.position else {
            let plugin = literal(&wanted.plugin);
            let row = session.row(SYNCHRONIZES_QUERY, by).await.map_err(why)?;
            let synchronizes = row.try_get(0).ok().flatten() == Some("on");
            // PostgreSQL then copies the slot to the standbys, and no agent has to restart one. (PG-458)
            let failover = if wanted.failover && synchronizes { ", failover => true" } else { "" };
            let sql =
                format!("SELECT pg_create_logical_replication_slot({slot}, {plugin}{failover})");
            return session.run(&sql, by).await.map_err(why);
        };
        let sql = format!("SELECT pg_replication_slot_advance({slot}, '{to}')");
        let Err(trouble) = session.run(&sql, by).await else { return Ok(()) };
        // The WAL that the slot needs is missing, or the slot is unusable: it needs a new copy. (PG-273)
        if matches!(trouble.code(), Some("58P01" | "55000")) {
            let dropped =
                session.run(&format!("SELECT pg_drop_replication_slot({slot})"), by).await;
            dropped.map_err(why)?;
        }
        Err(why(trouble))
    }

    /// Forgets failed slots, because another server may be able to create them.
    pub(crate) fn try_slots_again(&self) {
        self.logical.lock().failed.clear();
    }

    pub(crate) fn say_once(&self, trouble: String) {
        let mut logical = self.logical.lock();
        let now = boottime();
        logical.said.retain(|(_, at)| now.since(*at) < LOG_REPEAT_MS);
        if logical.said.iter().all(|(said, _)| *said != trouble) {
            tracing::warn!(target: "hathi::postgres", "{trouble}");
            logical.said.truncate(MAX_LOGGED_ERRORS - 1);
            logical.said.insert(0, (trouble, now));
        }
    }

    /// Reads the files of these slots from `source`, or returns why a copy would not help. (PG-272)
    pub(crate) async fn slots_to_copy(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        self.cancel.check()?;
        let found = self.usable_slots(source, names).await;
        found.map_err(|why| {
            let why = format!("not copied from {}: {why}", source.name);
            self.say_once(format!("{OPERATION} {}: {why}", names.join(", ")));
            Self::failed(OPERATION, why)
        })
    }

    /// Reads the usable ones of these slots from `source`, whose WAL this stopped server has just got.
    /// (PG-573)
    pub(super) async fn slot_files_after_rewind(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, String> {
        let mut files = SlotFiles::new();
        for row in self.ask_member(source, &slot_files_query(names)).await? {
            let text = |name: &str| row.try_get(name).ok().flatten();
            let is_usable = text("lost") != Some("t") && text("restart_lsn").is_some();
            if let (true, Some(name), Some(state)) =
                (is_usable, text("slot_name"), text("state").and_then(bytes_of))
            {
                files.insert(name.to_owned(), state);
            }
        }
        Ok(files)
    }

    /// Returns the files of the slots that work on this standby. WAL that they need and that is not here is
    /// copied, too. (PG-575)
    async fn usable_slots(&self, source: &Upstream, names: &[String]) -> Result<SlotFiles, String> {
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        let there = self.session_at(source, by).await?;
        let rows = there.rows(&slot_files_query(names), by).await;
        let rows = rows.map_err(|why| format!("{}: {why}", source.name))?;
        let here = Session::open(&self.reachable_settings().local_target(0), by).await;
        let here = here.map_err(|why| why.to_string())?;
        let oldest = oldest_log(&here, by).await;
        let known = here.rows("SELECT slot_name FROM pg_get_replication_slots()", by).await;
        let known = known.map_err(|why| why.to_string())?;
        let is_here =
            |name: &str| known.iter().any(|row| row.try_get(0).ok().flatten() == Some(name));
        let (mut files, mut refused) = (SlotFiles::new(), Vec::new());
        // Slots with a position before the WAL that is here.
        let mut older = Vec::new();
        for row in &rows {
            let text = |name: &str| row.try_get(name).ok().flatten();
            let Some(name) = text("slot_name") else { continue };
            let needs = text("restart_lsn").and_then(Lsn::parse);
            match (text("lost"), needs, text("state").and_then(bytes_of)) {
                (Some("t"), _, _) | (_, None, _) => refused.push(format!("{name} is lost there")),
                (_, _, None) => refused.push(format!("{name} cannot be read")),
                (_, Some(needs), Some(state)) => match oldest {
                    Some(oldest) if needs < oldest => older.push((name.to_owned(), needs, state)),
                    _ => {
                        files.insert(name.to_owned(), state);
                    }
                },
            }
        }
        if let Some(needed) = older.iter().map(|slot| slot.1).min() {
            // The restart would remove WAL that no slot keeps yet: what it can remove is removed now, and copied.
            let _ = self.run_checkpoint(Deadline::in_ms(START_LIMIT_MS)).await;
            let oldest = oldest_log(&here, Deadline::in_ms(QUERY_LIMIT_MS)).await;
            let oldest = oldest.ok_or("the WAL here cannot be listed")?;
            let data_dir = self.settings().data_dir.clone();
            let copied = missing_wal::copy(&there, &data_dir, needed, oldest).await;
            // Without its leader this standby may have to take over, and must not restart now.
            let leads = there.run("SELECT 1", Deadline::in_ms(QUERY_LIMIT_MS)).await;
            leads.map_err(|why| format!("{}: {why}", source.name))?;
            for (name, needs, state) in older {
                match &copied {
                    // The slot here was lost because this WAL is missing, and another copy would be lost, too.
                    Err(why) if is_here(&name) => refused.push(format!(
                        "the WAL that {name} needs, from {needs} on, is gone here, and was not copied: {why}"
                    )),
                    // The consumer may have moved on by the time the slot is needed.
                    Ok(()) | Err(_) => {
                        files.insert(name, state);
                    }
                }
            }
        }
        match (files.is_empty(), refused.is_empty()) {
            (false, _) => Ok(files),
            (true, false) => Err(refused.join("; ")),
            (true, true) => Err("it has none of them".to_owned()),
        }
    }

    /// Restarts the server with copies of these slots. A failed copy does not prevent the start, because a
    /// standby that stays down is worse. (PG-272)
    pub(crate) async fn restart_with_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        self.cancel.check()?;
        let settings = self.settings();
        let recovery = match self.recovery() {
            Some(recovery) => recovery,
            None => self.recovery_on_disk(&settings),
        };
        let names: Vec<&str> = files.keys().map(String::as_str).collect();
        let names = names.join(", ");
        tracing::info!(
            target: "hathi::postgres",
            "PG-272: PostgreSQL restarts, to have the logical slots of the leader: {names}"
        );
        let _busy = self.busy();
        self.enter(State::Restarting);
        self.callbacks.expect_restart();
        let immediate_at = Some(boottime().plus(START_LIMIT_MS));
        let how = StopRequest {
            mode: StopMode::Fast,
            checkpoint: true,
            prepared: false,
            immediate_at,
            wait_for: WalReceivers::None,
        };
        let mut steps = self.stop_server(how);
        while let Some(step) = steps.next().await {
            if let StopProgress::Failed(why) = step {
                return Err(Self::failed(OPERATION, why));
            }
        }
        self.logical.lock().compared.retain(|name, _| !files.contains_key(name));
        let (data_dir, files) = (settings.data_dir.clone(), files.clone());
        let written = on_disk(move || {
            missing_wal::take_in(&data_dir).map_err(|why| format!("their WAL: {why}"))?;
            files.iter().try_for_each(|(name, state)| {
                write_slot(&data_dir, name, state).map_err(|why| format!("{name}: {why}"))
            })
        });
        if let Some(Err(why)) = written.await {
            self.say_once(format!("{OPERATION} {names} could not be written: {why}"));
        }
        let by = Deadline::in_ms(START_LIMIT_MS);
        if let Err(why) = self.start_with(recovery, State::Restarting, by).await {
            self.say_once(format!("the start with {OPERATION} {names}: {why}"));
        }
        Ok(())
    }

    /// Queries the PostgreSQL of another member.
    async fn ask_member(
        &self,
        member: &Upstream,
        sql: &str,
    ) -> Result<Vec<SimpleQueryRow>, String> {
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        let session = self.session_at(member, by).await?;
        session.rows(sql, by).await.map_err(|why| format!("{}: {why}", member.name))
    }

    /// Opens a session at another member, with the login that may read its files.
    pub(super) async fn session_at(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Session, String> {
        let address = ServerAddress::from_url(&member.conn_url)
            .ok_or_else(|| format!("{} has no usable address", member.name))?;
        let session = self.session_to(&address, by).await;
        session.map_err(|why| format!("{}: {why}", member.name))
    }

    /// Opens a session at another PostgreSQL, with the login that may read the files of members.
    pub(super) async fn session_to(
        &self,
        address: &ServerAddress,
        by: Deadline,
    ) -> Result<Session, String> {
        let mut trouble = "it has no host".to_owned();
        for target in ConnectTarget::remote(address, self.settings().rewind_login(), 5_000) {
            match Session::open(&target, by).await {
                Ok(session) => return Ok(session),
                Err(why) => trouble = why.to_string(),
            }
        }
        Err(trouble)
    }
}

/// Selects these logical slots with their files. The files are read from the source's disk, so they are never
/// newer than what the consumers confirmed. PostgreSQL copies failover slots itself.
fn slot_files_query(names: &[String]) -> String {
    format!(
        "SELECT slot_name, restart_lsn, {} AS lost, \
         encode(pg_read_binary_file('pg_replslot/' || slot_name || '/state'), 'hex') AS state \
         FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
         WHERE slot_type = 'logical' AND NOT temporary AND j ->> 'failover' IS DISTINCT FROM 'true' \
         AND slot_name IN ({})",
        lost!(),
        list(names)
    )
}

pub(super) fn list(names: &[String]) -> String {
    names.iter().map(|name| literal(name)).collect::<Vec<_>>().join(", ")
}

pub(super) fn bytes_of(hex: &str) -> Option<Vec<u8>> {
    let digit = |at: usize| hex.as_bytes().get(at).and_then(|byte| char::from(*byte).to_digit(16));
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::try_from(digit(at)? << 4 | digit(at + 1)?).ok())
        .collect()
}

/// Writes the whole slot or nothing, also in a crash: PostgreSQL removes directories whose names end in
/// `.tmp`.
pub(super) fn write_slot(data_dir: &Path, name: &str, state: &[u8]) -> std::io::Result<()> {
    let slots = data_dir.join("pg_replslot");
    let (temporary, place) = (slots.join(format!("{name}.tmp")), slots.join(name));
    for old in [&temporary, &place] {
        match std::fs::remove_dir_all(old) {
            Ok(()) => {}
            Err(why) if why.kind() == std::io::ErrorKind::NotFound => {}
            Err(why) => return Err(why),
        }
    }
    let mode = std::fs::metadata(&slots)?.permissions().mode() & 0o777;
    std::fs::DirBuilder::new().mode(mode).create(&temporary)?;
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(mode))?;
    crate::data_dir::atomic_files::replace(&temporary.join("state"), state, mode & 0o666)?;
    std::fs::rename(&temporary, &place)?;
    std::fs::File::open(&slots)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-547: the pauses grow while a slot cannot be created.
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

    #[test]
    fn hex_is_read_whole_or_not_at_all() {
        assert_eq!(bytes_of("00ff7A"), Some(vec![0, 255, 122]));
        assert_eq!(bytes_of(""), Some(Vec::new()));
        for wrong in ["0", "0g", "ä"] {
            assert_eq!(bytes_of(wrong), None, "{wrong}");
        }
    }

    /// Proves PG-272 (the files): an old slot is replaced, and the modes are those of the directory.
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
