//! The direct links to the other members, and what is known of each. `Link::request`, in the module `relay`, also sends
//! through a relay.

use crate::rpc::{Caller, Envelope, Peer, PeerRequest, PeerResponse, TWO_STORES};
use crate::wire::WireError;
use hathi_dcs::{Millis, boottime};
use openraft::BasicNode;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// Number of addresses after which all connections are forgotten, because some belong to members that are long gone.
const MAX_PEERS: usize = 256;
/// Number of requests that a member relays at the same time. They leave room on each connection for its own requests.
const MAX_RELAYED: usize = 32;

/// The connections to other members, and when each last accepted a message from this member.
#[derive(Clone)]
pub(crate) struct Network(Arc<Shared>);

struct Shared {
    caller: Caller,
    own_id: u64,
    store_id: Mutex<Option<u64>>,
    peers: Mutex<HashMap<String, Peer>>,
    /// The address from which each member last sent a request. It may be newer than the one in the membership.
    addresses: Mutex<HashMap<u64, String>>,
    acks: Mutex<HashMap<u64, Millis>>,
    routes: Mutex<HashMap<u64, Arc<Route>>>,
    /// The permits for the requests that this member passes on for others.
    relay_permits: Semaphore,
    /// The source of the membership. It is set once the engine runs.
    metrics: OnceLock<watch::Receiver<RaftServerMetrics<u64, BasicNode>>>,
    /// Set when another member answers that this one was removed.
    removal: watch::Sender<Option<String>>,
}

/// A member that has offered to relay.
#[derive(Clone, Debug)]
pub(crate) struct RelayRoute {
    pub(crate) relay: u64,
    pub(crate) addr: String,
    /// The end of the offer, on the relay's clock.
    pub(crate) offer: Millis,
}

/// The result of the last search.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchResult {
    pub(crate) via: Option<RelayRoute>,
    /// A request that has asked before this time needs no search of its own.
    pub(crate) valid_until: Millis,
}

/// What is known of the way to one member.
#[derive(Default)]
pub(crate) struct Route {
    pub(crate) last_search: Mutex<SearchResult>,
    /// Allows one search at a time.
    pub(crate) search: tokio::sync::Mutex<()>,
}

/// The way to one member.
pub(crate) struct Link {
    peer: Peer,
    to: Option<u64>,
    network: Network,
}

impl Link {
    pub(crate) fn addr(&self) -> &str {
        &self.peer.addr
    }

    /// See [`Peer::round_trip_ms`].
    pub(crate) fn round_trip_ms(&self) -> u64 {
        self.peer.round_trip_ms()
    }

    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    pub(crate) fn envelope(&self) -> Envelope {
        Envelope { from: self.network.0.own_id, to: self.to, store_id: self.network.store_id() }
    }

    /// Returns the ID of the member and the way to it; `None` for a link to any member at an address.
    pub(crate) fn route(&self) -> Option<(u64, Arc<Route>)> {
        self.to.map(|to| (to, self.network.0.routes.lock().entry(to).or_default().clone()))
    }

    /// Sends a request over the direct link only.
    pub(crate) async fn send(
        &self,
        ask: PeerRequest,
        limit: Duration,
    ) -> Result<PeerResponse, WireError> {
        self.accept(self.peer.request(ask, self.envelope(), limit).await?)
    }

    /// Acts on the answers that concern this member as a whole.
    pub(crate) fn accept(&self, response: PeerResponse) -> Result<PeerResponse, WireError> {
        match response {
            PeerResponse::Removed(why) => {
                self.network.0.removal.send_replace(Some(why.clone()));
                Err(WireError::Refused(why))
            }
            PeerResponse::No(why) if why.contains(TWO_STORES) => {
                tracing::error!("store: {why}");
                Ok(PeerResponse::No(why))
            }
            response => Ok(response),
        }
    }
}

#[cfg(test)]
impl Network {
    /// Drops everything that this member sends to the others, or ends that.
    pub(crate) fn cut(&self, cut: bool) {
        for peer in self.0.peers.lock().values() {
            peer.cut(cut);
        }
    }

    pub(crate) fn late_from(&self, addr: &str, ms: u32) {
        for peer in self.0.peers.lock().values().filter(|peer| peer.addr == addr) {
            peer.delay(ms);
        }
    }

    pub(crate) fn cut_to(&self, addr: &str, cut: bool) {
        for peer in self.0.peers.lock().values().filter(|peer| peer.addr == addr) {
            peer.cut(cut);
        }
    }
}

impl Network {
    pub(crate) fn new(caller: Caller, own_id: u64, store_id: Option<u64>) -> Self {
        Self(Arc::new(Shared {
            caller,
            own_id,
            store_id: Mutex::new(store_id),
            peers: Mutex::default(),
            addresses: Mutex::default(),
            acks: Mutex::default(),
            routes: Mutex::default(),
            relay_permits: Semaphore::new(MAX_RELAYED),
            metrics: OnceLock::new(),
            removal: watch::Sender::new(None),
        }))
    }

    /// Returns the way to any member at this address. Must be called on the raft runtime.
    pub(crate) fn link_to_address(&self, addr: &str) -> Link {
        let mut peers = self.0.peers.lock();
        if peers.len() > MAX_PEERS {
            peers.clear();
        }
        let start = || Peer::start(addr.to_owned(), self.0.caller.clone());
        Link {
            peer: peers.entry(addr.to_owned()).or_insert_with(start).clone(),
            to: None,
            network: self.clone(),
        }
    }

    /// Returns the way to a member, for which the membership has the address `listed`.
    pub(crate) fn link(&self, id: u64, listed: &str) -> Link {
        let latest = self.0.addresses.lock().get(&id).cloned();
        Link { to: Some(id), ..self.link_to_address(latest.as_deref().unwrap_or(listed)) }
    }

    pub(crate) fn own_addr(&self) -> &str {
        &self.0.caller.from
    }

    pub(crate) fn connection_timeout(&self) -> Duration {
        Duration::from_millis(self.0.caller.timeout_ms)
    }

    pub(crate) fn relay_permits(&self) -> &Semaphore {
        &self.0.relay_permits
    }

    pub(crate) fn follow_membership(
        &self,
        metrics: watch::Receiver<RaftServerMetrics<u64, BasicNode>>,
    ) {
        self.0.metrics.get_or_init(|| metrics);
    }

    /// The other voters and learners. Must be called on the raft runtime.
    pub(crate) fn other_members(&self) -> Vec<(u64, Link)> {
        let Some(metrics) = self.0.metrics.get() else { return Vec::new() };
        let membership = metrics.borrow().membership_config.clone();
        let others = membership.nodes().filter(|(id, _)| **id != self.0.own_id);
        others.map(|(id, node)| (*id, self.link(*id, &node.addr))).collect()
    }

    pub(crate) fn record_address(&self, id: u64, addr: &str) {
        let mut addresses = self.0.addresses.lock();
        if addresses.get(&id).is_none_or(|known| known != addr) {
            addresses.insert(id, addr.to_owned());
        }
    }

    pub(crate) fn store_id(&self) -> Option<u64> {
        *self.0.store_id.lock()
    }

    pub(crate) fn set_store_id(&self, store_id: u64) {
        *self.0.store_id.lock() = Some(store_id);
    }

    /// Completes when another member has answered that this one was removed, with the reason.
    pub(crate) async fn wait_for_removal(&self) -> String {
        let mut removal = self.0.removal.subscribe();
        // Cannot fail, because `self` holds the sender.
        removal.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Notes that member `from` accepted a message that was sent at `at`.
    pub(crate) fn record_ack(&self, from: u64, at: Millis) {
        self.0.acks.lock().insert(from, at);
    }

    pub(crate) fn acked_at(&self, id: u64) -> Option<Millis> {
        self.0.acks.lock().get(&id).copied()
    }

    /// Returns the latest moment since which each of these members is known to have accepted a message from this
    /// member; `None` if one never did.
    pub(crate) fn all_acked_at(&self, others: &[(u64, Link)]) -> Option<Millis> {
        others.iter().map(|(id, _)| self.acked_at(*id)).min().flatten()
    }

    /// Returns when a majority of this member and `others` was last known to follow this member; `None`:
    /// never.
    pub(crate) fn quorum_acked_at(&self, others: &[u64]) -> Option<Millis> {
        let needed = others.len().div_ceil(2);
        if needed == 0 {
            return Some(boottime());
        }
        let acks = self.0.acks.lock();
        let mut acked_at: Vec<_> = others.iter().filter_map(|id| acks.get(id).copied()).collect();
        acked_at.sort_unstable();
        acked_at.iter().rev().nth(needed - 1).copied()
    }
}
