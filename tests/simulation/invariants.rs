//! The invariants, checked against the true state that only the simulated world knows.

use crate::judge::{KEPT_DATA, LOST_ALL_DATA, NO_LEADER, TWINS};
use crate::wal::Tip;
use crate::world::{MS, Process, SECOND, World};
use hathi_dcs::{Lsn, State, Timeline};
use hathi_model::effects::{StopMode, StopRequest};
use hathi_model::event::LoopExit;
use std::collections::BTreeMap;

/// State of the checks.
#[derive(Default)]
pub struct InvariantState {
    pub can_rewind: bool,
    /// The run has no guard. Such a run shows what the guard is for.
    pub fence_broken: bool,
    /// Number of requests that operators wrote, and below it the number of graceful demotions. (INV-24)
    pub requests: u64,
    pub requested_at: u64,
    pub orders: crate::operators::Orders,
    graceful: u64,
    epoch_optime: Lsn,
    /// The last acknowledged commit of each branch: its position, time and node.
    acknowledged: BTreeMap<usize, (u64, u64, usize)>,
    pub commits: u64,
    pub promotions: u64,
    pub last_promoted: Option<usize>,
    /// A fault has destroyed a data directory.
    pub has_lost_disk: bool,
    /// Cycles are recorded and replayed.
    pub recorded: bool,
    pub replayed: u64,
    pub lost_bytes: u64,
    /// The last planned stop of a primary after which no commit may be missing: node, time, position.
    clean: Option<(usize, u64, Tip)>,
    without_lock_since: BTreeMap<usize, u64>,
    /// Time at which the DCS broke its own guarantee by revoking a lease.
    pub revoked_at: Option<u64>,
    /// Until this time a primary may trust a lease that the DCS took from it.
    pub apart_until: u64,
    /// The nodes whose leases were revoked during other faults, each with the time at which that lease was to end. A
    /// revocation forgets the leases that have ended.
    pub revoked_leases: BTreeMap<usize, u64>,
    /// Time of the last change to the links of the network.
    pub network_since: u64,
    pub promises: crate::failsafe::GivenPromises,
    pub confirmed: crate::synchronous::Confirmed,
    pub fit_standbys: crate::electable::FitStandbys,
    /// The last time at which the record of each node said that it makes a new copy.
    pub copying_at: BTreeMap<usize, u64>,
    pub pause: crate::pause::Pause,
    pub timelines: crate::timelines::Timelines,
    /// The last owner of the leader lock, if it should not have got it. It is not promoted yet.
    pub unfit: Option<(usize, &'static str)>,
    /// System identifiers of all clusters that were created.
    pub founded: std::collections::BTreeSet<String>,
    /// A Patroni member broke an invariant by following its own rules. The consequences are not our fault.
    pub patroni_broke: bool,
    pub patroni_promises: crate::patroni_failsafe::PatroniPromises,
    /// Time at which an operator's request was last written.
    pub request_at: Option<u64>,
    /// Time at which an operator's request was last removed.
    pub request_removed_at: Option<u64>,
}

impl InvariantState {
    pub fn new_epoch(&mut self) {
        self.epoch_optime = Lsn(0);
    }

    pub fn acknowledged(&mut self, node: usize, tip: Tip, now: u64) {
        self.commits += 1;
        self.acknowledged.insert(tip.branch, (tip.lsn, now, node));
    }

    /// Returns the last acknowledged commit of each branch.
    pub fn last_commits(&self) -> impl Iterator<Item = Tip> + '_ {
        self.acknowledged.iter().map(|(branch, (lsn, _, _))| Tip { branch: *branch, lsn: *lsn })
    }

    /// Forgets all commits, because an operation has replaced the data of the cluster.
    pub fn forget_commits(&mut self) {
        self.acknowledged.clear();
        self.confirmed.forget();
        self.clean = None;
    }
}

impl World {
    fn name(&self, node: usize) -> String {
        self.nodes[node].name.to_string()
    }

    fn holds_key(&self, node: usize) -> bool {
        self.store.leader.as_ref().is_some_and(|held| held.name == self.nodes[node].name)
    }

    fn believes(&self, node: usize) -> bool {
        let now = self.local(node);
        self.nodes[node].agent.as_ref().is_some_and(|agent| agent.lease.until(now).is_some())
    }

    /// The ttl in force for the node's agent; if the agent is dead, the ttl that it had.
    pub fn ttl_us(&self, node: usize) -> u64 {
        let machine = &self.nodes[node];
        if let Some(agent) = &machine.agent {
            return agent.settings.timing.ttl_ms() * MS;
        }
        let left = machine.cached.as_ref().and_then(|dynamic| dynamic.get("ttl")?.as_u64());
        left.map_or(self.base.timing.ttl_ms(), |seconds| seconds * 1000) * MS
    }

    pub fn store_kept_its_promise(&self) -> bool {
        let long_ago = self.watched.revoked_at.is_none_or(|at| at + 45 * SECOND < self.now_us);
        long_ago && self.now_us > self.watched.apart_until
    }

    /// INV-2: at most one node accepts writes.
    pub fn check_writers(&mut self) {
        let writers: Vec<usize> = (0..self.members())
            .filter(|node| self.nodes[*node].server.writable() && !self.in_hands(*node))
            // The server of a bootstrap is not the cluster's before it has the lock.
            .filter(|node| self.holds_key(*node) || !self.runs(*node, "bootstrap"))
            .collect();
        let excused = self.now_us < self.watched.apart_until;
        if writers.len() > 1 && !excused && (!self.watched.fence_broken || self.watchdogs.fences())
        {
            let names: Vec<String> = writers.iter().map(|node| self.name(*node)).collect();
            // It is Patroni's fault only if none of our members is among them.
            let culprit = *writers.iter().find(|it| !self.is_patroni(**it)).unwrap_or(&writers[0]);
            self.violation_by(
                culprit,
                "INV-2",
                format!("{} accept writes at the same time", names.join(" and ")),
            );
        }
    }

    /// Checks the invariants that must hold at every moment: INV-4, INV-28, and INV-2 once more.
    pub fn check_tick(&mut self) {
        self.check_writers();
        self.check_order();
        self.note_fit_standbys();
        for node in 0..self.members() {
            self.check_belief(node);
            self.check_may_write(node);
        }
        self.check_watchdogs();
        self.check_standby_tick();
        self.check_undisturbed();
        self.check_step_back();
        self.check_other_groups();
        self.check_namesakes();
        self.check_old_data();
    }

    fn check_belief(&mut self, node: usize) {
        let Some(agent) = &self.nodes[node].agent else { return };
        let Some(until) = agent.lease.confirmed_until(self.local(node)) else { return };
        if !self.store_kept_its_promise() {
            return;
        }
        let until = self.true_at(node, until);
        let ends = if self.holds_key(node) { self.store.leader_until() } else { None };
        if ends.is_none_or(|ends| until > ends + MS) {
            let ms = |us: u64| us / MS;
            let what = format!(
                "{} believes in its lease until {} ms, the store ends it at {:?}",
                self.name(node),
                ms(until),
                ends.map(ms)
            );
            self.violation("INV-28", what);
        }
    }

    fn check_may_write(&mut self, node: usize) {
        let bootstrapping =
            self.nodes[node].agent.as_ref().is_some_and(|agent| agent.tasks.contains(&"bootstrap"));
        let now = self.local(node);
        let promised = self.nodes[node]
            .agent
            .as_ref()
            .is_some_and(|agent| agent.lease.failsafe_until(now).is_some());
        let fine = self.holds_key(node)
            || bootstrapping
            || promised
            || self.twin_has_promises(node)
            || self.in_hands(node);
        if !self.nodes[node].server.writable() || fine {
            self.watched.without_lock_since.remove(&node);
            return;
        }
        let now = self.now_us;
        let since = *self.watched.without_lock_since.entry(node).or_insert(now);
        let alone = now - since;
        // A request that the last fault has swallowed is awaited for `retry_timeout`. (Seed 2602)
        let calm_us = (self.base.timing.retry_timeout_ms() * MS + 2 * SECOND).max(12 * SECOND);
        let may_know = !self.is_patroni(node)
            && self.is_healthy(node, 12 * SECOND)
            && self.sees_store(node)
            && self.store.lose_requests + self.store.lose_answers + self.store.slow_ms == 0
            && self.last_fault_at + calm_us < now;
        // A revoked lease keeps its length if the ttl is lowered afterwards.
        let is_in_lease = self.watched.revoked_leases.get(&node).is_some_and(|until| now < *until);
        let guarded = !self.watched.fence_broken && !is_in_lease;
        if (guarded && alone > self.ttl_us(node) + 3 * SECOND) || (may_know && alone > 12 * SECOND)
        {
            let what = format!(
                "{} accepts writes without the lock for {} ms",
                self.name(node),
                alone / MS
            );
            self.violation("INV-4", what);
        }
    }

    /// INV-3: a promotion needs the leader lock.
    pub fn check_promote(&mut self, node: usize) {
        self.check_watched(node);
        self.check_standby_promotes(node);
        if let Some((_, what)) = self.watched.unfit.filter(|(unfit, _)| *unfit == node) {
            let what = format!("{} is promoted and was not {what}", self.name(node));
            return self.violation_by(node, "INV-13", what);
        }
        if self.is_patroni(node) {
            if !self.holds_key(node) {
                let what = format!("{} promotes without the leader key", self.name(node));
                self.violation_by(node, "INV-3", what);
            }
        } else if !self.believes(node) {
            let what = format!("{} promotes and does not hold the lock", self.name(node));
            self.violation("INV-3", what);
        } else if !self.holds_key(node) && self.store_kept_its_promise() {
            let what = format!("{} promotes without the leader key in the store", self.name(node));
            self.violation("INV-3", what);
        }
    }

    /// INV-17, INV-8, and that planned changes lose no commits.
    pub fn check_promoted(&mut self, node: usize, at: Tip) {
        self.end_promise_of(node);
        self.watched.promotions += 1;
        self.watched.last_promoted = Some(node);
        if self.remote.is_some_and(|remote| remote.demoted) {
            self.watched.confirmed.forget();
        }
        self.check_synchronous_promotion(node, at);
        let timeline = self.timeline(node);
        let cluster = Timeline::to_wire(self.store.history.cluster_timeline());
        // In a standby cluster `/history` holds rows of its time as a primary cluster.
        if self.any_in_operators_hands() || self.remote.is_some() {
            self.watched.clean = None;
            return;
        }
        // Without a guard, nothing stops a promotion whose agent is frozen.
        let alone = self.watched.fence_broken && !self.is_healthy(node, SECOND);
        if timeline <= cluster && self.base.check_timeline && cluster > 1 && !alone {
            let what = format!(
                "{} is promoted to timeline {timeline}, the cluster's history is at {cluster}",
                self.name(node)
            );
            self.violation_by(node, "INV-17", what);
        }
        let lost = self.watched.acknowledged.iter().filter_map(|(branch, (lsn, _, _))| {
            let end = Tip { branch: *branch, lsn: *lsn };
            (*branch == at.branch && !self.wal.holds(at, end)).then(|| lsn - at.lsn)
        });
        let lost: u64 = lost.sum();
        self.watched.lost_bytes += lost;
        if let Some((from, when, tip)) = self.watched.clean.take()
            && from != node
            && self.active_faults == 0
            && self.last_fault_at + 10 * SECOND < when
            && !self.wal.holds(at, tip)
        {
            let what = format!(
                "{} takes over from {} after a planned stop and lacks acknowledged rows",
                self.name(node),
                self.name(from)
            );
            self.violation_by(node, "INV-8", what);
        }
    }

    /// Notes that a primary has written its shutdown checkpoint and that its WAL senders are done.
    pub fn note_clean_shutdown(&mut self, node: usize, tip: Tip) {
        let somebody = (0..self.members()).any(|other| {
            let machine = &self.nodes[other];
            other != node
                && !machine.nofailover
                && machine.server.streaming
                && machine.agent.is_some()
                && self.tip(other).is_some_and(|have| self.wal.holds(have, tip))
        });
        self.watched.clean = somebody.then_some((node, self.now_us, tip));
    }

    /// INV-14, as far as the racing member knows: it saw no primary among its peers.
    pub fn check_race(&mut self, process: Process) {
        let node = process.node;
        let Some(agent) = self.agent(process) else { return };
        let standby = self.nodes[node].server.recovering;
        if let Some(peer) = &agent.saw_primary
            && standby
            // A switchover does not wait for the answer of a member outside `/sync`.
            && self.node_of(peer).is_none_or(|it| self.may_be_elected(it) || !self.in_hands(it))
        {
            let what =
                format!("{} races although {peer} said that it is a primary", self.name(node));
            self.violation_by(node, "INV-14", what);
        }
    }

    /// True if the member that gets the leader lock now may have read an operator's request. The request can be removed
    /// between that read and the write of the lock.
    pub fn is_election_requested(&self) -> bool {
        self.store.failover.as_ref().is_some_and(|(request, _)| !request.is_empty())
            || self.watched.request_removed_at.is_some_and(|at| at + SECOND / 10 > self.now_us)
    }

    /// Checks that the new owner of the leader lock was eligible. (INV-8, INV-13, INV-14, INV-17)
    pub fn check_acquire(&mut self, node: usize) {
        self.watched.unfit = None;
        // An operation takes the lock without an election, to reset the records.
        if self.operations.is_decided() && self.works_on_operation(node)
            || self.begins_rollback(node)
        {
            return;
        }
        self.note_elected(node);
        self.check_may_lead(node);
        self.check_lineage(node);
        self.check_promise(node);
        self.check_synchronous_acquire(node);
        if self.any_in_operators_hands() {
            return;
        }
        let machine = &self.nodes[node];
        let (Some(tip), Some(agent)) = (self.tip(node), &machine.agent) else { return };
        let cluster = self.store.history.cluster_timeline();
        if !machine.server.recovering && self.remote.is_none() {
            if machine.server.ready() && self.timeline(node) < Timeline::to_wire(cluster) {
                let what =
                    format!("{} is a primary of an old timeline and gets the key", self.name(node));
                self.violation_by(node, "INV-17", what);
            }
            return;
        }
        if machine.nofailover {
            let what = format!("{} is tagged nofailover and gets the key", self.name(node));
            self.violation_by(node, "INV-13", what);
            return;
        }
        let manual = self.is_election_requested();
        let behind = self.store.status.optime.0.saturating_sub(tip.lsn);
        let most = agent.settings.maximum_lag_on_failover;
        // Under `/sync` no confirmed commit may be missing, which INV-6 and INV-7 check.
        let is_bound = self.is_synchronous()
            && self.store.sync.is_some()
            && self.store.status.do_commits_wait()
            && !self.is_patroni(node);
        if !manual {
            self.check_asynchronous_commits(node, tip, most);
        }
        if behind > most && !manual && !is_bound {
            // A known limit, which INV-8 names.
            let was_set_back = self.remote.is_some_and(|it| it.demoted) || self.is_by_hand(tip);
            if was_set_back && self.is_unrecorded(tip) {
                return self.count("leaders that had missed a return to an earlier timeline");
            }
            let what = format!(
                "{} gets the key {behind} bytes behind the leader's last position; {most} are allowed",
                self.name(node)
            );
            self.violation_by(node, "INV-8", what);
            return;
        }
        // The node's probes of its peers are older than its request.
        let old = 6 * SECOND + 2 * self.store.slow_ms * MS;
        if manual || self.watched.network_since + old > self.now_us {
            return;
        }
        for peer in 0..self.members() {
            let other = &self.nodes[peer];
            let member = self.store.members.contains_key(&other.name);
            if peer == node
                || !member
                || other.foreign
                || self.watchdog_failed(peer)
                || other.lacks_guard
                || !self.connected(node, peer)
                || !self.is_healthy(peer, old)
                || !self.is_healthy(node, old)
                || other.server.frozen
                || self.has_given_way(peer, old)
                || !other.server.ready()
                || other.server.ready_since + old > self.now_us
            {
                continue;
            }
            let (us, them) = (self.name(node), self.name(peer));
            if other.server.writable() && !other.server.stopping {
                self.violation_by(
                    node,
                    "INV-14",
                    format!("{us} gets the key while {them} is a live primary"),
                );
                return;
            }
            let ahead = self
                .tip(peer)
                .is_some_and(|theirs| theirs.branch == tip.branch && theirs.lsn > tip.lsn + 20_000);
            // The node does not wait for a peer that `/sync` or `/failsafe` keeps from winning. The map binds
            // for a while after the mode was switched off.
            let is_excluded =
                self.store.failsafe.as_ref().is_some_and(|map| map.excludes(&other.name));
            let may_win = self.may_be_elected(peer) && !is_excluded;
            // Nor does it wait for a peer that is stopping: its REST API answers that no PostgreSQL runs
            // there.
            let answers = other.server.recovering && other.server.clients;
            // In a standby cluster the peers receive WAL without a leader, also after they were probed.
            let stands_still = self.remote.is_none();
            // With every confirmed commit it does not wait for ever for a peer that cannot win.
            let is_stuck = self.is_synchronous() && !self.sees_store(peer);
            let waits =
                ahead && may_win && !other.nofailover && answers && stands_still && !is_stuck;
            if waits && !other.server.streaming {
                self.violation_by(
                    node,
                    "the best member leads",
                    format!("{us} gets the key while {them} is further ahead"),
                );
                return;
            }
        }
    }

    /// INV-23: the leader lock is not released while clients can write.
    pub fn check_release(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        if server.ready() && !server.recovering && server.clients && !self.in_hands(node) {
            let what = format!("{} gives the key up while its clients write", self.name(node));
            self.violation_by(node, "INV-23", what);
        }
    }

    /// INV-29: optime is not ahead of the writer's WAL position, and does not go back. A former leader does not replace
    /// what the owner of the lock has written.
    pub fn check_status(&mut self, node: usize, optime: Lsn) {
        let primary = !self.nodes[node].server.recovering && self.nodes[node].server.ready();
        if primary && self.tip(node).is_some_and(|tip| optime.0 > tip.lsn) {
            let what = format!("{} writes optime {optime} and is not there", self.name(node));
            self.violation_by(node, "INV-29", what);
        }
        // A standby leader follows the remote primary, whose position may go back in a failover. An operation
        // empties `/status` after its decision.
        let may_go_back =
            self.remote.is_some() || (optime == Lsn(0) && self.operations.is_decided());
        if !self.holds_key(node) {
            let has_owner_written =
                self.store.leader.is_some() && self.watched.epoch_optime > Lsn(0);
            if has_owner_written && !self.nodes[node].foreign {
                let what = format!("{} replaces the /status of the leader", self.name(node));
                self.violation_by(node, "INV-29", what);
            }
            return;
        }
        if optime < self.watched.epoch_optime && !may_go_back {
            let what = format!("optime goes back from {} to {optime}", self.watched.epoch_optime);
            self.violation_by(node, "INV-29", what);
        }
        self.watched.epoch_optime = optime;
    }

    /// INV-24: one graceful demotion a request. INV-31: no immediate stop while the lease is good.
    pub fn check_stop(&mut self, node: usize, how: &StopRequest) {
        let server = &self.nodes[node].server;
        let primary = server.ready() && !server.recovering;
        let agent = self.nodes[node].agent.as_ref();
        let shuts_down = agent.is_some_and(|agent| agent.shutting_down);
        match how.mode {
            StopMode::Fast
                if how.checkpoint
                    && primary
                    && !shuts_down
                    && !self.runs(node, "restart")
                    && !self.runs(node, "upgrade")
                    && !self.in_hands(node) =>
            {
                self.watched.graceful += 1;
                if self.watched.graceful > self.watched.requests {
                    let what = format!("{} demotes itself for a request twice", self.name(node));
                    self.violation_by(node, "INV-24", what);
                }
            }
            // A start that took too long may have ended while the cycle decided to stop it.
            StopMode::Immediate
                if server.writable() && server.ready_since + 5 * SECOND < self.now_us =>
            {
                let left = self.store.leader_until().unwrap_or(0).saturating_sub(self.now_us);
                let bootstrapping = self.nodes[node]
                    .agent
                    .as_ref()
                    .is_some_and(|agent| agent.tasks.contains(&"bootstrap"));
                // A primary that an operator promoted without its watchdog has to stop.
                let unwatched = self.in_hands(node) && self.watchdog_failed(node);
                // So does one that finds its lock again beside the work of an operator, or whose new agent finds a
                // deposed primary.
                let is_rival = |other: usize| {
                    let is_primary = other != node && self.nodes[other].server.writable();
                    is_primary || self.timeline(other) > self.timeline(node)
                };
                let may_have_rival =
                    self.any_in_operators_hands() || !self.is_healthy(node, SECOND);
                // So does one that was promoted by hand, and has not written `/history` in the pause.
                let outdated = may_have_rival && (0..self.members()).any(is_rival)
                    || self.in_hands(node)
                        && self.tip(node).is_some_and(|tip| self.is_unrecorded(tip));
                // So does a primary whose disk hangs, or that hung in an observation that is still fresh.
                let dead_disk = self.nodes[node].disk_hangs_since.is_some()
                    || self.nodes[node]
                        .thawed_at
                        .is_some_and(|at| at + self.ttl_us(node) / 6 > self.now_us);
                // So does one whose planned stop holds up an operator's failover.
                let is_failed_over = self
                    .store
                    .failover
                    .as_ref()
                    .is_some_and(|(request, _)| hathi_ha::is_manual_failover(request))
                    && (self.runs(node, "restart") || self.runs(node, "switchover: demote"));
                if self.holds_key(node)
                    && !is_failed_over
                    && !bootstrapping
                    && !unwatched
                    && !outdated
                    && !dead_disk
                    && !self.may_step_down(node)
                    // The stop reserve, the part of a lease that is not trusted, and the same amount of clock
                    // error.
                    && left > self.ttl_us(node) / 6 + self.ttl_us(node) / 10 + 2 * SECOND
                {
                    let what = format!(
                        "{} is killed immediately with {} ms of its lease left",
                        self.name(node),
                        left / MS
                    );
                    self.violation_by(node, "INV-31", what);
                }
            }
            StopMode::Fast if primary && !how.checkpoint && how.immediate_at.is_some() => {
                self.check_failsafe_held(node);
            }
            StopMode::Fast | StopMode::Immediate => {}
        }
    }

    pub fn runs(&self, node: usize, task: &'static str) -> bool {
        self.nodes[node].agent.as_ref().is_some_and(|agent| agent.tasks.contains(&task))
    }

    /// INV-5: the guard acts only for agents that cannot. A healthy agent stops PostgreSQL itself.
    pub fn check_fence_fired(&mut self, node: usize) {
        self.check_paused_fence(node);
        // An agent that just started may not know yet whether it owns the lock. A stop for a switchover may
        // take longer than the lease; a restart ends before the lease does.
        let server = &self.nodes[node].server;
        let hands_over = server.stopping && !self.runs(node, "restart");
        let writes = server.writable() || server.starts_as_primary();
        // A server that was frozen at its immediate stop gets the next signal only a second later.
        let was_frozen = server.stopping
            && self.nodes[node].thawed_at.is_some_and(|at| at + SECOND > self.now_us);
        if self.is_healthy(node, self.ttl_us(node)) && writes && !hands_over && !was_frozen {
            let what = format!("the guard of {} had to act for a healthy agent", self.name(node));
            self.violation("INV-5", what);
        }
    }

    /// INV-18: at most one task runs at a time.
    pub fn check_task(&mut self, node: usize, name: &'static str) {
        const BACKGROUND_CHECKPOINT: &str = "checkpoint after promotion";
        self.check_ordered(node, name);
        self.check_paused_task(node, name);
        let Some(agent) = &self.nodes[node].agent else { return };
        let other = agent
            .tasks
            .iter()
            .find(|task| **task != BACKGROUND_CHECKPOINT && name != BACKGROUND_CHECKPOINT);
        if let Some(other) = other {
            let what = format!("{} begins \"{name}\" while \"{other}\" runs", self.name(node));
            self.violation("INV-18", what);
        }
    }

    /// INV-19: PostgreSQL starts as a primary only under the leader lock.
    pub fn check_start_as_primary(&mut self, node: usize) {
        let promised =
            if self.is_patroni(node) { self.holds_key(node) } else { self.believes(node) };
        if !promised && !self.in_hands(node) {
            let what = format!("{} starts as a primary without the lock", self.name(node));
            self.violation_by(node, "INV-19", what);
        }
    }

    /// INV-20: the owner of the leader lock keeps its data directory. The last copy of the data is never
    /// removed.
    pub fn check_removal(&mut self, node: usize, what: &'static str) {
        let Some(data) = &self.nodes[node].server.data else { return };
        let cluster = self.store.initialize.as_ref().map(|(value, _)| value.as_str());
        let valid = cluster == Some(data.system_id.as_str());
        // The remote primary has the data of a standby cluster.
        let follows_remote = self.remote.is_some() && !self.nodes[node].server.writable();
        if self.holds_key(node) && self.believes(node) && valid && !follows_remote {
            let text =
                format!("{} owns the lock and its data directory is {what}", self.name(node));
            self.violation("INV-20", text);
            return;
        }
        let copies = self.nodes.iter().enumerate().filter(|(other, machine)| {
            let theirs = machine.server.data.as_ref();
            *other != node && theirs.is_some_and(|theirs| theirs.system_id == data.system_id)
        });
        // A cluster whose bootstrap has not finished has no data to lose.
        let unborn = self.runs(node, "bootstrap");
        if copies.count() == 0 && valid && !unborn {
            let text = format!("the last copy, on {}, is {what}", self.name(node));
            self.violation("LAST-COPY", text);
        }
    }

    /// INV-21: an agent does nothing to the data of another cluster.
    pub fn check_effect(&mut self, node: usize, what: &'static str) {
        self.check_not_replaced(node, what);
        // An upgraded standby starts before the DCS has its system identifier.
        if self.has_upgraded_data(node) {
            return;
        }
        let Some(data) = &self.nodes[node].server.data else { return };
        let Some((cluster, _)) = &self.store.initialize else { return };
        // An operator ordered a new copy of this cluster in place of that data.
        if self.runs(node, "reinitialize") {
            return;
        }
        if !cluster.is_empty() && *cluster != data.system_id.as_str() {
            let text = format!("{what} on {}, which holds another cluster's data", self.name(node));
            self.violation("INV-21", text);
        }
    }

    /// INV-22: at most one node bootstraps the cluster.
    pub fn check_bootstrap(&mut self, node: usize) {
        let others = (0..self.members()).filter(|other| *other != node);
        let busy: Vec<String> = others
            .filter(|other| {
                let agent = self.nodes[*other].agent.as_ref();
                // One that has given up may still wait for the answer to its deletion of the key.
                agent
                    .is_some_and(|it| it.tasks.contains(&"bootstrap") && it.state != State::Stopped)
            })
            .map(|other| self.name(other))
            .collect();
        if !busy.is_empty() {
            let text = format!("{} bootstraps while {} does", self.name(node), busy.join(", "));
            self.violation("INV-22", text);
        }
    }

    /// Allows another graceful demotion: the agent that was demoting for a request died, and the next agent
    /// process may begin again.
    pub fn forgive_graceful(&mut self, node: usize) {
        let agent = self.nodes[node].agent.as_ref();
        if agent.is_some_and(|agent| agent.tasks.contains(&"switchover: demote")) {
            self.watched.graceful = self.watched.graceful.saturating_sub(1);
        }
    }

    /// INV-30: pg_rewind uses a primary only after its checkpoint.
    pub fn check_rewind_source(&mut self, source: Option<usize>) {
        let Some(source) = source else { return };
        let server = &self.nodes[source].server;
        let running = server.ready() && !server.recovering;
        if running && server.checkpointed != self.timeline(source) {
            let what = format!("rewind to {} before its checkpoint", self.name(source));
            self.violation("INV-30", what);
        }
    }

    /// Two nodes wrote a timeline of the same number, and one now follows the other. If even the history
    /// files agree, no agent can detect it: that is counted, and the operator gives the standby an empty disk. Otherwise the standby's agent
    /// must detect it as soon as it can compare the histories.
    pub fn check_foreign_history(&mut self, standby: usize, upstream: usize, twins: bool) {
        let what = format!(
            "{} streams from {} a timeline {} that is not its own",
            self.name(standby),
            self.name(upstream),
            self.timeline(standby)
        );
        let now = self.now_us;
        let since = *self.nodes[standby].server.foreign_since.get_or_insert(now);
        let long = self.ttl_us(standby);
        let may_act = self.is_healthy(standby, long)
            && self.sees_store(standby)
            && self.active_faults == 0
            && self.last_fault_at + long < now;
        if twins {
            self.say(standby, 70, |_| format!("{what}, and nobody can know"));
            self.count(TWINS);
            self.replace_disk(standby);
        } else if may_act && since + long < now && !self.any_in_operators_hands() {
            self.violation("INV-17", what);
        }
    }

    /// Checks that an agent gives up only because of data that is not of this cluster.
    pub fn check_exit(&mut self, node: usize, exit: &LoopExit) {
        self.note_end_in_pause(node);
        let bootstrapped =
            self.store.initialize.as_ref().is_some_and(|(value, _)| !value.is_empty());
        let unfinished = self.nodes[node]
            .server
            .data
            .as_ref()
            .is_some_and(|data| !self.watched.founded.contains(data.system_id.as_str()));
        if let (LoopExit::Fatal(_), true) = (exit, bootstrapped && unfinished) {
            // The others took the node for dead while it created a cluster. Its data belongs to no cluster.
            if std::mem::replace(&mut self.nodes[node].foreign, true) {
                return;
            }
            self.count("data of an abandoned bootstrap left to the operator");
            return;
        }
        if let LoopExit::Fatal(why) = exit
            && bootstrapped
            && !self.nodes[node].foreign
            && !why.contains("bootstrap")
            && !why.contains("could not be stopped")
        {
            let what = format!("{} gives up: {why}", self.name(node));
            self.violation("INV-21", what);
        }
    }

    /// Takes a member that keeps its data out of the last checks, because only an operator may discard them. That is
    /// right only if the leader lacks some of that WAL.
    pub fn set_aside_if_data_are_kept(&mut self, node: usize, leader: usize) {
        let data = self.nodes[node].server.data.as_ref();
        let Some(kept) = data.filter(|data| data.kept.is_some()).map(|data| data.tip) else {
            return;
        };
        if self.tip(leader).is_some_and(|tip| self.wal.holds(tip, kept)) {
            let what = format!("{} keeps data that the leader has too", self.name(node));
            return self.violation("INV-35", what);
        }
        self.count(KEPT_DATA);
        self.nodes[node].foreign = true;
    }

    /// Checks the end of the run, long after the last fault: there is one leader, all members follow it, and
    /// nothing is left over. (INV-33, INV-34, INV-35)
    pub fn check_end(&mut self) {
        self.check_nobody_is_silent();
        if !self.has_leader() {
            if self.has_lost_all_data() {
                return self.count(LOST_ALL_DATA);
            }
            // Not by `violation`, which is silent after a Patroni member has broken a rule.
            let what =
                format!("no leader long after the last fault; {}", self.describe_obstacles());
            self.failed.get_or_insert((NO_LEADER.to_owned(), what));
            return;
        }
        if self.follows_another_cluster() {
            return self.check_standby_end();
        }
        let leaders: Vec<usize> =
            (0..self.members()).filter(|node| self.nodes[*node].server.writable()).collect();
        let [leader] = leaders[..] else {
            let what = format!("{} writers long after the last fault", leaders.len());
            return self.violation("INV-33", what);
        };
        if !self.holds_key(leader) {
            return self
                .violation("INV-33", format!("{} writes without the key", self.name(leader)));
        }
        for node in 0..self.members() {
            self.set_aside_if_data_are_kept(node, leader);
        }
        self.check_synchronous_end(leader);
        self.check_strict_at_end();
        self.check_copies_at_end(leader);
        let timeline = self.timeline(leader);
        let cluster = Timeline::to_wire(self.store.history.cluster_timeline());
        // A row of Patroni's does not say which number the next timeline got.
        let is_known =
            if self.is_patroni(leader) { cluster <= timeline } else { cluster == timeline };
        if !is_known && timeline > 1 {
            let what = format!("history is at {cluster}, the leader at {timeline}");
            return self.violation("INV-35", what);
        }
        if self.has_unanswered_request(leader) {
            return self.violation("INV-24", "a request was never answered");
        }
        for node in 0..self.members() {
            if self.nodes[node].foreign {
                continue;
            }
            if !self.store.members.contains_key(&self.nodes[node].name) {
                return self.violation("INV-34", format!("{} has no member key", self.name(node)));
            }
            let (Some(mine), Some(theirs)) = (self.tip(node), self.tip(leader)) else {
                return self.violation("INV-35", format!("{} has no data", self.name(node)));
            };
            let behind = theirs.lsn.saturating_sub(mine.lsn);
            let same = self.wal.holds(theirs, mine) && mine.branch == theirs.branch;
            if node != leader && (!self.nodes[node].server.streaming || !same || behind > 20_000) {
                let what = format!(
                    "{} does not follow {} (streams: {}, {behind} bytes behind; {mine:?} on timeline \
                     {}, the leader {theirs:?}; it asks {:?})",
                    self.name(node),
                    self.name(leader),
                    self.nodes[node].server.streaming,
                    self.wal.timeline(mine),
                    self.nodes[node].server.data.as_ref().and_then(|data| data.conninfo),
                );
                return self.violation("INV-35", what);
            }
        }
    }
}
