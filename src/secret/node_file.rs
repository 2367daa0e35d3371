//! The configuration file of a node that has the cluster's secret.

use crate::rotation::Progress;
use crate::{
    Authority, ClusterSecret, DEFAULT_DAYS, Replacement, Rotation, RotationKind, SecretError,
};
use hathi_tls::canonical_host;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// The beginning of the comment that has the secret. Patroni ignores a comment, and so can read the file.
pub(crate) const SECRET_LINE: &str = "# secret: ";

/// A node's file as it was read. Without `Debug`, because it has secrets.
pub struct NodeFile {
    pub(crate) path: PathBuf,
    pub text: String,
    pub document: Value,
    pub cluster: String,
    pub secret: ClusterSecret,
    pub(crate) progress: Option<Progress>,
}

impl NodeFile {
    /// Reads the file, and blocks on it.
    ///
    /// # Errors
    /// It cannot be read, or has no valid secret.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let text = hathi_process::owner::read_to_string(path)
            .map_err(|why| SecretError::in_file(path, why))?;
        Self::parse(path, text)
    }

    /// As [`Self::read`], for a text. `path` is its name in messages.
    ///
    /// # Errors
    /// It is no YAML, or has no valid secret.
    pub fn parse(path: &Path, text: String) -> Result<Self, SecretError> {
        let failed = |why: &dyn std::fmt::Display| SecretError::in_file(path, why);
        let secret = text.lines().find_map(|line| line.strip_prefix(SECRET_LINE));
        let secret =
            secret.ok_or_else(|| failed(&"it has no line `# secret:` from `hathi init`"))?;
        let document = hathi_config::parse_yaml(&path.to_string_lossy(), &text)
            .map_err(|why| SecretError(why.to_string()))?;
        let cluster = hathi_config::python_text(&document["scope"]);
        let secret = ClusterSecret::parse(secret, &cluster).map_err(|why| failed(&why))?;
        let progress = Progress::read(&text).map_err(|why| failed(&why))?;
        Ok(Self { path: path.to_owned(), text, document, cluster, secret, progress })
    }

    /// Returns the rotation that was begun on this node and is not finished.
    pub fn rotation(&self) -> Option<&Rotation> {
        self.progress.as_ref().map(|progress| &progress.rotation)
    }

    /// Returns the secrets that open the channel: the present one, and the next one while it is replaced.
    pub fn credentials(&self) -> Vec<String> {
        let next = self.rotation().filter(|rotation| rotation.kind == RotationKind::Secret);
        let all = std::iter::once(&self.secret).chain(next.map(|rotation| &rotation.seed));
        all.map(|secret| secret.text(&self.cluster)).collect()
    }

    /// Returns the file that has the certificate of the REST API and its key, and the file of the authorities, if they
    /// are configured as `hathi init` does it.
    pub fn tls_files(&self) -> Option<(&Path, &Path)> {
        let path = |key: &str| self.document["restapi"][key].as_str().map(Path::new);
        path("certfile").filter(|_| path("keyfile").is_none()).zip(path("cafile"))
    }

    /// Returns the hosts of the node's certificate; none without TLS. Blocks on the file.
    ///
    /// # Errors
    /// The certificate cannot be read.
    pub fn hosts(&self) -> Result<Vec<String>, SecretError> {
        Ok(self.certificates()?.first().map(|own| hathi_tls::hosts(own)).unwrap_or_default())
    }

    /// Returns, as PEM, the certificates by which the earlier authorities of the cluster vouch for the present one. A
    /// node presents them after its own, so that a client that trusts an earlier authority accepts it. Blocks on the file.
    ///
    /// # Errors
    /// The certificate cannot be read.
    pub fn chain(&self) -> Result<String, SecretError> {
        crate::authority::to_pem(self.certificates()?.iter().skip(1))
    }

    /// Makes the node's certificate valid for these hosts too, and returns whether it was replaced. One of another
    /// authority is left alone. Blocks on the file.
    ///
    /// # Errors
    /// The certificate cannot be read or replaced.
    pub fn add_hosts(&self, wanted: &[String]) -> Result<bool, SecretError> {
        let authority = Authority::derive(&self.secret, &self.cluster)?;
        let own = self.certificates()?.into_iter().next().filter(|own| authority.has_signed(own));
        let (Some(own), Some((file, _))) = (own, self.tls_files()) else { return Ok(false) };
        let present = hathi_tls::hosts(&own);
        let is_missing =
            |host: &&String| !present.iter().any(|it| canonical_host(it) == canonical_host(host));
        let hosts = Vec::from_iter(present.iter().chain(wanted.iter().filter(is_missing)).cloned());
        if hosts == present {
            return Ok(false);
        }
        Replacement::stage(file, &authority.issue(&hosts, DEFAULT_DAYS, &self.chain()?)?)?
            .commit()?;
        Ok(true)
    }

    pub(crate) fn certificates(&self) -> Result<Vec<openssl::x509::X509>, SecretError> {
        self.tls_files().map_or(Ok(Vec::new()), |(file, _)| read_certificates(file))
    }
}

pub(crate) fn read_certificates(file: &Path) -> Result<Vec<openssl::x509::X509>, SecretError> {
    hathi_tls::certificates(file).map_err(|why| SecretError::in_file(file, why))
}
