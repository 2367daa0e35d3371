//! Explains a member by its record and the history in the DCS: for members that keep no decisions. Pure functions.

use super::{Explanation, Source, local_time, reason};
use chrono::{DateTime, Utc};
use hathi_config::size_text;
use hathi_dcs::timestamp::{self, ParsedTimestamp};
use hathi_dcs::{ClusterView, History, Lsn, MemberName, State};
use hathi_ha::survival::can_take_over;
use hathi_model::problem::ProblemKind;
use hathi_rest::decision::DecisionReason;

/// Explains the present state.
pub fn explain(view: &ClusterView, name: &MemberName) -> Explanation {
    let is_leader = view.leader_name() == Some(name);
    let answer = match view.leader_name() {
        Some(_) if is_leader => reason("is_leader", "is the leader: it holds the leader lock"),
        Some(owner) => {
            reason("other_leader", format!("is not the leader: {owner} holds the leader lock"))
        }
        None => reason("race", "is not the leader: no member holds the leader lock"),
    };
    let mut reasons = vec![answer];
    reasons.extend(take_over_verdict(view, name));
    let notes = describe_record(view, name).into_iter().collect();
    let is_leader = Some(is_leader);
    let name = name.clone();
    Explanation { name, is_leader, source: Source::Dcs, reasons, notes, decision: None }
}

/// Explains a member that has lost its record.
pub fn explain_gone(
    view: &ClusterView,
    name: &MemberName,
    at: Option<DateTime<Utc>>,
) -> Explanation {
    if let Some(at) = at {
        return explain_past(view, name, at);
    }
    let since = view.store.as_ref().and_then(|store| store.server(name.as_str())?.gone_since);
    let since = since.map(|at| format!(" since {}", timestamp::utc(at))).unwrap_or_default();
    let why = format!("is gone{since}: its agent does not run, or cannot reach the store");
    let advice = ProblemKind::MemberGone.advice_for(&[name.as_str()]);
    Explanation {
        reasons: vec![reason("gone", why)],
        notes: vec![advice.to_string()],
        ..explain(view, name)
    }
}

/// Explains a moment in the past by the promotions in the history.
pub fn explain_past(view: &ClusterView, name: &MemberName, at: DateTime<Utc>) -> Explanation {
    let (is_leader, answer) = match promotion_before(&view.history, at) {
        None => {
            (None, "may have been the leader: the history has no entry for that time".to_owned())
        }
        Some((leader, since)) => {
            let promotion = format!(
                "the last promotion before that was that of {leader} at {}",
                local_time(since)
            );
            if leader == name {
                (Some(true), format!("was the leader: {promotion}"))
            } else {
                (Some(false), format!("was not the leader: {promotion}"))
            }
        }
    };
    Explanation {
        name: name.clone(),
        is_leader,
        source: Source::Dcs,
        reasons: vec![reason("history", answer)],
        notes: Vec::new(),
        decision: None,
    }
}

/// Returns whether a member could take over, and why not; `None` for the leader.
pub fn take_over_verdict(view: &ClusterView, name: &MemberName) -> Option<DecisionReason> {
    if view.leader_name() == Some(name) {
        return None;
    }
    let when =
        view.leader_name().map_or_else(|| "now".to_owned(), |it| format!("if {it} were lost"));
    let why = match can_take_over(view, name) {
        Ok(()) => format!("it could take over {when}"),
        Err(why) => format!("it could not take over {when}: {why}"),
    };
    Some(reason("take_over", why))
}

/// Returns the record of a member in words.
fn describe_record(view: &ClusterView, name: &MemberName) -> Option<String> {
    let data = &view.member(name)?.data;
    let mut parts = vec![format!("state {}", data.state.map_or("unknown", State::as_str))];
    parts.extend(data.replication_state.clone());
    parts.extend(data.timeline.map(|timeline| format!("timeline {timeline}")));
    if let Some(Lsn(lsn)) = data.lsn()
        && view.leader_name() != Some(name)
    {
        let behind = view.status.optime.0.saturating_sub(lsn);
        parts.push(format!("{} behind the leader", size_text(behind)));
    }
    if !data.tags.is_empty() {
        parts.push(format!("tags {}", serde_json::Value::from(data.tags.clone())));
    }
    Some(format!("its record: {}", parts.join(", ")))
}

/// Returns who was promoted last before that moment, and when.
fn promotion_before(history: &History, at: DateTime<Utc>) -> Option<(&MemberName, DateTime<Utc>)> {
    let promotions = history.entries.iter().rev().filter_map(|entry| {
        let ParsedTimestamp::At(since) = timestamp::read(entry.at.as_deref()?) else { return None };
        Some((entry.new_leader.as_ref(), since.to_utc()))
    });
    // A row without a name hides who led since then.
    let (leader, since) = promotions.into_iter().find(|(_, since)| *since <= at)?;
    Some((leader?, since))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::{cluster, complete_cluster};
    use serde_json::json;

    #[test]
    fn a_record_tells_who_leads_and_who_could() {
        let primary = json!({"state": "running", "role": "primary", "timeline": 2, "xlog_location": 20_000_000});
        let replica = |state: &str, lsn: u64, tags: serde_json::Value| {
            Some(
                json!({"state": state, "role": "replica", "timeline": 2, "receive_lsn": lsn, "tags": tags, "api_url": "http://h:8008/patroni"}),
            )
        };
        let view = cluster(&[
            ("status", Some(json!({"optime": 20_000_000}))),
            ("members/p1", Some(primary)),
            ("members/p2", replica("running", 19_999_000, json!({}))),
            ("members/p3", replica("running", 1_000, json!({"zone": "a"}))),
            ("members/p4", replica("stopped", 20_000_000, json!({}))),
        ]);
        let lines = |name: &str| explain(&view, &name.into()).lines();
        assert_eq!(
            lines("p1"),
            [
                "p1 is the leader: it holds the leader lock",
                "  its record: state running, timeline 2",
            ]
        );
        assert_eq!(
            lines("p2"),
            [
                "p2 is not the leader: p1 holds the leader lock",
                "  it could take over if p1 were lost",
                "  its record: state running, timeline 2, 1000 bytes behind the leader",
            ]
        );
        let refusal = |name: &str| {
            format!(
                "  it could not take over if p1 were lost: {}",
                can_take_over(&view, &name.into()).unwrap_err()
            )
        };
        assert_eq!(
            lines("p3")[1..],
            [
                refusal("p3").as_str(),
                "  its record: state running, timeline 2, 19 MB behind the leader, tags {\"zone\":\"a\"}",
            ]
        );
        assert_eq!(lines("p4")[1], refusal("p4"));
        let unlocked = explain(&cluster(&[("leader", None)]), &"p1".into());
        assert_eq!((unlocked.is_leader, unlocked.reasons[0].rule.as_str()), (Some(false), "race"));
    }

    /// The only survivor of a quorum is never elected, though a switchover to it would be allowed.
    #[test]
    fn a_lone_quorum_standby_could_not_take_over() {
        let view = complete_cluster(&[
            ("config", Some(json!({"synchronous_mode": "quorum"}))),
            ("sync", Some(json!({"leader": "p1", "quorum": 1, "sync_standby": "p2,p3"}))),
            ("leader", None),
            ("members/p1", None),
            ("members/p2", None),
        ]);
        let why = take_over_verdict(&view, &"p3".into()).unwrap().why;
        assert!(why.starts_with("it could not take over now: "), "{why}");
    }

    #[test]
    fn the_history_tells_who_led() {
        let history = json!([
            [1, 5, "x", "2026-11-23T20:00:00+00:00", "p1"],
            [2, 6, "x", "2026-11-23T21:00:00+00:00", "p2"],
            [3, 7, "x", "2026-11-23T22:00:00+00:00"],
        ]);
        let view = cluster(&[("history", Some(history))]);
        let leads = |name: &str, time: &str| {
            let at = format!("2026-11-23T{time}:00Z").parse().unwrap();
            explain_past(&view, &name.into(), at).is_leader
        };
        for (time, p1, p2) in [
            ("19:59", None, None),
            ("20:00", Some(true), Some(false)),
            ("21:30", Some(false), Some(true)),
            ("22:30", None, None),
        ] {
            assert_eq!((leads("p1", time), leads("p2", time)), (p1, p2), "{time}");
        }
    }
}
