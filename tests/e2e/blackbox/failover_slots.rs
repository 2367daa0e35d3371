//! Failover slots of PostgreSQL 17: a consumer of changes continues on each new primary where it was.

use super::options;
use super::problems::shows;
use super::slots::ready;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, ClusterOptions, Store, sql};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Time limit for one statement of the consumer.
const ANSWER: Duration = Duration::from_secs(30);
/// Reads the changes since the last call, and confirms them.
const READ_CHANGES: &str = "SELECT data FROM pg_logical_slot_get_changes('cdc', NULL, NULL) \
                            WHERE data LIKE 'table public.told: INSERT%'";
/// Whether the consumer could continue on this standby.
const IS_READY: &str = "SELECT count(*) = 1 FROM pg_replication_slots \
                        WHERE slot_name = 'cdc' AND synced AND NOT temporary AND invalidation_reason IS NULL";
const SHOW_LIST: &str = "SHOW synchronized_standby_slots";

/// A cluster of PostgreSQL 17 whose servers copy failover slots.
fn copying(nodes: usize) -> ClusterOptions {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(17);
    options.nodes = nodes;
    options.dcs = json!({"postgresql": {"parameters": {
        "wal_level": "logical", "hot_standby_feedback": "on", "sync_replication_slots": "on",
    }}});
    options
}

async fn run(cluster: &Cluster, i: usize, statement: &str) {
    let done = sql::query(cluster.nodes[i].pg(), statement).await;
    done.unwrap_or_else(|why| panic!("{statement}: {why}\n{}", cluster.report()));
}

/// Creates the table and the consumer's slot.
async fn create_slot(cluster: &Cluster, leader: usize) {
    run(cluster, leader, "CREATE TABLE told (n int)").await;
    let create =
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding', false, false, true)";
    run(cluster, leader, create).await;
}

async fn insert(cluster: &Cluster, leader: usize, rows: Range<u32>) {
    let last = rows.end - 1;
    run(
        cluster,
        leader,
        &format!("INSERT INTO told SELECT generate_series({}, {last})", rows.start),
    )
    .await;
}

/// Reads everything that the consumer may receive now. It may have to wait for standbys.
async fn read(cluster: &Cluster, leader: usize, told: &mut BTreeSet<u32>) {
    let lines = cluster
        .wait("the consumer reads", || async {
            let place = cluster.nodes[leader].pg();
            let session = sql::connect(place, Duration::from_secs(3)).await?;
            session.rows("SET statement_timeout = '5s'", ANSWER).await?;
            session.rows(READ_CHANGES, ANSWER).await
        })
        .await;
    told.extend(lines.into_iter().flatten().flatten().map(|line| {
        let number = line.rsplit(':').next().and_then(|text| text.trim().parse::<u32>().ok());
        number.unwrap_or_else(|| panic!("{line}"))
    }));
}

/// Reads until the consumer could continue on the standby, after all that it had confirmed before this call.
async fn until_ready(cluster: &Cluster, leader: usize, standby: usize, told: &mut BTreeSet<u32>) {
    let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let confirmed = sql::value(cluster.nodes[leader].pg(), confirmed).await.expect("the slot");
    let is_ready = format!("{IS_READY} AND confirmed_flush_lsn >= '{confirmed}'");
    let began = Instant::now();
    loop {
        // PostgreSQL writes one every 15 s if there is something to write.
        run(cluster, leader, "SELECT pg_log_standby_snapshot()").await;
        read(cluster, leader, told).await;
        let answer = sql::value(cluster.nodes[standby].pg(), &is_ready).await;
        if answer.as_deref() == Ok("t") {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "not ready: {answer:?}\n{}", cluster.report());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn copy_anew(cluster: &Cluster, standby: usize) {
    let old = cluster.nodes[standby].postmaster();
    let answer = cluster.send(standby, "POST", "/reinitialize", json!({"force": true})).await;
    assert_eq!(answer.expect("an answer").status, 200, "{}", cluster.report());
    let runs = || async {
        cluster.nodes[standby]
            .postmaster()
            .filter(|new| Some(*new) != old)
            .ok_or("no new server".to_owned())
    };
    cluster.wait("the new copy runs", runs).await;
    ready(cluster).await;
}

fn has_all(cluster: &Cluster, told: &BTreeSet<u32>, rows: Range<u32>, when: &str) {
    let missing: Vec<u32> = rows.filter(|n| !told.contains(n)).collect();
    assert!(missing.is_empty(), "{when}: {missing:?} were never told\n{}", cluster.report());
}

async fn list_is(cluster: &Cluster, i: usize, expected: &str) {
    let what = format!("'{expected}' as the list of {}", cluster.nodes[i].name);
    cluster
        .wait(&what, || async {
            let list = sql::value(cluster.nodes[i].pg(), SHOW_LIST).await?;
            if list == expected { Ok(()) } else { Err(format!("'{list}'")) }
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_consumer_misses_nothing() {
    follow_consumer(17, 10).await;
}

/// The consumer receives every row in spite of switchovers to and fro, a new copy, the death of a primary, and a rewind.
async fn follow_consumer(major: u32, switchovers: usize) {
    let mut cluster = Cluster::start(copying(2).postgresql(major)).await;
    let mut leader = ready(&cluster).await;
    create_slot(&cluster, leader).await;
    let (mut told, mut end) = (BTreeSet::new(), 0);
    // The last switchover follows the rewind.
    for round in 1..switchovers {
        let standby = 1 - leader;
        if round == switchovers / 2 {
            copy_anew(&cluster, standby).await;
        }
        list_is(&cluster, leader, &cluster.nodes[standby].name).await;
        list_is(&cluster, standby, "").await;
        insert(&cluster, leader, end..end + 50).await;
        // On the former primary the old slot would prevent this.
        until_ready(&cluster, leader, standby, &mut told).await;
        // The consumer receives these rows from the next leader.
        insert(&cluster, leader, end + 50..end + 100).await;
        end += 100;
        let names = (&cluster.nodes[leader].name, &cluster.nodes[standby].name);
        let order = json!({"leader": names.0, "candidate": names.1});
        let answer = cluster.switch_over(leader, order).await;
        assert_eq!(answer.warnings, Vec::<String>::new(), "no slot is lost");
        leader = ready(&cluster).await;
        assert_eq!(leader, standby, "{}", cluster.report());
        let mut from_new_leader = BTreeSet::new();
        read(&cluster, leader, &mut from_new_leader).await;
        // The copy of the slot may lack the confirmations of this round, but no earlier one.
        assert!(
            from_new_leader.first() >= Some(&(end - 100)),
            "round {round}: {from_new_leader:?}"
        );
        told.extend(from_new_leader);
        has_all(&cluster, &told, 0..end, &format!("after switchover {round}"));
    }

    // The standby dies, and the primary writes rows that no other server has. Only without synchronous mode does the
    // standby take over after that.
    let (old, standby) = (leader, 1 - leader);
    let answer = cluster.send(old, "PATCH", "/config", json!({"synchronous_mode": false})).await;
    assert_eq!(answer.expect("an answer").status, 200);
    shows(&cluster, old, "SHOW synchronous_standby_names", "").await;
    until_ready(&cluster, old, standby, &mut told).await;
    cluster.kill_node(standby);
    list_is(&cluster, old, "").await;
    insert(&cluster, old, 1_000_000..1_000_010).await;
    cluster.kill_node(old);
    cluster.start_agent(standby);
    leader = cluster.another_leader(old).await;
    cluster.start_agent(old);
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    insert(&cluster, leader, end..end + 50).await;
    end += 50;
    read(&cluster, leader, &mut told).await;
    has_all(&cluster, &told, 0..end, "after the death of a primary");
    let log = std::fs::read_to_string(cluster.nodes[old].log()).expect("the agent's log");
    assert!(
        log.contains("pg_rewind removed the replication slots"),
        "its slots came back after pg_rewind\n{}",
        cluster.report()
    );

    // The rewound server gets the slot again.
    until_ready(&cluster, leader, old, &mut told).await;
    insert(&cluster, leader, end..end + 50).await;
    end += 50;
    let names = (&cluster.nodes[leader].name, &cluster.nodes[old].name);
    let order = json!({"leader": names.0, "candidate": names.1});
    cluster.switch_over(leader, order).await;
    leader = cluster.healthy().await;
    assert_eq!(leader, old, "{}", cluster.report());
    read(&cluster, leader, &mut told).await;
    has_all(&cluster, &told, 0..end, "on the rewound server");
}

/// PostgreSQL's own subscription follows the primary through a switchover and a death, and has every row once.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_subscription_follows_the_primary() {
    let mut subscribing = copying(1);
    subscribing.dcs["postgresql"]["parameters"]["wal_retrieve_retry_interval"] = "200ms".into();
    let (mut cluster, subscriber) =
        tokio::join!(Cluster::start(copying(2)), Cluster::start(subscribing));
    let first = ready(&cluster).await;
    let second = 1 - first;
    // A row that came twice would stop the subscription.
    run(&cluster, first, "CREATE TABLE told (n int PRIMARY KEY)").await;
    run(&subscriber, 0, "CREATE TABLE told (n int PRIMARY KEY)").await;
    run(&cluster, first, "CREATE PUBLICATION news FOR TABLE told").await;
    let conninfo = format!(
        "host=127.0.0.1,127.0.0.1 port={},{} user={} password={} dbname=postgres target_session_attrs=primary",
        cluster.nodes[0].pg_port,
        cluster.nodes[1].pg_port,
        sql::SUPERUSER,
        sql::SUPERUSER_PASSWORD
    );
    let subscribe = format!(
        "CREATE SUBSCRIPTION cdc CONNECTION '{conninfo}' PUBLICATION news WITH (failover, copy_data = false)"
    );
    run(&subscriber, 0, &subscribe).await;
    let has = async |rows: u32| {
        let count = format!("SELECT 1 FROM told HAVING count(*) = {rows}");
        let what = format!("{rows} rows at the subscriber");
        subscriber.wait(&what, || sql::value(subscriber.nodes[0].pg(), &count)).await;
    };

    insert(&cluster, first, 0..70).await;
    has(70).await;
    until_synchronized(&cluster, first, second).await;
    insert(&cluster, first, 70..140).await;
    let order = json!({"leader": cluster.nodes[first].name});
    let answer = cluster.send(first, "POST", "/switchover", order).await.expect("an answer");
    assert_eq!((answer.status, &answer.warnings), (200, &Vec::new()), "{}", cluster.report());
    assert_eq!(ready(&cluster).await, second, "{}", cluster.report());
    insert(&cluster, second, 140..210).await;
    has(210).await;

    until_synchronized(&cluster, second, first).await;
    cluster.kill_node(second);
    assert_eq!(cluster.another_leader(second).await, first);
    insert(&cluster, first, 210..280).await;
    has(280).await;
}

/// Waits until a consumer that reads by itself could continue on the standby.
async fn until_synchronized(cluster: &Cluster, leader: usize, standby: usize) {
    let is_ready = || async {
        sql::query(cluster.nodes[leader].pg(), "SELECT pg_log_standby_snapshot()").await?;
        let answer = sql::value(cluster.nodes[standby].pg(), IS_READY).await?;
        if answer == "t" { Ok(()) } else { Err(answer) }
    };
    cluster.wait("a copy of the slot", is_ready).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_declared_failover_slot_serves_its_consumer() {
    let mut options = copying(3);
    let declared = json!({"database": "postgres", "plugin": "test_decoding", "failover": true});
    options.dcs["slots"] = json!({"cdc": declared});
    let mut cluster = Cluster::start(options).await;
    a_declared_slot_is_synchronized(&cluster).await;
    consumers_wait_only_for_members_that_stream(&mut cluster).await;
}

/// A dead standby holds up no consumer. An operator's own list stays as it is, without the leader's own slot.
async fn consumers_wait_only_for_members_that_stream(cluster: &mut Cluster) {
    let leader = ready(cluster).await;
    let standbys: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let names: Vec<&str> = standbys.iter().map(|i| cluster.nodes[*i].name.as_str()).collect();
    let both = names.join(",");
    list_is(cluster, leader, &both).await;

    cluster.kill_node(standbys[0]);
    insert(cluster, leader, 100..110).await;
    let mut told = BTreeSet::new();
    read(cluster, leader, &mut told).await;
    has_all(cluster, &told, 100..110, "with a dead standby");
    list_is(cluster, leader, &cluster.nodes[standbys[1]].name).await;
    cluster.start_agent(standbys[0]);
    list_is(cluster, leader, &both).await;

    let parameters = json!({"synchronized_standby_slots": "node1, node2, node3"});
    let change = json!({"postgresql": {"parameters": parameters}});
    let answer = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    for (i, expected) in [(0, "node2,node3"), (1, "node1,node3"), (2, "node1,node2")] {
        list_is(cluster, i, expected).await;
    }
    insert(cluster, leader, 110..120).await;
    read(cluster, leader, &mut told).await;
    has_all(cluster, &told, 100..120, "with an operator's list");
}

/// PostgreSQL brings a slot that is declared with `failover` to the standby, which does not restart for it. The consumer continues there.
async fn a_declared_slot_is_synchronized(cluster: &Cluster) {
    let leader = ready(cluster).await;
    let standby = (leader + 1) % 3;
    let failover = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' AND failover";
    cluster
        .wait("the slot is created with failover", || async {
            match sql::value(cluster.nodes[leader].pg(), failover).await?.as_str() {
                "1" => Ok(()),
                other => Err(other.to_owned()),
            }
        })
        .await;
    run(cluster, leader, "CREATE TABLE told (n int)").await;
    insert(cluster, leader, 0..50).await;
    let mut told = BTreeSet::new();
    until_ready(cluster, leader, standby, &mut told).await;
    doctor_names_ready_failover_slots(cluster, standby).await;
    insert(cluster, leader, 50..100).await;
    let names = (&cluster.nodes[leader].name, &cluster.nodes[standby].name);
    let order = json!({"leader": names.0, "candidate": names.1});
    cluster.switch_over(leader, order).await;
    assert_eq!(cluster.healthy().await, standby, "{}", cluster.report());
    read(cluster, standby, &mut told).await;
    has_all(cluster, &told, 0..100, "after the switchover");
    for node in &cluster.nodes {
        let log = std::fs::read_to_string(node.log()).expect("the agent's log");
        assert!(
            !log.contains("to have the logical slots of the leader"),
            "{} restarted for a copy\n{}",
            node.name,
            cluster.report()
        );
    }
}

/// The record of each member tells it after its next cycle.
async fn doctor_names_ready_failover_slots(cluster: &Cluster, standby: usize) {
    let is_expected = |finding: &Value| {
        finding["where"] == cluster.nodes[standby].name.as_str()
            && finding["severity"] == "ok"
            && finding["what"] == "failover slots that are ready: cdc"
    };
    let is_named = || async {
        let (_, said) = cluster.run_ctl(standby, "--json doctor").await;
        let told: Value = serde_json::from_str(&said).map_err(|why| format!("{why}: {said}"))?;
        let mut findings = told["findings"].as_array().into_iter().flatten();
        if findings.any(is_expected) { Ok(()) } else { Err(said) }
    };
    cluster.wait("a finding about the slot", is_named).await;
}

/// The leader itself has no `sync_replication_slots`, and does not overlook the slot.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_slot_that_is_not_copied_is_named() {
    let mut options = copying(2);
    options.dcs["postgresql"]["parameters"]["sync_replication_slots"] = "off".into();
    // Otherwise the agents copy the slot.
    options.dcs["unknown_slots_ttl"] = 600.into();
    let cluster = Cluster::start(options).await;
    let old = ready(&cluster).await;
    create_slot(&cluster, old).await;
    list_is(&cluster, old, &cluster.nodes[1 - old].name).await;
    let order = json!({"leader": cluster.nodes[old].name});
    let answer = cluster.switch_over(old, order).await;
    // The answer has the warning only if the new leader tells its slots within two seconds.
    let decisions = cluster.get(old, "/decisions?limit=1000").await.expect("an answer").body;
    assert!(decisions.contains("lacks the failover slots cdc"), "{answer:?}\n{decisions}");
    crate::blackbox::problems::reports(&cluster, old, "slot", "lacks them: cdc").await;
    run(&cluster, old, "SELECT pg_drop_replication_slot('cdc')").await;
    cluster.logged(old, "problem (slot) has ended").await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_consumer_misses_nothing_on_18() {
        follow_consumer(18, 3).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_consumer_misses_nothing_on_19() {
        follow_consumer(19, 3).await;
    }
}
