//! Backups that become clusters, and copies into directories that are not empty.

use super::node::{Node, bin_dir, eventually, login, soon, stop};
use hathi_dcs::{Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StopMode};
use hathi_model::observation::{DataDirContent, ServerStatus};
use hathi_model::ports::Postgres;
use hathi_postgres::settings::{BootstrapMethod, CustomBootstrap};
use std::path::PathBuf;

/// A stopped server of another cluster. Its backup has row 1, and its archive rows 2 and 3. Two limits were
/// raised between these two rows.
async fn far_server() -> (Node, PathBuf, PathBuf) {
    let far = Node::primary("far").await;
    let (backup, archive) = (far.dir.path().join("backup"), far.dir.path().join("archive"));
    std::fs::create_dir(&archive).unwrap();
    let restart = async |change: &[(&str, String)]| {
        stop(&far, StopMode::Fast, false, None).await;
        far.change(|settings| {
            for (name, value) in change {
                settings.parameters.insert((*name).into(), value.clone());
            }
        });
        far.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    };
    let command = format!("cp %p {}/%f", archive.display());
    restart(&[("archive_mode", "on".into()), ("archive_command", command)]).await;
    far.sql("CREATE TABLE t AS SELECT 1 AS x").await;
    let source = format!(
        "host=127.0.0.1 port={} user=replicator password=dummy-repl",
        far.pg.settings().port
    );
    let target = backup.display().to_string();
    far.tool("pg_basebackup", &["-D", &target, "-X", "none", "-c", "fast", "-d", &source]);
    assert!(backup.join("backup_label").exists());
    far.sql("INSERT INTO t VALUES (2)").await;
    let raised = ["max_worker_processes", "max_prepared_transactions"];
    restart(&raised.map(|name| (name, "23".into()))).await;
    far.sql("INSERT INTO t VALUES (3)").await;
    far.sql("SELECT pg_create_restore_point('here')").await;
    far.sql("SELECT pg_switch_wal()").await;
    stop(&far, StopMode::Fast, false, None).await;
    (far, backup, archive)
}

/// Configures the node to restore `backup`. Each run of the command writes a line to `runs`.
fn restores(node: &Node, backup: &std::path::Path, recovery: &[(&str, String)]) {
    let data = node.data();
    let body = format!(
        "echo \"$@\" >> {}/runs; mkdir -p {1}; chmod 700 {1}; cp -a {2}/. {1}",
        node.dir.path().display(),
        data.display(),
        backup.display()
    );
    let command = node.script("restore.sh", &body).display().to_string();
    let recovery = recovery.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
    let method = CustomBootstrap {
        name: "restore".into(),
        command,
        arguments: vec![("level".into(), "9".into())],
        recovery_conf: Some(recovery.collect()),
        ..CustomBootstrap::default()
    };
    node.change(|settings| settings.bootstrap.method = BootstrapMethod::Custom(method));
}

/// A backup with another superuser and other passwords is recovered beyond the raised limits. No client can log in
/// before the configured pg_hba.conf is in force.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_becomes_another_cluster() {
    let (_far, backup, archive) = far_server().await;
    let node = Node::new("alpha");
    let (dir, port) = (node.dir.path().display().to_string(), node.pg.settings().port);
    // The server asks for a segment, so it is certainly in recovery. At other times this is not certain.
    let try_login = |host: &str| {
        let psql = bin_dir().join("psql");
        format!(
            "{} -XAtqc 'select 1' 'host={host} port={port} user=postgres dbname=postgres password=dummy-super' \
             >> {dir}/knocked 2>&1",
            psql.display()
        )
    };
    let body =
        format!("{}; {}; cp {}/$1 $2", try_login("127.0.0.1"), try_login(&dir), archive.display());
    let fetch = node.script("fetch.sh", &body).display().to_string();
    restores(
        &node,
        &backup,
        &[
            ("restore_command", format!("{fetch} %f %p")),
            ("recovery_target_timeline", "latest".into()),
            ("recovery_target_action", "promote".into()),
        ],
    );
    node.change(|settings| {
        settings.superuser = login("boss", "other-super");
        settings.replication = login("replicator", "other-repl");
        settings.pg_hba = vec![
            "host replication replicator 127.0.0.1/32 scram-sha-256".into(),
            "host all all 127.0.0.1/32 scram-sha-256".into(),
        ];
    });
    node.pg.bootstrap().await.unwrap();
    node.pg.post_bootstrap().await.unwrap();
    let seen = node.observe().await;
    assert_eq!((seen.state, seen.role), (State::Running, Role::Primary));
    assert!(matches!(seen.server, ServerStatus::Primary { .. }), "{seen:?}");
    assert!(seen.pending_restart.is_empty(), "{seen:?}");
    let ask = async |user: &str, password: &str| {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(port).user(user).password(password).dbname("postgres");
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.ok()?;
        hathi_tasks::spawn(connection);
        let sql = "SELECT (SELECT string_agg(x::text, ',' ORDER BY x) FROM t) || ' ' || \
                   current_setting('max_worker_processes') || ' ' || current_setting('hot_standby')";
        client.query_one(sql, &[]).await.ok().map(|row| row.get::<_, String>(0))
    };
    assert_eq!(ask("boss", "other-super").await.as_deref(), Some("1,2,3 8 on"));
    assert_eq!(ask("boss", "nonsense").await, None);
    let output = std::fs::read_to_string(node.dir.path().join("knocked")).unwrap();
    assert!(!output.lines().any(|line| line == "1"), "somebody was let in: {output}");
    assert!(output.contains("refused"), "{output}");
    let runs = std::fs::read_to_string(node.dir.path().join("runs")).unwrap();
    assert_eq!(runs, format!("--scope=test --datadir={} --level=9\n", node.data().display()));
    assert!(
        !node.data().join("hathi.bootstrap").exists()
            && !node.data().join("recovery.signal").exists()
    );
}

/// A backup in which nobody may log in, and in which the agent's other users are expired, without a connection or
/// without their attributes, becomes a cluster that takes a standby.
#[tokio::test(flavor = "multi_thread")]
async fn users_that_a_backup_locks_out_are_let_in() {
    let far = Node::primary("far").await;
    let expired = "VALID UNTIL '2020-01-01'";
    for sql in [
        format!("ALTER ROLE replicator NOREPLICATION CONNECTION LIMIT 0 {expired}"),
        format!("ALTER ROLE rewinder NOLOGIN {expired}"),
        // The only superuser.
        format!("ALTER ROLE postgres NOLOGIN {expired}"),
    ] {
        far.sql(&sql).await;
    }
    stop(&far, StopMode::Fast, false, None).await;
    let node = Node::new("alpha");
    restores(&node, &far.data(), &[]);
    node.change(|settings| {
        let BootstrapMethod::Custom(method) = &mut settings.bootstrap.method else {
            panic!("no restore")
        };
        method.recovery_conf = None;
    });
    node.pg.bootstrap().await.unwrap();
    node.pg.post_bootstrap().await.unwrap();
    assert_eq!(node.sql("SELECT current_user").await, "postgres");
    let locked = "SELECT count(*) FROM pg_roles WHERE rolname IN ('postgres', 'replicator', 'rewinder') \
                  AND (NOT rolcanlogin OR rolvaliduntil < now() OR rolconnlimit = 0)";
    assert_eq!(node.sql(locked).await, "0");
    let beta = Node::new("beta");
    node.slot("beta").await;
    beta.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(node.upstream())), soon()).await.unwrap();
    beta.streams().await;
}

/// The restored data survives an agent that dies in the middle, and a script that fails. The pg_hba.conf from the
/// backup is unchanged.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_backup_outlives_its_agent() {
    let (_far, backup, archive) = far_server().await;
    let own = "# by hand\nhost all all 127.0.0.1/32 scram-sha-256\n";
    std::fs::write(backup.join("pg_hba.conf"), own).unwrap();
    let first = Node::new("alpha");
    let trigger = first.dir.path().join("go");
    let command = format!(
        "while ! test -e {}; do sleep 0.1; done; cp {}/%f %p",
        trigger.display(),
        archive.display()
    );
    restores(
        &first,
        &backup,
        &[("restore_command", command), ("recovery_target_name", "here".into())],
    );
    first.change(|settings| {
        settings.pg_hba.clear();
        settings.bootstrap.post_bootstrap = Some("sh -c 'echo not yet; exit 3'".into());
    });
    let opts = first.data().join("postmaster.opts");
    {
        let bootstrap = first.pg.bootstrap();
        let recovers = eventually("it recovers", async || opts.exists());
        tokio::select! {
            ended = bootstrap => panic!("{ended:?}"),
            () = recovers => {}
        }
    }
    let left = first.postmaster_pid();
    let node = first.another_agent();
    eventually("the server that was left behind is gone", async || {
        node.observe().await.data_dir == DataDirContent::Empty
            && !PathBuf::from(format!("/proc/{left}")).exists()
    })
    .await;
    std::fs::write(&trigger, "").unwrap();
    // The server adopts the raised limits, and waits at its target until an operator resumes it.
    let (socket_directory, port) =
        (node.data().join("hathi.bootstrap"), node.pg.settings().port.to_string());
    let resume = "SELECT pg_wal_replay_resume() WHERE pg_is_wal_replay_paused() \
                  AND current_setting('max_worker_processes') = '23'";
    let words = [
        "-h",
        &socket_directory.display().to_string(),
        "-p",
        &port,
        "-U",
        "postgres",
        "-XAtqc",
        resume,
    ];
    let resumed = eventually("it waits at its target", async || node.tool("psql", &words) == "\n");
    let (restored, ()) = tokio::join!(node.pg.bootstrap(), resumed);
    restored.unwrap();
    let error = node.pg.post_bootstrap().await.unwrap_err();
    assert!(error.to_string().contains("exit status: 3"), "{error}");
    stop(&node, StopMode::Immediate, false, None).await;
    node.pg.set_data_dir_aside().await.unwrap();
    assert!(
        node.data().join("PG_VERSION").exists() && !node.dir.path().join("data.failed").exists()
    );
    assert_eq!(node.observe().await.data_dir, DataDirContent::Empty, "no member's data yet");

    let node = node.another_agent();
    node.change(|settings| settings.bootstrap.post_bootstrap = Some("true".into()));
    node.pg.bootstrap().await.unwrap();
    node.pg.post_bootstrap().await.unwrap();
    assert_eq!(node.observe().await.data_dir, DataDirContent::Present);
    assert_eq!(node.sql("SELECT count(*) FROM t").await, "3");
    assert_eq!(std::fs::read_to_string(node.data().join("pg_hba.conf")).unwrap(), own);
    let runs = std::fs::read_to_string(node.dir.path().join("runs")).unwrap();
    assert_eq!(runs.lines().count(), 1, "restored once: {runs}");
}

/// The WAL of a lost copy does not prevent the next copy, a file of another owner is named, and a member's own
/// pg_hba.conf survives a new copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_into_directories_that_are_not_empty() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    let wal = beta.dir.path().join("log");
    beta.change(|settings| {
        settings.pg_hba.clear();
        settings.basebackup = vec![("waldir".into(), Some(wal.display().to_string()))];
    });
    let copy = async || beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await;
    copy().await.unwrap();
    std::fs::remove_dir_all(beta.data()).unwrap();
    copy().await.unwrap();
    assert_eq!(std::fs::read_link(beta.data().join("pg_wal")).unwrap(), wal);

    std::fs::remove_dir_all(beta.data()).unwrap();
    std::fs::write(wal.join("thesis.odt"), "").unwrap();
    let why = copy().await.unwrap_err().to_string();
    // The option is named before pg_basebackup runs, so there is no second attempt.
    assert!(why.contains("thesis.odt") && why.contains("waldir"), "{why}");
    assert!(wal.join("thesis.odt").exists());
    std::fs::remove_file(wal.join("thesis.odt")).unwrap();
    copy().await.unwrap();

    let own = "host all me 10.9.8.7/32 scram-sha-256\n";
    std::fs::write(beta.data().join("pg_hba.conf"), own).unwrap();
    copy().await.unwrap();
    assert_eq!(std::fs::read_to_string(beta.data().join("pg_hba.conf")).unwrap(), own);
}
