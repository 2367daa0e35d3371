//! What `hathi init` asks of systemd, and the drop-in file that it writes.

use super::plan::NodePlan;
use super::{InitArgs, ensure_success};
use crate::cli::installation;
use anyhow::Context;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory of the units that an administrator has added or changed.
pub(super) const SYSTEM_UNITS: &str = "/etc/systemd/system";

/// What `ProtectSystem` and `ProtectHome` of `hathi@.service` make read-only.
pub(super) const READ_ONLY_FOR_THE_SERVICE: [&str; 6] =
    ["/usr", "/boot", "/etc", "/home", "/root", "/run/user"];

/// True if systemd can run the agent with the file that will be written.
pub(super) fn can_start(args: &InitArgs) -> bool {
    let directory = args.directory.as_ref().and_then(|path| path.canonicalize().ok());
    let is_below = |prefix: &&str| directory.as_ref().is_some_and(|path| path.starts_with(prefix));
    args.file.is_none()
        && !(args.witness && args.directory.is_some())
        && !READ_ONLY_FOR_THE_SERVICE.iter().any(is_below)
        && has_unit(if args.witness { "hathi-witness@.service" } else { "hathi@.service" })
}

/// True if this process is root's, and systemd runs and knows the unit.
pub(super) fn has_unit(unit: &str) -> bool {
    rustix::process::geteuid().is_root()
        && Path::new("/run/systemd/system").is_dir()
        && systemctl(&["cat", unit]).is_ok()
}

pub(super) fn systemctl(words: &[&str]) -> anyhow::Result<()> {
    ensure_success(&Command::new("systemctl").args(words).output().context("systemctl")?)
}

/// Makes the service wait for the volume of its data, unless the unit names that directory already.
pub(super) fn require_mounts(plan: &NodePlan<'_>, data: &[PathBuf]) {
    let units = Path::new(SYSTEM_UNITS);
    if !units.is_dir() || plan.directory == installation::system_data(Path::new("/")) {
        return;
    }
    let folder = units.join(format!("hathi@{}.service.d", plan.cluster));
    let file = folder.join("mounts.conf");
    let written =
        std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, mounts_drop_in(data)));
    if let Err(why) = written {
        let file = file.display();
        plan.args.report.print_line(format!(
            "{file}: {why}; add RequiresMountsFor for the data directory to the service yourself"
        ));
    }
    // systemd loads an instance when it is first used. This is for one that it knows already.
    let _ = systemctl(&["daemon-reload"]);
}

pub(super) fn mounts_drop_in(directories: &[PathBuf]) -> String {
    let line = |path: &PathBuf| {
        format!("RequiresMountsFor=\"{}\"\n", path.to_string_lossy().replace('%', "%%"))
    };
    format!(
        "# Written by `hathi init`.\n[Unit]\n{}",
        directories.iter().map(line).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_wait_for_their_volumes() {
        let text = mounts_drop_in(&["/srv/my pg/100%".into()]);
        assert!(text.ends_with("[Unit]\nRequiresMountsFor=\"/srv/my pg/100%%\"\n"), "{text}");
        for unit in [
            include_str!("../../../docker/systemd/hathi.service"),
            include_str!("../../../docker/systemd/hathi@.service"),
        ] {
            let (section, _) = unit.split_once("[Service]").unwrap();
            assert!(section.contains("\nRequiresMountsFor=/var/lib/postgresql"), "{section}");
        }
    }
}
