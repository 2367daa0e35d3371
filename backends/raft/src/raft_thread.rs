//! The thread on which a member runs, and calls to it from the agent's own runtime.
//!
//! The thread is its own, so that no load on the agent delays a heartbeat or a vote.

use crate::config::RaftConfig;
use crate::credentials::{Credentials, Keyring};
use crate::error::StartError;
use crate::node::{OwnLeaderKey, RaftNode};
use crate::state_storage::{StateCopy, StateEvent};
use hathi_dcs::{DcsError, Deadline, PendingCredentials, boottime};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{Notify, broadcast, watch};

/// Number of events kept for one slow reader.
const EVENT_BACKLOG: usize = 128;
/// Pause before a member whose engine failed (a full disk, for example) is started again from its disk.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

enum ThreadState {
    Up(Arc<RaftNode>),
    Down(String),
}

/// The reason why a member has stopped.
enum Ending {
    /// It was told to stop, or its engine has failed.
    Stopped(String),
    /// Its files have changed, and it starts again at once.
    Restart,
    /// With the line for the operator.
    Removed(String),
}

/// The thread of one member. Starts the member again after a failure.
pub(crate) struct RaftThread {
    config: RaftConfig,
    cluster: String,
    /// The credentials in force, which outlast a new start of the member. `config` has only the first ones.
    keyring: Arc<Keyring>,
    slot: Arc<RwLock<ThreadState>>,
    pub(crate) events: broadcast::Sender<StateEvent>,
    pub(crate) own_leader_key: OwnLeaderKey,
    /// Set when the member has stopped for good, with the line for the operator.
    pub(crate) removal: watch::Sender<Option<String>>,
    stop: Arc<(AtomicBool, Notify)>,
    thread: Mutex<Option<JoinHandle<()>>>,
    #[cfg(test)]
    pub(crate) faults: Arc<crate::tests::Faults>,
}

impl RaftThread {
    /// Starts the member and returns once it listens. Blocks for as long as its disk needs.
    pub(crate) fn start(config: RaftConfig, cluster: String) -> Result<Self, StartError> {
        let config = config.checked()?;
        config.check_protection(&config.credentials)?;
        if config.partner_addrs.len() == 1
            && !config.is_existing_store
            && !config.data_dir.join("vote").exists()
        {
            tracing::warn!(
                "store: a store of two members stops when either one fails; add a third, a witness without PostgreSQL \
                 is enough, or there is no automatic failover"
            );
        }
        let keyring = Keyring::new(&config.credentials, &cluster, config.members())?;
        let (events, _) = broadcast::channel(EVENT_BACKLOG);
        let thread = Self {
            config,
            cluster,
            keyring,
            slot: Arc::new(RwLock::new(ThreadState::Down("it is starting".to_owned()))),
            events,
            own_leader_key: OwnLeaderKey::default(),
            removal: watch::Sender::new(None),
            stop: Arc::default(),
            thread: Mutex::new(None),
            #[cfg(test)]
            faults: Arc::default(),
        };
        thread.run()?;
        Ok(thread)
    }

    /// Starts the thread. Tests call this again after they stopped the member.
    pub(crate) fn run(&self) -> Result<(), StartError> {
        self.stop.0.store(false, Ordering::SeqCst);
        let (start_result, started) = std::sync::mpsc::channel();
        let (config, cluster, events) =
            (self.config.clone(), self.cluster.clone(), self.events.clone());
        let (slot, stop, own_leader_key) =
            (self.slot.clone(), self.stop.clone(), self.own_leader_key.clone());
        let (removal, keyring) = (self.removal.clone(), self.keyring.clone());
        #[cfg(test)]
        let faults = self.faults.clone();
        let thread = std::thread::Builder::new().name("hathi-raft".to_owned()).spawn(move || {
            let mut start_result = Some(start_result);
            while !stop.0.load(Ordering::SeqCst) {
                let outcome = run_member(
                    &config,
                    &cluster,
                    &keyring,
                    &events,
                    &own_leader_key,
                    &slot,
                    &stop,
                    &mut start_result,
                    #[cfg(test)]
                    &faults,
                );
                let why = match outcome {
                    Ok(Ending::Stopped(why)) => why,
                    Ok(Ending::Restart) => continue,
                    Ok(Ending::Removed(why)) => return drop(removal.send_replace(Some(why))),
                    Err(error) => match start_result.take() {
                        // This was the first start: its caller gets the error, and there is nothing to keep
                        // alive.
                        Some(start_result) => {
                            let _ = start_result.send(Err(error));
                            return;
                        }
                        None => error.to_string(),
                    },
                };
                if !stop.0.load(Ordering::SeqCst) {
                    tracing::error!("store: this member stopped: {why}; it starts again");
                    let end = boottime().plus(RESTART_PAUSE.as_millis() as u64);
                    while boottime() < end && !stop.0.load(Ordering::SeqCst) {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                }
            }
        });
        let thread = thread.map_err(|error| StartError::Runtime(error.to_string()))?;
        *self.thread.lock() = Some(thread);
        started.recv().unwrap_or_else(|_| Err(StartError::Runtime("its thread ended".to_owned())))
    }

    /// See [`Keyring::prepare`]. This works also while the member is down.
    pub(crate) fn prepare_credentials(
        &self,
        credentials: &Credentials,
    ) -> Result<PendingCredentials, StartError> {
        self.config.check_protection(credentials)?;
        self.keyring.prepare(credentials, &self.cluster)
    }

    pub(crate) fn node(&self) -> Result<Arc<RaftNode>, String> {
        match &*self.slot.read() {
            ThreadState::Up(node) => Ok(node.clone()),
            ThreadState::Down(why) => Err(format!("this member's store does not run: {why}")),
        }
    }

    /// Runs `work` on the raft thread until it is done or `by` has passed. `work` receives the place for the
    /// reason why its last attempt failed.
    pub(crate) async fn call<T, F>(
        &self,
        by: Deadline,
        work: impl FnOnce(Arc<RaftNode>, Arc<Mutex<String>>) -> F,
    ) -> Result<T, DcsError>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let began = boottime();
        let unreachable =
            |why: String| DcsError::unreachable(DcsError::EMBEDDED, boottime().since(began), why);
        let why = Arc::new(Mutex::new("this member's store does not answer".to_owned()));
        let node = match self.node() {
            Ok(node) => node,
            Err(down) => {
                tokio::time::sleep(Duration::from_millis(50).min(by.left())).await;
                return Err(unreachable(down));
            }
        };
        let runtime = node.runtime.clone();
        let work = work(node, why.clone());
        let mut task = runtime.spawn(tokio::time::timeout(by.left(), work));
        let response = tokio::time::timeout(by.left(), &mut task).await;
        match response {
            Ok(Ok(Ok(response))) => Ok(response),
            Ok(Ok(Err(_)) | Err(_)) | Err(_) => {
                task.abort();
                let why = why.lock().clone();
                Err(unreachable(why))
            }
        }
    }

    /// Reads this member's own copy of the state. `None` if the copy may be older than a living leader's.
    pub(crate) fn peek<T>(&self, read: impl FnOnce(&StateCopy) -> T) -> Option<T> {
        let node = self.node().ok()?;
        node.has_recent_quorum().then(|| read(&node.state.copy()))
    }

    /// Stops the member and waits until its port and its directory are free.
    pub(crate) fn stop(&self) {
        self.stop.0.store(true, Ordering::SeqCst);
        self.stop.1.notify_one();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.stop.0.store(true, Ordering::SeqCst);
        self.stop.1.notify_one();
    }
}

/// Runs the member until it is stopped or has to stop.
#[allow(clippy::too_many_arguments)]
fn run_member(
    config: &RaftConfig,
    cluster: &str,
    keyring: &Arc<Keyring>,
    events: &broadcast::Sender<StateEvent>,
    own_leader_key: &OwnLeaderKey,
    slot: &RwLock<ThreadState>,
    stop: &(AtomicBool, Notify),
    start_result: &mut Option<std::sync::mpsc::Sender<Result<(), StartError>>>,
    #[cfg(test)] faults: &Arc<crate::tests::Faults>,
) -> Result<Ending, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(2)
        .build()
        .map_err(|error| StartError::Runtime(error.to_string()))?;
    let set = |new: ThreadState| {
        *slot.write() = new;
        // Readers may have missed changes meanwhile.
        let _ = events.send(StateEvent::Everything);
    };
    let why = runtime.block_on(async {
        let node = RaftNode::start(
            config.clone(),
            cluster.to_owned(),
            keyring.clone(),
            events.clone(),
            own_leader_key.clone(),
            #[cfg(test)]
            faults.clone(),
        )
        .await?;
        set(ThreadState::Up(node.clone()));
        if let Some(start_result) = start_result.take() {
            let _ = start_result.send(Ok(()));
        }
        let mut metrics = node.engine.metrics();
        let mut failed = std::pin::pin!(metrics.wait_for(|metrics| metrics.running_state.is_err()));
        tokio::select! {
            () = stop.1.notified() => {
                #[cfg(test)]
                let planned = !faults.crash.load(Ordering::SeqCst);
                #[cfg(not(test))]
                let planned = true;
                if planned {
                    crate::election::hand_over(&node).await;
                }
                Ok(Ending::Stopped("it was stopped".to_owned()))
            }
            () = node.restart.notified() => Ok(Ending::Restart),
            why = node.network.wait_for_removal() => Ok(accept_removal(&node, why)),
            failed = &mut failed => Ok(Ending::Stopped(match failed {
                Ok(metrics) => match &metrics.running_state {
                    Err(error) => error.to_string(),
                    Ok(()) => "its engine ended".to_owned(),
                },
                Err(_) => "its engine ended".to_owned(),
            })),
        }
    });
    match &why {
        Ok(Ending::Stopped(why) | Ending::Removed(why)) => set(ThreadState::Down(why.clone())),
        Ok(Ending::Restart) => set(ThreadState::Down("it is starting".to_owned())),
        Err(_) => {}
    }
    // Ends every task at once. The files on disk are consistent at any moment.
    runtime.shutdown_timeout(Duration::from_secs(2));
    why
}

/// Notes the removal on disk, so that old members cannot form a store while those that know better are out of reach.
/// A member that never got any data was only mistaken about its ID.
fn accept_removal(node: &RaftNode, why: String) -> Ending {
    if node.log.vote().is_none() {
        return node
            .change_identity(|identity| identity.renew())
            .map_or_else(Ending::Stopped, |()| Ending::Restart);
    }
    let saved = node.change_identity(|identity| {
        identity.removal = Some(why.clone());
        Ok(())
    });
    if let Err(error) = saved {
        tracing::error!("store: {error}");
    }
    Ending::Removed(
        StartError::Removed { why, dir: node.data.path.display().to_string() }.to_string(),
    )
}
