//! Start, stop, crash, adoption and freezing of a server.

use super::node::{Node, eventually, soon, stop};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::effects::{CloneMethod, PgError, StartMode, StartOutcome, StopMode, StopProgress};
use hathi_model::observation::{ControlState, HangStatus, ServerStatus};
use hathi_model::ports::Postgres;
use hathi_model::upstream::FollowChange;
use hathi_test_support::stall;
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// How long the observation of a frozen server may take. A slow machine needs a part of it to find the postmaster.
const FROZEN_LIMIT_MS: u64 = 4000;

/// The steps are reported in order and without delay. A checkpoint precedes the stop if that is wanted.
#[tokio::test(flavor = "multi_thread")]
async fn a_fast_stop_reports_its_steps() {
    let node = Node::primary("alpha").await;
    node.change(|settings| {
        settings.parameters.insert("log_checkpoints".into(), "on".into());
        settings.parameters.insert("work_mem".into(), "5MB".into());
    });
    node.pg.config_files.apply_configuration().await.unwrap();
    eventually("it logs checkpoints", async || node.sql("SHOW work_mem").await == "5MB").await;
    let requested_checkpoints = || {
        let log = std::fs::read_to_string(node.dir.path().join("server.log")).unwrap();
        // The checkpoint of the shutdown itself is not forced.
        let begins = log.lines().filter(|line| line.contains("checkpoint starting:"));
        begins.filter(|line| line.contains(" force wait")).count()
    };
    let client = node.client().await;
    let began = Instant::now();
    let steps = stop(&node, StopMode::Fast, true, None).await;
    assert!(
        matches!(
            steps.as_slice(),
            [StopProgress::SafePoint, StopProgress::ShutDown { checkpoint, previous }, StopProgress::Stopped]
                if checkpoint == previous
        ),
        "{steps:?}"
    );
    println!("fast stop took {:?}", began.elapsed());
    assert!(client.is_closed());
    let seen = node.observe().await;
    assert_eq!((seen.alive, seen.state, seen.server), (false, State::Stopped, ServerStatus::Down));
    let control = node.pg.control(soon()).await.unwrap();
    assert_eq!(control.state, ControlState::ShutDown);
    let StopProgress::ShutDown { checkpoint, .. } = steps[1] else { unreachable!() };
    assert_eq!(checkpoint, control.checkpoint);
    let end = node.pg.local_end(soon()).await.unwrap();
    assert!(end.was_primary && end.checkpoint_end.is_some_and(|end| end > checkpoint), "{end:?}");
    assert_eq!(stop(&node, StopMode::Fast, true, None).await, [StopProgress::Stopped], "twice");
    assert_eq!(requested_checkpoints(), 1);
    let began = Instant::now();
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    println!("start took {:?}", began.elapsed());
    stop(&node, StopMode::Fast, false, None).await;
    assert_eq!(requested_checkpoints(), 1, "none was wanted");
}

/// With an archive the WAL switch before the checkpoint is announced.
#[tokio::test(flavor = "multi_thread")]
async fn with_an_archive_the_switch_is_announced() {
    let node = Node::primary("alpha").await;
    stop(&node, StopMode::Fast, false, None).await;
    node.change(|settings| {
        settings.parameters.insert("archive_mode".into(), "on".into());
        settings.parameters.insert("archive_command".into(), "true".into());
    });
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    node.sql("CREATE TABLE t(x int)").await;
    let steps = stop(&node, StopMode::Fast, false, None).await;
    assert!(
        steps.iter().any(|step| matches!(step, StopProgress::ShutDown { checkpoint, previous } if previous < checkpoint)),
        "{steps:?}"
    );
}

/// The checkpoint before the stop has the same time limit.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_that_hangs_is_escalated() {
    let node = Node::primary("alpha").await;
    let steps = stop(&node, StopMode::Immediate, false, None).await;
    assert_eq!(steps, [StopProgress::SafePoint, StopProgress::Stopped]);
    let control = node.pg.control(soon()).await.unwrap();
    assert_eq!(control.state, ControlState::InProduction);
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    node.freeze();
    let steps = stop(&node, StopMode::Fast, true, Some(200)).await;
    assert_eq!(steps.last(), Some(&StopProgress::Stopped), "{steps:?}");
    assert_eq!(node.server_processes(), 0);
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    node.sql("SELECT 1").await;
}

/// The end of a postmaster, started here or adopted, is noticed at once, and it starts again.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_postmaster_is_noticed_and_started_again() {
    let (alpha, beta) = Node::pair().await;
    let began = Instant::now();
    beta.kill_postmaster();
    beta.exited().await;
    println!("exit noticed after {:?}", began.elapsed());
    let seen = beta.observe().await;
    assert_eq!((seen.alive, seen.state, seen.server), (false, State::Crashed, ServerStatus::Down));
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    println!("streams again after {:?}", began.elapsed());
    alpha.kill_postmaster();
    alpha.exited().await;
    assert_eq!(alpha.observe().await.state, State::Crashed);
    alpha.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    alpha.sql("CREATE TABLE t(x int)").await;
    assert_eq!(alpha.observe().await.state, State::Running);
}

/// Another agent adopts a running server and runs `on_start`, and the server outlives the first agent.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_is_adopted() {
    let node = Node::primary("alpha").await;
    let told = node.dir.path().join("told");
    node.script("callback.sh", &format!("echo \"$@\" >> {}", told.display()));
    let callback = node.dir.path().join("callback.sh").display().to_string();
    node.change(|settings| {
        settings.callbacks.insert("on_start".into(), callback);
    });
    let pid = node.postmaster_pid();
    let second = node.another_agent();
    let seen = second.pg.observe(soon()).await;
    assert_eq!((seen.state, seen.role, seen.alive), (State::Running, Role::Primary, true));
    assert!(matches!(seen.server, ServerStatus::Primary { .. }), "{seen:?}");
    eventually("on_start is told", async || {
        std::fs::read_to_string(&told).is_ok_and(|text| text == "on_start primary test\n")
    })
    .await;
    assert_eq!(node.postmaster_pid(), pid, "not restarted");
    node.kill_postmaster();
    second.exited().await;
    assert!(!second.pg.observe(soon()).await.alive);
}

/// The lockout of an upgrade ends with the agent that has begun it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lockout_that_was_left_behind_is_removed() {
    let node = Node::primary("alpha").await;
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start_without_clients(soon()).await.unwrap();
    let second = node.another_agent();
    eventually("the agent logs in", async || {
        matches!(second.pg.observe(soon()).await.server, ServerStatus::Primary { .. })
    })
    .await;
}

/// A frozen server costs the deadline, never more.
#[tokio::test(flavor = "multi_thread")]
async fn observing_a_frozen_server_keeps_the_deadline() {
    let node = Node::primary("alpha").await;
    node.observe().await;
    node.freeze_backends();
    stall::observe();
    let began = Instant::now();
    let seen = node.pg.observe(Deadline::in_ms(FROZEN_LIMIT_MS)).await;
    // A wait of its own for the server would be longer.
    let limit =
        Duration::from_millis(2 * FROZEN_LIMIT_MS) + stall::allowance(began, Instant::now());
    assert!(began.elapsed() < limit, "{:?}", began.elapsed());
    assert!(matches!(seen.server, ServerStatus::Unresponsive(_)), "{seen:?}");
    assert!(seen.alive && seen.is_primary, "what it was");
    node.freeze();
    let seen = node.pg.observe(Deadline::in_ms(FROZEN_LIMIT_MS)).await;
    assert!(matches!(seen.server, ServerStatus::Unresponsive(_)), "{seen:?}");
    assert!(
        node.pg.observer.observe_shared(Deadline::in_ms(100)).await.is_none_or(|seen| seen.alive)
    );
    node.thaw();
    eventually("it answers again", async || {
        matches!(node.observe().await.server, ServerStatus::Primary { .. })
    })
    .await;
}

/// The state after a stop by hand does not depend on whether the shutdown was observed.
#[tokio::test(flavor = "multi_thread")]
async fn an_observed_shutdown_is_no_failed_start() {
    let node = Node::primary("alpha").await;
    let postmaster = hathi_process::ProcessId::of(node.postmaster_pid()).unwrap();
    let checkpointer = hathi_process::checkpointer(postmaster).unwrap();
    hathi_process::kill(checkpointer, Signal::STOP);
    hathi_process::kill(postmaster, Signal::INT);
    eventually("it rejects logins", async || node.observe().await.state == State::Starting).await;
    hathi_process::kill(checkpointer, Signal::CONT);
    node.exited().await;
    assert_eq!(node.observe().await.state, State::Crashed);
}

/// Proves that the hooks work as the guard needs them: they are called first, at each start and end.
#[tokio::test(flavor = "multi_thread")]
async fn the_hooks_know_every_postmaster() {
    let node = Node::primary("alpha").await;
    let pid = node.postmaster_pid();
    stop(&node, StopMode::Fast, false, None).await;
    node.exited().await;
    let held = node.held.lock().unwrap().clone();
    let pids: Vec<_> = held.iter().map(|id| id.map(|id| id.pid)).collect();
    assert_eq!(pids, [Some(pid), None]);
}

/// Data may depend on a library that the server had, so the library is not left out, and the start ends at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_start_reports_the_reason() {
    let node = Node::primary("alpha").await;
    stop(&node, StopMode::Fast, false, None).await;
    let base = node.data().join("postgresql.base.conf");
    let text = std::fs::read_to_string(&base).unwrap();
    std::fs::write(&base, text + "shared_preload_libraries = 'no_such_library'\n").unwrap();
    // A start that is still under way at its deadline is no error.
    let error = node.pg.start(StartMode::AsPrimary, soon()).await.unwrap_err();
    assert!(error.to_string().contains("no_such_library"), "{error}");
    let seen = node.observe().await;
    assert_eq!((seen.alive, seen.state), (false, State::StartFailed));
    node.change(|settings| settings.bin_dir = Some("/no/such/place".into()));
    let error = node.pg.start(StartMode::AsPrimary, soon()).await.unwrap_err();
    assert!(error.to_string().contains("/no/such/place/postgres"), "{error}");
}

/// Pids of processes that are no postmaster do not prevent a start.
#[tokio::test(flavor = "multi_thread")]
async fn stale_pid_files_of_other_processes_are_ignored() {
    let node = Node::primary("alpha").await;
    let sockets = node.dir.path().join(format!(".s.PGSQL.{}.lock", node.pg.settings().port));
    let pid_file = node.data().join("postmaster.pid");
    let (socket_lock, lock) =
        (std::fs::read_to_string(&sockets).unwrap(), std::fs::read_to_string(&pid_file).unwrap());
    stop(&node, StopMode::Fast, false, None).await;
    let mut other = std::process::Command::new("sleep").arg("600").spawn().unwrap();
    let of_other = |text: &str| {
        let (_, rest) = text.split_once('\n').unwrap();
        format!("{}\n{rest}", other.id())
    };
    std::fs::write(&sockets, of_other(&socket_lock)).unwrap();
    let started = node.pg.start(StartMode::AsPrimary, soon()).await;
    assert!(started.is_ok(), "the socket's lock: {started:?}");
    stop(&node, StopMode::Fast, false, None).await;
    std::fs::write(&pid_file, of_other(&lock)).unwrap();
    assert!(!node.observe().await.alive, "another process is not our postmaster");
    let started = node.pg.start(StartMode::AsPrimary, soon()).await;
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(started.is_ok(), "postmaster.pid: {started:?}");
}

/// A commit that a server process acknowledges after its postmaster's death would be lost when another node becomes
/// the leader. So the server is not reported as down while such a process lives.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_survives_a_killed_postmaster() {
    let node = Node::primary("alpha").await;
    let client = node.client().await;
    // Busy in the executor, the process would not notice the death of its postmaster for hours.
    let query = hathi_tasks::spawn(async move {
        client.simple_query("SELECT count(*) FROM generate_series(1, 100000000000)").await
    });
    eventually("the query runs", async || {
        node.sql("SELECT count(*) FROM pg_stat_activity WHERE query ~ '10{5,}' AND state = 'active' AND pid <> pg_backend_pid()").await == "1"
    })
    .await;
    node.kill_postmaster();
    node.exited().await;
    assert_eq!(node.server_processes(), 0);
    assert_eq!(node.observe().await.server, ServerStatus::Down);
    assert!(query.await.unwrap().is_err());
}

/// An agent that adopts a running standby changes nothing on it, and reloads nothing.
#[tokio::test(flavor = "multi_thread")]
async fn an_adopted_standby_keeps_its_upstream() {
    let (alpha, beta) = Node::pair().await;
    beta.change(|settings| {
        settings.parameters.insert("archive_command".into(), "true".into());
        settings.parameters.insert("work_mem".into(), "5MB".into());
    });
    beta.pg.config_files.apply_configuration().await.unwrap();
    eventually("the reload arrives", async || beta.sql("SHOW work_mem").await == "5MB").await;
    assert_eq!(beta.sql("SHOW archive_command").await, "(disabled)");
    let loaded = beta.sql("SELECT pg_conf_load_time()").await;
    let file = beta.data().join("postgresql.conf");
    let before = std::fs::read_to_string(&file).unwrap();
    let second = beta.another_agent();
    let seen = second.pg.observe(soon()).await;
    assert_eq!((seen.state, seen.role), (State::Running, Role::Replica));
    second.pg.config_files.apply_configuration().await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), before);
    let change = second.pg.follow_change(Some(&alpha.upstream()), soon()).await;
    assert_eq!(change, FollowChange::Nothing);
    let pids = second.held.lock().unwrap().iter().map(|id| id.unwrap().pid).collect::<Vec<_>>();
    assert_eq!(pids, [beta.postmaster_pid()], "the guard is told at once");
    assert_eq!(beta.sql("SELECT pg_conf_load_time()").await, loaded, "no reload");
}

/// The wait can be cancelled without harm to the server.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_start_is_reported_as_starting() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    beta.change(|settings| {
        settings.use_slots = false;
        settings.recovery_conf.insert("restore_command".into(), "sleep 600; false".into());
    });
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    let how = StartMode::AsStandby(Some(alpha.upstream()));
    let started = beta.pg.start(how.clone(), Deadline::in_ms(3000)).await.unwrap();
    assert_eq!(started, StartOutcome::StillStarting);
    let seen = beta.observe().await;
    assert_eq!((seen.state, seen.server), (State::Starting, ServerStatus::Starting));
    assert!(seen.alive && !seen.is_primary);
    let pg = beta.pg.clone();
    let waiting = hathi_tasks::spawn(async move { pg.start(how, soon()).await });
    tokio::task::yield_now().await;
    beta.pg.cancel();
    assert_eq!(waiting.await.unwrap(), Err(PgError::Cancelled));
    assert!(beta.observe().await.alive, "cancelling never touches the postmaster");
    beta.pg.clear_cancel();
    let steps = stop(&beta, StopMode::Fast, true, Some(2000)).await;
    assert_eq!(steps.last(), Some(&StopProgress::Stopped), "{steps:?}");
    assert_eq!(beta.server_processes(), 0);
}

/// A server that starts as a standby forgets the synchronous names of its time as a primary. Commits do not wait for
/// them after the next promotion either.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_forgets_its_synchronous_standbys() {
    let node = Node::primary("alpha").await;
    node.change(|settings| settings.synchronous = true);
    node.pg.set_sync_names(Some("beta"), soon()).await.unwrap();
    assert_eq!(node.sql("SHOW synchronous_standby_names").await, "beta");
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    node.pg.promote(&[], soon()).await.unwrap();
    assert_eq!(node.sql("SHOW synchronous_standby_names").await, "");
    node.sql("CREATE TABLE waits_for_nobody(x int)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_wal_and_the_time_of_a_stop_are_reported() {
    let (alpha, beta) = Node::pair().await;
    let told = beta.pg.source_history(&alpha.upstream(), soon()).await.unwrap();
    let oldest = told.oldest.expect("who may rewind may list the directory");
    let name = alpha.sql("SELECT min(substr(name, 9)) FROM pg_ls_waldir()").await;
    let begins = u64::from_str_radix(&name[..8], 16).unwrap() << 32;
    let segment = u64::from_str_radix(&name[8..], 16).unwrap();
    assert_eq!(oldest.0, begins + segment * 16 * 1024 * 1024);
    assert_eq!(alpha.observe().await.fast_stop_ms, None);
    stop(&alpha, StopMode::Fast, true, None).await;
    let took = alpha.observe().await.fast_stop_ms.expect("it was stopped fast");
    assert!(took < 60_000, "{took} ms");
}

/// A report that holds back the replay, by its snapshot or by a lock, does not hold up a promotion.
#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_ends_sessions_that_delay_the_replay() {
    let (alpha, beta) = Node::pair().await;
    beta.change(|settings| {
        settings.parameters.insert("max_standby_streaming_delay".into(), "-1".into());
    });
    beta.pg.config_files.apply_configuration().await.unwrap();
    alpha.sql("CREATE TABLE old AS SELECT generate_series(1, 500) AS x").await;
    alpha.sql("CREATE TABLE gone AS SELECT 1 AS x").await;
    eventually("both tables are there", async || {
        beta.try_sql("SELECT x FROM gone").await == Ok("1".into())
    })
    .await;
    let (report, reader, idle) = (beta.client().await, beta.client().await, beta.client().await);
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM";
    report.simple_query(&format!("{begin} old")).await.unwrap();
    reader.simple_query("BEGIN; SELECT * FROM gone").await.unwrap();
    alpha.sql("DELETE FROM old").await;
    alpha.sql("VACUUM old").await;
    alpha.sql("DROP TABLE gone").await;
    alpha.sql("CREATE TABLE last AS SELECT 7 AS x").await;
    eventually("the replay stands still", async || {
        let waits = "SELECT count(*) FROM pg_stat_activity \
                     WHERE backend_type = 'startup' AND wait_event LIKE 'RecoveryConflict%'";
        beta.sql(waits).await == "1"
    })
    .await;
    stop(&alpha, StopMode::Fast, false, None).await;
    let began = Instant::now();
    beta.pg.promote(&[], soon()).await.unwrap();
    println!("promotion took {:?}", began.elapsed());
    assert_eq!(beta.sql("SELECT x FROM last").await, "7");
    assert!(report.is_closed() && reader.is_closed());
    assert!(idle.simple_query("SELECT 1").await.is_ok(), "one that holds back nothing stays");
}

/// Observes every half second for five seconds, and returns the last verdict on a hang.
async fn watch_for_a_hang(node: &Node) -> HangStatus {
    // A signal takes effect only when its process has run.
    eventually("it does not answer", async || {
        let seen = node.pg.observe(Deadline::in_ms(500)).await;
        matches!(seen.server, ServerStatus::Unresponsive(_))
    })
    .await;
    let end = Deadline::in_ms(5_000);
    loop {
        let seen = node.pg.observe(Deadline::in_ms(500)).await;
        assert!(matches!(seen.server, ServerStatus::Unresponsive(_)), "{seen:?}");
        if end.left().is_zero() {
            return seen.hang;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A lock that holds every login is no hang, a stopped postmaster ignores logins, and only a server whose sessions are
/// stopped too is silent. An immediate stop ends such a server.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_server_that_answers_no_session_hangs() {
    let node = Node::primary("alpha").await;
    let client = node.client().await;
    let lock = "BEGIN; LOCK pg_authid; \
                SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL) \
                WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    client.simple_query(lock).await.unwrap();
    let hang = watch_for_a_hang(&node).await;
    assert!(hang.silent_ms < 3_000 && !hang.ignores_logins, "{hang:?}");
    client.simple_query("COMMIT").await.unwrap();
    eventually("it answers again", async || {
        matches!(node.observe().await.server, ServerStatus::Primary { .. })
    })
    .await;

    node.freeze_postmaster();
    let hang = watch_for_a_hang(&node).await;
    assert!(hang.silent_ms < 1_000 && hang.ignores_logins, "{hang:?}");
    node.freeze_backends();
    let hang = watch_for_a_hang(&node).await;
    assert!(hang.silent_ms >= 4_000 && hang.ignores_logins, "{hang:?}");
    let steps = stop(&node, StopMode::Immediate, false, None).await;
    assert_eq!(steps.last(), Some(&StopProgress::Stopped));
    assert_eq!(node.server_processes(), 0);
}
