//! Finds what the forecasts need, and only the embedded store tells by itself: the members that have died, and the
//! voters of the store. The results go into the member record.
//!
//! No election reads these fields, so a wrong value changes only what is shown.

use super::{Check, Outcome, Parts, Schedule, silent_members, store_voters};
use hathi_api::Snapshot;
use hathi_dcs::boottime;

#[derive(Default)]
pub(super) struct ExternalStore {
    voters: store_voters::Schedule,
    /// The last suspects have all answered. The standbys of a busy primary are always a little behind.
    is_busy: bool,
}

impl Check for ExternalStore {
    const NAME: &'static str = "external_store";

    fn schedule(&mut self, Parts { events, .. }: &Parts, snapshot: &Snapshot) -> Schedule {
        let Some(view) = snapshot.valid_view(boottime()) else { return Schedule::Hold };
        if view.store.is_some() || view.leader_name() != Some(&snapshot.settings.me) {
            self.voters = store_voters::Schedule::default();
            snapshot.check_results.change(events, |health| health.store_voters.clear());
        }
        // No request competes with a promotion or a restart.
        if view.store.is_some() || snapshot.status.task.is_some() {
            snapshot.check_results.change(events, |health| health.silent_members.clear());
            return Schedule::Off;
        }
        Schedule::After(if self.is_busy { snapshot.settings.timing.loop_wait_ms() / 2 } else { 0 })
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let Parts { peers, postgres, dcs, events, .. } = parts;
        let Snapshot { settings, heartbeats, check_results, .. } = snapshot;
        let view = snapshot.valid_view(boottime())?;
        let unheard: Vec<_> = heartbeats.suspected_standbys().into_keys().collect();
        let suspects =
            silent_members::find_suspects(view, &settings.me, &snapshot.postgres, &unheard);
        let has_suspects = !suspects.is_empty();
        let silent = silent_members::confirm(peers, postgres, snapshot, suspects).await;
        self.is_busy = has_suspects && silent.is_empty();
        check_results.change(events, |health| health.silent_members.clone_from(&silent));
        if view.leader_name() == Some(&settings.me)
            && self.voters.is_due(view, &silent, settings.timing, boottime())
            && let Some(voters) = store_voters::ask(dcs, view, settings.timing).await
        {
            self.voters.record(&voters);
            check_results.change(events, |health| health.store_voters = voters);
        }
        Some(Vec::new())
    }
}
