//! Shows the cluster's account of itself.

use crate::connection::Context;
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use crate::reports::roll_call;
use chrono::Local;
use hathi_model::event_log::{ClusterEvent, events_of};
use serde_json::{Value, json};

/// The fields of an entry, as the formats for programs have them.
const FIELDS: [&str; 11] = [
    "at",
    "kind",
    "member",
    "what",
    "why",
    "asked_by",
    "new_leader",
    "ended_at",
    "writes_stopped_ms",
    "commits_lost",
    "kept_wal",
];

/// `events`
#[derive(Clone, Debug, clap::Args)]
pub struct EventsArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Output format
    #[arg(short = 'f', long, value_enum, default_value = "pretty")]
    format: Format,
}

/// Runs the command. With Citus it shows all groups in one list, unless one is named.
pub async fn run(context: &Context<'_>, arguments: &EventsArguments) -> Result<Outcome, CtlError> {
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let views = match roll_call::load_groups(context, &name).await {
        Ok(groups) => groups.views,
        Err(error @ CtlError::NoStore(_)) => {
            let copy = roll_call::last_known_view(context, &name).await;
            let copy = copy.filter(|it| it.events.is_some()).ok_or(error)?;
            context
                .console
                .warn("the store does not answer, so this is the last list that a member has");
            vec![(None, copy)]
        }
        Err(error) => return Err(error),
    };
    let mut events = Vec::new();
    for (group, view) in &views {
        events.extend(events_of(view).into_iter().map(|event| (*group, event)));
    }
    events.sort_by_key(|(_, event)| event.at);
    let (mut lines, mut documents) = (Vec::new(), Vec::new());
    for (group, event) in &events {
        let place = group.map(|group| format!("group {group}: ")).unwrap_or_default();
        let at = event.at.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S");
        lines.push(format!("{at}  {place}{}", describe(event)));
        let mut document = event.document();
        group.iter().for_each(|group| document["group"] = json!(group));
        documents.push(document);
    }
    let console = context.console;
    if arguments.format != Format::Pretty {
        let group = views.iter().any(|(group, _)| group.is_some()).then_some("group");
        let fields = Vec::from_iter(FIELDS.into_iter().chain(group));
        let row =
            |document: &Value| Vec::from_iter(fields.iter().map(|field| document[field].clone()));
        let columns = fields.iter().copied().map(Column::left).collect();
        let table =
            Table { columns, rows: documents.iter().map(row).collect(), ..Table::default() };
        table.print(console, arguments.format);
    } else if !console.is_json() {
        let none = "The store has no events of this cluster".to_owned();
        console.print_line(if lines.is_empty() { none } else { lines.join("\n") });
    }
    console.set_json_field("events", documents);
    Ok(Outcome::Done)
}

/// Returns all but the time of an entry, in one line.
pub fn describe(event: &ClusterEvent) -> String {
    let asker = event.asked_by.as_ref().map(|who| format!("; asked by {who}"));
    let why = event.why.as_ref().map(|why| format!(" ({why})"));
    event.text_with(&why.unwrap_or_default()) + &asker.unwrap_or_default()
}
