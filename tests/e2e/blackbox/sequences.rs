//! An upgrade, new copies and a restore in a row, on members whose WAL is in a directory of its own.

use super::backup_tools::{
    execute, has_rows, insert, make_directory, run, take_base_backup, words, write_program,
};
use super::options;
use super::restore::{command, now};
use super::upgrade::upgrade;
use hathi_test_support::{Cluster, Store, sql, yaml};
use serde_json::json;

/// Waits until both members run this version with these rows, and checks that their WAL is outside of the data.
async fn both_have(cluster: &Cluster, major: u32, rows: &str) {
    assert_eq!(cluster.healthy().await, 0, "{}", cluster.report());
    for i in 0..2 {
        has_rows(cluster, i, rows).await;
        let version = "SELECT current_setting('server_version_num')::int / 10000";
        assert_eq!(execute(cluster, i, version).await, major.to_string());
        assert!(cluster.nodes[i].data().join("pg_wal").is_symlink(), "{}", cluster.report());
    }
}

/// A standby is copied before `--finish`; the backup from before the upgrade is restored, although the agent is killed
/// meanwhile; and the cluster is upgraded again.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_upgrade_is_undone_by_a_restore_and_made_again() {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(15);
    options.nodes = 2;
    let mut cluster = Cluster::prepare(options).await;
    let dir = cluster.dir().display().to_string();
    for name in ["archive", "backups", "notes"] {
        make_directory(&cluster, name);
    }
    let method = format!(
        "#!/bin/sh -e\ncp -a {dir}/backups/base $HATHI_RESTORE_DIRECTORY\ntouch {dir}/notes/copied\n\
         while test -e {dir}/holds; do sleep 0.1; done\n"
    );
    write_program(&cluster.dir().join("method"), &method);
    write_program(&cluster.dir().join("hook"), &format!("#!/bin/sh\necho >> {dir}/notes/hooks\n"));
    for i in 0..2 {
        let wal = cluster.nodes[i].dir.join("wal");
        let change = json!({
            "bootstrap": {
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, {"waldir": wal}, {"wal-segsize": 1}],
                "mine": {"command": format!("{dir}/method"), "recovery_conf": {"restore_command": format!("cp {dir}/archive/%f %p")}},
            },
            "postgresql": {
                "basebackup": {"waldir": wal},
                "parameters": {"archive_mode": "on", "archive_command": format!("cp %p {dir}/archive/%f")},
            },
        });
        cluster.change_file(i, |file| yaml::merge(file, &change));
        cluster.start_agent(i);
        cluster.wait("a leader", || cluster.leader()).await;
    }
    cluster.healthy().await;
    sql::query(cluster.nodes[0].pg(), "CREATE TABLE rows (n int)").await.expect("a table");
    take_base_backup(&cluster, 0).await;
    insert(&cluster, 0, 1).await;
    let time = now(&cluster, 0).await;
    insert(&cluster, 0, 2).await;

    let hook = format!("--archive-hook {dir}/hook");
    upgrade(&cluster, 17, &hook).await;
    let (program, file) = (cluster.hathi().display(), cluster.nodes[0].yaml());
    let reinit = format!(
        "{program} ctl -c {} reinit {} {} --full --force --wait",
        file.display(),
        yaml::SCOPE,
        cluster.nodes[1].name
    );
    run(&cluster, &words(&reinit), "").await;
    insert(&cluster, 0, 3).await;
    both_have(&cluster, 17, "1 2 3").await;

    let (holds, copied) = (cluster.dir().join("holds"), cluster.dir().join("notes/copied"));
    std::fs::write(&holds, "").expect("a switch");
    let _command = cluster.start_ctl(0, &format!("restore --time {time} --force"));
    cluster.wait("the backup", || async { copied.metadata().map_err(|why| why.to_string()) }).await;
    cluster.kill_agent(0);
    std::fs::remove_file(&holds).expect("a switch");
    cluster.start_agent(0);
    let printed = run(&cluster, &command(&cluster, ""), "").await;
    assert!(printed.contains("from 17 to 15"), "{printed}");
    both_have(&cluster, 15, "1").await;
    let hooks =
        std::fs::read_to_string(cluster.dir().join("notes/hooks")).expect("the hook's note");
    assert_eq!(hooks.lines().count(), 2, "for the upgrade, and for the restore");

    upgrade(&cluster, 17, &hook).await;
    insert(&cluster, 0, 4).await;
    both_have(&cluster, 17, "1 4").await;
}
