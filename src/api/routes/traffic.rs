//! `GET /events?select=traffic`: what a balancer needs to know of this member, at once after each change. (REST-501)
//!
//! ```text
//!   event: traffic       data: which clients this member serves, the announced switchover, the members
//!   event: switchover    data: a planned change of the leader that has ended, with its times
//! ```
//! The document is made once for each change, whatever the number of listeners. A listener wakes when the agent
//! publishes something, and when the next deadline of the snapshot passes.

use crate::pausing_routers::Registration;
use crate::render::handover;
use crate::render::response_cache::RenderedResponses;
use crate::render::status_document::Positions;
use crate::routes::ApiContext;
use crate::routes::events::{KEEP_ALIVE_INTERVAL, event};
use crate::routes::health::{HealthCheck, HealthInput, check};
use crate::routes::read_request::Query;
use crate::snapshot::Snapshot;
use bytes::Bytes;
use futures::{Stream, stream};
use hathi_dcs::{ClusterView, Lsn, Millis, Timeline, boottime};
use hathi_ha::rules::timeline_origin;
use hathi_ha::switchover::completed::CompletedHandover;
use hathi_rest::cluster::host_and_port;
use hathi_rest::python_json;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Maximum number of routers that listen at the same time. Their connections count for
/// `restapi.max_connections`, too. (REST-507)
pub const MAX_ROUTERS: usize = 128;
/// Minimum time in milliseconds between two events of which only `lag` differs. It changes with every write.
const LAG_INTERVAL_MS: u64 = 1_000;
/// Interval of the comments to a router for which a switchover waits. The second write to a router that died shows its
/// end, and the switchover goes on.
const AWAITED_INTERVAL: Duration = Duration::from_millis(50);

/// The document of the event without `lag`, as far as it changes.
#[derive(Debug, PartialEq)]
struct TrafficStatus {
    address: Option<(String, u16)>,
    writes: bool,
    reads: bool,
    timeline: Timeline,
    switchover: Option<Value>,
    members: Value,
}

/// One state of the document, shared by all listeners.
#[derive(Debug)]
struct TrafficEvent {
    status: TrafficStatus,
    /// The replay lag of a standby in bytes.
    lag: Option<u64>,
    made_at: Millis,
    text: String,
}

/// The last event, and what it was made from.
#[derive(Debug, Default)]
pub struct TrafficCache(Mutex<Option<CachedEvent>>);

#[derive(Debug)]
struct CachedEvent {
    of: Arc<RenderedResponses>,
    /// The time from which it has to be compared again.
    until: Option<Millis>,
    event: Arc<TrafficEvent>,
}

impl TrafficCache {
    /// Returns the event for the state as of `now`, and the next moment at which it may change by itself. The same
    /// event as before means that nothing changed.
    fn at(&self, context: &ApiContext, now: Millis) -> (Arc<TrafficEvent>, Option<Millis>) {
        let prepared = context.responses.at(now);
        let mut cached = self.0.lock();
        let old = match &*cached {
            Some(CachedEvent { of, until, event })
                if Arc::ptr_eq(of, &prepared) && until.is_none_or(|until| now < until) =>
            {
                return (event.clone(), *until);
            }
            Some(cached) => Some(cached.event.clone()),
            None => None,
        };
        let status = TrafficStatus::of(&prepared, now, context);
        let lag = lag(&prepared, now);
        let mut until = prepared.snapshot.next_change(now);
        let event = match old.filter(|old| old.status == status) {
            Some(old) if old.lag == lag => old,
            // The lag changes with every write.
            Some(old) if old.lag.is_some() == lag.is_some() && now < old.lag_is_due() => {
                let due = old.lag_is_due();
                until = Some(until.map_or(due, |until| until.min(due)));
                old
            }
            Some(_) | None => Arc::new(TrafficEvent::new(&prepared.snapshot, status, lag, now)),
        };
        *cached = Some(CachedEvent { of: prepared, until, event: event.clone() });
        (event, until)
    }
}

impl TrafficStatus {
    fn of(prepared: &RenderedResponses, now: Millis, context: &ApiContext) -> Self {
        let (snapshot, pg_status) = (&prepared.snapshot, &prepared.pg_status);
        let query = Query::default();
        let http_metrics = &context.http_metrics;
        let input = HealthInput { query: &query, snapshot, pg_status, now, http_metrics };
        let timeline = pg_status.timeline;
        Self {
            address: host_and_port(&snapshot.conn_url),
            writes: check(HealthCheck::Primary, &input),
            reads: check(HealthCheck::Replica, &input),
            timeline: timeline_origin::shared_timeline(timeline, snapshot.abandoned_timeline),
            switchover: snapshot.handover.as_ref().map(handover::announced),
            members: snapshot.last_view.as_deref().map_or(json!([]), members),
        }
    }
}

/// The members of a view, as clients and routers reach them.
fn members(view: &ClusterView) -> Value {
    let members = view.members.iter().map(|member| {
        let (host, port) = member.data.conn_url.as_deref().and_then(host_and_port).unzip();
        let api_url = member.data.api_url.as_deref();
        json!({ "name": member.name.as_str(), "host": host, "port": port, "api_url": api_url })
    });
    members.collect()
}

/// The replay lag of a standby in bytes; `None`: unknown, or no standby.
fn lag(prepared: &RenderedResponses, now: Millis) -> Option<u64> {
    let Positions::Standby { replayed, .. } = prepared.pg_status.positions else { return None };
    let leader = prepared.snapshot.leader_lsn(now);
    (leader > Lsn(0)).then(|| leader.0.saturating_sub(replayed.0))
}

impl TrafficEvent {
    fn new(snapshot: &Snapshot, status: TrafficStatus, lag: Option<u64>, now: Millis) -> Self {
        let (host, port) = status.address.clone().unzip();
        let document = json!({
            "name": snapshot.me.as_str(),
            "scope": snapshot.scope,
            "host": host,
            "port": port,
            "writes": status.writes,
            "reads": status.reads,
            "timeline": status.timeline,
            "lag": lag,
            "switchover": status.switchover,
            "members": status.members,
        });
        let mut text = String::new();
        event(&mut text, "traffic", &python_json::text(&document));
        Self { status, lag, made_at: now, text }
    }

    /// The time from which another lag alone is worth an event.
    fn lag_is_due(&self) -> Millis {
        self.made_at.plus(LAG_INTERVAL_MS)
    }
}

/// One router, and what was last sent to it.
pub struct TrafficListener {
    context: ApiContext,
    published: watch::Receiver<Arc<Snapshot>>,
    closing: watch::Receiver<bool>,
    registration: Option<Registration>,
    sent: Option<Arc<TrafficEvent>>,
    completed: Option<Arc<CompletedHandover>>,
    _permit: OwnedSemaphorePermit,
}

impl TrafficListener {
    /// `registration`: a switchover waits until this router has paused its clients.
    pub fn new(
        context: &ApiContext,
        permit: OwnedSemaphorePermit,
        registration: Option<Registration>,
    ) -> Self {
        let published = context.responses.published();
        let completed = published.borrow().completed_handover.clone();
        Self {
            context: context.clone(),
            published,
            closing: context.closing.clone(),
            registration,
            sent: None,
            completed,
            _permit: permit,
        }
    }

    /// Waits for news, and returns them; a comment if there are none for a while. `None`: the shutdown has begun.
    async fn next(&mut self) -> Option<Bytes> {
        let asleep = tokio::time::Instant::now();
        loop {
            // Whatever is published from here on wakes the wait below.
            self.published.borrow_and_update();
            let now = boottime();
            let (event, until) = self.context.traffic.at(&self.context, now);
            if let Some(news) = self.news(event) {
                return Some(news);
            }
            let is_awaited = self.published.borrow().handover.is_some()
                && self.registration.as_ref().is_some_and(Registration::is_awaited);
            let interval = if is_awaited { AWAITED_INTERVAL } else { KEEP_ALIVE_INTERVAL };
            let silence = interval.saturating_sub(asleep.elapsed());
            if silence.is_zero() {
                return Some(Bytes::from_static(b":\n\n"));
            }
            let change = until.map(|until| Duration::from_millis(until.since(now)));
            tokio::select! {
                changed = self.published.changed() => changed.ok()?,
                _ = self.closing.changed() => return None,
                () = tokio::time::sleep(change.map_or(silence, |change| change.min(silence))) => {}
            }
        }
    }

    /// Returns what this router has not been told yet.
    fn news(&mut self, event: Arc<TrafficEvent>) -> Option<Bytes> {
        let mut out = String::new();
        if self.sent.as_ref().is_none_or(|sent| !Arc::ptr_eq(sent, &event)) {
            out.push_str(&event.text);
            self.sent = Some(event);
        }
        let completed = self.published.borrow().completed_handover.clone();
        out.push_str(&completed_event(&mut self.completed, completed));
        (!out.is_empty()).then(|| Bytes::from(out))
    }
}

/// Returns the event for a planned change of the leader that has ended since `known`; else nothing. (REST-504)
pub fn completed_event(
    known: &mut Option<Arc<CompletedHandover>>,
    now: Option<Arc<CompletedHandover>>,
) -> String {
    let mut out = String::new();
    if let Some(done) = &now
        && known.as_ref().is_none_or(|known| known.id != done.id)
    {
        event(&mut out, "switchover", &python_json::text(&handover::completed(done)));
    }
    *known = now;
    out
}

pub fn events(
    listener: TrafficListener,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync {
    stream::unfold(listener, |mut listener| async move {
        listener.next().await.map(|news| (Ok(news), listener))
    })
}
