//! The local PostgreSQL server: observes it, and changes it as the HA core decides.
//!
//! ```text
//!  ha (decides) ──► port `Postgres` ──► ha_port ──► server: LocalPostgres, its state and settings
//!                                                     │
//!         ┌──────────────┬──────────────┬─────────────┼──────────────┬────────────────┐
//!     process/       data_dir/       config/         sql/       replication/      callbacks
//!     postmaster:    control file,   postgresql.conf sessions,  clone, rewind,    the user's
//!     start, stop,   preflight,      pg_hba.conf,    monitoring follow, slots,    scripts
//!     promote        disk health     parameters      query      timelines
//!
//!  PostmasterHooks ──► the guard (which postmaster to stop), the HA loop (next cycle at once)
//! ```
//! This module knows PostgreSQL's files, programs and queries. Never in here: the DCS, other members except
//! as a source of data, and decisions about leadership.

#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod callbacks;
pub mod config;
pub mod data_dir;
mod ha_port;
pub mod installation;
mod problems;
pub mod process;
mod reasons;
mod replication;
mod running_server;
mod scripts;
mod server;
mod sql;

pub use crate::config::accepted_settings::objections;
pub use crate::config::known_passwords::AgentUser;
pub use crate::config::overridden_values::of_alter_system;
pub use crate::config::{PostgresSettings, default_socket_directory};
pub use crate::data_dir::preflight::{own_login, preflight, release};
pub use crate::data_dir::start_requirements::obstacles;
pub use crate::replication::delta::page_lsns::PageLsnClient;
pub use crate::running_server::RunningServer;
pub use crate::server::{LocalPostgres, PostmasterHooks};
