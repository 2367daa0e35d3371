//! The secret of a cluster from `hathi init`, and what follows from it.
//!
//! ```text
//!                    ┌─► the first passwords
//!  ClusterSecret ────┼─► Authority ─► the certificates of the nodes
//!                    └─► the key of the channel ─► joining, tokens, and the steps of a Rotation
//! ```
//! Never in here: the store, PostgreSQL, or the order of the steps of a rotation, which is `hathi ctl`'s.

mod authority;
pub mod channel;
mod keyring;
mod node_file;
mod replacement;
mod rotation;
#[cfg(test)]
mod rotation_test;
mod secret;

pub use authority::{Authority, DEFAULT_DAYS};
pub use keyring::{Caller, Keyring};
pub use node_file::NodeFile;
pub use replacement::{Replacement, undo_unfinished_changes};
pub use rotation::{Rotation, RotationKind, RotationStep};
pub use secret::{ClusterSecret, credential_name, generate_token};

/// One line for the operator. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SecretError(pub String);

impl From<openssl::error::ErrorStack> for SecretError {
    fn from(errors: openssl::error::ErrorStack) -> Self {
        Self(format!("OpenSSL: {errors}"))
    }
}

impl SecretError {
    fn in_file(file: &std::path::Path, why: impl std::fmt::Display) -> Self {
        Self(format!("{}: {why}", file.display()))
    }
}
