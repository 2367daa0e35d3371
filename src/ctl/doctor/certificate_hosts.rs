//! Compares the certificates that the members' PostgreSQL servers show to clients.
//!
//! A client with `sslmode=verify-full` that connects through a balancer needs the balancer's name in the certificate of
//! every member. A member that lacks it fails only when it becomes the leader.

use super::finding::{Check, Finding};
use crate::console::shell_word;
use hathi_config::Address;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_rest::cluster::host_and_port;
use hathi_tasks::join_all;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for a handshake, and for the lookup of a name.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of names of one certificate that are compared.
const MAX_HOSTS: usize = 100;

/// The hosts in the certificate of one member.
#[derive(Clone, Debug)]
struct Certificate {
    /// Those that lead to this member alone.
    own: Vec<String>,
    /// All others.
    shared: Vec<String>,
}

/// What a member's PostgreSQL has shown: a certificate, `None` without TLS, or why it has not answered.
type Answer = Result<Option<Certificate>, String>;

/// Asks all members, and judges the answers.
pub async fn check_members(cluster: &str, view: &ClusterView) -> Vec<Finding> {
    let fetch =
        async |member: &Member| (member.name.clone(), fetch_certificate(view, member).await);
    compare(cluster, &join_all(view.members.iter().map(fetch)).await)
}

async fn fetch_certificate(view: &ClusterView, member: &Member) -> Answer {
    let address = member.data.conn_url.as_deref().and_then(host_and_port);
    let (host, port) = address.ok_or("its record names no address")?;
    let answer = timeout(TIMEOUT, hathi_pgclient::ping::certificate_hosts(&host, port)).await;
    let answer = answer.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let Some(hosts) = answer.map_err(|why| format!("{host}:{port}: {why}"))? else {
        return Ok(None);
    };
    let api = member.data.api_url.as_deref().and_then(host_and_port).map(|(host, _)| host);
    let server = view.store.as_ref().and_then(|store| store.server(member.name.as_str()));
    let store = server.and_then(|it| Address::parse(&it.address, None)).map(|it| it.host);
    let published: Vec<String> = [Some(host), api, store].into_iter().flatten().collect();
    let addresses = join_all(published.iter().map(|host| resolve(host))).await.concat();

    let hosts: Vec<String> = hosts.into_iter().filter(|it| is_host(it)).take(MAX_HOSTS).collect();
    let resolved = join_all(hosts.iter().map(|host| resolve(host))).await;
    let mut certificate = Certificate { own: Vec::new(), shared: Vec::new() };
    for (host, found) in hosts.into_iter().zip(resolved) {
        let is_alias = is_own_name(&member.name, &addresses, &host, &found);
        if is_alias || published.iter().any(|own| own.eq_ignore_ascii_case(&host)) {
            certificate.own.push(host)
        } else {
            certificate.shared.push(host)
        }
    }
    Ok(Some(certificate))
}

/// True if `host`, which resolves to `found`, leads to this member alone. A Pod's name in another domain than that of
/// its Kubernetes does not resolve, but begins with the member's name.
fn is_own_name(member: &MemberName, addresses: &[IpAddr], host: &str, found: &[IpAddr]) -> bool {
    if found.is_empty() {
        return host.split('.').next() == Some(member.as_str());
    }
    found.iter().all(|it| addresses.contains(it))
}

async fn resolve(host: &str) -> Vec<IpAddr> {
    let found = timeout(TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    found.ok().and_then(Result::ok).into_iter().flatten().map(|address| address.ip()).collect()
}

/// True if this text may be part of a command for the operator. The certificate that it comes from is not verified.
fn is_host(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.*:".contains(c))
}

fn compare(cluster: &str, answers: &[(MemberName, Answer)]) -> Vec<Finding> {
    let certificates = || answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()?.as_ref());
    if answers.len() < 2 || certificates().next().is_none() {
        return Vec::new();
    }
    let shared: BTreeSet<&str> =
        certificates().flat_map(|it| &it.shared).map(String::as_str).collect();
    let check = |(name, answer): &(MemberName, Answer)| match answer {
        Ok(Some(certificate)) => check_hosts(cluster, name, certificate, &shared),
        Ok(None) => Some(Finding::warning(
            Check::Certificate,
            name,
            "its PostgreSQL offers no TLS, unlike that of other members",
            "clients that require TLS fail when it leads: compare its parameters ssl and ssl_cert_file with theirs",
        )),
        Err(why) => Some(Finding::skipped(
            Check::Certificate,
            name,
            format!("the certificate of its PostgreSQL is unknown: {why}"),
        )),
    };
    let findings: Vec<Finding> = answers.iter().filter_map(check).collect();
    if findings.is_empty() {
        let what = "the members' certificates differ only in their own addresses";
        return vec![Finding::good(Check::Certificate, "cluster", what)];
    }
    findings
}

fn check_hosts(
    cluster: &str,
    name: &MemberName,
    certificate: &Certificate,
    shared: &BTreeSet<&str>,
) -> Option<Finding> {
    let present = || certificate.own.iter().chain(&certificate.shared).map(String::as_str);
    let is_missing = |host: &&str| !present().any(|pattern| hathi_tls::is_match(pattern, host));
    let missing: Vec<&str> = shared.iter().copied().filter(is_missing).collect();
    if missing.is_empty() {
        return None;
    }
    // The option replaces the old names, so the command repeats them.
    let hosts = present().chain(missing.iter().copied()).collect::<Vec<_>>().join(",");
    let what = format!(
        "its certificate lacks {}, which that of another member has; clients that verify this name fail when {name} leads",
        missing.join(", ")
    );
    let advice = format!(
        "unless no client uses it, run on {name}: hathi renew-certificate {} --hosts {}",
        shell_word(format!("/etc/hathi/{cluster}.yml")),
        shell_word(hosts)
    );
    Some(Finding::warning(Check::Certificate, name, what, advice))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity::{Good, Skipped, Warning};
    use super::super::finding::tests::assert_findings;
    use super::*;

    #[test]
    fn the_addresses_of_a_name_decide_before_its_first_label() {
        let [own, other] = [1, 2].map(|n| IpAddr::from([10, 0, 0, n]));
        for (host, found, expected) in [
            ("main-1.main-pods", &[][..], true),
            ("main-10.main-pods", &[], false),
            ("main-1.example.org", &[own, other], false),
            ("alias", &[own], true),
        ] {
            assert_eq!(is_own_name(&"main-1".into(), &[own], host, found), expected, "{host}");
        }
    }

    #[test]
    fn a_name_that_only_some_members_have_is_a_finding() {
        let has = |own: &str, shared: &[&str]| -> Answer {
            let shared = shared.iter().map(|&host| host.to_owned()).collect();
            Ok(Some(Certificate { own: vec![own.to_owned()], shared }))
        };
        let command =
            "run on b: hathi renew-certificate /etc/hathi/main.yml --hosts 10.0.0.2,db.example.org";
        for (of_b, expected) in [
            (has("10.0.0.2", &["DB.example.org"]), vec![(Good, "only in their own addresses")]),
            (has("10.0.0.2", &[]), vec![(Warning, command)]),
            (
                has("10.0.0.2", &["*.example.org"]),
                vec![(Warning, "a: its certificate lacks *.example.org,")],
            ),
            (Ok(None), vec![(Warning, "b: its PostgreSQL offers no TLS")]),
            (Err("refused".to_owned()), vec![(Skipped, "is unknown: refused")]),
        ] {
            let answers = [("a".into(), has("10.0.0.1", &["db.example.org"])), ("b".into(), of_b)];
            assert_findings(&compare("main", &answers), &expected);
        }
        assert_findings(&compare("main", &[("a".into(), Ok(None)), ("b".into(), Ok(None))]), &[]);
        assert!(is_host("::1") && !is_host("a b") && !is_host("--days"));
    }
}
