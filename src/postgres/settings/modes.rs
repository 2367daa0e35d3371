//! Corrects modes that the platform has widened between two starts, as the kubelet does for `fsGroup`.

use crate::PostgresSettings;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Takes the permissions that PostgreSQL refuses from the data directory, and from a private key inside it. Returns one
/// sentence for each change. Blocks on the disk.
///
/// # Errors
/// A mode could not be changed, so PostgreSQL would not start.
pub fn correct_modes(settings: &PostgresSettings) -> Result<Vec<String>, String> {
    let data_dir = &settings.data_dir;
    // initdb and pg_basebackup set the mode of an empty directory themselves.
    if !data_dir.join("PG_VERSION").exists() {
        return Ok(Vec::new());
    }
    let key = settings.parameters.get("ssl_key_file").map_or("server.key", String::as_str);
    let is_inside = |key: &PathBuf| data_dir.canonicalize().is_ok_and(|dir| key.starts_with(dir));
    let key = data_dir.join(key).canonicalize().ok().filter(is_inside);
    let mut changes = Vec::from_iter(narrow_mode(data_dir, 0o750)?);
    if let Some(key) = key {
        changes.extend(narrow_mode(&key, 0o700)?);
    }
    Ok(changes)
}

/// Removes the permissions outside `allowed` from a file of this user. `None`: it has none, or is no such file.
fn narrow_mode(path: &Path, allowed: u32) -> Result<Option<String>, String> {
    let own_uid = rustix::process::geteuid().as_raw();
    let own = std::fs::metadata(path).ok().filter(|metadata| metadata.uid() == own_uid);
    let Some(old) = own.map(|it| it.mode() & 0o777).filter(|mode| mode & !allowed != 0) else {
        return Ok(None);
    };
    let (new, name) = (old & allowed, path.display());
    std::fs::set_permissions(path, Permissions::from_mode(new)).map_err(|why| {
        format!("{name} has mode {old:o}, which PostgreSQL refuses, and cannot get {new:o}: {why}")
    })?;
    Ok(Some(format!("{name} had mode {old:o}, which PostgreSQL refuses; it has {new:o} now")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_that_postgresql_refuses_are_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = PostgresSettings::new("a", "s", dir.path().join("data"), 1);
        let (data, outside) = (settings.data_dir.clone(), dir.path().join("outside.key"));
        let key = data.join("server.key");
        std::fs::create_dir(&data).unwrap();
        for file in [&data.join("PG_VERSION"), &key, &outside] {
            std::fs::write(file, "").unwrap();
        }
        let set =
            |path, mode| std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let mode = |path| std::fs::metadata(path).unwrap().mode() & 0o7777;
        for (before, after, changes) in [
            ((0o700, 0o600), (0o700, 0o600), 0),
            ((0o750, 0o400), (0o750, 0o400), 0),
            ((0o2770, 0o660), (0o750, 0o600), 2),
            ((0o705, 0o600), (0o700, 0o600), 1),
        ] {
            set(&data, before.0);
            set(&key, before.1);
            assert_eq!(correct_modes(&settings).unwrap().len(), changes, "{:o}", before.0);
            assert_eq!((mode(&data), mode(&key)), after, "{:o}", before.0);
        }
        set(&outside, 0o640);
        settings.parameters.insert("ssl_key_file".into(), "../outside.key".into());
        assert_eq!((correct_modes(&settings), mode(&outside)), (Ok(Vec::new()), 0o640));
    }
}
