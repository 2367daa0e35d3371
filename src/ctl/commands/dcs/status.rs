//! Shows the servers of the DCS.

use crate::connection::{Cluster, Context};
use crate::model::store_health::count_voters;
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use hathi_dcs::{ServerStatus, timestamp};
use serde_json::{Value, json};

/// `dcs status`
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArguments {
    /// Output format
    #[arg(short = 'f', long, value_enum, default_value = "pretty")]
    format: Format,
}

/// Ends with 0 if all servers answer, with 1 if one does not, and with 2 without a majority.
pub async fn run(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &StatusArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let listed = cluster.dcs.servers(cluster.deadline()).await?;
    let tells_voters = !listed.is_empty();
    let servers = if tells_voters { listed } else { cluster.probe_servers().await };
    table(cluster, &servers, tells_voters).print(console, arguments.format);
    console.set_json_field("servers", json!(servers));
    let voters = count_voters(&servers);
    let (summary, has_majority) = if tells_voters {
        console.set_json_field("failures_survived", voters.failures_survived());
        (voters.to_string(), voters.failures_survived().is_some())
    } else {
        let answer = cluster.load_view().await.map(|_| "it answers".to_owned());
        let text = answer.clone().unwrap_or_else(|why| why.to_string());
        (format!("{} does not report its voters; {text}", cluster.dcs.kind()), answer.is_ok())
    };
    if arguments.format == Format::Pretty {
        console.print_line(summary);
        if !has_majority && cluster.dcs.kind() == "raft" {
            console.print_line("Start the others. If they are permanently lost, run `hathi ctl dcs recover` on a survivor.");
        }
    }
    Ok(match (has_majority, servers.iter().all(ServerStatus::takes_part)) {
        (true, true) => Outcome::Done,
        (true, false) => Outcome::Finding(1),
        (false, _) => Outcome::Finding(2),
    })
}

pub(super) fn table(cluster: &Cluster, servers: &[ServerStatus], tells_voters: bool) -> Table {
    let newest = servers.iter().filter_map(|status| status.log_index).max();
    let row = |status: &ServerStatus| -> Vec<Value> {
        let server = &status.server;
        let role = match (status.is_leader, server.is_voter) {
            _ if !tells_voters => "",
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let role = if server.is_witness { format!("{role} (witness)") } else { role.to_owned() };
        let state = match (&status.error, server.gone_since, &status.obstacle) {
            (Some(why), Some(since), _) => format!("gone since {}: {why}", timestamp::utc(since)),
            (Some(why), None, _) => format!("no answer: {why}"),
            (None, _, Some(obstacle)) => obstacle.clone(),
            (None, Some(since), None) => {
                format!("cut off from the leader since {}", timestamp::utc(since))
            }
            (None, None, None) => "answers".to_owned(),
        };
        let behind = newest
            .zip(status.log_index)
            .map_or_else(|| "".into(), |(newest, own)| (newest - own).into());
        vec![
            server.name.as_str().into(),
            server.address.as_str().into(),
            role.into(),
            behind,
            state.into(),
        ]
    };
    Table {
        title: Some(format!(
            " Store of {}: {} ",
            cluster.name,
            cluster.dcs.kind().replace("raft", "embedded")
        )),
        columns: vec![
            Column::left("Server"),
            Column::left("Address"),
            Column::left("Role"),
            Column::right("Entries behind"),
            Column::left("State"),
        ],
        rows: servers.iter().map(row).collect(),
        delimiter: None,
    }
}
