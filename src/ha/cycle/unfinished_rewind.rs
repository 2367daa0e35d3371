//! pg_rewind began to write and did not finish: the data directory holds files of two servers.
//!
//! No server may start in it, whatever its control file says. It is rewound again or gets a new copy, also if
//! the options that protect diverged data are off: it does not hold the member's own data any more.

use crate::context::Cycle;
use crate::cycle::{rewind, standby_cluster};
use crate::decision::{Decision, ReleaseCause};
use crate::loop_state::rewind::RewindState;
use crate::upstream::{clone_source, is_promotion_pending, remote_primary};
use hathi_dcs::State;
use hathi_model::decision::Lock;
use hathi_model::observation::UnfinishedRewind;
use hathi_model::rule::Rule;
use hathi_model::task::{ReinitReason, Task};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{SourceHistory, Upstream};

/// Time until the next cycle while the server to which this member was rewound does not answer.
const SOURCE_POLL_MS: u64 = 1_000;

/// The way in which a half written data directory becomes whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repair {
    RewindAgain,
    /// Only a new copy helps, for this reason.
    FullCopy(&'static str),
    /// The remedy is not known yet.
    Wait,
}

/// The facts that decide about it.
#[derive(Clone, Copy, Debug)]
struct RepairFacts<'a> {
    unfinished: &'a UnfinishedRewind,
    source: &'a Upstream,
    /// `None`: the source does not answer.
    history: Option<&'a SourceHistory>,
    can_rewind: bool,
    /// pg_rewind has failed as often as it is tried.
    failed: bool,
}

/// Decides between another rewind and a new copy. pg_rewind copies what changed since the histories
/// parted. What an earlier run copied from another server is not among that, and may contain changes
/// that this source never had: rows would be wrong without an error.
fn choose_repair(facts: &RepairFacts<'_>) -> Repair {
    if facts.failed {
        return Repair::FullCopy("pg_rewind failed again");
    }
    if !facts.can_rewind {
        return Repair::FullCopy("pg_rewind does not work with it any more");
    }
    if facts.source.name != facts.unfinished.source {
        return Repair::FullCopy("it contains files of a server that does not lead any more");
    }
    match facts.history {
        None => Repair::Wait,
        Some(history) if history.in_recovery => Repair::Wait,
        Some(history) if history.timeline != facts.unfinished.timeline => {
            Repair::FullCopy("it contains files of a timeline that has ended")
        }
        Some(_) => Repair::RewindAgain,
    }
}

/// Decides while the data directory is half written. `None`: it is whole.
pub async fn repair(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let unfinished = cycle.pg.unfinished_rewind.clone()?;
    if is_mutated(Mutation::StartsHalfWritten) {
        return None;
    }
    let why =
        format!("a rewind to {} did not finish: no server can use my data", unfinished.source);
    cycle.add_warning(Rule::UnfinishedRewind, why);
    cycle.loop_state.recovery.is_start_pending = false;
    cycle.ports.postgres.report_demotion();
    let leader = match cycle.lock.clone() {
        // The leader of a standby cluster keeps the lock during a rewind. Another member may have usable data.
        Lock::Mine { .. } => {
            let line = "released leader key: pg_rewind did not finish here";
            return Some(Decision::release(line, ReleaseCause::UnfinishedRewind));
        }
        Lock::Other { holder } => Some(holder),
        Lock::Lost { holder } => holder,
        Lock::Free | Lock::Unseen { .. } => None,
    };
    let Some(source) = standby_cluster::rewind_sources(cycle, leader.as_ref()).into_iter().next()
    else {
        return Some(Decision::line("waiting for a leader: pg_rewind did not finish here"));
    };
    let by = cycle.deadline(3_000);
    let history = cycle.ports.postgres.source_history(&source, by).await.ok();
    let facts = RepairFacts {
        unfinished: &unfinished,
        source: &source,
        history: history.as_ref(),
        can_rewind: cycle.pg.can_rewind,
        failed: cycle.loop_state.rewind == RewindState::Failed,
    };
    let wait = format!("waiting for {}: pg_rewind did not finish here", source.name);
    let wait = Decision::line(wait).again_at(cycle.now().plus(SOURCE_POLL_MS));
    Some(match choose_repair(&facts) {
        Repair::Wait => wait,
        Repair::RewindAgain => {
            cycle.loop_state.rewind = RewindState::Needed;
            let running = cycle.pg.alive;
            rewind::rewind_if_needed(cycle, &[source], running).await.unwrap_or(wait)
        }
        Repair::FullCopy(why) => reinitialize(cycle, why),
    })
}

/// Replaces the data directory by a copy of the leader. A standby cluster in which no other member
/// runs copies the remote primary: otherwise it would never have a leader again.
fn reinitialize(cycle: &mut Cycle<'_>, why: &'static str) -> Decision {
    let me = cycle.my_name().clone();
    let others = cycle.view.members.iter().filter(|member| member.name != me);
    let alone = !others.into_iter().any(|member| member.data.state == Some(State::Running));
    let source = match cycle.view.leader_name() {
        Some(_) => clone_source(cycle).filter(|_| !is_promotion_pending(cycle)),
        None => remote_primary(cycle).filter(|_| alone),
    };
    let Some(source) = source else {
        return Decision::line("waiting for a leader to copy: pg_rewind did not finish here");
    };
    cycle.add_reason(Rule::NoRewind, format!("a new copy: {why}"));
    let leader = cycle.view.leader_name().and_then(|leader| cycle.upstream(leader));
    let follow = leader.unwrap_or_else(|| source.clone());
    let task = Task::Reinitialize { source, follow, why: ReinitReason::RewindFailed };
    Decision::task("reinitializing after an unfinished pg_rewind", task)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Timeline;

    /// A rewind to another primary than before would succeed and leave wrong rows: PostgreSQL 17.12, `DROP TABLE` on
    /// the old primary, `DELETE` on the first source, a rewind cut short, then a rewind to the next primary.
    #[test]
    fn only_the_same_primary_can_finish_a_rewind() {
        let unfinished = UnfinishedRewind { source: "b".into(), timeline: Timeline(2) };
        let history = |timeline, in_recovery| {
            let timeline = Timeline(timeline);
            let ends = Vec::new();
            SourceHistory {
                in_recovery,
                timeline,
                ends,
                checkpoint_timeline: None,
                oldest: None,
                position: None,
                rewind_login_error: None,
            }
        };
        let decide = |source: &str, history: Option<SourceHistory>, can_rewind, failed| {
            let source = Upstream {
                name: source.into(),
                conn_url: "postgres://h:1/postgres".into(),
                remote: false,
                alias: false,
                lacks_slot: false,
            };
            let (unfinished, source, history) = (&unfinished, &source, history.as_ref());
            choose_repair(&RepairFacts { unfinished, source, history, can_rewind, failed })
        };
        let copies = |repair: Repair| matches!(repair, Repair::FullCopy(_));
        assert_eq!(decide("b", Some(history(2, false)), true, false), Repair::RewindAgain);
        assert_eq!(decide("b", None, true, false), Repair::Wait);
        assert_eq!(decide("b", Some(history(2, true)), true, false), Repair::Wait);
        assert!(copies(decide("b", Some(history(3, false)), true, false)), "it was promoted again");
        assert!(copies(decide("c", Some(history(2, false)), true, false)), "another primary");
        assert!(copies(decide("c", None, true, false)));
        assert!(copies(decide("b", Some(history(2, false)), false, false)), "no control file");
        assert!(copies(decide("b", Some(history(2, false)), true, true)), "it failed three times");
    }
}
