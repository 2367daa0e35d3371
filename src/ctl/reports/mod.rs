//! What members report about themselves through their REST API: decisions, metrics and problems; and which of them are dead.

pub mod dead_members;
pub mod member_metrics;
pub mod member_status;
pub mod reported_problem;
