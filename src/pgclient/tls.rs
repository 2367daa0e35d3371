//! TLS connections to PostgreSQL with libpq's options: mode, verification and certificates.
//!
//! `prefer` and `require` verify nothing, `verify-ca` the chain, `verify-full` the name too, as in libpq.
//! This module only maps the options; `hathi_tls` has the rest.

use crate::Login;
use hathi_tls::{ClientFiles, TlsClient, TlsFile, Verify};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::config::{ChannelBinding as BindingMode, SslMode};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};

/// TLS mode and connector for a connection to `host` as `login`.
pub(crate) struct TlsOptions {
    pub(crate) mode: SslMode,
    pub(crate) channel_binding: BindingMode,
    pub(crate) connector: Connector,
}

/// Opens TLS connections, for `tokio-postgres` and for the replication protocol.
#[derive(Clone)]
pub(crate) struct Connector {
    client: TlsClient,
    host: String,
}

impl TlsOptions {
    /// Maps the options of a login.
    ///
    /// # Errors
    /// A certificate or key file cannot be used, or `sslmode` is unknown.
    pub(crate) fn new(host: &str, login: &Login) -> Result<Self, String> {
        Self::with_home(host, login, std::env::var_os("HOME").as_deref().map(Path::new))
    }

    fn with_home(host: &str, login: &Login, home: Option<&Path>) -> Result<Self, String> {
        let option = |name: &str| login.options.get(name).map(String::as_str);
        let configured_file =
            |key: &str| option(key).filter(|file| !file.is_empty()).map(PathBuf::from);
        // Files that libpq finds by itself.
        let default_file =
            |name: &str| Some(home?.join(".postgresql").join(name)).filter(|path| path.exists());
        let root = configured_file("sslrootcert").or_else(|| default_file("root.crt"));
        let mut revocations: Vec<_> =
            ["sslcrl", "sslcrldir"].into_iter().filter_map(configured_file).collect();
        // Since release 16 the value `system` stands for the authorities of the operating system.
        let system = root.as_deref() == Some(Path::new("system"));
        let is_socket = host.starts_with('/');
        let (mode, verify) = match option("sslmode").unwrap_or("prefer") {
            _ if is_socket => (SslMode::Disable, Verify::Nothing),
            "disable" => (SslMode::Disable, Verify::Nothing),
            "allow" | "prefer" | "require" | "verify-ca" | "verify-full" if system => {
                (SslMode::Require, Verify::Name)
            }
            // libpq would go on without TLS after a refusal, so only a list that is named is worth a check.
            "allow" | "prefer" if revocations.is_empty() => (SslMode::Prefer, Verify::Nothing),
            "allow" | "prefer" => (SslMode::Prefer, Verify::Chain),
            "require" if root.is_none() && revocations.is_empty() => {
                (SslMode::Require, Verify::Nothing)
            }
            "require" | "verify-ca" => (SslMode::Require, Verify::Chain),
            "verify-full" => (SslMode::Require, Verify::Name),
            other => return Err(format!("unknown sslmode {other:?}")),
        };
        let channel_binding = match option("channel_binding").unwrap_or("prefer") {
            // A Unix socket has no TLS, and no other machine can intercept it.
            _ if is_socket => BindingMode::Disable,
            "disable" => BindingMode::Disable,
            "prefer" => BindingMode::Prefer,
            "require" => BindingMode::Require,
            other => return Err(format!("unknown channel_binding {other:?}")),
        };
        if verify != Verify::Nothing && root.is_none() {
            return Err(
                "sslmode verify-ca and verify-full, and a revocation list, need sslrootcert".into(),
            );
        }
        if revocations.is_empty() {
            revocations.extend(default_file("root.crl"));
        }
        let certificate = configured_file("sslcert").or_else(|| default_file("postgresql.crt"));
        let key = configured_file("sslkey").or_else(|| default_file("postgresql.key"));
        let revocations: Vec<_> = revocations.iter().map(PathBuf::as_path).collect();
        let files = match mode {
            SslMode::Disable => ClientFiles::default(),
            _ => ClientFiles {
                verify,
                authorities: root.as_deref().filter(|_| !system),
                revocations: &revocations,
                certificate: certificate.as_deref(),
                key: key.as_deref(),
                password: option("sslpassword"),
            },
        };
        let client = files.client().map_err(|error| {
            let option = match error.which {
                TlsFile::Authorities => "sslrootcert",
                TlsFile::Revocations => "sslcrl",
                TlsFile::Key => "sslkey",
                _ => "sslcert",
            };
            format!("{option} {error}")
        })?;
        Ok(Self { mode, channel_binding, connector: Connector { client, host: host.to_owned() } })
    }
}

/// Checks that the revocation lists of this login can take effect. libpq ignores a list that it cannot read, so a file
/// that worked with Patroni may name one. Blocks on the files.
///
/// # Errors
/// One line that names the option; every login over the network would fail with it.
pub fn check_revocation_lists(login: &Login) -> Result<(), String> {
    let is_named = ["sslcrl", "sslcrldir"].iter().any(|key| login.options.contains_key(*key));
    if is_named { TlsOptions::new("localhost", login).map(drop) } else { Ok(()) }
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
        Ok(Encrypted(self.client.connect(&self.host, stream).await?))
    }
}

/// A stream inside TLS.
pub(crate) struct Encrypted<S: AsyncRead + AsyncWrite + Unpin>(pub(crate) hathi_tls::TlsStream<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Drop for Encrypted<S> {
    /// Ends TLS in an orderly way, if that needs no wait. PostgreSQL logs any other end as "Connection reset by peer".
    fn drop(&mut self) {
        let _ = Pin::new(&mut self.0).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for Encrypted<S> {
    fn channel_binding(&self) -> ChannelBinding {
        let end_point = hathi_tls::server_end_point(&self.0);
        end_point.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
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

    #[test]
    fn modes_are_libpqs() {
        let with = |host: &str, pairs: &[(&str, &str)]| {
            let options = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            TlsOptions::with_home(host, &Login { options, ..Login::default() }, None)
                .map(|tls| tls.mode)
        };
        assert_eq!(with("h", &[]), Ok(SslMode::Prefer));
        assert_eq!(with("/run", &[("sslmode", "require")]), Ok(SslMode::Disable));
        assert_eq!(with("h", &[("sslmode", "require")]), Ok(SslMode::Require));
        assert!(with("h", &[("sslmode", "verify-full")]).is_err(), "no root certificate");
        assert!(with("h", &[("sslmode", "verify-ca"), ("sslrootcert", "/no/such")]).is_err());
        assert!(with("h", &[("sslmode", "perhaps")]).is_err());
        assert!(with("h", &[("sslcrl", "/x")]).is_err(), "a list without a root certificate");
    }

    #[test]
    fn require_reads_the_default_root_file() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".postgresql")).unwrap();
        std::fs::write(home.path().join(".postgresql/root.crt"), "nothing").unwrap();
        for (mode, is_read) in [("prefer", false), ("require", true)] {
            let options = [("sslmode".to_owned(), mode.to_owned())].into();
            let login = Login { options, ..Login::default() };
            let why = TlsOptions::with_home("h", &login, Some(home.path())).err();
            assert_eq!(why.is_some_and(|why| why.contains("root.crt")), is_read, "{mode}");
        }
    }
}
