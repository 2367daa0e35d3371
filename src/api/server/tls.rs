//! TLS of the REST API: its certificate, and which clients must present one. (REST-293 … REST-311)
//!
//! No ALPN: a client that offers only `http/1.0` would be refused at the handshake.

use hathi_config::{RestConfig, Secret, VerifyClient};
use hathi_keyfile::trust::Authorities;
use hathi_keyfile::verifier::{self, ClientVerifier};
use hathi_keyfile::{Identity, KeyError};
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, PeerIncompatible, ProtocolVersion, ServerConfig};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Reason why https cannot be offered. The API never falls back to plain http.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("restapi.{key}: {}: {why}", file.display())]
    File { key: &'static str, file: PathBuf, why: String },
    #[error("restapi.verify_client needs restapi.cafile")]
    NoCa,
    #[error("restapi.keyfile: {}: {why}{}", file.display(), match why {
        KeyError::Locked => " (restapi.keyfile_password)",
        _ => "",
    })]
    Key { file: PathBuf, why: KeyError },
    #[error("restapi.certfile: certificate and key do not work together: {0}")]
    Mismatch(String),
}

/// Builds the TLS configuration; `None` without `certfile`: plain http.
pub fn load(config: &RestConfig) -> Result<Option<Arc<ServerConfig>>, TlsError> {
    let Some(certfile) = &config.certfile else { return Ok(None) };
    let chain = hathi_keyfile::certificates(certfile);
    let chain = chain.map_err(|why| file_error("certfile", certfile, why))?;
    let keyfile = config.keyfile.as_ref().unwrap_or(certfile);
    let key = hathi_keyfile::read(keyfile, config.keyfile_password.as_ref().map(Secret::expose))
        .map_err(|why| TlsError::Key { file: keyfile.clone(), why })?;
    let provider = Arc::new(provider(config.ciphers.as_deref()));
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|why| TlsError::Mismatch(why.to_string()))?;
    let builder = match config.verify_client {
        VerifyClient::None => builder.with_no_client_auth(),
        VerifyClient::Optional | VerifyClient::Required => {
            let cafile = config.cafile.as_ref().ok_or(TlsError::NoCa)?;
            let authorities = Authorities::read(cafile);
            let authorities = authorities.map_err(|why| file_error("cafile", cafile, why))?;
            let required = config.verify_client == VerifyClient::Required;
            let verifier = ClientVerifier::new(authorities, required, &provider);
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };
    let identity = Identity::new(chain, key, &provider).map_err(|why| match why {
        KeyError::OtherCertificate => TlsError::Mismatch(why.to_string()),
        why => TlsError::Key { file: keyfile.clone(), why },
    })?;
    Ok(Some(Arc::new(builder.with_cert_resolver(identity))))
}

/// OpenSSL's names of the supported suites below TLS 1.3. The suites of TLS 1.3 are always offered.
const CIPHER_SUITES: [(&str, CipherSuite); 6] = [
    ("ECDHE-ECDSA-AES256-GCM-SHA384", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ("ECDHE-ECDSA-AES128-GCM-SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ("ECDHE-ECDSA-CHACHA20-POLY1305", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("ECDHE-RSA-AES256-GCM-SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("ECDHE-RSA-AES128-GCM-SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("ECDHE-RSA-CHACHA20-POLY1305", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
];

/// Returns a provider that offers only the supported suites of this OpenSSL list. If the list names
/// none of them, all are offered. Unknown names are logged as a warning. (REST-492)
fn provider(ciphers: Option<&str>) -> CryptoProvider {
    let mut provider = hathi_keyfile::provider();
    let Some(list) = ciphers.filter(|list| !list.trim().is_empty()) else { return provider };
    let (mut suites, mut unknown) = (Vec::new(), Vec::new());
    for name in list.split([':', ',', ' ']).filter(|name| !name.is_empty()) {
        match CIPHER_SUITES.iter().find(|(suite_name, _)| *suite_name == name) {
            Some((_, suite)) => suites.push(*suite),
            None => unknown.push(name),
        }
    }
    if !unknown.is_empty() {
        tracing::warn!(
            unknown = unknown.join(":"),
            "restapi.ciphers: these are not understood and left out; TLS 1.2 and 1.3 are offered"
        );
    }
    if !suites.is_empty() {
        provider.cipher_suites.retain(|suite| {
            suite.version().version == ProtocolVersion::TLSv1_3 || suites.contains(&suite.suite())
        });
    }
    provider
}

/// State of a file: modification time, length, and inode (a link may point to another file of the
/// same age). `None`: the file did not exist.
pub type FileStamp = Option<(SystemTime, u64, u64)>;

/// Returns the state of the certificate's files. If it differs from an earlier one, the files have
/// to be loaded again. (REST-453)
pub fn file_stamps(config: &RestConfig) -> Vec<FileStamp> {
    let stamp = |file: &PathBuf| {
        let data = std::fs::metadata(file).ok()?;
        Some((data.modified().ok()?, data.len(), data.ino()))
    };
    [&config.certfile, &config.keyfile, &config.cafile].into_iter().flatten().map(stamp).collect()
}

fn file_error(key: &'static str, file: &Path, why: impl ToString) -> TlsError {
    TlsError::File { key, file: file.to_owned(), why: why.to_string() }
}

/// Returns why a handshake failed, if the operator has to know: one side refused a certificate or
/// cannot verify its key, or the client presented none. Everything else is what strangers do to an
/// open port. (REST-494)
pub fn certificate_refusal(error: &std::io::Error) -> Option<String> {
    let reason = verifier::refused();
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(_) => reason.or_else(|| Some(error.to_string())),
        rustls::Error::NoCertificatesPresented => {
            let why = "it shows no certificate, and restapi.verify_client is required (a client \
                       also shows none if this server does not support the type of its key)";
            Some(why.to_owned())
        }
        rustls::Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
            Some("it does not support the type of the key of restapi.certfile".to_owned())
        }
        _ => hathi_keyfile::alert(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves REST-492.
    #[test]
    fn known_suites_are_chosen_and_unknown_ones_left_out() {
        let all = provider(None).cipher_suites.len();
        for (list, left) in [
            ("", all),
            ("HIGH:!aNULL", all),
            ("ECDHE-RSA-AES128-GCM-SHA256", 4),
            ("ECDHE-RSA-AES128-GCM-SHA256:nonsense:ECDHE-ECDSA-AES128-GCM-SHA256", 5),
        ] {
            assert_eq!(provider(Some(list)).cipher_suites.len(), left, "{list}");
        }
    }
}
