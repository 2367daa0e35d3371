//! Upgrades the cluster to another major version of PostgreSQL. (CTL-610 … CTL-614)
//!
//! The command writes the request to `/config` and watches; the agents do the work. So it may end at any moment.

use crate::connection::{Cluster, ClusterChanges, Context, dcs_error};
use crate::console::Console;
use crate::model::cluster_health::{streaming_problems, working_leader};
use crate::model::{dynamic_settings, schedule};
use crate::outcome::{CtlError, Outcome};
use chrono::Utc;
use hathi_dcs::{ClusterView, DcsError, MemberName};
use hathi_model::restore::Restore;
use hathi_model::upgrade::{
    MemberProgress, OLDEST_TARGET, PENDING_KEY, UpdateError, Upgrade, UpgradeRequest, UpgradeStep,
    WAITS_FOR_UPGRADE,
};
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two reads of the DCS, if its watch reports nothing.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(2);
/// Time in which a member must have begun its check. An agent does so when the watch of the DCS wakes it.
const ANSWER_LIMIT: Duration = Duration::from_secs(15);
/// Bytes of WAL by which a standby may be behind. Writes are down while it replays them.
const MAX_LAG_BYTES: u64 = 256 << 20;

/// `upgrade`
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").args(["to", "finish", "rollback", "cancel"]))]
pub struct UpgradeArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// The new major version of PostgreSQL
    #[arg(long, value_name = "VERSION", value_parser = parse_major)]
    to: Option<u32>,
    /// The directory of its programs on every member [default: beside the old ones, or the distribution's]
    #[arg(long, value_name = "DIR", requires = "to", value_parser = parse_directory)]
    bin_dir: Option<String>,
    /// Only check and rehearse, while the cluster serves
    #[arg(long, requires = "to")]
    check: bool,
    /// Keep this standby on the old version until --finish, as a way back
    #[arg(long, value_name = "MEMBER", requires = "to")]
    hold_back: Option<String>,
    /// Upgrade although PostgreSQL 16 and older lose their logical slots
    #[arg(long, requires = "to")]
    discard_logical_slots: bool,
    /// A command that prepares the archive, run on the leader before the new primary starts
    #[arg(long, value_name = "COMMAND", requires = "to")]
    archive_hook: Option<String>,
    /// A command that takes a full backup, run on the leader when the cluster serves again
    #[arg(long, value_name = "COMMAND", requires = "to")]
    backup_hook: Option<String>,
    /// Let the standby that was held back join, and remove the old data on all members
    #[arg(long)]
    finish: bool,
    /// Return to the standby that was held back, and discard all writes since the upgrade
    #[arg(long)]
    rollback: bool,
    /// End an upgrade that is not decided; the cluster goes on with the old version
    #[arg(long)]
    cancel: bool,
    /// Do not ask
    #[arg(long)]
    force: bool,
}

fn parse_major(text: &str) -> Result<u32, String> {
    let major = text.parse().ok().filter(|major| (OLDEST_TARGET..100).contains(major));
    major.ok_or_else(|| format!("write a major version from {OLDEST_TARGET} on, such as 18"))
}

fn parse_directory(text: &str) -> Result<String, &'static str> {
    text.starts_with('/').then(|| text.to_owned()).ok_or("write an absolute path")
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &UpgradeArguments) -> Result<Outcome, CtlError> {
    context.refuse_citus_group(None)?;
    if context.api_url.is_some() {
        return Err(CtlError::refused(
            "the REST API cannot upgrade a cluster: name its DCS with -c or -d, in place of --api-url",
        ));
    }
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let cluster = context.connect(&name).await?;
    let view = cluster.load_view().await?;
    let command =
        Command { console: context.console, cluster: &cluster, is_forced: arguments.force };
    let (pending, last) = (Upgrade::pending(&view), Upgrade::last(&view));
    let none = || CtlError::refused("this cluster has no upgrade to work on: begin one with --to");
    if arguments.cancel {
        return command.cancel(&pending.ok_or_else(|| match last {
            Some(_) => CtlError::refused("the upgrade is decided: only --rollback to a member that was held back undoes it"),
            None => none(),
        })?).await;
    }
    if arguments.finish || arguments.rollback {
        let last = last.ok_or_else(none)?;
        return if arguments.finish {
            command.finish(&last).await
        } else {
            command.roll_back(&last).await
        };
    }
    let is_requested = |upgrade: &Upgrade| {
        arguments.to.is_none_or(|to| to == upgrade.request.to) && !arguments.check
    };
    let running = pending.clone().filter(|it| it.step == UpgradeStep::Running);
    let made = running
        .or(last.filter(|it| !it.is_rolled_back || arguments.to.is_none()))
        .filter(is_requested);
    match (made, arguments.to) {
        (_, None) if pending.is_some() => command.watch(&pending.ok_or_else(none)?.id).await,
        (Some(upgrade), _) => command.watch(&upgrade.id).await,
        (None, None) => Err(none()),
        (None, Some(to)) => {
            let request = UpgradeRequest {
                to,
                bin_dir: arguments.bin_dir.clone(),
                held_back: arguments.hold_back.as_deref().map(MemberName::from),
                discards_logical_slots: arguments.discard_logical_slots,
                archive_hook: arguments.archive_hook.clone(),
                backup_hook: arguments.backup_hook.clone(),
            };
            command.begin(request, arguments.check).await
        }
    }
}

/// Returns the leader of a cluster that can be upgraded as far as the DCS shows. (CTL-611)
fn check_cluster(view: &ClusterView, held_back: Option<&MemberName>) -> Result<MemberName, String> {
    let leader = working_leader(view)?;
    let refusals = [
        (dynamic_settings::is_paused(view), "the cluster is paused: run `hathi ctl resume` first"),
        (
            dynamic_settings::is_standby_cluster(view),
            "this is a standby cluster: upgrade the cluster that it follows, and copy that again",
        ),
        (
            view.pending_failover().is_some(),
            "a switchover is pending: wait for it, or run `hathi ctl flush`",
        ),
        (
            Restore::pending(view).is_some(),
            "a restore is under way or has failed: see `hathi ctl restore`",
        ),
        (
            Upgrade::pending(view).is_some_and(|other| other.step == UpgradeStep::Running),
            "another upgrade is under way: watch it with `hathi ctl upgrade`",
        ),
        (
            Upgrade::last(view).is_some_and(|last| last.step != UpgradeStep::Finished),
            "the last upgrade is not finished: run `hathi ctl upgrade --finish` first",
        ),
    ];
    if let Some((_, why)) = refusals.into_iter().find(|(applies, _)| *applies) {
        return Err(why.to_owned());
    }
    let end = leader.data.xlog_location.unwrap_or_default();
    let behind = view.members.iter().filter_map(|member| {
        let lag = end.0.saturating_sub(member.data.replay_lsn?.0);
        (lag > MAX_LAG_BYTES).then(|| format!("{} is {} MB behind", member.name, lag >> 20))
    });
    if let Some(problem) = streaming_problems(view).into_iter().chain(behind).next() {
        return Err(format!(
            "{problem}: let it catch up, or stop its agent and wait until it has left `hathi ctl list`; it is copied afterwards"
        ));
    }
    if let Some(name) = held_back {
        if view.member(name).is_none() || *name == leader.name {
            return Err(format!("--hold-back: {name} is not a standby of this cluster"));
        }
        // Without a fence set the other voters confirm every commit.
        if view.sync.as_ref().is_some_and(|sync| sync.value.is_fence_set(|voter| voter == name)) {
            return Err(format!(
                "commits need {name} as a synchronous standby: hold another member back"
            ));
        }
    }
    Ok(leader.name.clone())
}

/// Returns what the members' checks have found, and what only all of them together show. (CTL-611)
fn obstacles(upgrade: &Upgrade, view: &ClusterView) -> Vec<String> {
    let of_leader = upgrade.checks.get(&upgrade.leader);
    let mut obstacles = Vec::new();
    for member in &view.members {
        let name = &member.name;
        match upgrade.checks.get(name) {
            Some(check) if check.is_complete() => {
                obstacles.extend(check.obstacles.iter().map(|why| format!("{name}: {why}")));
                if check.obstacles.is_empty()
                    && of_leader.is_some_and(|it| it.obstacles.is_empty() && it.has_checksums != check.has_checksums)
                {
                    obstacles.push(format!("{name}: its data checksums differ from the leader's: run `hathi ctl reinit --full` for it"));
                }
            }
            Some(_) | None => obstacles.push(format!(
                "{name}: it does not answer; if it runs Patroni or an older hathi, replace that, or stop it so that it is copied afterwards"
            )),
        }
    }
    obstacles
}

/// Refuses a rollback after which no member could lead. (CTL-614)
fn check_rollback(
    upgrade: &Upgrade,
    view: &ClusterView,
    member: &MemberName,
) -> Result<(), String> {
    let record = view.member(member).filter(|_| upgrade.request.held_back.as_ref() == Some(member));
    match record.map(|it| &it.data) {
        None => Err(format!("{member} is not held back any more, or its agent does not run")),
        Some(data) if data.waits_for.as_deref() != Some(WAITS_FOR_UPGRADE) => Err(format!(
            "{member} does not wait with the old version's data: only a backup has them"
        )),
        Some(data) if data.nofailover() => {
            Err(format!("the tags of {member} forbid it to lead: change them first"))
        }
        Some(_) => Ok(()),
    }
}

/// Returns why the cluster has no leader, or a member that does not stream.
fn first_problem(view: &ClusterView) -> Option<String> {
    working_leader(view).err().or_else(|| streaming_problems(view).into_iter().next())
}

fn to_error(error: UpdateError) -> CtlError {
    match error {
        UpdateError::Refused(why) => CtlError::refused(why),
        UpdateError::Dcs(error @ DcsError::Unreachable { .. }) => CtlError::refused(format!(
            "{error}; the request may have arrived: see `hathi ctl upgrade`"
        )),
        UpdateError::Dcs(error) => dcs_error(error),
    }
}

struct Command<'a> {
    console: &'a Console,
    cluster: &'a Cluster,
    is_forced: bool,
}

impl Command<'_> {
    async fn update(
        &self,
        id: &str,
        change: impl Fn(&mut Upgrade, &ClusterView) -> Result<(), String> + Send + Sync,
    ) -> Result<Upgrade, CtlError> {
        Upgrade::update(&*self.cluster.dcs, id, self.cluster.deadline(), change)
            .await
            .map_err(to_error)
    }

    async fn confirm(&self, question: &str) -> Result<(), CtlError> {
        match self.is_forced || self.console.confirm(question).await? {
            true => Ok(()),
            false => Err(CtlError::refused("Aborted upgrade")),
        }
    }

    /// Prints each new line of `progress` until it returns none. Only each read has a time limit, because the work may take
    /// hours.
    async fn wait(
        &self,
        id: &str,
        progress: impl Fn(&Upgrade, &ClusterView) -> Option<String>,
    ) -> Result<(Upgrade, ClusterView), CtlError> {
        let (mut changes, mut printed) = (ClusterChanges::of([self.cluster]), String::new());
        loop {
            let line = match self.cluster.load_view().await {
                Ok(view) => {
                    let upgrade = Upgrade::find(&view, id);
                    let upgrade = upgrade.ok_or_else(|| {
                        CtlError::refused("another command has cancelled or replaced this upgrade")
                    })?;
                    match progress(&upgrade, &view) {
                        Some(line) => line,
                        None => return Ok((upgrade, view)),
                    }
                }
                Err(error) => error.to_string(),
            };
            if line != printed {
                self.console.print_line(format!("{} {line}", schedule::message_timestamp()));
                printed = line;
            }
            changes.next(Instant::now() + MAX_READ_INTERVAL).await;
        }
    }

    /// Removes the pending record if `is_meant` accepts it, and returns whether it did.
    async fn withdraw(&self, is_meant: impl Fn(&Upgrade) -> bool + Sync) -> Result<bool, CtlError> {
        let removed = self.cluster.change_config(|config, view| {
            Ok(Upgrade::pending(view).is_some_and(|it| is_meant(&it))
                && config.shift_remove(PENDING_KEY).is_some())
        });
        removed.await
    }

    /// Lets the members check, shows the plan, asks, and starts the upgrade. (CTL-610)
    async fn begin(&self, request: UpgradeRequest, only_checks: bool) -> Result<Outcome, CtlError> {
        let id = Utc::now().format("%Y%m%dT%H%M%S%3f").to_string();
        self.cluster
            .change_config(|config, view| {
                let leader =
                    check_cluster(view, request.held_back.as_ref()).map_err(CtlError::refused)?;
                let system_id = view.initialize.clone().unwrap_or_default();
                config.insert(
                    PENDING_KEY.into(),
                    json!(Upgrade::new(id.clone(), leader, system_id, request.clone())),
                );
                Ok(true)
            })
            .await?;
        let started = self.check_and_start(&id, only_checks).await;
        if !matches!(started, Ok(true)) {
            // A check that stays behind has no effect.
            let _ = self.withdraw(|it| it.id == id && it.step == UpgradeStep::Checking).await;
            return started.map(|_| Outcome::Done);
        }
        self.console.print_line("The upgrade has begun. It goes on if this command ends; `hathi ctl upgrade` watches it.");
        self.watch(&id).await
    }

    async fn check_and_start(&self, id: &str, only_checks: bool) -> Result<bool, CtlError> {
        let answer_by = Instant::now() + ANSWER_LIMIT;
        let (upgrade, view) = self
            .wait(id, |upgrade, view| {
                let is_awaited = |name: &MemberName| match upgrade.checks.get(name) {
                    Some(check) => !check.is_complete(),
                    None => Instant::now() < answer_by,
                };
                view.members
                    .iter()
                    .any(|member| is_awaited(&member.name))
                    .then(|| upgrade.describe_step())
            })
            .await?;
        let found = obstacles(&upgrade, &view);
        self.console.set_json_field("upgrade", json!(upgrade));
        if !found.is_empty() {
            found.iter().for_each(|obstacle| self.console.print_line(format!("  {obstacle}")));
            return Err(CtlError::refused(
                "the cluster cannot be upgraded until the above is fixed; nothing was changed",
            ));
        }
        self.print_plan(&upgrade);
        if only_checks {
            self.console.print_line("Success: no obstacle was found; nothing was changed");
            return Ok(false);
        }
        self.confirm("Are you sure you want to upgrade the cluster?").await?;
        self.update(id, |upgrade, view| {
            if check_cluster(view, upgrade.request.held_back.as_ref())? != upgrade.leader {
                return Err("the leader has changed since the check: run the command again".into());
            }
            obstacles(upgrade, view).into_iter().next().map_or(Ok(()), Err)?;
            upgrade.checks.retain(|name, _| view.member(name).is_some());
            upgrade.step = UpgradeStep::Running;
            Ok(())
        })
        .await
        .map(|_| true)
    }

    fn print_plan(&self, upgrade: &Upgrade) {
        let (leader, request) = (&upgrade.leader, &upgrade.request);
        let predicted_ms =
            upgrade.checks.get(leader).and_then(|check| check.predicted_ms).unwrap_or_default();
        let held_back = request.held_back.iter().map(|name| {
            format!("     {name} keeps the old version, and stops, until --finish or --rollback.")
        });
        let programs = upgrade
            .checks
            .iter()
            .map(|(name, check)| format!("  {name} will use {}", check.bin_dir));
        let lines = [
            format!("Plan: upgrade cluster {} from PostgreSQL {} to {}", self.cluster.name, upgrade.from(), request.to),
            format!("  1. The routers pause their clients. {leader} stops PostgreSQL, and runs pg_upgrade."),
            "  2. The standbys build the new version from their own files. They answer reads except during one restart.".into(),
        ];
        let rest = [
            "  3. The upgrade is decided. Until then any failure returns the cluster to the old version.".into(),
            format!("  4. {leader} starts, and admits clients when the standbys stream. A member that is down is copied when it returns."),
        ];
        let time = format!("Predicted time without writes: {:.1} s", predicted_ms as f64 / 1000.0);
        for line in lines.into_iter().chain(held_back).chain(rest).chain(programs).chain([time]) {
            self.console.print_line(line);
        }
    }

    /// Prints the progress until the cluster is upgraded, or serves with the old version again. (CTL-612)
    async fn watch(&self, id: &str) -> Result<Outcome, CtlError> {
        let (upgrade, _) = self
            .wait(id, |upgrade, view| match upgrade.step {
                UpgradeStep::Failed => working_leader(view)
                    .err()
                    .map(|_| "the cluster returns to the old version".into()),
                UpgradeStep::Done | UpgradeStep::Finished => None,
                _ => Some(upgrade.describe_step()),
            })
            .await?;
        self.console.set_json_field("upgrade", json!(upgrade));
        if upgrade.step == UpgradeStep::Failed {
            let why = upgrade.notes.join("; ");
            return Err(CtlError::refused(format!(
                "the upgrade failed, and the cluster goes on with the old version: {why}"
            )));
        }
        self.console.print_line(format!(
            "Success: cluster {} runs PostgreSQL {}",
            self.cluster.name,
            upgrade.major()
        ));
        if upgrade.step == UpgradeStep::Done {
            upgrade.notes.iter().for_each(|note| self.console.print_line(note));
            if let Some(member) = &upgrade.request.held_back {
                self.console.print_line(format!(
                    "{member} is stopped with the old version, and the primary keeps all WAL for it. --rollback returns to it."
                ));
            }
            self.console.print_line(
                "When you have checked the data, remove the old data directories: hathi ctl upgrade --finish",
            );
        }
        Ok(Outcome::Done)
    }

    /// (CTL-613)
    async fn cancel(&self, pending: &Upgrade) -> Result<Outcome, CtlError> {
        if !self.withdraw(|it| it.id == pending.id).await? {
            return Err(CtlError::refused(
                "the upgrade was decided or has ended meanwhile: see `hathi ctl upgrade`",
            ));
        }
        self.console
            .print_line("The upgrade is cancelled: the cluster goes on with the old version.");
        Ok(Outcome::Done)
    }

    /// The bundle is removed with the old data, so the member that was held back joins first. (CTL-613)
    async fn finish(&self, last: &Upgrade) -> Result<Outcome, CtlError> {
        if last.step < UpgradeStep::Done {
            return Err(CtlError::refused(
                "the upgrade is not done yet: watch it with `hathi ctl upgrade`",
            ));
        }
        // Before the way back is given up.
        let mut others = self.cluster.load_view().await?;
        others.members.retain(|it| Some(&it.name) != last.request.held_back.as_ref());
        if let Some(problem) = last.request.held_back.as_ref().and_then(|_| first_problem(&others))
        {
            return Err(CtlError::refused(format!(
                "{problem}: fix that first; nothing was changed"
            )));
        }
        self.confirm(
            "The old data are removed on all members, and no way back remains. Are you sure?",
        )
        .await?;
        let change = async |change: fn(&mut Upgrade)| {
            let updated = self.update(&last.id, |upgrade, _| {
                let is_same = upgrade.is_rolled_back == last.is_rolled_back;
                is_same
                    .then(|| change(upgrade))
                    .ok_or_else(|| "the upgrade was rolled back meanwhile".into())
            });
            updated.await
        };
        change(|upgrade| upgrade.request.held_back = None).await?;
        self.wait(&last.id, |_, view| {
            first_problem(view)
                .map(|problem| format!("waiting until all members stream: {problem}"))
        })
        .await?;
        change(|upgrade| upgrade.step = UpgradeStep::Finished).await?;
        self.wait(&last.id, |upgrade, view| {
            let member = view
                .members
                .iter()
                .find(|it| !upgrade.has_reached(&it.name, MemberProgress::Cleaned))?;
            Some(format!("{} removes its old data", member.name))
        })
        .await?;
        self.console.print_line("Success: the old data are removed; a member that is down removes its own when it returns");
        Ok(Outcome::Done)
    }

    /// (CTL-614)
    async fn roll_back(&self, last: &Upgrade) -> Result<Outcome, CtlError> {
        if last.is_rolled_back {
            return self.watch(&last.id).await;
        }
        let Some(member) = &last.request.held_back else {
            return Err(CtlError::refused(
                "no member is held back: only a backup has the old version's data",
            ));
        };
        self.console.print_line(format!(
            "{member} becomes the primary with PostgreSQL {}. All writes since the upgrade are lost, and the other members are copied.",
            last.from()
        ));
        self.confirm("Are you sure you want to roll the upgrade back?").await?;
        self.update(&last.id, |upgrade, view| {
            check_rollback(upgrade, view, member)?;
            (upgrade.is_rolled_back, upgrade.step, upgrade.leader) =
                (true, UpgradeStep::Starting, member.clone());
            (upgrade.request.held_back, upgrade.progress, upgrade.notes) = Default::default();
            Ok(())
        })
        .await?;
        self.watch(&last.id).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use hathi_model::upgrade::UpgradeCheck;

    fn view(changes: &[(&str, &str)]) -> ClusterView {
        let standby = r#"{"state":"running","role":"replica","replication_state":"streaming","replay_lsn":900000000}"#;
        let mut keys = std::collections::BTreeMap::from([
            ("initialize", "7711467298858918990"),
            ("config", r#"{"ttl":30}"#),
            ("leader", "a"),
            ("members/a", r#"{"state":"running","role":"primary","xlog_location":900000000}"#),
            ("members/b", standby),
            ("members/c", standby),
        ]);
        keys.extend(changes.iter().copied());
        let mut builder = ViewBuilder::default();
        for (key, value) in keys {
            builder.put(key, value, Version(1));
        }
        builder.build()
    }

    /// Proves CTL-611 (what the DCS shows).
    #[test]
    fn clusters_that_are_refused() {
        let behind = r#"{"state":"running","role":"replica","replication_state":"streaming","replay_lsn":1}"#;
        for (change, held_back, expected) in [
            (("config", r#"{"pause":true}"#), None, "is paused"),
            (("config", r#"{"standby_cluster":{"host":"far"}}"#), None, "standby cluster"),
            (("failover", r#"{"leader":"a","member":"b"}"#), None, "switchover is pending"),
            (("members/b", behind), None, "b is 858 MB behind"),
            (("members/b", r#"{"state":"stopped"}"#), None, "b does not stream"),
            (("leader", "a"), Some("a"), "a is not a standby"),
            (("sync", r#"{"leader":"a","sync_standby":"b"}"#), Some("b"), "commits need b"),
        ] {
            let why = check_cluster(&view(&[change]), held_back.map(MemberName::from).as_ref())
                .unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
        let quorum = view(&[("sync", r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#)]);
        assert_eq!(check_cluster(&quorum, Some(&"b".into())), Ok("a".into()));
    }

    /// Proves CTL-614 (the refusals): a member that has lost its disk was copied with the new version.
    #[test]
    fn a_rollback_needs_the_old_data() {
        let request = UpgradeRequest { held_back: Some("c".into()), ..UpgradeRequest::default() };
        let upgrade = Upgrade::new("1".into(), "a".into(), "7".into(), request);
        let check = |record: serde_json::Value| {
            check_rollback(&upgrade, &view(&[("members/c", &record.to_string())]), &"c".into())
        };
        assert_eq!(check(json!({"state": "stopped", "waits_for": WAITS_FOR_UPGRADE})), Ok(()));
        assert!(check(json!({"state": "running"})).unwrap_err().contains("only a backup"));
        let tagged = json!({"waits_for": WAITS_FOR_UPGRADE, "tags": {"nofailover": true}});
        assert!(check(tagged).unwrap_err().contains("forbid it to lead"));
    }

    /// Proves CTL-611 (the members together).
    #[test]
    fn all_members_must_answer_and_have_the_same_checksums() {
        let mut upgrade =
            Upgrade::new("1".into(), "a".into(), "7".into(), UpgradeRequest::default());
        for (name, has_checksums) in [("a", true), ("b", false)] {
            upgrade.checks.insert(
                name.into(),
                UpgradeCheck { from: 15, has_checksums, ..UpgradeCheck::default() },
            );
        }
        let found = obstacles(&upgrade, &view(&[]));
        assert!(
            matches!(&found[..], [b, c] if b.starts_with("b: its data checksums") && c.contains("Patroni")),
            "{found:?}"
        );
    }
}
