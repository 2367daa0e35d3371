//! The guard: a second, tiny process that stops PostgreSQL when the lease ends and the agent did not renew
//! it, because the agent was killed, frozen, or stuck.
//!
//! ```text
//!  agent ── writes deadline, postmaster ──► shared state (CLOCK_BOOTTIME) ◄── reads ── guard
//!                                                            guard ── SIGQUIT, SIGKILL ──► postmaster
//! ```
//! The guard process has no runtime, no threads and no connections. It uses one shared page of memory and
//! the two processes that it watches. It outlives its agent: a restarted agent finds the shared state by
//! the path of the data directory and continues with it. This crate never calls the DCS, runs no SQL, and
//! decides nothing about leadership.
//!
//! A second guard process is the parent of each postmaster that the agent starts. If all of them are
//! killed during a lease, the kernel stops PostgreSQL. [`fence_after_agent`] is for a service manager, in case
//! all of them are frozen.
//! The guard sleeps until the deadline, and the agent wakes it with SIGURG for an earlier deadline or another process.
//! The guard locks its pages in memory as far as RLIMIT_MEMLOCK allows, so that swapping does not delay it.

mod client;
mod death_signal;
mod fence;
mod guard_process;
mod mlock;
mod process_title;
mod shared_state;
mod stop;
mod volume;
mod wakeup;

pub use crate::fence::{FenceOutcome, fence_after_agent};
pub use crate::guard_process::main;
pub use crate::shared_state::SharedStateError;
pub use client::{GuardClient, GuardError, NoGuard};
