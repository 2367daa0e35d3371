//! The slot with which a subscriber of PostgreSQL 19 keeps dead rows for `retain_dead_tuples`.
//!
//! PostgreSQL creates, advances and drops it on a primary, and lets no client drop it. On a standby nothing advances it, and
//! `hot_standby_feedback` would keep the leader from removing dead rows for ever.

use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_server::sql::monitoring::CONFLICT_SLOT;
use std::io::ErrorKind;
use std::path::Path;

/// Removes the slot from a stopped server. PostgreSQL creates it again after a promotion, if a subscription needs it.
pub async fn discard(data_dir: &Path) {
    let slot = data_dir.join("pg_replslot").join(CONFLICT_SLOT);
    // One step, so no crash leaves half a slot. The start removes directories whose names end in `.tmp`.
    match run_blocking(move || std::fs::rename(&slot, slot.with_extension("tmp"))).await {
        Some(Ok(())) => {
            tracing::info!("removed the slot {CONFLICT_SLOT} of this server's time as a primary")
        }
        Some(Err(why)) if why.kind() != ErrorKind::NotFound => tracing::warn!(
            "the slot {CONFLICT_SLOT} could not be removed, and holds up VACUUM on the leader: {why}"
        ),
        Some(Err(_)) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_conflict_slot_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let slots = dir.path().join("pg_replslot");
        for name in [CONFLICT_SLOT, "cdc"] {
            std::fs::create_dir_all(slots.join(name)).unwrap();
        }
        discard(dir.path()).await;
        let exists =
            ["cdc", CONFLICT_SLOT, "pg_conflict_detection.tmp"].map(|it| slots.join(it).exists());
        assert_eq!(exists, [true, false, true]);
    }
}
