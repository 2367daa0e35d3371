//! What a member knows of its cluster without the DCS.

use hathi_dcs::{Lsn, Millis, Version};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::problem::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};

/// Records from the past, as they were when this member noticed them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outdated {
    /// The evidence, for the operator.
    pub why: String,
    /// The evidence is only the word of another member.
    pub is_hearsay: bool,
    pub since: Millis,
    pub optime: Lsn,
    pub sync: Option<Version>,
    /// An operator's request of another version is a new one.
    pub request: Option<Version>,
    /// Why this member last kept out of an election.
    pub refusal: Option<String>,
}

/// The part of the loop state about a DCS that is old or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsState {
    pub note: Option<RecordsNote>,
    pub outdated: Option<Outdated>,
    /// The time at which this member, as the leader, replaced records from a backup, and the evidence against them.
    pub replaced: Option<(Millis, String)>,
    /// This agent has seen that the cluster has data.
    pub has_seen_data: bool,
    /// Why the last cycle created no cluster.
    pub creation_refusal: Option<String>,
}

impl RecordsState {
    /// True while the records of the DCS must not be believed.
    pub fn is_outdated(&self) -> bool {
        self.outdated.is_some()
    }

    /// True if this member has evidence of its own that the records are outdated.
    pub fn has_own_evidence(&self) -> bool {
        self.outdated.as_ref().is_some_and(|outdated| !outdated.is_hearsay)
    }

    /// The problem that keeps the cluster from its work, if there is one.
    pub fn problem(&self) -> Option<Problem> {
        if let Some(why) = &self.creation_refusal {
            return Some(Problem::new(ProblemKind::NoData, why));
        }
        let Outdated { why, refusal, .. } = self.outdated.as_ref()?;
        let refusal = refusal.as_ref().map(|why| format!("; this member does not lead: {why}"));
        let what = format!("{why}{}", refusal.unwrap_or_default());
        Some(Problem::new(ProblemKind::DcsOutdated, &what))
    }

    /// The problem that a leader shows for a while after the repair, because `/config` may still be old.
    pub fn recent_problem(&self) -> Option<Problem> {
        let (_, why) = self.replaced.as_ref()?;
        let what = format!("the leader has replaced old records, except for /config: {why}");
        Some(Problem::with_advice(ProblemKind::DcsOutdated, &what, "check `hathi ctl show-config`"))
    }
}
