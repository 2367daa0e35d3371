//! Changes of the objects by other clients, and API servers that are found behind the service.

use super::harness::{config, member};
use hathi_dcs::conformance::soon;
use hathi_dcs::sections::KubernetesSection;
use hathi_dcs::{Dcs, Deadline};
use hathi_test_support::kubernetes::MEMBER;
use hathi_test_support::{Kubernetes, KubernetesOptions};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A foreign client that changes the leader's object again and again costs no member the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_storm_of_conflicts_is_outlived() {
    let kubernetes = Arc::new(Kubernetes::start(KubernetesOptions::default()).await);
    let config = KubernetesSection { use_endpoints: true, ..config(&kubernetes) };
    let alpha = member(&kubernetes, config.clone(), "golden", "alpha");
    let beta = member(&kubernetes, config, "golden", "beta");
    alpha.acquire_leader(soon()).await.expect("free");
    let over = Arc::new(AtomicBool::new(false));
    let touching = {
        let (kubernetes, over) = (kubernetes.clone(), over.clone());
        tokio::task::spawn_blocking(move || {
            let path = "/api/v1/namespaces/default/endpoints/golden";
            let mut count = 0;
            while !over.load(Ordering::Relaxed) {
                count += 1;
                let body = json!({"metadata": {"annotations": {"touched": count.to_string()}}});
                kubernetes.api("PATCH", path, Some(&body)).expect("healthy");
            }
            count
        })
    };
    for _ in 0..40 {
        alpha.renew_leader(soon()).await.expect("nobody else's name stands there");
        let lost = beta.acquire_leader(soon()).await;
        assert!(lost.is_err_and(|error| error.says_not_owner()), "it is held");
    }
    over.store(true, Ordering::Relaxed);
    let count = touching.await.expect("touched");
    assert!(count > 5, "touched {count} times only");
}

/// A member without the right to read the servers' addresses continues with the service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bypassing_needs_a_right() {
    let kubernetes = Kubernetes::start(KubernetesOptions::default()).await;
    kubernetes.announce();
    let config = KubernetesSection { bypass_api_service: true, ..config(&kubernetes) };
    let alpha = member(&kubernetes, config.clone(), "golden", "alpha");
    alpha.acquire_leader(soon()).await.expect("free");
    kubernetes.allow("default", &[("configmaps", "*"), ("pods", "*")]);
    kubernetes.write_token(MEMBER);
    let beta = member(&kubernetes, config, "golden", "beta");
    let lost = beta.acquire_leader(soon()).await;
    assert!(lost.as_ref().is_err_and(hathi_dcs::DcsError::says_not_owner), "{lost:?}");
}

/// A renewal succeeds if the API server in use hangs, and it counts once: the second attempt finds the
/// version changed and reads the object again.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_renewal_is_sent_to_another_one_as_well() {
    let options = KubernetesOptions { servers: 2, proxied: true };
    let kubernetes = Kubernetes::start(options).await;
    let config = KubernetesSection { bypass_api_service: true, ..config(&kubernetes) };
    let alpha = member(&kubernetes, config.clone(), "golden", "alpha");
    let beta = member(&kubernetes, config, "golden", "beta");
    alpha.acquire_leader(soon()).await.expect("free");
    alpha.renew_leader(soon()).await.expect("mine");
    for which in [0, 1] {
        kubernetes.proxy(which).hold_answers(true);
        let began = Instant::now();
        let renewed = alpha.renew_leader(Deadline::in_ms(18_000)).await;
        let took = began.elapsed();
        renewed.unwrap_or_else(|error| panic!("{which}, after {took:?}: {error}"));
        kubernetes.proxy(which).hold_answers(false);
    }
    let lost = beta.acquire_leader(soon()).await;
    assert!(lost.as_ref().is_err_and(hathi_dcs::DcsError::says_not_owner), "{lost:?}");
}
