//! Tests of the active configuration without an agent around it: what a new `/config`, and a file that is read
//! again, change.

use crate::active_config::{ActiveConfig, ConfigConsumers, StartConfig, watchdog_settings};
use hathi_api::ApiServer;
use hathi_config as config;
use hathi_dcs::Timing;
use hathi_model::ports::Configuration;
use hathi_model::settings::ConfigSource;
use hathi_postgres::{self as postgres, LocalPostgres, PostmasterHooks};
use hathi_watchdog::{KernelWatchdog, LinuxDriver};
use serde_json::{Map, Value, json};
use std::sync::{Arc, Mutex};
use tracing::Level;

/// A configuration that was loaded from a file, and what it changed.
struct Scene {
    configuration: ActiveConfig,
    /// The `ttl` of each configuration that came into force.
    ttls: Arc<Mutex<Vec<u32>>>,
    /// The log levels that a reload applied.
    levels: Arc<Mutex<Vec<Level>>>,
    api: ApiServer,
    dir: tempfile::TempDir,
}

fn map(document: Value) -> Map<String, Value> {
    document.as_object().cloned().expect("a mapping")
}

/// Writes the file of a node with this change.
fn write(dir: &tempfile::TempDir, change: Value) {
    let login = json!({"username": "u", "password": "dummy"});
    let mut file = map(json!({
        "scope": "demo", "name": "a", "watchdog": {"mode": "off"},
        "restapi": {"listen": "127.0.0.1:0", "connect_address": "127.0.0.1:8008"},
        "raft": {"self_addr": "127.0.0.1:2222", "data_dir": dir.path().join("raft")},
        "postgresql": {
            "listen": "127.0.0.1:5432", "connect_address": "127.0.0.1:5432",
            "data_dir": dir.path().join("data"),
            "authentication": {"superuser": login, "replication": login},
        },
    }));
    config::merge(&mut file, map(change));
    std::fs::write(dir.path().join("node.yml"), Value::Object(file).to_string()).unwrap();
}

async fn scene() -> Scene {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, json!({}));
    let path = dir.path().join("node.yml");
    let environment = config::Environment::new();
    let (local, _) = config::load(Some(&path), &environment, hathi_config::ALL_STORES).unwrap();
    let dynamic = map(json!({"ttl": 30}));
    let (settings, _) = config::effective(&local, &dynamic);
    let api = ApiServer::bind(local.restapi.clone()).await.unwrap();
    let dcs = hathi_stores::client(&local.dcs, local.scope.clone(), Timing::default()).unwrap();
    let of_postgres = Arc::new(postgres::PostgresSettings::from_config(&local, &settings));
    let postgres = LocalPostgres::new(of_postgres, PostmasterHooks::default());
    let watchdog = watchdog_settings(&local, settings.timing);
    let watchdog = KernelWatchdog::new(watchdog, Arc::new(LinuxDriver), hathi_dcs::boottime);
    let ttls = Arc::new(Mutex::new(Vec::new()));
    let levels = Arc::new(Mutex::new(Vec::new()));
    let (changed, reloaded) = (ttls.clone(), levels.clone());
    let consumers = ConfigConsumers {
        dcs,
        store_credentials: hathi_stores::StoreCredentials::without_backend(local.dcs.clone()),
        postgres,
        api: api.handle(),
        watchdog: Arc::new(watchdog),
        on_change: Box::new(move |settings| changed.lock().unwrap().push(settings.timing.ttl)),
        on_reload: Box::new(move |local| {
            reloaded.lock().unwrap().push(local.log.level);
            if local.log.dir.is_some() { Err("log.dir: refused".to_owned()) } else { Ok(()) }
        }),
    };
    let start = StartConfig {
        path: Some(path),
        environment,
        local,
        dynamic,
        source: ConfigSource::Read,
        settings,
        member_addresses: Default::default(),
    };
    let configuration = ActiveConfig::new(start, consumers);
    Scene { configuration, ttls, levels, api, dir }
}

#[tokio::test]
async fn only_another_document_changes_something() {
    let scene = scene().await;
    for document in [json!({}), json!({"ttl": 30})] {
        scene.configuration.apply(&map(document)).await.unwrap();
        assert_eq!(scene.configuration.dynamic(), map(json!({"ttl": 30})));
    }
    assert!(scene.ttls.lock().unwrap().is_empty());
    let other = map(json!({"ttl": 40}));
    scene.configuration.apply(&other).await.unwrap();
    assert_eq!(*scene.ttls.lock().unwrap(), [40]);
    assert_eq!(scene.configuration.dynamic(), other);
    assert_eq!(scene.configuration.settings().timing.ttl, 40);
}

/// A reload applies the whole file, or nothing of it if one section cannot be applied.
#[tokio::test]
async fn a_reload_is_whole_or_nothing() {
    let Scene { configuration, levels, api, dir, .. } = scene().await;
    let has_tags = |tags: Value| assert_eq!(configuration.settings().tags, map(tags));

    write(&dir, json!({"tags": {"rack": 1}, "log": {"dir": "/refused"}}));
    assert_eq!(configuration.reload().await, Err("log.dir: refused".to_owned()));
    has_tags(json!({}));

    // Without a server no change of the REST API succeeds, and the log gets its old settings back.
    drop(api);
    levels.lock().unwrap().clear();
    write(
        &dir,
        json!({"tags": {"rack": 2}, "log": {"level": "DEBUG"}, "restapi": {"request_timeout": 9}}),
    );
    assert!(configuration.reload().await.is_err());
    assert_eq!(*levels.lock().unwrap(), [Level::DEBUG, Level::INFO]);
    has_tags(json!({}));

    write(&dir, json!({"tags": {"rack": 3}, "log": {"level": "ERROR"}}));
    assert_eq!(configuration.reload().await, Ok(()));
    assert_eq!(levels.lock().unwrap().last(), Some(&Level::ERROR));
    has_tags(json!({"rack": 3}));
}

/// The last `/config` lies beside the data, and is written only after a change.
#[tokio::test]
async fn a_copy_of_the_document_lies_beside_the_data() {
    let scene = scene().await;
    let data = scene.dir.path().join("data");
    let copy = data.join("patroni.dynamic.json");
    scene.configuration.write_cache();
    assert!(!copy.exists(), "there is no data");
    std::fs::create_dir_all(data.join("global")).unwrap();
    std::fs::write(data.join("global/pg_control"), "").unwrap();
    let written = || {
        scene.configuration.write_cache();
        let text = std::fs::read_to_string(&copy).ok()?;
        std::fs::remove_file(&copy).unwrap();
        serde_json::from_str::<Value>(&text).ok()
    };
    assert_eq!(written(), Some(json!({"ttl": 30})));
    assert_eq!(written(), None, "no change");
    scene.configuration.apply(&map(json!({"ttl": 40}))).await.unwrap();
    assert_eq!(written(), Some(json!({"ttl": 40})));
}

#[tokio::test]
async fn a_reload_takes_back_no_document_that_arrives_meanwhile() {
    let Scene { configuration, api, dir, .. } = scene().await;
    let snapshot = hathi_api::Snapshot::new("a".into(), "demo", Default::default());
    let (_publisher, snapshots) = tokio::sync::watch::channel(Arc::new(snapshot));
    let commands = tokio::sync::mpsc::channel(1).0;
    hathi_tasks::spawn(api.run(snapshots, commands, std::future::pending()));
    write(&dir, json!({"restapi": {"request_timeout": 9}}));
    let other = map(json!({"ttl": 40}));
    // The reload is polled first, and waits for the REST server.
    let (reloaded, applied) = futures::join!(configuration.reload(), configuration.apply(&other));
    assert_eq!(applied, Ok(()));
    assert_eq!(reloaded, Ok(()));
    assert_eq!((configuration.dynamic(), configuration.settings().timing.ttl), (other, 40));
}
