//! The single session of this process. It carries the leader key and this member's record.
//!
//! A client keeps its session alive as long as it runs. So the lock of an agent whose HA loop hangs would
//! stay for ever. Therefore a session that carries keys is closed a ttl after a call last renewed it, and its
//! keys vanish at once. A process that is frozen or cut off sends no heartbeats, so the servers end its
//! session.
//!
//! The servers count the session's timeout from the last heartbeat that their leader knows of. That heartbeat
//! may be older than the renewal that was just confirmed: heartbeats reach the leader through another server,
//! up to half a tick late, and the client sends one only after half a connection timeout of silence. For
//! both, [`SESSION_MARGIN_MS`] is requested in addition to the ttl, so that the agent's own idea of its lease
//! always ends first.
//!
//! A session lasts as long as its first connection. On another connection a server may grant the same session
//! a shorter timeout, because it was restarted with a smaller `maxSessionTimeout`. Then the servers would
//! free the lock before the lease ends that the agent was promised. A session that is left alone keeps its
//! timeout. So this member opens another session, learns what timeout is granted now, and binds its keys to
//! that session if the timeout is long enough.

use crate::config::{Credentials, connect_string};
use crate::tls_relay::TlsRelays;
use hathi_dcs::sections::ZooKeeperSection;
use hathi_dcs::{ActiveCredentials, DcsError, Deadline, Millis, Timing, boottime};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;
use zookeeper_client::{Client, Error, SessionState, StateWatcher};

/// Half of the longest connection timeout, plus half of the usual tick of two seconds, milliseconds.
const SESSION_MARGIN_MS: u64 = 2_000;

/// Number of this member's last sessions whose keys it recognises as its own.
const OWN_SESSIONS: usize = 64;

pub(crate) struct Session {
    pub client: Client,
    pub id: i64,
    /// Reason why this session must not carry the lock: it may end before the agent's lease does.
    pub too_short: Option<String>,
    /// Closed when the connection is lost, or when the client has closed the session.
    connection: watch::Receiver<()>,
    /// Those with which it was opened.
    credentials: Arc<Credentials>,
}

impl Session {
    fn is_closed(&self) -> bool {
        self.client.state() != SessionState::SyncConnected || self.connection.has_changed().is_err()
    }

    /// Waits until the connection is lost.
    pub async fn wait_until_disconnected(&self) {
        // Nothing is ever sent.
        let _ = self.connection().changed().await;
    }

    /// A receiver that is closed when the connection is lost. It does not keep the session open.
    pub fn connection(&self) -> watch::Receiver<()> {
        self.connection.clone()
    }
}

/// Runs a client until its first connection is lost. The client itself would connect again, take up the same
/// session, and not tell the timeout that was granted then.
///
/// A request that waits in a client without a connection is therefore never sent.
struct FirstConnection {
    /// Both are taken by the client that is spawned.
    parts: Mutex<Option<(watch::Sender<()>, oneshot::Receiver<StateWatcher>)>>,
}

/// Time for which a client without a connection is kept. Its watchers must not be polled after the client is
/// dropped. Their owners stop when the connection is lost, which takes no time. Meanwhile the client may hold
/// another connection that it had begun, and servers limit the connections of a machine.
const LOST_CLIENT_LIFETIME: Duration = Duration::from_secs(5);

impl spawns_core::Spawn for FirstConnection {
    fn spawn(&self, task: spawns_core::Task) {
        let Some((connected, states)) = self.parts.lock().take() else { return };
        let mut client = Box::into_pin(task.future);
        hathi_tasks::spawn(async move {
            // The client does not run before its state is watched, so that no change is missed.
            let Ok(mut states) = states.await else { return };
            tokio::select! {
                // The state is looked at before the client runs on.
                biased;
                _ = states.changed() => {}
                () = client.as_mut() => return,
            }
            drop(connected);
            tokio::time::sleep(LOST_CLIENT_LIFETIME).await;
        });
    }
}

struct SessionsState {
    timing: Timing,
    /// The longest ttl in seconds that a session here can carry, once a longer one was requested.
    longest: Option<u32>,
    current: Option<Arc<Session>>,
    /// Sessions with an earlier ttl or earlier credentials, which may still carry this member's keys, and when they are closed.
    former: Vec<(Arc<Session>, Millis)>,
    /// When the keys of this member may vanish: a ttl after the last renewal, by the ttl of that time.
    /// `None`: there are no keys.
    keys_expire_at: Option<Millis>,
    /// The numbers of the last sessions of this process, the newest last.
    own_ids: VecDeque<i64>,
}

impl SessionsState {
    fn new(timing: Timing) -> Self {
        let (former, own_ids) = Default::default();
        Self { timing, longest: None, current: None, former, keys_expire_at: None, own_ids }
    }

    /// Changes the timing. See [`Sessions::set_timing`].
    fn apply_timing(&mut self, timing: Timing) {
        if self.timing.ttl != timing.ttl {
            self.retire_current();
        }
        // For a longer ttl the limit is tried again, because the servers' configuration may have changed.
        self.longest = self.longest.filter(|longest| timing.ttl <= *longest);
        self.timing = timing;
    }

    /// Makes the next call open another session. The present one stays for as long as its keys were promised.
    fn retire_current(&mut self) {
        self.former.extend(self.current.take().zip(self.keys_expire_at));
    }

    /// Notes that a key was written or confirmed at `now`.
    fn extend_expiry(&mut self, now: Millis) {
        self.keys_expire_at = Some(now.plus(self.timing.ttl_ms()));
    }

    /// Closes sessions that were not renewed. Returns the time until the next check, in milliseconds.
    fn reap(&mut self, now: Millis) -> Option<u64> {
        let mut next = None;
        if let Some(until) = self.keys_expire_at {
            if until <= now {
                tracing::info!("the session on ZooKeeper was not renewed for a whole ttl: closed");
                self.current = None;
                self.former.clear();
                self.keys_expire_at = None;
            } else {
                next = Some(until);
            }
        }
        self.former.retain(|(_, until)| *until > now);
        let untils = self.former.iter().map(|(_, until)| *until);
        untils.chain(next).min().map(|at| at.since(now))
    }
}

pub(crate) struct Sessions {
    /// The servers, as `host:port`.
    hosts: Vec<String>,
    uses_tls: bool,
    pub credentials: ActiveCredentials<Credentials>,
    state: Arc<Mutex<SessionsState>>,
    /// Notified when the reaper has something new to wait for.
    changed: Arc<Notify>,
    reaper: Mutex<Option<tokio::task::AbortHandle>>,
    opening: tokio::sync::Mutex<()>,
    relays: OnceLock<TlsRelays>,
}

impl Drop for Sessions {
    fn drop(&mut self) {
        if let Some(reaper) = self.reaper.lock().take() {
            reaper.abort();
        }
    }
}

impl Sessions {
    pub fn new(config: ZooKeeperSection, timing: Timing) -> Self {
        Self {
            hosts: config.hosts.iter().map(ToString::to_string).collect(),
            uses_tls: config.tls.is_some(),
            credentials: ActiveCredentials::new(move || Credentials::read(&config)),
            state: Arc::new(Mutex::new(SessionsState::new(timing))),
            changed: Arc::default(),
            reaper: Mutex::new(None),
            opening: tokio::sync::Mutex::new(()),
            relays: OnceLock::new(),
        }
    }

    pub fn store(&self) -> String {
        format!("zookeeper {}", self.hosts.join(","))
    }

    /// Changes the timing. Another ttl needs another session. The old one stays for as long as its lock was
    /// promised, so that the keys are never without a session.
    pub fn set_timing(&self, timing: Timing) {
        self.state.lock().apply_timing(timing);
        self.changed.notify_one();
    }

    /// Gives up a session that the servers have refused, if there are newer credentials than its own. Returns whether
    /// there are.
    pub fn retire_if_outdated(&self, session: &Session) -> bool {
        let is_outdated = self.credentials.is_outdated(&session.credentials);
        let mut state = self.state.lock();
        if is_outdated && state.current.as_ref().is_some_and(|current| current.id == session.id) {
            state.retire_current();
            self.changed.notify_one();
        }
        is_outdated
    }

    /// See [`Dcs::longest_ttl`](hathi_dcs::Dcs::longest_ttl).
    pub fn longest_ttl(&self) -> Option<u32> {
        self.state.lock().longest
    }

    /// Notes that a call wrote or confirmed a key of this member, so that its session lasts for another ttl.
    ///
    /// # Errors
    /// The session was given up while the call waited for its answer: its ttl had passed, or has changed. Its keys
    /// are about to vanish, so the call must bind them to the next session before it reports success.
    pub fn record_renewal(&self, session: &Session) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.current.as_ref().is_none_or(|current| current.id != session.id) {
            return Err(Error::SessionExpired);
        }
        state.extend_expiry(boottime());
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    /// True for a session of this process. A key on an earlier one was created by a call whose answer was
    /// lost with the connection.
    pub fn is_own(&self, id: i64) -> bool {
        self.state.lock().own_ids.contains(&id)
    }

    fn current(&self) -> Option<Arc<Session>> {
        self.state.lock().current.clone().filter(|session| !session.is_closed())
    }

    /// Returns the session. Creates one if there is none, or if the connection is lost.
    ///
    /// # Errors
    /// No server answers, or the credentials are refused.
    pub async fn get(&self, by: Deadline) -> Result<Arc<Session>, DcsError> {
        match self.current() {
            Some(session) => Ok(session),
            None => self.open(by).await,
        }
    }

    /// The servers do not say which credentials they require.
    pub fn refused(&self) -> DcsError {
        let why = if self.credentials.get().is_ok_and(|current| current.auth.is_empty()) {
            "it requires a login, and there is no auth_data; a \
                 digest and certificates (use_ssl) are supported, and SASL is not supported"
        } else {
            "the credentials of auth_data are not accepted (SASL is not supported)"
        };
        DcsError::Refused { store: self.store(), why: why.to_owned() }
    }

    async fn open(&self, by: Deadline) -> Result<Arc<Session>, DcsError> {
        let unreachable = |what: &str| DcsError::unreachable(self.store(), 0, what);
        let opening = timeout(by.left(), self.opening.lock()).await;
        let _opening = opening.map_err(|_| unreachable("waited for another call's session"))?;
        loop {
            if let Some(session) = self.current() {
                return Ok(session);
            }
            let timing = self.state.lock().timing;
            let requested_ms = timing.ttl_ms() + SESSION_MARGIN_MS;
            let credentials = self.credentials.get();
            let credentials =
                credentials.map_err(|why| DcsError::NotRetriable { store: self.store(), why })?;
            let connecting = self.connect(&credentials, timing, requested_ms);
            let (client, connection) = match timeout(by.left(), connecting).await {
                Err(_elapsed) => {
                    let last_error = self.relays.get().and_then(TlsRelays::last_error);
                    let last_error = last_error.map(|why| format!(" ({why})")).unwrap_or_default();
                    return Err(unreachable(&format!("no server answers{last_error}")));
                }
                Ok(Ok(connected)) => connected,
                Ok(Err(SessionEnd::Error(Error::AuthFailed))) => return Err(self.refused()),
                Ok(Err(SessionEnd::Error(
                    Error::Timeout | Error::ConnectionLoss | Error::NoHosts,
                ))) => {
                    continue;
                }
                Ok(Err(SessionEnd::Error(error))) => return Err(unreachable(&error.to_string())),
                Ok(Err(SessionEnd::Config(why))) => {
                    return Err(DcsError::NotRetriable { store: self.store(), why });
                }
            };
            let granted = u64::try_from(client.session_timeout().as_millis()).unwrap_or(u64::MAX);
            let id = client.session_id().0;
            let too_short = too_short(requested_ms, granted);
            let session = Arc::new(Session { client, id, too_short, connection, credentials });
            if granted > requested_ms + SESSION_MARGIN_MS {
                tracing::warn!(
                    "ZooKeeper ends sessions after {granted} ms at the earliest \
                     (minSessionTimeout): a dead leader's lock is free after that, not after ttl"
                );
            }
            let mut state = self.state.lock();
            state.own_ids.push_back(id);
            if state.own_ids.len() > OWN_SESSIONS {
                state.own_ids.pop_front();
            }
            if session.too_short.is_some() {
                state.longest = Some(longest_ttl(granted));
            }
            // The ttl may have changed meanwhile; then this session is closed again.
            if state.timing.ttl == timing.ttl {
                state.current = Some(session.clone());
                drop(state);
                self.start_reaper();
                return Ok(session);
            }
        }
    }

    /// Returns the addresses to which the client connects: the servers, or the TLS relays in front of them.
    async fn connect_addresses(&self) -> Result<Vec<String>, String> {
        if !self.uses_tls {
            return Ok(self.hosts.clone());
        }
        if let Some(relays) = self.relays.get() {
            return Ok(relays.ports().to_vec());
        }
        let opened = TlsRelays::open(&self.hosts, self.credentials.clone()).await;
        let opened = opened.map_err(|why| why.to_string())?;
        Ok(self.relays.get_or_init(|| opened).ports().to_vec())
    }

    /// Connects a client with a new session. Also returns the receiver that is closed when the connection is
    /// lost.
    async fn connect(
        &self,
        credentials: &Credentials,
        timing: Timing,
        requested_ms: u64,
    ) -> Result<(Client, watch::Receiver<()>), SessionEnd> {
        // The client leaves a server that is silent for so long.
        let silence = Duration::from_millis((timing.ttl_ms() / 10).clamp(1_000, 2_000));
        let connector = Client::connector()
            .with_session_timeout(Duration::from_millis(requested_ms))
            .with_connection_timeout(silence);
        let connector = credentials.add_to(connector);
        let servers = connect_string(&self.connect_addresses().await.map_err(SessionEnd::Config)?);
        let (connected, connection) = watch::channel(());
        let (watched, states) = oneshot::channel();
        let spawner = FirstConnection { parts: Mutex::new(Some((connected, states))) };
        let mut connecting = Box::pin(async move { connector.connect(&servers).await });
        let client = std::future::poll_fn(|context| {
            let _scope = spawns_core::enter(&spawner);
            connecting.as_mut().poll(context)
        });
        let client = client.await.map_err(SessionEnd::Error)?;
        // The receiver is gone only if the runtime ends.
        let _ = watched.send(client.state_watcher());
        Ok((client, connection))
    }

    fn start_reaper(&self) {
        let mut reaper = self.reaper.lock();
        if reaper.is_none() {
            let (state, changed) = (self.state.clone(), self.changed.clone());
            *reaper = Some(hathi_tasks::spawn(reap(state, changed)).abort_handle());
        }
    }
}

enum SessionEnd {
    Config(String),
    Error(Error),
}

async fn reap(state: Arc<Mutex<SessionsState>>, changed: Arc<Notify>) {
    loop {
        let next = state.lock().reap(boottime());
        match next {
            None => changed.notified().await,
            Some(ms) => {
                let _ = timeout(Duration::from_millis(ms.max(1)), changed.notified()).await;
            }
        }
    }
}

/// Returns the longest ttl for a session of this duration, in seconds.
fn longest_ttl(granted_ms: u64) -> u32 {
    u32::try_from(granted_ms.saturating_sub(SESSION_MARGIN_MS) / 1000).unwrap_or(u32::MAX)
}

/// Returns a reason if the session may end before the agent's lease. Such a session must not carry the lock.
fn too_short(requested_ms: u64, granted_ms: u64) -> Option<String> {
    (granted_ms < requested_ms).then(|| {
        format!(
            "it ends sessions after {granted_ms} ms (maxSessionTimeout), and a ttl of {} s needs \
             {requested_ms}: ttl can be {} at most",
            (requested_ms - SESSION_MARGIN_MS) / 1000,
            longest_ttl(granted_ms),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_is_too_short_is_named() {
        assert_eq!(too_short(32_000, 32_000), None);
        let why = too_short(62_000, 40_000).expect("shorter than asked");
        assert!(why.contains("a ttl of 60 s") && why.contains("can be 38 at most"), "{why}");
    }

    #[test]
    fn the_reaper_waits_for_the_ttl_and_no_longer() {
        let mut state = SessionsState::new(Timing { ttl: 20, loop_wait: 1, retry_timeout: 3 });
        assert_eq!(state.reap(Millis(5)), None, "a session without keys may stay");
        state.extend_expiry(Millis(1_000));
        assert_eq!(state.reap(Millis(1_500)), Some(19_500));
        assert_eq!(state.reap(Millis(20_999)), Some(1));
        assert_eq!(state.reap(Millis(21_000)), None);
        assert_eq!(state.keys_expire_at, None);
    }

    /// The owner of the lock may rely on the ttl of its last renewal, also after the ttl became shorter
    /// than the time since then.
    #[test]
    fn a_shorter_ttl_does_not_shorten_a_promise() {
        let timing = Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };
        let mut state = SessionsState::new(timing);
        state.extend_expiry(Millis(1_000));
        state.apply_timing(Timing { ttl: 5, loop_wait: 1, retry_timeout: 2 });
        assert_eq!(state.reap(Millis(10_000)), Some(21_000));
        state.extend_expiry(Millis(10_000));
        assert_eq!(state.reap(Millis(10_000)), Some(5_000), "renewed with the new ttl");
    }
}
