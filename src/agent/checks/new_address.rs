//! Finds what still belongs to the former address of a machine that has got another one.

use super::{Check, Delay, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_dcs::{Deadline, boottime};
use hathi_model::observation::ServerStatus;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_rest::cluster::host_and_port;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use tokio::net::{TcpSocket, lookup_host};

/// Time in milliseconds for which a standby has not streamed before its upstream is asked, and between two attempts.
const SENDER_INTERVAL_MS: u64 = 3_000;
/// Number of `loop_wait`s between two lookups of this member's host name.
const CYCLES_PER_LOOKUP: u64 = 3;

/// Frees the slot of a standby from the connection that it had before its boot.
#[derive(Default)]
pub(super) struct OldSender {
    wait: Delay,
    is_done: bool,
}

impl Check for OldSender {
    const NAME: &'static str = "old_wal_sender";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        // The upstream of a standby leader is not ours.
        let is_waiting = matches!(&snapshot.postgres.server, ServerStatus::Standby(it) if !it.streaming)
            && snapshot.settings.standby_cluster.is_none();
        self.is_done &= is_waiting;
        if self.wait.has_passed(is_waiting, boottime(), SENDER_INTERVAL_MS) && !self.is_done {
            Schedule::After(SENDER_INTERVAL_MS)
        } else {
            Schedule::Off
        }
    }

    async fn run(&mut self, parts: &Parts, _: &Snapshot) -> Outcome {
        let by = Deadline::in_ms(SENDER_INTERVAL_MS);
        self.is_done = parts.postgres.follower.end_old_sender(by).await.is_some();
        Some(Vec::new())
    }
}

/// Reports that this member's host name now leads to an address of this machine on which the agent does not listen.
#[derive(Default)]
pub(super) struct OldSockets {
    /// The name and the port at which the agent has listened. Behind NAT it never has.
    listened_at: Option<(String, u16)>,
}

impl Check for OldSockets {
    const NAME: &'static str = "own_address";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        Schedule::After(CYCLES_PER_LOOKUP * snapshot.settings.timing.loop_wait_ms())
    }

    async fn run(&mut self, _: &Parts, snapshot: &Snapshot) -> Outcome {
        let own = host_and_port(&snapshot.settings.api_url)?;
        let mut unused = None;
        if own.0.parse::<IpAddr>().is_err() {
            for address in lookup_host(own.clone()).await.ok()? {
                match bind(address) {
                    Ok(()) => unused = Some(address.ip()),
                    Err(why) if why.kind() == ErrorKind::AddrInUse => {
                        self.listened_at = Some(own);
                        return Some(Vec::new());
                    }
                    Err(_) => {}
                }
            }
        }
        let problem = unused.filter(|_| self.listened_at.as_ref() == Some(&own)).map(|address| {
            let what = format!("{} is now {address}, and this member still listens on its former address", own.0);
            let advice = "restart this member's service, even if it also reports that the store does not answer";
            Problem::with_advice(ProblemKind::Unreachable, &what, advice)
        });
        Some(Vec::from_iter(problem))
    }
}

/// Succeeds if this machine has the address, and nothing listens there. The socket keeps no listener from the port.
fn bind(address: SocketAddr) -> std::io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
