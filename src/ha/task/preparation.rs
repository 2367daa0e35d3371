//! The preparation of a stop within a task, while PostgreSQL still serves.
//!
//! A switchover has waited in the cycles before (`switchover::preparation`), and a restart waits only there. The rule is the same.

use crate::member_record;
use crate::rules::preparation::{self, Backlogs, Occasion, SMALL_BYTES};
use crate::rules::sync;
use crate::switchover::preparation::{CONFLICT_INTERVAL_MS, QUERY_LIMIT_MS, update_backlogs};
use crate::switchover::request;
use crate::task::context::TaskContext;
use futures::FutureExt;
use hathi_dcs::{ClusterView, Deadline, Freshness, Lsn, Preparation};
use hathi_model::observation::{ServerStatus, StandbyStatus};
use hathi_model::ports::Ports;
use std::sync::Arc;

/// Longest wait in milliseconds of an agent that ends. Service managers kill it after half a minute or more.
pub const SHUTDOWN_LIMIT_MS: u64 = 10_000;
/// Longest wait in milliseconds after the checkpoint of a switchover. No cycle replaces a synchronous standby meanwhile.
const AFTER_CHECKPOINT_LIMIT_MS: u64 = 20_000;
/// The WAL in bytes since the last restartpoint that is worth a checkpoint on the primary.
const LONG_RECOVERY_BYTES: u64 = 32 << 20;
/// Time in milliseconds after which a standby gives up on a leader that shows no checkpoint, such as Patroni.
const CHECKPOINT_GRACE_PERIOD_MS: u64 = 3_000;
/// Time in milliseconds after which other work is shown, and shown again.
const SHOW_INTERVAL_MS: u64 = 1_000;

fn query_deadline(ports: &Ports) -> Deadline {
    Deadline(ports.clock.now().plus(QUERY_LIMIT_MS))
}

async fn load_view(ports: &Ports) -> Option<ClusterView> {
    ports.dcs.load(Freshness::Latest, query_deadline(ports)).await.ok()
}

/// Takes the preparation out of the member record. After a failure the next record of a cycle does that.
async fn withdraw(ports: &Ports) {
    if let Some(view) = load_view(ports).await {
        member_record::publish_preparation(ports, &view, None, query_deadline(ports)).await;
    }
}

/// Runs `work`. If that lasts, the member record shows that this leader waits for `what`.
pub async fn show_during(ports: &Ports, what: &str, work: impl Future<Output = ()>) {
    let mut work = std::pin::pin!(work.fuse());
    let mut is_shown = false;
    loop {
        let mut later = ports.clock.sleep_until(ports.clock.now().plus(SHOW_INTERVAL_MS)).fuse();
        futures::select_biased! {
            () = work => break,
            () = later => {}
        }
        if let Some(view) = load_view(ports).await {
            let shown = Preparation { behind: vec![what.to_owned()], ..Preparation::default() };
            member_record::publish_preparation(ports, &view, Some(shown), query_deadline(ports))
                .await;
            is_shown = true;
        }
    }
    if is_shown {
        withdraw(ports).await;
    }
}

/// Waits until nothing is behind this primary that would prolong its stop. An operator's failover ends the wait.
///
/// # Errors
/// What is still behind at the limit. Nothing was changed.
pub async fn wait_for_backlogs(context: &TaskContext, occasion: Occasion) -> Result<(), String> {
    let ports = &context.ports;
    let settings = ports.configuration.settings();
    // A switchover has waited before, and its checkpoint gets old. The standbys of an agent that ends may be stopping too.
    let longest_ms =
        if occasion == Occasion::Shutdown { SHUTDOWN_LIMIT_MS } else { AFTER_CHECKPOINT_LIMIT_MS };
    let limit_ms = settings.catch_up_timeout_ms.min(longest_ms);
    if limit_ms == 0 {
        return Ok(());
    }
    let successors = request::possible_successors(&settings, &context.view);
    let (mut view, mut backlogs) = (context.view.clone(), Backlogs::new(true));
    let (since, mut is_shown) = (ports.clock.now(), false);
    let result = loop {
        let pg = ports.postgres.observe(query_deadline(ports)).await;
        update_backlogs(ports, &mut backlogs, &view, &pg, query_deadline(ports)).await;
        let now = ports.clock.now();
        let left_ms = limit_ms.saturating_sub(now.since(since));
        let successor = backlogs.nearest(&successors);
        let awaited = backlogs.awaited(occasion, successor, &settings, &view, left_ms);
        if awaited.is_empty() {
            break Ok(());
        }
        if left_ms == 0 {
            break Err(preparation::describe_refusal(&awaited));
        }
        if let Some(latest) = load_view(ports).await {
            if latest.pending_failover().is_some_and(|it| request::is_manual_failover(&it.value)) {
                break Ok(());
            }
            let shown = Some(preparation::describe_wait(&awaited));
            member_record::publish_preparation(ports, &latest, shown, query_deadline(ports)).await;
            (view, is_shown) = (Arc::new(latest), true);
        }
        let interval_ms = preparation::recheck_interval_ms(now.since(since));
        ports.clock.sleep_until(now.plus(interval_ms.min(left_ms))).await;
    };
    if is_shown {
        withdraw(ports).await;
    }
    result
}

async fn observe_standby(ports: &Ports) -> Option<StandbyStatus> {
    match ports.postgres.observe(query_deadline(ports)).await.server {
        ServerStatus::Standby(standby) => Some(standby),
        ServerStatus::Primary { .. }
        | ServerStatus::Down
        | ServerStatus::Starting
        | ServerStatus::Unresponsive(_) => None,
    }
}

/// True if the control file shows that the next start begins before this position.
async fn starts_before(ports: &Ports, position: Lsn) -> bool {
    ports.postgres.control(query_deadline(ports)).await.is_some_and(|it| it.checkpoint < position)
}

/// Shortens the next start of a standby that commits wait for, within `limit_ms` milliseconds. A standby replays from the
/// last checkpoint of the primary, so it asks the leader for a new one, and makes a restartpoint of it.
pub async fn shorten_recovery(ports: &Ports, limit_ms: u64) {
    let settings = ports.configuration.settings();
    // In the other modes this standby has withdrawn, and no commit waits for it.
    if limit_ms == 0 || !settings.synchronous.strict || !sync::is_requested(&settings) {
        return;
    }
    let Some(position) = observe_standby(ports).await.map(|it| it.lsn()) else { return };
    if !starts_before(ports, Lsn(position.0.saturating_sub(LONG_RECOVERY_BYTES))).await {
        return;
    }
    let (end, mut active_at) = (ports.clock.now().plus(limit_ms), ports.clock.now());
    let asking = Preparation { checkpoint_after: Some(position), ..Preparation::default() };
    while ports.clock.now() < end && starts_before(ports, position).await {
        let Some(view) = load_view(ports).await else { break };
        let Some(standby) = observe_standby(ports).await else { break };
        let record = sync::active_record(&settings, &view);
        let is_awaited = record.is_some_and(|record| record.value.names(&settings.me));
        let Some(leader) = view.leader_member().filter(|_| is_awaited) else { break };
        let backlog = standby.lsn().0.saturating_sub(standby.replayed.unwrap_or_default().0);
        if leader.data.checkpoint_after_promote == Some(false) || backlog > SMALL_BYTES {
            active_at = ports.clock.now();
        } else if ports.clock.now().since(active_at) >= CHECKPOINT_GRACE_PERIOD_MS {
            break;
        }
        let shown = Some(asking.clone());
        member_record::publish_preparation(ports, &view, shown, query_deadline(ports)).await;
        ports.postgres.end_replay_conflicts(query_deadline(ports)).await;
        ports.clock.sleep_until(ports.clock.now().plus(CONFLICT_INTERVAL_MS)).await;
        // The call does nothing until the new checkpoint is replayed. A failure only lengthens the start.
        let _ = ports.postgres.checkpoint(Deadline(end)).await;
    }
    withdraw(ports).await;
}
