//! Asks the agents for a backup or its verification, or lists the last ones.

mod turn_on;

use super::restart::{self, RestartArguments};
use crate::connection::{Cluster, Context};
use crate::console::Console;
use crate::doctor::describe_archive_lag;
use crate::model::copy_progress::format_duration;
use crate::model::dynamic_settings;
use crate::model::groups::Groups;
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use crate::reports::member_status::fetch_diagnostics;
use chrono::{DateTime, Utc};
use futures::future::try_join_all;
use hathi_dcs::ClusterView;
use hathi_model::backup::{self, BackupResult, BackupRun, Backups, CLAIM_EXPIRY_MS};
use hathi_model::event_log::EventKind;
use hathi_model::operation::{Operations, UpdateError};
use hathi_postgres::repository::{self, BackupError, Depth, Survey, Wanted, format_time};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two searches of the repository for a restore point.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Time limit in milliseconds, beyond one `loop_wait`, for the restore point after the backups of a formation.
const RESTORE_POINT_LIMIT_MS: u64 = 90_000;

const ADD_SECTION: &str =
    "use --repository, or add the section `backup` to the file of each node, and reload";

/// `backup`
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Show the last backups, their verification, and what can be restored
    #[arg(long, group = "action")]
    list: bool,
    /// Restore the latest backup on a standby, check it, and delete it
    #[arg(long, group = "action")]
    verify: bool,
    /// End the backup or the verification that runs
    #[arg(long, group = "action")]
    cancel: bool,
    /// Turn backups on: a directory that all nodes share, or s3://BUCKET/PATH?region=REGION&endpoint=URL
    #[arg(long, group = "action")]
    repository: Option<String>,
    /// The program that uses the repository [default: pgbackrest]
    #[arg(long, requires = "repository", value_parser = ["pgbackrest", "barman"])]
    tool: Option<String>,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &BackupArguments) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let (console, groups, verifies) =
        (context.console, cluster.load_groups().await?, arguments.verify);
    let clusters = context.connect_to_groups(&cluster, &groups)?;
    let parts = clusters.iter().zip(groups.views.iter().map(|it| &it.1));
    let mut restarts = Vec::new();
    if arguments.list {
        for (cluster, view) in parts {
            list(context, cluster, view).await?;
        }
        return show_restore_point(context, &cluster, &groups, &[]).await;
    } else if arguments.cancel {
        let busy =
            Vec::from_iter(parts.filter(|it| Backups::of(it.1).running.is_some()).map(|it| it.0));
        for cluster in if busy.is_empty() { vec![&cluster] } else { busy } {
            cancel(console, cluster).await?;
        }
        return Ok(Outcome::Done);
    } else if let Some(location) = &arguments.repository {
        restarts = turn_on::run(context, &groups, location, arguments).await?;
    } else if let Some(local) = context.load_local() {
        // A member with the section would have begun the first backup.
        let backups = Backups::of(&groups.first().1);
        if backups.running.is_none() && backups.results.is_empty() && local.backup.is_none() {
            return Err(CtlError::refused(format!("no backup is configured: {ADD_SECTION}")));
        } else if verifies && local.repository().is_none() {
            return Err(CtlError::refused(
                "only the backups of backup.repository can be verified: set one with --repository",
            ));
        }
    }
    // The first backup begins with the leader's restart, and serves this request.
    let requests = try_join_all(clusters.iter().map(|it| request(it, verifies))).await?;
    for (group, members) in restarts {
        let arguments = RestartArguments::rolling(cluster.name.clone(), members);
        let outcome = restart::run(&context.with_group(group), &arguments).await?;
        if outcome != Outcome::Done {
            return Ok(outcome);
        }
    }
    let mut taken = Vec::new();
    for (cluster, request) in clusters.iter().zip(requests) {
        let result = wait(console, cluster, request, verifies).await?;
        report(console, cluster, &result)?;
        taken.extend(result.backup.filter(|_| groups.is_all && !verifies));
    }
    if taken.is_empty() {
        return Ok(Outcome::Done);
    }
    show_restore_point(context, &cluster, &cluster.load_groups().await?, &taken).await
}

/// Prints the last restore point of a Citus formation. With the names of the backups that its groups have just `taken`, it
/// waits for a point that those can reach.
async fn show_restore_point(
    context: &Context<'_>,
    cluster: &Cluster,
    groups: &Groups,
    taken: &[String],
) -> Result<Outcome, CtlError> {
    let local = if groups.is_all { context.load_repository(cluster).await? } else { None };
    let Some((repository, major, settings)) = local else { return Ok(Outcome::Done) };
    let sources = Vec::from_iter(groups.views.iter().enumerate().map(|(at, (group, view))| {
        (
            repository.of_group(&cluster.name, *group),
            Wanted { backup: taken.get(at).cloned(), ..Wanted::present(view, major) },
        )
    }));
    let limit_ms =
        dynamic_settings::timing(&groups.first().1).loop_wait_ms() + RESTORE_POINT_LIMIT_MS;
    let search = async |wait: &mut Wait| {
        let found = repository::find_restore_point(&sources, &settings).await?;
        let time = found.filter(|it| it.ranges.iter().all(Option::is_some)).map(|it| it.point.0);
        Ok::<_, BackupError>((time.is_some() || taken.is_empty() || wait.is_over()).then_some(time))
    };
    let wait = Wait::every(SEARCH_INTERVAL).at_most(Duration::from_millis(limit_ms));
    let time = wait.until(search).await?;
    context.console.set_json_field("restore_point", json!(time));
    context.console.print_line(match time {
        Some(time) => format!("The last restore point of all groups is of {}.", format_time(time)),
        None => "Warning: the groups share no recent restore point; the coordinator's leader must run hathi, and its log says more".into(),
    });
    Ok(if time.is_some() || taken.is_empty() { Outcome::Done } else { Outcome::Failed })
}

fn report(console: &Console, cluster: &Cluster, result: &BackupResult) -> Result<(), CtlError> {
    let (member, noun) = (&result.run.member, result.run.noun());
    console.set_json_field(&cluster.json_field(noun), json!(result));
    if let Some(why) = describe_failure(result) {
        let when = if result.run.is_verification() { " after the next backup" } else { "" };
        return Err(CtlError::refused(format!(
            "the {noun} failed on {member}: {why}; the log of that agent has all output, and the agents try again{when}"
        )));
    }
    console.print_line(format!(
        "Success: {noun} of cluster {} on {member}, in {}",
        cluster.label(),
        format_duration(result.seconds.unwrap_or_default())
    ));
    describe_verification(result).iter().for_each(|line| console.print_line(line));
    Ok(())
}

/// Returns the line about a verification that has succeeded.
pub fn describe_verification(result: &BackupResult) -> Option<String> {
    let (verified, age) = (result.verified?, (Utc::now() - result.run.started).num_seconds());
    Some(format!(
        "the backup {} was verified {} ago{}; its restore took {}",
        result.backup.as_ref()?,
        format_duration(age.max(0).unsigned_abs()),
        if verified.has_amcheck { "" } else { ", without pg_amcheck" },
        format_duration(verified.restore_seconds)
    ))
}

/// Prints the record, and what the primary and the repository say now.
async fn list(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
) -> Result<Outcome, CtlError> {
    let (console, backups) = (context.console, Backups::of(view));
    Table { title: cluster.group.map(|_| cluster.label()), ..table(&backups) }
        .print(console, Format::Pretty);
    failure_lines(&backups).iter().for_each(|line| console.print_line(line));
    console.set_json_field(&cluster.json_field("backups"), json!(backups));
    backups
        .verification
        .iter()
        .filter_map(describe_verification)
        .for_each(|it| console.print_line(it));
    if let Some(leader) = view.leader_member()
        && let Ok(status) = fetch_diagnostics(context, leader).await
        && let Some(lag) = status.diagnostics.and_then(|it| it.archive)
    {
        console.print_line(describe_archive_lag(&lag));
        console.set_json_field(
            &cluster.json_field("unarchived_age_seconds"),
            lag.unarchived_age_seconds,
        );
    }
    let Some((repository, major, _)) = context.load_repository(cluster).await? else {
        return Ok(Outcome::Done);
    };
    let gap = Operations::of(view).archive_gap;
    let Survey { ranges, damaged, unlisted } =
        repository::survey(&repository, &Wanted::present(view, major), Depth::Recent, gap).await?;
    if let Some(damage) = damaged.last().and_then(|it| it.describe_damage()) {
        console
            .print_line(format!("{damage}; damaged backups that are left out: {}", damaged.len()));
    }
    if unlisted > 0 {
        console.print_line(format!(
            "the files in {unlisted} older directories of WAL are checked only by a restore"
        ));
    }
    let (location, mut restorable) = (&repository.location, Vec::new());
    for joined in ranges.chunk_by(|a, b| a.end == b.end) {
        let Some((first, last)) = joined.first().zip(joined.last()) else { continue };
        let (from, missing) =
            (first.backup.ended, last.ends_at_gap(view.status.archived).then_some(&last.next));
        let gap =
            missing.map(|_| format!(", and then {}", last.describe_gap())).unwrap_or_default();
        console.print_line(format!(
            "{location} can restore {} to {}{gap}",
            format_time(from),
            format_time(last.until)
        ));
        let names = Vec::from_iter(joined.iter().map(|it| &it.backup.name));
        restorable
            .push(json!({"from": from, "until": last.until, "missing": missing, "backups": names}));
    }
    if restorable.is_empty() {
        console.print_line(format!("{location} can restore nothing of this cluster"));
    }
    console.set_json_field(&cluster.json_field("restorable"), restorable);
    Ok(Outcome::Done)
}

/// Asks the member to end its run, and waits until the claim is gone.
async fn cancel(console: &Console, cluster: &Cluster) -> Result<Outcome, CtlError> {
    let asked = Operations::update(&*cluster.dcs, cluster.deadline(), |all, _| {
        all.backups.is_cancelled = true;
        all.backups
            .running
            .clone()
            .ok_or_else(|| UpdateError::Refused("no backup and no verification runs".into()))
    });
    let run = asked.await.map_err(|error| CtlError::refused(error.to_string()))?;
    let has_ended = async |wait: &mut Wait, view: ClusterView| {
        let is_running = Backups::of(&view).running.is_some_and(|it| it.is_same(&run));
        if is_running && wait.is_over() {
            let why = format!("{} has not ended it: restart that agent", run.member);
            return Err(CtlError::refused(why));
        }
        Ok((!is_running).then_some(()))
    };
    let wait = Wait::for_changes(cluster).at_most(Duration::from_millis(2 * CLAIM_EXPIRY_MS));
    wait.until_view(cluster, StoreFailure::Ends, has_ended).await?;
    let when = if run.is_verification() { "after the next backup" } else { "in an hour" };
    console.print_line(format!(
        "Success: the {} on {} has ended; the agents try again {when}",
        run.noun(),
        run.member
    ));
    Ok(Outcome::Done)
}

/// Writes the request, or joins one that no member has taken yet. Returns what identifies it.
async fn request(cluster: &Cluster, verifies: bool) -> Result<DateTime<Utc>, CtlError> {
    let now = Utc::now();
    let requested = Operations::update(&*cluster.dcs, cluster.deadline(), |all, view| {
        match backup::obstacle(view, true) {
            Some(why) => Err(UpdateError::Refused(format!("no backup can begin, because {why}"))),
            None => Ok(*all.backups.request_mut(verifies).get_or_insert(now)),
        }
    });
    let requested = requested.await.map_err(|error| CtlError::refused(error.to_string()))?;
    cluster.note_request(if verifies { EventKind::Verification } else { EventKind::Backup }).await;
    Ok(requested)
}

/// Prints the progress until the request has a result. Only each read has a time limit, because a backup may take hours.
async fn wait(
    console: &Console,
    cluster: &Cluster,
    request: DateTime<Utc>,
    verifies: bool,
) -> Result<BackupResult, CtlError> {
    let (mut seen, mut changed_at) = (Backups::default(), Instant::now());
    let verb = if verifies { "verifies" } else { "takes" };
    let serves = |run: &BackupRun| run.request == Some(request);
    let look = async |wait: &mut Wait, view: ClusterView| {
        let mut backups = Backups::of(&view);
        let requested = *backups.request_mut(verifies);
        if let Some(result) =
            backups.results.iter().chain(&backups.verification).find(|result| serves(&result.run))
        {
            return Ok(Some(result.clone()));
        }
        // The last member has its turn after four times `loop_wait`, and notices that within one more.
        let patience_ms = 6 * dynamic_settings::timing(&view).loop_wait_ms() + 10_000;
        let expiry = Duration::from_millis(CLAIM_EXPIRY_MS + patience_ms);
        if backups != seen {
            (seen, changed_at) = (backups.clone(), Instant::now());
        }
        // No member can write while the DCS fails.
        let idle = wait.failed_at.map_or(changed_at, |at| at.max(changed_at)).elapsed();
        let line = match &backups.running {
            Some(run) if idle > expiry => {
                return Err(CtlError::refused(format!(
                    "the agent of {} has stopped during a backup, and no other member takes over: start it, or {ADD_SECTION}",
                    run.member
                )));
            }
            Some(run) if serves(run) => format!("{} {verb} the backup", run.member),
            _ if requested != Some(request) => {
                return Err(CtlError::refused(
                    "the request was cancelled, or is no longer in the store: see `hathi ctl backup --list`",
                ));
            }
            Some(run) => {
                format!("{} first completes an earlier {}", run.member, run.noun())
            }
            None if idle > Duration::from_millis(patience_ms)
                && withdraw(cluster, request, verifies).await =>
            {
                return Err(not_taken(backup::obstacle(&view, true), verifies));
            }
            None => format!("waiting for a member that {verb} the backup"),
        };
        wait.print_progress(console, &line);
        Ok(None)
    };
    Wait::for_changes(cluster).until_view(cluster, StoreFailure::IsShown(console), look).await
}

/// Removes the request. False: a member has taken it meanwhile, or the DCS does not answer.
async fn withdraw(cluster: &Cluster, request: DateTime<Utc>, verifies: bool) -> bool {
    let withdrawn = Operations::update(&*cluster.dcs, cluster.deadline(), |all, _| {
        let own = all.backups.request_mut(verifies).take_if(|it| *it == request);
        own.ok_or_else(|| UpdateError::Refused(String::new()))
    });
    withdrawn.await.is_ok()
}

fn not_taken(obstacle: Option<&str>, verifies: bool) -> CtlError {
    CtlError::refused(match obstacle {
        Some(why) => format!("no member has begun the backup, because {why}"),
        None if verifies => "no member has begun the verification: it needs a standby with backup.repository that streams without a delay".into(),
        None => format!(
            "no member has begun the backup: it needs a running primary without a pending restart, or backup.from_standby and a standby that streams; \
             if `hathi ctl list` shows them, {ADD_SECTION}"
        ),
    })
}

fn describe_failure(result: &BackupResult) -> Option<String> {
    let why = result.failure.as_ref()?;
    Some(result.output.as_ref().map_or_else(|| why.clone(), |line| format!("{why}: {line}")))
}

/// Returns a line for each run that has failed. Its reason is too long for a row of the table.
fn failure_lines(backups: &Backups) -> Vec<String> {
    let line = |result: &BackupResult| {
        let (run, why) = (&result.run, describe_failure(result)?);
        Some(format!("the {} of {} failed: {why}", run.noun(), format_time(run.started)))
    };
    backups.results.iter().rev().chain(&backups.verification).filter_map(line).collect()
}

/// Returns the table, with the newest backup last.
fn table(backups: &Backups) -> Table {
    let row = |run: &BackupRun, seconds: Option<u64>, result: String| -> Vec<Value> {
        vec![
            run.member.as_str().into(),
            format_time(run.started).into(),
            seconds.map(format_duration).unwrap_or_default().into(),
            run.reason.as_str().into(),
            result.into(),
        ]
    };
    let mut ended = Vec::from_iter(backups.results.iter().rev().chain(&backups.verification));
    ended.sort_by_key(|it| it.run.started);
    let ended = ended.into_iter().map(|result| {
        let text = result.failure.as_ref().map(|_| "failed".to_owned());
        let text = text.or(result.backup.as_ref().map(|name| format!("succeeded: {name}")));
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
        let backups = serde_json::from_value(backups).unwrap();
        assert_eq!(
            failure_lines(&backups),
            [format!("the backup of {start} failed: exit status: 3: no room")]
        );
        assert_eq!(
            json!(table(&backups).rows),
            json!([
                ["a", start, "10 min", "schedule", "succeeded"],
                ["b", start, "2 s", "request", "failed"],
                ["c", start, "", "retry", "running"],
            ])
        );
    }
}
