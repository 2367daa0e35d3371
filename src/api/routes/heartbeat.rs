//! `GET /heartbeat`: the question of other members in a fast failover, answered from memory.
//!
//! A ping that fails the access checks does not count, and is answered all the same: a standby that got no answer would
//! take a healthy primary for dead.

use crate::context::ApiContext;
use crate::render::response::{self, ExemptFromEviction};
use crate::routes::caller::{Caller, caller};
use crate::routes::read_request::{ReadRequest, read_requests_under};
use hathi_dcs::{CitusGroup, MemberName, boottime};
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_rest::heartbeat::{HeartbeatDocument, MISSED_BIT, PING_PROTOCOL};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, StatusCode};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use warp::Filter;
use warp::filters::BoxedFilter;
use warp::reply::Response;

/// Time without a ping after which a channel is closed.
const CHANNEL_IDLE_LIMIT: Duration = Duration::from_secs(30);

/// An extension of the response with which a connection changes to [`PING_PROTOCOL`].
#[derive(Clone)]
pub struct PingChannel {
    context: ApiContext,
    caller: Caller,
    from: MemberName,
}

impl PingChannel {
    /// Answers pings until the client is gone or idle, or fails the access checks after a reload. `io` limits the
    /// writes.
    pub async fn serve(self, mut io: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let heartbeats = self.context.responses.at(boottime()).snapshot.heartbeats.clone();
        let (mut frames, mut idle) = ([0; 256], std::pin::pin!(sleep(CHANNEL_IDLE_LIMIT)));
        loop {
            let count = tokio::select! {
                biased;
                count = io.read(&mut frames) => count.ok()?,
                () = &mut idle => return None,
            };
            // The rounds of the earlier ones are over.
            let frame = *frames.get(..count)?.last()?;
            self.caller.authorize(&self.context, "heartbeat").await.ok()?;
            let ping = Ping { from: self.from.clone(), has_missed: frame & MISSED_BIT != 0 };
            let gives_way = heartbeats.answer(Some(ping), boottime()).gives_way;
            io.write_all(&[if gives_way { frame ^ MISSED_BIT } else { frame }]).await.ok()?;
            idle.as_mut().reset(Instant::now() + CHANNEL_IDLE_LIMIT);
        }
    }
}

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    read_requests_under("heartbeat")
        .and(caller())
        .then(move |request: ReadRequest, caller: Caller| {
            let context = context.clone();
            async move {
                let response = respond(&context, &request, &caller).await;
                response::for_method(&request.method, response)
            }
        })
        .boxed()
}

async fn respond(context: &ApiContext, request: &ReadRequest, caller: &Caller) -> Response {
    // All groups of a Citus cluster have one scope, and may have the same names.
    if let Some(meant) = request.query.get("group")
        && meant.parse::<CitusGroup>().ok() != context.responses.at(boottime()).snapshot.citus_group
    {
        return response::text(StatusCode::NOT_FOUND, "Not the group that is meant");
    }
    let has_missed = request.query.get("missed").is_some();
    let ping = request.query.get("from").map(|name| Ping { from: name.into(), has_missed });
    let refuses_ping = ping.is_some() && caller.authorize(context, "heartbeat").await.is_err();
    let ping = ping.filter(|_| !refuses_ping);
    let exemption = ping.is_some().then_some(ExemptFromEviction::Trusted);
    let now = boottime();
    let snapshot = &context.responses.at(now).snapshot;
    // A byte does not name its sender, so only the member that is meant opens a channel.
    let opens_channel = caller.offers(PING_PROTOCOL)
        && request.query.get("scope") == Some(snapshot.settings.scope.as_str())
        && request.query.get("to") == Some(snapshot.settings.me.as_str());
    let channel = ping.clone().filter(|_| opens_channel).map(|Ping { from, .. }| PingChannel {
        context: context.clone(),
        caller: caller.clone(),
        from,
    });
    let heartbeat = Heartbeat { refuses_ping, ..snapshot.heartbeats.answer(ping, now) };
    let document =
        HeartbeatDocument::new(&snapshot.settings.scope, &snapshot.settings.me, heartbeat);
    let mut response = response::json(StatusCode::OK, &document);
    if let Some(channel) = channel {
        response = Response::default();
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PING_PROTOCOL));
        response.extensions_mut().insert(channel);
    }
    if let Some(exemption) = exemption {
        response.extensions_mut().insert(exemption);
    }
    response
}
