//! Files on disk: openraft's own test suite, torn records, damage.

use crate::log::LogStore;
use crate::state_storage::StateStorage;
use crate::types::Raft;
use openraft::StorageError;
use openraft::testing::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio::sync::broadcast;

struct Fresh;

impl StoreBuilder<Raft, LogStore, StateStorage, TempDir> for Fresh {
    async fn build(&self) -> Result<(TempDir, LogStore, StateStorage), StorageError<u64>> {
        let dir = tempfile::tempdir().expect("a directory");
        let log = LogStore::open(dir.path()).expect("a fresh log");
        let state = StateStorage::open(dir.path(), broadcast::channel(8).0).expect("a fresh state");
        Ok((dir, log, state))
    }
}

/// openraft's own contract.
#[test]
fn the_storage_keeps_openrafts_contract() {
    Suite::test_all(Fresh).expect("the contract");
}

use super::{Group, soon};
use crate::config::RaftConfig;
use crate::disk;
use crate::error::StartError;
use crate::raft_thread::RaftThread;
use hathi_dcs::{Dcs, Expect, Freshness, Lsn, Status, Timing};
use std::path::{Path, PathBuf};

/// Returns a data directory with some acknowledged writes, whose member is stopped.
async fn written() -> (Group, PathBuf) {
    let group = Group::start(1).await;
    let store = group.store(0, "a", Timing::default());
    for n in 1..=20 {
        store
            .write_status(&Status { optime: Lsn(n), ..Status::default() }, Expect::Anything, soon())
            .await
            .expect("up");
    }
    group.kill(0).await;
    let dir = group.dir.path().join("n0");
    (group, dir)
}

async fn status(group: &Group) -> Lsn {
    let store = group.store(0, "a", Timing::default());
    store.load(Freshness::Latest, soon()).await.expect("it runs").status.optime
}

/// A half-written record is cut off, acknowledged records stay.
#[tokio::test(flavor = "multi_thread")]
async fn a_torn_tail_is_cut() {
    let (group, dir) = written().await;
    let log = dir.join("log");
    let whole = std::fs::read(&log).expect("a log");
    let half = disk::record(br#"{"Entries":[]}"#).expect("a record");
    let mut wrong = half.clone();
    *wrong.last_mut().expect("bytes") ^= 1;
    for torn in [&half[..half.len() - 3], &half[..5], &[0; 40], &wrong] {
        let bytes = [&whole, torn].concat();
        std::fs::write(&log, bytes).expect("written");
        let store = LogStore::open(&dir).expect("a torn tail is no damage");
        assert!(store.last_log_id().is_some());
        assert_eq!(std::fs::read(&log).expect("a log"), whole, "cut where it was whole");
        assert_eq!(dir.join(disk::LOG_IN_DOUBT_FILE).exists(), torn == wrong, "the log's doubt");
    }
    group.revive(0);
    group.leader().await;
    assert_eq!(status(&group).await, Lsn(20));
}

/// Changes a bit in the last record of a member's log.
fn damage_last_record(log: &Path) {
    let mut bytes = std::fs::read(log).expect("a log");
    *bytes.last_mut().expect("bytes") ^= 1;
    std::fs::write(log, bytes).expect("written");
}

/// Returns three stopped members, of which 0 and 1 have acknowledged the status 2, and member 2 has the status 1.
async fn two_of_three_have_the_last_write() -> Group {
    let group = Group::start(3).await;
    let store = group.store(0, "a", Timing::default());
    let write = async |n| {
        let status = Status { optime: Lsn(n), ..Status::default() };
        store.write_status(&status, Expect::Anything, soon()).await.expect("a majority");
    };
    write(1).await;
    group.store(2, "c", Timing::default()).load(Freshness::Latest, soon()).await.expect("up");
    group.kill(2).await;
    write(2).await;
    group.kill(0).await;
    group.kill(1).await;
    group
}

/// A member that may have lost a write does not complete a majority that lacks it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_in_doubt_loses_no_acknowledged_write() {
    let damages: [fn(&Path); 2] =
        [damage_last_record, |log| std::fs::write(log, "").expect("written")];
    // One of the two was the leader.
    for (damage, (damaged, whole)) in
        damages.into_iter().flat_map(|it| [(it, (0, 1)), (it, (1, 0))])
    {
        let group = two_of_three_have_the_last_write().await;
        damage(&group.dir.path().join(format!("n{damaged}/log")));
        group.revive(damaged);
        group.revive(2);
        // Longer than an election takes.
        let by = hathi_dcs::Deadline::in_ms(5_000);
        let view = group.store(2, "c", Timing::default()).load(Freshness::Latest, by).await;
        assert!(view.is_err(), "{view:?}");
        group.revive(whole);
        assert_eq!(status(&group).await, Lsn(2));
        let mark = group.dir.path().join(format!("n{damaged}")).join(disk::LOG_IN_DOUBT_FILE);
        super::until("the member votes again", || (!mark.exists()).then_some(())).await;
    }
}

/// A power cut that tears the last record of a majority, or of all, ends in a working store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_in_doubt_elect_the_one_with_the_most() {
    for (damaged, least) in [(&[0, 2][..], 2), (&[1, 2], 2), (&[0, 1, 2], 1)] {
        let group = two_of_three_have_the_last_write().await;
        for n in damaged {
            damage_last_record(&group.dir.path().join(format!("n{n}/log")));
        }
        (0..3).for_each(|n| group.revive(n));
        assert!(status(&group).await >= Lsn(least), "{damaged:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_may_accept_the_loss() {
    let group = two_of_three_have_the_last_write().await;
    let dir = group.dir.path().join("n0");
    std::fs::write(dir.join("log"), "").expect("written");
    group.revive(0);
    group.kill(0).await;
    std::fs::rename(dir.join("log-in-doubt"), dir.join("log-accepted")).expect("the mark");
    group.revive(0);
    group.revive(2);
    assert!(status(&group).await >= Lsn(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_file_is_refused() {
    let (group, dir) = written().await;
    for file in ["vote", "log"] {
        std::fs::rename(dir.join(file), dir.join("away")).expect("a file");
        let line = refused(super::config(&group.addrs, 0, group.dir.path()), "/c/").to_string();
        assert!(line.contains(&format!("{file} is damaged")), "{line}");
        std::fs::rename(dir.join("away"), dir.join(file)).expect("a file");
    }
}

/// The member does not start, and the operator gets one line.
#[tokio::test(flavor = "multi_thread")]
async fn damage_elsewhere_is_refused() {
    let (group, dir) = written().await;
    let open = || RaftThread::start(super::config(&group.addrs, 0, group.dir.path()), "/c/".into());
    for file in ["log", "vote", "owner"] {
        let path = dir.join(file);
        let whole = std::fs::read(&path).expect("a file");
        for at in [2, disk::HEADER_BYTES + 3] {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x40;
            std::fs::write(&path, &bytes).expect("written");
            let error = open().err().expect("damage must not start").to_string();
            assert!(error.contains(file) && error.contains("damaged"), "{error}");
            assert!(!error.contains('\n'), "{error}");
        }
        std::fs::write(&path, &whole).expect("written");
    }
    drop(open().expect("whole again"));
}

fn refused(config: RaftConfig, cluster: &str) -> StartError {
    RaftThread::start(config, cluster.to_owned()).err().expect("it must not start")
}

/// A data directory that belongs to another member or cluster is among the mistakes.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_place_is_one_clear_line() {
    let group = Group::start(1).await;
    let own = || super::config(&group.addrs, 0, group.dir.path());
    let line = |error: StartError, words: &[&str]| {
        let text = error.to_string();
        assert!(words.iter().all(|word| text.contains(word)) && !text.contains('\n'), "{text}");
    };
    line(refused(own(), "/c/"), &["data_dir", "in use by another process"]);
    let mut elsewhere = own();
    elsewhere.data_dir = group.dir.path().join("other");
    line(refused(elsewhere, "/c/"), &["cannot listen on", &group.addrs[0]]);
    group.kill(0).await;
    line(refused(own(), "/service/other/"), &["belongs to cluster /c/", "/service/other/"]);
    let mut renamed = own();
    renamed.self_addr = "127.0.0.1:9".into();
    line(refused(renamed, "/c/"), &["belongs to", "127.0.0.1:9"]);
    let mut nowhere = own();
    nowhere.data_dir = Path::new("/proc/nowhere").into();
    line(refused(nowhere, "/c/"), &["raft.data_dir /proc/nowhere", "can write"]);
    let mut unknown = own();
    unknown.bind_addr = Some("no.such.host.invalid:1".into());
    line(refused(unknown, "/c/"), &["bind_addr", "no.such.host.invalid"]);
    let mut taken = own();
    taken.data_dir = group.dir.path().join("stray");
    std::fs::create_dir_all(&taken.data_dir).expect("a directory");
    std::fs::write(taken.data_dir.join("log"), b"x").expect("a file");
    line(refused(taken, "/c/"), &["belongs to"]);
}

/// A log that is longer than its snapshots is cut.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_loses_nothing() {
    let group = Group::start(1).await;
    let store = group.store(0, "a", Timing::default());
    let long = "x".repeat(2_000);
    for n in 0..1_300_u64 {
        let mut config = serde_json::Map::new();
        config.insert("n".into(), n.into());
        config.insert("long".into(), long.clone().into());
        store.write_config(&config, Expect::Anything, soon()).await.expect("up");
    }
    let log = group.dir.path().join("n0/log");
    super::until("the log is cut", || {
        let length = std::fs::metadata(&log).expect("a log").len();
        (length < 1_300 * 2_000).then_some(())
    })
    .await;
    group.kill(0).await;
    group.revive(0);
    group.leader().await;
    let view = store.load(Freshness::Latest, soon()).await.expect("up");
    assert_eq!(view.config.and_then(|c| c.value["n"].as_u64()), Some(1_299));
}

/// They are far fewer than those after which openraft takes a snapshot by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_entries_do_not_stay_in_memory() {
    use crate::start::{KEPT_ENTRIES, SHORT_LOG_BYTES};
    let group = Group::start(3).await;
    let store = group.store(0, "a", Timing::default());
    let long = "x".repeat(SHORT_LOG_BYTES / 16);
    for n in 0..3 * KEPT_ENTRIES {
        let config = [("n".into(), n.into()), ("long".into(), long.clone().into())];
        store
            .write_config(&config.into_iter().collect(), Expect::Anything, soon())
            .await
            .expect("up");
    }
    let is_short = |n| (group.node(n).log.entries_after(None).len() as u64) < 2 * KEPT_ENTRIES;
    super::until("each log is cut", || (0..3).all(is_short).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_address_needs_a_secret() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = super::config(&super::free_addrs(1), 0, dir.path());
    for empty in [super::passwords(&[]), super::passwords(&[""])] {
        let mut open = config.clone();
        assert!(open.check_protection(&empty).is_ok(), "loopback");
        (open.bind_addr, open.credentials) = (Some("0.0.0.0:1".into()), empty);
        let why = refused(open, "/c/").to_string();
        assert!(why.starts_with("raft.password: ") && why.contains("0.0.0.0:1"), "{why}");
    }
    config.bind_addr = Some(config.self_addr.replace("127.0.0.1", "0.0.0.0"));
    let member = crate::raft_thread::RaftThread::start(config, "/c/".into()).expect("a password");
    assert!(member.prepare_credentials(&super::passwords(&["new", ""])).is_ok());
    assert!(member.prepare_credentials(&super::passwords(&[])).is_err(), "a reload opens nothing");
    member.stop();
}
