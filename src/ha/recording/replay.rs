//! Runs a recorded cycle again. (INV-32)

use crate::cycle::run_cycle;
use crate::lease::Lease;
use crate::loop_state::LoopState;
use crate::recording::call_log::{CallEntry, CallLog};
use crate::recording::{FORMAT, RecordedLease, RecordedResult, recorded_ports};
use futures::FutureExt;
use futures::task::noop_waker;
use hathi_model::ha_settings::HaSettings;
use serde::Deserialize;
use std::sync::Arc;
use std::task::{Context, Poll};

/// An error that prevents a replay; one line for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    #[error("this is not a recording of hathi: {0}")]
    Unreadable(String),
    #[error("the recording has format {found}; this hathi reads format {FORMAT}")]
    OtherFormat { found: u32 },
    /// This build makes other calls than the build that recorded it.
    #[error("this build does not repeat the recorded cycle: {0}")]
    Diverged(String),
}

/// A cycle that was run again.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplayedCycle {
    /// The version of hathi that recorded it.
    pub version: String,
    pub recorded: RecordedResult,
    pub replayed: RecordedResult,
    /// Every call of the cycle with its answer, in the order of the answers.
    pub calls: Vec<RecordedCall>,
}

/// One call and its answer, as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedCall {
    pub name: String,
    pub arguments: String,
    pub answer: String,
}

impl ReplayedCycle {
    /// True if the replay came to the recorded result.
    pub fn is_identical(&self) -> bool {
        self.recorded == self.replayed
    }
}

#[derive(Deserialize)]
struct RecordingHeader {
    format: u32,
    version: String,
}

#[derive(Deserialize)]
struct RecordingDocument {
    urgent: bool,
    settings: HaSettings,
    loop_state: LoopState,
    calls: Vec<CallEntry>,
    result: RecordedResult,
}

/// Runs the recorded cycle with the recorded answers.
///
/// # Errors
/// See [`ReplayError`]; nothing outside was touched.
pub fn replay(bytes: &[u8]) -> Result<ReplayedCycle, ReplayError> {
    let unreadable = |why: serde_json::Error| ReplayError::Unreadable(why.to_string());
    // A reader of text for each type of the state would be a large part of this crate's code.
    let value: serde_json::Value = serde_json::from_slice(bytes).map_err(unreadable)?;
    let hathi = RecordingHeader::deserialize(&value["hathi"]).map_err(unreadable)?;
    if hathi.format != FORMAT {
        return Err(ReplayError::OtherFormat { found: hathi.format });
    }
    let document = RecordingDocument::deserialize(&value).map_err(unreadable)?;
    let calls = document
        .calls
        .iter()
        .map(|(name, arguments, answer)| RecordedCall {
            name: name.clone(),
            arguments: arguments.to_string(),
            answer: answer.to_string(),
        })
        .collect();
    let mut loop_state = document.loop_state;
    let call_log = Arc::new(CallLog::replay(document.calls, document.settings));
    let lease =
        Arc::new(Lease::replayed_from(Box::new(RecordedLease::new(call_log.clone(), None))));
    let ports = recorded_ports::ports(&call_log, None);
    let result = {
        let mut running = run_cycle(&ports, &lease, &mut loop_state, document.urgent).boxed();
        let waker = noop_waker();
        let mut context = Context::from_waker(&waker);
        let mut before = 0;
        loop {
            let polled = running.as_mut().poll(&mut context);
            let (taken, diverged) = call_log.progress();
            if let Some(why) = diverged {
                return Err(ReplayError::Diverged(why));
            }
            match polled {
                Poll::Ready(result) => break result,
                Poll::Pending if taken == before => {
                    return Err(ReplayError::Diverged(call_log.describe_stall()));
                }
                Poll::Pending => before = taken,
            }
        }
    };
    if call_log.remaining_lines() > 0 {
        let why = format!("it ends {} lines before the recording does", call_log.remaining_lines());
        return Err(ReplayError::Diverged(why));
    }
    let replayed = RecordedResult::of(&result, &loop_state);
    Ok(ReplayedCycle { version: hathi.version, recorded: document.result, replayed, calls })
}
