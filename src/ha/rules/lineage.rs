//! Which timelines are the cluster's, and which number the next one gets. Pure functions.
//!
//! ```text
//!  the lock ─► a reservation in /status ─► the promotion ─► a row in /history ─► the reservation is removed
//! ```
//! So the DCS shows each timeline that a leader may have begun. A higher number or more WAL shows nothing, because a copy that
//! was promoted by hand has both. A mistake here either lets such a copy replace the cluster's rows, or makes an election
//! wait for an operator.

use crate::rules::outdated_records;
use crate::rules::timeline_history::is_row_of;
use hathi_dcs::{ClusterView, History, MemberName, Reservation, Timeline};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::TimelineEnd;

/// What the members of a standby cluster note as their timeline, because the remote cluster decides it.
pub const ANY_TIMELINE: Timeline = Timeline(u32::MAX);

/// The most numbers that one promotion passes over. Each of them costs a file, and a record may have any number.
const MAX_SKIPPED: u32 = 1_000;

/// The reservation whose timeline `/history` has not reached. On Kubernetes, a leader that runs Patroni leaves an older one.
fn open_reservation(view: &ClusterView) -> Option<&Reservation> {
    let reservation = view.status.reservation.as_ref();
    reservation.filter(|it| Some(it.timeline) > view.history.cluster_timeline())
}

/// Returns the reservation with which the standby `me` may be promoted: its own if no higher number is known, and otherwise one
/// above every number that the DCS, the members or its own disk show. `is_trusted`: its data are known to be the cluster's.
/// `None`: it is no standby.
pub fn reserve(
    view: &ClusterView,
    me: &MemberName,
    pg: &Observation,
    note: Option<&RecordsNote>,
    is_trusted: bool,
) -> Option<Reservation> {
    let ServerStatus::Standby(standby) = &pg.server else { return None };
    let (parent, open) = (standby.timeline, open_reservation(view));
    let own = open.filter(|it| it.leader.as_ref() == Some(me) && it.parent == parent);
    let seen = [
        view.history.cluster_timeline(),
        open.filter(|_| own.is_none()).map(|it| it.timeline),
        note.and_then(|note| note.timeline),
        pg.storage.later_timeline.map(|later| later.timeline),
    ];
    let used = seen.into_iter().chain(view.members.iter().map(|member| member.data.timeline));
    let used = used.flatten().filter(|it| it.0.saturating_sub(parent.0) <= MAX_SKIPPED);
    let highest = used.fold(parent, Timeline::max);
    if let Some(own) = own.filter(|it| it.timeline > highest) {
        return Some(own.clone());
    }
    let replayed = standby.replayed.unwrap_or_else(|| standby.lsn());
    let from = open.and_then(|it| it.from).map_or(replayed, |from| from.min(replayed));
    Some(Reservation {
        timeline: Timeline(highest.0.saturating_add(1)),
        parent,
        leader: Some(me.clone()),
        from: is_trusted.then_some(from),
    })
}

/// Returns the numbers that the reserved promotion has to pass over.
pub fn skipped_timelines(view: &ClusterView) -> Vec<Timeline> {
    let reserved = view.status.reservation.iter().filter(|_| !is_mutated(Mutation::ReusesTimeline));
    let numbers = reserved.flat_map(|it| it.parent.0.saturating_add(1)..it.timeline.0);
    numbers.take(MAX_SKIPPED as usize).map(Timeline).collect()
}

/// Returns what a leader with this server keeps of the reservation when it writes `/status`. A primary on an earlier timeline
/// has outlived that promotion, and keeps only its number.
pub fn remaining_reservation(view: &ClusterView, server: &ServerStatus) -> Option<Reservation> {
    let open = open_reservation(view)?.clone();
    Some(match server {
        ServerStatus::Primary { timeline, .. } if *timeline < open.timeline => {
            Reservation { leader: None, from: None, ..open }
        }
        ServerStatus::Primary { .. }
        | ServerStatus::Standby(_)
        | ServerStatus::Down
        | ServerStatus::Starting
        | ServerStatus::Unresponsive(_) => open,
    })
}

/// True if the note of the data is enough to show that their timeline is the cluster's. `led`: as in [`RecordsNote`].
pub fn is_led(timeline: Timeline, led: Option<Timeline>) -> bool {
    timeline <= led.unwrap_or(Timeline(1)) || is_mutated(Mutation::TrustsAnyTimeline)
}

/// Returns the highest timeline of the members that have found the DCS outdated. They have seen the cluster before.
fn reported_timeline(view: &ClusterView) -> Option<Timeline> {
    let reporters = view.members.iter().filter(|member| member.data.outdated_records);
    reporters.filter_map(|member| member.data.timeline).max()
}

/// False if nothing tells the cluster's timelines from others, as when a cluster begins with existing data.
pub fn has_evidence(view: &ClusterView, led: Option<Timeline>) -> bool {
    !outdated_records::is_empty(view) || led.or(reported_timeline(view)).is_some()
}

/// Checks that a leader has begun a timeline for which [`is_led`] is false. `ends`: its history, if that can be read.
///
/// # Errors
/// The evidence against the timeline, for the operator.
pub fn check_timeline(
    view: &ClusterView,
    led: Option<Timeline>,
    timeline: Timeline,
    ends: Option<&[TimelineEnd]>,
) -> Result<(), String> {
    // Data without a note have only the word of others against an outdated DCS.
    let is_reported = led.is_none() && Some(timeline) <= reported_timeline(view);
    if !has_evidence(view, led) || is_reported {
        return Ok(());
    }
    let (rows, from) = (&view.history.entries, open_reservation(view).and_then(|it| it.from));
    let is_known = |end: &TimelineEnd| {
        // `max_timelines_history` drops the oldest rows. The last promotion has left one, if only for skipped numbers.
        let is_last = ends.and_then(<[_]>::last) == Some(end);
        rows.first().is_some_and(|first| {
            end.timeline < first.timeline && (!is_last || end.switch_lsn == first.switch_lsn)
        })
            || rows.iter().any(|row| is_row_of(row, end))
            || from.is_some_and(|from| from <= end.switch_lsn)
            // Data that have followed a leader have its history.
            || end.timeline < led.unwrap_or(Timeline(1))
    };
    // A `/history` that Patroni or hathi 0.1.0 has stored has no row for numbers that were passed over, so there the
    // last promotion has to be enough. Patroni gives that row no time, and the note of 0.1.0 has no `led`.
    let last = rows.last().zip(ends.and_then(<[_]>::last));
    let is_last_promotion =
        last.is_some_and(|(row, end)| is_row_of(row, end) && (row.at.is_none() || led.is_none()));
    let has_number =
        from.is_some() || is_last_promotion || Some(timeline) <= view.history.cluster_timeline();
    if has_number && ends.unwrap_or_default().iter().all(is_known) {
        return Ok(());
    }
    Err(describe_foreign(timeline))
}

/// Says that no leader has begun this timeline, for the operator.
pub fn describe_foreign(timeline: Timeline) -> String {
    format!(
        "no leader of this cluster has begun my timeline {timeline}, so these data may be a copy that was promoted by hand"
    )
}

/// What `/history` says of the way on which the leader has left the history of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceLineage<'a> {
    Known,
    /// The leader has not written its history yet.
    Unrecorded,
    /// No leader is known to have made this promotion.
    Foreign(&'a TimelineEnd),
}

/// Judges the leader, which is on `timeline` with the history `theirs`, as the source of a rewind or a new copy for
/// data with the history `own`. Its last promotion is its own. The earlier ones may be foreign if an operator has
/// chosen it, if it runs Patroni, or if it has found an empty DCS.
pub fn judge_source<'a>(
    history: &History,
    own: &[TimelineEnd],
    timeline: Timeline,
    theirs: &'a [TimelineEnd],
) -> SourceLineage<'a> {
    let place = |end: &TimelineEnd| (end.timeline, end.switch_lsn);
    let shared = own.iter().zip(theirs).take_while(|(a, b)| place(a) == place(b)).count();
    let Some((last, earlier @ [_, ..])) = theirs.get(shared..).and_then(<[_]>::split_last) else {
        return SourceLineage::Known;
    };
    let row = |end| history.entries.iter().find(|row| is_row_of(row, end));
    // Patroni leaves a `/history` alone that has reached its number, whatever the rows say.
    let is_written = row(last).is_some() || history.cluster_timeline() == Some(timeline);
    let foreign = earlier.iter().find(|end| row(end).is_some_and(|row| row.at.is_none()));
    match foreign.filter(|_| !is_mutated(Mutation::RewindsToAnyTimeline)) {
        Some(end) => SourceLineage::Foreign(end),
        None if is_written || earlier.iter().all(|end| row(end).is_some()) => SourceLineage::Known,
        None => SourceLineage::Unrecorded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Lsn, Member, MemberData, Status};
    use hathi_model::observation::StandbyStatus;

    fn ends(places: &[(u32, u64)]) -> Vec<TimelineEnd> {
        let end = |&(timeline, lsn): &(u32, u64)| TimelineEnd {
            timeline: Timeline(timeline),
            switch_lsn: Lsn(lsn),
            reason: String::new(),
            at: None,
        };
        places.iter().map(end).collect()
    }

    fn view(status: &str, rows: &str, record: &str) -> ClusterView {
        ClusterView {
            status: Status::parse(status),
            history: History::parse(rows),
            members: vec![Member { name: "b".into(), data: MemberData::parse(record) }],
            ..ClusterView::default()
        }
    }

    const LED: &str = r#"{"optime":900}"#;
    const RESERVED: &str =
        r#"{"optime":900,"reservation":{"timeline":3,"parent":1,"leader":"b","from":800}}"#;
    const SECOND: &str = r#"[[1,500,"r","t","b"]]"#;

    #[test]
    fn a_timeline_counts_if_a_leader_has_begun_it() {
        let reporter = r#"{"timeline":2,"outdated_records":true}"#;
        let cut = r#"[[4,700,"r"]]"#;
        for (case, view, led, timeline, places, counts) in [
            ("a copy of a young cluster", view(LED, "", ""), 0, 2, &[(1, 400)][..], false),
            ("the cluster's", view(LED, SECOND, ""), 0, 2, &[(1, 500)], true),
            ("the same number", view(LED, SECOND, ""), 1, 2, &[(1, 400)], false),
            ("the same position", view(LED, SECOND, ""), 1, 3, &[(1, 500)], false),
            ("skipped by 0.1.0", view(LED, SECOND, ""), 0, 3, &[(1, 500)], true),
            ("skipped by Patroni", view(LED, r#"[[1,500,"r"]]"#, ""), 1, 3, &[(1, 500)], true),
            ("a later copy", view(LED, SECOND, ""), 2, 3, &[(1, 500), (2, 600)], false),
            (
                "a lower number",
                view(LED, r#"[[1,500,"r"],[2,700,"r"]]"#, ""),
                0,
                2,
                &[(1, 4)],
                false,
            ),
            ("dropped rows", view(LED, cut, ""), 0, 5, &[(1, 500), (4, 700)], true),
            ("a copy from before the rows", view(LED, cut, ""), 1, 2, &[(1, 400)], false),
            ("only the row of a skipped number", view(LED, cut, ""), 1, 5, &[(1, 700)], true),
            ("reserved", view(RESERVED, "", ""), 1, 3, &[(1, 800)], true),
            (
                "reserved, and the archive knew more",
                view(RESERVED, "", ""),
                1,
                6,
                &[(1, 850)],
                true,
            ),
            ("before the reservation", view(RESERVED, "", ""), 1, 3, &[(1, 400)], false),
            ("reserved in an old store", view(RESERVED, "", ""), 2, 3, &[(1, 400), (2, 800)], true),
            ("a cluster from existing data", view("", "", ""), 0, 7, &[(1, 400)], true),
            ("an empty store and a note", view("", "", ""), 1, 2, &[(1, 400)], false),
            ("an empty store and a member", view("", "", reporter), 0, 3, &[(1, 4), (2, 5)], false),
            ("that member's timeline", view(LED, "", reporter), 0, 2, &[(1, 400)], true),
        ] {
            let (led, timeline) = (Timeline::from_wire(led), Timeline(timeline));
            assert!(!is_led(timeline, led), "{case}");
            let verdict = check_timeline(&view, led, timeline, Some(&ends(places)));
            assert_eq!(verdict.is_ok(), counts, "{case}");
        }
        let unread =
            |timeline| check_timeline(&view(LED, SECOND, ""), None, Timeline(timeline), None);
        assert!(unread(2).is_ok() && unread(3).is_err(), "without the file the number decides");
    }

    #[test]
    fn a_promotion_passes_over_each_number_that_may_be_in_use() {
        let standby = StandbyStatus { replayed: Some(Lsn(850)), ..StandbyStatus::default() };
        let pg = Observation { server: ServerStatus::Standby(standby), ..Observation::default() };
        for (case, view, me, timeline, from) in [
            ("the first promotion", view(LED, "", r#"{"timeline":1}"#), "a", 2, 850),
            ("an older timeline", view(LED, SECOND, ""), "a", 3, 850),
            ("a predecessor", view(RESERVED, "", ""), "a", 4, 800),
            ("the own reservation", view(RESERVED, "", ""), "b", 3, 800),
            ("a member's timeline", view(RESERVED, "", r#"{"timeline":3}"#), "b", 4, 800),
            ("a number that no cluster has", view(LED, "", r#"{"timeline":4000000}"#), "a", 2, 850),
        ] {
            let mut view = view;
            view.status.reservation = reserve(&view, &me.into(), &pg, None, true);
            let reserved = view.status.reservation.as_ref().map(|it| (it.timeline.0, it.from));
            assert_eq!(reserved, Some((timeline, Some(Lsn(from)))), "{case}");
            assert_eq!(
                skipped_timelines(&view),
                Vec::from_iter((2..timeline).map(Timeline)),
                "{case}"
            );
        }
        let forced = reserve(&view(LED, "", ""), &"a".into(), &pg, None, false);
        assert_eq!(forced.map(|it| it.from), Some(None));
    }

    #[test]
    fn a_reservation_lasts_until_the_history_has_its_number() {
        let remains = |rows, timeline| {
            let server = ServerStatus::Primary { timeline: Timeline(timeline), lsn: Lsn(900) };
            remaining_reservation(&view(RESERVED, rows, ""), &server).map(|it| it.from)
        };
        assert_eq!(remains("", 3), Some(Some(Lsn(800))));
        assert_eq!(remains("", 1), Some(None));
        assert_eq!(remains(r#"[[1,800,"r"],[2,800,"r"]]"#, 3), None);
    }

    #[test]
    fn a_leader_is_a_source_if_leaders_have_made_its_promotions() {
        let theirs = ends(&[(1, 400), (2, 700)]);
        let undated = r#"[[1,400,"r"],[2,700,"r","t","c"]]"#;
        for (case, rows, own, expected) in [
            (
                "two leaders",
                r#"[[1,400,"r","t"],[2,700,"r","t","c"]]"#,
                &[][..],
                SourceLineage::Known,
            ),
            ("a copy", undated, &[], SourceLineage::Foreign(&theirs[0])),
            ("a copy with my number", undated, &[(1, 500)], SourceLineage::Foreign(&theirs[0])),
            ("before my own history", undated, &[(1, 400)], SourceLineage::Known),
            ("only its own row is missing", r#"[[1,400,"r","t","b"]]"#, &[], SourceLineage::Known),
            (
                "rows that stay",
                r#"[[1,9,"r","t","a"],[2,9,"r","t","a"]]"#,
                &[],
                SourceLineage::Known,
            ),
            ("both rows are missing", "[]", &[], SourceLineage::Unrecorded),
            ("a dropped row", r#"[[2,700,"r","t","c"]]"#, &[], SourceLineage::Known),
        ] {
            assert_eq!(
                judge_source(&History::parse(rows), &ends(own), Timeline(3), &theirs),
                expected,
                "{case}"
            );
        }
    }
}
