//! Formations of Citus on the stand-in for the extension. It shows what the agents do, but not what Citus makes of it;
//! the tests of the real extension are in `network/citus.rs`.

use super::options;
use super::problems::{reports, shows};
use hathi_test_support::citus::{Extension, Formation};
use hathi_test_support::{Agent, ClusterOptions, Store, yaml};
use serde_json::json;

const ETCD: Store = Store::Etcd { members: 1 };
/// The groups whose writes the coordinator holds.
const PAUSED_GROUPS: &str =
    "SELECT coalesce(string_agg(objid::text, ' '), '') FROM pg_locks WHERE locktype = 'advisory'";

async fn start(options: ClusterOptions, sizes: &[usize]) -> Formation {
    Formation::start(options, Extension::StandIn, sizes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_group_changes_its_primary() {
    // A primary that has crashed is replaced, and not started again.
    let options = ClusterOptions { dcs: json!({"primary_start_timeout": 0}), ..options(ETCD) };
    let formation = start(options, &[2, 2]).await;
    a_worker_switches_over_in_maintenance_mode(&formation).await;
    the_coordinator_fails_over(&formation).await;
    a_lock_that_stays_keeps_no_row_from_moving(&formation).await;
}

/// Kills the primary of a group of two, and waits until the formation is ready with the other node.
async fn fail_over(formation: &Formation, group: usize) {
    let old = formation.leader(group).await;
    let new = formation.groups[group].clone().find(|node| *node != old).expect("a standby");
    formation.cluster.kill_postmaster(old);
    shows(&formation.cluster, new, "SELECT pg_is_in_recovery()", "f").await;
    formation.ready().await;
}

/// The new primary takes over its own row, and the announcements of the workers.
async fn the_coordinator_fails_over(formation: &Formation) {
    fail_over(formation, 0).await;
    formation.switch_over_unnoticed(1).await;
}

/// The stand-in counts the recoveries. In strict mode a primary without a standby is like a replaced one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_primary_whose_commits_are_confirmed_recovers() {
    const RECOVERIES: &str = "SELECT coalesce(pg_sequence_last_value('citus_recoveries'), 0)";
    let dcs = json!({"synchronous_mode_strict": true});
    let options = ClusterOptions { dcs, ..options(ETCD) };
    let mut formation = Formation::prepare(options, Extension::StandIn, &[2]).await;
    formation.cluster.start_agent(0);
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity \
                 WHERE application_name = 'hathi citus' AND wait_event = 'SyncRep'";
    shows(&formation.cluster, 0, waits, "t").await;
    let ask = format!("SHOW citus.recover_2pc_interval; {RECOVERIES}");
    assert_eq!(formation.execute(0, &ask).await, ["-1", "0"]);
    formation.cluster.start_agent(1);
    shows(&formation.cluster, 0, &format!("SELECT ({RECOVERIES}) > 0"), "t").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_or_stopped_group_holds_up_no_other() {
    // No wait of this test lasts until the end of a pause or of a lease.
    let (dcs, local) = (yaml::timing(300), json!({"citus": {"database": "Sharded app"}}));
    let mut formation = start(ClusterOptions { dcs, local, ..options(ETCD) }, &[1, 1, 2]).await;
    for (kind, paused) in [("before_demote", "1"), ("cancel_demote", "")] {
        let event =
            json!({"type": kind, "group": 1, "leader": "node2", "timeout": 300, "cooldown": 1});
        let answer = formation.cluster.send(0, "POST", "/mpp", event).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
        shows(&formation.cluster, 0, PAUSED_GROUPS, paused).await;
        formation.switch_over(2).await;
        formation.ready().await;
        shows(&formation.cluster, 0, PAUSED_GROUPS, paused).await;
    }

    formation.cluster.stop_agent(1).await;
    let new = formation.switch_over(2).await;
    let ports = [0, 1, new].map(|i| formation.cluster.nodes[i].pg_port.to_string());
    let ask = "SELECT nodeport FROM pg_dist_node WHERE noderole = 'primary' ORDER BY groupid";
    let has_the_primaries = || async {
        let rows = formation.query(0, ask).await?;
        if rows == ports { Ok(()) } else { Err(format!("{rows:?}")) }
    };
    formation.cluster.wait("the new row, and that of the stopped group", has_the_primaries).await;
    shows(&formation.cluster, 0, PAUSED_GROUPS, "").await;
}

/// A prepared transaction stands for a session that cannot be ended.
async fn a_lock_that_stays_keeps_no_row_from_moving(formation: &Formation) {
    let coordinator = formation.leader(0).await;
    let hold = "BEGIN; SELECT pg_advisory_xact_lock_shared(1); PREPARE TRANSACTION 'stuck'";
    formation.execute(coordinator, hold).await;
    fail_over(formation, 1).await;
    assert_eq!(formation.execute(coordinator, PAUSED_GROUPS).await, ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_problem_is_reported_and_ends() {
    let mut formation = start(options(ETCD), &[2, 1]).await;
    formation.execute(2, "BEGIN; CREATE TABLE half (); PREPARE TRANSACTION 'forgotten'").await;
    let spoil = "UPDATE pg_dist_node SET nodeport = 1, metadatasynced = false WHERE groupid = 1; \
                 ALTER TABLE pg_dist_node ADD CONSTRAINT wrong_port CHECK (groupid = 0 OR nodeport = 1)";
    formation.execute(0, spoil).await;
    formation.cluster.stop_agent(1).await;
    for (i, kind, words) in [
        (0, "citus_nodes", "wrong_port"),
        (0, "citus_metadata", "the metadata of group 1"),
        (0, "citus_synchronous", "without a synchronous standby"),
        // This one takes two minutes, of which the others have used a part.
        (2, "citus_prepared", "forgotten"),
    ] {
        reports(&formation.cluster, i, kind, words).await;
    }
    let (code, said) = formation.cluster.run_ctl(0, "health").await;
    assert!(code != 0 && said.contains("forgotten"), "{said}");

    formation.execute(2, "ROLLBACK PREPARED 'forgotten'").await;
    let repair = "ALTER TABLE pg_dist_node DROP CONSTRAINT wrong_port; \
                  UPDATE pg_dist_node SET metadatasynced = true WHERE groupid = 1";
    formation.execute(0, repair).await;
    formation.cluster.start_agent(1);
    formation.ready().await;
    for i in [0, 2] {
        let has_none = || async {
            let status = formation.cluster.get(i, "/patroni").await?.json();
            status.get("problems").map_or(Ok(()), |problems| Err(problems.to_string()))
        };
        formation.cluster.wait("no problems", has_none).await;
    }
}

/// The table and the pause of the writes do not depend on the pause of the agents.
async fn a_worker_switches_over_in_maintenance_mode(formation: &Formation) {
    let pause = async |is_on: bool| {
        for (group, members) in formation.groups.iter().enumerate() {
            let leader = formation.leader(group).await;
            let answer =
                formation.cluster.send(leader, "PATCH", "/config", json!({"pause": is_on}));
            assert_eq!(answer.await.expect("an answer").status, 200);
            for i in members.clone() {
                formation.cluster.decides_in_pause(i, is_on).await;
            }
        }
    };
    pause(true).await;
    formation.switch_over_unnoticed(1).await;
    pause(false).await;
    formation.ready().await;
}

async fn start_with_patroni() -> Formation {
    start(
        ClusterOptions { agent: Agent::Patroni, ..options(ETCD).with_patronis_defaults() },
        &[2, 2],
    )
    .await
}

/// Patroni's coordinator holds and releases the writes for hathi's workers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_formation_moves_from_patroni_with_the_worker_first() {
    let mut formation = start_with_patroni().await;
    formation.move_from_patroni(1).await;
    formation.move_from_patroni(0).await;
    formation.switch_over_unnoticed(1).await;
}

/// hathi's coordinator holds and releases the writes for Patroni's workers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_formation_moves_from_patroni_with_the_coordinator_first() {
    let mut formation = start_with_patroni().await;
    formation.move_from_patroni(0).await;
    // To and fro, because the move begins with the first node as the leader.
    for _ in 0..2 {
        // A cycle of Patroni that began before the former leader was back drops that member from `/sync` once more.
        let leader = &formation.cluster.nodes[formation.leader(1).await];
        let cycles = || {
            let log = std::fs::read_to_string(leader.log()).expect("its log");
            log.matches("the leader with the lock").count()
        };
        let before = cycles();
        let has_settled = || async { (cycles() >= before + 2).then_some(()).ok_or(String::new()) };
        formation.cluster.wait("two cycles of Patroni", has_settled).await;
        formation.ready().await;
        formation.switch_over_unnoticed(1).await;
    }
    formation.move_from_patroni(1).await;
}

/// The coordinator finds the worker, and the worker the coordinator.
macro_rules! on_other_stores {
    ($($name:ident: $store:expr),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            start(options($store), &[1, 2]).await.switch_over_unnoticed(1).await;
        })*
    };
}

on_other_stores! {
    on_kubernetes_with_endpoints: Store::Kubernetes { endpoints: true },
}

mod long {
    use super::*;

    on_other_stores! {
        on_etcd_v2: Store::EtcdV2 { members: 1 },
        on_consul: Store::Consul { members: 1 },
        on_zookeeper: Store::ZooKeeper { members: 1 },
        on_redis: Store::Redis,
        on_kubernetes_with_config_maps: Store::Kubernetes { endpoints: false },
    }
}

mod quick {
    use super::*;

    /// The stand-in refuses a row unless the server has the deadline of the call.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_formation_begins_and_a_worker_switches_over() {
        let formation = start(options(ETCD), &[2, 2]).await;
        let cluster = &formation.cluster;
        let etcd = cluster.etcd.as_ref().expect("the store");
        for (key, expected) in
            [("0/leader", Some("node1")), ("1/leader", Some("node3")), ("leader", None)]
        {
            let value = etcd.value(&format!("/service/{}/{key}", yaml::SCOPE));
            assert_eq!(value.as_deref(), expected, "{key}");
        }
        let settings =
            "SHOW shared_preload_libraries; SHOW wal_level; SHOW max_prepared_transactions";
        for i in 0..cluster.nodes.len() {
            assert_eq!(formation.execute(i, settings).await, ["citus", "logical", "200"]);
        }
        let (code, list) = cluster.run_ctl(3, "list").await;
        assert!(code == 0 && cluster.nodes.iter().all(|node| list.contains(&node.name)), "{list}");

        formation.switch_over_unnoticed(1).await;
    }
}
