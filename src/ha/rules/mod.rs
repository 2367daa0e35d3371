//! The rules: small decisions, each on its own, from what was observed to what follows from it.
//!
//! Most are pure functions. Those that take a `Cycle` or the loop state apply such a function to
//! the current cycle.

pub mod cascade;
pub mod divergence;
pub mod election_votes;
pub mod eligibility;
pub mod failover_slots;
pub mod fencing;
pub mod outdated_records;
pub mod progress;
pub mod race_backoff;
pub mod repeat_backoff;
pub mod retained_rows;
pub mod schedule;
pub mod sites;
pub mod slot_copies;
pub mod slots;
pub mod target_timeline;
pub mod timeline_history;
pub mod timeline_origin;
pub mod unknown_slots;
