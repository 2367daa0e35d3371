//! Writes restore points that all groups share.
//!
//! The commit that decides a distributed transaction has a row in `pg_dist_transaction`. While that table is locked on all
//! primaries, each transaction is either undecided, or decided and prepared everywhere. `citus_create_restore_point` is not
//! used, because in Citus 13 it locks only the coordinator's table, and a worker can decide transactions too.

use crate::context::Context;
use crate::sql;
use chrono::{SubsecRound, TimeDelta, Utc};
use futures::future::try_join_all;
use hathi_dcs::{Address, Deadline};
use hathi_model::problem::ProblemKind;
use hathi_model::restore::RestorePoint;
use hathi_pgclient::session::Session;
use std::time::Duration;

/// Milliseconds for which the commits are held at most, even if this agent freezes or a machine dies.
const HOLD_LIMIT_MS: u64 = 1_000;
/// The seconds between two points if `archive_timeout` is off.
const DEFAULT_INTERVAL_SECONDS: u64 = 60;
/// Two points must not have the same second in their names.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);

/// Runs on the coordinator's primary, until it is dropped.
pub(crate) async fn run(context: &Context) {
    let mut last_error = None;
    loop {
        tokio::time::sleep(SHORTEST_INTERVAL).await;
        let retry = Duration::from_millis(context.state().loop_wait_ms);
        let result =
            if context.host.has_repository() { create_point(context).await } else { Ok(retry) };
        let error = result.clone().err();
        if let Some(why) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("Citus: cannot make a restore point: {why}");
        }
        let what = "the Citus groups get no new restore point; the log of this member says why";
        *context.restore_point_finding.lock() =
            error.as_ref().map(|_| (ProblemKind::Backup, what.to_owned()));
        last_error = error;
        // The switch of the segment then comes just before the server's own, and replaces it.
        let pause = result.unwrap_or(retry).saturating_sub(2 * SHORTEST_INTERVAL);
        let _ = tokio::time::timeout(pause, context.new_backup.notified()).await;
    }
}

async fn read_workers(session: &Session, by: Deadline) -> Result<Vec<Address>, String> {
    let rows = sql::read_rows(session, by).await?.into_iter();
    Ok(rows.filter(|it| it.is_primary && !it.group.is_coordinator()).map(|it| it.address).collect())
}

async fn run_on_all(sessions: &[&Session], statement: &str, by: Deadline) -> Result<(), String> {
    try_join_all(sessions.iter().map(|it| sql::run(it, statement, by))).await.map(drop)
}

/// Makes one point, and returns the time until the next one is due.
async fn create_point(context: &Context) -> Result<Duration, String> {
    let by = context.deadline();
    let own = context.host.open_session(None, None, by).await?;
    let addresses = read_workers(&own, by).await?;
    let workers = try_join_all(addresses.iter().map(|it| async move {
        context.host.open_session(Some(it), None, by).await.map_err(|why| format!("{it}: {why}"))
    }))
    .await?;
    let all = Vec::from_iter([&own].into_iter().chain(&workers));
    try_join_all(all.iter().map(|it| sql::limit(it, Deadline::in_ms(HOLD_LIMIT_MS)))).await?;

    let hold = Deadline::in_ms(HOLD_LIMIT_MS);
    run_on_all(&all, "BEGIN; LOCK TABLE pg_catalog.pg_dist_transaction IN EXCLUSIVE MODE", hold)
        .await?;
    if read_workers(&own, hold).await? != addresses {
        return Err("pg_dist_node has changed meanwhile".to_owned());
    }
    // The next second, so that the point has no commit from after its time.
    let point = RestorePoint(Utc::now().trunc_subsecs(0) + TimeDelta::seconds(1));
    let create = |name: String| format!("SELECT pg_catalog.pg_create_restore_point('{name}')");
    run_on_all(&all, &create(point.name()), hold).await?;
    // Only a session that answers now has kept its lock until all points were written.
    run_on_all(&all, "ROLLBACK; RESET statement_timeout", by).await?;

    sql::run(&own, &create(point.confirmation(all.len())), by).await?;
    run_on_all(&all, "SELECT pg_catalog.pg_switch_wal()", by).await?;
    let setting = sql::query(
        &own,
        "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'archive_timeout'",
        by,
    )
    .await?;
    let seconds = setting.concat().concat().parse().ok().filter(|it| *it > 0);
    futures::future::join_all(workers.into_iter().chain([own]).map(sql::close)).await;
    Ok(Duration::from_secs(seconds.unwrap_or(DEFAULT_INTERVAL_SECONDS)))
}
