//! Finds the writable server through Sentinel, and the number of replicas that must confirm a write.
//!
//! Sentinel is asked for each new connection. The server that it names must itself report that it is writable, and
//! enough replicas must confirm what is written there. A Sentinel that is cut off together with an old server names a
//! server that can confirm nothing.
//!
//! Sentinel counts each address that a replica ever had, until `SENTINEL RESET`. Those that it holds for dead count here
//! too, because they may only be cut off, and follow another server.

use crate::config::Credentials;
use hathi_dcs::sections::RedisSentinels;
use hathi_dcs::{Address, ServerStatus, StoreServer};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, Value, from_redis_value};
use std::collections::HashMap;
use std::time::Duration;

/// What Sentinel knows of one server.
type Fields = HashMap<String, String>;

pub(crate) enum SentinelError {
    /// Sentinel could not be asked, or does not know the server.
    NotNow(String),
    Failed(RedisError),
}

/// The number of replicas that each Sentinel has counted, or a higher one that another has counted since.
pub(crate) struct ReplicaCounts(Vec<u32>);

impl ReplicaCounts {
    pub fn new(sentinels: usize) -> Self {
        Self(vec![0; sentinels.max(1)])
    }

    /// Notes an answer, and returns how many replicas are a majority together with the writable server. One Sentinel
    /// raises that number. Only most of them lower it, because one that has started anew may not see all replicas.
    pub fn record(&mut self, index: usize, replicas: u32) -> u32 {
        let index = index % self.0.len();
        for (at, count) in self.0.iter_mut().enumerate() {
            // One address may stand for several Sentinels, and one that was just reset knows no replica.
            *count = replicas.max(if at == index { (*count).min(1) } else { *count });
        }
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).map_or(0, |count| count.div_ceil(2))
    }
}

/// Returns the advice for replicas that do not answer.
pub(crate) fn reset_advice(sentinels: &RedisSentinels) -> String {
    format!(
        "if a replica is gone for good, or has a new address, run SENTINEL RESET {} on each Sentinel",
        sentinels.master
    )
}

/// A connection to one Sentinel.
pub(crate) struct Sentinel<'a> {
    connection: MultiplexedConnection,
    address: &'a Address,
    section: &'a RedisSentinels,
}

impl<'a> Sentinel<'a> {
    /// `limit` applies to the connection and to each answer; the caller limits the whole call.
    pub async fn connect(
        section: &'a RedisSentinels,
        credentials: &Credentials,
        index: usize,
        limit: Duration,
    ) -> Result<Self, SentinelError> {
        let address = section.hosts.get(index % section.hosts.len().max(1));
        let address =
            address.ok_or_else(|| SentinelError::NotNow("no Sentinel is configured".to_owned()))?;
        let transport = credentials.sentinel_transport(&address.host, address.port);
        let connection = transport.connect(limit, Some(limit)).await;
        Ok(Self { connection: connection.map_err(SentinelError::Failed)?, address, section })
    }

    /// Returns the writable server, and the number of its replicas.
    pub async fn find_master(mut self) -> Result<((String, u16), u32), SentinelError> {
        let server = from_redis_value(self.ask("GET-MASTER-ADDR-BY-NAME").await?).ok().flatten();
        let server = server.ok_or_else(|| {
            let (address, name) = (self.address, &self.section.master);
            SentinelError::NotNow(format!(
                "Sentinel {address} knows no server by the name {name:?}"
            ))
        })?;
        let master: Fields = from_redis_value(self.ask("MASTER").await?).unwrap_or_default();
        Ok((server, master.get("num-slaves").and_then(|text| text.parse().ok()).unwrap_or(0)))
    }

    /// Returns the writable server and all replicas that count.
    pub async fn list_servers(mut self) -> Result<Vec<ServerStatus>, SentinelError> {
        let master: Option<Fields> = from_redis_value(self.ask("MASTER").await?).ok();
        let replicas: Vec<Fields> =
            from_redis_value(self.ask("REPLICAS").await?).unwrap_or_default();
        let describe = |fields: &Fields| {
            let has_flag =
                |flag| fields.get("flags").is_some_and(|all| all.split(',').any(|it| it == flag));
            let (host, port) = (fields.get("ip")?.clone(), fields.get("port")?.parse().ok()?);
            let address = Address { host, port }.to_string();
            Some(ServerStatus {
                server: StoreServer {
                    name: address.clone(),
                    address,
                    is_voter: true,
                    ..StoreServer::default()
                },
                error: has_flag("s_down")
                    .then(|| format!("Sentinel holds it for dead; {}", reset_advice(self.section))),
                is_leader: has_flag("master"),
                ..ServerStatus::default()
            })
        };
        Ok(master.iter().chain(&replicas).filter_map(describe).collect())
    }

    async fn ask(&mut self, subcommand: &str) -> Result<Value, SentinelError> {
        let command = redis::cmd("SENTINEL").arg(subcommand).arg(&self.section.master).to_owned();
        command.query_async(&mut self.connection).await.map_err(SentinelError::Failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sentinel_raises_the_number_and_most_of_them_lower_it() {
        let mut counts = ReplicaCounts::new(3);
        for (sentinel, replicas, required) in
            [(0, 2, 1), (1, 5, 3), (2, 2, 3), (2, 2, 3), (3, 2, 1), (1, 5, 3), (1, 0, 3), (2, 4, 2)]
        {
            assert_eq!(counts.record(sentinel, replicas), required, "{sentinel}: {replicas}");
        }
        let mut single = ReplicaCounts::new(1);
        assert_eq!([0, 5, 2, 0].map(|replicas| single.record(0, replicas)), [0, 3, 1, 1]);
    }
}
