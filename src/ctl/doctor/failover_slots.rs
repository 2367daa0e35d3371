//! Failover slots (PostgreSQL 17 and later): which of them each candidate has ready.
//!
//! PostgreSQL copies these slots to the standbys by itself. After a failover to a standby that does not have a slot
//! ready, the slot's consumer has lost its place.

use super::finding::{Check, Finding};
use crate::reports::cluster_report::MemberReport;
use hathi_dcs::{ClusterView, Member, State};

/// Compares the slots of the leader with those of each member that may take over, as their records tell.
pub fn check_slots(view: &ClusterView, members: &[MemberReport]) -> Vec<Finding> {
    let Some(leader) = view.leader_member() else { return Vec::new() };
    let slots = leader.data.failover_slots.as_slice();
    let may_lead =
        |member: &&Member| Some(&member.name) != view.leader_name() && !member.data.nofailover();
    let runs_hathi = |member: &Member| {
        // A silent member is judged by its record.
        let mut answered = members.iter().filter(|it| it.status.is_ok());
        let report = answered.find(|it| it.name == member.name);
        report.is_none_or(|it| it.runs_hathi || it.diagnostics().is_some())
    };
    // The record of any other leader does not tell its slots.
    let is_known = runs_hathi(leader) && leader.data.state == Some(State::Running);
    let copies = view.members.iter().filter(|_| is_known);
    let mut findings: Vec<Finding> =
        copies.filter_map(|member| check_leftover_slots(member, slots)).collect();
    if !is_known {
        let what =
            "its failover slots are unknown: it does not run hathi, or its PostgreSQL does not run";
        findings.push(Finding::skipped(Check::Slot, &leader.name, what));
    }
    let candidates = view.members.iter().filter(|_| !slots.is_empty()).filter(may_lead);
    findings
        .extend(candidates.map(|candidate| check_member(candidate, slots, runs_hathi(candidate))));
    findings
}

/// Warns of copies whose slot the leader does not have.
fn check_leftover_slots(member: &Member, slots: &[String]) -> Option<Finding> {
    let copies = member.data.failover_slots.iter();
    let left: Vec<&str> = copies.filter(|slot| !slots.contains(slot)).map(String::as_str).collect();
    let what =
        format!("failover slots that the leader does not have keep WAL here: {}", left.join(", "));
    let advice = "PostgreSQL drops them only while sync_replication_slots is on there";
    (!left.is_empty()).then(|| Finding::warning(Check::Slot, &member.name, what, advice))
}

fn check_member(candidate: &Member, slots: &[String], runs_hathi: bool) -> Finding {
    let name = &candidate.name;
    if !runs_hathi {
        let what = "which failover slots are ready there is unknown: it does not run hathi";
        return Finding::skipped(Check::Slot, name, what);
    }
    let ready = &candidate.data.failover_slots;
    let missing: Vec<&str> =
        slots.iter().filter(|slot| !ready.contains(slot)).map(String::as_str).collect();
    if missing.is_empty() {
        let what = format!("failover slots that are ready: {}", slots.join(", "));
        return Finding::good(Check::Slot, name, what);
    }
    let what = format!("failover slots that are not ready: {}", missing.join(", "));
    let advice = "after a failover to it their consumers lose their place; a standby needs sync_replication_slots and \
                  hot_standby_feedback, and a new slot is ready only after its consumer has confirmed a change; \
                  PostgreSQL's log there has the details";
    Finding::warning(Check::Slot, name, what, advice)
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::{Value, json};

    fn record(slots: Value, tags: Value) -> Option<Value> {
        Some(json!({"state": "running", "failover_slots": slots, "tags": tags}))
    }

    #[test]
    fn the_slots_of_a_leader_of_patroni_are_a_skipped_check() {
        let findings = check_slots(&cluster(&[]), &[answered("p1", json!({}))]);
        assert_findings(&findings, &[(Severity::Skipped, "p1: its failover slots are unknown")]);
    }

    #[test]
    fn each_candidate_is_compared_with_the_leader() {
        let messages = |slots: Value, tags: Value, members: &[MemberReport]| {
            let view = cluster(&[
                ("members/p1", record(json!(["audit", "cdc"]), json!({}))),
                ("members/p2", record(slots, tags)),
                ("members/p3", None),
            ]);
            check_slots(&view, members)
        };
        let patroni = answered("p2", json!({"state": "running"}));
        let ours = [MemberReport { runs_hathi: true, ..patroni.clone() }];
        let silent = [MemberReport { status: Err("refused".into()), ..patroni.clone() }];
        let (none, all) = (json!([]), json!(["cdc", "audit"]));
        for (slots, members, expected) in [
            (&all, &ours, (Severity::Good, "p2: failover slots that are ready: audit, cdc")),
            (
                &json!(["audit"]),
                &ours,
                (Severity::Warning, "p2: failover slots that are not ready: cdc;"),
            ),
            (&none, &silent, (Severity::Warning, "not ready: audit, cdc;")),
            (&none, &[patroni], (Severity::Skipped, "does not run hathi")),
        ] {
            assert_findings(&messages(slots.clone(), json!({}), members), &[expected]);
        }
        assert_findings(&messages(none, json!({"nofailover": true}), &ours), &[]);
        let left = messages(json!(["cdc", "gone"]), json!({"nofailover": true}), &ours);
        assert_findings(&left, &[(Severity::Warning, "keep WAL here: gone;")]);
        assert_findings(&check_slots(&cluster(&[]), &ours), &[]);
    }
}
