//! What the settings and `/sync` say about synchronous replication.

use crate::rules::sites::{self, StandbyPlace};
use hathi_dcs::{ClusterView, MemberName, Stored, SyncState};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::ha_settings::HaSettings;
use hathi_model::settings::SynchronousMode;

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

/// True if a change of the leader to this member loses no confirmed commit, however far it lags: it has them all, or it
/// streams and gets them before the leader has stopped.
pub fn is_lag_harmless(view: &ClusterView, record: &SyncState, name: &MemberName) -> bool {
    let state = view.member(name).and_then(|member| member.data.replication_state.as_deref());
    view.status.do_commits_wait()
        && record.voters.iter().any(|voter| is_same_name(voter, name))
        && (record.quorum == 0 || state == Some("streaming"))
}

/// Compares two names without regard to case, as PostgreSQL does.
pub fn is_same_name(one: &MemberName, other: &MemberName) -> bool {
    one.as_str().eq_ignore_ascii_case(other.as_str())
}

/// True if `synchronous_cross_site` forbids commits at `primary` to wait for this member. The site of a member without a
/// record is unknown.
pub fn is_excluded_by_site(
    settings: &HaSettings,
    view: &ClusterView,
    primary: Option<&str>,
    name: &MemberName,
) -> bool {
    let member = view.members.iter().find(|member| is_same_name(&member.name, name));
    let site = member.and_then(|member| member.data.site.as_deref());
    sites::place_standby(settings.synchronous.cross_site, primary, site) == StandbyPlace::Excluded
}
