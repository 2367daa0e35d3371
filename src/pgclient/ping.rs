//! Waits for any reaction of a server to a new connection. (PG-875)

use crate::session::ConnectTarget;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

/// Pause before another connection, while the server's queue of connections is full.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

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
    let (host, port) = (target.host.as_str(), target.port);
    let user = target.login.username.as_deref().unwrap_or("postgres");
    if host.starts_with('/') {
        ask(UnixStream::connect(format!("{host}/.s.PGSQL.{port}")).await?, user).await
    } else {
        ask(TcpStream::connect((host, port)).await?, user).await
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
