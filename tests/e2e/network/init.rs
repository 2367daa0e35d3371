//! The promises of a cluster that `hathi init` has made. The first test is the pattern for new tests of failures.

use super::network_test::NetworkTest;
use super::on_machines;
use serde_json::json;
use std::time::Instant;

/// The client on the unplugged machine goes on writing, and gets no acknowledgement for a row that the successor lacks.
#[test]
fn an_unplugged_primary_costs_no_row() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({})).await;
        let (old, cut) = (test.primary, Instant::now());
        test.network.unplug(old);
        let (new, _) = test.another_writes(old, cut).await;
        test.network.plug(old);
        test.led_by(new).await;
        test.end(&[]).await;
    });
}
