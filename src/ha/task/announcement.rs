//! The part of a handover during which PostgreSQL still serves its clients: the checkpoint, the announcement, and
//! the wait for the routers that pause their clients.

use crate::rules::fencing::DemotionMargins;
use crate::rules::preparation::Occasion;
use crate::switchover::request;
use crate::task::context::TaskContext;
use crate::task::preparation::wait_for_backlogs;
use crate::task::prewarm;
use futures::FutureExt;
use hathi_dcs::{ClusterView, Deadline, HandoverAnnouncement, Lsn, Millis, State, timestamp};
use hathi_model::effects::{StopMode, StopRequest, WalReceivers};
use hathi_model::ha_settings::HaSettings;
use hathi_model::handover::{AnnouncedHandover, HandoverStep};

/// The reason for a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverReason {
    Switchover,
    /// An operator's failover, while the leader is healthy.
    Failover,
    /// The agent of the leader ends.
    Shutdown,
}

impl HandoverReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
            Self::Shutdown => "shutdown",
        }
    }
}

/// If the preparation took longer than this, the members are asked again whether one can take over.
const MAX_CHECK_AGE_MS: u64 = 1_000;

/// Prepares the stop of this leader, with a checkpoint unless its agent ends, and tells the routers that it comes.
/// `immediate_at`: the time at which the stop becomes immediate. Returns that time, moved by the waits for backlogs,
/// for a Citus coordinator and for the routers.
///
/// # Errors
/// No member can take over any more, or a backlog stays. PostgreSQL serves its clients as before.
pub async fn prepare(
    context: &TaskContext,
    reason: HandoverReason,
    immediate_at: Option<Millis>,
) -> Result<Option<Millis>, String> {
    let ports = &context.ports;
    let settings = ports.configuration.settings();
    let (started_at, wall) = (ports.clock.now(), ports.clock.wall());
    let announcement = HandoverAnnouncement {
        id: format!("{}-{}", wall.timestamp_millis(), settings.me),
        reason: reason.as_str().to_owned(),
        at: timestamp::iso(&wall.fixed_offset()),
    };
    context.handover.begin(announcement.clone(), started_at);
    let successors = request::successors(&settings, &context.view);
    let to = match &successors {
        WalReceivers::Successors(names) if names.len() == 1 => names.first().cloned(),
        WalReceivers::Successors(_)
        | WalReceivers::All
        | WalReceivers::AllStandbys
        | WalReceivers::None => None,
    };
    // Prewarming precedes the checkpoint, or the stop would have to write what clients change meanwhile.
    if reason == HandoverReason::Switchover {
        run_while_lease_renewed(context, prewarm::warm_successors(context)).await;
    }
    // Prewarming does not count against `primary_stop_timeout`.
    let immediate_at = immediate_at.map(|at| at.plus(ports.clock.now().since(started_at)));
    let how = StopRequest {
        mode: StopMode::Fast,
        checkpoint: true,
        prepared: false,
        immediate_at,
        wait_for: successors,
    };
    // Where the whole cluster is stopped, the standbys are gone during a checkpoint, and would lack what clients
    // write meanwhile.
    if reason != HandoverReason::Shutdown {
        run_while_lease_renewed(context, ports.postgres.prepare_stop(&how)).await;
    }
    let checkpointed_at = ports.clock.now();
    match reason {
        // Clients have written during the checkpoint.
        HandoverReason::Switchover => {
            let wait = wait_for_backlogs(context, Occasion::Switchover);
            run_while_lease_renewed(context, wait).await.unwrap_or(Ok(()))?;
        }
        // The agent ends, whatever is still behind.
        HandoverReason::Shutdown => {
            let wait = wait_for_backlogs(context, Occasion::Shutdown);
            let _ = run_while_lease_renewed(context, wait).await;
        }
        HandoverReason::Failover => {}
    }
    let immediate_at = immediate_at.map(|at| at.plus(ports.clock.now().since(checkpointed_at)));
    // The script runs after the wait: it may turn clients away, and a refusal would not bring them back.
    if reason != HandoverReason::Shutdown {
        let how = StopRequest { immediate_at, ..how };
        run_while_lease_renewed(context, ports.postgres.before_stop(&how)).await;
    }
    // The coordinator pauses before the routers, because it waits for open transactions that may run through them.
    let wants_pause = match reason {
        HandoverReason::Switchover => true,
        HandoverReason::Shutdown => has_running_successor(&settings, &context.view),
        HandoverReason::Failover => false,
    };
    let waited_ms = if wants_pause { wait_for_coordinator(context).await } else { 0 };
    let immediate_at = immediate_at.map(|at| at.plus(waited_ms));
    // The announcement follows the checkpoint, because clients would otherwise wait for minutes.
    let HandoverAnnouncement { id, at, reason: why } = announcement;
    let announced = AnnouncedHandover { id, at, reason: why, from: settings.me.clone(), to };
    ports.routers.announce(Some(&announced));
    let announced_at = ports.clock.now();
    context.handover.on_announced(announced_at);
    match reason {
        HandoverReason::Switchover | HandoverReason::Shutdown => {
            wait_for_routers(context, &announced, settings.router_pause_timeout_ms).await;
        }
        HandoverReason::Failover => {}
    }
    let paused_at = ports.clock.now();
    context.handover.on_step_ended(HandoverStep::RoutersPaused, paused_at);
    let is_old =
        reason != HandoverReason::Shutdown && paused_at.since(started_at) > MAX_CHECK_AGE_MS;
    // A primary whose lease ends has to stop, with a successor or without.
    let has_successor = request::has_caught_up_member(ports, &context.view, Lsn(0));
    if is_old && run_while_lease_renewed(context, has_successor).await == Some(false) {
        ports.routers.announce(None);
        return Err("no member can take over any more".into());
    }
    Ok(immediate_at.map(|at| at.plus(paused_at.since(announced_at))))
}

/// True if the records show a running member that may take over. Without one, writes would be held in vain.
fn has_running_successor(settings: &HaSettings, view: &ClusterView) -> bool {
    let names = request::possible_successors(settings, view);
    let mut members = names.iter().filter_map(|name| view.member(name));
    members.any(|member| member.data.state == Some(State::Running))
}

/// Waits until the coordinator of a Citus cluster holds the writes to this primary, but only while the lease is renewed.
/// Returns the milliseconds that this took.
pub async fn wait_for_coordinator(context: &TaskContext) -> u64 {
    let ports = &context.ports;
    let Some(pause) = ports.routers.pause_coordinator() else { return 0 };
    let began = ports.clock.now();
    run_while_lease_renewed(context, pause).await;
    ports.clock.now().since(began)
}

/// Time in milliseconds that the routers have before an upgrade. Writes are down for seconds then, so it does not depend on
/// `router_pause_timeout`.
const UPGRADE_PAUSE_LIMIT_MS: u64 = 3_000;

/// Prepares the stop of this leader for a major upgrade, which routers see as a handover to itself.
pub async fn prepare_upgrade(context: &TaskContext, how: &StopRequest) {
    let ports = &context.ports;
    run_while_lease_renewed(context, ports.postgres.prepare_stop(how)).await;
    run_while_lease_renewed(context, ports.postgres.before_stop(how)).await;
    let (wall, me) = (ports.clock.wall(), ports.configuration.settings().me.clone());
    let announced = AnnouncedHandover {
        id: format!("{}-{me}", wall.timestamp_millis()),
        at: timestamp::iso(&wall.fixed_offset()),
        reason: "upgrade".into(),
        from: me.clone(),
        to: Some(me),
    };
    ports.routers.announce(Some(&announced));
    wait_for_routers(context, &announced, UPGRADE_PAUSE_LIMIT_MS).await;
}

/// Runs `work` while the keeper renews the lease. Without a renewal it is dropped when the rest of the lease is needed
/// for a fast stop, and the result is `None`.
async fn run_while_lease_renewed<T>(
    context: &TaskContext,
    work: impl Future<Output = T>,
) -> Option<T> {
    let ports = &context.ports;
    let demotion_ms = DemotionMargins::of(ports.configuration.settings().timing).demote;
    let mut work = std::pin::pin!(work.fuse());
    while let Some(until) = context.lease.until(ports.clock.now()) {
        let due = until.minus(demotion_ms);
        if ports.clock.now() >= due {
            break;
        }
        let mut late = ports.clock.sleep_until(due).fuse();
        futures::select_biased! {
            result = work => return Some(result),
            () = late => {}
        }
    }
    None
}

/// Waits until the routers have paused their clients, `limit_ms` milliseconds at most. The keeper renews the lease
/// meanwhile. If it cannot, the wait ends while there is time for a fast stop.
async fn wait_for_routers(context: &TaskContext, announced: &AnnouncedHandover, limit_ms: u64) {
    let ports = &context.ports;
    let settings = ports.configuration.settings();
    if limit_ms == 0 || settings.pause || settings.standby_cluster.is_some() {
        return;
    }
    let end = ports.clock.now().plus(limit_ms);
    let demotion_ms = DemotionMargins::of(settings.timing).demote;
    while let Some(until) = context.lease.until(ports.clock.now()) {
        let by = end.min(until.minus(demotion_ms));
        if ports.clock.now() >= by || ports.routers.paused(&announced.id, Deadline(by)).await {
            return;
        }
    }
}
