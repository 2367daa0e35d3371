//! Puts together what several members know of one event, whichever of them writes first.
//!
//! The old primary knows when and why its writes stopped, and writes an entry without an end. The member on which they
//! go on knows the rest. The receiver of a request knows who asked, and writes an entry without `what`.

use super::{ClusterEvent, EventKind, parse, to_wire};
use chrono::{DateTime, SubsecRound, TimeDelta, Utc};
use hathi_dcs::{ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, Record};

/// The difference between the clocks of two machines that is tolerated.
const CLOCK_SLACK: TimeDelta = TimeDelta::seconds(2);
/// A request that has had no effect for so long is dropped.
const REQUEST_LIFETIME: TimeDelta = TimeDelta::days(2);
/// Time after a request in which the entry that it has caused may still be on its way to the store.
const ENTRY_DELAY: TimeDelta = TimeDelta::minutes(1);
const WRITE_ATTEMPTS: usize = 20;

impl ClusterEvent {
    /// Makes the note that `who` has asked for an event of this kind, which begins between now and `wait` from now.
    pub fn request(at: DateTime<Utc>, kind: EventKind, who: String, wait: TimeDelta) -> Self {
        Self { asked_by: Some(who), ended_at: Some(at + wait), ..Self::new(at, kind, "") }
    }

    fn is_request(&self) -> bool {
        self.what.is_empty()
    }

    /// True if writes have stopped, and no member has told when they went on.
    pub fn is_open_interruption(&self) -> bool {
        self.stops_writes && self.ended_at.is_none()
    }

    /// Takes over what the old primary has told.
    fn absorb(&mut self, open: Self, end: DateTime<Utc>) {
        self.asked_by = self.asked_by.take().or(open.asked_by);
        // A handover is measured step by step, each on one clock.
        if self.kind == EventKind::Switchover && self.commits_lost.is_some() {
            return;
        }
        self.commits_lost = open.commits_lost.filter(|is_lost| *is_lost).or(self.commits_lost);
        // A stall is noticed late. A stop and a crash are not.
        let at = if open.kind == EventKind::Interruption { open.at.min(self.at) } else { open.at };
        if self.member.is_none() {
            self.kind = open.kind;
            self.new_leader.take_if(|leader| Some(&*leader) == open.member.as_ref());
        }
        if at != self.at {
            self.writes_stopped_ms = (end - at).num_milliseconds().try_into().ok();
        }
        (self.at, self.member, self.what, self.why) = (at, open.member, open.what, open.why);
    }
}

/// Adds an entry, unless the list has it: a write without an answer is repeated.
pub fn add(events: &mut Vec<ClusterEvent>, mut new: ClusterEvent) {
    (new.at, new.ended_at) = (new.at.trunc_subsecs(3), new.ended_at.map(|at| at.trunc_subsecs(3)));
    let is_same = |old: &ClusterEvent| {
        let is_its_end = old.is_open_interruption() && new.ended_at.is_some();
        (old.at, old.kind, &old.what) == (new.at, new.kind, &new.what) && !is_its_end
            || old.stops_writes
                && new.stops_writes
                && old.ended_at.is_some()
                && old.ended_at == new.ended_at
            || old.kept_wal.is_some()
                && (&old.member, &old.kept_wal) == (&new.member, &new.kept_wal)
    };
    if !events.iter().any(is_same) {
        events.push(new);
    }
}

/// Gives an open interruption to the entry that has ended it. Returns false if there is none yet.
fn close(events: &mut [ClusterEvent], open: &ClusterEvent) -> bool {
    let ends = events.iter().enumerate().filter(|(_, it)| it.stops_writes);
    let ends = ends.filter_map(|(index, it)| Some((it.ended_at?, index)));
    let before = ends.clone().filter(|(end, _)| *end < open.at).max().map(|(_, it)| &events[it]);
    // A machine that stood still notices the interruption after its end.
    if before.is_some_and(|it| it.member == open.member && it.new_leader.is_some()) {
        return true;
    }
    let Some((end, index)) = ends.filter(|(end, _)| *end >= open.at).min() else { return false };
    let closed = &mut events[index];
    let is_its_end = closed.member.is_none() || closed.member == open.member;
    if is_its_end {
        closed.absorb(open.clone(), end);
    }
    is_its_end
}

/// Returns the entry that a request has most likely caused.
fn effect<'a>(
    events: &'a mut [ClusterEvent],
    request: &ClusterEvent,
) -> Option<&'a mut ClusterEvent> {
    let times = request.at - CLOCK_SLACK..=request.ended_at.unwrap_or(request.at) + CLOCK_SLACK;
    let caused = events.iter_mut().filter(|it| {
        (it.kind, &it.asked_by) == (request.kind, &None)
            && (request.member.is_none() || request.member == it.member)
            && times.contains(&it.at)
    });
    caused.min_by_key(|it| (it.at - request.at).abs())
}

/// Takes the requests out, and names each in its effect if `is_due` agrees. Returns the others.
pub(super) fn answer(
    events: &mut Vec<ClusterEvent>,
    is_due: impl Fn(&ClusterEvent, &ClusterEvent) -> bool,
) -> Vec<ClusterEvent> {
    let mut requests = Vec::from_iter(events.extract_if(.., |it| it.is_request()));
    requests.retain(|request| {
        let entry = effect(events, request).filter(|entry| is_due(request, entry));
        entry.map(|it| it.asked_by.clone_from(&request.asked_by)).is_none()
    });
    requests
}

fn merge(events: &mut Vec<ClusterEvent>, now: DateTime<Utc>) {
    let mut open = Vec::from_iter(events.extract_if(.., |it| it.is_open_interruption()));
    // Of two beginnings with one end, the first counts.
    open.sort_by_key(|it| std::cmp::Reverse(it.at));
    open.retain(|it| !close(events, it));
    events.append(&mut open);
    // An earlier entry may have another cause, so the request waits for the leader to write its own entry.
    let requests =
        answer(events, |request, entry| entry.at >= request.at || now - request.at > ENTRY_DELAY);
    events.extend(requests.into_iter().filter(|it| now - it.at < REQUEST_LIFETIME));
}

/// False also while a member creates the cluster: on Kubernetes a write of the record would cost that member its claim.
pub fn has_cluster(view: &ClusterView) -> bool {
    view.initialize.is_some() && !view.is_bootstrapping()
}

/// Changes the record by a compare-and-set. `change` may be called several times. A store without a cluster gets no record.
///
/// # Errors
/// Those of the DCS.
pub async fn update(
    dcs: &dyn Dcs,
    now: DateTime<Utc>,
    by: Deadline,
    change: impl Fn(&mut Vec<ClusterEvent>) + Send + Sync,
) -> Result<(), DcsError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let view = dcs.load(Freshness::Latest, by).await?;
        let stored = view.events.as_ref().map_or("[]", |stored| &stored.value);
        let mut events = parse(stored);
        change(&mut events);
        merge(&mut events, now);
        let text = to_wire(events, now);
        if text == stored || !has_cluster(&view) {
            return Ok(());
        }
        let expect = view.events.as_ref().map_or(Expect::Absent, |it| Expect::Version(it.version));
        match dcs.write(Record::Events(&text), expect, by).await {
            Err(DcsError::Conflict { .. }) if attempts < WRITE_ATTEMPTS => {}
            written => return written.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(second, 0).unwrap()
    }

    fn open(second: i64, kind: EventKind, member: &str) -> ClusterEvent {
        let entry = ClusterEvent::new(at(second), kind, "it crashed");
        ClusterEvent { member: Some(member.into()), stops_writes: true, ..entry }
    }

    /// b has taken over from a, between the seconds 100 and 103.
    fn failover() -> ClusterEvent {
        ClusterEvent {
            what: "a died".into(),
            new_leader: Some("b".into()),
            ended_at: Some(at(103)),
            writes_stopped_ms: Some(3_000),
            ..open(100, EventKind::Failover, "a")
        }
    }

    /// Writes the entries one by one, and then the last one again. Returns what a reader sees.
    fn written(entries: &[ClusterEvent]) -> Vec<String> {
        let mut events = Vec::new();
        for entry in entries.iter().chain(entries.last()) {
            add(&mut events, entry.clone());
            merge(&mut events, entry.at);
        }
        answer(&mut events, |_, _| true);
        events.sort_by_key(|it| it.at);
        let line = |it: &ClusterEvent| it.text() + it.asked_by.as_deref().unwrap_or_default();
        events.iter().map(line).collect()
    }

    #[test]
    fn the_two_ends_of_an_interruption_become_one_entry_in_any_order() {
        let died = "a died; b took over; writes stopped for 3 s";
        let crashed = |seconds| format!("it crashed; b took over; writes stopped for {seconds} s");
        for (first, expected) in [
            (open(40, EventKind::Crash, "a"), vec![crashed(63)]),
            (open(101, EventKind::Crash, "a"), vec![crashed(2)]),
            (open(101, EventKind::Interruption, "a"), vec![crashed(3)]),
            (open(110, EventKind::Interruption, "a"), vec![died.into()]),
            (
                open(110, EventKind::Crash, "b"),
                vec![died.into(), "it crashed; writes stopped".into()],
            ),
            (
                open(40, EventKind::Crash, "c"),
                vec!["it crashed; writes stopped".into(), died.into()],
            ),
        ] {
            assert_eq!(written(&[first.clone(), failover()]), expected, "{first:?}");
            assert_eq!(written(&[failover(), first.clone()]), expected, "{first:?}");
        }
    }

    #[test]
    fn a_primary_ends_its_own_interruption() {
        let began = open(100, EventKind::Crash, "a");
        let ended = ClusterEvent {
            ended_at: Some(at(109)),
            writes_stopped_ms: Some(9_000),
            ..began.clone()
        };
        assert_eq!(written(&[began, ended]), ["it crashed; writes stopped for 9 s"]);
    }

    #[test]
    fn a_start_ends_the_stop_before_it() {
        let entry =
            ClusterEvent { member: None, at: at(103), writes_stopped_ms: None, ..failover() };
        let expected = ["it crashed; writes stopped for 3 s"];
        assert_eq!(written(&[open(100, EventKind::Restart, "b"), entry]), expected);
    }

    #[test]
    fn a_loss_stays_on_record_whoever_tells_the_end() {
        let forced =
            ClusterEvent { commits_lost: Some(true), ..open(100, EventKind::Failover, "a") };
        let started =
            ClusterEvent { member: None, at: at(103), writes_stopped_ms: None, ..failover() };
        let expected =
            "it crashed; b took over; writes stopped for 3 s; confirmed commits may be lost";
        assert_eq!(written(&[forced.clone(), started]), [expected]);
        let unseen = ClusterEvent { ended_at: Some(forced.at), ..forced.clone() };
        assert_eq!(written(&[forced, unseen]), ["it crashed; confirmed commits may be lost"]);
    }

    #[test]
    fn a_request_names_only_what_it_has_caused() {
        let change = |second| ClusterEvent::new(at(second), EventKind::Configuration, "changed");
        let request = |second, kind| {
            ClusterEvent::request(at(second), kind, " by me".into(), TimeDelta::zero())
        };
        let asked = request(100, EventKind::Configuration);
        assert_eq!(
            written(&[asked.clone(), change(100), change(101)]),
            ["changed by me", "changed"]
        );
        assert_eq!(
            written(&[change(99), change(100), asked.clone(), change(9)])[1..],
            ["changed", "changed by me"]
        );
        assert_eq!(
            written(&[change(98), asked.clone(), change(100)]),
            ["changed", "changed by me"]
        );
        assert_eq!(written(&[change(99), asked.clone()]), ["changed by me"]);
        assert_eq!(
            written(&[change(99), asked.clone(), change(300_000)]),
            ["changed by me", "changed"]
        );
        assert_eq!(written(&[asked, change(110)]), ["changed"]);
        assert_eq!(written(&[request(100, EventKind::Backup), change(100)]), ["changed"]);
    }
}
