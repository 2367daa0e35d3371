//! A standby's part: it pings the primary, and revokes the leader lock of one that is dead or confirms no commit.

use crate::events::Events;
use crate::heartbeat::commit_watch::TOLERATED_ROUNDS;
use crate::heartbeat::stall_evidence::StallEvidence;
use crate::heartbeat::{Heartbeats, ROUNDS, round_ms};
use crate::rules::sync::is_same_name;
use futures::FutureExt;
use futures::future::{OptionFuture, select};
use futures::stream::StreamExt;
use hathi_dcs::{ClusterView, Deadline, Freshness, Leader, Member, MemberName, Millis};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event::Event;
use hathi_model::fast_failover::check_watched;
use hathi_model::heartbeat::{Heartbeat, HeartbeatEvent, Ping};
use hathi_model::ports::Ports;
use hathi_model::settings::FastFailoverMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of other members that a round asks during the election, which needs the time of their agents.
const ASKED_IN_ELECTION: usize = 3;

/// What a standby knows of the present silence of its primary.
#[derive(Default)]
struct Silence {
    /// Rounds in a row in which the agent did not answer, or gave way.
    unanswered: u64,
    /// Those since the last sign of life, such as a write of the lock. A stall counts once it is overdue.
    rounds: u64,
    stall: StallEvidence,
    /// For each other member, the rounds in a row of this silence in which it did not answer.
    unanswered_by_others: BTreeMap<MemberName, u64>,
    /// The lock as it was when `rounds` began to count.
    lock: Option<Leader>,
    /// The DCS has answered after the last round. A standby that was cut off from everything thus needs one more round,
    /// in which it may find the primary again.
    has_read_lock: bool,
    /// The time at which the lock was revoked or found gone. In `observe` mode: at which it would have been revoked.
    revoked_at: Option<Millis>,
}

impl Silence {
    /// `counts`: the round counts towards a revocation; `None`: all is well.
    fn note_round(
        &mut self,
        counts: Option<bool>,
        stall: StallEvidence,
        others: &[(MemberName, Option<Heartbeat>)],
    ) {
        for (name, answer) in others {
            let rounds = self.unanswered_by_others.entry(name.clone()).or_default();
            *rounds = if answer.is_some() { 0 } else { *rounds + 1 };
        }
        let unanswered = self.unanswered + 1;
        *self = match counts {
            None => Self::default(),
            Some(false) => Self { unanswered, stall, ..Self::default() },
            Some(true) => {
                Self { unanswered, stall, rounds: self.rounds + 1, ..std::mem::take(self) }
            }
        };
    }

    /// False for a ttl after a revocation. After that, a primary that stays silent may have taken its lock back.
    fn may_revoke(&self, ports: &Ports, now: Millis) -> bool {
        let ttl_ms = ports.configuration.settings().timing.ttl_ms();
        self.revoked_at.is_none_or(|at| now.since(at) >= ttl_ms)
    }
}

/// Runs as long as the cluster is armed under this primary.
pub async fn watch_primary(
    ports: &Ports,
    heartbeats: &Heartbeats,
    events: &Events,
    primary: &MemberName,
) {
    let mut silence = Silence::default();
    while let Some(view) = heartbeats.view_led_by(primary) {
        let round_ms = round_ms(ports, heartbeats);
        let end = Deadline(ports.clock.now().plus(round_ms));
        // The client of the DCS may be talking to the dead machine. A read that it gives up makes it turn to another
        // server before a revocation needs one.
        let is_suspect = (1..ROUNDS - 1).contains(&silence.rounds);
        let warm_up =
            OptionFuture::from(is_suspect.then(|| ports.dcs.load(Freshness::Latest, end)));
        let (is_agreed, _) =
            futures::join!(run_round(ports, heartbeats, events, &view, &mut silence, end), warm_up);
        heartbeats.state.lock().silent_primary =
            (silence.rounds > ROUNDS / 2).then(|| primary.clone());
        futures::join!(heartbeats.catch_up(ports), ports.clock.sleep_until(end.0));
        if silence.unanswered > 0 {
            // The leader of the DCS avoids the primary's machine, but may have died with it, as in one site.
            let others = silence.unanswered_by_others.iter().filter(|(_, rounds)| **rounds > 0);
            for name in others.map(|(name, _)| name).chain([primary]) {
                ports.dcs.report_silent(name, round_ms);
            }
        }
        if silence.rounds == 1 {
            // The cycles do not see every version, because some stores change it with each renewal.
            let copy = ports.dcs.load(Freshness::Watched, Deadline(end.0.plus(round_ms / 4))).await;
            silence.lock = copy.map_or_else(|_| view.leader.clone(), |copy| copy.leader);
        }
        // Another member's primary relies on a failsafe promise for as long as it binds.
        let is_bound = || ports.promises.current_promise(end.0).is_some();
        if silence.rounds + 1 >= ROUNDS
            && silence.may_revoke(ports, end.0)
            && !silence.stall.is_too_young()
            && !is_bound()
            && revoke_if_unchanged(ports, primary, &mut silence, is_agreed, round_ms).await
        {
            silence.revoked_at = Some(ports.clock.now());
            // The watch of the DCS may be connected to the dead machine.
            events.post(Event::Poke("the silence of the primary"));
        }
    }
    heartbeats.state.lock().silent_primary = None;
}

/// Asks the primary whether it needs a failsafe promise, until it once needs none. The answer to a ping is only one
/// byte.
async fn ask_about_promises(
    ports: &Ports,
    heartbeats: &Heartbeats,
    primary: Vec<(MemberName, String)>,
    end: Deadline,
) {
    if !ports.configuration.settings().failsafe_mode || heartbeats.are_old_promises_void() {
        return;
    }
    if let Some((_, Some(heartbeat))) = ports.peers.heartbeats(primary, None, end).next().await {
        heartbeats.state.lock().are_old_promises_void |=
            heartbeat.has_lease && heartbeat.needs_no_promise;
    }
}

/// Asks the primary's agent, and after a round without an answer also its PostgreSQL and the other members. Returns
/// whether the members agree that the primary is dead.
async fn run_round(
    ports: &Ports,
    heartbeats: &Heartbeats,
    events: &Events,
    view: &Arc<ClusterView>,
    silence: &mut Silence,
    end: Deadline,
) -> bool {
    let Some(primary) = view.leader_member() else { return false };
    let (me, has_missed) = (ports.configuration.settings().me.clone(), silence.unanswered > 0);
    let address = |member: &Member| Some((member.name.clone(), member.data.api_url.clone()?));
    // A primary that this standby has left must not conclude that all is well.
    let is_detached =
        heartbeats.state.lock().detachment.as_ref().is_some_and(|it| it.from == primary.name);
    let mut stall = std::mem::take(&mut silence.stall);
    let may_revoke = has_missed && !stall.lacks_trial();
    let ping = Ping { from: me.clone(), has_missed: may_revoke || is_detached };
    let mut agent = ports.peers.heartbeats(Vec::from_iter(address(primary)), Some(ping), end);
    let second_opinions = async {
        let Some(conn_url) = primary.data.conn_url.as_ref().filter(|_| has_missed) else {
            return (has_missed, Vec::new());
        };
        // If every standby asked every other one about an agent that is merely late, they would all become late.
        let postgres = ports.peers.accepts_connections(conn_url, end).shared();
        if silence.rounds == 1 {
            let now = ports.clock.now();
            select(postgres.clone(), ports.clock.sleep_until(now.plus(end.0.since(now) / 4))).await;
        }
        if silence.rounds == 0 || postgres.peek() == Some(&true) {
            return (postgres.await, Vec::new());
        }
        let others =
            view.members.iter().filter(|member| member.name != me && member.name != primary.name);
        let mut others: Vec<_> = others.filter_map(address).collect();
        if others.len() > ASKED_IN_ELECTION && !silence.may_revoke(ports, end.0) {
            let first = silence.unanswered as usize * ASKED_IN_ELECTION % others.len();
            others.rotate_left(first);
            others.truncate(ASKED_IN_ELECTION);
        }
        let others = ports.peers.heartbeats(others, None, end);
        futures::join!(postgres, others.collect::<Vec<_>>())
    };
    let signs = OptionFuture::from(has_missed.then(|| stall.collect(ports, view, end)));
    let (answer, (is_machine_alive, others), signs) =
        futures::join!(agent.next(), second_opinions, signs);
    if let Some((_, Some(heartbeat))) = &answer {
        heartbeats.set_ping_refused(heartbeat.refuses_ping, events);
        ask_about_promises(ports, heartbeats, Vec::from_iter(address(primary)), end).await;
    }
    // A primary without an address cannot be watched.
    let answer = answer.map_or(Some(Heartbeat::default()), |(_, answer)| answer);
    // After a recovery in place, commits wait for this standby. A new connection is cheaper than a failover too.
    if answer.as_ref().is_some_and(|it| it.gives_way != has_missed) && !is_detached {
        ports.postgres.reconnect(&primary.name);
    }
    let counts = match &answer {
        Some(heartbeat) if !heartbeat.gives_way => None,
        None if !is_machine_alive => Some(true),
        _ => Some(stall.note(answer.is_some(), signs.unwrap_or_default())),
    };
    if !has_missed || counts.is_none() {
        let since = estimate_failure(round_ms(ports, heartbeats), answer.is_some(), end);
        heartbeats.state.lock().silent_since = counts.map(|_| since);
    }
    silence.note_round(counts, stall, &others);
    let silent = silence.unanswered_by_others.iter().filter(|(_, rounds)| **rounds > ROUNDS / 2);
    heartbeats.state.lock().silent_members = silent.map(|(name, _)| name.clone()).collect();
    is_agreed(view, &me, &others) || is_mutated(Mutation::RevokesAlone)
}

/// Returns the beginning of the round before the one that lasts until `end`. A primary that gives way has waited for some
/// more.
fn estimate_failure(round_ms: u64, gives_way: bool, end: Deadline) -> Millis {
    end.0.minus(round_ms * if gives_way { 2 + TOLERATED_ROUNDS } else { 2 })
}

/// True if every member that answers finds the primary silent, and these members include a blocking set. Without one no
/// election could follow.
fn is_agreed(
    view: &ClusterView,
    me: &MemberName,
    others: &[(MemberName, Option<Heartbeat>)],
) -> bool {
    let answers = || others.iter().filter_map(|(name, answer)| Some((name, answer.as_ref()?)));
    let agrees = |voter: &MemberName| {
        is_same_name(voter, me) || answers().any(|(name, _)| is_same_name(name, voter))
    };
    answers().all(|(_, answer)| answer.silent_primary.as_ref() == view.leader_name())
        && view.sync.as_ref().is_some_and(|record| record.value.is_blocking_set(agrees))
}

/// Reads the lock, and revokes it if two reads with a round between them have shown no rewrite. True: the lock is gone,
/// or would be in `observe` mode.
async fn revoke_if_unchanged(
    ports: &Ports,
    primary: &MemberName,
    silence: &mut Silence,
    is_agreed: bool,
    round_ms: u64,
) -> bool {
    let settings = ports.configuration.settings();
    // No ping is sent meanwhile, so the limit is short.
    let deadline = || Deadline(ports.clock.now().plus(ROUNDS * round_ms));
    let has_read_before = std::mem::take(&mut silence.has_read_lock);
    let Ok(view) = ports.dcs.load(Freshness::Latest, deadline()).await else { return false };
    let Some(lock) = view.leader.clone().filter(|lock| lock.name == *primary) else {
        return true;
    };
    if silence.lock.as_ref() != Some(&lock) {
        (silence.rounds, silence.lock) = (1, Some(lock));
        return false;
    }
    silence.has_read_lock = true;
    if !has_read_before || !is_agreed || check_watched(&view).is_err() {
        return false;
    }
    match (settings.fast_failover, ClusterSettings::stored(&view).fast_failover) {
        (FastFailoverMode::On, FastFailoverMode::On) => {
            if ports.dcs.revoke_leader(lock.version, deadline()).await.is_err() {
                return false;
            }
            ports.publish.report(HeartbeatEvent::Revoked(lock.name));
        }
        (FastFailoverMode::Off | FastFailoverMode::Observe | FastFailoverMode::On, _) => {
            ports.publish.report(HeartbeatEvent::WouldRevoke(lock.name));
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::Scenario;

    /// No agent answers.
    #[test]
    fn the_others_are_not_asked_about_a_primary_whose_server_lives() {
        for accepts in [true, false] {
            let scene = Scenario::replica().set(|script| {
                script.probes.clear();
                script.accepts_connections = accepts;
            });
            let (ports, view) = (scene.ports(), Arc::new(scene.view()));
            let (events, _queue) = Events::new();
            let (heartbeats, mut silence) = (Heartbeats::default(), Silence::default());
            for _ in 0..4 {
                let end = Deadline(scene.now().plus(200));
                futures::executor::block_on(run_round(
                    &ports,
                    &heartbeats,
                    &events,
                    &view,
                    &mut silence,
                    end,
                ));
            }
            let _ = scene
                .set(|script| assert_eq!(script.heartbeat_requests, if accepts { 4 } else { 7 }));
        }
    }

    #[test]
    fn the_members_of_a_large_cluster_are_asked_in_turn_during_the_election() {
        let scene = Scenario::replica().set(|script| {
            let more = (0..8).map(|n| Member {
                name: MemberName(format!("m{n}")),
                ..script.view.members[2].clone()
            });
            let more = Vec::from_iter(more);
            script.view.members.extend(more);
            script.probes.clear();
        });
        let (ports, view) = (scene.ports(), Arc::new(scene.view()));
        let (events, _queue) = Events::new();
        let (heartbeats, end) = (Heartbeats::default(), Deadline(scene.now().plus(200)));
        let mut silence = Silence {
            unanswered: 5,
            rounds: 5,
            revoked_at: Some(scene.now()),
            ..Silence::default()
        };
        for asked in [3, 6, 9] {
            let round = run_round(&ports, &heartbeats, &events, &view, &mut silence, end);
            futures::executor::block_on(round);
            assert_eq!(silence.unanswered_by_others.len(), asked);
        }
    }
}
