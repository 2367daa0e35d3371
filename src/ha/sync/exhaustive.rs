//! Test of every state of a small cluster, with every change and every interruption.
//!
//! The check does not use the formula of the code. For each set of members that may have a
//! confirmed commit it tests whether an election could miss that commit. After each change it also
//! tests that the loss of the primary blocks no election that it did not block before.

use crate::sync::member_set::MemberSet;
use crate::sync::quorum::{QuorumFacts, QuorumState, QuorumStep, is_safe};
use crate::sync::{priority, quorum};

/// The sets of standbys that may have some confirmed commit; one bit for each set.
type Holders = u32;

struct ModelCluster {
    standbys: u32,
}

impl ModelCluster {
    fn sets(&self) -> impl Iterator<Item = MemberSet> + use<> {
        (0..1_u128 << self.standbys).map(MemberSet)
    }

    fn me(&self) -> MemberSet {
        MemberSet(1 << self.standbys)
    }

    fn which(&self, holds: impl Fn(MemberSet) -> bool) -> Holders {
        self.sets().filter(|set| holds(*set)).fold(0, |all, set| all | 1 << set.0)
    }

    /// The sets that may have a commit confirmed under these names.
    fn confirmed_under(&self, sync: MemberSet, num: u32) -> Holders {
        self.which(|holders| holders.intersection(sync).len() >= num)
    }

    /// The sets after all these standbys have caught up.
    fn catch_up(&self, holders: Holders, who: MemberSet) -> Holders {
        let every = self.sets().filter(|set| holders >> set.0 & 1 == 1);
        every.fold(0, |all, set| all | 1 << set.union(who).0)
    }

    /// True if an election under this `/sync` can miss a commit of these sets. Without voters only
    /// the primary itself is elected.
    fn election_misses(&self, voters: MemberSet, quorum: u32, holders: Holders) -> bool {
        let reached = |set: MemberSet| set.intersection(voters).len() + quorum >= voters.len();
        !voters.is_empty() && self.sets().any(|set| holders >> set.0 & 1 == 1 && !reached(set))
    }
}

/// True if these standbys can elect a leader without the primary.
fn can_elect(state: QuorumState, living: MemberSet) -> bool {
    state.voters.intersection(living).len() > state.quorum
}

struct StateCounts {
    states: u64,
    steps: u64,
    longest: u32,
}

/// Follows one initial state to its end. Each standby confirms only after the code waits for it, or
/// at once.
fn follow(
    cluster: &ModelCluster,
    start: QuorumState,
    facts: QuorumFacts,
    next: fn(QuorumState, QuorumFacts) -> QuorumStep,
    target: impl Fn(QuorumState) -> bool,
    counts: &mut StateCounts,
) {
    counts.states += 1;
    let mut state = start;
    let mut facts = facts;
    // Commits from before the current names: `/sync` vouches for them, and the confirmed standbys
    // have them.
    let by_record = |holders: MemberSet| {
        holders.intersection(start.voters).len() + start.quorum >= start.voters.len()
            && facts.confirmed.is_subset(holders)
    };
    let mut past = cluster.which(by_record);
    let mut waited = false;
    for count in 1.. {
        let step = next(state, facts);
        counts.steps += 1;
        assert!(count <= 8, "{start:?} {facts:?} does not come to an end");
        counts.longest = counts.longest.max(count);
        let before = state;
        match step {
            QuorumStep::Record { voters, quorum } => {
                state = QuorumState { leader: state.me, voters, quorum, ..state };
            }
            QuorumStep::Names { sync, num } => {
                past |= cluster.confirmed_under(state.sync, state.num);
                state = QuorumState { sync, num, ..state };
                facts.confirmed = MemberSet::EMPTY;
                waited = false;
            }
            QuorumStep::Wait => {
                assert!(!waited, "{start:?} {facts:?} waits for ever, {state:?}");
                waited = true;
                facts.confirmed = state.sync.intersection(facts.active);
                past = cluster.catch_up(past, facts.confirmed);
            }
            QuorumStep::Done => break,
        }
        let all = past | cluster.confirmed_under(state.sync, state.num);
        assert!(
            is_safe(state.voters, state.quorum, state.sync, state.num),
            "QS: {start:?} {facts:?}: {step:?} leads to {state:?}"
        );
        assert!(
            !cluster.election_misses(state.voters, state.quorum, all),
            "an election may miss a commit: {start:?} {facts:?}: {step:?} leads to {state:?}"
        );
        // INV-49, if only the chosen standbys live, and if all do.
        let everybody = MemberSet(cluster.me().0 - 1);
        for living in [facts.active, everybody] {
            assert!(
                facts.active.is_empty() || !can_elect(before, living) || can_elect(state, living),
                "{living:?} can elect no leader: {start:?} {facts:?}: {step:?} leads to {state:?}"
            );
        }
        assert!(state.quorum <= state.voters.len(), "{start:?}: {state:?}");
        assert!(state.sync.is_empty() == (state.num == 0), "{start:?}: {state:?}");
        assert!(state.num <= state.sync.len(), "{start:?}: {state:?}");
    }
    assert!(target(state), "{start:?} {facts:?} ends in {state:?}");
}

fn states(cluster: &ModelCluster, leader: MemberSet) -> Vec<QuorumState> {
    let mut all = Vec::new();
    for voters in cluster.sets() {
        for sync in cluster.sets() {
            for quorum in 0..=voters.len() {
                let least = u32::from(!sync.is_empty());
                for num in least..=sync.len() {
                    if is_safe(voters, quorum, sync, num) {
                        all.push(QuorumState {
                            me: cluster.me(),
                            leader,
                            voters,
                            quorum,
                            sync,
                            num,
                        });
                    }
                }
            }
        }
    }
    all
}

fn everything(
    standbys: u32,
    next: fn(QuorumState, QuorumFacts) -> QuorumStep,
    is_quorum: bool,
) -> StateCounts {
    let cluster = ModelCluster { standbys };
    let mut counts = StateCounts { states: 0, steps: 0, longest: 0 };
    for state in states(&cluster, cluster.me()) {
        for active in cluster.sets() {
            for confirmed in cluster.sets().filter(|set| set.is_subset(state.sync)) {
                for wanted in 1..=3 {
                    let facts = QuorumFacts { active, confirmed, wanted, unfit: MemberSet::EMPTY };
                    if !is_quorum && active.len() > wanted {
                        continue;
                    }
                    let num = if is_quorum { wanted.min(active.len()) } else { active.len() };
                    let quorum = active.len() - num;
                    follow(
                        &cluster,
                        state,
                        facts,
                        next,
                        |end| {
                            (end.voters, end.quorum, end.sync, end.num)
                                == (active, quorum, active, num)
                        },
                        &mut counts,
                    );
                }
            }
        }
    }
    counts
}

/// Proves INV-10, INV-11 and INV-49: with three or four standbys no state has a change after which an election could
/// miss a commit, and every state reaches its target.
#[test]
fn quorum_mode_is_total_and_safe() {
    for standbys in [3, 4] {
        let counts = everything(standbys, quorum::next, true);
        let StateCounts { states, steps, longest } = counts;
        println!("{standbys} standbys: {states} states, {steps} steps, at most {longest} in a row");
        assert!(states > 3_264);
    }
}

/// Proves INV-9 (voters are always among the names), INV-11 and INV-49.
#[test]
fn priority_mode_is_total_and_safe() {
    for standbys in [3, 4] {
        let counts = everything(standbys, priority::next, false);
        assert!(counts.states > 3_264);
        assert!(counts.longest <= 7);
    }
}

/// With the last voters as the target, whichever of them are unfit, each change is safe and the changes end. Voters
/// that are fit and have what `/sync` says stay.
#[test]
fn keeping_the_last_voters_is_total_and_safe() {
    let cluster = ModelCluster { standbys: 3 };
    let none = MemberSet::EMPTY;
    let alone = QuorumFacts { active: none, confirmed: none, wanted: 1, unfit: MemberSet::EMPTY };
    for start in states(&cluster, cluster.me()) {
        for unfit in cluster.sets() {
            for (next, is_quorum) in
                [(quorum::next as fn(_, _) -> _, true), (priority::next, false)]
            {
                let mut state = start;
                let mut holders = cluster.which(|holders| {
                    holders.intersection(start.voters).len() + start.quorum >= start.voters.len()
                });
                for count in 1.. {
                    assert!(count <= 8, "{start:?} without {unfit:?} does not come to an end");
                    match next(state, alone.with_last_voters(state, unfit)) {
                        QuorumStep::Record { voters, quorum } => {
                            state = QuorumState { voters, quorum, ..state };
                        }
                        QuorumStep::Names { sync, num } => {
                            state = QuorumState { sync, num, ..state }
                        }
                        QuorumStep::Wait | QuorumStep::Done => break,
                    }
                    holders |= cluster.confirmed_under(start.sync, start.num);
                    holders |= cluster.confirmed_under(state.sync, state.num);
                    let misses = cluster.election_misses(state.voters, state.quorum, holders);
                    assert!(!misses, "{start:?} without {unfit:?} leads to {state:?}");
                }
                assert!(state.sync.intersection(unfit).is_empty(), "{start:?}: {state:?}");
                if unfit.is_empty()
                    && start.quorum < start.voters.len()
                    && (is_quorum || start.quorum == 0)
                {
                    assert_eq!((state.voters, state.quorum), (start.voters, start.quorum));
                }
            }
        }
    }
}

/// No changes need to be merged. In no state of three standbys is a change followed
/// by another one of the same kind, so none is written that the next one would undo.
#[test]
fn no_change_is_made_twice_in_a_row() {
    let cluster = ModelCluster { standbys: 3 };
    let mut pairs = 0;
    for state in states(&cluster, cluster.me()) {
        for active in cluster.sets() {
            for confirmed in cluster.sets().filter(|set| set.is_subset(state.sync)) {
                for wanted in 1..=3 {
                    let all = changes(
                        state,
                        QuorumFacts { active, confirmed, wanted, unfit: MemberSet::EMPTY },
                    );
                    for pair in all.windows(2) {
                        pairs += 1;
                        let same =
                            std::mem::discriminant(&pair[0]) == std::mem::discriminant(&pair[1]);
                        assert!(!same, "{state:?} active {active:?} {confirmed:?}: {all:?}");
                    }
                }
            }
        }
    }
    assert!(pairs > 3_264, "{pairs}");
}

/// The first changes of a successor, from the `/sync` of its predecessor and with
/// any names of its own. `/sync` describes the commits of the predecessor.
#[test]
fn a_successor_takes_the_record_over() {
    let cluster = ModelCluster { standbys: 3 };
    let (old, me) = (MemberSet(1), cluster.me());
    let standbys = |voters: MemberSet| voters.without(old);
    for voters in cluster.sets().map(standbys) {
        for mine in [MemberSet::EMPTY, me] {
            let voters = voters.union(mine);
            for quorum in 0..=voters.len() {
                for sync in cluster.sets() {
                    for num in u32::from(!sync.is_empty())..=sync.len() {
                        let mut state = QuorumState { me, leader: old, voters, quorum, sync, num };
                        let step = quorum::next(
                            state,
                            QuorumFacts {
                                active: sync,
                                confirmed: MemberSet::EMPTY,
                                wanted: 1,
                                unfit: MemberSet::EMPTY,
                            },
                        );
                        if let QuorumStep::Names { sync, num } = step {
                            (state.sync, state.num) = (sync, num);
                        }
                        let facts = QuorumFacts {
                            active: sync,
                            confirmed: MemberSet::EMPTY,
                            wanted: 1,
                            unfit: MemberSet::EMPTY,
                        };
                        let QuorumStep::Record { voters: new, quorum: q } =
                            quorum::next(state, facts)
                        else {
                            panic!("{state:?}");
                        };
                        assert!(!me.is_subset(new) && old.is_subset(new), "{state:?}");
                        assert!(
                            q <= new.len() && is_safe(new, q, state.sync, state.num),
                            "{state:?}"
                        );
                        // Of the members of the old `/sync`, `#members - quorum` have each commit;
                        // the successor is among them if `/sync` names it.
                        let before = voters.union(old).len().saturating_sub(quorum);
                        let held = before.saturating_sub(mine.len());
                        assert!(
                            held + q >= new.len() || quorum >= voters.len(),
                            "{state:?} {new:?} {q}"
                        );
                    }
                }
            }
        }
    }
}

/// A `/sync` that claims more than is true is corrected by what was observed.
#[test]
fn an_unconfirmed_record_is_corrected() {
    let cluster = ModelCluster { standbys: 3 };
    for voters in cluster.sets() {
        for sync in cluster.sets() {
            for quorum in 0..=5 {
                for num in 0..=sync.len() {
                    for confirmed in cluster.sets().filter(|set| set.is_subset(sync)) {
                        let state = QuorumState {
                            me: cluster.me(),
                            leader: cluster.me(),
                            voters,
                            quorum,
                            sync,
                            num,
                        };
                        let facts = QuorumFacts {
                            active: sync,
                            confirmed,
                            wanted: 1,
                            unfit: MemberSet::EMPTY,
                        };
                        for next in [quorum::next, priority::next] {
                            if let QuorumStep::Record { voters, quorum } = next(state, facts) {
                                assert!(quorum <= voters.len(), "{state:?}");
                                assert!(is_safe(voters, quorum, sync, num), "{state:?}");
                            }
                        }
                    }
                }
            }
        }
    }
}

/// The changes from this state to the end. A standby confirms when the code waits for it.
fn changes(state: QuorumState, facts: QuorumFacts) -> Vec<QuorumStep> {
    let (mut state, mut facts, mut all) = (state, facts, Vec::new());
    loop {
        let step = quorum::next(state, facts);
        match step {
            QuorumStep::Record { voters, quorum } => {
                state = QuorumState { leader: state.me, voters, quorum, ..state };
            }
            QuorumStep::Names { sync, num } => {
                state = QuorumState { sync, num, ..state };
                facts.confirmed = MemberSet::EMPTY;
            }
            QuorumStep::Wait => facts.confirmed = state.sync.intersection(facts.active),
            QuorumStep::Done => return all,
        }
        all.push(step);
        assert!(all.len() < 9, "{all:?}");
    }
}

/// Shows which of the two settings changes first.
#[test]
fn the_order_of_the_changes() {
    let (b, c, d) = (MemberSet(1), MemberSet(2), MemberSet(4));
    let (none, bc, bcd) = (MemberSet::EMPTY, b.union(c), b.union(c).union(d));
    let names = |sync, num| QuorumStep::Names { sync, num };
    let record = |voters, quorum| QuorumStep::Record { voters, quorum };
    let from = |voters: MemberSet,
                quorum: u32,
                sync: MemberSet,
                num: u32,
                active: MemberSet,
                wanted: u32| {
        let me = MemberSet(8);
        let state = QuorumState { me, leader: me, voters, quorum, sync, num };
        changes(
            state,
            QuorumFacts {
                active,
                confirmed: sync.intersection(active),
                wanted,
                unfit: MemberSet::EMPTY,
            },
        )
    };
    let wait = QuorumStep::Wait;
    let table: Vec<(&str, Vec<QuorumStep>, Vec<QuorumStep>)> = vec![
        (
            "fewer names than voters",
            from(bcd, 2, b, 1, bc, 1),
            vec![names(bc, 1), wait, record(bc, 1)],
        ),
        ("more names than voters", from(b, 0, bcd, 3, bc, 1), vec![record(bc, 1), names(bc, 1)]),
        ("slack in the names", from(bc, 1, bc, 2, bc, 1), vec![names(bc, 1)]),
        ("slack in the record", from(bc, 1, bc, 2, bc, 2), vec![record(bc, 0)]),
        ("all go", from(b, 0, b, 1, none, 1), vec![record(none, 0), names(none, 0)]),
        (
            "some go, the quorum allows it",
            from(bc, 1, bc, 1, b, 1),
            vec![names(b, 1), wait, record(b, 0)],
        ),
        ("some go, the record first", from(bc, 0, bc, 2, b, 2), vec![record(b, 0), names(b, 1)]),
        (
            "some come, more confirm",
            from(none, 0, none, 0, bc, 2),
            vec![names(bc, 2), wait, record(bc, 0)],
        ),
        ("some come, as many confirm", from(b, 0, b, 1, bc, 1), vec![record(bc, 1), names(bc, 1)]),
        ("more are to confirm", from(bc, 1, bc, 1, bc, 2), vec![names(bc, 2), wait, record(bc, 0)]),
        ("fewer are to confirm", from(bc, 0, bc, 2, bc, 1), vec![record(bc, 1), names(bc, 1)]),
    ];
    for (what, came, expected) in table {
        assert_eq!(came, expected, "{what}");
    }
}

/// `/sync` does not go on naming an unfit voter while its successor catches up.
#[test]
fn an_unfit_voter_goes_at_once() {
    let (b, c, me, none) = (MemberSet(1), MemberSet(2), MemberSet(8), MemberSet::EMPTY);
    let fit = QuorumFacts { active: c, confirmed: none, wanted: 1, unfit: none };
    let unfit = QuorumFacts { unfit: b, ..fit };
    let alone = QuorumState { me, leader: me, voters: b, quorum: 0, sync: b, num: 1 };
    assert_eq!(priority::next(alone, fit), QuorumStep::Names { sync: b.union(c), num: 2 });
    assert_eq!(priority::next(alone, unfit), QuorumStep::Record { voters: none, quorum: 0 });
    let both = QuorumState { voters: b.union(c), quorum: 1, sync: c, ..alone };
    assert_eq!(quorum::next(both, fit), QuorumStep::Wait);
    assert_eq!(quorum::next(both, unfit), QuorumStep::Record { voters: c, quorum: 1 });
    assert_eq!(priority::next(both, unfit), QuorumStep::Record { voters: none, quorum: 0 });
}
