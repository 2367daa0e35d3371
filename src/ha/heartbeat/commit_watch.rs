//! The primary finds out whether commits pass, and gives way if they do not.
//!
//! The outcome counts, and not its cause: work waits, and the position up to which commits are confirmed stands still.
//! The cheaper remedy comes first. The cycles go on without the standbys that do not confirm, and if that helps, the
//! primary ceases to give way before its standbys have counted their rounds.

use crate::events::Events;
use crate::heartbeat::primary::does_store_need;
use crate::heartbeat::{Heartbeats, round_ms};
use crate::loop_state::LoopState;
use crate::rules::standby_names::StandbyNames;
use futures::FutureExt;
use hathi_dcs::{Deadline, Lsn};
use hathi_model::event::Event;
use hathi_model::fast_failover::{ROUNDS, STALL_ROUNDS};
use hathi_model::ha_settings::HaSettings;
use hathi_model::heartbeat::{HeartbeatEvent, StallCause, WalSample};
use hathi_model::ports::Ports;
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Rounds for which a stall is waited out. The standbys count the rest of [`STALL_ROUNDS`].
pub const TOLERATED_ROUNDS: u64 = STALL_ROUNDS - ROUNDS;
/// Further rounds for the standbys to connect to a primary that has been restarted. PostgreSQL lets them sleep for five seconds.
const CONNECT_ROUNDS: u64 = STALL_ROUNDS;
/// Rounds between two samples of an idle server.
const IDLE_ROUNDS: u64 = 4;
/// Samples of an idle server between two searches for work that waits and has written no WAL. A search reads all sessions.
const SEARCH_SAMPLES: u64 = 12;

/// What one round has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    /// Commits are confirmed up to this position, which is a new one.
    Passes(Lsn),
    /// Nothing is known to wait.
    Rests,
    Stalls(StallCause),
}

/// The stall of this primary's commits, if there is one.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommitWatch {
    /// The position up to which commits were last confirmed; `None`: none has passed since the server began.
    confirmed: Option<Lsn>,
    /// A commit has passed since this member became the leader.
    has_led: bool,
    cause: Option<StallCause>,
    rounds: u64,
    /// Samples since the last commit in which nothing waited.
    rests: u64,
}

impl CommitWatch {
    /// `is_repeated`: the last failover has followed another one.
    fn note(&mut self, flow: Flow, is_repeated: bool) {
        match flow {
            Flow::Passes(lsn) => {
                *self = Self { confirmed: Some(lsn), has_led: true, ..Self::default() }
            }
            Flow::Rests => (self.cause, self.rounds, self.rests) = (None, 0, self.rests + 1),
            // If neither has helped, a third one is not likely to.
            Flow::Stalls(_) if is_repeated && !self.has_led => {}
            // A standby that has never had this timeline would not be elected.
            Flow::Stalls(StallCause::Standbys) if !self.has_led => {
                self.note(Flow::Rests, is_repeated)
            }
            Flow::Stalls(cause) => (self.cause, self.rounds) = (Some(cause), self.rounds + 1),
        }
    }

    /// Returns the cause of the present stall, and its rounds.
    pub fn stall(&self) -> Option<(StallCause, u64)> {
        self.cause.map(|cause| (cause, self.rounds))
    }

    /// Returns why this primary gives way, if it does.
    fn reason_to_give_way(&self, settings: &HaSettings) -> Option<StallCause> {
        let has_users_limit =
            |cause: &StallCause| *cause == StallCause::Disk && settings.primary_disk_timeout_ms > 0;
        // The sessions are lost already. A recovery that ends while the standbys count is quicker than a failover.
        let is_due = |cause: &StallCause| {
            let connects = *cause == StallCause::Standbys && self.confirmed.is_none();
            self.rounds >= TOLERATED_ROUNDS + if connects { CONNECT_ROUNDS } else { 0 }
                || *cause == StallCause::Crash
                || is_mutated(Mutation::GivesWayAtOnce)
        };
        let applies = !settings.pause && !is_mutated(Mutation::NeverGivesWay);
        self.cause.filter(|cause| applies && is_due(cause) && !has_users_limit(cause))
    }

    /// Returns the rounds that each standby counts as having missed. Those whose WAL sender stands still are thus given
    /// up just after [`TOLERATED_ROUNDS`].
    pub fn unconfirmed_rounds(&self) -> u64 {
        let waits = self.cause == Some(StallCause::Standbys) && self.confirmed.is_some();
        if waits { (self.rounds + ROUNDS).saturating_sub(TOLERATED_ROUNDS + 1) } else { 0 }
    }
}

/// How the agent itself stops the commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedStop {
    /// For a restart or a change of the leader, which only a disk that hangs keeps from its end.
    Task,
    /// For an operation of the whole cluster, or the end of the agent. No other member could do better.
    Operation,
}

pub fn find_planned_stop(state: &LoopState) -> Option<PlannedStop> {
    if state.upgrade_idle_since.is_some() || state.restore.has_part {
        return Some(PlannedStop::Operation);
    }
    let ends_outage =
        |kind| matches!(kind, TaskKind::StartAsPrimary | TaskKind::SingleUser | TaskKind::Promote);
    let has_task = state.task.is_some_and(|task| !ends_outage(task.kind));
    // After a failed restore the leader has its lock before its server. A failover would empty the unlogged tables.
    let is_returning = state.restore.undo.is_some();
    (has_task || is_returning || state.recovery.start_timeout_ms.is_some())
        .then_some(PlannedStop::Task)
}

/// Returns the position up to which commits are confirmed; `None`: too few of the standbys are connected.
pub fn confirmed_position(names: &str, flushed: Lsn, mut of_standbys: Vec<Lsn>) -> Option<Lsn> {
    of_standbys.sort_unstable_by(|one, other| other.cmp(one));
    match StandbyNames::parse(names).needed().checked_sub(1) {
        Some(last) => of_standbys.get(last).copied(),
        None => Some(flushed),
    }
}

/// Judges a server that takes no commits for now.
async fn try_disk(ports: &Ports, by: Deadline) -> Flow {
    if ports.postgres.can_write(by).await { Flow::Rests } else { Flow::Stalls(StallCause::Disk) }
}

async fn measure(
    ports: &Ports,
    before: CommitWatch,
    plan: Option<PlannedStop>,
    by: Deadline,
) -> Flow {
    if plan == Some(PlannedStop::Task) {
        return try_disk(ports, by).await;
    }
    let (inserted, flushed, confirmed) = match ports.postgres.sample_wal(by).await {
        WalSample::Primary { inserted, flushed, names, confirmed } => {
            (inserted, flushed, confirmed_position(&names, flushed, confirmed))
        }
        WalSample::Down => return Flow::Stalls(StallCause::Crash),
        WalSample::Silent => return Flow::Stalls(StallCause::Hang),
        // The session may wait for the same disk.
        WalSample::Unknown if before.cause == Some(StallCause::Disk) => {
            return Flow::Stalls(StallCause::Disk);
        }
        WalSample::Standby { .. } => return try_disk(ports, by).await,
        WalSample::Unknown => return Flow::Rests,
    };
    let is_search_due = before.rests < 3 || before.rests.is_multiple_of(SEARCH_SAMPLES);
    match confirmed {
        Some(lsn) if confirmed > before.confirmed => return Flow::Passes(lsn),
        Some(lsn) if lsn >= inserted && !is_search_due => return Flow::Rests,
        Some(_) | None => {}
    }
    let lacks_confirmation = confirmed < Some(flushed);
    // A client that has given up its wait has got no commit either.
    if lacks_confirmation && before.cause == Some(StallCause::Standbys) {
        return Flow::Stalls(StallCause::Standbys);
    }
    match ports.postgres.find_wal_wait(by).await {
        // A session may ask for more than the cluster does, such as the replay.
        Some(StallCause::Standbys) if !lacks_confirmation => Flow::Rests,
        cause => cause.map_or(Flow::Rests, Flow::Stalls),
    }
}

/// Takes one round into the watch, and shows the result to the standbys.
fn conclude(ports: &Ports, heartbeats: &Heartbeats, events: &Events, flow: Flow) {
    let (settings, lease) = (ports.configuration.settings(), &heartbeats.lease);
    if lease.until(ports.clock.now()).is_none() {
        return;
    }
    let watch = {
        let mut state = heartbeats.state.lock();
        let (plan, is_repeated) = (state.planned_stop, state.is_failover_repeated);
        if plan.is_none()
            || plan == Some(PlannedStop::Task) && flow == Flow::Stalls(StallCause::Disk)
        {
            state.commit_watch.note(flow, is_repeated);
        } else {
            let has_led = state.commit_watch.has_led;
            state.commit_watch = CommitWatch { has_led, ..CommitWatch::default() };
        }
        state.commit_watch
    };
    // In a store of two, the standby takes the store with it, so the cycles can give it up only after its return.
    let view = heartbeats.view_led_by(&settings.me);
    let awaits_standby = view.is_some_and(|view| does_store_need(&view, &settings.me));
    let last = if awaits_standby && !settings.synchronous.strict { u64::MAX } else { 2 * ROUNDS };
    if (super::SUSPECT_ROUNDS..=last).contains(&watch.unconfirmed_rounds()) {
        events.post(Event::Poke("commits that are not confirmed"));
    }
    let stall = watch.stall().map(|(cause, rounds)| (cause, rounds * round_ms(ports, heartbeats)));
    if let Some(stall) = stall.filter(|(_, ms)| *ms >= 1_000)
        && let Some(on_stall) = heartbeats.state.lock().on_stall.take()
    {
        let _ = on_stall.send(stall);
    }
    let reason = watch
        .reason_to_give_way(&settings)
        .filter(|cause| !(awaits_standby && *cause == StallCause::Standbys));
    if !lease.set_gives_way(reason.is_some())
        && let Some(cause) = reason
    {
        ports.publish.report(HeartbeatEvent::Stalled(cause));
    }
}

/// Forgets the stall, and the commits before it.
pub fn reset(heartbeats: &Heartbeats) {
    heartbeats.state.lock().commit_watch = CommitWatch::default();
    heartbeats.lease.set_gives_way(false);
}

/// Watches the commits of this leader, until it is dropped.
pub async fn run(ports: &Ports, heartbeats: &Heartbeats, events: &Events) {
    loop {
        let (round_ms, mut began) = (round_ms(ports, heartbeats), ports.clock.now());
        let (before, plan) = {
            let state = heartbeats.state.lock();
            (state.commit_watch, state.planned_stop)
        };
        let if_late =
            if plan == Some(PlannedStop::Task) { StallCause::Disk } else { StallCause::Hang };
        let by = Deadline(began.plus(STALL_ROUNDS * round_ms));
        let mut sample = std::pin::pin!(measure(ports, before, plan, by).fuse());
        let flow = loop {
            futures::select_biased! {
                flow = sample => break flow,
                () = ports.clock.sleep_until(began.plus(round_ms)).fuse() => {
                    conclude(ports, heartbeats, events, Flow::Stalls(if_late));
                    began = ports.clock.now();
                }
            }
        };
        conclude(ports, heartbeats, events, flow);
        if heartbeats.lease.gives_way() && heartbeats.state.lock().is_lock_free {
            // The election waits for no member that gives way. If it does need this one, it gets its answer later.
            ports.clock.sleep_until(began.plus(STALL_ROUNDS * round_ms)).await;
            reset(heartbeats);
        }
        let rounds = if flow == Flow::Rests { IDLE_ROUNDS } else { 1 };
        ports.clock.sleep_until(began.plus(rounds * round_ms)).await;
    }
}
