//! The single watch of this process: a subscription, and a timer for the next key that may expire.
//!
//! A subscription may lose messages without notice. So all keys are read again at least every ten seconds,
//! and often enough to detect a silent server within the ttl.

use crate::store::{Keys, RedisStore};
use futures::{FutureExt, StreamExt};
use hathi_dcs::kv::watch_cache::differences;
use hathi_dcs::kv::{UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::{Change, Deadline};
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the start of the watch, milliseconds.
const SETUP_TIMEOUT_MS: u64 = 2_000;

/// Returns the longest time between two reads with this ttl, and the time limit of one read, all in
/// milliseconds.
fn read_intervals(ttl_ms: u64) -> (u64, u64) {
    ((ttl_ms / 2).clamp(500, 10_000), (ttl_ms / 4).clamp(500, 2_000))
}

impl RedisStore {
    /// Reads all keys into the copy. Also returns when to read again, in milliseconds.
    async fn refresh_cache(&self) -> Result<(Keys, u64), String> {
        let before = self.own_writes.write_mark();
        let (longest, step) = read_intervals(self.timing().ttl_ms());
        let snapshot = self.read_all(Deadline::in_ms(step)).await;
        let snapshot = snapshot.map_err(|error| error.to_string())?;
        self.own_writes.resolve_unknown_revision(before, snapshot.revision);
        if before.are_missing_at(snapshot.revision) {
            // The store was emptied or restored. The next read gives the revision.
            self.own_writes.record_write(UNKNOWN_REVISION);
        }
        self.own_writes.copy.replace(snapshot.revision, snapshot.keys.clone());
        self.own_writes.copy.mark_usable();
        let end = snapshot.next_end_ms.map_or(longest, |end| end + 5);
        Ok((snapshot.keys, end.clamp(20, longest)))
    }

    pub(crate) async fn follow_keys(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> Result<(), String> {
        // This read finds the writable server.
        let probe = self.read_all(Deadline::in_ms(SETUP_TIMEOUT_MS)).await;
        probe.map_err(|error| error.to_string())?;
        let transport = self.servers.transport().map_err(|error| error.to_string())?;
        let channel = self.servers.channel();
        let subscribing = async {
            let mut subscription = transport.listen().await?;
            subscription.subscribe(channel).await?;
            Ok::<_, redis::RedisError>(subscription)
        };
        let limit = Duration::from_millis(SETUP_TIMEOUT_MS);
        let subscription = timeout(limit, subscribing).await.map_err(|why| why.to_string())?;
        let subscription = subscription.map_err(|error| error.to_string())?;
        let mut messages = subscription.into_on_message();
        let (mut keys, mut next) = self.refresh_cache().await?;
        *was_established = true;
        notifier.send(Change::Everything);
        loop {
            let message = timeout(Duration::from_millis(next), messages.next()).await;
            if let Ok(None) = message {
                return Ok(());
            }
            // One read covers all messages that have arrived already.
            while let Some(message) = messages.next().now_or_never() {
                if message.is_none() {
                    return Ok(());
                }
            }
            let (read, next_read_ms) = self.refresh_cache().await?;
            differences(&keys, &read).into_iter().for_each(|change| notifier.send(change));
            (keys, next) = (read, next_read_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A silent server is detected within the ttl.
    #[test]
    fn a_silent_server_is_detected_within_the_ttl() {
        for ttl in 3..200_u64 {
            let (longest, step) = read_intervals(ttl * 1_000);
            assert!(longest + step < ttl * 1_000, "{ttl}");
        }
        assert_eq!(read_intervals(30_000), (10_000, 2_000));
    }
}
