//! The port to the model of PostgreSQL: how long operations take, and what remains of them if the agent dies
//! in the middle.

use crate::agent::AgentPorts;
use crate::world::{MS, World};
use async_trait::async_trait;
use futures::channel::{mpsc, oneshot};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hathi_dcs::{Deadline, Lsn, Millis, Role, State, Timeline};
use hathi_model::effects::{
    AbandonedReceivers, CloneMethod, PgError, StartMode, StartOutcome, StopMode, StopProgress,
    StopRequest, WalReceivers,
};
use hathi_model::heartbeat::{StallCause, WalSample};
use hathi_model::observation::{
    ControlData, ControlState, DataDirContent, DivergedData, Observation, ReplicationStatus,
    ServerDetails, ServerStatus,
};
use hathi_model::operation::Operations;
use hathi_model::ports::Postgres;
use hathi_model::restore::{RestoreCheck, RestoreTarget};
use hathi_model::slots::{SlotFiles, SlotPlan};
use hathi_model::task::RestoreWork;
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd, Upstream};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Effect of the agent's death on an operation that it waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkKind {
    /// A child process of the agent. It dies with the agent.
    Child,
    /// Work of the postmaster. It continues.
    Server,
}

pub fn failed(what: &'static str, why: &str) -> PgError {
    PgError::Failed { what, why: why.to_owned() }
}

impl AgentPorts {
    /// Waits for an operation that takes `takes_us` and then has its effect.
    async fn work<T: Send + 'static>(
        &self,
        kind: WorkKind,
        takes_us: u64,
        by: Option<Deadline>,
        what: &'static str,
        effect: impl FnOnce(&mut World) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let (done, waits) = oneshot::channel();
        let (cancel, cancelled) = oneshot::channel::<()>();
        let asked = {
            let mut world = self.world();
            let now = world.local(self.process.node);
            let Some(agent) = world.agent_mut(self.process) else { return Err(PgError::Cancelled) };
            if agent.cancelled {
                return Err(PgError::Cancelled);
            }
            agent.cancels.retain(|cancel| !cancel.is_canceled());
            agent.cancels.push(cancel);
            world.after(takes_us, move |world| {
                if kind == WorkKind::Server || !done.is_canceled() {
                    let result = effect(world);
                    let _ = done.send(result);
                }
            });
            now
        };
        let by = by.unwrap_or(Deadline(Millis(u64::MAX)));
        futures::select_biased! {
            result = waits.fuse() => result.unwrap_or(Err(PgError::Cancelled)),
            _ = cancelled.fuse() => Err(PgError::Cancelled),
            () = self.sleep(by.0).fuse() => {
                let waited_ms = self.local_now().since(asked);
                Err(PgError::TimedOut { what, waited_ms })
            }
        }
    }

    /// Sends a query, which the server answers unless it is frozen or dead.
    async fn query<T: Send + 'static>(
        &self,
        by: Deadline,
        what: &'static str,
        answer: impl FnOnce(&mut World) -> T + Send + 'static,
    ) -> Result<T, PgError> {
        let node = self.process.node;
        let takes = self.world().random.between(1, 6) * MS;
        let (done, waits) = oneshot::channel();
        {
            let mut world = self.world();
            world.after(takes, move |world| {
                let server = &world.nodes[node].server;
                // A server that shuts down has disconnected all clients, the agent too.
                if server.ready() && server.clients && !server.frozen {
                    let answer = answer(world);
                    let _ = done.send(Ok(answer));
                } else if !server.frozen {
                    let _ = done.send(Err(failed(what, "no server")));
                } else {
                    // The query never returns: the connection hangs.
                    let epoch = server.epoch;
                    world.when_thawed(node, epoch, move |_| drop(done));
                }
            });
        }
        let late = PgError::TimedOut { what, waited_ms: 0 };
        futures::select_biased! {
            result = waits.fuse() => result.unwrap_or(Err(late)),
            () = self.sleep(by.0).fuse() => Err(late),
        }
    }

    /// Returns the agent's knowledge about its PostgreSQL without a query.
    pub fn last_known(&self) -> Observation {
        self.observation(false)
    }

    pub fn observation(&self, silent: bool) -> Observation {
        let mut world = self.world();
        let node = self.process.node;
        world.observe_half_copy(node);
        let timeline = Timeline(world.timeline(node));
        let server = &world.nodes[node].server;
        let alive = server.alive();
        let data_dir =
            if server.data.is_some() { DataDirContent::Present } else { DataDirContent::Empty };
        let (seen, slots) = match &server.data {
            _ if !alive => (ServerStatus::Down, Vec::new()),
            _ if silent => (ServerStatus::Unresponsive("the query timed out".into()), Vec::new()),
            _ if !server.ready() || server.locks_clients_out => {
                (ServerStatus::Starting, Vec::new())
            }
            None => (ServerStatus::Unresponsive("no data".into()), Vec::new()),
            Some(data) => {
                let lsn = Lsn(data.tip.lsn);
                let seen = if server.recovering {
                    ServerStatus::Standby(world.standby_status(node, data.tip))
                } else {
                    ServerStatus::Primary { timeline, lsn }
                };
                (seen, world.observed_slots(node))
            }
        };
        // Only the epoch of the server is used; the other details are not read.
        let details = server.ready().then(|| ServerDetails {
            postmaster_start_time: server.epoch.to_string(),
            ..ServerDetails::default()
        });
        let replication = if matches!(seen, ServerStatus::Primary { .. }) {
            world.replication(node)
        } else if matches!(seen, ServerStatus::Standby(_)) {
            let (failover, is_unproven) =
                (world.failover_slots(node), world.has_unread_names(node));
            let consumers = world.observed_consumers(node);
            ReplicationStatus { failover, is_unproven, consumers, ..Default::default() }
        } else {
            Default::default()
        };
        let server = &world.nodes[node].server;
        let system_id = server.data.as_ref().map(|data| data.system_id.clone());
        let half_written = server.data.as_ref().and_then(|data| data.half_written.as_ref());
        let unfinished_rewind = half_written.map(|half| half.rewind.clone());
        let machine = &world.nodes[node];
        let fast_stop_ms = (machine.slow > 1).then(|| machine.slow * 100);
        let hangs = machine.disk_hangs_since.map_or(0, |since| (world.now_us - since) / MS);
        let disk_stalls_ms = if world.base.primary_disk_timeout_ms > 0 { hangs } else { 0 };
        let now = world.local(node);
        let can_rewind = world.watched.can_rewind;
        let storage = world.marked_storage_status(node);
        let hang = if silent { world.observe_hang(self.process) } else { Default::default() };
        let answers = matches!(seen, ServerStatus::Primary { .. } | ServerStatus::Standby(_));
        let joins = answers && std::mem::take(&mut world.nodes[node].server.joins);
        let mut seen_role = None;
        if let Some(agent) = world.agent_mut(self.process) {
            // The server became ready after the wait for it had ended.
            if answers && (agent.state == State::Starting || joins) {
                agent.state = State::Running;
                agent.state_since = now;
            }
            if joins {
                let primary = matches!(seen, ServerStatus::Primary { .. });
                agent.role = if primary { Role::Primary } else { Role::Replica };
            }
            seen_role = Some((agent.state, agent.state_since, agent.role));
        }
        let (state, state_since, role) =
            seen_role.unwrap_or((State::Stopped, now, Role::Uninitialized));
        let is_primary = match &seen {
            ServerStatus::Primary { .. } => true,
            ServerStatus::Standby(_) => false,
            // As the real port does: until the server answers, its role is the one that it was started with.
            ServerStatus::Starting | ServerStatus::Unresponsive(_) => {
                matches!(role, Role::Primary | Role::Promoted)
            }
            ServerStatus::Down => false,
        };
        Observation {
            data_dir,
            alive,
            state,
            state_since,
            role,
            server: seen,
            system_id,
            slots,
            pending_restart: BTreeMap::new(),
            details,
            can_rewind,
            is_primary,
            replication,
            fast_stop_ms,
            disk_stalls_ms,
            copy_progress: None,
            unfinished_rewind: unfinished_rewind.filter(|_| !is_primary),
            start_stalls_ms: 0,
            hang,
            archive_wait_ms: 0,
            refuses_sessions: false,
            copy_failure: None,
            copy_choice: None,
            tries_delta_copy: false,
            pending_step: None,
            is_unused_copy: false,
            storage,
        }
    }

    fn upstream_node(&self, upstream: Option<&Upstream>) -> Option<usize> {
        upstream.and_then(|upstream| self.world().node_of(&upstream.name))
    }

    fn state(&self, state: State) {
        self.set_state(state);
    }
}

/// Returns the upstream if its server runs and this node can reach it.
pub fn answers(world: &World, node: usize, source: Option<usize>) -> Result<usize, PgError> {
    let source = source.ok_or_else(|| failed("connect", "no such host"))?;
    let server = &world.nodes[source].server;
    let is_reached = world.connected(node, source) && !server.is_port_closed;
    if server.ready() && server.clients && !server.frozen && is_reached {
        Ok(source)
    } else {
        Err(failed("connect", "the source does not answer"))
    }
}

#[async_trait]
impl Postgres for AgentPorts {
    async fn observe(&self, by: Deadline) -> Observation {
        let node = self.process.node;
        let (alive, frozen) = {
            let mut world = self.world();
            let now = world.now_us;
            if let Some(agent) = world.agent_mut(self.process) {
                agent.observed.postgres = now;
                agent.saw_primary = None;
            }
            (world.nodes[node].server.alive(), world.nodes[node].server.frozen)
        };
        if !alive {
            return self.observation(false);
        }
        let asked = self.query(by, "query", |_| ()).await;
        let sent_away = {
            let world = self.world();
            let server = &world.nodes[node].server;
            server.ready() && !server.clients
        };
        let is_overloaded = self.world().single_faults.overloaded == Some(node);
        self.observation(is_overloaded || asked.is_err() && (frozen || sent_away))
    }

    async fn sample_wal(&self, by: Deadline) -> WalSample {
        let node = self.process.node;
        match self.query(by, "sample", move |world| world.wal_sample(node)).await {
            Ok(sample) => sample,
            Err(_) if self.world().nodes[node].server.frozen => WalSample::Silent,
            Err(_) => WalSample::Down,
        }
    }

    async fn find_wal_wait(&self, by: Deadline) -> Option<StallCause> {
        let node = self.process.node;
        let find = move |world: &mut World| {
            let server = world.server(node);
            server
                .waiting
                .map(|_| StallCause::Standbys)
                .or(server.wal_hangs.then_some(StallCause::Disk))
        };
        self.query(by, "waits", find).await.ok().flatten()
    }

    /// The model has no WAL but that of its clients, so only a primary whose disk hangs owes any.
    async fn request_commit(&self, primary: &Upstream, _: Deadline) -> bool {
        let world = self.world();
        world.node_of(&primary.name).is_some_and(|node| world.nodes[node].server.wal_hangs)
    }

    async fn can_write(&self, by: Deadline) -> bool {
        let hangs = {
            let world = self.world();
            let machine = &world.nodes[self.process.node];
            machine.disk_hangs_since.is_some() || machine.server.wal_hangs
        };
        if hangs {
            self.sleep(by.0).await;
        }
        !hangs
    }

    fn lock_out_clients(&self, yes: bool) {
        let mut world = self.world();
        let server = world.server(self.process.node);
        server.is_locked_out = yes;
        server.waiting.take_if(|_| yes);
    }

    async fn control(&self, _by: Deadline) -> Option<ControlData> {
        let world = self.world();
        let data = world.nodes[self.process.node].server.data.as_ref()?;
        let min = data.min_recovery;
        Some(ControlData {
            state: data.control,
            system_id: Some(data.system_id.clone()),
            checkpoint: Lsn(data.checkpoint),
            checkpoint_timeline: Timeline(data.checkpoint_timeline),
            min_recovery_end: Lsn(min.map_or(0, |tip| tip.lsn)),
            min_recovery_timeline: min.map(|tip| Timeline(world.wal.timeline(tip))),
            has_standby_signal: data.standby_signal,
            has_backup_label: data.backup_label,
        })
    }

    fn set_role(&self, role: Role) {
        let mut world = self.world();
        if let Some(agent) = world.agent_mut(self.process) {
            agent.role = role;
        }
    }

    fn set_target_timeline(&self, timeline: Option<Timeline>) {
        if let Some(agent) = self.world().agent_mut(self.process) {
            agent.target_timeline = timeline;
        }
    }

    fn note_records(&self, note: &hathi_model::cluster_notes::RecordsNote) {
        if let Some(data) = &mut self.world().server(self.process.node).data {
            data.records = Some(note.clone());
        }
    }

    fn note_operations(&self, operations: &Operations) {
        if let Some(data) = &mut self.world().server(self.process.node).data {
            let has_any = *operations != Operations::default();
            data.operations = has_any.then(|| Arc::new(operations.clone()));
        }
    }

    fn note_cluster_seen(&self) {
        self.world().nodes[self.process.node].has_seen_data = true;
    }

    fn note_kept_data(&self, kept: Option<&DivergedData>) {
        if let Some(data) = &mut self.world().server(self.process.node).data {
            data.kept = kept.cloned();
        }
    }

    fn set_state(&self, state: State) {
        let mut world = self.world();
        let now = world.local(self.process.node);
        if let Some(agent) = world.agent_mut(self.process)
            && agent.state != state
        {
            agent.state = state;
            agent.state_since = now;
        }
    }

    fn report_role_change(&self) {}

    fn report_demotion(&self) {}

    fn stop_blocked_by(&self) -> Option<String> {
        None
    }

    async fn archives(&self, _by: Deadline) -> bool {
        false
    }

    async fn archive_shutdown_checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        self.work(WorkKind::Child, 200 * MS, Some(by), "archive_command", |_| Ok(())).await
    }

    async fn follow_change(&self, upstream: Option<&Upstream>, _by: Deadline) -> FollowChange {
        let wanted = self.upstream_node(upstream);
        let world = self.world();
        let server = &world.nodes[self.process.node].server;
        let Some(data) = &server.data else { return FollowChange::Nothing };
        if server.alive() && !server.recovering {
            FollowChange::Restart
        } else if data.conninfo == wanted
            && server.slotless_upstream
                == wanted.filter(|_| upstream.is_some_and(|it| it.lacks_slot))
        {
            FollowChange::Nothing
        } else {
            FollowChange::Reload
        }
    }

    async fn follow_by_reload(
        &self,
        upstream: Option<&Upstream>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let wanted = self.upstream_node(upstream);
        let node = self.process.node;
        let slotless = wanted.filter(|_| upstream.is_some_and(|upstream| upstream.lacks_slot));
        self.query(by, "reload", move |world| {
            world.server(node).slotless_upstream = slotless;
            world.change_upstream(node, wanted);
            world.say(node, 28, |world| {
                let name = wanted.map_or("nobody", |upstream| world.nodes[upstream].name.as_str());
                format!("postgres follows {name}")
            });
        })
        .await
    }

    async fn detach(&self, by: Deadline) -> Result<(), PgError> {
        self.follow_by_reload(None, by).await?;
        let node = self.process.node;
        let takes = self.world().takes(node, 10, 200);
        self.sleep(self.local_now().plus(takes / MS).min(by.0)).await;
        self.query(by, "detach", move |world| world.end_receiver(node)).await
    }

    async fn set_sync_names(&self, names: Option<&str>, by: Deadline) -> Result<(), PgError> {
        self.change_names(names, by).await
    }

    async fn set_slots(&self, plan: &SlotPlan, by: Deadline) -> Result<(), PgError> {
        let node = self.process.node;
        let plan = plan.clone();
        self.query(by, "slots", move |world| world.apply_slot_plan(node, &plan)).await
    }

    async fn read_logical_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        let node = self.process.node;
        let (source, names) = (self.upstream_node(Some(source)), names.to_vec());
        let takes = self.world().random.between(5, 60) * MS;
        let read = self.work(WorkKind::Child, takes, None, "logical slots", move |world| {
            let source = answers(world, node, source)?;
            world.slot_files(source, &names)
        });
        read.await
    }

    async fn write_logical_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        let node = self.process.node;
        self.world().check_copies_apart(node);
        let upstream = self.world().server(node).data.as_ref().and_then(|data| data.conninfo);
        let wait_for = WalReceivers::None;
        let how = StopRequest {
            mode: StopMode::Fast,
            checkpoint: true,
            prepared: false,
            immediate_at: None,
            wait_for,
        };
        let mut steps = Postgres::stop(self, how);
        while steps.next().await.is_some() {}
        self.world().write_slot_files(node, files);
        let by = Deadline(self.local_now().plus(60_000));
        self.start_now(false, upstream, by).await.map(|_| ())
    }

    async fn ready_failover_slots(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Vec<String>, PgError> {
        let node = self.process.node;
        let member = self.upstream_node(Some(member));
        let takes = self.world().random.between(2, 20) * MS;
        let asked = self.work(WorkKind::Child, takes, Some(by), "failover slots", move |world| {
            let member = answers(world, node, member)?;
            Ok(world.ready_logical_slots(member))
        });
        asked.await
    }

    async fn checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        let node = self.process.node;
        let takes = self.world().takes(node, 50, 1_500);
        let epoch = self.world().nodes[node].server.epoch;
        let waits = self.work(WorkKind::Server, takes, Some(by), "checkpoint", move |world| {
            let server = &world.nodes[node].server;
            if server.epoch != epoch || !server.ready() || server.frozen || server.stopping {
                return Err(failed("checkpoint", "the connection was lost"));
            }
            if !server.recovering {
                world.write_checkpoint(node);
            }
            Ok(())
        });
        waits.await
    }

    async fn local_history(&self, timeline: Timeline, _by: Deadline) -> Option<Vec<TimelineEnd>> {
        let world = self.world();
        let tip = world.tip(self.process.node)?;
        let wall = |branch: usize| format!("2026-01-01T00:00:{:02}+00:00", branch % 60);
        (world.wal.timeline(tip) == timeline.0).then(|| world.wal.ends(tip, &wall))
    }

    async fn local_end(&self, by: Deadline) -> Option<LocalEnd> {
        let node = self.process.node;
        let alive = self.world().nodes[node].server.alive();
        if alive {
            let end = self.query(by, "position", move |world| {
                let tip = world.tip(node)?;
                let recovering = world.nodes[node].server.recovering;
                recovering.then(|| LocalEnd {
                    timeline: Timeline(world.wal.timeline(tip)),
                    lsn: Lsn(tip.lsn),
                    was_primary: false,
                    checkpoint_end: None,
                })
            });
            return end.await.ok().flatten();
        }
        let control = self.control(by).await?;
        let end = self.world().nodes[node].server.data.as_ref()?.checkpoint_end;
        let from_checkpoint = LocalEnd {
            timeline: control.checkpoint_timeline,
            lsn: control.checkpoint,
            was_primary: true,
            checkpoint_end: Some(Lsn(end)),
        };
        match control.state {
            ControlState::ShutDown => Some(from_checkpoint),
            ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => {
                if control.min_recovery_end == Lsn(0) {
                    return Some(from_checkpoint);
                }
                Some(LocalEnd {
                    timeline: control.min_recovery_timeline?,
                    lsn: control.min_recovery_end,
                    was_primary: false,
                    checkpoint_end: None,
                })
            }
            ControlState::StartingUp
            | ControlState::ShuttingDown
            | ControlState::InCrashRecovery
            | ControlState::InProduction
            | ControlState::Unknown => None,
        }
    }

    async fn source_history(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        let node = self.process.node;
        let source = self.upstream_node(Some(source));
        let takes = self.world().random.between(2, 20) * MS;
        let asked = self.work(WorkKind::Child, takes, Some(by), "source", move |world| {
            let source = answers(world, node, source)?;
            let tip = world.tip(source).ok_or_else(|| failed("source", "no data"))?;
            if world.accidents.unwelcome == Some(node) {
                return Err(failed("source", "no pg_hba.conf entry for replication"));
            }
            Ok(SourceHistory {
                in_recovery: world.nodes[source].server.recovering,
                timeline: Timeline(world.wal.timeline(tip)),
                ends: world.wal.ends(tip, &|_| "2026-01-01T00:00:00+00:00".into()),
                checkpoint_timeline: Some(Timeline(world.nodes[source].server.checkpointed)),
                oldest: world.nodes[source].server.data.as_ref().map(|data| data.slots.oldest()),
                position: Some(Lsn(tip.lsn)),
                rewind_login_error: world
                    .is_rewind_refused()
                    .then(|| "no pg_hba.conf entry".into()),
            })
        });
        asked.await
    }

    async fn history_after_promotion(
        &self,
        source: &Upstream,
        until: Deadline,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        loop {
            let history = self.source_history(source, by).await?;
            if !history.in_recovery || self.local_now() >= until.0 {
                return Ok(history);
            }
        }
    }

    async fn check_restore(&self, _: &str, _: Option<&RestoreTarget>, _: Deadline) -> RestoreCheck {
        RestoreCheck::Ready { old_data: Vec::new(), missing_majors: Vec::new(), method: None }
    }

    fn cancel(&self) {
        let mut world = self.world();
        if let Some(agent) = world.agent_mut(self.process) {
            agent.cancelled = true;
            let cancels = std::mem::take(&mut agent.cancels);
            drop(world);
            for cancel in cancels {
                let _ = cancel.send(());
            }
        }
    }

    fn clear_cancel(&self) {
        if let Some(agent) = self.world().agent_mut(self.process) {
            agent.cancelled = false;
        }
    }

    async fn bootstrap(&self) -> Result<(), PgError> {
        let node = self.process.node;
        let takes = {
            let mut world = self.world();
            world.check_bootstrap(node);
            world.check_first_cluster(node);
            world.takes(node, 1_000, 3_000)
        };
        self.state(State::Initdb);
        let made = self.work(WorkKind::Child, takes, None, "initdb", move |world| {
            if world.fails(node) {
                return Err(failed("initdb", "no space left on device"));
            }
            let data = world.fresh_data();
            world.server(node).data = Some(data);
            Ok(())
        });
        if let Err(error) = made.await {
            self.state(State::InitdbFailed);
            return Err(error);
        }
        let by = self.local_now().plus(60_000);
        match self.start_now(true, None, Deadline(by)).await? {
            StartOutcome::Ready | StartOutcome::FellBack(_) => Ok(()),
            StartOutcome::StillStarting => Err(failed("start", "took too long")),
        }
    }

    async fn post_bootstrap(&self) -> Result<(), PgError> {
        self.work(WorkKind::Child, 100 * MS, None, "post bootstrap", |_| Ok(())).await
    }

    async fn set_data_dir_aside(&self) -> Result<(), PgError> {
        let node = self.process.node;
        let mut world = self.world();
        world.check_removal(node, "set aside");
        world.server(node).data = None;
        Ok(())
    }

    async fn restore(&self, work: &RestoreWork) -> Result<(), PgError> {
        self.do_restore_work(work).await.map_err(|why| failed("restore", &why))
    }

    async fn find_lack_of_room(&self, _: &Upstream, _: CloneMethod, _: Deadline) -> Option<String> {
        self.world().lacks_room(self.process.node).then(|| "the disk is too small".into())
    }

    async fn prove_source(&self, source: &Upstream, _: CloneMethod) -> Result<(), PgError> {
        let (node, source) = (self.process.node, self.upstream_node(Some(source)));
        let proved = self.work(WorkKind::Child, 200 * MS, None, "pg_basebackup", move |world| {
            answers(world, node, source)?;
            world.server(node).room.is_source_proved = true;
            Ok(())
        });
        proved.await
    }

    async fn clone_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError> {
        let node = self.process.node;
        let source = self.upstream_node(Some(source));
        let takes = {
            let mut world = self.world();
            world.check_effect(node, "clone");
            world.check_removal(node, "clone");
            if by == CloneMethod::FromScratch && world.nodes[node].server.data.is_some() {
                world.check_commits_are_kept(node);
            }
            world.takes(node, 1_000, 8_000)
        };
        self.state(State::CreatingReplica);
        let begun = self.work(WorkKind::Child, 20 * MS, None, "pg_basebackup", move |world| {
            let source = answers(world, node, source)?;
            world.copy_begins(node, source);
            Ok(())
        });
        begun.await?;
        let copied = self.work(WorkKind::Child, takes, None, "pg_basebackup", move |world| {
            let source = answers(world, node, source)?;
            if world.fails(node) {
                return Err(failed("pg_basebackup", "no space left on device"));
            }
            let from = world.nodes[source].server.data.clone();
            let from = from.ok_or_else(|| failed("pg_basebackup", "no data"))?;
            let name = world.nodes[source].name.clone();
            world.say(node, 29, |_| format!("cloned from {name}"));
            world.slots.consumer.forget_copy(node);
            let server = world.server(node);
            (server.data, server.half_copy) = (Some(from.copy()), None);
            Ok(())
        });
        copied.await
    }

    async fn start(&self, how: StartMode, by: Deadline) -> Result<StartOutcome, PgError> {
        let (primary, upstream) = match &how {
            StartMode::AsPrimary => (true, None),
            StartMode::AsStandby(upstream) => (false, self.upstream_node(upstream.as_ref())),
        };
        {
            let mut world = self.world();
            world.check_effect(self.process.node, "start");
            world.check_whole(self.process.node, "start");
            if primary {
                world.check_start_as_primary(self.process.node);
            }
        }
        if primary {
            self.set_role(Role::Primary); // As the real port does.
        }
        self.start_now(primary, upstream, by).await
    }

    /// The checkpoint takes its time when the server is told to stop.
    async fn prepare_stop(&self, _: &StopRequest) {}

    async fn before_stop(&self, _: &StopRequest) {}

    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
        let (steps, stream) = mpsc::unbounded();
        self.state(State::Stopping);
        let mut world = self.world();
        world.check_paused_stop(self.process.node);
        world.reach_stop(self.process.node);
        world.pg_stop(self.process.node, how, steps);
        drop(world);
        let agent_ports = self.clone();
        stream
            .map(move |step| {
                if step == StopProgress::Stopped {
                    agent_ports.state(State::Stopped);
                }
                step
            })
            .boxed()
    }

    fn abandon_receivers(&self, _: &AbandonedReceivers) {}

    async fn pre_promote(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn promote(&self, skipped: &[Timeline], by: Deadline) -> Result<(), PgError> {
        let skipped = skipped.last().map_or(0, |last| last.0);
        let node = self.process.node;
        let (takes, epoch, fails) = {
            let mut world = self.world();
            world.check_effect(node, "promote");
            world.check_promote(node);
            let server = &world.nodes[node].server;
            if !server.ready() || !server.recovering || server.stopping {
                return Err(failed("promote", "not a running standby"));
            }
            let epoch = server.epoch;
            world.server(node).promoting = true;
            world.say(node, 30, |_| "postgres is told to promote".into());
            (world.takes(node, 40, 400), epoch, world.fails(node))
        };
        self.set_role(Role::Promoted);
        let (done, waits) = oneshot::channel();
        {
            let mut world = self.world();
            world.after(takes, move |world| {
                world.when_thawed(node, epoch, move |world| {
                    let server = world.server(node);
                    if fails || server.stopping || !server.ready() {
                        server.promoting = false;
                        return;
                    }
                    // An earlier request may have ended the recovery meanwhile.
                    if server.recovering {
                        world.pg_promoted(node, skipped);
                        world.on_agents_promotion(node);
                    }
                    let _ = done.send(());
                });
            });
        }
        let promoted = self.work(WorkKind::Child, 3_600_000 * MS, Some(by), "promote", |_| Ok(()));
        let result = futures::select_biased! {
            done = waits.fuse() => done.map_err(|_| failed("promote", "the server is gone")),
            other = promoted.fuse() => other,
        };
        match &result {
            Ok(()) => self.set_role(Role::Primary),
            Err(_) => {
                let (recovering, promoting) = {
                    let world = self.world();
                    (world.nodes[node].server.recovering, world.nodes[node].server.promoting)
                };
                self.set_role(match (recovering, promoting) {
                    // The request stands.
                    (true, true) => Role::Promoted,
                    (true, false) => Role::Replica,
                    (false, _) => Role::Primary,
                });
            }
        }
        result
    }

    async fn recover_in_single_user_mode(&self) -> Result<(), PgError> {
        let node = self.process.node;
        let takes = {
            let mut world = self.world();
            world.check_effect(node, "single-user recovery");
            world.check_whole(node, "single-user recovery");
            world.takes(node, 300, 2_000)
        };
        let recovered = self.work(WorkKind::Child, takes, None, "single user", move |world| {
            if world.fails(node) || world.nodes[node].server.alive() {
                return Err(failed("single user", "it could not recover"));
            }
            world.say(node, 31, |_| "recovered in single-user mode".into());
            world.write_checkpoint(node);
            if let Some(data) = &mut world.server(node).data {
                data.control = ControlState::ShutDown;
                data.standby_signal = false;
                data.min_recovery = None;
            }
            Ok(())
        });
        recovered.await
    }

    async fn rewind(&self, source: &Upstream) -> Result<(), PgError> {
        let node = self.process.node;
        let source = self.upstream_node(Some(source));
        let takes = {
            let mut world = self.world();
            world.check_effect(node, "rewind");
            world.check_rewind_source(source);
            world.takes(node, 500, 4_000)
        };
        let begun = self.work(WorkKind::Child, takes / 2, None, "pg_rewind", move |world| {
            world.rewind_begins(node, source)
        });
        let writing = begun.await?;
        let rest = takes - takes / 2;
        let rewound = self.work(WorkKind::Child, rest, None, "pg_rewind", move |world| {
            world.rewind_ends(node, &writing)
        });
        rewound.await
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        let node = self.process.node;
        let mut world = self.world();
        world.check_removal(node, "removed");
        world.check_room_is_needed(node);
        world.check_commits_are_kept(node);
        if world.nodes[node].server.alive() {
            return Err(failed("remove", "a postmaster runs in it"));
        }
        world.say(node, 33, |_| "data directory removed".into());
        world.server(node).data = None;
        Ok(())
    }
}

impl AgentPorts {
    async fn start_now(
        &self,
        primary: bool,
        upstream: Option<usize>,
        by: Deadline,
    ) -> Result<StartOutcome, PgError> {
        let node = self.process.node;
        let epoch = {
            let mut world = self.world();
            let server = &world.nodes[node].server;
            if server.alive() {
                return Ok(StartOutcome::Ready);
            }
            if server.data.is_none() {
                return Err(failed("start", "no data directory"));
            }
            if let Some(agent) = world.agent(self.process)
                && agent.cancelled
            {
                return Err(PgError::Cancelled);
            }
            world.pg_start(node, primary, upstream)
        };
        self.state(State::Starting);
        loop {
            let (ready, same) = {
                let world = self.world();
                let server = &world.nodes[node].server;
                (server.ready(), server.epoch == epoch)
            };
            if !same {
                self.state(State::StartFailed);
                return Err(failed("start", "the postmaster ended"));
            }
            if ready {
                self.state(State::Running);
                return Ok(StartOutcome::Ready);
            }
            let cancelled = self.world().agent(self.process).is_none_or(|agent| agent.cancelled);
            if cancelled {
                return Err(PgError::Cancelled);
            }
            if self.local_now() >= by.0 {
                return Ok(StartOutcome::StillStarting);
            }
            let next = self.local_now().plus(50);
            self.sleep(next.min(by.0)).await;
        }
    }
}
