//! The [`Dcs`] on top of the replicated keys.

use crate::config::RaftConfig;
use crate::credentials::Credentials;
use crate::error::StartError;
use crate::leader_check;
use crate::raft_thread::RaftThread;
use crate::roster::ROSTER_KEY;
use crate::state_machine::{Condition, LeaseRequest, Reply, StateOperation};
use crate::state_storage::{StateCopy, StateEvent};
use crate::wire;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use hathi_dcs::sections::RaftSection;
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, MemberName, Millis,
    PendingCredentials, Record, Renewable, Scope, Status, Timing, Version, ViewBuilder, boottime,
};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// DCS client of one agent, on the embedded store of which this agent is a member.
pub struct RaftStore {
    thread: Arc<RaftThread>,
    prefix: String,
    me: MemberName,
    lease: u64,
    timing: Mutex<Timing>,
    own_writes: Mutex<OwnWrites>,
}

/// State of this client's own writes.
#[derive(Default)]
struct OwnWrites {
    /// The highest log index in an answer. A view that is read as `Watched` is never older.
    index: u64,
    /// Time at which the last successful renewal of the lease was sent, and its ttl in milliseconds.
    last_renewal: Option<(Millis, u64)>,
}

impl RaftStore {
    /// Starts this machine's member of the store, on a thread of its own, and returns once it
    /// listens; it may still be looking for its partners.
    pub async fn start(
        config: RaftConfig,
        scope: Scope,
        me: MemberName,
        timing: Timing,
    ) -> Result<Arc<Self>, StartError> {
        let prefix = scope.prefix();
        let (cluster, config) = (prefix.clone(), RaftConfig { name: me.0.clone(), ..config });
        let thread = hathi_tasks::spawn_blocking(move || RaftThread::start(config, cluster))
            .await
            .map_err(|error| StartError::Runtime(error.to_string()))??;
        *thread.own_leader_key.lock() = Some((format!("{prefix}leader"), me.0.clone()));
        Self::for_thread(Arc::new(thread), prefix, me, timing)
    }

    /// Creates another client on the same member.
    pub(crate) fn for_thread(
        thread: Arc<RaftThread>,
        prefix: String,
        me: MemberName,
        timing: Timing,
    ) -> Result<Arc<Self>, StartError> {
        let lease = wire::random_id().map_err(|error| StartError::Runtime(error.to_string()))?;
        let (timing, own_writes) = (Mutex::new(timing), Mutex::default());
        Ok(Arc::new(Self { thread, prefix, me, lease, timing, own_writes }))
    }

    /// Stops the member, and waits until its port and directory are free. Dropping the client stops the
    /// member, too, without waiting.
    pub async fn shutdown(&self) {
        let thread = self.thread.clone();
        // Fails only by a panic of the thread, which ends anyway.
        let _ = hathi_tasks::spawn_blocking(move || thread.stop()).await;
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn lease_request(&self) -> LeaseRequest {
        let ttl_ms = self.timing.lock().ttl_ms();
        LeaseRequest { id: self.lease, ttl_ms, owner: self.me.0.clone() }
    }

    async fn run(&self, op: StateOperation, by: Deadline) -> Result<Reply, DcsError> {
        let last_renewal = match &op {
            StateOperation::Hold { lease, .. }
            | StateOperation::KeepAlive { lease }
            | StateOperation::Put { lease: Some(lease), .. } => Some((boottime(), lease.ttl_ms)),
            _ => None,
        };
        let work = self.thread.call(by, |node, why| async move { node.write(op, by, &why).await });
        let (index, reply) = work.await?;
        let mut own_writes = self.own_writes.lock();
        own_writes.index = own_writes.index.max(index);
        if let Reply::Done(_) = reply
            && last_renewal.is_some()
        {
            own_writes.last_renewal = last_renewal;
        }
        Ok(reply)
    }

    async fn put(
        &self,
        key: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let op = StateOperation::Put {
            key: self.key(key),
            value,
            cond: condition_of(expect),
            lease: None,
        };
        to_write_result(self.run(op, by).await?, key)
    }

    async fn put_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let key = self.key(&format!("members/{}", self.me));
        let lease = self.lease;
        let same = self.peek(|copy| {
            let entry = copy.machine.keys.get(&key);
            let same = entry.is_some_and(|e| e.value == value && e.lease == Some(lease));
            same && copy.machine.leases.contains_key(&lease)
        });
        let op = if same == Some(true) {
            let lease_request = self.lease_request();
            let timing = *self.timing.lock();
            // Every write is a sync on every member's disk. Half a ttl leaves time for retries.
            let renewal_interval_ms = (timing.ttl_ms() / 2).min(2 * timing.loop_wait_ms()) * 9 / 10;
            let last_renewal = self.own_writes.lock().last_renewal;
            if last_renewal.is_some_and(|(at, ttl)| {
                ttl == lease_request.ttl_ms && boottime().since(at) < renewal_interval_ms
            }) {
                return Ok(());
            }
            StateOperation::KeepAlive { lease: lease_request }
        } else {
            StateOperation::Put {
                key,
                value,
                cond: Condition::Any,
                lease: Some(self.lease_request()),
            }
        };
        self.run(op, by).await.map(drop)
    }

    async fn delete(&self, key: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        let op = StateOperation::Delete { key: self.key(key), cond: condition_of(expect) };
        to_write_result(self.run(op, by).await?, key).map(drop)
    }

    async fn claim_leader(
        &self,
        force: bool,
        renewal: bool,
        by: Deadline,
    ) -> Result<Reply, DcsError> {
        let op = StateOperation::Hold {
            key: self.key("leader"),
            lease: self.lease_request(),
            force,
            renewal,
        };
        self.run(op, by).await
    }

    /// Reads this member's copy of the state. `None` if the member is not in touch with the leader, or if the
    /// copy is older than this client's own writes.
    fn peek<T>(&self, read: impl FnOnce(&StateCopy) -> T) -> Option<T> {
        let written = self.own_writes.lock().index;
        let new_enough = |copy: &StateCopy| copy.applied.map_or(0, |id| id.index) >= written;
        self.thread.peek(|copy| new_enough(copy).then(|| read(copy))).flatten()
    }

    fn is_stored(&self, key: &str, value: &str) -> bool {
        let key = self.key(key);
        let same = |copy: &StateCopy| copy.machine.keys.get(&key).is_some_and(|e| e.value == value);
        self.peek(same).unwrap_or(false)
    }
}

pub(crate) fn condition_of(expect: Expect) -> Condition {
    match expect {
        Expect::Anything => Condition::Any,
        Expect::Absent => Condition::Absent,
        Expect::Version(Version(index)) => Condition::Index(index),
    }
}

/// Returns the version that a write of `key` has left, or the conflict that refused it.
pub(crate) fn to_write_result(reply: Reply, key: &str) -> Result<Version, DcsError> {
    match reply {
        Reply::Done(index) => Ok(Version(index)),
        Reply::Held(_) | Reply::Refused => Err(DcsError::conflict(key)),
    }
}

fn to_lock_result(reply: Reply) -> Result<(), DcsError> {
    match reply {
        Reply::Done(_) => Ok(()),
        Reply::Held(holder) => Err(DcsError::NotOwner { holder: holder.map(MemberName) }),
        Reply::Refused => Err(DcsError::NotOwner { holder: None }),
    }
}

fn view(copy: &StateCopy, prefix: &str) -> ClusterView {
    let mut builder = ViewBuilder::default();
    for (key, entry) in copy.machine.keys.range(prefix.to_owned()..) {
        let Some(key) = key.strip_prefix(prefix) else { break };
        builder.put(key, &entry.value, Version(entry.mod_index));
    }
    ClusterView { store: Some(copy.store_record()), ..builder.build() }
}

#[async_trait]
impl Dcs for RaftStore {
    fn kind(&self) -> &'static str {
        "raft"
    }

    fn set_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
    }

    fn report_silent(&self, member: &MemberName, silent_ms: u64) {
        if let Ok(node) = self.thread.node() {
            leader_check::report_silent(&node, &member.0, silent_ms);
        }
    }

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        if freshness == Freshness::Watched
            && let Some(view) = self.peek(|copy| view(copy, &self.prefix))
        {
            return Ok(view);
        }
        let prefix = self.prefix.clone();
        let work = self.thread.call(by, |node, why| async move {
            node.catch_up(by, &why).await;
            view(&node.state.copy(), &prefix)
        });
        work.await
    }

    /// `Hold` would take the key of another process with this name.
    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        let (key, value) = (self.key("leader"), self.me.0.clone());
        let (cond, lease) = (Condition::Absent, Some(self.lease_request()));
        match self.run(StateOperation::Put { key, value, cond, lease }, by).await? {
            Reply::Done(_) => Ok(()),
            // A renewal succeeds only if an earlier attempt of this process has won the key.
            Reply::Held(_) | Reply::Refused => {
                to_lock_result(self.claim_leader(false, true, by).await?)
            }
        }
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        to_lock_result(self.claim_leader(true, false, by).await?)
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        match self.claim_leader(false, true, by).await? {
            // The key is gone, or on the lease from before an agent restart: acquired in a step of its own.
            Reply::Held(holder) if holder.as_ref().is_none_or(|holder| *holder == self.me.0) => {
                to_lock_result(self.claim_leader(false, false, by).await?)
            }
            reply => to_lock_result(reply),
        }
    }

    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.renew_leader(by).await?;
        let leader = self.load(Freshness::Latest, by).await?.leader;
        let Some(own) = leader.as_ref().filter(|leader| leader.name == self.me) else {
            return Err(DcsError::NotOwner { holder: leader.map(|leader| leader.name) });
        };
        let (key, value) = (self.key("leader"), self.me.0.clone());
        let (cond, lease) = (Condition::Index(own.version.0), Some(self.lease_request()));
        match self.run(StateOperation::Put { key, value, cond, lease }, by).await? {
            Reply::Done(_) => Ok(()),
            // The key was revoked or written meanwhile, so its version is gone as well.
            Reply::Held(_) | Reply::Refused => self.renew_leader(by).await,
        }
    }

    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.delete("leader", Expect::Version(version), by).await
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let first = status.map(|status| (self.key("status"), status.to_wire()));
        let op = StateOperation::Release { key: self.key("leader"), me: self.me.0.clone(), first };
        to_lock_result(self.run(op, by).await?)
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let (key, value) = (record.key(), record.to_wire());
        match record {
            Record::Member(_) => self.put_member(value, by).await.map(|()| Version(0)),
            // The leader offers these records in every cycle, and an idle cluster must write nothing.
            Record::Status(_) | Record::Failsafe(_) if self.is_stored(key, &value) => {
                Ok(Version(0))
            }
            _ => self.put(key, value, expect, by).await,
        }
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        self.delete("initialize", Expect::Anything, by).await
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.delete("sync", expect, by).await
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        self.run(StateOperation::DeletePrefix { prefix: self.prefix.clone() }, by).await.map(drop)
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        // The stream keeps the thread's handle, so that it does not end before its reader.
        let state = (self.thread.events.subscribe(), self.thread.clone(), self.prefix.clone());
        stream::unfold(state, |(mut events, thread, prefix)| async move {
            loop {
                let change = match events.recv().await {
                    Ok(StateEvent::Key(key)) if key == ROSTER_KEY => Some(Change::Store),
                    // A renewal sends no event, so each event of the leader key is a change.
                    Ok(StateEvent::Key(key)) => {
                        key.strip_prefix(&prefix).and_then(|key| Change::of(key, None, Some("")))
                    }
                    Ok(StateEvent::Everything) | Err(RecvError::Lagged(_)) => {
                        Some(Change::Everything)
                    }
                    // Cannot happen, because `thread` holds the sender. Waiting is never wrong.
                    Err(RecvError::Closed) => std::future::pending().await,
                };
                if let Some(change) = change {
                    return Some((change, (events, thread, prefix)));
                }
            }
        })
        .boxed()
    }

    async fn wait_for_removal(&self) -> String {
        let mut removal = self.thread.removal.subscribe();
        // Cannot fail, because `self` holds the sender.
        removal.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }
}

impl Renewable for RaftStore {
    type Config = RaftSection;

    fn prepare_credentials(&self, raft: &RaftSection) -> Result<PendingCredentials, String> {
        self.thread.prepare_credentials(&Credentials::of(raft)).map_err(|why| why.to_string())
    }
}

/// Runs a member without PostgreSQL until `serve`, which gets that member, is done. The member votes and stores data,
/// and never owns a key.
///
/// # Errors
/// Those of [`RaftStore::start`]. After the start, only the removal of this member.
pub async fn run_witness<F: Future<Output = ()>>(
    config: RaftConfig,
    scope: Scope,
    serve: impl FnOnce(Arc<RaftStore>) -> F,
) -> Result<(), StartError> {
    let me = MemberName(config.name.clone());
    let store =
        RaftStore::start(RaftConfig { is_witness: true, ..config }, scope, me, Timing::default())
            .await?;
    let result = tokio::select! {
        () = serve(store.clone()) => Ok(()),
        why = store.wait_for_removal() => Err(StartError::Runtime(why)),
    };
    store.shutdown().await;
    result
}
