//! What differs on a member of a Citus group.

use super::{Served, WAIT_LIMIT, primary, replica, rest_config};
use crate::{AgentCommand, Snapshot};
use hathi_dcs::CitusGroup;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

const EVENT: &str = r#"{"type":"before_demote","group":1,"leader":"w","timeout":60,"cooldown":10}"#;

fn in_group(group: u32, snapshot: Snapshot) -> Snapshot {
    Snapshot { citus_group: Some(CitusGroup(group)), ..snapshot }
}

/// The answer of the coordinator is that of its agent, and a worker asks no agent.
#[tokio::test]
async fn only_the_coordinator_passes_an_event_on() {
    let mut served = Served::new(in_group(0, primary())).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    for (path, is_handled, status) in [("/citus", true, 200), ("/mpp", false, 503)] {
        let agent = async {
            let command = tokio::time::timeout(WAIT_LIMIT, commands.recv()).await;
            let Ok(Some(AgentCommand::Citus { event, reply })) = command else {
                panic!("{path} has sent no event")
            };
            assert_eq!(event.to_wire().to_string(), EVENT);
            if is_handled {
                reply.send(()).expect("it waits");
            }
        };
        let (reply, ()) = tokio::join!(served.send("POST", path, EVENT), agent);
        assert_eq!(reply.status, status, "{path}");
    }
    assert_eq!(served.send("POST", "/citus", r#"{"type":"x"}"#).await.status, 400);

    let mut worker = Served::new(in_group(1, primary())).await;
    assert_eq!(worker.send("POST", "/citus", EVENT).await.body, "OK");
    assert!(worker.commands.try_recv().is_err());
}

#[tokio::test]
async fn the_allowlist_includes_the_members_of_all_groups() {
    for (url, status) in [("http://127.0.0.1:8008/patroni", 200), ("http://127.0.0.9:8008", 403)] {
        let mut config = rest_config("127.0.0.1:0");
        config.allowlist_include_members = true;
        let mut snapshot = primary();
        snapshot.known_members = Arc::default();
        snapshot.citus_api_urls = Arc::new(BTreeSet::from([url.to_owned()]));
        let served = Served::with(config, snapshot).await;
        assert_eq!(served.send("POST", "/citus", EVENT).await.status, status, "{url}");
    }
}

#[tokio::test]
async fn a_member_of_another_group_is_a_stranger() {
    let served = Served::new(in_group(1, replica().with_failsafe_mode())).await;
    for (group, is_meant) in [(1, true), (2, false)] {
        let heartbeat = served.get(&format!("/heartbeat?group={group}")).await;
        assert_eq!(heartbeat.status, if is_meant { 200 } else { 404 });
        let to = json!({"scope": "demo", "name": "b", "group": group});
        let reply = served.send("POST", "/failsafe", &json!({"to": to}).to_string()).await;
        assert_eq!(reply.body != "Not the member that is meant", is_meant, "{reply:?}");
    }
}
