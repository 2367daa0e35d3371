//! Quorum commit: the next single change of `/sync` or of `synchronous_standby_names`, for every
//! state. Each state has a next step, because one that failed would leave commits waiting for dead standbys.
//!
//! Two invariants hold at every moment, whichever change was the last one:
//!
//! - **QS**: a commit waits for `num` of `sync`. An election sees the candidate and `quorum` more
//!   of `voters` and the leader. The two sets must overlap: `#(voters ∪ sync) <= quorum + num`
//!   (leader and primary are in both sets).
//! - At least `#voters - quorum` voters have every commit that was confirmed *before* the current
//!   value of `synchronous_standby_names`. Two things prove that: `/sync` itself, as far as its
//!   voters remain, and the standbys that were seen to have all WAL from before.
//!
//! Without voters only the leader itself can be elected, and it has everything.
//!
//! A third invariant is about availability: while a standby can be chosen, no change replaces a record under which the
//! voters alone can elect a leader by one under which they cannot. (INV-49)

use crate::sync::member_set::MemberSet;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Both settings as they are now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumState {
    /// One member: this primary.
    pub me: MemberSet,
    /// The leader of `/sync`: one member, or none if there is no `/sync`.
    pub leader: MemberSet,
    /// Without this primary.
    pub voters: MemberSet,
    pub quorum: u32,
    /// The named standbys, without this primary; empty for `*`.
    pub sync: MemberSet,
    /// The number of them that a commit waits for; never more than there are.
    pub num: u32,
}

/// The standbys, as observed and as wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumFacts {
    /// The standbys that the primary would choose.
    pub active: MemberSet,
    /// The standbys that have every commit from before the current names were in force.
    pub confirmed: MemberSet,
    /// The number of confirmations that a commit should wait for; at least one.
    pub wanted: u32,
    /// The members for which `/sync` must not vouch a moment longer, even if no standby can be elected then.
    pub unfit: MemberSet,
}

impl QuorumFacts {
    /// Returns the target of strict mode while no standby can be chosen. Commits wait anyway, so they wait for the last
    /// voters, as many as before. Then those still have every commit, and may still lead.
    pub fn with_last_voters(self, state: QuorumState, unfit: MemberSet) -> Self {
        let wanted = state.voters.len().saturating_sub(state.quorum).max(1);
        Self { active: state.voters.without(unfit), wanted, unfit, ..self }
    }
}

/// One change of `/sync` or of `synchronous_standby_names`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumStep {
    /// `/sync`, with this primary as leader.
    Record {
        voters: MemberSet,
        quorum: u32,
    },
    /// `synchronous_standby_names`.
    Names {
        sync: MemberSet,
        num: u32,
    },
    /// Nothing, until a standby has caught up.
    Wait,
    Done,
}

/// True if every election under this `/sync` includes a member that has each commit confirmed by
/// `num` of `sync`.
pub fn is_safe(voters: MemberSet, quorum: u32, sync: MemberSet, num: u32) -> bool {
    voters.is_empty() || voters.union(sync).len() <= quorum + num
}

/// Returns the next change towards `voters = sync = active`.
pub fn next(state: QuorumState, facts: QuorumFacts) -> QuorumStep {
    if state.leader.is_empty() {
        return QuorumStep::Record { voters: MemberSet::EMPTY, quorum: 0 };
    }
    if state.leader != state.me {
        return take_over_record(state);
    }
    let state = QuorumState { quorum: state.quorum.min(state.voters.len()), ..state };
    if !is_safe(state.voters, state.quorum, state.sync, state.num) {
        // `/sync` claims more than is true. Only what was observed counts.
        let confirmed_count = state.num.min(facts.confirmed.intersection(state.sync).len());
        let quorum = state.sync.len() - confirmed_count;
        return match confirmed_count {
            0 => QuorumStep::Record { voters: MemberSet::EMPTY, quorum: 0 },
            _ => QuorumStep::Record { voters: state.sync, quorum },
        };
    }
    let (sync, num) = (facts.active, facts.wanted.min(facts.active.len()));
    if (state.sync, state.num) == (sync, num) {
        return adjust_record(state, facts);
    }
    let growing = is_mutated(Mutation::RecordGrowsFirst) && !sync.is_subset(state.voters);
    if growing {
        return QuorumStep::Record { voters: state.voters.union(sync), quorum: state.quorum };
    }
    let shrinking = is_mutated(Mutation::NamesShrinkFirst);
    if is_safe(state.voters, state.quorum, sync, num) || shrinking {
        return QuorumStep::Names { sync, num }; // The present `/sync` holds under these names too.
    }
    relax_record(state, facts, sync, num)
}

/// Takes over the `/sync` of the former leader after a failover. The former leader becomes a voter,
/// and this primary stops being one.
fn take_over_record(state: QuorumState) -> QuorumStep {
    let (voters, quorum, num) = handover(state);
    if voters.union(state.sync).len() <= quorum + state.num {
        return QuorumStep::Record { voters, quorum };
    }
    let sync = if num == 0 { MemberSet::EMPTY } else { voters };
    QuorumStep::Names { sync, num }
}

/// Returns the voters, the quorum, and the number of voters that a commit here has to wait for, so
/// that no election under the old or the new `/sync` can miss it.
pub fn handover(state: QuorumState) -> (MemberSet, u32, u32) {
    let voters = state.voters.union(state.leader).without(state.me);
    let quorum = state.quorum.min(voters.len());
    (voters, quorum, voters.len() - quorum)
}

/// Returns the smallest quorum with which these voters can be written under the current names;
/// `None`: they cannot be written now.
fn min_quorum(state: QuorumState, facts: QuorumFacts, voters: MemberSet) -> Option<u32> {
    if voters.is_empty() {
        return Some(0);
    }
    // Commits from now on.
    let future_quorum = voters.union(state.sync).len().saturating_sub(state.num);
    // Commits from before the current names.
    let confirmed_count = facts.confirmed.intersection(voters).len();
    let recorded =
        (state.voters.len() - state.quorum).saturating_sub(state.voters.without(voters).len());
    let confirmed_count =
        if is_mutated(Mutation::CountUnconfirmed) { voters.len() } else { confirmed_count };
    let past_quorum = voters.len() - confirmed_count.max(recorded).min(voters.len());
    let quorum = future_quorum.max(past_quorum);
    (quorum <= voters.len()).then_some(quorum)
}

/// Adjusts `/sync`, because the names are as wanted.
fn adjust_record(state: QuorumState, facts: QuorumFacts) -> QuorumStep {
    let (voters, target) = (state.sync, state.sync.len() - state.num);
    let Some(mut quorum) = min_quorum(state, facts, voters) else { return QuorumStep::Wait };
    if is_mutated(Mutation::QuorumOffByOne) {
        quorum = quorum.saturating_sub(1);
    }
    // No voter is known to have the earlier commits yet. The old record still describes them.
    if quorum == voters.len() && !voters.is_empty() && may_keep_voters(state, facts) {
        return QuorumStep::Wait;
    }
    if (state.voters, state.quorum) != (voters, quorum) {
        return QuorumStep::Record { voters, quorum };
    }
    if quorum > target { QuorumStep::Wait } else { QuorumStep::Done }
}

/// True if the present voters may stay in `/sync` until others can take their place.
pub fn may_keep_voters(state: QuorumState, facts: QuorumFacts) -> bool {
    state.voters.intersection(facts.unfit).is_empty()
        && (state.voters.is_empty() || !is_mutated(Mutation::RecordPassesUnelectable))
}

/// Changes `/sync` first, because the names cannot change safely under it. Among the records that
/// allow the change it prefers those under which the chosen standbys alone can elect a leader, and then
/// the one that tolerates the loss of most voters.
fn relax_record(state: QuorumState, facts: QuorumFacts, sync: MemberSet, num: u32) -> QuorumStep {
    let all_named = state.voters.union(state.sync).union(sync);
    let mut best = (MemberSet::EMPTY, 0, (false, 0));
    for voters in [sync, state.voters.intersection(sync), state.voters.union(sync), all_named] {
        let Some(least) = min_quorum(state, facts, voters) else { continue };
        let after = voters.union(sync).len().saturating_sub(num);
        let quorum = if voters.is_empty() { 0 } else { least.max(after) };
        if quorum > voters.len() {
            continue;
        }
        let rank = (voters.intersection(sync).len() > quorum, voters.len() - quorum);
        if rank > best.2 {
            best = (voters, quorum, rank);
        }
    }
    QuorumStep::Record { voters: best.0, quorum: best.1 }
}
