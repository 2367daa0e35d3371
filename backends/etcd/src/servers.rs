//! The servers of etcd and their state, for operators.

use crate::endpoints::{Endpoint, Endpoints};
use futures::future::{join_all, select_ok};
use hathi_dcs::{DcsError, Deadline, ServerStatus, StoreServer};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the state of one server.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time for which only the current server is asked for the list.
const HEAD_START: Duration = Duration::from_secs(1);

impl Endpoints {
    /// Gets the list from the first server that answers, and then asks each one at its own address. `key`: one that
    /// this client may read.
    pub async fn servers(
        self: &Arc<Self>,
        key: &str,
        by: Deadline,
    ) -> Result<Vec<ServerStatus>, DcsError> {
        let unreachable = |why: String| DcsError::unreachable("etcd3", 0, why);
        self.resolve_servers_if_due(by).await.map_err(unreachable)?;
        let endpoints = self.in_order(self.current().map_or(0, |(_, count)| count));
        let lists = endpoints.into_iter().enumerate().map(|(place, endpoint)| {
            Box::pin(async move {
                // A connection to another server would stay open, and its pings would wake an idle agent.
                if place > 0 {
                    tokio::time::sleep(HEAD_START.min(by.left() / 8)).await;
                }
                let list = self.connect(&endpoint).await?.member_list().await;
                list.map_err(|why| format!("{}: {why}", endpoint.url))
            })
        });
        let lists: Vec<_> = lists.collect();
        if lists.is_empty() {
            return Err(unreachable("no server is known".to_owned()));
        }
        let list = timeout(by.left() / 2, select_ok(lists)).await;
        let (list, _) =
            list.unwrap_or_else(|_| Err("no answer in time".to_owned())).map_err(unreachable)?;
        let statuses = list.members().iter().map(|member| async move {
            let address = member.client_urls().first().cloned().unwrap_or_default();
            let endpoint = Endpoint::new(address.clone());
            let ask = async {
                let mut client = self.connect(&endpoint).await?;
                let answer = ask_status(&mut client, member.id(), key).await;
                Ok((answer.map_err(|why| why.to_string())?, client))
            };
            let answer = timeout(by.left().min(STATUS_TIMEOUT), ask).await;
            let name = member.name().to_owned();
            let server = StoreServer {
                name,
                address,
                is_voter: !member.is_learner(),
                ..StoreServer::default()
            };
            match answer.unwrap_or_else(|_| Err("no answer in time".to_owned())) {
                Ok(((status, Some(revision)), client)) => {
                    let uncompacted_revisions = find_uncompacted(client, key, revision, by).await;
                    ServerStatus { server, uncompacted_revisions, ..status }
                }
                Ok(((status, None), _)) => ServerStatus { server, ..status },
                Err(why) => ServerStatus { server, error: Some(why), ..ServerStatus::default() },
            }
        });
        Ok(join_all(statuses).await)
    }

    async fn connect(&self, endpoint: &Arc<Endpoint>) -> Result<etcd_client::Client, String> {
        match self.client_of(endpoint).await {
            Ok(connection) => Ok(connection.client),
            Err(crate::endpoints::ConnectError::Etcd(why)) => {
                Err(format!("{}: {why}", endpoint.url))
            }
            Err(crate::endpoints::ConnectError::Config(why)) => Err(why),
        }
    }
}

/// Returns the state of the server with this `id`, and its revision unless it is known to follow.
async fn ask_status(
    client: &mut etcd_client::Client,
    id: u64,
    key: &str,
) -> Result<(ServerStatus, Option<i64>), etcd_client::Error> {
    let status = match client.status().await {
        // etcd 3.5.30 and 3.6.0 to 3.6.11 tell it only to the role root. This read succeeds only with a majority.
        Err(etcd_client::Error::GRpcStatus(why)) if why.code() == tonic::Code::PermissionDenied => {
            let read = client.get(key, None).await?;
            return Ok((ServerStatus::default(), read.header().map(|it| it.revision())));
        }
        answer => answer?,
    };
    let (is_leader, log_index) = (status.leader() == id, Some(status.raft_index()));
    let obstacle = status.errors().first().cloned();
    let revision = status.header().filter(|_| is_leader).map(|it| it.revision());
    Ok((ServerStatus { is_leader, log_index, obstacle, ..ServerStatus::default() }, revision))
}

/// Returns the current `revision` if the one at half of it can still be read. etcd does not tell its settings.
async fn find_uncompacted(
    mut client: etcd_client::Client,
    key: &str,
    revision: i64,
    by: Deadline,
) -> Option<u64> {
    let options = etcd_client::GetOptions::new().with_revision(revision / 2).with_serializable();
    timeout(by.left().min(STATUS_TIMEOUT), client.get(key, Some(options))).await.ok()?.ok()?;
    u64::try_from(revision).ok()
}
