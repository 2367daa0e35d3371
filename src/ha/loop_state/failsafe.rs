//! The part of the loop state that belongs to failsafe mode.

use hathi_dcs::{ClusterView, Failsafe, Millis};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state of `/failsafe` that a member remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailsafeState {
    /// The value in the last view; kept when later reads fail.
    pub last_read: Option<Failsafe>,
    /// Entries that were written since, but not yet seen in a view: they may be in force.
    pub unconfirmed: BTreeMap<String, String>,
    /// Whether the mode was on in the last view.
    was_enabled: Option<bool>,
    /// Last time at which the mode may have been on.
    pub last_enabled_at: Option<Millis>,
    /// Start of this agent's first cycle.
    pub agent_started_at: Option<Millis>,
    /// A leader has told this agent that it needs no promise, so none of an earlier agent binds.
    pub are_old_promises_void: bool,
}

impl FailsafeState {
    /// Notes the start of the first cycle.
    pub fn on_cycle(&mut self, now: Millis) {
        self.agent_started_at.get_or_insert(now);
    }

    /// Notes the map of a new view, and whether the mode is on.
    pub fn on_view(&mut self, view: &ClusterView, is_enabled: bool, now: Millis) {
        // The last view may be old, and the mode may have ended only now. A leader writes members into the map only while
        // the mode is on.
        let was_enabled_between = (self.was_enabled.replace(is_enabled))
            .is_some_and(|was_enabled| was_enabled || self.last_read != view.failsafe);
        if is_enabled || was_enabled_between {
            self.last_enabled_at = Some(now);
        }
        self.last_read.clone_from(&view.failsafe);
    }
}
