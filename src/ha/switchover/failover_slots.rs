//! The failover slots in a planned switchover: a consumer continues on the next leader only if its
//! slot is ready there. (PG-572)
//!
//! PostgreSQL's copy of a slot is of use once the consumer has confirmed more than the standby had
//! when the copy began, which can take minutes. So the leader waits for a while, and goes on
//! leading meanwhile, and the standbys copy the slots at once.

use crate::context::Cycle;
use crate::rules::failover_slots::{describe_with_consumers, lacks_slots_of_leader};
use crate::rules::schedule::ScheduleState;
use crate::switchover::request;
use hathi_dcs::{ClusterView, Deadline, Expect, Failover, MemberName, Millis, State, Stored};
use hathi_model::ports::Ports;
use hathi_model::upstream::Upstream;

/// Longest delay of a switchover for the sake of its slots, in milliseconds. The operator who asked
/// for it waits as long.
const WAIT_LIMIT_MS: u64 = 10_000;
/// Time until the slots are checked again, in milliseconds.
const RECHECK_INTERVAL_MS: u64 = 500;
/// Time limit for the answer of one candidate's PostgreSQL, in milliseconds.
const ANSWER_LIMIT_MS: u64 = 2_000;

/// A member that may take over, and the failover slots that would not exist there.
struct Successor {
    name: MemberName,
    lacks: Vec<String>,
}

/// True if the switchover may begin now. `candidate` can take over.
///
/// If the operator named no candidate, the request gets the one with the most slots, so that the
/// others leave the leader lock to it. The next cycle continues with that request.
pub async fn may_begin_switchover(
    cycle: &mut Cycle<'_>,
    stored: &Stored<Failover>,
    candidate: &MemberName,
) -> bool {
    let slots = cycle.pg.replication.failover.ready.clone();
    if slots.is_empty() {
        return true;
    }
    let names = find_candidates(cycle, &stored.value, candidate).await;
    let mut successors = Vec::new();
    for name in names {
        let lacks = missing_slots(cycle, &name, &slots).await;
        successors.push(Successor { name, lacks });
    }
    let fewest = |one: &&Successor| one.lacks.len();
    let Some(best) = successors.iter().min_by_key(fewest) else { return true };
    let now = cycle.now();
    let last_wait = cycle.loop_state.switchover.slot_wait;
    let since =
        last_wait.filter(|(version, _)| *version == stored.version).map_or(now, |(_, at)| at);
    cycle.loop_state.switchover.slot_wait = Some((stored.version, since));
    let lost = describe_with_consumers(&cycle.pg, &best.lacks);
    let limit = wait_limit_ms(&stored.value, cycle.settings.timing.loop_wait_ms());
    if !best.lacks.is_empty() && now.since(since) < limit {
        let why = format!("the switchover waits until {} has the failover slots {lost}", best.name);
        add_slot_reason(cycle, why);
        cycle.wake_at(now.plus(RECHECK_INTERVAL_MS));
        return false;
    }
    let others_lack_more = successors.iter().any(|other| other.lacks.len() > best.lacks.len());
    if others_lack_more && name_candidate(cycle, stored, &best.name, since).await {
        return false;
    }
    if !best.lacks.is_empty() {
        let why =
            format!("consumers lose their place: {} lacks the failover slots {lost}", best.name);
        add_slot_reason(cycle, why);
    }
    true
}

/// True if this standby must copy the failover slots of the leader now: an operator's switchover
/// waits for them, and PostgreSQL's own worker may sleep for half a minute.
pub fn must_copy_now(cycle: &mut Cycle<'_>) -> bool {
    let Some(stored) = cycle.view.pending_failover().cloned() else { return false };
    if !lacks_slots_of_leader(&cycle.settings, &cycle.view, &cycle.pg) {
        return false;
    }
    let is_due = match stored.value.scheduled_at {
        Some(at) => cycle.schedule_state(&at) == ScheduleState::Now,
        None => true,
    };
    if is_due {
        let at = cycle.now().plus(RECHECK_INTERVAL_MS);
        cycle.wake_at(at);
    }
    is_due
}

fn add_slot_reason(cycle: &mut Cycle<'_>, why: String) {
    cycle.add_warning("PG-572", why);
}

/// Returns the longest delay for this request. A manual failover is urgent, and a scheduled
/// switchover expires soon after its time. (HA-074)
fn wait_limit_ms(request: &Failover, loop_wait_ms: u64) -> u64 {
    if request::is_manual_failover(request) {
        0
    } else if request.scheduled_at.is_some() {
        WAIT_LIMIT_MS.min(loop_wait_ms / 2)
    } else {
        WAIT_LIMIT_MS
    }
}

/// Returns the members that can take over: the one that the operator named, or `candidate` and the
/// others. Members that do not run are not asked, because each would cost time.
async fn find_candidates(
    cycle: &Cycle<'_>,
    request: &Failover,
    candidate: &MemberName,
) -> Vec<MemberName> {
    let mut candidates = vec![candidate.clone()];
    if request.candidate.is_some() {
        return candidates;
    }
    let me = cycle.my_name();
    for member in &cycle.view.members {
        let name = &member.name;
        if name == me
            || name == candidate
            || member.data.state != Some(State::Running)
            || !request::is_in_site(member, request.site.as_deref())
        {
            continue;
        }
        let criteria =
            request::candidate_criteria(&cycle.settings, &cycle.view, Some(name), cycle.my_lsn());
        let search = request::find_candidate(cycle.ports, &cycle.view, Some(me), criteria).await;
        candidates.extend(search.candidate);
    }
    candidates
}

/// Returns which of these slots are not ready on a member. If its PostgreSQL does not answer, its
/// member record tells.
async fn missing_slots(cycle: &mut Cycle<'_>, name: &MemberName, slots: &[String]) -> Vec<String> {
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
        add_slot_reason(cycle, format!("the failover slots of {name} are not known: {why}"));
        recorded.unwrap_or_default()
    });
    slots.iter().filter(|slot| !ready.contains(slot)).cloned().collect()
}

/// Writes the candidate into the operator's request. False: it was not written, and the switchover
/// goes on without.
async fn name_candidate(
    cycle: &mut Cycle<'_>,
    stored: &Stored<Failover>,
    best: &MemberName,
    since: Millis,
) -> bool {
    let request = Failover { candidate: Some(best.clone()), site: None, ..stored.value.clone() };
    let by = cycle.dcs_deadline();
    match cycle.ports.dcs.write_failover(&request, Expect::Version(stored.version), by).await {
        Ok(version) => {
            cycle.loop_state.switchover.slot_wait = Some((version, since));
            cycle.loop_state.needs_latest_view = true;
            add_slot_reason(cycle, format!("{best} takes over: it has the most failover slots"));
            let at = cycle.now();
            cycle.wake_at(at);
            true
        }
        Err(error) => {
            add_slot_reason(cycle, format!("{best} could not be named as candidate: {error}"));
            false
        }
    }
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
    // PG-882
    let unchecked = |why: &str| format!("the failover slots of {leader} were not checked: {why}");
    let Some(conn_url) = view.member(leader).and_then(|member| member.data.conn_url.clone()) else {
        return Some(unchecked("it has no address"));
    };
    let server =
        Upstream { name: leader.clone(), conn_url, remote: false, alias: false, lacks_slot: false };
    let by = Deadline(ports.clock.now().plus(ANSWER_LIMIT_MS));
    let ready = match ports.postgres.ready_failover_slots(&server, by).await {
        Ok(ready) => ready,
        Err(error) => return Some(unchecked(&error.to_string())),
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
