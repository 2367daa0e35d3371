//! Differences between the releases of PostgreSQL, tested with each of them.

use super::node::{Node, eventually, soon, stop};
use hathi_model::effects::{CloneMethod, StartMode, StopMode, StopProgress};
use hathi_model::observation::ControlState;
use hathi_model::ports::Postgres;
use hathi_pgclient::session::Session;
use hathi_postgres::control_file;
use hathi_test_support::postgresql;
use std::path::Path;

fn add(file: &Path, lines: &str) {
    let text = std::fs::read_to_string(file).unwrap();
    std::fs::write(file, text + lines).unwrap();
}

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_release {
    ($($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            one_release($major, &postgresql::programs($major)).await;
        })*
    };
}

mod full {
    use super::*;

    on_each_release! {
        postgresql_13 = 13,
        postgresql_14 = 14,
        postgresql_15 = 15,
        postgresql_16 = 16,
        postgresql_17 = 17,
        postgresql_18 = 18,
        postgresql_19 = 19,
    }
}

/// Each release accepts its own parameters, its control file is read without `pg_controldata`, and it has the features
/// that the agent expects of its version.
async fn one_release(major: u32, programs: &Path) {
    let alpha = Node::new("alpha");
    alpha.change(|settings| {
        settings.bin_dir = Some(programs.to_owned());
        for (name, value) in [
            ("wrok_mem", "9MB"),
            ("stats_temp_directory", "/tmp"),
            ("a b", "c"),
            ("work_mem", "9MB"),
            ("autovacuum", "onn"),
            ("wal_sync_method", "fsnyc"),
            ("maintenance_work_mem", "1kB"),
            ("checkpoint_timeout", "99999999999"),
            ("superuser_reserved_connections", "29"),
            ("reserved_connections", "5"),
            ("autovacuum_max_workers", "262143"),
            ("my.own", "kept"),
            ("shared_preload_libraries", "pg_stat_statements, no_such_library"),
            ("archive_command", "true\n"),
            ("wal_sender_shutdown_timeout", "500ms"),
            ("log_checkpoints", "on"),
            ("wal_level", "logical"),
        ] {
            settings.parameters.insert(name.into(), value.into());
        }
    });
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    for (name, value) in [
        ("work_mem", "9MB"),
        ("autovacuum", "on"),
        ("my.own", "kept"),
        ("checkpoint_timeout", "1d"),
        ("maintenance_work_mem", if major < 17 { "1MB" } else { "64kB" }),
        ("max_locks_per_transaction", if major < 19 { "64" } else { "128" }),
        ("shared_preload_libraries", "pg_stat_statements"),
    ] {
        assert_eq!(alpha.sql(&format!("SHOW {name}")).await, value, "{name} on {major}");
    }
    let sender_limit =
        "SELECT coalesce(current_setting('wal_sender_shutdown_timeout', true), 'unknown')";
    let expected = if major < 19 { "unknown" } else { "-1" };
    assert_eq!(alpha.sql(sender_limit).await, expected, "on {major}");
    version_matrix(&alpha, major, programs).await;
    limits_of_clients_spare_the_agent(&alpha, major).await;

    // The settings that a copy contains are those of the server that it was made from.
    let beta = Node::new("beta");
    beta.change(|settings| {
        settings.bin_dir = Some(programs.to_owned());
        settings.parameters.insert("max_connections".into(), "25".into());
    });
    alpha.slot("beta").await;
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    add(&beta.data().join("postgresql.base.conf"), "newer_one = 1\nwork_mem = '5MB'\n");
    let auto_conf = beta.data().join("postgresql.auto.conf");
    add(&auto_conf, "newer_two = 'x'\nmaintenance_work_mem = '6MB'\n");
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    assert_eq!(beta.sql("SHOW max_connections").await, "30", "on {major}");
    assert_eq!(beta.sql("SHOW work_mem").await, "5MB");
    assert_eq!(beta.sql("SHOW maintenance_work_mem").await, "6MB");
    let base = std::fs::read_to_string(beta.data().join("postgresql.base.conf")).unwrap();
    assert!(base.contains("newer_one"), "the user's own file stays as it is");
    let left = std::fs::read_to_string(&auto_conf).unwrap();
    assert!(left.contains("# refused by this PostgreSQL: newer_two = 'x'"), "{left}");

    let steps = stop(&alpha, StopMode::Fast, true, None).await;
    assert!(steps.iter().any(|step| matches!(step, StopProgress::ShutDown { .. })), "{steps:?}");
    let log = std::fs::read_to_string(alpha.dir.path().join("server.log")).unwrap();
    assert_eq!(log.contains("flush-unlogged"), major >= 19, "{log}");
    let file = alpha.data().join("global/pg_control");
    let mut bytes = std::fs::read(&file).unwrap();
    let tool = std::process::Command::new(programs.join("pg_controldata"))
        .arg(alpha.data())
        .env("LC_ALL", "C")
        .output()
        .unwrap();
    let tool = control_file::parse_tool_output(&String::from_utf8_lossy(&tool.stdout));
    let mut own = control_file::parse(&bytes);
    // The tool prints this time in the words of the locale, so the agent does not read it there.
    let written_at = own.as_mut().unwrap().checkpoint_time.take().unwrap();
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
    assert!((now - 3600..=now).contains(&written_at), "{written_at} on {major}");
    assert_eq!(own, tool, "the file of {major} and its pg_controldata");
    // The release after the last known one has a version number of its own.
    bytes[8..12].copy_from_slice(&4200_u32.to_ne_bytes());
    std::fs::write(&file, &bytes).unwrap();
    let unknown = alpha.pg.control(soon()).await.unwrap();
    assert_eq!(unknown.state, ControlState::ShutDown);
    assert_eq!(Some(unknown.system_id), tool.ok().map(|control| control.system_id));

    beta.pg.promote(&[], soon()).await.unwrap();
    eventually("it takes writes", async || beta.try_sql("CREATE TABLE t()").await.is_ok()).await;
}

async fn limits_of_clients_spare_the_agent(alpha: &Node, major: u32) {
    let limits =
        "FROM pg_settings WHERE name ~ '^(idle_.*session|transaction|lock|statement)_timeout$'";
    let names = alpha.sql(&format!("SELECT string_agg(name, ' ') {limits}")).await;
    for name in names.split(' ') {
        alpha.sql(&format!("ALTER DATABASE postgres SET {name} = '7min'")).await;
    }
    let in_force =
        format!("SELECT coalesce(string_agg(name, ' '), '') {limits} AND setting <> '0'");
    assert_eq!(alpha.sql(&in_force).await, names, "a client on {major}");
    let target = alpha.pg.settings().local_target(0);
    let session = Session::open(&target, soon()).await.unwrap();
    let row = session.row(&in_force, soon()).await.unwrap();
    assert_eq!(row.get(0), Some(""), "the agent on {major}");
    alpha.sql("ALTER DATABASE postgres RESET ALL").await;
}

/// Checks what the agent expects of each version against the server and its programs.
async fn version_matrix(alpha: &Node, major: u32, programs: &Path) {
    let restore = if major < 14 { "postmaster" } else { "sighup" };
    let trigger = if major < 16 { "sighup" } else { "" };
    for (name, column, expected) in [
        ("wal_keep_size", "context", "sighup"),
        ("primary_conninfo", "context", "sighup"),
        ("primary_slot_name", "context", "sighup"),
        ("restore_command", "context", restore),
        ("promote_trigger_file", "context", trigger),
        ("wal_compression", "vartype", if major < 15 { "bool" } else { "enum" }),
    ] {
        let query = format!("SELECT {column} FROM pg_settings WHERE name = '{name}'");
        assert_eq!(alpha.sql(&query).await, expected, "{name} on {major}");
    }
    if major >= 17 {
        // PostgreSQL itself takes care of such a slot.
        let slot = "pg_create_logical_replication_slot('cdc', 'pgoutput', false, false, true)";
        alpha.sql(&format!("SELECT slot_name FROM {slot}")).await;
        let slots = alpha.observe().await.slots;
        assert!(slots.is_empty(), "{slots:?}");
        alpha.sql("SELECT pg_drop_replication_slot('cdc')").await;
    }
    for (program, option) in
        [("pg_rewind", "--config-file"), ("pg_basebackup", "--compress=[{client|server}-]METHOD")]
    {
        let help = std::process::Command::new(programs.join(program)).arg("--help").output();
        let help = String::from_utf8_lossy(&help.unwrap().stdout).into_owned();
        assert_eq!(help.contains(option), major >= 15, "{option} on {major}: {help}");
    }
}
