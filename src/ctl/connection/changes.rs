//! Waits for the next change of a cluster, through the watch of its DCS.

use super::Cluster;
use futures::stream::{BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use hathi_dcs::Change;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Time after a change in which others count as the same one: members write their records in the same cycle.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// The changes of one or more clusters.
pub struct ClusterChanges(BoxStream<'static, Change>);

impl ClusterChanges {
    /// Begins to watch.
    pub fn of<'a>(clusters: impl IntoIterator<Item = &'a Cluster>) -> Self {
        Self(select_all(clusters.into_iter().map(|cluster| cluster.dcs.watch())).boxed())
    }

    /// Waits for a change, at most until `by`. The caller reads the cluster again after both.
    pub async fn next(&mut self, by: Instant) {
        match timeout_at(by, self.0.next()).await {
            Ok(Some(_)) => sleep_until(by.min(Instant::now() + DEBOUNCE)).await,
            // A watch never ends; without one, time alone decides.
            Ok(None) => sleep_until(by).await,
            Err(_) => {}
        }
        while let Some(Some(_)) = self.0.next().now_or_never() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    /// A change ends a wait, those that come together count as one, and a quiet or broken watch
    /// leaves the time limit.
    #[tokio::test]
    async fn changes_end_a_wait_early() {
        let burst = stream::iter([Change::Leader, Change::Status]).chain(stream::pending());
        let mut changes = ClusterChanges(burst.boxed());
        let start = Instant::now();
        changes.next(start + Duration::from_hours(1)).await;
        let second = Instant::now();
        changes.next(second + 4 * DEBOUNCE).await;
        assert!(second.elapsed() >= 4 * DEBOUNCE);
        let mut broken = ClusterChanges(stream::empty().boxed());
        let third = Instant::now();
        broken.next(third + DEBOUNCE).await;
        assert!(third.elapsed() >= DEBOUNCE);
    }
}
