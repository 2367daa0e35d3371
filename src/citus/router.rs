//! The task that owns the pause of one group, and the row of its primary.

use crate::announcements::Request;
use crate::context::Context;
use crate::pause::{self, FAILOVER_COOLDOWN_MS, Facts, Pause, SHORT_COOLDOWN_MS, Step};
use crate::{plan, recovery, sql};
use hathi_dcs::{Address, CitusGroup, ClusterView, Deadline, boottime};
use hathi_pgclient::session::Session;
use hathi_rest::citus::{CitusEvent, CitusEventKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The time between two reads of the DCS during a pause, whose last event may be lost.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Milliseconds that a read has even at the end of a pause. After a read that is too late, the client of the DCS gives up
/// its connection, which the lease uses too.
const SHORTEST_READ_MS: u64 = 1_000;
/// The longest cooldown in milliseconds while another group is paused. All groups have the shard of a reference table,
/// so that pause may be in the way, and so may the writers that wait for it.
const CONTENDED_COOLDOWN_MS: u64 = 2_000;
/// Milliseconds that the sessions in the way have to end, after their cooldown. One that talks to a dead machine first
/// tries to cancel its statement there, which takes a `tcp_user_timeout`, or minutes with libpq 17.
const TERMINATION_TIMEOUT_MS: u64 = 1_500;
/// Milliseconds that the move of a row may take after its cooldown.
const MOVE_TIMEOUT_MS: u64 = 15_000;

/// Whether the move of a row waits for the sessions that write to the shards of its group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardLocks {
    Take,
    /// This is safe, because the former primary cannot commit once its successor accepts writes.
    Skip,
}

pub(crate) struct Router {
    context: Arc<Context>,
    group: CitusGroup,
    pause: Option<Pause>,
    /// Its open transaction holds the writes.
    session: Option<Session>,
}

impl Router {
    pub fn new(context: Arc<Context>, group: CitusGroup) -> Self {
        Self { context, group, pause: None, session: None }
    }

    pub async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        loop {
            let request = if self.pause.is_some() {
                tokio::time::timeout(POLL_INTERVAL, requests.recv()).await.unwrap_or(Some(None))
            } else {
                requests.recv().await
            };
            let Some(request) = request else { return };
            self.handle(request.as_ref().map(|(event, _)| event)).await;
        }
    }

    async fn handle(&mut self, event: Option<&CitusEvent>) {
        let group = self.group;
        if let Some(CitusEvent { kind, leader, .. }) = event {
            let (leader, kind) = (leader.as_str(), kind.as_str());
            tracing::info!("Citus: {leader:?} of group {group} announces {kind}");
        }
        if self.session.as_ref().is_some_and(Session::is_closed) {
            tracing::warn!("Citus: the session that held the writes to group {group} was ended");
            self.release().await;
        }
        let is_cancelled = event.is_some_and(|event| event.kind == CitusEventKind::CancelDemote);
        let view = if is_cancelled { None } else { self.read_group().await };
        let state = self.context.state();
        let facts = Facts { group, event, view: view.as_ref(), state: &state, now: boottime() };
        match pause::decide(&mut self.pause, &facts) {
            Step::Wait => return,
            Step::Hold { until, cooldown_ms, successor } => {
                let (successor, by) = (successor.as_ref(), Deadline(until));
                let mut held = self.hold(cooldown_ms, successor, by).await;
                // Citus locks one shard after the other, so a transaction that writes to two of them can make the pause
                // the victim of a deadlock. The stop would end that transaction anyway.
                if held.as_ref().is_err_and(|why| sql::is_deadlock(why)) {
                    held = self.hold(SHORT_COOLDOWN_MS, successor, by).await;
                }
                match held {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(why) => {
                        tracing::warn!("Citus: cannot hold the writes to group {group}: {why}");
                    }
                }
            }
            Step::Route(address) => {
                let mut routed = self.route(&address, ShardLocks::Take).await;
                // A session in the way does not end, the update for another group has ended this one, or a row was added.
                if let Err(why) = &routed {
                    tracing::warn!(
                        "Citus: group {group} is moved without the locks of its shards: {why}"
                    );
                    routed = self.route(&address, ShardLocks::Skip).await;
                }
                if let Err(why) = routed {
                    self.context.report(format!("cannot move group {group} to {address}: {why}"));
                }
            }
            Step::Release(why) => {
                tracing::warn!("Citus: the writes to group {group} are no longer held: {why}");
            }
        }
        self.release().await;
    }

    async fn read_group(&self) -> Option<ClusterView> {
        let by = self.context.deadline();
        let end = self.pause.as_ref().map(|it| it.until.max(boottime().plus(SHORTEST_READ_MS)));
        let by = end.map_or(by, |end| by.earlier(Deadline(end)));
        match self.context.dcs.load_groups(Some(self.group), by).await {
            Ok(mut views) => Some(views.remove(&self.group).unwrap_or_default()),
            Err(error) => {
                self.context.report(format!("cannot read group {}: {error}", self.group));
                None
            }
        }
    }

    /// Takes the transaction of the pause, or begins one.
    async fn take_transaction(
        &mut self,
        cooldown_ms: u64,
        by: Deadline,
    ) -> Result<Session, String> {
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let session = self.context.host.open_session(None, None, by).await?;
                // The writers must not wait for the coordinator's standby: its successor repairs the row.
                sql::run(&session, "BEGIN; SET LOCAL synchronous_commit = local", by).await?;
                session
            }
        };
        sql::limit(&session, by).await?;
        let lock_timeout = format!("SET lock_timeout = {}", cooldown_ms + TERMINATION_TIMEOUT_MS);
        sql::run(&session, &lock_timeout, by).await?;
        Ok(session)
    }

    /// Holds the writes until `by` at most. Returns false if there is nothing to hold.
    async fn hold(
        &mut self,
        cooldown_ms: u64,
        successor: Option<&Address>,
        by: Deadline,
    ) -> Result<bool, String> {
        let cooldown_ms = {
            let mut paused = self.context.paused.lock();
            paused.insert(self.group);
            if paused.len() > 1 { cooldown_ms.min(CONTENDED_COOLDOWN_MS) } else { cooldown_ms }
        };
        let session = self.take_transaction(cooldown_ms, by).await?;
        let rows = sql::read_rows(&session, by).await?;
        let primary = plan::primary_row(&rows, self.group);
        let primary = primary.filter(|row| Some(&row.address) != successor);
        if let Some(primary) = primary {
            sql::run(&session, &sql::pause(primary, cooldown_ms), by).await?;
            tracing::info!("Citus: the writes to group {} are held", self.group);
        }
        self.session = Some(session);
        Ok(primary.is_some())
    }

    /// Gives the primary's row this address, and commits the transaction of the pause.
    async fn route(&mut self, address: &Address, locks: ShardLocks) -> Result<(), String> {
        // The sessions in the way of the coordinator's own row are those of a healthy server.
        let cooldown_ms = if self.group.is_coordinator() {
            self.context.state().retry_timeout_ms
        } else {
            FAILOVER_COOLDOWN_MS
        };
        let by = Deadline::in_ms(cooldown_ms + MOVE_TIMEOUT_MS);
        let session = self.take_transaction(cooldown_ms, by).await?;
        let rows = sql::read_rows(&session, by).await?;
        let calls = plan::move_primary(&rows, self.group, address);
        let mut statements: Vec<String> =
            calls.iter().map(|it| sql::call(it, cooldown_ms)).collect();
        if let Some(primary) = plan::primary_row(&rows, self.group)
            && locks == ShardLocks::Skip
        {
            statements = vec![sql::without_shard_locks(primary, &statements)];
        }
        // A worker with Patroni does not ask for it.
        statements.push(format!("NOTIFY {}", recovery::CHANNEL));
        for statement in &statements {
            sql::run(&session, statement, by).await?;
        }
        // COMMIT is sent alone, so that a call which was given up cannot commit later.
        sql::run(&session, "COMMIT", by).await?;
        sql::close(session).await;
        if !calls.is_empty() {
            tracing::info!("Citus: the primary of group {} is now {address}", self.group);
        }
        Ok(())
    }

    async fn release(&mut self) {
        self.pause = None;
        if let Some(session) = self.session.take() {
            sql::close(session).await;
        }
        self.context.paused.lock().remove(&self.group);
    }
}
