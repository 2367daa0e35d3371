//! Pauses and resumes the management of a cluster.

use crate::connection::{Cluster, Context, FORCED_CONFIG, MemberError};
use crate::model::cluster_health::vanished_names;
use crate::model::{dynamic_settings, groups};
use crate::operations::wait::{StoreFailure, Wait};
use crate::operations::{preflight, replies, selection};
use crate::outcome::{CtlError, Outcome};
use crate::reports::member_status::fetch_status;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_ha::recorded_primaries;
use hathi_tasks::join_all;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::time::Duration;

/// `pause`, and what `resume` shares with it
#[derive(Clone, Debug, clap::Args)]
pub struct PauseArguments {
    /// Name of the cluster [default: scope of the configuration]
    pub cluster_name: Option<String>,
    /// Wait until all members know it
    #[arg(long)]
    pub wait: bool,
}

/// `resume`
#[derive(Clone, Debug, clap::Args)]
pub struct ResumeArguments {
    #[command(flatten)]
    pub common: PauseArguments,
    /// Resume also if a primary seems to run without its agent, or beside the leader
    #[arg(long)]
    pub yes_i_am_aware: bool,
    /// Has no effect, because this command asks nothing
    #[arg(long, hide = true)]
    force: bool,
}

/// Pauses the cluster, or resumes it. `is_aware`: without the checks before the end of a pause.
pub async fn run(
    context: &Context<'_>,
    arguments: &PauseArguments,
    pause: bool,
    is_aware: bool,
) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let view = cluster.load_view().await?;
    if dynamic_settings::is_paused(&view) == pause {
        let text = if pause { "Cluster is already paused" } else { "Cluster is not paused" };
        return Err(CtlError::refused(groups::line_about(cluster.group, text)));
    }
    if !pause && !is_aware {
        check_resume(context, &view).await?;
    }
    if let Some(address) =
        view.members.iter().find_map(|it| it.data.floating_address).filter(|_| pause)
    {
        context.console.print_notice(format!(
            "Warning: leave the primary's agent running; without it, the floating address {address} is removed within {} s",
            dynamic_settings::timing(&view).ttl
        ));
    }
    let document = json!({ "pause": if pause { Value::Bool(true) } else { Value::Null } });
    let (path, mut may_have_acted) = (if is_aware { FORCED_CONFIG } else { "config" }, false);
    for member in selection::leader_first(&view) {
        // A frozen member would carry the change out when it wakes, perhaps after the opposite one.
        let answer = match context.members.send(member, Method::GET, "config", None).await {
            Ok(_) => context.members.send(member, Method::PATCH, path, Some(&document)).await,
            Err(error) => Err(MemberError { may_have_acted: false, ..error }),
        };
        match answer {
            Ok(answer) if answer.status == StatusCode::OK => {
                return report_success(context, &cluster, &view, arguments, pause).await;
            }
            Ok(answer) => {
                let (action, code) = (action_name(pause), answer.status.as_u16());
                let body = replies::body(&answer);
                let text =
                    format!("Failed: {action} cluster management status code={code}, ({body})");
                context.console.print_line(text);
                replies::print_reasons(context.console, &replies::reasons(&answer));
                return Ok(Outcome::Failed);
            }
            Err(error) => {
                may_have_acted |= error.may_have_acted;
                context.console.warn(error.to_string());
                context.console.warn(format!("Member {} is not accessible", member.name));
            }
        }
    }
    if may_have_acted {
        context.console.print_notice(
            "Error: no member answered the request; `list` shows whether it was carried out",
        );
        return Ok(Outcome::Unknown);
    }
    Err(CtlError::refused("Can not find accessible cluster member"))
}

/// Checks that the end of the pause neither makes a second primary nor discards the commits of one.
async fn check_resume(context: &Context<'_>, view: &ClusterView) -> Result<(), CtlError> {
    let way_out = "; --yes-i-am-aware ends it all the same";
    preflight::check_no_unmanaged_primary(context, view, way_out).await?;
    let Some(leader) = view.leader_name() else {
        let absent = vanished_names(view).join(", ");
        if !absent.is_empty() {
            context.console.print_notice(format!(
                "Warning: a standby may be promoted now, and no agent stops a primary on {absent}; make sure that none runs there"
            ));
        }
        return Ok(());
    };
    match recorded_primaries(view).find(|it| it.name != *leader && !view.is_gone(&it.name)) {
        None => Ok(()),
        Some(Member { name, .. }) => Err(CtlError::refused(format!(
            "{name} runs as a primary beside the leader {leader}, and its commits may be removed when the pause ends; stop \
             it and save its data first (runbook: docs/problems.md#two-timelines), or give --yes-i-am-aware"
        ))),
    }
}

fn action_name(pause: bool) -> &'static str {
    if pause { "pause" } else { "resume" }
}

/// Reports success, with `--wait` only after every member has confirmed.
async fn report_success(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    arguments: &PauseArguments,
    pause: bool,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    if arguments.wait {
        let action = action_name(pause);
        console.print_line(format!(
            "'{action}' request sent, waiting until it is recognized by all nodes"
        ));
        // A member notices at the latest in its next cycle, and then has to write its record.
        let timing = dynamic_settings::timing(view);
        let seconds = u64::from(timing.loop_wait) + u64::from(timing.retry_timeout);
        let unconfirmed =
            wait_for_members(context, cluster, pause, Duration::from_secs(seconds)).await?;
        let unconfirmed: Vec<&str> = unconfirmed.iter().map(MemberName::as_str).collect();
        console.set_json_field("unconfirmed_members", unconfirmed.clone());
        if !unconfirmed.is_empty() {
            let names = unconfirmed.join(", ");
            console.print_line(format!(
                "{names} members didn't recognized pause state after {seconds} seconds"
            ));
            return Ok(Outcome::Failed);
        }
    }
    let state = if pause { "paused" } else { "resumed" };
    let only = cluster.group.map(|group| format!(" in group {group} only")).unwrap_or_default();
    console.print_line(format!("Success: cluster management is {state}{only}"));
    Ok(Outcome::Done)
}

/// Waits until every member that has a record says so itself, and returns those that did not in time.
async fn wait_for_members(
    context: &Context<'_>,
    cluster: &Cluster,
    pause: bool,
    limit: Duration,
) -> Result<Vec<MemberName>, CtlError> {
    let look = async |wait: &mut Wait, view: ClusterView| {
        let requests = view.members.iter().map(|member| is_paused(context, member));
        let answers = join_all(requests).await;
        let members = view.members.iter().zip(answers);
        let unconfirmed = members.filter(|(_, paused)| *paused != Some(pause));
        let unconfirmed: Vec<MemberName> =
            unconfirmed.map(|(member, _)| member.name.clone()).collect();
        Ok((unconfirmed.is_empty() || wait.is_over()).then_some(unconfirmed))
    };
    let mut wait = Wait::for_changes(cluster).at_most(limit);
    wait.interval = Duration::from_secs(1);
    wait.until_view(cluster, StoreFailure::Ends, look).await
}

/// Returns what a member knows of the pause: by its record, or by its answer if the REST API is the only way, which
/// does not show that part of the record. `None`: it does not answer.
async fn is_paused(context: &Context<'_>, member: &Member) -> Option<bool> {
    if context.api_url.is_none() {
        return Some(member.data.pause);
    }
    Some(fetch_status(context, member).await.ok()?.pause)
}
