//! Fast failover, with a lease so long that only a revocation explains an earlier takeover.
//!
//! Two servers may be out of recovery at once here. The checks at the end count confirmed rows alone: none is lost, and
//! none that was sent after the first row of a later timeline is confirmed on an earlier one.

use super::network_test::NetworkTest;
use super::{ETCD, on_machines};
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::chaos::Mode;
use hathi_test_support::fast_failover::{looks_armed, metric};
use hathi_test_support::haproxy::{self, WRITES};
use hathi_test_support::network::{ETCD_CLIENT_PORT, REST_PORT, Traffic, pair};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::writers::Accepted;
use hathi_test_support::{Haproxy, HaproxyOptions, Network, Node, Router, Store, rest, sql, yaml};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Duration of a fault that outlasts `fast_failover_timeout` several times, and ends long before the lease.
const PAST_THE_SILENCE: Duration = Duration::from_secs(4);
/// Time before the end of its lease at which a primary begins to stop in any case.
const DEMOTION_MARGIN: Duration = Duration::from_secs(5);

pub async fn wait_until_armed(test: &NetworkTest) {
    let leader = test.cluster.wait("an armed cluster", || looks_armed(&test.cluster)).await;
    assert_eq!(leader, test.primary, "{}", test.cluster.report());
}

pub fn standbys(test: &NetworkTest) -> Vec<usize> {
    (0..test.cluster.nodes.len()).filter(|node| *node != test.primary).collect()
}

/// Returns the earliest moment at which the lease of the primary can end.
pub async fn lease_end(test: &NetworkTest) -> Instant {
    let asked = Instant::now();
    let left = metric(&test.cluster, test.primary, "hathi_lease_seconds_left", "").await;
    asked + Duration::from_secs_f64(left.expect("the metrics of the primary"))
}

/// Sums an event of fast failover over these nodes.
async fn count(test: &NetworkTest, nodes: &[usize], event: &str) -> Result<u64, String> {
    let (name, label) = ("hathi_fast_failover_events_total", format!("event=\"{event}\""));
    let mut sum = 0;
    for node in nodes {
        sum += metric(&test.cluster, *node, name, &label).await? as u64;
    }
    Ok(sum)
}

pub async fn wait_for_event(test: &NetworkTest, nodes: &[usize], event: &str) {
    let probe = || async {
        let sum = count(test, nodes, event).await?;
        if sum > 0 { Ok(()) } else { Err("none is counted".to_owned()) }
    };
    test.cluster.wait(&format!("the event {event}"), probe).await;
}

/// Waits until a query on this node returns `expected`.
async fn shows(test: &NetworkTest, node: usize, query: &str, expected: &str) {
    let probe = || async {
        let value = sql::value(test.cluster.nodes[node].pg(), query).await?;
        if value == expected { Ok(()) } else { Err(value) }
    };
    test.cluster.wait(query, probe).await;
}

pub async fn execute(test: &NetworkTest, node: usize, statement: &str) {
    sql::query(test.cluster.nodes[node].pg(), statement).await.expect(statement);
}

async fn first_row_of_successor(test: &NetworkTest) -> Accepted {
    let probe = || async {
        let old = test.primary;
        let first = test.writers.with_rows(|rows| rows.iter().find(|row| row.node != old).cloned());
        first.ok_or_else(|| "no such row".to_owned())
    };
    test.cluster.wait("another node takes writes", probe).await
}

/// Checks that the lock is revoked, and that a successor confirms a row before `lease_end`. Returns the successor.
pub async fn replaced_before(test: &NetworkTest, lease_end: Instant) -> usize {
    let first = first_row_of_successor(test).await;
    assert!(first.acked < lease_end, "the lease has decided\n{}", test.cluster.report());
    wait_for_event(test, &standbys(test), "revoked").await;
    first.node
}

/// Checks that the old primary follows `new`, and that no confirmed row is lost.
pub async fn end_under(mut test: NetworkTest, new: usize) {
    test.led_by(new).await;
    test.end(&[]).await;
}

async fn replace_dead_machine(mut test: NetworkTest) {
    let (old, lease_end) = (test.primary, lease_end(&test).await);
    test.cluster.power_off(old);
    let new = replaced_before(&test, lease_end).await;
    test.cluster.power_on(old);
    end_under(test, new).await;
}

macro_rules! dead_machines {
    ($($name:ident: $store:expr, $mode:expr;)*) => {
        $(#[test]
        fn $name() {
            on_machines(3, |network| async move {
                let test = NetworkTest::start_on(network, $store, json!({"synchronous_mode": $mode})).await;
                replace_dead_machine(test).await;
            });
        })*
    };
}

dead_machines! {
    a_dead_machine_on_raft: Store::Raft, "quorum";
    a_dead_machine_on_etcd: ETCD, "quorum";
    a_dead_machine_on_etcd_v2: Store::EtcdV2 { members: 3 }, "quorum";
    a_dead_machine_on_consul: Store::Consul { members: 3 }, "quorum";
    a_dead_machine_on_zookeeper: Store::ZooKeeper { members: 3 }, "quorum";
    a_dead_machine_on_redis: Store::Redis, "quorum";
    a_dead_machine_on_kubernetes: Store::Kubernetes { endpoints: true }, "quorum";
    a_dead_machine_in_priority_mode: Store::Raft, true;
}

/// Otherwise each agent would wait for a ttl after its start.
#[test]
fn new_agents_replace_a_dead_machine_in_failsafe_mode() {
    const TTL: Duration = Duration::from_secs(60);
    on_machines(3, |network| async move {
        let settings = json!({"failsafe_mode": true, "ttl": TTL.as_secs()});
        let mut test = NetworkTest::start_on(network, ETCD, settings).await;
        let (old, restarted) = (test.primary, Instant::now());
        for standby in standbys(&test) {
            test.cluster.kill_agent(standby);
            test.cluster.start_agent(standby);
            wait_until_armed(&test).await;
        }
        test.writes(Instant::now()).await;
        test.cluster.power_off(old);
        let new = replaced_before(&test, restarted + TTL).await;
        test.cluster.power_on(old);
        end_under(test, new).await;
    });
}

#[test]
fn a_second_dead_machine() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, Store::Raft, json!({})).await;
        let (first, first_lease_end) = (test.primary, lease_end(&test).await);
        test.cluster.power_off(first);
        let second = replaced_before(&test, first_lease_end).await;
        test.cluster.power_on(first);
        test.led_by(second).await;
        let rest = metric(&test.cluster, second, "hathi_fast_failover_armed", "recent_failover");
        assert!(rest.await.is_err(), "{}", test.cluster.report());
        wait_until_armed(&test).await;

        let second_lease_end = lease_end(&test).await;
        test.cluster.power_off(second);
        let (third, _) = test.another_writes(second, Instant::now()).await;
        assert!(Instant::now() < second_lease_end, "{}", test.cluster.report());
        test.cluster.power_on(second);
        end_under(test, third).await;
    });
}

/// The only standby has no other member to ask.
#[test]
fn a_dead_machine_of_two_with_a_witness() {
    on_machines(3, |network| async move {
        // `hathi init` gives two nodes no fast failover.
        let test = NetworkTest::start_with_witness(network, Mode::Fast.dcs()).await;
        test.cluster.store_leader_beside(test.primary).await;
        replace_dead_machine(test).await;
    });
}

/// HAProxy's own checks are too rare to notice anything, and the dead machine closes no connection.
#[test]
fn a_dead_machine_behind_haproxy() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, Store::Raft, json!({})).await;
        let old = test.primary;
        let haproxy = Haproxy::start(&HaproxyOptions {
            checks: "inter 1h fall 1 rise 1 check-ssl verify none",
            ..HaproxyOptions::new(haproxy::of_cluster(&test.cluster))
        })
        .await;
        let router =
            Router::start(&test.cluster, &json!({"haproxy": {"socket": haproxy.socket()}}));
        let knows_primary = || async {
            let (log, line) = (router.log(), format!("writes: {} ", test.cluster.nodes[old].name));
            if log.contains(&line) { Ok(()) } else { Err(log) }
        };
        test.cluster.wait("the router knows the primary", knows_primary).await;
        haproxy.has_up(WRITES, &[test.cluster.nodes[old].name.as_str()]).await;
        let session = sql::connect(haproxy.ports[0], PATIENCE).await.expect("a session");

        let lease_end = lease_end(&test).await;
        test.cluster.power_off(old);
        let new = replaced_before(&test, lease_end).await;
        let is_closed =
            || async { if session.client.is_closed() { Ok(()) } else { Err(router.log()) } };
        test.cluster.wait("the end of the session to the dead machine", is_closed).await;
        let writes = || sql::query(haproxy.ports[0], "CREATE TABLE IF NOT EXISTS routed ()");
        test.cluster.wait("a write through HAProxy", writes).await;
        assert!(Instant::now() < lease_end, "{}\n{}", router.log(), haproxy.log());
        test.cluster.power_on(old);
        end_under(test, new).await;
    });
}

/// Cuts the primary from everything. It reaches the standbys again as soon as one is promoted, and the DCS only after it
/// has stopped. Returns its successor. The cluster needs a short `loop_wait`: with an old lease, the end of that lease
/// could explain the stop too.
async fn replace_cut_primary(test: &NetworkTest) -> usize {
    let (old, lease_end) = (test.primary, lease_end(test).await);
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
    wait_for_event(test, &[old], "isolated").await;
    test.cluster.wait("the old primary turns clients away", || answers(vec![old], 503)).await;
    test.cluster.wait("a promotion", || answers(standbys(test), 200)).await;

    let login = sql::value(test.cluster.nodes[old].pg(), "SELECT 1").await;
    assert!(login.is_err(), "it serves beside its successor\n{}", test.cluster.report());

    test.network.heal(&from_everything);
    let is_down = || async {
        test.cluster.nodes[old].postmaster().map_or(Ok(()), |pid| Err(format!("{pid} runs")))
    };
    test.cluster.wait("the old primary stops", is_down).await;
    assert!(Instant::now() + DEMOTION_MARGIN < lease_end, "{}", test.cluster.report());
    wait_for_event(test, &[old], "stepped_down").await;
    let new = replaced_before(test, lease_end).await;
    for node in standbys(test) {
        test.cluster.logged(node, "detached from").await;
    }
    test.network.heal_all();
    new
}

#[test]
fn a_cut_primary_and_a_paused_replay() {
    on_machines(3, |network| async move {
        let mut changes = yaml::timing(yaml::INIT_TTL);
        // The paused standby cannot reach the successor's timeline, so a strict successor would wait for it.
        changes["synchronous_mode_strict"] = json!(false);
        let test = NetworkTest::start_on(network, Store::Raft, changes).await;
        let held = test.replica();
        execute(&test, held, "SELECT pg_wal_replay_pause()").await;
        let replay = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
        shows(&test, held, replay, "RecoveryPause").await;
        let new = replace_cut_primary(&test).await;
        execute(&test, held, "SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()").await;
        end_under(test, new).await;
    });
}

#[test]
fn a_cut_primary_and_a_long_report() {
    on_machines(3, |network| async move {
        let parameters =
            json!({"max_standby_streaming_delay": -1, "max_standby_archive_delay": -1});
        let mut changes = yaml::timing(yaml::INIT_TTL);
        changes["postgresql"] = json!({"parameters": parameters});
        let test = NetworkTest::start_on(network, ETCD, changes).await;
        let held = test.replica();
        execute(&test, test.primary, "CREATE TABLE report ()").await;
        shows(&test, held, "SELECT count(*) FROM report", "0").await;
        let reader =
            sql::connect(test.cluster.nodes[held].pg(), PATIENCE).await.expect("a session");
        reader.rows("BEGIN; TABLE report", PATIENCE).await.expect("a lock");
        execute(&test, test.primary, "DROP TABLE report").await;
        let replay = "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'";
        shows(&test, held, replay, "Lock").await;
        let new = replace_cut_primary(&test).await;
        assert!(reader.rows("SELECT 1", PATIENCE).await.is_err(), "the reader was not ended");
        end_under(test, new).await;
    });
}

/// The kernel of a paused machine is silent too, hence the cut. The primary wakes up with a lease that has not ended by
/// its own clock, and with statements of its client.
#[test]
fn a_paused_machine_is_thawed() {
    on_machines(3, |network| async move {
        let test = NetworkTest::start_on(network, Store::Raft, json!({})).await;
        let (old, lease_end) = (test.primary, lease_end(&test).await);
        test.cluster.freeze_node(old);
        test.network.cut(&test.network.isolation(old, Traffic::All));
        let new = replaced_before(&test, lease_end).await;
        test.network.heal_all();
        test.cluster.thaw_node(old);
        end_under(test, new).await;
    });
}

fn postmasters(test: &NetworkTest) -> Vec<Option<u32>> {
    test.cluster.nodes.iter().map(Node::postmaster).collect()
}

/// Checks that the first primary is armed again on the first timeline, with the same postmasters and no revocation.
async fn assert_unmoved(test: &NetworkTest, before: &[Option<u32>], fault: &str) {
    test.writes(Instant::now()).await;
    wait_until_armed(test).await;
    let last = test.writers.last().expect("a row");
    let revoked = count(test, &standbys(test), "revoked").await;
    assert_eq!(
        (last.node, last.timeline, postmasters(test), revoked),
        (test.primary, 1, before.to_vec(), Ok(0)),
        "after {fault}\n{}",
        test.cluster.report()
    );
}

/// A living PostgreSQL, a primary whose agent reaches only the DCS, and a single standby's doubt cause no failover.
#[test]
fn lesser_faults_move_nothing() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, ETCD, json!({})).await;
        let (primary, replica, before) = (test.primary, test.replica(), postmasters(&test));

        test.cluster.kill_agent(primary);
        tokio::time::sleep(PAST_THE_SILENCE).await;
        test.cluster.start_agent(primary);
        assert_unmoved(&test, &before, "a killed agent").await;

        let from_standbys = test.network.isolation(primary, Traffic::Port(REST_PORT));
        for (fault, cuts) in [
            ("one cut link", pair(primary, replica, Traffic::All)),
            ("a cut from the agents of both standbys", from_standbys),
        ] {
            test.network.cut(&cuts);
            tokio::time::sleep(PAST_THE_SILENCE).await;
            test.network.heal_all();
            assert_unmoved(&test, &before, fault).await;
        }

        test.cluster.freeze_node(replica);
        tokio::time::sleep(PAST_THE_SILENCE).await;
        test.cluster.thaw_node(replica);
        assert_unmoved(&test, &before, "a frozen standby").await;

        test.cluster.pause_store();
        tokio::time::sleep(PAST_THE_SILENCE).await;
        test.cluster.resume_store();
        assert_unmoved(&test, &before, "an outage of the store").await;
        test.end(&[]).await;
    });
}

/// Pings in the names of the standbys, without a login, do not keep a primary that is cut off in service.
#[test]
fn a_stranger_keeps_no_cut_primary_in_service() {
    on_machines(3, |network| async move {
        let test = NetworkTest::start_on(network, Store::Raft, yaml::timing(yaml::INIT_TTL)).await;
        let api = test.cluster.nodes[test.primary].api();
        let ping = |node: usize| {
            let path = format!("/heartbeat?from={}", test.cluster.nodes[node].name);
            async move { rest::get_as_stranger(api, &path).await }
        };
        assert_eq!(ping(test.replica()).await.expect("an answer").json()["refuses_ping"], true);
        let stranger = async {
            for node in standbys(&test).into_iter().cycle() {
                let _ = ping(node).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let new = tokio::select! {
            new = replace_cut_primary(&test) => new,
            () = stranger => unreachable!("the stranger goes on"),
        };
        end_under(test, new).await;
    });
}

/// A change of the password that reaches the standbys first has this effect.
#[test]
fn refused_pings_disarm_the_cluster_and_move_nothing() {
    on_machines(3, |network| async move {
        let test = NetworkTest::start_on(network, Store::Raft, json!({})).await;
        let before = postmasters(&test);
        let standbys_send = |password: &str| {
            let login = json!({"username": rest::USER, "password": password});
            for node in standbys(&test) {
                test.cluster
                    .change_file(node, |file| file["ctl"]["authentication"] = login.clone());
            }
        };
        standbys_send("dummy-other");
        let obstacle =
            || metric(&test.cluster, test.primary, "hathi_fast_failover_armed", "ping_refused");
        test.cluster.wait("the obstacle", obstacle).await;
        test.cluster.logged(test.primary, "/heartbeat is refused to").await;
        tokio::time::sleep(PAST_THE_SILENCE).await;
        standbys_send(rest::PASSWORD);
        assert_unmoved(&test, &before, "refused pings").await;
        test.end(&[]).await;
    });
}

/// Freezes, cuts, or freezes and cuts each node in turn, for 0.2 to 0.5 s, until `lasts` is over.
pub async fn survives_short_stalls(network: Arc<Network>, lasts: Duration) {
    let test = NetworkTest::start_on(network, Store::Raft, json!({})).await;
    let (before, end) = (postmasters(&test), Instant::now() + lasts);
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
        assert_unmoved(&test, &before, &fault).await;
        // The next stall must not continue this silence.
        test.keeps_writing(test.primary, Duration::from_secs(1), Duration::from_secs(8)).await;
    }
    test.end(&[]).await;
}

#[test]
fn observe_leaves_the_failover_to_the_lease() {
    on_machines(3, |network| async move {
        let mut test =
            NetworkTest::start_on(network, Store::Raft, json!({"fast_failover": "observe"})).await;
        let (old, lease_end) = (test.primary, lease_end(&test).await);
        test.cluster.power_off(old);
        wait_for_event(&test, &standbys(&test), "would_revoke").await;
        let first = first_row_of_successor(&test).await;
        assert!(first.acked > lease_end, "{}", test.cluster.report());
        assert_eq!(count(&test, &standbys(&test), "revoked").await, Ok(0));
        test.cluster.power_on(old);
        end_under(test, first.node).await;
    });
}

/// To one standby the primary seems gone, while the other one goes on confirming its commits.
/// The test runs with `fast_failover: off`.
#[test]
fn a_deleted_lock_costs_no_row() {
    on_machines(3, |network| async move {
        let test = NetworkTest::start_on(network, ETCD, Mode::Quorum.dcs()).await;
        let (old, replica) = (test.primary, test.replica());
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
        let new = first_row_of_successor(&test).await.node;
        test.network.heal_all();
        end_under(test, new).await;
    });
}

/// PostgreSQL itself would wait for the dead standby without end, and the new primary's commits would wait for the old
/// one.
#[test]
fn a_switchover_does_not_wait_for_a_dead_standby() {
    on_machines(3, |network| async move {
        let parameters = json!({"parameters": {"wal_sender_timeout": 0}});
        let settings = json!({"synchronous_mode_strict": true, "postgresql": parameters});
        let mut test = NetworkTest::start(network, settings).await;
        let (next, dead) = (test.replica(), test.other_replica());
        test.cluster.power_off(dead);
        test.cluster.logged(test.primary, "went silent").await;
        let (code, said) = test.cluster.run_ctl(next, "switchover --force").await;
        assert_eq!(code, 0, "{said}\n{}", test.cluster.report());
        assert_eq!(first_row_of_successor(&test).await.node, next);
        test.cluster.power_on(dead);
        end_under(test, next).await;
    });
}

#[test]
fn a_shutdown_does_not_wait_for_a_dead_voter() {
    on_machines(3, |network| async move {
        let parameters = json!({"parameters": {"wal_sender_timeout": 0}});
        let mut test = NetworkTest::start(network, json!({"postgresql": parameters})).await;
        wait_until_armed(&test).await;
        let (old, next, dead) = (test.primary, test.replica(), test.other_replica());
        test.cluster.power_off(dead);
        assert!(test.cluster.stop_agent(old).await.success(), "{}", test.cluster.report());
        test.cluster.start_agent(old);
        assert_eq!(first_row_of_successor(&test).await.node, next);
        test.cluster.power_on(dead);
        end_under(test, next).await;
    });
}
