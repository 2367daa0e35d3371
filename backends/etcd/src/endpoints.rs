//! Selects the etcd server for each request.
//!
//! There is one client per endpoint, and the current endpoint stays in use while it answers. The client
//! library's own balancing never removes a dead member. A call tries the current endpoint for its share of
//! the time left, and then moves on to the next one. Everything that a call does (connecting, logging in,
//! waiting, trying again) counts against the one deadline of that call ([`crate::call`]).

mod discovery;

use crate::config::options;
use crate::dns_cache::DnsCache;
use crate::error::{ErrorKind, classify, describe_error};
use crate::tls::{self, Credentials};
use etcd_client::{Client, ResponseHeader};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{ActiveCredentials, Deadline, MemberName, Millis, Timing, boottime};
use hathi_tls::HttpsConnector;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Time limit for a login. It may last longer than an attempt: etcd makes the check of a password expensive on
/// purpose, and a busy server needs seconds for it.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Endpoint {
    pub url: String,
    /// Locked while the client is created.
    client: Arc<tokio::sync::Mutex<Option<EndpointClient>>>,
    /// Takes the place of `client` with the v2 API.
    pub http_client: Mutex<Option<HttpClient>>,
}

#[derive(Clone)]
pub(crate) struct EndpointClient {
    pub client: Client,
    pub logged_in: bool,
}

/// Error before there was an answer.
pub(crate) enum ConnectError {
    Etcd(etcd_client::Error),
    /// The configuration cannot work.
    Config(String),
}

impl Endpoint {
    pub(crate) fn new(url: String) -> Arc<Self> {
        Arc::new(Self { url, client: Arc::default(), http_client: Mutex::default() })
    }

    /// Returns the client, creating it at the first use. With a user, this logs in at once over the network.
    ///
    /// The login goes on if the caller gives up, and the next caller gets its result. Otherwise a server that needs
    /// longer for a login than an attempt may take would be asked for ever.
    async fn client(
        self: &Arc<Self>,
        credentials: &ActiveCredentials<Credentials>,
        names: &DnsCache,
    ) -> Result<EndpointClient, ConnectError> {
        let mut slot = self.client.clone().lock_owned().await;
        if let Some(connected) = &*slot {
            return Ok(connected.clone());
        }
        let cached_address = names.cached_address(&self.url).await;
        let (endpoint, credentials) = (self.clone(), credentials.clone());
        let login = hathi_tasks::spawn(async move {
            let connection =
                timeout(LOGIN_TIMEOUT, endpoint.log_in(&credentials, cached_address)).await;
            let connection = connection.unwrap_or_else(|elapsed| Err(io_error(elapsed.into())));
            *slot = connection.as_ref().ok().cloned();
            connection
        });
        login.await.unwrap_or_else(|why| Err(io_error(why.into())))
    }

    /// Creates a client, and logs in if a user is configured.
    async fn log_in(
        &self,
        credentials: &ActiveCredentials<Credentials>,
        cached_address: Option<SocketAddr>,
    ) -> Result<EndpointClient, ConnectError> {
        let mut logged_in =
            credentials.get().map_err(ConnectError::Config)?.config.user().is_some();
        let mut connection = self.connect(credentials, logged_in, cached_address).await;
        if let Err(ConnectError::Etcd(error)) = &connection
            && logged_in
            && classify(error) == ErrorKind::NoLogin
        {
            // Authentication is (still) off. Patroni connects without a login, too. Once authentication is
            // switched on, the first refused request leads back here.
            logged_in = false;
            connection = self.connect(credentials, false, cached_address).await;
        }
        Ok(EndpointClient { client: connection?, logged_in })
    }

    /// Connects to the addresses of the URL's name, or to `cached_address`. The certificate must match the name in
    /// both cases.
    async fn connect(
        &self,
        credentials: &ActiveCredentials<Credentials>,
        login: bool,
        cached_address: Option<SocketAddr>,
    ) -> Result<Client, ConnectError> {
        let options =
            Some(options(&credentials.get().map_err(ConnectError::Config)?.config, login));
        if self.url.starts_with("https://") {
            let channel = tls::channel(credentials.clone(), &self.url, cached_address)
                .map_err(ConnectError::Config)?;
            return Client::from_channel(channel, options).await.map_err(ConnectError::Etcd);
        }
        let url =
            cached_address.map_or_else(|| self.url.clone(), |address| format!("http://{address}"));
        Client::connect([url], options).await.map_err(ConnectError::Etcd)
    }

    /// Makes the next call create a new connection. False if one is being created already: that call would wait for
    /// it.
    pub fn drop_connection(&self) -> bool {
        *self.http_client.lock() = None;
        self.client.try_lock().map(|mut slot| *slot = None).is_ok()
    }
}

fn io_error(why: std::io::Error) -> ConnectError {
    ConnectError::Etcd(etcd_client::Error::IoError(why))
}

#[derive(Default)]
struct EndpointsState {
    list: Vec<Arc<Endpoint>>,
    current: usize,
    /// The URLs with which the list began. They always stay in it.
    base: Vec<String>,
    /// Number of times that the current endpoint was given up since a server answered.
    failures_in_a_row: usize,
    /// The error of DNS, if it named no server when it was asked last.
    dns_error: Option<String>,
    /// The cluster's ID, and the highest term that was seen in it.
    cluster: Option<(u64, u64)>,
    /// Time of the last read of the list of members. `None`: read it again at the next successful call.
    discovered: Option<Millis>,
    discovering: bool,
}

pub(crate) struct Endpoints {
    /// As at the start; `credentials` has the login and the certificates.
    pub config: EtcdSection,
    pub credentials: ActiveCredentials<Credentials>,
    pub names: DnsCache,
    spread: usize,
    /// Held by the one call that asks DNS for the servers. Other calls wait for it.
    dns_lock: tokio::sync::Mutex<()>,
    /// Shortest time between two reads of the list of members, milliseconds.
    discover_every_ms: u64,
    state: Mutex<EndpointsState>,
    /// Counts the changes of the current endpoint, so that the watch can follow.
    server_switched: watch::Sender<u64>,
}

impl Endpoints {
    /// The servers as this member uses them.
    pub fn for_member(config: EtcdSection, me: &MemberName, timing: Timing) -> Arc<Self> {
        let spread = me.as_str().bytes().fold(0_usize, |sum, byte| sum + usize::from(byte));
        Self::new(config, spread, 10 * timing.ttl_ms())
    }

    /// `spread` differs between members, so that they do not all begin with the same endpoint.
    pub fn new(config: EtcdSection, spread: usize, discover_every_ms: u64) -> Arc<Self> {
        Self::with_dns_cache(config, spread, discover_every_ms, DnsCache::new())
    }

    fn with_dns_cache(
        config: EtcdSection,
        spread: usize,
        discover_every_ms: u64,
        names: DnsCache,
    ) -> Arc<Self> {
        // With `srv`, DNS comes before the configured list, and is asked at the first use.
        let base = if config.srv.is_none() { config.urls() } else { Vec::new() };
        let list: Vec<_> = base.iter().cloned().map(Endpoint::new).collect();
        let current = spread.checked_rem(list.len()).unwrap_or(0);
        let first = config.clone();
        Arc::new(Self {
            config,
            credentials: ActiveCredentials::new(move || Credentials::read(&first)),
            names,
            spread,
            dns_lock: tokio::sync::Mutex::new(()),
            discover_every_ms,
            state: Mutex::new(EndpointsState { list, current, base, ..EndpointsState::default() }),
            server_switched: watch::Sender::new(0),
        })
    }

    /// Receiver whose `changed()` returns when the current endpoint or its connection changes.
    pub fn subscribe_to_switches(&self) -> watch::Receiver<u64> {
        self.server_switched.subscribe()
    }

    /// Returns the connection to this server, creating it if there is none.
    pub async fn client_of(
        &self,
        endpoint: &Arc<Endpoint>,
    ) -> Result<EndpointClient, ConnectError> {
        endpoint.client(&self.credentials, &self.names).await
    }

    pub fn current(&self) -> Option<(Arc<Endpoint>, usize)> {
        let state = self.state.lock();
        state.list.get(state.current).map(|endpoint| (endpoint.clone(), state.list.len()))
    }

    /// Returns `count` endpoints, beginning with the current one. If there are fewer, they repeat.
    pub fn in_order(&self, count: usize) -> Vec<Arc<Endpoint>> {
        let state = self.state.lock();
        state.list.iter().cycle().skip(state.current).take(count).cloned().collect()
    }

    /// Makes this endpoint the current one, because it answered when the current one may not have.
    pub fn prefer(&self, endpoint: &Arc<Endpoint>) {
        let mut state = self.state.lock();
        let position = state.list.iter().position(|other| Arc::ptr_eq(other, endpoint));
        if let Some(position) = position
            && position != state.current
        {
            state.current = position;
            drop(state);
            self.server_switched.send_modify(|count| *count += 1);
        }
    }

    /// Moves on to the next endpoint with a new connection (to the same endpoint if there is no other),
    /// unless another call has moved on already. The watch follows: its data must come over the connection
    /// that carries the renewals, or a frozen watch would confirm a lock that is gone.
    pub fn switch_from(&self, endpoint: &Arc<Endpoint>) {
        endpoint.drop_connection();
        let mut state = self.state.lock();
        if state.list.get(state.current).is_some_and(|current| Arc::ptr_eq(current, endpoint)) {
            state.current = (state.current + 1) % state.list.len();
            state.failures_in_a_row = state.failures_in_a_row.saturating_add(1);
            state.discovered = None;
            drop(state);
            self.server_switched.send_modify(|count| *count += 1);
        }
    }

    /// True if this answer is from a server that missed an election. Its data must not be used.
    pub fn is_stale(&self, header: Option<&ResponseHeader>) -> bool {
        let mut state = self.state.lock();
        let stale = header.is_some_and(|header| {
            let (id, term) = (header.cluster_id(), header.raft_term());
            let highest = state.cluster.filter(|(known, _)| *known == id).map_or(0, |both| both.1);
            state.cluster = Some((id, highest.max(term)));
            term < highest
        });
        if !stale {
            state.failures_in_a_row = 0;
        }
        stale
    }

    /// Notes that a server has answered, so that DNS need not be asked.
    pub fn record_answer(&self) {
        self.state.lock().failures_in_a_row = 0;
    }

    /// A client of the current endpoint for a long-lived stream.
    pub async fn stream_client(&self, by: Deadline) -> Result<(Client, Arc<Endpoint>), String> {
        let dns_result = self.resolve_servers_if_due(by).await;
        let Some((endpoint, _)) = self.current() else {
            return Err(dns_result.err().unwrap_or_else(|| "no endpoints".into()));
        };
        match timeout(by.left(), self.client_of(&endpoint)).await {
            Ok(Ok(connected)) => Ok((connected.client, endpoint)),
            Ok(Err(ConnectError::Config(why))) => Err(why),
            Ok(Err(ConnectError::Etcd(error))) => {
                self.switch_from(&endpoint);
                Err(describe_error(&error))
            }
            Err(_elapsed) => {
                self.switch_from(&endpoint);
                Err("no connection".to_owned())
            }
        }
    }

    /// Starts to read the list of members if that is due. Runs beside the calls and never delays them.
    pub fn discover_if_due(self: &Arc<Self>) {
        self.discover_with(Self::voter_urls);
    }

    /// Asks this server for the client URLs of all voters.
    async fn voter_urls(self: Arc<Self>, endpoint: Arc<Endpoint>) -> Option<Vec<String>> {
        let members = self.client_of(&endpoint).await.ok()?.client.member_list().await.ok()?;
        let voters = members.members().iter().filter(|member| !member.is_learner());
        let urls = voters.flat_map(|member| member.client_urls());
        let urls = urls.map(|url| url.trim_end_matches('/').to_owned()).collect();
        (!self.is_stale(members.header())).then_some(urls)
    }

    /// Like [`Endpoints::discover_if_due`], with the request that `ask` sends.
    pub fn discover_with<F>(self: &Arc<Self>, ask: fn(Arc<Self>, Arc<Endpoint>) -> F)
    where
        F: Future<Output = Option<Vec<String>>> + Send + 'static,
    {
        {
            let mut state = self.state.lock();
            let due = state
                .discovered
                .is_none_or(|last| boottime().since(last) >= self.discover_every_ms);
            if self.config.use_proxies || state.discovering || !due {
                return;
            }
            state.discovering = true;
        }
        let this = Arc::downgrade(self);
        hathi_tasks::spawn(async move {
            let Some(endpoints) = this.upgrade() else { return };
            let pending = timeout(Duration::from_secs(5), async {
                let (endpoint, _) = endpoints.current()?;
                ask(endpoints.clone(), endpoint).await
            });
            let urls =
                discovery::merged(Vec::new(), pending.await.ok().flatten().unwrap_or_default());
            {
                let mut state = endpoints.state.lock();
                state.discovering = false;
                state.discovered = Some(boottime());
            }
            if urls.is_empty() {
                return;
            }
            // The URLs with which the list began stay in it: members may advertise addresses that only they
            // can reach. DNS gives its servers an order, which is kept.
            let base = endpoints.state.lock().base.clone();
            let urls = match endpoints.config.srv {
                Some(_) => discovery::merged(base, urls),
                None => discovery::merged(urls, base),
            };
            endpoints.replace_list(urls.clone());
            endpoints.names.renew(&urls).await;
        });
    }

    /// Replaces the list. Endpoints that stay keep their connections, and the current endpoint stays current.
    fn replace_list(&self, urls: Vec<String>) {
        let mut state = self.state.lock();
        let current = state.list.get(state.current).cloned();
        let list = state.endpoints_for(urls);
        let position =
            current.and_then(|current| list.iter().position(|other| Arc::ptr_eq(other, &current)));
        state.current = position.unwrap_or(0);
        state.list = list;
        drop(state);
        if position.is_none() {
            self.server_switched.send_modify(|count| *count += 1);
        }
    }

    #[cfg(test)]
    pub fn urls(&self) -> Vec<String> {
        self.state.lock().list.iter().map(|endpoint| endpoint.url.clone()).collect()
    }
}

/// The last server's error, and that of DNS if there was one.
pub(crate) fn with_dns_error(why: &str, dns_result: &Result<(), String>) -> String {
    match dns_result {
        Ok(()) => why.to_owned(),
        Err(dns_error) => format!("{why}; {dns_error}"),
    }
}

/// The connections to one server.
#[derive(Clone)]
pub(crate) struct HttpClient {
    pub client: hyper_util::client::legacy::Client<HttpsConnector, String>,
    /// `host:port` as the URL has it.
    pub authority: String,
    /// The same, or the last known address while the name cannot be resolved.
    pub address: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use hathi_dcs::conformance::addresses;
    use std::sync::atomic::{AtomicU16, Ordering};

    /// Port to which the only name leads; 0: no name server answers.
    static PORT: AtomicU16 = AtomicU16::new(0);

    /// While no name server answers, a new connection uses the last known address of the name.
    #[tokio::test]
    #[ignore = "needs etcd; scripts/test runs it"]
    async fn an_unreachable_name_server_costs_no_endpoint() {
        use hathi_test_support::{Etcd, EtcdVersion};
        let etcd = Etcd::start(EtcdVersion::V35, 1).await;
        let port = etcd.client_ports()[0];
        let names = DnsCache::with_lookup(|_name| {
            async {
                match PORT.load(Ordering::SeqCst) {
                    0 => Err(std::io::Error::other("no name server answers")),
                    port => Ok(vec![([127, 0, 0, 1], port).into()]),
                }
            }
            .boxed()
        });
        // The system itself can never resolve this name.
        let endpoint = format!("http://etcd.invalid:{port}");
        let config = EtcdSection {
            hosts: addresses([&endpoint]),
            use_proxies: true,
            ..EtcdSection::default()
        };
        let endpoints = Endpoints::with_dns_cache(config, 0, 60_000, names);
        let read = |ms| {
            let by = Deadline::in_ms(ms);
            endpoints.call(by, |client| async move { client.kv_client().get("k", None).await })
        };
        assert!(read(3_000).await.is_err(), "it was never known");
        PORT.store(port, Ordering::SeqCst);
        endpoints.names.renew(&[endpoint]).await;
        PORT.store(0, Ordering::SeqCst);
        assert!(read(30_000).await.is_ok(), "where it led before");
    }

    /// The configured servers stay in the list, too.
    #[test]
    fn a_new_list_keeps_the_endpoint_in_use() {
        let config = EtcdSection { hosts: addresses(["a:1", "b:1"]), ..EtcdSection::default() };
        let endpoints = Endpoints::new(config, 1, 1_000);
        let (before, _) = endpoints.current().expect("two endpoints");
        assert_eq!(before.url, "http://b:1");
        endpoints.replace_list(vec!["http://c:1".into(), "http://b:1".into()]);
        let (after, count) = endpoints.current().expect("two endpoints");
        assert!(Arc::ptr_eq(&before, &after));
        assert_eq!(count, 2);
        endpoints.switch_from(&after);
        assert_eq!(endpoints.current().expect("two").0.url, "http://c:1");
        endpoints.switch_from(&after);
        assert_eq!(endpoints.current().expect("two").0.url, "http://c:1", "moved on already");
        endpoints.reset_to_configured();
        assert_eq!(endpoints.urls(), ["http://a:1", "http://b:1"]);
    }
}
