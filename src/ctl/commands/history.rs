//! Shows the end of each timeline.

use crate::connection::Context;
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use hathi_dcs::{History, HistoryEntry};
use hathi_ha::NO_TARGET;
use serde_json::{Value, json};

/// `history`
#[derive(Clone, Debug, clap::Args)]
pub struct HistoryArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Output format
    #[arg(short = 'f', long, value_enum, default_value = "pretty")]
    format: Format,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &HistoryArguments) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let history = cluster.load_view().await?.history;
    table(&history, arguments.format).print(context.console, arguments.format);
    context
        .console
        .set_json_field("history", history.entries.iter().map(document).collect::<Value>());
    Ok(Outcome::Done)
}

/// Returns the table. Old entries end after the reason, which leaves empty text.
fn table(history: &History, format: Format) -> Table {
    // PostgreSQL's text adds nothing to the cause, so only the formats for programs keep it.
    let suffix = if format == Format::Pretty { format!(" ({NO_TARGET})") } else { String::new() };
    let row = |entry: &HistoryEntry| -> Vec<Value> {
        let leader = entry.new_leader.as_ref().map_or("", |name| name.as_str());
        vec![
            entry.timeline.0.into(),
            entry.switch_lsn.0.into(),
            entry.reason.strip_suffix(&suffix).unwrap_or(&entry.reason).into(),
            entry.at.as_deref().unwrap_or_default().into(),
            leader.into(),
        ]
    };
    Table {
        title: None,
        columns: vec![
            Column::right("TL"),
            Column::right("LSN"),
            Column::left("Reason"),
            Column::left("Timestamp"),
            Column::left("New Leader"),
        ],
        rows: history.entries.iter().map(row).collect(),
        delimiter: None,
    }
}

fn document(entry: &HistoryEntry) -> Value {
    json!({
        "timeline": entry.timeline, "lsn": entry.switch_lsn.to_string(), "reason": entry.reason,
        "timestamp": entry.at, "new_leader": entry.new_leader,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_get_the_words_of_postgresql_after_the_cause() {
        let history = History::parse(r#"[[1,5,"switchover (no recovery target specified)"]]"#);
        let text = |format| table(&history, format).text(format);
        assert!(text(Format::Pretty).contains("| switchover |"));
        assert!(text(Format::Tsv).contains("switchover (no recovery target specified)"));
    }

    #[test]
    fn short_entries_are_filled_with_empty_text() {
        let history = History::parse(
            r#"[[1,50332136,"no recovery target specified","2026-11-23T20:36:24.035490+00:00","p2"],[2,5,"x"]]"#,
        );
        let expected = "\
+----+----------+------------------------------+----------------------------------+------------+
| TL |      LSN | Reason                       | Timestamp                        | New Leader |
+----+----------+------------------------------+----------------------------------+------------+
|  1 | 50332136 | no recovery target specified | 2026-11-23T20:36:24.035490+00:00 | p2         |
|  2 |        5 | x                            |                                  |            |
+----+----------+------------------------------+----------------------------------+------------+";
        assert_eq!(table(&history, Format::Pretty).text(Format::Pretty), expected);
        assert!(table(&history, Format::Json).text(Format::Json).ends_with(
            r#"{"TL": 2, "LSN": 5, "Reason": "x", "Timestamp": "", "New Leader": ""}]"#
        ));
        assert_eq!(table(&History::default(), Format::Json).text(Format::Json), "[]");
    }
}
