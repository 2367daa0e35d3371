//! The local PostgreSQL server: observes it, and changes it as the HA core decides.
//!
//! [`LocalPostgres`] owns the parts and implements the HA core's port `Postgres`. A part keeps its state private, and
//! uses only parts that stand below it or to its left:
//!
//! ```text
//!  LocalPostgres                                              server, ha_port, upgrade_support, problems
//!  Cloner   Rewinder   Bootstrapper   Observer   Follower     observer/, replication/
//!  CopyStatus   CopyTarget   DeltaCopier   PageLsnService     replication/
//!  Starter   Stopper   Promoter   SingleUserMode   SlotCopier process/, replication/
//!  ArchiveCatchUp                                             process/
//!  ConfigFiles   PasswordChanger   Archiver   SlotManager     config/, sql/, process/, replication/
//!  Supervisor   Monitor   ParameterChecker   Profiler         process/, sql/, config/
//!  ServerState   CallbackRunner   DataDirectory               state, callbacks, data_dir/
//!  ActiveSettings                                             config/
//!
//!  PostmasterHooks ──► the guard (which postmaster to stop), the HA loop (next cycle at once)
//! ```
//! This crate knows PostgreSQL's files, programs and queries. Never in here: the DCS, other members except
//! as a source of data, and decisions about leadership.

#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod blocking;
mod callbacks;
pub mod config;
pub mod data_dir;
mod ha_port;
pub mod installation;
mod observer;
mod problems;
pub mod process;
pub mod programs;
mod replication;
mod running_server;
mod scripts;
mod server;
mod sql;
mod state;
pub mod take_over;
mod upgrade_support;

pub use crate::config::accepted_settings::objections;
pub use crate::config::known_passwords::AgentUser;
pub use crate::config::overridden_values::of_alter_system;
pub use crate::config::{PostgresSettings, default_socket_directory};
pub use crate::data_dir::modes::correct_modes;
pub use crate::data_dir::preflight::{own_login, preflight, release};
pub use crate::data_dir::start_requirements::obstacles;
pub use crate::process::supervisor::PostmasterHooks;
pub use crate::replication::delta::page_lsns::PageLsnClient;
pub use crate::replication::unfinished_copy::is_marked as is_being_copied;
pub use crate::running_server::RunningServer;
pub use crate::server::LocalPostgres;
pub use crate::sql::monitor::checks::WaitingCommits;
pub use config::member_lines::admitted_members;
