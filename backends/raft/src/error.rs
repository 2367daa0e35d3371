//! The errors of a start.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// Reason why the embedded store did not start. Each message is one line: what is wrong, where, and what to
/// do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("raft.{key}: cannot use {text:?}: {why}")]
    Address { key: &'static str, text: String, why: String },
    #[error("raft.{key}: {why}")]
    Certificate { key: &'static str, why: String },
    #[error("raft: cannot listen on {addr}: {why}; is another agent running here?")]
    Listen { addr: SocketAddr, why: String },
    #[error(
        "raft.password: is not set, and each client that reaches {addr} could run commands on every node; give \
         all members the same one, and raft.previous_password: \"\" as long as a running member has none"
    )]
    Unprotected { addr: String },
    #[error("raft.data_dir {dir}: {why}; it must be a directory this user can write")]
    DataDir { dir: String, why: String },
    #[error("raft.data_dir {dir} is in use by another process")]
    InUse { dir: String },
    #[error(
        "raft.data_dir {dir} belongs to {actual}, not to {expected}; change name and address one at a \
         time, or configure another directory, or empty this one if what is in it is not wanted any more"
    )]
    OtherOwner { dir: String, actual: String, expected: String },
    #[error(
        "{file} is damaged at byte {at}: {why}; this member does not vote with a damaged log: if \
         a majority of the others is healthy, empty {dir} and start it again"
    )]
    Corrupt { file: String, at: u64, why: String, dir: String },
    #[error(
        "{why}; to make this node a member again, empty {dir}, name a present member in raft.partner_addrs, and \
         start it"
    )]
    Removed { why: String, dir: String },
    #[error("store: {0}")]
    Runtime(String),
}

impl StartError {
    pub(crate) fn data_dir(dir: &Path, why: io::Error) -> Self {
        Self::DataDir { dir: dir.display().to_string(), why: why.to_string() }
    }
}
