//! What happened in a cluster between two views of it, in sentences.

use crate::model::dynamic_settings::is_paused;
use hathi_dcs::{ClusterView, Member, State};
use hathi_model::upgrade::Upgrade;
use std::collections::BTreeMap;

/// Returns a sentence for each change, the most important one first.
pub fn between(before: &ClusterView, now: &ClusterView) -> Vec<String> {
    let mut texts: Vec<String> = of_leader(before, now).into_iter().collect();
    match (is_paused(before), is_paused(now)) {
        (false, true) => texts.push("the cluster is paused".to_owned()),
        (true, false) => texts.push("the cluster is resumed".to_owned()),
        (true, true) | (false, false) => {}
    }
    texts.extend(
        Upgrade::status_line(now)
            .filter(|line| Some(line) != Upgrade::status_line(before).as_ref()),
    );
    for member in &now.members {
        let name = &member.name;
        match before.member(name) {
            None => texts.push(format!("{name} is there: {}", state(member))),
            Some(old) if state(old) != state(member) => {
                texts.push(format!("{name}: {}, was {}", state(member), state(old)));
            }
            Some(_) => {}
        }
    }
    for member in before.members.iter().filter(|member| now.member(&member.name).is_none()) {
        texts.push(format!("{} has no record any more: its agent is down or cut off", member.name));
    }
    if before.config.is_some() && settings(before) != settings(now) {
        texts.push("the dynamic configuration was changed".to_owned());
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

/// Returns the dynamic configuration without the pause, which is no setting.
fn settings(view: &ClusterView) -> BTreeMap<&String, &serde_json::Value> {
    let config = view.config.iter().flat_map(|stored| &*stored.value);
    config.filter(|(key, _)| *key != "pause").collect()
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
                ("config", Some(json!({"ttl": 30, "pause": true}))),
            ])
        };
        assert_eq!(
            between(&unlocked, &promoted(2)),
            [
                "p2 became the leader",
                "the cluster is paused",
                "p2: running, was streaming",
                "p1 has no record any more: its agent is down or cut off",
            ]
        );
        assert_eq!(between(&promoted(2), &promoted(3)), ["p2 leads on timeline 3"]);
        assert_eq!(
            between(&promoted(3), &before)[1..],
            ["the cluster is resumed", "p1 is there: running", "p2: streaming, was running"]
        );
        let changed = cluster(&[("config", Some(json!({"ttl": 20})))]);
        assert_eq!(between(&before, &changed), ["the dynamic configuration was changed"]);
    }
}
