//! Parses timeline history files, and finds the oldest WAL of a server.

use hathi_dcs::{Deadline, Lsn, Timeline};
use hathi_model::upstream::TimelineEnd;
use hathi_pgclient::session::Session;

/// Parses the lines of a history file. Comments and malformed lines are skipped.
pub fn parse(text: &str) -> Vec<TimelineEnd> {
    let line = |line: &str| {
        let mut fields = line.trim_start().splitn(3, '\t');
        let timeline = fields.next()?.trim().parse().ok()?;
        let switch_lsn = Lsn::parse(fields.next()?)?;
        let reason = fields.next().unwrap_or_default().trim_end().to_owned();
        Some(TimelineEnd { timeline: Timeline(timeline), switch_lsn, reason, at: None })
    };
    text.lines().filter(|text| !text.trim_start().starts_with('#')).filter_map(line).collect()
}

/// Returns the oldest segment, whatever its timeline, and the size of a segment. Users for pg_rewind have
/// the right to execute this function.
const OLDEST_SEGMENT_QUERY: &str = "SELECT (SELECT min(substr(name, 9)) \
     FROM pg_ls_dir('pg_wal', true, false) AS name \
     WHERE name ~ '^[0-9A-F]{24}$'), \
     (SELECT setting FROM pg_settings WHERE name = 'wal_segment_size')";

/// Returns the position at which a segment begins. `name` is the rest of its name after the timeline:
/// sixteen hexadecimal digits. `segment_size`: bytes.
pub fn begin_of_segment(name: &str, segment_size: u64) -> Option<Lsn> {
    let part = |range| u64::from_str_radix(name.get(range)?, 16).ok();
    let (log, segment) = (part(0..8)?, part(8..16)?);
    Some(Lsn((log << 32).checked_add(segment.checked_mul(segment_size)?)?))
}

/// Returns the beginning of the oldest WAL on this server; `None` if the server did not report it.
pub async fn oldest_log(session: &Session, by: Deadline) -> Option<Lsn> {
    let row = session.row(OLDEST_SEGMENT_QUERY, by).await.ok()?;
    let text = |at: usize| row.try_get(at).ok().flatten();
    begin_of_segment(text(0)?, text(1)?.parse().ok()?)
}

pub fn history_name(timeline: Timeline) -> String {
    format!("{:08X}.history", timeline.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline_history::history_name;

    #[test]
    fn segments_begin_where_their_names_say() {
        for (name, size, begin) in [
            ("0000000000000001", 16_777_216, Some(0x0100_0000)),
            ("0000000A000000FF", 16_777_216, Some(0xA_FF00_0000)),
            ("0000000000000003", 1_048_576, Some(0x30_0000)),
            ("00000000", 16_777_216, None),
            ("zzzzzzzz00000001", 16_777_216, None),
        ] {
            assert_eq!(begin_of_segment(name, size), begin.map(Lsn), "{name}");
        }
    }

    #[test]
    fn history_files_are_read() {
        let text =
            "1\t0/4078FC8\tno recovery target specified\n\n# note\n2\t1/5000000\tx\ty\nbad\n";
        let ends = parse(text);
        assert_eq!(ends.len(), 2);
        assert_eq!(ends[0].timeline, Timeline(1));
        assert_eq!(ends[0].switch_lsn, Lsn(0x0407_8FC8));
        assert_eq!(ends[0].reason, "no recovery target specified");
        assert_eq!((ends[1].timeline, ends[1].reason.as_str()), (Timeline(2), "x\ty"));
        assert_eq!(history_name(Timeline(26)), "0000001A.history");
        assert!(parse("").is_empty());
    }

    proptest::proptest! {
        #[test]
        fn no_history_file_panics(text in "[0-9/\\t\\n A-F#]*") {
            for end in parse(&text) {
                proptest::prop_assert!(!end.reason.contains('\n'));
            }
        }
    }
}
