//! Certificates and private keys from PEM files.

use openssl::asn1::{Asn1Time, Asn1TimeRef};
use openssl::error::ErrorStack;
use openssl::pkey::{PKey, Private};
use openssl::x509::{X509, X509Ref};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// The part of the settings that an error is about, so that the caller can name the option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFile {
    Authorities,
    Certificate,
    Key,
    Revocations,
    /// The list of ciphers, which the error shows instead of a file's name.
    Ciphers,
}

/// The reason why a client or a server could not be made. The operator has to correct the file. No text contains a
/// password.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}: {why}", file.display())]
pub struct FileError {
    pub which: TlsFile,
    pub file: PathBuf,
    pub why: String,
}

impl TlsFile {
    pub(crate) fn error(self, file: impl AsRef<Path>, why: impl Into<String>) -> FileError {
        FileError { which: self, file: file.as_ref().to_owned(), why: why.into() }
    }
}

/// Returns OpenSSL's first reason, without its codes and the places in its source.
pub(crate) fn reason(errors: &ErrorStack) -> &'static str {
    errors.errors().iter().find_map(|error| error.reason()).unwrap_or("OpenSSL gives no reason")
}

/// Reads all certificates of a PEM file, in order; at least one. Anything else between them is ignored. Blocks on
/// the file.
///
/// # Errors
/// What is wrong with the file, without its name.
pub fn certificates(file: &Path) -> Result<Vec<X509>, String> {
    let content = std::fs::read(file).map_err(|why| why.to_string())?;
    // This function of OpenSSL skips a certificate that is followed by trust settings.
    let content =
        String::from_utf8_lossy(&content).replace("TRUSTED CERTIFICATE-----", "CERTIFICATE-----");
    match X509::stack_from_pem(content.as_bytes()) {
        Ok(all) if all.is_empty() => Err("there is no certificate in it".to_owned()),
        Ok(all) => Ok(all),
        Err(why) => Err(format!("a certificate in it cannot be read: {}", reason(&why))),
    }
}

/// Reads the first private key of a file. A password that is not needed does no harm, and OpenSSL never asks for one
/// at the terminal.
pub(crate) fn private_key(file: &Path, password: Option<&str>) -> Result<PKey<Private>, String> {
    let content = std::fs::read(file).map_err(|why| why.to_string())?;
    let mut is_encrypted = false;
    let key = PKey::private_key_from_pem_callback(&content, |buffer| {
        is_encrypted = true;
        let bytes = password.unwrap_or_default().as_bytes();
        Ok(buffer.iter_mut().zip(bytes).map(|(to, byte)| *to = *byte).count())
    });
    key.map_err(|_| match (is_encrypted, password) {
        (false, _) => "there is no private key in it".to_owned(),
        (true, None) => "the key is encrypted, and no password is given".to_owned(),
        (true, Some(_)) => {
            "the password does not open the key, or OpenSSL no longer has its cipher".to_owned()
        }
    })
}

/// Returns the first and the last second in which a certificate is valid, counted from 1970.
///
/// # Errors
/// A time in it cannot be read.
pub fn validity(certificate: &X509Ref) -> Result<RangeInclusive<u64>, String> {
    let seconds = |time: &Asn1TimeRef| {
        let since = Asn1Time::from_unix(0).and_then(|epoch| epoch.diff(time));
        let since = since.map_err(|why| reason(&why).to_owned())?;
        let seconds = i64::from(since.days) * 86_400 + i64::from(since.secs);
        Ok::<_, String>(u64::try_from(seconds).unwrap_or(0))
    };
    Ok(seconds(certificate.not_before())?..=seconds(certificate.not_after())?)
}

/// Returns the time in which a file is of use, as [`validity`] does. Of a chain every certificate is needed, and of
/// authorities the one that lasts longest. Blocks on the file.
///
/// # Errors
/// What is wrong with the file, without its name.
pub fn file_validity(file: &Path, is_authority: bool) -> Result<RangeInclusive<u64>, String> {
    let all = certificates(file)?;
    let times: Vec<_> = all.iter().map(|one| validity(one)).collect::<Result<_, _>>()?;
    let time = if is_authority {
        times.into_iter().max_by_key(|time| *time.end())
    } else {
        times.into_iter().min_by_key(|time| *time.end())
    };
    time.ok_or_else(|| "there is no certificate in it".to_owned())
}
