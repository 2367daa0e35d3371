//! Failsafe mode: during a DCS outage the primary goes on if every member agrees.
//!
//! ```text
//!  primary, DCS outage ──► POST /failsafe to every member of the last map ──► all accepted?
//!       yes: the lease is extended by a ttl, counted from before the first request was sent
//!       no:  the primary asks again until the demotion is due, and is then demoted
//!  member that is asked ──► PromiseGuard: it does not run for leader while its promise binds,
//!                           and treats the caller as the leader
//! ```
//! A member outside the map may not run for leader, nor may a member of the map that gave its promise. So no member
//! does.

use crate::context::Cycle;
use crate::loop_state::failsafe::FailsafeState;
use crate::promise;
use crate::rules::fencing::{DemotionMargins, failsafe_request_limit_ms};
use crate::rules::slots;
use futures::stream::StreamExt;
use hathi_dcs::{ClusterView, Deadline, Failsafe, Lsn, MemberName, Millis};
use hathi_model::ha_settings::HaSettings;
use hathi_model::peers::{FailsafeReply, FailsafeRequest};
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

use std::collections::BTreeMap;
use std::sync::Arc;

/// The map of members that the leader writes to the DCS.
fn wanted_map(settings: &HaSettings, view: &ClusterView) -> Failsafe {
    let members = view.members.iter().filter_map(|member| {
        let url = member.data.api_url.clone()?;
        Some((member.name.to_string(), url))
    });
    let mut map: BTreeMap<String, String> = members.collect();
    map.insert(settings.me.to_string(), settings.api_url.clone());
    Failsafe(map)
}

/// Writes `/failsafe` if it has changed. Without failsafe mode the leader empties it, because a map that is not kept up
/// would later exclude the members that have joined since, and even the last leader.
pub async fn write_map(cycle: &mut Cycle<'_>) {
    let wanted = if cycle.settings.failsafe_mode {
        wanted_map(&cycle.settings, &cycle.view)
    } else if cycle.view.failsafe.is_some() {
        Failsafe::default()
    } else {
        return;
    };
    if cycle.view.failsafe.as_ref() == Some(&wanted) {
        cycle.loop_state.failsafe.unconfirmed.clear();
        return;
    }
    // If the answer is lost, either map may be in force: the members of both are asked until a view
    // shows which it is.
    cycle.loop_state.failsafe.unconfirmed.extend(wanted.0.clone());
    let by = cycle.dcs_deadline();
    if let Err(error) = cycle.ports.dcs.write_failsafe(&wanted, by).await {
        cycle.add_reason(Rule::RecordNotWritten, format!("/failsafe was not written: {error}"));
    }
}

/// The members that must agree.
///
/// # Errors
/// Why the primary cannot ask, and so cannot go on.
fn members_to_ask(
    state: &FailsafeState,
    me: &MemberName,
) -> Result<Vec<(MemberName, String)>, String> {
    let Some(Failsafe(map)) = &state.last_read else {
        return Err("/failsafe is not there, or cannot be read".into());
    };
    if !map.contains_key(me.as_str()) {
        return Err("I am not in /failsafe".into());
    }
    let mut all = state.unconfirmed.clone();
    all.extend(map.clone());
    all.remove(me.as_str());
    Ok(all.into_iter().map(|(name, url)| (MemberName::from(name.as_str()), url)).collect())
}

/// Asks all members whether this primary may go on during a DCS outage, and extends the lease if all agree.
pub async fn all_members_accept(cycle: &mut Cycle<'_>, until: Millis) -> bool {
    let members = match members_to_ask(&cycle.loop_state.failsafe, cycle.my_name()) {
        Ok(members) => members,
        Err(why) => {
            cycle.add_reason(Rule::NoFailsafeMap, why);
            return false;
        }
    };
    let sent = cycle.now();
    let demote_at = until.minus(DemotionMargins::of(cycle.settings.timing).demote);
    let by = Deadline(sent.plus(failsafe_request_limit_ms(&cycle.settings)).min(demote_at));
    let request = FailsafeRequest {
        name: cycle.my_name().clone(),
        conn_url: cycle.settings.conn_url.clone(),
        api_url: cycle.settings.api_url.clone(),
        slots: slots::status(
            &cycle.settings,
            &cycle.view,
            &cycle.pg,
            &cycle.loop_state.slots,
            sent,
        )
        .map(|status| status.slots)
        .unwrap_or_default(),
        ttl: Some(cycle.settings.timing.ttl),
    };
    cycle.lease.note_failsafe_request();
    let member_count = members.len();
    let mut replies = cycle.ports.peers.failsafe(members, request, by);
    let mut accepted: BTreeMap<MemberName, Option<Lsn>> = BTreeMap::new();
    while let Some((name, reply)) = replies.next().await {
        match reply {
            FailsafeReply::Accepted { lsn } => {
                accepted.insert(name, lsn);
            }
            FailsafeReply::Refused(why) => {
                cycle.add_reason(Rule::FailsafeRefused, format!("{name} did not accept: {why}"))
            }
        }
    }
    let missing = member_count.saturating_sub(accepted.len());
    let enough = missing == 0 || (is_mutated(Mutation::OneRefusalIsEnough) && missing == 1);
    if !enough {
        return false;
    }
    if !cycle.lease.extend_by_failsafe(cycle.ports, sent) {
        cycle.add_reason(Rule::FailsafeAccepted, "the lease ended while the members were asked");
        return false;
    }
    cycle.add_reason(Rule::FailsafeAccepted, format!("{member_count} members accept that I go on"));
    apply_reported_positions(cycle, &accepted);
    true
}

/// Takes the positions from the members' answers, for the slots of members that stream from another one.
fn apply_reported_positions(cycle: &mut Cycle<'_>, accepted: &BTreeMap<MemberName, Option<Lsn>>) {
    let mut view = (*cycle.view).clone();
    for member in &mut view.members {
        if let Some(Some(lsn)) = accepted.get(&member.name) {
            member.data.xlog_location = Some(*lsn);
            // The replay position of the record is older than the outage, and would take precedence.
            member.data.replay_lsn = None;
        }
    }
    cycle.view = Arc::new(view);
}

/// True if this member may not run for leader because `/failsafe` does not contain it. The map binds for one more ttl
/// after the mode was switched off, because a primary without the DCS may not know of that yet.
pub fn is_self_outside_map(cycle: &Cycle<'_>) -> bool {
    is_outside_map(cycle, cycle.my_name())
}

/// The view without the members that `/failsafe` excludes from elections, so that no member waits for one of them.
pub fn eligible_members(cycle: &Cycle<'_>) -> ClusterView {
    let mut view = (*cycle.view).clone();
    view.members.retain(|member| !is_outside_map(cycle, &member.name));
    view
}

/// As [`is_self_outside_map`], for any member.
pub fn is_outside_map(cycle: &Cycle<'_>, member: &MemberName) -> bool {
    let now = cycle.now();
    let promise_ms = promise::max_promise_duration_ms(cycle.settings.timing);
    let was_on =
        cycle.loop_state.failsafe.last_enabled_at.is_some_and(|at| now.since(at) <= promise_ms);
    (cycle.settings.failsafe_mode || was_on)
        && cycle.view.failsafe.as_ref().is_some_and(|map| map.excludes(member))
        && !is_mutated(Mutation::RaceOutsideFailsafe)
}

/// The members of `/failsafe`, which an election asks besides the members of the view.
pub fn failsafe_members(cycle: &Cycle<'_>) -> BTreeMap<MemberName, String> {
    let is_relevant = cycle.settings.failsafe_mode || may_have_promised(cycle);
    let map = cycle.view.failsafe.iter().filter(|_| is_relevant);
    map.flat_map(|map| &map.0)
        .filter(|(name, _)| **name != *cycle.my_name().as_str())
        .map(|(name, url)| (MemberName::from(name.as_str()), url.clone()))
        .collect()
}

/// True while a promise from before a restart of this agent may still bind. Promises are kept only in memory. Until the
/// longest possible promise has expired, a member of `/failsafe` that does not answer counts as a running primary. That
/// is also true if the mode was switched off meanwhile, because the primary with the promise may not know that.
pub fn may_have_promised(cycle: &Cycle<'_>) -> bool {
    let since =
        cycle.loop_state.failsafe.agent_started_at.map_or(0, |began| cycle.now().since(began));
    since < promise::max_promise_duration_ms(cycle.settings.timing)
        && !cycle.loop_state.failsafe.are_old_promises_void
}
