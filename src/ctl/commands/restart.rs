//! Restarts PostgreSQL on members.

mod blocker;
mod progress;
mod rolling;

use crate::connection::Context;
use crate::console::Console;
use crate::model::{dynamic_settings, schedule};
use crate::operations::applied_config;
use crate::operations::leader_change::with_preparation_shown;
use crate::operations::ongoing_operation::OngoingOperation;
use crate::operations::replies::Replies;
use crate::operations::selection::{self, MemberArguments};
use crate::outcome::{CtlError, Outcome};
use crate::plan::{self, PlannedOperation};
use chrono::{DateTime, FixedOffset};
use hathi_dcs::{Member, timestamp};
use hathi_rest::restart;
use http::{Method, StatusCode};
use serde_json::{Map, Value};
use std::time::Duration;

/// Longest time that a member may work on a restart while it answers other requests. A shutdown checkpoint and a
/// recovery take as long as they take.
const REQUEST_TIMEOUT: Duration = Duration::from_hours(1);

/// `restart`
#[derive(Clone, Debug, Default, clap::Args)]
pub struct RestartArguments {
    #[command(flatten)]
    members: MemberArguments,
    /// Restart a single member only
    #[arg(long)]
    any: bool,
    /// When to restart, in an unambiguous format such as ISO 8601
    #[arg(long, value_name = "TIME")]
    scheduled: Option<String>,
    /// Restart if PostgreSQL is older than this version, such as 15.4
    #[arg(long, value_name = "VERSION")]
    pg_version: Option<String>,
    /// Restart if a parameter waits for a restart
    #[arg(long)]
    pending: bool,
    /// Report a failure, and fail over if necessary, if the restart takes longer than this
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Restart one member after the other in the right order, and stop at the first doubt
    #[arg(long, conflicts_with_all = ["any", "scheduled", "pg_version"])]
    rolling: bool,
    /// With --rolling: let another member take over before the leader restarts
    #[arg(long, requires = "rolling")]
    switchover: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl RestartArguments {
    /// Returns `--rolling --force` for these members.
    pub fn rolling(cluster_name: String, member_names: Vec<String>) -> Self {
        let members = MemberArguments { cluster_name, member_names, ..Default::default() };
        Self { members, rolling: true, force: true, ..Self::default() }
    }
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &RestartArguments) -> Result<Outcome, CtlError> {
    if arguments.rolling {
        return rolling::run(context, arguments).await;
    }
    let console = context.console;
    let cluster = context.connect(&arguments.members.cluster_name).await?;
    // Of a scheduled restart the member itself judges whether it is pending then.
    let is_scheduled = arguments
        .scheduled
        .as_deref()
        .is_some_and(|text| matches!(schedule::parse(text), Ok(Some(_))));
    let mut groups = cluster.load_groups().await?;
    if arguments.pending && !is_scheduled {
        for (group, view) in &mut groups.views {
            let cluster = context.connect_to_group(&cluster, *group)?;
            let by = cluster.deadline();
            *view = applied_config::load_view_when_applied(context, &cluster, by).await?;
        }
    }
    let selected = &arguments.members;
    let mut members = selection::select(console, &groups, selected.role, &selected.member_names)?;
    let at = ask_schedule(console, arguments).await?;
    if arguments.pending && at.is_none() {
        members.retain(|member| member.data.pending_restart);
        if members.is_empty() {
            console.print_notice("No parameter waits for a restart on these members");
        }
    }
    if arguments.any {
        keep_random_member(&mut members);
    }
    let parts = groups.split(&members);
    // The document of `--json` has room for one plan.
    if parts.len() == 1 || !console.is_json() {
        for ((_, view), members) in &parts {
            let operation = PlannedOperation::Restart(members);
            plan::print_plan(context, view, operation, arguments.force).await;
        }
    }
    confirm_restart(console, &members, at.as_ref(), arguments).await?;
    let version = ask_version(console, arguments).await?;
    if at.is_some() && parts.iter().any(|((_, view), _)| dynamic_settings::is_paused(view)) {
        return Err(CtlError::refused("Can't schedule restart in the paused state"));
    }
    let body = request_body(arguments, at.as_ref(), version);
    let mut replies = Replies::new(console);
    for ((group, _), members) in parts {
        let cluster = context.connect_to_group(&cluster, *group)?;
        for member in members {
            if at.is_some() && arguments.force && member.data.scheduled_restart.is_some() {
                discard_schedule(context, member, &mut replies).await;
            }
            let request = restart_member(context, member, &body, at.is_some(), &mut replies);
            with_preparation_shown(context, &cluster, request).await;
        }
    }
    Ok(replies.finish())
}

/// Returns the time of a scheduled restart; `None`: at once.
async fn ask_schedule(
    console: &Console,
    arguments: &RestartArguments,
) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let question = format!("When should the restart take place (e.g. {}) ", schedule::next_hour());
    let option = arguments.scheduled.as_deref();
    schedule::parse(&console.option_or_ask(option, arguments.force, &question, "now").await?)
}

/// Keeps one member at random, so that repeated calls do not always restart the same one.
fn keep_random_member(members: &mut Vec<&Member>) {
    fastrand::shuffle(members.as_mut_slice());
    members.truncate(1);
}

/// Asks whether to restart, now or later.
async fn confirm_restart(
    console: &Console,
    members: &[&Member],
    at: Option<&DateTime<FixedOffset>>,
    arguments: &RestartArguments,
) -> Result<(), CtlError> {
    let Some(at) = at else {
        return selection::confirm(console, "restart", members, arguments.force).await;
    };
    let question = if arguments.pending {
        "The nodes needing a restart will be identified at the scheduled time, and might be different \
                 from the ones showing pending restart right now. Is this fine?"
            .to_owned()
    } else {
        format!(
            "Are you sure you want to schedule restart of members {} at {}?",
            selection::names(members),
            timestamp::format_for_status(&timestamp::iso(at))
        )
    };
    console.require_consent(arguments.force, &question, "Aborted scheduled restart").await
}

/// Returns the version below which a member restarts; empty: every member does.
async fn ask_version(console: &Console, arguments: &RestartArguments) -> Result<String, CtlError> {
    let question = "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2) ";
    let option = arguments.pg_version.as_deref();
    let text = console.option_or_ask(option, arguments.force, question, "").await?;
    if !text.is_empty() {
        let value = Value::String(text.clone());
        restart::parse_version(&value).map_err(|refusal| CtlError::refused(refusal.text))?;
    }
    Ok(text)
}

/// Returns the body of the request.
fn request_body(
    arguments: &RestartArguments,
    at: Option<&DateTime<FixedOffset>>,
    version: String,
) -> Value {
    let mut body = Map::new();
    if arguments.pending {
        body.insert("restart_pending".to_owned(), true.into());
    }
    if !version.is_empty() {
        body.insert("postgres_version".to_owned(), version.into());
    }
    if let Some(at) = at {
        body.insert("schedule".to_owned(), timestamp::iso(at).into());
    }
    if let Some(timeout) = &arguments.timeout {
        body.insert("timeout".to_owned(), timeout.as_str().into());
    }
    Value::Object(body)
}

/// Deletes the schedule that a new one replaces, silently if that succeeds.
async fn discard_schedule(context: &Context<'_>, member: &Member, replies: &mut Replies<'_>) {
    match context.members.send(member, Method::DELETE, "restart", None).await {
        // The schedule may have ended by itself.
        Ok(answer) if matches!(answer.status, StatusCode::OK | StatusCode::NOT_FOUND) => {}
        Ok(answer) => replies.report_refusal("flush scheduled restart", member, &answer),
        Err(error) => replies.report_no_answer(&error),
    }
}

/// Restarts one member, or schedules it.
pub(super) async fn restart_member(
    context: &Context<'_>,
    member: &Member,
    body: &Value,
    is_scheduled: bool,
    replies: &mut Replies<'_>,
) {
    let (client, name) = (&context.members, &member.name);
    let answer = if is_scheduled {
        client.send(member, Method::POST, "restart", Some(body)).await
    } else {
        let ongoing = OngoingOperation::new(format!("{name} goes on with its restart"));
        let answer = client.post_long_running(member, "restart", body, REQUEST_TIMEOUT).await;
        ongoing.finish();
        answer
    };
    match answer {
        Ok(answer) if answer.status == StatusCode::OK => {
            replies.report_success(name, &format!("Success: restart on member {name}"));
        }
        Ok(answer) if answer.status == StatusCode::ACCEPTED => {
            replies.report_success(name, &format!("Success: restart scheduled on member {name}"));
        }
        Ok(answer) if answer.status == StatusCode::CONFLICT => {
            let text = format!("Failed: another restart is already scheduled on member {name}");
            replies.report_failure(name, &answer, &text);
        }
        Ok(answer) => replies.report_refusal("restart", member, &answer),
        Err(error) => replies.report_no_answer(&error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use hathi_dcs::{MemberData, MemberName};

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        arguments: RestartArguments,
    }

    #[test]
    fn the_body_has_what_was_given() {
        let at = DateTime::parse_from_rfc3339("2027-01-01T10:00:00+03:00").ok();
        for (line, at, version, expected) in [
            ("restart c", None, "", "{}"),
            (
                "restart c --pending --timeout 1min",
                None,
                "",
                r#"{"restart_pending":true,"timeout":"1min"}"#,
            ),
            (
                "restart c",
                at,
                "15.4",
                r#"{"postgres_version":"15.4","schedule":"2027-01-01T10:00:00+03:00"}"#,
            ),
        ] {
            let line = Line::parse_from(line.split(' '));
            let body = request_body(&line.arguments, at.as_ref(), version.to_owned());
            assert_eq!(body.to_string(), expected);
        }
    }

    #[test]
    fn any_keeps_one_of_all() {
        let member =
            |name: &str| Member { name: MemberName::from(name), data: MemberData::default() };
        let members = [member("a"), member("b")];
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..200 {
            let mut selected: Vec<&Member> = members.iter().collect();
            keep_random_member(&mut selected);
            seen.insert(selection::names(&selected));
        }
        assert!(seen.iter().eq(["a", "b"]), "{seen:?}");
        keep_random_member(&mut Vec::new());
    }
}
