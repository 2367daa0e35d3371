//! A standby of PostgreSQL 18 whose WAL is gone: the copy that the agent chooses, beside a full one.
//!
//! The sender is limited to 1 Gbit/s. Bytes are all that crossed the loopback device, so nothing else may use it.

use crate::table::median;
use crate::{CONTENDERS, hathi_binary, options};
use hathi_test_support::absence::remove_wal;
use hathi_test_support::{Cluster, osuser, sql, yaml};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Time limit of a statement, and of a copy.
const LIMIT: Duration = Duration::from_secs(600);

/// Pages of the table, one row each: 4 GB.
const PAGES: u32 = 524_288;
/// The files of 10 TB: 10,240 full segments, and many small relations beside them.
const MANY_FILES: u32 = 100_000;
/// The summaries of ten days, with a checkpoint every five minutes.
const MANY_SUMMARIES: u64 = 2880;

/// Measures and prints the medians.
pub async fn compare(rounds: usize) {
    let mut options = options(CONTENDERS[1], &hathi_binary()).postgresql(18);
    options.nodes = 2;
    yaml::merge(
        &mut options.dcs,
        &json!({"postgresql": {
            "reinitialize_without_wal": true, "basebackup": {"max-rate": "119M"},
            "parameters": {"wal_keep_size": "16MB", "autovacuum": "off"},
        }}),
    );
    let mut cluster = Cluster::prepare(options).await;
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.leader()).await;
    run(&cluster, &format!(
        "CREATE TABLE t WITH (fillfactor = 10) AS SELECT n, repeat('x', 700) AS filler FROM generate_series(1, {PAGES}) n"
    )).await;
    run(&cluster, "VACUUM FREEZE t").await;
    cluster.start_agent(1);
    wait_for_copy(&cluster).await;
    cluster.healthy().await;

    println!("medians of {rounds} rounds; in brackets the full copy divided by the value");
    println!(
        "{:28}{:>18}{:>18}{:>18}{:>18}",
        "", "copy, s", "streaming, s", "MB", "agents' peak, MB"
    );
    let mut full = None;
    for (mode, percent) in [("off", 1), ("auto", 1), ("auto", 10), ("auto", 50)] {
        let mut measured = Vec::new();
        for _ in 0..rounds {
            leave(&mut cluster).await;
            cluster.change_file(1, |file| file["postgresql"]["delta_copy"] = mode.into());
            run(&cluster, &format!("UPDATE t SET n = n WHERE n % {} = 0", 100 / percent)).await;
            run(&cluster, "VACUUM FREEZE t").await;
            measured.push(come_back(&mut cluster).await);
        }
        let medians =
            [0, 1, 2, 3].map(|at| median(&measured.iter().map(|it| it.1[at]).collect::<Vec<_>>()));
        print!("{:28}", format!("{mode}, {percent} % changed: {}", measured[0].0));
        for (value, full) in medians.iter().zip(*full.get_or_insert(medians)) {
            print!("{:>18}", format!("{value:.2} ({:.2})", full / value));
        }
        println!();
    }

    leave(&mut cluster).await;
    for node in &cluster.nodes {
        (0..MANY_FILES)
            .for_each(|n| sparse(node.data().join(format!("base/5/{}", 9_000_000 + n)), 8192));
    }
    // They are from before the first WAL, so they are copied and never read.
    for n in 1..=MANY_SUMMARIES {
        let name = format!("pg_wal/summaries/00000001{n:016X}{:016X}.summary", n + 1);
        sparse(cluster.nodes[0].data().join(name), if n == 1 { 160 << 20 } else { 32 << 10 });
    }
    let (kind, [seconds, _, _, peak]) = come_back(&mut cluster).await;
    println!(
        "{MANY_FILES} files and {MANY_SUMMARIES} summaries more: {kind}, {seconds:.1} s, agents' peak {peak:.1} MB"
    );
}

fn sparse(path: PathBuf, bytes: u64) {
    std::fs::File::create(&path).and_then(|file| file.set_len(bytes)).expect("a file");
    osuser::give(&path);
}

async fn run(cluster: &Cluster, statement: &str) {
    let session = sql::connect(cluster.nodes[0].pg(), LIMIT).await.expect("a session");
    session.rows(statement, LIMIT).await.expect(statement);
}

/// Returns the line with which the standby logs the end of its copy. The log is read more often than by the waits of the
/// tests, because the moment is measured.
async fn wait_for_copy(cluster: &Cluster) -> String {
    let began = Instant::now();
    loop {
        let log = std::fs::read_to_string(cluster.nodes[1].log()).unwrap_or_default();
        if let Some(line) = log.lines().find(|line| line.contains(" copy done in ")) {
            return line.to_owned();
        }
        assert!(began.elapsed() < LIMIT, "the copy does not end\n{}", cluster.report());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn leave(cluster: &mut Cluster) {
    cluster.stop_agent(1).await;
    std::fs::write(cluster.nodes[1].log(), "").expect("the log");
}

/// Returns the kind of the copy, and the values of the table's columns.
async fn come_back(cluster: &mut Cluster) -> (&'static str, [f64; 4]) {
    remove_wal(cluster, 0).await;
    // The standby's disk is the leader's, too.
    rustix::fs::sync();
    let sent = || number_after(&std::fs::read_to_string("/proc/net/dev").expect("counters"), "lo:");
    let (began, before) = (Instant::now(), sent());
    cluster.start_agent(1);
    let line = wait_for_copy(cluster).await;
    cluster.healthy().await;
    let peak = |i: usize| {
        let pid = cluster.nodes[i].agent_pid().expect("it runs");
        number_after(
            &std::fs::read_to_string(format!("/proc/{pid}/status")).expect("its status"),
            "VmHWM:",
        ) / 1024.0
    };
    let (copy, megabytes) = (number_after(&line, "done in") / 1e3, (sent() - before) / 1_048_576.0);
    let kind = if line.contains("delta") { "delta" } else { "full" };
    eprintln!("{line}");
    (kind, [copy, began.elapsed().as_secs_f64(), megabytes, peak(0).max(peak(1))])
}

fn number_after(text: &str, word: &str) -> f64 {
    text.split_once(word)
        .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok())
        .expect(word)
}
