//! `hathi ctl dcs`: the store itself.

mod members;
mod promotion;
mod relocate;
mod remove;
mod snapshot;
mod status;
mod token;

use crate::connection::{Cluster, Context};
use crate::outcome::{CtlError, Outcome};

/// The commands below `dcs`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum DcsCommand {
    /// Show the servers of the store, and how many of them may still fail
    Status(status::StatusArguments),
    /// Print a token with which `hathi init --join` adds a node, or withdraw all tokens
    Token(token::TokenArguments),
    /// Remove a node from the cluster, with its record and its slot
    Remove(remove::RemoveArguments),
    /// Make this node a store of one, after most machines were lost for good
    Recover(members::RecoverArguments),
    /// Write the dynamic configuration and the history to a file
    Save(snapshot::SaveArguments),
    /// Put the dynamic configuration and the history of such a file back
    Restore(snapshot::RestoreArguments),
    /// Move the running cluster to another store
    Move(relocate::MoveArguments),
}

impl DcsCommand {
    /// Runs the command on the cluster of the configuration.
    pub async fn run(&self, context: &Context<'_>) -> Result<Outcome, CtlError> {
        if context.api_url.is_some() {
            return Err(CtlError::refused(
                "the REST API does not reach the store itself: name it with -c or -d, in place of --api-url",
            ));
        }
        let Some(name) = &context.config.scope else {
            return Err(CtlError::Usage(
                "name the file of a node with -c, or the cluster with PATRONI_SCOPE".to_owned(),
            ));
        };
        let cluster: Cluster = context.connect(name).await?;
        match self {
            Self::Status(arguments) => status::run(context, &cluster, arguments).await,
            Self::Token(arguments) => token::run(context, &cluster, arguments).await,
            Self::Remove(arguments) => remove::run(context, &cluster, arguments).await,
            Self::Recover(arguments) => members::recover(context, &cluster, arguments).await,
            Self::Save(arguments) => snapshot::save(context, &cluster, arguments).await,
            Self::Restore(arguments) => snapshot::restore(context, &cluster, arguments).await,
            Self::Move(arguments) => relocate::run(context, &cluster, arguments).await,
        }
    }
}

/// Asks the question unless `force` is set.
async fn confirm(context: &Context<'_>, force: bool, question: &str) -> Result<(), CtlError> {
    context.console.require_consent(force, question, "nothing was changed").await
}
