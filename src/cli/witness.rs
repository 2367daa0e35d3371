//! `hathi witness FILE`: runs a member of the embedded store that votes and holds its data, without
//! PostgreSQL.

use super::{environment, logging};
use anyhow::Context;
use hathi_config as config;
use hathi_dcs::{Deadline, Freshness, Timing};
use hathi_stores::StoreCredentials;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, clap::Args)]
pub struct WitnessArgs {
    /// YAML with `scope` and the section `raft`.
    pub config: Option<PathBuf>,
    /// Start nothing; tell by the exit code whether the running witness is in touch with the store's leader.
    #[arg(long)]
    pub check: bool,
}

/// Runs until SIGTERM or SIGINT. SIGHUP applies the credentials of the file.
///
/// # Errors
/// One line for the operator.
pub fn run(args: &WitnessArgs) -> anyhow::Result<()> {
    let (witness, warnings) = config::load_witness(args.config.as_deref(), &environment())?;
    let runtime = crate::cli::runtime().context("the runtime cannot be started")?;
    if args.check {
        return runtime.block_on(check(witness));
    }
    let (_log, _) = logging::start(&witness.log).context("log.dir")?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let mut hangup = signal(SignalKind::hangup()).context("SIGHUP")?;
        let serve = |credentials: Arc<StoreCredentials>| async move {
            let reloads = async {
                while hangup.recv().await.is_some() {
                    match reload(args, &credentials).await {
                        Ok(()) => tracing::info!("configuration reloaded"),
                        Err(why) => tracing::error!("configuration not reloaded: {why}"),
                    }
                }
            };
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                _ = async { tokio::join!(reloads, credentials.clone().follow_files()) } => {}
            }
        };
        tracing::info!("a witness of {}, at {}", witness.scope.prefix(), witness.raft.self_addr);
        Ok(hathi_stores::witness(&witness, serve).await?)
    })
}

/// Reads the file again, and applies its passwords and certificates. All other keys need a restart.
async fn reload(args: &WitnessArgs, credentials: &StoreCredentials) -> Result<(), String> {
    let loaded = config::load_witness(args.config.as_deref(), &environment());
    let (witness, warnings) = loaded.map_err(|why| why.to_string())?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    credentials.prepare_reload(&config::DcsSection::Raft(witness.raft)).await?.apply();
    Ok(())
}

/// Reads the store through the witness alone, which succeeds only if it has what the leader has.
async fn check(witness: config::WitnessConfig) -> anyhow::Result<()> {
    let address = witness.raft.self_addr.to_string();
    let raft = config::RaftSection { partner_addrs: Vec::new(), ..witness.raft };
    // The read below may take the local socket, which proves neither the port nor the password.
    let by_network = hathi_stores::administer(&raft, witness.scope.clone())?;
    by_network.load_own_copy(Deadline::in_ms(5_000)).await?;
    let section = config::DcsSection::Raft(raft);
    let client = hathi_stores::client(&section, witness.scope, Timing::default())?;
    let store =
        client.load(Freshness::Latest, Deadline::in_ms(5_000)).await?.store.unwrap_or_default();
    anyhow::ensure!(
        store.server(&address).is_some_and(|own| own.is_voter),
        "{} is not a voter yet",
        witness.name
    );
    println!("{} votes; {}", witness.name, store.voters());
    Ok(())
}
