//! What both ends of the REST API share: its documents, and the client by which members, `hathi ctl` and
//! `hathi route` reach a member.
//!
//! This crate never listens and never decides: it has no warp and no HA loop.

#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod client;
pub mod cluster;
pub mod config_hash;
pub mod config_patch;
pub mod python_json;
pub mod restart;
pub mod status;

use http::HeaderName;

/// The header with the durations of a command's steps.
pub const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
