//! TLS to Consul, from PEM files. (CFG-311)

use crate::ConsulConfig;
use hathi_tls::{ClientFiles, TlsClient, Verify};

/// Makes the TLS configuration of the client. Blocks while it reads the files.
///
/// # Errors
/// One line that names the file.
pub(crate) fn client(config: &ConsulConfig) -> Result<TlsClient, String> {
    let files = ClientFiles {
        verify: if config.verify { Verify::Name } else { Verify::Nothing },
        authorities: config.cacert.as_deref(),
        certificate: config.cert.as_deref(),
        key: config.key.as_deref(),
        ..ClientFiles::default()
    };
    files.client().map_err(|error| error.to_string())
}
