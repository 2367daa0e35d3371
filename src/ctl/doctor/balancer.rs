//! What a load balancer sees: the health checks of all members, asked at the same time.

use super::finding::{Check, Finding};
use crate::reports::cluster_report::{MemberReport, primary_path};
use hathi_dcs::{ClusterView, Member};

/// Judges the answers. No answer is a refusal, as for a balancer.
pub fn check_routing(view: &ClusterView, results: &[MemberReport]) -> Vec<Finding> {
    if results.is_empty() {
        return Vec::new();
    }
    let path = primary_path(view);
    let names = |is: fn(&MemberReport) -> bool| {
        let matching =
            results.iter().filter(|checks| is(checks)).map(|checks| checks.name.as_str());
        matching.collect::<Vec<_>>()
    };
    let (primaries, replicas) =
        (names(|checks| checks.is_primary), names(|checks| checks.is_replica));
    let subject = "balancer";
    let mut findings = vec![match primaries.as_slice() {
        [] => {
            let what = format!(
                "no member answers GET /{path} with 200: clients that write find no server"
            );
            let advice = "hathi ctl explain shows why no member leads";
            Finding::error(Check::Balancer, subject, what, advice)
        }
        [primary] => {
            let others = if replicas.is_empty() { "none".to_owned() } else { replicas.join(", ") };
            Finding::good(Check::Balancer, subject, format!("primary {primary}, standbys {others}"))
        }
        several => {
            let what = format!("{} all answer GET /{path} with 200", several.join(", "));
            let owner = view.leader_name().map_or("none", |name| name.as_str());
            let advice = format!(
                "stop PostgreSQL on all but the owner of the leader lock ({owner}), and compare their data before they come back"
            );
            Finding::error(Check::Balancer, subject, what, advice)
        }
    }];
    // Replicas with the tag get no clients on purpose.
    let is_for_clients = |member: &&Member| {
        view.leader_name() != Some(&member.name) && !member.data.tag_is_truthy("noloadbalance")
    };
    if replicas.is_empty() && view.members.iter().any(|member| is_for_clients(&member)) {
        let what = "no member answers GET /replica with 200: clients that only read find no server";
        let advice = "hathi ctl list shows the state of the standbys";
        findings.push(Finding::warning(Check::Balancer, subject, what, advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn there_is_exactly_one_primary() {
        let good = (Severity::Good, "primary p1, standbys p2, p3");
        let no_reader = (Severity::Warning, "clients that only read");
        // For each member: P is a primary, r a replica.
        for (answers, expected) in [
            ("Prr", vec![good]),
            ("P--", vec![(Severity::Good, "standbys none"), no_reader]),
            ("-rr", vec![(Severity::Error, "GET /primary with 200: clients that write")]),
            ("PPr", vec![(Severity::Error, "p1, p2 all answer")]),
            ("", vec![]),
        ] {
            let checks = |(at, kind): (usize, char)| MemberReport {
                is_primary: kind == 'P',
                is_replica: kind == 'r',
                ..MemberReport::silent(hathi_dcs::MemberName::new(format!("p{}", at + 1)), "")
            };
            let results: Vec<_> = answers.chars().enumerate().map(checks).collect();
            assert_findings(&check_routing(&cluster(&[]), &results), &expected);
        }
        let standby = cluster(&[("config", Some(json!({"standby_cluster": {"host": "x"}})))]);
        assert_eq!(primary_path(&standby), "standby-leader");
    }
}
