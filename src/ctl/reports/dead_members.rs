//! Finds the dead members whose records have not expired in an external store. (CTL-840)
//!
//! Only TCP connections are tried, so neither a missing certificate nor a busy process makes a member seem dead.

use futures::future::join_all;
use hathi_dcs::{ClusterView, Member, MemberName, State, url_host_port};
use hathi_pgclient::ping::probe_port;
use std::time::Duration;

/// Time in which a port has to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the members that run by their records, and whose PostgreSQL and REST API both accept no connection. There are
/// none unless another member accepts both, because this machine may be cut off from either port.
pub async fn find(view: &ClusterView) -> Vec<MemberName> {
    // The embedded store notices a loss itself, and a cluster of Patroni alone is shown as by patronictl.
    if view.store.is_some() || view.members.iter().all(|it| it.data.agent.is_none()) {
        return Vec::new();
    }
    let running: Vec<&Member> =
        view.members.iter().filter(|it| it.data.state == Some(State::Running)).collect();
    let servers = join_all(running.iter().map(|it| is_open(it.data.conn_url.as_deref()))).await;
    if !servers.contains(&Some(false)) || !servers.contains(&Some(true)) {
        return Vec::new();
    }
    let agents = join_all(running.iter().map(|it| is_open(it.data.api_url.as_deref()))).await;
    let ports: Vec<_> = servers.into_iter().zip(agents).collect();
    if !ports.contains(&(Some(true), Some(true))) {
        return Vec::new();
    }
    let dead = running.iter().zip(ports).filter(|(_, open)| *open == (Some(false), Some(false)));
    dead.map(|(member, _)| member.name.clone()).collect()
}

/// Tries the port of this URL. `None`: it names none.
pub async fn is_open(url: Option<&str>) -> Option<bool> {
    let (host, port) = url_host_port(url?)?;
    let port: u16 = port?.parse().ok()?;
    Some(probe_port((host, port), CONNECT_TIMEOUT).await.is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::complete_cluster;
    use hathi_test_support::ports::free_port;

    /// Proves CTL-840 (the evidence).
    #[tokio::test]
    async fn a_member_is_dead_if_only_its_ports_are_closed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (open, closed) = (listener.local_addr().unwrap().port(), free_port());
        // The ports of PostgreSQL and of the agent: those of the leader, and those of the others.
        for (leader, others, is_dead) in [
            ((closed, closed), (open, open), true),
            ((open, open), (open, open), false),
            ((open, closed), (open, open), false),
            ((closed, open), (open, open), false),
            ((closed, closed), (closed, closed), false),
            ((closed, closed), (open, closed), false),
            ((closed, closed), (closed, open), false),
        ] {
            let mut view = complete_cluster(&[]);
            for (member, (server, agent)) in view.members.iter_mut().zip([leader, others, others]) {
                member.data.conn_url = Some(format!("postgres://127.0.0.1:{server}/postgres"));
                member.data.api_url = Some(format!("https://127.0.0.1:{agent}/patroni"));
            }
            assert!(find(&view).await.is_empty(), "only Patroni runs");
            let agent = serde_json::json!({"volume": "v", "mount": "m"});
            view.members[1].data.agent = serde_json::from_value(agent).ok();
            let expected = Vec::from_iter(is_dead.then(|| MemberName::from("p1")));
            assert_eq!(find(&view).await, expected, "{leader:?} {others:?}");
        }
    }
}
