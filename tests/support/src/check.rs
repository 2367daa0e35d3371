//! Checks that hold for a cluster after any fault: no acknowledged row is gone, and there never were two
//! primaries that accepted writes.

use crate::cluster::Cluster;
use crate::writers::{Accepted, TABLE, Written};
use crate::{sql, stall};
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

/// Time by which a replica of a busy machine may lag.
const MAX_LAG: Duration = Duration::from_secs(10);
/// Longest time that a client waits for a write while its primary is healthy. The loss of a lease costs more.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(8);

/// A stretch of time in which acknowledged rows may be lost: asynchronous replication promises
/// nothing for the last moments before a primary is killed. Only the end of a timeline may be lost.
#[derive(Clone, Copy, Debug)]
pub struct Loss {
    pub from: Instant,
    pub to: Instant,
}

impl Loss {
    /// Rows that a replica may not have had at `killed`, and those in progress at that time.
    pub fn just_before(killed: Instant) -> Self {
        let from = killed.checked_sub(MAX_LAG).unwrap_or(killed);
        Self { from, to: killed + MAX_LAG }
    }
}

/// Checks the rows of the current leader against the journal, and the journal against itself. Returns how
/// many acknowledged rows are missing within the permitted stretches.
pub async fn verify(cluster: &Cluster, written: &Written, permitted: &[Loss]) -> usize {
    no_row_is_lost(cluster, &written.accepted, permitted).await
}

/// As [`verify`], for the rows of writers that may go on.
pub async fn no_row_is_lost(cluster: &Cluster, accepted: &[Accepted], permitted: &[Loss]) -> usize {
    assert!(!accepted.is_empty(), "no row was ever accepted\n{}", cluster.report());
    one_primary(accepted).unwrap_or_else(|e| panic!("{e}\n{}", cluster.report()));
    let ask = format!("SELECT id FROM {TABLE}");
    let rows = cluster
        .wait("the leader's rows", || async {
            let leader = cluster.leader().await?;
            sql::query(cluster.nodes[leader].pg(), &ask).await
        })
        .await;
    let present: HashSet<u64> =
        rows.into_iter().flatten().flatten().filter_map(|v| v.parse().ok()).collect();
    let missing: Vec<&Accepted> = accepted.iter().filter(|a| !present.contains(&a.id)).collect();
    let excused = |a: &Accepted| permitted.iter().any(|l| a.acked >= l.from && a.acked <= l.to);
    let lost: Vec<&&Accepted> = missing.iter().filter(|a| !excused(a)).collect();
    assert!(
        lost.is_empty(),
        "{} of {} acknowledged rows are gone; the first: {:?}\n{}",
        lost.len(),
        accepted.len(),
        lost.first(),
        cluster.report()
    );
    if let Some(hole) = hole(accepted, &present, &missing) {
        panic!("{hole}\n{}", cluster.report());
    }
    missing.len()
}

/// Finds a row that is gone although later rows of its timeline are there. Only the end of a timeline can be
/// lost: a row that was sent after the acknowledgement of another comes later in the WAL.
pub fn hole(
    accepted: &[Accepted],
    present: &HashSet<u64>,
    missing: &[&Accepted],
) -> Option<String> {
    let mut last_there: BTreeMap<u32, Instant> = BTreeMap::new();
    for row in accepted.iter().filter(|a| present.contains(&a.id)) {
        let last = last_there.entry(row.timeline).or_insert(row.sent);
        *last = row.sent.max(*last);
    }
    let torn = missing.iter().find(|m| last_there.get(&m.timeline).is_some_and(|l| *l > m.acked));
    torn.map(|row| format!("a row is gone while later ones of its timeline are there: {row:?}"))
}

/// Checks that clients could write all the time since `from`: no pause between two acknowledged rows is longer than
/// a healthy primary needs on this machine.
pub fn never_interrupted(cluster: &Cluster, written: &Written, from: Instant) {
    for (before, after) in pauses(&written.accepted, from, written.until) {
        let pause = after.duration_since(before);
        let allowed = MAX_WRITE_PAUSE + stall::allowance(before, after);
        assert!(pause <= allowed, "no write for {pause:?}\n{}", cluster.report());
    }
}

/// Checks that no two nodes accepted writes at the same time.
///
/// A timeline belongs to one node, and once a row of a later timeline is acknowledged, no row that was sent
/// after that moment may be accepted on an earlier one.
///
/// # Errors
/// The two rows that contradict each other.
pub fn one_primary(accepted: &[Accepted]) -> Result<(), String> {
    let mut timelines: Vec<u32> = accepted.iter().map(|a| a.timeline).collect();
    timelines.sort_unstable();
    timelines.dedup();
    for timeline in &timelines {
        let mut on_it = accepted.iter().filter(|a| a.timeline == *timeline);
        let first = on_it.next();
        if let (Some(first), Some(other)) =
            (first, on_it.find(|a| first.is_some_and(|f| f.node != a.node)))
        {
            return Err(format!("two nodes wrote timeline {timeline}: {first:?} and {other:?}"));
        }
    }
    for timeline in &timelines {
        let opened = accepted.iter().filter(|a| a.timeline == *timeline).min_by_key(|a| a.acked);
        let Some(opened) = opened else { continue };
        let late = accepted.iter().find(|a| a.timeline < *timeline && a.sent > opened.acked);
        if let Some(late) = late {
            let after = late.sent.duration_since(opened.acked).as_secs_f64();
            let count =
                accepted.iter().filter(|a| a.timeline < *timeline && a.sent > opened.acked).count();
            return Err(format!(
                "two writable primaries: node {} acknowledged row {} on timeline {timeline}, and \
                 {after:.3} s later node {} took row {} on timeline {} (one of {count})",
                opened.node, opened.id, late.node, late.id, late.timeline
            ));
        }
    }
    Ok(())
}

/// The last acknowledgement of each timeline but the newest one: another member took over after it.
pub fn failovers(accepted: &[Accepted]) -> Vec<Instant> {
    let mut ends: BTreeMap<u32, Instant> = BTreeMap::new();
    for row in accepted {
        let end = ends.entry(row.timeline).or_insert(row.acked);
        *end = row.acked.max(*end);
    }
    ends.pop_last();
    ends.into_values().collect()
}

/// The stretches without an acknowledged write between `from` and `to`.
fn pauses(accepted: &[Accepted], from: Instant, to: Instant) -> Vec<(Instant, Instant)> {
    let mut moments: Vec<Instant> =
        accepted.iter().map(|a| a.acked).filter(|m| *m >= from && *m <= to).collect();
    moments.extend([from, to]);
    moments.sort_unstable();
    moments.windows(2).map(|w| (w[0], w[1])).collect()
}

/// The longest stretch without an acknowledged write between `from` and `to`.
pub fn longest_gap(accepted: &[Accepted], from: Instant, to: Instant) -> Duration {
    let pauses = pauses(accepted, from, to).into_iter();
    pauses.map(|(before, after)| after.duration_since(before)).max().unwrap_or_default()
}

/// Waits until every node shows the same rows, after the replicas have caught up.
pub async fn same_rows_everywhere(cluster: &Cluster) {
    let agree = || async { rows_agree(cluster).await };
    cluster.wait("the same rows on every node", agree).await;
}

/// Checks whether every node shows the same rows right now.
///
/// # Errors
/// What each of them shows, or which node does not answer.
pub async fn rows_agree(cluster: &Cluster) -> Result<(), String> {
    let sum = format!("SELECT count(*) || ':' || coalesce(sum(id), 0) FROM {TABLE}");
    let mut seen = Vec::new();
    for node in &cluster.nodes {
        seen.push(sql::value(node.pg(), &sum).await?);
    }
    if seen.windows(2).all(|w| w[0] == w[1]) { Ok(()) } else { Err(format!("{seen:?}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node: usize, timeline: u32, base: Instant, sent: u64, acked: u64) -> Accepted {
        let at = |ms| base + Duration::from_millis(ms);
        Accepted { id: sent, node, timeline, sent: at(sent), acked: at(acked) }
    }

    #[test]
    fn a_change_of_primary_is_fine() {
        let t = Instant::now();
        let rows = [row(0, 1, t, 0, 5), row(0, 1, t, 6, 30), row(1, 2, t, 10, 29)];
        assert_eq!(one_primary(&rows), Ok(()));
    }

    #[test]
    fn each_timeline_but_the_last_one_ended() {
        let t = Instant::now();
        let rows =
            [row(0, 1, t, 0, 5), row(1, 2, t, 6, 10), row(0, 1, t, 1, 7), row(1, 4, t, 8, 12)];
        assert_eq!(failovers(&rows), [7, 10].map(|ms| t + Duration::from_millis(ms)));
    }

    #[test]
    fn a_write_on_the_old_timeline_after_the_new_one_opened_is_found() {
        let t = Instant::now();
        let rows = [row(0, 1, t, 0, 5), row(1, 2, t, 6, 10), row(0, 1, t, 11, 12)];
        assert!(one_primary(&rows).is_err());
    }

    #[test]
    fn two_nodes_on_one_timeline_are_found() {
        let t = Instant::now();
        assert!(one_primary(&[row(0, 1, t, 0, 5), row(1, 1, t, 6, 10)]).is_err());
    }
}
