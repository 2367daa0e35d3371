//! The decision log: the last cycles, each with its cause, its observation, its decision and the
//! reasons.
//!
//! Limited in number and in bytes. Equal cycles in a row are one entry, so that a quiet night does
//! not push out the failover before it.

use crate::cycle::CycleResult;
use chrono::{DateTime, Utc};
use hathi_dcs::{Change, Millis};
use hathi_model::decision::{DecisionEntry, Lock, LockState, Recording};
use hathi_model::event::Event;
use hathi_model::observation::Observation;
use hathi_model::task::TaskReport;

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of decisions that are kept.
const MAX_DECISIONS: usize = 200;
/// The total size of all recordings; the oldest are dropped first.
const MAX_RECORDED_BYTES: usize = 512 * 1024;

/// The causes of the next cycle, as the HA loop collects them.
#[derive(Debug, Default)]
pub struct WakeReasons {
    events: Vec<Event>,
    ended: Option<TaskReport>,
}

impl WakeReasons {
    /// Notes an event. Only the first eight are kept.
    pub fn add_event(&mut self, event: Event) {
        if self.events.len() < 8 {
            self.events.push(event);
        }
    }

    /// Notes the result of a task.
    pub fn task_ended(&mut self, report: &TaskReport) {
        self.ended = Some(report.clone());
    }

    fn describe(&self) -> Vec<String> {
        if self.events.is_empty() && self.ended.is_none() {
            return vec!["time".to_owned()];
        }
        let mut words: Vec<String> = self.events.iter().map(describe_event).collect();
        words.extend(self.ended.as_ref().map(|_| "task ended".to_owned()));
        words.dedup();
        words
    }
}

fn describe_event(event: &Event) -> String {
    match event {
        Event::Store(change) => match change {
            Change::Initialize => "store: initialize".to_owned(),
            Change::Config => "store: config".to_owned(),
            Change::Leader => "store: leader".to_owned(),
            Change::Member(name) => format!("store: member {name}"),
            Change::Status => "store: status".to_owned(),
            Change::Sync => "store: sync".to_owned(),
            Change::Failover => "store: failover".to_owned(),
            Change::History => "store: history".to_owned(),
            Change::Failsafe => "store: failsafe".to_owned(),
            Change::Store => "store: members of the store".to_owned(),
            Change::Everything => "store: everything".to_owned(),
        },
        Event::PostmasterExited => "the postmaster ended".to_owned(),
        Event::Lease => "the lease's verdict".to_owned(),
        Event::Poke(why) => (*why).to_owned(),
        Event::Shutdown => "shutdown".to_owned(),
    }
}

/// The start of a cycle on both clocks, and its number.
#[derive(Clone, Copy, Debug)]
pub struct CycleStart {
    pub number: u64,
    pub at: Millis,
    pub wall: DateTime<Utc>,
}

/// Builds the entry for one cycle, before the HA loop acts on its decision.
pub fn build_entry(
    start: CycleStart,
    now: Millis,
    wake_reasons: &WakeReasons,
    result: &CycleResult,
    recording: Option<Recording>,
) -> DecisionEntry {
    let pg: &Observation = &result.pg;
    let (lock, lock_holder) = match &result.lock {
        Lock::Free => (LockState::Free, None),
        Lock::Mine { .. } => (LockState::Mine, None),
        Lock::Other { holder } => (LockState::Other, Some(holder.clone())),
        Lock::Lost { holder } => (LockState::Lost, holder.clone()),
        Lock::Unseen { until: Some(_) } => (LockState::Unconfirmed, None),
        Lock::Unseen { until: None } => (LockState::Unseen, None),
    };
    DecisionEntry {
        number: start.number,
        times: 1,
        since: start.wall,
        at: start.wall,
        took_ms: now.since(start.at),
        woken_by: wake_reasons.describe(),
        ended: wake_reasons.ended.clone(),
        lock,
        lock_holder,
        role: pg.role,
        state: pg.state,
        situation: format!("{:?}", result.situation),
        line: result.outcome.line.clone(),
        reasons: result.reasons.clone(),
        started: result.outcome.start.as_ref().map(|task| task.name().to_owned()),
        exit: result.outcome.exit.as_ref().map(|exit| format!("{exit:?}")),
        recording,
    }
}

/// The last decisions of this agent.
#[derive(Debug, Default)]
pub struct DecisionLog {
    entries: Mutex<VecDeque<Arc<DecisionEntry>>>,
}

impl DecisionLog {
    /// Adds an entry, or merges it into the last one if they are equal. Drops what exceeds the
    /// limits.
    pub fn add(&self, mut decision: DecisionEntry) {
        let mut entries = self.entries.lock();
        if let Some(last) = entries.back()
            && last.has_same_outcome(&decision)
        {
            decision.times = last.times.saturating_add(1);
            decision.since = last.since;
            entries.pop_back();
        }
        entries.push_back(Arc::new(decision));
        if entries.len() > MAX_DECISIONS {
            entries.pop_front();
        }
        let mut bytes = 0;
        for decision in entries.iter_mut().rev() {
            bytes += decision.recording.as_ref().map_or(0, Recording::len);
            if bytes > MAX_RECORDED_BYTES && decision.recording.is_some() {
                bytes -= decision.recording.as_ref().map_or(0, Recording::len);
                Arc::make_mut(decision).recording = None;
            }
        }
    }

    /// The newest entries first, at most `limit`.
    pub fn last(&self, limit: usize) -> Vec<Arc<DecisionEntry>> {
        self.entries.lock().iter().rev().take(limit).cloned().collect()
    }

    /// The entry that contains this cycle.
    pub fn find(&self, number: u64) -> Option<Arc<DecisionEntry>> {
        let entries = self.entries.lock();
        entries.iter().rev().find(|entry| (entry.first()..=entry.number).contains(&number)).cloned()
    }
}
