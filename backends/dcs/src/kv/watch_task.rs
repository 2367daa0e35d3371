//! The single watch of this process: restarted whenever it ends, it feeds the streams of changes.

use crate::Change;
use crate::kv::KvStore;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

/// The number of changes that may wait for a slow reader before it gets `Everything` instead.
const MAX_WAITING_CHANGES: usize = 64;
/// The delay between the end of a watch and the next attempt; it doubles until a watch succeeds.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Sends the changes that a watch sees to the streams.
pub struct WatchNotifier(broadcast::Sender<Change>);

impl WatchNotifier {
    /// Reports a change.
    pub fn send(&self, change: Change) {
        // A change without a reader is no error.
        let _ = self.0.send(change);
    }
}

pub(in crate::kv) struct WatchTask {
    changes: broadcast::Sender<Change>,
    task: tokio::task::AbortHandle,
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl WatchTask {
    pub fn start<S: KvStore>(store: Arc<S>) -> Arc<Self> {
        let changes = broadcast::Sender::new(MAX_WAITING_CHANGES);
        let task = tokio::spawn(run(store, WatchNotifier(changes.clone()))).abort_handle();
        Arc::new(Self { changes, task })
    }

    /// The stream of changes. It never ends, and keeps the watch alive even if the handle is
    /// dropped.
    pub fn stream(self: Arc<Self>) -> BoxStream<'static, Change> {
        // Lagging is the only error: the reader missed changes.
        BroadcastStream::new(self.changes.subscribe())
            .map(|change| change.unwrap_or(Change::Everything))
            .chain(futures::stream::pending())
            .map(move |change| {
                let _keep = &self;
                change
            })
            .boxed()
    }
}

async fn run<S: KvStore>(store: Arc<S>, notifier: WatchNotifier) {
    let mut pause = SHORTEST_PAUSE;
    loop {
        let mut was_established = false;
        let why = tokio::select! {
            why = store.watch_once(&notifier, &mut was_established) => why,
            () = store.own_writes().watch_restart_requested() => {
                was_established = true;
                "it may have missed a change".to_owned()
            }
        };
        store.own_writes().copy.mark_unusable();
        if was_established {
            pause = SHORTEST_PAUSE;
            tracing::info!(%why, "the watch on {} ended", S::KIND);
        } else {
            tracing::debug!(%why, "no watch on {} yet", S::KIND);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}
