//! TLS for the clients of the tests. They verify no certificate: `blackbox::init` does that with curl and psql.

use openssl::ssl::{Ssl, SslContext, SslMethod};
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

static CONTEXT: LazyLock<SslContext> =
    LazyLock::new(|| SslContext::builder(SslMethod::tls_client()).expect("OpenSSL").build());

/// An encrypted connection.
pub struct Encrypted(SslStream<TcpStream>);

/// Makes the client's handshake.
pub async fn encrypt(stream: TcpStream) -> io::Result<Encrypted> {
    let mut stream = SslStream::new(Ssl::new(&CONTEXT)?, stream)?;
    Pin::new(&mut stream).connect().await.map_err(io::Error::other)?;
    Ok(Encrypted(stream))
}

/// Encrypts a session of PostgreSQL if the server offers it, as `sslmode=prefer` does.
pub struct IfOffered;

impl TlsConnect<TcpStream> for IfOffered {
    type Stream = Encrypted;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Encrypted>> + Send>>;

    fn connect(self, stream: TcpStream) -> Self::Future {
        Box::pin(encrypt(stream))
    }
}

impl TlsStream for Encrypted {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Encrypted {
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
