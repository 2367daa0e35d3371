//! The decisions of an agent, as `/decisions` shows them. They tell when a member decided, however long a slow machine
//! then needs for it.

use chrono::{DateTime, Utc};
use hathi_test_support::Cluster;

/// Waits until node `i` has started this task at or after `since`. Returns the start of that cycle.
pub async fn started(
    cluster: &Cluster,
    i: usize,
    task: &str,
    since: DateTime<Utc>,
) -> DateTime<Utc> {
    let what = format!("{} starts: {task}", cluster.nodes[i].name);
    cluster
        .wait(&what, || async {
            let decisions = cluster.get(i, "/decisions?limit=200").await?.json();
            let decisions = decisions.as_array().cloned().unwrap_or_default();
            let times = decisions.iter().filter(|decision| decision["started"] == task);
            let time = |text: &str| text.parse::<DateTime<Utc>>().ok();
            let mut times = times.filter_map(|decision| time(decision["at"].as_str()?));
            let found = times.find(|at| *at >= since);
            found.ok_or_else(|| format!("no such decision among {}", decisions.len()))
        })
        .await
}
