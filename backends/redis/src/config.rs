//! Configuration section `redis`: how to reach Redis.

use crate::transport::RedisTransport;
use hathi_tls::ClientFiles;
use redis::{ProtocolVersion, RedisConnectionInfo};
use std::path::PathBuf;

/// The section `redis`, resolved. (CFG-410)
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisConfig {
    /// Host and port of servers; the first that is writable is used, so replicas may be listed.
    pub hosts: Vec<(String, u16)>,
    pub tls: Option<RedisTls>,
    pub username: Option<String>,
    pub password: Option<String>,
    /// Number of the database on the servers.
    pub db: u32,
    /// Number of replicas that must have a write before it counts. 0: the server has no replicas. With
    /// Sentinel it is at least half of the servers that Sentinel knows, whatever is configured here.
    pub replicas: u32,
    /// Sentinels that are asked for the writable server. Without any, `hosts` is used.
    pub sentinels: Sentinels,
}

/// The Sentinels, and the credentials for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sentinels {
    /// Empty if Sentinel is not used.
    pub hosts: Vec<(String, u16)>,
    /// The name of the servers in `sentinel monitor`.
    pub master: String,
    pub username: Option<String>,
    pub password: Option<String>,
}

/// TLS to the servers and to the Sentinels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisTls {
    /// PEM files. Without `cacert` the system's roots are trusted.
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

fn login(username: Option<&str>, password: Option<&str>) -> RedisConnectionInfo {
    let mut login =
        RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP2).set_skip_set_lib_name();
    if let Some(username) = username {
        login = login.set_username(username);
    }
    if let Some(password) = password {
        login = login.set_password(password);
    }
    login
}

impl RedisConfig {
    /// Returns the connection settings for one server. Blocks while it reads the files, which are read again
    /// for each connection.
    ///
    /// # Errors
    /// One line that names the fault.
    pub(crate) fn transport(&self, host: &str, port: u16) -> Result<RedisTransport, String> {
        let login = login(self.username.as_deref(), self.password.as_deref());
        self.transport_with_login(host, port, login.set_db(i64::from(self.db)))
    }

    /// Like `transport`, for a Sentinel, which has users of its own and no numbered databases.
    ///
    /// # Errors
    /// One line that names the fault.
    pub(crate) fn sentinel_transport(
        &self,
        host: &str,
        port: u16,
    ) -> Result<RedisTransport, String> {
        let sentinels = &self.sentinels;
        let login = login(sentinels.username.as_deref(), sentinels.password.as_deref());
        self.transport_with_login(host, port, login)
    }

    fn transport_with_login(
        &self,
        host: &str,
        port: u16,
        login: RedisConnectionInfo,
    ) -> Result<RedisTransport, String> {
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let tls = match &self.tls {
            None => None,
            Some(tls) => {
                let files = ClientFiles {
                    authorities: tls.cacert.as_deref(),
                    certificate: tls.cert.as_deref(),
                    key: tls.key.as_deref(),
                    ..ClientFiles::default()
                };
                Some(files.client().map_err(|error| error.to_string())?)
            }
        };
        Ok(RedisTransport { host, port, login, tls })
    }
}
