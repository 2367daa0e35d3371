//! Failback: when the leader switches over to a member with a higher `failover_priority`, or to one that clients would
//! reach at the floating address.
//!
//! What prevents flapping has to outlast the leader, so it is taken from `/history`. Every row counts, whichever member
//! it names: a preferred member that fails in its promotion leaves no row with its own name.

use crate::rules::sync::is_same_name;
use chrono::{DateTime, Utc};
use hathi_dcs::timestamp::{self, ParsedTimestamp};
use hathi_dcs::{ClusterView, Failover, History, Lsn, Member, MemberName, Millis, State};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::WalSender;
use hathi_model::operation::Operations;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

const DAY_MS: u64 = 86_400_000;
/// The number of promotions within a day from which there is no failback.
/// Each failback that stops the primary adds one, so a member that fails after each promotion gets three a day at most.
const MAX_PROMOTIONS: u32 = 6;
/// A backlog of the replay that is always tolerated, because a busy standby is seldom without one.
const TOLERATED_BACKLOG_BYTES: u64 = 16 << 20;

/// Time in milliseconds for which the next holder of the floating address must have been healthy. Its agent reports a
/// fault of its router after ten seconds.
const HOLDER_HEALTHY_MS: u64 = 12_000;

/// Why a leader looks for a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Motive {
    Priority,
    /// It cannot hold the floating address. Clients are locked out, so fewer obstacles delay the switchover.
    Address,
}

/// What a leader remembers for a failback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailbackState {
    /// The preferred member, and since when each cycle has found it healthy.
    healthy: Option<(MemberName, Millis)>,
    /// The last cycle has confirmed `healthy`.
    is_confirmed: bool,
    /// The number of requests that this member has made since it acquired the leader lock.
    attempts: u32,
    /// The candidate of the last request, until a view lacks that request. `/failover` does not name its author, so a
    /// new agent takes the request for an operator's, and does not withdraw it.
    requested: Option<MemberName>,
}

impl FailbackState {
    /// Starts the time again unless the last cycle has confirmed it, whatever that cycle did instead.
    pub fn on_cycle(&mut self) {
        if !std::mem::take(&mut self.is_confirmed) {
            self.healthy = None;
        }
    }

    /// Forgets a request that is gone or replaced.
    pub fn on_view(&mut self, view: &ClusterView) {
        if !view.pending_failover().is_some_and(|stored| self.is_own_request(&stored.value)) {
            self.requested = None;
        }
    }

    /// Notes that this member is healthy now, and returns since when it has been.
    pub fn confirm(&mut self, name: &MemberName, now: Millis) -> Millis {
        self.is_confirmed = true;
        self.healthy.take_if(|(known, _)| *known != *name);
        self.healthy.get_or_insert_with(|| (name.clone(), now)).1
    }

    /// Notes a request before it is written, because the outcome of a write may be unknown.
    pub fn on_request(&mut self, candidate: &MemberName) {
        let (attempts, requested) = (self.attempts.saturating_add(1), Some(candidate.clone()));
        *self = Self { attempts, requested, ..Self::default() };
    }

    pub fn is_own_request(&self, request: &Failover) -> bool {
        self.requested.is_some() && request.leader.is_some() && request.candidate == self.requested
    }

    /// Returns for how many milliseconds the member must have been healthy. `None`: the leader has changed too often.
    pub fn required_ms(
        &self,
        motive: Motive,
        settings: &HaSettings,
        history: &History,
        wall: DateTime<Utc>,
    ) -> Option<u64> {
        let day_ago_ms = wall.timestamp_millis().saturating_sub_unsigned(DAY_MS);
        let named = history.promotions().iter().filter(|row| row.new_leader.is_some());
        let times = named.filter_map(|row| row.at.as_deref()).map(timestamp::read);
        let recent = times.filter(
            |at| matches!(at, ParsedTimestamp::At(at) if at.timestamp_millis() > day_ago_ms),
        );
        let promotions = u32::try_from(recent.count()).unwrap_or(u32::MAX);
        // If all rows that are kept are recent, the dropped ones may be too.
        let limit = match settings.max_timelines_history {
            0 => MAX_PROMOTIONS,
            kept => kept.min(MAX_PROMOTIONS),
        };
        // A failback that does not last makes two promotions.
        let doublings = (promotions / 2).saturating_add(self.attempts).min(20);
        if motive == Motive::Address {
            // The first promotions of a day are ordinary ones.
            let doublings = doublings.saturating_sub((promotions / 2).min(2));
            return Some((HOLDER_HEALTHY_MS << doublings).min(DAY_MS));
        }
        let configured_ms = u64::from(settings.failback_after) * 1000;
        (promotions < limit).then_some((configured_ms << doublings).min(configured_ms.max(DAY_MS)))
    }
}

/// Returns the members that are preferred to this leader, the best one first.
pub fn preferred_members<'a>(
    motive: Motive,
    settings: &HaSettings,
    view: &'a ClusterView,
) -> Vec<&'a Member> {
    // The others judge this member by its record, which may be older than its file.
    let published = view.member(&settings.me).map_or(i64::MAX, |me| me.data.failover_priority());
    let mine = settings.failover_priority.max(published);
    let mut members: Vec<&Member> = view.members.iter().collect();
    let is_better = |it: &Member| match motive {
        Motive::Priority => it.data.failover_priority() > mine,
        Motive::Address => {
            it.name != settings.me && it.data.floating_address == settings.floating_address
        }
    };
    members.retain(|it| is_better(it) && !it.data.nofailover());
    members.sort_by_key(|it| (Reverse(it.data.failover_priority()), it.name.clone()));
    members
}

/// Returns what keeps the whole cluster from a failback.
pub fn find_obstacle(
    motive: Motive,
    settings: &HaSettings,
    view: &ClusterView,
    has_scheduled_restart: bool,
) -> Option<&'static str> {
    // A rolling restart leaves no record but the states of the members.
    let restarts = |Member { data, .. }: &Member| {
        data.pending_restart
            || data.scheduled_restart.is_some()
            || matches!(data.state, Some(State::Stopping | State::Restarting | State::Starting))
    };
    let awaits_restart = match motive {
        Motive::Priority => has_scheduled_restart || view.members.iter().any(restarts),
        // The address is being introduced, and the servers do not listen there yet.
        Motive::Address => view
            .members
            .iter()
            .any(|it| it.data.pending_restart_reason.contains_key("listen_addresses")),
    };
    if settings.pause || settings.pause_is_unclear {
        Some("the cluster is paused")
    } else if Operations::of(view).is_under_way() {
        Some("a restore or an upgrade is not finished")
    } else if settings.is_changing_passwords {
        Some("a change of the passwords is not finished")
    } else if awaits_restart {
        Some("the restart of a member is pending, scheduled or under way")
    } else {
        None
    }
}

/// Returns what is wrong with a member, according to its record and to the WAL senders of the primary, whose WAL ends at
/// `end`.
pub fn find_defect(
    settings: &HaSettings,
    member: &Member,
    senders: &[WalSender],
    end: Lsn,
) -> Option<&'static str> {
    let data = &member.data;
    let own = senders.iter().filter(|it| it.streaming && is_same_name(&it.name, &member.name));
    let Some(backlog) = own.map(|sender| end.0.saturating_sub(sender.replayed.0)).max() else {
        return Some("does not stream from the leader");
    };
    if data.state != Some(State::Running) {
        Some("is not running")
    } else if let Err(reason) = data.fitness().to_take_over() {
        Some(reason.describe())
    } else if data.replay_paused
        || backlog > settings.maximum_lag_on_failover.max(TOLERATED_BACKLOG_BYTES)
    {
        Some("is behind in its replay")
    } else {
        None
    }
}
