//! The files that `hathi init` writes beside that of the node.

use super::plan::{NodePlan, TlsFiles};
use super::{adopt, floating_address};
use crate::cli::configuration_file;
use anyhow::{Context, bail};
use hathi_secret::{Authority, ClusterSecret, DEFAULT_DAYS};
use std::path::{Path, PathBuf};

pub(super) fn check_absent<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> anyhow::Result<()> {
    match paths.into_iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => bail!(
            "{}: exists already; move it away, or for another cluster choose another name",
            path.display()
        ),
        None => Ok(()),
    }
}

/// Lists the files that belong beside the node's file: its certificates, and that of its router.
pub(super) fn companion_files(plan: &NodePlan<'_>, file: &Path) -> Vec<PathBuf> {
    let tls = plan.has_tls.then(|| TlsFiles::beside(file));
    let router = plan.floating_address.map(|_| floating_address::router_file(file));
    tls.into_iter().flat_map(|tls| [tls.node, tls.authority]).chain(router).collect()
}

/// Writes the [`companion_files`] of `file`, whose content will be `text`. After a failure the caller removes them.
pub(super) fn write_companion_files(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    file: &Path,
    text: &str,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    let context = "nothing was written";
    if plan.has_tls {
        write_certificates(plan, secret, &TlsFiles::beside(file), owner).context(context)?;
    }
    if let Some(address) = plan.floating_address {
        let agent = floating_address::Agent::of(&adopt::parse(text)?);
        agent.write_router_file(file, address).context(context)?;
    }
    Ok(())
}

fn write_certificates(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    files: &TlsFiles,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    let authority = Authority::derive(secret, &plan.cluster)?;
    configuration_file::replace_public(&files.authority, &authority.certificate()?, owner)?;
    configuration_file::write(
        &files.node,
        &authority.issue(&plan.certificate_hosts(), DEFAULT_DAYS, &plan.chain)?,
        true,
        owner,
    )
}
