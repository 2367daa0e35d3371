//! The connection to the writable server, and calls under one deadline.

use crate::config::Credentials;
use crate::failover_safety::{FailoverSafety, ServerInfo};
use crate::sentinel::{ReplicaCounts, Sentinel, SentinelError, reset_advice};
use crate::transport::RedisTransport;
use hathi_dcs::kv::RetryBackoff;
use hathi_dcs::sections::RedisSection;
use hathi_dcs::{ActiveCredentials, DcsError, Deadline, ServerStatus, boottime};
use parking_lot::Mutex as StdMutex;
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, Script, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;

const STORE_SCRIPT: &str = include_str!("store.lua");
/// Shortest time limit of one attempt, unless the deadline is nearer. With much time left, the limit is half
/// of that time.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time limit for the replicas, before the write is tried again.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Time for which the key of a probe exists, seconds.
const PROBE_S: u64 = 60;

/// Answer of the script.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ScriptReply {
    /// Done. Holds the revision.
    Done(i64),
    /// The condition was not met. Holds the record's value and revision.
    Mismatch(String, i64),
    Nothing,
    /// Answer to a read of all keys.
    All(Vec<Value>),
}

/// A reply. `was_retried`: an earlier attempt of the same call may have been carried out.
pub(crate) struct RedisResponse {
    pub reply: ScriptReply,
    pub was_retried: bool,
}

/// Reason why an attempt has no answer.
enum RequestError {
    /// The request may have been carried out, or not.
    Unknown(String),
    /// The request was not carried out. Another server may do so, or the same server later.
    NotNow(String),
    Final(DcsError),
}

pub(crate) struct Servers {
    config: RedisSection,
    pub credentials: ActiveCredentials<Credentials>,
    prefix: String,
    script: Script,
    pub safety: FailoverSafety,
    current: AtomicUsize,
    /// The server that Sentinel named last.
    sentinel_master: StdMutex<Option<(String, u16)>>,
    replica_counts: StdMutex<ReplicaCounts>,
    connection: Mutex<Option<Connection>>,
}

/// Connection to a server that was the writable one when the connection began.
#[derive(Clone)]
pub(crate) struct Connection {
    redis: MultiplexedConnection,
    identity: String,
    /// Number of replicas that must have a write.
    replicas: u32,
    /// Those with which it logged in.
    credentials: Arc<Credentials>,
}

pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::SimpleString(text) => text.clone(),
        Value::Int(number) => number.to_string(),
        _ => String::new(),
    }
}

pub(crate) fn number(value: &Value) -> i64 {
    match value {
        Value::Int(number) => *number,
        other => text(other).parse().unwrap_or(0),
    }
}

fn parse_reply(value: Value, load: bool) -> Option<ScriptReply> {
    let Value::Array(parts) = value else { return None };
    if load {
        return Some(ScriptReply::All(parts));
    }
    match (parts.first().map(number)?, parts.get(1), parts.get(2)) {
        (1, Some(revision), _) => Some(ScriptReply::Done(number(revision))),
        (0, Some(value), Some(revision)) => {
            Some(ScriptReply::Mismatch(text(value), number(revision)))
        }
        (2, ..) => Some(ScriptReply::Nothing),
        _ => None,
    }
}

impl Servers {
    /// `prefix` is the beginning of all keys of the cluster. Its scope is in braces, so that all keys are in one slot.
    pub fn new(config: RedisSection, prefix: String) -> Self {
        let first = config.clone();
        Self {
            credentials: ActiveCredentials::new(move || Credentials::read(&first)),
            replica_counts: StdMutex::new(ReplicaCounts::new(
                config.sentinels.as_ref().map_or(0, |all| all.hosts.len()),
            )),
            config,
            prefix,
            script: Script::new(STORE_SCRIPT),
            safety: FailoverSafety::default(),
            current: AtomicUsize::new(0),
            sentinel_master: StdMutex::new(None),
            connection: Mutex::new(None),
        }
    }

    pub fn channel(&self) -> String {
        format!("{}:changed", self.prefix)
    }

    fn host(&self) -> (String, u16) {
        let index = self.current.load(Ordering::Relaxed);
        let hosts = self.config.sentinels.as_ref().map_or(&self.config.hosts, |all| &all.hosts);
        let sentinel_master = self.sentinel_master.lock().clone();
        if let Some(sentinel_master) = sentinel_master {
            return sentinel_master;
        }
        let host = hosts.get(index % hosts.len().max(1));
        host.map_or_else(|| ("127.0.0.1".to_owned(), 6379), |it| (it.host.clone(), it.port))
    }

    pub fn store(&self) -> String {
        let (host, port) = self.host();
        format!("redis {host}:{port}")
    }

    pub fn unreachable(&self, tried_ms: u64, why: impl ToString) -> DcsError {
        DcsError::unreachable(self.store(), tried_ms, why)
    }

    fn current_credentials(&self) -> Result<Arc<Credentials>, DcsError> {
        self.credentials.get().map_err(|why| DcsError::NotRetriable { store: self.store(), why })
    }

    pub fn transport(&self) -> Result<RedisTransport, DcsError> {
        let (host, port) = self.host();
        Ok(self.current_credentials()?.transport(&host, port))
    }

    /// Asks Sentinel for the writable server, if there are Sentinels. Returns how many replicas make a majority with it.
    async fn locate_master(&self, credentials: &Credentials) -> Result<u32, RequestError> {
        let Some(sentinels) = &self.config.sentinels else { return Ok(0) };
        let index = self.current.load(Ordering::Relaxed);
        let ask = async {
            Sentinel::connect(sentinels, credentials, index, MIN_ATTEMPT_TIMEOUT)
                .await?
                .find_master()
                .await
        };
        let (server, replicas) = ask.await.map_err(|why| match why {
            SentinelError::NotNow(why) => RequestError::NotNow(why),
            SentinelError::Failed(error) => self.classify_error(&error, false),
        })?;
        *self.sentinel_master.lock() = Some(server);
        Ok(self.replica_counts.lock().record(index, replicas))
    }

    /// Returns the servers as the first Sentinel that answers sees them; none without such a Sentinel.
    pub async fn list(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        let Some(sentinels) = &self.config.sentinels else { return Ok(Vec::new()) };
        let (credentials, first) =
            (self.current_credentials()?, self.current.load(Ordering::Relaxed));
        for index in first..first + sentinels.hosts.len() {
            let ask = async {
                Sentinel::connect(sentinels, &credentials, index, MIN_ATTEMPT_TIMEOUT)
                    .await?
                    .list_servers()
                    .await
            };
            if let Ok(Ok(servers)) = timeout(by.left() / 2, ask).await {
                return Ok(servers);
            }
        }
        Ok(Vec::new())
    }

    async fn connect(&self) -> Result<Connection, RequestError> {
        let credentials = self.current_credentials().map_err(RequestError::Final)?;
        let mut replicas = self.locate_master(&credentials).await?.max(self.config.replicas);
        let transport =
            self.transport().map_err(RequestError::Final)?.connect(MIN_ATTEMPT_TIMEOUT, None).await;
        let mut connection = transport.map_err(|error| self.classify_error(&error, false))?;
        let info = redis::cmd("INFO").query_async::<String>(&mut connection).await;
        let server = ServerInfo::parse(&info.map_err(|error| self.classify_error(&error, false))?);
        let unusable = |why| Err(RequestError::Final(DcsError::not_retriable(self.store(), why)));
        if server.is_cluster {
            return unusable(
                "Redis Cluster is not supported; name a server with cluster-enabled no, or its Sentinels".to_owned(),
            );
        }
        if !server.writable {
            return Err(RequestError::NotNow("it is a replica, or still loading".to_owned()));
        }
        if let Some(rule) = &server.evicts {
            return unusable(format!(
                "maxmemory-policy is {rule}: the lock could be thrown away when memory is full; \
                 set it to noeviction"
            ));
        }
        if self.config.sentinels.is_some() {
            // For a moment after a reset, Sentinel knows no replica.
            replicas = replicas.max(server.replicas.div_ceil(2));
        }
        self.safety.record_connection(&server);
        let mut connection =
            Connection { redis: connection, identity: server.identity, replicas, credentials };
        if !self.safety.knows_primary_since(&connection.identity) {
            self.probe(&mut connection).await?;
        }
        Ok(connection)
    }

    fn classify_error(&self, error: &RedisError, sent: bool) -> RequestError {
        let why = error.to_string();
        let refused = matches!(error.kind(), ErrorKind::AuthenticationFailed)
            || error.code().is_some_and(|code| ["NOAUTH", "WRONGPASS", "NOPERM"].contains(&code));
        if refused {
            return RequestError::Final(DcsError::Refused { store: self.store(), why });
        }
        match error.code() {
            Some("READONLY" | "LOADING" | "MASTERDOWN" | "CLUSTERDOWN" | "NOREPLICAS" | "OOM")
            | Some("BUSY" | "TRYAGAIN" | "MISCONF" | "UNKILLABLE") => RequestError::NotNow(why),
            Some(_) if !error.is_io_error() => {
                RequestError::Final(DcsError::NotRetriable { store: self.store(), why })
            }
            _ if sent => RequestError::Unknown(why),
            _ => RequestError::NotNow(why),
        }
    }

    /// Waits until enough replicas have what this connection wrote before.
    async fn wait_for_replicas(&self, connection: &mut Connection) -> Result<(), RequestError> {
        let required = i64::from(connection.replicas);
        if required > 0 {
            let wait =
                redis::cmd("WAIT").arg(required).arg(REPLICA_TIMEOUT.as_millis() as u64).to_owned();
            let confirmed: i64 = wait
                .query_async(&mut connection.redis)
                .await
                .map_err(|error| self.classify_error(&error, true))?;
            if confirmed < required {
                let sentinels = self
                    .config
                    .sentinels
                    .as_ref()
                    .filter(|_| connection.replicas > self.config.replicas);
                let advice =
                    sentinels.map(|it| format!(" ({})", reset_advice(it))).unwrap_or_default();
                return Err(RequestError::Unknown(format!(
                    "{confirmed} of {required} replicas have it{advice}"
                )));
            }
        }
        self.safety.record_replicated_write(&connection.identity);
        Ok(())
    }

    /// Writes something that changes nothing, and waits until enough replicas have it. The key vanishes by
    /// itself, so that a tool that only reads leaves nothing.
    async fn probe(&self, connection: &mut Connection) -> Result<(), RequestError> {
        let key = format!("{}:probe", self.prefix);
        let set = redis::cmd("SET").arg(key).arg("").arg("EX").arg(PROBE_S).to_owned();
        let result = set.query_async::<()>(&mut connection.redis).await;
        result.map_err(|error| self.classify_error(&error, true))?;
        self.wait_for_replicas(connection).await
    }

    async fn attempt(
        &self,
        mut connection: Connection,
        args: &[String],
    ) -> Result<ScriptReply, RequestError> {
        let load = args.first().is_some_and(|op| op == "load");
        if load && connection.replicas > 0 {
            // A read proves nothing, because this server may have been replaced.
            self.probe(&mut connection).await?;
        }
        let mut call = self.script.key(&self.prefix);
        for arg in args {
            call.arg(arg.as_str());
        }
        let value = call.invoke_async::<Value>(&mut connection.redis).await;
        let value = value.map_err(|error| self.classify_error(&error, true))?;
        let value_text = format!("{value:?}");
        let reply = parse_reply(value, load);
        let reply = reply
            .ok_or_else(|| RequestError::Unknown(format!("an unexpected answer: {value_text}")))?;
        if !load {
            self.wait_for_replicas(&mut connection).await?;
        }
        Ok(reply)
    }

    /// Runs the script on the writable server until it answers or `by` has passed.
    pub async fn call(&self, by: Deadline, args: &[&str]) -> Result<RedisResponse, DcsError> {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        self.call_on(by, |_| Ok(args.clone())).await
    }

    /// Like `call`, with arguments that depend on the server of each attempt. `arguments` gets a function that
    /// returns, for a ttl, how long that server must still be waited for, both in milliseconds.
    pub async fn call_on(
        &self,
        by: Deadline,
        arguments: impl Fn(&dyn Fn(u64) -> u64) -> Result<Vec<String>, DcsError>
        + Send
        + std::marker::Sync,
    ) -> Result<RedisResponse, DcsError> {
        let started_at = boottime();
        let mut backoff = RetryBackoff::default();
        let (mut first, mut last) = (String::new(), "no time to ask".to_owned());
        let mut was_retried = false;
        loop {
            let left = by.left();
            if left.is_zero() {
                break;
            }
            let limit = left.min((left / 2).max(MIN_ATTEMPT_TIMEOUT));
            let attempt = async {
                let mut slot = self.connection.lock().await;
                let connection = match &*slot {
                    Some(connection) => connection.clone(),
                    None => slot.insert(self.connect().await?).clone(),
                };
                drop(slot);
                let untrusted_ms =
                    |ttl_ms| self.safety.untrusted_for_ms(&connection.identity, ttl_ms);
                let args = arguments(&untrusted_ms).map_err(RequestError::Final)?;
                let used = connection.credentials.clone();
                match self.attempt(connection, &args).await {
                    // The next attempt has a new connection, which logs in with the credentials in force. The refused
                    // command may have been the wait after a write.
                    Err(RequestError::Final(DcsError::Refused { why, .. }))
                        if self.credentials.is_outdated(&used) =>
                    {
                        Err(RequestError::Unknown(why))
                    }
                    outcome => outcome,
                }
            };
            let error = match timeout(limit, attempt).await {
                Ok(Ok(reply)) => return Ok(RedisResponse { reply, was_retried }),
                Ok(Err(error)) => error,
                Err(_elapsed) => {
                    RequestError::Unknown(format!("no answer within {} ms", limit.as_millis()))
                }
            };
            let why = match error {
                RequestError::Final(error) => return Err(error),
                RequestError::NotNow(why) => why,
                RequestError::Unknown(why) => {
                    was_retried = true;
                    // The first attempt that may have been carried out matters more than later errors.
                    if first.is_empty() {
                        first.clone_from(&why);
                    }
                    why
                }
            };
            last = why;
            self.switch_server(by).await;
            let Some(wait) = backoff.next(by, None) else { break };
            tokio::time::sleep(wait).await;
        }
        let why = if first.is_empty() { last } else { format!("{first}; then {last}") };
        Err(self.unreachable(boottime().since(started_at), why))
    }

    /// Makes the next call search for the writable server again, beginning with the next one.
    async fn switch_server(&self, by: Deadline) {
        if let Ok(mut slot) = timeout(by.left(), self.connection.lock()).await {
            *slot = None;
            *self.sentinel_master.lock() = None;
            self.current.fetch_add(1, Ordering::Relaxed);
        }
    }
}
