//! Tests of whole documents with [`load`] and [`effective`].

mod citus;
mod effective_values;
mod key_tables;
mod patroni_peer;
mod reference;
mod sizes;
mod sources;

use super::*;
use hathi_model::settings::IgnoredSlot;
use proptest::prelude::*;
use serde_json::{Map, Value, json};
use std::io::Write;
use std::path::Path;

fn environment(variables: &[(&str, &str)]) -> Environment {
    variables.iter().map(|(name, text)| (name.to_string(), text.to_string())).collect()
}

pub(super) fn load_text(text: &str) -> Result<(Local, Vec<ConfigIssue>), ConfigError> {
    let mut file = tempfile::Builder::new().suffix(".yml").tempfile().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    load(Some(file.path()), &environment(&[("HOME", "/home/x")]), ALL_STORES)
}

/// A whole valid file, with `change` merged over it.
pub(super) fn with(change: Value) -> Value {
    let mut whole = json!({
        "scope": "batman", "name": "a",
        "restapi": {"listen": "10.0.0.1:8008", "connect_address": "10.0.0.1:8008"},
        "raft": {"self_addr": "10.0.0.1:2222", "data_dir": "/tmp/r"},
        "bootstrap": {"dcs": {}},
        "postgresql": {
            "listen": "10.0.0.1:5432", "connect_address": "10.0.0.1:5432", "data_dir": "/d",
            "authentication": {
                "superuser": {"username": "postgres", "password": "geheim"},
                "replication": {"username": "rep", "password": "geheim"}
            }
        }
    });
    merge(whole.as_object_mut().unwrap(), change.as_object().unwrap().clone());
    whole
}

fn loaded(change: Value) -> (Local, Vec<String>) {
    let (local, warnings) = load_text(&with(change).to_string()).unwrap();
    (local, warnings.iter().map(ToString::to_string).collect())
}

fn settings(change: Value, dynamic: Value) -> (Settings, Vec<String>) {
    let (local, _) = loaded(change);
    let (settings, warnings) = effective(&local, dynamic.as_object().unwrap());
    (settings, warnings.iter().map(ToString::to_string).collect())
}

#[test]
fn the_smallest_file_and_its_defaults() {
    let (local, warnings) = loaded(json!({}));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(local.name.as_str(), "a");
    assert_eq!(local.scope.prefix(), "/service/batman/");
    assert_eq!(local.api_url(), "http://10.0.0.1:8008/patroni");
    assert_eq!(local.postgresql.config_dir, Path::new("/d"));
    assert_eq!(local.postgresql.pgpass, Path::new("/home/x/pgpass"));
    assert_eq!(local.postgresql.authentication.rewind, local.postgresql.authentication.superuser);
    assert_eq!(local.restapi.request_queue_size, 5);
    assert_eq!(local.watchdog, WatchdogSection::default());
    assert_eq!(local.guard.mode, GuardMode::Required);
    assert_eq!(local.log, LogSection::default());
    let no_tags = Tags {
        nofailover: false,
        failover_priority: 1,
        nosync: false,
        sync_priority: 1,
        nostream: false,
        replicatefrom: None,
        published: Default::default(),
    };
    assert_eq!(local.tags, no_tags);
    assert!(!format!("{local:?}").contains("geheim"), "a secret in Debug");
    let (defaults, _) = effective(&local, &Map::new());
    assert_eq!(defaults.cluster.maximum_lag_on_failover, 1_048_576);
    assert_eq!(
        (defaults.cluster.primary_start_timeout, defaults.cluster.primary_stop_timeout),
        (300, 0)
    );
    assert_eq!(
        (defaults.cluster.member_slots_ttl, defaults.cluster.max_timelines_history),
        (1800, 0)
    );
    assert!(
        defaults.cluster.use_slots && !defaults.cluster.pause && !defaults.cluster.check_timeline
    );
    let pg = &defaults.postgresql;
    assert_eq!(
        (pg.pg_ctl_timeout, pg.database.as_str(), pg.use_pg_rewind),
        (60, "postgres", false)
    );
    assert_eq!(pg.create_replica_methods, ["basebackup"]);
}

/// An empty address, as templates leave it, is the one to listen on. An empty
/// value that is required is named, whatever its form.
#[test]
fn empty_values_are_defaults_or_named() {
    for empty in [json!(""), json!([]), json!(false)] {
        let address = json!({"connect_address": empty});
        let (local, _) = loaded(json!({"restapi": address, "postgresql": address}));
        assert_eq!(local.restapi.connect_address.to_string(), "10.0.0.1:8008", "{empty}");
        assert_eq!(local.postgresql.connect_address.to_string(), "10.0.0.1:5432", "{empty}");
    }
    for empty in [json!(""), json!([]), json!({})] {
        let error = load_text(&with(json!({"name": empty})).to_string()).unwrap_err().to_string();
        assert!(error.contains("name: is empty; give it a value"), "{empty}: {error}");
    }
}

/// A PostgreSQL that listens on no address keeps to its sockets, and the REST API always has an address.
#[test]
fn a_port_alone_means_sockets_only() {
    let (local, _) =
        loaded(json!({"restapi": {"listen": ":8009"}, "postgresql": {"listen": ":5433"}}));
    let listen = &local.postgresql.listen;
    assert_eq!((listen.hosts_text().as_str(), listen.port), ("", 5433));
    assert_eq!(local.restapi.listen.hosts, ["*"]);
}

/// Relative paths, as in Patroni's own example, are below the working directory
/// of the agent. PostgreSQL runs in its data directory, and reads the password file, too.
#[test]
fn relative_paths_are_completed() {
    let paths = json!({"data_dir": "data/pg0", "config_dir": "etc", "pgpass": "./pass"});
    let (local, _) = loaded(json!({"postgresql": paths}));
    let (here, pg) = (std::env::current_dir().unwrap(), &local.postgresql);
    let found = [&pg.data_dir, &pg.config_dir, &pg.pgpass];
    assert_eq!(found, [&here.join("data/pg0"), &here.join("etc"), &here.join("pass")]);
}

/// Every missing or ill-typed key is one line with file, line and path.
#[test]
fn bad_values_are_named_with_path() {
    for (change, path, text) in [
        (json!({"scope": null}), "scope", "is not defined"),
        (json!({"name": ""}), "name", "is empty"),
        (json!({"name": "a/b"}), "name", "slash"),
        (json!({"name": "__patroni_strict_sync_replica_placeholder__"}), "name", "reserved"),
        (json!({"restapi": null}), "restapi", "is not defined"),
        (json!({"restapi": {"listen": null}}), "restapi.listen", "is not defined"),
        (json!({"restapi": {"listen": "8008"}}), "restapi.listen", "host:port"),
        (json!({"restapi": {"listen": ["x"]}}), "restapi.listen", "text is expected"),
        (
            json!({"restapi": {"authentication": {"username": "u"}}}),
            "restapi.authentication.password",
            "is not defined",
        ),
        (json!({"citus": {"group": 1, "database": "x"}}), "citus", "the embedded store"),
        (
            json!({"postgresql": {"authentication": {"superuser": {"sslmode": "Require"}}}}),
            "postgresql.authentication.superuser.sslmode",
            "one of disable, allow",
        ),
        (
            json!({"postgresql": {"authentication": {"replication": {"password": "geheim\n"}}}}),
            "postgresql.authentication.replication.password",
            "a line break",
        ),
        (json!({"postgresql": null}), "postgresql", "is not defined"),
        (json!({"postgresql": "x"}), "postgresql", "mapping"),
        (json!({"postgresql": {"data_dir": null}}), "postgresql.data_dir", "is not defined"),
        (json!({"name": null}), "name", "is not defined"),
        (json!({"postgresql": {"parameters": [1]}}), "postgresql.parameters", "mapping"),
        (
            json!({"restapi": {"connect_address": "10.9.0.1 192.168.7.3:8008"}}),
            "restapi.connect_address",
            "one host:port",
        ),
        (
            json!({"postgresql": {"connect_address": "pg1,pg2:5432"}}),
            "postgresql.connect_address",
            "one host:port",
        ),
        (
            json!({"postgresql": {"proxy_address": "{{ ip }}:6432"}}),
            "postgresql.proxy_address",
            "host:port",
        ),
        (json!({"bootstrap": {"dcs": [1]}}), "bootstrap.dcs", "mapping"),
        (json!({"raft": {"self_addr": null}}), "raft.self_addr", "is not defined"),
        (json!({"raft": {"partner_addrs": ["x"]}}), "raft.partner_addrs", "host:port"),
        (json!({"log": 5}), "log", "mapping"),
    ] {
        let file = with(change.clone()).to_string();
        let error = load_text(&file).expect_err(&file);
        let found = error.errors.iter().find(|p| p.path == path && p.text.contains(text));
        assert!(found.is_some(), "{change}: {error}");
        assert!(!error.to_string().contains("geheim"), "a secret: {error}");
    }
}

/// Odd forms that files in use have and that Patroni accepts are warnings that name the key, and the file is used.
#[test]
fn odd_shapes_are_warnings() {
    for (change, path) in [
        (
            json!({"postgresql": {"authentication": {"superuser": null}}}),
            "authentication.superuser",
        ),
        (json!({"postgresql": {"authentication": null}}), "authentication.replication"),
        (
            json!({"postgresql": {"create_replica_methods": {"wal_g": {"threads": 2}}}}),
            "postgresql.create_replica_methods",
        ),
        (
            json!({"postgresql": {"create_replica_methods": [{"basebackup": {"checkpoint": "fast"}}]}}),
            "postgresql.create_replica_methods.0",
        ),
        (json!({"postgresql": {"basebackup": [{"verbose": true}]}}), "basebackup.0.verbose"),
        (json!({"postgresql": {"basebackup": "checkpoint=fast"}}), "postgresql.basebackup"),
        (
            json!({"postgresql": {"basebackup": [{"max-rate": "50M", "checkpoint": "fast"}]}}),
            "postgresql.basebackup.0",
        ),
        (json!({"postgresql": {"callbacks": {"on_stop": "a 'b"}}}), "callbacks.on_stop"),
        (json!({"postgresql": {"callbacks": "/usr/bin/notify"}}), "postgresql.callbacks"),
        (json!({"postgresql": {"parameters": {"search_path": ["app", "public"]}}}), "search_path"),
        (json!({"postgresql": {"parameters": {"work_mem": {"value": 4}}}}), "parameters.work_mem"),
        (json!({"restapi": {"authentication": {"username": "u", "password": ""}}}), "password"),
        (json!({"bootstrap": {"dcs": {"ttl": "x"}}}), "bootstrap.dcs.ttl"),
        (json!({"bootstrap": {"method": "wal_e"}}), "bootstrap.wal_e"),
        (json!({"bootstrap": {"initdb": ["pgdata=/x"]}}), "bootstrap.initdb"),
        (json!({"bootstrap": {"initdb": [{"locale": false}]}}), "bootstrap.initdb.0.locale"),
        (json!({"bootstrap": {"initdb": [{"data-checksums": true}]}}), "initdb.0.data-checksums"),
        (json!({"bootstrap": {"post_init": "setup 'x"}}), "bootstrap.post_init"),
        (json!({"watchdog": false}), "watchdog"),
    ] {
        let (_, warnings) = loaded(change.clone());
        assert!(warnings.iter().any(|line| line.contains(path)), "{change}: {warnings:?}");
        assert!(!warnings.iter().any(|line| line.contains("geheim")), "a secret: {warnings:?}");
    }
    // Values that Patroni treats as absent cause no warning.
    for nothing in [
        json!({"tags": [], "log": "", "ctl": {}}),
        json!({"postgresql": {"create_replica_methods": [], "callbacks": {}, "pg_hba": []}}),
        json!({"postgresql": {"pre_promote": false, "proxy_address": "", "custom_conf": ""}}),
        json!({"restapi": {"certfile": false, "allowlist": []}}),
        json!({"scope": "team/db"}),
    ] {
        let (local, warnings) = loaded(nothing.clone());
        assert!(warnings.is_empty(), "{nothing}: {warnings:?}");
        assert_eq!((local.restapi.certfile, local.postgresql.proxy_address), (None, None));
    }
}

#[test]
fn odd_shapes_mean_what_they_mean_to_patroni() {
    let login = |username: &str| json!({"username": username, "password": "geheim"});
    let (local, _) = loaded(json!({"postgresql": {"authentication": {"superuser": null}}}));
    let users = &local.postgresql.authentication;
    assert_eq!(
        (&users.superuser, &users.rewind),
        (&Credentials::default(), &Credentials::default())
    );
    assert_eq!(users.replication.username.as_deref(), Some("rep"));
    let users = json!({"authentication": {"superuser": login("boss"), "replication": null}});
    let (local, _) = loaded(json!({ "postgresql": users }));
    assert_eq!(local.postgresql.authentication.replication.username.as_deref(), Some("boss"));

    let (got, _) = settings(
        json!({"postgresql": {
            "create_replica_methods": {"wal_g": {"threads": 2}, "basebackup": null},
            "wal_g": {"command": "fetch"},
            "basebackup": ["verbose", {"progress": true}, {"checkpoint": "fast"}, 5, {"a": "1", "b": "2"}],
            "pg_hba": "local all all peer\n\nhost all all 10.1.0.0/16 scram-sha-256\n",
            "pre_promote": "fence 'x", "before_stop": false,
            "parameters": {"search_path": ["app", "public"], "work_mem": {"value": 4}},
        }}),
        json!({}),
    );
    let pg = &got.postgresql;
    assert_eq!(pg.create_replica_methods, ["wal_g", "basebackup"]);
    assert_eq!(
        (pg.replica_methods.len(), pg.replica_methods["wal_g"].command.as_str()),
        (1, "fetch")
    );
    let checkpoint = ("checkpoint".into(), Some("fast".into()));
    assert_eq!(pg.basebackup, [("verbose".into(), None), checkpoint]);
    assert_eq!(pg.pg_hba, ["local all all peer", "host all all 10.1.0.0/16 scram-sha-256"]);
    // The command fails, and so does each promotion: no member is promoted without the requested
    // fencing.
    assert_eq!((pg.pre_promote.as_deref(), &pg.before_stop), (Some("fence 'x"), &None));
    assert_eq!(pg.parameters["search_path"], "app, public");
    assert_eq!(pg.parameters.get("work_mem"), None);

    let (local, _) = loaded(json!({"bootstrap": {
        "method": "wal_e",
        "initdb": [{"data-checksums": true}, {"locale": false}, "pwfile=/x", {"encoding": "UTF8", "k": "v"}],
    }}));
    let bootstrap = local.bootstrap.unwrap();
    assert_eq!(bootstrap.method, BootstrapMethod::Initdb);
    let pair = |name: &str, value: &str| (name.to_owned(), Some(value.to_owned()));
    let checksums = ("data-checksums".into(), None);
    assert_eq!(bootstrap.initdb, [checksums, pair("encoding", "UTF8"), pair("k", "v")]);
    let (local, _) = loaded(json!({"restapi": {"connect_address": "pg7.example"}}));
    assert_eq!(local.restapi.connect_address.to_string(), "pg7.example:8008");
}

/// The error contains the warnings too, because they often explain the problem.
#[test]
fn warnings_stand_beside_problems() {
    let error = load_text(&with(json!({"name": null, "nmae": "a"})).to_string()).unwrap_err();
    assert_eq!(error.errors.len(), 1, "{error}");
    assert!(error.to_string().contains(": name: is not defined"), "{error}");
    assert!(error.warnings[0].to_string().contains("did you mean name?"), "{:?}", error.warnings);
}

/// The messages for an unusable file.
#[test]
fn errors_name_file_and_line() {
    for (text, line, words) in [
        ("a: [1,\n", 2, "bad YAML"),
        ("a:\n\tb: c\n", 2, "tab"),
        ("- a\n", 1, "a mapping is expected"),
        ("\n\nscope:\n  x: 1\n", 3, "scope: is a mapping"),
    ] {
        let message = load_text(text).unwrap_err().to_string();
        assert!(message.contains(&format!(".yml:{line}: ")), "{text:?}: {message}");
        assert!(message.contains(words), "{text:?}: {message}");
    }
    assert!(load_text("").unwrap_err().to_string().contains("mapping is expected"));
    assert!(load_text("{}").unwrap_err().to_string().contains("is empty"));
    let nowhere =
        load(Some(Path::new("/nonexistent.yml")), &Environment::new(), ALL_STORES).unwrap_err();
    assert!(nowhere.to_string().starts_with("/nonexistent.yml: no such file"), "{nowhere}");
    assert!(
        load(None, &Environment::new(), ALL_STORES).unwrap_err().to_string().contains("is empty")
    );
}

#[test]
fn sources_and_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, value: Value| {
        std::fs::write(dir.path().join(name), value.to_string()).unwrap();
    };
    write("b.yml", json!({"name": "second", "log": {"level": "DEBUG"}}));
    write("a.yaml", with(json!({"name": "first"})));
    write("c.txt", json!({"name": "third"}));
    let (local, _) = load(Some(dir.path()), &Environment::new(), ALL_STORES).unwrap();
    assert_eq!((local.name.as_str(), local.log.level), ("second", tracing::Level::DEBUG));

    let variables = environment(&[("PATRONI_NAME", "env"), ("PATRONI_LOG_LEVEL", "ERROR")]);
    let (local, _) = load(Some(dir.path()), &variables, ALL_STORES).unwrap();
    assert_eq!((local.name.as_str(), local.log.level), ("env", tracing::Level::ERROR));

    // A whole document in a variable replaces all other variables.
    let text = with(json!({"name": "whole"})).to_string();
    let variables = environment(&[("PATRONI_NAME", "env"), ("PATRONI_CONFIGURATION", &text)]);
    assert_eq!(load(None, &variables, ALL_STORES).unwrap().0.name.as_str(), "whole");
    assert_eq!(
        load(Some(Path::new("/nonexistent")), &variables, ALL_STORES).unwrap().0.name.as_str(),
        "whole"
    );

    write("d.yml", json!([1]));
    assert!(load(Some(dir.path()), &Environment::new(), ALL_STORES).is_err());
}

/// A node that is configured by the environment alone.
#[test]
fn the_environment_alone_is_enough() {
    let variables = environment(&[
        ("PATRONI_NAME", "a"),
        ("PATRONI_SCOPE", "s"),
        ("PATRONI_RESTAPI_LISTEN", "0.0.0.0:8008"),
        ("PATRONI_RESTAPI_CONNECT_ADDRESS", "h:8008"),
        ("PATRONI_POSTGRESQL_LISTEN", "0.0.0.0:5432"),
        ("PATRONI_POSTGRESQL_CONNECT_ADDRESS", "h:5432"),
        ("PATRONI_POSTGRESQL_DATA_DIR", "/d"),
        ("PATRONI_SUPERUSER_USERNAME", "u"),
        ("PATRONI_REPLICATION_USERNAME", "r"),
        ("PATRONI_RAFT_SELF_ADDR", "h:1"),
        ("PATRONI_RAFT_DATA_DIR", "/r"),
    ]);
    let (local, warnings) = load(None, &variables, ALL_STORES).unwrap();
    assert_eq!(warnings, []);
    assert_eq!(local.postgresql.authentication.replication.username.as_deref(), Some("r"));
    assert!(local.bootstrap.is_none());
}

#[test]
fn the_section_etcd_has_the_keys_and_variables_of_etcd3() {
    let keys = json!({
        "hosts": "a,b:1", "port": 2, "protocol": "https", "use_proxies": true, "srv": "example.org", "srv_suffix": "x",
        "username": "u", "password": "dummy", "cacert": "/ca", "cert": "/cert", "key": "/key",
    });
    let DcsSection::Etcd3(expected) = loaded(json!({"raft": null, "etcd3": keys})).0.dcs else {
        panic!("not etcd3")
    };
    let expected = DcsSection::Etcd(expected);
    let (local, warnings) = loaded(json!({"raft": null, "etcd": keys}));
    assert_eq!((&local.dcs, warnings.len()), (&expected, 0), "{warnings:?}");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), with(json!({"raft": null})).to_string()).unwrap();
    let mut variables = Environment::new();
    for (key, value) in keys.as_object().unwrap() {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        variables.insert(format!("PATRONI_ETCD_{}", key.to_uppercase()), text);
    }
    assert_eq!(load(Some(file.path()), &variables, &["etcd"]).unwrap().0.dcs, expected);

    let (local, warnings) = loaded(json!({"raft": null, "etcd": keys, "etcd3": keys}));
    assert_eq!(local.dcs, expected);
    assert!(warnings[0].contains("ignored, because section etcd is used"), "{warnings:?}");
    let plain = with(json!({"raft": null, "etcd": {"host": "h", "cacert": "/ca"}}));
    let line = load_text(&plain.to_string()).unwrap_err().to_string();
    assert!(line.contains("etcd.cacert: has no effect"), "{line}");
}

/// Exhibitor's section is refused with one line that says what to do, and ignored with a warning beside
/// a supported section.
#[test]
fn unsupported_stores_are_refused_in_one_line() {
    let section = json!({"exhibitor": {"hosts": "h"}});
    let (path, advice) = ("exhibitor: ", "zookeeper, hosts: [host:2181]");
    let file = with(merge_values(json!({"raft": null}), section.clone())).to_string();
    let line = load_text(&file).unwrap_err().to_string();
    assert_eq!(line.lines().count(), 1, "{line}");
    assert!(line.contains(path) && line.contains(advice), "{line}");
    let (local, warnings) = loaded(section);
    assert!(matches!(local.dcs, DcsSection::Raft(_)));
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("ignored, because section raft is used"), "{warnings:?}");
}

/// The old form of Exhibitor's section and SASL are refused, each with
/// advice on what to write instead.
#[test]
fn zookeeper_without_sasl_and_exhibitor() {
    for (section, path, advice) in [
        (json!({"exhibitor": {"hosts": "h", "port": 1}}), "zookeeper.exhibitor: ", "hosts: ["),
        (
            json!({"hosts": "h", "auth_data": {"sasl": "u:p"}}),
            "zookeeper.auth_data.sasl: ",
            "auth_data: {digest:",
        ),
    ] {
        let file = with(json!({"raft": null, "zookeeper": section})).to_string();
        let line = load_text(&file).unwrap_err().to_string();
        assert_eq!(line.lines().count(), 1, "{line}");
        assert!(line.contains(path) && line.contains(advice), "{line}");
        assert!(!line.contains("u:p"), "{line}");
    }
}

#[test]
fn the_store_is_chosen_by_its_section() {
    let without = |section: Value| with(merge_values(json!({"raft": null}), section));
    for (section, text) in [
        (json!({}), "no section for a store"),
        (json!({"exhibitor": {"hosts": "h"}}), "exhibitor: Exhibitor is not asked for servers"),
    ] {
        let message = load_text(&without(section).to_string()).unwrap_err().to_string();
        assert!(message.contains(text), "{message}");
    }
    let load_with = |file: &Value, compiled_stores: &[&str]| {
        let variables = environment(&[("PATRONI_CONFIGURATION", &file.to_string())]);
        load(None, &variables, compiled_stores)
    };
    for (section, feature) in [
        (json!({"etcd": {"host": "h"}}), "etcd"),
        (json!({"etcd3": {"host": "h"}}), "etcd"),
        (json!({"zookeeper": {"hosts": "h"}}), "zookeeper"),
        (json!({"consul": {"host": "h"}}), "consul"),
        (json!({"kubernetes": {"labels": {"a": "b"}}}), "kubernetes"),
        (json!({"redis": {"host": "h"}}), "redis"),
    ] {
        let message = load_with(&without(section.clone()), &["raft"]).unwrap_err().to_string();
        assert!(message.ends_with(&format!("cargo build --features {feature}")), "{message}");
        assert_eq!(load_with(&with(section.clone()), &["raft"]).unwrap().0.dcs.name(), "raft");
        assert_ne!(load_with(&with(section), &[feature]).unwrap().0.dcs.name(), "raft");
    }
    let (local, warnings) = loaded(json!({"zookeeper": {"hosts": "h"}}));
    assert_eq!(local.dcs.name(), "raft");
    assert!(warnings[0].contains("zookeeper: ignored"), "{warnings:?}");
}

#[test]
fn zookeeper_servers() {
    for (hosts, found) in [
        (json!("h"), "h:2181"),
        (json!(["a", "b:1", "[::1]:2"]), "a:2181 b:1 [::1]:2"),
        (json!("a:1, b"), "a:1 b:2181"),
    ] {
        let (local, warnings) = loaded(json!({"raft": null, "zookeeper": {"hosts": hosts}}));
        assert!(warnings.is_empty(), "{warnings:?}");
        let DcsSection::ZooKeeper(zookeeper) = local.dcs else { panic!("not zookeeper") };
        let hosts: Vec<String> = zookeeper.hosts.iter().map(ToString::to_string).collect();
        assert_eq!((hosts.join(" ").as_str(), zookeeper.tls), (found, None));
    }
    let section = json!({"hosts": "h", "use_ssl": true, "cacert": "/ca", "cert": "/c", "key": "/k",
        "key_password": "x", "auth_data": {"digest": "bob:secret"}, "set_acls": {"CN=a": ["create", "ALL"], "world:anyone": "READ"}});
    let (local, warnings) = loaded(json!({"raft": null, "zookeeper": section}));
    assert!(warnings.is_empty(), "{warnings:?}");
    let DcsSection::ZooKeeper(zookeeper) = local.dcs else { panic!("not zookeeper") };
    let tls = zookeeper.tls.expect("asked for");
    assert_eq!((tls.verify, tls.key), (true, Some("/k".into())));
    assert_eq!(tls.key_password.expect("given").expose(), "x");
    assert_eq!(zookeeper.auth_data[0].0, "digest");
    assert_eq!(zookeeper.auth_data[0].1.expose(), "bob:secret");
    let rights = vec![ZooKeeperRight::Create, ZooKeeperRight::All];
    assert_eq!(zookeeper.set_acls[0], ("CN=a".to_owned(), rights));
    assert_eq!(zookeeper.set_acls[1].1, [ZooKeeperRight::Read]);
    for (section, text) in [
        (json!({"use_ssl": true}), "zookeeper.hosts: is not defined"),
        (json!({"hosts": "h:port"}), "zookeeper.hosts"),
        (json!({"hosts": "h", "set_acls": {"CN=a": ["FLY"]}}), "\"FLY\" is not a permission"),
    ] {
        let wrong = with(json!({"raft": null, "zookeeper": section})).to_string();
        let message = load_text(&wrong).unwrap_err().to_string();
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn kubernetes_objects() {
    let section = json!({"labels": {"application": "patroni", "tier": 1}});
    let (local, warnings) =
        loaded(json!({"raft": null, "namespace": "/service/", "kubernetes": section}));
    assert!(warnings.is_empty(), "{warnings:?}");
    let DcsSection::Kubernetes(found) = local.dcs else { panic!("not kubernetes") };
    assert_eq!((found.namespace.as_str(), found.labels["tier"].as_str()), ("default", "1"));
    assert_eq!((found.scope_label.as_str(), found.roles.label.as_str()), ("cluster-name", "role"));
    let values = [found.roles.leader, found.roles.follower, found.roles.standby_leader];
    assert_eq!(values, ["primary", "replica", "primary"]);
    assert_eq!((found.use_endpoints, found.bypass_api_service), (false, false));
    assert_eq!((found.ports.len(), found.ports[0].port, &found.pod_ip), (1, 5432, &None));
    let section = json!({"labels": {"a": "b"}, "namespace": "db", "use_endpoints": "on",
        "pod_ip": "10.0.0.1", "ports": [{"name": "postgresql", "port": 22432, "protocol": "TCP"}],
        "retriable_http_codes": "401, 403", "bootstrap_labels": {"phase": "new"},
        "tmp_role_label": "tmp", "leader_label_value": "master", "context": "c", "cacert": "/ca",
        "bypass_api_service": true});
    let (local, warnings) =
        loaded(json!({"raft": null, "namespace": "other", "kubernetes": section}));
    assert!(warnings.len() == 1 && warnings[0].contains("overrides"), "{warnings:?}");
    let DcsSection::Kubernetes(found) = local.dcs else { panic!("not kubernetes") };
    assert_eq!((found.namespace.as_str(), found.use_endpoints), ("other", true));
    assert_eq!(found.retriable_http_codes, [401, 403]);
    assert_eq!(found.ports[0].name.as_deref(), Some("postgresql"));
    for (section, text) in [
        (json!({"namespace": "x"}), "kubernetes.labels: is not defined"),
        (json!({"labels": {"a": "b"}, "namespace": "a/b"}), "not a namespace of Kubernetes"),
        (json!({"labels": {"a": "b"}, "pod_ip": "127.0.0.1"}), "Endpoints refuse"),
        (json!({"labels": {"a": "b"}, "pod_ip": "here"}), "an IP address is expected"),
        (json!({"labels": {"a": "b"}, "ports": [{"port": 1}, {"port": 2}]}), "needs a name"),
    ] {
        let wrong = with(json!({"raft": null, "kubernetes": section})).to_string();
        let message = load_text(&wrong).unwrap_err().to_string();
        assert!(message.contains(text), "{message}");
    }
    let variables = environment(&[
        ("PATRONI_KUBERNETES_LABELS", "a: b"),
        ("PATRONI_KUBERNETES_USE_ENDPOINTS", "true"),
        ("PATRONI_KUBERNETES_PORTS", r#"{"name": "pg", "port": 5433}"#),
        ("PATRONI_KUBERNETES_POD_IP", "10.0.0.7"),
        ("PATRONI_RETRIABLE_HTTP_CODES", "403"),
        ("HOME", "/home/x"),
    ]);
    let mut file = tempfile::Builder::new().suffix(".yml").tempfile().unwrap();
    file.write_all(with(json!({"raft": null})).to_string().as_bytes()).unwrap();
    let (local, warnings) = load(Some(file.path()), &variables, ALL_STORES).unwrap();
    assert!(warnings.is_empty(), "{warnings:?}");
    let DcsSection::Kubernetes(found) = local.dcs else { panic!("not kubernetes") };
    assert_eq!((found.labels["a"].as_str(), found.use_endpoints), ("b", true));
    assert_eq!((found.ports[0].port, found.pod_ip.as_deref()), (5433, Some("10.0.0.7")));
    assert_eq!(found.retriable_http_codes, [403]);
}

/// A warning names what Redis does not guarantee.
#[test]
fn redis_servers() {
    let redis = |section: Value| {
        let (local, warnings) = loaded(json!({"raft": null, "redis": section}));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("Redis may lose what it acknowledged"), "{warnings:?}");
        let DcsSection::Redis(redis) = local.dcs else { panic!("not redis") };
        redis
    };
    let (local, warnings) = load_text(include_str!("../../config-examples/redis.yml")).unwrap();
    assert_eq!((local.dcs.name(), warnings.len()), ("redis", 1), "{warnings:?}");
    let one = redis(json!({"host": "h", "port": 7, "password": "p", "db": 2}));
    assert_eq!((one.hosts[0].to_string().as_str(), one.replicas, one.db), ("h:7", 0, 2));
    assert_eq!(redis(json!({"hosts": "a, b:1, c"})).replicas, 1, "a majority with the first");
    let all = redis(json!({"hosts": ["a", "b"], "replicas": 1, "use_ssl": true, "cacert": "/ca"}));
    assert_eq!(all.tls.and_then(|tls| tls.cacert), Some("/ca".into()));
    let asked = redis(json!({"sentinels": "s1, s2:5", "sentinel_password": "q", "password": "p"}));
    assert_eq!((asked.hosts.len(), asked.replicas), (0, 1));
    let sentinels = asked.sentinels.expect("they are there");
    let hosts: Vec<String> = sentinels.hosts.iter().map(ToString::to_string).collect();
    assert_eq!(
        (hosts.join(" ").as_str(), sentinels.master.as_str()),
        ("s1:26379 s2:5", "mymaster")
    );
    assert_eq!(sentinels.password.expect("given").expose(), "q");
    for (section, text) in [
        (json!({"db": 1}), "redis.hosts: is not defined"),
        (json!({"hosts": ["a", "b", "c"], "replicas": 0}), "with 3 servers at least 1"),
        (json!({"hosts": "a", "sentinel": {"service": "m"}}), "write sentinels: [host:26379]"),
        (json!({"sentinels": "a", "replicas": 0}), "servers that Sentinel replaces at least 1"),
        (json!({"sentinels": ["a:b:c"], "hosts": "h"}), "is no host:port"),
    ] {
        let wrong = with(json!({"raft": null, "redis": section})).to_string();
        let message = load_text(&wrong).unwrap_err().to_string();
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn consul_agents() {
    for (section, hosts, https) in [
        (json!({"host": "h"}), "h:8500", false),
        (json!({"host": "h:99", "port": 7}), "h:7", false),
        (json!({"host": "h", "port": 7, "scheme": "https"}), "h:7", true),
        (json!({"url": "https://h:8501"}), "h:8501", true),
        (json!({"hosts": ["a", "b:1"]}), "a:8500 b:1", false),
        (json!({"token": "t"}), "127.0.0.1:8500", false),
    ] {
        let (local, warnings) = loaded(json!({"raft": null, "consul": section}));
        assert!(warnings.is_empty(), "{warnings:?}");
        let DcsSection::Consul(consul) = local.dcs else { panic!("not consul") };
        let found: Vec<String> = consul.hosts.iter().map(ToString::to_string).collect();
        assert_eq!((found.join(" ").as_str(), consul.https), (hosts, https));
        assert!(consul.verify);
    }
    let section = json!({"verify": false, "dc": "d2", "consistency": "stale", "checks": ["serfHealth"],
        "scheme": "https", "cacert": "/ca", "cert": "/c", "key": "/k"});
    let (local, _) = loaded(json!({"raft": null, "consul": section}));
    let DcsSection::Consul(consul) = local.dcs else { panic!("not consul") };
    assert_eq!(consul.consistency, ConsulConsistency::Stale);
    assert_eq!((consul.verify, consul.dc.as_deref()), (true, Some("d2")));
    assert_eq!(consul.checks, ["serfHealth"]);
    let wrong = with(json!({"raft": null, "consul": {"host": "h:port"}})).to_string();
    assert!(load_text(&wrong).unwrap_err().to_string().contains("consul.host"));
    for odd in [json!({"consistency": "sure"}), json!({"scheme": "ftp"})] {
        let (_, warnings) = loaded(json!({"raft": null, "consul": odd}));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }
    let section = json!({"register_service": true, "service_tags": ["z", "a"],
        "service_check_tls_server_name": "pg.example"});
    let (local, warnings) = loaded(json!({"raft": null, "consul": section}));
    assert!(warnings.is_empty(), "{warnings:?}");
    let DcsSection::Consul(consul) = local.dcs else { panic!("not consul") };
    let service = consul.service.expect("asked for");
    assert_eq!((service.tags.join(" ").as_str(), service.check_interval.as_str()), ("a z", "5s"));
    assert_eq!(service.check_tls_server_name.as_deref(), Some("pg.example"));
}

fn merge_values(mut base: Value, over: Value) -> Value {
    for (key, value) in over.as_object().unwrap() {
        base[key] = value.clone();
    }
    base
}

#[test]
fn etcd_servers() {
    for (section, hosts, https, proxies) in [
        (json!({"host": "h"}), "h:2379", false, false),
        (json!({"hosts": "a:1,b"}), "a:1 b:2379", false, false),
        (json!({"hosts": ["a:1", "b"], "port": 7}), "a:1 b:7", false, false),
        (json!({"host": "h", "protocol": "https"}), "h:2379", true, false),
        (json!({"url": "https://u:p%40@h:99/"}), "h:99", true, false),
        (json!({"proxy": "http://h"}), "h:2379", false, true),
        (json!({"hosts": ["http://a:1"], "use_proxies": "on"}), "a:1", false, true),
    ] {
        let (local, warnings) = loaded(json!({"raft": null, "etcd3": section}));
        assert!(warnings.is_empty(), "{warnings:?}");
        let DcsSection::Etcd3(etcd) = local.dcs else { panic!("not etcd3") };
        let found: Vec<String> = etcd.hosts.iter().map(ToString::to_string).collect();
        assert_eq!((found.join(" ").as_str(), etcd.https), (hosts, https));
        assert_eq!(etcd.use_proxies, proxies);
        if hosts == "h:99" {
            assert_eq!(etcd.username.as_deref(), Some("u"));
            assert_eq!(etcd.password.unwrap().expose(), "p%40");
        }
    }
    for section in [json!({}), json!({"srv_suffix": "x"}), json!({"host": "a:b:c"})] {
        assert!(load_text(&with(json!({"raft": null, "etcd3": section})).to_string()).is_err());
    }
}

/// A domain beside or instead of
/// servers, and a proxy that replaces both; an invalid domain is reported in one line.
#[test]
fn etcd_by_dns() {
    let read = |section: Value| {
        let (local, warnings) = loaded(json!({"raft": null, "etcd3": section}));
        let DcsSection::Etcd3(etcd) = local.dcs else { panic!("not etcd3") };
        let srv = etcd.srv.map(|srv| (srv.domain, srv.suffix.unwrap_or_default()));
        let hosts: Vec<String> = etcd.hosts.iter().map(ToString::to_string).collect();
        let (domain, suffix) = srv.unwrap_or_default();
        (domain, suffix, hosts.join(" "), warnings.len())
    };
    for (section, domain, suffix, hosts) in [
        (json!({"srv": "example.org"}), "example.org", "", ""),
        (json!({"srv": "example.org.", "srv_suffix": "east_1"}), "example.org.", "east_1", ""),
        (json!({"discovery_srv": "a.b"}), "a.b", "", ""),
        (json!({"srv_domain": "a.b", "hosts": "h"}), "a.b", "", "h:2379"),
        (json!({"srv": "x", "discovery_srv": "y", "srv_domain": "z"}), "z", "", ""),
        (json!({"srv": "x", "discovery_srv": "y"}), "y", "", ""),
        (json!({"srv": "x", "url": "http://h:1"}), "x", "", "h:1"),
        (json!({"srv": "x", "proxy": "http://h:1"}), "", "", "h:1"),
        (json!({"srv": "", "host": "h"}), "", "", "h:2379"),
    ] {
        let expected = (domain.to_owned(), suffix.to_owned(), hosts.to_owned(), 0);
        assert_eq!(read(section.clone()), expected, "{section}");
    }
    assert_eq!(read(json!({"srv_suffix": "x", "host": "h"})).3, 1, "a suffix of nothing");
    let variables = environment(&[
        ("HOME", "/home/x"),
        ("PATRONI_ETCD3_SRV", "e.org"),
        ("PATRONI_ETCD3_SRV_SUFFIX", "west"),
    ]);
    let file = with(json!({"raft": null})).to_string();
    let mut with_file = tempfile::Builder::new().suffix(".yml").tempfile().unwrap();
    with_file.write_all(file.as_bytes()).unwrap();
    let (local, _) = load(Some(with_file.path()), &variables, ALL_STORES).unwrap();
    let DcsSection::Etcd3(etcd) = local.dcs else { panic!("not etcd3") };
    let srv = EtcdSrv { domain: "e.org".into(), suffix: Some("west".into()) };
    assert_eq!(etcd.srv, Some(srv));
    for (section, words) in [
        (
            json!({"srv": "https://example.org"}),
            r#"etcd3.srv: "https://example.org" is not a domain"#,
        ),
        (json!({"srv": "h:2379"}), r#"etcd3.srv: "h:2379" is not a domain"#),
        (json!({"discovery_srv": "a..b"}), r#"etcd3.discovery_srv: "a..b" is not a domain"#),
        (json!({"srv": "a b", "hosts": "h"}), r#"etcd3.srv: "a b" is not a domain"#),
        (json!({"srv": "x".repeat(64)}), "is not a domain"),
        (json!({"srv": "x", "srv_suffix": "a b", "hosts": "h"}), "etcd3.srv_suffix: "),
        (json!({"srv": ["a"]}), "etcd3.srv: "),
        (json!({"srv": "x", "srv_suffix": "a.b"}), r#"etcd3.srv_suffix: "a.b" cannot be part"#),
    ] {
        let file = with(json!({"raft": null, "etcd3": section})).to_string();
        let line = load_text(&file).unwrap_err().to_string();
        assert!(line.contains(words) && line.lines().count() == 1, "{section}: {line}");
    }
}

#[test]
fn raft_section() {
    let (local, warnings) = loaded(json!({"raft": {
        "bind_addr": "0.0.0.0:2222", "password": "x",
        "partner_addrs": ["10.0.0.1:2222", "10.0.0.2:2222", "10.0.0.3:2222"]
    }}));
    let DcsSection::Raft(raft) = local.dcs else { panic!("not raft") };
    assert_eq!(raft.partner_addrs.len(), 2, "this node is not its own partner");
    assert_eq!(raft.bind_addr.to_string(), "0.0.0.0:2222");
    assert!(warnings.is_empty(), "{warnings:?}");
    let (_, warnings) = loaded(json!({"raft": {"partner_addrs": ["b:1"]}}));
    assert!(warnings[0].contains("witness"), "{warnings:?}");
}

#[test]
fn tags_and_priorities_are_read_and_published() {
    for (tags, nofailover, priority, published, warns) in [
        (json!({}), false, 1, json!({}), false),
        (json!({"nofailover": true}), true, 0, json!({"nofailover": true}), false),
        (json!({"nofailover": "false"}), false, 1, json!({}), false),
        (json!({"failover_priority": 0}), true, 0, json!({"failover_priority": 0}), false),
        (json!({"failover_priority": "0"}), true, 0, json!({"failover_priority": "0"}), false),
        (json!({"sync_priority": 0}), false, 1, json!({"sync_priority": 0}), false),
        (
            json!({"nofailover": null, "failover_priority": -1}),
            true,
            0,
            json!({"failover_priority": -1}),
            false,
        ),
        (json!({"failover_priority": 5}), false, 5, json!({"failover_priority": 5}), false),
        (
            json!({"nofailover": false, "failover_priority": 0}),
            false,
            0,
            json!({"nofailover": false, "failover_priority": 0}),
            true,
        ),
        (
            json!({"nofailover": true, "failover_priority": 2}),
            true,
            0,
            json!({"nofailover": true, "failover_priority": 2}),
            true,
        ),
        (json!({"mine": false, "clonefrom": false}), false, 1, json!({"mine": false}), false),
    ] {
        let (local, warnings) = loaded(json!({"tags": tags}));
        let got = &local.tags;
        assert_eq!((got.nofailover, got.failover_priority), (nofailover, priority), "{tags}");
        assert_eq!(Value::Object(got.published.clone()), published, "{tags}");
        assert_eq!(!warnings.is_empty(), warns, "{tags}: {warnings:?}");
    }
}

#[test]
fn keys_of_log_restapi_and_watchdog_are_read() {
    let (local, warnings) = loaded(json!({
        "log": {"type": "json", "level": "warning", "dir": "/l", "file_size": 5, "file_num": 2,
                "mode": 420, "loggers": {"urllib3": "ERROR"}},
        "restapi": {"verify_client": "Required", "certfile": "/c", "server_tokens": "ProductOnly",
                    "request_queue_size": 10, "handshake_timeout": 0, "request_timeout": 9,
                    "allowlist": ["10.0.0.0/8"]},
        "watchdog": {"mode": false, "safety_margin": -1},
        "guard": {"mode": "off"}
    }));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!((local.log.kind, local.log.level), (LogType::Json, tracing::Level::WARN));
    assert_eq!((local.log.file_size, local.log.file_num, local.log.mode), (5, 2, Some(0o644)));
    assert_eq!(local.log.loggers.len(), 1);
    assert_eq!(local.restapi.verify_client, VerifyClient::Required);
    assert_eq!(local.restapi.server_tokens, ServerTokens::ProductOnly);
    assert_eq!(local.restapi.request_queue_size, 10);
    assert_eq!(
        (local.restapi.handshake_timeout.as_secs(), local.restapi.request_timeout.as_secs()),
        (1, 9)
    );
    assert_eq!((local.watchdog.mode, local.watchdog.safety_margin), (WatchdogMode::Off, -1));
    assert_eq!(local.guard.mode, GuardMode::Off);
    let (local, warnings) = loaded(json!({"watchdog": {"mode": "nonsense"}}));
    assert_eq!(local.watchdog.mode, WatchdogMode::Automatic);
    assert_eq!(warnings.len(), 1);
}

#[test]
fn the_old_spelling_of_the_login_protects_the_api() {
    let logins = |change: Value| {
        let (local, warnings) = loaded(change);
        assert!(warnings.is_empty(), "{warnings:?}");
        [local.restapi.authentication, local.ctl.authentication].map(|login| {
            let login = login.expect("a login");
            format!("{} {}", login.username, login.password.expose())
        })
    };
    assert_eq!(logins(json!({"restapi": {"auth": "ann:dummy:1"}})), ["ann dummy:1"; 2]);
    let both =
        json!({"auth": "old:dummy", "authentication": {"username": "new", "password": "dummy"}});
    assert_eq!(
        logins(json!({"restapi": both, "ctl": {"auth": "tool:dummy"}})),
        ["new dummy", "tool dummy"]
    );
    assert_eq!(crate::masked("restapi.auth", &json!("ann:dummy")), "***");
}

#[test]
fn a_protection_that_cannot_work_stops_the_start() {
    for (section, expected) in [
        (json!({"auth": "dummy-word"}), "user:password is expected"),
        (json!({"auth": {"username": "u", "password": "dummy-word"}}), "text is expected"),
        (json!({"verify_client": "require", "certfile": "/c"}), "optional, required is expected"),
        (json!({"verify_client": true, "certfile": "/c"}), "optional, required is expected"),
        (json!({"verify_client": "optional"}), "without restapi.certfile"),
        (json!({"verify_client": "required", "cafile": "/ca"}), "without restapi.certfile"),
    ] {
        let error =
            load_text(&with(json!({"restapi": section})).to_string()).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("dummy-word"), "{error}");
    }
    for off in [json!("None"), json!(false), json!("")] {
        let (local, _) = loaded(json!({"restapi": {"verify_client": off}}));
        assert_eq!(local.restapi.verify_client, VerifyClient::None);
    }
}

#[test]
fn a_bootstrap_method_without_a_command_is_a_warning() {
    let (local, warnings) = loaded(json!({"bootstrap": {"method": "typo"}}));
    assert_eq!(local.bootstrap.unwrap().method, BootstrapMethod::Initdb);
    let names_initdb = |warning: &String| warning.contains("would be made by initdb");
    assert!(warnings.iter().any(names_initdb), "{warnings:?}");
}

/// `none` creates nothing, unless it is the name of a method.
#[test]
fn a_node_may_be_kept_from_creating_a_cluster() {
    let method = |section: Value| {
        let (local, warnings) = loaded(json!({"bootstrap": section}));
        assert!(warnings.is_empty(), "{warnings:?}");
        local.bootstrap.unwrap().method
    };
    assert_eq!(method(json!({"method": "none", "dcs": {"ttl": 40}})), BootstrapMethod::Never);
    let custom = method(json!({"method": "none", "none": {"command": "restore"}}));
    assert!(matches!(custom, BootstrapMethod::Custom(_)), "{custom:?}");
}

#[test]
fn the_section_bootstrap_is_read() {
    let (local, warnings) = loaded(json!({"bootstrap": {
        "initdb": [{"encoding": "UTF8"}, "data-checksums", {"locale": "'C.UTF-8'"}],
        "method": "mine", "post_init": "/p x", "pg_hba": ["local all all trust"],
        "mine": {"command": "/m", "fast": true, "n": 5, "no_params": "on",
                 "recovery_conf": {"restore_command": "cp"}}
    }}));
    assert!(warnings.is_empty(), "{warnings:?}");
    let bootstrap = local.bootstrap.unwrap();
    assert_eq!(
        bootstrap.initdb,
        [
            ("encoding".into(), Some("UTF8".into())),
            ("data-checksums".into(), None),
            ("locale".into(), Some("C.UTF-8".into())),
        ]
    );
    assert_eq!(bootstrap.post_bootstrap.as_deref(), Some("/p x"));
    let BootstrapMethod::Custom(custom) = bootstrap.method else { panic!("not custom") };
    assert!(custom.no_params && !custom.keep_existing_recovery_conf);
    assert_eq!(custom.arguments, [("fast".into(), "True".into()), ("n".into(), "5".into())]);
    assert_eq!(custom.recovery_conf.unwrap()["restore_command"], "cp");
}

#[test]
fn parameters_are_merged_and_checked() {
    let (got, warnings) = settings(
        json!({"postgresql": {"parameters": {
            "max_connections": 5000, "Shared_Buffers": "1GB", "port": 1, "restore_command": "cp"
        }}}),
        json!({"postgresql": {"parameters": {
            "Max_Connections": 200, "shared_buffers": "2GB", "fsync": false, "max_wal_senders": 1,
            "wal_level": "HOT_STANDBY", "wal_keep_segments": 10, "hot_standby": "off",
            "listen_addresses": "x", "wal_log_hints": "no"
        }}}),
    );
    let parameters = &got.postgresql.parameters;
    let get = |name: &str| parameters.get(name).map(String::as_str);
    assert_eq!(get("max_connections"), Some("200"));
    assert_eq!(get("shared_buffers"), Some("1GB"));
    assert_eq!(get("fsync"), Some("False"));
    assert_eq!(get("max_wal_senders"), Some("10"));
    assert_eq!(get("wal_level"), Some("replica"));
    assert_eq!(get("wal_keep_size"), Some("160MB"));
    assert_eq!(get("hot_standby"), Some("on"));
    assert_eq!(get("wal_log_hints"), Some("off"));
    assert_eq!(get("max_locks_per_transaction"), None, "the major version's own");
    assert_eq!(get("track_commit_timestamp"), Some("off"));
    for name in ["port", "listen_addresses", "cluster_name", "restore_command", "wal_keep_segments"]
    {
        assert_eq!(get(name), None, "{name}");
    }
    assert_eq!(got.postgresql.recovery_conf["restore_command"], "cp");
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("dynamic configuration: postgresql.parameters."));
}

/// Hathi sets some options of pg_rewind itself; the others arrive.
#[test]
fn options_of_pg_rewind() {
    let progress = ("progress".into(), None);
    for name in [
        "target-pgdata",
        "source-pgdata",
        "source-server",
        "write-recovery-conf",
        "dry-run",
        "restore-target-wal",
        "config-file",
        "no-ensure-shutdown",
        "version",
        "help",
        "username",
        "password",
    ] {
        let rewind = json!({"postgresql": {"rewind": [name, "progress"]}});
        let (got, warnings) = settings(json!({}), rewind);
        assert_eq!(got.postgresql.rewind_options, std::slice::from_ref(&progress), "{name}");
        assert!(warnings.iter().any(|line| line.contains(name)), "{name}: {warnings:?}");
    }
    let rewind = json!({"postgresql": {"rewind": [{"sync-method": "fsync"}, {"dry-run": "x"}]}});
    let (got, _) = settings(json!({}), rewind);
    assert_eq!(got.postgresql.rewind_options, [("sync-method".into(), Some("fsync".into()))]);
}

/// Lists and sections of the node replace those of the cluster as a whole.
#[test]
fn local_values_win_whole() {
    let (got, _) = settings(
        json!({"postgresql": {"pg_hba": ["local"], "callbacks": {"on_stop": "l"},
               "use_slots": false, "use_pg_rewind": true}}),
        json!({"ttl": 30, "postgresql": {"pg_hba": ["a", "b"], "pg_ident": ["i"],
               "callbacks": {"on_start": "d"}, "use_pg_rewind": false, "data_dir": "/evil",
               "create_replica_methods": ["wal_e", "basebackup"],
               "wal_e": {"command": "restore", "no_leader": "1", "threads": 4}}}),
    );
    let pg = &got.postgresql;
    assert_eq!(
        (pg.pg_hba.as_slice(), pg.pg_ident.as_slice()),
        (&["local".into()][..], &["i".into()][..])
    );
    assert_eq!(pg.callbacks, [("on_stop".into(), "l".into())].into());
    assert!(pg.use_pg_rewind && got.cluster.use_slots);
    let ReplicaMethod { command, no_leader, arguments, .. } = &pg.replica_methods["wal_e"];
    assert_eq!((command.as_str(), *no_leader), ("restore", true));
    assert_eq!(arguments[1], ("threads".into(), "4".into()));
    assert_eq!(pg.create_replica_methods, ["wal_e", "basebackup"]);
}

/// Files for Patroni before 4.0 say `no_master` where newer ones say `no_leader`. A
/// program that wants only its own options gets neither.
#[test]
fn a_method_without_a_leader_has_an_older_name() {
    for (method, works_alone, arguments) in [
        (json!({"no_master": 1, "jobs": 2}), true, vec!["no_master", "jobs"]),
        (json!({"no_master": true, "no_params": true, "jobs": 2}), true, vec!["jobs"]),
        (json!({"no_master": 1, "no_leader": false}), false, vec!["no_master", "no_leader"]),
        (json!({"jobs": 2}), false, vec!["jobs"]),
    ] {
        let section = json!({"create_replica_method": ["from_archive"], "from_archive": method});
        let (got, warnings) = settings(json!({"postgresql": section}), json!({"ttl": 30}));
        let ReplicaMethod { no_leader, arguments: options, .. } =
            &got.postgresql.replica_methods["from_archive"];
        let names: Vec<&str> = options.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!((*no_leader, names), (works_alone, arguments), "{method}");
        assert!(warnings.is_empty(), "{method}: {warnings:?}");
    }
}

#[test]
fn dynamic_values() {
    let (got, warnings) = settings(
        json!({}),
        json!({"ttl": 15, "loop_wait": "5", "synchronous_mode": "Quorum", "pause": "on",
               "maximum_lag_on_failover": "10MB", "master_start_timeout": 7, "check_timeline": 1,
               "member_slots_ttl": "30min", "typo_key": 1}),
    );
    let t = got.timing;
    assert_eq!((t.ttl, t.loop_wait, t.retry_timeout), (20, 1, 9));
    assert_eq!(got.synchronous.mode, SynchronousMode::Quorum);
    assert!(got.cluster.pause && got.cluster.check_timeline && !got.cluster.failsafe_mode);
    assert_eq!(got.cluster.maximum_lag_on_failover, 10 << 20);
    assert_eq!((got.cluster.primary_start_timeout, got.cluster.member_slots_ttl), (7, 1800));
    let text = warnings.join("\n");
    for path in ["ttl", "loop_wait", "retry_timeout", "typo_key"] {
        assert!(text.contains(&format!("dynamic configuration: {path}: ")), "{path}: {text}");
    }
    let (got, _) = settings(
        json!({}),
        json!({"synchronous_mode": true, "standby_cluster": {"host": "h", "port": "5433"},
               "slots": {"s": {"type": "physical"}}}),
    );
    assert_eq!(got.synchronous.mode, SynchronousMode::Off);
    assert_eq!(got.standby_cluster.as_ref().unwrap().port, Some(5433));
    assert!(got.slots.contains_key("s"));
}

/// Those of a role are merged, the file's over the dynamic ones. What all
/// members must agree on is named and left out, in both documents.
#[test]
fn a_role_has_parameters_of_its_own() {
    let file = json!({"postgresql": {
        "parameters_replica": {"Work_Mem": "7MB", "max_connections": 500},
    }});
    let dynamic = json!({"postgresql": {
        "parameters": {"work_mem": "1MB", "max_connections": 200},
        "parameters_replica": {"work_mem": "5MB", "jit": false, "restore_command": "fetch", "port": 7},
        "parameters_primary": {"max_worker_processes": 9},
    }});
    let (_, of_file) = loaded(file.clone());
    let (got, of_cluster) = settings(file, dynamic);
    let roles: Vec<_> = got.postgresql.by_role.keys().collect();
    assert_eq!(roles, [&ServerRole::Replica], "nothing is left of the primary's");
    let own = &got.postgresql.by_role[&ServerRole::Replica];
    let parameters: Vec<_> = own.parameters.iter().map(|(k, v)| (&**k, &**v)).collect();
    assert_eq!(parameters, [("jit", "False"), ("work_mem", "7MB")]);
    assert_eq!(own.recovery_conf["restore_command"], "fetch");
    assert_eq!(got.postgresql.parameters["max_connections"], "200");
    for (told, path) in [
        (&of_file, "postgresql.parameters_replica.max_connections: is ignored here"),
        (&of_cluster, "postgresql.parameters_replica.port: is ignored here"),
        (&of_cluster, "postgresql.parameters_primary.max_worker_processes: is ignored here"),
    ] {
        assert!(told.iter().any(|line| line.contains(path)), "{path}: {told:?}");
    }
}

/// What is no line of text costs neither the start nor the other lines, in the file and in
/// `/config` alike; a list is no command, and only callbacks can be done without.
#[test]
fn values_that_are_no_text_are_left_out() {
    let odd = json!({"postgresql": {
        "pg_hba": [{"host": "all all ::/0 md5"}, "local all all peer", ["x", "y"], 7, null, true,
                   "host all all 10.2.0.0/16 reject"],
        "pg_ident": {"map": "root postgres"},
        "callbacks": {"on_stop": ["/bin/true", "x"], "on_start": "/bin/true"},
        "pre_promote": ["/bin/true"],
    }});
    for (file, dynamic) in [(odd.clone(), json!({})), (json!({}), odd)] {
        let (_, of_file) = loaded(file.clone());
        let (got, warnings) = settings(file, dynamic);
        let pg = &got.postgresql;
        assert_eq!(pg.pg_hba, ["local all all peer", "host all all 10.2.0.0/16 reject"]);
        assert!(pg.pg_ident.is_empty() && !pg.callbacks.contains_key("on_stop"));
        assert_eq!(pg.callbacks["on_start"], "/bin/true");
        assert_eq!(pg.pre_promote.as_deref(), Some(r#"["/bin/true"]"#), "no promotion without it");
        let mut told = warnings;
        told.extend(of_file.iter().map(ToString::to_string));
        for path in
            ["pg_hba.0", "pg_hba.2", "pg_hba.3", "pg_hba.5", "pg_ident", "on_stop", "pre_promote"]
        {
            assert!(told.iter().any(|line| line.contains(path)), "{path}: {told:?}");
        }
    }
}

/// An unreadable entry is named and does not affect the others.
#[test]
fn an_entry_that_cannot_be_read_costs_nothing_else() {
    let far = json!({"host": "far", "port": 5433});
    for (bad, path) in [
        (json!({"ttl": "x"}), "ttl"),
        (json!({"ttl": 25, "loop_wait": true}), "loop_wait"),
        (json!({"postgresql": "x"}), "postgresql"),
        (json!({"postgresql": {"parameters": [1]}}), "postgresql.parameters"),
        (json!({"postgresql": {"parameters": {"a": {"b": 1}}}}), "postgresql.parameters.a"),
        (json!({"postgresql": {"basebackup": [{"progress": true}]}}), "basebackup.0.progress"),
        (json!({"postgresql": {"callbacks": {"on_reload": "x 'y"}}}), "callbacks.on_reload"),
        (json!({"postgresql": {"create_replica_methods": {"a": {}}}}), "create_replica_methods"),
        (json!({"postgresql": {"pg_hba": ["local all all trust", ["x"]]}}), "pg_hba.1"),
        (json!({"postgresql": {"recovery_conf": "x"}}), "postgresql.recovery_conf"),
        (json!({"postgresql": {"bin_name": ["x"]}}), "postgresql.bin_name"),
        (json!({"slots": ["feed", {"name": "copy"}]}), "slots"),
        (json!({"ignore_slots": "feed"}), "ignore_slots"),
        (json!({"member_slots_ttl": "long"}), "member_slots_ttl"),
    ] {
        let mut document = json!({"pause": true, "failsafe_mode": true, "standby_cluster": far});
        merge(document.as_object_mut().unwrap(), bad.as_object().unwrap().clone());
        let (got, warnings) = settings(json!({}), document);
        assert!(got.cluster.pause && got.cluster.failsafe_mode, "{bad}");
        assert_eq!(got.standby_cluster.as_ref().unwrap().host.as_deref(), Some("far"), "{bad}");
        let named = warnings.iter().any(|line| line.contains(path));
        assert!(named, "{bad}: {warnings:?}");
    }
    let (got, _) =
        settings(json!({}), json!({"slots": ["feed", {"name": "copy"}], "ignore_slots": "x"}));
    let named = |name: &str| IgnoredSlot { name: Some(name.to_owned()), ..IgnoredSlot::default() };
    assert_eq!(got.ignore_slots, ["x", "feed", "copy"].map(named));
}

/// A slot whose declaration cannot be read is not dropped.
#[test]
fn slots_with_unreadable_declarations_are_kept() {
    let document = json!({
        "slots": {"report": {"type": "logical"}, "copy": {"type": "physical"}, "feed": "logical"},
        "ignore_slots": ["theirs"],
    });
    let (got, _) = settings(json!({}), document);
    let names: Vec<_> = got.ignore_slots.iter().filter_map(|slot| slot.name.as_deref()).collect();
    assert_eq!(names, ["theirs", "report", "feed"], "{:?}", got.ignore_slots);
    assert_eq!((got.slots.len(), got.slot_errors.len()), (1, 2));
}

/// Entries that decide which member may write are read the safe way.
#[test]
fn unreadable_modes_are_read_the_safe_way() {
    for (section, follows) in [
        (json!("far:5432"), true),
        (json!(["far"]), true),
        (json!(true), true),
        (json!({"port": "many"}), true),
        (json!({"host": ["far", "farther"]}), true),
        (json!({"restore_command": ["fetch"]}), true),
        // These values count as absent, as in Patroni.
        (json!(false), false),
        (json!({}), false),
        (json!([]), false),
        (json!("off"), false),
        (json!({"host": "", "port": "", "primary_slot_name": "x"}), false),
    ] {
        let (got, warnings) = settings(json!({}), json!({"standby_cluster": section}));
        assert_eq!(got.standby_cluster.is_some(), follows, "{section}");
        assert!(!follows || section["host"].is_array() || !warnings.is_empty(), "{section}");
    }
    for (value, mode) in [
        (json!("strict"), SynchronousMode::Priority),
        (json!({"enabled": true}), SynchronousMode::Priority),
        (json!(" quorum"), SynchronousMode::Quorum),
        (json!(""), SynchronousMode::Off),
        (json!("no"), SynchronousMode::Off),
    ] {
        let (got, _) = settings(json!({}), json!({"synchronous_mode": value}));
        assert_eq!(got.synchronous.mode, mode, "{value}");
    }
    for (value, pause, unclear) in [
        (json!("ture"), false, true),
        (json!({"until": "monday"}), false, true),
        (json!("True"), true, false),
        (json!(""), false, false),
        (json!(0), false, false),
    ] {
        let (got, _) = settings(json!({}), json!({"pause": value}));
        assert_eq!((got.cluster.pause, got.cluster.pause_is_unclear), (pause, unclear), "{value}");
    }
}

/// An unreadable value does not stop the start and protects no less, and a reload
/// objects only to a new one.
#[test]
fn an_unreadable_value_of_a_file_is_refused() {
    let (plain, _) = loaded(json!({}));
    let backup = |days: Value| json!({"backup": {"repository": "/r", "retention_days": days}});
    for days in [json!("3 months"), json!(0)] {
        let (local, _) = loaded(backup(days));
        assert_eq!(local.backup.as_ref().unwrap().retention_days, 10_000);
        assert_eq!(local.new_refusals(&plain)[0].path, "backup.retention_days");
        assert!(local.new_refusals(&local).is_empty());
    }
    let (local, _) =
        loaded(json!({"raft": null, "etcd3": {"host": "h", "protocol": "tls", "port": 99_999}}));
    assert!(matches!(&local.dcs, DcsSection::Etcd3(etcd) if etcd.https));
    assert_eq!(local.new_refusals(&plain).len(), 2);
}

/// Who asks for verification is told how to get
/// it.
#[test]
fn insecure_false_does_not_make_agents_verify() {
    let warned = |ctl: Value, restapi: Value| {
        let (_, warnings) = loaded(json!({"ctl": ctl, "restapi": restapi}));
        warnings.iter().any(|warning| warning.contains("ctl.insecure: only concerns"))
    };
    let tls = || json!({"certfile": "/c.pem"});
    assert!(warned(json!({"insecure": false}), tls()));
    assert!(!warned(json!({"insecure": false}), json!({})), "no member has a certificate");
    assert!(!warned(json!({"insecure": false, "certfile": "/own.pem"}), tls()), "they verify");
    assert!(!warned(json!({"insecure": true}), tls()) && !warned(json!({}), tls()));
}

#[test]
fn an_agent_that_is_given_the_authority_of_the_members_verifies_them() {
    for (ctl, verifies) in [
        (json!({}), false),
        (json!({"cacert": "/ca.pem"}), true),
        (json!({"cacert": "/ca.pem", "insecure": true}), false),
        (json!({"certfile": "/own.pem", "insecure": true}), true),
    ] {
        let (local, _) = loaded(json!({"ctl": ctl, "restapi": {"cafile": "/clients.pem"}}));
        assert_eq!(local.ctl.verifies_members, verifies, "{ctl}");
    }
}

/// A list of servers makes Exhibitor superfluous, which is said.
#[test]
fn exhibitor_beside_hosts_is_reported() {
    let section = json!({"hosts": "z:2181", "exhibitor": {"hosts": ["e"], "port": 8181}});
    let (_, warnings) = loaded(json!({"raft": null, "zookeeper": section}));
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("zookeeper.exhibitor: has no effect"), "{warnings:?}");
}

#[test]
fn the_keys_of_restapi_are_read() {
    let rest = |section: Value| {
        let (local, warnings) = loaded(json!({"restapi": section}));
        assert!(warnings.is_empty(), "{warnings:?}");
        local
    };
    let plain = rest(json!({"connect_address": null}));
    let config = plain.restapi.clone();
    assert_eq!(plain.api_url(), "http://10.0.0.1:8008/patroni");
    assert_eq!(config.listen.to_string(), "10.0.0.1:8008");
    assert!(config.authentication.is_none() && config.certfile.is_none());
    assert!(config.allowlist.is_empty() && !config.allowlist_include_members);
    assert_eq!(config.verify_client, VerifyClient::None);
    assert_eq!(config.server_tokens, ServerTokens::Original);
    let times = (config.handshake_timeout.as_secs(), config.request_timeout.as_secs());
    assert_eq!((times, config.request_queue_size, config.max_connections), ((2, 5), 5, 512));

    let full = rest(json!({
        "listen": "a,b:1", "connect_address": "[::1]:2",
        "authentication": {"username": "u", "password": "dummy"},
        "certfile": "/c", "keyfile": "/k", "keyfile_password": "dummy-key", "cafile": "/ca",
        "ciphers": "HIGH", "verify_client": "Required", "allowlist": ["x", "10.0.0.0/8"],
        "allowlist_include_members": "on", "http_extra_headers": {"A": "b"},
        "https_extra_headers": {"C": 1}, "server_tokens": "minimal", "request_queue_size": 7,
        "handshake_timeout": 0, "request_timeout": 8,
        "max_connections": 99, "unix_socket": "/s", "strict_config": true,
    }));
    let config = full.restapi.clone();
    assert_eq!(full.api_url(), "https://[::1]:2/patroni");
    assert!(full.restapi.strict_config);
    assert_eq!(config.listen.to_string(), "a,b:1");
    let credentials = config.authentication.expect("credentials");
    assert_eq!((credentials.username.as_str(), credentials.password.expose()), ("u", "dummy"));
    let file = |path: Option<std::path::PathBuf>| path.map(|path| path.display().to_string());
    assert_eq!(file(config.certfile).as_deref(), Some("/c"));
    assert_eq!(file(config.keyfile).as_deref(), Some("/k"));
    assert_eq!(config.keyfile_password.as_ref().map(Secret::expose), Some("dummy-key"));
    assert_eq!(file(config.cafile).as_deref(), Some("/ca"));
    assert_eq!(file(config.unix_socket).as_deref(), Some("/s"));
    assert_eq!(config.ciphers.as_deref(), Some("HIGH"));
    assert_eq!(config.verify_client, VerifyClient::Required);
    assert_eq!(config.server_tokens, ServerTokens::Minimal);
    assert_eq!(config.allowlist, ["x", "10.0.0.0/8"]);
    assert!(config.allowlist_include_members);
    assert_eq!(config.http_extra_headers, [("A".to_owned(), "b".to_owned())]);
    assert_eq!(config.https_extra_headers, [("C".to_owned(), "1".to_owned())]);
    let times = (config.handshake_timeout.as_secs(), config.request_timeout.as_secs());
    assert_eq!((times, config.request_queue_size, config.max_connections), ((1, 8), 7, 99));
}

/// A value that Patroni reads against its appearance causes a warning.
#[test]
fn surprising_readings_are_named() {
    let both = json!({"recovery_conf": {"restore_command": "a"}, "parameters": {"recovery_end_command": "b"}});
    for (dynamic, expected) in [
        (json!({"postgresql": {"use_slots": "t"}}), "counts as false"),
        (json!({"postgresql": {"use_slots": null}}), "counts as false"),
        (json!({"postgresql": {"use_unix_socket": "false"}}), "counts as true"),
        (json!({"maximum_lag_on_failover": -1}), "0 is used"),
        (json!({"postgresql": both}), "recovery_conf: is ignored"),
    ] {
        let (_, warnings) = settings(json!({}), dynamic);
        assert!(matches!(&warnings[..], [one] if one.contains(expected)), "{warnings:?}");
    }
}

#[test]
fn older_forms_are_understood() {
    let (local, warnings) = loaded(json!({"name": null, "postgresql": {
        "name": "old", "authentication": null,
        "superuser": {"username": "s"}, "replication": {"username": "r"},
        "pg_rewind": {"username": "w"}, "create_replica_method": ["basebackup"]
    }}));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(local.name.as_str(), "old");
    assert_eq!(local.postgresql.authentication.rewind.username.as_deref(), Some("s"));
    let (settings, _) = effective(&local, &Map::new());
    assert!(settings.postgresql.use_pg_rewind);
}

/// The file that a real Patroni used is read completely.
#[test]
fn patronis_own_file_loads_without_a_warning() {
    let text = include_str!("golden/patroni-alpha.yml");
    let (local, warnings) = load_text(text).unwrap();
    assert_eq!(warnings, []);
    assert_eq!((local.name.as_str(), local.scope.prefix().as_str()), ("alpha", "/service/golden/"));
    let (settings, _) = effective(&local, &local.first_dynamic());
    assert_eq!(settings.timing.ttl, 20);
    assert_eq!(settings.postgresql.parameters["max_connections"], "40");
    assert_eq!(settings.postgresql.parameters["fsync"], "off");
    assert!(settings.postgresql.use_pg_rewind);
}

/// Operators copy the examples, so these must load without a warning.
#[test]
fn the_examples_load_without_a_warning() {
    let raft = include_str!("../../config-examples/raft.yml");
    let etcd = include_str!("../../config-examples/etcd.yml");
    let consul = include_str!("../../config-examples/consul.yml");
    let zookeeper = include_str!("../../config-examples/zookeeper.yml");
    let kubernetes = include_str!("../../config-examples/kubernetes.yml");
    for text in [raft, etcd, consul, zookeeper, kubernetes] {
        let (local, warnings) = load_text(text).unwrap();
        assert_eq!(warnings, []);
        let (settings, warnings) = effective(&local, &local.first_dynamic());
        assert_eq!(warnings, []);
        assert!(settings.postgresql.use_pg_rewind && local.restapi.authentication.is_some());
    }
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        "[-a-z0-9:.,/' ]{0,12}".prop_map(Value::from),
    ];
    let key = prop_oneof![
        prop::sample::select(vec![
            "scope",
            "name",
            "restapi",
            "listen",
            "connect_address",
            "authentication",
            "raft",
            "self_addr",
            "partner_addrs",
            "bootstrap",
            "dcs",
            "method",
            "initdb",
            "postgresql",
            "parameters",
            "pg_hba",
            "data_dir",
            "superuser",
            "replication",
            "tags",
            "nofailover",
            "failover_priority",
            "ttl",
            "loop_wait",
            "max_connections",
            "wal_keep_size",
            "log",
            "level",
            "watchdog",
            "mode",
            "standby_cluster",
            "create_replica_methods",
            "slots",
        ])
        .prop_map(String::from),
        "[a-z]{0,6}",
    ];
    leaf.prop_recursive(4, 48, 6, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((key.clone(), inner), 0..6)
                .prop_map(|pairs| Value::Object(pairs.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn no_file_panics(change in any_json()) {
        if change.is_object() {
            let _ = load_text(&with(change).to_string());
        }
    }

    #[test]
    fn no_dynamic_document_panics(document in any_json()) {
        if let Value::Object(document) = document {
            let (local, _) = loaded(json!({}));
            let _ = effective(&local, &document);
        }
    }
}

/// What is empty or false counts as absent, and hides no other spelling.
#[test]
fn an_empty_value_counts_as_absent() {
    use hathi_model::settings::PermanentSlotKind::Physical;
    let read = |dynamic: Value| settings(json!({}), dynamic).0;
    for empty in [json!(null), json!(0), json!(0.0), json!(false), json!(""), json!([]), json!({})]
    {
        let fields =
            json!({"database": empty, "plugin": empty, "cluster_type": empty, "failover": empty});
        let found = read(json!({"slots": {"a": empty, "b": fields}, "permanent_slots": empty}));
        assert!(found.slot_errors.is_empty(), "{empty}: {:?}", found.slot_errors);
        let kinds: Vec<_> = found.slots.values().map(|slot| &slot.kind).collect();
        assert_eq!(kinds, [&Physical, &Physical], "{empty}");

        let found = read(json!({"slots": empty, "permanent_slots": {"a": null}}));
        assert!(found.slots.contains_key("a"), "{empty}");

        assert_eq!(read(json!({"ignore_slots": empty})).ignore_slots, [], "{empty}");
        let entry = json!({"name": "a", "type": empty, "database": empty, "plugin": empty});
        let by_name = IgnoredSlot { name: Some("a".into()), ..IgnoredSlot::default() };
        assert_eq!(read(json!({"ignore_slots": [entry]})).ignore_slots, [by_name], "{empty}");

        let methods = json!({"create_replica_methods": empty, "create_replica_method": ["own"]});
        let found = read(json!({"postgresql": methods}));
        assert_eq!(found.postgresql.create_replica_methods, ["own"], "{empty}");

        let (local, _) =
            loaded(json!({"bootstrap": {"post_bootstrap": empty, "post_init": "run"}}));
        assert_eq!(local.bootstrap.unwrap().post_bootstrap.as_deref(), Some("run"), "{empty}");
    }
    let both = read(json!({"slots": {"a": null}, "permanent_replication_slots": {"b": null}}));
    assert_eq!(both.slots.keys().collect::<Vec<_>>(), ["b"], "the oldest spelling comes first");
}

#[test]
fn a_directive_is_no_parameter() {
    for name in ["include", "Include_If_Exists", "include_dir", "sort_mem", "vacuum_mem"] {
        let section = json!({"parameters": {name: "1024"}, "parameters_primary": {name: "1024"}});
        let document = json!({"postgresql": section});
        let (found, warnings) = settings(document.clone(), document.clone());
        assert!(!found.postgresql.parameters.contains_key(&name.to_lowercase()), "{name}");
        assert!(found.postgresql.by_role.is_empty(), "{name}");
        for warnings in [warnings, loaded(document).1] {
            assert!(
                warnings.iter().any(|text| text.contains("is not a parameter")),
                "{warnings:?}"
            );
        }
    }
}
