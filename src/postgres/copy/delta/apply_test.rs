//! Interrupts the application of a stage before each of its changes.

use super::super::incremental_file::tests::{incremental, pages};
use super::*;
use std::collections::BTreeMap;
use std::os::unix::fs::symlink;

fn put(root: &Path, path: &str, content: &[u8]) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Returns each file outside of the stage, through links too, with the first byte of each of its pages.
fn files(root: &Path, directory: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root.join(directory))
        .unwrap()
        .flatten()
        .filter(|it| it.file_name() != STAGE_DIR)
    {
        let path = format!("{directory}{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(files(root, &format!("{path}/")));
        } else {
            let bytes = fs::read(entry.path()).unwrap();
            found.insert(
                path,
                bytes.chunks(PAGE_BYTES as usize).map(|page| char::from(page[0])).collect(),
            );
        }
    }
    found
}

/// Makes old data and a stage. Tablespace 1 stays, 2 is dropped, and 3 is new in the directory of 2.
fn prepare(root: &Path) -> Stage {
    let data = root.join("data");
    let stage = Stage::of(&data);
    put(&data, "PG_VERSION", b"17");
    for path in [
        CONTROL_FILE,
        "base/5/10",
        "base/5/10.1",
        "base/5/11",
        "base/6/10",
        "pg_wal/old",
        "pg_hba.conf",
        "log/own",
        "postmaster.pid",
        "../a/PG_17_1/5/20",
        "../b/PG_17_1/5/30",
        "../b/PG_16_1/5/30",
    ] {
        put(&data, path, &pages(b"ooo"));
    }
    fs::create_dir(data.join("pg_tblspc")).unwrap();
    symlink(root.join("a"), data.join("pg_tblspc/1")).unwrap();
    symlink(root.join("b"), data.join("pg_tblspc/2")).unwrap();
    let places = stage
        .create(&[("1".into(), "/elsewhere".into()), ("3".into(), root.join("b"))], "PG_17_1")
        .unwrap();
    let backup = stage.backup();
    fs::create_dir_all(backup.join("pg_tblspc")).unwrap();
    for (place, link) in
        [(&places[0], "pg_tblspc/1"), (&places[1], "pg_tblspc/3"), (&stage.wal(), "pg_wal")]
    {
        fs::create_dir(place).unwrap();
        symlink(place, backup.join(link)).unwrap();
    }
    for path in [
        CONTROL_FILE,
        "base/5/11",
        "base/7/10",
        "pg_wal/new",
        "pg_hba.conf",
        "pg_ident.conf",
        "log/other",
        "backup_manifest",
        "pg_tblspc/3/PG_17_1/5/31",
    ] {
        put(&backup, path, b"n");
    }
    put(&backup, "backup_label", b"INCREMENTAL FROM LSN: 0/1\nSTART\n");
    put(&backup, "base/5/INCREMENTAL.10", &incremental(3, &[1]));
    put(&backup, "pg_tblspc/1/PG_17_1/5/INCREMENTAL.20", &incremental(1, &[1]));
    add_repair(&stage, "base/5/10", 2, &pages(b"r")).unwrap();
    stage
}

/// At every moment there are the old data, or no control file and a way to the new data.
#[test]
fn an_interruption_at_any_moment_is_continued() {
    let expected = BTreeMap::from(
        [
            ("PG_VERSION", "1"),
            (CONTROL_FILE, "n"),
            ("backup_label", "S"),
            ("standby.signal", ""),
            ("base/5/10", "onr"),
            ("base/5/11", "n"),
            ("base/7/10", "n"),
            ("pg_wal/new", "n"),
            ("pg_hba.conf", "ooo"),
            ("pg_ident.conf", "n"),
            ("log/own", "ooo"),
            ("pg_tblspc/1/PG_17_1/5/20", "on"),
            ("pg_tblspc/3/PG_17_1/5/31", "n"),
            ("pg_tblspc/3/PG_16_1/5/30", "ooo"),
        ]
        .map(|(path, content)| (path.to_owned(), content.to_owned())),
    );
    for changes in 0_u32.. {
        let dir = tempfile::tempdir().unwrap();
        let stage = prepare(dir.path());
        let (old, mut left) = (files(stage.data_dir(), ""), 0..changes);
        let before_change = &mut || left.next().map(drop).ok_or_else(|| io::Error::other("killed"));
        let ended = StageApplier { stage: &stage, before_change }.run();
        if ended.is_err() {
            assert!(
                stage.is_half_applied() || files(stage.data_dir(), "") == old,
                "after {changes} changes"
            );
            run(&stage).unwrap();
        }
        assert_eq!(files(stage.data_dir(), ""), expected, "after {changes} changes");
        assert!(
            !stage.exists()
                && !stage.wal().exists()
                && !dir.path().join("b").join(STAGE_DIR).exists()
        );
        if ended.is_ok() {
            return assert!(changes > 30, "only {changes} changes");
        }
    }
}

/// A directory of the WAL that is not mounted yet ends the work, and the stage stays.
#[test]
fn a_missing_directory_keeps_the_stage() {
    let root = tempfile::tempdir().unwrap();
    let stage = prepare(root.path());
    let away = root.path().join("away");
    fs::rename(stage.wal(), &away).unwrap();
    assert!(run(&stage).unwrap_err().to_string().contains("pg_wal"));
    assert!(stage.is_half_applied());
    fs::rename(away, stage.wal()).unwrap();
    run(&stage).unwrap();
}
