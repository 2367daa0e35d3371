//! Rewinds that are cut short or begin in an unusual state, with each release of PostgreSQL.

use super::node::{Node, eventually, soon, stop};
use hathi_dcs::{Deadline, Timeline};
use hathi_model::effects::{CloneMethod, StartMode, StopMode};
use hathi_model::observation::UnfinishedRewind;
use hathi_model::ports::Postgres;
use hathi_test_support::postgresql;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_release {
    ($test:ident: $($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            $test($major, &postgresql::programs($major)).await;
        })*
    };
}

mod full {
    use super::*;

    on_each_release! {
        a_rewind_is_cut_short:
        cut_short_on_13 = 13,
        cut_short_on_14 = 14,
        cut_short_on_15 = 15,
        cut_short_on_16 = 16,
        cut_short_on_17 = 17,
        cut_short_on_18 = 18,
        cut_short_on_19 = 19,
    }

    on_each_release! {
        standbys_past_a_fork_are_rewound:
        past_a_fork_on_13 = 13,
        past_a_fork_on_14 = 14,
        past_a_fork_on_15 = 15,
        past_a_fork_on_16 = 16,
        past_a_fork_on_17 = 17,
        past_a_fork_on_18 = 18,
        past_a_fork_on_19 = 19,
    }

    /// Before PostgreSQL 15, the agent itself fetches WAL for a server whose configuration is outside of its data directory.
    #[tokio::test(flavor = "multi_thread")]
    async fn archived_wal_is_fetched_through_a_shell_on_14() {
        let (alpha, beta, command) = fork_with_archived_wal(14).await;
        let file = alpha.pg.settings().config_file();
        let line = format!("restore_command = '{command}'\n");
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &line).unwrap();
        alpha.pg.rewind(&beta.upstream()).await.unwrap();
    }
}

/// The function with which pg_rewind fetches the files.
const FETCH: &str = "FUNCTION pg_read_binary_file(text, bigint, bigint, boolean)";
/// The one with which it reads the control file of the source.
const FETCH_CONTROL: &str = "FUNCTION pg_read_binary_file(text)";

/// As long as pg_rewind has changed nothing, its failure leaves a directory that can be started. Afterwards the
/// directory is marked, and no server starts in it, also with the next agent. No other primary can finish the rewind,
/// and a new copy ends all that.
async fn a_rewind_is_cut_short(major: u32, programs: &Path) {
    let node = |name| {
        let node = Node::new(name);
        node.change(|settings| settings.bin_dir = Some(programs.to_owned()));
        node
    };
    let (alpha, beta) = (node("alpha"), node("beta"));
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    alpha.slot("beta").await;
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    beta.pg.promote(&[], soon()).await.unwrap();
    eventually("it takes writes", async || beta.try_sql("CREATE TABLE t()").await.is_ok()).await;
    beta.pg.checkpoint(soon()).await.unwrap();
    beta.slot("alpha").await;
    alpha.sql("CREATE TABLE old_way AS SELECT generate_series(1, 1000)").await;
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;

    let allow = async |what: &str, yes: bool| {
        let change = if yes { "GRANT" } else { "REVOKE" };
        let whom = if yes { "TO" } else { "FROM" };
        beta.sql(&format!("{change} EXECUTE ON {what} {whom} rewinder")).await;
    };
    for function in [FETCH, FETCH_CONTROL] {
        allow(function, false).await;
        let refused = alpha.pg.rewind(&beta.upstream()).await.unwrap_err().to_string();
        assert!(refused.contains("permission denied"), "{refused}");
        assert_eq!(alpha.observe().await.unfinished_rewind, None, "nothing was written on {major}");
        allow(function, true).await;
    }

    // The check before the rewind does not open the files of relations.
    let relation = beta.data().join("base/1/999999");
    std::fs::write(&relation, [0; 8192]).unwrap();
    std::fs::set_permissions(&relation, PermissionsExt::from_mode(0o000)).unwrap();
    let cut = alpha.pg.rewind(&beta.upstream()).await.unwrap_err().to_string();
    std::fs::remove_file(relation).unwrap();
    assert!(cut.contains("Permission denied"), "{cut}");
    let unfinished = UnfinishedRewind { source: "beta".into(), timeline: Timeline(2) };
    assert_eq!(alpha.observe().await.unfinished_rewind, Some(unfinished.clone()), "{major}");
    let next = alpha.another_agent();
    for agent in [&alpha, &next] {
        for how in [StartMode::AsPrimary, StartMode::AsStandby(Some(beta.upstream()))] {
            let refused = agent.pg.start(how, soon()).await.unwrap_err().to_string();
            assert!(refused.contains("a rewind to beta did not finish"), "{refused}");
        }
        let refused = agent.pg.recover_in_single_user_mode().await.unwrap_err().to_string();
        assert!(refused.contains("a rewind to beta did not finish"), "{refused}");
    }
    let mut other = beta.upstream();
    other.name = "gamma".into();
    let refused = next.pg.rewind(&other).await.unwrap_err().to_string();
    assert!(refused.contains("so none to gamma"), "{refused}");
    assert_eq!(next.observe().await.unfinished_rewind, Some(unfinished), "{major}");

    next.pg.clone_from(&beta.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    assert_eq!(next.observe().await.unfinished_rewind, None);
    next.pg.start(StartMode::AsStandby(Some(beta.upstream())), soon()).await.unwrap();
    next.streams().await;
    assert!(next.try_sql("SELECT * FROM old_way").await.is_err(), "the old way is gone");
}

/// The result of pg_rewind has all its WAL, and has replayed none or a part of it when its source is lost. Another
/// pg_rewind would let the replay begin at a later checkpoint.
async fn an_unreplayed_result_is_not_rewound_again(is_started: bool) {
    let (alpha, beta) = Node::pair().await;
    // The checkpoint of a base backup would be a special case, which `blackbox::timelines` has.
    alpha.sql("CHECKPOINT").await;
    alpha.sql("CREATE TABLE shared()").await;
    eventually("it has the checkpoint", async || beta.try_sql("TABLE shared").await.is_ok()).await;
    let promote = async |node: &Node| {
        node.pg.promote(&[], soon()).await.unwrap();
        let write = format!("CREATE TABLE {}()", node.upstream().name);
        eventually("it takes writes", async || node.try_sql(&write).await.is_ok()).await;
        node.pg.checkpoint(soon()).await.unwrap();
    };
    beta.sql("SELECT pg_create_physical_replication_slot('keeps_wal', true)").await;
    promote(&beta).await;
    let gamma = Node::new("gamma");
    beta.slot("gamma").await;
    gamma.pg.clone_from(&beta.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    gamma.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    promote(&gamma).await;
    beta.sql("CREATE TABLE lost()").await;
    let last = beta.sql("SELECT pg_walfile_name(pg_current_wal_lsn())").await;
    alpha.sql("CREATE TABLE old_way()").await;
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;
    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    if is_started {
        let waits = alpha.data().with_file_name("waits");
        let hold =
            format!("[ $1 != {last} ] || {{ touch {}; sleep 600; }}; exit 1", waits.display());
        let command = format!("{} %f", alpha.script("hold", &hold).display());
        alpha.change(|it| drop(it.recovery_conf.insert("restore_command".into(), command)));
        alpha.pg.start(StartMode::AsStandby(None), Deadline::in_ms(1000)).await.unwrap();
        eventually("the replay is at the last segment", async || waits.exists()).await;
        stop(&alpha, StopMode::Fast, false, None).await;
    }
    alpha.pg.rewind(&beta.upstream()).await.unwrap();
    assert_eq!(alpha.observe().await.unfinished_rewind, None, "the same source does no harm");

    let refused = alpha.pg.rewind(&gamma.upstream()).await.unwrap_err().to_string();
    assert!(refused.contains("has not become consistent"), "{refused}");
    let unfinished = UnfinishedRewind { source: "gamma".into(), timeline: Timeline(2) };
    assert_eq!(alpha.another_agent().observe().await.unfinished_rewind, Some(unfinished));
}

/// The data still have their `backup_label`.
#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_was_never_started_is_not_rewound_again() {
    an_unreplayed_result_is_not_rewound_again(false).await;
}

/// The control file has a backup start location.
#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_was_stopped_in_its_replay_is_not_rewound_again() {
    an_unreplayed_result_is_not_rewound_again(true).await;
}

/// A new primary is lost before its first checkpoint, and two standbys have more of its WAL than its successor. Their last
/// restartpoint is still on the first timeline, and they have the history file of the third. One is stopped, and one killed.
async fn standbys_past_a_fork_are_rewound(major: u32, programs: &Path) {
    let [alpha, beta, stopped, killed] = ["alpha", "beta", "stopped", "killed"].map(|name| {
        let node = Node::new(name);
        node.change(|settings| {
            settings.bin_dir = Some(programs.to_owned());
            settings.parameters.insert("shared_buffers".into(), "32MB".into());
        });
        node
    });
    let follow = async |node: &Node, source: &Node| {
        node.pg.start(StartMode::AsStandby(Some(source.upstream())), soon()).await.unwrap();
        node.streams().await;
    };
    let write = async |node: &Node, table: &str, readers: &[&Node]| {
        let (create, read) = (format!("CREATE TABLE {table}()"), format!("TABLE {table}"));
        eventually("it takes writes", async || node.try_sql(&create).await.is_ok()).await;
        for reader in readers {
            eventually(table, async || reader.try_sql(&read).await.is_ok()).await;
        }
    };
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    for node in [&beta, &stopped, &killed] {
        alpha.slot(node.name).await;
        node.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    }
    follow(&beta, &alpha).await;
    for node in [&alpha, &stopped, &killed] {
        beta.slot(node.name).await;
    }
    // The checkpoint after a promotion is spread, and waits a tenth of a second for each of these pages.
    alpha
        .sql("CREATE TABLE pages WITH (fillfactor = 10) AS SELECT generate_series(1, 40000)")
        .await;
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;

    beta.sql("SELECT pg_promote()").await;
    for node in [&alpha, &stopped, &killed] {
        follow(node, &beta).await;
    }
    write(&beta, "shared", &[&alpha]).await;
    alpha.pg.promote(&[], soon()).await.unwrap();
    write(&alpha, "new_way", &[]).await;
    alpha.pg.checkpoint(soon()).await.unwrap();
    // The replay of a dropped table moves the minimum recovery point, here to the segment after that of the fork.
    for sql in ["SELECT pg_switch_wal()", "CREATE TABLE dropped()", "DROP TABLE dropped"] {
        beta.sql(sql).await;
    }
    write(&beta, "old_way", &[&stopped, &killed]).await;
    stop(&stopped, StopMode::Fast, false, None).await;
    killed.kill_postmaster();

    for node in [&stopped, &killed] {
        node.exited().await;
        let history = "pg_wal/00000003.history";
        std::fs::copy(alpha.data().join(history), node.data().join(history)).unwrap();
        let control = node.pg.control(soon()).await.unwrap();
        let timelines = (control.checkpoint_timeline, control.min_recovery_timeline);
        assert_eq!(timelines, (Timeline(1), Some(Timeline(2))), "{} on {major}", node.name);
        let end = node.observe().await.storage.wal_end.expect("the end of the WAL");
        assert!(end.timeline == Timeline(2) && end.lsn >= control.min_recovery_end, "{end:?}");

        node.pg.rewind(&alpha.upstream()).await.unwrap();
        follow(node, &alpha).await;
        write(&alpha, node.name, &[node]).await;
        node.sql("SELECT FROM shared, new_way").await;
        assert!(node.try_sql("TABLE old_way").await.is_err(), "the old way is gone");
    }
}

/// The files of a primary have no recovery parameters.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_rewind_of_a_primary_has_the_restore_command() {
    let (alpha, beta, command) = fork_with_archived_wal(15).await;
    alpha.change(|settings| {
        settings.recovery_conf = [("restore_command".into(), command.clone())].into()
    });
    alpha.pg.rewind(&beta.upstream()).await.unwrap();
}

/// Returns a stopped primary that lacks a segment which its rewind needs, its successor, and the command that fetches it.
async fn fork_with_archived_wal(major: u32) -> (Node, Node, String) {
    let (alpha, beta) = (Node::new("alpha"), Node::new("beta"));
    for node in [&alpha, &beta] {
        node.change(|settings| settings.bin_dir = Some(postgresql::programs(major)));
    }
    alpha.change(|settings| settings.config_dir = alpha.dir.path().join("conf"));
    alpha.pg.bootstrap().await.unwrap();
    alpha.pg.post_bootstrap().await.unwrap();
    alpha.slot("beta").await;
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
    beta.streams().await;
    beta.pg.promote(&[], soon()).await.unwrap();
    eventually("it takes writes", async || beta.try_sql("CREATE TABLE t()").await.is_ok()).await;
    beta.pg.checkpoint(soon()).await.unwrap();
    alpha.sql("CREATE TABLE old_way()").await;
    let segment = alpha.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)").await;
    let (wal, archive) = (alpha.data().join("pg_wal"), alpha.dir.path());
    for file in std::fs::read_dir(&wal).unwrap().flatten().filter(|it| it.path().is_file()) {
        std::fs::copy(file.path(), archive.join(file.file_name())).unwrap();
    }
    stop(&alpha, StopMode::Fast, true, None).await;
    alpha.exited().await;
    std::fs::remove_file(wal.join(segment)).unwrap();
    let command = format!("case %f in *) cp {}/%f %p;; esac", archive.display());
    (alpha, beta, command)
}
