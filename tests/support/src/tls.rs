//! TLS for the clients of the tests. Few of them verify a certificate: `blackbox::init` does that with curl and psql.

use openssl::error::ErrorStack;
use openssl::ssl::{Ssl, SslContext, SslMethod, SslVerifyMode};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// Offers PostgreSQL's default curve, which saves each of its handshakes a second attempt, and is cheap for the agents.
static CONTEXT: LazyLock<SslContext> = LazyLock::new(|| {
    let mut context = SslContext::builder(SslMethod::tls_client()).expect("OpenSSL");
    context.set_groups_list("P-256").expect("a curve of each OpenSSL");
    context.build()
});

/// An encrypted connection.
pub struct Encrypted<S = TcpStream>(SslStream<S>);

/// What can be encrypted.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Makes the client's handshake.
pub async fn encrypt(stream: TcpStream) -> io::Result<Encrypted> {
    handshake(stream, None).await
}

async fn handshake<S: Stream>(stream: S, settings: Option<Ssl>) -> io::Result<Encrypted<S>> {
    let settings = settings.map_or_else(|| Ssl::new(&CONTEXT), Ok)?;
    let mut stream = SslStream::new(settings, stream)?;
    Pin::new(&mut stream).connect().await.map_err(io::Error::other)?;
    Ok(Encrypted(stream))
}

/// Encrypts a session of PostgreSQL if the server offers it, as `sslmode=prefer` does.
#[derive(Default)]
pub struct IfOffered(Option<Ssl>);

impl IfOffered {
    /// Accepts only a certificate that `authority` has issued for `server`.
    pub fn verifying(authority: &Path, server: IpAddr) -> Result<Self, ErrorStack> {
        let mut context = SslContext::builder(SslMethod::tls_client())?;
        context.set_ca_file(authority)?;
        context.set_verify(SslVerifyMode::PEER);
        let mut settings = Ssl::new(&context.build())?;
        settings.param_mut().set_ip(server)?;
        Ok(Self(Some(settings)))
    }
}

impl<S: Stream> tokio_postgres::tls::MakeTlsConnect<S> for IfOffered {
    type Stream = Encrypted<S>;
    type TlsConnect = Self;
    type Error = io::Error;

    fn make_tls_connect(&mut self, _: &str) -> io::Result<Self> {
        Ok(Self::default())
    }
}

impl<S: Stream> TlsConnect<S> for IfOffered {
    type Stream = Encrypted<S>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Encrypted<S>>> + Send>>;

    fn connect(self, stream: S) -> Self::Future {
        Box::pin(handshake(stream, self.0))
    }
}

impl<S: Stream> TlsStream for Encrypted<S> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl<S: Stream> AsyncRead for Encrypted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: Stream> AsyncWrite for Encrypted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
