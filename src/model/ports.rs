//! The ports: traits for everything that the decision core observes and changes.
//!
//! In production PostgreSQL, sockets and a runtime are behind them, in the simulator models.
//! Nothing here names a runtime, a socket, a file or a clock. Every call with a deadline returns by
//! then; a call without one returns at once.

use crate::cluster_notes::RecordsNote;
use crate::delta_copy::{DeltaRefusal, DeltaRequest};
use crate::effects::{
    AbandonedReceivers, CloneMethod, PgError, StartMode, StartOutcome, StopProgress, StopRequest,
};
use crate::ha_settings::HaSettings;
use crate::handover::AnnouncedHandover;
use crate::heartbeat::{Heartbeat, HeartbeatEvent, Ping, StallCause, WalSample};
use crate::observation::{ControlData, DivergedData, Observation};
use crate::operation::Operations;
use crate::peers::{FailsafeReply, FailsafeRequest, Probe, Promise};
use crate::restore::{RestoreCheck, RestoreTarget};
use crate::slots::{SlotFiles, SlotPlan};
use crate::status::LoopStatus;
use crate::task::RestoreWork;
use crate::upgrade::Upgrader;
use crate::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd, Upstream};

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use hathi_dcs::{Dcs, Deadline, MemberName, Millis, Role, State, Timeline};

use serde_json::{Map, Value};

use std::sync::Arc;

/// Everything outside the core, as cycles and tasks use it.
#[derive(Clone)]
pub struct Ports {
    pub dcs: Arc<dyn Dcs>,
    pub postgres: Arc<dyn Postgres>,
    pub peers: Arc<dyn Peers>,
    pub promises: Arc<dyn Promises>,
    pub fence: Arc<dyn Fence>,
    pub watchdog: Arc<dyn Watchdog>,
    pub routers: Arc<dyn Routers>,
    pub upgrader: Arc<dyn Upgrader>,
    pub clock: Arc<dyn Clock>,
    pub configuration: Arc<dyn Configuration>,
    pub publish: Arc<dyn Publish>,
    pub spawn: Arc<dyn Spawn>,
}

/// Clocks and random numbers.
#[async_trait]
pub trait Clock: Send + Sync {
    /// Milliseconds of a clock that continues while the machine is suspended.
    fn now(&self) -> Millis;

    /// The wall clock: for schedules, history and logs only, never for a lease.
    fn wall(&self) -> DateTime<Utc>;

    async fn sleep_until(&self, at: Millis);

    /// Uniform in `0..below`; 0 for `below` 0.
    fn random(&self, below: u64) -> u64;
}

/// Starts a future of the core beside the HA loop; the runtime owns it until it ends.
pub trait Spawn: Send + Sync {
    fn spawn(&self, name: &'static str, work: BoxFuture<'static, ()>);
}

/// The dynamic configuration in force.
#[async_trait]
pub trait Configuration: Send + Sync {
    /// The settings in force.
    fn settings(&self) -> Arc<HaSettings>;

    /// The dynamic document in force, as it would be written to `/config`.
    fn dynamic(&self) -> Map<String, Value>;

    /// Applies a new document: settings, timing of the DCS, PostgreSQL's files.
    ///
    /// # Errors
    /// The document is invalid, and the old one stays in force. The caller reports it once, and
    /// does not apply the same document again.
    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String>;

    /// Allows or forbids a `ttl` below Patroni's minimum. Allow it only while every other member
    /// supports one. The timing follows at once, also that of the DCS and the watchdog. Initially
    /// forbidden.
    fn allow_short_ttl(&self, yes: bool);
}

/// Publishes the result of each cycle to the rest of the agent: REST API, log, demo.
pub trait Publish: Send + Sync {
    fn publish(&self, status: LoopStatus);

    /// Shows what the heartbeats have led to. It cannot wait for a cycle, which may be waiting for the DCS.
    fn report(&self, _event: HeartbeatEvent) {}

    /// Shows that a full copy has been made, or has failed. `origin`: as in `from leader 'a'`.
    fn report_copy(&self, _origin: &str, _is_done: bool) {}

    /// True if decisions and recordings are kept. Otherwise none are made.
    fn keeps_decisions(&self) -> bool {
        false
    }
}

/// The guard: stops PostgreSQL when the lease ends without a renewal.
pub trait Fence: Send + Sync {
    /// PostgreSQL may stay writable until `until` (same clock as [`Clock::now`]); then it is killed,
    /// whatever the agent does. Called after each renewal, and before a promotion.
    fn protect_until(&self, until: Millis);

    /// Ends the protection: this member is not the leader, or the cluster is paused.
    fn disarm(&self);

    /// The reason why the guard could not stop PostgreSQL in time now, if there is one. A member
    /// whose guard does not work does not become the leader.
    fn failure_reason(&self) -> Option<String>;
}

/// The hardware watchdog: resets this machine unless it is kept alive.
///
/// Every moment is on the clock of [`Clock::now`] and lies before the end of the lease that the DCS
/// confirmed: the machine is reset before the lease ends, unless the watchdog was kept alive again.
/// All calls return at once.
pub trait Watchdog: Send + Sync {
    /// Arms the watchdog if it is not armed: before this server becomes a primary, and in each
    /// cycle of a leader.
    ///
    /// # Errors
    /// It is required and does not work: this server must not be a primary.
    fn activate(&self, until: Millis) -> Result<(), String>;

    /// Postpones the reset, because the lease is confirmed until `until`. Without an armed watchdog
    /// it does nothing. Called only after a confirmation, never by a timer.
    fn keep_alive(&self, until: Millis);

    /// Disarms the watchdog: nothing can be written here any more, or the cluster is paused. Also
    /// disarms what an earlier agent process of this member left armed.
    fn disable(&self);

    /// The reason why a required watchdog does not work, if it does not: this member takes part in
    /// no election.
    fn failure_reason(&self) -> Option<String>;
}

/// The routers: programs beside balancers and poolers that follow this member's events.
///
/// The methods do nothing by default, as if no router followed this member.
#[async_trait]
pub trait Routers: Send + Sync {
    /// Shows this planned change of the leader from now on, until this member sees the next leader. `None`: it is
    /// given up. Returns at once.
    fn announce(&self, _handover: Option<&AnnouncedHandover>) {}

    /// Waits until every router that pauses its clients has done so for the handover with this id, or is gone.
    /// False: one has not by `by`.
    async fn paused(&self, _id: &str, _by: Deadline) -> bool {
        true
    }

    /// Shows the present state of PostgreSQL now, a second later at most, and not at the end of the next cycle: a
    /// task has made this server a primary.
    async fn show_server(&self) {}

    /// Returns the work that makes the coordinator of a Citus cluster hold the writes to this primary, which is about
    /// to stop. It ends within `ttl`, and may be dropped. `None`: this member belongs to no worker group.
    fn pause_coordinator(&self) -> Option<BoxFuture<'_, ()>> {
        None
    }
}

/// The other members' REST APIs.
pub trait Peers: Send + Sync {
    /// Asks all members at the same time. Each result comes as soon as it is known, all by `by`.
    /// Dropping the stream cancels the open requests.
    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)>;

    /// Asks all members whether this primary may go on without the DCS: POST /failsafe, a second
    /// time where the first request got no answer, all by `by`.
    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)>;

    /// Asks all members for a heartbeat at the same time, as [`Peers::probe`] does. `None`: no answer, or that of a
    /// stranger. A standby that watches its primary sends `ping` with the request, and may rely only on
    /// `refuses_ping` and `gives_way` of that answer.
    fn heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        ping: Option<Ping>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)>;

    /// True if the machine of this PostgreSQL accepts a TCP connection to it by `by`.
    fn accepts_connections(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool>;

    /// True if this PostgreSQL itself takes a connection by `by`. The kernel accepts one for a paused server too.
    fn reacts_to_connection(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool>;
}

/// The failsafe promises of this member, which exclude that it asks for the leader lock itself.
pub trait Promises: Send + Sync {
    /// The promise that binds at `now`.
    fn current_promise(&self, now: Millis) -> Option<Promise>;

    /// Gives no more promises, because this member asks for the leader lock. False: a promise
    /// binds, and this member must not ask.
    fn suspend_promises(&self, now: Millis) -> bool;

    /// Allows promises again: this member neither owns the leader lock nor asks for it.
    fn resume_promises(&self);

    /// Cancels the promise: this member is the leader, and the DCS confirms it.
    fn forget_promise(&self);

    /// Ends a promise that its member does not need any more. A promise that was given since [`Self::current_promise`]
    /// returned this one stays, and so does an earlier one to another member.
    fn end_promise(&self, waived: &Promise);
}

/// The local PostgreSQL: observation and operations.
///
/// Cycles may call short operations. Only the running task calls long ones; they keep
/// [`Observation::state`] up to date while they run. Dropping the future of a long operation kills
/// the child process it waits for, but never the postmaster.
#[async_trait]
pub trait Postgres: Send + Sync {
    /// Observes the process, the data directory, and the answer to one monitoring query. If the
    /// query is not answered by `by`, the result is
    /// [`ServerStatus::Unresponsive`](crate::observation::ServerStatus::Unresponsive). Also adopts a
    /// server that runs already.
    async fn observe(&self, by: Deadline) -> Observation;

    /// Reads the positions of the server. Only the heartbeats call this and the next five.
    async fn sample_wal(&self, _by: Deadline) -> WalSample {
        WalSample::Unknown
    }

    /// Returns for what the work on this primary waits: for a standby, or else for a disk or the postmaster.
    async fn find_wal_wait(&self, _by: Deadline) -> Option<StallCause> {
        None
    }

    /// True if a small write to the data directory has reached the disk by `by`.
    async fn can_write(&self, _by: Deadline) -> bool {
        false
    }

    /// Asks a primary for the smallest commit. True if its WAL is due: the primary has made it, or has not refused by `by`.
    async fn request_commit(&self, _primary: &Upstream, _by: Deadline) -> bool {
        false
    }

    /// Lets a standby that has lost its stream from this member connect now, and not after its pause. Returns at once.
    fn reconnect(&self, _upstream: &MemberName) {}

    /// Ends all sessions of clients and admits no new one, or admits them again. Standbys may connect. Returns at once.
    fn lock_out_clients(&self, _yes: bool) {}

    /// Reads pg_control now; `None` if it cannot be read.
    async fn control(&self, by: Deadline) -> Option<ControlData>;

    /// Sets the role that member record, REST API and callbacks show.
    fn set_role(&self, role: Role);

    /// Sets `recovery_target_timeline` for the next starts as a standby; `None`: `latest`. Data that are on a later
    /// timeline already start with `latest`.
    fn set_target_timeline(&self, timeline: Option<Timeline>);

    /// Notes in the data directory that its data must be kept, for the next agent process; `None` removes the note.
    /// Returns at once. The next observations show whether it was written.
    fn note_kept_data(&self, data: Option<&DivergedData>);

    /// Notes in the data directory which records of the DCS this member has seen, in the same way.
    fn note_records(&self, note: &RecordsNote);

    /// Notes the last restore and upgrade and the removed members, in the same way. A copy that begins afterwards is
    /// checked against them, also if there is no data directory for the note.
    fn note_operations(&self, operations: &Operations);

    /// Notes beside the data directory that the cluster has data, and removes the permit for a new one, in the same
    /// way.
    fn note_cluster_seen(&self);

    /// Leaves `restore_command` out of the configuration for the next seconds, and so out of a start that follows now.
    fn skip_archive(&self) {}

    /// Sets [`Observation::state`].
    fn set_state(&self, state: State);

    /// Runs the callback `on_role_change` if the callbacks know another role. For a change without
    /// a start, a reload or a promotion.
    fn report_role_change(&self);

    /// Runs a callback for the end of the leader role, if the callbacks still know this server as
    /// the leader. They may hold an address that the next leader takes.
    fn report_demotion(&self);

    /// The name of the process that a stop has been waiting for, if it has waited for seconds.
    fn stop_blocked_by(&self) -> Option<String>;

    /// Compares the settings in force with those that `upstream` needs. Uses this cycle's
    /// observation of files and settings if it was just made. Changes nothing; `Nothing` if the
    /// disk does not answer by `by`.
    async fn follow_change(&self, upstream: Option<&Upstream>, by: Deadline) -> FollowChange;

    /// Writes the recovery parameters for `upstream` and reloads.
    async fn follow_by_reload(
        &self,
        upstream: Option<&Upstream>,
        by: Deadline,
    ) -> Result<(), PgError>;

    /// Makes this standby follow no upstream, and waits until its WAL receiver has ended and cannot return. A reload
    /// alone leaves the receiver running while the replay is held.
    ///
    /// # Errors
    /// The receiver may still confirm commits. Ask again.
    async fn detach(&self, by: Deadline) -> Result<(), PgError>;

    /// Ends the sessions that hold the replay of this standby now. It is one check, and a later record may have other
    /// holders.
    async fn end_replay_conflicts(&self, _by: Deadline) {}

    /// Applies `synchronous_standby_names`, and keeps it through every later reload; `None`: the
    /// user's own value again. `Ok`: every process has been told, and on a primary new WAL was
    /// written, so that standbys confirm soon. Only an observation shows whether commits wait for
    /// the names; one attempt to prove that has been made.
    ///
    /// # Errors
    /// Not in force by `by`, or unknown; it may take effect later. Ask for the same value again.
    async fn set_sync_names(&self, names: Option<&str>, by: Deadline) -> Result<(), PgError>;

    /// Creates missing slots (logical ones on a primary only), and recreates those that are
    /// unusable. Advances an idle slot that is behind its position in the plan. Drops unwanted
    /// slots that are idle. If one slot fails, the others are still handled, and the first error is
    /// returned.
    async fn set_slots(&self, plan: &SlotPlan, by: Deadline) -> Result<(), PgError>;

    /// Returns the logical slots with which consumers can continue on `member`: a primary has them,
    /// and a standby would have them after its promotion. If this server is a primary, it also
    /// writes what a standby has to see before it can use the slot of an idle consumer.
    async fn ready_failover_slots(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Vec<String>, PgError>;

    /// Issues a CHECKPOINT and waits for it.
    async fn checkpoint(&self, by: Deadline) -> Result<(), PgError>;

    /// Loads the pages that this server has in its buffers on these members, if `pg_prewarm` is installed. Errors are
    /// in the log.
    async fn prewarm(&self, _members: &[Upstream], _by: Deadline) {}

    /// Returns the ends of the timelines before this one, from its local history file.
    async fn local_history(&self, timeline: Timeline, by: Deadline) -> Option<Vec<TimelineEnd>>;

    /// The last position in the data directory; `None`: unknown in this state.
    async fn local_end(&self, by: Deadline) -> Option<LocalEnd>;

    /// Asks a possible rewind source for its timeline and history.
    async fn source_history(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError>;

    /// Does the same for a source that is expected to be a primary. While it is in recovery, the answer is held back,
    /// but not beyond `until`.
    async fn history_after_promotion(
        &self,
        source: &Upstream,
        until: Deadline,
        by: Deadline,
    ) -> Result<SourceHistory, PgError>;

    /// True if this server archives its WAL: `archive_mode` and a command are set, or cannot be read.
    async fn archives(&self, by: Deadline) -> bool;

    /// True if the last attempt of this primary's archiver has failed, or it has no command. False if that is not
    /// known.
    async fn is_archiver_failing(&self, _by: Deadline) -> bool {
        false
    }

    /// Archives the segment with the shutdown checkpoint of a stopped server, which no archiver
    /// handles any more. Servers that follow through the archive need it to continue.
    async fn archive_shutdown_checkpoint(&self, by: Deadline) -> Result<(), PgError>;

    /// Checks that the data can be set aside for a restore of the cluster, and with a `target` that this member has its
    /// method. Changes nothing.
    async fn check_restore(
        &self,
        id: &str,
        target: Option<&RestoreTarget>,
        by: Deadline,
    ) -> RestoreCheck;

    /// Ends the running long operation, and every later one until [`Postgres::clear_cancel`].
    fn cancel(&self);

    fn clear_cancel(&self);

    // Long operations.

    /// Reads these logical slots from `source`. Returns those that are usable there and whose WAL
    /// is still here.
    ///
    /// # Errors
    /// None of them is usable, and why. Nothing was changed; ask again later.
    async fn read_logical_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError>;

    /// Stops this standby, writes these slots, and starts it again as a standby. Errors after the
    /// stop are in the log, and the next observation shows the state.
    ///
    /// # Errors
    /// The server could not be stopped, and has no new slots.
    async fn write_logical_slots(&self, files: &SlotFiles) -> Result<(), PgError>;

    /// Creates a new data directory by the configured method, and starts it.
    async fn bootstrap(&self) -> Result<(), PgError>;

    /// Creates the users of a new cluster and runs its script, once it is a primary.
    async fn post_bootstrap(&self) -> Result<(), PgError>;

    /// Moves a failed bootstrap out of the way.
    async fn set_data_dir_aside(&self) -> Result<(), PgError>;

    /// Does one part of a restore of the cluster. PostgreSQL is down before and after it.
    async fn restore(&self, work: &RestoreWork) -> Result<(), PgError>;

    /// Returns why the old data cannot stay until a new copy is whole. The server may run.
    async fn find_lack_of_room(
        &self,
        source: &Upstream,
        method: CloneMethod,
        by: Deadline,
    ) -> Option<String>;

    /// Checks that `source` can deliver a whole copy, and changes nothing here. The server may run.
    async fn prove_source(&self, source: &Upstream, method: CloneMethod) -> Result<(), PgError>;

    /// Keeps the WAL of the stopped server that `source` lacks, if it has commits. Errors are in the log.
    async fn keep_diverged_wal(&self, _source: &Upstream) {}

    /// Makes the data directory a copy of `source`. If that fails, it has its old data, unless a method with
    /// `keep_data` has changed them. Does not start it.
    async fn clone_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError>;

    /// Checks the conditions of a delta copy, and may fetch it, but changes no data. The server may run. Called only if
    /// [`Observation::tries_delta_copy`].
    async fn check_delta_copy(&self, _request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        Err(DeltaRefusal::UseFullCopy("not supported".into()))
    }

    /// Brings the stopped data directory up to date by a delta copy. Does not start it.
    async fn delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        self.check_delta_copy(request).await
    }

    /// Starts PostgreSQL. `by` ends the waiting, not the server.
    async fn start(&self, how: StartMode, by: Deadline) -> Result<StartOutcome, PgError>;

    /// Makes the checkpoint of this stop, while clients are still served. Errors are in the log and prevent no stop.
    async fn prepare_stop(&self, how: &StopRequest);

    /// Runs the script `before_stop` of this stop in the same way.
    async fn before_stop(&self, how: &StopRequest);

    /// Stops PostgreSQL. The signal is sent even if the stream is not read.
    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress>;

    /// Tells the running stop for which receivers it need not wait. The next stop knows nothing of it.
    fn abandon_receivers(&self, receivers: &AbandonedReceivers);

    /// Runs the user's script before a promotion; an error forbids the promotion.
    async fn pre_promote(&self) -> Result<(), PgError>;

    /// Requests promotion and waits until the server is out of recovery. The new timeline gets none of the numbers in
    /// `skipped`, which are those that follow the server's own.
    async fn promote(&self, skipped: &[Timeline], by: Deadline) -> Result<(), PgError>;

    /// Crash recovery without clients, once.
    async fn recover_in_single_user_mode(&self) -> Result<(), PgError>;

    /// Rewinds the stopped data directory to `source`.
    async fn rewind(&self, source: &Upstream) -> Result<(), PgError>;

    /// Removes the data directory to make room for a copy.
    async fn remove_data_dir(&self) -> Result<(), PgError>;
}
