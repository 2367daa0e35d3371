//! The switchovers. Each leaves its cluster fit for the next one, unless it returns an error.

use super::testbed::Testbed;
use super::{NOT_REACHED, Outcome};
use hathi_test_support::process::signal_pid;
use hathi_test_support::sql;
use rustix::process::Signal;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub async fn measure(bed: &Testbed, old: usize) -> Outcome {
    let (asked, first) = bed.switch_over(old).await?;
    bed.longest_gap(asked, &first).await
}

pub async fn idle(bed: &Testbed) -> Outcome {
    measure(bed, bed.ready().await).await
}

/// Eight clients have run for ten seconds.
pub async fn under_pgbench(bed: &Testbed) -> Outcome {
    let primary = bed.ready().await;
    bed.create_accounts(primary).await;
    let pgbench = bed.client("pgbench", primary).args(["-n", "-c", "8", "-T", "600"]).spawn();
    let mut pgbench = pgbench.expect("pgbench starts");
    sleep(Duration::from_secs(10)).await;
    if !matches!(pgbench.try_wait(), Ok(None)) {
        return Err(NOT_REACHED);
    }
    measure(bed, primary).await
}

/// A query on each standby holds a lock that the replay needs.
pub async fn beside_report(bed: &Testbed) -> Outcome {
    let primary = bed.ready().await;
    let _reports = bed.start_reports(primary, 1).await?;
    let seconds = measure(bed, primary).await?;
    let end =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'report'";
    for standby in bed.standbys(primary) {
        bed.cluster.wait(end, || sql::query(bed.cluster.nodes[standby].pg(), end)).await;
    }
    Ok(seconds)
}

/// A logical consumer that reads 1 MB a second is 150,000 rows behind.
pub async fn beside_consumer(bed: &Testbed) -> Outcome {
    const SLOT: &str = "FROM pg_replication_slots WHERE slot_name = 'consumer'";
    let primary = bed.ready().await;
    bed.run(primary, "CREATE TABLE IF NOT EXISTS changes (a text)").await;
    bed.run(primary, "SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')")
        .await;
    let mut consumer = bed.client("pg_recvlogical", primary);
    consumer.args(["-d", "postgres", "-S", "consumer", "--start", "--no-loop", "-f", "-"]);
    let mut consumer = consumer.stdout(Stdio::piped()).spawn().expect("pg_recvlogical starts");
    let mut changes = consumer.stdout.take().expect("a pipe");
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        let mut piece = vec![0_u8; 100_000];
        while changes.read_exact(&mut piece).await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    });
    bed.await_row(primary, &format!("SELECT 1 {SLOT} AND active")).await;
    let insert = "INSERT INTO changes SELECT repeat('x', 150) FROM generate_series(1, 150000)";
    bed.run(primary, insert).await;
    bed.await_wal(primary, &bed.standbys(primary), "replay").await;
    let seconds = measure(bed, primary).await?;
    drop(consumer);
    let remove = format!("SELECT pg_drop_replication_slot(slot_name) {SLOT}");
    bed.cluster.wait(&remove, || sql::query(bed.cluster.nodes[primary].pg(), &remove)).await;
    Ok(seconds)
}

/// Both standbys have received an update of 700,000 rows, and begin to replay it.
pub async fn with_backlog(bed: &Testbed) -> Outcome {
    let primary = bed.ready().await;
    bed.create_accounts(primary).await;
    let (standbys, mut stopped) = (bed.standbys(primary), Vec::new());
    for &standby in &standbys {
        stopped.push(bed.stop_replay(standby).await);
    }
    let update = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid <= 700000";
    bed.run(primary, update).await;
    bed.await_wal(primary, &standbys, "receive").await;
    let backlog = "SELECT pg_size_pretty(pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn())";
    bed.mark(&format!("the backlog is {}", bed.value(standbys[0], backlog).await));
    stopped.into_iter().for_each(|pid| signal_pid(pid, Signal::CONT));
    measure(bed, primary).await
}

/// The archiver takes a second for each WAL file, and is 16 files behind.
pub async fn with_late_archiver(bed: &Testbed) -> Outcome {
    const IS_BEHIND: &str =
        "SELECT count(*) >= 16 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    let primary = bed.ready().await;
    let slow = bed.cluster.nodes[primary].dir.join("slow");
    std::fs::write(&slow, "").expect("the file that slows the archiver");
    let mut files = 0;
    while bed.value(primary, IS_BEHIND).await != "t" {
        files += 1;
        if files > 64 {
            return Err(NOT_REACHED);
        }
        bed.run(primary, "SELECT pg_create_restore_point('bench'), pg_switch_wal()").await;
    }
    bed.await_wal(primary, &bed.standbys(primary), "replay").await;
    let seconds = measure(bed, primary).await;
    std::fs::remove_file(&slow).expect("the file that slows the archiver");
    seconds
}
