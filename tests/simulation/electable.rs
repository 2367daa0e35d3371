//! The loss of the primary alone blocks no election, at any step of a change of `/sync`. (INV-49)

use crate::random::Random;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{State, SyncState};
use hathi_ha::StandbyPlace;
use hathi_model::settings::SynchronousMode;
use std::collections::BTreeMap;

/// Time after which a healthy primary has seen a standby: its observation may be as old as its slowest cycle.
const NOTICE_US: u64 = 20 * SECOND;

/// The time since which each standby could be a synchronous one, by the primary and the standby.
#[derive(Default)]
pub struct FitStandbys(BTreeMap<(usize, usize), u64>);

/// Plans, for some synchronous runs, that the primary is stopped together with a voter, as when a cluster is scaled down. Uses
/// a random stream of its own.
pub fn plan(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x5CA1E);
    if !world.is_synchronous() || !random.percent(20) {
        return;
    }
    let (at, gap) = (random.between(60, 380) * SECOND, random.below(400) * MS);
    let away = random.between(20, 60) * SECOND;
    world.at(at, move |world| {
        let Some((record, _)) = world.store.sync.clone().filter(|_| !world.quiet) else { return };
        let node = |name| world.node_of(name);
        let pair = record.leader.as_ref().and_then(node).zip(record.voters.first().and_then(node));
        let Some((primary, voter)) = pair else { return };
        world.fault("primary and voter stopped cleanly");
        world.stop_for(primary, away);
        world.after(gap, move |world| world.stop_for(voter, away));
    });
}

fn has_electable_standby(record: &SyncState) -> bool {
    record.voters.len() as u64 > record.quorum
}

impl World {
    /// True if nothing speaks against this standby as a synchronous one of that primary.
    fn is_fit(&self, primary: usize, standby: usize) -> bool {
        let machine = &self.nodes[standby];
        let has_caught_up = || {
            self.tip(primary).zip(self.tip(standby)).is_some_and(|(p, s)| p.lsn < s.lsn + 500_000)
        };
        machine.server.streaming
            && machine.server.upstream() == Some(primary)
            && self.nodes[primary].server.writable()
            && self.standby_place(primary, standby) != StandbyPlace::Excluded
            && self.member_record(standby).is_some_and(|record| {
                record.state == Some(State::Running)
                    && record.fitness().to_confirm().is_ok()
                    && record.replicatefrom().is_none()
            })
            && has_caught_up()
    }

    fn member_record(&self, node: usize) -> Option<&hathi_dcs::MemberData> {
        self.store.members.get(&self.nodes[node].name).map(|member| &member.0)
    }

    /// Notes which standbys the leader of `/sync` could choose, and which make a new copy.
    pub fn note_fit_standbys(&mut self) {
        for node in 0..self.members() {
            if self.member_record(node).is_some_and(|it| it.state == Some(State::CreatingReplica)) {
                self.watched.copying_at.insert(node, self.now_us);
            }
        }
        let leader = self.store.sync.as_ref().and_then(|(record, _)| record.leader.as_ref());
        let primary = leader.and_then(|name| self.node_of(name));
        let pairs = primary.into_iter().flat_map(|it| (0..self.members()).map(move |n| (it, n)));
        let fit = pairs.filter(|(primary, standby)| self.is_fit(*primary, *standby));
        let since = |pair| self.watched.fit_standbys.0.get(&pair).copied().unwrap_or(self.now_us);
        self.watched.fit_standbys = FitStandbys(fit.map(|pair| (pair, since(pair))).collect());
    }

    /// INV-49: checks the record with which a primary replaces its own.
    pub fn check_electable(&mut self, node: usize, new: &SyncState) {
        self.note_fit_standbys();
        let Some((old, _)) = &self.store.sync else { return };
        if !has_electable_standby(old) || has_electable_standby(new) || self.is_patroni(node) {
            return;
        }
        let has_standby = self.watched.fit_standbys.0.iter().any(|((primary, _), since)| {
            *primary == node && since + NOTICE_US < self.now_us && self.is_healthy(node, NOTICE_US)
        });
        // Safety comes first: the old record must be true, and stay so.
        let is_copying = |voter| {
            let seen_at = self.node_of(voter).and_then(|it| self.watched.copying_at.get(&it));
            seen_at.is_some_and(|at| at + NOTICE_US > self.now_us)
        };
        let is_old_true = self.holds_record(old, node)
            && !self.has_old_sync()
            && !self.has_unread_names(node)
            && !self.in_hands(node)
            && !old.voters.iter().any(is_copying)
            && (old.quorum == 0 || self.base.synchronous.mode == SynchronousMode::Quorum);
        if has_standby && is_old_true {
            let what = format!(
                "{} replaces {} by {}, under which no standby can be elected",
                self.nodes[node].name,
                old.to_wire(),
                new.to_wire()
            );
            self.violation("INV-49", what);
        }
    }
}
