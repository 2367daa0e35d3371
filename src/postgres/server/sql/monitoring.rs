//! The one query of a cycle, and the parser of its row.

use crate::sql::remote::literal_list;
use hathi_dcs::{Lsn, MemberName, Timeline};
use hathi_model::observation::{
    ALIAS_PREFIX, ApplyDelay, ConsumerPosition, FailoverSlots, ReplicationStatus, ServerDetails,
    ServerStatus, StandbyStatus, SynchronousCommit, WalSender,
};
use hathi_model::slots::{LogicalSlot, Slot};
use hathi_pgclient::session::literal;
use hathi_postgres_settings::postgresql_conf::slot_names;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use tokio_postgres::SimpleQueryRow;

/// SQL condition for a slot `s` with its columns as `j`, on every major version: PostgreSQL has invalidated the slot.
/// `wal_status` reports that for every reason; 17 and later name the reason, and report it at once.
#[macro_export]
macro_rules! lost {
    () => {
        "(s.wal_status = 'lost' OR j ->> 'invalidation_reason' IS NOT NULL)"
    };
}

/// SQL condition for the same `s` and `j`: more than half of the time has passed after which PostgreSQL 18
/// invalidates an unused slot. On a standby only the agent uses slots.
#[macro_export]
macro_rules! expires {
    () => {
        "(now() - (j ->> 'inactive_since')::timestamptz \
          > nullif(current_setting('idle_replication_slot_timeout', true), '0')::interval / 2)"
    };
}

pub use {expires, lost};

/// Returns an SQL condition for the same `s` and `j`: the slot is a failover slot, and not one of `copied`, which the
/// agents copy while `sync_replication_slots` is off. It is never null. [`parse`] has the same rule.
pub fn is_left_to_postgresql(copied: &[String]) -> String {
    format!(
        "coalesce(j ->> 'failover' = 'true' AND NOT (s.slot_name = ANY (ARRAY[{}]::name[]) \
         AND j ->> 'synced' = 'false' AND current_setting('sync_replication_slots', true) = 'off'), false)",
        literal_list(copied)
    )
}

/// Reads everything about the running server in one row: one round trip, bounded work, and no privileges beyond the
/// superuser's. Works on 13 … 19. The statement is prepared once in a session, because planning costs PostgreSQL three
/// times as much as execution. It does not use the view `pg_stat_replication`, which reads every backend. The settings,
/// hundreds of them, are read only after a reload. It reads no table and no view, so it waits for no lock.
///
/// A `synchronous_commit` of the agent's role or database hides the server's value, which then comes from the files
/// that have just been loaded.
pub const PREPARE: &str = concat!(
    "\
PREPARE hathi_observe (text) AS SELECT pg_is_in_recovery() AS in_recovery,
 CASE WHEN pg_is_in_recovery() THEN NULL ELSE substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END AS wal_file,
 CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_flush_lsn() END AS flushed,
 pg_last_wal_receive_lsn() AS received, pg_last_wal_replay_lsn() AS replayed,
 CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS paused,
 to_char(pg_last_xact_replay_timestamp(), 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM') AS replayed_at,
 to_char(pg_postmaster_start_time(), 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM') AS started_at,
 r.status AS receiver_status, r.written_lsn AS written, r.latest_end_lsn AS latest_end,
 CASE WHEN r.latest_end_lsn IS NULL THEN NULL ELSE r.received_tli END AS received_tli,
 c.timeline_id AS control_timeline,
 current_setting('restore_command', true) AS restore_command,
 current_setting('recovery_target_timeline') AS target_timeline,
 current_setting('recovery_min_apply_delay') AS apply_delay,
 CASE WHEN current_setting('recovery_min_apply_delay') = '0' THEN false ELSE
  now() < pg_last_xact_replay_timestamp() + current_setting('recovery_min_apply_delay')::interval + interval '5 s'
  OR EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event = 'RecoveryApplyDelay') END AS is_delayed,
 current_setting('primary_conninfo', true) AS primary_conninfo,
 current_setting('primary_slot_name', true) AS primary_slot_name,
 current_setting('server_version_num') AS version,
 current_setting('archive_mode') AS archive_mode,
 current_setting('synchronous_standby_names') AS sync_names,
 current_setting('synchronized_standby_slots', true) AS synchronized_slots,
 current_setting('sync_replication_slots', true) AS syncs_slots,
 (SELECT json_agg(json_build_object('name', s.slot_name, 'active', s.active, 'pid', s.active_pid, 'restart_lsn', s.restart_lsn::text,
    'type', s.slot_type, 'plugin', s.plugin, 'database', (pg_identify_object_as_address('pg_database'::regclass, s.datoid, 0)).object_names[1],
    'confirmed', s.confirmed_flush_lsn::text,
    'command', CASE WHEN s.slot_type = 'logical' AND s.active THEN (SELECT min(query) FROM pg_stat_get_activity(s.active_pid)) END,
    'holds_rows', s.xmin IS NOT NULL, 'holds_catalog', s.slot_type = 'physical' AND s.catalog_xmin IS NOT NULL,
    'failover', j ->> 'failover' = 'true', 'synced', j ->> 'synced' = 'true',
    'lost', ",
    lost!(),
    ", 'expires', ",
    expires!(),
    "))
    FROM pg_get_replication_slots() s CROSS JOIN LATERAL to_jsonb(s) j
    WHERE NOT s.temporary) AS slots,
 (SELECT json_agg(json_build_object('pid', w.pid, 'usename', pg_get_userbyid(a.usesysid), 'application_name', a.application_name,
    'client_addr', a.client_addr, 'state', w.state, 'sync_state', w.sync_state, 'sync_priority', w.sync_priority,
    'written', w.write_lsn::text, 'flushed', w.flush_lsn::text, 'replayed', w.replay_lsn::text))
    FROM pg_stat_get_wal_senders() w CROSS JOIN LATERAL pg_stat_get_activity(w.pid) a) AS replication,
 pg_conf_load_time()::text AS loaded,
 g.pending, g.sync_commit
FROM pg_control_checkpoint() c LEFT JOIN pg_stat_get_wal_receiver() r ON true,
 (SELECT json_object_agg(s.name, current_setting(s.name)) FILTER (WHERE s.pending_restart) AS pending,
   min(CASE WHEN s.source IN ('default', 'configuration file', 'command line') THEN concat(s.setting, ' ', s.sourcefile)
    ELSE coalesce((SELECT concat(lower(f.setting), ' ', f.sourcefile) FROM pg_show_all_file_settings() f
     WHERE lower(f.name) = 'synchronous_commit' AND f.applied ORDER BY f.seqno DESC LIMIT 1), 'on ') END)
    FILTER (WHERE s.name = 'synchronous_commit') AS sync_commit
  FROM pg_show_all_settings() s WHERE pg_conf_load_time()::text <> $1) g"
);

/// The spellings of the values of `synchronous_commit` with which a commit waits for no standby, in lower case.
pub(crate) const LOCAL_COMMIT_VALUES: [&str; 5] = ["local", "off", "false", "no", "0"];

/// The parsed row of the monitoring query.
#[derive(Clone, Debug, PartialEq)]
pub struct MonitoringRow {
    pub server: ServerStatus,
    pub details: ServerDetails,
    /// The timeline that the WAL receiver of a standby streams, if there is a receiver.
    pub received_timeline: Option<Timeline>,
    /// `recovery_target_timeline`, if it is a number.
    pub target_timeline: Option<Timeline>,
    pub slots: Vec<Slot>,
    pub replication: ReplicationStatus,
    /// The server's `synchronous_commit` comes from `ALTER SYSTEM`.
    pub is_commit_altered: bool,
    /// Parameters that wait for a restart, with their active values.
    pub pending: BTreeMap<String, String>,
    /// Time at which the server last read its configuration files, as this session sees it.
    pub loaded: String,
    pub primary_conninfo: String,
    pub primary_slot_name: String,
    pub restore_command: String,
    pub archive_mode: String,
}

/// Returns the text of the query. Data that cannot have changed since `known` is left out.
pub fn query(known: Option<&MonitoringRow>) -> String {
    let loaded = known.map(|row| row.loaded.as_str()).unwrap_or_default();
    format!("EXECUTE hathi_observe ({})", literal(loaded))
}

/// Parses a row of [`query`]; `None` if it is malformed. `known` provides the data that was left out. `copied`: see
/// [`is_left_to_postgresql`].
pub fn parse(
    row: &SimpleQueryRow,
    known: Option<&MonitoringRow>,
    copied: &[String],
) -> Option<MonitoringRow> {
    let text = |name: &str| row.try_get(name).ok().flatten();
    let owned = |name: &str| text(name).unwrap_or_default().to_owned();
    let lsn = |name: &str| text(name).and_then(Lsn::parse);
    let json = |name: &str| text(name).and_then(|text| serde_json::from_str::<Value>(text).ok());
    let restore_command = owned("restore_command");
    let timeline = |name: &str| Timeline::from_wire(text(name)?.parse().ok()?);
    let received_timeline = timeline("received_tli");
    let server = match text("in_recovery")? {
        "f" => ServerStatus::Primary {
            timeline: Timeline(u32::from_str_radix(text("wal_file")?, 16).ok()?),
            lsn: lsn("flushed")?,
        },
        _ => {
            let streaming = text("receiver_status") == Some("streaming");
            ServerStatus::Standby(StandbyStatus {
                timeline: received_timeline.or_else(|| timeline("control_timeline"))?,
                received: lsn("received").max(lsn("written")).filter(|lsn| *lsn > Lsn(0)),
                replayed: lsn("replayed").filter(|lsn| *lsn > Lsn(0)),
                on_disk: None,
                streaming,
                from_archive: !streaming && !restore_command.is_empty(),
                replay_paused: text("paused") == Some("t"),
                apply_delay: text("apply_delay").filter(|it| *it != "0").map(|it| ApplyDelay {
                    setting: it.to_owned(),
                    holds_replay: text("is_delayed") == Some("t"),
                }),
            })
        }
    };
    let rows = |name: &str| match json(name) {
        Some(Value::Array(rows)) => rows,
        _ => Vec::new(),
    };
    let (slots, mut replication) = (rows("slots"), rows("replication"));
    let senders = replication.iter_mut().filter_map(|row| parse_wal_sender(row, &slots)).collect();
    let (commit, is_commit_altered) = match text("sync_commit") {
        Some(text) => parse_commit(text)?,
        None => known.map(|known| (known.replication.commit, known.is_commit_altered))?,
    };
    let consumers = slots.iter().filter_map(parse_consumer).collect();
    let is_primary = matches!(server, ServerStatus::Primary { .. });
    let is_copying_off = text("syncs_slots") == Some("off");
    let all = slots;
    let (mut slots, ready) =
        sort_slots(&all, is_primary, if is_copying_off { copied } else { &[] });
    let uncopied = all.iter().filter(|_| is_primary && is_copying_off).filter_map(parse_slot);
    let failover = FailoverSlots {
        uncopied: uncopied.filter(|slot| ready.contains(&slot.name)).collect(),
        ready,
        waits_for: slot_names(&owned("synchronized_slots")),
        is_set_by_operator: false,
        is_copying_off,
    };
    let names = owned("sync_names");
    let synchronous =
        ReplicationStatus { names, commit, senders, failover, consumers, ..Default::default() };
    let details = ServerDetails {
        postmaster_start_time: trim_fraction(text("started_at")?),
        server_version: text("version")?.parse().ok()?,
        replayed_timestamp: text("replayed_at").map(trim_fraction),
        latest_end_lsn: lsn("latest_end").filter(|lsn| *lsn > Lsn(0)),
        replication,
    };
    if is_primary {
        // PostgreSQL manages this slot itself, so it must not count as an unknown one.
        slots.retain(|slot| slot.name != CONFLICT_SLOT);
    }
    let loaded = owned("loaded");
    let pending = match (json("pending"), known) {
        (Some(Value::Object(map)), _) => pairs(map),
        (_, Some(known)) if known.loaded == loaded => known.pending.clone(),
        (_, _) => BTreeMap::new(),
    };
    Some(MonitoringRow {
        server,
        details,
        received_timeline,
        target_timeline: timeline("target_timeline"),
        slots,
        replication: synchronous,
        is_commit_altered,
        pending,
        loaded,
        primary_conninfo: owned("primary_conninfo"),
        primary_slot_name: owned("primary_slot_name"),
        restore_command,
        archive_mode: owned("archive_mode"),
    })
}

/// Parses the server's `synchronous_commit`, which a space and the path of its file follow. True: `ALTER SYSTEM` has set it.
fn parse_commit(text: &str) -> Option<(SynchronousCommit, bool)> {
    let (value, file) = text.split_once(' ')?;
    let commit = match value {
        "remote_write" => SynchronousCommit::Written,
        "remote_apply" => SynchronousCommit::Replayed,
        _ if LOCAL_COMMIT_VALUES.contains(&value) => SynchronousCommit::Local,
        _ => SynchronousCommit::Flushed,
    };
    Some((commit, file.ends_with("postgresql.auto.conf")))
}

/// Parses a WAL sender. Removes its pid and positions from the row, because REST answers show the rest.
fn parse_wal_sender(row: &mut Value, slots: &[Value]) -> Option<WalSender> {
    let row = row.as_object_mut()?;
    let pid = row.shift_remove("pid").filter(|pid| !pid.is_null());
    let slot = slots.iter().find(|slot| pid.is_some() && slot.get("pid") == pid.as_ref());
    let mut position = |name: &str| {
        let removed = row.shift_remove(name);
        removed.as_ref().and_then(Value::as_str).and_then(Lsn::parse).unwrap_or_default()
    };
    let (written, flushed, replayed) =
        (position("written"), position("flushed"), position("replayed"));
    let text = |name: &str| row.get(name).and_then(Value::as_str).unwrap_or_default();
    let name = text("application_name");
    let alias = name.strip_prefix(ALIAS_PREFIX);
    Some(WalSender {
        name: MemberName::from(alias.unwrap_or(name)),
        alias: alias.is_some(),
        streaming: text("state") == "streaming",
        slot: slot.and_then(|slot| slot.get("name")?.as_str()).map(str::to_owned),
        address: row.get("client_addr").and_then(Value::as_str).map(str::to_owned),
        sync_state: text("sync_state").to_owned(),
        written,
        flushed,
        replayed,
    })
}

fn flag(value: &Value, key: &str) -> bool {
    value.get(key).and_then(Value::as_bool).unwrap_or(false)
}

/// Returns the slots that the agent looks after, and the names of the usable ones that PostgreSQL synchronizes itself.
fn sort_slots(rows: &[Value], is_primary: bool, copied: &[String]) -> (Vec<Slot>, Vec<String>) {
    let (mut slots, mut ready) = (Vec::new(), Vec::new());
    for (row, slot) in rows.iter().filter_map(|row| Some((row, parse_slot(row)?))) {
        let is_synced = flag(row, "synced");
        if !flag(row, "failover") {
            slots.push(slot);
        } else if !is_synced && copied.contains(&slot.name) {
            slots.push(Slot { waits_for_standbys: true, ..slot });
        } else if !is_synced && !is_primary {
            slots.push(Slot { unsynced: true, ..slot });
        } else if !slot.lost {
            match slot.position() {
                Some(_) => ready.push(slot.name),
                None => slots.push(slot), // It is still being created.
            }
        }
    }
    (slots, ready)
}

/// Parses the consumer of a logical slot. A WAL sender shows `START_REPLICATION SLOT name LOGICAL 0/3000060 (options)`
/// as its query for as long as it streams.
fn parse_consumer(slot: &Value) -> Option<(String, ConsumerPosition)> {
    let text = |key: &str| slot.get(key).and_then(Value::as_str);
    let command = text("command").and_then(|it| it.trim_start().strip_prefix("START_REPLICATION"));
    let words = command.unwrap_or_default().split(|c: char| c.is_whitespace() || "(;".contains(c));
    let requested = words.skip_while(|word| *word != "LOGICAL").find_map(Lsn::parse);
    let confirmed = text("confirmed").and_then(Lsn::parse)?;
    Some((text("name")?.to_owned(), ConsumerPosition { confirmed, requested }))
}

/// Parses a slot. The query omits temporary slots.
fn parse_slot(value: &Value) -> Option<Slot> {
    let flag = |key: &str| flag(value, key);
    let text = |key: &str| value.get(key).and_then(Value::as_str);
    let logical = (text("type") == Some("logical")).then(|| LogicalSlot {
        database: text("database").unwrap_or_default().to_owned(),
        plugin: text("plugin").unwrap_or_default().to_owned(),
        confirmed: text("confirmed").and_then(Lsn::parse),
        safe_with: None,
    });
    Some(Slot {
        name: text("name")?.to_owned(),
        active: value.get("active")?.as_bool()?,
        restart_lsn: text("restart_lsn").and_then(Lsn::parse),
        logical,
        lost: flag("lost"),
        holds_rows: flag("holds_rows"),
        holds_catalog: flag("holds_catalog"),
        expires: flag("expires"),
        ..Slot::default()
    })
}

fn pairs(map: Map<String, Value>) -> BTreeMap<String, String> {
    let text = |value: Value| value.as_str().unwrap_or_default().to_owned();
    map.into_iter().map(|(name, value)| (name, text(value))).collect()
}

/// Formats a timestamp as the REST API shows it: without a fraction if that is zero.
fn trim_fraction(text: &str) -> String {
    text.replace(".000000", "")
}

/// Returns SQL that resumes the replay if the server's settings are smaller than the WAL requires. Its
/// result has a row if it did.
pub fn resume_below(limits: &[(&'static str, i64)]) -> String {
    let below =
        limits.iter().map(|(name, needed)| format!("current_setting('{name}')::bigint < {needed}"));
    format!("SELECT pg_wal_replay_resume() WHERE {}", below.collect::<Vec<_>>().join(" OR "))
}

/// The name of the slot that PostgreSQL 19 reserves for `retain_dead_tuples`.
pub const CONFLICT_SLOT: &str = "pg_conflict_detection";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zero_fraction_is_left_out() {
        let full = "2026-11-23 20:35:41.444611+00:00";
        assert_eq!(trim_fraction(full), full);
        assert_eq!(trim_fraction("2026-11-23 20:35:41.000000+05:30"), "2026-11-23 20:35:41+05:30");
    }

    /// The slot of a sender is found by its process, whose pid REST answers do not show.
    #[test]
    fn the_slot_of_a_sender_is_known() {
        let slots = [
            serde_json::json!({"name": "b", "pid": 7}),
            serde_json::json!({"name": "x", "pid": null}),
        ];
        for (pid, slot) in
            [(serde_json::json!(7), Some("b")), (serde_json::json!(8), None), (Value::Null, None)]
        {
            let mut row = serde_json::json!({"pid": pid, "application_name": "b", "state": "streaming",
                "client_addr": "192.0.2.7", "flushed": "0/10"});
            let sender = parse_wal_sender(&mut row, &slots).unwrap();
            assert_eq!((sender.slot.as_deref(), sender.flushed), (slot, Lsn(16)));
            assert_eq!(sender.address.as_deref(), Some("192.0.2.7"));
            assert!(row.get("pid").is_none() && row.get("client_addr").is_some());
        }
    }

    #[test]
    fn a_failover_slot_is_ready_only_with_a_position() {
        // Whether it is ready, or else whether it waits for the standbys and is unsynced.
        for (is_primary, is_copied, synced, confirmed, expected) in [
            (true, false, false, Some("0/20"), None),
            (true, false, false, None, Some((false, false))),
            (true, true, false, Some("0/20"), Some((true, false))),
            (true, true, true, Some("0/20"), None),
            (false, true, false, Some("0/20"), Some((true, false))),
            (false, false, false, Some("0/20"), Some((false, true))),
            (false, false, true, Some("0/20"), None),
        ] {
            let row = serde_json::json!({"name": "cdc", "active": false, "type": "logical", "failover": true,
                "synced": synced, "confirmed": confirmed});
            let copied = Vec::from_iter(is_copied.then(|| "cdc".to_owned()));
            let (slots, ready) = sort_slots(std::slice::from_ref(&row), is_primary, &copied);
            let found = slots.first().map(|slot| (slot.waits_for_standbys, slot.unsynced));
            assert_eq!((found, ready.is_empty()), (expected, expected.is_some()), "{row}");
        }
    }

    #[test]
    fn the_command_of_a_consumer_shows_its_position() {
        for (command, expected) in [
            (Some(r#"START_REPLICATION SLOT "feed" LOGICAL 0/20 (proto_version '4')"#), Some(32)),
            (Some("START_REPLICATION SLOT feed LOGICAL 00000000/00000020;"), Some(32)),
            (Some("START_REPLICATION SLOT feed LOGICAL 0/0"), Some(0)),
            (Some("SELECT pg_logical_slot_get_changes('feed', ' LOGICAL 0/20 ', NULL)"), None),
            (None, None),
        ] {
            let row = serde_json::json!({"name": "feed", "confirmed": "0/10", "command": command});
            assert_eq!(parse_consumer(&row).unwrap().1.requested, expected.map(Lsn), "{row}");
        }
    }

    #[test]
    fn slots_without_a_position_are_kept() {
        let json = serde_json::json!({"name": "beta", "active": false, "restart_lsn": null});
        assert_eq!(parse_slot(&json), Some(Slot { name: "beta".into(), ..Slot::default() }));
        assert_eq!(parse_slot(&Value::Null), None);
        let json = serde_json::json!({"name": "cdc", "active": true, "restart_lsn": "0/10", "lost": true,
            "expires": null, "failover": true, "synced": false, "holds_rows": false, "type": "logical", "database": "app", "plugin": "pgoutput", "confirmed": "0/20"});
        let logical = LogicalSlot {
            database: "app".into(),
            plugin: "pgoutput".into(),
            confirmed: Some(Lsn(32)),
            safe_with: None,
        };
        let expected = Slot {
            name: "cdc".into(),
            active: true,
            restart_lsn: Some(Lsn(16)),
            logical: Some(logical),
            lost: true,
            ..Slot::default()
        };
        assert_eq!(parse_slot(&json), Some(expected));
    }
}
