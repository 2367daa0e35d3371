//! The leader lock: its owner, its duration, and how it changes hands.

use super::watching::standing;
use super::{Fault, Harness, Outcome, TestStore, WAIT_TIMEOUT_MS, assert_not_owner, soon, until};
use crate::{
    Change, ClusterView, Dcs, DcsError, Deadline, Freshness, Lsn, MemberData, MemberName, Status,
    Timing, boottime,
};
use futures::{FutureExt, StreamExt};
use std::time::{Duration, Instant};

pub(super) async fn latest(dcs: &dyn Dcs) -> ClusterView {
    dcs.load(Freshness::Latest, soon()).await.expect("a healthy store answers")
}

pub(super) async fn holder(dcs: &dyn Dcs) -> Option<String> {
    latest(dcs).await.leader.map(|leader| leader.name.0)
}

/// Of 32 members that race for the leader lock exactly one gets it, and all see the same owner.
pub async fn one_of_32_contenders_wins(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let mut members = Vec::new();
    for n in 0..32 {
        members.push(case.member(&format!("m{n}")).await);
    }
    let by = Deadline::in_ms(60_000);
    let race = members.iter().map(|member| member.acquire_leader(by));
    let answers = futures::future::join_all(race).await;
    let winners: Vec<usize> = (0..32).filter(|n| answers[*n].is_ok()).collect();
    assert_eq!(winners.len(), 1, "one leader key, winners {winners:?} of {answers:?}");
    let winner = format!("m{}", winners[0]);
    for answer in answers {
        match answer {
            Ok(()) => {}
            Err(DcsError::NotOwner { holder }) => {
                let right = holder.is_none_or(|name| name.as_str() == winner);
                assert!(right, "a loser was told of another winner than {winner}");
            }
            Err(other) => panic!("a loser of a healthy store got {other:?}"),
        }
    }
    for member in members.iter().step_by(8) {
        assert_eq!(holder(&**member).await.as_deref(), Some(winner.as_str()));
    }
    Ok(())
}

/// The lengths of a lease, in shortest ones, with which a test tries one after the other to renew a lease in time.
const LEASES: [u32; 4] = [1, 2, 4, 7];

/// The lock outlives three leases.
pub async fn a_renewal_keeps_the_lock_and_wakes_no_member(harness: &dyn Harness) -> Outcome {
    for length in LEASES {
        if renewed_in_time(harness, length).await {
            return Ok(());
        }
    }
    panic!("this machine is too busy to renew a lease in time");
}

/// Renews a lock for the duration of three leases, and checks that another member neither gets the
/// lock nor wakes. `false`: a renewal came so late that the lease had ended, which proves nothing
/// about the store.
async fn renewed_in_time(harness: &dyn Harness, length: u32) -> bool {
    let mut case = TestStore::quick(harness).await;
    case.timing.ttl *= length;
    let ttl = case.timing.ttl_ms();
    let (a, b) = case.pair().await;
    let mut renewed = boottime();
    let late = |renewed| boottime().since(renewed) >= ttl;
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    let end = Deadline::in_ms(3 * ttl);
    while !end.left().is_zero() {
        let began = boottime();
        let renewal = a.renew_leader(soon()).await;
        if late(renewed) {
            return false;
        }
        renewal.expect("a holder that renews in time keeps the lock");
        renewed = began;
        let other = b.acquire_leader(soon()).await;
        if late(renewed) {
            return false;
        }
        assert_not_owner("another's acquire", other);
        tokio::time::sleep(Duration::from_millis(ttl / 5)).await;
    }
    let holder = holder(&*b).await;
    if late(renewed) {
        return false;
    }
    assert_eq!(holder.as_deref(), Some("a"));
    while let Some(change) = wakes.next().now_or_never().flatten() {
        assert_ne!(change, Change::Leader, "a renewal woke the others");
    }
    true
}

/// A member that does not hold the lock gets `NotOwner` with the owner's name, and the key stays.
pub async fn only_the_owner_renews_and_releases(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let by_a = Err(DcsError::NotOwner { holder: Some(MemberName::from("a")) });
    assert_eq!(b.renew_leader(soon()).await, by_a);
    assert_eq!(b.acquire_leader(soon()).await, by_a);
    let status = Status { optime: Lsn(9), ..Status::default() };
    assert_not_owner("release", b.release_leader(Some(&status), soon()).await);
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    a.renew_leader(soon()).await.expect("the holder is untouched");
    a.release_leader(None, soon()).await.expect("the holder releases");
    assert_eq!(holder(&*b).await, None);
    assert_not_owner("a second release", a.release_leader(None, soon()).await);
    b.acquire_leader(soon()).await.expect("a free lock");
    Ok(())
}

/// The lock is free not before the ttl, and not later than the ttl and the store's slack.
pub async fn an_abandoned_lock_is_free_after_ttl(harness: &dyn Harness) -> Outcome {
    let case = TestStore::quick(harness).await;
    let (a, b) = case.pair().await;
    let asked = boottime();
    a.acquire_leader(soon()).await.expect("a free lock");
    // On Kubernetes each member counts the ttl from its own first sight of the lock, which a first connection delays.
    holder(&*b).await;
    let (seen, began) = (boottime(), Instant::now());
    let mut held = seen;
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    loop {
        let now = boottime();
        if holder(&*b).await.is_none() {
            break;
        }
        held = now;
        assert!(!end.left().is_zero(), "the abandoned lock is never gone");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (shortest, longest) = (boottime().since(asked), held.since(seen));
    assert!(shortest >= case.timing.ttl_ms(), "gone after {shortest} ms, before the ttl");
    // The store's own clock stands still with the machine.
    let stalled = harness.allowance(began, Instant::now());
    let allowed = case.gone_ms() + 500 + u64::try_from(stalled.as_millis()).unwrap_or_default();
    assert!(longest <= allowed, "still held after {longest} ms, allowed {allowed}");
    b.acquire_leader(soon()).await.expect("an expired lock is free");
    assert_eq!(
        a.renew_leader(soon()).await,
        Err(DcsError::NotOwner { holder: Some(MemberName::from("b")) })
    );
    assert_eq!(holder(&*a).await.as_deref(), Some("b"));
    Ok(())
}

/// The lock has only a name, and yet it is given to one process.
pub async fn one_of_two_namesakes_wins(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (first, second) = (case.member("a").await, case.member("a").await);
    for (winner, loser) in [(&first, &second), (&second, &first)] {
        winner.acquire_leader(soon()).await.expect("a free lock");
        // The second request must not take the first one for its own success.
        for _ in 0..2 {
            let refusal = DcsError::NotOwner { holder: Some("a".into()) };
            assert_eq!(loser.acquire_leader(soon()).await, Err(refusal));
        }
        winner.release_leader(None, soon()).await.expect("the owner");
    }
    Ok(())
}

/// After an agent restart under the same name, the member keeps its lock beyond the lease from
/// before the restart.
pub async fn a_restarted_owner_renews_on_its_new_lease(harness: &dyn Harness) -> Outcome {
    for length in LEASES {
        if restarted_in_time(harness, length).await {
            return Ok(());
        }
    }
    panic!("this machine is too busy to renew a lease in time");
}

/// Restarts an owner and renews its lock until the old lease has ended. `false` as for [`renewed_in_time`].
async fn restarted_in_time(harness: &dyn Harness, length: u32) -> bool {
    let mut case = TestStore::quick(harness).await;
    case.timing.ttl *= length;
    let (first, b) = case.pair().await;
    let mut renewed = boottime();
    let late = |renewed| boottime().since(renewed) >= case.timing.ttl_ms();
    first.acquire_leader(soon()).await.expect("a free lock");
    drop(first);
    let second = case.member("a").await;
    let end = Deadline::in_ms(case.gone_ms() + 1_000);
    while !end.left().is_zero() {
        let began = boottime();
        let renewal = second.renew_leader(soon()).await;
        if late(renewed) {
            return false;
        }
        renewal.expect("the key still carries my name");
        renewed = began;
        let holder = holder(&*b).await;
        if late(renewed) {
            return false;
        }
        assert_eq!(holder.as_deref(), Some("a"));
        tokio::time::sleep(Duration::from_millis(case.timing.ttl_ms() / 5)).await;
    }
    let released = second.release_leader(None, soon()).await;
    if late(renewed) {
        return false;
    }
    released.expect("held");
    true
}

/// A member that sees the lock free also sees the last status.
pub async fn release_shows_the_status_before_the_delete(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    for n in 1..=10 {
        a.acquire_leader(soon()).await.expect("a free lock");
        let status = Status { optime: Lsn(1000 + n), ..Status::default() };
        let observer = async {
            loop {
                let view = latest(&*b).await;
                if view.is_unlocked() {
                    return view.status.optime;
                }
            }
        };
        let (released, seen) = tokio::join!(a.release_leader(Some(&status), soon()), observer);
        released.expect("mine");
        assert_eq!(seen, Lsn(1000 + n), "unlocked with an old status");
    }
    Ok(())
}

/// The first attempt after a release wins.
pub async fn a_pending_acquire_wins_after_a_release(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    assert_not_owner("held", b.acquire_leader(soon()).await);
    let status = Status { optime: Lsn(77), ..Status::default() };
    a.release_leader(Some(&status), soon()).await.expect("mine");
    b.acquire_leader(soon()).await.expect("the first attempt after the release wins");
    let view = latest(&*b).await;
    assert_eq!(view.leader_name(), Some(&MemberName::from("b")));
    assert_eq!(view.status.optime, Lsn(77));
    Ok(())
}

/// A revocation succeeds only for the present version, which a rewrite changes. The former owner takes a free lock
/// back, and leaves that of a successor alone.
pub async fn a_rewrite_defeats_a_revocation(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let version = async || latest(&*b).await.leader.expect("a has the lock").version;
    let is_conflict = |result| matches!(result, Err(DcsError::Conflict { .. }));
    a.acquire_leader(soon()).await.expect("a free lock");
    for _ in 0..3 {
        let before = version().await;
        a.rewrite_leader(soon()).await.expect("mine");
        assert!(is_conflict(b.revoke_leader(before, soon()).await), "{before:?} is outdated");
        assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    }
    assert_not_owner("held", b.rewrite_leader(soon()).await);

    b.revoke_leader(version().await, soon()).await.expect("the present version");
    assert_eq!(holder(&*b).await, None);
    a.rewrite_leader(soon()).await.expect("no member took it");

    b.revoke_leader(version().await, soon()).await.expect("the present version");
    b.acquire_leader(soon()).await.expect("no delay follows a revocation");
    assert_not_owner("revoked", a.rewrite_leader(soon()).await);
    assert_eq!(holder(&*a).await.as_deref(), Some("b"));
    Ok(())
}

/// After a bootstrap the lock is taken even if another member holds it.
pub async fn take_leader_overrides(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let a = case.member("a").await;
    a.take_leader(soon()).await.expect("a free lock");
    assert_eq!(holder(&*a).await.as_deref(), Some("a"));
    a.take_leader(soon()).await.expect("my own lock");
    a.renew_leader(soon()).await.expect("mine");
    Ok(())
}

/// The lease is destroyed under its owner, whose next renewal creates the key again.
pub async fn a_lost_lease_is_replaced_if_the_lock_is_free(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    let data = MemberData { conn_url: Some("postgres://h:1/x".into()), ..MemberData::default() };
    a.acquire_leader(soon()).await.expect("a free lock");
    a.write_member(&data, soon()).await.expect("a healthy store");
    case.store.inflict(Fault::LoseLease("a".into())).await?;
    a.renew_leader(soon()).await.expect("nobody took it");
    a.write_member(&data, soon()).await.expect("a healthy store");
    let view = latest(&*b).await;
    assert_eq!(view.leader_name(), Some(&MemberName::from("a")));
    assert_eq!(view.member(&"a".into()).map(|m| &m.data), Some(&data), "the member came back");
    assert_not_owner("held again", b.acquire_leader(soon()).await);
    Ok(())
}

/// There are never two owners.
pub async fn a_lost_lease_loses_the_lock_to_another_member(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    case.store.inflict(Fault::LoseLease("a".into())).await?;
    until("the key goes with its lease", || async { b.acquire_leader(soon()).await.ok() }).await;
    assert_eq!(
        a.renew_leader(soon()).await,
        Err(DcsError::NotOwner { holder: Some(MemberName::from("b")) })
    );
    assert_not_owner("release", a.release_leader(None, soon()).await);
    b.renew_leader(soon()).await.expect("b holds it");
    assert_eq!(holder(&*a).await.as_deref(), Some("b"));
    Ok(())
}

/// The lock is never free, and the new ttl takes effect.
pub async fn a_new_ttl_keeps_the_lock(harness: &dyn Harness) -> Outcome {
    let case = TestStore::quick(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    a.set_timing(Timing { ttl: case.timing.ttl * 7, ..case.timing });
    a.renew_leader(soon()).await.expect("the same lock on a longer lease");
    let end = Deadline::in_ms(case.gone_ms() + 1_000);
    while !end.left().is_zero() {
        assert_not_owner("with the longer ttl", b.acquire_leader(soon()).await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    a.set_timing(case.timing);
    a.renew_leader(soon()).await.expect("the same lock on a shorter lease");
    until("the shorter ttl counts", || async { holder(&*b).await.is_none().then_some(()) }).await;
    Ok(())
}

/// A dropped future leaks nothing, as [`Dcs`] promises.
pub async fn dropped_calls_leave_a_working_handle(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let (a, b) = case.pair().await;
    for n in 0..30_u64 {
        let short = Duration::from_micros(100 * n);
        let _ = tokio::time::timeout(short, a.acquire_leader(soon())).await;
        let _ = tokio::time::timeout(short, a.renew_leader(soon())).await;
        let _ = tokio::time::timeout(short, a.load(Freshness::Latest, soon())).await;
    }
    a.renew_leader(soon()).await.expect("nobody else wanted it");
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    assert_not_owner("held", b.acquire_leader(soon()).await);
    Ok(())
}
