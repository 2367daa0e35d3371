//! What an operator's tool learns about the servers of a DCS, and does to those of the embedded store.

use crate::{ClusterView, DcsError, Deadline, StoreServer};
use async_trait::async_trait;
use serde::Serialize;

/// One server, and its answer to the tool itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerStatus {
    /// What the store lists about it.
    #[serde(flatten)]
    pub server: StoreServer,
    /// Why it has not answered; `None` if it has.
    pub error: Option<String>,
    /// It leads the store.
    pub is_leader: bool,
    /// The index of its last log entry; `None` if it has none, or does not tell.
    pub log_index: Option<u64>,
    /// Why it does not take part, although it answers.
    pub obstacle: Option<String>,
    /// The number of all revisions, if this server leads etcd, and has not compacted even the older half of them.
    #[serde(skip)]
    pub uncompacted_revisions: Option<u64>,
}

impl ServerStatus {
    /// True if it can count for a majority now.
    pub fn takes_part(&self) -> bool {
        self.error.is_none() && self.obstacle.is_none()
    }
}

/// Changes of the embedded store's members. Each call returns by `by`, and can be repeated after any error.
#[async_trait]
pub trait EmbeddedStore: Send + Sync {
    /// Begins to remove the member with this name and address, if there is one. The store finishes that by itself; then
    /// [`ClusterView::store`] no longer lists it.
    ///
    /// # Errors
    /// `NotRetriable`: the store refuses, and has changed nothing.
    async fn remove_member(&self, server: &StoreServer, by: Deadline) -> Result<(), DcsError>;

    /// Reads what the first configured member has in its log, committed or not. That needs no majority.
    async fn load_own_copy(&self, by: Deadline) -> Result<ClusterView, DcsError>;

    /// Makes the first configured member a store of one, with what [`Self::load_own_copy`] shows.
    ///
    /// # Errors
    /// `NotRetriable`: that member is in touch with a majority.
    async fn recover(&self, by: Deadline) -> Result<(), DcsError>;

    /// Has the first configured member, a witness, use these passwords from now on, also after a restart. With none it
    /// only tells that it could.
    ///
    /// # Errors
    /// `NotRetriable`: that member is no witness, or cannot keep them.
    async fn set_witness_passwords(
        &self,
        passwords: &[String],
        by: Deadline,
    ) -> Result<(), DcsError>;
}
