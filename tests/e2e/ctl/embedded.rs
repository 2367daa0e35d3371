//! The ways to a cluster that patronictl does not have: the embedded store, and the REST API of one member.

use super::comparison::without_accidents;
use super::programs::{Output, command, ours_without_file};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::proxy::Proxy;
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, rest};
use serde_json::json;
use std::process::Stdio;

/// One way: the arguments before the command, and its variables.
struct Way {
    args: Vec<String>,
    variables: Vec<(&'static str, String)>,
}

/// The variable with which a client without a file verifies the members.
fn authority(cluster: &Cluster) -> (&'static str, String) {
    let file = cluster.nodes[0].authority().expect("a file from `hathi init`");
    ("PATRONI_CTL_CACERT", file.display().to_string())
}

/// The way through a REST API. `place` may begin with a login.
fn by_api(cluster: &Cluster, place: &str) -> Way {
    Way {
        args: vec!["--api-url".into(), format!("https://{place}")],
        variables: vec![authority(cluster)],
    }
}

fn by_member(cluster: &Cluster, member: usize) -> Way {
    by_api(cluster, &format!("{}:{}@{}", rest::USER, rest::PASSWORD, cluster.nodes[member].rest()))
}

fn ways(cluster: &Cluster) -> [Way; 3] {
    let node = &cluster.nodes[0];
    let raft = |key: &str| node.file()["raft"][key].as_str().expect("a text").to_owned();
    let by_file =
        Way { args: vec!["-c".into(), node.yaml().display().to_string()], variables: Vec::new() };
    let by_store = Way {
        args: vec!["-d".into(), format!("raft://{}", raft("self_addr"))],
        variables: vec![
            ("PATRONI_RAFT_PASSWORD", raft("password")),
            ("PATRONI_CTL_USERNAME", rest::USER.into()),
            ("PATRONI_CTL_PASSWORD", rest::PASSWORD.into()),
            authority(cluster),
        ],
    };
    [by_file, by_store, by_member(cluster, 1)]
}

async fn call(cluster: &Cluster, way: &Way, line: &str) -> Output {
    let mut args = way.args.clone();
    args.extend(shell_words::split(line).expect("a command line"));
    let output = ours_without_file(cluster, &args, &way.variables, "").await;
    without_accidents(cluster, &output)
}

/// A node's file, the address of the embedded store and the REST API of a member lead to the same cluster.
async fn all_ways_lead_to_the_same_cluster(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    let ways = ways(cluster);
    for line in ["list", "list -f json", "topology", "dsn", "history", "show-config", "version"] {
        let line = format!("{line} {SCOPE}");
        for way in &ways[1..] {
            // A replica may report a new position between two calls, so unequal outputs are compared again.
            let what = format!("{line} by {:?} equals that by {:?}", way.args, ways[0].args);
            cluster
                .wait(&what, || async {
                    let expected = call(cluster, &ways[0], &line).await;
                    let shown = call(cluster, way, &line).await;
                    let is_equal =
                        (expected.code, expected.stderr.as_str()) == (0, "") && shown == expected;
                    if is_equal { Ok(()) } else { Err(format!("{expected:?}\n{shown:?}")) }
                })
                .await;
        }
    }
    let lost = format!(
        "explain --cluster {SCOPE} --if-lost {},{}",
        cluster.nodes[0].name, cluster.nodes[1].name
    );
    for way in &ways {
        // Only the record of the store's voters tells that this is an outage.
        let output = call(cluster, way, &format!("--json {lost}")).await;
        assert!(output.code == 0 && output.stdout.contains("\"outage\""), "{output:?}");
    }
    Expected::CALM
}

async fn all_ways_change_the_same_cluster(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    for (ttl, way) in (31..).zip(&ways(cluster)) {
        for (line, expected) in [
            (format!("edit-config {SCOPE} --force -s ttl={ttl}"), "Configuration changed"),
            (format!("pause {SCOPE} --wait"), "Success: cluster management is paused"),
            (format!("resume {SCOPE} --wait"), "Success: cluster management is resumed"),
            (format!("restart {SCOPE} -r replica --any --force"), "Success: restart on member "),
            (format!("wait all-streaming {SCOPE}"), "all standbys stream"),
            (format!("switchover {SCOPE} --force"), "Successfully switched over to "),
            (format!("wait all-streaming {SCOPE}"), "all standbys stream"),
            (format!("health {SCOPE}"), "is healthy"),
        ] {
            let output = call(cluster, way, &line).await;
            let is_done = output.code == 0 && output.stdout.contains(expected);
            assert!(is_done, "{line} by {:?}: {output:?}\n{}", way.args, cluster.report());
        }
        let stored = cluster.get(0, "/config").await.expect("an answer").json();
        assert_eq!(stored["ttl"], ttl, "by {:?}", way.args);
    }
    Expected::new_leaders(3)
}

/// No wrong answer with the exit code 0.
async fn failures_are_not_taken_for_success(test: &mut NetworkTest) -> Expected {
    let (entry, gone) = (test.replica(), test.other_replica());
    let cluster = &mut test.cluster;
    let [by_file, ..] = ways(cluster);
    let by_url = by_member(cluster, entry);
    // A day is far beyond the test's own time limit: the name of another cluster is no reason to wait.
    for line in ["list another", "wait leader another --timeout 86400"] {
        let output = call(cluster, &by_url, line).await;
        let is_refused = output.code == 1 && output.stderr.contains("not to another");
        assert!(is_refused && !output.stderr.contains("dummy"), "{output:?}");
    }

    // The difference is printed before the change is stored.
    let change = ["edit-config", "--force", "-s", "ttl=37"].map(String::from);
    let mut to_full_disk = command(cluster, &[&by_file.args[..], &change].concat(), &[]);
    to_full_disk
        .stdout(std::fs::File::create("/dev/full").expect("the device"))
        .stderr(Stdio::null());
    assert_eq!(to_full_disk.status().await.expect("hathi starts").code(), Some(1));
    assert!(call(cluster, &by_file, "show-config").await.stdout.contains("ttl: 37"));

    cluster.stop_agent(gone).await;
    let is_missed = || async {
        let output = call(cluster, &by_url, "health").await;
        let is_named = output.code == 1 && output.stdout.contains("is gone since");
        if is_named { Ok(()) } else { Err(format!("{output:?}")) }
    };
    cluster.wait("the member is missed", is_missed).await;
    cluster.start_agent(gone);
    Expected::CALM
}

/// Through a tunnel, whose address no member has, the login in the URL permits a change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_works_through_a_tunnel() {
    let mut options = ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi());
    options.nodes = 1;
    options.local =
        json!({"restapi": {"authentication": {"username": "ops", "password": "a@b:c"}}});
    let cluster = &Cluster::start(options).await;
    let tunnel = Proxy::start(cluster.nodes[0].rest_port);
    let way = |login: &str| by_api(cluster, &format!("{login}127.0.0.1:{}", tunnel.port));
    let output = call(cluster, &way(""), "wait leader --timeout 240").await;
    assert_eq!(output.code, 0, "{output:?}\n{}", cluster.report());

    let change = "edit-config --force -s ttl=37";
    for login in ["", "ops:dummy@"] {
        let output = call(cluster, &way(login), change).await;
        let is_refused = output.code == 1 && output.stderr.contains("give the login");
        assert!(is_refused && !output.stderr.contains("dummy"), "{output:?}");
    }
    assert!(!call(cluster, &way(""), "show-config").await.stdout.contains("ttl: 37"));
    let output = call(cluster, &way("ops:a%40b%3Ac@"), change).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert!(call(cluster, &way(""), "show-config").await.stdout.contains("ttl: 37"));

    // Without the login a secret is masked. Commands that read still work, and nothing stores the mask.
    let (stranger, operator) = (way(""), way("ops:a%40b%3Ac@"));
    let large = format!("edit-config --force -q -s a={0} -s b={0}", "x".repeat(100_000));
    for (way, line, code, words) in [
        (&operator, "edit-config --force -p app.salt=dummy", 0, "changed"),
        (&stranger, "show-config", 0, "app.salt: '***'"),
        (&stranger, "wait no-pending-restart --timeout 240", 0, ""),
        (&stranger, "dcs save -", 1, ""),
        (&operator, "edit-config --force -p app.salt=***", 1, "app.salt: *** stands for"),
        (&operator, &large, 1, "the limit is 196608"),
        (&operator, "show-config", 0, "app.salt: dummy"),
    ] {
        let output = call(cluster, way, line).await;
        let has_words = output.stdout.contains(words) || output.stderr.contains(words);
        assert!(output.code == code && has_words, "{line:.80}: {output:?}");
    }
}

steps! {
    full: all_ways_lead_to_the_same_cluster, all_ways_change_the_same_cluster, failures_are_not_taken_for_success;
}
