//! Whether the floating address can follow the primary. The members report the faults of their routers themselves.

use super::finding::{Check, Finding};
use crate::output::cluster_document::api_document;
use hathi_dcs::ClusterView;
use hathi_pgclient::ping::probe_port;
use hathi_process::interfaces::{self, InterfaceAddress};
use hathi_rest::cluster::MemberDocument;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

const CHECK: Check = Check::FloatingAddress;
const USE_BALANCER: &str =
    "where an address cannot float, use a balancer (docs/clients.md#haproxy-or-pgbouncer)";
/// Time in which a port has to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The clouds whose networks ignore the announcement of an address: a file in /sys/class/dmi/id, the beginning of its
/// text, and the name. The vendor of Azure is also that of Hyper-V, where addresses float.
const CLOUDS: [(&str, &str, &str); 8] = [
    ("sys_vendor", "Amazon EC2", "Amazon EC2"),
    ("sys_vendor", "Google", "Google Cloud"),
    ("sys_vendor", "Alibaba Cloud", "Alibaba Cloud"),
    ("sys_vendor", "Tencent Cloud", "Tencent Cloud"),
    ("sys_vendor", "DigitalOcean", "DigitalOcean"),
    ("sys_vendor", "Hetzner", "Hetzner Cloud"),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", "Microsoft Azure"),
    ("chassis_asset_tag", "OracleCloud.com", "Oracle Cloud"),
];

/// Checks the records, and connects to the address that a running member holds.
pub async fn check_cluster(name: &str, view: &ClusterView) -> Vec<Finding> {
    let mut findings = Vec::from_iter(check_members(view));
    let members = api_document(name, view).members;
    let holder = members.iter().find(|it| it.holds_floating_address && it.state == "running");
    if let Some(holder) = holder
        && let MemberDocument {
            floating_address: Some(address),
            host: Some(host),
            port: Some(port),
            ..
        } = holder
    {
        let (floating, own) = tokio::join!(connect(address, *port), connect(host, *port));
        findings.push(check_connection(address, &holder.name, floating, own.is_ok()));
    }
    findings
}

/// Finds the members that could become the primary, and would not take the address. Their agents do not know of it.
fn check_members(view: &ClusterView) -> Option<Finding> {
    let address = view.leader_member()?.data.floating_address?;
    let lacking = view.members.iter().filter(|member| {
        let data = &member.data;
        data.agent.is_some() && data.floating_address.is_none() && !data.nofailover()
    });
    let names: Vec<&str> = lacking.map(|member| member.name.as_str()).collect();
    let what = format!("no floating_address is set, so a failover would leave {address} unheld");
    let advice = format!("run `hathi set-floating-address FILE {address}` there");
    (!names.is_empty()).then(|| Finding::warning(CHECK, names.join(", "), what, advice))
}

async fn connect(host: &str, port: u16) -> Result<(), ErrorKind> {
    probe_port((host, port), CONNECT_TIMEOUT).await.map_err(|error| error.kind())
}

/// Judges a connection to the address. `reaches_holder`: one to the holder's own address has succeeded.
fn check_connection(
    address: &str,
    holder: &str,
    outcome: Result<(), ErrorKind>,
    reaches_holder: bool,
) -> Finding {
    let held = format!("{holder} holds this floating address");
    match outcome {
        Ok(()) => Finding::good(CHECK, address, format!("{held}, and it accepts connections")),
        Err(_) if !reaches_holder => {
            Finding::skipped(CHECK, address, format!("{held}, and cannot be reached from here"))
        }
        Err(ErrorKind::ConnectionRefused) => {
            let advice = "PostgreSQL must listen on all addresses: check postgresql.listen, a pending restart and \
                          the firewall";
            Finding::error(CHECK, address, format!("{held}, and it refuses connections"), advice)
        }
        Err(why) => {
            let what = format!("{held}, and is reached from here only at its own one ({why})");
            Finding::error(CHECK, address, what, format!("check the firewall; {USE_BALANCER}"))
        }
    }
}

/// Checks the machine of a node that has this floating address. Blocks.
pub fn check_node(address: IpAddr, view: Option<&ClusterView>) -> Vec<Finding> {
    let read_dmi = |file: &str| std::fs::read_to_string(format!("/sys/class/dmi/id/{file}")).ok();
    let subnets = match interfaces::addresses() {
        Ok(own) => check_subnets(address, &own, view),
        Err(why) => Some(Finding::skipped(CHECK, address, format!("no list of subnets: {why}"))),
    };
    check_cloud(address, read_dmi).into_iter().chain(subnets).collect()
}

fn check_cloud(address: IpAddr, read_dmi: impl Fn(&str) -> Option<String>) -> Option<Finding> {
    let (_, _, cloud) = CLOUDS
        .into_iter()
        .find(|&(file, start, _)| read_dmi(file).is_some_and(|text| text.starts_with(start)))?;
    let what = format!("this node runs in {cloud}, whose network follows no floating address");
    Some(Finding::warning(CHECK, address, what, USE_BALANCER))
}

/// Compares the subnet of the address with the addresses of the members. If none of them is in it, the members have a
/// network of their own, which tells nothing.
fn check_subnets(
    address: IpAddr,
    own: &[InterfaceAddress],
    view: Option<&ClusterView>,
) -> Option<Finding> {
    let Some(subnet) = own.iter().find(|it| it.address != address && it.has_in_subnet(address))
    else {
        let what = "this floating address is in no subnet of this node";
        return Some(Finding::warning(CHECK, address, what, USE_BALANCER));
    };
    let (mut is_one_inside, mut outside) = (false, Vec::new());
    for member in view?.members.iter().filter(|it| it.data.floating_address == Some(address)) {
        let host = member.data.conn_url.as_deref().and_then(hathi_dcs::url_host_port);
        match host.and_then(|(host, _)| host.parse::<IpAddr>().ok()) {
            Some(ip) if subnet.has_in_subnet(ip) => is_one_inside = true,
            Some(ip) if ip.is_ipv4() == address.is_ipv4() => outside.push(member.name.as_str()),
            Some(_) | None => {}
        }
    }
    let what = format!(
        "the members are in several subnets, and this floating address cannot move to {}",
        outside.join(", ")
    );
    (is_one_inside && !outside.is_empty())
        .then(|| Finding::warning(CHECK, address, what, USE_BALANCER))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn assert_warning(finding: Option<Finding>, part: Option<&str>) {
        let expected = Vec::from_iter(part.map(|part| (Severity::Warning, part)));
        assert_findings(&Vec::from_iter(finding), &expected);
    }

    #[test]
    fn a_held_address_must_accept_connections() {
        for (outcome, reaches_holder, expected) in [
            (Ok(()), true, (Severity::Good, "p1 holds")),
            (Err(ErrorKind::TimedOut), false, (Severity::Skipped, "cannot be reached")),
            (
                Err(ErrorKind::TimedOut),
                true,
                (Severity::Error, "docs/clients.md#haproxy-or-pgbouncer"),
            ),
            (Err(ErrorKind::ConnectionRefused), true, (Severity::Error, "postgresql.listen")),
        ] {
            let finding = check_connection("10.0.0.9", "p1", outcome, reaches_holder);
            assert_findings(&[finding], &[expected]);
        }
    }

    #[test]
    fn a_cloud_is_known_by_its_firmware() {
        for (file, text, part) in [
            ("sys_vendor", "Amazon EC2\n", Some("runs in Amazon EC2")),
            ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77\n", Some("Azure")),
            ("sys_vendor", "Microsoft Corporation\n", None),
            ("sys_vendor", "QEMU\n", None),
        ] {
            let read_dmi = |name: &str| (name == file).then(|| text.to_owned());
            assert_warning(check_cloud(ip("10.0.0.9"), read_dmi), part);
        }
    }

    #[test]
    fn the_members_must_share_the_subnet() {
        let entry = |address, mask| InterfaceAddress { address: ip(address), netmask: ip(mask) };
        let own = [entry("10.0.0.9", "255.255.255.255"), entry("10.0.0.1", "255.255.255.0")];
        for (own, hosts, part) in [
            (&own[..], ["10.0.0.1", "10.0.0.2"], None),
            (&own[..], ["10.0.0.1", "10.0.1.2"], Some("cannot move to p2;")),
            (&own[..], ["10.0.0.1", "db2"], None),
            (&own[..], ["10.0.0.1", "[fd00::2]"], None),
            (&own[..], ["10.7.0.1", "10.7.0.2"], None),
            (&own[..1], ["10.0.0.1", "10.0.0.2"], Some("in no subnet")),
        ] {
            let [p1, p2] = hosts.map(|host| {
                let url = format!("postgres://{host}:5432/postgres");
                Some(json!({"conn_url": url, "floating_address": "10.0.0.9"}))
            });
            let view = cluster(&[("members/p1", p1), ("members/p2", p2)]);
            assert_warning(check_subnets(ip("10.0.0.9"), own, Some(&view)), part);
        }
    }

    #[test]
    fn each_candidate_needs_the_address() {
        let agent = json!({"volume": "v", "mount": "m"});
        let with = json!({"agent": agent, "floating_address": "10.0.0.9"});
        let without = json!({"agent": agent});
        let excluded = json!({"agent": agent, "tags": {"nofailover": true}});
        for (p1, p2, part) in [
            (&with, &with, None),
            (&with, &without, Some("warning: p2: no floating_address")),
            (&with, &excluded, None),
            (&without, &without, None),
        ] {
            let view =
                cluster(&[("members/p1", Some(p1.clone())), ("members/p2", Some(p2.clone()))]);
            assert_warning(check_members(&view), part);
        }
    }
}
