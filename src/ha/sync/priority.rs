//! Priority mode: every voter has every confirmed commit. So `/sync` shrinks before
//! `synchronous_standby_names` does, and grows after it. (HA-098)

use crate::sync::member_set::MemberSet;
use crate::sync::quorum::{QuorumFacts, QuorumState, QuorumStep, is_safe};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Returns the next change towards `voters = sync = active`, where each commit waits for all of
/// them.
pub fn next(state: QuorumState, facts: QuorumFacts) -> QuorumStep {
    if state.leader != state.me {
        return QuorumStep::Record { voters: MemberSet::EMPTY, quorum: 0 }; // steps 1 and 2
    }
    // This `/sync` dates from quorum mode, so not every voter has all commits. Members that know of
    // priority mode would assume that.
    if state.quorum > 0 {
        return QuorumStep::Record { voters: MemberSet::EMPTY, quorum: 0 };
    }
    if !is_safe(state.voters, 0, state.sync, state.num) {
        let all = state.num == state.sync.len();
        let safe_voters = if all {
            state.voters.intersection(state.sync).intersection(facts.confirmed)
        } else {
            MemberSet::EMPTY
        };
        return QuorumStep::Record { voters: safe_voters, quorum: 0 };
    }
    let (sync, num) = (facts.active, facts.active.len());
    if (state.sync, state.num) == (sync, num) {
        let confirmed = if is_mutated(Mutation::CountUnconfirmed) { sync } else { facts.confirmed };
        let voters = sync.intersection(state.voters.union(confirmed));
        if voters != state.voters {
            return QuorumStep::Record { voters, quorum: 0 }; // steps 3 and 9
        }
        return if voters == sync { QuorumStep::Done } else { QuorumStep::Wait }; // steps 4 and 8
    }
    if is_mutated(Mutation::RecordGrowsFirst) && !sync.is_subset(state.voters) {
        return QuorumStep::Record { voters: state.voters.union(sync), quorum: 0 };
    }
    if state.voters.is_subset(sync) || is_mutated(Mutation::NamesShrinkFirst) {
        return QuorumStep::Names { sync, num }; // steps 6 and 7
    }
    QuorumStep::Record { voters: state.voters.intersection(sync), quorum: 0 } // step 5
}
