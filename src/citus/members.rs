//! Reads from the records of a group which rows its members should have.

use crate::plan::{Node, Wanted};
use hathi_dcs::{Address, ClusterView, Member, Role, State, url_host_port};

/// Returns the address of the member's PostgreSQL; `None` if its record has no valid one.
pub(crate) fn address(member: &Member) -> Option<Address> {
    let (host, port) = url_host_port(member.data.conn_url.as_deref()?)?;
    // Patroni writes the host in lower case, and Citus compares it exactly.
    let address = Address { host: host.to_lowercase(), port: port.unwrap_or("5432").parse().ok()? };
    Address::parse(&address.to_string(), None)
}

pub(crate) fn is_running(member: &Member) -> bool {
    member.data.state == Some(State::Running)
}

/// Returns the address of the leader if it accepts writes. `is_promoted`: that is known, whatever its record says.
pub(crate) fn primary(view: &ClusterView, is_promoted: bool) -> Option<Address> {
    let leader = view.leader_member()?;
    let is_primary = is_running(leader) && leader.data.role == Some(Role::Primary);
    address(leader).filter(|_| is_promoted || is_primary)
}

/// Returns the members that have an address. `is_promoted` is as in [`primary`].
pub(crate) fn nodes(view: &ClusterView, is_promoted: bool) -> Vec<Node> {
    let has_primary = primary(view, is_promoted).is_some();
    let node = |member: &Member| {
        let wanted = if has_primary && view.leader_name() == Some(&member.name) {
            Wanted::Primary
        } else if member.data.tag_is_truthy("noloadbalance") {
            Wanted::NoRow
        } else if is_running(member) {
            Wanted::Secondary
        } else {
            Wanted::Unchanged
        };
        Some(Node { address: address(member)?, wanted })
    };
    view.members.iter().filter_map(node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn the_records_tell_the_rows() {
        let mut view = ViewBuilder::default();
        for (key, value) in [
            ("leader", "a"),
            ("members/a", r#"{"conn_url":"postgres://A.b/x","state":"running","role":"replica"}"#),
            ("members/b", r#"{"conn_url":"postgres://[::1]:1","state":"running","role":"master"}"#),
            ("members/c", r#"{"conn_url":"postgres://c:2/x","state":"starting"}"#),
            ("members/d", r#"{"conn_url":"postgres://d:3/x","tags":{"noloadbalance":true}}"#),
            ("members/e", r#"{"conn_url":"postgres://e');--:4/x","state":"running"}"#),
            ("members/f", r#"{"conn_url":"postgres://f:65536/x","state":"running"}"#),
            ("members/g", r#"{"state":"running"}"#),
        ] {
            view.put(key, value, Version(1));
        }
        let view = view.build();
        let describe = |node: &Node| format!("{} {:?}", node.address, node.wanted);
        let found: Vec<String> = nodes(&view, true).iter().map(describe).collect();
        assert_eq!(found, ["a.b:5432 Primary", "[::1]:1 Secondary", "c:2 Unchanged", "d:3 NoRow"]);
        assert!(nodes(&view, false).iter().all(|node| node.wanted != Wanted::Primary));
    }
}
