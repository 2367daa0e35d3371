//! Ports that answer what a test defines, and record the calls.

use crate::lease::Lease;
use crate::loop_state::rewind::RewindState;
use crate::loop_state::{LoopState, RunningTask};
use crate::promise::PromiseGuard;
use crate::recording::{recorded_cycle, replay};
use crate::switchover::handover_progress::HandoverProgress;
use crate::task;
use crate::task::context::TaskContext;
use crate::tests::effect::{Effect, Effects, Pattern, Selector, leak, leak_all};
use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use hathi_dcs::*;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::command::{CommandReply, MemberCommand};
use hathi_model::decision::Recording;
use hathi_model::delta_copy::{DeltaRefusal, DeltaRequest};
use hathi_model::effects::{
    AbandonedReceivers, CloneMethod, PgError, StartMode, StartOutcome, StopMode, StopProgress,
    StopRequest,
};
use hathi_model::ha_settings::HaSettings;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_model::observation::{
    ControlData, ControlState, DataDirContent, Observation, ReplicationStatus, ServerStatus,
    StandbyStatus,
};
use hathi_model::peers::{FailsafeReply, FailsafeRequest, PeerStatus, Probe, Promise};
use hathi_model::ports::*;
use hathi_model::restore::{RestoreCheck, RestoreTarget};
use hathi_model::rule::Rule;
use hathi_model::slots::{SlotFiles, SlotPlan, UnprovenSlots};
use hathi_model::status::LoopStatus;
use hathi_model::task::{RestoreWork, Task, TaskOutcome};
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd, Upstream};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The name of the member whose cycles are tested.
pub const ME: &str = "a";
/// Time of the wall clock, in milliseconds since the epoch.
pub const WALL: i64 = 1_800_000_000_000;

pub type WorldChange = fn(&mut TestWorld);

/// Answers of all ports. Every test changes the few that it is about.
pub struct TestWorld {
    pub now: Millis,
    pub view: ClusterView,
    pub pg: Observation,
    pub settings: HaSettings,
    pub dynamic: Map<String, Value>,
    pub probes: BTreeMap<&'static str, PeerStatus>,
    /// Members that never answer.
    pub silent: Vec<&'static str>,
    pub heartbeats: BTreeMap<&'static str, Heartbeat>,
    pub detach: Result<(), PgError>,
    /// Answers to POST /failsafe by member. The others do not answer.
    pub failsafe_replies: BTreeMap<&'static str, FailsafeReply>,
    /// Milliseconds until these answers arrive.
    pub failsafe_replies_take: u64,
    pub promise_guard: Arc<PromiseGuard>,
    pub load: Result<(), DcsError>,
    pub acquire: Result<(), DcsError>,
    pub renew: Result<(), DcsError>,
    pub initialize: Result<(), DcsError>,
    pub control: Option<ControlData>,
    pub follow: FollowChange,
    pub local_end: Option<LocalEnd>,
    pub source: Result<SourceHistory, PgError>,
    /// Answer of the remote member of a standby cluster, if it differs from `source`.
    pub remote: Option<Result<SourceHistory, PgError>>,
    /// The history file of the next timeline exists in pg_wal.
    pub next_history: bool,
    pub archives: bool,
    pub is_archiver_failing: bool,
    pub has_run_before_stop: bool,
    pub waits_for: Option<String>,
    /// What another writer puts into the key `operation` just before this member's next write of it.
    pub operation_of_another: Option<Stored<Map<String, Value>>>,
    /// The position with which the leader lock was released.
    pub released: Option<Lsn>,
    pub broken_fence: Option<String>,
    /// The watchdog is required and does not work, for this reason.
    pub bad_watchdog: Option<String>,
    /// Milliseconds that a renewal in the DCS takes.
    pub renew_takes: u64,
    /// Milliseconds that the selected calls take.
    pub takes: Vec<(Pattern, u64)>,
    /// A change during such a call. It happens once.
    pub meanwhile: Vec<(Pattern, WorldChange)>,
    /// Number of times that the DCS was read, and that PostgreSQL was observed.
    pub observations: (u32, u32),
    /// Result of a write of `/sync`; for `synchronous_standby_names` see `names`.
    pub sync: Result<(), DcsError>,
    /// Number of writes of `/sync` that conflict with an earlier write.
    pub sync_conflicts: u32,
    /// The member that gets the leader lock at the moment of such a conflict.
    pub led_since: Option<Leader>,
    pub names: Result<(), PgError>,
    /// Cycles are recorded.
    pub recorded: bool,
    /// Time of the wall clock, in milliseconds since the epoch.
    pub wall: i64,
    pub start: Result<StartOutcome, PgError>,
    /// Content of the leader's slots that are to be copied.
    pub slot_files: Result<SlotFiles, PgError>,
    /// Failover slots that are ready, by member. The PostgreSQL of the others does not answer.
    pub failover_slots: BTreeMap<&'static str, Vec<String>>,
    pub pre_promote: Result<(), PgError>,
    /// The results of the check and of the copy.
    pub delta_copy: [Result<(), DeltaRefusal>; 2],
    pub lack_of_room: Option<String>,
    pub source_proof: Result<(), PgError>,
    /// Milliseconds until the routers have paused their clients; `None`: they never do.
    pub routers_pause_after: Option<u64>,
    /// For a Citus worker, whether its coordinator answers.
    pub coordinator_answers: Option<bool>,
    /// Progress of a stop.
    pub stop: Vec<StopProgress>,
    /// Mode of each stop, and whether a checkpoint comes before it.
    pub stops: Vec<(StopMode, bool)>,
    /// The checkpoint before a stop never ends.
    pub preparation_hangs: bool,
    /// The last step of a stop does not arrive while this is true.
    pub stop_hangs: bool,
    /// The ports of the other members' servers are open.
    pub accepts_connections: bool,
    pub heartbeat_requests: u32,
    /// Makes a sleep end at once, with the clock moved on, after this change.
    pub sleeps: Option<fn(&mut TestWorld)>,
    /// A sleep lets the other futures of its task run first, for a task that waits for several things.
    pub sleeps_yield: bool,
    /// All calls that changed something, in order.
    pub done: Vec<Effect>,
}

/// Result of one cycle.
#[derive(Debug)]
pub struct CycleOutcome {
    pub line: String,
    pub task: Option<Task>,
    pub exit: bool,
    pub again_at: Option<Millis>,
    pub rules: Vec<Rule>,
    /// The words of each of the rules.
    pub reasons: Vec<String>,
    pub done: Vec<Effect>,
}

impl CycleOutcome {
    pub fn fired(&self, rule: Rule) -> bool {
        self.rules.contains(&rule)
    }

    pub fn did(&self, what: impl Selector) -> bool {
        self.done.has(what)
    }
}

#[derive(Clone)]
struct TestPorts(Arc<Mutex<TestWorld>>);

impl TestPorts {
    fn with<T>(&self, look: impl FnOnce(&mut TestWorld) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    fn note(&self, what: Effect) {
        self.pass(what);
        self.with(|script| script.done.push(what));
    }

    /// Lets the time of a call pass, and applies the change that happens during it.
    fn pass(&self, what: Effect) {
        self.with(|script| {
            let takes = script.takes.iter().find(|(selects, _)| selects(what));
            script.now = script.now.plus(takes.map_or(0, |(_, ms)| *ms));
            if let Some(at) = script.meanwhile.iter().position(|(selects, _)| selects(what)) {
                let (_, happens) = script.meanwhile.remove(at);
                happens(script);
            }
        });
    }
}

/// One member between two cycles.
pub struct Scenario {
    test_ports: TestPorts,
    lease: Arc<Lease>,
    pub loop_state: LoopState,
    /// Recording of the last cycle.
    pub recording: Option<Recording>,
}

pub fn member(name: &str, wire: &str) -> Member {
    Member { name: name.into(), data: MemberData::parse(wire) }
}

pub fn running(name: &str, role: &str) -> Member {
    member(
        name,
        &format!(
            r#"{{"conn_url":"postgres://{name}:5432/postgres","api_url":"http://{name}:8008/patroni","state":"running","role":"{role}","timeline":1}}"#
        ),
    )
}

pub fn standby(lsn: u64) -> ServerStatus {
    ServerStatus::Standby(StandbyStatus {
        timeline: Timeline(1),
        received: Some(Lsn(lsn)),
        replayed: Some(Lsn(lsn)),
        streaming: true,
        ..StandbyStatus::default()
    })
}

pub fn replica_at(lsn: u64) -> PeerStatus {
    PeerStatus {
        in_recovery: true,
        lsn: Lsn(lsn),
        timeline: Some(Timeline(1)),
        failover_priority: 1,
        ..PeerStatus::default()
    }
}

pub fn control(state: ControlState) -> ControlData {
    ControlData {
        state,
        system_id: SystemId::parse("7711467298858918990"),
        checkpoint: Lsn(1000),
        checkpoint_timeline: Timeline(1),
        min_recovery_end: Lsn(0),
        min_recovery_timeline: None,
        has_standby_signal: false,
        has_backup_label: false,
    }
}

pub fn unreachable() -> DcsError {
    DcsError::unreachable("store", 10, "no answer")
}

impl Scenario {
    /// A healthy cluster of a, b and c, led by b. a is a replica at position 1000.
    pub fn replica() -> Self {
        let view = ClusterView {
            initialize: Some("7711467298858918990".into()),
            leader: Some(Leader { name: "b".into(), version: Version(1) }),
            status: Status { optime: Lsn(1000), ..Status::default() },
            members: vec![
                running("a", "replica"),
                running("b", "primary"),
                running("c", "replica"),
            ],
            history: History::parse("[]"),
            ..ClusterView::default()
        };
        let pg = Observation {
            data_dir: DataDirContent::Present,
            alive: true,
            state: State::Running,
            state_since: Millis(0),
            role: Role::Replica,
            server: standby(1000),
            system_id: SystemId::parse("7711467298858918990"),
            slots: Vec::new(),
            pending_restart: BTreeMap::new(),
            details: None,
            can_rewind: true,
            is_primary: false,
            replication: ReplicationStatus::default(),
            fast_stop_ms: None,
            disk_stalls_ms: 0,
            copy_progress: None,
            unfinished_rewind: None,
            start_stalls_ms: 0,
            hang: Default::default(),
            archive_wait_ms: 0,
            refuses_sessions: false,
            copy_failure: None,
            copy_choice: None,
            tries_delta_copy: false,
            pending_step: None,
            is_unused_copy: false,
            storage: Default::default(),
        };
        let settings = HaSettings {
            me: ME.into(),
            agent: None,
            former_agents: Vec::new(),
            member_records_stay: false,
            scope: "batman".into(),
            is_citus_group: false,
            timing: Timing::default(),
            cluster: ClusterSettings { use_slots: false, ..ClusterSettings::default() },
            config_source: Default::default(),
            may_bootstrap: true,
            copies_without_leader: false,
            remove_data_directory_on_rewind_failure: false,
            remove_data_directory_on_diverged_timelines: false,
            may_copy_for_rewind: false,
            tags: Map::new(),
            nofailover: false,
            failover_priority: 1,
            replicatefrom: None,
            nostream: false,
            conn_url: "postgres://a:5432/postgres".into(),
            api_url: "http://a:8008/patroni".into(),
            proxy_url: None,
            site: None,
            floating_address: None,
            nosync: false,
            sync_priority: 1,
            standby_cluster: None,
            short_ttl: false,
            reinitialize_without_wal: false,
            is_changing_passwords: false,
        };
        let script = TestWorld {
            now: Millis(1_000_000),
            view,
            pg,
            settings,
            dynamic: Map::new(),
            probes: [("b", replica_at(1000)), ("c", replica_at(1000))].into(),
            silent: Vec::new(),
            heartbeats: BTreeMap::new(),
            detach: Ok(()),
            failsafe_replies: BTreeMap::new(),
            failsafe_replies_take: 0,
            promise_guard: Arc::default(),
            load: Ok(()),
            acquire: Ok(()),
            renew: Ok(()),
            initialize: Ok(()),
            control: Some(control(ControlState::InArchiveRecovery)),
            follow: FollowChange::Nothing,
            local_end: Some(LocalEnd {
                timeline: Timeline(1),
                lsn: Lsn(1000),
                was_primary: false,
                checkpoint_end: None,
            }),
            source: Ok(SourceHistory {
                in_recovery: false,
                timeline: Timeline(1),
                ends: Vec::new(),
                checkpoint_timeline: Some(Timeline(1)),
                oldest: None,
                position: None,
                rewind_login_error: None,
            }),
            remote: None,
            next_history: false,
            archives: false,
            is_archiver_failing: false,
            has_run_before_stop: false,
            waits_for: None,
            operation_of_another: None,
            released: None,
            broken_fence: None,
            bad_watchdog: None,
            renew_takes: 0,
            takes: Vec::new(),
            meanwhile: Vec::new(),
            observations: (0, 0),
            sync: Ok(()),
            sync_conflicts: 0,
            led_since: None,
            names: Ok(()),
            recorded: true,
            wall: WALL,
            start: Ok(StartOutcome::Ready),
            slot_files: Ok([("cdc".to_owned(), b"state".to_vec())].into()),
            failover_slots: BTreeMap::new(),
            pre_promote: Ok(()),
            delta_copy: [Ok(()), Ok(())],
            lack_of_room: None,
            source_proof: Ok(()),
            routers_pause_after: None,
            coordinator_answers: None,
            stop: vec![StopProgress::Stopped],
            stops: Vec::new(),
            preparation_hangs: false,
            stop_hangs: false,
            accepts_connections: false,
            heartbeat_requests: 0,
            sleeps: None,
            sleeps_yield: false,
            done: Vec::new(),
        };
        let mut loop_state = LoopState { has_joined: true, ..LoopState::default() };
        loop_state.sync.has_applied_names = true;
        let ports = TestPorts(Arc::new(Mutex::new(script)));
        Self { test_ports: ports, lease: Arc::default(), loop_state, recording: None }
    }

    /// The same cluster led by a, which holds the lease.
    pub fn leader() -> Self {
        let scene =
            Self::replica().remember(|state| state.set("gate/is_admitted", true)).set(|script| {
                script.view.leader = Some(Leader { name: ME.into(), version: Version(1) });
                script.view.members =
                    vec![running("a", "primary"), running("b", "replica"), running("c", "replica")];
                script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
                script.pg.role = Role::Primary;
                script.pg.is_primary = true;
            });
        scene.hold_lease();
        scene
    }

    /// There is no leader. a is a replica that followed b.
    pub fn leaderless() -> Self {
        let mut scene = Self::replica();
        scene.loop_state.last_leader_view =
            Some(Arc::new(scene.test_ports.with(|script| script.view.clone())));
        scene.set(|script| script.view.leader = None)
    }

    /// a was the leader, and its postmaster was killed.
    pub fn crashed_leader() -> Self {
        Self::leader().set(|script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::InProduction));
        })
    }

    pub fn set(self, change: impl FnOnce(&mut TestWorld)) -> Self {
        self.test_ports.with(change);
        self
    }

    /// Makes the selected calls take this many milliseconds.
    pub fn takes(self, what: Pattern, ms: u64) -> Self {
        self.set(|script| script.takes.push((what, ms)))
    }

    /// Applies a change during the first such call.
    pub fn meanwhile(self, what: Pattern, happens: WorldChange) -> Self {
        self.set(|script| script.meanwhile.push((what, happens)))
    }

    pub fn remember(mut self, change: impl FnOnce(&mut LoopState)) -> Self {
        change(&mut self.loop_state);
        self
    }

    /// All calls that changed something since the last cycle began.
    pub fn done(&self) -> Vec<Effect> {
        self.test_ports.with(|script| script.done.clone())
    }

    pub fn now(&self) -> Millis {
        self.test_ports.with(|script| script.now)
    }

    /// Milliseconds until the end of the lease.
    pub fn lease_left(&self) -> Option<u64> {
        let now = self.test_ports.with(|script| script.now);
        self.lease.until(now).map(|until| until.since(now))
    }

    /// Content of the DCS.
    pub fn view(&self) -> ClusterView {
        self.test_ports.with(|script| script.view.clone())
    }

    pub fn hold_lease(&self) {
        let ports = self.ports();
        let by = Deadline(self.test_ports.with(|script| script.now.plus(1000)));
        futures::executor::block_on(self.lease.renew(&ports, by)).unwrap();
    }

    /// Runs a renewal of the keeper that the DCS does not answer.
    pub fn renew_fails(&self) {
        let ports = self.ports();
        let by = Deadline(self.test_ports.with(|script| script.now.plus(1000)));
        futures::executor::block_on(self.lease.renew(&ports, by)).unwrap_err();
    }

    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    pub fn shared_lease(&self) -> Arc<Lease> {
        self.lease.clone()
    }

    pub fn promise_guard(&self) -> Arc<PromiseGuard> {
        self.test_ports.with(|script| script.promise_guard.clone())
    }

    /// Lets time pass without a renewal.
    pub fn later(self, ms: u64) -> Self {
        self.set(|script| script.now = script.now.plus(ms))
    }

    /// Runs a task to its end. Returns its outcome and its calls, except those to the watchdog, which has
    /// tests of its own.
    pub fn perform(&mut self, task: Task) -> (TaskOutcome, Vec<Effect>) {
        self.test_ports.with(|script| script.done.clear());
        let view = Arc::new(self.test_ports.with(|script| script.view.clone()));
        let (lease, handover) = (self.lease.clone(), HandoverProgress::default());
        let context = TaskContext { ports: self.ports(), lease, view, handover };
        let report = futures::executor::block_on(task::run(task, context));
        let mut done = self.test_ports.with(|script| script.done.clone());
        done.retain(|done| {
            !matches!(done, Effect::WatchdogOn | Effect::WatchdogAlive(_) | Effect::WatchdogOff)
        });
        (report.outcome, done)
    }

    pub fn ports(&self) -> Ports {
        let ports = Arc::new(self.test_ports.clone());
        Ports {
            dcs: ports.clone(),
            postgres: ports.clone(),
            peers: ports.clone(),
            promises: ports.clone(),
            fence: ports.clone(),
            watchdog: ports.clone(),
            upgrader: Arc::new(hathi_model::upgrade::NoUpgrader),
            routers: ports.clone(),
            clock: ports.clone(),
            configuration: ports.clone(),
            publish: ports.clone(),
            spawn: ports,
        }
    }

    /// Runs one cycle, and replays it from its recording. (INV-32)
    pub fn cycle(&mut self) -> CycleOutcome {
        self.asked(None).0
    }

    /// Runs a cycle that has to wait for nothing; `None` if it has to wait.
    pub fn cycle_at_once(&mut self) -> Option<CycleOutcome> {
        use futures::FutureExt;
        let ports = self.ports();
        self.test_ports.with(|script| script.done.clear());
        let cycle = recorded_cycle(&ports, &self.lease, &mut self.loop_state, true);
        let (result, _) = cycle.now_or_never()?;
        Some(self.came(result).0)
    }

    /// Runs a cycle with an operator's command, and returns the reply to it.
    pub fn asked(
        &mut self,
        command: Option<&MemberCommand>,
    ) -> (CycleOutcome, Option<CommandReply>) {
        self.loop_state.command = command.cloned();
        let came = self.run_cycle();
        let recording = self.recording.as_ref().unwrap();
        let replayed = replay(recording.as_bytes()).unwrap();
        assert_eq!(replayed.recorded, replayed.replayed, "each turn of a test replays");
        came
    }

    /// Runs a task to its end, and returns its calls.
    pub fn run(&self, task: Task) -> Vec<Effect> {
        let view = Arc::new(self.test_ports.with(|script| script.view.clone()));
        let (lease, handover) = (self.lease.clone(), HandoverProgress::default());
        let context = TaskContext { ports: self.ports(), lease, view, handover };
        self.test_ports.with(|script| script.done.clear());
        futures::executor::block_on(crate::task::run(task, context));
        self.test_ports.with(|script| script.done.clone())
    }

    /// Demotes this leader for a switchover, and returns what it measured.
    pub fn hand_over(&self) -> HandoverPart {
        let view = Arc::new(self.test_ports.with(|script| script.view.clone()));
        let (lease, handover) = (self.lease.clone(), HandoverProgress::default());
        let context = TaskContext { ports: self.ports(), lease, view, handover: handover.clone() };
        let task = Task::Demote(hathi_model::task::Demotion::Graceful);
        futures::executor::block_on(task::run(task, context));
        handover.take_update().expect("a handover")
    }

    /// Number of times that the DCS was read, and that PostgreSQL was observed, since the last call.
    pub fn observations(&self) -> (u32, u32) {
        self.test_ports.with(|script| std::mem::take(&mut script.observations))
    }

    /// Mode of each stop, and whether a checkpoint came before it.
    pub fn stops(&self) -> Vec<(StopMode, bool)> {
        self.test_ports.with(|script| script.stops.clone())
    }

    pub fn released(&self) -> Option<Lsn> {
        self.test_ports.with(|script| script.released)
    }

    /// The settings and the observation of the next cycle.
    pub fn facts(&self) -> (HaSettings, Observation) {
        self.test_ports.with(|script| (script.settings.clone(), script.pg.clone()))
    }

    pub fn set_recorded(&self, recorded: bool) {
        self.test_ports.with(|script| script.recorded = recorded);
    }

    /// Runs one cycle, whether or not it could be recorded.
    pub fn cycle_unrecorded(&mut self) -> CycleOutcome {
        self.run_cycle().0
    }

    fn run_cycle(&mut self) -> (CycleOutcome, Option<CommandReply>) {
        let ports = self.ports();
        self.test_ports.with(|script| script.done.clear());
        let cycle = recorded_cycle(&ports, &self.lease, &mut self.loop_state, true);
        let (result, recording) = futures::executor::block_on(cycle);
        self.recording = recording;
        self.came(result)
    }

    fn came(&self, result: crate::cycle::CycleResult) -> (CycleOutcome, Option<CommandReply>) {
        let came = CycleOutcome {
            line: result.outcome.line,
            task: result.outcome.start,
            exit: result.outcome.exit.is_some(),
            again_at: result.outcome.again_at,
            rules: result.reasons.iter().map(|reason| reason.rule).collect(),
            reasons: result.reasons.iter().map(|reason| reason.why.clone()).collect(),
            done: self.test_ports.with(|script| script.done.clone()),
        };
        (came, result.command_reply)
    }
}

/// State after a `kill -9` of the postmaster.
pub fn down(pg: &mut Observation) {
    pg.alive = false;
    pg.server = ServerStatus::Down;
    pg.is_primary = false;
}

#[async_trait]
impl Clock for TestPorts {
    fn now(&self) -> Millis {
        self.with(|script| script.now)
    }

    fn wall(&self) -> DateTime<Utc> {
        DateTime::from_timestamp_millis(self.with(|script| script.wall)).unwrap()
    }

    async fn sleep_until(&self, at: Millis) {
        if at <= self.now() {
            return;
        }
        let mut must_yield = self.with(|script| script.sleeps_yield);
        let turn = futures::future::poll_fn(|context| {
            if !std::mem::take(&mut must_yield) {
                return std::task::Poll::Ready(());
            }
            context.waker().wake_by_ref();
            std::task::Poll::Pending
        });
        turn.await;
        match self.with(|script| script.sleeps) {
            Some(happens) => self.with(|script| {
                script.now = at.max(script.now);
                happens(script);
            }),
            None => futures::future::pending().await,
        }
    }

    fn random(&self, _: u64) -> u64 {
        0
    }
}

impl Spawn for TestPorts {
    fn spawn(&self, _: &'static str, _: BoxFuture<'static, ()>) {}
}

#[async_trait]
impl Configuration for TestPorts {
    fn settings(&self) -> Arc<HaSettings> {
        Arc::new(self.with(|script| script.settings.clone()))
    }

    fn dynamic(&self) -> Map<String, Value> {
        self.with(|script| script.dynamic.clone())
    }

    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String> {
        self.note(Effect::ApplyConfig);
        if dynamic.contains_key("bad") { Err("bad".into()) } else { Ok(()) }
    }

    fn allow_short_ttl(&self, yes: bool) {
        self.note(Effect::AllowShortTtl(yes));
        self.with(|script| {
            let wished = Timing { ttl: 3, loop_wait: 1, retry_timeout: 1 };
            script.settings.timing = if yes { wished } else { wished.within_patroni_limits() };
        });
    }
}

impl Publish for TestPorts {
    fn publish(&self, _: LoopStatus) {}

    fn keeps_decisions(&self) -> bool {
        self.with(|script| script.recorded)
    }
}

impl Fence for TestPorts {
    fn protect_until(&self, _: Millis) {
        self.note(Effect::ArmFence);
    }

    fn disarm(&self) {
        self.note(Effect::DisarmFence);
    }

    fn failure_reason(&self) -> Option<String> {
        self.with(|script| script.broken_fence.clone())
    }
}

impl Watchdog for TestPorts {
    fn activate(&self, _: Millis) -> Result<(), String> {
        self.note(Effect::WatchdogOn);
        self.with(|script| script.bad_watchdog.clone()).map_or(Ok(()), Err)
    }

    fn keep_alive(&self, until: Millis) {
        self.note(Effect::WatchdogAlive(until.0));
    }

    fn disable(&self) {
        self.note(Effect::WatchdogOff);
    }

    fn failure_reason(&self) -> Option<String> {
        self.with(|script| script.bad_watchdog.clone())
    }
}

#[async_trait]
impl Routers for TestPorts {
    fn announce(&self, handover: Option<&AnnouncedHandover>) {
        self.note(match handover {
            Some(AnnouncedHandover { from, to, .. }) => {
                Effect::Announce(leak(from), to.as_ref().map(leak))
            }
            None => Effect::AnnounceNothing,
        });
    }

    async fn paused(&self, _: &str, by: Deadline) -> bool {
        self.note(Effect::WaitForRouters(by.0.since(self.now())));
        self.with(|script| {
            let paused = script.routers_pause_after.map(|ms| script.now.plus(ms));
            let is_paused = paused.is_some_and(|at| at <= by.0);
            script.now = paused.filter(|_| is_paused).unwrap_or(by.0);
            is_paused
        })
    }

    async fn show_server(&self) {
        self.note(Effect::ShowServer);
    }

    fn pause_coordinator(&self) -> Option<BoxFuture<'_, ()>> {
        let answers = self.with(|script| script.coordinator_answers)?;
        Some(Box::pin(async move {
            self.note(Effect::PauseCoordinator);
            if !answers {
                std::future::pending::<()>().await;
            }
        }))
    }
}

impl Peers for TestPorts {
    /// A member without a heartbeat in the script answers as Patroni would, if it answers a probe.
    fn heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        _: Option<Ping>,
        _: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
        let answer = |name: &MemberName| {
            self.with(|script| {
                script.heartbeat_requests += 1;
                let of_patroni = script.probes.get(name.as_str()).map(|status| Heartbeat {
                    has_lease: !status.in_recovery,
                    cannot_detach: true,
                    ..Heartbeat::default()
                });
                script.heartbeats.get(name.as_str()).cloned().or(of_patroni)
            })
        };
        stream::iter(
            members.into_iter().map(|(name, _)| (name.clone(), answer(&name))).collect::<Vec<_>>(),
        )
        .boxed()
    }

    fn reacts_to_connection(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        self.accepts_connections(conn_url, by)
    }

    fn accepts_connections(&self, _: &str, _: Deadline) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(self.with(|script| script.accepts_connections)))
    }

    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        // A slow probe ends at its deadline.
        let limit = by.0.max(self.with(|script| script.now));
        self.pass(Effect::ProbePeers);
        self.with(|script| script.now = script.now.min(limit));
        let silent = self.with(|script| script.silent.clone());
        let (later, now): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|(name, _)| silent.contains(&name.as_str()));
        let answers: Vec<_> = now
            .into_iter()
            .map(|(name, _)| {
                let answer = self.with(|script| script.probes.get(name.as_str()).cloned());
                let probe = answer.map_or(Probe::Unreachable("down".into()), Probe::Answered);
                (name, probe)
            })
            .collect();
        let answers = stream::iter(answers);
        if later.is_empty() { answers.boxed() } else { answers.chain(stream::pending()).boxed() }
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        self.note(Effect::CallFailsafe(leak(call.to_wire()), by.0.0));
        self.with(|script| script.now = script.now.plus(script.failsafe_replies_take));
        let answers: Vec<_> = members
            .into_iter()
            .map(|(name, _)| {
                let reply = self.with(|script| script.failsafe_replies.get(name.as_str()).cloned());
                (name, reply.unwrap_or_else(|| FailsafeReply::Refused("no answer".into())))
            })
            .collect();
        stream::iter(answers).boxed()
    }
}

impl Promises for TestPorts {
    fn current_promise(&self, now: Millis) -> Option<Promise> {
        self.with(|script| script.promise_guard.clone()).current_promise(now)
    }

    fn suspend_promises(&self, now: Millis) -> bool {
        self.with(|script| script.promise_guard.clone()).suspend_promises(now)
    }

    fn resume_promises(&self) {
        self.with(|script| script.promise_guard.clone()).resume_promises();
    }

    fn end_promise(&self, waived: &Promise) {
        self.with(|script| script.promise_guard.clone()).end_promise(waived);
    }

    fn forget_promise(&self) {
        self.with(|script| script.promise_guard.clone()).forget_promise();
    }
}

#[async_trait]
impl Dcs for TestPorts {
    fn kind(&self) -> &'static str {
        "stage"
    }

    fn set_timing(&self, _: Timing) {}

    async fn load(&self, _: Freshness, _: Deadline) -> Result<ClusterView, DcsError> {
        self.with(|script| script.observations.0 += 1);
        self.pass(Effect::LoadView);
        self.with(|script| script.load.clone().map(|()| script.view.clone()))
    }

    async fn acquire_leader(&self, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::Acquire);
        self.with(|script| script.acquire.clone())
    }

    async fn take_leader(&self, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::Take);
        Ok(())
    }

    async fn renew_leader(&self, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::Renew);
        self.with(|script| script.now = script.now.plus(script.renew_takes));
        self.with(|script| script.renew.clone())
    }

    async fn rewrite_leader(&self, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::Rewrite);
        self.with(|script| script.renew.clone())
    }

    async fn revoke_leader(&self, _: Version, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::Revoke);
        Ok(())
    }

    async fn release_leader(&self, status: Option<&Status>, _: Deadline) -> Result<(), DcsError> {
        self.with(|script| script.released = status.map(|status| status.optime));
        self.note(Effect::Release);
        Ok(())
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        _: Deadline,
    ) -> Result<Version, DcsError> {
        let wire = || leak(record.to_wire());
        match record {
            Record::Member(_) => self.note(Effect::WriteMember(wire())),
            Record::Status(_) => self.note(Effect::WriteStatus(wire())),
            Record::Failsafe(_) => self.note(Effect::WriteFailsafe(wire())),
            Record::Config(_) => self.note(Effect::WriteConfig),
            Record::Operation(_) => {
                self.note(Effect::WriteOperation(wire()));
                if let Some(other) = self.with(|script| script.operation_of_another.take()) {
                    let is_conflict = matches!(expect, Expect::Absent | Expect::Version(_));
                    self.with(|script| script.view.operation = Some(other));
                    if is_conflict {
                        return Err(DcsError::conflict("operation"));
                    }
                }
            }
            Record::Failover(_) => self.note(Effect::WriteFailover(wire())),
            Record::History(_) => self.note(Effect::WriteHistory(wire())),
            Record::Events(_) => unreachable!("the core writes no events"),
            Record::Initialize(value) => {
                self.note(Effect::WriteInitialize(wire(), expect));
                return self.with(|script| {
                    script.initialize.clone()?;
                    script.view.initialize = Some(value.to_owned());
                    script.view.initialize_version = Some(Version(9));
                    Ok(Version(9))
                });
            }
            Record::Sync(sync) => {
                self.note(Effect::WriteSync(wire(), expect));
                return self.with(|script| {
                    script.sync.clone()?;
                    if script.sync_conflicts > 0 {
                        script.sync_conflicts -= 1;
                        if let Some(leader) = script.led_since.take() {
                            script.view.leader = Some(leader);
                        }
                        return Err(DcsError::conflict("sync"));
                    }
                    let version =
                        Version(script.view.sync.as_ref().map_or(1, |old| old.version.0 + 1));
                    script.view.sync = Some(Stored { value: sync.clone(), version });
                    Ok(version)
                });
            }
        }
        Ok(Version(2))
    }

    async fn delete_initialize(&self, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::DeleteInitialize);
        Ok(())
    }

    async fn delete_sync(&self, expect: Expect, _: Deadline) -> Result<(), DcsError> {
        self.note(Effect::DeleteSync(expect));
        self.with(|script| {
            script.sync.clone()?;
            script.view.sync = None;
            Ok(())
        })
    }

    async fn delete_cluster(&self, _: Deadline) -> Result<(), DcsError> {
        Ok(())
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        stream::pending().boxed()
    }
}

#[async_trait]
impl Postgres for TestPorts {
    async fn observe(&self, _: Deadline) -> Observation {
        self.with(|script| script.observations.1 += 1);
        self.pass(Effect::Observe);
        self.with(|script| script.pg.clone())
    }

    async fn control(&self, _: Deadline) -> Option<ControlData> {
        self.with(|script| script.control.clone())
    }

    fn set_role(&self, role: Role) {
        self.note(Effect::SetRole(role));
        self.with(|script| script.pg.role = role);
    }

    fn set_target_timeline(&self, timeline: Option<Timeline>) {
        self.note(Effect::SetTargetTimeline(timeline.map(|timeline| timeline.0)));
    }

    fn note_records(&self, note: &hathi_model::cluster_notes::RecordsNote) {
        self.with(|script| script.pg.storage.records = Some(note.clone()));
    }

    fn note_operations(&self, operations: &hathi_model::operation::Operations) {
        self.with(|script| script.pg.storage.operations = Some(Arc::new(operations.clone())));
    }

    fn note_cluster_seen(&self) {
        self.with(|script| {
            let marks = &mut script.pg.storage.creation;
            (marks.has_seen_data, marks.has_permit) = (true, false);
        });
    }

    fn note_kept_data(&self, data: Option<&hathi_model::observation::DivergedData>) {
        self.with(|script| script.pg.storage.kept_data = data.cloned());
    }

    fn set_state(&self, state: State) {
        self.note(Effect::SetState(state));
        self.with(|script| script.pg.state = state);
    }

    fn report_role_change(&self) {
        self.note(Effect::ReportRoleChange);
    }

    fn report_demotion(&self) {
        self.note(Effect::ReportDemotion);
    }

    fn stop_blocked_by(&self) -> Option<String> {
        self.with(|script| script.waits_for.clone())
    }

    async fn archives(&self, _: Deadline) -> bool {
        self.with(|script| script.archives)
    }

    async fn is_archiver_failing(&self, _: Deadline) -> bool {
        self.with(|script| script.is_archiver_failing)
    }

    async fn end_replay_conflicts(&self, _: Deadline) {
        self.note(Effect::EndReplayConflicts);
    }

    async fn archive_shutdown_checkpoint(&self, _: Deadline) -> Result<(), PgError> {
        self.note(Effect::ArchiveCheckpoint);
        Ok(())
    }

    async fn follow_change(&self, upstream: Option<&Upstream>, _: Deadline) -> FollowChange {
        self.note(Effect::CompareUpstream(upstream.map(|up| leak(&up.name))));
        self.with(|script| script.follow)
    }

    async fn follow_by_reload(
        &self,
        upstream: Option<&Upstream>,
        _: Deadline,
    ) -> Result<(), PgError> {
        self.note(Effect::Follow(upstream.map(|up| leak(&up.name))));
        Ok(())
    }

    async fn detach(&self, _: Deadline) -> Result<(), PgError> {
        self.note(Effect::Detach);
        self.with(|script| script.detach.clone())
    }

    async fn set_sync_names(&self, names: Option<&str>, _: Deadline) -> Result<(), PgError> {
        self.note(Effect::SetSyncNames(names.map(leak)));
        self.with(|script| {
            script.names.clone()?;
            if let ServerStatus::Primary { .. } = script.pg.server {
                script.pg.replication.names = names.unwrap_or_default().to_owned();
                let listed =
                    crate::rules::standby_names::StandbyNames::parse(&script.pg.replication.names);
                for sender in &mut script.pg.replication.senders {
                    sender.sync_state = match &listed {
                        crate::rules::standby_names::StandbyNames::List { any, names, .. }
                            if names.contains(&sender.name) =>
                        {
                            if *any {
                                "quorum"
                            } else {
                                "sync"
                            }
                        }
                        _ => "async",
                    }
                    .to_owned();
                }
            }
            Ok(())
        })
    }

    async fn set_slots(&self, plan: &SlotPlan, by: Deadline) -> Result<(), PgError> {
        self.note(Effect::SetSlots(leak_all(plan.physical.keys())));
        if self.now() > by.0 {
            self.with(|script| script.now = by.0);
            return Err(PgError::TimedOut { what: "slots", waited_ms: 0 });
        }
        for (name, position) in &plan.physical {
            self.note(Effect::KeepPhysical(leak(name), position.map(|lsn| lsn.0)));
        }
        for (name, wanted) in &plan.logical {
            self.note(Effect::KeepLogical(leak(name), leak(&wanted.database), wanted.position));
        }
        for name in &plan.unwanted {
            self.note(Effect::DropSlot(leak(name)));
        }
        for (name, release) in &plan.releases {
            self.note(Effect::ReleaseRows(leak(name), *release));
        }
        if let Some(unproven) = &plan.unproven {
            let UnprovenSlots { leader, names, protected_by } = unproven;
            self.note(Effect::CompareSlots(
                leak_all(names),
                leak(&leader.name),
                leak(protected_by),
            ));
        }
        if let Some(unsynced) = &plan.unsynced {
            self.note(Effect::DropUnsynced(leak_all(&unsynced.names), leak(&unsynced.leader.name)));
        }
        if let Some(slots) = &plan.synchronized {
            self.note(Effect::ConsumersWaitFor(leak_all(slots)));
        }
        if plan.copies_failover_slots {
            self.note(Effect::CopyFailoverSlots);
        }
        Ok(())
    }

    async fn read_logical_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        self.note(Effect::ReadSlots(leak_all(names), leak(&source.name)));
        self.with(|script| script.slot_files.clone())
    }

    async fn write_logical_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        self.note(Effect::RestartWithSlots(leak_all(files.keys())));
        Ok(())
    }

    async fn ready_failover_slots(
        &self,
        member: &Upstream,
        _: Deadline,
    ) -> Result<Vec<String>, PgError> {
        self.note(Effect::AskFailoverSlots(leak(&member.name)));
        let ready = self.with(|script| script.failover_slots.get(member.name.as_str()).cloned());
        ready.ok_or(PgError::TimedOut { what: "failover slots", waited_ms: 0 })
    }

    async fn checkpoint(&self, _: Deadline) -> Result<(), PgError> {
        Ok(())
    }

    async fn local_history(&self, timeline: Timeline, _: Deadline) -> Option<Vec<TimelineEnd>> {
        let (mine, next) = self.with(|script| {
            let mine = match &script.pg.server {
                ServerStatus::Primary { timeline, .. } => *timeline,
                ServerStatus::Standby(standby) => standby.timeline,
                ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                    let control =
                        script.control.as_ref().map(|control| control.checkpoint_timeline);
                    let end = script.local_end.as_ref().map(|end| end.timeline);
                    control.max(end).unwrap_or(timeline)
                }
            };
            (mine, script.next_history)
        });
        if timeline > mine && !next {
            return None;
        }
        let ends = (1..timeline.0).map(|n| TimelineEnd {
            timeline: Timeline(n),
            switch_lsn: Lsn(u64::from(n) * 100),
            reason: "no recovery target specified".into(),
            at: Some("2026-01-01T00:00:00+00:00".into()),
        });
        Some(ends.collect())
    }

    async fn local_end(&self, _: Deadline) -> Option<LocalEnd> {
        self.with(|script| script.local_end.clone())
    }

    async fn source_history(
        &self,
        source: &Upstream,
        _: Deadline,
    ) -> Result<SourceHistory, PgError> {
        self.note(Effect::AskHistory(leak(&source.name)));
        self.with(|script| match &script.remote {
            Some(remote) if source.remote => remote.clone(),
            Some(_) | None => script.source.clone(),
        })
    }

    async fn history_after_promotion(
        &self,
        source: &Upstream,
        _: Deadline,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        self.note(Effect::AwaitPromotion(leak(&source.name)));
        self.source_history(source, by).await
    }

    fn cancel(&self) {
        self.note(Effect::Cancel);
    }

    fn clear_cancel(&self) {}

    async fn bootstrap(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn post_bootstrap(&self) -> Result<(), PgError> {
        self.note(Effect::PostBootstrap);
        Ok(())
    }

    async fn set_data_dir_aside(&self) -> Result<(), PgError> {
        self.note(Effect::SetAside);
        Ok(())
    }

    async fn check_restore(&self, _: &str, _: Option<&RestoreTarget>, _: Deadline) -> RestoreCheck {
        RestoreCheck::Ready { old_data: Vec::new(), missing_majors: Vec::new(), method: None }
    }

    async fn restore(&self, _: &RestoreWork) -> Result<(), PgError> {
        Ok(())
    }

    async fn check_delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        self.note(Effect::CheckDeltaCopy(leak(&request.source.name)));
        self.with(|script| script.delta_copy[0].clone())
    }

    async fn delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        self.note(Effect::CopyDelta(leak(&request.source.name)));
        self.with(|script| script.delta_copy[1].clone())
    }

    async fn find_lack_of_room(&self, _: &Upstream, _: CloneMethod, _: Deadline) -> Option<String> {
        self.with(|script| script.lack_of_room.clone())
    }

    async fn prove_source(&self, _: &Upstream, _: CloneMethod) -> Result<(), PgError> {
        self.with(|script| script.source_proof.clone())
    }

    async fn clone_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError> {
        self.note(Effect::CloneFrom(leak(&source.name), by));
        Ok(())
    }

    async fn start(&self, how: StartMode, by: Deadline) -> Result<StartOutcome, PgError> {
        let wait = by.0.since(self.now());
        self.note(match how {
            StartMode::AsPrimary => Effect::StartPrimary(wait),
            StartMode::AsStandby(upstream) => {
                Effect::StartStandby(upstream.map(|up| leak(up.name)), wait)
            }
        });
        self.with(|script| script.start.clone())
    }

    async fn prepare_stop(&self, how: &StopRequest) {
        self.note(Effect::PrepareStop(how.checkpoint));
        if self.with(|script| script.preparation_hangs) {
            futures::future::pending().await
        }
    }

    async fn before_stop(&self, _: &StopRequest) {
        self.with(|script| script.has_run_before_stop = true);
    }

    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
        self.note(Effect::Stop(how.mode, how.immediate_at.map(|at| at.since(self.now()))));
        self.with(|script| script.stops.push((how.mode, how.checkpoint)));
        let mut steps = self.with(|script| script.stop.clone());
        let last = steps.pop();
        let ports = self.clone();
        let hangs = futures::future::poll_fn(move |context| {
            if ports.with(|script| script.stop_hangs) {
                context.waker().wake_by_ref();
                return std::task::Poll::Pending;
            }
            std::task::Poll::Ready(())
        });
        let last = stream::once(hangs).flat_map(move |()| stream::iter(last.clone()));
        stream::iter(steps).chain(last).boxed()
    }

    fn abandon_receivers(&self, receivers: &AbandonedReceivers) {
        self.note(Effect::AbandonReceivers(receivers.silent.len(), receivers.all));
    }

    async fn pre_promote(&self) -> Result<(), PgError> {
        self.note(Effect::PrePromote);
        self.with(|script| script.pre_promote.clone())
    }

    async fn promote(&self, _: &[Timeline], _: Deadline) -> Result<(), PgError> {
        self.note(Effect::Promote);
        Ok(())
    }

    async fn recover_in_single_user_mode(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn rewind(&self, _: &Upstream) -> Result<(), PgError> {
        Ok(())
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        self.note(Effect::RemoveData);
        Ok(())
    }
}

impl LoopState {
    /// Reads a private field by its path in a recording, for example `pause/was_paused`.
    pub fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> T {
        let document = serde_json::to_value(self).unwrap();
        serde_json::from_value(document.pointer(&format!("/{path}")).expect(path).clone()).unwrap()
    }

    /// Sets such a field.
    pub fn set(&mut self, path: &str, value: impl serde::Serialize) {
        let mut document = serde_json::to_value(&*self).unwrap();
        *document.pointer_mut(&format!("/{path}")).expect(path) =
            serde_json::to_value(value).unwrap();
        *self = serde_json::from_value(document).unwrap();
    }
}

/// A task that runs, is not cancelled, and does not release the leader lock.
pub fn running_task(
    name: &'static str,
    kind: hathi_model::task::TaskKind,
    since: Millis,
) -> RunningTask {
    RunningTask { name, kind, since, releases_lock: false, is_handover: false, is_cancelled: false }
}

/// Lets pg_rewind fail until one round of attempts is given up.
pub fn fail_rewind_round(loop_state: &mut LoopState, at: Millis) {
    while loop_state.rewind_attempts.count_run(true, at) != RewindState::Failed {}
}
