//! Every reason why a member does not ask for the free leader lock, with its name and its words.

use hathi_dcs::{Lsn, MemberName, Timeline, Unfit};
use hathi_model::rule::Rule;

/// A reason why a member may not lead, or leaves the lock to a better one. It is displayed in the first person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElectionRefusal {
    // The member's own state.
    /// It has released the lock less than a ttl ago, and would only win it back.
    Abstaining,
    /// Its fitness or a tag forbids it. `evidence`: what only the member itself knows of that.
    Unfit { reason: Unfit, evidence: Option<String> },
    /// Its record says that its data cannot follow.
    WaitsFor(String),
    /// PostgreSQL is down, starts or hangs, so it has no position.
    NotRunning,
    /// A primary in failsafe mode asks only the members of `/failsafe` for their promise.
    OutsideFailsafe,
    /// More WAL is missing than `maximum_lag_on_failover` allows.
    Lags { behind: u64 },
    /// Its promotion would begin a second timeline with a number that is used.
    OldTimeline { mine: Timeline, cluster: Timeline },

    // A primary that has lost its lock.
    /// The members that `/sync` names may have confirmed commits that it lacks.
    PrimaryOutsideSync,
    /// `/history` shows a successor.
    OldPrimary { mine: Timeline, cluster: Timeline },
    /// Its data, or the answer of another member, show this.
    FailedChecks(String),
    /// Its guard is about to stop it.
    LeaseEnded,

    // The answers of the other members.
    /// Another member still runs as a primary.
    PrimaryAlive(MemberName),
    /// Another member is on a newer timeline, whatever its position.
    NewerTimeline { peer: MemberName, mine: Timeline, theirs: Timeline },
    /// A member of `/failsafe` does not answer, and may rely on a promise that this agent has forgotten.
    MayHavePromised { peer: MemberName, why: String },
    /// The votes, as the text counts them, do not prove that it has every confirmed commit.
    TooFewVotes(String),
    /// The same, because it gets no answer from these members.
    UnreachedVoters { peers: String, votes: String },
    /// The same for a member that `/sync` does not name.
    OutsideSync(String),
    /// Its position may be one on a timeline of the cluster that this one has followed.
    RemoteTimeline,

    // Another member is the better choice.
    /// It has more WAL.
    Behind { peer: MemberName, lsn: Lsn },
    /// It has the same position, and only it is fit to take over.
    LessFit(MemberName),
    /// It has the same position, and its site goes first.
    OtherSite { peer: MemberName, site: String },
    /// It has the same position and a higher priority.
    LowerPriority(MemberName),
    /// It is equal in all that, and has replayed this many bytes more.
    LessReplayed { peer: MemberName, bytes: u64 },
    /// It is as good a choice, and a rolling update has replaced it already.
    NotUpdated(MemberName),
    /// It can lead, and only it is named in `/sync`.
    NotSynchronous(MemberName),

    // An operator's request.
    /// A switchover promises that no commit is lost.
    SwitchoverOutsideSync,
    /// The requested candidate can lead.
    CandidateIsHealthy(MemberName),
    /// This member is the leader that the switchover replaces.
    AskedToStop,

    // A pause.
    /// There is no request.
    Paused,
    /// The request names this other member.
    LeftTo(MemberName),
    /// The request names no member.
    NoCandidateInPause,
    /// The cluster has this system identifier, and the data have another one.
    OtherCluster(String),
    /// The operator may have meant to pause.
    UnclearPause,

    // The records of the DCS are outdated, or may be.
    /// A member with more WAL may yet report that.
    AwaitsReport { peer: MemberName, wait_ms: u64 },
    /// No record that this member has seen shows its timeline.
    UnledTimeline(Timeline),
    /// Another member is ahead by timeline and position.
    FurtherPeer { peer: MemberName, timeline: Timeline, lsn: Lsn },
    /// Too many members give no position.
    SilentPeers(Vec<MemberName>),
    /// A silent member may still have a lease.
    MayBePrimary(MemberName),
}

/// The member of which a refusal speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The member that holds the election.
    I,
    /// A member in a forecast.
    It,
}

impl ElectionRefusal {
    /// True if the reason is only that another member is the better choice.
    pub fn is_preference(&self) -> bool {
        matches!(
            self,
            Self::Behind { .. }
                | Self::LessFit(_)
                | Self::OtherSite { .. }
                | Self::LowerPriority(_)
                | Self::LessReplayed { .. }
                | Self::NotUpdated(_)
                | Self::NotSynchronous(_)
        )
    }

    /// Returns its name in the decision log.
    pub fn rule(&self) -> Rule {
        match self {
            Self::Abstaining => Rule::Abstaining,
            Self::Unfit { reason: Unfit::Guard | Unfit::Watchdog, .. } => Rule::CannotFence,
            Self::Unfit { reason: Unfit::DiskTimeout, .. } => Rule::DiskUnresponsive,
            Self::Unfit { reason: Unfit::Configuration, .. } => Rule::UnknownConfig,
            Self::Unfit { reason: Unfit::Nofailover, .. } => Rule::Nofailover,
            Self::Unfit { reason: Unfit::Ineligible, .. } | Self::WaitsFor(_) => {
                Rule::IneligibleData
            }
            Self::Unfit { .. } => Rule::Unfit,
            Self::NotRunning => Rule::NotRunning,
            Self::OutsideFailsafe => Rule::OutsideFailsafe,
            Self::Lags { .. } => Rule::Lags,
            Self::OldTimeline { .. } => Rule::OldTimeline,
            Self::OldPrimary { .. } | Self::FailedChecks(_) => Rule::StalePrimary,
            Self::LeaseEnded => Rule::LeaseDeadline,
            Self::PrimaryAlive(_) => Rule::PeerIsPrimary,
            Self::NewerTimeline { .. } => Rule::PeerHasNewerTimeline,
            Self::MayHavePromised { .. } => Rule::MayHavePromised,
            Self::TooFewVotes(_) | Self::UnreachedVoters { .. } => Rule::TooFewVotes,
            Self::RemoteTimeline => Rule::RemoteTimeline,
            Self::Behind { .. } => Rule::PeerIsAhead,
            Self::LessFit(_) => Rule::PeerIsFitter,
            Self::OtherSite { .. } => Rule::PeerHasBetterSite,
            Self::LowerPriority(_) => Rule::PeerHasPriority,
            Self::LessReplayed { .. } => Rule::PeerHasReplayedMore,
            Self::NotUpdated(_) => Rule::PeerIsUpdated,
            Self::PrimaryOutsideSync
            | Self::OutsideSync(_)
            | Self::NotSynchronous(_)
            | Self::SwitchoverOutsideSync => Rule::NotSynchronous,
            Self::CandidateIsHealthy(_)
            | Self::AskedToStop
            | Self::LeftTo(_)
            | Self::NoCandidateInPause => Rule::RequestedCandidate,
            Self::Paused => Rule::NoElectionInPause,
            Self::OtherCluster(_) => Rule::OtherCluster,
            Self::UnclearPause => Rule::UnclearPause,
            Self::AwaitsReport { .. } => Rule::DcsOutdated,
            Self::UnledTimeline(_)
            | Self::FurtherPeer { .. }
            | Self::SilentPeers(_)
            | Self::MayBePrimary(_) => Rule::OutdatedElection,
        }
    }

    /// Returns the reason as a clause.
    #[rustfmt::skip]
    pub fn describe(&self, subject: Subject) -> String {
        let (i, my, me, am, have, s) = match subject {
            Subject::I => ("I", "my", "me", "am", "have", ""),
            Subject::It => ("it", "its", "it", "is", "has", "s"),
        };
        let unnamed = format!("{i} {am} not among the synchronous members");
        let same = "has the same position";
        match self {
            Self::Abstaining => format!("{i} released the leader lock a moment ago"),
            Self::Unfit { evidence: Some(why), .. } | Self::FailedChecks(why) => why.clone(),
            Self::Unfit { reason, evidence: None } => format!("it {}", reason.describe()),
            Self::WaitsFor(what) => format!("{i} wait{s} for {what:.100}"),
            Self::NotRunning => "PostgreSQL does not answer here".into(),
            Self::OutsideFailsafe => format!("{i} {am} not in /failsafe"),
            Self::Lags { behind } => format!(
                "{my} WAL is {behind} bytes behind the leader's last known position, which is more than \
                 maximum_lag_on_failover"
            ),
            Self::OldTimeline { mine, cluster } => format!("{my} timeline {mine} is behind the cluster's {cluster}"),
            Self::PrimaryOutsideSync => "a primary that /sync does not name".into(),
            Self::OldPrimary { mine, cluster } => format!("{my} timeline {mine} is older than the cluster's {cluster}"),
            Self::LeaseEnded => format!("the lock did not come back before the end of {my} last lease"),
            Self::PrimaryAlive(peer) => format!("{peer} is still running as a primary"),
            Self::NewerTimeline { peer, mine, theirs } => format!("{peer} is on timeline {theirs}, {i} {am} on {mine}"),
            Self::MayHavePromised { peer, why } => {
                format!("{peer} may go on by a promise from before {my} restart: {why}")
            }
            Self::TooFewVotes(votes) => format!("{i} {have} {votes}"),
            Self::UnreachedVoters { peers, votes } => format!("{i} cannot reach {peers}, and {have} {votes}"),
            Self::OutsideSync(votes) => format!("{unnamed}, with {votes}"),
            Self::RemoteTimeline => format!("{unnamed}, and {my} timeline may be that of the remote cluster"),
            Self::Behind { peer, lsn } if subject == Subject::I => format!("{peer} is ahead of {me} at {lsn}"),
            // A forecast only supposes the position.
            Self::Behind { peer, .. } => format!("{peer} is ahead of {me}"),
            Self::LessFit(peer) => format!("{peer} {same} and is fit to take over, and {i} {am} not"),
            Self::OtherSite { peer, site } => format!("{peer} {same}, and its site {site:.64} goes first"),
            Self::LowerPriority(peer) => format!("{peer} {same} and a higher failover priority"),
            Self::LessReplayed { peer, bytes } => format!("{peer} {same}, and has replayed {bytes} bytes more"),
            Self::NotUpdated(peer) => format!("{peer} {same}, and is already updated"),
            Self::NotSynchronous(peer) => format!("{unnamed}, and {peer} is"),
            Self::SwitchoverOutsideSync => format!("a switchover, and {unnamed}"),
            Self::CandidateIsHealthy(peer) => format!("{peer} was asked to lead and is healthy"),
            Self::AskedToStop => format!("another member can lead, and {i} was asked to stop"),
            Self::Paused => "in a pause only an operator can have a member promoted".into(),
            Self::LeftTo(peer) => format!("left to {peer}"),
            Self::NoCandidateInPause => "in pause only to a named candidate".into(),
            Self::OtherCluster(id) => format!("the cluster's system identifier is {id}"),
            Self::UnclearPause => {
                "pause in /config is neither on nor off: without an operator no member is promoted".into()
            }
            Self::AwaitsReport { peer, wait_ms } => {
                format!("{peer} is ahead of {me}, and gets up to {} s to report that /sync is outdated", wait_ms / 1000)
            }
            Self::UnledTimeline(mine) => format!("no leader is known to have begun {my} timeline {mine}"),
            Self::FurtherPeer { peer, timeline, lsn } => format!("{peer} has timeline {timeline} up to {lsn}"),
            Self::SilentPeers(peers) => {
                let names: Vec<&str> = peers.iter().map(MemberName::as_str).collect();
                format!("no answer from {}, where the last commits may be", names.join(", "))
            }
            Self::MayBePrimary(peer) => format!("{peer} does not answer, and may be a primary until its lease ends"),
        }
    }
}

impl std::fmt::Display for ElectionRefusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.describe(Subject::I))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_one_name_and_one_wording_for_both_subjects() {
        let refusal = ElectionRefusal::NotSynchronous("b".into());
        assert_eq!(refusal.to_string(), "I am not among the synchronous members, and b is");
        assert_eq!(
            refusal.describe(Subject::It),
            "it is not among the synchronous members, and b is"
        );
        let behind = ElectionRefusal::Behind { peer: "b".into(), lsn: Lsn(5) };
        assert_eq!(behind.describe(Subject::It), "b is ahead of it");
        assert_eq!(behind.rule().to_string(), "peer_is_ahead");
    }
}
