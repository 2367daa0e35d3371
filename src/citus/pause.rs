//! Decides when the writes to a group are held, and when they go on. It reads no clock and sends nothing.

use crate::context::LocalState;
use crate::members;
use hathi_dcs::{Address, CitusGroup, ClusterView, Member, MemberName, Millis};
use hathi_rest::citus::{CitusEvent, CitusEventKind};

/// Milliseconds after which the sessions in the way are ended, if nothing is gained by waiting for them.
pub(crate) const SHORT_COOLDOWN_MS: u64 = 100;
/// The same if the machine that they use may be dead. It outlasts the default TCP timeout of fast failover: a session
/// that is ended before its connection fails cancels its statement, which takes minutes with libpq 17.
pub(crate) const FAILOVER_COOLDOWN_MS: u64 = 1_500;
/// The limits of the time that a worker may ask for, in milliseconds.
const SHORTEST_PAUSE_MS: u64 = 1_000;
const LONGEST_PAUSE_MS: u64 = 300_000;

/// The writes to a group are held.
#[derive(Debug)]
pub(crate) struct Pause {
    /// The member that has announced the last step.
    announcer: MemberName,
    /// The announcer is about to stop, and the DCS has not shown that yet. So its record proves nothing.
    is_leaving: bool,
    pub until: Millis,
}

/// What the router of a group does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Leave the writes as they are.
    Wait,
    /// Hold the writes, unless the primary's row has the address of the successor already.
    Hold { until: Millis, cooldown_ms: u64, successor: Option<Address> },
    /// Give the primary's row this address, and let the writes go on.
    Route(Address),
    /// Let the writes go on, for this reason.
    Release(&'static str),
}

/// What is known of a group at one moment.
pub(crate) struct Facts<'a> {
    pub group: CitusGroup,
    pub event: Option<&'a CitusEvent>,
    /// Read after the event arrived; `None` if that failed.
    pub view: Option<&'a ClusterView>,
    pub state: &'a LocalState,
    pub now: Millis,
}

/// Returns the next step. It begins and changes the pause; the caller ends it with `Route` and `Release`.
pub(crate) fn decide(pause: &mut Option<Pause>, facts: &Facts<'_>) -> Step {
    let leader = facts.view.and_then(ClusterView::leader_name);
    let event = facts.event.filter(|event| leader == Some(&event.leader));
    let is_announced = event.is_some_and(|event| event.kind == CitusEventKind::AfterPromote);
    // The coordinator's leader is this member.
    let is_promoted = is_announced || facts.group.is_coordinator();
    let primary = facts.view.and_then(|view| members::primary(view, is_promoted));

    if let Some(event) = event {
        let timeout_ms = event.timeout_ms.unwrap_or(facts.state.ttl_ms);
        let timeout_ms = timeout_ms.clamp(SHORTEST_PAUSE_MS, LONGEST_PAUSE_MS);
        let (announcer, until) = (event.leader.clone(), facts.now.plus(timeout_ms));
        match event.kind {
            CitusEventKind::BeforeDemote => {
                *pause = Some(Pause { announcer, is_leaving: true, until });
                let cooldown_ms = event.cooldown_ms.unwrap_or(facts.state.retry_timeout_ms);
                // The sessions in the way must be ended while the pause still has time for the change.
                let cooldown_ms = cooldown_ms.clamp(SHORT_COOLDOWN_MS, timeout_ms / 2);
                return Step::Hold { until, cooldown_ms, successor: None };
            }
            CitusEventKind::BeforePromote if primary.is_none() => {
                // A pause is not prolonged, so that a change holds the writes for one timeout at most.
                let earlier = pause.as_ref().map(|it| it.until);
                let until = earlier.unwrap_or(until);
                *pause = Some(Pause { announcer, is_leaving: false, until });
                if earlier.is_none() {
                    let member = facts.view.and_then(ClusterView::leader_member);
                    let successor = member.and_then(members::address);
                    return Step::Hold { until, cooldown_ms: FAILOVER_COOLDOWN_MS, successor };
                }
            }
            CitusEventKind::BeforePromote
            | CitusEventKind::AfterPromote
            | CitusEventKind::CancelDemote => {}
        }
    }

    let Some(pause) = pause else { return primary.map_or(Step::Wait, Step::Route) };
    // A member that finds no successor may have released the lock already.
    let cancellation = facts.event.filter(|event| event.kind == CitusEventKind::CancelDemote);
    if cancellation.is_some_and(|event| event.leader == pause.announcer) {
        return Step::Release("the change was given up");
    }
    if facts.view.is_some() && (primary.is_none() || leader != Some(&pause.announcer)) {
        pause.is_leaving = false;
    }
    if let Some(address) = primary.filter(|_| is_announced || !pause.is_leaving) {
        Step::Route(address)
    } else if facts.now >= pause.until {
        Step::Release("the time for the change is over")
    } else if facts.view.is_some_and(|view| is_stopped(view, &pause.announcer)) {
        Step::Release("no member can take over")
    } else {
        Step::Wait
    }
}

/// True if the group has no leader, and no member but the former one could become it.
fn is_stopped(view: &ClusterView, former: &MemberName) -> bool {
    let can_lead = |it: &Member| members::is_running(it) && it.data.fitness().to_lead().is_ok();
    view.is_unlocked() && !view.members.iter().any(|it| it.name != *former && can_lead(it))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use CitusEventKind::{AfterPromote, BeforeDemote, BeforePromote, CancelDemote};
    use hathi_dcs::{Version, ViewBuilder};

    const STATE: LocalState = LocalState {
        is_primary: true,
        loop_wait_ms: 10_000,
        ttl_ms: 30_000,
        retry_timeout_ms: 10_000,
    };

    pub(crate) fn event(kind: CitusEventKind, leader: &str) -> CitusEvent {
        let (timeout_ms, cooldown_ms) = (Some(20_000), Some(5_000));
        CitusEvent { kind, group: CitusGroup(1), leader: leader.into(), timeout_ms, cooldown_ms }
    }

    /// Reads the owner of the lock, and the records of `a` and `b`: primary, replica or stopped. `?` is a failed read.
    fn view(text: &str) -> Option<ClusterView> {
        let (leader, records) = text.split_once(' ')?;
        let mut view = ViewBuilder::default();
        if leader != "-" {
            view.put("leader", leader, Version(1));
        }
        for (name, record) in ["a", "b"].into_iter().zip(records.chars()) {
            let fields = match record {
                'p' => r#""state":"running","role":"primary""#,
                'r' => r#""state":"running","role":"replica""#,
                _ => r#""state":"stopped","role":"primary""#,
            };
            let record = format!(r#"{{"conn_url":"postgres://{name}/x",{fields}}}"#);
            view.put(&format!("members/{name}"), &record, Version(1));
        }
        Some(view.build())
    }

    /// A moment: its second, the event, the records for [`view`], and the expected step.
    type Moment = (u64, Option<CitusEvent>, &'static str, &'static str);

    fn run(group: u32, moments: &[Moment]) {
        let mut pause = None;
        for (second, event, records, expected) in moments {
            let (group, view, now) = (CitusGroup(group), view(records), Millis(second * 1000));
            let (event, view) = (event.as_ref(), view.as_ref());
            let step = decide(&mut pause, &Facts { group, event, view, state: &STATE, now });
            if matches!(step, Step::Route(_) | Step::Release(_)) {
                pause = None;
            }
            let step = match step {
                Step::Wait => "wait".to_owned(),
                Step::Hold { until, cooldown_ms, successor } => {
                    let successor = successor.map_or("-".to_owned(), |it| it.host);
                    format!("hold {} {cooldown_ms} {successor}", until.0 / 1000)
                }
                Step::Route(address) => format!("route {}", address.host),
                Step::Release(_) => "release".to_owned(),
            };
            assert_eq!(step, *expected, "at second {second} of {moments:?}");
        }
    }

    fn from(leader: &str, kind: CitusEventKind) -> Option<CitusEvent> {
        Some(event(kind, leader))
    }

    /// Runs these moments after `a` has announced its demotion at second 0.
    fn run_paused(moments: &[Moment]) {
        let first: Moment = (0, from("a", BeforeDemote), "a pr", "hold 20 5000 -");
        run(1, &[&[first][..], moments].concat());
    }

    #[test]
    fn a_pause_lasts_until_a_primary_accepts_writes() {
        run_paused(&[
            (1, None, "a pr", "wait"),
            (2, None, "- sr", "wait"),
            (3, from("b", BeforePromote), "b sr", "wait"),
            (4, from("a", CancelDemote), "b sr", "wait"),
            (5, from("b", AfterPromote), "b sr", "route b"),
            (6, None, "b sr", "wait"),
        ]);
        run_paused(&[(1, from("a", AfterPromote), "a pr", "route a")]);
        // The other events are lost.
        run_paused(&[(1, None, "b pp", "route b")]);
        run_paused(&[(1, None, "a sr", "wait"), (2, None, "a pr", "route a")]);
        run_paused(&[(1, None, "?", "wait"), (2, None, "a pr", "wait")]);
    }

    #[test]
    fn every_pause_ends() {
        for records in ["a pr", "a sr", "- sr", "b sr", "?"] {
            run_paused(&[(19, None, records, "wait"), (20, None, records, "release")]);
            run_paused(&[(1, from("a", CancelDemote), records, "release")]);
        }
        run_paused(&[(19, from("b", BeforePromote), "b sr", "wait"), (20, None, "?", "release")]);
        for records in ["- ss", "- p", "- "] {
            run_paused(&[(1, None, records, "release")]);
        }
        for (asked, expected) in [
            (None, "hold 30 10000 -"),
            (Some(0), "hold 1 100 -"),
            (Some(u64::MAX), "hold 300 150000 -"),
        ] {
            let usual = event(BeforeDemote, "a");
            let event = CitusEvent { timeout_ms: asked, cooldown_ms: asked, ..usual };
            run(1, &[(0, Some(event), "a pr", expected)]);
        }
    }

    #[test]
    fn a_failover_holds_writes_only_before_the_promotion() {
        let first: Moment = (0, from("b", BeforePromote), "b pr", "hold 20 1500 b");
        run(1, &[first, (1, None, "b pr", "wait"), (2, None, "b pp", "route b")]);
        run(1, &[(0, from("b", BeforePromote), "b pp", "route b")]);
    }

    #[test]
    fn only_the_owner_of_the_lock_is_believed() {
        for kind in [BeforeDemote, BeforePromote, AfterPromote, CancelDemote] {
            for records in ["a sr", "- sp", "?"] {
                run(1, &[(0, from("b", kind), records, "wait")]);
                run_paused(&[(1, from("b", kind), records, "wait")]);
            }
        }
        run(1, &[(0, None, "b pr", "wait")]);
        run(0, &[(0, None, "b pr", "route b")]);
    }
}
