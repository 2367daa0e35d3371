//! The conformance suite, with one server and with three.

use super::harness::RealConsul;
use crate::stores::servers::judge;
use hathi_dcs::conformance::table;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_with_three_servers() {
    table::check("consul", &judge(RealConsul(3)).await);
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn consul_with_one_server() {
        judge(RealConsul(1)).await;
    }
}
