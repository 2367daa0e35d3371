//! The check of the other side's certificate during a handshake, and the reasons of a failed one in words.

use crate::files::reason;
use crate::{TlsStream, names};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::ssl::{self, SslRef, SslVerifyMode};
use openssl::x509::{X509Ref, X509StoreContextRef, X509VerifyResult};
use std::io;
use std::sync::{Arc, OnceLock};

/// The reason why a handshake failed. In the texts, "it" is the other side.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The connection ended. Another attempt may succeed.
    #[error("{0}")]
    Connection(io::Error),
    #[error("it does not speak TLS")]
    NoTls,
    /// One side refused the certificate of the other. The operator has to know.
    #[error("{0}")]
    Certificate(String),
    /// The other side has a certificate of the right authority, but for another host.
    #[error("{0}")]
    OtherHost(String),
    /// The two sides have no version, cipher or key in common, or the other side broke the protocol.
    #[error("the TLS handshake failed: {0}")]
    Other(String),
}

impl From<ErrorStack> for HandshakeError {
    fn from(errors: ErrorStack) -> Self {
        Self::Other(reason(&errors).to_owned())
    }
}

impl From<HandshakeError> for io::Error {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Connection(error) => error,
            other => Self::other(other),
        }
    }
}

/// The verification of one handshake. It keeps the reason of a refusal, of which OpenSSL's error has only the kind,
/// and whether only the name was wrong.
pub(crate) struct PeerCheck(Arc<OnceLock<(String, bool)>>);

impl PeerCheck {
    /// `hosts`: the certificate must be valid for one of these; none: its names do not matter.
    pub(crate) fn new(ssl: &mut SslRef, mode: SslVerifyMode, hosts: Vec<String>) -> Self {
        let refusal = Arc::new(OnceLock::new());
        if mode == SslVerifyMode::NONE {
            ssl.set_verify(mode);
            return Self(refusal);
        }
        let shared = Arc::clone(&refusal);
        ssl.set_verify_callback(mode, move |is_verified, chain| {
            let why = if is_verified { check_name(chain, &hosts) } else { Some(describe(chain)) };
            let Some(why) = why else { return true };
            let own = chain.chain().and_then(|all| all.get(0)).map(names::subject);
            let own = own.unwrap_or_default();
            shared.get_or_init(|| {
                (format!("its certificate ({own}) is refused: {why}"), is_verified)
            });
            false
        });
        Self(refusal)
    }

    pub(crate) fn explain(self, error: ssl::Error) -> HandshakeError {
        match self.0.get().cloned().or_else(|| Some((alert(&error)?, false))) {
            Some((why, true)) => return HandshakeError::OtherHost(why),
            Some((why, false)) => return HandshakeError::Certificate(why),
            None => {}
        }
        match error.ssl_error().map(reason) {
            None => HandshakeError::Connection(error.into_io_error().unwrap_or_else(|_| {
                io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")
            })),
            Some("peer did not return a certificate") => HandshakeError::Certificate(
                "it presents no certificate, and one is required".into(),
            ),
            Some("wrong version number" | "http request" | "packet length too long") => {
                HandshakeError::NoTls
            }
            Some(why) => HandshakeError::Other(why.to_owned()),
        }
    }
}

/// Returns the reason if the other side's own certificate is valid for none of the hosts.
fn check_name(chain: &mut X509StoreContextRef, hosts: &[String]) -> Option<String> {
    if chain.error_depth() > 0 || hosts.is_empty() {
        return None;
    }
    let own = chain.current_cert();
    if own.is_some_and(|own| hosts.iter().any(|host| names::is_valid_for(own, host))) {
        return None;
    }
    let listed = own.map(names::listed).unwrap_or_default();
    // SAFETY: 62 is X509_V_ERR_HOSTNAME_MISMATCH. The other side gets the alert `bad_certificate` for it.
    chain.set_error(unsafe { X509VerifyResult::from_raw(62) });
    Some(format!("it is for {listed}, not for {}", hosts.join(" or ")))
}

/// Returns OpenSSL's reason, with the certificate that it is about and the fact that an operator needs next.
fn describe(chain: &X509StoreContextRef) -> String {
    let why = chain.error().error_string();
    let Some(certificate) = chain.current_cert() else { return why.to_owned() };
    let fact = match why {
        "certificate has expired" => format!(" ({})", certificate.not_after()),
        "certificate is not yet valid" => format!(" ({})", certificate.not_before()),
        _ if why.contains("issuer") => format!(" ({})", names::one_line(certificate.issuer_name())),
        _ => String::new(),
    };
    match chain.error_depth() {
        0 => format!("{why}{fact}"),
        _ => format!("the authority above it ({}): {why}{fact}", names::subject(certificate)),
    }
}

/// Returns the alert with which the other side refused our certificate, in words; `None` for any other error. In TLS
/// 1.3 the alert arrives after the handshake, with the first answer.
pub fn alert(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    /// OpenSSL reports an alert as its number (RFC 8446, 6) plus this.
    const OFFSET: i32 = 1000;
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let errors = causes.find_map(|error| error.downcast_ref::<ErrorStack>())?;
    let why = errors.errors().iter().find_map(|error| match error.reason_code() - OFFSET {
        116 => Some("it requires a certificate, and this side has none"),
        48 => Some("it does not know the authority of our certificate"),
        45 => Some("it reports that our certificate or its authority is expired, or not valid yet"),
        44 => Some("it reports that our certificate is revoked"),
        43 => Some("our certificate is not made for this purpose"),
        42 | 46 | 49 => Some("it does not accept our certificate"),
        _ => None,
    })?;
    Some(format!("{why} (its log may say more)"))
}

/// Returns the channel binding `tls-server-end-point` of a client's connection (RFC 5929); `None` if it has none.
pub fn server_end_point<S>(stream: &TlsStream<S>) -> Option<Vec<u8>> {
    let certificate = stream.ssl().peer_certificate()?;
    Some(certificate.digest(end_point_hash(&certificate)?).ok()?.to_vec())
}

/// Returns the hash function of the channel binding with this certificate; `None` if its signature names none.
pub fn end_point_hash(certificate: &X509Ref) -> Option<MessageDigest> {
    let named = match certificate.signature_algorithm().object().nid() {
        // This signature names its hash in parameters, which the library gives only as text.
        Nid::RSASSAPSS => {
            let text = String::from_utf8(certificate.to_text().ok()?).ok()?;
            let name = text.split_once("Hash Algorithm: ")?.1.split_whitespace().next()?;
            MessageDigest::from_name(name)?.type_()
        }
        other => other.signature_algorithms()?.digest,
    };
    match named {
        Nid::MD5 | Nid::SHA1 => Some(MessageDigest::sha256()),
        other => MessageDigest::from_nid(other),
    }
}
