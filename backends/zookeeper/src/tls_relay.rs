//! TLS to the servers. The client library's own TLS takes PEM files and has its own rules of trust. So the
//! library connects without TLS to a port of this machine, and this module encrypts the connection to the
//! server, by the same rules as all other connections of the agent.
//!
//! The ports serve only this system user, who may read the key's file anyway. The kernel shows the
//! owner of a connection.

use crate::config::Credentials;
use hathi_dcs::ActiveCredentials;
use hathi_tls::TlsStream;
use parking_lot::Mutex;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time limit for connecting to a server. Longer than the client waits.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for closing the connection to a server.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct RelayPort {
    /// `host:port`
    server: String,
    credentials: ActiveCredentials<Credentials>,
    last_error: Arc<Mutex<Option<String>>>,
}

/// A port for each server, as long as this value exists. Open connections then end by themselves.
pub(crate) struct TlsRelays {
    target: RelayPort,
    ports: Vec<String>,
    _accepting: JoinSet<()>,
}

impl TlsRelays {
    /// Opens a port for each server.
    ///
    /// # Errors
    /// This machine has no port on its loopback interface.
    pub async fn open(
        servers: &[String],
        credentials: ActiveCredentials<Credentials>,
    ) -> io::Result<Self> {
        let target = RelayPort { server: String::new(), credentials, last_error: Arc::default() };
        let (mut ports, mut accepting) = (Vec::new(), JoinSet::new());
        for server in servers {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            ports.push(listener.local_addr()?.to_string());
            accepting
                .spawn(accept(listener, RelayPort { server: server.clone(), ..target.clone() }));
        }
        Ok(Self { target, ports, _accepting: accepting })
    }

    /// The addresses to which the client connects instead of the servers, in the same order.
    pub fn ports(&self) -> &[String] {
        &self.ports
    }

    /// The error of the last failed connection.
    pub fn last_error(&self) -> Option<String> {
        self.target.last_error.lock().clone()
    }
}

async fn accept(listener: TcpListener, target: RelayPort) {
    let Ok(SocketAddr::V4(local_address)) = listener.local_addr() else { return };
    loop {
        match listener.accept().await {
            Ok((client, SocketAddr::V4(peer))) if is_ours(peer, local_address) => {
                hathi_tasks::spawn(relay(client, target.clone()));
            }
            Ok((_, other_peer)) => tracing::warn!(
                "refused a connection of another user, {other_peer}, to ZooKeeper {}",
                target.server
            ),
            Err(why) => {
                tracing::debug!(%why, "a connection to ZooKeeper could not be taken");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn relay(client: TcpStream, target: RelayPort) {
    let connecting = timeout(CONNECT_TIMEOUT, target.connect()).await;
    let server = match connecting.unwrap_or_else(|_| Err(io::Error::other("no answer"))) {
        Ok(server) => server,
        Err(why) => {
            *target.last_error.lock() = Some(format!("{}: {why}", target.server));
            return;
        }
    };
    let (mut from_us, mut to_us) = client.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let result = tokio::select! {
        result = tokio::io::copy(&mut from_us, &mut to_server) => result,
        result = tokio::io::copy(&mut from_server, &mut to_us) => result,
    };
    if let Err(why) = result {
        let why = hathi_tls::alert(&why).unwrap_or_else(|| why.to_string());
        *target.last_error.lock() = Some(format!("{}: {why}", target.server));
    }
    let _ = timeout(CLOSE_TIMEOUT, to_server.shutdown()).await;
}

impl RelayPort {
    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let (host, _) = hathi_dcs::split_host_port(&self.server);
        let tcp = TcpStream::connect(&self.server).await?;
        tcp.set_nodelay(true)?;
        let credentials = self.credentials.get().map_err(io::Error::other)?;
        let tls = credentials.tls.as_ref().ok_or_else(|| io::Error::other("use_ssl is off"))?;
        Ok(tls.connect(host, tcp).await?)
    }
}

/// True if this end of a connection on the loopback interface belongs to the user of this process.
fn is_ours(peer: SocketAddrV4, local_address: SocketAddrV4) -> bool {
    let Ok(table) = std::fs::read_to_string("/proc/thread-self/net/tcp") else { return false };
    owner(&table, peer, local_address) == Some(rustix::process::geteuid().as_raw())
}

/// Returns the ID of the user who owns the connection from `local` to `remote`, from the kernel's table.
fn owner(table: &str, local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let to_hex = |address: SocketAddrV4| {
        format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port())
    };
    let (local, remote) = (to_hex(local), to_hex(remote));
    table.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace().skip(1);
        let is_it = words.next() == Some(&local) && words.next() == Some(&remote);
        is_it.then(|| words.nth(4)?.parse().ok()).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_owner_of_a_connection_is_known() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
        let SocketAddr::V4(local_address) = listener.local_addr().expect("bound") else {
            panic!("IPv4")
        };
        let _near = TcpStream::connect(local_address).await.expect("it listens");
        let (_far, peer) = listener.accept().await.expect("connected");
        let SocketAddr::V4(peer) = peer else { panic!("IPv4") };
        assert!(is_ours(peer, local_address));
        assert!(!is_ours(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1), local_address), "nobody's");
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n\
            3: 0100007F:1F90 0100007F:0050 01 00000000:00000000 00:00000000 00000000  1234        0 5 1";
        let at = |port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        assert_eq!(owner(table, at(8080), at(80)), Some(1234));
        assert_eq!(owner(table, at(80), at(8080)), None);
    }
}
