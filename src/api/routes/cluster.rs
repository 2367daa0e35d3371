//! `GET /cluster`: all members as the last view has them. (REST-160)

use crate::render::{handover, response};
use crate::routes::ApiContext;
use crate::routes::read_request::{ReadRequest, readable_under};
use crate::snapshot::Snapshot;
use hathi_dcs::{ClusterView, boottime, is_on};
use hathi_rest::cluster::document;
use hathi_rest::python_json;
use http::StatusCode;
use serde_json::{Map, Value, json};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Response text while the DCS does not answer. (REST-457)
pub const NO_VIEW: &str = "the state of the cluster is unknown: the DCS does not answer";

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    readable_under("cluster")
        .map(move |asked: ReadRequest| {
            let (now, wants_slots) = (boottime(), asked.query.get("slots").map(Value::from));
            let rendered = context.responses.at(now);
            let body = if is_on(wants_slots.as_ref()) {
                let view = rendered.snapshot.valid_view(now);
                view.map(|view| python_json::text(&with_slots(&rendered.snapshot, view)).into())
            } else {
                rendered.cluster()
            };
            let response = match body {
                Some(body) => response::json_bytes(StatusCode::OK, body),
                None => response::text(StatusCode::SERVICE_UNAVAILABLE, NO_VIEW),
            };
            response::for_method(&asked.method, response)
        })
        .boxed()
}

/// Renders the document. The configuration of the view counts here; without one, the active one.
pub fn render(snapshot: &Snapshot, view: &ClusterView) -> Map<String, Value> {
    let config = view.config.as_ref().map_or(&*snapshot.dynamic, |stored| &stored.value);
    let mut document = document(&snapshot.scope, view, config);
    if let Some(handover) = &snapshot.handover {
        // `scope` stays the last key. (REST-160)
        let scope = document.shift_remove("scope");
        document.insert("switchover".into(), handover::announced(handover)); // REST-500
        document.extend(scope.map(|scope| ("scope".to_owned(), scope)));
    }
    document
}

/// Renders the document with what the DCS knows of slots. (REST-531)
fn with_slots(snapshot: &Snapshot, view: &ClusterView) -> Map<String, Value> {
    let mut document = render(snapshot, view);
    let members = document.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten();
    for (shown, member) in members.zip(&view.members) {
        shown["failover_slots"] = json!(member.data.failover_slots);
    }
    let slots = view.status.slots.iter().map(|(name, lsn)| (name.clone(), lsn.0.into()));
    document.insert("slots".into(), Value::Object(slots.collect()));
    document.insert("retain_slots".into(), json!(view.status.retain_slots));
    document
}
