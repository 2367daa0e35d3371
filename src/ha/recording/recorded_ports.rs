//! Ports that record or replay every call. A new method of a port needs one line here.

use crate::recording::call_log::CallLog;
use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use hathi_dcs::{
    Change, CitusGroup, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, GroupViews,
    MemberName, Millis, Record, Role, State, Status, Timeline, Timing, Version,
};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::delta_copy::{DeltaRefusal, DeltaRequest};
use hathi_model::effects::{
    AbandonedReceivers, CloneMethod, PgError, StartMode, StartOutcome, StopProgress, StopRequest,
};
use hathi_model::ha_settings::HaSettings;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_model::observation::{ControlData, DivergedData, Observation};
use hathi_model::operation::Operations;
use hathi_model::peers::{FailsafeReply, FailsafeRequest, Probe, Promise};
use hathi_model::ports::*;
use hathi_model::restore::{RestoreCheck, RestoreTarget};
use hathi_model::slots::{SlotFiles, SlotPlan};
use hathi_model::status::LoopStatus;
use hathi_model::task::RestoreWork;
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd, Upstream};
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
        // Only tasks use it, and they are not recorded.
        upgrader: Arc::new(hathi_model::upgrade::NoUpgrader),
        clock: recorder.clone(),
        configuration: recorder.clone(),
        publish: recorder.clone(),
        spawn: recorder,
    }
}

/// Implements a port. `wait`: calls whose answer takes time. `ask`: calls that are answered at once; a replay that
/// differs from the recording gets the default value. `done`: calls without an answer. `other`: methods that are
/// written by hand. In the recording a call is named `port.method`.
macro_rules! recorded_port {
    (
        $trait:ident as $port:ident,
        $(wait { $($wait:ident($($w:ident: $wt:ty),*) $(-> $wr:ty)?;)* })?
        $(ask { $($ask:ident($($a:ident: $at:ty),*) -> $ar:ty;)* })?
        $(done { $($done:ident($($d:ident: $dt:ty),*);)* })?
        $(other { $($other:tt)* })?
    ) => {
        #[async_trait]
        impl $trait for RecordedPorts {
            $($(async fn $wait(&self, $($w: $wt),*) $(-> $wr)? {
                let real = self.real.as_ref().map(|real| $trait::$wait(&*real.$port, $(Clone::clone(&$w)),*));
                self.call_log.log_async_call(concat!(stringify!($port), ".", stringify!($wait)), ($($w),*), real).await
            })*)?
            $($(fn $ask(&self, $($a: $at),*) -> $ar {
                let real = self.real.as_ref().map(|real| real.$port.$ask($($a),*));
                self.call_log.log_query(concat!(stringify!($port), ".", stringify!($ask)), ($($a),*), real, Default::default)
            })*)?
            $($(fn $done(&self, $($d: $dt),*) {
                if let Some(real) = &self.real {
                    real.$port.$done($($d),*);
                }
                self.call_log.log_effect(concat!(stringify!($port), ".", stringify!($done)), ($($d),*));
            })*)?
            $($($other)*)?
        }
    };
}

recorded_port! {
    Clock as clock,
    wait {
        sleep_until(at: Millis);
    }
    ask {
        now() -> Millis;
        wall() -> DateTime<Utc>;
        random(below: u64) -> u64;
    }
}

impl Spawn for RecordedPorts {
    /// A cycle itself never calls this.
    fn spawn(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        if let Some(real) = &self.real {
            real.spawn.spawn(name, work);
        }
        self.call_log.log_effect("spawn.spawn", name);
    }
}

recorded_port! {
    Configuration as configuration,
    wait {
        apply(dynamic: &Map<String, Value>) -> Result<(), String>;
    }
    ask {
        dynamic() -> Map<String, Value>;
    }
    done {
        allow_short_ttl(yes: bool);
    }
    other {
        fn settings(&self) -> Arc<HaSettings> {
            self.call_log.settings(self.real.as_ref().map(|real| real.configuration.settings()))
        }
    }
}

impl Publish for RecordedPorts {
    fn publish(&self, status: LoopStatus) {
        if let Some(real) = &self.real {
            real.publish.publish(status);
        }
    }
}

recorded_port! {
    Fence as fence,
    ask {
        failure_reason() -> Option<String>;
    }
    done {
        protect_until(until: Millis);
        disarm();
    }
}

recorded_port! {
    Watchdog as watchdog,
    ask {
        failure_reason() -> Option<String>;
    }
    done {
        keep_alive(until: Millis);
        disable();
    }
    other {
        fn activate(&self, until: Millis) -> Result<(), String> {
            let real = self.real.as_ref().map(|real| real.watchdog.activate(until));
            self.call_log.log_query("watchdog.activate", until, real, || Ok(()))
        }
    }
}

// No cycle calls these, only tasks and the HA loop do.
recorded_port! {
    Routers as routers,
    wait {
        paused(id: &str, by: Deadline) -> bool;
        show_server();
    }
    other {
        fn announce(&self, handover: Option<&AnnouncedHandover>) {
            if let Some(real) = &self.real {
                real.routers.announce(handover);
            }
            self.call_log.log_effect("routers.announce", handover.map(|handover| &handover.id));
        }
    }
}

/// Answers that arrive one by one, each recorded when it arrives.
fn record_stream<T: Serialize + DeserializeOwned + Send + 'static>(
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
                call_log.log_stream_item(name, &(), &answer);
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
        self.call_log.log_effect("peers.probe", (&members, by));
        let real = self.real.as_ref().map(|real| real.peers.probe(members, by));
        record_stream(&self.call_log, "peers.probe_answer", real)
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        self.call_log.log_effect("peers.failsafe", (&members, &call, by));
        let real = self.real.as_ref().map(|real| real.peers.failsafe(members, call, by));
        record_stream(&self.call_log, "peers.failsafe_reply", real)
    }

    fn heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        ping: Option<Ping>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
        self.call_log.log_effect("peers.heartbeats", (&members, &ping, by));
        let real = self.real.as_ref().map(|real| real.peers.heartbeats(members, ping, by));
        record_stream(&self.call_log, "peers.heartbeat", real)
    }

    /// No cycle calls this.
    fn reacts_to_connection(&self, _: &str, _: Deadline) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(true))
    }

    /// No cycle calls this.
    fn accepts_connections(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        match &self.real {
            Some(real) => real.peers.accepts_connections(conn_url, by),
            None => Box::pin(std::future::ready(true)),
        }
    }
}

recorded_port! {
    Promises as promises,
    ask {
        current_promise(now: Millis) -> Option<Promise>;
        suspend_promises(now: Millis) -> bool;
    }
    done {
        resume_promises();
        forget_promise();
        end_promise(waived: &Promise);
    }
}

recorded_port! {
    Dcs as dcs,
    wait {
        load(freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError>;
        load_groups(only: Option<CitusGroup>, by: Deadline) -> Result<GroupViews, DcsError>;
        acquire_leader(by: Deadline) -> Result<(), DcsError>;
        take_leader(by: Deadline) -> Result<(), DcsError>;
        renew_leader(by: Deadline) -> Result<(), DcsError>;
        rewrite_leader(by: Deadline) -> Result<(), DcsError>;
        revoke_leader(version: Version, by: Deadline) -> Result<(), DcsError>;
        release_leader(status: Option<&Status>, by: Deadline) -> Result<(), DcsError>;
        write(record: Record<'_>, expect: Expect, by: Deadline) -> Result<Version, DcsError>;
        delete_initialize(by: Deadline) -> Result<(), DcsError>;
        delete_sync(expect: Expect, by: Deadline) -> Result<(), DcsError>;
        delete_cluster(by: Deadline) -> Result<(), DcsError>;
    }
    done {
        set_timing(timing: Timing);
    }
    other {
        fn kind(&self) -> &'static str {
            self.real.as_ref().map_or("recording", |real| real.dcs.kind())
        }

        /// No cycle calls this, only the configuration does.
        fn shortest_ttl(&self) -> u32 {
            self.real.as_ref().map_or(Timing::SHORTEST_TTL, |real| real.dcs.shortest_ttl())
        }

        /// The call is not recorded, for the same reason as `shortest_ttl`.
        fn longest_ttl(&self) -> Option<u32> {
            self.real.as_ref().and_then(|real| real.dcs.longest_ttl())
        }

        /// Not recorded: only the heartbeats call this.
        fn report_silent(&self, member: &MemberName, silent_ms: u64) {
            if let Some(real) = &self.real {
                real.dcs.report_silent(member, silent_ms);
            }
        }

        fn watch(&self) -> BoxStream<'static, Change> {
            match &self.real {
                Some(real) => real.dcs.watch(),
                None => stream::pending().boxed(),
            }
        }
    }
}

recorded_port! {
    Postgres as postgres,
    wait {
        observe(by: Deadline) -> Observation;
        control(by: Deadline) -> Option<ControlData>;
        archives(by: Deadline) -> bool;
        is_archiver_failing(by: Deadline) -> bool;
        archive_shutdown_checkpoint(by: Deadline) -> Result<(), PgError>;
        follow_change(upstream: Option<&Upstream>, by: Deadline) -> FollowChange;
        follow_by_reload(upstream: Option<&Upstream>, by: Deadline) -> Result<(), PgError>;
        detach(by: Deadline) -> Result<(), PgError>;
        end_replay_conflicts(by: Deadline);
        set_sync_names(names: Option<&str>, by: Deadline) -> Result<(), PgError>;
        set_slots(plan: &SlotPlan, by: Deadline) -> Result<(), PgError>;
        read_logical_slots(source: &Upstream, names: &[String]) -> Result<SlotFiles, PgError>;
        write_logical_slots(files: &SlotFiles) -> Result<(), PgError>;
        ready_failover_slots(member: &Upstream, by: Deadline) -> Result<Vec<String>, PgError>;
        checkpoint(by: Deadline) -> Result<(), PgError>;
        prewarm(members: &[Upstream], by: Deadline);
        local_history(timeline: Timeline, by: Deadline) -> Option<Vec<TimelineEnd>>;
        local_end(by: Deadline) -> Option<LocalEnd>;
        source_history(source: &Upstream, by: Deadline) -> Result<SourceHistory, PgError>;
        history_after_promotion(source: &Upstream, until: Deadline, by: Deadline) -> Result<SourceHistory, PgError>;
        bootstrap() -> Result<(), PgError>;
        post_bootstrap() -> Result<(), PgError>;
        check_restore(id: &str, target: Option<&RestoreTarget>, by: Deadline) -> RestoreCheck;
        restore(work: &RestoreWork) -> Result<(), PgError>;
        set_data_dir_aside() -> Result<(), PgError>;
        check_delta_copy(request: &DeltaRequest) -> Result<(), DeltaRefusal>;
        delta_copy(request: &DeltaRequest) -> Result<(), DeltaRefusal>;
        find_lack_of_room(source: &Upstream, method: CloneMethod, by: Deadline) -> Option<String>;
        prove_source(source: &Upstream, method: CloneMethod) -> Result<(), PgError>;
        keep_diverged_wal(source: &Upstream);
        clone_from(source: &Upstream, by: CloneMethod) -> Result<(), PgError>;
        start(how: StartMode, by: Deadline) -> Result<StartOutcome, PgError>;
        prepare_stop(how: &StopRequest);
        before_stop(how: &StopRequest);
        pre_promote() -> Result<(), PgError>;
        promote(skipped: &[Timeline], by: Deadline) -> Result<(), PgError>;
        recover_in_single_user_mode() -> Result<(), PgError>;
        rewind(source: &Upstream) -> Result<(), PgError>;
        remove_data_dir() -> Result<(), PgError>;
    }
    ask {
        stop_blocked_by() -> Option<String>;
    }
    done {
        set_role(role: Role);
        set_target_timeline(timeline: Option<Timeline>);
        note_kept_data(data: Option<&DivergedData>);
        note_records(note: &RecordsNote);
        note_operations(operations: &Operations);
        note_cluster_seen();
        skip_archive();
        set_state(state: State);
        report_role_change();
        report_demotion();
        abandon_receivers(receivers: &AbandonedReceivers);
        cancel();
        clear_cancel();
    }
    other {
        fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
            self.call_log.log_effect("postgres.stop", how.clone());
            match &self.real {
                Some(real) => real.postgres.stop(how),
                None => stream::empty().boxed(),
            }
        }
    }
}
