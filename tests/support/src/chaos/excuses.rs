//! The problems that each fault can cause. Any other problem is a false alarm.

use crate::chaos::Fault;
use crate::chaos::faults::Roles;
use crate::problems::RaisedProblem;
use std::collections::BTreeSet;
use std::time::Instant;

/// The members at which a fault can cause a problem.
#[derive(Clone, Copy, Debug)]
enum Reach {
    /// Those that the fault has hit.
    Hit,
    /// Also any other one, if its problem names such a member.
    AboutHit,
    All,
}

type Effects = &'static [(&'static str, Reach)];

/// An agent, or its machine, is missing for the others, and they for it.
const ABSENCE: Effects = &[
    ("dcs", Reach::Hit),
    ("dcs_voters", Reach::AboutHit),
    ("member_gone", Reach::AboutHit),
    ("unreachable", Reach::AboutHit),
    ("replication", Reach::Hit),
    ("commit_wait", Reach::AboutHit),
];
/// The primary stops working. It may come back without its last WAL.
const LOST_PRIMARY: Effects = &[
    ("election", Reach::All),
    ("promotion", Reach::All),
    ("replication", Reach::All),
    ("commit_wait", Reach::AboutHit),
    ("ineligible", Reach::Hit),
];
const HUNG_SERVER: Effects = &[("unresponsive", Reach::Hit), ("sessions", Reach::Hit)];
/// A start fails while processes of the last server are left.
const KILLED_SERVER: Effects = &[("start", Reach::Hit)];
const CUT_LINK: Effects = &[("unreachable", Reach::Hit), ("dcs_voters", Reach::AboutHit)];
/// The record of the former agent lasts for a ttl.
const NEW_VOLUME: Effects = &[("namesake", Reach::All)];
const STEPPED_CLOCK: Effects = &[("clock", Reach::Hit)];

/// Returns the nodes that a fault hits, and what follows from it.
fn consequences(fault: Fault, roles: Roles, nodes: usize) -> (Vec<usize>, Vec<Effects>) {
    let Roles { primary, replica, other } = roles;
    match fault {
        Fault::PrimaryCut
        | Fault::PrimaryCutFromStore
        | Fault::PrimaryMute
        | Fault::PrimaryDeaf
        | Fault::PrimaryAgentFrozen
        | Fault::PrimaryAgentKilled
        | Fault::PrimaryAgentAndGuardKilled => (vec![primary], vec![ABSENCE, LOST_PRIMARY]),
        Fault::TwoCuts => (vec![primary, replica], vec![ABSENCE, LOST_PRIMARY]),
        Fault::StoreScattered => ((0..nodes).collect(), vec![ABSENCE, LOST_PRIMARY]),
        Fault::PrimaryFrozen => (vec![primary], vec![ABSENCE, LOST_PRIMARY, HUNG_SERVER]),
        Fault::PrimaryPostmasterFrozen => (vec![primary], vec![LOST_PRIMARY, HUNG_SERVER]),
        Fault::PrimaryPostmasterKilled => (vec![primary], vec![LOST_PRIMARY, KILLED_SERVER]),
        Fault::PrimaryAgentAndPostmasterKilled | Fault::PrimaryKilled => {
            (vec![primary], vec![ABSENCE, LOST_PRIMARY, KILLED_SERVER])
        }
        Fault::AllKilled => ((0..nodes).collect(), vec![ABSENCE, LOST_PRIMARY, KILLED_SERVER]),
        Fault::ReplicaCut | Fault::ReplicaCutFromStore | Fault::ReplicaAgentFrozen => {
            (vec![replica], vec![ABSENCE])
        }
        Fault::ReplicaKilled | Fault::ReplicaRemoved => {
            (vec![replica], vec![ABSENCE, KILLED_SERVER])
        }
        Fault::ReplicaReplaced => (vec![replica], vec![ABSENCE, NEW_VOLUME]),
        Fault::ReplicasApart => (vec![replica, other], vec![CUT_LINK]),
        Fault::PrimaryClockJumps => (vec![primary], vec![STEPPED_CLOCK]),
        Fault::ReplicaClockJumps => (vec![replica], vec![STEPPED_CLOCK]),
        Fault::PrimaryGuardFrozen | Fault::PrimaryGuardKilled | Fault::Switchover => {
            (Vec::new(), Vec::new())
        }
    }
}

/// What one fault excuses.
#[derive(Debug)]
struct Excuse {
    hit: Vec<String>,
    effects: Vec<(&'static str, Reach)>,
    /// `None` until the fault is healed.
    until: Option<Instant>,
}

impl Excuse {
    fn covers(&self, problem: &RaisedProblem) -> bool {
        let is_hit = |name: &str| self.hit.iter().any(|hit| hit == name);
        let mut effects = self.effects.iter().filter(|(kind, _)| *kind == problem.kind);
        effects.any(|(_, reach)| match reach {
            Reach::Hit => is_hit(&problem.node),
            Reach::AboutHit => {
                is_hit(&problem.node)
                    || problem.what.split(|c: char| !c.is_alphanumeric()).any(is_hit)
            }
            Reach::All => true,
        })
    }
}

/// The faults that may still have an effect.
#[derive(Debug)]
pub struct Excuses {
    /// The names of all nodes.
    nodes: Vec<String>,
    open: Vec<Excuse>,
}

impl Excuses {
    pub fn new(nodes: Vec<String>) -> Self {
        Self { nodes, open: Vec::new() }
    }

    pub fn begin(&mut self, fault: Fault, roles: Roles) {
        let (hit, effects) = consequences(fault, roles, self.nodes.len());
        let hit = hit.into_iter().map(|node| self.nodes[node].clone()).collect();
        self.open.push(Excuse { hit, effects: effects.concat(), until: None });
    }

    /// Sets the end for the fault that has just been healed.
    pub fn end_at(&mut self, until: Instant) {
        for excuse in &mut self.open {
            excuse.until = excuse.until.or(Some(until));
        }
    }

    /// True if [`Self::expire`] would forget a fault.
    pub fn has_overdue(&self, now: Instant) -> bool {
        self.open.iter().any(|excuse| excuse.until.is_some_and(|until| until <= now))
    }

    /// Forgets the faults whose time is over.
    pub fn expire(&mut self, now: Instant) {
        self.open.retain(|excuse| excuse.until.is_none_or(|until| now < until));
    }

    /// Forgets all faults, because the cluster is whole. It never ceased to be so for a step of a clock, which only the
    /// next cycle finds.
    pub fn clear(&mut self) {
        self.open.retain(|excuse| excuse.effects.iter().any(|(kind, _)| *kind == "clock"));
    }

    pub fn cover(&self, problem: &RaisedProblem) -> bool {
        // Several faults together may take the majority from a store on the same machines.
        let absent =
            self.open.iter().filter(|it| it.effects.iter().any(|(kind, _)| *kind == "dcs"));
        let absent: BTreeSet<&String> = absent.flat_map(|excuse| &excuse.hit).collect();
        let has_no_majority = 2 * absent.len() >= self.nodes.len();
        (has_no_majority && ["dcs", "election"].contains(&problem.kind.as_str()))
            || self.open.iter().any(|excuse| excuse.covers(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_excuses_only_what_it_can_cause() {
        let problem = |node: &str, kind: &str, what: &str| RaisedProblem {
            node: node.to_owned(),
            kind: kind.to_owned(),
            what: what.to_owned(),
        };
        let mut excuses = Excuses::new(["n1", "n2", "n3"].map(str::to_owned).to_vec());
        let roles = Roles { primary: 0, replica: 1, other: 2 };
        for (fault, node, kind, what, is_excused) in [
            (Fault::ReplicaCut, "n2", "dcs", "", true),
            (Fault::ReplicaCut, "n1", "dcs", "", false),
            (Fault::ReplicaCut, "n1", "dcs_voters", "(n2 is gone)", true),
            (Fault::ReplicaCut, "n1", "dcs_voters", "(n3 is gone)", false),
            (Fault::ReplicaCut, "n2", "unresponsive", "", false),
            (Fault::ReplicaKilled, "n3", "election", "", false),
            (Fault::PrimaryKilled, "n3", "election", "", true),
            (Fault::TwoCuts, "n3", "dcs", "", true),
            (Fault::AllKilled, "n1", "dcs_outdated", "", false),
            (Fault::ReplicaClockJumps, "n2", "clock", "", true),
            (Fault::ReplicaClockJumps, "n1", "clock", "", false),
            (Fault::Switchover, "n1", "replication", "", false),
        ] {
            excuses.begin(fault, roles);
            let problem = problem(node, kind, what);
            assert_eq!(excuses.cover(&problem), is_excused, "{fault:?}: {problem}");
            let now = Instant::now();
            excuses.expire(now);
            assert_eq!(excuses.cover(&problem), is_excused, "{fault:?} is not healed");
            excuses.end_at(now);
            excuses.expire(now);
            assert!(!excuses.cover(&problem), "{fault:?} is over");
        }
    }
}
