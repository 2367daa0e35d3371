//! A recorded cycle is replayed. (INV-32)
//!
//! The harness asserts that every cycle of every decision test replays. The tests here are about recordings
//! that do not fit, and about how many recordings are kept.

use crate::recording::decision_log::DecisionLog;
use crate::recording::{ReplayError, replay};
use crate::tests::harness::*;
use chrono::DateTime;
use hathi_dcs::{DcsError, Role, State};
use hathi_model::decision::{DecisionEntry, LockState, Reason};
use hathi_model::rule::Rule;
use hathi_model::task::{TaskKind, TaskOutcome, TaskReport};

fn text(scene: &Scenario) -> String {
    String::from_utf8(scene.recording.as_ref().unwrap().as_bytes().to_vec()).unwrap()
}

/// Proves INV-32: line, reasons, task and loop state are the same again, and every call can be read.
#[test]
fn a_cycle_with_a_task_replays() {
    let mut scene = Scenario::leaderless();
    let came = scene.cycle();
    assert!(came.line.starts_with("promoted self to leader"), "{came:?}");
    let replayed = replay(text(&scene).as_bytes()).unwrap();
    assert!(replayed.is_identical());
    assert_eq!(replayed.replayed.line, came.line);
    assert_eq!(replayed.replayed.task, came.task);
    let asked = |name: &str| replayed.calls.iter().any(|call| call.name == name);
    assert!(asked("peers.probe_answer") && asked("lease.acquire") && asked("postgres.observe"));
}

/// Proves INV-32: the recording has exactly the inputs of the decision. Another
/// answer at one place leads to another decision, or to a call that was not recorded.
#[test]
fn another_answer_is_another_decision() {
    let mut scene = Scenario::leader();
    let came = scene.cycle();
    assert_eq!(came.line, "no action. I am (a), the leader with the lock");
    let recorded = text(&scene);
    let changed = recorded.replacen(r#""Primary":{"timeline":1"#, r#""Primary":{"timeline":7"#, 1);
    assert_ne!(changed, recorded);
    assert!(matches!(replay(changed.as_bytes()), Err(ReplayError::Diverged(_))));
    // The loop state after the cycle is compared too.
    let changed = recorded.replacen(r#""ran_single_user":false"#, r#""ran_single_user":true"#, 1);
    let other = replay(changed.as_bytes()).unwrap();
    assert_eq!(other.replayed.line, came.line);
    assert!(!other.is_identical());
}

#[test]
fn an_invalid_recording_is_reported() {
    assert!(matches!(replay(b""), Err(ReplayError::Unreadable(_))));
    assert!(matches!(replay(b"{}"), Err(ReplayError::Unreadable(_))));
    let newer = br#"{"hathi":{"format":99,"version":"9"}}"#;
    assert_eq!(replay(newer), Err(ReplayError::OtherFormat { found: 99 }));
    let mut scene = Scenario::replica();
    scene.cycle();
    let recorded = text(&scene);
    for line in [3, 5, 9] {
        let cut: Vec<&str> =
            recorded.lines().enumerate().filter(|(at, _)| *at != line).map(|(_, l)| l).collect();
        assert!(replay(cut.join("\n").as_bytes()).is_err(), "without line {line}");
    }
}

/// A cycle that exceeds the size limit is not recorded, and decides the same.
#[test]
fn a_recording_is_bounded() {
    let mut scene = Scenario::replica().set(|script| {
        for n in 0..4_000 {
            script.view.members.push(running(&format!("member-{n}"), "replica"));
        }
    });
    let came = scene.cycle_unrecorded();
    assert!(scene.recording.is_none());
    assert!(came.line.starts_with("no action"), "{}", came.line);
}

/// Errors of the DCS and of PostgreSQL are replayed unchanged.
#[test]
fn errors_replay() {
    for error in [
        unreachable(),
        DcsError::Refused { store: "s".into(), why: "no".into() },
        DcsError::NotOwner { holder: Some("b".into()) },
    ] {
        Scenario::leader().set(|script| script.load = Err(error.clone())).cycle();
        Scenario::leader().later(40_000).set(|script| script.renew = Err(error)).cycle();
    }
}

fn decision(number: u64, line: &str) -> DecisionEntry {
    DecisionEntry {
        number,
        times: 1,
        since: DateTime::from_timestamp(1_800_000_000, 0).unwrap(),
        at: DateTime::from_timestamp(1_800_000_000 + number as i64, 0).unwrap(),
        took_ms: 1,
        woken_by: vec!["time".into()],
        ended: None,
        situation: "Leader".into(),
        lock: LockState::Mine,
        lock_holder: None,
        role: Role::Primary,
        state: State::Running,
        line: line.into(),
        reasons: vec![Reason::new(Rule::Race, format!("turn {number}"))],
        started: None,
        exit: None,
        recording: None,
    }
}

/// The newest first, equal cycles in a row as one, and never more than the limit.
#[test]
fn the_decision_log_is_bounded_and_newest_first() {
    let decision_log = DecisionLog::default();
    for number in 1..=5 {
        decision_log.add(decision(number, "quiet"));
    }
    decision_log.add(decision(6, "other"));
    decision_log.add(DecisionEntry { started: Some("promote".into()), ..decision(7, "quiet") });
    let ended = Some(TaskReport { kind: TaskKind::Promote, outcome: TaskOutcome::Done });
    decision_log.add(DecisionEntry { ended, ..decision(8, "quiet") });
    decision_log.add(decision(9, "quiet"));
    let last = decision_log.last(10);
    let seen: Vec<_> = last.iter().map(|kept| (kept.number, kept.times)).collect();
    assert_eq!(seen, [(9, 1), (8, 1), (7, 1), (6, 1), (5, 5)]);
    assert_eq!(decision_log.last(2).len(), 2);
    assert_eq!(decision_log.find(3).unwrap().number, 5, "the third turn is in that entry");
    assert!(decision_log.find(10).is_none());
    for number in 10..1_000 {
        decision_log.add(decision(number, if number % 2 == 0 { "tick" } else { "tock" }));
    }
    assert_eq!(decision_log.last(usize::MAX).len(), 200);
}

/// All recordings together are bounded; the newest stay.
#[test]
fn old_recordings_go_first() {
    let mut scene = Scenario::replica().set(|script| {
        for n in 0..300 {
            script.view.members.push(running(&format!("member-{n}"), "replica"));
        }
    });
    scene.cycle();
    let recording = scene.recording.clone().unwrap();
    let decision_log = DecisionLog::default();
    for number in 1..=20 {
        let line = format!("line {number}");
        decision_log
            .add(DecisionEntry { recording: Some(recording.clone()), ..decision(number, &line) });
    }
    let kept: Vec<bool> =
        decision_log.last(20).iter().map(|kept| kept.recording.is_some()).collect();
    let fitting = 512 * 1024 / recording.len();
    assert!((1..20).contains(&fitting), "{} bytes", recording.len());
    assert_eq!(kept, (0..20).map(|at| at < fitting).collect::<Vec<_>>());
}

/// An idle agent runs one cycle in `loop_wait`. Recording it costs far less than a thousandth of that, and a
/// few kilobytes.
#[test]
fn recording_a_cycle_is_cheap() {
    let mut scene = Scenario::leader();
    // The quickest cycle counts: a busy machine interrupts most of them, but not all.
    let took = |scene: &mut Scenario, recorded: bool| {
        scene.set_recorded(recorded);
        let quickest = (0..200).map(|_| {
            let began = std::time::Instant::now();
            scene.cycle_unrecorded();
            began.elapsed().as_micros()
        });
        quickest.min().unwrap_or_default()
    };
    let (with, without) = (took(&mut scene, true), took(&mut scene, false));
    println!("{with} µs a turn with recording, {without} µs without");
    scene.set_recorded(true);
    scene.cycle_unrecorded();
    let bytes = scene.recording.as_ref().unwrap().len();
    println!("{bytes} bytes");
    assert!(with < 10_000, "{with} µs a turn, {without} µs without recording");
    assert!(bytes < 16 * 1024, "{bytes} bytes a turn");
}
