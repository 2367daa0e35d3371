//! Settings of single roles, and changed passwords.

use super::node::{Node, eventually, login, soon, stop};
use hathi_config::{RoleSettings, ServerRole};
use hathi_model::effects::{StartMode, StopMode};
use hathi_model::ports::Postgres;
use hathi_postgres::PostgresSettings;

/// Each server has the settings of its role. A promotion puts those of the primary in force by a reload, and shows what
/// needs a restart. A former primary has those of a replica when it starts.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_has_the_settings_of_its_role() {
    let (alpha, beta) = Node::pair().await;
    let in_role = |settings: &mut PostgresSettings| {
        let parameters = |values: &[(&str, &str)]| RoleSettings {
            parameters: values.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            ..RoleSettings::default()
        };
        let mut primary = parameters(&[("work_mem", "9MB"), ("shared_buffers", "8MB")]);
        primary.pg_hba = settings.pg_hba.clone();
        primary.pg_hba.push("host all nobody 127.0.0.1/32 reject".into());
        let replica = parameters(&[("work_mem", "3MB")]);
        settings.by_role = [(ServerRole::Primary, primary), (ServerRole::Replica, replica)].into();
    };
    for (node, work_mem) in [(&alpha, "9MB"), (&beta, "3MB")] {
        node.change(in_role);
        node.pg.config_files.apply_configuration().await.unwrap();
        eventually("its role's value", async || node.sql("SHOW work_mem").await == work_mem).await;
    }
    assert!(beta.observe().await.pending_restart.is_empty());

    stop(&alpha, StopMode::Fast, true, None).await;
    let server = beta.postmaster_pid();
    beta.pg.promote(&[], soon()).await.unwrap();
    eventually("the primary's value", async || beta.sql("SHOW work_mem").await == "9MB").await;
    eventually("the primary's lines", async || {
        beta.sql("SELECT count(*) FROM pg_hba_file_rules").await == "4"
    })
    .await;
    let mut pending = Default::default();
    eventually("what needs a restart", async || {
        pending = beta.observe().await.pending_restart;
        !pending.is_empty()
    })
    .await;
    let change = &pending["shared_buffers"];
    assert_eq!((&*change.old_value, &*change.new_value), ("4MB", "8MB"), "{pending:?}");
    assert_eq!(beta.postmaster_pid(), server, "no restart by itself");
    let file = beta.data().join("postgresql.conf");
    eventually("no settings of the standby are left", async || {
        !std::fs::read_to_string(&file).unwrap().contains("primary_conninfo")
    })
    .await;

    beta.slot("alpha").await;
    alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
    assert_eq!(alpha.sql("SHOW work_mem").await, "3MB");
    assert_eq!(alpha.sql("SHOW shared_buffers").await, "4MB");
    alpha.streams().await;
}

/// A member that knows only newer passwords than its primary has tells so, and a reset lets it in again.
#[tokio::test(flavor = "multi_thread")]
async fn older_data_get_the_passwords_of_the_files() {
    let (alpha, beta) = Node::pair().await;
    stop(&beta, StopMode::Fast, false, None).await;
    alpha.sql("ALTER ROLE replicator PASSWORD 'dummy-forgotten'").await;
    let awaited = || beta.pg.server.active_settings.awaited_passwords().borrow().len();
    beta.pg.source_history(&alpha.upstream(), soon()).await.unwrap_err();
    assert_eq!(awaited(), 3);
    alpha.pg.passwords.reset_passwords(soon()).await.unwrap();
    beta.pg.source_history(&alpha.upstream(), soon()).await.unwrap();
    assert_eq!(awaited(), 0);
}

/// A standby that has the new passwords first goes on with the old ones, also after a restart. When the primary has
/// changed them, each server uses the new ones, and the stream is not interrupted. No login was refused.
#[tokio::test(flavor = "multi_thread")]
async fn passwords_change_without_a_refused_login() {
    let (alpha, beta) = Node::pair().await;
    let change = |settings: &mut PostgresSettings| {
        settings.superuser = login("postgres", "dummy-new-super");
        settings.replication = login("replicator", "dummy-new-repl");
        settings.rewind = Some(login("rewinder", "dummy-new-rewind"));
    };
    // Over the socket no password is needed.
    let sql = |node: &Node, sql: &str| {
        let (place, port) = (node.dir.path().display().to_string(), node.pg.settings().port);
        let port = port.to_string();
        let arguments = ["-h", &place, "-p", &port, "-U", "postgres", "-Atc", sql];
        node.tool("psql", &arguments).trim().to_owned()
    };
    let awaited = |node: &Node| node.pg.server.active_settings.awaited_passwords().borrow().len();
    let passfile = || std::fs::read_to_string(beta.dir.path().join("pgpass")).unwrap();

    beta.change(change);
    assert_eq!((awaited(&alpha), awaited(&beta)), (0, 3));
    beta.pg.passwords.check_passwords(soon()).await;
    assert_eq!(awaited(&beta), 3, "the old ones are in force");
    stop(&beta, StopMode::Fast, false, None).await;
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    assert!(passfile().contains("dummy-repl"));

    let receiver = || sql(&beta, "SELECT pid FROM pg_stat_wal_receiver");
    let before = receiver();
    alpha.change(change);
    let users = alpha.pg.server.active_settings.awaited_passwords().borrow().clone();
    alpha.pg.passwords.change_passwords(&users, soon()).await.unwrap();
    assert_eq!(awaited(&alpha), 0);
    eventually("the standby has replayed the change", async || {
        beta.pg.passwords.check_passwords(soon()).await;
        awaited(&beta) == 0
    })
    .await;
    assert!(passfile().contains("dummy-new-repl"));
    assert_eq!(receiver(), before, "the stream goes on");
    assert!(alpha.try_sql("SELECT 1").await.is_err(), "the old password");

    for node in [&alpha, &beta] {
        let log = std::fs::read_to_string(node.dir.path().join("server.log")).unwrap();
        let refused = log.matches("password authentication failed").count();
        // The test's own login with the old password.
        assert_eq!(refused, usize::from(node.name == "alpha"), "{log}");
        assert!(!log.contains("dummy-new"), "a password in the log");
    }
    stop(&beta, StopMode::Fast, false, None).await;
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    eventually("it streams again", async || !receiver().is_empty()).await;
}

/// The next agent has written no recovery settings, and may not have seen the server yet. (INV-19)
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_an_earlier_agent_stays_one_when_it_gets_slots() {
    let (_alpha, beta) = Node::pair().await;
    for has_observed in [true, false] {
        let (next, before) = (beta.another_agent(), beta.postmaster_pid());
        if has_observed {
            next.observe().await;
        }
        next.pg.write_logical_slots(&Default::default()).await.unwrap();
        assert_ne!(beta.postmaster_pid(), before, "{has_observed}");
        assert!(beta.data().join("standby.signal").exists(), "{has_observed}");
        next.streams().await;
    }
}

/// A transaction runs at the position from which the slot reads, so decoding can begin there only with the snapshot that
/// the primary has saved.
#[tokio::test(flavor = "multi_thread")]
async fn a_copied_slot_skips_no_commit() {
    let (alpha, beta) = Node::pair().await;
    let logical = |settings: &mut PostgresSettings| {
        settings.parameters.insert("wal_level".into(), "logical".into());
    };
    for (node, mode) in
        [(&alpha, StartMode::AsPrimary), (&beta, StartMode::AsStandby(Some(alpha.upstream())))]
    {
        node.change(logical);
        stop(node, StopMode::Fast, false, None).await;
        node.pg.start(mode, soon()).await.unwrap();
    }
    alpha.sql("CREATE TABLE t (n int)").await;
    alpha.sql("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')").await;
    let consume = "SELECT count(*) FROM pg_logical_slot_get_changes('cdc', NULL, NULL)";
    let restart_lsn = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let first = alpha.sql(restart_lsn).await;
    // Each checkpoint notes the transactions that run. The slot moves when one of them has ended.
    let session = alpha.client().await;
    for _ in 0..2 {
        session.batch_execute("COMMIT; BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
        alpha.sql("CHECKPOINT").await;
        alpha.sql(consume).await;
    }
    assert_ne!(alpha.sql(restart_lsn).await, first);
    session.batch_execute("COMMIT").await.unwrap();
    alpha.sql("INSERT INTO t VALUES (4711)").await;
    eventually("the row", async || beta.sql("SELECT count(*) FROM t WHERE n = 4711").await == "1")
        .await;

    let files = beta.pg.read_logical_slots(&alpha.upstream(), &["cdc".to_owned()]).await.unwrap();
    beta.pg.write_logical_slots(&files).await.unwrap();
    beta.sql("SELECT pg_promote()").await;
    assert_eq!(beta.sql(&format!("{consume} WHERE data LIKE '%4711'")).await, "1");
}
