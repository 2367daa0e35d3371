//! Synchronous replication: the standbys that a commit waits for, and the members that may be
//! promoted afterwards. (section 12 of docs/spec/ha-loop.md)
//!
//! Two settings must agree at every moment. `/sync` in the DCS names the members that may be
//! promoted, and `synchronous_standby_names` in PostgreSQL names the standbys that a commit waits
//! for. They cannot be changed in one step, so the order of the changes decides whether a confirmed
//! commit can be lost:
//!
//! ```text
//! reconcile         the leader's part of a cycle: observes, makes one change after the other
//! snapshot          both settings and the standbys, as sets of members (member_set)
//! candidates        the standbys that the primary would choose now
//! priority, quorum  the next single change, for every state: pure functions
//! standby_names     the text of synchronous_standby_names
//! proof             what may be written while commits may not wait for the names
//! promotion         /sync, before a standby becomes a primary
//! election_votes    what /sync demands of a candidate
//! witness           members that may not lead help another one to: with their WAL, or with the end of it
//! standby_fence     the standbys detach from a primary that may still run, before another member is promoted
//! unknown_standbys  connections under a member's name that are not the member's
//! withdraw          takes a standby out of all this before it stops or restarts
//! ```

pub(crate) mod candidates;
pub mod election_votes;
mod member_set;
mod priority;
pub mod promotion;
mod proof;
mod quorum;
pub mod reconcile;
mod snapshot;
pub mod standby_fence;
pub mod standby_names;
pub(crate) mod state;
pub mod unknown_standbys;
pub mod withdraw;
pub mod witness;

#[cfg(test)]
mod exhaustive;

use hathi_dcs::{ClusterView, MemberName, Stored, SyncState};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::settings::{HaSettings, SynchronousMode};

/// True if synchronous replication is on for this cluster.
pub fn is_requested(settings: &HaSettings) -> bool {
    match settings.synchronous.mode {
        SynchronousMode::Off => false,
        SynchronousMode::Priority | SynchronousMode::Quorum => settings.standby_cluster.is_none(),
    }
}

/// The `/sync` that binds every election; `None`: the healthiest member may lead.
pub fn active_record<'a>(
    settings: &HaSettings,
    view: &'a ClusterView,
) -> Option<&'a Stored<SyncState>> {
    let binds = is_requested(settings) || is_configured(view);
    view.sync.as_ref().filter(|sync| binds && sync.value.leader.is_some())
}

/// True if `/config` turns synchronous replication on, even if this agent could not apply it. Then
/// `/sync` must not be deleted.
pub fn is_configured(view: &ClusterView) -> bool {
    ClusterSettings::stored(view).is_synchronous_mode_set
}

/// True if an election needs votes. That includes a `/sync` written in quorum mode when the mode
/// has just been changed: not every voter has all commits.
pub fn needs_votes(settings: &HaSettings, record: &SyncState) -> bool {
    match settings.synchronous.mode {
        SynchronousMode::Quorum => true,
        SynchronousMode::Priority | SynchronousMode::Off => record.quorum > 0,
    }
}

/// False if `/config` lets commits return before a standby has them. `/sync` then says nothing about what a failover loses.
/// (HA-461)
pub fn do_commits_wait(view: &ClusterView) -> bool {
    ClusterSettings::stored(view).do_commits_wait
}

/// True if a change of the leader to this member loses no confirmed commit, however far it lags: it has them all, or it
/// streams and gets them before the leader has stopped. (HA-461)
pub fn is_lag_harmless(view: &ClusterView, record: &SyncState, name: &MemberName) -> bool {
    let state = view.member(name).and_then(|member| member.data.replication_state.as_deref());
    do_commits_wait(view)
        && record.voters.iter().any(|voter| is_same_name(voter, name))
        && (record.quorum == 0 || state == Some("streaming"))
}

/// Compares two names without regard to case, as PostgreSQL does.
pub fn is_same_name(one: &MemberName, other: &MemberName) -> bool {
    one.as_str().eq_ignore_ascii_case(other.as_str())
}
