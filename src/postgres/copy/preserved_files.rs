//! The user's own files in the data directory, kept while it becomes a copy of another server's. (PG-542)
//!
//! pg_basebackup and pg_rewind also copy the files that a user maintains by hand on the source. Without the
//! own ones a member would lose the addresses that only it admits, or the memory settings for its machine.

use hathi_postgres_data_dir::atomic_files::{mode_for, replace_if_changed};
use hathi_postgres_data_dir::{major_version, restore_progress, unfinished_copy};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::{AccessFile, record_file};
use hathi_postgres_settings::postgresql_conf::is_generated;
use std::io;
use std::path::PathBuf;

/// Files with their content, as they were before the copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PreservedFiles {
    /// The major version of the files. Another one has other parameters, so it does not get them back.
    major: u32,
    files: Vec<(PathBuf, String)>,
}

impl PreservedFiles {
    /// Reads the files that the user wrote and that the agent's configuration does not replace. Blocks on
    /// the disk.
    pub fn read(settings: &PostgresSettings) -> Self {
        let mut paths = Vec::new();
        // A copy does not touch files elsewhere. The files of a restored backup, or of a copy that did not end,
        // do not belong to this node yet.
        let is_ours = restore_progress::unfinished(&settings.data_dir).is_none()
            && !unfinished_copy::is_marked(&settings.data_dir);
        if is_ours && settings.config_dir.starts_with(&settings.data_dir) {
            if settings.custom_conf.is_none() {
                paths.push(settings.base_config_file());
            }
            let own =
                AccessFile::ALL.into_iter().filter(|file| file.configured(settings).is_empty());
            paths.extend(own.map(|file| file.path(settings)));
        }
        // The record of the last start is useful to its own member only. (PG-543)
        paths.push(record_file(settings));
        let own = |path: PathBuf| {
            let text = std::fs::read_to_string(&path).ok()?;
            // A power failure may leave a file of zeros.
            let is_own = !text.trim().is_empty() && !text.contains('\0') && !is_generated(&text);
            is_own.then_some((path, text))
        };
        let files = paths.into_iter().filter_map(own).collect();
        Self { major: major_version(&settings.data_dir), files }
    }

    /// Writes the files back where the copy replaced them. Blocks on the disk.
    ///
    /// # Errors
    /// A file that cannot be written.
    pub fn restore(&self, settings: &PostgresSettings) -> io::Result<()> {
        if self.major != major_version(&settings.data_dir) {
            return Ok(());
        }
        for (path, text) in &self.files {
            if *path == record_file(settings) {
                replace_if_changed(path, text.as_bytes(), 0o600)?;
                continue;
            }
            if replace_if_changed(path, text.as_bytes(), mode_for(&settings.data_dir, path))? {
                let path = path.display();
                tracing::info!(target: "hathi::postgres", "{path} stays as it was on this node");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-542 (which files).
    #[test]
    fn only_what_the_user_wrote_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(at(name), text).unwrap();
        let mut settings = PostgresSettings::new("a", "s", dir.path(), 5432);
        settings.pg_ident = vec!["m os db".into()];
        write("PG_VERSION", "16\n");
        write("pg_hba.conf", "host all app 10.1.1.1/32 scram-sha-256\n");
        write("pg_ident.conf", "mine\n");
        write(
            "postgresql.base.conf",
            &format!("{}x = 1\n", hathi_postgres_settings::postgresql_conf::HEADER),
        );
        let own = PreservedFiles::read(&settings);
        for name in ["pg_hba.conf", "pg_ident.conf", "postgresql.base.conf"] {
            write(name, "theirs\n");
        }
        own.restore(&settings).unwrap();
        let read = |name: &str| std::fs::read_to_string(at(name)).unwrap();
        assert_eq!(read("pg_hba.conf"), "host all app 10.1.1.1/32 scram-sha-256\n");
        assert_eq!(
            (read("pg_ident.conf"), read("postgresql.base.conf")),
            ("theirs\n".into(), "theirs\n".into())
        );
        write("PG_VERSION", "17\n");
        write("pg_hba.conf", "theirs\n");
        own.restore(&settings).unwrap();
        assert_eq!(read("pg_hba.conf"), "theirs\n", "another major version");
    }
}
