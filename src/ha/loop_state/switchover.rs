//! The part of the loop state that belongs to planned changes of the leader.

use crate::rules::failback::FailbackState;
use crate::rules::preparation::Backlogs;
use hathi_dcs::{Failover, HandoverPart, Lsn, Millis, Preparation, Stored, Version};
use serde::{Deserialize, Serialize};

/// Time in milliseconds for which the member record shows a refusal.
const REFUSAL_SHOWN_MS: u64 = 10_000;

/// A request that the leader prepares.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestWait {
    /// The operator's request, and each form of it that the leader has tried to write. A version would not do, because
    /// the outcome of a write may be unknown.
    forms: Vec<Failover>,
    pub since: Millis,
    /// The start of the wait for logical slots.
    pub slots_since: Millis,
    /// The last cycle that has found a member which can take over.
    pub checked_at: Millis,
    /// The last attempt to write the request, or else `since`.
    pub written_at: Millis,
    pub backlogs: Backlogs,
    /// Nothing was behind, and the request was rewritten for the demotion. The cycle that follows at once would see no pace.
    pub has_caught_up: bool,
    /// What the member record shows.
    pub shown: Option<Preparation>,
}

impl RequestWait {
    pub fn new(request: &Failover, now: Millis) -> Self {
        Self {
            forms: vec![request.clone()],
            since: now,
            slots_since: now,
            checked_at: now,
            written_at: now,
            backlogs: Backlogs::default(),
            has_caught_up: false,
            shown: None,
        }
    }

    /// Notes a form of the request, before it is written.
    pub fn on_rewrite(&mut self, request: &Failover, now: Millis) {
        self.written_at = now;
        if !self.forms.contains(request) {
            self.forms.push(request.clone());
        }
    }
}

/// What the old and the next leader remember of a switchover.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SwitchoverState {
    /// This member's part in the last planned change of the leader, for its member record.
    pub handover: Option<HandoverPart>,
    /// The version of the request for which this primary was demoted, so that no request demotes it twice. (INV-24)
    pub demoted_for: Option<Version>,
    pub wait: Option<RequestWait>,
    /// Why this leader has given up the last switchover, and when.
    pub refusal: Option<(String, Millis)>,
    /// The position in `/status` when this member acquired the leader lock, and when it saw that the lock was free;
    /// until its promotion is done.
    pub takeover_start: Option<(Lsn, Millis)>,
    /// The first of the views in a row that have shown a free lock. An election may take several cycles.
    pub unlocked_at: Option<Millis>,
    pub failback: FailbackState,
}

impl SwitchoverState {
    /// Forgets what belongs to other requests, and a wait that no cycle has continued for a ttl. True if the wait for
    /// this request goes on.
    pub fn on_request(&mut self, request: &Stored<Failover>, now: Millis, ttl_ms: u64) -> bool {
        if self.demoted_for != Some(request.version) {
            self.refusal = None;
        }
        self.wait.take_if(|wait| {
            !wait.forms.contains(&request.value) || now.since(wait.checked_at) > ttl_ms
        });
        self.wait.is_some()
    }

    /// Returns `preparation` of the member record.
    pub fn preparation(&self, now: Millis) -> Option<Preparation> {
        match self.refusal.as_ref().filter(|(_, at)| now.since(*at) < REFUSAL_SHOWN_MS) {
            Some((why, _)) => {
                Some(Preparation { refusal: Some(why.clone()), ..Preparation::default() })
            }
            None => self.wait.as_ref()?.shown.clone(),
        }
    }

    /// Begins to measure the next leader's part of a handover; `None`: no promotion follows. Forgets the failbacks that this
    /// member requested as an earlier leader, and its handover, which must not pass for the next one.
    pub fn on_lock_acquired(&mut self, start: Option<(Lsn, Millis)>) {
        self.handover = None;
        self.takeover_start = start;
        self.failback = FailbackState::default();
    }
}
