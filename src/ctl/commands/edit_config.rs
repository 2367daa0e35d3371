//! Changes the dynamic configuration.
//!
//! ```text
//!  DCS ─► arguments (changes) or editor ─► difference ─► check ─► question ─► compare-and-set ─► DCS
//!              ▲                                                                 │ another client was faster
//!              └───────────────── both changes together ◄────────────────────────┘
//! ```

mod changes;
mod check;
pub(super) mod difference;
mod editor;
mod programs;

use crate::connection::{Cluster, Context};
use crate::operations::{applied_config, preflight};
use crate::outcome::{CtlError, Outcome};
use check::ConfigCheck;
use hathi_dcs::{ClusterView, DcsError, Expect, Stored};
use hathi_rest::config_patch::apply_patch;
use serde_json::{Map, Value};

/// `edit-config`
#[derive(Clone, Debug, clap::Args)]
pub struct EditConfigArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Do not show the difference
    #[arg(short = 'q', long)]
    quiet: bool,
    /// Set a value, such as ttl=20 or postgresql.use_slots=off; null removes it
    #[arg(short = 's', long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Set a parameter of PostgreSQL, such as work_mem=4MB; null removes it
    #[arg(short = 'p', long = "pg", value_name = "KEY=VALUE")]
    pg: Vec<String>,
    /// Merge this YAML file into the configuration; - for standard input
    #[arg(long, value_name = "FILE")]
    pub(super) apply: Option<String>,
    /// Replace the configuration by this YAML file; - for standard input
    #[arg(long, value_name = "FILE")]
    pub(super) replace: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
    /// Store a configuration that has mistakes, after a warning
    #[arg(long)]
    yes_i_am_aware: bool,
    /// Show and check the change, and store nothing
    #[arg(long, conflicts_with = "force")]
    dry_run: bool,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    arguments: &EditConfigArguments,
) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let view = cluster.load_view().await?;
    let mut stored = stored_config(&cluster, view.clone(), arguments.replace.is_some())?;
    let mut before = stored.value.clone();
    let check = ConfigCheck::new(context, &cluster);
    let mut after = match changes::apply_arguments(arguments, &before).await? {
        Some(after) => after,
        None => {
            let check = (!arguments.yes_i_am_aware).then_some(&check);
            editor::edit(context.console, &cluster.name, &before, check).await?
        }
    };
    let mut is_merged = false;
    loop {
        match confirm_change(context, arguments, &check, &before, &after).await {
            Ok(true) => {}
            Ok(false) | Err(CtlError::Aborted) if is_merged && after != before => {
                return Err(conflict_error());
            }
            Ok(false) => return Ok(report_result(context, false, before)),
            Err(error) => return Err(error),
        }
        preflight::check_config(context, &view, &after).await?;
        if arguments.dry_run {
            return Ok(report_result(context, true, after));
        }
        match write_config(&cluster, &stored, &after).await? {
            WriteOutcome::Stored => {
                cluster.note_request(hathi_model::event_log::EventKind::Configuration).await;
                context.console.print_line("Configuration changed");
                let is_refused = is_refused_by_leader(context, &view, &before, &after).await;
                let outcome = report_result(context, true, after);
                if is_refused && !arguments.yes_i_am_aware {
                    let what = "the change is stored and not in force: correct it";
                    return Err(CtlError::refused(what));
                }
                return Ok(outcome);
            }
            WriteOutcome::Unknown(error) => {
                context.console.print_notice(format!(
                    "Error: {error}; whether the configuration was changed is not known: look with show-config"
                ));
                return Ok(Outcome::Unknown);
            }
            WriteOutcome::Conflict(now) => {
                let other = now.value.clone();
                after =
                    merge_concurrent_change(context, arguments, &before, &after, &other).await?;
                (stored, before) = (now, other);
                is_merged = true;
            }
        }
    }
}

/// Warns of each changed value that the leader's PostgreSQL refuses, and returns whether there is one.
async fn is_refused_by_leader(
    context: &Context<'_>,
    view: &ClusterView,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> bool {
    let patch = changes::patch(before, after);
    let Some((section, leader)) = patch.get("postgresql").zip(view.leader_member()) else {
        return false;
    };
    let changed = || section["parameters"].as_object().into_iter().flatten();
    let is_changed = |name: &str| {
        section.get(name).is_some() || changed().any(|(it, _)| it.eq_ignore_ascii_case(name))
    };
    applied_config::warn_unless_in_force(context, leader, after, is_changed).await
}

fn report_result(context: &Context<'_>, is_changed: bool, config: Map<String, Value>) -> Outcome {
    context.console.set_json_field("changed", is_changed);
    context.console.set_json_field("config", config);
    Outcome::Done
}

/// Returns the configuration in the DCS. One that is no mapping can only be replaced.
fn stored_config(
    cluster: &Cluster,
    view: ClusterView,
    is_replaced: bool,
) -> Result<Stored<Map<String, Value>>, CtlError> {
    let name = &cluster.name;
    match (view.config, view.unreadable_config) {
        (Some(Stored { value, version }), _) => Ok(Stored { value: Map::clone(&value), version }),
        (None, Some(version)) if is_replaced => Ok(Stored { value: Map::new(), version }),
        (None, Some(_)) => Err(CtlError::refused(format!(
            "The config key of the cluster {name} is not a JSON object. Replace it: --replace FILE"
        ))),
        (None, None) => {
            Err(CtlError::refused(format!("The config key does not exist in the cluster {name}")))
        }
    }
}

/// Shows the change, checks it, and asks. False: nothing has to be stored.
async fn confirm_change(
    context: &Context<'_>,
    arguments: &EditConfigArguments,
    check: &ConfigCheck,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> Result<bool, CtlError> {
    let console = context.console;
    if after == before {
        if !arguments.quiet {
            console.print_line("Not changed");
        }
        return Ok(false);
    }
    if !arguments.quiet {
        difference::print_difference(console, before, after).await;
    }
    let findings = check.findings(before, after).await;
    for remark in findings.remarks {
        console.warn(remark);
    }
    if !findings.mistakes.is_empty() && !arguments.yes_i_am_aware {
        let why = findings.mistakes.join("\n");
        return Err(CtlError::refused(format!(
            "{why}\nNothing is stored; --yes-i-am-aware stores it as it is"
        )));
    }
    for mistake in findings.mistakes {
        console.warn(mistake);
    }
    if arguments.force || arguments.dry_run {
        return Ok(true);
    }
    if [&arguments.apply, &arguments.replace].iter().any(|file| file.as_deref() == Some("-")) {
        // The standard input has no answer to a question any more.
        console.print_line("Use --force option to apply changes");
        return Ok(false);
    }
    console.confirm("Apply these changes?").await
}

/// The result of a compare-and-set.
enum WriteOutcome {
    Stored,
    /// Another client changed the configuration first. This is its content now.
    Conflict(Stored<Map<String, Value>>),
    /// The DCS did not answer, neither to the write nor to a read.
    Unknown(DcsError),
}

/// Writes the configuration if it is still as it was read.
async fn write_config(
    cluster: &Cluster,
    before: &Stored<Map<String, Value>>,
    after: &Map<String, Value>,
) -> Result<WriteOutcome, CtlError> {
    let expect = Expect::Version(before.version);
    let error = match cluster.dcs.write_config(after, expect, cluster.deadline()).await {
        Ok(_) => return Ok(WriteOutcome::Stored),
        Err(error @ (DcsError::Conflict { .. } | DcsError::Unreachable { .. })) => error,
        Err(error) => return Err(error.into()),
    };
    let Ok(view) = cluster.load_view().await else { return Ok(WriteOutcome::Unknown(error)) };
    let now = stored_config(cluster, view, false)?;
    if now.value == *after {
        // The write took effect without an answer, or another client made the same change.
        return Ok(WriteOutcome::Stored);
    }
    match error {
        DcsError::Conflict { .. } => Ok(WriteOutcome::Conflict(now)),
        error => Err(error.into()),
    }
}

fn conflict_error() -> CtlError {
    CtlError::refused("Config modification aborted due to concurrent changes")
}

/// Shows what another client changed meanwhile, and returns the configuration with both changes, which the operator
/// confirms again.
async fn merge_concurrent_change(
    context: &Context<'_>,
    arguments: &EditConfigArguments,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    now: &Map<String, Value>,
) -> Result<Map<String, Value>, CtlError> {
    let console = context.console;
    console.print_line("Another client changed the configuration meanwhile:");
    difference::print_difference(console, before, now).await;
    if arguments.force || console.is_json() {
        return Err(conflict_error());
    }
    let (own, other) = (changes::patch(before, after), changes::patch(before, now));
    let collisions = changes::collisions(&own, &other);
    if !collisions.is_empty() {
        let text = "Both changes set a different value, and yours would replace the other";
        console.print_line(format!("{text}: {}", collisions.join(", ")));
    }
    console.print_line("With your changes:");
    Ok(apply_patch(now, &own).unwrap_or_else(|| now.clone()))
}
