//! The configuration of one node from files and environment. It is loaded at start and never
//! changes afterwards.

use super::document::Origins;
use super::reader::Readings;
use super::{
    Address, BackupSection, CitusSection, ConfigIssue, DcsSection, Listen, Secret, WatchdogDriver,
    WatchdogMode,
};
use crate::settings::ToolOption;
use hathi_dcs::{MemberName, Scope};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The local configuration of one member.
#[derive(Clone, Debug, PartialEq)]
pub struct Local {
    /// The name of this member.
    pub name: MemberName,
    /// Namespace, cluster name, and the group of [`Self::citus`].
    pub scope: Scope,
    /// `None`: this cluster is no group of a Citus formation.
    pub citus: Option<CitusSection>,
    /// The place where this member runs.
    pub site: Option<String>,
    /// The address that the router of this machine holds while this member is the primary.
    pub floating_address: Option<IpAddr>,
    pub restapi: RestConfig,
    pub ctl: Ctl,
    pub dcs: DcsSection,
    /// `None`: this node never bootstraps a cluster.
    pub bootstrap: Option<BootstrapSection>,
    pub postgresql: PostgresqlLocal,
    pub watchdog: WatchdogSection,
    pub guard: Guard,
    /// `None`: this member takes no backups.
    pub backup: Option<Arc<BackupSection>>,
    pub tags: Tags,
    pub log: LogSection,
    /// What files and environment contain, unchanged. [`super::effective()`] merges its section `postgresql` over
    /// the dynamic document, and [`super::effective_values()`] shows it.
    pub(super) document: LocalDocument,
}

/// The merged files and the environment. They contain secrets, so the `Debug` of this type shows only the keys.
#[derive(Clone, PartialEq, Default)]
pub struct LocalDocument {
    pub(super) values: Value,
    pub(super) origins: Origins,
    pub(super) readings: Readings,
    /// The values that could not be read.
    pub(super) refusals: Vec<ConfigIssue>,
}

impl LocalDocument {
    /// The section `postgresql`; null if there is none.
    pub(super) fn postgresql(&self) -> &Value {
        self.values.get("postgresql").unwrap_or(&Value::Null)
    }
}

impl fmt::Debug for LocalDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.as_object().into_iter().flat_map(Map::keys)).finish()
    }
}

impl Local {
    /// Lists the unreadable values that `old` did not have. One that an agent has started with must not block the reload
    /// of a password or a certificate.
    pub fn new_refusals(&self, old: &Self) -> Vec<&ConfigIssue> {
        let is_known = |new: &ConfigIssue| {
            old.document.refusals.iter().any(|old| old.path == new.path && old.text == new.text)
        };
        self.document.refusals.iter().filter(|new| !is_known(new)).collect()
    }

    /// Lists the paths in the data directory that this configuration names: certificates, keys, scripts and files of secrets.
    pub fn paths_in_data_dir(&self) -> BTreeSet<PathBuf> {
        let mut texts = Vec::from_iter(self.document.origins.whole_files());
        let mut values = vec![&self.document.values];
        while let Some(value) = values.pop() {
            match value {
                Value::Object(map) => values.extend(map.values()),
                Value::Array(list) => values.extend(list),
                Value::String(text) => texts.extend(text.split_whitespace().chain([text.as_str()])),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
        let paths = texts.into_iter().map(PathBuf::from);
        paths.filter(|path| path.starts_with(&self.postgresql.data_dir)).collect()
    }

    pub fn repository(&self) -> Option<&super::Repository> {
        self.backup.as_ref()?.repository()
    }

    /// The URL that the member record has as `api_url`: `http://host:port/patroni`, or `https`.
    pub fn api_url(&self) -> String {
        let scheme = if self.restapi.certfile.is_some() { "https" } else { "http" };
        format!("{scheme}://{}/patroni", self.restapi.connect_address)
    }
}

/// The login for the REST API's unsafe requests, or for our own requests to other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    pub username: String,
    pub password: Secret,
}

/// The section `restapi`.
#[derive(Clone, Debug, PartialEq)]
pub struct RestConfig {
    pub listen: Listen,
    /// `listen` unless given.
    pub connect_address: Address,
    pub authentication: Option<BasicAuth>,
    /// A second password of that user, which is accepted while the password changes.
    pub previous_password: Option<Secret>,
    /// The server's certificate. If it is set, the API accepts only TLS.
    pub certfile: Option<PathBuf>,
    /// `None`: `certfile` contains the key.
    pub keyfile: Option<PathBuf>,
    pub keyfile_password: Option<Secret>,
    pub cafile: Option<PathBuf>,
    /// An OpenSSL cipher list. The supported suites in it are offered for TLS 1.2.
    pub ciphers: Option<String>,
    pub verify_client: VerifyClient,
    /// The hosts, addresses and CIDR networks that may send unsafe requests; empty: no restriction.
    pub allowlist: Vec<String>,
    pub allowlist_include_members: bool,
    /// Headers for every response, in the order given.
    pub http_extra_headers: Vec<(String, String)>,
    /// Further headers for every response over TLS; they override `http_extra_headers`.
    pub https_extra_headers: Vec<(String, String)>,
    pub server_tokens: ServerTokens,
    /// The backlog of the listening socket; at least 1024 is used.
    pub request_queue_size: u32,
    /// The time limit of a TLS handshake.
    pub handshake_timeout: Duration,
    /// The time limit for the header, for the body, for progress of each write, and between two requests of one
    /// connection.
    pub request_timeout: Duration,
    /// The limit of open connections. Beyond it, the connection that was idle longest is closed.
    pub max_connections: usize,
    /// The interval at which the certificate's files are checked for changes. No key sets it.
    pub certificate_check: Duration,
    /// Refuse a dynamic configuration that contains unreadable entries.
    pub strict_config: bool,
    /// Store a change of the dynamic configuration even if no member can use it.
    pub force_config: bool,
    /// A Unix socket on which the API listens as well, for the local user that owns the file.
    pub unix_socket: Option<PathBuf>,
    /// The node's `floating_address`, whose router gets a socket of its own.
    pub floating_address: Option<IpAddr>,
}

/// The requests for which a client needs a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum VerifyClient {
    #[default]
    None,
    /// Unsafe requests.
    Optional,
    /// Every request.
    Required,
}

/// The content of the `Server` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ServerTokens {
    #[default]
    Original,
    Minimal,
    ProductOnly,
}

/// The section `ctl`: how this node connects to the REST APIs of other members.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ctl {
    /// `ctl.authentication`, else `restapi.authentication`.
    pub authentication: Option<BasicAuth>,
    /// `hathi ctl` does not verify the certificates of members. Agents do not read it.
    pub insecure: bool,
    /// `ctl.cacert`, else `restapi.cafile`.
    pub cacert: Option<PathBuf>,
    pub certfile: Option<PathBuf>,
    pub keyfile: Option<PathBuf>,
    pub keyfile_password: Option<Secret>,
}

/// The section `bootstrap`: how a new cluster is made.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct BootstrapSection {
    /// The first dynamic document.
    pub dcs: Map<String, Value>,
    pub method: BootstrapMethod,
    /// All sections with a command, for `hathi ctl restore`.
    pub methods: Vec<CustomBootstrap>,
    /// The options of `initdb`, in the order given.
    pub initdb: Vec<ToolOption>,
    /// A command line.
    pub post_bootstrap: Option<String>,
    /// Lines that the bootstrap adds to `pg_hba.conf`.
    pub pg_hba: Vec<String>,
    /// This node creates a cluster only while this file exists.
    pub permit_file: Option<PathBuf>,
}

/// The method that creates the first data directory.
#[derive(Clone, Debug, PartialEq, Default)]
pub enum BootstrapMethod {
    #[default]
    Initdb,
    Custom(CustomBootstrap),
    /// `none`: this node never creates a cluster. An empty data directory waits for a leader.
    Never,
}

/// The section `bootstrap.<method>`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CustomBootstrap {
    pub name: String,
    pub command: String,
    /// Do not pass `--scope` and `--datadir`; everything else is passed.
    pub no_params: bool,
    pub keep_existing_recovery_conf: bool,
    pub recovery_conf: Option<BTreeMap<String, String>>,
    /// The other keys, in the order given; the values in Python's spelling.
    pub arguments: Vec<(String, String)>,
}

/// The part of `postgresql` that only the local file sets. The keys that the dynamic document may
/// change are in [`super::Postgresql`].
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresqlLocal {
    pub listen: Listen,
    /// The address to which other members and clients connect.
    pub connect_address: Address,
    /// A further address to publish, of a connection pool in front of PostgreSQL.
    pub proxy_address: Option<Address>,
    pub data_dir: PathBuf,
    /// `data_dir` unless given.
    pub config_dir: PathBuf,
    /// `postgresql` unless given: `<base>.conf`, `<base>.base.conf`.
    pub config_base_name: String,
    /// The directory of PostgreSQL's programs; `None`: they are looked up in the PATH.
    pub bin_dir: Option<PathBuf>,
    /// The password file that hathi writes.
    pub pgpass: PathBuf,
    pub authentication: Authentication,
}

/// The three database users.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Authentication {
    pub superuser: Credentials,
    pub replication: Credentials,
    /// The superuser unless given.
    pub rewind: Credentials,
}

/// One database user and its libpq options.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Credentials {
    /// `None`: libpq's default, which is the name of the operating system's user.
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// The given ones of `sslmode`, `sslcert`, `sslkey`, `sslpassword`, `sslrootcert`, `sslcrl`,
    /// `sslcrldir`, `gssencmode`, `channel_binding`, `sslnegotiation`, in that order.
    pub options: Vec<(&'static str, Secret)>,
}

/// The section `watchdog`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogSection {
    pub mode: WatchdogMode,
    pub device: PathBuf,
    /// Seconds; -1 means half of `ttl`.
    pub safety_margin: i32,
    pub driver: WatchdogDriver,
}

/// The section `guard`, which Patroni does not have: the process that stops PostgreSQL when the
/// agent cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Guard {
    pub mode: GuardMode,
}

/// Requirement for the guard of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum GuardMode {
    /// Without a running guard this member cannot become leader.
    #[default]
    Required,
    Off,
}

/// The section `tags`, with typed values.
#[derive(Clone, Debug, PartialEq)]
pub struct Tags {
    /// True also if `failover_priority` is zero or less, unless `nofailover: false` overrides it.
    pub nofailover: bool,
    /// 1 unless given; 0 when `nofailover`.
    pub failover_priority: i64,
    pub nosync: bool,
    /// 1 unless given; 0 when `nosync`.
    pub sync_priority: i64,
    pub nostream: bool,
    pub replicatefrom: Option<MemberName>,
    /// The tags for the member record, already filtered. From there other members and the REST API
    /// read `clonefrom`, `noloadbalance` and the operator's own tags.
    pub published: Map<String, Value>,
}

/// The section `log`.
#[derive(Clone, Debug, PartialEq)]
pub struct LogSection {
    pub kind: LogType,
    /// The format in Python's `%(name)s` notation. In JSON it selects the fields.
    pub format: String,
    /// For JSON, instead of `format` unless empty: each field, and its name in the line.
    pub fields: Vec<(String, String)>,
    /// A valid strftime format; `None`: `YYYY-MM-DD HH:MM:SS,mmm`.
    pub dateformat: Option<String>,
    pub level: tracing::Level,
    /// The directory of `patroni.log`; `None`: stderr.
    pub dir: Option<PathBuf>,
    /// The size in bytes at which the file is rotated.
    pub file_size: u64,
    /// The number of rotated files to keep.
    pub file_num: u32,
    /// The permission bits of the file.
    pub mode: Option<u32>,
    /// The level of each logger; Python's names are mapped by prefix.
    pub loggers: Vec<(String, tracing::Level)>,
    /// Fields that every JSON line gets.
    pub static_fields: Map<String, Value>,
    /// The maximum number of lines that wait to be written.
    pub max_queue_size: usize,
    /// False: each cycle logs its status line, also if it is that of the cycle before.
    pub deduplicate_heartbeat_logs: bool,
}

/// The format of the log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum LogType {
    #[default]
    Plain,
    Json,
}
