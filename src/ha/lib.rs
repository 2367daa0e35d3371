//! The decision core: decides what this member does next, from what PostgreSQL and the DCS show.
//!
//! This crate never names a runtime, a clock, a file, a socket or a log macro. Everything outside is
//! behind the traits in [`hathi_model::ports`], so the simulator runs this very code. The core logs
//! nothing: it returns its reasons ([`hathi_model::status::Reason`]), and the agent logs them.
//!
//! ```text
//!  DCS changes, commands,
//!  PostgreSQL's exit, time ──► ha_loop ──► cycle: observe ──► decide ──► act
//!                                 ▲                             │
//!                                 │ report                      │ starts, never waits for it
//!                                 └─────────── task ◄───────────┘
//!                                              one at a time: bootstrap, clone, start,
//!                                              promote, demote, rewind, restart
//!
//!  lease: the keeper renews the leader lock beside all this, while the HA loop makes progress
//! ```
//!
//! To read the core, begin with `Cycle::decide` in [`cycle`]. It goes through these situations in
//! this order, and the first one that applies decides:
//!
//! ```text
//!  cycle ─┬─ restore          the whole cluster is restored from a backup
//!         ├─ outdated_dcs     the DCS is older than the members, or empty
//!         ├─ pause            the operator controls PostgreSQL, the agent does not
//!         ├─ leader           a task runs: it goes on, or is cancelled because the lock was lost
//!         ├─ dcs_outage       the DCS does not answer (failsafe: go on if all members agree)
//!         ├─ startup          PostgreSQL is starting; the data directory is empty or foreign
//!         ├─ recovery         PostgreSQL is down
//!         ├─ leader           this member owns the leader lock
//!         ├─ election         no member owns it
//!         └─ follower         another member owns it
//!
//!  used by several of them:
//!            rewind           the data here diverged from the leader's
//!            gate             the checks before a member becomes a primary
//!            creation         a member that knows of data creates no cluster unasked
//!            standby_cluster  the cluster follows another one
//!            freshness        an irreversible step needs a recent observation
//!            config_source    a member that does not know the configuration must not lead
//! ```
//!
//! | Folder or file | Holds |
//! |---|---|
//! | [`ha_loop`], `shutdown` | the loop around the cycles, and its end |
//! | [`cycle`] | one cycle: the context, the order of the steps, one file for each situation |
//! | `task` | the long work that runs beside the cycles |
//! | [`lease`] | the lease of the leader lock, and the keeper that renews it |
//! | [`loop_state`] | what one cycle leaves to the next: the owner of one part for each situation |
//! | [`rules`] | small decisions: eligibility, divergence, slots, schedules, backoffs |
//! | [`sync`] | synchronous replication: `/sync` and `synchronous_standby_names` |
//! | [`failsafe`] | promises by which a primary goes on during a DCS outage |
//! | [`heartbeat`] | fast failover: the standbys watch the primary, and revoke the lock of a silent one |
//! | [`switchover`] | planned changes of the leader, from the request to the reply |
//! | [`commands`] | restart and reinitialize of this member |
//! | [`recording`] | the decision log, and recordings from which a cycle can be run again |
//! | [`events`], [`peers`] | the queue into the loop; requests for the state of other members |
//!
//! The rules (`HA-063`, `PG-147`, ...) are those of docs/spec, the terms those of docs/glossary.md.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::disallowed_methods))]

pub mod commands;
pub mod context;
pub mod cycle;
pub mod events;
pub mod failsafe;
pub mod freshness;
pub mod ha_loop;
pub mod heartbeat;
pub mod lease;
pub mod loop_state;
pub mod member_record;
pub mod peers;
pub mod promise;
pub mod recording;
pub mod rules;
mod shutdown;
pub mod switchover;
pub mod sync;
mod task;
mod upstream;

#[cfg(test)]
mod tests;
