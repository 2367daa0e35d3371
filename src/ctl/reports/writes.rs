//! Whether clients can write, which is the first thing that an operator asks.

use super::cluster_report::ClusterReport;
use crate::model::dynamic_settings::is_standby_cluster;
use hathi_config::{ServerRole, boolean};
use hathi_dcs::{ClusterView, MemberName};
use hathi_ha::find_unmanaged_primary;
use hathi_model::problem::ProblemKind::{
    self, CommitWait, Connections, FloatingAddress, ReadOnly, Sessions, Unresponsive,
};
use std::fmt;

/// The problems of a leader with which some or all of its clients cannot write.
const OBSTACLES: [ProblemKind; 6] =
    [CommitWait, Connections, FloatingAddress, ReadOnly, Sessions, Unresponsive];
/// The state of a server that has not answered its agent at once. If it hangs, it soon has a problem too.
pub const TOO_BUSY: &str = "unknown";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Writes {
    /// The leader itself has said that it is a running primary.
    Work(MemberName),
    /// The same in a standby cluster, which is not meant to take any.
    Replayed(MemberName),
    /// The same of a primary that is meant to be read-only.
    ReadOnly(MemberName),
    /// The leader does not answer or has an obstacle, or a primary may run without its agent.
    InDoubt(Option<MemberName>),
    Stopped,
}

impl Writes {
    /// `are_stopped`: the records or a problem show that there is no leader, or that it takes no writes.
    pub fn of(report: &ClusterReport<'_>, are_stopped: bool) -> Self {
        if let Some(primary) = find_unmanaged_primary(report.view) {
            return Self::InDoubt(primary.name);
        }
        let Some(name) = report.view.leader_name().filter(|_| !are_stopped).cloned() else {
            return Self::Stopped;
        };
        let is_seen = report.members.iter().filter(|it| it.name == name).any(|leader| {
            leader
                .status
                .as_ref()
                .is_ok_and(|status| status.is_leading() || status.state == TOO_BUSY)
                && OBSTACLES.iter().all(|kind| leader.problem(*kind).is_none())
        });
        match (is_seen, is_standby_cluster(report.view)) {
            (true, false) if is_read_only(report.view) => Self::ReadOnly(name),
            (true, false) => Self::Work(name),
            (true, true) => Self::Replayed(name),
            (false, false) => Self::InDoubt(Some(name)),
            (false, true) => Self::Stopped,
        }
    }
}

fn is_read_only(view: &ClusterView) -> bool {
    let section = view.config.as_ref().and_then(|it| it.value.get("postgresql"));
    let value = |key| section?.get(key)?.get("default_transaction_read_only");
    value(ServerRole::Primary.parameters_key()).or(value("parameters")).and_then(boolean)
        == Some(true)
}

impl fmt::Display for Writes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Work(name) => write!(f, "Writes work on {name}"),
            Self::Replayed(name) => {
                write!(f, "{name} leads this standby cluster, which takes no writes")
            }
            Self::ReadOnly(name) => {
                write!(f, "{name} leads, and default_transaction_read_only refuses writes")
            }
            Self::InDoubt(Some(name)) => write!(f, "Writes may not work on {name}"),
            Self::InDoubt(None) => f.write_str("Writes may not work"),
            Self::Stopped => f.write_str("Writes do not work"),
        }
    }
}
