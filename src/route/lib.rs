//! `hathi route`: tells HAProxy and PgBouncer at once which server accepts writes, or moves an address with it.
//!
//! ```text
//!  /events of every member ─► members ─► ClusterStatus ─┬─► haproxy    runtime socket
//!                                ▲                      └─► pgbouncer  console, file of databases
//!                                └──── PauseNotice ◄─────────────┘
//!  /events of the own agent ─► floating_address
//! ```
//! The router is no part of the cluster. It knows the members by their REST API only: it never uses the DCS, and never
//! carries data of clients. The balancer's own checks remain in force, and remain alone when the router ends.

pub mod api_url;
pub mod cluster_status;
pub mod configuration;
pub mod floating_address;
pub mod haproxy;
mod known_members;
mod member;
mod members;
pub mod pgbouncer;
mod report;
mod run;
mod selection;
pub mod settings;

pub use run::{RouterError, Source, run};
