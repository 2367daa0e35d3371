//! What a fault has changed. A cluster may have a past, so counters and timelines are compared with their earlier values.

use super::network_test::NetworkTest;
use hathi_test_support::Node;
use hathi_test_support::fast_failover::metric;
use hathi_test_support::writers::Accepted;
use std::time::{Duration, Instant};

/// The cluster just before a fault.
pub struct Baseline {
    pub at: Instant,
    /// The earliest moment at which the lease of the primary can end.
    pub lease_end: Instant,
    timeline: u32,
    postmasters: Vec<Option<u32>>,
    /// The page of each node.
    metrics: Vec<String>,
}

fn postmasters(test: &NetworkTest) -> Vec<Option<u32>> {
    test.cluster.nodes.iter().map(Node::postmaster).collect()
}

/// Reads the counter of an event of fast failover.
fn counter(metrics: &str, event: &str) -> u64 {
    let mut lines = metrics.lines().filter(|it| it.starts_with("hathi_fast_failover_events_total"));
    let value = lines.find_map(|line| line.split_once(&format!("event=\"{event}\"}} ")));
    value.and_then(|(_, value)| value.parse().ok()).expect(event)
}

impl Baseline {
    pub async fn now(test: &NetworkTest) -> Self {
        let mut metrics = Vec::new();
        for node in 0..test.cluster.nodes.len() {
            metrics.push(test.cluster.get(node, "/metrics").await.expect("the metrics").body);
        }
        let at = Instant::now();
        let left = metric(&test.cluster, test.primary, "hathi_lease_seconds_left", "").await;
        let lease_end = at + Duration::from_secs_f64(left.expect("the metrics of the primary"));
        let timeline = test.writers.last().expect("a row").timeline;
        Self { at, lease_end, timeline, postmasters: postmasters(test), metrics }
    }

    /// Sums a new event of fast failover over these nodes, whose agents must still be the same.
    pub async fn count(
        &self,
        test: &NetworkTest,
        nodes: &[usize],
        event: &str,
    ) -> Result<u64, String> {
        let mut sum = 0;
        for node in nodes {
            let metrics = test.cluster.get(*node, "/metrics").await?.body;
            sum += counter(&metrics, event) - counter(&self.metrics[*node], event);
        }
        Ok(sum)
    }

    pub async fn wait_for_event(&self, test: &NetworkTest, nodes: &[usize], event: &str) {
        let probe = || async {
            let sum = self.count(test, nodes, event).await?;
            if sum > 0 { Ok(()) } else { Err("none is counted".to_owned()) }
        };
        test.cluster.wait(&format!("the event {event}"), probe).await;
    }

    pub async fn first_row_of_successor(&self, test: &NetworkTest) -> Accepted {
        let is_of_successor = |row: &&Accepted| row.acked > self.at && row.node != test.primary;
        let probe = || async {
            let first = test.writers.with_rows(|rows| rows.iter().find(is_of_successor).cloned());
            first.ok_or_else(|| "no such row".to_owned())
        };
        test.cluster.wait("another node takes writes", probe).await
    }

    /// Checks that the lock is revoked, and that a successor confirms a row before the lease can end. Returns the
    /// successor. The audit or [`crate::shared::check_gaps`] holds the outage to a narrower bound.
    pub async fn replaced(&self, test: &NetworkTest) -> usize {
        let first = self.first_row_of_successor(test).await;
        assert!(first.acked < self.lease_end, "the lease has decided\n{}", test.cluster.report());
        self.wait_for_event(test, &test.standbys(), "revoked").await;
        first.node
    }

    /// Checks that the primary is armed again on its timeline, with the same postmasters and no revocation.
    pub async fn assert_unmoved(&self, test: &NetworkTest, fault: &str) {
        test.writes(Instant::now()).await;
        let leader = test.ready().await;
        let last = test.writers.last().expect("a row");
        let revoked = self.count(test, &test.standbys(), "revoked").await;
        assert_eq!(
            (leader, last.node, last.timeline, &postmasters(test), revoked),
            (test.primary, test.primary, self.timeline, &self.postmasters, Ok(0)),
            "after {fault}\n{}",
            test.cluster.report()
        );
    }
}
