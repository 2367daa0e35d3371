//! Measures this member's part of a handover.

use hathi_dcs::{HandoverAnnouncement, HandoverPart, Lsn, Millis};
use hathi_model::handover::HandoverStep;
use parking_lot::Mutex;
use std::sync::Arc;

/// This member's part of the handover that runs or ran last. The task writes it, and the HA loop publishes it
/// in the member record while the task may still wait for PostgreSQL's last processes.
#[derive(Clone, Debug, Default)]
pub struct HandoverProgress(Arc<Mutex<Measurement>>);

#[derive(Debug, Default)]
struct Measurement {
    part: Option<HandoverPart>,
    /// The end of the last step.
    last: Millis,
    is_new: bool,
}

impl HandoverProgress {
    /// Begins a handover. The first step is measured from here, or from [`HandoverProgress::on_announced`].
    pub fn begin(&self, announced: HandoverAnnouncement, now: Millis) {
        let part = HandoverPart { announced: Some(announced), ..HandoverPart::default() };
        *self.0.lock() = Measurement { part: Some(part), last: now, is_new: true };
    }

    /// True if the handover was announced with this reason.
    pub fn is_for(&self, reason: &str) -> bool {
        self.0.lock().part.iter().flat_map(|part| &part.announced).any(|it| it.reason == reason)
    }

    /// Notes that the routers know of the handover.
    pub fn on_announced(&self, now: Millis) {
        self.0.lock().last = now;
    }

    /// Notes the end of a step. Only its first end counts; without a handover nothing is noted.
    pub fn on_step_ended(&self, step: HandoverStep, now: Millis) {
        let mut measurement = self.0.lock();
        let took_ms = now.since(measurement.last);
        let Some(part) = &mut measurement.part else { return };
        if part.steps_ms.contains_key(step.as_str()) {
            return;
        }
        part.steps_ms.insert(step.as_str().to_owned(), took_ms);
        measurement.last = now;
        measurement.is_new = true;
    }

    /// Notes the release of the leader lock, with the position that `/status` got.
    pub fn on_lock_released(&self, optime: Option<Lsn>, now: Millis) {
        if let Some(part) = &mut self.0.lock().part {
            part.optime = optime;
        }
        self.on_step_ended(HandoverStep::LockReleased, now);
    }

    /// Notes the next leader's part, unless this member has begun to hand over again since it was `promoted`.
    pub fn on_taken_over(&self, part: HandoverPart, promoted: Millis) {
        let mut measurement = self.0.lock();
        if measurement.last <= promoted {
            (measurement.part, measurement.is_new) = (Some(part), true);
        }
    }

    /// Returns the part if it changed since the last call.
    pub fn take_update(&self) -> Option<HandoverPart> {
        let mut measurement = self.0.lock();
        std::mem::take(&mut measurement.is_new).then(|| measurement.part.clone()).flatten()
    }
}
