//! Sends one request to the API servers, one after the other, under one deadline.
//!
//! A `kube` client knows one address, so there is one client per server. The client's own retries are off,
//! because this module decides whether a request may be sent twice.

use crate::access::{self, Credentials};
use crate::objects::{ObjectKind, WireObject};
use futures::{Stream, StreamExt};
use hathi_dcs::kv::{MAX_ATTEMPTS, RetryBackoff, hedged};
use hathi_dcs::sections::KubernetesSection;
use hathi_dcs::{
    ActiveCredentials, DcsError, Deadline, Millis, PendingCredentials, boottime, with_causes,
};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::Endpoints;
use kube::core::WatchEvent;
use kube::{Client, Config};
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

/// Size limit of an answer, in bytes. A cluster with hundreds of members needs far less.
const MAX_BODY_BYTES: usize = 32 << 20;
/// Shortest time limit of one attempt, unless the deadline is nearer. With much time left, the limit is a
/// third of that time, or half of it if there is only one server.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit for reading the servers' own addresses, which help but are not needed.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// One request, as it is sent to any of the servers.
#[derive(Clone, Debug)]
pub(crate) struct ApiRequest {
    /// The verb as RBAC names it, for the message that names a missing right.
    pub verb: &'static str,
    pub kind: &'static str,
    pub request: Request<Vec<u8>>,
    /// True if the lock depends on this request. Withdrawn rights may come back, so the request is then
    /// repeated until the deadline. Besides, no single server may use up the time.
    pub is_for_lock: bool,
}

/// An answer that the caller handles: success, 404 or 409.
#[derive(Clone, Debug)]
pub(crate) struct ApiResponse {
    pub status: u16,
    pub body: Vec<u8>,
    /// An earlier attempt of this call had no answer, so it may have been carried out.
    pub was_retried: bool,
}

enum Attempt {
    Answered {
        status: u16,
        body: Vec<u8>,
    },
    /// The request may have been carried out, or not. With the pause that the server asked for.
    Unknown(String, Option<Duration>),
    /// The request was not carried out. The same server may do so in a moment, or another server.
    NotNow(String, Option<Duration>),
    /// The token was refused. Its file may contain a new one by now.
    Unauthorized(String),
    Forbidden(String),
}

struct KubeApiServer {
    /// `https://10.0.0.1:6443`
    url: String,
    config: Config,
    credentials: ActiveCredentials<Credentials>,
    /// With the credentials of which it was made.
    client: Mutex<Option<(Client, Arc<Credentials>)>>,
}

impl KubeApiServer {
    fn new(config: Config, credentials: ActiveCredentials<Credentials>) -> Arc<Self> {
        let url = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        Arc::new(Self { url, config, credentials, client: Mutex::new(None) })
    }

    fn client(&self) -> Result<Client, String> {
        let mut cached = self.client.lock();
        if let Some((client, used)) = &*cached
            && !self.credentials.is_outdated(used)
        {
            return Ok(client.clone());
        }
        let credentials = self.credentials.get()?;
        let created = access::client(&self.config, &credentials)?;
        *cached = Some((created.clone(), credentials));
        Ok(created)
    }

    /// Makes the next use read the token's file again.
    fn forget_client(&self) {
        *self.client.lock() = None;
    }
}

/// The servers, and which one is in use.
struct ServerList {
    servers: Vec<Arc<KubeApiServer>>,
    current: usize,
    /// Time of the last read of the servers' own addresses.
    refreshed: Option<Millis>,
}

pub(crate) struct Servers {
    config: KubernetesSection,
    credentials: ActiveCredentials<Credentials>,
    /// The service, or the server in the kubeconfig. Read once.
    first: OnceCell<Arc<KubeApiServer>>,
    list: Mutex<ServerList>,
    /// Changes when the calls leave a server, so that the watches leave it, too.
    server_switched: watch::Sender<()>,
    /// True if this member has no right to read the servers' own addresses.
    is_discovery_forbidden: AtomicBool,
    /// Kinds that this member has no right to watch. Each was logged once.
    forbidden_watches: Mutex<Vec<ObjectKind>>,
    refresh_ms: AtomicU64,
}

impl Servers {
    pub fn new(config: KubernetesSection) -> Self {
        let first = config.clone();
        Self {
            config,
            credentials: ActiveCredentials::new(move || Credentials::read(&first)),
            first: OnceCell::new(),
            list: Mutex::new(ServerList { servers: Vec::new(), current: 0, refreshed: None }),
            server_switched: watch::Sender::new(()),
            is_discovery_forbidden: AtomicBool::new(false),
            forbidden_watches: Mutex::default(),
            refresh_ms: AtomicU64::new(0),
        }
    }

    /// See [`Renewable::prepare_credentials`](hathi_dcs::Renewable::prepare_credentials).
    pub fn prepare_credentials(
        &self,
        config: &KubernetesSection,
    ) -> Result<PendingCredentials, String> {
        let new = Credentials::read(config)?;
        let url = &new.config.cluster_url;
        if self.first.get().is_some_and(|first| first.config.cluster_url != *url) {
            return Err(format!(
                "the kubeconfig now names the API server {url}, which needs a restart of the agent"
            ));
        }
        Ok(self.credentials.prepare(new))
    }

    pub fn server_switched(&self) -> watch::Receiver<()> {
        self.server_switched.subscribe()
    }

    /// The name of the store in error messages.
    pub fn store(&self) -> String {
        let list = self.list.lock();
        match list.servers.get(list.current) {
            Some(server) => format!("kubernetes {}", server.url),
            None => "kubernetes".to_owned(),
        }
    }

    async fn first(&self) -> Result<Arc<KubeApiServer>, DcsError> {
        let read = self.first.get_or_try_init(|| async {
            let mut config = self.credentials.get()?.config.clone();
            config.connect_timeout = Some(Duration::from_secs(2));
            Ok::<_, String>(KubeApiServer::new(config, self.credentials.clone()))
        });
        let first = read.await.map_err(|why| self.not_retriable(why))?;
        let mut list = self.list.lock();
        if list.servers.is_empty() {
            list.servers.push(first.clone());
        }
        Ok(first.clone())
    }

    fn not_retriable(&self, why: String) -> DcsError {
        DcsError::NotRetriable { store: self.store(), why }
    }

    fn current_server(&self) -> (usize, usize, Option<Arc<KubeApiServer>>) {
        let list = self.list.lock();
        (list.current, list.servers.len(), list.servers.get(list.current).cloned())
    }

    fn switch_from(&self, index: usize, server: &Arc<KubeApiServer>) {
        let mut list = self.list.lock();
        // Another call may have moved on already, or the list may be a new one.
        let is_still_current =
            list.servers.get(list.current).is_some_and(|now| Arc::ptr_eq(now, server));
        if list.servers.len() > 1 && list.current == index && is_still_current {
            list.current = (index + 1) % list.servers.len();
            drop(list);
            self.server_switched.send_modify(|()| {});
        }
    }

    /// Sends a request until a server answers or `by` has passed. If the lock depends on the request and the
    /// first server is slow, it goes to further servers (or to the service again, on another connection); see
    /// [`hedged`]. Sending it twice does no harm, because every write that decides something names the
    /// version that it changes.
    ///
    /// # Errors
    /// `Refused`: a right is missing, named in one line. `NotRetriable`: the request itself is wrong.
    pub async fn call(&self, by: Deadline, call: &ApiRequest) -> Result<ApiResponse, DcsError> {
        let started_at = boottime();
        let first = timeout(by.left(), self.first()).await;
        let first = first
            .map_err(|_| self.unreachable(started_at, "its credentials were not read in time"))??;
        self.refresh(&first, by).await;
        if !call.is_for_lock {
            return self.call_in_turn(by, call).await;
        }
        let servers = self.in_order(MAX_ATTEMPTS);
        let last_error = Mutex::new((false, "no answer".to_owned()));
        let outcome = hedged(by, |number| {
            let (server, last_error) = (servers.get(number).cloned(), &last_error);
            let again = servers
                .iter()
                .take(number)
                .any(|one| server.as_ref().is_some_and(|this| Arc::ptr_eq(one, this)));
            async move {
                let server = server?;
                if again {
                    // On another connection, which may lead to another server behind the service.
                    server.forget_client();
                }
                let client = match server.client() {
                    Ok(client) => client,
                    Err(why) => return Some(Err(self.not_retriable(why))),
                };
                let failure = match self.attempt(&client, by.left(), call).await {
                    Ok(Attempt::Answered { status, body }) => return Some(Ok((status, body))),
                    Err(error) => return Some(Err(error)),
                    Ok(Attempt::Unauthorized(why)) => {
                        server.forget_client();
                        (true, why)
                    }
                    Ok(Attempt::Forbidden(why)) => (true, why),
                    Ok(Attempt::Unknown(why, _) | Attempt::NotNow(why, _)) => (false, why),
                };
                *last_error.lock() = failure;
                None
            }
        });
        match outcome.await {
            Some((number, outcome)) => {
                if let Some(server) = servers.get(number) {
                    self.prefer(server);
                }
                let (status, body) = outcome?;
                Ok(ApiResponse { status, body, was_retried: number > 0 })
            }
            None if by.left().is_zero() => Err(match last_error.into_inner() {
                (true, why) => DcsError::Refused { store: self.store(), why },
                (false, why) => self.unreachable(started_at, why),
            }),
            None => Ok(ApiResponse { was_retried: true, ..self.call_in_turn(by, call).await? }),
        }
    }

    /// Returns `count` servers, beginning with the one in use. If there are fewer, they repeat.
    fn in_order(&self, count: usize) -> Vec<Arc<KubeApiServer>> {
        let list = self.list.lock();
        list.servers.iter().cycle().skip(list.current).take(count).cloned().collect()
    }

    /// Makes this server the one in use, because it answered when another may not have.
    fn prefer(&self, server: &Arc<KubeApiServer>) {
        let mut list = self.list.lock();
        let position = list.servers.iter().position(|one| Arc::ptr_eq(one, server));
        if let Some(position) = position
            && position != list.current
        {
            list.current = position;
            drop(list);
            self.server_switched.send_modify(|()| {});
        }
    }

    /// Sends a request to one server after the other.
    async fn call_in_turn(&self, by: Deadline, call: &ApiRequest) -> Result<ApiResponse, DcsError> {
        let started_at = boottime();
        let mut backoff = RetryBackoff::default();
        let mut was_retried = false;
        let mut last_error = "no time to ask".to_owned();
        let mut attempts = 0_usize;
        let mut refused: Option<String> = None;
        loop {
            let left = by.left();
            let (index, count, Some(server)) = self.current_server() else {
                return Err(self.unreachable(started_at, "no API server is known"));
            };
            if left.is_zero() {
                break;
            }
            let share = if count <= 1 { left / 2 } else { left / 3 };
            let limit = left.min(share.max(MIN_ATTEMPT_TIMEOUT));
            let client = server.client().map_err(|why| self.not_retriable(why))?;
            let mut pause = None;
            match self.attempt(&client, limit, call).await? {
                Attempt::Answered { status, body } => {
                    return Ok(ApiResponse { status, body, was_retried });
                }
                Attempt::Unknown(why, retry_after) => {
                    (was_retried, refused, last_error, pause) = (true, None, why, retry_after);
                }
                Attempt::NotNow(why, retry_after) => {
                    (refused, last_error, pause) = (None, why, retry_after)
                }
                Attempt::Unauthorized(why) => {
                    server.forget_client();
                    (refused, last_error) = (Some(why.clone()), why);
                }
                Attempt::Forbidden(why) if call.is_for_lock => {
                    (refused, last_error) = (Some(why.clone()), why);
                }
                Attempt::Forbidden(why) => {
                    return Err(DcsError::Refused { store: self.store(), why });
                }
            }
            self.switch_from(index, &server);
            attempts += 1;
            if pause.is_some() || attempts.is_multiple_of(count.max(1)) {
                // Without time for another attempt, a missing right is still reported as such.
                let Some(wait) = backoff.next(by, pause) else { break };
                tokio::time::sleep(wait).await;
            }
        }
        Err(match refused {
            Some(why) => DcsError::Refused { store: self.store(), why },
            None => self.unreachable(started_at, last_error),
        })
    }

    fn unreachable(&self, started_at: Millis, why: impl ToString) -> DcsError {
        DcsError::unreachable(self.store(), boottime().since(started_at), why)
    }

    async fn attempt(
        &self,
        client: &Client,
        limit: Duration,
        call: &ApiRequest,
    ) -> Result<Attempt, DcsError> {
        let exchange = async {
            let request = call.request.clone().map(kube::client::Body::from);
            let response = client.send(request).await.map_err(|why| with_causes(&why))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
            let body = body.map_err(|why| why.to_string())?.to_bytes();
            Ok::<_, String>((head, body.to_vec()))
        };
        let (head, body) = match timeout(limit, exchange).await {
            Ok(Ok(both)) => both,
            Ok(Err(why)) => return Ok(Attempt::Unknown(why, None)),
            Err(_elapsed) => {
                let why = format!("no answer within {} ms", limit.as_millis());
                return Ok(Attempt::Unknown(why, None));
            }
        };
        let retry_after = head.headers.get(http::header::RETRY_AFTER);
        let seconds = retry_after.and_then(|value| value.to_str().ok()?.trim().parse().ok());
        classify_response(&self.config, call, head.status, body, seconds.map(Duration::from_secs))
            .map_err(|why| self.not_retriable(why))
    }

    /// Watches objects of one kind from a version on.
    ///
    /// # Errors
    /// A text for the log.
    pub async fn watch(
        &self,
        kind: ObjectKind,
        request: Request<Vec<u8>>,
        limit: Duration,
    ) -> Result<impl Stream<Item = Result<WatchEvent<WireObject>, String>> + use<>, String> {
        let first = timeout(limit, self.first()).await.map_err(|_| "no answer in time")?;
        first.map_err(|error| error.to_string())?;
        let (index, _, Some(server)) = self.current_server() else {
            return Err("no API server is known".into());
        };
        let client = server.client()?;
        match timeout(limit, client.request_events::<WireObject>(request)).await {
            Ok(Ok(stream)) => {
                self.forbidden_watches.lock().retain(|other| *other != kind);
                Ok(stream.map(|next| next.map_err(|why| with_causes(&why))))
            }
            Ok(Err(why)) => {
                let code = if let kube::Error::Api(status) = &why { status.code } else { 0 };
                match code {
                    401 => server.forget_client(),
                    403 => self.note_forbidden_watch(kind, &why),
                    _ => self.switch_from(index, &server),
                }
                Err(with_causes(&why))
            }
            Err(_elapsed) => {
                self.switch_from(index, &server);
                Err("no answer in time".into())
            }
        }
    }

    /// True if this member has no right to watch some kind of object.
    pub fn has_forbidden_watch(&self) -> bool {
        !self.forbidden_watches.lock().is_empty()
    }

    fn note_forbidden_watch(&self, kind: ObjectKind, why: &kube::Error) {
        let mut known = self.forbidden_watches.lock();
        if !known.contains(&kind) {
            known.push(kind);
            tracing::warn!(
                "the verb \"watch\" on {:?} in namespace {:?} is missing in its Role; this node polls \
                 every loop_wait and gets no events: {why}",
                kind.resource(),
                self.config.namespace
            );
        }
    }

    /// Sets how often the servers' own addresses are read: slightly more often than the HA loop runs.
    pub fn set_loop_wait(&self, ms: u64) {
        self.refresh_ms.store(ms.saturating_sub(500).max(500), Ordering::Relaxed);
    }

    /// Reads the API servers' own addresses from the Endpoints of the service in front of them, at most once
    /// per cycle of the HA loop. That service stays in the list as the last server.
    async fn refresh(&self, first: &Arc<KubeApiServer>, by: Deadline) {
        if !self.config.bypass_api_service || self.is_discovery_forbidden.load(Ordering::Relaxed) {
            return;
        }
        {
            let every = self.refresh_ms.load(Ordering::Relaxed);
            let mut list = self.list.lock();
            let due = list.refreshed.is_none_or(|at| boottime().since(at) >= every);
            if !due {
                return;
            }
            list.refreshed = Some(boottime());
        }
        let path = "/api/v1/namespaces/default/endpoints/kubernetes";
        let Ok(request) = Request::get(path).body(Vec::new()) else { return };
        let call = ApiRequest { verb: "get", kind: "endpoints", request, is_for_lock: false };
        // Ask the server in use; the first one may be the one that does not answer.
        let (_, _, Some(server)) = self.current_server() else { return };
        let Ok(client) = server.client() else { return };
        let limit = DISCOVERY_TIMEOUT.min(by.left() / 4);
        match self.attempt(&client, limit, &call).await {
            Ok(Attempt::Answered { status: 200, body }) => {
                let endpoints = serde_json::from_slice::<Endpoints>(&body).ok();
                self.replace_servers(first, endpoints.as_ref().map(addresses).unwrap_or_default());
            }
            Ok(Attempt::Forbidden(why)) => {
                self.is_discovery_forbidden.store(true, Ordering::Relaxed);
                tracing::warn!(
                    "bypass_api_service is switched off: {why}; a ClusterRole must allow get on \
                     endpoints kubernetes in namespace default"
                );
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Replaces the list by these servers, followed by `first`. The server in use stays in use.
    fn replace_servers(&self, first: &Arc<KubeApiServer>, direct: Vec<String>) {
        if direct.is_empty() {
            return;
        }
        let mut list = self.list.lock();
        let current_url = list.servers.get(list.current).map(|server| server.url.clone());
        let known = std::mem::take(&mut list.servers);
        for url in direct {
            let same = known.iter().find(|server| server.url == url && !Arc::ptr_eq(server, first));
            let entry = same.cloned().or_else(|| {
                let mut config = first.config.clone();
                config.tls_server_name = access::server_name(&first.config);
                config.cluster_url = url.parse().ok()?;
                Some(KubeApiServer::new(config, self.credentials.clone()))
            });
            list.servers.extend(entry);
        }
        list.servers.push(first.clone());
        // If the service was in use, begin with a server's own address.
        let current_url = current_url.filter(|url| *url != first.url);
        let position =
            list.servers.iter().position(|server| Some(&server.url) == current_url.as_ref());
        list.current = position.unwrap_or(0);
    }
}

/// Returns `https://ip:port` of every ready address, with the port that is named https.
fn addresses(endpoints: &Endpoints) -> Vec<String> {
    let mut urls = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten();
        let port = ports.clone().find(|port| port.name.as_deref() == Some("https"));
        let Some(port) = port.or_else(|| ports.clone().next()) else { continue };
        for address in subset.addresses.iter().flatten() {
            let ip = if address.ip.contains(':') {
                format!("[{}]", address.ip)
            } else {
                address.ip.clone()
            };
            urls.push(format!("https://{ip}:{}", port.port));
        }
    }
    urls
}

/// Returns the message in the server's `Status`.
fn message(body: &[u8]) -> String {
    let status: Value = serde_json::from_slice(body).unwrap_or_default();
    let whole = String::from_utf8_lossy(body);
    let text = status["message"].as_str().unwrap_or(whole.trim());
    text.lines().next().unwrap_or_default().chars().take(300).collect()
}

/// Classifies an answer by what the caller can do about it.
fn classify_response(
    config: &KubernetesSection,
    call: &ApiRequest,
    status: StatusCode,
    body: Vec<u8>,
    retry_after: Option<Duration>,
) -> Result<Attempt, String> {
    let status_text = || format!("{} {}", status.as_u16(), message(&body));
    Ok(match status.as_u16() {
        200..=299 | 404 | 409 => Attempt::Answered { status: status.as_u16(), body },
        401 => Attempt::Unauthorized(format!("{} (is the token still valid?)", status_text())),
        code if config.retriable_http_codes.contains(&code) => {
            Attempt::Unknown(status_text(), retry_after)
        }
        403 => Attempt::Forbidden(format!(
            "{}; the verb {:?} on {:?} in namespace {:?} is missing in its Role",
            message(&body),
            call.verb,
            call.kind,
            config.namespace
        )),
        // The server did not even begin with the request.
        429 => Attempt::NotNow(status_text(), retry_after),
        500..=599 => Attempt::Unknown(status_text(), retry_after),
        _ if retry_after.is_some() => Attempt::Unknown(status_text(), retry_after),
        // A page or a version is gone: repeat the request from the beginning.
        410 => Attempt::NotNow(status_text(), None),
        _ => return Err(format!("{} {}: {}", call.verb, call.kind, status_text())),
    })
}

/// Makes a request for one of the kinds that this crate uses.
pub(crate) fn call(verb: &'static str, kind: ObjectKind, request: Request<Vec<u8>>) -> ApiRequest {
    ApiRequest { verb, kind: kind.resource(), request, is_for_lock: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(
        config: &KubernetesSection,
        status: u16,
        text: &str,
        retry_after: Option<u64>,
    ) -> Attempt {
        let request = Request::get("/").body(Vec::new()).expect("a request");
        let call = call("patch", ObjectKind::Endpoints, request);
        let status = StatusCode::from_u16(status).expect("a status");
        let retry_after = retry_after.map(Duration::from_secs);
        classify_response(config, &call, status, text.as_bytes().to_vec(), retry_after)
            .expect("retriable")
    }

    #[test]
    fn answers_are_sorted_by_what_the_caller_can_do() {
        let plain = KubernetesSection::default();
        for code in [200, 201, 404, 409] {
            assert!(matches!(ask(&plain, code, "{}", None), Attempt::Answered { .. }), "{code}");
        }
        for code in [500, 502, 503, 504] {
            assert!(matches!(ask(&plain, code, "", None), Attempt::Unknown(..)), "{code}");
        }
        assert!(matches!(ask(&plain, 401, "", None), Attempt::Unauthorized(_)));
        assert!(matches!(ask(&plain, 429, "", Some(1)), Attempt::NotNow(_, Some(_))));
        assert!(matches!(ask(&plain, 418, "", Some(1)), Attempt::Unknown(_, Some(_))));
        let more = KubernetesSection { retriable_http_codes: vec![403, 418], ..plain.clone() };
        assert!(matches!(ask(&more, 403, "", None), Attempt::Unknown(..)));
        assert!(matches!(ask(&more, 418, "", None), Attempt::Unknown(..)));
        let status = r#"{"kind":"Status","message":"endpoints \"x\" is forbidden"}"#;
        let Attempt::Forbidden(why) = ask(&plain, 403, status, None) else { panic!("403") };
        assert!(why.starts_with("endpoints \"x\" is forbidden;"), "{why}");
        assert!(why.contains(r#"verb "patch" on "endpoints" in namespace "default""#), "{why}");
    }

    #[test]
    fn the_port_called_https_is_asked() {
        let endpoints = serde_json::json!({"subsets": [
            {"addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
             "ports": [{"name": "x", "port": 1}, {"name": "https", "port": 6443}]},
            {"notReadyAddresses": [{"ip": "10.0.0.9"}], "ports": [{"port": 2}]},
        ]});
        let endpoints: Endpoints = serde_json::from_value(endpoints).expect("Endpoints");
        assert_eq!(addresses(&endpoints), ["https://10.0.0.1:6443", "https://[fd00::1]:6443"]);
    }
}
