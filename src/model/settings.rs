//! The part of the configuration that the core needs, as plain and validated values.

use crate::slots::Slot;
use crate::upstream::Upstream;
use hathi_dcs::{MemberName, Timeline, is_truthy};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The source of the dynamic configuration in force.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfigSource {
    /// `/config` of the DCS, or this member's copy of it.
    #[default]
    Read,
    /// `bootstrap.dcs`: this member never read a `/config`, and has no copy of one.
    Assumed,
    /// `bootstrap.dcs`, because the copy cannot be read.
    CopyUnreadable,
}

/// The synchronous replication that the cluster asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SynchronousSettings {
    pub mode: SynchronousMode,
    /// No commit without a synchronous standby, even when none is there.
    pub strict: bool,
    pub node_count: u32,
    /// Bytes a standby may be behind the best one and still be chosen; zero or less: not checked.
    pub maximum_lag: i64,
    pub cross_site: CrossSiteMode,
}

/// `synchronous_cross_site`: the sites from which a primary takes its synchronous standbys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CrossSiteMode {
    #[default]
    Any,
    LocalOnly,
    RemoteOnly,
    PreferLocal,
    PreferRemote,
    Balanced,
}

impl CrossSiteMode {
    /// Each mode with its name in the configuration.
    pub const NAMES: [(&str, Self); 6] = [
        ("any", Self::Any),
        ("local_only", Self::LocalOnly),
        ("remote_only", Self::RemoteOnly),
        ("prefer_local", Self::PreferLocal),
        ("prefer_remote", Self::PreferRemote),
        ("balanced", Self::Balanced),
    ];
}

/// The mode of synchronous replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SynchronousMode {
    #[default]
    Off,
    /// `FIRST`-like: the named standbys, in the order of priority.
    Priority,
    Quorum,
}

/// The key that marks an entry of `slots` as the leader's.
pub const FOUND_ON_TIMELINE: &str = "found_on_timeline";

/// An entry of `slots`: a slot that an operator has declared, or that the leader has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermanentSlot {
    pub kind: PermanentSlotKind,
    /// `None`: in both.
    pub cluster_type: Option<ClusterType>,
    /// The last timeline on which the leader has had this slot of a consumer; `None`: an operator has declared it.
    pub found_on: Option<Timeline>,
}

/// The kind of a permanent slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PermanentSlotKind {
    Physical,
    Logical {
        database: String,
        plugin: String,
        /// It is created as a failover slot on PostgreSQL 17 and later.
        failover: bool,
    },
}

/// The kind of cluster that has a permanent slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterType {
    Primary,
    Standby,
}

impl PermanentSlot {
    /// Parses one entry of `slots`.
    ///
    /// # Errors
    /// What is wrong with it, in one line.
    pub fn parse(name: &str, value: &Value) -> Result<Self, String> {
        let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        if name.is_empty() || name.len() > 63 || !name.chars().all(fits) {
            return Err(format!("slots.{name}: a slot's name is 1 to 63 of a-z, 0-9 and _"));
        }
        if !value.is_object() && is_truthy(value) {
            return Err(format!(
                "slots.{name}: is not a mapping; write type, database and plugin below it"
            ));
        }
        let text = |key: &str| given_text(value, key);
        let cluster_type = match text("cluster_type").as_deref() {
            None => None,
            Some("primary") => Some(ClusterType::Primary),
            Some("standby") => Some(ClusterType::Standby),
            Some(other) => {
                return Err(format!(
                    "slots.{name}.cluster_type: {other} is neither primary nor standby"
                ));
            }
        };
        let failover = match value.get("failover") {
            None | Some(Value::Null) => true,
            Some(Value::Bool(failover)) => *failover,
            Some(other) if !is_truthy(other) => false,
            Some(other) => {
                return Err(format!("slots.{name}.failover: {other} is neither true nor false"));
            }
        };
        let kind = match (text("type").as_deref(), text("database"), text("plugin")) {
            (Some("logical") | None, Some(database), Some(plugin)) => {
                PermanentSlotKind::Logical { database, plugin, failover }
            }
            (Some("physical") | None, _, _) => PermanentSlotKind::Physical,
            (Some("logical"), _, _) => {
                return Err(format!("slots.{name}: a logical slot needs database and plugin"));
            }
            (Some(other), _, _) => {
                return Err(format!("slots.{name}.type: {other} is neither physical nor logical"));
            }
        };
        let found_on = value.get(FOUND_ON_TIMELINE).and_then(|it| u32::deserialize(it).ok());
        Ok(Self { kind, cluster_type, found_on: found_on.map(Timeline) })
    }

    /// True if this is a logical slot that the cluster has while it is no standby cluster.
    pub fn is_logical_on_primary(&self) -> bool {
        matches!(self.kind, PermanentSlotKind::Logical { .. })
            && self.cluster_type != Some(ClusterType::Standby)
    }

    /// True if `slot` has the declared kind.
    pub fn is(&self, slot: &Slot) -> bool {
        match (&self.kind, &slot.logical) {
            (PermanentSlotKind::Physical, None) => true,
            (PermanentSlotKind::Logical { database, plugin, failover: _ }, Some(has)) => {
                has.database == *database && has.plugin == *plugin
            }
            (PermanentSlotKind::Physical, Some(_)) | (PermanentSlotKind::Logical { .. }, None) => {
                false
            }
        }
    }
}

/// Returns a field of a slot's entry. An empty one counts as absent.
fn given_text(entry: &Value, key: &str) -> Option<String> {
    entry.get(key).filter(|value| is_truthy(value))?.as_str().map(str::to_owned)
}

/// One entry of `ignore_slots`. A field that is not set matches any slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoredSlot {
    pub name: Option<String>,
    pub logical: Option<bool>,
    pub database: Option<String>,
    pub plugin: Option<String>,
}

impl IgnoredSlot {
    pub fn parse(value: &Value) -> Self {
        let text = |key: &str| given_text(value, key);
        Self {
            // An empty name is a name, and no slot has it.
            name: value.get("name").and_then(Value::as_str).map(str::to_owned),
            logical: text("type").map(|kind| kind == "logical"),
            database: text("database"),
            plugin: text("plugin"),
        }
    }

    /// True if the agent must leave `slot` alone.
    pub fn matches(&self, slot: &Slot) -> bool {
        let logical = slot.logical.as_ref();
        let fits = |wanted: &Option<String>, has: Option<&String>| {
            wanted.is_none() || wanted.as_ref() == has
        };
        fits(&self.name, Some(&slot.name))
            && self.logical.is_none_or(|wanted| wanted == logical.is_some())
            && fits(&self.database, logical.map(|has| &has.database))
            && fits(&self.plugin, logical.map(|has| &has.plugin))
    }
}

/// The source that a standby cluster follows.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StandbyCluster {
    /// One host, or several separated by commas.
    pub host: Option<String>,
    pub port: Option<u16>,
    pub restore_command: Option<String>,
    /// The slot on the remote primary; `None`: no slot is used.
    pub primary_slot_name: Option<String>,
    pub archive_cleanup_command: Option<String>,
    pub recovery_min_apply_delay: Option<String>,
}

/// The address of the remote primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemotePrimary {
    /// `postgres://host:port/database`, several hosts separated by commas; `None`: only from the
    /// archive.
    pub conn_url: Option<String>,
}

impl RemotePrimary {
    /// The remote primary as a server to follow.
    pub fn remote(&self) -> Upstream {
        Upstream {
            name: MemberName::from("remote_member"),
            conn_url: self.conn_url.clone().unwrap_or_default(),
            remote: true,
            alias: false,
            lacks_slot: false,
        }
    }
}

/// `watchdog.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchdogMode {
    Off,
    /// Used if it works.
    #[default]
    Automatic,
    /// A node on which the watchdog does not work never leads.
    Required,
}

/// `watchdog.driver`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchdogDriver {
    #[default]
    Linux,
    /// An ordinary file or a named pipe that a test reads: `Ctimeout=<seconds>` and a line feed
    /// instead of the ioctl, then the same bytes as the device gets.
    Testing,
}

/// The version in the member record: the version of Patroni whose records and behaviour this agent follows. Members
/// compare it, so it must be dotted integers, and at least 4.0.0.
pub const EMULATED_VERSION: &str = "4.1.6";

/// `fast_failover`: what the standbys do about a silent primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FastFailoverMode {
    /// They wait for the end of its lease.
    #[default]
    Off,
    /// They also wait, and log and count when they would have revoked the lock.
    Observe,
    On,
}

impl FastFailoverMode {
    /// Each mode with its name in the configuration.
    pub const NAMES: [(&str, Self); 3] =
        [("off", Self::Off), ("observe", Self::Observe), ("on", Self::On)];

    pub fn as_str(self) -> &'static str {
        Self::NAMES[self as usize].0
    }
}
