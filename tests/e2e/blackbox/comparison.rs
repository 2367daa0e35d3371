//! A standby that differs from its leader. `network::chaos::forecasts` tests what follows from that in a failover.

use super::faults::execute;
use super::gate::lose_at_once;
use super::problems::{ready, reports};
use super::{faults, options};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::chaos::{OTHER_C_LIBRARY, own_installation};
use hathi_test_support::{Cluster, Store, postgresql, sql};
use serde_json::json;

pub async fn prints(cluster: &Cluster, words: &str, status: i32, expected: &str) -> String {
    let probe = || async {
        let (code, said) = cluster.run_ctl(1, words).await;
        if code == status && said.contains(expected) { Ok(said) } else { Err(said) }
    };
    cluster.wait(expected, probe).await
}

async fn differences_are_found(cluster: &Cluster, primary: usize, standby: usize) {
    let [leader, name] = [primary, standby].map(|i| &cluster.nodes[i].name);
    execute(
        cluster,
        primary,
        "CREATE EXTENSION citext; ALTER ROLE postgres SET synchronous_commit = on",
    )
    .await;
    prints(cluster, "diff", 0, &format!("the leader {leader}")).await;
    let profile = cluster.get(primary, "/profile").await.unwrap().json();
    assert_eq!(profile["values"]["library:citext"], "present", "{profile}");

    for statement in [
        "ALTER SYSTEM SET archive_command = 'true password=dummy-archive'",
        "ALTER SYSTEM SET statement_timeout = '1h'",
        "ALTER SYSTEM SET synchronous_commit = 'False'",
        "SELECT pg_reload_conf()",
    ] {
        execute(cluster, standby, statement).await;
    }
    reports(
        cluster,
        standby,
        "difference",
        "in synchronous_commit (ALTER SYSTEM), archive_command",
    )
    .await;
    let said = prints(cluster, "diff", 1, "archive_command (would break backups").await;
    assert!(said.contains(&format!("{name}: 1h")) && !said.contains("dummy-archive"), "{said}");
    assert!(said.contains("statement_timeout (would treat clients differently"), "{said}");
    let harm = format!("could do harm: {name} differs from the leader");
    prints(cluster, &format!("explain --if-lost {leader}"), 0, &harm).await;
    prints(
        cluster,
        "edit-config --force -s intended_differences=[archive_command,synchronous_commit,statement_timeout]",
        0,
        "",
    )
    .await;
    prints(cluster, "diff", 0, "archive_command (intended)").await;
    prints(cluster, "health", 0, "is healthy").await;

    for statement in ["ALTER SYSTEM SET work_mem = '5MB'", "SELECT pg_reload_conf()"] {
        execute(cluster, primary, statement).await;
    }
    prints(cluster, "diff", 0, &format!("{leader}: 5MB")).await;
    let warning = format!("overrides work_mem on {leader}");
    prints(cluster, "edit-config --force -p work_mem=6MB", 0, &warning).await;
}

async fn differences_are_found_on(major: u32) {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(major);
    options.nodes = 2;
    options.dcs =
        json!({"postgresql": {"parameters": {"archive_mode": "on", "archive_command": "true %p"}}});
    let cluster = Cluster::start(options).await;
    let primary = ready(&cluster).await;
    // The nodes share a machine, so the paths of their certificates differ.
    let parameters = &cluster.nodes[primary].file()["postgresql"]["parameters"];
    cluster.change_file(1 - primary, |file| {
        for name in ["ssl_cert_file", "ssl_key_file"] {
            file["postgresql"]["parameters"][name] = parameters[name].clone();
        }
    });
    let [leader, name] = [primary, 1 - primary].map(|i| &cluster.nodes[i].name);
    prints(&cluster, "diff", 0, &format!("{name} is equal to the leader {leader}")).await;
    differences_are_found(&cluster, primary, 1 - primary).await;
}

async fn a_difference_counts_until_it_is_declared(test: &mut NetworkTest) -> Expected {
    let (cluster, primary, standby) = (&test.cluster, test.primary, test.replica());
    differences_are_found(cluster, primary, standby).await;
    execute(
        cluster,
        primary,
        "DROP EXTENSION citext; ALTER ROLE postgres RESET synchronous_commit",
    )
    .await;
    for i in [primary, standby] {
        execute(cluster, i, "ALTER SYSTEM RESET ALL").await;
        execute(cluster, i, "SELECT pg_reload_conf()").await;
    }
    Expected::CALM
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differences_on_13() {
    differences_are_found_on(13).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differences_on_19() {
    differences_are_found_on(19).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_collation_is_remembered_until_it_is_repaired() {
    let mut cluster = faults::prepare(2, json!({})).await;
    own_installation(&cluster, 1, &postgresql::programs(15), OTHER_C_LIBRARY);
    faults::start(&mut cluster).await;
    ready(&cluster).await;
    let table =
        "CREATE COLLATION own (locale = 'C_XX.utf8'); CREATE TABLE names (name text COLLATE own)";
    sql::query(cluster.nodes[0].pg(), table).await.unwrap();
    prints(&cluster, "diff", 1, "would corrupt indexes").await;
    reports(&cluster, 1, "difference", "collation:").await;
    lose_at_once(&mut cluster, &[0, 1]).await;
    cluster.start_agent(1);
    reports(&cluster, 1, "election", "another collation version").await;

    cluster.stop_agent(1).await;
    cluster.change_file(1, |file| file["postgresql"]["bin_dir"] = json!(postgresql::programs(15)));
    cluster.start_agent(1);
    faults::leads(&cluster, 1).await;
}

/// PostgreSQL numbers the lines of each file anew, so a rule may have the number of a member's line.
async fn the_rules_of_an_included_file_are_compared(test: &mut NetworkTest) -> Expected {
    let mut originals = Vec::new();
    for (i, node) in test.cluster.nodes.iter().enumerate() {
        let rule = if i == test.primary { "host shop app 10.1.0.0/16 scram-sha-256\n" } else { "" };
        let (file, included) = (node.data().join("pg_hba.conf"), node.dir.join("own.hba"));
        std::fs::write(&included, rule).unwrap();
        let rules = std::fs::read_to_string(&file).unwrap();
        let first = "host replication nobody 10.2.0.1/32 reject # member other";
        std::fs::write(&file, format!("{first}\ninclude {}\n{rules}", included.display())).unwrap();
        originals.push((file, rules));
    }
    prints(&test.cluster, "diff", 1, "pg_hba (would lock clients out").await;
    for (file, rules) in originals {
        std::fs::write(file, rules).unwrap();
    }
    Expected::CALM
}

steps! {
    full: a_difference_counts_until_it_is_declared,
        the_rules_of_an_included_file_are_compared;
}
