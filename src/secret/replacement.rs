//! Gives one of the node's files a new content, in place.
//!
//! A rename would be atomic, but needs a directory in which the agent's user may write. That user could then put links
//! into `/etc/hathi` for root's editor to follow, and with Debian's `fs.protected_regular` root could not save the file.
//! A write in place can be torn by a power cut, and on ZFS and Btrfs by a full disk. So the file carries its own undo
//! record, as a last line that means nothing in YAML and in PEM. Each step is on the disk before the next one begins:
//!
//! ```text
//!  1. append     old content │ empty lines │ undo record
//!  2. overwrite  new content   │ empty lines │ undo record
//!  3. truncate   new content
//! ```
//! The record needs no other place, which only an intact configuration could name, and it has the mode of its file.

use crate::{NodeFile, SecretError};
use data_encoding::BASE64;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The beginning and the end of the undo record. Between them are the old and the new content, in Base64.
const RECORD_START: &str = "\n# unfinished change by hathi: ";
const RECORD_END: &str = " end\n";

/// A file that is open for writing, and its next content. Dropping this changes nothing.
pub struct Replacement {
    file: File,
    path: PathBuf,
    content: String,
}

impl Replacement {
    /// Opens the file, and blocks on it.
    ///
    /// # Errors
    /// It does not exist, or this user may not write to it.
    pub fn stage(path: &Path, content: &str) -> Result<Self, SecretError> {
        let file = File::options().read(true).write(true).open(path).map_err(|why| {
            let advice = "the agent's user must own it, and its service must allow writing there";
            SecretError::in_file(path, format!("it cannot be changed: {why}; {advice}"))
        })?;
        Ok(Self { file, path: path.to_owned(), content: content.to_owned() })
    }

    /// Writes the content, and blocks until it is on the disk.
    ///
    /// # Errors
    /// The disk is full or has failed. The file has its old content, or gets it back by [`undo_unfinished_changes`].
    pub fn commit(self) -> Result<(), SecretError> {
        let Self { mut file, path, content } = self;
        // The lock keeps other processes from undoing this change. Every reader can hold it, so it is not waited for.
        let _ = file.try_lock();
        let mut old = Vec::new();
        let written = file
            .read_to_end(&mut old)
            .and_then(|_| write_steps(&file, &steps(&old, content.as_bytes()), content.len()));
        written.map_err(|why| {
            let _ = file.unlock();
            let _ = undo_file(&path);
            SecretError::in_file(&path, why)
        })
    }
}

fn padded(content: &[u8], length: usize) -> Vec<u8> {
    let mut bytes = content.to_vec();
    bytes.resize(length.max(content.len()), b'\n');
    bytes
}

/// Returns the writes that come before the truncation, each with its offset.
fn steps(old: &[u8], new: &[u8]) -> [(usize, Vec<u8>); 2] {
    let mut tail = vec![b'\n'; new.len().saturating_sub(old.len())];
    let record = format!("{RECORD_START}{} {}{RECORD_END}", BASE64.encode(old), BASE64.encode(new));
    tail.extend(record.bytes());
    [(old.len(), tail), (0, padded(new, old.len()))]
}

fn write_steps(file: &File, steps: &[(usize, Vec<u8>)], length: usize) -> io::Result<()> {
    for (offset, bytes) in steps {
        file.write_all_at(bytes, *offset as u64)?;
        file.sync_all()?;
    }
    file.set_len(length as u64)?;
    file.sync_all()
}

/// Returns the content from before an unfinished change, and the bytes that have to be written for it. `None`: there is no
/// such change, or an operator has edited the file since.
fn find_undo(bytes: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut starts = bytes.windows(RECORD_START.len());
    let (head, record) = bytes.split_at(starts.rposition(|it| it == RECORD_START.as_bytes())?);
    let record = String::from_utf8_lossy(&record[RECORD_START.len()..]);
    let contents = record.strip_suffix(RECORD_END).and_then(|both| both.split_once(' '));
    let decode = |text: &str| BASE64.decode(text.as_bytes()).ok();
    let Some((old, new)) = contents.and_then(|(old, new)| decode(old).zip(decode(new))) else {
        // The first step has not ended, so nothing was overwritten.
        let end = head.iter().rposition(|byte| *byte != b'\n').map_or(0, |last| last + 2);
        let old = head[..end.min(head.len())].to_vec();
        return (!record.trim_end().contains('\n')).then_some((old, Vec::new()));
    };
    let (before, after) = (padded(&old, new.len()), padded(&new, old.len()));
    // A block that was being written may read as zeros.
    let is_torn = head.len() == before.len()
        && (0..head.len()).all(|at| [before[at], after[at], 0].contains(&head[at]));
    is_torn.then_some((old, before))
}

/// Returns whether the file had an unfinished change, which is undone now.
fn undo_file(path: &Path) -> io::Result<bool> {
    // Reading a pipe would take its content away. Other errors are for the reader of the file to report.
    let undo = || find_undo(&path.is_file().then(|| std::fs::read(path).ok())??);
    if undo().is_none() {
        return Ok(false);
    }
    let file = File::options().write(true).open(path)?;
    let Some((old, written)) = file.try_lock().ok().and_then(|()| undo()) else { return Ok(false) };
    write_steps(&file, &[(0, written)], old.len()).map(|()| true)
}

/// Puts back the old content of the node's file and of its certificates, where a change was interrupted. Returns a line
/// for the operator for each such file. Blocks on the files.
pub fn undo_unfinished_changes(node_file: &Path) -> Vec<String> {
    let undo = |path: &Path| match undo_file(path) {
        Ok(false) => None,
        Ok(true) => Some(format!(
            "{}: a change was interrupted, and is undone; run the command that made it again",
            path.display()
        )),
        Err(why) => Some(format!(
            "{}: a change was interrupted, and cannot be undone: {why}; make room on its disk, and allow the agent's user to \
             write to it",
            path.display()
        )),
    };
    let mut lines = Vec::from_iter(undo(node_file));
    if let Some(node) = node_file.is_file().then(|| NodeFile::read(node_file).ok()).flatten() {
        lines.extend(node.certificate_files().into_iter().filter_map(undo));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation_test::TestNode;

    /// Returns the file after the first step, and those bytes of the second one that `arrives` selects.
    fn torn(old: &[u8], new: &[u8], arrives: impl Fn(usize) -> bool) -> Vec<u8> {
        let [(end, tail), (start, head)] = steps(old, new);
        assert_eq!((end, start), (old.len(), 0));
        let mut bytes = [old, &tail].concat();
        (0..head.len()).filter(|at| arrives(*at)).for_each(|at| bytes[at] = head[at]);
        bytes
    }

    /// The power fails after each byte of each write, and the bytes arrive in either order.
    #[test]
    fn a_change_can_be_undone_wherever_it_is_interrupted() {
        let (short, long) = ("a: 1\nb: ä\n".as_bytes(), "a: twenty\nc: ö\nd: 4\n".as_bytes());
        for (old, new) in [(short, long), (long, short), (&[][..], short)] {
            let undone = |bytes: &[u8]| find_undo(bytes).map(|(content, _)| content);
            let appended = torn(old, new, |_| false);
            let recognized_from = old.len().max(new.len()) + RECORD_START.len();
            for length in old.len()..=appended.len() {
                let expected = (length >= recognized_from).then(|| old.to_vec());
                assert_eq!(undone(&appended[..length]), expected, "{length}");
            }
            for cut in 0..=long.len() {
                for bytes in [torn(old, new, |at| at < cut), torn(old, new, |at| at >= cut)] {
                    assert_eq!(undone(&bytes).as_deref(), Some(old), "{cut}");
                }
            }
        }
        let appended = String::from_utf8(torn(short, long, |_| false)).unwrap();
        for edited in [
            appended.replace("a: 1", "a: 2"),
            format!("#\n{appended}"),
            format!("{appended}e: 5\n"),
        ] {
            assert_eq!(find_undo(edited.as_bytes()), None, "an operator's edit stays: {edited}");
        }
    }

    /// The record harms no reader, and torn files get their content back, the key too.
    #[test]
    fn the_files_of_a_node_are_put_back() {
        let (node, other) = (TestNode::new(), TestNode::new());
        let (names, path) = (["main.yml", "node.pem", "ca.crt"], node.path("main.yml"));
        let read = |node: &TestNode| names.map(|name| std::fs::read(node.path(name)).unwrap());
        let (old, new, document) = (read(&node), read(&other), node.file().document);
        let interrupt = |arrives: fn(usize) -> bool| {
            for (n, name) in names.into_iter().enumerate() {
                std::fs::write(node.path(name), torn(&old[n], &new[n], arrives)).unwrap();
            }
        };
        interrupt(|_| false);
        assert_eq!(node.file().document, document);
        assert_eq!(node.file().hosts().unwrap().len(), 2);

        interrupt(|at| at % 128 < 64);
        let writer = File::open(&path).unwrap();
        writer.try_lock().unwrap();
        assert!(!undo_file(&path).unwrap(), "a change that still runs is left alone");
        writer.unlock().unwrap();
        assert_eq!(undo_unfinished_changes(&path).len(), 3);
        assert_eq!(read(&node), old);
        assert!(undo_unfinished_changes(&path).is_empty());
    }
}
