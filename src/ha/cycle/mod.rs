//! One cycle of the HA loop: observe, decide, act.
//!
//! `situation` names what the cycle has to deal with, `decide` calls the file of that situation, and `perform` carries
//! out the action that it asks for. A cycle never waits for PostgreSQL's long work: it returns a [`Task`], which runs
//! beside the cycles.

mod command;
mod creation;
mod dcs_outage;
mod decide;
mod election;
mod follower;
pub mod hang;
mod leader;
mod name;
mod operation;
mod outdated_dcs;
mod pause;
pub mod perform;
mod promotion_checks;
mod recovery;
mod remedies;
mod replication_slots;
mod restore;
mod restore_undo;
mod rewind;
mod situation;
mod slow_promotion;
mod standby_cluster;
mod startup;
mod unfinished_rewind;
mod upgrade;

use crate::automatic_config;
use crate::context::{Cycle, OBSERVATION_LIMIT_MS, apply_failsafe_promise, bounded_deadline};
use crate::cycle::decide::Findings;
use crate::cycle::perform::Outcome;
use crate::cycle::situation::Situation;
use crate::decision::Decision;
use crate::lease::{Lease, min_step_ms};
use crate::loop_state::LoopState;
use crate::rules::{fencing, progress, slots, timeline_origin};
use crate::switchover::preparation;
use crate::{commands, freshness, member_record, promise};
use hathi_dcs::{ClusterView, DcsError, Deadline, Freshness, Role, State};
use hathi_model::command::CommandReply;
use hathi_model::decision::{Lock, ObservedAt, Reason};
use hathi_model::observation::Observation;
use hathi_model::ports::Ports;
use hathi_model::rule::Rule;
use hathi_model::settings::ConfigSource;
use hathi_model::task::{Task, TaskKind};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::sync::Arc;

/// The result of one cycle, which the HA loop publishes and acts on.
pub struct CycleResult {
    /// The situation that has decided.
    pub situation: Situation,
    pub outcome: Outcome,
    /// As the cycle saw it last.
    pub lock: Lock,
    pub pg: Observation,
    pub view: Option<Arc<ClusterView>>,
    pub reasons: Vec<Reason>,
    /// The answer to an operator's command, if this cycle handled one.
    pub command_reply: Option<CommandReply>,
}

/// Runs one cycle. `urgent`: something happened, so the DCS is read instead of its cached copy.
pub async fn run_cycle(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    urgent: bool,
) -> CycleResult {
    let settings = ports.configuration.settings();
    let now = ports.clock.now();
    loop_state.failsafe.on_cycle(now);
    loop_state.switchover.failback.on_cycle();
    let freshness = required_freshness(loop_state, urgent);
    // Both end before the lease requires an action, however slow the DCS and PostgreSQL are.
    let read_by = bounded_deadline(lease, &settings, now, settings.timing.retry_timeout_ms());
    let observe_by = bounded_deadline(lease, &settings, now, OBSERVATION_LIMIT_MS);
    let clock = &ports.clock;
    let (mut pg, postgres, (loaded, answered)) = {
        let observed = async {
            let pg = observe_postgres(ports, lease, loop_state, observe_by).await;
            (pg, clock.now())
        };
        let read = async { (ports.dcs.load(freshness, read_by).await, clock.now()) };
        let ((pg, postgres), read) = futures::future::join(observed, read).await;
        (pg, postgres, read)
    };
    let mut observed_at = ObservedAt { dcs_requested: now, dcs_answered: answered, postgres };
    if answered.since(postgres) > freshness::max_age_ms(settings.timing)
        && !is_mutated(Mutation::ActsOnOldObservations)
    {
        // The DCS took long to answer, so the observation of PostgreSQL is too old to decide by.
        let by = bounded_deadline(lease, &settings, answered, OBSERVATION_LIMIT_MS);
        pg = observe_postgres(ports, lease, loop_state, by).await;
        observed_at.postgres = clock.now();
    }
    match loaded {
        Ok(view) => run_with_view(ports, lease, loop_state, pg, Arc::new(view), observed_at).await,
        Err(error) => run_without_dcs(ports, lease, loop_state, pg, &error, observed_at).await,
    }
}

/// Observes PostgreSQL. An agent that was killed may have left the watchdog armed, which would reset a machine on which
/// only a standby runs. The first cycle disarms it at once, without waiting for the DCS. (INV-26)
async fn observe_postgres(
    ports: &Ports,
    lease: &Lease,
    loop_state: &LoopState,
    by: Deadline,
) -> Observation {
    let pg = ports.postgres.observe(by).await;
    let task = loop_state.task.map(|task| task.kind);
    let now = ports.clock.now();
    if fencing::can_disarm_fence(&pg.server, task)
        && !pg.may_become_primary()
        && lease.until(now).is_none()
    {
        if loop_state.view.is_none() {
            ports.watchdog.disable();
        }
        // A lease that was lost limits the steps only while something can be written here.
        if lease.guarded_until(now).is_some() {
            lease.end_locally();
        }
    }
    pg
}

/// Accepts the copy that a watch of the DCS keeps up to date while the cluster has a leader and nothing happened. A
/// stalled watch would make the record of another agent with this name look abandoned.
/// In an outage that copy may show the old leader for a while. That is harmless, because a standby only waits then.
fn required_freshness(loop_state: &LoopState, urgent: bool) -> Freshness {
    let has_leader = loop_state.view.as_ref().is_some_and(|(view, _)| !view.is_unlocked());
    if has_leader && !urgent && !loop_state.needs_latest_view && loop_state.name.other.is_none() {
        Freshness::Watched
    } else {
        Freshness::Latest
    }
}

async fn run_with_view(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    pg: Observation,
    view: Arc<ClusterView>,
    observed_at: ObservedAt,
) -> CycleResult {
    loop_state.needs_latest_view = false;
    loop_state.follower.has_other_upstream = false;
    loop_state.on_view(&view, ports.clock.now());
    let mut reasons = Vec::new();
    apply_configuration(ports, loop_state, &view, &mut reasons).await;
    agree_on_ttl(ports, loop_state, &view, &mut reasons);
    lease.shorten(ports);
    let settings = ports.configuration.settings();
    timeline_origin::record_origin(&mut loop_state.origin, &view, &pg, &settings.me);
    let now = ports.clock.now();
    loop_state.failsafe.on_view(&view, settings.failsafe_mode, now);
    slots::record_wanted_slots(&settings, &view, &mut loop_state.slots, now);
    if let Some(promise) = ports.promises.current_promise(now) {
        let by = bounded_deadline(lease, &settings, now, min_step_ms(settings.timing));
        promise::end_if_waived(ports, &promise, &view, by).await;
    }
    // No event tells of the renewal after which the leader waives the promise.
    let may_be_waived = !view.is_unlocked() && ports.promises.current_promise(now).is_some();
    let wake = may_be_waived.then(|| ports.clock.now().plus(promise::WAIVER_POLL_MS));
    let promise = view.leader.is_none().then(|| promise::describe_promise(ports)).flatten();
    let view = apply_failsafe_promise(ports, view, &settings.me);
    let lock = Lock::Free;
    let observed_role = pg.role;
    let mut cycle =
        Cycle { ports, lease, loop_state, settings, view, pg, lock, reasons, wake, observed_at };
    if let Some(promise) = promise {
        cycle.add_reason(Rule::Promised, promise);
    }
    cycle.loop_state.gate.is_admitted &= lease.until(cycle.now()).is_some();
    cycle.lock = match name::judge(&mut cycle).await {
        Some(lock) => lock,
        None => cycle.resolve_lock().await,
    };
    promotion_checks::judge_own_data(&mut cycle);
    if cycle.loop_state.upgrade_idle_since.is_none() {
        cycle.update_target_timeline();
    }
    standby_cluster::update(&mut cycle);
    let shown = cycle.loop_state.detach.detachment.clone();
    let findings = decide::examine_view(&mut cycle).await;
    let (situation, mut outcome, reply) = command::decide_with_command(&mut cycle, &findings).await;
    cycle.report_role_change(observed_role, &outcome);
    update_progress(&mut cycle, &outcome);
    crate::sync::detachment::withdraw_if_over(&mut cycle);
    // The other standbys see a new detachment only after this cycle, and the next one follows at once.
    if cycle.loop_state.detach.detachment.as_ref().is_none_or(|it| Some(it) == shown.as_ref()) {
        cycle.finish(&mut outcome).await;
    }
    cycle.update_race_claim(&outcome);
    let view = Some(cycle.view.clone());
    cycle.conclude((situation, outcome), view, reply)
}

/// Runs the cycle when the DCS could not be read.
async fn run_without_dcs(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    pg: Observation,
    error: &DcsError,
    observed_at: ObservedAt,
) -> CycleResult {
    let view = loop_state.view.as_ref().map(|(view, _)| view.clone());
    let settings = ports.configuration.settings();
    timeline_origin::record_own_timeline(&mut loop_state.origin, &pg, &settings.me);
    loop_state.name.on_unreadable_dcs(observed_at.dcs_answered);
    let until = lease.until(ports.clock.now());
    let observed_role = pg.role;
    let mut cycle = Cycle {
        ports,
        lease,
        loop_state,
        settings,
        view: view.clone().unwrap_or_default(),
        pg,
        lock: Lock::Unseen { until },
        reasons: Vec::new(),
        wake: None,
        observed_at,
    };
    let reply = commands::refuse_without_dcs(&mut cycle);
    cycle.add_reason(Rule::DcsUnreadable, format!("the store could not be read: {error}"));
    if !cycle.settings.pause {
        dcs_outage::extend_lease_during_task(&mut cycle).await;
    }
    let decided = decide::decide(&mut cycle, &Findings::default()).await;
    cycle.report_role_change(observed_role, &decided.1);
    // In failsafe mode the lock counts as this member's again.
    cycle.distrust_cache();
    cycle.conclude(decided, view, reply)
}

/// Applies a changed `/config` before anything is decided.
async fn apply_configuration(
    ports: &Ports,
    loop_state: &mut LoopState,
    view: &ClusterView,
    reasons: &mut Vec<Reason>,
) {
    let Some(config) = &view.config else { return };
    if loop_state.last_seen.config_version == Some(config.version) || config.value.is_empty() {
        return;
    }
    loop_state.last_seen.config_version = Some(config.version);
    let was_read = ports.configuration.settings().config_source == ConfigSource::Read;
    if was_read && *config.value == ports.configuration.dynamic() {
        return;
    }
    if let Err(why) = ports.configuration.apply(&config.value).await {
        reasons.push(Reason::new(
            Rule::ConfigRejected,
            format!("/config keeps its old values: {why}"),
        ));
    }
}

/// Applies a ttl below Patroni's minimum of 20 s only while every member reports that it supports one. A member with a
/// longer ttl would rely on a failsafe promise that this member considers expired.
fn agree_on_ttl(
    ports: &Ports,
    loop_state: &mut LoopState,
    view: &ClusterView,
    reasons: &mut Vec<Reason>,
) {
    let settings = ports.configuration.settings();
    let others = view.members.iter().filter(|member| member.name != settings.me);
    let member_with_long_ttl = others.into_iter().find(|member| !member.data.short_ttl);
    let is_short = settings.short_ttl && member_with_long_ttl.is_none();
    if is_short == loop_state.last_seen.short_ttl {
        return;
    }
    loop_state.last_seen.short_ttl = is_short;
    ports.configuration.allow_short_ttl(is_short);
    let why = match member_with_long_ttl {
        Some(member) if settings.short_ttl => {
            format!("{} does not support a ttl below 20 s, so the ttl is 20 s", member.name)
        }
        Some(_) | None if is_short => "all members support a ttl below 20 s".to_owned(),
        Some(_) | None => "a ttl below 20 s is no longer used".to_owned(),
    };
    reasons.push(Reason::new(Rule::ShortTtl, why));
}

impl Cycle<'_> {
    /// Returns the result for the HA loop. `view`: `None` if the DCS has never been read.
    fn conclude(
        mut self,
        (situation, mut outcome): (Situation, Outcome),
        view: Option<Arc<ClusterView>>,
        command_reply: Option<CommandReply>,
    ) -> CycleResult {
        if matches!(self.lock, Lock::Lost { .. } | Lock::Unseen { .. }) {
            self.distrust_cache();
        }
        outcome.again_at = outcome.again_at.into_iter().chain(self.wake).min();
        let Self { lock, pg, reasons, .. } = self;
        CycleResult { situation, outcome, lock, pg, view, reasons, command_reply }
    }

    /// Tells the callbacks of a role that this cycle has given to the running standby. A task that restarts, stops or
    /// promotes the server runs a callback of its own. A primary is reported only with the leader lock, because its
    /// callback may take the clients' address from the leader.
    fn report_role_change(&self, observed_role: Role, outcome: &Outcome) {
        let has_task = self.loop_state.task.is_some() || outcome.start.is_some();
        let is_new_role = self.pg.role != observed_role && self.pg.role != Role::Primary;
        if is_new_role && self.pg.state == State::Running && !has_task {
            self.ports.postgres.report_role_change();
        }
    }

    /// Updates what this member may promise to others. A member that neither owns the leader lock nor may own it
    /// unknowingly can give failsafe promises again. A primary that owns the lock is bound by none.
    fn update_race_claim(&mut self, outcome: &Outcome) {
        let running = self.loop_state.task.map(|task| task.kind);
        let next_kind = outcome.start.as_ref().map(Task::kind);
        let concerns_primary =
            running.into_iter().chain(next_kind).any(TaskKind::concerns_a_primary);
        match &self.lock {
            Lock::Mine { .. } if self.pg.is_primary => {
                self.loop_state.election.race_view = None;
                self.ports.promises.forget_promise();
            }
            // The leader of a standby cluster updates `/status` itself, so a difference since the election is its own
            // doing.
            Lock::Mine { .. } if self.loop_state.leader.is_standby_leader => {
                self.loop_state.election.race_view = None
            }
            Lock::Mine { .. } | Lock::Unseen { .. } => {}
            Lock::Free | Lock::Other { .. } | Lock::Lost { .. } => {
                if !concerns_primary && !self.pg.is_primary {
                    self.ports.promises.resume_promises();
                }
            }
        }
    }

    /// Ends the cycle: first the replication slots, then the member record.
    async fn finish(&mut self, outcome: &mut Outcome) {
        if self.loop_state.last_seen.copy_choice != self.pg.copy_choice {
            self.loop_state.last_seen.copy_choice.clone_from(&self.pg.copy_choice);
            if let Some(choice) = self.pg.copy_choice.clone() {
                self.add_reason(Rule::CopyMethod, choice);
            }
        }
        if self.view.pending_failover().is_none() || self.view.leader_name() != Some(self.my_name())
        {
            self.loop_state.switchover.wait = None;
        }
        if self.is_lease_running_out() && outcome.start.is_none() {
            return self.wake_at(self.now());
        }
        let idle = self.loop_state.task.is_none()
            && outcome.start.is_none()
            && outcome.exit.is_none()
            && self.loop_state.name.is_held();
        // A standby must also note the `/status` of the cycle that begins its promotion.
        if idle || !self.pg.is_primary {
            self.watch_consumers().await;
        }
        // In an upgrade the positions in `/status` may be those of the other version.
        if !idle || !self.pg.alive || self.loop_state.upgrade_idle_since.is_some() {
            self.loop_state.slot_maintenance.announces_copy = false;
        } else {
            preparation::hasten_replay(self).await;
            self.record_slot_conditions().await;
            if let Some(copy) = self.maintain_slots(true).await {
                outcome.start =
                    perform::perform(self, Decision::task(copy.name(), copy)).await.start;
            }
            automatic_config::adjust(self).await;
        }
        // A slow DCS must not delay a task. It starts now, and the next cycle publishes the record.
        if outcome.start.is_some() || self.is_lease_running_out() {
            return self.wake_at(self.now());
        }
        if self.view.member(self.my_name()).is_none() {
            // The record has expired, so it is written even if its content is the same.
            self.loop_state.published_record = None;
        }
        let with_positions = self
            .loop_state
            .task
            .is_none_or(|task| matches!(task.kind, hathi_model::task::TaskKind::Promote));
        let settings = self.settings.clone();
        let by = self.dcs_deadline();
        member_record::publish(
            self.ports,
            self.loop_state,
            &settings,
            &self.pg,
            with_positions,
            by,
        )
        .await;
    }
}

/// Brings the watch over progress up to date.
fn update_progress(cycle: &mut Cycle<'_>, outcome: &Outcome) {
    let LoopState { follower, rewind, gate, .. } = &*cycle.loop_state;
    let end = progress::CycleEnd {
        has_other_upstream: follower.has_other_upstream,
        cannot_follow: follower.wal_is_gone || rewind.is_diverged() || gate.is_diverged(),
        copy_loss: commands::reinitialize::find_loss(cycle),
        settings: &cycle.settings,
        pg: &cycle.pg,
        lock: &cycle.lock,
        optime: cycle.view.status.optime,
        task: cycle.loop_state.task.map(|task| (task.kind, task.since)),
        now: cycle.now(),
    };
    let line = (!outcome.is_idle).then_some(outcome.line.as_str());
    progress::update(&mut cycle.loop_state.progress, end, line);
}
