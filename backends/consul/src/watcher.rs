//! The single watch of this process: a blocking query over the cluster's keys, which updates the copy and
//! wakes the HA loop.
//!
//! ```text
//!  read all keys at index i ── query "when it is past i" ── answer: compare, copy, Change::…
//!        ▲                                   │
//!        └── error, other agent, index back ─┘   the copy is not usable
//! ```
//! When the calls leave an agent that does not answer, the watch leaves it, too. Otherwise the watch would
//! hang there until the query's own time limit.

use crate::http::{ConsulRequest, key_path};
use crate::store::{ConsulStore, Keys, parse_keys};
use hathi_dcs::kv::watch_cache::differences;
use hathi_dcs::kv::{UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::{Change, DcsError, Deadline};
use std::convert::Infallible;
use std::time::Duration;

/// Time for which the server holds a query without changes, seconds. A connection that broke unnoticed is
/// detected then.
const QUERY_WAIT_S: u64 = 10;
/// Time limit of a query. The server adds up to a sixteenth to the wait, to spread the queries of many
/// clients.
const QUERY_TIMEOUT: Duration = Duration::from_millis(QUERY_WAIT_S * 1_000 * 17 / 16 + 1_500);
/// Time limit of the first read.
const SETUP_TIMEOUT: Duration = Duration::from_secs(2);

impl ConsulStore {
    pub(crate) async fn follow_keys(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> Result<Infallible, DcsError> {
        let base = format!("{}?recurse=1{}", key_path(&self.key("")), self.agents.flags(false));
        let mut last_read: Option<(u64, Keys)> = None;
        let mut server_switched = self.agents.server_switched();
        loop {
            let (path, limit) = match &last_read {
                None => (base.clone(), SETUP_TIMEOUT),
                Some((index, _)) => {
                    (format!("{base}&index={index}&wait={QUERY_WAIT_S}s"), QUERY_TIMEOUT)
                }
            };
            let call = ConsulRequest::get(path);
            let before = self.own_writes.write_mark();
            let response = tokio::select! {
                result = self.agents.call_once(limit, &call) => result?,
                _ = server_switched.changed() => {
                    return Err(DcsError::unreachable("consul", 0, "the calls went to another agent"));
                }
            };
            let keys = parse_keys(&self.prefix, &response)?;
            if keys.is_empty() {
                let by = Deadline::in_ms(SETUP_TIMEOUT.as_millis() as u64);
                self.check_read_access(&self.prefix, by).await?;
            }
            let index = i64::try_from(response.index).unwrap_or(0);
            let (changes, went_back) = match &last_read {
                None => (vec![Change::Everything], before.are_missing_at(index)),
                Some((last, _)) if response.index < *last => (vec![Change::Everything], true),
                Some((_, old)) => (differences(old, &keys), false),
            };
            if went_back {
                // The store was restored, or this server lags. A read by the majority tells which.
                self.own_writes.record_write(UNKNOWN_REVISION);
            }
            self.own_writes.copy.replace(index, keys.clone());
            self.own_writes.copy.mark_usable();
            *was_established = true;
            for change in changes {
                notifier.send(change);
            }
            // With an index of 0 the query would not block at all.
            last_read = Some((response.index.max(1), keys));
        }
    }
}
