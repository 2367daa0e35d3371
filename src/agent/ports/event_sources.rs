//! Sources of events that start a cycle: the DCS's watch and the signals.

use crate::active_config::ActiveConfig;
use crate::ports::publisher::Publisher;
use futures::StreamExt;
use hathi_dcs::{Change, ClusterView, Dcs, Deadline, Freshness, MemberName};
use hathi_ha::Events;
use hathi_model::event::Event;
use hathi_model::ports::Configuration;
use hathi_postgres::LocalPostgres;
use hathi_process::systemd::notify;
use sd_notify::NotifyState;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;

/// The time between the answer to `POST /reload` and the reload, in milliseconds; at most half of `loop_wait`.
const RELOAD_DELAY_MS: u64 = 1_000;

/// An election between near members is over by then, and would only be slowed by further logins.
const SHORT_ELECTION: Duration = Duration::from_millis(100);

/// Sends every change in the DCS to the HA loop.
pub async fn watch_dcs(dcs: Arc<dyn Dcs>, events: Events) {
    let mut changes = dcs.watch();
    while let Some(change) = changes.next().await {
        events.post(Event::Store(change));
    }
}

/// Shows each new leader as soon as the DCS reports it, and what starts no cycle: new events, and a new URL of this member.
pub async fn publish_leaders(
    dcs: Arc<dyn Dcs>,
    publisher: Arc<Publisher>,
    configuration: Arc<ActiveConfig>,
) {
    let (mut changes, mut shown) = (dcs.watch(), configuration.settings());
    while let Some(change) = changes.next().await {
        let has_moved = matches!(&change, Change::Member(name) if *name == shown.me) && {
            let before = std::mem::replace(&mut shown, configuration.settings());
            before.api_url != shown.api_url
        };
        let is_news =
            has_moved || matches!(change, Change::Leader | Change::History | Change::Everything);
        // The first view comes with the lease, from a cycle. Without it the router would remove the address.
        if is_news && publisher.has_view() {
            publisher.publish_cluster(&*dcs).await;
        }
    }
}

/// Tells a standby of each change of another member, which may be its upstream that is back.
pub async fn reconnect_standby(dcs: Arc<dyn Dcs>, postgres: LocalPostgres, me: MemberName) {
    let mut changes = dcs.watch();
    while let Some(change) = changes.next().await {
        if let Change::Member(name) = change
            && name != me
        {
            postgres.follower.reconnect_to(&name).await;
        }
    }
}

/// Lets this member log in to the next leader while an election lasts.
pub async fn expect_leaders(dcs: Arc<dyn Dcs>, postgres: LocalPostgres, me: MemberName) {
    let mut changes = dcs.watch();
    while let Some(change) = changes.next().await {
        if !matches!(change, Change::Leader) {
            continue;
        }
        tokio::time::sleep(SHORT_ELECTION).await;
        if let Ok(view) = dcs.load(Freshness::Watched, Deadline::in_ms(1_000)).await
            && let Some(conn_url) = probable_leader(&view, &me)
        {
            postgres.rewinder.log_in_early(conn_url).await;
        }
    }
}

/// Returns the `conn_url` of the only other member that is likely to take the free lock.
fn probable_leader<'a>(view: &'a ClusterView, me: &MemberName) -> Option<&'a str> {
    let requested = view.pending_failover().and_then(|it| it.value.candidate.as_ref());
    let voters = view.sync.iter().flat_map(|it| &it.value.voters);
    let others = requested.map_or_else(|| Vec::from_iter(voters), |it| vec![it]);
    let mut others = others.into_iter().filter(|name| *name != me);
    let only = others.next().filter(|_| view.leader.is_none() && others.next().is_none())?;
    view.member(only)?.data.conn_url.as_deref()
}

/// SIGTERM, SIGINT and SIGHUP, held from the start on.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Completes with the first SIGTERM or SIGINT; a SIGHUP before it is dropped.
    pub async fn end(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hangup.recv() => {}
            }
        }
    }

    /// Handles the signals for as long as the agent lives.
    pub async fn serve(mut self, events: Events, configuration: Arc<ActiveConfig>) {
        let shut_down = |signal: &str| {
            tracing::info!("received {signal}, so the agent shuts down");
            events.post(Event::Shutdown);
        };
        loop {
            tokio::select! {
                _ = self.terminate.recv() => shut_down("SIGTERM"),
                _ = self.interrupt.recv() => shut_down("SIGINT"),
                _ = self.hangup.recv() => {
                    // `systemctl reload` waits for both notifications.
                    let now = NotifyState::monotonic_usec_now().ok();
                    let begins: Vec<_> = [NotifyState::Reloading].into_iter().chain(now).collect();
                    notify(&begins);
                    reload(&configuration, &events).await;
                    notify(&[NotifyState::Ready]);
                }
            }
        }
    }
}

/// Reloads a moment after each `POST /reload`. Clients count on that moment: after the answer they note
/// `pg_conf_load_time()`, use the old address and login once more, and wait `loop_wait` for the effect.
pub async fn serve_reload_requests(
    requests: Arc<Notify>,
    configuration: Arc<ActiveConfig>,
    events: Events,
) {
    loop {
        requests.notified().await;
        let delay = RELOAD_DELAY_MS.min(configuration.settings().timing.loop_wait_ms() / 2);
        tokio::time::sleep(Duration::from_millis(delay)).await;
        reload(&configuration, &events).await;
    }
}

/// Reloads the configuration, after SIGHUP or POST /reload.
async fn reload(configuration: &ActiveConfig, events: &Events) {
    match configuration.reload().await {
        Ok(()) => tracing::info!("configuration reloaded"),
        Err(why) => tracing::error!("configuration not reloaded: {why}"),
    }
    events.post(Event::Poke("reload"));
}
