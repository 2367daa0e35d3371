//! Applies the HA core's plan for replication slots: physical ones here, logical ones through `logical_slots`.

pub mod conflict_slot;
pub mod failover_slots;
pub mod logical_slots;
pub mod missing_wal;
pub mod preserved_slots;
pub mod retained_rows;
pub mod slot_safety;

use crate::logical_slots::{LogicalSlotState, SlotWork};
use hathi_dcs::{Deadline, Lsn};
use hathi_model::effects::PgError;
use hathi_model::slots::SlotPlan;
use hathi_pgclient::session::{Session, SqlError, literal};
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::sql::monitoring::{expires, lost};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

const OPERATION: &str = "replication slots";

/// One row of `pg_get_replication_slots()`.
struct ServerSlot {
    logical: bool,
    active: bool,
    confirmed: Option<Lsn>,
    restart: Option<Lsn>,
    /// The reason for which PostgreSQL invalidated the slot, if it did.
    lost: Option<String>,
    expires: bool,
}

/// Creates, advances and drops the replication slots of the running server.
pub struct SlotManager {
    server: Arc<ServerState>,
    supervisor: Arc<Supervisor>,
    monitor: Arc<Monitor>,
    config_files: Arc<ConfigFiles>,
    logical: Mutex<LogicalSlotState>,
}

impl SlotManager {
    pub fn new(
        server: Arc<ServerState>,
        supervisor: Arc<Supervisor>,
        monitor: Arc<Monitor>,
        config_files: Arc<ConfigFiles>,
    ) -> Self {
        Self { server, supervisor, monitor, config_files, logical: Mutex::default() }
    }

    /// Creates, advances and drops slots. An error with one slot does not affect the others; the first one
    /// is returned.
    pub async fn apply_plan(
        self: &Arc<Self>,
        plan: &SlotPlan,
        by: Deadline,
    ) -> Result<(), PgError> {
        if plan.is_empty() {
            return Ok(());
        }
        let late = |why| PgError::failed(OPERATION, why);
        let mut session_guard = self.supervisor.session.lock(by).await.map_err(late)?;
        if session_guard.is_none() {
            let opened = self.monitor.open_session(by).await;
            *session_guard = Some(opened.map_err(|why| PgError::failed(OPERATION, why))?);
        }
        let mut todo = Vec::new();
        let mut plan = plan.clone();
        let (mut list_result, mut result) = (Ok(()), Ok(()));
        if let Some(session) = session_guard.as_ref() {
            if let Some(slots) = plan.synchronized.take() {
                list_result =
                    self.config_files.change_synchronized_slots(session, &slots, by).await;
            }
            if list_result.is_err() {
                // Consumers would wait for a dropped slot without end.
                plan.unwanted.clear();
            }
            result = apply_plan_now(session, &plan, &mut todo, by).await;
        }
        self.start_logical_worker(todo);
        list_result.and(result.map_err(|why| PgError::failed(OPERATION, why)))
    }
}

async fn apply_plan_now(
    session: &Session,
    plan: &SlotPlan,
    todo: &mut Vec<SlotWork>,
    by: Deadline,
) -> Result<(), SqlError> {
    let existing = read_slots(session, by).await?;
    // The rows are released first, because the other work may take long.
    let releases = plan.releases.clone();
    todo.extend((!releases.is_empty()).then_some(SlotWork::ReleaseRows(releases)));
    todo.extend(plan.to_convert.iter().cloned().map(SlotWork::Convert));
    let mut first_error = None;
    let mut defer_server_error = |result: Result<(), SqlError>| match result {
        Ok(()) => Ok(()),
        Err(why) if why.code().is_some() => {
            first_error.get_or_insert(why);
            Ok(())
        }
        // The connection is unusable.
        Err(why) => Err(why),
    };
    // The slots of one database share a session.
    let mut logical = Vec::from_iter(&plan.logical);
    logical.sort_by_key(|(_, wanted)| &wanted.database);
    for (name, wanted) in logical {
        let mut wanted = wanted.clone();
        match existing.get(name) {
            None if wanted.position.is_some() => continue,
            None => {}
            // A slot that is in use, or that is not logical, must not be moved.
            Some(slot) if slot.active || !slot.logical => continue,
            Some(slot) => match (&mut wanted.position, &slot.lost) {
                (None, None) => continue,
                (None, Some(why)) => {
                    tracing::warn!(
                        "the logical slot {name} was lost ({why}), and a new one will replace it; its consumer \
                         misses the changes after {}",
                        slot.confirmed.unwrap_or_default()
                    );
                    defer_server_error(session.run(&drop_slot_query(name), by).await)?;
                }
                (Some(to), _) if slot.confirmed < Some(*to) => {}
                (Some(to), _) if slot.expires => *to = slot.confirmed.unwrap_or(*to),
                (Some(_), _) => continue,
            },
        }
        todo.push(SlotWork::Slot { name: name.clone(), wanted });
    }
    todo.extend(plan.unproven.clone().map(SlotWork::Unproven));
    todo.extend(plan.unsynced.clone().map(SlotWork::Unsynced));
    todo.extend(plan.copies_failover_slots.then_some(SlotWork::CopyFailoverSlots));
    for (name, position) in &plan.physical {
        let sql = match existing.get(name) {
            None => create_slot_query(name),
            Some(slot) if slot.active => continue,
            Some(slot) => {
                if let Some(why) = slot.is_useless() {
                    tracing::info!("the slot {name} {why}: creating it again");
                    defer_server_error(session.run(&drop_slot_query(name), by).await)?;
                    create_slot_query(name)
                } else if let (Some(to), Some(restart)) = (position, slot.restart)
                    && (*to > restart || slot.expires)
                {
                    let to = restart.max(*to);
                    format!("SELECT pg_replication_slot_advance({}, '{to}')", literal(name))
                } else {
                    continue;
                }
            }
        };
        defer_server_error(session.run(&sql, by).await)?;
    }
    for name in &plan.unwanted {
        let Some(slot) = existing.get(name) else { continue };
        if slot.active {
            if !plan.outdated.contains(name) {
                continue;
            }
            defer_server_error(session.run(&disconnect_reader_query(name), by).await)?;
        }
        let dropped = session.run(&drop_slot_query(name), by).await;
        if dropped.is_ok() {
            tracing::info!("the slot {name} is no longer needed, and was dropped");
        }
        defer_server_error(dropped)?;
    }
    first_error.map_or(Ok(()), Err)
}

impl ServerSlot {
    /// Returns why the slot cannot serve a member as it is; `None` if it can.
    fn is_useless(&self) -> Option<String> {
        match &self.lost {
            Some(why) => Some(format!("was lost ({why})")),
            None if self.logical => Some("is a logical one".to_owned()),
            None if self.restart.is_none() => Some("reserves no WAL".to_owned()),
            None => None,
        }
    }
}

fn create_slot_query(name: &str) -> String {
    format!("SELECT pg_create_physical_replication_slot({}, true)", literal(name))
}

/// Ends the process that reads the slot, and gives it a moment to release the slot.
fn disconnect_reader_query(name: &str) -> String {
    format!(
        "SELECT pg_terminate_backend(active_pid), pg_sleep(0.1) FROM pg_get_replication_slots() \
         WHERE slot_name = {} AND active",
        literal(name)
    )
}

fn drop_slot_query(name: &str) -> String {
    format!("SELECT pg_drop_replication_slot({})", literal(name))
}

async fn read_slots(
    session: &Session,
    by: Deadline,
) -> Result<BTreeMap<String, ServerSlot>, SqlError> {
    const SLOTS: &str = concat!(
        "SELECT slot_name, slot_type, active, restart_lsn, confirmed_flush_lsn, ",
        expires!(),
        " AS expires, CASE WHEN ",
        lost!(),
        " THEN coalesce(j ->> 'invalidation_reason', 'wal_removed') END AS lost \
         FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j WHERE NOT temporary"
    );
    let mut existing = BTreeMap::new();
    for row in session.rows(SLOTS, by).await? {
        let text = |name: &str| row.try_get(name).ok().flatten();
        let Some(name) = text("slot_name") else { continue };
        let slot = ServerSlot {
            logical: text("slot_type") == Some("logical"),
            confirmed: text("confirmed_flush_lsn").and_then(Lsn::parse),
            active: text("active") == Some("t"),
            restart: text("restart_lsn").and_then(Lsn::parse),
            lost: text("lost").map(str::to_owned),
            expires: text("expires") == Some("t"),
        };
        existing.insert(name.to_owned(), slot);
    }
    Ok(existing)
}
