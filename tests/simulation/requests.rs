//! Operators who request another leader or change the configuration at the worst moment.

use crate::agent::AgentPorts;
use crate::dcs_port::patience;
use crate::plan::{FaultKind, FaultParameters};
use crate::random::Random;
use crate::world::{Process, World};
use futures::FutureExt;
use hathi_dcs::{Expect, Failover, MemberName};

pub const FAULTS: &[FaultKind] = &[
    FaultKind {
        name: "switchover requested",
        weight: 7,
        strike: |world, it| {
            world.fault("switchover requested");
            let LeaderChange { leader, candidate, through, .. } = world.draw_change(it);
            // The leader then waits, and other faults meet its preparation.
            if it.random.percent(25) {
                for node in 0..world.members() {
                    if it.random.percent(70) {
                        world.nodes[node].server.backlog_until = world.now_us + it.either;
                    }
                }
            }
            let failover = Failover { leader, candidate, scheduled_at: None, site: None };
            world.request(
                through,
                hathi_model::command::SwitchoverRequest { switchover: true, failover },
            );
        },
    },
    FaultKind {
        name: "failover requested",
        weight: 5,
        strike: |world, it| {
            world.fault("failover requested");
            let LeaderChange { other, through, .. } = world.draw_change(it);
            let failover =
                Failover { leader: None, candidate: Some(other), scheduled_at: None, site: None };
            world.request(
                through,
                hathi_model::command::SwitchoverRequest { switchover: false, failover },
            );
        },
    },
    FaultKind {
        name: "/failover written by hand",
        weight: 4,
        strike: |world, it| {
            world.fault("/failover written by hand");
            let LeaderChange { leader, candidate, .. } = world.draw_change(it);
            let leader = leader.filter(|_| it.random.percent(70));
            let request = Failover { leader, candidate, scheduled_at: None, site: None };
            if world.store.up {
                let _ = world.op_failover(request, Expect::Anything);
            }
        },
    },
    FaultKind {
        name: "configuration changed",
        weight: 3,
        strike: |world, it| {
            world.change_config(&mut it.random);
        },
    },
];

/// Parameters of an operator's request.
struct LeaderChange {
    leader: Option<MemberName>,
    /// Any member; in most cases the candidate.
    other: MemberName,
    candidate: Option<MemberName>,
    /// The node whose REST API gets the request.
    through: usize,
}

impl World {
    fn draw_change(&self, it: &mut FaultParameters) -> LeaderChange {
        let leader = self.store.leader.as_ref().map(|held| held.name.clone());
        let other = it.random.pick(&self.nodes[..self.members()]).name.clone();
        let candidate = it.random.percent(60).then_some(other.clone());
        let through = it.random.below(self.members() as u64) as usize;
        LeaderChange { leader, other, candidate, through }
    }

    fn change_config(&mut self, random: &mut Random) {
        let Some((mut config, _)) = self.store.config.clone() else { return };
        self.fault("configuration changed");
        let (ttl, loop_wait, retry_timeout) =
            *random.pick(&[(30, 10, 10), (20, 5, 5), (60, 10, 10), (40, 5, 10)]);
        config.insert("ttl".into(), ttl.into());
        config.insert("loop_wait".into(), loop_wait.into());
        config.insert("retry_timeout".into(), retry_timeout.into());
        let _ = self.op_config(config, Expect::Anything);
    }

    /// Sends POST /switchover or /failover to this node.
    pub fn request(&mut self, through: usize, request: hathi_model::command::SwitchoverRequest) {
        let Some(agent) = &self.nodes[through].agent else { return };
        let process = Process { node: through, life: agent.life };
        let agent_ports = AgentPorts { shared: self.shared(), process };
        let work = async move {
            let ports = agent_ports.ports();
            let by = patience(agent_ports.local_now());
            let answer = match hathi_ha::submit_switchover(&ports, &request, by).await {
                Ok(old_leader) => {
                    hathi_ha::await_switchover(&ports, &request, old_leader, by).await
                }
                Err(refused) => refused,
            };
            agent_ports.world().say(process.node, 60, |_| {
                format!("REST answers the operator: {} {}", answer.status, answer.text)
            });
        };
        self.spawned.push((process, work.boxed()));
    }
}
