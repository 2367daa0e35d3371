//! The record `events`: the cluster's account of itself, and its words for an operator.
//!
//! Any member adds entries by a compare-and-set, after the fact. No decision reads them. Everybody who reaches the REST
//! API may read them, so an entry never has a value of the configuration or the output of a command.

mod merge;

pub use merge::{add, has_cluster, update};

use chrono::{DateTime, FixedOffset, TimeDelta, Utc};
use hathi_dcs::{ClusterView, MemberName, json};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The largest record. On Kubernetes it shares 256 KiB with the configuration, the history and the operations.
const MAX_BYTES: usize = 32 << 10;
/// Older entries go with the next write.
const MAX_AGE: TimeDelta = TimeDelta::days(90);

/// What an entry is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// A change of the leader that the old one has not prepared, or that an operator has forced.
    Failover,
    Switchover,
    Crash,
    Restart,
    /// Writes stopped for another reason, and went on under the same leader.
    Interruption,
    Member,
    Configuration,
    Backup,
    Verification,
    Restore,
    Upgrade,
    /// A member gave up WAL that the leader lacks.
    Discard,
    Problem,
    /// A later version of hathi has written the kind.
    #[default]
    #[serde(other)]
    Other,
}

/// One entry. Its times are those of the member that has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// When it began.
    pub at: DateTime<Utc>,
    pub kind: EventKind,
    /// The member that it is about; of two leaders, the old one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberName>,
    /// A clause, such as `db4 died`.
    pub what: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_leader: Option<MemberName>,
    /// A problem without it lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<DateTime<Utc>>,
    /// It is an interruption of the primary's clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stops_writes: bool,
    /// `None` also if no member has seen the beginning, or the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_stopped_ms: Option<u64>,
    /// False only if it is known that no confirmed commit was lost. True: some may be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commits_lost: Option<bool>,
    /// The place of the discarded WAL, on the machine of `member`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_wal: Option<String>,
}

impl ClusterEvent {
    /// Makes an entry that has only what every entry has.
    pub fn new(at: DateTime<Utc>, kind: EventKind, what: impl Into<String>) -> Self {
        Self { at, kind, what: what.into(), ..Self::default() }
    }

    /// Returns "db4 died at 11:18:10; writes stopped for 2 s; no confirmed commit was lost". The time is in the zone of
    /// `now`, and has a date unless it is of that day.
    pub fn sentence(&self, now: DateTime<FixedOffset>) -> String {
        let at = self.at.with_timezone(now.offset());
        let is_today = at.date_naive() == now.date_naive();
        let at = at.format(if is_today { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" });
        [vec![format!("{} at {at}", self.what)], self.consequences()].concat().join("; ")
    }

    /// Returns all but the time, the reason and the requester.
    pub fn text(&self) -> String {
        self.text_with("")
    }

    /// As [`Self::text`], with `remark` after the first clause.
    pub fn text_with(&self, remark: &str) -> String {
        let verb = if self.member.is_some() { "took over" } else { "leads" };
        let successor = self.new_leader.iter().map(|name| format!("{name} {verb}")).collect();
        [vec![format!("{}{remark}", self.what)], successor, self.consequences()].concat().join("; ")
    }

    /// Returns the entry as programs get it, with its [`Self::text`].
    pub fn document(&self) -> Value {
        let mut document = serde_json::json!(self);
        document["text"] = self.text().into();
        document
    }

    /// Returns what clients and data have suffered, or how long it took, as clauses.
    pub fn consequences(&self) -> Vec<String> {
        let lasted =
            self.ended_at.and_then(|end| (end - self.at).num_milliseconds().try_into().ok());
        let duration = match (self.writes_stopped_ms, lasted) {
            (Some(ms), _) => Some(format!("writes stopped for {}", describe_ms(ms))),
            (None, lasted) if self.stops_writes => {
                lasted.is_none().then(|| "writes stopped".to_owned())
            }
            (None, Some(ms)) => Some(format!("ended after {}", describe_ms(ms))),
            (None, None) => (self.kind == EventKind::Problem).then(|| "not over yet".to_owned()),
        };
        let loss = self.commits_lost.map(|is_lost| {
            if is_lost { "confirmed commits may be lost" } else { "no confirmed commit was lost" }
        });
        let kept = self.kept_wal.as_ref().map(|place| format!("the WAL is kept in {place}"));
        [duration, loss.map(str::to_owned), kept].into_iter().flatten().collect()
    }
}

fn describe_ms(ms: u64) -> String {
    match ms {
        0..950 => format!("0.{} s", ((ms + 50) / 100).max(1)),
        950..120_000 => format!("{} s", (ms + 500) / 1_000),
        120_000..7_200_000 => format!("{} min", (ms + 30_000) / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Reads a value of the record. An entry that cannot be read costs only itself.
fn parse(text: &str) -> Vec<ClusterEvent> {
    let entries: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
    entries.into_iter().filter_map(|entry| serde_json::from_value(entry).ok()).collect()
}

/// Returns the entries of the cluster, the oldest first.
pub fn events_of(view: &ClusterView) -> Vec<ClusterEvent> {
    let mut all = Vec::from_iter(view.events.iter().flat_map(|stored| parse(&stored.value)));
    merge::answer(&mut all, |_, _| true);
    all
}

/// Returns the newest entry of the last day that may have lost commits, or else the newest that has stopped writes.
pub fn last_interruption(events: &[ClusterEvent], now: DateTime<Utc>) -> Option<&ClusterEvent> {
    let recent =
        || events.iter().filter(|it| now - it.ended_at.unwrap_or(it.at) < TimeDelta::days(1));
    let loss = recent().rfind(|it| it.commits_lost == Some(true));
    loss.or_else(|| recent().rfind(|it| it.writes_stopped_ms.is_some()))
}

/// Returns the value of the record for these entries, within its bounds. The kind that has the most entries gives up its
/// oldest, so that neither hourly backups nor a problem that comes and goes push out the last failover.
fn to_wire(mut events: Vec<ClusterEvent>, now: DateTime<Utc>) -> String {
    events.retain(|event| now - event.at < MAX_AGE);
    events.sort_by_key(|event| event.at);
    loop {
        let text = json::compact(&events);
        let count = |kind| events.iter().filter(|event| event.kind == kind).count();
        let oldest = (0..events.len()).rev().max_by_key(|index| count(events[*index].kind));
        match oldest.filter(|_| text.len() > MAX_BYTES) {
            Some(index) => drop(events.remove(index)),
            None => return text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> DateTime<FixedOffset> {
        text.parse().unwrap()
    }

    #[test]
    fn an_entry_is_a_sentence_in_the_zone_of_the_reader() {
        let died = ClusterEvent {
            writes_stopped_ms: Some(2_100),
            commits_lost: Some(false),
            member: Some("db4".into()),
            new_leader: Some("db3".into()),
            ..ClusterEvent::new(
                at("2027-01-08T10:18:10Z").to_utc(),
                EventKind::Failover,
                "db4 died",
            )
        };
        let rest = "writes stopped for 2 s; no confirmed commit was lost";
        let today = at("2027-01-08T23:00:00+01:00");
        assert_eq!(died.sentence(today), format!("db4 died at 11:18:10; {rest}"));
        let tomorrow = at("2027-01-09T00:30:00+01:00");
        assert_eq!(died.sentence(tomorrow), format!("db4 died at 2027-01-08 11:18:10; {rest}"));
        assert_eq!(died.text(), format!("db4 died; db3 took over; {rest}"));
        let events = [died];
        assert!(last_interruption(&events, tomorrow.to_utc()).is_some());
        assert!(last_interruption(&events, at("2027-01-09T11:00:00Z").to_utc()).is_none());
        let [died] = events;
        let events = [ClusterEvent { commits_lost: Some(true), ..died.clone() }, died];
        assert_eq!(last_interruption(&events, tomorrow.to_utc()), events.first());
        for (ms, text) in [(0, "0.1 s"), (949, "0.9 s"), (950, "1 s"), (170_000, "3 min")] {
            assert_eq!(describe_ms(ms), text);
        }
    }

    #[test]
    fn an_odd_entry_costs_only_itself() {
        let text = r#"[7,{"at":"2027-01-08T10:00:00Z","kind":"new","what":"x","more":1},{}]"#;
        let expected =
            ClusterEvent::new(at("2027-01-08T10:00:00Z").to_utc(), EventKind::Other, "x");
        assert_eq!(parse(text), [expected]);
        assert_eq!(parse("{"), []);
    }

    #[test]
    fn the_record_is_bounded_and_a_flood_pushes_out_only_its_own_kind() {
        let now = at("2027-01-08T10:00:00Z").to_utc();
        let entry =
            |hours, kind| ClusterEvent::new(now - TimeDelta::hours(hours), kind, "x".repeat(200));
        let mut events = Vec::from_iter((0..200).map(|hours| entry(hours, EventKind::Problem)));
        events.extend([entry(89 * 24, EventKind::Failover), entry(91 * 24, EventKind::Crash)]);
        let text = to_wire(events, now);
        assert!((MAX_BYTES - 300..=MAX_BYTES).contains(&text.len()), "{}", text.len());
        let kept = parse(&text);
        assert_eq!((kept[0].kind, kept[1].kind), (EventKind::Failover, EventKind::Problem));
        assert_eq!(kept.last().unwrap().at, now);
    }
}
