//! Failsafe mode in the simulated world: POST /failsafe over the links, the outages that the mode is made
//! for, and the rules that must hold. (INV-13, INV-15, INV-16)

use crate::agent::AgentPorts;
use crate::random::Random;
use crate::world::{MS, SECOND, World};
use futures::StreamExt;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use hathi_dcs::{Deadline, Expect, Lsn, MemberName, Millis};
use hathi_ha::lease_duration_ms;
use hathi_model::peers::{FailsafeReply, FailsafeRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// State of the checks on failsafe mode.
#[derive(Default)]
pub struct GivenPromises {
    /// The last promise of each node: to which node, when, from which agent process, and for how long it
    /// binds.
    given: BTreeMap<usize, (usize, u64, u64, u64)>,
    /// The time of the last promise of a member to each other one. A late request of a third ends none.
    given_at: BTreeMap<(usize, usize), u64>,
    mode_changed_at: u64,
    pub licences: u64,
    /// Calls that met a cut link. The network may still deliver them. Sender, receiver, time, call.
    on_their_way: Vec<(usize, usize, u64, Arc<FailsafeRequest>)>,
}

/// Longest delay of the network: a kernel goes on sending what a process has given up.
const MAX_NETWORK_DELAY: u64 = 60 * SECOND;

/// Implements the port. Asks every member twice, as the real one does.
pub fn ask(
    agent_ports: &AgentPorts,
    members: Vec<(MemberName, String)>,
    call: FailsafeRequest,
    by: Deadline,
) -> BoxStream<'static, (MemberName, FailsafeReply)> {
    let (answers, stream) = mpsc::unbounded();
    let mut world = agent_ports.world();
    let from = agent_ports.process;
    let end = world.true_at(from.node, by.0);
    let half = end.saturating_sub(world.now_us) / 2;
    let asked = members.len();
    let call = Arc::new(call);
    for (name, _) in members {
        let answered = Arc::new(AtomicBool::new(false));
        let to = world.node_of(&name);
        for wait in [0, half] {
            let out = wait + world.random.between(1, 5) * MS;
            let back = world.random.between(1, 5) * MS;
            let (sender, done, peer) = (answers.clone(), answered.clone(), name.clone());
            let call = call.clone();
            world.after(out, move |world| {
                let Some(to) = to else { return };
                if done.load(Ordering::SeqCst) {
                    return;
                }
                if !world.links[from.node][to] {
                    let late = (from.node, to, world.now_us, call);
                    world.watched.promises.on_their_way.push(late);
                    return;
                }
                let Some(failsafe_reply) = world.failsafe_reply(to, from.node, &call) else {
                    return;
                };
                world.after(back, move |world| {
                    if world.links[to][from.node] && !done.swap(true, Ordering::SeqCst) {
                        let _ = sender.unbounded_send((peer, failsafe_reply));
                    }
                });
            });
        }
        let sender = answers.clone();
        world.at(end, move |_| {
            if !answered.swap(true, Ordering::SeqCst) {
                let _ = sender.unbounded_send((name, FailsafeReply::Refused("timed out".into())));
            }
        });
    }
    stream.take(asked).boxed()
}

/// Turns the mode on for some seeds, and plans the outages that it is made for. Either the whole DCS is
/// unreachable, or only the leader cannot reach it; in some cases a member or a link fails at the same time.
pub fn plan(world: &mut World, seed: u64) {
    // Clusters with Patroni members use another random stream, since they were added later.
    let stream = if world.is_mixed() { 0x9A7_0000_0000 } else { 0 };
    let mut random = Random::new(seed ^ 0xFA11_5AFE ^ stream);
    if !random.percent(40) {
        return;
    }
    world.base.failsafe_mode = true;
    let mut at = random.between(40, 120) * SECOND;
    while at < 400 * SECOND {
        let chance = random.next();
        world.at(at, move |world| world.failsafe_outage(Random::new(chance)));
        at += random.between(60, 200) * SECOND;
    }
    if random.percent(25) {
        for on in [false, true] {
            let at = random.between(60, 400) * SECOND;
            world.at(at, move |world| world.switch_failsafe_mode(on));
        }
    }
}

impl World {
    fn failsafe_outage(&mut self, mut random: Random) {
        let leader = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let Some(leader) = leader.filter(|_| !self.quiet && self.store.up) else { return };
        let ttl = self.base.timing.ttl_ms();
        let long = random.between(ttl, ttl * 4) * MS;
        if random.percent(50) {
            self.store_outage("store outage in failsafe mode", long, &mut random);
        } else {
            self.fault("leader cut from the store in failsafe mode");
            self.cut_store(leader, true, long);
        }
        let member =
            (leader + 1 + random.below(self.members() as u64 - 1) as usize) % self.members();
        let at = random.between(0, long / MS) * MS;
        let lasts = random.between(1_000, ttl * 2) * MS;
        match random.below(5) {
            0 => self.unless_quiet(at, move |world| {
                world.fault("member down in failsafe mode");
                world.crash_agent_silently(member, lasts);
            }),
            1 => self.unless_quiet(at, move |world| {
                world.fault("leader's link cut in failsafe mode");
                world.cut_pair(leader, member, lasts);
            }),
            // A restarted member does not remember its promise.
            2 => self.unless_quiet(at, move |world| {
                world.fault("member restarts behind a cut in failsafe mode");
                world.cut_pair(leader, member, lasts);
                world.crash_agent_silently(member, 1_500 * MS);
            }),
            _ => {}
        }
    }

    fn unless_quiet(&mut self, us: u64, strike: impl FnOnce(&mut World) + Send + 'static) {
        self.after(us, move |world| {
            if !world.quiet {
                strike(world);
            }
        });
    }

    fn cut_pair(&mut self, a: usize, b: usize, us: u64) {
        for (from, to) in [(a, b), (b, a)] {
            self.links[from][to] = false;
        }
        self.watched.network_since = self.now_us;
        self.lasts(us, move |world| {
            for (from, to) in [(a, b), (b, a)] {
                world.links[from][to] = true;
            }
            world.watched.network_since = world.now_us;
        });
    }

    fn switch_failsafe_mode(&mut self, on: bool) {
        if !self.quiet && self.store.up {
            self.set_failsafe_mode(on);
        }
    }

    pub fn set_failsafe_mode(&mut self, on: bool) {
        let Some((mut config, _)) = self.store.config.clone() else { return };
        self.fault("failsafe mode switched");
        self.watched.promises.mode_changed_at = self.now_us;
        config.insert("failsafe_mode".into(), on.into());
        let _ = self.op_config(config, Expect::Anything);
    }

    /// Delivers a delayed call of a primary at the worst moment: this member is about to run for leader, or
    /// has requested the leader lock already. The answer is not read any more. (INV-15)
    pub fn late_call(&mut self, node: usize) {
        let now = self.now_us;
        let links = &self.links;
        let late = &mut self.watched.promises.on_their_way;
        late.retain(|(_, _, at, _)| at + MAX_NETWORK_DELAY > now);
        let found = late.iter().position(|(from, to, ..)| *to == node && links[*from][node]);
        let Some(found) = found else { return };
        // Every second call waits for another moment. The time decides, so that no random draw is shifted.
        if (now / MS).is_multiple_of(2) {
            return;
        }
        let (from, _, _, call) = self.watched.promises.on_their_way.swap_remove(found);
        self.fault("POST /failsafe arrives late");
        let _ = self.failsafe_reply(node, from, &call);
    }

    /// Answer of this node's REST API; `None` if it does not answer.
    fn failsafe_reply(
        &mut self,
        node: usize,
        from: usize,
        call: &FailsafeRequest,
    ) -> Option<FailsafeReply> {
        let now = self.local(node);
        let agent = self.nodes[node].agent.as_ref().filter(|agent| !agent.frozen)?;
        if !agent.settings.failsafe_mode {
            return Some(FailsafeReply::Refused("502".into()));
        }
        if self.is_patroni(node) {
            let (life, ttl) = (agent.life, agent.settings.timing.ttl_ms());
            let failsafe_reply = self.patroni_reply(node, call);
            if let FailsafeReply::Accepted { .. } = failsafe_reply {
                let binds = crate::patroni_failsafe::binds_us(ttl);
                self.watched.promises.given.insert(node, (from, self.now_us, life, binds));
                self.watched.promises.given_at.insert((node, from), self.now_us);
            }
            return Some(failsafe_reply);
        }
        if agent.seen_as_primary || agent.lease.until(now).is_some() {
            return Some(FailsafeReply::Refused("500 Running as a leader".into()));
        }
        let (ttl, life) = (agent.settings.timing.ttl_ms(), agent.life);
        let call_ttl = u64::from(call.ttl.unwrap_or(0)) * 1000;
        if let Err(why) = agent.promise_guard.accept(call.clone(), ttl, now) {
            return Some(FailsafeReply::Refused(format!("500 {why}")));
        }
        // The ttl of this moment binds, not one that is configured later.
        let binds = ttl.max(call_ttl) * MS;
        self.watched.promises.given.insert(node, (from, self.now_us, life, binds));
        self.watched.promises.given_at.insert((node, from), self.now_us);
        self.say(node, 80, |world| format!("promises {} not to race", world.nodes[from].name));
        Some(FailsafeReply::Accepted { lsn: self.tip(node).map(|tip| Lsn(tip.lsn)) })
    }

    /// INV-16: every member of the map promised, after the moment from which the promised time counts.
    pub fn check_promises(&mut self, node: usize, until: Millis) {
        self.watched.promises.licences += 1;
        let Some(agent) = &self.nodes[node].agent else { return };
        let sent = until.minus(lease_duration_ms(agent.settings.timing));
        let sent_us = self.true_at(node, sent);
        // A primary that an operator has started in a pause takes the free lock, and writes a map of its own.
        let owner = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let is_own_map = owner.is_none_or(|it| it == node || !self.in_hands(it));
        let map = self.store.failsafe.clone().filter(|_| is_own_map).unwrap_or_default();
        for other in 0..self.members() {
            let name = &self.nodes[other].name;
            if other == node || !map.0.contains_key(name.as_str()) {
                continue;
            }
            let given = self.watched.promises.given_at.get(&(other, node));
            if given.is_none_or(|at| *at + MS < sent_us) {
                let what = format!(
                    "{} goes on without store, and {name} did not promise it after {} ms",
                    self.nodes[node].name,
                    sent_us / MS
                );
                return self.violation("INV-16", what);
            }
        }
        let now = self.local(node);
        if until > now.plus(lease_duration_ms(agent.settings.timing)) {
            let what = format!("{} counts on more than a ttl", self.nodes[node].name);
            self.violation("INV-16", what);
        }
    }

    /// INV-15 and INV-13: checks the node that gets the leader lock against the promises.
    pub fn check_promise(&mut self, node: usize) {
        if let Some(other) = self.goes_on_without_store(node).filter(|_| self.is_patroni(node)) {
            // The node is outside the map and the mode was switched off. Only our members wait for another ttl then.
            let other = &self.nodes[other].name;
            let what = format!("{} gets the key while {other} goes on", self.nodes[node].name);
            return self.twin_breaks_its_promise(node, what);
        }
        let Some(agent) = &self.nodes[node].agent else { return };
        if let Some((from, at, life, binds)) = self.watched.promises.given.get(&node)
            && *from != node
            // A Patroni member does not remember what it accepted before a restart.
            && (*life == agent.life || self.is_patroni(node))
            && at + binds > self.now_us
        {
            let what = format!(
                "{} gets the key {} ms after it promised {} not to race",
                self.nodes[node].name,
                (self.now_us - at) / MS,
                self.nodes[*from].name
            );
            if self.is_patroni(node) {
                return self.twin_breaks_its_promise(node, what);
            }
            return self.violation("INV-15", what);
        }
        // A standby leader takes its lock back in a pause, and writes a new map.
        let is_former_leader = self.is_paused(node) && self.follows_another_cluster();
        if self.is_outside_the_map(node) && self.nodes[node].server.recovering && !is_former_leader
        {
            // The node may have used an old map. It reads the map again before the promotion.
            self.watched.unfit = Some((node, "in /failsafe"));
        }
    }

    /// Finds another primary that continues because of the members' promises.
    fn goes_on_without_store(&self, node: usize) -> Option<usize> {
        (0..self.members()).filter(|other| *other != node).find(|other| {
            let machine = &self.nodes[*other];
            let now = self.local(*other);
            let agent = machine.agent.as_ref();
            let promised = agent.is_some_and(|agent| agent.lease.failsafe_until(now).is_some());
            machine.server.writable() && (promised || self.twin_has_promises(*other))
        })
    }

    /// True if the mode is on here and the map does not name this node.
    pub fn is_outside_the_map(&self, node: usize) -> bool {
        let agent = self.nodes[node].agent.as_ref();
        let outside = self.store.failsafe.as_ref().is_some_and(|map| {
            !map.0.is_empty() && !map.0.contains_key(self.nodes[node].name.as_str())
        });
        outside && agent.is_some_and(|agent| agent.settings.failsafe_mode)
    }

    /// Ends the node's promise to another member at the node's own promotion (INV-15). The answer was still
    /// given, and a primary that waits for other answers counts it (INV-16).
    pub fn end_promise_of(&mut self, node: usize) {
        if let Some((.., binds)) = self.watched.promises.given.get_mut(&node) {
            *binds = 0;
        }
    }

    /// INV-15: a promise ends early only if no primary relies on it. Nor may one count it later (INV-16).
    pub fn check_waived_promise(&mut self, node: usize) {
        let Some((to, ..)) = self.watched.promises.given.remove(&node) else { return };
        self.watched.promises.given_at.remove(&(node, to));
        self.say(node, 80, |world| format!("ends its promise to {}", world.nodes[to].name));
        if self.goes_on_without_store(node) == Some(to) && !self.is_outside_the_map(node) {
            let (name, primary) = (&self.nodes[node].name, &self.nodes[to].name);
            self.violation("INV-15", format!("{name} ends a promise on which {primary} relies"));
        }
    }

    /// No primary stops for an outage during which every member would promise.
    pub fn check_failsafe_held(&mut self, node: usize) {
        let Some(agent) = &self.nodes[node].agent else { return };
        let ttl = agent.settings.timing.ttl_ms() * MS;
        let map = self.store.failsafe.clone().unwrap_or_default();
        let agreed = agent.settings.failsafe_mode
            && !self.is_patroni(node)
            && !agent.settings.pause
            && self.store_is_away(node)
            // While a task owns PostgreSQL the members are not asked, and at its end there may be no time
            // left.
            && agent.tasks.is_empty()
            && self.nodes[node].server.ready_since + 2 * ttl < self.now_us
            && self.watched.promises.mode_changed_at + 2 * ttl < self.now_us
            && self.watched.network_since + 2 * ttl < self.now_us
            && map.0.len() == self.members()
            && (0..self.members()).all(|other| {
                let machine = &self.nodes[other];
                let mode = machine.agent.as_ref().is_some_and(|agent| agent.settings.failsafe_mode);
                let standby = machine.server.recovering || other == node;
                mode && standby && self.connected(node, other) && self.is_healthy(other, 2 * ttl)
            });
        if agreed {
            let what = format!("{} stops although every member would agree", self.nodes[node].name);
            self.violation("failsafe mode holds", what);
        }
    }

    fn store_is_away(&self, node: usize) -> bool {
        !self.store.up || !self.nodes[node].to_store
    }
}
