//! Real API servers for the conformance suite.

use crate::stores::servers::ServerKind;
use async_trait::async_trait;
use hathi_dcs::conformance::{Outcome, Requirement, Unsupported};
use hathi_dcs::sections::{KubernetesSection, ServiceAccount};
use hathi_dcs::{Dcs, MemberName, Scope, Timing};
use hathi_kubernetes::{Kubernetes as Backend, open};
use hathi_test_support::kubernetes::MEMBER;
use hathi_test_support::{Kubernetes, KubernetesOptions};
use serde_json::{Value, json};
use std::sync::Arc;

pub const TIMING: Timing = Timing { ttl: 20, loop_wait: 1, retry_timeout: 3 };

pub fn config(kubernetes: &Kubernetes) -> KubernetesSection {
    // The program installs the TLS provider. Every later call fails because there is a provider already.
    KubernetesSection {
        account: Some(ServiceAccount {
            url: kubernetes.urls()[0].clone(),
            token_file: kubernetes.token_file(),
            cacert: kubernetes.certs.ca.clone(),
        }),
        labels: [("application".to_owned(), "patroni".to_owned())].into(),
        ..KubernetesSection::default()
    }
}

/// The labels of every Pod and object of a scope.
pub fn labels(scope: &str) -> Value {
    json!({"application": "patroni", "cluster-name": scope})
}

/// Creates a member's Pod and its client.
pub fn member(
    kubernetes: &Kubernetes,
    config: KubernetesSection,
    scope: &str,
    me: &str,
) -> Arc<Backend> {
    kubernetes.make_pod(&config.namespace, me, &labels(scope));
    open(config, Scope::new("service", scope), MemberName::from(me), TIMING)
}

/// The number of API servers, and the kind of object that holds the records.
#[derive(Clone)]
pub struct RealKubernetes {
    pub servers: usize,
    pub endpoints: bool,
}

const SCOPE: &str = "batman";

impl RealKubernetes {
    fn kind(&self) -> &'static str {
        if self.endpoints { "endpoints" } else { "configmaps" }
    }

    fn object(&self, suffix: &str) -> String {
        match (suffix, self.endpoints) {
            ("leader", true) => SCOPE.to_owned(),
            _ => format!("{SCOPE}-{suffix}"),
        }
    }

    fn annotate(
        &self,
        kubernetes: &Kubernetes,
        namespace: &str,
        suffix: &str,
        annotations: &Value,
    ) {
        let (kind, name) = (self.kind(), self.object(suffix));
        let body = json!({"metadata": {
            "name": name, "labels": labels(SCOPE), "annotations": annotations,
        }});
        let all = format!("/api/v1/namespaces/{namespace}/{kind}");
        if kubernetes.api("PATCH", &format!("{all}/{name}"), Some(&body)).is_err() {
            kubernetes.api("POST", &all, Some(&body)).expect("a healthy API server");
        }
    }
}

/// Every test has a Pod `a`, so the clusters of the tests differ by their namespace.
#[async_trait]
impl ServerKind for RealKubernetes {
    type Servers = Kubernetes;

    fn label(&self) -> String {
        let objects = if self.endpoints { "Endpoints" } else { "ConfigMaps" };
        format!("Kubernetes, {objects}, {} API server(s)", self.servers)
    }

    fn members(&self) -> usize {
        self.servers
    }

    fn slack_ms(&self) -> u64 {
        500
    }

    /// Starting an API server is expensive, so few tests run at the same time.
    fn parallel(&self) -> usize {
        (3 / self.servers).max(1)
    }

    fn equal_bytes_are_a_write(&self) -> bool {
        false
    }

    fn members_expire(&self) -> Outcome {
        Err(Unsupported("its members are Pods, which stay as long as somebody keeps them"))
    }

    async fn start(&self, needs: Requirement) -> Kubernetes {
        let proxied = needs == Requirement::LostAnswers;
        Kubernetes::start(KubernetesOptions { servers: self.servers, proxied }).await
    }

    async fn begin(&self, kubernetes: &Kubernetes, namespace: &str, needs: Requirement) {
        kubernetes.make_namespace(namespace);
        if needs == Requirement::Rights {
            kubernetes.write_token(MEMBER);
            let all = "create get list patch watch";
            kubernetes.allow(namespace, &[(self.kind(), all), ("pods", "list patch watch")]);
        }
    }

    fn open(
        &self,
        kubernetes: &Kubernetes,
        scope: Scope,
        me: MemberName,
        timing: Timing,
    ) -> Arc<dyn Dcs> {
        let (namespace, mut labels) = (scope.scope(), labels(SCOPE));
        if let Some(group) = scope.group() {
            labels["citus-group"] = json!(group.to_string());
        }
        kubernetes.make_pod(namespace, me.as_str(), &labels);
        let config = KubernetesSection {
            namespace: namespace.to_owned(),
            use_endpoints: self.endpoints,
            bypass_api_service: self.servers > 1,
            ..config(kubernetes)
        };
        open(config, Scope::new("service", SCOPE).with_group(scope.group()), me, timing)
    }

    async fn raw(
        &self,
        _kubernetes: &Kubernetes,
        _namespace: &str,
        _key: &str,
    ) -> Result<Option<Vec<u8>>, Unsupported> {
        Err(Unsupported("its records are annotations: layout.rs compares them"))
    }

    async fn put_raw(&self, kubernetes: &Kubernetes, namespace: &str, key: &str, value: &str) {
        let (suffix, annotations) = match key {
            "leader" => ("leader", json!({"leader": value, "ttl": "30"})),
            "status" => ("leader", json!({"optime": value, "slots": value})),
            "failsafe" => ("leader", json!({"failsafe": value})),
            "sync" => ("sync", json!({"quorum": value})),
            "failover" => ("failover", json!({"scheduled_at": value})),
            "config" | "history" | "initialize" => ("config", json!({key: value})),
            "operation" => ("config", json!({"hathi-operation": value})),
            _ => match key.strip_prefix("members/") {
                Some(name) if !name.contains('/') => {
                    kubernetes.make_pod(namespace, name, &labels(SCOPE));
                    let body = json!({"metadata": {"annotations": {"status": value}}});
                    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
                    kubernetes.api("PATCH", &path, Some(&body)).expect("a healthy API server");
                    return;
                }
                // No Pod can have such a name, and foreign objects are ignored.
                _ => ("strange", json!({"unknown": value})),
            },
        };
        self.annotate(kubernetes, namespace, suffix, &annotations);
    }

    /// Deletes the object, as a controller does that finds no Service for these Endpoints.
    async fn lose_lease(&self, kubernetes: &Kubernetes, namespace: &str, [leader, _]: [&str; 2]) {
        let (kind, name) = (self.kind(), self.object(leader));
        let path = format!("/api/v1/namespaces/{namespace}/{kind}/{name}");
        kubernetes.api("DELETE", &path, None).expect("a healthy API server");
    }

    async fn forbid(&self, kubernetes: &Kubernetes, namespace: &str) {
        kubernetes.unbind(namespace);
    }

    async fn permit(&self, kubernetes: &Kubernetes, namespace: &str) {
        kubernetes.bind(namespace);
    }

    async fn compact(&self, kubernetes: &Kubernetes) {
        kubernetes.forget_history();
    }
}
