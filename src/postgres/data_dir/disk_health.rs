//! Monitors whether the disk of the data directory still completes writes.
//!
//! A thread of its own writes once a second. If the disk hangs, only this thread hangs with it. The other
//! threads can read for how long.

use crate::agent_files::PROBE_FILE;
use hathi_dcs::boottime;
use parking_lot::Mutex;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The monitored directory, and the start of a write that has not ended yet.
#[derive(Debug, Default)]
pub struct DiskHealth {
    data_dir: Mutex<Option<PathBuf>>,
    /// Boottime in milliseconds; 0: no write is in progress.
    since: AtomicU64,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl DiskHealth {
    /// Monitors this data directory from now on, or none. The thread ends after the last owner has dropped
    /// this value, as soon as the disk permits.
    pub fn monitor(self: &Arc<Self>, data_dir: Option<PathBuf>) {
        let begins = data_dir.is_some();
        *self.data_dir.lock() = data_dir;
        let mut thread = self.thread.lock();
        if !begins || thread.is_some() {
            return;
        }
        let watch = Arc::downgrade(self);
        let spawned = std::thread::Builder::new().name("disk".into()).spawn(move || {
            while let Some(watch) = watch.upgrade() {
                watch.try_once();
                drop(watch);
                std::thread::sleep(PROBE_INTERVAL);
            }
        });
        match spawned {
            Ok(handle) => *thread = Some(handle),
            Err(why) => {
                tracing::warn!("the disk is not monitored: {why}")
            }
        }
    }

    /// Returns for how many milliseconds a write has been in progress; 0: there is none.
    pub fn stalls_ms(&self) -> u64 {
        match self.since.load(Ordering::Acquire) {
            0 => 0,
            since => boottime().since(hathi_dcs::Millis(since)),
        }
    }

    fn try_once(&self) {
        let Some(data_dir) = self.data_dir.lock().clone() else { return };
        self.since.store(boottime().0.max(1), Ordering::Release);
        // An error means that the disk answers. PostgreSQL itself reports such errors.
        let _ = write(&data_dir);
        self.since.store(0, Ordering::Release);
    }
}

/// Writes and syncs a small file. Does nothing until the data directory has whole data.
///
/// # Errors
/// Those of the disk.
pub fn write(data_dir: &Path) -> std::io::Result<()> {
    if !crate::accepts_agent_files(data_dir) {
        return Ok(());
    }
    let path = data_dir.join(PROBE_FILE);
    let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(&[b'\n'; 512])?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    /// A named pipe without a reader simulates the disk that does not answer.
    #[test]
    fn a_write_without_an_end_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("PG_VERSION"), "15").unwrap();
        let watch = Arc::new(DiskHealth::default());
        watch.monitor(Some(folder.path().to_owned()));
        let until = |what: &dyn Fn() -> bool| {
            let began = std::time::Instant::now();
            while !what() {
                assert!(began.elapsed() < Duration::from_secs(60), "it does not come");
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        let file = folder.path().join(PROBE_FILE);
        until(&|| file.exists());
        until(&|| watch.stalls_ms() == 0);
        std::fs::remove_file(&file).unwrap();
        let (fifo, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU);
        rustix::fs::mknodat(rustix::fs::CWD, &file, fifo, mode, 0).unwrap();
        until(&|| watch.stalls_ms() > 1_500);
        // The disk comes back.
        let mut reader = std::fs::File::open(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        let _ = std::io::Read::read_to_end(&mut reader, &mut Vec::new());
        until(&|| watch.stalls_ms() == 0 && file.is_file());
    }
}
