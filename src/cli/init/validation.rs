//! Checks the files of a new node before they are written.

use super::files::write_companion_files;
use super::plan::{NodePlan, TlsFiles};
use super::{adopt, ensure_success};
use crate::cli::{configuration_file, environment, installation};
use anyhow::{Context, ensure};
use hathi_process::owner::{self, User};
use hathi_secret::ClusterSecret;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Checks a new node's files in a temporary directory, together with the operator's file.
pub(super) fn validate(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    file: &Path,
    text: &str,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    validate_copy(file, owner, |copy| {
        let [real, copied] = [file, copy].map(TlsFiles::beside);
        let moved = |text: &str, from: &Path, to: &Path| {
            text.replace(&*from.to_string_lossy(), &to.to_string_lossy())
        };
        let text =
            moved(&moved(text, &real.node, &copied.node), &real.authority, &copied.authority);
        write_companion_files(plan, secret, copy, &text, owner).map(|()| text)
    })
}

/// `prepare` gets the place of the copy, and returns its text.
pub(super) fn validate_copy(
    file: &Path,
    owner: Option<(u32, u32)>,
    prepare: impl FnOnce(&Path) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let parent = file.ancestors().skip(1).find(|it| it.exists()).unwrap_or(file);
    let may_write = rustix::fs::access(parent, rustix::fs::Access::WRITE_OK).is_ok();
    ensure!(
        may_write,
        "this user may not write to {}; name a file in another directory",
        parent.display()
    );
    // Root's TMPDIR may be closed to the agent's user.
    let directory = tempfile::tempdir_in("/tmp").or_else(|_| tempfile::tempdir())?;
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o711))?;
    let (copy, link) = (directory.path().join("new.yml"), directory.path().join("new.local.yml"));
    configuration_file::write(&copy, &prepare(&copy)?, false, owner)?;
    let local = hathi_config::local_file(file);
    local.iter().try_for_each(|local| std::os::unix::fs::symlink(local, &link))?;
    validate_file(&copy, &[]).map_err(|why| {
        let why = why
            .to_string()
            .replace(&*link.to_string_lossy(), &local.unwrap_or_default().to_string_lossy());
        // The operator has not seen the text, so its line number is dropped. The message still names the key.
        let located =
            why.strip_prefix(&*copy.to_string_lossy()).and_then(|rest| rest.split_once(": "));
        anyhow::anyhow!(
            "nothing was written: {}",
            located.map_or(why.as_str(), |(_, problem)| problem)
        )
    })
}

/// Runs `validate-config`, which becomes the owner of the file. The service will not have the operator's variables.
pub(super) fn validate_file(file: &Path, options: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    let is_kept = |name: &str| name == "LANG" || !owner::is_root() && !name.starts_with("PATRONI_");
    command.env_clear().env("PATH", adopt::owner::SERVICE_PATH);
    command.envs(environment().into_iter().filter(|(name, _)| is_kept(name)));
    command.arg("validate-config").args(options).arg(file).current_dir("/");
    ensure_success(&command.output().context("validate-config")?)
}

/// Checks that the user of the agent may enter the directories of the file that exist already.
pub(super) fn check_reachable(file: &Path, user: Option<&User>) -> anyhow::Result<()> {
    let (Some(name), Some(directory)) =
        (user.map(|user| &user.name), file.ancestors().skip(1).find(|path| path.exists()))
    else {
        return Ok(());
    };
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "test -x \"$0\""]).arg(directory).current_dir("/");
    ensure!(
        installation::become_user(&mut command, user).status().context("/bin/sh")?.success(),
        "nothing was written: the agent's user {name} may not enter {}; allow that, or name another place with --file",
        directory.display()
    );
    Ok(())
}
