//! The types that the decision core shares with the rest of hathi: observations, settings, commands, decisions,
//! and the traits in [`ports`] through which the core reaches the outside.
//!
//! This crate holds data, their parsers and traits only. It never reads a clock, a file or a socket.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod advice;
pub mod archive;
pub mod backup;
pub mod client_sessions;
pub mod cluster_history;
pub mod cluster_notes;
pub mod cluster_settings;
pub mod command;
pub mod decision;
pub mod delta_copy;
pub mod effects;
pub mod entry;
pub mod event;
pub mod event_log;
pub mod fast_failover;
pub mod ha_settings;
pub mod handover;
pub mod health;
pub mod heartbeat;
pub mod namesake;
pub mod numbers;
pub mod observation;
pub mod operation;
pub mod opt_out;
pub mod peers;
pub mod ports;
pub mod problem;
pub mod profile;
pub mod restore;
pub mod rule;
pub mod serde_help;
pub mod settings;
pub mod slot_conditions;
pub mod slots;
pub mod status;
pub mod task;
pub mod testing;
pub mod upgrade;
pub mod upstream;
pub mod wraparound;
