//! The statements. Each error is one line, and the session must be dropped after it.
//!
//! A session cancels a statement that passes its deadline. The server has the same limit, so that the statement and its
//! transaction also end if that request is lost or the agent is frozen.

use crate::plan::{Call, Row};
use hathi_dcs::{Address, Deadline};
use hathi_pgclient::session::{Session, literal};

/// Age in seconds from which a prepared transaction is old. A recovery runs at least once a minute.
pub(crate) const OLD_TRANSACTION_SECONDS: u32 = 90;

/// What a primary tells about itself.
pub(crate) struct ServerFacts {
    pub rows: Vec<Row>,
    /// The name of the oldest prepared transaction, if that is old.
    pub old_transaction: Option<String>,
    /// `synchronous_standby_names` is not empty. Only `/status` tells whether commits wait for those standbys.
    pub names_standby: bool,
}

/// Returns the values of each row as text. Null is the empty text.
pub(crate) async fn query(
    session: &Session,
    sql: &str,
    by: Deadline,
) -> Result<Vec<Vec<String>>, String> {
    let mut table: Vec<Vec<String>> = Vec::new();
    for row in session.rows(sql, by).await.map_err(|error| error.to_string())? {
        table.push((0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect());
    }
    Ok(table)
}

pub(crate) async fn run(session: &Session, sql: &str, by: Deadline) -> Result<(), String> {
    session.run(sql, by).await.map_err(|error| error.to_string())
}

/// True if this error of [`run`] says that the server has ended the statement to resolve a deadlock.
pub(crate) fn is_deadlock(error: &str) -> bool {
    error.ends_with("(40P01)")
}

/// Gives the server the time until `by` as its limit for a statement, and for an idle transaction.
pub(crate) async fn limit(session: &Session, by: Deadline) -> Result<(), String> {
    // Zero would be no limit.
    let ms = by.left().as_millis().max(1);
    let sql =
        format!("SET statement_timeout = {ms}; SET idle_in_transaction_session_timeout = {ms}");
    run(session, &sql, by).await
}

/// Ends a session, and with it a transaction that is still open.
pub(crate) async fn close(session: Session) {
    session.close(Deadline::in_ms(1_000)).await;
}

pub(crate) async fn read_rows(session: &Session, by: Deadline) -> Result<Vec<Row>, String> {
    let sql = "SELECT nodeid, groupid, nodename, nodeport, noderole = 'primary', \
               noderole = 'primary' AND isactive AND hasmetadata, metadatasynced \
               FROM pg_catalog.pg_dist_node ORDER BY nodeid";
    let mut rows = Vec::new();
    for cells in query(session, sql, by).await? {
        rows.push(parse_row(&cells).ok_or_else(|| format!("pg_dist_node has the row {cells:?}"))?);
    }
    Ok(rows)
}

fn parse_row(cells: &[String]) -> Option<Row> {
    let [id, group, host, port, is_primary, has_metadata, is_synced] = cells else { return None };
    Some(Row {
        id: id.parse().ok()?,
        group: group.parse().ok()?,
        address: Address { host: host.clone(), port: port.parse().ok()? },
        is_primary: is_primary == "t",
        has_metadata: has_metadata == "t",
        is_synced: is_synced == "t",
    })
}

/// Reads the facts. The first query after a start or a promotion also starts Citus's maintenance daemon.
pub(crate) async fn read_facts(session: &Session, by: Deadline) -> Result<ServerFacts, String> {
    let rows = read_rows(session, by).await?;
    let sql = format!(
        "SELECT current_setting('synchronous_standby_names') <> '', \
         (SELECT quote_literal(gid) FROM pg_catalog.pg_prepared_xacts WHERE database = current_database() \
         AND prepared < now() - interval '{OLD_TRANSACTION_SECONDS} s' ORDER BY prepared LIMIT 1)"
    );
    let cells = query(session, &sql, by).await?.concat();
    Ok(ServerFacts {
        rows,
        old_transaction: cells.get(1).filter(|name| !name.is_empty()).cloned(),
        names_standby: cells.first().is_some_and(|cell| cell == "t"),
    })
}

/// Returns the other databases in which Citus has started a maintenance daemon, as it does at their first query.
pub(crate) async fn read_other_databases(
    session: &Session,
    by: Deadline,
) -> Result<Vec<String>, String> {
    let sql = "SELECT DISTINCT datname FROM pg_catalog.pg_stat_activity WHERE datname <> current_database() \
               AND application_name = 'Citus Maintenance Daemon' AND backend_type <> 'client backend'";
    Ok(query(session, sql, by).await?.concat())
}

/// Lets Citus run a statement, with its own login, on the active primaries whose rows meet `condition`. `statement` is an
/// expression on the row. Returns each address with its answer, which is empty after a failure.
///
/// The statement runs as the superuser with the database's `search_path`, so it must qualify each name and each operator.
pub(crate) async fn run_on_primaries(
    session: &Session,
    condition: &str,
    statement: &str,
    by: Deadline,
) -> Result<Vec<(String, String)>, String> {
    let sql = format!(
        "SELECT node_name || ':' || node_port, CASE WHEN success THEN result END \
         FROM (SELECT array_agg(nodename), array_agg(nodeport), array_agg({statement}::text) FROM pg_dist_node \
         WHERE noderole = 'primary' AND isactive AND {condition} HAVING count(*) > 0) AS nodes (hosts, ports, statements), \
         master_run_on_worker(hosts, ports, statements, true) ORDER BY 1"
    );
    let rows = query(session, &sql, by).await?.into_iter();
    Ok(rows.filter_map(|row| Some(<[String; 2]>::try_from(row).ok()?.into())).collect())
}

/// Returns the statement that holds the writes to the shards of this primary until the transaction ends. An open update
/// of the row would also lock `pg_dist_node`, and so hold up every other group. After `cooldown_ms` Citus ends the
/// sessions in the way.
pub(crate) fn pause(primary: &Row, cooldown_ms: u64) -> String {
    format!("SELECT pg_catalog.citus_pause_node_within_txn({}, true, {cooldown_ms})", primary.id)
}

/// Returns these statements in a form that updates the row of this primary without a lock on its shards. Citus takes none
/// for a secondary, and no other transaction sees that role.
pub(crate) fn without_shard_locks(primary: &Row, statements: &[String]) -> String {
    let set_role = |role: &str| {
        format!(
            "UPDATE pg_catalog.pg_dist_node SET noderole = '{role}' WHERE nodeid = {}",
            primary.id
        )
    };
    let lock = "LOCK TABLE pg_catalog.pg_dist_node IN EXCLUSIVE MODE".to_owned();
    [&[lock, set_role("secondary")], statements, &[set_role("primary")]].concat().join("; ")
}

/// Returns the statement of a call. The update of a primary ends the sessions in its way after `cooldown_ms`.
pub(crate) fn call(call: &Call, cooldown_ms: u64) -> String {
    let arguments = |address: &Address| format!("{}, {}", literal(&address.host), address.port);
    match call {
        Call::Add { group, address, is_primary } => {
            let role = if *is_primary { "primary" } else { "secondary" };
            let address = arguments(address);
            format!("SELECT pg_catalog.citus_add_node({address}, {group}, '{role}', 'default')")
        }
        Call::Update { id, address } => {
            let address = arguments(address);
            format!("SELECT pg_catalog.citus_update_node({id}, {address}, true, {cooldown_ms})")
        }
        // The address that was read may have passed to the primary's row since then, but a row keeps its role.
        Call::Remove { id } => format!(
            "BEGIN; LOCK TABLE pg_catalog.pg_dist_node IN EXCLUSIVE MODE; \
             SELECT pg_catalog.citus_remove_node(nodename, nodeport) FROM pg_catalog.pg_dist_node \
             WHERE nodeid = {id}; COMMIT"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_pgclient::session::SqlError;

    #[test]
    fn a_deadlock_is_known_by_its_code() {
        for (code, expected) in [("40P01", true), ("57P01", false)] {
            let error = SqlError::Server { code: code.into(), message: "in any language".into() };
            assert_eq!(is_deadlock(&error.to_string()), expected, "{code}");
        }
    }
}
