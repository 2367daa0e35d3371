//! What a standby that has refused the free leader lock shows to the members that run Patroni. A pure function.
//!
//! Patroni leaves the lock to every standby with a greater LSN, on whatever timeline, and knows neither `unfit` nor
//! `ineligible`. It passes over only a member with the tag `nofailover`, and then does not count its vote either.

use crate::rules::election_refusal::ElectionRefusal;
use hathi_dcs::{ClusterView, MemberName};
use hathi_model::observation::StandbyStatus;
use hathi_model::peers::Standing;

/// Returns the standing of the standby `me` after this refusal. `is_vote_needed`: `/sync` names it in a quorum.
pub fn after_refusal(
    why: &ElectionRefusal,
    me: &MemberName,
    standby: &StandbyStatus,
    view: &ClusterView,
    is_vote_needed: bool,
) -> Standing {
    use ElectionRefusal::*;
    let others = view.members.iter().filter(|it| it.name != *me).map(|it| &it.data);
    let mut candidates = others.filter(|it| it.agent.is_none() && it.fitness().to_lead().is_ok());
    match why {
        // Its position proves nothing, so it casts no vote in hathi's elections either.
        Unfit { reason: hathi_dcs::Unfit::Ineligible, .. }
        | WaitsFor(_)
        | OtherCluster(_)
        | UnledTimeline(_) => Standing::Absent,
        Unfit { .. } | OutsideFailsafe | OldTimeline { .. } => {
            // Only a candidate that is not behind this member gets its vote.
            if is_vote_needed && candidates.any(|it| it.lsn() >= Some(standby.lsn())) {
                Standing::Voter
            } else {
                Standing::Absent
            }
        }
        // Otherwise a member of Patroni could win with the old timeline.
        NewerTimeline { .. } | FurtherPeer { .. }
            if candidates.any(|it| it.timeline > Some(standby.timeline)) =>
        {
            Standing::Absent
        }
        NewerTimeline { .. } | FurtherPeer { .. } => Standing::Candidate,
        // It waits for the sake of the commits, and a member with less WAL has all the more reason to.
        PrimaryAlive(_)
        | MayHavePromised { .. }
        | TooFewVotes(_)
        | UnreachedVoters { .. }
        | AwaitsReport { .. }
        | SilentPeers(_)
        | MayBePrimary(_)
        | UnclearPause => Standing::Candidate,
        // These end by themselves.
        Abstaining | LessFit(_) | OtherSite { .. } | LessReplayed { .. } | NotUpdated(_) => {
            Standing::Candidate
        }
        // Patroni comes to the same conclusion, or does not ask this member.
        NotRunning
        | Lags { .. }
        | Behind { .. }
        | LowerPriority(_)
        | OutsideSync(_)
        | RemoteTimeline
        | NotSynchronous(_)
        | SwitchoverOutsideSync
        | CandidateIsHealthy(_)
        | AskedToStop
        | Paused
        | LeftTo(_)
        | NoCandidateInPause => Standing::Candidate,
        // Patroni would pass over a primary too, and promote a second one.
        PrimaryOutsideSync | OldPrimary { .. } | FailedChecks(_) | LeaseEnded => {
            Standing::Candidate
        }
    }
}
