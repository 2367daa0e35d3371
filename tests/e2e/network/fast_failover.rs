//! Fast failover, with a lease so long that only a revocation explains an earlier takeover.
//!
//! Two servers may be out of recovery at once here. The checks count confirmed rows alone: none is lost, and none that
//! was sent after the first row of a later timeline is confirmed on an earlier one.

use super::baseline::Baseline;
use super::network_test::{NetworkTest, TTL, not_strict};
use super::{ETCD, on_machines};
use crate::shared::{Expected, check_gaps, steps};
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::chaos::Mode;
use hathi_test_support::fast_failover::metric;
use hathi_test_support::haproxy::{self, WRITES};
use hathi_test_support::network::{ETCD_CLIENT_PORT, REST_PORT, Traffic, pair};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Haproxy, HaproxyOptions, Network, Router, rest, sql, yaml};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Duration of a fault that outlasts `fast_failover_timeout` several times, and ends long before the lease.
const PAST_THE_SILENCE: Duration = Duration::from_secs(4);
/// Time before the end of its lease at which a primary begins to stop in any case.
const DEMOTION_MARGIN: Duration = Duration::from_secs(5);

/// Powers the primary's machine off until a standby has revoked its lock and taken over. Returns that standby.
async fn replace_dead_machine(test: &mut NetworkTest) -> usize {
    let before = Baseline::now(test).await;
    test.cluster.power_off(test.primary);
    let new = before.replaced(test).await;
    test.cluster.power_on(test.primary);
    new
}

/// The same for a cluster that has no audit.
pub async fn outlives_its_primary(test: &mut NetworkTest) {
    let began = Instant::now();
    let new = replace_dead_machine(test).await;
    test.led_by(new).await;
    check_gaps(test, began, &Expected::NEW_LEADER);
}

async fn restart_agents_of_standbys(test: &mut NetworkTest) {
    for standby in test.standbys() {
        test.cluster.kill_agent(standby);
        test.cluster.start_agent(standby);
        assert_eq!(test.ready().await, test.primary, "{}", test.cluster.report());
    }
    test.writes(Instant::now()).await;
}

/// The successor also has to admit the others, by their records: no line of the files allows replication.
async fn a_dead_machine(test: &mut NetworkTest) -> Expected {
    replace_dead_machine(test).await;
    Expected::NEW_LEADER
}

async fn a_dead_machine_in_priority_mode(test: &mut NetworkTest) -> Expected {
    test.configure(json!({"synchronous_mode": true})).await;
    a_dead_machine(test).await
}

/// Otherwise each agent would wait for a ttl after its start.
async fn new_agents_replace_a_dead_machine_in_failsafe_mode(test: &mut NetworkTest) -> Expected {
    test.configure(json!({"failsafe_mode": true})).await;
    let restarted = Instant::now();
    restart_agents_of_standbys(test).await;
    replace_dead_machine(test).await;
    assert!(restarted.elapsed() < TTL, "{}", test.cluster.report());
    Expected::NEW_LEADER
}

async fn a_second_dead_machine(test: &mut NetworkTest) -> Expected {
    // New agents know of no earlier failover, which would make this one the third in a row.
    restart_agents_of_standbys(test).await;
    let second = replace_dead_machine(test).await;
    test.led_by(second).await;
    let rest = metric(&test.cluster, second, "hathi_fast_failover_armed", "recent_failover");
    assert!(rest.await.is_err(), "{}", test.cluster.report());
    test.recovers().await;
    replace_dead_machine(test).await;
    Expected::new_leaders(2)
}

/// The only standby has no other member to ask.
#[test]
fn a_dead_machine_of_two_with_a_witness() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_with_witness(network, json!({})).await;
        test.cluster.store_leader_beside(test.primary).await;
        outlives_its_primary(&mut test).await;
        test.end(&[]).await;
    });
}

/// HAProxy's own checks are too rare to notice anything, and the dead machine closes no connection.
async fn a_dead_machine_behind_haproxy(test: &mut NetworkTest) -> Expected {
    let old = test.primary;
    let haproxy = Haproxy::start(&HaproxyOptions {
        checks: "inter 1h fall 1 rise 1 check-ssl verify none",
        ..HaproxyOptions::new(haproxy::of_cluster(&test.cluster))
    })
    .await;
    let router = Router::start(&test.cluster, &json!({"haproxy": {"socket": haproxy.socket()}}));
    let knows_primary = || async {
        let (log, line) = (router.log(), format!("writes: {} ", test.cluster.nodes[old].name));
        if log.contains(&line) { Ok(()) } else { Err(log) }
    };
    test.cluster.wait("the router knows the primary", knows_primary).await;
    haproxy.has_up(WRITES, &[test.cluster.nodes[old].name.as_str()]).await;
    let session = sql::connect(haproxy.ports[0], PATIENCE).await.expect("a session");

    let before = Baseline::now(test).await;
    test.cluster.power_off(old);
    before.replaced(test).await;
    let is_closed =
        || async { if session.client.is_closed() { Ok(()) } else { Err(router.log()) } };
    test.cluster.wait("the end of the session to the dead machine", is_closed).await;
    let writes = || sql::query(haproxy.ports[0], "CREATE TABLE IF NOT EXISTS routed ()");
    test.cluster.wait("a write through HAProxy", writes).await;
    assert!(Instant::now() < before.lease_end, "{}\n{}", router.log(), haproxy.log());
    test.cluster.power_on(old);
    Expected::NEW_LEADER
}

/// Cuts the primary from everything. It reaches the standbys again as soon as one is promoted, and the DCS only after it
/// has stopped. The cluster needs a short `loop_wait`: with an old lease, the end of that lease could explain the stop
/// too.
async fn replace_cut_primary(test: &NetworkTest) {
    let (old, before) = (test.primary, Baseline::now(test).await);
    let answers = |nodes: Vec<usize>, status: u16| async move {
        for node in nodes {
            if test.cluster.get(node, "/primary").await?.status == status {
                return Ok(());
            }
        }
        Err::<(), String>(format!("none answers {status}"))
    };
    let from_everything = test.network.isolation(old, Traffic::All);
    test.network.cut(&from_everything);
    test.network.cut(&test.network.isolation(old, Traffic::Store));
    before.wait_for_event(test, &[old], "isolated").await;
    test.cluster.wait("the old primary turns clients away", || answers(vec![old], 503)).await;
    test.cluster.wait("a promotion", || answers(test.standbys(), 200)).await;

    let login = sql::value(test.cluster.nodes[old].pg(), "SELECT 1").await;
    assert!(login.is_err(), "it serves beside its successor\n{}", test.cluster.report());

    test.network.heal(&from_everything);
    let is_down = || async {
        test.cluster.nodes[old].postmaster().map_or(Ok(()), |pid| Err(format!("{pid} runs")))
    };
    test.cluster.wait("the old primary stops", is_down).await;
    assert!(Instant::now() + DEMOTION_MARGIN < before.lease_end, "{}", test.cluster.report());
    before.wait_for_event(test, &[old], "stepped_down").await;
    before.replaced(test).await;
    for node in test.standbys() {
        test.cluster.logged(node, "detached from").await;
    }
    test.network.heal_all();
}

async fn a_cut_primary_and_a_paused_replay(test: &mut NetworkTest) -> Expected {
    let mut changes = yaml::timing(yaml::INIT_TTL);
    // The paused standby cannot reach the successor's timeline, so a strict successor would wait for it.
    yaml::merge(&mut changes, &not_strict());
    test.configure(changes).await;
    let held = test.replica();
    test.execute(held, "SELECT pg_wal_replay_pause()").await;
    let replay = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    test.shows(held, replay, "RecoveryPause").await;
    replace_cut_primary(test).await;
    test.execute(held, "SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()").await;
    Expected::NEW_LEADER
}

async fn a_cut_primary_and_a_long_report(test: &mut NetworkTest) -> Expected {
    let parameters = json!({"max_standby_streaming_delay": -1, "max_standby_archive_delay": -1});
    let mut changes = yaml::timing(yaml::INIT_TTL);
    changes["postgresql"] = json!({"parameters": parameters});
    test.configure(changes).await;
    let held = test.replica();
    test.execute(test.primary, "CREATE TABLE report ()").await;
    test.shows(held, "SELECT count(*) FROM report", "0").await;
    let reader = sql::connect(test.cluster.nodes[held].pg(), PATIENCE).await.expect("a session");
    reader.rows("BEGIN; TABLE report", PATIENCE).await.expect("a lock");
    test.execute(test.primary, "DROP TABLE report").await;
    let replay = "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'";
    test.shows(held, replay, "Lock").await;
    replace_cut_primary(test).await;
    assert!(reader.rows("SELECT 1", PATIENCE).await.is_err(), "the reader was not ended");
    Expected::NEW_LEADER
}

/// The kernel of a paused machine is silent too, hence the cut. The primary wakes up with a lease that has not ended by
/// its own clock, and with statements of its client.
async fn a_paused_machine_is_thawed(test: &mut NetworkTest) -> Expected {
    let (old, before) = (test.primary, Baseline::now(test).await);
    test.cluster.freeze_node(old);
    test.network.cut(&test.network.isolation(old, Traffic::All));
    before.replaced(test).await;
    test.network.heal_all();
    test.cluster.thaw_node(old);
    Expected::NEW_LEADER
}

/// A living PostgreSQL, a primary whose agent reaches only the DCS, and a single standby's doubt cause no failover.
async fn lesser_faults_move_nothing(test: &mut NetworkTest) -> Expected {
    let (primary, replica, before) = (test.primary, test.replica(), Baseline::now(test).await);

    test.cluster.kill_agent(primary);
    tokio::time::sleep(PAST_THE_SILENCE).await;
    test.cluster.start_agent(primary);
    before.assert_unmoved(test, "a killed agent").await;

    let from_standby = |standby| pair(primary, standby, Traffic::Port(REST_PORT));
    let from_standbys = [replica, test.other_replica()].map(from_standby).concat();
    for (fault, cuts) in [
        ("one cut link", pair(primary, replica, Traffic::All)),
        ("a cut from the agents of both standbys", from_standbys),
    ] {
        test.network.cut(&cuts);
        tokio::time::sleep(PAST_THE_SILENCE).await;
        test.network.heal_all();
        before.assert_unmoved(test, fault).await;
    }

    test.cluster.freeze_node(replica);
    tokio::time::sleep(PAST_THE_SILENCE).await;
    test.cluster.thaw_node(replica);
    before.assert_unmoved(test, "a frozen standby").await;

    test.cluster.pause_store();
    tokio::time::sleep(PAST_THE_SILENCE).await;
    test.cluster.resume_store();
    before.assert_unmoved(test, "an outage of the store").await;
    Expected::CALM
}

/// Pings in the names of the standbys, without a login, do not keep a primary that is cut off in service.
async fn a_stranger_keeps_no_cut_primary_in_service(test: &mut NetworkTest) -> Expected {
    test.configure(yaml::timing(yaml::INIT_TTL)).await;
    let test = &*test;
    let api = test.cluster.nodes[test.primary].api();
    let ping = |node: usize| {
        let path = format!("/heartbeat?from={}", test.cluster.nodes[node].name);
        async move { rest::get_as_stranger(api, &path).await }
    };
    assert_eq!(ping(test.replica()).await.expect("an answer").json()["refuses_ping"], true);
    let stranger = async {
        for node in test.standbys().into_iter().cycle() {
            let _ = ping(node).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = replace_cut_primary(test) => Expected::NEW_LEADER,
        () = stranger => unreachable!("the stranger goes on"),
    }
}

/// A change of the password that reaches the standbys first has this effect.
async fn refused_pings_disarm_the_cluster_and_move_nothing(test: &mut NetworkTest) -> Expected {
    let before = Baseline::now(test).await;
    let standbys_send = |password: &str| {
        let login = json!({"username": rest::USER, "password": password});
        for node in test.standbys() {
            test.cluster.change_file(node, |file| file["ctl"]["authentication"] = login.clone());
        }
    };
    standbys_send("dummy-other");
    let obstacle =
        || metric(&test.cluster, test.primary, "hathi_fast_failover_armed", "ping_refused");
    test.cluster.wait("the obstacle", obstacle).await;
    test.cluster.logged(test.primary, "/heartbeat is refused to").await;
    tokio::time::sleep(PAST_THE_SILENCE).await;
    standbys_send(rest::PASSWORD);
    before.assert_unmoved(test, "refused pings").await;
    Expected::CALM
}

/// Freezes, cuts, or freezes and cuts each node in turn, for 0.2 to 0.5 s, until `lasts` is over.
pub async fn survives_short_stalls(network: Arc<Network>, lasts: Duration) {
    let test = NetworkTest::start(network, json!({})).await;
    let (before, end) = (Baseline::now(&test).await, Instant::now() + lasts);
    for round in (0_usize..).take_while(|_| Instant::now() < end) {
        let node = round % 3;
        let (is_frozen, is_cut) = [(true, true), (true, false), (false, true)][round / 3 % 3];
        let stall = Duration::from_millis([500, 400, 300, 200][round % 4]);
        let began = Instant::now();
        if is_frozen {
            test.cluster.freeze_node(node);
        }
        if is_cut {
            test.network.cut(&test.network.isolation(node, Traffic::All));
        }
        // Healing takes about as long as injecting, and that time is part of the stall.
        tokio::time::sleep(stall.saturating_sub(began.elapsed())).await;
        if is_cut {
            test.network.heal_all();
        }
        if is_frozen {
            test.cluster.thaw_node(node);
        }
        let fault =
            format!("{:?} of node {node}, frozen {is_frozen}, cut {is_cut}", began.elapsed());
        before.assert_unmoved(&test, &fault).await;
        // The next stall must not continue this silence.
        test.keeps_writing(test.primary, Duration::from_secs(1), Duration::from_secs(8)).await;
    }
    test.end(&[]).await;
}

#[test]
fn observe_leaves_the_failover_to_the_lease() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({"fast_failover": "observe"})).await;
        let (old, before) = (test.primary, Baseline::now(&test).await);
        test.cluster.power_off(old);
        before.wait_for_event(&test, &test.standbys(), "would_revoke").await;
        let first = before.first_row_of_successor(&test).await;
        assert!(first.acked > before.lease_end, "{}", test.cluster.report());
        assert_eq!(before.count(&test, &test.standbys(), "revoked").await, Ok(0));
        test.cluster.power_on(old);
        test.led_by(first.node).await;
        test.end(&[]).await;
    });
}

/// To one standby the primary seems gone, while the other one goes on confirming its commits.
/// The test runs with `fast_failover: off`.
#[test]
fn a_deleted_lock_costs_no_row() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, ETCD, Mode::Quorum.dcs()).await;
        let (old, replica) = (test.primary, test.replica());
        let before = Baseline::now(&test).await;
        test.network.cut(&test.network.isolation(old, Traffic::Store));
        test.network.cut(&pair(old, replica, Traffic::Port(REST_PORT)));

        // The member of etcd beside the primary has no majority.
        let etcd = SocketAddr::from((test.cluster.nodes[replica].host, ETCD_CLIENT_PORT));
        let lock =
            json!({"key": BASE64_STANDARD.encode(format!("/service/{}/leader", yaml::SCOPE))});
        let delete = || async {
            let (path, within) = ("/v3/kv/deleterange", Duration::from_secs(3));
            let answer = rest::request("POST", etcd, path, Some(&lock), within).await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.body) }
        };
        test.cluster.wait("the deletion of the lock", delete).await;
        test.cluster.logged(replica, "detached from").await;
        let new = before.first_row_of_successor(&test).await.node;
        test.network.heal_all();
        test.led_by(new).await;
        test.end(&[]).await;
    });
}

/// PostgreSQL itself would wait for the dead standby without end, and the new primary's commits would wait for the old
/// one.
async fn a_switchover_does_not_wait_for_a_dead_standby(test: &mut NetworkTest) -> Expected {
    test.configure(json!({"postgresql": {"parameters": {"wal_sender_timeout": 0}}})).await;
    let (next, dead, before) = (test.replica(), test.other_replica(), Baseline::now(test).await);
    test.cluster.power_off(dead);
    test.cluster.logged(test.primary, "went silent").await;
    let (code, said) = test.cluster.run_ctl(next, "switchover --force").await;
    assert_eq!(code, 0, "{said}\n{}", test.cluster.report());
    assert_eq!(before.first_row_of_successor(test).await.node, next);
    test.cluster.power_on(dead);
    Expected::NEW_LEADER
}

async fn a_shutdown_does_not_wait_for_a_dead_voter(test: &mut NetworkTest) -> Expected {
    test.configure(json!({"postgresql": {"parameters": {"wal_sender_timeout": 0}}})).await;
    let (old, next, dead) = (test.primary, test.replica(), test.other_replica());
    let before = Baseline::now(test).await;
    test.cluster.power_off(dead);
    assert!(test.cluster.stop_agent(old).await.success(), "{}", test.cluster.report());
    test.cluster.start_agent(old);
    assert_eq!(before.first_row_of_successor(test).await.node, next);
    test.cluster.power_on(dead);
    Expected::NEW_LEADER
}

steps! {
    full: a_second_dead_machine, a_switchover_does_not_wait_for_a_dead_standby,
        refused_pings_disarm_the_cluster_and_move_nothing, a_dead_machine on each_store,
        lesser_faults_move_nothing on each_store, a_dead_machine_in_priority_mode,
        new_agents_replace_a_dead_machine_in_failsafe_mode, a_dead_machine_behind_haproxy,
        a_cut_primary_and_a_paused_replay, a_cut_primary_and_a_long_report, a_paused_machine_is_thawed,
        a_stranger_keeps_no_cut_primary_in_service, a_shutdown_does_not_wait_for_a_dead_voter;
}
