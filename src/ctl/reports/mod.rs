//! What members report about themselves through their REST API: decisions, metrics and problems.

pub mod member_metrics;
pub mod member_status;
pub mod reported_problem;
