//! The context of one cycle: what it observed, what it remembers, and the questions that its steps share.
//!
//! The steps are in the modules above this one. None of them is called from here.

use crate::lease::{Lease, LockStatus, min_step_ms};
use crate::loop_state::LoopState;
use crate::rules::fencing::{self, DemotionMargins};
use crate::rules::leader_trace::find_leader_trace;
use crate::rules::schedule::{self, ScheduleState};
use crate::rules::sync::{active_record, is_same_name};
use crate::rules::target_timeline;
use crate::{fitness, promise};
use chrono::{DateTime, FixedOffset};
use hathi_dcs::{
    ClusterView, DcsError, Deadline, Freshness, Lsn, Member, MemberName, Millis, Role,
};
use hathi_model::decision::{Lock, ObservedAt, Reason};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::ports::Ports;
use hathi_model::rule::Rule;
use hathi_model::testing::branch_coverage;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::Upstream;
use std::sync::Arc;

/// Everything one cycle works with.
pub struct Cycle<'a> {
    pub ports: &'a Ports,
    pub lease: &'a Arc<Lease>,
    pub loop_state: &'a mut LoopState,
    pub settings: Arc<HaSettings>,
    /// The cluster as the DCS showed it; during a DCS outage the last known view.
    pub view: Arc<ClusterView>,
    pub pg: Observation,
    pub lock: Lock,
    pub reasons: Vec<Reason>,
    /// The earliest moment at which a rule needs another cycle, whatever this cycle decides.
    pub wake: Option<Millis>,
    pub observed_at: ObservedAt,
}

impl Cycle<'_> {
    /// Returns what this member is fit for now.
    pub fn assess_fitness(&self) -> fitness::Assessment {
        fitness::assess(self.ports, self.loop_state, &self.settings, &self.pg)
    }

    /// Records a rule that contributed to the decision.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn add_reason(&mut self, rule: Rule, why: impl Into<String>) {
        branch_coverage::mark_reached();
        self.reasons.push(Reason::new(rule, why));
    }

    /// Records a rule whose reason is logged as a warning.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn add_warning(&mut self, rule: Rule, why: impl Into<String>) {
        branch_coverage::mark_reached();
        self.reasons.push(Reason::warning(rule, why));
    }

    /// Records a rule that keeps this member from its work. If that lasts, the reason becomes part of a problem.
    #[cfg_attr(feature = "mutations", track_caller)]
    pub fn add_failure(&mut self, rule: Rule, why: String) {
        self.loop_state.progress.record_failure(&why);
        self.add_reason(rule, why);
    }

    /// Starts the next cycle at this moment at the latest, whatever this cycle decides.
    pub fn wake_at(&mut self, at: Millis) {
        self.wake = Some(self.wake.map_or(at, |other| other.min(at)));
    }

    pub fn my_name(&self) -> &MemberName {
        &self.settings.me
    }

    pub fn now(&self) -> Millis {
        self.ports.clock.now()
    }

    /// Deadline for one operation on the DCS that this cycle waits for; ends before a demotion must
    /// begin.
    pub fn dcs_deadline(&self) -> Deadline {
        self.deadline(self.settings.timing.retry_timeout_ms())
    }

    /// Returns the same deadline for a write by which the next cycle decides, whatever becomes of it.
    pub fn begin_write(&mut self) -> Deadline {
        self.distrust_cache();
        self.dcs_deadline()
    }

    /// Makes the next cycle read the DCS itself, because the copy that the watch keeps may be older than what this
    /// cycle has written or read.
    pub fn distrust_cache(&mut self) {
        self.loop_state.needs_latest_view = true;
    }

    /// Deadline for anything else that this cycle waits for: at most `limit_ms` milliseconds away,
    /// and before a demotion must begin.
    pub fn deadline(&self, limit_ms: u64) -> Deadline {
        bounded_deadline(self.lease, &self.settings, self.now(), limit_ms)
    }

    /// Returns such a deadline for the answers of other members.
    pub fn probe_deadline(&self) -> Deadline {
        self.deadline(PROBE_LIMIT_MS)
    }

    pub fn holds_lock(&self) -> bool {
        match &self.lock {
            Lock::Mine { .. } => true,
            Lock::Free | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => false,
        }
    }

    /// True if the lease has ended, or the view shows another leader. A process may stand still between two steps, so a
    /// view that is read in the middle of a leader's cycle may hold the records of its successor. (INV-12)
    pub fn has_lock_ended(&self) -> bool {
        self.view.leader_name().is_some_and(|name| name != self.my_name())
            || self.lease.until(self.now()).is_none()
    }

    /// Concludes from the view and the own lease who owns the leader lock. Where the two differ, the DCS is asked again
    /// before either is trusted.
    pub async fn resolve_lock(&mut self) -> Lock {
        let holder = self.view.leader_name().cloned();
        let is_mine = holder.as_ref() == Some(self.my_name());
        let lease_until = self.lease.until(self.now());
        if is_mine
            && !self.may_write()
            && self.lease.is_released()
            && !is_mutated(Mutation::KeepsALateKey)
        {
            return self.release_stale_key().await;
        }
        if self.loop_state.task.is_some_and(|task| task.releases_lock) {
            return holder.filter(|_| !is_mine).map_or(Lock::Free, |holder| Lock::Other { holder });
        }
        match (is_mine, lease_until) {
            (false, None) => holder.map_or(Lock::Free, |holder| Lock::Other { holder }),
            (true, Some(until)) => match self.lease.verdict() {
                LockStatus::Unreachable { since } if self.is_renewal_overdue(until) => {
                    let silent_for = self.now().since(since);
                    self.add_reason(Rule::LeaseDeadline, format!("no renewal for {silent_for} ms"));
                    Lock::Unseen { until: Some(until) }
                }
                // The lease was not renewed, and no error is known: the keeper is stuck, or its request is unanswered.
                // This cycle renews it, as long as there is time.
                LockStatus::Mine | LockStatus::NotOwner { .. } | LockStatus::None
                    if self.is_renewal_overdue(until) =>
                {
                    self.add_reason(
                        Rule::LeaseDeadline,
                        "the lease was not renewed in the background, so this cycle renews it",
                    );
                    self.confirm_lock().await;
                    self.lock.clone()
                }
                LockStatus::Mine
                | LockStatus::Unreachable { .. }
                | LockStatus::NotOwner { .. }
                | LockStatus::None => Lock::Mine { until },
            },
            (true, None) | (false, Some(_)) => self.reconfirm_lock(holder).await,
        }
    }

    /// True if PostgreSQL is a primary, or may be one in a moment.
    fn may_write(&self) -> bool {
        match &self.pg.server {
            ServerStatus::Primary { .. } => true,
            ServerStatus::Starting | ServerStatus::Unresponsive(_) => self.pg.is_primary,
            ServerStatus::Down | ServerStatus::Standby(_) => false,
        }
    }

    /// Releases a leader lock that carries this member's name although this member gave it up. A delayed renewal wrote
    /// it, or a request whose answer was not awaited. Left alone, it would keep the other members from leading until it
    /// expires.
    async fn release_stale_key(&mut self) -> Lock {
        let why = "releasing a leader lock in my name that I gave up before";
        self.add_reason(Rule::StaleLock, why);
        let by = self.dcs_deadline();
        // If the DCS does not receive this, the next cycle asks again, and the lock expires.
        let released = self.lease.release(self.ports, None, by).await;
        if !self.reload_view().await || self.view.leader_name() == Some(self.my_name()) {
            if let Err(error) = released {
                self.add_reason(Rule::StaleLock, format!("it was not given up: {error}"));
            }
            return Lock::Unseen { until: None };
        }
        self.view.leader_name().cloned().map_or(Lock::Free, |holder| Lock::Other { holder })
    }

    /// Renews the lease once because the DCS and the lease differ. The renewal also restores a leader lock that
    /// vanished under a healthy leader, if no other member took it.
    async fn reconfirm_lock(&mut self, mut view_holder: Option<MemberName>) -> Lock {
        let before = self.lease.until(self.now());
        if before.is_none() {
            // This process was frozen for long, or has just started. The view that shows its name
            // may be as old as that, and another member may have led and stopped since. A renewal
            // would restore the lock without an election. (INV-8, INV-17)
            if !self.reload_view().await {
                let why = "the leader lock has my name, and the store cannot be read now";
                self.add_reason(Rule::LockRechecked, why);
                return Lock::Unseen { until: None };
            }
            view_holder = self.view.leader_name().cloned();
            if view_holder.as_ref() != Some(self.my_name()) {
                self.add_reason(Rule::LockRechecked, "the leader lock in my name is gone");
                return view_holder.map_or(Lock::Free, |holder| Lock::Other { holder });
            }
        }
        let previous_view = self.view.clone();
        let renewal = self.lease.renew(self.ports, self.dcs_deadline()).await;
        match renewal {
            Ok(()) => {
                let why = "the store confirms that the leader lock is mine";
                self.add_reason(Rule::LockRechecked, why);
                let is_reloaded = self.reload_view().await;
                if before.is_some() || self.runs_as_primary_of(&previous_view) {
                    return self.confirmed_lock();
                }
                if !is_reloaded {
                    self.lease.end_locally();
                    return Lock::Unseen { until: None };
                }
                if self.view.leader_name() != Some(self.my_name())
                    || find_leader_trace(&previous_view, &self.view).is_some()
                {
                    let why = "another member may have led before I got the lock back";
                    self.add_reason(Rule::LockRechecked, why);
                    let by = self.dcs_deadline();
                    // If this fails, the lock expires: the lease is given up already.
                    let _ = self.lease.release(self.ports, None, by).await;
                    return Lock::Free;
                }
                self.confirmed_lock()
            }
            Err(DcsError::NotOwner { holder }) => {
                self.add_reason(Rule::LockLost, "the store says that I do not own the leader lock");
                match (before, holder.or(view_holder)) {
                    (Some(_), holder) => Lock::Lost { holder },
                    (None, Some(holder)) => Lock::Other { holder },
                    (None, None) => Lock::Free,
                }
            }
            Err(error) => {
                let why = format!("the leader lock could not be checked: {error}");
                self.add_reason(Rule::DcsUnreadable, why);
                if is_mutated(Mutation::UnreachableIsLost) {
                    return Lock::Lost { holder: None };
                }
                Lock::Unseen { until: self.lease.until(self.now()) }
            }
        }
    }

    /// True if a primary on the cluster's timeline runs here. Such a primary has led without
    /// interruption: otherwise its guard would have stopped it.
    fn runs_as_primary_of(&self, previous_view: &ClusterView) -> bool {
        match &self.pg.server {
            ServerStatus::Primary { timeline, .. } => {
                Some(*timeline) >= previous_view.history.cluster_timeline()
            }
            ServerStatus::Unresponsive(_) => self.pg.is_primary,
            ServerStatus::Down | ServerStatus::Starting | ServerStatus::Standby(_) => false,
        }
    }

    /// The lock according to the last confirmation of the lease.
    pub fn confirmed_lock(&self) -> Lock {
        match self.lease.until(self.now()) {
            Some(until) => Lock::Mine { until },
            None => Lock::Unseen { until: None },
        }
    }

    /// Renews the lease before a step that cannot be undone. False: this member does not own the
    /// leader lock, or the DCS did not confirm it.
    pub async fn confirm_lock(&mut self) -> bool {
        if self.lease.until(self.now()).is_none() {
            // Another member may have led since, and a renewal would restore the lock without an election. The next
            // cycle reads who owns it. (INV-17)
            let why = "the lease ran out before the lock could be confirmed";
            self.add_reason(Rule::LockRechecked, why);
            self.lock = Lock::Unseen { until: None };
            return false;
        }
        match self.lease.renew(self.ports, self.dcs_deadline()).await {
            Ok(()) => {
                self.lock = self.confirmed_lock();
                true
            }
            Err(DcsError::NotOwner { holder }) => {
                self.add_reason(Rule::LockLost, "the store says that I do not own the leader lock");
                self.lock = Lock::Lost { holder };
                false
            }
            Err(error) => {
                let why = format!("the leader lock could not be renewed: {error}");
                self.add_reason(Rule::LockNotRenewed, why);
                self.lock = Lock::Unseen { until: self.lease.until(self.now()) };
                false
            }
        }
    }

    /// Repeats the observation of PostgreSQL.
    pub async fn observe_again(&mut self) {
        let by = self.deadline(OBSERVATION_LIMIT_MS);
        self.pg = self.ports.postgres.observe(by).await;
        self.observed_at.postgres = self.now();
    }

    /// Reads the DCS again, not its cached copy. False: it did not answer, and the view is
    /// unchanged.
    pub async fn reload_view(&mut self) -> bool {
        self.distrust_cache();
        let dcs_requested = self.now();
        let Ok(view) = self.ports.dcs.load(Freshness::Latest, self.dcs_deadline()).await else {
            return false;
        };
        self.observed_at =
            ObservedAt { dcs_requested, dcs_answered: self.now(), ..self.observed_at };
        let view = Arc::new(view);
        self.loop_state.on_view(&view, self.now());
        self.view = apply_failsafe_promise(self.ports, view, &self.settings.me);
        true
    }

    /// True if a lease with this end requires an action by now: asking the members in failsafe
    /// mode, or the demotion.
    fn is_renewal_overdue(&self, until: Millis) -> bool {
        !is_mutated(Mutation::IgnoreLeaseDeadline)
            && self.now() >= fencing::first_action_at(&self.settings, until)
    }

    /// True if the lease ran down during this cycle, although each step kept its deadline. The rest of the lease is
    /// reserved for the members' failsafe promises or for the demotion.
    pub fn is_lease_running_out(&self) -> bool {
        match &self.lock {
            Lock::Mine { .. } => match self.lease.until(self.now()) {
                Some(until) => self.is_renewal_overdue(until),
                None => !is_mutated(Mutation::IgnoreLeaseDeadline),
            },
            Lock::Free | Lock::Other { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => false,
        }
    }

    /// True if the demotion must begin now to be done before the lease ends at `until`.
    pub fn is_demotion_due(&self, until: Millis) -> bool {
        !is_mutated(Mutation::IgnoreLeaseDeadline)
            && self.now() >= until.minus(DemotionMargins::of(self.settings.timing).demote)
    }

    /// Takes what this cycle wrote to `/sync` into its view, for the decisions after it.
    pub fn set_sync_record(&mut self, record: Option<(hathi_dcs::SyncState, hathi_dcs::Version)>) {
        let mut view = (*self.view).clone();
        view.sync = record.map(|(value, version)| hathi_dcs::Stored { value, version });
        self.view = Arc::new(view);
    }

    /// The WAL position of this server that a successor is compared with.
    pub fn my_lsn(&self) -> Lsn {
        match &self.pg.server {
            ServerStatus::Primary { lsn, .. } => *lsn,
            ServerStatus::Standby(standby) => standby.lsn(),
            // A dead primary has no position, so the one that it published last counts.
            ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                self.view.status.optime
            }
        }
    }

    /// The address of a member's PostgreSQL; `None` if its record has none, or if this member must not stream from it.
    pub fn upstream(&self, name: &MemberName) -> Option<Upstream> {
        let data =
            &self.view.member(name).filter(|member| !self.must_not_stream_from(member))?.data;
        let conn_url = data.conn_url.clone()?;
        let alias = data.namesakes.iter().any(|name| is_same_name(name, self.my_name()));
        Some(Upstream { name: name.clone(), conn_url, remote: false, alias, lacks_slot: false })
    }

    /// Chooses the timeline towards which the next start recovers.
    pub fn update_target_timeline(&mut self) {
        let before = self.loop_state.target_timeline;
        let next =
            target_timeline::next(before, &self.settings, &self.view, &self.pg, self.holds_lock());
        if next.wanted != before.wanted {
            self.ports.postgres.set_target_timeline(next.wanted);
        }
        self.loop_state.target_timeline = next;
    }

    /// Judges a schedule by the wall clock. A later schedule starts a cycle when it is due.
    pub fn schedule_state(&mut self, at: &DateTime<FixedOffset>) -> ScheduleState {
        let ahead_ms =
            at.timestamp_millis().saturating_sub(self.ports.clock.wall().timestamp_millis());
        let due =
            schedule::classify(ahead_ms, self.settings.timing.loop_wait_ms(), self.settings.pause);
        if let ScheduleState::Later(ms) = due {
            let at = self.now().plus(ms);
            self.wake_at(at);
        }
        due
    }

    /// True if this cluster follows another one.
    pub fn is_standby_cluster(&self) -> bool {
        self.settings.standby_cluster.is_some() && !is_mutated(Mutation::StandbyClusterPromotes)
    }

    /// True if this standby must not stream from the member: it has promised so, or the member is a primary that
    /// `/sync` shows as replaced. Such a primary may even own the lock, until its next cycle.
    fn must_not_stream_from(&self, member: &Member) -> bool {
        let is_replaced = active_record(&self.settings, &self.view)
            .and_then(|record| record.value.leader.as_ref())
            .is_some_and(|leader| !is_same_name(leader, &member.name));
        // Patroni, and an operator in a pause, promote before `/sync` is written.
        let is_old = member
            .data
            .timeline
            .zip(self.pg.wal_end())
            .is_some_and(|(its, mine)| its <= mine.timeline);
        (self.loop_state.detach.is_detached_from(&member.name)
            && !is_mutated(Mutation::AttachesByOldView))
            || (is_replaced && is_old && member.data.role == Some(Role::Primary))
    }
}

/// Returns a deadline at most `limit_ms` milliseconds away that ends before a demotion must begin.
pub fn bounded_deadline(
    lease: &Lease,
    settings: &HaSettings,
    now: Millis,
    limit_ms: u64,
) -> Deadline {
    let by = Deadline(now.plus(limit_ms));
    match lease.guarded_until(now) {
        Some(until) => {
            let at = fencing::first_action_at(settings, until);
            let step_end = now.plus(min_step_ms(settings.timing));
            // Late steps must not use up the time for an immediate stop, however many they are.
            let margins = DemotionMargins::of(settings.timing);
            let (immediate_at, guard_at) =
                (until.minus(margins.immediate), until.minus(margins.guard));
            let step_end = if now < immediate_at {
                step_end.min(immediate_at)
            } else if now < guard_at {
                step_end.min(now.plus(guard_at.since(now) / 2))
            } else {
                step_end
            };
            by.earlier(Deadline(at.max(step_end)))
        }
        None => by,
    }
}

/// The time in which a member has to answer, in milliseconds. Patroni waits as long.
pub const PROBE_LIMIT_MS: u64 = 2_000;

/// Limit for one observation of PostgreSQL, which runs beside the read of the DCS.
pub const OBSERVATION_LIMIT_MS: u64 = 2_000;

/// Shows the primary to which this member gave a failsafe promise as the leader, if the DCS shows none.
pub fn apply_failsafe_promise(
    ports: &Ports,
    view: Arc<ClusterView>,
    me: &MemberName,
) -> Arc<ClusterView> {
    let now = ports.clock.now();
    let promise = if view.leader.is_none() { ports.promises.current_promise(now) } else { None };
    promise::with_promised_leader(view, promise, me)
}
