//! Runs PostgreSQL's programs and the operator's scripts, and ends them. It knows no settings.

pub mod probes;
pub mod reaper;
pub mod subprocess;
