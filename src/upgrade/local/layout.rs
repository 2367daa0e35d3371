//! The directories of an upgrade, and their exchange. All of it blocks on the disk.
//!
//! ```text
//!  DATA.upgrading       the mark: the id and the new version of an upgrade that has begun here
//!  DATA.new-ID          the new data directory until it takes the place of DATA
//!  DATA.old-ID          the old one from then on; it shares the files of the tables with the new one
//!  DATA.upgrade-ID      the bundle, and the logs of pg_upgrade
//!  DATA.check-ID        the rehearsal, and the logs of the trial
//!  DATA.check-ID-trial  the trial; as deep as DATA, so that a relative path in the configuration names the same file
//!  WAL.upgraded-ID      the new WAL directory, if the old one is elsewhere
//! ```
//! `DATA` is the old data if `DATA.old-ID` does not exist, and is never the old data if it does.

use hathi_disk::{remove, rename, sync_parent, with_path};
use hathi_postgres::data_dir::atomic_files::{
    create_directory, ensure_writable, remove_directory, remove_tree, replace,
};
use hathi_postgres::data_dir::{
    CLUSTER_ENTRIES, major_version, mounts, old_data, upgraded_data, wal_link,
};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

const NEW_WAL_SUFFIX: &str = ".upgraded-";

/// The beginnings of the names of files that describe a run or a backup of one cluster.
const TRANSIENT_FILES: [&str; 10] = [
    "postmaster.",
    "backup_",
    "tablespace_map",
    "current_logfiles",
    "recovery.signal",
    "standby.signal",
    "promote",
    "pg_upgrade_",
    "lost+found",
    ".",
];

/// The places of one upgrade.
#[derive(Clone, Debug)]
pub struct Layout {
    pub data: PathBuf,
    id: String,
}

/// Returns the entries of a directory, sorted by name.
pub fn entries(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut all = Vec::new();
    for entry in fs_err::read_dir(directory)? {
        let entry = entry?;
        all.push((entry.file_name().to_string_lossy().into_owned(), entry.path()));
    }
    all.sort();
    Ok(all)
}

/// Returns the tablespaces of a data directory, each as its OID and its real directory.
pub fn tablespaces(data_dir: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let resolve = |(oid, link): (String, PathBuf)| Ok((oid, fs_err::canonicalize(&link)?));
    entries(&data_dir.join("pg_tblspc"))?.into_iter().map(resolve).collect()
}

/// Returns the directories that a major version has in the tablespaces of a data directory.
fn version_directories(data_dir: &Path, major: u32) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for (_, tablespace) in tablespaces(data_dir)? {
        let own = entries(&tablespace)?
            .into_iter()
            .filter(|(name, _)| name.starts_with(&format!("PG_{major}_")));
        all.extend(own.map(|(_, path)| path));
    }
    Ok(all)
}

/// The WAL directory of a data directory, if it is elsewhere.
fn linked_wal(data_dir: &Path) -> Option<PathBuf> {
    let link = data_dir.join("pg_wal");
    link.is_symlink().then(|| fs_err::canonicalize(link).ok()).flatten()
}

/// Gives a data directory the files that the operator and the agent keep in another one: the configuration, certificates
/// and logs. Files in directories are linked, because logs may be large.
pub fn copy_own_files(from: &Path, to: &Path) -> io::Result<()> {
    fn copy(from: &Path, to: &Path, may_link: bool) -> io::Result<()> {
        let meta = fs::symlink_metadata(from)?;
        if meta.is_dir() {
            fs::DirBuilder::new().recursive(true).mode(meta.mode()).create(to)?;
            return entries(from)?
                .iter()
                .try_for_each(|(name, path)| copy_if_there(path, &to.join(name), true));
        }
        remove(to)?;
        if meta.is_symlink() {
            symlink(fs::read_link(from)?, to)
        } else if !meta.is_file() || may_link && fs::hard_link(from, to).is_ok() {
            Ok(())
        } else {
            fs::copy(from, to).map(drop)
        }
    }
    fn copy_if_there(from: &Path, to: &Path, may_link: bool) -> io::Result<()> {
        match copy(from, to, may_link) {
            Err(why) if why.kind() != ErrorKind::NotFound => Err(with_path(from)(why)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
    let is_own = |name: &str| {
        !CLUSTER_ENTRIES.contains(&name)
            && !TRANSIENT_FILES.iter().any(|prefix| name.starts_with(prefix))
    };
    let own = entries(from)?.into_iter().filter(|(name, _)| is_own(name));
    own.into_iter().try_for_each(|(name, path)| copy_if_there(&path, &to.join(name), false))
}

impl Layout {
    pub fn new(data_dir: &Path, id: &str) -> Self {
        Self { data: data_dir.components().collect(), id: id.to_owned() }
    }

    fn beside(&self, kind: &str) -> PathBuf {
        old_data::with_suffix(&self.data, &format!(".{kind}-{}", self.id))
    }

    pub fn new_data(&self) -> PathBuf {
        self.beside("new")
    }

    pub fn old_data(&self) -> PathBuf {
        upgraded_data::place(&self.data, &self.id)
    }

    pub fn workspace(&self) -> PathBuf {
        self.beside("upgrade")
    }

    pub fn check_space(&self) -> PathBuf {
        self.beside("check")
    }

    pub fn trial(&self) -> PathBuf {
        old_data::with_suffix(&self.check_space(), "-trial")
    }

    pub fn bundle(&self) -> PathBuf {
        self.workspace().join("bundle")
    }

    /// The new WAL directory; `None` if the WAL is inside the data directory. `DATA` must be the old data.
    pub fn new_wal(&self) -> Option<PathBuf> {
        let old = linked_wal(&self.data)?.to_string_lossy().into_owned();
        let base = old
            .rsplit_once(NEW_WAL_SUFFIX)
            .filter(|(_, id)| !id.contains('/'))
            .map_or(&*old, |(base, _)| base);
        Some(format!("{base}{NEW_WAL_SUFFIX}{}", self.id).into())
    }

    /// Returns what prevents these directories on this machine, each with what to do.
    pub fn obstacles(&self, to: u32) -> io::Result<Vec<String>> {
        let mut obstacles = Vec::new();
        if self.data.is_symlink() {
            let real = fs_err::canonicalize(&self.data)?;
            obstacles.push(format!(
                "{} is a symbolic link: set postgresql.data_dir to {}",
                self.data.display(),
                real.display()
            ));
        }
        let real = fs_err::canonicalize(&self.data)?;
        for directory in [Some(real.clone()), linked_wal(&self.data)].into_iter().flatten() {
            let (name, parent) = (directory.display(), directory.parent().unwrap_or(&directory));
            if let Err(why) = ensure_writable(parent) {
                obstacles.push(format!("no directory can be made beside {name}: {why}; let the agent's user write there"));
            }
        }
        // A mount would move away with the renamed directory, and return over the new one at the next boot.
        // A tablespace itself may be a mount point, because the new version gets a directory inside it.
        let replaced = [real.clone()].into_iter().chain(linked_wal(&self.data));
        for directory in replaced.chain(version_directories(&self.data, major_version(&self.data))?)
        {
            obstacles.extend(mounts::find_within(&directory)?.map(|mount| {
                let advice = if mount == directory {
                    "move its content to a directory below it"
                } else {
                    "mount it elsewhere, and link to a directory below it"
                };
                format!("{} is a mount point: {advice}", mount.display())
            }));
        }
        let linked = tablespaces(&self.data)?
            .into_iter()
            .map(|(_, path)| path)
            .chain(linked_wal(&self.data));
        for inside in linked.filter(|path| path.starts_with(&real)) {
            obstacles
                .push(format!("{} is inside the data directory: move it out", inside.display()));
        }
        for taken in version_directories(&self.data, to)? {
            obstacles.push(format!(
                "{} exists: remove it, unless another cluster uses it",
                taken.display()
            ));
        }
        Ok(obstacles)
    }

    /// Writes the mark, unless it is there. From then on every directory of the new version belongs to this upgrade.
    /// The mark is written first and removed last, so that an agent that starts again finds what it has to undo.
    pub fn begin(&self, to: u32) -> io::Result<()> {
        if old_data::begun_upgrade(&self.data).is_some_and(|(id, _)| id == self.id) {
            return Ok(());
        }
        if let Some(obstacle) = self.obstacles(to)?.into_iter().next() {
            return Err(io::Error::other(obstacle));
        }
        let mark = old_data::upgrade_mark(&self.data);
        replace(&mark, format!("{} {to}", self.id).as_bytes(), 0o600)?;
        create_directory(&self.workspace())
    }

    fn remove_mark(&self) -> io::Result<()> {
        let mark = old_data::upgrade_mark(&self.data);
        remove(&mark).and_then(|()| sync_parent(&mark))
    }

    pub fn is_exchanged(&self) -> bool {
        self.old_data().exists()
    }

    /// Fails if the stopped server has WAL that is not archived. pg_upgrade starts it without archiving, and it would
    /// remove that WAL.
    pub fn ensure_archived(&self) -> io::Result<()> {
        let statuses = entries(&self.data.join("pg_wal/archive_status"))?;
        match statuses.iter().find_map(|(name, _)| name.strip_suffix(".ready")) {
            Some(name) => Err(io::Error::other(format!(
                "the WAL file {name} is not archived: fix archive_command"
            ))),
            None => Ok(()),
        }
    }

    /// Moves the old data out of their place, unless that was done.
    pub fn move_old_data(&self) -> io::Result<()> {
        if self.old_data().try_exists()? { Ok(()) } else { rename(&self.data, &self.old_data()) }
    }

    /// Makes the new data durable, and puts them in the place of the old ones.
    pub fn exchange(&self) -> io::Result<()> {
        self.move_old_data()?;
        rename(&self.new_data(), &self.data)
    }

    /// Writes all file systems of the new data directory to disk. That is quicker than thousands of single files.
    pub fn sync_new_data(&self) -> io::Result<()> {
        let new = self.new_data();
        let linked = tablespaces(&new)?.into_iter().map(|(_, path)| path).chain(linked_wal(&new));
        linked.chain([new.clone()]).try_for_each(|path| Ok(rustix::fs::syncfs(File::open(path)?)?))
    }

    /// Undoes the upgrade, however far it came.
    pub fn undo(&self) -> io::Result<()> {
        if self.old_data().try_exists()? {
            if self.data.try_exists()? {
                remove_directory(&self.new_data())?;
                rename(&self.data, &self.new_data())?;
            }
            rename(&self.old_data(), &self.data)?;
        }
        // pg_upgrade hides the file before it links, so that the old server does not start.
        let (hidden, control) =
            (self.data.join("global/pg_control.old"), self.data.join("global/pg_control"));
        if hidden.try_exists()? && !control.try_exists()? {
            rename(&hidden, &control)?;
        }
        self.remove_new_data()?;
        remove_directory(&self.workspace())?;
        self.remove_mark()
    }

    /// Removes a new data directory that is not in place.
    fn remove_new_data(&self) -> io::Result<()> {
        let to = old_data::begun_upgrade(&self.data).map(|(_, to)| to);
        let major = major_version(&self.data);
        if let Some(to) = to.filter(|to| major > 0 && *to > major) {
            let linked = version_directories(&self.data, to)?.into_iter().chain(self.new_wal());
            linked.into_iter().try_for_each(|path| remove_directory(&path))?;
        }
        remove_directory(&self.new_data())
    }

    /// Completes an exchange that has begun, or else removes the new data.
    pub fn commit(&self) -> io::Result<()> {
        match (self.old_data().try_exists()?, self.new_data().try_exists()?) {
            (true, true) => self.exchange()?,
            (true, false) => {}
            (false, _) => self.remove_new_data()?,
        }
        self.remove_mark()
    }

    /// Renames the data with their WAL and tablespaces, so that a new copy finds all places empty. Returns their place, or
    /// `None` if they were removed, because a directory such as a tablespace's mount point cannot be renamed.
    pub fn set_aside(&self) -> io::Result<Option<PathBuf>> {
        upgraded_data::remove(&self.data, &self.id)?;
        // An operator may have put a copy of the outdated data back.
        let id = old_data::unused_id(&self.data, self.id.clone())?;
        if old_data::check(&self.data, &id).is_err() {
            wal_link::remember(&self.data);
            return remove_tree(&self.data).map(|()| None);
        }
        old_data::set_aside(&self.data, &id).map(|()| Some(old_data::place(&self.data, &id)))
    }

    /// Removes all that the upgrade has left beside the data directory.
    pub fn finish(&self) -> io::Result<()> {
        upgraded_data::remove(&self.data, &self.id)?;
        remove_tree(&old_data::place(&self.data, &self.id))?;
        remove_directory(&self.workspace())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a data directory of this version with a WAL directory and a tablespace elsewhere.
    fn create_cluster(root: &Path, data: &Path, wal: &Path, major: u32) {
        for directory in [
            data.join("global"),
            data.join("pg_tblspc"),
            wal.to_owned(),
            root.join(format!("ts/PG_{major}_1")),
        ] {
            create_directory(&directory).unwrap();
        }
        fs::write(data.join("PG_VERSION"), major.to_string()).unwrap();
        fs::write(data.join("global/pg_control"), "").unwrap();
        symlink(wal, data.join("pg_wal")).unwrap();
        symlink(root.join("ts"), data.join("pg_tblspc/16400")).unwrap();
    }

    fn tree(root: &Path) -> Vec<String> {
        let names =
            |directory: PathBuf| entries(&directory).unwrap().into_iter().map(|(name, _)| name);
        names(root.to_owned())
            .chain(names(root.join("ts")))
            .chain(names(root.join("data/global")))
            .collect()
    }

    /// Runs the first steps of an upgrade from 15 to 17.
    fn upgrade_partly(root: &Path, steps: usize) -> Layout {
        let layout = Layout::new(&root.join("data/"), "ID");
        create_cluster(root, &layout.data, &root.join("wal"), 15);
        let all: [&dyn Fn() -> io::Result<()>; 5] = [
            &|| layout.begin(17),
            &|| {
                create_cluster(root, &layout.new_data(), &layout.new_wal().unwrap(), 17);
                Ok(())
            },
            &|| layout.move_old_data(),
            &|| {
                fs::rename(
                    layout.old_data().join("global/pg_control"),
                    layout.old_data().join("global/pg_control.old"),
                )
            },
            &|| layout.exchange(),
        ];
        all[..steps].iter().for_each(|step| step().unwrap());
        layout
    }

    /// After each step the way back leaves what was there before.
    #[test]
    fn each_step_is_undone() {
        for steps in 1..=5 {
            let root = tempfile::tempdir().unwrap();
            let layout = upgrade_partly(root.path(), steps);
            for _ in 0..2 {
                layout.undo().unwrap();
                assert_eq!(
                    tree(root.path()),
                    ["data", "ts", "wal", "PG_15_1", "pg_control"],
                    "{steps}"
                );
                assert_eq!(major_version(&layout.data), 15);
            }
        }
    }

    /// An exchange that has begun is completed, and only the old data are removed.
    #[test]
    fn a_decided_upgrade_is_completed_and_finished() {
        for steps in 1..=5 {
            let root = tempfile::tempdir().unwrap();
            let layout = upgrade_partly(root.path(), steps);
            layout.commit().unwrap();
            layout.finish().unwrap();
            let expected = match steps {
                1 | 2 => ["data", "ts", "wal", "PG_15_1", "pg_control"],
                _ => ["data", "ts", "wal.upgraded-ID", "PG_17_1", "pg_control"],
            };
            assert_eq!(tree(root.path()), expected, "{steps}");
        }
    }

    /// The way back would remove the directory of another cluster in the same tablespace.
    #[test]
    fn a_tablespace_with_the_new_version_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let layout = upgrade_partly(root.path(), 0);
        create_directory(&root.path().join("ts/PG_17_1")).unwrap();
        assert!(layout.begin(17).unwrap_err().to_string().contains("PG_17_1 exists"));
        assert_eq!(layout.obstacles(18).unwrap(), Vec::<String>::new());
    }
}
