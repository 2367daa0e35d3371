//! The entries of `GET /decisions`.

use crate::document::document;
use chrono::{DateTime, TimeDelta, Utc};
use hathi_model::decision::{DecisionEntry, LockState, Recording};
use hathi_model::task::{TaskKind, TaskOutcome};

/// The path with all decisions that a member keeps, the newest first.
pub const ALL_DECISIONS_PATH: &str = "decisions?limit=200";

document! {
    /// One cycle of the HA loop, or several successive ones with the same result.
    pub struct DecisionDocument {
        /// The number of the last of these cycles, counted from 1 since the agent started.
        number: u64,
        /// How many cycles they are.
        times: u64,
        /// Start of the first of them.
        since: DateTime<Utc>,
        /// Start of the last of them.
        at: DateTime<Utc>,
        took_ms: u32,
        /// The events that started the cycle.
        woken_by: Vec<String>,
        /// The task that ended before this cycle, and its result.
        ended: Option<String>,
        /// That task has reached its aim.
        is_task_done?: bool,
        /// Why that task has failed, if it was a copy of the data directory.
        copy_failure?: Option<String>,
        /// Why that task has made no copy, and has left the data directory as it was.
        data_kept?: Option<String>,
        /// The situation that has decided the cycle, such as `Leader` or `Election`.
        situation?: String,
        /// The leader lock in words, such as `mine` or `held by a`.
        lock: String,
        /// The leader lock for programs: `free`, `mine`, `other`, `lost`, `unconfirmed` or `unseen`.
        #[cfg_attr(test, schemars(with = "String"))]
        lock_state?: Option<LockState>,
        /// The other member that holds the leader lock.
        lock_holder?: Option<String>,
        role: String,
        state: String,
        /// The status line.
        line: String,
        reasons: Vec<DecisionReason>,
        /// The task that the cycle started.
        started: Option<String>,
        /// Why the agent ends, if it does.
        exit: Option<String>,
        /// The size of the recording; null if it is not kept.
        recording_bytes: Option<usize>,
    }
}

document! {
    /// A sentence, and the name of its reason, such as `peer_is_ahead`. The names are not stable.
    pub struct DecisionReason {
        rule: String,
        why: String,
    }
}

/// Reads the answer to `GET /decisions`. `None`: it is another document, as Patroni's members send one.
pub fn parse_log(body: &[u8]) -> Option<Vec<DecisionDocument>> {
    serde_json::from_slice(body).ok()
}

impl DecisionDocument {
    /// The moment at which the task began that this cycle decided on.
    pub fn task_began(&self) -> DateTime<Utc> {
        self.at + TimeDelta::milliseconds(self.took_ms.into())
    }
}

impl From<&DecisionEntry> for DecisionDocument {
    fn from(entry: &DecisionEntry) -> Self {
        let (lock, entry) = (entry.describe_lock(), entry.clone());
        let ended = entry.ended.as_ref();
        let (copy_failure, data_kept) = match ended.map(|report| (report.kind, &report.outcome)) {
            Some((TaskKind::Clone, TaskOutcome::Failed(why))) => (Some(why.clone()), None),
            Some((TaskKind::Clone, TaskOutcome::DataKept(why))) => (None, Some(why.clone())),
            Some(_) | None => (None, None),
        };
        let reasons = entry.reasons.into_iter();
        Self {
            number: entry.number,
            times: entry.times,
            since: entry.since,
            at: entry.at,
            took_ms: entry.took_ms.try_into().unwrap_or(u32::MAX),
            woken_by: entry.woken_by,
            ended: ended.map(ToString::to_string),
            is_task_done: ended.is_some_and(|report| report.outcome == TaskOutcome::Done),
            copy_failure,
            data_kept,
            lock,
            situation: entry.situation,
            lock_state: Some(entry.lock),
            lock_holder: entry.lock_holder.as_ref().map(ToString::to_string),
            role: entry.role.as_str().to_owned(),
            state: entry.state.as_str().to_owned(),
            line: entry.line,
            reasons: reasons
                .map(|reason| DecisionReason { rule: reason.rule.to_string(), why: reason.why })
                .collect(),
            started: entry.started,
            exit: entry.exit,
            recording_bytes: entry.recording.as_ref().map(Recording::len),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{MemberName, Role, State};
    use hathi_model::task::TaskReport;
    use serde_json::json;

    #[test]
    fn programs_need_not_read_the_words() {
        use TaskOutcome::{DataKept, Done, Failed, StillStarting};
        let (copy, rewind, why) = (TaskKind::Clone, TaskKind::Rewind, || "no".to_owned());
        for (lock, holder, kind, outcome, lock_words, end_words) in [
            (LockState::Free, None, copy, Done, "free", "Clone: done"),
            (
                LockState::Free,
                None,
                TaskKind::Restart { primary: false },
                Done,
                "free",
                "Restart: done",
            ),
            (LockState::Mine, None, copy, Failed(why()), "mine", "Clone: failed: no"),
            (
                LockState::Other,
                Some("a"),
                copy,
                DataKept(why()),
                "held by a",
                "Clone: data kept: no",
            ),
            (LockState::Lost, Some("a"), rewind, Failed(why()), "lost to a", "Rewind: failed: no"),
            (LockState::Lost, None, rewind, DataKept(why()), "lost", "Rewind: data kept: no"),
            (LockState::Unconfirmed, None, rewind, Done, "unseen, the lease lives", "Rewind: done"),
            (LockState::Unseen, None, copy, StillStarting, "unseen", "Clone: is still starting"),
        ] {
            let sent = DecisionDocument::from(&DecisionEntry {
                number: 1,
                times: 1,
                since: DateTime::UNIX_EPOCH,
                at: DateTime::UNIX_EPOCH,
                took_ms: 0,
                woken_by: Vec::new(),
                ended: Some(TaskReport { kind, outcome }),
                situation: String::new(),
                lock,
                lock_holder: holder.map(MemberName::from),
                role: Role::Replica,
                state: State::Running,
                line: String::new(),
                reasons: Vec::new(),
                started: None,
                exit: None,
                recording: None,
            });
            let log = parse_log(json!([sent]).to_string().as_bytes()).unwrap();
            assert_eq!(log, std::slice::from_ref(&sent));
            assert_eq!((sent.lock.as_str(), sent.ended.as_deref()), (lock_words, Some(end_words)));
            assert_eq!((sent.lock_state, sent.lock_holder.as_deref()), (Some(lock), holder));
            assert_eq!(sent.is_task_done, end_words.ends_with("done"));
            assert_eq!(sent.copy_failure.as_deref(), end_words.strip_prefix("Clone: failed: "));
            assert_eq!(sent.data_kept.as_deref(), end_words.strip_prefix("Clone: data kept: "));
        }
    }
}
