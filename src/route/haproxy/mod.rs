//! Tells HAProxy of each change at once, through its runtime socket. HAProxy's own checks stay in force.
//!
//! ```text
//!  ClusterStatus ──────────────┐
//!                              ├─► plan ─► Command ─► runtime_socket ─► HAProxy
//!  HAProxy ─► HaproxyView ─────┘
//! ```
//! Each runtime socket has a task of its own, so that a HAProxy that stands still delays no other. Several routers may
//! serve one HAProxy: each tells it only what is not so already, and soon leaves the rest to the checks.

mod addresses;
mod plan;
mod runtime_socket;
mod view;

pub use plan::server_name;

use super::cluster_status::ClusterStatus;
use super::settings::{HaproxySettings, RuntimeSocket};
use addresses::Addresses;
use hathi_dcs::{Deadline, MemberName, Millis, boottime};
use plan::{Command, Phase};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use view::{HaproxyView, Process};

/// Time limit for one exchange with HAProxy, which answers within a millisecond.
const RESPONSE_TIMEOUT_MS: u64 = 1_000;
/// How long after a change a check may be under way that is older. After that the checks decide.
const CHANGING_MS: u64 = 2_000;
/// Time between two looks at HAProxy right after a change, and later. A look finds a reloaded HAProxy.
const QUICK_SYNC_INTERVAL: Duration = Duration::from_millis(50);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The router stood still if it wakes up so much too late, in milliseconds. Then it does not know the cluster.
const STANDSTILL_MS: u64 = 1_000;

/// Drives all sockets of the settings until `shutdown` becomes true. Nothing has to be undone then, nor after a kill: the
/// next health checks correct whatever the router said.
pub async fn drive(
    settings: HaproxySettings,
    status: watch::Receiver<Arc<ClusterStatus>>,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut tasks = JoinSet::new();
    for socket in &settings.sockets {
        let driver = SocketDriver::new(socket.clone(), settings.clone());
        tasks.spawn(driver.run(status.clone()));
    }
    // Dropping the tasks ends them. An error means that the router ends.
    let _ = shutdown.wait_for(|is_requested| *is_requested).await;
}

/// One HAProxy.
struct SocketDriver {
    socket: RuntimeSocket,
    settings: HaproxySettings,
    addresses: Addresses,
    applied: Option<AppliedStatus>,
    /// Until when checks may be under way that are older than the last change.
    changing_until: Millis,
    /// The members that are gone, and whose sessions have been ended.
    ended: BTreeSet<MemberName>,
    /// The last problem, so that each is logged once.
    problem: Option<String>,
}

/// What one process of HAProxy was told last.
#[derive(Clone)]
struct AppliedStatus {
    process: Process,
    status: Arc<ClusterStatus>,
}

impl SocketDriver {
    fn new(socket: RuntimeSocket, settings: HaproxySettings) -> Self {
        Self {
            socket,
            settings,
            addresses: Addresses::default(),
            applied: None,
            changing_until: Millis(0),
            ended: BTreeSet::new(),
            problem: None,
        }
    }

    /// Runs until the future is dropped or the router ends.
    async fn run(mut self, mut status: watch::Receiver<Arc<ClusterStatus>>) {
        loop {
            let cluster = status.borrow_and_update().clone();
            if cluster.is_known {
                self.synchronize_and_log(&cluster, &status).await;
            }
            if let Err(why) = self.end_sessions(&cluster).await {
                tracing::debug!("HAProxy at {}: {why}", self.socket);
            }
            let is_quick = self.problem.is_none() && boottime() < self.changing_until;
            let pause = if is_quick { QUICK_SYNC_INTERVAL } else { SYNC_INTERVAL };
            let due = boottime().plus(u64::try_from(pause.as_millis()).unwrap_or(0));
            tokio::select! {
                biased;
                changed = status.changed() => if changed.is_err() { return },
                // Answers change what the router knows of HAProxy's servers.
                true = self.addresses.refresh(&cluster.members), if cluster.is_known => {}
                () = tokio::time::sleep(pause), if cluster.is_known => {
                    if boottime().since(due) > STANDSTILL_MS {
                        // The members are heard again first.
                        let _ = tokio::time::timeout(SYNC_INTERVAL, status.changed()).await;
                    }
                }
            }
        }
    }

    /// Ends the sessions on the members that are gone, once. That needs no knowledge of the rest of the cluster.
    async fn end_sessions(&mut self, cluster: &ClusterStatus) -> Result<(), String> {
        let gone = Vec::from_iter(cluster.gone.difference(&self.ended));
        if !gone.is_empty() {
            let (view, members) = (self.read_view().await?, &cluster.members);
            let commands = plan::commands_for_gone(&view, &gone, members, &self.addresses);
            self.send_commands(&Vec::from_iter(commands.iter().flat_map(Command::lines))).await?;
            for member in gone {
                tracing::warn!(
                    "HAProxy at {}: {member} does not react; its sessions are ended",
                    self.socket
                );
            }
        }
        self.ended.clone_from(&cluster.gone);
        Ok(())
    }

    /// Compares HAProxy with the cluster, and tells it what is missing.
    async fn synchronize_and_log(
        &mut self,
        cluster: &Arc<ClusterStatus>,
        status: &watch::Receiver<Arc<ClusterStatus>>,
    ) {
        let problem = self.synchronize(cluster, status).await.err();
        if problem != self.problem {
            match &problem {
                Some(why) => {
                    tracing::warn!("HAProxy at {}: {why}; its own checks decide", self.socket)
                }
                None => tracing::info!("HAProxy at {} receives changes again", self.socket),
            }
            self.problem = problem;
        }
    }

    async fn synchronize(
        &mut self,
        cluster: &Arc<ClusterStatus>,
        status: &watch::Receiver<Arc<ClusterStatus>>,
    ) -> Result<(), String> {
        let view = self.read_view().await?;
        let applied = self.applied.clone();
        // A reload is no news: all servers are up then, and one that is down was refused by a check that may know more
        // than the router.
        let is_new =
            applied.as_ref().is_none_or(|applied| applied.status.primary != cluster.primary);
        let same_process = applied.as_ref().filter(|applied| applied.process == view.process);
        let before = same_process.map(|applied| &*applied.status);
        if is_new {
            self.changing_until = boottime().plus(CHANGING_MS);
        }
        let phase = match (is_new, boottime() < self.changing_until) {
            (true, _) => Phase::New,
            (false, true) => Phase::Changing,
            (false, false) => Phase::Settled,
        };
        let settings = &self.settings;
        let plan = |view| plan::commands(view, settings, cluster, before, phase, &self.addresses);
        let mut commands = plan(&view);
        if phase != Phase::New && !commands.is_empty() {
            // HAProxy answers between two commands of another router's line, when one server is down and the next
            // not up yet. So only what a second view confirms is corrected.
            let second_view = self.read_view().await?;
            let confirmed = plan(&second_view);
            commands.retain(|command| confirmed.contains(command));
        }
        if !commands.is_empty() {
            if status.has_changed().unwrap_or(false) {
                // The next look begins at once.
                return Ok(());
            }
            let lines: Vec<String> = commands.iter().flat_map(Command::lines).collect();
            let response = self.send_commands(&lines).await?;
            if response.contains("Permission denied") {
                return Err("the socket needs `level admin`".to_owned());
            }
            let primary = cluster.primary.as_ref().map(|primary| &primary.name);
            let is_for_primary = |command: &Command| matches!(command, Command::AssignSpare { member, .. } if Some(member) == primary);
            if commands.iter().any(is_for_primary) {
                // A spare server begins as down, although no check has refused it.
                self.changing_until = boottime().plus(CHANGING_MS);
            }
            let commands: Vec<String> = commands.iter().map(Command::to_string).collect();
            tracing::info!("HAProxy at {}: {}", self.socket, commands.join(", "));
        }
        let unrouted_primary =
            plan::primary_without_server(&view, settings, cluster, &self.addresses);
        self.applied = Some(AppliedStatus { process: view.process, status: cluster.clone() });
        match unrouted_primary {
            // A spare server appears at the next look.
            Some(server) if commands.is_empty() => Err(format!(
                "no server leads to {} at {}:{}, which accepts writes; add it to the configuration",
                server.name, server.host, server.port
            )),
            Some(_) | None => Ok(()),
        }
    }

    async fn read_view(&self) -> Result<HaproxyView, String> {
        let backends = [&self.settings.writes, &self.settings.reads];
        let lagging = self.settings.lagging();
        let commands = view::show_commands(backends.into_iter().flatten().chain(&lagging));
        let response = self.send_commands(&commands).await?;
        // A user's configuration need not have the last one.
        let required =
            response.trim_end().strip_suffix("Can't find backend.").filter(|_| lagging.is_some());
        HaproxyView::parse(required.unwrap_or(&response)).map_err(|why| {
            if !why.starts_with("Can't find") {
                return why;
            }
            let names: Vec<&str> = backends.into_iter().flatten().map(String::as_str).collect();
            format!(
                "it lacks the section {}; write the names in haproxy.cfg into haproxy.writes and haproxy.reads",
                names.join(" or ")
            )
        })
    }

    async fn send_commands(&self, commands: &[String]) -> Result<String, String> {
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        let response = runtime_socket::exchange(&self.socket, commands, by).await;
        response.map_err(|why| why.to_string())
    }
}

#[cfg(test)]
#[path = "haproxy_test.rs"]
mod tests;
