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

mod callbacks;
pub mod config;
pub mod data_dir;
mod ha_port;
mod problems;
pub mod process;
mod reasons;
mod replication;
mod running_server;
mod scripts;
mod server;
mod sql;

pub use crate::postgres::config::accepted_settings::objections;
pub use crate::postgres::config::known_passwords::AgentUser;
pub use crate::postgres::config::overridden_values::of_alter_system;
pub use crate::postgres::config::{Login, Settings, default_socket_directory};
pub use crate::postgres::data_dir::preflight::{own_login, preflight, release};
pub use crate::postgres::data_dir::start_requirements::obstacles;
pub use crate::postgres::replication::delta::page_lsns::PageLsnClient;
pub use crate::postgres::running_server::RunningServer;
pub use crate::postgres::server::{LocalPostgres, PostmasterHooks};
pub use crate::postgres::sql::client_parameters::{ClientParameters, ClientTarget, GivenLogin};
pub use crate::postgres::sql::conninfo::{Conninfo, ServerAddress};
pub(crate) use crate::postgres::sql::session::identifier;
pub use crate::postgres::sql::session::{ConnectTarget, Session, SqlError};
pub use crate::postgres::sql::statements::{
    ResultColumn, StatementResult, StatementSession, StatementsAnswer,
};
pub use crate::postgres::sql::wire::ServerMessage;
pub(crate) use crate::postgres::sql::wire::{
    WireConnection, cells, unexpected as unexpected_message, within,
};
pub use process::ProcessId;
