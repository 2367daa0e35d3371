//! What the loss of each site would cost now. (CTL-595)
//!
//! The rules of the election give the result. They do not know the site of a witness, or of a server of an external DCS on a
//! machine of its own, so that is checked here.

use super::finding::{Check, Finding};
use crate::model::dynamic_settings;
use hathi_config::{CrossSiteMode, SynchronousMode};
use hathi_dcs::{ClusterView, Member, MemberName, StoreServer};
use hathi_ha::survival::{Forecast, survival};
use hathi_rest::cluster::host_and_port;
use std::collections::BTreeSet;

/// Judges each site. `servers` are those of the DCS, if it tells them, each with whether it takes part now.
pub fn check_sites(view: &ClusterView, servers: &[(&StoreServer, bool)]) -> Vec<Finding> {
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
        findings.extend(losses.map(|(site, forecast)| check_loss(view, servers, &site, &forecast)));
    }
    findings
}

fn site_of(member: &Member) -> Option<&str> {
    member.data.site.as_deref()
}

fn check_loss(
    view: &ClusterView,
    servers: &[(&StoreServer, bool)],
    site: &str,
    forecast: &Forecast,
) -> Finding {
    let subject = format!("site {site}");
    let is_standby_cluster = dynamic_settings::is_standby_cluster(view);
    let what = format!("without it: {}", forecast.describe(is_standby_cluster));
    if let Forecast::Outage(cause) = forecast {
        return Finding::warning(Check::Site, subject, what, cause.advice());
    }
    let what = match judge_store(view, servers, site) {
        Majority::Kept => what,
        Majority::KeptIf(condition) => format!("{what}, provided that {condition}"),
        Majority::Lost => {
            let what = "without it: the DCS would lose its majority, and no member could lead";
            let advice =
                "spread the voters of the DCS over three sites; a witness is enough for the third";
            return Finding::warning(Check::Site, subject, what, advice);
        }
    };
    let is_synchronous = dynamic_settings::read(view).synchronous.mode != SynchronousMode::Off;
    if is_synchronous && matches!(forecast, Forecast::Failover { may_lose_commits: true, .. }) {
        let advice = "set synchronous_cross_site to remote_only or prefer_remote";
        Finding::warning(Check::Site, subject, what, advice)
    } else {
        Finding::good(Check::Site, subject, what)
    }
}

/// The majority of the DCS after the loss of a site.
enum Majority {
    Kept,
    /// It depends on what cannot be seen from here.
    KeptIf(String),
    Lost,
}

/// Returns the site of a server of the DCS: that of the member with its name, or of all members on its host.
fn locate_server<'a>(view: &'a ClusterView, server: &StoreServer) -> Option<&'a str> {
    if let Some(member) = view.member(&MemberName::from(server.name.as_str())) {
        return site_of(member);
    }
    let host_of = |url: &str| host_and_port(url).map(|(host, _)| host);
    let host = host_of(&server.address).or_else(|| host_of(&format!("://{}", server.address)))?;
    let is_there =
        |member: &&Member| member.data.api_url.as_deref().and_then(host_of).as_ref() == Some(&host);
    let mut sites = view.members.iter().filter(is_there).map(site_of);
    let first = sites.next()?;
    first.filter(|_| sites.all(|site| site == first))
}

fn judge_store(view: &ClusterView, servers: &[(&StoreServer, bool)], site: &str) -> Majority {
    let voters: Vec<_> = servers.iter().filter(|(server, _)| server.is_voter).collect();
    if voters.is_empty() {
        return Majority::KeptIf(
            "the DCS keeps its majority, which cannot be seen from here".into(),
        );
    }
    let (mut left, mut unplaced) = (0, Vec::new());
    for (server, _) in voters.iter().filter(|(_, takes_part)| *takes_part) {
        match locate_server(view, server) {
            Some(other) => left += usize::from(other != site),
            None => unplaced.push(server.name.as_str()),
        }
    }
    match (voters.len() / 2 + 1).saturating_sub(left) {
        0 => Majority::Kept,
        missing if missing > unplaced.len() => Majority::Lost,
        missing => {
            let (names, verb) = (unplaced.join(", "), if missing == 1 { "is" } else { "are" });
            let some = if missing < unplaced.len() { format!("{missing} of ") } else { "".into() };
            Majority::KeptIf(format!("{some}{names} {verb} elsewhere"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity::{Good, Warning};
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};

    /// Judges p1, which leads, p2 and p3 in these sites. A server of the DCS is `name@host`.
    fn check(sites: [&str; 3], config: Value, sync: Value, servers: &[&str]) -> Vec<Finding> {
        let member = |n: usize| {
            let (role, url) = (
                if n == 0 { "primary" } else { "replica" },
                format!("http://h{}:8008/patroni", n + 1),
            );
            Some(json!({
                "state": "running", "role": role, "timeline": 2, "xlog_location": 5, "site": sites[n], "api_url": url,
                "replication_state": (n > 0).then_some("streaming"),
            }))
        };
        let view = cluster(&[
            ("members/p1", member(0)),
            ("members/p2", member(1)),
            ("members/p3", member(2)),
            ("config", Some(config)),
            ("sync", Some(sync)),
        ]);
        let servers = servers.iter().filter_map(|server| server.split_once('@'));
        let servers: Vec<_> = servers
            .map(|(name, host)| StoreServer {
                name: name.into(),
                address: format!("{host}:2379"),
                is_voter: true,
                ..StoreServer::default()
            })
            .collect();
        check_sites(&view, &servers.iter().map(|it| (it, it.name != "dead")).collect::<Vec<_>>())
    }

    /// Proves CTL-595.
    #[test]
    fn the_cost_of_each_site_is_told() {
        let own = ["p1@x", "p2@x", "p3@x"];
        let voters = |names: &str, quorum: u32| json!({"leader": "p1", "sync_standby": names, "quorum": quorum});
        let (priority, quorum) =
            (json!({"synchronous_mode": true}), json!({"synchronous_mode": "quorum"}));
        assert_findings(
            &check(["a", "b", "c"], quorum.clone(), voters("p2,p3", 1), &own),
            &[(Good, "site a: without it: "), (Good, "site b: without it: "), (Good, "site c")],
        );
        // Servers of etcd are found by their hosts.
        assert_findings(
            &check(["a", "b", "b"], json!({}), json!({}), &["e1@h1", "e2@h2", "e3@h3"]),
            &[(Good, "site a"), (Warning, "site b: without it: the DCS would lose its majority")],
        );
        let findings = check(["a", "b", "c"], json!({}), json!({}), &["e1@h1", "e2@h2", "dead@h3"]);
        assert_findings(
            &findings,
            &[(Warning, "lose its"), (Warning, "lose its"), (Good, "site c")],
        );
        let findings = check(["a", "b", "c"], json!({"pause": true}), json!({}), &own);
        assert_findings(&findings, &[(Warning, "site a"), (Good, "site b"), (Good, "site c")]);
        let apart = ["p1@x", "p3@x", "witness@w"];
        for (config, sync, expected) in [
            (&priority, voters("p2", 0), (Warning, "site a")),
            (&quorum, voters("p2,p3", 1), (Warning, "site a")),
            (&priority, voters("p3", 0), (Good, "provided that witness is elsewhere")),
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
            &[(Good, "cannot be seen from here"), (Good, "site b")],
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
