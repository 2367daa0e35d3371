//! The status document: what every health check and `/patroni` show of this node. (section 4 of
//! docs/spec/rest-api.md)

use crate::routes::probes;
use crate::snapshot::{ShownSyncMode, Snapshot};
use hathi_dcs::{Lsn, Millis, Role, State, Timeline, timestamp};
use hathi_ha::rules::timeline_origin;
use hathi_model::observation::{ServerDetails, ServerStatus, StandbyStatus};
use hathi_model::settings::EMULATED_VERSION;
use serde_json::{Map, Value, json};

/// PostgreSQL as the document shows it. The health checks use the same values. (REST-040)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresStatus {
    /// `None` is written `unknown`.
    pub state: Option<State>,
    pub role: Role,
    pub positions: Positions,
    pub timeline: Timeline,
    pub replication_state: Option<&'static str>,
    pub sync_standby: bool,
    pub quorum_standby: bool,
}

/// `xlog` of the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Positions {
    /// The query did not run or failed: a member without positions counts as unreachable in the
    /// leader race. (REST-080)
    Unknown,
    Primary {
        location: Lsn,
    },
    Standby {
        received: Lsn,
        replayed: Lsn,
        paused: bool,
    },
}

impl PostgresStatus {
    /// Derives the values from a snapshot as of `now`.
    pub fn of(snapshot: &Snapshot, now: Millis) -> Self {
        let seen = &snapshot.postgres;
        let lost = is_long_lost(snapshot, now);
        let answers = seen.state.answers() && !lost;
        let mut pg_status = Self {
            state: Some(seen.state),
            role: if lost { Role::Demoted } else { seen.role },
            positions: Positions::Unknown,
            timeline: Timeline(0),
            replication_state: None,
            sync_standby: false,
            quorum_standby: false,
        };
        match &seen.server {
            ServerStatus::Primary { timeline, lsn } if answers => {
                pg_status.role = Role::Primary;
                pg_status.timeline = *timeline;
                pg_status.positions = Positions::Primary { location: *lsn };
            }
            ServerStatus::Standby(standby) if answers => {
                if !snapshot.standby_cluster {
                    pg_status.role = Role::Replica;
                }
                pg_status.timeline = standby.timeline;
                pg_status.positions = positions_of(standby);
                pg_status.replication_state = replication_state_of(standby);
            }
            ServerStatus::Primary { .. }
            | ServerStatus::Standby(_)
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => {
                if seen.state == State::Running {
                    pg_status.state = None;
                }
            }
        }
        if pg_status.role == Role::Replica && pg_status.positions != Positions::Unknown {
            let listed = is_listed(snapshot, now);
            match snapshot.synchronous {
                ShownSyncMode::Off => {}
                ShownSyncMode::Priority => pg_status.sync_standby = listed,
                ShownSyncMode::Quorum => pg_status.quorum_standby = listed,
            }
        }
        pg_status
    }

    pub fn state_text(&self) -> &'static str {
        self.state.map_or("unknown", State::as_str)
    }
}

/// True for a primary whose lease ended more than a ttl ago and whose HA loop has made no progress
/// since. Its last observation of PostgreSQL is outdated, and members in a leader race must not
/// wait for it. (HA-312)
fn is_long_lost(snapshot: &Snapshot, now: Millis) -> bool {
    let ended =
        snapshot.leader_until.is_some_and(|until| now > until.plus(snapshot.timing.ttl_ms()));
    ended && !probes::is_alive(snapshot, now)
}

/// The WAL positions of a standby. (REST-087)
fn positions_of(standby: &StandbyStatus) -> Positions {
    let replayed = standby.replayed.unwrap_or_default();
    let received = standby
        .received
        .max(standby.on_disk.map(|end| end.lsn))
        .filter(|lsn| *lsn > Lsn(0))
        .unwrap_or(replayed);
    Positions::Standby { received, replayed, paused: standby.replay_paused }
}

/// The value of `replication_state`. (REST-090)
pub(crate) fn replication_state_of(standby: &StandbyStatus) -> Option<&'static str> {
    if standby.streaming {
        Some("streaming")
    } else if standby.from_archive {
        Some("in archive recovery")
    } else {
        None
    }
}

/// True if `/sync` lists this node among the synchronous standbys. (REST-088)
fn is_listed(snapshot: &Snapshot, now: Millis) -> bool {
    !snapshot.standby_cluster
        && snapshot.valid_view(now).and_then(|view| view.sync.as_ref()).is_some_and(|sync| {
            sync.value
                .voters
                .iter()
                .any(|name| name.as_str().eq_ignore_ascii_case(snapshot.me.as_str()))
        })
}

/// Renders the document, with its keys in the order that clients know. (REST-082 … REST-100, REST-478)
pub fn render(snapshot: &Snapshot, pg_status: &PostgresStatus, now: Millis) -> Map<String, Value> {
    let seen = &snapshot.postgres;
    let details = seen.details.as_ref().filter(|_| pg_status.positions != Positions::Unknown);
    let mut doc = Map::new();
    let mut put = |key: &str, value: Value| {
        doc.insert(key.to_owned(), value);
    };
    put("state", pg_status.state_text().into());
    if let Some(ServerDetails { postmaster_start_time, .. }) = details
        && !postmaster_start_time.is_empty()
    {
        put("postmaster_start_time", timestamp::shown(postmaster_start_time).into());
    }
    put("role", pg_status.role.as_str().into());
    if let Some(ServerDetails { server_version, .. }) = details {
        put("server_version", (*server_version).into());
    }
    let timeline =
        match timeline_origin::shared_timeline(pg_status.timeline, snapshot.abandoned_timeline) {
            Timeline(0) => Value::Null,
            Timeline(known) => known.into(),
        };
    match pg_status.positions {
        Positions::Unknown => {}
        Positions::Primary { location } => {
            put("xlog", json!({ "location": location.0 }));
            put("timeline", timeline);
        }
        Positions::Standby { received, replayed, paused } => {
            let at = details.and_then(|details| details.replayed_timestamp.as_deref());
            put(
                "xlog",
                json!({
                    "received_location": received.0,
                    "replayed_location": replayed.0,
                    "replayed_timestamp": at.map(timestamp::shown),
                    "paused": paused,
                }),
            );
            if pg_status.sync_standby {
                put("sync_standby", true.into());
            }
            if pg_status.quorum_standby {
                put("quorum_standby", true.into());
            }
            put("timeline", timeline);
        }
    }
    if let Some(state) = pg_status.replication_state {
        put("replication_state", state.into());
    }
    if let Some(ServerDetails { replication, .. }) = details
        && !replication.is_empty()
    {
        put("replication", replication.clone().into());
    }
    if snapshot.shows_pause(now) {
        put("pause", true.into());
    }
    if is_unlocked(snapshot, now) {
        put("cluster_unlocked", true.into());
    }
    if snapshot.failsafe_active(now) {
        put("failsafe_mode_is_active", true.into());
    }
    put("dcs_last_seen", snapshot.dcs_last_seen.into());
    if !snapshot.tags.is_empty() {
        put("tags", snapshot.tags.clone().into());
    }
    if let Some(id) = &seen.system_id {
        put("database_system_identifier", id.as_str().into());
    }
    if !seen.pending_restart.is_empty() {
        put("pending_restart", true.into());
        let reasons = seen.pending_restart.iter().map(|(parameter, change)| {
            let change = json!({ "old_value": change.old_value, "new_value": change.new_value });
            (parameter.clone(), change)
        });
        put("pending_restart_reason", Value::Object(reasons.collect()));
    }
    if !snapshot.refused_settings.is_empty() {
        put("refused_settings", snapshot.refused_settings.clone().into());
    }
    if !snapshot.unknown_slots.is_empty() {
        put("unknown_slots", snapshot.unknown_slots.clone().into()); // REST-479
    }
    if !snapshot.awaited_passwords.is_empty() {
        put("awaited_passwords", snapshot.awaited_passwords.clone().into()); // REST-480
    }
    put(
        "patroni",
        json!({
            "version": EMULATED_VERSION,
            "scope": snapshot.scope,
            "name": snapshot.me.as_str(),
        }),
    );
    if let Some(restart) = &snapshot.scheduled_restart {
        put("scheduled_restart", restart.clone());
    }
    if snapshot.watchdog_failed {
        put("watchdog_failed", true.into());
    }
    // For the gates of the other members. (REST-540)
    if let Some(end) = seen.storage.wal_end.filter(|_| pg_status.positions == Positions::Unknown) {
        put("wal_end", json!({ "timeline": end.timeline.0, "location": end.lsn.0 }));
    }
    if let Some(why) = &snapshot.ineligible {
        put("ineligible", why.clone().into());
    }
    if snapshot.is_diverged {
        put("diverged", true.into());
    }
    if let Some(progress) = &seen.copy_progress {
        put("copy_progress", json!(progress)); // REST-478
    }
    if let Some(choice) = &seen.copy_choice {
        put("copy_choice", choice.clone().into()); // PG-636
    }
    if let Some(why) = &seen.copy_failure {
        put("copy_failure", why.clone().into()); // REST-520
    }
    if !snapshot.problems.is_empty() {
        put("problems", json!(snapshot.problems)); // REST-521
    }
    doc
}

/// True if the cluster has no leader, as far as this node knows. (REST-092)
pub fn is_unlocked(snapshot: &Snapshot, now: Millis) -> bool {
    snapshot.valid_view(now).is_none_or(|view| view.is_unlocked())
}
