//! Shows which member streams from which.

use super::list::{self, Listing};
use crate::connection::Context;
use crate::outcome::{CtlError, Outcome};
use crate::output::cluster_table::Layout;

/// `topology`
#[derive(Clone, Debug, clap::Args)]
pub struct TopologyArguments {
    /// Names of clusters [default: scope of the configuration]
    cluster_names: Vec<String>,
    /// Show it again every 2 seconds
    #[arg(short = 'W')]
    refresh: bool,
    /// Show it again every so many seconds
    #[arg(short = 'w', long, value_name = "SECONDS")]
    watch: Option<f64>,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    arguments: &TopologyArguments,
) -> Result<Outcome, CtlError> {
    let listing =
        Listing { layout: Layout::Topology, extended: false, timestamp: false, site: None };
    let interval = list::watch_interval(arguments.refresh, arguments.watch);
    list::print_clusters(context, &arguments.cluster_names, listing, interval).await
}
