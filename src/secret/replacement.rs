//! Gives one of the node's files a new content, in place. (PKG-100, PKG-144)
//!
//! A rename would be atomic, but needs a directory in which the agent's user may write. That user could then put links
//! into `/etc/hathi` for root's editor to follow, and with Debian's `fs.protected_regular` root could not save the file.
//! So the content is replaced by one write that needs no new space, and at all other moments the file has the old or the
//! new content, followed by empty lines, which mean nothing in YAML and in PEM.

use crate::SecretError;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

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
        let file = File::options().write(true).open(path).map_err(|why| {
            let advice = "the agent's user must own it, and its service must allow writing there";
            SecretError::in_file(path, format!("it cannot be changed: {why}; {advice}"))
        })?;
        Ok(Self { file, path: path.to_owned(), content: content.to_owned() })
    }

    /// Writes the content, and blocks until it is on the disk.
    ///
    /// # Errors
    /// The disk is full, and the file has its old content; or the disk has failed.
    pub fn commit(self) -> Result<(), SecretError> {
        let Self { file, path, content } = self;
        let write = || {
            let (old, new) = (file.metadata()?.len(), content.len() as u64);
            let newlines = |count: u64| "\n".repeat(count as usize);
            file.write_all_at(newlines(new.saturating_sub(old)).as_bytes(), old)?;
            file.sync_all()?;
            file.write_all_at((content + &newlines(old.saturating_sub(new))).as_bytes(), 0)?;
            file.sync_all()?;
            file.set_len(new)
        };
        write().map_err(|why| SecretError::in_file(&path, why))
    }
}
