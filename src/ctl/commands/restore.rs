//! Restores the whole cluster to a point in time.

mod formation;

use crate::connection::Context;
use crate::model::cluster_health::working_leader;
use crate::model::consumers::DataChange;
use crate::model::{dynamic_settings, restored_version, schedule};
use crate::operations::driver::{Driver, OperationRequest};
use crate::outcome::{CtlError, Outcome};
use hathi_config::REPOSITORY_METHOD;
use hathi_dcs::{ClusterView, MemberName, State};
use hathi_model::archive::ArchiveGap;
use hathi_model::backup::last_good_backup_start;
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::operation::{OperationKind, OperationStep, Operations};
use hathi_model::restore::{
    FormationPart, Restore, RestoreCheck, RestorePositions, RestoreTarget, is_plain_word,
};
use hathi_postgres::repository::{self, BackupError, Wanted, format_time};
use std::collections::BTreeMap;
use std::time::Duration;

/// `restore`
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// The point in time: 2026-08-01T12:00+00:00, 03:00, 'yesterday 03:00' or '2 hours ago' [default: the end of the archive]
    #[arg(long)]
    time: Option<String>,
    /// The section of `bootstrap` that restores a backup [default: backup.repository, or the only one]
    #[arg(long, value_name = "NAME")]
    method: Option<String>,
    /// The backup to begin with; a method gets it as {backup} [default: the last one before that time]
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
    /// Without --time: keep the result although the archive ends before WAL that the cluster has archived
    #[arg(long, conflicts_with_all = ["time", "cancel"])]
    accept_gap: bool,
    /// End the restore that is under way; the cluster goes on with its old data
    #[arg(long, conflicts_with_all = ["time", "method", "backup", "timeline", "member", "again"])]
    cancel: bool,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

pub(super) fn parse_backup(text: &str) -> Result<String, &'static str> {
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
    let target = requested_target(arguments)?;
    let name = arguments.cluster_name.as_deref();
    let driver = Driver::connect(context, OperationKind::Restore, name, arguments.force).await?;
    let groups = driver.cluster.load_groups().await?;
    let (None, view) = groups.first().clone() else {
        return formation::run(context, &driver, &groups, arguments, target).await;
    };
    if arguments.cancel {
        return cancel(&driver, &view).await;
    }
    let is_requested = |restore: &Restore| target.as_ref().is_none_or(|it| *it == restore.target);
    let pending = Restore::pending(&view);
    let id = match (&pending, Restore::last(&view), &target) {
        (Some(restore @ Restore { step: OperationStep::Running, .. }), _, _) => {
            if !is_requested(restore) {
                return Err(CtlError::refused(format!(
                    "a restore to {} is under way: watch it with `hathi ctl restore`, or end it with --cancel",
                    describe(&restore.target)
                )));
            }
            restore.id.clone()
        }
        (Some(Restore { step: OperationStep::Failed, id, .. }), _, None) => {
            driver.console.print_line("This is the last restore; --again would begin a new one.");
            id.clone()
        }
        // An earlier success says nothing of a cluster that is down now.
        (_, Some(last), _)
            if is_requested(&last)
                && !arguments.again
                && (last.step < OperationStep::Done || working_leader(&view).is_ok()) =>
        {
            driver.console.print_line(match target {
                Some(_) => "The last restore has this target; --again would repeat it.",
                None => "This is the last restore; --again would begin a new one.",
            });
            last.id
        }
        _ => {
            let request = RestoreRequest {
                arguments,
                target: target.clone().unwrap_or_default(),
                formation: None,
            };
            request.check_archive(context, &driver, &view).await?;
            let Some(id) = driver.begin(&request).await? else { return Ok(Outcome::Done) };
            id
        }
    };
    watch(&driver, &id).await
}

/// `None`: the operator may only want to watch.
fn requested_target(arguments: &RestoreArguments) -> Result<Option<RestoreTarget>, CtlError> {
    let time = arguments.time.as_deref().map(schedule::parse_restore_time);
    let time = time.transpose().map_err(CtlError::refused)?;
    let RestoreArguments { method, timeline, backup, .. } = arguments.clone();
    let target = RestoreTarget { method, time, timeline, backup, point: None };
    let is_given = target != RestoreTarget::default() || arguments.again || arguments.accept_gap;
    Ok(is_given.then_some(target))
}

fn describe(target: &RestoreTarget) -> String {
    let point = target.time_text().unwrap_or_else(|| {
        format!(
            "{}the end of the archive",
            target.method.as_ref().map_or("", |_| "the method's target or ")
        )
    });
    let timeline = target.timeline.iter().map(|timeline| format!(", timeline {timeline}"));
    let backup = target.backup.iter().map(|backup| format!(", backup {backup}"));
    [point].into_iter().chain(timeline).chain(backup).collect()
}

/// Refuses a cluster in which the members would not do their parts.
fn check_cluster(view: &ClusterView) -> Result<(), String> {
    let why = if view.config.is_none() || view.system_id().is_none() {
        "the store has no such cluster: check its name; `hathi init --from-backup REPOSITORY` makes a new cluster from a backup"
    } else if dynamic_settings::is_paused(view) {
        "the cluster is paused: run `hathi ctl resume` first"
    } else if dynamic_settings::is_standby_cluster(view) {
        "this is a standby cluster: restore the cluster that it follows, or run `hathi ctl promote-cluster` first"
    } else if let Some(why) = Operations::of(view).obstacle(OperationKind::Restore) {
        why
    } else {
        return Ok(());
    };
    Err(why.to_owned())
}

/// Makes the record of a new restore.
pub(super) fn new_restore(
    id: String,
    view: &ClusterView,
    member: Option<&str>,
    target: RestoreTarget,
) -> Result<Restore, String> {
    let may_lead = || view.members.iter().find(|member| !member.data.nofailover());
    let chosen = match member {
        Some(name) => view.member(&name.into()),
        None => view.leader_member().filter(|it| !it.data.nofailover()).or_else(may_lead),
    };
    let Some(chosen) = chosen else {
        let who = member.unwrap_or("a member that may lead");
        return Err(format!("no agent of {who} runs: start it, or see `hathi ctl list`"));
    };
    let abandoned = Operations::of(view).abandoned();
    // A standby may have followed a timeline from the archive that is not the cluster's.
    let of_leader = view.leader_member().and_then(|leader| leader.data.timeline);
    let newest = view.members.iter().filter_map(|member| member.data.timeline).max();
    Ok(Restore {
        id,
        step: OperationStep::Checking,
        member: chosen.name.clone(),
        system_id: view.initialize.clone().unwrap_or_default(),
        restored_id: None,
        positions: RestorePositions::default(),
        old_timeline: of_leader.or(newest),
        target,
        checks: BTreeMap::new(),
        replication: Default::default(),
        abandoned,
        failure: None,
        formation: None,
    })
}

/// Checks that every member that has a record is ready for the restore.
fn check_ready(restore: &Restore, view: &ClusterView) -> Result<(), String> {
    check_cluster(view)?;
    for name in view.members.iter().map(|member| &member.name).chain([&restore.member]) {
        let why = match restore.checks.get(name) {
            Some(RestoreCheck::Ready { .. }) => continue,
            Some(RestoreCheck::Refused(why)) => why,
            None => {
                "it does not answer; stop or replace a Patroni there, or delete the Pod of a lost member"
            }
        };
        return Err(format!("{name} cannot take part in the restore: {why}"));
    }
    let major = restore.target.time.and_then(|time| Operations::of(view).major_at(time));
    major.map_or(Ok(()), |major| restore.check_programs(major))
}

/// The request for a new restore.
struct RestoreRequest<'a> {
    arguments: &'a RestoreArguments,
    target: RestoreTarget,
    formation: Option<FormationPart>,
}

impl RestoreRequest<'_> {
    /// Refuses a target that the archive cannot give, before anything stops.
    async fn check_archive(
        &self,
        context: &Context<'_>,
        driver: &Driver<'_>,
        view: &ClusterView,
    ) -> Result<(), BackupError> {
        let (target, restore) = (&self.target, self.new_record(String::new(), view)?);
        let local = context.load_repository(&driver.cluster).await?;
        let Some((repository, major, _)) =
            local.filter(|_| target.method.as_ref().is_none_or(|it| it == REPOSITORY_METHOD))
        else {
            let gap =
                ArchiveGap::open(view).filter(|gap| target.time.is_none_or(|it| it > gap.found_at));
            let gap = gap.filter(|_| !self.arguments.accept_gap && target.backup.is_none());
            let advice = "name an earlier --time or a later --backup, or add --accept-gap";
            return gap
                .map_or(Ok(()), |gap| Err(format!("{}; {advice}", gap.problem().what).into()));
        };
        let history = ClusterHistory::of(&restore, view);
        let wanted = Wanted::for_restore(target, &history, &Operations::of(view), major);
        let range = repository::find_range(&repository, &wanted).await?;
        let is_present = range.backup.system_id == history.system_id
            && wanted.timeline == Some(history.present.timeline);
        if !self.arguments.accept_gap {
            let may_grow = is_present && working_leader(view).is_ok();
            range.check_target(target.time, history.archived.filter(|_| is_present), may_grow)?;
        }
        let (name, until) = (&range.backup.name, format_time(range.until));
        driver.console.print_line(format!(
            "The repository has the backup {name}, and its WAL up to {until}."
        ));
        Ok(())
    }
}

impl OperationRequest for RestoreRequest<'_> {
    type Record = Restore;

    fn new_record(&self, id: String, view: &ClusterView) -> Result<Restore, String> {
        check_cluster(view)?;
        let member = self.arguments.member.as_deref();
        let mut restore = new_restore(id, view, member, self.target.clone())?;
        restore.positions.archived = view.status.archived.filter(|_| !self.arguments.accept_gap);
        restore.formation.clone_from(&self.formation);
        Ok(restore)
    }

    fn awaited_checks(restore: &Restore, view: &ClusterView, waited: Duration) -> Option<String> {
        // The record of a dead agent is gone by then, also in a store that is late.
        let limit = Duration::from_millis(2 * dynamic_settings::timing(view).ttl_ms());
        let is_awaited = view.members.iter().any(|it| !restore.checks.contains_key(&it.name));
        (is_awaited && waited < limit).then(String::new)
    }

    fn show_plan(
        &self,
        driver: &Driver<'_>,
        restore: &Restore,
        view: &ClusterView,
    ) -> Result<bool, CtlError> {
        check_ready(restore, view).map_err(CtlError::refused)?;
        print_plan(driver, restore);
        restored_version::plan(restore, view).iter().for_each(|it| driver.console.print_line(it));
        driver.print_consequences(restore, DataChange::Return, view);
        Ok(true)
    }

    fn start(restore: &mut Restore, view: &ClusterView) -> Result<(), String> {
        check_ready(restore, view)?;
        restore.step = OperationStep::Running;
        // The leader may have changed while the operator read the plan.
        let of_leader = view.leader_member().and_then(|leader| leader.data.timeline);
        restore.old_timeline = of_leader.or(restore.old_timeline);
        restore.positions.archived = restore.positions.archived.and(view.status.archived);
        restore.positions.written = Some(view.status.optime);
        Ok(())
    }
}

/// Returns the places of each member's old data, as words of a shell. The members report them, and root may delete them, so
/// only the absolute path of a directory that a restore has set aside counts.
fn old_data(restore: &Restore) -> impl Iterator<Item = (&MemberName, String)> {
    restore.checks.iter().filter_map(|(name, check)| match check {
        RestoreCheck::Ready { old_data, .. } => {
            Some((name, shell_words::join(old_data.iter().filter(|place| is_set_aside(place)))))
        }
        RestoreCheck::Refused(_) => None,
    })
}

fn is_set_aside(place: &str) -> bool {
    let id = place.rsplit_once(".before-").map(|(_, id)| id);
    place.starts_with('/') && id.is_some_and(hathi_model::restore::is_plain_word)
}

fn print_plan(driver: &Driver<'_>, restore: &Restore) {
    let (console, cluster, member) = (driver.console, driver.cluster.label(), &restore.member);
    if let Some(group) = driver.cluster.group.filter(|it| !it.is_coordinator()) {
        console.print_line(format!(
            "At the same time, {member} does the same for group {group}, whose old data will be:"
        ));
        return old_data(restore)
            .for_each(|(name, places)| console.print_line(format!("  {name}: {places}")));
    }
    let method = match restore.checks.get(member) {
        Some(RestoreCheck::Ready { method: Some(it), .. }) if it != REPOSITORY_METHOD => {
            format!("with bootstrap.{it}")
        }
        Some(_) | None => "from the repository".to_owned(),
    };
    console.print_line(format!("Plan: restore cluster {cluster} to {}", describe(&restore.target)));
    console
        .print_line("  1. PostgreSQL stops on every member. Clients cannot connect until step 3.");
    console.print_line(format!("  2. {member} restores a backup {method}, and recovers it."));
    console.print_line(format!("  3. {member} leads. The dynamic configuration stays as it is."));
    console.print_line(
        "  4. The other members copy the restored data; one that is down does so when it returns.",
    );
    console.print_line(format!("Scheduled jobs, such as pg_cron's, are disabled; the log of {member} will say how to enable them."));
    console.print_line("If step 2 fails or is cancelled, the cluster goes on with its old data.");
    console.print_line("Otherwise later commits are only in the old data, which need their space until you delete them:");
    for (name, places) in old_data(restore) {
        console.print_line(format!("  {name}: {places}"));
    }
}

/// Removes a restore that has not replaced the data.
async fn cancel(driver: &Driver<'_>, view: &ClusterView) -> Result<Outcome, CtlError> {
    let Some(restore) = Restore::pending(view) else {
        return Err(CtlError::refused(match Restore::last(view) {
            Some(last) => format!(
                "no restore can be cancelled: the last one, {}, has replaced the data; restore to another time",
                last.id
            ),
            None => "no restore is under way".to_owned(),
        }));
    };
    driver.cancel(&restore.id).await.map(|()| Outcome::Done)
}

/// Returns what a restore waits for; `None`: it has ended.
fn progress(restore: &Restore, view: &ClusterView) -> Option<String> {
    let name = &restore.member;
    let state = view.member(name).map(|member| member.data.state);
    let awake = view
        .members
        .iter()
        .filter(|it| OperationKind::awaited_by(&it.data) != Some(OperationKind::Restore));
    let awake: Vec<&str> = awake.map(|member| member.name.as_str()).collect();
    Some(match (restore.step, state) {
        (OperationStep::Failed | OperationStep::Done, _) => return None,
        (_, None) => match &restore.formation {
            Some(FormationPart { group, .. }) => format!(
                "the agent of {name} does not run: start it, or run `hathi ctl restore --cancel --group {group}`"
            ),
            None => {
                format!("the agent of {name} does not run: start it, or restore on another member")
            }
        },
        (OperationStep::Starting, _) if dynamic_settings::is_paused(view) => {
            format!("{name} starts no server in a pause: run `hathi ctl resume` on its machine")
        }
        (OperationStep::Starting, _) => format!("{name} starts the restored server"),
        _ if restore.formation.as_ref().is_some_and(|it| it.is_recovered) => {
            format!("{name} waits for the other groups")
        }
        (_, Some(Some(State::CustomBootstrap))) => format!("{name} restores the backup"),
        (_, Some(Some(State::BootstrapStarting))) => format!("{name} replays the WAL"),
        (_, _) if awake.is_empty() => {
            format!("{name} goes on when no primary is left; its log says more")
        }
        (_, _) => format!("PostgreSQL stops on {}", awake.join(", ")),
    })
}

/// Returns the line that says where a recovery without `--time` has ended.
fn describe_end(restore: &Restore) -> Option<String> {
    let end = restore.positions.recovered.filter(|_| restore.target.time.is_none())?;
    Some(match restore.positions.written.filter(|written| end < *written) {
        Some(written) => format!(
            "Warning: the recovery ended at {end}, and the cluster had written WAL up to {written}; any commit between the \
             two is not restored."
        ),
        None => format!("The recovery ended at {end}."),
    })
}

/// Prints the progress until the cluster is as safe as before.
async fn watch(driver: &Driver<'_>, id: &str) -> Result<Outcome, CtlError> {
    let (restore, view) = driver.wait(id, progress).await?;
    if restore.step == OperationStep::Failed {
        return Err(CtlError::refused(format!(
            "the restore failed on {}, and the cluster goes on with its old data: {}",
            restore.member,
            restore.failure.unwrap_or_default()
        )));
    }
    let (console, cluster) = (driver.console, &driver.cluster);
    let result =
        format!("cluster {} is restored to {}", cluster.label(), describe(&restore.target));
    let outcome = driver.conclude::<Restore>(id, DataChange::Return, None, &result).await?;
    console.print_line(
        restore
            .positions
            .last_commit
            .map_or("No commit after the backup is known to be replayed.".into(), |it| {
                format!("The last commit that was replayed is of {}.", format_time(it))
            }),
    );
    describe_end(&restore).iter().for_each(|it| console.print_line(it));
    restored_version::result(&restore, &view).iter().for_each(|it| console.print_line(it));
    console.print_line(match last_good_backup_start(&view) {
        Some(_) => "A new backup is due: see `hathi ctl backup --list`.",
        None => "Make a new backup now.",
    });
    console.print_line("When you have checked the data, delete the old ones:");
    for (name, places) in old_data(&restore) {
        console.print_line(format!("  on {name}: rm -r {places}"));
    }
    console.set_json_field(&cluster.json_field("restore"), serde_json::json!(restore));
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::{Value, json};

    #[test]
    fn only_old_data_are_named_for_deletion() {
        assert!(is_set_aside("/srv/my data.before-20261228T084749431"));
        for place in ["/srv/data", "/srv/a.before-1/../b", "/srv/a.before-", "-a.before-1"] {
            assert!(!is_set_aside(place), "{place}");
        }
    }

    fn view(config: &Value, operation: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("initialize", "7711467298858918990", Version(1));
        builder.put("config", &config.to_string(), Version(1));
        builder.put("operation", &operation.to_string(), Version(1));
        builder.put("members/a", r#"{"tags":{"nofailover":true}}"#, Version(1));
        builder.put("members/b", "{}", Version(1));
        builder.build()
    }

    /// A pause is refused only before a restore, and one that begins later holds up the start.
    #[test]
    fn a_pause_that_holds_up_the_start_is_named() {
        for (is_paused, expected) in [(false, "starts the restored"), (true, "hathi ctl resume")] {
            let record = json!({"id": "x", "step": "starting", "member": "b", "system_id": "1"});
            let view = view(&json!({"pause": is_paused}), &json!({"restored": record}));
            let line = progress(&Restore::last(&view).unwrap(), &view).unwrap();
            assert!(line.contains(expected), "{line}");
        }
    }

    /// A member that runs Patroni is one that does not answer.
    #[test]
    fn every_member_must_be_ready() {
        let ready = json!({"ready": {"old_data": []}});
        let check = |config: &Value, checks: &Value| {
            let record = json!({"id": "x", "step": "checking", "member": "b", "system_id": "1", "checks": checks});
            let view = view(config, &json!({"restore": record}));
            check_ready(&Restore::pending(&view).unwrap(), &view)
        };
        let all = json!({"a": ready, "b": ready});
        assert_eq!(check(&json!({}), &all), Ok(()));
        for (config, checks, expected) in [
            (json!({"pause": true}), all.clone(), "paused"),
            (json!({"standby_cluster": {"host": "far"}}), all, "standby cluster"),
            (json!({}), json!({"b": ready}), "a cannot take part in the restore: it does not"),
            (json!({}), json!({"a": ready, "b": {"refused": "no room"}}), "no room"),
        ] {
            let why = check(&config, &checks).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }
}
