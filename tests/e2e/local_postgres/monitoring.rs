//! The monitoring query against the same facts from SQL.

use super::node::{Node, eventually, soon};
use hathi_dcs::{Lsn, State, Timeline};
use hathi_model::observation::{ServerStatus, StandbyStatus, SynchronousCommit};
use hathi_model::ports::Postgres;
use serde_json::Value;

async fn position(node: &Node, function: &str) -> Lsn {
    Lsn::parse(&node.sql(&format!("SELECT {function}()")).await).unwrap()
}

async fn time(node: &Node, function: &str) -> String {
    let format = "YYYY-MM-DD HH24:MI:SS.US";
    node.sql(&format!("SELECT to_char({function}(), '{format}') || '+00:00'")).await
}

async fn standby(node: &Node) -> StandbyStatus {
    match node.observe().await.server {
        ServerStatus::Standby(standby) => standby,
        other => panic!("a standby, not {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observation_is_what_sql_says() {
    let (alpha, beta) = Node::pair().await;
    alpha.sql("CREATE TABLE t AS SELECT 1 AS x").await;
    eventually("the row arrives", async || beta.try_sql("SELECT x FROM t").await == Ok("1".into()))
        .await;

    // PostgreSQL writes WAL now and then, so a position lies between two others.
    let before = position(&alpha, "pg_current_wal_flush_lsn").await;
    let seen = alpha.observe().await;
    let after = position(&alpha, "pg_current_wal_flush_lsn").await;
    let ServerStatus::Primary { timeline, lsn } = seen.server else { panic!("{seen:?}") };
    assert_eq!(timeline, Timeline(1));
    assert!((before..=after).contains(&lsn), "{before} {lsn} {after}");
    let details = seen.details.unwrap();
    assert_eq!(details.postmaster_start_time, time(&alpha, "pg_postmaster_start_time").await);
    let columns =
        ["usename", "application_name", "client_addr", "state", "sync_state", "sync_priority"];
    let pairs = columns.map(|column| format!("'{column}', {column}")).join(", ");
    let row = format!("SELECT json_build_object({pairs}) FROM pg_stat_replication");
    let row: Value = serde_json::from_str(&alpha.sql(&row).await).unwrap();
    assert_eq!(details.replication, [row]);
    let [slot] = &seen.slots[..] else { panic!("{:?}", seen.slots) };
    assert!(slot.name == "beta" && slot.active && slot.logical.is_none(), "{slot:?}");
    assert!(slot.restart_lsn.is_some_and(|lsn| lsn <= after), "{slot:?}");
    let [sender] = &seen.replication.senders[..] else { panic!("{:?}", seen.replication) };
    assert!(sender.name.as_str() == "beta" && sender.streaming, "{sender:?}");
    assert_eq!((sender.slot.as_deref(), sender.sync_state.as_str()), (Some("beta"), "async"));
    assert!(sender.flushed <= after && sender.flushed > Lsn(0), "{sender:?}");
    assert_eq!(seen.replication.commit, SynchronousCommit::Flushed);

    let functions = ["pg_last_wal_receive_lsn", "pg_last_wal_replay_lsn"];
    let before = (position(&beta, functions[0]).await, position(&beta, functions[1]).await);
    let seen = standby(&beta).await;
    let after = (position(&beta, functions[0]).await, position(&beta, functions[1]).await);
    let (received, replayed) = (seen.received.unwrap(), seen.replayed.unwrap());
    // What was written may not be flushed yet.
    assert!(received >= before.0, "{received} {before:?}");
    assert!((before.1..=after.1).contains(&replayed), "{before:?} {replayed} {after:?}");
    assert_eq!(seen.lsn(), received.max(replayed));
    assert_eq!(seen.timeline, Timeline(1));
    assert!(seen.streaming && !seen.from_archive && !seen.replay_paused, "{seen:?}");
    eventually("the last transaction is the same", async || {
        let seen = beta.observe().await.details.unwrap().replayed_timestamp;
        seen == Some(time(&beta, "pg_last_xact_replay_timestamp").await)
    })
    .await;
    beta.sql("SELECT pg_wal_replay_pause()").await;
    eventually("it is paused", async || standby(&beta).await.replay_paused).await;
    beta.sql("SELECT pg_wal_replay_resume()").await;

    // Without an upstream it reads the archive, if it has one.
    beta.pg.follow_by_reload(None, soon()).await.unwrap();
    eventually("the stream ends", async || !standby(&beta).await.streaming).await;
    assert!(!standby(&beta).await.from_archive);
    beta.change(|settings| {
        settings.recovery_conf.insert("restore_command".into(), "false".into());
    });
    beta.pg.follow_by_reload(None, soon()).await.unwrap();
    eventually("it reads the archive", async || standby(&beta).await.from_archive).await;
    let seen = standby(&beta).await;
    assert!(seen.received.is_some_and(|lsn| lsn >= received), "{seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_of_the_oldest_transaction_id_is_found() {
    let node = Node::primary("alpha").await;
    let holder = node.client().await;
    let pid: i32 = holder.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    holder.batch_execute("BEGIN; SELECT txid_current()").await.unwrap();
    node.sql("DO $$ BEGIN FOR i IN 1..2000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$")
        .await;
    // An observation opens the session.
    node.observe().await;

    let monitor = &node.pg.monitor;
    let [xid, multixact] = monitor.counter_ages().await.unwrap();
    assert!((2_000..4_000).contains(&xid.age) && multixact.age < 100, "{xid:?} {multixact:?}");
    assert_eq!((xid.freeze_max_age, multixact.freeze_max_age), (200_000_000, 400_000_000));
    let oldest = monitor.oldest_id(xid.counter).await.unwrap();
    assert_eq!(oldest.holder, Some(format!("the session with the process ID {pid}")));
    assert_eq!(monitor.oldest_id(multixact.counter).await.unwrap().holder, None);
    holder.batch_execute("ROLLBACK").await.unwrap();
    assert_eq!(monitor.oldest_id(xid.counter).await.unwrap().holder, None);
}

/// The lock blocks every new login on the standby, so that an agent without a session gets no row.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_answers_only_over_replication_is_running() {
    let (alpha, beta) = Node::pair().await;
    let (holder, watcher) = (alpha.client().await, beta.client().await);
    // The switch flushes the record of the lock.
    let lock = "BEGIN; LOCK TABLE pg_database IN ACCESS EXCLUSIVE MODE; SELECT pg_switch_wal()";
    holder.batch_execute(lock).await.unwrap();
    let held = "SELECT pid FROM pg_locks \
                WHERE relation = 'pg_database'::regclass AND mode = 'AccessExclusiveLock'";
    let is_held = async || !watcher.query(held, &[]).await.unwrap().is_empty();
    eventually("the lock is on the standby", is_held).await;

    let beta = beta.another_agent();
    beta.streams().await;
    for believed in [State::Starting, State::StartFailed, State::Crashed] {
        beta.pg.set_state(believed);
        let seen = beta.observe().await;
        assert!(seen.details.is_none(), "the query has answered: {seen:?}");
        assert_eq!(seen.state, State::Running, "after {believed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_session_is_kept_and_a_stuck_one_is_replaced() {
    let node = Node::primary("alpha").await;
    let sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'hathi' \
                    AND query LIKE 'EXECUTE%' ORDER BY backend_start DESC LIMIT 1";
    for (limits_ms, is_kept) in [(&[0, 200, 0, 200][..], true), (&[5_000], false)] {
        node.observe().await;
        let before = node.sql(sessions).await;
        node.freeze_backends();
        for limit_ms in limits_ms {
            let seen = node.pg.observe(hathi_dcs::Deadline::in_ms(*limit_ms)).await.server;
            let is_late =
                matches!(&seen, ServerStatus::Unresponsive(why) if !why.contains(" 0 ms"));
            assert!(is_late, "{seen:?}");
        }
        node.thaw();
        assert!(matches!(node.observe().await.server, ServerStatus::Primary { .. }));
        assert_eq!(node.sql(sessions).await == before, is_kept, "{limits_ms:?}");
    }
}
