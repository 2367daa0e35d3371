//! Finishes the transactions that this group has left prepared on other groups, in place of Citus's maintenance daemon.
//!
//! Citus rolls back each prepared transaction of the group that the local server has no record of. A former primary has
//! no record of its successor's transactions, and the daemon cannot know that it runs on one. A mistake here leaves an
//! acknowledged transaction half committed.
//!
//! Only the group that began a transaction knows its outcome, and only the group that holds it sees that it is left over.
//! So the holder asks for a recovery, whether the cause was a failover, a restart or a broken connection.

use crate::context::Context;
use crate::{members, sql};
use hathi_dcs::{Deadline, boottime};
use hathi_pgclient::session::{Session, literal};
use std::time::Duration;

/// Milliseconds between two recoveries, as in Citus.
const INTERVAL_MS: u64 = 60_000;
/// Milliseconds that one recovery may take. It also deletes a record of each transaction since the last one.
const TIMEOUT_MS: u64 = 600_000;

/// A commit that waits for the synchronous standbys, which a replaced primary has lost. Only a transaction that has written
/// WAL waits, and the lock of a row writes some without changing any data.
const CONFIRMED_COMMIT: &str = "SET synchronous_commit = on; \
     SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus' FOR KEY SHARE";

/// The channel on which a primary is asked for a recovery.
pub(crate) const CHANNEL: &str = "hathi_citus_recovery";
/// Milliseconds between two searches for transactions that are left over. The time grows from the first to the second.
const SEARCH_INTERVALS_MS: (u64, u64) = (100, 1_000);
/// The condition for the groups whose transactions are left over here. A former primary's clock may have been ahead.
const HAS_LEFTOVERS: &str = "groupid::text IN (SELECT substring(gid FROM '^citus_([0-9]+)_') FROM pg_prepared_xacts \
     WHERE database = current_database() AND prepared NOT BETWEEN now() - interval '0.3 s' AND clock_timestamp())";
/// The question whether the server at the address of a row is the primary of that group, and since when it runs.
const IDENTIFY: &str = "format($$SELECT CASE WHEN %L AND groupid OPERATOR(pg_catalog.<>) %s THEN 'stranger' \
     WHEN pg_catalog.pg_is_in_recovery() THEN 'standby' ELSE pg_catalog.concat('primary ', pg_catalog.pg_postmaster_start_time()) \
     END FROM pg_catalog.pg_dist_local_group$$, hasmetadata, groupid)";

/// Runs on the primary that has the leader lock, until it is dropped.
pub(crate) async fn run(context: &Context) {
    let (mut last_errors, mut listener) = (Vec::new(), None);
    let mut due_at = boottime().plus(context.state().loop_wait_ms);
    let (mut had_leftovers, mut changed_at) = (false, boottime());
    loop {
        // The monitor reports a database that cannot be read, and a transaction that stays.
        let has_leftovers = request_recoveries(context, &mut listener).await.unwrap_or(false);
        if !std::mem::replace(&mut had_leftovers, has_leftovers) && has_leftovers {
            changed_at = boottime();
        }
        let (shortest, longest) = SEARCH_INTERVALS_MS;
        let pause =
            Duration::from_millis((boottime().since(changed_at) / 4).clamp(shortest, longest));
        tokio::select! {
            Some(()) = async { listener.as_ref()?.wait_for_notification().await; Some(()) } => {}
            () = tokio::time::sleep(pause) => if boottime() < due_at { continue },
        }
        let errors = recover_all(context).await;
        for error in errors.iter().filter(|error| !last_errors.contains(*error)) {
            tracing::warn!("Citus: cannot recover the prepared transactions: {error}");
        }
        due_at = boottime().plus(if errors.is_empty() {
            INTERVAL_MS
        } else {
            context.state().loop_wait_ms
        });
        last_errors = errors;
        // Any role may notify a channel.
        tokio::time::sleep(Duration::from_millis(shortest)).await;
    }
}

/// Notifies each group that has left a transaction here, and returns whether there is one.
async fn request_recoveries(
    context: &Context,
    listener: &mut Option<Session>,
) -> Result<bool, String> {
    let by = context.deadline();
    let session = match listener.take() {
        Some(session) => session,
        None => {
            let session = context.host.open_session(None, None, by).await?;
            sql::run(
                &session,
                &format!("SET pg_stat_statements.track = none; LISTEN {CHANNEL}"),
                by,
            )
            .await?;
            session
        }
    };
    // A recovery that begins before the row has moved would wait for the dead machine, and delay the next one.
    let Some(own) = context.host.address() else { return Ok(false) };
    let notify = format!(
        "SELECT pg_catalog.pg_notify('{CHANNEL}', '') FROM pg_catalog.pg_dist_node WHERE noderole OPERATOR(pg_catalog.=) 'primary' \
         AND nodename OPERATOR(pg_catalog.=) {} AND nodeport OPERATOR(pg_catalog.=) {}",
        literal(&own.host.to_lowercase()),
        own.port
    );
    let asked = sql::run_on_primaries(&session, HAS_LEFTOVERS, &literal(&notify), by).await?;
    *listener = Some(session);
    Ok(!asked.is_empty())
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

/// Returns the address of a primary's row at which a server of another group has answered, or is about to start.
async fn find_stranger(
    context: &Context,
    session: &Session,
    servers: &[(String, String)],
) -> Result<Option<String>, String> {
    let answered = servers.iter().find(|it| it.1 == "stranger");
    if answered.is_some() || servers.iter().all(|it| !it.1.is_empty()) {
        return Ok(answered.map(|it| it.0.clone()));
    }
    let views =
        context.dcs.load_groups(None, context.deadline()).await.map_err(|why| why.to_string())?;
    let mut rows = sql::read_rows(session, context.deadline()).await?.into_iter();
    let taken = rows.find(|row| {
        let others = views.iter().filter(|it| *it.0 != row.group).flat_map(|it| &it.1.members);
        row.is_primary && others.filter_map(members::address).any(|it| it == row.address)
    });
    Ok(taken.map(|row| row.address.to_string()))
}

/// Recovers one database, and returns the other ones that use Citus.
async fn recover(context: &Context, database: Option<&str>) -> Result<Vec<String>, String> {
    let session = context.host.open_session(None, database, context.deadline()).await?;
    let by = Deadline::in_ms(TIMEOUT_MS);
    sql::limit(&session, by).await?;
    // Citus would roll back the transactions of another group's server, because its records are kept by group.
    let servers = sql::run_on_primaries(&session, "true", IDENTIFY, by).await?;
    if let Some(address) = find_stranger(context, &session, &servers).await? {
        return Err(format!("{address} belongs to another group than pg_dist_node says"));
    }
    // The lease does not prove enough: fast failover replaces a primary that still has one.
    sql::run(&session, CONFIRMED_COMMIT, context.deadline()).await?;
    sql::run(&session, "BEGIN; SET LOCAL synchronous_commit = local", by).await?;
    sql::run(&session, "SELECT pg_catalog.recover_prepared_transactions()", by).await?;
    // A standby lists no prepared transaction, so Citus deletes the records of commits that are still to be made. The
    // rollback keeps those records, and does not undo what was done on other servers.
    let were_primaries = servers.iter().all(|it| it.1.starts_with("primary "))
        && sql::run_on_primaries(&session, "true", IDENTIFY, by).await? == servers;
    sql::run(&session, if were_primaries { "COMMIT" } else { "ROLLBACK" }, by).await?;
    let others = sql::read_other_databases(&session, context.deadline()).await?;
    sql::close(session).await;
    Ok(others)
}
