//! Eligibility: whether this member may lead, judged by the other members' answers. Pure functions.

use crate::rules::backlog;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::election_votes::{SyncConstraint, do_votes_decide};
use crate::rules::sites::SitePreference;
use hathi_dcs::{ClusterView, Lsn, Member, MemberName, Timeline, Unfit};
use hathi_model::ha_settings::HaSettings;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// This member in an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCandidate {
    pub lsn: Lsn,
    /// The position of its replay; `None`: it does not count.
    pub replayed: Option<Lsn>,
    pub timeline: Timeline,
    pub failover_priority: i64,
    pub site: Option<String>,
    /// It is not fit to take over, and gives way to a member that is.
    pub comes_last: bool,
}

/// The requirements for a new leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaceCriteria {
    /// The leader's last known position, and how much of it may be missing; `None` for a manual
    /// failover.
    pub leader_lsn_and_lag: Option<(Lsn, u64)>,
    /// `None` when unknown or not checked.
    pub cluster_timeline: Option<Timeline>,
    /// The member whose higher priority at an equal position does not count.
    pub former_leader: Option<MemberName>,
    /// The record of synchronous members, if it binds.
    pub constraint: Option<SyncConstraint>,
    /// The votes prove that the winner has every confirmed commit, so its lag does not count.
    pub do_votes_decide: bool,
    /// Decides before the priority does.
    pub sites: SitePreference,
    /// The members that go first if all else is equal, because a rolling update has yet to stop this one.
    pub updated_members: Vec<MemberName>,
}

impl RaceCriteria {
    /// Returns the criteria of an automatic failover, as far as the settings and the view give them.
    pub fn of(settings: &HaSettings, view: &ClusterView) -> Self {
        let constraint = SyncConstraint::of(settings, view);
        Self {
            leader_lsn_and_lag: Some((view.status.optime, settings.maximum_lag_on_failover)),
            cluster_timeline: required_timeline(settings, view),
            former_leader: constraint.as_ref().and_then(|it| it.record.leader.clone()),
            constraint,
            do_votes_decide: do_votes_decide(settings, view),
            sites: SitePreference::of(view, None),
            updated_members: Vec::new(),
        }
    }
}

/// Checks this member's own position and timeline, before the others are asked.
pub fn check_self(me: &LocalCandidate, criteria: &RaceCriteria) -> Result<(), ElectionRefusal> {
    if let Some((leader_lsn, maximum_lag)) = criteria.leader_lsn_and_lag {
        let behind = leader_lsn.0.saturating_sub(me.lsn.0);
        if behind > maximum_lag && !is_mutated(Mutation::LagIsIgnored) {
            return Err(ElectionRefusal::Lags { behind });
        }
    }
    if let Some(cluster) = criteria.cluster_timeline.filter(|cluster| me.timeline < *cluster) {
        return Err(ElectionRefusal::OldTimeline { mine: me.timeline, cluster });
    }
    Ok(())
}

/// Checks only that this server is no primary.
pub fn check_not_primary(peer: &MemberName, probe: &Probe) -> Result<(), ElectionRefusal> {
    probe.running().map_or(Ok(()), |answer| check_in_recovery(peer, answer))
}

/// Checks that the cluster has not gone on without a member on the timeline `mine`: the other one is no primary, and on no
/// newer timeline. That holds whether or not the other one may lead or runs, because the DCS may have forgotten a leader.
/// (INV-14)
pub fn check_no_newer_leader(
    mine: Timeline,
    peer: &MemberName,
    probe: &Probe,
) -> Result<(), ElectionRefusal> {
    check_not_primary(peer, probe)?;
    let answer = probe.status().filter(|answer| !answer.is_diverged);
    match answer.and_then(|answer| answer.timeline).filter(|theirs| *theirs > mine) {
        Some(theirs) => Err(ElectionRefusal::NewerTimeline { peer: peer.clone(), mine, theirs }),
        None => Ok(()),
    }
}

/// Checks whether one answer excludes this member. One that does decides the election for it.
pub fn check_peer(
    me: &LocalCandidate,
    criteria: &RaceCriteria,
    peer: &MemberName,
    probe: &Probe,
) -> Result<(), ElectionRefusal> {
    // The other member lags too far to win itself. If it excluded others, no member could win.
    let lags = |answer: &PeerStatus| {
        criteria
            .leader_lsn_and_lag
            .is_some_and(|(at, most)| at.0.saturating_sub(answer.lsn.0) > most)
    };
    if probe.status().is_some_and(lags) {
        return check_not_primary(peer, probe);
    }
    check_no_newer_leader(me.timeline, peer, probe)?;
    let Some(answer) = probe.running().ok().filter(|answer| !answer.abstains()) else {
        return Ok(());
    };
    if answer.timeline.is_some() && answer.timeline < criteria.cluster_timeline {
        return Ok(()); // Its timeline keeps it from winning.
    }
    // WAL past the fork point of an older timeline was discarded, so a larger LSN there does not count.
    if answer.timeline.is_some_and(|theirs| theirs != me.timeline) {
        return Ok(());
    }
    // The members that `/sync` makes electable have all confirmed commits. What the former leader
    // has beyond that was never confirmed to a client.
    if criteria.constraint.as_ref().is_some_and(|constraint| constraint.is_leader(peer)) {
        return Ok(());
    }
    if answer.lsn > me.lsn {
        return Err(ElectionRefusal::Behind { peer: peer.clone(), lsn: answer.lsn });
    }
    check_preference(me, criteria, peer, answer)
}

/// Checks that a member which can win, and is not ahead of this one, is not the better choice. No commit depends on that.
fn check_preference(
    me: &LocalCandidate,
    criteria: &RaceCriteria,
    peer: &MemberName,
    answer: &PeerStatus,
) -> Result<(), ElectionRefusal> {
    let former_leader = criteria.former_leader.as_ref() == Some(peer)
        || criteria
            .constraint
            .as_ref()
            .is_some_and(|constraint| constraint.needs_votes && !constraint.is_voter(peer));
    if answer.lsn < me.lsn || former_leader {
        return Ok(());
    }
    let (mine, theirs) =
        (criteria.sites.rank(me.site.as_deref()), criteria.sites.rank(answer.site.as_deref()));
    // Only a site that an operator has asked for counts more.
    if theirs == mine || !criteria.sites.is_requested() {
        match (me.comes_last, answer.fitness.to_take_over().is_err()) {
            (true, false) => return Err(ElectionRefusal::LessFit(peer.clone())),
            (false, true) => return Ok(()),
            (true, true) | (false, false) => {}
        }
    }
    if theirs > mine {
        let site = answer.site.clone().unwrap_or_default();
        return Err(ElectionRefusal::OtherSite { peer: peer.clone(), site });
    }
    if theirs == mine && answer.failover_priority > me.failover_priority {
        return Err(ElectionRefusal::LowerPriority(peer.clone()));
    }
    let is_equal = theirs == mine && answer.failover_priority == me.failover_priority;
    if is_equal && let Some(bytes) = backlog::behind(me.replayed, answer.replayed) {
        return Err(ElectionRefusal::LessReplayed { peer: peer.clone(), bytes });
    }
    // Such a peer gives way to this member.
    let has_replayed_less = backlog::behind(answer.replayed, me.replayed).is_some();
    if is_equal && !has_replayed_less && criteria.updated_members.contains(peer) {
        return Err(ElectionRefusal::NotUpdated(peer.clone()));
    }
    Ok(())
}

/// Lets `me`, if it is outside `/sync`, give way to a member that is named, can lead, and is not about to stop.
pub fn check_last_resort(
    me: &MemberName,
    view: &ClusterView,
    criteria: &RaceCriteria,
    peer: &MemberName,
    probe: &Probe,
) -> Result<(), ElectionRefusal> {
    let gives_way = criteria.constraint.as_ref().is_some_and(|it| it.is_last_resort(me))
        && can_take_over(probe, Lsn(0), u64::MAX, criteria.cluster_timeline).is_ok()
        && view.member(peer).is_none_or(|member| member.data.fitness().to_confirm().is_ok());
    if gives_way { Err(ElectionRefusal::NotSynchronous(peer.clone())) } else { Ok(()) }
}

/// Returns the members that a rolling update has replaced, if it has yet to replace `me`. That is concluded if `me` has
/// the revision of the leader of `led`, which the update has stopped.
pub fn find_updated_members(
    me: &MemberName,
    led: &ClusterView,
    view: &ClusterView,
) -> Vec<MemberName> {
    let revision = |member: Option<&Member>| member?.data.revision.clone();
    let old = revision(led.leader_member());
    if old.is_none() || old != revision(view.member(me)) {
        return Vec::new();
    }
    let is_updated =
        |member: &&Member| member.data.revision.is_some() && member.data.revision != old;
    view.members.iter().filter(is_updated).map(|member| member.name.clone()).collect()
}

/// A running primary excludes every other member, even if it may never be promoted: its clients are writing. Patroni
/// ignores such a member.
fn check_in_recovery(peer: &MemberName, answer: &PeerStatus) -> Result<(), ElectionRefusal> {
    if answer.in_recovery { Ok(()) } else { Err(ElectionRefusal::PrimaryAlive(peer.clone())) }
}

/// Checks whether a member can take over from this one, according to its answer.
///
/// # Errors
/// Why not, for the operator.
pub fn can_take_over(
    probe: &Probe,
    my_lsn: Lsn,
    maximum_lag: u64,
    cluster_timeline: Option<Timeline>,
) -> Result<(), String> {
    match probe {
        Probe::Unreachable(why) => Err(format!("not reachable: {why}")),
        Probe::Stopped(PeerStatus { ineligible: Some(why), .. })
        | Probe::Answered(PeerStatus { ineligible: Some(why), .. }) => {
            Err(format!("it says: {why}"))
        }
        Probe::Stopped(_) => Err("not reachable: its PostgreSQL does not run".into()),
        Probe::Answered(answer) => {
            answer.fitness.to_lead().map_err(|reason| match reason {
                // Scripts of Patroni's users may look for these words.
                Unfit::Nofailover => "not allowed to promote".to_owned(),
                reason => format!("it {}", reason.describe()),
            })?;
            let lag = my_lsn.0.saturating_sub(answer.lsn.0);
            if lag > maximum_lag {
                return Err(format!("lags {lag} bytes"));
            }
            if answer.timeline < cluster_timeline {
                let [theirs, cluster] = [answer.timeline, cluster_timeline].map(Timeline::to_wire);
                return Err(format!("timeline {theirs} is behind {cluster}"));
            }
            Ok(())
        }
    }
}

/// The timeline that a candidate must have reached; `None`: any. In a standby cluster `/history`
/// dates from its time as a primary cluster, and does not count.
pub fn required_timeline(settings: &HaSettings, view: &ClusterView) -> Option<Timeline> {
    let is_checked = settings.check_timeline && settings.standby_cluster.is_none();
    view.history.cluster_timeline().filter(|_| is_checked)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(lsn: u64) -> PeerStatus {
        PeerStatus {
            in_recovery: true,
            lsn: Lsn(lsn),
            timeline: Some(Timeline(1)),
            failover_priority: 1,
            ..PeerStatus::default()
        }
    }

    fn me(lsn: u64) -> LocalCandidate {
        LocalCandidate {
            lsn: Lsn(lsn),
            replayed: None,
            timeline: Timeline(1),
            failover_priority: 1,
            site: None,
            comes_last: false,
        }
    }

    fn default_criteria() -> RaceCriteria {
        RaceCriteria {
            leader_lsn_and_lag: None,
            cluster_timeline: None,
            former_leader: Some("old".into()),
            constraint: None,
            do_votes_decide: false,
            sites: SitePreference::default(),
            updated_members: Vec::new(),
        }
    }

    #[test]
    fn fitness_decides_only_among_members_with_the_same_wal() {
        // The peer has the higher priority, and is in the site x.
        for (comes_last, is_peer_fit, lsn, request, wins) in [
            (false, false, 100, "{}", true),
            (false, false, 101, "{}", false),
            (false, false, 100, r#"{"leader":"old","site":"x"}"#, false),
            (true, true, 99, "{}", true),
            (true, false, 100, "{}", false),
        ] {
            let fitness = if is_peer_fit { Default::default() } else { Unfit::DiskSpace.into() };
            let site = Some("x".to_owned());
            let probe =
                Probe::Answered(PeerStatus { fitness, failover_priority: 2, site, ..answer(lsn) });
            let sites = SitePreference::of(
                &ClusterView::default(),
                Some(&hathi_dcs::Failover::parse(request)),
            );
            let criteria = RaceCriteria { do_votes_decide: true, sites, ..default_criteria() };
            let me = LocalCandidate { comes_last, ..me(100) };
            let checked = check_peer(&me, &criteria, &"p".into(), &probe);
            assert_eq!(checked.is_ok(), wins, "{me:?} {probe:?} {request}");
        }
    }

    #[test]
    fn lag_and_timeline_are_judged_alone() {
        let lag = |leader, limit| RaceCriteria {
            leader_lsn_and_lag: Some((Lsn(leader), limit)),
            ..default_criteria()
        };
        assert_eq!(check_self(&me(100), &lag(200, 100)), Ok(()));
        assert_eq!(
            check_self(&me(100), &lag(201, 100)),
            Err(ElectionRefusal::Lags { behind: 101 })
        );
        assert_eq!(check_self(&me(300), &lag(200, 0)), Ok(()));
        let timeline = RaceCriteria { cluster_timeline: Some(Timeline(2)), ..default_criteria() };
        assert!(matches!(check_self(&me(1), &timeline), Err(ElectionRefusal::OldTimeline { .. })));
    }

    /// Proves INV-14.
    #[test]
    fn answers_are_judged_one_by_one() {
        let peer = MemberName::from("p");
        let old = MemberName::from("old");
        let judge =
            |who: &MemberName, probe: Probe| check_peer(&me(100), &default_criteria(), who, &probe);
        let table: Vec<(&str, &MemberName, Probe, Result<(), ElectionRefusal>)> = vec![
            ("unreachable", &peer, Probe::Unreachable("x".into()), Ok(())),
            ("behind me", &peer, Probe::Answered(answer(99)), Ok(())),
            ("equal", &peer, Probe::Answered(answer(100)), Ok(())),
            (
                "ahead",
                &peer,
                Probe::Answered(answer(101)),
                Err(ElectionRefusal::Behind { peer: peer.clone(), lsn: Lsn(101) }),
            ),
            (
                "ahead but never promoted",
                &peer,
                Probe::Answered(PeerStatus { fitness: Unfit::Nofailover.into(), ..answer(101) }),
                Ok(()),
            ),
            (
                "primary",
                &peer,
                Probe::Answered(PeerStatus { in_recovery: false, ..answer(1) }),
                Err(ElectionRefusal::PrimaryAlive(peer.clone())),
            ),
            (
                "primary that may not be promoted",
                &peer,
                Probe::Answered(PeerStatus {
                    in_recovery: false,
                    fitness: Unfit::Nofailover.into(),
                    ..answer(1)
                }),
                Err(ElectionRefusal::PrimaryAlive(peer.clone())),
            ),
            (
                "equal with higher priority",
                &peer,
                Probe::Answered(PeerStatus { failover_priority: 2, ..answer(100) }),
                Err(ElectionRefusal::LowerPriority(peer.clone())),
            ),
            (
                "the former leader with higher priority",
                &old,
                Probe::Answered(PeerStatus { failover_priority: 2, ..answer(100) }),
                Ok(()),
            ),
        ];
        for (name, who, probe, expected) in table {
            assert_eq!(judge(who, probe), expected, "{name}");
        }
        let criteria = RaceCriteria { cluster_timeline: Some(Timeline(2)), ..default_criteria() };
        let me = LocalCandidate { timeline: Timeline(2), ..me(100) };
        let old = Probe::Answered(answer(101));
        assert_eq!(
            check_peer(&me, &criteria, &peer, &old),
            Ok(()),
            "ahead on a timeline that ended"
        );
    }

    /// Positions are compared on one timeline only: the lost WAL of a deposed primary may be longer than all that its
    /// successor has written.
    #[test]
    fn a_newer_timeline_beats_more_wal() {
        let peer = MemberName::from("p");
        let on = |timeline: u32, lsn: u64| PeerStatus {
            timeline: Timeline::from_wire(timeline),
            ..answer(lsn)
        };
        let (mine, theirs) = (Timeline(2), Timeline(3));
        let newer = ElectionRefusal::NewerTimeline { peer: peer.clone(), mine, theirs };
        let behind = ElectionRefusal::Behind { peer: peer.clone(), lsn: Lsn(900) };
        let table: Vec<(&str, PeerStatus, Result<(), ElectionRefusal>)> = vec![
            ("older and longer", on(1, 900), Ok(())),
            (
                "older and of higher priority",
                PeerStatus { failover_priority: 9, ..on(1, 100) },
                Ok(()),
            ),
            ("newer and shorter", on(3, 1), Err(newer.clone())),
            (
                "newer, and never promoted",
                PeerStatus { fitness: Unfit::Nofailover.into(), ..on(3, 1) },
                Err(newer),
            ),
            ("newer, but diverged", PeerStatus { is_diverged: true, ..on(3, 1) }, Ok(())),
            ("unknown and longer", on(0, 900), Err(behind.clone())),
            ("the same and longer", on(2, 900), Err(behind)),
            ("the same and shorter", on(2, 1), Ok(())),
        ];
        let me = LocalCandidate { timeline: Timeline(2), ..me(100) };
        for (name, answer, expected) in table {
            let probe = Probe::Answered(answer);
            assert_eq!(check_peer(&me, &default_criteria(), &peer, &probe), expected, "{name}");
        }
    }

    /// A member that lags too far to win excludes no other, whatever its timeline: an old data directory on a later
    /// timeline must not make the rest of the cluster wait. An operator's failover has no lag limit.
    #[test]
    fn an_ineligible_member_excludes_no_other() {
        let peer = MemberName::from("p");
        let me = LocalCandidate { timeline: Timeline(2), ..me(10_000) };
        let judge = |limit: Option<(Lsn, u64)>, lsn: u64| {
            let probe = Probe::Answered(PeerStatus { timeline: Some(Timeline(4)), ..answer(lsn) });
            let criteria = RaceCriteria { leader_lsn_and_lag: limit, ..default_criteria() };
            check_peer(&me, &criteria, &peer, &probe)
        };
        let newer = Err(ElectionRefusal::NewerTimeline {
            peer: peer.clone(),
            mine: Timeline(2),
            theirs: Timeline(4),
        });
        assert_eq!(judge(Some((Lsn(10_000), 1_000)), 8_999), Ok(()));
        assert_eq!(judge(Some((Lsn(10_000), 1_000)), 9_000), newer);
        assert_eq!(judge(None, 1), newer);
        let primary = PeerStatus { in_recovery: false, ..answer(1) };
        let criteria =
            RaceCriteria { leader_lsn_and_lag: Some((Lsn(10_000), 1_000)), ..default_criteria() };
        let alive = check_peer(&me, &criteria, &peer, &Probe::Answered(primary));
        assert_eq!(
            alive,
            Err(ElectionRefusal::PrimaryAlive(peer)),
            "a primary does, whatever it lacks"
        );
    }

    /// Of two members at one moment, one at most gives way.
    #[test]
    fn the_replay_decides_after_position_and_priority() {
        const END: u64 = 900 << 20;
        // The position, the backlog, the priority, and whether a rolling update has replaced the member.
        type Standby = (u64, u64, i64, bool);
        let gives_way = |mine: Standby, theirs: Standby| {
            let replayed = |it: Standby| Some(Lsn(it.0 - it.1));
            let me = LocalCandidate {
                replayed: replayed(mine),
                failover_priority: mine.2,
                ..me(mine.0)
            };
            let status = PeerStatus {
                replayed: replayed(theirs),
                failover_priority: theirs.2,
                ..answer(theirs.0)
            };
            let updated_members = Vec::from_iter(theirs.3.then(|| MemberName::from("p")));
            let criteria = RaceCriteria { updated_members, ..default_criteria() };
            check_peer(&me, &criteria, &"p".into(), &Probe::Answered(status)).is_err()
        };
        let (clean, much) = ((END, 0, 1, false), 50 << 20);
        for (what, other, expected) in [
            ("a backlog", (END, much, 1, false), (false, true)),
            ("a small one", (END, 1 << 20, 1, false), (false, false)),
            ("more WAL", (END + 1, much, 1, false), (true, false)),
            ("a higher priority", (END, much, 2, false), (true, false)),
            ("updated", (END, much, 1, true), (false, true)),
        ] {
            assert_eq!((gives_way(clean, other), gives_way(other, clean)), expected, "{what}");
        }
    }

    #[test]
    fn a_target_must_be_reachable_close_and_allowed() {
        let judge = |probe| can_take_over(&probe, Lsn(1000), 100, Some(Timeline(3))).is_ok();
        let good = PeerStatus { timeline: Some(Timeline(3)), ..answer(950) };
        assert!(judge(Probe::Answered(good.clone())));
        assert!(!judge(Probe::Unreachable("x".into())));
        assert!(!judge(Probe::Answered(PeerStatus { lsn: Lsn(899), ..good.clone() })));
        assert!(!judge(Probe::Answered(PeerStatus {
            timeline: Some(Timeline(2)),
            ..good.clone()
        })));
        assert!(!judge(Probe::Answered(PeerStatus {
            fitness: Unfit::Nofailover.into(),
            ..good.clone()
        })));
        assert!(!judge(Probe::Answered(PeerStatus { fitness: Unfit::Watchdog.into(), ..good })));
    }
}
