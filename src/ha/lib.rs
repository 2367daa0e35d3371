//! The decision core: decides what this member does next, from what PostgreSQL and the DCS show.
//!
//! This crate never names a runtime, a clock, a file, a socket or a log macro. Everything outside is
//! behind the traits in [`hathi_model::ports`], so the simulator runs this very code. The core logs
//! nothing: it returns its reasons ([`hathi_model::decision::Reason`]), and the agent logs them.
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
//! To read the core, begin with docs/internals/cycle.md, `cycle/situation.rs` and `cycle/perform.rs`. They say when
//! this member promotes, demotes and releases the leader lock. `cycle/decide.rs` names the file of each situation.
//! These files serve several situations:
//!
//! ```text
//!  rewind            the data here diverged from the leader's
//!  promotion_checks  the gate: the checks before a member becomes a primary
//!  creation          a member that knows of data creates no cluster unasked
//!  standby_cluster   the cluster follows another one
//! ```
//!
//! A module uses only the rows below its own. `tests/e2e/layers.rs` holds the sources to this drawing.
//!
//! ```layers
//! ha_loop
//! heartbeat   recording    shutdown
//! cycle
//! task
//! commands
//! switchover  sync
//! automatic_config  peers
//! failsafe    freshness    upstream
//! context     member_record
//! fitness
//! lease       loop_state   promise    survival    check_results
//! decision    events       rules
//! ```
//!
//! | Folder or file | Holds |
//! |---|---|
//! | `ha_loop`, `shutdown` | the loop around the cycles, and its end |
//! | `heartbeat` | fast failover: the standbys watch the primary, and revoke the lock of a silent one |
//! | `recording` | the decision log, and recordings from which a cycle can be run again |
//! | `cycle` | one cycle: the order of the steps, one file for each situation |
//! | `task` | the long work that runs beside the cycles |
//! | `commands` | restart and reinitialize of this member |
//! | `switchover` | planned changes of the leader, from the request to the reply |
//! | `sync` | synchronous replication: `/sync` and `synchronous_standby_names` |
//! | `automatic_config` | the keys of `/config` that the leader writes |
//! | `peers` | requests for the state of other members |
//! | `failsafe`, `promise` | a primary goes on during a DCS outage; the promises of the others that allow it |
//! | `freshness` | the check that an observation is recent enough for an irreversible step |
//! | `upstream` | the server from which this member streams or copies |
//! | `context` | `Cycle`: what one cycle has observed, with the ports and the loop state |
//! | `member_record` | what this member publishes about itself |
//! | `fitness` | what this member is fit for, as the election, the record and the REST API read it |
//! | `lease` | the lease of the leader lock, and the keeper that renews it |
//! | `loop_state` | what one cycle leaves to the next, in one part for each situation |
//! | `check_results` | what the agent's checks have found, for the next cycle |
//! | `survival` | the rules of the election, run on the records: what a loss of machines would lead to |
//! | `decision` | what a situation asks for: the `Action`, and every cause of a demotion or of a release of the lock |
//! | `events` | the queue into the loop |
//! | `rules` | small decisions from facts alone: eligibility, divergence, slots, schedules, backoffs |
//!
//! The terms are those of docs/concepts.md. docs/internals/protocol.md has the invariants, such as INV-2.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod automatic_config;
mod check_results;
mod commands;
mod context;
mod cycle;
mod decision;
mod events;
mod failsafe;
mod fitness;
mod freshness;
mod ha_loop;
mod heartbeat;
mod lease;
mod loop_state;
mod member_record;
mod peers;
mod promise;
mod recording;
mod rules;
mod shutdown;
pub mod survival;
mod switchover;
mod sync;
mod task;
mod upstream;

// Runs a member.
pub use check_results::CheckResults;
pub use context::PROBE_LIMIT_MS;
pub use events::Events;
pub use ha_loop::run_loop;
pub use heartbeat::{Heartbeats, confirmed_position, run as run_heartbeats};
pub use lease::{Lease, lease_duration_ms, run_keeper};
pub use peers::probe_unmanaged_primary;
pub use promise::PromiseGuard;
pub use switchover::request::{await_outcome as await_switchover, submit as submit_switchover};

// Shows what a member did.
pub use recording::decision_log::DecisionLog;
pub use recording::{RecordedCall, RecordedResult, ReplayError, ReplayedCycle, replay};
pub use switchover::completed::{
    CompletedHandover, HandoverMember, find_completed, lacks_last_wal,
};

// Lets the API and `hathi ctl` judge as the members do.
pub use rules::backlog::recorded_backlog;
pub use rules::cascade::upstream as cascade_upstream;
pub use rules::eligibility::can_take_over;
pub use rules::lasting_slots::carry_over_slots;
pub use rules::node_count;
pub use rules::sites::{SitePreference, StandbyPlace, place_standby};
pub use rules::sync::{is_lag_harmless, is_requested as is_synchronous_requested};
pub use rules::timeline_history::{AGENT_STOPPED, BY_OPERATOR, LEADER_LOST, NO_TARGET, SWITCHOVER};
pub use rules::timeline_origin::shared_timeline;
pub use rules::unmanaged_primary::{
    UnmanagedPrimary, find as find_unmanaged_primary, recorded_primaries,
};
pub use switchover::completed::judge_change;
pub use switchover::preparation::of_leader as preparation_of_leader;
pub use switchover::request::{OTHER_SITE, is_in_site, longest_preparation_ms, overrule_gate};
pub use task::takeover::can_confirm;

// Serves the simulator's checks and its model of Patroni.
pub use freshness::max_age_ms as max_observation_age_ms;
pub use promise::with_promised_leader;
pub use rules::standby_names::StandbyNames;
pub use rules::timeline_history::{
    HistorySource, is_stale as is_history_stale, merge as merge_history,
};
pub use switchover::request::is_manual_failover;

#[cfg(test)]
mod tests;
