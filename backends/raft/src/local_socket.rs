//! A socket in the member's data directory, for the tools that its own user runs on its machine.
//!
//! That user can read the credentials anyway, and to load them and prove them by TLS is half of what a command costs. The
//! directory may be one that others can write, so each side asks the kernel for the user of the other.

use crate::wire::{self, Conn, Hello, WireError};
use std::io;
use std::path::{Path, PathBuf};
use tokio::net::{UnixListener, UnixStream};

pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("socket")
}

/// The caller has the lock on the directory, so an earlier socket has no listener.
pub(crate) fn listen(data_dir: &Path) -> io::Result<UnixListener> {
    use std::os::unix::fs::FileTypeExt;
    let path = path(data_dir);
    if path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket()) {
        std::fs::remove_file(&path)?;
    }
    UnixListener::bind(path)
}

pub(crate) fn is_own_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

/// Connects to the member and greets it. `None`: it has to be asked by the network.
pub(crate) async fn connect(socket: &Path, hello: &Hello) -> Option<Result<Conn, WireError>> {
    let stream = UnixStream::connect(socket).await.ok().filter(is_own_user)?;
    match wire::within(wire::HANDSHAKE_TIMEOUT, Conn::new(stream).greet(hello)).await {
        Err(WireError::Refused(_)) => None,
        greeted => Some(greeted),
    }
}
