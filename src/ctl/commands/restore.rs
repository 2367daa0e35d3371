//! Restores the whole cluster to a point in time. (CTL-580 … CTL-584)
//!
//! The command writes the request to `/config` and watches; the agents do the work. So it may end at any moment.

use crate::connection::{Cluster, ClusterChanges, Context, dcs_error};
use crate::console::Console;
use crate::model::cluster_health::{streaming_problems, working_leader};
use crate::model::{dynamic_settings, schedule};
use crate::outcome::{CtlError, Outcome};
use chrono::Utc;
use hathi_dcs::{ClusterView, DcsError, MemberName, State};
use hathi_model::restore::{
    Restore, RestoreCheck, RestoreStep, RestoreTarget, WAITS_FOR_RESTORE, is_plain_word,
};
use hathi_model::upgrade::{Upgrade, UpgradeStep};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two reads of the DCS, if its watch reports nothing.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(2);
/// Attempts of a write to `/config`, to which the members write, too.
const WRITE_ATTEMPTS: usize = 20;

/// `restore`
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// The point in time: 2026-08-01T12:00+00:00, 03:00, 'yesterday 03:00' or '2 hours ago'
    #[arg(long)]
    time: Option<String>,
    /// The section of `bootstrap` that restores a backup [default: the only one]
    #[arg(long, value_name = "NAME")]
    method: Option<String>,
    /// The backup, for a method whose command has {backup} [default: latest]
    #[arg(long, value_name = "NAME", value_parser = parse_backup)]
    backup: Option<String>,
    /// The timeline to follow: a number, latest or current [default: the one that the cluster had at that time]
    #[arg(long, value_parser = parse_timeline)]
    timeline: Option<String>,
    /// The member that restores the backup, and leads afterwards [default: the leader]
    #[arg(long, value_name = "NAME")]
    member: Option<String>,
    /// Restore although the last restore had the same target
    #[arg(long)]
    again: bool,
    /// End the restore that is under way; the cluster goes on with its old data
    #[arg(long, conflicts_with_all = ["time", "method", "backup", "timeline", "member", "again"])]
    cancel: bool,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

fn parse_backup(text: &str) -> Result<String, &'static str> {
    is_plain_word(text).then(|| text.to_owned()).ok_or("use letters, digits and _ - . :")
}

fn parse_timeline(text: &str) -> Result<String, &'static str> {
    match text.parse::<u32>() {
        Ok(number @ 1..) => Ok(number.to_string()),
        _ if matches!(text, "latest" | "current") => Ok(text.to_owned()),
        _ => Err("write a number, latest or current"),
    }
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &RestoreArguments) -> Result<Outcome, CtlError> {
    context.refuse_citus_group(None)?;
    if context.api_url.is_some() {
        return Err(CtlError::refused(
            "the REST API cannot restore a cluster: name its DCS with -c or -d, in place of --api-url",
        ));
    }
    let console = context.console;
    let target = requested_target(arguments)?;
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let cluster = context.connect(&name).await?;
    let view = cluster.load_view().await?;
    if arguments.cancel {
        return cancel(console, &cluster, &view).await;
    }
    let is_requested =
        |restore: &Restore| target.as_ref().is_none_or(|it| is_same(it, &restore.target));
    let pending = Restore::pending(&view);
    let id = match (&pending, Restore::last(&view), &target) {
        (Some(restore @ Restore { step: RestoreStep::Running, .. }), _, _) => {
            if !is_requested(restore) {
                return Err(CtlError::refused(format!(
                    "a restore to {} is under way: watch it with `hathi ctl restore`, or end it with --cancel",
                    describe(&restore.target)
                )));
            }
            restore.id.clone()
        }
        (Some(Restore { step: RestoreStep::Failed(_), id, .. }), _, None) => id.clone(),
        (_, Some(last), _) if is_requested(&last) && !arguments.again => {
            if target.is_some() {
                console.print_line("The last restore has this target; --again would repeat it.");
            }
            last.id
        }
        (_, _, Some(target)) => begin(console, &cluster, arguments, target.clone()).await?,
        (_, _, None) => {
            return Err(CtlError::Usage(
                "no restore is under way: name a point in time with --time, or a method with --method".into(),
            ));
        }
    };
    watch(console, &cluster, &id).await
}

/// `None`: the operator only wants to watch.
fn requested_target(arguments: &RestoreArguments) -> Result<Option<RestoreTarget>, CtlError> {
    let mut time = None;
    if let Some(text) = &arguments.time {
        let past = schedule::parse_past(text)?.map(|at| at.to_utc()).filter(|at| *at < Utc::now());
        time = Some(past.ok_or_else(|| {
            CtlError::refused(format!(
                "--time {text:?} is not in the past; --method without --time restores all that is in the archive"
            ))
        })?);
    }
    let RestoreArguments { method, timeline, backup, .. } = arguments.clone();
    let target = RestoreTarget { method, time, timeline, backup };
    Ok((target != RestoreTarget::default()).then_some(target))
}

/// True if a restore is the requested one. Its timeline may have been chosen for it.
fn is_same(requested: &RestoreTarget, restore: &RestoreTarget) -> bool {
    let timeline = requested.timeline.clone().or_else(|| restore.timeline.clone());
    RestoreTarget { timeline, ..requested.clone() } == *restore
}

fn describe(target: &RestoreTarget) -> String {
    let point = target
        .time_text()
        .unwrap_or_else(|| "the method's target or the end of the archive".into());
    let timeline = target.timeline.iter().map(|timeline| format!(", timeline {timeline}"));
    let backup = target.backup.iter().map(|backup| format!(", backup {backup}"));
    [point].into_iter().chain(timeline).chain(backup).collect()
}

/// Refuses a cluster in which the members would not do their parts. (CTL-581)
fn check_cluster(view: &ClusterView) -> Result<(), CtlError> {
    let why = if view.config.is_none() || view.system_id().is_none() {
        "the DCS has no such cluster: check its name; bootstrap.method makes a new cluster from a backup"
    } else if dynamic_settings::is_paused(view) {
        "the cluster is paused: run `hathi ctl resume` first"
    } else if dynamic_settings::is_standby_cluster(view) {
        "this is a standby cluster: restore the cluster that it follows, or run `hathi ctl promote-cluster` first"
    } else if Restore::pending(view).is_some_and(|other| other.step == RestoreStep::Running) {
        "another restore has begun: watch it with `hathi ctl restore`"
    } else if Upgrade::pending(view).or(Upgrade::last(view)).is_some_and(|it| {
        matches!(it.step, UpgradeStep::Running | UpgradeStep::Starting | UpgradeStep::Connecting)
    }) {
        "an upgrade is under way: see `hathi ctl upgrade`"
    } else {
        return Ok(());
    };
    Err(CtlError::refused(why))
}

/// Makes the record of a new restore.
fn new_restore(
    view: &ClusterView,
    member: Option<&str>,
    mut target: RestoreTarget,
) -> Result<Restore, CtlError> {
    let may_lead = || view.members.iter().find(|member| !member.data.nofailover());
    let chosen = match member {
        Some(name) => view.member(&name.into()),
        None => view.leader_member().filter(|it| !it.data.nofailover()).or_else(may_lead),
    };
    let Some(chosen) = chosen else {
        let who = member.unwrap_or("a member that may lead");
        return Err(CtlError::refused(format!(
            "no agent of {who} runs: start it, or see `hathi ctl list`"
        )));
    };
    let abandoned = Restore::last(view).map(|last| last.abandoned).unwrap_or_default();
    // The latest timeline leaves out what an earlier restore has discarded. (CTL-583)
    let then = abandoned.iter().find(|old| target.time.is_some_and(|time| time < old.until));
    target.timeline = target.timeline.or(then.map(|old| old.timeline.to_string()));
    Ok(Restore {
        id: Utc::now().format("%Y%m%dT%H%M%S%3f").to_string(),
        step: RestoreStep::Checking,
        member: chosen.name.clone(),
        system_id: view.initialize.clone().unwrap_or_default(),
        old_timeline: view.members.iter().filter_map(|member| member.data.timeline).max(),
        target,
        checks: BTreeMap::new(),
        abandoned,
    })
}

/// Changes the pending restore by a compare-and-set. `change` returns the new record; `None` removes it.
async fn update(
    cluster: &Cluster,
    change: impl Fn(&ClusterView) -> Result<Option<Restore>, CtlError>,
) -> Result<(), CtlError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let view = cluster.load_view().await?;
        let written = match change(&view)? {
            Some(restore) => restore.write(&*cluster.dcs, &view, cluster.deadline()).await,
            None => Restore::withdraw(&*cluster.dcs, &view, cluster.deadline()).await,
        };
        match written {
            Err(DcsError::Conflict { .. }) if attempts < WRITE_ATTEMPTS => {}
            Err(error @ DcsError::Unreachable { .. }) => {
                return Err(CtlError::refused(format!(
                    "{error}; the request may have arrived: run the command again"
                )));
            }
            written => return written.map_err(dcs_error),
        }
    }
}

fn own_restore(view: &ClusterView, id: &str) -> Result<Restore, CtlError> {
    let own = Restore::pending(view).filter(|restore| restore.id == id);
    own.ok_or_else(|| CtlError::refused("another command has cancelled or replaced this restore"))
}

/// Returns the restore if every member that has a record is ready for it. (CTL-581)
fn ready_restore(view: &ClusterView, id: &str) -> Result<Restore, CtlError> {
    check_cluster(view)?;
    let restore = own_restore(view, id)?;
    for name in view.members.iter().map(|member| &member.name).chain([&restore.member]) {
        let why = match restore.checks.get(name) {
            Some(RestoreCheck::Ready { .. }) => continue,
            Some(RestoreCheck::Refused(why)) => why,
            None => {
                "it does not answer; stop or update a Patroni or an older hathi there, or delete the Pod of a lost member"
            }
        };
        return Err(CtlError::refused(format!("{name} cannot take part in the restore: {why}")));
    }
    Ok(restore)
}

/// Lets the members check, shows the plan, asks, and starts the restore. Returns its id. (CTL-580)
async fn begin(
    console: &Console,
    cluster: &Cluster,
    arguments: &RestoreArguments,
    target: RestoreTarget,
) -> Result<String, CtlError> {
    let mut changes = ClusterChanges::of([cluster]);
    let view = cluster.load_view().await?;
    check_cluster(&view)?;
    let new = new_restore(&view, arguments.member.as_deref(), target)?;
    let id = &new.id;
    update(cluster, |view| check_cluster(view).map(|()| Some(new.clone()))).await?;
    let started = async {
        // The record of a dead agent is gone by then, also in a store that is late.
        let timing = dynamic_settings::timing(&view);
        let end = Instant::now() + Duration::from_millis(2 * timing.ttl_ms());
        let view = loop {
            let view = cluster.load_view().await?;
            let checks = own_restore(&view, id)?.checks;
            if view.members.iter().all(|it| checks.contains_key(&it.name)) || Instant::now() >= end
            {
                break view;
            }
            changes.next(end.min(Instant::now() + MAX_READ_INTERVAL)).await;
        };
        print_plan(console, &cluster.name, &ready_restore(&view, id)?);
        if !arguments.force
            && !console.confirm("Are you sure you want to restore the cluster?").await?
        {
            return Err(CtlError::refused("Aborted restore"));
        }
        let run = |restore| Some(Restore { step: RestoreStep::Running, ..restore });
        update(cluster, |view| ready_restore(view, id).map(run)).await
    };
    if let Err(error) = started.await {
        // A check that stays behind has no effect.
        let is_check = |view: &ClusterView| match own_restore(view, id)?.step {
            RestoreStep::Checking => Ok(None),
            _ => Err(CtlError::Aborted),
        };
        let _ = update(cluster, is_check).await;
        return Err(error);
    }
    console.print_line(
        "The restore has begun. It goes on if this command ends; `hathi ctl restore` watches it.",
    );
    Ok(new.id)
}

fn old_data(restore: &Restore) -> impl Iterator<Item = (&MemberName, String)> {
    restore.checks.iter().filter_map(|(name, check)| match check {
        RestoreCheck::Ready { old_data, .. } => Some((name, shell_words::join(old_data))),
        RestoreCheck::Refused(_) => None,
    })
}

fn print_plan(console: &Console, cluster: &str, restore: &Restore) {
    let member = &restore.member;
    let method = match restore.checks.get(member) {
        Some(RestoreCheck::Ready { method: Some(method), .. }) => method,
        Some(_) | None => "METHOD",
    };
    console.print_line(format!("Plan: restore cluster {cluster} to {}", describe(&restore.target)));
    console
        .print_line("  1. PostgreSQL stops on every member. Clients cannot connect until step 3.");
    console.print_line(format!(
        "  2. {member} restores a backup with bootstrap.{method}, and recovers it."
    ));
    console.print_line(format!("  3. {member} leads. The dynamic configuration stays as it is."));
    console.print_line(
        "  4. The other members copy the restored data; one that is down does so when it returns.",
    );
    console.print_line("If step 2 fails or is cancelled, the cluster goes on with its old data.");
    console.print_line("Otherwise later commits are only in the old data, which need their space until you delete them:");
    for (name, places) in old_data(restore) {
        console.print_line(format!("  {name}: {places}"));
    }
}

/// Removes a restore that has not replaced the data. (CTL-584)
async fn cancel(
    console: &Console,
    cluster: &Cluster,
    view: &ClusterView,
) -> Result<Outcome, CtlError> {
    let Some(restore) = Restore::pending(view) else {
        return Err(CtlError::refused(match Restore::last(view) {
            Some(last) => format!(
                "no restore can be cancelled: the last one, {}, has replaced the data; restore to another time",
                last.id
            ),
            None => "no restore is under way".to_owned(),
        }));
    };
    let late = |_| CtlError::refused("the restore has ended meanwhile: see `hathi ctl restore`");
    update(cluster, |view| own_restore(view, &restore.id).map(|_| None).map_err(late)).await?;
    console.print_line("The restore is cancelled: the cluster goes on with its old data.");
    Ok(Outcome::Done)
}

/// Returns what a restore waits for; `None`: it has ended.
fn progress(view: &ClusterView, restore: &Restore) -> Option<String> {
    let name = &restore.member;
    let state = view.member(name).map(|member| member.data.state);
    let awake =
        view.members.iter().filter(|it| it.data.waits_for.as_deref() != Some(WAITS_FOR_RESTORE));
    let awake: Vec<&str> = awake.map(|member| member.name.as_str()).collect();
    Some(match (&restore.step, state) {
        (RestoreStep::Done, _) => match working_leader(view) {
            Ok(leader) => {
                let mut view = view.clone();
                view.members
                    .retain(|it| it.name == leader.name || !it.data.tag_is_truthy("nostream"));
                Some(streaming_problems(&view).join("; ")).filter(|text| !text.is_empty())?
            }
            Err(why) => why,
        },
        (_, None) => {
            format!("the agent of {name} does not run: start it, or restore on another member")
        }
        (RestoreStep::Starting, _) => format!("{name} starts the restored server"),
        (_, Some(Some(State::CustomBootstrap))) => format!("{name} restores the backup"),
        (_, Some(Some(State::BootstrapStarting))) => format!("{name} replays the WAL"),
        (_, _) if awake.is_empty() => {
            format!("{name} goes on when no primary is left; its log says more")
        }
        (_, _) => format!("PostgreSQL stops on {}", awake.join(", ")),
    })
}

/// Prints the progress until the standbys stream. A restore may take hours, so only each read has a time limit. (CTL-582)
async fn watch(console: &Console, cluster: &Cluster, id: &str) -> Result<Outcome, CtlError> {
    let mut changes = ClusterChanges::of([cluster]);
    let mut printed = String::new();
    let restore = loop {
        let line = match cluster.load_view().await {
            Ok(view) => {
                let last = Restore::last(&view).filter(|last| last.id == id);
                let restore = last.map_or_else(|| own_restore(&view, id), Ok)?;
                if let RestoreStep::Failed(why) = &restore.step {
                    return Err(CtlError::refused(format!(
                        "the restore failed on {}, and the cluster goes on with its old data: {why}",
                        restore.member
                    )));
                }
                match progress(&view, &restore) {
                    Some(line) => line,
                    None => break restore,
                }
            }
            Err(error) => error.to_string(),
        };
        if line != printed {
            console.print_line(format!("{} {line}", schedule::message_timestamp()));
            printed = line;
        }
        changes.next(Instant::now() + MAX_READ_INTERVAL).await;
    };
    console.print_line(format!(
        "Success: cluster {} is restored to {}",
        cluster.name,
        describe(&restore.target)
    ));
    console
        .print_line("Make a new backup now. When you have checked the data, delete the old ones:");
    for (name, places) in old_data(&restore) {
        console.print_line(format!("  on {name}: rm -r {places}"));
    }
    console.set_json_field("restore", serde_json::to_value(&restore).unwrap_or_default());
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::{Value, json};

    fn view(config: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("initialize", "7711467298858918990", Version(1));
        builder.put("config", &config.to_string(), Version(1));
        builder.put("members/a", r#"{"tags":{"nofailover":true}}"#, Version(1));
        builder.put("members/b", "{}", Version(1));
        builder.build()
    }

    /// Proves CTL-581. A member that runs Patroni is one that does not answer.
    #[test]
    fn every_member_must_be_ready() {
        let ready = json!({"ready": {"old_data": []}});
        let config = |checks: Value| json!({"id": "x", "step": "checking", "member": "b", "system_id": "1", "checks": checks});
        let all = config(json!({"a": ready, "b": ready}));
        assert!(ready_restore(&view(&json!({"restore": all})), "x").is_ok());
        for (config, expected) in [
            (json!({"restore": all, "pause": true}), "paused"),
            (json!({"restore": all, "standby_cluster": {"host": "far"}}), "standby cluster"),
            (
                json!({"restore": config(json!({"b": ready}))}),
                "a cannot take part in the restore: it does not",
            ),
            (
                json!({"restore": config(json!({"a": ready, "b": {"refused": "no room"}}))}),
                "no room",
            ),
            (json!({}), "cancelled"),
        ] {
            let why = ready_restore(&view(&config), "x").unwrap_err().to_string();
            assert!(why.contains(expected), "{why}");
        }
    }

    /// Proves CTL-583.
    #[test]
    fn the_timeline_is_the_one_of_that_time() {
        let abandoned = json!([
            {"timeline": 2, "until": "2026-08-01T12:00:00Z"},
            {"timeline": 5, "until": "2026-08-01T14:00:00Z"},
        ]);
        let last = json!({"id": "x", "step": "done", "member": "b", "system_id": "1", "abandoned": abandoned});
        let view = view(&json!({"restored": last}));
        for (hour, given, expected) in [
            (11, None, Some("2")),
            (13, None, Some("5")),
            (15, None, None),
            (11, Some("1"), Some("1")),
        ] {
            let time = format!("2026-08-01T{hour}:00:00Z").parse().ok();
            let target =
                RestoreTarget { time, timeline: given.map(Into::into), ..RestoreTarget::default() };
            let restore = new_restore(&view, None, target.clone()).unwrap();
            assert_eq!(
                (restore.target.timeline.as_deref(), restore.member.as_str()),
                (expected, "b")
            );
            assert!(is_same(&target, &restore.target));
        }
    }
}
