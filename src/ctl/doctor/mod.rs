//! The checks of `doctor`.
//!
//! ```text
//!  DCS ─► view of the cluster ─┬─► ClusterReport ────────────┐
//!                              └─► files, disk of this node ─┴─► pure functions ─► Findings
//! ```
//! Each file judges one subject. All requests run at the same time, each with a time limit.
//!
//! A check belongs here if it compares members, needs the operator's point of view, or must work without an agent. Any
//! other belongs to the checks of the agent, whose problems `doctor`, `health` and the metrics all show.
//! Never in here: a change of anything, or a login to the databases.

mod backup;
mod balancer;
mod certificate;
mod certificate_hosts;
mod clock;
mod dcs;
mod disk;
mod failover_slots;
pub mod fast_failover;
mod fencing;
mod finding;
mod floating_address;
mod member;
mod memory;
mod node;
mod postgres;
mod replication;
mod sites;

pub use backup::describe_archive_lag;
pub use finding::{Check, Finding, Severity};
pub use postgres::format_version;

use crate::connection::Context;
use crate::model::cluster_health::vanished_names;
use crate::model::groups::Group;
use crate::reports::cluster_report::{ClusterReport, Questions};
use crate::reports::reported_problem::next_failure;
use hathi_dcs::ClusterView;
use hathi_model::backup::Backups;
use hathi_tasks::join_all;
use std::time::Duration;

/// Time limit of a check that reads files or runs a program of PostgreSQL.
const DISK_LIMIT: Duration = Duration::from_secs(10);

/// Runs all checks. The worst findings come first.
pub async fn run_checks(context: &Context<'_>, name: &str) -> Vec<Finding> {
    let (groups, mut findings) = dcs::load_and_check(context, name).await;
    // With `--api-url` only the member may know the name.
    let name = groups.as_ref().map_or(name, |groups| groups.cluster_name.as_str());
    let views = groups.iter().flat_map(|groups| &groups.views);
    let own_group = context.config.citus.as_ref().map(|citus| citus.group);
    let (of_groups, of_node) = tokio::join!(
        join_all(views.map(|group| check_group(context, name, group))),
        check_this_node(context, name, groups.as_ref().and_then(|groups| groups.view(own_group))),
    );
    findings.extend(of_groups.into_iter().flatten());
    findings.extend(of_node);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// Checks what the DCS and the members tell of one group.
async fn check_group(context: &Context<'_>, name: &str, (group, view): &Group) -> Vec<Finding> {
    let (report, certificates, of_address) = tokio::join!(
        ask_members(context, view),
        certificate_hosts::check_members(name, view),
        floating_address::check_cluster(name, view),
    );
    let findings = [judge(name, &report), of_address, certificates].into_iter().flatten();
    findings.map(|finding| finding.in_group(*group)).collect()
}

/// Asks all members, and once more if there is not exactly one primary: in a switchover the first answers may come from
/// before and after it.
async fn ask_members<'a>(context: &Context<'_>, view: &'a ClusterView) -> ClusterReport<'a> {
    let collect =
        || ClusterReport::collect(&context.members, view, &view.members, Questions::Diagnostics);
    let report = collect().await;
    let primaries = report.members.iter().filter(|member| member.is_primary);
    if primaries.count() == 1 { report } else { collect().await }
}

fn judge(name: &str, report: &ClusterReport<'_>) -> Vec<Finding> {
    let (view, members) = (report.view, &report.members);
    let mut findings = dcs::check_configuration(view);
    findings.extend(sites::check_sites(view));
    findings.extend(replication::check_cluster(view));
    // The figure does not count on a member that is known to be gone.
    let do_all_answer = members.iter().all(|it| it.status.is_ok() || view.is_gone(&it.name));
    // The finding about a member that is gone is the cause of that risk.
    let is_told = !vanished_names(view).is_empty() && next_failure(view).is_some();
    findings.extend(replication::check_survival(view, do_all_answer).filter(|_| !is_told));
    findings.extend(fast_failover::check_cluster(view));
    findings.extend(member::check_agents(view, members));
    findings.extend(postgres::check_servers(name, view, members));
    findings.extend(clock::check_clocks(members));
    findings.extend(failover_slots::check_slots(view, members));
    findings.extend(fencing::check_members(view, members));
    findings.extend(backup::check(&Backups::of(view), members, chrono::Utc::now()));
    findings.extend(members.iter().filter_map(backup::check_unarchived));
    findings.extend(balancer::check_routing(view, members));
    findings
}

/// Checks the configuration file, and the machine if the file is that of a node.
async fn check_this_node(
    context: &Context<'_>,
    name: &str,
    view: Option<&ClusterView>,
) -> Vec<Finding> {
    let (local, mut findings) = node::load(context, view);
    let files = certificate::files(&context.config, local.as_ref());
    let certificates =
        run_blocking(Check::Certificate, move || certificate::check(&files, chrono::Utc::now()));
    let Some(local) = local else {
        findings.extend(certificates.await);
        return findings;
    };
    let view = view.filter(|_| local.scope.scope() == name);
    findings.extend(view.and_then(|view| node::missing_record(&local, view)));
    let data_dir = local.postgresql.data_dir.clone();
    let postmaster_dir = data_dir.clone();
    let node_config = local.clone();
    let all = tokio::join!(
        certificates,
        node::check(&local, view),
        run_blocking(Check::Fencing, move || fencing::check_node(&node_config)),
        run_blocking(Check::Disk, move || disk::check(&data_dir)),
        run_blocking(Check::Memory, move || memory::check(&postmaster_dir)),
    );
    let (certificates, node, fencing, disk, memory) = all;
    findings.extend([certificates, node, fencing, disk, memory].into_iter().flatten());
    if let Some(address) = local.floating_address {
        let view = view.cloned();
        let check = move || floating_address::check_node(address, view.as_ref());
        findings.extend(run_blocking(Check::FloatingAddress, check).await);
    }
    findings
}

/// Runs a check that blocks. A disk or a network file system that does not answer costs the time limit.
async fn run_blocking(
    check: Check,
    work: impl FnOnce() -> Vec<Finding> + Send + 'static,
) -> Vec<Finding> {
    let work = hathi_tasks::spawn_blocking(work);
    match tokio::time::timeout(DISK_LIMIT, work).await {
        Ok(Ok(findings)) => findings,
        Ok(Err(why)) => {
            vec![Finding::skipped(check, "this node", format!("the check failed: {why}"))]
        }
        Err(_) => {
            let what = format!("the disk did not answer within {} s", DISK_LIMIT.as_secs());
            let advice = "look for hanging disks and network file systems in the kernel's log";
            vec![Finding::error(check, "this node", what, advice)]
        }
    }
}
