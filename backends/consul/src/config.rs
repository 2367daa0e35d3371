//! Configuration section `consul`: how to reach Consul.

use std::path::PathBuf;

/// The section `consul`, resolved. (CFG-310 … CFG-313)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulConfig {
    /// `host:port` of agents. The first one is the local agent; the others are used when it does not answer,
    /// because sessions belong to the whole cluster of servers. (DCS-306)
    pub hosts: Vec<String>,
    pub https: bool,
    /// Sent as `X-Consul-Token`. (DCS-124)
    pub token: Option<String>,
    /// A datacenter other than the agent's own.
    pub dc: Option<String>,
    /// Consistency of reads that need not be current. Reads for decisions are always `consistent`.
    pub consistency: Consistency,
    /// Health checks on which a session depends. Empty by default. (DCS-110)
    pub checks: Vec<String>,
    /// False if the server's certificate is not to be verified.
    pub verify: bool,
    /// PEM files. Without `cacert` the well-known root certificates are trusted. The file of the certificate
    /// may contain the key.
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Registers this member as a service of the first agent.
    pub service: Option<ServiceConfig>,
}

impl Default for ConsulConfig {
    fn default() -> Self {
        Self {
            hosts: vec!["127.0.0.1:8500".into()],
            https: false,
            token: None,
            dc: None,
            consistency: Consistency::Default,
            checks: Vec::new(),
            verify: true,
            cacert: None,
            cert: None,
            key: None,
            service: None,
        }
    }
}

/// The settings of the service. The rest of the registration comes from the member record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceConfig {
    /// Tags of the service, in addition to the role.
    pub tags: Vec<String>,
    /// Interval of the health check, as Consul reads durations: `5s`.
    pub check_interval: String,
    /// The name that the certificate of the REST API must have, if Consul is to verify it.
    pub check_tls_server_name: Option<String>,
}

/// Consistency of a read. (CFG-312)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The leading server answers. A server that has just lost the leadership may still answer for a moment.
    #[default]
    Default,
    /// The leading server asks a majority first.
    Consistent,
    /// Any server answers, however old its data is.
    Stale,
}

impl Consistency {
    pub(crate) fn flag(self) -> Option<&'static str> {
        match self {
            Self::Default => None,
            Self::Consistent => Some("consistent"),
            Self::Stale => Some("stale"),
        }
    }
}
