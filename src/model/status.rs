//! The status that the HA loop publishes after each cycle.

use crate::decision::{DecisionEntry, Reason};
use crate::observation::Observation;
use crate::peers::Standing;
use crate::problem::Problem;
use hathi_dcs::{ClusterView, Fitness, Millis, Timeline};
use serde_json::Value;
use std::sync::Arc;

/// The state of this member after a cycle, as REST API and log show it.
#[derive(Clone, Debug, Default)]
pub struct LoopStatus {
    /// The last view of the DCS, and when it was read; `None` since a read failed.
    pub view: Option<(Arc<ClusterView>, Millis)>,
    pub postgres: Observation,
    /// Start of the observation of PostgreSQL; the cycle may have taken long since.
    pub observed_at: Millis,
    /// The end of this member's lease, if it owns the leader lock.
    pub leader_until: Option<Millis>,
    /// The long task that runs, in Patroni's words.
    pub task: Option<&'static str>,
    /// The status line of the cycle, in the words operators know.
    pub line: String,
    /// The rules that led to it, in order.
    pub reasons: Vec<Reason>,
    /// True while a demotion is under way: no client should be sent here for writes.
    pub demoting: bool,
    /// True while the demotion of a switchover runs, also before it has stopped the writes.
    pub is_handing_over: bool,
    /// True while this member has a part in a major upgrade.
    pub is_upgrading: bool,
    /// The latest start of the next cycle.
    pub next_cycle: Millis,
    /// End of the members' failsafe promises, by which this primary goes on without the DCS.
    pub failsafe_until: Option<Millis>,
    /// The entry for the decision log, if [`Publish::keeps_decisions`](crate::ports::Publish::keeps_decisions).
    pub decision: Option<DecisionEntry>,
    /// What this member is fit for, without the reasons of its tags.
    pub fitness: Fitness,
    /// What the members that run Patroni are told of its last election.
    pub standing: Standing,
    /// What keeps this member from leading, other than its tags and its data.
    pub cannot_lead: Option<Problem>,
    /// As the member record shows it.
    pub scheduled_restart: Option<Value>,
    /// The slots that belong to no member and are not declared.
    pub unknown_slots: Vec<String>,
    /// The declared logical slots that are lost, or that this standby lacks.
    pub missing_slots: Option<Problem>,
    /// The timeline of this standby, if the cluster continued on a different timeline with the same
    /// number.
    pub abandoned_timeline: Option<Timeline>,
    /// Why the data here keep this member from leading.
    pub ineligible: Option<String>,
    /// The leader lacks WAL of this member, and is on no later timeline.
    pub is_diverged: bool,
    /// pg_rewind is replacing the WAL that the leader lacks.
    pub is_rewinding: bool,
    /// The stream of this standby does not come from its upstream, and is not shown as one.
    pub hides_stream: bool,
    /// Another agent that uses the name of this member.
    pub namesake: Option<crate::namesake::Namesake>,
    /// What this member has been waiting for too long.
    pub overdue: Option<Problem>,
}

impl LoopStatus {
    /// Returns the status before the first cycle, which is due at `now`.
    pub fn initial(postgres: Observation, now: Millis) -> Self {
        Self { postgres, next_cycle: now, ..Self::default() }
    }
}
