//! What forbids the next step of a rolling restart.

use crate::plan::restart_order::RestartStep;
use hathi_dcs::{Member, MemberName};
use hathi_rest::status::StatusDocument;

/// Why the next step may not begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// Time may remove the reason.
    Transient(String),
    /// Waiting does not help.
    Permanent(String),
}

/// What one member answered, or why it did not.
#[derive(Debug)]
pub struct MemberAnswer<'a> {
    pub member: &'a Member,
    pub status: Result<StatusDocument, String>,
}

/// Checks that the leader does its work, and that all other members stream on its timeline and have replayed its WAL up
/// to `position`.
///
/// # Errors
/// The first blocker.
pub fn check_cluster(
    answers: &[MemberAnswer<'_>],
    leader: &MemberName,
    position: u64,
) -> Result<(), Blocker> {
    let leading = status_of(answers, leader)?;
    if !leading.is_leading() {
        return Err(if leading.is_streaming() {
            Blocker::Permanent(format!("{leader} is not the leader any more"))
        } else {
            Blocker::Transient(format!("{leader} does not lead (state: {})", leading.state_text()))
        });
    }
    for MemberAnswer { member, .. } in answers.iter().filter(|answer| answer.member.name != *leader)
    {
        let name = &member.name;
        let status = status_of(answers, name)?;
        // A standby whose replay waits for `recovery_min_apply_delay` may not stream for hours.
        // It blocks nothing.
        let is_delayed = status.awaited_delay.is_some();
        let needs_no_stream =
            is_delayed || member.data.tag_is_truthy("nostream") && status.is_running();
        if !status.is_streaming() && !needs_no_stream {
            return Err(Blocker::Transient(format!(
                "{name} does not stream (state: {})",
                status.state_text()
            )));
        }
        if let (Some(own), Some(leaders)) = (status.timeline.flatten(), leading.timeline.flatten())
            && own != leaders
            && !is_delayed
        {
            let text = format!("{name} is on timeline {own}, and the leader is on {leaders}");
            return Err(Blocker::Transient(text));
        }
        if status.wal_position() < position {
            let text = format!("{name} has not yet replayed the WAL with the leader's new limits");
            return Err(Blocker::Transient(text));
        }
    }
    Ok(())
}

/// Returns the member that leads in place of `old`.
///
/// # Errors
/// There is none yet.
pub fn check_new_leader(
    answers: &[MemberAnswer<'_>],
    old: &MemberName,
) -> Result<MemberName, Blocker> {
    let leads = |answer: &&MemberAnswer<'_>| {
        answer.member.name != *old && answer.status.as_ref().is_ok_and(StatusDocument::is_leading)
    };
    let leader = answers.iter().find(leads).map(|answer| answer.member.name.clone());
    leader.ok_or_else(|| Blocker::Transient(format!("no member leads in place of {old}")))
}

/// Checks that another server answers than the one that was started at `old_start`, and returns its WAL position.
///
/// # Errors
/// There is none yet.
pub fn check_restarted(
    answers: &[MemberAnswer<'_>],
    name: &MemberName,
    old_start: Option<&str>,
) -> Result<u64, Blocker> {
    let status = status_of(answers, name)?;
    match status.postmaster_start_time.as_deref() {
        Some(start) if Some(start) != old_start => Ok(status.wal_position()),
        _ => Err(Blocker::Transient(format!(
            "{name} has not started again (state: {})",
            status.state_text()
        ))),
    }
}

/// Checks that on no member that has restarted a parameter waits for a restart which these steps should have put in
/// force.
///
/// # Errors
/// One does: the server did not take it, or the configuration was changed meanwhile. Waiting changes neither.
pub fn check_parameters(
    answers: &[MemberAnswer<'_>],
    steps: &[RestartStep<'_>],
) -> Result<(), Blocker> {
    for step in steps {
        let name = &step.member.name;
        let mut pending = status_of(answers, name)?.pending_parameters();
        pending.retain(|parameter| !step.still_pending.contains(parameter));
        if !pending.is_empty() {
            return Err(Blocker::Permanent(format!(
                "{name} has restarted, and waits for a restart again, for {}: its log shows why",
                pending.join(", ")
            )));
        }
    }
    Ok(())
}

fn status_of<'a>(
    answers: &'a [MemberAnswer<'_>],
    name: &MemberName,
) -> Result<&'a StatusDocument, Blocker> {
    match answers.iter().find(|answer| answer.member.name == *name).map(|answer| &answer.status) {
        Some(Ok(status)) => Ok(status),
        Some(Err(why)) => Err(Blocker::Transient(format!("{name} does not answer: {why}"))),
        None => Err(Blocker::Permanent(format!("{name} is no longer a member"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::restart_order::RestartAction;
    use hathi_dcs::MemberData;
    use serde_json::{Value, json};

    /// Makes the leader a and the standby b, both at work.
    fn healthy() -> [Value; 2] {
        [
            json!({
                "state": "running", "role": "primary", "postmaster_start_time": "10:00",
                "timeline": 2, "xlog": {"location": 900}, "server_version": 150_004,
            }),
            json!({
                "state": "running", "role": "replica", "postmaster_start_time": "10:01",
                "timeline": 2, "replication_state": "streaming",
                "xlog": {"received_location": 900, "replayed_location": 800, "paused": false},
            }),
        ]
    }

    /// Runs a check with these answers. Null: the member does not answer.
    fn with<T>(documents: [Value; 2], check: impl Fn(&[MemberAnswer<'_>]) -> T) -> T {
        let members = ["a", "b"]
            .map(|name| Member { name: MemberName::from(name), data: MemberData::default() });
        let answers: Vec<MemberAnswer<'_>> = members
            .iter()
            .zip(documents)
            .map(|(member, document)| MemberAnswer {
                member,
                status: match document {
                    Value::Null => Err("refused".to_owned()),
                    document => Ok(serde_json::from_value(document).unwrap()),
                },
            })
            .collect();
        check(&answers)
    }

    /// A cluster that is at work, and what it may lack.
    #[test]
    fn the_whole_cluster_has_to_work() {
        let a = MemberName::from("a");
        let passing = |text: &str| Err(Blocker::Transient(text.to_owned()));
        let lasting = |text: &str| Err(Blocker::Permanent(text.to_owned()));
        for (member, changes, expected) in [
            (0, json!({}), Ok(())),
            (0, json!({"role": "master"}), Ok(())),
            (0, json!({"state": "starting"}), passing("a does not lead (state: starting)")),
            (
                0,
                json!({"role": "replica", "replication_state": "streaming"}),
                lasting("a is not the leader any more"),
            ),
            (
                1,
                json!({"replication_state": "in archive recovery"}),
                passing("b does not stream (state: in archive recovery)"),
            ),
            (1, json!({"timeline": 1}), passing("b is on timeline 1, and the leader is on 2")),
            (1, json!({"timeline": null}), Ok(())),
            (1, Value::Null, passing("b does not answer: refused")),
        ] {
            let mut documents = healthy();
            match changes.as_object() {
                Some(changes) => {
                    for (key, value) in changes {
                        documents[member][key] = value.clone();
                    }
                }
                None => documents[member] = Value::Null,
            }
            let actual = with(documents, |answers| check_cluster(answers, &a, 800));
            assert_eq!(actual, expected, "{changes}");
        }
        let behind = with(healthy(), |answers| check_cluster(answers, &a, 801));
        assert!(matches!(behind, Err(Blocker::Transient(_))), "{behind:?}");
    }

    /// The old server is not taken for the new one, and a parameter that no restart changes ends the
    /// wait.
    #[test]
    fn the_member_has_to_be_a_new_server_with_its_parameters() {
        let (a, b) = (MemberName::from("a"), MemberName::from("b"));
        let restarted = |start| with(healthy(), |answers| check_restarted(answers, &b, start));
        assert!(matches!(restarted(Some("10:01")), Err(Blocker::Transient(_))));
        assert_eq!(restarted(Some("09:00")), Ok(800));
        let new_leader = |old| with(healthy(), |answers| check_new_leader(answers, old));
        assert_eq!(new_leader(&b), Ok(a.clone()));
        assert!(matches!(new_leader(&a), Err(Blocker::Transient(_))));
        let member = Member { name: b, data: MemberData::default() };
        let mut documents = healthy();
        documents[1]["pending_restart"] = true.into();
        documents[1]["pending_restart_reason"] =
            json!({"max_connections": {"old_value": "9", "new_value": "8"}});
        for (still_pending, is_good) in [(vec!["max_connections"], true), (vec![], false)] {
            let action = RestartAction::Restart;
            let step =
                RestartStep { member: &member, action, reason: String::new(), still_pending };
            let actual = with(documents.clone(), |answers| {
                check_parameters(answers, std::slice::from_ref(&step))
            });
            assert_eq!(actual.is_ok(), is_good, "{actual:?}");
        }
    }

    #[test]
    fn a_delayed_standby_blocks_no_restart() {
        let [leader, _] = healthy();
        let mut standby = json!({"state": "running", "role": "replica", "timeline": 1});
        let check = |answers: &[MemberAnswer<'_>]| check_cluster(answers, &"a".into(), 0);
        assert!(with([leader.clone(), standby.clone()], check).is_err());
        standby["awaited_delay"] = "1h".into();
        assert_eq!(with([leader, standby], check), Ok(()));
    }
}
