//! TLS by OpenSSL, for the REST API and its clients, PostgreSQL and every DCS.
//!
//! ```text
//! ClientFiles ──> TlsClient ──connect──┐             HttpsConnector: a TlsClient for hyper and tonic
//!                                      ├─> TlsStream
//! ServerFiles ──> TlsServer ──accept───┘
//! ```
//! ```
//! use hathi_tls::{ClientFiles, FileError, TlsClient};
//! use std::path::Path;
//!
//! /// A client that accepts only servers whose certificate this authority signed for their name.
//! fn client(authority: &Path) -> Result<TlsClient, FileError> {
//!     ClientFiles { authorities: Some(authority), ..ClientFiles::default() }.client()
//! }
//! ```
//!
//! OpenSSL reads the keys and verifies the chains, under the policy of the system's `openssl.cnf`. Host names are
//! compared as libpq does it. Never in here: the name of an option of the configuration; the caller reports it.

#[cfg(test)]
mod certificate_table;
mod client;
mod context;
mod files;
mod handshake;
mod https;
mod names;
#[cfg(test)]
mod openssl_handshakes;
mod server;
#[cfg(test)]
mod tests;

pub use client::{ClientFiles, TlsClient, Verify};
pub use context::{SHARED_KEY_SUITES, fill, new_context};
pub use files::{FileError, TlsFile, certificates, file_validity, validity};
pub use handshake::{HandshakeError, alert, end_point_hash, server_end_point};
pub use https::{ByteStream, HttpsConnector};
pub use names::{canonical_host, hosts, is_match, subject};
pub use server::{ClientCheck, ServerFiles, TlsServer};
pub use tokio_openssl::SslStream as TlsStream;
