//! The next leader's part of a handover: shows clients that this member accepts writes, and measures it.

use crate::events::Events;
use crate::loop_state::switchover::SwitchoverState;
use crate::rules::standby_names::StandbyNames;
use crate::rules::sync::is_requested;
use crate::switchover::handover_progress::HandoverProgress;
use futures::FutureExt;
use hathi_dcs::{Deadline, HandoverPart, Millis};
use hathi_model::event::Event;
use hathi_model::handover::HandoverStep;
use hathi_model::observation::{ReplicationStatus, ServerStatus, SynchronousCommit};
use hathi_model::ports::Ports;

/// Shortest time in milliseconds between two looks at the standbys. It grows to an eighth of the wait.
const POLL_MS: u64 = 25;
/// Time in milliseconds after which the wait for them is not measured any more.
const WAIT_LIMIT_MS: u64 = 60_000;

/// Shows that this server is a primary, before the next cycle writes anything to the DCS. If commits wait for standbys, the
/// measurement ends beside the cycles, and goes into `progress`.
pub async fn publish_new_primary(
    ports: &Ports,
    state: &mut SwitchoverState,
    progress: &HandoverProgress,
    events: &Events,
) {
    let promoted = ports.clock.now();
    ports.routers.show_server().await;
    let Some((optime, since)) = state.takeover_start.take() else { return };
    let part = move |accepted: Millis| {
        let steps = [
            (HandoverStep::Promoted, promoted.since(since)),
            (HandoverStep::WritesAccepted, accepted.since(promoted)),
        ];
        let steps_ms = steps.map(|(step, ms)| (step.as_str().to_owned(), ms)).into();
        HandoverPart { announced: None, optime: Some(optime), steps_ms }
    };
    if !is_requested(&ports.configuration.settings()) {
        state.handover = Some(part(ports.clock.now()));
        return;
    }
    let (own_ports, progress, events) = (ports.clone(), progress.clone(), events.clone());
    let measure = async move {
        if let Some(accepted) = wait_for_standbys(&own_ports).await {
            progress.on_taken_over(part(accepted), promoted);
            events.post(Event::Poke("the first commit that can be confirmed"));
        }
    };
    ports.spawn.spawn("measurement of the takeover", measure.boxed());
}

/// Returns the time at which a commit could first end on this primary. `None`: that was not seen.
pub async fn wait_for_standbys(ports: &Ports) -> Option<Millis> {
    let began = ports.clock.now();
    loop {
        let pg = ports.postgres.observe(Deadline(ports.clock.now().plus(2_000))).await;
        let now = ports.clock.now();
        if matches!(pg.server, ServerStatus::Primary { .. }) && can_confirm(&pg.replication) {
            return Some(now);
        }
        if !pg.is_primary || now.since(began) > WAIT_LIMIT_MS {
            return None;
        }
        ports.clock.sleep_until(now.plus(POLL_MS.max(now.since(began) / 8))).await;
    }
}

/// True if as many synchronous standbys stream as a commit waits for.
pub fn can_confirm(replication: &ReplicationStatus) -> bool {
    let needed = StandbyNames::parse(&replication.names).needed();
    let streaming = replication.senders.iter().filter(|sender| sender.streaming);
    let confirming = streaming.filter(|it| matches!(it.sync_state.as_str(), "sync" | "quorum"));
    replication.commit == SynchronousCommit::Local || confirming.count() >= needed
}
