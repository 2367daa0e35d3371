//! Lets the clients of a lost cluster find its rebuild, or says what keeps them out.

use super::plan::{NodePlan, TlsFiles};
use super::renew::parse_host;
use hathi_ctl::console::shell_word;
use hathi_postgres::data_dir::cluster_notes::ClientsNote;
use hathi_secret::{ClusterSecret, credential_name};
use serde_json::Value;
use std::path::Path;

/// Gives the node's certificate what that of the `original` had. Returns a line for each thing that is not back.
/// `document` is the content of the node's `file`.
pub(super) fn resume(
    plan: &mut NodePlan<'_>,
    original: ClientsNote,
    secret: &ClusterSecret,
    file: &Path,
    document: &Value,
) -> Vec<String> {
    let mut lines = Vec::new();
    for host in original.hosts.iter().flat_map(|it| parse_host(it)) {
        if host != plan.address && !plan.shared_hosts.contains(&host) {
            plan.shared_hosts.push(host);
        }
    }
    let authority = TlsFiles::beside(file).authority;
    match original.secret_name {
        Some(_) if !plan.has_tls => lines.push("the original had TLS; see docs/security.md#turn-on-tls".to_owned()),
        Some(name) if name == credential_name(&secret.text(&plan.cluster)) => plan.chain = original.chain,
        Some(_) => lines.push(format!(
            "the original had another secret, so clients need the new {}, and the superuser has a new password",
            authority.display()
        )),
        None => {}
    }
    // A backup is written by a lesser user, and root gives the router only an address that the operator has named.
    if let Some(address) = original.floating_address.filter(|it| plan.floating_address != Some(*it))
    {
        lines.push(format!(
            "the original had the floating address {address}; to get it back, run before other nodes join: \
             hathi set-floating-address {} {address}{}",
            shell_word(file.display()),
            if plan.starts_service { " --start" } else { "" }
        ));
    }
    match original.port {
        Some(port) if port == plan.args.postgres_port() => {}
        Some(port) => lines.push(format!("the original had the port {port}, so clients need the new one")),
        None => lines.push(
            "the backup does not say how clients reached the original; compare its floating address, port and authority"
                .to_owned(),
        ),
    }
    let balancers = document["bootstrap"]["dcs"]["balancers"].as_object().into_iter().flatten();
    lines.extend(balancers.flat_map(|(host, _)| parse_host(host)).map(|host| {
        format!(
            "the original had a balancer at {host}; run `hathi init --balancer` there again, or delete it from \
             balancers with `hathi ctl edit-config`"
        )
    }));
    lines
}

#[cfg(test)]
mod tests {
    use super::super::questions::tests::{arguments, first_node};
    use super::*;
    use serde_json::json;

    #[test]
    fn what_clients_depend_on_comes_back_or_is_named() {
        let (args, secret) = (arguments(&[]), ClusterSecret::generate().unwrap());
        let same = ClientsNote {
            port: Some(5432),
            floating_address: None,
            secret_name: Some(credential_name(&secret.text("main"))),
            hosts: ["db.example.org", "10.0.0.1", "no host"].map(str::to_owned).into(),
            chain: "earlier authorities".to_owned(),
        };
        let floating = ClientsNote { floating_address: Some([10, 0, 0, 9].into()), ..same.clone() };
        let foreign = ClientsNote { secret_name: Some("other".to_owned()), ..same.clone() };
        for (original, balancers, words, has_chain) in [
            (same.clone(), json!({}), None, true),
            (same.clone(), json!({"lb": 5000}), Some("a balancer at lb;"), true),
            (floating, json!({}), Some("hathi set-floating-address /a.yml 10.0.0.9"), true),
            (foreign, json!({}), Some("the new /a.ca.crt"), false),
            (ClientsNote { port: Some(5433), ..same.clone() }, json!({}), Some("port 5433"), true),
            (
                ClientsNote { hosts: same.hosts.clone(), ..Default::default() },
                json!({}),
                Some("does not say"),
                false,
            ),
        ] {
            let mut plan = NodePlan { has_tls: true, ..first_node(&args, 1) };
            let document = json!({"bootstrap": {"dcs": {"balancers": balancers}}});
            let lines = resume(&mut plan, original, &secret, Path::new("/a.yml"), &document);
            assert_eq!(lines.len(), usize::from(words.is_some()), "{lines:?}");
            assert!(lines.concat().contains(words.unwrap_or_default()), "{lines:?}");
            assert_eq!(plan.certificate_hosts(), ["10.0.0.1", "db.example.org"]);
            assert_eq!(!plan.chain.is_empty(), has_chain, "{lines:?}");
        }
    }
}
