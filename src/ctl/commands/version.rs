//! Prints the version of this program and of members.

use crate::connection::Context;
use crate::doctor::format_version;
use crate::outcome::{CtlError, Outcome};
use crate::reports::member_status::fetch_status;
use hathi_dcs::Member;
use hathi_model::settings::EMULATED_VERSION;
use hathi_rest::status::StatusDocument;
use hathi_tasks::join_all;
use serde_json::{Map, Value, json};

/// `version`
#[derive(Clone, Debug, clap::Args)]
pub struct VersionArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Names of members [default: all]
    member_names: Vec<String>,
}

/// Runs the command. All members are asked at the same time.
pub async fn run(context: &Context<'_>, arguments: &VersionArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    // Scripts read the version of the commands and texts, which are those of this patronictl.
    console.print_line(format!("patronictl version {EMULATED_VERSION}"));
    console.set_json_field("version", EMULATED_VERSION);
    console.set_json_field("hathi_version", env!("CARGO_PKG_VERSION"));
    let Some(name) = &arguments.cluster_name else { return Ok(Outcome::Done) };
    console.print_line("");
    let groups = context.connect(name).await?.load_groups().await?;
    let is_wanted = |member: &&Member| {
        let names = &arguments.member_names;
        let is_named = names.is_empty() || names.iter().any(|name| name == member.name.as_str());
        is_named && member.data.api_url.is_some()
    };
    let members = groups.views.iter().flat_map(|(group, view)| {
        view.members.iter().filter(is_wanted).map(move |member| (*group, member))
    });

    let answers = members.map(|(group, member)| async move {
        let answer = fetch_status(context, member).await.map_err(|error| error.why);
        (group, member, answer.and_then(describe))
    });
    let mut outcome = Outcome::Done;
    let mut documents = Map::new();
    for (group, member, answer) in join_all(answers).await {
        let document = match answer {
            Ok((text, document)) => {
                console.print_line(format!("{}: {text}", member.name));
                document
            }
            Err(why) => {
                console.print_line(format!("{}: failed to get version: {why}", member.name));
                outcome = Outcome::Failed;
                json!({ "error": why })
            }
        };
        let is_shared = groups.with_member(member.name.as_str()).len() > 1;
        let prefix = group.filter(|_| is_shared).map(|group| format!("{group}/"));
        documents.insert(prefix.unwrap_or_default() + member.name.as_str(), document);
    }
    console.set_json_field("members", documents);
    Ok(outcome)
}

/// Returns the versions of a member as `Patroni 4.1.5 PostgreSQL 16.4`, and for `--json`.
fn describe(status: StatusDocument) -> Result<(String, Value), String> {
    let patroni = status.patroni.and_then(|it| it.version).ok_or("the answer names no version")?;
    let postgresql = status.server_version.map(|version| format!(" {}", format_version(version)));
    let text = format!("Patroni {patroni}{}", postgresql.unwrap_or_default());
    Ok((text, json!({ "patroni": patroni, "server_version": status.server_version })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_shown_as_patronictl_does() {
        for (server_version, expected) in [
            (json!(90_624), "Patroni 4.1.5 PostgreSQL 9.6.24"),
            (json!(100_000), "Patroni 4.1.5 PostgreSQL 10.0"),
            (json!(140_008), "Patroni 4.1.5 PostgreSQL 14.8"),
            (json!(null), "Patroni 4.1.5"),
        ] {
            let status =
                json!({ "patroni": {"version": "4.1.5"}, "server_version": server_version });
            assert_eq!(describe(serde_json::from_value(status).unwrap()).unwrap().0, expected);
        }
        assert!(describe(StatusDocument::default()).is_err());
    }
}
