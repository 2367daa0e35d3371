//! The settings of each store, as plain data: `hathi-config` fills them, and the backends take them.
//!
//! `cacert`, `cert` and `key` are PEM files. Without `cacert` the system's authorities are trusted. Without `key` the
//! key is in the file of the certificate.

#![allow(missing_docs, reason = "a field without a comment is the key of that name in the book")]

use crate::{Address, Secret};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The section `raft`: the embedded store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSection {
    /// The address at which other nodes reach this one; it also identifies this node in the
    /// cluster.
    pub self_addr: Address,
    /// The address on which this node listens; `self_addr` unless given.
    pub bind_addr: Address,
    /// The other voters, without this node.
    pub partner_addrs: Vec<Address>,
    /// The directory of the raft log, the vote and the snapshots.
    pub data_dir: PathBuf,
    /// The password that all nodes share, with which a peer proves that it belongs to the cluster.
    pub password: Option<Secret>,
    /// A password that is accepted too, while the nodes change to `password`. It may be the empty one.
    pub previous_password: Option<Secret>,
    /// `initial_cluster_state` is `existing`.
    pub is_existing_store: bool,
    /// This and the next two: a certificate, which proves the same. `cacert` and `cert` come together.
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// This and the next three: the timing of the raft protocol in milliseconds (seconds in the file),
    /// as far as given; the backend has defaults.
    pub min_timeout_ms: Option<u64>,
    pub max_timeout_ms: Option<u64>,
    pub connection_timeout_ms: Option<u64>,
    pub append_entries_period_ms: Option<u64>,
}

impl RaftSection {
    /// Returns the address of this node, and then those of its partners.
    pub fn members(&self) -> impl Iterator<Item = &Address> {
        std::iter::once(&self.self_addr).chain(&self.partner_addrs)
    }
}

/// The section `etcd3` or `etcd`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdSection {
    /// From the first of `proxy`, `url`, `hosts` and `host` that is given; empty only with `srv`.
    pub hosts: Vec<Address>,
    /// The domain whose DNS records name the servers. `hosts` are used only if there are no such
    /// records.
    pub srv: Option<EtcdSrv>,
    /// The name servers to ask in place of those of /etc/resolv.conf. Only tests give any.
    pub name_servers: Vec<SocketAddr>,
    /// Use only the given servers, not the member list of the etcd cluster.
    pub use_proxies: bool,
    /// `https` instead of `http`.
    pub https: bool,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl EtcdSection {
    /// Returns the hosts as URLs, in the given order, without duplicates.
    pub fn urls(&self) -> Vec<String> {
        let scheme = if self.https { "https" } else { "http" };
        let all = self.hosts.iter().enumerate();
        let first = all.filter(|(n, host)| !self.hosts[..*n].contains(host));
        first.map(|(_, host)| format!("{scheme}://{host}")).collect()
    }

    /// Returns the user for the login; `None` unless both name and password are configured.
    pub fn user(&self) -> Option<(&str, &Secret)> {
        self.username.as_deref().zip(self.password.as_ref())
    }
}

/// The DNS records that name the servers of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdSrv {
    /// The domain; the records are below `_tcp.` of it.
    pub domain: String,
    /// A suffix of the service's name in the records.
    pub suffix: Option<String>,
}

/// The section `consul`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulSection {
    /// From `url`, `hosts` or `host`; never empty. The first is the local agent. The others are used when it does not
    /// answer, because sessions belong to the whole cluster of servers.
    pub hosts: Vec<Address>,
    pub https: bool,
    /// Sent as `X-Consul-Token`.
    pub token: Option<Secret>,
    pub dc: Option<String>,
    /// For reads that need not be current. Reads for decisions are always `consistent`.
    pub consistency: ConsulConsistency,
    /// The names of the health checks on which a session depends. The list is sent also if it is empty. Consul would
    /// otherwise add `serfHealth`, and end the session within seconds when the local agent is unreachable.
    pub checks: Vec<String>,
    /// False: accept every certificate of the Consul agent.
    pub verify: bool,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Register this node in Consul's catalogue.
    pub service: Option<ConsulService>,
}

impl Default for ConsulSection {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            https: false,
            token: None,
            dc: None,
            consistency: ConsulConsistency::Default,
            checks: Vec::new(),
            verify: true,
            cacert: None,
            cert: None,
            key: None,
            service: None,
        }
    }
}

/// The entry of this node in Consul's catalogue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulService {
    /// Sorted. The role is added to them.
    pub tags: Vec<String>,
    /// As Consul reads durations: `5s`.
    pub check_interval: String,
    pub check_tls_server_name: Option<String>,
}

/// The consistency of Consul's reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsulConsistency {
    /// The leading server answers. A server that has just lost the leadership may still answer for a moment.
    #[default]
    Default,
    /// The leading server asks a majority first.
    Consistent,
    /// Any server answers, however old its data is.
    Stale,
}

/// The section `zookeeper`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZooKeeperSection {
    /// Never empty.
    pub hosts: Vec<Address>,
    pub tls: Option<ZooKeeperTlsSection>,
    /// Pairs of scheme and credential, for example `digest` and `user:password`.
    pub auth_data: Vec<(String, Secret)>,
    /// The rights of each principal; empty: every client has all rights. A principal is an x509 subject unless it
    /// begins with another `scheme:`.
    pub set_acls: Vec<(String, Vec<ZooKeeperRight>)>,
}

/// The TLS options of ZooKeeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZooKeeperTlsSection {
    /// False: accept every certificate of the server. The name in the certificate is never checked, as in
    /// Patroni, because keytool creates certificates without it.
    pub verify: bool,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub key_password: Option<Secret>,
}

/// A right in an access control list of ZooKeeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZooKeeperRight {
    Create,
    Read,
    Write,
    Delete,
    Admin,
    All,
}

/// The section `redis`, which Patroni does not have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisSection {
    /// The servers, of which the first writable one is used; empty only with `sentinels`.
    pub hosts: Vec<Address>,
    pub tls: Option<RedisTlsSection>,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub db: u32,
    /// The number of replicas that must confirm a write before it counts. With Sentinel it is at least half of the
    /// servers that Sentinel knows, whatever is configured here.
    pub replicas: u32,
    /// The Sentinels that name the writable server; they replace `hosts`.
    pub sentinels: Option<RedisSentinels>,
}

/// The Sentinels, and the servers that they watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisSentinels {
    /// Never empty.
    pub hosts: Vec<Address>,
    /// The name of the servers in `sentinel monitor`.
    pub master: String,
    pub username: Option<String>,
    pub password: Option<Secret>,
}

/// The TLS options of Redis, for the servers and the Sentinels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisTlsSection {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

/// The section `kubernetes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesSection {
    pub namespace: String,
    /// The labels of the cluster's Pods and objects; never empty.
    pub labels: BTreeMap<String, String>,
    /// The name of the label whose value is the scope.
    pub scope_label: String,
    pub roles: RoleLabels,
    /// Further labels of a Pod while its data directory is being made.
    pub bootstrap_labels: BTreeMap<String, String>,
    /// Use Endpoints instead of ConfigMaps. The leader's Endpoints then carry its address.
    pub use_endpoints: bool,
    /// The address for the Endpoints; `None`: that of the Pod.
    pub pod_ip: Option<String>,
    /// Never empty.
    pub ports: Vec<KubernetesPort>,
    /// Connect to the API servers themselves, not to the service in front of them.
    pub bypass_api_service: bool,
    /// HTTP codes to retry, besides 429 and all from 500 on.
    pub retriable_http_codes: Vec<u16>,
    /// The authority that replaces the one of the service account.
    pub cacert: Option<PathBuf>,
    /// The context of the kubeconfig to use outside a Pod. `None`: `kind-kind` if it exists, else the current one.
    pub context: Option<String>,
    /// The account to use in place of the Pod's own or the kubeconfig. Only tests give one.
    pub account: Option<ServiceAccount>,
}

impl Default for KubernetesSection {
    fn default() -> Self {
        Self {
            namespace: "default".into(),
            labels: BTreeMap::new(),
            scope_label: "cluster-name".into(),
            roles: RoleLabels::default(),
            bootstrap_labels: BTreeMap::new(),
            use_endpoints: false,
            pod_ip: None,
            ports: vec![KubernetesPort::default()],
            bypass_api_service: false,
            retriable_http_codes: Vec::new(),
            cacert: None,
            context: None,
            account: None,
        }
    }
}

/// The URL of an API server, and the files of a service account for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAccount {
    pub url: String,
    pub token_file: PathBuf,
    pub cacert: PathBuf,
}

/// The label that shows a Pod's role, and its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleLabels {
    pub label: String,
    pub leader: String,
    pub follower: String,
    pub standby_leader: String,
    /// A second label, which gets the default values while the other values are being changed.
    pub tmp_label: Option<String>,
}

impl Default for RoleLabels {
    fn default() -> Self {
        Self {
            label: "role".into(),
            leader: "primary".into(),
            follower: "replica".into(),
            standby_leader: "primary".into(),
            tmp_label: None,
        }
    }
}

/// A port of the Endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesPort {
    pub name: Option<String>,
    pub port: u16,
    pub protocol: Option<String>,
}

impl Default for KubernetesPort {
    fn default() -> Self {
        Self { name: None, port: 5432, protocol: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_become_urls() {
        let hosts = ["a", "b:1", "[::1]", "[::1]:3", "a:2379"];
        let hosts = hosts.map(|text| Address::parse(text, Some(2379)).unwrap()).to_vec();
        let mut section = EtcdSection { hosts, ..EtcdSection::default() };
        let expected = ["http://a:2379", "http://b:1", "http://[::1]:2379", "http://[::1]:3"];
        assert_eq!(section.urls(), expected);
        section.https = true;
        assert_eq!(section.urls()[0], "https://a:2379");
    }
}
