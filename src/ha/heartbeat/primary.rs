//! The primary's part: it rewrites its lock while its standbys may take it for dead, and steps down if it cannot.
//!
//! One that gives way only reads the lock, and steps down when that is gone.

use crate::events::Events;
use crate::heartbeat::{Heartbeats, ROUNDS, round_ms, standby_watch};
use crate::lease::Lease;
use crate::rules::fencing::DemotionMargins;
use crate::rules::sync::is_same_name;
use crate::task::stop::{immediate_stop, stop_or_report};
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use hathi_dcs::{ClusterView, DcsError, Deadline, MemberName, Millis, Role};
use hathi_model::effects::StopRequest;
use hathi_model::event::Event;
use hathi_model::fast_failover::{STEP_DOWN_ROUNDS, check_watched};
use hathi_model::ha_settings::HaSettings;
use hathi_model::heartbeat::HeartbeatEvent;
use hathi_model::ports::Ports;
use hathi_model::settings::FastFailoverMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Rounds without a ping after which a standby counts as silent. The rest of the timeout is for the rewrite of the
/// lock.
const SILENT_ROUNDS: u64 = 2;

/// Runs as long as the cluster is armed under this member, `me`, or that member watches its standbys.
pub async fn watch_standbys(
    ports: &Ports,
    heartbeats: &Heartbeats,
    events: &Events,
    me: &MemberName,
) {
    let (lease, mut armed_at) = (&heartbeats.lease, ports.clock.now());
    // One rewrite at a time. It may outlast many rounds, so that a slow DCS still counts as one that answers.
    let mut rewrite = std::pin::pin!(Fuse::terminated());
    let (mut unheard_rounds, mut announced_rounds, mut isolation) = (0, 0, Isolation::default());
    while let Some(view) = heartbeats.view_led_by(me) {
        let (settings, round_ms, now) =
            (ports.configuration.settings(), round_ms(ports, heartbeats), ports.clock.now());
        heartbeats.state.lock().is_lease_over = is_lease_over(lease, &settings, now);
        // The standbys of a cluster that is not armed send no pings, and revoke nothing.
        if check_watched(&view).is_err() {
            armed_at = now;
        }
        let silent_since = now.minus(SILENT_ROUNDS * round_ms);
        let heard = heartbeats.pinged_since(silent_since);
        let is_silent = |voter: &MemberName| !heard.iter().any(|name| is_same_name(name, voter));
        // A silent standby may have led the DCS.
        let suspected = heartbeats.suspected_standbys();
        for member in &view.members {
            let lacks_pings =
                armed_at < silent_since && member.name != *me && is_silent(&member.name);
            if lacks_pings || suspected.contains_key(&member.name) {
                ports.dcs.report_silent(&member.name, now.since(silent_since));
            }
        }
        // A standby revokes nothing under a failsafe promise.
        let may_be_revoked = lease.until(now).is_some()
            && lease.failsafe_until(now).is_none()
            && armed_at < silent_since
            && view.sync.as_ref().is_some_and(|record| record.value.is_blocking_set(is_silent));
        // The lease of an agent whose cycles hang has to end.
        let may_rewrite =
            !lease.is_stuck(now, settings.timing) && !is_mutated(Mutation::NeverRewritesLock);
        if may_be_revoked && may_rewrite && rewrite.is_terminated() {
            let by = Deadline(now.plus(settings.timing.retry_timeout_ms()));
            rewrite.set(defend_lock(ports, lease, by).fuse());
        }
        unheard_rounds = if may_be_revoked { unheard_rounds + 1 } else { 0 };
        let gave_way = lease.gives_way() && settings.fast_failover == FastFailoverMode::On;
        let had_lease = lease.until(now).is_some();
        let mut round_end = ports.clock.sleep_until(now.plus(round_ms)).fuse();
        let end = Deadline(now.plus(round_ms));
        let mut watch =
            std::pin::pin!(standby_watch::run_round(ports, heartbeats, events, &view, end).fuse());
        loop {
            futures::select_biased! {
                () = watch => {},
                result = rewrite => match result {
                    // The rewrite may have taken back a lock that a successor has had meanwhile.
                    Ok(()) if unheard_rounds > 1 => {
                        (unheard_rounds, isolation.rounds) = (0, 0);
                        events.post(Event::Lease);
                    }
                    Ok(()) => (unheard_rounds, isolation.rounds) = (0, 0),
                    Err(error) if error.says_not_owner() && gave_way => break,
                    Err(error) if error.says_not_owner() => events.post(Event::Lease),
                    Err(_) => {}
                },
                () = round_end => break,
            }
        }
        // Without a lease the cycles decide, and an isolated primary stays so until they have.
        if lease.until(ports.clock.now()).is_none() {
            heartbeats.catch_up(ports).await;
            // They may be waiting for the server that hangs.
            if gave_way && had_lease && !ports.configuration.settings().pause {
                step_down(ports, heartbeats, events).await;
            }
            continue;
        }
        let silence_ms = match settings.fast_failover {
            // The cycle that has read a pause ends this watch, but it may first wait long for the DCS. (INV-27)
            FastFailoverMode::On if ports.configuration.settings().pause => 0,
            FastFailoverMode::On if does_store_need(&view, me) => 0,
            FastFailoverMode::On => (unheard_rounds + SILENT_ROUNDS) * round_ms,
            FastFailoverMode::Observe | FastFailoverMode::Off => 0,
        };
        // If any member is heard, it is more likely that this machine is busy, or that one machine has died: a
        // synchronous standby that led the DCS.
        let reached_by = heartbeats.heard_since(silent_since);
        let is_unheard = silence_ms >= ROUNDS * round_ms && reached_by.is_empty();
        // A member that is heard again may follow a successor. Only its pings, or the rewrite, show that it does not.
        let is_cut_off =
            is_unheard || isolation.rounds > 0 && silence_ms > SILENT_ROUNDS * round_ms;
        let is_alone = heartbeats.state.lock().standby_watch.are_all_missed();
        isolation.note_round(ports, is_cut_off, is_alone);
        // A disk that hangs may take the DCS with it, so the revocation cannot be seen here. The pings announce it.
        let announces = |voter: &MemberName| {
            is_silent(voter) && reached_by.iter().any(|name| is_same_name(name, voter))
        };
        let is_announced = gave_way
            && lease.gives_way()
            && view.sync.as_ref().is_some_and(|it| it.value.is_blocking_set(announces));
        // The first pings of standbys that were away themselves look the same, so the announcement has to last.
        announced_rounds = if is_announced { announced_rounds + 1 } else { 0 };
        let is_due = announced_rounds + SILENT_ROUNDS >= ROUNDS
            || is_announced && is_mutated(Mutation::StepsDownAtFirstPing);
        let limit_ms = if is_due { ROUNDS * round_ms } else { stop_after_ms(&settings, round_ms) };
        if silence_ms >= limit_ms && !is_mutated(Mutation::NeverStepsDown) {
            rewrite.set(Fuse::terminated());
            step_down(ports, heartbeats, events).await;
        }
    }
    isolation.rounds = 0;
    isolation.note_round(ports, false, false);
}

/// True if the embedded store has no majority without this member. A cut cannot give it a successor then, so it keeps its
/// clients until its lease ends. A learner counts, because it may have become a voter.
pub(super) fn does_store_need(view: &ClusterView, me: &MemberName) -> bool {
    view.store.as_ref().is_some_and(|store| {
        store.servers.len() <= 2 && store.server(me.as_str()).is_some_and(|it| it.is_voter)
    })
}

/// True once the server has to stop for want of a renewal. The lock outlives the lease, and the standbys need not wait
/// for that. A lock that was released needs no revocation.
fn is_lease_over(lease: &Lease, settings: &HaSettings, now: Millis) -> bool {
    let stop_by = now.plus(DemotionMargins::of(settings.timing).demote);
    lease.until(stop_by).is_none()
        && !lease.is_released()
        && !is_mutated(Mutation::LockOutlivesLease)
}

/// Defeats the revocations that are under way, unless this primary gives way.
async fn defend_lock(ports: &Ports, lease: &Lease, by: Deadline) -> Result<(), DcsError> {
    if lease.gives_way() { lease.read(ports, by).await } else { lease.rewrite(ports, by).await }
}

/// What a primary that hears neither its standbys nor the DCS has done about its clients.
#[derive(Default)]
struct Isolation {
    /// Rounds for which it still lasts. Pings that waited in the network arrive when a cut heals, and say nothing about a
    /// successor.
    rounds: u64,
    is_reported: bool,
    has_locked_out: bool,
}

impl Isolation {
    /// Turns the clients away, or admits them again. A successor may confirm commits in a moment, and no client must read
    /// old rows here afterwards. `is_alone`: not even the machine of a standby answers, so it is more than their agents
    /// that are away.
    fn note_round(&mut self, ports: &Ports, is_cut_off: bool, is_alone: bool) {
        self.rounds = if is_cut_off { ROUNDS } else { self.rounds.saturating_sub(1) };
        let lasts = self.rounds > 0;
        if std::mem::replace(&mut self.is_reported, lasts) != lasts {
            let event = if lasts { HeartbeatEvent::Isolated } else { HeartbeatEvent::Reconnected };
            ports.publish.report(event);
        }
        let locks_out = lasts
            && (is_alone || self.has_locked_out)
            && !is_mutated(Mutation::IsolatedPrimaryServes);
        if std::mem::replace(&mut self.has_locked_out, locks_out) != locks_out {
            ports.postgres.lock_out_clients(locks_out);
        }
    }
}

/// The silence after which the primary stops, in milliseconds. It outlasts an election of the DCS, which takes up to a
/// fifth of the ttl in the embedded store. A group of Citus cannot wait so long, because its successor waits for this
/// stop.
fn stop_after_ms(settings: &HaSettings, round_ms: u64) -> u64 {
    if is_mutated(Mutation::StepsDownAtOnce) {
        return settings.fast_failover_timeout_ms;
    }
    let shortest_ms = STEP_DOWN_ROUNDS * round_ms;
    if settings.is_citus_group && !is_mutated(Mutation::CitusPrimaryStopsLate) {
        return shortest_ms;
    }
    (settings.timing.ttl_ms() / 3).max(shortest_ms)
}

/// Stops PostgreSQL, which probably has a successor. To the cycles this looks like a crash after the end of the lease.
///
/// The stop is immediate, and `synchronous_standby_names` stays as it is: with an empty one every waiting commit would
/// succeed. A fast stop would wait for the standbys, and would archive the segment in which the timelines part. Like
/// the guard's stop, it does not wait for the script `before_stop`.
async fn step_down(ports: &Ports, heartbeats: &Heartbeats, events: &Events) {
    ports.publish.report(HeartbeatEvent::SteppedDown);
    heartbeats.lease.end_locally();
    ports.postgres.set_role(Role::Demoted);
    // If the stop fails, the guard is still armed.
    let _ = stop_or_report(ports, StopRequest { prepared: true, ..immediate_stop() }).await;
    events.post(Event::Lease);
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{StoreRecord, StoreServer};

    /// A capital is a voter.
    #[test]
    fn only_a_store_of_two_needs_the_primary() {
        for (servers, expected) in
            [("AB", true), ("Ab", true), ("aB", false), ("ABW", false), ("ABc", false)]
        {
            let server = |it: char| StoreServer {
                name: it.to_lowercase().collect(),
                is_voter: it.is_uppercase(),
                ..StoreServer::default()
            };
            let store =
                StoreRecord { servers: servers.chars().map(server).collect(), removed: Vec::new() };
            let view = ClusterView { store: Some(store), ..ClusterView::default() };
            assert_eq!(does_store_need(&view, &"a".into()), expected, "{servers}");
        }
        assert!(!does_store_need(&ClusterView::default(), &"a".into()), "an external store");
    }
}
