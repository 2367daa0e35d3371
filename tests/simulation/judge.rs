//! The judge of a run that ends without a leader. (INV-33)
//!
//! It decides who may lead from the WAL of the model, from the records and from what the operator has configured. It never
//! asks an agent: a gate that refuses wrongly would otherwise excuse itself.
//!
//! ```text
//!  no leader ─┬─ a member may lead ──► the seed fails
//!             └─ none may ──► the operator follows docs/runbooks/no-leader.md ─► still no leader: the seed fails
//! ```

use crate::wal::Tip;
use crate::world::{SECOND, World};
use hathi_dcs::{Expect, Failover, SyncState};
use hathi_model::settings::SynchronousMode;

/// The seeds that may end without a leader, each with the reason.
pub const SEEDS_WITHOUT_LEADER: &[(u64, &str)] = &[
    (3584, LOST_ALL_DATA),
    (4309, LEFT_THE_REMOTE),
    (6085, LEFT_THE_REMOTE),
    (6297, LOST_THE_TIMELINE),
    (7378, PATRONI_LEFT_NO_HISTORY),
    (7896, LOST_THE_TIMELINE),
    (8342, LEFT_THE_REMOTE),
    (9258, LEFT_THE_REMOTE),
];
const LEFT_THE_REMOTE: &str = "all members of a standby cluster have left the history of the remote primary, and need a new copy";
const LOST_ALL_DATA: &str =
    "the disk of the leader was replaced while each standby had only half of a copy or of a rewind";
const PATRONI_LEFT_NO_HISTORY: &str = "Patroni was promoted and handed over before it wrote /history; our member distrusts that timeline (HA-512) and Patroni waits for our member, so a failover must name the leader";
const LOST_THE_TIMELINE: &str = "no member has the last timeline of /history any more, and check_timeline forbids even a requested failover";

/// The rule that a run breaks if it ends without a leader.
pub const NO_LEADER: &str = "INV-33, no leader";

pub const CHOSEN_LEADER: &str = "runs in which no member might lead until the operator chose one";
pub const KEPT_DATA: &str = "runs that end with WAL on a member that only an operator may discard";
pub const TWINS: &str = "runs in which a standby got a new copy, because two timelines were alike";
pub const PATRONI_BROKE: &str = "runs in which a member of Patroni's broke a rule by its own";

/// Why a member must not lead unless an operator asks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It has no complete data directory of this cluster.
    NoData,
    /// The watchdog is required, and its machine has none.
    NoWatchdog,
    /// `/failsafe` does not list it, so a primary may go on without its consent. (HA-092)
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
    /// The rules of Patroni keep it waiting, or make it wait for a member that follows them. (HA-322)
    RulesOfPatroni,
}

impl World {
    /// The end of the WAL of a member that has a complete data directory of this cluster.
    fn usable_tip(&self, node: usize) -> Option<Tip> {
        let machine = &self.nodes[node];
        let data = machine.server.data.as_ref()?;
        (!machine.foreign && data.half_written.is_none()).then_some(data.tip)
    }

    fn other_tips(&self, node: usize) -> impl Iterator<Item = (usize, Tip)> + '_ {
        let others = (0..self.members()).filter(move |peer| *peer != node);
        others.filter_map(|peer| Some((peer, self.usable_tip(peer)?)))
    }

    /// True if this timeline was begun by hand, and has never been the leader's.
    fn is_by_hand(&self, tip: Tip) -> bool {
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
        let is_leader_whole = has_leader && !self.lags(tip);
        is_leader_whole || (named.len() - usize::from(has_leader)) as u64 > quorum
    }

    /// A Patroni member waits for any peer with a larger LSN, on whatever timeline. Our member waits for a Patroni member on a
    /// later timeline, which may in turn wait for ours.
    fn is_held_by_patroni(&self, node: usize, tip: Tip) -> bool {
        let place = |tip: Tip| (self.wal.timeline(tip), tip.lsn);
        let mut rivals = self.other_tips(node).filter(|(peer, _)| !self.nodes[*peer].nofailover);
        if self.is_patroni(node) {
            rivals.any(|(_, theirs)| theirs.lsn > tip.lsn)
        } else {
            rivals.any(|(peer, theirs)| {
                self.is_patroni(peer) && !self.lags(theirs) && place(theirs) > place(tip)
            })
        }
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
        let is_behind_history = self.base.check_timeline
            && !is_standby_cluster
            && self.store.history.cluster_timeline().is_some_and(|cluster| timeline < cluster.0);
        let record = self.record().filter(|_| self.is_synchronous() && !is_standby_cluster);
        let is_unproved = record.is_some_and(|record| !self.can_show_commits(node, tip, record));
        let do_votes_decide = record.is_some() && self.store.status.do_commits_wait();
        [
            (self.watchdog_failed(node), Obstacle::NoWatchdog),
            (self.is_outside_the_map(node), Obstacle::OutsideFailsafe),
            (self.nodes[node].nofailover, Obstacle::Nofailover),
            (self.is_by_hand(tip), Obstacle::ForeignTimeline),
            (is_outdated || is_behind_history, Obstacle::OldTimeline),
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
    /// data, gives it a watchdog, removes its tag `nofailover`, turns failsafe mode off if that excludes the member, and requests
    /// a failover to it. False: the operator does nothing.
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
