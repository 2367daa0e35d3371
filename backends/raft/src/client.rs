//! [`Dcs`] for operators' tools: a client of an embedded store without being a member of it.
//!
//! ```text
//! hathi ctl
//!   │ Dcs
//! KvDcs ── RaftClient ──> client_requests ──> any member ──> the leader
//! ```
//! What never enters: a port to listen on, a lease, a vote.

use crate::client_requests::{self, CLIENT, ClientRequest, ClientResponse, MemberReport};
use crate::credentials::{Credentials, Keyring};
use crate::error::StartError;
use crate::local_socket;
use crate::rpc::Caller;
use crate::state_machine::{Command, Reply, RequestId, StateOperation};
use crate::store::{condition_of, to_write_result};
use crate::wire::{self, Hello, WireError};
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hathi_dcs::kv::watch_cache::{KeyValue, differences, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, LeaderKey, OwnWrites, Records, WatchNotifier};
use hathi_dcs::sections::RaftSection;
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, EmbeddedStore, Expect, MemberName, Scope,
    ServerStatus, Status, StoreServer, Timing, Version, boottime,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time for which a member may be silent before the next one is asked beside it.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Pause before a member is asked again that could not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Time limit for connecting to a member, and for its greeting, milliseconds.
const CONNECT_TIMEOUT_MS: u64 = 1_500;
/// Time for which other members may still answer after one has refused this client, milliseconds.
const GRACE_MS: u64 = 2_000;
/// Interval between the reads of a watch.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for each read of a watch, milliseconds.
const POLL_TIMEOUT_MS: u64 = 5_000;

/// Addresses and credentials of an embedded store.
#[derive(Clone)]
pub struct ClientConfig {
    /// `host:port` of members. The first one is asked first, and any one that runs is enough.
    pub addrs: Vec<String>,
    pub credentials: Credentials,
    /// The socket of the first member, if that is on this machine.
    pub socket: Option<PathBuf>,
}

impl ClientConfig {
    /// A client of the members that a section names. Blocks on the disk.
    pub fn of(raft: &RaftSection) -> Self {
        let addrs = raft.members().map(ToString::to_string).collect();
        let socket = Some(local_socket::path(&raft.data_dir)).filter(|it| it.exists());
        Self { addrs, credentials: Credentials::of(raft), socket }
    }
}

/// Creates a client of the embedded store that the agents of `scope` form. The first call connects.
///
/// The client reads, watches and writes records. What only an agent does (the leader lock, the member
/// record, `status` and `failsafe`) is answered with [`DcsError::NotRetriable`]. A watch shows a change within
/// about a second.
///
/// # Errors
/// No address is given, a certificate cannot be used, or the system has no random numbers.
pub fn connect(mut config: ClientConfig, scope: Scope) -> Result<Arc<dyn Dcs>, StartError> {
    let all = config.credentials.clone();
    let postponed = (all.certificate.is_some() && !all.passwords.is_empty()).then_some(all);
    if postponed.is_some() {
        config.credentials.passwords.clear();
    }
    Ok(KvDcs::new(new_client(config, postponed, &scope)?))
}

/// Creates a client that changes the members of the store.
///
/// # Errors
/// As for [`connect`].
pub fn administer(
    config: ClientConfig,
    scope: Scope,
) -> Result<Arc<dyn EmbeddedStore>, StartError> {
    // Its callers find out with it whether the members accept these credentials.
    Ok(new_client(ClientConfig { socket: None, ..config }, None, &scope)?)
}

fn new_client(
    config: ClientConfig,
    postponed: Option<Credentials>,
    scope: &Scope,
) -> Result<Arc<RaftClient>, StartError> {
    if config.addrs.is_empty() {
        return Err(StartError::Runtime("no address of a member is given".to_owned()));
    }
    let client = RaftClient {
        config,
        cluster: scope.prefix(),
        caller: OnceLock::new(),
        postponed: Mutex::new(postponed),
        preferred_index: AtomicUsize::new(0),
        id: wire::random_id().map_err(|error| StartError::Runtime(error.to_string()))?,
        commands: AtomicU64::new(0),
        own_writes: OwnWrites::new(&MemberName::from(CLIENT)),
    };
    if client.config.socket.is_none() {
        client.caller()?;
    }
    Ok(Arc::new(client))
}

struct RaftClient {
    config: ClientConfig,
    cluster: String,
    /// Made for the first request that goes through the network.
    caller: OnceLock<Caller>,
    /// All credentials, as long as the certificate has been enough. To stretch a password costs ten times as much as
    /// the rest of a command.
    postponed: Mutex<Option<Credentials>>,
    /// Index of the address that answered last. It is asked first.
    preferred_index: AtomicUsize,
    /// Random number that marks the commands of this client.
    id: u64,
    commands: AtomicU64,
    /// The record of own writes, which stays empty because every read asks the members.
    own_writes: OwnWrites<()>,
}

/// Error for a record that belongs to an agent.
fn for_agents_only(key: &str) -> DcsError {
    let why =
        format!("only an agent writes the key {key:?}, and this client is an operator's tool");
    DcsError::NotRetriable { store: DcsError::EMBEDDED.to_owned(), why }
}

/// Error for an answer to another request than this client's. No member gives one.
fn unexpected() -> DcsError {
    DcsError::unreachable(DcsError::EMBEDDED, 0, "an unexpected answer")
}

/// Returns the error if it is of no use to ask this member again.
fn refusal(store: String, tried_ms: u64, error: &WireError) -> Option<DcsError> {
    match error {
        WireError::Credentials(why) | WireError::NoMember(why) | WireError::Refused(why) => {
            Some(DcsError::Refused { store, why: why.clone() })
        }
        WireError::TooLarge(_) => Some(DcsError::NotRetriable { store, why: error.to_string() }),
        WireError::Foreign => Some(DcsError::unreachable(store, tried_ms, error)),
        WireError::Io(_) | WireError::Malformed | WireError::Timeout => None,
    }
}

impl RaftClient {
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.cluster)
    }

    fn caller(&self) -> Result<&Caller, StartError> {
        if let Some(caller) = self.caller.get() {
            return Ok(caller);
        }
        let (cluster, from) = (self.cluster.clone(), CLIENT.to_owned());
        let keyring = Keyring::new(&self.config.credentials, &cluster, &self.config.addrs)?;
        Ok(self.caller.get_or_init(|| Caller {
            cluster,
            from,
            keyring,
            timeout_ms: CONNECT_TIMEOUT_MS,
        }))
    }

    /// Sends a request to one member, once.
    async fn send(
        &self,
        addr: &String,
        request: &ClientRequest,
    ) -> Result<ClientResponse, WireError> {
        if let Some(socket) = &self.config.socket
            && self.config.addrs.first() == Some(addr)
            && let Some(conn) =
                local_socket::connect(socket, &Hello::new(&self.cluster, CLIENT, addr)).await
        {
            return client_requests::exchange(conn?, request).await;
        }
        let caller = self.caller().map_err(|why| WireError::Refused(why.to_string()))?;
        client_requests::request(addr, caller, request).await
    }

    /// Stretches the postponed passwords, which blocks. If that fails, the members refuse this client.
    fn add_passwords(&self) {
        if let Some(all) = self.postponed.lock().take()
            && let Ok(Caller { keyring, cluster, .. }) = self.caller()
            && let Ok(pending) = keyring.prepare(&all, cluster)
        {
            pending.apply();
        }
    }

    /// Asks the members until one has answered. The first one is asked alone for a moment; then the others are
    /// asked beside it, one after the other. So a dead or frozen member costs little time.
    async fn request(
        &self,
        request: &ClientRequest,
        by: Deadline,
    ) -> Result<ClientResponse, DcsError> {
        let started_at = boottime();
        // No other member may answer these.
        let is_for_first = matches!(
            request,
            ClientRequest::ReadOwnCopy | ClientRequest::Recover | ClientRequest::SetPasswords(_)
        );
        let count = if is_for_first { 1 } else { self.config.addrs.len() };
        let failures = Mutex::new(vec![WireError::Timeout.to_string(); count]);
        let members = self.config.addrs.iter().take(count).enumerate().cycle();
        let members = members.skip(self.preferred_index.load(Ordering::Relaxed)).take(count);
        let mut attempts: FuturesUnordered<_> = (0_u32..)
            .zip(members)
            .map(|(turn, member)| {
                self.request_from_member(member, turn * HEDGE_DELAY, request, &failures)
            })
            .collect();
        let (mut refused, mut end) = (None, by);
        while let Ok(Some(result)) = timeout(end.left(), attempts.next()).await {
            match result {
                Ok(response) => return Ok(response),
                Err(error) => {
                    refused.get_or_insert(error);
                    end = end.earlier(Deadline::in_ms(GRACE_MS));
                }
            }
        }
        Err(refused.unwrap_or_else(|| {
            let failures = failures.lock();
            let each = self.config.addrs.iter().zip(failures.iter());
            let each: Vec<_> = each.map(|(addr, why)| format!("{addr}: {why}")).collect();
            DcsError::unreachable(DcsError::EMBEDDED, boottime().since(started_at), each.join("; "))
        }))
    }

    /// Asks one member, after a delay, until it has answered or refused.
    async fn request_from_member(
        &self,
        (index, addr): (usize, &String),
        delay: Duration,
        request: &ClientRequest,
        failures: &Mutex<Vec<String>>,
    ) -> Result<ClientResponse, DcsError> {
        let started_at = boottime();
        let store = || format!("the store at {addr}");
        sleep(delay).await;
        loop {
            let lacks_passwords = self.postponed.lock().is_some();
            let why = match self.send(addr, request).await {
                Err(WireError::Credentials(_) | WireError::NoMember(_)) if lacks_passwords => {
                    self.add_passwords();
                    continue;
                }
                Ok(ClientResponse::No(why)) => why,
                Ok(ClientResponse::Never(why)) => {
                    return Err(DcsError::NotRetriable { store: store(), why });
                }
                Ok(ClientResponse::OtherCluster(cluster)) => {
                    let why = format!("it belongs to {cluster:?}, not to {:?}", self.cluster);
                    return Err(DcsError::Refused { store: store(), why });
                }
                Ok(response) => {
                    self.preferred_index.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => match refusal(store(), boottime().since(started_at), &error) {
                    Some(refusal) => return Err(refusal),
                    None => error.to_string(),
                },
            };
            if let Some(last) = failures.lock().get_mut(index) {
                *last = why;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Asks each of these members once, for at most half of the time that is left.
    async fn reports(
        &self,
        addrs: Vec<String>,
        by: Deadline,
    ) -> BTreeMap<String, Result<MemberReport, String>> {
        // A witness has no certificate, and the time for a password must not pass for its silence.
        self.add_passwords();
        let limit = (by.left() / 2).min(Duration::from_millis(2 * CONNECT_TIMEOUT_MS));
        let requests = addrs.into_iter().map(|addr| async move {
            let response = self.send(&addr, &ClientRequest::Report);
            let report = match wire::within(limit, response).await {
                Ok(ClientResponse::Report(report)) => Ok(report),
                Ok(ClientResponse::No(why) | ClientResponse::Never(why)) => Err(why),
                Ok(ClientResponse::OtherCluster(cluster)) => {
                    Err(format!("it belongs to {cluster:?}"))
                }
                Ok(_) => Err("an unexpected answer".to_owned()),
                Err(why) => Err(why.to_string()),
            };
            (addr, report)
        });
        hathi_tasks::join_all(requests).await.into_iter().collect()
    }

    /// Reads all keys of the cluster, by `Read` or `ReadOwnCopy`.
    async fn keys(
        &self,
        read: ClientRequest,
        by: Deadline,
    ) -> Result<BTreeMap<String, KeyValue<()>>, DcsError> {
        let keys = match self.request(&read, by).await? {
            ClientResponse::Keys { keys, more: _ } => keys,
            _ => return Err(unexpected()),
        };
        let keys = keys.into_iter().map(|key| {
            let version = i64::try_from(key.mod_index).unwrap_or(i64::MAX);
            (key.name, KeyValue { value: key.value, version, lease: () })
        });
        Ok(keys.collect())
    }

    /// Writes a command. All attempts have the same identity, so it is applied once.
    async fn write(&self, op: StateOperation, by: Deadline) -> Result<Reply, DcsError> {
        let number = self.commands.fetch_add(1, Ordering::Relaxed);
        let command = Command { id: RequestId(self.id, number), op };
        match self.request(&ClientRequest::Write(command), by).await? {
            ClientResponse::Written(reply) => Ok(reply),
            _ => Err(unexpected()),
        }
    }
}

#[async_trait]
impl LeaderKey for RaftClient {
    async fn acquire(&self, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }

    async fn take(&self, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }

    async fn renew(&self, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }

    async fn rewrite(&self, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }

    async fn revoke(&self, _version: Version, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }

    async fn release(&self, _status: Option<&Status>, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("leader"))
    }
}

#[async_trait]
impl Records for RaftClient {
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        if matches!(name, "status" | "failsafe") {
            return Err(for_agents_only(name));
        }
        let op = StateOperation::Put {
            key: self.key(name),
            value,
            cond: condition_of(expect),
            lease: None,
        };
        to_write_result(self.write(op, by).await?, name)
    }

    async fn set_member(&self, _value: String, _by: Deadline) -> Result<(), DcsError> {
        Err(for_agents_only("members/..."))
    }

    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        self.set("initialize", String::new(), Expect::Absent, by).await.map(drop)
    }

    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        let op = StateOperation::Delete { key: self.key(name), cond: condition_of(expect) };
        to_write_result(self.write(op, by).await?, name).map(drop)
    }

    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.write(StateOperation::DeletePrefix { prefix: self.key("") }, by).await.map(drop)
    }
}

#[async_trait]
impl KvStore for RaftClient {
    type Lease = ();
    const KIND: &'static str = "raft";

    fn own_writes(&self) -> &OwnWrites<()> {
        &self.own_writes
    }

    /// Does nothing: this client has no lease.
    fn apply_timing(&self, _timing: Timing) {}

    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        Ok(view_of(&self.keys(ClientRequest::Read, by).await?))
    }

    /// Lists the members as the leader knows them, or else the member with the newest log; before the store has
    /// begun, the configured ones.
    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        let mut reports = self.reports(self.config.addrs.clone(), by).await;
        let store_id =
            self.config.addrs.iter().find_map(|addr| reports.get(addr)?.as_ref().ok()?.store_id);
        let reject_other_stores = |reports: &mut BTreeMap<String, Result<MemberReport, String>>| {
            let is_other = |report: &MemberReport| {
                report.store_id.is_some() && store_id.is_some() && report.store_id != store_id
            };
            for report in reports.values_mut().filter(|report| report.as_ref().is_ok_and(is_other))
            {
                *report =
                    Err("it belongs to another store of this name, and may have a second primary"
                        .to_owned());
            }
        };
        reject_other_stores(&mut reports);
        let listed = |reports: &BTreeMap<String, Result<MemberReport, String>>| {
            let best = reports
                .values()
                .flatten()
                .max_by_key(|it| (it.is_leader, it.obstacle.is_none(), it.last_entry));
            best.map(|report| report.store.servers.clone())
        };
        let Some(known) = listed(&reports) else {
            let each = reports
                .iter()
                .filter_map(|(addr, report)| Some(format!("{addr}: {}", report.as_ref().err()?)));
            let why = Vec::from_iter(each).join("; ");
            return Err(DcsError::unreachable(DcsError::EMBEDDED, 0, why));
        };
        let others = known
            .into_iter()
            .map(|server| server.address)
            .filter(|addr| !reports.contains_key(addr));
        reports.append(&mut self.reports(others.collect(), by).await);
        reject_other_stores(&mut reports);
        let mut servers = listed(&reports).unwrap_or_default();
        if servers.is_empty() {
            let configured = |addr: &String| StoreServer {
                name: addr.clone(),
                address: addr.clone(),
                is_voter: true,
                ..StoreServer::default()
            };
            servers.extend(self.config.addrs.iter().map(configured));
        }
        let status = |server: StoreServer| match reports.get(&server.address).cloned() {
            Some(Ok(report)) if report.name == server.name || server.name == server.address => {
                ServerStatus {
                    server: StoreServer { name: report.name, ..server },
                    error: None,
                    is_leader: report.is_leader,
                    uncompacted_revisions: None,
                    log_index: report.last_entry.map(|(_, index)| index),
                    obstacle: report.obstacle,
                }
            }
            Some(Ok(other)) => ServerStatus {
                server,
                error: Some(format!("{} has its address", other.name)),
                ..ServerStatus::default()
            },
            Some(Err(why)) => ServerStatus { server, error: Some(why), ..ServerStatus::default() },
            None => ServerStatus { server, error: Some("not asked".into()), ..Default::default() },
        };
        Ok(servers.into_iter().map(status).collect())
    }

    /// Reads all keys again and again, and reports what differs.
    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        let mut previous = None;
        loop {
            let keys = match self.keys(ClientRequest::Read, Deadline::in_ms(POLL_TIMEOUT_MS)).await
            {
                Ok(keys) => keys,
                Err(error) => return error.to_string(),
            };
            *was_established = true;
            let changes = match &previous {
                None => vec![Change::Everything],
                Some(previous) => differences(previous, &keys),
            };
            changes.into_iter().for_each(|change| notifier.send(change));
            previous = Some(keys);
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[async_trait]
impl EmbeddedStore for RaftClient {
    async fn remove_member(&self, server: &StoreServer, by: Deadline) -> Result<(), DcsError> {
        self.request(&ClientRequest::Remove(server.clone()), by).await.map(drop)
    }

    async fn load_own_copy(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        Ok(view_of(&self.keys(ClientRequest::ReadOwnCopy, by).await?))
    }

    async fn recover(&self, by: Deadline) -> Result<(), DcsError> {
        self.request(&ClientRequest::Recover, by).await.map(drop)
    }

    async fn set_witness_passwords(
        &self,
        passwords: &[String],
        by: Deadline,
    ) -> Result<(), DcsError> {
        self.request(&ClientRequest::SetPasswords(passwords.to_vec()), by).await.map(drop)
    }
}
