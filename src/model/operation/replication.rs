//! What depends on the cluster's data, and what protects them, before and after an operation.
//!
//! ```text
//!  ctl     adds members to `asked` ─────────────► reads `reports`: for the plan, and until the cluster is as safe as before
//!  agent   reads its server, adds its report, and takes itself out of `asked`
//! ```
//! So `ctl` needs nothing but the DCS, and a member that is not asked does nothing.

use hathi_dcs::{ClusterView, MemberName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most entries in each list of a report. Every cycle reads the record, and each store limits its size.
const MAX_ENTRIES: usize = 100;

/// The reports of the members, by name.
pub type Reports = BTreeMap<MemberName, ReplicationReport>;

/// The part of the record that a restore and an upgrade have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationSurvey {
    /// The members from which a new report is awaited.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub asked: BTreeSet<MemberName>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reports: Reports,
    /// `None`: the operation has not begun.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<Baseline>,
    /// A command has seen the cluster as safe as before. Later faults are not those of the operation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_confirmed: bool,
}

/// The cluster at the moment when the operator confirmed the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Baseline {
    /// The members that had a record, and no tag `nostream`.
    pub members: BTreeSet<MemberName>,
    /// The synchronous standbys.
    pub voters: Vec<MemberName>,
    pub reports: Reports,
}

/// What one member has read from its server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationReport {
    /// Why the server could not be read. The lists are empty then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Without temporary slots, and without those of the members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub slots: Vec<ReportedSlot>,
    /// The clients of physical replication that are no members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub receivers: Vec<WalReceiver>,
    /// Only from a primary: those of all databases.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<Subscription>,
    /// Only from a primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archiving: Option<Archiving>,
    /// A list was cut.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_truncated: bool,
}

/// One replication slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedSlot {
    pub name: String,
    /// `None`: a physical slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin: Option<String>,
    /// PostgreSQL itself copies it to the standbys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_failover: bool,
    /// PostgreSQL has invalidated it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// The name and the address of the client that reads it now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reader: Option<String>,
}

/// A client that streams WAL: a standby, the leader of a standby cluster, or a tool such as `pg_receivewal`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WalReceiver {
    /// Its `application_name`.
    pub name: String,
    /// `None`: a Unix socket.
    pub address: Option<String>,
    pub slot: Option<String>,
}

/// A subscription by which the cluster receives rows from another server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subscription {
    pub name: String,
    pub database: String,
    pub is_enabled: bool,
}

/// What the archiver of a primary has done since the server started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Archiving {
    /// `archive_mode` is off, or there is neither a command nor a library.
    Off,
    /// Its last attempt has failed.
    Failing,
    Working,
    /// The last file that it has archived, if any, is no segment of the present timeline. A value of a later version of
    /// hathi proves nothing either.
    #[serde(other)]
    Unproven,
}

impl ReplicationSurvey {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Asks every member that can answer for a new report.
    pub fn ask(&mut self, view: &ClusterView) {
        let able = view.members.iter().filter(|member| member.data.agent.is_some());
        self.asked = able.map(|member| member.name.clone()).collect();
        self.reports.retain(|name, _| self.asked.contains(name));
    }

    /// Returns the reports that were made after the last question.
    pub fn answers(&self) -> Reports {
        let mut answers = self.reports.clone();
        answers.retain(|name, _| !self.asked.contains(name));
        answers
    }

    /// Notes the cluster as it is before its data are replaced.
    pub fn begin(&mut self, view: &ClusterView) {
        let streams = view.members.iter().filter(|member| !member.data.tag_is_truthy("nostream"));
        let before = Baseline {
            members: streams.map(|member| member.name.clone()).collect(),
            voters: view.sync.as_ref().map(|sync| sync.value.voters.clone()).unwrap_or_default(),
            reports: self.answers(),
        };
        *self = Self { before: Some(before), ..Self::default() };
    }
}

impl ReplicationReport {
    /// Leaves out the slots and the connections of the members, and cuts the lists. `me`: the member that reports.
    pub fn without_members(mut self, me: &MemberName, view: &ClusterView) -> Self {
        let mut of_members: BTreeSet<String> = view.status.retain_slots.iter().cloned().collect();
        of_members.extend(view.members.iter().map(|member| member.name.slot_name()));
        self.slots.retain(|slot| slot.database.is_some() || !of_members.contains(&slot.name));
        // A standby cluster may use the same names, so each member accounts for one connection only.
        for member in view.members.iter().filter(|member| member.name != *me) {
            let slot = Some(member.name.slot_name());
            let has_name = |it: &WalReceiver| it.slot.is_none() && it.name == member.name.as_str();
            let by_slot = self.receivers.iter().position(|it| it.slot == slot);
            if let Some(index) = by_slot.or_else(|| self.receivers.iter().position(has_name)) {
                self.receivers.remove(index);
            }
        }
        let longest = self.slots.len().max(self.receivers.len()).max(self.subscriptions.len());
        self.is_truncated = longest > MAX_ENTRIES;
        self.slots.truncate(MAX_ENTRIES);
        self.receivers.truncate(MAX_ENTRIES);
        self.subscriptions.truncate(MAX_ENTRIES);
        self
    }

    /// True if the server has this slot, and a client could read from it.
    pub fn has_slot(&self, name: &str) -> bool {
        self.slots.iter().any(|slot| slot.name == name && !slot.is_lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    fn view() -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("status", r#"{"optime":1,"retain_slots":["gone"]}"#, Version(1));
        for key in ["members/a", "members/b", "members/c"] {
            builder.put(key, r#"{"agent":{"volume":"v","mount":"m"}}"#, Version(1));
        }
        builder.put("members/d", r#"{"tags":{"nostream":true}}"#, Version(1));
        builder.build()
    }

    /// A standby cluster is named even if its leader has the name of a member.
    #[test]
    fn a_report_has_all_but_the_members() {
        let slot = |name: &str| ReportedSlot { name: name.into(), ..ReportedSlot::default() };
        let receiver = |name: &str, slot: Option<&str>| WalReceiver {
            name: name.into(),
            address: None,
            slot: slot.map(str::to_owned),
        };
        let strangers = vec![receiver("a", None), receiver("b", None), receiver("c", Some("far"))];
        let members = vec![receiver("b", Some("b")), receiver("c", None)];
        let read = ReplicationReport {
            slots: ["b", "far", "gone"].map(slot).into(),
            receivers: [strangers.clone(), members].concat(),
            subscriptions: vec![Subscription::default(); MAX_ENTRIES + 1],
            ..ReplicationReport::default()
        };
        let report = read.without_members(&"a".into(), &view());
        assert_eq!((report.slots, report.receivers), (vec![slot("far")], strangers));
        assert_eq!((report.subscriptions.len(), report.is_truncated), (MAX_ENTRIES, true));
    }

    /// A report from before the question is no answer.
    #[test]
    fn the_baseline_has_only_new_reports() {
        let mut survey = ReplicationSurvey::default();
        survey
            .reports
            .extend(["a", "b", "d"].map(|it| (MemberName::from(it), ReplicationReport::default())));
        survey.ask(&view());
        survey.asked.remove(&MemberName::from("a"));
        survey.begin(&view());
        let before = survey.before.unwrap();
        assert_eq!(before.reports.keys().map(MemberName::as_str).collect::<Vec<_>>(), ["a"]);
        assert_eq!(before.members.len(), 3);
    }
}
