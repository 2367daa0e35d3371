//! One agent process: the core's real code over the ports of the simulated world, and the small ports (clock,
//! spawn, configuration, peers, fence, publish).

use crate::executor::Sleep;
use crate::stalls::{Part, StalledPart};
use crate::world::{Agent, MS, Process, Shared, World, code_of};
use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hathi_dcs::{Deadline, Fitness, Lsn, MemberName, Millis, Role, State, Timeline, Timing, Unfit};
use hathi_ha::{CheckResults, Events, Heartbeats, Lease, PromiseGuard};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event::Event;
use hathi_model::ha_settings::HaSettings;
use hathi_model::heartbeat::{Heartbeat, HeartbeatEvent, Ping};
use hathi_model::peers::{
    FailsafeReply, FailsafeRequest, PeerIdentity, PeerStatus, Probe, Promise, Standing,
};
use hathi_model::ports::{Clock, Configuration, Fence, Peers, Ports, Promises, Publish, Spawn};
use hathi_model::settings::FastFailoverMode;
use hathi_model::status::LoopStatus;
use hathi_watchdog::KernelWatchdog;
use serde_json::{Map, Value};
use std::sync::{Arc, MutexGuard};

/// Every port of one agent.
#[derive(Clone)]
pub struct AgentPorts {
    pub shared: Shared,
    pub process: Process,
}

pub fn base_settings() -> HaSettings {
    HaSettings {
        cluster: ClusterSettings { check_timeline: true, ..ClusterSettings::default() },
        may_bootstrap: true,
        remove_data_directory_on_rewind_failure: true,
        remove_data_directory_on_diverged_timelines: true,
        ..HaSettings::new(MemberName::from(""), "herd".into())
    }
}

/// Settings under this dynamic configuration, and under the lease that the members agreed on.
fn configured(
    settings: &HaSettings,
    dynamic: &Map<String, Value>,
    short: bool,
    watchdog: &hathi_watchdog::WatchdogSettings,
) -> HaSettings {
    let number = |key: &str, old: u64| dynamic.get(key).and_then(Value::as_u64).unwrap_or(old);
    let seconds = |key: &str, old: u32| u32::try_from(number(key, old.into())).unwrap_or(old);
    let truth = |key: &str, old: bool| dynamic.get(key).and_then(Value::as_bool).unwrap_or(old);
    let old = settings.timing;
    let wished = Timing {
        ttl: seconds("ttl", old.ttl),
        loop_wait: seconds("loop_wait", old.loop_wait),
        retry_timeout: seconds("retry_timeout", old.retry_timeout),
    };
    let shortest = if short { Timing::SHORTEST_TTL } else { Timing::PATRONIS_SHORTEST_TTL };
    HaSettings {
        timing: wished.adjusted_for(shortest),
        short_ttl: wished.ttl < Timing::PATRONIS_SHORTEST_TTL
            && watchdog.allows(wished.adjusted_for(Timing::SHORTEST_TTL)),
        cluster: ClusterSettings {
            maximum_lag_on_failover: number(
                "maximum_lag_on_failover",
                settings.maximum_lag_on_failover,
            ),
            primary_start_timeout: seconds("primary_start_timeout", settings.primary_start_timeout),
            failsafe_mode: truth("failsafe_mode", settings.failsafe_mode),
            check_timeline: truth("check_timeline", settings.check_timeline),
            pause: truth("pause", false),
            ..crate::new_cluster::with_adjusted_keys(settings.cluster.clone(), dynamic)
        },
        standby_cluster: dynamic.get("standby_cluster").map(|_| crate::standby::section()),
        ..settings.clone()
    }
}

/// The dynamic configuration as `/config` holds it.
pub fn dynamic_of(settings: &HaSettings) -> Map<String, Value> {
    let mut map = Map::new();
    map.insert("ttl".into(), settings.timing.ttl.into());
    map.insert("loop_wait".into(), settings.timing.loop_wait.into());
    map.insert("retry_timeout".into(), settings.timing.retry_timeout.into());
    map.insert("maximum_lag_on_failover".into(), settings.maximum_lag_on_failover.into());
    map.insert("primary_start_timeout".into(), settings.primary_start_timeout.into());
    map.insert("failsafe_mode".into(), settings.failsafe_mode.into());
    if settings.fast_failover != FastFailoverMode::Off {
        map.insert("fast_failover".into(), settings.fast_failover.as_str().into());
    }
    if let Some(count) = settings.automatic_node_count {
        map.insert("synchronous_mode".into(), "quorum".into());
        map.insert("automatic_node_count".into(), count.into());
    }
    if settings.standby_cluster.is_some() {
        map.insert("standby_cluster".into(), crate::standby::document());
    }
    map
}

impl World {
    /// The service manager starts the agent of this node.
    pub fn start_agent(&mut self, node: usize) {
        if self.nodes[node].agent.is_some() || self.nodes[node].held_down {
            return;
        }
        if self.nodes[node].suspended {
            return self.after(1_000 * MS, move |world| world.start_agent(node));
        }
        // Its first login is refused, and it removes the lockout of its predecessor.
        self.server(node).is_locked_out = false;
        let life = self.nodes[node].lives + 1;
        self.nodes[node].lives = life;
        let process = Process { node, life };
        let agent_ports = AgentPorts { shared: self.shared(), process };
        let machine = &self.nodes[node];
        let name = machine.name.clone();
        let mut tags = Map::new();
        if machine.nofailover {
            tags.insert("nofailover".into(), true.into());
        }
        if machine.priority != 1 {
            tags.insert("failover_priority".into(), machine.priority.into());
        }
        if machine.nosync {
            tags.insert("nosync".into(), true.into());
        }
        let (host, agent) = self.identity_of(node);
        let settings = HaSettings {
            me: name,
            agent: (!machine.patroni).then_some(agent),
            member_records_stay: self.store.kind.row.members_stay,
            nosync: machine.nosync,
            site: machine.site.clone(),
            tags,
            nofailover: machine.nofailover,
            failover_priority: machine.priority,
            conn_url: format!("postgres://{host}:5432/postgres"),
            api_url: format!("http://{host}:8008/patroni"),
            ..self.base.clone()
        };
        // The settings that the last agent process saved, until this one has read `/config`.
        let dynamic = machine.cached.clone().unwrap_or_else(|| dynamic_of(&settings));
        let fits = self.watchdog_settings_for(settings.timing);
        let settings = configured(&settings, &dynamic, false, &fits);
        let server = &machine.server;
        let role = match &server.data {
            None => Role::Uninitialized,
            Some(_) if server.alive() && server.ready() && !server.recovering => Role::Primary,
            Some(data) if data.standby_signal || server.alive() => Role::Replica,
            Some(_) => Role::Demoted,
        };
        let state = match (server.alive(), server.ready()) {
            (false, _) => State::Stopped,
            (true, false) => State::Starting,
            (true, true) => State::Running,
        };
        let (events, reader) = Events::new();
        let lease = Arc::new(Lease::default());
        let heartbeats = Arc::new(Heartbeats::new(lease.clone()));
        let check_results = Arc::new(CheckResults::default());
        self.store.next_session += 1;
        let session = self.store.next_session;
        let copy = (self.sees_store(node) && !self.nodes[node].watch_broken)
            .then(|| (self.store.revision, self.store.view()));
        let now = self.local(node);
        let watchdog = self.watchdog_of(node, settings.timing);
        self.nodes[node].agent = Some(Agent {
            life,
            frozen: false,
            unfrozen_at: 0,
            started_at: self.now_us,
            lease: lease.clone(),
            heartbeats: heartbeats.clone(),
            check_results: check_results.clone(),
            watchdog: watchdog.clone(),
            events: events.clone(),
            watchers: Vec::new(),
            copy,
            settings: Arc::new(settings),
            dynamic,
            short_ttl: false,
            state,
            state_since: now,
            role,
            cancelled: false,
            cancels: Vec::new(),
            tasks: Vec::new(),
            line: String::new(),
            saw_primary: None,
            shutting_down: false,
            session,
            promise_guard: Arc::default(),
            seen_as_primary: role == Role::Primary,
            abandoned_timeline: None,
            ineligible: None,
            fitness: Fitness::default(),
            standing: Standing::Candidate,
            is_diverged: false,
            has_problem: false,
            target_timeline: None,
            promised_until: None,
            stalls: Default::default(),
            observed: Default::default(),
        });
        self.say(node, 40, |_| "agent starts".into());
        if self.is_patroni(node) {
            let work = async move {
                let exit = crate::patroni::run(agent_ports.clone(), reader).await;
                agent_ports.world().agent_exited(process, &exit);
            };
            let (world, part) = (self.shared(), Part::Loop);
            let loops = StalledPart { world, process, part, work: work.boxed() };
            return self.spawned.push((process, loops.boxed()));
        }
        self.start_upgrade_service(&agent_ports);
        let ports = crate::breakable_ports::wrap(&agent_ports, agent_ports.ports_with(watchdog));
        let keeper = hathi_ha::run_keeper(ports.clone(), lease.clone(), events.clone());
        let (world, part) = (self.shared(), Part::Keeper);
        let keeper = StalledPart { world, process, part, work: keeper.boxed() };
        self.spawned.push((process, keeper.boxed()));
        self.spawned.push((
            process,
            hathi_ha::run_heartbeats(ports.clone(), heartbeats.clone(), events.clone()).boxed(),
        ));
        let work = async move {
            let exit =
                hathi_ha::run_loop(ports, lease, heartbeats, check_results, events, reader).await;
            agent_ports.world().agent_exited(process, &exit);
        };
        let world = self.shared();
        let cycles = StalledPart { world, process, part: Part::Loop, work: work.boxed() };
        self.spawned.push((process, cycles.boxed()));
    }

    fn agent_exited(&mut self, process: Process, exit: &hathi_model::event::LoopExit) {
        let node = process.node;
        if self.agent(process).is_none() {
            return;
        }
        self.say(node, 41, |_| format!("agent ends: {exit:?}"));
        self.nodes[node].agent = None;
        self.note_killed(process);
        self.check_exit(node, exit);
        // systemd restarts with `Restart=on-failure`. An agent that was stopped on purpose is started again
        // by the fault that stopped it.
        match exit {
            // The stop took longer than the fault, whose start found the agent still running.
            hathi_model::event::LoopExit::Stopped if self.quiet => {
                self.after(6_000 * MS, move |world| world.start_agent(node));
            }
            hathi_model::event::LoopExit::Stopped => {}
            hathi_model::event::LoopExit::Fatal(_) | hathi_model::event::LoopExit::Left(_) => {
                self.after(5_000 * MS, move |world| world.start_agent(node));
            }
        }
    }

    /// Kills the agent, as `kill -9` does.
    pub fn kill_agent(&mut self, node: usize) {
        self.forgive_graceful(node);
        self.leave_in_hands(node);
        if let Some(agent) = self.nodes[node].agent.take() {
            self.say(node, 42, |_| "agent is killed".into());
            self.note_killed(Process { node, life: agent.life });
            // The agent's futures die with it, so the lock on its lease is not needed any more.
            drop(agent);
        }
    }

    pub fn freeze_agent(&mut self, node: usize) {
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.frozen = true;
            self.say(node, 43, |_| "agent is frozen".into());
        }
    }

    pub fn resume_agent(&mut self, node: usize) {
        let now = self.now_us;
        let suspended = self.nodes[node].suspended;
        if let Some(agent) = self.nodes[node].agent.as_mut()
            && agent.frozen
            && !suspended
        {
            agent.frozen = false;
            agent.unfrozen_at = agent.unfrozen_at.max(now);
            self.say(node, 44, |_| "agent goes on".into());
            self.note_resumed();
        }
    }

    /// Asks the agent to stop, as SIGTERM does.
    pub fn shut_down_agent(&mut self, node: usize) {
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.shutting_down = true;
            let events = agent.events.clone();
            self.say(node, 45, |_| "agent is told to stop".into());
            events.post(Event::Shutdown);
        }
    }

    /// Answer of this node's REST API about its PostgreSQL.
    fn rest_answer(&self, node: usize) -> Probe {
        let machine = &self.nodes[node];
        let server = &machine.server;
        let agent = machine.agent.as_ref();
        let status = PeerStatus {
            in_recovery: server.data.as_ref().is_some_and(|data| data.standby_signal),
            // The model of Patroni publishes no status.
            fitness: (agent.map(|agent| agent.fitness).unwrap_or_default())
                .with(machine.nofailover.then_some(Unfit::Nofailover))
                .with(self.watchdog_failed(node).then_some(Unfit::Watchdog)),
            failover_priority: machine.priority,
            site: machine.site.clone(),
            ineligible: agent.and_then(|agent| agent.ineligible.clone()),
            is_diverged: agent.is_some_and(|agent| agent.is_diverged),
            identity: PeerIdentity {
                system_id: server.data.as_ref().map(|data| data.system_id.as_str().to_owned()),
                ..PeerIdentity::default()
            },
            ..PeerStatus::default()
        };
        let Some(data) = server.data.as_ref().filter(|_| server.ready() && server.clients) else {
            return match self.storage_status(node).wal_end.filter(|_| !machine.patroni) {
                Some(end) => Probe::Stopped(PeerStatus {
                    lsn: end.lsn,
                    timeline: Some(end.timeline),
                    ..status
                }),
                None => Probe::Unreachable("its PostgreSQL does not run".into()),
            };
        };
        let abandoned = agent.and_then(|agent| agent.abandoned_timeline);
        let lsn = if server.recovering {
            self.standby_status(node, data.tip).lsn()
        } else {
            Lsn(data.tip.lsn)
        };
        Probe::Answered(PeerStatus {
            in_recovery: server.recovering,
            lsn,
            replayed: self.standby_status(node, data.tip).replayed.filter(|_| server.recovering),
            timeline: Some(hathi_ha::shared_timeline(
                Timeline(self.wal.timeline(data.tip)),
                abandoned,
            )),
            ..status
        })
    }
}

/// The answer as a member of Patroni gets it.
fn for_patroni(mut answer: Probe, standing: Standing) -> Probe {
    if let Probe::Answered(status @ PeerStatus { in_recovery: true, .. }) = &mut answer {
        match standing {
            Standing::Candidate => {}
            Standing::Voter => status.failover_priority = status.failover_priority.min(1),
            Standing::Absent => status.fitness = status.fitness.with([Unfit::Nofailover]),
        }
    }
    answer
}

/// The answer of the primary of another cluster.
fn stranger() -> Probe {
    let identity = PeerIdentity { scope: Some("another".into()), ..PeerIdentity::default() };
    Probe::Answered(PeerStatus {
        lsn: Lsn(u64::MAX),
        timeline: Some(Timeline(99)),
        identity,
        ..PeerStatus::default()
    })
}

impl AgentPorts {
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.shared.lock().unwrap()
    }

    /// All ports of this agent. The caller must not hold the world's lock.
    pub fn ports(&self) -> Ports {
        let watchdog = {
            let world = self.world();
            let agent = world.agent(self.process);
            agent.map_or_else(
                || world.watchdog_of(self.process.node, world.base.timing),
                |agent| agent.watchdog.clone(),
            )
        };
        self.ports_with(watchdog)
    }

    fn ports_with(&self, watchdog: Arc<KernelWatchdog>) -> Ports {
        let all = Arc::new(self.clone());
        Ports {
            watchdog,
            upgrader: all.clone(),
            routers: all.clone(),
            dcs: all.clone(),
            postgres: all.clone(),
            peers: all.clone(),
            promises: all.clone(),
            fence: all.clone(),
            clock: all.clone(),
            configuration: all.clone(),
            publish: all.clone(),
            spawn: all,
        }
    }

    fn promise_guard(&self) -> Arc<PromiseGuard> {
        self.world()
            .agent(self.process)
            .map(|agent| agent.promise_guard.clone())
            .unwrap_or_default()
    }

    pub fn local_now(&self) -> Millis {
        self.world().local(self.process.node)
    }

    pub fn sleep(&self, until: Millis) -> Sleep {
        let until_us = self.world().true_at(self.process.node, until);
        Sleep { world: self.shared.clone(), until_us, asked: false }
    }
}

#[async_trait]
impl Clock for AgentPorts {
    fn now(&self) -> Millis {
        self.local_now()
    }

    fn wall(&self) -> DateTime<Utc> {
        let world = self.world();
        let ahead = world.nodes.get(self.process.node).map_or(0, |node| node.wall_ahead_ms);
        let ms = 1_767_225_600_000 + i64::try_from(world.now_us / MS).unwrap_or(0) + ahead;
        DateTime::from_timestamp_millis(ms).unwrap_or_default()
    }

    async fn sleep_until(&self, at: Millis) {
        self.sleep(at).await;
    }

    fn random(&self, below: u64) -> u64 {
        self.world().random.below(below)
    }
}

impl Spawn for AgentPorts {
    fn spawn(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        let mut world = self.world();
        // It only observes, so no rule for tasks applies to it.
        if name == "measurement of the takeover" {
            return world.spawned.push((self.process, work));
        }
        world.say(self.process.node, 46, |_| format!("task begins: {name}"));
        world.check_task(self.process.node, name);
        world.check_freshness_before(self.process, name);
        if let Some(agent) = world.agent_mut(self.process) {
            agent.tasks.push(name);
        }
        let agent_ports = self.clone();
        let work = async move {
            work.await;
            let mut world = agent_ports.world();
            world.say(agent_ports.process.node, 47, |_| format!("task ends: {name}"));
            if let Some(agent) = world.agent_mut(agent_ports.process)
                && let Some(at) = agent.tasks.iter().position(|task| *task == name)
            {
                agent.tasks.remove(at);
            }
        };
        world.spawned.push((self.process, work.boxed()));
    }
}

#[async_trait]
impl Configuration for AgentPorts {
    fn settings(&self) -> Arc<HaSettings> {
        let world = self.world();
        match world.agent(self.process) {
            Some(agent) => agent.settings.clone(),
            None => Arc::new(world.base.clone()),
        }
    }

    fn dynamic(&self) -> Map<String, Value> {
        self.world().agent(self.process).map(|agent| agent.dynamic.clone()).unwrap_or_default()
    }

    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String> {
        let mut world = self.world();
        let fits = world.watchdog_settings_for(Timing::default());
        let Some(agent) = world.agent_mut(self.process) else { return Ok(()) };
        let new = configured(&agent.settings, dynamic, agent.short_ttl, &fits);
        let (timing, watchdog) = (new.timing, agent.watchdog.clone());
        agent.settings = Arc::new(new);
        agent.dynamic = dynamic.clone();
        watchdog.configure(world.watchdog_settings_for(timing));
        let node = self.process.node;
        world.nodes[node].cached = Some(dynamic.clone());
        world.say(node, 48, |_| "applies a new /config".into());
        if world.agent(self.process).is_some_and(|agent| agent.settings.pause) {
            world.note_pause(node);
        }
        Ok(())
    }

    fn allow_short_ttl(&self, yes: bool) {
        let mut world = self.world();
        let fits = world.watchdog_settings_for(Timing::default());
        let Some(agent) = world.agent_mut(self.process) else { return };
        agent.short_ttl = yes;
        let new = configured(&agent.settings, &agent.dynamic, yes, &fits);
        let (timing, watchdog) = (new.timing, agent.watchdog.clone());
        agent.settings = Arc::new(new);
        watchdog.configure(world.watchdog_settings_for(timing));
        world.say(self.process.node, 49, |_| format!("ttl {} s is in force", timing.ttl));
    }
}

impl Publish for AgentPorts {
    fn publish(&self, seen: LoopStatus) {
        let mut world = self.world();
        let node = self.process.node;
        if let Some(decision) = &seen.decision {
            world.check_replay(node, decision);
        }
        world.count("turns");
        world.note_pause(node);
        let Some(agent) = world.agent_mut(self.process) else { return };
        agent.seen_as_primary = seen.postgres.is_primary;
        agent.abandoned_timeline = seen.abandoned_timeline;
        agent.ineligible.clone_from(&seen.ineligible);
        agent.fitness = seen.fitness;
        agent.standing = seen.standing;
        agent.is_diverged = seen.is_diverged;
        agent.has_problem =
            seen.overdue.is_some() || seen.namesake.is_some() || seen.ineligible.is_some();
        let promised = std::mem::replace(&mut agent.promised_until, seen.failsafe_until);
        // A shorter ttl only shortens the promised time. That is not a new promise.
        if let Some(until) = seen.failsafe_until.filter(|_| seen.failsafe_until > promised) {
            world.check_promises(node, until);
        }
        let Some(agent) = world.agent_mut(self.process) else { return };
        if agent.line != seen.line {
            agent.line.clone_from(&seen.line);
            let code = code_of(&seen.line);
            world.say(node, code, |_| {
                let why: Vec<String> =
                    seen.reasons.iter().map(|why| format!("{}: {}", why.rule, why.why)).collect();
                if why.is_empty() {
                    seen.line
                } else {
                    format!("{}  [{}]", seen.line, why.join("; "))
                }
            });
        } else if world.tracing && std::env::var_os("SIM_VERBOSE").is_some() {
            let until = seen.leader_until.map(|until| world.true_at(node, until) / MS);
            let next = world.true_at(node, seen.next_cycle) / MS;
            let line = format!("t={} {node} turn, until {until:?}, next {next}", world.now_us / MS);
            world.trace.push(line);
        }
    }

    fn report(&self, event: HeartbeatEvent) {
        self.world().note_heartbeat_event(self.process.node, &event);
    }

    fn keeps_decisions(&self) -> bool {
        self.world().watched.recorded
    }
}

impl Fence for AgentPorts {
    fn protect_until(&self, until: Millis) {
        let mut world = self.world();
        if !world.watched.fence_broken {
            world.arm_fence(self.process.node, until);
        }
    }

    fn disarm(&self) {
        self.world().nodes[self.process.node].fence = None;
    }

    fn failure_reason(&self) -> Option<String> {
        self.world().nodes[self.process.node].lacks_guard.then(|| "no guard".to_owned())
    }
}

impl Promises for AgentPorts {
    fn current_promise(&self, now: Millis) -> Option<Promise> {
        self.promise_guard().current_promise(now)
    }

    fn suspend_promises(&self, now: Millis) -> bool {
        self.promise_guard().suspend_promises(now)
    }

    fn resume_promises(&self) {
        self.promise_guard().resume_promises();
    }

    fn end_promise(&self, waived: &Promise) {
        self.promise_guard().end_promise(waived);
        // What was promised to another member goes on, to its earlier end.
        if self.current_promise(self.local_now()).is_none_or(|it| it.until < waived.until) {
            self.world().check_waived_promise(self.process.node);
        }
    }

    fn forget_promise(&self) {
        self.promise_guard().forget_promise();
    }
}

impl Peers for AgentPorts {
    fn heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        ping: Option<Ping>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
        self.ask_for_heartbeats(members, ping, by)
    }

    fn accepts_connections(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        self.connect_to_postgres(conn_url, by, false)
    }

    fn reacts_to_connection(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        self.connect_to_postgres(conn_url, by, true)
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        crate::failsafe::ask(self, members, call, by)
    }

    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        let (answers, stream) = mpsc::unbounded();
        let mut world = self.world();
        let from = self.process;
        world.late_call(from.node);
        if let Some(agent) = world.agent_mut(from) {
            agent.saw_primary = None;
        }
        let end = world.true_at(from.node, by.0);
        let asked = members.len();
        for (name, _) in members {
            let answered = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
            let out = world.random.between(1, 5) * MS;
            let back = world.random.between(1, 5) * MS;
            let to = world.node_of(&name);
            let (sender, done, peer) = (answers.clone(), answered.clone(), name.clone());
            world.after(out, move |world| {
                let Some(to) = to else { return };
                if !world.links[from.node][to] {
                    return;
                }
                let answer = match &world.nodes[to].agent {
                    Some(agent) if agent.frozen => return,
                    Some(agent) if world.is_patroni(from.node) => {
                        for_patroni(world.rest_answer(to), agent.standing)
                    }
                    Some(_) => world.rest_answer(to),
                    None if world.accidents.has_strangers => stranger(),
                    None => Probe::Unreachable("connection refused".into()),
                };
                world.after(back, move |world| {
                    if !world.links[to][from.node]
                        || done.swap(true, std::sync::atomic::Ordering::SeqCst)
                    {
                        return;
                    }
                    if let Probe::Answered(PeerStatus { in_recovery: false, .. }) = &answer
                        && answer != stranger()
                        && !sender.is_closed()
                        && !world.nodes[to].foreign
                        && let Some(agent) = world.agent_mut(from)
                    {
                        agent.saw_primary = Some(peer.clone());
                    }
                    let _ = sender.unbounded_send((peer, answer));
                });
            });
            let sender = answers.clone();
            world.at(end, move |_| {
                if !answered.swap(true, std::sync::atomic::Ordering::SeqCst) {
                    let _ = sender.unbounded_send((name, Probe::Unreachable("timed out".into())));
                }
            });
        }
        stream.take(asked).boxed()
    }
}
