//! Configuration section `redis`: how to reach Redis.

use crate::transport::RedisTransport;
use hathi_tls::{ClientFiles, TlsClient};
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

/// The logins and the certificates in force.
pub(crate) struct Credentials {
    server: RedisConnectionInfo,
    /// A Sentinel has users of its own, and no numbered databases.
    sentinel: RedisConnectionInfo,
    tls: Option<TlsClient>,
}

impl Credentials {
    /// Reads the files, and blocks on them.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read(config: &RedisConfig) -> Result<Self, String> {
        let RedisConfig { username, password, sentinels, .. } = config;
        let tls = config.tls.as_ref().map(|tls| {
            let files = ClientFiles {
                authorities: tls.cacert.as_deref(),
                certificate: tls.cert.as_deref(),
                key: tls.key.as_deref(),
                ..ClientFiles::default()
            };
            files.client().map_err(|error| error.to_string())
        });
        Ok(Self {
            server: login(username.as_deref(), password.as_deref()).set_db(i64::from(config.db)),
            sentinel: login(sentinels.username.as_deref(), sentinels.password.as_deref()),
            tls: tls.transpose()?,
        })
    }

    /// Returns the connection settings for one server.
    pub fn transport(&self, host: &str, port: u16) -> RedisTransport {
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        RedisTransport { host, port, login: self.server.clone(), tls: self.tls.clone() }
    }

    /// Like `transport`, for a Sentinel.
    pub fn sentinel_transport(&self, host: &str, port: u16) -> RedisTransport {
        RedisTransport { login: self.sentinel.clone(), ..self.transport(host, port) }
    }
}
