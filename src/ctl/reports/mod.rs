//! What members report about themselves through their REST API.

pub mod clock_reading;
pub mod cluster_report;
pub mod member_status;
pub mod reported_problem;
pub mod roll_call;
pub mod writes;
