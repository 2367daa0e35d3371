//! The replication slot through which pg_basebackup receives WAL.
//!
//! The leader keeps a permanent slot for each member. Without a reader it holds all WAL of a copy that takes hours,
//! and of every failed attempt. So the copy reads it. A slot that the leader has not made is never created here,
//! because no agent would drop it.

use hathi_dcs::Deadline;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, literal};
use hathi_postgres_server::sql::monitoring::lost;
use hathi_postgres_server::sql::remote::connect_to_address;
use hathi_postgres_server::sql::replication_protocol::ReplicationConnection;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_settings::PostgresSettings;
use std::time::Duration;

/// Time in milliseconds that the leader gets to create the slot of a new member, or to notice that its reader is gone.
const WAIT_MS: u64 = 1_000;
/// Time limit in milliseconds for everything.
const LIMIT_MS: u64 = 10_000;

/// What happens to the WAL that the slot holds already.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeldWal {
    /// The old data may still need it.
    Keep,
    Release,
}

/// Makes this member's slot on the primary usable, and returns the option for pg_basebackup. `None`: there is
/// no such slot, and pg_basebackup uses a temporary one.
pub(crate) async fn prepare_copy_slot(
    server: &ServerState,
    settings: &PostgresSettings,
    source: &ServerAddress,
    held_wal: HeldWal,
) -> Option<String> {
    let is_set_by_operator = settings.basebackup.iter().any(|(option, _)| {
        ["slot", "no-slot", "create-slot"].iter().any(|name| option.starts_with(name))
    });
    // The slots of a remote primary belong to another cluster.
    if !settings.use_slots || is_set_by_operator || settings.standby_cluster.is_some() {
        return None;
    }
    let (name, by) = (settings.name.slot_name(), Deadline::in_ms(LIMIT_MS));
    let session = connect_to_address(server, source, by).await.ok()?;
    let sql = format!(
        "SELECT (SELECT coalesce({}, false) OR restart_lsn IS NULL \
             FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j \
             WHERE slot_name = {} AND slot_type = 'physical' AND NOT active) WHERE NOT pg_is_in_recovery()",
        lost!(),
        literal(&name)
    );
    let wait = Deadline::in_ms(WAIT_MS);
    let is_lost = loop {
        match session.row(&sql, by).await.ok()?.try_get(0).ok()? {
            Some(is_lost) => break is_lost == "t",
            None if wait.left().is_zero() => return None,
            None => tokio::time::sleep(Duration::from_millis(25)).await,
        }
    };
    if is_lost || held_wal == HeldWal::Release {
        let target = ConnectTarget::remote(source, &settings.replication, 0).pop()?;
        let mut link = ReplicationConnection::open(&target, by).await.ok()?;
        link.recreate_slot(&name, by).await.ok()?;
    }
    Some(format!("--slot={name}"))
}
