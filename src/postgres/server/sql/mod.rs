//! What the agent asks of its PostgreSQL: the query of a cycle, replication commands, and users.

pub mod monitoring;
pub mod remote;
pub mod replication_protocol;
pub mod session;
pub mod users;
