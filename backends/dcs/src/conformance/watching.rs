//! The stream of changes: every record wakes the members in time, after everything that interrupts
//! a watch.

use super::{Fault, Harness, Outcome, TestStore, WAIT_TIMEOUT_MS, soon, until};
use crate::{
    Change, Dcs, Deadline, Expect, Failover, Failsafe, Freshness, History, HistoryEntry, Lsn,
    MemberData, Status, SyncState, Timeline, boottime,
};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde_json::{Map, Value};
use std::time::Duration;

/// A stream of changes, as [`Dcs::watch`] returns it.
pub type Wakes = BoxStream<'static, Change>;

/// Makes one write that must wake every member, different for each `n`.
pub(super) async fn touch(dcs: &dyn Dcs, what: &Change, n: u64) {
    let done = match what {
        Change::Initialize => dcs.write_initialize(&n.to_string(), Expect::Anything, soon()).await,
        Change::Config => {
            let mut config = Map::new();
            config.insert("ttl".into(), Value::from(n));
            dcs.write_config(&config, Expect::Anything, soon()).await.map(drop)
        }
        Change::Leader => match dcs.release_leader(None, soon()).await {
            Ok(()) => Ok(()),
            Err(_) => dcs.acquire_leader(soon()).await,
        },
        Change::Member(_) => {
            let data = MemberData { xlog_location: Some(Lsn(n)), ..MemberData::default() };
            dcs.write_member(&data, soon()).await
        }
        Change::Status => {
            dcs.write_status(
                &Status { optime: Lsn(n), ..Status::default() },
                Expect::Anything,
                soon(),
            )
            .await
        }
        Change::Sync => {
            let sync = SyncState { leader: Some("a".into()), quorum: n, voters: Vec::new() };
            dcs.write_sync(&sync, Expect::Anything, soon()).await.map(drop)
        }
        Change::Failover => {
            let candidate = Some(format!("m{n}").as_str().into());
            let failover = Failover { candidate, ..Failover::default() };
            dcs.write_failover(&failover, Expect::Anything, soon()).await.map(drop)
        }
        Change::History | Change::Store | Change::Everything => {
            let entry = HistoryEntry {
                timeline: Timeline(1),
                switch_lsn: Lsn(n),
                reason: "x".into(),
                at: None,
                new_leader: None,
            };
            dcs.write_history(&History { entries: vec![entry].into(), readable: true }, soon())
                .await
        }
        Change::Failsafe => {
            let map = [("a".to_owned(), format!("http://h:{n}/patroni"))].into();
            dcs.write_failsafe(&Failsafe(map), soon()).await
        }
    };
    done.unwrap_or_else(|error| panic!("writing {what:?} on a healthy store: {error}"));
}

/// Takes the changes that have already arrived.
fn drain(wakes: &mut Wakes) -> Vec<Change> {
    let mut seen = Vec::new();
    while let Some(Some(change)) = wakes.next().now_or_never() {
        seen.push(change);
    }
    seen
}

/// Waits for this change or for `Everything`; false if neither arrives.
async fn woken_by(wakes: &mut Wakes, what: &Change) -> bool {
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    while let Ok(next) = tokio::time::timeout(end.left(), wakes.next()).await {
        let change = next.expect("the stream never ends");
        if change == *what || change == Change::Everything {
            return true;
        }
    }
    false
}

/// Returns when the stream has proved that it delivers, and is quiet.
pub(super) async fn standing(writer: &dyn Dcs, wakes: &mut Wakes) {
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    let mut delivery = Duration::ZERO;
    for n in 1.. {
        touch(writer, &Change::History, n).await;
        let written = boottime();
        let exact = async {
            loop {
                if wakes.next().await.expect("the stream never ends") == Change::History {
                    return;
                }
            }
        };
        if tokio::time::timeout(Duration::from_millis(300 * n), exact).await.is_ok() {
            delivery = Duration::from_millis(boottime().since(written));
            break;
        }
        assert!(!end.left().is_zero(), "the watch never delivered anything");
    }
    // Later reports of the earlier writes come as late as this machine makes them.
    let quiet = Duration::from_millis(200) + 5 * delivery;
    while tokio::time::timeout(quiet, wakes.next()).await.is_ok() {}
}

/// A write of `operation` is reported as [`crate::Change::Config`].
pub async fn an_operation_wakes_as_the_configuration_does(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    let version = a.write_operation(&Map::new(), Expect::Absent, soon()).await.expect("absent");
    assert!(woken_by(&mut wakes, &Change::Config).await, "it did not wake");
    until("the watched view has the record", || async {
        let view = b.load(Freshness::Watched, soon()).await.expect("a healthy store");
        view.operation.filter(|stored| stored.version == version).map(drop)
    })
    .await;
    Ok(())
}

/// Every record wakes the members, whether another member wrote it or this one.
///
/// The limit is for the store, not for the scheduler of a busy machine: of ten writes of each record one must wake
/// within 100 ms, or within ten times what the fastest write takes. All must arrive.
pub async fn every_record_wakes(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    for what in [
        Change::Initialize,
        Change::Config,
        Change::Leader,
        Change::Member("a".into()),
        Change::Status,
        Change::Sync,
        Change::Failover,
        Change::History,
        Change::Failsafe,
    ] {
        let (mut fastest, mut limit) = (u64::MAX, u64::MAX);
        for n in 0..10 {
            drain(&mut wakes);
            let began = boottime();
            touch(&*a, &what, 100 + n).await;
            let written = boottime();
            limit = limit.min(100_u64.max(10 * written.since(began)));
            assert!(woken_by(&mut wakes, &what).await, "{what:?} did not wake");
            fastest = fastest.min(boottime().since(written));
            if n >= 2 && fastest <= limit {
                break;
            }
        }
        assert!(fastest <= limit, "{what:?}: never faster than {fastest} ms, allowed {limit}");
    }
    drain(&mut wakes);
    a.delete_sync(Expect::Anything, soon()).await.expect("a healthy store");
    assert!(woken_by(&mut wakes, &Change::Sync).await, "a deletion wakes");
    drain(&mut wakes);
    a.delete_initialize(soon()).await.expect("a healthy store");
    assert!(woken_by(&mut wakes, &Change::Initialize).await, "a deletion wakes");
    Ok(())
}

/// An idle cluster writes nothing.
pub async fn equal_values_are_not_written(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    let records = [Change::Member("a".into()), Change::Status, Change::Failsafe];
    for what in &records {
        touch(&*a, what, 5).await;
        assert!(woken_by(&mut wakes, what).await, "{what:?}");
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    drain(&mut wakes);
    for _ in 0..5 {
        for what in &records {
            touch(&*a, what, 5).await;
        }
    }
    // The stream is in order: when this change arrives, all earlier ones have arrived.
    touch(&*a, &Change::Config, 1).await;
    let next = wakes.next().await.expect("the stream never ends");
    assert_eq!(next, Change::Config, "it woke although nothing was written");
    Ok(())
}

/// Every stream of a handle receives the changes, also after another stream was dropped.
pub async fn every_stream_of_a_handle_wakes(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let a = case.member("a").await;
    let (mut first, mut second) = (a.watch(), a.watch());
    standing(&*a, &mut first).await;
    standing(&*a, &mut second).await;
    drop(second);
    drain(&mut first);
    touch(&*a, &Change::Config, 1).await;
    assert!(woken_by(&mut first, &Change::Config).await, "the other stream's end is its own");
    Ok(())
}

/// The end of a dead owner's lock starts a cycle at once.
pub async fn an_expired_lock_wakes(harness: &dyn Harness) -> Outcome {
    let case = TestStore::quick(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*b, &mut wakes).await;
    let asked = boottime();
    a.acquire_leader(soon()).await.expect("a free lock");
    assert!(woken_by(&mut wakes, &Change::Leader).await, "acquired");
    drain(&mut wakes);
    loop {
        assert!(woken_by(&mut wakes, &Change::Leader).await, "expired, nobody woke");
        // A wake-up before the ttl is a late one of the acquisition.
        if boottime().since(asked) >= case.timing.ttl_ms() {
            break;
        }
    }
    b.acquire_leader(soon()).await.expect("the key was gone before the wake-up");
    Ok(())
}

/// A member that sees no leader, and the leader itself, get events like all other members.
pub async fn every_member_is_woken_whichever_leads(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let mut of_b = b.watch();
    standing(&*a, &mut of_b).await;
    a.acquire_leader(soon()).await.expect("a free lock");
    assert!(woken_by(&mut of_b, &Change::Leader).await, "who saw no leader");
    let mut of_a = a.watch();
    standing(&*b, &mut of_a).await;
    for what in [Change::Config, Change::Failover, Change::Member("b".into())] {
        touch(&*b, &what, 7).await;
        assert!(woken_by(&mut of_a, &what).await, "{what:?}: who leads");
    }
    Ok(())
}

/// At most 256 changes wait, and none is lost without notice.
pub async fn a_slow_reader_is_bounded(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    for n in 0..400 {
        touch(&*a, &Change::Status, 1_000 + n).await;
    }
    touch(&*a, &Change::Config, 1).await;
    let mut seen = Vec::new();
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    while !seen.contains(&Change::Everything) && !seen.contains(&Change::Config) {
        let next = tokio::time::timeout(end.left(), wakes.next()).await;
        seen.push(next.expect("a full stream still delivers").expect("the stream never ends"));
    }
    seen.extend(drain(&mut wakes));
    assert!(seen.len() <= 256, "{} changes were kept for a slow reader", seen.len());
    touch(&*a, &Change::Failover, 1).await;
    assert!(woken_by(&mut wakes, &Change::Failover).await, "a slow reader is awake again");
    Ok(())
}

/// The stream survives a restart of the store, reports it, and delivers again.
pub async fn a_watch_survives_restarts(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    for _ in 0..2 {
        case.store.inflict(Fault::KillAll).await?;
        case.store.inflict(Fault::StartAll).await?;
        until("the watch says that it was interrupted", || {
            let change = wakes.next().now_or_never().flatten();
            async move { change.filter(|change| *change == Change::Everything) }
        })
        .await;
        standing(&*a, &mut wakes).await;
    }
    Ok(())
}

/// The history from which a watch would resume is gone.
pub async fn a_watch_survives_compaction(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    case.store.inflict(Fault::Compact).await?;
    standing(&*a, &mut wakes).await;
    touch(&*a, &Change::Config, 7).await;
    assert!(woken_by(&mut wakes, &Change::Config).await, "after the compaction");
    Ok(())
}

/// If a store keeps its connections and sends nothing, the watch itself detects that within the ttl, and its
/// copy is not used any more.
pub async fn a_silent_watch_is_not_trusted(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    b.load(Freshness::Watched, soon()).await.expect("a healthy store");
    case.store.inflict(Fault::PauseAll).await?;
    let (paused, ttl) = (boottime(), case.timing.ttl_ms());
    until("the watch is not believed any more", || async {
        let asked = boottime();
        match b.load(Freshness::Watched, Deadline::in_ms(200)).await {
            Err(crate::DcsError::Unreachable { .. }) => Some(()),
            Ok(view) if view.leader_name() == Some(&"a".into()) => {
                assert!(asked.since(paused) < ttl, "the watch was believed after the ttl");
                None
            }
            other => panic!("{other:?} of a store that says nothing"),
        }
    })
    .await;
    case.store.inflict(Fault::ResumeAll).await?;
    until("the store answers again", || async { a.renew_leader(soon()).await.ok() }).await;
    standing(&*a, &mut wakes).await;
    Ok(())
}
