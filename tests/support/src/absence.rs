//! Lets a primary remove the WAL that absent members need.

use crate::{Cluster, sql};

/// Writes WAL until the primary has none left from before this call.
pub async fn remove_wal(cluster: &Cluster, primary: usize) {
    let place = cluster.nodes[primary].pg();
    let current = "SELECT substr(pg_walfile_name(pg_current_wal_lsn() + 1), 9)";
    let current = cluster.wait("the primary's position", || sql::value(place, current)).await;
    let is_gone = format!(
        "SELECT min(substr(name, 9)) > '{current}' FROM pg_ls_waldir() WHERE length(name) = 24"
    );
    let advance = "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) \
                   FROM pg_replication_slots WHERE NOT active AND restart_lsn IS NOT NULL";
    let switch =
        "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal() FROM generate_series(1, 6)";
    cluster
        .wait("the WAL is removed", || async {
            match sql::query(place, &format!("{switch}; {advance}; CHECKPOINT; {is_gone}"))
                .await?
                .pop()
            {
                Some(row) if row == [Some("t".to_owned())] => Ok(()),
                _ => Err(format!("segment {current} is still there")),
            }
        })
        .await;
}
