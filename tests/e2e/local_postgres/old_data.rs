//! What stays of a member's data through a rewind or a new copy.

use super::node::{Node, eventually, soon, stop};
use hathi_model::effects::{CloneMethod, StartMode, StopMode};
use hathi_model::observation::DataDirContent;
use hathi_model::ports::Postgres;
use hathi_postgres::settings::ReplicaMethod;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Moves the data into a directory of this mode. If that cannot be written, they behave like a mount point.
fn move_data(node: &Node, mode: u32) -> std::path::PathBuf {
    let (parent, data) = (node.dir.path().join("parent"), node.dir.path().join("parent/data"));
    fs::create_dir(&parent).unwrap();
    fs::rename(node.data(), &data).unwrap();
    set_mode(&parent, mode);
    node.change(|settings| (settings.data_dir, settings.config_dir) = (data.clone(), data.clone()));
    data
}

async fn follows(node: &Node, source: &Node) {
    node.pg.start(StartMode::AsStandby(Some(source.upstream())), soon()).await.unwrap();
    node.streams().await;
}

async fn a_copy_replaces_the_data_only_when_it_is_whole(parent_mode: u32) {
    let (alpha, beta) = Node::pair().await;
    stop(&beta, StopMode::Fast, true, None).await;
    let data = move_data(&beta, parent_mode);
    let spaces = [&alpha, &beta].map(|node| node.dir.path().join("space"));
    let wal = beta.dir.path().join("wal");
    fs::rename(data.join("pg_wal"), &wal).unwrap();
    std::os::unix::fs::symlink(&wal, data.join("pg_wal")).unwrap();
    fs::create_dir(&spaces[0]).unwrap();
    alpha.sql(&format!("CREATE TABLESPACE space LOCATION '{}'", spaces[0].display())).await;
    alpha.sql("CREATE TABLE t TABLESPACE space AS SELECT 7").await;
    let table = data.join(alpha.sql("SELECT pg_relation_filepath('t')").await);
    let mapping = format!("{}={}", spaces[0].display(), spaces[1].display());
    beta.change(|settings| {
        settings.basebackup = vec![("tablespace-mapping".into(), Some(mapping))];
    });
    fs::write(data.join("server.key"), "mine").unwrap();
    fs::write(alpha.data().join("server.key"), "theirs").unwrap();
    let (source, method) = (alpha.upstream(), CloneMethod::FromScratch);
    assert_eq!(beta.pg.find_lack_of_room(&source, method, soon()).await, None);
    beta.pg.prove_source(&source, method).await.unwrap();
    beta.pg.clone_from(&source, method).await.unwrap();
    assert_eq!(beta.pg.prune_kept_data().len(), usize::from(parent_mode == 0o700));
    follows(&beta, &alpha).await;
    assert_eq!(beta.pg.prune_kept_data(), [""; 0]);
    assert_eq!(fs::read_to_string(data.join("server.key")).unwrap(), "mine");
    assert_eq!(data.join("pg_wal").canonicalize().unwrap(), wal);
    assert!(!wal.with_extension("before-copy").exists());
    stop(&beta, StopMode::Fast, true, None).await;

    // The agent ends in the middle of a copy.
    beta.change(|settings| settings.basebackup.push(("max-rate".into(), Some("32k".into()))));
    let copies = "SELECT count(*) FROM pg_stat_replication WHERE state = 'backup'";
    tokio::select! {
        ended = beta.pg.clone_from(&source, CloneMethod::BaseBackup) => panic!("{ended:?}"),
        () = eventually("it is copying", async || alpha.sql(copies).await == "1") => {}
    }
    let beta = beta.another_agent();
    beta.pg.undo_unfinished_copy(soon()).await;
    assert!(table.exists());
    beta.change(|settings| settings.basebackup.truncate(1));

    // The source cannot deliver a copy. A method that has not touched the data does not spoil them.
    fs::write(alpha.data().join("stray"), "x").unwrap();
    set_mode(&alpha.data().join("stray"), 0);
    assert!(alpha.pg.stray_file_problem().unwrap().what.contains("stray cannot be read"));
    let refusal = beta.pg.prove_source(&source, method).await.unwrap_err().to_string();
    assert!(refusal.contains("stray"), "{refusal}");
    beta.change(|settings| {
        let delta =
            ReplicaMethod { command: "false".into(), keep_data: true, ..Default::default() };
        settings.replica_methods.insert("delta".into(), delta);
        settings.create_replica_methods = ["delta", "false", "basebackup"].map(String::from).into();
    });
    let failure = beta.pg.clone_from(&source, CloneMethod::ConfiguredMethods).await.unwrap_err();
    assert!(failure.to_string().contains("stray"), "{failure}");
    assert_eq!(beta.observe().await.data_dir, DataDirContent::Present);
    follows(&beta, &alpha).await;
    assert_eq!(beta.sql("TABLE t").await, "7");

    beta.change(|settings| settings.create_replica_methods.truncate(2));
    let lack = beta.pg.find_lack_of_room(&source, method, soon()).await;
    assert_eq!(lack.is_some(), parent_mode != 0o700, "{lack:?}");
    // Otherwise the directory of the test could not be removed.
    set_mode(data.parent().unwrap(), 0o700);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_data_are_set_aside_for_a_copy() {
    a_copy_replaces_the_data_only_when_it_is_whole(0o700).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_data_that_cannot_be_renamed_stay_during_a_copy() {
    a_copy_replaces_the_data_only_when_it_is_whole(0o500).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_keeps_commits_and_own_files_and_checks_first() {
    for parent_mode in [0o700, 0o500] {
        let (alpha, beta) = Node::pair().await;
        // pg_rewind needs the last shared checkpoint, two segments before the end.
        alpha.sql("SELECT pg_create_physical_replication_slot('keeps_wal', true)").await;
        beta.pg.promote(&[], soon()).await.unwrap();
        let write = async || beta.try_sql("CREATE TABLE t()").await.is_ok();
        eventually("it takes writes", write).await;
        beta.pg.checkpoint(soon()).await.unwrap();
        beta.slot("alpha").await;
        alpha.sql("CREATE TABLE orders AS SELECT 'first order'::text").await;
        alpha.sql("BEGIN; INSERT INTO orders VALUES ('undone'); ROLLBACK").await;
        alpha.sql("SELECT pg_switch_wal()").await;
        alpha.sql("INSERT INTO orders VALUES ('last order')").await;
        let today = alpha.sql("SELECT (now() AT TIME ZONE 'UTC')::date").await;
        stop(&alpha, StopMode::Fast, true, None).await;
        alpha.exited().await;
        let data = move_data(&alpha, parent_mode);
        fs::write(beta.data().join("server.key"), "theirs").unwrap();
        fs::write(data.join("server.key"), "mine").unwrap();
        set_mode(&data.join("server.key"), 0o400);
        alpha.pg.keep_diverged_wal(&beta.upstream()).await;

        let socket = beta.data().join("socket");
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        assert!(beta.pg.stray_file_problem().unwrap().what.contains("socket is a socket"));
        let refusal = alpha.pg.rewind(&beta.upstream()).await.unwrap_err().to_string();
        assert!(refusal.contains("\"socket\"") || refusal.contains("/socket\""), "{refusal}");
        assert_eq!(alpha.observe().await.unfinished_rewind, None);
        fs::remove_file(socket).unwrap();
        assert_eq!(beta.pg.stray_file_problem(), None);

        alpha.pg.rewind(&beta.upstream()).await.unwrap();
        follows(&alpha, &beta).await;
        assert_eq!(fs::read_to_string(data.join("server.key")).unwrap(), "mine");
        let [note] = &alpha.pg.prune_kept_data()[..] else { panic!("not one note") };
        assert!(
            note.starts_with("2 transactions") && note.contains(&format!("to {today}")),
            "{note}"
        );
        let directory = note.rsplit_once(" in ").unwrap().1.split_once(": ").unwrap().0;
        assert_eq!(Path::new(directory).starts_with(&data), parent_mode != 0o700);
        for row in ["first order", "last order"] {
            let grep = std::process::Command::new("grep").args(["-rqF", row, directory]).status();
            assert!(grep.unwrap().success(), "{row}");
        }
        set_mode(data.parent().unwrap(), 0o700);
    }
}
