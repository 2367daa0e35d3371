//! The order in which the members of a cluster restart one after the other.
//!
//! Replay stops on a standby that has a lower limit than the primary whose WAL it gets. So the standbys restart first
//! for a limit that was raised, and the primary restarts first for one that was lowered.

use hathi_dcs::{ClusterView, Member};
use serde::Serialize;
use std::cmp::Ordering;
use std::fmt;

/// The parameters that must not be lower on a standby than on the primary.
const LIMITS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

/// How PostgreSQL is restarted on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartAction {
    /// The member keeps its role.
    Restart,
    /// Another member takes over, and this one starts again as its standby.
    Switchover,
}

/// One place in the order.
#[derive(Clone, Debug, PartialEq)]
pub struct RestartStep<'a> {
    pub member: &'a Member,
    pub action: RestartAction,
    /// Why the member has this place.
    pub reason: String,
    /// Parameters that wait for a restart after this one, too.
    pub still_pending: Vec<&'static str>,
}

impl fmt::Display for RestartStep<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.action {
            RestartAction::Restart => "restarts",
            RestartAction::Switchover => "hands over and starts again as a standby",
        };
        write!(f, "{} {what}: {}", self.member.name, self.reason)
    }
}

/// Returns the order for these members, by the records in the DCS. A standby has two places if some limits were raised
/// and others lowered. `by_switchover`: another member takes over before the leader restarts.
///
/// # Errors
/// Why no order is safe, and what to do.
pub fn restart_order<'a>(
    view: &ClusterView,
    members: &[&'a Member],
    by_switchover: bool,
) -> Result<Vec<RestartStep<'a>>, String> {
    let leads = |member: &Member| view.leader_name() == Some(&member.name);
    let standbys: Vec<&'a Member> =
        members.iter().copied().filter(|member| !leads(member)).collect();
    let limits_of_leader = |after| {
        view.leader_member().map(|leader| pending_limits(leader, after)).unwrap_or_default()
    };
    let (raised, lowered) = (limits_of_leader(Ordering::Greater), limits_of_leader(Ordering::Less));
    let restart = |member: &'a Member, reason: &str, still_pending: &[&'static str]| RestartStep {
        member,
        action: RestartAction::Restart,
        reason: reason.to_owned(),
        still_pending: still_pending.to_vec(),
    };
    let Some(leader) = members.iter().copied().find(|member| leads(member)) else {
        let reason = "a standby, so writes go on";
        return Ok(standbys.into_iter().map(|member| restart(member, reason, &lowered)).collect());
    };
    refuse_standby_left_out(view, members, leader, &raised)?;
    if by_switchover {
        refuse_switchover(view, leader, &lowered)?;
    }
    let (up, down) = (raised.join(", "), lowered.join(", "));
    let has = |member: &Member, after| !pending_limits(member, after).is_empty();
    let mut steps = Vec::new();
    if !raised.is_empty() {
        let reason = format!(
            "{up} raised: standbys first, because replay stops on one that has less than the leader"
        );
        let is_first =
            |member: &Member| has(member, Ordering::Greater) || !has(member, Ordering::Less);
        let first = standbys.iter().copied().filter(|member| is_first(member));
        steps.extend(first.map(|member| restart(member, &reason, &lowered)));
    } else if lowered.is_empty() {
        let reason = "a standby, so writes go on";
        steps.extend(standbys.iter().map(|member| restart(member, reason, &[])));
    }
    let reason = match (by_switchover, lowered.is_empty()) {
        (true, _) => "the leader comes last, and a member that has restarted takes over".to_owned(),
        (false, true) => "the leader comes last, because writes stop while it restarts".to_owned(),
        (false, false) => {
            format!("{down} lowered: the leader has to restart before its standbys can have less")
        }
    };
    let action = if by_switchover { RestartAction::Switchover } else { RestartAction::Restart };
    steps.push(RestartStep { action, ..restart(leader, &reason, &[]) });
    if !lowered.is_empty() {
        let reason = format!("{down} lowered: possible here once the leader has the lower value");
        let is_last = |member: &Member| raised.is_empty() || has(member, Ordering::Less);
        let last = standbys.iter().copied().filter(|member| is_last(member));
        steps.extend(last.map(|member| restart(member, &reason, &[])));
    }
    Ok(steps)
}

/// True if all members wait for a restart for the same limits.
pub fn have_same_limits_pending(view: &ClusterView) -> bool {
    let changed = |member: &Member| {
        [Ordering::Greater, Ordering::Less].map(|after| pending_limits(member, after))
    };
    let mut all = view.members.iter().map(changed);
    let first = all.next();
    all.all(|other| Some(other) == first)
}

/// Returns the limits whose value after a restart compares like `after` to the one in force. An unknown value (`?`)
/// counts as the same.
fn pending_limits(member: &Member, after: Ordering) -> Vec<&'static str> {
    let number = |text: &str| text.parse::<i64>().ok();
    let is_changed = |name: &str| {
        let change = member.data.pending_restart_reason.get(name);
        let values =
            change.and_then(|change| number(&change.new_value).zip(number(&change.old_value)));
        values.is_some_and(|(new, old)| new.cmp(&old) == after)
    };
    LIMITS.into_iter().filter(|name| is_changed(name)).collect()
}

/// Refuses a restart of the leader that would stop the replay of a standby which does not restart.
fn refuse_standby_left_out(
    view: &ClusterView,
    members: &[&Member],
    leader: &Member,
    raised: &[&'static str],
) -> Result<(), String> {
    let is_left_out = |member: &&Member| !members.iter().any(|other| other.name == member.name);
    let needs_limit = |member: &&Member| {
        pending_limits(member, Ordering::Greater).iter().any(|name| raised.contains(name))
    };
    match view.members.iter().filter(is_left_out).find(needs_limit) {
        None => Ok(()),
        Some(Member { name, .. }) => Err(format!(
            "{name} has to restart before the leader {}, or it stops replaying, because {} was raised: \
             restart {name}, too",
            leader.name,
            raised.join(", ")
        )),
    }
}

/// Refuses a switchover that no member can take over from, or that would not bring the configured values.
fn refuse_switchover(
    view: &ClusterView,
    leader: &Member,
    lowered: &[&'static str],
) -> Result<(), String> {
    if !lowered.is_empty() {
        return Err(format!(
            "{} was lowered, and a standby that takes over keeps the higher value: leave --switchover out, so that \
             the leader {} itself restarts",
            lowered.join(", "),
            leader.name
        ));
    }
    let may_lead =
        |member: &Member| member.name != leader.name && member.data.fitness().to_lead().is_ok();
    if view.members.iter().any(may_lead) {
        return Ok(());
    }
    Err(format!("no member may take over from {}: leave --switchover out", leader.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::{Value, json};

    /// A parameter with the value in force and the one after a restart.
    type Change = (&'static str, i64, i64);

    const RAISED: Change = ("max_connections", 100, 200);
    const LOWERED: Change = ("max_worker_processes", 8, 4);
    const OTHER: Change = ("shared_buffers", 200, 100);

    /// Makes a cluster of the leader a and the standbys b and c, which wait for these changes.
    fn cluster(pending: [&[Change]; 3]) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("leader", "a", Version(1));
        for (name, changes) in ["a", "b", "c"].into_iter().zip(pending) {
            let reasons: serde_json::Map<String, Value> = changes
                .iter()
                .map(|(name, old, new)| {
                    let change =
                        json!({"old_value": old.to_string(), "new_value": new.to_string()});
                    ((*name).to_owned(), change)
                })
                .collect();
            let record = json!({
                "pending_restart": !changes.is_empty(), "pending_restart_reason": reasons
            });
            builder.put(&format!("members/{name}"), &record.to_string(), Version(1));
        }
        builder.build()
    }

    /// Returns the names in the order, or the refusal.
    fn order(view: &ClusterView, names: &str, by_switchover: bool) -> Result<String, String> {
        let is_named = |member: &&Member| names.contains(member.name.as_str());
        let members: Vec<&Member> = view.members.iter().filter(is_named).collect();
        let steps = restart_order(view, &members, by_switchover)?;
        let names: Vec<&str> = steps.iter().map(|step| step.member.name.as_str()).collect();
        Ok(names.join(" "))
    }

    /// The order by what was changed, and by who has restarted already.
    #[test]
    fn changed_limits_decide_about_the_order() {
        let cases: [([&[Change]; 3], &str); 7] = [
            ([&[], &[], &[]], "b c a"),
            ([&[OTHER], &[OTHER], &[OTHER]], "b c a"),
            ([&[RAISED], &[RAISED], &[RAISED]], "b c a"),
            ([&[LOWERED, OTHER], &[LOWERED], &[LOWERED]], "a b c"),
            ([&[RAISED, LOWERED], &[RAISED, LOWERED], &[RAISED, LOWERED]], "b c a b c"),
            // The command is repeated after b has restarted once.
            ([&[RAISED, LOWERED], &[LOWERED], &[RAISED, LOWERED]], "c a b c"),
            // The leader has the lower value already.
            ([&[], &[LOWERED], &[LOWERED]], "b c a"),
        ];
        for (pending, expected) in cases {
            let actual = order(&cluster(pending), "abc", false);
            assert_eq!(actual.as_deref(), Ok(expected), "{pending:?}");
        }
    }

    /// What a standby cannot have before the leader does not count as missing.
    #[test]
    fn a_lowered_limit_waits_for_the_leader() {
        let both = [RAISED, LOWERED];
        let view = cluster([&both, &both, &both]);
        let all: Vec<&Member> = view.members.iter().collect();
        let steps = restart_order(&view, &all, false).unwrap();
        let pending: Vec<usize> = steps.iter().map(|step| step.still_pending.len()).collect();
        assert_eq!(pending, [1, 1, 0, 0, 0]);
        let steps = restart_order(&view, &all[1..2], false).unwrap();
        assert_eq!(steps[0].still_pending, ["max_worker_processes"]);
        assert_eq!(steps[0].to_string(), "b restarts: a standby, so writes go on");
    }

    /// Members that do not agree may not know the configuration yet.
    #[test]
    fn members_that_do_not_know_a_changed_limit_are_noticed() {
        assert!(have_same_limits_pending(&cluster([&[], &[OTHER], &[]])));
        assert!(have_same_limits_pending(&cluster([&[RAISED], &[RAISED], &[RAISED, OTHER]])));
        assert!(!have_same_limits_pending(&cluster([&[RAISED], &[RAISED], &[]])));
    }

    /// Orders that would stop a standby, or change nothing, are refused.
    #[test]
    fn an_unsafe_order_is_refused() {
        let raised = cluster([&[RAISED], &[RAISED], &[RAISED]]);
        let refusal = order(&raised, "ab", false).unwrap_err();
        assert!(refusal.starts_with("c has to restart before the leader a"), "{refusal}");
        assert_eq!(order(&raised, "bc", false).as_deref(), Ok("b c"));
        assert_eq!(order(&raised, "abc", true).as_deref(), Ok("b c a"));
        let lowered = cluster([&[LOWERED], &[LOWERED], &[LOWERED]]);
        let refusal = order(&lowered, "abc", true).unwrap_err();
        assert!(refusal.starts_with("max_worker_processes was lowered"), "{refusal}");
        let mut alone = cluster([&[], &[], &[]]);
        alone.members.truncate(1);
        let refusal = order(&alone, "a", true).unwrap_err();
        assert_eq!(refusal, "no member may take over from a: leave --switchover out");
    }
}
