//! Follows all members of the cluster at once, and publishes what follows from their reports. (CTL-502)
//!
//! ```text
//!  MemberFollower, one for each REST API ── News ──► Members ── ServerChoice ──► ClusterStatus ──► drivers
//!          ▲                                           │  ▲
//!          └────────── starts and ends them ───────────┘  └── Paused ◄── the driver of PgBouncer
//! ```

use super::api_url::ApiUrl;
use super::choice::{Chosen, REPORT_VALID_MS, ServerChoice};
use super::cluster_status::{ClusterStatus, Paused, Server};
use super::member::{MemberFollower, News};
use super::settings::RouterSettings;
use hathi_dcs::{BoottimeTimer, Deadline, MemberName, Millis, boottime};
use hathi_process::systemd::notify;
use hathi_rest::client::{ClientSettings, HttpClient, SettingsError};
use sd_notify::NotifyState;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

/// How long a connection to a member may take.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// News that waits to be read. The followers wait when there is more.
const QUEUE: usize = 64;
/// Attempts to tell the old leader that the clients are paused, and the time limit of each.
const PAUSED_ATTEMPTS: u32 = 5;
const PAUSED_LIMIT_MS: u64 = 1_000;
/// The moment at which nothing is due, in milliseconds from now.
const IDLE_MS: u64 = 3_600_000;

/// The members of the cluster, and the tasks that follow them.
pub struct Members {
    settings: watch::Receiver<Arc<RouterSettings>>,
    status: watch::Sender<Arc<ClusterStatus>>,
    paused: mpsc::Receiver<Paused>,
    clients: MemberClients,
    choice: ServerChoice,
    /// The tasks below, and those that tell an old leader of paused clients.
    tasks: JoinSet<()>,
    followed: BTreeMap<ApiUrl, Followed>,
    /// The member that answered at each address, also after it is no longer followed there.
    names: BTreeMap<ApiUrl, MemberName>,
    sender: mpsc::Sender<News>,
    news: mpsc::Receiver<News>,
}

struct Followed {
    task: AbortHandle,
    /// When it sent the last news.
    heard: Option<Millis>,
}

impl Members {
    /// Connects nothing yet. `paused` reports which clients wait for a switchover.
    ///
    /// # Errors
    /// The operator has to correct the section `ctl`.
    pub fn new(
        mut settings: watch::Receiver<Arc<RouterSettings>>,
        status: watch::Sender<Arc<ClusterStatus>>,
        paused: mpsc::Receiver<Paused>,
    ) -> Result<Self, SettingsError> {
        let current = settings.borrow_and_update().clone();
        let (sender, news) = mpsc::channel(QUEUE);
        Ok(Self {
            clients: MemberClients::new(&current)?,
            choice: ServerChoice::new(current.replicas),
            settings,
            status,
            paused,
            tasks: JoinSet::new(),
            followed: BTreeMap::new(),
            names: BTreeMap::new(),
            sender,
            news,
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
            let Chosen { status, again_at } = self.choice.choose(now);
            self.publish(status);
            self.follow_listed(now);
            tokio::select! {
                Some(news) = self.news.recv() => self.note(news),
                Some(paused) = self.paused.recv() => self.tell_old_leader(paused),
                Some(_) = self.tasks.join_next() => {}
                changed = self.settings.changed() => match changed {
                    Ok(()) => self.reload(),
                    Err(_) => return Ok(()),
                },
                () = timer.at(again_at.unwrap_or(now.plus(IDLE_MS))) => {}
            }
        }
    }

    fn note(&mut self, News { url, report }: News) {
        // A task that was ended may have left news behind.
        let Some(followed) = self.followed.get_mut(&url) else { return };
        let now = boottime();
        followed.heard = Some(now);
        match report {
            Some(report) => {
                self.names.insert(url, report.name.clone());
                self.choice.report(report, now);
            }
            None => {
                if let Some(name) = self.names.get(&url) {
                    self.choice.confirm(name, now);
                }
            }
        }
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
        if old.scope != new.scope {
            self.choice = ServerChoice::new(new.replicas);
            self.names.clear();
        }
        self.choice.set_limit(new.replicas);
        for (_, followed) in std::mem::take(&mut self.followed) {
            followed.task.abort();
        }
    }

    /// Begins to follow the members that joined, and ends it for those that left. (CTL-502)
    fn follow_listed(&mut self, now: Millis) {
        let wanted = self.wanted(now);
        let configured = &self.clients.settings.members;
        self.names.retain(|url, _| wanted.contains(url) || configured.contains(url));
        self.followed.retain(|url, followed| {
            let stays = wanted.contains(url) && !followed.task.is_finished();
            if !stays {
                followed.task.abort();
            }
            stays
        });
        for url in wanted {
            if self.followed.contains_key(&url) {
                continue;
            }
            let client = match self.clients.of(&url) {
                Ok(client) => client,
                Err(why) => {
                    tracing::error!("{url} is not followed: {why}");
                    continue;
                }
            };
            let settings = &self.clients.settings;
            let follower = MemberFollower {
                url: url.clone(),
                client,
                scope: settings.scope.clone(),
                pauses_as: settings.pgbouncer.is_some().then(router_name),
                news: self.sender.clone(),
            };
            let task = self.tasks.spawn(follower.follow());
            self.followed.insert(url, Followed { task, heard: None });
        }
    }

    /// Returns the addresses to follow: those that the members publish, and those of the settings. One of the settings
    /// is left out while its member answers at its published address.
    fn wanted(&self, now: Millis) -> BTreeSet<ApiUrl> {
        let listed = self.choice.listed().values();
        let published: BTreeMap<ApiUrl, &MemberName> = listed
            .filter_map(|member| Some((ApiUrl::parse(member.api_url.as_deref()?)?, &member.name)))
            .collect();
        let answers = |url: &ApiUrl| {
            let heard = self.followed.get(url).and_then(|followed| followed.heard);
            heard.is_some_and(|heard| now.since(heard) < REPORT_VALID_MS)
        };
        let is_needed = |configured: &&ApiUrl| {
            let Some(name) = self.names.get(*configured) else { return true };
            let mut others = published.iter().filter(|(url, _)| url != configured);
            !others.any(|(url, member)| *member == name && answers(url))
        };
        let configured = self.clients.settings.members.iter().filter(is_needed);
        configured.chain(published.keys()).cloned().collect()
    }

    fn publish(&self, status: ClusterStatus) {
        let before = self.status.borrow().clone();
        if *before == status {
            return;
        }
        let line = describe(&status);
        if line != describe(&before) {
            tracing::info!("{line}");
            notify(&[NotifyState::Status(&line)]);
        }
        self.status.send_replace(Arc::new(status));
    }

    /// Tells the old leader that it need not wait for our clients any longer. (CTL-508)
    fn tell_old_leader(&mut self, paused: Paused) {
        let status = self.status.borrow().clone();
        let switchover = status.switchover.as_ref().filter(|one| one.id == paused.switchover);
        let Some(switchover) = switchover else { return };
        let at = self
            .names
            .iter()
            .find(|(url, name)| **name == switchover.from && self.followed.contains_key(*url));
        let Some((url, _)) = at else { return };
        let Ok(client) = self.clients.of(url) else { return };
        let url = url.at("switchover/paused");
        let body = json!({"switchover": paused.switchover, "router": router_name()});
        self.tasks.spawn(async move {
            for _ in 0..PAUSED_ATTEMPTS {
                let by = Deadline::in_ms(PAUSED_LIMIT_MS);
                match client.post(&url, &body, by).await {
                    // Most members do not wait: `router_pause_timeout` is 0 by default.
                    Ok(answer) => {
                        let text = String::from_utf8_lossy(&answer.body);
                        tracing::debug!("{url}: {} {}", answer.status.as_u16(), text.trim_end());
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
        let plain = ClientSettings::of_tool(&settings.ctl, false, CONNECT_LIMIT).without_tls();
        let mut clients =
            Self { settings: settings.clone(), plain: HttpClient::new(&plain)?, tls: None };
        // Mistakes in the files are found now and not at the first use.
        if let Some(url) = settings.members.iter().find(|url| url.is_https()) {
            clients.of(url)?;
        }
        Ok(clients)
    }

    fn of(&mut self, url: &ApiUrl) -> Result<HttpClient, SettingsError> {
        if !url.is_https() {
            return Ok(self.plain.clone());
        }
        if let Some(client) = &self.tls {
            return Ok(client.clone());
        }
        let settings = ClientSettings::of_tool(&self.settings.ctl, false, CONNECT_LIMIT);
        Ok(self.tls.insert(HttpClient::new(&settings)?).clone())
    }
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
fn describe(status: &ClusterStatus) -> String {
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
