//! Operators who restart, reinitialise and schedule at bad moments, and the rules that must hold. (INV-20, INV-24)

use crate::agent::AgentPorts;
use crate::dcs_port::patience;
use crate::plan::{FaultKind, FaultParameters};
use crate::random::Random;
use crate::world::{MS, Process, SECOND, World};
use chrono::{DateTime, FixedOffset};
use futures::FutureExt;
use hathi_dcs::{Failover, Role};
use hathi_model::command::MemberCommand;
use hathi_model::command::RestartConditions;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Commands that operators sent to the agents.
#[derive(Default)]
pub struct Orders {
    /// Number of immediate restarts without an answer yet, by process.
    restarts: BTreeMap<(usize, u64), u32>,
    /// Scheduled restarts by process: the time, and once the schedule is accepted, the epoch of the server
    /// that it is for.
    planned: BTreeMap<(usize, u64), Vec<Plan>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Plan {
    at: u64,
    accepted: bool,
    epoch: Option<u64>,
}

/// Wall-clock time of a moment of the run, on a clock that is right.
pub fn wall(at_us: u64) -> DateTime<FixedOffset> {
    let ms = 1_767_225_600_000_i64 + i64::try_from(at_us / MS).unwrap_or(0);
    DateTime::from_timestamp_millis(ms).unwrap_or_default().fixed_offset()
}

fn since_epoch(at: DateTime<FixedOffset>) -> u64 {
    u64::try_from(at.timestamp_millis() - 1_767_225_600_000).unwrap_or(0) * MS
}

/// True if a clock that shows `shown_ms` is between `at` and the end of the window. `at` and `window` are in
/// microseconds of the run.
fn is_due(at: u64, shown_ms: i64, window: u64) -> bool {
    let at = i64::try_from(at / MS).unwrap_or(i64::MAX);
    (at..=at + i64::try_from(window / MS).unwrap_or(0)).contains(&shown_ms)
}

pub const FAULTS: &[FaultKind] = &[
    FaultKind {
        name: "restart ordered",
        weight: 4,
        strike: |world, it| world.execute_command(OperatorCommand::Restart, it),
    },
    FaultKind {
        name: "restart scheduled",
        weight: 4,
        strike: |world, it| world.execute_command(OperatorCommand::ScheduleRestart, it),
    },
    FaultKind {
        name: "reinitialize ordered",
        weight: 3,
        strike: |world, it| world.execute_command(OperatorCommand::Reinitialize, it),
    },
    FaultKind {
        name: "switchover scheduled",
        weight: 4,
        strike: |world, it| world.execute_command(OperatorCommand::ScheduleSwitchover, it),
    },
];

/// Happens in a few runs only, once in each, at the beginning.
pub const BOOTSTRAP_LOST: FaultKind = FaultKind {
    name: "bootstrapping machine lost",
    weight: 0,
    strike: |world, it| {
        let back = it.random.between(2, 200) * SECOND;
        world.abandon_bootstrap(back);
    },
};

/// Commands that an operator gives at a bad moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperatorCommand {
    Restart,
    ScheduleRestart,
    Reinitialize,
    ScheduleSwitchover,
}

impl World {
    fn execute_command(&mut self, what: OperatorCommand, it: &mut FaultParameters) {
        let (node, random) = (it.node, &mut it.random);
        let soon = self.now_us + random.between(200, 45_000) * MS;
        match what {
            OperatorCommand::Restart => {
                self.fault("restart ordered");
                let role = random.percent(20).then_some(Role::Replica);
                let timeout = random.percent(30).then_some(2);
                let conditions =
                    RestartConditions { role, timeout, ..RestartConditions::default() };
                self.order(node, MemberCommand::Restart(conditions));
                if random.percent(20) {
                    let ttl = self.base.timing.ttl_ms();
                    let at = random.between(50, 900) * MS;
                    let long = random.between(ttl, 2 * ttl) * MS;
                    self.after(at, move |world| {
                        world.freeze_for(node, "agent frozen in mid-restart", long);
                    });
                }
                if random.percent(20) {
                    self.lose_store_in_mid_restart(node, random);
                }
            }
            OperatorCommand::ScheduleRestart => {
                self.fault("restart scheduled");
                if random.percent(15) {
                    self.order(node, MemberCommand::CancelRestart);
                }
                let at = wall(soon);
                let (conditions, request) =
                    (RestartConditions::default(), Map::<String, Value>::new());
                self.order(node, MemberCommand::ScheduleRestart { at, conditions, request });
            }
            OperatorCommand::Reinitialize => {
                self.fault("reinitialize ordered");
                let (force, from_leader) = (random.percent(40), random.percent(50));
                self.order(node, MemberCommand::Reinitialize { force, from_leader, full: false });
            }
            OperatorCommand::ScheduleSwitchover => {
                self.fault("switchover scheduled");
                let leader = self.store.leader.as_ref().map(|held| held.name.clone());
                let other = random.pick(&self.nodes[..self.members()]).name.clone();
                let candidate = random.percent(50).then_some(other).filter(|_| leader.is_some());
                let candidate = candidate.filter(|name| Some(name) != leader.as_ref());
                let scheduled_at = Some(wall(soon));
                let failover = Failover { leader, candidate, scheduled_at, site: None };
                self.request(
                    node,
                    hathi_model::command::SwitchoverRequest { switchover: true, failover },
                );
            }
        }
    }

    /// Cuts the node from the DCS during a restart. The stop succeeds, but the start takes long and the lease
    /// ends before it does.
    fn lose_store_in_mid_restart(&mut self, node: usize, random: &mut Random) {
        let at = random.between(100, 900) * MS;
        let ttl = self.base.timing.ttl_ms() * MS;
        self.after(at, move |world| {
            if world.quiet {
                return;
            }
            world.fault("store and disk lost in mid-restart");
            world.cut_store(node, true, 2 * ttl);
            world.nodes[node].slow = 60;
            world.lasts(2 * ttl, move |world| world.nodes[node].slow = 1);
        });
    }

    /// Destroys the machine that creates the cluster, with all its data. Another machine replaces it later.
    fn abandon_bootstrap(&mut self, back: u64) {
        let creates = |node: &usize| {
            let agent = self.nodes[*node].agent.as_ref();
            agent.is_some_and(|agent| agent.tasks.contains(&"bootstrap"))
        };
        let Some(node) = (0..self.members()).find(creates) else { return };
        self.fault("bootstrapping machine lost");
        self.kill_agent(node);
        self.pg_die(node, "its machine is gone");
        self.watched.has_lost_disk = true;
        self.nodes[node].server.data = None;
        self.after(back, move |world| world.start_agent(node));
    }

    /// Sends a command through this node's REST API, if its agent runs.
    pub fn order(&mut self, node: usize, command: MemberCommand) {
        // Patroni members handle such commands in another way.
        let Some(agent) = self.nodes[node].agent.as_ref().filter(|_| !self.is_patroni(node)) else {
            return;
        };
        let process = Process { node, life: agent.life };
        let key = (node, agent.life);
        let answer = agent.events.submit(command.clone());
        let immediate = matches!(command, MemberCommand::Restart(_));
        if immediate {
            *self.watched.orders.restarts.entry(key).or_default() += 1;
        }
        if let MemberCommand::ScheduleRestart { at, .. } = &command {
            let plan =
                Plan { at: since_epoch(*at), accepted: false, epoch: self.life_of_server(node) };
            self.watched.orders.planned.entry(key).or_default().push(plan);
        }
        let agent_ports = AgentPorts { shared: self.shared(), process };
        let work = async move {
            let by = patience(agent_ports.local_now());
            let mut late = agent_ports.sleep(by.0).fuse();
            let mut answer = answer.fuse();
            let answer = futures::select_biased! {
                answer = answer => answer.ok(),
                () = late => None,
            };
            let mut world = agent_ports.world();
            world.say(node, 61, |_| format!("REST answers {command:?}: {answer:?}"));
            let orders = &mut world.watched.orders;
            match (&command, answer.map(|answer| answer.status)) {
                // A restart without an answer may still begin later.
                (MemberCommand::Restart(_), None) => {}
                (MemberCommand::Restart(_), Some(_)) => {
                    let waiting = orders.restarts.entry(key).or_default();
                    *waiting = waiting.saturating_sub(1);
                }
                (MemberCommand::ScheduleRestart { at, .. }, Some(status)) => {
                    let now = world.life_of_server(node);
                    let (shown, window) = (world.wall_of(node, 0), world.window_us(node));
                    let plans = world.watched.orders.planned.entry(key).or_default();
                    let found = plans.iter().position(|plan| plan.at == since_epoch(*at));
                    match found {
                        // At most one schedule is in force: earlier ones were dropped or have run. Others may
                        // still be on their way.
                        Some(found) if status == 202 => {
                            // If the server was restarted while the request travelled, the agent may have
                            // seen either epoch.
                            let mut plan = plans.remove(found);
                            plan.accepted = true;
                            plan.epoch = plan.epoch.filter(|then| Some(*then) == now);
                            // A restart that is due may still wait for a standby.
                            plans.retain(|it| {
                                !it.accepted || shown.is_some_and(|ms| is_due(it.at, ms, window))
                            });
                            plans.push(plan);
                        }
                        Some(found) => drop(plans.remove(found)),
                        None => {}
                    }
                }
                (MemberCommand::CancelRestart, Some(200)) => {
                    // A schedule that was sent after the cancellation may still be on its way.
                    orders.planned.entry(key).or_default().retain(|plan| !plan.accepted);
                }
                (MemberCommand::ScheduleRestart { .. }, None)
                | (MemberCommand::CancelRestart | MemberCommand::Reinitialize { .. }, _) => {}
            }
        };
        self.spawned.push((process, work.boxed()));
    }

    /// INV-24: checks that an operator asked for a task that only operators can ask for.
    pub fn check_ordered(&mut self, node: usize, task: &'static str) {
        let life = self.nodes[node].lives;
        match task {
            "restart" => self.check_restart(node, life),
            "switchover: demote" => self.check_switchover(node),
            _ => {}
        }
    }

    fn check_restart(&mut self, node: usize, life: u64) {
        let orders = &mut self.watched.orders;
        if orders.restarts.get(&(node, life)).is_some_and(|waiting| *waiting > 0) {
            return;
        }
        let name = self.nodes[node].name.clone();
        let plans = orders.planned.remove(&(node, life)).unwrap_or_default();
        // The agent may take a schedule that is still on its way after this restart has begun.
        let on_its_way = plans.iter().filter(|plan| !plan.accepted).copied().collect();
        orders.planned.insert((node, life), on_its_way);
        let window = self.window_us(node);
        // The clock was set a moment ago, and the agent may have read it before or after.
        let Some(now) = self.wall_of(node, window) else { return };
        let due: Vec<Plan> =
            plans.iter().filter(|plan| is_due(plan.at, now, window)).copied().collect();
        if due.is_empty() {
            let at: Vec<u64> = plans.iter().map(|plan| plan.at / MS).collect();
            let what = format!("{name} restarts at {now} ms; scheduled were {at:?}");
            return self.violation("INV-24", what);
        }
        // A server that died while the cycle that ordered this waited for the DCS has no successor yet. If
        // several schedules are due, the agent may have dropped those that were meant for an earlier server.
        let Some(now) = self.life_of_server(node) else { return };
        // While the answer to a schedule travels, its time of acceptance is unknown.
        if due.iter().all(|plan| plan.accepted && plan.epoch.is_some_and(|epoch| epoch != now)) {
            self.violation(
                "scheduled restart",
                format!("{name} restarts a server that came after"),
            );
        }
    }

    fn check_switchover(&mut self, node: usize) {
        let Some((request, _)) = &self.store.failover else { return };
        // A wrong clock may name a time before the run, which cannot be compared.
        let Some(at) = request.scheduled_at.map(since_epoch).filter(|at| *at > 0) else { return };
        let window = self.window_us(node);
        // A request may be written while another one is carried out. It is not the one to compare with.
        let settled = self.watched.requested_at + 10 * SECOND < self.now_us;
        let Some(now) = self.wall_of(node, window).filter(|_| settled) else { return };
        if !is_due(at, now, window) {
            let name = self.nodes[node].name.clone();
            let what = format!(
                "{name} begins a switchover at {now} ms that was scheduled for {} ms",
                at / MS
            );
            self.violation("INV-24", what);
        }
    }

    /// True if `/failover` has a request that is due by the clock of this leader, which may have been set back.
    pub fn has_unanswered_request(&self, leader: usize) -> bool {
        let is_later = |at| {
            self.wall_of(leader, 0).is_some_and(|now| now < (since_epoch(at) / MS).cast_signed())
        };
        self.store
            .failover
            .as_ref()
            .is_some_and(|(it, _)| !it.is_empty() && !it.scheduled_at.is_some_and(is_later))
    }

    fn life_of_server(&self, node: usize) -> Option<u64> {
        let server = &self.nodes[node].server;
        server.ready().then_some(server.epoch)
    }

    /// Returns the longest delay of a scheduled command in microseconds: one and a half cycles, and the time
    /// that one cycle waits for the DCS.
    fn window_us(&self, node: usize) -> u64 {
        let agent = self.nodes[node].agent.as_ref();
        let timing = agent.map_or(self.base.timing, |agent| agent.settings.timing);
        (timing.loop_wait_ms() * 3 / 2 + timing.retry_timeout_ms()) * MS + 2 * SECOND
    }
}
