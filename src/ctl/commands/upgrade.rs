//! Upgrades the cluster to another major version of PostgreSQL.

use crate::connection::Context;
use crate::console::shell_word;
use crate::model::cluster_health::{delayed_replicas, streaming_problems, working_leader};
use crate::model::consumers::{self, DataChange};
use crate::model::dynamic_settings;
use crate::operations::driver::{Driver, OperationRequest};
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, MemberName, Timeline};
use hathi_model::operation::{OperationKind, OperationStep, Operations};
use hathi_model::restore::AbandonedTimeline;
use hathi_model::upgrade::{MemberProgress, OLDEST_TARGET, Upgrade, UpgradeRequest};
use serde_json::json;
use std::time::Duration;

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
    let name = arguments.cluster_name.as_deref();
    let driver = &Driver::connect(context, OperationKind::Upgrade, name, arguments.force).await?;
    let view = driver.cluster.load_view().await?;
    let (pending, last) = (Upgrade::pending(&view), Upgrade::last(&view));
    let none = || CtlError::refused("this cluster has no upgrade to work on: begin one with --to");
    if arguments.cancel {
        let pending = pending.ok_or_else(|| match last {
            Some(_) => CtlError::refused(
                "the upgrade is decided: only --rollback to a member that was held back undoes it",
            ),
            None => none(),
        })?;
        return driver.cancel(&pending.id).await.map(|()| Outcome::Done);
    }
    if arguments.finish || arguments.rollback {
        let last = last.ok_or_else(none)?;
        return if arguments.finish {
            finish(driver, &last).await
        } else {
            roll_back(driver, &last).await
        };
    }
    let is_requested = |upgrade: &Upgrade| {
        arguments.to.is_none_or(|to| to == upgrade.request.to) && !arguments.check
    };
    let running = pending.clone().filter(|it| it.step == OperationStep::Running);
    // A restore may have returned the cluster to another version.
    let last = last.filter(|it| Operations::of(&view).major() == Some(it.major()));
    let made = running
        .or(last.filter(|it| !it.is_rolled_back || arguments.to.is_none()))
        .filter(is_requested);
    match (made, arguments.to) {
        (_, None) if pending.is_some() => watch(driver, &pending.ok_or_else(none)?.id).await,
        (Some(upgrade), _) => watch(driver, &upgrade.id).await,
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
            match driver.begin(&NewUpgrade { request, only_checks: arguments.check }).await? {
                Some(id) => watch(driver, &id).await,
                None => Ok(Outcome::Done),
            }
        }
    }
}

/// Returns the leader of a cluster that can be upgraded as far as the DCS shows.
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
            "a switchover is pending: wait for it, or run `hathi ctl flush CLUSTER switchover`",
        ),
    ];
    let refusal = refusals.into_iter().find(|(applies, _)| *applies).map(|(_, why)| why);
    if let Some(why) = refusal.or(Operations::of(view).obstacle(OperationKind::Upgrade)) {
        return Err(why.to_owned());
    }
    let end = leader.data.xlog_location.unwrap_or_default();
    let behind = view.members.iter().filter_map(|member| {
        let lag = end.0.saturating_sub(member.data.replay_lsn?.0);
        (lag > MAX_LAG_BYTES).then(|| format!("{} is {} MB behind", member.name, lag >> 20))
    });
    if let Some(problem) =
        streaming_problems(view).into_iter().chain(delayed_replicas(view)).chain(behind).next()
    {
        return Err(format!(
            "{problem}: let it catch up, or stop its agent and wait until it has left `hathi ctl list`; it is copied afterwards"
        ));
    }
    if let Some(name) = held_back {
        if view.member(name).is_none() || *name == leader.name {
            return Err(format!("--hold-back: {name} is not a standby of this cluster"));
        }
        // Without a blocking set the other voters confirm every commit.
        if view.sync.as_ref().is_some_and(|sync| sync.value.is_blocking_set(|voter| voter == name))
        {
            return Err(format!(
                "commits need {name} as a synchronous standby: hold another member back"
            ));
        }
    }
    Ok(leader.name.clone())
}

/// Returns what the members' checks have found, and what only all of them together show.
fn obstacles(upgrade: &Upgrade, view: &ClusterView, cluster: &str) -> Vec<String> {
    let of_leader = upgrade.checks.get(&upgrade.leader);
    let mut obstacles = Vec::new();
    for member in &view.members {
        let name = &member.name;
        match upgrade.checks.get(name) {
            Some(check) if check.is_complete() => {
                obstacles.extend(check.obstacles.iter().map(|why| format!("{name}: {why}")));
                // A standby keeps its own tables, but gets the leader's control file, which turns checksums on or off.
                if check.obstacles.is_empty()
                    && of_leader.is_some_and(|it| it.obstacles.is_empty() && it.has_checksums != check.has_checksums)
                {
                    obstacles.push(format!("{name}: its data checksums differ from the leader's: run `hathi ctl reinit {cluster} {} --full`", shell_word(name)));
                }
            }
            Some(_) | None => obstacles.push(format!(
                "{name}: it does not answer; if it runs Patroni, replace that, or stop it so that it is copied afterwards"
            )),
        }
    }
    obstacles
}

/// Refuses a rollback after which no member could lead.
fn check_rollback(
    upgrade: &Upgrade,
    view: &ClusterView,
    member: &MemberName,
) -> Result<(), String> {
    let record = view.member(member).filter(|_| upgrade.request.held_back.as_ref() == Some(member));
    match record.map(|it| &it.data) {
        None => Err(format!("{member} is not held back any more, or its agent does not run")),
        Some(data) if OperationKind::awaited_by(data) != Some(OperationKind::Upgrade) => Err(
            format!("{member} does not wait with the old version's data: only a backup has them"),
        ),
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

/// The request for a new upgrade.
struct NewUpgrade {
    request: UpgradeRequest,
    only_checks: bool,
}

impl OperationRequest for NewUpgrade {
    type Record = Upgrade;

    fn new_record(&self, id: String, view: &ClusterView) -> Result<Upgrade, String> {
        if view.config.is_none() {
            return Err("the store has no such cluster: check its name and the namespace".into());
        }
        let leader = check_cluster(view, self.request.held_back.as_ref())?;
        let system_id = view.initialize.clone().unwrap_or_default();
        Ok(Upgrade::new(id, leader, system_id, self.request.clone()))
    }

    fn awaited_checks(upgrade: &Upgrade, view: &ClusterView, waited: Duration) -> Option<String> {
        let is_awaited = |name: &MemberName| match upgrade.checks.get(name) {
            Some(check) => !check.is_complete(),
            None => waited < ANSWER_LIMIT,
        };
        view.members.iter().any(|member| is_awaited(&member.name)).then(|| upgrade.describe_step())
    }

    fn show_plan(
        &self,
        driver: &Driver<'_>,
        upgrade: &Upgrade,
        view: &ClusterView,
    ) -> Result<bool, CtlError> {
        let found = [
            obstacles(upgrade, view, &driver.cluster.name),
            consumers::upgrade_obstacles(upgrade, view),
        ]
        .concat();
        driver.console.set_json_field("upgrade", json!(upgrade));
        if !found.is_empty() {
            found.iter().for_each(|obstacle| driver.console.print_line(format!("  {obstacle}")));
            return Err(CtlError::refused(
                "the cluster cannot be upgraded until the above is fixed; nothing was changed",
            ));
        }
        print_plan(driver, upgrade);
        upgrade.warning_lines().into_iter().for_each(|line| driver.console.print_line(line));
        driver.print_consequences(upgrade, DataChange::of(upgrade), view);
        if self.only_checks {
            driver.console.print_line("Success: no obstacle was found; nothing was changed");
        }
        Ok(!self.only_checks)
    }

    fn start(upgrade: &mut Upgrade, view: &ClusterView) -> Result<(), String> {
        if check_cluster(view, upgrade.request.held_back.as_ref())? != upgrade.leader {
            return Err("the leader has changed since the check: run the command again".into());
        }
        // Neither the record nor the view has the name of the cluster.
        obstacles(upgrade, view, "CLUSTER").into_iter().next().map_or(Ok(()), Err)?;
        consumers::upgrade_obstacles(upgrade, view).into_iter().next().map_or(Ok(()), Err)?;
        upgrade.checks.retain(|name, _| view.member(name).is_some());
        upgrade.step = OperationStep::Running;
        Ok(())
    }
}

fn print_plan(driver: &Driver<'_>, upgrade: &Upgrade) {
    let (leader, request) = (&upgrade.leader, &upgrade.request);
    let predicted_ms =
        upgrade.checks.get(leader).and_then(|check| check.predicted_ms).unwrap_or_default();
    let held_back = request.held_back.iter().map(|name| {
        format!("     {name} keeps the old version, and stops, until --finish or --rollback.")
    });
    let programs =
        upgrade.checks.iter().map(|(name, check)| format!("  {name} will use {}", check.bin_dir));
    let lines = [
        format!("Plan: upgrade cluster {} from PostgreSQL {} to {}", driver.cluster.name, upgrade.from(), request.to),
        format!("  1. The routers pause their clients. {leader} stops PostgreSQL, and runs pg_upgrade."),
        "  2. The standbys build the new version from their own files. They answer reads except during one restart.".into(),
    ];
    let rest = [
        "  3. The upgrade is decided. Until then any failure returns the cluster to the old version.".into(),
        format!("  4. {leader} starts, and admits clients when the standbys stream. A member that is down is copied when it returns."),
    ];
    let time = format!("Predicted time without writes: {:.1} s", predicted_ms as f64 / 1000.0);
    for line in lines.into_iter().chain(held_back).chain(rest).chain(programs).chain([time]) {
        driver.console.print_line(line);
    }
}

/// Prints the progress until the cluster is upgraded, or serves with the old version again.
async fn watch(driver: &Driver<'_>, id: &str) -> Result<Outcome, CtlError> {
    let (upgrade, _) = driver
        .wait(id, |upgrade: &Upgrade, view| match upgrade.step {
            OperationStep::Failed => {
                working_leader(view).err().map(|_| "the cluster returns to the old version".into())
            }
            OperationStep::Done | OperationStep::Finished => None,
            _ => Some(upgrade.describe_progress(view)),
        })
        .await?;
    driver.console.set_json_field("upgrade", json!(upgrade));
    if upgrade.step == OperationStep::Failed {
        let why = upgrade.notes.join("; ");
        return Err(CtlError::refused(format!(
            "the upgrade failed, and the cluster goes on with the old version: {why}"
        )));
    }
    let result = format!("cluster {} runs PostgreSQL {}", driver.cluster.name, upgrade.major());
    let (change, held_back) = (DataChange::of(&upgrade), upgrade.request.held_back.as_ref());
    let outcome = driver.conclude::<Upgrade>(id, change, held_back, &result).await?;
    if upgrade.step == OperationStep::Done {
        upgrade.notes.iter().for_each(|note| driver.console.print_line(note));
        upgrade.warning_lines().into_iter().for_each(|line| driver.console.print_line(line));
        if let Some(member) = &upgrade.request.held_back {
            driver.console.print_line(format!(
                "{member} is stopped with the old version, and the primary keeps all WAL for it. --rollback returns to it."
            ));
        }
        driver.console.print_line(
            "When you have checked the data, remove the old data directories: hathi ctl upgrade --finish",
        );
    }
    Ok(outcome)
}

/// The bundle is removed with the old data, so the member that was held back joins first.
async fn finish(driver: &Driver<'_>, last: &Upgrade) -> Result<Outcome, CtlError> {
    if last.step < OperationStep::Done {
        return Err(CtlError::refused(
            "the upgrade is not done yet: watch it with `hathi ctl upgrade`",
        ));
    }
    last.warning_lines().into_iter().for_each(|line| driver.console.print_line(line));
    // The member that was held back is the only way back. It is given up only if all others stream.
    let mut others = driver.cluster.load_view().await?;
    others.members.retain(|it| Some(&it.name) != last.request.held_back.as_ref());
    if let Some(problem) = last.request.held_back.as_ref().and_then(|_| first_problem(&others)) {
        return Err(CtlError::refused(format!("{problem}: fix that first; nothing was changed")));
    }
    driver
        .confirm("The old data are removed on all members, and no way back remains. Are you sure?")
        .await?;
    let change = async |change: fn(&mut Upgrade)| {
        let updated = driver.update(&last.id, |upgrade: &mut Upgrade, _| {
            let is_same = upgrade.is_rolled_back == last.is_rolled_back;
            is_same
                .then(|| change(upgrade))
                .ok_or_else(|| "the upgrade was rolled back meanwhile".into())
        });
        updated.await
    };
    change(|upgrade| upgrade.request.held_back = None).await?;
    driver
        .wait(&last.id, |_: &Upgrade, view| {
            first_problem(view)
                .map(|problem| format!("waiting until all members stream: {problem}"))
        })
        .await?;
    change(|upgrade| upgrade.step = OperationStep::Finished).await?;
    driver
        .wait(&last.id, |upgrade: &Upgrade, view| {
            let member = view
                .members
                .iter()
                .find(|it| !upgrade.has_reached(&it.name, MemberProgress::Cleaned))?;
            Some(format!("{} removes its old data", member.name))
        })
        .await?;
    driver.console.print_line(
        "Success: the old data are removed; a member that is down removes its own when it returns",
    );
    Ok(Outcome::Done)
}

/// Makes the member that was held back the leader. All writes since the upgrade are lost, and the others are copied.
async fn roll_back(driver: &Driver<'_>, last: &Upgrade) -> Result<Outcome, CtlError> {
    if last.is_rolled_back {
        return watch(driver, &last.id).await;
    }
    let Some(member) = &last.request.held_back else {
        return Err(CtlError::refused(
            "no member is held back: only a backup has the old version's data",
        ));
    };
    driver.console.print_line(format!(
        "{member} becomes the primary with PostgreSQL {}. All writes since the upgrade are lost, and the other members are copied.",
        last.from()
    ));
    let (surveyed, view) = driver.survey::<Upgrade>(&last.id).await?;
    driver.print_consequences(&surveyed, DataChange::Return, &view);
    driver.confirm("Are you sure you want to roll the upgrade back?").await?;
    driver
        .update(&last.id, |upgrade: &mut Upgrade, view| {
            check_rollback(upgrade, view, member)?;
            let of_leader = view.leader_member().and_then(|it| it.data.timeline);
            upgrade.abandoned.push(AbandonedTimeline {
                timeline: view.history.cluster_timeline().max(of_leader).unwrap_or(Timeline(1)),
                until: chrono::Utc::now(),
                system_id: upgrade.system_ids().0.to_owned(),
            });
            (upgrade.is_rolled_back, upgrade.step, upgrade.leader) =
                (true, OperationStep::Starting, member.clone());
            (upgrade.request.held_back, upgrade.progress, upgrade.notes) = Default::default();
            upgrade.replication.begin(view);
            Ok(())
        })
        .await?;
    watch(driver, &last.id).await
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

    /// A member that has lost its disk was copied with the new version.
    #[test]
    fn a_rollback_needs_the_old_data() {
        let request = UpgradeRequest { held_back: Some("c".into()), ..UpgradeRequest::default() };
        let upgrade = Upgrade::new("1".into(), "a".into(), "7".into(), request);
        let check = |record: serde_json::Value| {
            check_rollback(&upgrade, &view(&[("members/c", &record.to_string())]), &"c".into())
        };
        assert_eq!(
            check(json!({"state": "stopped", "waits_for": OperationKind::Upgrade.waits_for()})),
            Ok(())
        );
        assert!(check(json!({"state": "running"})).unwrap_err().contains("only a backup"));
        let tagged =
            json!({"waits_for": OperationKind::Upgrade.waits_for(), "tags": {"nofailover": true}});
        assert!(check(tagged).unwrap_err().contains("forbid it to lead"));
    }

    #[test]
    fn warnings_are_named_once_and_only_a_primary_serves() {
        let mut upgrade =
            Upgrade::new("1".into(), "a".into(), "7".into(), UpgradeRequest::default());
        let check = UpgradeCheck { warnings: vec!["Reindex.".into()], ..UpgradeCheck::default() };
        upgrade.checks.insert("a".into(), check.clone());
        upgrade.checks.insert("b".into(), check);
        assert_eq!(upgrade.warning_lines(), ["Warning from a, b: Reindex."]);
        upgrade.step = OperationStep::Analyzing;
        assert!(upgrade.describe_progress(&view(&[])).contains("the cluster serves"));
        let failed = view(&[("members/a", r#"{"state":"start failed","role":"primary"}"#)]);
        assert!(upgrade.describe_progress(&failed).contains("no primary runs"));
    }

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
        let found = obstacles(&upgrade, &view(&[]), "main");
        assert!(
            matches!(&found[..], [b, c] if b.starts_with("b: its data checksums") && c.contains("Patroni")),
            "{found:?}"
        );
    }
}
