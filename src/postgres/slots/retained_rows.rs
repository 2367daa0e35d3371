//! Dead rows that an idle physical slot keeps for a standby.
//!
//! A standby with `hot_standby_feedback` reports the oldest rows that its queries need, and the slot remembers
//! that after the standby has gone. VACUUM then removes nothing that died since. No SQL function changes it: a
//! copy of the slot has the same rows, and a new slot has lost the WAL from before the last checkpoint. So the
//! agent reports in place of the standby that no query runs there.

use crate::SlotManager;
use hathi_dcs::Deadline;
use hathi_model::slots::RowRelease;
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_server::sql::remote::literal_list;
use hathi_postgres_server::sql::replication_protocol::{FullXid, ReplicationConnection};
use std::collections::BTreeMap;

/// Time limit in milliseconds for all slots.
const LIMIT_MS: u64 = 10_000;
/// SQLSTATE `object_in_use`: the standby has come back.
const SLOT_IS_ACTIVE: &str = "55006";

impl SlotManager {
    /// Makes these slots keep no dead rows any more. Their positions stay.
    pub(crate) async fn release_rows(
        &self,
        slots: &BTreeMap<String, RowRelease>,
    ) -> Result<(), SqlError> {
        let by = Deadline::in_ms(LIMIT_MS);
        let settings = self.supervisor.reachable_settings();
        let session = Session::open(&settings.local_target(0), by).await?;
        let names: Vec<String> = slots.keys().cloned().collect();
        let rows = session.rows(&idle_slots_query(&names), by).await?;
        let target = settings.replication_target();
        let mut standby = ReplicationConnection::open(&target, by).await?;
        let flushed = standby.identify(by).await?.position;
        for row in rows {
            let text = |name: &str| row.try_get(name).ok().flatten();
            let Some((name, release)) = text("slot_name").and_then(|it| slots.get_key_value(it))
            else {
                continue;
            };
            let catalog = match release {
                RowRelease::All => None,
                RowRelease::AllButCatalog => {
                    let number = |name: &str| text(name).and_then(|text| text.parse().ok());
                    number("catalog_xmin")
                        .zip(number("next"))
                        .map(|(xid, next)| add_epoch(xid, next))
                }
            };
            match standby.report_needed_rows(name, catalog, flushed, by).await {
                Ok(()) => {
                    tracing::info!("the slot {name} has no reader and keeps no dead rows any more")
                }
                Err(why) if why.code() == Some(SLOT_IS_ACTIVE) => {}
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }
}

/// Selects the idle ones of these physical slots, and the number of the next transaction.
fn idle_slots_query(names: &[String]) -> String {
    format!(
        "SELECT slot_name, catalog_xmin, pg_snapshot_xmax(pg_current_snapshot()) AS next \
         FROM pg_get_replication_slots() \
         WHERE slot_type = 'physical' AND NOT active AND slot_name IN ({})",
        literal_list(names)
    )
}

/// Adds the epoch to a transaction number that is older than `next`.
fn add_epoch(xid: u64, next: FullXid) -> FullXid {
    let with_epoch = (next >> 32 << 32) | xid;
    if with_epoch > next { with_epoch.saturating_sub(1 << 32) } else { with_epoch }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PostgreSQL ignores the report of a transaction that lies in the future.
    #[test]
    fn the_epoch_is_that_of_the_past() {
        for (xid, next, expected) in [
            (700, 800, 700),
            (800, 800, 800),
            (700, (5 << 32) | 800, (5 << 32) | 700),
            (4_000_000_000, (5 << 32) | 800, (4 << 32) | 4_000_000_000),
        ] {
            assert_eq!(add_epoch(xid, next), expected, "{xid} before {next}");
        }
    }
}
