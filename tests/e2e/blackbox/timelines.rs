//! The timeline of the cluster is the leader's, whatever an archive holds, and a standby's position counts beside it.

use super::faults::{
    Snapshot, execute, forbid_failover, has_marks, has_no_problem, key, key_has, kill_postgres,
    leads, leave_canary, lose, make_directory, mark, pause_agent, power_off, prepare, start,
};
use super::gate::{mark_unconfirmed, overrule, start_synchronous, with_lasting_lock};
use super::problems::{prepare_with_patronis_defaults, reports, shows};
use hathi_test_support::{Cluster, sql, yaml};
use rustix::process::Signal;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Prepares three nodes of which any may lead without the last commits and the last timeline.
async fn asynchronous() -> Cluster {
    prepare_with_patronis_defaults(3, json!({})).await
}

/// Lets three nodes write to one archive and read from it.
fn with_shared_archive(cluster: Cluster) -> Cluster {
    let archive = cluster.dir().join("archive");
    make_directory(&archive);
    let file_name = format!("{}/%f", archive.display());
    for i in 0..3 {
        cluster.change_file(i, |file| {
            let postgresql = &mut file["postgresql"];
            postgresql["parameters"]["archive_mode"] = json!("on");
            // A reader must not find half a file.
            postgresql["parameters"]["archive_command"] =
                json!(format!("cp %p {file_name}.$$ && mv {file_name}.$$ {file_name}"));
            postgresql["recovery_conf"] =
                json!({"restore_command": format!("test -e {file_name} && cp {file_name} %p")});
        });
    }
    cluster
}

async fn second_timeline_is_archived(cluster: &Cluster) {
    let history = cluster.dir().join("archive/00000002.history");
    let probe = || async { history.metadata().map_err(|why| why.to_string()) };
    cluster.wait("the history of timeline 2 in the archive", probe).await;
}

/// Asserts that node `i` has begun timeline 3, and that its history names timeline 1 alone.
fn assert_second_timeline_is_skipped(cluster: &Cluster, i: usize) {
    let history = fs::read_to_string(cluster.nodes[i].data().join("pg_wal/00000003.history"));
    let history = history.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    let parents: Vec<&str> =
        history.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(parents, ["1"], "{history}\n{}", cluster.report());
}

/// The archive keeps the history file of the mistake. The standby follows the leader all the same, and the next one, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_was_promoted_by_mistake_follows_again() {
    let mut cluster = with_shared_archive(prepare(3, json!({})).await);
    forbid_failover(&cluster, 2);
    start(&mut cluster).await;
    key_has(&cluster, "sync", "node2").await;
    pause_agent(&cluster, 2);
    execute(&cluster, 2, "SELECT pg_promote()").await;
    mark_unconfirmed(&cluster, 2, "mistake").await;
    second_timeline_is_archived(&cluster).await;
    mark(&cluster, 0, "right").await;
    cluster.signal_agent(2, Signal::CONT);
    for i in [1, 2] {
        has_marks(&cluster, i, "first right").await;
    }
    assert_eq!(cluster.healthy().await, 0, "{}", cluster.report());

    lose(&mut cluster, &[0]).await;
    leads(&cluster, 1).await;
    assert_second_timeline_is_skipped(&cluster, 1);
    mark(&cluster, 1, "later").await;
    has_marks(&cluster, 2, "first right later").await;
    has_no_problem(&cluster, 2).await;
}

/// The last member has the history file of a leader that died at once, and not the WAL that leads there. Both former
/// leaders come back, and end with the rows of the new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_names_no_timeline_that_was_never_reached() {
    let mut cluster = with_shared_archive(asynchronous().await);
    start(&mut cluster).await;
    lose(&mut cluster, &[1]).await;
    mark(&cluster, 0, "missed").await;
    has_marks(&cluster, 2, "first missed").await;
    lose(&mut cluster, &[0]).await;
    leads(&cluster, 2).await;
    second_timeline_is_archived(&cluster).await;
    lose(&mut cluster, &[2]).await;

    cluster.start_agent(1);
    leads(&cluster, 1).await;
    assert_second_timeline_is_skipped(&cluster, 1);
    mark(&cluster, 1, "later").await;
    cluster.start_agent(0);
    cluster.start_agent(2);
    for i in 0..3 {
        has_marks(&cluster, i, "first later").await;
    }
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
}

/// No other member and no archive has heard of the first successor. It comes back by a rewind, and a standby of the first
/// timeline finds its way past the skipped number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_successor_passes_over_the_timeline_of_its_predecessor() {
    let mut cluster = with_shared_archive(asynchronous().await);
    cluster.change_file(2, |file| file["postgresql"]["parameters"]["archive_mode"] = json!("off"));
    cluster.change_file(0, |file| file["postgresql"]["recovery_conf"] = json!({}));
    start(&mut cluster).await;
    has_marks(&cluster, 1, "first").await;
    lose(&mut cluster, &[1, 0]).await;
    leads(&cluster, 2).await;
    mark(&cluster, 2, "alone").await;
    lose(&mut cluster, &[2]).await;

    cluster.start_agent(1);
    leads(&cluster, 1).await;
    assert_second_timeline_is_skipped(&cluster, 1);
    key_has(&cluster, "history", "the numbers up to 2 were passed over").await;
    second_timeline_is_archived(&cluster).await;
    mark(&cluster, 1, "later").await;
    cluster.start_agent(0);
    cluster.start_agent(2);
    for i in 0..3 {
        has_marks(&cluster, i, "first later").await;
    }
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
}

/// The copy has more WAL and a higher timeline than any member, and is the first one back after a power cut.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_was_promoted_by_hand_leads_only_if_it_is_named() {
    let removal = json!({"remove_data_directory_on_diverged_timelines": true});
    let mut cluster = prepare(2, json!({"postgresql": removal})).await;
    start_synchronous(&mut cluster).await;
    pause_agent(&cluster, 1);
    execute(&cluster, 1, "SELECT pg_promote()").await;
    execute(
        &cluster,
        1,
        "SET synchronous_commit = local; CREATE TABLE filler AS SELECT generate_series(1, 30000)",
    )
    .await;
    mark_unconfirmed(&cluster, 1, "test").await;
    power_off(&mut cluster, 1).await;
    mark(&cluster, 0, "real").await;
    lose(&mut cluster, &[0, 1]).await;

    cluster.start_agent(1);
    reports(&cluster, 1, "ineligible", "no leader of this cluster has begun my timeline 2").await;
    shows(&cluster, 1, "SELECT pg_is_in_recovery()", "t").await;
    cluster.start_agent(0);
    leads(&cluster, 0).await;
    has_marks(&cluster, 0, "first real").await;
    has_marks(&cluster, 1, "first test").await;

    // The runbook names this step for a member on an older timeline.
    super::configure(&cluster, json!({"check_timeline": false})).await;
    lose(&mut cluster, &[0]).await;
    overrule(&cluster, 1).await;
    has_marks(&cluster, 1, "first test").await;
    let canary = leave_canary(&cluster, 0);
    cluster.start_agent(0);
    // The reason depends on whether the former leader has lived to note its timeline.
    reports(&cluster, 0, "ineligible", "may be the only copy of some commits").await;
    assert!(canary.exists(), "its data were replaced\n{}", cluster.report());
}

/// The leader's disk goes back while the standby is away, so nothing keeps it from a start in place on the same timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_ahead_of_its_leader_keeps_its_data() {
    let removal = json!({
        "remove_data_directory_on_diverged_timelines": true,
        "remove_data_directory_on_rewind_failure": true,
    });
    let mut cluster = with_lasting_lock(json!({"postgresql": removal})).await;
    start_synchronous(&mut cluster).await;
    let snapshot = Snapshot::with_paused_agent(&cluster, 0);
    // This is more WAL than the crash recovery of the leader will write.
    execute(&cluster, 0, "CREATE TABLE filler AS SELECT generate_series(1, 9000)").await;
    mark(&cluster, 0, "unique").await;
    has_marks(&cluster, 1, "first unique").await;
    lose(&mut cluster, &[1]).await;
    kill_postgres(&cluster, 0).await;
    snapshot.restore();
    cluster.signal_agent(0, Signal::CONT);
    has_marks(&cluster, 0, "first").await;
    leads(&cluster, 0).await;

    let canary = leave_canary(&cluster, 1);
    cluster.start_agent(1);
    reports(&cluster, 1, "ineligible", "the leader node1 had it only up to").await;
    assert_eq!(cluster.nodes[1].postmaster(), None, "a stream would overwrite its WAL");

    // The next agent knows it, too, although the leader has passed that position meanwhile.
    execute(&cluster, 0, "CREATE TABLE more AS SELECT generate_series(1, 50000)").await;
    let note = cluster.nodes[1].data().join("hathi.kept");
    cluster
        .wait("the note", || async { note.exists().then_some(()).ok_or_else(|| "none".to_owned()) })
        .await;
    lose(&mut cluster, &[1]).await;
    cluster.start_agent(1);
    reports(&cluster, 1, "ineligible", "the leader node1 had it only up to").await;
    assert!(canary.exists(), "its data were replaced\n{}", cluster.report());
    assert_eq!(cluster.leader().await, Ok(0), "{}", cluster.report());

    lose(&mut cluster, &[0]).await;
    shows(&cluster, 1, "SELECT pg_is_in_recovery()", "t").await;
    overrule(&cluster, 1).await;
    has_marks(&cluster, 1, "first unique").await;
}

/// The leader has passed the standby's position with other WAL before the two meet, so no position shows the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_cannot_replay_its_leader_is_not_replaced_unasked() {
    let mut cluster = with_lasting_lock(json!({})).await;
    start_synchronous(&mut cluster).await;
    let snapshot = Snapshot::with_paused_agent(&cluster, 0);
    execute(&cluster, 0, "CREATE TABLE filler AS SELECT generate_series(1, 999)").await;
    mark(&cluster, 0, "unique").await;
    has_marks(&cluster, 1, "first unique").await;
    lose(&mut cluster, &[1]).await;
    kill_postgres(&cluster, 0).await;
    snapshot.restore();
    cluster.signal_agent(0, Signal::CONT);
    has_marks(&cluster, 0, "first").await;
    leads(&cluster, 0).await;
    execute(&cluster, 0, "CREATE TABLE more AS SELECT repeat('x', 99), generate_series(1, 5000)")
        .await;

    cluster.start_agent(1);
    reports(&cluster, 1, "replication", "does not replay here").await;
    let answer = cluster.send(1, "POST", "/reinitialize", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 409, "{}", answer.body);
    has_marks(&cluster, 1, "first unique").await;
}

/// The standby runs all the time, and its receiver streams from the restored leader without an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_standby_finds_that_its_leader_went_back() {
    let mut cluster = with_lasting_lock(json!({})).await;
    start_synchronous(&mut cluster).await;
    let snapshot = Snapshot::with_paused_agent(&cluster, 0);
    execute(&cluster, 0, "CREATE TABLE filler AS SELECT generate_series(1, 9000)").await;
    mark(&cluster, 0, "unique").await;
    has_marks(&cluster, 1, "first unique").await;
    pause_agent(&cluster, 1);
    kill_postgres(&cluster, 0).await;
    snapshot.restore();
    let old_status = key(&cluster, "status");
    cluster.signal_agent(0, Signal::CONT);
    has_marks(&cluster, 0, "first").await;
    shows(&cluster, 1, "SELECT status FROM pg_stat_wal_receiver", "streaming").await;
    // The leader writes it after its gate, which an answer of the standby's agent would close.
    let is_admitted = || async {
        if key(&cluster, "status") == old_status { Err("unchanged".to_owned()) } else { Ok(()) }
    };
    cluster.wait("a new /status", is_admitted).await;

    cluster.signal_agent(1, Signal::CONT);
    reports(&cluster, 1, "ineligible", "the leader node1 had it only up to").await;
    shows(&cluster, 1, "SHOW primary_conninfo", "").await;
    assert_eq!(cluster.get(1, "/replica").await.map(|answer| answer.status), Ok(503));
    has_marks(&cluster, 1, "first unique").await;
}

/// The first node is rewound from the second, which is lost before the first has streamed. The third takes over without
/// the last commit of the second. pg_rewind copies a page after the WAL, so the first node may have that commit in a
/// table and not in its WAL. The test makes that certain: it removes the last segment.
async fn a_source_is_lost_after_a_rewind(is_killed: bool) {
    let mut cluster = asynchronous().await;
    let dir = cluster.nodes[0].dir.clone();
    let (script, last, done) = (dir.join("rewind"), dir.join("last"), dir.join("done"));
    let text = format!(
        "#!/bin/sh -e\n{}/pg_rewind \"$@\"\ncd {}\n[ -e last ] || exit 0\n\
         rm {}/pg_wal/$(cat last)\ntouch done\nwhile [ -e last ]; do sleep 0.1; done\n",
        yaml::bin_dir(),
        dir.display(),
        cluster.nodes[0].data().display()
    );
    fs::write(&script, text).expect("a script");
    fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).expect("our script");
    cluster.change_file(0, |file| file["postgresql"]["bin_name"]["pg_rewind"] = json!(script));
    start(&mut cluster).await;
    lose(&mut cluster, &[1, 2]).await;
    mark(&cluster, 0, "stray").await;
    lose(&mut cluster, &[0]).await;
    cluster.start_agent(1);
    leads(&cluster, 1).await;
    cluster.start_agent(2);
    // Not a mark: the WAL would have an image of its page, and the replay would undo later changes.
    execute(&cluster, 1, "CREATE TABLE shared ()").await;
    shows(&cluster, 2, "SELECT count(*) FROM shared", "0").await;

    lose(&mut cluster, &[2]).await;
    execute(&cluster, 1, "CREATE TABLE unsent ()").await;
    execute(&cluster, 1, "SELECT pg_switch_wal()").await;
    mark(&cluster, 1, "lost").await;
    execute(&cluster, 1, "CHECKPOINT").await;
    let segment = sql::value(cluster.nodes[1].pg(), "SELECT pg_walfile_name(pg_current_wal_lsn())");
    fs::write(&last, segment.await.expect("a segment")).expect("a file");
    cluster.start_agent(0);
    cluster
        .wait("the end of pg_rewind", || async { fs::read(&done).map_err(|e| e.to_string()) })
        .await;
    lose(&mut cluster, &[1]).await;
    fs::remove_file(&last).expect("our file");
    cluster.logged(0, "waiting for WAL to become available").await;
    // A running agent would come to the same point after a minute without progress.
    if is_killed {
        power_off(&mut cluster, 0).await;
    } else {
        cluster.stop_agent(0).await;
    }

    cluster.start_agent(2);
    leads(&cluster, 2).await;
    cluster.start_agent(0);
    execute(&cluster, 2, "CREATE TABLE later ()").await;
    shows(&cluster, 0, "SELECT count(*) FROM later", "0").await;
    has_marks(&cluster, 0, "first").await;
    cluster.logged(0, "has not become consistent").await;
    has_no_problem(&cluster, 0).await;
}

/// pg_rewind would fail each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_stopped_before_consistency_is_copied() {
    a_source_is_lost_after_a_rewind(false).await;
}

/// A crash recovery would end with the WAL, as if nothing were missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_killed_before_consistency_is_copied() {
    a_source_is_lost_after_a_rewind(true).await;
}
