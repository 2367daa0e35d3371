//! Frames inside TLS, and the greeting before them.
//!
//! ```text
//! client                                        server
//!   TLS 1.3, by a certificate or a password  <->             (`credentials`)
//!   hello{versions, cluster, from, to}        ->
//!                                            <-  accepted, or refused and why
//!   frames: a length, and JSON               <->
//! ``` Members of neighbouring versions work together. A later version may add fields, which this one ignores, and
//! requests, which this one refuses one by one. It must understand all that this one sends, and must not write a new
//! kind of log entry while a member has not announced a version that can apply it.

use bytes::{Buf, BufMut, BytesMut};
use hathi_tls::{ByteStream, HandshakeError, TlsClient, TlsServer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The versions of the protocol that this program can work with. Versions 1 and 2 had no TLS.
const VERSIONS: RangeInclusive<u32> = 3..=3;
/// Largest frame in bytes. A larger one ends the connection.
pub(crate) const MAX_FRAME_BYTES: usize = 16 << 20;
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("{0}")]
    Io(String),
    #[error("it speaks another protocol (another program, pysyncobj, or a hathi from before TLS)")]
    Foreign,
    /// One side did not accept the password or the certificate of the other.
    #[error("{0}")]
    Credentials(String),
    /// A client has a certificate of this store's authority, but for no member's host. Only a server gets this error.
    #[error("{0}")]
    NoMember(String),
    #[error("{0}")]
    Refused(String),
    #[error("a frame of {0} bytes")]
    TooLarge(usize),
    #[error("a frame that cannot be read")]
    Malformed,
    #[error("no answer in time")]
    Timeout,
}

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        hathi_tls::alert(&error).map_or_else(|| Self::Io(error.to_string()), Self::Credentials)
    }
}

impl From<HandshakeError> for WireError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Connection(error) => error.into(),
            HandshakeError::NoTls => Self::Foreign,
            HandshakeError::Certificate(why) | HandshakeError::OtherHost(why) => {
                Self::Credentials(why)
            }
            other @ HandshakeError::Other(_) => Self::Credentials(other.to_string()),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) versions: RangeInclusive<u32>,
    pub(crate) cluster: String,
    pub(crate) from: String,
    pub(crate) to: String,
}

impl Hello {
    pub(crate) fn new(cluster: &str, from: &str, to: &str) -> Self {
        Self {
            versions: VERSIONS,
            cluster: cluster.to_owned(),
            from: from.to_owned(),
            to: to.to_owned(),
        }
    }
}

#[derive(Serialize, Deserialize)]
enum ServerGreeting {
    /// With the newest version that both sides have.
    Accepted {
        version: u32,
    },
    Refused(String),
}

/// Runs `work` for at most `limit`, and then fails with [`WireError::Timeout`].
pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, WireError>>,
) -> Result<T, WireError> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(WireError::Timeout))
}

/// Returns a random number that no other process has.
pub(crate) fn random_id() -> io::Result<u64> {
    let mut bytes = [0; 8];
    io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, &mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}

/// One side of a connection after the handshake.
pub(crate) struct Conn {
    stream: Box<dyn ByteStream>,
    input: BytesMut,
    /// See [`Self::until_withdrawal`].
    withdrawals: Option<watch::Receiver<()>>,
}

/// Performs the handshake and the greeting as the client. The caller limits the time to [`HANDSHAKE_TIMEOUT`].
pub(crate) async fn client_handshake(
    stream: TcpStream,
    tls: &TlsClient,
    hello: &Hello,
) -> Result<Conn, WireError> {
    let stream = tls.connect(crate::credentials::host_of(&hello.to), stream).await?;
    Conn::new(stream).greet(hello).await
}

/// Performs the handshake and the greeting as the server.
pub(crate) async fn server_handshake(
    stream: TcpStream,
    tls: &TlsServer,
    check: impl FnOnce(&Hello) -> Result<(), String>,
) -> Result<(Hello, Conn), WireError> {
    let stream = tls.accept(stream).await.map_err(|error| match error {
        // OpenSSL's words for an unknown key are about the certificate that it would have used instead.
        HandshakeError::Other(why) => WireError::Credentials(format!(
            "it has no password or certificate of this store ({why})"
        )),
        HandshakeError::OtherHost(why) => WireError::NoMember(why),
        other => other.into(),
    })?;
    Conn::new(stream).receive_greeting(check).await
}

impl Conn {
    /// Takes a stream whose other end has proved who it is.
    pub(crate) fn new(stream: impl ByteStream + 'static) -> Self {
        Self { stream: Box::new(stream), input: BytesMut::new(), withdrawals: None }
    }

    pub(crate) async fn greet(mut self, hello: &Hello) -> Result<Self, WireError> {
        // A server that has refused our certificate has closed, and its reason waits to be read.
        let sent = self.send(hello).await;
        match self.recv().await? {
            ServerGreeting::Accepted { .. } => sent.map(|()| self),
            ServerGreeting::Refused(why) => Err(WireError::Refused(why)),
        }
    }

    /// `check` returns the reason if this client is refused.
    pub(crate) async fn receive_greeting(
        mut self,
        check: impl FnOnce(&Hello) -> Result<(), String>,
    ) -> Result<(Hello, Self), WireError> {
        let hello: Hello = self.recv().await?;
        let version = *hello.versions.end().min(VERSIONS.end());
        let verdict = if VERSIONS.contains(&version) && hello.versions.contains(&version) {
            check(&hello)
        } else {
            Err(format!(
                "{:?} has the versions {:?} of the protocol, and {:?} has {VERSIONS:?}; update the older hathi",
                hello.from, hello.versions, hello.to
            ))
        };
        if let Err(why) = verdict {
            self.send(&ServerGreeting::Refused(why.clone())).await?;
            return Err(WireError::Refused(why));
        }
        self.send(&ServerGreeting::Accepted { version }).await?;
        Ok((hello, self))
    }

    /// Returns a connection that receives nothing after a change of `withdrawals`. It can still send, so a request that
    /// has replaced the credentials gets its answer.
    pub(crate) fn until_withdrawal(self, withdrawals: watch::Receiver<()>) -> Self {
        Self { withdrawals: Some(withdrawals), ..self }
    }

    /// True if this member has withdrawn a credential since the handshake.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawals.as_ref().is_some_and(|receiver| receiver.has_changed().unwrap_or(true))
    }

    /// Receives the next frame. Dropping the future loses nothing: call again.
    pub(crate) async fn recv<T: DeserializeOwned>(&mut self) -> Result<T, WireError> {
        serde_json::from_slice(&self.recv_bytes().await?).map_err(|_| WireError::Malformed)
    }

    /// As [`Self::recv`], without reading the JSON.
    pub(crate) async fn recv_bytes(&mut self) -> Result<BytesMut, WireError> {
        // A clone, so that the change stays unseen in the original.
        let Some(mut withdrawals) = self.withdrawals.clone() else {
            return self.read_frame().await;
        };
        tokio::select! {
            biased;
            _ = withdrawals.changed() => {
                Err(WireError::Credentials("a password or an authority was withdrawn".to_owned()))
            }
            frame = self.read_frame() => frame,
        }
    }

    async fn read_frame(&mut self) -> Result<BytesMut, WireError> {
        loop {
            if let Some(mut head) = self.input.get(..4) {
                let length = head.get_u32() as usize;
                if length > MAX_FRAME_BYTES {
                    return Err(WireError::TooLarge(length));
                }
                if self.input.len() >= 4 + length {
                    self.input.advance(4);
                    let body = self.input.split_to(length);
                    if self.input.is_empty() {
                        // Releases the memory of a large frame.
                        self.input = BytesMut::new();
                    }
                    return Ok(body);
                }
            }
            self.input.reserve(4 << 10);
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(WireError::Io("the connection was closed".to_owned()));
            }
        }
    }

    /// Sends a whole frame. Dropping the future leaves the connection unusable: drop the connection, too.
    pub(crate) async fn send(&mut self, value: &impl Serialize) -> Result<(), WireError> {
        let body = serde_json::to_vec(value).map_err(|_| WireError::Malformed)?;
        if body.len() > MAX_FRAME_BYTES {
            return Err(WireError::TooLarge(body.len()));
        }
        let mut frame = Vec::with_capacity(4 + body.len());
        frame.put_u32(body.len() as u32);
        frame.put_slice(&body);
        Ok(self.stream.write_all(&frame).await?)
    }
}
