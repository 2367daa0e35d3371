//! The one secret of a cluster, from which each node derives the same passwords.

use crate::SecretError;
use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// 128 random bits, in hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ClusterSecret(pub(crate) String);

impl TryFrom<String> for ClusterSecret {
    type Error = &'static str;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        let is_valid = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_valid.then_some(Self(digits)).ok_or("32 hexadecimal digits are expected")
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl ClusterSecret {
    /// Makes a new secret.
    ///
    /// # Errors
    /// OpenSSL has no random numbers.
    pub fn generate() -> Result<Self, SecretError> {
        let mut bytes = [0; 16];
        openssl::rand::rand_bytes(&mut bytes)?;
        Ok(Self(HEXLOWER.encode(&bytes)))
    }

    /// Reads what [`Self::text`] returned on another node.
    ///
    /// # Errors
    /// The text is mistyped, or is that of a cluster with another name.
    pub fn parse(text: &str, cluster: &str) -> Result<Self, SecretError> {
        let text = text.trim();
        let secret = Self(text.split('-').next().unwrap_or_default().to_owned());
        (secret.text(cluster) == text).then_some(secret).ok_or_else(|| {
            SecretError(format!(
                "that is not the secret of the cluster {cluster}; it is written after `# secret:` in the first node's file"
            ))
        })
    }

    /// Reads what an operator keeps in a vault: a result of [`Self::text`], or random characters. From those, each name of a
    /// cluster derives another secret.
    ///
    /// # Errors
    /// The text is too short, or is the secret of a cluster with another name.
    pub fn from_vault(text: &str, cluster: &str) -> Result<Self, SecretError> {
        let text = text.trim();
        if text.split_once('-').is_some_and(|(digits, _)| Self::try_from(digits.to_owned()).is_ok())
        {
            return Self::parse(text, cluster);
        }
        if text.len() < 32 || text.contains(char::is_whitespace) || text.starts_with("token:") {
            return Err(SecretError("one word of at least 32 random characters is expected, as from `openssl rand -hex 16`".into()));
        }
        Ok(Self(HEXLOWER.encode(&derive(text, &format!("cluster {cluster}"))[..16])))
    }

    /// Returns the secret with check digits.
    pub fn text(&self, cluster: &str) -> String {
        format!("{}-{:.6}", self.0, self.password(&format!("check {cluster}")))
    }

    /// Derives one password, which reveals neither the secret nor another password.
    pub fn password(&self, purpose: &str) -> String {
        HEXLOWER.encode(&derive(&self.0, purpose)[..16])
    }
}

/// Makes a token, which is random, and so reveals nothing about the secret.
///
/// # Errors
/// OpenSSL has no random numbers.
pub fn generate_token() -> Result<String, SecretError> {
    Ok(format!("token:{}", ClusterSecret::generate()?.0))
}

/// Returns the public name of a secret or a token, under which a client offers it and the log shows it.
pub fn credential_name(credential: &str) -> String {
    HEXLOWER.encode(&derive(credential.trim(), "name")[..4])
}

/// Derives 256 bits for one purpose, by HMAC-SHA-256.
pub(crate) fn derive(key: &str, purpose: &str) -> [u8; 32] {
    let mac =
        Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC takes keys of any length");
    mac.chain_update(purpose).finalize().into_bytes().into()
}
