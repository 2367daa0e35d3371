//! The content of `/history`: how each timeline ended. The leader writes it.

use hathi_dcs::{ClusterView, History, HistoryEntry, MemberName, Timeline};
use hathi_model::upstream::TimelineEnd;

/// What PostgreSQL writes for every ordinary promotion.
pub const NO_TARGET: &str = "no recovery target specified";

/// The cause of a promotion that may lose confirmed commits. Other members read it in `/history`.
pub const BY_OPERATOR: &str = "failover by an operator";

/// The cause of a planned promotion. Other members read it in `/history`.
pub const SWITCHOVER: &str = "switchover";

/// The cause of a promotion after an orderly stop or reboot.
pub const AGENT_STOPPED: &str = "the leader's agent was stopped";

/// The cause of any other promotion.
pub const LEADER_LOST: &str = "failover after the loss of the leader";

/// Returns why there was no leader, from the view in which this member acquired the lock. `is_due`: the time
/// of a scheduled request has come. `silent`: the primary that does not answer this member.
pub fn election_cause(
    view: &ClusterView,
    is_due: bool,
    silent: Option<&MemberName>,
) -> &'static str {
    let handovers = view.members.iter().filter_map(|member| member.data.handover.as_ref());
    let is_announced = handovers
        .filter(|part| part.optime == Some(view.status.optime))
        .any(|part| part.announced.is_some());
    let is_alive = |leader| view.member(leader).is_some() && silent != Some(leader);
    match view
        .pending_failover()
        .filter(|request| request.value.scheduled_at.is_none() || is_due || is_announced)
    {
        Some(request) if request.value.leader.is_none() => BY_OPERATOR,
        // Otherwise the leader has died before it could hand over.
        Some(request) if request.value.leader.iter().any(is_alive) => SWITCHOVER,
        None if view.status.is_leader_stopped() => AGENT_STOPPED,
        Some(_) | None => LEADER_LOST,
    }
}

/// True if `/history` does not end with the promotion to this primary's timeline.
pub fn is_stale(stored: &History, mine: Timeline) -> bool {
    if mine == Timeline(1) {
        return !stored.entries.is_empty();
    }
    stored.entries.last().is_none_or(|last| {
        last.timeline.0.saturating_add(1) != mine.0
            || last.at.is_none()
            || last.new_leader.is_none()
    })
}

/// The server whose history file becomes `/history`.
#[derive(Clone, Copy, Debug)]
pub struct HistorySource<'a> {
    pub name: &'a MemberName,
    pub timeline: Timeline,
    /// The lines of the file. The last one has the time of the promotion.
    pub ends: &'a [TimelineEnd],
    /// Why there was an election, if that is known.
    pub cause: Option<&'a str>,
    /// Leaders have begun the earlier timelines too, although one may have died before it wrote its row.
    pub is_trusted: bool,
}

/// Builds the rows from a history file. Only the newest row gets a new leader and the cause of the election; older rows keep
/// what the DCS has. A row without a time is a promotion that no leader is known to have made. `max`: how many rows are
/// kept, 0 for all.
pub fn merge(stored: &History, source: HistorySource<'_>, max: u32) -> History {
    let promoted_at = source.ends.last().and_then(|end| end.at.clone());
    let promoted = promoted_at.as_ref().map(|_| source.name.clone());
    let row = |(index, end): (usize, &TimelineEnd)| {
        let is_newest = index + 1 == source.ends.len();
        let stored = stored.entries.iter().find(|row| is_row_of(row, end));
        let (at, new_leader) = match stored.filter(|row| row.at.is_some()) {
            Some(row) if !is_newest || row.new_leader.is_some() => {
                (row.at.clone(), row.new_leader.clone())
            }
            Some(_) | None if is_newest => (promoted_at.clone(), promoted.clone()),
            Some(_) | None => {
                (promoted_at.clone().filter(|_| source.is_trusted && stored.is_none()), None)
            }
        };
        // PostgreSQL's words stay, because clients of Patroni look for them.
        let cause =
            source.cause.filter(|_| is_newest).map(|cause| format!("{cause} ({NO_TARGET})"));
        let reason = stored.map(|row| row.reason.clone()).or(cause);
        let reason =
            reason.filter(|_| end.reason == NO_TARGET).unwrap_or_else(|| end.reason.clone());
        HistoryEntry { timeline: end.timeline, switch_lsn: end.switch_lsn, reason, at, new_leader }
    };
    let mut entries: Vec<HistoryEntry> = source.ends.iter().enumerate().map(row).collect();
    // Readers, Patroni among them, take the number after the last row for the cluster's timeline.
    let before = Timeline(source.timeline.0.saturating_sub(1));
    if let Some(last) = entries.last().filter(|last| last.timeline < before) {
        let reason = format!("the numbers up to {before} were passed over");
        let switch_lsn = last.switch_lsn;
        let (at, new_leader) = (promoted_at, promoted);
        entries.push(HistoryEntry { timeline: before, switch_lsn, reason, at, new_leader });
    }
    if max > 0 {
        let surplus = entries.len().saturating_sub(max as usize);
        entries.drain(..surplus);
    }
    History { entries: entries.into(), readable: true }
}

/// True if the row of `/history` and the line of a history file are about the same promotion.
pub fn is_row_of(row: &HistoryEntry, end: &TimelineEnd) -> bool {
    (row.timeline, row.switch_lsn) == (end.timeline, end.switch_lsn)
}

/// Removes the row of the promotion to this timeline, so that [`merge`] writes a new one.
pub fn without_row(stored: &History, timeline: Timeline) -> History {
    let mut rest = stored.clone();
    std::sync::Arc::make_mut(&mut rest.entries)
        .retain(|row| row.timeline.0.saturating_add(1) != timeline.0);
    rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;

    fn end(timeline: u32, lsn: u64) -> TimelineEnd {
        TimelineEnd {
            timeline: Timeline(timeline),
            switch_lsn: Lsn(lsn),
            reason: "no recovery target specified".into(),
            at: Some(format!("2026-01-0{timeline}T00:00:00+00:00")),
        }
    }

    /// The leader b after a switchover.
    fn source(timeline: u32, ends: &[TimelineEnd]) -> HistorySource<'_> {
        static NAME: std::sync::LazyLock<MemberName> = std::sync::LazyLock::new(|| "b".into());
        let (timeline, cause) = (Timeline(timeline), Some("switchover"));
        HistorySource { name: &NAME, timeline, ends, cause, is_trusted: false }
    }

    /// The member's record comes after the release, and may be too late for the election.
    #[test]
    fn the_release_tells_that_the_agent_was_stopped() {
        for (status, expected) in [
            (r#"{"optime":5,"stopped_at":5}"#, AGENT_STOPPED),
            (r#"{"optime":6,"stopped_at":5}"#, LEADER_LOST),
            (r#"{"optime":5}"#, LEADER_LOST),
        ] {
            let view =
                ClusterView { status: hathi_dcs::Status::parse(status), ..Default::default() };
            assert_eq!(election_cause(&view, false, None), expected, "{status}");
        }
    }

    #[test]
    fn the_last_row_gives_the_timeline_after_skipped_numbers() {
        let skipped = merge(&History::default(), source(4, &[end(1, 100)]), 0);
        assert_eq!(skipped.cluster_timeline(), Some(Timeline(4)));
        assert!(!is_stale(&skipped, Timeline(4)));
        assert_eq!(skipped.promotions(), &skipped.entries[..1]);
        let next = merge(&skipped, source(5, &[end(1, 100), end(4, 200)]), 0);
        assert_eq!(Vec::from_iter(next.promotions().iter().map(|row| row.timeline.0)), [1, 4]);
        assert_eq!(next.entries.len(), 2);
    }

    #[test]
    fn only_a_trusted_leader_dates_the_rows_that_are_missing() {
        let ends = [end(1, 100), end(2, 200)];
        let is_dated = |stored: &str, is_trusted| {
            let source = HistorySource { is_trusted, ..source(3, &ends) };
            merge(&History::parse(stored), source, 0).entries[0].at.is_some()
        };
        assert!(is_dated("[]", true));
        assert!(!is_dated("[]", false));
        assert!(is_dated(r#"[[1,100,"r","then"]]"#, false));
        assert!(!is_dated(r#"[[1,100,"r"]]"#, true), "an earlier leader could not tell");
    }

    #[test]
    fn the_newest_row_is_stamped_and_older_ones_keep_theirs() {
        let stored = History::parse(r#"[[1,100,"r","2025-01-01T00:00:00+00:00","a"]]"#);
        assert!(is_stale(&stored, Timeline(3)));
        assert!(!is_stale(&stored, Timeline(2)));
        assert!(is_stale(&stored, Timeline(1)));
        assert!(!is_stale(&History::parse("[]"), Timeline(1)));
        let new = merge(&stored, source(3, &[end(1, 100), end(2, 200)]), 0);
        assert_eq!(new.entries[0].new_leader, Some("a".into()));
        assert_eq!(new.entries[1].new_leader, Some("b".into()));
        assert_eq!(new.cluster_timeline(), Some(Timeline(3)));
        assert_eq!(
            [&new.entries[0].reason, &new.entries[1].reason],
            ["r", "switchover (no recovery target specified)"]
        );
        let other_branch = merge(&stored, source(3, &[end(1, 101), end(2, 200)]), 0);
        assert_eq!(other_branch.entries[0].new_leader, None);
        assert_eq!(merge(&stored, source(3, &[end(1, 100), end(2, 200)]), 1).entries.len(), 1);
    }
}
