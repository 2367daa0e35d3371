//! Cascading replication: when `replicatefrom` is obeyed.
//!
//! The standby and the owners of its slot must come to the same result, so the rule reads only the records in the DCS.

use hathi_dcs::{ClusterView, Member, MemberName, State};

/// Returns the member from which the standby `name` with the tag `replicatefrom` streams. `None`: from the leader,
/// because there is no tag or no WAL can come that way.
pub fn upstream<'a>(
    view: &'a ClusterView,
    name: &MemberName,
    replicatefrom: Option<&MemberName>,
) -> Option<&'a Member> {
    let sender = |name: &MemberName| view.member(name).filter(|member| can_send(view, member));
    let first = sender(replicatefrom?)?;
    // Standbys that name each other in a circle would all wait for ever.
    let chain = std::iter::successors(Some(first), |member| sender(&member.data.replicatefrom()?));
    let is_circle = chain.take(view.members.len()).any(|member| member.name == *name);
    (!is_circle).then_some(first)
}

/// True for a standby whose PostgreSQL runs, and that does not wait for WAL itself.
fn can_send(view: &ClusterView, member: &Member) -> bool {
    let data = &member.data;
    view.leader_name() != Some(&member.name)
        && data.state == Some(State::Running)
        && data.waits_for.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Leader, MemberData, Version};

    #[test]
    fn a_tag_counts_while_wal_can_come_that_way() {
        let running =
            |from: &str| format!(r#"{{"state":"running","tags":{{"replicatefrom":"{from}"}}}}"#);
        for (record_of_b, tag, expected) in [
            (running(""), "b", Some("b")),
            (running("leader"), "b", Some("b")),
            (running(""), "leader", None),
            (running(""), "gone", None),
            (running(""), "a", None),
            (running("a"), "b", None),
            (r#"{"state":"start failed"}"#.into(), "b", None),
            (r#"{"state":"creating replica"}"#.into(), "b", None),
            (r#"{"state":"running","waits_for":"WAL"}"#.into(), "b", None),
        ] {
            let member = |name: &str, text: &str| Member {
                name: name.into(),
                data: MemberData::parse(text),
            };
            let view = ClusterView {
                leader: Some(Leader { name: "leader".into(), version: Version(1) }),
                members: vec![
                    member("a", &running(tag)),
                    member("b", &record_of_b),
                    // The tag of a leader has no effect.
                    member("leader", &running("a")),
                ],
                ..ClusterView::default()
            };
            let found = upstream(&view, &"a".into(), Some(&tag.into()));
            assert_eq!(found.map(|it| it.name.as_str()), expected, "{tag}, {record_of_b}");
        }
    }
}
