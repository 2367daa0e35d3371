//! TLS to one endpoint. The client library's own TLS takes PEM files and has its own rules of trust. This
//! module applies the same rules as all other connections of the agent. (CFG-307, REST-494)

use crate::EtcdConfig;
use crate::config::{CONNECT_TIMEOUT, PING_INTERVAL, PING_TIMEOUT};
use etcd_client::Channel;
use futures::future::BoxFuture;
use hathi_keyfile::{ClientFile, Verify};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;
use tower_service::Service;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Creates a channel to this URL, or to `cached_address`; the certificate must match the URL's name in both cases.
/// The channel connects at its first use. The files are read for each channel, so a renewed certificate needs
/// no restart.
///
/// # Errors
/// What is wrong with which file, or with the URL.
pub(crate) fn channel(
    config: &EtcdConfig,
    url: &str,
    cached_address: Option<SocketAddr>,
) -> Result<Channel, String> {
    let mut tls = config.files(Verify::Name).config().map_err(|error| {
        let option = match error.which {
            ClientFile::Authorities => "cacert",
            ClientFile::Certificate => "cert",
            ClientFile::Key => "key",
        };
        format!("{option} {error}")
    })?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let origin: Uri = url.parse().map_err(|why| format!("{url}: {why}"))?;
    let authority = origin.authority().ok_or_else(|| format!("{url} names no server"))?;
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(|why| format!("{url}: {why}"))?;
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
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    let connector = EndpointConnector { tcp, tls: Arc::new(tls).into(), name };
    Ok(Channel::Tonic(endpoint.connect_with_connector_lazy(connector)))
}

struct EndpointConnector {
    tcp: HttpConnector,
    tls: TlsConnector,
    name: ServerName<'static>,
}

impl Service<Uri> for EndpointConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let (connecting, tls, name) = (self.tcp.call(to), self.tls.clone(), self.name.clone());
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            Ok(TokioIo::new(tls.connect(name, stream).await?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_certificate_is_named() {
        let config = EtcdConfig { cacert: Some("/nowhere/ca.pem".into()), ..EtcdConfig::default() };
        let error = channel(&config, "https://h:1", None).err().unwrap_or_default();
        assert!(error.starts_with("cacert /nowhere/ca.pem"), "{error}");
    }
}
