//! What both the server and the routes know of connections: sockets, TLS, limits, access, and configured headers.

pub mod access;
pub mod connection_limit;
pub mod error;
pub mod host_names;
pub mod inherited;
pub mod listen;
pub mod reloadable_config;
pub mod response_headers;
pub mod tls;
