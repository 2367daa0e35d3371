//! Unix socket for programs on this machine. Its file permissions replace the checks of address and
//! certificate.

use crate::transport::listen::ListenError;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Time limit for finding another process that listens there already.
const PROBE_LIMIT: Duration = Duration::from_secs(1);

/// A bound unix socket. Dropping it removes the file, unless another process has replaced the file
/// by then.
#[derive(Debug)]
pub struct LocalSocket {
    pub listener: UnixListener,
    path: PathBuf,
    file: (u64, u64),
}

impl LocalSocket {
    /// Binds a socket at `path`. The file of a killed agent is replaced; a file on which another
    /// process listens is not. The file never exists at `path` with permissions for anyone but its
    /// owner.
    pub async fn bind(path: &Path) -> Result<Self, ListenError> {
        let error = |why: io::Error| ListenError::Socket { path: path.to_owned(), why };
        let probe = tokio::time::timeout(PROBE_LIMIT, UnixStream::connect(path)).await;
        match probe {
            Ok(Err(_)) => {}
            // A timeout means that the queue is full, so a process owns the socket.
            Ok(Ok(_)) | Err(_) => {
                return Err(error(io::Error::other("another process listens there already")));
            }
        }
        if std::fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.file_type().is_socket()) {
            return Err(error(io::Error::other("there is a file of that name")));
        }
        let mut new = path.as_os_str().to_owned();
        new.push(".n");
        let new = PathBuf::from(new);
        let _ = std::fs::remove_file(&new);
        let listener = UnixListener::bind(&new).map_err(error)?;
        let install_socket = || {
            std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o600))?;
            let metadata = std::fs::symlink_metadata(&new)?;
            std::fs::rename(&new, path)?;
            Ok((metadata.dev(), metadata.ino()))
        };
        match install_socket() {
            Ok(file) => Ok(Self { listener, path: path.to_owned(), file }),
            Err(why) => {
                let _ = std::fs::remove_file(&new);
                Err(error(why))
            }
        }
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        let is_own_file = std::fs::symlink_metadata(&self.path)
            .is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == self.file);
        if is_own_file {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}
