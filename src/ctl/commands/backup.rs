//! Asks the agents for a backup, or lists the last ones. (CTL-760, CTL-761)

use crate::connection::{Cluster, ClusterChanges, Context};
use crate::console::Console;
use crate::model::copy_progress::format_duration;
use crate::model::{dynamic_settings, schedule};
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use chrono::{DateTime, Utc};
use hathi_model::backup::{self, BackupResult, BackupRun, Backups, CLAIM_EXPIRY_MS};
use hathi_model::operation::{Operations, UpdateError};
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two reads of the DCS, if its watch reports nothing.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(2);

const ADD_SECTION: &str = "add the section `backup` to the file of each node, and reload";

/// `backup`
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// List the last backups, and take none
    #[arg(long)]
    list: bool,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &BackupArguments) -> Result<Outcome, CtlError> {
    let cluster =
        context.connect(&context.cluster_name(arguments.cluster_name.as_deref())?).await?;
    let (console, backups) = (context.console, Backups::of(&cluster.load_view().await?));
    if arguments.list {
        table(&backups).print(console, Format::Pretty);
        console.set_json_field("backups", serde_json::to_value(&backups).unwrap_or_default());
        return Ok(Outcome::Done);
    }
    // A member with the section would have begun the first backup.
    let is_unused = backups.running.is_none() && backups.results.is_empty();
    if is_unused && context.load_local().is_some_and(|local| local.backup.is_none()) {
        return Err(CtlError::refused(format!("no backup is configured: {ADD_SECTION}")));
    }
    let result = wait(console, &cluster, request(&cluster).await?).await?;
    console.set_json_field("backup", serde_json::to_value(&result).unwrap_or_default());
    let member = &result.run.member;
    if let Some(why) = describe_failure(&result) {
        return Err(CtlError::refused(format!(
            "the backup failed on {member}: {why}; the log of that agent has all output, and the agents try again"
        )));
    }
    console.print_line(format!(
        "Success: backup of cluster {} on {member}, in {}",
        cluster.label(),
        format_duration(result.seconds.unwrap_or_default())
    ));
    Ok(Outcome::Done)
}

/// Writes the request, or joins one that no member has taken yet. Returns what identifies it.
async fn request(cluster: &Cluster) -> Result<DateTime<Utc>, CtlError> {
    let now = Utc::now();
    let requested = Operations::update(&*cluster.dcs, cluster.deadline(), |all, view| {
        match backup::obstacle(view, true) {
            Some(why) => Err(UpdateError::Refused(format!("no backup can begin, because {why}"))),
            None => Ok(*all.backups.requested.get_or_insert(now)),
        }
    });
    requested.await.map_err(|error| CtlError::refused(error.to_string()))
}

/// Prints the progress until the request has a result. Only each read has a time limit, because a backup may take hours.
async fn wait(
    console: &Console,
    cluster: &Cluster,
    request: DateTime<Utc>,
) -> Result<BackupResult, CtlError> {
    let (mut changes, mut printed) = (ClusterChanges::of([cluster]), String::new());
    let (mut seen, mut idle_since) = (Backups::default(), Instant::now());
    let serves = |run: &BackupRun| run.request == Some(request);
    loop {
        let line = match cluster.load_view().await {
            Ok(view) => {
                let backups = Backups::of(&view);
                if let Some(result) = backups.results.iter().find(|result| serves(&result.run)) {
                    return Ok(result.clone());
                }
                // The last member has its turn after four times `loop_wait`, and notices that within one more.
                let patience_ms = 6 * dynamic_settings::timing(&view).loop_wait_ms() + 10_000;
                let expiry = Duration::from_millis(CLAIM_EXPIRY_MS + patience_ms);
                if backups != seen {
                    (seen, idle_since) = (backups.clone(), Instant::now());
                }
                match &backups.running {
                    Some(run) if idle_since.elapsed() > expiry => {
                        return Err(CtlError::refused(format!(
                            "the agent of {} has stopped during a backup, and no other member takes over: start it, or {ADD_SECTION}",
                            run.member
                        )));
                    }
                    Some(run) if serves(run) => format!("{} takes the backup", run.member),
                    _ if backups.requested != Some(request) => {
                        return Err(CtlError::refused(
                            "the request is no longer in the DCS: see `hathi ctl backup --list`",
                        ));
                    }
                    Some(run) => format!("{} first completes an earlier backup", run.member),
                    None if idle_since.elapsed() > Duration::from_millis(patience_ms)
                        && withdraw(cluster, request).await =>
                    {
                        return Err(not_taken(backup::obstacle(&view, true)));
                    }
                    None => "waiting for a member to take the backup".to_owned(),
                }
            }
            Err(error) => {
                idle_since = Instant::now();
                error.to_string()
            }
        };
        if line != printed {
            console.print_line(format!("{} {line}", schedule::message_timestamp()));
            printed = line;
        }
        changes.next(Instant::now() + MAX_READ_INTERVAL).await;
    }
}

/// Removes the request. False: a member has taken it meanwhile, or the DCS does not answer.
async fn withdraw(cluster: &Cluster, request: DateTime<Utc>) -> bool {
    let withdrawn = Operations::update(&*cluster.dcs, cluster.deadline(), |all, _| {
        let own = all.backups.requested.take_if(|it| *it == request);
        own.ok_or_else(|| UpdateError::Refused(String::new()))
    });
    withdrawn.await.is_ok()
}

fn not_taken(obstacle: Option<&str>) -> CtlError {
    CtlError::refused(match obstacle {
        Some(why) => format!("no member has begun the backup, because {why}"),
        None => format!(
            "no member has begun the backup: it needs a running primary, or backup.from_standby and a standby that streams; \
             if `hathi ctl list` shows them, {ADD_SECTION}"
        ),
    })
}

fn describe_failure(result: &BackupResult) -> Option<String> {
    let why = result.failure.as_ref()?;
    Some(result.output.as_ref().map_or_else(|| why.clone(), |line| format!("{why}: {line}")))
}

/// Returns the table, with the newest backup last.
fn table(backups: &Backups) -> Table {
    let row = |run: &BackupRun, seconds: Option<u64>, result: String| -> Vec<Value> {
        vec![
            run.member.as_str().into(),
            run.started.format("%Y-%m-%d %H:%M:%S+00").to_string().into(),
            seconds.map(format_duration).unwrap_or_default().into(),
            run.reason.as_str().into(),
            result.into(),
        ]
    };
    let ended = backups.results.iter().rev().map(|result| {
        let text = describe_failure(result).map(|why| format!("failed: {why}"));
        row(&result.run, result.seconds, text.unwrap_or_else(|| "succeeded".to_owned()))
    });
    let running = backups.running.iter().map(|run| row(run, None, "running".to_owned()));
    Table {
        title: None,
        columns: vec![
            Column::left("Member"),
            Column::left("Start"),
            Column::right("Duration"),
            Column::left("Reason"),
            Column::left("Result"),
        ],
        rows: ended.chain(running).collect(),
        delimiter: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Proves CTL-761.
    #[test]
    fn the_list_has_the_newest_backup_last() {
        let started = "2026-08-01T02:00:00.5Z";
        let backups = json!({
            "running": {"member": "c", "reason": "retry", "started": started, "data": ""},
            "results": [
                {"member": "b", "reason": "request", "started": started, "data": "", "seconds": 2,
                 "failure": "exit status: 3", "output": "no room"},
                {"member": "a", "reason": "schedule", "started": started, "data": "", "seconds": 600},
            ],
        });
        let start = "2026-08-01 02:00:00+00";
        assert_eq!(
            json!(table(&serde_json::from_value(backups).unwrap()).rows),
            json!([
                ["a", start, "10 min", "schedule", "succeeded"],
                ["b", start, "2 s", "request", "failed: exit status: 3: no room"],
                ["c", start, "", "retry", "running"],
            ])
        );
    }
}
