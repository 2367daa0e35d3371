//! Fast failover: heartbeats, revocations, receivers that outlive a reload, and the faults that they are for.
//!
//! Fast failover has to keep these invariants: a deposed primary confirms no commit (INV-44), which
//! `check_foreign_record` checks, and no confirmed commit is lost (INV-6, INV-7).

use crate::agent::AgentPorts;
use crate::random::Random;
use crate::world::{MS, SECOND, World};
use futures::channel::oneshot;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use hathi_dcs::{Deadline, MemberName};
use hathi_model::fast_failover::check_armed;
use hathi_model::heartbeat::{Heartbeat, HeartbeatEvent, Ping};
use hathi_model::settings::FastFailoverMode;

#[derive(Default)]
pub struct FastFailoverModel {
    /// A primary that was cut off from everything in a calm cluster, and when.
    cut_off: Option<(usize, u64)>,
    /// The last primary that has stepped back by itself.
    isolated: Option<usize>,
    /// The last primary that has given way, and when.
    stalled: Option<(usize, u64)>,
    /// A primary that was cut from its standbys alone in a calm cluster, and when.
    cut_from_standbys: Option<(usize, u64)>,
    /// The node whose leader lock was revoked last.
    pub revoked: Option<usize>,
}

/// Turns fast failover on in some synchronous clusters, and plans its faults. Uses a random stream of its own, so that all
/// other choices of the run stay the same.
pub fn plan(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0xFA57);
    if !world.is_synchronous() || !random.percent(40) {
        return;
    }
    world.count("clusters with fast failover");
    world.base.fast_failover =
        if random.percent(90) { FastFailoverMode::On } else { FastFailoverMode::Observe };
    world.base.primary_race_backoff *= u32::from(random.percent(10));
    for _ in 0..random.between(2, 7) {
        let (at, chance) = (random.between(25, 400) * SECOND, random.next());
        world.at(at, move |world| world.strike_primary(&mut Random::new(chance)));
    }
}

impl World {
    fn strike_primary(&mut self, random: &mut Random) {
        let leader = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let Some(primary) = leader.filter(|_| !self.quiet) else { return };
        // Two faults may have one time.
        (self.fast_failover.cut_from_standbys, self.fast_failover.cut_off) = (None, None);
        let is_calm = self.active_faults == 0
            && self.last_fault_at + self.ttl_us(primary) + 5 * SECOND < self.now_us
            && self.base.fast_failover == FastFailoverMode::On
            && check_armed(&self.store.view()).is_ok();
        let standby =
            (primary + 1 + random.below(self.members() as u64 - 1) as usize) % self.members();
        // Around the moments of the revocation and the promotion, or long after them.
        let lasts = if random.percent(60) {
            random.between(900, 2_500)
        } else {
            random.between(2_500, 40_000)
        } * MS;
        match random.below(8) {
            0 => {
                self.fault("the primary's machine dies");
                self.crash_agent_silently(primary, lasts);
                self.pg_die(primary, "power");
                self.nodes[primary].fence = None;
            }
            1 => {
                self.fault("the primary is cut from its standbys");
                self.cut_from_members(primary, lasts);
                self.fast_failover.stalled = None;
                self.fast_failover.cut_from_standbys = is_calm.then_some((primary, self.now_us));
            }
            6 => {
                self.fault("the primary returns to standbys whose replay is held");
                self.cut_from_members(primary, 2_500 * MS);
                self.cut_store(primary, true, 7 * SECOND);
                // This one agrees to the revocation, and does not learn of it.
                if random.percent(50) {
                    self.cut_store(standby, true, 7 * SECOND);
                }
                for node in &mut self.nodes {
                    node.server.replay_held_until = self.now_us + 6 * SECOND;
                }
            }
            7 => {
                self.fault("the primary returns after its successor has left");
                self.cut_from_members(primary, 5 * SECOND);
                self.cut_store(primary, true, 5 * SECOND);
                for other in (0..self.members()).filter(|other| *other != primary) {
                    self.after(3_500 * MS, move |world| world.stop_for(other, 15 * SECOND));
                }
            }
            kind => {
                self.fault("the primary is cut off");
                self.cut_from_members(primary, lasts);
                // It may reach its standbys again long before the DCS.
                let longer = if random.percent(50) { random.between(0, 6_000) * MS } else { 0 };
                self.cut_store(primary, true, lasts + longer);
                self.fast_failover.cut_off = is_calm.then_some((primary, self.now_us));
                self.fast_failover.isolated = None;
                if random.percent(50) {
                    self.nodes[standby].server.replay_held_until =
                        self.now_us + random.between(2, 8) * SECOND;
                }
                // A candidate that stands still in the election has old votes, and its lock may vanish.
                let (at, stall) =
                    (random.between(1_000, 1_700) * MS, random.between(300, 4_000) * MS);
                match kind {
                    2 => self.after(at, move |world| {
                        world.freeze_for(standby, "a candidate stands still", stall)
                    }),
                    3 => self.after(at + SECOND, |world| {
                        world.fault("lease revoked among other faults");
                        world.break_lease();
                    }),
                    _ => {}
                }
            }
        }
    }

    fn cut_from_members(&mut self, node: usize, lasts: u64) {
        self.isolate(node, false);
        self.lasts(lasts, move |world| world.isolate(node, true));
    }

    /// Applies a reload of `primary_conninfo`. A receiver goes on for as long as the replay is held.
    pub fn change_upstream(&mut self, node: usize, upstream: Option<usize>) {
        let now = self.now_us;
        let server = self.server(node);
        let held_until = server.replay_held_until;
        server.former_upstream = server.upstream().filter(|_| now < held_until);
        if let Some(data) = &mut server.data {
            data.conninfo = upstream;
        }
        if now < held_until {
            self.at(held_until, move |world| world.end_receiver(node));
        }
    }

    pub fn end_receiver(&mut self, node: usize) {
        let server = self.server(node);
        server.former_upstream = None;
        server.streaming &= server.upstream().is_some();
    }

    /// Notes that a standby deletes the leader lock. Its owner may be a primary beside the next one for a while.
    pub fn note_revocation(&mut self) {
        // A leader that was started by hand on a lower timeline writes records that look like old ones.
        let is_behind = |owner: usize| {
            (0..self.members()).any(|it| {
                self.nodes[it].server.writable()
                    && self.timeline(it) > self.timeline(owner)
                    && (self.in_hands(it) || self.in_hands(owner))
            })
        };
        let owner = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        let is_by_hand = owner.is_some_and(is_behind);
        if is_by_hand {
            self.excuse_second_primary();
        }
        if self.has_old_lock() || is_by_hand {
            return self.count("old leader locks deleted");
        }
        self.count("leader locks revoked by a standby");
        if self.base.fast_failover != FastFailoverMode::On {
            self.violation("INV-45", "a lock is revoked although fast_failover is not on");
        }
        if self
            .fast_failover
            .cut_from_standbys
            .is_some_and(|(node, at)| owner == Some(node) && self.last_fault_at == at)
            && self.fast_failover.stalled.map(|(node, _)| node) != owner
        {
            self.violation("INV-45", "the lock of a primary that reaches the DCS is revoked");
        }
        self.fast_failover.revoked = owner;
        self.excuse_second_primary();
    }

    pub fn note_heartbeat_event(&mut self, node: usize, event: &HeartbeatEvent) {
        self.say(node, 17, |_| format!("{event:?}"));
        if matches!(event, HeartbeatEvent::Isolated | HeartbeatEvent::SteppedDown) {
            self.fast_failover.isolated = Some(node);
        }
        if let HeartbeatEvent::Stalled(_) = event {
            self.count("primaries that gave way");
            self.fast_failover.stalled = Some((node, self.now_us));
        }
    }

    /// True if this primary gave way at most so long ago, and a standby has revoked its lock.
    pub fn has_given_way(&self, node: usize, within_us: u64) -> bool {
        let model = &self.fast_failover;
        model.revoked == Some(node)
            && model.stalled.is_some_and(|(it, at)| it == node && at + within_us > self.now_us)
    }

    /// True if another member has been promoted on a later timeline, and this primary's lock was taken from it.
    pub fn is_deposed(&self, node: usize) -> bool {
        let is_successor = |other: usize| {
            self.nodes[other].server.writable() && self.timeline(other) > self.timeline(node)
        };
        self.watched.revoked_leases.contains_key(&node) && (0..self.members()).any(is_successor)
    }

    /// INV-44: a deposed primary does not take `/sync` or `/history` back while its successor has commits that it lacks.
    pub fn check_record_writer(&mut self, node: usize) {
        let was_deposed = self.watched.revoked_leases.contains_key(&node);
        // A pause stops no primary, so the successor only keeps those commits for the operator.
        if was_deposed && self.is_paused(node) && self.lacks_confirmed_commits(node) {
            self.watched.confirmed.forget();
        }
        if was_deposed
            && self.nodes[node].server.writable()
            && !self.in_hands(node)
            && self.lacks_confirmed_commits(node)
        {
            self.violation_by(
                node,
                "INV-44",
                format!(
                    "{} writes /sync or /history, and lacks confirmed commits",
                    self.nodes[node].name
                ),
            );
        }
    }

    /// True if this primary may stop at once, however much of its lease is left.
    pub fn may_step_down(&self, node: usize) -> bool {
        let leader = self.store.sync.as_ref().and_then(|(record, _)| record.leader.as_ref());
        self.base.fast_failover == FastFailoverMode::On
            && (self.fast_failover.isolated == Some(node) || leader != Some(&self.nodes[node].name))
    }

    /// INV-45: a primary that is cut off in a calm cluster loses its lock and its clients within two seconds, and stops
    /// long before its lease ends.
    pub fn check_step_back(&mut self) {
        let model = &self.fast_failover;
        let Some((node, at)) = model.cut_off.filter(|(_, at)| self.last_fault_at == *at) else {
            return;
        };
        let (cut_for, is_writable) = (self.now_us - at, self.nodes[node].server.writable());
        let what = if cut_for > 2 * SECOND && is_writable && model.isolated != Some(node) {
            "still calls itself the primary"
        } else if is_writable && !self.nodes[node].server.is_locked_out && self.is_deposed(node) {
            "serves clients beside its successor"
        } else if cut_for > 2 * SECOND && model.revoked != Some(node) && self.base.timing.ttl >= 20
        {
            "still has its lock"
        } else if cut_for > (self.ttl_us(node) * 2 / 5).max(2 * SECOND) + SECOND && is_writable {
            "still accepts writes"
        } else {
            return;
        };
        self.violation(
            "INV-45",
            format!("{} {what} {} ms after it was cut off", self.nodes[node].name, cut_for / MS),
        );
    }

    /// The answer of this node's REST API. The outer `None`: it is frozen.
    fn heartbeat_of(&self, node: usize, ping: Option<Ping>) -> Option<Option<Heartbeat>> {
        let Some(agent) = &self.nodes[node].agent else { return Some(None) };
        let has_lease = self.nodes[node].server.ready() && !self.nodes[node].server.recovering;
        (!agent.frozen).then(|| {
            if self.is_patroni(node) {
                Some(Heartbeat { has_lease, cannot_detach: true, ..Heartbeat::default() })
            } else if ping.is_some() {
                // The real answer is one byte.
                let gives_way = agent.heartbeats.answer(ping, self.local(node)).gives_way;
                Some(Heartbeat {
                    has_lease: true,
                    may_write: true,
                    gives_way,
                    ..Heartbeat::default()
                })
            } else {
                Some(agent.heartbeats.answer(None, self.local(node)))
            }
        })
    }
}

impl AgentPorts {
    /// Sends a request to this node. `answer` runs there, and returns `None` for silence.
    fn exchange<T: Default + Send + 'static>(
        &self,
        to: Option<usize>,
        by: Deadline,
        answer: impl FnOnce(&World, usize) -> Option<T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let (from, (done, waits)) = (self.process.node, oneshot::channel());
        let (out, back) = {
            let mut world = self.world();
            (world.random.between(1, 5) * MS, world.random.between(1, 5) * MS)
        };
        self.world().after(out, move |world| {
            let Some(to) = to.filter(|to| world.links[from][*to] && !world.nodes[*to].suspended)
            else {
                return;
            };
            let Some(answer) = answer(world, to) else { return };
            world.after(back, move |world| {
                if world.links[to][from] {
                    let _ = done.send(answer);
                }
            });
        });
        let ports = self.clone();
        async move {
            // A request that is lost drops its sender at once, and the caller notices nothing until its deadline.
            if let Ok(answer) = waits.await {
                return answer;
            }
            ports.sleep(by.0).await;
            T::default()
        }
        .boxed()
    }

    pub fn ask_for_heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        ping: Option<Ping>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
        let ask = |(name, _): (MemberName, String)| {
            let (to, ping) = (self.world().node_of(&name), ping.clone());
            self.exchange(to, by, move |world, to| world.heartbeat_of(to, ping))
                .map(|answer| (name, answer))
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }

    /// `must_react`: the answer of the kernel is not enough.
    pub fn connect_to_postgres(
        &self,
        conn_url: &str,
        by: Deadline,
        must_react: bool,
    ) -> BoxFuture<'static, bool> {
        let host = conn_url.trim_start_matches("postgres://").split(':').next().unwrap_or_default();
        let to = self.world().node_of(&host.into());
        self.exchange(to, by, move |world, to| {
            let server = &world.nodes[to].server;
            (!(server.is_port_closed || must_react && server.frozen)).then(|| server.alive())
        })
    }
}

/// Proves INV-27 for the heartbeats: the cycle that has read the pause waits for the DCS, and ends late.
#[test]
fn a_primary_that_has_read_a_pause_does_not_step_down() {
    let mut run = crate::absent_standbys::Run::start_with(
        1,
        3,
        hathi_model::settings::SynchronousMode::Quorum,
        |_| {},
    );
    let (primary, world) = (run.primary, run.executor.world.clone());
    run.strike("an operator pauses", |world| world.switch_pause(true));
    let paused_at = (1..1_000).map(|ms| run.began + ms * MS).find(|at| {
        run.executor.run_until(*at);
        world.lock().unwrap().is_paused(primary)
    });
    world.lock().unwrap().after(0, move |world| {
        world.cut_from_members(primary, 60 * SECOND);
        world.cut_store(primary, true, 60 * SECOND);
    });
    run.executor.run_until(paused_at.expect("the watch shows the pause") + 50 * SECOND);
    let world = world.lock().unwrap();
    assert_eq!(world.failed, None);
    assert!(world.nodes[primary].server.writable());
}
