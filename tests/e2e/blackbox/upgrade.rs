//! `hathi ctl upgrade` on real servers. All contents are compared before and after, on every node.

use super::backup_tools::{attempt, execute, make_directory, run, words, write_program};
use super::faults::leads;
use super::options;
use super::restore::{beside_data, operations};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::process::Process;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::writers::TABLE;
use hathi_test_support::{Cluster, Store, Writers, postgresql, sql, yaml};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

const ETCD: Store = Store::Etcd { members: 1 };

/// Tables of the kinds that pg_upgrade treats differently, with changes that leave maps, dead rows and a multixact.
const SCHEMA: &[&str] = &[
    "CREATE EXTENSION IF NOT EXISTS amcheck",
    "CREATE TABLE plain (id serial PRIMARY KEY, text text)",
    "INSERT INTO plain (text) SELECT repeat(md5(n::text), n % 400) FROM generate_series(1, 3000) n",
    "VACUUM FULL plain",
    "DELETE FROM plain WHERE id % 7 = 0",
    "VACUUM plain",
    "BEGIN; SELECT FROM plain WHERE id < 5 FOR SHARE; SAVEPOINT s; UPDATE plain SET text = 'changed' WHERE id < 5; COMMIT",
    "CREATE TABLE parts (n int PRIMARY KEY) PARTITION BY RANGE (n)",
    "CREATE TABLE part PARTITION OF parts FOR VALUES FROM (0) TO (1000)",
    "INSERT INTO parts SELECT generate_series(1, 500)",
    "CREATE MATERIALIZED VIEW sums AS SELECT sum(n) FROM parts",
    "CREATE UNLOGGED TABLE unlogged (n int PRIMARY KEY)",
    "INSERT INTO unlogged VALUES (1), (2)",
    "SELECT lo_from_bytea(5000, 'a large object')",
];

const CONTENTS: &str = "SELECT concat_ws(' ', (SELECT md5(string_agg(id || text, '' ORDER BY id)) FROM plain), \
     (SELECT sum(n) FROM parts), (SELECT sum FROM sums), lo_get(5000), (SELECT last_value >= 3000 FROM plain_id_seq))";

fn ctl(cluster: &Cluster, arguments: &str) -> Vec<String> {
    let (program, file) = (cluster.hathi().display(), cluster.nodes[0].yaml());
    words(format!("{program} ctl -c {} {arguments}", file.display()).trim())
}

/// Returns the arguments of an upgrade to this version.
pub fn request(major: u32, more: &str) -> String {
    format!(
        "upgrade --force --to {major} --bin-dir {} {more}",
        postgresql::programs(major).display()
    )
}

/// Upgrades the cluster, and returns what the command has printed.
pub async fn upgrade(cluster: &Cluster, major: u32, more: &str) -> String {
    run(cluster, &ctl(cluster, &request(major, more)), "").await
}

/// Runs `hathi ctl`, which must fail and print all these texts.
pub async fn is_refused(cluster: &Cluster, arguments: &str, expected: &[&str]) {
    let printed = attempt(cluster, &ctl(cluster, arguments), "").await;
    let is_expected = |why: &String| expected.iter().all(|text| why.contains(text));
    assert!(printed.as_ref().is_err_and(is_expected), "{printed:?}\n{}", cluster.report());
}

async fn statement(cluster: &Cluster, i: usize, text: &str) {
    let session = sql::connect(cluster.nodes[i].pg(), PATIENCE).await.expect("a session");
    session
        .rows(text, PATIENCE)
        .await
        .unwrap_or_else(|why| panic!("{text}: {why}\n{}", cluster.report()));
}

/// Waits until the standbys may take over, if there are any. Returns the leader.
async fn ready(cluster: &Cluster) -> usize {
    if cluster.nodes.len() == 1 {
        return cluster.healthy().await;
    }
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await
}

/// Waits until the cluster is ready, and fills it. Returns its leader and its contents.
async fn fill(cluster: &Cluster) -> (usize, String) {
    let leader = ready(cluster).await;
    for text in SCHEMA {
        statement(cluster, leader, text).await;
    }
    (leader, execute(cluster, leader, CONTENTS).await)
}

/// Waits until the node runs this version with these contents, and has pg_amcheck read all of its tables and indexes.
async fn is_whole(cluster: &Cluster, i: usize, major: u32, contents: &str) {
    let (place, expected) = (cluster.nodes[i].pg(), format!("{major} {contents}"));
    // PostgreSQL 13 has an amcheck without this function, until the extension is updated.
    let query = format!(
        "SELECT current_setting('server_version_num')::int / 10000 || ' ' || ({CONTENTS}) \
         FROM pg_proc WHERE proname = 'verify_heapam'"
    );
    let probe = || async {
        sql::value(place, &query)
            .await
            .and_then(|found| if found == expected { Ok(()) } else { Err(found) })
    };
    cluster.wait(&format!("{expected} on {}", cluster.nodes[i].name), probe).await;
    let login =
        format!("postgres://{}:{}@{place}/postgres", sql::SUPERUSER, sql::SUPERUSER_PASSWORD);
    let program = postgresql::programs(major).join("pg_amcheck");
    // The relations of the users: the catalogs are the primary's own files.
    let check = format!(
        "{} --heapallindexed --schema public --exclude-relation unlogged* {login}",
        program.display()
    );
    assert_eq!(run(cluster, &words(&check), "").await, "");
}

async fn all_are_whole(cluster: &Cluster, major: u32, contents: &str) -> usize {
    let leader = cluster.healthy().await;
    for i in 0..cluster.nodes.len() {
        is_whole(cluster, i, major, contents).await;
    }
    leader
}

fn leftovers(cluster: &Cluster) -> Vec<PathBuf> {
    (0..cluster.nodes.len()).flat_map(|i| beside_data(cluster, i)).collect()
}

async fn nothing_is_left(cluster: &Cluster) {
    let probe = || async {
        Some(leftovers(cluster))
            .filter(|left| !left.is_empty())
            .map_or(Ok(()), |left| Err(format!("{left:?}")))
    };
    cluster.wait("nothing beside the data directories", probe).await;
}

/// True if the node was copied after the file `hathi.marker` was put into its data directory. An upgrade keeps such files.
fn was_copied(cluster: &Cluster, i: usize) -> bool {
    !cluster.nodes[i].data().join(format!("marker-{i}")).exists()
}

fn mark_data(cluster: &Cluster) {
    for (i, node) in cluster.nodes.iter().enumerate() {
        write_program(&node.data().join(format!("marker-{i}")), "");
    }
}

/// Stops the writers, and checks that the leader has every row that was confirmed.
async fn no_row_is_lost(cluster: &Cluster, writers: Writers) {
    writers
        .accepts_after(Instant::now())
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    let ids: Vec<String> =
        writers.stop().await.accepted.iter().map(|row| row.id.to_string()).collect();
    let missing = format!(
        "SELECT count(*) FROM unnest('{{{}}}'::bigint[]) n WHERE NOT EXISTS (SELECT FROM {TABLE} WHERE id = n)",
        ids.join(",")
    );
    assert_eq!(execute(cluster, cluster.leader().await.expect("a leader"), &missing).await, "0");
}

async fn promote_and_write(cluster: &Cluster, from: usize) {
    let to = (from + 1) % cluster.nodes.len();
    let order = json!({"leader": cluster.nodes[from].name, "candidate": cluster.nodes[to].name});
    let switch = || async {
        cluster
            .send(from, "POST", "/switchover", order.clone())
            .await
            .and_then(|it| if it.status == 200 { Ok(()) } else { Err(it.body) })
    };
    cluster.wait("a switchover", switch).await;
    // The answer waits for the promotion for three seconds at most.
    leads(cluster, to).await;
    for text in ["UPDATE plain SET text = text", "INSERT INTO unlogged VALUES (3)", "VACUUM"] {
        statement(cluster, to, text).await;
    }
}

/// Replaces `/config` through this node after each change of the upgrade's record, and counts the changes that were
/// stored. Never ends.
async fn replace_config(cluster: &Cluster, i: usize, stored: &mut u32) {
    let mut config = cluster.get(i, "/config").await.expect("an answer").json();
    let mut handled = None;
    loop {
        let record = operations(cluster, i).await.ok();
        if record != handled {
            config["max_timelines_history"] = json!(1000 + *stored);
            let answer = cluster.send(i, "PUT", "/config", config.clone()).await;
            if answer.is_ok_and(|it| it.status == 200) {
                (*stored, handled) = (*stored + 1, record);
            }
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// An operator replaces `/config` meanwhile. The check changes nothing, the upgrade loses no row and copies no standby,
/// and agents that start again find the new programs. A standby can take over afterwards.
async fn under_writers(store: Store, from: u32, to: u32) {
    let mut cluster = Cluster::start(options(store).postgresql(from)).await;
    let (leader, contents) = fill(&cluster).await;
    let standby = (leader + 1) % 3;
    statement(&cluster, standby, "ALTER SYSTEM SET work_mem = '7MB'").await;
    mark_data(&cluster);
    let writers = Writers::start(&cluster).await;

    let mut changes = 0;
    let printed = tokio::select! {
        printed = upgrade(&cluster, to, "") => printed,
        () = replace_config(&cluster, standby, &mut changes) => unreachable!("it never ends"),
    };
    assert!(changes > 0, "{}", cluster.report());
    assert!(
        printed.contains("Predicted time without writes") && printed.contains("Take a full backup"),
        "{printed}"
    );
    for advice in
        printed.lines().filter_map(|it| it.strip_prefix("In the database postgres, run: "))
    {
        statement(&cluster, leader, advice).await;
    }
    no_row_is_lost(&cluster, writers).await;
    assert_eq!(all_are_whole(&cluster, to, &contents).await, leader);
    assert!((0..3).all(|i| !was_copied(&cluster, i)));
    assert_eq!(execute(&cluster, leader, "SELECT sum(n) FROM unlogged").await, "3");
    assert_eq!(execute(&cluster, standby, "SHOW work_mem").await, "7MB");
    assert_eq!(
        execute(&cluster, leader, "SELECT count(*) FROM pg_stats WHERE tablename = 'plain'").await,
        "2"
    );
    // The client lockout: each standby has connected before the first client.
    let early = "SELECT count(*) FROM pg_stat_replication WHERE backend_start < (SELECT min(at) FROM hathi_rows WHERE at > pg_postmaster_start_time())";
    assert_eq!(execute(&cluster, leader, early).await, "2", "{}", cluster.report());
    let list = run(&cluster, &ctl(&cluster, "list"), "").await;
    assert!(list.contains(&format!("Upgrade to PostgreSQL {to}: done")), "{list}");

    cluster.kill_node(standby);
    cluster.start_agent(standby);
    ready(&cluster).await;
    promote_and_write(&cluster, leader).await;
    run(&cluster, &ctl(&cluster, "upgrade --finish --force"), "").await;
    assert_eq!(leftovers(&cluster), Vec::<PathBuf>::new());
    all_are_whole(&cluster, to, &contents).await;
}

macro_rules! upgrades {
    ($($name:ident: $store:expr, $from:expr, $to:expr;)*) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn $name() {
            under_writers($store, $from, $to).await;
        })*
    };
}

mod quick {
    use super::*;

    upgrades! {
        a_cluster_is_upgraded_under_writers: Store::Raft, 15, 17;
    }
}

mod long {
    use super::*;

    // The new version must not be an earlier release, by date, than the old one. These pairs of the installed ones are not.
    upgrades! {
        on_etcd_from_13: ETCD, 13, 15;
        on_consul_from_14: Store::Consul { members: 1 }, 14, 17;
        on_zookeeper_from_16_to_18: Store::ZooKeeper { members: 1 }, 16, 18;
        on_redis_from_16: Store::Redis, 16, 17;
        on_kubernetes: Store::Kubernetes { endpoints: true }, 15, 17;
        on_etcd_v2_from_18_to_19: Store::EtcdV2 { members: 1 }, 18, 19;
    }
}

/// A tablespace and the WAL elsewhere, the configuration outside of the data directory as on Debian, a cascade, no
/// checksums, and a second database. A second upgrade follows the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn other_layouts_are_upgraded_twice_by_16() {
    let mut cluster = Cluster::prepare(options(ETCD).postgresql(14)).await;
    let homes: Vec<PathBuf> = cluster.nodes.iter().map(|node| node.dir.clone()).collect();
    let tablespace = |i: usize| homes[i].join(format!("space{i}"));
    for (i, home) in homes.iter().enumerate() {
        let (wal, mapping) =
            (home.join("wal"), format!("{}={}", tablespace(0).display(), tablespace(i).display()));
        let change = json!({
            "bootstrap": {"initdb": [{"encoding": "LATIN1"}, {"locale": "C"}, {"waldir": wal}, {"wal-segsize": 4}]},
            "postgresql": {"config_dir": home.join("etc"), "basebackup": {"waldir": wal, "tablespace-mapping": mapping}},
            "tags": if i == 2 { json!({"replicatefrom": cluster.nodes[1].name}) } else { json!({}) },
        });
        cluster.change_file(i, |file| yaml::merge(file, &change));
    }
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.looks_healthy(0)).await;
    make_directory(&cluster, tablespace(0).to_str().expect("a path"));
    statement(
        &cluster,
        0,
        &format!("CREATE TABLESPACE space LOCATION '{}'", tablespace(0).display()),
    )
    .await;
    statement(&cluster, 0, "CREATE DATABASE second TABLESPACE space").await;
    for text in SCHEMA.iter().chain(&["ALTER TABLE plain SET TABLESPACE space"]) {
        statement(&cluster, 0, text).await;
    }
    let contents = execute(&cluster, 0, CONTENTS).await;
    (1..3).for_each(|i| cluster.start_agent(i));
    let cascades = || async {
        let counts = [0, 1]
            .map(|i| sql::value(cluster.nodes[i].pg(), "SELECT count(*) FROM pg_stat_replication"));
        let counts = futures::future::try_join_all(counts).await?;
        let members = cluster.get(0, "/cluster").await?.body;
        if counts == ["1", "1"] && members.matches("\"streaming\"").count() == 2 {
            Ok(())
        } else {
            Err(members)
        }
    };
    for major in [16, 17] {
        cluster.wait("a cascade", cascades).await;
        mark_data(&cluster);
        upgrade(&cluster, major, "").await;
        run(&cluster, &ctl(&cluster, "upgrade --finish --force"), "").await;
        statement(&cluster, 0, "UPDATE plain SET text = text").await;
        for (i, home) in homes.iter().enumerate() {
            is_whole(&cluster, i, major, &contents).await;
            let names = |dir: PathBuf| {
                std::fs::read_dir(dir)
                    .expect("a directory")
                    .flatten()
                    .map(|it| it.file_name().to_string_lossy().into_owned())
            };
            let versions: Vec<_> = names(tablespace(i)).collect();
            assert!(
                matches!(&versions[..], [only] if only.starts_with(&format!("PG_{major}_"))),
                "{versions:?}"
            );
            assert_eq!(names(home.clone()).filter(|name| name.starts_with("wal")).count(), 1);
            assert!(
                cluster.nodes[i].data().join("pg_wal").is_symlink() && !was_copied(&cluster, i)
            );
        }
    }
    cluster.wait("a cascade", cascades).await;
}

/// Makes a directory of programs that wait at the start of the real work while a file `holds-NAME` exists, and fail if
/// `fails-NAME` does. `linked` is the moment after pg_upgrade.
fn slow_programs(cluster: &Cluster) -> String {
    let (bin, real, dir) =
        (make_directory(cluster, "bin"), postgresql::programs(17), cluster.dir().display());
    make_directory(cluster, "reached");
    let hold = |name: &str| {
        format!(
            "case $PWD in *.check-*) ;; *) touch {dir}/reached/{name}; while test -e {dir}/holds-{name}; do sleep 0.05; done; test ! -e {dir}/fails-{name};; esac"
        )
    };
    // pg_upgrade gets programs of its own, of which only the dump waits. The old server runs then.
    let inner = make_directory(cluster, "inner");
    for entry in std::fs::read_dir(&real).expect("the programs").flatten() {
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let (waits, call) = (hold(&name), format!("{} \"$@\"", path.display()));
        let (outer_script, inner_script) = match name.as_str() {
            "initdb" | "pg_ctl" => (Some(format!("{waits}\n{call}")), None),
            "pg_upgrade" => {
                (Some(format!("{call} --new-bindir {}\n{}", inner.display(), hold("linked"))), None)
            }
            "pg_dumpall" => (None, Some(format!("test $1 = -V || {waits}\n{call}"))),
            _ => (None, None),
        };
        for (directory, script) in [(&bin, outer_script), (&inner, inner_script)] {
            match script {
                Some(script) => {
                    write_program(&directory.join(&name), &format!("#!/bin/sh -e\n{script}\n"))
                }
                None => std::os::unix::fs::symlink(&path, directory.join(&name)).expect("a link"),
            }
        }
    }
    write_program(&cluster.dir().join("hook"), &format!("#!/bin/sh\n{}\n", hold("hook")));
    format!("upgrade --force --to 17 --bin-dir {} --archive-hook {dir}/hook", bin.display())
}

/// Starts an upgrade, and returns its command when the leader waits at this point.
async fn start_until(cluster: &Cluster, request: &str, point: &str) -> Process {
    let reached = cluster.dir().join("reached").join(point);
    let _ = std::fs::remove_file(&reached);
    std::fs::write(cluster.dir().join(format!("holds-{point}")), "").expect("a switch");
    let command = cluster.start_ctl(0, request);
    let probe = || async {
        if reached.exists() {
            Ok(())
        } else {
            Err(std::fs::read_to_string(command.log()).unwrap_or_default())
        }
    };
    cluster.wait(&format!("the point {point}"), probe).await;
    command
}

fn go_on(cluster: &Cluster, point: &str) {
    std::fs::remove_file(cluster.dir().join(format!("holds-{point}"))).expect("a switch");
}

async fn standbys_run(cluster: &Cluster, leader: usize, major: u32) {
    for node in (0..3).filter(|i| *i != leader).map(|i| cluster.nodes[i].pg()) {
        let probe = || async {
            sql::value(node, "SHOW server_version")
                .await
                .and_then(|it| if it.starts_with(&major.to_string()) { Ok(()) } else { Err(it) })
        };
        cluster.wait(&format!("a standby with {major}"), probe).await;
    }
}

/// Whatever ends an upgrade before the decision, all nodes go on with the old version, without a copy and without a
/// lost row.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_killed_agent_or_a_failure_leads_back() {
    let mut cluster = Cluster::start(options(Store::Raft)).await;
    let (leader, contents) = fill(&cluster).await;
    let request = slow_programs(&cluster);
    mark_data(&cluster);
    let writers = Writers::start(&cluster).await;
    for (point, event) in [
        ("initdb", "kill"),
        ("pg_dumpall", "kill"),
        ("pg_dumpall", "cancel"),
        ("linked", "kill"),
        ("pg_ctl", "kill"),
        ("pg_ctl", "cancel"),
        ("linked", "fail"),
    ] {
        let mut command = start_until(&cluster, &request, point).await;
        if point == "pg_ctl" {
            standbys_run(&cluster, leader, 17).await;
        }
        match event {
            "kill" => {
                command.kill();
                cluster.kill_agent(leader);
                cluster.start_agent(leader);
            }
            "cancel" => {
                run(&cluster, &ctl(&cluster, "upgrade --cancel"), "").await;
                // While the program still waits.
                nothing_is_left(&cluster).await;
            }
            _ => std::fs::write(cluster.dir().join("fails-linked"), "").expect("a switch"),
        }
        go_on(&cluster, point);
        nothing_is_left(&cluster).await;
        assert_eq!(all_are_whole(&cluster, 15, &contents).await, leader, "{point} {event}");
        assert_eq!(
            execute(&cluster, leader, "SELECT sum(n) FROM unlogged").await,
            "3",
            "{point} {event}"
        );
    }
    is_refused(&cluster, "upgrade", &["goes on with the old version", "pg_upgrade failed"]).await;
    assert!((0..3).all(|i| !was_copied(&cluster, i)));
    no_row_is_lost(&cluster, writers).await;
}

/// When the leader's machine dies, a standby takes over: with the old version before the decision, and with the new one
/// after it. The former leader joins without a copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_standby_takes_over_before_and_after_the_decision() {
    let mut cluster = Cluster::start(options(ETCD)).await;
    let (mut leader, contents) = fill(&cluster).await;
    let request = slow_programs(&cluster);
    let writers = Writers::start(&cluster).await;
    for (point, major) in [("pg_ctl", 15), ("hook", 17)] {
        ready(&cluster).await;
        let _command = start_until(&cluster, &request, point).await;
        standbys_run(&cluster, leader, 17).await;
        cluster.kill_node(leader);
        let successor = cluster.another_leader(leader).await;
        is_whole(&cluster, successor, major, &contents).await;
        cluster.start_agent(leader);
        go_on(&cluster, point);
        leader = all_are_whole(&cluster, major, &contents).await;
    }
    let printed = run(&cluster, &ctl(&cluster, "upgrade"), "").await;
    assert!(printed.contains("the archive hook may not have run"), "{printed}");
    no_row_is_lost(&cluster, writers).await;
}

/// The standby that is held back joins without a copy, and one that was away is copied.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn members_with_old_data_join_later() {
    let mut options = options(ETCD);
    options.nodes = 4;
    let mut cluster = Cluster::start(options).await;
    let (leader, _) = fill(&cluster).await;
    let (held_back, absent) = ((leader + 1) % 4, (leader + 2) % 4);
    mark_data(&cluster);
    cluster.stop_agent(absent).await;
    let has_left = || async {
        let members = cluster.get(leader, "/cluster").await?.body;
        if members.contains(&cluster.nodes[absent].name) { Err(members) } else { Ok(()) }
    };
    cluster.wait("three members", has_left).await;
    statement(&cluster, leader, "UPDATE plain SET text = 'while it is away' WHERE id = 5").await;
    upgrade(&cluster, 17, &format!("--hold-back {}", cluster.nodes[held_back].name)).await;
    statement(&cluster, leader, "UPDATE plain SET text = 'afterwards' WHERE id = 6").await;
    let contents = execute(&cluster, leader, CONTENTS).await;

    cluster.start_agent(absent);
    is_whole(&cluster, absent, 17, &contents).await;
    assert_eq!(cluster.nodes[held_back].postmaster(), None);
    is_refused(&cluster, &request(19, ""), &["--finish"]).await;
    is_refused(&cluster, "doctor", &["waits for the upgrade", "see hathi ctl upgrade"]).await;
    let others_stream = || async {
        let members = cluster.get(leader, "/cluster").await?.body;
        if members.matches("\"streaming\"").count() == 2 { Ok(()) } else { Err(members) }
    };
    cluster.wait("two standbys", others_stream).await;
    run(&cluster, &ctl(&cluster, "upgrade --finish --force"), "").await;
    all_are_whole(&cluster, 17, &contents).await;
    assert_eq!((was_copied(&cluster, held_back), was_copied(&cluster, absent)), (false, true));
    assert_eq!(leftovers(&cluster), Vec::<PathBuf>::new());
}

/// The cluster returns to the data of the standby that was held back, and can be upgraded again.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_upgrade_is_rolled_back() {
    let cluster = Cluster::start(options(Store::Raft)).await;
    let (leader, contents) = fill(&cluster).await;
    let held_back = (leader + 1) % 3;
    upgrade(&cluster, 17, &format!("--hold-back {}", cluster.nodes[held_back].name)).await;
    statement(&cluster, leader, "DELETE FROM plain").await;
    run(&cluster, &ctl(&cluster, "upgrade --rollback --force"), "").await;
    assert_eq!(all_are_whole(&cluster, 15, &contents).await, held_back);
    run(&cluster, &ctl(&cluster, "upgrade --finish --force"), "").await;
    assert_eq!(leftovers(&cluster), Vec::<PathBuf>::new());
    upgrade(&cluster, 17, "").await;
    all_are_whole(&cluster, 17, &contents).await;
}

/// Each obstacle is named, and the primary is never stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn obstacles_are_named_before_the_stop() {
    let mut options = options(ETCD);
    options.nodes = 2;
    options.dcs = json!({"postgresql": {"parameters": {"wal_level": "logical", "max_prepared_transactions": 2}}});
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let (standby, postmaster) = (1 - leader, cluster.nodes[leader].postmaster());
    is_refused(&cluster, &request(15, ""), &["--to must name a later version"]).await;
    is_refused(
        &cluster,
        "upgrade --force --to 17 --bin-dir /nowhere",
        &["/nowhere has no PostgreSQL 17"],
    )
    .await;
    for (node, cause, cure, expected) in [
        (
            standby,
            "ALTER SYSTEM SET vacuum_defer_cleanup_age = 5",
            "ALTER SYSTEM RESET ALL",
            "vacuum_defer_cleanup_age",
        ),
        (
            standby,
            "SELECT pg_wal_replay_pause()",
            "SELECT pg_wal_replay_resume()",
            "delayed or paused",
        ),
        (
            leader,
            "CREATE EXTENSION adminpack",
            "DROP EXTENSION adminpack",
            "lacks the extension adminpack",
        ),
        (leader, "BEGIN; PREPARE TRANSACTION 'x'", "ROLLBACK PREPARED 'x'", "'x' is prepared"),
        (
            leader,
            "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput', false, false)",
            "SELECT pg_drop_replication_slot('cdc')",
            "--discard-logical-slots",
        ),
        (leader, "CREATE TABLE odd (a regproc)", "DROP TABLE odd", "public.odd.a"),
        // Only the real run of pg_upgrade finds this one.
        (
            leader,
            "ALTER DATABASE postgres SET force_parallel_mode = off",
            "ALTER DATABASE postgres RESET ALL",
            "force_parallel_mode",
        ),
    ] {
        statement(&cluster, node, cause).await;
        is_refused(
            &cluster,
            &request(17, ""),
            &[&cluster.nodes[node].name, expected, "nothing was changed"],
        )
        .await;
        statement(&cluster, node, cure).await;
    }
    let printed = upgrade(&cluster, 17, "--check").await;
    assert!(
        printed.contains("from PostgreSQL 15 to 17") && printed.contains("no obstacle"),
        "{printed}"
    );
    assert_eq!((cluster.nodes[leader].postmaster(), leftovers(&cluster)), (postmaster, Vec::new()));
    let has_no_record = || async {
        let all = operations(&cluster, leader).await?;
        all.get("upgrade").map_or(Ok(()), |record| Err(record.to_string()))
    };
    cluster.wait("the end of the record", has_no_record).await;
    let stranger = cluster
        .send(leader, "POST", "/upgrade_bundle", json!({"id": "1", "offset": 0, "proof": "00"}))
        .await;
    assert_eq!(stranger.expect("an answer").status, 403);
}

/// Debian builds the two versions with different releases of ICU, and pg_prewarm has a worker. A mark without an archive
/// is no obstacle.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_check_uses_the_real_rules_and_warns_of_indexes() {
    let mut options = options(Store::Raft);
    options.nodes = 1;
    options.dcs = json!({"postgresql": {"parameters": {"shared_preload_libraries": "pg_prewarm"}}});
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    for text in [
        "CREATE EXTENSION amcheck VERSION '1.2'",
        "CREATE TABLE words (word text)",
        "CREATE INDEX german ON words (word COLLATE \"de-x-icu\")",
        "CREATE INDEX stems ON words USING gin (to_tsvector('english', word))",
        "CREATE INDEX unaffected ON words (word)",
    ] {
        statement(&cluster, leader, text).await;
    }
    let (_, contents) = fill(&cluster).await;
    // PostgreSQL keeps the marks of an archiver that was turned off.
    let mark = cluster.nodes[leader].data().join("pg_wal/archive_status/00000001.history.ready");
    std::fs::File::create(mark).and_then(|it| it.set_modified(UNIX_EPOCH)).expect("an old mark");
    // PostgreSQL 15 takes this for the name of a user, and 16 and later for a regular expression.
    let ident = cluster.nodes[leader].data().join("pg_ident.conf");
    std::fs::write(&ident, "staff anna /(\n").expect("a mapping");
    let line = format!("line 1 of {} (staff anna /()", ident.display());
    let for_replicas = async |lines: serde_json::Value| {
        let change = json!({"postgresql": {"pg_ident_replica": lines}});
        let answer = cluster.send(leader, "PATCH", "/config", change).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.body);
    };
    for_replicas(json!(["staff bert /("])).await;
    let expected = [line.as_str(), "for another role (staff bert /()", "nothing was changed"];
    is_refused(&cluster, &request(17, ""), &expected).await;
    std::fs::write(&ident, "").expect("no mapping");
    for_replicas(json!(null)).await;

    let printed = upgrade(&cluster, 17, "").await;
    let (plan, result) = printed.split_once("has begun").expect("an upgrade");
    for text in ["public.german in postgres", "public.stems in postgres", "\"amcheck\" UPDATE"] {
        assert!(plan.contains(text) && result.contains(text), "{text}: {printed}");
    }
    assert!(!printed.contains("unaffected"), "{printed}");
    let old = leftovers(&cluster).into_iter().find(|it| it.to_string_lossy().contains(".old-"));
    // The last server on the old data was that of pg_upgrade.
    let started = std::fs::read_to_string(old.expect("the old data").join("postmaster.opts"));
    assert!(started.expect("its options").contains("max_worker_processes=0"));
    let workers =
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'logical replication launcher'";
    let place = cluster.nodes[leader].pg();
    let runs = || async {
        sql::value(place, workers).await.and_then(|it| if it == "1" { Ok(()) } else { Err(it) })
    };
    cluster.wait("the workers of the real server", runs).await;
    statement(&cluster, leader, "ALTER EXTENSION amcheck UPDATE").await;
    all_are_whole(&cluster, 17, &contents).await;
}

/// An archive that begins to hang after the check ends the upgrade, and gets all WAL later.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn wal_that_is_not_archived_ends_the_upgrade() {
    let mut options = options(Store::Raft);
    options.nodes = 1;
    let command = "while test -e ../../holds-archive; do sleep 0.1; done; cp %p ../../archive";
    options.dcs =
        json!({"postgresql": {"parameters": {"archive_mode": "on", "archive_command": command}}});
    let cluster = Cluster::start(options).await;
    let archive = make_directory(&cluster, "archive");
    let (leader, contents) = fill(&cluster).await;
    let request = slow_programs(&cluster);
    let _command = start_until(&cluster, &request, "initdb").await;
    std::fs::write(cluster.dir().join("holds-archive"), "").expect("a switch");
    let last = execute(&cluster, leader, "SELECT pg_walfile_name(pg_switch_wal())").await;
    go_on(&cluster, "initdb");
    is_refused(&cluster, "upgrade", &["goes on with the old version", "is not archived"]).await;
    all_are_whole(&cluster, 15, &contents).await;
    is_refused(&cluster, &request, &["wait for the archive"]).await;
    go_on(&cluster, "archive");
    let is_archived = || async { archive.join(&last).exists().then_some(()).ok_or(last.clone()) };
    cluster.wait("the last WAL in the archive", is_archived).await;
}

/// From PostgreSQL 17 on a consumer goes on, and receives every row once.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_logical_slot_is_kept_from_18_to_19() {
    let mut options = options(ETCD).postgresql(18);
    options.nodes = 2;
    options.dcs = json!({"postgresql": {"parameters": {"wal_level": "logical"}}, "slots": {"cdc": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}}});
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let place = cluster.nodes[leader].pg();
    // The standby restarts to copy the slot, and an upgrade is refused while it does not stream.
    let slot = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc'";
    for node in &cluster.nodes {
        cluster.wait("the slot", || sql::value(node.pg(), slot)).await;
    }
    statement(&cluster, leader, "CREATE TABLE rows (n int); INSERT INTO rows VALUES (1)").await;
    cluster.healthy().await;
    is_refused(&cluster, &request(19, ""), &["no consumer reads the logical slot cdc"]).await;

    let received = cluster.dir().join("received");
    let mut consumer = std::process::Command::new(postgresql::programs(18).join("pg_recvlogical"));
    let login =
        format!("postgres://{}:{}@{place}/postgres", sql::SUPERUSER, sql::SUPERUSER_PASSWORD);
    consumer.args([
        "--start",
        "--slot=cdc",
        "--fsync-interval=1",
        "--status-interval=1",
        "--file=-",
        "--dbname",
        &login,
    ]);
    let _consumer = Process::start_on(None, consumer, &received);
    let has_rows = async |expected: &[&str]| {
        let probe = || async {
            let text = std::fs::read_to_string(&received).unwrap_or_default();
            let rows: Vec<_> = text
                .lines()
                .filter_map(|line| line.strip_prefix("table public.rows: INSERT: n[integer]:"))
                .collect();
            if rows == expected { Ok(()) } else { Err(text.clone()) }
        };
        cluster.wait(&format!("the changes {expected:?}"), probe).await;
    };
    has_rows(&["1"]).await;
    upgrade(&cluster, 19, "").await;
    statement(&cluster, leader, "INSERT INTO rows VALUES (2)").await;
    has_rows(&["1", "2"]).await;
    cluster.healthy().await;
}
