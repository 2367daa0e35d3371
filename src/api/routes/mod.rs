//! The routes: one file per group of endpoints. [`read_request`] accepts requests that read, and
//! [`write_request`] requests that change something. A read that leaves a trace or takes a limited place asks
//! [`caller`] first.

pub mod caller;
pub mod cluster;
pub mod config;
pub mod connections;
pub mod decisions;
pub mod event_log;
pub mod events;
pub mod failsafe;
pub mod health;
pub mod heartbeat;
pub mod history;
pub(crate) mod metrics;
pub mod mpp;
pub mod namesake;
pub mod openapi;
pub mod page_lsns;
pub mod probes;
pub mod read_request;
pub mod restart;
pub mod settings;
pub mod status;
pub mod switchover;
pub mod traffic;
pub mod ui;
pub mod upgrade_bundle;
pub mod write_request;

use crate::context::ApiContext;
use crate::metrics::http_metrics::HttpMetrics;
use crate::render::response;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// A group of endpoints that one file answers.
struct RouteGroup {
    /// First segments of the paths that GET, HEAD and OPTIONS may ask.
    reads: &'static [&'static str],
    /// First segments that only other methods may ask.
    writes: &'static [&'static str],
    routes: fn(&ApiContext) -> BoxedFilter<(Response,)>,
}

/// All endpoints but the health checks. The filter tree, the labels of the metrics, and what counts as a health
/// check follow from this list, so that a new route cannot be forgotten in one of them.
const ROUTE_GROUPS: &[RouteGroup] = &[
    RouteGroup { reads: &["liveness", "readiness"], writes: &[], routes: probes::routes },
    RouteGroup { reads: &["patroni"], writes: &[], routes: status::routes },
    RouteGroup { reads: &["heartbeat"], writes: &[], routes: heartbeat::routes },
    RouteGroup { reads: &["cluster"], writes: &[], routes: cluster::routes },
    RouteGroup { reads: &["history"], writes: &[], routes: history::routes },
    RouteGroup { reads: &["event-log"], writes: &[], routes: event_log::routes },
    RouteGroup { reads: &["decisions"], writes: &[], routes: decisions::routes },
    RouteGroup { reads: &["config"], writes: &[], routes: config::routes },
    RouteGroup {
        reads: &["settings", "profile", "transactions"],
        writes: &[],
        routes: settings::routes,
    },
    RouteGroup { reads: &["failsafe"], writes: &[], routes: failsafe::routes },
    RouteGroup { reads: &["metrics"], writes: &[], routes: metrics::routes },
    RouteGroup {
        reads: &[],
        writes: &["switchover", "failover", "reload", "sigterm"],
        routes: switchover::routes,
    },
    RouteGroup { reads: &[], writes: &["restart", "reinitialize"], routes: restart::routes },
    RouteGroup { reads: &[], writes: &["namesake"], routes: namesake::routes },
    RouteGroup { reads: &[], writes: &["page_lsns"], routes: page_lsns::routes },
    RouteGroup { reads: &[], writes: &["upgrade_bundle"], routes: upgrade_bundle::routes },
    RouteGroup { reads: &[], writes: &["citus", "mpp"], routes: mpp::routes },
    RouteGroup { reads: &["events"], writes: &[], routes: events::routes },
    RouteGroup { reads: &["openapi.json"], writes: &[], routes: openapi::routes },
    RouteGroup { reads: &["ui"], writes: &[], routes: ui::routes },
];

/// Returns whether a route of its own answers readers of this first segment of a path. Every other path is a
/// health check for them.
pub fn is_readable(segment: &str) -> bool {
    ROUTE_GROUPS.iter().any(|group| group.reads.contains(&segment))
}

/// First segments of all endpoints: those with readers first.
pub fn segments() -> impl Iterator<Item = &'static str> {
    let reads = ROUTE_GROUPS.iter().flat_map(|group| group.reads);
    reads.chain(ROUTE_GROUPS.iter().flat_map(|group| group.writes)).copied()
}

/// Returns the counters for these endpoints.
pub(crate) fn http_metrics() -> HttpMetrics {
    HttpMetrics::new(segments(), is_readable)
}

/// Builds the filter tree. The health checks come first, because they are asked most.
pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let groups = ROUTE_GROUPS.iter().map(|group| (group.routes)(context));
    groups
        .fold(health::routes(context, is_readable), |tree, group| tree.or(group).unify().boxed())
        // Every other request, before any access check.
        .or(warp::method().map(|method: http::Method| response::unsupported_method(&method)))
        .unify()
        .boxed()
}
