//! Failback: the leader requests a switchover to a preferred member. From there on the request is like an operator's.

use crate::context::Cycle;
use crate::rules::failback;
use crate::switchover::{failover_slots, request};
use hathi_dcs::{Expect, Failover, Member, MemberName};
use hathi_model::backup::Backups;
use hathi_model::rule::Rule;

/// Watches the preferred members, and writes the request when it is due. For a primary that has nothing else to do.
pub async fn run(cycle: &mut Cycle<'_>) {
    if cycle.settings.failback_after == 0 || cycle.view.pending_failover().is_some() {
        return;
    }
    let view = cycle.view.clone();
    for member in failback::preferred_members(&cycle.settings, &view) {
        if cycle.is_lease_running_out() {
            return;
        }
        let refusal = find_refusal(cycle, member).await;
        let is_chosen = refusal.is_none();
        let (rule, why) = match refusal {
            Some(refusal) => refusal,
            None => request_if_due(cycle, &member.name).await,
        };
        cycle.add_reason(rule, format!("failback to {}: {why}", member.name));
        if is_chosen {
            return;
        }
    }
}

/// Returns why the leader withdraws this request, if it is a failback that has met an obstacle since.
pub fn find_withdrawal(cycle: &Cycle<'_>, request: &Failover) -> Option<String> {
    if !cycle.loop_state.switchover.failback.is_own_request(request) {
        return None;
    }
    let is_off = (cycle.settings.failback_after == 0).then_some("failback_after is 0");
    is_off.or(find_obstacle(cycle)).map(|why| format!("the failback is withdrawn: {why}"))
}

fn find_obstacle(cycle: &Cycle<'_>) -> Option<&'static str> {
    let state = &cycle.loop_state;
    let has_scheduled_restart = state.scheduled_restart.is_some() || state.restart_wait.is_some();
    failback::find_obstacle(&cycle.settings, &cycle.view, has_scheduled_restart)
}

/// Returns the rule and the reason by which this cycle does not count for the member.
async fn find_refusal(cycle: &mut Cycle<'_>, member: &Member) -> Option<(Rule, String)> {
    if let Some(why) = find_obstacle(cycle) {
        return Some((Rule::FailbackObstacle, format!("not while {why}")));
    }
    let (name, end, senders) = (&member.name, cycle.my_lsn(), &cycle.pg.replication.senders);
    if let Some(why) = failback::find_defect(&cycle.settings, member, senders, end) {
        return Some((Rule::FailbackUnhealthy, format!("not while it {why}")));
    }
    let search = request::check_candidate(cycle, name).await;
    if search.candidate.is_none() {
        return Some((
            Rule::FailbackUnhealthy,
            format!("not while it cannot take over ({})", search.reasons()),
        ));
    }
    // An operator's switchover may give up a failover slot. An automatic switchover must not.
    let slots = failover_slots::wanted_slots(cycle);
    let lacks = failover_slots::missing_slots(cycle, name, &slots.all).await.join(", ");
    (!lacks.is_empty())
        .then(|| (Rule::FailbackUnhealthy, format!("not while it lacks the slots {lacks}")))
}

/// Writes the request if the member has been healthy for long enough. Returns the rule and the reason for the operator.
async fn request_if_due(cycle: &mut Cycle<'_>, name: &MemberName) -> (Rule, String) {
    let (now, wall) = (cycle.now(), cycle.ports.clock.wall());
    let state = &mut cycle.loop_state.switchover.failback;
    let since = state.confirm(name, now);
    let Some(required_ms) = state.required_ms(&cycle.settings, &cycle.view.history, wall) else {
        return (
            Rule::FailbackLimit,
            "not now, because the leader has changed too often within a day".into(),
        );
    };
    let (due, seconds) = (since.plus(required_ms), required_ms / 1000);
    if now < due {
        cycle.wake_at(due);
        return (Rule::FailbackNotDue, format!("due when it has been healthy for {seconds} s"));
    }
    // The time goes on, or frequent backups would prevent every failback.
    if Backups::of(&cycle.view).running_backup().is_some() {
        return (Rule::FailbackObstacle, "not while a backup runs".into());
    }
    cycle.loop_state.switchover.failback.on_request(name);
    let (leader, candidate) = (Some(cycle.my_name().clone()), Some(name.clone()));
    let request = Failover { leader, candidate, ..Failover::default() };
    // An operator's request that has arrived meanwhile stays.
    let version = cycle.view.failover.as_ref().map(|stored| stored.version);
    let (expect, by) = (version.map_or(Expect::Absent, Expect::Version), cycle.begin_write());
    let written = cycle.ports.dcs.write_failover(&request, expect, by).await;
    cycle.wake_at(cycle.now());
    let why = match written {
        Ok(_) => {
            format!("it has a higher failover_priority, and has been healthy for {seconds} s")
        }
        Err(error) => format!("/failover was not written: {error}"),
    };
    (Rule::FailbackRequested, why)
}
