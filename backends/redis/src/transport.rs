//! Connection to one server: TCP, or TLS by the same rules as all other connections of the agent.

use hathi_tls::{ByteStream, TlsClient};
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisResult};
use std::io::{Error, ErrorKind};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

pub(crate) struct RedisTransport {
    pub host: String,
    pub port: u16,
    pub login: RedisConnectionInfo,
    pub tls: Option<TlsClient>,
}

impl RedisTransport {
    /// Connects and logs in. `limit` applies until the server has accepted the login, `response_timeout` to each
    /// answer afterwards.
    pub async fn connect(
        &self,
        limit: Duration,
        response_timeout: Option<Duration>,
    ) -> RedisResult<MultiplexedConnection> {
        let options = AsyncConnectionConfig::new().set_response_timeout(response_timeout);
        let connecting = async {
            let open_stream = self.open_stream().await?;
            MultiplexedConnection::new_with_config(&self.login, open_stream, options).await
        };
        let (connection, driver) =
            timeout(limit, connecting).await.map_err(|_| connect_timed_out())??;
        // The task ends with the last clone of the connection.
        hathi_tasks::spawn(driver);
        Ok(connection)
    }

    /// Opens a connection that receives messages. The caller limits the time.
    pub async fn listen(&self) -> RedisResult<PubSub> {
        PubSub::new(&self.login, self.open_stream().await?).await
    }

    async fn open_stream(&self) -> std::io::Result<Box<dyn ByteStream>> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port)).await?;
        tcp.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(tcp)) };
        Ok(Box::new(tls.connect(&self.host, tcp).await?))
    }
}

fn connect_timed_out() -> Error {
    Error::new(ErrorKind::TimedOut, "no connection in time")
}
