//! The DCS: whether it answers, how quickly, and whether it has this cluster.

use super::finding::{Check, Finding};
use crate::connection::Context;
use crate::model::dynamic_settings;
use crate::model::groups::Groups;
use crate::outcome::CtlError;
use hathi_config::{Address, DcsSection, check_dynamic};
use hathi_dcs::{ClusterView, ServerStatus, StoreRecord};
use std::time::{Duration, Instant};

/// Reads the cluster twice: the second time tells what a request costs on an open connection.
pub async fn load_and_check(context: &Context<'_>, name: &str) -> (Option<Groups>, Vec<Finding>) {
    let store = context.config.dcs.as_ref().map(DcsSection::name);
    let store = store.filter(|name| *name != "raft").unwrap_or("store");
    let subject = context.api_url.as_deref().unwrap_or(store);
    let read = async {
        let cluster = context.connect(name).await?;
        cluster.load_groups().await?;
        let began = Instant::now();
        let groups = cluster.load_groups().await?;
        let latency = began.elapsed();
        // The record of the embedded store says enough, and a token may not be allowed to ask another DCS.
        let servers = match groups.first().1.store {
            Some(_) => Ok(Vec::new()),
            None => cluster.dcs.servers(cluster.deadline()).await,
        };
        Ok::<_, CtlError>((groups, latency, servers))
    };
    match read.await {
        Ok((groups, latency, servers)) => {
            let (_, view) = groups.first();
            let mut findings = vec![check_latency(subject, latency, view)];
            let servers = servers.unwrap_or_else(|why| {
                let what = format!("its servers are not checked: {why}");
                findings.push(Finding::skipped(Check::Dcs, subject, what));
                Vec::new()
            });
            findings.extend(check_servers(subject, &servers));
            findings.extend(check_compaction(subject, &servers));
            findings.extend(context.config.dcs.as_ref().and_then(check_api));
            if let (Some(store), Some(DcsSection::Raft(raft))) = (&view.store, &context.config.dcs)
            {
                let is_of_node = context.config.own_api.is_some();
                // The first node of `hathi init` names no partner, and waits until the others contact it.
                let waits = raft.is_existing_store && raft.partner_addrs.is_empty();
                findings.extend(
                    check_partners(store, &raft.self_addr, &raft.partner_addrs)
                        .filter(|_| is_of_node && !waits),
                );
            }
            (Some(groups), findings)
        }
        Err(why) => {
            let advice =
                "without it no member can become the leader, and nothing of the members is checked";
            let finding = Finding::error(Check::Dcs, subject, why.to_string(), advice);
            (None, vec![finding])
        }
    }
}

/// Judges the duration of a request. A cycle makes several of them, and all must fit into `retry_timeout`.
pub fn is_slow(latency: Duration, view: &ClusterView) -> bool {
    latency * 10 > Duration::from_secs(u64::from(dynamic_settings::timing(view).retry_timeout))
}

fn check_latency(subject: &str, latency: Duration, view: &ClusterView) -> Finding {
    let what = format!("answers in {:.1} ms", latency.as_secs_f64() * 1000.0);
    if is_slow(latency, view) {
        let advice = "look at its disks and at the network, or raise retry_timeout and ttl";
        Finding::warning(Check::Dcs, subject, what, advice)
    } else {
        Finding::good(Check::Dcs, subject, what)
    }
}

/// Warns of etcd's v2 API, which an upgrade of etcd takes away.
fn check_api(section: &DcsSection) -> Option<Finding> {
    let what = "uses the v2 API, which etcd 3.6 does not have";
    let advice = "when all members run hathi, and before you upgrade etcd: hathi ctl dcs move --to etcd3://HOST:2379";
    matches!(section, DcsSection::Etcd(_))
        .then(|| Finding::warning(Check::Dcs, section.name(), what, advice))
}

/// Reports a server of another DCS that does not take part.
fn check_servers(subject: &str, servers: &[ServerStatus]) -> Option<Finding> {
    let absent = servers.iter().find(|status| !status.takes_part())?;
    let what = format!(
        "{} ({} does not)",
        crate::model::store_health::count_voters(servers),
        absent.server.name
    );
    Some(Finding::warning(Check::Dcs, subject, what, "see hathi ctl dcs status"))
}

/// Warns of an etcd that keeps its old revisions, once it has as many as one busy cluster writes in six hours.
fn check_compaction(subject: &str, servers: &[ServerStatus]) -> Option<Finding> {
    let count =
        servers.iter().find_map(|it| it.uncompacted_revisions).filter(|it| *it >= 10_000)?;
    let what = format!(
        "still keeps most of its {count} revisions, and refuses writes when they fill its quota"
    );
    let advice = "start each server of etcd with --auto-compaction-retention=1h";
    Some(Finding::warning(Check::Dcs, subject, what, advice))
}

/// Compares this node's file with the members. A difference does no harm while the file names one of them.
fn check_partners(store: &StoreRecord, own: &Address, partners: &[Address]) -> Option<Finding> {
    let sorted = |addresses: &mut dyn Iterator<Item = String>| -> std::collections::BTreeSet<_> {
        addresses.filter(|address| *address != own.to_string()).collect()
    };
    let members = sorted(&mut store.servers.iter().map(|server| server.address.clone()));
    let named = sorted(&mut partners.iter().map(Address::to_string));
    let what = format!("differs from the other members of the store, which are {members:?}");
    match (named == members, named.is_disjoint(&members) && !members.is_empty()) {
        (true, _) => None,
        (false, false) => Some(Finding::good(
            Check::Dcs,
            "raft.partner_addrs",
            format!("{what}; the store's list counts"),
        )),
        (false, true) => {
            let advice = "name one of them in this node's file, so that it finds the store after the loss of its disk";
            Some(Finding::warning(Check::Dcs, "raft.partner_addrs", what, advice))
        }
    }
}

/// Reports what members cannot use of the dynamic configuration.
pub fn check_configuration(view: &ClusterView) -> Vec<Finding> {
    let subject = "dynamic configuration";
    let advice = "correct it with hathi ctl edit-config";
    if view.unreadable_config.is_some() {
        let what = "is not a JSON object; members keep the configuration that they had";
        return vec![Finding::error(Check::Configuration, subject, what, advice)];
    }
    let Some(config) = &view.config else { return Vec::new() };
    let mistakes = check_dynamic(None, &config.value).into_iter().filter(|issue| issue.is_error());
    let finding = |text: String| Finding::warning(Check::Configuration, subject, text, advice);
    mistakes.map(|mistake| finding(mistake.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn a_slow_store_is_told_by_retry_timeout() {
        let send = cluster(&[]);
        let send_long_running =
            cluster(&[("config", Some(json!({"ttl": 90, "retry_timeout": 40})))]);
        for (latency, view, severity) in [
            (1, &send, Severity::Good),
            (1_000, &send, Severity::Good),
            (1_001, &send, Severity::Warning),
            (1_001, &send_long_running, Severity::Good),
        ] {
            let finding = check_latency("etcd3", Duration::from_millis(latency), view);
            assert_eq!(finding.severity, severity, "{latency} ms");
        }
    }

    #[test]
    fn mistakes_of_the_configuration_are_told() {
        assert_findings(&check_configuration(&cluster(&[])), &[]);
        let typo = cluster(&[("config", Some(json!({"ttll": 30})))]);
        assert_findings(&check_configuration(&typo), &[(Severity::Warning, "ttll")]);
        let garbage = cluster(&[("config", Some("ttl: 30".into()))]);
        assert_findings(&check_configuration(&garbage), &[(Severity::Error, "not a JSON object")]);
    }

    #[test]
    fn a_file_may_differ_from_the_store() {
        let address = |n: &u8| Address { host: format!("db{n}"), port: 1 };
        let server = |n: u8| hathi_dcs::StoreServer {
            address: address(&n).to_string(),
            is_voter: true,
            ..Default::default()
        };
        let store = |members: &[u8]| StoreRecord {
            servers: members.iter().copied().map(server).collect(),
            removed: Vec::new(),
        };
        for (partners, severity) in [
            (&[2, 3][..], None),
            (&[1, 2, 3], None),
            (&[2], Some(Severity::Good)),
            (&[2, 3, 4], Some(Severity::Good)),
            (&[4], Some(Severity::Warning)),
            (&[], Some(Severity::Warning)),
        ] {
            let finding = check_partners(
                &store(&[1, 2, 3]),
                &address(&1),
                &partners.iter().map(address).collect::<Vec<_>>(),
            );
            assert_eq!(finding.map(|finding| finding.severity), severity, "{partners:?}");
        }
    }

    #[test]
    fn an_etcd_without_compaction_is_told() {
        for (uncompacted_revisions, warns) in
            [(None, false), (Some(9_999), false), (Some(10_000), true)]
        {
            let leader = ServerStatus { uncompacted_revisions, ..Default::default() };
            assert_eq!(check_compaction("etcd3", &[Default::default(), leader]).is_some(), warns);
        }
    }
}
