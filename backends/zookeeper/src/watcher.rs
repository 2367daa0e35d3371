//! The single watch of this process, for everything below the cluster's node.
//!
//! ```text
//!  watch ── read all records ── event, or an own write: read all records again, report differences
//!    ▲                              │
//!    └── connection or session lost ┘   the copy is not usable
//! ```
//! The client does not renew such a watch on a new connection, and ZooKeeper would not report what was missed
//! in between. So a new watch begins with a read.

use crate::session::Session;
use crate::store::{Keys, ZooKeeperStore};
use futures::FutureExt;
use hathi_dcs::kv::WatchNotifier;
use hathi_dcs::kv::watch_cache::differences;
use hathi_dcs::{Change, Deadline};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use zookeeper_client::{AddWatchMode, EventType, PersistentWatcher};

/// Time limit for one read, or for the start of the watch, milliseconds.
const STEP_TIMEOUT_MS: u64 = 3_000;

fn timed_out<E>(_: E) -> String {
    "no answer in time".to_owned()
}

impl ZooKeeperStore {
    async fn refresh_cache(&self, session: &Session, linearizable: bool) -> Result<Keys, String> {
        let revision = self.own_writes.revision();
        let step = Duration::from_millis(STEP_TIMEOUT_MS);
        let read = timeout(step, self.read_on(session, &self.root, linearizable)).await;
        let keys = read.map_err(timed_out)?.map_err(|error| error.to_string())?;
        self.own_writes.copy.replace(revision, keys.clone());
        self.own_writes.copy.mark_usable();
        Ok(keys)
    }

    /// Runs the watch until the connection ends.
    pub(crate) async fn follow_nodes(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> Result<(), String> {
        let by = Deadline::in_ms(STEP_TIMEOUT_MS);
        let session = self.sessions.get(by).await.map_err(|error| error.to_string())?;
        let watching = session.client.watch(&self.root, AddWatchMode::PersistentRecursive);
        let events = timeout(by.left(), watching).await.map_err(timed_out)?;
        let mut events = events.map_err(|error| error.to_string())?;
        let mut keys = self.refresh_cache(&session, true).await?;
        *was_established = true;
        notifier.send(Change::Everything);
        // The session is closed if no call renews it. The watch must not keep it open.
        let weak = Arc::downgrade(&session);
        let mut connection = session.connection();
        drop(session);
        loop {
            tokio::select! {
                biased;
                // The connection is lost, or the session was closed.
                _ = connection.changed() => return Ok(()),
                event = events.changed() => {
                    if event.event_type == EventType::Session {
                        return Ok(());
                    }
                }
                () = self.changed.notified() => {}
            }
            if !drain_events(&mut events, &connection) {
                return Ok(());
            }
            let Some(session) = weak.upgrade() else { return Ok(()) };
            let read = self.refresh_cache(&session, false).await?;
            differences(&keys, &read).into_iter().for_each(|change| notifier.send(change));
            keys = read;
        }
    }
}

/// Takes the events that have arrived already, because one read covers them all. False: the connection is
/// lost.
fn drain_events(events: &mut PersistentWatcher, connection: &watch::Receiver<()>) -> bool {
    while connection.has_changed().is_ok()
        && let Some(event) = events.changed().now_or_never()
    {
        if event.event_type == EventType::Session {
            return false;
        }
    }
    true
}
