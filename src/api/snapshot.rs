//! The state that the API answers from: plain data, published by the agent.
//!
//! The agent publishes a new snapshot whenever a cycle, the lease keeper, the exit of the
//! postmaster or a reload changed something. Nothing in here is fetched, decided or waited for.
//! Between two snapshots only the clock moves, and every method that depends on the clock takes
//! `now`.

use crate::known_members::KnownMembers;
use crate::metrics::agent_metrics::AgentMetrics;
use crate::pausing_routers::PausingRouters;
use hathi_dcs::{
    ClusterView, Failsafe, Lsn, MemberName, Millis, Role, Timeline, Timing, boottime, is_on,
};
use hathi_ha::{CompletedHandover, DecisionLog, Heartbeats, PromiseGuard, find_completed};
use hathi_model::handover::AnnouncedHandover;
use hathi_model::observation::Observation;
use hathi_model::problem::Problem;
use hathi_model::settings::HaSettings;
use hathi_model::status::LoopStatus;
use hathi_rest::cluster::ClusterDocument;
use serde_json::{Map, Value};
use std::sync::Arc;

/// The synchronous mode that the active dynamic configuration asks for. (REST-088)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShownSyncMode {
    Off,
    Priority,
    Quorum,
}

/// Everything that the REST API may answer. Times are on the clock of [`hathi_dcs::boottime`]
/// unless the field documents another one.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub me: MemberName,
    pub scope: String,
    /// `postgres://host:port/database` of this member; empty until the settings are known.
    pub conn_url: String,

    /// `ttl`, `loop_wait` and `retry_timeout` in force.
    pub timing: Timing,
    /// The loop is paused. (REST-065)
    pub paused: bool,
    /// Bytes; the default of `/readiness`. (REST-067)
    pub maximum_lag_on_failover: u64,
    /// The loop runs with failsafe mode on. (REST-251)
    pub failsafe_mode: bool,
    pub synchronous: ShownSyncMode,
    pub standby_cluster: bool,
    pub site: Option<String>,
    /// Configured tags, already filtered. (REST-094)
    pub tags: Map<String, Value>,
    pub nofailover: bool,
    /// 1 when unset. (REST-361)
    pub failover_priority: i64,
    /// The dynamic configuration in force; shown only while there is no valid view.
    pub dynamic: Arc<Map<String, Value>>,

    /// The last view and when the DCS returned it; `None` since a read failed.
    pub view: Option<(Arc<ClusterView>, Millis)>,
    /// Start of the read that returned `view`. The result of an earlier read does not replace it.
    pub view_read_began_at: Millis,
    /// The `/failsafe` record of the last successful read; it outlives the view. (REST-250)
    pub failsafe: Option<Failsafe>,
    /// The members of the last successful read; they outlive the view, too.
    pub known_members: Arc<KnownMembers>,
    /// The longest `ttl` that was configured or in force since the start, in seconds. (REST-554)
    pub longest_ttl: u32,
    /// Seconds since the epoch, wall clock, of the last successful read of the DCS; 0 before the
    /// first. (REST-093)
    pub dcs_last_seen: i64,

    /// The last observation of PostgreSQL.
    pub postgres: Observation,
    /// Time at which that observation began, or a later event (the exit of the postmaster) was noticed.
    /// Observations that began before this moment are not shown any more.
    pub observed_at: Millis,
    /// End of the time for which this node may act as the leader; a value in the past counts as none.
    pub leader_until: Option<Millis>,
    /// A demotion is under way: no client should be sent here for writes. (REST-455)
    pub demoting: bool,
    /// Time at which the last stop of PostgreSQL began to disconnect its clients. (REST-455)
    pub stopping_at: Option<Millis>,
    /// Latest start of the next cycle. (REST-065)
    pub next_cycle: Millis,
    /// The running task, in Patroni's words.
    pub task: Option<&'static str>,
    /// End of the time for which failsafe mode lets this primary continue without the DCS. (REST-093)
    pub failsafe_until: Option<Millis>,
    /// The promises that this member gave to others; shared by all snapshots. (REST-251)
    pub promise_guard: Arc<PromiseGuard>,
    /// What this member answers to heartbeats; shared by all snapshots. (REST-570)
    pub heartbeats: Arc<Heartbeats>,
    /// The secrets and the tokens that the agent accepts; shared by all snapshots. (PKG-140)
    pub keyring: Arc<hathi_secret::Keyring>,
    /// This primary hears neither its standbys nor the DCS, and may have a successor. (HA-425)
    pub is_isolated: bool,
    /// The watchdog is required and does not work. (REST-100)
    pub watchdog_failed: bool,
    /// The timeline of this standby, if the cluster continued on a different timeline with the same
    /// number. (PG-147)
    pub abandoned_timeline: Option<Timeline>,
    /// Why the data here keep this member from leading. (HA-371)
    pub ineligible: Option<String>,
    /// The leader lacks WAL of this member, and is on no later timeline. (HA-382)
    pub is_diverged: bool,
    /// Another agent that uses the name of this member. (HA-441)
    pub namesake: Option<hathi_model::namesake::Namesake>,
    /// The last `POST /namesake`, and when it arrived; shared by all snapshots. (HA-444)
    pub namesake_notice: Arc<parking_lot::Mutex<Option<(Problem, Millis)>>>,
    /// What the HA loop has been waiting for too long. It becomes one of `problems`. (HA-385)
    pub overdue: Option<Problem>,
    /// The accepted request for a scheduled restart, as the status document shows it. (REST-099)
    pub scheduled_restart: Option<Value>,
    /// The users, by their keys below `postgresql.authentication`, whose configured password is not in force yet.
    /// (REST-480)
    pub awaited_passwords: Vec<&'static str>,
    /// The slots that belong to no member and are not declared. (REST-479)
    pub unknown_slots: Vec<String>,
    /// The configured values that are not in force here, because this PostgreSQL refuses them. (REST-477)
    pub refused_settings: Vec<String>,
    /// What needs an operator on this member. (REST-521)
    pub problems: Vec<Problem>,
    /// Identifies the `/config` whose effect the member record shows. (REST-522)
    pub config_hash: u32,
    /// The last view, however old it is; it outlives `view`. (REST-501)
    pub last_view: Option<Arc<ClusterView>>,
    /// The planned change of the leader that this member has announced. (REST-500)
    pub handover: Option<AnnouncedHandover>,
    /// The last planned change of the leader that ended while this agent ran. (REST-504)
    pub completed_handover: Option<Arc<CompletedHandover>>,
    /// The routers for which a switchover waits; shared by all snapshots. (REST-502)
    pub pausing_routers: Arc<PausingRouters>,
    /// The decisions of the last cycles with their reasons; shared by all snapshots. (REST-471)
    pub decision_log: Arc<DecisionLog>,
    /// The metrics of the agent; shared by all snapshots. (REST-469)
    pub agent_metrics: Arc<AgentMetrics>,
}

impl Snapshot {
    /// The snapshot before the first cycle: no view, and `postgres` as the agent knows it. The DCS
    /// counts as never read, so every leader check answers 503. The first cycle is due now.
    pub fn new(me: MemberName, scope: impl Into<String>, postgres: Observation) -> Self {
        Self {
            me,
            scope: scope.into(),
            conn_url: String::new(),
            timing: Timing::default(),
            paused: false,
            maximum_lag_on_failover: 1_048_576,
            failsafe_mode: false,
            synchronous: ShownSyncMode::Off,
            standby_cluster: false,
            site: None,
            tags: Map::new(),
            nofailover: false,
            failover_priority: 1,
            dynamic: Arc::new(Map::new()),
            view: None,
            view_read_began_at: Millis(0),
            failsafe: None,
            known_members: Arc::default(),
            longest_ttl: Timing::PATRONIS_SHORTEST_TTL,
            dcs_last_seen: 0,
            postgres,
            observed_at: Millis(0),
            leader_until: None,
            demoting: false,
            stopping_at: None,
            next_cycle: boottime(),
            task: None,
            failsafe_until: None,
            promise_guard: Arc::default(),
            heartbeats: Arc::default(),
            keyring: Arc::default(),
            is_isolated: false,
            watchdog_failed: false,
            abandoned_timeline: None,
            ineligible: None,
            is_diverged: false,
            namesake: None,
            namesake_notice: Arc::default(),
            overdue: None,
            scheduled_restart: None,
            awaited_passwords: Vec::new(),
            unknown_slots: Vec::new(),
            refused_settings: Vec::new(),
            problems: Vec::new(),
            config_hash: 0,
            last_view: None,
            handover: None,
            completed_handover: None,
            pausing_routers: Arc::default(),
            decision_log: Arc::default(),
            agent_metrics: Arc::default(),
        }
    }

    /// Takes over the settings in force and the dynamic document they were made from.
    pub fn set_settings(&mut self, settings: &HaSettings, dynamic: Map<String, Value>) {
        self.me = settings.me.clone();
        self.conn_url.clone_from(&settings.conn_url);
        self.timing = settings.timing;
        self.longest_ttl = self.longest_ttl.max(settings.timing.ttl);
        self.paused = settings.pause;
        self.maximum_lag_on_failover = settings.maximum_lag_on_failover;
        self.site.clone_from(&settings.site);
        self.tags = settings.tags.clone();
        self.nofailover = settings.nofailover;
        self.failover_priority = settings.failover_priority;
        self.set_dynamic(dynamic);
    }

    /// Takes over the settings that the API reads from the dynamic document itself.
    pub fn set_dynamic(&mut self, dynamic: Map<String, Value>) {
        // The store may have shortened the lease of this member, and not that of another.
        let ttl = dynamic.get("ttl").and_then(Value::as_u64).and_then(|ttl| ttl.try_into().ok());
        self.longest_ttl = self.longest_ttl.max(ttl.unwrap_or(0));
        self.failsafe_mode = is_on(dynamic.get("failsafe_mode"));
        self.standby_cluster =
            dynamic.get("standby_cluster").and_then(Value::as_object).is_some_and(|section| {
                ["host", "port", "restore_command"].iter().any(|key| is_on(section.get(*key)))
            });
        self.synchronous = match dynamic.get("synchronous_mode") {
            Some(Value::String(text)) if text.eq_ignore_ascii_case("quorum") => {
                ShownSyncMode::Quorum
            }
            other if is_on(other) => ShownSyncMode::Priority,
            _ => ShownSyncMode::Off,
        };
        self.dynamic = Arc::new(dynamic);
    }

    /// Takes over the status that a cycle published; its observation of PostgreSQL only if no newer
    /// one is known. (REST-452)
    pub fn set_loop_status(&mut self, status: &LoopStatus) {
        // After a failed read the cycle has the view of an earlier one.
        let read_at = status.view.as_ref().map_or(status.observed_at, |(_, at)| *at);
        self.set_view(status.view.clone(), read_at.min(status.observed_at));
        self.set_postgres(&status.postgres, status.observed_at);
        self.leader_until = status.leader_until;
        self.failsafe_until = status.failsafe_until;
        self.demoting = status.demoting;
        self.next_cycle = status.next_cycle;
        self.task = status.task;
        self.watchdog_failed = status.watchdog_failed;
        self.abandoned_timeline = status.abandoned_timeline;
        self.ineligible.clone_from(&status.ineligible);
        self.is_diverged = status.is_diverged;
        self.namesake.clone_from(&status.namesake);
        self.overdue.clone_from(&status.overdue);
        self.unknown_slots.clone_from(&status.unknown_slots);
        self.scheduled_restart = status.scheduled_restart.clone().map(without_start_time);
        // No member took over, and this one leads again.
        if self.leads_in_view() && !status.is_handing_over && !status.is_upgrading {
            self.handover = None;
        }
    }

    /// True if the last view shows this member as the leader.
    fn leads_in_view(&self) -> bool {
        self.last_view.as_ref().is_some_and(|view| view.leader_name() == Some(&self.me))
    }

    /// Takes over what a new view shows of planned changes of the leader. (REST-500, REST-504)
    fn update_handovers(&mut self, view: &ClusterView) {
        if view.leader_name().is_some_and(|leader| *leader != self.me) {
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

    /// Takes over a view whose read began at `read_began_at`, unless the known one is from a later read. (REST-475)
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
            self.postgres = observation.clone();
            self.observed_at = began_at;
        }
    }

    /// The view, as long as it is not older than the ttl.
    pub fn valid_view(&self, now: Millis) -> Option<&Arc<ClusterView>> {
        let (view, read_at) = self.view.as_ref()?;
        (now.since(*read_at) < self.timing.ttl_ms()).then_some(view)
    }

    /// True if this node may act as the leader at `now`.
    pub fn holds_lease(&self, now: Millis) -> bool {
        self.leader_until.is_some_and(|until| now < until)
    }

    /// True if the HA loop makes progress or is paused. PostgreSQL's health does not matter. (REST-065)
    pub fn is_loop_alive(&self, now: Millis) -> bool {
        let ttls = if self.postgres.role == Role::Primary && self.postgres.alive { 1 } else { 2 };
        self.paused || now < self.next_cycle.plus(self.timing.ttl_ms() * ttls)
    }

    /// Returns the document of `/cluster`. The configuration of the view counts here; without one, the active one.
    pub(crate) fn cluster_document(&self, view: &ClusterView) -> ClusterDocument {
        let config = view.config.as_ref().map_or(&*self.dynamic, |stored| &stored.value);
        let switchover = self.handover.clone().map(Into::into); // REST-500
        ClusterDocument { switchover, ..ClusterDocument::new(&self.scope, view, config) }
    }

    /// True while failsafe mode lets this primary continue without the DCS, or while this member
    /// has a recent promise to such a primary. (REST-093)
    pub fn failsafe_active(&self, now: Millis) -> bool {
        self.failsafe_until.is_some_and(|until| now < until)
            || self.promise_guard.is_active(now, self.timing.ttl_ms())
    }

    /// The dynamic configuration of the valid view, else the last one known.
    pub fn config(&self, now: Millis) -> &Map<String, Value> {
        self.valid_view(now)
            .and_then(|view| view.config.as_ref())
            .map_or(&*self.dynamic, |stored| &stored.value)
    }

    /// True if the configuration that an operator would be shown now pauses the cluster. (REST-091)
    pub fn shows_pause(&self, now: Millis) -> bool {
        is_on(self.config(now).get("pause"))
    }

    /// Returns the planned change of the leader that this member began, if it ended since `before` did. (REST-506)
    pub fn own_handover_since(
        &self,
        before: Option<&CompletedHandover>,
    ) -> Option<Arc<CompletedHandover>> {
        let handover = self.completed_handover.as_ref()?;
        let is_new = before.is_none_or(|before| before.id != handover.id);
        (is_new && handover.from.name == self.me).then(|| handover.clone())
    }

    /// Returns the next moment after `now` at which an answer may change although nothing is published: the lease ends,
    /// the view or the HA loop's last sign of life becomes too old. (REST-501)
    pub fn next_change(&self, now: Millis) -> Option<Millis> {
        let ttl = self.timing.ttl_ms();
        let lease = self.leader_until.map(|until| [until, until.plus(ttl + 1)]);
        let view = self.view.as_ref().map(|(_, read_at)| read_at.plus(ttl));
        let cycle = [self.next_cycle.plus(ttl), self.next_cycle.plus(2 * ttl)];
        let moments = lease.into_iter().flatten().chain(view).chain(cycle);
        moments.filter(|at| *at > now).min()
    }

    /// The newest known WAL position of the leader; zero when unknown. (REST-041)
    pub fn leader_lsn(&self, now: Millis) -> Lsn {
        let published = self.valid_view(now).map_or(Lsn(0), |view| view.status.optime);
        published.max(self.latest_end_lsn().unwrap_or_default())
    }

    /// The leader's WAL position as last reported to the local WAL receiver. (REST-041)
    pub fn latest_end_lsn(&self) -> Option<Lsn> {
        self.postgres.details.as_ref().and_then(|details| details.latest_end_lsn)
    }
}

/// Removes `postmaster_start_time`: the status document shows only the request. (REST-099)
fn without_start_time(mut restart: Value) -> Value {
    if let Value::Object(map) = &mut restart {
        map.shift_remove("postmaster_start_time");
    }
    restart
}
