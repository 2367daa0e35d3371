//! Stops PostgreSQL for a task: the ways to stop, and the watchdog meanwhile.

use crate::rules::fencing::DemotionMargins;
use futures::FutureExt;
use futures::stream::StreamExt;
use hathi_dcs::{Millis, Timing};
use hathi_model::effects::{StopMode, StopProgress, StopRequest, WalReceivers};
use hathi_model::ports::Ports;
use hathi_model::settings::SynchronousMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Longest delay of the callback `on_stop` once another member may lead.
pub const ON_STOP_DELAY_MS: u64 = 1_000;

/// Disarms the watchdog as soon as nothing can be written here any more. A stop that fails leaves
/// it armed.
pub fn disarm_watchdog(ports: &Ports, step: &StopProgress) {
    match step {
        StopProgress::SafePoint
        | StopProgress::ShutDown { .. }
        | StopProgress::Killed
        | StopProgress::Stopped => ports.watchdog.disable(),
        StopProgress::Failed(_) => {}
    }
}

/// Returns the time at which the planned stop of a primary becomes immediate. Only a synchronous
/// cluster has a limit, because only there an immediate stop loses no commits.
pub fn stop_limit(ports: &Ports) -> Option<Millis> {
    let settings = ports.configuration.settings();
    let limited = settings.synchronous.mode != SynchronousMode::Off;
    let limit = u64::from(settings.primary_stop_timeout) * 1000;
    (limited && limit > 0).then(|| ports.clock.now().plus(limit))
}

/// Stops PostgreSQL, and waits until it is gone.
///
/// # Errors
/// Why it is not gone.
pub async fn stop_server(ports: &Ports, how: StopRequest) -> Result<(), String> {
    stop_until(ports, how, &[StopProgress::Stopped]).await
}

/// Stops PostgreSQL, and waits until it has reached one of the steps `enough`.
async fn stop_until(
    ports: &Ports,
    how: StopRequest,
    enough: &[StopProgress],
) -> Result<(), String> {
    let mut steps = ports.postgres.stop(how);
    if is_mutated(Mutation::WatchdogOffTooEarly) {
        ports.watchdog.disable();
    }
    while let Some(step) = steps.next().await {
        disarm_watchdog(ports, &step);
        if let StopProgress::Failed(why) = step {
            return Err(why);
        } else if enough.contains(&step) {
            return Ok(());
        }
    }
    Err("the stop was given up".into())
}

/// Like [`stop_server`], for a primary that may soon have a successor. If the stop takes long, the
/// callbacks run before its end, because they may hold an address. A server that was killed can write no more, so the
/// kernel's removal of its processes is not waited for.
pub async fn stop_or_report(ports: &Ports, how: StopRequest) -> Result<(), String> {
    let enough = [StopProgress::Killed, StopProgress::Stopped];
    let mut stop = std::pin::pin!(stop_until(ports, how, &enough).fuse());
    let mut late = ports.clock.sleep_until(ports.clock.now().plus(ON_STOP_DELAY_MS)).fuse();
    futures::select_biased! {
        stopped = stop => return stopped,
        () = late => ports.postgres.report_demotion(),
    }
    stop.await
}

/// A fast stop that becomes immediate shortly before the lease ends.
pub fn fast_stop_within_lease(timing: Timing, until: Millis) -> StopRequest {
    let immediate_at = Some(until.minus(DemotionMargins::of(timing).immediate));
    StopRequest { mode: StopMode::Fast, immediate_at, ..immediate_stop() }
}

/// A fast stop without a limit, for a server without a successor: a standby, or a server that
/// starts again.
pub fn fast_stop_without_successor() -> StopRequest {
    StopRequest { mode: StopMode::Fast, wait_for: WalReceivers::None, ..immediate_stop() }
}

pub fn immediate_stop() -> StopRequest {
    StopRequest {
        mode: StopMode::Immediate,
        checkpoint: false,
        prepared: false,
        immediate_at: None,
        wait_for: WalReceivers::All,
    }
}
