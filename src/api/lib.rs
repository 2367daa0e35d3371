//! The REST API: load balancers, operators and the other members query and control this node
//! through it.
//!
//! Requests that read are answered from the published [`Snapshot`]. A request that changes
//! something becomes an [`AgentCommand`] to the agent. Never in here: PostgreSQL, the DCS, a
//! decision.
//!
//! ```text
//!  client ──► server ──► routes ─┬─ read_request ──► render, once per change ◄── watch<Snapshot> ── agent
//!               │                └─ write_request ── mpsc<AgentCommand>, oneshot back ─────────────► agent
//!               └──► metrics
//! ```
//!
//! * `server`: accepts connections, and reloads its configuration. `transport` limits them, and checks access.
//! * [`routes`]: one file per group of endpoints. A handler is a function of its request and the
//!   snapshot.
//! * `context`: what the server hands to every route.
//! * `render`: fills the status document, and caches the rendered responses. The types of the documents are in
//!   [`hathi_rest`].
//! * `metrics`: the counters of the server and of the agent behind it.
//! * [`snapshot`], [`command`]: the interface to the agent. What the API answers from, and what it asks for.
//! * `known_members`: the members from which a request is believed.
//! * `pausing_routers`: the routers for which a switchover waits.

pub mod command;
mod context;
mod known_members;
mod metrics;
mod pausing_routers;
mod render;
mod requests;
pub mod routes;
mod server;
pub mod snapshot;
mod transport;

#[cfg(test)]
mod tests;

pub use crate::command::{AgentCommand, ConfigOutcome};
pub use crate::known_members::KnownMembers;
pub use crate::metrics::agent_metrics::AgentMetrics;
pub use crate::pausing_routers::PausingRouters;
pub use crate::requests::Requests;
pub use crate::server::{ApiHandle, ApiServer};
pub use crate::snapshot::Snapshot;
pub use crate::transport::error::ApiError;
pub use crate::transport::inherited;
pub use crate::transport::listen::ListenError;
pub use crate::transport::tls::load as load_tls;

/// The logger of the warnings that a client without a login can cause. The log has a lower limit for it.
pub const STRANGERS: &str = "hathi_api::strangers";
