//! A standby that is needed replays without delay, and its promotion leaves out needless work.

use super::node::{Node, eventually, soon, stop};
use hathi_model::effects::StopMode;
use hathi_model::ports::Postgres;
use std::os::unix::fs::FileExt;
use tokio_postgres::Client;

const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t";
const SEGMENT: &str = "SELECT pg_walfile_name(pg_current_wal_insert_lsn())";

async fn shows(node: &Node, query: &str, expected: &str) {
    eventually(query, async || node.try_sql(query).await.is_ok_and(|value| value == expected))
        .await;
}

/// Returns a pair whose standby would wait for a session indefinitely, and has an archive that notes each request.
async fn patient_pair() -> (Node, Node) {
    let (alpha, beta) = Node::pair().await;
    let dir = beta.dir.path().display().to_string();
    beta.change(|settings| {
        for name in ["max_standby_streaming_delay", "max_standby_archive_delay"] {
            settings.parameters.insert(name.into(), "-1".into());
        }
        let fetch = format!("echo %f >>{dir}/asked; test -e {dir}/%f && cp {dir}/%f %p");
        settings.recovery_conf.insert("restore_command".into(), fetch);
    });
    beta.pg.config_files.apply_configuration().await.unwrap();
    shows(&beta, "SELECT current_setting('restore_command') <> ''", "t").await;
    (alpha, beta)
}

/// Holds the replay with this many reports, each with a snapshot of its own. Also returns a session with a current snapshot.
async fn hold_replay(alpha: &Node, beta: &Node, count: usize) -> (Vec<Client>, Client) {
    alpha.sql("CREATE TABLE t (n) WITH (autovacuum_enabled = off) AS SELECT 0").await;
    let mut reports = Vec::new();
    for n in 0..count {
        shows(beta, "TABLE t", &n.to_string()).await;
        let report = beta.client().await;
        report.batch_execute(SNAPSHOT).await.unwrap();
        reports.push(report);
        alpha.sql("UPDATE t SET n = n + 1").await;
    }
    shows(beta, "TABLE t", &count.to_string()).await;
    let current = beta.client().await;
    current.batch_execute(SNAPSHOT).await.unwrap();
    alpha.sql("VACUUM (TRUNCATE off) t").await;
    alpha.sql("CREATE TABLE later ()").await;
    let replay = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    shows(beta, replay, "RecoveryConflictSnapshot").await;
    (reports, current)
}

/// One check ends all reports and no other session, without a free connection.
#[tokio::test(flavor = "multi_thread")]
async fn one_check_ends_all_reports_on_a_full_server() {
    let (alpha, beta) = patient_pair().await;
    let (reports, current) = hold_replay(&alpha, &beta, 5).await;
    let mut idle = Vec::new();
    while let Ok(client) = beta.try_client().await {
        idle.push(client);
    }
    // On a busy machine a check may be unable to confirm the wait.
    eventually("a report is ended", async || {
        beta.pg.end_replay_conflicts(soon()).await;
        reports[0].batch_execute("SELECT").await.is_err()
    })
    .await;
    for report in &reports {
        assert!(report.batch_execute("SELECT").await.is_err());
    }
    shows(&beta, "SELECT count(*) FROM later", "0").await;
    for client in idle.iter().chain([&current]) {
        client.batch_execute("SELECT").await.expect("it holds nothing");
    }
}

/// The first agent has a session, and the second one gets none.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_server_detaches_with_or_without_a_session() {
    for has_session in [true, false] {
        let (alpha, beta) = Node::pair().await;
        beta.observe().await;
        let mut idle = Vec::new();
        while let Ok(client) = beta.try_client().await {
            idle.push(client);
        }
        if has_session {
            beta.pg.detach(soon()).await.unwrap();
        } else {
            let next = beta.another_agent();
            next.observe().await;
            next.pg.detach(soon()).await.unwrap();
        }
        shows(&alpha, "SELECT count(*) FROM pg_stat_replication", "0").await;
    }
}

/// The archive is not asked for WAL that was received, but decides the new timeline.
#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_asks_the_archive_only_for_what_it_lacks() {
    promote_with_backlog(async |_| {}).await;
}

/// The replay begins before the election.
#[tokio::test(flavor = "multi_thread")]
async fn a_detachment_asks_the_archive_only_for_what_it_lacks() {
    promote_with_backlog(async |standby| standby.pg.detach(soon()).await.unwrap()).await;
}

async fn promote_with_backlog(before: impl AsyncFnOnce(&Node)) {
    let (alpha, beta) = patient_pair().await;
    let _sessions = hold_replay(&alpha, &beta, 1).await;
    alpha.sql("SELECT pg_switch_wal()").await;
    alpha.sql("INSERT INTO later DEFAULT VALUES").await;
    let received = alpha.sql(SEGMENT).await;
    alpha.sql("SELECT pg_switch_wal()").await;
    alpha.sql("INSERT INTO later DEFAULT VALUES").await;
    let last = alpha.sql(SEGMENT).await;
    stop(&alpha, StopMode::Fast, false, None).await;
    // A timeline that this standby cannot follow, because it forks before the first checkpoint.
    std::fs::write(beta.dir.path().join("00000002.history"), "1\t0/1000000\ta test\n").unwrap();

    beta.observe().await;
    before(&beta).await;
    beta.pg.promote(&[], soon()).await.unwrap();
    assert_eq!(beta.sql("SELECT count(*) FROM later").await, "2");
    assert!(beta.sql(SEGMENT).await.starts_with("00000003"));
    let asked = std::fs::read_to_string(beta.dir.path().join("asked")).unwrap();
    assert!(!asked.contains(&received) && asked.contains(&last), "{asked}");
}

/// The test leaves the files as an agent does that is killed during a replay.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_agent_brings_the_archive_back() {
    let (_alpha, beta) = patient_pair().await;
    let file = beta.data().join("postgresql.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("\nrestore_command", "\n#")).unwrap();
    beta.sql("SELECT pg_reload_conf()").await;
    shows(&beta, "SHOW restore_command", "").await;

    let next = beta.another_agent();
    eventually("the archive is back", async || {
        next.observe().await;
        !beta.sql("SHOW restore_command").await.is_empty()
    })
    .await;
}

/// PostgreSQL would keep ten of the files, so their number shows who has deleted the others.
#[tokio::test(flavor = "multi_thread")]
async fn spare_wal_files_are_deleted_after_the_promotion() {
    const MARK: [u8; 5] = *b"spare";
    const MARK_AT: u64 = 15 << 20;
    let (_alpha, beta) = Node::pair().await;
    beta.pg.detach(soon()).await.unwrap();
    let wal = beta.data().join("pg_wal");
    for number in 32..48 {
        let name = format!("0000000100000000{number:08X}");
        let file = std::fs::File::create(wal.join(name)).unwrap();
        file.set_len(16 << 20).unwrap();
        file.write_all_at(&MARK, MARK_AT).unwrap();
    }
    beta.pg.promote(&[], soon()).await.unwrap();
    beta.sql("CREATE TABLE promoted ()").await;

    let is_marked = |entry: &std::fs::DirEntry| {
        let mut mark = [0_u8; 5];
        let file = std::fs::File::open(entry.path());
        file.is_ok_and(|file| file.read_exact_at(&mut mark, MARK_AT).is_ok()) && mark == MARK
    };
    eventually("only the first files are left", async || {
        std::fs::read_dir(&wal).unwrap().flatten().filter(is_marked).count() <= 2
    })
    .await;
}
