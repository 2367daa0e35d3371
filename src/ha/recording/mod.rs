//! Recordings of cycles, from which a cycle can be run again to see why it decided as it did.
//! (INV-32)
//!
//! ```text
//!  HA loop ─► CycleRecorder ─► cycle, on recorded ports ─► real ports      one line per answer
//!                  └─► Recording ─► decision log ─► GET /decisions/N/recording ─► hathi replay FILE
//!                              cycle, on recorded ports ◄─ answers from the file ◄──┘
//! ```
//! A recording has the loop state before the cycle and every call of a port with its answer. The
//! same cycle with the same answers comes to the same status line, reasons, task, effects and loop
//! state, or the replay reports where it differs. Only answers are kept, and so no passwords: no
//! port returns one.

mod call_log;
pub mod decision_log;
mod recorded_lease;
mod recorded_ports;
mod replay;
mod serde_help;

pub use crate::recording::recorded_lease::RecordedLease;
pub use crate::recording::replay::{RecordedCall, ReplayError, ReplayedCycle, replay};
use hathi_model::decision::{Reason, Recording};

use crate::cycle::{CycleResult, run_cycle};
use crate::lease::Lease;
use crate::loop_state::LoopState;
use crate::recording::call_log::CallLog;
use hathi_dcs::Millis;
use hathi_model::event::LoopExit;
use hathi_model::ports::Ports;
use hathi_model::task::Task;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The version of the format, which includes the layout of [`LoopState`]. A replay reads only its own.
const FORMAT: u32 = 28;

/// The greatest size of a recording, in bytes. A longer one is dropped, because the memory of the
/// agent is limited.
const MAX_RECORDING_BYTES: usize = 256 * 1024;

/// The result of a cycle, as far as it can be compared.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordedResult {
    pub line: String,
    pub reasons: Vec<Reason>,
    pub task: Option<Task>,
    pub exit: Option<LoopExit>,
    pub again_at: Option<Millis>,
    /// A digest of the loop state after the cycle.
    pub loop_state: u64,
}

impl RecordedResult {
    pub(super) fn of(result: &CycleResult, loop_state: &LoopState) -> Self {
        Self {
            line: result.outcome.line.clone(),
            reasons: result.reasons.clone(),
            task: result.outcome.start.clone(),
            exit: result.outcome.exit.clone(),
            again_at: result.outcome.again_at,
            loop_state: serde_help::digest(loop_state),
        }
    }
}

pub struct CycleRecorder {
    call_log: Arc<CallLog>,
    pub ports: Ports,
    pub lease: Arc<Lease>,
}

impl CycleRecorder {
    /// Begins the recording, before the cycle. The cycle must use [`CycleRecorder::ports`] and
    /// [`CycleRecorder::lease`].
    pub fn begin(ports: &Ports, lease: &Arc<Lease>, loop_state: &LoopState, urgent: bool) -> Self {
        let settings = ports.configuration.settings();
        let call_log = Arc::new(CallLog::record(MAX_RECORDING_BYTES, settings.clone(), |bytes| {
            let version = env!("CARGO_PKG_VERSION");
            let head = serde_json::json!({ "format": FORMAT, "version": version });
            bytes.extend_from_slice(b"{\"hathi\":");
            serde_json::to_writer(&mut *bytes, &head)?;
            bytes.extend_from_slice(b",\n\"urgent\":");
            serde_json::to_writer(&mut *bytes, &urgent)?;
            bytes.extend_from_slice(b",\n\"settings\":");
            serde_json::to_writer(&mut *bytes, &*settings)?;
            bytes.extend_from_slice(b",\n\"loop_state\":");
            serde_json::to_writer(&mut *bytes, loop_state)?;
            bytes.extend_from_slice(b",\n\"calls\":[");
            Ok(())
        }));
        let real = Some((lease.clone(), ports.clone()));
        let lease =
            Arc::new(Lease::replayed_from(Box::new(RecordedLease::new(call_log.clone(), real))));
        Self { ports: recorded_ports::ports(&call_log, Some(ports.clone())), lease, call_log }
    }

    /// Ends the recording, after the cycle. `None`: it was too long.
    pub fn end(self, result: &CycleResult, loop_state: &LoopState) -> Option<Recording> {
        let recorded = RecordedResult::of(result, loop_state);
        let bytes = self.call_log.finish(|bytes| {
            bytes.extend_from_slice(b"\n],\n\"result\":");
            serde_json::to_writer(&mut *bytes, &recorded)?;
            bytes.extend_from_slice(b"}\n");
            Ok(())
        })?;
        Some(Recording(bytes.into()))
    }
}

/// Runs one cycle, and records it if recordings are kept.
pub async fn recorded_cycle(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    urgent: bool,
) -> (CycleResult, Option<Recording>) {
    if !ports.publish.keeps_decisions() {
        return (run_cycle(ports, lease, loop_state, urgent).await, None);
    }
    let recorder = CycleRecorder::begin(ports, lease, loop_state, urgent);
    let result = run_cycle(&recorder.ports, &recorder.lease, loop_state, urgent).await;
    let recording = recorder.end(&result, loop_state);
    (result, recording)
}
