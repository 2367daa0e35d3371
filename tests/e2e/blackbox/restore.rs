//! `hathi ctl restore` with a method of the user's own: a base backup and an archive in two directories.

use super::backup_tools::{
    attempt, execute, has_rows, insert, make_directory, run, take_base_backup, words, write_program,
};
use super::options;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::process::alive;
use hathi_test_support::{Cluster, Store, osuser, sql, yaml};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::{Child, Command};

/// Returns the words of `hathi ctl restore`.
pub(super) fn command(cluster: &Cluster, arguments: &str) -> Vec<String> {
    let (program, file) = (cluster.hathi().display(), cluster.nodes[0].yaml());
    words(format!("{program} ctl -c {} restore {arguments}", file.display()).trim())
}

/// Returns the time of a server in ISO 8601.
pub(super) async fn now(cluster: &Cluster, i: usize) -> String {
    execute(cluster, i, "SELECT to_json(now()) #>> '{}'").await
}

async fn restore(cluster: &Cluster, arguments: &str) -> String {
    run(cluster, &command(cluster, arguments), "").await
}

async fn is_refused(cluster: &Cluster, arguments: &str, expected: &str) {
    let printed = attempt(cluster, &command(cluster, arguments), "n\n").await;
    assert!(
        printed.as_ref().is_err_and(|why| why.contains(expected)),
        "{printed:?}\n{}",
        cluster.report()
    );
}

fn start_command(cluster: &Cluster, arguments: &str) -> Child {
    let words = command(cluster, arguments);
    let mut command = Command::new(&words[0]);
    osuser::as_server(command.args(&words[1..]).current_dir(cluster.dir()));
    command.spawn().expect("hathi ctl")
}

fn kill(mut command: Child) {
    command.kill().and_then(|()| command.wait()).expect("the end of hathi ctl");
}

/// Switches a behaviour of the method: `fails`, `holds-copy` or `holds-wal`.
fn switch(cluster: &Cluster, name: &str, is_on: bool) {
    let file = cluster.dir().join(name);
    if is_on { std::fs::write(file, "") } else { std::fs::remove_file(file) }.expect("a switch");
}

/// Waits until the method has copied the backup so many times, and returns the process of each time.
async fn runs_of_method(cluster: &Cluster, count: usize) -> Vec<u32> {
    let probe = || async {
        let text = std::fs::read_to_string(cluster.dir().join("notes/runs")).unwrap_or_default();
        let runs: Vec<u32> = text.lines().filter_map(|pid| pid.parse().ok()).collect();
        if runs.len() == count { Ok(runs) } else { Err(text) }
    };
    cluster.wait(&format!("{count} runs of the method"), probe).await
}

/// Returns what restores and upgrades have left beside the data directory of a node.
pub(super) fn beside_data(cluster: &Cluster, i: usize) -> Vec<PathBuf> {
    let node = &cluster.nodes[i];
    let prefix = format!("{}.", node.data().display());
    let permanent = ["raft", "pgpass", "users"].map(|it| node.data().with_extension(it));
    let entries = std::fs::read_dir(&node.dir).expect("the node's directory").flatten();
    let is_left = |path: &PathBuf| {
        let text = path.to_string_lossy();
        (text.starts_with(&prefix) || text.contains(".before-")) && !permanent.contains(path)
    };
    entries.map(|entry| entry.path()).filter(is_left).collect()
}

async fn all_have_rows(cluster: &Cluster, rows: &str) -> usize {
    let leader = cluster.healthy().await;
    for i in 0..cluster.nodes.len() {
        has_rows(cluster, i, rows).await;
    }
    leader
}

/// Returns the key `operation`, as a member has last read it.
pub(super) async fn operations(cluster: &Cluster, i: usize) -> Result<Value, String> {
    Ok(cluster.get(i, "/cluster?slots=true").await?.json()["operation"].clone())
}

/// Changes `/config`, again after a conflict with a member's write.
async fn patch_config(cluster: &Cluster, i: usize, change: Value) {
    let patch = || async {
        let answer = cluster.send(i, "PATCH", "/config", change.clone()).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    };
    cluster.wait("a change of /config", patch).await;
}

/// Starts a cluster with a backup and the rows 1 to 3. Returns it, its leader, and the times after the rows 1 and 2.
async fn cluster_with_backup(store: Store) -> (Cluster, usize, [String; 2]) {
    let mut cluster = Cluster::prepare(options(store)).await;
    let dir = cluster.dir().display().to_string();
    for name in ["archive", "backups", "notes"] {
        make_directory(&cluster, name);
    }
    let hold = |switch: &str| format!("while test -e {dir}/{switch}; do sleep 0.1; done");
    let script = format!(
        "#!/bin/sh -e\ncp -a {dir}/backups/base $HATHI_RESTORE_DIRECTORY\necho $$ >> {dir}/notes/runs\n{}\n\
         test ! -e {dir}/fails\n",
        hold("holds-copy")
    );
    write_program(&cluster.dir().join("method"), &script);
    let fetch = format!("touch {dir}/notes/replays; {}; cp {dir}/archive/%f %p", hold("holds-wal"));
    let change = json!({
        "bootstrap": {"mine": {"command": format!("{dir}/method"), "recovery_conf": {"restore_command": fetch}}},
        // An automatic ANALYZE commits, and would end a recovery that must find no commit after its target.
        "postgresql": {"parameters": {
            "archive_mode": "on", "archive_command": format!("cp %p {dir}/archive/%f"), "autovacuum": "off"
        }}
    });
    for i in 0..cluster.nodes.len() {
        cluster.change_file(i, |file| yaml::merge(file, &change));
        cluster.start_agent(i);
    }
    let leader = cluster.wait("standbys that may take over", || looks_ready(&cluster)).await;
    sql::query(cluster.nodes[leader].pg(), "CREATE TABLE rows (n int)").await.expect("a table");
    take_base_backup(&cluster, leader).await;
    let mut times = [String::new(), String::new()];
    for (row, time) in (1..).zip(&mut times) {
        insert(&cluster, leader, row).await;
        *time = now(&cluster, leader).await;
    }
    insert(&cluster, leader, 3).await;
    (cluster, leader, times)
}

/// The cluster is restored while its former leader is down, keeps its configuration and its old data, and is then
/// restored to a time that the first restore has discarded. A configuration that was saved between the two, with the
/// record of the first, changes only settings.
async fn back_and_forth(store: Store) {
    let (mut cluster, absent, [first, second]) = cluster_with_backup(store).await;
    cluster.stop_agent(absent).await;
    if let Some(pods) = &cluster.kubernetes {
        // A record lives as long as its Pod, and a new Pod has none.
        let path = format!("/api/v1/namespaces/default/pods/{}", cluster.nodes[absent].name);
        pods.api("PATCH", &path, Some(&json!({"metadata": {"annotations": null}}))).expect("a Pod");
    }
    let leader = cluster.another_leader(absent).await;
    let change = json!({"failsafe_mode": true, "postgresql": {"parameters": {"work_mem": "7MB"}}});
    patch_config(&cluster, leader, change).await;
    let is_synchronous = || async {
        let count = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        let count = sql::value(cluster.nodes[cluster.leader().await?].pg(), count).await?;
        if count == "1" { Ok(()) } else { Err(count) }
    };
    cluster.wait("a synchronous standby", is_synchronous).await;

    let printed = restore(&cluster, &format!("--time {first} --force")).await;
    has_rows(&cluster, leader, "1").await;
    assert_eq!(execute(&cluster, leader, "SHOW work_mem").await, "7MB");
    cluster.wait("a synchronous standby again", is_synchronous).await;
    insert(&cluster, leader, 8).await;
    let old = beside_data(&cluster, leader);
    assert!(printed.contains(&format!("rm -r {}", old[0].display())), "{printed}");
    cluster.start_agent(absent);
    assert_eq!(all_have_rows(&cluster, "1 8").await, leader, "{}", cluster.report());
    for i in 0..3 {
        let old = beside_data(&cluster, i);
        assert!(old.len() == 1 && old[0].join("global/pg_control").exists(), "{old:?}");
    }

    restore(&cluster, &format!("--time {first} --force")).await;
    runs_of_method(&cluster, 1).await;
    let mut saved = cluster.get(leader, "/config").await.expect("an answer").json();
    saved["restored"] = operations(&cluster, leader).await.expect("an answer")["restored"].clone();
    assert_eq!(saved["restored"]["step"], "done");
    saved["postgresql"]["parameters"]["work_mem"] = json!("9MB");
    let name = &cluster.nodes[absent].name;
    restore(&cluster, &format!("--time {second} --member {name} --force")).await;
    assert_eq!(all_have_rows(&cluster, "1 2").await, absent, "{}", cluster.report());

    let answer = cluster.send(leader, "PUT", "/config", saved).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
    let is_applied = || async {
        let size = sql::value(cluster.nodes[absent].pg(), "SHOW work_mem").await?;
        if size == "9MB" { Ok(()) } else { Err(size) }
    };
    cluster.wait("the saved settings", is_applied).await;
    insert(&cluster, absent, 9).await;
    assert_eq!(all_have_rows(&cluster, "1 2 9").await, absent, "{}", cluster.report());
}

macro_rules! on_stores {
    ($($name:ident: $store:expr,)*) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn $name() {
            back_and_forth($store).await;
        })*
    };
}

mod quick {
    use super::*;

    on_stores! {
        the_cluster_goes_back_in_time_and_forth_again: Store::Raft,
    }
}

mod long {
    use super::*;

    on_stores! {
        on_etcd: Store::Etcd { members: 1 },
        on_consul: Store::Consul { members: 1 },
        on_zookeeper: Store::ZooKeeper { members: 1 },
        on_redis: Store::Redis,
        on_kubernetes: Store::Kubernetes { endpoints: true },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_restore_changes_nothing_or_is_finished() {
    let (mut cluster, leader, [first, _]) = cluster_with_backup(Store::Raft).await;
    a_restore_that_is_refused_fails_or_is_cancelled_changes_nothing(&mut cluster, leader, &first)
        .await;
    cluster.forget_logs();
    for note in ["notes/runs", "notes/replays"] {
        std::fs::remove_file(cluster.dir().join(note)).expect("a note of the method");
    }
    a_restore_that_is_killed_at_each_step_is_finished(&mut cluster, &first).await;
}

async fn a_restore_that_is_refused_fails_or_is_cancelled_changes_nothing(
    cluster: &mut Cluster,
    leader: usize,
    first: &str,
) {
    let time = format!("--time {first}");
    let (standby, postmaster) = ((leader + 1) % 3, cluster.nodes[leader].postmaster());
    cluster.tag(standby, &json!({"nofailover": true})).await;
    for (arguments, expected) in [
        (String::new(), "to the end of the archive"),
        ("--time 2999-01-01".to_owned(), "is not in the past"),
        ("--method other".to_owned(), "no section bootstrap.other"),
        (format!("{time} --member {}", cluster.nodes[standby].name), "forbid it to lead"),
        (time.clone(), "Aborted restore"),
    ] {
        is_refused(cluster, &arguments, expected).await;
    }
    assert_eq!(cluster.nodes[leader].postmaster(), postmaster);

    let unlogged = "CREATE UNLOGGED TABLE kept AS SELECT 7 AS n";
    sql::query(cluster.nodes[leader].pg(), unlogged).await.expect("a table");
    switch(cluster, "fails", true);
    is_refused(cluster, &format!("{time} --force"), "goes on with its old data: bootstrap failed")
        .await;
    switch(cluster, "fails", false);
    assert_eq!(all_have_rows(cluster, "1 2 3").await, leader, "{}", cluster.report());
    is_refused(cluster, "--time 2020-01-01 --force", "the backup is newer than the target").await;
    assert_eq!(all_have_rows(cluster, "1 2 3").await, leader, "{}", cluster.report());
    assert_eq!(execute(cluster, leader, "SELECT n FROM kept").await, "7");
    patch_config(cluster, leader, json!({"pause": true})).await;
    is_refused(cluster, &format!("{time} --force"), "the cluster is paused").await;
    patch_config(cluster, leader, json!({"pause": null})).await;

    // No transaction ends after this time, so the recovery does not find it.
    insert(cluster, leader, 4).await;
    is_refused(
        cluster,
        &format!("--time {} --force", now(cluster, leader).await),
        "recovery ended before configured recovery target was reached",
    )
    .await;
    let leader = all_have_rows(cluster, "1 2 3 4").await;

    // The other members go on without the one that restored, and that one undoes its work when it returns.
    insert(cluster, leader, 5).await;
    switch(cluster, "holds-copy", true);
    let watching = start_command(cluster, &format!("{time} --force"));
    let copying = runs_of_method(cluster, 4).await[3];
    cluster.kill_agent(leader);
    restore(cluster, "--cancel").await;
    kill(watching);
    cluster.another_leader(leader).await;
    cluster.start_agent(leader);
    all_have_rows(cluster, "1 2 3 4 5").await;
    assert!(!alive(copying), "the command still runs");

    let watching = start_command(cluster, &format!("{time} --force"));
    runs_of_method(cluster, 5).await;
    restore(cluster, "--cancel").await;
    kill(watching);
    all_have_rows(cluster, "1 2 3 4 5").await;
    assert_eq!([0, 1, 2].map(|i| beside_data(cluster, i).len()), [0; 3]);
    cluster.tag(standby, &json!({})).await;
}

/// The command and the agents are killed at each step, and the restore is finished.
async fn a_restore_that_is_killed_at_each_step_is_finished(cluster: &mut Cluster, first: &str) {
    let leader = cluster.wait("standbys that may take over", || looks_ready(cluster)).await;
    // A leader that is killed archives nothing more.
    let finish =
        "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_logical_emit_message(false, '', '')";
    let last = execute(cluster, leader, finish).await;
    let is_archived =
        format!("SELECT 1 / (last_archived_wal >= '{last}')::int FROM pg_stat_archiver");
    cluster.wait("the archive", || sql::value(cluster.nodes[leader].pg(), &is_archived)).await;
    let arguments = format!("--time {first} --force");
    let restart = |cluster: &mut Cluster, nodes: &[usize]| {
        nodes.iter().for_each(|i| cluster.kill_agent(*i));
        nodes.iter().for_each(|i| cluster.start_agent(*i));
    };
    switch(cluster, "holds-copy", true);
    switch(cluster, "holds-wal", true);

    // A frozen member keeps the check from ending.
    let standby = (leader + 1) % 3;
    cluster.freeze_node(standby);
    let checking = start_command(cluster, &arguments);
    let has_record = || async {
        let all = operations(cluster, leader).await?;
        if all["restore"]["step"] == "checking" { Ok(()) } else { Err(all.to_string()) }
    };
    cluster.wait("the check", has_record).await;
    kill(checking);
    cluster.thaw_node(standby);
    assert_eq!(all_have_rows(cluster, "1 2 3 4 5").await, leader);

    let stopping = start_command(cluster, &arguments);
    cluster.logged(leader, "stopping PostgreSQL for the restore").await;
    kill(stopping);
    restart(cluster, &[leader]);

    // The data directory now looks like a whole backup, and has no target.
    let copying = runs_of_method(cluster, 1).await[0];
    restart(cluster, &[0, 1, 2]);
    runs_of_method(cluster, 2).await;
    assert!(!alive(copying), "the first command still runs");
    is_refused(cluster, "--method mine", "is under way").await;

    switch(cluster, "holds-copy", false);
    let replays = cluster.dir().join("notes/replays");
    cluster
        .wait("the replay", || async { replays.metadata().map_err(|why| why.to_string()) })
        .await;
    restart(cluster, &[leader]);
    cluster.logged(leader, "is recovering: the bootstrap goes on").await;
    assert!(cluster.leader().await.is_err(), "{}", cluster.report());
    switch(cluster, "holds-wal", false);

    for (node, line) in [
        (leader, "the backup is recovered"),
        (leader, "taking over with the restored data"),
        (standby, "setting the old data aside"),
    ] {
        cluster.logged(node, line).await;
        restart(cluster, &[node]);
    }
    restore(cluster, &arguments).await;
    all_have_rows(cluster, "1").await;
    runs_of_method(cluster, 2).await;
    assert_eq!([0, 1, 2].map(|i| beside_data(cluster, i).len()), [1; 3]);
}

/// Without a time, the whole archive is replayed. The latest timeline of the archive is not followed, because it is
/// not the cluster's. A recovery that ends at a gap fails, and leaves no timeline in the archive.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_without_any_data_is_restored() {
    let (mut cluster, leader, _) = cluster_with_backup(Store::Etcd { members: 1 }).await;
    let switch_wal =
        "SELECT pg_walfile_name(pg_switch_wal()) || ' ' || (pg_current_wal_insert_lsn() - '0/0')";
    let switched = execute(&cluster, leader, switch_wal).await;
    let (segment, next) = switched.split_once(' ').expect("two words");
    // The position is a little after the beginning of the next segment.
    let next = next.parse::<u64>().expect("a position") >> 20 << 20;
    let etcd = cluster.etcd.as_ref().expect("etcd");
    let is_published = || async {
        let status = etcd.value(&format!("/service/{}/status", yaml::SCOPE)).unwrap_or_default();
        let archived =
            serde_json::from_str::<Value>(&status).unwrap_or_default()["archived"].as_u64();
        if archived >= Some(next) { Ok(()) } else { Err(status) }
    };
    cluster.wait("the position of the archive", is_published).await;
    let (archive, hidden) = (cluster.dir().join("archive"), cluster.dir().join("hidden"));
    std::fs::rename(archive.join(segment), &hidden).expect("a gap");
    is_refused(&cluster, "--method mine --force", "the archive has a gap").await;
    assert_eq!(all_have_rows(&cluster, "1 2 3").await, leader, "{}", cluster.report());
    assert!(!archive.join("00000002.history").exists());
    std::fs::rename(&hidden, archive.join(segment)).expect("the segment returns");

    for i in [(leader + 1) % 3, (leader + 2) % 3, leader] {
        cluster.stop_agent(i).await;
        std::fs::remove_dir_all(cluster.nodes[i].data()).expect("the data go");
    }
    for i in 0..3 {
        cluster.start_agent(i);
        let answers = || cluster.get(i, "/patroni");
        cluster.wait("the agent", answers).await;
    }
    let trial = cluster.dir().join("archive/00000002.history");
    std::fs::write(trial, "1\t0/28\ta trial restore\n").expect("a history file");
    let printed = restore(&cluster, "--method mine --force").await;
    assert!(printed.contains("recovery ended at"), "{printed}");
    all_have_rows(&cluster, "1 2 3").await;
}
