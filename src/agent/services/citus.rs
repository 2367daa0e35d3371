//! Connects the service of [`hathi_citus`] to the agent. Nothing in here runs without the section `citus`.
//!
//! ```text
//!  worker:       HA loop, snapshots ──► announcer ── POST /citus ──┐
//!  coordinator:  pg_dist_node ◄── service ◄── command_handler ◄────┘
//! ```

use crate::active_config::ActiveConfig;
use crate::background_tasks::BackgroundTasks;
use crate::checks::Findings;
use crate::ports::announcer::is_writable;
use crate::ports::publisher::Publisher;
use async_trait::async_trait;
use hathi_api::Snapshot;
use hathi_citus::{Announcements, CitusHost, LocalState};
use hathi_dcs::{Address, CitusGroup, Dcs, Deadline, GroupViews, Millis, boottime};
use hathi_model::ports::Configuration;
use hathi_model::problem::Problem;
use hathi_pgclient::session::Session;
use hathi_postgres::LocalPostgres;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// What the service needs of this agent.
pub struct AgentHost {
    pub postgres: LocalPostgres,
    pub publisher: Arc<Publisher>,
    pub findings: Arc<Findings>,
}

#[async_trait]
impl CitusHost for AgentHost {
    async fn open_session(
        &self,
        server: Option<&Address>,
        database: Option<&str>,
        by: Deadline,
    ) -> Result<Session, String> {
        self.postgres
            .supervisor
            .open_citus_session(server, database, by)
            .await
            .map_err(|why| why.to_string())
    }

    fn address(&self) -> Option<Address> {
        self.postgres.settings().citus.as_ref().map(|it| it.address.clone())
    }

    fn has_repository(&self) -> bool {
        self.postgres.settings().repository.is_some()
    }

    fn show_groups(&self, groups: &GroupViews) {
        self.publisher.set_citus_api_urls(api_urls(groups));
    }

    fn show_problems(&self, problems: Vec<Problem>) {
        self.findings.report("citus", problems);
    }
}

fn api_urls(groups: &GroupViews) -> BTreeSet<String> {
    let members = groups.values().flat_map(|view| &view.members);
    members.filter_map(|it| it.data.api_url.clone()).collect()
}

/// Lets the REST API of a worker know the machines of all groups, on each of which an operator may run `hathi ctl`. The
/// coordinator reads the groups anyway.
async fn follow_groups(
    dcs: Arc<dyn Dcs>,
    configuration: Arc<ActiveConfig>,
    publisher: Arc<Publisher>,
) {
    loop {
        if configuration.has_default_access()
            && let Ok(groups) = dcs.load_groups(None, Deadline::in_ms(10_000)).await
        {
            publisher.set_citus_api_urls(api_urls(&groups));
        }
        tokio::time::sleep(Duration::from_millis(configuration.settings().timing.loop_wait_ms()))
            .await;
    }
}

/// Starts the service for a member of this group. Returns the queue for the events of the workers.
pub fn start(
    group: CitusGroup,
    host: AgentHost,
    dcs: Arc<dyn Dcs>,
    configuration: Arc<ActiveConfig>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    tasks: &Arc<BackgroundTasks>,
) -> Announcements {
    if !group.is_coordinator() {
        tasks.spawn(
            "Citus groups",
            follow_groups(dcs.clone(), configuration, host.publisher.clone()),
        );
    }
    let (state, states) = watch::channel(local_state(&snapshots.borrow(), boottime()));
    let (announcements, service) = hathi_citus::service(group, dcs, Arc::new(host), states);
    tasks.spawn("Citus", service);
    tasks.spawn("Citus state", async move {
        while snapshots.changed().await.is_ok() {
            let latest = local_state(&snapshots.borrow_and_update(), boottime());
            state.send_if_modified(|state| std::mem::replace(state, latest) != *state);
        }
    });
    announcements
}

fn local_state(snapshot: &Snapshot, now: Millis) -> LocalState {
    let timing = snapshot.settings.timing;
    LocalState {
        // Also in pause, where a second primary may run. Citus's daemon there would roll back the prepared transactions
        // of the leader, and copy its own table to the workers.
        is_primary: is_writable(&snapshot.postgres) && snapshot.holds_lease(now),
        loop_wait_ms: timing.loop_wait_ms(),
        ttl_ms: timing.ttl_ms(),
        retry_timeout_ms: timing.retry_timeout_ms(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Role, State};
    use hathi_model::observation::Observation;

    #[test]
    fn a_second_primary_in_pause_leaves_citus_alone() {
        let mut snapshot = Snapshot::new("a".into(), "demo", Observation::default());
        let postgres = &mut snapshot.postgres;
        (postgres.state, postgres.role) = (State::Running, Role::Primary);
        postgres.is_primary = true;
        snapshot.last_view = Some(Arc::default());
        Arc::make_mut(&mut snapshot.settings).pause = true;
        assert!(!local_state(&snapshot, Millis(1)).is_primary);
        snapshot.leader_until = Some(Millis(2));
        assert!(local_state(&snapshot, Millis(1)).is_primary);
    }
}
