//! Names protect a commit only once PostgreSQL has been seen to wait for them. Until then `/sync` has no voters, so no
//! standby is elected, no detachment counts, and the cluster is not armed.

use crate::context::Cycle;
use crate::sync::snapshot::SyncChange;
use hathi_dcs::{ClusterView, MemberName, SyncState};
use hathi_model::observation::Observation;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The reason of each decision that the missing proof causes.
pub const UNPROVEN: &str = "PostgreSQL's checkpointer has not been seen to read synchronous_standby_names, so commits may not wait";

/// True if the server shows names for which its commits may not wait.
pub fn is_missing(pg: &Observation) -> bool {
    pg.replication.is_unproven && !is_mutated(Mutation::NamesCountAtOnce)
}

/// The record under which only `me` can be elected.
pub fn sole_record(me: &MemberName) -> SyncState {
    SyncState { leader: Some(me.clone()), quorum: 0, voters: Vec::new() }
}

/// True if `/sync` lets no other member be elected.
pub fn stands_alone(view: &ClusterView, me: &MemberName) -> bool {
    view.sync.as_ref().is_some_and(|stored| stored.value == sole_record(me))
}

/// Returns the change that may be made in place of `wanted` while the proof is missing; `None`: it has to be waited for.
/// The names may change meanwhile, because no record relies on them.
pub fn restrict(cycle: &Cycle<'_>, wanted: SyncChange) -> Option<SyncChange> {
    if !stands_alone(&cycle.view, cycle.my_name()) {
        return Some(SyncChange::Record(sole_record(cycle.my_name())));
    }
    match wanted {
        SyncChange::Names(_) | SyncChange::Done => Some(wanted),
        SyncChange::Record(_) | SyncChange::Wait => None,
    }
}
