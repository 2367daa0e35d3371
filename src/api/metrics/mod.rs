//! The counters of the server and of the agent behind it, and the text format of Prometheus.

pub mod agent_metrics;
pub mod http_metrics;
pub(crate) mod page;
