//! Creates the cluster, or the first member of a standby cluster.

use crate::lease::lease_duration_ms;
use crate::member_record;
use crate::sync;
use crate::task::context::{TaskContext, dcs_deadline, start_deadline};
use crate::task::stop::{immediate_stop, stop_server};
use hathi_dcs::{DcsError, Deadline, Expect, Freshness, Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StopRequest};
use hathi_model::ports::Postgres;
use hathi_model::task::TaskOutcome;
use hathi_model::upstream::Upstream;

/// Creates the cluster, after this member won the race for `initialize`.
pub async fn bootstrap(context: &TaskContext) -> TaskOutcome {
    let ports = &context.ports;
    // The guard may still have the deadline of a server that was here before.
    ports.fence.disarm();
    if let Err(error) = ports.postgres.bootstrap().await {
        return cancel_bootstrap(context, &error.to_string()).await;
    }
    ports.postgres.set_role(Role::Primary);
    if let Err(error) = ports.postgres.post_bootstrap().await {
        return cancel_bootstrap(context, &error.to_string()).await;
    }
    if let Some(names) = sync::reconcile::initial_names(&ports.configuration.settings()) {
        let by = Deadline(ports.clock.now().plus(5_000));
        if let Err(error) = ports.postgres.set_sync_names(Some(names), by).await {
            return cancel_bootstrap(context, &error.to_string()).await;
        }
    }
    if let Some(why) = ports.fence.failure_reason() {
        return cancel_bootstrap(context, &format!("the guard does not work: {why}")).await;
    }
    // This member takes the leader lock in a moment, and no other can before.
    let until = ports.clock.now().plus(lease_duration_ms(ports.configuration.settings().timing));
    if let Err(why) = ports.watchdog.activate(until) {
        return cancel_bootstrap(context, &format!("the watchdog does not work: {why}")).await;
    }
    register_cluster(context).await
}

/// Creates the first member of a standby cluster. Users and scripts are not needed: the users come
/// with the copy.
pub async fn bootstrap_standby_leader(context: &TaskContext, remote: &Upstream) -> TaskOutcome {
    let ports = &context.ports;
    ports.postgres.set_state(State::CreatingReplica);
    member_record::publish_now(ports).await;
    if let Err(error) =
        Postgres::clone_from(&*ports.postgres, remote, CloneMethod::ConfiguredMethods).await
    {
        return cancel_bootstrap(context, &error.to_string()).await;
    }
    ports.postgres.set_role(Role::StandbyLeader);
    let start = StartMode::AsStandby(Some(remote.clone()));
    if let Err(error) = ports.postgres.start(start, start_deadline(context)).await {
        return cancel_bootstrap(context, &error.to_string()).await;
    }
    // Nothing can be written here, so there is nothing to fence when the lease ends.
    context.lease.disable_fencing(ports, true);
    register_cluster(context).await
}

/// Writes the records of the new cluster to the DCS, the leader lock last.
async fn register_cluster(context: &TaskContext) -> TaskOutcome {
    let ports = &context.ports;
    let pg = ports.postgres.observe(Deadline(ports.clock.now().plus(2_000))).await;
    let Some(system_id) = pg.system_id else {
        return cancel_bootstrap(context, "the new cluster has no system identifier").await;
    };
    let finished: Result<(), DcsError> = async {
        let by = dcs_deadline(context);
        // Only if `initialize` is still this member's: another member may have taken this one for
        // dead. (INV-22)
        let own_version =
            context.view.initialize_version.filter(|_| context.view.is_bootstrapping());
        let expect = own_version.map_or(Expect::Anything, Expect::Version);
        ports.dcs.write_initialize(system_id.as_str(), expect, by).await?;
        ports.dcs.write_config(&ports.configuration.dynamic(), Expect::Anything, by).await?;
        context.lease.take(ports, by).await
    }
    .await;
    match finished {
        Ok(()) => TaskOutcome::Done,
        // Another member creates the cluster now. Only the local data is cleared away.
        Err(DcsError::Conflict { key }) if key.ends_with("initialize") => {
            let why = "another member was faster";
            clear_bootstrap(context).await;
            TaskOutcome::Fatal(format!("Failed to bootstrap cluster: {why}"))
        }
        // The DCS may have the system identifier, and then no other data can become this cluster's. The server has no lock,
        // so it stops, and the next cycles elect it as any former primary.
        Err(error) => {
            stop_bootstrapped_server(context).await;
            TaskOutcome::Failed(format!("the new cluster is not registered in the store: {error}"))
        }
    }
}

/// Gives up a failed bootstrap, so that another member can create the cluster. `initialize` is
/// deleted only after PostgreSQL is gone.
async fn cancel_bootstrap(context: &TaskContext, why: &str) -> TaskOutcome {
    clear_bootstrap(context).await;
    if owns_initialize(context).await {
        let _ = context.ports.dcs.delete_initialize(dcs_deadline(context)).await;
    }
    TaskOutcome::Fatal(format!("Failed to bootstrap cluster: {why}"))
}

/// True if `initialize` still has the value that this member wrote. What another member wrote since
/// must not be deleted.
async fn owns_initialize(context: &TaskContext) -> bool {
    let loaded = context.ports.dcs.load(Freshness::Latest, dcs_deadline(context)).await;
    loaded.is_ok_and(|view| {
        view.is_bootstrapping() && view.initialize_version == context.view.initialize_version
    })
}

async fn stop_bootstrapped_server(context: &TaskContext) {
    let ports = &context.ports;
    let retry = ports.configuration.settings().timing.retry_timeout_ms();
    let immediate_at = Some(ports.clock.now().plus(retry));
    let _ = stop_server(ports, StopRequest { immediate_at, ..immediate_stop() }).await;
}

async fn clear_bootstrap(context: &TaskContext) {
    stop_bootstrapped_server(context).await;
    // Best effort at the end: each failure can be seen in the DCS or on the disk.
    let _ = context.ports.postgres.set_data_dir_aside().await;
}
