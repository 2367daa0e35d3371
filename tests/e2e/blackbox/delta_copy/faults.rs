//! Delta copies that meet wrong pages, bad summaries, and interruptions.

use super::{DONE, DeltaCluster, STAGE, major_or};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{osuser, process, sql};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;

async fn pair(major: u32, postgresql: Value) -> DeltaCluster {
    let prepared =
        DeltaCluster::prepare(major_or(major), 2, json!({ "postgresql": postgresql })).await;
    prepared.start().await
}

/// Pages of which no summary tells are found and replaced. A reinitialize does not keep a damaged page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_pages_do_not_survive_on_18() {
    let mut it = pair(18, json!({"delta_copy": "required"})).await;
    let file = it.file_of(1, "kept").await;
    let outdated = std::fs::read(&file).unwrap();
    it.run("DELETE FROM kept WHERE n IN (10, 5000, 9000)\nVACUUM FREEZE kept").await;
    it.leave(1).await;
    std::fs::write(&file, outdated).unwrap();
    it.come_back(1).await;
    assert!(it.cluster.logged(1, "REPAIRED by the audit: 3 outdated pages").await.contains("WARN"));
    it.shows(1, "/patroni", "REPAIRED").await;

    let reinit = async |option: &str| {
        let mut command = tokio::process::Command::new(it.cluster.hathi());
        command.args(["ctl", "-c"]).arg(it.cluster.nodes[0].yaml());
        command.args([
            "reinit",
            "hathi-test",
            "node2",
            "--force",
            "--wait",
            "--timeout=240",
            option,
        ]);
        let output = command.output().await.unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert!(
        reinit("--from-leader").await.0 && it.log(1).matches(DONE).count() == 2,
        "{}",
        it.log(1)
    );
    std::fs::File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .write_all_at(b"rot", 8 * 8192 - 50)
        .unwrap();
    let (is_done, said) = reinit("--from-leader").await;
    assert!(!is_done && said.contains("may be damaged") && said.contains("--full"), "{said}");
    it.cluster.healthy().await;
    assert!(reinit("--full").await.0, "{}", it.log(1));
    it.compare(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_serves_its_old_data_or_proved_ones_on_19() {
    let mut it = pair(19, json!({})).await;
    a_page_that_was_not_compared_is_not_read(&mut it).await;
    obstacles_leave_the_old_data(&mut it).await;
}

/// Each obstacle gets its line, the old data go on serving, and a full copy follows only with a permission.
async fn obstacles_leave_the_old_data(it: &mut DeltaCluster) {
    let rows = it.value(0, "SELECT count(*) FROM kept").await;
    it.leave(1).await;
    let base = it.value(0, "SELECT lpad(upper(to_hex((redo_lsn - '0/0')::int8)), 16, '0') FROM pg_control_checkpoint()").await;
    it.run("DELETE FROM kept WHERE n <= 100\nCHECKPOINT").await;
    let name = format!(
        "SELECT name FROM pg_ls_dir('pg_wal/summaries') name WHERE substr(name, 9, 16) = '{base}'"
    );
    let summary =
        it.cluster.nodes[0].data().join("pg_wal/summaries").join(it.value(0, &name).await);
    let is_refused = async |it: &mut DeltaCluster, postgresql: Value, why: &str| {
        let before = std::fs::read(it.cluster.nodes[1].yaml()).unwrap();
        it.cluster.change_file(1, |file| {
            hathi_test_support::yaml::merge(&mut file["postgresql"], &postgresql)
        });
        it.start_late(1).await;
        it.shows(1, "/patroni", why).await;
        assert_eq!(it.value(1, "SELECT count(*) FROM kept").await, rows);
        it.cluster.stop_agent(1).await;
        std::fs::write(it.cluster.nodes[1].yaml(), before).unwrap();
    };
    is_refused(
        it,
        json!({"recovery_conf": {"recovery_min_apply_delay": "1h"}}),
        "would end the delay",
    )
    .await;
    // The source refuses the backup, after the standby was stopped for it.
    is_refused(it, json!({"basebackup": {"compress": "server-gzip:99"}}), "pg_basebackup failed")
        .await;
    std::fs::write(&summary, "").unwrap();
    is_refused(it, json!({}), "its WAL summaries cannot be read").await;
    std::fs::remove_file(&summary).unwrap();
    is_refused(it, json!({}), "it has no WAL summary from").await;

    // A sparse file makes the leader's databases larger than any disk here.
    let huge = it.cluster.nodes[0].data().join("base/1/huge");
    std::fs::File::create(&huge).unwrap().set_len(8 << 40).unwrap();
    is_refused(it, json!({"reinitialize_without_wal": true}), "for a full copy the disk of").await;
    std::fs::remove_file(huge).unwrap();

    it.cluster.change_file(1, |file| file["postgresql"]["reinitialize_without_wal"] = true.into());
    it.start_late(1).await;
    it.shows(1, "/patroni", "full copy, no delta copy from node1: it has no WAL summary from")
        .await;
    it.compare(1).await;
}

/// A source that disappears costs no data, the copy reads the member's slot, and an agent that is killed while it
/// applies the copy continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interruptions_cost_no_data() {
    let mut it = pair(17, json!({})).await;
    let data = it.cluster.nodes[1].data();
    it.leave(1).await;
    it.run("DELETE FROM kept WHERE n % 2 = 0").await;
    it.cluster.change_file(1, |file| {
        file["postgresql"]["basebackup"] = json!({"max-rate": "32k"});
        file["tags"] = json!({"nofailover": true});
    });
    it.start_late(1).await;
    let reads_slot = "SELECT 1 FROM pg_replication_slots JOIN pg_stat_replication ON pid = active_pid \
                      WHERE slot_name = 'node2' AND application_name = 'pg_basebackup'";
    it.value(0, reads_slot).await;
    it.shows(0, "/cluster", r#""step": "fetch""#).await;
    it.cluster.kill_node(0);
    it.cluster.logged(1, "the source does not answer, so the data here stay").await;
    assert_eq!(it.value(1, "SELECT count(*) FROM kept").await, "20000");
    assert!(!data.join(STAGE).exists() && !data.join("pg_wal").join(STAGE).exists());
    it.cluster.stop_agent(1).await;
    it.cluster.change_file(1, |file| file["postgresql"]["basebackup"] = json!({}));
    it.cluster.start_agent(0);
    it.cluster.wait("the leader is back", || it.cluster.leader()).await;

    let is_half_applied = |data: &std::path::Path| !data.join("global/pg_control").exists();
    // On a busy machine the kill may come too late.
    for _ in 0..10 {
        it.start_late(1).await;
        it.kill_when(1, is_half_applied);
        let was_in_time = is_half_applied(&data);
        it.cluster.start_agent(1);
        it.compare(1).await;
        if was_in_time {
            let log = it.log(1);
            return assert!(
                log.contains("continuing after an interruption") && !log.contains("full copy"),
                "{log}"
            );
        }
        it.leave(1).await;
    }
    panic!("the agent was never killed in time");
}

/// A page that the leader changes between the fetch and the audit hides an outdated one. The member serves no reader
/// before it has the WAL of that change.
async fn a_page_that_was_not_compared_is_not_read(it: &mut DeltaCluster) {
    let file = it.file_of(1, "kept").await;
    let outdated = std::fs::read(&file).unwrap();
    it.run("DELETE FROM kept WHERE n = 700\nVACUUM FREEZE kept").await;
    it.leave(1).await;
    std::fs::write(&file, outdated).unwrap();
    let change =
        "sql 'DELETE FROM kept WHERE n = 701'; sql CHECKPOINT; sql 'ALTER ROLE replicator NOLOGIN'";
    it.around_fetch(1, "", change);
    it.start_late(1).await;
    it.cluster.logged(1, DONE).await;
    // The server asks for more WAL when it has replayed the copy.
    it.cluster.logged(1, "could not connect to the primary server").await;
    let rows = sql::value(it.cluster.nodes[1].pg(), "SELECT count(*) FROM kept").await;
    assert!(rows.is_err(), "{rows:?}\n{}", it.log(1));
    it.run("ALTER ROLE replicator LOGIN").await;
    it.around_fetch(1, "", "");
    it.compare(1).await;
}

/// Where a full copy is permitted, the delta copy is chosen, also for a lost slot and under load.
/// Only an error of its own kind leads to a full
/// copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_copy_is_the_last_choice_on_18() {
    let mut it = pair(
        18,
        json!({"reinitialize_without_wal": true, "parameters": {"max_slot_wal_keep_size": "8MB"}}),
    )
    .await;
    // It counts for the size of the databases, and no copy carries it.
    it.run("CREATE UNLOGGED TABLE large WITH (fillfactor = 10) AS SELECT repeat('l', 800) FROM generate_series(1, 40000)").await;
    it.leave(1).await;
    let is_lost = "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal() FROM generate_series(1, 9); CHECKPOINT; \
                   SELECT 1 FROM pg_ls_waldir() WHERE length(name) = 24 HAVING min(name) > ";
    let current = it.value(0, "SELECT pg_walfile_name(pg_current_wal_lsn() + 1)").await;
    let has_lost = || async {
        let rows = sql::query(it.cluster.nodes[0].pg(), &format!("{is_lost} '{current}'")).await?;
        if rows.last().is_some_and(|row| row.len() == 1) {
            Ok(())
        } else {
            Err("the WAL is kept".to_owned())
        }
    };
    it.cluster.wait("the slot is lost", has_lost).await;
    it.around_fetch(1, "echo 'pg_basebackup: error: checksum error occurred' >&2; exit 1", "");
    it.cluster.start_agent(1);
    it.shows(1, "/patroni", "a full copy may fail in the same way").await;
    assert_eq!(it.value(1, "SELECT count(*) FROM kept").await, "20000");

    it.cluster.stop_agent(1).await;
    it.around_fetch(1, "", "");
    it.cluster.start_agent(1);
    let load = || async {
        it.run("UPDATE kept SET filler = random() WHERE n % 500 = 0").await;
        if it.log(1).contains(DONE) { Ok(()) } else { Err("not yet".to_owned()) }
    };
    it.cluster.wait("the delta copy", load).await;
    it.compare(1).await;

    it.leave(1).await;
    let manifest = it.cluster.nodes[1].data().join(STAGE).join("manifest");
    let manifest = manifest.display();
    it.around_fetch(1, &format!("[ ! -e {manifest} ] || echo '{{}}' >{manifest}"), "");
    it.start_late(1).await;
    it.cluster.logged(1, "full copy, no delta copy from node1: pg_basebackup failed").await;
    it.compare(1).await;
}

/// The step stops the summarizer, so the signal stays pending.
async fn a_promotion_wakes_the_summarizer(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    let find = "SELECT summarizer_pid FROM pg_get_wal_summarizer_state()";
    let pid = cluster.wait("a summarizer", || sql::value(cluster.nodes[new].pg(), find)).await;
    let pid = pid.parse().expect("a number");
    process::pause_pid(pid);
    let woken = async {
        process::until_pending(pid, Signal::USR1).await;
        process::signal_pid(pid, Signal::CONT);
    };
    let order = json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
    tokio::join!(cluster.switch_over(old, order), woken);
    Expected::NEW_LEADER
}

/// A standby that needs no copy any more does not keep its files.
async fn an_abandoned_fetch_is_removed_beside_a_running_standby(
    test: &mut NetworkTest,
) -> Expected {
    let standby = test.replica();
    let cluster = &mut test.cluster;
    let stage = cluster.nodes[standby].data().join(STAGE);
    cluster.kill_agent(standby);
    let mut mkdir = std::process::Command::new("mkdir");
    let status = osuser::as_server(mkdir.arg("-p").arg(stage.join("backup/base"))).status();
    assert!(status.unwrap().success());
    cluster.start_agent(standby);
    cluster.logged(standby, "joining a running PostgreSQL").await;
    let is_removed = || async { (!stage.exists()).then_some(()).ok_or("it exists".to_owned()) };
    cluster.wait("the removal of the stage", is_removed).await;
    Expected::CALM
}

steps! {
    full: a_promotion_wakes_the_summarizer, an_abandoned_fetch_is_removed_beside_a_running_standby;
}
