//! What both ends of the REST API share: its documents, and the client by which members, `hathi ctl` and
//! `hathi route` reach a member.
//!
//! Each document is one type, which the server fills and the readers parse. The schemas in src/api/openapi.json are
//! derived from these types: after a change, run the tests of this crate with `UPDATE_OPENAPI=1`.
//!
//! This crate never listens and never decides: it has no warp, and takes only pure rules from `hathi-ha`.
//! Documents may come from Patroni or another version, so an odd key spoils only itself. Events for routers are strict.

pub mod citus;
pub mod client;
pub mod cluster;
pub mod config_hash;
pub mod config_patch;
pub mod decision;
mod document;
pub mod event_stream;
pub mod floating_address;
pub mod heartbeat;
pub mod masking;
pub mod python_json;
pub mod reply;
pub mod restart;
pub mod status;
pub mod survival;
pub mod traffic;

#[cfg(test)]
mod schema_test;

use http::HeaderName;

/// The header with the durations of a command's steps.
pub const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
