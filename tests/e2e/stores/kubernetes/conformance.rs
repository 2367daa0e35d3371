//! The conformance suite, with Endpoints and ConfigMaps, and with one API server and three.

use super::harness::RealKubernetes;
use crate::stores::servers::on;
use hathi_dcs::conformance::{run_some, run_without_faults, table};

/// Impossible here: no member record is bound to a lease, and no record is a value under a key.
const NEVER: [&str; 2] =
    ["records::the_bytes_are_patronis", "records::a_member_record_lives_on_the_lease"];

///
/// One of three servers that were found behind the service is killed or paused, and nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubernetes_with_endpoints() {
    let harness = on(RealKubernetes { servers: 1, endpoints: true });
    let mut summary = run_some(harness, |name| !name.starts_with("faults::one_")).await;
    assert_eq!(summary.impossible(), NEVER);
    let harness = on(RealKubernetes { servers: 3, endpoints: true });
    let of_three = run_some(harness, |name| name.starts_with("faults::one_")).await;
    assert_eq!(of_three.impossible(), [""; 0]);
    summary.passed.extend(of_three.passed);
    summary.ran_on.extend(of_three.ran_on.iter().map(|servers| format!("one of three: {servers}")));
    table::check("kubernetes", &summary);
}

/// The tests that do not depend on the servers, in the other layout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubernetes_with_config_maps() {
    let harness = on(RealKubernetes { servers: 1, endpoints: false });
    let healthy = |name: &str| {
        let faulty = ["survives", "second_bootstrap"].iter().any(|word| name.contains(word));
        !faulty && !name.starts_with("outage::") && !name.starts_with("faults::")
    };
    assert_eq!(run_some(harness, healthy).await.impossible(), NEVER);
}

mod quick {
    use super::*;

    /// For the default tier, because each fault costs the start of a server.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn kubernetes_without_faults() {
        let harness = on(RealKubernetes { servers: 1, endpoints: true });
        assert_eq!(run_without_faults(harness).await.impossible(), NEVER);
    }
}
