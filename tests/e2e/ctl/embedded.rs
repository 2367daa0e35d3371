//! The ways to a cluster that patronictl does not have: the embedded store, and the REST API of one member.

use super::comparison::without_accidents;
use super::pair::at_rest;
use super::programs::{Output, command, ours_without_file};
use hathi_test_support::proxy::Proxy;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store};
use serde_json::{Value, json};
use std::process::Stdio;

/// One way: the arguments before the command, and a variable.
struct Way {
    args: Vec<String>,
    variable: (&'static str, String),
}

fn ways(cluster: &Cluster) -> [Way; 3] {
    let file = cluster.nodes[0].yaml();
    let text = std::fs::read_to_string(&file).expect("the node's file");
    let raft = serde_json::from_str::<Value>(&text).expect("JSON")["raft"].clone();
    let text = |key: &str| raft[key].as_str().expect("a text").to_owned();
    let way = |option: &str, value: String, variable| Way {
        args: vec![option.to_owned(), value],
        variable,
    };
    let none = || ("UNUSED", String::new());
    [
        way("-c", file.display().to_string(), none()),
        way(
            "-d",
            format!("raft://{}", text("self_addr")),
            ("PATRONI_RAFT_PASSWORD", text("password")),
        ),
        way("--api-url", format!("http://{}", cluster.nodes[1].rest()), none()),
    ]
}

async fn call(cluster: &Cluster, way: &Way, line: &str) -> Output {
    let mut args = way.args.clone();
    args.extend(shell_words::split(line).expect("a command line"));
    let variable = way.variable.clone();
    let output = ours_without_file(cluster, &args, &[variable], "").await;
    without_accidents(cluster, &output)
}

/// A node's file, the address of the embedded store and the REST API of a member lead to the
/// same cluster, for reading and for changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_ways_lead_to_the_same_cluster() {
    let mut options = ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi());
    options.dcs = json!({"loop_wait": 1});
    let cluster = Cluster::start(options).await;
    // The first records may still tell of a replica that lags.
    cluster.wait("a cluster at rest", || at_rest(&cluster)).await;
    let ways = ways(&cluster);
    let name = hathi_test_support::yaml::SCOPE;
    for line in ["list", "list -f json", "topology", "dsn", "history", "show-config", "version"] {
        let line =
            if line == "version" { format!("{line} {name}") } else { format!("{line} {name} ") };
        for way in &ways[1..] {
            // A replica may report a new position between two calls, so unequal outputs are compared again.
            let what = format!("{line} by {:?} equals that by {:?}", way.args, ways[0].args);
            cluster
                .wait(&what, || async {
                    let expected = call(&cluster, &ways[0], &line).await;
                    let shown = call(&cluster, way, &line).await;
                    let is_equal =
                        (expected.code, expected.stderr.as_str()) == (0, "") && shown == expected;
                    if is_equal { Ok(()) } else { Err(format!("{expected:?}\n{shown:?}")) }
                })
                .await;
        }
    }
    let lost = format!(
        "explain --cluster {name} --if-lost {},{}",
        cluster.nodes[0].name, cluster.nodes[1].name
    );
    for way in &ways {
        // Only the record of the store's voters tells that this is an outage.
        let output = call(&cluster, way, &format!("--json {lost}")).await;
        assert!(output.code == 0 && output.stdout.contains("\"outage\""), "{output:?}");
    }
    for (ttl, way) in (21..).zip(&ways) {
        for (line, expected) in [
            (format!("edit-config {name} --force -s ttl={ttl}"), "Configuration changed"),
            (format!("pause {name} --wait"), "Success: cluster management is paused"),
            (format!("resume {name} --wait"), "Success: cluster management is resumed"),
            (format!("restart {name} -r replica --any --force"), "Success: restart on member "),
            (format!("wait all-streaming {name}"), "all standbys stream"),
            (format!("switchover {name} --force"), "Successfully switched over to "),
            (format!("wait all-streaming {name}"), "all standbys stream"),
            (format!("health {name}"), "is healthy"),
        ] {
            let output = call(&cluster, way, &line).await;
            let is_done = output.code == 0 && output.stdout.contains(expected);
            assert!(is_done, "{line} by {:?}: {output:?}\n{}", way.args, cluster.report());
        }
        let stored = cluster.get(0, "/config").await.expect("an answer").json();
        assert_eq!(stored["ttl"], ttl, "by {:?}", way.args);
    }
    cluster.healthy().await;
}

/// No wrong answer with the exit code 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_are_not_taken_for_success() {
    let options = ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi());
    let mut cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let (entry, gone) = ((leader + 1) % 3, (leader + 2) % 3);
    let [by_file, ..] = ways(&cluster);
    let by_url = Way {
        args: vec!["--api-url".into(), format!("ops:dummy@{}", cluster.nodes[entry].rest())],
        variable: by_file.variable.clone(),
    };
    // A day is far beyond the test's own time limit: the name of another cluster is no reason to wait.
    for line in ["list another", "wait leader another --timeout 86400"] {
        let output = call(&cluster, &by_url, line).await;
        let is_refused = output.code == 1 && output.stderr.contains("not to another");
        assert!(is_refused && !output.stderr.contains("dummy"), "{output:?}");
    }

    // The difference is printed before the change is stored.
    let change = ["edit-config", "--force", "-s", "ttl=27"].map(String::from);
    let mut to_full_disk = command(&cluster, &[&by_file.args[..], &change].concat(), &[]);
    to_full_disk
        .stdout(std::fs::File::create("/dev/full").expect("the device"))
        .stderr(Stdio::null());
    assert_eq!(to_full_disk.status().await.expect("hathi starts").code(), Some(1));
    assert!(call(&cluster, &by_file, "show-config").await.stdout.contains("ttl: 27"));

    cluster.stop_agent(gone).await;
    let is_missed = || async {
        let output = call(&cluster, &by_url, "health").await;
        let is_named = output.code == 1 && output.stdout.contains("is gone since");
        if is_named { Ok(()) } else { Err(format!("{output:?}")) }
    };
    cluster.wait("the member is missed", is_missed).await;
}

/// Through a tunnel, whose address no member has, the login in the URL permits a change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_works_through_a_tunnel() {
    let mut options = ClusterOptions::new(Agent::Hathi, Store::Raft, crate::hathi());
    options.nodes = 1;
    options.local =
        json!({"restapi": {"authentication": {"username": "ops", "password": "a@b:c"}}});
    let cluster = Cluster::start(options).await;
    let tunnel = Proxy::start(cluster.nodes[0].rest_port);
    let way = |login: &str| Way {
        args: vec!["--api-url".into(), format!("{login}127.0.0.1:{}", tunnel.port)],
        variable: ("UNUSED", String::new()),
    };
    let output = call(&cluster, &way(""), "wait leader --timeout 240").await;
    assert_eq!(output.code, 0, "{output:?}\n{}", cluster.report());

    let change = "edit-config --force -s ttl=27";
    for login in ["", "ops:dummy@"] {
        let output = call(&cluster, &way(login), change).await;
        let is_refused = output.code == 1 && output.stderr.contains("give the login");
        assert!(is_refused && !output.stderr.contains("dummy"), "{output:?}");
    }
    assert!(!call(&cluster, &way(""), "show-config").await.stdout.contains("ttl: 27"));
    let output = call(&cluster, &way("ops:a%40b%3Ac@"), change).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert!(call(&cluster, &way(""), "show-config").await.stdout.contains("ttl: 27"));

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
        let output = call(&cluster, way, line).await;
        let has_words = output.stdout.contains(words) || output.stderr.contains(words);
        assert!(output.code == code && has_words, "{line:.80}: {output:?}");
    }
}
