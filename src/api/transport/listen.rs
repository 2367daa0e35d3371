//! Binds the addresses of `restapi.listen`.

use hathi_config::Listen;
use rustix::net::sockopt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};

/// Reason why the API cannot listen: one line, with the text of the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("restapi.listen: the host {host:?} cannot be resolved: {cause}")]
    Unknown { host: String, cause: io::Error },
    #[error(
        "restapi.listen: the port of {address} is in use; stop the process that has it, or choose another port"
    )]
    InUse { address: SocketAddr },
    #[error("restapi.listen: {address} is not an address of this machine")]
    NotHere { address: SocketAddr },
    #[error(
        "restapi.listen: not allowed to listen on {address} (ports below 1024 need privileges)"
    )]
    Denied { address: SocketAddr },
    #[error("restapi.unix_socket: {}: {why}", path.display())]
    Socket { path: PathBuf, why: io::Error },
    #[error("restapi.listen: cannot listen on {address}: {cause}")]
    Failed { address: SocketAddr, cause: io::Error },
}

/// Binds all addresses of `listen`, or none.
pub async fn bind(listen: &Listen, backlog: u32) -> Result<Vec<TcpListener>, ListenError> {
    let port = listen.port;
    let mut listeners = Vec::new();
    for host in &listen.hosts {
        if host == "*" {
            listeners.push(bind_all_addresses(port, backlog)?);
        } else if let Ok(address) = host.parse() {
            listeners.push(bind_address(SocketAddr::new(address, port), false, backlog)?);
        } else {
            bind_host_name(host, port, backlog, &mut listeners).await?;
        }
    }
    Ok(listeners)
}

/// Binds one socket for IPv4 and IPv6 if the machine supports that, else one for IPv4.
fn bind_all_addresses(port: u16, backlog: u32) -> Result<TcpListener, ListenError> {
    let dual_stack =
        bind_address(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port), true, backlog);
    match dual_stack {
        Ok(listener) => Ok(listener),
        Err(used @ ListenError::InUse { .. }) => Err(used),
        Err(_) => bind_address(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port), false, backlog),
    }
}

/// Binds the addresses of a name. One of them is enough: the machine may lack others (`localhost`
/// without IPv6).
async fn bind_host_name(
    name: &str,
    port: u16,
    backlog: u32,
    listeners: &mut Vec<TcpListener>,
) -> Result<(), ListenError> {
    let unknown = |cause| ListenError::Unknown { host: name.to_owned(), cause };
    let lookup = tokio::net::lookup_host((name, port));
    let addresses = match tokio::time::timeout(Duration::from_secs(5), lookup).await {
        Ok(addresses) => addresses.map_err(unknown)?,
        Err(late) => return Err(unknown(io::Error::from(late))),
    };
    let mut is_bound = false;
    let mut last_error = unknown(io::Error::from(io::ErrorKind::NotFound));
    for address in addresses {
        match bind_address(address, false, backlog) {
            Ok(listener) => {
                is_bound = true;
                listeners.push(listener);
            }
            Err(used @ ListenError::InUse { .. }) => return Err(used),
            Err(other) => last_error = other,
        }
    }
    if is_bound { Ok(()) } else { Err(last_error) }
}

fn bind_address(
    address: SocketAddr,
    dual_stack: bool,
    backlog: u32,
) -> Result<TcpListener, ListenError> {
    open_listener(address, dual_stack, backlog).map_err(|cause| match cause.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse { address },
        io::ErrorKind::AddrNotAvailable => ListenError::NotHere { address },
        io::ErrorKind::PermissionDenied => ListenError::Denied { address },
        _ => ListenError::Failed { address, cause },
    })
}

/// Size of the kernel's send buffer in bytes, and so what is kept for a client that does not read.
/// The kernel doubles it for its own needs. The page of `/metrics` fits.
const SEND_BUFFER_BYTES: u32 = 64 * 1024;

fn open_listener(address: SocketAddr, dual_stack: bool, backlog: u32) -> io::Result<TcpListener> {
    if let Some(inherited) = super::inherited::take(address) {
        return TcpListener::from_std(inherited);
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    if dual_stack {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    // Accepted connections inherit these. The times of the keepalive are Patroni's.
    socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, Duration::from_secs(3))?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(2))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    sockopt::set_tcp_user_timeout(&socket, 10_000)?;
    socket.bind(address)?;
    socket.listen(backlog)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bind_text(text: &str) -> Result<Vec<TcpListener>, ListenError> {
        bind(&Listen::parse(text, None).expect("an address"), 128).await
    }

    #[tokio::test]
    async fn a_port_in_use_is_reported_in_one_line() {
        let first = bind_text("127.0.0.1:0").await.expect("a free port");
        let address = first[0].local_addr().expect("an address");
        let second = bind_text(&address.to_string()).await.expect_err("it is taken");
        assert!(matches!(second, ListenError::InUse { .. }));
        let line = second.to_string();
        assert!(line.contains(&address.to_string()) && line.contains("in use"), "{line}");
        assert!(!line.contains('\n'));
        let elsewhere = bind_text("192.0.2.1:0").await.expect_err("not our address");
        assert!(matches!(elsewhere, ListenError::NotHere { .. }), "{elsewhere}");
    }

    #[tokio::test]
    async fn accepted_connections_notice_dead_clients() {
        let listener = bind_text("127.0.0.1:0").await.expect("a free port").remove(0);
        let address = listener.local_addr().expect("an address");
        let _client = tokio::net::TcpStream::connect(address).await.expect("it listens");
        let (stream, _) = listener.accept().await.expect("a client");
        assert!(sockopt::socket_keepalive(&stream).expect("an option"));
        assert_eq!(sockopt::tcp_keepidle(&stream).expect("an option"), Duration::from_secs(3));
        assert_eq!(sockopt::tcp_keepintvl(&stream).expect("an option"), Duration::from_secs(2));
        assert_eq!(sockopt::tcp_keepcnt(&stream).expect("an option"), 3);
        assert_eq!(sockopt::tcp_user_timeout(&stream).expect("an option"), 10_000);
        assert!(sockopt::socket_reuseaddr(&listener).expect("an option"));
        let flags = rustix::io::fcntl_getfd(&listener).expect("flags");
        assert!(flags.contains(rustix::io::FdFlags::CLOEXEC), "no child inherits it");
    }

    #[tokio::test]
    async fn a_star_accepts_ipv4() {
        let listeners = bind_text("*:0").await.expect("a free port");
        let port = listeners[0].local_addr().expect("an address").port();
        let accepted = tokio::join!(
            listeners[0].accept(),
            tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        );
        assert!(accepted.0.is_ok() && accepted.1.is_ok());
    }
}
