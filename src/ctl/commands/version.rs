//! Prints the version of this program and of members.

use crate::connection::Context;
use crate::doctor::format_version;
use crate::outcome::{CtlError, Outcome};
use crate::reports::member_status::fetch_status;
use hathi_dcs::Member;
use hathi_model::settings::EMULATED_VERSION;
use hathi_rest::status::StatusDocument;
use hathi_tasks::join_all;
use serde_json::{Map, json};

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
        let answer = fetch_versions(context, member).await;
        (group, member, answer)
    });
    let mut outcome = Outcome::Done;
    let mut documents = Map::new();
    for (group, member, answer) in join_all(answers).await {
        let document = match answer {
            Ok(versions) => {
                console.print_line(format!("{}: {}", member.name, versions.text()));
                json!({ "patroni": versions.patroni, "server_version": versions.postgresql })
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

/// The versions of one member.
struct MemberVersions {
    patroni: String,
    /// As PostgreSQL counts it: 160004. `None` while it does not run.
    postgresql: Option<u32>,
}

impl MemberVersions {
    fn of(status: StatusDocument) -> Option<Self> {
        Some(Self { patroni: status.patroni?.version?, postgresql: status.server_version })
    }

    /// Returns `Patroni 4.1.5 PostgreSQL 16.4`.
    fn text(&self) -> String {
        let postgresql = self.postgresql.map(|version| format!(" {}", format_version(version)));
        format!("Patroni {}{}", self.patroni, postgresql.unwrap_or_default())
    }
}

async fn fetch_versions(context: &Context<'_>, member: &Member) -> Result<MemberVersions, String> {
    let status = fetch_status(context, member).await.map_err(|error| error.why)?;
    MemberVersions::of(status).ok_or_else(|| "the answer names no version".to_owned())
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
            assert_eq!(
                MemberVersions::of(serde_json::from_value(status).unwrap()).unwrap().text(),
                expected
            );
        }
        assert!(MemberVersions::of(StatusDocument::default()).is_none());
    }
}
