//! The configuration of one node from files and environment. It is loaded at start and never
//! changes afterwards.

pub(super) mod bootstrap;
pub(super) mod ctl;
pub(super) mod guard;
pub(super) mod log;
pub(super) mod restapi;
pub(super) mod tags;
pub(super) mod watchdog;

use super::document::Origins;
use super::reader::Readings;
use super::{
    Address, BackupSection, BootstrapSection, CitusSection, ConfigIssue, Ctl, DcsSection, Guard,
    Listen, LogSection, RestConfig, Secret, Tags, WatchdogSection,
};
use hathi_dcs::{MemberName, Scope};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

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
