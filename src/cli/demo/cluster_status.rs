//! State of the cluster as seen from outside, and what changed between two observations.

use hathi_ctl::copy_progress;
use hathi_rest::cluster::ClusterDocument;

/// One member, from its agent's answers and its pid file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    pub name: String,
    /// leader, replica, …; empty: unknown.
    pub role: String,
    /// running, streaming, starting, …; empty: the agent does not answer.
    pub state: String,
    pub timeline: Option<u64>,
    /// Bytes behind the leader, as /cluster reports them.
    pub lag: Option<String>,
    /// The progress of its copy, in words.
    pub copy: Option<String>,
    pub agent: Option<u32>,
    pub postmaster: Option<u32>,
}

/// All members at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    pub members: Vec<MemberStatus>,
}

impl ClusterStatus {
    /// Returns the owner of the leader lock, whether its agent answers or not.
    pub fn leader(&self) -> Option<&MemberStatus> {
        self.members.iter().find(|m| m.role == "leader")
    }

    /// True if there is a leader and all other members stream and belong to the quorum. Before that, no member
    /// could take over.
    pub fn is_ready(&self) -> bool {
        self.leader().is_some_and(|leader| {
            leader.state == "running"
                && self.members.iter().filter(|m| m.name != leader.name).all(|m| {
                    m.role == "quorum_standby" && m.state == "streaming" && m.postmaster.is_some()
                })
        })
    }

    /// Describes the changes since `before`, the most important ones first.
    pub fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        let (old, new) = (before.leader(), self.leader());
        match (old, new) {
            (Some(was), Some(now)) if was.name == now.name => {
                // The new timeline shows a moment after the promotion.
                if let (Some(now_on), true) = (now.timeline, now.timeline > was.timeline) {
                    changes.push(format!("{} leads on timeline {now_on}", now.name));
                }
            }
            (_, Some(now)) => {
                let newer = now.timeline > before.members.iter().filter_map(|m| m.timeline).max();
                let on = now.timeline.filter(|_| newer).map(|t| format!(", timeline {t}"));
                changes.push(format!("{} became leader{}", now.name, on.unwrap_or_default()));
            }
            (Some(was), None) => changes.push(format!("{} is no longer the leader", was.name)),
            (None, None) => {}
        }
        for now in &self.members {
            let Some(was) = before.members.iter().find(|m| m.name == now.name) else { continue };
            if was.postmaster.is_some() && now.postmaster.is_none() {
                changes.push(format!("{}: PostgreSQL is down", now.name));
            } else if was.postmaster != now.postmaster
                && let Some(pid) = now.postmaster
            {
                changes.push(format!("{}: PostgreSQL runs, pid {pid}", now.name));
            }
            if let Some(copy) = now.copy.as_ref().filter(|_| was.copy != now.copy) {
                changes.push(format!("{}: {copy}", now.name));
            }
            if was.state != now.state && (now.role != "leader" || now.state.is_empty()) {
                match now.state.as_str() {
                    "" if now.agent.is_some() => {
                        changes.push(format!("{}: the agent does not answer", now.name))
                    }
                    "" | "running" => {}
                    state => changes.push(format!("{}: {state}", now.name)),
                }
            }
        }
        changes
    }
}

/// Updates a member from the document of /cluster.
pub fn update_from_cluster(member: &mut MemberStatus, cluster: &ClusterDocument) {
    let Some(entry) = cluster.members.iter().find(|entry| entry.name == member.name) else {
        return;
    };
    member.role.clone_from(&entry.role);
    member.state.clone_from(&entry.state);
    member.copy = entry.copy_progress.as_ref().map(copy_progress::describe);
    // The member's own answer is newer.
    member.timeline = member.timeline.or(entry.timeline.map(u64::from));
    member.lag =
        entry.lag.map(|lag| lag.bytes().map_or("unknown".into(), |bytes| bytes.to_string()));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, role: &str, state: &str, timeline: u64) -> MemberStatus {
        MemberStatus {
            name: name.into(),
            role: role.into(),
            state: state.into(),
            timeline: Some(timeline),
            postmaster: Some(1),
            agent: Some(2),
            lag: None,
            copy: None,
        }
    }

    #[test]
    fn a_failover_is_an_event() {
        let before = ClusterStatus {
            members: vec![
                member("node1", "leader", "running", 1),
                member("node2", "quorum_standby", "streaming", 1),
            ],
        };
        assert!(before.is_ready());
        let mut after = before.clone();
        after.members[0] =
            MemberStatus { name: "node1".into(), agent: Some(2), ..MemberStatus::default() };
        after.members[1] = member("node2", "leader", "running", 2);
        let changes = after.changes_since(&before);
        assert_eq!(changes[0], "node2 became leader, timeline 2");
        assert!(changes.contains(&"node1: PostgreSQL is down".to_owned()), "{changes:?}");
        assert!(!after.is_ready());
    }

    #[test]
    fn a_standby_outside_of_the_quorum_is_awaited() {
        let leader = member("node1", "leader", "running", 1);
        let members = vec![leader, member("node2", "replica", "streaming", 1)];
        assert!(!ClusterStatus { members }.is_ready());
    }

    #[test]
    fn an_unchanged_status_is_no_event() {
        let one = ClusterStatus { members: vec![member("node1", "leader", "running", 1)] };
        assert_eq!(one.changes_since(&one.clone()), Vec::<String>::new());
    }
}
