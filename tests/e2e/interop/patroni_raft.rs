//! A cluster on Patroni's own Raft moves to the embedded store, as docs/patroni.md says.

use super::{options, patronictl, synchronous};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::process::Process;
use hathi_test_support::writers::{Pace, TABLE};
use hathi_test_support::{Agent, Cluster, ClusterOptions, Node, Store, Writers, check, sql, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Command;
use std::time::Instant;

const SLOTS: &str = "SELECT string_agg(slot_name, ',' ORDER BY slot_name) FROM pg_replication_slots \
                     WHERE slot_name LIKE 'kept%'";

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn three_nodes_move_without_a_failed_write() {
    let slots = json!({
        "kept_physical": {"type": "physical"},
        "kept_logical": {"type": "logical", "database": "postgres", "plugin": "test_decoding"},
    });
    let parameters = json!({"parameters": {"wal_level": "logical"}});
    let dcs = json!({"synchronous_mode": true, "slots": slots, "postgresql": parameters});
    let mut cluster = prepare(dcs).await;
    let leader = start_patroni(&mut cluster).await;
    // Patroni restarts a standby to give it a logical slot.
    wait_for_slots(&cluster).await;

    // The operator forgets the pause at the first node, and puts Patroni back.
    let first = (leader + 1) % 3;
    replace_agent(&mut cluster, first, Agent::Hathi).await;
    assert!(!cluster.await_end(first).await.success(), "{}", cluster.report());
    cluster.logged(first, "run `patronictl pause --wait`").await;
    assert_eq!(cluster.nodes[first].postmaster(), None, "{}", cluster.report());
    cluster.nodes[first].agent = Agent::Patroni;
    cluster.start_agent(first);

    move_to_hathi(&mut cluster, || ()).await;
    wait_for_slots(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_witness_replaces_the_controller() {
    let mut cluster =
        prepare(json!({"synchronous_mode": true, "synchronous_mode_strict": true})).await;
    cluster.change_file(2, |file| *file = json!({"scope": yaml::SCOPE, "raft": file["raft"]}));
    let third = cluster.nodes.pop().expect("three nodes");
    let start = |mut command: Command| {
        command.arg(third.yaml()).env_clear().current_dir(&third.dir);
        Process::start(command, &third.log())
    };
    let mut voter = start(Command::new(patroni_bin("patroni_raft_controller")));
    start_patroni(&mut cluster).await;

    let mut witness = Command::new(cluster.hathi());
    witness.arg("witness");
    let replace_voter = || {
        voter.signal(Signal::TERM);
        voter.ended().expect("the controller ends");
        voter = start(witness);
    };
    move_to_hathi(&mut cluster, replace_voter).await;
}

async fn prepare(dcs: Value) -> Cluster {
    Cluster::prepare(ClusterOptions { dcs, ..options(Store::Raft) }).await
}

/// Returns the leader.
async fn start_patroni(cluster: &mut Cluster) -> usize {
    (0..cluster.nodes.len()).for_each(|i| cluster.start_agent(i));
    cluster.healthy().await
}

async fn replace_agent(cluster: &mut Cluster, node: usize, to: Agent) {
    assert!(cluster.stop_agent(node).await.success(), "{}", cluster.report());
    cluster.nodes[node].agent = to;
    cluster.start_agent(node);
}

async fn wait_for_slots(cluster: &Cluster) {
    for node in &cluster.nodes {
        let has_both = || async {
            let slots = sql::value(node.pg(), SLOTS).await?;
            if slots == "kept_logical,kept_physical" { Ok(()) } else { Err(slots) }
        };
        cluster.wait("the permanent slots on every node", has_both).await;
    }
}

/// Moves a synchronous cluster while a client writes, and then lets its primary die. `replace_voter` runs between the
/// standbys and the primary.
async fn move_to_hathi(cluster: &mut Cluster, replace_voter: impl FnOnce()) {
    let leader = cluster.healthy().await;
    synchronous(cluster, "sync", 1).await;
    // `bootstrap.dcs` lacks these values, and the failover at the end needs the first one.
    let change = json!({"primary_start_timeout": 0, "note": "carried along"});
    let config = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer").json();
    assert_eq!(config["note"], "carried along", "{}", cluster.report());

    let primary = cluster.nodes[leader].pg();
    let table = format!("CREATE TABLE {TABLE} (id bigint PRIMARY KEY, node int)");
    sql::query(primary, &table).await.expect("the writer's table");
    let writers = Writers::on_ports(&[primary], Pace::Adaptive);
    let began = writers.accepts_after(Instant::now()).await.expect("a write").acked;
    let postmasters =
        |cluster: &Cluster| cluster.nodes.iter().map(Node::postmaster).collect::<Vec<_>>();
    let before = postmasters(cluster);

    patronictl(cluster, &["pause", "--wait"]);
    for node in &cluster.nodes {
        let is_paused = || async {
            let copy = std::fs::read_to_string(node.data().join("patroni.dynamic.json"));
            let copy = copy.map_err(|why| why.to_string())?;
            if copy.contains(r#""pause": true"#) { Ok(()) } else { Err(copy) }
        };
        cluster.wait("the pause in Patroni's copy of /config", is_paused).await;
    }
    for standby in (0..cluster.nodes.len()).filter(|i| *i != leader) {
        replace_agent(cluster, standby, Agent::Hathi).await;
        cluster.logged(standby, "do not resume the cluster in Patroni").await;
    }
    replace_voter();
    // The primary goes on although neither store has a majority.
    cluster.logged(leader, "PAUSE: DCS is not accessible").await;
    replace_agent(cluster, leader, Agent::Hathi).await;
    let is_carried = || async {
        let shown = cluster.get(leader, "/cluster").await?.json();
        if shown["pause"] == true { Ok(()) } else { Err(shown.to_string()) }
    };
    cluster.wait("the pause in the new store", is_carried).await;
    for words in ["wait all-streaming", "resume --wait"] {
        let (code, said) = cluster.run_ctl(leader, words).await;
        assert_eq!(code, 0, "{words}: {said}\n{}", cluster.report());
    }
    for node in 0..cluster.nodes.len() {
        cluster.decides_in_pause(node, false).await;
        assert_eq!(cluster.get(node, "/config").await.expect("an answer").json(), config);
    }
    assert_eq!(synchronous(cluster, "sync", 1).await, leader, "{}", cluster.report());
    writers.accepts_after(Instant::now()).await.expect("a write");
    let written = writers.stop().await;
    assert_eq!((written.refused, written.in_doubt), (0, 0), "{}", cluster.report());
    check::never_interrupted(cluster, &written, began);
    assert_eq!(postmasters(cluster), before, "{}", cluster.report());
    let log = std::fs::read_to_string(cluster.nodes[leader].log()).expect("the leader's log");
    assert!(!log.contains("synchronous_standby_names is now"), "{}", cluster.report());

    cluster.kill_postmaster(leader);
    cluster.another_leader(leader).await;
    check::verify(cluster, &written, &[]).await;
    // Patroni's files are still there, and no longer ask for a pause.
    replace_agent(cluster, leader, Agent::Hathi).await;
    cluster.healthy().await;
}
