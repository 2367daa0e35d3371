//! The checks of `doctor`. (CTL-382 … CTL-388)
//!
//! ```text
//!  DCS ─► view of the cluster ─┬─► REST APIs of all members ─┐
//!                              └─► files, disk of this node ─┴─► facts ─► pure functions ─► Findings
//! ```
//! Each file collects the facts of one subject and judges them. All requests run at the same time, each with a time
//! limit. Never in here: a change of anything. A check that needs a login to the databases is left to `query`.

mod archive;
mod balancer;
mod certificate;
mod clock;
mod dcs;
mod disk;
mod failover_slots;
mod fencing;
mod finding;
mod member;
mod memory;
mod node;
mod postgres;
mod replication;

pub use finding::Severity;

use crate::connection::Context;
use finding::{Check, Finding};
use futures::future::join_all;
use hathi_dcs::ClusterView;
use std::time::Duration;

/// Time limit of a check that reads files or runs a program of PostgreSQL.
const DISK_LIMIT: Duration = Duration::from_secs(10);

/// Runs all checks. The worst findings come first.
pub async fn examine(context: &Context<'_>, name: &str) -> Vec<Finding> {
    let (name, view, mut findings) = dcs::read(context, name).await;
    let (of_cluster, of_node) = tokio::join!(
        async {
            match &view {
                Some(view) => cluster(context, &name, view).await,
                None => Vec::new(),
            }
        },
        this_node(context, &name, view.as_ref()),
    );
    findings.extend(of_cluster);
    findings.extend(of_node);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// Checks what the DCS and the members tell.
async fn cluster(context: &Context<'_>, name: &str, view: &ClusterView) -> Vec<Finding> {
    let asked = join_all(view.members.iter().map(|member| member::ask(context, member)));
    let (members, seen) = tokio::join!(asked, balancer::ask(context, view));
    let mut findings = replication::judge(view);
    findings.extend(member::judge(view, &members));
    findings.extend(postgres::judge(name, view, &members));
    findings.extend(clock::judge(&members));
    findings.extend(failover_slots::judge(view, &members));
    findings.extend(fencing::judge(view, &members));
    findings.extend(balancer::judge(view, &seen));
    findings
}

/// Checks the configuration file, and the machine if the file is that of a node.
async fn this_node(context: &Context<'_>, name: &str, view: Option<&ClusterView>) -> Vec<Finding> {
    let (local, mut findings) = node::load(context, view);
    let files = certificate::files(&context.config, local.as_ref());
    let certificates =
        on_disk(Check::Certificate, move || certificate::check(&files, chrono::Utc::now()));
    let Some(local) = local else {
        findings.extend(certificates.await);
        return findings;
    };
    let view = view.filter(|_| local.scope.scope() == name);
    findings.extend(view.and_then(|view| node::missing_record(&local, view)));
    let leads = view.is_some_and(|view| view.leader_name() == Some(&local.name));
    let data_dir = local.postgresql.data_dir.clone();
    let running = data_dir.clone();
    let watched = local.clone();
    let all = tokio::join!(
        certificates,
        node::check(&local, view),
        on_disk(Check::Fencing, move || fencing::check_node(&watched)),
        on_disk(Check::Disk, move || {
            let mut findings = disk::check(&data_dir);
            if leads {
                findings.extend(archive::check(&data_dir, std::time::SystemTime::now()));
            }
            findings
        }),
        on_disk(Check::Memory, move || memory::check(&running)),
    );
    let (certificates, node, fencing, disk, memory) = all;
    findings.extend([certificates, node, fencing, disk, memory].into_iter().flatten());
    findings
}

/// Runs a check that blocks. A disk or a network file system that does not answer costs the time limit.
async fn on_disk(
    check: Check,
    work: impl FnOnce() -> Vec<Finding> + Send + 'static,
) -> Vec<Finding> {
    let work = tokio::task::spawn_blocking(work);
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
