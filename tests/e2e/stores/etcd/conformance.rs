//! The conformance suite, on every kind of etcd that the tests can start.

use super::harness::RealEtcd;
use crate::stores::servers::judge;
use hathi_dcs::conformance::table;
use hathi_test_support::EtcdVersion;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_35_with_three_members() {
    table::check("etcd3", &judge(RealEtcd { version: EtcdVersion::V35, members: 3 }).await);
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn etcd_35_with_one_member() {
        judge(RealEtcd { version: EtcdVersion::V35, members: 1 }).await;
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn etcd_34_with_one_member() {
        judge(RealEtcd { version: EtcdVersion::V34, members: 1 }).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn etcd_34_with_three_members() {
        judge(RealEtcd { version: EtcdVersion::V34, members: 3 }).await;
    }
}
