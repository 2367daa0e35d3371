//! Routers that pause their clients before a handover: some soon, some late, some never.

use crate::agent::AgentPorts;
use crate::random::Random;
use crate::world::{MS, World};
use async_trait::async_trait;
use hathi_dcs::Deadline;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::ports::Routers;

/// The routers of a run. They have a random stream of their own.
#[derive(Debug)]
pub struct RouterModel {
    random: Random,
    /// The handover that is waited for, and the moment at which all routers have paused; `None`: never.
    waited_for: Option<(String, Option<u64>)>,
}

impl Default for RouterModel {
    fn default() -> Self {
        Self { random: Random::new(0), waited_for: None }
    }
}

/// Decides whether switchovers wait for routers in this run. Uses a random stream of its own, so that all other
/// choices of the run stay the same.
pub fn draw(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x2007);
    if random.percent(25) {
        world.base.router_pause_timeout_ms = *random.pick(&[200, 2_000, 10_000]);
    }
    world.routers = RouterModel { random, waited_for: None };
}

impl World {
    /// Returns the moment at which all routers have paused their clients.
    fn routers_pause_at(&mut self, id: &str) -> Option<u64> {
        let now = self.now_us;
        let routers = &mut self.routers;
        if let Some((known, at)) = &routers.waited_for
            && known == id
        {
            return *at;
        }
        let random = &mut routers.random;
        let at = match random.below(4) {
            0 | 1 => Some(now + random.between(1, 300) * MS),
            2 => Some(now + random.between(300, 15_000) * MS),
            _ => None,
        };
        routers.waited_for = Some((id.to_owned(), at));
        at
    }

    /// A wait leaves time for a fast stop before the lease ends, and there is none in a pause.
    fn check_wait(&mut self, it: &AgentPorts, by: Deadline) {
        let node = it.process.node;
        let Some(agent) = self.agent(it.process) else { return };
        let (settings, lease) = (agent.settings.clone(), agent.lease.clone());
        let until = lease.until(self.local(node));
        if until.is_none_or(|until| by.0 >= until) {
            let what = format!("a wait until {by:?} with a lease until {until:?}");
            self.violation("the wait for routers", what);
        }
        if settings.router_pause_timeout_ms == 0 {
            self.violation("the wait for routers", "a wait that the configuration does not allow");
        }
    }
}

#[async_trait]
impl Routers for AgentPorts {
    fn announce(&self, handover: Option<&AnnouncedHandover>) {
        let what = if handover.is_some() { "handovers announced" } else { "handovers given up" };
        self.world().count(what);
    }

    async fn paused(&self, id: &str, by: Deadline) -> bool {
        let (at, end) = {
            let mut world = self.world();
            world.count("waits for routers");
            world.check_wait(self, by);
            (world.routers_pause_at(id), world.true_at(self.process.node, by.0))
        };
        let is_paused = at.is_some_and(|at| at <= end);
        let until = at.filter(|_| is_paused).unwrap_or(end);
        let until = self.world().local_at(self.process.node, until);
        self.sleep(until).await;
        is_paused
    }
}
