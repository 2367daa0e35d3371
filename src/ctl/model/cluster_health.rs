//! What a cluster lacks, as its records in the DCS tell: for `health` and `wait`.
//!
//! Each function returns sentences for the operator. None of them asks a member: a member whose agent or network is
//! gone loses its record after the `ttl`.

use crate::model::copy_progress;
use crate::model::dynamic_settings::{self, is_standby_cluster, is_synchronous};
use hathi_dcs::{
    ClusterView, Member, MemberName, Role, State, StoreRecord, SynchronousCommits, Unfit,
};
use hathi_ha::survival::Forecast;
use hathi_model::advice::describe_delay;
use hathi_model::operation::OperationKind;
pub use hathi_rest::cluster::vanished_names;
use std::collections::BTreeSet;

/// Returns the leader if its PostgreSQL does its work: it accepts writes, or leads a standby cluster.
///
/// # Errors
/// Why there is none.
pub fn working_leader(view: &ClusterView) -> Result<&Member, String> {
    let Some(name) = view.leader_name() else {
        return Err(match view.initialize.as_deref() {
            None if view.members.is_empty() => {
                "the store has no such cluster: check its name and the namespace".to_owned()
            }
            None | Some("") => "no leader yet: the cluster is not initialized".to_owned(),
            Some(_) => "no member has the leader lock".to_owned(),
        });
    };
    if view.store.as_ref().is_some_and(|store| store.removed.contains(name)) {
        return Err(format!("{name} is removed, and its leader lock has not expired yet"));
    }
    let Some(leader) = view.leader_member() else {
        return Err(format!("{name} has the leader lock, but no record: its agent does not run"));
    };
    match (leader.data.state, leader.data.role) {
        (Some(State::Running), _) if leader.data.fitness().has(Unfit::Sessions) => {
            Err(format!("{name} has the leader lock, but its PostgreSQL lets no new session in"))
        }
        (Some(State::Running), Some(Role::Primary)) => Ok(leader),
        (Some(State::Running), Some(Role::StandbyLeader)) if is_standby_cluster(view) => Ok(leader),
        (Some(State::Running), _) => {
            Err(format!("{name} has the leader lock and is not promoted yet"))
        }
        (state, _) => {
            let state = state.map_or("unknown", State::as_str);
            Err(format!(
                "{name} has the leader lock, but its PostgreSQL does not run (state: {state})"
            ))
        }
    }
}

/// Returns a sentence for each replica that does not stream on the leader's timeline, unless its delay explains that, and
/// for a standby leader that does not stream from its source.
pub fn streaming_problems(view: &ClusterView) -> Vec<String> {
    streaming_problems_by_name(view).into_iter().map(|(_, sentence)| sentence).collect()
}

/// As [`streaming_problems`], with the name of each replica.
pub fn streaming_problems_by_name(view: &ClusterView) -> Vec<(&MemberName, String)> {
    let leader = view.leader_member();
    let timeline = leader.and_then(|leader| leader.data.timeline);
    let replicas = view.members.iter().filter(|member| Some(&member.name) != view.leader_name());
    let problem = |member: &Member| {
        let data = &member.data;
        let name = &member.name;
        // The record of a dead standby says `streaming` until it expires.
        let is_silent = view.is_silent(name);
        if awaited_delay(view, member).is_some() {
            return None;
        }
        if is_silent || !data.is_streaming() {
            let state = data.state.map_or("unknown", State::as_str);
            let state = data.replication_state.as_deref().unwrap_or(state);
            let state = if view.is_gone(name) { "gone" } else { state };
            let progress = data.copy_progress.as_ref().map(copy_progress::describe);
            let upgrade =
                OperationKind::awaited_by(data).filter(|it| *it == OperationKind::Upgrade);
            let progress = progress.or(upgrade.map(|it| format!("waits for {}", it.waits_for())));
            let progress = progress.map(|text| format!(", {text}")).unwrap_or_default();
            return Some(format!("{name} does not stream (state: {state}{progress})"));
        }
        match (data.timeline, timeline) {
            (Some(own), Some(leaders)) if own != leaders => {
                Some(format!("{name} streams on timeline {own}, the leader is on {leaders}"))
            }
            _ => None,
        }
    };
    let of_source = leader.zip(missing_source(view));
    let of_source = of_source.map(|(leader, sentence)| (&leader.name, sentence));
    let of_replicas = replicas.filter_map(|member| Some((&member.name, problem(member)?)));
    of_source.into_iter().chain(of_replicas).collect()
}

/// Returns a sentence if the standby leader should stream from a remote server, and does not.
pub fn missing_source(view: &ClusterView) -> Option<String> {
    let host = dynamic_settings::read(view).standby_cluster.as_ref()?.host.clone()?;
    let Member { name, data } = view.leader_member()?;
    let receives_wal =
        data.is_streaming() || data.awaited_delay.is_some() || data.tag_is_truthy("nostream");
    (!receives_wal)
        .then(|| format!("{name} does not stream from the source of the cluster, {host}"))
}

fn awaited_delay<'a>(view: &ClusterView, member: &'a Member) -> Option<&'a str> {
    let is_explained = !view.is_gone(&member.name) && member.data.waits_for.is_none();
    member.data.awaited_delay.as_deref().filter(|_| is_explained)
}

/// Returns a sentence for each replica that does not stream because of its delay, which is no fault.
pub fn delayed_replicas(view: &ClusterView) -> Vec<String> {
    let replicas = view.members.iter().filter(|member| Some(&member.name) != view.leader_name());
    let sentence = |member: &Member| {
        Some(format!("{} {}", member.name, describe_delay(awaited_delay(view, member)?)))
    };
    replicas.filter_map(sentence).collect()
}

/// Returns a sentence for each member with a parameter that waits for a restart.
pub fn pending_restarts(view: &ClusterView) -> Vec<String> {
    let pending = view.members.iter().filter(|member| member.data.pending_restart);
    let sentence = |member: &Member| {
        let names: Vec<&str> =
            member.data.pending_restart_reason.keys().map(String::as_str).collect();
        let names = if names.is_empty() { "a parameter".to_owned() } else { names.join(", ") };
        format!("{} needs a restart for {names}", member.name)
    };
    pending.map(sentence).collect()
}

/// Returns the synchronous standbys.
///
/// # Errors
/// Fewer than `synchronous_node_count` of them stream, or synchronous replication is off.
pub fn synchronous_standbys(view: &ClusterView) -> Result<Vec<&MemberName>, String> {
    if !is_synchronous(view) {
        return Err("synchronous_mode is off in the dynamic configuration".to_owned());
    }
    let required = dynamic_settings::read(view).synchronous.node_count.max(1);
    let record = view.sync.as_ref().map(|stored| &stored.value);
    let record = record.filter(|record| record.leader.as_ref() == view.leader_name());
    let is_standby = |member: &&Member| {
        Some(&member.name) != view.leader_name()
            && record.is_some_and(|record| record.names(&member.name))
            && member.data.is_streaming()
    };
    let standbys: Vec<&MemberName> =
        view.members.iter().filter(is_standby).map(|member| &member.name).collect();
    if standbys.len() >= required as usize {
        Ok(standbys)
    } else {
        Err(format!("{} of {required} synchronous standbys are there", standbys.len()))
    }
}

/// Returns which synchronous standbys the cluster lacks. A single member is synchronous by default, and lacks none.
pub fn missing_synchronous_standbys(view: &ClusterView) -> Option<String> {
    let settings = dynamic_settings::read(view);
    let is_single = view.members.len() == 1
        && settings.automatic_node_count.is_some()
        && !settings.synchronous.strict;
    synchronous_standbys(view).err().filter(|_| is_synchronous(view) && !is_single)
}

/// Returns why a failover may lose commits although the cluster is synchronous, and what to do.
pub fn explain_asynchronous_commits(view: &ClusterView) -> Option<&'static str> {
    if !is_synchronous(view) {
        return None;
    }
    match view.status.synchronous_commits {
        Some(SynchronousCommits::All) => None,
        Some(SynchronousCommits::Partial) => Some(
            "some commits have not waited for a standby: follow the advice of the problem asynchronous_commit, or \
             let the standbys catch up",
        ),
        Some(SynchronousCommits::Off) => {
            Some("synchronous_commit is local or off on the primary: set it to on")
        }
        None => Some(
            "the leader has not published whether its commits wait for a standby: only this version of hathi does",
        ),
    }
}

/// Returns a sentence for each member that vanished lately. The leader keeps the slots of such members for
/// `member_slots_ttl`, 30 minutes by default. The embedded store knows their names and times, also of a witness.
pub fn vanished_members(view: &ClusterView) -> Vec<String> {
    if let Some(problem) = view.store.as_ref().and_then(StoreRecord::problem) {
        return vec![problem];
    }
    let sentence = |slot| {
        format!("the member with slot {slot} has no record any more: its agent does not run")
    };
    vanished_names(view).into_iter().map(sentence).collect()
}

/// Returns the successors in this forecast that have not compared themselves with the leader.
pub fn uncompared_candidates(view: &ClusterView, forecast: &Forecast) -> Vec<String> {
    let Forecast::Failover { candidates, .. } = forecast else { return Vec::new() };
    // The standbys keep their last result while the leader cannot read its own profile.
    let is_leader_unknown = view.leader_member().is_some_and(|it| it.data.profile.is_none());
    let uncompared =
        view.members.iter().filter(|it| is_leader_unknown || it.data.profile.is_none());
    uncompared.filter(|it| candidates.contains(&it.name)).map(|it| it.name.to_string()).collect()
}

/// Returns the line about the result of [`uncompared_candidates`], unless that is empty.
pub fn describe_uncompared(names: &[String]) -> Option<String> {
    let names = (!names.is_empty()).then(|| names.join(" or "))?;
    Some(format!("it is unknown whether {names} differs from the leader; see `hathi ctl diff`"))
}

/// Returns a sentence for each node that is joining: the embedded store lists it, it has a Pod, or it is `this_node`, and it
/// has neither a record nor a slot yet.
pub fn joining_members(view: &ClusterView, this_node: Option<&MemberName>) -> Vec<String> {
    let servers = view.store.iter().flat_map(|store| &store.servers);
    let servers = servers.filter(|server| !server.is_witness && server.gone_since.is_none());
    let mut names: BTreeSet<MemberName> = servers.map(|it| it.name.as_str().into()).collect();
    names.extend(view.pending_pods.iter().flatten().chain(this_node).cloned());
    let is_joining = |name: &&MemberName| {
        let slot = name.slot_name();
        view.member(name).is_none()
            && !view.is_removed(&slot)
            && !view.status.retain_slots.contains(&slot)
    };
    let sentence = |name| format!("{name} has no record yet: its agent has not started");
    names.iter().filter(is_joining).map(sentence).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::{Value, json};

    /// Builds a healthy cluster of the leader p1 and two replicas, and then sets or removes keys.
    pub fn cluster(changes: &[(&str, Option<Value>)]) -> ClusterView {
        let member = |role: &str| {
            let streaming = (role == "replica").then_some("streaming");
            json!({"state": "running", "role": role, "timeline": 2, "replication_state": streaming})
        };
        let mut keys = serde_json::Map::new();
        keys.insert("initialize".into(), "7277694203142172922".into());
        keys.insert("leader".into(), "p1".into());
        keys.insert("config".into(), json!({"ttl": 30}));
        keys.insert("status".into(), json!({"optime": 5, "retain_slots": ["p1", "p2", "p3"]}));
        keys.insert("members/p1".into(), member("primary"));
        keys.insert("members/p2".into(), member("replica"));
        keys.insert("members/p3".into(), member("replica"));
        for (key, value) in changes {
            match value {
                Some(value) => keys.insert((*key).to_owned(), value.clone()),
                None => keys.shift_remove(*key),
            };
        }
        let mut builder = ViewBuilder::default();
        for (key, value) in &keys {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            builder.put(key, &text, Version(1));
        }
        builder.build()
    }

    /// As [`cluster`], with the addresses and positions that an election needs.
    pub fn complete_cluster(changes: &[(&str, Option<Value>)]) -> ClusterView {
        let mut keys = vec![
            ("members/p1", complete_record("primary")),
            ("members/p2", complete_record("replica")),
            ("members/p3", complete_record("replica")),
        ];
        keys.extend_from_slice(changes);
        cluster(&keys)
    }

    /// Returns the record of a healthy member of [`complete_cluster`].
    pub fn complete_record(role: &str) -> Option<Value> {
        let streaming = (role == "replica").then_some("streaming");
        Some(json!({
            "conn_url": "postgres://h:5432/postgres", "api_url": "http://h:8008/patroni", "state": "running",
            "role": role, "timeline": 2, "xlog_location": 5, "replication_state": streaming, "profile": 7,
        }))
    }

    /// As [`cluster`], in quorum mode and armed for fast failover.
    pub fn armed_cluster(changes: &[(&str, Option<Value>)]) -> ClusterView {
        let member =
            |role: &str| Some(json!({"state": "running", "role": role, "fast_failover": {}}));
        let mut keys = vec![
            ("config", Some(json!({"synchronous_mode": "quorum", "fast_failover": "on"}))),
            ("sync", Some(json!({"leader": "p1", "quorum": 1, "sync_standby": "p2,p3"}))),
            ("members/p1", member("primary")),
            ("members/p2", member("replica")),
            ("members/p3", member("replica")),
        ];
        keys.extend_from_slice(changes);
        cluster(&keys)
    }

    fn leader(changes: &[(&str, Option<Value>)]) -> String {
        match working_leader(&cluster(changes)) {
            Ok(leader) => leader.name.to_string(),
            Err(why) => why,
        }
    }

    #[test]
    fn a_leader_works_or_the_reason_is_told() {
        assert_eq!(leader(&[]), "p1");
        let standby = json!({"state": "running", "role": "standby_leader"});
        let remote = json!({"standby_cluster": {"host": "x"}});
        type Changes<'a> = &'a [(&'a str, Option<Value>)];
        let cases: &[(Changes<'_>, &str)] = &[
            (&[("leader", None)], "no member has the leader lock"),
            (&[("leader", None), ("initialize", Some("".into()))], "not initialized"),
            (&[("leader", Some("gone".into()))], "gone has the leader lock, but no record"),
            (
                &[("members/p1", Some(json!({"state": "crashed", "role": "primary"})))],
                "(state: crashed)",
            ),
            (
                &[("members/p1", Some(json!({"state": "running", "role": "replica"})))],
                "not promoted yet",
            ),
            (&[("members/p1", Some(standby.clone()))], "not promoted yet"),
            (&[("members/p1", Some(standby)), ("config", Some(remote))], "p1"),
        ];
        for (changes, expected) in cases {
            let actual = leader(changes);
            assert!(actual.contains(expected), "{actual} instead of {expected}");
        }
        assert!(working_leader(&ClusterView::default()).unwrap_err().contains("no such cluster"));
    }

    #[test]
    fn a_leader_that_lets_no_session_in_does_not_work() {
        let record = json!({"state": "running", "role": "primary", "unfit": ["sessions"]});
        assert!(leader(&[("members/p1", Some(record))]).ends_with("lets no new session in"));
    }

    #[test]
    fn each_replica_that_lags_behind_is_named() {
        assert!(streaming_problems(&cluster(&[])).is_empty());
        let view = cluster(&[
            ("members/p2", Some(json!({"state": "starting"}))),
            (
                "members/p3",
                Some(json!({"state": "running", "replication_state": "streaming", "timeline": 1})),
            ),
            (
                "members/p4",
                Some(json!({"state": "running", "replication_state": "in archive recovery"})),
            ),
        ]);
        assert_eq!(
            streaming_problems(&view),
            [
                "p2 does not stream (state: starting)",
                "p3 streams on timeline 1, the leader is on 2",
                "p4 does not stream (state: in archive recovery)",
            ]
        );
        let store = json!({"servers": [{"name": "p2", "is_voter": true, "gone_since": 1}]});
        let dead =
            cluster(&[("members/p2", Some(json!({"state": "running"}))), ("store", Some(store))]);
        assert_eq!(streaming_problems(&dead), ["p2 does not stream (state: gone)"]);
        let progress = json!({"copied_bytes": 1, "total_bytes": 4, "remaining_seconds": 30});
        let copy = json!({"state": "creating replica", "copy_progress": progress});
        assert_eq!(
            streaming_problems(&cluster(&[("members/p2", Some(copy))])),
            [
                "p2 does not stream (state: creating replica, 25 % of 4 bytes copied, about 30 s left)"
            ]
        );
        assert!(pending_restarts(&view).is_empty());
        let reason = json!({"max_connections": {"old_value": "1", "new_value": "2"}});
        let pending = json!({"pending_restart": true, "pending_restart_reason": reason});
        let view = cluster(&[("members/p2", Some(pending))]);
        assert_eq!(pending_restarts(&view), ["p2 needs a restart for max_connections"]);
    }

    #[test]
    fn a_single_member_with_the_defaults_lacks_no_synchronous_standby() {
        let defaults = json!({"synchronous_mode": "quorum", "automatic_node_count": 1});
        let mut strict = defaults.clone();
        strict["synchronous_mode_strict"] = true.into();
        for (config, members, is_lacking) in [
            (&defaults, 1, false),
            (&defaults, 2, true),
            (&strict, 1, true),
            (&json!({"synchronous_mode": true}), 1, true),
        ] {
            let mut view = cluster(&[("config", Some(config.clone()))]);
            view.members.truncate(members);
            assert_eq!(
                missing_synchronous_standbys(&view).is_some(),
                is_lacking,
                "{config} {members}"
            );
        }
    }

    #[test]
    fn synchronous_standbys_must_stream_and_be_enough() {
        let sync = |leader: &str, names: &str| {
            Some(json!({"leader": leader, "sync_standby": names, "quorum": 0}))
        };
        let config =
            |count: u32| Some(json!({"synchronous_mode": true, "synchronous_node_count": count}));
        for (changes, expected) in [
            (vec![("sync", sync("p1", "p2"))], Err("synchronous_mode is off")),
            (vec![("config", config(1)), ("sync", sync("p1", "p2"))], Ok(1)),
            (vec![("config", config(2)), ("sync", sync("p1", "p2"))], Err("1 of 2")),
            (vec![("config", config(2)), ("sync", sync("p1", "p2,p3"))], Ok(2)),
            (vec![("config", config(1)), ("sync", sync("p3", "p2"))], Err("0 of 1")),
            (vec![("config", config(1)), ("sync", sync("p1", "gone"))], Err("0 of 1")),
            (vec![("config", config(1))], Err("0 of 1")),
        ] {
            let view = cluster(&changes);
            match (synchronous_standbys(&view), expected) {
                (Ok(names), Ok(count)) => assert_eq!(names.len(), count, "{changes:?}"),
                (Err(actual), Err(expected)) => assert!(actual.starts_with(expected), "{actual}"),
                (actual, expected) => panic!("{changes:?}: {actual:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn a_vanished_member_is_noticed() {
        assert!(vanished_members(&cluster(&[])).is_empty());
        let actual = vanished_members(&cluster(&[("members/p3", None)]));
        assert!(actual.len() == 1 && actual[0].contains("slot p3"), "{actual:?}");
        for (name, expected) in [("P3", &["P3"][..]), ("renamed", &[])] {
            let store = ("store", Some(json!({"servers": [{"name": name}]})));
            assert_eq!(vanished_names(&cluster(&[("members/p3", None), store])), expected);
        }
    }

    #[test]
    fn a_delay_is_named_and_is_no_fault() {
        let mut record = json!({"state": "running", "timeline": 1, "awaited_delay": "1h"});
        let view = cluster(&[("members/p3", Some(record.clone()))]);
        assert!(streaming_problems(&view).is_empty());
        let lines = delayed_replicas(&view);
        assert!(matches!(&lines[..], [it] if it.starts_with("p3 waits") && it.contains(" 1h ")));
        record["waits_for"] = "WAL, which does not arrive".into();
        let view = cluster(&[("members/p3", Some(record))]);
        assert_eq!((streaming_problems(&view).len(), delayed_replicas(&view).len()), (1, 0));
    }

    #[test]
    fn a_standby_leader_must_stream_from_its_source() {
        for (section, state, count) in [
            (json!({"host": "x"}), Some("streaming"), 0),
            (json!({"host": "x"}), None, 1),
            (json!({"host": "x", "restore_command": "c"}), Some("in archive recovery"), 1),
            (json!({"restore_command": "c"}), Some("in archive recovery"), 0),
        ] {
            let record =
                json!({"state": "running", "role": "standby_leader", "replication_state": state});
            let config = json!({"standby_cluster": section});
            let view = cluster(&[("members/p1", Some(record)), ("config", Some(config))]);
            assert_eq!(streaming_problems(&view).len(), count, "{section} {state:?}");
        }
    }
}
