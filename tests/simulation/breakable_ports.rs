//! Ports of which one call can hang or fail for good. Clippy demands every method here, so a new call of a port is
//! broken too as soon as a run makes it.

use crate::agent::AgentPorts;
use crate::postgres_port::failed;
use async_trait::async_trait;
use futures::future::{BoxFuture, pending};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use hathi_dcs::*;
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::handover::AnnouncedHandover;
use hathi_model::operation::Operations;
use hathi_model::ports::{Configuration, Fence, Peers, Ports, Postgres, Routers};
use hathi_model::{delta_copy::*, effects::*, heartbeat::*, observation::*, peers::*};
use hathi_model::{ha_settings::HaSettings, restore::*, slots::*, task::RestoreWork, upstream::*};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// Until the deadline of the call, or for good if it has none. Then it fails.
    Hangs,
    Fails,
}

/// The names of calls.
pub type Made = BTreeSet<&'static str>;

#[derive(Default)]
pub struct Calls {
    /// The member whose calls are noted in `made`, and may be broken.
    pub member: Option<usize>,
    pub made: Made,
    pub broken: Option<(&'static str, Defect)>,
}

struct Breakable(AgentPorts);

pub fn wrap(agent: &AgentPorts, ports: Ports) -> Ports {
    let all = Arc::new(Breakable(agent.clone()));
    Ports {
        dcs: all.clone(),
        postgres: all.clone(),
        peers: all.clone(),
        routers: all.clone(),
        fence: all.clone(),
        configuration: all,
        ..ports
    }
}

impl Breakable {
    /// Returns the time that a broken call takes to fail.
    fn breaks(&self, call: &'static str, by: Option<Deadline>) -> Option<BoxFuture<'static, ()>> {
        let defect = {
            let calls = &mut self.0.world().calls;
            calls.member.filter(|node| *node == self.0.process.node)?;
            calls.made.insert(call);
            calls.broken.filter(|(name, _)| *name == call)?.1
        };
        Some(match (defect, by) {
            (Defect::Fails, _) => self.0.sleep(self.0.local_now().plus(1)).boxed(),
            (Defect::Hangs, Some(by)) => self.0.sleep(by.0).boxed(),
            (Defect::Hangs, None) => pending().boxed(),
        })
    }
}

fn pg<T>() -> Result<T, PgError> {
    Err(failed("the call", "it is broken"))
}

fn dcs<T>() -> Result<T, DcsError> {
    Err(DcsError::unreachable("sim", 0, "the call is broken"))
}

fn each<T: Clone>(members: Members, answer: T) -> Vec<(MemberName, T)> {
    members.into_iter().map(|(name, _)| (name, answer.clone())).collect()
}

type Members = Vec<(MemberName, String)>;
type Answers<T> = BoxStream<'static, (MemberName, T)>;
type Pg<T = ()> = Result<T, PgError>;
type Store<T = ()> = Result<T, DcsError>;

/// Implements a port; after `=` stands the answer of a broken call. `timed` calls end in a deadline, `endless` ones
/// have none, and `instant` ones wait for nothing and report no failure.
macro_rules! port {
    (
        $(#[$lint:meta])? $port:ident,
        timed { $($t:ident($($ta:ident: $tt:ty),*) -> $tr:ty = $tf:expr;)* }
        endless { $($e:ident($($ea:ident: $et:ty),*) -> $er:ty = $ef:expr;)* }
        instant { $($i:ident($($ia:ident: $it:ty),*) $(-> $ir:ty)?;)* }
        $($other:tt)*
    ) => {
        $(#[$lint])?
        #[async_trait]
        impl $port for Breakable {
            $(async fn $t(&self, $($ta: $tt,)* by: Deadline) -> $tr {
                match self.breaks(stringify!($t), Some(by)) {
                    Some(wait) => wait.map(|()| $tf).await,
                    None => $port::$t(&self.0, $($ta,)* by).await,
                }
            })*
            $(async fn $e(&self, $($ea: $et),*) -> $er {
                match self.breaks(stringify!($e), None) {
                    Some(wait) => wait.map(|()| $ef).await,
                    None => $port::$e(&self.0, $($ea),*).await,
                }
            })*
            $(fn $i(&self, $($ia: $it),*) $(-> $ir)? { $port::$i(&self.0, $($ia),*) })*
            $($other)*
        }
    };
}

// The other methods are made of these, or only the tools of operators call them.
port! {
    Dcs,
    timed {
        load(freshness: Freshness) -> Store<ClusterView> = dcs();
        acquire_leader() -> Store = dcs();
        take_leader() -> Store = dcs();
        renew_leader() -> Store = dcs();
        rewrite_leader() -> Store = dcs();
        revoke_leader(version: Version) -> Store = dcs();
        release_leader(status: Option<&Status>) -> Store = dcs();
        delete_initialize() -> Store = dcs();
        delete_sync(expect: Expect) -> Store = dcs();
        delete_cluster() -> Store = dcs();
    }
    endless {}
    instant {
        kind() -> &'static str;
        set_timing(timing: Timing);
        watch() -> BoxStream<'static, Change>;
    }
    async fn write(&self, record: Record<'_>, expect: Expect, by: Deadline) -> Store<Version> {
        let call = match record {
            Record::Member(_) => "write_member",
            Record::Status(_) => "write_status",
            Record::Sync(_) => "write_sync",
            Record::History(_) => "write_history",
            _ => "write",
        };
        match self.breaks(call, Some(by)) {
            Some(wait) => wait.map(|()| dcs()).await,
            None => self.0.write(record, expect, by).await,
        }
    }
}

port! {
    #[deny(clippy::missing_trait_methods)] Postgres,
    timed {
        sample_wal() -> WalSample = WalSample::Unknown;
        find_wal_wait() -> Option<StallCause> = None;
        can_write() -> bool = false;
        request_commit(primary: &Upstream) -> bool = false;
        control() -> Option<ControlData> = None;
        follow_change(to: Option<&Upstream>) -> FollowChange = FollowChange::Nothing;
        follow_by_reload(to: Option<&Upstream>) -> Pg = pg();
        detach() -> Pg = pg();
        end_replay_conflicts() -> () = ();
        set_sync_names(names: Option<&str>) -> Pg = pg();
        set_slots(plan: &SlotPlan) -> Pg = pg();
        ready_failover_slots(member: &Upstream) -> Pg<Vec<String>> = pg();
        checkpoint() -> Pg = pg();
        prewarm(members: &[Upstream]) -> () = ();
        local_history(timeline: Timeline) -> Option<Vec<TimelineEnd>> = None;
        local_end() -> Option<LocalEnd> = None;
        source_history(source: &Upstream) -> Pg<SourceHistory> = pg();
        history_after_promotion(source: &Upstream, until: Deadline) -> Pg<SourceHistory> = pg();
        archives() -> bool = true;
        is_archiver_failing() -> bool = false;
        archive_shutdown_checkpoint() -> Pg = pg();
        check_restore(id: &str, to: Option<&RestoreTarget>) -> RestoreCheck = RestoreCheck::Refused("broken".into());
        find_lack_of_room(source: &Upstream, method: CloneMethod) -> Option<String> = None;
        start(how: StartMode) -> Pg<StartOutcome> = pg();
    }
    endless {
        read_logical_slots(source: &Upstream, names: &[String]) -> Pg<SlotFiles> = pg();
        write_logical_slots(files: &SlotFiles) -> Pg = pg();
        bootstrap() -> Pg = pg();
        post_bootstrap() -> Pg = pg();
        set_data_dir_aside() -> Pg = pg();
        restore(work: &RestoreWork) -> Pg = pg();
        prove_source(source: &Upstream, method: CloneMethod) -> Pg = pg();
        keep_diverged_wal(source: &Upstream) -> () = ();
        clone_from(source: &Upstream, method: CloneMethod) -> Pg = pg();
        check_delta_copy(request: &DeltaRequest) -> Result<(), DeltaRefusal> = Err(DeltaRefusal::NotNeeded);
        delta_copy(request: &DeltaRequest) -> Result<(), DeltaRefusal> = Err(DeltaRefusal::NotNeeded);
        prepare_stop(how: &StopRequest) -> () = ();
        before_stop(how: &StopRequest) -> () = ();
        pre_promote() -> Pg = pg();
        recover_in_single_user_mode() -> Pg = pg();
        rewind(source: &Upstream) -> Pg = pg();
        remove_data_dir() -> Pg = pg();
    }
    instant {
        lock_out_clients(yes: bool);
        reconnect(upstream: &MemberName);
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
        stop_blocked_by() -> Option<String>;
        cancel();
        clear_cancel();
        abandon_receivers(receivers: &AbandonedReceivers);
    }
    async fn observe(&self, by: Deadline) -> Observation {
        match self.breaks("observe", Some(by)) {
            Some(wait) => wait.map(|()| self.0.observation(true)).await,
            None => self.0.observe(by).await,
        }
    }
    /// A promotion that hangs was requested, and the wait for it can be cancelled.
    async fn promote(&self, skipped: &[Timeline], by: Deadline) -> Pg {
        let Some(wait) = self.breaks("promote", Some(by)) else { return self.0.promote(skipped, by).await };
        let (cancel, cancelled) = futures::channel::oneshot::channel();
        {
            let mut world = self.0.world();
            let hangs = world.calls.broken.is_some_and(|(_, defect)| defect == Defect::Hangs);
            if let Some(agent) = world.agent_mut(self.0.process) {
                agent.role = if hangs { Role::Promoted } else { agent.role };
                agent.cancels.push(cancel);
            }
        }
        futures::future::select(wait, cancelled).await;
        pg()
    }
    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
        match self.breaks("stop", None) {
            Some(wait) => wait.map(|()| StopProgress::Failed("broken".into())).into_stream().boxed(),
            None => self.0.stop(how),
        }
    }
}

port! {
    #[deny(clippy::missing_trait_methods)] Routers,
    timed { paused(id: &str) -> bool = false; }
    endless { show_server() -> () = (); }
    instant {
        announce(handover: Option<&AnnouncedHandover>);
        pause_coordinator() -> Option<BoxFuture<'_, ()>>;
    }
}

port! {
    #[deny(clippy::missing_trait_methods)] Configuration,
    timed {}
    endless { apply(dynamic: &Map<String, Value>) -> Result<(), String> = Err("broken".into()); }
    instant {
        settings() -> Arc<HaSettings>;
        dynamic() -> Map<String, Value>;
        allow_short_ttl(yes: bool);
    }
}

port! {
    #[deny(clippy::missing_trait_methods)] Fence,
    timed {}
    endless {}
    instant {
        protect_until(until: Millis);
        disarm();
    }
    fn failure_reason(&self) -> Option<String> {
        self.breaks("failure_reason", None).map(|_| "broken".into()).or_else(|| self.0.failure_reason())
    }
}

#[deny(clippy::missing_trait_methods)]
impl Peers for Breakable {
    fn probe(&self, members: Members, by: Deadline) -> Answers<Probe> {
        let Some(wait) = self.breaks("probe", Some(by)) else { return self.0.probe(members, by) };
        let answers = each(members, Probe::Unreachable("broken".into()));
        wait.map(|()| stream::iter(answers)).flatten_stream().boxed()
    }

    fn failsafe(
        &self,
        all: Members,
        call: FailsafeRequest,
        by: Deadline,
    ) -> Answers<FailsafeReply> {
        let Some(wait) = self.breaks("failsafe", Some(by)) else {
            return self.0.failsafe(all, call, by);
        };
        let answers = each(all, FailsafeReply::Refused("broken".into()));
        wait.map(|()| stream::iter(answers)).flatten_stream().boxed()
    }

    fn heartbeats(
        &self,
        all: Members,
        ping: Option<Ping>,
        by: Deadline,
    ) -> Answers<Option<Heartbeat>> {
        let Some(wait) = self.breaks("heartbeats", Some(by)) else {
            return self.0.heartbeats(all, ping, by);
        };
        wait.map(|()| stream::iter(each(all, None))).flatten_stream().boxed()
    }

    fn accepts_connections(&self, url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        let wait = self.breaks("accepts_connections", Some(by));
        wait.map_or_else(|| self.0.accepts_connections(url, by), |it| it.map(|()| false).boxed())
    }

    fn reacts_to_connection(&self, url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        let wait = self.breaks("reacts_to_connection", Some(by));
        wait.map_or_else(|| self.0.reacts_to_connection(url, by), |it| it.map(|()| false).boxed())
    }
}
