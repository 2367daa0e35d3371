//! The two watches of this process, and the timer that ends a lock that is not renewed.
//!
//! ```text
//!  list objects and Pods ── watch both from there ── event, answer, or the lock's end:
//!    ▲                                                 compare with the last reported state, Change::…
//!    └── an error, 410, another server ── the copy is not usable
//! ```
//! The server limits the duration of a watch. After such an end the watch continues from its last version.

use crate::cache::Keys;
use crate::objects::{Object, ObjectKind, WireObject, version};
use crate::rbac::find_missing_rights;
use crate::store::KubernetesStore;
use futures::StreamExt;
use futures::stream::BoxStream;
use hathi_dcs::kv::WatchNotifier;
use hathi_dcs::{Change, Deadline};
use kube::core::WatchEvent;
use kube::core::params::WatchParams;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the lists, and for the start of a watch, milliseconds.
const SETUP_TIMEOUT_MS: u64 = 3_000;
/// Longest time that the server keeps a watch open, seconds. A connection that broke unnoticed is detected a
/// little later, and before the ttl is over.
const MAX_WATCH_SECONDS: u32 = 15;

/// Returns how long the server keeps a watch open with this ttl (both in seconds), and how late its end may
/// come.
fn watch_timeouts(ttl: u32) -> (u32, Duration) {
    ((ttl / 2).clamp(1, MAX_WATCH_SECONDS), Duration::from_secs(u64::from((ttl / 5).clamp(1, 3))))
}
/// Pause between two attempts while this member has no right to watch.
const FORBIDDEN_WATCH_PAUSE: Duration = Duration::from_secs(10);

type WatchEvents = BoxStream<'static, Result<WatchEvent<WireObject>, String>>;

/// Returns the records whose values differ, each once. Versions are ignored, because several records share an
/// object, and a renewal is no change.
fn changes(old: &Keys, new: &Keys) -> Vec<Change> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = names.into_iter().filter_map(|name| {
        let value = |keys: &Keys| keys.get(name).map(|entry| entry.value.clone());
        let (before, after) = (value(old), value(new));
        if before == after {
            return None;
        }
        Change::of(name, before.as_deref(), after.as_deref())
    });
    changed.collect()
}

/// Makes the copy unusable when the watches end, however they end.
struct WatchLiveness<'a>(&'a KubernetesStore);

impl Drop for WatchLiveness<'_> {
    fn drop(&mut self) {
        self.0.cache.mark_usable(false);
        self.0.own_writes.copy.mark_unusable();
    }
}

impl KubernetesStore {
    pub(crate) async fn run_watch(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> String {
        let ended = self.follow_both(notifier, was_established).await;
        if self.servers.has_forbidden_watch() {
            // More frequent attempts would only burden the API server.
            tokio::time::sleep(FORBIDDEN_WATCH_PAUSE).await;
        }
        ended.err().unwrap_or_else(|| "the calls went to another API server".to_owned())
    }

    async fn follow_both(
        &self,
        notifier: &WatchNotifier,
        was_established: &mut bool,
    ) -> Result<(), String> {
        let mut server_switched = self.servers.server_switched();
        let lists = self.list_all(Deadline::in_ms(SETUP_TIMEOUT_MS)).await;
        let (at_object, at_pod) = lists.map_err(|error| error.to_string())?;
        self.check_rights().await;
        let (objects, pods) = tokio::try_join!(
            self.watch_one(self.objects(), at_object),
            self.watch_one(ObjectKind::Pods, at_pod)
        )?;
        let _alive = WatchLiveness(self);
        self.cache.mark_usable(true);
        self.publish();
        *was_established = true;
        notifier.send(Change::Everything);
        let ttl = || self.timing().ttl;
        let mut reported = self.cache.keys(ttl());
        let mut objects = pin!(self.follow_one(self.objects(), at_object, objects));
        let mut pods = pin!(self.follow_one(ObjectKind::Pods, at_pod, pods));
        loop {
            let left = self.cache.lock_expires_at(ttl()).map(|ends| Deadline(ends).left());
            let end = async {
                match left {
                    Some(left) => tokio::time::sleep(left + Duration::from_millis(1)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                why = &mut objects => return Err(why),
                why = &mut pods => return Err(why),
                _ = server_switched.changed() => return Ok(()),
                () = self.changed.notified() => {}
                // The lock is free now, without any write that would show it.
                () = end => self.cache.publish(&self.own_writes, ttl()),
            }
            let current = self.cache.keys(ttl());
            changes(&reported, &current).into_iter().for_each(|change| notifier.send(change));
            reported = current;
        }
    }

    /// Checks the rights once, and logs all missing ones in one line.
    async fn check_rights(&self) {
        // A tool has no Pod, and never leads.
        if self.are_rights_checked.load(Ordering::Relaxed) {
            return;
        }
        let by = Deadline::in_ms(SETUP_TIMEOUT_MS);
        let found = find_missing_rights(&self.servers, &self.config, &self.scope, &self.me, by);
        if let Ok(missing_verbs) = found.await {
            self.are_rights_checked.store(true, Ordering::Relaxed);
            if !missing_verbs.is_empty() {
                tracing::warn!(
                    "the Role of this node in namespace {:?} does not allow: {}; add it, or it will \
                     be missed when this node has to lead",
                    self.config.namespace,
                    missing_verbs.join(", ")
                );
            }
        }
    }

    async fn watch_one(&self, kind: ObjectKind, from: u64) -> Result<WatchEvents, String> {
        let params = WatchParams {
            label_selector: Some(self.selector.clone()),
            timeout: Some(watch_timeouts(self.timing().ttl).0),
            ..WatchParams::default()
        };
        let request = self.requests(kind.resource()).watch(&params, &from.to_string());
        let request = request.map_err(|why| why.to_string())?;
        let events =
            self.servers.watch(kind, request, Duration::from_millis(SETUP_TIMEOUT_MS)).await;
        Ok(events.map_err(|why| format!("watch {}: {why}", kind.resource()))?.boxed())
    }

    /// Watches one kind from a version on until that fails, and returns the reason.
    async fn follow_one(&self, kind: ObjectKind, mut from: u64, mut events: WatchEvents) -> String {
        loop {
            let (seconds, grace) = watch_timeouts(self.timing().ttl);
            let limit = Duration::from_secs(u64::from(seconds)) + grace;
            let applied = match timeout(limit, events.next()).await {
                Err(_elapsed) => Err("silence".to_owned()),
                // The server ended the watch after its time limit: continue from the last version.
                Ok(None) => match self.watch_one(kind, from).await {
                    Ok(next) => {
                        events = next;
                        continue;
                    }
                    Err(why) => return why,
                },
                Ok(Some(event)) => event.and_then(|event| self.apply_event(kind, event)),
            };
            match applied {
                Ok(version) => from = from.max(version),
                Err(why) => return format!("watch {}: {why}", kind.resource()),
            }
        }
    }

    /// Takes an event into the cache, and returns its version.
    fn apply_event(&self, kind: ObjectKind, event: WatchEvent<WireObject>) -> Result<u64, String> {
        let (received, is_deleted) = match event {
            WatchEvent::Added(received) | WatchEvent::Modified(received) => (received, false),
            WatchEvent::Deleted(received) => (received, true),
            WatchEvent::Bookmark(mark) => return version(Some(&mark.metadata.resource_version)),
            // 410: the version from which to continue is gone.
            WatchEvent::Error(status) => {
                return Err(format!("{} {}", status.code, status.message));
            }
        };
        let (name, object) = Object::of(received)?;
        let version = object.version;
        self.cache.put(kind, name, version, (!is_deleted).then_some(object));
        self.publish();
        Ok(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A silent watch is detected within the ttl.
    #[test]
    fn a_silent_watch_is_detected_within_the_ttl() {
        for ttl in 3..200 {
            let (seconds, grace) = watch_timeouts(ttl);
            assert!(u64::from(seconds) + grace.as_secs() < u64::from(ttl), "{ttl}");
        }
        assert_eq!(watch_timeouts(30), (15, Duration::from_secs(3)));
    }
}
