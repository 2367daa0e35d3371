//! Gives this machine an address while its PostgreSQL is the primary.
//!
//! ```text
//!  /events of the own agent ─► Grant ─► plan ─► Step ─┬─► interface    the address, with a lifetime
//!                                        ▲            ├─► clients      resets and prompts
//!                                        │            └─► neighbours   announcements and probes
//!                                        └── another machine has the address ──┘
//! ```
//! The kernel is the fence: the address ends before the lease, unless this process renews it. So nothing is undone when
//! the router ends, and the next router finds the address in place.
//! The agent reports the end of the lease on the machine's own clock, so a delayed report cannot extend the address.

mod clients;
mod interface;
mod neighbours;
mod openings;
mod plan;
mod status_socket;

use crate::api_url::ApiUrl;
use crate::member::{LocalAgent, MemberFollower, MemberUpdate, News};
use crate::members::new_client;
use clients::Clients;
use futures::StreamExt;
use futures::future::BoxFuture;
use hathi_config::Ctl;
use hathi_dcs::{BoottimeTimer, boottime};
use hathi_rest::floating_address::RouterStatus;
use interface::Interface;
use ipnet::IpNet;
use neighbours::{HardwareAddress, Neighbours};
use plan::{Grant, Plan, Step};
use rustix::thread::{CapabilitySet, capabilities};
use status_socket::StatusSocket;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// Time in milliseconds after which a silent agent is reported. It confirms its report every 5 s.
const SILENCE_MS: u64 = 12_000;
/// Number of the probes of [`check_unused`], and the wait for an answer to each.
const PROBES: usize = 3;
const PROBE_WAIT: Duration = Duration::from_millis(300);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The key `floating_address`, with the settings of the file that it needs.
#[derive(Clone, Debug, PartialEq)]
pub struct FloatingSettings {
    pub address: IpAddr,
    /// The agent on this machine.
    pub agent: ApiUrl,
    pub scope: String,
    pub ctl: Ctl,
}

/// Reason why an address cannot float here: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error(
        "{address} is in no subnet of this machine; choose a free address of the Ethernet network that all nodes share, or use a balancer"
    )]
    NoSubnet { address: IpAddr },
    #[error("{address} is reserved in {subnet}; choose an address that a machine could have")]
    Reserved { address: IpAddr, subnet: IpNet },
    #[error("{address} is in use by {by}; choose a free address, or remove it there")]
    InUse { address: IpAddr, by: String },
    #[error(
        "{address} needs the capabilities CAP_NET_ADMIN and CAP_NET_RAW, which this process lacks; start the router as the service hathi-route@NAME, or with both as ambient capabilities"
    )]
    NotPermitted { address: IpAddr },
    #[error(
        "{address} follows the first entry of members, but {agent} is not on this machine; name this machine's agent first"
    )]
    ForeignAgent { address: IpAddr, agent: ApiUrl },
    #[error("{address}: {what}: {why}")]
    Failed { address: IpAddr, what: &'static str, why: io::Error },
}

impl AddressError {
    fn failed(address: IpAddr, what: &'static str, why: io::Error) -> Self {
        match why.kind() {
            io::ErrorKind::PermissionDenied if !is_permitted() => Self::NotPermitted { address },
            _ => Self::Failed { address, what, why },
        }
    }
}

fn is_permitted() -> bool {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}

/// Checks that a subnet of this machine has room for the address. It needs no privilege, and accepts an address that a
/// router has added.
///
/// # Errors
/// The operator has to choose another address.
pub async fn check_subnet(address: IpAddr) -> Result<(), AddressError> {
    Interface::find(address).await.map(drop)
}

/// Asks the neighbours for about a second whether one of them has the address.
///
/// # Errors
/// `InUse` if one answers, `NotPermitted` without `CAP_NET_RAW`, and those of [`check_subnet`].
pub async fn check_unused(address: IpAddr) -> Result<(), AddressError> {
    let failed = |why| AddressError::failed(address, "the neighbours cannot be asked", why);
    let neighbours = Neighbours::open(address, Interface::find(address).await?).map_err(failed)?;
    for _ in 0..PROBES {
        neighbours.probe().await.map_err(failed)?;
        if let Ok(rival) = timeout(PROBE_WAIT, neighbours.hear_rival()).await {
            let by = format!("the machine with the hardware address {}", rival.map_err(failed)?);
            return Err(AddressError::InUse { address, by });
        }
    }
    Ok(())
}

/// Checks all that the router needs, and changes nothing.
pub(crate) async fn check(settings: &FloatingSettings) -> Result<(), AddressError> {
    let FloatingSettings { address, agent, .. } = settings.clone();
    if !is_permitted() {
        return Err(AddressError::NotPermitted { address });
    }
    check_subnet(address).await?;
    // The lease is a time on the agent's clock, and another machine's agent says nothing about this server.
    let is_local = async {
        let locals = interface::local_addresses().await?;
        let mut found =
            timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(agent.address())).await??;
        let is_own = |ip: IpAddr| locals.iter().any(|local| local.network.addr() == ip);
        Ok(found.any(|found| found.ip().is_loopback() || is_own(found.ip())))
    };
    let failed =
        |why| AddressError::failed(address, "the first entry of members is not found", why);
    is_local
        .await
        .map_err(failed)?
        .then_some(())
        .ok_or(AddressError::ForeignAgent { address, agent })
}

/// Follows the agent until `shutdown` changes. The address then stays until its lifetime ends.
pub(crate) async fn drive(settings: FloatingSettings, mut shutdown: watch::Receiver<bool>) {
    let mut timer = match BoottimeTimer::new() {
        Ok(timer) => timer,
        Err(why) => return tracing::error!("timer: {why}"),
    };
    let mut status_socket = StatusSocket::open(settings.address);
    let clients = Clients::new(settings.address);
    let mut holder = Holder { address: settings.address, clients, neighbours: None, error: None };
    let mut plan = Plan::default();
    let mut removals = interface::watch_removals(settings.address);
    let (sender, mut updates) = mpsc::channel(1);
    let mut file_times = modification_times(&settings.ctl);
    let mut follower = follow(&settings, sender.clone());
    let (mut last_report, mut heard_at) = (None, boottime());
    loop {
        let now = boottime();
        let is_silent = now.since(heard_at) >= SILENCE_MS;
        let silence = || format!("{} does not answer the router; see its log", settings.agent);
        status_socket.publish(RouterStatus {
            is_held: holder.neighbours.is_some(),
            stranger: plan.stranger().map(|stranger| stranger.to_string()),
            error: holder.error.clone().or(is_silent.then(silence)),
        });
        // A rotation of the cluster's secret replaces the authority, and has no right to signal this process.
        let times = modification_times(&settings.ctl);
        if times != file_times {
            (file_times, follower) = (times, follow(&settings, sender.clone()));
        }
        let silent_at = if is_silent { now } else { heard_at }.plus(SILENCE_MS);
        let due_at = plan.due_at().map_or(silent_at, |due_at| due_at.min(silent_at));
        // The agent comes before the timer, and both before what neighbours and local users can send without end.
        let steps = tokio::select! {
            biased;
            _ = shutdown.changed() => return,
            () = &mut follower => return,
            Some(MemberUpdate { news, .. }) = updates.recv() => {
                match news {
                    News::Report(report) => last_report = Some(report),
                    News::Unchanged => {}
                    News::LostConnections(lost) => holder.clients.prompt(lost),
                    News::Gone => continue,
                }
                heard_at = boottime();
                let grant = last_report.as_ref().and_then(|report| Grant::of(report, heard_at));
                grant.map(|grant| plan.record_grant(grant, heard_at)).unwrap_or_default()
            }
            () = timer.at(due_at) => plan.take_due_steps(boottime()),
            Some(()) = removals.next() => {
                if plan.record_removal(boottime()) {
                    tracing::warn!(
                        "the floating address {} was removed, probably by a manager of the network; adding it again",
                        settings.address
                    );
                }
                continue;
            }
            rival = holder.hear_rival() => {
                plan.record_rival(rival, boottime());
                continue;
            }
            () = status_socket.accept() => continue,
        };
        if !holder.perform(&steps).await {
            plan.record_failure(boottime());
        }
    }
}

/// Returns a future that never completes.
fn follow(
    settings: &FloatingSettings,
    updates: mpsc::Sender<MemberUpdate>,
) -> BoxFuture<'static, ()> {
    let FloatingSettings { agent: url, scope, ctl, address } = settings.clone();
    match new_client(&ctl, url.is_https()) {
        Ok(client) => {
            // The address follows the agent on this machine, whatever its group is.
            let (group, pauses_as) = (None, None);
            let local = ctl.cacert.map(|authority| LocalAgent { address, authority });
            let follower = MemberFollower { url, client, local, scope, group, pauses_as, updates };
            Box::pin(follower.follow())
        }
        Err(why) => {
            tracing::error!("{url} is not followed: {why}");
            Box::pin(pending())
        }
    }
}

fn modification_times(ctl: &Ctl) -> [Option<SystemTime>; 3] {
    [&ctl.cacert, &ctl.certfile, &ctl.keyfile]
        .map(|file| file.as_ref()?.metadata().ok()?.modified().ok())
}

/// Carries out the steps of the plan.
struct Holder {
    address: IpAddr,
    clients: Clients,
    /// Open while the kernel has accepted the address, so that a standby's router hears nothing.
    neighbours: Option<Neighbours>,
    /// The reason for which the last steps have failed.
    error: Option<String>,
}

impl Holder {
    /// Returns false if a step has failed. The steps after it are left out.
    async fn perform(&mut self, steps: &[Step]) -> bool {
        for step in steps {
            if let Err(why) = self.perform_step(*step).await {
                self.error = Some(why.to_string());
                return false;
            }
            // The kernel also accepts the address for a link that is down. A probe follows each failure.
            if !matches!(step, Step::Hold { .. }) {
                self.error = None;
            }
        }
        true
    }

    async fn perform_step(&mut self, step: Step) -> Result<(), AddressError> {
        let address = self.address;
        let failed = |what| move |why| AddressError::failed(address, what, why);
        // One text for all, so that the log has one line for a link that is down.
        let unreachable = failed("the neighbours cannot be reached");
        match (step, &self.neighbours) {
            (Step::Hold { lease_until }, _) => {
                let is_new = self.neighbours.is_none();
                // After a failure the interface is searched again, because it may have been replaced.
                let neighbours = match self.neighbours.take() {
                    Some(neighbours) => neighbours,
                    None => Neighbours::open(address, Interface::find(address).await?)
                        .map_err(unreachable)?,
                };
                let interface = &neighbours.interface;
                match plan::lifetime(lease_until, boottime()) {
                    Some(seconds) => interface
                        .hold(address, seconds)
                        .await
                        .map_err(failed("it cannot be added"))?,
                    None if is_new => return Ok(()),
                    None => {}
                }
                if is_new {
                    tracing::info!("took the floating address {address} on {}", interface.name);
                    self.clients.report_openings();
                }
                self.neighbours = Some(neighbours);
            }
            (Step::Release, _) => {
                let was_held = self.neighbours.take().is_some();
                self.clients.end_reports();
                self.clients.reset_all().await;
                let was_removed =
                    interface::release(address).await.map_err(failed("it cannot be removed"))?;
                // These clients have connected in between, and no reset reaches them any more.
                let late = self.clients.reset_all().await;
                self.clients.prompt(late);
                if was_removed || was_held {
                    tracing::info!("gave up the floating address {address}");
                }
            }
            (Step::Announce, Some(neighbours)) => {
                neighbours.announce().await.map_err(unreachable)?
            }
            (Step::Probe, Some(neighbours)) => neighbours.probe().await.map_err(unreachable)?,
            (Step::Announce | Step::Probe, None) => {}
        }
        Ok(())
    }

    /// Waits until another machine uses the address while this one has it. The future may be dropped.
    async fn hear_rival(&self) -> HardwareAddress {
        let Some(neighbours) = &self.neighbours else { return pending().await };
        // The socket reports once that its link went down. The next probe finds that too.
        match neighbours.hear_rival().await {
            Ok(rival) => rival,
            Err(_) => pending().await,
        }
    }
}
