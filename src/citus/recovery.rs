//! Finishes the transactions that this group has left prepared on other groups, in place of Citus's maintenance daemon.
//! (HA-552)
//!
//! Citus rolls back each prepared transaction of the group that the local server has no record of. A former primary has
//! no record of its successor's transactions, and the daemon cannot know that it runs on one. A mistake here leaves an
//! acknowledged transaction half committed.

use crate::context::Context;
use crate::sql;
use hathi_dcs::Deadline;
use std::time::Duration;

/// Milliseconds between two recoveries, as in Citus.
const INTERVAL_MS: u64 = 60_000;
/// Milliseconds that one recovery may take. It also deletes a record of each transaction since the last one.
const TIMEOUT_MS: u64 = 600_000;

/// A commit that waits for the synchronous standbys, which a replaced primary has lost. Only a transaction that has written
/// WAL waits, and the lock of a row writes some without changing any data.
const CONFIRMED_COMMIT: &str = "SET synchronous_commit = on; \
     SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus' FOR KEY SHARE";

/// Runs on the primary that has the leader lock, until it is dropped.
pub(crate) async fn run(context: &Context) {
    let mut last_errors = Vec::new();
    loop {
        let errors = recover_all(context).await;
        for error in errors.iter().filter(|error| !last_errors.contains(*error)) {
            tracing::warn!("Citus: cannot recover the prepared transactions: {error}");
        }
        let pause_ms = if errors.is_empty() { INTERVAL_MS } else { context.state().loop_wait_ms };
        last_errors = errors;
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Recovers each database that uses Citus, because the daemon's recovery is off in all of them. Returns the errors.
async fn recover_all(context: &Context) -> Vec<String> {
    let others = match recover(context, None).await {
        Ok(others) => others,
        Err(why) => return vec![why],
    };
    let mut errors = Vec::new();
    for database in others {
        let result = recover(context, Some(&database)).await;
        errors.extend(result.err().map(|why| format!("database {database:?}: {why}")));
    }
    errors
}

/// Recovers one database, and returns the other ones that use Citus.
async fn recover(context: &Context, database: Option<&str>) -> Result<Vec<String>, String> {
    let session = context.host.open_session(database, context.deadline()).await?;
    // The lease does not prove enough: fast failover replaces a primary that still has one.
    sql::run(&session, CONFIRMED_COMMIT, context.deadline()).await?;
    let by = Deadline::in_ms(TIMEOUT_MS);
    sql::limit(&session, by).await?;
    sql::run(&session, "SELECT pg_catalog.recover_prepared_transactions()", by).await?;
    let others = sql::read_other_databases(&session, context.deadline()).await?;
    sql::close(session).await;
    Ok(others)
}
