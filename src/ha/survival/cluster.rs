//! The cluster as its records show it, and the forecast for one loss.

use crate::rules::eligibility::RaceCriteria;
use crate::rules::sites::{StandbyPlace, place_standby};
use crate::rules::sync::{self, is_same_name};
use crate::rules::unmanaged_primary;
use crate::survival::election;
use crate::survival::outcome::{Cause, Forecast};
use hathi_dcs::{
    ClusterView, Fitness, Lsn, Member, MemberData, MemberName, Role, State, Timeline, Unfit, Voters,
};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::check_armed;
use hathi_model::ha_settings::HaSettings;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::settings::{CrossSiteMode, FastFailoverMode, RemotePrimary, SynchronousMode};
use std::collections::BTreeSet;

/// Bytes by which a standby that streams may exceed `maximum_lag_on_failover` and still count as level. The position of
/// its slot is as old as the leader's, so the first margin only has to cover a burst of WAL. Its own record may be a
/// `loop_wait` older.
const SLOT_MARGIN: u64 = 16 << 20;
const RECORD_MARGIN: u64 = 256 << 20;

/// A member whose PostgreSQL runs as a standby. No other member is counted on, because its record has no position.
pub struct Standby<'a> {
    pub name: &'a MemberName,
    pub data: &'a MemberData,
    /// The answer that it would give in an election, and below the same as the rules take it.
    pub status: PeerStatus,
    pub probe: Probe,
    /// `/failsafe` keeps it out of elections.
    pub is_outside_map: bool,
    /// `/sync` names it, or binds no election.
    pub is_named: bool,
    /// It would stream from a leader.
    follows: bool,
}

impl Standby<'_> {
    /// True if this standby would get an answer from the other one.
    pub fn reaches(&self, other: &Standby<'_>) -> bool {
        !self.data.unreachable_members.contains(other.name)
    }
}

/// A voter of the store, embedded or not.
pub struct Voter<'a> {
    pub machine: &'a str,
    is_down: bool,
}

/// Returns the voters of the store; none if an external one does not tell them.
pub fn store_voters(view: &ClusterView) -> Vec<Voter<'_>> {
    let Some(store) = &view.store else {
        let voters = view.leader_member().into_iter().flat_map(|it| &it.data.store_voters);
        return voters
            .map(|it| Voter { machine: it.machine.as_str(), is_down: it.is_down })
            .collect();
    };
    let voters = store.servers.iter().filter(|server| server.is_voter);
    voters.map(|it| Voter { machine: &it.name, is_down: it.gone_since.is_some() }).collect()
}

/// What all forecasts for one view have in common.
pub struct Cluster<'a> {
    pub view: &'a ClusterView,
    /// The owner of the leader lock, unless it is known to be down.
    pub leader: Option<&'a Member>,
    /// Sorted by name.
    pub standbys: Vec<Standby<'a>>,
    /// With the limit of the lag, even if the votes decide.
    pub criteria: RaceCriteria,
    /// The position of the standbys of which any one may be ahead of the others.
    pub level: Lsn,
    settings: HaSettings,
    /// The members of the embedded store that do not answer or are removed, and those that their upstream has lost.
    gone: Vec<&'a str>,
    voters: Vec<Voter<'a>>,
}

/// All that the rules know of a machine. The losses of two machines with equal traits have the same effect.
#[derive(PartialEq)]
struct Traits<'a> {
    /// Set if a record refers to the machine by its name, as that of the leader does.
    name: Option<MemberName>,
    store_votes: usize,
    is_in_failsafe: bool,
    is_named_in_sync: bool,
    standby: Option<StandbyTraits<'a>>,
}

#[derive(PartialEq)]
struct StandbyTraits<'a> {
    position: (Option<Timeline>, Lsn),
    fitness: Fitness,
    can_vote: bool,
    follows: bool,
    holds_replay: bool,
    replicatefrom: Option<MemberName>,
    unreachable_members: &'a [MemberName],
    /// Set only if the site decides whether commits are confirmed.
    site: Option<&'a str>,
}

impl<'a> Cluster<'a> {
    pub fn of(view: &'a ClusterView) -> Self {
        let settings = stored_settings(view);
        let mut gone = view.store.as_ref().map(|store| store.gone_names()).unwrap_or_default();
        let removed = view.store.iter().flat_map(|store| &store.removed);
        let silent = view.members.iter().map(|it| &it.name).filter(|name| view.is_silent(name));
        gone.extend(removed.chain(silent).map(MemberName::as_str));
        let is_there = |member: &&Member| !gone.contains(&member.name.as_str());
        let leader = view.leader_member().filter(is_there).filter(|it| !is_down(it.data.state));
        let criteria = RaceCriteria::of(&settings, view);
        let running: Vec<&Member> = view
            .members
            .iter()
            .filter(is_there)
            .filter(|member| leader.is_none_or(|leader| leader.name != member.name))
            .filter(|member| member.data.state == Some(State::Running))
            .filter(|member| matches!(member.data.role, Some(Role::Replica | Role::StandbyLeader)))
            .collect();
        // A leader goes on writing, so a standby that does not stream falls behind those that do.
        let furthest =
            running.iter().filter_map(|it| it.data.lsn()).fold(view.status.optime, Lsn::max);
        let level = Lsn(furthest.0.saturating_add(u64::from(leader.is_some())));
        let as_standby = |member: &'a Member| {
            let (name, data) = (&member.name, &member.data);
            let is_streaming = data.is_streaming();
            let lsn = if is_streaming {
                lagging_position(&settings, view, member).unwrap_or(level)
            } else {
                data.lsn()?
            };
            let fitness = data.fitness();
            let fails_gate =
                fitness.has(Unfit::Ineligible).then(|| Unfit::Ineligible.describe().to_owned());
            let status = PeerStatus {
                in_recovery: true,
                lsn,
                timeline: data.timeline,
                fitness,
                failover_priority: data.failover_priority(),
                site: data.site.clone(),
                // The record does not tell WAL that is missing from WAL that has diverged.
                ineligible: data.waits_for.clone().or(fails_gate),
                is_diverged: data.waits_for.is_some(),
                ..PeerStatus::default()
            };
            Some(Standby {
                name,
                data,
                probe: Probe::Answered(status.clone()),
                status,
                is_outside_map: settings.failsafe_mode
                    && view.failsafe.as_ref().is_some_and(|map| map.excludes(name)),
                is_named: criteria.constraint.as_ref().is_none_or(|it| it.record.names(name)),
                follows: (is_streaming || leader.is_none())
                    && data.waits_for.is_none()
                    && !data.tag_is_truthy("nostream"),
            })
        };
        let standbys = running.into_iter().filter_map(as_standby).collect();
        let voters = store_voters(view);
        Self { view, leader, standbys, criteria, level, settings, gone, voters }
    }

    /// Returns the cluster for the loss of servers whose machines go on voting in the store.
    pub fn with_whole_store(self) -> Self {
        Self { voters: Vec::new(), ..self }
    }

    pub fn is_standby_cluster(&self) -> bool {
        self.settings.standby_cluster.is_some()
    }

    /// Returns the number of the store's voters that answer on this machine.
    fn store_votes(&self, name: &MemberName) -> usize {
        self.voters.iter().filter(|it| !it.is_down && it.machine == name.as_str()).count()
    }

    pub fn is_gone(&self, name: &MemberName) -> bool {
        self.gone.contains(&name.as_str())
    }

    pub fn survivors(&self, lost: &[MemberName]) -> Vec<&Standby<'a>> {
        self.standbys.iter().filter(|standby| !lost.contains(standby.name)).collect()
    }

    /// Returns what follows from this loss.
    pub fn forecast(&self, lost: &[MemberName]) -> Forecast {
        let outcome = match self.leader.filter(|leader| !lost.contains(&leader.name)) {
            Some(leader) => self.keep_leader(leader, lost),
            None => self.fail_over(lost),
        };
        outcome.unwrap_or_else(Forecast::Outage)
    }

    fn keep_leader(&self, leader: &Member, lost: &[MemberName]) -> Result<Forecast, Cause> {
        let survivors = self.survivors(lost);
        let is_missing = |voter: &MemberName| {
            !survivors.iter().any(|it| it.follows && is_same_name(it.name, voter))
        };
        let constraint = self.criteria.constraint.as_ref();
        let commits_wait = self.view.status.may_commits_wait()
            && !self.is_standby_cluster()
            && constraint.is_some_and(|it| it.record.is_blocking_set(is_missing));
        // A leader gives up a standby only after it has written `/sync`.
        let needs_no_store = self.settings.pause || self.is_accepted_by_all(leader, lost);
        if commits_wait || !needs_no_store {
            self.check_majority(lost)?;
        }
        leader
            .data
            .fitness()
            .to_serve()
            .map_err(|why| Cause::UnfitLeader(leader.name.clone(), why))?;
        self.check_commits(&leader.name, &leader.data, &survivors)?;
        Ok(Forecast::LeaderStays { leader: leader.name.clone(), commits_wait })
    }

    fn fail_over(&self, lost: &[MemberName]) -> Result<Forecast, Cause> {
        if lost.is_empty()
            && let Some(primary) = unmanaged_primary::find(self.view)
        {
            return Err(Cause::UnmanagedPrimary(primary));
        }
        let survivors = self.survivors(lost);
        if survivors.is_empty() {
            return Err(Cause::NoCandidate(Vec::new()));
        }
        self.check_election_is_held(lost)?;
        // The standbys have the same transaction IDs.
        if let Some(leader) = self.leader.filter(|it| it.data.fitness().has(Unfit::Wraparound)) {
            return Err(Cause::UnfitLeader(leader.name.clone(), Unfit::Wraparound));
        }
        let candidates = election::find_candidates(self, &survivors)?;
        for candidate in &candidates {
            let unfit = |why| Cause::UnfitCandidate(candidate.name.clone(), why);
            candidate.status.fitness.to_take_over().map_err(unfit)?;
            self.check_commits(candidate.name, candidate.data, &survivors)?;
        }
        let at_once = self.leader.is_some()
            && self.settings.fast_failover == FastFailoverMode::On
            && check_armed(self.view).is_ok()
            && survivors.iter().all(|one| survivors.iter().all(|other| one.reaches(other)));
        Ok(Forecast::Failover {
            candidates: candidates.iter().map(|it| it.name.clone()).collect(),
            // A standby cluster confirms no commits.
            may_lose_commits: !self.criteria.do_votes_decide && !self.is_standby_cluster(),
            at_once,
        })
    }

    /// Checks what any automatic election needs.
    pub fn check_election_is_held(&self, lost: &[MemberName]) -> Result<(), Cause> {
        if self.settings.pause || self.settings.pause_is_unclear {
            return Err(Cause::Paused);
        }
        self.check_majority(lost)
    }

    /// A store whose voters are unknown is taken to keep its majority.
    fn check_majority(&self, lost: &[MemberName]) -> Result<(), Cause> {
        let voters = Voters::count(self.voters.iter().map(|voter| {
            !voter.is_down && !lost.iter().any(|name| name.as_str() == voter.machine)
        }));
        if voters.total == 0 || voters.failures_survived().is_some() {
            return self.check_store_links(lost);
        }
        let gone = self.voters.iter().filter(|voter| voter.is_down);
        let gone = gone.map(|voter| MemberName::from(voter.machine)).collect();
        Err(Cause::NoMajority { voters, gone, is_external: self.view.store.is_none() })
    }

    /// Checks that one of the voters that are left reaches a majority, directly or through one other.
    fn check_store_links(&self, lost: &[MemberName]) -> Result<(), Cause> {
        let members = self.view.members.iter();
        let closed =
            members.flat_map(|it| it.data.closed_ports.store.iter().map(|to| [&it.name, to]));
        let closed = Vec::from_iter(closed.filter(|ends| ends.iter().all(|it| !lost.contains(it))));
        // The store works now, or else there would be no view.
        let Some(first) = closed.first().filter(|_| !lost.is_empty()) else { return Ok(()) };
        let left =
            self.voters.iter().filter(|it| !it.is_down).map(|it| MemberName::from(it.machine));
        let left = Vec::from_iter(left.filter(|name| !lost.contains(name)));
        let is_open = |a, b| !closed.contains(&[a, b]) && !closed.contains(&[b, a]);
        let reaches = |a, b| left.iter().any(|relay| is_open(a, relay) && is_open(relay, b));
        let has_majority =
            |a| 2 * left.iter().filter(|&b| reaches(a, b)).count() > self.voters.len();
        if left.iter().any(has_majority) {
            Ok(())
        } else {
            Err(Cause::ClosedStorePort(first.map(Clone::clone)))
        }
    }

    /// True if failsafe mode lets the leader go on without the DCS.
    fn is_accepted_by_all(&self, leader: &Member, lost: &[MemberName]) -> bool {
        let answers = |name: MemberName| {
            self.view.member(&name).is_some()
                && !self.is_gone(&name)
                && !lost.contains(&name)
                && !leader.data.unreachable_members.contains(&name)
        };
        self.settings.failsafe_mode
            && self.view.failsafe.as_ref().is_some_and(|map| {
                map.0.contains_key(leader.name.as_str())
                    && map.0.keys().all(|name| answers(name.as_str().into()))
            })
    }

    fn is_strict(&self) -> bool {
        sync::is_requested(&self.settings) && self.settings.synchronous.strict
    }

    /// Checks that a standby would confirm the commits that need one, with this member as the leader.
    fn check_commits(
        &self,
        primary: &MemberName,
        data: &MemberData,
        survivors: &[&Standby<'_>],
    ) -> Result<(), Cause> {
        let others = || survivors.iter().filter(|it| it.follows && it.name != primary);
        let can_be_chosen = |standby: &Standby<'_>| {
            let mode = self.settings.synchronous.cross_site;
            let place = place_standby(mode, data.site.as_deref(), standby.data.site.as_deref());
            let upstream = standby.data.replicatefrom().filter(|from| from != standby.name);
            let cascades = upstream.is_some_and(|from| others().any(|it| *it.name == from));
            // A replay that is held ends no stream, and begins none. Nor does a closed port.
            let connects = !holds_replay(standby.data)
                && !standby.data.closed_ports.postgres.contains(primary)
                || self.leader.is_some_and(|it| it.name == *primary);
            place != StandbyPlace::Excluded
                && standby.data.fitness().to_confirm().is_ok()
                && !cascades
                && connects
        };
        // `/status` says nothing about the values that a successor would have.
        let may_wait = self.view.status.may_commits_wait()
            || self.leader.is_none_or(|leader| leader.name != *primary);
        if self.is_strict() && may_wait && !others().any(|standby| can_be_chosen(standby)) {
            return Err(Cause::NoSynchronousStandby(primary.clone()));
        }
        Ok(())
    }

    /// Groups the machines that no rule tells apart, with the leader first and those of an external store last. Those
    /// that are gone are left out, unless a voter of the store still runs there.
    pub fn group(&self, mut machines: Vec<MemberName>) -> Vec<Vec<MemberName>> {
        let leader = self.leader.map(|leader| &leader.name);
        machines.retain(|name| !self.is_gone(name) || self.store_votes(name) > 0);
        let nodes = nodes(self.view);
        machines.sort_by_key(|name| (Some(name) != leader, !nodes.contains(name)));
        let mut referred_to: BTreeSet<MemberName> = leader.into_iter().cloned().collect();
        referred_to.extend(self.criteria.former_leader.clone());
        for member in &self.view.members {
            referred_to.extend(member.data.unreachable_members.iter().cloned());
            let closed = &member.data.closed_ports;
            for other in closed.postgres.iter().chain(&closed.store) {
                referred_to.extend([&member.name, other].map(Clone::clone));
            }
            referred_to.extend(member.data.replicatefrom());
        }
        let mut groups: Vec<(Traits<'a>, Vec<MemberName>)> = Vec::new();
        for name in machines {
            let traits = self.traits(&name, &referred_to);
            match groups.iter().position(|(known, _)| *known == traits) {
                Some(index) => groups[index].1.push(name),
                None => groups.push((traits, vec![name])),
            }
        }
        groups.into_iter().map(|(_, names)| names).collect()
    }

    fn traits(&self, name: &MemberName, referred_to: &BTreeSet<MemberName>) -> Traits<'a> {
        let view = self.view;
        let do_sites_count =
            self.is_strict() && self.settings.synchronous.cross_site != CrossSiteMode::Any;
        let standby = self.standbys.iter().find(|standby| standby.name == name).map(|standby| {
            let data: &'a MemberData = standby.data;
            StandbyTraits {
                position: (standby.status.timeline, standby.status.lsn),
                fitness: standby.status.fitness,
                can_vote: standby.status.ineligible.is_none(),
                follows: standby.follows,
                holds_replay: holds_replay(data),
                replicatefrom: data.replicatefrom(),
                unreachable_members: &data.unreachable_members,
                site: data.site.as_deref().filter(|_| do_sites_count),
            }
        });
        let constraint = self.criteria.constraint.as_ref();
        Traits {
            name: referred_to.get(name).cloned(),
            store_votes: self.store_votes(name),
            is_in_failsafe: view.failsafe.as_ref().is_some_and(|map| !map.excludes(name)),
            is_named_in_sync: constraint.is_some_and(|it| it.record.names(name)),
            standby,
        }
    }
}

/// True if the replay of this standby is paused or delayed.
fn holds_replay(data: &MemberData) -> bool {
    data.replay_paused || data.replay_delayed
}

/// Returns the members with a record, and the members of the embedded store.
pub fn nodes(view: &ClusterView) -> BTreeSet<MemberName> {
    let servers = view.store.iter().flat_map(|store| &store.servers);
    let mut names: BTreeSet<MemberName> = servers.map(|it| it.name.as_str().into()).collect();
    names.extend(view.members.iter().map(|member| member.name.clone()));
    names
}

/// Returns the settings of a member that has applied `/config`, as far as the rules of an election read them.
pub fn stored_settings(view: &ClusterView) -> HaSettings {
    let mut settings = HaSettings::new(MemberName::from(""), String::new());
    settings.cluster = ClusterSettings::clone(&ClusterSettings::stored(view));
    settings.standby_cluster =
        settings.cluster.standby_cluster.as_ref().map(|_| RemotePrimary { conn_url: None });
    // The members go by their copies then, and only `/sync` shows whether the cluster is synchronous.
    if view.config.is_none() {
        settings.cluster.synchronous.mode = SynchronousMode::Priority;
    }
    settings
}

/// True if a leader in this state is neither running nor in the middle of a start, a restart or a handover.
fn is_down(state: Option<State>) -> bool {
    match state.unwrap_or(State::Stopped) {
        State::Stopped
        | State::Crashed
        | State::StartFailed
        | State::RestartFailed
        | State::StopFailed
        | State::InitdbFailed
        | State::CustomBootstrapFailed => true,
        State::Running
        | State::Starting
        | State::Restarting
        | State::Stopping
        | State::Initdb
        | State::CustomBootstrap
        | State::BootstrapStarting
        | State::CreatingReplica => false,
    }
}

/// Returns the position of a standby that streams, if it is further behind than the age of the records explains.
fn lagging_position(settings: &HaSettings, view: &ClusterView, member: &Member) -> Option<Lsn> {
    // The leader moves the slot of a cascading standby by that standby's record.
    let slot = view.status.slots.get(&member.name.slot_name()).copied();
    let slot = slot.filter(|_| member.data.replicatefrom().is_none());
    let margin = if slot.is_some() { SLOT_MARGIN } else { RECORD_MARGIN };
    let position = slot.max(member.data.lsn())?;
    let behind = view.status.optime.0.saturating_sub(position.0);
    (behind > settings.maximum_lag_on_failover.saturating_add(margin)).then_some(position)
}
