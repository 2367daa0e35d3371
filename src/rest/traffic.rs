//! What members and routers tell each other: the events `traffic` and `switchover`, and that clients are paused.
//!
//! Only hathi sends these documents, and they decide where clients go, so they are read strictly.

use hathi_dcs::{CitusGroup, MemberName};
use hathi_model::handover::{AnnouncedHandover, HandoverTimes};
use serde::{Deserialize, Serialize, Serializer};
use sha2::{Digest, Sha256};

/// The endpoint at which a router says that its clients are paused.
pub const PAUSED_ENDPOINT: &str = "switchover/paused";

/// Derives a password from that of the REST API. It allows only to make a switchover wait for a router.
pub fn router_password(password: &str) -> String {
    let digest = Sha256::digest(format!("router {password}"));
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// What a balancer needs to know of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TrafficDocument {
    #[cfg_attr(test, schemars(with = "String"))]
    pub name: MemberName,
    pub scope: String,
    /// The Citus group of this member; absent without Citus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<u32>"))]
    pub citus_group: Option<CitusGroup>,
    /// Where its PostgreSQL listens; null if the member does not know it.
    pub host: Option<String>,
    pub port: Option<u16>,
    /// `GET /primary` answers 200.
    pub writes: bool,
    /// `GET /replica` answers 200.
    pub reads: bool,
    /// The time until which no other member can be given a lease, in milliseconds on this machine's CLOCK_BOOTTIME.
    /// Null unless this member is the primary, or restarts or stops it. Only a router on the same machine can use it.
    #[serde(default)]
    pub primary_until: Option<u64>,
    /// 0 if it is unknown.
    #[cfg_attr(test, schemars(with = "u32"))]
    pub timeline: Option<u32>,
    /// The replay lag of a standby in bytes.
    pub lag: Option<u64>,
    /// The planned change that this member, as the leader, has announced.
    pub switchover: Option<AnnouncedSwitchover>,
    /// The members in this member's last view of the store; empty if it has none.
    #[serde(default)]
    pub members: Vec<ListedMember>,
}

/// One member, as clients and routers reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ListedMember {
    #[cfg_attr(test, schemars(with = "String"))]
    pub name: MemberName,
    /// Null for a member without PostgreSQL, as is the port.
    pub host: Option<String>,
    pub port: Option<u16>,
    pub api_url: Option<String>,
}

/// A planned change of the leader, from its announcement until the next leader accepts writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AnnouncedSwitchover {
    /// Unique among the changes of this cluster.
    pub id: String,
    #[serde(skip_deserializing)]
    pub at: String,
    #[serde(skip_deserializing)]
    #[cfg_attr(test, schemars(extend("enum" = ["switchover", "failover", "shutdown"])))]
    pub reason: String,
    #[cfg_attr(test, schemars(with = "String"))]
    pub from: MemberName,
    /// The next leader; null if the members elect it.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub to: Option<MemberName>,
}

impl From<AnnouncedHandover> for AnnouncedSwitchover {
    fn from(AnnouncedHandover { id, at, reason, from, to }: AnnouncedHandover) -> Self {
        Self { id, at, reason, from, to }
    }
}

/// A router has paused its clients.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClientsPaused {
    /// The `id` of the switchover.
    pub switchover: String,
    /// The name under which the router is registered at `/events`.
    pub router: String,
}

/// A planned change of the leader that has ended.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CompletedSwitchover {
    pub id: String,
    /// The time of the announcement.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub at: String,
    #[cfg_attr(test, schemars(extend("enum" = ["switchover", "failover", "shutdown"])))]
    pub reason: String,
    pub from: SwitchoverMember,
    pub to: SwitchoverMember,
    pub steps_ms: SwitchoverSteps,
    /// How long no member accepted writes.
    pub without_writes_ms: u64,
}

/// The old or the new leader, and the address of its PostgreSQL.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SwitchoverMember {
    pub name: String,
    pub host: Option<String>,
    pub port: Option<u16>,
}

/// An object with the duration of each step in milliseconds.
#[derive(Debug)]
pub struct SwitchoverSteps(pub HandoverTimes);

impl Serialize for SwitchoverSteps {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.steps().map(|(step, ms)| (step.as_str(), ms)))
    }
}
