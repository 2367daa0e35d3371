//! Finds the receivers for which the stop of a leader would wait in vain.
//!
//! PostgreSQL waits for a dead machine until `wal_sender_timeout`, and for a slow receiver without a limit.

use crate::peers::has_sign_of_life;
use crate::rules::sync::{active_record, is_requested};
use crate::switchover::request::{
    is_manual_failover, possible_successors, wait_for_caught_up_member,
};
use crate::task::context::TaskContext;
use futures::future::{FutureExt, join_all};
use futures::stream::{self, BoxStream, StreamExt};
use hathi_dcs::{Deadline, Lsn, Member, MemberName};
use hathi_model::effects::AbandonedReceivers;
use hathi_model::fast_failover::{ROUNDS, longest_round_trip_ms, round_length_ms};

/// Yields after each round the members that are silent: neither their agent nor their PostgreSQL answers. A stop that
/// ends within the first round asks no member.
pub fn watch_members(context: &TaskContext) -> BoxStream<'_, Vec<MemberName>> {
    let (ports, view) = (&context.ports, &context.view);
    let settings = ports.configuration.settings();
    let round_ms =
        round_length_ms(settings.fast_failover_timeout_ms, longest_round_trip_ms(view, None));
    let others = view.members.iter().filter(|member| member.name != settings.me);
    let missed: Vec<(&Member, u64)> = others.map(|member| (member, 0)).collect();
    let first = (missed, ports.clock.now().plus(round_ms));
    let rounds = stream::unfold(first, move |(mut missed, begin)| async move {
        ports.clock.sleep_until(begin).await;
        let end = Deadline(ports.clock.now().plus(round_ms));
        let mut requests = Vec::new();
        for (member, rounds) in &mut missed {
            requests.push(async move {
                *rounds = if has_sign_of_life(ports, member, end).await { 0 } else { *rounds + 1 };
                // The member may have led the DCS, and no pings show its death during a switchover.
                if *rounds > 1 {
                    ports.dcs.report_silent(&member.name, *rounds * round_ms);
                }
            });
        }
        join_all(requests).await;
        let silent = missed.iter().filter(|(_, rounds)| *rounds >= ROUNDS);
        Some((silent.map(|(member, _)| member.name.clone()).collect(), (missed, end.0)))
    });
    rounds.boxed()
}

/// Runs the stop of a leader that keeps its lock, and gives up each member that falls silent meanwhile.
pub async fn abandon_silent_during<T>(context: &TaskContext, stop: impl Future<Output = T>) -> T {
    let (mut stop, mut rounds) = (std::pin::pin!(stop.fuse()), watch_members(context).fuse());
    let mut watch = ReceiverWatch::new(context, false);
    loop {
        futures::select_biased! {
            stopped = stop => return stopped,
            silent = rounds.select_next_some() => watch.on_round(silent, Succession::Assured),
        }
    }
}

/// Waits until a successor has the WAL up to `lsn`, with or without votes. A silent member casts none, and the answer of
/// this member replaces it after the stop.
pub async fn wait_for_any_successor(context: &TaskContext, lsn: Lsn) {
    let mut view = (*context.view).clone();
    view.sync.iter_mut().for_each(|record| record.value.quorum = 0);
    wait_for_caught_up_member(&context.ports, &view, lsn).await;
}

/// What the stop has seen of its successors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Succession {
    /// None is known to have the last WAL.
    Open,
    /// One has it, or this member stays the leader. The lock is not released.
    Assured,
    /// One has it, and the lock is released.
    Released,
    /// That was a while ago.
    Overdue,
}

/// The receivers that one stop has given up.
pub struct ReceiverWatch<'a> {
    context: &'a TaskContext,
    /// This server starts again after the stop: as the leader if need be, or else as a standby.
    starts_again: bool,
    abandoned: AbandonedReceivers,
}

impl<'a> ReceiverWatch<'a> {
    pub fn new(context: &'a TaskContext, starts_again: bool) -> Self {
        Self { context, starts_again, abandoned: AbandonedReceivers::default() }
    }

    /// Takes over the result of a round.
    pub fn on_round(&mut self, mut silent: Vec<MemberName>, succession: Succession) {
        // A silent successor may only be cut off for a moment, and would then lead without the last commits.
        if succession == Succession::Open && !self.may_give_up_successors() {
            let successors = self.successors();
            silent.retain(|name| !successors.contains(name));
        }
        let before = self.abandoned.clone();
        // A member that answers again cannot connect to a server that stops.
        self.abandoned.silent.extend(silent.into_iter().filter(|it| !before.silent.contains(it)));
        self.abandoned.all =
            succession == Succession::Overdue && self.starts_again && self.is_needed_for_commits();
        if self.abandoned != before {
            self.context.ports.postgres.abandon_receivers(&self.abandoned);
        }
    }

    fn successors(&self) -> Vec<MemberName> {
        possible_successors(&self.context.ports.configuration.settings(), &self.context.view)
    }

    /// True if this server can lead again, and no election would lose a confirmed commit. To keep the lock is not enough
    /// for that, because this agent may be stopped at any moment.
    fn may_give_up_successors(&self) -> bool {
        let (settings, view) = (self.context.ports.configuration.settings(), &self.context.view);
        self.starts_again
            && !settings.pause
            && active_record(&settings, view).is_some()
            && view.status.do_commits_wait()
            && !view.pending_failover().is_some_and(|it| is_manual_failover(&it.value))
    }

    /// True if a member that may take over was given up, and no other one streamed. It may come back without the last WAL.
    pub fn has_lost_all_successors(&self, succession: Succession) -> bool {
        let (successors, view) = (self.successors(), &self.context.view);
        let is_lost = |name: &MemberName| self.abandoned.silent.contains(name);
        let streams = |name| view.member(name).is_some_and(|member| member.data.is_streaming());
        let is_none_left = successors.iter().all(|it| is_lost(it) || !streams(it));
        succession == Succession::Open && is_none_left && successors.iter().any(is_lost)
    }

    /// True if the successor has too few standbys without this server.
    fn is_needed_for_commits(&self) -> bool {
        let settings = self.context.ports.configuration.settings();
        let can_confirm = |Member { name, data }: &&Member| {
            *name != settings.me
                && data.is_streaming()
                && data.fitness().to_confirm().is_ok()
                && !self.abandoned.silent.contains(name)
        };
        let with_successor = self.context.view.members.iter().filter(can_confirm).count();
        is_requested(&settings) && with_successor <= settings.synchronous.node_count.max(1) as usize
    }
}
