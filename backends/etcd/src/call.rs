//! Sends one request to as many servers as it takes, under one deadline.

use crate::endpoints::{ConnectError, Endpoint, EndpointClient, Endpoints, with_dns_error};
use crate::error::{ErrorKind, classify, describe_error, never_sent};
use etcd_client::{
    Client, DeleteResponse, GetResponse, LeaseGrantResponse, MemberListResponse, PutResponse,
    ResponseHeader, TxnResponse,
};
use hathi_dcs::kv::{MAX_ATTEMPTS, RetryBackoff, hedged};
use hathi_dcs::{DcsError, Deadline, Millis, boottime};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// An answer. `was_retried`: the store may have applied an earlier attempt of the same call.
pub(crate) struct EtcdResponse<T> {
    pub value: T,
    pub was_retried: bool,
}

/// Reason why a call has no answer.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The server answered that the lease does not exist.
    LeaseGone,
    Failed(DcsError),
}

/// Access to an answer's header, which has the cluster's ID and its term.
pub(crate) trait HasHeader {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! has_header {
    ($($response:ty),+) => {
        $(impl HasHeader for $response {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header()
            }
        })+
    };
}

has_header!(
    GetResponse,
    TxnResponse,
    PutResponse,
    DeleteResponse,
    LeaseGrantResponse,
    MemberListResponse
);

/// Answer to a keepalive. The client library does not show its header.
pub(crate) struct KeepAliveResponse;

impl HasHeader for KeepAliveResponse {
    fn header(&self) -> Option<&ResponseHeader> {
        None
    }
}

impl Endpoints {
    /// Sends a request to this endpoint and the next ones, until one answers or the deadline has passed.
    ///
    /// Sending `request` twice must do no harm. If [`EtcdResponse::was_retried`] is set, the caller must consider
    /// that an earlier attempt may have been applied.
    pub async fn call<T, A, F>(
        self: &Arc<Self>,
        by: Deadline,
        request: A,
    ) -> Result<EtcdResponse<T>, CallError>
    where
        T: HasHeader,
        A: Fn(Client) -> F,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let started_at = boottime();
        let budget = by.left();
        let mut backoff = RetryBackoff::default();
        let mut failures = 0;
        let mut logins = 0;
        let mut was_retried = false;
        let mut why = String::from("the deadline had passed");
        let mut dns_result = self.resolve_servers_if_due(by).await;
        loop {
            let Some((endpoint, count)) = self.current() else {
                let Err(dns_error) = dns_result else {
                    return Err(not_retriable("etcd", "no endpoints are configured"));
                };
                let Some(wait) = backoff.next(by, None) else {
                    return Err(unreachable("etcd", started_at, &dns_error));
                };
                tokio::time::sleep(wait).await;
                dns_result = self.resolve_servers_if_due(by).await;
                continue;
            };
            let given_up = |why: &str, dns_result: &Result<(), String>| {
                unreachable(&endpoint.url, started_at, &with_dns_error(why, dns_result))
            };
            if by.left().is_zero() {
                return Err(given_up(&why, &dns_result));
            }
            let mut sent_on = None;
            let share = attempt_time(budget, count);
            let kind = match self
                .limited_attempt(&endpoint, &request, &mut sent_on, share, by)
                .await
            {
                Ok(Ok(value)) => {
                    if !self.is_stale(value.header()) {
                        self.discover_if_due();
                        return Ok(EtcdResponse { value, was_retried });
                    }
                    why = "it missed an election".to_owned();
                    was_retried = true;
                    ErrorKind::OtherEndpoint
                }
                Ok(Err(ConnectError::Config(text))) => {
                    return Err(not_retriable(&endpoint.url, &text));
                }
                Ok(Err(ConnectError::Etcd(error))) => {
                    why = describe_error(&error);
                    let kind = classify(&error);
                    if sent_on.is_some() && kind == ErrorKind::OtherEndpoint && !never_sent(&why) {
                        was_retried = true;
                    }
                    kind
                }
                Err(_elapsed) => {
                    why = "no answer".to_owned();
                    was_retried |= sent_on.is_some();
                    ErrorKind::OtherEndpoint
                }
            };
            tracing::debug!(endpoint = endpoint.url, %why, ?kind, "etcd gave no answer");
            match kind {
                ErrorKind::OtherEndpoint => {
                    self.switch_from(&endpoint);
                    failures += 1;
                    // An error of DNS in this call is reported when the call fails.
                    dns_result = self.resolve_servers_if_due(by).await.and(dns_result);
                    if failures < count {
                        continue;
                    }
                    if failures == count {
                        self.reset_to_configured();
                    }
                }
                ErrorKind::Later => {}
                ErrorKind::Login if logins < 2 => {
                    logins += 1;
                    match sent_on {
                        // All users of this connection get the new token.
                        Some(connected) if connected.logged_in && logins == 1 => {
                            match timeout(by.left(), connected.client.refresh_token()).await {
                                // A connection keeps its first login. A new one has that in force.
                                Ok(Err(error)) if classify(&error) == ErrorKind::Refused => {
                                    endpoint.drop_connection();
                                }
                                Ok(_) => {}
                                // Only the login of a new connection outlasts its call.
                                Err(_elapsed) => self.switch_from(&endpoint),
                            }
                        }
                        Some(_) | None => {
                            endpoint.drop_connection();
                        }
                    }
                    continue;
                }
                ErrorKind::NoLogin if logins < 2 => {
                    logins += 1;
                    endpoint.drop_connection();
                    continue;
                }
                ErrorKind::Login | ErrorKind::NoLogin | ErrorKind::Refused => {
                    endpoint.drop_connection();
                    return Err(refused(&endpoint, why));
                }
                ErrorKind::LeaseGone => return Err(CallError::LeaseGone),
                ErrorKind::Permanent => return Err(unreachable(&endpoint.url, started_at, &why)),
                ErrorKind::NoSpace => {
                    let why = "it is over its quota and has the alarm NOSPACE: run etcdctl compact, defrag, and \
                               alarm disarm";
                    return Err(not_retriable(&endpoint.url, why));
                }
                ErrorKind::Wrong => return Err(not_retriable(&endpoint.url, &why)),
            }
            let Some(wait) = backoff.next(by, None) else {
                return Err(given_up(&why, &dns_result));
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Like [`Endpoints::call`], for requests on which the leader lock depends: see [`hedged`]. Later calls
    /// begin with the endpoint that answered.
    pub async fn hedged<T, A, F>(
        self: &Arc<Self>,
        by: Deadline,
        request: A,
    ) -> Result<EtcdResponse<T>, CallError>
    where
        T: HasHeader,
        A: Fn(Client) -> F,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let started_at = boottime();
        // Without any known server, the `call` below reports the error.
        let _ = self.resolve_servers_if_due(by).await;
        let endpoints = self.in_order(MAX_ATTEMPTS);
        let why = Mutex::new("no answer".to_owned());
        let outcome = hedged(by, |number| {
            let (endpoint, request, why) = (endpoints.get(number), &request, &why);
            let earlier = endpoints.iter().take(number);
            let is_same_endpoint =
                endpoint.is_some_and(|this| earlier.clone().any(|other| Arc::ptr_eq(other, this)));
            async move {
                let endpoint = endpoint?;
                // The same endpoint as before: use another connection. If a login hangs there, this attempt must not
                // wait for it, so it gets a connection of its own.
                let fresh_endpoint = (is_same_endpoint && !endpoint.drop_connection())
                    .then(|| Endpoint::new(endpoint.url.clone()));
                let response =
                    self.attempt(fresh_endpoint.as_ref().unwrap_or(endpoint), request).await;
                self.attempt_result(endpoint, response, why)
            }
        });
        match (outcome.await, endpoints.first()) {
            (Some((number, outcome)), _) => {
                if let Some(endpoint) = endpoints.get(number) {
                    self.prefer(endpoint);
                }
                self.discover_if_due();
                outcome.map(|value| EtcdResponse { value, was_retried: number > 0 })
            }
            (None, Some(endpoint)) if by.left().is_zero() => {
                Err(unreachable(&endpoint.url, started_at, &why.into_inner()))
            }
            // `call` handles these errors: it sends the request again and meets them again.
            (None, _) => {
                let response = self.call(by, &request).await?;
                Ok(EtcdResponse { was_retried: true, ..response })
            }
        }
    }

    /// The result of the whole call, if this attempt determines it.
    fn attempt_result<T: HasHeader>(
        &self,
        endpoint: &Arc<Endpoint>,
        response: Result<T, ConnectError>,
        why: &Mutex<String>,
    ) -> Option<Result<T, CallError>> {
        let (kind, text) = match &response {
            Ok(value) if !self.is_stale(value.header()) => return response.ok().map(Ok),
            Ok(_) => (ErrorKind::OtherEndpoint, "it missed an election".to_owned()),
            Err(ConnectError::Etcd(error)) => (classify(error), describe_error(error)),
            Err(ConnectError::Config(text)) => (ErrorKind::Wrong, text.clone()),
        };
        tracing::debug!(endpoint = endpoint.url, why = text, ?kind, "etcd gave no answer");
        *why.lock() = text;
        match kind {
            ErrorKind::LeaseGone => Some(Err(CallError::LeaseGone)),
            ErrorKind::OtherEndpoint => {
                self.switch_from(endpoint);
                None
            }
            ErrorKind::Later
            | ErrorKind::Login
            | ErrorKind::NoLogin
            | ErrorKind::Refused
            | ErrorKind::Permanent
            | ErrorKind::NoSpace
            | ErrorKind::Wrong => None,
        }
    }

    /// Like [`Endpoints::attempt`], with `share` as the time limit for the connection, and again for the answer: a
    /// connection is given up if there is no answer, and a slow login would leave too little time for one. `sent_on`
    /// becomes the client that sent the request, once there is a connection.
    async fn limited_attempt<T, A, F>(
        &self,
        endpoint: &Arc<Endpoint>,
        request: &A,
        sent_on: &mut Option<EndpointClient>,
        share: Duration,
        by: Deadline,
    ) -> Result<Result<T, ConnectError>, Elapsed>
    where
        A: Fn(Client) -> F,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let connected = match timeout(share.min(by.left()), self.client_of(endpoint)).await? {
            Ok(connected) => connected,
            Err(error) => return Ok(Err(error)),
        };
        let pending = request(connected.client.clone());
        *sent_on = Some(connected);
        let response = timeout(share.min(by.left()), pending).await?;
        Ok(response.map_err(ConnectError::Etcd))
    }

    /// Sends one request to one server.
    async fn attempt<T, A, F>(
        &self,
        endpoint: &Arc<Endpoint>,
        request: &A,
    ) -> Result<T, ConnectError>
    where
        A: Fn(Client) -> F,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let connected = self.client_of(endpoint).await?;
        request(connected.client).await.map_err(ConnectError::Etcd)
    }
}

/// Time limit of one attempt: a third of the budget with one endpoint, a quarter with two, and an equal share
/// for each of more; at least a second.
fn attempt_time(budget: Duration, endpoints: usize) -> Duration {
    let attempts: u32 = match endpoints {
        0 | 1 => 3,
        2 => 4,
        more => u32::try_from(more).unwrap_or(u32::MAX),
    };
    (budget / attempts).max(Duration::from_secs(1))
}

fn unreachable(store: &str, started_at: Millis, why: &str) -> CallError {
    CallError::Failed(DcsError::unreachable(store, boottime().since(started_at), why))
}

fn not_retriable(store: &str, why: &str) -> CallError {
    CallError::Failed(DcsError::not_retriable(store, why))
}

fn refused(endpoint: &Endpoint, why: String) -> CallError {
    CallError::Failed(DcsError::Refused { store: endpoint.url.clone(), why })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_shared_among_endpoints() {
        let ten = Duration::from_secs(10);
        for (count, ms) in [(1, 3_333), (2, 2_500), (3, 3_333), (5, 2_000)] {
            assert_eq!(attempt_time(ten, count).as_millis(), ms, "{count} endpoints");
        }
        assert_eq!(attempt_time(Duration::from_secs(2), 5), Duration::from_secs(1));
    }
}
