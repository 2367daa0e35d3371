//! Client of the agents' REST API.

use crate::ports::TestAddress;
use crate::tls;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The login of the REST API in a cluster from `hathi init`.
pub const USER: &str = "hathi";
pub const PASSWORD: &str = "dummy-rest";

/// The REST API of one agent.
#[derive(Clone, Copy, Debug)]
pub struct Api {
    pub address: SocketAddr,
    /// True if it needs TLS, and the login of [`USER`].
    pub is_secured: bool,
}

impl<P: TestAddress> From<P> for Api {
    fn from(place: P) -> Self {
        Self { address: place.at(), is_secured: false }
    }
}

/// Response of the REST API.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: u16,
    /// The `Warning` headers.
    pub warnings: Vec<String>,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or(Value::Null)
    }
}

/// Sends one request on a new connection, and waits at most `within`.
///
/// # Errors
/// No complete answer in time, as text.
pub async fn request(
    method: &str,
    place: impl Into<Api>,
    path: &str,
    body: Option<&Value>,
    within: Duration,
) -> Result<Answer, String> {
    let api = place.into();
    send(method, api, api.is_secured, path, body, within).await
}

/// Sends a GET request as a client that has no login.
///
/// # Errors
/// As [`request`].
pub async fn get_as_stranger(api: Api, path: &str) -> Result<Answer, String> {
    send("GET", api, false, path, None, GET_LIMIT).await
}

async fn send(
    method: &str,
    Api { address, is_secured }: Api,
    has_login: bool,
    path: &str,
    body: Option<&Value>,
    within: Duration,
) -> Result<Answer, String> {
    let text = body.map(|b| b.to_string()).unwrap_or_default();
    let mut request = http::Request::builder()
        .method(method)
        .uri(if path.is_empty() { "/" } else { path })
        .header("host", address.to_string())
        .header("content-length", text.len())
        .header("connection", "close");
    if has_login {
        let login = openssl::base64::encode_block(format!("{USER}:{PASSWORD}").as_bytes());
        request = request.header("authorization", format!("Basic {login}"));
    }
    let request = request.body(Full::new(Bytes::from(text))).map_err(|e| e.to_string())?;
    let answer = async {
        let stream = TcpStream::connect(address).await.map_err(|e| format!("{e:?}"))?;
        stream.set_nodelay(true).map_err(|e| format!("{e:?}"))?;
        let reply = if is_secured {
            exchange(tls::encrypt(stream).await.map_err(|e| format!("{e:?}"))?, request).await
        } else {
            exchange(stream, request).await
        };
        let reply = reply.map_err(|e| format!("{e:?}"))?;
        let status = reply.status().as_u16();
        let warnings = reply.headers().get_all(http::header::WARNING).iter();
        let warnings = warnings.map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned());
        let warnings = warnings.collect();
        let raw = reply.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
        Ok(Answer { status, warnings, body: String::from_utf8_lossy(&raw).into_owned() })
    };
    tokio::time::timeout(within, answer).await.map_err(|_| format!("no answer in {within:?}"))?
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: http::Request<Full<Bytes>>,
) -> hyper::Result<http::Response<hyper::body::Incoming>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The connection ends when its response is read or dropped.
    hathi_tasks::spawn(connection);
    sender.send_request(request).await
}

/// Time limit for the answer to a GET. A frozen agent costs a caller this much; a slow machine needs more than the
/// timeout of a load balancer.
const GET_LIMIT: Duration = Duration::from_secs(15);

/// Sends a GET request.
///
/// # Errors
/// As [`request`].
pub async fn get(place: impl Into<Api>, path: &str) -> Result<Answer, String> {
    request("GET", place, path, None, GET_LIMIT).await
}
