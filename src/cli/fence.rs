//! `hathi fence FILE`: what a service manager runs after the agent has ended, however it ended.

use super::{environment, processes};
use hathi_config as config;
use hathi_guard::{self as guard, FenceOutcome};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub struct FenceArgs {
    /// The YAML file (or directory of files) of this node. Without it the PATRONI_* variables are
    /// the configuration.
    pub config: Option<PathBuf>,
    /// Look at every PostgreSQL of this user, for a unit whose file is not known.
    #[arg(long, conflicts_with = "config")]
    pub all: bool,
}

/// Stops PostgreSQL if nothing else would stop it when its lease ends.
///
/// # Errors
/// The configuration names no data directory, or the shared memory of the agent cannot be read.
pub fn run(args: &FenceArgs) -> anyhow::Result<()> {
    if args.all {
        // A server works in its data directory.
        let directories = processes().filter_map(|process| process.join("cwd").read_link().ok());
        let data_dirs: BTreeSet<PathBuf> =
            directories.filter(|it| it.join("PG_VERSION").exists()).collect();
        let outcomes: Vec<_> = data_dirs.iter().map(|data_dir| fence(data_dir)).collect();
        return outcomes.into_iter().collect();
    }
    let (local, _) =
        config::load(args.config.as_deref(), &environment(), hathi_stores::COMPILED_STORES)?;
    fence(&local.postgresql.data_dir)
}

fn fence(data_dir: &Path) -> anyhow::Result<()> {
    match guard::fence_after_agent(data_dir)? {
        FenceOutcome::Nothing | FenceOutcome::Agent | FenceOutcome::Guarded => {}
        FenceOutcome::Stopped(pid) => println!(
            "hathi: agent and guard are gone or do not respond; PostgreSQL (pid {pid}) was stopped, because \
             nothing else would have stopped it at the end of its lease"
        ),
    }
    Ok(())
}
