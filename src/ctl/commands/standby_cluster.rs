//! Makes a cluster follow another one, and ends that.

use crate::connection::{Cluster, Context, FORCED_CONFIG};
use crate::console::Console;
use crate::model::cluster_health::missing_source;
use crate::operations::ongoing_operation::OngoingOperation;
use crate::operations::wait::{StoreFailure, Wait};
use crate::operations::{preflight, replies};
use crate::outcome::{CtlError, Outcome};
use crate::output::cluster_table;
use crate::plan::{self, PlannedOperation};
use chrono::Local;
use hathi_dcs::{ClusterView, Member, MemberName, Role, State};
use hathi_rest::config_patch::apply_patch;
use http::{Method, StatusCode};
use serde_json::{Map, Value};
use std::time::{Duration, Instant};

/// Time that a new standby leader has to stream from its source.
const STREAM_LIMIT: Duration = Duration::from_secs(30);

/// `demote-cluster`
#[derive(Clone, Debug, clap::Args)]
pub struct DemoteClusterArguments {
    /// Address of the remote node
    #[arg(long)]
    host: Option<String>,
    /// Port of the remote node
    #[arg(long)]
    port: Option<u16>,
    /// Command that restores WAL files of the remote primary
    #[arg(long, value_name = "COMMAND")]
    restore_command: Option<String>,
    /// Replication slot on the remote node
    #[arg(long, value_name = "SLOT")]
    primary_slot_name: Option<String>,
    /// Stop writes also if the remote node cannot be followed now
    #[arg(long)]
    no_source_check: bool,
    #[command(flatten)]
    common: PromoteClusterArguments,
}

/// `promote-cluster`, and what `demote-cluster` shares with it
#[derive(Clone, Debug, clap::Args)]
pub struct PromoteClusterArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Give up waiting after so many seconds; the change is stored and goes on
    #[arg(long, value_name = "SECONDS", default_value_t = 600.0)]
    timeout: f64,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// One of the two changes, and its words.
struct RoleChange<'a> {
    /// `demote`, `promote`
    verb: &'static str,
    /// `demotion`, `promotion`
    noun: &'static str,
    operation: PlannedOperation<'a>,
    /// The role of the leader afterwards.
    role: Role,
    /// The new value of `standby_cluster`.
    standby_cluster: Value,
    arguments: &'a PromoteClusterArguments,
    is_checked: bool,
}

/// Makes the cluster a standby of another one.
pub async fn demote(
    context: &Context<'_>,
    arguments: &DemoteClusterArguments,
) -> Result<Outcome, CtlError> {
    let options = [
        ("host", arguments.host.as_deref().map(Value::from)),
        ("port", arguments.port.map(Value::from)),
        ("primary_slot_name", arguments.primary_slot_name.as_deref().map(Value::from)),
        ("restore_command", arguments.restore_command.as_deref().map(Value::from)),
    ];
    let section: Map<String, Value> =
        options.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    if section.keys().all(|key| key == "primary_slot_name") {
        let text = "At least --host, --port or --restore-command should be specified";
        return Err(CtlError::refused(text));
    }
    let change = RoleChange {
        verb: "demote",
        noun: "demotion",
        operation: PlannedOperation::ClusterDemotion,
        role: Role::StandbyLeader,
        standby_cluster: Value::Object(section),
        arguments: &arguments.common,
        is_checked: !arguments.no_source_check,
    };
    change_role(context, &change).await
}

/// Makes the cluster independent.
pub async fn promote(
    context: &Context<'_>,
    arguments: &PromoteClusterArguments,
) -> Result<Outcome, CtlError> {
    let change = RoleChange {
        verb: "promote",
        noun: "promotion",
        operation: PlannedOperation::ClusterPromotion,
        role: Role::Primary,
        standby_cluster: Value::Null,
        arguments,
        is_checked: true,
    };
    change_role(context, &change).await
}

/// Stores the change, and waits until the leader has its new role.
async fn change_role(context: &Context<'_>, change: &RoleChange<'_>) -> Result<Outcome, CtlError> {
    let (console, verb, noun) = (context.console, change.verb, change.noun);
    let arguments = change.arguments;
    context.require_named_group()?;
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let name = &cluster.name;
    let view = cluster.load_view().await?;
    let Some(leader) = view.leader_member() else {
        let text = format!("Cluster has no leader, {noun} is not possible");
        return Err(CtlError::refused(text));
    };
    if leader.data.role == Some(change.role) {
        return Err(CtlError::refused("Cluster is already in the required state"));
    }
    console.print_line("Current cluster topology");
    cluster_table::print_pretty(console, &cluster.with_view(&view));
    plan::print_plan(context, &view, change.operation, arguments.force).await;
    let question = format!("Are you sure you want to {verb} {name} cluster?");
    console.require_consent(arguments.force, &question, &format!("Aborted cluster {noun}")).await?;
    let patch = Map::from_iter([("standby_cluster".to_owned(), change.standby_cluster.clone())]);
    let after = view.config.as_ref().and_then(|config| apply_patch(&config.value, &patch));
    if let Some(after) = after.filter(|_| change.is_checked) {
        preflight::check_config(context, &view, &after).await?;
    }
    let path = if change.is_checked { "config" } else { FORCED_CONFIG };
    let answer =
        context.members.send(leader, Method::PATCH, path, Some(&Value::Object(patch))).await;
    let refused =
        |why: String| CtlError::refused(format!("Failed to {verb} {name} cluster: {why}"));
    let answer = answer.map_err(|error| refused(error.to_string()))?;
    if answer.status != StatusCode::OK {
        let (code, body) = (answer.status.as_u16(), replies::body(&answer));
        return Err(refused(format!("/config PATCH status code={code}, ({body})")));
    }
    let text = format!(
        "The change is stored: {name} goes on with its {noun}, and `list` shows how far it is"
    );
    let ongoing = OngoingOperation::new(text);
    let outcome = wait_for_role(console, &cluster, change, &leader.name).await?;
    if outcome == Outcome::Done {
        ongoing.finish();
    }
    Ok(outcome)
}

/// Tells each second how far the cluster is, until it is done or the time is up.
async fn wait_for_role(
    console: &Console,
    cluster: &Cluster,
    change: &RoleChange<'_>,
    old_leader: &MemberName,
) -> Result<Outcome, CtlError> {
    let limit = Duration::try_from_secs_f64(change.arguments.timeout).unwrap_or(Duration::MAX);
    let is_demotion = change.role == Role::StandbyLeader;
    let mut last_printed_at: Option<Instant> = None;
    let mut has_role_since: Option<Instant> = None;
    let look = async |wait: &mut Wait, view: ClusterView| {
        let progress = Progress::of(&view, old_leader, is_demotion);
        let time = Local::now().format("%Y-%m-%d %H:%M:%S");
        if progress.is_done(change.role) {
            let Some(why) = missing_source(&view) else {
                console.print_line(format!("{time} cluster is successfully {}d", change.verb));
                cluster_table::print_pretty(console, &cluster.with_view(&view));
                return Ok(Some(Outcome::Done));
            };
            // The operator may be waiting to promote the source, which may send WAL only then.
            if has_role_since.get_or_insert_with(Instant::now).elapsed() >= STREAM_LIMIT {
                console.print_notice(format!(
                    "Error: writes have stopped, but {why}; `hathi ctl explain` shows why"
                ));
                return Ok(Some(Outcome::Unknown));
            }
        }
        if last_printed_at
            .is_none_or(|last_printed_at| last_printed_at.elapsed() >= Duration::from_secs(1))
        {
            console.print_line(format!("{time} {}", progress.describe()));
            last_printed_at = Some(Instant::now());
        }
        Ok(wait.is_over().then_some(Outcome::Unknown))
    };
    let mut wait = Wait::for_changes(cluster).at_most(limit);
    wait.interval = Duration::from_secs(1);
    wait.until_view(cluster, StoreFailure::Ends, look).await
}

/// How far the change is.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    is_unlocked: bool,
    leader: Option<(Option<Role>, Option<State>)>,
    /// The state of the leader from which a demotion began, if another one leads now.
    previous: Option<Option<State>>,
}

impl Progress {
    fn of(view: &ClusterView, old_leader: &MemberName, is_demotion: bool) -> Self {
        let state = |member: &Member| member.data.state;
        let has_moved = view.leader_name().is_some_and(|leader| leader != old_leader);
        let previous = view.member(old_leader).filter(|_| is_demotion && has_moved).map(state);
        Self {
            is_unlocked: view.is_unlocked(),
            leader: view.leader_member().map(|leader| (leader.data.role, leader.data.state)),
            previous,
        }
    }

    fn is_done(&self, role: Role) -> bool {
        self.leader == Some((Some(role), Some(State::Running)))
            && self.previous.is_none_or(|state| state == Some(State::Running))
    }

    /// Returns the line that `patronictl` prints, with its spelling of values.
    fn describe(&self) -> String {
        let is_unlocked = if self.is_unlocked { "True" } else { "False" };
        let (role, state) = self.leader.unwrap_or_default();
        let role = role.map_or("None", Role::as_str);
        let state = state.map_or("None", State::as_str);
        let previous = self.previous.map(|state| {
            format!(", previous leader state: '{}'", state.map_or("None", State::as_str))
        });
        format!(
            "cluster is unlocked: {is_unlocked}, leader role: {role}, leader state: {state}{}",
            previous.unwrap_or_default()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::json;

    /// The lines are those that patronictl 4.1.5 prints of the same records.
    #[test]
    fn progress_is_told_and_judged() {
        for (leader, a, b, is_demotion, is_done, describe) in [
            (
                "a",
                "running primary",
                "running replica",
                true,
                false,
                "False, leader role: primary, leader state: running",
            ),
            (
                "",
                "stopping demoted",
                "running replica",
                true,
                false,
                "True, leader role: None, leader state: None",
            ),
            (
                "b",
                "stopping demoted",
                "running replica",
                true,
                false,
                "False, leader role: replica, leader state: running, previous leader state: 'stopping'",
            ),
            (
                "b",
                "starting replica",
                "running standby_leader",
                true,
                false,
                "False, leader role: standby_leader, leader state: running, previous leader state: 'starting'",
            ),
            ("b", "running replica", "running standby_leader", true, true, ""),
            ("a", "running standby_leader", "running replica", true, true, ""),
            (
                "gone",
                "running replica",
                "running replica",
                false,
                false,
                "False, leader role: None, leader state: None",
            ),
            (
                "b",
                "stopping replica",
                "starting primary",
                false,
                false,
                "False, leader role: primary, leader state: starting",
            ),
            ("b", "stopping replica", "running primary", false, true, ""),
        ] {
            let mut builder = ViewBuilder::default();
            for (name, member) in [("a", a), ("b", b)] {
                let (state, role) = member.split_once(' ').unwrap();
                let record = json!({ "state": state, "role": role }).to_string();
                builder.put(&format!("members/{name}"), &record, Version(1));
            }
            if !leader.is_empty() {
                builder.put("leader", leader, Version(1));
            }
            let progress = Progress::of(&builder.build(), &"a".into(), is_demotion);
            let role = if is_demotion { Role::StandbyLeader } else { Role::Primary };
            assert_eq!(progress.is_done(role), is_done, "{leader} {a} {b}");
            if !is_done {
                assert_eq!(progress.describe(), format!("cluster is unlocked: {describe}"));
            }
        }
    }
}
