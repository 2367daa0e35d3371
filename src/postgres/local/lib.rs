//! The local PostgreSQL server: observes it, and changes it as the HA core decides.
//!
//! [`LocalPostgres`] implements the HA core's port `Postgres`. It creates its parts in `assembly`, from the other crates
//! of this folder (docs/internals/design.md has their order). Never in any of them: the DCS, other members except as a
//! source of data, and decisions about leadership.
//!
//! A parameter goes from the agent's `active_config` through `hathi_config::effective`, `settings/from_config.rs` and
//! `server/accepted_settings` to `server/config_files`, which writes it with `settings/file_operations.rs`.
//! A standby is copied in `copy/clone.rs`.

pub mod adopt;
mod assembly;
mod follow;
mod ha_port;
mod member_logins;
mod observer;
mod overridden_values;
mod problems;
mod remote_source;
mod running_server;
mod survey;
mod upgrade_support;

pub use crate::assembly::LocalPostgres;
pub use crate::member_logins::LoginFailure;
pub use crate::overridden_values::of_alter_system;
pub use crate::running_server::RunningServer;
pub use hathi_postgres_copy::delta::page_lsns::PageLsnClient;
pub use hathi_postgres_copy::repository;
pub use hathi_postgres_data_dir as data_dir;
pub use hathi_postgres_formats::control_file;
pub use hathi_postgres_lifecycle::archive_catch_up;
pub use hathi_postgres_programs::{probes, subprocess};
pub use hathi_postgres_server::accepted_settings::objections;
pub use hathi_postgres_server::monitor::checks::{ArchiveSample, WaitingCommits};
pub use hathi_postgres_server::sql::users::missing_for_database;
pub use hathi_postgres_server::supervisor::{PostmasterHooks, spawn};
pub use hathi_postgres_settings as settings;
pub use hathi_postgres_settings::known_passwords::AgentUser;
pub use hathi_postgres_settings::{PostgresSettings, default_socket_directory};
