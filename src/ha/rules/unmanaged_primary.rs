//! A primary that runs without its agent.
//!
//! In a pause PostgreSQL outlives its agent, and no guard stops it. The leader lock expires, so the cluster looks like one
//! without a primary. Whatever leads to a promotion then, such as the end of the pause, makes a second primary.

use crate::rules::cascade;
use hathi_dcs::{ClusterView, Member, MemberName, Role, State};
use hathi_model::cluster_settings::ClusterSettings;
use std::fmt;

/// A server that may accept writes, and that no agent would stop. It is displayed as a clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmanagedPrimary {
    /// `None`: the records do not tell which member it is.
    pub name: Option<MemberName>,
}

impl UnmanagedPrimary {
    fn name(&self) -> &str {
        self.name.as_ref().map_or("the last leader", MemberName::as_str)
    }

    /// Returns what the operator should do, as an instruction without a full stop.
    pub fn advice(&self) -> String {
        let name = self.name();
        format!("start the agent of {name}, or stop PostgreSQL there, before you end the pause")
    }

    /// Returns why a command that leads to a promotion is refused.
    pub fn refusal(&self) -> String {
        format!("{self}, so a promotion would make a second primary; {}", self.advice())
    }
}

impl fmt::Display for UnmanagedPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the PostgreSQL of {} seems to run as a primary without its agent", self.name())
    }
}

/// True if a primary of this cluster may outlive its agent.
fn is_unfenced(view: &ClusterView) -> bool {
    let settings = ClusterSettings::stored(view);
    settings.pause && settings.standby_cluster.is_none()
}

/// Returns the members of a paused cluster whose records show them as the primary. A record outlasts its agent by up to a
/// ttl, so a caller that is about to act asks each of them.
pub fn recorded_primaries(view: &ClusterView) -> impl Iterator<Item = &Member> {
    let is_unfenced = is_unfenced(view);
    view.members.iter().filter(move |member| {
        let runs_as_primary =
            member.data.role == Some(Role::Primary) && member.data.state == Some(State::Running);
        is_unfenced && (runs_as_primary || view.leader_name() == Some(&member.name))
    })
}

/// Returns the primary from which standbys stream, if no agent answers for one. The stream from a machine that has died
/// shows until `wal_receiver_timeout`, and cannot be told from that of one that runs.
pub fn find(view: &ClusterView) -> Option<UnmanagedPrimary> {
    if !is_unfenced(view) || recorded_primaries(view).any(|member| !view.is_gone(&member.name)) {
        return None;
    }
    let streams_from_primary = |Member { name, data }: &Member| {
        data.is_streaming()
            && !view.is_gone(name)
            && cascade::upstream(view, name, data.replicatefrom().as_ref()).is_none()
    };
    view.members
        .iter()
        .any(streams_from_primary)
        .then(|| UnmanagedPrimary { name: find_name(view) })
}

/// Returns the last leader that the records know, or else the only member without an agent.
fn find_name(view: &ClusterView) -> Option<MemberName> {
    let lacks_agent = |name: &MemberName| view.member(name).is_none() || view.is_gone(name);
    let of_sync = view.sync.as_ref().and_then(|sync| sync.value.leader.as_ref());
    let of_history = view.history.entries.last().and_then(|row| row.new_leader.as_ref());
    let mut leaders = [view.leader_name(), of_sync, of_history].into_iter().flatten();
    if let Some(name) = leaders.find(|name| lacks_agent(name)) {
        return Some(name.clone());
    }
    let has_agent = |slot: &&String| {
        view.members.iter().any(|it| it.name.slot_name() == **slot && !lacks_agent(&it.name))
    };
    let mut slots = view.status.retain_slots.iter().filter(|slot| !has_agent(slot));
    slots.next().filter(|_| slots.next().is_none()).map(|slot| slot.as_str().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn a_stream_shows_a_primary_that_has_no_agent() {
        let primary = ("members/a", r#"{"state":"running","role":"primary"}"#);
        let gone = ("store", r#"{"servers":[{"name":"a","gone_since":1}]}"#);
        let idle = ("members/b", r#"{"state":"running","role":"replica"}"#);
        let cascades = r#"{"replication_state":"streaming","tags":{"replicatefrom":"b"}}"#;
        type Records<'a> = &'a [(&'a str, &'a str)];
        let cases: &[(Records<'_>, Option<&str>)] = &[
            (&[], Some("the last leader")),
            (&[("leader", "a")], Some("a")),
            (&[("sync", r#"{"leader":"a"}"#)], Some("a")),
            (&[("history", r#"[[1,5,"x","2027-01-01T00:00:00+00:00","a"]]"#)], Some("a")),
            (&[("status", r#"{"retain_slots":["a","b"]}"#)], Some("a")),
            (&[("status", r#"{"retain_slots":["a","b","c"]}"#)], Some("the last leader")),
            (&[("leader", "a"), primary, gone], Some("a")),
            (&[("leader", "a"), primary], None),
            (&[primary], None),
            (&[idle], None),
            (&[idle, ("members/c", cascades)], None),
            (&[("config", "{}")], None),
            (&[("config", r#"{"pause":true,"standby_cluster":{"host":"x"}}"#)], None),
        ];
        for (changes, expected) in cases {
            let mut records = std::collections::BTreeMap::from([
                ("config", r#"{"pause":true}"#),
                ("members/b", r#"{"state":"running","replication_state":"streaming"}"#),
            ]);
            records.extend(changes.iter().copied());
            let mut view = ViewBuilder::default();
            for (key, value) in records {
                view.put(key, value, Version(1));
            }
            let found = find(&view.build());
            assert_eq!(found.as_ref().map(UnmanagedPrimary::name), *expected, "{changes:?}");
        }
    }
}
