//! Stores that consist of server processes: starts them, gives them to the tests and inflicts the
//! faults. A [`ServerKind`] does what differs between the stores.

use async_trait::async_trait;
use hathi_dcs::conformance::{
    Fault, FaultTarget, Harness, Outcome, Requirement, Store, Summary, TrafficDirection,
    Unsupported, WAIT_TIMEOUT_MS, run_all,
};
use hathi_dcs::{CitusGroup, Dcs, Deadline, MemberName, Scope, Timing};
use hathi_test_support::proxy::Proxy;
use hathi_test_support::{StoreServers, stall};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OnceCell, RwLock};

/// One kind of servers, in a certain number. Its methods are called while the servers answer;
/// `scope` names the cluster.
#[async_trait]
pub trait ServerKind: Clone + Send + Sync + 'static {
    /// The running server processes.
    type Servers: StoreServers;

    /// The name in the printed report: `etcd 3.4, three members`.
    fn label(&self) -> String;

    /// The number of servers.
    fn members(&self) -> usize;

    /// Longest delay in milliseconds between the ttl and the end of a dead owner's key.
    fn slack_ms(&self) -> u64;

    /// See [`Harness::lasting_ttl`].
    fn lasting_ttl(&self) -> u32 {
        40
    }

    /// Maximum number of tests at the same time.
    fn parallel(&self) -> usize {
        6
    }

    /// The server to which the handles connect first, and another one.
    fn first(&self) -> [usize; 2] {
        [0, 1]
    }

    /// See [`Store::equal_bytes_are_a_write`].
    fn equal_bytes_are_a_write(&self) -> bool {
        true
    }

    /// See [`Store::members_expire`].
    fn members_expire(&self) -> Outcome {
        Ok(())
    }

    /// Starts the servers and waits until they answer; with proxies in front of them if answers
    /// will be lost.
    async fn start(&self, needs: Requirement) -> Self::Servers;

    /// Prepares a new cluster before the first handle is opened.
    async fn begin(&self, _servers: &Self::Servers, _scope: &str, _needs: Requirement) {}

    /// A new handle; see [`Store::open`].
    fn open(
        &self,
        servers: &Self::Servers,
        scope: Scope,
        me: MemberName,
        timing: Timing,
    ) -> Arc<dyn Dcs>;

    /// See [`Store::raw`].
    async fn raw(
        &self,
        servers: &Self::Servers,
        scope: &str,
        key: &str,
    ) -> Result<Option<Vec<u8>>, Unsupported>;

    /// See [`Store::put_raw`].
    async fn put_raw(&self, servers: &Self::Servers, scope: &str, key: &str, value: &str);

    /// Destroys the lease or session to which the first of these keys is bound; if that key is
    /// absent, the one of the second key. A store without leases destroys the keys.
    async fn lose_lease(&self, servers: &Self::Servers, scope: &str, keys: [&str; 2]);

    /// Withdraws all rights from clients without rights of their own. See [`Fault::Forbid`].
    async fn forbid(&self, servers: &Self::Servers, scope: &str);

    /// Ends what [`ServerKind::forbid`] did.
    async fn permit(&self, servers: &Self::Servers, scope: &str);

    /// Discards the history from which a watch could resume. For a store without a history, only
    /// the cut that follows remains of the fault.
    async fn compact(&self, _servers: &Self::Servers) {}
}

/// Makes a harness for the suite of servers of this kind.
pub fn on<K: ServerKind>(kind: K) -> Arc<dyn Harness> {
    Arc::new(Servers { kind, healthy: OnceCell::new(), scopes: AtomicU32::new(0) })
}

/// Runs the whole suite, and checks that the store can suffer every fault that this number of
/// servers allows.
pub async fn judge<K: ServerKind>(kind: K) -> Summary {
    let impossible = if kind.members() < 3 { &NEED_THREE[..] } else { &[] };
    let summary = run_all(on(kind)).await;
    assert_eq!(summary.impossible(), impossible);
    summary
}

/// The tests that a store of one server cannot run: they need a failed member or a minority.
const NEED_THREE: [&str; 6] = [
    "outage::without_quorum_nothing_is_promised",
    "faults::one_killed_follower_costs_nothing",
    "faults::one_killed_leader_costs_nothing",
    "faults::one_paused_follower_costs_nothing",
    "faults::one_paused_leader_costs_nothing",
    "faults::one_half_cut_off_costs_nothing",
];

struct Servers<K: ServerKind> {
    kind: K,
    /// Shared by all tests that inflict no faults.
    healthy: OnceCell<Arc<RwLock<K::Servers>>>,
    scopes: AtomicU32,
}

impl<K: ServerKind> Servers<K> {
    async fn start(&self, needs: Requirement) -> Arc<RwLock<K::Servers>> {
        Arc::new(RwLock::new(self.kind.start(needs).await))
    }
}

#[async_trait]
impl<K: ServerKind> Harness for Servers<K> {
    fn label(&self) -> String {
        self.kind.label()
    }

    async fn fresh(&self, needs: Requirement) -> Box<dyn Store> {
        stall::observe();
        let servers = match needs {
            Requirement::Health => self.healthy.get_or_init(|| self.start(needs)).await.clone(),
            Requirement::Faults | Requirement::LostAnswers | Requirement::Rights => {
                self.start(needs).await
            }
        };
        // A scope that is the prefix of another one must not matter.
        let scope = format!("batman{}", self.scopes.fetch_add(1, Ordering::Relaxed));
        self.kind.begin(&*servers.read().await, &scope, needs).await;
        Box::new(Cluster { kind: self.kind.clone(), servers, scope, hit: Mutex::new(None) })
    }

    fn allowance(&self, from: Instant, to: Instant) -> Duration {
        stall::allowance(from, to)
    }

    fn lasting_ttl(&self) -> u32 {
        self.kind.lasting_ttl()
    }

    fn parallel(&self) -> usize {
        self.kind.parallel()
    }
}

enum FaultState {
    Paused(usize),
    Killed,
    /// The proxy of this server holds or delays traffic.
    Behind(usize),
}

/// One cluster in the servers, and the server that a fault has hit.
struct Cluster<K: ServerKind> {
    kind: K,
    servers: Arc<RwLock<K::Servers>>,
    scope: String,
    hit: Mutex<Option<FaultState>>,
}

impl<K: ServerKind> Cluster<K> {
    async fn one(&self, servers: &K::Servers, target: FaultTarget) -> usize {
        // An election may be under way.
        let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
        let leader = loop {
            if let Some(leader) = servers.leader().await {
                break leader;
            }
            assert!(!end.left().is_zero(), "the store has no leader");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let [first, second] = self.kind.first();
        match target {
            FaultTarget::Leader => leader,
            FaultTarget::Follower if leader == first => second,
            FaultTarget::Follower => first,
        }
    }

    async fn hit(&self, hit: FaultState) {
        *self.hit.lock().await = Some(hit);
    }

    async fn behind(&self, servers: &K::Servers, target: FaultTarget, hurt: impl FnOnce(&Proxy)) {
        let which = self.one(servers, target).await;
        hurt(servers.proxy(which));
        self.hit(FaultState::Behind(which)).await;
    }
}

#[async_trait]
impl<K: ServerKind> Store for Cluster<K> {
    async fn open(&self, me: &str, timing: Timing) -> Arc<dyn Dcs> {
        let scope = Scope::new("service", &self.scope);
        self.kind.open(&*self.servers.read().await, scope, MemberName::from(me), timing)
    }

    async fn open_in_group(
        &self,
        group: CitusGroup,
        me: &str,
        timing: Timing,
    ) -> Result<Arc<dyn Dcs>, Unsupported> {
        let scope = Scope::new("service", &self.scope).with_group(Some(group));
        Ok(self.kind.open(&*self.servers.read().await, scope, MemberName::from(me), timing))
    }

    fn members(&self) -> usize {
        self.kind.members()
    }

    fn slack_ms(&self) -> u64 {
        self.kind.slack_ms()
    }

    fn equal_bytes_are_a_write(&self) -> bool {
        self.kind.equal_bytes_are_a_write()
    }

    fn members_expire(&self) -> Outcome {
        self.kind.members_expire()
    }

    async fn raw(&self, key: &str) -> Result<Option<Vec<u8>>, Unsupported> {
        self.kind.raw(&*self.servers.read().await, &self.scope, key).await
    }

    async fn put_raw(&self, key: &str, value: &str) -> Outcome {
        self.kind.put_raw(&*self.servers.read().await, &self.scope, key, value).await;
        Ok(())
    }

    async fn inflict(&self, fault: Fault) -> Outcome {
        let mut servers = self.servers.write().await;
        match fault {
            Fault::PauseAll => servers.pause_whole(),
            Fault::ResumeAll => servers.resume_whole(),
            Fault::PauseOne(target) => {
                let which = self.one(&servers, target).await;
                servers.pause_member(which);
                self.hit(FaultState::Paused(which)).await;
            }
            Fault::KillOne(target) => {
                let which = self.one(&servers, target).await;
                servers.kill_member(which);
                self.hit(FaultState::Killed).await;
            }
            Fault::CutOne(target, way) => {
                let hold = match way {
                    TrafficDirection::Requests => Proxy::hold_requests,
                    TrafficDirection::Answers => Proxy::hold_answers,
                };
                self.behind(&servers, target, |proxy| hold(proxy, true)).await;
            }
            Fault::SlowOne(target, ms) => {
                self.behind(&servers, target, |proxy| proxy.slow_answers(ms.into())).await;
            }
            Fault::RestoreOne => {
                match self.hit.lock().await.take() {
                    Some(FaultState::Paused(which)) => servers.resume_member(which),
                    Some(FaultState::Killed) => servers.start_all(),
                    Some(FaultState::Behind(which)) => {
                        let proxy = servers.proxy(which);
                        proxy.hold_requests(false);
                        proxy.hold_answers(false);
                        proxy.slow_answers(0);
                    }
                    None => panic!("nothing was hit"),
                }
                servers.ready().await;
            }
            Fault::KillMajority => {
                if !servers.kill_majority() {
                    return Err(Unsupported::SINGLE_MEMBER);
                }
            }
            Fault::KillAll => servers.kill_whole(),
            Fault::StartAll => {
                servers.start_all();
                servers.ready().await;
            }
            Fault::LoseLease(name) => {
                let member = format!("members/{name}");
                self.kind.lose_lease(&servers, &self.scope, ["leader", &member]).await;
            }
            Fault::HoldAnswers => servers.proxies().for_each(|proxy| proxy.hold_answers(true)),
            Fault::ReleaseAnswers => servers.proxies().for_each(|proxy| proxy.hold_answers(false)),
            Fault::HoldRequests => servers.proxies().for_each(|proxy| proxy.hold_requests(true)),
            Fault::ReleaseRequests => {
                servers.proxies().for_each(|proxy| proxy.hold_requests(false));
            }
            Fault::SlowAnswers(ms) => {
                servers.proxies().for_each(|proxy| proxy.slow_answers(ms.into()));
            }
            Fault::Forbid => self.kind.forbid(&servers, &self.scope).await,
            Fault::Permit => self.kind.permit(&servers, &self.scope).await,
            Fault::CutAnswer(passing) => {
                servers.proxies().for_each(|proxy| proxy.cut_answer(passing));
            }
            Fault::Compact => {
                self.kind.compact(&servers).await;
                servers.proxies().for_each(Proxy::cut_all);
            }
        }
        Ok(())
    }
}
