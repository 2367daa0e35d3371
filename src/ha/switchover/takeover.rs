//! The next leader's part of a handover: shows clients that this member accepts writes, and measures it. (REST-504,
//! REST-508)

use crate::loop_state::switchover::SwitchoverState;
use hathi_dcs::HandoverPart;
use hathi_model::handover::HandoverStep;
use hathi_model::ports::Ports;

/// Shows that this server is a primary, before the next cycle writes anything to the DCS.
pub async fn publish_new_primary(ports: &Ports, state: &mut SwitchoverState) {
    let promoted = ports.clock.now();
    ports.routers.show_server().await;
    let accepted = ports.clock.now();
    let Some((optime, since)) = state.takeover_start.take() else { return };
    let steps = [
        (HandoverStep::Promoted, promoted.since(since)),
        (HandoverStep::WritesAccepted, accepted.since(promoted)),
    ];
    let steps_ms = steps.map(|(step, ms)| (step.as_str().to_owned(), ms)).into();
    state.handover = Some(HandoverPart { announced: None, optime: Some(optime), steps_ms });
}
