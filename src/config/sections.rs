//! The section that selects a DCS. The settings of each store are declared in [`hathi_dcs::sections`].

use super::{
    ConsulSection, EtcdSection, KubernetesSection, RaftSection, RedisSection, ZooKeeperSection,
};
use std::path::Path;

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
            Self::Raft(raft) => (&raft.cacert, &raft.cert),
            Self::Etcd(etcd) | Self::Etcd3(etcd) => (&etcd.cacert, &etcd.cert),
            Self::Consul(consul) => (&consul.cacert, &consul.cert),
            Self::ZooKeeper(ZooKeeperSection { tls: Some(tls), .. }) => (&tls.cacert, &tls.cert),
            Self::Redis(RedisSection { tls: Some(tls), .. }) => (&tls.cacert, &tls.cert),
            Self::ZooKeeper(_) | Self::Redis(_) => (&None, &None),
            Self::Kubernetes(kubernetes) => (&kubernetes.cacert, &None),
        };
        (authorities.as_deref(), own.as_deref())
    }
}
