//! A cluster whose file leaves everything to the defaults, with consumers that create their own slots.

use super::faults::{execute, has_no_problem, key_has, leads, lose, mark, prepare, start};
use super::gate::fail_over_to;
use super::options;
use super::problems::{prepare_with_patronis_defaults, reports, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::fast_failover::looks_armed;
use hathi_test_support::{Cluster, Store, sql};
use serde_json::{Value, json};

/// The slots besides those of the members, and of the clients of a shared cluster.
const SLOTS: &str = "SELECT coalesce(string_agg(slot_name, ' ' ORDER BY slot_name), '') FROM pg_replication_slots \
                     WHERE slot_name !~ '^(node|consumer$|subscriber$)'";
const STARTED: &str = "SELECT pg_postmaster_start_time()";
const CHANGES: &str = "SELECT count(*) FROM pg_logical_slot_peek_changes('cdc', NULL, NULL) WHERE data LIKE 'table public.marks:%'";

/// Makes a bare file of that of a user of Patroni. `hathi init` would write the defaults into the file.
fn bare() -> Value {
    json!({
        "synchronous_mode": null, "synchronous_mode_strict": null, "check_timeline": null, "fast_failover": null,
        "postgresql": {"parameters": {"wal_level": "logical", "min_wal_size": "32MB", "max_wal_size": "32MB"}},
    })
}

async fn value(cluster: &Cluster, i: usize, query: &str) -> String {
    sql::value(cluster.nodes[i].pg(), query)
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()))
}

async fn switch_to(cluster: &Cluster, old: usize, new: usize) {
    let order = json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
    cluster.switch_over(old, order).await;
    leads(cluster, new).await;
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_bare_cluster_is_strict_and_keeps_the_slots_of_consumers() {
        let mut cluster = prepare_with_patronis_defaults(3, bare()).await;
        start(&mut cluster).await;
        for setting in [
            r#""synchronous_mode":"quorum""#,
            r#""check_timeline":true"#,
            r#""fast_failover":"on""#,
            r#""synchronous_mode_strict":true"#,
        ] {
            key_has(&cluster, "config", setting).await;
        }
        cluster.wait("fast failover is armed", || looks_armed(&cluster)).await;
        for create in [
            "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')",
            "SELECT pg_create_logical_replication_slot('pg_16390_sync_16385_1', 'test_decoding')",
            "SELECT pg_create_physical_replication_slot('barman', true)",
        ] {
            execute(&cluster, 0, create).await;
        }
        mark(&cluster, 0, "second").await;
        let (code, said) = cluster.run_ctl(0, "restart hathi-test node1 --force").await;
        assert_eq!(code, 0, "{said}");
        for standby in [1, 2] {
            shows(&cluster, standby, SLOTS, "barman cdc").await;
        }
        shows(&cluster, 0, SLOTS, "barman cdc pg_16390_sync_16385_1").await;

        cluster.healthy().await;
        key_has(&cluster, "sync", "node2,node3").await;
        switch_to(&cluster, 0, 1).await;
        assert_eq!(value(&cluster, 1, CHANGES).await, "1");
        shows(&cluster, 0, SLOTS, "barman cdc").await;

        for _ in 0..3 {
            execute(&cluster, 1, "CREATE TABLE t (); DROP TABLE t; SELECT pg_switch_wal()").await;
        }
        reports(&cluster, 1, "slot", "keep much WAL: barman").await;
        let started = value(&cluster, 2, STARTED).await;
        cluster.stop_agent(0).await;
        execute(
            &cluster,
            1,
            "SELECT pg_drop_replication_slot(it) FROM unnest('{cdc,barman}'::name[]) it",
        )
        .await;
        shows(&cluster, 2, SLOTS, "").await;
        // This member was away when the owner dropped them.
        cluster.start_agent(0);
        for i in 0..3 {
            shows(&cluster, i, SLOTS, "").await;
        }
        has_no_problem(&cluster, 1).await;
        assert_eq!(value(&cluster, 2, STARTED).await, started);

        // The value that the leader has set becomes the operator's.
        let (_, said) =
            cluster.run_ctl(1, "edit-config --force -s synchronous_mode_strict=true").await;
        assert!(said.contains("-automatic_strict_mode: true"), "{said}");
    }
}

/// In a pause the leader does not change `slots` until it hands over.
async fn a_dropped_slot_does_not_return_with_a_switchover(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    execute(cluster, old, "SELECT pg_create_physical_replication_slot('barman', true)").await;
    shows(cluster, new, SLOTS, "barman").await;
    assert_eq!(cluster.run_ctl(old, "pause --wait").await.0, 0);
    execute(cluster, old, "SELECT pg_drop_replication_slot('barman')").await;
    let switchover = format!("switchover --candidate {} --force", cluster.nodes[new].name);
    let (code, said) = cluster.run_ctl(old, &switchover).await;
    assert_eq!(code, 0, "{said}");
    assert_eq!(cluster.run_ctl(new, "resume --wait").await.0, 0);
    for i in 0..3 {
        shows(cluster, i, SLOTS, "").await;
    }
    Expected::NEW_LEADER
}

/// The switchover comes before the slot has lasted, and PostgreSQL itself does not copy it.
async fn a_switchover_takes_a_new_failover_slot_along_on_17(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    let create =
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding', failover => true)";
    execute(cluster, old, create).await;
    execute(cluster, old, "CREATE TABLE marks (name text)").await;
    mark(cluster, old, "second").await;
    switch_to(cluster, old, new).await;
    test.ready().await;
    assert_eq!(value(cluster, new, CHANGES).await, "1");
    execute(cluster, new, "SELECT pg_drop_replication_slot('cdc')").await;
    Expected::NEW_LEADER
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_a_failover_loses_is_reported_and_then_forgotten() {
    let mut cluster =
        prepare(2, json!({"postgresql": {"parameters": {"wal_level": "logical"}}})).await;
    start(&mut cluster).await;
    cluster.stop_agent(1).await;
    execute(&cluster, 0, "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')").await;
    key_has(&cluster, "config", "found_on_timeline").await;
    lose(&mut cluster, &[0]).await;
    cluster.start_agent(1);
    key_has(&cluster, "members/node2", "running").await;
    // The primary has gone on alone, so this standby leads only by order.
    fail_over_to(&cluster, 1).await;
    reports(&cluster, 1, "slot_lost", "slots cdc are lost").await;
    let (code, said) = cluster.run_ctl(1, "accept-loss --slot cdc").await;
    assert!(code == 0 && said.contains("forgotten"), "{said}\n{}", cluster.report());
    assert_eq!(value(&cluster, 1, SLOTS).await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initdb_gets_checksums_and_trusts_no_user_unless_the_file_declines() {
    let trusted = "SELECT count(*) > 0 FROM pg_hba_file_rules WHERE auth_method = 'trust'";
    for (initdb, expected) in
        [(json!([]), ["on", "f"]), (json!(["no-data-checksums", {"auth": "trust"}]), ["off", "t"])]
    {
        let mut options = options(Store::Raft).with_patronis_defaults();
        (options.nodes, options.dcs) = (1, bare());
        options.local = json!({"bootstrap": {"initdb": initdb}, "postgresql": {"pg_hba": null}});
        let cluster = Cluster::start(options).await;
        let found =
            [value(&cluster, 0, "SHOW data_checksums").await, value(&cluster, 0, trusted).await];
        assert_eq!(found, expected, "{initdb}");
        let (code, said) = cluster.run_ctl(0, "health").await;
        assert_eq!(code, 0, "{said}");
    }
}

steps! {
    full: a_dropped_slot_does_not_return_with_a_switchover, a_switchover_takes_a_new_failover_slot_along_on_17;
}
