//! Creates the DCS client for a section of the configuration. This is the only crate that names a backend,
//! and the only one below the program with Cargo features for them. It never reads or writes a record.

#![cfg_attr(not(test), warn(clippy::unwrap_used))]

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

/// The member name of operators' tools. It never becomes a record: tools write none of a member.
const TOOL: &str = "hathi-ctl";

/// Creates the DCS client of an agent. With the embedded store, this starts the agent's member of the
/// store. (CFG-006)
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
        let store = hathi_raft::RaftStore::start(raft_config(raft), scope, me, timing).await?;
        let (dcs, prepare) = renewable(store, credentials_of_raft);
        return Ok((dcs, StoreCredentials::new(first, prepare)));
    }
    let (dcs, prepare) = connect(section, scope, me, timing)?;
    Ok((dcs, StoreCredentials::new(first, prepare)))
}

/// Creates the DCS client of an operator's tool, which is no member of the cluster. Opening it and
/// loading leaves nothing in the DCS, and with the embedded store no data directory is touched.
/// (DCS-076, DCS-314)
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
        return Ok(hathi_raft::connect(raft_client_config(raft), scope)?);
    }
    connect(section, scope, MemberName::from(TOOL), timing).map(|(dcs, _)| dcs)
}

/// Returns a backend, and what reads new credentials for it. `config_of` returns its settings in a section.
#[allow(dead_code, reason = "a program may be built without any store")]
fn renewable<B: Dcs + hathi_dcs::Renewable + 'static>(
    backend: Arc<B>,
    config_of: fn(&DcsSection) -> Option<B::Config>,
) -> (Arc<dyn Dcs>, Prepare) {
    let dcs = backend.clone();
    let prepare = move |section: &DcsSection| {
        backend
            .prepare_credentials(&config_of(section).ok_or("it is the section of another store")?)
    };
    (dcs, Arc::new(prepare))
}

/// Returns the files with credentials that the section does not name itself. Blocks on them.
fn unnamed_files(section: &DcsSection) -> Vec<PathBuf> {
    match section {
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => {
            hathi_kubernetes::credential_files(&kubernetes_config(kubernetes))
        }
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
    match section {
        #[cfg(feature = "etcd")]
        DcsSection::Etcd(etcd) => {
            let backend = hathi_etcd::open_v2(etcd_config(etcd), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::Etcd(etcd) => Some(etcd_config(etcd)),
                _ => None,
            }))
        }
        #[cfg(feature = "etcd")]
        DcsSection::Etcd3(etcd) => {
            let backend = hathi_etcd::open(etcd_config(etcd), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::Etcd3(etcd) => Some(etcd_config(etcd)),
                _ => None,
            }))
        }
        #[cfg(not(feature = "etcd"))]
        DcsSection::Etcd(_) | DcsSection::Etcd3(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: section.name(), feature: "etcd" })
        }
        #[cfg(feature = "consul")]
        DcsSection::Consul(consul) => {
            let backend = hathi_consul::open(consul_config(consul), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::Consul(consul) => Some(consul_config(consul)),
                _ => None,
            }))
        }
        #[cfg(not(feature = "consul"))]
        DcsSection::Consul(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: "consul", feature: "consul" })
        }
        #[cfg(feature = "zookeeper")]
        DcsSection::ZooKeeper(zookeeper) => {
            let backend = hathi_zookeeper::open(zookeeper_config(zookeeper), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::ZooKeeper(zookeeper) => Some(zookeeper_config(zookeeper)),
                _ => None,
            }))
        }
        #[cfg(not(feature = "zookeeper"))]
        DcsSection::ZooKeeper(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: "zookeeper", feature: "zookeeper" })
        }
        #[cfg(feature = "redis")]
        DcsSection::Redis(redis) => {
            let backend = hathi_redis::open(redis_config(redis), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::Redis(redis) => Some(redis_config(redis)),
                _ => None,
            }))
        }
        #[cfg(not(feature = "redis"))]
        DcsSection::Redis(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: "redis", feature: "redis" })
        }
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => {
            let backend = hathi_kubernetes::open(kubernetes_config(kubernetes), scope, me, timing);
            Ok(renewable(backend, |section| match section {
                DcsSection::Kubernetes(kubernetes) => Some(kubernetes_config(kubernetes)),
                _ => None,
            }))
        }
        #[cfg(not(feature = "kubernetes"))]
        DcsSection::Kubernetes(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: "kubernetes", feature: "kubernetes" })
        }
        // With the feature, the callers have dealt with it.
        DcsSection::Raft(_) => {
            let _ = (scope, me, timing);
            Err(DcsFactoryError::NotCompiledIn { section: "raft", feature: "raft" })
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
        DcsSection::Raft(raft) => {
            std::iter::once(&raft.self_addr).chain(&raft.partner_addrs).cloned().collect()
        }
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(kubernetes) => {
            let server = hathi_kubernetes::server_address(&kubernetes_config(kubernetes));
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
        let raft =
            hathi_raft::RaftConfig { name: config.name.to_string(), ..raft_config(&config.raft) };
        let first = Reading::of(DcsSection::Raft(config.raft.clone()));
        let serve =
            |store| serve(StoreCredentials::new(first, renewable(store, credentials_of_raft).1));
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
    return Ok(hathi_raft::administer(raft_client_config(raft), scope)?);
    #[cfg(not(feature = "raft"))]
    without_raft((raft, scope))
}

/// Makes the data directory of the embedded store's first and only member, for this user and group. (DCS-347)
///
/// # Errors
/// The directory exists, or cannot be made.
pub fn prepare_first_member(dir: &Path, owner: Option<(u32, u32)>) -> std::io::Result<()> {
    #[cfg(feature = "raft")]
    return {
        // That user can write above the directory, and must not lead root elsewhere. (PKG-101)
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
fn raft_config(raft: &RaftSection) -> hathi_raft::RaftConfig {
    let mut config = hathi_raft::RaftConfig::new(raft.self_addr.to_string(), &raft.data_dir);
    config.bind_addr = Some(raft.bind_addr.to_string());
    config.partner_addrs = raft.partner_addrs.iter().map(ToString::to_string).collect();
    config.credentials = raft_credentials(raft);
    config.is_existing_store = raft.is_existing_store;
    for (configured, value) in [
        (raft.min_timeout_ms, &mut config.min_timeout_ms),
        (raft.max_timeout_ms, &mut config.max_timeout_ms),
        (raft.connection_timeout_ms, &mut config.connection_timeout_ms),
        (raft.append_entries_period_ms, &mut config.append_entries_period_ms),
    ] {
        *value = configured.unwrap_or(*value);
    }
    config
}

#[cfg(feature = "raft")]
fn raft_client_config(raft: &RaftSection) -> hathi_raft::ClientConfig {
    let members = std::iter::once(&raft.self_addr).chain(&raft.partner_addrs);
    hathi_raft::ClientConfig {
        addrs: members.map(ToString::to_string).collect(),
        credentials: raft_credentials(raft),
    }
}

#[cfg(feature = "raft")]
fn raft_credentials(raft: &RaftSection) -> hathi_raft::Credentials {
    let passwords = raft.password.iter().chain(&raft.previous_password);
    let files =
        |(cacert, cert)| hathi_raft::CertificateFiles { cacert, cert, key: raft.key.clone() };
    hathi_raft::Credentials {
        certificate: raft.cacert.clone().zip(raft.cert.clone()).map(files),
        passwords: passwords.map(|secret| secret.expose().to_owned()).collect(),
    }
    .after_rotations(&raft.data_dir)
}

#[cfg(feature = "raft")]
fn credentials_of_raft(section: &DcsSection) -> Option<hathi_raft::Credentials> {
    match section {
        DcsSection::Raft(raft) => Some(raft_credentials(raft)),
        _ => None,
    }
}

/// Checks the files without which [`open`] fails; the other stores read theirs when they connect. Blocks on them.
///
/// # Errors
/// One line that names the option and the file.
pub fn check_files(section: &DcsSection) -> Result<(), DcsFactoryError> {
    match section {
        #[cfg(feature = "raft")]
        DcsSection::Raft(raft) => Ok(raft_credentials(raft).check_files()?),
        _ => Ok(()),
    }
}

/// Returns the log of Patroni's Raft, if this node comes from there and has not been part of an embedded store yet.
pub fn patroni_journal(section: &DcsSection) -> Option<PathBuf> {
    match section {
        #[cfg(feature = "raft")]
        DcsSection::Raft(raft) => raft_config(raft).patroni_journal(),
        _ => None,
    }
}

#[cfg(feature = "consul")]
fn consul_config(consul: &hathi_config::ConsulSection) -> hathi_consul::ConsulConfig {
    use hathi_config::ConsulConsistency as Level;
    hathi_consul::ConsulConfig {
        hosts: consul.hosts.iter().map(ToString::to_string).collect(),
        https: consul.https,
        token: consul.token.as_ref().map(|secret| secret.expose().to_owned()),
        dc: consul.dc.clone(),
        consistency: match consul.consistency {
            Level::Default => hathi_consul::Consistency::Default,
            Level::Consistent => hathi_consul::Consistency::Consistent,
            Level::Stale => hathi_consul::Consistency::Stale,
        },
        checks: consul.checks.clone(),
        verify: consul.verify,
        cacert: consul.cacert.clone(),
        cert: consul.cert.clone(),
        key: consul.key.clone(),
        service: consul.service.as_ref().map(|service| hathi_consul::ServiceConfig {
            tags: service.tags.clone(),
            check_interval: service.check_interval.clone(),
            check_tls_server_name: service.check_tls_server_name.clone(),
        }),
    }
}

#[cfg(feature = "etcd")]
fn etcd_config(etcd: &hathi_config::EtcdSection) -> hathi_etcd::EtcdConfig {
    let file = |path: &Option<std::path::PathBuf>| {
        path.as_ref().map(|path| path.to_string_lossy().into_owned())
    };
    hathi_etcd::EtcdConfig {
        endpoints: etcd.hosts.iter().map(ToString::to_string).collect(),
        protocol: if etcd.https { "https" } else { "http" }.to_owned(),
        username: etcd.username.clone(),
        password: etcd.password.as_ref().map(|secret| secret.expose().to_owned()),
        cacert: file(&etcd.cacert),
        cert: file(&etcd.cert),
        key: file(&etcd.key),
        use_proxies: etcd.use_proxies,
        srv: etcd.srv.as_ref().map(|srv| srv.domain.clone()),
        srv_suffix: etcd.srv.as_ref().and_then(|srv| srv.suffix.clone()),
        name_servers: Vec::new(),
    }
}

/// Returns the servers that DNS lists for this section now, as URLs; none without `srv`. (CFG-303)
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
        hathi_etcd::named_by_dns(&etcd_config(etcd), hathi_dcs::Deadline::in_ms(ms)).await
    }
    #[cfg(not(feature = "etcd"))]
    {
        let _ = (etcd, within);
        Ok(Vec::new())
    }
}

#[cfg(feature = "zookeeper")]
fn zookeeper_config(
    zookeeper: &hathi_config::ZooKeeperSection,
) -> hathi_zookeeper::ZooKeeperConfig {
    use hathi_config::ZooKeeperRight as Right;
    use hathi_zookeeper::AccessRight as Backend;
    let right = |right: &Right| match right {
        Right::Create => Backend::Create,
        Right::Read => Backend::Read,
        Right::Write => Backend::Write,
        Right::Delete => Backend::Delete,
        Right::Admin => Backend::Admin,
        Right::All => Backend::All,
    };
    let auth = zookeeper.auth_data.iter();
    let acls = zookeeper.set_acls.iter();
    hathi_zookeeper::ZooKeeperConfig {
        hosts: zookeeper.hosts.iter().map(ToString::to_string).collect(),
        tls: zookeeper.tls.as_ref().map(|tls| hathi_zookeeper::ZooKeeperTls {
            verify: tls.verify,
            cacert: tls.cacert.clone(),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            key_password: tls.key_password.as_ref().map(|secret| secret.expose().to_owned()),
        }),
        auth: auth.map(|(scheme, secret)| (scheme.clone(), secret.expose().to_owned())).collect(),
        acls: acls
            .map(|(principal, rights)| (principal.clone(), rights.iter().map(right).collect()))
            .collect(),
    }
}

#[cfg(feature = "redis")]
fn redis_config(redis: &hathi_config::RedisSection) -> hathi_redis::RedisConfig {
    let hosts = redis.hosts.iter().map(|address| (address.host.clone(), address.port));
    hathi_redis::RedisConfig {
        hosts: hosts.collect(),
        tls: redis.tls.as_ref().map(|tls| hathi_redis::RedisTls {
            cacert: tls.cacert.clone(),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
        }),
        username: redis.username.clone(),
        password: redis.password.as_ref().map(|secret| secret.expose().to_owned()),
        db: redis.db,
        replicas: redis.replicas,
        sentinels: redis.sentinels.as_ref().map(sentinels).unwrap_or_default(),
    }
}

#[cfg(feature = "redis")]
fn sentinels(sentinels: &hathi_config::RedisSentinels) -> hathi_redis::Sentinels {
    let hosts = sentinels.hosts.iter().map(|address| (address.host.clone(), address.port));
    hathi_redis::Sentinels {
        hosts: hosts.collect(),
        master: sentinels.master.clone(),
        username: sentinels.username.clone(),
        password: sentinels.password.as_ref().map(|secret| secret.expose().to_owned()),
    }
}

#[cfg(feature = "kubernetes")]
fn kubernetes_config(
    kubernetes: &hathi_config::KubernetesSection,
) -> hathi_kubernetes::KubernetesConfig {
    let ports = kubernetes.ports.iter().map(|port| hathi_kubernetes::Port {
        name: port.name.clone(),
        port: port.port,
        protocol: port.protocol.clone(),
    });
    hathi_kubernetes::KubernetesConfig {
        access: hathi_kubernetes::KubernetesAccess::Found {
            context: kubernetes.context.clone(),
            cacert: kubernetes.cacert.clone(),
        },
        namespace: kubernetes.namespace.clone(),
        labels: kubernetes.labels.clone(),
        scope_label: kubernetes.scope_label.clone(),
        roles: hathi_kubernetes::RoleLabels {
            label: kubernetes.role_label.clone(),
            leader: kubernetes.leader_label_value.clone(),
            follower: kubernetes.follower_label_value.clone(),
            standby_leader: kubernetes.standby_leader_label_value.clone(),
            tmp_label: kubernetes.tmp_role_label.clone(),
        },
        bootstrap_labels: kubernetes.bootstrap_labels.clone(),
        use_endpoints: kubernetes.use_endpoints,
        pod_ip: kubernetes.pod_ip.clone(),
        ports: ports.collect(),
        bypass_api_service: kubernetes.bypass_api_service,
        retriable_codes: kubernetes.retriable_http_codes.clone(),
    }
}

#[cfg(all(test, feature = "raft"))]
mod tests {
    use super::*;
    use hathi_config::Address;
    use hathi_dcs::{Deadline, Expect, Freshness};

    #[test]
    fn the_book_has_the_defaults_of_the_embedded_store() {
        let (page, raft) =
            (include_str!("../config/reference/stores.md.in"), hathi_raft::RaftConfig::new("", ""));
        for (key, ms) in [
            ("min_timeout", raft.min_timeout_ms),
            ("max_timeout", raft.max_timeout_ms),
            ("connection_timeout", raft.connection_timeout_ms),
            ("append_entries_period", raft.append_entries_period_ms),
        ] {
            let entry =
                format!("@ raft.{key} | seconds, with fractions | `{}` |", ms as f64 / 1000.0);
            assert!(page.contains(&entry), "src/config/reference/stores.md.in lacks {entry}");
        }
    }

    /// Proves DCS-314: a tool with the section of a node reaches the agent's store beside that agent, and
    /// touches no directory.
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
        assert!(!dir.path().join("tool").exists());
    }
}
