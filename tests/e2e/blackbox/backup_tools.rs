//! Runs the files of config-examples/backup with the real pgBackRest and the real Barman: a standby is made from a backup,
//! and the cluster is restored to a point in time. Only addresses and paths of the page are replaced.
//!
//! The backup host of Barman is this machine. So a small script stands for ssh: it runs its command here.

use super::options;
use super::restore::{command, now};
use hathi_test_support::process::alive;
use hathi_test_support::{Cluster, ClusterOptions, Store, osuser, postgresql, sql, yaml};
use serde_json::{Value, json};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The data directory of the examples.
const DATA_DIR: &str = "/var/lib/postgresql/hathi-main";

/// Returns a file of config-examples/backup, with other values.
fn example(name: &str, values: &[(&str, String)]) -> String {
    let file = crate::checkout().join("config-examples/backup").join(name);
    let text = std::fs::read_to_string(file).expect(name);
    values.iter().fold(text, |text, (there, here)| {
        assert!(text.contains(there), "{there:?} is not in the example any more: {text}");
        text.replace(there, here)
    })
}

/// Adds an example to the file of node `i`.
fn add_to_file(cluster: &Cluster, i: usize, text: &str) {
    let change = hathi_config::parse_yaml("the example", text);
    let change = change.unwrap_or_else(|problem| panic!("{problem:?}: {text}"));
    cluster.change_file(i, |file| yaml::merge(file, &change));
}

/// Makes an empty directory of the cluster's that belongs to the servers' user.
pub(super) fn make_directory(cluster: &Cluster, name: &str) -> PathBuf {
    let path = cluster.dir().join(name);
    std::fs::create_dir(&path).expect("a directory");
    osuser::give(&path);
    path
}

/// Writes a file that the servers' user may run.
pub(super) fn write_program(path: &Path, text: &str) {
    std::fs::write(path, text).expect("a script");
    std::fs::set_permissions(path, Permissions::from_mode(0o755)).expect("its mode");
    osuser::give(path);
}

/// Runs a program as the servers' user, with these answers on its standard input, and returns what it prints.
pub(super) async fn run(cluster: &Cluster, words: &[String], answers: &str) -> String {
    let done = attempt(cluster, words, answers).await;
    done.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()))
}

/// The same, for a program that may fail.
pub(super) async fn attempt(
    cluster: &Cluster,
    words: &[String],
    answers: &str,
) -> Result<String, String> {
    let input = cluster.dir().join("answers");
    std::fs::write(&input, answers).expect("the answers");
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .env("HOME", cluster.dir())
        .current_dir(cluster.dir())
        .stdin(Stdio::from(File::open(&input).expect("the answers")));
    osuser::as_server(&mut command);
    let output = tokio::task::spawn_blocking(move || command.output()).await.expect("a thread");
    let output = output.unwrap_or_else(|why| panic!("{words:?}: {why}; scripts/setup installs it"));
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(printed) } else { Err(format!("{words:?}: {printed}{errors}")) }
}

pub(super) fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

fn replication_password(cluster: &Cluster) -> String {
    let file = cluster.nodes[0].file();
    let password = file["postgresql"]["authentication"]["replication"]["password"].as_str();
    password.expect("a password").to_owned()
}

/// Returns the URL with which a client of the replication protocol logs in to node `i`.
pub(super) fn replication_url(cluster: &Cluster, i: usize) -> String {
    format!("postgres://replicator:{}@{}", replication_password(cluster), cluster.nodes[i].pg())
}

/// Copies node `i` into the directory `backups/base` of the cluster.
pub(super) async fn take_base_backup(cluster: &Cluster, i: usize) {
    let file = cluster.nodes[i].file();
    let backup = format!(
        "{}/pg_basebackup -c fast -N -D backups/base -d {}",
        file["postgresql"]["bin_dir"].as_str().expect("a directory"),
        replication_url(cluster, i)
    );
    run(cluster, &words(&backup), "").await;
}

pub(super) async fn execute(cluster: &Cluster, i: usize, text: &str) -> String {
    let done = sql::value(cluster.nodes[i].pg(), text).await;
    done.unwrap_or_else(|why| panic!("{text}: {why}\n{}", cluster.report()))
}

pub(super) async fn insert(cluster: &Cluster, i: usize, row: u32) {
    let text = format!("INSERT INTO rows VALUES ({row}) RETURNING n");
    assert_eq!(execute(cluster, i, &text).await, row.to_string());
}

pub(super) async fn has_rows(cluster: &Cluster, i: usize, rows: &str) {
    cluster
        .wait(&format!("the rows {rows}"), || async {
            let all = "SELECT string_agg(n::text, ' ' ORDER BY n) FROM rows";
            let found = sql::value(cluster.nodes[i].pg(), all).await?;
            if found == rows { Ok(()) } else { Err(found) }
        })
        .await;
}

/// Starts the first node, and makes a table with one row.
async fn start_first(cluster: &mut Cluster) {
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.leader()).await;
    let table = "CREATE TABLE rows (n int)";
    sql::query(cluster.nodes[0].pg(), table).await.expect("a table");
    insert(cluster, 0, 1).await;
}

/// Returns the label of the backup from which this node was made.
async fn label_of_copy(cluster: &Cluster, i: usize) -> String {
    let file = cluster.nodes[i].data().join("backup_label.old");
    cluster
        .wait("the label of the backup", || async {
            std::fs::read_to_string(&file).map_err(|why| why.to_string())
        })
        .await
}

/// Restores the cluster, and checks that the nodes have the rows from before the moment, and go on.
async fn restore_to(cluster: &Cluster, moment: &str) {
    run(cluster, &command(cluster, &format!("--time {moment}")), "y\n").await;
    assert_eq!(cluster.healthy().await, 0, "{}", cluster.report());
    insert(cluster, 0, 9).await;
    has_rows(cluster, 1, "1 2 9").await;
}

/// Starts a cluster with the example of pgBackRest. It has the rows 1 and 2, a backup, and standbys that are made from that.
/// Returns it with the beginning of a command for the first node.
async fn cluster_with_pgbackrest(options: ClusterOptions) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(options).await;
    let repository = make_directory(&cluster, "repository").display().to_string();
    let program = |cluster: &Cluster, i: usize| {
        let file = cluster.nodes[i].dir.join("pgbackrest.conf");
        format!("pgbackrest --config={} --stanza", file.display())
    };
    for i in 0..3 {
        let node = &cluster.nodes[i];
        let home = node.dir.display().to_string();
        let global = format!("[global]\nlock-path={home}/lock\nlog-level-file=off\n");
        let port = format!("pg1-port={}\npg1-user={}", node.pg_port, sql::SUPERUSER);
        let file = example(
            "pgbackrest.conf",
            &[
                ("[global]\n", global),
                ("/var/lib/pgbackrest", repository.clone()),
                (DATA_DIR, node.data().display().to_string()),
                ("pg1-port=5432", port),
                ("/var/run/postgresql", home.clone()),
            ],
        );
        std::fs::write(node.dir.join("pgbackrest.conf"), file).expect("pgbackrest.conf");
        let program = program(&cluster, i);
        add_to_file(&cluster, i, &example("pgbackrest.yml", &[("pgbackrest --stanza", program)]));
    }
    // The embedded store begins with all of its members. The other two get no data before there is a backup.
    let trigger = cluster.dir().join("backup-is-made");
    let waits = format!("sh -c 'until test -e {}; do sleep 0.1; done; false'", trigger.display());
    for i in [1, 2] {
        let change = json!({
            "bootstrap": {"method": "none"},
            "postgresql": {"create_replica_methods": ["waits", "pgbackrest", "basebackup"], "waits": {"command": waits}}
        });
        cluster.change_file(i, |file| yaml::merge(file, &change));
        cluster.start_agent(i);
    }
    start_first(&mut cluster).await;
    let stanza = format!("{}=main", program(&cluster, 0));
    run(&cluster, &words(&format!("{stanza} stanza-create")), "").await;
    run(&cluster, &words(&format!("{stanza} backup")), "").await;
    insert(&cluster, 0, 2).await;
    std::fs::write(&trigger, "").expect("a file");
    cluster.healthy().await;
    has_rows(&cluster, 1, "1 2").await;
    let label = label_of_copy(&cluster, 1).await;
    assert!(label.contains("pgBackRest"), "{label}");
    (cluster, stanza)
}

/// The newest backup is of the history that the cluster left, so the standby is made by the next method.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn pgbackrest_makes_a_standby_and_restores_a_point_in_time() {
    let (cluster, stanza) = cluster_with_pgbackrest(options(Store::Raft)).await;
    let moment = now(&cluster, 0).await;
    insert(&cluster, 0, 3).await;
    run(&cluster, &words(&format!("{stanza} --type=full backup")), "").await;
    restore_to(&cluster, &moment).await;
    cluster.logged(1, "pgbackrest made no usable copy").await;
    let label = label_of_copy(&cluster, 1).await;
    assert!(label.contains("pg_basebackup"), "{label}");

    // The same method, with its `{time}`, also restores the whole archive.
    run(&cluster, &words(&format!("{stanza} --type=full backup")), "").await;
    insert(&cluster, 0, 10).await;
    run(&cluster, &command(&cluster, "--again"), "y\n").await;
    has_rows(&cluster, 1, "1 2 9 10").await;
}

/// The hooks keep the archive going. A backup of the old version makes no standby, and the one that the hook takes
/// does.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn pgbackrest_follows_a_major_upgrade_from_14() {
    // The pgBackRest of Debian 12 knows no version after 15.
    let (cluster, stanza) = cluster_with_pgbackrest(options(Store::Raft).postgresql(14)).await;
    let (dir, program) = (cluster.dir().display(), cluster.hathi().display());
    let hook = |name: &str, text: String| {
        write_program(&cluster.dir().join(name), &format!("#!/bin/sh\n{text}\n"))
    };
    hook("archive", format!("{stanza} stanza-upgrade --no-online"));
    hook(
        "backup",
        format!("until test -e {dir}/may-back-up; do sleep 0.1; done; {stanza} --type=full backup"),
    );
    let ctl = |arguments: String| {
        words(&format!("{program} ctl -c {} {arguments}", cluster.nodes[0].yaml().display()))
    };
    let upgrade =
        format!("upgrade --force --to 15 --bin-dir {}", postgresql::programs(15).display());
    let refusal = attempt(&cluster, &ctl(upgrade.clone()), "").await.expect_err("no hook");
    assert!(refusal.contains("give --archive-hook"), "{refusal}");

    let upgrade = ctl(format!("{upgrade} --archive-hook {dir}/archive --backup-hook {dir}/backup"));
    let copy_again = async |method: &str| {
        let file = cluster.nodes[1].data().join("backup_label.old");
        let before = std::fs::read_to_string(file).unwrap_or_default();
        run(
            &cluster,
            &ctl(format!("reinit {} {} --force --full", yaml::SCOPE, cluster.nodes[1].name)),
            "",
        )
        .await;
        let is_new = || async {
            let label = label_of_copy(&cluster, 1).await;
            if label != before && label.contains(method) { Ok(()) } else { Err(label) }
        };
        cluster.wait(&format!("a copy by {method}"), is_new).await;
        cluster.healthy().await;
    };
    let before_the_backup = async {
        let is_waiting = || async {
            let text = cluster.get(0, "/cluster").await?.body;
            if text.contains("runs any backup hook") { Ok(()) } else { Err(text) }
        };
        cluster.wait("the new version", is_waiting).await;
        insert(&cluster, 0, 3).await;
        copy_again("pg_basebackup").await;
        std::fs::write(cluster.dir().join("may-back-up"), "").expect("a file");
    };
    let (printed, ()) = tokio::join!(run(&cluster, &upgrade, ""), before_the_backup);
    assert!(!printed.contains("Take a full backup") && !printed.contains("by hand"), "{printed}");
    assert_eq!(execute(&cluster, 0, "SELECT failed_count FROM pg_stat_archiver").await, "0");
    copy_again("pgBackRest").await;
    has_rows(&cluster, 1, "1 2 3").await;
}

/// The latest backup is newer than the target of the restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn barman_makes_a_standby_and_restores_a_point_in_time() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    let mut cluster = Cluster::prepare(options).await;
    let home = make_directory(&cluster, "barman").display().to_string();
    let programs = make_directory(&cluster, "bin");
    let ssh = format!(
        "#!/bin/sh\n# ssh [OPTION...] [USER@]HOST [OPTION...] COMMAND...\nexport HOME={home}\nhost=\n\
         while [ $# -gt 0 ]; do\n  case \"$1\" in\n  -[eilop]) shift 2 ;;\n  -*) shift ;;\n  \
         *) [ -z \"$host\" ] || break; host=$1; shift ;;\n  esac\ndone\nexec sh -c \"$*\"\n"
    );
    write_program(&programs.join("ssh"), &ssh);
    let user = run(&cluster, &words("id -un"), "").await;
    let ports = format!("port={},{}", cluster.nodes[0].pg_port, cluster.nodes[1].pg_port);
    let server = example(
        "barman.conf",
        &[
            ("host=10.0.0.1,10.0.0.2", "host=127.0.0.1,127.0.0.1".into()),
            ("port=5432,5432", ports),
            (
                "user=barman",
                format!("user={} password={}", sql::SUPERUSER, sql::SUPERUSER_PASSWORD),
            ),
            (
                "user=streaming_barman",
                format!("user=replicator password={}", replication_password(&cluster)),
            ),
        ],
    );
    let global = format!(
        "[barman]\nbarman_user = {}\nbarman_home = {home}\nbarman_lock_directory = {home}\n\
         log_file = {home}/log\npath_prefix = {}\n",
        user.trim(),
        yaml::bin_dir()
    );
    std::fs::write(format!("{home}/.barman.conf"), global + &server).expect("the configuration");
    let path = programs.display();
    let ssh = ("ssh barman@", format!("env PATH={path}:/usr/bin:/bin ssh barman@"));
    let script = example("barman-restore", std::slice::from_ref(&ssh));
    write_program(&programs.join("barman-restore"), &script);
    let here = |cluster: &Cluster, i: usize| {
        [
            ("barman-wal-", format!("PATH={path}:$PATH barman-wal-")),
            ssh.clone(),
            ("/usr/local/bin", path.to_string()),
            (DATA_DIR, cluster.nodes[i].data().display().to_string()),
        ]
    };
    for i in 0..2 {
        add_to_file(&cluster, i, &example("barman.yml", &here(&cluster, i)));
    }
    // The section comes when Barman is ready, so that no backup fails.
    let mut section = Value::Null;
    for i in 0..2 {
        cluster.change_file(i, |file| {
            section = file.as_object_mut().and_then(|it| it.remove("backup")).expect("the section");
        });
    }
    let barman =
        |text: &str| [words(&format!("{path}/ssh backup-host barman")), words(text)].concat();
    start_first(&mut cluster).await;
    // It makes its directories, and accepts WAL from then on.
    run(&cluster, &barman("cron"), "").await;
    execute(&cluster, 0, "SELECT pg_switch_wal()").await;
    cluster
        .wait("Barman is ready for a backup", || async {
            attempt(&cluster, &barman("archive-wal main"), "").await?;
            attempt(&cluster, &barman("check main"), "").await
        })
        .await;
    cluster.change_file(0, |file| file["backup"] = section);
    cluster.logged(0, "the backup succeeded").await;
    insert(&cluster, 0, 2).await;
    cluster.start_agent(1);
    cluster.healthy().await;
    has_rows(&cluster, 1, "1 2").await;
    assert!(cluster.nodes[1].data().join(".barman-recover.info").exists(), "Barman made it");

    // The script takes a backup only if it ended in an earlier second.
    execute(&cluster, 0, "SELECT 1 FROM pg_sleep(1)").await;
    let moment = now(&cluster, 0).await;
    insert(&cluster, 0, 3).await;
    let (code, printed) = cluster.run_ctl(0, "backup").await;
    assert_eq!(code, 0, "{printed}\n{}", cluster.report());
    restore_to(&cluster, &moment).await;
}

/// Of three methods one fails half-way and one hangs; the third is used, and meanwhile the member says what failed. A
/// bootstrap script that fails half-way leaves the cluster to another member.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_script_that_fails_or_hangs_is_followed_by_the_next_method() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    let mut cluster = Cluster::prepare(options).await;
    let dir = cluster.nodes[0].dir.clone();
    let data = cluster.nodes[0].data().display().to_string();
    let (half, hangs, pid) = (dir.join("half.sh"), dir.join("hangs.sh"), dir.join("pid"));
    let text = format!(
        "#!/bin/sh\nmkdir -p {data}/base\necho 15 > {data}/PG_VERSION\necho no luck\nexit 3\n"
    );
    write_program(&half, &text);
    write_program(&hangs, &format!("#!/bin/sh\necho $$ > {}\nexec sleep 100000\n", pid.display()));
    let change = json!({
        "bootstrap": {"method": "half", "half": {"command": half}},
        "postgresql": {
            "create_replica_methods": ["half", "hangs", "basebackup"],
            "half": {"command": half, "keep_data": true, "no_params": true},
            "hangs": {"command": hangs, "no_params": true},
            // Slow enough that the state during the copy can be seen.
            "basebackup": [{"max-rate": "5M"}],
            "replica_method_timeout": 5
        }
    });
    cluster.change_file(0, |file| yaml::merge(file, &change));
    cluster.start_agent(0);
    let status = cluster.await_end(0).await;
    assert!(!status.success(), "{status}\n{}", cluster.report());
    cluster.logged(0, "Failed to bootstrap cluster: bootstrap failed: exit status: 3").await;
    cluster.logged(0, "bootstrap: no luck").await;

    // `hathi init` lets only the first member create the cluster.
    cluster.change_file(1, |file| yaml::merge(file, &json!({"bootstrap": {"permit_file": null}})));
    cluster.start_agent(1);
    cluster.wait("the other member creates the cluster", || cluster.leader()).await;
    cluster.start_agent(0);
    for expected in ["half: ", "hangs: "] {
        cluster
            .wait(&format!("the failure of {expected}"), || async {
                let status = cluster.get(0, "/patroni").await?.json();
                let failure = status["copy_failure"].as_str().unwrap_or_default();
                if failure.starts_with(expected) { Ok(()) } else { Err(status.to_string()) }
            })
            .await;
    }
    let process = std::fs::read_to_string(&pid).expect("the script ran");
    assert!(!alive(process.trim().parse().expect("its pid")), "the script still hangs");
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
    cluster.logged(0, "hangs made no usable copy").await;
    cluster
        .wait("no failure any more", || async {
            match cluster.get(0, "/patroni").await?.json()["copy_failure"].clone() {
                Value::Null => Ok(()),
                failure => Err(failure.to_string()),
            }
        })
        .await;
    let timeline = "SELECT timeline_id FROM pg_control_checkpoint()";
    assert_eq!(execute(&cluster, 1, timeline).await, "1", "the leader led all the time");
}
