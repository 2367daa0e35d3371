//! Remembers which calls of the DCS keep failing, for the problem `dcs`.
//!
//! A DCS that is full or read-only answers reads and renews leases, so each kind of call is watched on its own.

use hathi_dcs::{DcsError, Millis};
use hathi_model::problem::{Problem, ProblemKind};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Time for which a call may get no answer, in milliseconds. The DCS may be electing a leader of its own.
const UNREACHABLE_GRACE_MS: u64 = 10_000;
/// The names of the calls that read the cluster begin with this.
const LOAD: &str = "load";

/// Failures of one kind of call, without a success between them.
#[derive(Debug)]
struct Failures {
    first: Millis,
    last: Millis,
    error: DcsError,
}

/// The calls whose last attempt failed, by name. Times are on the clock of [`hathi_dcs::boottime`].
#[derive(Debug, Default)]
pub struct DcsFailures(Mutex<BTreeMap<&'static str, Failures>>);

impl DcsFailures {
    /// Notes the outcome of a call.
    pub fn record_outcome(&self, operation: &'static str, error: Option<&DcsError>, now: Millis) {
        let mut calls = self.0.lock();
        let before = calls.remove(operation);
        match error {
            // An outage has ended, and not every call that failed in it is made again.
            None if before.is_some() && operation.starts_with(LOAD) => calls.clear(),
            None | Some(DcsError::NotOwner { .. } | DcsError::Conflict { .. }) => {}
            Some(error) => {
                let first = before.map_or(now, |before| before.first);
                calls.insert(operation, Failures { first, last: now, error: error.clone() });
            }
        }
    }

    /// Returns the problem, if a call is refused or has failed for long. A call that was not repeated within `ttl_ms`
    /// is forgotten.
    pub fn problem(&self, now: Millis, ttl_ms: u64) -> Option<Problem> {
        let mut calls = self.0.lock();
        calls.retain(|_, call| now.since(call.last) <= ttl_ms.max(2 * UNREACHABLE_GRACE_MS));
        let (operation, call) = calls.iter().find(|(_, call)| {
            !matches!(call.error, DcsError::Unreachable { .. })
                || call.last.since(call.first) >= UNREACHABLE_GRACE_MS
        })?;
        Some(Problem::new(
            ProblemKind::Dcs,
            &format!("\"{operation}\" fails in the store: {}", call.error),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_reported_at_once_and_silence_after_a_while() {
        let calls = DcsFailures::default();
        let reported = |now| calls.problem(Millis(now), 30_000).map(|problem| problem.what);
        let full = DcsError::Refused { store: "etcd".into(), why: "no space".into() };
        calls.record_outcome("write status", Some(&full), Millis(0));
        calls.record_outcome(LOAD, None, Millis(1));
        assert!(reported(2).is_some_and(|what| what.contains("no space")), "reads prove nothing");
        calls.record_outcome("write status", None, Millis(3));
        assert_eq!(reported(4), None);

        let silence = DcsError::unreachable("etcd", 1, "timed out");
        for (now, is_reported) in [(1_000, false), (10_999, false), (11_000, true)] {
            calls.record_outcome(LOAD, Some(&silence), Millis(now));
            calls.record_outcome("renew leader", Some(&silence), Millis(now));
            assert_eq!(reported(now).is_some(), is_reported, "{now}");
        }
        calls.record_outcome(LOAD, None, Millis(12_000));
        assert_eq!(reported(12_000), None);
        calls.record_outcome("write failover", Some(&full), Millis(20_000));
        assert_eq!(reported(50_001), None, "it was not repeated");
    }
}
