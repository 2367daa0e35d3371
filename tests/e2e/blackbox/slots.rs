//! Permanent slots on real servers: the next leader has the slots of backups and of readers of changes, with
//! everything that they have not confirmed.

use super::options;
use super::problems::reports;
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::process::{Process, signal_pid};
use hathi_test_support::{Cluster, Store, sql, wait, yaml};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// The slots of a node that belong to no member, in one line: `name kind` of each.
const PERMANENT_SLOTS_QUERY: &str = "SELECT coalesce(string_agg(slot_name || ' ' || slot_type, ', ' ORDER BY slot_name), '') \
                         FROM pg_replication_slots WHERE slot_name NOT LIKE 'node%'";

async fn has(cluster: &Cluster, i: usize, expected: &str) {
    let what = format!("the slots {expected:?} on {}", cluster.nodes[i].name);
    cluster
        .wait(&what, || async {
            let found = sql::value(cluster.nodes[i].pg(), PERMANENT_SLOTS_QUERY).await?;
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
}

/// Waits until the standbys may take over, and returns the leader.
pub(super) async fn ready(cluster: &Cluster) -> usize {
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await
}

async fn run(cluster: &Cluster, i: usize, statement: &str) {
    let done = sql::query(cluster.nodes[i].pg(), statement).await;
    done.unwrap_or_else(|why| panic!("{statement}: {why}\n{}", cluster.report()));
}

/// Reads all changes from the logical slot, and confirms them.
async fn read(cluster: &Cluster, i: usize, rows: &mut BTreeSet<u32>) {
    let changes = "SELECT data FROM pg_logical_slot_get_changes('cdc', NULL, NULL) \
                   WHERE data LIKE 'table public.told: INSERT%'";
    let read = sql::query(cluster.nodes[i].pg(), changes).await;
    let read = read.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    rows.extend(read.into_iter().flatten().flatten().map(|line| {
        let number = line.rsplit(':').next().and_then(|text| text.trim().parse::<u32>().ok());
        number.unwrap_or_else(|| panic!("{line}"))
    }));
}

/// Waits until the leader reports that `cdc` is lost, and accepts that.
async fn accept_loss(cluster: &Cluster, leader: usize) {
    reports(cluster, leader, "slot_lost", "slots cdc are lost").await;
    let usable = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' \
                  AND wal_status <> 'lost' AND to_jsonb(pg_replication_slots) ->> 'invalidation_reason' IS NULL";
    let count = || sql::value(cluster.nodes[leader].pg(), usable);
    assert_eq!(count().await.as_deref(), Ok("0"), "no new slot yet\n{}", cluster.report());
    let (code, said) = cluster.run_ctl(leader, "accept-loss --slot cdc").await;
    assert_eq!(code, 0, "{said}\n{}", cluster.report());
    assert_eq!(count().await.as_deref(), Ok("1"), "{said}\n{}", cluster.report());
    cluster.logged(leader, "problem (slot_lost) has ended").await;
}

/// Waits until the slots of all standbys have reached the positions of the leader's.
async fn in_step(cluster: &Cluster, leader: usize, standbys: &[usize]) {
    let position = |slot: &str, column: &str| {
        format!("SELECT {column} FROM pg_replication_slots WHERE slot_name = '{slot}'")
    };
    for (slot, column) in [("cdc", "confirmed_flush_lsn"), ("backup", "restart_lsn")] {
        let question = position(slot, column);
        let here = sql::value(cluster.nodes[leader].pg(), &question).await.expect("the leader's");
        for &standby in standbys {
            let what = format!("{slot} at {here} on {}", cluster.nodes[standby].name);
            let compare = format!("SELECT ({question}) >= '{here}'");
            cluster
                .wait(&what, || async {
                    match sql::value(cluster.nodes[standby].pg(), &compare).await?.as_str() {
                        "t" => Ok(()),
                        _ => Err(sql::value(cluster.nodes[standby].pg(), &question).await?),
                    }
                })
                .await;
        }
    }
}

/// Before PostgreSQL 17 the agents alone bring a logical slot to the standbys.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn declared_slots_follow_the_leader() {
    let mut options = options(Store::Etcd { members: 1 });
    options.dcs = json!({
        "postgresql": {"parameters": {"wal_level": "logical"}},
        "slots": {
            "backup": {"type": "physical"},
            "cdc": {"database": "postgres", "plugin": "test_decoding"},
        },
    });
    let mut cluster = Cluster::start(options).await;
    a_slot_older_than_the_standbys_is_whole(&cluster).await;
    a_reader_of_changes_misses_nothing(&mut cluster).await;
    a_consumer_that_is_ahead_is_reported(&mut cluster).await;
}

/// Waits until each member has both declared slots and may take over. Returns the leader.
async fn ready_with_slots(cluster: &Cluster) -> usize {
    for i in 0..cluster.nodes.len() {
        has(cluster, i, "backup physical, cdc logical").await;
    }
    ready(cluster).await
}

/// A slot that is older than the standbys, and from which nothing was read, is whole on the next leader.
async fn a_slot_older_than_the_standbys_is_whole(cluster: &Cluster) {
    let old = ready_with_slots(cluster).await;
    run(cluster, old, "CREATE TABLE told (n int PRIMARY KEY)").await;
    run(cluster, old, "INSERT INTO told SELECT generate_series(0, 99)").await;
    let order = json!({"leader": cluster.nodes[old].name});
    cluster.switch_over(old, order).await;
    let leader = cluster.another_leader(old).await;
    let mut rows = BTreeSet::new();
    read(cluster, leader, &mut rows).await;
    assert_eq!(rows, (0..100).collect(), "{}", cluster.report());
}

/// A reader of changes gets every row in spite of a switchover and the death of a primary: its slot is copied
/// to the standbys and moves on there.
async fn a_reader_of_changes_misses_nothing(cluster: &mut Cluster) {
    let mut leader = ready_with_slots(cluster).await;
    for node in &cluster.nodes {
        let feedback = sql::value(node.pg(), "SHOW hot_standby_feedback").await;
        assert_eq!(feedback.as_deref(), Ok("on"));
    }
    // The table has the rows before these.
    let (mut rows, mut written) = (BTreeSet::new(), 100..100);
    for round in 0..3 {
        let standbys: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        // Half of it is read before the change of the leader, the other half from the next leader.
        for half in 0..2 {
            written = written.end..written.end + 100;
            let insert = format!(
                "INSERT INTO told SELECT generate_series({}, {})",
                written.start,
                written.end - 1
            );
            run(cluster, leader, &insert).await;
            if half == 0 {
                read(cluster, leader, &mut rows).await;
                run(
                    cluster,
                    leader,
                    "SELECT pg_replication_slot_advance('backup', pg_current_wal_flush_lsn())",
                )
                .await;
                in_step(cluster, leader, &standbys).await;
            }
        }
        let end = sql::value(cluster.nodes[leader].pg(), "SELECT pg_current_wal_flush_lsn()").await;
        let end = end.expect("it leads");
        for &standby in &standbys {
            let all = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
            cluster
                .wait("the standby has all of it", || async {
                    match sql::value(cluster.nodes[standby].pg(), &all).await?.as_str() {
                        "t" => Ok(()),
                        other => Err(other.to_owned()),
                    }
                })
                .await;
        }
        let old = leader;
        if round == 0 {
            let names = |i: usize| cluster.nodes[i].name.clone();
            let order = json!({"leader": names(old), "candidate": names(standbys[0])});
            cluster.switch_over(old, order).await;
        } else {
            cluster.kill_node(old);
        }
        leader = cluster.another_leader(old).await;
        cluster
            .wait("the new leader takes writes", || async {
                let wal = "SELECT pg_is_in_recovery()";
                match sql::value(cluster.nodes[leader].pg(), wal).await?.as_str() {
                    "f" => Ok(()),
                    other => Err(other.to_owned()),
                }
            })
            .await;
        read(cluster, leader, &mut rows).await;
        let missing: Vec<u32> = (100..written.end).filter(|n| !rows.contains(n)).collect();
        assert!(
            missing.is_empty(),
            "round {round}: {missing:?} were never told\n{}",
            cluster.report()
        );
        if round > 0 {
            cluster.start_agent(old);
        }
        assert_eq!(ready_with_slots(cluster).await, leader);
    }
}

/// Waits until the query has a row on this node, and returns its value.
async fn value(cluster: &Cluster, i: usize, query: &str) -> String {
    cluster.wait(query, || sql::value(cluster.nodes[i].pg(), query)).await
}

/// The slot is copied once when its creation has ended, and on each leader its consumer waits for the standby.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_consumer_of_a_copied_slot_waits_for_the_standby() {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(17);
    options.nodes = 2;
    let parameters = json!({"wal_level": "logical", "max_prepared_transactions": 2});
    options.dcs = json!({"postgresql": {"parameters": parameters}});
    let cluster = Cluster::start(options).await;
    let old = ready(&cluster).await;
    let new = 1 - old;
    run(&cluster, old, "CREATE TABLE told (n int)").await;
    run(&cluster, old, "BEGIN; INSERT INTO told VALUES (0); PREPARE TRANSACTION 'forgotten'").await;
    let postmaster = cluster.nodes[new].postmaster();
    let slots = json!({"slots": {"cdc": {"database": "postgres", "plugin": "test_decoding"}}});
    assert_eq!(cluster.send(old, "PATCH", "/config", slots).await.expect("an answer").status, 200);
    reports(&cluster, old, "slot_creation", "the prepared transaction 'forgotten'").await;
    assert_eq!(cluster.nodes[new].postmaster(), postmaster, "{}", cluster.report());
    run(&cluster, old, "ROLLBACK PREPARED 'forgotten'").await;
    value(&cluster, new, "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc' AND failover")
        .await;
    ready(&cluster).await;

    let order = json!({"leader": cluster.nodes[old].name});
    cluster.switch_over(old, order).await;
    assert_eq!(ready(&cluster).await, new);
    let listed = "SELECT active_pid FROM pg_replication_slots \
                  WHERE active AND slot_name = current_setting('synchronized_standby_slots')";
    let sender = value(&cluster, new, listed).await.parse().expect("a process");
    signal_pid(sender, Signal::STOP);
    run(&cluster, new, "SET synchronous_commit = local; INSERT INTO told VALUES (1)").await;
    let peek = "SET statement_timeout = '1s'; SELECT 1 FROM pg_logical_slot_peek_changes('cdc', NULL, NULL)";
    let early = sql::query(cluster.nodes[new].pg(), peek).await;
    signal_pid(sender, Signal::CONT);
    assert!(early.as_ref().is_err_and(|why| why.contains("statement timeout")), "{early:?}");
    let mut rows = BTreeSet::new();
    read(&cluster, new, &mut rows).await;
    assert_eq!(rows, [1].into());

    let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let confirmed_on_leader = value(&cluster, new, confirmed).await;
    value(&cluster, old, &format!("{confirmed} AND confirmed_flush_lsn = '{confirmed_on_leader}'"))
        .await;
    let removal = cluster.send(new, "PATCH", "/config", json!({"slots": null})).await;
    assert_eq!(removal.expect("an answer").status, 200);
    for i in 0..2 {
        has(&cluster, i, "").await;
    }
}

/// The consumer creates its slot as `CREATE SUBSCRIPTION` does by default, and streams from it without a break.
async fn the_consumer_of_its_own_slot_waits_for_the_standby(test: &mut NetworkTest) -> Expected {
    let (cluster, leader) = (&test.cluster, test.primary);
    run(cluster, leader, "CREATE TABLE told (n int)").await;
    let (user, password, place) =
        (sql::SUPERUSER, sql::SUPERUSER_PASSWORD, cluster.nodes[leader].pg());
    let log = cluster.dir().join("consumer.log");
    let mut consumer = std::process::Command::new(format!("{}/pg_recvlogical", yaml::bin_dir()));
    consumer.args(["--create-slot", "--start", "--slot=cdc", "--file=-"]);
    consumer.arg(format!("--dbname=postgres://{user}:{password}@{place}/postgres"));
    let mut consumer = Process::start(consumer, &log);
    let has_read = |text| std::fs::read_to_string(&log).expect("its log").contains(text);

    let converted = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc' AND failover";
    for standby in [test.replica(), test.other_replica()] {
        value(cluster, standby, converted).await;
    }
    test.ready().await;
    value(cluster, leader, &format!("{converted} AND active")).await;
    let listed = "SELECT pid FROM pg_replication_slots JOIN pg_stat_replication ON pid = active_pid \
                  WHERE state = 'streaming' AND slot_name = ANY (string_to_array(current_setting('synchronized_standby_slots'), ','))";
    let sender = value(cluster, leader, listed).await.parse().expect("a process");
    // The other standby confirms the commit.
    signal_pid(sender, Signal::STOP);
    run(cluster, leader, "INSERT INTO told VALUES (4711)").await;
    let waits = "SELECT 1 FROM pg_stat_activity JOIN pg_replication_slots ON pid = active_pid \
                 WHERE slot_name = 'cdc' AND wait_event = 'WaitForStandbyConfirmation'";
    value(cluster, leader, waits).await;
    let is_ahead = has_read("n[integer]:4711");
    signal_pid(sender, Signal::CONT);
    assert!(!is_ahead);
    let read =
        || async { has_read("n[integer]:4711").then_some(()).ok_or_else(|| "no row".to_owned()) };
    cluster.wait("the consumer has the row", read).await;

    consumer.kill();
    let drop_slot = "SELECT pg_drop_replication_slot('cdc')";
    cluster.wait("the end of the slot", || sql::query(place, drop_slot)).await;
    Expected::CALM
}

/// A consumer asks the new primary for a position in WAL that it has never had.
async fn a_consumer_that_is_ahead_is_reported(cluster: &mut Cluster) {
    let old = ready_with_slots(cluster).await;
    cluster.kill_node(old);
    let new = cluster.another_leader(old).await;
    let after_switch = "SELECT pg_last_wal_replay_lsn() + 8 WHERE NOT pg_is_in_recovery()";
    let position = value(cluster, new, after_switch).await;
    let (user, password, place) =
        (sql::SUPERUSER, sql::SUPERUSER_PASSWORD, cluster.nodes[new].pg());
    let mut consumer = std::process::Command::new(format!("{}/pg_recvlogical", yaml::bin_dir()));
    consumer.args(["--start", "--slot=cdc", "--file=-", "--startpos", &position]);
    consumer.arg(format!("--dbname=postgres://{user}:{password}@{place}/postgres"));
    let _consumer = Process::start(consumer, &cluster.dir().join("consumer.log"));
    reports(cluster, new, "slot_lost", "slots cdc are lost").await;
    cluster.logged(new, &format!("the consumer of the slot cdc has reached {position}")).await;
    let (code, said) = cluster.run_ctl(new, "accept-loss --slot cdc").await;
    assert_eq!(code, 0, "{said}\n{}", cluster.report());
    cluster.logged(new, "problem (slot_lost) has ended").await;
}

/// No standby copies a slot in a pause, so a switchover would lose it. Then the slot is dropped by hand.
async fn a_declared_slot_is_not_lost_in_silence(test: &mut NetworkTest) -> Expected {
    let (cluster, leader) = (&test.cluster, test.primary);
    let (code, said) = cluster.run_ctl(leader, "accept-loss --slot cdc").await;
    assert!(code == 1 && said.contains("cdc is no logical slot"), "{code}: {said}");
    let slots = json!({"cdc": {"database": "postgres", "plugin": "test_decoding"}});
    let change = json!({"pause": true, "slots": slots});
    let patched = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(patched.status, 200);
    let created = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc' AND confirmed_flush_lsn IS NOT NULL";
    cluster.wait("the slot", || sql::value(cluster.nodes[leader].pg(), created)).await;

    let candidate = &cluster.nodes[test.replica()].name;
    let words = format!("switchover --force --candidate {candidate}");
    let (_, said) = cluster.run_ctl(leader, &words).await;
    assert!(said.contains("lacks the logical slots cdc"), "{said}\n{}", cluster.report());
    assert_eq!(cluster.leader().await.expect("a leader"), leader);

    run(cluster, leader, "SELECT pg_drop_replication_slot('cdc')").await;
    accept_loss(cluster, leader).await;
    let undo = json!({"pause": null, "slots": {"cdc": null}});
    assert_eq!(
        cluster.send(leader, "PATCH", "/config", undo).await.expect("an answer").status,
        200
    );
    Expected::CALM
}

/// With `unknown_slots_ttl: 0`, undeclared slots are dropped when the server starts again, ignored slots stay, declared slots are created
/// and dropped with the configuration, and slots that PostgreSQL invalidated are created again.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn unknown_slots_are_dropped_and_ignored_ones_stay() {
    let mut options = options(Store::Raft);
    options.dcs = json!({
        "postgresql": {"parameters": {
            "wal_level": "logical",
            "wal_keep_size": "16MB",
            "max_slot_wal_keep_size": "16MB",
        }},
        "unknown_slots_ttl": 0,
        "slots": {"elsewhere": {"type": "physical", "cluster_type": "standby"}},
        "ignore_slots": [{"name": "mine"}, {"type": "logical", "plugin": "test_decoding"}],
    });
    let cluster = Cluster::start(options).await;
    let leader = cluster.leader().await.expect("a leader");
    has(&cluster, leader, "").await;
    for create in [
        "SELECT pg_create_physical_replication_slot('stranger')",
        "SELECT pg_create_physical_replication_slot('mine')",
        "SELECT pg_create_logical_replication_slot('theirs', 'test_decoding')",
    ] {
        run(&cluster, leader, create).await;
    }
    let pause = |on: bool| json!({"pause": if on { json!(true) } else { json!(null) }});
    let patched = cluster.send(leader, "PATCH", "/config", pause(true)).await.expect("an answer");
    assert_eq!(patched.status, 200);
    let restarted = cluster.send(leader, "POST", "/restart", json!({})).await.expect("an answer");
    assert_eq!(restarted.status, 200, "{}", restarted.body);
    cluster
        .wait("a turn in pause after the restart", || async {
            let shown = cluster.get(leader, "/patroni").await?.json();
            let role = shown["role"] == "primary" && shown["state"] == "running";
            if role && shown["pause"] == true { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
    has(&cluster, leader, "mine physical, stranger physical, theirs logical").await;
    let patched = cluster.send(leader, "PATCH", "/config", pause(false)).await.expect("an answer");
    assert_eq!(patched.status, 200);
    has(&cluster, leader, "mine physical, theirs logical").await;

    let declare = json!({"slots": {
        "backup": {"type": "physical"},
        "cdc": {"database": "postgres", "plugin": "pgoutput"},
        "Wrong-Name": {"type": "physical"},
    }});
    let patched = cluster.send(leader, "PATCH", "/config", declare).await.expect("an answer");
    assert_eq!(patched.status, 200);
    has(&cluster, leader, "backup physical, cdc logical, mine physical, theirs logical").await;
    for i in (0..3).filter(|i| *i != leader) {
        has(&cluster, i, "backup physical, cdc logical").await;
    }
    lost_slots_come_back(&cluster, leader).await;

    let patched = cluster.send(leader, "PATCH", "/config", json!({"slots": null})).await;
    assert_eq!(patched.expect("an answer").status, 200);
    has(&cluster, leader, "mine physical, theirs logical").await;
    for i in (0..3).filter(|i| *i != leader) {
        has(&cluster, i, "").await;
    }
}

/// Writes more WAL than slots without a reader may keep. PostgreSQL invalidates them, on the leader and on
/// each standby that made a restartpoint. They are created again, the logical one when its loss is accepted, and
/// no standby restarts more than once for it.
async fn lost_slots_come_back(cluster: &Cluster, leader: usize) {
    let standbys: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let copies = |i: usize| {
        let log = std::fs::read_to_string(cluster.nodes[i].log()).expect("the agent's log");
        log.matches("to have the logical slots of the leader").count()
    };
    let before: Vec<usize> = standbys.iter().map(|i| copies(*i)).collect();
    // Each file has one megabyte.
    let files =
        (0..48).map(|n| format!("BEGIN; CREATE TABLE wal_{n} (); COMMIT; SELECT pg_switch_wal();"));
    run(cluster, leader, &files.collect::<String>()).await;
    let end = sql::value(cluster.nodes[leader].pg(), "SELECT pg_current_wal_flush_lsn()").await;
    let end = end.expect("it leads");
    run(cluster, leader, "CHECKPOINT").await;
    for &i in &standbys {
        let there = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        cluster
            .wait("the standby has all of it", || async {
                match sql::value(cluster.nodes[i].pg(), &there).await?.as_str() {
                    "t" => Ok(()),
                    other => Err(other.to_owned()),
                }
            })
            .await;
        run(cluster, i, "CHECKPOINT").await;
    }
    accept_loss(cluster, leader).await;
    let anew = format!(
        "SELECT coalesce(string_agg(slot_name || ' ' || (wal_status <> 'lost' AND coalesce(confirmed_flush_lsn, restart_lsn) >= '{end}'), ', ' ORDER BY slot_name), '') \
         FROM pg_replication_slots WHERE slot_name IN ('backup', 'cdc')"
    );
    for i in 0..3 {
        let what = format!("new slots on {}", cluster.nodes[i].name);
        cluster
            .wait(&what, || async {
                let found = sql::value(cluster.nodes[i].pg(), &anew).await?;
                if found == "backup true, cdc true" { Ok(()) } else { Err(found) }
            })
            .await;
    }
    for (i, before) in standbys.iter().zip(before) {
        let restarts = copies(*i) - before;
        assert!(
            restarts <= 1,
            "{restarts} restarts of {}\n{}",
            cluster.nodes[*i].name,
            cluster.report()
        );
    }
}

/// A member is away for long. The primary keeps the WAL that the member needs, and no dead rows for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_absent_member_holds_up_no_vacuum() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    options.dcs = json!({"postgresql": {"parameters": {"hot_standby_feedback": "on"}}});
    let mut cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let away = 1 - leader;
    let slot = |column: &str| {
        let name = &cluster.nodes[away].name;
        format!("SELECT {column} FROM pg_replication_slots WHERE slot_name = '{name}'")
    };
    let (rows, active) = (slot("xmin IS NOT NULL"), slot("active"));
    let position = slot("restart_lsn");
    let answers = async |cluster: &Cluster, question: &str, expected: &str| {
        cluster
            .wait(&format!("{expected}: {question}"), || async {
                let found = sql::value(cluster.nodes[leader].pg(), question).await?;
                if found == expected { Ok(()) } else { Err(found) }
            })
            .await;
    };
    answers(&cluster, &rows, "t").await;
    cluster.kill_node(away);
    answers(&cluster, &active, "f").await;
    let kept = sql::value(cluster.nodes[leader].pg(), &position).await.expect("its slot");
    for n in 0..3 {
        run(&cluster, leader, &format!("CREATE TABLE wal_{n} ()")).await;
        run(&cluster, leader, "SELECT pg_switch_wal()").await;
    }
    run(&cluster, leader, "CHECKPOINT").await;
    // The member's record expires, and the slot keeps the rows for another minute.
    let released = format!("{rows} AND xmin IS NULL");
    let released = || sql::value(cluster.nodes[leader].pg(), &released);
    let limit = Duration::from_secs(u64::from(yaml::INIT_TTL) + 60) + wait::PATIENCE;
    let released = wait::until_within("the slot releases the rows", limit, released).await;
    released.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    run(&cluster, leader, "CHECKPOINT").await;
    let now = sql::value(cluster.nodes[leader].pg(), &position).await;
    assert_eq!(now.as_ref(), Ok(&kept), "the WAL stays\n{}", cluster.report());
    cluster.start_agent(away);
    assert_eq!(cluster.healthy().await, leader);
    let log = std::fs::read_to_string(cluster.nodes[away].log()).expect("the agent's log");
    assert!(!log.contains("no longer has all WAL"), "it found all WAL\n{}", cluster.report());
    answers(&cluster, &rows, "t").await;
}

/// The reasons are `idle_timeout` on the primary, and `rows_removed` on a standby.
/// The member's agent stands still meanwhile, because it would prevent both.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn slots_come_back_after_other_invalidations_on_18() {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(18);
    options.nodes = 2;
    options.dcs = json!({
        // Neither the end of its lease nor the standby may replace the leader whose agent stands still.
        "ttl": 600, "fast_failover": "off",
        "postgresql": {"parameters": {"wal_level": "logical"}},
        "slots": {"backup": {"type": "physical"}, "cdc": {"database": "postgres", "plugin": "test_decoding"}},
    });
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let count_is = |count: usize, condition: &str| {
        format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name IN ('backup', 'cdc') AND invalidation_reason {condition} HAVING count(*) = {count}"
        )
    };
    let valid = count_is(2, "IS NULL");
    let new_catalog = [
        "CREATE TABLE IF NOT EXISTS gone ()",
        "DROP TABLE gone",
        "SELECT pg_log_standby_snapshot()",
        "SELECT pg_logical_slot_get_changes('cdc', NULL, NULL)",
        "VACUUM pg_class",
    ];
    for (node, setting, work, invalid) in [
        (
            1 - leader,
            "hot_standby_feedback = off",
            new_catalog.as_slice(),
            count_is(1, "= 'rows_removed'"),
        ),
        (
            leader,
            "idle_replication_slot_timeout = 1",
            &["CHECKPOINT"],
            count_is(2, "= 'idle_timeout'"),
        ),
    ] {
        let server = cluster.nodes[node].pg();
        cluster.wait("valid slots", || sql::value(server, &valid)).await;
        cluster.healthy().await;
        cluster.signal_agent(node, Signal::STOP);
        run(&cluster, node, &format!("ALTER SYSTEM SET {setting}")).await;
        run(&cluster, node, "SELECT pg_reload_conf()").await;
        let is_invalid = || async {
            for statement in work {
                sql::query(cluster.nodes[leader].pg(), statement).await?;
            }
            sql::value(server, &invalid).await
        };
        cluster.wait(&invalid, is_invalid).await;
        run(&cluster, node, "ALTER SYSTEM RESET ALL").await;
        run(&cluster, node, "SELECT pg_reload_conf()").await;
        cluster.signal_agent(node, Signal::CONT);
        if node == leader {
            accept_loss(&cluster, leader).await;
        }
        cluster.wait("new slots", || sql::value(server, &valid)).await;
    }
}

/// The names of the slots alternate between two databases.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_slots_of_a_database_share_a_session() {
    let mut options = options(Store::Raft);
    options.nodes = 1;
    options.dcs = json!({"postgresql": {"parameters": {"wal_level": "logical"}}});
    options.local = json!({"postgresql": {"parameters": {"log_statement": "all", "log_line_prefix": "session=%c "}}});
    let cluster = Cluster::start(options).await;
    run(&cluster, 0, "CREATE DATABASE other").await;
    let mut slots = json!({});
    for (number, database) in ["postgres", "other"].repeat(3).into_iter().enumerate() {
        slots[format!("s{number}")] = json!({"database": database, "plugin": "test_decoding"});
    }
    cluster.send(0, "PATCH", "/config", json!({"slots": slots})).await.expect("an answer");
    let mut sessions = BTreeSet::new();
    for number in 0..6 {
        let line = cluster.logged(0, &format!("create_logical_replication_slot('s{number}'")).await;
        sessions.extend(line.split(' ').find(|it| it.starts_with("session=")).map(str::to_owned));
    }
    assert_eq!(sessions.len(), 2, "{}", cluster.report());
}

steps! {
    full: a_declared_slot_is_not_lost_in_silence, the_consumer_of_its_own_slot_waits_for_the_standby;
}
