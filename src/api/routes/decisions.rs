//! `GET /decisions`: the decisions of the last cycles with their reasons.
//! `GET /decisions/<number>/recording`: the recording of one cycle, for `hathi replay`.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::caller::Caller;
use crate::routes::read_request::{ReadRequest, get_for_caller};
use crate::routes::write_request::denial_response;
use bytes::Bytes;
use hathi_dcs::boottime;
use hathi_rest::decision::DecisionDocument;
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Number of decisions that are returned without `limit`.
const DEFAULT_LIMIT: usize = 20;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get_for_caller(context, "decisions", respond)
}

async fn respond(context: ApiContext, request: ReadRequest, caller: Caller) -> Response {
    let decision_log = context.responses.at(boottime()).snapshot.decision_log.clone();
    let rest = request.path.trim_matches('/').strip_prefix("decisions").unwrap_or_default();
    let mut parts = rest.split('/').filter(|part| !part.is_empty());
    let parts = (parts.next(), parts.next(), parts.next());
    // A recording has the whole dynamic configuration.
    if parts.1 == Some("recording")
        && let Err(denial) = caller.may_read_secrets(&context, "decisions").await
    {
        return denial_response(denial);
    }
    match parts {
        (None, _, _) => {
            let limit = match request.query.get("limit").map(str::parse) {
                None => DEFAULT_LIMIT,
                Some(Ok(limit)) => limit,
                Some(Err(_)) => {
                    return response::text(StatusCode::BAD_REQUEST, "limit is not a number");
                }
            };
            let entries = decision_log.last(limit);
            let documents = entries.iter().map(|entry| DecisionDocument::from(&**entry));
            response::json(StatusCode::OK, &documents.collect::<Vec<_>>())
        }
        (Some(number), suffix, None) => {
            let entry = number.parse().ok().and_then(|number| decision_log.find(number));
            match (entry, suffix) {
                (None, _) => response::text(StatusCode::NOT_FOUND, "this decision is not kept"),
                (Some(decision), None) => {
                    response::json(StatusCode::OK, &DecisionDocument::from(&*decision))
                }
                (Some(decision), Some("recording")) => match &decision.recording {
                    Some(recording) => response::json_bytes(
                        StatusCode::OK,
                        Bytes::copy_from_slice(recording.as_bytes()),
                    ),
                    None => response::text(StatusCode::NOT_FOUND, "its recording is not kept"),
                },
                (Some(_), Some(_)) => response::error_page(StatusCode::NOT_FOUND),
            }
        }
        (Some(_), _, Some(_)) => response::error_page(StatusCode::NOT_FOUND),
    }
}
