//! Divergence: whether a data directory can follow the leader, from timelines and positions.

use hathi_dcs::Lsn;
use hathi_model::rule::Rule;
use hathi_model::upstream::{LocalEnd, SourceHistory};

/// The relation of a data directory to a source that it should follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// The data can follow as they are.
    None,
    /// The data have WAL that the source never had; the reason in words.
    Diverged(&'static str),
    /// As `Diverged`, and pg_rewind would not find the point at which the histories part.
    OtherHistory(&'static str),
    /// The data have more WAL of the source's own timeline than the source, which has gone back in time.
    Ahead,
}

/// Compares the end of the local data directory with the history of the source. Also returns the
/// rule that decided.
pub fn compare_histories(local: &LocalEnd, source: &SourceHistory) -> (Divergence, Rule) {
    if local.timeline > source.timeline {
        return (Divergence::Diverged("my timeline is ahead of the leader's"), Rule::LaterTimeline);
    }
    if local.timeline == source.timeline {
        return match source.position {
            Some(position) if local.lsn > position => (Divergence::Ahead, Rule::DataKept),
            Some(_) | None => (Divergence::None, Rule::TimelineHistory),
        };
    }
    let Some(at) = source.ends.iter().position(|end| end.timeline == local.timeline) else {
        return (
            Divergence::Diverged("the leader's history does not know my timeline"),
            Rule::UnknownTimeline,
        );
    };
    // A server that was promoted before it had reached its target timeline writes an end of that timeline which lies
    // before its beginning. pg_rewind believes the earlier lines, and keeps rows that the source never had.
    let switches = |from: usize| source.ends.iter().skip(from).map(|end| end.switch_lsn);
    let switch_lsn = switches(at).min().unwrap_or_default();
    match compare_with_switch(local, switch_lsn) {
        (Divergence::Diverged(_), _) if !switches(at.saturating_sub(1)).is_sorted() => (
            Divergence::OtherHistory("the positions in the leader's history do not increase"),
            Rule::DisorderedHistory,
        ),
        verdict => verdict,
    }
}

/// Compares the local end with the position at which the source left the local timeline.
fn compare_with_switch(local: &LocalEnd, switch_lsn: Lsn) -> (Divergence, Rule) {
    if !local.was_primary {
        return if local.lsn > switch_lsn {
            (
                Divergence::Diverged("I replayed past the point where the timelines diverge"),
                Rule::StandbyAtSwitch,
            )
        } else {
            (Divergence::None, Rule::StandbyAtSwitch)
        };
    }
    if local.lsn >= switch_lsn {
        return (
            Divergence::Diverged("my checkpoint is after the timeline switch"),
            Rule::CheckpointAfterSwitch,
        );
    }
    match local.checkpoint_end {
        Some(end) if end == switch_lsn => (Divergence::None, Rule::PrimaryAtSwitch),
        Some(_) => {
            (Divergence::Diverged("I wrote WAL after the timeline switch"), Rule::PrimaryAtSwitch)
        }
        None => (Divergence::Diverged("the end of my WAL cannot be read"), Rule::UnreadableWalEnd),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Timeline;
    use hathi_model::upstream::TimelineEnd;

    #[test]
    fn data_diverge_if_they_have_wal_that_the_source_lacks() {
        let source = SourceHistory {
            in_recovery: false,
            timeline: Timeline(3),
            ends: vec![
                TimelineEnd {
                    timeline: Timeline(1),
                    switch_lsn: Lsn(100),
                    reason: String::new(),
                    at: None,
                },
                TimelineEnd {
                    timeline: Timeline(2),
                    switch_lsn: Lsn(200),
                    reason: String::new(),
                    at: None,
                },
            ],
            checkpoint_timeline: None,
            oldest: None,
            position: None,
            rewind_login_error: None,
        };
        let standby = |timeline, lsn| LocalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
            was_primary: false,
            checkpoint_end: None,
        };
        let primary = |timeline, lsn, end: Option<u64>| LocalEnd {
            was_primary: true,
            checkpoint_end: end.map(Lsn),
            ..standby(timeline, lsn)
        };
        for (name, local, needed, rule) in [
            ("ahead", standby(4, 1), true, Rule::LaterTimeline),
            ("equal", standby(3, 999), false, Rule::TimelineHistory),
            ("standby before the switch", standby(2, 200), false, Rule::StandbyAtSwitch),
            ("standby past the switch", standby(2, 201), true, Rule::StandbyAtSwitch),
            (
                "primary past the switch",
                primary(2, 200, Some(300)),
                true,
                Rule::CheckpointAfterSwitch,
            ),
            ("primary, clean", primary(2, 150, Some(200)), false, Rule::PrimaryAtSwitch),
            ("primary, wrote more", primary(2, 150, Some(260)), true, Rule::PrimaryAtSwitch),
            ("primary, unreadable", primary(2, 150, None), true, Rule::UnreadableWalEnd),
            ("first timeline", standby(1, 100), false, Rule::StandbyAtSwitch),
        ] {
            let (answer, said) = compare_histories(&local, &source);
            assert_eq!((answer != Divergence::None, said), (needed, rule), "{name}");
        }
        let restored = SourceHistory { position: Some(Lsn(999)), ..source.clone() };
        assert_eq!(compare_histories(&standby(3, 999), &restored).0, Divergence::None);
        assert_eq!(compare_histories(&standby(3, 1000), &restored).0, Divergence::Ahead);
        // Timeline 2 ends before it begins: the source has left timeline 1 at 40.
        let mut falling = source.clone();
        falling.ends[1].switch_lsn = Lsn(40);
        assert_eq!(compare_histories(&standby(1, 40), &falling).0, Divergence::None);
        for local in [standby(1, 41), standby(2, 150), primary(1, 60, Some(100))] {
            assert!(
                matches!(compare_histories(&local, &falling).0, Divergence::OtherHistory(_)),
                "{local:?}"
            );
        }
        let unknown = SourceHistory { ends: vec![], ..source };
        assert_eq!(compare_histories(&standby(2, 1), &unknown).1, Rule::UnknownTimeline);
    }
}
