//! Warms the buffers of the next leader before a switchover, while this one still serves.
//!
//! The candidate's agent takes no part, so it may be Patroni, and a cancelled switchover leaves nothing to undo.

use crate::switchover::request;
use crate::task::context::TaskContext;
use crate::task::preparation::show_during;
use hathi_dcs::{Deadline, Member};
use hathi_model::upstream::Upstream;

/// Time in milliseconds by which this may delay a switchover.
const PREWARM_LIMIT_MS: u64 = 10_000;

/// Loads this server's pages on each member that may take over. Only the election shows which one does, unless the
/// operator has named it.
pub async fn warm_successors(context: &TaskContext) {
    let (ports, view) = (&context.ports, &context.view);
    let names = request::possible_successors(&ports.configuration.settings(), view);
    let members: Vec<Upstream> =
        names.iter().filter_map(|name| server_of(view.member(name)?)).collect();
    let by = Deadline(ports.clock.now().plus(PREWARM_LIMIT_MS));
    let work = ports.postgres.prewarm(&members, by);
    show_during(ports, "its successor's buffers are being prewarmed", work).await;
}

fn server_of(member: &Member) -> Option<Upstream> {
    let (name, conn_url) = (member.name.clone(), member.data.conn_url.clone()?);
    Some(Upstream { name, conn_url, remote: false, alias: false, lacks_slot: false })
}
