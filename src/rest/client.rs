//! A small HTTP client for the other members' REST APIs.
//!
//! Connections are reused only for heartbeats and the questions of an election: other requests to members are rare, and
//! must not be sent twice.

use ::http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_TYPE, FROM, HeaderMap, HeaderValue, UPGRADE, USER_AGENT,
};
use ::http::{Method, Request, StatusCode, Uri};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hathi_config::Ctl;
use hathi_dcs::Deadline;
use hathi_tls::{
    ByteStream, ClientFiles, HandshakeError, HttpsConnector, TlsClient, TlsFile, Verify, alert,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::net::sockopt;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// The largest response body that is read, in bytes.
pub const BODY_LIMIT: usize = 1024 * 1024;

/// Time after which an idle connection is not used again. A server closes it after 5 s by default, and a client that
/// was cut off then has not seen that.
const IDLE_LIMIT: Duration = Duration::from_secs(4);

/// Time in milliseconds after which a kept connection ends if the server's kernel acknowledges nothing. The kernel
/// of a busy machine does so at once, however late its agent is.
const ACKNOWLEDGE_LIMIT_MS: u32 = 2_000;

/// Settings for requests to other members: section `ctl`, else `restapi`.
#[derive(Clone, Debug, Default)]
pub struct ClientSettings {
    /// User and password, sent with every request.
    pub credentials: Option<(String, String)>,
    /// `ctl.certfile`: presented to servers.
    pub certfile: Option<PathBuf>,
    /// The key stands in `certfile` when this is not given.
    pub keyfile: Option<PathBuf>,
    /// The password of the key, if it has one.
    pub keyfile_password: Option<String>,
    /// The CAs that may sign a server's certificate, if verification is on; by default those of the
    /// system. Agents never compare host names: members are known by address.
    pub cafile: Option<PathBuf>,
    /// The checks on a server's certificate; `None`: as agents check each other, by the chain if `certfile` is
    /// set, else not at all.
    pub verify: Option<Verify>,
    /// Time limit for a connection; `None`: that of the whole request.
    pub connect_timeout: Option<Duration>,
}

impl ClientSettings {
    /// The settings of a program that is no member. Certificates of members are verified unless `insecure` or
    /// `ctl.insecure`; with a client certificate those two only leave the host's name unchecked.
    pub fn for_tool(ctl: &Ctl, insecure: bool, connect_timeout: Duration) -> Self {
        let verify = match (insecure || ctl.insecure, ctl.certfile.is_some()) {
            (false, _) => Verify::Name,
            (true, true) => Verify::Chain,
            (true, false) => Verify::Nothing,
        };
        Self {
            verify: Some(verify),
            connect_timeout: Some(connect_timeout),
            ..Self::for_agent(ctl)
        }
    }

    /// The settings with which an agent asks other members.
    pub fn for_agent(ctl: &Ctl) -> Self {
        let login = ctl.authentication.as_ref();
        let password = ctl.keyfile_password.as_ref();
        Self {
            credentials: login
                .map(|auth| (auth.username.clone(), auth.password.expose().to_owned())),
            certfile: ctl.certfile.clone(),
            keyfile: ctl.keyfile.clone(),
            keyfile_password: password.map(|secret| secret.expose().to_owned()),
            cafile: ctl.cacert.clone(),
            verify: ctl.verifies_members.then_some(Verify::Chain),
            ..Self::default()
        }
    }

    /// The same settings without anything that only TLS needs.
    pub fn without_tls(self) -> Self {
        Self {
            certfile: None,
            keyfile: None,
            keyfile_password: None,
            cafile: None,
            verify: Some(Verify::Nothing),
            ..self
        }
    }
}

/// Reason why the client cannot be built: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("ctl.{key}: {}: {why}", file.display())]
    File { key: &'static str, file: PathBuf, why: String },
    #[error("ctl: user or password contain bytes that HTTP cannot carry")]
    Credentials,
}

/// Reason why a request has no response. Whether the server acted on it is unknown, unless it refused the
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    #[error("{url}: not a usable URL")]
    Url { url: String },
    /// No connection: the server has not seen the request.
    #[error("{url}: {why}")]
    NotConnected { url: String, why: String },
    /// One side has refused the certificate of the other, or the server has no TLS. `is_sent`: the request had left
    /// by then, as in TLS 1.3, where the server's refusal arrives after the handshake.
    #[error("{url}: {why}")]
    Tls { url: String, why: String, is_sent: bool },
    #[error("{url}: {why}")]
    Unreachable { url: String, why: String },
    #[error("{url}: no answer in time")]
    TooLate { url: String },
    #[error("{url}: the answer is larger than {BODY_LIMIT} bytes")]
    TooLarge { url: String },
}

/// A complete response.
#[derive(Clone, Debug)]
pub struct HttpAnswer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// A response whose body arrives in pieces, for as long as the server has something to say. Dropping it closes the
/// connection.
#[derive(Debug)]
pub struct HttpStream {
    url: String,
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Incoming,
}

impl HttpStream {
    /// Waits for the next piece; `None`: the server ended the response. Without a time limit: the caller knows how
    /// long the server may be silent.
    ///
    /// # Errors
    /// The connection broke. Nothing more comes.
    pub async fn next(&mut self) -> Option<Result<Bytes, HttpError>> {
        loop {
            match self.body.frame().await? {
                Ok(frame) => {
                    // Trailers have no data.
                    if let Ok(piece) = frame.into_data() {
                        return Some(Ok(piece));
                    }
                }
                Err(error) => {
                    let why = root_cause(&error);
                    return Some(Err(HttpError::Unreachable { url: self.url.clone(), why }));
                }
            }
        }
    }
}

/// HTTP client for requests to members, over http and https. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HttpClient {
    client: Client<HttpsConnector, Full<Bytes>>,
    tls: TlsClient,
    authorization: Option<HeaderValue>,
    sender: Option<HeaderValue>,
}

impl HttpClient {
    /// Builds the client and reads its certificate files.
    ///
    /// # Errors
    /// The operator has to correct section `ctl`.
    pub fn new(settings: &ClientSettings) -> Result<Self, SettingsError> {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(settings.connect_timeout);
        let tls = tls(settings)?;
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .retry_canceled_requests(false)
            .build(HttpsConnector::new(tcp, tls.clone()));
        let authorization = match &settings.credentials {
            None => None,
            Some((user, password)) => {
                let text = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
                let mut value =
                    HeaderValue::try_from(text).map_err(|_| SettingsError::Credentials)?;
                value.set_sensitive(true);
                Some(value)
            }
        };
        Ok(Self { client, tls, authorization, sender: None })
    }

    /// Returns a client that names this person in each request that may change something.
    #[must_use]
    pub fn sent_by(self, person: &str) -> Self {
        Self { sender: HeaderValue::try_from(person).ok(), ..self }
    }

    /// Returns a client that keeps two connections to each server: one for the heartbeats, and one for the election
    /// beside them. It repeats a request if the server has closed the connection, so use it only to read.
    #[must_use]
    pub fn with_kept_connections(&self) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(Duration::from_millis(ACKNOWLEDGE_LIMIT_MS.into())));
        // The machine may die after it has acknowledged a request.
        tcp.set_keepalive(Some(Duration::from_secs(1)));
        tcp.set_keepalive_interval(Some(Duration::from_secs(1)));
        let connector = HttpsConnector::new(tcp, self.tls.clone()).with_socket_options(|socket| {
            let _ = sockopt::set_tcp_user_timeout(socket, ACKNOWLEDGE_LIMIT_MS);
            // Pauses that double would make a short fault of the network twice as long.
            let _ = sockopt::set_tcp_thin_linear_timeouts(socket, true);
        });
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(2)
            .pool_idle_timeout(IDLE_LIMIT)
            .build(connector);
        Self { client, ..self.clone() }
    }

    /// Sends a GET request, as [`Self::send`].
    pub async fn get(&self, url: &str, by: Deadline) -> Result<HttpAnswer, HttpError> {
        self.send(Method::GET, url, None, by).await
    }

    /// Posts a JSON document.
    pub async fn post(
        &self,
        url: &str,
        body: &Value,
        by: Deadline,
    ) -> Result<HttpAnswer, HttpError> {
        self.send(Method::POST, url, Some(body), by).await
    }

    /// Sends one request without retry, and returns by `by`.
    pub async fn send(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
        by: Deadline,
    ) -> Result<HttpAnswer, HttpError> {
        let request = self.request(method, url, body)?;
        let exchange = async { complete(self.exchange(url, request).await?).await };
        within_deadline(url, by, exchange).await
    }

    /// Sends a GET request, and returns as soon as the response begins, by `by`.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn open(&self, url: &str, by: Deadline) -> Result<HttpStream, HttpError> {
        let request = self.request(Method::GET, url, None)?;
        within_deadline(url, by, self.exchange(url, request)).await
    }

    /// Sends a GET request that offers another protocol, and returns the connection by `by`. `None`: the server has
    /// answered without a change of the protocol.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn upgrade(
        &self,
        url: &str,
        protocol: &'static str,
        by: Deadline,
    ) -> Result<Option<Box<dyn ByteStream>>, HttpError> {
        let mut request = self.request(Method::GET, url, None)?;
        request.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
        request.headers_mut().insert(UPGRADE, HeaderValue::from_static(protocol));
        let exchange = async {
            let upgraded = hyper::upgrade::on(self.response(url, request).await?).await.ok();
            Ok(upgraded.map(|it| Box::new(TokioIo::new(it)) as Box<dyn ByteStream>))
        };
        within_deadline(url, by, exchange).await
    }

    fn request(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<Request<Full<Bytes>>, HttpError> {
        let bad_url = || HttpError::Url { url: url.to_owned() };
        let uri: Uri = url.parse().map_err(|_| bad_url())?;
        if uri.authority().is_none() {
            return Err(bad_url());
        }
        let sender = self.sender.as_ref().filter(|_| !method.is_safe());
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(USER_AGENT, concat!("hathi/", env!("CARGO_PKG_VERSION")));
        if let Some(value) = sender {
            request = request.header(FROM, value.clone());
        }
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value.clone());
        }
        let body = match body {
            None => Bytes::new(),
            Some(document) => {
                request = request.header(CONTENT_TYPE, "application/json");
                Bytes::from(document.to_string())
            }
        };
        request.body(Full::new(body)).map_err(|_| bad_url())
    }

    async fn exchange(
        &self,
        url: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<HttpStream, HttpError> {
        let (head, body) = self.response(url, request).await?.into_parts();
        Ok(HttpStream { url: url.to_owned(), status: head.status, headers: head.headers, body })
    }

    async fn response(
        &self,
        url: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<::http::Response<Incoming>, HttpError> {
        self.client.request(request).await.map_err(|error| {
            let (url, is_sent) = (url.to_owned(), !error.is_connect());
            // The operator has to know that a member refuses our TLS handshake, whatever the
            // request was for.
            if let Some(why) = alert(&error) {
                tracing::warn!(target: "hathi::agent::http", "{url}: {why}");
                return HttpError::Tls { url, why, is_sent };
            }
            let why = root_cause(&error);
            if is_refused_handshake(&error) {
                HttpError::Tls { url, why, is_sent }
            } else if error.is_connect() {
                HttpError::NotConnected { url, why }
            } else {
                HttpError::Unreachable { url, why }
            }
        })
    }
}

/// Like [`HttpClient::open`], over a connection that exists, and without a login. The caller limits the time. `None`:
/// the connection has ended without a response.
pub async fn open_on(stream: impl ByteStream + 'static, path: &str) -> Option<HttpStream> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(Box::new(
        stream,
    )
        as Box<dyn ByteStream>))
    .await
    .ok()?;
    // The connection ends when the request or the response is dropped.
    hathi_tasks::spawn(connection);
    let request = Request::get(path).body(Full::<Bytes>::default()).ok()?;
    let (head, body) = sender.send_request(request).await.ok()?.into_parts();
    Some(HttpStream { url: path.to_owned(), status: head.status, headers: head.headers, body })
}

/// Reads the whole body.
async fn complete(response: HttpStream) -> Result<HttpAnswer, HttpError> {
    let HttpStream { url, status, headers, body } = response;
    match Limited::new(body, BODY_LIMIT).collect().await {
        Ok(collected) => Ok(HttpAnswer { status, headers, body: collected.to_bytes() }),
        Err(why) if why.is::<http_body_util::LengthLimitError>() => {
            Err(HttpError::TooLarge { url })
        }
        Err(why) => Err(HttpError::Unreachable { url, why: root_cause(&*why) }),
    }
}

async fn within_deadline<T>(
    url: &str,
    by: Deadline,
    work: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    match tokio::time::timeout(by.left(), work).await {
        Ok(outcome) => outcome,
        Err(_) => Err(HttpError::TooLate { url: url.to_owned() }),
    }
}

/// True if a TLS handshake has failed for a reason that another attempt would meet as well.
fn is_refused_handshake(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    matches!(
        causes.find_map(|cause| cause.downcast_ref::<HandshakeError>()),
        Some(HandshakeError::Certificate(_) | HandshakeError::OtherHost(_) | HandshakeError::NoTls)
    )
}

/// Returns the innermost reason: `connection refused`, not "client error".
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    if cause
        .downcast_ref::<std::io::Error>()
        .is_some_and(|it| it.kind() == std::io::ErrorKind::TimedOut)
    {
        "no answer in time".to_owned()
    } else {
        cause.to_string()
    }
}

/// Returns the URL of another path on the server of a member's `api_url`.
pub fn endpoint(api_url: &str, path: &str) -> Option<String> {
    let uri: Uri = api_url.parse().ok()?;
    let (scheme, authority) = (uri.scheme_str()?, uri.authority()?);
    Some(format!("{scheme}://{authority}/{}", path.trim_start_matches('/')))
}

/// Returns the host and the port of a member's `api_url`.
pub fn address_of(api_url: &str) -> Option<hathi_config::Address> {
    let uri: Uri = api_url.parse().ok()?;
    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    hathi_config::Address::parse(uri.authority()?.as_str(), Some(default_port))
}

/// Builds the TLS configuration. Members' certificates are verified only with `ctl.certfile`, and
/// then by their chain, whatever name they carry. Without it, responses over https are trusted no
/// more than over plain http.
fn tls(settings: &ClientSettings) -> Result<TlsClient, SettingsError> {
    let files = ClientFiles {
        verify: settings.verify.unwrap_or(match settings.certfile {
            Some(_) => Verify::Chain,
            None => Verify::Nothing,
        }),
        authorities: settings.cafile.as_deref(),
        certificate: settings.certfile.as_deref(),
        key: settings.keyfile.as_deref(),
        password: settings.keyfile_password.as_deref(),
        ..ClientFiles::default()
    };
    files.client().map_err(|error| {
        let key = match error.which {
            TlsFile::Authorities => "cacert",
            TlsFile::Key => "keyfile",
            _ => "certfile",
        };
        SettingsError::File { key, file: error.file, why: error.why }
    })
}
