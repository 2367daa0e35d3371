//! A connection that speaks PostgreSQL's protocol itself, for what `tokio-postgres` does not offer: replication
//! commands, and statements whose types and command tags matter.
//!
//! It logs in, and then sends and reads single messages. The caller limits the time.

use crate::pending_logins::LoginKind;
use crate::session::{ConnectTarget, SqlError};
use crate::tls::TlsOptions;
use bytes::{Buf, BytesMut};
use fallible_iterator::FallibleIterator;
use futures::FutureExt;
use hathi_dcs::Deadline;
use hathi_tls::ByteStream;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::backend::{DataRowBody, ErrorFields, Message};
use postgres_protocol::message::frontend;
use rustix::net::sockopt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::config::{ChannelBinding as BindingMode, SslMode};

/// Silence after which the network is asked whether the server's machine is still there.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Time between two such questions.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Unanswered questions after which the connection is lost.
pub(crate) const KEEPALIVE_COUNT: u32 = 3;
/// Tag of the message CopyBothResponse.
const COPY_BOTH_RESPONSE: u8 = b'W';

/// The address to which a connection leads, after the name was resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeerAddress {
    Tcp(SocketAddr),
    Socket(PathBuf),
}

/// A connection to one server, logged in.
pub struct WireConnection {
    stream: Box<dyn ByteStream>,
    buffer: BytesMut,
    /// Maximum size of a message in bytes, so that another program on the port cannot fill the memory.
    limit: usize,
    pub(crate) peer: PeerAddress,
    /// Process and secret of this session, which a cancel request names.
    pub(crate) cancel_key: Option<(i32, i32)>,
}

impl WireConnection {
    /// Connects and logs in, with the first of the login's passwords that the server accepts. `parameters` are
    /// those of the session, besides the user and the encoding.
    pub async fn open(
        target: &ConnectTarget,
        parameters: &[(&str, &str)],
        limit: usize,
    ) -> Result<Self, SqlError> {
        let mut opened = Self::open_with_password(target, parameters, limit).await;
        for password in &target.login.other_passwords {
            if !opened.as_ref().is_err_and(SqlError::is_wrong_password) {
                break;
            }
            let target = target.with_password(password);
            opened = Self::open_with_password(&target, parameters, limit).await;
        }
        opened
    }

    async fn open_with_password(
        target: &ConnectTarget,
        parameters: &[(&str, &str)],
        limit: usize,
    ) -> Result<Self, SqlError> {
        let kind = LoginKind::of(target, parameters.contains(&("replication", "true")));
        kind.wait_for_turn().await;
        let (stream, peer) = connect(&target.host, target.port).await?;
        let target = target.clone();
        let owned: Vec<_> =
            parameters.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
        let login = async move {
            let parameters: Vec<_> =
                owned.iter().map(|it| (it.0.as_str(), it.1.as_str())).collect();
            Self::start(stream, peer, &target, &parameters, limit).await
        };
        kind.run(login.boxed()).await
    }

    /// Agrees on TLS over a new connection, and logs in.
    async fn start(
        mut stream: Box<dyn ByteStream>,
        peer: PeerAddress,
        target: &ConnectTarget,
        parameters: &[(&str, &str)],
        limit: usize,
    ) -> Result<Self, SqlError> {
        let tls = TlsOptions::new(&target.host, &target.login).map_err(SqlError::Other)?;
        let mut end_point = None;
        if tls.mode != SslMode::Disable {
            let mut request = BytesMut::new();
            frontend::ssl_request(&mut request);
            stream.write_all(&request).await.map_err(broken)?;
            match stream.read_u8().await.map_err(broken)? {
                b'S' => {
                    let encrypted = tls.connector.handshake(stream).await.map_err(broken)?;
                    end_point = hathi_tls::server_end_point(&encrypted.0);
                    stream = Box::new(encrypted);
                }
                _ if tls.mode == SslMode::Require => {
                    return Err(SqlError::Other("the server does not speak TLS".into()));
                }
                _ => {}
            }
        }
        let buffer = BytesMut::new();
        let mut connection = Self { stream, buffer, limit, peer, cancel_key: None };
        let end_point = end_point.filter(|_| tls.channel_binding != BindingMode::Disable);
        connection
            .log_in(target, parameters, end_point, tls.channel_binding == BindingMode::Require)
            .await?;
        Ok(connection)
    }

    /// `end_point`: the channel binding that this connection offers. With `must_bind`, no password is used without
    /// it, and no server is believed that has not proved it.
    async fn log_in(
        &mut self,
        target: &ConnectTarget,
        parameters: &[(&str, &str)],
        end_point: Option<Vec<u8>>,
        mut must_bind: bool,
    ) -> Result<(), SqlError> {
        let user = target.login.username.clone().unwrap_or_default();
        let password = || {
            let text = "the server asks for a password, and none is given";
            target.login.password.clone().ok_or_else(|| SqlError::Other(text.into()))
        };
        let basic = [("user", user.as_str()), ("client_encoding", "UTF8")];
        let all = basic.into_iter().chain(parameters.iter().copied());
        self.send(|out| frontend::startup_message(all, out)).await?;
        let mut scram: Option<ScramSha256> = None;
        let unbound =
            || SqlError::Other("channel_binding is require, and the server does not use it".into());
        loop {
            match self.next().await? {
                Message::AuthenticationOk
                | Message::AuthenticationCleartextPassword
                | Message::AuthenticationMd5Password(_)
                | Message::ReadyForQuery(_)
                    if must_bind =>
                {
                    return Err(unbound());
                }
                Message::AuthenticationOk => {}
                Message::AuthenticationCleartextPassword => {
                    let password = password()?;
                    self.send(|out| frontend::password_message(password.as_bytes(), out)).await?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(user.as_bytes(), password()?.as_bytes(), body.salt());
                    self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
                }
                Message::AuthenticationSasl(body) => {
                    let offers =
                        |wanted| body.mechanisms().any(|name| Ok(name == wanted)).map_err(broken);
                    let (mechanism, binding) = match end_point.clone() {
                        Some(hash) if offers(SCRAM_SHA_256_PLUS)? => {
                            (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash))
                        }
                        _ if must_bind => return Err(unbound()),
                        _ if !offers(SCRAM_SHA_256)? => {
                            return Err(SqlError::Other("no common way to log in".into()));
                        }
                        // So a server that did offer it learns that its offer was removed.
                        Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                    };
                    let exchange = ScramSha256::new(password()?.as_bytes(), binding);
                    let first = exchange.message().to_vec();
                    scram = Some(exchange);
                    let step = |out: &mut BytesMut| {
                        frontend::sasl_initial_response(mechanism, &first, out)
                    };
                    self.send(step).await?;
                }
                Message::AuthenticationSaslContinue(body) => {
                    let exchange = scram.as_mut().ok_or_else(unexpected)?;
                    exchange.update(body.data()).map_err(broken)?;
                    let response = exchange.message().to_vec();
                    self.send(|out| frontend::sasl_response(&response, out)).await?;
                }
                Message::AuthenticationSaslFinal(body) => {
                    let exchange = scram.as_mut().ok_or_else(unexpected)?;
                    exchange.finish(body.data()).map_err(broken)?;
                    must_bind = false;
                }
                Message::BackendKeyData(body) => {
                    self.cancel_key = Some((body.process_id(), body.secret_key()));
                }
                Message::ErrorResponse(body) => {
                    return Err(ServerMessage::new(body.fields()).into());
                }
                Message::ReadyForQuery(_) => return Ok(()),
                Message::ParameterStatus(_) | Message::NoticeResponse(_) => {}
                _ => return Err(unexpected()),
            }
        }
    }

    pub async fn send(
        &mut self,
        write: impl FnOnce(&mut BytesMut) -> std::io::Result<()>,
    ) -> Result<(), SqlError> {
        let mut out = BytesMut::new();
        write(&mut out).map_err(broken)?;
        self.stream.write_all(&out).await.map_err(broken)?;
        self.stream.flush().await.map_err(broken)
    }

    pub async fn next(&mut self) -> Result<Message, SqlError> {
        loop {
            if let Some(message) = Message::parse(&mut self.buffer).map_err(broken)? {
                return Ok(message);
            }
            self.receive().await?;
        }
    }

    /// Waits until the server has begun to stream both ways. `postgres-protocol` does not know the message
    /// with which it begins.
    pub async fn stream_begins(&mut self) -> Result<(), SqlError> {
        loop {
            match (self.buffer.first(), self.buffer.get(1..5)) {
                (Some(&COPY_BOTH_RESPONSE), Some(length)) => {
                    let length: [u8; 4] = length.try_into().map_err(|_| unexpected())?;
                    // The tag does not count.
                    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                    let total_length = length.saturating_add(1);
                    if total_length > self.limit {
                        return Err(unexpected());
                    }
                    if self.buffer.len() >= total_length {
                        self.buffer.advance(total_length);
                        return Ok(());
                    }
                    self.receive().await?;
                }
                (Some(&COPY_BOTH_RESPONSE), None) | (None, _) => self.receive().await?,
                (Some(_), _) => match self.next().await? {
                    Message::ErrorResponse(body) => {
                        return Err(ServerMessage::new(body.fields()).into());
                    }
                    Message::ParameterStatus(_) | Message::NoticeResponse(_) => {}
                    _ => return Err(unexpected()),
                },
            }
        }
    }

    async fn receive(&mut self) -> Result<(), SqlError> {
        let read = self.stream.read_buf(&mut self.buffer).await.map_err(broken)?;
        if read == 0 {
            return Err(SqlError::Other("the server closed the connection".into()));
        }
        if self.buffer.len() > self.limit {
            return Err(SqlError::Other("the answer is too long".into()));
        }
        Ok(())
    }
}

async fn connect(host: &str, port: u16) -> Result<(Box<dyn ByteStream>, PeerAddress), SqlError> {
    let no_response = |why: std::io::Error| SqlError::NoResponse(why.to_string());
    if host.starts_with('/') {
        let path = PathBuf::from(format!("{host}/.s.PGSQL.{port}"));
        let stream = tokio::net::UnixStream::connect(&path).await.map_err(no_response)?;
        return Ok((Box::new(stream), PeerAddress::Socket(path)));
    }
    let stream = tokio::net::TcpStream::connect((host, port)).await.map_err(no_response)?;
    let peer = stream.peer_addr().map_err(no_response)?;
    // The login follows the last message of the TLS handshake, and must not wait for its acknowledgement.
    stream.set_nodelay(true).map_err(no_response)?;
    // Without it a lost machine is noticed later.
    let _ = enable_keepalive(&stream);
    Ok((Box::new(stream), PeerAddress::Tcp(peer)))
}

/// Makes a read fail if the server's machine vanishes while the server works on a request.
fn enable_keepalive(stream: &tokio::net::TcpStream) -> std::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_COUNT)?;
    Ok(())
}

/// Runs `work` until the deadline. It does not begin if that has passed.
pub async fn within<T>(
    by: Deadline,
    work: impl Future<Output = Result<T, SqlError>>,
) -> Result<T, SqlError> {
    let left = by.left();
    if left.is_zero() {
        return Err(SqlError::NOT_ASKED);
    }
    let waited_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    tokio::time::timeout(left, work).await.unwrap_or(Err(SqlError::TimedOut { waited_ms }))
}

/// Returns the values of a row as text; `None` is null.
pub fn cells(row: &DataRowBody) -> Result<Vec<Option<String>>, SqlError> {
    let bytes = row.buffer();
    let cell = |range: Option<std::ops::Range<usize>>| {
        let cell = range.and_then(|range| bytes.get(range));
        Ok(cell.map(|cell| String::from_utf8_lossy(cell).into_owned()))
    };
    row.ranges().map(cell).collect().map_err(broken)
}

pub(crate) fn broken(why: std::io::Error) -> SqlError {
    SqlError::Other(why.to_string())
}

pub fn unexpected() -> SqlError {
    SqlError::Other("the server sent something unexpected".into())
}

/// An error or a notice of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerMessage {
    /// `ERROR`, `FATAL`, `NOTICE`, in the server's language.
    pub severity: String,
    /// SQLSTATE
    pub code: String,
    pub message: String,
    pub detail: Option<String>,
    pub hint: Option<String>,
}

impl ServerMessage {
    pub fn new(mut fields: ErrorFields<'_>) -> Self {
        let mut message = Self::default();
        while let Ok(Some(field)) = fields.next() {
            let text = String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'S' => message.severity = text,
                b'C' => message.code = text,
                b'M' => message.message = text,
                b'D' => message.detail = Some(text),
                b'H' => message.hint = Some(text),
                _ => {}
            }
        }
        message
    }
}

impl From<ServerMessage> for SqlError {
    fn from(error: ServerMessage) -> Self {
        if error.code == "57P03" {
            Self::Rejecting(error.message)
        } else {
            Self::Server { code: error.code, message: error.message }
        }
    }
}
