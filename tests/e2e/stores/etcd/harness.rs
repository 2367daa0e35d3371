//! Real etcd servers for the conformance suite.

use crate::stores::servers::ServerKind;
use async_trait::async_trait;
use etcd_client::Client;
use futures::StreamExt;
use hathi_dcs::conformance::watching::Wakes;
use hathi_dcs::conformance::{Requirement, Unsupported, addresses, soon};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{Change, Dcs, MemberName, Scope, Timing};
use hathi_etcd::{Etcd as Backend, open};
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Installs the TLS provider, once per test binary. The library leaves this to the program.
pub fn install_tls() {
    // Every later call fails because there is a provider already.
}

pub fn config(etcd: &Etcd) -> EtcdSection {
    let https = etcd.urls()[0].starts_with("https");
    EtcdSection { hosts: addresses(etcd.urls()), https, ..EtcdSection::default() }
}

pub fn backend(config: EtcdSection, me: &str, timing: Timing) -> Arc<Backend> {
    open(config, Scope::new("service", "batman"), MemberName::from(me), timing)
}

pub const TIMING: Timing = Timing { ttl: 15, loop_wait: 1, retry_timeout: 3 };

/// Releases and takes the lock until the watch reports it. While the watch begins anew, it reports only that everything
/// may have changed.
pub async fn leader_wakes(owner: &dyn Dcs, wakes: &mut Wakes) {
    for _ in 0..20 {
        owner.release_leader(None, soon()).await.expect("mine");
        owner.acquire_leader(soon()).await.expect("free");
        let leader = async { while wakes.next().await != Some(Change::Leader) {} };
        if timeout(Duration::from_secs(6), leader).await.is_ok() {
            return;
        }
    }
    panic!("the watch does not report the lock");
}

/// A client of one member, beside the backend.
pub async fn client(etcd: &Etcd, member: usize) -> Client {
    let port = etcd.client_ports()[member];
    let connected = Client::connect([format!("http://127.0.0.1:{port}")], None).await;
    connected.expect("a client connects lazily")
}

/// An etcd cluster with this version and number of members.
#[derive(Clone)]
pub struct RealEtcd {
    pub version: EtcdVersion,
    pub members: usize,
}

fn key(scope: &str, name: &str) -> String {
    format!("/service/{scope}/{name}")
}

#[async_trait]
impl ServerKind for RealEtcd {
    type Servers = Etcd;

    fn label(&self) -> String {
        let version = match self.version {
            EtcdVersion::V34 => "3.4",
            EtcdVersion::V35 => "3.5",
        };
        format!("etcd {version}, {} member(s)", self.members)
    }

    fn members(&self) -> usize {
        self.members
    }

    fn slack_ms(&self) -> u64 {
        1_000
    }

    /// The client of "a" begins with the second member, or with its neighbour.
    fn first(&self) -> [usize; 2] {
        [1, 2]
    }

    async fn start(&self, needs: Requirement) -> Etcd {
        install_tls();
        let proxied = needs == Requirement::LostAnswers;
        Etcd::start_with(EtcdOptions { proxied, ..EtcdOptions::new(self.version, self.members) })
            .await
    }

    fn open(&self, etcd: &Etcd, scope: Scope, me: MemberName, timing: Timing) -> Arc<dyn Dcs> {
        open(config(etcd), scope, me, timing)
    }

    async fn raw(
        &self,
        etcd: &Etcd,
        scope: &str,
        name: &str,
    ) -> Result<Option<Vec<u8>>, Unsupported> {
        let got = client(etcd, 0).await.get(key(scope, name), None).await;
        Ok(got.expect("a healthy etcd").kvs().first().map(|kv| kv.value().to_vec()))
    }

    async fn put_raw(&self, etcd: &Etcd, scope: &str, name: &str, value: &str) {
        let put = client(etcd, 0).await.put(key(scope, name), value, None).await;
        put.expect("a healthy etcd");
    }

    async fn lose_lease(&self, etcd: &Etcd, scope: &str, keys: [&str; 2]) {
        let mut client = client(etcd, 0).await;
        let mut lease = 0;
        for name in keys {
            let got = client.get(key(scope, name), None).await.expect("a healthy etcd");
            let found = got.kvs().first().map_or(0, |kv| kv.lease());
            lease = if lease == 0 { found } else { lease };
        }
        client.lease_revoke(lease).await.expect("the member has a lease");
    }

    async fn forbid(&self, etcd: &Etcd, _scope: &str) {
        let mut client = client(etcd, 0).await;
        client.user_add("root", "secret", None).await.expect("a user");
        client.user_grant_role("root", "root").await.expect("a role");
        client.auth_enable().await.expect("authentication");
    }

    async fn permit(&self, etcd: &Etcd, _scope: &str) {
        let user = etcd_client::ConnectOptions::new().with_user("root", "secret");
        // Another member than that of the login may not know the token yet.
        let one = &etcd.urls()[..1];
        let mut root = Client::connect(one, Some(user)).await.expect("the root user");
        root.auth_disable().await.expect("off again");
    }

    async fn compact(&self, etcd: &Etcd) {
        let mut client = client(etcd, 0).await;
        let put = client.put("/elsewhere", "", None).await.expect("a healthy etcd");
        let revision = put.header().expect("every answer has one").revision();
        client.compact(revision, None).await.expect("a healthy etcd");
    }
}
