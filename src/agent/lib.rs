//! The runtime around the HA loop: it implements the loop's ports and sends it events.
//!
//! ```text
//!  signals, DCS watch, exit of the postmaster ──► events ──► ha_loop (decides, acts through ports)
//!  REST API ── AgentCommand ──► command_handler ──► ha::switchover, ha::commands, DCS    │
//!  REST API ◄── Snapshot ── publisher ◄── LoopStatus ────────────────────────────────────┘
//!  lease keeper: a thread of its own
//! ```
//! Wiring only: nothing in here decides about leadership. A module uses only the rows below its own:
//! ```layers
//! run
//! services
//! checks    startup_checks
//! ports
//! active_config    background_tasks
//! ```

mod active_config;
mod background_tasks;
mod checks;
mod ports;
mod run;
mod services;
mod startup_checks;

pub use crate::active_config::document_at_start;
pub use crate::run::{AgentError, BLOCKING_THREAD_NAME, run};
pub use crate::services::replacement::is_replacement;
