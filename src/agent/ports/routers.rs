//! Tells the routers that follow this member what happens to the leader.

use crate::ports::announcer::Announcer;
use crate::ports::publisher::Publisher;
use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use hathi_api::PausingRouters;
use hathi_dcs::{Deadline, boottime};
use hathi_model::handover::AnnouncedHandover;
use hathi_model::ports::{Postgres, Routers};
use hathi_postgres::LocalPostgres;
use std::sync::Arc;

/// Time limit in milliseconds for the observation of a new primary. After it the next cycle shows the primary.
const OBSERVATION_LIMIT_MS: u64 = 500;

/// Implements the core's port over the snapshot that the REST API answers from.
pub struct FollowingRouters {
    pub publisher: Arc<Publisher>,
    pub pausing: Arc<PausingRouters>,
    pub postgres: LocalPostgres,
    /// Only in a Citus worker group.
    pub announcer: Option<Arc<Announcer>>,
}

#[async_trait]
impl Routers for FollowingRouters {
    fn announce(&self, handover: Option<&AnnouncedHandover>) {
        // The list of pausing routers is updated first, because a router may answer as soon as it sees the
        // announcement.
        self.pausing.announce(handover.map(|handover| handover.id.as_str()));
        self.publisher.change(|snapshot| snapshot.handover = handover.cloned());
    }

    async fn paused(&self, id: &str, by: Deadline) -> bool {
        if tokio::time::timeout(by.left(), self.pausing.wait_until_paused(id)).await.is_ok() {
            return true;
        }
        let missing = self.pausing.unpaused_routers(id).join(", ");
        tracing::warn!("these routers have not paused their clients in time: {missing}");
        false
    }

    async fn show_server(&self) {
        // The observation is a new one, because one that other clients wait for may have begun before the promotion.
        let began = boottime();
        let observation = self.postgres.observe(Deadline(began.plus(OBSERVATION_LIMIT_MS))).await;
        self.publisher.set_observation(&observation, began);
    }

    fn pause_coordinator(&self) -> Option<BoxFuture<'_, ()>> {
        self.announcer.as_ref().map(|announcer| announcer.announce_stop().boxed())
    }
}
