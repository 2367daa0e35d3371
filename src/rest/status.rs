//! The status document of a member: the body of `GET /patroni` and of the health checks.

use crate::document::document;
use hathi_dcs::{CopyProgress, Fitness, Lsn, MemberData, PendingChange, Timeline, Unfit};
use hathi_model::peers::{PeerIdentity, PeerStatus, Probe};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

document! {
    /// One member and its PostgreSQL.
    pub struct StatusDocument {
        state: String,
        /// Absent unless PostgreSQL answers.
        postmaster_start_time?: Option<String>,
        role: String,
        /// As `server_version_num` counts it: 160004.
        server_version?: Option<u32>,
        xlog?: Option<WalPositions>,
        /// Another name of `xlog`, which is only read.
        #[cfg_attr(test, schemars(skip))]
        wal?: Option<WalPositions>,
        sync_standby?: bool,
        quorum_standby?: bool,
        /// Present together with `xlog`; null if it is unknown.
        #[cfg_attr(test, schemars(extend("nullable" = true)))]
        timeline?: Option<Option<u32>>,
        #[cfg_attr(test, schemars(extend("enum" = ["streaming", "in archive recovery"])))]
        replication_state?: Option<String>,
        /// The `recovery_min_apply_delay` of a standby that does not stream, because it has yet to replay its WAL.
        awaited_delay?: Option<String>,
        /// The rows of `pg_stat_replication`.
        #[cfg_attr(test, schemars(extend("items" = {"type": "object"})))]
        replication?: Vec<Value>,
        pause?: bool,
        cluster_unlocked?: bool,
        failsafe_mode_is_active?: bool,
        /// The last successful read of the store, in seconds since the epoch.
        #[cfg_attr(test, schemars(required))]
        dcs_last_seen: Option<i64>,
        tags?: Map<String, Value>,
        database_system_identifier?: Option<String>,
        pending_restart?: bool,
        /// The parameters that wait for a restart, by name.
        pending_restart_reason?: BTreeMap<String, ParameterChange>,
        /// The configured values that this PostgreSQL refuses.
        refused_settings?: Vec<String>,
        /// The slots that belong to no member and are not declared.
        unknown_slots?: Vec<String>,
        /// The users whose configured password is not in force yet.
        #[cfg_attr(test, schemars(extend("items" = {"enum": ["superuser", "replication", "rewind"]})))]
        awaited_passwords?: Vec<String>,
        #[cfg_attr(test, schemars(required))]
        patroni: Option<AgentIdentity>,
        site?: Option<String>,
        #[cfg_attr(test, schemars(extend("type" = "object", "required" = ["schedule"])))]
        scheduled_restart?: Option<Value>,
        /// The reasons, other than its tags, why this member is not fit to lead or to serve.
        #[cfg_attr(test, schemars(with = "Vec<String>"))]
        unfit?: Fitness,
        watchdog_failed?: bool,
        /// The end of the WAL on the disk, while PostgreSQL does not run.
        wal_end?: Option<WalEnd>,
        /// Why its own data keep this member from leading.
        ineligible?: Option<String>,
        /// The leader lacks WAL of this member, and is on no later timeline.
        diverged?: bool,
        #[cfg_attr(test, schemars(with = "crate::schema_test::CopyProgress"))]
        copy_progress?: Option<CopyProgress>,
        /// Why the last copy over existing data was a delta copy, or a full one.
        copy_choice?: Option<String>,
        /// Why the last copy failed.
        copy_failure?: Option<String>,
        /// What needs an operator on this member.
        problems?: Vec<ProblemDocument>,
        /// What a rewind or a new copy has kept.
        kept_data?: Vec<String>,
        /// Only with `diagnostics=true`.
        diagnostics?: Option<DiagnosticsDocument>,
    }
}

document! {
    /// What `hathi ctl` needs to know of the agent's own work.
    pub struct DiagnosticsDocument {
        /// The hash of the dynamic configuration that this member has applied; 0 before the first.
        config_hash: u32,
        /// The time for which this member may still lead.
        lease_left_ms: u64,
        /// The mean duration of the requests to the store since the agent started.
        mean_store_request_micros?: Option<u64>,
        /// This member takes backups, and the cluster has a good one.
        has_good_backup?: bool,
        /// The server's `synchronous_standby_names` is not empty.
        has_standby_names?: bool,
        /// Only on a primary that archives.
        archive?: Option<ArchiveLag>,
        /// The checks that apply to this member, by name.
        checks: BTreeMap<String, CheckAge>,
        /// The REST API of each member, as last read from the store.
        members?: BTreeMap<String, String>,
    }
}

document! {
    /// How far the archive is behind the primary.
    pub struct ArchiveLag {
        /// The age of the oldest commit that is not archived; 0 if all are.
        unarchived_age_seconds: u64,
        archive_timeout_seconds: u64,
    }
}

document! {
    /// When a check of the agent had its last result.
    pub struct CheckAge {
        /// Absent before the first result.
        age_seconds?: Option<u64>,
        /// The time for which the check has run or failed without a result.
        pending_seconds: u64,
    }
}

document! {
    /// WAL positions in bytes. A primary has only `location`, and a standby all the others.
    pub struct WalPositions {
        location?: Option<u64>,
        received_location?: Option<u64>,
        replayed_location?: Option<u64>,
        #[cfg_attr(test, schemars(extend("nullable" = true)))]
        replayed_timestamp?: Option<Option<String>>,
        paused?: Option<bool>,
    }
}

document! {
    /// The end of the WAL on the disk.
    pub struct WalEnd {
        timeline: u32,
        location: u64,
    }
}

document! {
    /// The agent that answers. Old versions of Patroni send only some of the keys.
    pub struct AgentIdentity {
        #[cfg_attr(test, schemars(required))]
        version: Option<String>,
        #[cfg_attr(test, schemars(required))]
        scope: Option<String>,
        #[cfg_attr(test, schemars(required))]
        name: Option<String>,
    }
}

document! {
    /// The value in force, and the value after a restart.
    pub struct ParameterChange {
        old_value: String,
        new_value: String,
    }
}

document! {
    /// A condition that lasts until an operator removes its cause.
    pub struct ProblemDocument {
        kind: String,
        what: String,
        advice: String,
    }
}

impl StatusDocument {
    /// True if the member accepts writes, or leads a standby cluster.
    pub fn is_leading(&self) -> bool {
        self.is_running() && matches!(self.role.as_str(), "primary" | "master" | "standby_leader")
    }

    /// True if PostgreSQL runs.
    pub fn is_running(&self) -> bool {
        self.state == "running"
    }

    /// True if a standby receives WAL from its upstream.
    pub fn is_streaming(&self) -> bool {
        self.is_running() && self.replication_state.as_deref() == Some("streaming")
    }

    /// The state for a sentence, such as `starting` or `in archive recovery`.
    pub fn state_text(&self) -> &str {
        self.replication_state.as_deref().unwrap_or(&self.state)
    }

    /// The end of the WAL that a primary has written or a standby has replayed; 0 if unknown.
    pub fn wal_position(&self) -> u64 {
        self.xlog.as_ref().and_then(|wal| wal.location.or(wal.replayed_location)).unwrap_or(0)
    }

    /// The parameters that wait for a restart. Old members do not name them.
    pub fn pending_parameters(&self) -> Vec<&str> {
        if self.pending_restart && self.pending_restart_reason.is_empty() {
            return vec!["a parameter"];
        }
        self.pending_restart_reason.keys().map(String::as_str).collect()
    }
}

/// Returns the value of `pending_restart_reason`.
pub fn pending_restart_reason(
    changes: &BTreeMap<String, PendingChange>,
) -> BTreeMap<String, ParameterChange> {
    let changes = changes.iter().map(|(name, change)| {
        let [old_value, new_value] = [&change.old_value, &change.new_value]
            .map(|it| crate::masking::masked_change(name, it));
        (name.clone(), ParameterChange { old_value, new_value })
    });
    changes.collect()
}

/// Reads a status document for the leader race; the status code does not matter. A member without WAL positions cannot
/// take part in the race.
pub fn parse_probe(body: &[u8]) -> Probe {
    let document = serde_json::from_slice(body).and_then(|mut object: Map<String, Value>| {
        // An empty object means that the query failed. A position that cannot be read is of a server that runs.
        object.retain(|key, value| {
            !matches!(key.as_str(), "wal" | "xlog") || !value.as_object().is_some_and(Map::is_empty)
        });
        serde_json::from_value::<StatusDocument>(object.into())
    });
    let Ok(document) = document else {
        return Probe::Unreachable("the answer is not a status document".to_owned());
    };
    let (role, wal) = (document.role.as_str(), document.wal.or(document.xlog));
    let timeline = document.timeline.flatten().unwrap_or(0);
    // Only hathi tells the end of the WAL of a server that does not run.
    let (in_recovery, lsn, timeline) = match (&wal, document.wal_end) {
        (Some(wal), _) => (
            wal.location.unwrap_or(0) == 0 && !matches!(role, "primary" | "master"),
            wal.location.max(wal.received_location).max(wal.replayed_location).unwrap_or(0),
            timeline,
        ),
        (None, Some(end)) => (role == "replica", end.location, end.timeline),
        (None, None) if document.ineligible.is_some() => (role == "replica", 0, timeline),
        (None, None) => {
            let state = if document.state.is_empty() { "unknown" } else { &document.state };
            return Probe::Unreachable(format!("its PostgreSQL has no position (state: {state})"));
        }
    };
    // A member with an unknown reason may still lead, and to pass over it could lose commits.
    let unfit = (document.unfit.without(Unfit::Unknown))
        .with(document.watchdog_failed.then_some(Unfit::Watchdog));
    let record = MemberData { tags: document.tags, unfit, ..MemberData::default() };
    let AgentIdentity { scope, name, .. } = document.patroni.unwrap_or_default();
    let status = PeerStatus {
        in_recovery,
        lsn: Lsn(lsn),
        replayed: wal.as_ref().and_then(|wal| wal.replayed_location).map(Lsn),
        timeline: Timeline::from_wire(timeline),
        fitness: record.fitness(),
        failover_priority: record.failover_priority(),
        site: document.site,
        ineligible: document.ineligible.map(|why| format!("{why:.300}")),
        is_diverged: document.diverged,
        identity: PeerIdentity { scope, name, system_id: document.database_system_identifier },
    };
    if wal.is_some() { Probe::Answered(status) } else { Probe::Stopped(status) }
}
