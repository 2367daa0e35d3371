//! TLS to one endpoint. The client library's own TLS takes PEM files and has its own rules of trust. This
//! module applies the same rules as all other connections of the agent.

use crate::config::{CONNECT_TIMEOUT, PING_INTERVAL, PING_TIMEOUT, files};
use etcd_client::Channel;
use hathi_dcs::ActiveCredentials;
use hathi_dcs::sections::EtcdSection;
use hathi_tls::{HttpsConnector, TlsClient, TlsFile, Verify};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use std::net::SocketAddr;
use tonic::transport::Endpoint;

/// The login and the certificates in force.
pub(crate) struct Credentials {
    /// The section that names them.
    pub config: EtcdSection,
    pub tls: TlsClient,
}

impl Credentials {
    /// Reads the files, and blocks on them. The error says what is wrong with which one.
    pub fn read(config: &EtcdSection) -> Result<Self, String> {
        let tls = files(config, Verify::Name).client().map_err(|error| {
            let option = match error.which {
                TlsFile::Authorities => "cacert",
                TlsFile::Key => "key",
                _ => "cert",
            };
            format!("{option} {error}")
        })?;
        Ok(Self { config: config.clone(), tls })
    }
}

/// Creates a channel to this URL, or to `cached_address`; the certificate must match the URL's name in both cases.
/// The channel connects at its first use.
///
/// # Errors
/// What is wrong with the URL.
pub(crate) fn channel(
    credentials: ActiveCredentials<Credentials>,
    url: &str,
    cached_address: Option<SocketAddr>,
) -> Result<Channel, String> {
    let tls = move || Ok(credentials.get()?.tls.clone().for_http2());
    let origin: Uri = url.parse().map_err(|why| format!("{url}: {why}"))?;
    let authority = origin.authority().ok_or_else(|| format!("{url} names no server"))?;
    let connector =
        HttpsConnector::with_current(HttpConnector::new(), tls).with_server_name(authority.host());
    let to = cached_address.map_or_else(|| authority.to_string(), |address| address.to_string());
    // The client library sees plain http, because this connector returns connections that are already
    // encrypted.
    let endpoint = Endpoint::from_shared(format!("http://{to}")).map_err(|why| why.to_string())?;
    let endpoint = endpoint
        .origin(origin)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    Ok(Channel::Tonic(endpoint.connect_with_connector_lazy(connector)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_certificate_is_named() {
        let config =
            EtcdSection { cacert: Some("/nowhere/ca.pem".into()), ..EtcdSection::default() };
        let error = Credentials::read(&config).err().unwrap_or_default();
        assert!(error.starts_with("cacert /nowhere/ca.pem"), "{error}");
    }
}
