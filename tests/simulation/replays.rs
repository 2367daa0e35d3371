//! Records every cycle of some runs and replays it on the spot. (INV-32)

use crate::world::World;
use hathi_ha::replay;
use hathi_model::decision::DecisionEntry;

/// One run in so many is recorded: recording and replaying cost more than the cycle itself.
const RECORDING_INTERVAL: u64 = 60;

pub fn is_recorded(seed: u64) -> bool {
    seed.is_multiple_of(RECORDING_INTERVAL) || std::env::var_os("SIM_REPLAY").is_some()
}

impl World {
    /// INV-32: a cycle replays from its recording to the identical result.
    pub fn check_replay(&mut self, node: usize, decision: &DecisionEntry) {
        let Some(recording) = &decision.recording else {
            return self.violation("INV-32", format!("turn {} is not recorded", decision.number));
        };
        let went_wrong = match replay(recording.as_bytes()) {
            Ok(replayed) if replayed.is_identical() => {
                self.watched.replayed += 1;
                return;
            }
            Ok(replayed) => {
                let (recorded, replayed) = (replayed.recorded, replayed.replayed);
                format!("came to {recorded:?} and, run again, to {replayed:?}")
            }
            Err(why) => format!("came to {:?}; {why}", decision.line),
        };
        let name = self.nodes[node].name.clone();
        self.violation("INV-32", format!("turn {} of {name} {went_wrong}", decision.number));
    }
}
