//! The members' agents: whether their REST APIs answer, their HA loops work, and they reach the DCS.

use super::clock::ClockReading;
use super::dcs::is_slow;
use super::finding::{Check, Finding};
use crate::connection::Context;
use crate::model::dynamic_settings;
pub use crate::reports::member_metrics::Metrics;
use futures::future::join3;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_model::problem::ProblemKind;
use hathi_rest::status::StatusDocument;
use http::{Method, StatusCode};
use std::time::Duration;

/// Time for which a check of an agent may be without a result.
const LATE_CHECK_SECONDS: f64 = 60.0;

/// What one member answered.
#[derive(Clone, Debug)]
pub struct MemberFacts {
    pub name: MemberName,
    /// The document of `GET /patroni`, or why there is none.
    pub status: Result<StatusDocument, String>,
    pub clock: Option<ClockReading>,
    /// The answer of `GET /liveness`: the HA loop makes progress. `None`: no answer.
    pub is_alive: Option<bool>,
    /// The page of `GET /metrics`, or why there is none.
    pub metrics: Result<Metrics, String>,
}

/// Asks one member.
pub async fn fetch_facts(context: &Context<'_>, member: &Member) -> MemberFacts {
    let get = |path| context.members.send(member, Method::GET, path, None);
    let status = async {
        let sent = chrono::Utc::now();
        let answer = get("patroni").await;
        (answer, sent, chrono::Utc::now())
    };
    let ((status, sent, received), liveness, metrics) =
        join3(status, get("liveness"), Metrics::read(context, member)).await;
    let clock =
        status.as_ref().ok().and_then(|answer| ClockReading::of(&answer.headers, sent, received));
    let document = status.map_err(|error| error.why).and_then(|answer| {
        let document = serde_json::from_slice(&answer.body).ok();
        document.ok_or_else(|| format!("GET /patroni: {}, and no status document", answer.status))
    });
    MemberFacts {
        name: member.name.clone(),
        status: document,
        clock,
        is_alive: liveness.ok().map(|answer| answer.status == StatusCode::OK),
        metrics,
    }
}

/// Judges the agents.
pub fn check_agents(view: &ClusterView, members: &[MemberFacts]) -> Vec<Finding> {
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
fn describe_checks(member: &MemberFacts) -> Option<Finding> {
    let metrics = member.metrics.as_ref().ok()?;
    let list = |metric, least: f64| {
        let samples = metrics.samples(metric).filter(|(_, seconds)| *seconds >= least);
        samples.map(|(check, seconds)| format!("{check} {seconds} s")).reduce(|a, b| a + ", " + &b)
    };
    if let Some(late) = list("hathi_check_pending_seconds", LATE_CHECK_SECONDS) {
        let what = format!("these checks have had no result for long: {late}");
        let advice = "see whether its disks, its PostgreSQL and the leader answer";
        return Some(Finding::warning(Check::Member, &member.name, what, advice));
    }
    let what = format!("time since each check: {}", list("hathi_check_age_seconds", 0.0)?);
    Some(Finding::good(Check::Member, &member.name, what))
}

fn check_member(view: &ClusterView, member: &MemberFacts) -> Vec<Finding> {
    let name = &member.name;
    let status = match &member.status {
        Ok(status) => status,
        Err(why) => {
            let advice = "start its agent, or make its REST API reachable: balancers and other members need it, too";
            let what = format!("its REST API does not answer: {why}");
            return vec![Finding::error(Check::Member, name, what, advice)];
        }
    };
    // `replication` and `backup` report those of the cluster.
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
    // This line is also that of `fencing`, which reads the same page.
    if let Err(why) = &member.metrics {
        let what = format!("its lease and its requests to the DCS are not checked: {why}");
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
        let what = format!("it has not reached the DCS for {seconds} s");
        let advice =
            "check the network between this member and the DCS: without it the member cannot lead";
        findings.push(Finding::error(Check::Member, name, what, advice));
    }
    if let Some(mean) = member.metrics.as_ref().ok().and_then(mean_request)
        && is_slow(mean, view)
    {
        let what = format!(
            "its requests to the DCS took {:.0} ms on average since its agent started",
            mean.as_secs_f64() * 1000.0
        );
        let advice = "look at the network between them, or raise retry_timeout and ttl";
        findings.push(Finding::warning(Check::Member, name, what, advice));
    }
    findings
}

/// Returns the mean duration of a member's requests to the DCS. Only members of ours measure it.
fn mean_request(metrics: &Metrics) -> Option<Duration> {
    let count = metrics.sum("hathi_dcs_request_seconds_count").filter(|count| *count > 0.0)?;
    Duration::try_from_secs_f64(metrics.sum("hathi_dcs_request_seconds_sum")? / count).ok()
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};

    /// Makes a member that answered this document, on a clock that is right.
    pub fn answered(name: &str, status: Value) -> MemberFacts {
        let clock = Some(ClockReading::ahead_by(0));
        let (name, metrics) = (name.into(), Ok(Metrics::default()));
        MemberFacts {
            name,
            status: Ok(serde_json::from_value(status).unwrap()),
            clock,
            is_alive: Some(true),
            metrics,
        }
    }

    #[test]
    fn a_page_without_an_answer_is_a_skipped_check() {
        let good = answered("p1", json!({}));
        let member = MemberFacts { is_alive: None, metrics: Err("refused".into()), ..good };
        let expected = [(Severity::Skipped, "/liveness"), (Severity::Skipped, "checked: refused")];
        assert_findings(&check_agents(&cluster(&[]), &[member]), &expected);
    }

    #[test]
    fn a_check_that_hangs_is_a_warning() {
        for (pending, expected) in
            [(2, (Severity::Good, "disk 75 s")), (70, (Severity::Warning, "disk 70 s"))]
        {
            let labels = r#"{name="p1",check="disk"}"#;
            let page = format!(
                "hathi_check_age_seconds{labels} 75\nhathi_check_pending_seconds{labels} {pending}"
            );
            let member = MemberFacts { metrics: Ok(Metrics(page)), ..answered("p1", json!({})) };
            assert_findings(&Vec::from_iter(describe_checks(&member)), &[expected]);
        }
    }

    #[test]
    fn an_agent_that_does_not_work_is_an_error() {
        let view = cluster(&[]);
        let now = ClockReading::ahead_by(0).member.timestamp();
        let good = answered("p1", json!({"dcs_last_seen": now - 30, "cluster_unlocked": true}));
        let page = "# TYPE x summary\nhathi_dcs_request_seconds_sum{a=\"b c\"} 3\n\
                    hathi_dcs_request_seconds_sum{a=\"d\"} 1.5\nhathi_dcs_request_seconds_count{a=\"d\"} 3\n";
        let slow = MemberFacts { metrics: Ok(Metrics(page.to_owned())), ..good.clone() };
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
                MemberFacts { status: Err("refused".into()), ..good.clone() },
                (Severity::Error, "refused"),
            ),
            (
                answered("p1", json!({"unknown_slots": ["plain"]})),
                (Severity::Warning, "not declared: plain;"),
            ),
            (
                MemberFacts { is_alive: Some(false), ..good },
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
