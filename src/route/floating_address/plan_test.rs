use super::*;

const RIVAL: HardwareAddress = HardwareAddress([2, 0, 0, 0, 0, 7]);

fn take(until: u64) -> Grant {
    Grant::Take { lease_until: Millis(until), timeline: Some(3) }
}

fn hold(until: u64) -> Step {
    Step::Hold { lease_until: Millis(until) }
}

/// A plan that took the address at 0 s, with a lease until 28.5 s.
fn holding() -> Plan {
    let mut plan = Plan::default();
    assert_eq!(plan.record_grant(take(28_500), Millis(0)), [hold(28_500), Step::Announce]);
    plan
}

/// A plan at 40 s whose first lease is over, with a lease until 600 s.
fn settled() -> Plan {
    let mut plan = holding();
    assert_eq!(plan.record_grant(take(600_000), Millis(0)), [hold(600_000)]);
    times_of(Step::Announce, &mut plan, 40_000);
    plan
}

/// Runs the timers up to `end`, while the agent confirms its report, and returns when `step` was due.
fn times_of(step: Step, plan: &mut Plan, end: u64) -> Vec<u64> {
    let mut times = Vec::new();
    while let Some(now) = plan.due_at().filter(|at| at.0 <= end) {
        plan.record_grant(plan.grant.unwrap(), now);
        times.extend(plan.take_due_steps(now).contains(&step).then_some(now.0));
    }
    times
}

/// Also with the kernel's delay, the address ends before the lease.
#[test]
fn the_lifetime_never_outlasts_the_lease() {
    for left in 0..60_000 {
        let seconds = lifetime(Millis(7_000 + left), Millis(7_000));
        assert!(seconds.is_some() || left < 1_400, "{left}");
        // A timer of Linux is late by at most 8/63 of its time.
        let latest_end = seconds.map(|seconds| u64::from(seconds) * 1_000 * 71 / 63 + 250);
        assert!(latest_end.is_none_or(|end| end <= left), "{left}");
    }
    assert_eq!(lifetime(Millis(0), Millis(7_000)), None);
    assert_eq!(lifetime(Millis(u64::MAX), Millis(0)), None);
    assert_eq!(times_of(Step::Release, &mut holding(), 60_000), [28_250]);
    // A report that waited in the socket of a frozen router.
    assert_eq!(Plan::default().record_grant(take(28_500), Millis(28_000)), []);
}

/// Without news, the address lasts until shortly before the end of the lease.
#[test]
fn a_lifetime_is_renewed_before_it_ends() {
    for until in (43_000..100_000).step_by(700) {
        let mut plan = settled();
        plan.record_grant(take(until), Millis(40_000));
        let mut end = 40_000;
        for now in [40_000].into_iter().chain(times_of(hold(until), &mut plan, until)) {
            if let Some(seconds) = lifetime(Millis(until), Millis(now)) {
                assert!(now <= end, "{until}: no address from {end} to {now}");
                end = now + u64::from(seconds) * 1_000;
            }
        }
        assert!(until - end < 2_000, "{until}: {end}");
    }
}

#[test]
fn the_address_follows_the_reports() {
    let keep = Grant::Keep { lease_until: Millis(30_000) };
    let mut plan = Plan::default();
    assert_eq!((plan.due_at(), plan.take_due_steps(Millis(0))), (None, vec![]));
    assert_eq!(plan.record_grant(keep, Millis(0)), [], "a leader that is not promoted yet");
    assert_eq!(plan.record_grant(Grant::Nothing, Millis(0)), [Step::Release]);
    assert_eq!(plan.record_grant(Grant::Nothing, Millis(1)), []);
    plan.record_failure(Millis(1));
    assert_eq!(plan.record_grant(Grant::Nothing, Millis(2)), [Step::Release]);

    let mut switchover = holding();
    assert_eq!(switchover.record_grant(keep, Millis(10)), [hold(30_000)]);
    assert_eq!(switchover.record_grant(Grant::Nothing, Millis(20)), [Step::Release]);
    assert_eq!(switchover.due_at(), None);

    let mut cut_off = holding();
    assert_eq!(cut_off.record_grant(Grant::Nothing, Millis(50)), [Step::Release]);
}

#[test]
fn the_neighbours_are_told_while_an_earlier_holder_may_exist() {
    let mut plan = holding();
    plan.record_grant(take(600_000), Millis(0));
    let times = times_of(Step::Announce, &mut plan, 100_000);
    assert_eq!(times, (0..29).map(|second| second * 1_000 + 200).collect::<Vec<_>>());

    let mut plan = holding();
    times_of(Step::Announce, &mut plan, 500);
    plan.record_rival(RIVAL, Millis(500));
    assert_eq!((times_of(Step::Announce, &mut plan, 1_000), plan.stranger()), (vec![600], None));

    let promoted_again = Grant::Take { lease_until: Millis(70_000), timeline: Some(5) };
    let steps = settled().record_grant(promoted_again, Millis(41_000));
    assert_eq!(steps, [hold(70_000), Step::Announce]);

    let mut plan = settled();
    plan.record_failure(Millis(40_000));
    assert_eq!(times_of(Step::Announce, &mut plan, 41_500), [41_100]);
}

/// A router that was frozen announces nothing before it has read its agent's news.
#[test]
fn a_thawed_router_does_not_announce_at_once() {
    let mut plan = holding();
    plan.take_due_steps(Millis(100));
    assert!(!plan.take_due_steps(Millis(5_000)).contains(&Step::Announce));
}

/// The router of a dead agent leaves the neighbours to the successor.
#[test]
fn a_router_without_its_agent_does_not_defend_the_address() {
    for (mut plan, times) in [(settled(), 40_000..60_000), (holding(), 6_000..28_000)] {
        for now in times.step_by(100).map(Millis) {
            plan.record_rival(RIVAL, now);
            assert!(!plan.take_due_steps(now).contains(&Step::Announce), "{now:?}");
        }
    }
}

#[test]
fn a_stranger_is_reported_while_it_answers() {
    let mut plan = settled();
    plan.record_rival(RIVAL, Millis(41_000));
    plan.record_grant(take(600_000), Millis(42_000));
    let announced = times_of(Step::Announce, &mut plan, 55_000);
    assert_eq!((announced, plan.stranger()), (vec![42_100], Some(RIVAL)));
    times_of(Step::Probe, &mut plan, 70_000);
    assert_eq!(plan.stranger(), None);
}

/// Each confirmation of a member without a lease renews the address.
#[test]
fn a_member_that_tells_no_lease_gets_a_short_one() {
    let event = r#"{"name": "a", "scope": "main", "writes": true, "reads": false, "timeline": 3}"#;
    let report = crate::report::from_event(event).unwrap();
    assert_eq!(Grant::of(&report, Millis(1_000)), Some(take(9_000)));
    assert_eq!(lifetime(Millis(9_000), Millis(1_000)), Some(6));
}

#[test]
fn an_agent_without_a_view_changes_nothing() {
    for (members, expected) in [("[]", None), (r#"[{"name": "a"}]"#, Some(Grant::Nothing))] {
        let event = format!(
            r#"{{"name": "a", "scope": "main", "writes": false, "reads": false, "members": {members}}}"#
        );
        assert_eq!(Grant::of(&crate::report::from_event(&event).unwrap(), Millis(0)), expected);
    }
}

/// A removed address comes back, but not after the kernel has fenced it.
#[test]
fn a_removal_is_repaired_within_the_lease() {
    let mut plan = settled();
    assert!(plan.record_removal(Millis(40_000)));
    assert_eq!(times_of(hold(600_000), &mut plan, 41_000), [40_050]);
    assert!(!holding().record_removal(Millis(27_500)));
    assert!(!Plan::default().record_removal(Millis(0)));
}
