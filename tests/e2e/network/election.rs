//! A synchronous cluster elects a leader whenever its living members can show that one of them has every commit.

use super::network_test::{NetworkTest, not_strict};
use super::{ETCD, on_machines};
use crate::shared::{Expected, check_gaps, steps};
use hathi_test_support::fast_failover::metric;
use hathi_test_support::network::{PG_PORT, Traffic, pair};
use hathi_test_support::sql;
use hathi_test_support::wait::PATIENCE;
use rustix::process::Signal;
use serde_json::json;
use std::time::Instant;

/// Waits until commits wait for this standby alone.
async fn waits_only_for(test: &NetworkTest, standby: usize) {
    let query = "SELECT string_agg(application_name, ',') FROM pg_stat_replication \
                 WHERE sync_state IN ('quorum', 'sync')";
    test.shows(test.primary, query, &test.cluster.nodes[standby].name).await;
}

/// Waits until `/sync` names this many standbys, and returns them.
async fn voters(test: &NetworkTest, count: usize) -> Vec<usize> {
    let probe = || async {
        let view = test.cluster.get(test.primary, "/cluster").await?.json();
        let members = view["members"].as_array().cloned().unwrap_or_default();
        let voters = members
            .iter()
            .filter(|it| it["role"] == "sync_standby" || it["role"] == "quorum_standby")
            .filter_map(|it| Some(test.cluster.index(it["name"].as_str()?)));
        Some(voters.collect::<Vec<_>>()).filter(|all| all.len() == count).ok_or(view.to_string())
    };
    test.cluster.wait("the voters of /sync", probe).await
}

fn hold_stream(test: &NetworkTest, standby: usize) {
    test.network.cut(&pair(test.primary, standby, Traffic::Port(PG_PORT)));
}

/// Powers the primary's machine off until another node has taken over. Returns that node.
async fn lose_primary(test: &mut NetworkTest) -> usize {
    let (old, lost) = (test.primary, Instant::now());
    test.cluster.power_off(old);
    let (new, _) = test.another_writes(old, lost).await;
    test.network.heal_all();
    test.cluster.power_on(old);
    new
}

async fn unconfirmed_wal_of_the_dead_primary_blocks_no_election(
    test: &mut NetworkTest,
) -> Expected {
    test.configure(json!({"synchronous_mode": true, "maximum_lag_on_failover": 50_000})).await;
    let (standby, began) = (test.replica(), Instant::now());
    hold_stream(test, standby);
    hold_stream(test, test.other_replica());
    let load = "SET synchronous_commit TO local; \
                CREATE TABLE bulk AS SELECT generate_series(1, 10000)";
    sql::query(test.cluster.nodes[test.primary].pg(), load).await.expect(load);
    // The health check compares the standby with the position that the primary has published.
    let lags = || async {
        let status = test.cluster.get(standby, "/replica?lag=300000").await?.status;
        if status == 503 { Ok(()) } else { Err(status.to_string()) }
    };
    test.cluster.wait("the published lag", lags).await;
    let held = began.elapsed();
    lose_primary(test).await;
    Expected::NEW_LEADER.held_for(held)
}

/// The standby that remains cannot catch up, so the change of `/sync` stays half done.
async fn the_primary_dies_while_a_voter_leaves(test: &mut NetworkTest) -> Expected {
    let (stays, leaves) = (test.replica(), test.other_replica());
    hold_stream(test, stays);
    test.writes(Instant::now()).await;
    let began = Instant::now();
    test.cluster.tag(leaves, &json!({"nosync": true})).await;
    waits_only_for(test, stays).await;
    test.cluster.logged(test.primary, "to catch up").await;
    let held = began.elapsed();
    assert_eq!(lose_primary(test).await, leaves, "only it has the last rows");
    Expected::NEW_LEADER.held_for(held)
}

async fn a_standby_outside_sync_gets_the_last_rows_from_a_voter(
    test: &mut NetworkTest,
) -> Expected {
    test.configure(json!({"synchronous_mode": true})).await;
    let voter = voters(test, 1).await[0];
    let outside = 3 - test.primary - voter;
    test.cluster.tag(outside, &json!({"nosync": true})).await;
    test.cluster.tag(voter, &json!({"nofailover": true})).await;
    hold_stream(test, outside);
    assert_eq!(test.writes(Instant::now()).await, test.primary);
    assert_eq!(lose_primary(test).await, outside);
    Expected::NEW_LEADER
}

/// Only the primary's decision ends the wait of the commits: the record of the standby outlasts the time that is
/// allowed, and so does its WAL sender.
async fn lose_synchronous_standby(test: &mut NetworkTest) -> Expected {
    let voter = voters(test, 1).await[0];
    test.cluster.power_off(voter);
    test.cluster.logged(test.primary, "went silent").await;
    assert_eq!(test.writes(Instant::now()).await, test.primary);
    test.cluster.power_on(voter);
    Expected::INTERRUPTION
}

/// Two members and a witness. The store's leader avoids the primary, so it may die with the standby.
#[test]
fn a_dead_only_standby_is_given_up() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_with_witness(network, json!({})).await;
        test.cluster.store_leader_beside(test.primary).await;
        let began = Instant::now();
        let expected = lose_synchronous_standby(&mut test).await;
        assert_eq!(test.ready().await, test.primary);
        check_gaps(&test, began, &expected);
        test.end(&[]).await;
    });
}

async fn a_dead_synchronous_standby_is_replaced(test: &mut NetworkTest) -> Expected {
    test.configure(json!({"synchronous_mode": true})).await;
    lose_synchronous_standby(test).await
}

async fn commits_do_not_wait_for_the_backlog_of_the_other_standby(
    test: &mut NetworkTest,
) -> Expected {
    test.configure(not_strict()).await;
    let (old, new, held) = (test.primary, test.replica(), test.other_replica());
    test.execute(held, "SELECT pg_wal_replay_pause()").await;
    test.execute(old, "CREATE TABLE bulk AS SELECT generate_series(1, 100000)").await;
    let has_backlog = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() > 2000000";
    test.shows(held, has_backlog, "t").await;
    // The other standby has to win, so it gets more WAL.
    hold_stream(test, held);
    test.writes(Instant::now()).await;
    let lost = Instant::now();
    test.cluster.power_off(old);
    assert_eq!(test.another_writes(old, lost).await.0, new);
    let line = format!("commits do not wait for {}", test.cluster.nodes[held].name);
    test.cluster.logged(new, &line).await;
    test.execute(held, "SELECT pg_wal_replay_resume()").await;
    test.cluster.power_on(old);
    Expected::NEW_LEADER
}

/// Stops the primary and all voters but `staying` at the same moment.
async fn scale_down(mut test: NetworkTest, voter_count: usize, staying: usize) {
    let mut stopped = voters(&test, voter_count).await.split_off(staying);
    stopped.push(test.primary);
    let began = Instant::now();
    for node in &stopped {
        test.cluster.signal_agent(*node, Signal::TERM);
    }
    for node in &stopped {
        test.cluster.await_end(*node).await;
    }
    let (new, _) = test.another_writes(test.primary, began).await;
    for node in stopped {
        test.cluster.start_agent(node);
    }
    test.led_by(new).await;
    test.end(&[]).await;
}

#[test]
fn the_primary_stops_together_with_its_synchronous_standby() {
    on_machines(5, |network| async move {
        scale_down(
            NetworkTest::start(
                network,
                json!({"synchronous_mode": true, "synchronous_node_count": 1}),
            )
            .await,
            1,
            0,
        )
        .await;
    });
}

#[test]
fn the_primary_stops_together_with_one_of_two_voters() {
    on_machines(3, |network| async move {
        scale_down(NetworkTest::start_on(network, ETCD, not_strict()).await, 2, 1).await;
    });
}

async fn locked_catalogs_do_not_delay_a_fast_failover(test: &mut NetworkTest) -> Expected {
    let (upstream, cascading) = (test.replica(), test.other_replica());
    let name = &test.cluster.nodes[upstream].name;
    test.cluster.tag(cascading, &json!({"replicatefrom": name, "nofailover": true})).await;
    let senders = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    test.shows(upstream, senders, "1").await;
    assert_eq!(voters(test, 1).await, [upstream]);
    let is_armed = || async {
        let armed = metric(&test.cluster, upstream, "hathi_fast_failover_armed", "").await?;
        if armed > 0.0 { Ok(()) } else { Err("it is not".to_owned()) }
    };
    test.cluster.wait("an armed cluster", is_armed).await;

    let connect = |node: usize| sql::connect(test.cluster.nodes[node].pg(), PATIENCE);
    let holder = connect(test.primary).await.expect("a session");
    // The switch flushes the record of the lock.
    let lock = "BEGIN; LOCK TABLE pg_database IN ACCESS EXCLUSIVE MODE; SELECT pg_switch_wal()";
    let watcher = connect(upstream).await.expect("a session");
    let held = "SELECT FROM pg_lock_status() WHERE relation = 'pg_database'::regclass AND mode = 'AccessExclusiveLock'";
    // Afterwards this session could not read the catalogs that the query needs.
    watcher.rows(held, PATIENCE).await.expect("the locks");
    holder.rows(lock, PATIENCE).await.expect("the lock");
    let is_held = || async {
        let rows = watcher.rows(held, PATIENCE).await?;
        if rows.is_empty() { Err("no lock".to_owned()) } else { Ok(()) }
    };
    test.cluster.wait("the lock on the standby", is_held).await;

    assert_eq!(lose_primary(test).await, upstream);
    Expected::NEW_LEADER
}

steps! {
    full: locked_catalogs_do_not_delay_a_fast_failover, unconfirmed_wal_of_the_dead_primary_blocks_no_election,
        the_primary_dies_while_a_voter_leaves, a_standby_outside_sync_gets_the_last_rows_from_a_voter,
        a_dead_synchronous_standby_is_replaced, commits_do_not_wait_for_the_backlog_of_the_other_standby;
}
