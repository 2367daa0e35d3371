//! The active configuration: the local file under the dynamic document, and the effects of a
//! change.

mod cache_file;
#[cfg(test)]
mod changes_test;
mod conversions;
mod inspection;
mod lease_limits;
mod reload;

pub use cache_file::{document_at_start, read_first_document};
pub use conversions::ha_settings;
pub use inspection::DocumentIssues;
pub use lease_limits::{LeaseLimits, watchdog_settings};

use async_trait::async_trait;
use conversions::url_in_force;
use hathi_api::ApiHandle;
use hathi_config::{self as config, Local};
use hathi_dcs::{Dcs, Timing};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::ha_settings::HaSettings;
use hathi_model::ports::Configuration;
use hathi_model::settings::ConfigSource;
use hathi_postgres::{LocalPostgres, PostgresSettings};
use hathi_watchdog::KernelWatchdog;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Called with the settings that have just come into force.
type OnConfigChange = Box<dyn Fn(Arc<HaSettings>) + Send + Sync>;

/// Applies the sections `log` and `ctl` of a file that was read again. On an error nothing changes.
pub type OnReload = Box<dyn Fn(&Local) -> Result<(), String> + Send + Sync>;

pub struct StartConfig {
    /// The file or directory that was loaded; `None`: only the environment.
    pub path: Option<PathBuf>,
    /// The environment, which a reload merges again.
    pub environment: config::Environment,
    pub local: Local,
    pub dynamic: Map<String, Value>,
    /// The source of `dynamic`.
    pub source: ConfigSource,
    /// The result of `local` and `dynamic`.
    pub settings: config::Settings,
    /// The addresses that pg_hba.conf admits as members'.
    pub member_addresses: BTreeSet<IpAddr>,
}

/// The parts of the agent that get each change of the configuration.
pub struct ConfigConsumers {
    pub dcs: Arc<dyn Dcs>,
    pub store_credentials: Arc<hathi_stores::StoreCredentials>,
    pub postgres: LocalPostgres,
    pub api: ApiHandle,
    pub watchdog: Arc<KernelWatchdog>,
    pub on_change: OnConfigChange,
    pub on_reload: OnReload,
}

struct ActiveState {
    local: Local,
    dynamic: Map<String, Value>,
    /// The source of `dynamic`.
    source: ConfigSource,
    leases: LeaseLimits,
    /// The settings that the document asks for. The `ttl` in force can differ: the members have to
    /// agree on it, and the DCS has to support it.
    configured: config::Settings,
    settings: Arc<HaSettings>,
    /// The host at which the other members reach PostgreSQL.
    published_host: String,
    /// The content of the cache file.
    cached: Option<Map<String, Value>>,
    /// A task ran at the last update of the cache.
    had_task: bool,
}

/// The agent's implementation of the port [`Configuration`].
pub struct ActiveConfig {
    state: Mutex<ActiveState>,
    /// Held while the cache file is written.
    cache_writer: Mutex<()>,
    member_addresses: Mutex<BTreeSet<IpAddr>>,
    /// Notified when `postgresql.pg_hba_members` has changed.
    pub member_lines_changed: tokio::sync::Notify,
    path: Option<PathBuf>,
    environment: config::Environment,
    consumers: ConfigConsumers,
}

/// Keeps the old section `standby_cluster` if the new one names no remote cluster. A standby
/// cluster ends when its section is removed, not when the section is incomplete: a typo must
/// neither promote the cluster nor make it lose its upstream. Everything else in the new document
/// comes into force. `None`: the new document can be used as it is.
fn with_previous_standby_cluster(
    old: &Map<String, Value>,
    new: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    const SECTION: &str = "standby_cluster";
    let names_remote = |document: &Map<String, Value>| {
        document.get(SECTION).is_some_and(Value::is_object)
            && ClusterSettings::of(document).standby_cluster.is_some()
    };
    let previous = old.get(SECTION).filter(|_| names_remote(old))?;
    let has_section = new.get(SECTION).is_some_and(|section| !section.is_null());
    (has_section && !names_remote(new)).then(|| {
        let mut corrected = new.clone();
        corrected.insert(SECTION.to_owned(), previous.clone());
        corrected
    })
}

impl ActiveConfig {
    /// Starts with a configuration that the consumers have already.
    pub fn new(start: StartConfig, consumers: ConfigConsumers) -> Self {
        let StartConfig { local, dynamic, source, settings: configured, .. } = start;
        for error in &configured.slot_errors {
            tracing::warn!("{error}");
        }
        let leases = LeaseLimits::of(&*consumers.dcs);
        let agent = consumers.postgres.data_dir.agent_id();
        let settings = Arc::new(ha_settings(&local, &configured, leases, source, agent));
        let state = ActiveState {
            published_host: local.postgresql.connect_address.host.clone(),
            local,
            dynamic,
            source,
            leases,
            configured,
            settings,
            cached: None,
            had_task: false,
        };
        Self {
            state: Mutex::new(state),
            cache_writer: Mutex::default(),
            member_addresses: Mutex::new(start.member_addresses),
            member_lines_changed: Default::default(),
            path: start.path,
            environment: start.environment,
            consumers,
        }
    }

    /// True if `postgresql.pg_hba_members` has lines.
    pub fn admits_members(&self) -> bool {
        !self.state.lock().configured.postgresql.pg_hba_members.is_empty()
    }

    /// Returns the section `backup` of the file that is in force.
    pub fn backup_section(&self) -> Option<Arc<config::BackupSection>> {
        self.state.lock().local.backup.clone()
    }

    /// Returns the files with certificates that the configuration in force names.
    pub fn certificate_files(&self) -> Vec<config::CertificateFile> {
        let state = self.state.lock();
        config::node_certificate_files(&state.local, &state.configured.postgresql.parameters)
    }

    pub fn member_addresses(&self) -> BTreeSet<IpAddr> {
        self.member_addresses.lock().clone()
    }

    /// Admits these members in pg_hba.conf from now on.
    pub async fn set_member_addresses(&self, addresses: BTreeSet<IpAddr>) {
        if std::mem::replace(&mut *self.member_addresses.lock(), addresses.clone()) == addresses {
            return;
        }
        let of_postgres = {
            let state = self.state.lock();
            PostgresSettings::with_members(&state.local, &state.configured, &addresses)
        };
        self.consumers.postgres.set_settings(Arc::new(of_postgres));
        // A failure is a problem of the member, and the next observation tries again.
        let _ = self.consumers.postgres.config_files.apply_configuration().await;
    }

    /// Hands a configuration to all consumers but the REST server.
    async fn put_in_force(
        &self,
        local: Local,
        dynamic: Map<String, Value>,
        source: ConfigSource,
        settings: &config::Settings,
    ) -> Result<(), String> {
        let logged = self.state.lock().configured.slot_errors.clone();
        for error in settings.slot_errors.iter().filter(|error| !logged.contains(error)) {
            tracing::warn!("{error}");
        }
        let mut leases = self.state.lock().leases;
        if self.state.lock().configured.requested_timing.ttl != settings.requested_timing.ttl {
            // After a change of `ttl`, the DCS reports again what it supports.
            leases.longest = None;
        }
        let agent = self.consumers.postgres.data_dir.agent_id();
        let for_loop = Arc::new(ha_settings(&local, settings, leases, source, agent));
        let of_postgres =
            PostgresSettings::with_members(&local, settings, &self.member_addresses());
        self.consumers.watchdog.configure(watchdog_settings(&local, for_loop.timing));
        let timing_changed = {
            let mut state = self.state.lock();
            let changed = state.settings.timing != for_loop.timing;
            if state.configured.postgresql.pg_hba_members != settings.postgresql.pg_hba_members {
                self.member_lines_changed.notify_one();
            }
            self.extend_lease_first(&state, for_loop.timing);
            *state = ActiveState {
                published_host: std::mem::take(&mut state.published_host),
                local,
                dynamic,
                source,
                leases,
                configured: settings.clone(),
                settings: for_loop.clone(),
                cached: state.cached.take(),
                had_task: state.had_task,
            };
            changed
        };
        if timing_changed {
            self.consumers.dcs.set_timing(for_loop.timing);
        }
        (self.consumers.on_change)(for_loop);
        self.consumers.postgres.set_settings(Arc::new(of_postgres));
        let applied = self.consumers.postgres.config_files.apply_configuration().await;
        applied.map_err(|error| error.to_string())
    }

    /// Tells the DCS about a longer lease before the agent counts on it, so that the agent never
    /// assumes a longer lease than the DCS grants.
    fn extend_lease_first(&self, state: &ActiveState, timing: Timing) {
        if timing.ttl > state.settings.timing.ttl {
            self.consumers.dcs.set_timing(timing);
        }
    }

    /// Changes the limits of the lease, and applies the new `ttl` if it differs from the one in
    /// force.
    fn change_lease_limits(&self, change: impl FnOnce(&mut LeaseLimits)) {
        let (for_loop, of_watchdog, longest) = {
            let mut state = self.state.lock();
            change(&mut state.leases);
            let (source, agent) = (state.source, state.settings.agent.clone());
            let for_loop =
                Arc::new(ha_settings(&state.local, &state.configured, state.leases, source, agent));
            if for_loop.timing == state.settings.timing {
                return;
            }
            self.extend_lease_first(&state, for_loop.timing);
            state.settings = for_loop.clone();
            let of_watchdog = watchdog_settings(&state.local, for_loop.timing);
            (for_loop, of_watchdog, state.leases.longest)
        };
        let ttl = for_loop.timing.ttl;
        if longest == Some(ttl) {
            let store = self.consumers.dcs.kind();
            tracing::warn!(
                "ttl: {ttl} s, whatever /config asks for: {store} supports no longer lease"
            );
        } else {
            tracing::info!("ttl: {ttl} s from now on");
        }
        self.consumers.watchdog.configure(of_watchdog);
        self.consumers.dcs.set_timing(for_loop.timing);
        (self.consumers.on_change)(for_loop);
    }
}

#[async_trait]
impl Configuration for ActiveConfig {
    fn settings(&self) -> Arc<HaSettings> {
        let longest = self.consumers.dcs.longest_ttl();
        if self.state.lock().leases.longest != longest {
            self.change_lease_limits(|leases| leases.longest = longest);
        }
        let listen = self.consumers.postgres.data_dir.listen_in_force();
        let mut former_agents = self.consumers.postgres.data_dir.agent_ids();
        let agent = former_agents.pop();
        let state = &mut *self.state.lock();
        let database = &state.configured.postgresql.database;
        let conn_url = url_in_force(&state.local, database, listen, &mut state.published_host);
        let has_moved = agent != state.settings.agent || !former_agents.is_empty();
        if conn_url == state.settings.conn_url && !has_moved {
            return state.settings.clone();
        }
        Arc::new(HaSettings { conn_url, agent, former_agents, ..(*state.settings).clone() })
    }

    fn dynamic(&self) -> Map<String, Value> {
        self.state.lock().dynamic.clone()
    }

    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String> {
        if dynamic.is_empty() {
            return Ok(()); // An empty `/config` replaces nothing.
        }
        let (local, old) = {
            let mut state = self.state.lock();
            if state.dynamic == *dynamic {
                // The assumed document is confirmed; only its source changes.
                state.source = ConfigSource::Read;
                let confirmed =
                    HaSettings { config_source: ConfigSource::Read, ..(*state.settings).clone() };
                state.settings = Arc::new(confirmed);
                return Ok(());
            }
            (state.local.clone(), state.dynamic.clone())
        };
        let corrected = with_previous_standby_cluster(&old, dynamic);
        if corrected.is_some() {
            tracing::warn!(
                "/config: standby_cluster names neither host, port nor restore_command: the previous section stays \
                 in force; to make this a primary cluster, remove the section"
            );
        }
        let dynamic = corrected.unwrap_or_else(|| dynamic.clone());
        let (settings, warnings) = config::effective(&local, &dynamic);
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let outcome = self.put_in_force(local, dynamic, ConfigSource::Read, &settings).await;
        if let Err(why) = &outcome {
            tracing::error!("/config: {why}");
        }
        outcome
    }

    fn allow_short_ttl(&self, yes: bool) {
        self.change_lease_limits(|leases| leases.short = yes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    pub(super) fn local() -> Local {
        let document = json!({
            "scope": "demo", "name": "a",
            "restapi": {"listen": "127.0.0.1:8008"},
            "raft": {"self_addr": "127.0.0.1:2222", "data_dir": "/raft"},
            "postgresql": {
                "listen": "127.0.0.1:5432", "connect_address": "127.0.0.1:5432",
                "data_dir": "/data", "bin_dir": "/bin",
                "authentication": {
                    "superuser": {"username": "p", "password": "dummy"},
                    "replication": {"username": "r", "password": "dummy"},
                },
            },
        });
        let environment = [("PATRONI_CONFIGURATION".to_owned(), document.to_string())];
        let loaded =
            config::load(None, &environment.into_iter().collect(), hathi_config::ALL_STORES);
        let (local, warnings) = loaded.unwrap_or_else(|error| panic!("{error}"));
        assert!(warnings.is_empty(), "{warnings:?}");
        local
    }

    /// The rest of the document comes into force.
    #[test]
    fn half_a_section_does_not_end_a_standby_cluster() {
        let map = |document: Value| document.as_object().unwrap().clone();
        let far = map(json!({"ttl": 30, "standby_cluster": {"host": "far", "port": 5432}}));
        let near = map(json!({"ttl": 30}));
        for section in [
            json!({}),
            json!({"primary_slot_name": "x"}),
            json!("far"),
            json!({"port": ""}),
            json!({"host": []}),
        ] {
            let document = map(json!({"ttl": 40, "standby_cluster": section}));
            let corrected =
                with_previous_standby_cluster(&far, &document).expect("the old section");
            assert_eq!(
                (&corrected["ttl"], &corrected["standby_cluster"]),
                (&json!(40), &far["standby_cluster"])
            );
            assert_eq!(with_previous_standby_cluster(&near, &document), None, "a primary cluster");
        }
        for order in [
            json!({"standby_cluster": null}),
            json!({"ttl": 30}),
            json!({"standby_cluster": {"restore_command": "fetch %f %p"}}),
        ] {
            assert_eq!(with_previous_standby_cluster(&far, &map(order.clone())), None, "{order}");
        }
    }
}
