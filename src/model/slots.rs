//! Replication slots: what a server has, and what it should have.

use crate::upstream::Upstream;
use hathi_dcs::{Lsn, MemberName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One replication slot of this server. Temporary slots are left out, and failover slots, which
/// PostgreSQL itself synchronizes with a primary, except for [`Slot::unsynced`], [`Slot::waits_for_standbys`], and one
/// that a primary still creates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub name: String,
    pub active: bool,
    pub restart_lsn: Option<Lsn>,
    /// `None`: a physical slot.
    pub logical: Option<LogicalSlot>,
    /// PostgreSQL invalidated it, for whatever reason: it keeps no WAL, and no client can read from
    /// it.
    pub lost: bool,
    /// It keeps dead rows for a standby (`xmin`).
    pub holds_rows: bool,
    /// A physical slot that keeps dead rows of the system catalogs (`catalog_xmin`) for the logical
    /// slots of a standby.
    pub holds_catalog: bool,
    /// It has been idle for more than half of the time after which PostgreSQL 18 invalidates it.
    pub expires: bool,
    /// A failover slot from this standby's time as a primary. PostgreSQL synchronizes no slot while
    /// it exists.
    pub unsynced: bool,
    /// A declared failover slot that the agents copy, because `sync_replication_slots` is off. Its consumer waits for
    /// `synchronized_standby_slots` all the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_standbys: bool,
}

/// The database and plugin of a logical slot, and the position that its reader confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalSlot {
    pub database: String,
    pub plugin: String,
    /// `None`: its creation still waits for the transactions that were open at its beginning.
    pub confirmed: Option<Lsn>,
    /// On a standby: the leader that is known to keep the rows of the system catalogs that this slot
    /// needs.
    pub safe_with: Option<MemberName>,
}

impl Slot {
    /// The position that is published: `restart_lsn` of a physical slot, the confirmed one of a
    /// logical slot.
    pub fn position(&self) -> Option<Lsn> {
        match &self.logical {
            Some(logical) => logical.confirmed,
            None => self.restart_lsn,
        }
    }
}

/// How a slot has come to this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SlotOrigin {
    /// The agent has kept it, for a member or for an entry of `slots`.
    Agent,
    /// It was a consumer's while this server was the primary.
    Primary,
    /// A consumer has created it on this standby.
    Standby,
}

/// The origins, by the name of the slot.
pub type SlotOrigins = BTreeMap<String, SlotOrigin>;

/// The slots that this server should have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPlan {
    /// Name, and the position to which an idle slot is advanced.
    pub physical: BTreeMap<String, Option<Lsn>>,
    /// Created on a primary if they are missing; advanced on a standby.
    pub logical: BTreeMap<String, WantedLogicalSlot>,
    /// Logical slots of a primary that get the option `failover`.
    pub to_convert: Vec<String>,
    /// Idle physical slots that stop keeping dead rows. Their positions stay.
    pub releases: BTreeMap<String, RowRelease>,
    /// Dropped, unless a client reads from them.
    pub unwanted: Vec<String>,
    /// Those of `unwanted` whose readers are disconnected.
    pub outdated: Vec<String>,
    /// Dropped as soon as the leader has slots with these names, which PostgreSQL can then copy.
    pub unsynced: Option<UnsyncedSlots>,
    /// Logical slots of a standby, to be compared with those of the leader.
    pub unproven: Option<UnprovenSlots>,
    /// The new value of `synchronized_standby_slots`, which is in force before a slot is dropped;
    /// `None`: it stays.
    pub synchronized: Option<BTreeSet<String>>,
    /// This standby copies the leader's failover slots at once, because a switchover waits for them.
    pub copies_failover_slots: bool,
}

/// The dead rows that a physical slot stops keeping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowRelease {
    /// The member does not stream from this server.
    All,
    /// The member may come back. Its logical slots would be useless without the rows of the system
    /// catalogs.
    AllButCatalog,
}

/// Failover slots that prevent PostgreSQL from synchronizing those of the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsyncedSlots {
    pub leader: Upstream,
    pub names: Vec<String>,
}

/// Logical slots of a standby that the leader may not protect yet: VACUUM may have removed rows of
/// the system catalogs that they need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnprovenSlots {
    pub leader: Upstream,
    pub names: Vec<String>,
    /// The physical slot on the leader through which this standby protects its rows.
    pub protected_by: String,
}

impl SlotPlan {
    pub fn is_empty(&self) -> bool {
        self.physical.is_empty()
            && self.logical.is_empty()
            && self.to_convert.is_empty()
            && self.releases.is_empty()
            && self.unwanted.is_empty()
            && self.unsynced.is_none()
            && self.unproven.is_none()
            && self.synchronized.is_none()
            && !self.copies_failover_slots
    }
}

/// A logical slot as the operator declared it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedLogicalSlot {
    pub database: String,
    pub plugin: String,
    /// Created as a failover slot, if PostgreSQL has those.
    pub failover: bool,
    /// Only on a standby: the position that the leader's reader confirmed, but not beyond what is
    /// replayed here.
    pub position: Option<Lsn>,
}

/// The state files of logical slots, by slot name.
pub type SlotFiles = BTreeMap<String, Vec<u8>>;
