//! Reaches a member through another one while the link to it is broken.
//!
//! ```text
//!  sender ──────────────── ✕ ────────────────► receiver
//!     └── Reaches, Relay ──► any other member ── Ping, Relayed ──┘
//! ```
//! This lies below all requests between members. So the leader's entries and heartbeats take the same route as the
//! writes of the member, whose copy stays current, and which has no reason to stand for election.
//!
//! Each hop is an ordinary connection with its own TLS and credentials, and the receiver checks the first sender as if it
//! had called itself. A relay sends only over its own link, so a request takes two hops at most. A request may arrive
//! both ways, as any request may be repeated.

use crate::network::{Link, Network, RelayRoute, Route, SearchResult};
use crate::rpc::{PeerRequest, PeerResponse, RelayedRequest};
use crate::wire::WireError;
use futures::stream::{FuturesUnordered, StreamExt};
use hathi_dcs::{Millis, Timing, boottime};
use std::time::Duration;
use tokio::time::timeout;

/// Time without an answer after which a relay is looked for.
const SUSPICION_DELAY: Duration = Duration::from_millis(60);
/// Time limit for one search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a relay is used before the direct link is tried again, milliseconds.
const RELAY_ROUTE_MS: u64 = 1_000;
/// Time for which a relay honours its offer, milliseconds. A relay that has stood still for longer must not pass on a
/// command that the store no longer remembers.
const OFFER_MS: u64 = 5_000;

// A primary must have rewritten its lock within three fifths of `fast_failover_timeout`. It waits for the delay once on
// the way to the store's leader, and that leader once more on the way back.
const _: () =
    assert!(2 * SUSPICION_DELAY.as_millis() < Timing::SHORTEST_FAST_FAILOVER_MS as u128 * 3 / 5);
// An offer must outlast the search that has found it, and the whole use of its route.
const _: () = assert!(SEARCH_TIMEOUT.as_millis() + (RELAY_ROUTE_MS as u128) < OFFER_MS as u128);

impl Link {
    /// Sends a request, through another member if the direct link is broken.
    pub(crate) async fn request(
        &self,
        ask: PeerRequest,
        limit: Duration,
    ) -> Result<PeerResponse, WireError> {
        let Some((to, route)) = self.route() else { return self.send(ask, limit).await };
        let response = timeout(limit, route.request(self, to, ask, limit));
        response.await.unwrap_or(Err(WireError::Timeout))
    }
}

impl Route {
    /// Sends a request to the member `to`, over `link` or around it. The caller limits the time.
    async fn request(
        &self,
        link: &Link,
        to: u64,
        ask: PeerRequest,
        limit: Duration,
    ) -> Result<PeerResponse, WireError> {
        if self.last_search.lock().via.is_some() {
            return match self.find_relay(link, to).await {
                Some(via) => self.send_relayed(link, via, ask, limit).await,
                None => link.send(ask, limit).await,
            };
        }
        let has_failed = tokio::sync::Notify::new();
        let mut direct = std::pin::pin!(link.send(ask.clone(), limit));
        let mut relayed = std::pin::pin!(async {
            let _ = timeout(SUSPICION_DELAY, has_failed.notified()).await;
            let via = self.find_relay(link, to).await?;
            self.send_relayed(link, via, ask, limit).await.ok()
        });
        tokio::select! {
            biased;
            result = &mut direct => match result {
                Err(error @ (WireError::Io(_) | WireError::Timeout)) => {
                    has_failed.notify_one();
                    relayed.await.ok_or(error)
                }
                // A member that refuses this one is not asked through another.
                result => result,
            },
            response = &mut relayed => match response {
                Some(response) => Ok(response),
                None => direct.await,
            },
        }
    }

    /// Returns a member that reaches `to`. `None`: the direct link works, or no member reaches it.
    async fn find_relay(&self, link: &Link, to: u64) -> Option<RelayRoute> {
        let asked_at = boottime();
        let _search = self.search.lock().await;
        let known = self.last_search.lock().clone();
        if asked_at < known.valid_until {
            return known.via;
        }
        let via = search(link, to).await;
        if let (None, Some(via)) = (&known.via, &via) {
            tracing::info!("store: member {} is reached through {}", link.addr(), via.addr);
        }
        let valid_until = boottime().plus(if via.is_some() { RELAY_ROUTE_MS } else { 0 });
        *self.last_search.lock() = SearchResult { via: via.clone(), valid_until };
        via
    }

    async fn send_relayed(
        &self,
        link: &Link,
        via: RelayRoute,
        ask: PeerRequest,
        limit: Duration,
    ) -> Result<PeerResponse, WireError> {
        let network = link.network();
        let (addr, to_addr) = (network.own_addr().to_owned(), link.addr().to_owned());
        let request = Box::new(RelayedRequest { envelope: link.envelope(), addr, to_addr, ask });
        let relay = network.link(via.relay, &via.addr);
        let error = match relay.send(PeerRequest::Relay(via.offer, request), limit).await {
            Ok(PeerResponse::Relayed(response)) => return link.accept(*response),
            Ok(PeerResponse::No(why)) => WireError::Io(format!("through {}: {why}", via.addr)),
            Ok(_) => WireError::Malformed,
            Err(error) => error,
        };
        self.last_search.lock().valid_until = Millis::default();
        Err(error)
    }
}

/// Asks `to` itself and all other members at once. The first sign of `to` decides, so a member that is merely slow is not
/// asked twice.
async fn search(link: &Link, to: u64) -> Option<RelayRoute> {
    let others = link.network().other_members().into_iter().filter(|(id, _)| *id != to);
    let mut offers: FuturesUnordered<_> = others
        .map(|(relay, peer)| async move {
            match peer.send(PeerRequest::Reaches(to, link.addr().to_owned()), SEARCH_TIMEOUT).await
            {
                Ok(PeerResponse::Reaches(offer)) => {
                    Some(RelayRoute { relay, addr: peer.addr().to_owned(), offer })
                }
                Ok(_) | Err(_) => None,
            }
        })
        .collect();
    let first_offer = async {
        loop {
            if let Some(via) = offers.next().await? {
                return Some(via);
            }
        }
    };
    tokio::select! {
        biased;
        Ok(_) = link.send(PeerRequest::Ping, SEARCH_TIMEOUT) => None,
        via = first_offer => via,
    }
}

/// Answers `Reaches`: offers to relay if the member `to` answers over this member's own link.
pub(crate) async fn offer(network: &Network, to: u64, addr: &str) -> PeerResponse {
    match send_directly(network, Some(to), addr, PeerRequest::Ping, SEARCH_TIMEOUT).await {
        Ok(PeerResponse::Pong) => PeerResponse::Reaches(boottime().plus(OFFER_MS)),
        Ok(_) => PeerResponse::No("that member accepts no relayed requests".to_owned()),
        Err(why) => PeerResponse::No(why),
    }
}

/// Answers `Relay` of the member `from`.
pub(crate) async fn forward(
    network: &Network,
    from: u64,
    offer: Millis,
    request: Box<RelayedRequest>,
) -> PeerResponse {
    if boottime() > offer || request.envelope.from != from {
        return PeerResponse::No("this member has not offered to relay that".to_owned());
    }
    let (to, addr) = (request.envelope.to, request.to_addr.clone());
    // The answer must come before the sender takes its connection to this member for dead (`rpc::serve`).
    let limit = 2 * network.connection_timeout();
    send_directly(network, to, &addr, PeerRequest::Relayed(request), limit)
        .await
        .unwrap_or_else(PeerResponse::No)
}

/// Sends a request only if this member knows the receiver at the same address as the first sender. Otherwise a member
/// that has moved would seem to answer at its old address, and a copy of a member could answer for the original.
async fn send_directly(
    network: &Network,
    to: Option<u64>,
    addr: &str,
    ask: PeerRequest,
    limit: Duration,
) -> Result<PeerResponse, String> {
    let _permit =
        network.relay_permits().try_acquire().map_err(|_| "it relays too many requests")?;
    let receiver = network
        .other_members()
        .into_iter()
        .find(|(id, link)| Some(*id) == to && link.addr() == addr);
    let (_, link) = receiver.ok_or("it knows no such member at that address")?;
    link.send(ask, limit).await.map_err(|error| error.to_string())
}
