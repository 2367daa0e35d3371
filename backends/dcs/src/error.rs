//! The errors of a DCS, sorted by what the caller does about each.

use crate::MemberName;
use serde::{Deserialize, Serialize};

/// The answer of a DCS instead of success.
///
/// `Unreachable` and `NotOwner` stay apart from the backend to the HA loop: only `NotOwner` is a
/// statement about the leader lock. (INV-31)
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DcsError {
    /// The DCS answered that another member holds the leader lock. The caller must stop being
    /// leader.
    #[error("this member does not own the leader lock{}", owner(holder.as_ref()))]
    NotOwner {
        /// The owner of the lock, if the DCS named it.
        holder: Option<MemberName>,
    },

    /// The DCS answered that the key was not as the caller had read it. Load and decide again.
    #[error("{key} was changed in the meantime")]
    Conflict {
        /// The part of the key after the cluster's prefix.
        key: String,
    },

    /// No usable answer within the deadline. The outcome of a write is unknown: load before relying
    /// on it. Never treated as a lost lock.
    #[error("no answer from {store} within {tried_ms} ms: {why}")]
    Unreachable {
        /// The DCS, with the server's address if it is known.
        store: String,
        /// Duration of the call in milliseconds; 0 if the backend did not measure it.
        tried_ms: u64,
        /// The last failure.
        why: String,
    },

    /// The DCS refuses our credentials, or grants too few rights. For the leader lock this is the
    /// same as `Unreachable`; the operator must act.
    #[error("{store} refuses us: {why}")]
    Refused {
        /// The DCS, with the server's address if it is known.
        store: String,
        /// The reason that the DCS gave.
        why: String,
    },

    /// The request cannot succeed (a value that is too large, a server that is too old). Repeating
    /// it does not help; the operator must act.
    #[error("{store} cannot do this: {why}")]
    NotRetriable {
        /// The DCS, with the server's address if it is known.
        store: String,
        /// The reason.
        why: String,
    },
}

/// The end of the message of [`DcsError::NotOwner`].
fn owner(holder: Option<&MemberName>) -> String {
    holder.map(|name| format!("; {name} owns it")).unwrap_or_default()
}

impl DcsError {
    /// The name of the embedded store in an error.
    pub const EMBEDDED: &str = "the embedded store";

    /// Makes a [`DcsError::Unreachable`]; `tried_ms` is in milliseconds.
    pub fn unreachable(store: impl Into<String>, tried_ms: u64, why: impl ToString) -> Self {
        Self::Unreachable { store: store.into(), tried_ms, why: why.to_string() }
    }

    /// Creates [`DcsError::NotRetriable`].
    pub fn not_retriable(store: impl Into<String>, why: impl ToString) -> Self {
        Self::NotRetriable { store: store.into(), why: why.to_string() }
    }

    /// Makes a [`DcsError::Conflict`] for this key.
    pub fn conflict(key: impl Into<String>) -> Self {
        Self::Conflict { key: key.into() }
    }

    /// Makes the [`DcsError::NotRetriable`] of a DCS that has no Citus groups.
    pub(crate) fn groups_unsupported(store: &str) -> Self {
        let why = "Citus groups are read only from etcd, Consul, ZooKeeper, Redis or Kubernetes";
        Self::not_retriable(store, why)
    }

    /// True if the DCS itself reported that another member holds the leader lock. After every other error the
    /// lock is as it was last confirmed. (INV-31)
    pub fn says_not_owner(&self) -> bool {
        match self {
            Self::NotOwner { .. } => true,
            Self::Conflict { .. }
            | Self::Unreachable { .. }
            | Self::Refused { .. }
            | Self::NotRetriable { .. } => false,
        }
    }
}

/// Writes an error and its causes as one line. A cause that its error has told already is left out.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        if !text.ends_with(&next.to_string()) {
            text = format!("{text}: {next}");
        }
        cause = next.source();
    }
    text
}
