//! The requirements of `/sync` for a candidate in an election.
//!
//! Each confirmed commit is on the leader of `/sync`, and on all but `quorum` of its voters. A candidate has them all if it
//! is behind none of `quorum` + 1 voters, or not behind that leader. It need not be named itself, and a member that may not
//! lead, or whose PostgreSQL is down, votes like any other.

use crate::rules::eligibility::LocalCandidate;
use crate::rules::sync::{self, is_same_name};
use hathi_dcs::{ClusterView, Lsn, MemberName, SyncState, Timeline};
use hathi_model::ha_settings::HaSettings;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::BTreeMap;

/// The `/sync` that binds this election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncConstraint {
    pub record: SyncState,
    pub needs_votes: bool,
}

/// What shows that a candidate has every confirmed commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The positions of `quorum` + 1 voters. How far the primary was ahead of them does not matter.
    Voters,
    /// The position of the leader of `/sync`, which holds only if that member has lost none of its WAL.
    Leader,
}

/// The votes so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoteCount {
    /// The voters that are not ahead of the candidate, which may be one of them.
    voters: u64,
    /// The leader of `/sync` counts like one more voter, as it does for Patroni.
    has_leaders_vote: bool,
    /// The candidate has all WAL of the leader of `/sync`, and the DCS shows no more than that.
    has_leaders_wal: bool,
    is_another_ahead: bool,
    /// The candidate is outside `/sync`, and `/history` lacks its timeline, which may have left the cluster's anywhere.
    is_stray: bool,
    /// The last position that a leader has published.
    optime: Lsn,
    /// The members of `/sync` that gave no position, each with the reason.
    missing: BTreeMap<MemberName, String>,
    /// A running member of `/sync` that has more of the candidate's timeline.
    pub wal_source: Option<MemberName>,
}

/// True if the votes show what a failover loses, so that the lag of a candidate does not count.
pub fn do_votes_decide(settings: &HaSettings, view: &ClusterView) -> bool {
    sync::active_record(settings, view).is_some()
        && settings.standby_cluster.is_none()
        && view.status.do_commits_wait()
}

impl SyncConstraint {
    /// Returns the `/sync` that binds an election, if there is one.
    pub fn of(settings: &HaSettings, view: &ClusterView) -> Option<Self> {
        let record = sync::active_record(settings, view)?.value.clone();
        let needs_votes = sync::needs_votes(settings, &record);
        Some(Self { record, needs_votes })
    }

    pub fn is_leader(&self, member: &MemberName) -> bool {
        self.record.leader.as_ref().is_some_and(|leader| is_same_name(leader, member))
    }

    pub fn is_voter(&self, member: &MemberName) -> bool {
        self.record.voters.iter().any(|voter| is_same_name(voter, member))
    }

    /// True if this member leads only when no member of `/sync` can. That is so in priority mode, where the operator has
    /// chosen the successors.
    pub fn is_last_resort(&self, me: &MemberName) -> bool {
        !self.needs_votes && !self.record.names(me) && !is_mutated(Mutation::AnybodyIsSynchronous)
    }

    /// The count before the others are asked.
    pub fn count(&self, name: &MemberName, me: &LocalCandidate, view: &ClusterView) -> VoteCount {
        let is_leader = self.is_leader(name);
        VoteCount {
            voters: u64::from(self.is_voter(name) && !is_leader),
            has_leaders_vote: is_leader,
            has_leaders_wal: is_leader,
            is_stray: !self.record.names(name)
                && me.timeline > view.history.cluster_timeline().unwrap_or(Timeline(1)),
            optime: view.status.optime,
            ..VoteCount::default()
        }
    }

    /// Counts one answer. A member is a vote for this candidate if its position is not ahead of the
    /// candidate's. Timelines are compared first. A later timeline may have commits that the
    /// candidate lacks, however long the candidate's WAL is. WAL past the fork point of an earlier
    /// timeline was never confirmed to a client, and does not count.
    pub fn add(
        &self,
        count: &mut VoteCount,
        me: &LocalCandidate,
        peer: &MemberName,
        probe: &Probe,
    ) {
        if let Probe::Unreachable(why) = probe
            && self.record.names(peer)
        {
            count.missing.insert(peer.clone(), why.clone());
        }
        let Some(answer) = probe.status() else { return };
        let PeerStatus { lsn, timeline, .. } = answer;
        let is_running = probe.running().is_ok();
        let older = timeline.is_some_and(|theirs| theirs < me.timeline);
        let later = timeline.is_some_and(|theirs| theirs > me.timeline);
        let is_ahead = later || (*lsn > me.lsn && !older);
        let can_vote = self.record.names(peer) && answer.ineligible.is_none() && lsn.0 > 0;
        if is_ahead {
            let has_more = can_vote && answer.in_recovery && *timeline == Some(me.timeline);
            count.is_another_ahead |= is_running || has_more;
            if has_more && is_running {
                count.wal_source = Some(peer.clone());
            }
        } else if !can_vote || (older && count.is_stray) {
            // No vote.
        } else if self.is_leader(peer) {
            count.has_leaders_vote = is_running && self.needs_votes && self.record.quorum > 0;
            count.has_leaders_wal = *lsn >= count.optime;
        } else {
            count.voters += 1;
        }
    }

    /// Checks whether the votes are enough.
    ///
    /// # Errors
    /// What is missing, for the operator.
    pub fn verdict(&self, count: &VoteCount) -> Result<Proof, String> {
        let quorum = if self.needs_votes { self.record.quorum } else { 0 };
        let is_waived = is_mutated(if self.needs_votes {
            Mutation::VotesAreIgnored
        } else {
            Mutation::AnybodyIsSynchronous
        });
        if count.voters > quorum || is_waived {
            return Ok(Proof::Voters);
        }
        let votes = count.voters + u64::from(count.has_leaders_vote);
        if votes > quorum || (count.has_leaders_wal && !count.is_another_ahead) {
            return Ok(Proof::Leader);
        }
        let needed = quorum.saturating_add(1);
        let mut text = format!("{votes} of {needed} votes: the last commits may be elsewhere");
        for (peer, why) in &count.missing {
            text += &format!("; no vote of {peer} ({why})");
        }
        Err(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{History, Status};

    fn at(timeline: u32, lsn: u64) -> PeerStatus {
        let (timeline, lsn) = (Timeline::from_wire(timeline), Lsn(lsn));
        PeerStatus { in_recovery: true, lsn, timeline, ..PeerStatus::default() }
    }

    /// Judges the member `name` at position 100 of timeline `mine`. a is the leader of `/sync`, b and c are its voters, the
    /// cluster is on timeline 2, and the DCS knows the position 50.
    fn judge(quorum: u64, name: &str, mine: u32, answers: &[(&str, Probe)]) -> Option<Proof> {
        let voters = vec!["b".into(), "c".into()];
        let record = SyncState { leader: Some("a".into()), quorum, voters };
        let constraint = SyncConstraint { record, needs_votes: quorum > 0 };
        let view = ClusterView {
            history: History::parse(r#"[[1,10,"no recovery target specified"]]"#),
            status: Status { optime: Lsn(50), ..Status::default() },
            ..ClusterView::default()
        };
        let timeline = Timeline(mine);
        let me = LocalCandidate {
            comes_last: false,
            lsn: Lsn(100),
            replayed: None,
            timeline,
            failover_priority: 1,
            site: None,
        };
        let mut count = constraint.count(&name.into(), &me, &view);
        for (peer, probe) in answers {
            constraint.add(&mut count, &me, &(*peer).into(), probe);
        }
        constraint.verdict(&count).ok()
    }

    /// A member on an older timeline counts as a vote, however long its WAL is. Otherwise the member with the newest
    /// timeline would lack votes while the others wait for it. One on a later timeline is no vote, and is ahead.
    #[test]
    fn votes_are_counted_by_timelines_first() {
        for (what, mine, answer, is_vote) in [
            ("behind me", 5, at(5, 99), true),
            ("equal", 5, at(5, 100), true),
            ("ahead of me", 5, at(5, 101), false),
            ("longer, on an older timeline", 5, at(4, 900), true),
            ("shorter, on an older timeline", 5, at(4, 9), true),
            ("shorter, on a later timeline", 5, at(6, 9), false),
            ("its timeline is unknown", 5, at(0, 99), true),
            ("its timeline is unknown, longer", 5, at(0, 101), false),
            ("nothing yet", 5, at(4, 0), false),
        ] {
            let proof = judge(1, "b", mine, &[("c", Probe::Answered(answer))]);
            assert_eq!(proof.is_some(), is_vote, "{what}");
        }
    }

    #[test]
    fn a_missing_vote_is_named_with_its_reason() {
        let voters = vec!["b".into(), "c".into()];
        let record = SyncState { leader: Some("a".into()), quorum: 1, voters };
        let constraint = SyncConstraint { record, needs_votes: true };
        let me = LocalCandidate {
            comes_last: false,
            lsn: Lsn(100),
            replayed: None,
            timeline: Timeline(1),
            failover_priority: 1,
            site: None,
        };
        let mut count = constraint.count(&"b".into(), &me, &ClusterView::default());
        for (peer, why) in [("c", "certificate has expired"), ("x", "late"), ("a", "refused")] {
            constraint.add(&mut count, &me, &peer.into(), &Probe::Unreachable(why.to_owned()));
        }
        assert_eq!(
            constraint.verdict(&count).unwrap_err(),
            "1 of 2 votes: the last commits may be elsewhere; no vote of a (refused); \
             no vote of c (certificate has expired)"
        );
    }

    #[test]
    fn any_member_with_the_wal_of_enough_voters_has_a_proof() {
        let runs = |lsn| Probe::Answered(at(2, lsn));
        let stopped = |lsn| Probe::Stopped(at(2, lsn));
        let tagged = Probe::Answered(PeerStatus {
            fitness: hathi_dcs::Unfit::Nofailover.into(),
            ..at(2, 100)
        });
        let damaged = Probe::Answered(PeerStatus { ineligible: Some("lost".into()), ..at(2, 90) });
        let (voters, leader) = (Some(Proof::Voters), Some(Proof::Leader));
        for (what, quorum, name, answers, expected) in [
            ("a voter of priority mode", 0, "b", vec![], voters),
            ("outside, alone", 0, "x", vec![], None),
            ("outside, beside another such member", 0, "x", vec![("y", runs(90))], None),
            ("outside, a voter may not lead", 0, "x", vec![("b", tagged.clone())], voters),
            ("outside, a voter is stopped", 0, "x", vec![("b", stopped(100))], voters),
            ("outside, behind the voter", 0, "x", vec![("b", stopped(101))], None),
            ("outside, the voter has lost WAL", 0, "x", vec![("b", damaged)], None),
            ("outside, one of two voters", 1, "x", vec![("b", runs(90))], None),
            ("outside, both voters", 1, "x", vec![("b", tagged.clone()), ("c", runs(9))], voters),
            ("a voter alone", 1, "b", vec![], None),
            ("the other voter may not lead", 1, "b", vec![("c", tagged)], voters),
            ("the leader has stopped", 1, "x", vec![("a", stopped(100))], leader),
            ("the leader had more", 1, "b", vec![("a", stopped(101))], None),
            ("the store knows more than the leader", 0, "x", vec![("a", stopped(49))], None),
            ("a voter has more than it", 1, "x", vec![("a", stopped(90)), ("b", runs(101))], None),
            ("the leader itself", 1, "a", vec![], leader),
            ("the leader, behind a voter", 1, "a", vec![("b", runs(101))], None),
        ] {
            assert_eq!(judge(quorum, name, 2, &answers), expected, "{what}");
        }
        assert_eq!(judge(0, "x", 2, &[("b", Probe::Answered(at(1, 900)))]), voters);
        assert_eq!(judge(0, "x", 3, &[("b", runs(90))]), None, "promoted by hand");
    }
}
