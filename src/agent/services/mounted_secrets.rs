//! Reloads the agent of a Pod when a file with a password or a certificate has changed. Kubernetes replaces the files
//! of a Secret, and sends no signal.

use crate::active_config::ActiveConfig;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns what changes when a file is written or replaced, or a link to it is. Blocks on the disk.
fn read_versions(files: &[PathBuf]) -> Vec<Option<(u64, i64, i64)>> {
    let version = |it: std::fs::Metadata| (it.ino(), it.mtime(), it.mtime_nsec());
    files.iter().map(|file| file.metadata().ok().map(version)).collect()
}

/// Asks for a reload after each change of `password_files` or of the certificates in force. Runs until the agent ends.
/// A look has no time limit, so that a disk that hangs holds only one thread.
pub async fn follow(
    password_files: Vec<PathBuf>,
    configuration: Arc<ActiveConfig>,
    reload_requests: Arc<Notify>,
) {
    // The first look is a change too, because the files may be newer than what the start has read.
    let mut seen = Vec::new();
    loop {
        let certificates = configuration.certificate_files().into_iter().map(|it| it.path);
        let files: Vec<_> = certificates.chain(password_files.clone()).collect();
        if let Ok(versions) = hathi_tasks::spawn_blocking(move || read_versions(&files)).await
            && versions != seen
        {
            seen = versions;
            reload_requests.notify_one();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_new_directory_behind_the_same_link_is_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        symlink("..data/password", at("password")).unwrap();
        let files = [at("password")];
        for version in ["first", "second"] {
            let before = read_versions(&files);
            std::fs::create_dir(at(version)).unwrap();
            std::fs::write(at(version).join("password"), "dummy").unwrap();
            symlink(version, at("new")).unwrap();
            assert_eq!(read_versions(&files), before);
            std::fs::rename(at("new"), at("..data")).unwrap();
            assert_ne!(read_versions(&files), before);
        }
    }
}
