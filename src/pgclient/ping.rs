//! Asks a server what it tells without a login: whether it reacts, and its certificate.

use crate::session::ConnectTarget;
use bytes::BytesMut;
use hathi_tls::{ClientFiles, Verify};
use postgres_protocol::message::frontend;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs, UnixStream};

/// Pause before another connection, while the server's queue of connections is full.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Opens a TCP connection, and closes it without a byte, for which PostgreSQL logs no error.
///
/// # Errors
/// That of the connection, or [`ErrorKind::TimedOut`] after `limit`.
pub async fn probe_port(address: impl ToSocketAddrs, limit: Duration) -> io::Result<()> {
    tokio::time::timeout(limit, TcpStream::connect(address)).await?.map(drop)
}

/// Opens a connection, ends it without a byte, and waits until the server has ended it too. For that the postmaster
/// has to start a process, which needs no lock and logs nothing. The caller limits the time.
///
/// # Errors
/// That of the connection.
pub async fn knock(address: impl ToSocketAddrs) -> io::Result<()> {
    await_end(TcpStream::connect(address).await?).await
}

/// True if a [`knock`] gets no reaction in this time, as from a machine that is dead or frozen. One that refuses the
/// connection is running, and closes its other connections itself.
pub async fn is_silent(address: impl ToSocketAddrs, limit: Duration) -> bool {
    use ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    let outcome = async { tokio::time::timeout(limit, knock(address)).await? }.await;
    outcome.is_err_and(|why| matches!(why.kind(), HostUnreachable | NetworkUnreachable | TimedOut))
}

/// Knocks at the host or the socket of a login.
///
/// # Errors
/// That of the connection.
pub async fn knock_at(target: &ConnectTarget) -> io::Result<()> {
    match socket_path(target) {
        Some(path) => await_end(UnixStream::connect(path).await?).await,
        None => knock((target.host.as_str(), target.port)).await,
    }
}

async fn await_end(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.shutdown().await?;
    stream.read(&mut [0; 2048]).await.map(drop)
}

fn socket_path(target: &ConnectTarget) -> Option<String> {
    target.host.starts_with('/').then(|| format!("{}/.s.PGSQL.{}", target.host, target.port))
}

/// Asks for a replication connection, and ends with the first reaction: a request for a password, an error, a refused or a
/// closed connection. It sends no password. The caller limits the time.
pub async fn wait_for_reaction(target: &ConnectTarget) {
    // The kernel accepts connections for a server that takes none, until the queue is full. Then they fail in these ways.
    let is_queue_full =
        |error: io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
    while connect_and_ask(target).await.is_err_and(is_queue_full) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn connect_and_ask(target: &ConnectTarget) -> io::Result<()> {
    let user = target.login.username.as_deref().unwrap_or("postgres");
    match socket_path(target) {
        Some(path) => ask(UnixStream::connect(path).await?, user).await,
        None => ask(TcpStream::connect((target.host.as_str(), target.port)).await?, user).await,
    }
}

async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, user: &str) -> io::Result<()> {
    let mut request = BytesMut::new();
    let parameters = [("user", user), ("replication", "true"), ("application_name", "hathi")];
    frontend::startup_message(parameters, &mut request)?;
    stream.write_all(&request).await?;
    // A socket that is closed with unread data resets the connection, which the server would log.
    stream.read(&mut [0; 2048]).await.map(drop)
}

/// Returns the hosts in the certificate that the server shows to clients, which is not verified; `None` if the server
/// offers no TLS. The caller limits the time.
///
/// # Errors
/// The connection or the handshake has failed.
pub async fn certificate_hosts(host: &str, port: u16) -> io::Result<Option<Vec<String>>> {
    let mut stream = TcpStream::connect((host, port)).await?;
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    stream.write_all(&request).await?;
    match stream.read_u8().await? {
        b'S' => {}
        b'N' => return Ok(None),
        _ => return Err(io::Error::other("the server does not accept the connection")),
    }
    let files = ClientFiles { verify: Verify::Nothing, ..ClientFiles::default() };
    let client = files.client().map_err(|why| io::Error::other(why.to_string()))?;
    let mut stream = client.connect(host, stream).await?;
    let hosts = stream.ssl().peer_certificate().map(|certificate| hathi_tls::hosts(&certificate));
    // The server would log a connection that ends in any other way.
    if stream.shutdown().await.is_ok() {
        let _ = stream.read(&mut [0; 2048]).await;
    }
    Ok(Some(hosts.unwrap_or_default()))
}
