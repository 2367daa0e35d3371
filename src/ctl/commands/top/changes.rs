//! The steps between two views of a cluster that are too small for its list of events, in sentences.

use hathi_dcs::{ClusterView, Member, State};
use hathi_model::upgrade::Upgrade;

/// Returns a sentence for each change, the most important one first.
pub fn between(before: &ClusterView, now: &ClusterView) -> Vec<String> {
    let mut texts: Vec<String> = of_leader(before, now).into_iter().collect();
    texts.extend(
        Upgrade::status_line(now)
            .filter(|line| Some(line) != Upgrade::status_line(before).as_ref()),
    );
    for member in &now.members {
        if let Some(old) = before.member(&member.name).filter(|old| state(old) != state(member)) {
            texts.push(format!("{}: {}, was {}", member.name, state(member), state(old)));
        }
    }
    texts
}

fn of_leader(before: &ClusterView, now: &ClusterView) -> Option<String> {
    match (before.leader_name(), now.leader_name()) {
        (Some(old), Some(leader)) if old == leader => {
            // The new timeline is published a moment after the promotion.
            let timeline = |view: &ClusterView| view.leader_member()?.data.timeline;
            let (old, timeline) = (timeline(before)?, timeline(now)?);
            (timeline > old).then(|| format!("{leader} leads on timeline {timeline}"))
        }
        (_, Some(leader)) => Some(format!("{leader} became the leader")),
        (Some(old), None) => Some(format!("{old} is no longer the leader")),
        (None, None) => None,
    }
}

/// Returns the state as `list` shows it.
fn state(member: &Member) -> &str {
    let state = member.data.state.map_or("unknown", State::as_str);
    member.data.replication_state.as_deref().unwrap_or(state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn changes_are_told_once() {
        let before = cluster(&[]);
        assert_eq!(between(&before, &before), Vec::<String>::new());
        let down = json!({"state": "crashed", "role": "primary", "timeline": 2});
        let unlocked = cluster(&[("leader", None), ("members/p1", Some(down))]);
        assert_eq!(
            between(&before, &unlocked),
            ["p1 is no longer the leader", "p1: crashed, was running"]
        );
        let promoted = |timeline: u32| {
            let record = json!({"state": "running", "role": "primary", "timeline": timeline});
            cluster(&[
                ("leader", Some("p2".into())),
                ("members/p2", Some(record)),
                ("members/p1", None),
            ])
        };
        assert_eq!(
            between(&unlocked, &promoted(2)),
            ["p2 became the leader", "p2: running, was streaming",]
        );
        assert_eq!(between(&promoted(2), &promoted(3)), ["p2 leads on timeline 3"]);
    }
}
