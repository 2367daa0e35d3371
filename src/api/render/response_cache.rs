//! Cache of rendered responses. The status document and the values that the health checks use are
//! computed once per change, so that a response costs only a lookup.

use crate::command::AgentCommand;
use crate::render::status_document::{self, PostgresStatus};
use crate::snapshot::Snapshot;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hathi_dcs::{Millis, boottime};
use hathi_model::observation::{Observation, ServerStatus};
use hathi_rest::python_json;
use hathi_rest::survival::SurvivalDocument;
use parking_lot::Mutex;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

/// Time limit of `GET /patroni` for a new observation of PostgreSQL: the time that the agent has for it
/// ([`AgentCommand::FreshStatus`]) and a little more, so that "PostgreSQL does not answer" arrives.
const OBSERVATION_LIMIT: Duration = Duration::from_millis(700);
/// Refresh interval of `/patroni` under load. Requests do not wait for the refresh.
const REFRESH_INTERVAL_MS: u64 = 20;
/// The greatest age that `/patroni` serves without waiting.
const MAX_AGE_MS: u64 = 50;
/// The greatest age of WAL positions while requests arrive.
const MAX_POSITION_AGE_MS: u64 = 1000;

/// The responses made from one snapshot, valid as long as none of its deadlines passes.
#[derive(Debug)]
pub struct RenderedResponses {
    pub snapshot: Arc<Snapshot>,
    pub pg_status: PostgresStatus,
    /// See [`PostgresStatus::for_health_checks`].
    pub health_status: PostgresStatus,
    /// The status document.
    pub document: Bytes,
    /// `/cluster`, rendered for its first request; `None` inside: no valid view.
    cluster: OnceLock<Option<Bytes>>,
    /// Computed for its first request, like `cluster`.
    survival: OnceLock<Option<SurvivalDocument>>,
    key: RenderKey,
}

/// Everything that the rendering depends on, besides the snapshot's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RenderKey {
    view_is_valid: bool,
    failsafe: bool,
}

impl RenderedResponses {
    /// Renders a snapshot as of `now`.
    pub fn of(snapshot: Arc<Snapshot>, now: Millis) -> Self {
        let key = RenderKey::of(&snapshot, now);
        let pg_status = PostgresStatus::of(&snapshot, now);
        let document =
            Bytes::from(python_json::text(&status_document::render(&snapshot, &pg_status, now)));
        Self {
            health_status: PostgresStatus::for_health_checks(&snapshot, now),
            snapshot,
            pg_status,
            document,
            cluster: OnceLock::new(),
            survival: OnceLock::new(),
            key,
        }
    }

    /// The failures that the cluster survives; `None` without a valid view.
    pub fn survival(&self) -> Option<&SurvivalDocument> {
        let view = self.snapshot.view.as_ref().filter(|_| self.key.view_is_valid);
        self.survival.get_or_init(|| view.map(|(view, _)| SurvivalDocument::of(view))).as_ref()
    }

    /// The response of `/cluster`; `None` without a valid view.
    pub fn cluster(&self) -> Option<Bytes> {
        self.cluster
            .get_or_init(|| {
                let view = self.key.view_is_valid.then_some(self.snapshot.view.as_ref()).flatten();
                view.map(|(view, _)| {
                    Bytes::from(python_json::text(&self.snapshot.cluster_document(view)))
                })
            })
            .clone()
    }
}

impl RenderKey {
    fn of(effective: &Snapshot, now: Millis) -> Self {
        Self {
            view_is_valid: effective.valid_view(now).is_some(),
            failsafe: effective.failsafe_active(now),
        }
    }
}

/// An observation in progress. `end` completes only while a request waits for it, so `task` shows whether the
/// observation is still running.
#[derive(Debug)]
struct RefreshInFlight {
    /// Number of commands that were answered when it began.
    commands: u64,
    task: AbortHandle,
    end: RefreshDone,
}

type RefreshDone = Shared<BoxFuture<'static, ()>>;

/// The rendered responses of this node, shared by all routes.
#[derive(Debug)]
pub struct ResponseCache {
    published: watch::Receiver<Arc<Snapshot>>,
    commands: mpsc::Sender<AgentCommand>,
    /// The published snapshot and the responses rendered from it.
    cached: Mutex<Option<(Arc<Snapshot>, Arc<RenderedResponses>)>>,
    /// An observation of PostgreSQL that is newer than the published one, and when it was
    /// requested.
    newest_observation: Mutex<Option<(Observation, Millis)>>,
    /// The observation in progress, shared by all requests that need one now.
    in_flight: Mutex<Option<RefreshInFlight>>,
    /// Time of the last request for an observation.
    requested_at: Mutex<Millis>,
    /// Number of commands answered so far. The effect of a command is only visible to an
    /// observation that begins later.
    completed_commands: AtomicU64,
    /// Number of these commands that the completed observations cover.
    covered_commands: AtomicU64,
}

impl ResponseCache {
    pub fn new(
        published: watch::Receiver<Arc<Snapshot>>,
        commands: mpsc::Sender<AgentCommand>,
    ) -> Arc<Self> {
        Arc::new(Self {
            published,
            commands,
            cached: Mutex::new(None),
            newest_observation: Mutex::new(None),
            in_flight: Mutex::new(None),
            requested_at: Mutex::new(Millis(0)),
            completed_commands: AtomicU64::new(0),
            covered_commands: AtomicU64::new(0),
        })
    }

    pub fn commands(&self) -> &mpsc::Sender<AgentCommand> {
        &self.commands
    }

    /// A receiver that is notified of every new snapshot.
    pub fn published(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.published.clone()
    }

    /// The responses as of `now`. They include everything that the agent published before this
    /// call.
    pub fn at(&self, now: Millis) -> Arc<RenderedResponses> {
        let published = self.published.borrow().clone();
        let mut cached = self.cached.lock();
        if let Some((source, rendered)) = &*cached
            && Arc::ptr_eq(source, &published)
            && rendered.key == RenderKey::of(&rendered.snapshot, now)
            && !self.has_newer_observation(rendered.snapshot.observed_at)
        {
            return rendered.clone();
        }
        let effective = self.with_newest_observation(&published);
        let rendered = Arc::new(RenderedResponses::of(effective, now));
        *cached = Some((published, rendered.clone()));
        rendered
    }

    fn has_newer_observation(&self, than: Millis) -> bool {
        self.newest_observation.lock().as_ref().is_some_and(|(_, at)| *at > than)
    }

    fn with_newest_observation(&self, published: &Arc<Snapshot>) -> Arc<Snapshot> {
        match &*self.newest_observation.lock() {
            Some((observation, at)) if *at > published.observed_at => {
                let mut snapshot = Snapshot::clone(published);
                snapshot.set_postgres(observation, *at);
                Arc::new(snapshot)
            }
            Some(_) | None => published.clone(),
        }
    }

    /// Starts an observation in the background if the last one is old. The caller does not wait;
    /// the next request sees the result.
    pub fn refresh_if_stale(self: &Arc<Self>, rendered: &RenderedResponses, now: Millis) {
        if now.since(rendered.snapshot.observed_at) > MAX_POSITION_AGE_MS
            && now.since(*self.requested_at.lock()) > MAX_POSITION_AGE_MS
        {
            drop(self.start_observation(now));
        }
    }

    /// Records that a command was carried out, or may have been.
    pub fn record_command_done(&self) {
        self.completed_commands.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns responses that are at most 50 ms old and include the effect of every answered
    /// command, and everything that the agent noticed. The first request after an idle period waits
    /// for a new observation; under load, observations run in the background.
    pub async fn after_recent_observation(self: &Arc<Self>) -> Arc<RenderedResponses> {
        let now = boottime();
        let rendered = self.at(now);
        let commands = self.completed_commands.load(Ordering::Acquire);
        let age = now.since(rendered.snapshot.observed_at);
        // If PostgreSQL does not answer, one request has already waited for it, and later ones need
        // not.
        let is_unresponsive =
            matches!(rendered.snapshot.postgres.server, ServerStatus::Unresponsive(_));
        let max_age_ms = if is_unresponsive { MAX_POSITION_AGE_MS } else { MAX_AGE_MS };
        if self.covered_commands.load(Ordering::Acquire) >= commands && age <= max_age_ms {
            if age >= REFRESH_INTERVAL_MS {
                drop(self.start_observation(now));
            }
            return rendered;
        }
        match self.refresh_in_flight() {
            Some((covered, end)) if covered >= commands => self.within_deadline(end).await,
            Some(_) | None => self.after_new_observation().await,
        }
    }

    /// Returns responses from an observation that began after this call; after the deadline, from
    /// what is known then. For clients that decide by them: other members in a leader race.
    pub async fn after_new_observation(self: &Arc<Self>) -> Arc<RenderedResponses> {
        self.within_deadline(async {
            // PostgreSQL may have answered the observation in progress before this call.
            if let Some((_, end)) = self.refresh_in_flight() {
                end.await;
            }
            self.start_observation(boottime()).await;
        })
        .await
    }

    /// As [`Self::after_new_observation`], a moment later. All callers together cause no more observations than the
    /// other readers of `/patroni` do.
    pub async fn after_paced_observation(self: &Arc<Self>) -> Arc<RenderedResponses> {
        let arrived = boottime();
        tokio::time::sleep(Duration::from_millis(REFRESH_INTERVAL_MS)).await;
        let has_begun = *self.requested_at.lock() > arrived;
        match (has_begun, self.refresh_in_flight()) {
            (true, Some((_, end))) => self.within_deadline(end).await,
            (true, None) => self.at(boottime()),
            (false, _) => self.after_new_observation().await,
        }
    }

    async fn within_deadline(
        &self,
        observation: impl Future<Output = ()>,
    ) -> Arc<RenderedResponses> {
        // After the deadline, the last known responses count.
        let _ = tokio::time::timeout(OBSERVATION_LIMIT, observation).await;
        self.at(boottime())
    }

    /// The observation in progress: how many commands it covers, and its end.
    fn refresh_in_flight(&self) -> Option<(u64, RefreshDone)> {
        let in_flight = self.in_flight.lock();
        let refresh = in_flight.as_ref().filter(|refresh| !refresh.task.is_finished())?;
        Some((refresh.commands, refresh.end.clone()))
    }

    /// Starts an observation, or joins the one in progress.
    fn start_observation(self: &Arc<Self>, now: Millis) -> RefreshDone {
        let mut in_flight = self.in_flight.lock();
        if let Some(refresh) = &*in_flight
            && !refresh.task.is_finished()
        {
            return refresh.end.clone();
        }
        *self.requested_at.lock() = now;
        let commands = self.completed_commands.load(Ordering::Acquire);
        // An observation that begins in the same millisecond as the published one is still the
        // later one.
        let now = now.max(self.published.borrow().observed_at.plus(1));
        let responses = Arc::clone(self);
        // A task of its own: the first client may disconnect, and the others still get their
        // response.
        let task =
            hathi_tasks::spawn(async move { responses.request_observation(now, commands).await });
        let handle = task.abort_handle();
        let end = async move {
            let _ = task.await;
        }
        .boxed()
        .shared();
        *in_flight = Some(RefreshInFlight { commands, task: handle, end: end.clone() });
        end
    }

    async fn request_observation(&self, now: Millis, commands: u64) {
        let (reply, answer) = oneshot::channel();
        let request = async {
            self.commands.send(AgentCommand::FreshStatus { reply }).await.ok()?;
            answer.await.ok()
        };
        if let Ok(Some(observation)) = tokio::time::timeout(OBSERVATION_LIMIT, request).await {
            let mut newest_observation = self.newest_observation.lock();
            // Two observations within one millisecond still need different times.
            let at = newest_observation.as_ref().map_or(now, |(_, before)| now.max(before.plus(1)));
            *newest_observation = Some((observation, at));
            drop(newest_observation);
            self.covered_commands.fetch_max(commands, Ordering::AcqRel);
        }
    }
}
