//! A client for PostgreSQL and PgBouncer: logins, connection strings, TLS, sessions, and the wire protocol for what
//! tokio-postgres cannot do.
//!
//! This crate talks to any server and owns none: it never starts or stops one, and never reads a data directory.

pub mod client_parameters;
pub mod conninfo;
mod login;
mod pending_logins;
pub mod ping;
pub mod session;
pub mod statements;
mod tls;
pub mod wire;

pub use login::Login;
pub use tls::check_revocation_lists;
