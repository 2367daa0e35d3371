//! The WAL archive is whole after a failover, or the operator knows.

use super::faults::{
    has_marks, has_no_problem, key, leads, lose, make_directory, mark, prepare, start,
};
use super::problems::reports;
use hathi_test_support::process::pause_pid;
use hathi_test_support::{Cluster, sql};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Prepares two nodes with the command of PostgreSQL's manual, which refuses a file that the archive has. The first
/// node cannot archive while the file `away` is in its directory.
async fn with_strict_archive(has_restore_command: bool) -> Cluster {
    let cluster = prepare(2, json!({})).await;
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
async fn fall_behind(cluster: &mut Cluster) -> [String; 3] {
    start(cluster).await;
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
    let [_, half_written, absent] = fall_behind(&mut cluster).await;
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
    let [present, second, third] = fall_behind(&mut cluster).await;
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    cluster.logged(1, &format!("refuses {present}")).await;
    for name in [second, third, finish_segment(&cluster, 1, "f").await] {
        is_archived(&cluster, &name).await;
    }
    has_no_problem(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_archives_nothing_twice() {
    let mut cluster = with_strict_archive(false).await;
    start(&mut cluster).await;
    mark(&cluster, 0, "a").await;
    let current = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let last = sql::value(cluster.nodes[0].pg(), current).await.expect("a segment");
    switch_over(&cluster, 0, 1).await;
    is_archived(&cluster, &last).await;
    let failures = sql::value(cluster.nodes[1].pg(), "SELECT failed_count FROM pg_stat_archiver");
    assert_eq!(failures.await.as_deref(), Ok("0"), "{}", cluster.report());
}

async fn switch_over(cluster: &Cluster, old: usize, new: usize) {
    let order = json!({"leader": cluster.nodes[old].name});
    cluster.switch_over(old, order).await;
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    publishes_no_backlog(cluster, new).await;
}

/// Lets node 0 lead again on the third timeline, and returns the name of the unfinished segment in which the first one has
/// ended. That segment is then beyond `wal_keep_size`, so the next checkpoint comes to it.
async fn leave_unfinished_segment(cluster: &mut Cluster) -> String {
    start(cluster).await;
    switch_over(cluster, 0, 1).await;
    let wal = cluster.nodes[0].data().join("pg_wal");
    let names = fs::read_dir(&wal).expect("pg_wal").flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    let name = names.filter(|name| name.len() == 24 && name.starts_with("00000001")).max();
    let name = name.expect("a segment of the first timeline");
    // A crash recovery removes all marks.
    fs::remove_file(wal.join(format!("archive_status/{name}.done"))).expect("a mark");
    switch_over(cluster, 1, 0).await;
    for n in 0..10 {
        is_archived(cluster, &finish_segment(cluster, 0, "a").await).await;
        if n == 3 {
            // After a crash, the standby's slot holds the WAL from its position at the last checkpoint.
            sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await.expect("a checkpoint");
        }
    }
    assert!(wal.join(&name).exists(), "{name} was removed too early");
    name
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_segment_does_not_stop_the_archiver() {
    let mut cluster = with_strict_archive(false).await;
    let name = leave_unfinished_segment(&mut cluster).await;
    // Patroni archives its copy before a rewind.
    put(&cluster.dir().join("archive").join(&name), b"another copy");
    let file = cluster.nodes[0].data().join("pg_wal").join(&name);
    let is_removed = || async {
        sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await?;
        if file.exists() { Err(format!("{name} is still there")) } else { Ok(()) }
    };
    cluster.wait("a checkpoint removes the segment", is_removed).await;
    is_archived(&cluster, &finish_segment(&cluster, 0, "b").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_segment_is_not_archived_before_a_rewind() {
    let mut cluster = with_strict_archive(false).await;
    let name = leave_unfinished_segment(&mut cluster).await;
    // The histories fork within a segment, and the old primary has WAL that the standby lacks.
    mark(&cluster, 0, "b").await;
    has_marks(&cluster, 1, &format!("first {}b", "a ".repeat(10))).await;
    let sender = sql::value(cluster.nodes[0].pg(), "SELECT pid FROM pg_stat_replication").await;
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
