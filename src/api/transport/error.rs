//! The errors of starting and of reconfiguring the server.

use crate::transport::listen::ListenError;
use crate::transport::tls::TlsError;

/// Reason why the API does not start: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("restapi: {header:?} is not a valid extra header")]
    Header { header: String },
    #[error("the REST API does not run any more")]
    Ended,
}
