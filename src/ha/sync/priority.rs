//! Priority mode: every voter has every confirmed commit. So `/sync` shrinks before
//! `synchronous_standby_names` does, and grows after it. It becomes empty only if no standby
//! can be chosen.

use crate::sync::member_set::MemberSet;
use crate::sync::quorum::{self, QuorumFacts, QuorumState, QuorumStep, is_safe, may_keep_voters};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Returns the next change towards `voters = sync = active`, where each commit waits for all of
/// them.
pub fn next(state: QuorumState, facts: QuorumFacts) -> QuorumStep {
    if state.leader != state.me {
        return QuorumStep::Record { voters: MemberSet::EMPTY, quorum: 0 }; // steps 1 and 2
    }
    // This `/sync` dates from quorum mode, so not every voter has all commits. Patroni's members
    // would assume that, and are therefore unfit. Without them the quorum is lowered step by step.
    if state.quorum > 0 {
        if facts.unfit.is_empty() && !facts.active.is_empty() {
            return quorum::next(state, QuorumFacts { wanted: facts.active.len(), ..facts });
        }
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
    let staying = state.voters.intersection(sync);
    if staying.is_empty() && !sync.is_empty() && may_keep_voters(state, facts) {
        return replace_all_voters(state, facts);
    }
    QuorumStep::Record { voters: staying, quorum: 0 } // step 5
}

/// Lets commits wait for the old voters and the new ones, until a new one has every commit.
fn replace_all_voters(state: QuorumState, facts: QuorumFacts) -> QuorumStep {
    let ready = facts.active.intersection(facts.confirmed);
    let both = state.voters.union(facts.active);
    if !ready.is_empty() {
        QuorumStep::Record { voters: ready, quorum: 0 }
    } else if state.sync == both {
        QuorumStep::Wait
    } else {
        QuorumStep::Names { sync: both, num: both.len() }
    }
}
