//! The conformance suite, with one server.

use super::harness::RealRedis;
use crate::stores::servers::judge;
use hathi_dcs::conformance::table;

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn redis_with_one_server() {
        table::check("redis", &judge(RealRedis).await);
    }
}
