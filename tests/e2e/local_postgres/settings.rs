//! Changed settings, and the callbacks that report changes.

use super::node::{Node, eventually, soon, stop};
use hathi_dcs::{Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StartOutcome, StopMode};
use hathi_model::observation::ServerStatus;
use hathi_model::ports::Postgres;
use hathi_test_support::ports::free_port;

/// A reload applies what it can, and the rest is reported, also after an `ALTER SYSTEM` and beside a refused setting.
#[tokio::test(flavor = "multi_thread")]
async fn changed_settings_are_reloaded_or_pending() {
    let node = Node::primary("alpha").await;
    node.change(|settings| {
        settings.parameters.insert("work_mem".into(), "7MB".into());
        settings.parameters.insert("max_connections".into(), "40".into());
        settings.parameters.insert("shared_buffers".into(), "8192kB".into());
        settings.pg_hba.push("host all nobody 127.0.0.1/32 reject".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    eventually("the reload arrives", async || node.sql("SHOW work_mem").await == "7MB").await;
    assert_eq!(node.sql("SELECT count(*) FROM pg_hba_file_rules").await, "4");
    let mut pending = Default::default();
    eventually("the pending restart is seen", async || {
        pending = node.observe().await.pending_restart;
        pending.len() == 2
    })
    .await;
    let change = |name: &str| (pending[name].old_value.clone(), pending[name].new_value.clone());
    assert_eq!(change("max_connections"), ("30".into(), "40".into()));
    assert_eq!(change("shared_buffers"), ("4MB".into(), "8MB".into()));
    // An ALTER SYSTEM of a forced parameter can never take effect, so it is not pending.
    node.sql("ALTER SYSTEM SET max_wal_senders = 7").await;
    node.sql("ALTER SYSTEM SET max_files_per_process = 900").await;
    node.sql("SELECT pg_reload_conf()").await;
    eventually("the server flags them", async || {
        node.sql("SELECT count(*) FROM pg_settings WHERE pending_restart").await == "4"
    })
    .await;
    eventually("the other one is seen", async || {
        pending = node.observe().await.pending_restart;
        pending.contains_key("max_files_per_process")
    })
    .await;
    assert_eq!(pending.len(), 3, "{pending:?}");
    let change = &pending["max_files_per_process"];
    assert_eq!((&*change.old_value, &*change.new_value), ("1000", "900"));
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(node.sql("SHOW max_connections").await, "40");
    assert!(node.observe().await.pending_restart.is_empty());
    let file = |name: &str| std::fs::read_to_string(node.data().join(name)).unwrap();
    eventually("the files are copied", async || {
        file("postgresql.conf.backup") == file("postgresql.conf")
    })
    .await;
    // A line break stays one in PostgreSQL, and a refused setting does not prevent the others.
    node.change(|settings| {
        settings.parameters.insert("log_line_prefix".into(), "a\nb".into());
        settings.parameters.insert("search_path".into(), "a b c".into());
        settings.parameters.insert("work_mem".into(), "8MB".into());
        settings.parameters.insert("shared_buffers".into(), "8MB".into());
        settings.parameters.insert("max_connections".into(), "41".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    eventually("the reload arrives", async || node.sql("SHOW work_mem").await == "8MB").await;
    assert_eq!(node.sql("SHOW log_line_prefix").await, "a\nb");
    assert_eq!(node.sql("SHOW search_path").await, "\"$user\", public");
    eventually("the pending restart is seen", async || {
        pending = node.observe().await.pending_restart;
        !pending.is_empty()
    })
    .await;
    assert_eq!(pending.len(), 1, "8192 kB are 8 MB: {pending:?}");
    let change = &pending["max_connections"];
    assert_eq!((&*change.old_value, &*change.new_value), ("40", "41"));
}

/// A standby keeps the limits that its primary's WAL requires, and reports it.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_does_not_start_below_its_primary() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    beta.change(|settings| {
        settings.parameters.insert("max_connections".into(), "25".into());
        settings.use_slots = false;
    });
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    assert_eq!(beta.sql("SHOW max_connections").await, "30");
    let pending = beta.observe().await.pending_restart;
    let change = &pending["max_connections"];
    assert_eq!((&*change.old_value, &*change.new_value), ("30", "25"));

    // Later changes of the limit count as on any server.
    for (configured, expected) in [("28", Some("28")), ("30", None), ("40", Some("40"))] {
        beta.change(|settings| {
            settings.parameters.insert("max_connections".into(), configured.into());
        });
        beta.pg.config_files.apply_configuration().await.unwrap();
        eventually(configured, async || {
            let pending = beta.observe().await.pending_restart;
            pending.get("max_connections").map(|change| change.new_value.as_str()) == expected
        })
        .await;
    }
}

/// Scripts are called for each event, in order.
#[tokio::test(flavor = "multi_thread")]
async fn callbacks_report_a_switchover() {
    let (alpha, beta) = Node::pair().await;
    for node in [&alpha, &beta] {
        let told = node.dir.path().join("told");
        let script = node.script("told.sh", &format!("echo \"$@\" >> {}", told.display()));
        let script = script.display().to_string();
        node.change(|settings| {
            for action in ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"] {
                settings.callbacks.insert(action.into(), script.clone());
            }
            settings.before_stop = Some(format!("{script} before_stop"));
            settings.pre_promote = Some(format!("{script} pre_promote"));
        });
    }
    let heard = async |node: &Node, lines: &[&str]| {
        let told = node.dir.path().join("told");
        let expected = lines.join("\n") + "\n";
        let read = || std::fs::read_to_string(&told).unwrap_or_default();
        eventually(&expected, async || read() == expected).await;
    };
    alpha.pg.set_role(Role::Demoted);
    stop(&alpha, StopMode::Fast, true, None).await;
    heard(&alpha, &["before_stop", "on_stop demoted test"]).await;
    // It does not run any more, so no script is called.
    stop(&alpha, StopMode::Fast, true, None).await;
    assert_eq!(alpha.observe().await.state, State::Stopped);
    beta.pg.pre_promote().await.unwrap();
    beta.pg.promote(&[], soon()).await.unwrap();
    heard(&beta, &["pre_promote", "on_role_change primary test"]).await;
    beta.slot("alpha").await;
    alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
    alpha.streams().await;
    heard(&alpha, &["before_stop", "on_stop demoted test", "on_role_change replica test"]).await;
    alpha.pg.set_state(State::Restarting);
    stop(&alpha, StopMode::Fast, true, None).await;
    assert_eq!(alpha.observe().await.state, State::Restarting);
    alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
    let lines = [
        "before_stop",
        "on_stop demoted test",
        "on_role_change replica test",
        "before_stop",
        "on_restart replica test",
    ];
    heard(&alpha, &lines).await;
    // Each of these is a reload.
    let heard_a_reload = async |node: &Node, line: &str| {
        heard(node, &[line]).await;
        std::fs::remove_file(node.dir.path().join("told")).unwrap();
    };
    for node in [&alpha, &beta] {
        std::fs::remove_file(node.dir.path().join("told")).unwrap();
    }
    alpha.pg.follow_by_reload(None, soon()).await.unwrap();
    heard_a_reload(&alpha, "on_reload replica test").await;
    beta.change(|settings| {
        settings.parameters.insert("work_mem".into(), "5MB".into());
        settings.synchronous = true;
    });
    beta.pg.config_files.apply_configuration().await.unwrap();
    heard_a_reload(&beta, "on_reload primary test").await;
    beta.pg.set_sync_names(Some("gamma"), soon()).await.unwrap();
    heard_a_reload(&beta, "on_reload primary test").await;
    beta.change(|settings| settings.pre_promote = Some("false".into()));
    assert!(beta.pg.pre_promote().await.is_err());
}

/// A standby whose limits became too low for its primary restarts by itself. A standby that an operator paused stays
/// paused.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_replay_is_resumed_only_if_it_is_stuck() {
    let (alpha, beta) = Node::pair().await;
    beta.sql("SELECT pg_wal_replay_pause()").await;
    let paused = async || matches!(beta.observe().await.server, ServerStatus::Standby(standby) if standby.replay_paused);
    eventually("it is paused", paused).await;
    assert!(paused().await, "an operator's pause stays");
    beta.sql("SELECT pg_wal_replay_resume()").await;
    alpha.change(|settings| {
        settings.parameters.insert("max_connections".into(), "35".into());
    });
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    eventually("the standby ends", async || !beta.observe().await.alive).await;
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    assert_eq!(beta.sql("SHOW max_connections").await, "35");
}

/// A wrong line does not reach the next start, and the lines before it stay together.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_access_line_puts_the_last_file_back() {
    let node = Node::primary("alpha").await;
    let file = |name: &str| std::fs::read_to_string(node.data().join(name)).unwrap();
    let good = file("pg_hba.conf");
    let shows_ident = node.sql("SHOW server_version_num").await.as_str() >= "150000";
    node.change(|settings| {
        settings.pg_hba.insert(0, "host all app 192.168.0.0/16 reject".into());
        settings.pg_hba.push("host all all 192.168.7.0/42 scram-sha-256".into());
        settings.pg_ident = vec!["only two".into()];
        settings.parameters.insert("work_mem".into(), "3MB".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    assert_eq!(file("pg_hba.conf"), good);
    assert_eq!(file("pg_ident.conf").contains("only two"), !shows_ident);
    eventually("the rest is reloaded", async || node.sql("SHOW work_mem").await == "3MB").await;
    // The same configuration is not written a second time; the lines of a corrected one are.
    node.pg.config_files.apply_configuration().await.unwrap();
    assert_eq!(file("pg_hba.conf"), good);
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    node.change(|settings| {
        settings.pg_hba.insert(0, "host all app 192.168.0.0/16 reject".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    assert!(file("pg_hba.conf").contains("192.168.0.0/16 reject"));
}

/// A configuration that only a real start refuses costs no server, is shown as pending, and is tried again when a
/// restart is requested, not when the server crashed.
#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_that_prevents_a_start_is_reverted() {
    let node = Node::primary("alpha").await;
    let failures = || {
        let log = std::fs::read_to_string(node.dir.path().join("server.log")).unwrap();
        log.lines().filter(|line| line.contains("server certificate file")).count()
    };
    let restart = async |node: &Node| {
        node.pg.set_state(State::Restarting);
        stop(node, StopMode::Fast, false, None).await;
        node.pg.start(StartMode::AsPrimary, soon()).await.unwrap()
    };
    node.change(|settings| {
        settings.parameters.insert("work_mem".into(), "6MB".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    let wrong = |settings: &mut hathi_postgres::PostgresSettings| {
        settings.parameters.insert("ssl".into(), "on".into());
        settings.parameters.insert("ssl_cert_file".into(), "no/such.crt".into());
        settings.parameters.insert("shared_buffers".into(), "5MB".into());
    };
    stop(&node, StopMode::Fast, false, None).await;
    node.change(wrong);
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(failures(), 1);
    let shown = async |name: &str| node.sql(&format!("SHOW {name}")).await;
    assert_eq!((&*shown("ssl").await, &*shown("shared_buffers").await), ("off", "5MB"));
    assert_eq!(shown("work_mem").await, "6MB", "a reload was enough for that");
    let pending = node.observe().await.pending_restart;
    let change = |name: &str| (pending[name].old_value.clone(), pending[name].new_value.clone());
    assert_eq!(change("ssl"), ("off".into(), "on".into()));
    assert_eq!(pending.len(), 2, "{pending:?}");

    node.kill_postmaster();
    eventually("the crash is seen", async || !node.observe().await.alive).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(failures(), 1, "a crash is no reason to try it again");
    assert_eq!(restart(&node).await, StartOutcome::FellBack("ssl, ssl_cert_file".into()));
    assert_eq!(failures(), 2, "an operator's restart is");
    assert_eq!(node.observe().await.pending_restart.len(), 2);

    // The agent that comes after this one knows what to start with, too.
    stop(&node, StopMode::Fast, false, None).await;
    let second = node.another_agent();
    second.change(wrong);
    second.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(shown("ssl").await, "off");
    second.change(|settings| {
        wrong(settings);
        settings.parameters.insert("ssl".into(), "off".into());
    });
    restart(&second).await;
    assert_eq!(shown("shared_buffers").await, "5MB");
    assert!(second.observe().await.pending_restart.is_empty());
}

/// Of many changes only those that prevent the start are taken back, wherever they are set. A server that has offered
/// TLS stays down rather than start without it.
#[tokio::test(flavor = "multi_thread")]
async fn a_fallback_keeps_tls_and_all_that_is_not_the_cause() {
    let node = Node::primary("alpha").await;
    make_certificate(&node);
    let set = |name: &str, value: &str| {
        node.change(|settings| drop(settings.parameters.insert(name.into(), value.into())));
    };
    set("ssl", "on");
    node.pg.config_files.apply_configuration().await.unwrap();
    // The first is refused before it is written, and the second only by a start.
    set("ssl", "onn");
    set("shared_buffers", "7TB");
    set("track_activity_query_size", "2kB");
    for change in
        ["wal_buffers = '1MB'", "max_files_per_process = 500", "shared_memory_type = mmap"]
    {
        node.sql(&format!("ALTER SYSTEM SET {change}")).await;
    }
    stop(&node, StopMode::Fast, false, None).await;
    let started = node.pg.start(StartMode::AsPrimary, soon()).await;
    assert_eq!(started, Ok(StartOutcome::FellBack("shared_buffers".into())));
    for (name, value) in
        [("ssl", "on"), ("track_activity_query_size", "2kB"), ("wal_buffers", "1MB")]
    {
        assert_eq!(node.sql(&format!("SHOW {name}")).await, value);
    }

    set("ssl_ca_file", "server.crt");
    set("ssl_crl_file", "lost.crl");
    stop(&node, StopMode::Fast, false, None).await;
    let error = node.pg.start(StartMode::AsPrimary, soon()).await.unwrap_err();
    assert!(!node.observe().await.alive, "{error}");
}

/// TLS that only a reload has turned on counts as well.
#[tokio::test(flavor = "multi_thread")]
async fn a_fallback_does_not_turn_tls_off_for_a_lost_key() {
    let node = Node::primary("alpha").await;
    let key = make_certificate(&node);
    node.change(|settings| drop(settings.parameters.insert("ssl".into(), "on".into())));
    node.pg.config_files.apply_configuration().await.unwrap();
    stop(&node, StopMode::Fast, false, None).await;
    std::fs::remove_file(key).unwrap();
    let error = node.another_agent().pg.start(StartMode::AsPrimary, soon()).await.unwrap_err();
    assert!(error.to_string().contains("server.key"), "{error}");
}

/// Puts a certificate where PostgreSQL looks for it by default, and returns the path of its key.
fn make_certificate(node: &Node) -> std::path::PathBuf {
    let (key, certificate) = (node.data().join("server.key"), node.data().join("server.crt"));
    let mut openssl = std::process::Command::new("openssl");
    openssl.args("req -x509 -nodes -newkey rsa:2048 -subj /CN=alpha -keyout".split(' '));
    assert!(openssl.arg(&key).arg("-out").arg(&certificate).output().unwrap().status.success());
    key
}

/// A missing library does not prevent logins.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_session_library_is_left_out() {
    let node = Node::primary("alpha").await;
    node.change(|settings| {
        let libraries = "no_such_thing, auto_explain".to_owned();
        settings.parameters.insert("session_preload_libraries".into(), libraries);
        settings.parameters.insert("local_preload_libraries".into(), "nor_this".into());
    });
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(node.sql("SHOW session_preload_libraries").await, "auto_explain");
    assert_eq!(node.sql("SHOW local_preload_libraries").await, "");
}

/// A changed port and changed socket directories are in force after the next start. Until then both the running agent
/// and the next one find the server where it listens.
#[tokio::test(flavor = "multi_thread")]
async fn changed_addresses_do_not_keep_the_agent_out() {
    let node = Node::primary("alpha").await;
    let (old, new) = (node.pg.settings().port, free_port());
    let sockets = node.dir.path().join("sockets");
    std::fs::create_dir(&sockets).unwrap();
    node.change(|settings| {
        settings.use_unix_socket = true;
        settings.port = new;
        let place = sockets.display().to_string();
        settings.parameters.insert("unix_socket_directories".into(), place);
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    // This needs a new connection.
    node.pg.checkpoint(soon()).await.unwrap();
    let next = node.another_agent();
    eventually("the next agent logs in", async || {
        matches!(next.observe().await.server, ServerStatus::Primary { .. })
    })
    .await;
    assert_eq!(next.pg.data_dir.listen_in_force().map(|(_, port)| port), Some(old));
    let mut pending = Default::default();
    eventually("a restart is pending", async || {
        pending = node.observe().await.pending_restart;
        pending.contains_key("port")
    })
    .await;
    let change = &pending["port"];
    assert_eq!((&*change.old_value, &*change.new_value), (&*old.to_string(), &*new.to_string()));
    stop(&node, StopMode::Fast, true, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(node.pg.data_dir.listen_in_force().map(|(_, port)| port), Some(new));
    assert_eq!(node.sql("SHOW port").await, new.to_string());
    assert!(sockets.join(format!(".s.PGSQL.{new}")).exists());
}

/// An `ALTER SYSTEM` that only a real start refuses costs no server. The entry is named and kept, its value of the last
/// start is back, and the other entries stay in force.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_alter_system_is_set_aside() {
    let node = Node::primary("alpha").await;
    let restart = async || {
        stop(&node, StopMode::Fast, false, None).await;
        node.pg.start(StartMode::AsPrimary, soon()).await
    };
    let read = |name: &str| std::fs::read_to_string(node.data().join(name)).unwrap();
    let shown = async |name: &str| node.sql(&format!("SHOW {name}")).await;
    let libraries = "shared_preload_libraries";
    node.sql(&format!("ALTER SYSTEM SET {libraries} = 'auto_explain'")).await;
    restart().await.unwrap();

    // The file that the certificate is expected in does not exist.
    for change in ["ssl = 'on'", "wal_buffers = '1MB'", "work_mem = '3MB'"] {
        node.sql(&format!("ALTER SYSTEM SET {change}")).await;
    }
    restart().await.unwrap();
    for (name, value) in
        [("ssl", "off"), ("wal_buffers", "1MB"), ("work_mem", "3MB"), (libraries, "auto_explain")]
    {
        assert_eq!(shown(name).await, value, "{name}");
    }
    assert_eq!(read("postgresql.auto.conf.refused"), "ssl = 'on'\n");

    // Two at once, and the one that was there before.
    node.sql("ALTER SYSTEM SET ssl = 'on'").await;
    node.sql(&format!("ALTER SYSTEM SET {libraries} = 'auto_explain', 'no_such_thing'")).await;
    restart().await.unwrap();
    assert_eq!((&*shown("ssl").await, &*shown(libraries).await), ("off", "auto_explain"));
    let kept = read("postgresql.auto.conf.refused");
    assert!(kept.lines().count() == 2 && kept.contains("no_such_thing"), "{kept}");

    // Nothing is set aside for a start that fails for something else.
    node.sql("ALTER SYSTEM SET wal_buffers = '2MB'").await;
    let entries = read("postgresql.auto.conf");
    stop(&node, StopMode::Fast, false, None).await;
    let (log, aside) = (node.data().join("pg_wal"), node.dir.path().join("pg_wal"));
    std::fs::rename(&log, &aside).unwrap();
    assert!(node.pg.start(StartMode::AsPrimary, soon()).await.is_err());
    assert_eq!(read("postgresql.auto.conf"), entries);
    std::fs::rename(&aside, &log).unwrap();
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(shown("wal_buffers").await, "2MB");
}

/// Whatever fails on the machine during a start, the configured values and the entries of `ALTER SYSTEM` are not
/// reverted for it, neither by this agent nor by the next one.
#[tokio::test(flavor = "multi_thread")]
async fn a_failure_of_the_machine_holds_nothing_back() {
    let node = Node::primary("alpha").await;
    // The machine fails until a start comes without the new line, so it recovers at the worst moment.
    let set_fault = |line: &str, fault: &str| {
        let is_new = format!("[ \"$1\" = -D ] && grep -q \"^{line}\" \"$2\"/postgresql*.conf");
        node.wrap_postgres(&format!("if {is_new}; then {fault}; fi"));
    };

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let taken_port = &*format!("set -- \"$@\" --port={port}");
    // The agent replaces postgresql.conf by way of this name. The earlier values need no write.
    let temporary = node.data().join(format!(".postgresql.conf.{}.hathi", std::process::id()));
    let mut wrong = Vec::new();
    for (what, value, fault, alters_system) in [
        ("postgresql.conf cannot be written", "11s", None, false),
        ("the port is taken", "12s", Some(taken_port), false),
        ("the lock file cannot be written", "13s", Some("trap '' XFSZ; ulimit -f 0"), false),
        ("the port is taken after ALTER SYSTEM", "14s", Some(taken_port), true),
    ] {
        let line = if alters_system { "wal_buffers".into() } else { format!(".*'{value}'") };
        set_fault(&line, fault.unwrap_or(":"));
        if alters_system {
            node.sql("ALTER SYSTEM SET wal_buffers = '1MB'").await;
        }
        stop(&node, StopMode::Fast, false, None).await;
        node.change(|settings| {
            settings.parameters.insert("deadlock_timeout".into(), value.into());
        });
        let configured = node.pg.settings();
        if fault.is_none() {
            std::fs::create_dir(&temporary).unwrap();
        }
        node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
        let _ = std::fs::remove_dir(&temporary);

        let next = hathi_postgres::LocalPostgres::new(configured.clone(), Default::default());
        let entries = std::fs::read_to_string(node.data().join("postgresql.auto.conf")).unwrap();
        if node.pg.settings().parameters != configured.parameters
            || next.settings().parameters != configured.parameters
            || entries.contains("did not start")
        {
            wrong.push(what);
            continue;
        }
        eventually(what, async || {
            node.observe().await;
            node.sql("SHOW deadlock_timeout").await == value
        })
        .await;
    }
    assert!(wrong.is_empty(), "the configuration was blamed when {wrong:?}");
    set_fault("", ":");
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert_eq!(node.sql("SHOW wal_buffers").await, "1MB");
}

/// A dry run that the machine cuts short accepts no missing library, and its result is not taken for that of a complete
/// one afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_that_is_cut_short_is_not_remembered() {
    let node = Node::primary("alpha").await;
    stop(&node, StopMode::Fast, false, None).await;
    let failing = node.dir.path().join("failing");
    node.wrap_postgres(&format!(
        "[ -e {} ] && [ \"$2\" = shared_memory_size ] && exit 3",
        failing.display()
    ));
    node.change(|settings| {
        settings.parameters.insert("shared_preload_libraries".into(), "absent_library".into());
        // Each value is possible, and only the whole server refuses their sum.
        settings.parameters.insert("superuser_reserved_connections".into(), "30".into());
    });
    let objections = async || {
        let found =
            node.pg.parameter_checker.objections((*node.pg.settings()).clone(), soon()).await;
        let refusals = Vec::from_iter(found.refusals.iter().map(ToString::to_string));
        (refusals.join("\n"), found.unchecked.is_some())
    };

    std::fs::write(&failing, "").unwrap();
    let (partial, is_unchecked) = objections().await;
    assert!(is_unchecked, "{partial}");
    assert!(partial.contains("absent_library is not installed"), "{partial}");
    assert!(!partial.contains("superuser_reserved_connections"), "{partial}");
    std::fs::remove_file(&failing).unwrap();
    let (complete, is_unchecked) = objections().await;
    assert!(!is_unchecked, "{complete}");
    assert!(complete.contains("superuser_reserved_connections"), "{complete}");
}

/// The dry run has the directories into which a library writes, and a library's own error is not taken for a start that
/// will fail. The script stands for two such libraries.
#[tokio::test(flavor = "multi_thread")]
async fn a_library_is_not_blamed_for_the_dry_run() {
    let node = Node::primary("alpha").await;
    stop(&node, StopMode::Fast, false, None).await;
    node.wrap_postgres(
        r#"fail() { echo "FATAL:  $1" >&2; exit 1; }
        if [ "$2" = shared_memory_size ]; then
            if grep -q auto_explain postgresql.conf; then mkdir base/own || fail "no directory base"; fi
            if grep -q pg_prewarm postgresql.conf; then fail "no key file"; fi
        fi"#,
    );
    let objections = async |libraries: &str| {
        let mut settings = (*node.pg.settings()).clone();
        settings.parameters.insert("shared_preload_libraries".into(), libraries.into());
        let found = node.pg.parameter_checker.objections(settings, soon()).await;
        let refusals = Vec::from_iter(found.refusals.iter().map(ToString::to_string));
        (refusals.join("\n"), found.unchecked.unwrap_or_default())
    };

    assert_eq!(objections("auto_explain").await, (String::new(), String::new()));
    assert!(!node.data().join("base/own").exists(), "the dry run wrote into the data");
    let (refusals, unchecked) = objections("pg_prewarm").await;
    assert_eq!(refusals, "");
    assert!(unchecked.contains("no key file"), "{unchecked}");
    let (refusals, _) = objections("pg_prewarm, absent_library").await;
    assert!(refusals.contains("absent_library is not installed"), "{refusals}");
    assert!(!refusals.contains("no key file"), "{refusals}");
}

/// No new value reaches the file of a running server, a problem says why, and the change takes effect by itself when
/// the check works again.
#[tokio::test(flavor = "multi_thread")]
async fn changes_wait_while_the_dry_run_fails() {
    let node = Node::primary("alpha").await;
    node.wrap_postgres(":");
    let wrapper = node.dir.path().join("bin/postgres");
    let aside = wrapper.with_extension("aside");
    std::fs::rename(&wrapper, &aside).unwrap();
    node.change(|settings| {
        settings.parameters.insert("timezone".into(), "Nowhere/Wrong".into());
        settings.parameters.insert("deadlock_timeout".into(), "7s".into());
    });
    let problems = async || {
        let problems = node.pg.known_problems(&node.observe().await);
        problems.into_iter().map(|problem| problem.what).collect::<Vec<_>>().join("\n")
    };
    let file = || std::fs::read_to_string(node.data().join("postgresql.conf")).unwrap();

    node.pg.config_files.apply_configuration().await.unwrap();
    assert!(!file().contains("Nowhere") && !file().contains("7s"), "{}", file());
    assert!(problems().await.contains("could not check"), "{}", problems().await);

    std::fs::rename(&aside, &wrapper).unwrap();
    eventually("the change is in force", async || {
        !problems().await.contains("could not check")
            && node.sql("SHOW deadlock_timeout").await == "7s"
    })
    .await;
    let left = problems().await;
    assert!(left.lines().count() == 1 && left.contains("timezone"), "{left}");
    assert!(!file().contains("Nowhere"), "{}", file());
}
