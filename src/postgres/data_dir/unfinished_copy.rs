//! Marks a data directory from before a method begins to fill it until the method has succeeded. All functions block on
//! the disk.
//!
//! The files do not show whether a copy is whole. With the mark the directory counts as empty, and the member copies again.
//! Tools refuse or delete files that they do not know, so a running method has its mark in the first of these places
//! that works:
//! ```text
//!  DATA.unfinished_copy         not beside a mount point, whose parent may be shared, or may be lost with a container
//!  user.hathi.unfinished_copy   an extended attribute of DATA
//!  DATA/hathi.unfinished_copy   only among other files
//! ```
//! What a failed method leaves has the last one, so that the mark ends if an operator replaces the data.
//! A mark contains its Unix time in seconds.
//! A delta copy needs no mark, because it removes `pg_control` first and writes it last.

use crate::agent_files::{UNFINISHED_FILE, is_agent_file};
use crate::atomic_files::{list_if_present, replace, sync_data};
use crate::is_content;
use crate::old_data::with_suffix;
use hathi_disk::{sync, sync_parent};
use hathi_model::observation::CopyMark;
use hathi_postgres_formats::control_file;
use hathi_process::PidFile;
use hathi_process::directory_lock::is_mount_point;
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const ATTRIBUTE: &str = "user.hathi.unfinished_copy";
/// PostgreSQL writes its command line to this file at each start.
const START_FILE: &str = "postmaster.opts";

/// The variable that has the data directory for a method's command. It also identifies the command's processes.
pub const DIRECTORY_VARIABLE: &str = "HATHI_RESTORE_DIRECTORY";

/// Returns the entry that the processes of a method have in their environment.
pub fn method_variable(data_dir: &Path) -> OsString {
    format!("{DIRECTORY_VARIABLE}={}", data_dir.display()).into()
}

fn file_beside(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".unfinished_copy")
}

/// Reads the mark beside the directory. Another user must not be able to have the data replaced.
fn read_beside(data_dir: &Path) -> Option<Vec<u8>> {
    let file = file_beside(data_dir);
    let owner = file.symlink_metadata().ok()?.uid();
    let is_own = owner == rustix::process::geteuid().as_raw()
        || data_dir.metadata().is_ok_and(|it| it.uid() == owner);
    (is_own && !is_mount_point(data_dir)).then(|| fs::read(file).unwrap_or_default())
}

fn read_attribute(data_dir: &Path) -> Option<Vec<u8>> {
    let mut value = [0_u8; 32];
    let length = getxattr(data_dir, ATTRIBUTE, &mut value).ok()?;
    value.get(..length).map(<[u8]>::to_vec)
}

fn read(data_dir: &Path) -> Option<CopyMark> {
    let inside = || fs::read(data_dir.join(UNFINISHED_FILE)).ok();
    let text = read_beside(data_dir).or_else(|| read_attribute(data_dir)).or_else(inside)?;
    let marked_at = String::from_utf8_lossy(&text).parse().unwrap_or_default();
    Some(CopyMark { marked_at, started_at: last_start(data_dir) })
}

/// Returns when PostgreSQL was last started on these data. A method may bring [`START_FILE`] from its source and give it a
/// new time, so its time counts only if the server has also written something else.
fn last_start(data_dir: &Path) -> Option<u64> {
    let written = data_dir.join(START_FILE).metadata().ok()?.mtime();
    if let Some(file) = PidFile::read(data_dir) {
        return Some(file.started.min(written.try_into().ok()?));
    }
    let control = fs::read(data_dir.join("global/pg_control")).ok()?;
    // A standby has only the checkpoints of its primary, which may all be older than its start.
    let checkpoint_time = control_file::parse(&control).ok()?.checkpoint_time;
    let last_write = checkpoint_time.max(control_file::standby_stop_time(&control));
    written.try_into().ok().filter(|_| last_write > Some(written))
}

/// True if the last copy into this data directory has not succeeded, and no operator has taken the data over.
pub fn is_marked(data_dir: &Path) -> bool {
    read(data_dir).is_some_and(CopyMark::is_in_force)
}

/// Like [`is_marked`], and removes a mark that has ended, because pg_rewind would remove the evidence of that.
pub fn check_mark(data_dir: &Path) -> bool {
    let Some(mark) = read(data_dir) else { return false };
    if !mark.is_in_force() {
        // The next observation repeats a removal that failed.
        let _ = unmark(data_dir);
    }
    mark.is_in_force()
}

/// Tells an operator why the data do not count, and how to overrule that.
pub fn describe(data_dir: &Path) -> String {
    let mark = if read_beside(data_dir).is_some() {
        file_beside(data_dir).display().to_string()
    } else if read_attribute(data_dir).is_some() {
        format!("the directory's extended attribute {ATTRIBUTE}")
    } else {
        data_dir.join(UNFINISHED_FILE).display().to_string()
    };
    format!(
        "{} counts as empty, because a copy into it did not finish; if you have put whole data there since, remove {mark}",
        data_dir.display()
    )
}

/// True if the directory has other content than the agent's own files, or cannot be listed.
pub fn has_data(data_dir: &Path) -> bool {
    let is_data = |name: OsString| is_content(&name) && !is_agent_file(&name);
    !list_if_present(data_dir).is_ok_and(|all| !all.iter().any(|it| is_data(it.file_name())))
}

/// Returns the content of a new mark. No earlier start may count against it.
fn new_mark(data_dir: &Path) -> io::Result<String> {
    remove_durably(&data_dir.join(START_FILE))?;
    Ok(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().to_string())
}

/// Marks the data directory durably. The server must be down. An empty directory stays unmarked if only the last place
/// works, so the caller repeats the call while a method runs.
///
/// # Errors
/// The directory has data, and no mark.
pub fn mark(data_dir: &Path) -> io::Result<()> {
    let text = new_mark(data_dir)?;
    let beside = || replace(&file_beside(data_dir), text.as_bytes(), 0o600);
    let attribute = || {
        setxattr(data_dir, ATTRIBUTE, text.as_bytes(), XattrFlags::empty())?;
        sync(data_dir)
    };
    let is_outside = !is_mount_point(data_dir) && beside().is_ok() || attribute().is_ok();
    if is_outside || !has_data(data_dir) {
        return remove_durably(&data_dir.join(UNFINISHED_FILE));
    }
    replace(&data_dir.join(UNFINISHED_FILE), text.as_bytes(), 0o600)
}

/// Marks the data directory for a method. One without data also loses the agent's files, so that the method finds it empty.
///
/// # Errors
/// The method must not begin.
pub fn begin(data_dir: &Path) -> io::Result<()> {
    if !has_data(data_dir) {
        for entry in list_if_present(data_dir)?.iter().filter(|it| is_agent_file(&it.file_name())) {
            fs::remove_file(entry.path()).or_else(|_| fs_err::remove_dir_all(entry.path()))?;
        }
    }
    mark(data_dir)
}

/// Moves a mark to the data that are left, or removes it if there are none. It stays while a process of the method does.
///
/// # Errors
/// The mark stays where it is.
pub fn attach_to_data(data_dir: &Path) -> io::Result<()> {
    let has_process =
        || !hathi_process::find_by_words("environ", &[method_variable(data_dir)]).is_empty();
    if read(data_dir).is_none() || has_process() {
        return Ok(());
    }
    if !has_data(data_dir) {
        return unmark(data_dir);
    }
    replace(&data_dir.join(UNFINISHED_FILE), new_mark(data_dir)?.as_bytes(), 0o600)?;
    unmark_outside(data_dir)
}

/// Writes a marked copy to disk, which few scripts do, and then removes the mark.
///
/// # Errors
/// The copy does not count.
pub fn finish(data_dir: &Path) -> io::Result<()> {
    if read(data_dir).is_none() {
        return Ok(());
    }
    sync_data(data_dir)?;
    unmark(data_dir)
}

/// Removes the mark durably.
pub fn unmark(data_dir: &Path) -> io::Result<()> {
    remove_durably(&data_dir.join(UNFINISHED_FILE))?;
    unmark_outside(data_dir)
}

fn unmark_outside(data_dir: &Path) -> io::Result<()> {
    if read_attribute(data_dir).is_some() {
        removexattr(data_dir, ATTRIBUTE)?;
        sync(data_dir)?;
    }
    if read_beside(data_dir).is_some() { remove_durably(&file_beside(data_dir)) } else { Ok(()) }
}

fn remove_durably(file: &Path) -> io::Result<()> {
    if file.exists() { fs_err::remove_file(file).and_then(|()| sync_parent(file)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::time::{Duration, SystemTime};

    fn names(directory: &Path) -> Vec<OsString> {
        list_if_present(directory).unwrap().iter().map(fs::DirEntry::file_name).collect()
    }

    /// A method finds no file of the agent, and its data are marked even if the parent cannot be written.
    #[test]
    fn the_mark_is_not_in_the_way_of_a_method() {
        let as_ordinary_user = || {
            // Root may write everywhere. On Linux each thread has a user of its own.
            if rustix::process::geteuid().is_root() {
                rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65534)).unwrap();
            }
            for mode in [0o700, 0o500] {
                let root = tempfile::tempdir().unwrap();
                let data = root.path().join("data");
                fs::create_dir(&data).unwrap();
                for name in [UNFINISHED_FILE, "hathi.disk", "pgsql_tmp.hathi.members", ".x.7.hathi"]
                {
                    fs::write(data.join(name), "").unwrap();
                }
                fs::set_permissions(root.path(), PermissionsExt::from_mode(mode)).unwrap();
                begin(&data).unwrap();
                assert!(names(&data).is_empty(), "{mode:o}");
                attach_to_data(&data).unwrap();
                assert!(!is_marked(&data) && names(&data).is_empty(), "nothing was copied");

                begin(&data).unwrap();
                fs::write(data.join("PG_VERSION"), "17").unwrap();
                // As the agent does while the method runs, for a file system without extended attributes.
                if !is_marked(&data) {
                    mark(&data).unwrap();
                }
                assert!(is_marked(&data), "{mode:o}");
                attach_to_data(&data).unwrap();
                assert!(is_marked(&data) && describe(&data).ends_with(UNFINISHED_FILE));
                begin(&data).unwrap();
                finish(&data).unwrap();
                assert!(!is_marked(&data));
                assert_eq!([names(&data), names(root.path())], [["PG_VERSION"], ["data"]]);
                fs::set_permissions(root.path(), PermissionsExt::from_mode(0o700)).unwrap();
            }
        };
        std::thread::spawn(as_ordinary_user).join().unwrap();
    }

    #[test]
    fn only_a_start_on_the_data_ends_the_mark() {
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        let (before, after) = (now - hour, now + hour);
        for (what, written, started, is_unfinished) in [
            ("copied with its time", before, Some(before), true),
            ("copied from a running server", after, Some(before), true),
            ("copied from a stopped server", after, None, true),
            ("copied from a server whose clock is ahead", before, Some(after), true),
            ("started by an operator", after, Some(after), false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let data = root.path().join("data");
            begin(&data).unwrap();
            fs::create_dir(&data).unwrap();
            fs::File::create(data.join(START_FILE)).unwrap().set_modified(written).unwrap();
            if let Some(started) = started {
                let seconds = started.duration_since(UNIX_EPOCH).unwrap().as_secs();
                fs::write(data.join("postmaster.pid"), format!("7\n/d\n{seconds}\n")).unwrap();
            }
            assert_eq!(check_mark(&data), is_unfinished, "{what}");
            fs::remove_file(data.join(START_FILE)).unwrap();
            assert_eq!(is_marked(&data), is_unfinished, "{what}, and then rewound");
        }
    }
}
