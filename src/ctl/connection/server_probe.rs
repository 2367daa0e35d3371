//! Detects that no server of the DCS accepts connections.
//!
//! The clients of the agent repeat a request until its time limit, because a DCS may come back meanwhile. An operator
//! who named a wrong port learns it within two seconds. A server that is only slow gets the whole time limit.

use hathi_config::{Address, DcsSection};
use hathi_dcs::{DcsError, ServerStatus, StoreServer, boottime};
use hathi_pgclient::ping::probe_port;
use hathi_tasks::join_all;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::time::sleep;

/// Time that a request has before the servers are probed. Usually it has been answered by then.
const PROBE_DELAY: Duration = Duration::from_millis(300);
/// Pause before the next probe, in which a server may end its restart.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a connection counts as neither accepted nor refused.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Tries the port of this URL. `None`: it names none.
pub async fn is_open(url: Option<&str>) -> Option<bool> {
    let (host, port) = hathi_dcs::url_host_port(url?)?;
    let port: u16 = port?.parse().ok()?;
    Some(probe_port((host, port), CONNECT_TIMEOUT).await.is_ok())
}

/// Ends when every server has refused connections twice in a row. Otherwise, or if the configuration names no server,
/// it never ends.
pub async fn wait_until_all_refuse(section: &DcsSection) -> DcsError {
    let began = boottime();
    sleep(PROBE_DELAY).await;
    let servers = hathi_stores::servers(section).await;
    let mut had_refused = false;
    loop {
        match probe_servers(&servers).await {
            Some(why) if had_refused => {
                let is_embedded = matches!(section, DcsSection::Raft(_));
                let store = if is_embedded { DcsError::EMBEDDED } else { section.name() };
                return DcsError::unreachable(store, boottime().since(began), why);
            }
            refused => had_refused = refused.is_some(),
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Tries each server of the configuration once.
pub async fn describe_servers(section: &DcsSection) -> Vec<ServerStatus> {
    let describe = async |address: Address| {
        let outcome = probe_port((address.host.as_str(), address.port), CONNECT_TIMEOUT).await;
        let error = outcome.err().map(|why| why.to_string());
        let server = StoreServer {
            address: address.to_string(),
            name: address.host,
            ..StoreServer::default()
        };
        ServerStatus { server, error, ..ServerStatus::default() }
    };
    join_all(hathi_stores::servers(section).await.into_iter().map(describe)).await
}

/// Returns the refusals of all servers; `None` if one of them accepts connections or is slow, or if there is none.
async fn probe_servers(servers: &[Address]) -> Option<String> {
    let refusals = join_all(servers.iter().map(probe_server)).await;
    let refusals: Vec<String> = refusals.into_iter().collect::<Option<_>>()?;
    (!refusals.is_empty()).then(|| refusals.join("; "))
}

async fn probe_server(server: &Address) -> Option<String> {
    let why = probe_port((server.host.as_str(), server.port), CONNECT_TIMEOUT).await.err()?;
    (why.kind() != ErrorKind::TimedOut).then(|| format!("{server}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config::{DcsUrl, Environment, load_ctl};
    use hathi_test_support::ports::free_port;
    use tokio::time::timeout;

    fn store(ports: [u16; 2]) -> DcsSection {
        let url = format!("raft://127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
        let url = DcsUrl::parse(&url).unwrap();
        load_ctl(None, &Environment::new(), Some(&url), hathi_config::ALL_STORES)
            .unwrap()
            .dcs
            .unwrap()
    }

    /// All servers have to refuse, and a server that accepts connections may be as slow as it likes.
    #[tokio::test]
    async fn closed_ports_are_told_and_slow_servers_are_not() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = silent.local_addr().unwrap().port();
        let closed = [free_port(), free_port()];
        let (dead, slow) = (store(closed), store([closed[0], open]));
        let send_long_running =
            timeout(PROBE_DELAY + 3 * PROBE_INTERVAL, wait_until_all_refuse(&slow));
        let send = timeout(Duration::from_secs(60), wait_until_all_refuse(&dead));
        let (send_long_running, send) = tokio::join!(send_long_running, send);
        assert!(send_long_running.is_err(), "{send_long_running:?}");
        let error = send.unwrap().to_string();
        assert!(error.starts_with("no answer from the embedded store within "), "{error}");
        assert!(closed.iter().all(|port| error.contains(&port.to_string())), "{error}");
    }
}
