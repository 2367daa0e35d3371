//! The judge of a run that ends without a leader. (INV-33)
//!
//! It decides who may lead from the WAL of the model, from the records and from what the operator has configured. It never
//! asks an agent: a gate that refuses wrongly would otherwise excuse itself.
//!
//! ```text
//!  no leader ─┬─ a member may lead ──► the seed fails
//!             ├─ no member has usable data ──► that is counted, because only a backup or a new copy helps
//!             └─ none may ──► the operator follows docs/problems.md#no-leader ─► still no leader: the seed fails
//! ```

use crate::wal::Tip;
use crate::world::{SECOND, World};
use hathi_dcs::{Expect, Failover, SyncState};
use hathi_model::settings::SynchronousMode;

/// The rule that a run breaks if it ends without a leader.
pub const NO_LEADER: &str = "INV-33, no leader";

pub const CHOSEN_LEADER: &str = "runs in which no member might lead until the operator chose one";
pub const KEPT_DATA: &str = "runs that end with WAL on a member that only an operator may discard";
pub const LOST_ALL_DATA: &str = "runs that end without usable data on any member";
pub const TWINS: &str = "runs in which a standby got a new copy, because two timelines were alike";
pub const PATRONI_BROKE: &str = "runs in which a member of Patroni's broke a rule by its own";

/// Why a member must not lead unless an operator asks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It has no complete data directory of this cluster, or one that no rewind can bring back to the remote primary.
    NoData,
    /// The watchdog is required, and its machine has none.
    NoWatchdog,
    /// `/failsafe` does not list it, so a primary may go on without its consent.
    OutsideFailsafe,
    Nofailover,
    /// No leader has begun its timeline.
    ForeignTimeline,
    /// The cluster has had a later timeline.
    OldTimeline,
    LacksConfirmedCommits,
    /// It has every confirmed commit, but the WAL of the other members does not show that.
    CannotShowCommits,
    /// It lacks more WAL than `maximum_lag_on_failover` allows, and no `/sync` binds the election or commits may not have waited.
    Lags,
    /// The rules of Patroni keep it waiting, or make it wait for a member that follows them.
    RulesOfPatroni,
}

impl World {
    /// The end of the WAL of a member that does not have the obstacle `NoData`.
    fn usable_tip(&self, node: usize) -> Option<Tip> {
        let machine = &self.nodes[node];
        let data = machine.server.data.as_ref()?;
        (!machine.foreign && data.half_written.is_none() && !self.has_left_the_remote(data.tip))
            .then_some(data.tip)
    }

    /// True if only a backup or a new copy from the remote primary can give the cluster a leader, and the agents alone
    /// have not caused that.
    pub fn has_lost_all_data(&self) -> bool {
        self.store.initialize.as_ref().is_some_and(|(system_id, _)| !system_id.is_empty())
            && (self.watched.has_lost_disk
                || (0..self.members())
                    .filter_map(|it| self.tip(it))
                    .any(|it| self.has_left_the_remote(it)))
            && (0..self.members()).all(|node| self.usable_tip(node).is_none())
    }

    /// True if `/history` has not reached this timeline.
    pub fn is_unrecorded(&self, tip: Tip) -> bool {
        self.wal.timeline(tip) > self.store.history.cluster_timeline().map_or(1, |it| it.0)
    }

    fn other_tips(&self, node: usize) -> impl Iterator<Item = (usize, Tip)> + '_ {
        let others = (0..self.members()).filter(move |peer| *peer != node);
        others.filter_map(|peer| Some((peer, self.usable_tip(peer)?)))
    }

    /// True if this timeline was begun by hand, and has never been the leader's.
    pub fn is_by_hand(&self, tip: Tip) -> bool {
        self.watched.pause.branches.contains(&tip.branch) || self.accidents.is_mistake(tip.branch)
    }

    fn lags(&self, tip: Tip) -> bool {
        self.store.status.optime.0.saturating_sub(tip.lsn) > self.base.maximum_lag_on_failover
    }

    /// True if the node has all WAL of so many members of `/sync` that one of them must have each confirmed commit.
    fn can_show_commits(&self, node: usize, tip: Tip, record: &SyncState) -> bool {
        // An election has shown that no confirmed commit is left on an earlier timeline. A promotion by hand has not.
        let was_elected = !self.is_by_hand(tip);
        let is_covered = |theirs: Tip| {
            self.wal.holds(tip, theirs)
                || (was_elected && self.wal.timeline(theirs) < self.wal.timeline(tip))
        };
        let covered = self.other_tips(node).filter(|(_, theirs)| is_covered(*theirs));
        let covered = covered.map(|(peer, _)| peer).chain([node]);
        let named: Vec<_> =
            covered.map(|peer| &self.nodes[peer].name).filter(|name| record.names(name)).collect();
        let quorum = match self.base.synchronous.mode {
            SynchronousMode::Quorum => record.quorum,
            SynchronousMode::Priority | SynchronousMode::Off => 0,
        };
        let has_leader = record.leader.as_ref().is_some_and(|it| named.contains(&it));
        // If `/status` is far ahead, the leader of the record has lost WAL, and its position shows nothing.
        // Another member believes it only if it has reached `/status`.
        let is_short = self.other_tips(node).any(|(peer, theirs)| {
            record.leader.as_ref() == Some(&self.nodes[peer].name)
                && theirs.lsn < self.store.status.optime.0
        });
        let is_leader_whole = has_leader && !self.lags(tip) && !is_short;
        is_leader_whole || (named.len() - usize::from(has_leader)) as u64 > quorum
    }

    /// A Patroni member waits for another one with a larger LSN, on whatever timeline. Our member waits for a Patroni member on
    /// a later timeline. None of our members that will not lead is a reason for Patroni to wait.
    fn is_held_by_patroni(&self, node: usize, tip: Tip) -> bool {
        let place = |tip: Tip| (self.wal.timeline(tip), tip.lsn);
        let is_rival = |peer: usize| self.is_patroni(peer) && !self.nodes[peer].nofailover;
        let mut rivals = self.other_tips(node).filter(|(peer, _)| is_rival(*peer));
        if self.is_patroni(node) {
            // It also leaves the lock to a preferred or requested peer, although `/failsafe` excludes that one.
            let is_preferred = |peer: usize| {
                self.nodes[peer].priority > self.nodes[node].priority
                    || self.is_election_requested()
            };
            return rivals.any(|(peer, theirs)| {
                theirs.lsn > tip.lsn || self.is_outside_the_map(peer) && is_preferred(peer)
            });
        }
        // Patroni reserves no timeline. If it has stopped before it wrote `/history`, our members distrust that timeline.
        let is_distrusted = self.is_unrecorded(tip)
            && self.watched.last_promoted.is_some_and(|it| self.is_patroni(it));
        is_distrusted || rivals.any(|(_, theirs)| !self.lags(theirs) && place(theirs) > place(tip))
    }

    /// True if `check_timeline` forbids even a requested failover to the node.
    fn is_behind_history(&self, node: usize) -> bool {
        self.base.check_timeline
            && !self.follows_another_cluster()
            && self.store.history.cluster_timeline().is_some_and(|it| self.timeline(node) < it.0)
    }

    /// Returns the first reason why the node must not lead by itself. `None`: the cluster must not stay without a leader.
    pub fn obstacle(&self, node: usize) -> Option<Obstacle> {
        let Some(tip) = self.usable_tip(node) else { return Some(Obstacle::NoData) };
        let timeline = self.wal.timeline(tip);
        let is_standby_cluster = self.follows_another_cluster();
        // A standby that was promoted by mistake has a later timeline too, but the cluster has never been there.
        let is_outdated = self.other_tips(node).any(|(_, theirs)| {
            // Branches are numbered in the order of the promotions. Of two timelines with one number, neither is the earlier.
            let is_later = theirs.branch > tip.branch
                || (theirs.branch != tip.branch && self.wal.timeline(theirs) >= timeline);
            is_later && !self.accidents.is_mistake(theirs.branch)
        });
        let record = self.record().filter(|_| self.is_synchronous() && !is_standby_cluster);
        // A member that has missed the demotion of its cluster takes the records for outdated, and then the members
        // without data are missing as witnesses. (INV-8)
        let lacks_witnesses = self.remote.is_some_and(|it| it.demoted)
            && self.other_tips(node).any(|(_, theirs)| self.is_unrecorded(theirs))
            && self.other_tips(node).count() + 1 < self.members();
        // The members of `/sync` were rewound to the remote primary. Only they could show that this timeline is the
        // cluster's own, and not one of the remote cluster with the same number.
        let is_alone_on_timeline = self.remote.is_some_and(|it| it.demoted)
            && record.is_some_and(|it| !it.names(&self.nodes[node].name))
            && self.other_tips(node).all(|(_, theirs)| self.wal.timeline(theirs) < timeline);
        let is_unproved = lacks_witnesses
            || is_alone_on_timeline
            || record.is_some_and(|record| !self.can_show_commits(node, tip, record));
        let do_votes_decide = record.is_some() && self.store.status.do_commits_wait();
        [
            (self.watchdog_failed(node), Obstacle::NoWatchdog),
            (self.is_outside_the_map(node), Obstacle::OutsideFailsafe),
            (self.nodes[node].nofailover, Obstacle::Nofailover),
            (self.is_by_hand(tip), Obstacle::ForeignTimeline),
            (is_outdated || self.is_behind_history(node), Obstacle::OldTimeline),
            (
                record.is_some() && self.lacks_confirmed_commits(node),
                Obstacle::LacksConfirmedCommits,
            ),
            (is_unproved, Obstacle::CannotShowCommits),
            (!do_votes_decide && self.lags(tip), Obstacle::Lags),
            (self.is_held_by_patroni(node, tip), Obstacle::RulesOfPatroni),
        ]
        .into_iter()
        .find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    /// True if a member leads: it is the primary, or in a standby cluster it owns the leader lock.
    pub fn has_leader(&self) -> bool {
        if self.follows_another_cluster() {
            return self.store.leader.is_some();
        }
        (0..self.members()).any(|node| self.nodes[node].server.writable())
    }

    /// What keeps each member from leading, in words.
    pub fn describe_obstacles(&self) -> String {
        let member = |node: usize| match self.obstacle(node) {
            Some(obstacle) => format!("{}: {obstacle:?}", self.nodes[node].name),
            None => format!("{} may lead", self.nodes[node].name),
        };
        (0..self.members()).map(member).collect::<Vec<_>>().join(", ")
    }

    /// Follows the runbook, if the cluster has no leader and no member may lead. The operator takes the member with the newest
    /// data, gives it a watchdog, removes its tag `nofailover`, turns `failsafe_mode` and `check_timeline` off if they exclude the
    /// member, and requests a failover to it. False: the operator does nothing.
    pub fn call_operator(&mut self) -> bool {
        let members = 0..self.members();
        if self.has_leader() || members.clone().any(|node| self.obstacle(node).is_none()) {
            return false;
        }
        self.check_nobody_is_silent();
        let place = |node: usize| Some((self.timeline(node), self.usable_tip(node)?.lsn, node));
        let Some((.., node)) = members.filter_map(place).max() else { return false };
        let obstacles = self.describe_obstacles();
        self.say(node, 4, |_| format!("the operator chooses this member; {obstacles}"));
        self.count(CHOSEN_LEADER);
        self.nodes[node].nofailover = false;
        self.watchdogs.devices[node].missing = false;
        if self.is_outside_the_map(node) {
            self.set_failsafe_mode(false);
        }
        if self.is_behind_history(node)
            && let Some(mut config) =
                self.store.config.clone().map(|it| it.0).or_else(|| self.nodes[node].cached.clone())
        {
            self.base.check_timeline = false;
            config.insert("check_timeline".into(), false.into());
            let _ = self.op_config(config, Expect::Anything);
        }
        self.kill_agent(node);
        self.start_agent(node);
        self.after(10 * SECOND, move |world| {
            if !world.has_leader() {
                let candidate = Some(world.nodes[node].name.clone());
                let request = Failover { candidate, ..Failover::default() };
                let _ = world.op_failover(request, Expect::Anything);
            }
        });
        true
    }
}
