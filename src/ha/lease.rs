//! The lease of the leader lock, and the keeper, a small task that renews it.
//!
//! The lease counts from before the request was sent, and is a twentieth shorter than the ttl. So a clock that is 5 %
//! wrong never makes it last longer than the lock in the DCS (INV-28). Every operation on the leader lock goes through
//! here, one at a time, so that a delayed renewal cannot bring back a lock that was just released. Nothing here
//! decides: the HA loop reads the status.

use crate::events::Events;
use crate::rules::fencing::DemotionMargins;
use futures::FutureExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use hathi_dcs::{DcsError, Deadline, Freshness, MemberName, Millis, Status, Timing};
use hathi_model::event::Event;
use hathi_model::ports::Ports;
use hathi_model::settings::FastFailoverMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The least time for a step that a cycle waits for, in milliseconds, however late it is.
pub fn min_step_ms(timing: Timing) -> u64 {
    (timing.ttl_ms() / 20).min(500)
}

/// The length of the lease that a confirmed renewal gives, in milliseconds from before it was sent.
/// (INV-28)
pub fn lease_duration_ms(timing: Timing) -> u64 {
    timing.ttl_ms() - timing.ttl_ms() / 20
}

/// If two cycles end further apart than this, the end of the second one wakes the keeper. Shorter than any ttl.
const LATE_CYCLE_MS: u64 = 1_500;

fn lease_end(ports: &Ports, sent: Millis, timing: Timing) -> Millis {
    if is_mutated(Mutation::LeaseTooLong) {
        return ports.clock.now().plus(timing.ttl_ms() + timing.ttl_ms() / 4);
    }
    sent.plus(lease_duration_ms(timing))
}

/// The last answer of the DCS about the leader lock, or that there was none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockStatus {
    /// This member has not asked for the lock yet, or has released it.
    None,
    /// This member owns it.
    Mine,
    /// Another member owns it, or no member does.
    NotOwner { holder: Option<MemberName> },
    /// No answer since this moment. The lease that was confirmed before is valid until it ends.
    Unreachable { since: Millis },
}

#[derive(Debug)]
struct LeaseState {
    /// The end of the lease that the DCS confirmed.
    until: Option<Millis>,
    /// The end of the time that all members' failsafe promises give during a DCS outage.
    promised_until: Option<Millis>,
    /// The end of a lease that was lost, until this member gives it up or gets a new one.
    lost_until: Option<Millis>,
    /// The running cycle has asked for such promises, and may still extend the lease by them.
    has_asked_for_promises: bool,
    verdict: LockStatus,
    /// Time of the next renewal.
    renew_at: Millis,
    /// Time at which the HA loop last finished a cycle. If it is stuck, the lease is not renewed.
    last_cycle: Millis,
    closed: bool,
    /// The owner leads a standby cluster and cannot write: a renewal does not arm the guard.
    read_only: bool,
    /// This member released or lost the lock, and has not asked for it since. If the DCS shows its name now, a delayed
    /// request wrote it.
    is_released: bool,
    /// The last operation on the lock was a release, which comes only after the writes have ended.
    has_handed_over: bool,
    /// Commits have stopped here, so this member leaves its lock to the standbys that revoke it.
    gives_way: bool,
}

impl LeaseState {
    /// The time at which this member must stop acting as the leader.
    fn end(&self) -> Option<Millis> {
        self.until.max(self.promised_until)
    }

    fn clear(&mut self) {
        self.until = None;
        self.promised_until = None;
        self.lost_until = None;
    }
}

/// Answers in place of a [`Lease`] while a cycle is recorded or replayed. Each method stands for the method of that
/// name.
pub trait LeaseAnswers: std::fmt::Debug + Send + Sync {
    fn until(&self, now: Millis) -> Option<Millis>;
    fn verdict(&self) -> LockStatus;
    fn is_released(&self) -> bool;
    fn acquire(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>>;
    fn take(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>>;
    fn renew(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>>;
    fn rewrite(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>>;
    fn release<'a>(
        &'a self,
        status: Option<&'a Status>,
        by: Deadline,
    ) -> BoxFuture<'a, Result<(), DcsError>>;
    fn note_failsafe_request(&self);
    fn extend_by_failsafe(&self, sent: Millis) -> bool;
    fn failsafe_until(&self, now: Millis) -> Option<Millis>;
    fn guarded_until(&self, now: Millis) -> Option<Millis>;
    fn shorten(&self);
    fn end_locally(&self);
    fn disable_fencing(&self, yes: bool);
    fn close(&self);
    fn cycle_done(&self, now: Millis);
}

/// The lease of the leader lock, shared by the cycles, the tasks and the keeper.
#[derive(Debug)]
pub struct Lease {
    state: Mutex<LeaseState>,
    /// Allows one operation on the leader lock at a time.
    operation_lock: futures::lock::Mutex<()>,
    wakeup: Mutex<mpsc::Sender<()>>,
    wakeup_receiver: Mutex<Option<mpsc::Receiver<()>>>,
    /// Answers instead, while a cycle is recorded or replayed.
    recorder: Option<Box<dyn LeaseAnswers>>,
}

impl Default for Lease {
    fn default() -> Self {
        let (wakeup, wakeup_receiver) = mpsc::channel(1);
        Self {
            state: Mutex::new(LeaseState {
                until: None,
                promised_until: None,
                lost_until: None,
                has_asked_for_promises: false,
                verdict: LockStatus::None,
                renew_at: Millis(0),
                last_cycle: Millis(0),
                closed: false,
                read_only: false,
                is_released: false,
                has_handed_over: false,
                gives_way: false,
            }),
            operation_lock: futures::lock::Mutex::new(()),
            wakeup: Mutex::new(wakeup),
            wakeup_receiver: Mutex::new(Some(wakeup_receiver)),
            recorder: None,
        }
    }
}

/// The time at which a request was sent, and the timing in force then. The configuration may change
/// before the answer arrives, but the answer is about the lease that was requested. (INV-28)
#[derive(Clone, Copy)]
struct SentRequest {
    at: Millis,
    timing: Timing,
}

impl SentRequest {
    fn now(ports: &Ports) -> Self {
        Self { at: ports.clock.now(), timing: ports.configuration.settings().timing }
    }
}

impl Lease {
    /// Creates a lease whose answers all come from `recorder`.
    pub(crate) fn replayed_from(recorder: Box<dyn LeaseAnswers>) -> Self {
        Self { recorder: Some(recorder), ..Self::default() }
    }

    /// Returns the time until which this member may act as the leader; `None` if it is not the leader, or the
    /// lease has ended.
    pub fn until(&self, now: Millis) -> Option<Millis> {
        if let Some(recorder) = &self.recorder {
            return recorder.until(now);
        }
        self.state.lock().end().filter(|until| now < *until)
    }

    /// Returns the end of the lease that the guard enforces. That is also a lease that was lost: its primary runs on
    /// while it asks for a free lock.
    pub fn guarded_until(&self, now: Millis) -> Option<Millis> {
        if let Some(recorder) = &self.recorder {
            return recorder.guarded_until(now);
        }
        let state = self.state.lock();
        state.end().or(state.lost_until).filter(|until| now < *until)
    }

    /// The end of the members' failsafe promises, if this primary goes on by them during a DCS outage.
    pub fn failsafe_until(&self, now: Millis) -> Option<Millis> {
        if let Some(recorder) = &self.recorder {
            return recorder.failsafe_until(now);
        }
        self.state.lock().promised_until.filter(|until| now < *until)
    }

    /// The end of the lease that the DCS itself confirmed.
    pub fn confirmed_until(&self, now: Millis) -> Option<Millis> {
        self.state.lock().until.filter(|until| now < *until)
    }

    /// True if this member leads, and no promise that was given before `now` can extend its lease.
    pub(crate) fn needs_no_promise(&self, now: Millis) -> bool {
        let state = self.state.lock();
        state.until > Some(now) && state.promised_until.is_none() && !state.has_asked_for_promises
    }

    /// Notes that this cycle is about to ask for promises.
    pub(crate) fn note_failsafe_request(&self) {
        match &self.recorder {
            Some(recorder) => recorder.note_failsafe_request(),
            None => self.state.lock().has_asked_for_promises = true,
        }
    }

    /// Extends the lease because every member of `/failsafe` promised not to run for leader. `sent`: when the first of
    /// these requests was sent. The lease and the guard's deadline last as long as after a renewal sent then. False:
    /// the lease has ended, or the DCS answered meanwhile that another member owns the lock.
    pub(crate) fn extend_by_failsafe(&self, ports: &Ports, sent: Millis) -> bool {
        if let Some(recorder) = &self.recorder {
            return recorder.extend_by_failsafe(sent);
        }
        let settings = ports.configuration.settings();
        let now = ports.clock.now();
        let mut state = self.state.lock();
        if state.end().is_none_or(|until| until <= now) {
            return false;
        }
        let mut until = sent.plus(lease_duration_ms(settings.timing));
        if is_mutated(Mutation::FailsafeLeaseTooLong) {
            until = now.plus(settings.timing.ttl_ms() * 3 / 2);
        }
        state.promised_until = state.promised_until.max(Some(until));
        let until = state.end().unwrap_or(until);
        drop(state);
        if !settings.pause && !is_mutated(Mutation::IgnoreLeaseDeadline) {
            ports.fence.protect_until(until.minus(DemotionMargins::of(settings.timing).guard));
        }
        ports.watchdog.keep_alive(until);
        self.wake_keeper();
        true
    }

    /// The last answer of the DCS about the leader lock.
    pub(crate) fn verdict(&self) -> LockStatus {
        if let Some(recorder) = &self.recorder {
            return recorder.verdict();
        }
        self.state.lock().verdict.clone()
    }

    /// True if this member gave up the lock: one in its name would be the result of a delayed request.
    pub fn is_released(&self) -> bool {
        if let Some(recorder) = &self.recorder {
            return recorder.is_released();
        }
        self.state.lock().is_released
    }

    /// Notes that the HA loop finished a cycle, which lets the keeper renew the lease.
    pub(crate) fn cycle_done(&self, now: Millis) {
        if let Some(recorder) = &self.recorder {
            return recorder.cycle_done(now);
        }
        self.state.lock().has_asked_for_promises = false;
        let before = std::mem::replace(&mut self.state.lock().last_cycle, now);
        // The keeper may have seen an HA loop without progress, as before the end of the first
        // cycle, and sleeps for long then.
        if now.since(before) > LATE_CYCLE_MS {
            self.wake_keeper();
        }
    }

    /// True if no cycle was finished for a whole ttl. False before the end of the first cycle.
    pub fn is_stuck(&self, now: Millis, timing: Timing) -> bool {
        let last_cycle = self.state.lock().last_cycle;
        last_cycle != Millis(0) && now.since(last_cycle) > timing.ttl_ms()
    }

    /// Ends the keeper. The lease is not released; it expires.
    pub fn close(&self) {
        if let Some(recorder) = &self.recorder {
            return recorder.close();
        }
        self.state.lock().closed = true;
        self.wake_keeper();
    }

    /// Acquires the leader lock if no member owns it.
    pub(crate) async fn acquire(&self, ports: &Ports, by: Deadline) -> Result<(), DcsError> {
        if let Some(recorder) = &self.recorder {
            return recorder.acquire(by).await;
        }
        let _operation = self.lock_operations(ports, by).await?;
        let sent = SentRequest::now(ports);
        // Whatever the answer is, this request may make this member the owner.
        self.state.lock().is_released = false;
        let outcome = ports.dcs.acquire_leader(by).await;
        self.record_result(ports, sent, outcome)
    }

    /// Takes the leader lock after a bootstrap.
    pub(crate) async fn take(&self, ports: &Ports, by: Deadline) -> Result<(), DcsError> {
        if let Some(recorder) = &self.recorder {
            return recorder.take(by).await;
        }
        let _operation = self.lock_operations(ports, by).await?;
        let sent = SentRequest::now(ports);
        self.state.lock().is_released = false;
        let outcome = ports.dcs.take_leader(by).await;
        self.record_result(ports, sent, outcome)
    }

    /// Renews the leader lock now, and so asks the DCS whether this member still owns it.
    pub(crate) async fn renew(&self, ports: &Ports, by: Deadline) -> Result<(), DcsError> {
        if let Some(recorder) = &self.recorder {
            return recorder.renew(by).await;
        }
        let _operation = self.lock_operations(ports, by).await?;
        let sent = SentRequest::now(ports);
        // A renewal would create a revoked lock again.
        if self.gives_way()
            && ports.configuration.settings().fast_failover == FastFailoverMode::On
            && !is_mutated(Mutation::TakesLockBack)
            && let Err(error) = read_own_lock(ports, by).await
        {
            return self.record_result(ports, sent, Err(error));
        }
        let outcome = ports.dcs.renew_leader(by).await;
        self.record_result(ports, sent, outcome)
    }

    /// Asks the DCS whether this member still owns the leader lock. That renews nothing, and defeats no revocation.
    pub(crate) async fn read(&self, ports: &Ports, by: Deadline) -> Result<(), DcsError> {
        let _operation = self.lock_operations(ports, by).await?;
        let sent = SentRequest::now(ports);
        match read_own_lock(ports, by).await {
            Err(error) if error.says_not_owner() => self.record_result(ports, sent, Err(error)),
            other => other,
        }
    }

    pub(crate) fn gives_way(&self) -> bool {
        self.state.lock().gives_way
    }

    /// Returns the former value.
    pub(crate) fn set_gives_way(&self, yes: bool) -> bool {
        std::mem::replace(&mut self.state.lock().gives_way, yes)
    }

    /// Renews the leader lock, and defeats every revocation that is under way. A lease that has ended is not brought
    /// back.
    pub(crate) async fn rewrite(&self, ports: &Ports, by: Deadline) -> Result<(), DcsError> {
        if let Some(recorder) = &self.recorder {
            return recorder.rewrite(by).await;
        }
        let _operation = self.lock_operations(ports, by).await?;
        let sent = SentRequest::now(ports);
        if self.until(sent.at).is_none() {
            return Err(DcsError::NotOwner { holder: None });
        }
        let outcome = ports.dcs.rewrite_leader(by).await;
        self.record_result(ports, sent, outcome)
    }

    /// True if this member released the lock itself, which it does only when nothing can be written here. (INV-23)
    pub(crate) fn has_handed_over(&self) -> bool {
        let state = self.state.lock();
        state.is_released && state.has_handed_over
    }

    /// Releases the leader lock. The lease ends before the request is sent: whatever the DCS answers, this member is
    /// not the leader any more. (INV-23)
    pub(crate) async fn release(
        &self,
        ports: &Ports,
        status: Option<&Status>,
        by: Deadline,
    ) -> Result<(), DcsError> {
        if let Some(recorder) = &self.recorder {
            return recorder.release(status, by).await;
        }
        let now = ports.clock.now();
        let has_run_out = self.state.lock().end().is_some_and(|until| until <= now);
        self.note_release();
        if has_run_out {
            // The DCS compares only the name, and another agent may own the lock by now. The next cycle finds out whose it
            // is.
            return Err(DcsError::NotOwner { holder: None });
        }
        let _operation = self.lock_operations(ports, by).await?;
        // A renewal that was under way may have been confirmed in between.
        self.note_release();
        ports.dcs.release_leader(status, by).await
    }

    fn note_release(&self) {
        self.end_locally();
        let mut state = self.state.lock();
        (state.is_released, state.has_handed_over) = (true, true);
    }

    /// Shortens the lease to a ttl that was just reduced. The next request makes the lock in the
    /// DCS this short, even if its answer is lost. (INV-28)
    pub(crate) fn shorten(&self, ports: &Ports) {
        if let Some(recorder) = &self.recorder {
            return recorder.shorten();
        }
        let SentRequest { at, timing } = SentRequest::now(ports);
        let limit = at.plus(lease_duration_ms(timing));
        let mut state = self.state.lock();
        if state.end().is_some_and(|until| until > limit) {
            state.until = state.until.map(|until| until.min(limit));
            state.promised_until = state.promised_until.map(|until| until.min(limit));
            state.renew_at = at;
            let read_only = state.read_only;
            drop(state);
            if !read_only && !ports.configuration.settings().pause {
                ports.fence.protect_until(limit.minus(DemotionMargins::of(timing).guard));
            }
            // Earlier than before, and so within the confirmed lease.
            ports.watchdog.keep_alive(limit);
            self.wake_keeper();
        }
    }

    /// Turns the fencing off while the owner of the lock leads a standby cluster: there is no primary to fence, and a
    /// DCS outage must not stop its PostgreSQL. After `false` the next renewal arms the guard again, before anything is
    /// promoted.
    pub(crate) fn disable_fencing(&self, ports: &Ports, yes: bool) {
        if let Some(recorder) = &self.recorder {
            return recorder.disable_fencing(yes);
        }
        self.state.lock().read_only = yes;
        if yes {
            ports.fence.disarm();
        }
    }

    /// Ends the lease here, because another member or none owns the lock. Writes nothing to the
    /// DCS.
    pub(crate) fn end_locally(&self) {
        if let Some(recorder) = &self.recorder {
            return recorder.end_locally();
        }
        let mut state = self.state.lock();
        state.clear();
        state.verdict = LockStatus::None;
    }

    /// Waits until no other operation on the lock is under way, but not longer than `by`.
    async fn lock_operations(
        &self,
        ports: &Ports,
        by: Deadline,
    ) -> Result<futures::lock::MutexGuard<'_, ()>, DcsError> {
        let started_at = ports.clock.now();
        futures::select_biased! {
            guard = self.operation_lock.lock().fuse() => Ok(guard),
            () = ports.clock.sleep_until(by.0).fuse() => Err(DcsError::unreachable(
                ports.dcs.kind(),
                ports.clock.now().since(started_at),
                "another operation on the leader key has had no answer yet",
            )),
        }
    }

    fn record_result(
        &self,
        ports: &Ports,
        sent: SentRequest,
        outcome: Result<(), DcsError>,
    ) -> Result<(), DcsError> {
        let settings = ports.configuration.settings();
        let SentRequest { at: sent, timing } = sent;
        // If the ttl was shortened in between, the shorter one applies to requests sent since.
        // (INV-28)
        let timing = if settings.timing.ttl < timing.ttl { settings.timing } else { timing };
        let mut state = self.state.lock();
        state.has_handed_over = false;
        match &outcome {
            Ok(()) => {
                let until = lease_end(ports, sent, timing);
                state.clear();
                state.until = Some(until);
                state.verdict = LockStatus::Mine;
                state.is_released = false;
                state.renew_at = sent.plus(timing.loop_wait_ms().min(timing.ttl_ms() / 3));
                let read_only = state.read_only;
                drop(state);
                // In pause the operator is responsible for PostgreSQL.
                if !settings.pause && !read_only && !is_mutated(Mutation::IgnoreLeaseDeadline) {
                    ports.fence.protect_until(until.minus(DemotionMargins::of(timing).guard));
                }
                ports.watchdog.keep_alive(until); // In a pause it is not armed.
                self.wake_keeper();
            }
            Err(DcsError::NotOwner { holder }) => {
                let lost_until = state.end().or(state.lost_until);
                state.clear();
                state.lost_until = lost_until;
                state.verdict = LockStatus::NotOwner { holder: holder.clone() };
                // A DCS may know this member's name, but not the lease of this agent process.
                state.is_released = holder.as_ref() != Some(&settings.me);
            }
            Err(
                DcsError::Conflict { .. }
                | DcsError::Unreachable { .. }
                | DcsError::Refused { .. }
                | DcsError::NotRetriable { .. },
            ) => {
                if !matches!(state.verdict, LockStatus::Unreachable { .. }) {
                    state.verdict = LockStatus::Unreachable { since: sent };
                }
                // Try again soon, but not in a tight loop if the DCS refuses at once.
                state.renew_at = ports.clock.now().plus((timing.ttl_ms() / 10).min(1_000));
                drop(state); // No port is called under a lock.
                if is_mutated(Mutation::KeepAliveWithoutLock) {
                    ports.watchdog.keep_alive(ports.clock.now().plus(lease_duration_ms(timing)));
                }
            }
        }
        outcome
    }

    fn wake_keeper(&self) {
        // If the channel is full, the keeper is awake already.
        let _ = self.wakeup.lock().try_send(());
    }

    fn next_keeper_step(&self, now: Millis, timing: Timing) -> KeeperStep {
        let state = self.state.lock();
        if state.closed {
            return KeeperStep::End;
        }
        match state.end() {
            None => KeeperStep::Wait,
            // The lease has expired: only the HA loop may ask for the lock again.
            Some(until) if until <= now => KeeperStep::Wait,
            Some(_) if now.since(state.last_cycle) > timing.ttl_ms() => KeeperStep::LoopIsStuck,
            Some(_) if state.renew_at <= now => KeeperStep::Renew,
            Some(_) => KeeperStep::SleepUntil(state.renew_at),
        }
    }
}

async fn read_own_lock(ports: &Ports, by: Deadline) -> Result<(), DcsError> {
    let holder = ports.dcs.load(Freshness::Latest, by).await?.leader_name().cloned();
    let is_mine = holder.as_ref() == Some(&ports.configuration.settings().me);
    if is_mine { Ok(()) } else { Err(DcsError::NotOwner { holder }) }
}

enum KeeperStep {
    End,
    Wait,
    SleepUntil(Millis),
    Renew,
    /// No cycle was finished for a whole ttl: let the lease expire.
    LoopIsStuck,
}

/// The keeper: renews the lease as long as this member owns the lock and the HA loop makes
/// progress. Runs beside the HA loop, on a thread that nothing else can delay; ends with
/// [`Lease::close`].
pub async fn run_keeper(ports: Ports, lease: std::sync::Arc<Lease>, events: Events) {
    let Some(mut wakeup_receiver) = lease.wakeup_receiver.lock().take() else { return };
    loop {
        let now = ports.clock.now();
        let timing = ports.configuration.settings().timing;
        match lease.next_keeper_step(now, timing) {
            KeeperStep::End => return,
            KeeperStep::Wait | KeeperStep::LoopIsStuck => {
                let later = ports.clock.sleep_until(now.plus(timing.ttl_ms()));
                futures::select_biased! {
                    _ = wakeup_receiver.next() => {}
                    () = later.fuse() => {}
                }
            }
            KeeperStep::SleepUntil(at) => {
                futures::select_biased! {
                    _ = wakeup_receiver.next() => {}
                    () = ports.clock.sleep_until(at).fuse() => {}
                }
            }
            KeeperStep::Renew => {
                let before = lease.verdict();
                let by = Deadline(now.plus(timing.retry_timeout_ms()));
                // The lease keeps the result, and the HA loop reads it there.
                let _ = lease.renew(&ports, by).await;
                if lease.verdict() != before {
                    events.post(Event::Lease);
                }
            }
        }
    }
}
