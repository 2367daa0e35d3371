//! The single watch of this process: updates the copy and wakes the HA loop. (DCS-084, DCS-093, DCS-304)
//!
//! ```text
//!  read all keys at revision r ── watch from r+1 ── created: the copy is usable, Change::Everything
//!        ▲                              │ event: copy, Change::…
//!        └── error, cancelled, another endpoint in use, stale node ──┘   the copy is not usable
//! ```
//! After an interruption all keys are read again. That is one request, and it needs no special treatment of
//! compacted history or of a store that was restored.

use crate::endpoints::Endpoint;
use crate::error::{ErrorKind, by_status, classify, whole_text};
use crate::store::Entry;
use crate::store::{Shared, text};
use etcd_client::{
    Client, Error, Event, EventType, GetOptions, ResponseHeader, WatchOptions, WatchResponse,
};
use hathi_dcs::kv::{UNKNOWN_REVISION, WatchEnd, WatchNotifier};
use hathi_dcs::{Change, Deadline};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the connection, and again for the read and the start of the watch, milliseconds.
const SETUP_LIMIT_MS: u64 = 2_000;

impl Shared {
    pub(crate) async fn follow(&self, wake: &WatchNotifier) -> WatchEnd {
        let mut served = false;
        let why = follow(self, wake, &mut served).await;
        WatchEnd { served, why }
    }
}

/// Gives up the connection after a failed step of the watch, or only logs in again.
async fn after(shared: &Shared, client: &Client, endpoint: &Arc<Endpoint>, kind: ErrorKind) {
    match kind {
        ErrorKind::Login => {
            let limit = Duration::from_millis(SETUP_LIMIT_MS);
            if !matches!(timeout(limit, client.refresh_token()).await, Ok(Ok(()))) {
                shared.endpoints.give_up(endpoint);
            }
        }
        ErrorKind::OtherEndpoint
        | ErrorKind::Later
        | ErrorKind::NoLogin
        | ErrorKind::LeaseGone
        | ErrorKind::Refused
        | ErrorKind::Permanent
        | ErrorKind::NoSpace
        | ErrorKind::Wrong => shared.endpoints.give_up(endpoint),
    }
}

/// Runs one watch, and returns the reason for its end.
async fn follow(shared: &Shared, wake: &WatchNotifier, served: &mut bool) -> String {
    let mut moves = shared.endpoints.moves();
    let connected = shared.endpoints.stream_client(Deadline::in_ms(SETUP_LIMIT_MS)).await;
    let (client, endpoint) = match connected {
        Ok(both) => both,
        Err(why) => return why,
    };
    // A slow login leaves the rest its full time, because a failure of the rest costs the connection.
    let by = Deadline::in_ms(SETUP_LIMIT_MS);
    let before = shared.own_writes.so_far();
    let setup = async {
        let everything = GetOptions::new().with_prefix();
        let read = client.kv_client().get(shared.key(""), Some(everything)).await?;
        let revision = read.header().map_or(0, ResponseHeader::revision);
        let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
        let stream = client.watch_client().watch(shared.key(""), Some(options)).await?;
        Ok::<_, Error>((read, revision, stream))
    };
    let (read, revision, mut stream) = match timeout(by.left(), setup).await {
        Ok(Ok(all)) => all,
        Ok(Err(error)) => {
            after(shared, &client, &endpoint, classify(&error)).await;
            return whole_text(&error);
        }
        Err(_elapsed) => {
            shared.endpoints.give_up(&endpoint);
            return format!("{} did not answer", endpoint.url);
        }
    };
    if shared.endpoints.is_stale(read.header()) {
        shared.endpoints.give_up(&endpoint);
        return format!("{} missed an election", endpoint.url);
    }
    if before.are_missing_at(revision) {
        shared.own_writes.wrote(UNKNOWN_REVISION);
        return format!("{} lacks this member's last write", endpoint.url);
    }
    shared.own_writes.settle_revision(before, revision);
    shared.own_writes.copy.replace(revision, shared.entries(&read));
    loop {
        let next = async {
            match *served {
                true => Ok(stream.message().await),
                false => timeout(by.left(), stream.message()).await,
            }
        };
        let message = tokio::select! {
            biased;
            _ = moves.changed() => return "calls use another endpoint now".to_owned(),
            message = next => message,
        };
        let message = match message {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => {
                shared.endpoints.give_up(&endpoint);
                return format!("{} closed the watch", endpoint.url);
            }
            Ok(Err(error)) => {
                after(shared, &client, &endpoint, classify(&error)).await;
                return whole_text(&error);
            }
            Err(_elapsed) => {
                shared.endpoints.give_up(&endpoint);
                return format!("{} did not begin the watch", endpoint.url);
            }
        };
        if message.canceled() {
            let why = message.cancel_reason().to_owned();
            // An expired token is reported by such a message. After a compaction of the history, a new read
            // is enough.
            if message.compact_revision() == 0 {
                const UNAVAILABLE: i32 = 14;
                after(shared, &client, &endpoint, by_status(UNAVAILABLE, &why)).await;
            }
            return format!("{} cancelled the watch: {why}", endpoint.url);
        }
        if shared.endpoints.is_stale(message.header()) {
            shared.endpoints.give_up(&endpoint);
            return format!("{} missed an election", endpoint.url);
        }
        if message.created() && !*served {
            *served = true;
            shared.own_writes.copy.mark_usable();
            wake.send(Change::Everything);
        }
        take_in(shared, wake, &message);
    }
}

/// Applies all events of a message, then notes its revision, so that a reader that waits for it finds them
/// all.
fn take_in(shared: &Shared, wake: &WatchNotifier, message: &WatchResponse) {
    let mut woken = Vec::with_capacity(message.events().len());
    for event in message.events() {
        woken.extend(take_in_one(shared, event));
    }
    if let (Some(header), false) = (message.header(), message.events().is_empty()) {
        shared.own_writes.copy.mark_applied(header.revision());
    }
    for change in woken {
        wake.send(change);
    }
}

fn take_in_one(shared: &Shared, event: &Event) -> Option<Change> {
    let kv = event.kv()?;
    let key = text(kv.key());
    let name = key.strip_prefix(&shared.prefix)?;
    let entry = match event.event_type() {
        EventType::Put => {
            Some(Entry { value: text(kv.value()), version: kv.mod_revision(), lease: kv.lease() })
        }
        EventType::Delete => None,
    };
    let value = entry.as_ref().map(|entry| entry.value.clone());
    let before = shared.own_writes.copy.apply(name, entry).map(|entry| entry.value);
    Change::of(name, before.as_deref(), value.as_deref())
}
