//! The client connections of the floating address, as events.
//!
//! ```text
//!   event: connections         to the other members: those that this holder's server has opened and closed
//!   event: lost_connections    to the router of this machine: those of an earlier holder
//! ```

use crate::context::ApiContext;
use crate::render::response::{KEEP_ALIVE_INTERVAL, event};
use bytes::Bytes;
use futures::{Stream, stream};
use hathi_dcs::boottime;
use hathi_rest::floating_address::{Connection, ConnectionChanges};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Connections in their order.
pub type ConnectionList = Arc<[Connection]>;

/// What the agent knows of the connections.
#[derive(Debug, Default)]
pub struct ClientConnections {
    /// Those of this member's server; `None` while the machine does not hold the address.
    pub own: watch::Sender<Option<ConnectionList>>,
    /// Those that the last change of the holder has left without a server.
    pub lost: watch::Sender<ConnectionList>,
}

/// Returns the events for another member. The first one has all connections, and comes when this machine holds the
/// address.
pub(crate) fn events(
    context: &ApiContext,
    place: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync + use<> {
    let mut own = context.responses.at(boottime()).snapshot.client_connections.own.subscribe();
    own.mark_changed();
    let state = (own, context.closing.clone(), ConnectionList::default(), place);
    stream::unfold(state, |(mut own, mut closing, mut sent, place)| async move {
        let list = tokio::select! {
            changed = own.changed() => changed.ok().map(|()| own.borrow_and_update().clone())?,
            _ = closing.changed() => return None,
            () = tokio::time::sleep(KEEP_ALIVE_INTERVAL) => None,
        };
        let mut text = String::from(":\n\n");
        if let Some(list) = list {
            let changes = serde_json::to_string(&ConnectionChanges::between(&sent, &list)).ok()?;
            event(&mut text, "connections", &changes);
            sent = list;
        }
        Some((Ok(text.into()), (own, closing, sent, place)))
    })
}
