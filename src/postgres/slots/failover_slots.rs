//! Failover slots, which PostgreSQL 17 and later copy from the primary to the standbys themselves.
//!
//! PostgreSQL's own worker sleeps for up to 30 s between two copies, and for 10 s after an error. Its copy of a
//! slot is temporary until the consumer has passed the point where the copy began. A consumer on an idle
//! primary passes it only after the primary has written a snapshot. Where the time matters, the agent asks for
//! these steps.

use crate::SlotManager;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::problem::ProblemKind;
use hathi_model::slots::UnsyncedSlots;
use hathi_model::upstream::Upstream;
use hathi_pgclient::session::{Session, SqlError, literal};
use hathi_postgres_server::sql::monitoring::{is_left_to_postgresql, lost};
use hathi_postgres_server::sql::remote::{connect_to_member, literal_list};
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use tokio_postgres::SimpleQueryRow;

const OPERATION: &str = "failover slots";
/// Time limit in milliseconds for the work on this standby's slots.
const LIMIT_MS: u64 = 10_000;
/// Time limit in milliseconds for the snapshot of a primary.
const SNAPSHOT_LIMIT_MS: u64 = 500;

/// Selects the failover slots with which consumers can continue on this server. A copy that is still
/// temporary would not survive a promotion.
const READY_SLOTS_QUERY: &str = concat!(
    "SELECT slot_name FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
     WHERE NOT temporary AND j ->> 'failover' = 'true' AND confirmed_flush_lsn IS NOT NULL \
     AND (NOT pg_is_in_recovery() OR j ->> 'synced' = 'true') AND ",
    lost!(),
    " IS NOT TRUE"
);
/// Copies the slots at once. Fails if PostgreSQL's worker runs. Does nothing on a server that does not stream:
/// it may be promoted at this moment, and the promotion would wait. Without `sync_replication_slots` a copy would
/// never move again, and would keep WAL without end.
const SYNCHRONIZE_QUERY: &str = "SELECT pg_sync_replication_slots() FROM pg_stat_get_wal_receiver() \
     WHERE status = 'streaming' AND current_setting('sync_replication_slots') = 'on'";
/// Wakes PostgreSQL's worker, as every reload does.
const WAKE_WORKER_QUERY: &str = "SELECT pg_reload_conf()";
pub const SNAPSHOT_QUERY: &str = "SELECT pg_log_standby_snapshot() WHERE NOT pg_is_in_recovery()";

impl SlotManager {
    /// Returns the logical slots of `member` that are ready. Before, a primary here writes a snapshot for its failover
    /// slots.
    pub async fn ready_failover_slots(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Vec<String>, PgError> {
        // A former primary that stops after a switchover refuses, and has nothing to write any more.
        let soon = by.earlier(Deadline::in_ms(SNAPSHOT_LIMIT_MS));
        if let Ok(here) = self.supervisor.connect(0, soon).await
            // Servers before PostgreSQL 16 lack the function.
            && here.rows(READY_SLOTS_QUERY, soon).await.is_ok_and(|rows| !rows.is_empty())
            && let Err(why) = here.run(SNAPSHOT_QUERY, soon).await
        {
            tracing::debug!("{OPERATION}: {why}");
        }
        let there = connect_to_member(&self.server, member, by)
            .await
            .map_err(|why| PgError::failed(OPERATION, why))?;
        let query = ready_logical_slots_query(self.server.settings().copied_slots());
        let rows = there.rows(&query, by).await;
        Ok(names(&rows.map_err(|why| PgError::failed(OPERATION, why))?))
    }

    /// Copies the leader's failover slots to this standby.
    pub(crate) async fn copy_failover_slots(&self) -> Result<(), String> {
        let by = Deadline::in_ms(LIMIT_MS);
        let copied = async { synchronize(&self.supervisor.connect(0, by).await?, by).await };
        copied.await.map_err(|why| format!("{OPERATION}: {why}"))
    }

    /// Gives a consumer's slot the option `failover`. PostgreSQL changes only an idle slot, so a consumer that streams
    /// from it is disconnected.
    pub(crate) async fn convert_slot(&self, name: &str) -> Result<(), String> {
        // Another attempt would disconnect the consumer again, or leave another command waiting.
        if self.logical.lock().unconverted.contains(name) {
            return Ok(());
        }
        let by = Deadline::in_ms(LIMIT_MS);
        let in_words = |why: SqlError| format!("the option failover of the slot {name}: {why}");
        let target = self.supervisor.reachable_settings().replication_target();
        let mut link = ReplicationConnection::open(&target, by).await.map_err(in_words)?;
        let session = self.supervisor.connect(0, by).await.map_err(in_words)?;
        self.logical.lock().unconverted.insert(name.to_owned());
        // The command's own process also holds the slot for a moment, but does not stream.
        let disconnect = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_get_replication_slots() JOIN pg_stat_get_wal_senders() \
             ON pid = active_pid WHERE slot_name = {} AND state IN ('catchup', 'streaming')",
            literal(name)
        );
        let both = tokio::try_join!(link.enable_failover(name, by), session.run(&disconnect, by));
        both.map_err(in_words)?;
        self.logical.lock().unconverted.remove(name);
        tracing::info!(
            "the slot {name} has the option failover now, so that its consumer cannot get ahead of the standbys"
        );
        Ok(())
    }

    /// Drops failover slots that were not synchronized from the leader, if the leader has slots of the same
    /// names. Otherwise PostgreSQL would not copy those. A slot that the leader does not have is the only
    /// one of its name, and stays.
    pub(crate) async fn drop_unsynced(&self, unsynced: &UnsyncedSlots) -> Result<(), String> {
        let by = Deadline::in_ms(LIMIT_MS);
        let leader = &unsynced.leader;
        let session = connect_to_member(&self.server, leader, by).await?;
        let in_words = |why: SqlError| format!("{OPERATION} of {}: {why}", leader.name);
        let recovering = session.row("SELECT pg_is_in_recovery()", by).await.map_err(in_words)?;
        if recovering.try_get(0).ok().flatten() != Some("f") {
            return Ok(()); // It is being promoted.
        }
        let query =
            format!("{READY_SLOTS_QUERY} AND slot_name IN ({})", literal_list(&unsynced.names));
        let there = names(&session.rows(&query, by).await.map_err(in_words)?);
        let only_here = unsynced.names.iter().filter(|name| !there.contains(name));
        let only_here: Vec<&str> = only_here.map(String::as_str).collect();
        if only_here.is_empty() {
            self.server.forget_failure(ProblemKind::Slot);
        } else {
            let what = format!(
                "failover slots that keep WAL here, and that no consumer can use because {} lacks them: {}",
                leader.name,
                only_here.join(", ")
            );
            self.server.record_failure(ProblemKind::Slot, what);
        }
        let here =
            self.supervisor.connect(0, by).await.map_err(|why| format!("{OPERATION}: {why}"))?;
        let mut dropped = Vec::new();
        for name in there {
            let rows = here.rows(&drop_unsynced_query(&name), by).await;
            let rows = rows.map_err(|why| format!("failover slot {name}: {why}"))?;
            if !rows.is_empty() {
                dropped.push(name);
            }
        }
        if dropped.is_empty() {
            return Ok(());
        }
        tracing::info!(
            "dropped the failover slots {} of this server's time as a primary, so that PostgreSQL copies \
             those of {}",
            dropped.join(", "),
            leader.name
        );
        // Until the slots are copied, their consumers could not continue here.
        synchronize(&here, by).await.map_err(|why| format!("{OPERATION}: {why}"))
    }
}

/// Selects the slots of [`READY_SLOTS_QUERY`], and the usable logical slots that PostgreSQL does not copy.
fn ready_logical_slots_query(copied: &[String]) -> String {
    format!(
        "SELECT slot_name FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
         WHERE NOT temporary AND confirmed_flush_lsn IS NOT NULL \
         AND (NOT {} OR NOT pg_is_in_recovery() OR j ->> 'synced' = 'true') AND {} IS NOT TRUE",
        is_left_to_postgresql(copied),
        lost!()
    )
}

/// Drops the slot if it is still idle and unsynchronized. Only a standby that streams has the leader's history
/// and will get the leader's slot: this server may have been promoted since, or wait for pg_rewind.
fn drop_unsynced_query(name: &str) -> String {
    format!(
        "SELECT pg_drop_replication_slot(slot_name) \
         FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
         WHERE slot_name = {} AND NOT active AND j ->> 'failover' = 'true' AND j ->> 'synced' = 'false' \
         AND pg_is_in_recovery() AND EXISTS (SELECT FROM pg_stat_get_wal_receiver() WHERE status = 'streaming')",
        literal(name)
    )
}

/// Has a standby copy the slots of its primary soon.
///
/// # Errors
/// The connection is unusable. If the server refuses, its own worker copies the slots later.
pub async fn synchronize(standby: &Session, by: Deadline) -> Result<(), SqlError> {
    // From 19 on the function waits for the consumers.
    standby.run("SET statement_timeout = '500ms'", by).await?;
    for query in [SYNCHRONIZE_QUERY, WAKE_WORKER_QUERY] {
        match standby.run(query, by).await {
            Ok(()) => return Ok(()),
            Err(why) if why.code().is_none() => return Err(why),
            Err(why) => tracing::debug!("{OPERATION}: {why}"),
        }
    }
    Ok(())
}

fn names(rows: &[SimpleQueryRow]) -> Vec<String> {
    rows.iter().filter_map(|row| row.try_get(0).ok().flatten()).map(str::to_owned).collect()
}
