//! `hathi fence FILE`: what a service manager runs after the agent has ended, however it ended.

use super::environment;
use hathi_config as config;
use hathi_guard::{self as guard, FenceOutcome};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct FenceArgs {
    /// The YAML file (or directory of files) of this node. Without it the PATRONI_* variables are
    /// the configuration.
    pub config: Option<PathBuf>,
}

/// Stops PostgreSQL if nothing else would stop it when its lease ends.
///
/// # Errors
/// The configuration names no data directory, or the shared memory of the agent cannot be read.
pub fn run(args: &FenceArgs) -> anyhow::Result<()> {
    let (local, _) =
        config::load(args.config.as_deref(), &environment(), hathi_stores::COMPILED_STORES)?;
    match guard::fence_after_agent(&local.postgresql.data_dir)? {
        FenceOutcome::Nothing | FenceOutcome::Agent | FenceOutcome::Guarded => {}
        FenceOutcome::Stopped(pid) => println!(
            "hathi: agent and guard are gone or do not respond; PostgreSQL (pid {pid}) was stopped, because \
             nothing else would have stopped it at the end of its lease"
        ),
    }
    Ok(())
}
