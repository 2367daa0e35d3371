//! The health checks: one rule per path, answered from memory.

use crate::context::ApiContext;
use crate::metrics::http_metrics::HttpMetrics;
use crate::render::response;
use crate::render::response_cache::RenderedResponses;
use crate::render::status_document::{Positions, PostgresStatus};
use crate::routes::read_request::{Query, ReadRequest, readable};
use crate::snapshot::Snapshot;
use hathi_config::parse_size;
use hathi_dcs::{Millis, Role, State, Unfit, boottime, is_truthy};
use hathi_model::observation::ServerStatus;
use http::{Method, StatusCode};
use serde_json::Value;
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Answers every readable path that has no route of its own. As in Patroni, an unknown path gets 503 and never 404.
pub fn routes(context: &ApiContext, has_route: fn(&str) -> bool) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    readable(move |first| !has_route(first))
        .map(move |request: ReadRequest| {
            let now = boottime();
            let rendered = context.responses.at(now);
            let rule = HealthCheck::of(&request.path);
            if request.method == Method::GET || rule.needs_positions() {
                context.responses.refresh_if_stale(&rendered, now);
            }
            let healthy = check(rule, &HealthInput::new(&request, &rendered, now, &context));
            let status = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            response::for_method(
                &request.method,
                response::json_bytes(status, rendered.document.clone()),
            )
        })
        .boxed()
}

/// The rule that a path selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    StandbyLeader,
    Leader,
    Primary,
    Replica,
    ReadOnly,
    Health,
    Sync,
    Quorum,
    Async,
    ReadOnlyQuorum,
    ReadOnlySync,
    Never,
}

impl HealthCheck {
    /// Selects the rule for a path. As in Patroni, most rules match a word anywhere in the path: balancers are
    /// configured with paths such as `/healthz`.
    pub fn of(path: &str) -> Self {
        let has = |word: &str| path.contains(word);
        if path == "/" {
            Self::Primary
        } else if has("standby_leader") || has("standby-leader") {
            Self::StandbyLeader
        } else if has("leader") {
            Self::Leader
        } else if has("master") || has("primary") || has("read-write") {
            Self::Primary
        } else if has("replica") {
            Self::Replica
        } else if has("read-only") && !has("sync") && !has("quorum") {
            Self::ReadOnly
        } else if has("health") {
            Self::Health
        } else {
            match path {
                "/sync" | "/synchronous" => Self::Sync,
                "/quorum" => Self::Quorum,
                "/async" | "/asynchronous" => Self::Async,
                "/read-only-quorum" => Self::ReadOnlyQuorum,
                "/read-only-sync" | "/read-only-synchronous" => Self::ReadOnlySync,
                _ => Self::Never,
            }
        }
    }

    /// True if the answer depends on PostgreSQL's WAL position.
    fn needs_positions(self) -> bool {
        match self {
            Self::StandbyLeader | Self::Leader | Self::Primary | Self::Never => false,
            Self::Replica
            | Self::ReadOnly
            | Self::Health
            | Self::Sync
            | Self::Quorum
            | Self::Async
            | Self::ReadOnlyQuorum
            | Self::ReadOnlySync => true,
        }
    }
}

/// The roles that this node can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRoles {
    pub leader: bool,
    pub primary: bool,
    pub standby: bool,
    /// False for the leader of a standby cluster, which does not count as a replica.
    may_be_replica: bool,
}

impl NodeRoles {
    /// Derives the roles from a snapshot as of `now`.
    pub fn of(snapshot: &Snapshot, pg_status: &PostgresStatus, now: Millis) -> Self {
        let none = Self { leader: false, primary: false, standby: false, may_be_replica: true };
        if snapshot.is_paused_without_view(now) {
            // A primary in pause is not demoted, so without the DCS its role decides.
            let primary = pg_status.role == Role::Primary;
            let standby = pg_status.role == Role::StandbyLeader;
            Self {
                leader: primary || standby,
                primary: primary && serves_writes(snapshot),
                standby: standby && !is_out_of_service(snapshot),
                ..none
            }
        } else if snapshot.holds_lease(now) && snapshot.settings.standby_cluster.is_some() {
            let standby = matches!(pg_status.role, Role::Replica | Role::StandbyLeader)
                && !is_out_of_service(snapshot);
            Self { leader: true, primary: false, standby, may_be_replica: false }
        } else if snapshot.holds_lease(now) && !snapshot.is_isolated {
            Self { leader: true, primary: serves_writes(snapshot), ..none }
        } else {
            none
        }
    }
}

/// True if PostgreSQL runs, but has a fault from which only a restart or another member frees its clients: it lets no
/// session in, or it is a primary on a read-only disk. No other problem fails a health check, because a 503 makes
/// balancers close every session.
pub fn is_out_of_service(snapshot: &Snapshot) -> bool {
    let fitness = snapshot.fitness();
    fitness.has(Unfit::Sessions)
        || (snapshot.postgres.is_primary && fitness.has(Unfit::ReadOnlyDisk))
}

/// True if PostgreSQL would accept writes. The lease alone is not enough: PostgreSQL must run as a
/// primary, and stay one. A query that timed out does not prove the opposite, but a server that lets no client in
/// does.
pub fn serves_writes(snapshot: &Snapshot) -> bool {
    let observation = &snapshot.postgres;
    let is_primary = match &observation.server {
        ServerStatus::Primary { .. } => true,
        ServerStatus::Unresponsive(_) => observation.is_primary,
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Standby(_) => false,
    };
    // The last observation may be older than the stop.
    let is_stopping = snapshot.stopping_at.is_some_and(|at| snapshot.observed_at <= at);
    is_primary
        && observation.alive
        && observation.state == State::Running
        && !snapshot.status.demoting
        && !is_stopping
        && !is_out_of_service(snapshot)
}

/// Everything that the answer of a health check or of `/readiness` depends on.
#[derive(Clone, Copy, Debug)]
pub struct HealthInput<'a> {
    pub query: &'a Query,
    pub snapshot: &'a Snapshot,
    pub pg_status: &'a PostgresStatus,
    pub now: Millis,
    /// Counts limits that cannot be read.
    pub http_metrics: &'a HttpMetrics,
}

impl<'a> HealthInput<'a> {
    /// `responses`: those as of `now`.
    pub fn new(
        request: &'a ReadRequest,
        responses: &'a RenderedResponses,
        now: Millis,
        context: &'a ApiContext,
    ) -> Self {
        Self {
            query: &request.query,
            snapshot: &responses.snapshot,
            pg_status: &responses.health_status,
            now,
            http_metrics: &context.http_metrics,
        }
    }
}

/// Evaluates a health check: true for 200, false for 503.
pub fn check(rule: HealthCheck, input: &HealthInput<'_>) -> bool {
    let HealthInput { query, snapshot, pg_status, now, .. } = *input;
    let roles = NodeRoles::of(snapshot, pg_status, now);
    let replica = || roles.may_be_replica && serves_reads(input);
    let view = snapshot.valid_view(now).is_some();
    let tags = || tags_match(query, snapshot);
    match rule {
        HealthCheck::StandbyLeader => roles.standby,
        HealthCheck::Leader => roles.leader,
        HealthCheck::Primary => roles.primary,
        HealthCheck::Replica => replica() && tags(),
        HealthCheck::ReadOnly => (roles.primary || roles.standby || replica()) && tags(),
        HealthCheck::Health => pg_status.state == Some(State::Running) && tags(),
        HealthCheck::Sync => view && pg_status.sync_standby && replica() && tags(),
        HealthCheck::Quorum => view && pg_status.quorum_standby && replica() && tags(),
        HealthCheck::Async => {
            view && !pg_status.sync_standby && !pg_status.quorum_standby && replica() && tags()
        }
        // A primary needs no view to pass.
        HealthCheck::ReadOnlyQuorum => {
            let standby = view && (roles.standby || (pg_status.quorum_standby && replica()));
            (roles.primary || standby) && tags()
        }
        HealthCheck::ReadOnlySync => {
            let standby = view && (roles.standby || (pg_status.sync_standby && replica()));
            (roles.primary || standby) && tags()
        }
        HealthCheck::Never => false,
    }
}

/// True if this node may serve reads as a replica.
fn serves_reads(input: &HealthInput<'_>) -> bool {
    let HealthInput { query, snapshot, pg_status, .. } = *input;
    pg_status.role == Role::Replica
        && pg_status.state == Some(State::Running)
        && !snapshot.settings.tags.get("noloadbalance").is_some_and(is_truthy)
        && !snapshot.status.is_diverged // It would show rows that the cluster does not have.
        && !is_out_of_service(snapshot)
        && !is_lagging(input)
        && query
            .condition("replication_state")
            .is_none_or(|expected| pg_status.replication_state == Some(expected))
}

/// Reads the value of `lag` in bytes, and counts one that is unreadable.
pub fn lag_limit(text: &str, http_metrics: &HttpMetrics) -> Option<i64> {
    const UNITS: [(&str, &str); 5] =
        [("k", "kB"), ("m", "MB"), ("g", "GB"), ("t", "TB"), ("", "B")];
    let in_other_spelling = || {
        let text = text.trim().to_lowercase();
        let number = text.trim_end_matches(char::is_alphabetic);
        let (_, unit) = UNITS.into_iter().find(|(prefix, _)| {
            let rest = text[number.len()..].strip_prefix(prefix);
            rest.is_some_and(|rest| ["", "b", "i", "ib", "byte", "bytes"].contains(&rest))
        })?;
        parse_size(&format!("{number}{unit}"))
    };
    let limit = parse_size(text).or_else(in_other_spelling);
    if limit.is_none() {
        http_metrics.record_invalid_lag(text);
    }
    limit
}

/// True if this node is further behind the leader than `lag` allows, or if that is unreadable.
fn is_lagging(input: &HealthInput<'_>) -> bool {
    let Some(text) = input.query.condition("lag") else { return false };
    let Some(limit) = lag_limit(text, input.http_metrics) else { return true };
    let replayed = match input.pg_status.positions {
        Positions::Standby { replayed, .. } => replayed.0,
        Positions::Primary { .. } | Positions::Unknown => 0,
    };
    let leader = input.snapshot.leader_lsn(input.now).0;
    leader > 0 && i128::from(leader) > i128::from(replayed) + i128::from(limit)
}

/// Every `tag_<name>=<value>` must be one of this node's tags.
fn tags_match(query: &Query, snapshot: &Snapshot) -> bool {
    query.iter().all(|(key, expected)| match key.strip_prefix("tag_") {
        None => true,
        Some(name) => match snapshot.settings.tags.get(name) {
            None | Some(Value::Null) => false,
            Some(Value::String(text)) => text == expected,
            Some(other) => hathi_rest::python_json::text(other).to_lowercase() == expected,
        },
    })
}
