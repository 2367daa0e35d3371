//! Detects that no server of the DCS accepts connections. (CTL-368)
//!
//! The clients of the agent repeat a request until its time limit, because a DCS may come back meanwhile. An operator
//! who named a wrong port learns it within two seconds. A server that is only slow gets the whole time limit.

use futures::future::join_all;
use hathi_config::{Address, DcsSection};
use hathi_dcs::{DcsError, boottime};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Time that a request has before the servers are probed. Usually it has been answered by then.
const FIRST: Duration = Duration::from_millis(300);
/// Pause before the next probe, in which a server may end its restart.
const AGAIN: Duration = Duration::from_secs(1);
/// Time after which a connection counts as neither accepted nor refused.
const SLOW: Duration = Duration::from_secs(1);

/// Ends when every server has refused connections twice in a row. Otherwise, or if the configuration names no server,
/// it never ends.
pub async fn all_refuse(section: &DcsSection) -> DcsError {
    let began = boottime();
    sleep(FIRST).await;
    let servers = hathi_stores::servers(section).await;
    let mut had_refused = false;
    loop {
        match refusals(&servers).await {
            Some(why) if had_refused => {
                return DcsError::unreachable(section.name(), boottime().since(began), why);
            }
            refused => had_refused = refused.is_some(),
        }
        sleep(AGAIN).await;
    }
}

/// Returns the refusals of all servers; `None` if one of them accepts connections or is slow, or if there is none.
async fn refusals(servers: &[Address]) -> Option<String> {
    let refusals = join_all(servers.iter().map(refusal)).await;
    let refusals: Vec<String> = refusals.into_iter().collect::<Option<_>>()?;
    (!refusals.is_empty()).then(|| refusals.join("; "))
}

async fn refusal(server: &Address) -> Option<String> {
    let connection = TcpStream::connect((server.host.as_str(), server.port));
    match timeout(SLOW, connection).await {
        Ok(Err(why)) => Some(format!("{server}: {why}")),
        Ok(Ok(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config::{DcsUrl, Environment, load_ctl};
    use hathi_test_support::ports::free_port;

    fn store(ports: [u16; 2]) -> DcsSection {
        let url = format!("raft://127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
        let url = DcsUrl::parse(&url).unwrap();
        load_ctl(None, &Environment::new(), Some(&url)).unwrap().dcs.unwrap()
    }

    /// Proves CTL-368: all servers have to refuse, and a server that accepts connections may be as slow as it likes.
    #[tokio::test]
    async fn closed_ports_are_told_and_slow_servers_are_not() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = silent.local_addr().unwrap().port();
        let closed = [free_port(), free_port()];
        let (dead, slow) = (store(closed), store([closed[0], open]));
        let patient = timeout(FIRST + 3 * AGAIN, all_refuse(&slow));
        let quick = timeout(Duration::from_secs(60), all_refuse(&dead));
        let (patient, quick) = tokio::join!(patient, quick);
        assert!(patient.is_err(), "{patient:?}");
        let error = quick.unwrap().to_string();
        assert!(error.starts_with("no answer from raft within "), "{error}");
        assert!(closed.iter().all(|port| error.contains(&port.to_string())), "{error}");
    }
}
