//! All that the core reads of the configuration: the settings of the cluster, and those of this member.

use crate::cluster_settings::ClusterSettings;
use crate::settings::{ConfigSource, RemotePrimary};
use hathi_dcs::{AgentId, MemberName, Timing};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

/// The settings in force during one cycle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HaSettings {
    pub me: MemberName,
    /// Tells this agent from another one of that name; `None`: only its addresses do.
    pub agent: Option<AgentId>,
    /// The identities that this process had before its locks moved to other files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_agents: Vec<AgentId>,
    /// The DCS keeps the record of an agent that has ended, as Kubernetes does.
    pub member_records_stay: bool,
    /// The name of the cluster.
    pub scope: String,
    /// The cluster is a group of Citus, whose primary acts on the other groups without a commit.
    pub is_citus_group: bool,
    /// The place where this member runs.
    pub site: Option<String>,
    /// It is only published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<IpAddr>,
    pub timing: Timing,
    /// The settings of the whole cluster. They are read as fields of this struct: `settings.pause`.
    pub cluster: ClusterSettings,
    /// The source of the cluster's settings.
    pub config_source: ConfigSource,
    /// The configuration has a `bootstrap` section: this member may create a cluster.
    pub may_bootstrap: bool,
    /// A replica method is configured that needs no leader.
    pub copies_without_leader: bool,
    pub remove_data_directory_on_rewind_failure: bool,
    pub remove_data_directory_on_diverged_timelines: bool,
    /// The user has not written `remove_data_directory_on_rewind_failure: false`.
    pub may_copy_for_rewind: bool,
    /// Published in the member record, already filtered.
    pub tags: Map<String, Value>,
    pub nofailover: bool,
    /// 1 when unset.
    pub failover_priority: i64,
    /// This member's own tag. Those of other members are in their member records.
    pub replicatefrom: Option<MemberName>,
    pub nostream: bool,
    /// `postgres://host:port/database` for the member record.
    pub conn_url: String,
    pub api_url: String,
    pub proxy_url: Option<String>,
    /// This member is never a synchronous standby.
    pub nosync: bool,
    /// This member's priority as a synchronous standby. 1 when unset; zero or less: never one.
    pub sync_priority: i64,
    /// This cluster follows another one: [`ClusterSettings::standby_cluster`], as this member connects to it.
    pub standby_cluster: Option<RemotePrimary>,
    /// The dynamic configuration asks for a `ttl` below Patroni's minimum, and this DCS supports
    /// such a lease. It is in force only while every member reports the same.
    pub short_ttl: bool,
    /// A standby whose next WAL is gone is copied again without an operator's request.
    pub reinitialize_without_wal: bool,
    /// The REST API accepts two passwords, as it does from the first step of a rotation to the last.
    pub is_changing_passwords: bool,
}

impl HaSettings {
    /// Returns the settings of a member whose configuration is not known yet: the defaults, and no addresses.
    pub fn new(me: MemberName, scope: String) -> Self {
        Self { me, scope, failover_priority: 1, sync_priority: 1, ..Self::default() }
    }
}

impl Deref for HaSettings {
    type Target = ClusterSettings;

    fn deref(&self) -> &ClusterSettings {
        &self.cluster
    }
}

impl DerefMut for HaSettings {
    fn deref_mut(&mut self) -> &mut ClusterSettings {
        &mut self.cluster
    }
}
