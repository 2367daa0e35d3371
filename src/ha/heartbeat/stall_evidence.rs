//! What a standby knows of a primary whose machine answers, and whose commits may have stopped.
//!
//! A failover helps only if commits do not pass there, and would pass here. WAL that arrives disproves the first. The
//! second is tried, so that nothing moves when all members stall together. Behind a silent agent, an idle server and a
//! stalled one look the same, so the standby gives it work.

use crate::heartbeat::commit_watch::TOLERATED_ROUNDS;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all, ready, select};
use futures::stream::{FuturesUnordered, StreamExt};
use hathi_dcs::{ClusterView, Deadline, Freshness, Lsn, Member};
use hathi_model::fast_failover::ROUNDS;
use hathi_model::heartbeat::WalSample;
use hathi_model::ports::Ports;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::Upstream;
use std::sync::Arc;

/// Rounds that a trial must lie back. When a stall of all members ends, the primary gets that long to go on.
const TRIED_ROUNDS: u64 = ROUNDS - 2;

/// Rounds of a silent agent and no WAL after which a commit is asked for.
const REQUEST_ROUNDS: u64 = 4;

/// The evidence of the present stall.
#[derive(Default)]
pub struct StallEvidence {
    /// The end of this standby's WAL in the last round.
    received: Option<Lsn>,
    /// Rounds in a row in which the agent has not reacted, and no WAL has arrived.
    hung_rounds: u64,
    /// Asks for a commit. It may outlast a round.
    request: Option<Shared<BoxFuture<'static, bool>>>,
    /// The primary gives way, or has hung for too long. The rounds count as if it were silent.
    is_overdue: bool,
    /// Tries whether commits would pass here. It may outlast a round.
    trial: Option<Shared<BoxFuture<'static, bool>>>,
    rounds_since_trial: u64,
}

/// What one round has shown.
#[derive(Clone, Copy, Default)]
pub struct Signs {
    has_wal_arrived: bool,
    has_server_reacted: bool,
}

impl StallEvidence {
    /// Looks for signs of life until `end`, and goes on with the trial.
    pub async fn collect(
        &mut self,
        ports: &Ports,
        view: &Arc<ClusterView>,
        end: Deadline,
    ) -> Signs {
        self.trial.take_if(|trial| trial.peek() == Some(&false));
        if self.is_overdue && self.trial.is_none() {
            let now = ports.clock.now();
            let by = Deadline(now.plus(ROUNDS * end.0.since(now)));
            self.trial = Some(would_commit(ports.clone(), view.clone(), by).boxed().shared());
        }
        if self.hung_rounds == REQUEST_ROUNDS && !self.is_overdue {
            let now = ports.clock.now();
            let by = Deadline(now.plus((TOLERATED_ROUNDS - REQUEST_ROUNDS - 1) * end.0.since(now)));
            self.request = Some(request_commit(ports.clone(), view.clone(), by).boxed().shared());
        }
        let attempts = join_all(self.trial.iter().chain(&self.request).cloned());
        let trial = select(attempts, ports.clock.sleep_until(end.0));
        let (sample, has_server_reacted, _) = futures::join!(
            ports.postgres.sample_wal(end),
            reacts(ports, view.leader_member(), end),
            trial
        );
        self.rounds_since_trial += u64::from(self.has_passed_trial());
        let before = self.received;
        if let WalSample::Standby { received } = sample {
            self.received = Some(received);
        }
        Signs { has_wal_arrived: before.is_some() && self.received > before, has_server_reacted }
    }

    /// Notes a round in which the primary's agent has given way, or was silent while its machine was not. Returns true
    /// if the round counts towards a revocation.
    pub fn note(&mut self, gives_way: bool, signs: Signs) -> bool {
        let has_wal_arrived = signs.has_wal_arrived && !is_mutated(Mutation::IgnoresArrivingWal);
        let is_refused = self.request.as_ref().is_some_and(|it| it.peek() == Some(&false));
        if has_wal_arrived || signs.has_server_reacted && is_refused && !gives_way {
            *self = Self { received: self.received, ..Self::default() };
        } else {
            self.hung_rounds += 1;
            self.is_overdue |= gives_way || self.hung_rounds >= TOLERATED_ROUNDS;
        }
        self.is_overdue
    }

    fn has_passed_trial(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| trial.peek() == Some(&true))
    }

    /// True while only a stall speaks against the primary, and commits are not known to pass here.
    pub fn lacks_trial(&self) -> bool {
        self.is_overdue && !self.has_passed_trial() && !is_mutated(Mutation::RevokesUntried)
    }

    /// True if this evidence does not yet allow a revocation.
    pub fn is_too_young(&self) -> bool {
        self.lacks_trial() || self.has_passed_trial() && self.rounds_since_trial < TRIED_ROUNDS
    }
}

async fn reacts(ports: &Ports, member: Option<&Member>, by: Deadline) -> bool {
    match member.and_then(|member| member.data.conn_url.as_deref()) {
        Some(conn_url) => ports.peers.reacts_to_connection(conn_url, by).await,
        None => false,
    }
}

async fn request_commit(ports: Ports, view: Arc<ClusterView>, by: Deadline) -> bool {
    let Some(Member { name, data }) = view.leader_member() else { return false };
    let (name, conn_url) = (name.clone(), data.conn_url.clone().unwrap_or_default());
    let primary = Upstream { name, conn_url, remote: false, alias: false, lacks_slot: false };
    ports.postgres.request_commit(&primary, by).await
}

/// True if this member may lead, can write, and reaches the DCS, and in strict mode another standby too.
async fn would_commit(ports: Ports, view: Arc<ClusterView>, by: Deadline) -> bool {
    let settings = ports.configuration.settings();
    let may_lead = view.member(&settings.me).is_some_and(|it| it.data.fitness().to_lead().is_ok())
        && ports.promises.current_promise(ports.clock.now()).is_none();
    if !may_lead {
        return false;
    }
    let may_confirm = |member: &&Member| {
        member.name != settings.me
            && Some(&member.name) != view.leader_name()
            && member.data.fitness().to_confirm().is_ok()
    };
    let standbys = view.members.iter().filter(may_confirm).map(|it| reacts(&ports, Some(it), by));
    let standbys: FuturesUnordered<_> = standbys.collect();
    let has_standby = async { !settings.synchronous.strict || standbys.any(ready).await };
    let (sample, can_write, store, has_standby) = futures::join!(
        ports.postgres.sample_wal(by),
        ports.postgres.can_write(by),
        ports.dcs.load(Freshness::Latest, by),
        has_standby
    );
    matches!(sample, WalSample::Standby { .. }) && can_write && store.is_ok() && has_standby
}
