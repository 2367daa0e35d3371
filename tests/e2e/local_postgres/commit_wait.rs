//! The agent knows whether commits wait for standbys, whatever the checkpointer does.

use super::node::{Node, eventually, soon, stop};
use hathi_model::effects::{StartMode, StopMode};
use hathi_model::ports::Postgres;
use hathi_process::ProcessId;
use hathi_test_support::postgresql;
use rustix::process::Signal;

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_release {
    ($($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let node = Node::new("alpha");
            node.change(|settings| settings.bin_dir = Some(postgresql::programs($major)));
            node.pg.bootstrap().await.unwrap();
            node.pg.post_bootstrap().await.unwrap();
            node.change(|settings| settings.synchronous = true);
            names_count_when_commits_wait(&node).await;
            a_standby_needs_no_wait(&node, $major).await;
        })*
    };
}

mod full {
    use super::*;

    on_each_release! {
        proves_the_wait_on_13 = 13,
        proves_the_wait_on_14 = 14,
        proves_the_wait_on_15 = 15,
        proves_the_wait_on_16 = 16,
        proves_the_wait_on_17 = 17,
        proves_the_wait_on_18 = 18,
        proves_the_wait_on_19 = 19,
    }
}

/// Keeps the checkpointer from reading anything while this value lives. Its wait event stays that of an idle one.
struct BusyCheckpointer(ProcessId);

impl BusyCheckpointer {
    async fn of(node: &Node) -> Self {
        let query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'CheckpointerMain'";
        eventually("the checkpointer rests", async || !node.sql(query).await.is_empty()).await;
        let postmaster = ProcessId::of(node.postmaster_pid()).unwrap();
        let id = hathi_process::checkpointer(postmaster).unwrap();
        eventually("it sleeps at its latch", async || hathi_process::is_polling(id)).await;
        hathi_process::kill(id, Signal::STOP);
        eventually("it is stopped", async || id.alive().unwrap().state == 'T').await;
        Self(id)
    }
}

impl Drop for BusyCheckpointer {
    fn drop(&mut self) {
        hathi_process::kill(self.0, Signal::CONT);
    }
}

/// Commits, and returns whether the commit has waited. No standby exists.
async fn does_commit_wait(node: &Node) -> bool {
    const CANCEL: &str = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
                          WHERE wait_event = 'SyncRep' AND query LIKE '%''test''%'";
    let client = node.client().await;
    let commit = client.batch_execute(
        "SET synchronous_commit = on; SELECT pg_logical_emit_message(true, 'test', '')",
    );
    let mut commit = std::pin::pin!(commit);
    let has_waited = std::cell::Cell::new(false);
    let cancel = eventually("the commit waits", async || {
        let waits = CANCEL.replace("pg_cancel_backend(pid)", "1");
        has_waited.set(node.sql(&waits).await == "1");
        has_waited.get()
    });
    tokio::select! {
        done = &mut commit => done.unwrap(),
        () = cancel => {
            node.sql(CANCEL).await;
            commit.await.unwrap();
        }
    }
    has_waited.get()
}

async fn becomes_unproven(node: &Node, expected: bool) {
    let what = format!("is_unproven is {expected}");
    eventually(&what, async || node.observe().await.replication.is_unproven == expected).await;
}

async fn shows_names(node: &Node, names: &str) {
    eventually(names, async || node.sql("SHOW synchronous_standby_names").await == names).await;
}

async fn names_count_when_commits_wait(node: &Node) {
    node.observe().await;
    let busy = BusyCheckpointer::of(node).await;
    node.pg.set_sync_names(Some("beta"), soon()).await.unwrap();
    let seen = node.observe().await.replication;
    assert_eq!((seen.names.as_str(), seen.is_unproven), ("beta", true));
    assert!(!does_commit_wait(node).await, "this release does not need its checkpointer");
    drop(busy);
    becomes_unproven(node, false).await;
    assert!(does_commit_wait(node).await);

    // Other names need no new proof, and a new agent gets its own from the commits.
    let busy = BusyCheckpointer::of(node).await;
    node.pg.set_sync_names(Some("gamma"), soon()).await.unwrap();
    assert!(!node.observe().await.replication.is_unproven);
    let successor = node.another_agent();
    assert!(successor.observe().await.replication.is_unproven);
    becomes_unproven(&successor, false).await;
    drop(busy);

    // An operator empties the names and restores them between two observations.
    node.sql("ALTER SYSTEM SET synchronous_standby_names = ''").await;
    node.sql("SELECT pg_reload_conf()").await;
    eventually("commits do not wait", async || !does_commit_wait(node).await).await;
    let busy = BusyCheckpointer::of(node).await;
    node.sql("ALTER SYSTEM RESET synchronous_standby_names").await;
    node.sql("SELECT pg_reload_conf()").await;
    shows_names(node, "gamma").await;
    becomes_unproven(node, true).await;
    drop(busy);
    becomes_unproven(node, false).await;
}

async fn a_standby_needs_no_wait(node: &Node, major: u32) {
    node.change(|settings| settings.waits_after_promotion = true);
    let restart_as_standby = async || {
        stop(node, StopMode::Fast, false, None).await;
        node.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
        becomes_unproven(node, false).await;
    };
    restart_as_standby().await;
    let busy = BusyCheckpointer::of(node).await;
    node.pg.set_sync_names(Some("beta"), soon()).await.unwrap();
    assert!(!node.observe().await.replication.is_unproven);
    // The promotion of PostgreSQL 19 does not end while that process is stopped.
    let busy = (major < 19).then_some(busy);
    node.pg.promote(&[], soon()).await.unwrap();
    assert!(does_commit_wait(node).await);
    drop(busy);

    restart_as_standby().await;
    node.sql("SELECT pg_promote()").await;
    eventually("an operator's primary waits for no standby", async || {
        node.observe().await;
        !does_commit_wait(node).await
    })
    .await;

    node.change(|settings| settings.waits_after_start = true);
    stop(node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert!(does_commit_wait(node).await, "in strict mode");
}
