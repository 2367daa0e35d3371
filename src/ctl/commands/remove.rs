//! Removes a cluster from the DCS.

use crate::connection::Context;
use crate::console::Console;
use crate::operations::preflight;
use crate::outcome::{CtlError, Outcome};
use crate::output::Format;
use crate::output::cluster_table;
use hathi_dcs::{DcsError, History, MemberName};

/// What the operator has to type.
const CONFIRMATION_PHRASE: &str = "Yes I am aware";

/// `remove`
#[derive(Clone, Debug, clap::Args)]
pub struct RemoveArguments {
    /// Name of the cluster
    cluster_name: String,
    /// Output format
    #[arg(short = 'f', long, value_enum, default_value = "pretty")]
    format: Format,
    /// Do not ask; only together with --yes-i-am-aware, and never while the cluster has a leader
    #[arg(long, requires = "yes_i_am_aware")]
    force: bool,
    /// Confirm that all information about the cluster is lost
    #[arg(long)]
    yes_i_am_aware: bool,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &RemoveArguments) -> Result<Outcome, CtlError> {
    if context.api_url.is_some() {
        return Err(CtlError::refused(
            "the REST API cannot remove a cluster: name its store with -c or -d, in place of --api-url",
        ));
    }
    context.require_named_group()?;
    let console = context.console;
    let name = &arguments.cluster_name;
    let cluster = context.connect(name).await?;
    let view = cluster.load_view().await?;
    cluster_table::print(console, &cluster.with_view(&view), arguments.format);
    // The pause goes with the records, and another member could then become a second primary.
    preflight::check_no_unmanaged_primary(context, &view, "").await?;
    let label = cluster.label();
    if arguments.force {
        if let Some(leader) = view.leader_name() {
            return Err(CtlError::refused(format!(
                "cluster {label} has a leader, {leader}: stop its agents first, or leave out --force and confirm"
            )));
        }
    } else {
        confirm_removal(console, name, &label, view.leader_name()).await?;
        // The answers took time.
        let leader = cluster.load_view().await?.leader;
        if let Some(leader) = leader.filter(|leader| Some(&leader.name) != view.leader_name()) {
            return Err(CtlError::refused(format!(
                "cluster {label} has another leader since you were asked, {}: nothing is removed",
                leader.name
            )));
        }
    }
    let remove = async {
        cluster.dcs.delete_cluster(cluster.deadline()).await?;
        // The empty history tells the members that no records were lost, so they may create a new cluster.
        let no_rows = History { entries: Vec::new().into(), readable: true };
        cluster.dcs.write_history(&no_rows, cluster.deadline()).await
    };
    match remove.await {
        Ok(()) => {
            console.set_json_field("removed", name.as_str());
            if let Some(group) = cluster.group {
                console
                    .print_line(format!("Success: group {group} only is removed from the store"));
            }
            Ok(Outcome::Done)
        }
        Err(error @ DcsError::Unreachable { .. }) => {
            console.print_notice(format!(
                "Error: {error}; a part may be removed: run the command again"
            ));
            Ok(Outcome::Unknown)
        }
        Err(error) => Err(error.into()),
    }
}

/// Asks for the names of the cluster and of its leader, and for a sentence.
async fn confirm_removal(
    console: &Console,
    name: &str,
    label: &str,
    leader: Option<&MemberName>,
) -> Result<(), CtlError> {
    if console.ask("Please confirm the cluster name to remove", None).await? != name {
        return Err(CtlError::refused("Cluster names specified do not match"));
    }
    let question = format!(
        "You are about to remove all information in DCS for {label}, please type: \"{CONFIRMATION_PHRASE}\""
    );
    if console.ask(&question, None).await? != CONFIRMATION_PHRASE {
        return Err(CtlError::refused(format!(
            "You did not exactly type \"{CONFIRMATION_PHRASE}\""
        )));
    }
    let Some(leader) = leader else { return Ok(()) };
    let question = "This cluster currently is healthy. Please specify the leader name to continue";
    if console.ask(question, None).await? != leader.as_str() {
        return Err(CtlError::refused("You did not specify the current leader of the cluster"));
    }
    Ok(())
}
