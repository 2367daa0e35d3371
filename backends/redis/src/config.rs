//! The logins and the certificates that result from the section `redis`.

use crate::transport::RedisTransport;
use hathi_dcs::Secret;
use hathi_dcs::sections::RedisSection;
use hathi_tls::{ClientFiles, TlsClient};
use redis::{ProtocolVersion, RedisConnectionInfo};

fn login(username: Option<&str>, password: Option<&Secret>) -> RedisConnectionInfo {
    let mut login =
        RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP2).set_skip_set_lib_name();
    if let Some(username) = username {
        login = login.set_username(username);
    }
    if let Some(password) = password {
        login = login.set_password(password.expose());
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
    pub fn read(config: &RedisSection) -> Result<Self, String> {
        let tls = config.tls.as_ref().map(|tls| {
            let files = ClientFiles {
                authorities: tls.cacert.as_deref(),
                certificate: tls.cert.as_deref(),
                key: tls.key.as_deref(),
                ..ClientFiles::default()
            };
            files.client().map_err(|error| error.to_string())
        });
        let server = login(config.username.as_deref(), config.password.as_ref());
        let sentinels = config.sentinels.clone().unwrap_or_default();
        Ok(Self {
            server: server.set_db(i64::from(config.db)),
            sentinel: login(sentinels.username.as_deref(), sentinels.password.as_ref()),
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
