//! Writes the two files of a node with TLS. (PKG-047)

use crate::cli::configuration_file;
use anyhow::Context;
use hathi_secret::Authority;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Writes the certificate of the authority, which every user may read.
///
/// # Errors
/// One line that names the file.
pub fn write_authority(authority: &Authority, file: &Path) -> anyhow::Result<()> {
    configuration_file::write(file, &authority.certificate()?, true, None)?;
    std::fs::set_permissions(file, PermissionsExt::from_mode(0o644))
        .with_context(|| file.display().to_string())
}
