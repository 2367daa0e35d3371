//! The configuration: Patroni's YAML, the `PATRONI_*` environment and the dynamic document in the
//! DCS, read once into plain types.
//!
//! ```text
//!  file(s), environment ──► Local (never changes after the load)  ─┐
//!                                                                  ├─► effective() ──► Settings
//!  /config in the DCS, or bootstrap.dcs (dynamic document) ────────┘        once per change
//! ```
//!
//! This crate reads, merges and checks; every message names the path of the key. It has no Cargo feature, and never
//! opens a socket, runs PostgreSQL or makes a decision. Other crates use [`Local`], [`Settings`] and their parts as
//! they are, not the YAML or JSON behind them.
//!
//! ```
//! use hathi_config::{ALL_STORES, ConfigError, Environment, Settings, effective, load};
//! use std::path::Path;
//!
//! /// Reads the configuration file of a node, and returns the settings with which a new cluster begins.
//! fn first_settings(file: &Path) -> Result<Settings, ConfigError> {
//!     let (local, _warnings) = load(Some(file), &Environment::new(), ALL_STORES)?;
//!     let (settings, _warnings) = effective(&local, &local.first_dynamic());
//!     Ok(settings)
//! }
//! ```

mod backup;
mod certificates;
mod citus;
mod ctl;
mod dcs_url;
mod document;
mod dynamic_check;
mod edit;
mod effective;
mod effective_values;
mod emit;
mod environment;
mod error;
mod floating_address;
mod insecure_settings;
mod key_table;
mod keys;
#[cfg(test)]
mod keys_test;
mod load;
mod local;
mod log_control;
mod masking;
pub mod new_cluster;
mod options;
mod parameters;
mod postgresql;
mod reader;
mod repository;
mod secret_files;
mod sections;
mod settings;
mod store_credentials;
mod stores;
#[cfg(test)]
mod tests;
mod yaml;
mod yaml_traps;

pub use backup::{
    BackupMethod, BackupSection, Schedule, VerifySettings, default_retention_days, with_repository,
};
pub use certificates::{
    CertificateFile, certificate_files, is_expiring, is_short_lived, node_certificate_files,
};
pub use citus::CitusSection;
pub use ctl::{CtlConfig, load_ctl};
pub use dcs_url::DcsUrl;
pub use document::merge;
pub use dynamic_check::{check_dynamic, parse_yaml};
pub use edit::with_value;
pub use effective::effective;
pub use effective_values::{EffectiveValue, effective_values, with_overrides};
pub use emit::{to_flow_yaml, to_sorted_yaml, to_yaml};
pub use error::{ConfigError, ConfigIssue, IssueSeverity, Origin};
pub use hathi_dcs::sections::{
    ConsulConsistency, ConsulSection, ConsulService, EtcdSection, EtcdSrv, KubernetesPort,
    KubernetesSection, RaftSection, RedisSection, RedisSentinels, RedisTlsSection, RoleLabels,
    ZooKeeperRight, ZooKeeperSection, ZooKeeperTlsSection,
};
pub use hathi_dcs::{Address, Listen, Secret};
pub use hathi_model::numbers::{BaseUnit, boolean, integer, parse_size, python_text, size_text};
pub use hathi_model::settings::{
    CrossSiteMode, StandbyCluster, SynchronousMode, WatchdogDriver, WatchdogMode,
};
pub use insecure_settings::insecure_settings;
pub use load::{
    NamedPaths, WitnessConfig, has_yaml_extension, load, load_program, load_witness, local_file,
    merged, named_paths,
};
pub use local::bootstrap::{BootstrapMethod, BootstrapSection, CustomBootstrap};
pub use local::ctl::{Ctl, read as read_ctl};
pub use local::guard::{Guard, GuardMode};
pub use local::log::{LogSection, LogType, read as read_log};
pub use local::restapi::{BasicAuth, RestConfig, ServerTokens, VerifyClient};
pub use local::tags::Tags;
pub use local::watchdog::WatchdogSection;
pub use local::{Authentication, Credentials, Local, PostgresqlLocal};
pub use log_control::LogControl;
pub use masking::{MASK, is_secret_variable, masked};
pub use parameters::{AGENT_PARAMETERS, RECOVERY_PARAMETERS, shared_value};
pub use postgresql::LOGIN_OPTIONS;
pub use reader::Reader;
pub use repository::{BackupTool, NEEDS_ARCHIVE_FILE, REPOSITORY_METHOD, Repository, ToolAction};
pub use sections::DcsSection;
pub use settings::{
    DeltaCopyMode, Parameters, Postgresql, ReplicaMethod, RoleSettings, ServerRole, Settings,
    ToolOption,
};
pub use stores::{ALL_STORES, DCS_SECTIONS};

/// The environment variables as they were at start.
pub type Environment = std::collections::BTreeMap<String, String>;
