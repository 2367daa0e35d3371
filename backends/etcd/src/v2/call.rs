//! Sends one request of the v2 API to as many servers as it takes, under one deadline.

use super::request::{Answer, KeyRequest, classify};
use crate::config::CONNECT_TIMEOUT;
use crate::endpoints::{Endpoint, Endpoints, HttpClient, with_dns_error};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hathi_dcs::kv::{MAX_ATTEMPTS, RetryBackoff, hedged};
use hathi_dcs::{DcsError, Deadline, boottime, with_causes};
use hathi_tls::HttpsConnector;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Size limit of an answer, in bytes. A cluster with hundreds of members needs far less.
const MAX_BODY_BYTES: usize = 16 << 20;

impl Endpoints {
    /// Sends a request until a server answers or the deadline has passed. The attempts overlap (see [`hedged`]), so
    /// the caller must allow for [`Answer::was_retried`].
    pub(super) async fn call_v2(
        self: &Arc<Self>,
        request: &KeyRequest,
        by: Deadline,
    ) -> Result<Answer, DcsError> {
        let (started_at, mut backoff, sent) =
            (boottime(), RetryBackoff::default(), AtomicUsize::new(0));
        let (mut dns_result, mut last_error) = (Ok(()), None);
        while !by.left().is_zero() {
            dns_result = self.resolve_servers_if_due(by).await.and(dns_result);
            let (endpoints, errors) = (self.in_order(MAX_ATTEMPTS), Mutex::new(Vec::new()));
            let outcome = hedged(by, |number| {
                let (endpoint, errors, sent) = (endpoints.get(number), &errors, &sent);
                async move {
                    let endpoint = endpoint?;
                    if number > 0 {
                        // What stopped the first attempt may have broken the idle connections, too.
                        endpoint.drop_connection();
                    }
                    sent.fetch_add(1, Ordering::Relaxed);
                    match self.attempt_v2(endpoint, request).await {
                        Ok(answer) => Some((endpoint, answer)),
                        Err(error) => {
                            tracing::debug!(%error, "etcd gave no answer");
                            self.switch_from(endpoint);
                            errors.lock().push(error);
                            None
                        }
                    }
                }
            });
            if let Some((_, (endpoint, answer))) = outcome.await {
                self.prefer(endpoint);
                self.record_answer();
                self.discover_with(Self::machines);
                return Ok(Answer { was_retried: sent.load(Ordering::Relaxed) > 1, ..answer });
            }
            let errors = errors.into_inner();
            if errors.len() < endpoints.len() {
                // These servers hang. The next call begins with others, or with DNS.
                endpoints.iter().for_each(|endpoint| self.switch_from(endpoint));
            }
            // One server's refusal is not final: the v2 API may be off on that server alone.
            let is_refusal = |error: &DcsError| !matches!(error, DcsError::Unreachable { .. });
            let is_final = errors.len() == MAX_ATTEMPTS && errors.iter().all(is_refusal);
            last_error = errors.into_iter().max_by_key(is_refusal).or(last_error);
            match backoff.next(by, None).filter(|_| !is_final) {
                Some(wait) => tokio::time::sleep(wait).await,
                None => break,
            }
        }
        let (store, why) = match (last_error, self.current()) {
            (Some(DcsError::Unreachable { store, why, .. }), _) => (store, why),
            (Some(refusal), _) => return Err(refusal),
            (None, Some((endpoint, _))) => (endpoint.url.clone(), "no answer".to_owned()),
            (None, None) => ("etcd".to_owned(), "no server is known".to_owned()),
        };
        let tried_ms = boottime().since(started_at);
        Err(DcsError::unreachable(store, tried_ms, with_dns_error(&why, &dns_result)))
    }

    /// Sends one request to one server. The caller limits the time.
    pub(super) async fn attempt_v2(
        &self,
        endpoint: &Endpoint,
        request: &KeyRequest,
    ) -> Result<Answer, DcsError> {
        classify(&endpoint.url, &self.exchange(endpoint, request).await?)
    }

    /// Asks this server for the client URLs of all servers.
    async fn machines(self: Arc<Self>, endpoint: Arc<Endpoint>) -> Option<Vec<String>> {
        let response = self.exchange(&endpoint, &KeyRequest::machines()).await.ok()?;
        let list = str::from_utf8(response.body()).ok().filter(|_| response.status() == 200)?;
        Some(list.split(',').filter_map(|url| crate::srv::usable(url.trim())).collect())
    }

    async fn exchange(
        &self,
        endpoint: &Endpoint,
        request: &KeyRequest,
    ) -> Result<Response<Vec<u8>>, DcsError> {
        let not_retriable = |why| DcsError::NotRetriable { store: endpoint.url.clone(), why };
        let unreachable = |why| DcsError::unreachable(endpoint.url.clone(), 0, why);
        let HttpClient { client, authority, address } =
            self.http_client_of(endpoint).await.map_err(not_retriable)?;
        // The connector knows whether to use TLS.
        let mut builder = Request::builder()
            .method(request.method.clone())
            .uri(format!("http://{address}{}", request.path))
            .header(HOST, authority)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        if let Some((name, password)) = self.credentials.get().map_err(not_retriable)?.config.user()
        {
            let login = BASE64_STANDARD.encode(format!("{name}:{}", password.expose()));
            builder = builder.header(AUTHORIZATION, format!("Basic {login}"));
        }
        let request =
            builder.body(request.form.clone()).map_err(|why| not_retriable(why.to_string()))?;
        let response = client.request(request).await;
        let (head, body) = response.map_err(|why| unreachable(with_causes(&why)))?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
        let body = body.map_err(|why| unreachable(why.to_string()))?;
        Ok(Response::from_parts(head, body.to_bytes().to_vec()))
    }

    /// Returns the client of this server, creating it at the first use and after each failure.
    async fn http_client_of(&self, endpoint: &Endpoint) -> Result<HttpClient, String> {
        if let Some(client) = endpoint.http_client.lock().clone() {
            return Ok(client);
        }
        let url = &endpoint.url;
        let origin: Uri = url.parse().map_err(|why| format!("{url}: {why}"))?;
        let authority = origin.authority().ok_or_else(|| format!("{url} names no server"))?;
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let credentials = self.credentials.clone();
        let mut connector =
            HttpsConnector::with_current(tcp, move || Ok(credentials.get()?.tls.clone()));
        if url.starts_with("https://") {
            connector = connector.with_server_name(authority.host());
        }
        let cached_address = self.names.cached_address(url).await;
        let client = HttpClient {
            client: Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .build(connector),
            authority: authority.to_string(),
            address: cached_address.map_or_else(|| authority.to_string(), |it| it.to_string()),
        };
        *endpoint.http_client.lock() = Some(client.clone());
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use crate::open_v2;
    use hathi_dcs::conformance::{addresses, soon, until};
    use hathi_dcs::sections::EtcdSection;
    use hathi_dcs::{Dcs, Scope, Timing};
    use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};

    /// One configured server is enough to find the others, and to outlive it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs etcd; scripts/test runs it"]
    async fn the_other_servers_are_discovered() {
        let options = EtcdOptions { v2: true, ..EtcdOptions::new(EtcdVersion::V35, 3) };
        let mut etcd = Etcd::start_with(options).await;
        let config = EtcdSection { hosts: addresses(&etcd.urls()[..1]), ..EtcdSection::default() };
        // The list is read again after ten times this ttl, in case a server had not published its URL yet.
        let a = open_v2(
            config,
            Scope::new("s", "c"),
            "a".into(),
            Timing { ttl: 1, ..Timing::default() },
        );
        until("all servers are known", || async {
            a.renew_leader(soon()).await.expect("a healthy store");
            (a.store().endpoints.urls().len() == 3).then_some(())
        })
        .await;
        etcd.kill_member(0);
        a.renew_leader(soon()).await.expect("two of three");
    }
}
