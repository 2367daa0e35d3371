//! `GET /cluster`: all members as the last view has them.

use crate::context::ApiContext;
use crate::render::response;
use crate::render::response_cache::RenderedResponses;
use crate::routes::read_request::get;
use hathi_dcs::{ClusterView, boottime, is_on};
use hathi_rest::cluster::{
    ClusterDocument, FastFailoverDocument, members_without_record, records_of,
};
use hathi_rest::python_json;
use http::StatusCode;
use serde_json::Value;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Response text while the DCS does not answer.
pub const NO_VIEW_MESSAGE: &str = "the state of the cluster is unknown: the store does not answer";

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get(context, "cluster", |context, request| {
        let (now, wants_slots) = (boottime(), request.query.get("slots").map(Value::from));
        let rendered = context.responses.at(now);
        let body = if is_on(wants_slots.as_ref()) {
            let view = rendered.snapshot.valid_view(now);
            view.map(|view| python_json::text(&with_slots(&rendered, view)).into())
        } else {
            rendered.cluster()
        };
        match body {
            Some(body) => response::json_bytes(StatusCode::OK, body),
            None => response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW_MESSAGE),
        }
    })
}

/// Returns the document with what the DCS knows of slots, of fast failover and of operations, and with the
/// failures that the cluster survives.
fn with_slots(rendered: &RenderedResponses, view: &ClusterView) -> ClusterDocument {
    let mut document = rendered.snapshot.cluster_document(view);
    for (entry, member) in document.members.iter_mut().zip(&view.members) {
        entry.failover_slots = Some(member.data.failover_slots.clone());
    }
    let slots = view.status.slots.iter().map(|(name, lsn)| (name.clone(), lsn.0));
    document.slots = Some(slots.collect());
    document.retain_slots = Some(view.status.retain_slots.clone());
    document.gone_members = members_without_record(view).into_iter().map(|it| it.name).collect();
    document.fast_failover = FastFailoverDocument::of(view);
    document.operation = view.operation.as_ref().map(|stored| stored.value.clone());
    document.operation.iter_mut().for_each(hathi_model::backup::hide_output);
    document.survival = rendered.survival().cloned();
    document.records = records_of(view);
    document
}
