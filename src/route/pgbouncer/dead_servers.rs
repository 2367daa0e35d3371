//! Finds and ends the transactions that wait for a server that is dead or frozen.
//!
//! After `RELOAD` a transaction keeps its server. Keepalives do not end it once a statement is on its way, so it would
//! hold its place in the pool until the kernel gives up, after a quarter of an hour. `tcp_user_timeout` is no remedy,
//! because PgBouncer applies it to slow clients too. PgBouncer 1.18 can close only all connections of a database.

use super::console::{Console, Row};
use super::{MAX_NAME_BYTES, RESPONSE_TIMEOUT_MS, find_database};
use crate::cluster_status::Server;
use crate::member::REACTION_TIMEOUT;
use crate::settings::{AdminConsole, PgbouncerSettings};
use hathi_dcs::Deadline;
use hathi_pgclient::ping::is_silent;
use hathi_pgclient::session::{SqlError, identifier};
use hathi_tasks::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Time in which a former primary has to react. Its transactions can commit no more, so an error costs them nothing.
const FORMER_PRIMARY_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the databases with a transaction on a former server that does not react. `has_changed`: another
/// server was the primary until now.
///
/// # Errors
/// The console does not answer.
pub async fn stuck_databases(
    settings: &PgbouncerSettings,
    primary: &Server,
    has_changed: bool,
) -> Result<Vec<String>, SqlError> {
    let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
    let mut console = Console::open(&settings.admin, by).await?;
    let servers = console.run("SHOW SERVERS", by).await?;
    let databases = console.run("SHOW DATABASES", by).await?;
    let reads = |name: &String| {
        let pool = settings.databases.get(name).or(settings.databases.get("*"));
        pool.is_some_and(|pool| pool.reads)
    };
    let probes =
        former_servers(&servers, &databases, primary).into_iter().map(|(address, names)| {
            let was_primary = has_changed && !names.iter().all(reads);
            let limit = if was_primary { FORMER_PRIMARY_TIMEOUT } else { REACTION_TIMEOUT };
            async move { is_silent(address, limit).await.then_some(names) }
        });
    let names: BTreeSet<String> = join_all(probes).await.into_iter().flatten().flatten().collect();
    Ok(names.into_iter().collect())
}

/// Closes all connections of these databases. They are paused afterwards.
///
/// # Errors
/// The console refuses, or does not answer. Some databases may be paused.
pub async fn kill(admin: &AdminConsole, databases: &[String]) -> Result<(), SqlError> {
    let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
    let mut console = Console::open(admin, by).await?;
    for name in databases {
        console.run(&format!("KILL {}", identifier(name)), by).await?;
    }
    Ok(())
}

/// Returns the servers on which transactions from before a `RELOAD` still run, each with their databases. A database that
/// an operator has paused is left out, because it has to stay so.
fn former_servers(
    servers: &[Row],
    databases: &[Row],
    primary: &Server,
) -> BTreeMap<SocketAddr, Vec<String>> {
    let has = |row: &Row, column: &str, value: &str| row.get(column).is_some_and(|it| it == value);
    let transaction = |row: &Row| {
        let name = row.get("database").filter(|name| name.len() <= MAX_NAME_BYTES)?;
        let address =
            SocketAddr::new(row.get("addr")?.parse().ok()?, row.get("port")?.parse().ok()?);
        let is_paused = has(find_database(databases, name)?, "paused", "1");
        // With TLS, each `RELOAD` marks all connections.
        let is_primary = primary.host.parse() == Ok(address.ip()) && primary.port == address.port();
        (has(row, "state", "active") && has(row, "close_needed", "1") && !is_paused && !is_primary)
            .then(|| (address, name.clone()))
    };
    let mut former = BTreeMap::<SocketAddr, Vec<String>>::new();
    for (address, name) in servers.iter().filter_map(transaction) {
        former.entry(address).or_default().push(name);
    }
    former
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row<const N: usize>(columns: [&str; N], values: [&str; N]) -> Row {
        columns.map(str::to_owned).into_iter().zip(values.map(str::to_owned)).collect()
    }

    #[test]
    fn only_transactions_on_former_servers_count() {
        let servers = [
            ["shop", "active", "10.0.0.1", "5432", "1"],
            ["shop", "active", "10.0.0.2", "5432", "0"],
            ["shop", "active", "10.0.0.2", "5432", "1"],
            ["shop", "idle", "10.0.0.3", "5432", "1"],
            ["shop", "active", "unix", "5432", "1"],
            ["held", "active", "10.0.0.1", "5432", "1"],
        ]
        .map(|values| row(["database", "state", "addr", "port", "close_needed"], values));
        let databases = [["shop", "0"], ["held", "1"]].map(|it| row(["name", "paused"], it));
        let expected = (SocketAddr::from(([10, 0, 0, 1], 5432)), vec!["shop".to_owned()]);
        let primary =
            Server { name: "b".into(), host: "10.0.0.2".into(), port: 5432, api_port: None };
        assert_eq!(former_servers(&servers, &databases, &primary), BTreeMap::from([expected]));
    }

    #[tokio::test]
    async fn a_server_that_only_accepts_is_silent_and_one_that_refuses_is_not() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(is_silent(address, FORMER_PRIMARY_TIMEOUT).await);
        drop(listener);
        assert!(!is_silent(address, Duration::from_secs(60)).await);
    }
}
