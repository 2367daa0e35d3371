//! Members that are records in the DCS, and REST APIs that answer what a test tells them. They show what a live cluster
//! does only by chance: refusals, silence, and requests that arrive together.

use super::records;
use bytes::Bytes;
use hathi_test_support::Cluster;
use hathi_test_support::certs::Certs;
use hathi_tls::{ClientCheck, ServerFiles, TlsServer};
use http::header::AUTHORIZATION;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A member, its request, and the status and the body of the answer: `("a", "POST /reload", 503, "no")`.
pub type Reply = (&'static str, &'static str, u16, &'static str);

/// What a member received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub member: &'static str,
    /// Method and path.
    pub line: String,
    /// `Null`: none, or no JSON.
    pub body: Value,
    pub authorization: Option<String>,
}

/// What the members answer, and what they received.
#[derive(Debug, Default)]
struct Script {
    /// Each is given once. A request without a reply gets the status 200 and an empty body.
    replies: Vec<Reply>,
    requests: Vec<Request>,
    /// Beginning of the requests whose answers are held back.
    held: &'static str,
    /// Number of requests that must have arrived before those are answered.
    awaited: usize,
}

/// How clients reach a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
    /// Clients have to show a certificate.
    HttpsForKnownClients,
}

/// Members of one cluster. Dropped, they refuse connections, and their records stay.
pub struct ScriptedMembers {
    script: Arc<watch::Sender<Script>>,
    _servers: JoinSet<()>,
}

impl ScriptedMembers {
    /// Starts a cluster with the leader `a` and the replicas `b` and `c`, which have a scheduled restart.
    pub async fn start(cluster: &Cluster, name: &str) -> Self {
        let members = ["a", "b", "c"].map(|member| (member, "127.0.0.1", Scheme::Http));
        Self::start_on(cluster, name, &members, None).await
    }

    /// Starts a cluster behind TLS, with the certificates that it makes in the directory `tls`. The certificate of `b` and
    /// `d` does not name their address, and `c` and `d` want one of their clients.
    pub async fn start_with_tls(cluster: &Cluster, name: &str) -> Self {
        let directory = cluster.dir().join("tls");
        std::fs::create_dir(&directory).expect("a directory for certificates");
        let certs = Certs::make(&directory);
        certs.locked_key("open");
        let members = [
            ("a", "127.0.0.1", Scheme::Https),
            ("b", "127.0.0.2", Scheme::Https),
            ("c", "127.0.0.1", Scheme::HttpsForKnownClients),
            ("d", "127.0.0.2", Scheme::HttpsForKnownClients),
        ];
        Self::start_on(cluster, name, &members, Some(&certs)).await
    }

    async fn start_on(
        cluster: &Cluster,
        name: &str,
        members: &[(&'static str, &str, Scheme)],
        certs: Option<&Certs>,
    ) -> Self {
        let script = Arc::new(watch::Sender::new(Script::default()));
        let mut servers = JoinSet::new();
        for (number, &(member, host, scheme)) in members.iter().enumerate() {
            let listener = TcpListener::bind((host, 0)).await.expect("a free port");
            let address = listener.local_addr().expect("a bound port");
            let (prefix, tls) = match (scheme, certs) {
                (Scheme::Http, _) | (_, None) => ("http", None),
                (scheme, Some(certs)) => ("https", Some(acceptor(certs, scheme))),
            };
            servers.spawn(serve(listener, tls, member, Arc::clone(&script)));
            let record = record(number, &format!("{prefix}://{address}/patroni"));
            records::write(cluster, &format!("{name}/members/{member}"), &record).await;
        }
        for (key, value) in [
            ("initialize", json!("7277694203142172922")),
            ("config", json!({"ttl": 30, "loop_wait": 1, "retry_timeout": 10})),
            ("status", json!({"optime": 67_125_248, "slots": {}})),
            ("leader", json!("a")),
        ] {
            records::write(cluster, &format!("{name}/{key}"), &value).await;
        }
        Self { script, _servers: servers }
    }

    /// Sets the replies to the next requests. Those that were not given are forgotten.
    pub fn reply(&self, replies: &[Reply]) {
        self.script.send_modify(|script| script.replies = replies.to_vec());
    }

    /// Holds back the answers to requests that begin with this text, such as `POST`, until so many requests of all kinds
    /// have arrived since the last [`Self::take_requests`].
    pub fn hold(&self, held: &'static str, awaited: usize) {
        self.script.send_modify(|script| (script.held, script.awaited) = (held, awaited));
    }

    /// Returns the requests since the last call, those of each member in their order.
    pub fn take_requests(&self) -> Vec<Request> {
        let mut requests = Vec::new();
        self.script.send_modify(|script| requests = std::mem::take(&mut script.requests));
        requests.sort_by_key(|request| request.member);
        requests
    }
}

/// Returns the record of a member; the first one is the leader. No PostgreSQL listens at its address.
fn record(number: usize, api_url: &str) -> Value {
    let position = 67_125_248;
    let mut record = json!({
        "conn_url": format!("postgres://127.0.0.{}:1/postgres", number + 1), "api_url": api_url,
        "version": "4.1.5", "state": "running", "timeline": 1, "xlog_location": position,
    });
    let role = match number {
        0 => json!({"role": "primary"}),
        _ => json!({
            "role": "replica", "replication_state": "streaming", "receive_lsn": position,
            "replay_lsn": position, "scheduled_restart": {"schedule": "2131-01-01T12:00:00+00:00"},
        }),
    };
    hathi_test_support::yaml::merge(&mut record, &role);
    record
}

fn acceptor(certs: &Certs, scheme: Scheme) -> TlsServer {
    let files = ServerFiles {
        certificate: &certs.cert,
        key: Some(&certs.key),
        password: None,
        authorities: Some(&certs.ca),
        ciphers: None,
    };
    let checks = scheme == Scheme::HttpsForKnownClients;
    let clients = if checks { ClientCheck::Required } else { ClientCheck::Nothing };
    TlsServer::new(files.context().expect("a certificate with its key"), clients)
}

async fn serve(
    listener: TcpListener,
    tls: Option<TlsServer>,
    member: &'static str,
    script: Arc<watch::Sender<Script>>,
) {
    let mut connections = JoinSet::new();
    while let Ok((connection, _)) = listener.accept().await {
        let (tls, script) = (tls.clone(), Arc::clone(&script));
        connections.spawn(async move {
            match tls {
                None => converse(connection, member, script).await,
                Some(tls) => {
                    // A client that refuses the certificate ends the handshake.
                    if let Ok(connection) = tls.accept(connection).await {
                        converse(connection, member, script).await;
                    }
                }
            }
        });
    }
}

async fn converse(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    member: &'static str,
    script: Arc<watch::Sender<Script>>,
) {
    let service = service_fn(move |request| answer(request, member, Arc::clone(&script)));
    // The client may close the connection at any time.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(connection), service).await;
}

async fn answer(
    request: http::Request<Incoming>,
    member: &'static str,
    script: Arc<watch::Sender<Script>>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let line = format!("{} {}", request.method(), request.uri().path());
    let authorization = request.headers().get(AUTHORIZATION);
    let authorization =
        authorization.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let received = Request { member, line: line.clone(), body, authorization };
    script.send_modify(|script| script.requests.push(received));
    let mut requests = script.subscribe();
    let may_answer =
        |script: &Script| !line.starts_with(script.held) || script.requests.len() >= script.awaited;
    // The script lives as long as this answer.
    let _ = requests.wait_for(may_answer).await;
    let mut reply = (200, "");
    script.send_modify(|script| {
        let is_meant = |reply: &Reply| reply.0 == member && reply.1 == line;
        if let Some(place) = script.replies.iter().position(is_meant) {
            let (_, _, status, body) = script.replies.remove(place);
            reply = (status, body);
        }
    });
    let mut response = Response::new(Full::from(reply.1));
    *response.status_mut() = StatusCode::from_u16(reply.0).expect("a status");
    // A real member has these times only if the promotion ends within three seconds.
    if reply.1.starts_with("Successfully failed over") {
        let times = "routers_paused;dur=1, writes_stopped;dur=2, checkpoint_received;dur=3, \
                     lock_released;dur=4, promoted;dur=5, writes_accepted;dur=6";
        response.headers_mut().insert("server-timing", http::HeaderValue::from_static(times));
    }
    Ok(response)
}
