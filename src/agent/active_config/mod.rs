//! The active configuration: the local file under the dynamic document, and the effects of a
//! change. (HA-002, HA-019, CFG-007, CFG-038, CFG-039)

use async_trait::async_trait;
use hathi_api as api;
use hathi_config::{self as config, Local};
use hathi_dcs::{Dcs, Deadline, Timing};
use hathi_model::ports::Configuration;
use hathi_model::settings::ConfigSource;
use hathi_postgres::{self as postgres, LocalPostgres};
use hathi_watchdog::{self as watchdog, KernelWatchdog};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The file in the data directory that holds a copy of the last `/config`, for a start without the
/// DCS. (CFG-007, PG-357)
const DYNAMIC_CONFIG_FILE: &str = "patroni.dynamic.json";
/// Time limit for reading certificates and resolving addresses; after it the reload is refused.
const REST_RELOAD_LIMIT: Duration = Duration::from_secs(10);

/// Called with the settings and the dynamic document that have just come into force.
type OnConfigChange =
    Box<dyn Fn(&hathi_model::settings::HaSettings, Map<String, Value>) + Send + Sync>;

/// Applies the sections `log` and `ctl` of a file that was read again. On an error nothing changes.
pub type OnReload = Box<dyn Fn(&Local) -> Result<(), String> + Send + Sync>;

/// The effects of the configuration on the rest of the agent.
pub struct ConfigEffects {
    /// Called after each change of the settings in force.
    pub changed: OnConfigChange,
    pub reloaded: OnReload,
}

struct ActiveState {
    local: Local,
    dynamic: Map<String, Value>,
    /// The source of `dynamic`.
    basis: ConfigSource,
    leases: LeaseLimits,
    /// The settings that the document asks for. The `ttl` in force can differ: the members have to
    /// agree on it, and the DCS has to support it.
    asked: config::Settings,
    settings: Arc<hathi_model::settings::HaSettings>,
    /// The content of the cache file.
    cached: Option<Map<String, Value>>,
}

/// The agent's implementation of the port [`Configuration`].
pub struct ActiveConfig {
    state: Mutex<ActiveState>,
    /// The file or directory that was loaded; `None`: only the environment.
    path: Option<PathBuf>,
    /// The environment at the start, which a reload merges again. (CFG-071)
    environment: config::Environment,
    dcs: Arc<dyn Dcs>,
    postgres: LocalPostgres,
    api: api::ApiHandle,
    watchdog: Arc<KernelWatchdog>,
    effects: ConfigEffects,
}

/// Returns the dynamic document to start with, and its source: the cached copy, else
/// `bootstrap.dcs`. A copy that exists and cannot be read is not treated like a missing one.
/// (CFG-007, CFG-008, CFG-494)
pub fn first_document(local: &Local) -> (Map<String, Value>, ConfigSource) {
    let path = local.postgresql.data_dir.join(DYNAMIC_CONFIG_FILE);
    let why = match std::fs::read(&path).map(|text| serde_json::from_slice(&text)) {
        Ok(Ok(Value::Object(document))) => return (document, ConfigSource::Read),
        Ok(Ok(_)) => "it holds no JSON mapping".to_owned(),
        Ok(Err(why)) => why.to_string(),
        Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return (local.first_dynamic(), ConfigSource::Assumed);
        }
        Err(why) => why.to_string(),
    };
    tracing::warn!(
        "{}: {why}; this member does not become a primary until it has read /config from the DCS",
        path.display()
    );
    (local.first_dynamic(), ConfigSource::CopyUnreadable)
}

/// Returns the dynamic document that a start would use, and the file that holds it; `None`: it is that of
/// `bootstrap.dcs`.
pub fn document_at_start(local: &Local) -> (Map<String, Value>, Option<PathBuf>) {
    let (document, source) = first_document(local);
    let copy =
        (source == ConfigSource::Read).then(|| local.postgresql.data_dir.join(DYNAMIC_CONFIG_FILE));
    (document, copy)
}

/// What is wrong with a dynamic document; one sentence each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objections {
    /// Entries that the agent would not apply as written.
    pub by_agent: Vec<String>,
    /// Values that PostgreSQL refuses.
    pub by_postgres: Vec<String>,
}

impl Objections {
    /// Leaves out the objections that are `known`.
    pub fn without(mut self, known: &Self) -> Self {
        self.by_agent.retain(|text| !known.by_agent.contains(text));
        self.by_postgres.retain(|text| !known.by_postgres.contains(text));
        self
    }
}

/// Limits of the lease: whether the members agreed on a short one, and the shortest and the longest
/// that the DCS supports, in seconds. (HA-324, DCS-313)
#[derive(Clone, Copy, Debug)]
pub struct LeaseLimits {
    pub short: bool,
    pub shortest: u32,
    pub longest: Option<u32>,
}

impl LeaseLimits {
    /// The limits before anything is known of the other members.
    pub fn of(dcs: &dyn Dcs) -> Self {
        Self { short: false, shortest: dcs.shortest_ttl(), longest: dcs.longest_ttl() }
    }

    /// True if the configuration asks for a `ttl` below Patroni's minimum and the watchdog allows
    /// it. A required watchdog without enough time would keep every member from leading.
    fn short_is_possible(self, local: &Local, now: &config::Settings) -> bool {
        let wished = now.wished_timing.adjusted_for(self.shortest);
        wished.ttl < Timing::PATRONIS_SHORTEST_TTL && for_watchdog(local, wished).allows(wished)
    }

    fn timing(self, now: &config::Settings) -> Timing {
        let timing =
            if self.short { now.wished_timing.adjusted_for(self.shortest) } else { now.timing };
        match self.longest.filter(|longest| *longest < timing.ttl) {
            Some(ttl) => Timing { ttl, ..timing }.adjusted_for(Timing::SHORTEST_TTL),
            None => timing,
        }
    }
}

/// Returns the address of a PostgreSQL as member records have it.
fn postgres_url(address: &config::Address, database: &str) -> String {
    format!("postgres://{address}/{database}")
}

/// Returns the address at which other members reach PostgreSQL now. A changed port of `postgresql.listen` is
/// in force only after the next start; `port` is the one in force, if the server runs. (PG-248)
fn url_in_force(local: &Local, database: &str, port: Option<u16>) -> String {
    let (listen, connect) = (&local.postgresql.listen, &local.postgresql.connect_address);
    // If `connect_address` has another port, a proxy forwards the connections.
    let port = port.filter(|_| connect.port == listen.port).unwrap_or(connect.port);
    postgres_url(&config::Address { port, ..connect.clone() }, database)
}

/// Returns the settings of the HA loop for this configuration.
pub fn for_core(
    local: &Local,
    now: &config::Settings,
    leases: LeaseLimits,
) -> hathi_model::settings::HaSettings {
    let database = &now.postgresql.database;
    hathi_model::settings::HaSettings {
        me: local.name.clone(),
        scope: local.scope.scope().to_owned(),
        timing: leases.timing(now),
        short_ttl: leases.short_is_possible(local, now),
        cluster: now.cluster.clone(),
        config_source: ConfigSource::Read,
        may_bootstrap: local
            .bootstrap
            .as_ref()
            .is_some_and(|section| section.method != config::BootstrapMethod::Never),
        copies_without_leader: now
            .postgresql
            .replica_methods
            .values()
            .any(|method| method.no_leader),
        remove_data_directory_on_rewind_failure: now
            .postgresql
            .remove_data_directory_on_rewind_failure,
        remove_data_directory_on_diverged_timelines: now
            .postgresql
            .remove_data_directory_on_diverged_timelines,
        tags: local.tags.published.clone(),
        nofailover: local.tags.nofailover,
        failover_priority: local.tags.failover_priority,
        replicatefrom: local.tags.replicatefrom.clone(),
        nostream: local.tags.nostream,
        conn_url: postgres_url(&local.postgresql.connect_address, database),
        api_url: local.api_url(),
        proxy_url: local
            .postgresql
            .proxy_address
            .as_ref()
            .map(|address| postgres_url(address, database)),
        synchronous: now.synchronous,
        nosync: local.tags.nosync,
        sync_priority: local.tags.sync_priority,
        standby_cluster: now
            .standby_cluster
            .as_ref()
            .map(|remote| standby_cluster(remote, database)),
        reinitialize_without_wal: now.postgresql.reinitialize_without_wal,
        primary_disk_timeout_ms: u64::from(now.primary_disk_timeout) * 1000,
        slots: now.slots.clone(),
        ignore_slots: now.ignore_slots.clone(),
    }
}

/// Returns the watchdog's settings for this configuration. (CFG-145 … CFG-148)
pub fn for_watchdog(local: &Local, timing: Timing) -> watchdog::WatchdogSettings {
    let config::WatchdogSection { mode, driver, device, safety_margin } = local.watchdog.clone();
    watchdog::WatchdogSettings { mode, driver, device, safety_margin, timing }
}

fn standby_cluster(
    remote: &config::StandbyCluster,
    database: &str,
) -> hathi_model::settings::RemotePrimary {
    let port = remote.port.unwrap_or(5432);
    let conn_url = remote.host.as_ref().map(|hosts| {
        let each = hosts.split(',').map(str::trim).filter(|host| !host.is_empty());
        let each: Vec<_> = each.map(|host| format!("{}:{port}", in_url(host))).collect();
        format!("postgres://{}/{database}", each.join(","))
    });
    hathi_model::settings::RemotePrimary { conn_url }
}

/// Escapes a host for a URL: an IPv6 address in brackets, a socket directory without slashes.
fn in_url(host: &str) -> String {
    let bracketed = host.starts_with('[') || !host.contains(':');
    let host = host.replace('%', "%25").replace('/', "%2F").replace('@', "%40").replace('?', "%3F");
    if bracketed { host } else { format!("[{host}]") }
}

/// Keeps the old section `standby_cluster` if the new one names no remote cluster. A standby
/// cluster ends when its section is removed, not when the section is incomplete: a typo must
/// neither promote the cluster nor make it lose its upstream. Everything else in the new document
/// comes into force. `None`: the new document can be used as it is. (HA-113, CFG-038, CFG-495)
fn with_the_old_standby_cluster(
    old: &Map<String, Value>,
    new: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    const SECTION: &str = "standby_cluster";
    let names_somebody = |section: &Value| {
        let each = ["host", "port", "restore_command"].into_iter();
        each.filter_map(|key| section.get(key)).any(|value| {
            !matches!(value, Value::Null | Value::Bool(false)) && *value != "" && *value != 0
        })
    };
    let followed = old.get(SECTION).filter(|section| names_somebody(section))?;
    let written = new.get(SECTION).filter(|section| !section.is_null())?;
    (!names_somebody(written)).then(|| {
        let mut kept = new.clone();
        kept.insert(SECTION.to_owned(), followed.clone());
        kept
    })
}

impl ActiveConfig {
    pub fn new(
        local: Local,
        (dynamic, basis): (Map<String, Value>, ConfigSource),
        settings: &config::Settings,
        source: (Option<PathBuf>, config::Environment),
        dcs: Arc<dyn Dcs>,
        (postgres, api, watchdog): (LocalPostgres, api::ApiHandle, Arc<KernelWatchdog>),
        effects: ConfigEffects,
    ) -> Self {
        for what in &settings.slot_errors {
            tracing::warn!("{what}");
        }
        let leases = LeaseLimits::of(&*dcs);
        let core = hathi_model::settings::HaSettings {
            config_source: basis,
            ..for_core(&local, settings, leases)
        };
        let (asked, settings) = (settings.clone(), Arc::new(core));
        let state = ActiveState { local, dynamic, basis, leases, asked, settings, cached: None };
        let (path, environment) = source;
        Self { state: Mutex::new(state), path, environment, dcs, postgres, api, watchdog, effects }
    }

    fn state(&self) -> MutexGuard<'_, ActiveState> {
        self.state.lock()
    }

    /// Reads the file again and merges the environment into it. The REST server moves to its new
    /// addresses, certificates and passwords. (CFG-071 … CFG-073, REST-453)
    ///
    /// # Errors
    /// One line; the old configuration stays in force.
    pub async fn reload(&self) -> Result<(), String> {
        let (local, warnings) =
            config::load(self.path.as_deref(), &self.environment, hathi_stores::COMPILED_STORES)
                .map_err(|e| e.to_string())?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let (dynamic, basis, old) = {
            let state = self.state();
            let old = &state.local;
            let fixed = local.name == old.name
                && local.scope == old.scope
                && local.postgresql.data_dir == old.postgresql.data_dir;
            if !fixed {
                return Err("name, scope and postgresql.data_dir need a restart of hathi".into());
            }
            for (what, changed) in [
                ("the section of the DCS", local.dcs != old.dcs),
                ("section guard", local.guard != old.guard),
            ] {
                if changed {
                    tracing::warn!("changes of {what} need a restart");
                }
            }
            (state.dynamic.clone(), state.basis, old.clone())
        };
        let (settings, _) = config::effective(&local, &dynamic);
        (self.effects.reloaded)(&local)?;
        // Certificates are read again even if only the files changed. (REST-453)
        if (local.restapi != old.restapi || local.restapi.certfile.is_some())
            && let Err(why) = self.move_api(&local).await
        {
            // A reload applies the whole file or nothing of it. (CFG-074)
            (self.effects.reloaded)(&old)?;
            return Err(why);
        }
        self.put_in_force(local, (dynamic, basis), &settings).await
    }

    /// Gives the REST server its new settings. On an error the old listener continues.
    async fn move_api(&self, local: &Local) -> Result<(), String> {
        let moved = self.api.reconfigure(local.restapi.clone());
        match tokio::time::timeout(REST_RELOAD_LIMIT, moved).await {
            Ok(moved) => moved.map_err(|error| error.to_string()),
            Err(_) => Err("the REST server did not take its new settings".into()),
        }
    }

    async fn put_in_force(
        &self,
        local: Local,
        (dynamic, basis): (Map<String, Value>, ConfigSource),
        settings: &config::Settings,
    ) -> Result<(), String> {
        let known = self.state().asked.slot_errors.clone();
        for what in settings.slot_errors.iter().filter(|what| !known.contains(what)) {
            tracing::warn!("{what}"); // PG-456
        }
        let mut leases = self.state().leases;
        if self.state().asked.wished_timing.ttl != settings.wished_timing.ttl {
            // After a change of `ttl`, the DCS reports again what it supports.
            leases.longest = None;
        }
        let core = hathi_model::settings::HaSettings {
            config_source: basis,
            ..for_core(&local, settings, leases)
        };
        let core = Arc::new(core);
        let of_postgres = postgres::PostgresSettings::from_config(&local, settings);
        self.watchdog.configure(for_watchdog(&local, core.timing));
        let timing_changed = {
            let mut state = self.state();
            let changed = state.settings.timing != core.timing;
            self.grow(&state, core.timing);
            *state = ActiveState {
                local,
                dynamic: dynamic.clone(),
                basis,
                leases,
                asked: settings.clone(),
                settings: core.clone(),
                cached: state.cached.take(),
            };
            changed
        };
        if timing_changed {
            self.dcs.set_timing(core.timing);
        }
        (self.effects.changed)(&core, dynamic);
        self.postgres.set_settings(Arc::new(of_postgres));
        self.postgres.config_files.apply_configuration().await.map_err(|error| error.to_string())
    }

    /// Tells the DCS about a longer lease before the agent counts on it, so that the agent never
    /// assumes a longer lease than the DCS grants.
    fn grow(&self, now: &ActiveState, timing: Timing) {
        if timing.ttl > now.settings.timing.ttl {
            self.dcs.set_timing(timing);
        }
    }

    /// Changes the limits of the lease, and applies the new `ttl` if it differs from the one in
    /// force.
    fn agree_on(&self, change: impl FnOnce(&mut LeaseLimits)) {
        let (core, dynamic, of_watchdog, longest) = {
            let mut state = self.state();
            change(&mut state.leases);
            let core = for_core(&state.local, &state.asked, state.leases);
            let core =
                Arc::new(hathi_model::settings::HaSettings { config_source: state.basis, ..core });
            if core.timing == state.settings.timing {
                return;
            }
            self.grow(&state, core.timing);
            state.settings = core.clone();
            let of_watchdog = for_watchdog(&state.local, core.timing);
            (core, state.dynamic.clone(), of_watchdog, state.leases.longest)
        };
        let ttl = core.timing.ttl;
        if longest == Some(ttl) {
            let store = self.dcs.kind();
            tracing::warn!(
                "ttl: {ttl} s, whatever /config asks for: {store} supports no longer lease"
            );
        } else {
            tracing::info!("ttl: {ttl} s from now on");
        }
        self.watchdog.configure(of_watchdog);
        self.dcs.set_timing(core.timing);
        (self.effects.changed)(&core, dynamic);
    }

    /// Lists the entries of a dynamic document that would not be applied as written; one sentence
    /// each. (REST-465) They include PostgreSQL's objections to its parameters, if PostgreSQL
    /// answers before `by`. (CFG-463)
    pub async fn objections(&self, dynamic: &Map<String, Value>, by: Deadline) -> Objections {
        let local = self.state().local.clone();
        let (settings, warnings) = config::effective(&local, dynamic);
        let by_agent =
            warnings.into_iter().map(in_document).chain(settings.slot_errors.clone()).collect();
        let of_postgres = postgres::PostgresSettings::from_config(&local, &settings);
        let by_postgres = self.postgres.parameter_checker.objections(of_postgres, by).await;
        Objections { by_agent, by_postgres }
    }

    /// Lists the values in force with their origins, and those that PostgreSQL refuses. Secrets are masked.
    /// (REST-476)
    pub async fn shown(&self) -> Value {
        let (local, dynamic, basis) = {
            let state = self.state();
            (state.local.clone(), state.dynamic.clone(), state.basis)
        };
        let values = match basis {
            // `/config` was not read yet.
            ConfigSource::Assumed | ConfigSource::CopyUnreadable => {
                local.values_at_start(&dynamic, None)
            }
            ConfigSource::Read => {
                config::effective_values(&local, &dynamic, &|_| Some(config::Origin::Dynamic))
            }
        };
        let values = config::with_overrides(values, self.postgres.overridden_values().await);
        let values: Map<String, Value> =
            values.iter().map(|value| (value.path.clone(), value.to_json())).collect();
        serde_json::json!({ "values": values, "refused": self.postgres.parameter_checker.refused_settings() })
    }

    /// True if documents with objections are refused. (REST-465)
    pub fn is_strict(&self) -> bool {
        self.state().local.restapi.strict_config
    }

    /// Writes the cache file if its content differs from the document in force and the data
    /// directory exists.
    pub fn write_cache(&self) {
        let (path, document) = {
            let mut state = self.state();
            let data_dir = state.local.postgresql.data_dir.clone();
            let same = state.cached.as_ref() == Some(&state.dynamic);
            // An assumed document must not pass for a copy of `/config` after a restart. (CFG-494)
            let read = state.basis == ConfigSource::Read;
            if same || !read || !data_dir.join("global/pg_control").exists() {
                return;
            }
            state.cached = Some(state.dynamic.clone());
            (data_dir.join(DYNAMIC_CONFIG_FILE), state.dynamic.clone())
        };
        if let Err(why) = replace(&path, &Value::Object(document).to_string()) {
            tracing::warn!("{}: {why}", path.display());
        }
    }
}

/// Formats path and reason. The client knows which document they are about.
fn in_document(issue: config::ConfigIssue) -> String {
    config::ConfigIssue { origin: None, ..issue }.to_string()
}

fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;
    let directory = path.parent().unwrap_or(Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(std::fs::Permissions::from_mode(0o600))?;
    file.persist(path)?;
    Ok(())
}

#[async_trait]
impl Configuration for ActiveConfig {
    fn settings(&self) -> Arc<hathi_model::settings::HaSettings> {
        let longest = self.dcs.longest_ttl();
        if self.state().leases.longest != longest {
            self.agree_on(|leases| leases.longest = longest);
        }
        let port = self.postgres.data_dir.port_in_force();
        let state = self.state();
        let conn_url = url_in_force(&state.local, &state.asked.postgresql.database, port);
        if conn_url == state.settings.conn_url {
            return state.settings.clone();
        }
        Arc::new(hathi_model::settings::HaSettings { conn_url, ..(*state.settings).clone() })
    }

    fn dynamic(&self) -> Map<String, Value> {
        self.state().dynamic.clone()
    }

    async fn apply(&self, dynamic: &Map<String, Value>) -> Result<(), String> {
        if dynamic.is_empty() {
            return Ok(()); // An empty `/config` replaces nothing. (CFG-039)
        }
        let (local, old) = {
            let mut state = self.state();
            if state.dynamic == *dynamic {
                // The assumed document is confirmed; only its source changes.
                state.basis = ConfigSource::Read;
                let known = hathi_model::settings::HaSettings {
                    config_source: ConfigSource::Read,
                    ..(*state.settings).clone()
                };
                state.settings = Arc::new(known);
                return Ok(());
            }
            (state.local.clone(), state.dynamic.clone())
        };
        let kept = with_the_old_standby_cluster(&old, dynamic);
        if kept.is_some() {
            tracing::warn!(
                "/config: standby_cluster names neither host, port nor restore_command: the previous section stays \
                 in force; to make this a primary cluster, remove the section"
            );
        }
        let dynamic = kept.unwrap_or_else(|| dynamic.clone());
        let (settings, warnings) = config::effective(&local, &dynamic);
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let outcome = self.put_in_force(local, (dynamic, ConfigSource::Read), &settings).await;
        if let Err(why) = &outcome {
            tracing::error!("/config: {why}");
        }
        outcome
    }

    fn allow_short_ttl(&self, yes: bool) {
        self.agree_on(|leases| leases.short = yes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Proves CFG-277: several hosts share the port; every kind of host fits into a URL.
    #[test]
    fn the_remote_member_has_a_url() {
        for (hosts, url) in [
            ("10.0.0.1", Some("postgres://10.0.0.1:5433/app")),
            ("a, b", Some("postgres://a:5433,b:5433/app")),
            ("::1", Some("postgres://[::1]:5433/app")),
            ("/var/run/pg", Some("postgres://%2Fvar%2Frun%2Fpg:5433/app")),
            ("", None),
        ] {
            let remote = config::StandbyCluster {
                host: Some(hosts.to_owned()).filter(|hosts| !hosts.is_empty()),
                port: Some(5433),
                ..config::StandbyCluster::default()
            };
            assert_eq!(standby_cluster(&remote, "app").conn_url.as_deref(), url, "{hosts}");
        }
    }

    /// Proves PG-248 (the member record until the next start).
    #[test]
    fn a_new_port_is_published_when_it_is_in_force() {
        let mut local = local();
        for (port, connect, expected) in [
            (None, 5432, 5432),
            (Some(5432), 5432, 5432),
            (Some(5433), 5432, 5433),
            (Some(5433), 6432, 6432),
        ] {
            local.postgresql.connect_address.port = connect;
            let url = format!("postgres://127.0.0.1:{expected}/app");
            assert_eq!(url_in_force(&local, "app", port), url, "{port:?} {connect}");
        }
    }

    /// Proves PG-325 and PG-322 (the default).
    #[test]
    fn the_member_publishes_its_urls() {
        let mut node = local();
        let (mut settings, _) = config::effective(&node, &Map::new());
        let urls = |node: &Local, settings: &config::Settings| {
            let leases = LeaseLimits { short: false, shortest: 20, longest: None };
            let core = for_core(node, settings, leases);
            (core.conn_url, core.proxy_url)
        };
        assert_eq!(urls(&node, &settings), ("postgres://127.0.0.1:5432/postgres".into(), None));
        let mut proxy = node.postgresql.connect_address.clone();
        proxy.port = 6432;
        node.postgresql.proxy_address = Some(proxy);
        settings.postgresql.database = "app".into();
        let proxied = Some("postgres://127.0.0.1:6432/app".into());
        assert_eq!(urls(&node, &settings), ("postgres://127.0.0.1:5432/app".into(), proxied));
    }

    fn local() -> Local {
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

    /// Proves HA-113 (what does not promote) and CFG-495: a section that is still there but
    /// incomplete, and the rest of its document.
    #[test]
    fn half_a_section_does_not_end_a_standby_cluster() {
        let map = |document: Value| document.as_object().unwrap().clone();
        let far = map(json!({"ttl": 30, "standby_cluster": {"host": "far", "port": 5432}}));
        let near = map(json!({"ttl": 30}));
        for section in
            [json!({}), json!({"primary_slot_name": "x"}), json!("far"), json!({"port": ""})]
        {
            let written = map(json!({"ttl": 40, "standby_cluster": section}));
            let kept = with_the_old_standby_cluster(&far, &written).expect("the old section");
            assert_eq!(
                (&kept["ttl"], &kept["standby_cluster"]),
                (&json!(40), &far["standby_cluster"])
            );
            assert_eq!(with_the_old_standby_cluster(&near, &written), None, "a primary cluster");
        }
        for order in [
            json!({"standby_cluster": null}),
            json!({"ttl": 30}),
            json!({"standby_cluster": {"restore_command": "fetch %f %p"}}),
        ] {
            assert_eq!(with_the_old_standby_cluster(&far, &map(order.clone())), None, "{order}");
        }
    }

    /// Proves CFG-007, CFG-008 and CFG-494 (the copy in the data directory).
    #[test]
    fn a_damaged_copy_is_not_the_same_as_none() {
        let data = tempfile::tempdir().unwrap();
        let mut node = local();
        node.postgresql.data_dir = data.path().to_owned();
        assert_eq!(first_document(&node), (Map::new(), ConfigSource::Assumed));
        for (text, basis) in [
            (&br#"{"ttl": 25}"#[..], ConfigSource::Read),
            (b"", ConfigSource::CopyUnreadable),
            (br#"{"ttl": 2"#, ConfigSource::CopyUnreadable),
            (b"[25]", ConfigSource::CopyUnreadable),
            (b"{\"ttl\": \"\xff\"}", ConfigSource::CopyUnreadable),
        ] {
            std::fs::write(data.path().join(DYNAMIC_CONFIG_FILE), text).unwrap();
            assert_eq!(first_document(&node).1, basis, "{text:?}");
        }
        std::fs::remove_file(data.path().join(DYNAMIC_CONFIG_FILE)).unwrap();
        std::fs::create_dir(data.path().join(DYNAMIC_CONFIG_FILE)).unwrap();
        assert_eq!(first_document(&node).1, ConfigSource::CopyUnreadable);
    }
}
