//! Fast failover: the standbys watch the primary, and delete its leader lock when it is dead, or its commits
//! have stopped.
//!
//! ```text
//!  standby ── ping, five times in fast_failover_timeout ──► primary
//!     │ no answer, and PostgreSQL accepts no connection        │ too few pings
//!     ▼                                                        ▼
//!  the others agree, and the lock is as it was             rewrites its lock, which defeats a revocation
//!     ▼                                                        │ the DCS does not answer either
//!  revokes the lock ─► election, with detachment               ▼
//!                                                          turns its clients away, and then stops
//! ```
//! A primary whose commits have stopped [gives way](commit_watch): its answers count as silence, and it rewrites nothing.
//!
//! All this only decides *when* the lock is free. [`detachment`](crate::sync::detachment) makes the election safe, so
//! a mistake here costs a needless failover, and no confirmed commit.
//!
//! The primary also notices a silent standby, which the cycles then replace.
//!
//! Both sides count rounds, not time, so that a member which stood still itself begins at zero. They run beside the
//! cycles, which may be waiting for the DCS. This task is the one place outside the loop that stops PostgreSQL. It has
//! no timer unless the cluster is armed. Safety needs no pause between two failovers, so only a series of them disarms
//! the cluster.

mod commit_watch;
mod primary;
mod stall_evidence;
mod standby;
mod standby_watch;

pub use commit_watch::confirmed_position;

use crate::events::Events;
use crate::heartbeat::commit_watch::{CommitWatch, PlannedStop};
use crate::heartbeat::standby_watch::{SUSPECT_ROUNDS, StandbyWatch};
use crate::lease::Lease;
use crate::loop_state::LoopState;
use futures::channel::oneshot;
use futures::future::select;
use hathi_dcs::{ClusterView, Deadline, Freshness, MemberName, Millis};
use hathi_model::event::Event;
use hathi_model::fast_failover::{ROUNDS, check_watched, longest_round_trip_ms, round_length_ms};
use hathi_model::ha_settings::HaSettings;
use hathi_model::heartbeat::{Detachment, Heartbeat, Ping, StallCause};
use hathi_model::observation::Observation;
use hathi_model::ports::Ports;
use hathi_model::settings::FastFailoverMode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

/// The length of a round in milliseconds. Every limit of the heartbeats is a number of rounds.
fn round_ms(ports: &Ports, heartbeats: &Heartbeats) -> u64 {
    let timeout_ms = ports.configuration.settings().fast_failover_timeout_ms;
    round_length_ms(timeout_ms, heartbeats.state.lock().round_trip_ms)
}

/// What the cycles, the REST API and [`run`] share.
#[derive(Debug, Default)]
pub struct Heartbeats {
    lease: Arc<Lease>,
    state: Mutex<SharedState>,
}

#[derive(Debug, Default)]
struct SharedState {
    /// The last view with a leader, if it shows an armed cluster. It stays while the lock is free or the DCS is away. A
    /// standby whose pings are refused has it too, because it has to find out when they count again. So has a primary
    /// that watches its standbys.
    armed_view: Option<Arc<ClusterView>>,
    /// The longest round trip between the members of `/sync` in that view, in milliseconds.
    round_trip_ms: u64,
    /// Wakes [`run`], which has no timer in a cluster that is not armed.
    on_armed: Option<oneshot::Sender<()>>,
    /// A cycle has seen that PostgreSQL is no primary, and began nothing that makes it one.
    is_read_only: bool,
    detachment: Option<Detachment>,
    silent_primary: Option<MemberName>,
    /// The earliest time at which the commits of a primary that does not answer, or gives way, can have stopped.
    silent_since: Option<Millis>,
    /// Gets the cause and the length in milliseconds of the next stall that is worth an entry in the list of events.
    on_stall: Option<oneshot::Sender<(StallCause, u64)>>,
    /// The other members that do not answer either. It counts only with a silent primary.
    silent_members: Vec<MemberName>,
    standby_watch: StandbyWatch,
    /// The time of the last ping of each member that had missed no answer.
    pinged_at: BTreeMap<MemberName, Millis>,
    /// The same for all pings.
    heard_at: BTreeMap<MemberName, Millis>,
    commit_watch: CommitWatch,
    /// The last view has no leader.
    is_lock_free: bool,
    /// The agent itself stops the commits, so that is no stall.
    planned_stop: Option<PlannedStop>,
    /// The last failover has followed another one.
    is_failover_repeated: bool,
    /// The lease of this leader has ended or is about to, so its server stops whatever becomes of the lock.
    is_lease_over: bool,
    /// The last answer of the primary said that the ping of this standby does not count.
    is_ping_refused: bool,
    /// Some answer of a primary said that it needs no failsafe promise.
    are_old_promises_void: bool,
    /// [`run`] has ended, as by a panic.
    has_ended: bool,
}

impl Heartbeats {
    /// Creates the state of a member with this lease.
    pub fn new(lease: Arc<Lease>) -> Self {
        Self { lease, state: Mutex::default() }
    }

    /// Answers another member. A ping is noted only in an armed cluster, and only under the name of a member. The
    /// caller has checked that it comes from a member.
    pub fn answer(&self, ping: Option<Ping>, now: Millis) -> Heartbeat {
        let (has_lease, has_handed_over) =
            (self.lease.until(now).is_some(), self.lease.has_handed_over());
        let needs_no_promise = has_handed_over || self.lease.needs_no_promise(now);
        let gives_way = self.lease.gives_way();
        let mut state = self.state.lock();
        if let Some(Ping { from, has_missed }) = ping
            && state.armed_view.as_ref().is_some_and(|view| view.member(&from).is_some())
        {
            state.heard_at.insert(from.clone(), now);
            state.standby_watch.note_sign_of_life(&from);
            if !has_missed {
                state.pinged_at.insert(from, now);
            }
        }
        Heartbeat {
            has_lease,
            needs_no_promise,
            may_write: !state.is_read_only && !has_handed_over,
            cannot_detach: false,
            detachment: state.detachment.clone(),
            silent_primary: state.silent_primary.clone(),
            refuses_ping: false,
            gives_way: gives_way || state.is_lease_over,
        }
    }

    /// Shows the result of a cycle. The next cycle must not begin its read before this.
    pub(crate) fn on_cycle_ended(
        &self,
        settings: &HaSettings,
        loop_state: &LoopState,
        pg: &Observation,
    ) {
        let mut state = self.state.lock();
        let makes_primary = loop_state.task.is_some_and(|task| task.kind.concerns_a_primary());
        state.is_read_only = !(makes_primary || pg.alive && pg.may_become_primary());
        state.detachment.clone_from(&loop_state.detach.detachment);
        state.planned_stop = commit_watch::find_planned_stop(loop_state);
        state.is_failover_repeated = loop_state.detach.series_length > 1;
        state.standby_watch.update(settings, loop_state, pg);
        let view = loop_state.view.as_ref().map(|(view, _)| view);
        state.is_lock_free = view.is_some_and(|view| view.is_unlocked());
        if settings.fast_failover == FastFailoverMode::Off || settings.pause {
            state.armed_view = None;
        } else if let Some(view) = view.filter(|view| !view.is_unlocked()) {
            state.is_ping_refused &= view.leader_name() != Some(&settings.me);
            let takes_part = state.is_ping_refused
                || !state.standby_watch.is_empty()
                || check_watched(view).is_ok();
            // This cycle may have read its view before the one of `catch_up`.
            let is_older = |armed: &Arc<ClusterView>| {
                let in_sync = view.sync.as_ref().and_then(|it| it.value.leader.as_ref());
                armed.leader_name() == view.leader_name()
                    && in_sync.is_some_and(|name| Some(name) != view.leader_name())
            };
            let armed = state.armed_view.take().filter(is_older);
            state.armed_view = armed.or_else(|| takes_part.then(|| view.clone()));
            // The others see a new record of this member at once, but it starts no cycle here.
            let own = loop_state.published_record.as_ref().map(|(data, _)| (&settings.me, data));
            state.round_trip_ms = longest_round_trip_ms(view, own);
            state.pinged_at.retain(|name, _| view.member(name).is_some());
            state.heard_at.retain(|name, _| view.member(name).is_some());
        }
        if state.armed_view.is_some()
            && let Some(on_armed) = state.on_armed.take()
        {
            let _ = on_armed.send(());
        }
    }

    /// Ends the watch, because no cycle follows. A shutdown has its own way to stop PostgreSQL.
    pub(crate) fn disarm(&self) {
        let mut state = self.state.lock();
        (state.armed_view, state.planned_stop) = (None, Some(PlannedStop::Operation));
    }

    pub(crate) fn silent_primary(&self) -> Option<MemberName> {
        self.state.lock().silent_primary.clone()
    }

    /// Returns the earliest time at which the primary can have failed; `None`: it answers, or is not watched.
    pub fn primary_silent_since(&self) -> Option<Millis> {
        self.state.lock().silent_since
    }

    /// Waits until no commit has passed on this primary for a second. It has one waiter, and decides nothing.
    pub fn next_stall(&self) -> oneshot::Receiver<(StallCause, u64)> {
        let (on_stall, stall) = oneshot::channel();
        self.state.lock().on_stall = Some(on_stall);
        stall
    }

    /// True if the last round has found that the commits of this primary wait.
    pub fn is_stalled(&self) -> bool {
        self.state.lock().commit_watch.stall().is_some()
    }

    pub(crate) fn silent_members(&self) -> Vec<MemberName> {
        let state = self.state.lock();
        if state.silent_primary.is_some() { state.silent_members.clone() } else { Vec::new() }
    }

    /// Returns the standbys that do not answer this primary, each with the rounds that it has missed.
    pub fn suspected_standbys(&self) -> BTreeMap<MemberName, u64> {
        self.state.lock().standby_watch.missed(SUSPECT_ROUNDS)
    }

    /// Returns the same, and all standbys while commits wait for a confirmation in vain.
    pub(crate) fn doubted_standbys(&self) -> BTreeMap<MemberName, u64> {
        let state = self.state.lock();
        let unconfirmed = state.commit_watch.unconfirmed_rounds();
        let mut all = state.standby_watch.missed(SUSPECT_ROUNDS);
        for name in state.standby_watch.names().filter(|_| unconfirmed >= SUSPECT_ROUNDS) {
            let rounds = all.entry(name.clone()).or_default();
            *rounds = unconfirmed.max(*rounds);
        }
        all
    }

    pub(crate) fn are_old_promises_void(&self) -> bool {
        self.state.lock().are_old_promises_void
    }

    pub(crate) fn is_ping_refused(&self) -> bool {
        self.state.lock().is_ping_refused
    }

    /// Notes whether the primary counts the pings, and starts the cycle that publishes a change. A primary that counts
    /// none would step down at the next outage of the DCS, so the cluster must not stay armed.
    fn set_ping_refused(&self, is_refused: bool, events: &Events) {
        let was_refused = std::mem::replace(&mut self.state.lock().is_ping_refused, is_refused);
        if was_refused != is_refused {
            events.post(Event::Poke("the primary's answer to a ping"));
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Returns the members that have reached this agent, however late the answers are.
    fn heard_since(&self, since: Millis) -> Vec<MemberName> {
        names_since(&self.state.lock().heard_at, since)
    }

    fn pinged_since(&self, since: Millis) -> Vec<MemberName> {
        names_since(&self.state.lock().pinged_at, since)
    }

    /// Begins to watch the winner of an election. The cycle that has seen it may be waiting for its promotion.
    async fn catch_up(&self, ports: &Ports) {
        let is_due = |state: &SharedState| {
            state.is_lock_free && state.is_read_only && state.armed_view.is_some()
        };
        if !is_due(&self.state.lock()) {
            return;
        }
        let by = Deadline(ports.clock.now().plus(round_ms(ports, self) / 4));
        let Ok(view) = ports.dcs.load(Freshness::Watched, by).await else { return };
        let me = &ports.configuration.settings().me;
        let mut state = self.state.lock();
        if is_due(&state) && check_watched(&view).is_ok_and(|winner| winner.name != *me) {
            state.armed_view = Some(Arc::new(view));
        }
    }

    /// Returns the view of the armed cluster, as long as this member is its leader.
    fn view_led_by(&self, leader: &MemberName) -> Option<Arc<ClusterView>> {
        self.state.lock().armed_view.clone().filter(|view| view.leader_name() == Some(leader))
    }

    /// Waits until the cluster is armed, and returns its leader.
    async fn armed_leader(&self) -> MemberName {
        loop {
            let (on_armed, armed) = oneshot::channel();
            {
                let mut state = self.state.lock();
                if let Some(leader) = state.armed_view.as_ref().and_then(|view| view.leader_name())
                {
                    return leader.clone();
                }
                state.on_armed = Some(on_armed);
            }
            let _ = armed.await;
        }
    }
}

fn names_since(times: &BTreeMap<MemberName, Millis>, since: Millis) -> Vec<MemberName> {
    times.iter().filter(|(_, at)| **at >= since).map(|(name, _)| name.clone()).collect()
}

/// Notes the end of [`run`], however that ends, and starts the cycle that publishes it.
struct Running<'a>(&'a Heartbeats, &'a Events);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        commit_watch::reset(self.0);
        let mut state = self.0.state.lock();
        (state.has_ended, state.silent_primary) = (true, None);
        self.1.post(Event::Poke("the end of the heartbeats"));
    }
}

/// Takes this member's part whenever the cluster is armed. Runs until it is dropped.
pub async fn run(ports: Ports, heartbeats: Arc<Heartbeats>, events: Events) {
    let _running = Running(&heartbeats, &events);
    loop {
        let leader = heartbeats.armed_leader().await;
        if leader == ports.configuration.settings().me {
            let standbys = primary::watch_standbys(&ports, &heartbeats, &events, &leader);
            select(pin!(commit_watch::run(&ports, &heartbeats, &events)), pin!(standbys)).await;
            commit_watch::reset(&heartbeats);
            heartbeats.state.lock().is_lease_over = false;
        } else {
            standby::watch_primary(&ports, &heartbeats, &events, &leader).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::effect::Effects;
    use crate::tests::harness::Scenario;
    use futures::FutureExt;

    /// The end of the heartbeats starts a cycle, which shows it in the member's record.
    #[test]
    fn a_member_without_heartbeats_is_not_armed() {
        let scene = || {
            Scenario::replica().set(|script| script.settings.fast_failover = FastFailoverMode::On)
        };
        let (heartbeats, (events, mut queue)) = (Arc::new(Heartbeats::default()), Events::new());
        let mut running = Box::pin(run(scene().ports(), heartbeats.clone(), events));
        assert!(running.as_mut().now_or_never().is_none() && !heartbeats.has_ended());
        drop(running);
        assert!(heartbeats.has_ended() && queue.try_recv().is_ok());
        for has_ended in [false, true] {
            let mut scene = scene().remember(|state| state.detach.has_no_heartbeats = has_ended);
            let came = scene.cycle();
            let is_shown = came.done.publishes("no_heartbeats");
            assert_eq!(is_shown, has_ended, "{came:?}");
        }
    }

    #[test]
    fn a_standby_that_misses_answers_still_reaches_the_primary() {
        let mut view = ClusterView::default();
        let _ = Scenario::replica().set(|script| view = script.view.clone());
        let (heartbeats, member) = (Heartbeats::default(), view.members[0].name.clone());
        heartbeats.state.lock().armed_view = Some(Arc::new(view));
        heartbeats.answer(Some(Ping { from: "stranger".into(), has_missed: true }), Millis(5));
        assert!(heartbeats.heard_since(Millis(5)).is_empty());
        heartbeats.answer(Some(Ping { from: member.clone(), has_missed: true }), Millis(5));
        assert_eq!(heartbeats.heard_since(Millis(5)), [member]);
        assert!(heartbeats.heard_since(Millis(6)).is_empty());
        assert!(heartbeats.pinged_since(Millis(0)).is_empty());
    }

    /// Each change starts a cycle, which shows the refusal in the member's record.
    #[test]
    fn a_member_whose_pings_are_refused_is_not_armed() {
        let (heartbeats, (events, mut queue)) = (Heartbeats::default(), Events::new());
        for (is_refused, is_change) in [(false, false), (true, true), (true, false), (false, true)]
        {
            heartbeats.set_ping_refused(is_refused, &events);
            assert_eq!(queue.try_recv().is_ok(), is_change);
            let seen = heartbeats.is_ping_refused();
            let mut scene = Scenario::replica()
                .set(|script| script.settings.fast_failover = FastFailoverMode::On)
                .set(|script| {
                    script.settings.synchronous.mode =
                        hathi_model::settings::SynchronousMode::Quorum
                })
                .remember(|state| state.detach.is_ping_refused = seen);
            let came = scene.cycle();
            let is_shown = came.done.publishes("ping_refused");
            assert_eq!(is_shown, is_refused, "{came:?}");
        }
    }
}
