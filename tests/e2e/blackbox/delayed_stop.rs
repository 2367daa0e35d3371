//! A planned stop of the primary while something delays its server. The other members have every row, and no
//! member accepts writes for as long as the stop lasts. The wait is limited, and the reason is reported.

use super::{keeps_every_row, options, start_writers};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Cluster, Store, sql};
use serde_json::json;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// A process that was stopped by a signal. It is killed at the end.
struct Frozen(Child);

impl Frozen {
    fn signal(pid: u32, signal: &str) {
        let done = Command::new("kill").args([signal, &pid.to_string()]).status();
        assert!(done.is_ok_and(|status| status.success()), "kill {signal} {pid}");
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A reader of logical changes that has stopped reading.
async fn stuck_reader(cluster: &Cluster, i: usize) -> Frozen {
    let node = &cluster.nodes[i];
    // The standbys restart for their copies, which must be over before one of them is frozen.
    let has_slot = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc'";
    for member in &cluster.nodes {
        cluster.wait("the slot", || sql::value(member.pg(), has_slot)).await;
    }
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await;
    let program = format!("{}/pg_recvlogical", hathi_test_support::yaml::bin_dir());
    let reader = Command::new(program)
        .args(["-U", "postgres", "-d", "postgres", "--slot", "cdc", "--start", "-f", "-"])
        .args(["-h", &node.host.to_string(), "-p", &node.pg_port.to_string()])
        .env("PGPASSWORD", sql::SUPERUSER_PASSWORD)
        .stdout(Stdio::null())
        .spawn()
        .expect("pg_recvlogical");
    cluster
        .wait("the reader reads", || async {
            let reads = "SELECT count(*) FROM pg_stat_replication \
                         WHERE application_name = 'pg_recvlogical' AND state = 'streaming'";
            match sql::value(node.pg(), reads).await?.as_str() {
                "1" => Ok(()),
                other => Err(other.to_owned()),
            }
        })
        .await;
    Frozen::signal(reader.id(), "-STOP");
    Frozen(reader)
}

/// The process that receives the WAL on a standby.
async fn receiver(cluster: &Cluster, i: usize) -> u32 {
    let pid = sql::value(cluster.nodes[i].pg(), "SELECT pid FROM pg_stat_wal_receiver").await;
    pid.expect("it streams").parse().expect("a pid")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The archiver hangs, and a reader of changes and a standby have stopped reading. Without limits of the agent a stop
/// would not end within this test. A switchover and a restart of the primary do end, the log names what they
/// waited for, and the scripts of the old primary hear that it is no leader any more while its server still hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn hanging_processes_do_not_delay_a_planned_stop() {
    let mut options = options(Store::Etcd { members: 1 });
    let place = tempfile::tempdir().expect("a directory");
    let (hangs, told) = (place.path().join("hangs"), place.path().join("told"));
    std::fs::write(&told, "").expect("a file");
    for path in [place.path(), &told] {
        hathi_test_support::osuser::give(path);
    }
    let archive = format!("while test -e {}; do sleep 0.2; done", hangs.display());
    let script = format!("sh -c 'echo \"$(date +%s.%N) $@\" >> {}' x", told.display());
    options.dcs = json!({"postgresql": {
        "parameters": {"wal_level": "logical", "archive_mode": "on", "archive_command": archive,
                       "wal_sender_timeout": "1h"},
        "recovery_conf": {"restore_command": "false"},
    }});
    // Neither the frozen standby nor the old primary can confirm the commits of the successor.
    options.dcs["synchronous_mode_strict"] = json!(false);
    options.dcs["slots"] = json!({"cdc": {"database": "postgres", "plugin": "test_decoding"}});
    options.local = json!({"postgresql": {"callbacks": {
        "on_start": script, "on_stop": script, "on_role_change": script
    }}});
    let cluster = Cluster::start(options).await;
    let (old, writers) = start_writers(&cluster).await;
    let (new, other) = ((old + 1) % 3, (old + 2) % 3);

    let reader = stuck_reader(&cluster, old).await;
    let standby = receiver(&cluster, other).await;
    Frozen::signal(standby, "-STOP");
    std::fs::write(&hangs, "").expect("a file");
    for statement in [
        "CREATE TABLE bulk AS SELECT i, repeat('x', 900) FROM generate_series(1, 20000) i",
        "SELECT pg_switch_wal()",
    ] {
        sql::query(cluster.nodes[old].pg(), statement).await.expect(statement);
    }
    let end = "SELECT pg_current_wal_flush_lsn()";
    let end = sql::value(cluster.nodes[old].pg(), end).await.expect("it leads");
    cluster
        .wait("the candidate has the rows", || async {
            let has = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
            match sql::value(cluster.nodes[new].pg(), &has).await?.as_str() {
                "t" => Ok(()),
                other => Err(other.to_owned()),
            }
        })
        .await;
    let order = json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
    cluster.switch_over(old, order).await;
    let again = writers.accepts_after(Instant::now()).await;
    assert_eq!(again.map(|accepted| accepted.node), Ok(new), "{}", cluster.report());
    Frozen::signal(standby, "-CONT");
    drop(reader);

    cluster.logged(old, "\"pg_recvlogical\" (user postgres").await;
    cluster
        .wait("the scripts hear of it, and the log of the archiver", || async {
            let (told, log) = (read(&told), read(&cluster.nodes[old].log()));
            if told.contains("on_role_change demoted") && log.contains("s for the archiver") {
                Ok(())
            } else {
                Err(told)
            }
        })
        .await;
    assert!(cluster.nodes[old].postmaster().is_some(), "it still waits for its archiver");
    std::fs::remove_file(&hangs).expect("the archive is back");
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());

    // No member takes over while a primary restarts. The archiver continues after the restart.
    std::fs::write(&hangs, "").expect("a file");
    sql::query(cluster.nodes[new].pg(), "SELECT pg_switch_wal()").await.expect("a switch");
    let answer = cluster.send(new, "POST", "/restart", json!({})).await.expect("an answer");
    assert_eq!((answer.status, answer.body.as_str()), (200, "restarted successfully"));
    std::fs::remove_file(&hangs).expect("the archive is back");
    assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    keeps_every_row(&cluster, writers).await;
}
