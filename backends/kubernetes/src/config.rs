//! Configuration section `kubernetes`: the cluster's objects, and how to reach them.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The section `kubernetes`, resolved. (CFG-330 … CFG-338)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesConfig {
    pub access: KubernetesAccess,
    /// Namespace of all objects and Pods of the cluster.
    pub namespace: String,
    /// Labels of every object and Pod of this cluster, in addition to the scope's label. Never empty.
    pub labels: BTreeMap<String, String>,
    /// Name of the label whose value is the scope.
    pub scope_label: String,
    pub roles: RoleLabels,
    /// Labels of this member's Pod while its data directory is being created. (DCS-154)
    pub bootstrap_labels: BTreeMap<String, String>,
    /// Use Endpoints instead of ConfigMaps. The leader's Endpoints then carry its address. (DCS-150, DCS-153)
    pub use_endpoints: bool,
    /// IP address in the leader's Endpoints; the Pod's own if absent.
    pub pod_ip: Option<String>,
    /// Ports in the leader's Endpoints. Never empty.
    pub ports: Vec<Port>,
    /// Connect to the API servers themselves, not to the service in front of them. (DCS-178)
    pub bypass_api_service: bool,
    /// HTTP status codes after which a request is repeated, in addition to 429 and all from 500 on. (DCS-179)
    pub retriable_codes: Vec<u16>,
}

impl Default for KubernetesConfig {
    fn default() -> Self {
        Self {
            access: KubernetesAccess::Found { context: None, cacert: None },
            namespace: "default".into(),
            labels: BTreeMap::new(),
            scope_label: "cluster-name".into(),
            roles: RoleLabels::default(),
            bootstrap_labels: BTreeMap::new(),
            use_endpoints: false,
            pod_ip: None,
            ports: vec![Port::default()],
            bypass_api_service: false,
            retriable_codes: Vec::new(),
        }
    }
}

/// Address of the API server, and credentials for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KubernetesAccess {
    /// The service account inside a Pod, the kubeconfig elsewhere. (DCS-177)
    Found {
        /// Context in the kubeconfig. If absent: `kind-kind` if it exists, otherwise the current context.
        context: Option<String>,
        /// Certificate authorities to trust instead of the service account's own.
        cacert: Option<PathBuf>,
    },
    /// The files of a service account.
    Account { url: String, token_file: PathBuf, cacert: PathBuf },
}

/// The label that shows a Pod's role, and its values. (CFG-332, CFG-333, DCS-154)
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

/// One port of the leader's Endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub name: Option<String>,
    pub port: u16,
    pub protocol: Option<String>,
}

impl Default for Port {
    fn default() -> Self {
        Self { name: None, port: 5432, protocol: None }
    }
}
