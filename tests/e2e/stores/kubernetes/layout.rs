//! The objects as Patroni 4.1.5 was recorded to create them, and the labels that follow the lock.

use super::harness::{TIMING, config, labels, member};
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::sections::{KubernetesPort, KubernetesSection, RoleLabels};
use hathi_dcs::{
    CitusGroup, Dcs, Expect, Failover, Failsafe, Freshness, History, MemberData, MemberName, Role,
    Scope, State, Status, SyncState, Timing,
};
use hathi_kubernetes::open;
use hathi_test_support::kubernetes::MEMBER;
use hathi_test_support::{Kubernetes, KubernetesOptions};
use serde_json::{Map, Value, json};

async fn start() -> Kubernetes {
    Kubernetes::start(KubernetesOptions::default()).await
}

/// Returns an object without the fields that the server adds, and with its times replaced.
fn object(kubernetes: &Kubernetes, path: &str) -> Value {
    let path = format!("/api/v1/namespaces/default/{path}");
    let mut object = kubernetes.api("GET", &path, None).expect("it is there");
    let metadata = object["metadata"].take();
    let mut annotations = metadata["annotations"].clone();
    for moment in ["renewTime", "acquireTime"] {
        if let Some(text) = annotations.get(moment).and_then(Value::as_str) {
            let right = text.len() == "2026-11-23T21:36:06.047630+00:00".len();
            assert!(right && text.ends_with("+00:00"), "{moment} {text}");
            annotations[moment] = json!("T");
        }
    }
    let subsets = object["subsets"].take();
    let subsets = subsets.as_array().cloned().unwrap_or_default().into_iter().map(|mut one| {
        let target = &mut one["addresses"][0]["targetRef"];
        target["uid"] = json!("U");
        target["resourceVersion"] = json!("V");
        one
    });
    let subsets: Vec<Value> = subsets.collect();
    json!({"labels": metadata["labels"], "annotations": annotations, "subsets": subsets})
}

/// Each object as recorded.
async fn objects_are_patronis(endpoints: bool) {
    let kubernetes = start().await;
    let (kind, leader) = if endpoints {
        ("endpoints", "endpoints/golden".to_owned())
    } else {
        ("configmaps", "configmaps/golden-leader".to_owned())
    };
    let config = |ip: &str, port: u16| KubernetesSection {
        use_endpoints: endpoints,
        pod_ip: Some(ip.to_owned()),
        ports: vec![KubernetesPort { name: Some("postgresql".into()), port, protocol: None }],
        ..config(&kubernetes)
    };
    let alpha = member(&kubernetes, config("10.0.0.11", 22432), "golden", "alpha");
    let beta = member(&kubernetes, config("10.0.0.12", 22433), "golden", "beta");
    let (all, any) = (labels("golden"), Expect::Anything);
    let same = |path: &str, annotations: Value, subsets: Value| {
        let expected = json!({"labels": all, "annotations": annotations, "subsets": subsets});
        assert_eq!(object(&kubernetes, path), expected, "{path}");
    };
    let none = || json!([]);

    alpha.write_initialize("", Expect::Absent, soon()).await.expect("nobody else is there");
    let begun = object(&kubernetes, &format!("{kind}/golden-config"));
    assert_eq!(begun["annotations"]["initialize"], "");
    alpha.write_initialize("7711483843506703379", any, soon()).await.expect("mine");
    let map: Map<String, Value> = [("ttl".to_owned(), json!(20))].into_iter().collect();
    alpha.write_config(&map, any, soon()).await.expect("healthy");
    let history =
        r#"[[1,50332136,"no recovery target specified","2026-11-23T20:36:24.035490+00:00","pg2"]]"#;
    alpha.write_history(&History::parse(history), soon()).await.expect("healthy");
    let annotations = json!({
        "config": r#"{"ttl":20}"#, "initialize": "7711483843506703379", "history": history,
    });
    same(&format!("{kind}/golden-config"), annotations, none());

    alpha.acquire_leader(soon()).await.expect("free");
    let address = |ip: &str, name: &str, port: u16| {
        if endpoints {
            json!([{
                "addresses": [{"ip": ip, "targetRef": {"kind": "Pod", "namespace": "default",
                    "name": name, "uid": "U", "resourceVersion": "V"}}],
                "ports": [{"name": "postgresql", "port": port, "protocol": "TCP"}],
            }])
        } else {
            json!([])
        }
    };
    let mut held = json!({
        "leader": "alpha", "ttl": "20", "renewTime": "T", "acquireTime": "T", "transitions": "0",
    });
    same(&leader, held.clone(), address("10.0.0.11", "alpha", 22432));
    let wire = r#"{"optime":67108960,"slots":{"alpha":67108960,"beta":67108960},"retain_slots":["alpha","beta"]}"#;
    alpha.write_status(&Status::parse(wire), Expect::Anything, soon()).await.expect("healthy");
    let failsafe = r#"{"alpha":"http://127.0.0.1:22008/patroni"}"#;
    alpha.write_failsafe(&Failsafe::parse(failsafe).expect("one"), soon()).await.expect("healthy");
    alpha.renew_leader(soon()).await.expect("mine");
    held["optime"] = json!("67108960");
    held["slots"] = json!(r#"{"alpha":67108960,"beta":67108960}"#);
    held["retain_slots"] = json!(r#"["alpha", "beta"]"#);
    held["failsafe"] = json!(failsafe);
    same(&leader, held.clone(), address("10.0.0.11", "alpha", 22432));

    let sync = format!("{kind}/golden-sync");
    alpha
        .write_sync(&SyncState::parse(r#"{"leader":"alpha"}"#), any, soon())
        .await
        .expect("healthy");
    same(&sync, json!({"leader": "alpha", "quorum": "0"}), none());
    let both = SyncState::parse(r#"{"leader":"alpha","quorum":1,"sync_standby":"gamma,beta"}"#);
    alpha.write_sync(&both, any, soon()).await.expect("healthy");
    let annotations = json!({"leader": "alpha", "quorum": "1", "sync_standby": "beta,gamma"});
    same(&sync, annotations, none());
    alpha.delete_sync(any, soon()).await.expect("healthy");
    same(&sync, Value::Null, none());

    let failover = format!("{kind}/golden-failover");
    let asked = r#"{"leader":"alpha","member":"beta","scheduled_at":"2026-11-24T00:43:22+00:00"}"#;
    alpha.write_failover(&Failover::parse(asked), any, soon()).await.expect("healthy");
    let annotations = json!({
        "leader": "alpha", "member": "beta", "scheduled_at": "2026-11-24T00:43:22+00:00",
    });
    same(&failover, annotations, none());
    alpha.write_failover(&Failover::default(), any, soon()).await.expect("healthy");
    same(&failover, Value::Null, none());

    let status = r#"{"conn_url":"postgres://127.0.0.1:22432/postgres","api_url":"http://127.0.0.1:22008/patroni","state":"running","role":"primary","version":"4.1.5","xlog_location":67108960,"timeline":1}"#;
    alpha.write_member(&MemberData::parse(status), soon()).await.expect("healthy");
    let pod = object(&kubernetes, "pods/alpha");
    assert_eq!(pod["annotations"], json!({"status": status}));
    assert_eq!(pod["labels"]["role"], "primary");
    for name in ["golden", "golden-config", "golden-failover", "golden-sync"] {
        let path = format!("/api/v1/namespaces/default/services/{name}");
        let service = kubernetes.api("GET", &path, None);
        assert_eq!(service.is_ok(), endpoints, "{service:?}");
        if let Ok(service) = service {
            assert_eq!(service["spec"]["clusterIP"], "None");
            assert_eq!(service["metadata"]["labels"], all);
        }
    }

    let last = Status::parse(r#"{"optime":83886520}"#);
    alpha.release_leader(Some(&last), soon()).await.expect("mine");
    let released = json!({
        "ttl": "20", "renewTime": "T", "acquireTime": "T", "transitions": "0",
        "optime": "83886520", "failsafe": failsafe,
    });
    same(&leader, released, none());
    beta.acquire_leader(soon()).await.expect("free");
    let taken = json!({
        "leader": "beta", "ttl": "20", "renewTime": "T", "acquireTime": "T", "transitions": "1",
        "optime": "83886520", "failsafe": failsafe,
    });
    same(&leader, taken, address("10.0.0.12", "beta", 22433));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_are_patronis() {
    objects_are_patronis(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_maps_are_patronis() {
    objects_are_patronis(false).await;
}

/// Labels follow the lock, and foreign labels stay. A Pod without a record is no member. A member without a Pod gets
/// an error that names it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_labelled() {
    let kubernetes = start().await;
    let config = KubernetesSection {
        roles: RoleLabels {
            leader: "master".into(),
            tmp_label: Some("tmp_role".into()),
            ..RoleLabels::default()
        },
        bootstrap_labels: [("phase".to_owned(), "bootstrapping".to_owned())].into(),
        ..config(&kubernetes)
    };
    let alpha = member(&kubernetes, config.clone(), "golden", "alpha");
    let beta = member(&kubernetes, config.clone(), "golden", "beta");
    let label = |name: &str| {
        let labels = object(&kubernetes, &format!("pods/{name}"))["labels"].clone();
        let text = |key: &str| labels[key].as_str().unwrap_or("-").to_owned();
        assert_eq!(
            (text("application"), text("cluster-name")),
            ("patroni".into(), "golden".into())
        );
        [text("role"), text("tmp_role"), text("phase")].join(" ")
    };
    let data =
        |role, state| MemberData { role: Some(role), state: Some(state), ..MemberData::default() };
    assert_eq!(label("alpha"), "- - -");
    let view = beta.load(Freshness::Latest, soon()).await.expect("healthy");
    assert_eq!(view.members, [], "nobody said anything yet");
    let write = |dcs: std::sync::Arc<hathi_kubernetes::Kubernetes>, role, state| async move {
        dcs.write_member(&data(role, state), soon()).await.expect("healthy");
    };
    write(alpha.clone(), Role::Uninitialized, State::Initdb).await;
    assert_eq!(label("alpha"), "- - bootstrapping");
    write(alpha.clone(), Role::Primary, State::Running).await;
    assert_eq!(label("alpha"), "- - -", "a primary without the lock leads nobody");
    alpha.acquire_leader(soon()).await.expect("free");
    write(alpha.clone(), Role::Primary, State::Running).await;
    assert_eq!(label("alpha"), "master primary -");
    write(beta.clone(), Role::Replica, State::CreatingReplica).await;
    assert_eq!(label("beta"), "- - bootstrapping");
    write(beta.clone(), Role::Replica, State::Running).await;
    assert_eq!(label("beta"), "replica replica -");
    alpha.release_leader(None, soon()).await.expect("mine");
    beta.acquire_leader(soon()).await.expect("free");
    write(beta.clone(), Role::Replica, State::Running).await;
    assert_eq!(label("beta"), "master primary -", "found before it is promoted");
    write(alpha, Role::Replica, State::Stopped).await;
    assert_eq!(label("alpha"), "- - -");

    let ghost = open(config, Scope::new("service", "golden"), MemberName::from("ghost"), TIMING);
    let missing = ghost.write_member(&MemberData::default(), soon()).await;
    let Err(hathi_dcs::DcsError::NotRetriable { why, .. }) = missing else { panic!("{missing:?}") };
    assert!(why.contains(r#"no Pod "ghost" in namespace "default""#), "{why}");
}

/// The former leader does nothing after its lock was revoked, as on a dead node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_takes_its_label_from_a_dead_pod() {
    let kubernetes = start().await;
    kubernetes.write_token(MEMBER);
    let all = [("configmaps", "create get list patch watch"), ("pods", "list patch watch")];
    kubernetes.allow("default", &all);
    let roles = RoleLabels {
        leader: "master".into(),
        tmp_label: Some("tmp_role".into()),
        ..RoleLabels::default()
    };
    let config = KubernetesSection { roles, ..config(&kubernetes) };
    let [alpha, beta, gamma] =
        ["alpha", "beta", "gamma"].map(|name| member(&kubernetes, config.clone(), "golden", name));
    let shown = || {
        ["alpha", "beta", "gamma"].map(|name| {
            let labels = object(&kubernetes, &format!("pods/{name}"))["labels"].clone();
            ["role", "tmp_role"].map(|key| labels[key].as_str().unwrap_or("-")).join(" ")
        })
    };
    let data = |role| MemberData {
        role: Some(role),
        state: Some(State::Running),
        ..MemberData::default()
    };
    let (primary, replica) = (data(Role::Primary), data(Role::Replica));
    let patch_alpha = |labels: Value| {
        let body = json!({"metadata": {"labels": labels}});
        kubernetes
            .api("PATCH", "/api/v1/namespaces/default/pods/alpha", Some(&body))
            .expect("a Pod");
    };
    alpha.acquire_leader(soon()).await.expect("free");
    alpha.write_member(&primary, soon()).await.expect("healthy");
    gamma.load(Freshness::Latest, soon()).await.expect("healthy");
    gamma.write_member(&replica, soon()).await.expect("healthy");
    assert_eq!(shown(), ["master primary", "- -", "replica replica"], "a standby removes nothing");

    let lock = beta.load(Freshness::Latest, soon()).await.expect("healthy").leader.expect("alpha");
    beta.revoke_leader(lock.version, soon()).await.expect("unchanged");
    beta.acquire_leader(soon()).await.expect("free");
    // Kubernetes changes the Pod of a dead node too.
    patch_alpha(json!({"other": "change"}));
    beta.write_member(&replica, soon()).await.expect("healthy");
    let moved = ["- -", "master primary", "replica replica"];
    assert_eq!(shown(), moved, "before the promotion");
    let view = beta.load(Freshness::Latest, soon()).await.expect("healthy");
    assert!(view.member(&"alpha".into()).is_some(), "its record stays");

    // A request of the former leader arrives late.
    patch_alpha(json!({"role": "master"}));
    beta.load(Freshness::Latest, soon()).await.expect("healthy");
    beta.write_member(&primary, soon()).await.expect("healthy");
    assert_eq!(shown(), moved);

    patch_alpha(json!({"role": "master"}));
    beta.load(Freshness::Latest, soon()).await.expect("healthy");
    kubernetes.allow("default", &[all[0], ("pods", "list watch")]);
    beta.write_member(&primary, soon()).await.expect("its own Pod is up to date");
    let why = beta.registration_failure().expect("a problem");
    assert!(why.contains("the Pod alpha") && why.contains(r#""patch" on "pods""#), "{why}");
    kubernetes.allow("default", &all);
    beta.write_member(&primary, soon()).await.expect("healthy");
    assert_eq!((shown(), beta.registration_failure()), (moved.map(str::to_owned), None));
}

/// A role label and an address that were removed or changed are written again, although neither the record nor the
/// owner of the lock changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn label_and_address_are_put_right() {
    let kubernetes = start().await;
    let config = KubernetesSection {
        use_endpoints: true,
        pod_ip: Some("10.0.0.11".to_owned()),
        ports: vec![KubernetesPort { name: Some("postgresql".into()), port: 5432, protocol: None }],
        ..config(&kubernetes)
    };
    let alpha = member(&kubernetes, config, "golden", "alpha");
    let data = MemberData {
        role: Some(Role::Primary),
        state: Some(State::Running),
        ..MemberData::default()
    };
    alpha.acquire_leader(soon()).await.expect("free");
    alpha.write_member(&data, soon()).await.expect("healthy");
    let patch = |path: &str, body: Value| {
        let path = format!("/api/v1/namespaces/default/{path}");
        kubernetes.api("PATCH", &path, Some(&body)).expect("a healthy API server");
    };
    let elsewhere = json!([{"addresses": [{"ip": "10.0.0.12"}], "ports": [{"port": 5432}]}]);
    for (label, subsets) in [(Value::Null, json!([])), (json!("replica"), elsewhere)] {
        patch("pods/alpha", json!({"metadata": {"labels": {"role": label}}}));
        patch("endpoints/golden", json!({"subsets": subsets}));
        alpha.renew_leader(soon()).await.expect("mine");
        let subsets = object(&kubernetes, "endpoints/golden")["subsets"].take();
        assert_eq!(subsets[0]["addresses"][0]["ip"], "10.0.0.11");
        until("the label is back", || async {
            alpha.load(Freshness::Watched, soon()).await.expect("healthy");
            alpha.write_member(&data, soon()).await.expect("healthy");
            (object(&kubernetes, "pods/alpha")["labels"]["role"] == "primary").then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_observer_counts_for_itself() {
    let kubernetes = start().await;
    let timing = Timing { ttl: 8, loop_wait: 1, retry_timeout: 3 };
    let handle = |me: &str| {
        kubernetes.make_pod("default", me, &labels("golden"));
        open(config(&kubernetes), Scope::new("", "golden"), MemberName::from(me), timing)
    };
    let (alpha, beta) = (handle("alpha"), handle("beta"));
    alpha.acquire_leader(soon()).await.expect("free");
    let free = || async { beta.load(Freshness::Latest, soon()).await.expect("up").is_unlocked() };
    until("beta counted to the end", || async { free().await.then_some(()) }).await;
    let gamma = handle("gamma");
    let early = gamma.acquire_leader(soon()).await;
    assert!(early.is_err_and(|error| error.says_not_owner()), "it has only just come");
    let view = gamma.load(Freshness::Latest, soon()).await.expect("up");
    assert_eq!(view.leader_name(), Some(&"alpha".into()));
    beta.acquire_leader(soon()).await.expect("it has seen it end");
    let lost = alpha.renew_leader(soon()).await;
    assert_eq!(lost, Err(hathi_dcs::DcsError::NotOwner { holder: Some("beta".into()) }));
    let now = object(&kubernetes, "configmaps/golden-leader");
    assert_eq!(now["annotations"]["transitions"], "1");
}

/// The objects of a group have its number in their names and in a label, and the smallest Role is enough to read
/// another group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_named_after_their_group() {
    let kubernetes = start().await;
    kubernetes.write_token(MEMBER);
    let verbs = "create get list patch watch";
    let (pods, services) = (("pods", "list patch watch"), ("services", "create"));
    kubernetes.allow("default", &[("endpoints", verbs), ("configmaps", verbs), pods, services]);
    let mut expected = labels("demo");
    expected["citus-group"] = json!("1");
    kubernetes.make_pod("default", "alpha", &expected);
    for (kind, leader) in [("endpoints", "demo-1"), ("configmaps", "demo-1-leader")] {
        let handle = |group: u32, me: &str| {
            let use_endpoints = kind == "endpoints";
            let section = KubernetesSection { use_endpoints, ..config(&kubernetes) };
            let scope = Scope::new("service", "demo").with_group(Some(CitusGroup(group)));
            open(section, scope, MemberName::from(me), TIMING)
        };
        let alpha = handle(1, "alpha");
        alpha.acquire_leader(soon()).await.expect("free");
        alpha.write_config(&Map::new(), Expect::Absent, soon()).await.expect("absent");
        alpha.write_member(&MemberData::default(), soon()).await.expect("healthy");
        for name in [leader, "demo-1-config"] {
            let found = object(&kubernetes, &format!("{kind}/{name}"));
            assert_eq!(found["labels"], expected, "{name}");
        }
        let groups = handle(0, "beta").load_groups(None, soon()).await.expect("it may list");
        assert!(groups[&CitusGroup(1)].leader_member().is_some(), "{groups:?}");
    }
}

/// beta has seen the lock free. Before it asks, it learns of alpha's claim, with the version that a write would need.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_version_of_the_object_gives_no_right_to_the_lock() {
    let kubernetes = start().await;
    let [alpha, beta] =
        ["alpha", "beta"].map(|me| member(&kubernetes, config(&kubernetes), "race", me));
    let leader = async || {
        let view = beta.load(Freshness::Latest, soon()).await.expect("healthy");
        view.leader_name().cloned()
    };
    // The first race creates the object, and the second one changes it.
    for _ in 0..2 {
        assert_eq!(leader().await, None);
        alpha.acquire_leader(soon()).await.expect("free");
        let holder = leader().await;
        assert_eq!(holder, Some("alpha".into()));
        assert_eq!(
            beta.acquire_leader(soon()).await,
            Err(hathi_dcs::DcsError::NotOwner { holder })
        );
        alpha.release_leader(None, soon()).await.expect("still mine");
    }
}

/// The claim has the version of its object, which the events share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_does_not_fail_the_creation_of_the_cluster() {
    use hathi_model::event_log::{ClusterEvent, EventKind, update};
    let kubernetes = start().await;
    let alpha = member(&kubernetes, config(&kubernetes), "created", "alpha");
    let now = chrono::Utc::now();
    let note = async || {
        let entry = ClusterEvent::new(now, EventKind::Member, "alpha joined");
        update(&*alpha, now, soon(), |all| all.push(entry.clone())).await.expect("healthy");
        alpha.load(Freshness::Latest, soon()).await.expect("healthy").events.is_some()
    };
    alpha.write_initialize("", Expect::Absent, soon()).await.expect("free");
    let claim = alpha.load(Freshness::Latest, soon()).await.expect("healthy").initialize_version;
    assert!(!note().await);
    let expect = Expect::Version(claim.expect("a claim"));
    alpha.write_initialize("7711467298858918990", expect, soon()).await.expect("still mine");
    assert!(note().await);
}
