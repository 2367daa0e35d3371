//! The rules: small decisions, each on its own, from what was observed to what follows from it.
//!
//! A rule takes facts and returns a value, or updates a small state of its own. It knows no cycle, no port and no loop
//! state, and never waits; the caller gathers the facts.

pub mod backlog;
pub mod cascade;
pub mod config_source;
pub mod divergence;
pub mod election_refusal;
pub mod election_votes;
pub mod eligibility;
pub mod failback;
pub mod failover_slots;
pub mod fencing;
pub mod hang;
pub mod lasting_slots;
pub mod leader_trace;
pub mod lineage;
pub mod node_count;
pub mod outdated_records;
pub mod preparation;
pub mod progress;
pub mod race_backoff;
pub mod repeat_backoff;
pub mod retained_rows;
pub mod schedule;
pub mod sites;
pub mod slot_consumers;
pub mod slot_copies;
pub mod slot_loss;
pub mod slots;
pub mod stall;
pub mod standby_names;
pub mod standing;
pub mod sync;
pub mod target_timeline;
pub mod timeline_history;
pub mod timeline_origin;
pub mod unknown_slots;
pub mod unmanaged_primary;
