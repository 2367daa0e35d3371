//! The client of HAProxy's runtime socket.
//!
//! Each exchange has a connection of its own. An open one would keep a reloaded HAProxy's old process alive, and the
//! router would talk to that one.

use crate::settings::RuntimeSocket;
use hathi_dcs::Deadline;
use std::fmt;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

/// The largest answer that is read, in bytes: some ten thousand servers.
const MAX_RESPONSE_BYTES: u64 = 4 * 1024 * 1024;

/// Reason why HAProxy gave no answer. The caller tries again; whether the commands took effect shows the next answer.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// HAProxy does not run, or the router may not use its socket.
    #[error("no connection: {0}")]
    NotConnected(io::Error),
    #[error("the connection broke: {0}")]
    Broken(io::Error),
    #[error("no answer in time")]
    TimedOut,
    #[error("the answer is longer than {MAX_RESPONSE_BYTES} bytes")]
    TooLong,
}

/// Sends commands as one line, which HAProxy carries out as a whole, also if the router is killed or stopped meanwhile.
/// Other connections are served between two of its commands. Returns the answers to all of them, in their order.
///
/// # Errors
/// See [`SocketError`]. An answer that is read too late, because this process stood still, is an error as well.
pub async fn exchange(
    socket: &RuntimeSocket,
    commands: &[String],
    by: Deadline,
) -> Result<String, SocketError> {
    let line = format!("{}\n", commands.join("; "));
    let request = async {
        match socket {
            RuntimeSocket::Unix(path) => {
                let stream = UnixStream::connect(path).await.map_err(SocketError::NotConnected)?;
                send_and_receive(stream, &line).await
            }
            RuntimeSocket::Tcp(address) => {
                let endpoint = (address.host.as_str(), address.port);
                let stream =
                    TcpStream::connect(endpoint).await.map_err(SocketError::NotConnected)?;
                send_and_receive(stream, &line).await
            }
        }
    };
    match tokio::time::timeout(by.left(), request).await {
        Ok(Ok(_)) if by.left().is_zero() => Err(SocketError::TimedOut),
        Ok(response) => response,
        Err(_) => Err(SocketError::TimedOut),
    }
}

/// HAProxy closes the connection after the last answer.
async fn send_and_receive(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    line: &str,
) -> Result<String, SocketError> {
    stream.write_all(line.as_bytes()).await.map_err(SocketError::Broken)?;
    let mut response = Vec::new();
    let read = stream.take(MAX_RESPONSE_BYTES + 1).read_to_end(&mut response).await;
    read.map_err(SocketError::Broken)?;
    if response.len() as u64 > MAX_RESPONSE_BYTES {
        return Err(SocketError::TooLong);
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

impl fmt::Display for RuntimeSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address) => write!(f, "{address}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_test_support::wait::PATIENCE;
    use tokio::net::UnixListener;

    fn in_time() -> Deadline {
        Deadline::in_ms(u64::try_from(PATIENCE.as_millis()).unwrap())
    }

    /// Several commands are one line; silence, a refusal and endless answers are errors.
    #[tokio::test]
    async fn an_exchange_has_an_answer_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        let socket = RuntimeSocket::Unix(path.clone());
        let commands = ["show info".to_owned(), "show stat".to_owned()];
        let missing = exchange(&socket, &commands, in_time()).await;
        assert!(matches!(missing, Err(SocketError::NotConnected(_))), "{missing:?}");

        let listener = UnixListener::bind(&path).unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut line = vec![0; "show info; show stat\n".len()];
            client.read_exact(&mut line).await.unwrap();
            client.write_all(b"one\n").await.unwrap();
            client.write_all(b"two\n").await.unwrap();
            String::from_utf8(line).unwrap()
        };
        let (response, line) = tokio::join!(exchange(&socket, &commands, in_time()), server);
        assert_eq!(
            (response.unwrap().as_str(), line.as_str()),
            ("one\ntwo\n", "show info; show stat\n")
        );

        let silent = exchange(&socket, &commands, Deadline::in_ms(20)).await;
        assert!(matches!(silent, Err(SocketError::TimedOut)), "{silent:?}");
        let _ = listener.accept().await.unwrap();

        let endless = async {
            let (mut client, _) = listener.accept().await.unwrap();
            while client.write_all(&[b'x'; 65536]).await.is_ok() {}
        };
        let (response, ()) = tokio::join!(exchange(&socket, &commands, in_time()), endless);
        assert!(matches!(response, Err(SocketError::TooLong)), "{response:?}");
    }
}
