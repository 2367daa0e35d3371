//! `hathi witness FILE`: runs a member of the embedded store that votes and holds its data, without
//! PostgreSQL.

use super::{environment, logging};
use anyhow::Context;
use hathi_config as config;
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, clap::Args)]
pub struct WitnessArgs {
    /// YAML with `scope` and the section `raft`.
    pub config: Option<PathBuf>,
}

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// One line for the operator.
pub fn run(args: &WitnessArgs) -> anyhow::Result<()> {
    let (witness, warnings) = config::load_witness(args.config.as_deref(), &environment())?;
    let _log = logging::start(&witness.log).context("log.dir")?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("the runtime cannot be started")?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let end = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        tracing::info!("a witness of {}, at {}", witness.scope.prefix(), witness.raft.self_addr);
        Ok(hathi_stores::witness(&witness.raft, witness.scope, end).await?)
    })
}
