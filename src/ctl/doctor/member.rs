//! The members' agents: whether their REST APIs answer, their HA loops work, and they reach the DCS.

use super::dcs::is_slow;
use super::finding::{Check, Finding};
use crate::model::dynamic_settings;
use crate::reports::cluster_report::MemberReport;
use crate::reports::member_status::NO_DIAGNOSTICS;
use hathi_dcs::ClusterView;
use hathi_model::problem::ProblemKind;
use hathi_rest::status::CheckAge;
use std::time::Duration;

/// Time for which a check of an agent may be without a result.
const LATE_CHECK_SECONDS: u64 = 60;

/// Judges the agents.
pub fn check_agents(view: &ClusterView, members: &[MemberReport]) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        members.iter().flat_map(|member| check_member(view, member)).collect();
    if findings.is_empty() && !members.is_empty() {
        let what = format!("the REST APIs of all {} members answer", members.len());
        findings.push(Finding::good(Check::Member, "members", what));
    }
    findings.extend(members.iter().filter_map(describe_checks));
    findings
}

/// Tells when each check of an agent had its last result. One that hangs would otherwise seem to have found nothing.
fn describe_checks(member: &MemberReport) -> Option<Finding> {
    let checks = &member.diagnostics()?.checks;
    let list = |seconds: fn(&CheckAge) -> Option<u64>| {
        let items =
            checks.iter().filter_map(|(check, age)| Some(format!("{check} {} s", seconds(age)?)));
        items.reduce(|a, b| a + ", " + &b)
    };
    if let Some(late) = list(|age| Some(age.pending_seconds).filter(|it| *it >= LATE_CHECK_SECONDS))
    {
        let what = format!("these checks have had no result for long: {late}");
        let advice = "see whether its disks, its PostgreSQL and the leader answer";
        return Some(Finding::warning(Check::Member, &member.name, what, advice));
    }
    let what = format!("time since each check: {}", list(|age| age.age_seconds)?);
    Some(Finding::good(Check::Member, &member.name, what))
}

fn check_member(view: &ClusterView, member: &MemberReport) -> Vec<Finding> {
    let name = &member.name;
    let status = match &member.status {
        Ok(status) => status,
        Err(why) => {
            let advice = "start its agent, or make its REST API reachable: balancers and other members need it, too";
            let what = format!("its REST API does not answer: {why}");
            return vec![Finding::error(Check::Member, name, what, advice)];
        }
    };
    // The problems of the whole cluster are left to the checks `replication` and `backup`, which name each once.
    let problems =
        status.problems.iter().filter(|problem| !ProblemKind::is_of_cluster(&problem.kind));
    let mut findings: Vec<Finding> = problems
        .map(|problem| Finding::error(Check::Member, name, &problem.what, &problem.advice))
        .collect();
    let unknown = &status.unknown_slots;
    if !unknown.is_empty() {
        let what =
            format!("slots that belong to no member and are not declared: {}", unknown.join(", "));
        let advice = "a failover loses them, unless the leader is about to enter them into slots; name them there, or in ignore_slots if another tool manages them";
        findings.push(Finding::warning(Check::Slot, name, what, advice));
    }
    if member.is_alive == Some(false) {
        let advice = "its log shows what the loop waits for; restart the agent if nothing changes";
        findings.push(Finding::error(
            Check::Member,
            name,
            "its HA loop does not make progress",
            advice,
        ));
    }
    if member.is_alive.is_none() {
        let what = "its HA loop is not checked: GET /liveness has no answer";
        findings.push(Finding::skipped(Check::Member, name, what));
    }
    // This line is also that of `fencing` and of `backup`, which read the same diagnostics.
    if member.lacks_diagnostics() {
        let what = format!(
            "its lease, checks, archive and requests to the store are not checked: {NO_DIAGNOSTICS}"
        );
        findings.push(Finding::skipped(Check::Member, name, what));
    }
    // Both times come from the member's wall clock, which may have jumped. A member that still knows the leader has read
    // the DCS within the ttl.
    let silent =
        member.clock.as_ref().zip(status.dcs_last_seen.filter(|_| status.cluster_unlocked));
    let silent = silent.map(|(clock, seen)| clock.member.timestamp().saturating_sub(seen));
    if let Some(seconds) =
        silent.filter(|seconds| *seconds > i64::from(dynamic_settings::timing(view).ttl))
    {
        let what = format!("it has not reached the store for {seconds} s");
        let advice = "check the network between this member and the store: without it the member cannot lead";
        findings.push(Finding::error(Check::Member, name, what, advice));
    }
    let micros = member.diagnostics().and_then(|it| it.mean_store_request_micros);
    if let Some(mean) = micros.map(Duration::from_micros)
        && is_slow(mean, view)
    {
        let what = format!(
            "its requests to the store took {:.0} ms on average since its agent started",
            mean.as_secs_f64() * 1000.0
        );
        let advice = "look at the network between them, or raise retry_timeout and ttl";
        findings.push(Finding::warning(Check::Member, name, what, advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use crate::reports::clock_reading::ClockReading;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::json;

    #[test]
    fn a_page_without_an_answer_is_a_skipped_check() {
        let good = answered("p1", json!({}));
        let member = MemberReport { is_alive: None, runs_hathi: true, ..good };
        let expected = [
            (Severity::Skipped, "/liveness"),
            (Severity::Skipped, "archive and requests to the store are not checked: its version"),
        ];
        assert_findings(&check_agents(&cluster(&[]), &[member]), &expected);
    }

    #[test]
    fn a_check_that_hangs_is_a_warning() {
        for (pending, expected) in
            [(2, (Severity::Good, "disk 75 s")), (70, (Severity::Warning, "disk 70 s"))]
        {
            let checks = json!({"disk": {"age_seconds": 75, "pending_seconds": pending}});
            let member = answered("p1", json!({"diagnostics": {"checks": checks}}));
            assert_findings(&Vec::from_iter(describe_checks(&member)), &[expected]);
        }
    }

    #[test]
    fn an_agent_that_does_not_work_is_an_error() {
        let view = cluster(&[]);
        let now = ClockReading::ahead_by(0).member.timestamp();
        let good = answered("p1", json!({"dcs_last_seen": now - 30, "cluster_unlocked": true}));
        let slow = answered("p1", json!({"diagnostics": {"mean_store_request_micros": 1_500_000}}));
        for (member, expected) in [
            (good.clone(), (Severity::Good, "all 1 members")),
            (slow, (Severity::Warning, "1500 ms on average")),
            (
                answered(
                    "p1",
                    json!({"problems": [{"kind": "new", "what": "no space", "advice": "free some"}]}),
                ),
                (Severity::Error, "no space"),
            ),
            (
                MemberReport { status: Err("refused".into()), ..good.clone() },
                (Severity::Error, "refused"),
            ),
            (
                answered("p1", json!({"unknown_slots": ["plain"]})),
                (Severity::Warning, "not declared: plain;"),
            ),
            (
                MemberReport { is_alive: Some(false), ..good },
                (Severity::Error, "does not make progress"),
            ),
            (answered("p1", json!({"dcs_last_seen": now - 18_000})), (Severity::Good, "all 1")),
            (
                answered("p1", json!({"dcs_last_seen": now - 31, "cluster_unlocked": true})),
                (Severity::Error, "for 31 s"),
            ),
        ] {
            assert_findings(&check_agents(&view, &[member]), &[expected]);
        }
    }
}
