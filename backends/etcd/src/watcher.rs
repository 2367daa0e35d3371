//! The single watch of this process: updates the copy and wakes the HA loop.
//!
//! ```text
//!  read all keys at revision r ── watch from r+1 ── created: the copy is usable, Change::Everything
//!        ▲                              │ event: copy, Change::…
//!        └── error, cancelled, another endpoint in use, stale node ──┘   the copy is not usable
//! ```
//! After an interruption all keys are read again. That is one request, and it needs no special treatment of
//! compacted history or of a store that was restored.

use crate::endpoints::Endpoint;
use crate::error::{ErrorKind, classify, classify_status, describe_error};
use crate::store::{Entry, EtcdStore, entries, text};
use etcd_client::{
    Client, Error, Event, EventType, GetOptions, ResponseHeader, WatchOptions, WatchResponse,
};
use hathi_dcs::kv::{UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::{Change, Deadline};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

/// Time limit for the connection, and again for the read and the start of the watch, milliseconds.
const SETUP_TIMEOUT_MS: u64 = 2_000;

/// Gives up the connection after a failed step of the watch, or only logs in again.
async fn recover_from_error(
    store: &EtcdStore,
    client: &Client,
    endpoint: &Arc<Endpoint>,
    kind: ErrorKind,
) {
    match kind {
        ErrorKind::Login => {
            let limit = Duration::from_millis(SETUP_TIMEOUT_MS);
            if !matches!(timeout(limit, client.refresh_token()).await, Ok(Ok(()))) {
                store.endpoints.switch_from(endpoint);
            }
        }
        ErrorKind::OtherEndpoint
        | ErrorKind::Later
        | ErrorKind::NoLogin
        | ErrorKind::LeaseGone
        | ErrorKind::Refused
        | ErrorKind::Permanent
        | ErrorKind::NoSpace
        | ErrorKind::Wrong => store.endpoints.switch_from(endpoint),
    }
}

/// Runs one watch, and returns the reason for its end.
pub(crate) async fn run_watch(
    store: &EtcdStore,
    notifier: &WatchNotifier,
    was_established: &mut bool,
) -> String {
    let mut switches = store.endpoints.subscribe_to_switches();
    let connected = store.endpoints.stream_client(Deadline::in_ms(SETUP_TIMEOUT_MS)).await;
    let (client, endpoint) = match connected {
        Ok(both) => both,
        Err(why) => return why,
    };
    // A slow login leaves the rest its full time, because a failure of the rest costs the connection.
    let by = Deadline::in_ms(SETUP_TIMEOUT_MS);
    let before = store.own_writes.write_mark();
    let setup = async {
        let everything = GetOptions::new().with_prefix();
        let read = client.kv_client().get(store.key(""), Some(everything)).await?;
        let revision = read.header().map_or(0, ResponseHeader::revision);
        let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
        let stream = client.watch_client().watch(store.key(""), Some(options)).await?;
        Ok::<_, Error>((read, revision, stream))
    };
    let (read, revision, mut stream) = match timeout(by.left(), setup).await {
        Ok(Ok(all)) => all,
        Ok(Err(error)) => {
            recover_from_error(store, &client, &endpoint, classify(&error)).await;
            return describe_error(&error);
        }
        Err(_elapsed) => {
            store.endpoints.switch_from(&endpoint);
            return format!("{} did not answer", endpoint.url);
        }
    };
    if store.endpoints.is_stale(read.header()) {
        store.endpoints.switch_from(&endpoint);
        return format!("{} missed an election", endpoint.url);
    }
    if before.are_missing_at(revision) {
        store.own_writes.record_write(UNKNOWN_REVISION);
        return format!("{} lacks this member's last write", endpoint.url);
    }
    store.own_writes.resolve_unknown_revision(before, revision);
    store.own_writes.copy.replace(revision, entries(&store.prefix, &read));
    loop {
        let next = async {
            if *was_established {
                Ok(stream.message().await)
            } else {
                timeout(by.left(), stream.message()).await
            }
        };
        let message = tokio::select! {
            biased;
            _ = switches.changed() => return "calls use another endpoint now".to_owned(),
            message = next => message,
        };
        let message = match message {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => {
                store.endpoints.switch_from(&endpoint);
                return format!("{} closed the watch", endpoint.url);
            }
            Ok(Err(error)) => {
                recover_from_error(store, &client, &endpoint, classify(&error)).await;
                return describe_error(&error);
            }
            Err(_elapsed) => {
                store.endpoints.switch_from(&endpoint);
                return format!("{} did not begin the watch", endpoint.url);
            }
        };
        if message.canceled() {
            let why = message.cancel_reason().to_owned();
            // An expired token is reported by such a message. After a compaction of the history, a new read
            // is enough.
            if message.compact_revision() == 0 {
                let kind = classify_status(Code::Unavailable, &why);
                recover_from_error(store, &client, &endpoint, kind).await;
            }
            return format!("{} cancelled the watch: {why}", endpoint.url);
        }
        if store.endpoints.is_stale(message.header()) {
            store.endpoints.switch_from(&endpoint);
            return format!("{} missed an election", endpoint.url);
        }
        if message.created() && !*was_established {
            *was_established = true;
            store.own_writes.copy.mark_usable();
            notifier.send(Change::Everything);
        }
        apply_events(store, notifier, &message);
    }
}

/// Applies all events of a message, then notes its revision, so that a reader that waits for it finds them
/// all.
fn apply_events(store: &EtcdStore, notifier: &WatchNotifier, message: &WatchResponse) {
    let changes = Vec::from_iter(message.events().iter().filter_map(|it| apply_event(store, it)));
    if let (Some(header), false) = (message.header(), message.events().is_empty()) {
        store.own_writes.copy.mark_applied(header.revision());
    }
    for change in changes {
        notifier.send(change);
    }
}

fn apply_event(store: &EtcdStore, event: &Event) -> Option<Change> {
    let kv = event.kv()?;
    let key = text(kv.key());
    let name = key.strip_prefix(&store.prefix)?;
    let entry = match event.event_type() {
        EventType::Put => {
            Some(Entry { value: text(kv.value()), version: kv.mod_revision(), lease: kv.lease() })
        }
        EventType::Delete => None,
    };
    let value = entry.as_ref().map(|entry| entry.value.clone());
    let before = store.own_writes.copy.apply(name, entry).map(|entry| entry.value);
    Change::of(name, before.as_deref(), value.as_deref())
}
