//! Clone, follow, promote, rewind and slots, with two servers.

use super::node::{Node, eventually, physical, soon, stop};
use hathi_dcs::{Deadline, Role, State, Timeline};
use hathi_model::effects::{CloneMethod, StartMode, StartOutcome, StopMode};
use hathi_model::observation::{ControlState, ServerStatus};
use hathi_model::ports::Postgres;
use hathi_model::slots::{RowRelease, SlotPlan};
use hathi_model::upstream::FollowChange;
use hathi_process::{children, kill, title};
use rustix::process::Signal;

/// An empty passfile and a missing `standby.signal` are noticed.
#[tokio::test(flavor = "multi_thread")]
async fn a_clone_follows_its_source() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    alpha.slot("beta").await;
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    assert_eq!(beta.pg.observe(soon()).await.state, State::CreatingReplica);
    let started =
        beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    assert_eq!(started, StartOutcome::Ready);
    beta.streams().await;
    let seen = beta.observe().await;
    assert_eq!((seen.state, seen.role, seen.is_primary), (State::Running, Role::Replica, false));
    let source = alpha.observe().await;
    assert!(source.slots.iter().any(|slot| slot.name == "beta" && slot.active), "{source:?}");
    assert_eq!(source.details.unwrap().replication[0]["application_name"], "beta");
    alpha.sql("CREATE TABLE t AS SELECT 1 AS x").await;
    eventually("the row arrives", async || beta.try_sql("SELECT x FROM t").await == Ok("1".into()))
        .await;
    // First there is nothing to change. Then a reload ends the streaming.
    let change = beta.pg.follow_change(Some(&alpha.upstream()), soon()).await;
    assert_eq!(change, FollowChange::Nothing);
    assert_eq!(beta.pg.follow_change(None, soon()).await, FollowChange::Reload);
    beta.pg.follow_by_reload(None, soon()).await.unwrap();
    eventually("the stream ends", async || {
        let seen = beta.observe().await;
        matches!(seen.server, ServerStatus::Standby(standby) if !standby.streaming)
    })
    .await;
    beta.pg.follow_by_reload(Some(&alpha.upstream()), soon()).await.unwrap();
    beta.streams().await;
    // A crash of the machine may leave the passfile empty.
    std::fs::write(beta.dir.path().join("pgpass"), "").unwrap();
    beta.observe().await;
    let change = beta.pg.follow_change(Some(&alpha.upstream()), soon()).await;
    assert_eq!(change, FollowChange::Reload, "an empty passfile");
    std::fs::remove_file(beta.data().join("standby.signal")).unwrap();
    beta.observe().await;
    let change = beta.pg.follow_change(Some(&alpha.upstream()), soon()).await;
    assert_eq!(change, FollowChange::Restart, "no standby.signal");
}

/// The script is called before the server accepts writes, and `pg_ctl` is not needed.
#[tokio::test(flavor = "multi_thread")]
async fn promotion_ends_recovery() {
    let (alpha, beta) = Node::pair().await;
    let told = beta.dir.path().join("told");
    let script = beta.script("told.sh", &format!("echo \"$@\" > {}", told.display()));
    beta.change(|settings| {
        settings.callbacks.insert("on_role_change".into(), script.display().to_string());
        settings.bin_name.insert("pg_ctl".into(), "no_such_program".into());
    });
    // The recovery cannot end while its process is stopped.
    let mut processes = children(beta.postmaster_pid()).into_iter();
    let recovery = processes.find(|child| title(child.pid).contains(": startup")).unwrap();
    kill(recovery, Signal::STOP);
    let meanwhile = async {
        eventually("the script is called", async || {
            std::fs::read_to_string(&told).is_ok_and(|text| text == "on_role_change primary test\n")
        })
        .await;
        assert_eq!(beta.sql("SELECT pg_is_in_recovery()").await, "t");
        kill(recovery, Signal::CONT);
    };
    let (promoted, ()) = tokio::join!(beta.pg.promote(&[], soon()), meanwhile);
    promoted.unwrap();
    beta.sql("CREATE TABLE t(x int)").await;
    let seen = beta.observe().await;
    assert_eq!(seen.role, Role::Primary);
    assert!(matches!(seen.server, ServerStatus::Primary { timeline: Timeline(2), .. }), "{seen:?}");
    assert!(!beta.data().join("standby.signal").exists());
    let history = beta.pg.local_history(Timeline(2), soon()).await.unwrap();
    assert_eq!(history.len(), 1);
    assert!(history[0].at.is_some() && history[0].timeline == Timeline(1));
    let source = alpha.pg.source_history(&beta.upstream(), soon()).await.unwrap();
    assert_eq!((source.in_recovery, source.timeline), (false, Timeline(2)));
    assert_eq!(source.ends[0].switch_lsn, history[0].switch_lsn);
    beta.pg.promote(&[], soon()).await.unwrap();
    let again = alpha.pg.source_history(&alpha.upstream(), soon()).await.unwrap();
    assert_eq!((again.timeline, again.ends.len()), (Timeline(1), 0));
}

/// A question that is asked before the promotion gets the history after it.
#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_leader_waits_for_its_promotion() {
    let (alpha, beta) = Node::pair().await;
    let leader = beta.upstream();
    let promote = async {
        let asks = "SELECT count(*) > 0 FROM pg_stat_replication WHERE application_name = 'hathi'";
        eventually("alpha asks", async || beta.sql(asks).await == "t").await;
        beta.pg.promote(&[], soon()).await.unwrap();
    };
    let ask = alpha.pg.history_after_promotion(&leader, soon(), soon());
    let (history, ()) = tokio::join!(ask, promote);
    let history = history.unwrap();
    assert_eq!((history.in_recovery, history.timeline), (false, Timeline(2)));
    assert_eq!(history.ends.len(), 1);

    stop(&alpha, StopMode::Fast, false, None).await;
    alpha.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    let standby = alpha.upstream();
    let history = beta.pg.history_after_promotion(&standby, Deadline::in_ms(20), soon()).await;
    assert!(history.unwrap().in_recovery, "the wait has an end");
}

/// A question uses the logins from before the promotion, and no later one does.
#[tokio::test(flavor = "multi_thread")]
async fn the_history_is_asked_over_the_early_logins() {
    let (alpha, beta) = Node::pair().await;
    let leader = beta.upstream();
    let mut early = Box::pin(alpha.pg.rewinder.log_in_early(&leader.conn_url));
    let sender = "FROM pg_stat_replication WHERE application_name = 'hathi'";
    let has_senders = async |count| beta.sql(&format!("SELECT count(*) {sender}")).await == count;
    tokio::select! {
        () = &mut early => panic!("no early login"),
        () = eventually("alpha logs in", async || has_senders("1").await) => {}
    }
    // This keeps the logins beyond their time.
    drop(early);
    beta.pg.promote(&[], soon()).await.unwrap();
    for _ in 0..2 {
        let history = alpha.pg.source_history(&leader, soon()).await.unwrap();
        assert_eq!((history.in_recovery, history.timeline), (false, Timeline(2)));
        assert_eq!((history.ends.len(), history.rewind_login_error), (1, None));
        eventually("no login is left", async || has_senders("0").await).await;
    }
}

/// A standby without a stream is observed, and gets its names, without a replication connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_is_prepared_over_the_open_session() {
    let (alpha, beta) = Node::pair().await;
    let log = || std::fs::read_to_string(beta.dir.path().join("server.log")).unwrap();
    beta.sql("ALTER SYSTEM SET log_connections = on").await;
    eventually("logins are logged", async || {
        beta.sql("SELECT pg_reload_conf()").await;
        log().contains("connection authorized")
    })
    .await;
    stop(&alpha, StopMode::Fast, false, None).await;
    let receivers = "SELECT count(*) FROM pg_stat_wal_receiver";
    eventually("the stream ends", async || beta.sql(receivers).await == "0").await;
    // The agent does log in if a busy machine is slow to answer.
    let logins = || log().matches("replication connection authorized").count();
    eventually("a round without a login", async || {
        let before = logins();
        let seen = beta.observe().await;
        beta.pg.set_sync_names(Some("alpha"), soon()).await.unwrap();
        matches!(seen.server, ServerStatus::Standby(standby) if standby.timeline == Timeline(1))
            && logins() == before
    })
    .await;
    assert_eq!(beta.sql("SHOW synchronous_standby_names").await, "alpha");
}

/// A promotion that passes over a timeline leaves a mark, which only an archiver removes.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_waits_for_an_archive_that_is_off() {
    let (_alpha, beta) = Node::pair().await;
    beta.pg.promote(&[Timeline(2)], soon()).await.unwrap();
    let mark = beta.pg.settings().data_dir.join("pg_wal/archive_status/00000002.history.ready");
    eventually("the mark", async || mark.exists()).await;
    std::fs::File::open(mark).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(beta.observe().await.is_primary);
    let problems = beta.pg.disk_problems();
    assert!(problems.iter().all(|it| it.kind.as_str() != "archive"), "{problems:?}");
}

/// The former primary comes back with its slots, and at once, although the new one has nothing to write after the end
/// of a segment. Each login has its own passfile.
#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_primary_is_rewound() {
    let (alpha, beta) = Node::pair().await;
    alpha.sql("CREATE TABLE common(x int)").await;
    eventually("beta has it", async || beta.try_sql("SELECT * FROM common").await.is_ok()).await;
    beta.pg.promote(&[], soon()).await.unwrap();
    beta.sql("CREATE TABLE new_way(x int)").await;
    beta.pg.checkpoint(soon()).await.unwrap();
    alpha.sql("CREATE TABLE old_way(x int)").await;
    alpha.sql("CHECKPOINT").await;
    alpha.sql("SELECT pg_create_physical_replication_slot('on_old_way', true)").await;
    alpha.kill_postmaster();
    alpha.exited().await;
    assert_eq!(alpha.pg.local_end(soon()).await, None, "not before it is recovered");
    alpha.pg.recover_in_single_user_mode().await.unwrap();
    let marks = std::fs::read_dir(alpha.pg.settings().data_dir.join("pg_wal/archive_status"));
    assert_eq!(marks.unwrap().count(), 0, "nothing waits for an archive that does not exist");
    let control = alpha.pg.control(soon()).await.unwrap();
    assert_eq!(control.state, ControlState::ShutDown);
    let end = alpha.pg.local_end(soon()).await.unwrap();
    let source = alpha.pg.source_history(&beta.upstream(), soon()).await.unwrap();
    assert!(end.was_primary && end.timeline == Timeline(1), "{end:?}");
    assert!(end.lsn >= source.ends[0].switch_lsn, "diverged: {end:?} {source:?}");
    assert!(alpha.observe().await.can_rewind);
    beta.slot("alpha").await;
    beta.sql("SELECT pg_switch_wal()").await;
    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    let started = alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await;
    assert_eq!(started, Ok(StartOutcome::Ready));
    alpha.streams().await;
    let now = alpha.observe().await;
    assert_eq!(now.role, Role::Replica);
    assert!(now.slots.iter().any(|slot| slot.name == "beta"), "pg_rewind removed it: {now:?}");
    let slot = now.slots.iter().find(|slot| slot.name == "on_old_way").unwrap();
    assert!(slot.restart_lsn.is_some_and(|lsn| lsn <= source.ends[0].switch_lsn), "{slot:?}");
    eventually("the new table is there", async || {
        alpha.try_sql("SELECT * FROM new_way").await.is_ok()
    })
    .await;
    assert!(alpha.try_sql("SELECT * FROM old_way").await.is_err(), "the old way is gone");
    for (file, login) in
        [("pgpass", "replicator:dummy-repl"), ("pgpass.rewind", "rewinder:dummy-rewind")]
    {
        let text = std::fs::read_to_string(alpha.dir.path().join(file)).unwrap();
        assert!(text.lines().count() == 1 && text.contains(login), "{file}: {text}");
    }
    let end = alpha.pg.local_end(soon()).await.unwrap();
    assert!(!end.was_primary && end.timeline == Timeline(2), "IDENTIFY_SYSTEM: {end:?}");
    // It has its own settings, not those that were copied with the rewind.
    assert_eq!(alpha.sql("SHOW port").await, alpha.pg.settings().port.to_string());
    let other = alpha.pg.source_history(&alpha.upstream(), soon()).await.unwrap();
    assert!(other.in_recovery);
}

/// Both servers have a tablespace, and one has its WAL on another disk. Each is rewound in turn.
#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_keeps_tablespaces_and_the_wal_directory() {
    let (alpha, beta) = (Node::primary("alpha").await, Node::new("beta"));
    let place = |node: &Node, name: &str| node.dir.path().join(name).display().to_string();
    std::fs::create_dir(place(&alpha, "fast")).unwrap();
    alpha.sql(&format!("CREATE TABLESPACE fast LOCATION '{}'", place(&alpha, "fast"))).await;
    alpha.sql("CREATE TABLE t TABLESPACE fast AS SELECT 0 AS x").await;
    alpha.slot("beta").await;
    beta.change(|settings| {
        let mapping = format!("{}={}", place(&alpha, "fast"), place(&beta, "quick"));
        settings.basebackup = vec![
            ("tablespace-mapping".into(), Some(mapping)),
            ("waldir".into(), Some(place(&beta, "wal"))),
        ];
    });
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;

    for (old, new, own, rows) in [(&alpha, &beta, "fast", "0,1"), (&beta, &alpha, "quick", "0,1,1")]
    {
        new.pg.promote(&[], soon()).await.unwrap();
        eventually("it takes writes", async || {
            new.try_sql("INSERT INTO t VALUES (1)").await.is_ok()
        })
        .await;
        new.pg.checkpoint(soon()).await.unwrap();
        new.slot(old.name).await;
        old.sql("INSERT INTO t SELECT generate_series(100, 2000)").await;
        stop(old, StopMode::Fast, true, None).await;
        old.exited().await;
        old.pg.rewind(&new.upstream()).await.unwrap();
        old.pg.start(StartMode::AsStandby(Some(new.upstream())), soon()).await.unwrap();
        old.streams().await;
        let all = "SELECT string_agg(x::text, ',' ORDER BY x) FROM t";
        eventually("the rows of the new primary", async || {
            old.try_sql(all).await == Ok(rows.into())
        })
        .await;
        let location =
            "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'";
        assert_eq!(old.sql(location).await, place(old, own));
    }
    assert_eq!(
        std::fs::read_link(beta.data().join("pg_wal")).unwrap(),
        beta.dir.path().join("wal")
    );
    assert!(!alpha.data().join("pg_wal").is_symlink());
}

/// The primary comes back without logical decoding, which gives the reason `wal_level_insufficient`.
#[tokio::test(flavor = "multi_thread")]
async fn a_standbys_slot_is_lost_with_the_primarys_wal_level() {
    let programs = hathi_test_support::postgresql::programs(17);
    let (alpha, beta) = (Node::new("alpha"), Node::new("beta"));
    let set_level = |node: &Node, level: &str| {
        node.change(|settings| {
            settings.bin_dir = Some(programs.clone());
            settings.parameters.insert("wal_level".into(), level.into());
        });
    };
    set_level(&alpha, "logical");
    set_level(&beta, "logical");
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    alpha.slot("beta").await;
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    // A standby waits for a snapshot of its primary.
    let snapshots = eventually("the slot", async || {
        alpha.sql("SELECT pg_log_standby_snapshot()").await;
        beta.sql("SELECT count(confirmed_flush_lsn) FROM pg_replication_slots").await == "1"
    });
    let create = "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')";
    tokio::join!(beta.sql(create), snapshots);
    let is_lost = async || beta.observe().await.slots.iter().any(|slot| slot.lost);
    assert!(!is_lost().await);

    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;
    set_level(&alpha, "replica");
    alpha.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    eventually("the agent sees the loss", is_lost).await;
    let reason = beta.sql("SELECT invalidation_reason FROM pg_replication_slots").await;
    assert_eq!(reason, "wal_level_insufficient");
}

/// A standby that was killed is recovered first, because pg_rewind cannot do that. From then on only the
/// rewind makes its data usable.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_standby_is_rewound() {
    let (alpha, beta) = Node::pair().await;
    // pg_rewind reads the WAL since the last common checkpoint.
    alpha.change(|settings| {
        settings.parameters.insert("wal_keep_size".into(), "64MB".into());
    });
    alpha.pg.config_files.apply_configuration().await.unwrap();
    eventually("it keeps WAL", async || alpha.sql("SHOW wal_keep_size").await == "64MB").await;
    beta.pg.promote(&[], soon()).await.unwrap();
    beta.pg.checkpoint(soon()).await.unwrap();
    beta.slot("alpha").await;
    alpha.sql("CREATE TABLE old_way(x int)").await;
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;
    alpha.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    alpha.kill_postmaster();
    alpha.exited().await;
    assert!(!alpha.observe().await.alive);
    let control = alpha.pg.control(soon()).await.unwrap();
    assert_eq!(control.state, ControlState::InArchiveRecovery);

    let function = "EXECUTE ON FUNCTION pg_read_binary_file(text)";
    beta.sql(&format!("REVOKE {function} FROM rewinder")).await;
    alpha.pg.rewind(&beta.upstream()).await.unwrap_err();
    let refused = alpha.pg.start(StartMode::AsStandby(None), soon()).await.unwrap_err().to_string();
    assert!(refused.contains("a rewind to beta did not finish"), "{refused}");
    beta.sql(&format!("GRANT {function} TO rewinder")).await;

    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
    alpha.streams().await;
    assert!(alpha.try_sql("SELECT * FROM old_way").await.is_err(), "the old way is gone");
}

/// The crash recovery of a primary ends at the beginning of the next segment, and so would that of the standby:
/// pg_rewind would see no difference, and the standby would lack a table.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_standby_before_the_fork_gets_no_crash_recovery() {
    let (alpha, beta) = Node::pair().await;
    beta.kill_postmaster();
    beta.exited().await;
    alpha.sql("CREATE TABLE unsent()").await;
    alpha.kill_postmaster();
    alpha.exited().await;
    alpha.pg.recover_in_single_user_mode().await.unwrap();
    alpha.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    alpha.pg.promote(&[], soon()).await.unwrap();
    eventually("it takes writes", async || alpha.try_sql("CREATE TABLE later()").await.is_ok())
        .await;
    alpha.pg.checkpoint(soon()).await.unwrap();

    beta.pg.rewind(&alpha.upstream()).await.unwrap();
    assert_eq!(beta.pg.control(soon()).await.unwrap().state, ControlState::InArchiveRecovery);
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    eventually("it follows", async || beta.try_sql("TABLE later").await.is_ok()).await;
    beta.sql("TABLE unsent").await;
}

/// The standby's last restartpoint is on an earlier timeline than its replay. It has not diverged, and a needless
/// rewind must not make it diverge.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_on_the_timeline_of_its_source_stays_there() {
    let (alpha, beta) = Node::pair().await;
    beta.pg.promote(&[], soon()).await.unwrap();
    beta.pg.checkpoint(soon()).await.unwrap();
    beta.slot("alpha").await;
    alpha.sql("CREATE TABLE old_way(x int)").await;
    alpha.kill_postmaster();
    alpha.exited().await;
    alpha.pg.recover_in_single_user_mode().await.unwrap();
    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    let follows = async |table: &str| {
        alpha.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
        beta.sql(&format!("CREATE TABLE {table}(x int)")).await;
        eventually(table, async || alpha.try_sql(&format!("TABLE {table}")).await.is_ok()).await;
        alpha.kill_postmaster();
        alpha.exited().await;
    };
    follows("after_the_rewind").await;

    // No receiver and no replication connection tell the timeline.
    let login = alpha.pg.settings().replication.clone();
    alpha.change(|settings| settings.replication = super::node::login("nobody", "dummy"));
    alpha.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    assert_eq!(alpha.sql("SELECT timeline_id FROM pg_control_checkpoint()").await, "1");
    assert_eq!(alpha.pg.local_end(soon()).await.unwrap().timeline, Timeline(2));
    alpha.kill_postmaster();
    alpha.exited().await;
    alpha.change(|settings| settings.replication = login);

    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    assert_eq!(alpha.pg.control(soon()).await.unwrap().state, ControlState::InArchiveRecovery);
    follows("after_the_needless_rewind").await;
}

/// Slots are created, advanced and dropped.
#[tokio::test(flavor = "multi_thread")]
async fn slots_follow_the_plan() {
    let node = Node::primary("alpha").await;
    node.slot("beta").await;
    let slot =
        async |name: &str| node.observe().await.slots.into_iter().find(|slot| slot.name == name);
    let before = slot("beta").await.unwrap();
    assert!(!before.active && before.restart_lsn.is_some());
    node.sql("CREATE TABLE t AS SELECT generate_series(1, 10000)").await;
    let ServerStatus::Primary { lsn, .. } = node.observe().await.server else {
        panic!("a primary")
    };
    let wanted = physical([("beta", Some(lsn)), ("gamma", None)]);
    node.pg.set_slots(&wanted, soon()).await.unwrap();
    assert_eq!(slot("beta").await.unwrap().restart_lsn, Some(lsn));
    assert!(slot("gamma").await.is_some());
    let unwanted = vec!["gamma".to_owned(), "never".to_owned()];
    let unwanted = SlotPlan { unwanted, ..SlotPlan::default() };
    node.pg.set_slots(&unwanted, soon()).await.unwrap();
    assert!(slot("gamma").await.is_none() && slot("beta").await.is_some());
    // An invalid name does not prevent the creation of the valid ones.
    let wanted = physical([("Bad Name", None), ("delta", None)]);
    let error = node.pg.set_slots(&wanted, soon()).await.unwrap_err();
    assert!(error.to_string().contains("42602"), "{error}");
    assert!(slot("delta").await.is_some());
}

/// The slot of a standby that is gone keeps its position.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_slot_stops_keeping_dead_rows() {
    let (alpha, beta) = Node::pair().await;
    beta.sql("ALTER SYSTEM SET hot_standby_feedback = on").await;
    beta.sql("SELECT pg_reload_conf()").await;
    let slot = async || {
        let slots = alpha.observe().await.slots;
        slots.into_iter().find(|slot| slot.name == "beta").expect("the slot of beta")
    };
    eventually("the slot keeps rows", async || slot().await.holds_rows).await;
    stop(&beta, StopMode::Fast, false, None).await;
    eventually("the slot is idle", async || !slot().await.active).await;
    let before = slot().await;
    assert!(before.holds_rows, "{before:?}");
    alpha.sql("CREATE TABLE t AS SELECT generate_series(1, 10000)").await;
    alpha.sql("SELECT pg_switch_wal()").await;
    alpha.sql("CHECKPOINT").await;
    let releases = [("beta".to_owned(), RowRelease::All)].into();
    let plan = SlotPlan { releases, ..SlotPlan::default() };
    alpha.pg.set_slots(&plan, soon()).await.unwrap();
    eventually("the slot keeps no rows", async || !slot().await.holds_rows).await;
    eventually("the slot is idle again", async || !slot().await.active).await;
    assert_eq!(
        slot().await.restart_lsn,
        before.restart_lsn,
        "a new slot would begin at the checkpoint"
    );
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
}

/// TLS for SQL and replication follows libpq's options.
#[tokio::test(flavor = "multi_thread")]
async fn tls_follows_the_configuration() {
    let alpha = Node::primary("alpha").await;
    let dir = alpha.dir.path();
    let made = std::process::Command::new("openssl")
        .args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"])
        // The most common kind of certificate: its own authority, with a name in the subject alone.
        .args(["-subj", "/CN=localhost"])
        .arg("-keyout")
        .arg(alpha.data().join("server.key"))
        .arg("-out")
        .arg(alpha.data().join("server.crt"))
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    std::fs::copy(alpha.data().join("server.crt"), dir.join("root.crt")).unwrap();
    let root = dir.join("root.crt").display().to_string();
    alpha.change(|settings| {
        settings.parameters.insert("ssl".into(), "on".into());
        settings.pg_hba = vec![
            "hostssl replication replicator 127.0.0.1/32 scram-sha-256".into(),
            "hostssl all all 127.0.0.1/32 scram-sha-256".into(),
        ];
    });
    alpha.pg.config_files.apply_configuration().await.unwrap();
    stop(&alpha, StopMode::Fast, false, None).await;
    alpha.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    let seen = alpha.observe().await;
    assert!(matches!(seen.server, ServerStatus::Primary { .. }), "prefer uses TLS: {seen:?}");
    let asked = async |mode: &str, host: &str| {
        let options = [("sslmode", mode.to_owned()), ("sslrootcert", root.clone())];
        alpha.change(|settings| {
            let login = settings.rewind.as_mut().unwrap();
            login.options = options.iter().map(|(k, v)| ((*k).into(), v.clone())).collect();
            settings.replication.options = login.options.clone();
        });
        let mut source = alpha.upstream();
        source.conn_url = source.conn_url.replace("127.0.0.1", host);
        alpha.pg.source_history(&source, soon()).await
    };
    assert!(asked("verify-full", "localhost").await.is_ok());
    assert!(asked("verify-full", "127.0.0.1").await.is_err(), "the name is another");
    assert!(asked("verify-ca", "127.0.0.1").await.is_ok());
    assert!(asked("disable", "localhost").await.is_err(), "the server insists on TLS");

    // Both of the agent's clients bind the login to the channel, and give no password without that.
    use hathi_pgclient::session::{ConnectTarget, Session};
    let address =
        hathi_pgclient::conninfo::ServerAddress::from_url(&alpha.upstream().conn_url).unwrap();
    let mut login = alpha.pg.settings().superuser.clone();
    login.options = [("channel_binding".to_owned(), "require".to_owned())].into();
    let target = ConnectTarget::remote(&address, &login, 0).remove(0);
    let errors = async || {
        let wire = hathi_pgclient::wire::WireConnection::open(&target, &[], 1 << 20).await.err();
        [wire, Session::open(&target, soon()).await.err()]
    };
    assert_eq!(errors().await, [None, None]);
    for method in ["password", "trust"] {
        alpha.change(|settings| {
            settings.pg_hba = vec![format!("hostssl all all 127.0.0.1/32 {method}")]
        });
        alpha.pg.config_files.apply_configuration().await.unwrap();
        stop(&alpha, StopMode::Fast, false, None).await;
        alpha.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
        for error in errors().await {
            assert!(error.expect(method).to_string().contains("binding"), "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_sockets_are_used_if_configured() {
    let (alpha, beta) = Node::pair().await;
    beta.change(|settings| {
        settings.use_unix_socket = true;
        settings.use_unix_socket_repl = true;
        settings.pg_hba = vec!["local all all trust".into(), "local replication all trust".into()];
    });
    beta.pg.config_files.apply_configuration().await.unwrap();
    stop(&beta, StopMode::Fast, false, None).await;
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    let end = beta.pg.local_end(soon()).await.unwrap();
    assert_eq!((end.timeline, end.was_primary), (Timeline(1), false));
}

/// A cycle that observes the standby before the reload has reached its session repeats the change.
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_change_of_the_upstream_keeps_the_new_receiver() {
    let (primary, standby) = Node::pair().await;
    standby.streams().await;
    let mut upstream = primary.upstream();
    upstream.conn_url = upstream.conn_url.replace("127.0.0.1", "localhost");
    let receiver = async || {
        let of_new = "status = 'streaming' AND sender_host = 'localhost'";
        standby
            .sql(&format!("SELECT coalesce(max(pid), 0) FROM pg_stat_wal_receiver WHERE {of_new}"))
            .await
    };
    standby.pg.follow_by_reload(Some(&upstream), soon()).await.unwrap();
    eventually("the new stream", async || receiver().await != "0").await;
    let before = receiver().await;

    standby.pg.follow_by_reload(Some(&upstream), soon()).await.unwrap();
    // No event shows that a signal does not come. It came after 0.4 s.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(receiver().await, before);
}
