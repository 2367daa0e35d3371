//! Tells whether a member has led between two views. The leader lock does not show a leader that came and went, and what
//! that leader wrote would be lost. (INV-8, INV-17)

use hathi_dcs::{ClusterView, Status};

/// What only the owner of the leader lock leaves in the DCS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderTrace {
    /// `/history` has changed: a member was promoted.
    History,
    /// Only `/status` has changed. Every leader writes it all the time, so it proves nothing while the known leader, or
    /// this member, may have been the writer.
    Status,
}

/// Returns the stronger trace that a leader has left between the two views; `None`: no member has led.
pub fn find_leader_trace(before: &ClusterView, now: &ClusterView) -> Option<LeaderTrace> {
    if before.history != now.history {
        return Some(LeaderTrace::History);
    }
    // A reservation comes before the promotion, and may be this member's own.
    let written = |view: &ClusterView| Status { reservation: None, ..view.status.clone() };
    (before.status != now.status && written(before) != written(now)).then_some(LeaderTrace::Status)
}
