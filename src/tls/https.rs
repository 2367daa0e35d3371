//! Connections for hyper's and tonic's clients.

use crate::TlsClient;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tower_service::Service;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A connection with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

impl Connection for Box<dyn ByteStream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Connects to `http` URLs without TLS, and to `https` URLs with it.
#[derive(Clone)]
pub struct HttpsConnector {
    tcp: HttpConnector,
    tls: Arc<dyn Fn() -> Result<TlsClient, String> + Send + Sync>,
    server_name: Option<String>,
    set_options: fn(&TcpStream),
}

impl std::fmt::Debug for HttpsConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpsConnector").finish_non_exhaustive()
    }
}

impl HttpsConnector {
    pub fn new(tcp: HttpConnector, tls: TlsClient) -> Self {
        Self::with_current(tcp, move || Ok(tls.clone()))
    }

    /// Returns a connector that calls `tls` for each connection, so that the certificates can be replaced.
    pub fn with_current(
        mut tcp: HttpConnector,
        tls: impl Fn() -> Result<TlsClient, String> + Send + Sync + 'static,
    ) -> Self {
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Self { tcp, tls: Arc::new(tls), server_name: None, set_options: |_| {} }
    }

    /// Returns a connector that calls `set_options` for each socket, before the TLS handshake.
    pub fn with_socket_options(self, set_options: fn(&TcpStream)) -> Self {
        Self { set_options, ..self }
    }

    /// Returns a connector that always uses TLS, and expects this server, whatever the URL says.
    pub fn with_server_name(self, name: &str) -> Self {
        Self { server_name: Some(name.to_owned()), ..self }
    }
}

impl Service<Uri> for HttpsConnector {
    type Response = TokioIo<Box<dyn ByteStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let name = match (&self.server_name, url.scheme_str()) {
            (Some(name), _) => Some(name.clone()),
            (None, Some("https")) => Some(url.host().unwrap_or_default().to_owned()),
            (None, Some("http")) => None,
            (None, _) => {
                return Box::pin(async { Err("the scheme is neither http nor https".into()) });
            }
        };
        let (connecting, tls, set_options) = (self.tcp.call(url), (self.tls)(), self.set_options);
        Box::pin(async move {
            let tcp = connecting.await?.into_inner();
            set_options(&tcp);
            let stream: Box<dyn ByteStream> = match name {
                Some(name) => Box::new(tls?.connect(&name, tcp).await?),
                None => Box::new(tcp),
            };
            Ok(TokioIo::new(stream))
        })
    }
}
