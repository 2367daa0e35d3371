//! What the agent asks of its PostgreSQL: the queries of a cycle, replication commands, users and passwords.

pub mod monitoring;
pub mod observe;
pub mod password_change;
pub mod replication_protocol;
pub mod stored_password;
mod targets;
pub mod users;
