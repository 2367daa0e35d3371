//! SQL on one node. Each statement has a deadline.

use crate::network::Machine;
use crate::ports::TestAddress;
use crate::tls;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio_postgres::{Client, SimpleQueryMessage};

/// The superuser that the test configuration creates.
pub const SUPERUSER: &str = "postgres";
pub const SUPERUSER_PASSWORD: &str = "dummy-super";

/// A connection together with the task that drives it. Dropping it closes the connection at once, as a client
/// does after a timeout.
pub struct Session {
    pub client: Client,
    driver: tokio::task::JoinHandle<()>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Connects to the PostgreSQL at `place`.
///
/// # Errors
/// Refused, or no session within `within`.
pub async fn connect(place: impl TestAddress, within: Duration) -> Result<Session, String> {
    connect_with(place, SUPERUSER_PASSWORD, within).await
}

/// Connects as the superuser of a cluster that has another password.
///
/// # Errors
/// As [`connect`].
pub async fn connect_with(
    place: impl TestAddress,
    password: &str,
    within: Duration,
) -> Result<Session, String> {
    let place = place.at();
    log_in(socket_for(place), place, &login(password), tls::IfOffered::default(), within).await
}

/// Connects as `sslmode=verify-full` does, with the certificate of `authority`.
///
/// # Errors
/// As [`connect`], or the server's certificate is not valid for the address.
pub async fn connect_verified(
    place: SocketAddr,
    password: &str,
    authority: &Path,
    within: Duration,
) -> Result<Session, String> {
    let tls = tls::IfOffered::verifying(authority, place.ip()).map_err(|e| e.to_string())?;
    let mut config = login(password);
    config.ssl_mode(tokio_postgres::config::SslMode::Require);
    log_in(socket_for(place), place, &config, tls, within).await
}

/// Connects as the superuser with this string, and with no other time limit.
///
/// # Errors
/// That of tokio-postgres.
pub async fn connect_by_string(text: &str) -> Result<Session, tokio_postgres::Error> {
    let mut config: tokio_postgres::Config = text.parse()?;
    let (client, connection) = config
        .user(SUPERUSER)
        .password(SUPERUSER_PASSWORD)
        .connect(tls::IfOffered::default())
        .await?;
    Ok(Session { client, driver: hathi_tasks::spawn(async { drop(connection.await) }) })
}

fn socket_for(place: SocketAddr) -> std::io::Result<TcpSocket> {
    if place.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Connects as a client that runs on `machine`. The server does not log the statements that it refuses, which would
/// fill the log of a standby.
pub(crate) async fn connect_from(
    machine: &Machine,
    place: SocketAddr,
    within: Duration,
) -> Result<Session, String> {
    let mut config = login(SUPERUSER_PASSWORD);
    config.options("-c log_min_messages=log -c log_min_error_statement=panic");
    log_in(machine.socket(), place, &config, tls::IfOffered::default(), within).await
}

fn login(password: &str) -> tokio_postgres::Config {
    let mut config = tokio_postgres::Config::new();
    config.user(SUPERUSER).password(password).dbname("postgres").application_name("hathi-test");
    config
}

async fn log_in(
    socket: std::io::Result<TcpSocket>,
    place: SocketAddr,
    config: &tokio_postgres::Config,
    tls: tls::IfOffered,
    within: Duration,
) -> Result<Session, String> {
    let session = async {
        let unreachable = |e| format!("error connecting to server: {e}");
        let stream = socket.map_err(unreachable)?.connect(place).await.map_err(unreachable)?;
        stream.set_nodelay(true).map_err(unreachable)?;
        config.connect_raw(stream, tls).await.map_err(|e| explain(&e))
    };
    let (client, connection) = tokio::time::timeout(within, session)
        .await
        .map_err(|_| format!("no session in {within:?}"))??;
    let driver = hathi_tasks::spawn(async move {
        let _ = connection.await;
    });
    Ok(Session { client, driver })
}

/// The server's own message, not just "db error".
pub fn explain(e: &tokio_postgres::Error) -> String {
    e.as_db_error()
        .map_or_else(|| e.to_string(), |d| format!("{} {}", d.code().code(), d.message()))
}

impl Session {
    /// Runs statements and returns the rows of all of them as text.
    ///
    /// # Errors
    /// The server's refusal, or no answer within `within`; then the outcome is unknown.
    pub async fn rows(
        &self,
        sql: &str,
        within: Duration,
    ) -> Result<Vec<Vec<Option<String>>>, String> {
        let answer = tokio::time::timeout(within, self.client.simple_query(sql)).await;
        let messages =
            answer.map_err(|_| format!("no answer in {within:?}"))?.map_err(|e| explain(&e))?;
        let mut rows = Vec::new();
        for message in messages {
            if let SimpleQueryMessage::Row(row) = message {
                rows.push((0..row.len()).map(|i| row.get(i).map(str::to_owned)).collect());
            }
        }
        Ok(rows)
    }
}

/// Time limit for a login, and for a statement.
const LOGIN_LIMIT: Duration = Duration::from_secs(15);
const STATEMENT_LIMIT: Duration = Duration::from_secs(60);

/// Runs one statement on a new session; returns the rows as text.
///
/// # Errors
/// As [`connect`] and [`Session::rows`].
pub async fn query(place: impl TestAddress, sql: &str) -> Result<Vec<Vec<Option<String>>>, String> {
    connect(place, LOGIN_LIMIT).await?.rows(sql, STATEMENT_LIMIT).await
}

/// As [`query`], in another database than `postgres`.
pub(crate) async fn query_in(
    place: SocketAddr,
    database: &str,
    sql: &str,
) -> Result<Vec<Vec<Option<String>>>, String> {
    let mut config = login(SUPERUSER_PASSWORD);
    config.dbname(database);
    let session = log_in(socket_for(place), place, &config, tls::IfOffered::default(), LOGIN_LIMIT);
    session.await?.rows(sql, STATEMENT_LIMIT).await
}

/// Reads one value on a new session.
///
/// # Errors
/// As [`query`], or no row.
pub async fn value(place: impl TestAddress, sql: &str) -> Result<String, String> {
    let rows = query(place, sql).await?;
    rows.into_iter().flatten().flatten().next().ok_or_else(|| format!("no value: {sql}"))
}
