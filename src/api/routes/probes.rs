//! `/liveness` and `/readiness`: whether the HA loop makes progress, and whether traffic may be
//! sent to this node.

use crate::context::ApiContext;
use crate::render::response;
use crate::render::status_document::Positions;
use crate::routes::health::{HealthInput, NodeRoles, is_out_of_service, lag_limit};
use crate::routes::read_request::get;
use hathi_dcs::{State, boottime};
use http::StatusCode;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let liveness = get(context, "liveness", |context, _| {
        let now = boottime();
        probe_response(context.responses.at(now).snapshot.is_loop_alive(now))
    });
    let readiness = get(context, "readiness", |context, request| {
        let now = boottime();
        let rendered = context.responses.at(now);
        context.responses.refresh_if_stale(&rendered, now);
        probe_response(is_ready(&HealthInput::new(request, &rendered, now, context)))
    });
    liveness.or(readiness).unify().boxed()
}

fn probe_response(is_healthy: bool) -> Response {
    response::status_only(if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
}

/// True if traffic may be sent to this node. As in Patroni, no tag counts, not even `noloadbalance`.
pub fn is_ready(input: &HealthInput<'_>) -> bool {
    let HealthInput { query, snapshot, pg_status, now, http_metrics } = *input;
    if is_out_of_service(snapshot) {
        return false;
    }
    // In pause without the DCS the role replaces the lease.
    if snapshot.holds_lease(now) && !snapshot.is_isolated
        || NodeRoles::of(snapshot, pg_status, now).primary
    {
        return true;
    }
    if snapshot.postgres.state != State::Running || pg_status.replication_state != Some("streaming")
    {
        return false;
    }
    if snapshot.valid_view(now).is_none() && snapshot.latest_end_lsn().is_none() {
        return snapshot.failsafe_active(now);
    }
    let position = match pg_status.positions {
        Positions::Unknown => return false,
        Positions::Primary { location } => location,
        Positions::Standby { received, .. } if query.get("mode") == Some("write") => received,
        Positions::Standby { replayed, .. } => replayed,
    };
    let limit = match query.condition("lag").map(|text| lag_limit(text, http_metrics)) {
        None => i128::from(snapshot.settings.maximum_lag_on_failover),
        Some(Some(limit)) => i128::from(limit),
        Some(None) => return false,
    };
    // The boundary is inclusive.
    i128::from(snapshot.leader_lsn(now).0) - i128::from(position.0) <= limit
}
