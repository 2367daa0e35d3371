//! Gives a cluster the defaults of a new one, and waits until fast failover is armed.

use super::edit_config::difference::print_difference;
use crate::connection::{Cluster, Context};
use crate::doctor::fast_failover::advice;
use crate::model::dynamic_settings::{is_paused, is_standby_cluster, is_synchronous};
use crate::model::failover_time::{self, parameter, patroni_member, use_defaults};
use crate::model::groups::line_about;
use crate::operations::applied_config::load_view_when_applied;
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::{CtlError, Outcome};
use crate::reports::member_status::fetch_diagnostics;
use hathi_dcs::{ClusterView, Deadline, Expect};
use hathi_ha::node_count::allows_failover;
use hathi_model::fast_failover::check_armed;
use hathi_rest::survival::SurvivalDocument;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit in milliseconds for the members to apply the change, and again for the standbys to become synchronous.
const LIMIT_MS: u64 = 30_000;
/// The time that the leader needs to find a role or a database whose commits do not wait.
const CHECK_OF_COMMITS: Duration = Duration::from_secs(5);

/// `use-defaults`
#[derive(Clone, Debug, clap::Args)]
pub struct UseDefaultsArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    arguments: &UseDefaultsArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let groups = cluster.load_groups().await?;
    let mut changes = BTreeMap::new();
    for (group, view) in &groups.views {
        let before = check_cluster(context, view).await;
        let before = before.map_err(|why| CtlError::refused(line_about(*group, &why)))?;
        let mut after = before.clone();
        let costs = use_defaults(&mut after);
        if after == before {
            console.print_line(line_about(*group, "The cluster has the defaults already."));
            continue;
        }
        group.inspect(|group| console.print_line(format!("Citus group: {group}")));
        print_difference(console, &before, &after).await;
        costs.iter().for_each(|cost| console.print_line(cost));
        changes.insert(*group, (before, after));
    }
    let clusters = context.connect_to_groups(&cluster, &groups)?;
    if !changes.is_empty() {
        console.require_consent(arguments.force, "Apply these changes?", "Not changed").await?;
        for cluster in &clusters {
            if let Some((before, after)) = changes.get(&cluster.group) {
                replace_config(cluster, before, after).await?;
            }
        }
        console.print_line("Configuration changed");
    }
    console.set_json_field("changed", !changes.is_empty());
    for cluster in &clusters {
        for line in wait_until_armed(context, cluster).await? {
            console.print_line(line_about(cluster.group, &line));
        }
    }
    Ok(Outcome::Done)
}

/// Stores `after` only in the place of `before`: the checks and the consent hold for no other `/config`.
async fn replace_config(
    cluster: &Cluster,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> Result<(), CtlError> {
    let stored = cluster.load_view().await?.config.filter(|stored| *stored.value == *before);
    let why = "the configuration has changed meanwhile: run the command again";
    let stored = stored.ok_or_else(|| CtlError::refused(line_about(cluster.group, why)))?;
    cluster.dcs.write_config(after, Expect::Version(stored.version), cluster.deadline()).await?;
    Ok(())
}

/// Returns `/config`, or why it must stay as it is.
async fn check_cluster(
    context: &Context<'_>,
    view: &ClusterView,
) -> Result<Map<String, Value>, String> {
    let stored = view.config.as_ref();
    let stored = stored.ok_or("the store has no such cluster: check its name and the namespace")?;
    let mut config = Map::clone(&stored.value);
    // Patroni before 4.0 takes `quorum` for off.
    if let Some(member) = patroni_member(view) {
        return Err(format!("{} runs Patroni: move all members to hathi first", member.name));
    }
    if is_paused(view) {
        return Err("the cluster is paused: run `hathi ctl resume` first".to_owned());
    }
    if view.members.len() > 1 && !allows_failover(view) {
        return Err(
            "the defaults need a standby that may confirm commits and take over: check the tags \
             nosync, nofailover, nostream and replicatefrom, and synchronous_cross_site"
                .to_owned(),
        );
    }
    let no_leader = "the cluster has no leader that answers: see `hathi ctl health` first";
    let status = fetch_diagnostics(context, view.leader_member().ok_or(no_leader)?).await;
    // The list may also be in the leader's file, or from ALTER SYSTEM.
    let has_names =
        status.ok().ok_or(no_leader)?.diagnostics.is_some_and(|it| it.has_standby_names)
            || parameter(&mut config, "synchronous_standby_names")
                .any(|it| it.as_str().is_some_and(|it| !it.is_empty()));
    if has_names && !is_synchronous(view) {
        return Err(
            "the defaults would replace your own synchronous_standby_names: if the members may \
             confirm commits in its place, set synchronous_mode to quorum and synchronous_node_count \
             to its number first"
                .to_owned(),
        );
    }
    Ok(config)
}

/// Returns the lines about the effect.
async fn wait_until_armed(
    context: &Context<'_>,
    cluster: &Cluster,
) -> Result<Vec<String>, CtlError> {
    let view = load_view_when_applied(context, cluster, Deadline::in_ms(LIMIT_MS)).await?;
    let later = |when: &str| Ok(vec![format!("Fast failover arms itself when {when}.")]);
    if is_standby_cluster(&view) {
        return later("the cluster is promoted");
    }
    if view.members.len() == 1 {
        return later("a standby has joined");
    }
    let look = async |wait: &mut Wait, view: ClusterView| match check_armed(&view) {
        Ok(_) if view.status.do_commits_wait() || wait.elapsed() >= CHECK_OF_COMMITS => {
            let success = "Success: fast failover is armed".to_owned();
            let lines = vec![success, SurvivalDocument::of(&view).summary];
            Ok(Some([lines, failover_time::lines(&cluster.name, &view)].concat()))
        }
        Err(why) if wait.is_over() => {
            let advice = advice(why.obstacle, "end the pause").unwrap_or("that passes by itself");
            let text =
                format!("the defaults are stored, but fast failover is not armed: {why}; {advice}");
            Err(CtlError::refused(line_about(cluster.group, &text)))
        }
        Ok(_) | Err(_) => Ok(None),
    };
    let wait = Wait::for_changes(cluster).at_most(Duration::from_millis(LIMIT_MS));
    wait.until_view(cluster, StoreFailure::IsShown(context.console), look).await
}
