//! TLS servers: the REST API and the embedded store.

use crate::TlsStream;
use crate::context::{new_context, set_authorities, set_identity, unusable};
use crate::files::{FileError, TlsFile};
use crate::handshake::{HandshakeError, PeerCheck};
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslOptions, SslVerifyMode};
use std::path::Path;
use std::pin::Pin;
use tokio::net::TcpStream;

/// The checks on the certificates of clients.
#[derive(Clone, Debug, Default)]
pub enum ClientCheck {
    /// No client is asked for a certificate.
    #[default]
    Nothing,
    /// A client need not present one, but one that it presents must be valid.
    Optional,
    Required,
    /// As `Required`, and the certificate must be valid for one of these hosts.
    RequiredFor(Vec<String>),
}

/// The PEM files and options of a TLS server.
#[derive(Clone, Copy)]
pub struct ServerFiles<'a> {
    /// The certificate, and the authorities between it and the root.
    pub certificate: &'a Path,
    /// The key of the certificate; `None` if it is in the certificate's file.
    pub key: Option<&'a Path>,
    /// The password of the key; ignored if the key is not encrypted.
    pub password: Option<&'a str>,
    /// The authorities of clients; `None`: no certificate of a client is valid.
    pub authorities: Option<&'a Path>,
    /// A list of OpenSSL's, for TLS 1.2; `None`: that of the system.
    pub ciphers: Option<&'a str>,
}

impl ServerFiles<'_> {
    /// Reads the files into a context for [`TlsServer::new`]. Blocks on the files.
    ///
    /// # Errors
    /// See [`FileError`].
    pub fn context(&self) -> Result<SslContextBuilder, FileError> {
        let mut context = new_context().map_err(unusable)?;
        context.set_options(SslOptions::CIPHER_SERVER_PREFERENCE);
        // The cipher list is set before the certificate, because it may set the security level.
        if let Some(list) = self.ciphers.filter(|list| !list.trim().is_empty())
            && (list.contains('\0') || context.set_cipher_list(list).is_err())
        {
            let why = "it selects no cipher of TLS 1.2; `openssl ciphers` shows those that exist";
            return Err(TlsFile::Ciphers.error(list, why));
        }
        if self.authorities.is_some() {
            set_authorities(&mut context, self.authorities)?;
        }
        set_identity(&mut context, self.certificate, self.key, self.password)?;
        Ok(context)
    }
}

/// Accepts TLS connections. It names no authorities to its clients, because some of them withhold a good certificate
/// if a name is written differently. It has no ALPN, which would refuse a client that offers only `http/1.0`.
#[derive(Clone, Debug)]
pub struct TlsServer {
    context: SslContext,
    clients: ClientCheck,
}

impl TlsServer {
    pub fn new(mut context: SslContextBuilder, clients: ClientCheck) -> Self {
        // A server that verifies clients resumes no session without one. A client must not have one, or it refuses
        // its own pre-shared key. Only a name that is too long fails.
        let _ = context.set_session_id_context(b"hathi");
        Self { context: context.build(), clients }
    }

    /// Returns the same server with other checks.
    pub fn with_check(&self, clients: ClientCheck) -> Self {
        Self { context: self.context.clone(), clients }
    }

    /// Performs the handshake. The caller limits the time, and logs a refusal with the client's address.
    ///
    /// # Errors
    /// See [`HandshakeError`].
    pub async fn accept(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, HandshakeError> {
        // A silent connection does not get OpenSSL's buffers.
        stream.readable().await.map_err(HandshakeError::Connection)?;
        let required = SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT;
        let (mode, hosts) = match &self.clients {
            ClientCheck::Nothing => (SslVerifyMode::NONE, Vec::new()),
            ClientCheck::Optional => (SslVerifyMode::PEER, Vec::new()),
            ClientCheck::Required => (required, Vec::new()),
            ClientCheck::RequiredFor(hosts) => (required, hosts.clone()),
        };
        let mut ssl = Ssl::new(&self.context)?;
        let check = PeerCheck::new(&mut ssl, mode, hosts);
        let mut stream = TlsStream::new(ssl, stream)?;
        match Pin::new(&mut stream).accept().await {
            Ok(()) => Ok(stream),
            Err(why) => Err(check.explain(why)),
        }
    }
}
