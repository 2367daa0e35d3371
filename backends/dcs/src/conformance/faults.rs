//! One of three members fails, or an answer is lost: operations continue, and unknown outcomes are
//! read again.

use super::lock::{holder, latest};
use super::records::write_all;
use super::watching::{standing, touch};
use super::{
    Fault, FaultTarget, Harness, Outcome, TestStore, TrafficDirection, Unsupported,
    assert_conflict, soon, until,
};
use crate::{Change, Dcs, DcsError, Deadline, Expect, Freshness, Lsn, Status, SyncState};
use std::time::Duration;

/// Inflicts each of these faults on one member, and during each repeats renewals, reads, writes and
/// wake-ups `rounds` times.
///
/// Each call must succeed at its first attempt, and the leader lock must keep its owner. Only
/// while the store replaces its own leader may it be unreachable.
async fn one_is_hurt(case: TestStore, faults: &[Fault], rounds: u64) -> Outcome {
    if case.store.members() < 3 {
        return Err(Unsupported::SINGLE_MEMBER);
    }
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    for (nth, fault) in (0..).zip(faults) {
        case.store.inflict(fault.clone()).await?;
        if let Fault::KillOne(FaultTarget::Leader) | Fault::PauseOne(FaultTarget::Leader) = fault {
            outlast_election(&*a, &*b).await;
        }
        for n in rounds * nth..rounds * (nth + 1) {
            it_goes_on(&*a, &*b, n).await;
        }
        standing(&*a, &mut wakes).await;
        case.store.inflict(Fault::RestoreOne).await?;
        a.renew_leader(soon()).await.expect("whole again");
    }
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    standing(&*a, &mut wakes).await;
    Ok(())
}

/// The deadline of a call while one member is hurt. With more time a call would wait so long for
/// that member that Consul gives up its sessions.
fn by() -> Deadline {
    Deadline::in_ms(8_000)
}

/// Renews and reads, as agents do, until the store has another leader. The store and the machine
/// decide how long that takes. Meanwhile no answer may say that the lock is lost.
async fn outlast_election(owner: &dyn Dcs, reader: &dyn Dcs) {
    until("the store has a leader again", || async {
        let renewed = owner.renew_leader(by()).await;
        let read = reader.load(Freshness::Latest, by()).await;
        let is_over = renewed.is_ok() && read.is_ok();
        unknown_or_done("a renewal", renewed);
        unknown_or_done("a reading", read);
        is_over.then_some(())
    })
    .await;
}

async fn it_goes_on(a: &dyn Dcs, b: &dyn Dcs, n: u64) {
    a.renew_leader(by()).await.expect("two of three are enough to renew");
    let view = b.load(Freshness::Latest, by()).await.expect("two of three answer");
    assert_eq!(view.leader_name(), Some(&"a".into()), "the lock was lost");
    let status = Status { optime: Lsn(100 + n), ..Status::default() };
    a.write_status(&status, Expect::Anything, by()).await.expect("two of three take a write");
    let sync = SyncState { leader: Some("a".into()), quorum: n, voters: Vec::new() };
    a.write_sync(&sync, Expect::Anything, by()).await.expect("two of three take a write");
    // The calls above may together take longer than a lease of Consul. These two cannot.
    a.renew_leader(by()).await.expect("two of three are enough to renew again");
    super::assert_not_owner("held", b.acquire_leader(by()).await);
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// One of three servers fails, and the other two serve every call. The next three tests vary the fault.
pub async fn one_killed_follower_costs_nothing(harness: &dyn Harness) -> Outcome {
    one_is_hurt(TestStore::faulty(harness).await, &[Fault::KillOne(FaultTarget::Follower)], 8).await
}

/// The leader of the store is killed; see [`one_killed_follower_costs_nothing`].
pub async fn one_killed_leader_costs_nothing(harness: &dyn Harness) -> Outcome {
    one_is_hurt(TestStore::faulty(harness).await, &[Fault::KillOne(FaultTarget::Leader)], 8).await
}

/// A follower stops answering; see [`one_killed_follower_costs_nothing`].
pub async fn one_paused_follower_costs_nothing(harness: &dyn Harness) -> Outcome {
    one_is_hurt(TestStore::faulty(harness).await, &[Fault::PauseOne(FaultTarget::Follower)], 8)
        .await
}

/// The leader of the store stops answering; see [`one_killed_follower_costs_nothing`].
pub async fn one_paused_leader_costs_nothing(harness: &dyn Harness) -> Outcome {
    one_is_hurt(TestStore::faulty(harness).await, &[Fault::PauseOne(FaultTarget::Leader)], 8).await
}

/// One of three members is cut off in one direction or slow: it is reached and does not answer, or receives
/// nothing, or answers late. The other members continue.
pub async fn one_half_cut_off_costs_nothing(harness: &dyn Harness) -> Outcome {
    let faults = [
        Fault::CutOne(FaultTarget::Follower, TrafficDirection::Requests),
        Fault::CutOne(FaultTarget::Follower, TrafficDirection::Answers),
        Fault::CutOne(FaultTarget::Leader, TrafficDirection::Answers),
        Fault::SlowOne(FaultTarget::Follower, 3_000),
    ];
    one_is_hurt(TestStore::lossy(harness).await, &faults, 2).await
}

/// Checks a write whose answer may be lost: only `Ok` and `Unreachable` are right.
fn unknown_or_done<T: std::fmt::Debug>(what: &str, answer: Result<T, DcsError>) {
    let fair = matches!(answer, Ok(_) | Err(DcsError::Unreachable { .. }));
    assert!(fair, "{what}: {answer:?} without an answer from the store");
}

/// The write was applied, and its answer was lost.
pub async fn a_late_acquire_is_found_by_reading_again(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    latest(&*a).await;
    a.write_member(&crate::MemberData::default(), soon()).await.expect("a healthy store");
    case.store.inflict(Fault::HoldAnswers).await?;
    super::assert_unreachable("acquire", a.acquire_leader(Deadline::in_ms(1_200)).await);
    case.store.inflict(Fault::ReleaseAnswers).await?;
    let found =
        until("the store answers again", || async { a.load(Freshness::Latest, soon()).await.ok() })
            .await;
    match found.leader {
        // A store that needs more than one request may not have reached the key.
        None => a.acquire_leader(soon()).await.expect("nobody else wanted it"),
        Some(leader) => assert_eq!(leader.name, "a".into()),
    }
    super::assert_not_owner("held", b.acquire_leader(soon()).await);
    a.renew_leader(soon()).await.expect("what was read is mine");
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    Ok(())
}

/// A compare-and-set was applied, and its answer was lost.
pub async fn a_late_compare_and_set_is_found_by_reading_again(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    let sync = |n| SyncState { leader: Some("a".into()), quorum: n, voters: Vec::new() };
    let first = a.write_sync(&sync(1), Expect::Absent, soon()).await.expect("absent");
    case.store.inflict(Fault::HoldAnswers).await?;
    let late = a.write_sync(&sync(2), Expect::Version(first), Deadline::in_ms(1_200)).await;
    super::assert_unreachable("compare-and-set", late);
    case.store.inflict(Fault::ReleaseAnswers).await?;
    let found = until("the late write is found", || async {
        let stored = b.load(Freshness::Latest, soon()).await.ok()?.sync?;
        (stored.value == sync(2)).then_some(stored.version)
    })
    .await;
    let stale = b.write_sync(&sync(3), Expect::Version(first), soon()).await;
    assert_conflict("the old version", stale);
    b.write_sync(&sync(3), Expect::Version(found), soon()).await.expect("the version read again");
    Ok(())
}

/// A write that failed during the pause is applied after it.
pub async fn a_write_while_paused_is_found_by_reading_again(harness: &dyn Harness) -> Outcome {
    let case = TestStore::faulty(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let old = Status { optime: Lsn(1), ..Status::default() };
    a.write_status(&old, Expect::Anything, soon()).await.expect("a healthy store");
    case.store.inflict(Fault::PauseAll).await?;
    let new = Status { optime: Lsn(2), ..Status::default() };
    let by = Deadline::in_ms(1_000);
    let (written, renewed) =
        tokio::join!(a.write_status(&new, Expect::Anything, by), a.renew_leader(by));
    super::assert_unreachable("status", written);
    super::assert_unreachable("renewal", renewed);
    case.store.inflict(Fault::ResumeAll).await?;
    until("the store answers again", || async { a.renew_leader(soon()).await.ok() }).await;
    let seen = latest(&*b).await.status;
    assert!(seen == old || seen == new, "{seen:?} was never written");
    // The unknown value was not taken for written, so writing it again writes it.
    a.write_status(&new, Expect::Anything, soon()).await.expect("a healthy store");
    until("the status is the one written", || async {
        (latest(&*b).await.status == new).then_some(())
    })
    .await;
    Ok(())
}

/// The connection breaks between the write and its answer, and the same call still finds out the
/// outcome.
pub async fn a_lost_answer_is_no_lost_lock(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    a.write_member(&crate::MemberData::default(), soon()).await.expect("a healthy store");
    for round in 0..5_u64 {
        let cut = || Fault::CutAnswer(u32::try_from(round).unwrap_or(0));
        case.store.inflict(cut()).await?;
        a.acquire_leader(soon()).await.expect("my own success is not somebody else's");
        assert_eq!(holder(&*b).await.as_deref(), Some("a"));
        case.store.inflict(cut()).await?;
        a.renew_leader(soon()).await.expect("still mine");
        let sync = |n| SyncState { leader: Some("a".into()), quorum: n, voters: Vec::new() };
        let expect = match latest(&*b).await.sync {
            None => Expect::Absent,
            Some(stored) => Expect::Version(stored.version),
        };
        case.store.inflict(cut()).await?;
        let version = a.write_sync(&sync(round), expect, soon()).await.expect("nobody else writes");
        let stored = latest(&*b).await.sync.expect("written");
        assert_eq!((stored.value, stored.version), (sync(round), version));
        case.store.inflict(cut()).await?;
        match a.release_leader(None, soon()).await {
            Ok(()) => {}
            other => unknown_or_done("release", other),
        }
        assert_eq!(holder(&*b).await, None, "released");
    }
    Ok(())
}

/// In the race for the bootstrap all contenders write the same bytes. A lost answer neither makes a second
/// winner nor hides the first.
pub async fn a_lost_answer_is_no_second_bootstrap(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    for round in 0..6 {
        case.store.inflict(Fault::CutAnswer(round)).await?;
        let (first, second) = tokio::join!(
            a.write_initialize("", Expect::Absent, soon()),
            b.write_initialize("", Expect::Absent, soon()),
        );
        let winners = u32::from(first.is_ok()) + u32::from(second.is_ok());
        assert_eq!(winners, 1, "round {round}: {first:?}, {second:?}");
        a.delete_initialize(soon()).await.expect("a healthy store");
    }
    Ok(())
}

/// A write of any record is repeated until the caller's deadline, over as many connections as necessary.
pub async fn a_lost_answer_costs_no_record(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    for round in 0..2_u32 {
        for what in [
            Change::Initialize,
            Change::Config,
            Change::Member("a".into()),
            Change::Status,
            Change::Sync,
            Change::Failover,
            Change::History,
            Change::Failsafe,
        ] {
            case.store.inflict(Fault::CutAnswer(round)).await?;
            touch(&*a, &what, 40 + u64::from(round)).await;
        }
    }
    // The last fault may still be waiting for an answer to cut.
    let view = latest(&*b).await;
    assert_eq!(view.initialize.as_deref(), Some("41"));
    assert_eq!(view.config.and_then(|config| config.value["ttl"].as_u64()), Some(41));
    assert_eq!(view.members.first().and_then(|member| member.data.lsn()), Some(Lsn(41)));
    assert_eq!(view.status.optime, Lsn(41));
    assert_eq!(view.sync.map(|sync| sync.value.quorum), Some(41));
    let candidate = view.failover.and_then(|failover| failover.value.candidate);
    assert_eq!(candidate, Some("m41".into()));
    assert_eq!(view.history.entries.first().map(|entry| entry.switch_lsn), Some(Lsn(41)));
    assert_eq!(
        view.failsafe.map(|map| map.0),
        Some([("a".into(), "http://h:41/patroni".into())].into())
    );
    Ok(())
}

/// An interrupted read starts again, and never returns a part of the cluster.
pub async fn a_lost_answer_is_no_half_view(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = (case.member("pg2").await, case.member("b").await);
    write_all(&*a).await;
    let whole = latest(&*b).await;
    for round in 0..6 {
        case.store.inflict(Fault::CutAnswer(round)).await?;
        let view = b.load(Freshness::Latest, soon()).await.expect("read again");
        assert_eq!(view, whole, "round {round}");
    }
    Ok(())
}

/// The link is cut in one direction: from the agent to the store.
pub async fn requests_that_do_not_arrive_change_nothing(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    latest(&*b).await;
    case.store.inflict(Fault::HoldRequests).await?;
    let by = Deadline::in_ms(1_200);
    let (renewed, acquired, read) =
        tokio::join!(a.renew_leader(by), b.acquire_leader(by), b.load(Freshness::Latest, by));
    super::assert_unreachable("renewal", renewed);
    super::assert_unreachable("acquire", acquired);
    super::assert_unreachable("read", read);
    case.store.inflict(Fault::ReleaseRequests).await?;
    until("the store answers again", || async { a.renew_leader(soon()).await.ok() }).await;
    super::assert_not_owner("held", b.acquire_leader(soon()).await);
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    Ok(())
}

/// An answer in time counts, a later one leaves the outcome unknown, and nothing is lost by it.
pub async fn slow_answers_cost_time_only(harness: &dyn Harness) -> Outcome {
    let case = TestStore::lossy(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    let mut wakes = b.watch();
    standing(&*a, &mut wakes).await;
    case.store.inflict(Fault::SlowAnswers(150)).await?;
    for n in 0..3 {
        a.renew_leader(soon()).await.expect("it answers in time");
        super::assert_not_owner("held", b.acquire_leader(soon()).await);
        let status = Status { optime: Lsn(n + 1), ..Status::default() };
        a.write_status(&status, Expect::Anything, soon()).await.expect("it answers in time");
        assert_eq!(latest(&*b).await.status, status);
    }
    case.store.inflict(Fault::SlowAnswers(3_000)).await?;
    let by = Deadline::in_ms(1_000);
    let (renewed, acquired) = tokio::join!(a.renew_leader(by), b.acquire_leader(by));
    super::assert_unreachable("renewal", renewed);
    super::assert_unreachable("acquire", acquired);
    case.store.inflict(Fault::SlowAnswers(0)).await?;
    until("the store answers again", || async { a.renew_leader(soon()).await.ok() }).await;
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    standing(&*a, &mut wakes).await;
    Ok(())
}

/// A renewal that is sent before the lease ends and answered after that may fail. If it succeeds, the lock
/// lasts for a whole new ttl.
pub async fn a_renewal_at_the_end_of_a_lease_counts_in_full(harness: &dyn Harness) -> Outcome {
    let store = harness.fresh(super::Requirement::LostAnswers).await;
    let case = TestStore { store, timing: harness.quick() };
    let ttl_ms = case.timing.ttl_ms();
    let (a, b) = case.pair().await;
    latest(&*b).await;
    a.acquire_leader(soon()).await.expect("a free lock");
    tokio::time::sleep(Duration::from_millis(ttl_ms - 150)).await;
    case.store.inflict(Fault::SlowAnswers(300)).await?;
    let lease_end = Deadline::in_ms(ttl_ms * 95 / 100);
    let renewal = a.renew_leader(soon()).await;
    case.store.inflict(Fault::SlowAnswers(0)).await?;
    if renewal.is_err() {
        return Ok(());
    }
    loop {
        let owner = holder(&*b).await;
        if lease_end.left().is_zero() {
            return Ok(());
        }
        assert_eq!(owner.as_deref(), Some("a"), "the lock ended before the renewed lease");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A member without the right to read learns nothing about the leader lock. The lock is neither
/// lost nor free, and the cluster is not empty.
pub async fn withdrawn_rights_are_no_lost_lock(harness: &dyn Harness) -> Outcome {
    let case = TestStore::with_rights(harness).await;
    let (a, b) = case.pair().await;
    a.acquire_leader(soon()).await.expect("a free lock");
    a.write_member(&crate::MemberData::default(), soon()).await.expect("a healthy store");
    b.write_initialize("7711467298858918990", Expect::Absent, soon()).await.expect("absent");
    latest(&*b).await;
    case.store.inflict(Fault::Forbid).await?;
    fn says_nothing<T: std::fmt::Debug>(what: &str, answer: Result<T, DcsError>) -> bool {
        let silent = matches!(
            answer,
            Err(DcsError::Refused { .. }
                | DcsError::Unreachable { .. }
                | DcsError::NotRetriable { .. })
        );
        assert!(silent || answer.is_ok(), "{what}: {answer:?} from a store that may not be asked");
        silent
    }
    // Some stores cache the rights for a moment.
    until("the rights are gone", || async {
        let written = a.write_history(&crate::History::default(), Deadline::in_ms(1_500)).await;
        says_nothing("history", written).then_some(())
    })
    .await;
    for _ in 0..3 {
        let by = Deadline::in_ms(1_500);
        let (renewed, acquired, begun, read) = tokio::join!(
            a.renew_leader(by),
            b.acquire_leader(by),
            b.write_initialize("", Expect::Absent, by),
            b.load(Freshness::Latest, by),
        );
        says_nothing("renewal", renewed);
        assert!(says_nothing("acquire", acquired), "a lock that is held was given away");
        assert!(says_nothing("initialize", begun), "a cluster was begun a second time");
        if let Ok(view) = read {
            assert_eq!(view.leader_name(), Some(&"a".into()), "{view:?}");
            assert!(view.initialize.is_some(), "the cluster looks empty: {view:?}");
        }
    }
    case.store.inflict(Fault::Permit).await?;
    until("the rights are back", || async { a.renew_leader(soon()).await.ok() }).await;
    super::assert_not_owner("held", b.acquire_leader(soon()).await);
    assert_eq!(holder(&*b).await.as_deref(), Some("a"));
    Ok(())
}
