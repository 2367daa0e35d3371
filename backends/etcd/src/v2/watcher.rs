//! The single watch of this process: one request for each change, which updates the copy and wakes the HA loop.
//!
//! ```text
//!  read all keys at index i ── wait for the change after i ── copy, Change::… ── wait for the next one
//!        ▲                                  │
//!        └── after a third of the ttl ──────┘   error, another server in use: the copy is not usable
//! ```
//! The repeated read is the only proof that the copy is current. A server that is cut off from the others keeps a watch
//! waiting without an error, and one that catches up by a snapshot does not report the changes in it.

use super::request::KeyRequest;
use super::{EtcdV2Store, Keys, apply};
use hathi_dcs::kv::WatchNotifier;
use hathi_dcs::kv::watch_cache::differences;
use hathi_dcs::{Change, DcsError, Deadline};
use std::convert::Infallible;
use tokio::time::timeout;

impl EtcdV2Store {
    pub(super) async fn follow_keys(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> Result<Infallible, DcsError> {
        let ended = |why| DcsError::unreachable("etcd", 0, why);
        let publish = |index, keys: &Keys, changes: Vec<Change>| {
            self.own_writes.copy.replace(index, keys.clone());
            self.own_writes.copy.mark_usable();
            changes.into_iter().for_each(|change| notifier.send(change));
        };
        let mut keys = Keys::new();
        loop {
            // A period of changes and the read after it end well within the ttl.
            let period_ms = self.timing.lock().ttl_ms() / 3;
            let (read, answer) = self.read_all(Deadline::in_ms(period_ms)).await?;
            let changes = if *was_established && !answer.was_retried {
                differences(&keys, &read)
            } else {
                vec![Change::Everything]
            };
            let mut index = answer.index;
            (keys, *was_established) = (read, true);
            publish(index, &keys, changes);

            let mut switches = self.endpoints.subscribe_to_switches();
            let (endpoint, _) = self.endpoints.current().ok_or_else(|| ended("no server"))?;
            let next_read = Deadline::in_ms(period_ms);
            // A request that is given up costs its connection, so the period ends with a change if there is one soon.
            let last_chance = Deadline::in_ms(period_ms * 3 / 2);
            while !next_read.left().is_zero() {
                let request = KeyRequest::next_change(&self.key(""), index);
                let change = self.endpoints.attempt_v2(&endpoint, &request);
                let change = tokio::select! {
                    change = timeout(last_chance.left(), change) => change,
                    _ = switches.changed() => return Err(ended("calls use another server now")),
                };
                let Ok(change) = change else { break };
                // The deletion of a directory does not name the keys in it.
                let Some(node) = change?.node.filter(|node| !node.dir) else { break };
                let before = keys.clone();
                apply(&self.prefix, &node, &mut keys);
                index = node.modified_index;
                publish(index, &keys, differences(&before, &keys));
            }
        }
    }
}
