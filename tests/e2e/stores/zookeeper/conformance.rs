//! The conformance suite, with one server and with three.

use super::harness::RealZooKeeper;
use crate::stores::servers::{judge, on};
use hathi_dcs::conformance::{run_without_faults, table};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zookeeper_with_one_server() {
    judge(RealZooKeeper(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zookeeper_with_three_servers() {
    table::check("zookeeper", &judge(RealZooKeeper(3)).await);
}

mod quick {
    use super::*;

    /// For the default tier, because each fault costs the start of a server.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn zookeeper_without_faults() {
        assert_eq!(run_without_faults(on(RealZooKeeper(1))).await.impossible(), [""; 0]);
    }
}
