//! `hathi demo --json`: prints one document for programs that use the cluster.

use super::watch::{ClusterWatch, POLL_INTERVAL};
use super::{EndSignals, READY_TIMEOUT};
use crate::cli::demo::layout::{ClusterLayout, REPLICATION_USER, SCOPE, SUPERUSER};
use crate::cli::demo::supervisor::Supervisor;
use anyhow::bail;
use serde_json::{Value, json};
use std::time::Instant;

/// Prints the document once the cluster is ready, then runs until a signal ends the demo.
///
/// # Errors
/// The cluster is not ready in time; the message names the directory of the logs.
pub async fn run(
    layout: &ClusterLayout,
    supervisor: &mut Supervisor,
    watch: &mut ClusterWatch,
    signals: &mut EndSignals,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut is_printed = false;
    loop {
        for event in watch.observe(supervisor).await {
            tracing::info!("{}", event.what);
        }
        if !is_printed && watch.status.is_ready() {
            println!("{}", document(layout, watch));
            is_printed = true;
        }
        if !is_printed && started.elapsed() > READY_TIMEOUT {
            let logs = layout.dir.display();
            bail!(
                "the cluster is not ready after {READY_TIMEOUT:?}; the agents' logs are in {logs}"
            );
        }
        tokio::select! {
            () = signals.received() => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

fn document(layout: &ClusterLayout, watch: &ClusterWatch) -> Value {
    let members: Vec<Value> = layout
        .nodes
        .iter()
        .zip(&watch.status.members)
        .map(|(node, member)| {
            json!({
                "name": node.name,
                "role": member.role,
                "state": member.state,
                "timeline": member.timeline,
                "agent_pid": member.agent,
                "postmaster_pid": member.postmaster,
                "postgresql": {"host": "127.0.0.1", "port": node.pg_port},
                "rest": {
                    "host": "127.0.0.1", "port": node.rest_port,
                    "url": format!("http://127.0.0.1:{}", node.rest_port)
                },
                "config": node.file(),
                "log": node.log(),
                "data_dir": node.data(),
            })
        })
        .collect();
    json!({
        "scope": SCOPE,
        "store": layout.store,
        "directory": layout.dir,
        "leader": watch.status.leader().map(|m| m.name.clone()),
        "members": members,
        "credentials": {
            "superuser": {"username": SUPERUSER, "password": layout.password},
            "replication": {"username": REPLICATION_USER, "password": layout.replication_password}
        },
        "url": layout.url(),
        "haproxy": layout.balancer.as_ref().map(|at| json!({"host": "127.0.0.1", "port": at.port})),
    })
}
