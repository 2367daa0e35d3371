//! TLS of the REST API: its certificate, and which clients must present one.

use hathi_config::{RestConfig, Secret, VerifyClient};
use hathi_tls::{ClientCheck, FileError, ServerFiles, TlsFile, TlsServer};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::SystemTime;

/// Reason why https cannot be offered. The API never falls back to plain http.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("restapi.{key}: {error}")]
    File { key: &'static str, error: FileError },
    #[error("restapi.verify_client needs restapi.cafile")]
    NoCa,
}

/// Reads the files of the server; `None` without `certfile`: plain http. Blocks on the files.
///
/// # Errors
/// One line that names the option and the file.
pub fn load(config: &RestConfig) -> Result<Option<TlsServer>, TlsError> {
    let Some(certificate) = &config.certfile else { return Ok(None) };
    let cafile = || config.cafile.as_deref().ok_or(TlsError::NoCa);
    let (clients, authorities) = match config.verify_client {
        VerifyClient::None => (ClientCheck::Nothing, None),
        VerifyClient::Optional => (ClientCheck::Optional, Some(cafile()?)),
        VerifyClient::Required => (ClientCheck::Required, Some(cafile()?)),
    };
    let files = ServerFiles {
        certificate,
        key: config.keyfile.as_deref(),
        password: config.keyfile_password.as_ref().map(Secret::expose),
        authorities,
        ciphers: config.ciphers.as_deref(),
    };
    let context = files.context().map_err(|error| {
        let key = match error.which {
            TlsFile::Authorities => "cafile",
            TlsFile::Key => "keyfile",
            TlsFile::Ciphers => "ciphers",
            _ => "certfile",
        };
        TlsError::File { key, error }
    })?;
    Ok(Some(TlsServer::new(context, clients)))
}

/// State of a file: modification time, length, and inode (a link may point to another file of the
/// same age). `None`: the file did not exist.
pub type FileStamp = Option<(SystemTime, u64, u64)>;

/// Returns the state of the certificate's files. If it differs from an earlier one, the files have
/// to be loaded again.
pub fn file_stamps(config: &RestConfig) -> Vec<FileStamp> {
    let stamp = |file: &PathBuf| {
        let data = std::fs::metadata(file).ok()?;
        Some((data.modified().ok()?, data.len(), data.ino()))
    };
    [&config.certfile, &config.keyfile, &config.cafile].into_iter().flatten().map(stamp).collect()
}
