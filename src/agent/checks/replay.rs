//! Finds a standby that receives WAL and replays none. It still streams and confirms commits, so nothing else would tell.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::{Lsn, Millis, Unfit};
use hathi_model::observation::ServerStatus;
use hathi_model::problem::{Problem, ProblemKind};

/// Time in milliseconds that one record may take.
const LIMIT_MS: u64 = 15_000;

/// The first observation of the present position of the replay with WAL beyond it: its time, and both positions.
#[derive(Default)]
pub(super) struct HangingReplay(Option<(Millis, (Lsn, Lsn))>);

/// Returns the replayed and the received position of a standby that should replay now.
fn backlog(snapshot: &Snapshot) -> Option<(Lsn, Lsn)> {
    let ServerStatus::Standby(standby) = &snapshot.postgres.server else { return None };
    let is_held = standby.replay_paused || standby.apply_delay.is_some();
    standby.replayed.zip(standby.received).filter(|(replayed, end)| replayed < end && !is_held)
}

impl Check for HangingReplay {
    const NAME: &'static str = "replay";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        let now = backlog(snapshot);
        self.0.take_if(|(_, (first, _))| now.is_none_or(|(replayed, _)| replayed != *first));
        self.0 = self.0.or(now.map(|positions| (snapshot.observed_at, positions)));
        // Without further WAL, the rest of the last record may only be missing.
        let hangs = |(at, first): (Millis, _)| {
            snapshot.observed_at.since(at) >= LIMIT_MS && now != Some(first)
        };
        if self.0.is_some_and(hangs) { Schedule::After(LIMIT_MS) } else { Schedule::Off }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        if parts.postgres.supervisor.has_replay_conflict().await? {
            return Some(Vec::new());
        }
        let what = "it receives WAL, and its replay does not advance";
        let advice = "look at its startup process and its disk, or restart this member";
        let problem = Problem::with_advice(ProblemKind::Replication, what, advice);
        Some(vec![Problem { unfit: Some(Unfit::Replay), ..problem }])
    }
}
