//! The user's own files in the data directory, kept while it becomes a copy of another server's.
//!
//! pg_basebackup and pg_rewind also copy the files that a user maintains by hand on the source. Without the
//! own ones a member would lose the addresses that only it admits, or the memory settings for its machine.

use crate::named_files::{NamedFiles, is_users, list, resolve};
use hathi_postgres_data_dir::agent_files::LAST_START_FILE;
use hathi_postgres_data_dir::atomic_files::{create_directory, replace, replace_if_changed};
use hathi_postgres_data_dir::{kept_dir, major_version, replaced_data, unfinished_rewind};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::{AccessFile, record_file};
use hathi_postgres_settings::postgresql_conf::is_generated;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// A larger file is no configuration, but a log that a command names.
const MAX_FILE_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    File { bytes: Vec<u8>, mode: u32 },
    Link(PathBuf),
}

type Files = BTreeMap<PathBuf, Content>;

/// Files with their content, as they were before the copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreservedFiles {
    /// The major version of `configuration`. Another one has other parameters, so it does not get those files back.
    major: u32,
    configuration: Files,
    /// The included directories, in which a further file of the source would take effect.
    directories: Vec<PathBuf>,
    others: Files,
}

fn saved_file(data_dir: &Path) -> PathBuf {
    kept_dir::path(data_dir).join("own_files")
}

impl PreservedFiles {
    /// Reads the files and saves them for the next agent. If an unfinished rewind or copy may have replaced them, it returns
    /// those from before. Blocks on the disk.
    pub fn collect(settings: &PostgresSettings, earlier: Option<Self>) -> Self {
        let (data_dir, file) = (&settings.data_dir, saved_file(&settings.data_dir));
        let has_data = replaced_data::has_own_data(data_dir);
        if !has_data || unfinished_rewind::find(data_dir).is_some() {
            let saved = || serde_json::from_slice(&std::fs::read(&file).ok()?).ok();
            let present = || has_data.then(|| Self::read(settings));
            return earlier.or_else(saved).or_else(present).unwrap_or_default();
        }
        let own = Self::read(settings);
        let saved = kept_dir::create(&kept_dir::path(data_dir))
            .and_then(|()| replace(&file, &serde_json::to_vec(&own)?, 0o600));
        if let Err(why) = saved {
            tracing::warn!("the member's own files are kept in memory only: {why}");
        }
        own
    }

    /// Removes the saved files, because they are in their places again. Blocks on the disk.
    pub fn forget(data_dir: &Path) -> io::Result<()> {
        hathi_disk::remove(&saved_file(data_dir))?;
        // It stays if it has WAL.
        let _ = std::fs::remove_dir(kept_dir::path(data_dir));
        Ok(())
    }

    /// Reads the files that the user wrote and that the agent's configuration does not replace.
    fn read(settings: &PostgresSettings) -> Self {
        let (data_dir, mut named) = (&settings.data_dir, NamedFiles::find(settings));
        for file in AccessFile::ALL.into_iter().filter(|it| !it.configured(settings).is_empty()) {
            named.included.remove(&file.path(settings));
        }
        // The record of the last start is useful to its own member only.
        named.included.insert(record_file(settings));
        let mut configuration = read_files(data_dir, named.included);
        configuration.retain(|_, content| match content {
            // A power failure may leave a file of zeros.
            Content::File { bytes, .. } => {
                !bytes.contains(&0) && !is_generated(&String::from_utf8_lossy(bytes))
            }
            Content::Link(_) => true,
        });
        // The file may also be left empty, and PostgreSQL refuses all logins without rules.
        let rules = AccessFile::PgHba.path(settings);
        if matches!(configuration.get(&rules), Some(Content::File { bytes, .. }) if bytes.trim_ascii().is_empty())
        {
            configuration.remove(&rules);
        }
        Self {
            major: major_version(data_dir),
            configuration,
            directories: named
                .directories
                .into_iter()
                .filter(|it| is_users(data_dir, it))
                .collect(),
            others: read_files(data_dir, named.others),
        }
    }

    /// Writes the files back where the copy replaced them. Blocks on the disk.
    ///
    /// # Errors
    /// A file that cannot be written.
    pub fn restore(&self, settings: &PostgresSettings) -> io::Result<()> {
        self.restore_others()?;
        if self.major != major_version(&settings.data_dir) {
            return Ok(());
        }
        for directory in &self.directories {
            create_directory(directory)?;
            let is_foreign = |file: &PathBuf| {
                file.extension().is_some_and(|it| it == "conf")
                    && !self.configuration.contains_key(file)
                    && !self.others.contains_key(file)
            };
            list(directory).filter(is_foreign).try_for_each(fs_err::remove_file)?;
        }
        write_files(&self.configuration)
    }

    /// Writes only the certificates, keys and scripts back. Blocks on the disk.
    pub fn restore_others(&self) -> io::Result<()> {
        write_files(&self.others)
    }
}

/// Reads those of these files that are in the data directory, and those to which they link. A copy touches no others.
fn read_files(data_dir: &Path, paths: impl IntoIterator<Item = PathBuf>) -> Files {
    let (mut files, mut left) = (Files::new(), Vec::from_iter(paths));
    while let Some(path) = left.pop().map(|path| resolve(&path, "")) {
        if !is_users(data_dir, &path) || files.contains_key(&path) {
            continue;
        }
        // A link on the way is kept as a link. Files elsewhere are not written through it.
        let inner = path.ancestors().take_while(|it| is_users(data_dir, it));
        if let Some((link, target)) = inner.filter_map(|it| Some((it, it.read_link().ok()?))).last()
        {
            let real = path.canonicalize().ok().zip(data_dir.canonicalize().ok());
            left.extend(
                real.and_then(|(real, top)| Some(data_dir.join(real.strip_prefix(top).ok()?))),
            );
            files.insert(link.to_owned(), Content::Link(target));
        } else if let Ok(file) = path.metadata()
            && file.is_file()
            && file.len() <= MAX_FILE_BYTES
            && let Ok(bytes) = std::fs::read(&path)
        {
            // PostgreSQL lets the group read a key only if that belongs to root.
            let is_own = file.uid() == rustix::process::geteuid().as_raw();
            let mode = file.mode() & if is_own { 0o777 } else { 0o700 };
            files.insert(path, Content::File { bytes, mode });
        }
    }
    files
}

fn write_files(files: &Files) -> io::Result<()> {
    for (path, content) in files {
        create_directory(hathi_disk::parent(path))?;
        match content {
            Content::Link(target) if path.read_link().is_ok_and(|it| it == *target) => {}
            Content::Link(target) => {
                std::fs::remove_dir_all(path).or_else(|_| hathi_disk::remove(path))?;
                symlink(target, path).and_then(|()| hathi_disk::sync_parent(path))?;
            }
            Content::File { bytes, mode } => {
                if path.is_symlink() {
                    fs_err::remove_file(path)?;
                }
                if replace_if_changed(path, bytes, *mode)? && !path.ends_with(LAST_START_FILE) {
                    tracing::info!("{} stays as it was on this node", path.display());
                }
                // A file of another user has stayed as it was.
                let file = path.metadata()?;
                if file.mode() & 0o777 != *mode && file.uid() == rustix::process::geteuid().as_raw()
                {
                    fs_err::set_permissions(path, PermissionsExt::from_mode(*mode))?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn each_named_file_comes_back_after_the_end_of_the_agent() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let write = |name: &str, bytes: &[u8]| {
            create_directory(hathi_disk::parent(&data.join(name))).unwrap();
            std::fs::write(data.join(name), bytes).unwrap();
        };
        let mut settings = PostgresSettings::new("a", "s", &data, 5432);
        settings.parameters.insert("krb_server_keyfile".into(), "FILE:keytab".into());
        settings.parameters.insert("archive_command".into(), "./ship.sh %p".into());
        settings.named_paths.insert(data.join("api.pem"));
        let files: [(&str, &[u8]); 11] = [
            ("api.pem", b"of the REST API"),
            ("postgresql.base.conf", b"include 'tuning.conf' # gr\xf6\xdfer\ninclude_dir 'conf.d'"),
            ("tuning.conf", b""),
            ("conf.d/tls.conf", b"ssl_ca_file = 'tls/../ca.crt'"),
            ("ca.crt", b"ca"),
            ("pg_hba.conf", b"host all @admins all reject"),
            ("admins", b"me"),
            ("keytab", b"\x05\x02\0\xff"),
            ("ship.sh", b"true"),
            ("server.key", b"key"),
            ("tls/1.crt", b"certificate"),
        ];
        write("PG_VERSION", b"16\n");
        write("notes", b"mine");
        files.iter().for_each(|(name, bytes)| write(name, bytes));
        symlink("tls/1.crt", data.join("server.crt")).unwrap();
        std::fs::set_permissions(data.join("ship.sh"), PermissionsExt::from_mode(0o700)).unwrap();
        PreservedFiles::collect(&settings, None);

        std::fs::remove_dir_all(&data).unwrap();
        let own = PreservedFiles::collect(&settings, None);
        write("PG_VERSION", b"16\n");
        for name in ["server.crt", "server.key", "conf.d/big.conf", "notes"] {
            write(name, b"theirs");
        }
        own.restore(&settings).unwrap();
        let more = [("server.crt", &b"certificate"[..]), ("notes", b"theirs")];
        for (name, bytes) in files.into_iter().chain(more) {
            assert_eq!(std::fs::read(data.join(name)).unwrap(), bytes, "{name}");
        }
        assert!(data.join("server.crt").is_symlink() && !data.join("conf.d/big.conf").exists());
        assert_eq!(data.join("ship.sh").metadata().unwrap().mode() & 0o777, 0o700);
        PreservedFiles::forget(&data).unwrap();
        assert_eq!(list(root.path()).count(), 1);
    }
}
