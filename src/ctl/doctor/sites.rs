//! What the loss of each site would cost now.
//!
//! `ha::survival` gives the result, as it does for `explain --if-lost`.

use super::finding::{Check, Finding};
use crate::model::cluster_health::explain_asynchronous_commits;
use crate::model::dynamic_settings;
use hathi_config::CrossSiteMode;
use hathi_dcs::{ClusterView, Member};
use hathi_ha::survival::{Forecast, is_store_counted, machines, survival};
use hathi_rest::survival::STORE_NOT_COUNTED;
use std::collections::BTreeSet;

/// Judges each site.
pub fn check_sites(view: &ClusterView) -> Vec<Finding> {
    let sites: BTreeSet<&str> = view.members.iter().filter_map(site_of).collect();
    let mode = dynamic_settings::read(view).synchronous.cross_site;
    let unplaced = view.members.iter().filter(|member| site_of(member).is_none());
    let unplaced: Vec<&str> = unplaced.map(|member| member.name.as_str()).collect();
    let mut findings = Vec::new();
    if !unplaced.is_empty() && (!sites.is_empty() || mode != CrossSiteMode::Any) {
        let what = "no site is set, and a primary without one ignores synchronous_cross_site";
        let advice = "set site in the file of each node, and reload";
        findings.push(Finding::warning(Check::Site, unplaced.join(", "), what, advice));
    }
    if view.leader_member().is_some() {
        let losses = survival(view).sites.into_iter();
        findings.extend(losses.map(|(site, forecast)| check_loss(view, &site, &forecast)));
    }
    findings
}

fn site_of(member: &Member) -> Option<&str> {
    member.data.site.as_deref()
}

fn check_loss(view: &ClusterView, site: &str, forecast: &Forecast) -> Finding {
    let subject = format!("site {site}");
    let is_standby_cluster = dynamic_settings::is_standby_cluster(view);
    let mut what = format!("without it: {}", forecast.describe(is_standby_cluster));
    if let Forecast::Outage(cause) = forecast {
        return Finding::warning(Check::Site, subject, what, cause.advice());
    }
    if !is_store_counted(view) {
        what += &format!(" ({STORE_NOT_COUNTED})");
    }
    // Only a member record has a site.
    let machines = machines(view);
    let unplaced = machines.iter().filter(|name| view.member(name).is_none());
    let unplaced: Vec<&str> = unplaced.map(|name| name.as_str()).collect();
    if !unplaced.is_empty() {
        what += &format!(" (taken to be elsewhere: {})", unplaced.join(", "));
    }
    let may_lose_commits = matches!(forecast, Forecast::Failover { may_lose_commits: true, .. });
    if let Some(advice) = explain_asynchronous_commits(view).filter(|_| may_lose_commits) {
        Finding::warning(Check::Site, subject, what, advice)
    } else {
        Finding::good(Check::Site, subject, what)
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity::{Good, Warning};
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};

    /// Judges p1, which leads, p2 and p3 in these sites. The store has a voter on each of `machines`; `dead` is down.
    fn check(sites: [&str; 3], config: Value, sync: Value, machines: &[&str]) -> Vec<Finding> {
        let voters = machines.iter().map(|it| json!({"machine": it, "is_down": *it == "dead"}));
        let voters: Vec<Value> = voters.collect();
        let member = |n: usize| {
            let role = if n == 0 { "primary" } else { "replica" };
            Some(json!({
                "state": "running", "role": role, "timeline": 2, "xlog_location": 5, "site": sites[n],
                "replication_state": (n > 0).then_some("streaming"), "store_voters": voters,
            }))
        };
        let view = cluster(&[
            ("members/p1", member(0)),
            ("members/p2", member(1)),
            ("members/p3", member(2)),
            ("config", Some(config)),
            ("sync", Some(sync)),
            ("status", Some(json!({"optime": 5, "synchronous_commits": "all"}))),
        ]);
        check_sites(&view)
    }

    #[test]
    fn the_cost_of_each_site_is_told() {
        let own = ["p1", "p2", "p3"];
        let voters = |names: &str, quorum: u32| json!({"leader": "p1", "sync_standby": names, "quorum": quorum});
        let (priority, quorum) =
            (json!({"synchronous_mode": true}), json!({"synchronous_mode": "quorum"}));
        assert_findings(
            &check(["a", "b", "c"], quorum.clone(), voters("p2,p3", 1), &own),
            &[(Good, "site a: without it: "), (Good, "site b: without it: "), (Good, "site c")],
        );
        assert_findings(
            &check(["a", "b", "b"], json!({}), json!({}), &own),
            &[(Good, "site a"), (Warning, "site b: without it: writes would stop: the store")],
        );
        let findings = check(["a", "b", "c"], json!({}), json!({}), &["p1", "p2", "dead"]);
        assert_findings(
            &findings,
            &[(Warning, "no majority"), (Warning, "no majority"), (Good, "site c")],
        );
        let findings = check(["a", "b", "c"], json!({"pause": true}), json!({}), &own);
        assert_findings(&findings, &[(Warning, "site a"), (Good, "site b"), (Good, "site c")]);
        let apart = ["p1", "p3", "witness"];
        for (config, sync, expected) in [
            (&priority, voters("p2", 0), (Warning, "site a")),
            (&quorum, voters("p2,p3", 1), (Warning, "site a")),
            (&priority, voters("p3", 0), (Good, "taken to be elsewhere: witness")),
        ] {
            let findings = check(["a", "a", "b"], config.clone(), sync, &apart);
            assert_findings(&findings, &[expected, (Good, "site b")]);
        }
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true, "synchronous_cross_site": "remote_only"});
        assert_findings(
            &check(["a", "a", "b"], strict.clone(), voters("p3", 0), &[]),
            &[(Warning, "commits on p3 would wait in strict mode"), (Warning, "site b")],
        );
        assert_findings(
            &check(["a", "a", "b"], priority, voters("p3", 0), &[]),
            &[(Good, STORE_NOT_COUNTED), (Good, "site b")],
        );
        assert_findings(&check(["", "", ""], json!({}), json!({}), &own), &[]);
        assert_findings(
            &check(["a", "a", ""], json!({}), json!({}), &own),
            &[(Warning, "p3: no site")],
        );
        assert_findings(
            &check(["", "", ""], strict, json!({}), &own),
            &[(Warning, "p1, p2, p3: no site")],
        );
    }
}
