//! The way of a cluster from Patroni's defaults to hathi's, and fast failover in a cluster of two.

use super::faults::{has_marks, mark, prepare, start};
use super::options;
use hathi_test_support::fast_failover::looks_armed;
use hathi_test_support::process::pause_pid;
use hathi_test_support::{Cluster, Store};
use rustix::process::Signal;
use serde_json::json;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

/// Runs a command once.
async fn run(cluster: &Cluster, words: &str, status: i32, text: &str) {
    let (code, said) = cluster.run_ctl(0, words).await;
    assert!(code == status && said.contains(text), "{words}: {said}");
}

/// Waits until a command that changes nothing has this outcome.
async fn says(cluster: &Cluster, words: &str, status: i32, text: &str) -> String {
    let probe = || async {
        let (code, said) = cluster.run_ctl(0, words).await;
        if code == status && said.contains(text) { Ok(said) } else { Err(said) }
    };
    cluster.wait(text, probe).await
}

/// The embedded store cannot give the lock to the standby without the primary's vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_of_two_serves_while_the_other_agent_is_away() {
    let mut options = options(Store::Raft);
    options.nodes = 2;
    let cluster = Cluster::start(options).await;
    let primary = cluster.wait("fast failover", || looks_armed(&cluster)).await;
    cluster.signal_agent(1 - primary, Signal::STOP);
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let status = cluster.get(primary, "/primary").await.map(|answer| answer.status);
        assert_eq!(status, Ok(200), "{}", cluster.report());
    }
    cluster.signal_agent(1 - primary, Signal::CONT);
    assert_eq!(cluster.healthy().await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_defaults_replace_nothing_that_the_operator_has_not_seen() {
    let mut cluster = prepare(2, json!({"synchronous_mode": false})).await;
    start(&mut cluster).await;
    let set_names = |names: &str| {
        cluster.change_file(0, |file| {
            file["postgresql"]["parameters"]["synchronous_standby_names"] = json!(names);
        });
    };
    set_names("absent");
    says(&cluster, "use-defaults", 1, "your own synchronous_standby_names").await;
    set_names("");
    says(&cluster, "use-defaults", 1, "Each commit will wait").await;

    let mut command = tokio::process::Command::new(cluster.hathi());
    command.args(["ctl", "-c"]).arg(cluster.nodes[0].yaml()).arg("use-defaults");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut asking = command.spawn().expect("hathi ctl");
    let mut printed = BufReader::new(asking.stdout.take().expect("a pipe")).lines();
    while !printed.next_line().await.unwrap().expect("the costs").contains("Each commit") {}
    run(&cluster, "pause --wait", 0, "").await;
    asking.stdin.take().expect("a pipe").write_all(b"y\n").await.unwrap();
    let said = String::from_utf8(asking.wait_with_output().await.unwrap().stderr).unwrap();
    assert!(said.contains("has changed meanwhile"), "{said}");
    run(&cluster, "resume --wait", 0, "").await;

    cluster.kill_agent(0);
    run(&cluster, "use-defaults --force", 1, "no leader that answers").await;
    run(&cluster, "show-config", 0, "synchronous_mode: false").await;
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_command_leads_from_patronis_defaults_to_fast_failover() {
        let of_autobase = json!({
            "master_start_timeout": 300, "synchronous_mode": false, "synchronous_mode_strict": false,
            "synchronous_node_count": 1,
        });
        let mut cluster = prepare(3, of_autobase).await;
        start(&mut cluster).await;
        let forget = "edit-config --force -s automatic_node_count=null -s check_timeline=null -s fast_failover=null";
        run(&cluster, forget, 0, "").await;
        says(&cluster, "list", 0, "a hung one for 300 s").await;
        let said = says(&cluster, "health", 0, "To shorten that").await;
        let advised =
            said.split('`').find_map(|it| it.strip_prefix("hathi ctl use-")).expect("advice");
        let command = format!("use-{advised} --force");

        run(&cluster, "pause --wait", 0, "").await;
        run(&cluster, &command, 1, "the cluster is paused").await;
        run(&cluster, "resume --wait", 0, "").await;
        let (code, said) = cluster.run_ctl(0, &command).await;
        let lines = ["-master_start_timeout: 300", "Each commit will wait", "Success", "for 1 s"];
        assert!(code == 0 && lines.iter().all(|it| said.contains(it)), "{said}");
        run(&cluster, "use-defaults", 0, "has the defaults already").await;
        says(&cluster, "show-config", 0, "synchronous_mode_strict: true").await;
        assert!(!says(&cluster, "list", 0, "on, armed").await.contains("To shorten"));

        mark(&cluster, 0, "second").await;
        cluster.nodes[0].server_processes(&[""]).into_iter().for_each(pause_pid);
        let successor = cluster.another_leader(0).await;
        has_marks(&cluster, successor, "first second").await;
    }
}
