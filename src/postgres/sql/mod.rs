//! What the agent asks of its PostgreSQL: the queries of a cycle, replication commands, users and passwords.

pub(crate) mod citus;
pub mod monitor;
pub mod monitoring;
pub mod password_change;
pub mod profile;
pub mod remote;
pub mod replication_protocol;
pub mod session;
pub mod stored_password;
mod targets;
pub mod users;
