//! Two clusters on one machine: the second follows the first, as one site follows another.

use super::options;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, sql, wait};
use serde_json::{Value, json};
use std::io::Write;
use std::time::Duration;

/// The first cluster, with a table of one row.
async fn primary_cluster(mut one: ClusterOptions) -> Cluster {
    one.nodes = 1;
    one.dcs = json!({"slots": {"standby_site": {"type": "physical"}}});
    let primary = Cluster::start(one).await;
    run(&primary, 0, "CREATE TABLE rows (id int)").await;
    run(&primary, 0, "INSERT INTO rows VALUES (1)").await;
    primary
}

fn section(primary: &Cluster) -> Value {
    json!({"host": "127.0.0.1", "port": primary.nodes[0].pg_port,
           "create_replica_methods": ["basebackup"]})
}

/// Starts a cluster that can log in to `first`, and to all clusters that were started so before. `hathi init` gives each
/// one its own passwords and authority, so this one takes the passwords of `first`, and trusts all authorities.
async fn start_beside(first: &Cluster, options: ClusterOptions) -> Cluster {
    let mut cluster = Cluster::prepare(options).await;
    let trusted = first.dir().join("authorities.crt");
    let mut file =
        std::fs::File::options().create(true).append(true).open(&trusted).expect("a file");
    for site in [first, &cluster] {
        let authority = site.nodes[0].authority().expect("a file from `hathi init`");
        file.write_all(&std::fs::read(authority).expect("a certificate")).expect("our file");
    }
    let mut logins = first.nodes[0].file()["postgresql"]["authentication"].take();
    for login in logins.as_object_mut().expect("the logins").values_mut() {
        login["sslrootcert"] = json!(trusted);
    }
    for i in 0..cluster.nodes.len() {
        cluster.change_file(i, |file| file["postgresql"]["authentication"] = logins.clone());
        cluster.start_agent(i);
    }
    cluster
}

/// A cluster that follows `primary` from its beginning.
async fn standby_cluster(primary: &Cluster, options: ClusterOptions) -> Cluster {
    let dcs = json!({"standby_cluster": section(primary)});
    start_beside(primary, ClusterOptions { dcs, ..options }).await
}

async fn run(cluster: &Cluster, i: usize, text: &str) {
    let done = sql::query(cluster.nodes[i].pg(), text).await;
    done.unwrap_or_else(|why| panic!("{text}: {why}\n{}", cluster.report()));
}

/// Waits for one standby leader from which all others stream. Returns it.
async fn led(cluster: &Cluster, but: Option<usize>) -> usize {
    cluster
        .wait("a standby leader, all others behind it", || async {
            let mut leaders = Vec::new();
            for i in 0..cluster.nodes.len() {
                let answer = cluster.get(i, "/standby-leader").await;
                if answer.is_ok_and(|answer| answer.status == 200) {
                    leaders.push(i);
                }
            }
            let [leader] = leaders[..] else { return Err(format!("standby leaders {leaders:?}")) };
            if Some(leader) == but {
                return Err(format!("{leader} still leads"));
            }
            let running = if but.is_some() { 2 } else { 1 };
            let others = (cluster.nodes.len() - running).to_string();
            // A base backup streams as well, but is no member yet.
            let count = "SELECT count(*) FROM pg_stat_replication \
                         WHERE state = 'streaming' AND application_name <> 'pg_basebackup'";
            let port = cluster.nodes[leader].pg();
            let streaming = sql::value(port, count).await?;
            let receives = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
            let receives = sql::value(port, receives).await?;
            if streaming != others || receives != "1" {
                return Err(format!("{streaming} of {others} stream; receives: {receives}"));
            }
            Ok(leader)
        })
        .await
}

async fn has_rows(cluster: &Cluster, i: usize, count: usize) {
    let what = format!("{count} rows on {}", cluster.nodes[i].name);
    cluster
        .wait(&what, || async {
            let found = sql::value(cluster.nodes[i].pg(), "SELECT count(*) FROM rows").await?;
            if found == count.to_string() { Ok(()) } else { Err(found) }
        })
        .await;
}

async fn patch(cluster: &Cluster, i: usize, change: Value) {
    let answer = cluster.send(i, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
}

async fn no_node_is_writable(cluster: &Cluster) {
    for node in &cluster.nodes {
        if let Ok(answer) = sql::value(node.pg(), "SELECT pg_is_in_recovery()").await {
            assert_eq!(answer, "t", "{} is out of recovery\n{}", node.name, cluster.report());
        }
    }
}

/// Starts a node without data, and with a `bootstrap.dcs` that describes an ordinary cluster.
fn start_as_a_new_member(cluster: &mut Cluster, i: usize) {
    std::fs::remove_dir_all(cluster.nodes[i].data()).expect("the data goes");
    cluster.change_file(i, |file| file["bootstrap"]["dcs"] = json!({"ttl": 30}));
    cluster.start_agent(i);
}

/// The second cluster is a copy of the first and cascades. Its leader's node dies, and there is another
/// leader. Neither half a section nor an empty one promotes a member. Without the section it accepts writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn standby_cluster_follows_fails_over_and_is_promoted() {
    let primary = primary_cluster(options(Store::Raft)).await;
    let mut cluster = standby_cluster(&primary, options(Store::Raft)).await;
    let first = led(&cluster, None).await;
    for i in 0..cluster.nodes.len() {
        has_rows(&cluster, i, 1).await;
    }
    cluster
        .wait("the roles in /cluster", || async {
            let view = cluster.get(first, "/cluster").await?.json();
            let roles = view["members"].as_array().cloned().unwrap_or_default();
            let leaders = roles.iter().filter(|member| member["role"] == "standby_leader").count();
            if leaders == 1 { Ok(()) } else { Err(view.to_string()) }
        })
        .await;
    no_node_is_writable(&cluster).await;

    cluster.kill_node(first);
    let second = led(&cluster, Some(first)).await;
    run(&primary, 0, "INSERT INTO rows VALUES (2)").await;
    has_rows(&cluster, second, 2).await;
    // It comes back as a new member whose file does not mention another site, and one entry of `/config` is
    // invalid.
    let options = json!([{"checkpoint": "fast"}, {"progress": true}]);
    let invalid = json!({"postgresql": {"basebackup": options}});
    let answer = cluster.send(second, "PATCH", "/config?force=true", invalid).await;
    assert_eq!(answer.expect("an answer").status, 200);
    start_as_a_new_member(&mut cluster, first);
    assert_eq!(led(&cluster, None).await, second);
    let names = (&cluster.nodes[second].name, &cluster.nodes[first].name);
    let order = json!({"leader": names.0, "candidate": names.1});
    cluster.switch_over(second, order).await;
    assert_eq!(led(&cluster, None).await, first, "{}", cluster.report());
    no_node_is_writable(&cluster).await;

    // A typing error must not promote a member.
    let slot_only =
        json!({"standby_cluster": {"host": null, "port": null, "primary_slot_name": "x"}});
    patch(&cluster, second, slot_only).await;
    let still = wait::holds("nobody is writable", Duration::from_secs(6), || async {
        no_node_is_writable(&cluster).await;
        Ok(())
    });
    still.await.unwrap_or_else(|why| panic!("{why}"));
    patch(&cluster, second, json!({"standby_cluster": null})).await;
    let leader = cluster.healthy().await;
    run(&cluster, leader, "INSERT INTO rows VALUES (3)").await;
    for i in 0..cluster.nodes.len() {
        has_rows(&cluster, i, 3).await;
    }
    primary_cluster_becomes_a_standby_cluster(&primary, &cluster).await;
}

/// PATCH /config makes a primary cluster with rows of its own follow another one. From then on it is never
/// writable again. Before that, the same request had made it a primary cluster.
async fn primary_cluster_becomes_a_standby_cluster(primary: &Cluster, cluster: &Cluster) {
    let leader = cluster.healthy().await;
    // The cluster has diverged by its third row, and the rewind removes that.
    run(primary, 0, "INSERT INTO rows VALUES (4), (5), (6)").await;
    patch(cluster, leader, json!({"standby_cluster": section(primary)})).await;
    led(cluster, None).await;
    no_node_is_writable(cluster).await;
    for i in 0..cluster.nodes.len() {
        has_rows(cluster, i, 5).await;
    }
}

/// Both sites have begun a timeline 2, so no rewind is possible.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_site_with_another_history_follows_after_new_copies() {
    let first = primary_cluster(options(Store::Raft)).await;
    let site = || standby_cluster(&first, ClusterOptions { nodes: 1, ..options(Store::Raft) });
    let (main, other) = (site().await, site().await);
    for (cluster, rows) in [(&other, "(99)"), (&main, "(2), (3)")] {
        led(cluster, None).await;
        run(&first, 0, "CREATE TEMP TABLE more_wal ()").await;
        patch(cluster, 0, json!({"standby_cluster": null})).await;
        cluster.healthy().await;
        run(cluster, 0, &format!("INSERT INTO rows VALUES {rows}")).await;
    }
    patch(&other, 0, json!({"standby_cluster": section(&main)})).await;
    other.logged(0, "my timeline diverged from the leader's").await;
    let answer = other.send(0, "POST", "/reinitialize", json!({})).await.expect("an answer");
    assert!(answer.body.contains("the only copy of some commits"), "{}", answer.body);
    let (code, said) = other.run_ctl(0, "reinit hathi-test node1 --force").await;
    assert_eq!(code, 0, "{said}");
    has_rows(&other, 0, 3).await;
    no_node_is_writable(&other).await;
}

/// Proves INV-36 for a standby cluster: a real Patroni and two of our members follow the same remote
/// primary, and each becomes the leader when the other's node dies.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn standby_cluster_with_a_real_patroni() {
    let primary = primary_cluster(options(Store::Raft).with_patronis_defaults()).await;
    let mut options = options(Store::Etcd { members: 1 }).with_patronis_defaults();
    options.dcs = json!({"standby_cluster": section(&primary)});
    let mut cluster = Cluster::prepare(options).await;
    cluster.nodes[2].agent = Agent::Patroni;
    for i in 0..cluster.nodes.len() {
        cluster.start_agent(i);
    }
    let first = led(&cluster, None).await;
    let (leader, candidate) = (cluster.nodes[first].name.clone(), if first == 2 { 0 } else { 2 });
    let order = json!({"leader": leader, "candidate": cluster.nodes[candidate].name});
    cluster.switch_over(first, order).await;
    assert_eq!(led(&cluster, None).await, candidate, "{}", cluster.report());
    cluster.kill_node(candidate);
    let second = led(&cluster, Some(candidate)).await;
    run(&primary, 0, "INSERT INTO rows VALUES (2)").await;
    has_rows(&cluster, second, 2).await;
    cluster.start_agent(candidate);
    assert_eq!(led(&cluster, None).await, second);
    no_node_is_writable(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_demotion_checks_its_source() {
    let (mut two, stranger) = (options(Store::Raft), primary_cluster(options(Store::Raft)).await);
    two.nodes = 2;
    let cluster = start_beside(&stranger, two).await;
    let leader = cluster.healthy().await;
    let (foreign, own) = (stranger.nodes[0].pg_port, cluster.nodes[1 - leader].pg_port);
    for (host, port, why) in [
        ("127.0.0.1", foreign, "its system identifier is"),
        ("localhost", own, "a member of this cluster"),
        ("127.0.0.1", 1, "cannot be followed"),
    ] {
        for words in [
            format!("demote-cluster --host {host} --port {port} --force"),
            format!(
                "edit-config --force -s standby_cluster.host={host} -s standby_cluster.port={port}"
            ),
        ] {
            let (code, said) = cluster.run_ctl(leader, &words).await;
            assert!(code == 1 && said.contains(why), "{words}: {said}");
        }
        let change = json!({"standby_cluster": {"host": host, "port": port}});
        let answer = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer");
        assert!(answer.status == 422 && answer.body.contains(why), "{}", answer.body);
    }
    run(&cluster, leader, "CREATE TABLE still_writable ()").await;

    let words =
        format!("demote-cluster --host 127.0.0.1 --port {foreign} --force --no-source-check");
    let (code, said) = cluster.run_ctl(leader, &words).await;
    assert!(code == 3 && said.contains("does not stream from the source"), "{said}");
    let is_reported = || async {
        let (code, said) = cluster.run_ctl(leader, "health").await;
        if code == 1 && said.contains("correct standby_cluster") { Ok(()) } else { Err(said) }
    };
    cluster.wait("the problem of the standby leader", is_reported).await;
}
