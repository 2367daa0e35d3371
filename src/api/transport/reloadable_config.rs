//! The part of the configuration that connections and routes read, and that a reload replaces.

use crate::transport::access::Access;
use crate::transport::error::ApiError;
use crate::transport::response_headers::ResponseHeaders;
use crate::transport::tls;
use hathi_config::RestConfig;
use hathi_tls::TlsServer;
use std::sync::Arc;
use std::time::Duration;

/// The part of the configuration that a reload replaces.
#[derive(Clone, Debug)]
pub struct ReloadableConfig {
    pub access: Arc<Access>,
    pub response_headers: Arc<ResponseHeaders>,
    pub tls: Option<TlsServer>,
    pub handshake_timeout: Duration,
    pub request_timeout: Duration,
}

impl ReloadableConfig {
    /// Prepares this part of the configuration. Reads the certificate's files.
    ///
    /// # Errors
    /// The certificate or a header cannot be used.
    pub fn of(config: &RestConfig) -> Result<Self, ApiError> {
        Ok(Self {
            access: Arc::new(Access::new(config)),
            response_headers: Arc::new(
                ResponseHeaders::new(config).map_err(|header| ApiError::Header { header })?,
            ),
            tls: tls::load(config)?,
            handshake_timeout: config.handshake_timeout,
            request_timeout: config.request_timeout,
        })
    }
}
