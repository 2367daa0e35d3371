//! What is behind a primary that is about to stop, and what its stop waits for.
//!
//! All positions come from the primary's own observation, so the rule asks no member, and Patroni's standbys count too.

use crate::rules::sync::{active_record, is_same_name};
use hathi_dcs::{ClusterView, Lsn, Member, MemberName, Millis, Preparation, State};
use hathi_model::archive::ArchiveProgress;
use hathi_model::ha_settings::HaSettings;
use hathi_model::numbers::size_text;
use hathi_model::observation::{Observation, ServerStatus, WalSender};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Work is not behind if its pace finishes the rest in this time, in milliseconds.
const REST_MS: u64 = 150;
/// The same for a backlog that has not shrunk for [`STEADY_MS`]. A slow disk or link causes one, and no wait removes it.
const STEADY_REST_MS: u64 = 1_000;
const STEADY_MS: u64 = 2_000;
/// A backlog in bytes that is not worth a wait, unless it stands still.
pub const SMALL_BYTES: u64 = 1 << 20;
/// The WAL in bytes that may be on its way to a standby.
const IN_FLIGHT_BYTES: u64 = 8 << 20;
/// The size of a page of WAL. An idle primary flushes whole pages, and may keep the end of a record for seconds.
const PAGE_BYTES: u64 = 8_192;
/// The most bytes that are taken for such an incomplete record.
const RECORD_BYTES: u64 = 8 * PAGE_BYTES;
/// The last part of the limit in milliseconds. It belongs to the required work, so that one bad sample refuses nothing.
const LAST_PART_MS: u64 = 1_000;

/// The reason for which a primary stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// Another member takes over, and this one returns as a standby.
    Switchover,
    /// It starts again as the primary.
    Restart,
    /// Another member takes over, and this one does not return.
    Shutdown,
}

/// Work that follows the WAL of a primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    Replay(MemberName),
    Archive,
    /// The reader of this logical slot.
    Consumer(String),
}

/// How much the first commit after the stop depends on some work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// No commit succeeds before it is done. The stop is refused if it stays behind.
    Required,
    /// It delays the first commit for a limited time.
    Delays,
    /// The stop can leave it behind.
    Optional,
}

impl Need {
    /// Returns for how long a backlog that does not shrink is waited for, in milliseconds; `None`: up to the limit.
    fn grace_period_ms(self) -> Option<u64> {
        match self {
            Self::Required => None,
            Self::Delays => Some(10_000),
            Self::Optional => Some(2_000),
        }
    }
}

/// The state of one piece of work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    work: Work,
    bytes: u64,
    is_behind: bool,
    position: Lsn,
    /// The time since which `position` is known. Positions arrive in jumps, so the pace counts from here.
    moved_at: Millis,
    /// The smallest value of `bytes` since the work has been behind, and when it was seen.
    least: (u64, Millis),
}

impl Backlog {
    /// Adds a sample. The pace is the advance of `position` since `moved_at`; the work is behind unless that pace clears
    /// the remaining bytes within `REST_MS`, or within `STEADY_REST_MS` once they have not shrunk for `STEADY_MS`.
    fn next(before: Option<&Self>, (work, position, bytes): Sample, now: Millis) -> Self {
        let is_steady = before.is_some_and(|before| now.since(before.least.1) >= STEADY_MS);
        let rest_ms = if is_steady { STEADY_REST_MS } else { REST_MS };
        let keeps_up = before.is_some_and(|before| {
            let advance = position.0.saturating_sub(before.position.0);
            let elapsed_ms = now.since(before.moved_at).max(1);
            bytes.saturating_mul(elapsed_ms) <= advance.saturating_mul(rest_ms)
        });
        let stands = before.filter(|before| bytes > 0 && before.position == position);
        let goes_on = |before: &Self| before.is_behind || (is_steady && keeps_up);
        let loses = before.filter(|before| goes_on(before) && bytes >= before.least.0);
        Self {
            work,
            bytes,
            is_behind: bytes > 0 && !keeps_up,
            position,
            moved_at: stands.map_or(now, |before| before.moved_at),
            least: loses.map_or((bytes, now), |before| before.least),
        }
    }

    fn standby(&self) -> Option<&MemberName> {
        match &self.work {
            Work::Replay(name) => Some(name),
            Work::Archive | Work::Consumer(_) => None,
        }
    }

    fn bytes_behind(&self) -> u64 {
        if self.is_behind { self.bytes } else { 0 }
    }
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = size_text(self.bytes);
        match &self.work {
            Work::Replay(name) => write!(f, "{name} has {size} of WAL to replay"),
            Work::Archive => write!(f, "the archiver is {size} behind"),
            Work::Consumer(slot) => write!(f, "the consumer of the slot {slot} is {size} behind"),
        }
    }
}

/// Some work, its position, and the bytes that are left.
type Sample = (Work, Lsn, u64);

/// The backlogs of a primary, followed from one observation to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlogs {
    all: Vec<Backlog>,
    /// Neither backlogs up to [`SMALL_BYTES`] nor optional work count.
    is_hurried: bool,
    observed_at: Millis,
}

impl Backlogs {
    pub fn new(is_hurried: bool) -> Self {
        Self { is_hurried, ..Self::default() }
    }

    /// Takes in an observation. What was behind stays so while the server does not answer.
    pub fn update(&mut self, view: &ClusterView, pg: &Observation, now: Millis) {
        self.observed_at = now;
        let samples = match pg.server {
            ServerStatus::Primary { lsn, .. } => measure(view, pg, lsn),
            ServerStatus::Unresponsive(_) => return,
            ServerStatus::Down | ServerStatus::Starting | ServerStatus::Standby(_) => Vec::new(),
        };
        let next = |(work, position, bytes): Sample| {
            let before = self.all.iter().find(|before| before.work == work);
            let bytes = if self.is_hurried && bytes <= SMALL_BYTES { 0 } else { bytes };
            Backlog::next(before, (work, position, bytes), now)
        };
        self.all = samples.into_iter().map(next).collect();
    }

    /// Returns the bytes by which this work is behind; 0 if it keeps up, or is not known.
    pub fn bytes_behind(&self, work: &Work) -> u64 {
        self.all.iter().find(|it| it.work == *work).map_or(0, Backlog::bytes_behind)
    }

    /// Leaves out work that will not advance, until the next observation.
    pub fn give_up(&mut self, work: &Work) {
        self.all.retain(|it| it.work != *work);
    }

    /// Returns the one of these members that has least to replay.
    pub fn nearest(&self, members: &[MemberName]) -> Option<&MemberName> {
        let is_listed = |it: &&Backlog| it.standby().is_some_and(|name| members.contains(name));
        self.all.iter().filter(is_listed).min_by_key(|it| it.bytes_behind())?.standby()
    }

    /// Returns what the stop still waits for. `left_ms`: the rest of the limit. What is returned at its end refuses the
    /// stop.
    pub fn awaited(
        &self,
        occasion: Occasion,
        successor: Option<&MemberName>,
        settings: &HaSettings,
        view: &ClusterView,
        left_ms: u64,
    ) -> Vec<Backlog> {
        let record = active_record(settings, view).filter(|_| view.status.may_commits_wait());
        let count = if record.is_some() { settings.synchronous.node_count as usize } else { 0 };
        let standbys = self.all.iter().filter(|it| it.standby().is_some());
        let mut others: Vec<&Backlog> = standbys.filter(|it| it.standby() != successor).collect();
        let has_too_few_standbys = others.len() < count;
        others.retain(|it| record.zip(it.standby()).is_some_and(|(it, name)| it.value.names(name)));
        others.sort_by_key(|it| it.bytes_behind());
        others.truncate(count);
        let of_commits = if settings.synchronous.strict { Need::Required } else { Need::Delays };
        // The former primary confirms commits too, as soon as its archiver lets it stop.
        let returning = usize::from(occasion == Occasion::Switchover);
        let need = |backlog: &Backlog| match (&backlog.work, occasion) {
            (Work::Replay(name), _) if Some(name) == successor => Some(Need::Required),
            (Work::Replay(_), _) => {
                let place = others.iter().position(|other| other.work == backlog.work)?;
                Some(if place + returning < count { of_commits } else { Need::Optional })
            }
            // No commit waits for them, and the standbys may be stopping too.
            (Work::Archive | Work::Consumer(_), Occasion::Shutdown) => None,
            (Work::Archive, Occasion::Switchover) if has_too_few_standbys => Some(of_commits),
            (Work::Archive, Occasion::Switchover) if others.len() < count => Some(Need::Delays),
            // Never required, because the stop of a restart ends an archiver that does not finish.
            (Work::Archive, Occasion::Restart) => Some(Need::Delays),
            (Work::Archive, Occasion::Switchover)
            | (Work::Consumer(_), Occasion::Switchover | Occasion::Restart) => Some(Need::Optional),
        };
        let is_awaited = |backlog: &&Backlog| {
            let idle_ms = self.observed_at.since(backlog.least.1);
            let is_worth_it =
                |grace_period_ms: u64| idle_ms < grace_period_ms && left_ms > LAST_PART_MS;
            let need = need(backlog).filter(|need| !self.is_hurried || *need != Need::Optional);
            backlog.is_behind
                && need.is_some_and(|need| need.grace_period_ms().is_none_or(is_worth_it))
        };
        self.all.iter().filter(is_awaited).cloned().collect()
    }
}

/// Returns a sample of all work that follows the WAL, which ends at `end`.
fn measure(view: &ClusterView, pg: &Observation, end: Lsn) -> Vec<Sample> {
    let replay = |member: &Member| {
        let (position, bytes) = measure_replay(member, pg, end)?;
        Some((Work::Replay(member.name.clone()), position, bytes))
    };
    let consumer = |sender: &WalSender| {
        let slot = sender.slot.as_ref()?;
        let is_logical = pg.replication.failover.ready.contains(slot)
            || pg.slots.iter().any(|it| it.name == *slot && it.logical.is_some());
        let position = sender.written.max(sender.flushed);
        // Many consumers report their position only every few seconds.
        let bytes = end.0.saturating_sub(position.0);
        (is_logical && position > Lsn(0) && bytes > SMALL_BYTES)
            .then(|| (Work::Consumer(slot.clone()), position, bytes))
    };
    let mut samples: Vec<Sample> = view.members.iter().filter_map(replay).collect();
    if let ArchiveProgress::Before(position) = pg.storage.archive {
        samples.push((Work::Archive, position, end.0.saturating_sub(position.0)));
    }
    samples.extend(pg.replication.senders.iter().filter_map(consumer));
    samples
}

/// Returns how far a standby has replayed, and the bytes that are left.
fn measure_replay(member: &Member, pg: &Observation, end: Lsn) -> Option<(Lsn, u64)> {
    let is_its = |it: &&WalSender| is_same_name(&it.name, &member.name) && it.replayed > Lsn(0);
    let senders = pg.replication.senders.iter().filter(is_its);
    let Some(sender) = senders.max_by_key(|it| (it.alias, it.replayed)) else {
        // The member is a cascading standby. Its record is up to `loop_wait` old, so only a large backlog counts.
        let (received, replayed) = member.data.receive_lsn.zip(member.data.replay_lsn)?;
        let bytes = received.0.saturating_sub(replayed.0);
        let is_running = member.data.state == Some(State::Running);
        return (is_running && bytes > IN_FLIGHT_BYTES).then_some((replayed, bytes));
    };
    let target = sender.flushed.0.max(end.0.saturating_sub(IN_FLIGHT_BYTES));
    let bytes = target.saturating_sub(sender.replayed.0);
    let is_incomplete_record = target.is_multiple_of(PAGE_BYTES) && bytes <= RECORD_BYTES;
    Some((sender.replayed, if is_incomplete_record { 0 } else { bytes }))
}

/// Returns the time until the next observation, in milliseconds. The second one comes soon, because it shows the pace.
pub fn recheck_interval_ms(waited_ms: u64) -> u64 {
    (waited_ms / 2).clamp(50, 500)
}

/// Returns what the member record shows while these backlogs are waited for.
pub fn describe_wait(awaited: &[Backlog]) -> Preparation {
    Preparation {
        behind: awaited.iter().map(Backlog::to_string).collect(),
        standbys: awaited.iter().filter_map(Backlog::standby).cloned().collect(),
        ..Preparation::default()
    }
}

/// Returns why a stop does not take place.
pub fn describe_refusal(awaited: &[Backlog]) -> String {
    let behind = describe_wait(awaited).behind.join("; ");
    format!("{behind}: that did not catch up in time (catch_up_timeout), so the primary goes on")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_behind_unless_its_pace_ends_it_soon() {
        // The position and the rest, at two moments with 100 ms between them.
        for (what, first, second, is_behind) in [
            ("idle", (500, 0), (500, 0), false),
            ("it keeps up with heavy load", (0, 9_000_000), (10_000_000, 9_000_000), false),
            ("it gains, and needs seconds", (0, 400_000_000), (10_000_000, 390_000_000), true),
            ("a query holds one record", (500, 50), (500, 50), true),
            ("it is done", (500, 50), (550, 0), false),
        ] {
            let sample = |(position, bytes): (u64, u64)| (Work::Archive, Lsn(position), bytes);
            let before = Backlog::next(None, sample(first), Millis(0));
            assert_eq!(before.is_behind, first.1 > 0, "{what}");
            let after = Backlog::next(Some(&before), sample(second), Millis(100));
            assert_eq!(after.is_behind, is_behind, "{what}");
        }
    }

    #[test]
    fn a_short_backlog_that_keeps_its_size_is_accepted() {
        // The work advances by a byte in a millisecond.
        for (bytes, last_behind_ms) in [(100, 0), (600, 1_500), (5_000, 4_000)] {
            let mut before: Option<Backlog> = None;
            for ms in (0..=4_000).step_by(500) {
                let now =
                    Backlog::next(before.as_ref(), (Work::Archive, Lsn(ms), bytes), Millis(ms));
                assert_eq!(now.is_behind, ms <= last_behind_ms, "{bytes} bytes after {ms} ms");
                before = Some(now);
            }
        }
    }
}
