//! The failover slots and the declared logical slots in a planned switchover: a consumer continues on the
//! next leader only if its slot is ready there. (PG-572, PG-941)
//!
//! PostgreSQL's copy of a slot is of use once the consumer has confirmed more than the standby had
//! when the copy began, which can take minutes. So the leader waits for a while, and goes on
//! leading meanwhile, and the standbys copy the slots at once. After that time the switchover is refused
//! for a declared slot, because the operator has asked that this slot survives.

use crate::context::Cycle;
use crate::rules::failover_slots::{describe_with_consumers, lacks_slots_of_leader};
use crate::rules::schedule::ScheduleState;
use crate::rules::slot_loss;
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

/// A member that may take over, and the slots that would not exist there.
struct Successor {
    name: MemberName,
    lacks: Vec<String>,
    /// Those of `lacks` that are declared.
    lacks_declared: Vec<String>,
}

impl Successor {
    /// Orders the successors: the best one comes first.
    fn rank(&self) -> (usize, usize) {
        (self.lacks_declared.len(), self.lacks.len())
    }
}

/// What the logical slots of the leader mean for a switchover.
pub enum SlotReadiness {
    Begin,
    Wait,
    /// The request fails for this reason.
    Refuse(String),
}

/// Decides whether the switchover may begin now. `candidate` can take over.
///
/// If the operator named no candidate, the request gets the one with the most slots, so that the
/// others leave the leader lock to it. The next cycle continues with that request.
pub async fn check_slots(
    cycle: &mut Cycle<'_>,
    stored: &Stored<Failover>,
    candidate: &MemberName,
) -> SlotReadiness {
    let mut declared = slot_loss::usable_here(&cycle.settings, &cycle.pg);
    declared.retain(|_| cycle.settings.use_slots && cycle.settings.standby_cluster.is_none());
    let mut slots = cycle.pg.replication.failover.ready.clone();
    slots.retain(|slot| !declared.contains(slot));
    slots.extend_from_slice(&declared);
    if slots.is_empty() {
        return SlotReadiness::Begin;
    }
    let names = find_candidates(cycle, &stored.value, candidate).await;
    let mut successors = Vec::new();
    for name in names {
        let lacks = missing_slots(cycle, &name, &slots).await;
        let lacks_declared = lacks.iter().filter(|it| declared.contains(it)).cloned().collect();
        successors.push(Successor { name, lacks, lacks_declared });
    }
    let Some(best) = successors.iter().min_by_key(|one| one.rank()) else {
        return SlotReadiness::Begin;
    };
    let now = cycle.now();
    let last_wait = cycle.loop_state.switchover.slot_wait;
    let since =
        last_wait.filter(|(version, _)| *version == stored.version).map_or(now, |(_, at)| at);
    cycle.loop_state.switchover.slot_wait = Some((stored.version, since));
    let lost = describe_with_consumers(&cycle.pg, &best.lacks);
    let limit = wait_limit_ms(&stored.value, cycle.settings.timing.loop_wait_ms());
    if !best.lacks.is_empty() && now.since(since) < limit {
        let why = format!("the switchover waits until {} has the slots {lost}", best.name);
        add_slot_reason(cycle, why);
        cycle.wake_at(now.plus(RECHECK_INTERVAL_MS));
        return SlotReadiness::Wait;
    }
    let would_be_refused = |successor: &Successor| {
        !successor.lacks_declared.is_empty() && !request::is_manual_failover(&stored.value)
    };
    if would_be_refused(best) {
        return SlotReadiness::Refuse(describe_refusal(&best.name, &best.lacks_declared));
    }
    if successors.iter().any(|other| other.rank() > best.rank()) {
        let is_named = name_candidate(cycle, stored, &best.name, since).await;
        if is_named || successors.iter().any(would_be_refused) {
            return SlotReadiness::Wait;
        }
    }
    if !best.lacks.is_empty() {
        let kind = if best.lacks_declared.is_empty() { "failover" } else { "logical" };
        let why =
            format!("consumers lose their place: {} lacks the {kind} slots {lost}", best.name);
        add_slot_reason(cycle, why);
    }
    SlotReadiness::Begin
}

fn describe_refusal(member: &MemberName, slots: &[String]) -> String {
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
        add_slot_reason(cycle, format!("the logical slots of {name} are not known: {why}"));
        recorded.unwrap_or_default()
    });
    slots.iter().filter(|slot| !ready.contains(slot)).cloned().collect()
}

/// Writes the candidate into the operator's request. False: it was not written.
async fn name_candidate(
    cycle: &mut Cycle<'_>,
    stored: &Stored<Failover>,
    best: &MemberName,
    since: Millis,
) -> bool {
    let request = Failover { candidate: Some(best.clone()), site: None, ..stored.value.clone() };
    let by = cycle.begin_write();
    match cycle.ports.dcs.write_failover(&request, Expect::Version(stored.version), by).await {
        Ok(version) => {
            cycle.loop_state.switchover.slot_wait = Some((version, since));
            add_slot_reason(cycle, format!("{best} takes over: it has the most logical slots"));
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
    let ready = match ask_for_slots(ports, view, leader).await {
        Ok(ready) => ready,
        // PG-882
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

/// Tells the operator which candidates of a failed switchover lack declared logical slots. (PG-941)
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
        if is_requested && Some(name) != view.leader_name() && !member.data.nofailover() {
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
