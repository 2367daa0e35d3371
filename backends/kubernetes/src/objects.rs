//! The parts of an object or a Pod that this crate uses, and their wire format.

use crate::layout::Annotations;
use k8s_openapi::api::core::v1::EndpointSubset;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The kinds of objects that this crate reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    Endpoints,
    ConfigMaps,
    Pods,
}

impl ObjectKind {
    /// The name of the resource in paths and in RBAC rules.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Endpoints => "endpoints",
            Self::ConfigMaps => "configmaps",
            Self::Pods => "pods",
        }
    }
}

/// An object of any kind, as the API server sends it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct WireObject {
    pub metadata: ObjectMeta,
    subsets: Option<Vec<EndpointSubset>>,
    spec: Option<WireSpec>,
    status: Option<WireStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WireSpec {
    hostname: Option<String>,
    node_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct WireStatus {
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
}

/// A list of objects, as the API server sends it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct WireList {
    pub metadata: ListMeta,
    pub items: Option<Vec<WireObject>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListMeta {
    pub resource_version: Option<String>,
}

/// Parses a version from the server. Kubernetes calls versions opaque, but they are etcd's revisions, and all
/// clients, Patroni included, compare them as such.
pub(crate) fn version(text: Option<&str>) -> Result<u64, String> {
    let text = text.unwrap_or_default();
    text.parse().map_err(|_| format!("a resourceVersion is {text:?}, a number is expected"))
}

/// The parts of an object or a Pod that this crate uses.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Object {
    pub version: u64,
    pub uid: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: Annotations,
    pub subsets: Vec<EndpointSubset>,
    pub hostname: Option<String>,
    pub node_name: Option<String>,
    pub pod_ip: Option<String>,
}

impl Object {
    /// Converts a received object, and returns it with its name.
    ///
    /// # Errors
    /// The object has no version that can be compared.
    pub fn of(received: WireObject) -> Result<(String, Self), String> {
        let WireObject { metadata, subsets, spec, status } = received;
        let spec = spec.unwrap_or_default();
        let object = Self {
            version: version(metadata.resource_version.as_deref())?,
            uid: metadata.uid,
            labels: metadata.labels.unwrap_or_default(),
            annotations: metadata.annotations.unwrap_or_default(),
            subsets: subsets.unwrap_or_default(),
            hostname: spec.hostname,
            node_name: spec.node_name,
            pod_ip: status.and_then(|status| status.pod_ip).filter(|ip| !ip.is_empty()),
        };
        Ok((metadata.name.unwrap_or_default(), object))
    }
}
