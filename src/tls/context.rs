//! The settings that clients and servers have in common.

use crate::files::{FileError, TlsFile, certificates, private_key, reason};
use openssl::error::ErrorStack;
use openssl::ssl::{
    SslContextBuilder, SslMethod, SslMode, SslOptions, SslSessionCacheMode, SslVersion,
};
use std::path::Path;

/// The files in which distributions keep the trusted authorities.
const SYSTEM_AUTHORITY_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Returns a context for tokio's streams, with TLS 1.2 or later, that trusts no authority.
///
/// The `SslConnector` and `SslAcceptor` of the crate `openssl` are not used: they replace the system's list of
/// ciphers, and the first one trusts the system's authorities beside those that it is given.
///
/// # Errors
/// OpenSSL cannot work with its own configuration.
pub fn new_context() -> Result<SslContextBuilder, ErrorStack> {
    let mut context = SslContextBuilder::new(SslMethod::tls())?;
    if context.min_proto_version() != Some(SslVersion::TLS1_3) {
        context.set_min_proto_version(Some(SslVersion::TLS1_2))?;
    }
    // Many peers close without an alert. Every protocol above finds a message that was cut.
    context.set_options(SslOptions::NO_RENEGOTIATION | SslOptions::IGNORE_UNEXPECTED_EOF);
    context.set_mode(
        SslMode::ACCEPT_MOVING_WRITE_BUFFER
            | SslMode::ENABLE_PARTIAL_WRITE
            | SslMode::RELEASE_BUFFERS,
    );
    // One system call for a record, not two.
    context.set_read_ahead(true);
    // Strangers would fill the cache. Tickets cost the server no memory.
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    Ok(context)
}

pub(crate) fn unusable(why: ErrorStack) -> FileError {
    TlsFile::Certificate.error("OpenSSL", reason(&why))
}

/// Trusts the authorities of this file; `None`: those of the system.
pub(crate) fn set_authorities(
    context: &mut SslContextBuilder,
    file: Option<&Path>,
) -> Result<(), FileError> {
    // An OpenSSL that is compiled into the program does not know the places of the distribution.
    let is_lost = cfg!(feature = "vendored") && std::env::var_os("SSL_CERT_FILE").is_none();
    let mut of_system = SYSTEM_AUTHORITY_FILES.iter().map(Path::new);
    let Some(file) = file.or_else(|| of_system.find(|file| is_lost && file.exists())) else {
        return context.set_default_verify_paths().map_err(unusable);
    };
    certificates(file).map_err(|why| TlsFile::Authorities.error(file, why))?;
    let loaded = context.set_ca_file(as_text(TlsFile::Authorities, file)?);
    loaded.map_err(|why| TlsFile::Authorities.error(file, reason(&why)))
}

/// The crate `openssl` panics at other paths.
pub(crate) fn as_text(which: TlsFile, path: &Path) -> Result<&str, FileError> {
    let text = path.to_str().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| which.error(path, "the name is not UTF-8"))
}

/// Presents the certificate of this key, with the others of its file as the chain. Without `keyfile` the key is in
/// the certificate's file.
pub(crate) fn set_identity(
    context: &mut SslContextBuilder,
    certfile: &Path,
    keyfile: Option<&Path>,
    password: Option<&str>,
) -> Result<(), FileError> {
    let keyfile = keyfile.unwrap_or(certfile);
    let mut chain =
        certificates(certfile).map_err(|why| TlsFile::Certificate.error(certfile, why))?;
    let key = private_key(keyfile, password).map_err(|why| TlsFile::Key.error(keyfile, why))?;
    let place = chain.iter().position(|one| one.public_key().is_ok_and(|its| its.public_eq(&key)));
    // A comparison of different keys leaves errors, which the next call on this thread would report as its own.
    drop(ErrorStack::get());
    let place = place
        .ok_or_else(|| TlsFile::Key.error(keyfile, "the key does not belong to the certificate"))?;
    let refused = |why: ErrorStack| {
        let why = format!("OpenSSL refuses it: {}; make a new key and certificate", reason(&why));
        TlsFile::Certificate.error(certfile, why)
    };
    context.set_certificate(&chain.remove(place)).map_err(refused)?;
    context.set_private_key(&key).map_err(refused)?;
    chain.into_iter().try_for_each(|one| context.add_extra_chain_cert(one)).map_err(refused)
}

/// The only suites of TLS 1.3 for a pre-shared key. The system's list may prefer another one, and the key would be
/// passed over.
pub const SHARED_KEY_SUITES: &str = "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256";

/// Copies a pre-shared key or its name into a buffer of OpenSSL's. Returns the number of bytes; 0, which means "no
/// key", if they do not fit.
pub fn fill(buffer: &mut [u8], bytes: &[u8]) -> usize {
    buffer
        .get_mut(..bytes.len())
        .map(|start| start.copy_from_slice(bytes))
        .map_or(0, |()| bytes.len())
}
