//! Discards what is scheduled.

use crate::connection::{Cluster, Context};
use crate::model::groups::Groups;
use crate::model::schedule;
use crate::operations::replies::{self, Replies};
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, DcsError, Expect, Failover, Version};
use hathi_tasks::join_all;
use http::{Method, StatusCode};

/// `flush`
#[derive(Clone, Debug, clap::Args)]
pub struct FlushArguments {
    /// Name of the cluster
    cluster_name: String,
    /// Names of members, and last what to discard: restart or switchover
    #[arg(required = true, value_name = "MEMBER_NAMES... restart|switchover")]
    members_and_target: Vec<String>,
    /// Only members with this role
    #[arg(short = 'r', long, value_enum, default_value = "any")]
    role: RoleFilter,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &FlushArguments) -> Result<Outcome, CtlError> {
    let (target, names) = match arguments.members_and_target.split_last() {
        Some((target, names)) => (target.as_str(), names),
        None => ("", &[][..]),
    };
    if !matches!(target, "restart" | "switchover") {
        return Err(CtlError::Usage(format!(
            "Invalid value for '{{restart|switchover}}': '{target}' is not one of 'restart', 'switchover'."
        )));
    }
    let cluster = context.connect(&arguments.cluster_name).await?;
    let groups = cluster.load_groups().await?;
    let (group, view) = groups.first();
    match target {
        "restart" => flush_restarts(context, &groups, names, arguments).await,
        // Of all groups, `patronictl` takes the coordinator.
        _ => flush_switchover(context, &context.connect_to_group(&cluster, *group)?, view).await,
    }
}

/// Discards scheduled restarts, those of all members at the same time.
async fn flush_restarts(
    context: &Context<'_>,
    groups: &Groups,
    names: &[String],
    arguments: &FlushArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let members = selection::select(console, groups, arguments.role, names)?;
    selection::confirm(console, "flush", &members, arguments.force).await?;
    let requests = members.iter().map(async |member| {
        member.data.scheduled_restart.as_ref()?;
        Some(context.members.send(member, Method::DELETE, "restart", None).await)
    });
    let answers = join_all(requests).await;
    let mut replies = Replies::new(console);
    for (member, answer) in members.into_iter().zip(answers) {
        let name = &member.name;
        match answer {
            Some(Ok(answer)) if answer.status == StatusCode::OK => {
                replies.report_success(
                    name,
                    &format!("Success: flush scheduled restart for member {name}"),
                );
            }
            Some(Ok(answer)) if answer.status != StatusCode::NOT_FOUND => {
                replies.report_refusal("flush scheduled restart", member, &answer);
            }
            // There was none, or it ended since the DCS was read.
            Some(Ok(_)) | None => {
                replies.report_success(name, &format!("No scheduled restart for member {name}"));
            }
            Some(Err(error)) => replies.report_no_answer(&error),
        }
    }
    Ok(replies.finish())
}

/// Discards a scheduled switchover.
async fn flush_switchover(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let scheduled = view.pending_failover().filter(|stored| stored.value.scheduled_at.is_some());
    let Some(scheduled) = scheduled else {
        console.print_line("No pending scheduled switchover");
        return Ok(Outcome::Done);
    };
    for member in selection::leader_first(view) {
        let answer = context.members.send(member, Method::DELETE, "switchover", None).await;
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                console.warn(error.to_string());
                continue;
            }
        };
        let body = replies::body(&answer);
        match answer.status {
            StatusCode::OK => {
                console.print_line(format!("Success: {body}"));
                return Ok(Outcome::Done);
            }
            StatusCode::NOT_FOUND => {
                console.print_line(format!("Failed: {body}"));
                return Ok(Outcome::Failed);
            }
            status => {
                let code = status.as_u16();
                console.print_line(format!(
                    "Failed: member={}, status_code={code}, ({body})",
                    member.name
                ));
            }
        }
    }
    clear_failover_key(context, cluster, scheduled.version).await
}

/// Empties the record in the DCS, unless it changed.
async fn clear_failover_key(
    context: &Context<'_>,
    cluster: &Cluster,
    version: Version,
) -> Result<Outcome, CtlError> {
    let (console, name) = (context.console, &cluster.name);
    console.warn("Failing over to DCS");
    let stamp = schedule::message_timestamp();
    console.print_line(format!("{stamp} Could not find any accessible member of cluster {name}"));
    let nothing = Failover::default();
    let expected = Expect::Version(version);
    match cluster.dcs.write_failover(&nothing, expected, cluster.deadline()).await {
        Ok(_) => Ok(Outcome::Done),
        Err(DcsError::Conflict { .. }) => Err(CtlError::refused(format!(
            "the scheduled switchover of {name} was changed at the same time: look at it with `list`, and try again"
        ))),
        Err(error) => Err(error.into()),
    }
}
