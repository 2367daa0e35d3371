//! Explains a member by the decisions that it keeps. Pure functions.

use super::{Explanation, Source, local_time, reason};
use chrono::{DateTime, Utc};
use hathi_dcs::MemberName;
use hathi_model::decision::LockState;
use hathi_rest::decision::{DecisionDocument, DecisionReason};

/// Explains the decision that was in force at that moment, by default the last one. `log` has the newest first.
/// `None`: no decision of that time is kept.
pub fn explain(
    name: &MemberName,
    log: &[DecisionDocument],
    at: Option<DateTime<Utc>>,
) -> Option<Explanation> {
    // A decision is in force until the next one.
    let which = log.iter().position(|entry| at.is_none_or(|at| entry.since <= at))?;
    let (decision, older) = (log.get(which)?, log.get(which + 1..)?);
    // The entries in which the lock was the same, and what came before it.
    let same = older.iter().take_while(|entry| lock_of(entry) == lock_of(decision)).count();
    let first = older.get(..same)?.last();
    let before = older.get(same..)?;
    let (is_leader, answer) = explain_lock(decision, first.unwrap_or(decision).since);
    let mut reasons = vec![answer];
    reasons.extend(decision.reasons.iter().cloned());
    let cause = match is_leader {
        // The first cycle with the lock acquired it.
        Some(true) => first.filter(|entry| !entry.reasons.is_empty()),
        // The last one without this leader tells why this member did not become it.
        Some(false) | None => before.iter().find(|entry| !entry.reasons.is_empty()),
    };
    if let Some(cause) = cause {
        let dated = |earlier: &DecisionReason| {
            reason(&earlier.rule, format!("at {}: {}", local_time(cause.since), earlier.why))
        };
        reasons.extend(cause.reasons.iter().map(dated));
    }
    Some(Explanation {
        name: name.clone(),
        is_leader,
        source: Source::Decisions,
        reasons,
        notes: Vec::new(),
        decision: Some(decision.clone()),
    })
}

/// True if this decision of the member `name` was made with knowledge of the present leader, or while the member could
/// not read the DCS.
pub fn knows_leader(
    decision: &DecisionDocument,
    name: &MemberName,
    leader: Option<&MemberName>,
) -> bool {
    match lock_of(decision) {
        (LockState::Unseen, _) => true,
        (LockState::Mine | LockState::Unconfirmed, _) => leader == Some(name),
        (LockState::Free | LockState::Other | LockState::Lost, holder) => {
            leader != Some(name) && holder == leader.map(MemberName::as_str)
        }
    }
}

/// Returns the state of the leader lock, and the other member that holds it.
fn lock_of(decision: &DecisionDocument) -> (LockState, Option<&str>) {
    (decision.lock_state.unwrap_or(LockState::Unseen), decision.lock_holder.as_deref())
}

/// Answers the question by what the member knew of the leader lock since that moment.
fn explain_lock(
    decision: &DecisionDocument,
    since: DateTime<Utc>,
) -> (Option<bool>, DecisionReason) {
    let has_held = format!("has held the leader lock since {}", local_time(since));
    let (is_leader, rule, why) = match lock_of(decision) {
        (LockState::Mine, _) => match decision.role.as_str() {
            "primary" => (true, "is_leader", format!("is the leader: it {has_held}")),
            "standby_leader" => {
                (true, "is_standby_leader", format!("leads this standby cluster: it {has_held}"))
            }
            role => (
                true,
                "not_promoted",
                format!("{has_held}, but is not a primary yet (role: {role})"),
            ),
        },
        (LockState::Other, Some(holder)) => {
            (false, "other_leader", format!("is not the leader: {holder} holds the leader lock"))
        }
        (LockState::Lost, Some(holder)) => {
            (false, "lock_lost", format!("is no longer the leader: {holder} got the leader lock"))
        }
        (LockState::Lost, None) => {
            (false, "lock_lost", "is no longer the leader: its leader lock is gone".to_owned())
        }
        (LockState::Free, _) => {
            (false, "race", "is not the leader: no member holds the leader lock".to_owned())
        }
        (LockState::Unconfirmed, _) => {
            let why =
                "is the leader until its lease ends: the store does not confirm the leader lock";
            (true, "lease_deadline", why.to_owned())
        }
        (LockState::Unseen, _) | (LockState::Other, None) => {
            return (
                None,
                reason(
                    "standby_awaits_dcs",
                    "does not know who the leader is: the store does not say",
                ),
            );
        }
    };
    (Some(is_leader), reason(rule, why))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use LockState::{Free, Lost, Mine, Other, Unconfirmed, Unseen};

    /// Makes an entry of one cycle, `second` seconds after the epoch.
    pub fn entry(
        second: i64,
        (state, holder): (LockState, Option<&str>),
        line: &str,
        reasons: &[(&str, &str)],
    ) -> DecisionDocument {
        let at = DateTime::from_timestamp(second, 0).unwrap();
        DecisionDocument {
            since: at,
            at,
            times: 1,
            took_ms: 1,
            lock_state: Some(state),
            lock_holder: holder.map(str::to_owned),
            role: if state == Mine { "primary" } else { "replica" }.to_owned(),
            line: line.to_owned(),
            reasons: reasons.iter().map(|(rule, why)| reason(rule, *why)).collect(),
            started: None,
            ended: None,
            ..DecisionDocument::default()
        }
    }

    fn explanation_of(
        log: &[DecisionDocument],
        second: Option<i64>,
    ) -> (Option<bool>, Vec<String>) {
        let at = second.and_then(|second| DateTime::from_timestamp(second, 0));
        let explanations = explain(&"b".into(), log, at).unwrap();
        let reasons = explanations.reasons.iter();
        (
            explanations.is_leader,
            reasons.map(|reason| format!("{} {}", reason.rule, reason.why)).collect(),
        )
    }

    /// The member led, lost an election, and leads again.
    #[test]
    fn the_decision_in_force_answers_and_the_change_before_it_gives_the_cause() {
        let log = [
            entry(50, (Mine, None), "no action", &[]),
            entry(40, (Mine, None), "promoted self", &[("race", "acquired the leader key")]),
            entry(30, (Other, Some("a")), "no action", &[]),
            entry(21, (Free, None), "postponing", &[]),
            entry(20, (Free, None), "following", &[("peer_is_ahead", "a is ahead of me at 0/5")]),
            entry(10, (Unconfirmed, None), "DCS is not accessible", &[("lease_deadline", "x")]),
        ];
        let time = |second| local_time(DateTime::from_timestamp(second, 0).unwrap());
        let leads =
            format!("is_leader is the leader: it has held the leader lock since {}", time(40));
        let acquired = format!("race at {}: acquired the leader key", time(40));
        assert_eq!(explanation_of(&log, None), (Some(true), vec![leads.clone(), acquired]));
        // At that moment its reasons are told once, as those of the decision itself.
        let now = "race acquired the leader key".to_owned();
        assert_eq!(explanation_of(&log, Some(49)), (Some(true), vec![leads, now]));
        let follows = "other_leader is not the leader: a holds the leader lock".to_owned();
        let lost = format!("peer_is_ahead at {}: a is ahead of me at 0/5", time(20));
        assert_eq!(explanation_of(&log, Some(39)), (Some(false), vec![follows, lost]));
        assert_eq!(explanation_of(&log, Some(10)).0, Some(true));
        let before = DateTime::from_timestamp(9, 0);
        assert_eq!(explain(&"b".into(), &log, before), None, "it is not kept");
        assert_eq!(explain(&"b".into(), &[], None), None);
    }

    #[test]
    fn a_decision_knows_the_present_leader_or_not() {
        for (lock, of_itself, of_a, of_nobody) in [
            ((Mine, None), true, false, false),
            ((Unconfirmed, None), true, false, false),
            ((Other, Some("a")), false, true, false),
            ((Lost, Some("a")), false, true, false),
            ((Other, Some("c")), false, false, false),
            ((Free, None), false, false, true),
            ((Lost, None), false, false, true),
            ((Unseen, None), true, true, true),
        ] {
            let (decision, name) = (entry(1, lock, "line", &[]), MemberName::from("b"));
            let knows = |leader: Option<&str>| {
                let leader = leader.map(MemberName::from);
                knows_leader(&decision, &name, leader.as_ref())
            };
            let known = (knows(Some("b")), knows(Some("a")), knows(None));
            assert_eq!(known, (of_itself, of_a, of_nobody), "{lock:?}");
        }
    }

    #[test]
    fn every_state_of_the_lock_has_an_answer() {
        for (lock, role, is_leader, rule, words) in [
            (
                (Mine, None),
                "standby_leader",
                Some(true),
                "is_standby_leader",
                "leads this standby cluster",
            ),
            (
                (Mine, None),
                "replica",
                Some(true),
                "not_promoted",
                "not a primary yet (role: replica)",
            ),
            ((Free, None), "replica", Some(false), "race", "no member holds"),
            ((Lost, Some("a")), "primary", Some(false), "lock_lost", "a got the leader lock"),
            ((Lost, None), "primary", Some(false), "lock_lost", "is gone"),
            ((Unseen, None), "replica", None, "standby_awaits_dcs", "does not know"),
        ] {
            let decision =
                DecisionDocument { role: role.to_owned(), ..entry(1, lock, "line", &[]) };
            let (leads, answer) = explain_lock(&decision, decision.since);
            assert_eq!((leads, answer.rule.as_str()), (is_leader, rule), "{lock:?}");
            assert!(answer.why.contains(words), "{}", answer.why);
        }
    }
}
