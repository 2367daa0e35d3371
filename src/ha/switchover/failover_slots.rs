//! The failover slots and the declared logical slots in a planned switchover: a consumer continues on the next leader
//! only if its slot is ready there.
//!
//! PostgreSQL's copy of a slot is of use once the consumer has confirmed more than the standby had
//! when the copy began, which can take minutes. So the leader waits for a while (`preparation`), and goes on
//! leading meanwhile, and the standbys copy the slots at once. After that time the switchover is refused
//! for a declared slot, because the operator has asked that this slot survives.

use crate::context::Cycle;
use crate::rules::failover_slots::lacks_slots_of_leader;
use crate::rules::schedule::ScheduleState;
use crate::rules::{lasting_slots, slot_loss};
use crate::switchover::{preparation, request};
use hathi_dcs::{ClusterView, Deadline, Failover, MemberName};
use hathi_model::ports::Ports;
use hathi_model::rule::Rule;
use hathi_model::upstream::Upstream;

/// Longest delay of a switchover for the sake of its slots, in milliseconds.
pub const WAIT_LIMIT_MS: u64 = 10_000;
/// Time until the slots are checked again, in milliseconds.
pub const RECHECK_INTERVAL_MS: u64 = 500;
/// Time limit for the answer of one candidate's PostgreSQL, in milliseconds.
const ANSWER_LIMIT_MS: u64 = 2_000;

/// The logical slots of the leader that its successor should have.
pub struct WantedSlots {
    pub all: Vec<String>,
    /// Those of `all` that have an entry in `slots`, or are about to get one.
    pub declared: Vec<String>,
}

pub fn wanted_slots(cycle: &Cycle<'_>) -> WantedSlots {
    let mut declared = slot_loss::usable_here(&cycle.settings, &cycle.pg);
    declared.retain(|_| cycle.settings.use_slots && cycle.settings.standby_cluster.is_none());
    let origins = cycle.loop_state.slots.origins();
    let new = lasting_slots::without_entry(&cycle.settings, &cycle.view, &cycle.pg, origins);
    declared.extend(new.iter().filter(|it| it.logical.is_some()).map(|it| it.name.clone()));
    let mut all = cycle.pg.replication.failover.ready.clone();
    all.retain(|slot| !declared.contains(slot));
    all.extend_from_slice(&declared);
    WantedSlots { all, declared }
}

pub fn describe_refusal(member: &MemberName, slots: &[String]) -> String {
    format!(
        "{member} lacks the logical slots {}, whose consumers would miss changes; wait until it has them (a failover \
         slot is copied only while its consumer reads), or give them up with `hathi ctl failover --candidate {member}`",
        slots.join(", ")
    )
}

/// True if this standby must copy the failover slots of the leader now: an operator's switchover
/// waits for them, and PostgreSQL's own worker may sleep for half a minute.
pub fn must_copy_now(cycle: &mut Cycle<'_>) -> bool {
    let Some(stored) = cycle.view.pending_failover().cloned() else { return false };
    if !lacks_slots_of_leader(&cycle.settings, &cycle.view, &cycle.pg) {
        return false;
    }
    let is_due = match stored.value.scheduled_at {
        // The leader postpones the request while it waits.
        Some(_) if preparation::of_leader(&cycle.view).is_some() => true,
        Some(at) => cycle.schedule_state(&at) == ScheduleState::Now,
        None => true,
    };
    if is_due {
        let at = cycle.now().plus(RECHECK_INTERVAL_MS);
        cycle.wake_at(at);
    }
    is_due
}

/// Returns which of these slots are not ready on a member. If its PostgreSQL does not answer, its
/// member record tells.
pub async fn missing_slots(
    cycle: &mut Cycle<'_>,
    name: &MemberName,
    slots: &[String],
) -> Vec<String> {
    if slots.is_empty() {
        return Vec::new();
    }
    let recorded = cycle.view.member(name).map(|member| member.data.failover_slots.clone());
    let reply = match cycle.upstream(name) {
        Some(server) => {
            let by = cycle.deadline(ANSWER_LIMIT_MS);
            let answer = cycle.ports.postgres.ready_failover_slots(&server, by).await;
            answer.map_err(|error| error.to_string())
        }
        None => Err("it has no address".to_owned()),
    };
    let ready = reply.unwrap_or_else(|why| {
        let why = format!("the logical slots of {name} are not known: {why}");
        cycle.add_warning(Rule::LacksSlots, why);
        recorded.unwrap_or_default()
    });
    slots.iter().filter(|slot| !ready.contains(slot)).cloned().collect()
}

/// Tells the operator which consumers lost their place in a finished switchover. `slots`: the
/// failover slots of the old leader.
pub async fn report_lost_slots(
    ports: &Ports,
    view: &ClusterView,
    slots: &[String],
    leader: &MemberName,
) -> Option<String> {
    if slots.is_empty() {
        return None;
    }
    let ready = match ask_for_slots(ports, view, leader).await {
        Ok(ready) => ready,
        // Silence would look like a check that has passed.
        Err(why) => return Some(format!("the failover slots of {leader} were not checked: {why}")),
    };
    let lost: Vec<&str> =
        slots.iter().filter(|slot| !ready.contains(slot)).map(String::as_str).collect();
    (!lost.is_empty()).then(|| {
        format!(
            "{leader} lacks the failover slots {}: their consumers lost their place",
            lost.join(", ")
        )
    })
}

/// Tells the operator which candidates of a failed switchover lack declared logical slots.
pub async fn report_missing_slots(
    ports: &Ports,
    view: &ClusterView,
    request: &Failover,
) -> Vec<String> {
    let settings = ports.configuration.settings();
    let declared = slot_loss::declared(&settings).map(|(name, _)| name.clone());
    let slots: Vec<String> = declared.filter(|name| slot_loss::is_on_leader(view, name)).collect();
    if slots.is_empty() || request::is_manual_failover(request) {
        return Vec::new();
    }
    let mut questions = Vec::new();
    for member in &view.members {
        let name = &member.name;
        let is_requested = request.candidate.as_ref().is_none_or(|candidate| candidate == name);
        if is_requested
            && Some(name) != view.leader_name()
            && member.data.fitness().to_lead().is_ok()
        {
            questions.push(async move { (name, ask_for_slots(ports, view, name).await) });
        }
    }
    let mut lines = Vec::new();
    for (name, answer) in futures::future::join_all(questions).await {
        let mut lacks = slots.clone();
        match answer {
            Ok(ready) => {
                lacks.retain(|slot| !ready.contains(slot));
                lines.extend((!lacks.is_empty()).then(|| describe_refusal(name, &lacks)));
            }
            Err(why) => {
                let slots = lacks.join(", ");
                lines.push(format!("{name} is not known to have the logical slots {slots}: {why}"));
            }
        }
    }
    lines
}

/// Returns the logical slots that are ready on a member, or why they are not known.
async fn ask_for_slots(
    ports: &Ports,
    view: &ClusterView,
    name: &MemberName,
) -> Result<Vec<String>, String> {
    let conn_url = view.member(name).and_then(|member| member.data.conn_url.clone());
    let conn_url = conn_url.ok_or("it has no address")?;
    let server =
        Upstream { name: name.clone(), conn_url, remote: false, alias: false, lacks_slot: false };
    let by = Deadline(ports.clock.now().plus(ANSWER_LIMIT_MS));
    ports.postgres.ready_failover_slots(&server, by).await.map_err(|error| error.to_string())
}
