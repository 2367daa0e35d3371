//! The situations in which a member returns, on each version.

use super::{DONE, DeltaCluster, STAGE};
use crate::blackbox::backup_tools::{run, words};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{osuser, sql, yaml};
use serde_json::json;
use std::os::unix::fs::MetadataExt;

const BEFORE: &str = "CREATE TABLE t AS SELECT n, point(n, n) AS p, ARRAY[n] AS a FROM generate_series(1, 3000) n
CREATE INDEX ON t (n); CREATE INDEX ON t USING hash (n); CREATE INDEX ON t USING brin (n)
CREATE INDEX ON t USING gist (p); CREATE INDEX ON t USING spgist (p); CREATE INDEX ON t USING gin (a)
CREATE TABLE rewritten AS TABLE t; CREATE TABLE emptied AS TABLE t; CREATE TABLE dropped AS TABLE t
CREATE TABLE hinted AS TABLE t; CREATE UNLOGGED TABLE unlogged AS TABLE t; CREATE TABLE shortened AS TABLE kept
CREATE DATABASE again OID 70000 STRATEGY file_copy";

const MEANWHILE: &str = "UPDATE t SET n = -n WHERE n % 50 = 0; UPDATE kept SET filler = 'new' WHERE n = 7
VACUUM FULL rewritten
TRUNCATE emptied; DROP TABLE dropped; SELECT count(*) FROM hinted; INSERT INTO unlogged TABLE t
SELECT lo_from_bytea(0, convert_to(repeat('large', 9999), 'UTF8'))
BEGIN; SELECT FROM t WHERE n = 1 FOR SHARE; SAVEPOINT multixact; UPDATE t SET a = NULL WHERE n = 1; COMMIT
DELETE FROM shortened WHERE n > 15000
VACUUM shortened
COPY shortened (n) FROM PROGRAM 'seq 5000'
DROP DATABASE again
CREATE DATABASE again OID 70000 STRATEGY wal_log";

/// One row in each page.
const TWO_SEGMENTS: &str = "CREATE TABLE large WITH (fillfactor = 10) AS SELECT n, repeat('l', 500) FROM generate_series(1, 135000) n";
const SECOND_SEGMENT_CUT: &str = "DELETE FROM large WHERE n > 132000
VACUUM large
COPY large (n) FROM PROGRAM 'seq 9000'";

/// With tablespaces that are new, kept and dropped, and WAL in another directory.
async fn a_standby_returns(major: u32) {
    let it = DeltaCluster::prepare(major, 2, json!({})).await;
    let [there, here] = [0, 1].map(|i| it.cluster.nodes[i].dir.join("space"));
    for i in 0..2 {
        let mapping = format!("{}={}", there.display(), here.display());
        let change = json!({"postgresql": {
            "basebackup": {"waldir": it.cluster.nodes[i].dir.join("wal"), "tablespace-mapping": mapping},
        }});
        it.cluster.change_file(i, |file| yaml::merge(file, &change));
    }
    let mut it = it.start().await;
    let leader = &it.cluster.nodes[0];
    let without_login = format!(
        r#"curl -sS --noproxy * -o answer -w %{{http_code}} --cacert {} --json {{"member":"node1","ranges":[]}} https://{}/page_lsns"#,
        leader.authority().expect("a file from `hathi init`").display(),
        leader.rest()
    );
    assert_eq!(run(&it.cluster, &words(&without_login), "").await, "401");
    std::fs::create_dir(&there).unwrap();
    osuser::give(&there);
    let create = format!(
        "CREATE TABLESPACE s LOCATION '{}'\nCREATE TABLE far TABLESPACE s AS TABLE t",
        there.display()
    );
    it.run(BEFORE).await;
    // A table of two segments costs gigabytes, so only `scripts/test --long` has it.
    let is_large = std::env::var_os("DELTA_LARGE").is_some();
    if is_large {
        it.run(TWO_SEGMENTS).await;
    }
    it.leave(1).await;
    let kept = std::fs::File::open(it.file_of(1, "kept").await).unwrap();
    it.run(&format!("{MEANWHILE}\n{create}")).await;
    if is_large {
        it.run(SECOND_SEGMENT_CUT).await;
    }
    it.come_back(1).await;
    assert_eq!(kept.metadata().unwrap().nlink(), 1, "the file was changed in place");
    for path in ["/patroni", "/decisions?limit=200"] {
        it.shows(1, path, "delta copy from node1: about").await;
    }

    it.run("UPDATE far SET n = 0 WHERE n < 99\nDROP DATABASE again").await;
    it.cluster.kill_node(1);
    it.run("DELETE FROM far WHERE n = 1501").await;
    it.come_back(1).await;

    it.leave(1).await;
    it.run("DROP TABLE far\nDROP TABLESPACE s\nCREATE DATABASE files STRATEGY file_copy").await;
    it.come_back(1).await;
    assert_eq!(std::fs::read_dir(here).unwrap().count(), 0);
    assert!(it.cluster.nodes[1].data().join("pg_wal").is_symlink());
}

/// A member that was copied later serves a delta copy, also after pg_rewind, without checksums and across timelines.
async fn the_leader_changes(major: u32) {
    let local = json!({"bootstrap": {"initdb": [{"wal-segsize": "1"}, "no-data-checksums"]}});
    let mut it = DeltaCluster::asynchronous_trio(major, local).await;
    it.leave(2).await;
    it.run("DELETE FROM kept WHERE n > 12000\nVACUUM kept\nCHECKPOINT").await;
    std::fs::write(it.cluster.nodes[1].log(), "").unwrap();
    it.order(1, "/reinitialize", json!({})).await;
    it.cluster.logged(1, "full copy, no delta copy from node1: without data checksums").await;
    it.cluster.logged(1, "full copy done").await;
    it.catch_up(1).await;

    // The leader gets rows that no other member has.
    it.leave(1).await;
    it.run("UPDATE kept SET filler = 'lost' WHERE n % 1000 = 0").await;
    it.cluster.stop_agent(0).await;
    it.cluster.start_agent(1);
    it.leader = it.cluster.another_leader(0).await;
    it.run("INSERT INTO kept SELECT * FROM kept LIMIT 5000").await;
    it.come_back(2).await;
    // Rewound data that were started without their WAL would be beyond a delta copy.
    it.start_late(0).await;
    it.kill_when(0, |data| data.join(STAGE).exists());
    it.cluster.start_agent(0);
    it.compare(0).await;
    let log = it.log(0);
    assert!(
        log.find("running pg_rewind").is_some_and(|at| Some(at) < log.find("delta copy from")),
        "{log}"
    );
    assert!(!log.contains("has already been removed"), "{log}");
}

macro_rules! on_version {
    ($name:ident, $major:expr) => {
        mod $name {
            use crate::blackbox::delta_copy::situations;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_standby_returns() {
                situations::a_standby_returns($major).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn the_leader_changes() {
                situations::the_leader_changes($major).await;
            }
        }
    };
}

on_version!(postgresql_17, 17);

mod long {
    on_version!(postgresql_18, 18);
    on_version!(postgresql_19, 19);
}

async fn a_reinit_under_writers_keeps_the_files(test: &mut NetworkTest) -> Expected {
    let (cluster, standby) = (&test.cluster, test.replica());
    let node = &cluster.nodes[standby];
    // For databases as small as these a full copy would be chosen. The tag shows when the file is in force.
    cluster.change_file(standby, |file| file["postgresql"]["delta_copy"] = json!("required"));
    cluster.tag(standby, &json!({"is_copied": true})).await;
    // The writers' table may have changed so much that it is sent whole.
    let path = sql::value(node.pg(), "SELECT pg_relation_filepath('pg_description')").await;
    let kept = std::fs::File::open(node.data().join(path.expect("a path"))).expect("the table");
    let reinit = format!("reinit {} {} --force --wait", yaml::SCOPE, node.name);
    let (code, said) = cluster.run_ctl(test.primary, &reinit).await;
    assert_eq!(code, 0, "{said}\n{}", cluster.report());
    cluster.logged(standby, DONE).await;
    assert_eq!(kept.metadata().unwrap().nlink(), 1, "the file was changed in place");
    Expected::CALM
}

steps! {
    full: a_reinit_under_writers_keeps_the_files;
}
