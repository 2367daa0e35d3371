//! The token and the certificates for Consul.

use hathi_dcs::sections::ConsulSection;
use hathi_tls::{ClientFiles, TlsClient, Verify};
use http::HeaderValue;

/// What the agent shows to Consul, and which servers it trusts.
pub(crate) struct Credentials {
    pub tls: TlsClient,
    pub token: Option<HeaderValue>,
}

impl Credentials {
    /// Reads the files, and blocks on them.
    ///
    /// # Errors
    /// One line that names the file, or the token.
    pub fn read(config: &ConsulSection) -> Result<Self, String> {
        let files = ClientFiles {
            verify: if config.verify { Verify::Name } else { Verify::Nothing },
            authorities: config.cacert.as_deref(),
            certificate: config.cert.as_deref(),
            key: config.key.as_deref(),
            ..ClientFiles::default()
        };
        let tls = files.client().map_err(|why| format!("TLS cannot be set up: {why}"))?;
        let token =
            config.token.as_ref().map(|token| HeaderValue::try_from(token.expose())).transpose();
        let mut token = token.map_err(|_| "the token has bytes that HTTP cannot carry")?;
        if let Some(token) = &mut token {
            token.set_sensitive(true);
        }
        Ok(Self { tls, token })
    }
}
