//! The restore of the whole cluster to a point in time: its record, and the work of a member. (HA-395)

use crate::operation::replication::ReplicationSurvey;
use crate::operation::{Operation, OperationKind, OperationRecord, OperationStep};
use chrono::{DateTime, Utc};
use hathi_dcs::{ClusterView, Lsn, MemberName, Timeline};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// One restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// Part of the names of the directories with the old data.
    pub id: String,
    pub step: OperationStep,
    /// The member that restores the backup, and leads afterwards.
    pub member: MemberName,
    /// The system identifier of the data that are replaced.
    pub system_id: String,
    /// That of the backup, from the decision on. It differs if an upgrade lies between the two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_id: Option<String>,
    /// Their timeline. `/history` does not tell it once a restore has skipped a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_timeline: Option<Timeline>,
    #[serde(default, skip_serializing_if = "RestorePositions::is_empty")]
    pub positions: RestorePositions,
    #[serde(flatten)]
    pub target: RestoreTarget,
    /// The results of the members' checks.
    #[serde(default, deserialize_with = "crate::serde_help::readable_entries")]
    pub checks: BTreeMap<MemberName, RestoreCheck>,
    /// The slots, subscriptions and protections of the cluster, before and afterwards.
    #[serde(default, skip_serializing_if = "ReplicationSurvey::is_empty")]
    pub replication: ReplicationSurvey,
    /// The timelines that operations have ended, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<AbandonedTimeline>,
    /// Why the backup was not recovered, in the step `failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// Where the WAL of the old data and that of the recovery end. (PG-925)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestorePositions {
    /// The cluster had archived its WAL up to here. `None`: it did not archive, or the operator accepts a gap.
    pub archived: Option<Lsn>,
    /// The last position that a leader had published.
    pub written: Option<Lsn>,
    /// The end of the recovery, from the decision on.
    pub recovered: Option<Lsn>,
    /// The time of the last commit that it has replayed, by the former primary's clock.
    pub last_commit: Option<DateTime<Utc>>,
}

impl RestorePositions {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The request of the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTarget {
    /// The name of a section of `bootstrap`; `None`: the only one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// `None`: the method's own target, or else the end of the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<DateTime<Utc>>,
    /// A value of `recovery_target_timeline`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    /// The name of a backup, for the method's command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
}

impl RestoreTarget {
    /// The time as PostgreSQL and the backup tools read it.
    pub fn time_text(&self) -> Option<String> {
        self.time.map(|time| time.format("%Y-%m-%d %H:%M:%S%.f+00").to_string())
    }
}

/// The result of one member's check. (PG-680)
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreCheck {
    Ready {
        /// The directories that will have the old data.
        old_data: Vec<String>,
        /// The major versions that the cluster has had, and whose programs this member lacks. (HA-728)
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        missing_majors: Vec<u32>,
        /// The method, on the member that restores.
        #[serde(skip_serializing_if = "Option::is_none")]
        method: Option<String>,
    },
    /// The obstacle, and what to do about it.
    Refused(String),
}

/// The timeline on which the cluster was when a restore, an upgrade or a rollback replaced its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedTimeline {
    pub timeline: Timeline,
    pub until: DateTime<Utc>,
    /// The system identifier of the data with this timeline. `None`: an earlier version has written the entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_id: Option<String>,
}

/// True for a text that is safe in a path and in a command line.
pub fn is_plain_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.:".contains(c))
}

impl Restore {
    /// The restore that has not replaced the cluster's data.
    pub fn pending(view: &ClusterView) -> Option<Self> {
        Self::parse(view.operation_value(Self::KIND.name())?).filter(|it| !it.step.is_decided())
    }

    /// The last restore that has replaced the cluster's data.
    pub fn last(view: &ClusterView) -> Option<Self> {
        let value = view.operation_value(Self::KIND.decided_field())?;
        Self::parse(value).filter(|it| it.step.is_decided())
    }

    /// The system identifier of the restored data. An earlier hathi has not recorded it.
    pub fn result_id(&self) -> &str {
        self.restored_id.as_deref().unwrap_or(&self.system_id)
    }

    /// Checks that no member lacks the programs for a backup of this major version. (HA-728)
    ///
    /// # Errors
    /// The line for the operator.
    pub fn check_programs(&self, major: u32) -> Result<(), String> {
        let lacking = self.checks.iter().find(|(_, check)| match check {
            RestoreCheck::Ready { missing_majors, .. } => missing_majors.contains(&major),
            RestoreCheck::Refused(_) => false,
        });
        lacking.map_or(Ok(()), |(name, _)| {
            Err(format!(
                "the restored data would be of PostgreSQL {major}, whose programs are not found on {name}: install them there"
            ))
        })
    }

    /// Reads a record; `None` if it is damaged.
    pub fn parse(value: &Value) -> Option<Self> {
        Self::deserialize(value).ok().filter(|restore| {
            let words = [&restore.target.timeline, &restore.target.backup];
            words.into_iter().flatten().chain([&restore.id]).all(|word| is_plain_word(word))
        })
    }
}

impl OperationRecord for Restore {
    const KIND: OperationKind = OperationKind::Restore;

    fn of(operation: &Operation) -> Option<&Self> {
        match operation {
            Operation::Restore(record) => Some(record),
            Operation::Upgrade(_) => None,
        }
    }

    fn into_operation(self) -> Operation {
        Operation::Restore(self)
    }

    fn replication(&self) -> &ReplicationSurvey {
        &self.replication
    }

    fn replication_mut(&mut self) -> &mut ReplicationSurvey {
        &mut self.replication
    }
}

/// What the disk of a member says about restores. (PG-681)
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMarks {
    /// The restore that this member has begun, and has neither finished nor undone.
    pub begun: Option<String>,
    /// The restore from which the data descend.
    pub origin: Option<String>,
    /// The file with `origin` could not be read.
    pub is_unreadable: bool,
    /// The last commit that the restore `begun` has replayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_commit: Option<DateTime<Utc>>,
}
