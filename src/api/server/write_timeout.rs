//! Transport with a write timeout: the connection is given up when its client does not read the response. It
//! also records whether the client sent anything since its last request, which distinguishes pipelined
//! requests from others.
//!
//! The timer exists only while a write is blocked, so it costs other connections nothing.

use hathi_tls::TlsStream;
use rustix::net::sockopt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::Sleep;

/// A transport whose blocked writes time out.
#[derive(Debug)]
pub struct WriteTimeout<IO: Transport> {
    io: IO,
    write_timeout: Duration,
    stall_timer: Option<Pin<Box<Sleep>>>,
    read_activity: ReadActivity,
}

/// Records whether the client sent anything since the last [`ReadActivity::take_activity`].
#[derive(Clone, Debug, Default)]
pub struct ReadActivity(Arc<AtomicBool>);

impl ReadActivity {
    /// True if the client sent anything since the last call.
    pub fn take_activity(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// The byte stream below a connection.
pub trait Transport: AsyncRead + AsyncWrite + Unpin {
    /// Makes the kernel discard unsent data when the connection is closed, because the client does
    /// not read it.
    fn forget_unsent(&self);
}

impl Transport for TcpStream {
    fn forget_unsent(&self) {
        let _ = sockopt::set_socket_linger(self, Some(Duration::ZERO));
    }
}

impl Transport for TlsStream<TcpStream> {
    fn forget_unsent(&self) {
        self.get_ref().forget_unsent();
    }
}

impl Transport for UnixStream {
    /// Does nothing: the data is discarded with the socket.
    fn forget_unsent(&self) {}
}

impl<IO: Transport> Drop for WriteTimeout<IO> {
    fn drop(&mut self) {
        if self.stall_timer.is_some() {
            self.io.forget_unsent();
        }
    }
}

impl<IO: Transport> WriteTimeout<IO> {
    /// Gives each write `patience` to make some progress.
    pub fn new(io: IO, write_timeout: Duration) -> Self {
        Self { io, write_timeout, stall_timer: None, read_activity: ReadActivity::default() }
    }

    /// The record of what the client sent, for the code that serves its requests.
    pub fn read_activity(&self) -> ReadActivity {
        self.read_activity.clone()
    }

    fn apply_timeout<T>(
        &mut self,
        progress: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if progress.is_ready() {
            self.stall_timer = None;
            return progress;
        }
        let write_timeout = self.write_timeout;
        let timer =
            self.stall_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(write_timeout)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")))
    }
}

impl<IO: Transport> AsyncRead for WriteTimeout<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.read_activity.0.store(true, Ordering::Relaxed);
        }
        read
    }
}

impl<IO: Transport> AsyncWrite for WriteTimeout<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.io).poll_write(cx, buf);
        self.apply_timeout(progress, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.io).poll_flush(cx);
        self.apply_timeout(progress, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.io).poll_shutdown(cx);
        self.apply_timeout(progress, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.apply_timeout(progress, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    impl Transport for DuplexStream {
        fn forget_unsent(&self) {}
    }

    /// Progress restarts the timeout, and without progress the write fails.
    #[tokio::test]
    async fn a_client_that_does_not_read_is_disconnected() {
        let (mut client, server) = tokio::io::duplex(8);
        let write_timeout = Duration::from_secs(3);
        let mut server = WriteTimeout::new(server, write_timeout);
        let reading = hathi_tasks::spawn(async move {
            for _ in 0..4 {
                tokio::time::sleep(write_timeout / 3).await;
                client.read_exact(&mut [0; 8]).await.expect("eight bytes");
            }
            client
        });
        server.write_all(&[1; 32]).await.expect("it reads slowly, but it reads");
        let _client = reading.await.expect("the reader's end");
        let error = server.write_all(&[1; 32]).await.expect_err("nobody reads");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
