//! Finds the writable server through Sentinel.
//!
//! Sentinel is asked for each new connection, and trusted for nothing else. The server that it names must
//! itself report that it is writable, and enough replicas must confirm what is written there. A Sentinel that
//! is cut off together with an old server names a server that can confirm nothing.

use crate::config::Credentials;
use hathi_dcs::Address;
use hathi_dcs::sections::RedisSentinels;
use redis::aio::MultiplexedConnection;
use redis::{RedisError, Value, from_redis_value};
use std::collections::HashMap;
use std::time::Duration;

/// Answer of one Sentinel.
pub(crate) struct SentinelReply {
    pub server: (String, u16),
    /// Half of the servers that Sentinel knows, rounded down. Together with the writable server they are a
    /// majority.
    pub min_replicas: u32,
}

pub(crate) enum SentinelError {
    /// Sentinel could not be asked, or does not know the server.
    NotNow(String),
    Failed(RedisError),
}

/// Asks one Sentinel. `limit` applies to the connection and to each answer; the caller limits the whole call.
pub(crate) async fn query_master(
    sentinels: &RedisSentinels,
    credentials: &Credentials,
    index: usize,
    limit: Duration,
) -> Result<SentinelReply, SentinelError> {
    let Some(Address { host, port }) = sentinels.hosts.get(index % sentinels.hosts.len().max(1))
    else {
        return Err(SentinelError::NotNow("no Sentinel is configured".to_owned()));
    };
    let transport = credentials.sentinel_transport(host, *port);
    let mut connection =
        transport.connect(limit, Some(limit)).await.map_err(SentinelError::Failed)?;
    let name = &sentinels.master;
    let unknown = || {
        SentinelError::NotNow(format!(
            "Sentinel {host}:{port} knows no server by the name {name:?}"
        ))
    };
    let address = sentinel_command(&mut connection, "GET-MASTER-ADDR-BY-NAME", name).await?;
    let address: Option<(String, u16)> = from_redis_value(address).ok();
    let server = address.ok_or_else(unknown)?;
    let master_info = sentinel_command(&mut connection, "MASTER", name).await?;
    let master_info: HashMap<String, String> = from_redis_value(master_info).unwrap_or_default();
    let replicas = master_info.get("num-slaves").and_then(|text| text.parse::<u32>().ok());
    let min_replicas = replicas.unwrap_or(0).saturating_add(1) / 2;
    Ok(SentinelReply { server, min_replicas })
}

async fn sentinel_command(
    connection: &mut MultiplexedConnection,
    subcommand: &str,
    name: &str,
) -> Result<Value, SentinelError> {
    let command = redis::cmd("SENTINEL").arg(subcommand).arg(name).to_owned();
    command.query_async(connection).await.map_err(SentinelError::Failed)
}
