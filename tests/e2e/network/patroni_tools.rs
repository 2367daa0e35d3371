//! Tools that were written for Patroni, unchanged, through a switchover and the death of the primary's machine.

use super::network_test::{NetworkTest, options};
use super::{ETCD, on_machines};
use hathi_test_support::floating_address::{ADDRESS, holders};
use hathi_test_support::network::PG_PORT;
use hathi_test_support::process::Process;
use hathi_test_support::{Cluster, etcd, sql, yaml};
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Instant;

/// The exit codes of a plugin for Nagios. With 3, the plugin has not understood the answer.
const OK: i32 = 0;
const CRITICAL: i32 = 2;

/// The address of the vip-managers that ask the REST API. Those that watch etcd move [`ADDRESS`].
const BY_REST_API: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 8));

async fn switch_over(test: &mut NetworkTest) {
    let (nodes, new) = (&test.cluster.nodes, test.replica());
    let order = json!({"leader": nodes[test.primary].name, "candidate": nodes[new].name});
    test.cluster.switch_over(test.primary, order).await;
    test.led_by(new).await;
    test.ready().await;
}

/// Powers the primary's machine off, and returns it when another member accepts writes.
async fn fail_over(test: &mut NetworkTest) -> usize {
    let (old, fault) = (test.primary, Instant::now());
    test.cluster.power_off(old);
    test.primary = test.cluster.another_leader(old).await;
    test.another_writes(old, fault).await;
    old
}

/// Waits until check_patroni, with the address of node `i`, ends with `expected`. Each answer on the way must be one
/// that it understands.
async fn reports(cluster: &Cluster, i: usize, words: &str, expected: i32) {
    let node = &cluster.nodes[i];
    let probe = || async {
        let mut command = Command::new(etcd::cache_dir().join("check-patroni/bin/check_patroni"));
        command.env_clear().current_dir(cluster.dir());
        command.args(["-e", &format!("https://{}", node.rest()), "--ca_file"]);
        command.args(node.authority()).args(words.split(' '));
        let out = command.output().expect("check_patroni, which scripts/setup installs");
        let said = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
        let code = out.status.code().filter(|code| *code <= CRITICAL && said.contains(" - "));
        assert!(code.is_some(), "{words}: {said}\n{}", cluster.report());
        if code == Some(expected) { Ok(()) } else { Err(said) }
    };
    cluster.wait(&format!("{expected} from {words} on {}", node.name), probe).await;
}

async fn reports_a_whole_cluster(test: &NetworkTest, timeline: u32) {
    let (primary, standby) = (test.primary, test.replica());
    for (i, words, expected) in [
        (primary, "node_is_primary", OK),
        (primary, "node_is_replica", CRITICAL),
        (standby, "node_is_leader", CRITICAL),
        (standby, "node_is_replica --is-sync", OK),
        (standby, "node_is_replica --max-lag 1MB", OK),
        (standby, &format!("node_tl_has_changed --timeline {timeline}"), OK),
        (standby, "cluster_has_leader", OK),
        (standby, "cluster_has_replica -c 2:2 --sync-critical 2:2 --max-lag 1MB", OK),
        (standby, "cluster_node_count -c 3:3 --healthy-critical 3:3", OK),
        (standby, "cluster_has_scheduled_action", OK),
        (primary, "cluster_config_has_changed -s hash", OK),
    ] {
        reports(&test.cluster, i, words, expected).await;
    }
}

#[test]
fn check_patroni_reports_each_state() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::new(network, ETCD).await;
        reports(&test.cluster, 0, "cluster_config_has_changed -s hash --save", OK).await;
        reports_a_whole_cluster(&test, 1).await;
        switch_over(&mut test).await;
        reports_a_whole_cluster(&test, 2).await;

        let old = fail_over(&mut test).await;
        for (words, expected) in [
            ("node_is_primary", OK),
            ("node_tl_has_changed --timeline 2", CRITICAL),
            ("cluster_has_leader", OK),
            ("cluster_has_replica -c 1:1", OK),
            ("cluster_node_count --healthy-critical 2:2", OK),
        ] {
            reports(&test.cluster, test.primary, words, expected).await;
        }
        test.cluster.power_on(old);
        test.led_by(test.primary).await;
        reports_a_whole_cluster(&test, 3).await;

        let (cluster, primary) = (&test.cluster, test.primary);
        let version = cluster.get(primary, "/patroni").await.expect("an answer").json();
        let version = version["patroni"]["version"].as_str().expect("a version");
        let of_version = format!("node_patroni_version --patroni-version {version}");
        let (pending, paused) = ("node_is_pending_restart", "cluster_is_in_maintenance");
        for words in ["node_is_alive", &of_version, pending, paused] {
            reports(cluster, primary, words, OK).await;
        }
        let change = json!({"pause": true, "postgresql": {"parameters": {"max_connections": 123}}});
        let answer = cluster.send(primary, "PATCH", "/config", change).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        for words in [pending, paused, "cluster_config_has_changed -s hash"] {
            reports(cluster, primary, words, CRITICAL).await;
        }
        test.end(&[]).await;
    });
}

/// Starts one vip-manager of each kind beside node `i`. Their directory makes them die with that node.
fn start_vip_managers(cluster: &Cluster, i: usize) -> [Process; 2] {
    let (node, store) = (&cluster.nodes[i], cluster.etcd.as_ref().expect("its etcd"));
    let (key, api) =
        (format!("/service/{}/leader", yaml::SCOPE), format!("https://{}", node.rest()));
    [
        (ADDRESS, "etcd", store.urls().join(","), key.as_str(), node.name.as_str()),
        (BY_REST_API, "patroni", api, "/leader", "200"),
    ]
    .map(|(address, kind, endpoints, key, value)| {
        let mut command = Command::new(etcd::cache_dir().join("vip-manager/usr/bin/vip-manager"));
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").current_dir(&node.dir);
        command.args(["--ip", &address.to_string(), "--netmask", "24", "--interface", "eth0"]);
        command.args(["--dcs-type", kind, "--dcs-endpoints", &endpoints]);
        command.args(["--trigger-key", key, "--trigger-value", value]);
        if address == BY_REST_API {
            command.arg("--etcd-ca-file").args(node.authority());
        }
        // It runs `ip`, which needs root in place of the servers' user.
        let spawn = |command: &mut Command| cluster.machine(i).spawn(command.uid(0).gid(0));
        Process::start_by(command, &node.dir.join(format!("vip-manager-{kind}.log")), spawn)
    })
}

/// Waits until the primary's machine alone has both addresses, and a client reaches the primary through each.
/// The kernel of a `dead` machine keeps its addresses.
async fn addresses_lead_to_the_primary(test: &NetworkTest, dead: Option<usize>) {
    let data = test.cluster.nodes[test.primary].data();
    for address in [ADDRESS, BY_REST_API] {
        let probe = || async {
            let mut found = holders(&test.network, address);
            found.retain(|machine| Some(*machine) != dead);
            if found != [test.primary] {
                return Err(format!("the machines {found:?} have it"));
            }
            let shown =
                sql::value(SocketAddr::new(address, PG_PORT), "SHOW data_directory").await?;
            if data.as_os_str() == shown.as_str() { Ok(()) } else { Err(shown) }
        };
        test.cluster.wait(&format!("{address} on the primary alone"), probe).await;
    }
}

#[test]
fn vip_manager_moves_the_address() {
    on_machines(3, |network| async move {
        let mut options = options(&network, ETCD);
        options.local = json!({"postgresql": {"listen": format!("0.0.0.0:{PG_PORT}")}});
        let mut test = NetworkTest::with(network, options).await;
        let mut managers: Vec<_> = (0..3).map(|i| start_vip_managers(&test.cluster, i)).collect();
        addresses_lead_to_the_primary(&test, None).await;
        switch_over(&mut test).await;
        addresses_lead_to_the_primary(&test, None).await;
        let old = fail_over(&mut test).await;
        addresses_lead_to_the_primary(&test, Some(old)).await;
        test.cluster.power_on(old);
        managers[old] = start_vip_managers(&test.cluster, old);
        test.led_by(test.primary).await;
        addresses_lead_to_the_primary(&test, None).await;
        test.end(&[]).await;
    });
}
