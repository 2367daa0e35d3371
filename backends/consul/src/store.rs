//! [`KvStore`] for Consul: reads of all keys, and the state that calls and the watch share.

use crate::credentials::Credentials;
use crate::http::{Agents, ConsulRequest, ConsulResponse, key_path};
use crate::service::Service;
use crate::session::Sessions;
use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hathi_dcs::kv::watch_cache::{self, cluster_views_of, group_views_of, view_of};
use hathi_dcs::kv::{KvDcs, KvStore, OwnWrites, UNKNOWN_REVISION, WatchNotifier};
use hathi_dcs::sections::ConsulSection;
use hathi_dcs::{
    CitusGroup, ClusterView, ClusterViews, DcsError, Deadline, GroupViews, MemberName,
    PendingCredentials, Renewable, Scope, ServerStatus, Timing,
};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A key's value, with its session's ID; empty: no session.
pub(crate) type Entry = watch_cache::KeyValue<String>;
pub(crate) type Keys = BTreeMap<String, Entry>;

/// State that the calls and the watch share.
pub struct ConsulStore {
    pub(crate) agents: Agents,
    scope: Scope,
    pub(crate) prefix: String,
    pub(crate) me: MemberName,
    pub(crate) sessions: Sessions,
    pub(crate) own_writes: OwnWrites<String>,
    pub(crate) service: Service,
}

/// One key as Consul lists it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedKey {
    key: String,
    value: Option<String>,
    modify_index: i64,
    #[serde(default)]
    session: String,
}

/// Returns [`Scope::prefix_of`] without the leading slash that other stores have.
fn prefix_of(scope: &Scope, group: Option<CitusGroup>) -> String {
    scope.prefix_of(group).trim_start_matches('/').to_owned()
}

/// Reads the keys in an answer, by the part after `prefix`. 404 means that there are none.
pub(crate) fn parse_keys(prefix: &str, response: &ConsulResponse) -> Result<Keys, DcsError> {
    if response.status == 404 {
        return Ok(Keys::new());
    }
    let unexpected_answer = |why: String| DcsError::unreachable("consul", 0, why);
    let listed: Vec<ListedKey> = serde_json::from_slice(&response.body)
        .map_err(|why| unexpected_answer(format!("an invalid list of keys: {why}")))?;
    let entries = listed.into_iter().filter_map(|kv| {
        let name = kv.key.strip_prefix(prefix)?.to_owned();
        let bytes = STANDARD.decode(kv.value.unwrap_or_default()).unwrap_or_default();
        let value = String::from_utf8_lossy(&bytes).into_owned();
        Some((name, Entry { value, version: kv.modify_index, lease: kv.session }))
    });
    Ok(entries.collect())
}

impl ConsulStore {
    /// The whole key of a record; `key("")` is the cluster's prefix.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Reads every key with this prefix, as agreed by a majority of the servers. Returns the index of the answer, and the
    /// keys by the part after `base`.
    async fn list(&self, prefix: &str, base: &str, by: Deadline) -> Result<(u64, Keys), DcsError> {
        let path = format!("{}?recurse=1{}", key_path(prefix), self.agents.flags(true));
        let response = self.agents.call(by, &ConsulRequest::get(path)).await?;
        let keys = parse_keys(base, &response)?;
        if keys.is_empty() {
            self.check_read_access(prefix, by).await?;
        }
        Ok((response.index, keys))
    }

    /// Checks the right to read. Consul leaves out of a list what the token may not read, so a missing right
    /// looks like an empty cluster. A read of one key by its name is refused.
    pub(crate) async fn check_read_access(
        &self,
        prefix: &str,
        by: Deadline,
    ) -> Result<(), DcsError> {
        self.read_key(&format!("{prefix}leader"), by).await.map(drop)
    }

    /// Reads the current state of one record.
    pub(crate) async fn read_entry(
        &self,
        name: &str,
        by: Deadline,
    ) -> Result<Option<Entry>, DcsError> {
        self.read_key(&self.key(name), by).await
    }

    async fn read_key(&self, key: &str, by: Deadline) -> Result<Option<Entry>, DcsError> {
        let flags = self.agents.flags(true);
        let path = format!("{}?{}", key_path(key), flags.trim_start_matches('&'));
        let response = self.agents.hedged(by, &ConsulRequest::get(path)).await?;
        Ok(parse_keys("", &response)?.remove(key))
    }

    /// Notes the index of a write of this member; 0 for a deletion, which has none.
    pub(crate) fn record_write(&self, index: u64) {
        let index = i64::try_from(index).unwrap_or(0);
        self.own_writes.record_write(if index == 0 { UNKNOWN_REVISION } else { index });
    }

    /// Notes a key of this member that an attempt without an answer may have written.
    pub(crate) fn record_unconfirmed_write(&self, entry: &Entry) {
        if entry.version > self.own_writes.revision() {
            self.own_writes.record_write(entry.version);
        }
    }
}

/// One cluster in Consul, as one member uses it.
pub type Consul = KvDcs<ConsulStore>;

/// Creates the backend. This uses neither the network nor a file; the first call does. A wrong token is then
/// reported as `Refused`, an unreadable certificate as `NotRetriable`.
pub fn open(config: ConsulSection, scope: Scope, me: MemberName, timing: Timing) -> Arc<Consul> {
    let sessions = Sessions::new(format!("{}-{me}", scope.scope()), timing);
    KvDcs::new(Arc::new(ConsulStore {
        agents: Agents::new(config),
        prefix: prefix_of(&scope, scope.group()),
        own_writes: OwnWrites::new(&me),
        service: Service::new(scope.scope(), &me),
        scope,
        me,
        sessions,
    }))
}

impl Renewable for ConsulStore {
    type Config = ConsulSection;

    fn prepare_credentials(&self, config: &ConsulSection) -> Result<PendingCredentials, String> {
        Ok(self.agents.credentials.prepare(Credentials::read(config)?))
    }
}

#[async_trait]
impl KvStore for ConsulStore {
    type Lease = String;
    const KIND: &'static str = "consul";

    /// Two sessions of at least ten seconds each, in seconds.
    const SHORTEST_TTL: u32 = 20;

    fn own_writes(&self) -> &OwnWrites<String> {
        &self.own_writes
    }

    fn apply_timing(&self, timing: Timing) {
        self.sessions.lease.set_timing(timing);
    }

    fn longest_ttl(&self) -> Option<u32> {
        self.sessions.longest_ttl()
    }

    fn registration_failure(&self) -> Option<String> {
        self.service.lasting_failure()
    }

    /// Reads every key of the cluster, as agreed by a majority of the servers.
    async fn read(&self, by: Deadline) -> Result<ClusterView, DcsError> {
        let before = self.own_writes.write_mark();
        let (index, keys) = self.list(&self.prefix, &self.prefix, by).await?;
        self.own_writes.record_read(before, i64::try_from(index).unwrap_or(0), &keys);
        Ok(view_of(&keys))
    }

    fn scope(&self) -> Option<&Scope> {
        Some(&self.scope)
    }

    async fn read_clusters(&self, by: Deadline) -> Result<ClusterViews, DcsError> {
        let prefix = self.scope.namespace_prefix();
        let prefix = prefix.trim_start_matches('/');
        Ok(cluster_views_of(&self.list(prefix, prefix, by).await?.1))
    }

    async fn read_groups(
        &self,
        only: Option<CitusGroup>,
        by: Deadline,
    ) -> Result<GroupViews, DcsError> {
        let (prefix, base) = (prefix_of(&self.scope, only), prefix_of(&self.scope, None));
        Ok(group_views_of(&self.list(&prefix, &base, by).await?.1))
    }

    async fn watch_once(&self, notifier: &WatchNotifier, was_established: &mut bool) -> String {
        let Err(error) = self.follow_keys(notifier, was_established).await;
        error.to_string()
    }

    async fn servers(&self, by: Deadline) -> Result<Vec<ServerStatus>, DcsError> {
        crate::servers::list(&self.agents, by).await
    }
}
