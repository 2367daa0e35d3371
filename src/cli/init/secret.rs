//! The one secret of a new cluster, from which each node derives the same passwords. (PKG-042, PKG-043)

use crate::cli::demo::program;
use anyhow::ensure;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// 128 random bits, in hexadecimal digits.
#[derive(Clone)]
pub struct ClusterSecret(String);

impl ClusterSecret {
    pub fn generate() -> anyhow::Result<Self> {
        Ok(Self(program::secret()? + &program::secret()?))
    }

    /// Reads what [`Self::text`] returned on another node.
    ///
    /// # Errors
    /// The text is mistyped, or is that of a cluster with another name.
    pub fn parse(text: &str, cluster: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        let secret = Self(text.split('-').next().unwrap_or_default().to_owned());
        ensure!(
            secret.text(cluster) == text,
            "that is not the secret of the cluster {cluster}; it is written after `# secret:` in the first node's file"
        );
        Ok(secret)
    }

    /// Returns the secret with check digits.
    pub fn text(&self, cluster: &str) -> String {
        format!("{}-{:.6}", self.0, self.password(&format!("check {cluster}")))
    }

    /// Derives one password, which reveals neither the secret nor another password.
    pub fn password(&self, purpose: &str) -> String {
        self.derive(purpose).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
    }

    /// As [`Self::password`], with all 256 bits.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let mac = Hmac::<Sha256>::new_from_slice(self.0.as_bytes())
            .expect("HMAC takes keys of any length");
        mac.chain_update(purpose).finalize().into_bytes().into()
    }
}
