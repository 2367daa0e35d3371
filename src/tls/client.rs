//! TLS clients: for the REST APIs of other members, for PostgreSQL and for every DCS.

use crate::TlsStream;
use crate::context::{as_text, new_context, set_authorities, set_identity, unusable};
use crate::files::{FileError, TlsFile, reason};
use crate::handshake::{HandshakeError, PeerCheck};
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslFiletype, SslVerifyMode};
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncRead, AsyncWrite};

/// The checks on a server's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    /// None: every certificate is accepted.
    Nothing,
    /// An authority signed it; the name does not matter.
    Chain,
    /// An authority signed it, and it is valid for the name of the host.
    #[default]
    Name,
}

/// The PEM files and options of a TLS client.
#[derive(Clone, Copy, Default)]
pub struct ClientFiles<'a> {
    /// The checks on the server's certificate.
    pub verify: Verify,
    /// The trusted authorities; `None` for those of the system.
    pub authorities: Option<&'a Path>,
    /// Revocation lists: files, and directories that `openssl rehash` has prepared. If there is one, each authority
    /// of the chain must have a current list.
    pub revocations: &'a [&'a Path],
    /// The client's certificate; `None` if the client has none.
    pub certificate: Option<&'a Path>,
    /// The key of the certificate; `None` if it is in the certificate's file.
    pub key: Option<&'a Path>,
    /// The password of the key; ignored if the key is not encrypted.
    pub password: Option<&'a str>,
}

impl ClientFiles<'_> {
    /// Reads the files and makes the client. Blocks on the files.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn client(&self) -> Result<TlsClient, FileError> {
        let has_files =
            self.authorities.or(self.certificate).is_some() || !self.revocations.is_empty();
        Ok(if has_files {
            TlsClient::from_context(self.context()?, self.verify)
        } else {
            TlsClient { context: Arc::default(), verify: self.verify, protocols: b"" }
        })
    }

    fn context(&self) -> Result<SslContext, FileError> {
        let mut context = new_context().map_err(unusable)?;
        if self.verify != Verify::Nothing {
            set_authorities(&mut context, self.authorities)?;
            self.revocations.iter().try_for_each(|path| add_revocations(&mut context, path))?;
        }
        if let Some(certificate) = self.certificate {
            set_identity(&mut context, certificate, self.key, self.password)?;
        }
        Ok(context.build())
    }
}

fn add_revocations(context: &mut SslContextBuilder, path: &Path) -> Result<(), FileError> {
    let (name, store) = (as_text(TlsFile::Revocations, path)?, context.cert_store_mut());
    let metadata =
        path.metadata().map_err(|why| TlsFile::Revocations.error(path, why.to_string()))?;
    let added = if metadata.is_dir() {
        let lookup = store.add_lookup(X509Lookup::hash_dir());
        lookup.and_then(|lookup| lookup.add_dir(name, SslFiletype::PEM))
    } else {
        let lookup = store.add_lookup(X509Lookup::file());
        lookup.and_then(|lookup| lookup.load_crl_file(name, SslFiletype::PEM)).map(drop)
    };
    let flags = X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL;
    added.and_then(|()| store.set_flags(flags)).map_err(|why| {
        TlsFile::Revocations
            .error(path, format!("there is no revocation list in it: {}", reason(&why)))
    })
}

/// Opens TLS connections. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TlsClient {
    /// A client without files makes its context at the first handshake. Most such clients never have one, and the
    /// system's authorities cost megabytes and a tenth of a second.
    context: Arc<OnceLock<Result<SslContext, FileError>>>,
    verify: Verify,
    protocols: &'static [u8],
}

impl TlsClient {
    /// Makes a client of a context that has its authorities and its identity already.
    pub fn from_context(context: SslContext, verify: Verify) -> Self {
        Self { context: Arc::new(Ok(context).into()), verify, protocols: b"" }
    }

    /// Returns a client that offers HTTP/2 by ALPN.
    pub fn for_http2(self) -> Self {
        Self { protocols: b"\x02h2", ..self }
    }

    /// Performs the handshake with `host`, a name or an address. The caller limits the time. A refused certificate is
    /// logged here, because the libraries around TLS often do not report the reason.
    ///
    /// # Errors
    /// See [`HandshakeError`]. In TLS 1.3 a server refuses our certificate after the handshake: see [`crate::alert`].
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let without_files = ClientFiles { verify: self.verify, ..ClientFiles::default() };
        let context = self.context.get_or_init(|| without_files.context());
        let mut ssl =
            Ssl::new(context.as_ref().map_err(|why| HandshakeError::Other(why.to_string()))?)?;
        if host.parse::<IpAddr>().is_err() && !host.contains('\0') {
            ssl.set_hostname(host.trim_end_matches('.'))?;
        }
        if !self.protocols.is_empty() {
            ssl.set_alpn_protos(self.protocols)?;
        }
        let check = match self.verify {
            Verify::Nothing => PeerCheck::new(&mut ssl, SslVerifyMode::NONE, Vec::new()),
            Verify::Chain => PeerCheck::new(&mut ssl, SslVerifyMode::PEER, Vec::new()),
            Verify::Name => PeerCheck::new(&mut ssl, SslVerifyMode::PEER, vec![host.to_owned()]),
        };
        let mut stream = TlsStream::new(ssl, stream)?;
        let Err(why) = Pin::new(&mut stream).connect().await else { return Ok(stream) };
        let error = check.explain(why);
        if matches!(error, HandshakeError::Certificate(_) | HandshakeError::OtherHost(_)) {
            tracing::warn!("TLS: {host}: {error}");
        }
        Err(error)
    }
}
