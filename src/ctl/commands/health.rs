//! Tells whether a cluster is healthy, for monitoring. (CTL-363)

use crate::connection::Context;
use crate::model::cluster_health::{
    candidate_problem, streaming_problems, synchronous_standbys, vanished_members, working_leader,
};
use crate::model::dynamic_settings::{is_paused, is_synchronous};
use crate::outcome::{CtlError, Outcome};
use crate::reports::reported_problem;
use hathi_dcs::ClusterView;
use serde_json::json;

/// `health`
#[derive(Clone, Debug, clap::Args)]
pub struct HealthArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// How a cluster is. The exit codes are those that monitoring knows: OK, warning, critical, unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Health {
    Healthy,
    /// It accepts writes, but something that protects it is missing.
    Degraded,
    /// It accepts no writes.
    NoLeader,
    /// The DCS does not tell.
    Unknown,
}

impl Health {
    fn exit_code(self) -> u8 {
        match self {
            Self::Healthy => 0,
            Self::Degraded => 1,
            Self::NoLeader => 2,
            Self::Unknown => 3,
        }
    }
}

/// Runs the command. Its exit code is its result, also if the cluster cannot be read.
pub async fn run(context: &Context<'_>, arguments: &HealthArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    let read = async {
        let name = context.cluster_name(arguments.cluster_name.as_deref())?;
        let cluster = context.connect(&name).await?;
        let view = cluster.load_view().await?;
        Ok((cluster.name, view))
    };
    let (health, findings) = match read.await {
        Ok((name, view)) => {
            let (mut health, mut findings) = assess_health(&view);
            let reported =
                reported_problem::of_cluster(context, &view, reported_problem::LONG_TIMEOUT).await;
            if reported.names_gone_members {
                let said_better = vanished_members(&view);
                findings.retain(|finding| !said_better.contains(finding));
            }
            findings.extend(reported.known);
            findings.extend(reported.unknown);
            if health == Health::Healthy && !findings.is_empty() {
                health = Health::Degraded;
            }
            if health == Health::Healthy {
                console.print_line(format!("{name} is healthy: {}", summary(&view)));
            }
            (health, findings)
        }
        Err(CtlError::Aborted) => return Err(CtlError::Aborted),
        Err(error) => (Health::Unknown, vec![error.to_string()]),
    };
    for finding in &findings {
        console.print_line(finding);
    }
    console.set_json_field("health", json!(health));
    console.set_json_field("findings", findings);
    Ok(match health {
        Health::Healthy => Outcome::Done,
        Health::Degraded | Health::NoLeader | Health::Unknown => {
            Outcome::Finding(health.exit_code())
        }
    })
}

/// Returns how the cluster is, and a sentence for everything that is wrong. (CTL-363)
pub(super) fn assess_health(view: &ClusterView) -> (Health, Vec<String>) {
    if let Err(why) = working_leader(view) {
        let findings = std::iter::once(why).chain(vanished_members(view)).collect();
        return (Health::NoLeader, findings);
    }
    let mut findings = streaming_problems(view);
    findings.extend(vanished_members(view));
    findings.extend(candidate_problem(view));
    if is_synchronous(view) {
        findings.extend(synchronous_standbys(view).err());
    }
    if is_paused(view) {
        findings
            .push("the cluster is paused: no replica takes over if the leader fails".to_owned());
    }
    let health = if findings.is_empty() { Health::Healthy } else { Health::Degraded };
    (health, findings)
}

/// Returns a sentence about a healthy cluster.
pub(super) fn summary(view: &ClusterView) -> String {
    let leader = view.leader_name().map_or("", |name| name.as_str());
    match view.members.len().saturating_sub(1) {
        0 => format!("{leader} leads, without replicas"),
        1 => format!("{leader} leads, 1 replica streams"),
        replicas => format!("{leader} leads, {replicas} replicas stream"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    /// Proves CTL-363.
    #[test]
    fn health_is_an_exit_code_and_a_line_per_finding() {
        let paused = ("config", Some(json!({"pause": true})));
        let sync = ("config", Some(json!({"synchronous_mode": "on"})));
        for (changes, code, count) in [
            (vec![], 0, 0),
            (vec![("leader", None)], 2, 1),
            (vec![("leader", None), ("members/p1", None)], 2, 2),
            (vec![("members/p2", None)], 1, 1),
            (vec![("members/p2", Some(json!({"state": "stopped"}))), paused], 1, 2),
            (vec![sync], 1, 1),
        ] {
            let (health, findings) = assess_health(&cluster(&changes));
            assert_eq!(
                (health.exit_code(), findings.len()),
                (code, count),
                "{changes:?}: {findings:?}"
            );
        }
        assert_eq!(summary(&cluster(&[])), "p1 leads, 2 replicas stream");
    }
}
