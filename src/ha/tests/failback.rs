//! The leader switches over to a preferred member.

use crate::rules::failback::{FailbackState, Motive};
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, TestWorld, WALL, WorldChange, unreachable};
use crate::tests::synchronous::{leader, recorded};
use chrono::DateTime;
use hathi_dcs::{Failover, History, HistoryEntry, Lsn, State, Stored, Timeline, Unfit, Version};
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{Demotion, Task};
use serde_json::{Value, json};

const TO_B: &str = r#"{"leader":"a","member":"b"}"#;
const DAY: u64 = 86_400;

/// a leads, b has the priority 2, and `failback_after` is 10 s.
fn with_preferred() -> Scenario {
    leader(SynchronousMode::Off, &[("b", 1000), ("c", 1000)]).set(|world| {
        world.settings.failback_after = 10;
        set_priority(world, 1, 2);
    })
}

fn set_priority(world: &mut TestWorld, member: usize, priority: i64) {
    world.view.members[member].data.tags.insert("failover_priority".into(), priority.into());
}

fn set_request(world: &mut TestWorld, request: &str) {
    world.view.failover = Some(Stored { value: Failover::parse(request), version: Version(7) });
}

fn set_operation(world: &mut TestWorld, records: Value) {
    let value = records.as_object().cloned().unwrap();
    world.view.operation = Some(Stored { value, version: Version(1) });
}

/// Runs a cycle after this time. The DCS keeps the request that the cycle writes.
fn cycle_after(scene: Scenario, ms: u64) -> (Scenario, CycleOutcome) {
    let mut scene = scene.later(ms);
    scene.hold_lease();
    let came = scene.cycle();
    match came.done.only(like!(WriteFailover(_))).pop() {
        Some(WriteFailover(request)) => (scene.set(|world| set_request(world, request)), came),
        Some(_) | None => (scene, came),
    }
}

/// Runs a cycle now and in each second, and returns after how many seconds one requests a failback; `None`: not in 60.
fn until_request(mut scene: Scenario) -> (Scenario, Option<u64>) {
    for second in 0..=60 {
        let (next, came) = cycle_after(scene, if second == 0 { 0 } else { 1_000 });
        scene = next;
        if came.fired(Rule::FailbackRequested) {
            return (scene, Some(second));
        }
    }
    (scene, None)
}

/// Returns a history with promotions at these times, in seconds after `WALL`.
fn history(times: &[u64]) -> History {
    let row = |(second, timeline): (&u64, u32)| HistoryEntry {
        timeline: Timeline(timeline),
        switch_lsn: Lsn(timeline.into()),
        reason: String::new(),
        at: DateTime::from_timestamp(WALL / 1000 + *second as i64, 0).map(|at| at.to_rfc3339()),
        new_leader: Some("a".into()),
    };
    History { entries: times.iter().zip(1..).map(row).collect::<Vec<_>>().into(), readable: true }
}

/// The reason, the request, and the ordinary switchover that follows it.
#[test]
fn the_leader_hands_over_to_a_preferred_member() {
    let (scene, came) = cycle_after(with_preferred(), 0);
    let waits = "failback to b: due when it has been healthy for 10 s".to_owned();
    assert!(came.reasons.contains(&waits), "{came:?}");
    let (scene, came) = cycle_after(scene, 9_999);
    assert!(!came.did(like!(WriteFailover(_))), "{came:?}");
    assert_eq!(came.again_at, Some(scene.now().plus(1)));
    let (scene, came) = cycle_after(scene, 1);
    assert!(came.did(WriteFailover(TO_B)) && came.task.is_none(), "{came:?}");
    assert_eq!(cycle_after(scene, 0).1.task, Some(Task::Demote(Demotion::Graceful)));

    // The leader waits for the best member, and takes the next one if that member is not healthy.
    let best = || with_preferred().set(|world| set_priority(world, 2, 3));
    let candidate = |scene: Scenario| until_request(scene).0.view().failover?.value.candidate;
    assert_eq!(candidate(best()), Some("c".into()));
    let without_c = best().set(|world| world.pg.replication.senders.truncate(1));
    assert_eq!(candidate(without_c), Some("b".into()));
}

/// Each of these prevents a failback, and the rule that says so.
#[test]
fn what_prevents_a_failback() {
    let table: [(Option<Rule>, WorldChange); 23] = [
        (None, |it| it.settings.failback_after = 0),
        (None, |it| set_priority(it, 1, 1)),
        // The file and the record of the leader differ.
        (None, |it| it.settings.failover_priority = 2),
        (None, |it| set_priority(it, 0, 2)),
        (None, |it| it.view.members[1].data.tags.extend([("nofailover".to_owned(), json!(true))])),
        (None, |it| {
            set_request(it, r#"{"leader":"a","scheduled_at":"2099-01-01T00:00:00+00:00"}"#)
        }),
        (Some(Rule::FailbackUnhealthy), |it| it.pg.replication.senders[0].streaming = false),
        (Some(Rule::FailbackUnhealthy), |it| it.view.members[1].data.state = Some(State::Crashed)),
        (Some(Rule::FailbackUnhealthy), |it| {
            it.view.members[1].data.unfit = Unfit::Sessions.into()
        }),
        (Some(Rule::FailbackUnhealthy), |it| it.view.members[1].data.replay_paused = true),
        (Some(Rule::FailbackUnhealthy), |it| {
            it.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1 << 30) };
            it.probes.values_mut().for_each(|probe| probe.lsn = Lsn(1 << 30));
        }),
        (Some(Rule::FailbackUnhealthy), |it| it.probes.clear()),
        (Some(Rule::FailbackUnhealthy), |it| {
            it.probes.values_mut().for_each(|b| b.fitness = Unfit::Watchdog.into())
        }),
        (Some(Rule::FailbackUnhealthy), |it| it.pg.replication.failover.ready = vec!["cdc".into()]),
        (Some(Rule::FailbackUnhealthy), |it| {
            it.settings.synchronous.mode = SynchronousMode::Priority;
            it.view.members[1].data.tags.insert("nosync".into(), true.into());
            it.view.sync = Some(recorded("a", &["c"], 0, 1));
        }),
        (Some(Rule::FailbackObstacle), |it| it.settings.pause = true),
        (Some(Rule::FailbackObstacle), |it| it.settings.is_changing_passwords = true),
        (Some(Rule::FailbackObstacle), |it| it.view.members[2].data.pending_restart = true),
        (Some(Rule::FailbackObstacle), |it| {
            it.view.members[2].data.scheduled_restart = Some(json!({}))
        }),
        (Some(Rule::FailbackObstacle), |it| {
            it.view.members[2].data.state = Some(State::Restarting)
        }),
        (Some(Rule::FailbackObstacle), |it| {
            let restore = json!({"id": "1", "step": "checking", "member": "a", "system_id": "1"});
            set_operation(it, json!({"restore": restore}));
        }),
        (Some(Rule::FailbackLimit), |it| {
            it.pg.server = ServerStatus::Primary { timeline: Timeline(7), lsn: Lsn(1000) };
            it.view.history = history(&[0; 6]);
        }),
        (Some(Rule::FailbackLimit), |it| {
            it.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
            (it.view.history, it.settings.max_timelines_history) = (history(&[0]), 1);
        }),
    ];
    for (row, (rule, change)) in table.into_iter().enumerate() {
        let (scene, after) = until_request(with_preferred().set(change));
        assert_eq!(after, None, "row {row}");
        let came = cycle_after(scene, 0).1;
        let fired = came.rules.iter().copied().find(|it| it.to_string().starts_with("failback"));
        assert_eq!(fired, rule, "row {row}: {came:?}");
    }
}

/// One cycle that does not find the member healthy starts the time again, also one without the DCS.
#[test]
fn the_time_begins_again_after_any_interruption() {
    let table: [(WorldChange, WorldChange); 3] = [
        (
            |it| it.pg.replication.senders[0].streaming = false,
            |it| it.pg.replication.senders[0].streaming = true,
        ),
        (|it| it.settings.pause = true, |it| it.settings.pause = false),
        (|it| it.load = Err(unreachable()), |it| it.load = Ok(())),
    ];
    for (row, (begin, end)) in table.into_iter().enumerate() {
        let scene = cycle_after(with_preferred(), 0).0;
        let (scene, came) = cycle_after(scene.set(begin), 10_000);
        assert!(!came.did(like!(WriteFailover(_))), "row {row}: {came:?}");
        assert_eq!(until_request(scene.set(end)).1, Some(10), "row {row}");
    }
}

/// Each request that leaves this member the leader doubles the time.
#[test]
fn a_refused_failback_is_repeated_ever_more_seldom() {
    let mut scene = with_preferred();
    for expected in [10, 20, 40] {
        let (asked, after) = until_request(scene);
        assert_eq!(after, Some(expected));
        let (refused, came) = cycle_after(asked.set(|it| it.pg.hang.ignores_logins = true), 0);
        assert!(came.did(WriteFailover("{}")) && came.task.is_none(), "{came:?}");
        scene = refused.set(|it| it.pg.hang.ignores_logins = false);
    }
}

/// A pause ends the leader's own request, and not the same request of an operator afterwards.
#[test]
fn a_pause_withdraws_a_failback() {
    let scene = until_request(with_preferred()).0.set(|it| it.settings.pause = true);
    let (scene, came) = cycle_after(scene, 0);
    assert!(came.fired(Rule::FailbackWithdrawn) && came.did(WriteFailover("{}")), "{came:?}");
    assert_eq!(came.task, None);
    let scene = cycle_after(scene, 0).0.set(|it| set_request(it, TO_B));
    assert_eq!(cycle_after(scene, 0).1.task, Some(Task::Demote(Demotion::Graceful)));
}

/// a leads, and clients do not reach it at the floating address, which b has too.
fn without_address() -> Scenario {
    let scene = leader(SynchronousMode::Off, &[("b", 1000), ("c", 1000)]).set(|world| {
        world.settings.floating_address = "10.0.0.9".parse().ok();
        world.view.members[1].data.floating_address = world.settings.floating_address;
    });
    scene.remember(|state| {
        state.detach.health.fitness = Unfit::FloatingAddress.into();
        state.detach.health.misses_clients = true;
    })
}

/// The times are in seconds.
#[test]
fn a_primary_that_clients_do_not_reach_hands_over() {
    fn after_promotions(world: &mut TestWorld, count: u32) {
        world.pg.server = ServerStatus::Primary { timeline: Timeline(count + 1), lsn: Lsn(1000) };
        world.view.history = history(&vec![0; count as usize]);
    }
    let table: [(Option<u64>, WorldChange); 9] = [
        (Some(12), |_| {}),
        (Some(12), |it| it.view.members[2].data.pending_restart = true),
        (Some(12), |it| after_promotions(it, 5)),
        (Some(48), |it| after_promotions(it, 8)),
        (None, |it| it.settings.pause = true),
        (None, |it| it.view.members[1].data.unfit = Unfit::FloatingAddress.into()),
        (None, |it| it.view.members[1].data.floating_address = None),
        (None, |it| it.pg.replication.senders[0].streaming = false),
        (None, |it| {
            let record = r#"{"pending_restart_reason":{"listen_addresses":{"old_value":"a","new_value":"*"}}}"#;
            it.view.members[0].data = hathi_dcs::MemberData::parse(record);
        }),
    ];
    for (row, (expected, change)) in table.into_iter().enumerate() {
        assert_eq!(until_request(without_address().set(change)).1, expected, "row {row}");
    }

    // The address lasts for a while without its router, and that time counts for the successor.
    let reached = without_address().remember(|it| it.detach.health.misses_clients = false);
    let (scene, after) = until_request(reached);
    assert_eq!(after, None);
    let (scene, came) = cycle_after(scene.remember(|it| it.detach.health.misses_clients = true), 0);
    assert!(came.did(WriteFailover(TO_B)), "{came:?}");
    assert_eq!(cycle_after(scene, 0).1.task, Some(Task::Demote(Demotion::Graceful)));

    let repaired =
        until_request(without_address()).0.remember(|it| it.detach.health = Default::default());
    let came = cycle_after(repaired, 0).1;
    assert!(came.fired(Rule::FailbackWithdrawn) && came.task.is_none(), "{came:?}");
}

/// The times are in seconds.
#[test]
fn the_time_grows_with_promotions_and_attempts() {
    let (mut settings, _) = with_preferred().facts();
    let wall = DateTime::from_timestamp(WALL / 1000 + DAY as i64, 0).unwrap();
    type Row = (u32, &'static [u64], u32, Option<u64>);
    let table: [Row; 9] = [
        (10, &[], 0, Some(10)),
        (10, &[1], 0, Some(10)),
        (10, &[1; 3], 0, Some(20)),
        (10, &[1; 5], 1, Some(80)),
        (10, &[1; 6], 0, None),
        (10, &[0; 6], 0, Some(10)),
        // The clock of another member is ahead.
        (10, &[2 * DAY; 6], 0, None),
        (10, &[], 100, Some(DAY)),
        (u32::MAX, &[], 100, Some(u64::from(u32::MAX))),
    ];
    for (after, promotions, attempts, expected) in table {
        settings.failback_after = after;
        let mut state = FailbackState::default();
        (0..attempts).for_each(|_| state.on_request(&"b".into()));
        let required = state.required_ms(Motive::Priority, &settings, &history(promotions), wall);
        assert_eq!(required.map(|ms| ms / 1000), expected, "{after} {promotions:?} {attempts}");
    }
}

/// Each leader here is new and remembers nothing, and a preferred member is always healthy. A round leaves two rows if that
/// member fails as the primary. It leaves one if its promotion fails, or if two members prefer each other.
///
/// The number of failbacks in any day is bounded, however short `failback_after` is.
#[test]
fn a_preferred_member_that_always_fails_cannot_make_the_cluster_flap() {
    let (mut settings, _) = with_preferred().facts();
    settings.failback_after = 1;
    for (rows, kept, most) in [(2, 0, 3), (1, 0, 6), (2, 2, 1), (1, 3, 3)] {
        settings.max_timelines_history = kept;
        let (mut promotions, mut failbacks) = (Vec::new(), Vec::new());
        for second in (0..4 * DAY).step_by(600) {
            let dropped =
                if kept == 0 { 0 } else { promotions.len().saturating_sub(kept as usize) };
            let wall = DateTime::from_timestamp(WALL / 1000 + second as i64, 0).unwrap();
            let history = history(&promotions[dropped..]);
            if FailbackState::default()
                .required_ms(Motive::Priority, &settings, &history, wall)
                .is_some()
            {
                failbacks.push(second);
                promotions.extend(vec![second; rows]);
            }
        }
        let in_day =
            |from: &u64| failbacks.iter().filter(|at| (*from..*from + DAY).contains(*at)).count();
        assert_eq!(failbacks.iter().map(in_day).max(), Some(most), "{rows} rows, {kept} kept");
        assert!(failbacks.len() > most, "the limit ends after a day");
    }
}
