//! Sites on real servers.

use super::options;
use hathi_test_support::writers::Writers;
use hathi_test_support::{Cluster, Store, check, sql};
use serde_json::json;
use std::time::Instant;

const SITES: [&str; 4] = ["east", "east", "west", "west"];

/// Starts four nodes in two sites, of which the first one leads.
async fn start(store: Store, cross_site: &str) -> Cluster {
    let mut options = options(store);
    options.nodes = SITES.len();
    options.dcs = json!({"synchronous_mode": true, "synchronous_cross_site": cross_site});
    // After the loss of one of two sites, a strict primary would wait for it.
    options.dcs["synchronous_mode_strict"] = json!(false);
    let mut cluster = Cluster::prepare(options).await;
    for (node, site) in SITES.iter().enumerate() {
        cluster.change_file(node, |file| file["site"] = json!(site));
    }
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.looks_healthy(0)).await;
    (1..SITES.len()).for_each(|node| cluster.start_agent(node));
    assert_eq!(cluster.healthy().await, 0);
    cluster
}

/// Waits until the only synchronous standby is in this site, and returns it.
async fn synchronous_in(cluster: &Cluster, leader: usize, site: &str) -> usize {
    let probe = || async {
        let shown = cluster.get(leader, "/cluster").await?.json();
        let members = shown["members"].as_array().into_iter().flatten();
        match members.filter(|member| member["role"] == "sync_standby").collect::<Vec<_>>()[..] {
            [member] if member["site"] == site => {
                Ok(cluster.index(member["name"].as_str().unwrap()))
            }
            _ => Err(shown.to_string()),
        }
    };
    cluster.wait(&format!("a synchronous standby in {site}"), probe).await
}

/// Runs `ctl` until it prints this text.
async fn ctl_says(cluster: &Cluster, node: usize, words: &str, text: &str) {
    let probe = || async {
        let (_, output) = cluster.run_ctl(node, words).await;
        if output.contains(text) { Ok(()) } else { Err(output) }
    };
    cluster.wait(&format!("{text:?} from {words}"), probe).await;
}

/// What `doctor` promises for the loss of a site comes true.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_outlives_its_site() {
    let mut cluster = start(Store::Redis, "local_only").await;
    let writers = Writers::start(&cluster).await;
    synchronous_in(&cluster, 0, "east").await;
    assert_eq!(cluster.get(2, "/patroni").await.unwrap().json()["site"], "west");
    ctl_says(&cluster, 0, "doctor", "warning: site east: without it").await;
    for (words, refusal) in [
        ("--site west", "can not find sync_standby"),
        ("--site north", "Site north does not exist"),
        ("--site west --candidate x", "mutually exclusive"),
    ] {
        let (code, output) = cluster.run_ctl(0, &format!("switchover --force {words}")).await;
        assert!(code == 1 && output.contains(refusal), "{words}: {output}");
    }

    let change = "edit-config --force -s synchronous_cross_site=remote_only";
    assert_eq!(cluster.run_ctl(0, change).await.0, 0);
    let next = synchronous_in(&cluster, 0, "west").await;
    let (code, output) = cluster.run_ctl(0, "switchover --force --site west").await;
    assert_eq!((code, cluster.healthy().await), (0, next), "{output}");

    let heir = synchronous_in(&cluster, next, "east").await;
    ctl_says(&cluster, 0, "doctor --all", "ok: site west: without it").await;
    ctl_says(&cluster, 0, "explain --if-lost west", &cluster.nodes[heir].name).await;
    cluster.kill_node(2);
    cluster.kill_node(3);
    assert_eq!(cluster.another_leader(next).await, heir);
    writers.accepts_after(Instant::now()).await.expect("the other site accepts writes");
    let names = sql::value(cluster.nodes[heir].pg(), "SHOW synchronous_standby_names").await;
    assert_eq!(names.as_deref(), Ok(""), "no standby of another site is left");
    cluster.start_agent(2);
    cluster.start_agent(3);
    synchronous_in(&cluster, heir, "west").await;
    check::verify(&cluster, &writers.stop().await, &[]).await;
}

/// This store keeps `current_site` and the request in annotations.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_leader_stays_in_its_site_on_kubernetes() {
    let mut cluster = start(Store::Kubernetes { endpoints: true }, "any").await;
    assert_eq!(cluster.run_ctl(0, "edit-config --force -s synchronous_mode=false").await.0, 0);
    cluster.tag(1, &json!({"failover_priority": 9})).await;
    let (code, output) = cluster.run_ctl(0, "switchover --force --site west").await;
    let leader = cluster.healthy().await;
    assert_eq!((code, SITES[leader]), (0, "west"), "{output}");
    cluster.stop_agent(leader).await;
    assert_eq!(SITES[cluster.another_leader(leader).await], "west", "{}", cluster.report());
}
