//! Creates the DCS client for a section of the configuration. This is the only crate that names a backend,
//! and the only one below the program with Cargo features for them. It never reads or writes a record.

mod credentials;

pub use credentials::{Renewal, StoreCredentials};

use credentials::{Prepare, Reading};
use hathi_config::{Address, DcsSection, RaftSection, WitnessConfig};
use hathi_dcs::{Dcs, EmbeddedStore, MemberName, Scope, Timing};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The Cargo features of the stores that this program has, for [`hathi_config::load`].
pub const COMPILED_STORES: &[&str] = &[
    #[cfg(feature = "consul")]
    "consul",
    #[cfg(feature = "etcd")]
    "etcd",
    #[cfg(feature = "kubernetes")]
    "kubernetes",
    #[cfg(feature = "raft")]
    "raft",
    #[cfg(feature = "redis")]
    "redis",
    #[cfg(feature = "zookeeper")]
    "zookeeper",
];

/// Reason why the DCS client cannot be created: one line that also names the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DcsFactoryError {
    /// The backend was not compiled in. Only possible for a section built by hand:
    /// [`hathi_config::load`] refuses these.
    #[error(
        "{section}: this hathi was built without it; build with: cargo build --features {feature}"
    )]
    NotCompiledIn { section: &'static str, feature: &'static str },
    #[cfg(feature = "raft")]
    #[error(transparent)]
    Raft(#[from] hathi_raft::StartError),
}

/// Creates the DCS client of an agent. With the embedded store, this starts the agent's member of the
/// store.
///
/// Also returns the means to replace the client's credentials.
///
/// # Errors
/// The operator has to correct something; trying again does not help.
pub async fn open(
    section: &DcsSection,
    scope: Scope,
    me: MemberName,
    timing: Timing,
) -> Result<(Arc<dyn Dcs>, Arc<StoreCredentials>), DcsFactoryError> {
    let first = Reading::of(section.clone());
    #[cfg(feature = "raft")]
    if let DcsSection::Raft(raft) = section {
        let store =
            hathi_raft::RaftStore::start(hathi_raft::RaftConfig::of(raft), scope, me, timing)
                .await?;
        let (dcs, prepare) = renewable(store, raft_of);
        return Ok((dcs, StoreCredentials::new(first, prepare)));
    }
    let (dcs, prepare) = connect(section, scope, me, timing)?;
    Ok((dcs, StoreCredentials::new(first, prepare)))
}

/// Creates the DCS client of an operator's tool, which is no member of the cluster. Opening it and
/// loading leaves nothing in the DCS, and with the embedded store no data directory is touched.
///
/// # Errors
/// As for [`open`].
pub fn client(
    section: &DcsSection,
    scope: Scope,
    timing: Timing,
) -> Result<Arc<dyn Dcs>, DcsFactoryError> {
    #[cfg(feature = "raft")]
    if let DcsSection::Raft(raft) = section {
        return Ok(hathi_raft::connect(hathi_raft::ClientConfig::of(raft), scope)?);
    }
    connect(section, scope, MemberName::from(MemberName::TOOL), timing).map(|(dcs, _)| dcs)
}

/// Returns a backend, and what reads new credentials for it. `config_of` returns its settings in a section.
#[allow(dead_code, reason = "a program may be built without any store")]
fn renewable<B: Dcs + hathi_dcs::Renewable + 'static>(
    backend: Arc<B>,
    config_of: fn(&DcsSection) -> Option<&B::Config>,
) -> (Arc<dyn Dcs>, Prepare) {
    let dcs = backend.clone();
    let prepare = move |section: &DcsSection| {
        backend.prepare_credentials(config_of(section).ok_or("it is the section of another store")?)
    };
    (dcs, Arc::new(prepare))
}

/// Returns the files with credentials that the section does not name itself. Blocks on them.
fn unnamed_files(section: &DcsSection) -> Vec<PathBuf> {
    match section {
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => hathi_kubernetes::credential_files(kubernetes),
        _ => Vec::new(),
    }
}

/// Creates the client of an external store.
fn connect(
    section: &DcsSection,
    scope: Scope,
    me: MemberName,
    timing: Timing,
) -> Result<(Arc<dyn Dcs>, Prepare), DcsFactoryError> {
    // Opens a backend with its settings. Their renewals come from the same variant of the section.
    #[allow(unused_macros, reason = "a program may be built without any external store")]
    macro_rules! backend {
        ($open:path, $store:ident($settings:ident)) => {
            Ok(renewable($open($settings.clone(), scope, me, timing), |section| match section {
                DcsSection::$store(settings) => Some(settings),
                _ => None,
            }))
        };
    }
    match section {
        #[cfg(feature = "etcd")]
        DcsSection::Etcd(etcd) => backend!(hathi_etcd::open_v2, Etcd(etcd)),
        #[cfg(feature = "etcd")]
        DcsSection::Etcd3(etcd) => backend!(hathi_etcd::open, Etcd3(etcd)),
        #[cfg(feature = "consul")]
        DcsSection::Consul(consul) => backend!(hathi_consul::open, Consul(consul)),
        #[cfg(feature = "zookeeper")]
        DcsSection::ZooKeeper(zookeeper) => backend!(hathi_zookeeper::open, ZooKeeper(zookeeper)),
        #[cfg(feature = "redis")]
        DcsSection::Redis(redis) => backend!(hathi_redis::open, Redis(redis)),
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => {
            backend!(hathi_kubernetes::open, Kubernetes(kubernetes))
        }
        // The callers have dealt with `raft`, if this program has it.
        _ => {
            let _ = (scope, me, timing);
            let feature = if let DcsSection::Etcd3(_) = section { "etcd" } else { section.name() };
            Err(DcsFactoryError::NotCompiledIn { section: section.name(), feature })
        }
    }
}

/// Returns the addresses to which a client of this section connects first; none if they are in DNS, or if a proxy
/// stands before them.
pub async fn servers(section: &DcsSection) -> Vec<Address> {
    match section {
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) if etcd.srv.is_some() => Vec::new(),
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) => etcd.hosts.clone(),
        DcsSection::Consul(consul) => consul.hosts.clone(),
        DcsSection::ZooKeeper(zookeeper) => zookeeper.hosts.clone(),
        DcsSection::Redis(redis) => match &redis.sentinels {
            Some(sentinels) => sentinels.hosts.clone(),
            None => redis.hosts.clone(),
        },
        DcsSection::Raft(raft) => raft.members().cloned().collect(),
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => {
            let server = hathi_kubernetes::server_address(kubernetes);
            server.map(|(host, port)| Address { host, port }).into_iter().collect()
        }
        #[cfg(not(feature = "kubernetes"))]
        DcsSection::Kubernetes(_) => Vec::new(),
    }
}

/// Runs a voting member of the embedded store, without PostgreSQL, until `serve` completes. `serve` gets the
/// means to replace the member's credentials.
///
/// # Errors
/// As for [`open`].
pub async fn witness<F: Future<Output = ()>>(
    config: &WitnessConfig,
    serve: impl FnOnce(Arc<StoreCredentials>) -> F,
) -> Result<(), DcsFactoryError> {
    #[cfg(feature = "raft")]
    {
        let mut raft = hathi_raft::RaftConfig::of(&config.raft);
        raft.name = config.name.to_string();
        let first = Reading::of(DcsSection::Raft(config.raft.clone()));
        let serve = |store| serve(StoreCredentials::new(first, renewable(store, raft_of).1));
        Ok(hathi_raft::run_witness(raft, config.scope.clone(), serve).await?)
    }
    #[cfg(not(feature = "raft"))]
    without_raft((config, serve))
}

/// Creates a client that changes the members of the embedded store.
///
/// # Errors
/// As for [`open`].
pub fn administer(
    raft: &RaftSection,
    scope: Scope,
) -> Result<Arc<dyn EmbeddedStore>, DcsFactoryError> {
    #[cfg(feature = "raft")]
    return Ok(hathi_raft::administer(hathi_raft::ClientConfig::of(raft), scope)?);
    #[cfg(not(feature = "raft"))]
    without_raft((raft, scope))
}

/// Makes the data directory of the embedded store's first and only member, for this user and group.
///
/// # Errors
/// The directory exists, or cannot be made.
pub fn prepare_first_member(dir: &Path, owner: Option<(u32, u32)>) -> std::io::Result<()> {
    #[cfg(feature = "raft")]
    return {
        // That user can write above the directory, and must not lead root elsewhere.
        let user = owner.map(|(user, _)| hathi_process::owner::User::by_id(user));
        hathi_process::owner::act_as(user.as_ref(), || hathi_raft::prepare_first_member(dir))
    };
    #[cfg(not(feature = "raft"))]
    without_raft((dir, owner)).map_err(std::io::Error::other)
}

#[cfg(not(feature = "raft"))]
fn without_raft<T>(_arguments: impl Sized) -> Result<T, DcsFactoryError> {
    Err(DcsFactoryError::NotCompiledIn { section: "raft", feature: "raft" })
}

#[cfg(feature = "raft")]
fn raft_of(section: &DcsSection) -> Option<&RaftSection> {
    if let DcsSection::Raft(raft) = section { Some(raft) } else { None }
}

/// Checks the credentials without which [`open`] fails; the other stores read their files when they connect. Blocks.
///
/// # Errors
/// One line that names the option and the file.
pub fn check_files(section: &DcsSection) -> Result<(), DcsFactoryError> {
    match section {
        #[cfg(feature = "raft")]
        DcsSection::Raft(raft) => {
            let config = hathi_raft::RaftConfig::of(raft);
            config.check_protection(&config.credentials)?;
            Ok(config.credentials.check_files()?)
        }
        _ => Ok(()),
    }
}

/// Returns the log of Patroni's Raft, if this node comes from there and has not been part of an embedded store yet.
pub fn patroni_journal(section: &DcsSection) -> Option<PathBuf> {
    match section {
        #[cfg(feature = "raft")]
        DcsSection::Raft(raft) => hathi_raft::RaftConfig::of(raft).patroni_journal(),
        _ => None,
    }
}

/// Returns the servers that DNS lists for this section now, as URLs; none without `srv`.
///
/// # Errors
/// One line: the name servers, the names asked for, and the answers.
pub async fn named_by_dns(
    etcd: &hathi_config::EtcdSection,
    within: std::time::Duration,
) -> Result<Vec<String>, String> {
    #[cfg(feature = "etcd")]
    {
        let ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        hathi_etcd::named_by_dns(etcd, hathi_dcs::Deadline::in_ms(ms)).await
    }
    #[cfg(not(feature = "etcd"))]
    {
        let _ = (etcd, within);
        Ok(Vec::new())
    }
}

#[cfg(test)]
#[cfg(feature = "raft")]
mod tests {
    use super::*;
    use hathi_config::Address;
    use hathi_dcs::{DcsError, Deadline, Expect, Freshness};

    #[test]
    fn the_book_has_the_defaults_of_the_embedded_store() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md");
        let (page, raft) =
            (std::fs::read_to_string(page).unwrap(), hathi_raft::RaftConfig::new("", ""));
        for (key, ms) in [
            ("min_timeout", raft.min_timeout_ms),
            ("max_timeout", raft.max_timeout_ms),
            ("connection_timeout", raft.connection_timeout_ms),
            ("append_entries_period", raft.append_entries_period_ms),
        ] {
            let seconds = ms as f64 / 1000.0;
            let entry = format!("| `raft.{key}` | `{seconds}` |");
            assert!(page.contains(&entry), "correct the row in src/config/key_table.rs: {entry}");
        }
    }

    /// A tool with the section of a node reaches the agent's store beside that agent, and touches no
    /// directory. Neither of them reads Citus groups.
    #[tokio::test]
    async fn a_tool_opens_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let address = Address { host: "127.0.0.1".to_owned(), port };
        let mut raft = RaftSection {
            self_addr: address.clone(),
            bind_addr: address,
            partner_addrs: Vec::new(),
            data_dir: dir.path().join("agent"),
            password: None,
            previous_password: None,
            is_existing_store: false,
            cacert: None,
            cert: None,
            key: None,
            min_timeout_ms: None,
            max_timeout_ms: None,
            connection_timeout_ms: None,
            append_entries_period_ms: None,
        };
        let (scope, timing) = (Scope::new("service", "batman"), Timing::default());
        let by = Deadline::in_ms(20_000);
        let section = DcsSection::Raft(raft.clone());
        let (agent, _) =
            open(&section, scope.clone(), MemberName::from("a"), timing).await.unwrap();
        agent.write_config(&Default::default(), Expect::Absent, by).await.unwrap();
        raft.data_dir = dir.path().join("tool");
        let tool = client(&DcsSection::Raft(raft), scope, timing).unwrap();
        let view = tool.load(Freshness::Latest, by).await.unwrap();
        assert!(view.config.is_some());
        for dcs in [&agent, &tool] {
            let groups = dcs.load_groups(None, by).await;
            assert!(matches!(groups, Err(DcsError::NotRetriable { .. })), "{groups:?}");
        }
        assert!(!dir.path().join("tool").exists());
    }
}
