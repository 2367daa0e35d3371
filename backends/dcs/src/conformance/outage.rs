//! The store does not answer: no call makes a statement about the leader lock or misses its
//! deadline, and all work again afterwards.

use super::lock::{holder, latest};
use super::{Fault, Harness, Outcome, TestStore, assert_unreachable, soon, until};
use crate::{
    Dcs, DcsError, Deadline, Expect, Failover, Failsafe, Freshness, History, Lsn, MemberData,
    Status, SyncState, boottime,
};
use serde_json::Map;

/// Runs every operation that must ask the store, all at once and with the same deadline.
async fn every_call_is_unreachable(a: &dyn Dcs, b: &dyn Dcs, why: &str) {
    let by = Deadline::in_ms(1_500);
    let data = MemberData { xlog_location: Some(Lsn(987)), ..MemberData::default() };
    let status = Status { optime: Lsn(987), ..Status::default() };
    let failsafe = Failsafe([("x".to_owned(), "y".to_owned())].into());
    let (config, any) = (Map::new(), Expect::Anything);
    tokio::join!(
        async { assert_unreachable(why, a.load(Freshness::Latest, by).await) },
        async { assert_unreachable(why, a.renew_leader(by).await) },
        async { assert_unreachable(why, b.renew_leader(by).await) },
        async { assert_unreachable(why, b.acquire_leader(by).await) },
        async { assert_unreachable(why, a.write_member(&data, by).await) },
        async { assert_unreachable(why, a.write_status(&status, Expect::Anything, by).await) },
        async { assert_unreachable(why, a.write_failsafe(&failsafe, by).await) },
        async { assert_unreachable(why, a.write_config(&config, any, by).await) },
        async { assert_unreachable(why, a.write_failover(&Failover::default(), any, by).await) },
        async { assert_unreachable(why, a.write_sync(&SyncState::default(), any, by).await) },
        async { assert_unreachable(why, a.delete_sync(any, by).await) },
        async { assert_unreachable(why, a.write_history(&History::default(), by).await) },
        async { assert_unreachable(why, a.write_initialize("1", Expect::Absent, by).await) },
        async { assert_unreachable(why, b.release_leader(None, by).await) },
    );
}

/// Checks that the owner still holds the lock, or can take it again. Nothing else is right.
async fn the_lock_is_whole(a: &dyn Dcs, b: &dyn Dcs) {
    until("the store answers again", || async {
        match a.renew_leader(soon()).await {
            Ok(()) => Some(()),
            Err(DcsError::NotOwner { holder }) => {
                // A request of b from the outage may have been applied after it.
                assert_eq!(holder, Some("b".into()), "the lock went to a stranger");
                b.release_leader(None, soon()).await.ok()?;
                a.acquire_leader(soon()).await.ok()
            }
            Err(_) => None,
        }
    })
    .await;
    assert_eq!(holder(b).await.as_deref(), Some("a"));
}

/// A frozen store never answers that the lock is lost or free. (INV-31)
pub async fn a_paused_store_is_unreachable(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    latest(&*b).await;
    case.store.inflict(Fault::PauseAll).await?;
    every_call_is_unreachable(&*a, &*b, "paused").await;
    case.store.inflict(Fault::ResumeAll).await?;
    the_lock_is_whole(&*a, &*b).await;
    Ok(())
}

/// No call waits beyond its deadline for a refused connection, and acknowledged writes survive the outage.
pub async fn a_dead_store_is_unreachable_and_returns(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let status = Status { optime: Lsn(55), ..Status::default() };
    a.write_status(&status, Expect::Anything, soon()).await.expect("a healthy store");
    b.write_initialize("7711467298858918990", Expect::Absent, soon()).await.expect("absent");
    case.store.inflict(Fault::KillAll).await?;
    every_call_is_unreachable(&*a, &*b, "dead").await;
    case.store.inflict(Fault::StartAll).await?;
    the_lock_is_whole(&*a, &*b).await;
    let view = latest(&*b).await;
    assert_eq!(view.status, status, "acknowledged, then lost");
    assert_eq!(view.initialize.as_deref(), Some("7711467298858918990"), "acknowledged, then lost");
    Ok(())
}

/// A store that was paused for longer than a lease lasts gives the lock to one of the members that ask
/// afterwards, and to another one only after the first one's ttl. (INV-31)
pub async fn a_pause_past_the_ttl_makes_no_second_owner(harness: &dyn Harness) -> Outcome {
    let case = TestStore {
        store: harness.fresh(super::Requirement::Faults).await,
        timing: harness.quick(),
    };
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    latest(&*b).await;
    case.store.inflict(Fault::PauseAll).await?;
    tokio::time::sleep(std::time::Duration::from_millis(case.gone_ms() + 500)).await;
    assert_unreachable("paused", a.renew_leader(Deadline::in_ms(500)).await);
    case.store.inflict(Fault::ResumeAll).await?;
    // From before the call, as an owner counts its lease.
    let won = |name: &'static str| {
        let (a, b) = (&*a, &*b);
        move || async move {
            let began = boottime();
            let answer = match name {
                "a" => a.renew_leader(soon()).await,
                _ => b.acquire_leader(soon()).await,
            };
            match answer {
                Ok(()) => Some(Some((began, boottime()))),
                Err(DcsError::NotOwner { .. }) => Some(None),
                Err(DcsError::Unreachable { .. }) => None,
                Err(other) => panic!("{name}: {other}"),
            }
        }
    };
    let (first, second) =
        tokio::join!(until("an answer for a", won("a")), until("an answer for b", won("b")),);
    match (first, second) {
        (None, None) => panic!("the lock went to nobody"),
        (Some(_), None) | (None, Some(_)) => {}
        (Some(a), Some(b)) => {
            let (earlier, later) = if a.1 < b.1 { (a, b) } else { (b, a) };
            let apart = later.1.since(earlier.0);
            assert!(apart >= case.timing.ttl_ms(), "two owners within {apart} ms");
        }
    }
    Ok(())
}

/// A server that is cut off from the majority confirms no read and no write.
pub async fn without_quorum_nothing_is_promised(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    latest(&*b).await;
    case.store.inflict(Fault::KillMajority).await?;
    every_call_is_unreachable(&*a, &*b, "no quorum").await;
    case.store.inflict(Fault::StartAll).await?;
    the_lock_is_whole(&*a, &*b).await;
    Ok(())
}

/// A call returns by its deadline even if no answer can arrive in that time.
pub async fn a_short_deadline_is_kept(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    for ms in [0, 1, 5, 0, 1, 5] {
        let by = Deadline::in_ms(ms);
        let never_lost = |answer: Result<(), DcsError>| {
            let fine = matches!(answer, Ok(()) | Err(DcsError::Unreachable { .. }));
            assert!(fine, "{ms} ms: {answer:?}");
        };
        never_lost(a.load(Freshness::Latest, by).await.map(drop));
        never_lost(a.acquire_leader(by).await);
        never_lost(a.renew_leader(by).await);
        never_lost(
            a.write_status(&Status { optime: Lsn(ms), ..Status::default() }, Expect::Anything, by)
                .await,
        );
        never_lost(a.write_sync(&SyncState::default(), Expect::Anything, by).await.map(drop));
    }
    a.renew_leader(soon()).await.expect("nobody else wanted it");
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    Ok(())
}
