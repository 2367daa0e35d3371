//! What each release has stored opens whole. README.md says how the folders here were written.

use hathi_dcs::conformance::soon;
use hathi_dcs::{ClusterView, Dcs, Freshness, Scope, Timing};
use hathi_model::operation::Operations;
use hathi_raft::{RaftConfig, RaftStore};
use hathi_test_support::{osuser, ports, yaml};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const RELEASES: [&str; 2] = ["0.1.0", "0.2.0"];

fn stored(release: &str, name: &str) -> PathBuf {
    crate::checkout().join("tests/e2e/stored").join(release).join(name)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

/// Writes a file that only the user of the servers can read.
fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    osuser::give(path);
}

/// Runs hathi in `dir`, and returns its standard output and error.
fn hathi(dir: &Path, arguments: &str) -> (String, String) {
    let mut command = Command::new(crate::hathi());
    command.args(arguments.split(' ')).current_dir(dir).env_clear().env("PATH", "/usr/bin:/bin");
    let output = osuser::as_server(&mut command).output().unwrap();
    let [out, error] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(output.status.success(), "hathi {arguments}: {out}{error}");
    (out, error)
}

/// Asserts that `now` has every value of `then`. A later version may add fields.
fn assert_kept(now: &Value, then: &Value, path: &str) {
    match (now, then) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                assert_kept(&now[key], value, &format!("{path}.{key}"));
            }
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).for_each(|(now, then)| assert_kept(now, then, path));
        }
        _ => assert_eq!(now, then, "{path}"),
    }
}

/// Starts the embedded store on an archived directory, and writes `ctl.yml` for it into `dir`.
async fn open_store(archive: &Path, dir: &Path) -> Arc<RaftStore> {
    let data = dir.join("store");
    std::fs::create_dir(&data).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]).arg(archive).current_dir(&data);
    assert!(tar.status().unwrap().success());
    let address = format!("127.0.0.1:{}", ports::free_port());
    let file = json!({"scope": "main", "raft": {"self_addr": address, "data_dir": data}});
    write(&dir.join("ctl.yml"), &file.to_string());
    // As in the file of `hathi init`, so that no new store can stand in for the archived one.
    let config = RaftConfig { is_existing_store: true, ..RaftConfig::new(address, data) };
    let scope = Scope::new("service", "main");
    RaftStore::start(config, scope, "a".into(), Timing::default()).await.unwrap()
}

/// Returns a record as this build would write it again, because only that shows what a tolerant reader has lost.
fn rewritten(view: &ClusterView, name: &str) -> Value {
    match name {
        "config" => json!(*view.config.as_ref().unwrap().value),
        "failsafe" => parse(&view.failsafe.as_ref().unwrap().to_wire()),
        "history" => parse(&view.history.to_wire()),
        "initialize" => parse(view.initialize.as_ref().unwrap()),
        "operation" => json!(Operations::of(view)),
        "status" => parse(&view.status.to_wire()),
        "sync" => parse(&view.sync.as_ref().unwrap().value.to_wire()),
        _ => panic!("the record {name} is not compared"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_embedded_store_has_every_record() {
    for release in RELEASES {
        let dir = osuser::server_dir("hathi-stored");
        let store = open_store(&stored(release, "store.tar.gz"), dir.path()).await;
        let view = store.load(Freshness::Latest, soon()).await.unwrap();
        let keys = parse(&read(&stored(release, "keys.json")));
        for (key, text) in keys.as_object().unwrap() {
            let text = text.as_str().unwrap();
            if let Some(name) = key.strip_prefix("/service/main/") {
                let path = format!("{release}: {name}");
                assert_kept(&rewritten(&view, name), &parse(text), &path);
            } else {
                assert_eq!(key, "roster");
                let servers = view.store.iter().flat_map(|it| &it.servers);
                let servers = servers.map(|it| (it.name.as_str(), it.is_voter, it.is_witness));
                assert_eq!(Vec::from_iter(servers), [("a", true, false)], "{release}: {text}");
            }
        }
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saved_store_is_restored_into_the_one_that_init_has_prepared() {
    for release in RELEASES {
        let dir = osuser::server_dir("hathi-stored");
        let store = open_store(&stored(release, "new-store.tar.gz"), dir.path()).await;
        assert_eq!(store.load(Freshness::Latest, soon()).await.unwrap().initialize, None);
        let text = read(&stored(release, "saved.json"));
        write(&dir.path().join("saved.json"), &text);
        hathi(dir.path(), "ctl -c ctl.yml dcs restore --force saved.json");
        let mut again = parse(&hathi(dir.path(), "ctl -c ctl.yml dcs save -").0);
        let mut saved = parse(&text);
        // A copy must not bring back the claim of a backup, so the command leaves that record out.
        saved["operation"]["backups"] = Value::Null;
        again["saved_at"] = saved["saved_at"].clone();
        assert_kept(&again, &saved, release);
        store.shutdown().await;
    }
}

#[test]
fn the_files_of_init_are_valid_and_their_secret_gives_the_same_authority() {
    for release in RELEASES {
        let dir = osuser::server_dir("hathi-stored");
        let (dir, bin_dir) = (dir.path(), yaml::bin_dir());
        for file in std::fs::read_dir(stored(release, "init")).unwrap().map(Result::unwrap) {
            let text = read(&file.path())
                .replace("/tmp/hathi-stored", dir.to_str().unwrap())
                .replace("/usr/lib/postgresql/15/bin", &bin_dir)
                .replace("127.0.0.1:28008", &format!("127.0.0.1:{}", ports::free_port()));
            write(&dir.join(file.file_name()), &text);
        }
        // This comes first, because the stored certificate of the member expires.
        hathi(dir, "renew-certificate main.yml");
        let mut verify = Command::new("openssl");
        verify.args(["verify", "-CAfile"]).arg(stored(release, "init/main.ca.crt"));
        assert!(verify.arg(dir.join("main.node.pem")).status().unwrap().success(), "{release}");

        let (printed, remarks) = hathi(dir, "validate-config -i --print main.yml");
        let is_expected =
            |line: &&str| line.starts_with("note: ") || line.contains("cannot use 127.0.0.1");
        let others = remarks.lines().filter(|line| !is_expected(line));
        assert_eq!(Vec::from_iter(others), [""; 0], "{release}");
        let [now, then] = [printed, read(&dir.join("main.yml"))]
            .map(|text| hathi_config::parse_yaml("main.yml", &text).unwrap());
        assert_kept(&now, &then, release);
    }
}
