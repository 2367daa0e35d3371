//! The members as the DCS last described them. A request names its sender, and only this says whether to believe it.

use hathi_dcs::{ClusterView, MemberName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The addresses of one member; `None`: the DCS has not shown it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddresses {
    pub api_url: Option<String>,
    pub conn_url: Option<String>,
}

/// The members of the views and of their `/failsafe` records, since the last view with a leader. Empty before the first
/// view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KnownMembers(pub BTreeMap<MemberName, MemberAddresses>);

impl KnownMembers {
    /// Returns the members of this view. A primary that is cut off from the DCS loses its member record and stays in
    /// `/failsafe`, so such a member keeps the `conn_url` that was known before. Only a view with a leader removes
    /// members, because a DCS that has lost its content shows none while the primary still needs its promises.
    pub fn updated(&self, view: &ClusterView) -> Self {
        let mut members = if view.leader.is_some() { BTreeMap::new() } else { self.0.clone() };
        for (name, api_url) in view.failsafe.iter().flat_map(|record| &record.0) {
            let name = MemberName::from(name.as_str());
            let conn_url = self.0.get(&name).and_then(|before| before.conn_url.clone());
            members.insert(name, MemberAddresses { api_url: Some(api_url.clone()), conn_url });
        }
        for member in &view.members {
            let addresses: &mut MemberAddresses = members.entry(member.name.clone()).or_default();
            addresses.api_url = member.data.api_url.clone().or(addresses.api_url.take());
            addresses.conn_url = member.data.conn_url.clone().or(addresses.conn_url.take());
        }
        Self(members)
    }
}
