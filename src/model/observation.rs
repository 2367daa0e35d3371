//! The result of one observation of the local PostgreSQL. It contains no decisions.

use crate::archive::ArchiveProgress;
use crate::cluster_notes::{CreationMarks, RecordsNote};
use crate::delta_copy::PendingStep;
use crate::operation::Operations;
use crate::restore::RestoreMarks;
use crate::slots::Slot;
use crate::testing::mutation::{Mutation, is_mutated};
use hathi_dcs::{
    CopyProgress, Lsn, MemberName, Millis, PendingChange, Role, State, SystemId, Timeline,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The state of the data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataDirContent {
    /// Missing, or nothing of PostgreSQL in it.
    #[default]
    Empty,
    Present,
    /// It cannot be read, with the reason.
    Inaccessible(String),
}

/// The mark of a copy whose method has not succeeded. The times are Unix times of this machine, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyMark {
    pub marked_at: u64,
    /// The last start of PostgreSQL on these data, if they show one.
    pub started_at: Option<u64>,
}

impl CopyMark {
    /// True if the directory counts as empty, however complete its files look. The agent starts no server on marked
    /// data, so a later start shows that an operator has taken them over. (INV-57)
    pub fn is_in_force(self) -> bool {
        self.started_at.is_none_or(|at| at <= self.marked_at)
            && !is_mutated(Mutation::HalfCopyCounts)
    }
}

/// The server, as process and monitoring query show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerStatus {
    /// No postmaster of this data directory runs.
    #[default]
    Down,
    /// A postmaster that does not accept connections yet.
    Starting,
    Primary {
        timeline: Timeline,
        /// Flushed.
        lsn: Lsn,
    },
    Standby(StandbyStatus),
    /// The postmaster lives, but the query failed or took too long: its role is unknown.
    Unresponsive(String),
}

/// A server in recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// The timeline that it receives, or else the one in its control file.
    pub timeline: Timeline,
    /// max(received, written); `None` without a WAL receiver since the start.
    pub received: Option<Lsn>,
    pub replayed: Option<Lsn>,
    /// The end of the WAL in `pg_wal`, read while nothing was received since the start: the replay may be far from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_disk: Option<WalEnd>,
    /// The WAL receiver is streaming.
    pub streaming: bool,
    /// It does not stream, but has a restore command.
    pub from_archive: bool,
    pub replay_paused: bool,
    /// `None`: `recovery_min_apply_delay` is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply_delay: Option<ApplyDelay>,
}

/// The delay of a standby's replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyDelay {
    /// `recovery_min_apply_delay`, as PostgreSQL shows it: `1h`.
    pub setting: String,
    /// The replay waits for the delay, or has done so a moment ago.
    pub holds_replay: bool,
}

impl Default for StandbyStatus {
    fn default() -> Self {
        Self {
            timeline: Timeline(1),
            received: None,
            replayed: None,
            on_disk: None,
            streaming: false,
            from_archive: false,
            replay_paused: false,
            apply_delay: None,
        }
    }
}

impl StandbyStatus {
    /// The position that counts in an election: the end of its WAL, replayed or not.
    pub fn lsn(&self) -> Lsn {
        let on_disk =
            self.on_disk.map(|end| end.lsn).filter(|_| !is_mutated(Mutation::PositionIsReplayed));
        self.received.max(self.replayed).max(on_disk).unwrap_or_default()
    }
}

/// The end of the WAL in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalEnd {
    pub timeline: Timeline,
    /// The end of the last whole record.
    pub lsn: Lsn,
    /// The furthest position that this server can have sent to another: `lsn`, or the end of the last page of a record
    /// that is cut off, because a primary sends such pages, too.
    pub max_sent_lsn: Lsn,
}

/// The newest history file in `pg_wal`, if it is of a later timeline than the data. It may have come from an archive,
/// and its timeline need not be the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterTimeline {
    pub timeline: Timeline,
    /// The position at which it leaves the timeline of the data; `None`: it does not descend from that.
    pub fork: Option<Lsn>,
}

/// Data with WAL that the leader lacks, although the leader is on no later timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergedData {
    /// The leader that lacks it. That member may pass the position later, with other WAL.
    pub leader: MemberName,
    /// The evidence, for the operator.
    pub why: String,
    /// The data may be the only copy of confirmed commits, so only an operator has them replaced.
    pub is_kept: bool,
}

/// What the files of the data directory show, whatever the server answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageStatus {
    /// Only while the server is down or starting. `None` also for a copy in which no server has run yet.
    pub wal_end: Option<WalEnd>,
    /// The read of `wal_end` or `missing_tablespace` took too long; a later observation may have them.
    pub has_timed_out: bool,
    /// The note that these data must be kept.
    pub kept_data: Option<DivergedData>,
    /// The newest records of the DCS that an agent has seen with these data.
    pub records: Option<RecordsNote>,
    /// The copy of the key `operation` that an agent has made with these data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations: Option<std::sync::Arc<Operations>>,
    pub creation: CreationMarks,
    /// The directory of a tablespace that is not there.
    pub missing_tablespace: Option<String>,
    /// Only while the server neither is a primary nor streams.
    pub later_timeline: Option<LaterTimeline>,
    /// `recovery_target_timeline` of the running server; `None`: `latest`.
    pub target_timeline: Option<Timeline>,
    /// A `restore_command` is configured.
    pub has_archive: bool,
    /// A `recovery_min_apply_delay` is configured. That is known also while the server is down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_apply_delay: bool,
    /// How far this primary has archived its WAL.
    pub archive: ArchiveProgress,
    pub restore: RestoreMarks,
    /// The id of a major upgrade that this member has begun, and has neither committed nor undone.
    pub begun_upgrade: Option<String>,
}

/// Values that REST responses show.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServerDetails {
    /// As PostgreSQL prints it.
    pub postmaster_start_time: String,
    pub server_version: u32,
    pub replayed_timestamp: Option<String>,
    pub latest_end_lsn: Option<Lsn>,
    /// Rows of pg_stat_replication as the status document shows them.
    pub replication: Vec<Value>,
}

/// A rewind that began to write and did not succeed: the data directory is half written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedRewind {
    /// The server whose data was copied, and its timeline. The files that were copied may contain
    /// WAL that no other server has.
    pub source: MemberName,
    pub timeline: Timeline,
}

/// Whether a server that is [`ServerStatus::Unresponsive`] hangs. An error, a refusal, a late reply and a wait for a
/// lock are answers, so overload is no hang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HangStatus {
    /// No new session gets an answer, whatever the old ones get.
    pub ignores_logins: bool,
    /// Milliseconds for which it has answered neither an old nor a new session.
    pub silent_ms: u64,
}

/// Time without progress after which a start counts as stuck.
const STUCK_START_MS: u64 = 60_000;

/// One observation of the local PostgreSQL. It contains no decisions.
/// The default is a server that is down and has no data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Observation {
    pub data_dir: DataDirContent,
    /// The postmaster of this data directory is alive. A zombie is dead.
    pub alive: bool,
    /// The state after the agent's last operation or observation, as member record and REST API
    /// show it.
    pub state: State,
    /// Time at which it entered this state.
    pub state_since: Millis,
    pub role: Role,
    pub server: ServerStatus,
    /// From the control file; `None` while bootstrapping or unreadable.
    pub system_id: Option<SystemId>,
    pub slots: Vec<Slot>,
    pub pending_restart: BTreeMap<String, PendingChange>,
    pub details: Option<ServerDetails>,
    /// pg_rewind works here: wanted, installed, and checksums or wal_log_hints are on.
    pub can_rewind: bool,
    /// According to the last monitoring query, or else to the role.
    pub is_primary: bool,
    /// The receivers of this server's WAL, and the standbys its commits wait for.
    pub replication: ReplicationStatus,
    /// The longest of the last fast stops here, in milliseconds from the signal until no client was
    /// left.
    pub fast_stop_ms: Option<u64>,
    /// Milliseconds for which a small write to the data directory has not completed; 0: none is
    /// pending, or the check is off.
    pub disk_stalls_ms: u64,
    /// How far the copy of another server is; `None`: none is being made, or nothing is known yet. No
    /// decision uses it.
    pub copy_progress: Option<CopyProgress>,
    /// The last method that made no usable copy of another server, and why; `None`: no copy failed, or a later one
    /// succeeded. No decision uses it.
    pub copy_failure: Option<String>,
    /// Why the last copy over existing data was a delta copy, or a full one.
    pub copy_choice: Option<String>,
    /// A delta copy is considered for these data: their version has it, and the configuration wants it.
    pub tries_delta_copy: bool,
    pub pending_step: Option<PendingStep>,
    /// The data are a delta copy that has not yet followed a leader, so they have nothing of their own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unused_copy: bool,
    /// pg_rewind left the data directory half written; PostgreSQL does not start in it. `None` also for
    /// a primary.
    pub unfinished_rewind: Option<UnfinishedRewind>,
    /// Milliseconds for which a starting server has shown no progress; 0: it makes progress, or it is
    /// not starting.
    pub start_stalls_ms: u64,
    pub hang: HangStatus,
    /// Milliseconds for which one `restore_command` of this standby has run; 0: none runs.
    pub archive_wait_ms: u64,
    /// New sessions fail again and again, for a fault of this server. The old ones may work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_sessions: bool,
    pub storage: StorageStatus,
}

impl Observation {
    /// The timeline and the end of the WAL here, from the server or else from its files; `None`: unknown.
    pub fn wal_end(&self) -> Option<WalEnd> {
        match &self.server {
            &ServerStatus::Primary { timeline, lsn } => {
                Some(WalEnd { timeline, lsn, max_sent_lsn: lsn })
            }
            ServerStatus::Standby(standby) => {
                let (timeline, lsn) = (standby.timeline, standby.lsn());
                Some(WalEnd {
                    timeline,
                    lsn,
                    max_sent_lsn: standby.on_disk.map_or(lsn, |end| end.max_sent_lsn.max(lsn)),
                })
            }
            ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                self.storage.wal_end
            }
        }
    }

    /// Returns the `recovery_min_apply_delay` that explains why this standby does not stream. After a start or a change
    /// of the upstream, PostgreSQL asks for a stream only when it has replayed all of its WAL.
    pub fn awaited_delay(&self) -> Option<&str> {
        let ServerStatus::Standby(standby) = &self.server else { return None };
        let delay = standby.apply_delay.as_ref().filter(|delay| delay.holds_replay)?;
        (!standby.streaming).then_some(&delay.setting)
    }

    /// True if the server runs and lets no client in. One that is only full or busy does not count.
    pub fn admits_no_session(&self) -> bool {
        self.refuses_sessions || self.hang.ignores_logins
    }

    /// True if the server is starting and has made no progress for long: it waits for something that
    /// may never come.
    pub fn is_start_stuck(&self) -> bool {
        self.start_stalls_ms >= STUCK_START_MS
    }

    /// True if the server accepts writes, or may do so in a moment because its promotion was requested.
    /// PostgreSQL does not take such a request back.
    pub fn may_become_primary(&self) -> bool {
        let promotes =
            self.role == Role::Promoted && matches!(self.server, ServerStatus::Standby(_));
        self.is_primary || promotes
    }
}

/// The WAL senders of a primary, its synchronous replication and its failover slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// `synchronous_standby_names`, as a session sees it.
    pub names: String,
    /// There are names, and commits have not been proved to wait for them. Otherwise each commit that did not wait ends
    /// before the position in this observation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unproven: bool,
    /// The server's value, whatever is set for the agent's role or database.
    pub commit: SynchronousCommit,
    /// A stored setting opts out of synchronous commit; `None`: that has not been checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_opt_outs: Option<bool>,
    /// One of those settings is for the sessions of clients, and not for a subscription.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub do_clients_opt_out: bool,
    /// Rows of pg_stat_replication.
    pub senders: Vec<WalSender>,
    pub failover: FailoverSlots,
    /// The consumers of all logical slots that have a position, by the name of the slot.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub consumers: BTreeMap<String, ConsumerPosition>,
}

/// Where the consumer of a logical slot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerPosition {
    pub confirmed: Lsn,
    /// The position in its command `START_REPLICATION`; `None`: it does not stream from this server.
    pub requested: Option<Lsn>,
}

impl ReplicationStatus {
    /// True if some clients are known to commit without a standby, which they could do on a replaced primary too. A
    /// subscription does not count: its slot serves one server at a time, and it loses less the sooner that server
    /// stops.
    pub fn has_asynchronous_clients(&self) -> bool {
        self.commit == SynchronousCommit::Local || self.do_clients_opt_out
    }
}

/// The failover slots of a server: logical slots that PostgreSQL 17 and later copy to the standbys
/// themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverSlots {
    /// `sync_replication_slots` is off here, so this standby gets no copies from PostgreSQL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copying_off: bool,
    /// On a primary all slots that a consumer can use, on a standby those that would survive its
    /// promotion.
    pub ready: Vec<String>,
    /// Those of `ready` that no standby gets, because `sync_replication_slots` is off on this primary.
    pub uncopied: Vec<Slot>,
    /// `synchronized_standby_slots` in force: consumers of failover slots receive nothing that the
    /// standbys with these slots do not have.
    pub waits_for: Vec<String>,
    /// An operator set `synchronized_standby_slots`, so the agent does not change it.
    pub is_set_by_operator: bool,
}

/// The event that a commit waits for, according to `synchronous_commit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SynchronousCommit {
    /// `local` or `off`: no commit waits for a standby, unless its session asks for that.
    Local,
    Written,
    #[default]
    Flushed,
    Replayed,
}

/// One receiver of the WAL, as pg_stat_replication shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalSender {
    /// `application_name`: the member's name, if it is a member. Without the [`ALIAS_PREFIX`] mark.
    pub name: MemberName,
    /// It streams under its alias, which no other server uses.
    pub alias: bool,
    pub streaming: bool,
    /// The slot that it uses, if that is not a temporary one.
    pub slot: Option<String>,
    /// The address of the receiver; `None` for a Unix socket.
    pub address: Option<String>,
    /// `sync`, `quorum`, `potential` or `async`, as PostgreSQL reports it.
    pub sync_state: String,
    pub written: Lsn,
    pub flushed: Lsn,
    pub replayed: Lsn,
}

/// The prefix that turns a member's name into its alias. No member's name contains a slash.
pub const ALIAS_PREFIX: &str = "/";

impl WalSender {
    /// The position that counts for a commit.
    pub fn position(&self, commit: SynchronousCommit) -> Lsn {
        match commit {
            SynchronousCommit::Written => self.written,
            SynchronousCommit::Flushed | SynchronousCommit::Local => self.flushed,
            SynchronousCommit::Replayed => self.replayed,
        }
    }
}

/// The content of pg_control of a server that is not running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlData {
    pub state: ControlState,
    pub system_id: Option<SystemId>,
    pub checkpoint: Lsn,
    pub checkpoint_timeline: Timeline,
    pub min_recovery_end: Lsn,
    pub min_recovery_timeline: Option<Timeline>,
    /// The data directory contains a `standby.signal` or `recovery.signal`.
    pub has_standby_signal: bool,
    /// The data directory contains a `backup_label`.
    pub has_backup_label: bool,
}

/// "Database cluster state" of pg_controldata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlState {
    StartingUp,
    ShutDown,
    ShutDownInRecovery,
    ShuttingDown,
    InCrashRecovery,
    InArchiveRecovery,
    InProduction,
    Unknown,
}
