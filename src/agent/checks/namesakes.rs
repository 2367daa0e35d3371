//! Tells the cluster of an agent whose name is taken. It has no member record, so the DCS shows nothing of it.

use crate::ports::peers::HttpPeers;
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Deadline, Millis};
use hathi_model::namesake::NamesakeNotice;
use hathi_model::problem::Problem;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time limit in milliseconds for one notice.
const NOTICE_LIMIT_MS: u64 = 2_000;

/// Returns the problem of this agent, or else the one that another agent has announced within the last ttl.
pub fn problem(snapshot: &Snapshot, now: Millis) -> Option<Problem> {
    let own =
        snapshot.status.namesake.as_ref().map(|namesake| namesake.problem(&snapshot.settings.me));
    let notice = snapshot.namesake_notice.lock().clone();
    let notice = notice.filter(|(_, at)| now.since(*at) < snapshot.settings.timing.ttl_ms());
    own.or(notice.map(|(problem, _)| problem))
}

/// Sends the notice to the agent that has the name. If that one lives, all other members get it too, because the
/// operator may ask any of them.
pub async fn announce(peers: &HttpPeers, view: &ClusterView, notice: &NamesakeNotice, lives: bool) {
    let addresses = |has_my_name: bool| {
        let members = view.members.iter().filter(move |it| (it.name == notice.name) == has_my_name);
        members.filter_map(|it| it.data.api_url.as_deref()).filter(|url| *url != notice.api_url)
    };
    let send = |has_my_name| {
        let by = Deadline::in_ms(NOTICE_LIMIT_MS);
        let requests = addresses(has_my_name).map(|url| peers.announce_namesake(url, notice, by));
        hathi_tasks::join_all(requests)
    };
    if send(true).await.contains(&true) || lives {
        send(false).await;
    }
}

/// Repeats the notice while another agent has the name. Runs until the task is aborted.
pub async fn run(
    peers: Arc<HttpPeers>,
    notice: NamesakeNotice,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
) {
    let is_displaced = |snapshot: &Arc<Snapshot>| {
        snapshot.status.namesake.as_ref().is_some_and(|it| it.has_the_name)
    };
    while let Ok(snapshot) = snapshots.wait_for(is_displaced).await.map(|it| Arc::clone(&it)) {
        if let (Some(view), Some(namesake)) = (&snapshot.last_view, &snapshot.status.namesake) {
            announce(&peers, view, &notice, namesake.is_living).await;
        }
        tokio::time::sleep(Duration::from_millis(snapshot.settings.timing.loop_wait_ms() / 2))
            .await;
    }
}
