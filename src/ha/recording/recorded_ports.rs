//! Ports that record or replay every call. A new method of a port needs one line here.

use crate::recording::call_log::CallLog;
use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, Expect, Failover, Failsafe, Freshness, History,
    MemberData, MemberName, Millis, Role, State, Status, SyncState as SyncRecord, Timeline, Timing,
    Version,
};
use hathi_model::delta_copy::{DeltaRefusal, DeltaRequest};
use hathi_model::effects::CloneMethod;
use hathi_model::effects::PgError;
use hathi_model::effects::StartMode;
use hathi_model::effects::StartOutcome;
use hathi_model::effects::StopProgress;
use hathi_model::effects::StopRequest;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::observation::ControlData;
use hathi_model::observation::Observation;
use hathi_model::peers::Probe;
use hathi_model::peers::{FailsafeReply, FailsafeRequest, Promise};
use hathi_model::ports::*;
use hathi_model::settings::HaSettings;
use hathi_model::slots::SlotFiles;
use hathi_model::slots::SlotPlan;
use hathi_model::status::LoopStatus;
use hathi_model::upstream::FollowChange;
use hathi_model::upstream::LocalEnd;
use hathi_model::upstream::SourceHistory;
use hathi_model::upstream::TimelineEnd;
use hathi_model::upstream::Upstream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::sync::Arc;

/// All ports of one cycle. `real` is set while recording, and `None` in a replay.
struct RecordedPorts {
    call_log: Arc<CallLog>,
    real: Option<Ports>,
}

/// The ports for a recorded or replayed cycle.
pub fn ports(call_log: &Arc<CallLog>, real: Option<Ports>) -> Ports {
    let recorder = Arc::new(RecordedPorts { call_log: call_log.clone(), real });
    Ports {
        dcs: recorder.clone(),
        postgres: recorder.clone(),
        peers: recorder.clone(),
        promises: recorder.clone(),
        fence: recorder.clone(),
        watchdog: recorder.clone(),
        routers: recorder.clone(),
        clock: recorder.clone(),
        configuration: recorder.clone(),
        publish: recorder.clone(),
        spawn: recorder,
    }
}

/// A call whose answer takes time: its name in the recording, the recorded arguments, the call.
macro_rules! wait {
    ($self:ident, $name:literal, $asked:expr, $port:ident.$method:ident($($argument:expr),*)) => {{
        let real = $self.real.as_ref().map(|real| real.$port.$method($($argument),*));
        $self.call_log.wait($name, $asked, real).await
    }};
}

/// A call without an answer.
macro_rules! done {
    ($self:ident, $name:literal, $asked:expr, $port:ident.$method:ident($($argument:expr),*)) => {{
        if let Some(real) = &$self.real {
            real.$port.$method($($argument),*);
        }
        $self.call_log.done($name, $asked);
    }};
}

#[async_trait]
impl Clock for RecordedPorts {
    fn now(&self) -> Millis {
        let real = self.real.as_ref().map(|real| real.clock.now());
        self.call_log.ask("clock.now", (), real, Millis::default)
    }

    fn wall(&self) -> DateTime<Utc> {
        let real = self.real.as_ref().map(|real| real.clock.wall());
        self.call_log.ask("clock.wall", (), real, DateTime::default)
    }

    async fn sleep_until(&self, at: Millis) {
        wait!(self, "clock.sleep_until", at, clock.sleep_until(at))
    }

    fn random(&self, below: u64) -> u64 {
        let real = self.real.as_ref().map(|real| real.clock.random(below));
        self.call_log.ask("clock.random", below, real, || 0)
    }
}

impl Spawn for RecordedPorts {
    /// A cycle itself never calls this.
    fn spawn(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        done!(self, "spawn.spawn", name, spawn.spawn(name, work));
    }
}

#[async_trait]
impl Configuration for RecordedPorts {
    fn settings(&self) -> Arc<HaSettings> {
        self.call_log.settings(self.real.as_ref().map(|real| real.configuration.settings()))
    }

    fn dynamic(&self) -> Map<String, Value> {
        let real = self.real.as_ref().map(|real| real.configuration.dynamic());
        self.call_log.ask("configuration.dynamic", (), real, Map::new)
    }

    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String> {
        wait!(self, "configuration.apply", dynamic, configuration.apply(dynamic))
    }

    fn allow_short_ttl(&self, yes: bool) {
        done!(self, "configuration.allow_short_ttl", yes, configuration.allow_short_ttl(yes));
    }
}

impl Publish for RecordedPorts {
    fn publish(&self, seen: LoopStatus) {
        if let Some(real) = &self.real {
            real.publish.publish(seen);
        }
    }
}

impl Fence for RecordedPorts {
    fn protect_until(&self, until: Millis) {
        done!(self, "fence.protect_until", until, fence.protect_until(until));
    }

    fn disarm(&self) {
        done!(self, "fence.disarm", (), fence.disarm());
    }

    fn broken(&self) -> Option<String> {
        let real = self.real.as_ref().map(|real| real.fence.broken());
        self.call_log.ask("fence.broken", (), real, || None)
    }
}

impl Watchdog for RecordedPorts {
    fn activate(&self, until: Millis) -> Result<(), String> {
        let real = self.real.as_ref().map(|real| real.watchdog.activate(until));
        self.call_log.ask("watchdog.activate", until, real, || Ok(()))
    }

    fn keep_alive(&self, until: Millis) {
        done!(self, "watchdog.keep_alive", until, watchdog.keep_alive(until));
    }

    fn disable(&self) {
        done!(self, "watchdog.disable", (), watchdog.disable());
    }

    fn unhealthy(&self) -> Option<String> {
        let real = self.real.as_ref().map(|real| real.watchdog.unhealthy());
        self.call_log.ask("watchdog.unhealthy", (), real, || None)
    }
}

/// No cycle calls these, only tasks and the HA loop do.
#[async_trait]
impl Routers for RecordedPorts {
    fn announce(&self, handover: Option<&AnnouncedHandover>) {
        let id = handover.map(|handover| &handover.id);
        done!(self, "routers.announce", id, routers.announce(handover));
    }

    async fn paused(&self, id: &str, by: Deadline) -> bool {
        wait!(self, "routers.paused", (id, by), routers.paused(id, by))
    }

    async fn show_server(&self) {
        wait!(self, "routers.show_server", (), routers.show_server())
    }
}

/// Answers that arrive one by one, each recorded when it arrives.
fn answers<T: Serialize + DeserializeOwned + Send + 'static>(
    call_log: &Arc<CallLog>,
    name: &'static str,
    real: Option<BoxStream<'static, T>>,
) -> BoxStream<'static, T> {
    let call_log = call_log.clone();
    match real {
        Some(real) => real
            .map(Some)
            .chain(stream::once(async { None }))
            .map(move |answer| {
                call_log.note(name, &(), &answer);
                answer
            })
            .take_while(|answer| std::future::ready(answer.is_some()))
            .filter_map(std::future::ready)
            .boxed(),
        None => stream::poll_fn(move |context| call_log.poll(name, &Value::Null, context.waker()))
            .boxed(),
    }
}

impl Peers for RecordedPorts {
    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        self.call_log.done("peers.probe", (&members, by));
        let real = self.real.as_ref().map(|real| real.peers.probe(members, by));
        answers(&self.call_log, "peers.probe_answer", real)
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        self.call_log.done("peers.failsafe", (&members, &call, by));
        let real = self.real.as_ref().map(|real| real.peers.failsafe(members, call, by));
        answers(&self.call_log, "peers.failsafe_reply", real)
    }
}

impl Promises for RecordedPorts {
    fn promised(&self, now: Millis) -> Option<Promise> {
        let real = self.real.as_ref().map(|real| real.promises.promised(now));
        self.call_log.ask("promises.promised", now, real, || None)
    }

    fn claim(&self, now: Millis) -> bool {
        let real = self.real.as_ref().map(|real| real.promises.claim(now));
        self.call_log.ask("promises.claim", now, real, || false)
    }

    fn disclaim(&self) {
        done!(self, "promises.disclaim", (), promises.disclaim());
    }

    fn forget_promise(&self) {
        done!(self, "promises.forget_promise", (), promises.forget_promise());
    }
}

#[async_trait]
impl Dcs for RecordedPorts {
    fn kind(&self) -> &'static str {
        self.real.as_ref().map_or("recording", |real| real.dcs.kind())
    }

    fn set_timing(&self, timing: Timing) {
        done!(self, "dcs.set_timing", timing, dcs.set_timing(timing));
    }

    /// No cycle calls this, only the configuration does.
    fn shortest_ttl(&self) -> u32 {
        self.real.as_ref().map_or(Timing::SHORTEST_TTL, |real| real.dcs.shortest_ttl())
    }

    /// Not recorded, for the same reason.
    fn longest_ttl(&self) -> Option<u32> {
        self.real.as_ref().and_then(|real| real.dcs.longest_ttl())
    }

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        wait!(self, "dcs.load", (freshness, by), dcs.load(freshness, by))
    }

    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.acquire_leader", by, dcs.acquire_leader(by))
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.take_leader", by, dcs.take_leader(by))
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.renew_leader", by, dcs.renew_leader(by))
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.release_leader", (status, by), dcs.release_leader(status, by))
    }

    async fn write_member(&self, data: &MemberData, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.write_member", (data, by), dcs.write_member(data, by))
    }

    async fn write_status(&self, status: &Status, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.write_status", (status, by), dcs.write_status(status, by))
    }

    async fn write_failsafe(&self, failsafe: &Failsafe, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.write_failsafe", (failsafe, by), dcs.write_failsafe(failsafe, by))
    }

    async fn write_initialize(
        &self,
        value: &str,
        expect: Expect,
        by: Deadline,
    ) -> Result<(), DcsError> {
        let asked = (value, expect, by);
        wait!(self, "dcs.write_initialize", asked, dcs.write_initialize(value, expect, by))
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.delete_initialize", by, dcs.delete_initialize(by))
    }

    async fn write_config(
        &self,
        config: &Map<String, Value>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let asked = (config, expect, by);
        wait!(self, "dcs.write_config", asked, dcs.write_config(config, expect, by))
    }

    async fn write_failover(
        &self,
        failover: &Failover,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let asked = (failover, expect, by);
        wait!(self, "dcs.write_failover", asked, dcs.write_failover(failover, expect, by))
    }

    async fn write_sync(
        &self,
        sync: &SyncRecord,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        wait!(self, "dcs.write_sync", (sync, expect, by), dcs.write_sync(sync, expect, by))
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.delete_sync", (expect, by), dcs.delete_sync(expect, by))
    }

    async fn write_history(&self, history: &History, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.write_history", (history, by), dcs.write_history(history, by))
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        wait!(self, "dcs.delete_cluster", by, dcs.delete_cluster(by))
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        match &self.real {
            Some(real) => real.dcs.watch(),
            None => stream::pending().boxed(),
        }
    }
}

#[async_trait]
impl Postgres for RecordedPorts {
    async fn observe(&self, by: Deadline) -> Observation {
        wait!(self, "postgres.observe", by, postgres.observe(by))
    }

    async fn control(&self, by: Deadline) -> Option<ControlData> {
        wait!(self, "postgres.control", by, postgres.control(by))
    }

    fn set_role(&self, role: Role) {
        done!(self, "postgres.set_role", role, postgres.set_role(role));
    }

    fn set_target_timeline(&self, timeline: Option<Timeline>) {
        done!(
            self,
            "postgres.set_target_timeline",
            timeline,
            postgres.set_target_timeline(timeline)
        );
    }

    fn note_kept_data(&self, data: Option<&hathi_model::observation::DivergedData>) {
        done!(self, "postgres.note_kept_data", data, postgres.note_kept_data(data));
    }

    fn set_state(&self, state: State) {
        done!(self, "postgres.set_state", state, postgres.set_state(state));
    }

    fn report_role_change(&self) {
        done!(self, "postgres.report_role_change", (), postgres.report_role_change());
    }

    fn report_demotion(&self) {
        done!(self, "postgres.report_demotion", (), postgres.report_demotion());
    }

    fn stop_blocked_by(&self) -> Option<String> {
        let real = self.real.as_ref().map(|real| real.postgres.stop_blocked_by());
        self.call_log.ask("postgres.stop_blocked_by", (), real, || None)
    }

    async fn archives(&self, by: Deadline) -> bool {
        wait!(self, "postgres.archives", by, postgres.archives(by))
    }

    async fn archive_shutdown_checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        wait!(
            self,
            "postgres.archive_shutdown_checkpoint",
            by,
            postgres.archive_shutdown_checkpoint(by)
        )
    }

    async fn follow_change(&self, upstream: Option<&Upstream>, by: Deadline) -> FollowChange {
        wait!(self, "postgres.follow_change", (upstream, by), postgres.follow_change(upstream, by))
    }

    async fn follow_by_reload(
        &self,
        upstream: Option<&Upstream>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let asked = (upstream, by);
        wait!(self, "postgres.follow_by_reload", asked, postgres.follow_by_reload(upstream, by))
    }

    async fn set_sync_names(&self, names: Option<&str>, by: Deadline) -> Result<(), PgError> {
        wait!(self, "postgres.set_sync_names", (names, by), postgres.set_sync_names(names, by))
    }

    async fn set_slots(&self, plan: &SlotPlan, by: Deadline) -> Result<(), PgError> {
        wait!(self, "postgres.set_slots", (plan, by), postgres.set_slots(plan, by))
    }

    async fn read_logical_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        let asked = (source, names);
        wait!(
            self,
            "postgres.read_logical_slots",
            asked,
            postgres.read_logical_slots(source, names)
        )
    }

    async fn write_logical_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        wait!(self, "postgres.write_logical_slots", files, postgres.write_logical_slots(files))
    }

    async fn ready_failover_slots(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Vec<String>, PgError> {
        let asked = (member, by);
        wait!(
            self,
            "postgres.ready_failover_slots",
            asked,
            postgres.ready_failover_slots(member, by)
        )
    }

    async fn checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        wait!(self, "postgres.checkpoint", by, postgres.checkpoint(by))
    }

    async fn local_history(&self, timeline: Timeline, by: Deadline) -> Option<Vec<TimelineEnd>> {
        wait!(self, "postgres.local_history", (timeline, by), postgres.local_history(timeline, by))
    }

    async fn local_end(&self, by: Deadline) -> Option<LocalEnd> {
        wait!(self, "postgres.local_end", by, postgres.local_end(by))
    }

    async fn source_history(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        wait!(self, "postgres.source_history", (source, by), postgres.source_history(source, by))
    }

    fn cancel(&self) {
        done!(self, "postgres.cancel", (), postgres.cancel());
    }

    fn clear_cancel(&self) {
        done!(self, "postgres.clear_cancel", (), postgres.clear_cancel());
    }

    // Long operations belong to tasks. They are here because the trait has them.

    async fn bootstrap(&self) -> Result<(), PgError> {
        wait!(self, "postgres.bootstrap", (), postgres.bootstrap())
    }

    async fn post_bootstrap(&self) -> Result<(), PgError> {
        wait!(self, "postgres.post_bootstrap", (), postgres.post_bootstrap())
    }

    async fn set_data_dir_aside(&self) -> Result<(), PgError> {
        wait!(self, "postgres.set_data_dir_aside", (), postgres.set_data_dir_aside())
    }

    async fn check_delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        wait!(self, "postgres.check_delta_copy", request, postgres.check_delta_copy(request))
    }

    async fn delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        wait!(self, "postgres.delta_copy", request, postgres.delta_copy(request))
    }

    async fn clone_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError> {
        let real = self.real.as_ref().map(|real| Postgres::clone_from(&*real.postgres, source, by));
        self.call_log.wait("postgres.clone_from", (source, by), real).await
    }

    async fn start(&self, how: StartMode, by: Deadline) -> Result<StartOutcome, PgError> {
        wait!(self, "postgres.start", (how.clone(), by), postgres.start(how.clone(), by))
    }

    async fn prepare_stop(&self, how: &StopRequest) {
        wait!(self, "postgres.prepare_stop", how, postgres.prepare_stop(how))
    }

    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
        self.call_log.done("postgres.stop", how.clone());
        match &self.real {
            Some(real) => real.postgres.stop(how),
            None => stream::empty().boxed(),
        }
    }

    async fn pre_promote(&self) -> Result<(), PgError> {
        wait!(self, "postgres.pre_promote", (), postgres.pre_promote())
    }

    async fn promote(&self, by: Deadline) -> Result<(), PgError> {
        wait!(self, "postgres.promote", by, postgres.promote(by))
    }

    async fn recover_in_single_user_mode(&self) -> Result<(), PgError> {
        wait!(self, "postgres.single_user", (), postgres.recover_in_single_user_mode())
    }

    async fn rewind(&self, source: &Upstream) -> Result<(), PgError> {
        wait!(self, "postgres.rewind", source, postgres.rewind(source))
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        wait!(self, "postgres.remove_data_dir", (), postgres.remove_data_dir())
    }
}
