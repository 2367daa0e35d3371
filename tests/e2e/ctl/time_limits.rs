//! What the real patronictl waits for without end, or does not wait for at all: a silent member, a silent DCS, and
//! requests whose end only the DCS shows.

use super::programs::{Output, ours, ours_without_file};
use super::records;
use super::scripted_members::ScriptedMembers;
use hathi_test_support::Cluster;
use serde_json::json;
use std::net::{TcpListener, TcpStream};

fn contains(output: &Output, texts: &[&str]) -> bool {
    let all = format!("{}{}", output.stdout, output.stderr);
    texts.iter().all(|text| all.contains(text))
}

/// Each of these calls ends by itself, and names what it waited for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silence_costs_a_time_limit() {
    let cluster = records::without_agents().await;
    tokio::join!(
        a_silent_member(&cluster),
        a_member_that_takes_no_connection(&cluster),
        a_member_that_works_on_a_request(&cluster),
        a_member_that_vanishes_meanwhile(&cluster),
        a_pause_without_an_answer(&cluster),
        a_silent_dcs(&cluster)
    );
}

async fn a_silent_member(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "silent").await;
    members.hold("", usize::MAX);
    let output = ours(cluster, "reload silent b --force").await;
    // The member may have reloaded its configuration.
    assert_eq!(output.code, 3, "{output:?}");
    assert!(contains(&output, &["Error: member b: http://", ": no answer in time"]), "{output:?}");
}

/// The time limit of a connection is a shorter one, which nothing extends.
async fn a_member_that_takes_no_connection(cluster: &Cluster) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound port");
    // One connection fills the queue. The kernel drops the first packet of every other one.
    rustix::net::listen(&listener, 0).expect("a shorter queue");
    let _waiting = TcpStream::connect(address).expect("a place in the queue");
    let record = json!({"api_url": format!("http://{address}/patroni"), "role": "replica"});
    records::write(cluster, "full/members/a", &record).await;
    let output = ours(cluster, "--time-limit 3600 reload full --force").await;
    assert_eq!(output.code, 1, "{output:?}");
    assert!(contains(&output, &["Error: member a: http://"]), "{output:?}");
}

/// A restart is answered only after the third question whether the member is still there, which comes later than the
/// time limit of quick requests.
async fn a_member_that_works_on_a_request(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "busy").await;
    members.hold("POST", 4);
    let output = ours(cluster, "restart busy b --force").await;
    assert!(contains(&output, &["Success: restart on member b"]), "{output:?}");
    let requests = members.take_requests();
    let questions = requests.iter().filter(|request| request.line == "GET /liveness").count();
    assert!(questions >= 3, "{requests:?}");
}

async fn a_member_that_vanishes_meanwhile(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "vanishing").await;
    members.hold("", usize::MAX);
    let output = ours(cluster, "restart vanishing b --force").await;
    assert_eq!(output.code, 3, "{output:?}");
    let expected = "Error: member b: it no longer answers while it works on the request";
    assert!(contains(&output, &[expected]), "{output:?}");
}

async fn a_pause_without_an_answer(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "frozen").await;
    for (held, code, is_sent) in [("", 1, false), ("PATCH", 3, true)] {
        members.hold(held, usize::MAX);
        // On a slow machine the limit may end the command at an earlier step.
        let attempt = || async {
            let output = ours(cluster, "--time-limit 3 pause frozen").await;
            let has_change =
                members.take_requests().iter().any(|request| request.line == "PATCH /config");
            if is_sent && !has_change {
                Err(format!("{output:?}"))
            } else {
                Ok((output, has_change))
            }
        };
        let (output, has_change) = cluster.wait("the step under test", attempt).await;
        assert_eq!((output.code, has_change), (code, is_sent), "{output:?}");
    }
}

async fn a_silent_dcs(cluster: &Cluster) {
    // The kernel takes the connections.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound port").to_string();
    let url = format!("etcd3://{address}");
    let arguments = ["-d", &url, "list", "demo"].map(str::to_owned);
    let output = ours_without_file(cluster, &arguments, &[], "").await;
    assert_eq!((output.code, output.stdout.as_str()), (1, ""), "{output:?}");
    let expected = format!("Error: no answer from http://{address} within ");
    assert!(contains(&output, &[&expected]), "{output:?}");
}

/// Each member answers only when the last one has its request, too. The lines have their usual order.
#[tokio::test]
async fn members_are_asked_at_the_same_time() {
    let cluster = records::without_agents().await;
    let members = ScriptedMembers::start(&cluster, "demo").await;
    for (line, requests, expected) in [
        ("reload demo --force", 3, "No changes to apply on member "),
        ("version demo", 3, ": failed to get version: "),
        // Only `b` and `c` have a scheduled restart.
        ("flush demo restart --force", 2, " scheduled restart for member "),
    ] {
        members.hold("", requests);
        let output = ours(&cluster, line).await;
        assert_eq!(members.take_requests().len(), requests, "{line}: {output:?}");
        let lines: Vec<&str> =
            output.stdout.lines().filter(|line| line.contains(expected)).collect();
        let is_about = |(line, name): (&&str, &str)| {
            line.starts_with(&format!("{name}:")) || line.ends_with(&format!(" {name}"))
        };
        let is_in_order = lines.len() == 3 && lines.iter().zip(["a", "b", "c"]).all(is_about);
        assert!(is_in_order, "{line}: {output:?}");
    }
}

/// A request whose end no member tells is followed in the DCS. It is written there only after all members were asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dcs_shows_how_a_switchover_ends() {
    let cluster = records::without_agents().await;
    tokio::join!(
        an_end_that_the_dcs_shows(&cluster),
        a_request_that_no_member_takes(&cluster),
        an_end_that_stays_unknown(&cluster),
        a_failover_that_patroni_calls_a_success(&cluster)
    );
}

const UNKNOWN: (&str, &str, u16, &str) =
    ("a", "POST /switchover", 503, "Switchover status unknown");

async fn an_end_that_the_dcs_shows(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "told").await;
    members.reply(&[UNKNOWN]);
    // As the leader would have written it.
    records::write(cluster, "told/failover", &json!({"leader": "a", "member": "b"})).await;
    let new_leader = async {
        cluster
            .wait("the request", || async {
                match members.take_requests().as_slice() {
                    [] => Err("nothing".to_owned()),
                    _ => Ok(()),
                }
            })
            .await;
        records::write(cluster, "told/members/a", &json!({"role": "demoted"})).await;
        records::write(cluster, "told/leader", &json!("b")).await;
    };
    let switchover = ours(cluster, "switchover told --force --candidate b");
    let (output, ()) = tokio::join!(switchover, new_leader);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(contains(&output, &[" Successfully switched over to \"b\"\n"]), "{output:?}");
}

async fn a_request_that_no_member_takes(cluster: &Cluster) {
    drop(ScriptedMembers::start(cluster, "gone").await);
    let new_leader = async {
        let request = cluster
            .wait("the request in the DCS", || async {
                records::read(cluster, "gone/failover").await.ok_or_else(|| "nothing".to_owned())
            })
            .await;
        assert_eq!(request, json!({"leader": "a", "member": "b"}));
        records::write(cluster, "gone/members/a", &json!({"role": "demoted"})).await;
        records::write(cluster, "gone/leader", &json!("b")).await;
    };
    let switchover = ours(cluster, "switchover gone --force --candidate b");
    let (output, ()) = tokio::join!(switchover, new_leader);
    assert_eq!(output.code, 0, "{output:?}");
    let expected = [
        "member a: http://",
        "member b: http://",
        "member c: http://",
        " Could not switchover using Patroni api, falling back to DCS\n",
        " Successfully switched over to \"b\"\n",
    ];
    assert!(contains(&output, &expected), "{output:?}");
}

async fn a_failover_that_patroni_calls_a_success(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "crash").await;
    members.reply(&[("a", "POST /switchover", 200, "Successfully switched over to \"b\"")]);
    members.hold("POST", usize::MAX);
    let crash = async {
        let is_sent = || async {
            let requests = members.take_requests();
            let request = requests.iter().find(|request| request.line == "POST /switchover");
            request.map(drop).ok_or_else(|| "nothing".to_owned())
        };
        cluster.wait("the request", is_sent).await;
        records::delete(cluster, "crash/members/a").await;
        records::write(cluster, "crash/leader", &json!("b")).await;
        members.hold("POST", 0);
    };
    let (output, ()) = tokio::join!(ours(cluster, "switchover crash --force --candidate b"), crash);
    assert_eq!(output.code, 1, "{output:?}");
    assert!(contains(&output, &["A failover to \"b\" has taken place"]), "{output:?}");
}

async fn an_end_that_stays_unknown(cluster: &Cluster) {
    let members = ScriptedMembers::start(cluster, "unknown").await;
    members.reply(&[UNKNOWN]);
    records::write(cluster, "unknown/failover", &json!({"leader": "a", "member": "b"})).await;
    let output = ours(cluster, "switchover unknown --force --candidate b").await;
    assert_eq!(output.code, 3, "{output:?}");
    let expected = "Switchover result unknown, details: 503, Switchover status unknown\n";
    assert!(contains(&output, &[expected]), "{output:?}");
}

/// A command that gives up waiting tells that the cluster goes on.
#[tokio::test]
async fn a_wait_ends_before_the_cluster_is_ready() {
    let cluster = records::without_agents().await;
    let members = ScriptedMembers::start(&cluster, "demo").await;
    for (line, request, expected) in [
        (
            "demote-cluster demo --host 10.0.0.9 --force --timeout 0.5",
            "PATCH /config",
            "The change is stored: demo goes on with its demotion",
        ),
        (
            "reinit demo b --force --wait --timeout 0.5",
            "POST /reinitialize",
            "b: the reinitialize goes on",
        ),
    ] {
        members.reply(&[("b", "GET /patroni", 200, r#"{"state": "running"}"#)]);
        let output = ours(&cluster, line).await;
        assert_eq!(output.code, 3, "{line}: {output:?}");
        assert!(contains(&output, &[expected]), "{line}: {output:?}");
        let requests = members.take_requests();
        assert!(requests.iter().any(|received| received.line == request), "{line}: {requests:?}");
    }
}

/// Without the start of the old server, the end of a copy cannot be told.
#[tokio::test]
async fn a_member_without_a_status_is_not_reinitialized() {
    let cluster = records::without_agents().await;
    let members = ScriptedMembers::start(&cluster, "demo").await;
    let output = ours(&cluster, "reinit demo b --force --wait --timeout 0.5").await;
    assert_eq!(output.code, 1, "{output:?}");
    let requests = members.take_requests();
    assert!(requests.iter().all(|received| received.line.starts_with("GET ")), "{requests:?}");
}

/// Without questions, only a cluster without a leader is removed.
#[tokio::test]
async fn a_cluster_with_a_leader_is_not_removed_by_force() {
    let cluster = records::without_agents().await;
    drop(ScriptedMembers::start(&cluster, "demo").await);
    let config = async || records::read(&cluster, "demo/config").await;
    for (line, code) in [("remove demo --force", 2), ("remove demo --force --yes-i-am-aware", 1)] {
        let output = ours(&cluster, line).await;
        assert_eq!((output.code, config().await.is_some()), (code, true), "{line}: {output:?}");
    }
    records::delete(&cluster, "demo/leader").await;
    let output = ours(&cluster, "remove demo --force --yes-i-am-aware").await;
    assert_eq!((output.code, config().await), (0, None), "{output:?}");
}
