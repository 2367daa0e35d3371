//! The sections that select a DCS, as plain data without types of the backends. (CFG-006)

use super::{Address, Secret};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The DCS that this configuration selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DcsSection {
    Raft(RaftSection),
    /// etcd's v2 API. (CFG-550)
    Etcd(EtcdSection),
    Etcd3(EtcdSection),
    Consul(ConsulSection),
    ZooKeeper(ZooKeeperSection),
    Redis(RedisSection),
    Kubernetes(KubernetesSection),
}

impl DcsSection {
    /// The section's name in the YAML.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Raft(_) => "raft",
            Self::Etcd(_) => "etcd",
            Self::Etcd3(_) => "etcd3",
            Self::Consul(_) => "consul",
            Self::ZooKeeper(_) => "zookeeper",
            Self::Redis(_) => "redis",
            Self::Kubernetes(_) => "kubernetes",
        }
    }

    /// The files with certificates: those of the authorities, and this node's own.
    pub fn certificate_files(&self) -> (Option<&Path>, Option<&Path>) {
        let (authorities, own) = match self {
            Self::Raft(raft) => (raft.cacert.as_ref(), raft.cert.as_ref()),
            Self::Etcd(etcd) | Self::Etcd3(etcd) => (etcd.cacert.as_ref(), etcd.cert.as_ref()),
            Self::Consul(consul) => (consul.cacert.as_ref(), consul.cert.as_ref()),
            Self::ZooKeeper(zookeeper) => {
                let tls = zookeeper.tls.as_ref();
                (tls.and_then(|tls| tls.cacert.as_ref()), tls.and_then(|tls| tls.cert.as_ref()))
            }
            Self::Redis(redis) => {
                let tls = redis.tls.as_ref();
                (tls.and_then(|tls| tls.cacert.as_ref()), tls.and_then(|tls| tls.cert.as_ref()))
            }
            Self::Kubernetes(kubernetes) => (kubernetes.cacert.as_ref(), None),
        };
        (authorities.map(PathBuf::as_path), own.map(PathBuf::as_path))
    }
}

/// The section `raft`: the embedded store. (CFG-340, CFG-341, DCS-191)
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
    /// A password that is accepted too, while the nodes change to `password`. It may be the empty one. (DCS-332)
    pub previous_password: Option<Secret>,
    /// `initial_cluster_state` is `existing`. (DCS-347)
    pub is_existing_store: bool,
    /// This and the next two: a certificate, which proves the same. `cacert` and `cert` come together.
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// This and the next three: the timing of the raft protocol in milliseconds (seconds in the file),
    /// as far as given; the backend has defaults. (CFG-423)
    pub min_timeout_ms: Option<u64>,
    pub max_timeout_ms: Option<u64>,
    pub connection_timeout_ms: Option<u64>,
    pub append_entries_period_ms: Option<u64>,
}

/// The section `etcd3` or `etcd`. (CFG-300 … CFG-307, DCS-081)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdSection {
    /// From the first of `proxy`, `url`, `hosts` and `host` that is given; empty only with `srv`.
    pub hosts: Vec<Address>,
    /// The domain whose DNS records name the servers. `hosts` are used only if there are no such
    /// records.
    pub srv: Option<EtcdSrv>,
    /// Use only the given servers, not the member list of the etcd cluster. (CFG-304)
    pub use_proxies: bool,
    /// `https` instead of `http`. (CFG-305)
    pub https: bool,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    /// `None` with a `cert`: the key is inside the certificate's file. (CFG-307)
    pub key: Option<PathBuf>,
}

/// The DNS records that name the servers of etcd. (CFG-303)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdSrv {
    /// The domain; the records are below `_tcp.` of it.
    pub domain: String,
    /// A suffix of the service's name in the records.
    pub suffix: Option<String>,
}

/// The section `consul`. (CFG-310 … CFG-313)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulSection {
    /// From `url`, `hosts` or `host`; never empty. The first is the local agent.
    pub hosts: Vec<Address>,
    pub https: bool,
    pub token: Option<Secret>,
    pub dc: Option<String>,
    pub consistency: ConsulConsistency,
    /// The names of the health checks on which a session depends.
    pub checks: Vec<String>,
    /// False: accept every certificate of the Consul agent.
    pub verify: bool,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    /// `None` with a `cert`: the key is inside the certificate's file.
    pub key: Option<PathBuf>,
    /// Register this node in Consul's catalogue.
    pub service: Option<ConsulService>,
}

/// The entry of this node in Consul's catalogue. (CFG-314, CFG-315)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulService {
    /// Sorted.
    pub tags: Vec<String>,
    pub check_interval: String,
    pub check_tls_server_name: Option<String>,
}

/// The consistency of Consul's reads. (CFG-312)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsulConsistency {
    #[default]
    Default,
    Consistent,
    Stale,
}

/// The section `zookeeper`. (CFG-320 … CFG-323)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZooKeeperSection {
    /// Never empty.
    pub hosts: Vec<Address>,
    pub tls: Option<ZooKeeperTlsSection>,
    /// Pairs of scheme and credential.
    pub auth_data: Vec<(String, Secret)>,
    /// The rights of each principal; empty: every client has all rights. (CFG-424)
    pub set_acls: Vec<(String, Vec<ZooKeeperRight>)>,
}

/// The TLS options of ZooKeeper. (CFG-321)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZooKeeperTlsSection {
    /// False: accept every certificate of the server. The name in the certificate is never checked.
    pub verify: bool,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    /// `None` with a `cert`: the key is inside the certificate's file.
    pub key: Option<PathBuf>,
    pub key_password: Option<Secret>,
}

/// A right in an access control list of ZooKeeper. (CFG-322)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZooKeeperRight {
    Create,
    Read,
    Write,
    Delete,
    Admin,
    All,
}

/// The section `redis`, which Patroni does not have. (CFG-410, DCS-200)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisSection {
    /// The servers, of which the first writable one is used; empty only with `sentinels`.
    pub hosts: Vec<Address>,
    pub tls: Option<RedisTlsSection>,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub db: u32,
    /// The number of replicas that must confirm a write before it counts.
    pub replicas: u32,
    /// The Sentinels that name the writable server; they replace `hosts`.
    pub sentinels: Option<RedisSentinels>,
}

/// The Sentinels, and the servers that they watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisSentinels {
    /// Never empty.
    pub hosts: Vec<Address>,
    /// The name of the servers in `sentinel monitor`.
    pub master: String,
    pub username: Option<String>,
    pub password: Option<Secret>,
}

/// The TLS options of Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisTlsSection {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    /// `None` with a `cert`: the key is inside the certificate's file.
    pub key: Option<PathBuf>,
}

/// The section `kubernetes`. (CFG-330 … CFG-338)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesSection {
    pub namespace: String,
    /// The labels of the cluster's Pods and objects; never empty.
    pub labels: BTreeMap<String, String>,
    pub scope_label: String,
    pub role_label: String,
    pub leader_label_value: String,
    pub follower_label_value: String,
    pub standby_leader_label_value: String,
    pub tmp_role_label: Option<String>,
    /// Further labels of a Pod while its data directory is being made.
    pub bootstrap_labels: BTreeMap<String, String>,
    /// Use Endpoints instead of ConfigMaps.
    pub use_endpoints: bool,
    /// The address for the Endpoints; `None`: that of the Pod.
    pub pod_ip: Option<String>,
    /// Never empty.
    pub ports: Vec<KubernetesPort>,
    pub bypass_api_service: bool,
    /// HTTP codes to retry, besides those that are always retried.
    pub retriable_http_codes: Vec<u16>,
    /// The authority that replaces the one of the service account.
    pub cacert: Option<PathBuf>,
    /// The context of the kubeconfig to use outside a Pod.
    pub context: Option<String>,
}

/// A port of the Endpoints. (CFG-335)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesPort {
    pub name: Option<String>,
    pub port: u16,
    pub protocol: Option<String>,
}
