//! The evidence for and against this member's own data.

use crate::rules::divergence::Divergence;
use hathi_dcs::{MemberName, Timeline};
use hathi_model::observation::{DivergedData, WalEnd};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::{LocalEnd, SourceHistory, Upstream};
use serde::{Deserialize, Serialize};

/// The finding that a stopped primary once had more WAL than it has now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalLoss {
    /// The end of the WAL that is left. The finding holds only for data with this end.
    pub end: WalEnd,
    /// The sentence for the operator.
    pub evidence: String,
    /// The standby whose position is the evidence, if it is that.
    pub standby: Option<MemberName>,
}

/// What a member remembers of its own right to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateState {
    /// This member has passed the gate since its lease began, so no other member can have led meanwhile.
    pub is_admitted: bool,
    /// Why the data here keep this member from leading, as of the last cycle.
    pub ineligible: Option<String>,
    /// The cycle before has found such a reason too. Most reasons are reported only then.
    pub was_ineligible: bool,
    /// Kept between cycles, because the member whose answer showed the loss may go away.
    pub lost_wal: Option<WalLoss>,
    /// The end of the WAL of a server whose directory was hidden or moved, until the data here have as much.
    pub hidden_wal: Option<WalEnd>,
    pub diverged: Option<DivergedData>,
    /// The note of an earlier agent process about kept data has been read.
    pub has_read_note: bool,
    /// The newest timeline that this agent has known to have a leader.
    pub cluster_timeline: Option<Timeline>,
}

impl GateState {
    /// Remembers data with WAL that the leader lacks although no later timeline has replaced it. Either the leader has gone
    /// back in time, or this server was promoted without the leader lock. `is_later`: the data here have gone through more
    /// promotions than the leader's, or have a higher timeline.
    pub fn record_divergence(
        &mut self,
        divergence: Divergence,
        local: &LocalEnd,
        source: &Upstream,
        history: &SourceHistory,
        is_later: bool,
    ) {
        let (name, mine, theirs) = (&source.name, local.timeline, history.timeline);
        let has_successor =
            |data: &DivergedData| divergence == Divergence::None && data.leader != *name;
        if self.diverged.as_ref().is_some_and(|data| data.is_kept && !has_successor(data)) {
            return;
        }
        let leader = name.clone();
        self.diverged = if divergence == Divergence::Ahead {
            let position = history.position.unwrap_or_default();
            let why = format!(
                "I have timeline {mine} up to {}, and the leader {name} had it only up to {position}",
                local.lsn
            );
            Some(DivergedData { leader, why, is_kept: true })
        } else {
            let why = format!("I am on timeline {mine}, and the leader {name} was on {theirs}");
            is_later.then_some(DivergedData {
                leader,
                why,
                is_kept: Some(mine) <= self.cluster_timeline,
            })
        };
        if let Some(data) = &self.diverged {
            self.ineligible = Some(data.why.clone());
        }
    }

    /// Keeps the data for this reason, unless they are kept already.
    pub fn keep(&mut self, data: DivergedData) {
        if !self.diverged.as_ref().is_some_and(|data| data.is_kept) {
            self.ineligible = Some(data.why.clone());
            self.diverged = Some(data);
        }
    }

    /// True if the data here have WAL that the leader lacks.
    pub fn is_diverged(&self) -> bool {
        self.diverged.is_some()
    }

    /// Forgets the divergence, because the data were rewound or replaced.
    pub fn forget_divergence(&mut self) {
        self.diverged = None;
    }

    /// Sends the leader through the gate again: the next server may find other files than the last one left.
    pub fn on_server_ended(&mut self) {
        self.is_admitted &= is_mutated(Mutation::AdmissionOutlivesCrash);
    }

    /// Admits the member that has created the cluster.
    pub fn on_bootstrap_ended(&mut self, has_succeeded: bool) {
        self.is_admitted = has_succeeded;
    }
}
