//! The postmaster: its start, its promotion and its stop, and the other programs of PostgreSQL that the agent runs.

pub mod archive_catch_up;
mod archive_probe;
pub mod archiver;
mod before_promotion;
pub mod left_behind;
pub mod listen_addresses;
pub mod promote;
pub mod single_user;
mod skipped_timelines;
pub mod spawn;
mod stale_locks;
pub mod start;
pub mod start_attempts;
pub mod stop;
pub mod stop_watcher;
pub mod subprocess;
pub mod supervisor;
