//! Looks for stored settings that opt out of synchronous commit, on the primary of a synchronous cluster.
//!
//! It repairs a subscription that has PostgreSQL's default. The rest is a problem, and part of the next observation,
//! from which the leader derives `/status`.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::Lsn;
use hathi_model::event::Event;
use hathi_model::observation::{Observation, ServerStatus, SynchronousCommit};
use hathi_model::opt_out::{self, OptOut};
use hathi_model::settings::FastFailoverMode;
use std::time::Duration;

/// Shortest time in milliseconds between two checks.
const INTERVAL_MS: u64 = 2_000;

/// The result of [`primary_state`] at the last check.
#[derive(Default)]
pub(super) struct OptOuts(Option<(Lsn, SynchronousCommit)>);

/// Returns the position and the server's value. A change of a catalog writes WAL.
fn primary_state(pg: &Observation) -> Option<(Lsn, SynchronousCommit)> {
    let ServerStatus::Primary { lsn, .. } = pg.server else { return None };
    Some((lsn, pg.replication.commit))
}

impl Check for OptOuts {
    const NAME: &'static str = "asynchronous_commit";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let (pg, settings) = (&snapshot.postgres, &snapshot.settings);
        // Heartbeats keep an agent with standbys awake anyway, and a finding may disarm the cluster, so it does not wait
        // for a cycle.
        let polls = settings.fast_failover != FastFailoverMode::Off
            && snapshot.last_view.as_ref().is_some_and(|view| view.members.len() > 1);
        if !pg.is_primary || !hathi_ha::is_synchronous_requested(settings) {
            self.0 = None;
            parts.postgres.monitor.record_opt_outs(None);
            Schedule::Off
        } else if primary_state(pg).is_some_and(|state| polls || self.0 != Some(state)) {
            Schedule::Timer(INTERVAL_MS)
        } else {
            Schedule::Hold
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let is_promised = snapshot.last_view.as_ref().is_some_and(|it| it.status.do_commits_wait());
        if self.0.is_none() && is_promised {
            // The predecessor has found nothing, and the first cycles of a new primary need the session.
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS)).await;
        }
        let monitor = &parts.postgres.monitor;
        let mut found = monitor.find_opt_outs().await?;
        let has_subscription = found.iter().any(|it| matches!(it, OptOut::Subscription { .. }));
        if has_subscription && !snapshot.settings.pause {
            monitor.make_subscriptions_wait().await;
            found = monitor.find_opt_outs().await?;
        }
        // A repair that has failed, or that a pause has put off, is repeated without new WAL.
        self.0 = primary_state(&snapshot.postgres).filter(|_| !has_subscription);
        if monitor.record_opt_outs(Some(&found)) {
            parts.events.post(Event::Poke("a check of synchronous_commit"));
        }
        Some(Vec::from_iter(opt_out::problem(&found)))
    }
}
