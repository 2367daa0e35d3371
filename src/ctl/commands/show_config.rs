//! Prints the dynamic configuration.

use crate::connection::Context;
use crate::outcome::{CtlError, Outcome};
use hathi_config::to_sorted_yaml;
use serde_json::Value;

/// `show-config`
#[derive(Clone, Debug, clap::Args)]
pub struct ShowConfigArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// Runs the command. A cluster without a configuration prints nothing.
pub async fn run(
    context: &Context<'_>,
    arguments: &ShowConfigArguments,
) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let view = cluster.load_view().await?;
    if view.unreadable_config.is_some() {
        return Err(CtlError::refused(format!(
            "the configuration of {} in the store is not a JSON object; `edit-config --replace FILE` stores a new one",
            cluster.name
        )));
    }
    let config = view.config.map(|stored| Value::Object((*stored.value).clone()));
    if let Some(config) = config.as_ref().filter(|_| !context.console.is_json()) {
        context.console.print_line(to_sorted_yaml(config));
    }
    context.console.set_json_field("config", config);
    Ok(Outcome::Done)
}
