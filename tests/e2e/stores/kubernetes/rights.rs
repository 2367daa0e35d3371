//! The rights that the Role must grant, the messages when it does not, and tokens that rotate.

use super::harness::{config, member};
use futures::{FutureExt, StreamExt};
use hathi_dcs::conformance::soon;
use hathi_dcs::sections::{KubernetesSection, ServiceAccount};
use hathi_dcs::{
    Dcs, DcsError, Deadline, Expect, Failover, Failsafe, Freshness, History, MemberData, Renewable,
    Scope, Status, SyncState,
};
use hathi_kubernetes::{Kubernetes as Backend, credential_files, missing_rights};
use hathi_test_support::certs::Certs;
use hathi_test_support::kubernetes::{ADMIN, MEMBER};
use hathi_test_support::{Kubernetes, KubernetesOptions};
use serde_json::Map;
use std::sync::Arc;
use std::time::Duration;

async fn start() -> Kubernetes {
    let kubernetes = Kubernetes::start(KubernetesOptions::default()).await;
    kubernetes.write_token(MEMBER);
    kubernetes
}

fn refused<T: std::fmt::Debug>(answer: Result<T, DcsError>) -> String {
    let Err(DcsError::Refused { why, .. }) = answer else { panic!("{answer:?}, not Refused") };
    assert!(!why.contains('\n'), "one line: {why}");
    why
}

pub async fn everything(dcs: &Backend) {
    let what = "the Role allows it";
    dcs.write_initialize("", Expect::Absent, soon()).await.expect(what);
    dcs.write_initialize("7711483843506703379", Expect::Anything, soon()).await.expect(what);
    dcs.write_config(&Map::new(), Expect::Anything, soon()).await.expect(what);
    dcs.acquire_leader(soon()).await.expect(what);
    dcs.write_status(&Status::default(), Expect::Anything, soon()).await.expect(what);
    dcs.write_failsafe(&Failsafe::default(), soon()).await.expect(what);
    dcs.write_member(&MemberData::default(), soon()).await.expect(what);
    dcs.renew_leader(soon()).await.expect(what);
    let sync = SyncState { leader: Some("alpha".into()), ..SyncState::default() };
    dcs.write_sync(&sync, Expect::Absent, soon()).await.expect(what);
    dcs.delete_sync(Expect::Anything, soon()).await.expect(what);
    dcs.write_failover(&Failover::default(), Expect::Anything, soon()).await.expect(what);
    dcs.write_history(&History::default(), soon()).await.expect(what);
    let view = dcs.load(Freshness::Latest, soon()).await.expect(what);
    assert!(view.leader_member().is_some(), "{view:?}");
    dcs.release_leader(None, soon()).await.expect(what);
}

/// These rights are enough, each of them is needed, and a missing one is named at the start. The right to create the
/// Service is not needed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_smallest_role_is_enough() {
    let kubernetes = start().await;
    for kind in ["endpoints", "configmaps"] {
        let config =
            KubernetesSection { use_endpoints: kind == "endpoints", ..config(&kubernetes) };
        let scope = format!("scope-{kind}");
        kubernetes.allow(
            "default",
            &[(kind, "create get list patch watch"), ("pods", "list patch watch")],
        );
        let dcs = member(&kubernetes, config.clone(), &scope, "alpha");
        everything(&dcs).await;
        let remove = dcs.delete_cluster(soon()).await;
        assert!(refused(remove).contains(&format!(r#"verb "deletecollection" on "{kind}""#)));
        kubernetes
            .api("DELETE", "/api/v1/namespaces/default/pods/alpha?gracePeriodSeconds=0", None)
            .expect("a Pod goes");

        let scope = Scope::new("service", &scope);
        assert_eq!(
            missing_rights(config.clone(), &scope, &"alpha".into(), soon()).await,
            Ok(vec![])
        );
        kubernetes.allow("default", &[(kind, "get list watch"), ("pods", "list watch")]);
        let lacking = [format!("create {kind}"), format!("patch {kind}"), "patch pods".to_owned()];
        assert_eq!(
            missing_rights(config.clone(), &scope, &"alpha".into(), soon()).await,
            Ok(lacking.to_vec())
        );

        // A member without the right to watch reads the DCS instead.
        kubernetes.allow("default", &[(kind, "create get list patch"), ("pods", "list patch")]);
        let blind = member(&kubernetes, config.clone(), &format!("blind-{kind}"), "alpha");
        let mut wakes = blind.watch();
        everything(&blind).await;
        let watched = blind.load(Freshness::Watched, soon()).await.expect("it is read");
        assert!(watched.is_unlocked(), "as of now");
        assert!(wakes.next().now_or_never().is_none(), "nothing wakes it");
        kubernetes
            .api("DELETE", "/api/v1/namespaces/default/pods/alpha?gracePeriodSeconds=0", None)
            .expect("a Pod goes");

        for (resource, verb) in [
            (kind, "create"),
            (kind, "get"),
            (kind, "list"),
            (kind, "patch"),
            ("pods", "list"),
            ("pods", "patch"),
        ] {
            let left = |name: &str, verbs: &str| {
                let verbs = verbs.split(' ').filter(|v| (name, *v) != (resource, verb));
                verbs.collect::<Vec<_>>().join(" ")
            };
            let objects = left(kind, "create get list patch watch");
            let pods = left("pods", "list patch watch");
            kubernetes.allow("default", &[(kind, &objects), ("pods", &pods)]);
            let scope = format!("{kind}-{resource}-{verb}");
            let me = format!("{kind}-{resource}-{verb}");
            let dcs = member(&kubernetes, config.clone(), &scope, &me);
            let wanted = format!(r#"the verb "{verb}" on "{resource}" in namespace "default""#);
            let mut said = Vec::new();
            // A refused request is repeated until its deadline, so a long one is only for a slow machine.
            for ms in [1_200, 12_000] {
                let by = || Deadline::in_ms(ms);
                let mut add = |answer: Result<(), DcsError>| {
                    if let Err(error) = answer {
                        assert!(!error.says_not_owner(), "{error}");
                        said.push(error.to_string());
                    }
                };
                add(dcs.load(Freshness::Latest, by()).await.map(drop));
                add(dcs.write_config(&Map::new(), Expect::Absent, by()).await.map(drop));
                add(dcs.acquire_leader(by()).await);
                add(dcs.write_member(&MemberData::default(), by()).await);
                add(dcs.write_history(&History::default(), by()).await);
                add(dcs.renew_leader(by()).await);
                if said.iter().any(|line| line.contains(&wanted)) {
                    break;
                }
            }
            assert!(said.iter().any(|line| line.contains(&wanted)), "{wanted}: {said:?}");
        }
    }
}

/// Rights that are withdrawn from the owner say nothing about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_that_come_back_cost_nothing() {
    let kubernetes = Arc::new(start().await);
    kubernetes.allow(
        "default",
        &[("configmaps", "create get list patch watch"), ("pods", "list patch watch")],
    );
    let dcs = member(&kubernetes, config(&kubernetes), "golden", "alpha");
    dcs.acquire_leader(soon()).await.expect("free");
    kubernetes.unbind("default");
    let why = refused(dcs.renew_leader(Deadline::in_ms(5_000)).await);
    assert!(why.contains(r#"the verb "patch" on "configmaps""#), "{why}");
    let asked_again = {
        let kubernetes = kubernetes.clone();
        tokio::task::spawn_blocking(move || {
            std::thread::sleep(Duration::from_millis(800));
            kubernetes.bind("default");
        })
    };
    dcs.renew_leader(soon()).await.expect("the right came back within the call");
    asked_again.await.expect("bound");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotated_token_is_read_again() {
    let kubernetes = Arc::new(start().await);
    kubernetes.write_token("expired");
    let dcs = member(&kubernetes, config(&kubernetes), "golden", "alpha");
    let why = refused(dcs.acquire_leader(Deadline::in_ms(5_000)).await);
    assert!(why.contains("is the token still valid?"), "{why}");
    let rotating = {
        let kubernetes = kubernetes.clone();
        tokio::task::spawn_blocking(move || {
            std::thread::sleep(Duration::from_millis(500));
            kubernetes.write_token(ADMIN);
        })
    };
    dcs.acquire_leader(soon()).await.expect("the new token is read within the call");
    rotating.await.expect("written");
    dcs.renew_leader(soon()).await.expect("mine");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_renewed() {
    let (kubernetes, dir) = (start().await, tempfile::tempdir().expect("a directory"));
    kubernetes.write_token(ADMIN);
    let (cacert, token_file) = (Certs::make(dir.path()).ca, kubernetes.token_file());
    let url = kubernetes.urls()[0].clone();
    let files = [token_file.clone(), cacert.clone()];
    let account = Some(ServiceAccount { url, token_file, cacert: cacert.clone() });
    let config = KubernetesSection { account, ..config(&kubernetes) };
    assert_eq!(credential_files(&config), files);
    let dcs = member(&kubernetes, config.clone(), "golden", "alpha");
    dcs.load(Freshness::Latest, Deadline::in_ms(2_500)).await.expect_err("an unknown authority");
    std::fs::copy(&kubernetes.certs.ca, &cacert).expect("a copy");
    dcs.prepare_credentials(&config).expect("usable files").apply();
    dcs.acquire_leader(soon()).await.expect("the renewed file is used");
    std::fs::write(&cacert, "half written").expect("a file");
    let why = dcs.prepare_credentials(&config).err().expect("a file that cannot be used");
    assert!(why.contains("ca.crt"), "{why}");
    dcs.renew_leader(soon()).await.expect("the lock stays");
}
