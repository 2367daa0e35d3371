//! The end of the WAL that the agent reads from the files, compared with what each release of PostgreSQL says.

use super::node::{Node, eventually, soon, stop};
use hathi_dcs::{Lsn, Timeline};
use hathi_model::effects::{StartMode, StopMode};
use hathi_model::observation::{ServerStatus, WalEnd};
use hathi_model::ports::Postgres;
use hathi_process::{children, kill};
use hathi_test_support::postgresql;
use hathi_test_support::process::pause_pid;
use rustix::process::Signal;
use std::path::Path;

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_release {
    ($($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            the_end_is_read_from_the_files(&postgresql::programs($major)).await;
        })*
    };
}

mod full {
    use super::*;

    on_each_release! {
        read_on_13 = 13,
        read_on_14 = 14,
        read_on_15 = 15,
        read_on_16 = 16,
        read_on_17 = 17,
        read_on_18 = 18,
        read_on_19 = 19,
    }
}

const COMMIT: &str = "INSERT INTO t VALUES (1)";
const SWITCH: &str = "SELECT pg_switch_wal()";
/// One record that fills more than two segments of a megabyte.
const LONG_RECORD: &str = "SELECT pg_logical_emit_message(true, 'test', repeat('x', 2700000))";
/// More WAL than `wal_keep_size` keeps.
const MANY_RECORDS: &str = "SELECT count(pg_logical_emit_message(true, 'test', repeat('y', 3000))) \
                            FROM generate_series(1, 8000)";
const HAS_RECYCLED: &str = "DO $$ BEGIN ASSERT (SELECT count(*) > 2 FROM pg_ls_waldir() \
                            WHERE name > pg_walfile_name(pg_current_wal_lsn())); END $$";

async fn the_end_is_read_from_the_files(programs: &Path) {
    let node = Node::new("alpha");
    node.change(|settings| {
        settings.bin_dir = Some(programs.to_owned());
        settings.bootstrap.initdb.push(("wal-segsize".into(), Some("1".into())));
        settings.parameters.insert("autovacuum".into(), "off".into());
    });
    node.pg.bootstrap().await.unwrap();
    node.pg.post_bootstrap().await.unwrap();
    node.sql("CREATE TABLE t (n int)").await;

    let situations: [&[&str]; 5] = [
        &[COMMIT],
        &[COMMIT, SWITCH],
        &[LONG_RECORD],
        &[LONG_RECORD, "CHECKPOINT"],
        &[MANY_RECORDS, "CHECKPOINT", HAS_RECYCLED, COMMIT, SWITCH, COMMIT, SWITCH, COMMIT],
    ];
    for statements in situations {
        let flushed = kill_after(&node, statements).await;
        let end = end_of_stopped(&node).await;
        assert_eq!((end.timeline, end.lsn), (Timeline(1), flushed), "{statements:?}");
        node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    }

    // No server reports the end of its shutdown checkpoint, but a standby replays up to there.
    stop(&node, StopMode::Fast, false, None).await;
    let end = end_of_stopped(&node).await.lsn;
    node.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    eventually(&format!("a replay up to {end}"), async || {
        node.try_sql("SELECT pg_last_wal_replay_lsn()")
            .await
            .is_ok_and(|at| Lsn::parse(&at) == Some(end))
    })
    .await;
}

/// Runs the statements, kills the server, and returns the position up to which it had flushed its WAL.
async fn kill_after(node: &Node, statements: &[&str]) -> Lsn {
    // These two processes would write WAL at moments of their own.
    let writers = "SELECT string_agg(pid::text, ' ') FROM pg_stat_activity \
                   WHERE backend_type IN ('background writer', 'walwriter') \
                   AND wait_event_type = 'Activity' HAVING count(*) = 2";
    let mut pids = String::new();
    eventually("both writers are idle", async || {
        pids = node.try_sql(writers).await.unwrap_or_default();
        !pids.is_empty()
    })
    .await;
    pids.split(' ').for_each(|pid| pause_pid(pid.parse().unwrap()));

    let client = node.client().await;
    for statement in statements {
        client.batch_execute(statement).await.expect(statement);
    }
    let row = client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await.unwrap();
    node.freeze();
    for child in children(node.postmaster_pid()) {
        kill(child, Signal::KILL);
    }
    node.kill_postmaster();
    Lsn::parse(&row.get::<_, String>(0)).unwrap()
}

async fn end_of_stopped(node: &Node) -> WalEnd {
    eventually("the server is down", async || {
        node.server_processes() == 0 && node.observe().await.server == ServerStatus::Down
    })
    .await;
    node.observe().await.storage.wal_end.expect("the end of the WAL")
}
