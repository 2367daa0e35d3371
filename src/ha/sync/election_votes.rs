//! The requirements of `/sync` for a candidate in an election. (HA-090, HA-094, HA-095 e … g)

use crate::rules::eligibility::LocalCandidate;
use crate::sync::is_same_name;
use hathi_dcs::{MemberName, SyncState, Timeline};
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The `/sync` that binds this election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncConstraint {
    pub record: SyncState,
    pub needs_votes: bool,
}

/// The votes so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteCount {
    votes: i64,
    is_another_ahead: bool,
}

impl SyncConstraint {
    pub fn is_leader(&self, member: &MemberName) -> bool {
        self.record.leader.as_ref().is_some_and(|leader| is_same_name(leader, member))
    }

    pub fn is_voter(&self, member: &MemberName) -> bool {
        self.record.voters.iter().any(|voter| is_same_name(voter, member))
    }

    /// Checks this member before the others are asked. In priority mode only the voters may lead,
    /// because each of them has all confirmed commits. (HA-094)
    pub fn may_race(&self, me: &MemberName) -> Result<(), String> {
        if self.needs_votes || self.record.names(me) || is_mutated(Mutation::AnybodyIsSynchronous) {
            return Ok(());
        }
        Err("I am not among the synchronous members".into())
    }

    /// The count before the others are asked. A candidate that `/sync` does not name needs one vote
    /// more.
    pub fn count(&self, me: &MemberName) -> VoteCount {
        VoteCount { votes: if self.record.names(me) { 0 } else { -1 }, is_another_ahead: false }
    }

    /// Counts one answer. A member is a vote for this candidate if its position is not ahead of the
    /// candidate's. Timelines are compared first. A later timeline may have commits that the
    /// candidate lacks, however long the candidate's WAL is. WAL past the fork point of an earlier
    /// timeline was never confirmed to a client, and does not count. (HA-322)
    pub fn add(
        &self,
        count: &mut VoteCount,
        me: &LocalCandidate,
        peer: &MemberName,
        probe: &Probe,
    ) {
        let Probe::Answered(answer) = probe else { return };
        let PeerStatus { lsn, timeline, .. } = answer;
        let older = *timeline != Timeline(0) && *timeline < me.timeline;
        let later = me.timeline != Timeline(0) && *timeline > me.timeline;
        let ahead = *lsn > me.lsn && !older;
        if ahead || later {
            count.is_another_ahead = true;
        }
        let counts = !answer.abstains() && lsn.0 > 0 && !ahead && !later;
        if counts && self.record.names(peer) {
            count.votes += 1;
        }
    }

    /// Checks whether the votes are enough. (HA-095 g)
    pub fn verdict(&self, count: &VoteCount, me: &MemberName) -> Result<(), String> {
        let needed = i64::try_from(self.record.quorum).unwrap_or(i64::MAX);
        if !self.needs_votes
            || count.votes >= needed
            || (!count.is_another_ahead && self.is_leader(me))
            || is_mutated(Mutation::VotesAreIgnored)
        {
            return Ok(());
        }
        let votes = count.votes;
        Err(format!("{votes} of {needed} votes: the last commits may be elsewhere"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;

    /// Proves HA-095 (step g) with HA-322: a member on an older timeline counts as a vote, however
    /// long its WAL is. One on a later timeline does not, and is ahead. (the simulator, seed 9046:
    /// the member with the newest timeline had too few votes, and the others waited for it)
    #[test]
    fn votes_are_counted_by_timelines_first() {
        let bound = SyncConstraint {
            record: SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into()] },
            needs_votes: true,
        };
        let at = |timeline: u32, lsn: u64| PeerStatus {
            in_recovery: true,
            lsn: Lsn(lsn),
            timeline: Timeline(timeline),
            nofailover: false,
            failover_priority: 1,
            ..PeerStatus::default()
        };
        let me = LocalCandidate {
            lsn: Lsn(100),
            timeline: Timeline(5),
            failover_priority: 1,
            site: None,
        };
        for (what, mine, answer, votes, ahead) in [
            ("behind me", 5, at(5, 99), 1, false),
            ("equal", 5, at(5, 100), 1, false),
            ("ahead of me", 5, at(5, 101), 0, true),
            ("longer, on an older timeline", 5, at(4, 900), 1, false),
            ("shorter, on an older timeline", 5, at(4, 9), 1, false),
            ("shorter, on a later timeline", 5, at(6, 9), 0, true),
            ("its timeline is unknown", 5, at(0, 99), 1, false),
            ("its timeline is unknown, longer", 5, at(0, 101), 0, true),
            ("mine is unknown", 0, at(4, 99), 1, false),
            ("mine is unknown, longer", 0, at(4, 101), 0, true),
            ("nothing yet", 5, at(4, 0), 0, false),
            ("never promoted", 5, PeerStatus { nofailover: true, ..at(4, 9) }, 0, false),
        ] {
            let me = LocalCandidate { timeline: Timeline(mine), ..me.clone() };
            let mut count = bound.count(&"a".into());
            bound.add(&mut count, &me, &"b".into(), &Probe::Answered(answer));
            assert_eq!(count, VoteCount { votes, is_another_ahead: ahead }, "{what}");
        }
        let enough = VoteCount { votes: 1, is_another_ahead: true };
        assert!(bound.verdict(&enough, &"c".into()).is_ok());
        let alone = VoteCount { votes: 0, is_another_ahead: false };
        assert!(bound.verdict(&alone, &"a".into()).is_ok(), "who led holds everything");
        assert!(bound.verdict(&alone, &"b".into()).is_err());
    }
}
