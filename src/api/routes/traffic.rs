//! `GET /events?select=traffic`: what a balancer needs to know of this member, at once after each change.
//!
//! ```text
//!   event: traffic       data: which clients this member serves, the announced switchover, the members
//!   event: switchover    data: a planned change of the leader that has ended, with its times
//! ```
//! The document is made once for each change, whatever the number of listeners. A listener wakes when the agent
//! publishes something, and when the next deadline of the snapshot passes.

use crate::context::ApiContext;
use crate::pausing_routers::Registration;
use crate::render::response::{KEEP_ALIVE_INTERVAL, event};
use crate::render::response_cache::RenderedResponses;
use crate::render::status_document::Positions;
use crate::routes::connections::ConnectionList;
use crate::routes::health::{HealthCheck, HealthInput, check};
use crate::routes::read_request::Query;
use crate::snapshot::Snapshot;
use bytes::Bytes;
use futures::{Stream, stream};
use hathi_dcs::{Lsn, Millis, Timeline, boottime};
use hathi_ha::{CompletedHandover, HandoverMember};
use hathi_rest::cluster::host_and_port;
use hathi_rest::floating_address::LOST_EVENT;
use hathi_rest::python_json;
use hathi_rest::traffic::{
    CompletedSwitchover, ListedMember, SwitchoverMember, SwitchoverSteps, TrafficDocument,
};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// Minimum time in milliseconds between two events of which only `lag` differs. It changes with every write.
const LAG_INTERVAL_MS: u64 = 1_000;
/// Interval of the comments to a router for which a switchover waits. The second write to a router that died shows its
/// end, and the switchover goes on.
const AWAITED_INTERVAL: Duration = Duration::from_millis(50);

/// One state of the document, shared by all listeners.
#[derive(Debug)]
struct TrafficEvent {
    /// The document without `lag`.
    status: TrafficDocument,
    /// The replay lag of a standby in bytes.
    lag: Option<u64>,
    created_at: Millis,
    text: String,
}

/// The last event, and what it was made from.
#[derive(Debug, Default)]
pub struct TrafficCache(Mutex<Option<CachedEvent>>);

#[derive(Debug)]
struct CachedEvent {
    source: Arc<RenderedResponses>,
    /// The time from which it has to be compared again.
    until: Option<Millis>,
    event: Arc<TrafficEvent>,
}

impl TrafficCache {
    /// Returns the event for the state as of `now`, and the next moment at which it may change by itself. The same
    /// event as before means that nothing changed.
    fn at(&self, context: &ApiContext, now: Millis) -> (Arc<TrafficEvent>, Option<Millis>) {
        let rendered = context.responses.at(now);
        let mut cached = self.0.lock();
        let old = match &*cached {
            Some(CachedEvent { source, until, event })
                if Arc::ptr_eq(source, &rendered) && until.is_none_or(|until| now < until) =>
            {
                return (event.clone(), *until);
            }
            Some(cached) => Some(cached.event.clone()),
            None => None,
        };
        let status = document_without_lag(&rendered, now, context);
        let lag = replay_lag(&rendered, now);
        let mut until = rendered.snapshot.next_change(now);
        let event = match old.filter(|old| old.status == status) {
            Some(old) if old.lag == lag => old,
            // The lag changes with every write.
            Some(old) if old.lag.is_some() == lag.is_some() && now < old.lag_is_due() => {
                let due = old.lag_is_due();
                until = Some(until.map_or(due, |until| until.min(due)));
                old
            }
            Some(_) | None => Arc::new(TrafficEvent::new(status, lag, now)),
        };
        *cached = Some(CachedEvent { source: rendered, until, event: event.clone() });
        (event, until)
    }
}

fn document_without_lag(
    rendered: &RenderedResponses,
    now: Millis,
    context: &ApiContext,
) -> TrafficDocument {
    let (snapshot, pg_status) = (&rendered.snapshot, &rendered.health_status);
    let query = Query::default();
    let http_metrics = &context.http_metrics;
    let input = HealthInput { query: &query, snapshot, pg_status, now, http_metrics };
    let (host, port) = host_and_port(&snapshot.settings.conn_url).unzip();
    let abandoned = snapshot.status.abandoned_timeline;
    let timeline = pg_status.timeline.map(|it| hathi_ha::shared_timeline(it, abandoned));
    // Before its first cycle a leader has no lease yet. With a view, its router would take it for deposed.
    let view = snapshot.last_view.iter().filter(|_| !snapshot.status.line.is_empty());
    let members = view.flat_map(|view| &view.members).map(|member| {
        let (host, port) = member.data.conn_url.as_deref().and_then(host_and_port).unzip();
        ListedMember { name: member.name.clone(), host, port, api_url: member.data.api_url.clone() }
    });
    let writes = check(HealthCheck::Primary, &input);
    TrafficDocument {
        name: snapshot.settings.me.clone(),
        scope: snapshot.settings.scope.clone(),
        citus_group: snapshot.citus_group,
        host,
        port,
        writes,
        reads: check(HealthCheck::Replica, &input),
        primary_until: primary_until(&input, writes).map(|until| until.0),
        timeline: Some(Timeline::to_wire(timeline)),
        lag: None,
        switchover: snapshot.handover.clone().map(Into::into),
        members: members.collect(),
    }
}

/// Returns the end of the time for which this machine may have the floating address.
fn primary_until(input: &HealthInput<'_>, writes: bool) -> Option<Millis> {
    let HealthInput { snapshot, now, .. } = *input;
    if writes && snapshot.is_paused_without_view(now) {
        // The address must not lapse with the last lease. The time follows the HA loop, and ends with a frozen agent
        // too.
        return Some(snapshot.status.observed_at.plus(snapshot.settings.timing.ttl_ms()));
    }
    // A leader that has lost the DCS may be cut off. And only the view shows that an agent that ends has released its
    // lock, because no cycle follows.
    let leader = snapshot.valid_view(now).and_then(|view| view.leader_name());
    let is_undisputed = check(HealthCheck::Leader, input)
        && leader == Some(&snapshot.settings.me)
        && snapshot.settings.standby_cluster.is_none();
    snapshot.leader_until.filter(|_| writes || is_undisputed)
}

/// The replay lag of a standby in bytes; `None`: unknown, or no standby.
fn replay_lag(rendered: &RenderedResponses, now: Millis) -> Option<u64> {
    let Positions::Standby { replayed, .. } = rendered.health_status.positions else { return None };
    let leader = rendered.snapshot.leader_lsn(now);
    (leader > Lsn(0)).then(|| leader.0.saturating_sub(replayed.0))
}

impl TrafficEvent {
    fn new(status: TrafficDocument, lag: Option<u64>, now: Millis) -> Self {
        let document = TrafficDocument { lag, ..status.clone() };
        let mut text = String::new();
        event(&mut text, "traffic", &python_json::text(&document));
        Self { status, lag, created_at: now, text }
    }

    /// The time from which another lag alone is worth an event.
    fn lag_is_due(&self) -> Millis {
        self.created_at.plus(LAG_INTERVAL_MS)
    }
}

/// One router, and what was last sent to it.
pub struct TrafficListener {
    context: ApiContext,
    cache: Arc<TrafficCache>,
    published: watch::Receiver<Arc<Snapshot>>,
    closing: watch::Receiver<bool>,
    /// Only a router on this machine is told the addresses of clients.
    is_local: bool,
    lost: watch::Receiver<ConnectionList>,
    registration: Option<Registration>,
    last_sent: Option<Arc<TrafficEvent>>,
    completed: Option<Arc<CompletedHandover>>,
    _permit: OwnedSemaphorePermit,
}

impl TrafficListener {
    /// `registration`: a switchover waits until this router has paused its clients.
    pub fn new(
        context: &ApiContext,
        cache: Arc<TrafficCache>,
        permit: OwnedSemaphorePermit,
        registration: Option<Registration>,
        is_local: bool,
    ) -> Self {
        let published = context.responses.published();
        let completed = published.borrow().completed_handover.clone();
        let lost = published.borrow().client_connections.lost.subscribe();
        Self {
            is_local,
            lost,
            context: context.clone(),
            cache,
            published,
            closing: context.closing.clone(),
            registration,
            last_sent: None,
            completed,
            _permit: permit,
        }
    }

    /// Waits for news, and returns them; a comment if there are none for a while. `None`: the shutdown has begun.
    async fn next(&mut self) -> Option<Bytes> {
        let waiting_since = tokio::time::Instant::now();
        loop {
            // Whatever is published from here on wakes the wait below.
            self.published.borrow_and_update();
            let now = boottime();
            let (traffic, until) = self.cache.at(&self.context, now);
            if let Some(events) = self.render_new_events(traffic) {
                return Some(events);
            }
            let is_awaited = self.published.borrow().handover.is_some()
                && self.registration.as_ref().is_some_and(Registration::is_awaited);
            let interval = if is_awaited { AWAITED_INTERVAL } else { KEEP_ALIVE_INTERVAL };
            let until_keep_alive = interval.saturating_sub(waiting_since.elapsed());
            if until_keep_alive.is_zero() {
                return Some(Bytes::from_static(b":\n\n"));
            }
            let change = until.map(|until| Duration::from_millis(until.since(now)));
            tokio::select! {
                changed = self.published.changed() => changed.ok()?,
                _ = self.closing.changed() => return None,
                Ok(()) = self.lost.changed(), if self.is_local => {
                    let mut text = String::new();
                    event(&mut text, LOST_EVENT, &serde_json::to_string(&*self.lost.borrow_and_update()).ok()?);
                    return Some(text.into());
                }
                () = tokio::time::sleep(change.map_or(until_keep_alive, |change| change.min(until_keep_alive))) => {}
            }
        }
    }

    /// Returns what this router has not been told yet.
    fn render_new_events(&mut self, event: Arc<TrafficEvent>) -> Option<Bytes> {
        let mut out = String::new();
        if self.last_sent.as_ref().is_none_or(|last_sent| !Arc::ptr_eq(last_sent, &event)) {
            out.push_str(&event.text);
            self.last_sent = Some(event);
        }
        let completed = self.published.borrow().completed_handover.clone();
        out.push_str(&render_completed_switchover(&mut self.completed, completed));
        (!out.is_empty()).then(|| Bytes::from(out))
    }
}

/// Returns the event for a planned change of the leader that has ended since `last_sent`; else nothing.
pub fn render_completed_switchover(
    last_sent: &mut Option<Arc<CompletedHandover>>,
    now: Option<Arc<CompletedHandover>>,
) -> String {
    let mut out = String::new();
    if let Some(handover) = &now
        && last_sent.as_ref().is_none_or(|last_sent| last_sent.id != handover.id)
    {
        let member = |member: &HandoverMember| {
            let (host, port) = member.conn_url.as_deref().and_then(host_and_port).unzip();
            SwitchoverMember { name: member.name.to_string(), host, port }
        };
        let document = CompletedSwitchover {
            id: handover.id.clone(),
            at: handover.at.clone(),
            reason: handover.reason.clone(),
            from: member(&handover.from),
            to: member(&handover.to),
            steps_ms: SwitchoverSteps(handover.times),
            without_writes_ms: handover.times.without_writes_ms(),
        };
        event(&mut out, "switchover", &python_json::text(&document));
    }
    *last_sent = now;
    out
}

pub fn events(
    listener: TrafficListener,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync {
    stream::unfold(listener, |mut listener| async move {
        listener.next().await.map(|events| (Ok(events), listener))
    })
}
