//! Real etcd servers with the v2 API, for the conformance suite.

use crate::stores::servers::ServerKind;
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hathi_dcs::conformance::{Requirement, Unsupported, addresses, soon};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{Dcs, MemberName, Scope, Timing};
use hathi_etcd::open_v2;
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};
use std::sync::Arc;

pub const TIMING: Timing = Timing { ttl: 60, loop_wait: 1, retry_timeout: 3 };

pub fn options(version: EtcdVersion, members: usize) -> EtcdOptions {
    EtcdOptions { v2: true, ..EtcdOptions::new(version, members) }
}

pub fn config(etcd: &Etcd) -> EtcdSection {
    let https = etcd.urls()[0].starts_with("https");
    EtcdSection { hosts: addresses(etcd.urls()), https, ..EtcdSection::default() }
}

pub fn backend(config: EtcdSection, me: &str) -> Arc<dyn Dcs> {
    open_v2(config, Scope::new("service", "batman"), MemberName::from(me), TIMING)
}

/// Sends a request as root to the first member, past the proxies. The answer is a success, or an absent key.
pub async fn ask(etcd: &Etcd, method: &str, path: &str, body: Value) -> Value {
    let request = http::Request::builder()
        .method(method)
        .uri(format!("http://127.0.0.1:{}/v2/{path}", etcd.client_ports()[0]))
        .header("content-type", "application/json")
        .header("authorization", format!("Basic {}", BASE64_STANDARD.encode("root:dummy")))
        .body(if body.is_null() { String::new() } else { body.to_string() });
    let exchange = async {
        let client = Client::builder(TokioExecutor::new()).build_http();
        let (head, body) = client.request(request.unwrap()).await.unwrap().into_parts();
        (head.status, body.collect().await.unwrap().to_bytes())
    };
    let (status, body) = tokio::time::timeout(soon().left(), exchange).await.expect("an answer");
    let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
    assert!(status.is_success() || answer["errorCode"] == 100, "{path}: {status} {body:?}");
    answer
}

/// The node of a key; `null` if it is absent.
pub async fn node(etcd: &Etcd, scope: &str, name: &str) -> Value {
    let path = format!("keys/service/{scope}/{name}?quorum=true");
    ask(etcd, "GET", &path, Value::Null).await["node"].take()
}

/// Switches authentication on. That alone would leave all rights to clients without a login.
pub async fn demand_login(etcd: &Etcd) {
    ask(etcd, "PUT", "auth/users/root", json!({"user": "root", "password": "dummy"})).await;
    ask(etcd, "PUT", "auth/enable", Value::Null).await;
    let all = json!({"kv": {"read": ["/*"], "write": ["/*"]}});
    ask(etcd, "PUT", "auth/roles/guest", json!({"role": "guest", "revoke": all})).await;
}

/// An etcd cluster with this version and number of members.
#[derive(Clone)]
pub struct RealEtcdV2 {
    pub version: EtcdVersion,
    pub members: usize,
}

#[async_trait]
impl ServerKind for RealEtcdV2 {
    type Servers = Etcd;

    fn label(&self) -> String {
        let version = match self.version {
            EtcdVersion::V34 => "3.4",
            EtcdVersion::V35 => "3.5",
        };
        format!("etcd {version} with v2, {} member(s)", self.members)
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
        let proxied = needs == Requirement::LostAnswers;
        Etcd::start_with(EtcdOptions { proxied, ..options(self.version, self.members) }).await
    }

    fn open(&self, etcd: &Etcd, scope: Scope, me: MemberName, timing: Timing) -> Arc<dyn Dcs> {
        open_v2(config(etcd), scope, me, timing)
    }

    async fn raw(
        &self,
        etcd: &Etcd,
        scope: &str,
        name: &str,
    ) -> Result<Option<Vec<u8>>, Unsupported> {
        Ok(node(etcd, scope, name).await["value"].as_str().map(Vec::from))
    }

    async fn put_raw(&self, etcd: &Etcd, scope: &str, name: &str, value: &str) {
        let value: String = value.bytes().map(|byte| format!("%{byte:02X}")).collect();
        ask(etcd, "PUT", &format!("keys/service/{scope}/{name}?value={value}"), Value::Null).await;
    }

    async fn lose_lease(&self, etcd: &Etcd, scope: &str, keys: [&str; 2]) {
        for name in keys {
            ask(etcd, "DELETE", &format!("keys/service/{scope}/{name}"), Value::Null).await;
        }
    }

    async fn forbid(&self, etcd: &Etcd, _scope: &str) {
        demand_login(etcd).await;
    }

    async fn permit(&self, etcd: &Etcd, _scope: &str) {
        ask(etcd, "DELETE", "auth/enable", Value::Null).await;
    }

    /// etcd remembers the last thousand changes of all keys.
    async fn compact(&self, etcd: &Etcd) {
        for _ in 0..=1_000 {
            ask(etcd, "PUT", "keys/elsewhere?value=x", Value::Null).await;
        }
    }
}
