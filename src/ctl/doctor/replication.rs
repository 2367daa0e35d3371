//! Leader, replicas and slots, as the records in the DCS tell.

use super::finding::{Check, Finding};
use crate::console::shell_word;
use crate::model::cluster_health::{
    delayed_replicas, missing_synchronous_standbys, streaming_problems_by_name, vanished_members,
    vanished_names, working_leader,
};
use crate::model::dynamic_settings;
use crate::plan;
use hathi_config::size_text;
use hathi_dcs::{ClusterView, Member, Unfit};
use hathi_ha::{find_unmanaged_primary, recorded_backlog};
use hathi_model::problem::ProblemKind;
use hathi_rest::survival::SurvivalDocument;

/// Bytes of WAL that a slot may lack. More than that fills a disk sooner or later.
const SLOT_LAG: u64 = 1 << 30;
/// Bytes of backlog that a standby may have while it streams. A burst of WAL causes that much for a moment.
const STREAMING_BACKLOG: u64 = 16 << 20;

/// Judges the cluster.
pub fn check_cluster(view: &ClusterView) -> Vec<Finding> {
    let warning =
        |what: String, advice: &str| Finding::warning(Check::Replication, "cluster", what, advice);
    let mut findings = Vec::new();
    match working_leader(view) {
        Err(why) => {
            let advice = "hathi ctl explain shows why no member leads";
            findings.push(Finding::error(Check::Replication, "cluster", why, advice));
        }
        Ok(leader) => {
            for (name, what) in
                streaming_problems_by_name(view).into_iter().filter(|it| !view.is_gone(it.0))
            {
                findings.push(warning(
                    what,
                    &format!("hathi ctl explain {} shows why", shell_word(name)),
                ));
            }
            if dynamic_settings::is_synchronous(view) {
                let advice = "commits are safe on fewer members, or wait: bring standbys back";
                let missing = missing_synchronous_standbys(view);
                findings.extend(missing.map(|what| warning(what, advice)));
                findings.extend(check_node_count(view));
            }
            let delayed = delayed_replicas(view).into_iter();
            findings.extend(delayed.map(|it| Finding::good(Check::Replication, "cluster", it)));
            if findings.is_empty() {
                let what = match view.members.len().saturating_sub(1) {
                    0 => format!("{} leads, without standbys", leader.name),
                    _ => format!("{} leads, and all standbys stream", leader.name),
                };
                findings.push(Finding::good(Check::Replication, "cluster", what));
            }
        }
    }
    let advice = ProblemKind::MemberGone.advice_for(&vanished_names(view)).to_string();
    findings.extend(vanished_members(view).into_iter().map(|what| warning(what, &advice)));
    if dynamic_settings::is_paused(view) {
        let what = "it is paused: no standby takes over if the leader fails".to_owned();
        findings.push(warning(what, &pause_advice(view)));
    }
    findings.extend(view.members.iter().filter_map(check_backlog));
    findings.extend(check_slots(view));
    findings
}

/// Returns what to do about a pause.
pub(super) fn pause_advice(view: &ClusterView) -> String {
    find_unmanaged_primary(view).map_or_else(|| "hathi ctl resume".to_owned(), |it| it.advice())
}

/// Tells the failures that the cluster survives. A cluster without members has its finding already.
pub fn check_survival(view: &ClusterView, do_all_answer: bool) -> Option<Finding> {
    if view.members.is_empty() {
        return None;
    }
    let SurvivalDocument { is_at_risk, summary, advice, .. } = SurvivalDocument::of(view);
    Some(if is_at_risk {
        Finding::warning(Check::Replication, "cluster", summary, advice)
    } else if do_all_answer {
        Finding::good(Check::Replication, "cluster", summary)
    } else {
        let what = "the failures that it survives are unknown while a member does not answer";
        Finding::skipped(Check::Replication, "cluster", what)
    })
}

/// Warns of WAL that a standby has received and not replayed. A delayed standby has the tag `nosync`.
fn check_backlog(member: &Member) -> Option<Finding> {
    let streams = member.data.is_streaming();
    let bytes = recorded_backlog(&member.data)?;
    if member.data.fitness().has(Unfit::Nosync) || (streams && bytes <= STREAMING_BACKLOG) {
        return None;
    }
    let what = format!(
        "has {} of WAL to replay before it can be promoted, or confirm the commits of a new primary",
        size_text(bytes)
    );
    let advice = "look at its disk, and at queries that hold its replay; give a delayed standby the tag nosync";
    Some(Finding::warning(Check::Replication, &member.name, what, advice))
}

/// Warns of a `synchronous_node_count` that is too low for the number of nodes.
fn check_node_count(view: &ClusterView) -> Option<Finding> {
    let current = dynamic_settings::read(view).synchronous.node_count.max(1);
    let count = hathi_ha::node_count::recommended(view).filter(|count| *count > current)?;
    let what =
        format!("synchronous_node_count is {current}, and a cluster of this size needs {count}");
    let advice = format!("hathi ctl edit-config -s synchronous_node_count={count}");
    Some(Finding::warning(Check::Replication, "cluster", what, advice))
}

/// Judges the slots that the leader publishes: those of members and the permanent ones. A lost slot is not among them.
fn check_slots(view: &ClusterView) -> Vec<Finding> {
    // Without slots the leader publishes none, and `--api-url` does not show them.
    if view.status.slots.is_empty() {
        return Vec::new();
    }
    let behind = view
        .status
        .slots
        .iter()
        .map(|(name, at)| (name, view.status.optime.0.saturating_sub(at.0)));
    let late = behind.filter(|(_, bytes)| *bytes > SLOT_LAG);
    let mut findings: Vec<Finding> = late
        .map(|(name, bytes)| {
            let what =
                format!("is {} behind; the leader keeps that WAL on its disk", size_text(bytes));
            let advice = "start its receiver, or drop the slot if nothing needs it";
            Finding::warning(Check::Slot, format!("slot {name}"), what, advice)
        })
        .collect();
    let settings = dynamic_settings::read(view);
    let configured = &settings.slots;
    let is_elsewhere =
        |name: &str| configured.get(name).is_some_and(|slot| slot.cluster_type.is_some());
    let is_failover_slot = |name: &String| {
        view.leader_member().is_some_and(|leader| leader.data.failover_slots.contains(name))
    };
    let is_missing = |name: &String| {
        !view.status.slots.contains_key(name) && !is_failover_slot(name) && !is_elsewhere(name)
    };
    let missing = plan::permanent_slots(view).into_iter().filter(is_missing);
    findings.extend(missing.map(|name| {
        let what = "is a permanent slot, and the leader does not have it";
        let advice =
            "the leader's log shows why; a lost logical slot waits for `hathi ctl accept-loss --slot NAME`";
        Finding::warning(Check::Slot, format!("slot {name}"), what, advice)
    }));
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::{cluster, complete_cluster, complete_record};
    use serde_json::{Value, json};

    #[test]
    fn a_cluster_without_protection_is_told() {
        let good = (Severity::Good, "p1 leads, and all standbys stream");
        let stopped = ("members/p2", Some(json!({"state": "stopped"})));
        let sync = ("config", Some(json!({"synchronous_mode": true})));
        for (changes, expected) in [
            (vec![], vec![good]),
            (vec![("leader", None)], vec![(Severity::Error, "no member has the leader lock")]),
            (vec![stopped], vec![(Severity::Warning, "p2 does not stream")]),
            (vec![sync], vec![(Severity::Warning, "0 of 1 synchronous standbys")]),
            (
                vec![("config", Some(json!({"pause": true})))],
                vec![good, (Severity::Warning, "hathi ctl resume")],
            ),
            (vec![("members/p3", None)], vec![good, (Severity::Warning, "slot p3 has no record")]),
        ] {
            assert_findings(&check_cluster(&cluster(&changes)), &expected);
        }
    }

    /// Five nodes survive two failures only if each commit waits for two standbys.
    #[test]
    fn the_failures_that_are_survived_are_told() {
        let findings = |quorum: u32, is_paused: bool| {
            let config = json!({"synchronous_mode": "quorum", "synchronous_node_count": 4 - quorum, "pause": is_paused});
            let sync = json!({"leader": "p1", "quorum": quorum, "sync_standby": "p2,p3,p4,p5"});
            let view = complete_cluster(&[
                ("config", Some(config)),
                ("sync", Some(sync)),
                ("members/p4", complete_record("replica")),
                ("members/p5", complete_record("replica")),
            ]);
            Vec::from_iter(check_survival(&view, true))
        };
        let in_doubt = Vec::from_iter(check_survival(&complete_cluster(&[]), false));
        assert_findings(&in_doubt, &[(Severity::Skipped, "unknown")]);
        assert_findings(&findings(3, false), &[(Severity::Good, "survives 1 failure (")]);
        assert_findings(&findings(2, false), &[(Severity::Good, "survives 2 failures (")]);
        assert_findings(&findings(2, true), &[(Severity::Warning, "survives no failure")]);
    }

    #[test]
    fn a_backlog_is_told() {
        let findings = |state: &str, megabytes: u64, nosync: bool| {
            let record = json!({
                "replication_state": state, "receive_lsn": 5 + (megabytes << 20), "replay_lsn": 5, "tags": {"nosync": nosync},
            });
            let view = cluster(&[("members/p2", Some(record))]);
            Vec::from_iter(view.members.iter().filter_map(check_backlog))
        };
        assert_findings(&findings("streaming", 60, false), &[(Severity::Warning, "p2: has 60 MB")]);
        assert_findings(&findings("", 12, false), &[(Severity::Warning, "p2: has 12 MB")]);
        assert_findings(&findings("streaming", 12, false), &[]);
        assert_findings(&findings("streaming", 60, true), &[]);
    }

    #[test]
    fn a_node_count_that_is_too_low_is_told() {
        let findings = |count: u32| {
            let config = json!({"synchronous_mode": "quorum", "synchronous_node_count": count});
            let standby = || Some(json!({"state": "running"}));
            let keys =
                [("config", Some(config)), ("members/p4", standby()), ("members/p5", standby())];
            Vec::from_iter(check_node_count(&cluster(&keys)))
        };
        assert_findings(&findings(1), &[(Severity::Warning, "this size needs 2")]);
        assert_findings(&findings(2), &[]);
        assert_findings(&findings(3), &[]);
    }

    #[test]
    fn late_and_missing_slots_are_told() {
        let config = json!({"slots": {
            "audit": {"type": "physical"}, "here": {"type": "physical"},
            "remote": {"type": "physical", "cluster_type": "standby"},
        }});
        let status = |slots: Value| Some(json!({"optime": 3_u64 << 30, "slots": slots}));
        let messages =
            |slots: Value| slots_of(&[("config", Some(config.clone())), ("status", status(slots))]);
        assert_findings(&messages(json!({})), &[]);
        assert_findings(
            &messages(json!({"here": 2_u64 << 30, "p2": 5})),
            &[
                (Severity::Warning, "slot p2: is 3071 MB behind"),
                (Severity::Warning, "slot audit: is a permanent slot"),
            ],
        );
    }

    fn slots_of(changes: &[(&str, Option<Value>)]) -> Vec<Finding> {
        check_slots(&cluster(changes))
    }
}
