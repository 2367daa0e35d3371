//! Waits until a cluster is as a script needs it.

use crate::connection::{Cluster, Context};
use crate::model::cluster_health::{
    joining_members, pending_restarts, streaming_problems, synchronous_standbys, vanished_members,
    working_leader,
};
use crate::operations::applied_config;
use crate::operations::wait::Wait;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, Deadline, Freshness, MemberName};
use std::time::Duration;
use tokio::time::Instant;

/// Shortest time for one read, so that `--timeout 0` asks once.
const SHORTEST_READ: Duration = Duration::from_secs(1);

/// A state of the cluster to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Condition {
    /// A leader accepts writes
    Leader,
    /// Every standby streams from the leader's timeline
    AllStreaming,
    /// No parameter waits for a restart
    NoPendingRestart,
    /// Synchronous replication has all its standbys
    Sync,
}

/// `wait`
#[derive(Clone, Debug, clap::Args)]
pub struct WaitArguments {
    /// What to wait for
    #[arg(value_enum)]
    condition: Condition,
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Give up after so many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0)]
    timeout: f64,
}

/// Runs the command: 0 as soon as the condition holds, 1 when the time is over.
pub async fn run(context: &Context<'_>, arguments: &WaitArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let seconds =
        if arguments.timeout.is_finite() { arguments.timeout.clamp(0.0, 1e9) } else { 1e9 };
    let end = Instant::now() + Duration::from_secs_f64(seconds);
    let cluster = context.connect_with_retries(&name, end).await?;
    let this_node = name_of_this_node(context, &cluster);
    let look = async |wait: &mut Wait| {
        let left = (end - Instant::now()).max(SHORTEST_READ);
        let by = Deadline::in_ms(u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
        let read = if arguments.condition == Condition::NoPendingRestart {
            let read = applied_config::load_view_when_applied(context, &cluster, by);
            let late = |_| {
                Err(CtlError::refused(
                    "the store or a member does not answer; hathi ctl doctor shows which",
                ))
            };
            tokio::time::timeout(left + SHORTEST_READ, read).await.unwrap_or_else(late)
        } else {
            cluster
                .dcs
                .load(Freshness::Latest, cluster.deadline().earlier(by))
                .await
                .map_err(CtlError::from)
        };
        if read.as_ref().is_ok_and(|view| view.initialize.is_none())
            && let Err(error @ CtlError::NeedsGroup(_)) = cluster.refuse_unnamed_groups().await
        {
            return Err(error);
        }
        let missing = match read.map(|view| arguments.condition.check(&view, this_node.as_ref())) {
            Ok(Ok(met)) => return Ok(Some(met)),
            Ok(Err(missing)) => missing,
            Err(error) => vec![error.to_string()],
        };
        if wait.is_over() {
            return Err(CtlError::refused(format!(
                "cluster {} after {seconds} s: {}",
                cluster.label(),
                missing.join("; ")
            )));
        }
        Ok(None)
    };
    let wait = Wait::for_changes(&cluster).at_most(end - Instant::now());
    console.print_line(wait.until(look).await?);
    Ok(Outcome::Done)
}

/// Returns the name in the file of the command, if that is the file of a node of this cluster. Right after `hathi init`,
/// nothing else knows of the node.
fn name_of_this_node(context: &Context<'_>, cluster: &Cluster) -> Option<MemberName> {
    let local = context.config_file.as_ref().and_then(|_| context.load_local_of(cluster))?;
    Some(local.name.clone())
}

impl Condition {
    /// Returns a sentence that tells that the condition holds.
    ///
    /// # Errors
    /// Sentences that tell what is missing.
    fn check(
        self,
        view: &ClusterView,
        this_node: Option<&MemberName>,
    ) -> Result<String, Vec<String>> {
        let leader = working_leader(view).map_err(|why| vec![why])?;
        let unless = |missing: Vec<String>, met: &str| {
            if missing.is_empty() { Ok(met.to_owned()) } else { Err(missing) }
        };
        match self {
            Self::Leader => Ok(format!("{} is the leader", leader.name)),
            Self::AllStreaming => unless(
                [
                    streaming_problems(view),
                    vanished_members(view),
                    joining_members(view, this_node),
                ]
                .concat(),
                "all standbys stream",
            ),
            Self::NoPendingRestart => unless(pending_restarts(view), "no member needs a restart"),
            Self::Sync => {
                let standbys = synchronous_standbys(view).map_err(|why| vec![why])?;
                let names: Vec<&str> = standbys.iter().map(|name| name.as_str()).collect();
                Ok(format!("synchronous standbys: {}", names.join(", ")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn a_node_that_joins_does_not_stream_yet() {
        let store = |is_witness: bool| {
            (
                "store",
                Some(
                    json!({"servers": [{"name": "p2"}, {"name": "p4", "is_witness": is_witness}]}),
                ),
            )
        };
        let removed = ("operation", Some(json!({"removed_members": {"p4": {"at": ""}}})));
        for (changes, this_node, waits) in [
            (vec![], Some("p2"), false),
            (vec![], Some("p4"), true),
            (vec![removed], Some("p4"), false),
            (vec![store(false)], None, true),
            (vec![store(true)], None, false),
            (vec![(ClusterView::PENDING_PODS_KEY, Some("p4".into()))], None, true),
        ] {
            let this_node = this_node.map(MemberName::from);
            let missing =
                Condition::AllStreaming.check(&cluster(&changes), this_node.as_ref()).err();
            let expected = vec!["p4 has no record yet: its agent has not started".to_owned()];
            assert_eq!(missing, waits.then_some(expected), "{changes:?} {this_node:?}");
        }
    }

    #[test]
    fn a_removed_member_is_no_leader() {
        let view = cluster(&[("store", Some(json!({"removed": ["p1"]})))]);
        let missing = Condition::Leader.check(&view, None).unwrap_err();
        assert_eq!(missing, ["p1 is removed, and its leader lock has not expired yet"]);
    }

    /// Each condition, met and not met.
    #[test]
    fn conditions_hold_or_name_what_is_missing() {
        let pending = json!({"state": "running", "role": "primary", "pending_restart": true});
        let sync_on = ("config", Some(json!({"synchronous_mode": true})));
        let record = ("sync", Some(json!({"leader": "p1", "sync_standby": "p2", "quorum": 0})));
        for (condition, met, changes) in [
            (Condition::Leader, "p1 is the leader", vec![("leader", None)]),
            (
                Condition::AllStreaming,
                "all standbys stream",
                vec![("status", Some(json!({"optime": 5, "retain_slots": ["p1", "gone"]})))],
            ),
            (Condition::AllStreaming, "all standbys stream", vec![("members/p2", Some(json!({})))]),
            (
                Condition::NoPendingRestart,
                "no member needs a restart",
                vec![("members/p1", Some(pending))],
            ),
            (Condition::Sync, "synchronous standbys: p2", vec![sync_on.clone()]),
        ] {
            let holds = cluster(&[sync_on.clone(), record.clone()]);
            assert_eq!(condition.check(&holds, None).as_deref(), Ok(met));
            let missing = condition.check(&cluster(&changes), None).unwrap_err();
            assert_eq!(missing.len(), 1, "{condition:?}: {missing:?}");
        }
    }
}
