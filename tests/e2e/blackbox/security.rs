//! Secrets and strangers, on a running cluster. (docs/security.md)

use super::options;
use super::problems::{ready, reload};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::certs::Certs;
use hathi_test_support::process::Process;
use hathi_test_support::{Cluster, Flood, Store, Writers, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Changes the file of one node after the other, and reloads its agent.
async fn change_node_by_node(
    cluster: &Cluster,
    writers: &Writers,
    change: impl Fn(usize) -> Value,
) {
    let leader = cluster.healthy().await;
    for i in 0..cluster.nodes.len() {
        reload(cluster, i, |file| yaml::merge(file, &change(i))).await;
        // A write to the store shows that this member is with the majority.
        let round = json!({"round": format!("{:?}", Instant::now())});
        cluster
            .wait("a write through this member", || async {
                let answer = cluster.send(i, "PATCH", "/config", round.clone()).await?;
                if answer.status == 200 { Ok(()) } else { Err(answer.body) }
            })
            .await;
        let accepted = writers.accepts_after(Instant::now()).await;
        assert_eq!(accepted.map(|accepted| accepted.node), Ok(leader), "{}", cluster.report());
    }
}

/// The test follows the steps of docs/security.md#change-all-passwords and docs/security.md#turn-on-tls.
async fn the_store_changes_its_credentials_under_writers(test: &mut NetworkTest) -> Expected {
    let (cluster, writers) = (&test.cluster, &test.writers);
    let postmasters = || cluster.nodes.iter().map(|node| node.postmaster()).collect::<Vec<_>>();
    let before = postmasters();
    let first = Vec::from_iter(cluster.nodes.iter().map(|node| node.file()["raft"].clone()));
    let rounds: [fn(&Value) -> Value; _] = [
        |_| json!({"cacert": null, "cert": null}),
        |first| json!({"password": "dummy-new", "previous_password": first["password"]}),
        |first| json!({"previous_password": null, "cacert": first["cacert"], "cert": first["cert"]}),
        |_| json!({"password": null}),
    ];
    for round in rounds {
        change_node_by_node(cluster, writers, |i| json!({"raft": round(&first[i])})).await;
    }
    assert_eq!(postmasters(), before, "{}", cluster.report());
    Expected::CALM
}

mod exclusive {
    use super::*;

    /// For longer than a lease, strangers move no leader.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_flood_moves_no_leader() {
        let cluster = Cluster::start(options(Store::Raft)).await;
        let leader = ready(&cluster).await;
        let postmaster = cluster.nodes[leader].postmaster();
        let flood = Flood::start(&cluster);
        let end = Instant::now() + Duration::from_secs(u64::from(yaml::INIT_TTL) + 5);
        while Instant::now() < end {
            // The flood may evict this connection too, before its request has arrived.
            let answer = cluster.wait("an answer", || cluster.get(leader, "/primary")).await;
            assert_eq!(answer.status, 200, "{}", cluster.report());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(flood.stop() > 1000);
        assert_eq!(
            (cluster.healthy().await, cluster.nodes[leader].postmaster()),
            (leader, postmaster)
        );
        let log = std::fs::read_to_string(cluster.nodes[leader].log()).unwrap();
        assert!(log.matches("refused").count() < 20, "{log}");
    }
}

/// A secret of the environment reaches no callback, and outlives a replacement; pg_basebackup opens its key without the
/// password in its arguments.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn secrets_stay_with_the_agent() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    let mut cluster = Cluster::prepare(options).await;
    let certs = Certs::make(cluster.dir());
    let key = certs.locked_key("dummy-locked");
    let (spy, seen) = (cluster.dir().join("spy"), cluster.nodes[1].dir.join("seen"));
    let programs = yaml::bin_dir();
    let script = format!(
        "#!/bin/sh\n{{ echo \"$@\"; env; }} >> {}\ncase $1 in --dbname*) exec {programs}/pg_basebackup \"$@\";; esac\n",
        seen.display()
    );
    std::fs::write(&spy, script).unwrap();
    std::fs::set_permissions(&spy, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut postgresql = json!({
        "parameters": {"ssl_ca_file": certs.ca},
        "pg_hba_members": ["hostssl all all {address} scram-sha-256", "hostssl replication all {address} trust clientcert=verify-ca"],
        "authentication": {"replication": {"sslcert": certs.cert, "sslkey": key, "sslpassword": "dummy-locked"}},
    });
    cluster.change_file(0, |file| yaml::merge(&mut file["postgresql"], &postgresql));
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.leader()).await;
    postgresql["callbacks"] = json!({"on_start": spy});
    postgresql["bin_name"] = json!({"pg_basebackup": spy});
    cluster.change_file(1, |file| yaml::merge(&mut file["postgresql"], &postgresql));
    let mut command = cluster.agent_command(1);
    command
        .env("PATRONI_RESTAPI_USERNAME", "operator")
        .env("PATRONI_RESTAPI_PASSWORD", "dummy-variable");
    let agent = Process::start(command, &cluster.nodes[1].log());
    let text = cluster
        .wait("the callback", || async {
            let text = std::fs::read_to_string(&seen).unwrap_or_default();
            if text.contains("on_start") && text.matches("USERNAME=operator").count() >= 2 {
                Ok(text)
            } else {
                Err(text)
            }
        })
        .await;
    assert!(text.contains("--dbname") && !text.contains("dummy-"), "{text}");
    let login = &cluster.nodes[1].file()["postgresql"]["authentication"]["replication"];
    assert!(!text.contains(login["password"].as_str().expect("a password")), "{text}");

    hathi_test_support::process::signal_pid(agent.pid(), Signal::USR2);
    cluster.logged(1, "replaces the previous agent").await;
    let answer = cluster.wait("an answer", || cluster.send(1, "POST", "/reload", json!({}))).await;
    assert_eq!(answer.status, 401);
    cluster.logged(1, "/reload is refused to 127.").await;
}

/// An operator who has exported the superuser's password starts the agent of a new standby.
#[tokio::test(flavor = "multi_thread")]
async fn a_password_in_the_environment_is_not_used_for_replication() {
    let mut cluster = super::problems::two_nodes(json!({})).await;
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.leader()).await;
    let mut command = cluster.agent_command(1);
    command.env("PGPASSWORD", hathi_test_support::sql::SUPERUSER_PASSWORD);
    let _agent = Process::start(command, &cluster.nodes[1].log());
    super::problems::shows(&cluster, 1, "SELECT status FROM pg_stat_wal_receiver", "streaming")
        .await;
    cluster.logged(1, &format!("bootstrapped from leader '{}'", cluster.nodes[0].name)).await;
}

steps! {
    full: the_store_changes_its_credentials_under_writers;
}
