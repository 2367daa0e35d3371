//! The section that selects a DCS. The settings of each store are declared in [`hathi_dcs::sections`].

use super::{
    ConsulSection, EtcdSection, KubernetesSection, RaftSection, RedisSection, ZooKeeperSection,
};
use std::path::{Path, PathBuf};

/// The DCS that this configuration selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DcsSection {
    Raft(RaftSection),
    /// etcd's v2 API.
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
