//! Faults around PostgreSQL that only an operator can mend. The member reports each one, its agent goes on, and the work
//! continues when the cause is gone.

use super::{faults, options};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::process::{alive, belonging_to, pause_pid, signal_pid};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, ClusterOptions, Store, osuser, rest, sql};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// Two nodes on etcd, of which none runs yet.
pub async fn two_nodes(dcs: Value) -> Cluster {
    let mut options = options(Store::Etcd { members: 1 });
    (options.nodes, options.dcs) = (2, dcs);
    Cluster::prepare(options).await
}

/// Nodes on etcd that have the file of a user of Patroni, of which none runs yet. No lag excludes a member.
pub async fn prepare_with_patronis_defaults(nodes: usize, mut dcs: Value) -> Cluster {
    dcs["maximum_lag_on_failover"] = json!(1_000_000_000);
    let local = json!({"postgresql": {"basebackup": {"checkpoint": "fast"}}});
    let plain = options(Store::Etcd { members: 1 }).with_patronis_defaults();
    Cluster::prepare(ClusterOptions { nodes, dcs, local, ..plain }).await
}

/// Waits until the standbys may take over. Returns the leader.
pub async fn ready(cluster: &Cluster) -> usize {
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await
}

/// Changes the file of node `i`, and waits until its agent has applied it.
pub async fn reload(cluster: &Cluster, i: usize, change: impl FnOnce(&mut Value)) {
    let reloads = || cluster.nodes[i].log_text().matches("configuration reloaded").count();
    let before = reloads();
    cluster.change_file(i, change);
    let is_done = || async { (reloads() > before).then_some(()).ok_or_else(String::new) };
    cluster.wait("the reload", is_done).await;
}

/// Starts all agents, makes the first node the leader, and writes a row that must survive.
async fn start(cluster: &mut Cluster) {
    (0..cluster.nodes.len()).for_each(|i| cluster.start_agent(i));
    let leader = ready(cluster).await;
    sql::query(cluster.nodes[leader].pg(), "CREATE TABLE kept AS SELECT 7").await.expect("a table");
    for i in 0..cluster.nodes.len() {
        shows(cluster, i, "TABLE kept", "7").await;
    }
    if leader != 0 {
        assert_eq!(switch_over(cluster, leader, 0).await, 200, "{}", cluster.report());
        ready(cluster).await;
    }
}

async fn switch_over(cluster: &Cluster, from: usize, to: usize) -> u16 {
    let order = json!({"leader": cluster.nodes[from].name, "candidate": cluster.nodes[to].name});
    cluster.send(from, "POST", "/switchover", order).await.expect("an answer").status
}

pub async fn shows(cluster: &Cluster, i: usize, query: &str, expected: &str) {
    let probe = || async {
        let value = sql::value(cluster.nodes[i].pg(), query).await?;
        if value == expected { Ok(()) } else { Err(value) }
    };
    cluster.wait(query, probe).await;
}

/// Merges this into the section `postgresql` of the dynamic configuration.
pub async fn configure(cluster: &Cluster, postgresql: Value) {
    let probe = || async {
        let answer = cluster.send(1, "PATCH", "/config", json!({"postgresql": postgresql})).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    };
    cluster.wait("a change of /config", probe).await;
}

/// Waits until `/patroni`, the metrics, `explain` and the log of a node report a problem with these words.
pub async fn reports(cluster: &Cluster, i: usize, kind: &str, words: &str) {
    let has = |text: String, part: &str| if text.contains(part) { Ok(()) } else { Err(text) };
    let probe = || async {
        has(cluster.get(i, "/patroni").await?.json()["problems"].to_string(), words)?;
        has(cluster.get(i, "/metrics").await?.body, &format!("kind=\"{kind}\"}} 1"))?;
        let mut explain = tokio::process::Command::new(cluster.hathi());
        explain.args(["ctl", "-c"]).arg(cluster.nodes[i].yaml());
        let output =
            explain.args(["explain", &cluster.nodes[i].name]).output().await.expect("hathi ctl");
        let text = String::from_utf8_lossy(&output.stdout);
        let is_told = text.lines().any(|line| line.contains("problem: ") && line.contains(words));
        if is_told { Ok(()) } else { Err(format!("{output:?}")) }
    };
    cluster.wait(&format!("the problem {kind}"), probe).await;
    cluster.logged(i, &format!("problem ({kind}): ")).await;
}

/// Waits until all members work, have the row and report nothing. Returns the leader.
async fn recovers(cluster: &Cluster) -> usize {
    for i in 0..cluster.nodes.len() {
        let probe = || async {
            let status = cluster.get(i, "/patroni").await?.json();
            status.get("problems").map_or(Ok(()), |problems| Err(problems.to_string()))
        };
        cluster.wait("no problems", probe).await;
        shows(cluster, i, "TABLE kept", "7").await;
    }
    ready(cluster).await
}

/// A login that only an emergency would have used is found wrong before one.
async fn a_refused_login_between_members_is_reported(test: &mut NetworkTest) -> Expected {
    let (cluster, standby) = (&test.cluster, test.replica());
    let login = json!({"username": rest::USER, "password": "dummy-other"});
    cluster.change_file(standby, |file| file["ctl"]["authentication"] = login);
    reports(cluster, standby, "unreachable", "refuses the login").await;
    Expected::CALM
}

fn succeeds(command: &mut Command) {
    assert!(command.status().expect("the program starts").success(), "{command:?}");
}

/// A file system of 256 MB. Only this thread and its children see it, so a killed test leaves no mount behind.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts it in place of a node's directory, and keeps the node's files. The agent's log stays on the other disk.
    pub fn under(cluster: &Cluster, i: usize) -> Self {
        let node = &cluster.nodes[i];
        let saved = node.dir.with_extension("saved");
        succeeds(Command::new("cp").arg("-a").arg(&node.dir).arg(&saved));
        // SAFETY: the call takes no pointers, and leaves the file descriptors shared.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNS) }, 0, "this test needs root");
        succeeds(Command::new("mount").args(["--make-rprivate", "/"]));
        succeeds(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=256m,mode=755", "tmpfs"])
                .arg(&node.dir),
        );
        osuser::give(&node.dir);
        succeeds(Command::new("cp").arg("-aT").arg(&saved).arg(&node.dir));
        std::os::unix::fs::symlink(node.dir.with_extension("log"), node.log()).expect("a link");
        Self(node.dir.clone())
    }

    pub fn fill(&self) {
        let mut ballast = File::create(self.0.join("ballast")).expect("a file");
        let full = std::io::copy(&mut std::io::repeat(1), &mut ballast).expect_err("a full disk");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    pub fn free(&self) {
        fs::remove_file(self.0.join("ballast")).expect("the ballast");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_of_the_primary_is_full() {
    let mut cluster = two_nodes(json!({})).await;
    let disk = SmallDisk::under(&cluster, 0);
    start(&mut cluster).await;
    let postmaster = cluster.nodes[0].postmaster();
    // A checkpoint needs space, and the one after a promotion may still be under way.
    sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await.expect("a checkpoint");
    disk.fill();
    reports(&cluster, 0, "disk_space", "0 MB left").await;
    disk.free();
    assert_eq!((recovers(&cluster).await, cluster.nodes[0].postmaster()), (0, postmaster));

    disk.fill();
    configure(&cluster, json!({"parameters": {"work_mem": "7MB"}})).await;
    reports(&cluster, 0, "configuration", "No space left").await;
    // The server starts again with its old files if they need no change. Otherwise the other member takes over.
    cluster.kill_postmaster(0);
    cluster.logged(0, "starting primary after failure").await;
    cluster.wait("a primary", || cluster.leader()).await;
    disk.free();
    recovers(&cluster).await;
    shows(&cluster, 0, "SHOW work_mem", "7MB").await;
}

/// The preferred standby has a full disk, and the other one lacks its watchdog at first. Only priority mode has a
/// preferred standby, which has to be replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_a_full_disk_comes_last() {
    let mut cluster = faults::prepare(3, json!({"synchronous_mode": true})).await;
    let disk = SmallDisk::under(&cluster, 1);
    let watchdog = json!({"mode": "required", "device": "/dev/no-such-watchdog"});
    cluster.change_file(1, |file| file["tags"] = json!({"sync_priority": 5}));
    cluster.change_file(2, |file| file["watchdog"] = watchdog);
    faults::start(&mut cluster).await;
    faults::key_has(&cluster, "sync", "node2").await;
    reports(&cluster, 2, "cannot_lead", "no-such-watchdog").await;
    disk.fill();
    let forecast = ["explain", "--if-lost", "node1"];
    prints(&cluster, &forecast, "node2 has a disk that is almost full").await;
    for words in ["switchover --force --candidate node2", "switchover --force"] {
        let (code, said) = cluster.run_ctl(0, words).await;
        assert!(code == 1 && said.contains("or give --yes-i-am-aware"), "{words}: {said}");
    }

    cluster.change_file(2, |file| file["watchdog"] = json!({"mode": "off"}));
    prints(&cluster, &forecast, "node3 would lead").await;
    faults::lose(&mut cluster, &[0]).await;
    faults::leads(&cluster, 2).await;
    // The cluster is strict, and the standby needs room to confirm a commit.
    disk.free();
    faults::mark(&cluster, 2, "later").await;
    faults::has_marks(&cluster, 2, "first later").await;
}

/// Repeats a command of `hathi ctl` until it prints these words.
async fn prints(cluster: &Cluster, arguments: &[&str], words: &str) {
    let probe = || async {
        let mut ctl = tokio::process::Command::new(cluster.hathi());
        ctl.args(["ctl", "-c"]).arg(cluster.nodes[0].yaml()).args(arguments);
        let output = format!("{:?}", ctl.stdin(Stdio::null()).output().await.expect("hathi ctl"));
        if output.contains(words) { Ok(()) } else { Err(output) }
    };
    cluster.wait(words, probe).await;
}

/// The embedded store shares the full disk, and the leader keeps its lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_of_the_embedded_store_is_full() {
    let mut cluster = Cluster::prepare(options(Store::Raft)).await;
    let disk = SmallDisk::under(&cluster, 0);
    start(&mut cluster).await;
    sql::query(cluster.nodes[0].pg(), "CHECKPOINT").await.expect("a checkpoint");
    disk.fill();
    // The entry is larger than the rest of the log's last page.
    configure(
        &cluster,
        json!({"parameters": {"work_mem": "7MB", "test.padding": "x".repeat(9000)}}),
    )
    .await;
    reports(&cluster, 0, "disk_space", "0 MB left").await;
    cluster.logged(0, "the store uses its reserve").await;
    disk.free();
    shows(&cluster, 0, "SHOW work_mem", "7MB").await;
    assert_eq!(recovers(&cluster).await, 0, "{}", cluster.report());
    // A write needs the vote of the first member now.
    cluster.kill_node(2);
    configure(&cluster, json!({"parameters": {"work_mem": "9MB"}})).await;
}

pub fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the mode");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_server_and_permissions_fail_in_turn() {
    let parameters = json!({"archive_mode": "on", "archive_command": "test ! -e ../no-archive"});
    let mut cluster = two_nodes(json!({"postgresql": {"parameters": parameters}})).await;
    start(&mut cluster).await;
    let (node, data) = (&cluster.nodes[0], cluster.nodes[0].data());

    let switch_wal = "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_create_restore_point('test')";
    fs::write(node.dir.join("no-archive"), "").expect("a file");
    sql::query(node.pg(), switch_wal).await.expect("a new segment");
    for mark in fs::read_dir(data.join("pg_wal/archive_status")).expect("the marks").flatten() {
        let earlier = SystemTime::now() - Duration::from_secs(3 * 3600);
        // A checkpoint may have removed an old mark.
        let _ = File::open(mark.path()).and_then(|mark| mark.set_modified(earlier));
    }
    reports(&cluster, 0, "archive", "the oldest for 18").await;
    fs::remove_file(node.dir.join("no-archive")).expect("the file");
    sql::query(node.pg(), switch_wal).await.expect("a new segment");
    assert_eq!(recovers(&cluster).await, 0);

    set_mode(&data.join("postgresql.conf"), 0o400);
    set_mode(&data, 0o500);
    configure(&cluster, json!({"parameters": {"work_mem": "5MB"}})).await;
    reports(&cluster, 0, "configuration", "Permission denied").await;
    set_mode(&data, 0o700);
    shows(&cluster, 0, "SHOW work_mem", "5MB").await;

    // postgresql.conf is written, and the next file is not: a directory can be neither replaced nor moved onto a file.
    let hba = data.join("pg_hba.conf");
    fs::write(data.join("pg_hba.conf.orig"), "").expect("a file");
    fs::rename(&hba, node.dir.join("hba"))
        .and_then(|()| fs::create_dir(&hba))
        .expect("an obstacle");
    configure(&cluster, json!({"parameters": {"work_mem": "8MB"}})).await;
    reports(&cluster, 0, "configuration", "pg_hba.conf").await;
    fs::remove_dir(&hba).and_then(|()| fs::rename(node.dir.join("hba"), &hba)).expect("the file");
    fs::remove_file(data.join("pg_hba.conf.orig")).expect("the file");
    shows(&cluster, 0, "SHOW work_mem", "8MB").await;

    let postmaster = cluster.nodes[1].postmaster().expect("a postmaster");
    pause_pid(postmaster);
    reports(&cluster, 1, "unresponsive", "does not answer").await;
    signal_pid(postmaster, Signal::CONT);
    assert_eq!(recovers(&cluster).await, 0);

    let needed = cluster.nodes[1].data().join("pg_notify");
    set_mode(&needed, 0);
    cluster.kill_postmaster(1);
    reports(&cluster, 1, "start", "PostgreSQL does not run").await;
    set_mode(&needed, 0o700);
    assert_eq!(recovers(&cluster).await, 0);

    set_mode(&data, 0);
    reports(&cluster, 0, "data_directory", "Permission denied").await;
    cluster.another_leader(0).await;
    set_mode(&data, 0o700);
    assert_eq!(recovers(&cluster).await, 1);
}

async fn a_primary_lets_no_new_session_in(test: &mut NetworkTest) -> Expected {
    let (cluster, primary, next) = (&test.cluster, test.primary, test.replica());
    let old = sql::connect(cluster.nodes[primary].pg(), PATIENCE).await.expect("a session");
    // Each login ends with an ordinary error.
    for statement in
        ["ALTER SYSTEM SET session_preload_libraries = 'absent_library'", "SELECT pg_reload_conf()"]
    {
        old.rows(statement, PATIENCE).await.expect(statement);
    }
    reports(cluster, primary, "sessions", "absent_library").await;
    let is_told = || async {
        let status = cluster.get(primary, "/primary").await?.status;
        let mut health = tokio::process::Command::new(cluster.hathi());
        health.args(["ctl", "-c"]).arg(cluster.nodes[primary].yaml()).arg("health");
        let output = health.output().await.expect("hathi ctl");
        let is_critical = status == 503 && output.status.code() == Some(2);
        if is_critical { Ok(()) } else { Err(format!("{status}, {output:?}")) }
    };
    cluster.wait("503, and a critical health", is_told).await;

    // Without a reload this takes effect at the next start, so the former primary can follow.
    old.rows("ALTER SYSTEM RESET session_preload_libraries", PATIENCE).await.expect("a reset");
    let order = json!({"candidate": cluster.nodes[next].name});
    let answer = cluster.send(next, "POST", "/failover", order).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", cluster.report());
    test.led_by(next).await;
    Expected::NEW_LEADER
}

/// The mounts of the process count, and not those of the agent, nor the directory in which it was started.
#[test]
fn a_read_only_file_system_is_found() {
    use hathi_postgres::data_dir::disk_space::find_read_only;
    use std::io::Read;
    use std::process::Stdio;

    let dir = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(dir.path().join("data/pg_wal")).expect("a directory");
    fs::write(dir.path().join("data/PG_VERSION"), "15\n").expect("a file");
    for (mode, place, cwd, expected) in [
        ("rw", "data", "data", None),
        ("ro", "data", "data", Some("the data directory")),
        ("ro", "data/pg_wal", "data", Some("pg_wal")),
        ("ro", ".", ".", None),
    ] {
        let script = r#"mount --bind -o "$1" "$0/$2" "$0/$2" && cd "$0/$3" && echo && exec cat"#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(dir.path()).args([mode, place, cwd]);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare");
        let ready = process.stdout.as_mut().expect("a pipe").read_exact(&mut [0]);
        let found = find_read_only(i32::try_from(process.id()).expect("a pid"));
        // The wait closes its input.
        process.wait().expect("its end");
        ready.expect("this test needs root");
        assert_eq!(found, expected, "{mode} at {place}, seen from {cwd}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_do_not_end() {
    let mut cluster = two_nodes(json!({})).await;
    let flag = |cluster: &Cluster, i: usize, script: &str| cluster.nodes[i].dir.join(script);
    for i in 0..2 {
        let waits = |script| {
            json!(format!(
                "sh -c 'while test -e {}; do sleep 0.2; done'",
                flag(&cluster, i, script).display()
            ))
        };
        cluster.change_file(i, |file| {
            file["postgresql"]["pre_promote"] = waits("pre_promote");
            file["postgresql"]["before_stop"] = waits("before_stop");
            file["postgresql"]["callbacks"] = json!({"on_role_change": waits("on_role_change")});
        });
    }
    start(&mut cluster).await;
    let working = cluster.nodes[1].file()["postgresql"]["pre_promote"].clone();
    cluster.change_file(1, |file| file["postgresql"]["pre_promote"] = "/no/such/script".into());
    reports(&cluster, 1, "cannot_lead", "pre_promote is missing").await;
    prints(&cluster, &["explain", "--if-lost", "node1"], "node2 cannot run its pre_promote").await;
    cluster.change_file(1, |file| file["postgresql"]["pre_promote"] = working);
    recovers(&cluster).await;
    let hold = |i, script| fs::write(flag(&cluster, i, script), "").expect("a file");

    let held = [(1, "pre_promote"), (0, "on_role_change")];
    held.iter().for_each(|(i, script)| hold(*i, script));
    let operator = async {
        for (i, script) in held {
            reports(&cluster, i, "script", script).await;
            if script == "on_role_change" {
                cluster.signal_agent(i, Signal::USR2);
                cluster.logged(i, "the replacement of the agent waits: a callback runs").await;
            }
            fs::remove_file(flag(&cluster, i, script)).expect("the file");
        }
    };
    assert_eq!(tokio::join!(switch_over(&cluster, 0, 1), operator).0, 200);
    cluster.logged(0, "replaces the previous agent").await;
    assert_eq!(recovers(&cluster).await, 1);

    configure(&cluster, json!({"script_timeout": 3, "parameters": {"work_mem": "6MB"}})).await;
    for i in 0..2 {
        shows(&cluster, i, "SHOW work_mem", "6MB").await;
    }
    let stopped = cluster.nodes[1].postmaster();
    hold(1, "before_stop");
    hold(0, "pre_promote");
    let order = json!({"leader": cluster.nodes[1].name, "candidate": cluster.nodes[0].name});
    let answer =
        rest::request("POST", cluster.nodes[1].api(), "/switchover", Some(&order), PATIENCE);
    // As with Patroni, the answer tells which member got the leader lock, not how its promotion ends.
    answer.await.expect("an answer");
    cluster.logged(1, "before_stop was not done within").await;
    cluster.logged(0, "pre_promote was not done within").await;
    assert_eq!(recovers(&cluster).await, 1);
    assert_ne!(cluster.nodes[1].postmaster(), stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_is_killed_during_a_base_backup() {
    let mut cluster = two_nodes(json!({})).await;
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.looks_healthy(0)).await;
    cluster.change_file(1, |file| file["postgresql"]["basebackup"] = json!({"max-rate": "32k"}));
    cluster.start_agent(1);
    let mark = cluster.nodes[1].data().with_extension("unfinished_copy");
    let first = cluster.nodes[1].data().join("backup_label");
    cluster
        .wait("a first file", || async { first.metadata().map_err(|why| why.to_string()) })
        .await;
    assert!(mark.exists());
    cluster.kill_agent(1);
    let is_copy = |pid: &u32| {
        fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"pg_basebackup\n")
    };
    let copies: Vec<u32> =
        belonging_to(&cluster.nodes[1].dir).into_iter().filter(is_copy).collect();
    assert!(!copies.is_empty(), "{}", cluster.report());
    cluster.change_file(1, |file| file["postgresql"]["basebackup"] = json!({}));
    cluster.start_agent(1);
    cluster.healthy().await;
    assert!(!mark.exists() && !copies.into_iter().any(alive));
}

steps! {
    full: a_refused_login_between_members_is_reported, a_primary_lets_no_new_session_in;
}
