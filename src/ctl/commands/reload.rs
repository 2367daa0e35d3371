//! Reloads the configuration of members.

use crate::connection::Context;
use crate::model::dynamic_settings;
use crate::operations::replies::Replies;
use crate::operations::selection::{self, MemberArguments};
use crate::outcome::{CtlError, Outcome};
use hathi_tasks::join_all;
use http::{Method, StatusCode};

/// `reload`
#[derive(Clone, Debug, clap::Args)]
pub struct ReloadArguments {
    #[command(flatten)]
    members: MemberArguments,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// Runs the command. The members are asked at the same time.
pub async fn run(context: &Context<'_>, arguments: &ReloadArguments) -> Result<Outcome, CtlError> {
    let cluster = context.connect(&arguments.members.cluster_name).await?;
    let groups = cluster.load_groups().await?;
    let (console, selected) = (context.console, &arguments.members);
    let members = selection::select(console, &groups, selected.role, &selected.member_names)?;
    selection::confirm(console, "reload", &members, arguments.force).await?;
    let loop_waits = groups.views.iter().map(|(_, view)| dynamic_settings::timing(view).loop_wait);
    let seconds = loop_waits.max().unwrap_or_default();
    let requests =
        members.iter().map(|member| context.members.send(member, Method::POST, "reload", None));
    let answers = join_all(requests).await;
    let mut replies = Replies::new(console);
    for (member, answer) in members.into_iter().zip(answers) {
        let name = &member.name;
        match answer {
            Ok(answer) if answer.status == StatusCode::ACCEPTED => replies.report_success(
                name,
                &format!("Reload request received for member {name} and will be processed within {seconds} seconds"),
            ),
            Ok(answer) if answer.status == StatusCode::OK => {
                replies.report_success(name, &format!("No changes to apply on member {name}"));
            }
            Ok(answer) => replies.report_refusal("reload", member, &answer),
            Err(error) => replies.report_no_answer(&error),
        }
    }
    Ok(replies.finish())
}
