//! The state that the API answers from: plain data, published by the agent.
//!
//! The agent publishes a new snapshot whenever a cycle, the lease keeper, the exit of the
//! postmaster or a reload changed something. Nothing in here is fetched, decided or waited for.
//! Between two snapshots only the clock moves, and every method that depends on the clock takes
//! `now`.

use crate::known_members::KnownMembers;
use crate::metrics::agent_metrics::AgentMetrics;
use crate::pausing_routers::PausingRouters;
use crate::requests::Requests;
use crate::routes::connections::ClientConnections;
use hathi_dcs::{
    CitusGroup, ClusterView, Failsafe, Fitness, Lsn, MemberName, Millis, Role, Timing, Unfit,
    boottime,
};
use hathi_ha::{
    CheckResults, CompletedHandover, DecisionLog, Heartbeats, PromiseGuard, find_completed,
};
use hathi_model::archive::ArchiveStatus;
use hathi_model::backup::BackupStatus;
use hathi_model::client_sessions::ConnectionUse;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::ha_settings::HaSettings;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::problem::Problem;
use hathi_model::status::LoopStatus;
use hathi_model::wraparound::CounterAge;
use hathi_rest::cluster::ClusterDocument;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Everything that the REST API may answer. Times are on the clock of [`hathi_dcs::boottime`]
/// unless the field documents another one.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The settings in force.
    pub settings: Arc<HaSettings>,
    /// The status that the HA loop published last. Its view, observation and lease may be outdated: other sources
    /// update those too, so read the fields below.
    pub status: Arc<LoopStatus>,

    /// The last view and when the DCS returned it; `None` since a read failed.
    pub view: Option<(Arc<ClusterView>, Millis)>,
    /// Start of the read that returned `view`. The result of an earlier read does not replace it.
    pub view_read_began_at: Millis,
    /// The `/failsafe` record of the last successful read; it outlives the view.
    pub failsafe: Option<Failsafe>,
    /// The members of the last successful read; they outlive the view, too.
    pub known_members: Arc<KnownMembers>,
    /// The group of this member; `None` without Citus.
    pub citus_group: Option<CitusGroup>,
    /// On the coordinator, the `api_url` of each member of each group, from the last successful read.
    pub citus_api_urls: Arc<BTreeSet<String>>,
    /// The longest `ttl` that was configured or in force since the start, in seconds.
    pub longest_ttl: u32,
    /// Seconds since the epoch, wall clock, of the last successful read of the DCS; 0 before the
    /// first.
    pub dcs_last_seen: i64,

    /// The last observation of PostgreSQL.
    pub postgres: Observation,
    /// Time at which that observation began, or a later event (the exit of the postmaster) was noticed.
    /// Observations that began before this moment are not shown any more.
    pub observed_at: Millis,
    /// While observations fail, the last one that did not.
    pub last_answer: Option<Arc<Observation>>,
    /// End of the time for which this node may act as the leader; a value in the past counts as none.
    pub leader_until: Option<Millis>,
    /// Time at which the last stop of PostgreSQL began to disconnect its clients.
    pub stopping_at: Option<Millis>,
    /// The promises that this member gave to others; shared by all snapshots.
    pub promise_guard: Arc<PromiseGuard>,
    /// What this member answers to heartbeats; shared by all snapshots.
    pub heartbeats: Arc<Heartbeats>,
    /// What the agent's checks have found; shared by all snapshots.
    pub check_results: Arc<CheckResults>,
    /// The secrets and the tokens that the agent accepts; shared by all snapshots.
    pub keyring: Arc<hathi_secret::Keyring>,
    /// This primary hears neither its standbys nor the DCS, and may have a successor.
    pub is_isolated: bool,
    /// The last `POST /namesake`, and when it arrived; shared by all snapshots.
    pub namesake_notice: Arc<parking_lot::Mutex<Option<(Problem, Millis)>>>,
    /// The users, by their keys below `postgresql.authentication`, whose configured password is not in force yet.
    pub awaited_passwords: Vec<&'static str>,
    /// The configured values that are not in force here, because this PostgreSQL refuses them.
    pub refused_settings: Vec<String>,
    /// What needs an operator on this member.
    pub problems: Vec<Problem>,
    /// A line for each thing that a rewind or a new copy has kept.
    pub kept_data: Vec<String>,
    /// Each setting that names a certificate, and the time at which that expires, in seconds since 1970.
    pub certificate_expiries: Vec<(String, u64)>,
    /// The cluster's backups; empty without the section `backup`.
    pub backup: BackupStatus,
    pub archive: ArchiveStatus,
    /// The distance of this primary from a wraparound; `None` on a standby.
    pub counter_ages: Option<[CounterAge; 2]>,
    /// `None` while PostgreSQL does not run.
    pub connection_use: Option<ConnectionUse>,
    /// Identifies the `/config` whose effect the member record shows.
    pub config_hash: u32,
    /// The last view, however old it is; it outlives `view`.
    pub last_view: Option<Arc<ClusterView>>,
    /// The planned change of the leader that this member has announced.
    pub handover: Option<AnnouncedHandover>,
    /// The last planned change of the leader that ended while this agent ran.
    pub completed_handover: Option<Arc<CompletedHandover>>,
    /// The routers for which a switchover waits; shared by all snapshots.
    pub pausing_routers: Arc<PausingRouters>,
    /// The connections to the floating address; shared by all snapshots.
    pub client_connections: Arc<ClientConnections>,
    /// The decisions of the last cycles with their reasons; shared by all snapshots.
    pub decision_log: Arc<DecisionLog>,
    /// Who has asked for a change; shared by all snapshots.
    pub requests: Arc<Requests>,
    /// The metrics of the agent; shared by all snapshots.
    pub agent_metrics: Arc<AgentMetrics>,
}

fn has_failed(observation: &Observation) -> bool {
    matches!(observation.server, ServerStatus::Unresponsive(_))
}

impl Snapshot {
    /// The snapshot before the first cycle: no view, and `postgres` as the agent knows it. The DCS
    /// counts as never read, so every leader check answers 503. The first cycle is due now.
    pub fn new(me: MemberName, scope: impl Into<String>, postgres: Observation) -> Self {
        Self {
            settings: Arc::new(HaSettings::new(me, scope.into())),
            status: Arc::new(LoopStatus::initial(postgres.clone(), boottime())),
            longest_ttl: Timing::PATRONIS_SHORTEST_TTL,
            postgres,
            ..Self::default()
        }
    }

    /// Returns what this member is fit for, without the reasons of its tags. The last observation and the problems may
    /// be newer than the last cycle.
    pub fn fitness(&self) -> Fitness {
        let has_stalled =
            self.status.fitness.has(Unfit::DiskTimeout) && self.postgres.disk_stalls_ms > 0;
        (self.status.fitness.without(Unfit::Sessions).without(Unfit::DiskTimeout))
            .with(has_stalled.then_some(Unfit::DiskTimeout))
            .with(self.postgres.admits_no_session().then_some(Unfit::Sessions))
            .with(self.problems.iter().filter_map(|problem| problem.unfit))
    }

    /// Takes over the settings in force.
    pub fn set_settings(&mut self, settings: Arc<HaSettings>) {
        // The store may have shortened the lease of this member, and not that of another.
        let ttl = settings.timing.ttl.max(settings.requested_timing.ttl);
        self.longest_ttl = self.longest_ttl.max(ttl);
        self.settings = settings;
    }

    /// Takes over the status that a cycle published; its observation of PostgreSQL only if no newer
    /// one is known.
    pub fn set_loop_status(&mut self, status: Arc<LoopStatus>) {
        // After a failed read the cycle has the view of an earlier one.
        let read_at = status.view.as_ref().map_or(status.observed_at, |(_, at)| *at);
        self.set_view(status.view.clone(), read_at.min(status.observed_at));
        self.set_postgres(&status.postgres, status.observed_at);
        self.leader_until = status.leader_until;
        // No member took over, and this one leads again.
        if self.leads_in_view() && !status.is_handing_over && !status.is_upgrading {
            self.handover = None;
        }
        self.status = status;
    }

    /// True if the last view shows this member as the leader.
    fn leads_in_view(&self) -> bool {
        self.last_view.as_ref().is_some_and(|view| view.leader_name() == Some(&self.settings.me))
    }

    /// Takes over what a new view shows of planned changes of the leader.
    fn update_handovers(&mut self, view: &ClusterView) {
        if view.leader_name().is_some_and(|leader| *leader != self.settings.me) {
            self.handover = None;
        }
        // What the first view shows ended before this agent ran.
        let Some(before) = &self.last_view else { return };
        let known_ids = find_completed(before).into_iter().map(|handover| handover.id);
        let known_ids: Vec<_> = known_ids
            .chain(self.completed_handover.iter().map(|handover| handover.id.clone()))
            .collect();
        if let Some(handover) =
            find_completed(view).filter(|handover| !known_ids.contains(&handover.id))
        {
            self.completed_handover = Some(Arc::new(handover));
        }
    }

    /// Takes over a view whose read began at `read_began_at`, unless the known one is from a later read.
    pub fn set_view(&mut self, view: Option<(Arc<ClusterView>, Millis)>, read_began_at: Millis) {
        if read_began_at < self.view_read_began_at {
            return;
        }
        if let Some((view, _)) = &view {
            self.failsafe = view.failsafe.clone();
            self.known_members = Arc::new(self.known_members.updated(view));
            self.update_handovers(view);
            self.last_view = Some(view.clone());
        }
        self.view = view;
        self.view_read_began_at = read_began_at;
    }

    /// Takes over an observation that began at `began_at`, unless a newer one is known.
    pub fn set_postgres(&mut self, observation: &Observation, began_at: Millis) {
        if self.observed_at <= began_at {
            let before = std::mem::replace(&mut self.postgres, observation.clone());
            self.observed_at = began_at;
            if !has_failed(observation) {
                self.last_answer = None;
            } else if !has_failed(&before) {
                self.last_answer = Some(Arc::new(before));
            }
        }
    }

    /// Returns the observation by which the health checks judge. One on request has little time, because an election
    /// waits for it. If it fails, the server may only be busy, and a 503 would close the sessions of its clients. So
    /// the last answer counts, until the HA loop gets none either, or the server admits no session.
    pub fn health_observation(&self) -> &Observation {
        let newest = &self.postgres;
        let may_be_busy = !has_failed(&self.status.postgres) && !newest.admits_no_session();
        let is_unchanged = |answer: &&Observation| {
            (answer.state_since, answer.is_primary) == (newest.state_since, newest.is_primary)
        };
        self.last_answer.as_deref().filter(|_| may_be_busy).filter(is_unchanged).unwrap_or(newest)
    }

    /// The view, as long as it is not older than the ttl.
    pub fn valid_view(&self, now: Millis) -> Option<&Arc<ClusterView>> {
        let (view, read_at) = self.view.as_ref()?;
        (now.since(*read_at) < self.settings.timing.ttl_ms()).then_some(view)
    }

    /// True if this node may act as the leader at `now`.
    pub fn holds_lease(&self, now: Millis) -> bool {
        self.leader_until.is_some_and(|until| now < until)
    }

    /// True if the HA loop makes progress or is paused. PostgreSQL's health does not matter.
    pub fn is_loop_alive(&self, now: Millis) -> bool {
        let ttls = if self.postgres.role == Role::Primary && self.postgres.alive { 1 } else { 2 };
        self.settings.pause
            || now < self.status.next_cycle.plus(self.settings.timing.ttl_ms() * ttls)
    }

    /// Returns the document of `/cluster`. The configuration of the view counts here; without one, the active one.
    pub(crate) fn cluster_document(&self, view: &ClusterView) -> ClusterDocument {
        let switchover = self.handover.clone().map(Into::into);
        let stored = view.config.as_ref().map(|_| ClusterSettings::stored(view));
        let settings = stored.as_deref().unwrap_or(&self.settings.cluster);
        ClusterDocument { switchover, ..ClusterDocument::new(&self.settings.scope, view, settings) }
    }

    /// True while failsafe mode lets this primary continue without the DCS, or while this member
    /// has a recent promise to such a primary.
    pub fn failsafe_active(&self, now: Millis) -> bool {
        self.status.failsafe_until.is_some_and(|until| now < until)
            || self.promise_guard.is_active(now, self.settings.timing.ttl_ms())
    }

    /// True if the cluster is paused: by the configuration of the valid view, else by the one in force.
    pub fn shows_pause(&self, now: Millis) -> bool {
        let stored = self.valid_view(now).filter(|view| view.config.is_some());
        stored.map_or(self.settings.pause, |view| ClusterSettings::stored(view).pause)
    }

    /// True in a pause without the DCS. A primary is not demoted then, and needs no lease.
    pub fn is_paused_without_view(&self, now: Millis) -> bool {
        self.valid_view(now).is_none() && self.shows_pause(now)
    }

    /// Returns the planned change of the leader that this member began, if it ended since `before` did.
    pub fn own_handover_since(
        &self,
        before: Option<&CompletedHandover>,
    ) -> Option<Arc<CompletedHandover>> {
        let handover = self.completed_handover.as_ref()?;
        let is_new = before.is_none_or(|before| before.id != handover.id);
        (is_new && handover.from.name == self.settings.me).then(|| handover.clone())
    }

    /// Returns the next moment after `now` at which an answer may change although nothing is published: the lease ends,
    /// the view or the HA loop's last sign of life becomes too old.
    pub fn next_change(&self, now: Millis) -> Option<Millis> {
        let ttl = self.settings.timing.ttl_ms();
        let lease = self.leader_until.map(|until| [until, until.plus(ttl + 1)]);
        let view = self.view.as_ref().map(|(_, read_at)| read_at.plus(ttl));
        let cycle = [self.status.next_cycle.plus(ttl), self.status.next_cycle.plus(2 * ttl)];
        let moments = lease.into_iter().flatten().chain(view).chain(cycle);
        moments.filter(|at| *at > now).min()
    }

    /// The newest known WAL position of the leader; zero when unknown.
    pub fn leader_lsn(&self, now: Millis) -> Lsn {
        let published = self.valid_view(now).map_or(Lsn(0), |view| view.status.optime);
        published.max(self.latest_end_lsn().unwrap_or_default())
    }

    /// The leader's WAL position as last reported to the local WAL receiver.
    pub fn latest_end_lsn(&self) -> Option<Lsn> {
        self.health_observation().details.as_ref().and_then(|details| details.latest_end_lsn)
    }
}
