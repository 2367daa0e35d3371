//! Gives members a new copy of the leader's data.

use crate::connection::Context;
use crate::operations::new_copy::{self, NewCopy};
use crate::operations::replies::{self, Replies};
use crate::operations::selection;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::Member;
use http::StatusCode;
use serde_json::json;
use std::time::Duration;

/// Longest time that a member may need to cancel what is in the way, while it answers other requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// `reinit`
#[derive(Clone, Debug, clap::Args)]
pub struct ReinitArguments {
    /// Name of the cluster
    cluster_name: String,
    /// Names of members [default: all]
    member_names: Vec<String>,
    /// Copy from the leader
    #[arg(long)]
    from_leader: bool,
    /// Copy everything, also where the changed pages would be enough
    #[arg(long)]
    full: bool,
    /// Wait until it is done
    #[arg(long)]
    wait: bool,
    /// Give up waiting after so many seconds; the members go on
    #[arg(long, value_name = "SECONDS", requires = "wait")]
    timeout: Option<f64>,
    /// Do not ask for confirmation, not even if the member has data that the leader lacks
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &ReinitArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    let cluster = context.connect(&arguments.cluster_name).await?;
    let groups = cluster.load_groups().await?;
    let names = &arguments.member_names;
    let mut members = selection::select_replicas(console, &groups, names)?;
    if names.is_empty() && arguments.force {
        console.print_notice("No member is reinitialized: with --force they have to be named");
        return Ok(Outcome::Done);
    }
    if names.is_empty() {
        let names = selection::names(&members);
        let question = format!("Which member do you want to reinitialize [{names}]?");
        let answer = console.ask(&question, Some("")).await?;
        groups.check_name(&answer)?;
        members.retain(|member| member.name.as_str() == answer);
        if members.is_empty() {
            return Err(CtlError::refused(format!("{answer} is not a member of cluster")));
        }
    }
    for ((_, view), members) in groups.split(&members) {
        crate::plan::warn_of_backup(console, view, members);
    }
    selection::confirm(console, "reinitialize", &members, arguments.force).await?;
    let mut replies = Replies::new(console);
    let mut copies = Vec::new();
    for member in members {
        let before = if arguments.wait {
            match NewCopy::before_request(context, member).await {
                Ok(copy) => Some(copy),
                Err(error) => {
                    replies.report_no_answer(&error);
                    continue;
                }
            }
        } else {
            None
        };
        if reinitialize(context, member, arguments, &mut replies).await? {
            copies.extend(before);
        }
    }
    let outcome = replies.finish();
    if !arguments.wait {
        return Ok(outcome);
    }
    let limit = arguments.timeout.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    Ok(outcome.worst(new_copy::wait_for_copies(context, copies, limit).await))
}

/// Sends the request, and again with `force` if the operator wants to cancel what is in its way, or accepts the loss
/// that the member has named. Returns whether the member took it.
async fn reinitialize(
    context: &Context<'_>,
    member: &Member,
    arguments: &ReinitArguments,
    replies: &mut Replies<'_>,
) -> Result<bool, CtlError> {
    let name = &member.name;
    let mut force = arguments.force;
    loop {
        let mut body = json!({ "force": force, "from_leader": arguments.from_leader });
        if arguments.full {
            body["full"] = true.into();
        }
        let request =
            context.members.post_long_running(member, "reinitialize", &body, REQUEST_TIMEOUT);
        let answer = match request.await {
            Ok(answer) => answer,
            Err(error) => {
                replies.report_no_answer(&error);
                return Ok(false);
            }
        };
        if answer.status.as_u16() < 400 {
            replies.report_success(name, &format!("Success: reinitialize for member {name}"));
            for loss in replies::reasons(&answer) {
                context.console.print_notice(format!("Warning: {loss}"));
            }
            return Ok(true);
        }
        replies.report_refusal("reinitialize", member, &answer);
        let question = if answer.status == StatusCode::CONFLICT {
            "Do you want to discard that and reinitialize anyway?"
        } else if replies::body(&answer).ends_with(" already in progress") {
            "Do you want to cancel it and reinitialize anyway?"
        } else {
            return Ok(false);
        };
        if force || !context.console.confirm(question).await? {
            return Ok(false);
        }
        replies.retract_last();
        force = true;
    }
}
