//! Sites: clusters in several places, of which whole ones lose power or their network. (INV-43)

use crate::random::Random;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use hathi_dcs::Failover;
use hathi_ha::{StandbyPlace, place_standby};
use hathi_model::command::SwitchoverRequest;
use hathi_model::settings::CrossSiteMode;

/// Gives some clusters sites, and plans their faults. Uses a random stream of its own, so that all other choices of the
/// run stay the same.
pub fn plan(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x517E5);
    if !random.percent(20) {
        return;
    }
    world.count("clusters with sites");
    let sites = *random.pick(&["xyxy", "xxyy", "xyyz", "xyzx", "xy-y"]);
    let members = world.members();
    for (node, site) in world.nodes[..members].iter_mut().zip(sites.chars()) {
        // Patroni 4.1 knows no sites.
        node.site = (site != '-' && !node.patroni).then(|| site.to_string());
    }
    world.base.synchronous.cross_site = random.pick(&CrossSiteMode::NAMES).1;
    for _ in 0..random.between(1, 5) {
        let at = random.between(30, 380) * SECOND;
        let site = (*random.pick(&["x", "y"])).to_owned();
        let (kind, lasts) = (random.below(3), random.between(2_000, 55_000) * MS);
        world.at(at, move |world| {
            let broke = world.watched.revoked_at.is_some_and(|at| at + 20 * SECOND > world.now_us);
            match kind {
                _ if world.quiet || broke => {}
                0 => world.lose_site(&site, lasts),
                1 => world.cut_site(&site, lasts),
                _ => world.switch_to_site(site),
            }
        });
    }
}

impl World {
    pub fn nodes_of(&self, site: &str) -> Vec<usize> {
        (0..self.members()).filter(|node| self.nodes[*node].site.as_deref() == Some(site)).collect()
    }

    fn lose_site(&mut self, site: &str, lasts: u64) {
        self.fault("site without power");
        for node in self.nodes_of(site) {
            self.crash_agent_silently(node, lasts);
            self.pg_die(node, "power");
            self.nodes[node].fence = None;
        }
    }

    /// The members of the site reach each other, and nothing else.
    fn cut_site(&mut self, site: &str, lasts: u64) {
        self.fault("site cut off");
        let inside = self.nodes_of(site);
        for node in &inside {
            self.cut_store(*node, true, lasts);
        }
        self.link_site(&inside, false);
        self.lasts(lasts, move |world| world.link_site(&inside, true));
    }

    fn link_site(&mut self, inside: &[usize], is_up: bool) {
        for outside in (0..self.nodes.len()).filter(|node| !inside.contains(node)) {
            for node in inside {
                self.links[*node][outside] = is_up;
                self.links[outside][*node] = is_up;
            }
        }
        self.watched.network_since = self.now_us;
    }

    pub fn switch_to_site(&mut self, site: String) {
        let Some(leader) = self.store.leader.as_ref().map(|held| held.name.clone()) else { return };
        let Some(through) = self.node_of(&leader) else { return };
        self.fault("switchover to a site requested");
        let failover = Failover { leader: Some(leader), site: Some(site), ..Failover::default() };
        self.request(through, SwitchoverRequest { switchover: true, failover });
    }

    pub fn standby_place(&self, primary: usize, standby: usize) -> StandbyPlace {
        let site = |node: usize| self.nodes[node].site.as_deref();
        place_standby(self.base.synchronous.cross_site, site(primary), site(standby))
    }

    /// Proves INV-43: under strict `remote_only`, a confirmed commit is in a second site.
    pub fn check_commit_sites(&mut self, node: usize, commit: Tip) {
        let settings = self.base.synchronous;
        let Some(site) = &self.nodes[node].site else { return };
        // The server of a bootstrap has its names only when the bootstrap ends, and its commits wait only when its
        // checkpointer has read them. (INV-46)
        if !settings.strict
            || self.timeline(node) == 1 && self.has_unread_names(node)
            || self.store.initialize.as_ref().is_none_or(|(id, _)| id.is_empty())
            || settings.cross_site != CrossSiteMode::RemoteOnly
            || self.nodes[node].server.by_hand
            || self.in_hands(node) && self.nodes[node].server.stopping
        {
            return;
        }
        let has_it_elsewhere = |other: usize| {
            self.nodes[other].site.as_ref().is_some_and(|its| its != site)
                && self.tip(other).is_some_and(|tip| self.wal.holds(tip, commit))
        };
        if !(0..self.members()).any(has_it_elsewhere) {
            let (name, names) = (&self.nodes[node].name, &self.nodes[node].server.names);
            self.violation(
                "INV-43",
                format!("{name} confirms a commit under '{names}' that only site {site} has"),
            );
        }
    }
}
