//! One cycle at a time: the decision of the core for the situation that a table row describes.
//!
//! The harness is scripted, not modelled: every port gives the answer of the row. The simulator
//! (tests/simulation) tests what the decisions mean for a whole cluster.

mod absent_standbys;
mod advice;
mod candidates;
mod commands;
mod config_source;
mod decisions;
mod delta_copy;
mod detachment;
pub mod effect;
mod failback;
mod failover_slots;
mod failsafe;
mod fitness;
mod freshness;
mod gate;
mod ha_loop;
mod handover;
mod hang;
pub mod harness;
mod lasting_slots;
mod life_of_a_server;
mod name;
mod outdated_dcs;
pub mod page;
mod pause;
mod preparation;
mod recordings;
mod requests;
mod restore;
mod rolling_update;
mod rules;
mod sites;
mod slot_loss;
mod slots;
mod slots_of_standbys;
mod stalled_members;
mod standby;
mod succession;
pub mod synchronous;
mod tasks;
mod timeline_origin;
mod unfinished_rewind;
mod watchdog;
