//! Records in the data directory how far the bootstrap of a restored backup has come.

use crate::agent_files::RESTORE_DIR;
use crate::atomic_files::{remove_directory, replace};
use hathi_disk::remove;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Progress of the bootstrap of a restored backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoreStep {
    /// The command has ended.
    Restored,
    /// PostgreSQL was started to recover the backup.
    Recovering,
    /// PostgreSQL has recovered the backup, and the superuser has the configured password.
    Recovered,
    /// The users exist and the script has run. The cluster must still be written to the DCS.
    Finished,
}

impl RestoreStep {
    const ALL: [(Self, &'static str); 4] = [
        (Self::Restored, "restored"),
        (Self::Recovering, "recovering"),
        (Self::Recovered, "recovered"),
        (Self::Finished, "finished"),
    ];

    pub fn word(self) -> &'static str {
        let entry = Self::ALL.iter().find(|(step, _)| *step == self);
        entry.map(|(_, word)| *word).unwrap_or_default()
    }
}

/// The command line option that identifies a server of an unfinished bootstrap.
pub fn socket_option() -> String {
    format!("--unix_socket_directories={RESTORE_DIR}")
}

/// Returns the progress of the unfinished bootstrap in this data directory. `None`: there is no such
/// bootstrap, or an operator or another agent has started PostgreSQL in another way since, and the data is
/// theirs. Blocks on the disk.
pub fn unfinished(data_dir: &Path) -> Option<RestoreStep> {
    let text = std::fs::read_to_string(data_dir.join(RESTORE_DIR).join("step")).ok()?;
    let (step, _) = RestoreStep::ALL.into_iter().find(|(_, word)| *word == text.trim())?;
    // PostgreSQL writes its command line at each start.
    let last_start = std::fs::read_to_string(data_dir.join("postmaster.opts"));
    last_start.map_or(true, |words| words.contains(&socket_option())).then_some(step)
}

/// Records the progress. The server must be down, or run with [`socket_option`].
pub fn record(data_dir: &Path, step: RestoreStep) -> io::Result<()> {
    let directory = data_dir.join(RESTORE_DIR);
    match std::fs::DirBuilder::new().mode(0o700).create(&directory) {
        Err(why) if why.kind() != io::ErrorKind::AlreadyExists => return Err(why),
        Ok(()) | Err(_) => {}
    }
    match step {
        RestoreStep::Recovering => {}
        // The file is that of the server that was backed up, or of an ordinary start whose bootstrap failed
        // later.
        RestoreStep::Restored | RestoreStep::Recovered | RestoreStep::Finished => {
            remove(&data_dir.join("postmaster.opts"))?;
        }
    }
    replace(&directory.join("step"), step.word().as_bytes(), 0o600)
}

/// Removes the record of the bootstrap, because it is finished.
pub fn remove_record(data_dir: &Path) -> io::Result<()> {
    remove_directory(&data_dir.join(RESTORE_DIR))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The progress is recorded. A data directory in which PostgreSQL was started in another way since does not belong
    /// to the bootstrap.
    #[test]
    fn an_unfinished_bootstrap_ends_when_others_use_the_data() {
        let dir = tempfile::tempdir().unwrap();
        let opts = dir.path().join("postmaster.opts");
        assert_eq!(unfinished(dir.path()), None);
        std::fs::write(&opts, "/bin/postgres \"-D\" \"/the/old/place\"\n").unwrap();
        for (step, _) in RestoreStep::ALL {
            record(dir.path(), step).unwrap();
            assert_eq!(unfinished(dir.path()), Some(step));
        }
        let ours = format!("/bin/postgres \"-D\" \"/x\" \"{}\"\n", socket_option());
        std::fs::write(&opts, ours).unwrap();
        assert_eq!(unfinished(dir.path()), Some(RestoreStep::Finished));
        std::fs::write(&opts, "/bin/postgres \"-D\" \"/x\" \"--port=5432\"\n").unwrap();
        assert_eq!(unfinished(dir.path()), None);
        remove_record(dir.path()).unwrap();
        remove_record(dir.path()).unwrap();
        assert!(!dir.path().join(RESTORE_DIR).exists());
    }
}
