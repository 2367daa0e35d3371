//! Age of the observations that an agent acts on, and requests that the network delivers late.

use crate::random::Random;
use crate::store::RequestSender;
use crate::world::{MS, Process, SECOND, World};

/// Times of the last answer from the DCS and of the last observation of PostgreSQL, in microseconds of true
/// time.
#[derive(Clone, Copy, Debug, Default)]
pub struct ObservationTimes {
    pub store: u64,
    pub postgres: u64,
    /// Time of the last request for the leader lock.
    pub raced: u64,
    /// Time at which the last renewal of the lock ended, with or without an answer.
    pub renewed: u64,
}

/// Delayed requests: the network delivers a copy of a renewal after requests that were sent later.
#[derive(Clone, Debug)]
pub struct DelayedRequests {
    percent: u64,
    random: Random,
}

impl Default for DelayedRequests {
    fn default() -> Self {
        Self { percent: 0, random: Random::new(0) }
    }
}

/// Time within which an agent that runs and reaches the DCS releases a leader lock that it does not want.
const RELEASE_LIMIT: u64 = 4 * SECOND;

/// Decides whether requests are delayed in this run. Uses a random stream of its own, so that all other
/// choices of the run stay the same.
pub fn draw(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x1A7E);
    let percent = if random.percent(15) { *random.pick(&[5, 30]) } else { 0 };
    world.late = DelayedRequests { percent, random };
}

/// Irreversible steps, by the names of the tasks.
const IRREVERSIBLE_STEPS: &[&str] = &[
    "promote",
    "starting primary after failure",
    "running pg_rewind",
    "bootstrap",
    "bootstrap from leader",
    "switchover: demote",
    "restart",
    "reinitialize",
    "reinitializing due to diverged timelines",
    "reinitializing because the WAL is gone",
];

impl World {
    /// INV-38, when a task begins.
    pub fn check_freshness_before(&mut self, process: Process, task: &str) {
        if IRREVERSIBLE_STEPS.contains(&task) {
            self.check_freshness(process, task);
        }
    }

    /// INV-38: no irreversible step on an old observation. An agent that was frozen since the observation is
    /// excepted, because it cannot know.
    pub fn check_freshness(&mut self, process: Process, what: &str) {
        let node = process.node;
        if self.is_patroni(node) {
            return;
        }
        let Some(agent) = self.agent(process) else { return };
        // The node's clock may run slower, and PostgreSQL may be observed once more before the step.
        let most = (hathi_ha::max_observation_age_ms(agent.settings.timing) * 21 / 20 + 2_200) * MS;
        let now = self.now_us;
        for (at, whom) in
            [(agent.observed.store, "the store"), (agent.observed.postgres, "PostgreSQL")]
        {
            if at + most < now && agent.unfrozen_at <= at {
                let age = (now - at) / MS;
                let what =
                    format!("{what} of {} by a look at {whom} {age} ms old", self.nodes[node].name);
                return self.violation_by(node, "INV-38", what);
            }
        }
    }

    /// May delay a copy of this renewal, as happens to a request that was sent to a second server too.
    pub fn hold_up_a_copy(&mut self, process: Process) {
        if self.quiet || self.late.percent == 0 || !self.late.random.percent(self.late.percent) {
            return;
        }
        let node = process.node;
        let ttl_us = self.ttl_us(node);
        let Some(agent) = self.agent(process) else { return };
        let (name, session) = (agent.settings.me.clone(), agent.session);
        let request_sender = RequestSender { node, name, session, ttl_us };
        let later = self.late.random.between(50, 20_000) * MS;
        self.after(later, move |world| world.arrives_late(process, &request_sender));
    }

    fn arrives_late(&mut self, process: Process, request_sender: &RequestSender) {
        if self.quiet || !self.store.up || !self.nodes[request_sender.node].to_store {
            return;
        }
        self.expire_sessions();
        // In some DCS a late renewal may bring back a deleted key. It neither binds the
        // key to another lease nor shortens a lease.
        if self.store.leader.is_some() {
            return;
        }
        let _ = self.op_renew(request_sender);
        let Some(held) = self.store.leader.as_ref() else { return };
        let version = held.version;
        self.fault("leader key that a late renewal brings back");
        let disowned = self.agent(process).is_some_and(|agent| agent.lease.is_released());
        if disowned
            && !self.is_patroni(request_sender.node)
            && !self.nodes[request_sender.node].server.writable()
        {
            let since = self.now_us;
            self.after(RELEASE_LIMIT, move |world| {
                world.check_given_up(process, version, since);
            });
        }
    }

    /// INV-39: a leader lock that comes back to a node that had released it does not stay.
    fn check_given_up(&mut self, process: Process, version: u64, since: u64) {
        let node = process.node;
        let there = self.store.leader.as_ref().is_some_and(|held| held.version == version);
        let calm = self.store.lose_requests + self.store.lose_answers + self.store.slow_ms == 0
            && self.last_fault_at + RELEASE_LIMIT <= self.now_us
            && self.active_faults == 0;
        let hears = self.sees_store(node) && self.is_healthy(node, RELEASE_LIMIT);
        // An agent that has requested the lock meanwhile may keep it.
        let unwanted = self.agent(process).is_some_and(|agent| agent.observed.raced < since);
        // So may one whose server an operator has started as a primary.
        let is_needed = self.in_hands(node) && self.nodes[node].server.writable();
        if there && calm && hears && unwanted && !is_needed {
            let what = format!("{} keeps a leader key that it had given up", self.nodes[node].name);
            self.violation_by(node, "INV-39", what);
        }
    }
}
