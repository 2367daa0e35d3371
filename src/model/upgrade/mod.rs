//! The upgrade of the cluster to another major version of PostgreSQL: its record, the rule that gives each member its
//! next work, and the port of the crate that does the work.

mod port;
mod work;

pub use port::{NoUpgrader, UpgradeHost, Upgrader, WallTime};
pub use work::{MemberFacts, UpgradeWork, next_work};

use crate::operation::replication::ReplicationSurvey;
use crate::operation::{Operation, OperationKind, OperationRecord, OperationStep};
use crate::restore::{AbandonedTimeline, Restore, is_plain_word};
use hathi_dcs::{ClusterView, Lsn, MemberName, Role, State, Timeline};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The oldest version to which a cluster can be upgraded. An older pg_upgrade gives the tablespaces other OIDs.
pub const OLDEST_TARGET: u32 = 15;
/// Time limit in milliseconds for the archive hook, during which no client can write.
pub const ARCHIVE_HOOK_LIMIT_MS: u64 = 60_000;

/// One upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// Part of the names of the directories that it makes.
    pub id: String,
    pub step: OperationStep,
    /// The member that runs pg_upgrade; after a rollback, the member that was held back.
    pub leader: MemberName,
    /// The system identifier of the old version's data.
    pub system_id: String,
    #[serde(flatten)]
    pub request: UpgradeRequest,
    /// The results of the members' checks. Exactly these members take part.
    #[serde(default)]
    pub checks: BTreeMap<MemberName, UpgradeCheck>,
    /// The slots, subscriptions and protections of the cluster, before and afterwards.
    #[serde(default, skip_serializing_if = "ReplicationSurvey::is_empty")]
    pub replication: ReplicationSurvey,
    /// The last record in the old version's WAL, once the primary has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Checkpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<Bundle>,
    #[serde(default, deserialize_with = "crate::serde_help::readable_entries")]
    pub progress: BTreeMap<MemberName, MemberProgress>,
    /// The cluster has returned to the data of the member that was held back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rolled_back: bool,
    /// The data on both sides of the earlier upgrades. A backup, or a member that was down, may still have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Generation>,
    /// The timelines that upgrades and rollbacks have ended, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<AbandonedTimeline>,
    /// Sentences for the operator: why the upgrade failed, or what is left to do after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The data that one upgrade has read or made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The id of that upgrade.
    pub upgrade: String,
    pub system_id: String,
    pub major: u32,
}

/// The request of the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRequest {
    /// The new major version.
    pub to: u32,
    /// The directory of its programs; `None`: each member searches for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bin_dir: Option<String>,
    /// The standby that keeps the old version until the operator lets it join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_back: Option<MemberName>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_logical_slots: bool,
    /// A command for the leader after the decision, before the new primary archives WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_hook: Option<String>,
    /// A command for the leader when the cluster serves again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_hook: Option<String>,
}

/// The progress of one member, in its order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberProgress {
    /// A standby has replayed all WAL of the old version.
    CaughtUp,
    /// Its data directory is that of the new version.
    Upgraded,
    /// A standby streams from the new primary, or has given that up.
    Attached,
    /// Its old data are removed.
    Cleaned,
}

/// The result of one member's check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeCheck {
    /// The major version of the member's data.
    pub from: u32,
    /// The directory in which it has found the new programs.
    pub bin_dir: String,
    pub has_checksums: bool,
    /// Only from the leader: the expected time without writes, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predicted_ms: Option<u64>,
    /// What prevents the upgrade, each with what to do about it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub obstacles: Vec<String>,
    /// What does not prevent it, but does harm unless the operator acts, such as indexes that must be rebuilt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl UpgradeCheck {
    /// False for the empty result, by which a member shows that it has begun.
    pub fn is_complete(&self) -> bool {
        *self != Self::default()
    }
}

/// The place of a checkpoint record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub timeline: Timeline,
    pub lsn: Lsn,
}

/// The file from which a standby builds its new data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    pub bytes: u64,
    /// In hexadecimal.
    pub sha256: String,
    /// The system identifier of the new version's data.
    pub system_id: String,
}

impl Upgrade {
    /// Returns a new upgrade, for the members to check.
    pub fn new(id: String, leader: MemberName, system_id: String, request: UpgradeRequest) -> Self {
        Self {
            id,
            step: OperationStep::Checking,
            leader,
            system_id,
            request,
            checks: BTreeMap::new(),
            replication: ReplicationSurvey::default(),
            checkpoint: None,
            bundle: None,
            progress: BTreeMap::new(),
            is_rolled_back: false,
            earlier: Vec::new(),
            abandoned: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// The upgrade that is not decided.
    pub fn pending(view: &ClusterView) -> Option<Self> {
        Self::parse(view.operation_value(Self::KIND.name())?).filter(|it| !it.is_decided())
    }

    /// The last upgrade that was decided.
    pub fn last(view: &ClusterView) -> Option<Self> {
        Self::parse(view.operation_value(Self::KIND.decided_field())?).filter(Self::is_decided)
    }

    /// Reads a record; `None` if it is damaged.
    pub fn parse(value: &Value) -> Option<Self> {
        let is_whole =
            |it: &Self| is_plain_word(&it.id) && (!it.is_decided() || it.bundle.is_some());
        Self::deserialize(value).ok().filter(is_whole)
    }

    pub fn is_decided(&self) -> bool {
        self.step.is_decided()
    }

    /// The old major version; 0 until the leader has checked.
    pub fn from(&self) -> u32 {
        self.checks.get(&self.leader).map_or(0, |check| check.from)
    }

    /// The cluster's major version after the decision.
    pub fn major(&self) -> u32 {
        if self.is_rolled_back { self.from() } else { self.request.to }
    }

    /// The system identifiers after the decision: that of the cluster's data, and that of the data which must not run.
    pub fn system_ids(&self) -> (&str, &str) {
        let new = self.bundle.as_ref().map_or("", |bundle| &bundle.system_id);
        if self.is_rolled_back { (&self.system_id, new) } else { (new, &self.system_id) }
    }

    /// Returns the data on both sides of the earlier upgrades and of this one, the oldest first.
    pub fn generations(&self) -> Vec<Generation> {
        let new = self.bundle.iter().map(|bundle| (&bundle.system_id, self.request.to));
        let own = [(&self.system_id, self.from())].into_iter().chain(new).map(|(id, major)| {
            Generation { upgrade: self.id.clone(), system_id: id.clone(), major }
        });
        self.earlier.iter().cloned().chain(own).collect()
    }

    /// True if the cluster has had data with this system identifier, and has others after the decision.
    pub fn has_replaced(&self, system_id: &str) -> bool {
        let (current, outdated) = self.system_ids();
        system_id != current
            && (system_id == outdated || self.earlier.iter().any(|it| it.system_id == system_id))
    }

    /// False if the last restore came later. Then that says which data are the cluster's.
    pub fn is_in_force(&self, last: Option<&Restore>) -> bool {
        last.is_none_or(|restore| restore.id < self.id)
    }

    /// True if this member has come at least so far.
    pub fn has_reached(&self, member: &MemberName, progress: MemberProgress) -> bool {
        self.progress.get(member) >= Some(&progress)
    }

    /// The members for which the decision waits.
    pub fn unready_members(&self) -> impl Iterator<Item = &MemberName> {
        self.checks.keys().filter(|member| {
            if self.request.held_back.as_ref() == Some(member) {
                !self.has_reached(member, MemberProgress::CaughtUp)
            } else {
                !self.has_reached(member, MemberProgress::Upgraded)
            }
        })
    }

    /// The upgraded standbys that do not stream from the new primary yet.
    pub fn unattached_members(&self) -> impl Iterator<Item = &MemberName> {
        let waiting = self.progress.iter().filter(|(_, it)| **it == MemberProgress::Upgraded);
        waiting.map(|(member, _)| member).filter(|member| **member != self.leader)
    }

    /// Describes the present step for an operator, as a clause without a full stop.
    pub fn describe_step(&self) -> String {
        let list = |names: &mut dyn Iterator<Item = &MemberName>| {
            names.map(MemberName::as_str).collect::<Vec<_>>().join(", ")
        };
        let leader = &self.leader;
        match self.step {
            OperationStep::Checking => "the members check and rehearse".into(),
            OperationStep::Running if self.checkpoint.is_none() => {
                format!("{leader} prepares, and stops PostgreSQL")
            }
            OperationStep::Running if self.bundle.is_none() => format!("{leader} runs pg_upgrade"),
            OperationStep::Running => match list(&mut self.unready_members()) {
                names if names.is_empty() => format!("{leader} decides"),
                names => format!("waiting for the new data directory of {names}"),
            },
            OperationStep::Failed => format!("failed, and undone: {}", self.notes.join("; ")),
            OperationStep::Starting => format!("{leader} starts PostgreSQL {}", self.major()),
            OperationStep::Connecting => "the standbys connect to the new primary".into(),
            OperationStep::Analyzing => {
                "the cluster serves; the leader collects statistics and runs any backup hook".into()
            }
            OperationStep::Done if self.is_rolled_back => {
                "rolled back; --finish removes the discarded data".into()
            }
            OperationStep::Done => match &self.request.held_back {
                Some(member) => format!("done; {member} is held back until --finish"),
                None => "done; --finish removes the old data".into(),
            },
            OperationStep::Finished => "finished".into(),
        }
    }

    /// Describes the present step as this view shows it. The record goes on although a start has failed, so it alone
    /// does not show that the cluster serves.
    pub fn describe_progress(&self, view: &ClusterView) -> String {
        let has_primary = view.leader_member().is_some_and(|leader| {
            leader.data.state == Some(State::Running) && leader.data.role == Some(Role::Primary)
        });
        if self.step == OperationStep::Analyzing && !has_primary {
            format!(
                "decided, but no primary runs yet; if that lasts, `hathi ctl doctor` and the log of {} say why",
                self.leader
            )
        } else {
            self.describe_step()
        }
    }

    /// Returns the warnings of the checks as lines, each once, with the members that have given it.
    pub fn warning_lines(&self) -> Vec<String> {
        let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, check) in self.checks.iter().filter(|_| !self.is_rolled_back) {
            for warning in &check.warnings {
                members.entry(warning.as_str()).or_default().push(name.as_str());
            }
        }
        let lines = members.into_iter();
        lines
            .map(|(warning, names)| format!("Warning from {}: {warning}", names.join(", ")))
            .collect()
    }

    /// Returns the line that `list`, `top` and `/ui` show until an upgrade is finished.
    pub fn status_line(view: &ClusterView) -> Option<String> {
        let upgrade = Self::pending(view).or_else(|| Self::last(view))?;
        let line = format!(
            "Upgrade to PostgreSQL {}: {}",
            upgrade.request.to,
            upgrade.describe_progress(view)
        );
        (upgrade.step != OperationStep::Finished).then_some(line)
    }
}

impl OperationRecord for Upgrade {
    const KIND: OperationKind = OperationKind::Upgrade;

    fn of(operation: &Operation) -> Option<&Self> {
        match operation {
            Operation::Upgrade(record) => Some(record),
            Operation::Restore(_) => None,
        }
    }

    fn into_operation(self) -> Operation {
        Operation::Upgrade(self)
    }

    fn replication(&self) -> &ReplicationSurvey {
        &self.replication
    }

    fn replication_mut(&mut self) -> &mut ReplicationSurvey {
        &mut self.replication
    }
}
