//! Finds and ends the transactions that wait for a dead machine.
//!
//! After `RELOAD` a transaction keeps its server. Keepalives do not end it once a statement is on its way, so it would
//! hold its place in the pool until the kernel gives up, after a quarter of an hour. `tcp_user_timeout` is no remedy,
//! because PgBouncer applies it to slow clients too. PgBouncer 1.18 can close only all connections of a database.

use super::console::{Console, Row};
use super::{MAX_NAME_BYTES, RESPONSE_TIMEOUT_MS, find_database};
use crate::settings::AdminConsole;
use hathi_dcs::Deadline;
use hathi_pgclient::ping::probe_port;
use hathi_pgclient::session::{SqlError, identifier};
use hathi_tasks::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

/// Time in which a running machine accepts or refuses a connection. The kernel repeats a lost request after a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the databases with a transaction on a former server whose machine does not answer.
///
/// # Errors
/// The console does not answer.
pub async fn stuck_databases(admin: &AdminConsole) -> Result<Vec<String>, SqlError> {
    let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
    let mut console = Console::open(admin, by).await?;
    let servers = console.run("SHOW SERVERS", by).await?;
    let databases = console.run("SHOW DATABASES", by).await?;
    let probes = former_servers(&servers, &databases)
        .into_iter()
        .map(|(address, names)| async move { is_unreachable(address).await.then_some(names) });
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
fn former_servers(servers: &[Row], databases: &[Row]) -> BTreeMap<SocketAddr, Vec<String>> {
    let has = |row: &Row, column: &str, value: &str| row.get(column).is_some_and(|it| it == value);
    let transaction = |row: &Row| {
        let name = row.get("database").filter(|name| name.len() <= MAX_NAME_BYTES)?;
        let address =
            SocketAddr::new(row.get("addr")?.parse().ok()?, row.get("port")?.parse().ok()?);
        let is_paused = has(find_database(databases, name)?, "paused", "1");
        (has(row, "state", "active") && has(row, "close_needed", "1") && !is_paused)
            .then(|| (address, name.clone()))
    };
    let mut former = BTreeMap::<SocketAddr, Vec<String>>::new();
    for (address, name) in servers.iter().filter_map(transaction) {
        former.entry(address).or_default().push(name);
    }
    former
}

/// A machine that refuses the connection is running, and closes its other connections itself.
async fn is_unreachable(address: SocketAddr) -> bool {
    use ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    let outcome = probe_port(address, PROBE_TIMEOUT).await;
    outcome.is_err_and(|why| matches!(why.kind(), HostUnreachable | NetworkUnreachable | TimedOut))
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
            ["shop", "idle", "10.0.0.3", "5432", "1"],
            ["shop", "active", "unix", "5432", "1"],
            ["held", "active", "10.0.0.1", "5432", "1"],
        ]
        .map(|values| row(["database", "state", "addr", "port", "close_needed"], values));
        let databases = [["shop", "0"], ["held", "1"]].map(|it| row(["name", "paused"], it));
        let expected = (SocketAddr::from(([10, 0, 0, 1], 5432)), vec!["shop".to_owned()]);
        assert_eq!(former_servers(&servers, &databases), BTreeMap::from([expected]));
    }

    #[tokio::test]
    async fn a_machine_that_accepts_or_refuses_is_running() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(!is_unreachable(address).await);
        drop(listener);
        assert!(!is_unreachable(address).await);
    }
}
