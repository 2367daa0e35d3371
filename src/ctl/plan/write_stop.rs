//! For how long earlier operations stopped writes, by the decisions that the members of ours keep.
//!
//! The history in the DCS has only the moment of each promotion, and a member of Patroni keeps nothing: without
//! decisions the time is unknown.

use chrono::{DateTime, TimeDelta, Utc};
use hathi_model::task::{PLANNED_DEMOTION, RESTART};
use hathi_rest::decision::DecisionDocument;

/// Longest time that is taken for one operation. What lies further apart does not belong together.
const MAX_WRITE_STOP: TimeDelta = TimeDelta::minutes(5);
/// How many operations are told.
const MAX_REPORTED: usize = 3;

/// Returns the seconds from the demotion of one member until another one was a primary, the newest first. The clocks
/// of the members differ by what their time service allows.
pub fn of_switchovers(logs: &[&[DecisionDocument]]) -> Vec<f64> {
    let stops = logs.iter().enumerate().flat_map(|(which, log)| {
        let handovers =
            log.iter().filter(|entry| entry.started.as_deref() == Some(PLANNED_DEMOTION));
        handovers.filter_map(move |handover| {
            let began = handover.task_began();
            let others = logs.iter().enumerate().filter(|(other, _)| *other != which);
            let entries = others.flat_map(|(_, log)| log.iter());
            let primary = entries.filter(|entry| entry.role == "primary" && entry.since > began);
            Some((began, primary.map(|entry| entry.since).min()?))
        })
    });
    newest(stops.collect())
}

/// Returns the seconds that restarts of a primary took, the newest first.
pub fn of_restarts(logs: &[&[DecisionDocument]]) -> Vec<f64> {
    let stops = logs.iter().flat_map(|log| {
        let is_restart = |entry: &&DecisionDocument| {
            entry.started.as_deref() == Some(RESTART) && entry.role == "primary"
        };
        log.iter().filter(is_restart).filter_map(|restart| {
            let began = restart.task_began();
            let ends = log.iter().filter(|entry| entry.at > began && entry.ended.is_some());
            let end = ends.min_by_key(|entry| entry.at)?;
            end.is_task_done.then_some((began, end.at))
        })
    });
    newest(stops.collect())
}

fn newest(mut stops: Vec<(DateTime<Utc>, DateTime<Utc>)>) -> Vec<f64> {
    stops.retain(|(began, ended)| *ended - *began <= MAX_WRITE_STOP);
    stops.sort_by_key(|(began, _)| std::cmp::Reverse(*began));
    let tenths = |time: TimeDelta| (time.num_milliseconds() as f64 / 100.0).ceil() / 10.0;
    stops.into_iter().take(MAX_REPORTED).map(|(began, ended)| tenths(ended - began)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn entry(
        second: f64,
        role: &str,
        started: Option<&str>,
        is_task_done: Option<bool>,
    ) -> DecisionDocument {
        let at = DateTime::UNIX_EPOCH + TimeDelta::milliseconds((second * 1000.0) as i64);
        let entry = json!({
            "since": at, "at": at, "times": 1, "took_ms": 100, "lock": "", "role": role, "line": "", "reasons": [],
            "started": started, "ended": is_task_done.map(|_| "a task"), "is_task_done": is_task_done
        });
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn a_switchover_lasts_from_demotion_to_promotion() {
        let a = [
            entry(500.0, "replica", None, None),
            entry(103.0, "primary", None, Some(true)),
            entry(10.0, "primary", Some(PLANNED_DEMOTION), None),
            entry(1.0, "primary", None, None),
        ];
        let b = [
            entry(900.0, "primary", Some(PLANNED_DEMOTION), None),
            entry(100.9, "primary", Some(PLANNED_DEMOTION), None),
            entry(10.45, "primary", None, None),
            entry(9.0, "replica", None, None),
        ];
        assert_eq!(of_switchovers(&[&a, &b]), [2.0, 0.4], "and the last one has not ended");
        assert_eq!(of_switchovers(&[&a]), [0.0; 0]);
        let crash = [entry(10.0, "primary", Some("demote"), None)];
        assert_eq!(of_switchovers(&[&crash, &b[2..]]), [0.0; 0], "a crash is no plan");
    }

    #[test]
    fn a_restart_lasts_until_its_task_ends() {
        let log = [
            entry(31.1, "primary", None, Some(false)),
            entry(30.0, "primary", Some("restart"), None),
            entry(21.5, "primary", None, Some(true)),
            entry(20.0, "primary", Some("restart"), None),
            entry(11.0, "replica", None, Some(true)),
            entry(10.0, "replica", Some("restart"), None),
        ];
        assert_eq!(of_restarts(&[&log]), [1.4]);
    }
}
