//! Reads the slots, the subscriptions and the other receivers of WAL for a restore or an upgrade, and ends the
//! replication of data that have gone back in time.

use crate::assembly::LocalPostgres;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::operation::replication::{
    Archiving, Baseline, ReplicationReport, ReportedSlot, Subscription, WalReceiver,
};
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_server::sql::monitoring::{is_left_to_postgresql, lost};
use hathi_postgres_slots::failover_slots::{SNAPSHOT_QUERY, synchronize};
use hathi_postgres_slots::preserved_slots::is_physical;
use std::io;
use std::path::Path;
use tokio_postgres::SimpleQueryRow;

/// The sender of a logical slot has a database.
const RECEIVERS_QUERY: &str = "SELECT r.application_name, host(r.client_addr), \
     (SELECT min(slot_name::text) FROM pg_replication_slots WHERE active_pid = r.pid AND NOT temporary) \
     FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid) WHERE a.datid IS NULL \
     AND r.state IN ('catchup', 'streaming') AND r.application_name <> 'pg_basebackup' ORDER BY r.backend_start";
/// All databases share this catalog.
const SUBSCRIPTIONS_QUERY: &str = "SELECT subname, datname, subenabled FROM pg_subscription s \
     JOIN pg_database d ON d.oid = subdbid WHERE NOT pg_is_in_recovery() ORDER BY 2, 1";
/// The statistics outlast a restart, and may be those of other data.
const ARCHIVING_QUERY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN NULL \
     WHEN current_setting('archive_mode') = 'off' \
     OR concat(current_setting('archive_command'), current_setting('archive_library', true)) = '' THEN 'off' \
     WHEN last_failed_time > greatest(last_archived_time, pg_postmaster_start_time()) THEN 'failing' \
     WHEN last_archived_time > pg_postmaster_start_time() \
     AND last_archived_wal ~ ('^' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '[0-9A-F]{16}') THEN 'working' \
     ELSE 'unproven' END FROM pg_stat_archiver";
/// Writes a commit, without which an idle server would not end its segment. Has no row if a file was offered to the
/// archiver a moment ago: an archive that fails gets few segments more.
const COMMIT_QUERY: &str = "SELECT txid_current() WHERE NOT EXISTS (SELECT FROM pg_ls_archive_statusdir() \
     WHERE name ~ '^[0-9A-F]{24}[.]ready$' AND modification > now() - interval '15 s')";

impl LocalPostgres {
    /// Reads the running server. The report also has the slots and the connections of the members.
    ///
    /// `awaited`: a command waits until the cluster is as safe as this again. The server then does at once what it
    /// would do by its timers.
    pub async fn report_replication(
        &self,
        awaited: Option<&Baseline>,
        by: Deadline,
    ) -> ReplicationReport {
        let reported = async {
            let session = self.supervisor.connect(0, by).await?;
            let report = read_report(&session, self.server.settings().copied_slots(), by).await?;
            if let Some(before) = awaited
                && let Err(why) = hasten(&session, &report, before, by).await
            {
                tracing::debug!("the slots or the archive take their time: {why}");
            }
            Ok::<_, SqlError>(report)
        };
        reported.await.unwrap_or_else(|why| ReplicationReport {
            failure: Some(why.to_string()),
            ..ReplicationReport::default()
        })
    }

    /// Drops the logical slots of the stopped server. Their consumers have read a history that is discarded, and would
    /// skip as much of the new one.
    ///
    /// # Errors
    /// The disk refuses. The call can be repeated.
    pub async fn discard_logical_slots(&self) -> Result<(), PgError> {
        self.data_dir.change("dropping the logical slots", discard_logical_slots).await
    }
}

/// Renames each slot as PostgreSQL does first when it drops one. The next start removes such directories.
fn discard_logical_slots(data_dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(data_dir.join("pg_replslot"))? {
        let slot = entry?.path();
        if slot.extension().is_none()
            && slot.is_dir()
            && is_physical(&std::fs::read(slot.join("state"))?) == Some(false)
        {
            std::fs::rename(&slot, slot.with_extension("tmp"))?;
            hathi_disk::sync_parent(&slot)?;
        }
    }
    Ok(())
}

fn text(row: &SimpleQueryRow, index: usize) -> Option<String> {
    row.try_get(index).ok().flatten().filter(|text| !text.is_empty()).map(str::to_owned)
}

fn is_true(row: &SimpleQueryRow, index: usize) -> bool {
    text(row, index).as_deref() == Some("t")
}

/// `pg_conflict_detection` belongs to PostgreSQL 19 itself, and has no reader. A logical slot without a position does
/// not outlast a stop, so no command may wait for it.
fn slots_query(copied: &[String]) -> String {
    format!(
        "SELECT slot_name, s.database, {}, {}, (SELECT concat_ws(' at ', nullif(application_name, ''), host(client_addr)) \
         FROM pg_stat_replication WHERE pid = active_pid), plugin \
         FROM pg_replication_slots s CROSS JOIN LATERAL to_jsonb(s) j \
         WHERE NOT temporary AND slot_name <> 'pg_conflict_detection' \
         AND (slot_type = 'physical' OR confirmed_flush_lsn IS NOT NULL) ORDER BY 1",
        is_left_to_postgresql(copied),
        lost!()
    )
}

async fn read_report(
    session: &Session,
    copied: &[String],
    by: Deadline,
) -> Result<ReplicationReport, SqlError> {
    let mut report = ReplicationReport::default();
    for row in session.rows(&slots_query(copied), by).await? {
        report.slots.push(ReportedSlot {
            name: text(&row, 0).unwrap_or_default(),
            database: text(&row, 1),
            is_failover: is_true(&row, 2),
            is_lost: is_true(&row, 3),
            reader: text(&row, 4),
            plugin: text(&row, 5),
        });
    }
    for row in session.rows(RECEIVERS_QUERY, by).await? {
        report.receivers.push(WalReceiver {
            name: text(&row, 0).unwrap_or_default(),
            address: text(&row, 1),
            slot: text(&row, 2),
        });
    }
    for row in session.rows(SUBSCRIPTIONS_QUERY, by).await? {
        report.subscriptions.push(Subscription {
            name: text(&row, 0).unwrap_or_default(),
            database: text(&row, 1).unwrap_or_default(),
            is_enabled: is_true(&row, 2),
        });
    }
    let row = session.row(ARCHIVING_QUERY, by).await?;
    report.archiving = text(&row, 0).map(|word| match word.as_str() {
        "off" => Archiving::Off,
        "failing" => Archiving::Failing,
        "working" => Archiving::Working,
        _ => Archiving::Unproven,
    });
    Ok(report)
}

/// Has a primary end a segment for the archive, and both ends take the next step with the failover slots.
async fn hasten(
    session: &Session,
    report: &ReplicationReport,
    before: &Baseline,
    by: Deadline,
) -> Result<(), SqlError> {
    let are_failover_slots_here: Vec<bool> = before
        .reports
        .values()
        .flat_map(|it| &it.slots)
        .filter(|slot| slot.is_failover)
        .map(|slot| report.has_slot(&slot.name))
        .collect();
    let Some(archiving) = report.archiving else {
        let lacks_slot = are_failover_slots_here.contains(&false);
        return if lacks_slot { synchronize(session, by).await } else { Ok(()) };
    };
    if matches!(archiving, Archiving::Unproven | Archiving::Failing)
        && !session.rows(COMMIT_QUERY, by).await?.is_empty()
    {
        session.run("SELECT pg_switch_wal()", by).await?;
    }
    if are_failover_slots_here.contains(&true) {
        session.run(SNAPSHOT_QUERY, by).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logical_slots_are_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let slots = dir.path().join("pg_replslot");
        for (name, database) in [("cdc", 5_u32), ("standby", 0)] {
            let state = [&0x0105_1CA1_u32.to_ne_bytes()[..], &[0; 76], &database.to_ne_bytes()];
            std::fs::create_dir_all(slots.join(name)).unwrap();
            std::fs::write(slots.join(name).join("state"), state.concat()).unwrap();
        }
        for _ in 0..2 {
            discard_logical_slots(dir.path()).unwrap();
            let exists = ["cdc", "cdc.tmp", "standby"].map(|name| slots.join(name).exists());
            assert_eq!(exists, [false, true, true]);
        }
    }
}
