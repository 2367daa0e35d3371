//! Explains a member by the decisions that it keeps. Pure functions. (CTL-380, CTL-381)

use super::{Explanation, Source, local_time, reason};
use chrono::{DateTime, Utc};
use hathi_dcs::MemberName;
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
    let same = older.iter().take_while(|entry| entry.lock == decision.lock).count();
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
/// not read the DCS. (CTL-377)
pub fn knows_leader(
    decision: &DecisionDocument,
    name: &MemberName,
    leader: Option<&MemberName>,
) -> bool {
    let lock = decision.lock.as_str();
    let owner = lock.strip_prefix("held by ").or_else(|| lock.strip_prefix("lost to "));
    match leader {
        _ if lock == "unseen" => true,
        Some(leader) if leader == name => matches!(lock, "mine" | "unseen, the lease lives"),
        Some(leader) => owner == Some(leader.as_str()),
        None => matches!(lock, "free" | "lost"),
    }
}

/// Answers the question by what the member knew of the leader lock since that moment. The words are those of the
/// decision log.
fn explain_lock(
    decision: &DecisionDocument,
    since: DateTime<Utc>,
) -> (Option<bool>, DecisionReason) {
    let lock = decision.lock.as_str();
    let owner = |words: &str| lock.strip_prefix(words).map(str::to_owned);
    if lock == "mine" {
        let since = local_time(since);
        let answer = match decision.role.as_str() {
            "primary" => reason(
                "HA-062",
                format!("is the leader: it has held the leader lock since {since}"),
            ),
            "standby_leader" => reason(
                "HA-110",
                format!("leads this standby cluster: it has held the leader lock since {since}"),
            ),
            role => reason(
                "HA-100",
                format!(
                    "has held the leader lock since {since}, but is not a primary yet (role: {role})"
                ),
            ),
        };
        return (Some(true), answer);
    }
    if let Some(owner) = owner("held by ") {
        let why = format!("is not the leader: {owner} holds the leader lock");
        return (Some(false), reason("HA-065", why));
    }
    if let Some(owner) = owner("lost to ") {
        let why = format!("is no longer the leader: {owner} got the leader lock");
        return (Some(false), reason("HA-063", why));
    }
    match lock {
        "free" => {
            let why = "is not the leader: no member holds the leader lock";
            (Some(false), reason("HA-080", why))
        }
        "lost" => {
            let why = "is no longer the leader: its leader lock is gone";
            (Some(false), reason("HA-063", why))
        }
        "unseen, the lease lives" => {
            let why =
                "is the leader until its lease ends: the DCS does not confirm the leader lock";
            (Some(true), reason("HA-304", why))
        }
        _ => {
            let why = "does not know who the leader is: the DCS does not say";
            (None, reason("HA-152", why))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Makes an entry of one cycle, `second` seconds after the epoch.
    pub fn entry(
        second: i64,
        lock: &str,
        line: &str,
        reasons: &[(&str, &str)],
    ) -> DecisionDocument {
        let at = DateTime::from_timestamp(second, 0).unwrap();
        DecisionDocument {
            since: at,
            at,
            times: 1,
            took_ms: 1,
            lock: lock.to_owned(),
            role: if lock == "mine" { "primary" } else { "replica" }.to_owned(),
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

    /// Proves CTL-380: the member led, lost an election, and leads again.
    #[test]
    fn the_decision_in_force_answers_and_the_change_before_it_gives_the_cause() {
        let log = [
            entry(50, "mine", "no action", &[]),
            entry(40, "mine", "promoted self", &[("HA-080", "acquired the leader key")]),
            entry(30, "held by a", "no action", &[]),
            entry(21, "free", "postponing", &[]),
            entry(20, "free", "following", &[("HA-095", "a is ahead of me at 0/5")]),
            entry(10, "unseen, the lease lives", "DCS is not accessible", &[("HA-304", "x")]),
        ];
        let time = |second| local_time(DateTime::from_timestamp(second, 0).unwrap());
        let leads = format!("HA-062 is the leader: it has held the leader lock since {}", time(40));
        let acquired = format!("HA-080 at {}: acquired the leader key", time(40));
        assert_eq!(explanation_of(&log, None), (Some(true), vec![leads.clone(), acquired]));
        // At that moment its reasons are told once, as those of the decision itself.
        let now = "HA-080 acquired the leader key".to_owned();
        assert_eq!(explanation_of(&log, Some(49)), (Some(true), vec![leads, now]));
        let follows = "HA-065 is not the leader: a holds the leader lock".to_owned();
        let lost = format!("HA-095 at {}: a is ahead of me at 0/5", time(20));
        assert_eq!(explanation_of(&log, Some(39)), (Some(false), vec![follows, lost]));
        assert_eq!(explanation_of(&log, Some(10)).0, Some(true));
        let before = DateTime::from_timestamp(9, 0);
        assert_eq!(explain(&"b".into(), &log, before), None, "it is not kept");
        assert_eq!(explain(&"b".into(), &[], None), None);
    }

    /// Proves CTL-377 (which decisions are from before the change).
    #[test]
    fn a_decision_knows_the_present_leader_or_not() {
        for (lock, of_itself, of_a, of_nobody) in [
            ("mine", true, false, false),
            ("unseen, the lease lives", true, false, false),
            ("held by a", false, true, false),
            ("lost to a", false, true, false),
            ("held by c", false, false, false),
            ("free", false, false, true),
            ("lost", false, false, true),
            ("unseen", true, true, true),
        ] {
            let (decision, name) = (entry(1, lock, "line", &[]), MemberName::from("b"));
            let knows = |leader: Option<&str>| {
                let leader = leader.map(MemberName::from);
                knows_leader(&decision, &name, leader.as_ref())
            };
            let known = (knows(Some("b")), knows(Some("a")), knows(None));
            assert_eq!(known, (of_itself, of_a, of_nobody), "{lock}");
        }
    }

    /// Proves CTL-380 (every state of the leader lock has an answer). The words come from the decision log.
    #[test]
    fn every_state_of_the_lock_has_an_answer() {
        for (lock, role, is_leader, rule, words) in [
            ("mine", "standby_leader", Some(true), "HA-110", "leads this standby cluster"),
            ("mine", "replica", Some(true), "HA-100", "not a primary yet (role: replica)"),
            ("free", "replica", Some(false), "HA-080", "no member holds"),
            ("lost to a", "primary", Some(false), "HA-063", "a got the leader lock"),
            ("lost", "primary", Some(false), "HA-063", "is gone"),
            ("unseen", "replica", None, "HA-152", "does not know"),
        ] {
            let decision =
                DecisionDocument { role: role.to_owned(), ..entry(1, lock, "line", &[]) };
            let (leads, answer) = explain_lock(&decision, decision.since);
            assert_eq!((leads, answer.rule.as_str()), (is_leader, rule), "{lock}");
            assert!(answer.why.contains(words), "{}", answer.why);
        }
    }
}
