//! The time that a new primary needs to become as quick as the old one.

use super::testbed::Testbed;
use super::{Column, Outcome};
use rustix::fs::{Advice, fadvise};
use serde_json::json;
use std::path::Path;
use std::time::SystemTime;
use tokio::process::Command;

/// Length in seconds of the stretch over which a rate counts.
const WINDOW: f64 = 0.5;

/// Returns the seconds from the new primary's first commit to the first stretch in which pgbench has 90 % of its former
/// rate. The time without a commit gets a row of its own.
pub async fn until_former_rate(bed: &Testbed, column: &mut Column<'_>) -> Outcome {
    let old = bed.ready().await;
    let new = (old + 1) % 3;
    bed.create_accounts(old).await;
    bed.run(old, "CREATE EXTENSION IF NOT EXISTS pg_prewarm").await;
    bed.run(old, "SELECT pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')")
        .await;
    let before = transaction_ends(bed, old, "5").await;
    let former_rate = before.len() as f64 / (before[before.len() - 1] - before[0]);
    bed.mark(&format!("{former_rate:.0} transactions a second"));

    cool_down(bed, old, new).await;
    let clients = read_mostly(bed, old, "600").spawn().expect("pgbench starts");
    let (asked, first) = bed.switch_over(old).await?;
    drop(clients);
    let after = transaction_ends(bed, new, "15").await;
    column.add("cold candidate: without a commit", bed.longest_gap(asked, &first).await);
    let needed = (0.9 * former_rate * WINDOW) as usize;
    let quick = after.windows(needed + 1).find(|ends| ends[needed] - ends[0] <= WINDOW);
    quick.map(|ends| ends[0]).ok_or("over 15 s")
}

/// Eight clients, of whose transactions one in a hundred writes.
fn read_mostly(bed: &Testbed, node: usize, seconds: &str) -> Command {
    let mut pgbench = bed.client("pgbench", node);
    pgbench.args(["-n", "-M", "prepared", "-c", "8", "-T", seconds]);
    pgbench.args(["-b", "select-only@99", "-b", "simple-update@1"]);
    pgbench
}

/// Runs pgbench, and returns when each transaction ended, in seconds from its start.
async fn transaction_ends(bed: &Testbed, node: usize, seconds: &str) -> Vec<f64> {
    let prefix = bed.cluster.dir().join("pgbench");
    let began = SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs_f64();
    let pgbench = read_mostly(bed, node, seconds).args(["-l", "--log-prefix"]).arg(&prefix).spawn();
    let mut pgbench = pgbench.expect("pgbench starts");
    let log = prefix.with_extension(pgbench.id().expect("it runs").to_string());
    assert!(pgbench.wait().await.is_ok_and(|status| status.success()), "pgbench failed");
    // The fifth and the sixth word are the seconds and microseconds of the time of day.
    let end_of = |line: &str| {
        let mut words = line.split(' ').skip(4).map(|word| word.parse::<f64>().ok());
        Some(words.next()?? + words.next()?? / 1e6 - began)
    };
    std::fs::read_to_string(log).expect("the log of pgbench").lines().filter_map(end_of).collect()
}

/// Empties a standby's buffers, and the kernel's cache of its tables.
async fn cool_down(bed: &Testbed, primary: usize, standby: usize) {
    // After a restartpoint, the restart does not load pages by replaying them again.
    bed.run(primary, "CHECKPOINT").await;
    bed.await_wal(primary, &[standby], "replay").await;
    bed.run(standby, "CHECKPOINT").await;
    let answer = bed.cluster.send(standby, "POST", "/restart", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    bed.ready().await;
    evict(&bed.cluster.nodes[standby].data().join("base")).expect("the files of the tables");
}

/// Makes the kernel forget the files below this directory.
fn evict(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            evict(&path)?;
        } else if let Ok(file) = std::fs::File::open(&path) {
            // It keeps the pages that are not written yet.
            file.sync_data()?;
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}
