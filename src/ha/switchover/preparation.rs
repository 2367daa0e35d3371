//! The preparation of a switchover: the leader goes on with its cycles, and clients write, until the cut is short.
//!
//! ```text
//!  request ──► nothing is behind ─────────────────────────────────────────────► demotion
//!     └──► waits, and shows for what ──► postpones /failover ──► ready: makes it due again ──┘
//!                                                └──► the limit: refuses
//! ```
//!
//! A request that is due binds an election and disarms fast failover, which is wrong if the primary dies during a long
//! wait. A request for a later time does neither, also for members of Patroni. So the leader gives it a later time.

use crate::context::Cycle;
use crate::loop_state::switchover::RequestWait;
use crate::rules::failover_slots::describe_with_consumers;
use crate::rules::preparation::{self, Backlogs, Occasion, SMALL_BYTES, Work};
use crate::switchover::failover_slots::{self, WantedSlots};
use crate::switchover::request;
use chrono::DateTime;
use hathi_dcs::{ClusterView, Deadline, Expect, Failover, MemberName, Preparation, State, Stored};
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::ports::Ports;
use hathi_model::rule::Rule;
use std::cmp::Reverse;

/// A wait of at most this many milliseconds changes nothing in the request.
const SHORT_WAIT_MS: u64 = 1_000;
/// Time limit in milliseconds for one question to the local PostgreSQL.
pub const QUERY_LIMIT_MS: u64 = 1_000;
/// Time in milliseconds until a standby looks again for sessions that hold its replay.
pub const CONFLICT_INTERVAL_MS: u64 = 250;
/// Time in milliseconds for which a waiting switchover tolerates having no candidate.
const NO_CANDIDATE_MS: u64 = 3_000;

/// Whether a switchover may begin.
pub enum Readiness {
    Begin,
    Wait,
    /// The request fails by this rule, for this reason.
    Refuse(Rule, String),
}

/// A member that may take over.
struct Successor {
    name: MemberName,
    /// The slots that would not exist there.
    lacks: Vec<String>,
    /// Those of `lacks` that are declared.
    lacks_declared: Vec<String>,
    /// It is not fit to take over.
    comes_last: bool,
    /// The bytes by which its replay is behind.
    backlog: u64,
    /// Orders equal successors as an election would: it is in another site, and its priority.
    preference: (bool, Reverse<i64>),
}

impl Successor {
    /// Orders the successors: the best one comes first.
    fn rank(&self) -> (usize, bool, usize, bool) {
        (self.lacks_declared.len(), self.comes_last, self.lacks.len(), self.backlog > 0)
    }
}

/// Decides whether the switchover may begin now. `candidate` can take over.
pub async fn check(
    cycle: &mut Cycle<'_>,
    stored: &Stored<Failover>,
    candidate: &MemberName,
) -> Readiness {
    let now = cycle.now();
    let earlier = cycle.loop_state.switchover.wait.take();
    let has_waited = earlier.is_some();
    let mut wait = earlier.unwrap_or_else(|| RequestWait::new(&stored.value, now));
    (wait.checked_at, wait.shown) = (now, None);
    let readiness = judge(cycle, &mut wait, stored, candidate, has_waited).await;
    if has_waited || matches!(readiness, Readiness::Wait) {
        cycle.loop_state.switchover.wait = Some(wait);
    }
    readiness
}

async fn judge(
    cycle: &mut Cycle<'_>,
    wait: &mut RequestWait,
    stored: &Stored<Failover>,
    candidate: &MemberName,
    has_waited: bool,
) -> Readiness {
    let (request, now) = (&stored.value, cycle.now());
    let (settings, view) = (cycle.settings.clone(), cycle.view.clone());
    let is_urgent = request::is_manual_failover(request);
    let limit_ms = if is_urgent || wait.has_caught_up { 0 } else { settings.catch_up_timeout_ms };
    if limit_ms == 0 {
        wait.backlogs = Backlogs::default();
    } else {
        let by = cycle.deadline(QUERY_LIMIT_MS);
        update_backlogs(cycle.ports, &mut wait.backlogs, &view, &cycle.pg, by).await;
    }
    let waited_ms = now.since(wait.since);
    let left_ms = limit_ms.saturating_sub(waited_ms);
    // Under load each standby is behind now and then, so the election keeps its choice for a moment.
    let is_behind = |name: MemberName| wait.backlogs.bytes_behind(&Work::Replay(name)) > 0;
    let has_choice = request.candidate.is_none()
        && request::possible_successors(&settings, &view).into_iter().any(is_behind);
    let is_choice_open = has_choice && waited_ms < SHORT_WAIT_MS;
    let slots = failover_slots::wanted_slots(cycle);
    let names = if !slots.all.is_empty() || (has_choice && !is_choice_open) {
        find_candidates(cycle, request, candidate).await
    } else {
        vec![candidate.clone()]
    };
    let mut successors = Vec::new();
    for name in names {
        successors.push(examine(cycle, name, &slots, &wait.backlogs).await);
    }
    let Some(best) = successors.iter().min_by_key(|it| (it.rank(), it.backlog, it.preference))
    else {
        return Readiness::Begin;
    };

    // A standby copies a slot only after it has replayed that far.
    if best.backlog > SMALL_BYTES && left_ms > 0 {
        wait.slots_since = now;
    }
    let awaits_slots = !is_urgent
        && !best.lacks.is_empty()
        && now.since(wait.slots_since) < failover_slots::WAIT_LIMIT_MS;
    let awaited =
        wait.backlogs.awaited(Occasion::Switchover, Some(&best.name), &settings, &view, left_ms);
    if !awaited.is_empty() && left_ms == 0 && !awaits_slots {
        let why = preparation::describe_refusal(&awaited);
        cycle.loop_state.switchover.refusal = Some((why.clone(), now));
        return Readiness::Refuse(Rule::CatchUpTimedOut, why);
    }
    let lost = describe_with_consumers(&cycle.pg, &best.lacks);
    if awaits_slots || is_choice_open || !awaited.is_empty() {
        let mut shown = preparation::describe_wait(&awaited);
        let mut interval_ms = preparation::recheck_interval_ms(waited_ms);
        if !awaited.is_empty() {
            let why = format!("the switchover waits: {}", shown.behind.join("; "));
            cycle.add_reason(Rule::SwitchoverWaits, why);
        } else if awaits_slots {
            interval_ms = failover_slots::RECHECK_INTERVAL_MS;
        }
        if awaits_slots {
            let why = format!("the switchover waits until {} has the slots {lost}", best.name);
            cycle.add_warning(Rule::LacksSlots, why);
            shown.behind.push(format!("{} lacks the slots {}", best.name, best.lacks.join(", ")));
        }
        wait.shown = (!shown.behind.is_empty()).then_some(shown);
        postpone(cycle, wait, stored, left_ms).await;
        cycle.wake_at(now.plus(interval_ms));
        return Readiness::Wait;
    }
    let would_be_refused = |it: &Successor| !is_urgent && !it.lacks_declared.is_empty();
    if would_be_refused(best) {
        let why = failover_slots::describe_refusal(&best.name, &best.lacks_declared);
        return Readiness::Refuse(Rule::LacksDeclaredSlots, why);
    }

    // The request has to bind the election: it is due, and the worse successors leave the lock to the best one.
    let mut binding = request.clone();
    let is_preferred = successors.iter().any(|other| other.rank() > best.rank());
    if is_preferred {
        (binding.candidate, binding.site) = (Some(best.name.clone()), None);
        let why = format!("{} is best prepared to take over", best.name);
        cycle.add_reason(Rule::BestSuccessor, why);
    }
    if is_preferred || has_waited {
        binding.scheduled_at = None;
    }
    if binding != *request {
        let is_needed = request.scheduled_at.is_some() || successors.iter().any(would_be_refused);
        let is_written = rewrite(cycle, wait, stored, binding).await;
        wait.has_caught_up |= is_written;
        if is_written || is_needed {
            let pause_ms = if is_written { 0 } else { failover_slots::RECHECK_INTERVAL_MS };
            cycle.wake_at(cycle.now().plus(pause_ms));
            return Readiness::Wait;
        }
    }
    if !best.lacks.is_empty() {
        let kind = if best.lacks_declared.is_empty() { "failover" } else { "logical" };
        let why =
            format!("consumers lose their place: {} lacks the {kind} slots {lost}", best.name);
        cycle.add_warning(Rule::LacksSlots, why);
    }
    Readiness::Begin
}

/// Takes an observation of the primary into `backlogs`. An archiver that fails is left out.
pub async fn update_backlogs(
    ports: &Ports,
    backlogs: &mut Backlogs,
    view: &ClusterView,
    pg: &Observation,
    by: Deadline,
) {
    backlogs.update(view, pg, ports.clock.now());
    if backlogs.bytes_behind(&Work::Archive) > 0 && ports.postgres.is_archiver_failing(by).await {
        backlogs.give_up(&Work::Archive);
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
        candidates.extend(request::check_candidate(cycle, name).await.candidate);
    }
    candidates
}

async fn examine(
    cycle: &mut Cycle<'_>,
    name: MemberName,
    slots: &WantedSlots,
    backlogs: &Backlogs,
) -> Successor {
    let lacks = failover_slots::missing_slots(cycle, &name, &slots.all).await;
    let lacks_declared = lacks.iter().filter(|it| slots.declared.contains(it)).cloned().collect();
    let preference = cycle.view.member(&name).map_or((true, Reverse(0)), |member| {
        (member.data.site != cycle.settings.site, Reverse(member.data.failover_priority()))
    });
    let backlog = backlogs.bytes_behind(&Work::Replay(name.clone()));
    let comes_last =
        cycle.view.member(&name).is_some_and(|it| it.data.fitness().to_take_over().is_err());
    Successor { name, lacks, lacks_declared, comes_last, backlog, preference }
}

/// Schedules a request that waits for a time after the end of the wait.
async fn postpone(
    cycle: &mut Cycle<'_>,
    wait: &mut RequestWait,
    stored: &Stored<Failover>,
    left_ms: u64,
) {
    let wall_seconds = cycle.ports.clock.wall().timestamp();
    let is_postponed = stored.value.scheduled_at.is_some_and(|at| at.timestamp() > wall_seconds);
    if is_postponed || cycle.now().since(wait.written_at) < SHORT_WAIT_MS {
        return;
    }
    // Whole seconds, so that the leader finds the same value in every store.
    let seconds = i64::try_from((left_ms + failover_slots::WAIT_LIMIT_MS) / 1000).unwrap_or(0);
    let at = DateTime::from_timestamp(wall_seconds.saturating_add(seconds), 0);
    let later = Failover { scheduled_at: at.map(|at| at.fixed_offset()), ..stored.value.clone() };
    rewrite(cycle, wait, stored, later).await;
}

/// Replaces the operator's request by another form of it. False: it may not have been written.
async fn rewrite(
    cycle: &mut Cycle<'_>,
    wait: &mut RequestWait,
    stored: &Stored<Failover>,
    request: Failover,
) -> bool {
    wait.on_rewrite(&request, cycle.now());
    let by = cycle.begin_write();
    let expect = Expect::Version(stored.version);
    let written = cycle.ports.dcs.write_failover(&request, expect, by).await;
    if let Err(error) = &written {
        let why = format!("/failover was not rewritten: {error}");
        cycle.add_reason(Rule::RequestNotRewritten, why);
    }
    written.is_ok()
}

/// True if a request that waits goes on although no member can take over now. A standby that catches up answers late at
/// times, and lags.
pub fn outlasts_want_of_candidate(cycle: &mut Cycle<'_>) -> bool {
    let (now, wait) = (cycle.now(), cycle.loop_state.switchover.wait.as_ref());
    let goes_on = wait.is_some_and(|wait| now.since(wait.checked_at) < NO_CANDIDATE_MS);
    if goes_on {
        cycle.wake_at(now.plus(failover_slots::RECHECK_INTERVAL_MS));
    }
    goes_on
}

/// Returns what the leader shows of its preparation, if it waits for something.
pub fn of_leader(view: &ClusterView) -> Option<&Preparation> {
    view.leader_member()?.data.preparation.as_ref().filter(|it| !it.behind.is_empty())
}

/// Ends the sessions that hold the replay of this standby, while the leader waits for that replay.
pub async fn hasten_replay(cycle: &mut Cycle<'_>) {
    let is_awaited = of_leader(&cycle.view).is_some_and(|it| it.standbys.contains(cycle.my_name()));
    if !is_awaited || !matches!(cycle.pg.server, ServerStatus::Standby(_)) {
        return;
    }
    let why = "the leader waits for my replay, so no query may hold it";
    cycle.add_reason(Rule::ReplayAwaited, why);
    let by = cycle.deadline(QUERY_LIMIT_MS);
    cycle.ports.postgres.end_replay_conflicts(by).await;
    cycle.wake_at(cycle.now().plus(CONFLICT_INTERVAL_MS));
}
