//! What members report about themselves through their REST API: decisions, metrics and problems.

pub mod logged_decision;
pub mod member_metrics;
pub mod reported_problem;
