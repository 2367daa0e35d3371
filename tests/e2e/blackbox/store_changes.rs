//! `hathi ctl dcs` on running clusters. Nodes that join are in `init`, and a lost majority is in `runbooks`.

use super::options;
use super::slots::ready;
use hathi_test_support::{
    Agent, Cluster, ClusterOptions, Etcd, EtcdVersion, Store, Writers, check, ports, sql,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Instant;

/// Repeats a command until it ends with this code and prints these words.
async fn says(cluster: &Cluster, i: usize, words: &str, code: i32, expected: &str) -> String {
    let probe = || async {
        let (actual, said) = cluster.run_ctl(i, words).await;
        if actual == code && said.contains(expected) {
            Ok(said)
        } else {
            Err(format!("{actual}: {said}"))
        }
    };
    cluster.wait(&format!("{expected:?} from {words}"), probe).await
}

async fn succeeds(cluster: &Cluster, i: usize, words: &str) -> String {
    let (code, said) = cluster.run_ctl(i, words).await;
    assert_eq!(code, 0, "{words}: {said}\n{}", cluster.report());
    said
}

/// Starts a command, and kills it when it has printed these words.
async fn interrupt_at(cluster: &Cluster, i: usize, words: &str, expected: &str) {
    let mut process = cluster.start_ctl(i, words);
    let probe = || async {
        let said = std::fs::read_to_string(process.log()).unwrap();
        if said.contains(expected) { Ok(()) } else { Err(said) }
    };
    cluster.wait(expected, probe).await;
    process.kill();
}

fn postmasters(cluster: &Cluster) -> Vec<Option<u32>> {
    cluster.nodes.iter().map(|node| node.postmaster()).collect()
}

/// Moves the cluster as an operator does whose terminal dies at each step. The primary's agent goes first or last.
async fn move_to(
    cluster: &Cluster,
    url: &str,
    section: impl Fn(usize) -> Value,
    order: [usize; 3],
) {
    let command = format!("dcs move --force --to {url}");
    interrupt_at(cluster, 0, &command, "If this command is interrupted").await;
    interrupt_at(cluster, 0, &command, "The cluster is paused").await;
    for i in order {
        let replacements = || {
            std::fs::read_to_string(cluster.nodes[i].log())
                .unwrap()
                .matches("replaces the previous agent")
                .count()
        };
        let before = replacements();
        cluster.change_file(i, |file| {
            hathi_test_support::yaml::merge(
                file,
                &json!({"raft": null, "etcd": null, "etcd3": null}),
            );
            hathi_test_support::yaml::merge(file, &section(i));
        });
        cluster.signal_agent(i, Signal::USR2);
        cluster
            .wait("the new agent", || async {
                (replacements() > before).then_some(()).ok_or_else(String::new)
            })
            .await;
        if i != order[2] {
            interrupt_at(cluster, 0, &command, "The cluster is paused").await;
        }
    }
    assert!(succeeds(cluster, 0, &command).await.contains("is resumed"));
    says(cluster, 0, "health", 0, "is healthy").await;
}

/// The whole way from Patroni on etcd's v2 API to the v3 API of the same server.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_of_patroni_moves_from_etcd_v2_to_v3() {
    let mut options = options(Store::EtcdV2 { members: 1 }).with_patronis_defaults();
    options.agent = Agent::Patroni;
    let mut cluster = Cluster::start(options).await;
    let first = cluster.healthy().await;
    for i in [(first + 1) % 3, (first + 2) % 3, first] {
        crate::interop::change_agent(&mut cluster, i, Agent::Hathi).await;
    }
    let (leader, hosts) = (cluster.healthy().await, cluster.etcd.as_ref().unwrap().hosts());
    says(&cluster, 0, "health", 0, "is healthy").await;
    let warning = "uses the v2 API, which etcd 3.6 does not have";
    let (code, said) = cluster.run_ctl(0, "doctor").await;
    assert!(
        code != 0 && said.contains(warning) && said.contains("dcs move --to etcd3://"),
        "{said}"
    );
    let history = says(&cluster, 0, "history", 0, &cluster.nodes[leader].name).await;
    let config = succeeds(&cluster, 0, &format!("-d etcd://{hosts} show-config")).await;
    let (before, writers) = (postmasters(&cluster), Writers::start(&cluster).await);
    let began = Instant::now();

    let order = [(leader + 1) % 3, (leader + 2) % 3, leader];
    move_to(&cluster, &format!("etcd3://{hosts}"), |_| json!({"etcd3": {"hosts": hosts}}), order)
        .await;

    let lock = format!("/service/{}/leader", hathi_test_support::yaml::SCOPE);
    assert_eq!(
        cluster.etcd.as_ref().unwrap().value(&lock),
        Some(cluster.nodes[leader].name.clone())
    );
    assert!(!cluster.run_ctl(0, "doctor").await.1.contains(warning));
    assert_eq!(succeeds(&cluster, 2, "history").await, history);
    assert_eq!(succeeds(&cluster, 2, "show-config").await, config);
    assert_eq!(postmasters(&cluster), before, "{}", cluster.report());
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, began);
    check::verify(&cluster, &written, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_moves_dies_and_is_removed() {
    // The certificates of `hathi init` lack the name to which the node moves.
    let mut cluster = Cluster::start(options(Store::Raft).with_patronis_defaults()).await;
    let leader = ready(&cluster).await;
    let (moved, lost) = ((leader + 1) % 3, (leader + 2) % 3);
    let name = cluster.nodes[lost].name.clone();
    let writers = Writers::start(&cluster).await;
    let began = Instant::now();
    cluster.stop_agent(moved).await;
    let address = format!("localhost:{}", ports::free_port());
    cluster.change_file(moved, |file| file["raft"]["self_addr"] = json!(address));
    cluster.start_agent(moved);
    assert!(
        says(&cluster, leader, "dcs status", 0, &address).await.contains("3 of 3 voters answer")
    );
    ready(&cluster).await;
    assert!(
        cluster.run_ctl(leader, "doctor --all").await.1.contains("raft.partner_addrs: differs")
    );

    cluster.kill_node(lost);
    let warning =
        format!("2 of 3 voters answer: the next failure stops writes ({name} is gone since 20");
    assert_eq!(
        says(&cluster, leader, "health", 1, "(dcs_voters)").await.matches(&warning).count(),
        1
    );
    assert!(cluster.run_ctl(leader, "doctor").await.1.contains(&warning));
    // This command waits only a second for the problems of the members.
    says(&cluster, leader, "list", 0, &warning).await;
    says(&cluster, leader, "dcs status", 1, "| gone since 20").await;
    let metrics = cluster.get(leader, "/metrics").await.unwrap().body;
    assert!(
        metrics
            .lines()
            .any(|line| line.starts_with("hathi_dcs_voters_answering{") && line.ends_with(" 2")),
        "{metrics}"
    );
    for (i, why) in [(leader, "has the leader lock"), (moved, "no majority")] {
        let (code, said) =
            cluster.run_ctl(leader, &format!("dcs remove --force {}", cluster.nodes[i].name)).await;
        assert!(code == 1 && said.contains(why), "{said}");
    }
    assert_eq!(
        cluster.run_ctl(leader, &format!("dcs remove {name}")).await.0,
        1,
        "nobody has confirmed"
    );
    // Wherever this one dies, the next one finishes.
    let command = format!("dcs remove --force {name}");
    let mut first = cluster.start_ctl(moved, &command);
    says(&cluster, leader, "dcs status", 0, "2 of 2 voters").await;
    first.kill();
    succeeds(&cluster, leader, &command).await;
    let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
    for i in [leader, moved] {
        super::problems::shows(&cluster, i, &slots, "0").await;
    }
    // Both of the two voters are needed.
    says(&cluster, leader, "health", 1, "cluster survives no failure").await;

    for _again in 0..2 {
        cluster.start_agent(lost);
        assert!(!cluster.await_end(lost).await.success());
    }
    let log = std::fs::read_to_string(cluster.nodes[lost].log()).unwrap();
    assert_eq!(
        log.matches(&format!("hathi: {name} was removed from the store at")).count(),
        2,
        "{log}"
    );
    assert_eq!(cluster.nodes[lost].postmaster(), None);

    // As its message says.
    std::fs::remove_dir_all(cluster.nodes[lost].store_data()).unwrap();
    cluster.start_agent(lost);
    assert_eq!(cluster.healthy().await, leader);
    says(&cluster, lost, "dcs status", 0, "3 of 3 voters").await;
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, began);
    check::verify(&cluster, &written, &[]).await;

    // A node removes itself, and stops its server in spite of a pause.
    succeeds(&cluster, lost, "pause --wait").await;
    succeeds(&cluster, lost, &command).await;
    cluster.await_end(lost).await;
    assert_eq!(cluster.nodes[lost].postmaster(), None);
}

/// All members lose the store, and the file brings back what they cannot know.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_saved_store_is_restored() {
    let mut cluster = Cluster::start(options(Store::Raft)).await;
    ready(&cluster).await;
    succeeds(&cluster, 0, "switchover --force").await;
    let history = says(&cluster, 0, "history", 0, "| switchover").await;
    ready(&cluster).await;
    succeeds(&cluster, 0, "edit-config --force -p work_mem=7MB").await;
    succeeds(&cluster, 0, "pause --wait").await;
    succeeds(&cluster, 0, "dcs save saved.json").await;
    let file = cluster.nodes[0].yaml().display().to_string();
    for command in ["save", "restore --force"] {
        let (code, said) = cluster.run_ctl(0, &format!("dcs {command} {file}")).await;
        assert!(code == 1 && said.contains("is not a file from `dcs save`"), "{said}");
    }
    succeeds(&cluster, 0, "edit-config --force -p work_mem=9MB").await;
    for i in 0..3 {
        cluster.stop_agent(i).await;
        std::fs::remove_dir_all(cluster.nodes[i].store_data()).unwrap();
    }
    (0..3).for_each(|i| cluster.start_agent(i));
    let leader = cluster.healthy().await;
    says(&cluster, 0, "resume --wait", 0, "resumed").await;
    for _again in 0..2 {
        succeeds(&cluster, 1, "dcs restore --force saved.json").await;
    }
    super::problems::shows(&cluster, leader, "SHOW work_mem", "7MB").await;
    assert_eq!(succeeds(&cluster, 0, "history").await, history);
    says(&cluster, 0, "health", 0, "is healthy").await;
    sql::query(cluster.nodes[leader].pg(), "CREATE TABLE t ()").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn other_stores_tell_what_they_know() {
    for (store, expected) in [
        (Store::Consul { members: 1 }, "1 of 1 voters answer"),
        (Store::Redis, "redis does not report its voters; it answers"),
    ] {
        says(&Cluster::prepare(options(store)).await, 0, "dcs status", 0, expected).await;
    }
    let mut cluster = Cluster::start(options(Store::Etcd { members: 3 })).await;
    let leader = ready(&cluster).await;
    assert_eq!(
        says(&cluster, 0, "dcs status", 0, "3 of 3 voters answer")
            .await
            .matches("| leader")
            .count(),
        1
    );
    let standby = (leader + 1) % 3;
    // Its member of etcd dies with it.
    cluster.kill_node(standby);
    says(&cluster, 0, "dcs status", 1, "2 of 3 voters answer: the next failure stops writes").await;
    assert!(cluster.run_ctl(0, "doctor").await.1.contains("2 of 3 voters answer"));
    let said = says(
        &cluster,
        leader,
        "health",
        1,
        &format!("{} is gone since 20", cluster.nodes[standby].name),
    )
    .await;
    assert!(!said.contains("the member with slot"), "{said}");
    let command = format!("dcs remove {}", cluster.nodes[standby].name);
    assert!(said.contains(&command), "{said}");
    succeeds(&cluster, leader, &format!("{command} --force")).await;
    says(&cluster, leader, "health", 1, "the store would have no majority with 1 of 3 voters")
        .await;
    cluster.restart_members();
    says(&cluster, leader, "health", 0, "survives 1 failure").await;
}

/// The record of the dead member outlasts the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_tells_what_etcd_does_not() {
    let mut cluster = Cluster::start(ClusterOptions {
        nodes: 2,
        dcs: json!({"ttl": 600}),
        ..options(Store::Etcd { members: 1 })
    })
    .await;
    let leader = ready(&cluster).await;
    says(&cluster, leader, "health", 0, "no failure (the store has one server)").await;
    says(&cluster, leader, "explain", 0, "the store would have no majority with 0 of 1 voters")
        .await;
    cluster.kill_node(1 - leader);
    let said = says(&cluster, leader, "list", 0, "| gone").await;
    assert!(said.contains("no running standby would be left"), "{said}");
    let shown = cluster.get(leader, "/cluster").await.expect("an answer").json();
    assert_eq!(shown["members"][1 - leader]["state"], "streaming", "{shown}");
    cluster.start_agent(1 - leader);
    says(&cluster, leader, "health", 0, "is healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_moves_to_etcd_and_back() {
    let cluster = Cluster::start(options(Store::Raft)).await;
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    ready(&cluster).await;
    succeeds(&cluster, 0, "switchover --force").await;
    let leader = ready(&cluster).await;
    says(&cluster, 0, "health", 0, "is healthy").await;
    let history = says(&cluster, 0, "history", 0, "| switchover").await;
    succeeds(&cluster, 0, "edit-config --force -p work_mem=7MB").await;
    let config = succeeds(&cluster, 0, "show-config").await;
    let (before, writers) = (postmasters(&cluster), Writers::start(&cluster).await);
    let began = Instant::now();

    let given_up =
        format!("dcs move --force --progress-file given-up --to etcd3://{}", etcd.hosts());
    interrupt_at(&cluster, 0, &given_up, "The cluster is paused").await;
    succeeds(&cluster, 0, "resume --wait").await;
    let (code, said) = cluster.run_ctl(0, &given_up).await;
    assert!(code == 1 && said.contains("was resumed in the old store"), "{said}");

    let order = [(leader + 1) % 3, (leader + 2) % 3, leader];
    move_to(
        &cluster,
        &format!("etcd3://{}", etcd.hosts()),
        |_| json!({"etcd3": {"hosts": etcd.hosts()}}),
        order,
    )
    .await;
    assert!(succeeds(&cluster, 1, "dcs status").await.contains("etcd3"));
    let (code, said) =
        cluster.run_ctl(0, &format!("dcs move --force --to etcd3://{}", etcd.hosts())).await;
    assert!(code == 1 && said.contains("runs in that store already"), "{said}");

    let members: Vec<_> =
        ports::free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let raft = |i: usize| {
        let data_dir = cluster.nodes[i].dir.join("new-raft");
        json!({"raft": {"self_addr": members[i], "partner_addrs": members, "data_dir": data_dir, "password": "dummy"}})
    };
    move_to(
        &cluster,
        &format!("raft://:dummy@{}", members.join(",")),
        raft,
        [leader, order[0], order[1]],
    )
    .await;

    assert_eq!(succeeds(&cluster, 2, "history").await, history);
    assert_eq!(succeeds(&cluster, 2, "show-config").await, config);
    assert_eq!(
        (cluster.healthy().await, postmasters(&cluster)),
        (leader, before),
        "{}",
        cluster.report()
    );
    let written = writers.stop().await;
    check::never_interrupted(&cluster, &written, began);
    check::verify(&cluster, &written, &[]).await;
}
