//! Failback: the leader requests a switchover to a preferred member, or to one that can hold the floating address. From
//! there on the request is like an operator's.

use crate::context::Cycle;
use crate::rules::failback::{self, Motive};
use crate::switchover::{failover_slots, request};
use hathi_dcs::{Expect, Failover, Member, MemberName, Unfit};
use hathi_model::backup::Backups;
use hathi_model::rule::Rule;

/// Watches the preferred members, and writes the request when it is due. For a primary that has nothing else to do.
pub async fn run(cycle: &mut Cycle<'_>) {
    let Some(motive) = find_motive(cycle).filter(|_| cycle.view.pending_failover().is_none())
    else {
        return;
    };
    let view = cycle.view.clone();
    for member in failback::preferred_members(motive, &cycle.settings, &view) {
        if cycle.is_lease_running_out() {
            return;
        }
        let refusal = find_refusal(cycle, motive, member).await;
        let is_chosen = refusal.is_none();
        let (rule, why) = match refusal {
            Some(refusal) => refusal,
            None => request_if_due(cycle, motive, &member.name).await,
        };
        let noun = if motive == Motive::Address { "handover" } else { "failback" };
        cycle.add_reason(rule, format!("{noun} to {}: {why}", member.name));
        if is_chosen {
            return;
        }
    }
}

fn find_motive(cycle: &Cycle<'_>) -> Option<Motive> {
    let is_unfit = cycle.loop_state.detach.health.fitness.has(Unfit::FloatingAddress);
    let address =
        (is_unfit && cycle.settings.floating_address.is_some()).then_some(Motive::Address);
    address.or((cycle.settings.failback_after > 0).then_some(Motive::Priority))
}

/// Returns why the leader withdraws this request, if it is a failback that has met an obstacle since.
pub fn find_withdrawal(cycle: &Cycle<'_>, request: &Failover) -> Option<String> {
    if !cycle.loop_state.switchover.failback.is_own_request(request) {
        return None;
    }
    let why =
        find_motive(cycle).map_or(Some("its cause is gone"), |it| find_obstacle(cycle, it))?;
    Some(format!("my own request is withdrawn: {why}"))
}

fn find_obstacle(cycle: &Cycle<'_>, motive: Motive) -> Option<&'static str> {
    let state = &cycle.loop_state;
    let has_scheduled_restart = state.scheduled_restart.is_some() || state.restart_wait.is_some();
    failback::find_obstacle(motive, &cycle.settings, &cycle.view, has_scheduled_restart)
}

/// Returns the rule and the reason by which this cycle does not count for the member.
async fn find_refusal(
    cycle: &mut Cycle<'_>,
    motive: Motive,
    member: &Member,
) -> Option<(Rule, String)> {
    if let Some(why) = find_obstacle(cycle, motive) {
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
async fn request_if_due(
    cycle: &mut Cycle<'_>,
    motive: Motive,
    name: &MemberName,
) -> (Rule, String) {
    let (now, wall) = (cycle.now(), cycle.ports.clock.wall());
    let state = &mut cycle.loop_state.switchover.failback;
    let since = state.confirm(name, now);
    let Some(required_ms) = state.required_ms(motive, &cycle.settings, &cycle.view.history, wall)
    else {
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
    let cause = match motive {
        Motive::Priority if Backups::of(&cycle.view).running_backup().is_some() => {
            return (Rule::FailbackObstacle, "not while a backup runs".into());
        }
        Motive::Priority => "it has a higher failover_priority",
        // Without a router the address stays until it expires, and a successor would be its second holder.
        Motive::Address if !cycle.loop_state.detach.health.misses_clients => {
            return (Rule::FailbackNotDue, "due when clients no longer reach me".into());
        }
        Motive::Address => "clients do not reach me at the floating address",
    };
    cycle.loop_state.switchover.failback.on_request(name);
    let (leader, candidate) = (Some(cycle.my_name().clone()), Some(name.clone()));
    let request = Failover { leader, candidate, ..Failover::default() };
    // An operator's request that has arrived meanwhile stays.
    let version = cycle.view.failover.as_ref().map(|stored| stored.version);
    let (expect, by) = (version.map_or(Expect::Absent, Expect::Version), cycle.begin_write());
    let written = cycle.ports.dcs.write_failover(&request, expect, by).await;
    cycle.wake_at(cycle.now());
    let why = match written {
        Ok(_) => format!("{cause}, and it has been healthy for {seconds} s"),
        Err(error) => format!("/failover was not written: {error}"),
    };
    (Rule::FailbackRequested, why)
}
