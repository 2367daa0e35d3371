//! A member is one agent with one data directory, and not a name.
//!
//! The leader lock, `/sync`, the slots and `synchronous_standby_names` have nothing but names, as Patroni needs them.
//! So the member record says which agent has the name, and this step comes before every other one of a cycle.
//!
//! ```text
//!  the record is another agent's ──► Taken ── it is gone ──► Vacant ── nothing depends on the name ──► Held
//!  a lock that I did not ask for ──► UnprovenLock ── no other agent writes the record for a ttl ─────► Held
//! ```
//! Two agents may both find no record and write one. Then the later write decides, unless the other agent has a lease.

use crate::context::Cycle;
use crate::cycle::{follower, leader, outdated_dcs, pause};
use crate::decision::{Decision, DemotionCause};
use crate::lease::LockStatus;
use crate::loop_state::name::{NameClaim, Sighting};
use crate::member_record::{Writer, record_writer};
use crate::peers;
use crate::rules::sync;
use futures::stream::StreamExt;
use hathi_dcs::{AgentId, MemberData, Role, State};
use hathi_model::decision::Lock;
use hathi_model::observation::{DataDirContent, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::task::TaskKind;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time until an agent that does not have its name looks again. A change of the record in its name starts no cycle.
const STAND_BY_POLL_MS: u64 = 1_000;

/// Judges whether this agent may act under its name in this cycle. Returns the leader lock if it may not: the lock is
/// then neither renewed nor released.
pub async fn judge(cycle: &mut Cycle<'_>) -> Option<Lock> {
    let (view, settings) = (cycle.view.clone(), cycle.settings.clone());
    let writer = record_writer(&view, &settings, cycle.loop_state.name.has_seen_own_record);
    let has_name = cycle.loop_state.name.is_held() && cycle.loop_state.name.is_established;
    let claim = match writer {
        // A backup of the DCS has the record from before a reboot, or that of an earlier machine.
        Writer::Other(_) if has_name && outdated_dcs::is_view_outdated(cycle) => {
            cycle.loop_state.published_record = None;
            NameClaim::Held
        }
        Writer::Other(record) => contest_record(cycle, record).await,
        Writer::Me | Writer::Absent => {
            let own = view.member(&settings.me).is_some_and(|it| it.data.agent == settings.agent);
            cycle.loop_state.name.has_seen_own_record |= own && writer == Writer::Me;
            judge_without_other_record(cycle, writer == Writer::Me)
        }
    };
    cycle.loop_state.name.claim = claim;
    match claim {
        NameClaim::Held => return None,
        NameClaim::UnprovenLock { .. } => {}
        NameClaim::Taken | NameClaim::Vacant => cycle.lease.end_locally(),
    }
    Some(view.leader_name().cloned().map_or(Lock::Free, |holder| Lock::Other { holder }))
}

/// Decides between this agent and the one whose record is there.
async fn contest_record(cycle: &mut Cycle<'_>, record: &MemberData) -> NameClaim {
    let (now, ttl) = (cycle.now(), cycle.settings.timing.ttl_ms());
    let expires_after_ms = (!cycle.settings.member_records_stay).then_some(2 * ttl);
    // A record that is back after this agent has replaced it is not abandoned, even if it is the same as before.
    let has_replaced_it = cycle.settings.member_records_stay
        && cycle.loop_state.published_record.is_some()
        && cycle.lease.until(now).is_none();
    if has_replaced_it {
        cycle.loop_state.name.other.iter_mut().for_each(|other| other.is_shown = false);
    }
    let other = cycle.loop_state.name.on_other_record(record, now, expires_after_ms);
    cycle.loop_state.published_record = None;
    let is_creating = cycle.loop_state.task.is_some_and(|task| task.kind == TaskKind::Bootstrap);
    // If both have a lease, the lock does not tell them apart. Then it is better that both give it up.
    let is_second_primary = other.is_living && record.role == Some(Role::Primary);
    if (is_creating || cycle.lease.until(now).is_some()) && !is_second_primary {
        cycle.add_reason(Rule::NameTaken, "another agent has written my member record");
        return NameClaim::Held;
    }
    let may_be_abandoned = cycle.settings.member_records_stay
        && now.since(other.since) >= ttl
        && !is_lock_in_my_name(cycle);
    if !may_be_abandoned || is_answering(cycle, record).await {
        return NameClaim::Taken;
    }
    if !can_succeed(cycle, &other) {
        return NameClaim::Vacant;
    }
    // The next view must show this agent's own write.
    cycle.distrust_cache();
    NameClaim::Held
}

async fn is_answering(cycle: &mut Cycle<'_>, record: &MemberData) -> bool {
    let other = record.api_url.clone().filter(|url| *url != cycle.settings.api_url);
    let other = other.map(|url| (cycle.my_name().clone(), url));
    let by = cycle.probe_deadline();
    let answer = peers::probe_members(cycle.ports, &cycle.view, other, by).next().await;
    answer.is_some_and(|(_, probe)| probe.status().is_some())
}

/// Decides while the record is this agent's, or absent.
fn judge_without_other_record(cycle: &mut Cycle<'_>, has_own_record: bool) -> NameClaim {
    let (now, ttl) = (cycle.now(), cycle.settings.timing.ttl_ms());
    let has_lease = cycle.lease.until(now).is_some();
    let is_first_view = cycle.loop_state.name.uncontested_since.is_none();
    // The first observation may be too early to show the role of the server.
    let is_lock_from_start =
        is_lock_in_my_name(cycle) && (is_first_view || cycle.loop_state.name.is_lock_from_start);
    let is_inherited =
        (is_first_view && has_own_record) || (is_lock_from_start && has_data_of_leader(cycle));
    let name = &mut cycle.loop_state.name;
    name.is_lock_from_start = is_lock_from_start;
    let since = *name.uncontested_since.get_or_insert(now);
    // The owner of a lease writes its record in each cycle, and loses the lease without cycles.
    name.is_established |= is_inherited || has_lease || now.since(since) >= ttl;
    let has_yielded = matches!(name.claim, NameClaim::Taken | NameClaim::Vacant);
    name.other.iter_mut().for_each(|other| other.is_shown = false);
    let other = cycle.loop_state.name.other.as_ref().filter(|_| has_yielded && !has_own_record);
    if other.is_some_and(|other| !can_succeed(cycle, other)) {
        return NameClaim::Vacant;
    }
    // An agent that has kept its name reports the other one for a ttl.
    let name = &mut cycle.loop_state.name;
    name.other.take_if(|other| has_yielded || now.since(other.last_at) >= ttl);
    if name.is_established || !is_lock_in_my_name(cycle) || has_asked_for_lock(cycle) {
        return NameClaim::Held;
    }
    NameClaim::UnprovenLock { has_own_record }
}

fn is_lock_in_my_name(cycle: &Cycle<'_>) -> bool {
    cycle.view.leader_name() == Some(cycle.my_name())
}

/// True if the data show that a lock without a record is this member's. A record may expire before the lock does, and
/// on Kubernetes it goes with the Pod.
fn has_data_of_leader(cycle: &Cycle<'_>) -> bool {
    let was_primary = matches!(cycle.pg.role, Role::Primary | Role::Demoted);
    cycle.pg.is_primary || (was_primary && cycle.settings.member_records_stay)
}

/// True if a request of this process may have written the lock.
fn has_asked_for_lock(cycle: &Cycle<'_>) -> bool {
    match cycle.lease.verdict() {
        LockStatus::Mine | LockStatus::Unreachable { .. } => true,
        LockStatus::None => cycle.lease.is_released(),
        LockStatus::NotOwner { .. } => is_mutated(Mutation::NameIsIdentity),
    }
}

/// True if this agent may take the name of one that is gone: that agent can neither lead nor have the only copy of a
/// commit.
fn can_succeed(cycle: &Cycle<'_>, other: &Sighting) -> bool {
    let volume = |agent: &Option<AgentId>| agent.as_ref().map(|agent| agent.volume.clone());
    // The data were moved here: as a volume, or as files after a clean stop.
    let is_predecessor = !other.is_living
        && (volume(&other.record.agent) == volume(&cycle.settings.agent)
            || other.record.state == Some(State::Stopped));
    let is_led_by_another = cycle.view.leader.is_some() && !is_lock_in_my_name(cycle);
    let is_voter = sync::active_record(&cycle.settings, &cycle.view)
        .is_some_and(|record| record.value.names(cycle.my_name()));
    // A new copy of the leader has every commit.
    let is_empty = cycle.pg.data_dir == DataDirContent::Empty;
    is_predecessor
        || (is_led_by_another && (!is_voter || is_empty))
        || is_mutated(Mutation::NamesakeInheritsVote)
}

/// Keeps an agent that does not have its name out of the cluster. `None`: it has the name.
pub async fn stand_by(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let me = cycle.my_name().clone();
    let (rule, why, must_not_stream) = match cycle.loop_state.name.claim {
        NameClaim::Held => return None,
        NameClaim::UnprovenLock { .. } => (
            Rule::UnprovenLock,
            format!("the leader lock of {me} may be that of another agent"),
            false,
        ),
        NameClaim::Taken => (Rule::NameTaken, format!("another agent has the name {me}"), true),
        NameClaim::Vacant => (
            Rule::NameVacant,
            format!("the cluster may depend on the other agent with the name {me}"),
            true,
        ),
    };
    cycle.add_failure(rule, why.clone());
    let again = cycle.now().plus(STAND_BY_POLL_MS);
    let line = format!("standing by: {why}");
    let is_standby = matches!(cycle.pg.server, ServerStatus::Standby(_));
    let decision = if let Some(task) = cycle.loop_state.task {
        leader::supervise_task(cycle, task).await
    } else if cycle.settings.pause {
        // The operator controls PostgreSQL, but a standby can stop confirming commits by a reload.
        pause::disarm(cycle);
        if is_standby && must_not_stream {
            follower::stop_streaming(
                cycle,
                (rule, "the name is not mine"),
                Decision::line(line.clone()),
            )
            .await;
        }
        Decision::line(format!("PAUSE: {line}"))
    } else if cycle.pg.alive && (must_not_stream || cycle.pg.may_become_primary()) {
        Decision::demote(format!("stopping PostgreSQL: {why}"), DemotionCause::NoLock)
    } else {
        Decision::line(line)
    };
    Some(decision.again_at(again))
}
