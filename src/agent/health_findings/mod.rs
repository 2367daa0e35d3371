//! Finds what the records would not show otherwise, and the forecasts need: a member that has died, the voters of an
//! external store, and the effects of this member's problems. (HA-900, HA-902, HA-904)
//!
//! The task wakes with the snapshots, and needs no timer in an idle agent. Its results go into the member record.

mod silent_members;
mod store_voters;

use crate::peers::HttpPeers;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Fitness, boottime};
use hathi_ha::Events;
use hathi_postgres::LocalPostgres;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// Runs until the task is aborted.
pub async fn run(
    peers: Arc<HttpPeers>,
    postgres: LocalPostgres,
    dcs: Arc<dyn Dcs>,
    events: Events,
    snapshots: Snapshots,
) {
    tokio::join!(
        follow_problems(&events, snapshots.clone()),
        watch_others(&peers, &postgres, &dcs, &events, snapshots.clone()),
    );
}

async fn follow_problems(events: &Events, mut snapshots: Snapshots) {
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let fitness = Fitness::default().with(snapshot.problems.iter().filter_map(|it| it.unfit));
        snapshot.heartbeats.change_health(events, |health| health.fitness = fitness);
    }
}

async fn watch_others(
    peers: &HttpPeers,
    postgres: &LocalPostgres,
    dcs: &Arc<dyn Dcs>,
    events: &Events,
    mut snapshots: Snapshots,
) {
    let mut schedule = store_voters::Schedule::default();
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let (settings, heartbeats) = (&snapshot.settings, &snapshot.heartbeats);
        let Some(view) = snapshot.valid_view(boottime()) else { continue };
        // The embedded store tells its voters, and which members are gone.
        let is_external = view.store.is_none();
        let asks_store = is_external && view.leader_name() == Some(&settings.me);
        if !asks_store {
            schedule = store_voters::Schedule::default();
            heartbeats.change_health(events, |health| health.store_voters.clear());
        }
        // No request competes with a promotion or a restart.
        if !is_external || snapshot.status.task.is_some() {
            heartbeats.change_health(events, |health| health.silent_members.clear());
            continue;
        }
        let unheard: Vec<_> = heartbeats.suspected_standbys().into_keys().collect();
        let suspects =
            silent_members::find_suspects(view, &settings.me, &snapshot.postgres, &unheard);
        let has_suspects = !suspects.is_empty();
        let silent = silent_members::confirm(peers, postgres, &snapshot, suspects).await;
        heartbeats.change_health(events, |health| health.silent_members.clone_from(&silent));
        if asks_store
            && schedule.is_due(view, &silent, settings.timing, boottime())
            && let Some(voters) = store_voters::ask(dcs, view, settings.timing).await
        {
            schedule.record(&voters);
            heartbeats.change_health(events, |health| health.store_voters = voters);
        }
        // The standbys of a busy primary are always a little behind, and clients of the API cause many snapshots.
        if has_suspects && silent.is_empty() {
            tokio::time::sleep(Duration::from_millis(settings.timing.loop_wait_ms() / 2)).await;
        }
    }
}
