//! The channel on which secrets travel: TLS 1.3 with a pre-shared key, on the port of the REST API.
//!
//! ```text
//!  client                                                   agent
//!    a zero byte, with which neither HTTP nor TLS begins ──►
//!    the handshake, with a key from the secret or a token ◄─►
//!    one request ──►                                      ◄── one response
//! ```
//! The key proves both sides to each other. So the channel needs no certificate and no password, and works while those
//! are replaced, on a machine that has none yet, with every store, and if the REST API itself has no TLS.

use crate::secret::derive;
use crate::{Caller, Keyring, Rotation, RotationStep, SecretError, credential_name};
use hathi_config::Address;
use hathi_dcs::{Deadline, StoreRecord};
use hathi_tls::{ClientCheck, HandshakeError, TlsClient, TlsServer, TlsStream, Verify};
use openssl::error::ErrorStack;
use openssl::ssl::{SslContextBuilder, SslVersion};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The first byte of each connection.
pub const PREAMBLE: u8 = 0;
/// The largest message, in bytes.
const MAX_MESSAGE: u32 = 4 << 20;

/// What a client asks for. A token allows only `Invite`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for an [`Invitation`].
    Invite,
    /// Asks for the names in the node's certificate.
    ListHosts,
    /// Accept this token, for so many seconds.
    AddToken {
        token: String,
        seconds: u32,
    },
    /// Accept no present token any more.
    RevokeTokens,
    /// Take one step of a rotation. Each step can be repeated.
    Rotate {
        rotation: Rotation,
        step: RotationStep,
    },
    SetRepository(RepositoryRequest),
}

/// Asks a member to check a repository of backups, or to put it into its file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RepositoryRequest {
    pub location: String,
    pub tool: Option<String>,
    /// A file in the directory, which the check must find.
    pub shared_file: Option<std::path::PathBuf>,
    /// `None` asks for the check, which answers with this number.
    pub retention_days: Option<u64>,
}

/// The answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Invitation(Invitation),
    /// The hosts of a certificate, or the names of tokens.
    Names(Vec<String>),
    RetentionDays(u64),
    /// The effect is in force.
    Done,
    /// Ask again; this is what the agent waits for.
    NotYet(String),
    /// The operator has to correct this.
    Refused(String),
}

impl Response {
    pub fn retention_days(&self) -> Option<u64> {
        if let Self::RetentionDays(days) = self { Some(*days) } else { None }
    }
}

/// What a member tells a node that wants to join.
#[derive(Debug, Serialize, Deserialize)]
pub struct Invitation {
    /// The member's configuration file as it is now, with its passwords.
    pub configuration: String,
    /// See [`crate::NodeFile::chain`].
    pub chain: String,
    /// The name of each member that has a record, with the `host:port` of its REST API.
    pub members: Vec<(String, String)>,
    /// The members of the embedded store; `None` with another store.
    pub store: Option<StoreRecord>,
    /// The Citus groups that have or have had data, each with its `members`; `None` if the store does not know it.
    #[serde(default)]
    pub groups: std::collections::BTreeMap<hathi_dcs::CitusGroup, Option<Vec<(String, String)>>>,
}

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Nothing was done.
    #[error("it does not accept this secret or token, or is not the REST API of a hathi agent")]
    NotAccepted,
    /// The outcome is unknown.
    #[error(transparent)]
    Connection(#[from] io::Error),
}

/// The beginning of the refusal of [`Request::Invite`] by a cluster that runs.
pub const JOINING_IS_BLOCKED: &str = "no node can join";

/// Sends a request to the agent whose REST API is at `address`, with the first of the credentials that it accepts.
///
/// # Errors
/// See [`CallError`]. The call ends by `by`.
pub async fn call(
    address: &Address,
    credentials: &[String],
    request: &Request,
    by: Deadline,
) -> Result<Response, CallError> {
    let attempts = async {
        for credential in credentials {
            let mut stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
            stream.set_nodelay(true)?;
            stream.write_u8(PREAMBLE).await?;
            let client = new_client(credential).map_err(io::Error::other)?;
            if let Ok(mut stream) = client.connect(&address.host, stream).await {
                send(&mut stream, request).await?;
                return Ok(receive(&mut stream).await?);
            }
        }
        Err(CallError::NotAccepted)
    };
    let timeout = || io::Error::new(io::ErrorKind::TimedOut, "no answer in time").into();
    tokio::time::timeout(by.left(), attempts).await.unwrap_or_else(|_| Err(timeout()))
}

/// The agent's end of a connection whose client has proved a credential.
pub struct Accepted {
    pub caller: Caller,
    stream: TlsStream<TcpStream>,
}

impl Accepted {
    /// Performs the handshake on a connection that begins with [`PREAMBLE`]. The caller limits the time of all calls.
    ///
    /// # Errors
    /// The client has no valid credential, or has left.
    pub async fn accept(mut stream: TcpStream, keyring: Arc<Keyring>) -> Result<Self, SecretError> {
        let refused = |why: HandshakeError| SecretError(why.to_string());
        stream.read_u8().await.map_err(HandshakeError::Connection).map_err(refused)?;
        let last_offered = Arc::new(Mutex::new(None));
        let (mut context, offered) = (new_context()?, last_offered.clone());
        context.set_num_tickets(0)?;
        context.set_psk_server_callback(move |_, name, key| {
            let (caller, credential) = name.and_then(|name| keyring.find(name)).unzip();
            *offered.lock() = caller;
            Ok(credential.map_or(0, |credential| hathi_tls::fill(key, &key_of(&credential))))
        });
        let server = TlsServer::new(context, ClientCheck::Nothing);
        let stream = server.accept(stream).await.map_err(refused)?;
        // A key that was only offered makes no session.
        let caller = last_offered.lock().take().filter(|_| stream.ssl().session_reused());
        Ok(Self { caller: caller.ok_or(SecretError("no key was proved".to_owned()))?, stream })
    }

    /// Reads the request.
    ///
    /// # Errors
    /// The client has left, or this version does not know the request.
    pub async fn receive(&mut self) -> io::Result<Request> {
        receive(&mut self.stream).await
    }

    /// Sends the response.
    ///
    /// # Errors
    /// The client has left.
    pub async fn respond(mut self, response: &Response) -> io::Result<()> {
        send(&mut self.stream, response).await
    }
}

fn key_of(credential: &str) -> [u8; 32] {
    derive(credential.trim(), "channel")
}

fn new_context() -> Result<SslContextBuilder, ErrorStack> {
    let mut context = hathi_tls::new_context()?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_ciphersuites(hathi_tls::SHARED_KEY_SUITES)?;
    Ok(context)
}

/// Returns a client that trusts no authority, so that only a server with the same key gets through.
fn new_client(credential: &str) -> Result<TlsClient, ErrorStack> {
    let (name, own_key) = (format!("{}\0", credential_name(credential)), key_of(credential));
    let mut context = new_context()?;
    context.set_psk_client_callback(move |_, _, identity, key| {
        hathi_tls::fill(identity, name.as_bytes());
        Ok(hathi_tls::fill(key, &own_key))
    });
    Ok(TlsClient::from_context(context.build(), Verify::Chain))
}

async fn send(stream: &mut TlsStream<TcpStream>, message: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    stream.flush().await
}

async fn receive<T: DeserializeOwned>(stream: &mut TlsStream<TcpStream>) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > MAX_MESSAGE {
        return Err(io::Error::other("the message is too long"));
    }
    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body).await?;
    // The parser's own words could quote a secret.
    serde_json::from_slice(&body).map_err(|_| {
        io::Error::other("the message is unknown; use one version of hathi everywhere")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation_test::TestNode;

    /// Returns what the agent learns about a client that offers this credential.
    async fn caller_with(keyring: &Arc<Keyring>, credential: &str) -> Option<Caller> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let agent = async {
            let stream = listener.accept().await.unwrap().0;
            let mut accepted = Accepted::accept(stream, keyring.clone()).await.ok()?;
            accepted.receive().await.unwrap();
            let caller = accepted.caller.clone();
            accepted.respond(&Response::Done).await.unwrap();
            Some(caller)
        };
        let (address, credentials) =
            (Address { host: "127.0.0.1".into(), port }, [credential.into()]);
        let client = call(&address, &credentials, &Request::Invite, Deadline::in_ms(30_000));
        let (caller, answer) = tokio::join!(agent, client);
        match (&caller, answer) {
            (Some(_), Ok(Response::Done)) | (None, Err(CallError::NotAccepted)) => caller,
            (_, answer) => panic!("{caller:?} and {answer:?}"),
        }
    }

    /// The secret and a valid token get in, and nothing else does.
    #[tokio::test]
    async fn the_channel_needs_the_secret_or_a_valid_token() {
        let (node, keyring) = (TestNode::new(), Arc::new(Keyring::default()));
        let secret = node.secret.text("main");
        assert_eq!(caller_with(&keyring, &secret).await, None, "a file without a secret");
        keyring.use_file(Some(&node.file()));
        let owner = caller_with(&keyring, &format!("{secret}\n")).await.unwrap();
        assert!(!owner.is_token);

        let [valid, expired, unknown] = [(); 3].map(|()| crate::generate_token().unwrap());
        keyring.add_token(valid.clone(), Deadline::in_ms(600_000)).unwrap();
        keyring.add_token(expired.clone(), Deadline::in_ms(0)).unwrap();
        for wrong in [&expired, &unknown, &node.secret.password("raft"), ""] {
            assert_eq!(caller_with(&keyring, wrong).await, None);
        }
        let guest = caller_with(&keyring, &valid).await.unwrap();
        assert!(guest.is_token && keyring.accepts(&guest));
        assert_eq!(keyring.revoke_tokens(), [credential_name(&valid)]);
        assert!(!keyring.accepts(&guest) && caller_with(&keyring, &valid).await.is_none());

        // Neither a token nor a connection that is open already outlives the secret.
        keyring.add_token(valid.clone(), Deadline::in_ms(600_000)).unwrap();
        node.rotate(crate::RotationKind::Secret);
        keyring.use_file(Some(&node.file()));
        assert!(!keyring.accepts(&owner) && !keyring.accepts(&guest));
        assert_eq!(caller_with(&keyring, &secret).await, None);
    }
}
