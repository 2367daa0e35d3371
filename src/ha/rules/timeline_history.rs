//! The content of `/history`: how each timeline ended. The leader writes it. (HA-120)

use hathi_dcs::{ClusterView, History, HistoryEntry, MemberName, Timeline};
use hathi_model::upstream::TimelineEnd;

/// What PostgreSQL writes for every ordinary promotion.
pub const NO_TARGET: &str = "no recovery target specified";

/// The cause of a promotion that may lose confirmed commits. Other members read it in `/history`. (HA-455)
pub const BY_OPERATOR: &str = "failover by an operator";

/// Returns why there was no leader, from the view in which this member acquired the lock. (HA-390)
pub fn election_cause(view: &ClusterView) -> &'static str {
    let handovers = view.members.iter().filter_map(|member| member.data.handover.as_ref());
    let mut announced = handovers
        .filter(|part| part.optime == Some(view.status.optime))
        .filter_map(|part| part.announced.as_ref());
    match view.pending_failover().filter(|request| {
        request.value.scheduled_at.is_none() || announced.clone().next().is_some()
    }) {
        Some(request) if request.value.leader.is_some() => "switchover",
        Some(_) => BY_OPERATOR,
        None if announced.any(|it| it.reason == "shutdown") => "the leader's agent was stopped",
        None => "failover after the loss of the leader",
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

/// Builds the rows from the local history file. Only the newest row gets a new time and leader, and the `cause` of
/// the election if it is known; older rows keep what the DCS has. `max`: how many rows are kept, 0 for all.
pub fn merge(
    stored: &History,
    local: &[TimelineEnd],
    me: &MemberName,
    cause: Option<&str>,
    max: u32,
) -> History {
    let newest = local.len().saturating_sub(1);
    let mut entries: Vec<HistoryEntry> = local
        .iter()
        .enumerate()
        .map(|(at, end)| {
            let stored_entry = stored
                .entries
                .iter()
                .find(|entry| entry.timeline == end.timeline && entry.switch_lsn == end.switch_lsn);
            let stamp =
                stored_entry.and_then(|entry| Some((entry.at.clone()?, entry.new_leader.clone()?)));
            let stamp = match stamp {
                Some(stamp) => Some(stamp),
                None if at == newest => end.at.clone().map(|at| (at, me.clone())),
                None => None,
            };
            // PostgreSQL's words stay, because clients of Patroni look for them.
            let cause =
                cause.filter(|_| at == newest).map(|cause| format!("{cause} ({NO_TARGET})"));
            let reason = stored_entry.map(|entry| entry.reason.clone()).or(cause);
            let reason =
                reason.filter(|_| end.reason == NO_TARGET).unwrap_or_else(|| end.reason.clone());
            let (at, new_leader) = stamp.unzip();
            HistoryEntry {
                timeline: end.timeline,
                switch_lsn: end.switch_lsn,
                reason,
                at,
                new_leader,
            }
        })
        .collect();
    if max > 0 {
        let surplus = entries.len().saturating_sub(max as usize);
        entries.drain(..surplus);
    }
    History { entries, readable: true }
}

/// Removes the row of the promotion to this timeline, so that [`merge`] writes a new one.
pub fn without_row(stored: &History, timeline: Timeline) -> History {
    let mut rest = stored.clone();
    rest.entries.retain(|row| row.timeline.0.saturating_add(1) != timeline.0);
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

    /// Proves HA-120, HA-390.
    #[test]
    fn the_newest_row_is_stamped_and_older_ones_keep_theirs() {
        let stored = History::parse(r#"[[1,100,"r","2025-01-01T00:00:00+00:00","a"]]"#);
        assert!(is_stale(&stored, Timeline(3)));
        assert!(!is_stale(&stored, Timeline(2)));
        assert!(is_stale(&stored, Timeline(1)));
        assert!(!is_stale(&History::parse("[]"), Timeline(1)));
        let new = merge(&stored, &[end(1, 100), end(2, 200)], &"b".into(), Some("switchover"), 0);
        assert_eq!(new.entries[0].new_leader, Some("a".into()));
        assert_eq!(new.entries[1].new_leader, Some("b".into()));
        assert_eq!(new.cluster_timeline(), Some(Timeline(3)));
        assert_eq!(
            [&new.entries[0].reason, &new.entries[1].reason],
            ["r", "switchover (no recovery target specified)"]
        );
        let other_branch =
            merge(&stored, &[end(1, 101), end(2, 200)], &"b".into(), Some("switchover"), 0);
        assert_eq!(other_branch.entries[0].new_leader, None);
        assert_eq!(
            merge(&stored, &[end(1, 100), end(2, 200)], &"b".into(), Some("switchover"), 1)
                .entries
                .len(),
            1
        );
    }
}
