//! TLS connections to PostgreSQL with libpq's options: mode, verification and certificates.
//!
//! `prefer` and `require` verify nothing, `verify-ca` the chain, `verify-full` the name too, as in libpq.
//! This module only maps the options. The rules for trust are the same for all connections, in
//! `hathi_keyfile`. (REST-494)

use crate::Login;
use hathi_keyfile::{ClientFile, ClientFiles, Verify};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};

/// TLS mode and connector for a connection to `host` as `login`.
pub(crate) struct TlsOptions {
    pub(crate) mode: SslMode,
    pub(crate) connector: Connector,
}

/// Opens TLS connections, for `tokio-postgres` and for the replication protocol.
#[derive(Clone)]
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    name: Option<ServerName<'static>>,
}

impl TlsOptions {
    /// Maps the options of a login.
    ///
    /// # Errors
    /// A certificate or key file cannot be used, or `sslmode` is unknown.
    pub(crate) fn new(host: &str, login: &Login) -> Result<Self, String> {
        let option = |name: &str| login.options.get(name).map(String::as_str);
        let (mode, verify) = match option("sslmode").unwrap_or("prefer") {
            _ if host.starts_with('/') => (SslMode::Disable, Verify::Nothing),
            "disable" => (SslMode::Disable, Verify::Nothing),
            "allow" | "prefer" => (SslMode::Prefer, Verify::Nothing),
            // With a root certificate libpq verifies the chain.
            "require" if option("sslrootcert").is_some() => (SslMode::Require, Verify::Chain),
            "require" => (SslMode::Require, Verify::Nothing),
            "verify-ca" => (SslMode::Require, Verify::Chain),
            "verify-full" => (SslMode::Require, Verify::Name),
            other => return Err(format!("unknown sslmode {other:?}")),
        };
        // Files that libpq finds by itself. (PG-320)
        let default_file = |name: &str| {
            let path = Path::new(&std::env::var_os("HOME")?).join(".postgresql").join(name);
            path.exists().then_some(path)
        };
        let configured_file =
            |key: &str| option(key).filter(|file| !file.is_empty()).map(PathBuf::from);
        let wants_root = verify != Verify::Nothing;
        let root = configured_file("sslrootcert")
            .or_else(|| default_file("root.crt").filter(|_| wants_root));
        // Since release 16 the value `system` stands for the authorities of the operating system.
        let system = root.as_deref() == Some(Path::new("system"));
        if wants_root && root.is_none() {
            return Err("sslmode verify-ca and verify-full need sslrootcert".into());
        }
        let certificate = configured_file("sslcert").or_else(|| default_file("postgresql.crt"));
        let key = configured_file("sslkey").or_else(|| default_file("postgresql.key"));
        let files = ClientFiles {
            verify: if system { Verify::Name } else { verify },
            authorities: root.as_deref().filter(|_| !system),
            certificate: certificate.as_deref(),
            key: key.as_deref(),
            password: option("sslpassword"),
        };
        let config = files.config().map_err(|error| {
            let option = match error.which {
                ClientFile::Authorities => "sslrootcert",
                ClientFile::Certificate => "sslcert",
                ClientFile::Key => "sslkey",
            };
            format!("{option} {error}")
        })?;
        let name = ServerName::try_from(host.to_owned()).ok();
        Ok(Self { mode, connector: Connector { config: Arc::new(config), name } })
    }
}

impl<S> MakeTlsConnect<S> for Connector
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = Encrypted<S>;
    type TlsConnect = Self;
    type Error = std::io::Error;

    fn make_tls_connect(&mut self, _domain: &str) -> Result<Self, std::io::Error> {
        Ok(self.clone())
    }
}

impl<S> TlsConnect<S> for Connector
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = Encrypted<S>;
    type Error = std::io::Error;
    type Future = futures::future::BoxFuture<'static, Result<Encrypted<S>, std::io::Error>>;

    fn connect(self, stream: S) -> Self::Future {
        Box::pin(self.handshake(stream))
    }
}

impl Connector {
    /// TLS over a stream whose server has agreed to it.
    pub(crate) async fn handshake<S>(self, stream: S) -> Result<Encrypted<S>, std::io::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = self.name.ok_or_else(|| std::io::Error::other("the host is no name for TLS"))?;
        let connector = tokio_rustls::TlsConnector::from(self.config);
        connector.connect(name, stream).await.map(Encrypted)
    }
}

/// A stream inside TLS.
pub(crate) struct Encrypted<S>(tokio_rustls::client::TlsStream<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for Encrypted<S> {
    /// Not offered: SCRAM works without it, and `channel_binding=require` is refused by the client.
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Encrypted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Encrypted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves PG-320 (what `sslmode` means to us).
    #[test]
    fn modes_are_libpqs() {
        let with = |host: &str, pairs: &[(&str, &str)]| {
            let options = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            TlsOptions::new(host, &Login { options, ..Login::default() }).map(|tls| tls.mode)
        };
        assert_eq!(with("h", &[]), Ok(SslMode::Prefer));
        assert_eq!(with("/run", &[("sslmode", "require")]), Ok(SslMode::Disable));
        assert_eq!(with("h", &[("sslmode", "require")]), Ok(SslMode::Require));
        assert!(with("h", &[("sslmode", "verify-full")]).is_err(), "no root certificate");
        assert!(with("h", &[("sslmode", "verify-ca"), ("sslrootcert", "/no/such")]).is_err());
        assert!(with("h", &[("sslmode", "perhaps")]).is_err());
    }
}
