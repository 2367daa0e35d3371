//! Connection to etcd: the configuration section `etcd3` or `etcd`, and the client options that result from it.

use etcd_client::ConnectOptions;
use hathi_tls::{ClientFiles, Verify};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between pings. Only a watch waits on an idle connection. etcd treats pings more frequent than one
/// in 5 s as abuse and closes the connection. (DCS-074)
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(6);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The section `etcd3` or `etcd`, resolved. (CFG-300 … CFG-307)
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdConfig {
    /// URLs, or `host:port` to which `protocol` is put in front; 2379 where no port is given.
    pub endpoints: Vec<String>,
    /// `http` or `https`.
    pub protocol: String,
    pub username: Option<String>,
    pub password: Option<String>,
    /// PEM files. Without `cacert` the system's root certificates are trusted. The file of the certificate
    /// may contain the key.
    pub cacert: Option<String>,
    pub cert: Option<String>,
    pub key: Option<String>,
    /// True if the endpoints are proxies. Then their members are never asked for. (DCS-081)
    pub use_proxies: bool,
    /// The domain below which DNS names the servers. `endpoints` are used if DNS names none. (CFG-303)
    pub srv: Option<String>,
    pub srv_suffix: Option<String>,
    /// The name servers to ask; if empty, those of /etc/resolv.conf.
    pub name_servers: Vec<SocketAddr>,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            protocol: "http".to_owned(),
            username: None,
            password: None,
            cacert: None,
            cert: None,
            key: None,
            use_proxies: false,
            srv: None,
            srv_suffix: None,
            name_servers: Vec::new(),
        }
    }
}

impl EtcdConfig {
    /// The endpoints as URLs, in the given order, without duplicates.
    pub(crate) fn urls(&self) -> Vec<String> {
        let mut urls: Vec<String> = Vec::with_capacity(self.endpoints.len());
        for endpoint in &self.endpoints {
            let url = self.url(endpoint);
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }

    fn url(&self, endpoint: &str) -> String {
        let endpoint = endpoint.trim().trim_end_matches('/');
        let (scheme, address) =
            endpoint.split_once("://").unwrap_or((self.protocol.as_str(), endpoint));
        // The text after the last colon is a port unless that colon is inside an IPv6 address.
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()))
            && (!address.contains('[') || address.contains("]:"));
        if has_port {
            format!("{scheme}://{address}")
        } else {
            format!("{scheme}://{address}:2379")
        }
    }

    /// The user for the login; `None` unless both name and password are configured.
    pub(crate) fn user(&self) -> Option<(String, String)> {
        self.username.clone().zip(self.password.clone())
    }

    /// Client options for one endpoint. [`crate::tls`] adds those for https.
    pub(crate) fn options(&self, login: bool) -> ConnectOptions {
        let options = ConnectOptions::new()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_keep_alive(PING_INTERVAL, PING_TIMEOUT)
            .with_require_leader(true);
        match self.user().filter(|_| login) {
            Some((name, password)) => options.with_user(name, password),
            None => options,
        }
    }

    /// The certificates to trust and to present.
    pub(crate) fn files(&self, verify: Verify) -> ClientFiles<'_> {
        ClientFiles {
            verify,
            authorities: self.cacert.as_deref().map(Path::new),
            certificate: self.cert.as_deref().map(Path::new),
            key: self.key.as_deref().map(Path::new),
            ..ClientFiles::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CFG-300, CFG-301 (the default port), CFG-305.
    #[test]
    fn endpoints_become_urls() {
        let mut config = EtcdConfig {
            endpoints: ["a", "b:1", "http://c:2/", "[::1]", "[::1]:3", "a:2379", "https://d"]
                .map(str::to_owned)
                .to_vec(),
            ..EtcdConfig::default()
        };
        let expected = [
            "http://a:2379",
            "http://b:1",
            "http://c:2",
            "http://[::1]:2379",
            "http://[::1]:3",
            "https://d:2379",
        ];
        assert_eq!(config.urls(), expected);
        config.protocol = "https".to_owned();
        assert_eq!(config.urls()[0], "https://a:2379");
    }
}
