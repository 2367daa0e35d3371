//! The WAL archive is whole after a failover, or the operator knows.

use super::faults::{
    has_marks, has_no_problem, key, leads, lose, make_directory, mark, pause_agent, start,
};
use super::options;
use super::problems::{reports, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::fast_failover::looks_protected;
use hathi_test_support::process::pause_pid;
use hathi_test_support::{Cluster, ClusterOptions, Store, sql};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Starts two nodes with the command of PostgreSQL's manual, which refuses a file that the archive has. A
/// node cannot archive while the file `away` is in its directory.
async fn with_strict_archive(has_restore_command: bool) -> Cluster {
    let dcs = json!({"postgresql": {"parameters": {"wal_keep_size": "16MB"}}});
    let options = ClusterOptions { nodes: 2, dcs, ..options(Store::Etcd { members: 1 }) };
    let mut cluster = Cluster::prepare(options).await;
    let archive = cluster.dir().join("archive");
    make_directory(&archive);
    let file_name = format!("{}/%f", archive.display());
    for i in 0..2 {
        cluster.change_file(i, |file| {
            let postgresql = &mut file["postgresql"];
            postgresql["parameters"]["archive_mode"] = json!("on");
            postgresql["parameters"]["archive_command"] =
                json!(format!("test ! -e ../away && test ! -f {file_name} && cp %p {file_name}"));
            if has_restore_command {
                postgresql["recovery_conf"] =
                    json!({"restore_command": format!("test -e {file_name} && cp {file_name} %p")});
            }
        });
    }
    start(&mut cluster).await;
    cluster.wait("a standby that may take over", || looks_protected(&cluster)).await;
    cluster
}

/// Commits a mark on node `i`, and returns the name of the segment that this has finished.
async fn finish_segment(cluster: &Cluster, i: usize, name: &str) -> String {
    mark(cluster, i, name).await;
    let switch = "SELECT pg_walfile_name(pg_switch_wal())";
    sql::value(cluster.nodes[i].pg(), switch).await.expect("a new segment")
}

async fn is_archived(cluster: &Cluster, name: &str) {
    let file = cluster.dir().join("archive").join(name);
    let probe = || async { file.metadata().map_err(|why| why.to_string()) };
    cluster.wait(&format!("{name} in the archive"), probe).await;
}

/// Waits until `/status` says that node `i` has archived all segments that it has finished by now.
async fn publishes_no_backlog(cluster: &Cluster, i: usize) {
    let end = sql::value(cluster.nodes[i].pg(), "SELECT pg_current_wal_flush_lsn() - '0/0'").await;
    let end: u64 = end.expect("a position").parse().expect("a number");
    let probe = || async {
        let text = key(cluster, "status").unwrap_or_default();
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        if status["archived"].as_u64() >= Some(end) { Ok(()) } else { Err(text) }
    };
    cluster.wait(&format!("{end} as the archived position"), probe).await;
}

/// Lets the leader finish three segments that it cannot archive, and returns their names. The archive gets the first
/// one all the same, as if the leader had not published that any more.
async fn fall_behind(cluster: &Cluster) -> [String; 3] {
    is_archived(cluster, &finish_segment(cluster, 0, "a").await).await;
    publishes_no_backlog(cluster, 0).await;
    fs::write(cluster.nodes[0].dir.join("away"), "").expect("a file");
    let names = [
        finish_segment(cluster, 0, "b").await,
        finish_segment(cluster, 0, "c").await,
        finish_segment(cluster, 0, "d").await,
    ];
    mark(cluster, 0, "e").await;
    has_marks(cluster, 1, "first a b c d e").await;
    let segment = fs::read(cluster.nodes[0].data().join("pg_wal").join(&names[0]));
    put(&cluster.dir().join("archive").join(&names[0]), &segment.expect("a segment"));
    names
}

fn put(path: &Path, content: &[u8]) {
    fs::write(path, content).expect("a file in the archive");
    hathi_test_support::osuser::give(path);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_half_written_segment_is_a_gap_and_the_others_are_archived() {
    let mut cluster = with_strict_archive(true).await;
    let [_, half_written, absent] = fall_behind(&cluster).await;
    put(&cluster.dir().join("archive").join(&half_written), &[0; 8192]);
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    reports(&cluster, 1, "archive", &format!("recovered: {half_written} (found at")).await;
    let read = |directory: &Path| fs::read(directory.join(&absent)).expect("the segment");
    let original = read(&cluster.nodes[0].data().join("pg_wal"));
    assert!(read(&cluster.dir().join("archive")) == original, "{absent} differs");
    is_archived(&cluster, &finish_segment(&cluster, 1, "f").await).await;

    let (code, said) = cluster.run_ctl(1, "accept-loss --archive").await;
    assert!(code == 0 && said.contains(&format!("the gap of {half_written}")), "{said}");
    has_no_problem(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_segment_neither_stops_the_archiver_nor_is_a_gap() {
    let mut cluster = with_strict_archive(false).await;
    let [present, second, third] = fall_behind(&cluster).await;
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    cluster.logged(1, &format!("refuses {present}")).await;
    for name in [second, third, finish_segment(&cluster, 1, "f").await] {
        is_archived(&cluster, &name).await;
    }
    has_no_problem(&cluster, 1).await;
}

async fn switch_over(cluster: &Cluster, old: usize, new: usize) {
    has_received_all(cluster, old, new).await;
    let order = json!({"leader": cluster.nodes[old].name});
    cluster.switch_over(old, order).await;
    let leader = cluster.wait("a standby that may take over", || looks_protected(cluster)).await;
    assert_eq!(leader, new, "{}", cluster.report());
    publishes_no_backlog(cluster, new).await;
}

/// The leader refuses a candidate that lags by a segment.
async fn has_received_all(cluster: &Cluster, leader: usize, standby: usize) {
    let end = sql::value(cluster.nodes[leader].pg(), "SELECT pg_current_wal_flush_lsn()").await;
    let end = end.expect("a position");
    shows(cluster, standby, &format!("SELECT pg_last_wal_receive_lsn() >= '{end}'"), "t").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchovers_leave_a_strict_archive_whole() {
    let cluster = with_strict_archive(false).await;
    a_switchover_archives_nothing_twice(&cluster).await;
    a_replaced_segment_does_not_stop_the_archiver(&cluster).await;
    a_successor_archives_what_its_predecessor_could_not(&cluster).await;
}

async fn a_switchover_archives_nothing_twice(cluster: &Cluster) {
    mark(cluster, 0, "a").await;
    let current = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let last = sql::value(cluster.nodes[0].pg(), current).await.expect("a segment");
    switch_over(cluster, 0, 1).await;
    is_archived(cluster, &last).await;
    let failures = sql::value(cluster.nodes[1].pg(), "SELECT failed_count FROM pg_stat_archiver");
    assert_eq!(failures.await.as_deref(), Ok("0"), "{}", cluster.report());
}

/// Without a `restore_command`, only the marks of the former primary tell what the archive lacks.
async fn a_successor_archives_what_its_predecessor_could_not(cluster: &Cluster) {
    fs::write(cluster.nodes[0].dir.join("away"), "").expect("a file");
    let names = [finish_segment(cluster, 0, "c").await, finish_segment(cluster, 0, "d").await];
    switch_over(cluster, 0, 1).await;
    for name in names {
        is_archived(cluster, &name).await;
    }
}

/// Segments of 1 MB that are together more than `wal_keep_size`.
const BEYOND_KEPT_WAL: usize = 18;

/// Lets node 0 lead again after one switchover, and returns the name of the unfinished segment in which the first timeline
/// has ended. That segment is then beyond `wal_keep_size`, so the next checkpoint comes to it.
async fn leave_unfinished_segment(cluster: &Cluster) -> String {
    let wal = cluster.nodes[0].data().join("pg_wal");
    let names = fs::read_dir(&wal).expect("pg_wal").flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    let name = names.filter(|name| name.len() == 24 && name.starts_with("00000001")).max();
    let name = name.expect("a segment of the first timeline");
    // A crash recovery removes all marks.
    fs::remove_file(wal.join(format!("archive_status/{name}.done"))).expect("a mark");
    switch_over(cluster, 1, 0).await;
    for n in 0..BEYOND_KEPT_WAL {
        is_archived(cluster, &finish_segment(cluster, 0, "a").await).await;
        if n == 3 {
            // After a crash, the standby's slot holds the WAL from its position at the last checkpoint.
            sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await.expect("a checkpoint");
        }
    }
    assert!(wal.join(&name).exists(), "{name} was removed too early");
    name
}

async fn a_replaced_segment_does_not_stop_the_archiver(cluster: &Cluster) {
    let name = leave_unfinished_segment(cluster).await;
    // Patroni archives its copy before a rewind.
    put(&cluster.dir().join("archive").join(&name), b"another copy");
    let file = cluster.nodes[0].data().join("pg_wal").join(&name);
    let is_removed = || async {
        sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await?;
        if file.exists() { Err(format!("{name} is still there")) } else { Ok(()) }
    };
    cluster.wait("a checkpoint removes the segment", is_removed).await;
    is_archived(cluster, &finish_segment(cluster, 0, "b").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_segment_is_not_archived_before_a_rewind() {
    let mut cluster = with_strict_archive(false).await;
    switch_over(&cluster, 0, 1).await;
    let name = leave_unfinished_segment(&cluster).await;
    // The histories fork within a segment, and the old primary has WAL that the standby lacks.
    mark(&cluster, 0, "b").await;
    has_marks(&cluster, 1, &format!("first {}b", "a ".repeat(BEYOND_KEPT_WAL))).await;
    let sender = sql::value(cluster.nodes[0].pg(), "SELECT pid FROM pg_stat_replication").await;
    // The agent would go on without the silent standby, which could not take over then.
    pause_agent(&cluster, 0);
    pause_pid(sender.expect("a WAL sender").parse().expect("a process"));
    let unsent = "SET synchronous_commit TO local; CREATE TABLE unsent ()";
    sql::query(cluster.nodes[0].pg(), unsent).await.expect(unsent);
    let current = "SELECT pg_walfile_name(pg_current_wal_insert_lsn())";
    let last = sql::value(cluster.nodes[0].pg(), current).await.expect("a segment");
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    cluster.start_agent(0);
    cluster.logged(0, "running pg_rewind").await;
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
    assert!(!cluster.dir().join("archive").join(&name).exists(), "{}", cluster.report());
    // Without a mark, the checkpoint of the next promotion could give the segment to the archiver.
    let wal = cluster.nodes[0].data().join("pg_wal");
    assert!(wal.join(&last).exists(), "pg_rewind has removed {last}");
    assert!(wal.join(format!("archive_status/{last}.done")).exists(), "{last} has no mark");
}

/// True if pgBackRest has stored this segment below the directory.
fn has_segment(directory: &Path, name: &str) -> bool {
    fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
        let found = entry.file_name().to_string_lossy().into_owned();
        found.starts_with(&format!("{name}-")) || has_segment(&entry.path(), name)
    })
}

async fn alter_all_servers(cluster: &Cluster, change: &str) {
    for node in &cluster.nodes {
        for text in [&format!("ALTER SYSTEM {change}"), "SELECT pg_reload_conf()"] {
            sql::query(node.pg(), text).await.expect(text);
        }
    }
}

async fn a_switchover_without_the_archive_leaves_no_gap_in_it(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    alter_all_servers(cluster, "SET archive_command = 'false'").await;
    for i in 0..3 {
        shows(cluster, i, "SHOW archive_command", "false").await;
    }
    let mut segments = Vec::new();
    for _ in 0..3 {
        let switch =
            "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_logical_emit_message(false, '', '')";
        segments.push(sql::value(cluster.nodes[old].pg(), switch).await.expect("a new segment"));
    }
    has_received_all(cluster, old, new).await;
    let order = json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
    cluster.switch_over(old, order).await;
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    let repository = cluster.dir().join("repository");
    let missing = || Vec::from_iter(segments.iter().filter(|name| !has_segment(&repository, name)));
    assert_eq!(missing().len(), 3, "{segments:?}");

    alter_all_servers(cluster, "RESET archive_command").await;
    let is_whole = || async {
        let left = missing();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    };
    cluster.wait("the segments in the archive", is_whole).await;
    Expected::NEW_LEADER
}

steps! {
    quick: a_switchover_without_the_archive_leaves_no_gap_in_it;
}
