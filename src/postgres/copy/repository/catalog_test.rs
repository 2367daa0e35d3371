use super::*;

const SIZE: u64 = 1 << 24;

/// Follows a backup in this segment of timeline 1. `files` are `TIMELINE/SEGMENT`, each stored at ten times its number.
fn follow(segment: u64, files: &str, history: &str, time: Option<i64>) -> Option<Range> {
    let files = files.split(' ').map(|file| {
        let (file, suffix) = file.split_at(file.find('.').unwrap_or(file.len()));
        let (timeline, number) = file.split_once('/').unwrap();
        let number: u64 = number.parse().unwrap();
        let name = segment_name(Timeline(timeline.parse().unwrap()), Lsn(number * SIZE), SIZE);
        (format!("a/{name}{suffix}-0f.gz").into(), Stored { time: 10 * number as i64 })
    });
    let ancestors = timeline_history::parse(history);
    let timeline = Timeline(if ancestors.is_empty() { 1 } else { 3 });
    let (start, stop) = (Lsn(segment * SIZE + 0x28), Lsn(segment * SIZE + 0x100));
    let name = segment_name(Timeline(1), start, SIZE);
    let entry = serde_json::json!({
        "backup_id": "b", "status": "DONE", "systemid": "7", "version": 170_001, "end_time": "Thu Jan  1 00:00:04 1970",
        "begin_wal": name, "end_wal": name, "begin_xlog": start.to_string(), "end_xlog": stop.to_string(),
    });
    Archive { files: files.collect(), timeline, ancestors }
        .follow(of_barman(&entry).unwrap(), time.and_then(|it| DateTime::from_timestamp(it, 0)))
}

#[test]
fn a_range_ends_where_a_recovery_would() {
    let fork = "1\t0/4000080\tx";
    for (backup, files, history, expected) in [
        (2, "1/1 1/2 1/3", "", Some((4, false))),
        (2, "1/2 1/4", "", Some((3, true))),
        (2, "1/2 1/3.partial 1/3.00000028.backup", "", Some((3, false))),
        (2, "1/3 1/4", "", None),
        (255, "1/255 1/256", "", Some((257, false))),
        // The WAL of other histories neither continues a range, nor shows a gap.
        (2, "1/2 1/3 1/4 1/5 1/9 2/8 3/4 4/7", fork, Some((5, false))),
        (2, "1/2 1/3 1/4 3/5", fork, Some((4, true))),
        (2, "1/2 1/3 3/4", "1\t0/4000000\tx", Some((5, false))),
        (4, "1/4 3/4 3/5", fork, None),
        // The leader of timeline 2 did not archive.
        (2, "1/2 1/3 3/6", "1\t0/4000080\tx\n2\t0/6000080\tx", Some((4, true))),
    ] {
        let range = follow(backup, files, history, None);
        assert_eq!(range.map(|it| (it.end.0 / SIZE, it.has_later_wal)), expected, "{files}");
    }
}

#[test]
fn a_target_must_lie_in_the_range() {
    for (files, time, archived, may_grow, expected) in [
        ("1/2 1/3", None, 4 * SIZE + 9, false, "ok"),
        ("1/2 1/3", None, 5 * SIZE, true, "lacks 000000010000000000000004"),
        ("1/2 1/3 1/5", None, 0, true, "lacks"),
        ("1/2 1/3 1/5", Some(30), 0, true, "ok"),
        ("1/2 1/3 1/5", Some(31), 0, true, "lacks"),
        ("1/2 1/3", Some(31), 0, true, "ok"),
        ("1/2 1/3", Some(31), 0, false, "ends at 1970-01-01 00:00:30+00"),
    ] {
        let time = time.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
        let result =
            follow(2, files, "", None).unwrap().check_target(time, Some(Lsn(archived)), may_grow);
        assert!(
            result.clone().err().unwrap_or("ok".into()).contains(expected),
            "{files}: {result:?}"
        );
    }
}

#[test]
fn another_history_at_the_wanted_time_is_a_rival() {
    for (files, time, rival) in [
        ("1/2 1/3 1/4 3/4", None, None),
        ("1/2 1/3 1/5 3/4", None, Some(1)),
        ("1/2 1/3 2/5 3/4 3/6", None, None),
        ("1/2 1/3 2/5 3/4 3/6", Some(41), Some(2)),
        ("1/2 1/3 2/5 3/4 3/6", Some(25), None),
    ] {
        let range = follow(2, files, "1\t0/4000080\tx", time).unwrap();
        assert_eq!(
            (range.rival, range.newest_timeline),
            (rival.map(Timeline), Timeline(3)),
            "{files} {time:?}"
        );
    }
}
