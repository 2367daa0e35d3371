//! The runtime around the HA loop: it implements the loop's ports and sends it events.
//!
//! ```text
//!  signals, DCS watch, exit of the postmaster ──► events ──► ha_loop (decides, acts through ports)
//!  REST API ── AgentCommand ──► command_handler ──► ha::switchover, ha::commands, DCS    │
//!  REST API ◄── Snapshot ── publisher ◄── LoopStatus ────────────────────────────────────┘
//!  lease keeper: a thread of its own
//! ```
//! Wiring only: nothing in here decides about leadership.

#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod active_config;
mod archive;
mod background_tasks;
mod backup_service;
mod checks;
mod citus;
mod clock;
mod command_handler;
#[cfg(test)]
mod config_changes_test;
mod cycle_views;
mod dcs_failures;
mod event_sources;
mod instrumented_dcs;
mod kept_connections;
mod known_members_file;
mod member_addresses;
mod namesakes;
mod node_count;
mod password_change;
pub mod peers;
mod publisher;
mod refused_change;
mod removal;
mod replacement;
mod routers;
mod run;
mod secret_service;
mod startup_checks;
mod survey_service;
pub(crate) mod systemd_watchdog;
mod upgrade_service;

pub use active_config::document_at_start;
pub use replacement::is_replacement;
pub use run::{AgentError, BLOCKING_THREAD_NAME, run};
