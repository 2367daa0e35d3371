//! Operators who pause the cluster and change PostgreSQL meanwhile, and the rules that must hold then. (INV-27)
//!
//! While an agent is paused, the operator is responsible for its PostgreSQL. What is written there is no
//! fault of the core, and neither is what happens until the first cycle after the pause has corrected it.

use crate::random::Random;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use futures::channel::mpsc;
use hathi_dcs::{Expect, Failover};
use hathi_model::command::MemberCommand;
use hathi_model::command::RestartConditions;
use hathi_model::effects::{StopMode, StopRequest, WalReceivers};
use std::collections::BTreeSet;

/// State of the checks on pause.
#[derive(Default)]
pub struct Pause {
    /// Nodes whose PostgreSQL was stopped for a failover that names them in pause. It may be started again.
    owed: BTreeSet<usize>,
    /// The last node that got the leader lock because an operator named it.
    elected: Option<usize>,
    /// Timelines that operators began beside the leader's. A member that is still on one of them after the
    /// pause cannot be told from a member that followed a later leader.
    pub branches: Vec<usize>,
    /// The timeline of the last promotion by hand.
    pub last_branch: Option<usize>,
}

/// Plans pauses and what operators do in them. Uses a random stream of its own, so that all other choices of
/// the run stay the same.
pub fn plan(world: &mut World, seed: u64) {
    plan_some(world, Random::new(seed ^ 0x9A05E), 20);
}

/// Plans the same for a standby cluster, whose section in `/config` may come and go meanwhile. Operators do
/// not promote its members by hand: that would make another cluster.
pub fn plan_standby(world: &mut World, seed: u64) {
    plan_some(world, Random::new(seed ^ 0x9A05F), 35);
}

fn plan_some(world: &mut World, mut random: Random, percent: u64) {
    if !random.percent(percent) {
        return;
    }
    let mut at = random.between(40, 200) * SECOND;
    while at < 320 * SECOND {
        let lasts = random.between(10, 80) * SECOND;
        world.at(at, |world| world.switch_pause(true));
        for _ in 0..random.between(0, 5) {
            let chance = random.next();
            let then = at + random.between(1_000, lasts / MS) * MS;
            world.at(then, move |world| world.by_hand(&mut Random::new(chance)));
        }
        world.at(at + lasts, |world| world.switch_pause(false));
        at += lasts + random.between(30, 150) * SECOND;
    }
}

impl World {
    /// Runs `patronictl pause` or `patronictl resume`.
    pub fn switch_pause(&mut self, on: bool) {
        if on && (self.quiet || !self.store.up) {
            return;
        }
        if !self.store.up {
            // Retries until the DCS answers.
            self.after(2 * SECOND, move |world| world.switch_pause(on));
            return;
        }
        // An emptied `/config` is restored by a leader, or by an operator who knows the old content.
        let Some((mut config, _)) = self.store.config.clone().filter(|(map, _)| !map.is_empty())
        else {
            return self.after(2 * SECOND, move |world| world.switch_pause(on));
        };
        let is = config.get("pause").and_then(serde_json::Value::as_bool).unwrap_or(false);
        if is == on {
            return;
        }
        self.fault(if on { "paused" } else { "resumed" });
        config.insert("pause".into(), on.into());
        let _ = self.op_config(config, Expect::Anything);
    }

    pub fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].agent.as_ref().is_some_and(|agent| agent.settings.pause)
    }

    pub fn is_paused_in_store(&self) -> bool {
        self.store
            .config
            .as_ref()
            .is_some_and(|(config, _)| config.get("pause") == Some(&true.into()))
    }

    /// Notes that an agent has ended and left its server to the operator, for a pause that no cycle has seen.
    pub fn note_end_in_pause(&mut self, node: usize) {
        if self.is_paused_in_store() && self.nodes[node].server.alive() {
            self.nodes[node].hands_until = u64::MAX;
        }
    }

    /// True if an operator changed this server by hand, or may have done so.
    pub fn in_hands(&self, node: usize) -> bool {
        self.nodes[node].hands_until > self.now_us
    }

    /// Notes that the agent was killed before it could see what the operator did. The operator may have
    /// started this server as a primary, and no guard is armed for a server that never held the lease. The
    /// next agent has to correct it.
    pub fn leave_in_hands(&mut self, node: usize) {
        if self.in_hands(node) {
            self.nodes[node].hands_until = u64::MAX;
        }
    }

    /// True if an operator changed any of the servers. Then the members compare positions that did not come
    /// from the rules.
    pub fn any_in_operators_hands(&self) -> bool {
        (0..self.members()).any(|node| self.in_hands(node))
    }

    /// Notes the end of a cycle under these settings. The first cycle after the pause demotes a primary that
    /// must not be one.
    pub fn note_pause(&mut self, node: usize) {
        if self.is_paused(node) {
            self.nodes[node].hands_until = u64::MAX;
        } else if self.nodes[node].hands_until == u64::MAX {
            self.nodes[node].hands_until = self.now_us + self.base.timing.ttl_ms() * MS;
            self.watched.pause.owed.remove(&node);
            self.nodes[node].server.by_hand = false;
        }
    }

    fn by_hand(&mut self, random: &mut Random) {
        let leader = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let node = match leader {
            Some(leader) if random.percent(50) => leader,
            Some(_) | None => random.below(self.members() as u64) as usize,
        };
        let at_work = self.nodes[node].agent.as_ref().is_none_or(|agent| !agent.tasks.is_empty());
        // A careful operator does not interfere with a running task of the agent.
        if self.quiet || !self.is_paused(node) || at_work {
            return;
        }
        let alive = self.nodes[node].server.alive();
        match random.below(10) {
            0 | 1 if alive => {
                self.fault("postgres stopped by hand");
                let (steps, _) = mpsc::unbounded();
                let how = StopRequest {
                    mode: StopMode::Fast,
                    checkpoint: false,
                    prepared: false,
                    immediate_at: None,
                    wait_for: WalReceivers::All,
                };
                self.pg_stop(node, how, steps);
            }
            2 if alive => {
                self.fault("postgres killed by hand");
                self.pg_die(node, "kill -9");
            }
            0..=4 => self.start_by_hand(node),
            5 if self.remote.is_none() => {
                self.promote_by_hand(node, random.between(50, 400) * MS);
            }
            6 | 7 => {
                let other = random.pick(&self.nodes[..self.members()]).name.clone();
                let leader = self.store.leader.as_ref().map(|held| held.name.clone());
                let leader = leader.filter(|leader| *leader != other && random.percent(50));
                self.fault("failover requested in pause");
                let switchover = leader.is_some();
                let failover =
                    Failover { leader, candidate: Some(other), scheduled_at: None, site: None };
                self.request(
                    node,
                    hathi_model::command::SwitchoverRequest { switchover, failover },
                );
            }
            8 => {
                self.fault("restart ordered in pause");
                self.order(node, MemberCommand::Restart(RestartConditions::default()));
            }
            _ => {
                self.fault("agent replaced in pause");
                let back = random.between(1, 15) * SECOND;
                if random.percent(50) {
                    self.crash_agent_silently(node, back);
                } else {
                    self.stop_for(node, back);
                }
            }
        }
    }

    /// Runs `pg_ctl start`: the data directory decides whether PostgreSQL starts as a primary.
    fn start_by_hand(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let Some(data) = server.data.as_ref().filter(|_| !server.alive()) else { return };
        if data.half_written.is_some() {
            return; // PostgreSQL waits for WAL there, or ends.
        }
        let (as_primary, upstream) = (!data.standby_signal, data.conninfo);
        self.fault("postgres started by hand");
        self.handled(node);
        self.nodes[node].server.joins = true;
        self.pg_start(node, as_primary, upstream);
        self.nodes[node].server.by_hand = true;
    }

    /// Runs `pg_ctl promote`, even if there is another primary.
    fn promote_by_hand(&mut self, node: usize, takes: u64) {
        let server = &self.nodes[node].server;
        if !server.ready() || !server.recovering || server.stopping || server.promoting {
            return;
        }
        self.fault("postgres promoted by hand");
        self.handled(node);
        let epoch = self.nodes[node].server.epoch;
        self.after(takes, move |world| {
            let server = &world.nodes[node].server;
            let same = server.epoch == epoch && server.ready() && server.recovering;
            if same && !server.stopping && !server.promoting && world.is_paused(node) {
                world.handled(node);
                world.nodes[node].server.by_hand = true;
                world.pg_promoted(node, 0);
                if let Some(tip) = world.tip(node) {
                    world.watched.pause.branches.push(tip.branch);
                    world.watched.pause.last_branch = Some(tip.branch);
                }
            }
        });
    }

    /// Notes a change by hand. From here on it is the operator's decision which confirmed commits are lost.
    fn handled(&mut self, node: usize) {
        self.nodes[node].hands_until = u64::MAX;
        self.watched.confirmed.forget();
    }

    /// Notes whether the new owner of the leader lock was named by an operator.
    pub fn note_elected(&mut self, node: usize) {
        let named =
            self.store.failover.as_ref().and_then(|(request, _)| request.candidate.as_ref());
        let elected = named == Some(&self.nodes[node].name);
        self.watched.pause.elected = elected.then_some(node);
    }

    /// Notes that a primary that an operator made is the leader now. What other members hold beside its WAL
    /// is abandoned.
    pub fn note_led_by_hand(&mut self, node: usize) {
        let Some(tip) = self.tip(node) else { return };
        let wal = &self.wal;
        let beside = |branch: &usize| !wal.holds(tip, Tip { branch: *branch, lsn: 0 });
        let tips = self.nodes.iter().filter_map(|node| node.server.data.as_ref());
        let theirs: Vec<usize> = tips.map(|data| data.tip.branch).filter(beside).collect();
        self.watched.pause.branches.retain(beside);
        self.watched.pause.branches.extend(theirs);
    }

    /// INV-27: in pause only tasks begin that an operator asked for.
    pub fn check_paused_task(&mut self, node: usize, task: &'static str) {
        if !self.is_paused(node) {
            return;
        }
        let name = self.nodes[node].name.clone();
        let asked = self.store.failover.as_ref().is_some_and(|(request, _)| !request.is_empty())
            || self.watched.request_at.is_some_and(|at| at + 60 * SECOND > self.now_us);
        let fine = match task {
            // check_ordered checks these.
            "restart" | "reinitialize" | "checkpoint after promotion" => true,
            "switchover: demote" => {
                self.watched.pause.owed.insert(node);
                asked
            }
            "promote" => asked || self.watched.pause.elected == Some(node),
            // PostgreSQL was stopped for the failover and returns as a replica, after a rewind if it needs
            // one.
            "starting as a standby"
            | "restarting after failure"
            | "running pg_rewind"
            | "doing crash recovery in a single user mode"
            | "reinitializing due to diverged timelines" => self.watched.pause.owed.contains(&node),
            _ => false,
        };
        if !fine {
            self.violation("INV-27", format!("{name} begins \"{task}\" in pause"));
        }
    }

    /// INV-27: nothing is stopped without a task either.
    pub fn check_paused_stop(&mut self, node: usize) {
        let Some(agent) = &self.nodes[node].agent else { return };
        // An agent that ends asks the DCS, where the pause may be over.
        let is_resumed = agent.shutting_down && !self.is_paused_in_store();
        if agent.tasks.is_empty() && self.is_paused(node) && !is_resumed {
            let what = format!("{} stops its PostgreSQL in pause", self.nodes[node].name);
            self.violation("INV-27", what);
        }
    }

    /// The guard does not act in pause, even if the lease ends.
    pub fn check_paused_fence(&mut self, node: usize) {
        if self.is_paused(node) && self.is_healthy(node, self.base.timing.ttl_ms() * MS) {
            let what = format!("the guard of {} kills in pause", self.nodes[node].name);
            self.violation("INV-27", what);
        }
    }
}
