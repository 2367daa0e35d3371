//! The restore of the whole cluster to a point in time: its record, and the work of a member.

use crate::operation::replication::ReplicationSurvey;
use crate::operation::{Operation, OperationKind, OperationRecord, OperationStep};
use chrono::{DateTime, NaiveDateTime, Utc};
use hathi_dcs::{CitusGroup, ClusterView, GroupViews, Lsn, MemberName, Timeline};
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
    /// Present if this is one group's part in the restore of a Citus formation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub formation: Option<FormationPart>,
}

/// One group's part in the restore of a Citus formation. Either all groups keep the restored data, or none does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormationPart {
    /// The same in all groups.
    pub id: String,
    pub group: CitusGroup,
    /// All groups but the coordinator.
    pub workers: Vec<CitusGroup>,
    /// This group has recovered its backup, and from now on follows the decision of the coordinator.
    pub is_recovered: bool,
}

impl FormationPart {
    /// Returns the record of this restore in the records of any group.
    pub fn find(&self, view: &ClusterView) -> Option<Restore> {
        let mut records = Restore::pending(view).into_iter().chain(Restore::last(view));
        records.find(|it| it.formation.as_ref().is_some_and(|part| part.id == self.id))
    }

    /// True if this group may keep its recovered data: the coordinator when all workers have recovered theirs, and a
    /// worker when the coordinator has decided. False: it has to ask again.
    ///
    /// # Errors
    /// Why this group has to put its old data back.
    pub fn may_decide(&self, views: &GroupViews) -> Result<bool, String> {
        let is_coordinator = self.group.is_coordinator();
        let mut is_ready = self.is_recovered;
        for group in if is_coordinator { &self.workers[..] } else { &[CitusGroup::COORDINATOR] } {
            let other = views.get(group).and_then(|view| self.find(view));
            let other = other.ok_or_else(|| format!("it was cancelled in group {group}"))?;
            is_ready &= match other.step {
                OperationStep::Failed => {
                    return Err(format!("group {group}: {}", other.failure.unwrap_or_default()));
                }
                OperationStep::Checking if self.is_recovered => {
                    return Err(format!("the command has ended before it began in group {group}"));
                }
                step => {
                    step.is_decided()
                        || is_coordinator && other.formation.is_some_and(|it| it.is_recovered)
                }
            };
        }
        Ok(is_ready)
    }
}

/// A restore point that all groups of a Citus formation share: a whole second, by the coordinator's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestorePoint(pub DateTime<Utc>);

impl RestorePoint {
    const FORMAT: &str = "hathi_%Y%m%dT%H%M%SZ";

    /// Returns its name in the WAL of each group.
    pub fn name(self) -> String {
        self.0.format(Self::FORMAT).to_string()
    }

    /// Returns the name by which the coordinator's WAL says that so many groups have got this point.
    pub fn confirmation(self, groups: usize) -> String {
        format!("{}_in_{groups}", self.name())
    }

    /// Reads either name, the second with its number of groups. `None`: it is not from hathi.
    pub fn parse(name: &str) -> Option<(Self, Option<usize>)> {
        let (time, rest) = NaiveDateTime::parse_and_remainder(name, Self::FORMAT).ok()?;
        let groups =
            if rest.is_empty() { None } else { Some(rest.strip_prefix("_in_")?.parse().ok()?) };
        Some((Self(time.and_utc()), groups))
    }
}

/// Where the WAL of the old data and that of the recovery end.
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
    /// The recovery ends at this point, and `time` only chooses the backup and the timeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<RestorePoint>,
}

impl RestoreTarget {
    /// Returns the parameter that ends the recovery, with its value.
    pub fn parameter(&self) -> Option<(&'static str, String)> {
        let of_point = self.point.map(|it| ("recovery_target_name", it.name()));
        of_point.or(self.time_text().map(|it| ("recovery_target_time", it)))
    }

    /// The time as PostgreSQL and the backup tools read it.
    pub fn time_text(&self) -> Option<String> {
        self.time.map(|time| time.format("%Y-%m-%d %H:%M:%S%.f+00").to_string())
    }
}

/// The result of one member's check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreCheck {
    Ready {
        /// The directories that will have the old data.
        old_data: Vec<String>,
        /// The major versions that the cluster has had, and whose programs this member lacks.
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
    /// The system identifier of the data with this timeline.
    pub system_id: String,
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

    /// The system identifier of the restored data; until the decision, that of the present ones.
    pub fn result_id(&self) -> &str {
        self.restored_id.as_deref().unwrap_or(&self.system_id)
    }

    /// Checks that no member lacks the programs for a backup of this major version.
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

/// What the disk of a member says about restores.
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

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::json;

    fn part(group: u32, state: &str) -> FormationPart {
        let id = if state == "done" { "earlier" } else { "this" }.into();
        FormationPart {
            id,
            group: CitusGroup(group),
            workers: [1, 2].map(CitusGroup).into(),
            is_recovered: state == "recovered",
        }
    }

    #[test]
    fn all_groups_follow_one_decision() {
        for (states, own, expected) in [
            (["recovered", "recovered", "recovered"], 0, Some(true)),
            (["recovered", "recovered", "running"], 0, Some(false)),
            (["running", "recovered", "recovered"], 0, Some(false)),
            (["running", "checking", "checking"], 0, Some(false)),
            (["recovered", "recovered", "checking"], 0, None),
            (["running", "running", "failed"], 0, None),
            (["recovered", "done", "recovered"], 0, None),
            (["recovered", "recovered", "recovered"], 1, Some(false)),
            (["starting", "recovered", "recovered"], 1, Some(true)),
            (["failed", "recovered", "recovered"], 1, None),
            (["done", "recovered", "recovered"], 1, None),
        ] {
            let views = (0..).zip(states).map(|(group, state)| {
                let step = state.replace("recovered", "running");
                let record = json!({"id": "x", "step": step, "member": "a", "system_id": "1", "formation": part(group, state)});
                let mut view = ViewBuilder::default();
                view.put("operation", &json!({"restore": record, "restored": record}).to_string(), Version(1));
                (CitusGroup(group), view.build())
            });
            assert_eq!(
                part(own, states[own as usize]).may_decide(&views.collect()).ok(),
                expected,
                "{own} of {states:?}"
            );
        }
    }
}
