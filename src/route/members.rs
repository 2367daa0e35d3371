//! Follows all members of the cluster at once, and publishes what follows from their reports.
//!
//! ```text
//!  MemberFollower, one for each REST API ─ MemberUpdate ─► Members ─ ServerSelector ─► ClusterStatus ─► drivers
//!          ▲                                                 │  ▲
//!          └────────── starts and ends them ─────────────────┘  └── PauseNotice ◄── the driver of PgBouncer
//! ```

use super::api_url::ApiUrl;
use super::cluster_status::{ClusterStatus, PauseNotice, Server};
use super::known_members::KnownMembers;
use super::member::{MemberFollower, MemberUpdate, News};
use super::selection::{REPORT_VALID_MS, Selection, ServerSelector};
use super::settings::RouterSettings;
use hathi_config::Ctl;
use hathi_dcs::{BoottimeTimer, Deadline, MemberName, Millis, boottime};
use hathi_process::systemd::notify;
use hathi_rest::client::{ClientSettings, HttpClient, SettingsError};
use hathi_rest::traffic::{ClientsPaused, PAUSED_ENDPOINT};
use sd_notify::NotifyState;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

/// How long a connection to a member may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Updates that wait to be read. The followers wait when there are more.
const UPDATE_QUEUE_LENGTH: usize = 64;
/// Attempts to tell the old leader that the clients are paused, and the time limit of each.
const PAUSE_NOTICE_ATTEMPTS: u32 = 5;
const PAUSE_NOTICE_TIMEOUT_MS: u64 = 1_000;
/// The moment at which nothing is due, in milliseconds from now.
const IDLE_MS: u64 = 3_600_000;

/// The members of the cluster, and the tasks that follow them.
pub struct Members {
    settings: watch::Receiver<Arc<RouterSettings>>,
    status: watch::Sender<Arc<ClusterStatus>>,
    pause_notices: mpsc::Receiver<PauseNotice>,
    clients: MemberClients,
    selector: ServerSelector,
    /// The tasks below, and those that tell an old leader of paused clients.
    tasks: JoinSet<()>,
    followers: BTreeMap<ApiUrl, FollowerTask>,
    /// The member that answered at each address, also after it is no longer followed there.
    names: BTreeMap<ApiUrl, MemberName>,
    known: KnownMembers,
    sender: mpsc::Sender<MemberUpdate>,
    updates: mpsc::Receiver<MemberUpdate>,
}

struct FollowerTask {
    task: AbortHandle,
    /// When it sent the last news.
    updated_at: Option<Millis>,
}

impl Members {
    /// Connects nothing yet. `pause_notices` reports which clients wait for a switchover.
    ///
    /// # Errors
    /// The operator has to correct the section `ctl`.
    pub fn new(
        mut settings: watch::Receiver<Arc<RouterSettings>>,
        status: watch::Sender<Arc<ClusterStatus>>,
        pause_notices: mpsc::Receiver<PauseNotice>,
    ) -> Result<Self, SettingsError> {
        let current = settings.borrow_and_update().clone();
        let (sender, updates) = mpsc::channel(UPDATE_QUEUE_LENGTH);
        Ok(Self {
            clients: MemberClients::new(&current)?,
            selector: ServerSelector::new(current.replicas),
            settings,
            status,
            pause_notices,
            tasks: JoinSet::new(),
            followers: BTreeMap::new(),
            names: BTreeMap::new(),
            known: KnownMembers::read(std::env::var_os("STATE_DIRECTORY")),
            sender,
            updates,
        })
    }

    /// Follows the members until the future is dropped, or the other ends of the channels are.
    ///
    /// # Errors
    /// The process has no file descriptor left for a timer.
    pub async fn run(mut self) -> io::Result<()> {
        let mut timer = BoottimeTimer::new()?;
        loop {
            let now = boottime();
            let Selection { status, next_change_at } = self.selector.select_servers(now);
            self.publish_status(status);
            self.sync_followers(now);
            tokio::select! {
                Some(update) = self.updates.recv() => self.record_update(update),
                Some(notice) = self.pause_notices.recv() => self.send_pause_notice(notice),
                Some(_) = self.tasks.join_next() => {}
                changed = self.settings.changed() => match changed {
                    Ok(()) => self.reload(),
                    Err(_) => return Ok(()),
                },
                () = timer.at(next_change_at.unwrap_or(now.plus(IDLE_MS))) => {}
            }
        }
    }

    fn record_update(&mut self, MemberUpdate { url, news }: MemberUpdate) {
        // A task that was ended may have left news behind.
        let Some(follower) = self.followers.get_mut(&url) else { return };
        let now = boottime();
        match (news, self.names.get(&url)) {
            (News::Report(report), _) => {
                self.names.insert(url, report.name.clone());
                self.selector.record_report(*report, now);
            }
            (News::Unchanged, Some(name)) => self.selector.confirm_report(name, now),
            (News::Gone, Some(name)) => return self.selector.record_gone(name),
            (News::LostConnections(_), _) | (_, None) => return,
        }
        follower.updated_at = Some(now);
    }

    /// Applies changed settings. Reports that were read with the old ones count until they are too old, unless they
    /// are about another cluster.
    fn reload(&mut self) {
        let new = self.settings.borrow_and_update().clone();
        let clients = match MemberClients::new(&new) {
            Ok(clients) => clients,
            Err(why) => {
                tracing::error!("the members are followed as before: {why}");
                return;
            }
        };
        let old = std::mem::replace(&mut self.clients, clients).settings;
        if old.scope != new.scope || old.group != new.group {
            self.selector = ServerSelector::new(new.replicas);
            self.names.clear();
        }
        self.selector.set_lag_limit(new.replicas);
        for (_, follower) in std::mem::take(&mut self.followers) {
            follower.task.abort();
        }
    }

    /// Begins to follow the members that joined, and ends it for those that left.
    fn sync_followers(&mut self, now: Millis) {
        let listed = self.selector.listed_members().values();
        self.known.update(listed.filter_map(|it| ApiUrl::parse(it.api_url.as_deref()?)).collect());
        let urls = self.urls_to_follow(now);
        let configured = &self.clients.settings.members;
        self.names.retain(|url, _| urls.contains(url) || configured.contains(url));
        self.followers.retain(|url, follower| {
            let is_needed = urls.contains(url) && !follower.task.is_finished();
            if !is_needed {
                follower.task.abort();
            }
            is_needed
        });
        for url in urls {
            if self.followers.contains_key(&url) {
                continue;
            }
            let client = match self.clients.client_for(&url) {
                Ok(client) => client,
                Err(why) => {
                    tracing::error!("{url} is not followed: {why}");
                    continue;
                }
            };
            let settings = &self.clients.settings;
            let follower = MemberFollower {
                url: url.clone(),
                // Its keepalives show a dead machine within two seconds, and wake no process.
                client: client.with_kept_connections(),
                scope: settings.scope.clone(),
                group: Some(settings.group),
                pauses_as: settings.pgbouncer.is_some().then(router_name),
                local: None,
                updates: self.sender.clone(),
            };
            let task = self.tasks.spawn(follower.follow());
            self.followers.insert(url, FollowerTask { task, updated_at: None });
        }
    }

    /// Returns the addresses to follow: those that the members publish, and those of the settings. One of the settings
    /// is left out while its member answers at its published address.
    fn urls_to_follow(&self, now: Millis) -> BTreeSet<ApiUrl> {
        let listed = self.selector.listed_members().values();
        let published: BTreeMap<ApiUrl, &MemberName> = listed
            .filter_map(|member| Some((ApiUrl::parse(member.api_url.as_deref()?)?, &member.name)))
            .collect();
        let is_responding = |url: &ApiUrl| {
            let updated_at = self.followers.get(url).and_then(|follower| follower.updated_at);
            updated_at.is_some_and(|updated_at| now.since(updated_at) < REPORT_VALID_MS)
        };
        let is_needed = |configured: &&ApiUrl| {
            let Some(name) = self.names.get(*configured) else { return true };
            let mut others = published.iter().filter(|(url, _)| url != configured);
            !others.any(|(url, member)| *member == name && is_responding(url))
        };
        let configured = self.clients.settings.members.iter().filter(is_needed);
        configured.chain(published.keys()).chain(self.known.urls()).cloned().collect()
    }

    fn publish_status(&self, status: ClusterStatus) {
        let before = self.status.borrow().clone();
        if *before == status {
            return;
        }
        let line = status_line(&status);
        if line != status_line(&before) {
            tracing::info!("{line}");
            notify(&[NotifyState::Status(&line)]);
        }
        self.status.send_replace(Arc::new(status));
    }

    /// Tells the old leader that it need not wait for our clients any longer.
    fn send_pause_notice(&mut self, notice: PauseNotice) {
        let status = self.status.borrow().clone();
        let switchover =
            status.switchover.as_ref().filter(|switchover| switchover.id == notice.switchover);
        let Some(switchover) = switchover else { return };
        let leader = self
            .names
            .iter()
            .find(|(url, name)| **name == switchover.from && self.followers.contains_key(*url));
        let Some((url, _)) = leader else { return };
        let Ok(client) = self.clients.client_for(url) else { return };
        let url = url.with_path(PAUSED_ENDPOINT);
        let body = json!(ClientsPaused {
            switchover: notice.switchover.clone(),
            router: router_name().to_string()
        });
        self.tasks.spawn(async move {
            for _ in 0..PAUSE_NOTICE_ATTEMPTS {
                let by = Deadline::in_ms(PAUSE_NOTICE_TIMEOUT_MS);
                match client.post(&url, &body, by).await {
                    // Most members do not wait: `router_pause_timeout` is 0 by default.
                    Ok(response) => {
                        let text = String::from_utf8_lossy(&response.body);
                        tracing::debug!("{url}: {} {}", response.status.as_u16(), text.trim_end());
                        return;
                    }
                    Err(why) => tracing::warn!("{why}"),
                }
                tokio::time::sleep(by.left()).await;
            }
        });
    }
}

/// The clients for requests to members. That for TLS is only made when a member needs it.
struct MemberClients {
    settings: Arc<RouterSettings>,
    plain: HttpClient,
    tls: Option<HttpClient>,
}

impl MemberClients {
    fn new(settings: &Arc<RouterSettings>) -> Result<Self, SettingsError> {
        let plain = new_client(&settings.ctl, false)?;
        let mut clients = Self { settings: settings.clone(), plain, tls: None };
        // Mistakes in the files are found now and not at the first use.
        if let Some(url) = settings.members.iter().find(|url| url.is_https()) {
            clients.client_for(url)?;
        }
        Ok(clients)
    }

    fn client_for(&mut self, url: &ApiUrl) -> Result<HttpClient, SettingsError> {
        if !url.is_https() {
            return Ok(self.plain.clone());
        }
        if let Some(client) = &self.tls {
            return Ok(client.clone());
        }
        Ok(self.tls.insert(new_client(&self.settings.ctl, true)?).clone())
    }
}

/// Returns a client for requests to members. It reads the certificates now, and only if it has TLS.
///
/// # Errors
/// The operator has to correct the section `ctl`.
pub fn new_client(ctl: &Ctl, has_tls: bool) -> Result<HttpClient, SettingsError> {
    let settings = ClientSettings::for_tool(ctl, false, CONNECT_TIMEOUT);
    HttpClient::new(&if has_tls { settings } else { settings.without_tls() })
}

/// The name under which this process registers with the members: several routers may run on one machine.
fn router_name() -> String {
    let node = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let is_plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    // Members accept 64 bytes.
    let node: String = node.chars().filter(is_plain).take(48).collect();
    format!("{node}-{}", std::process::id())
}

/// The status in one line, for the log and for systemd.
fn status_line(status: &ClusterStatus) -> String {
    if !status.is_known {
        return "the cluster is not visible: HAProxy's own checks decide, PgBouncer keeps its servers".to_owned();
    }
    let names = |servers: &[Server]| {
        let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
        if names.is_empty() { "no server".to_owned() } else { names.join(", ") }
    };
    let primary = status.primary.as_ref().map_or("no server".to_owned(), |server| {
        format!("{} ({}:{})", server.name, server.host, server.port)
    });
    format!("writes: {primary}; reads: {}", names(&status.replicas))
}

#[cfg(test)]
#[path = "members_test.rs"]
mod tests;
