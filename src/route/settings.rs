//! The router's YAML file.

use super::api_url::ApiUrl;
use super::floating_address::FloatingSettings;
use hathi_config::{
    self as config, Address, BaseUnit, ConfigError, ConfigIssue, Ctl, Environment, LogSection,
    Reader, Secret,
};
use hathi_dcs::CitusGroup;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The keys of the file, besides the sections that it has in common with that of a node.
const OWN_KEYS: &str = "
scope citus.group members floating_address replicas.maximum_lag replicas.return_after
haproxy.socket haproxy.writes haproxy.reads
pgbouncer.admin.host pgbouncer.admin.port pgbouncer.admin.user pgbouncer.admin.password
pgbouncer.databases_file pgbouncer.databases.** pgbouncer.pause_timeout
";
const COMMON_SECTIONS: [&str; 2] = ["ctl", "log"];

/// Where Debian's configuration of HAProxy has the runtime socket.
const DEBIAN_SOCKET: &str = "/run/haproxy/admin.sock";

/// The settings of `hathi route`.
#[derive(Clone, Debug, PartialEq)]
pub struct RouterSettings {
    /// The name of the cluster. Members of other clusters are refused: an address may be given to another machine.
    pub scope: String,
    /// The Citus group that the balancers lead to. It means nothing for a cluster without Citus.
    pub group: CitusGroup,
    /// The REST APIs of members; one that answers is enough. Never empty.
    pub members: Vec<ApiUrl>,
    /// Credentials and certificates for requests to members.
    pub ctl: Ctl,
    pub replicas: LagLimit,
    pub haproxy: Option<HaproxySettings>,
    pub pgbouncer: Option<PgbouncerSettings>,
    /// The address that this machine has while the first of `members` is the primary.
    pub floating_address: Option<IpAddr>,
    pub log: LogSection,
}

impl RouterSettings {
    pub fn has_balancer(&self) -> bool {
        self.haproxy.is_some() || self.pgbouncer.is_some()
    }

    /// Returns what the driver of the floating address needs; `None`: there is no such address.
    pub fn floating(&self) -> Option<FloatingSettings> {
        Some(FloatingSettings {
            address: self.floating_address?,
            agent: self.members.first()?.clone(),
            scope: self.scope.clone(),
            ctl: self.ctl.clone(),
        })
    }
}

/// Decides which replicas get clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LagLimit {
    /// A replica that lags more, in bytes, gets no clients.
    pub maximum: u64,
    /// It comes back when it has lagged less than half of that for so long, in milliseconds.
    pub return_after_ms: u64,
}

impl Default for LagLimit {
    fn default() -> Self {
        Self { maximum: 64 * 1024 * 1024, return_after_ms: 10_000 }
    }
}

/// Section `haproxy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaproxySettings {
    /// The runtime sockets of one HAProxy, or of several with the same backends. Never empty.
    pub sockets: Vec<RuntimeSocket>,
    /// The backend for clients that write; `None`: the router leaves it alone.
    pub writes: Option<String>,
    /// The backend for clients that only read; `None`: the router leaves it alone.
    pub reads: Option<String>,
}

/// The end of the name of the backend that takes the readers while all replicas lag.
pub const LAGGING_SUFFIX: &str = "_lagging";

impl HaproxySettings {
    pub fn lagging(&self) -> Option<String> {
        self.reads.as_ref().map(|reads| format!("{reads}{LAGGING_SUFFIX}"))
    }
}

/// Where HAProxy takes commands (`stats socket` with `level admin`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeSocket {
    Unix(PathBuf),
    Tcp(Address),
}

/// Section `pgbouncer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgbouncerSettings {
    pub admin: AdminConsole,
    /// The file that the router writes and `pgbouncer.ini` includes (`%include`). It has the section `[databases]`.
    pub databases_file: PathBuf,
    /// By the name that clients connect to; `*` is PgBouncer's fallback for all other names. Never empty.
    pub databases: BTreeMap<String, PoolSettings>,
    /// The longest pause of the clients for a switchover.
    pub pause_timeout: Duration,
}

/// The places of Debian's package, and every database for clients that write.
impl Default for PgbouncerSettings {
    fn default() -> Self {
        Self {
            admin: AdminConsole {
                host: "/var/run/postgresql".to_owned(),
                port: 6432,
                user: "pgbouncer".to_owned(),
                password: None,
            },
            // The state directory of the router's systemd unit.
            databases_file: "/var/lib/hathi-route/databases.ini".into(),
            databases: [("*".to_owned(), PoolSettings::default())].into(),
            pause_timeout: Duration::from_secs(10),
        }
    }
}

/// The way to PgBouncer's console, the database `pgbouncer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminConsole {
    /// A host name, an IP address without brackets, or the directory of the Unix socket (it begins with `/`).
    pub host: String,
    pub port: u16,
    /// One of PgBouncer's `admin_users`.
    pub user: String,
    pub password: Option<Secret>,
}

/// One database of PgBouncer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolSettings {
    /// The database on the server; `None`: the one that the client names.
    pub dbname: Option<String>,
    /// True: clients only read, and get a replica.
    pub reads: bool,
    /// Other options of this database (`pool_size`, `user`, …), as they are, in the order of the file. Never `host`,
    /// `port` or `dbname`.
    pub options: Vec<(String, String)>,
}

/// Reads the file. The sections of both balancers may be missing; the caller decides what that means.
///
/// # Errors
/// All problems, each with file, line and path of the key. At the start: show them and end. At a reload: log them and
/// keep the old settings.
pub fn load(
    file: &Path,
    environment: &Environment,
) -> Result<(RouterSettings, Vec<ConfigIssue>), ConfigError> {
    config::load_program(file, environment, OWN_KEYS, &COMMON_SECTIONS, read)
}

/// Reads everything before it returns, so that one run shows every problem. A reported problem makes the result
/// useless, whatever it is.
fn read(root: &Reader<'_>) -> Option<RouterSettings> {
    let scope = root.get("scope").required();
    let (haproxy, pgbouncer) = (root.get("haproxy"), root.get("pgbouncer"));
    Some(RouterSettings {
        members: self::members(&root.get("members")),
        ctl: config::read_ctl(&root.get("ctl"), None),
        replicas: lag_limit(&root.get("replicas")),
        haproxy: haproxy.is_present().then(|| self::haproxy(&haproxy)),
        pgbouncer: pgbouncer.is_present().then(|| self::pgbouncer(&pgbouncer)),
        floating_address: floating_address(&root.get("floating_address")),
        log: config::read_log(&root.get("log")),
        group: CitusGroup(root.get("citus").get("group").integer_u32(CitusGroup::COORDINATOR.0)),
        scope: scope?,
    })
}

fn members(list: &Reader<'_>) -> Vec<ApiUrl> {
    let mut urls = Vec::new();
    for text in list.texts() {
        match ApiUrl::parse(&text) {
            Some(url) if urls.contains(&url) => {}
            Some(url) => urls.push(url),
            None => list.fail(format!(
                "is {text:?}, the host:port of a member's REST API is expected, or https://host:port"
            )),
        }
    }
    if !list.is_given() {
        list.fail("is not defined; name the REST API of one member or more, as host:port");
    }
    urls
}

fn floating_address(key: &Reader<'_>) -> Option<IpAddr> {
    let text = key.text()?;
    let address = text.parse().ok();
    if address.is_none() {
        key.fail(format!(
            "is {text:?}, an IP address without a prefix length is expected, such as 10.0.0.9"
        ));
    }
    address
}

fn lag_limit(section: &Reader<'_>) -> LagLimit {
    section.map();
    let default = LagLimit::default();
    let maximum = section.get("maximum_lag").integer(BaseUnit::Bytes, 0);
    LagLimit {
        maximum: maximum.map_or(default.maximum, i64::unsigned_abs),
        return_after_ms: section
            .get("return_after")
            .milliseconds()
            .unwrap_or(default.return_after_ms),
    }
}

fn haproxy(section: &Reader<'_>) -> HaproxySettings {
    section.map();
    let socket = section.get("socket");
    let mut sockets = Vec::new();
    for text in socket.texts() {
        match runtime_socket(&text) {
            Some(parsed) => sockets.push(parsed),
            None => socket.fail(format!(
                "is {text:?}, the path of HAProxy's runtime socket is expected, or its host:port"
            )),
        }
    }
    if !socket.is_given() {
        sockets.push(RuntimeSocket::Unix(DEBIAN_SOCKET.into()));
    }
    let backend =
        |key: &str| section.get(key).file().and_then(|name| name.to_str().map(str::to_owned));
    // A backend that the file does not name may not exist.
    let (writes, reads) = if section.get("writes").is_present() || section.get("reads").is_present()
    {
        (backend("writes"), backend("reads"))
    } else {
        (Some("writes".to_owned()), Some("reads".to_owned()))
    };
    HaproxySettings { sockets, writes, reads }
}

fn runtime_socket(text: &str) -> Option<RuntimeSocket> {
    if text.starts_with('/') {
        Some(RuntimeSocket::Unix(text.into()))
    } else {
        Address::parse(text, None).map(RuntimeSocket::Tcp)
    }
}

fn pgbouncer(section: &Reader<'_>) -> PgbouncerSettings {
    section.map();
    let admin = section.get("admin");
    admin.map();
    let default = PgbouncerSettings::default();
    let port = admin.get("port").integer(BaseUnit::None, 1);
    PgbouncerSettings {
        admin: AdminConsole {
            host: admin.get("host").text().unwrap_or(default.admin.host),
            port: port.and_then(|port| u16::try_from(port).ok()).unwrap_or(default.admin.port),
            user: admin.get("user").text().unwrap_or(default.admin.user),
            password: admin.get("password").secret(),
        },
        databases_file: section.get("databases_file").file().unwrap_or(default.databases_file),
        databases: databases(&section.get("databases")).unwrap_or(default.databases),
        pause_timeout: match section.get("pause_timeout").milliseconds() {
            Some(limit) => Duration::from_millis(limit),
            None => default.pause_timeout,
        },
    }
}

/// Reads a mapping of names and options, or a list of names. `None`: there is neither.
fn databases(section: &Reader<'_>) -> Option<BTreeMap<String, PoolSettings>> {
    let mut databases = BTreeMap::new();
    match section.raw() {
        Some(Value::Object(map)) => {
            for name in map.keys() {
                databases.insert(name.clone(), pool(&section.get(name)));
            }
        }
        _ => databases
            .extend(section.names().into_iter().map(|name| (name, PoolSettings::default()))),
    }
    // With another name PgBouncer refuses the whole file. Quotes do not help.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '*');
    for name in databases.keys().filter(|name| !name.chars().all(is_allowed) || name.is_empty()) {
        section.fail(format!(
            "{name:?} is not a name that PgBouncer accepts here: letters, digits, `_`, `-` and `.`; use `*` for it"
        ));
    }
    (!databases.is_empty()).then_some(databases)
}

fn pool(section: &Reader<'_>) -> PoolSettings {
    let mut pool = PoolSettings::default();
    section.map();
    for (key, value) in section.entries() {
        match key.as_str() {
            "dbname" => pool.dbname = value.text(),
            "reads" => pool.reads = value.flag(),
            "host" | "port" => value.fail("is set by the router; remove it"),
            _ => {
                let text = value.text().unwrap_or_default();
                if key.contains(char::is_whitespace) || text.contains(char::is_control) {
                    value.fail("is not an option of a database of PgBouncer");
                }
                pool.options.push((key, text));
            }
        }
    }
    pool
}

#[cfg(test)]
#[path = "settings_test.rs"]
mod tests;
