//! Listening sockets that stay open while this process runs a new program.
//!
//! A balancer takes a closed port for a dead primary within a fraction of a second, and ends its sessions.
//! In the queue of an open port its check waits for the new program.

use parking_lot::Mutex;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// The sockets of the previous program that the API has not taken yet.
static INHERITED: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

/// Returns copies of all listening TCP sockets of this process, which exec leaves open.
pub fn keep_open() -> Vec<TcpListener> {
    let copies = listeners().into_iter().map(|(_, copy)| copy);
    copies
        .filter(|copy| rustix::io::fcntl_setfd(copy, rustix::io::FdFlags::empty()).is_ok())
        .collect()
}

/// Keeps the sockets of the previous program that have the API's port, and closes the others.
///
/// # Safety
/// This program must not have opened a listening socket yet.
pub unsafe fn adopt(port: u16) {
    for (original, copy) in listeners() {
        // SAFETY: the descriptor was inherited, so no value of this program owns it.
        drop(unsafe { OwnedFd::from_raw_fd(original) });
        if copy.local_addr().is_ok_and(|address| address.port() == port) {
            INHERITED.lock().push(copy);
        }
    }
}

/// Takes the socket of this address. Without one, the others are closed, because they may occupy the address.
pub(super) fn take(address: SocketAddr) -> Option<TcpListener> {
    let mut inherited = INHERITED.lock();
    let index = inherited.iter().position(|socket| socket.local_addr().ok() == Some(address));
    if index.is_none() {
        inherited.clear();
    }
    index.map(|at| inherited.swap_remove(at))
}

/// Closes the sockets that the configuration does not name any more.
pub(crate) fn close_unused() {
    INHERITED.lock().clear();
}

/// Lists the descriptors that listen for TCP, each with a copy.
fn listeners() -> Vec<(RawFd, TcpListener)> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let is_socket = |entry: &std::fs::DirEntry| {
        std::fs::read_link(entry.path()).is_ok_and(|to| to.to_string_lossy().starts_with("socket:"))
    };
    // The list is complete before the first copy appears in the directory.
    let sockets: Vec<RawFd> = entries
        .filter(is_socket)
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    let listening = |original: RawFd| {
        // SAFETY: the call fails without harm if another thread has closed the descriptor meanwhile.
        let copy = unsafe { libc::fcntl(original, libc::F_DUPFD_CLOEXEC, 3) };
        // SAFETY: the copy is new, and has no other owner.
        let copy = (copy >= 0).then(|| unsafe { TcpListener::from_raw_fd(copy) })?;
        let listens = rustix::net::sockopt::socket_acceptconn(&copy) == Ok(true);
        (listens && copy.local_addr().is_ok()).then_some((original, copy))
    };
    sockets.into_iter().filter_map(listening).collect()
}
