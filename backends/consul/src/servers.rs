//! The servers of Consul as an agent sees them, for operators. The token needs `operator:read`.

use crate::http::{Agents, ConsulRequest};
use hathi_dcs::{DcsError, Deadline, ServerStatus, StoreServer};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The state of a member of the gossip pool that answers.
const ALIVE: u8 = 1;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RaftConfiguration {
    servers: Vec<Server>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    node: String,
    address: String,
    leader: bool,
    voter: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GossipMember {
    name: String,
    status: u8,
}

async fn get<T: DeserializeOwned>(
    agents: &Agents,
    path: String,
    by: Deadline,
) -> Result<T, DcsError> {
    let body = agents.call(by, &ConsulRequest::get(path.clone())).await?.body;
    serde_json::from_slice(&body)
        .map_err(|why| DcsError::not_retriable("consul", format!("{path}: {why}")))
}

pub(crate) async fn list(agents: &Agents, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
    // With `stale` a server answers without a leader.
    let raft: RaftConfiguration =
        get(agents, format!("/v1/operator/raft/configuration?stale{}", agents.dc()), by).await?;
    // The gossip list lacks the servers of another data center, and those that the token may not see.
    let gossip: Vec<GossipMember> = get(agents, "/v1/agent/members".to_owned(), by).await?;
    let status = |Server { node, address, leader, voter }| ServerStatus {
        error: gossip
            .iter()
            .any(|it| it.name == node && it.status != ALIVE)
            .then(|| "Consul has lost it".to_owned()),
        server: StoreServer { name: node, address, is_voter: voter, ..StoreServer::default() },
        is_leader: leader,
        ..ServerStatus::default()
    };
    Ok(raft.servers.into_iter().map(status).collect())
}
