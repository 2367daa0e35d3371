//! Learns from the key `operation` that an operator has removed this member. The embedded store tells that by itself.

use crate::startup_checks;
use hathi_api::Snapshot;
use hathi_config::Local;
use hathi_dcs::{AgentId, ClusterView, Dcs, Deadline, MemberName, Removal};
use hathi_model::observation::DataDirContent;
use hathi_model::operation::Operations;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time limit for the write, in milliseconds.
const WRITE_LIMIT_MS: u64 = 5_000;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn describe(name: &MemberName, removal: &Removal) -> String {
    format!(
        "{name} was removed from the cluster at {} by `hathi ctl dcs remove`; to make this node a member again, run \
         `hathi ctl dcs remove --undo {name}`, and start it",
        removal.at
    )
}

/// True if this node is not the one that was removed under its name. A Pod exists only because it is wanted.
fn is_new_node(
    view: &ClusterView,
    removal: &Removal,
    data_dir: &DataDirContent,
    agent: Option<&AgentId>,
) -> bool {
    let is_same_volume = agent.is_some_and(|agent| removal.volume.as_ref() == Some(&agent.volume));
    view.pending_pods.is_some() || (*data_dir == DataDirContent::Empty && !is_same_volume)
}

/// Ends the removal of this name if this node is a new one. Waits for as long as the DCS does not accept that.
///
/// # Errors
/// The line for the operator: this node is the removed one.
pub async fn claim_name(
    dcs: &Arc<dyn Dcs>,
    local: &Local,
    mut view: ClusterView,
    data_dir: &DataDirContent,
    agent: Option<AgentId>,
) -> Result<(), String> {
    let name = &local.name;
    while let Some(removal) = view.removal(name) {
        if !is_new_node(&view, &removal, data_dir, agent.as_ref()) {
            return Err(describe(name, &removal));
        }
        let deleted = Operations::update(&**dcs, Deadline::in_ms(WRITE_LIMIT_MS), |all, view| {
            // A later removal is meant for this node.
            Ok(view.removal(name).as_ref() == Some(&removal)
                && Removal::delete(&mut all.removed, name))
        });
        match deleted.await {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(
                    "joining as a new {name}; the last one was removed at {}",
                    removal.at
                );
                break;
            }
            Err(why) => tracing::warn!("{name} is still listed as removed: {why}; trying again"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        view = startup_checks::wait_for_dcs(dcs, &local.postgresql.data_dir).await;
    }
    Ok(())
}

/// Completes with the line for the operator when this member is removed, from whichever store.
pub async fn wait(dcs: &Arc<dyn Dcs>, mut snapshots: watch::Receiver<Arc<Snapshot>>) -> String {
    let from_view = async {
        while snapshots.changed().await.is_ok() {
            let snapshot = snapshots.borrow_and_update().clone();
            if let Some((view, _)) = &snapshot.view
                && let Some(removal) = view.removal(&snapshot.settings.me)
            {
                return describe(&snapshot.settings.me, &removal);
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        why = dcs.wait_for_removal() => why,
        why = from_view => why,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_or_a_pod_takes_a_removed_name() {
        let agent = AgentId { volume: "here".to_owned(), mount: String::new() };
        for (data_dir, removed_volume, is_pod, is_new) in [
            (DataDirContent::Empty, None, false, true),
            (DataDirContent::Empty, Some("there"), false, true),
            (DataDirContent::Empty, Some("here"), false, false),
            (DataDirContent::Present, None, false, false),
            (DataDirContent::Inaccessible(String::new()), None, false, false),
            (DataDirContent::Present, None, true, true),
        ] {
            let view = ClusterView { pending_pods: is_pod.then(Vec::new), ..Default::default() };
            let removal =
                Removal { volume: removed_volume.map(str::to_owned), ..Default::default() };
            assert_eq!(
                is_new_node(&view, &removal, &data_dir, Some(&agent)),
                is_new,
                "{data_dir:?} {removed_volume:?} {is_pod}"
            );
        }
    }
}
