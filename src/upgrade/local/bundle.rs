//! The bundle: all of the primary's new data directory that a standby cannot link from its own old one. All of it blocks on
//! the disk.
//!
//! It is one LZ4 frame: a line of JSON, the [`Manifest`], and then the content of its files. It holds the catalogs, and
//! with them the hashes of all passwords.

use crate::local::layout::{entries, tablespaces};
use data_encoding::HEXLOWER;
use hathi_disk::with_path;
use hathi_model::upgrade::Bundle;
use hathi_postgres::control_file::{self, ControlFile};
use hathi_postgres::data_dir::{CLUSTER_ENTRIES, major_version};
use lz4_flex::frame::{BlockMode, FrameDecoder, FrameEncoder, FrameInfo};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};

/// Directories whose content a standby must not get. A copied logical slot would end the synchronization of slots.
const EMPTY_DIRECTORIES: [&str; 5] =
    ["pg_replslot", "pg_stat", "pg_stat_tmp", "pg_subtrans", "pg_wal"];

/// All paths are relative to a data directory.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Manifest {
    /// Parents come first.
    directories: Vec<String>,
    links: Vec<Link>,
    /// Each with its size, in the order of the content.
    files: Vec<(String, u64)>,
}

/// A relation whose files pg_upgrade has linked, and nothing has changed.
#[derive(Debug, Serialize, Deserialize)]
struct Link {
    old: String,
    new: String,
    /// The size of its main fork on the primary.
    bytes: u64,
}

/// The files of the old data directory before pg_upgrade: path and time of the last change, by device and inode.
pub struct OldFiles(HashMap<(u64, u64), (String, (i64, i64))>);

/// Splits the path of a relation's file into that of the relation and the rest, such as `_vm` or `.1`.
pub fn split_relation(path: &str) -> Option<(&str, &str)> {
    let (_, name) = path
        .rsplit_once('/')
        .filter(|_| path.starts_with("base/") || path.starts_with("pg_tblspc/"))?;
    let rest = name.trim_start_matches(|c: char| c.is_ascii_digit());
    (rest.len() < name.len()).then(|| path.split_at(path.len() - rest.len()))
}

/// Calls `visit` for the directories and files of the cluster in `data_dir`, parents first. It leaves out the parts of
/// other versions in the tablespaces, temporary files, and the content of [`EMPTY_DIRECTORIES`]. Files may vanish meanwhile.
pub fn walk(
    data_dir: &Path,
    visit: &mut dyn FnMut(&str, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let version = format!("PG_{}_", major_version(data_dir));
    let mut pending: Vec<String> = CLUSTER_ENTRIES.map(str::to_owned).into();
    while let Some(path) = pending.pop() {
        let mut step = || {
            let meta = fs_err::metadata(data_dir.join(&path))?;
            visit(&path, &meta).map_err(with_path(&data_dir.join(&path)))?;
            if meta.is_dir() { entries(&data_dir.join(&path)) } else { Ok(Vec::new()) }
        };
        let children = match step() {
            Err(why) if why.kind() == io::ErrorKind::NotFound => continue,
            children => children?,
        };
        let is_tablespace = path.strip_prefix("pg_tblspc/").is_some_and(|rest| !rest.contains('/'));
        let is_wanted = |(name, child): &&(String, PathBuf)| match path.as_str() {
            "pg_wal" => child.is_dir() && name != "lost+found",
            path if EMPTY_DIRECTORIES.contains(&path) || path == "pg_wal/archive_status" => false,
            _ if is_tablespace => name.starts_with(&version),
            _ => !name.starts_with("pgsql_tmp") && !name.starts_with("pg_internal.init"),
        };
        pending.extend(children.iter().filter(is_wanted).map(|(name, _)| format!("{path}/{name}")));
    }
    Ok(())
}

fn changed_at(meta: &Metadata) -> (i64, i64) {
    (meta.mtime(), meta.mtime_nsec())
}

impl OldFiles {
    pub fn read(data_dir: &Path) -> io::Result<Self> {
        let mut files = HashMap::new();
        walk(data_dir, &mut |path, meta| {
            files.insert((meta.dev(), meta.ino()), (path.to_owned(), changed_at(meta)));
            Ok(())
        })?;
        Ok(Self(files))
    }

    /// Returns the old path of a file that is linked and unchanged.
    fn old_path(&self, meta: &Metadata) -> Option<&str> {
        let (path, then) = self.0.get(&(meta.dev(), meta.ino()))?;
        (*then == changed_at(meta)).then_some(path)
    }
}

pub fn read_control(data_dir: &Path) -> io::Result<ControlFile> {
    let path = data_dir.join("global/pg_control");
    control_file::parse(&fs_err::read(&path)?).map_err(io::Error::other)
}

/// Returns the path and the size of the WAL segment with the last checkpoint of a stopped cluster.
fn last_segment(data_dir: &Path, control: &ControlFile) -> io::Result<(String, u64)> {
    let any = entries(&data_dir.join("pg_wal"))?.into_iter().find(|(name, _)| name.len() == 24);
    let size = any.map_or(Ok(0), |(_, path)| fs_err::metadata(path).map(|meta| meta.len()))?;
    let lsn = control.checkpoint.0;
    let number = (lsn & 0xFFFF_FFFF)
        .checked_div(size)
        .ok_or_else(|| io::Error::other("the new cluster has no WAL"))?;
    Ok((format!("pg_wal/{:08X}{:08X}{number:08X}", control.checkpoint_timeline.0, lsn >> 32), size))
}

fn describe(new_dir: &Path, old_files: &OldFiles) -> io::Result<Manifest> {
    let mut manifest = Manifest::default();
    let mut relations: BTreeMap<String, Vec<(String, Metadata)>> = BTreeMap::new();
    walk(new_dir, &mut |path, meta| {
        match split_relation(path) {
            _ if meta.is_dir() => manifest.directories.push(path.to_owned()),
            Some((relation, rest)) => relations
                .entry(relation.to_owned())
                .or_default()
                .push((rest.to_owned(), meta.clone())),
            None => manifest.files.push((path.to_owned(), meta.len())),
        }
        Ok(())
    })?;
    for (relation, mut files) in relations {
        // A standby has only the initialization fork of an unlogged relation, and pg_upgrade makes a new one.
        if files.iter().any(|(rest, _)| rest == "_init") {
            files.retain(|(rest, _)| rest == "_init");
        }
        let main = files
            .iter()
            .find(|(rest, _)| rest.is_empty())
            .and_then(|(_, meta)| old_files.old_path(meta));
        match main.filter(|_| files.iter().all(|(_, meta)| old_files.old_path(meta).is_some())) {
            Some(old) => {
                let bytes = files
                    .iter()
                    .filter(|(rest, _)| !rest.starts_with('_'))
                    .map(|(_, meta)| meta.len())
                    .sum();
                manifest.links.push(Link { old: old.to_owned(), new: relation, bytes });
            }
            None => manifest
                .files
                .extend(files.iter().map(|(rest, meta)| (format!("{relation}{rest}"), meta.len()))),
        }
    }
    Ok(manifest)
}

/// Writes the bundle of a stopped, upgraded data directory to `file`.
pub fn create(new_dir: &Path, old_files: &OldFiles, file: &Path) -> io::Result<Bundle> {
    let control = read_control(new_dir)?;
    let mut manifest = describe(new_dir, old_files)?;
    manifest.files.push(last_segment(new_dir, &control)?);
    let out = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(file)
        .map_err(with_path(file))?;
    let mut out = FrameEncoder::with_frame_info(
        FrameInfo::new().block_mode(BlockMode::Linked),
        BufWriter::new(out),
    );
    serde_json::to_writer(&mut out, &manifest)?;
    out.write_all(b"\n")?;
    for (path, bytes) in &manifest.files {
        let path = new_dir.join(path);
        File::open(&path)
            .and_then(|mut from| copy_exactly(&mut from, &mut out, *bytes))
            .map_err(with_path(&path))?;
    }
    out.finish()?.flush()?;
    let system_id = control
        .system_id
        .ok_or_else(|| io::Error::other("the new cluster has no system identifier"))?;
    Ok(Bundle {
        bytes: fs_err::metadata(file)?.len(),
        sha256: sha256(file)?,
        system_id: system_id.as_str().to_owned(),
    })
}

fn copy_exactly(from: &mut impl Read, to: &mut impl Write, bytes: u64) -> io::Result<()> {
    if io::copy(&mut from.take(bytes), to)? == bytes {
        Ok(())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn sha256(file: &Path) -> io::Result<String> {
    let (mut reader, mut hash) =
        (BufReader::with_capacity(1 << 16, fs_err::File::open(file)?), Sha256::new());
    loop {
        let length = reader.fill_buf().inspect(|bytes| hash.update(bytes))?.len();
        if length == 0 {
            return Ok(HEXLOWER.encode(&hash.finalize()));
        }
        reader.consume(length);
    }
}

/// Builds a standby's new data directory from the bundle in `file`, and from its own files in `old_dir`.
///
/// # Errors
/// The file is not the `expected` one, or a table of this standby cannot be the primary's.
pub fn unpack(
    file: &Path,
    expected: &Bundle,
    old_dir: &Path,
    new_dir: &Path,
    new_wal: Option<&Path>,
) -> io::Result<()> {
    if sha256(file)? != expected.sha256 {
        return Err(io::Error::other("the bundle has another hash than the leader has published"));
    }
    let mut input = BufReader::new(FrameDecoder::new(BufReader::new(fs_err::File::open(file)?)));
    let mut line = String::new();
    input.read_line(&mut line)?;
    let manifest: Manifest = serde_json::from_str(&line)?;
    let linked = manifest.links.iter().flat_map(|link| [&link.old, &link.new]);
    let mut paths = manifest
        .directories
        .iter()
        .chain(linked)
        .chain(manifest.files.iter().map(|(path, _)| path));
    if let Some(path) = paths
        .find(|path| !Path::new(path).components().all(|it| matches!(it, Component::Normal(_))))
    {
        return Err(io::Error::other(format!(
            "the bundle names {path}, which is outside the data directory"
        )));
    }

    let mode = fs_err::metadata(old_dir)?.mode() & 0o750;
    let create_directory =
        |path: &Path| fs::DirBuilder::new().mode(mode).create(path).map_err(with_path(path));
    create_directory(new_dir)?;
    let own_tablespaces: HashMap<_, _> = tablespaces(old_dir)?.into_iter().collect();
    for directory in &manifest.directories {
        let path = new_dir.join(directory);
        match (directory.strip_prefix("pg_tblspc/").filter(|rest| !rest.contains('/')), new_wal) {
            (Some(oid), _) => {
                let missing =
                    || io::Error::other(format!("this standby lacks the tablespace {oid}"));
                symlink(own_tablespaces.get(oid).ok_or_else(missing)?, &path)?;
            }
            (None, Some(wal)) if directory == "pg_wal" => {
                create_directory(wal).and_then(|()| symlink(wal, &path))?
            }
            (None, _) => create_directory(&path)?,
        }
    }
    link_relations(&manifest.links, old_dir, new_dir)?;
    for (path, bytes) in &manifest.files {
        let path = new_dir.join(path);
        let out = OpenOptions::new().write(true).create_new(true).mode(mode & 0o640).open(&path);
        let mut out = BufWriter::with_capacity(1 << 18, out.map_err(with_path(&path))?);
        copy_exactly(&mut input, &mut out, *bytes)
            .and_then(|()| out.flush())
            .map_err(with_path(&path))?;
    }
    Ok(())
}

/// Links all forks and segments that the standby has itself. Its maps and hint bits may differ from the primary's.
fn link_relations(links: &[Link], old_dir: &Path, new_dir: &Path) -> io::Result<()> {
    let mut own: HashMap<String, Vec<(String, u64)>> = HashMap::new();
    walk(old_dir, &mut |path, meta| {
        if let Some((relation, rest)) = split_relation(path).filter(|_| meta.is_file()) {
            own.entry(relation.to_owned()).or_default().push((rest.to_owned(), meta.len()));
        }
        Ok(())
    })?;
    for Link { old, new, bytes } in links {
        let files = own.get(old).filter(|files| files.iter().any(|(rest, _)| rest.is_empty()));
        let files =
            files.ok_or_else(|| io::Error::other(format!("this standby lacks the file {old}")))?;
        // The primary's may be longer by empty pages, which are not in the WAL.
        if files
            .iter()
            .filter(|(rest, _)| !rest.starts_with('_'))
            .map(|(_, size)| size)
            .sum::<u64>()
            > *bytes
        {
            return Err(io::Error::other(format!(
                "the file {old} is longer here than on the primary"
            )));
        }
        for (rest, _) in files {
            let from = old_dir.join(format!("{old}{rest}"));
            fs_err::hard_link(&from, new_dir.join(format!("{new}{rest}")))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_postgres::data_dir::atomic_files::create_directory;

    fn write(data_dir: &Path, files: &[(&str, &str)]) {
        for (path, content) in files {
            let path = data_dir.join(path);
            create_directory(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }

    #[test]
    fn only_unchanged_logged_relations_are_linked() {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (root.path().join("old"), root.path().join("new"));
        let linked = [
            ("base/5/100", "aa"),
            ("base/5/100.1", "a"),
            ("base/5/100_vm", "vvv"),
            ("base/5/200", "u"),
            ("base/5/300", "c"),
            ("base/5/300_fsm", "f"),
        ];
        write(&old, &linked);
        let old_files = OldFiles::read(&old).unwrap();
        let own = [
            ("base/6/200_init", "i"),
            ("base/6/1259", "catalog"),
            ("base/6/pg_internal.init", "x"),
            ("pg_replslot/cdc/state", "x"),
            ("postgresql.conf", "x"),
        ];
        write(&new, &own);
        for (path, _) in linked {
            fs::hard_link(old.join(path), new.join(path.replace("/5/", "/6/"))).unwrap();
        }
        File::options()
            .write(true)
            .open(new.join("base/6/300_fsm"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();

        let manifest = describe(&new, &old_files).unwrap();
        let mut files: Vec<_> = manifest.files.iter().map(|(path, _)| path.as_str()).collect();
        files.sort_unstable();
        assert_eq!(files, ["base/6/1259", "base/6/200_init", "base/6/300", "base/6/300_fsm"]);
        let [Link { old: from, new: to, bytes: 3 }] = &manifest.links[..] else {
            panic!("{manifest:?}")
        };
        assert_eq!((&**from, &**to), ("base/5/100", "base/6/100"));

        for (own, expected) in [
            (&[("base/5/100", "a"), ("base/5/100_fsm", "own")][..], Ok(())),
            (&[("base/5/100", "aa"), ("base/5/100.1", "aa")], Err("is longer here")),
            (&[("base/5/100_vm", "v")], Err("lacks the file base/5/100")),
        ] {
            let standby = tempfile::tempdir().unwrap();
            let (old, new) = (standby.path().join("old"), standby.path().join("new"));
            write(&old, own);
            create_directory(&new.join("base/6")).unwrap();
            match (link_relations(&manifest.links, &old, &new), expected) {
                (Ok(()), Ok(())) => {
                    assert_eq!(fs::read(new.join("base/6/100_fsm")).unwrap(), b"own")
                }
                (Err(why), Err(expected)) => assert!(why.to_string().contains(expected), "{why}"),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_foreign_bundle_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let (file, new) = (root.path().join("bundle"), root.path().join("new"));
        let mut out = FrameEncoder::new(File::create(&file).unwrap());
        writeln!(out, r#"{{"directories":["../beside"],"links":[],"files":[]}}"#).unwrap();
        out.finish().unwrap();
        for (hash, expected) in
            [("00".to_owned(), "another hash"), (sha256(&file).unwrap(), "outside")]
        {
            let bundle = Bundle { bytes: 0, sha256: hash, system_id: "1".into() };
            let why = unpack(&file, &bundle, root.path(), &new, None).unwrap_err();
            assert!(why.to_string().contains(expected) && !new.exists(), "{why}");
        }
    }
}
