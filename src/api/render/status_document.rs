//! The status document: what every health check and `/patroni` show of this node.

use crate::snapshot::Snapshot;
use hathi_dcs::{Lsn, Millis, Role, State, Timeline, Unfit, timestamp};
use hathi_model::observation::{Observation, ServerStatus, StandbyStatus};
use hathi_model::settings::{EMULATED_VERSION, SynchronousMode};
use hathi_rest::status::{
    AgentIdentity, ArchiveLag, DiagnosticsDocument, ProblemDocument, StatusDocument, WalEnd,
    WalPositions, pending_restart_reason,
};
use serde_json::Value;

/// PostgreSQL as the document shows it, or as the health checks judge it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresStatus {
    /// `None` is written `unknown`.
    pub state: Option<State>,
    pub role: Role,
    pub positions: Positions,
    pub timeline: Option<Timeline>,
    pub replication_state: Option<&'static str>,
    pub sync_standby: bool,
    pub quorum_standby: bool,
}

/// `xlog` of the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Positions {
    /// The query did not run or failed: a member without positions counts as unreachable in the
    /// leader race.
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
    /// Derives the values of the document from a snapshot as of `now`.
    pub fn of(snapshot: &Snapshot, now: Millis) -> Self {
        Self::from_observation(snapshot, &snapshot.postgres, now)
    }

    /// Derives the values by which the health checks and the routers judge.
    pub fn for_health_checks(snapshot: &Snapshot, now: Millis) -> Self {
        Self::from_observation(snapshot, snapshot.health_observation(), now)
    }

    fn from_observation(snapshot: &Snapshot, observation: &Observation, now: Millis) -> Self {
        let is_stale = is_stale_primary(snapshot, now);
        let answers = observation.state.can_report_lsn() && !is_stale;
        let mut pg_status = Self {
            state: Some(observation.state),
            role: if is_stale { Role::Demoted } else { observation.role },
            positions: Positions::Unknown,
            timeline: None,
            replication_state: None,
            sync_standby: false,
            quorum_standby: false,
        };
        match &observation.server {
            ServerStatus::Primary { timeline, lsn } if answers => {
                pg_status.role = Role::Primary;
                pg_status.timeline = Some(*timeline);
                pg_status.positions = Positions::Primary { location: *lsn };
            }
            ServerStatus::Standby(standby) if answers => {
                if snapshot.settings.standby_cluster.is_none() {
                    pg_status.role = Role::Replica;
                }
                pg_status.timeline = Some(standby.timeline);
                pg_status.positions = positions_of(standby);
                pg_status.replication_state = replication_state_of(standby)
                    .filter(|_| !(standby.streaming && snapshot.status.hides_stream));
            }
            ServerStatus::Primary { .. }
            | ServerStatus::Standby(_)
            | ServerStatus::Down
            | ServerStatus::Starting
            | ServerStatus::Unresponsive(_) => {
                if observation.state == State::Running {
                    pg_status.state = None;
                }
            }
        }
        if pg_status.role == Role::Replica && pg_status.positions != Positions::Unknown {
            let is_synchronous = is_listed_in_sync_key(snapshot, now);
            match snapshot.settings.synchronous.mode {
                SynchronousMode::Off => {}
                SynchronousMode::Priority => pg_status.sync_standby = is_synchronous,
                SynchronousMode::Quorum => pg_status.quorum_standby = is_synchronous,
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
/// wait for it.
fn is_stale_primary(snapshot: &Snapshot, now: Millis) -> bool {
    let has_lease_ended = snapshot
        .leader_until
        .is_some_and(|until| now > until.plus(snapshot.settings.timing.ttl_ms()));
    has_lease_ended && !snapshot.is_loop_alive(now)
}

/// The WAL positions of a standby. WAL on its disk counts as received, because a promotion would replay it.
fn positions_of(standby: &StandbyStatus) -> Positions {
    let replayed = standby.replayed.unwrap_or_default();
    let received = standby
        .received
        .max(standby.on_disk.map(|end| end.lsn))
        .filter(|lsn| *lsn > Lsn(0))
        .unwrap_or(replayed);
    Positions::Standby { received, replayed, paused: standby.replay_paused }
}

/// The value of `replication_state`.
pub(crate) fn replication_state_of(standby: &StandbyStatus) -> Option<&'static str> {
    if standby.streaming {
        Some("streaming")
    } else if standby.from_archive {
        Some("in archive recovery")
    } else {
        None
    }
}

/// True if `/sync` lists this node among the synchronous standbys.
fn is_listed_in_sync_key(snapshot: &Snapshot, now: Millis) -> bool {
    snapshot.valid_view(now).and_then(|view| view.sync.as_ref()).is_some_and(|sync| {
        sync.value
            .voters
            .iter()
            .any(|name| name.as_str().eq_ignore_ascii_case(snapshot.settings.me.as_str()))
    })
}

/// Fills the document.
pub fn render(snapshot: &Snapshot, pg_status: &PostgresStatus, now: Millis) -> StatusDocument {
    let observation = &snapshot.postgres;
    let has_positions = pg_status.positions != Positions::Unknown;
    let details = observation.details.as_ref().filter(|_| has_positions);
    let start_time = details.map(|details| details.postmaster_start_time.as_str());
    let replayed_at = details.and_then(|details| details.replayed_timestamp.as_deref());
    let abandoned = snapshot.status.abandoned_timeline;
    let timeline = pg_status.timeline.map(|it| hathi_ha::shared_timeline(it, abandoned));
    let xlog = match pg_status.positions {
        Positions::Unknown => None,
        Positions::Primary { location } => {
            Some(WalPositions { location: Some(location.0), ..WalPositions::default() })
        }
        Positions::Standby { received, replayed, paused } => Some(WalPositions {
            location: None,
            received_location: Some(received.0),
            replayed_location: Some(replayed.0),
            replayed_timestamp: Some(replayed_at.map(timestamp::format_for_status)),
            paused: Some(paused),
        }),
    };
    let wal_end = observation.storage.wal_end.filter(|_| !has_positions);
    let problems = snapshot.problems.iter().map(|problem| ProblemDocument {
        kind: problem.kind.as_str().to_owned(),
        what: problem.what.clone(),
        advice: problem.advice.clone(),
    });
    StatusDocument {
        state: pg_status.state_text().to_owned(),
        postmaster_start_time: start_time
            .filter(|time| !time.is_empty())
            .map(timestamp::format_for_status),
        role: pg_status.role.as_str().to_owned(),
        server_version: details.map(|details| details.server_version),
        xlog,
        wal: None,
        sync_standby: pg_status.sync_standby,
        quorum_standby: pg_status.quorum_standby,
        timeline: has_positions.then_some(timeline.map(|timeline| timeline.0)),
        replication_state: pg_status.replication_state.map(str::to_owned),
        awaited_delay: observation.awaited_delay().filter(|_| has_positions).map(str::to_owned),
        replication: details.map(|details| details.replication.clone()).unwrap_or_default(),
        pause: snapshot.shows_pause(now),
        cluster_unlocked: is_unlocked(snapshot, now),
        failsafe_mode_is_active: snapshot.failsafe_active(now),
        dcs_last_seen: Some(snapshot.dcs_last_seen),
        tags: snapshot.settings.tags.clone(),
        database_system_identifier: observation.system_id.as_ref().map(|id| id.as_str().to_owned()),
        pending_restart: !observation.pending_restart.is_empty(),
        pending_restart_reason: pending_restart_reason(&observation.pending_restart),
        refused_settings: snapshot.refused_settings.clone(),
        unknown_slots: snapshot.status.unknown_slots.clone(),
        awaited_passwords: snapshot.awaited_passwords.iter().map(ToString::to_string).collect(),
        patroni: Some(AgentIdentity {
            version: Some(EMULATED_VERSION.to_owned()),
            scope: Some(snapshot.settings.scope.clone()),
            name: Some(snapshot.settings.me.to_string()),
        }),
        site: snapshot.settings.site.clone(),
        scheduled_restart: snapshot.status.scheduled_restart.clone().map(without_start_time),
        unfit: snapshot.fitness(),
        watchdog_failed: snapshot.fitness().has(Unfit::Watchdog),
        wal_end: wal_end.map(|end| WalEnd { timeline: end.timeline.0, location: end.lsn.0 }),
        ineligible: snapshot.status.ineligible.clone(),
        diverged: snapshot.status.is_diverged,
        copy_progress: observation.copy_progress,
        copy_choice: observation.copy_choice.clone(),
        copy_failure: observation.copy_failure.clone(),
        problems: problems.collect(),
        kept_data: snapshot.kept_data.clone(),
        diagnostics: None,
    }
}

/// Returns what `diagnostics=true` adds to the document. It changes with time alone, so it is never cached.
pub fn diagnostics(snapshot: &Snapshot, now: Millis) -> DiagnosticsDocument {
    DiagnosticsDocument {
        config_hash: snapshot.config_hash,
        lease_left_ms: snapshot.leader_until.map_or(0, |until| until.since(now)),
        mean_store_request_micros: snapshot.agent_metrics.mean_dcs_request_micros(),
        has_good_backup: snapshot.backup.last_good.is_some(),
        has_standby_names: !snapshot.postgres.replication.names.is_empty(),
        archive: snapshot.archive.unarchived.map(|(age, timeout)| ArchiveLag {
            unarchived_age_seconds: age,
            archive_timeout_seconds: timeout,
        }),
        checks: snapshot.agent_metrics.check_ages(now),
        members: (snapshot.known_members.0.iter())
            .filter_map(|(name, it)| Some((name.to_string(), it.api_url.clone()?)))
            .collect(),
    }
}

/// True if the cluster has no leader, as far as this node knows.
pub fn is_unlocked(snapshot: &Snapshot, now: Millis) -> bool {
    snapshot.valid_view(now).is_none_or(|view| view.is_unlocked())
}

/// Removes `postmaster_start_time`: the status document shows only the request.
fn without_start_time(mut restart: Value) -> Value {
    if let Value::Object(map) = &mut restart {
        map.shift_remove("postmaster_start_time");
    }
    restart
}
