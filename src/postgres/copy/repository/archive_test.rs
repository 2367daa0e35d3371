use super::*;
use std::sync::LazyLock;

const SIZE: u64 = 1 << 24;

static REPOSITORY: LazyLock<Repository> =
    LazyLock::new(|| Repository::parse("/r", None, "main").unwrap());

/// A backup in this segment of timeline 1.
fn backup(segment: u64) -> Backup {
    let (start, stop) = (Lsn(segment * SIZE + 0x28), Lsn(segment * SIZE + 0x100));
    let entry = serde_json::json!({
        "backup_id": "b", "status": "DONE", "systemid": "7", "version": 170_001, "end_time": "Thu Jan  1 00:00:04 1970",
        "end_wal": segment_name(Timeline(1), stop, SIZE), "begin_xlog": start.to_string(), "end_xlog": stop.to_string(),
        "xlog_segment_size": SIZE,
    });
    catalog::of_barman(&entry).unwrap()
}

fn archive(backups: &[u64], history: &str, notes: &[&str]) -> Archive<'static> {
    let ancestors = timeline_history::parse(history);
    let timeline = Timeline(if ancestors.is_empty() { 1 } else { 3 });
    let notes = notes.iter().map(|it| (*it).to_owned()).collect();
    let mut archive = Archive::new(&REPOSITORY, backup(0), timeline, ancestors, &notes);
    archive.backups.extend(backups.iter().map(|it| backup(*it)));
    archive
}

/// `files` are `TIMELINE/SEGMENT`, each stored at ten times its number.
fn add_files(archive: &mut Archive<'_>, files: &str) {
    for file in files.split(' ') {
        let (file, suffix) = file.split_at(file.find('.').unwrap_or(file.len()));
        let (timeline, number) = file.split_once('/').unwrap();
        let number: u64 = number.parse().unwrap();
        let name = segment_name(Timeline(timeline.parse().unwrap()), Lsn(number * SIZE), SIZE);
        archive.files.insert(WalFile::parse(&format!("{name}{suffix}-0f.gz")), 10 * number as i64);
    }
}

fn follow(segment: u64, files: &str, history: &str, time: Option<i64>) -> Option<Range> {
    let mut archive = archive(&[], history, &[]);
    add_files(&mut archive, files);
    let backup = Some(backup(segment)).filter(|it| archive.is_on_way(it))?;
    archive.follow(&backup, time.and_then(|it| DateTime::from_timestamp(it, 0)), None)
}

#[test]
fn noted_damage_ends_a_range_until_the_file_is_replaced() {
    for (stored, expected) in
        [(40, vec![(4, true), (7, false)]), (39, vec![(7, false), (7, false)])]
    {
        let mut archive =
            archive(&[2, 4, 5], "", &["b", &format!("000000010000000000000004-{stored}")]);
        add_files(&mut archive, "1/2 1/3 1/4 1/5 1/6");
        let mut ranges = archive.follow_all();
        assert_eq!(ranges.iter().any(|it| it.backup.start.0 / SIZE == 4), stored != 40);
        ranges.retain(|it| it.backup.start.0 / SIZE != 4);
        assert_eq!(
            Vec::from_iter(ranges.iter().map(|it| (it.end.0 / SIZE, it.ends_at_gap(None)))),
            expected
        );
        let refusal = ranges[0].check_target(DateTime::from_timestamp(50, 0), None, true).err();
        assert_eq!(
            refusal.is_some_and(|it| it.contains("04, which a verification has found damaged")),
            stored == 40
        );
    }
}

/// Each row has the directories of each timeline, what every task lists, and how many a survey does.
#[test]
fn the_directories_that_are_listed_do_not_grow_with_the_archive() {
    let fork = "1\t1380/80\tx";
    for (spans, history, note, needed, surveyed) in [
        (vec![(1, 0..5_000)], "", "", vec![(4_999, 1)], 9),
        (vec![(1, 0..70), (1, 71..5_000)], "", "", vec![(69, 1), (4_999, 1)], 9),
        (vec![(1, 0..5_000)], "", "0000000100000007000000AA-9", vec![(7, 1), (4_999, 1)], 9),
        (vec![(1, 0..4_993), (3, 4_992..5_000)], fork, "", vec![(4_999, 3)], 10),
        // An abandoned history, however long, costs one directory.
        (vec![(1, 0..9_000), (3, 4_992..5_000)], fork, "", vec![(4_999, 3), (8_999, 1)], 10),
    ] {
        let mut archive = archive(&[2, 4_995 * 256], history, &[note]);
        let directories = spans.iter().flat_map(|(timeline, highs)| {
            highs.clone().map(move |it| format!("{timeline:08X}{it:08X}"))
        });
        let listed = archive.add_directories(&directories.map(|it| WalFile::parse(&it)).collect());
        assert_eq!(Vec::from_iter(listed.iter().map(|it| (it.0, it.1.0))), needed, "{spans:?}");
        assert_eq!(
            archive.surveyed_directories(Depth::SinceBackup, None).len(),
            surveyed,
            "{spans:?}"
        );
    }
}

#[test]
fn an_operator_does_not_wait_for_the_wal_of_an_old_backup() {
    let mut archive = archive(&[2], "", &[]);
    archive.unlisted.extend((0..5_000).map(|high| (high, Timeline(1))));
    assert_eq!(archive.surveyed_directories(Depth::SinceBackup, None).len(), 5_000);
    let recent = archive.surveyed_directories(Depth::Recent, Some("0000000100000007000000AA"));
    assert!(recent.iter().map(|it| it.0).eq([0, 7].into_iter().chain(4_984..5_000)), "{recent:?}");
}

#[test]
fn a_directory_that_is_not_listed_counts_as_complete() {
    let fork = "1\t2/80\tx";
    for (unlisted, files, history, end) in [
        (vec![(1, 1), (2, 1)], "1/255 1/768", "", 769),
        (vec![(2, 1)], "1/255 1/768", "", 256),
        (vec![(1, 1), (2, 1), (2, 3)], "1/255 3/768", fork, 769),
        (vec![(1, 1), (2, 1)], "1/255 3/768", fork, 512),
    ] {
        let mut archive = archive(&[255], history, &[]);
        add_files(&mut archive, files);
        archive.unlisted.extend(unlisted.iter().map(|it| (it.0, Timeline(it.1))));
        let range = archive.follow_all().remove(0);
        assert_eq!((range.end.0 / SIZE, range.has_later_wal), (end, end < 769), "{unlisted:?}");
    }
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
