//! A standby ends its stream, whatever holds its replay, and follows again.

use super::node::{Node, eventually, soon};
use hathi_model::effects::{CloneMethod, StartMode};
use hathi_model::ports::Postgres;
use hathi_test_support::postgresql;
use std::path::Path;

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_release {
    ($($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            a_detached_standby_confirms_nothing(&postgresql::programs($major)).await;
        })*
    };
}

mod full {
    use super::*;

    on_each_release! {
        detaches_on_13 = 13,
        detaches_on_14 = 14,
        detaches_on_15 = 15,
        detaches_on_16 = 16,
        detaches_on_17 = 17,
        detaches_on_18 = 18,
        detaches_on_19 = 19,
    }
}

const COMMIT: &str = "INSERT INTO t VALUES (1)";
const DELAY: &str = "recovery_min_apply_delay";
const RECEIVERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walreceiver'";

async fn shows(node: &Node, query: &str, expected: &str) {
    eventually(query, async || node.try_sql(query).await.is_ok_and(|value| value == expected))
        .await;
}

async fn start_standby(standby: &Node, primary: &Node) {
    primary.slot(standby.name).await;
    standby.pg.clone_from(&primary.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    standby.pg.start(StartMode::AsStandby(Some(primary.upstream())), soon()).await.unwrap();
    standby.streams().await;
}

async fn a_detached_standby_confirms_nothing(programs: &Path) {
    let (alpha, beta) = (Node::new("alpha"), Node::new("beta"));
    for node in [&alpha, &beta] {
        node.change(|settings| {
            settings.bin_dir = Some(programs.to_owned());
            for name in ["max_standby_streaming_delay", "max_standby_archive_delay"] {
                settings.parameters.insert(name.into(), "-1".into());
            }
        });
    }
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    alpha.sql("CREATE TABLE t (n int); CREATE TABLE report ()").await;
    start_standby(&beta, &alpha).await;
    alpha.change(|settings| settings.synchronous = true);
    alpha.pg.set_sync_names(Some("beta"), soon()).await.unwrap();

    detach_and_follow(&alpha, &beta, "RecoveryWalStream", async {}).await;

    beta.sql("SELECT pg_wal_replay_pause()").await;
    let resume = async {
        beta.sql("SELECT pg_wal_replay_resume()").await;
    };
    detach_and_follow(&alpha, &beta, "RecoveryPause", resume).await;

    let set_delay = |delay: &str| {
        beta.change(|settings| {
            settings.recovery_conf.insert(DELAY.into(), delay.into());
        });
    };
    set_delay("1h");
    beta.pg.follow_by_reload(Some(&alpha.upstream()), soon()).await.unwrap();
    detach_and_follow(&alpha, &beta, "RecoveryApplyDelay", async { set_delay("0") }).await;

    let reader = beta.client().await;
    reader.batch_execute("BEGIN; TABLE report").await.unwrap();
    alpha.sql("DROP TABLE report").await;
    detach_and_follow(&alpha, &beta, "relation", async {}).await;
    assert!(reader.batch_execute("SELECT 1").await.is_err(), "the reader was not ended");
}

/// Detaches `beta` while its startup process has this wait event. A commit on `alpha` has to wait until `release` has freed
/// the replay, and `beta` follows again.
async fn detach_and_follow(
    alpha: &Node,
    beta: &Node,
    event: &str,
    release: impl Future<Output = ()>,
) {
    let replay = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    eventually(event, async || {
        alpha.sql(COMMIT).await;
        beta.sql(replay).await == event
    })
    .await;
    beta.streams().await;

    beta.pg.detach(soon()).await.expect(event);
    assert_eq!(beta.sql(RECEIVERS).await, "0", "{event}");
    let client = alpha.client().await;
    let commit = hathi_tasks::spawn(async move { client.batch_execute(COMMIT).await });
    shows(alpha, "SELECT count(*) FROM pg_stat_replication", "0").await;
    shows(alpha, "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'", "t")
        .await;
    release.await;
    assert_eq!(beta.sql(RECEIVERS).await, "0", "{event}");
    assert!(!commit.is_finished(), "{event}: a commit was confirmed");

    beta.pg.follow_by_reload(Some(&alpha.upstream()), soon()).await.unwrap();
    eventually("the commit is confirmed", async || commit.is_finished()).await;
    commit.await.unwrap().unwrap();
}

/// `restore_command` is left out when a detached standby turns to the next leader, and then comes back.
#[tokio::test(flavor = "multi_thread")]
async fn the_archive_is_back_under_the_next_leader() {
    let (alpha, beta) = Node::pair().await;
    let gamma = Node::new("gamma");
    gamma.change(|settings| {
        settings.recovery_conf.insert("restore_command".into(), "false".into());
    });
    start_standby(&gamma, &alpha).await;
    gamma.pg.detach(soon()).await.unwrap();
    // With this table the next leader is not behind the detached standby.
    alpha.sql("CREATE TABLE t (n int)").await;
    shows(&beta, "SELECT count(*) FROM t", "0").await;
    beta.pg.promote(&[], soon()).await.unwrap();

    let has_archive = || {
        let file = std::fs::read_to_string(gamma.data().join("postgresql.conf")).unwrap();
        file.lines().any(|line| line.starts_with("restore_command") && line.contains("false"))
    };
    assert!(has_archive());
    gamma.observe().await;
    // Without its slot the standby cannot stream yet.
    gamma.pg.follow_by_reload(Some(&beta.upstream()), soon()).await.unwrap();
    assert!(!has_archive());
    beta.slot("gamma").await;
    gamma.streams().await;
    eventually("the archive is back", async || {
        gamma.observe().await;
        has_archive() && gamma.sql("SHOW restore_command").await == "false"
    })
    .await;
}
