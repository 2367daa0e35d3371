//! Keeps the client connections of the floating address known on every member, so that they outlive no server.
//!
//! ```text
//!  the holder:   kernel, router ─► list ─► /events?select=connections ─┐
//!  the others:                                              known ◄────┘
//!  each member:  known, but not in the first list of the next holder ─► lost ─► its router, which prompts the clients
//! ```
//! Every member's router prompts them. So it does not matter who the next holder is, or whether it has seen the list.

use super::Snapshots;
use crate::ports::peers::HttpPeers;
use hathi_api::Snapshot;
use hathi_api::routes::connections::{ClientConnections, ConnectionList};
use hathi_dcs::Deadline;
use hathi_process::tcp_sockets;
use hathi_rest::cluster::host_and_port;
use hathi_rest::event_stream::{EventReader, StreamMessage};
use hathi_rest::floating_address::{
    Connection, ConnectionChanges, MAX_CONNECTIONS, RouterStatus, openings_socket,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixDatagram;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Time between two lists of the kernel. The router reports the connections that are opened in between.
const INTERVAL: Duration = Duration::from_millis(400);
/// Limits for a flood of those reports: the number that is read at once, and the time between two reads.
const MAX_REPORTS: usize = 512;
const REPORT_INTERVAL: Duration = Duration::from_millis(1);
/// Time in milliseconds after which the agent reconnects to a silent holder. It sends a comment every 5 s.
const SILENCE_MS: u64 = 12_000;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The member whose connections are followed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Holder {
    /// This one, with the port of its server.
    Me(u16),
    /// The leader, with its `api_url`.
    Other(String),
}

impl Holder {
    fn find(address: IpAddr, snapshot: &Snapshot, router: Option<&RouterStatus>) -> Option<Self> {
        if router.is_some_and(|router| router.is_held) {
            return Some(Self::Me(host_and_port(&snapshot.settings.conn_url)?.1));
        }
        let leader = snapshot.last_view.as_ref()?.leader_member()?;
        let is_holder = leader.data.floating_address == Some(address);
        let url = leader.data.api_url.clone().filter(|_| leader.name != snapshot.settings.me);
        url.filter(|_| is_holder).map(Self::Other)
    }
}

/// Follows one holder after the other, until the agent ends.
pub async fn follow(
    address: IpAddr,
    peers: Arc<HttpPeers>,
    mut snapshots: Snapshots,
    mut router: watch::Receiver<Option<RouterStatus>>,
) -> Option<()> {
    let shared = snapshots.borrow().client_connections.clone();
    let mut known = BTreeSet::new();
    loop {
        let holder = Holder::find(address, &snapshots.borrow(), router.borrow().as_ref());
        let has_changed = async {
            while Holder::find(address, &snapshots.borrow(), router.borrow().as_ref()) == holder {
                tokio::select! {
                    changed = snapshots.changed() => changed.ok()?,
                    changed = router.changed() => changed.ok()?,
                }
            }
            Some(())
        };
        let work = async {
            match &holder {
                Some(Holder::Me(port)) => {
                    if let Err(why) = list_own(address, *port, &mut known, &shared).await {
                        tracing::warn!("the connections of {address} cannot be listed: {why}");
                    }
                }
                // The check of the other members reports one that is out of reach.
                Some(Holder::Other(url)) => {
                    drop(read_events(&peers, url, &mut known, &shared).await)
                }
                None => std::future::pending().await,
            }
            sleep(RETRY_PAUSE).await;
        };
        tokio::select! {
            changed = has_changed => changed?,
            () = work => {}
        }
        shared.own.send_replace(None);
    }
}

/// Replaces what is known by the first list of a holder, and reports the rest as lost.
fn replace(known: &mut BTreeSet<Connection>, list: &[Connection], shared: &ClientConnections) {
    let before = std::mem::replace(known, list.iter().copied().collect());
    let lost = ConnectionList::from_iter(before.difference(known).copied());
    if !lost.is_empty() {
        shared.lost.send_replace(lost);
    }
}

fn apply(known: &mut BTreeSet<Connection>, changes: ConnectionChanges) {
    for connection in &changes.closed {
        known.remove(connection);
    }
    known.extend(changes.opened.into_iter().take(MAX_CONNECTIONS.saturating_sub(known.len())));
}

async fn list_own(
    address: IpAddr,
    port: u16,
    known: &mut BTreeSet<Connection>,
    shared: &ClientConnections,
) -> Result<(), Failure> {
    // Another process may have the name, and the lists must not depend on that.
    let openings = bind_openings(address).inspect_err(|why| {
        tracing::warn!("the router cannot tell of new connections to {address}: {why}");
    });
    let mut young = Vec::new();
    loop {
        // The kernel does not list a connection before its handshake has ended, so a young one stays for one more list.
        let list = hathi_tasks::spawn_blocking(move || {
            let sockets = tcp_sockets::list(address, Some(port))?;
            let listed = sockets.iter().map(|socket| Connection(socket.peer(), port));
            Ok::<_, std::io::Error>(BTreeSet::from_iter(listed.chain(young).take(MAX_CONNECTIONS)))
        });
        let (mut list, next_at) = (list.await??, Instant::now() + INTERVAL);
        young = Vec::new();
        loop {
            publish(list.iter().copied().collect(), known, shared);
            // Each publication passes over the whole list.
            sleep(REPORT_INTERVAL * (1 + list.len() as u32 / 500)).await;
            let opened = tokio::select! {
                biased;
                () = sleep_until(next_at) => break,
                Some(opened) = async { receive(openings.as_ref().ok()?).await } => opened,
            };
            let opened = opened.into_iter().filter(|it| it.1 == port);
            young.extend(opened.filter(|it| list.len() < MAX_CONNECTIONS && list.insert(*it)));
        }
    }
}

fn publish(list: ConnectionList, known: &mut BTreeSet<Connection>, shared: &ClientConnections) {
    let last = shared.own.borrow().clone();
    match &last {
        Some(last) => apply(known, ConnectionChanges::between(last, &list)),
        None => replace(known, &list, shared),
    }
    if last.as_ref() != Some(&list) {
        shared.own.send_replace(Some(list));
    }
}

fn bind_openings(address: IpAddr) -> std::io::Result<UnixDatagram> {
    let socket = std::os::unix::net::UnixDatagram::bind_addr(&openings_socket(address)?)?;
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket)
}

/// Waits for the router's report of a connection, and returns all that are there. The future may be dropped.
async fn receive(socket: &UnixDatagram) -> Option<Vec<Connection>> {
    socket.readable().await.ok()?;
    let mut text = [0; 128];
    let reports = std::iter::from_fn(|| {
        let length = socket.try_recv(&mut text).ok()?;
        Some(serde_json::from_slice::<Connection>(text.get(..length)?))
    });
    Some(reports.take(MAX_REPORTS).flatten().collect())
}

async fn read_events(
    peers: &HttpPeers,
    api_url: &str,
    known: &mut BTreeSet<Connection>,
    shared: &ClientConnections,
) -> Result<(), Failure> {
    let mut stream = peers.open_connections(api_url, Deadline::in_ms(SILENCE_MS)).await?;
    let (mut reader, mut is_first) = (EventReader::default(), true);
    while let Some(chunk) = timeout(Duration::from_millis(SILENCE_MS), stream.next()).await? {
        for message in reader.read(&chunk?)? {
            let StreamMessage::Event { data, .. } = message else { continue };
            let changes: ConnectionChanges = serde_json::from_str(&data)?;
            if std::mem::take(&mut is_first) {
                replace(known, &changes.opened, shared);
            } else {
                apply(known, changes);
            }
        }
    }
    Ok(())
}
