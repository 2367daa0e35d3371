//! The postmaster: its start, its promotion and its stop, and the other programs of PostgreSQL that the agent runs.

pub mod consistency;
pub mod left_behind;
pub mod listen_addresses;
pub mod promote;
pub mod replay_conflicts;
pub mod single_user;
pub mod spawn;
mod stale_locks;
pub mod start;
pub mod start_attempts;
pub mod start_progress;
pub mod stop;
pub mod stop_watcher;
pub mod subprocess;
pub mod unarchived_wal;
