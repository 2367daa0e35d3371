//! Finds a server that has no connection left for ordinary clients.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::State;

/// Shortest time between two samples, in milliseconds. An idle agent has a snapshot each `loop_wait`.
const INTERVAL_MS: u64 = 15_000;

pub(super) struct ConnectionLimit;

impl Check for ConnectionLimit {
    const NAME: &'static str = "connection_limit";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        if snapshot.postgres.state != State::Running {
            parts.publisher.set_connection_use(None);
            Schedule::Off
        } else if snapshot.postgres.details.is_none() {
            Schedule::Hold
        } else {
            Schedule::After(INTERVAL_MS)
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let connections = parts.postgres.monitor.connection_use().await?;
        parts.publisher.set_connection_use(Some(connections));
        Some(Vec::from_iter(connections.problem()))
    }
}
