//! What the loss of each site would cost now: the majority of the DCS, confirmed commits, the automatic failover.
//! (CTL-595)

use super::finding::{Check, Finding};
use crate::model::dynamic_settings;
use crate::plan;
use hathi_config::{CrossSiteMode, SynchronousMode};
use hathi_dcs::{ClusterView, Member, MemberName, State, StoreServer};
use hathi_ha::{StandbyPlace, place_standby};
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
    if let Some(leader) = view.leader_member().filter(|_| sites.len() > 1) {
        findings.extend(sites.iter().map(|site| check_loss(view, leader, servers, site)));
    }
    findings
}

fn site_of(member: &Member) -> Option<&str> {
    member.data.site.as_deref()
}

/// One consequence of a loss, with advice if it is a bad one.
type Consequence = (String, Option<&'static str>);

fn check_loss(
    view: &ClusterView,
    leader: &Member,
    servers: &[(&StoreServer, bool)],
    site: &str,
) -> Finding {
    let store = judge_store(view, servers, site);
    let has_store = store.1.is_none();
    let [commits, writes] = if site_of(leader) == Some(site) {
        judge_failover(view, site, has_store)
    } else {
        judge_primary(view, leader, site, has_store)
    };
    let subject = format!("site {site}");
    let what = format!("without it {}, {}, and {}", store.0, commits.0, writes.0);
    match store.1.or(commits.1).or(writes.1) {
        Some(advice) => Finding::warning(Check::Site, subject, what, advice),
        None => Finding::good(Check::Site, subject, what),
    }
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

fn judge_store(view: &ClusterView, servers: &[(&StoreServer, bool)], site: &str) -> Consequence {
    let voters: Vec<_> = servers.iter().filter(|(server, _)| server.is_voter).collect();
    if voters.is_empty() {
        return ("the DCS has to keep its majority, which cannot be seen from here".into(), None);
    }
    let (mut left, mut unplaced) = (0, Vec::new());
    for (server, _) in voters.iter().filter(|(_, takes_part)| *takes_part) {
        match locate_server(view, server) {
            Some(other) => left += usize::from(other != site),
            None => unplaced.push(server.name.as_str()),
        }
    }
    match (voters.len() / 2 + 1).saturating_sub(left) {
        0 => ("the DCS keeps its majority".into(), None),
        missing if missing > unplaced.len() => (
            "the DCS loses its majority".into(),
            Some(
                "spread the voters of the DCS over three sites; a witness is enough for the third",
            ),
        ),
        missing => {
            let (names, verb) = (unplaced.join(", "), if missing == 1 { "is" } else { "are" });
            let some = if missing < unplaced.len() { format!("{missing} of ") } else { "".into() };
            (format!("the DCS keeps its majority if {some}{names} {verb} elsewhere"), None)
        }
    }
}

/// Judges the loss of the leader's site.
fn judge_failover(view: &ClusterView, site: &str, has_store: bool) -> [Consequence; 2] {
    let survives = |name: &MemberName| {
        view.member(name).is_some_and(|member| site_of(member).is_some_and(|its| its != site))
    };
    let settings = dynamic_settings::read(view).synchronous;
    let record = view.sync.as_ref().filter(|_| settings.mode != SynchronousMode::Off);
    let voters = record.map_or(&[][..], |record| &record.value.voters);
    // So many voters may lack a commit. A REST API does not show the quorum, so the configuration counts too.
    let recorded = record.map_or(0, |record| usize::try_from(record.value.quorum).unwrap_or(0));
    let quorum = recorded.max(voters.len().saturating_sub(settings.node_count.max(1) as usize));
    let is_safe = voters.iter().filter(|name| survives(name)).count() > quorum;
    let commits = match (settings.mode, is_safe) {
        (SynchronousMode::Off, _) => ("the last commits may be lost (asynchronous)".into(), None),
        (_, true) => ("no confirmed commit is lost".into(), None),
        (_, false) => (
            "confirmed commits may be lost".into(),
            Some("set synchronous_cross_site to remote_only or prefer_remote"),
        ),
    };
    let successors: Vec<String> = plan::refusals_by_records(view)
        .into_iter()
        .filter(|(name, refusal)| refusal.is_none() && survives(name))
        .map(|(name, _)| name.to_string())
        .collect();
    let writes = if has_store && !dynamic_settings::is_paused(view) && successors.len() > quorum {
        (format!("{} takes over", successors.join(" or ")), None)
    } else {
        (
            "there is no automatic failover".into(),
            Some("another site needs a standby that may lead, and the cluster must not be paused"),
        )
    };
    [commits, writes]
}

/// Judges the loss of a site in which the leader is not.
fn judge_primary(
    view: &ClusterView,
    leader: &Member,
    site: &str,
    has_store: bool,
) -> [Consequence; 2] {
    let settings = dynamic_settings::read(view).synchronous;
    let may_confirm = |member: &Member| {
        let place = place_standby(settings.cross_site, site_of(leader), site_of(member));
        member.name != leader.name
            && site_of(member) != Some(site)
            && member.data.state == Some(State::Running)
            && !member.data.nosync()
            && !member.data.tag_is_truthy("nostream")
            && place != StandbyPlace::Excluded
    };
    let is_alone = settings.mode != SynchronousMode::Off && !view.members.iter().any(may_confirm);
    let name = &leader.name;
    let writes = match (has_store, is_alone, settings.strict) {
        (false, ..) => (format!("{name} stops being the primary"), None),
        (true, true, true) => (
            format!("commits at {name} wait"),
            Some("add a standby that may be synchronous in another site"),
        ),
        (true, true, false) => (format!("{name} goes on without a synchronous standby"), None),
        (true, false, _) => (format!("{name} goes on"), None),
    };
    [("no commit is lost".into(), None), writes]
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
            Some(
                json!({"state": "running", "role": role, "xlog_location": 5, "site": sites[n], "api_url": url}),
            )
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
            &[
                (
                    Good,
                    "site a: without it the DCS keeps its majority, no confirmed commit is lost, and p2 or p3 takes over",
                ),
                (
                    Good,
                    "site b: without it the DCS keeps its majority, no commit is lost, and p1 goes on",
                ),
                (Good, "site c"),
            ],
        );
        // Servers of etcd are found by their hosts.
        assert_findings(
            &check(["a", "b", "b"], json!({}), json!({}), &["e1@h1", "e2@h2", "e3@h3"]),
            &[
                (Good, "the last commits may be lost (asynchronous), and p2 or p3 takes over"),
                (Warning, "loses its majority, no commit is lost, and p1 stops being the primary"),
            ],
        );
        let findings = check(["a", "b", "c"], json!({}), json!({}), &["e1@h1", "e2@h2", "dead@h3"]);
        assert_findings(
            &findings,
            &[(Warning, "loses its"), (Warning, "loses its"), (Good, "keeps its")],
        );
        let findings = check(["a", "b", "c"], json!({"pause": true}), json!({}), &own);
        assert_findings(&findings, &[(Warning, "no automatic failover"), (Good, "b"), (Good, "c")]);
        let apart = ["p1@x", "p3@x", "witness@w"];
        let lost = "if witness is elsewhere, confirmed commits may be lost, and there is no automatic failover";
        for (config, sync, expected) in [
            (&priority, voters("p2", 0), (Warning, lost)),
            (&quorum, voters("p2,p3", 1), (Warning, lost)),
            // As `--api-url` shows it.
            (&quorum, voters("p2,p3", 0), (Warning, lost)),
            (&priority, voters("p3", 0), (Good, "no confirmed commit is lost, and p3 takes over")),
        ] {
            let findings = check(["a", "a", "b"], config.clone(), sync, &apart);
            assert_findings(&findings, &[expected, (Good, "p1 goes on")]);
        }
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true, "synchronous_cross_site": "remote_only"});
        assert_findings(
            &check(["a", "a", "b"], strict.clone(), voters("p3", 0), &[]),
            &[(Good, "cannot be seen from here"), (Warning, "commits at p1 wait")],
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
