//! Gives the same documents to the installed Patroni and to our reader, and compares what is in force.
//!
//! patroni_peer.txt has the documents and explains their notation. patroni_peer.py asks Patroni's own objects, and
//! [`in_force`] gives our values the same names and forms.

use super::super::*;
use hathi_model::settings::PermanentSlotKind;
use hathi_model::slots::{LogicalSlot, Slot};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The intended differences: documents, the value that differs in each of them, and words of the book that name the
/// difference. The value `refused` means that hathi does not start.
const INTENDED: &[(&str, &str, &str)] = &[
    (
        "config.synchronous_mode = t",
        "cluster.synchronous_mode",
        "An unreadable value of `synchronous_mode`",
    ),
    ("config.synchronous_mode_strict = t | 2", "cluster.strict", "An unreadable value"),
    ("config.check_timeline = t | 2", "cluster.check_timeline", "An unreadable value"),
    ("file.watchdog.mode = on | 'on'", "watchdog.mode", "An unreadable value"),
    ("config.failsafe_mode = t", "cluster.failsafe_mode", "A value with a unit"),
    ("file.tags.nostream = y", "tags.nostream", "A value with a unit"),
    (
        "config.maximum_lag_on_failover = 10MB",
        "cluster.maximum_lag_on_failover",
        "A value with a unit",
    ),
    ("config.primary_start_timeout = 10s", "cluster.primary_start_timeout", "A value with a unit"),
    ("config.synchronous_node_count = 0", "cluster.node_count", "with 0 no standby is synchronous"),
    (
        "file.tags.nofailover = 'false'",
        "tags.nofailover tags.failover_priority",
        "The text `\"false\"` as a tag",
    ),
    (
        "config.postgresql.use_pg_rewind = 'false' | perhaps",
        "postgresql.use_pg_rewind",
        "A switch that gives up data",
    ),
    ("file.ctl.insecure = 'false' | perhaps", "rest.insecure", "A switch that gives up data"),
    ("PATRONI_ZOOKEEPER_USE_SSL = false", "store.tls", "`PATRONI_ZOOKEEPER_USE_SSL=false`"),
    (
        "file.restapi.allowlist = 10.0.0.0/8",
        "rest.allowlist",
        "ignores one text in place of a list",
    ),
    (
        "file.restapi.connect_address = h",
        "rest.url",
        "publishes an address without a port as it is",
    ),
    ("file.restapi.verify_client = required", "refused", "A certificate for a store without TLS"),
    (
        "file.etcd3 = {host: h, cacert: /f} | {host: h, ca_cert: /f}",
        "refused",
        "A certificate for a store without TLS",
    ),
    ("file.restapi.auth = word", "refused", "An incomplete login"),
    (
        "file.restapi.authentication = {username: u, password: null}",
        "refused",
        "An incomplete login",
    ),
    (
        "PATRONI_ETCD_USERNAME = u",
        "store.kind store.servers store.login store.files store.auth_data store.use_proxies",
        "these variables alone choose etcd",
    ),
    ("file.zookeeper.hosts = 'z:1/root'", "refused", "accepts a path after the last server"),
    (
        "file.etcd3 = {url: 'http://h', username: u, password: p}",
        "store.login",
        "ignores the login beside",
    ),
    (
        "file.kubernetes.labels.a = b ; file.namespace = /service/",
        "store.namespace",
        "if that is a valid name in Kubernetes",
    ),
    (
        "config.postgresql.bin_dir = /b",
        "postgresql.program",
        "also takes it from the dynamic configuration",
    ),
    (
        "config.postgresql.config_base_name = b",
        "postgresql.files",
        "also takes it from the dynamic configuration",
    ),
    (
        "config.standby_cluster = {host: 'a,b', port: '1,2'}",
        "cluster.standby",
        "accepts one port for each host",
    ),
    (
        "file.postgresql.listen = '*:5432' ; file.postgresql.connect_address = ABSENT",
        "postgresql.url",
        "publishes `localhost`",
    ),
];

/// One configuration of a node and its cluster.
#[derive(Clone)]
struct Document {
    /// The assignments that made it.
    label: String,
    /// A mapping with `file` and `config`.
    values: Value,
    environment: Environment,
}

impl Document {
    fn smallest() -> Self {
        let file = super::with(json!({"raft": null, "zookeeper": {"hosts": "z:2181"}}));
        let environment = super::environment(&[("HOME", "/home/x")]);
        Self { label: String::new(), values: json!({"file": file, "config": {}}), environment }
    }

    fn assign(mut self, key: &str, value: &str) -> Self {
        self.label += &format!("{key} = {value} ; ");
        let is_absent = value == "ABSENT";
        if let Some((parents, name)) = key.rsplit_once('.') {
            let parent = parents.split('.').fold(&mut self.values, |at, key| &mut at[key]);
            if !is_absent {
                parent[name] = parse_yaml(key, value).expect("YAML");
            } else if let Some(parent) = parent.as_object_mut() {
                parent.shift_remove(name);
            } else {
                *parent = json!({});
            }
        } else if !is_absent {
            self.environment.insert(key.to_owned(), value.to_owned());
        }
        self
    }
}

/// Returns the documents for which one line of the table stands.
fn documents(line: &str) -> Vec<Document> {
    line.split(" ; ").fold(vec![Document::smallest()], |before, assignment| {
        let (keys, values) = assignment.split_once(" = ").expect("KEY = VALUE");
        let mut after = Vec::new();
        for key in keys.split(' ') {
            for value in values.split('|') {
                after.extend(before.iter().map(|one| one.clone().assign(key, value.trim())));
            }
        }
        after
    })
}

/// Runs patroni_peer.py in `dir`, and returns what it prints.
fn ask_patroni(dir: &Path, documents: &[Value]) -> Value {
    let cache = std::env::var("HATHI_CACHE").unwrap_or_else(|_| "/var/cache/hathi".to_owned());
    let input = dir.join("documents.json");
    fs::write(&input, json!(documents).to_string()).unwrap();
    fs::create_dir(dir.join("log")).unwrap();
    let output = Command::new(Path::new(&cache).join("patroni-4.1.6/bin/python"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/patroni_peer.py"))
        .current_dir(dir)
        .stdin(File::open(input).unwrap())
        .output()
        .expect("Patroni is installed; scripts/setup does that");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Returns the name of a variant in lower case, which is Patroni's word for it.
fn word(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn exposed(secret: Option<&Secret>) -> Option<&str> {
    secret.map(Secret::expose)
}

fn store(local: &Local) -> Value {
    let urls = |https: bool, hosts: &[Address]| {
        let scheme = if https { "https" } else { "http" };
        json!(hosts.iter().map(|host| format!("{scheme}://{host}")).collect::<Vec<_>>())
    };
    let mut found = match &local.dcs {
        DcsSection::Etcd(it) | DcsSection::Etcd3(it) => json!({
            "servers": it.srv.as_ref().map_or(urls(it.https, &it.hosts), |srv| json!([srv.domain, srv.suffix])),
            "use_proxies": it.use_proxies, "login": [it.username, exposed(it.password.as_ref())],
            "files": [it.cacert, it.cert, it.key],
        }),
        DcsSection::Consul(it) => json!({
            "servers": urls(it.https, &it.hosts), "token": exposed(it.token.as_ref()), "dc": it.dc,
            "consistency": word(it.consistency), "verify": it.verify, "files": [it.cacert, it.cert, it.key],
            "checks": it.checks, "service": it.service.as_ref().map(|it| (&it.tags, &it.check_interval)),
        }),
        DcsSection::ZooKeeper(it) => json!({
            "servers": it.hosts.iter().map(Address::to_string).collect::<Vec<_>>(),
            "auth_data": it.auth_data.iter().map(|(scheme, it)| (scheme, it.expose())).collect::<Vec<_>>(),
            "tls": it.tls.as_ref().map(|it| (it.verify, &it.cacert, &it.cert, &it.key)),
        }),
        DcsSection::Kubernetes(it) => {
            let mut labels = it.labels.clone();
            labels.insert(it.scope_label.clone(), local.scope.scope().to_owned());
            return json!({
                "kind": "kubernetes", "namespace": it.namespace, "labels": labels,
                "role": [
                    it.roles.label, it.roles.leader, it.roles.follower, it.roles.standby_leader,
                    it.roles.tmp_label,
                ],
                "bootstrap_labels": it.bootstrap_labels, "use_endpoints": it.use_endpoints,
                "bypass": it.bypass_api_service, "codes": it.retriable_http_codes.iter().collect::<BTreeSet<_>>(),
                "ports": it.ports.iter().map(|it| (&it.name, it.port)).collect::<Vec<_>>(),
            });
        }
        DcsSection::Raft(_) | DcsSection::Redis(_) => panic!("no store that Patroni shares"),
    };
    found["kind"] = local.dcs.name().into();
    found["prefix"] = local.scope.prefix().into();
    found
}

fn rest(local: &Local) -> Value {
    let (api, ctl) = (&local.restapi, &local.ctl);
    let login = |it: &BasicAuth| format!("{}:{}", it.username, it.password.expose());
    let over_tls = api.https_extra_headers.iter().filter(|_| api.certfile.is_some());
    let headers: BTreeMap<_, _> = api.http_extra_headers.iter().chain(over_tls).cloned().collect();
    json!({
        "url": local.api_url(), "login": api.authentication.as_ref().map(login), "allowlist": api.allowlist,
        "allow_members": api.allowlist_include_members, "files": [api.cafile, api.certfile, api.keyfile],
        "verify_client": word(api.verify_client), "headers": headers, "server_tokens": word(api.server_tokens),
        "client_login": ctl.authentication.as_ref().map(login), "client_files": [ctl.cacert, ctl.certfile],
        "insecure": ctl.insecure,
    })
}

fn cluster(settings: &Settings) -> Value {
    let (cluster, timing, synchronous) = (&settings.cluster, settings.timing, settings.synchronous);
    let standby = settings.standby_cluster.as_ref().map(|it| {
        let port = it.port.map(|port| port.to_string());
        json!([
            it.host,
            port,
            it.restore_command,
            it.primary_slot_name,
            it.recovery_min_apply_delay
        ])
    });
    json!({
        "maximum_lag_on_failover": cluster.maximum_lag_on_failover,
        "primary_start_timeout": cluster.primary_start_timeout, "primary_stop_timeout": cluster.primary_stop_timeout,
        "member_slots_ttl": cluster.member_slots_ttl, "max_timelines_history": cluster.max_timelines_history,
        "maximum_lag_on_syncnode": synchronous.maximum_lag.max(0),
        "pause": cluster.pause, "failsafe_mode": cluster.failsafe_mode, "check_timeline": cluster.check_timeline,
        "timing": [timing.ttl, timing.loop_wait, timing.retry_timeout],
        "synchronous_mode": word(synchronous.mode), "strict": synchronous.strict,
        // The HA loop asks for at least one standby.
        "node_count": synchronous.node_count.max(1),
        "use_slots": cluster.use_slots, "standby": standby,
    })
}

/// Returns the permanent slots of a primary, and which of a physical slot `p` and a logical slot `l` are left alone.
fn slots(settings: &Settings) -> Value {
    let permanent = settings.slots.iter().filter(|_| settings.cluster.use_slots);
    let permanent = permanent.map(|(name, slot)| match &slot.kind {
        PermanentSlotKind::Physical => (name, vec![]),
        PermanentSlotKind::Logical { database, plugin, .. } => (name, vec![database, plugin]),
    });
    let (database, plugin) = ("d".to_owned(), "x".to_owned());
    let logical = LogicalSlot { database, plugin, confirmed: None, safe_with: None };
    let ignored = [("p", None), ("l", Some(logical))].into_iter().filter_map(|(name, logical)| {
        let slot = Slot { name: name.to_owned(), logical, ..Slot::default() };
        settings.ignore_slots.iter().any(|entry| entry.matches(&slot)).then_some(name)
    });
    json!({"permanent": permanent.collect::<BTreeMap<_, _>>(), "ignored": ignored.collect::<Vec<_>>()})
}

/// Returns the words of a command line with further options.
fn command_line(command: &str, options: &[ToolOption]) -> Vec<String> {
    let options = options.iter().map(|(name, value)| match value {
        Some(value) => format!("--{name}={value}"),
        None => format!("--{name}"),
    });
    shell_words::split(command).unwrap().into_iter().chain(options).collect()
}

fn as_options(arguments: &[(String, String)]) -> Vec<ToolOption> {
    arguments.iter().map(|(name, value)| (name.clone(), Some(value.clone()))).collect()
}

fn postgresql(local: &Local, shared: &Postgresql) -> Value {
    let own = &local.postgresql;
    let user = |user: &Credentials| {
        let login =
            [("username", user.username.as_deref()), ("password", exposed(user.password.as_ref()))];
        let options = user.options.iter().map(|(name, value)| (*name, Some(value.expose())));
        let given = login.into_iter().chain(options).filter(|(_, value)| value.is_some());
        json!(given.collect::<BTreeMap<_, _>>())
    };
    // The writer of PostgreSQL's file adds these.
    let mut parameters = shared.parameters.clone();
    parameters.entry("max_locks_per_transaction".to_owned()).or_insert("64".to_owned());
    let listen =
        [own.listen.hosts_text(), own.listen.port.to_string(), local.scope.scope().to_owned()];
    parameters.extend(AGENT_PARAMETERS.map(str::to_owned).into_iter().zip(listen));
    let copies =
        shared.create_replica_methods.iter().map(|name| match shared.replica_methods.get(name) {
            Some(method) => command_line(&method.command, &as_options(&method.arguments)),
            None => command_line(name, &shared.basebackup),
        });
    let methods = |has: fn(&ReplicaMethod) -> bool| {
        let methods = shared.replica_methods.iter().filter(|(_, method)| has(method));
        methods.map(|(name, _)| name).collect::<Vec<_>>()
    };
    let url = |address: &Address| format!("postgres://{address}/{}", shared.database);
    let program = shared.bin_name.get("postgres").map_or("postgres", String::as_str);
    let users = &own.authentication;
    json!({
        "pg_hba": shared.pg_hba, "pg_ident": shared.pg_ident, "parameters": parameters,
        "recovery": shared.recovery_conf,
        "superuser": user(&users.superuser), "replication": user(&users.replication), "rewind": user(&users.rewind),
        "use_unix_socket": shared.use_unix_socket, "use_unix_socket_repl": shared.use_unix_socket_repl,
        "remove_data_directory_on_rewind_failure": shared.remove_data_directory_on_rewind_failure,
        "remove_data_directory_on_diverged_timelines": shared.remove_data_directory_on_diverged_timelines,
        "pre_promote": shared.pre_promote, "before_stop": shared.before_stop, "custom_conf": shared.custom_conf,
        "krbsrvname": shared.krbsrvname, "name": local.name.as_str(),
        "url": url(&own.connect_address), "proxy_url": own.proxy_address.as_ref().map(url),
        "files": [own.data_dir, own.config_dir.join(format!("{}.conf", own.config_base_name)), own.pgpass],
        "program": own.bin_dir.clone().unwrap_or_default().join(program),
        "use_pg_rewind": shared.use_pg_rewind, "callbacks": shared.callbacks, "copies": copies.collect::<Vec<_>>(),
        "keep_data": methods(|method| method.keep_data), "no_leader": methods(|method| method.no_leader),
    })
}

fn bootstrap(local: &Local) -> Value {
    let section = local.bootstrap.as_ref().expect("the smallest file has it");
    let command = match &section.method {
        BootstrapMethod::Custom(custom) => {
            let data_dir = local.postgresql.data_dir.display().to_string();
            let ours = [
                ("scope".to_owned(), local.scope.scope().to_owned()),
                ("datadir".to_owned(), data_dir),
            ];
            let ours = if custom.no_params { &[] } else { &ours[..] };
            command_line(&custom.command, &as_options(&[ours, &custom.arguments].concat()))
        }
        BootstrapMethod::Initdb | BootstrapMethod::Never => command_line("initdb", &section.initdb),
    };
    json!({"command": command, "after": section.post_bootstrap.as_ref().map(|it| command_line(it, &[]))})
}

/// Returns our values, in the groups and forms of patroni_peer.py.
fn in_force(path: &Path, document: &Document) -> Value {
    let local = match load(Some(path), &document.environment, ALL_STORES) {
        Ok((local, _)) => local,
        Err(error) => return json!({"refused": error.to_string()}),
    };
    let (settings, _) = effective(&local, document.values["config"].as_object().unwrap());
    let (tags, log, watchdog) = (&local.tags, &local.log, &local.watchdog);
    let published = |tag: &str| tags.published.get(tag).is_some_and(hathi_dcs::is_truthy);
    let levels = ["DEBUG", "INFO", "WARN", "ERROR"];
    let level = levels.iter().position(|name| *name == log.level.as_str()).unwrap();
    let rotates = log.dir.is_some() && log.file_num > 0 && log.file_size < u64::MAX;
    json!({
        "store": store(&local), "rest": rest(&local), "cluster": cluster(&settings), "slots": slots(&settings),
        "postgresql": postgresql(&local, &settings.postgresql), "bootstrap": bootstrap(&local),
        "tags": {
            "nofailover": tags.nofailover, "nosync": tags.nosync, "nostream": tags.nostream,
            "clonefrom": published("clonefrom"), "noloadbalance": published("noloadbalance"),
            "failover_priority": tags.failover_priority, "sync_priority": tags.sync_priority,
            "replicatefrom": tags.replicatefrom,
        },
        "log": {"level": 10 * (level + 1), "rotation": rotates.then_some((log.file_size, log.file_num))},
        "watchdog": {"mode": word(watchdog.mode), "safety_margin": watchdog.safety_margin, "device": watchdog.device},
    })
}

/// Returns the names of the values that differ, each with both values.
fn differences(theirs: &Value, ours: &Value) -> BTreeMap<String, String> {
    for (side, values) in [("refused by Patroni", theirs), ("refused", ours)] {
        if let Some(why) = values.get("refused") {
            return BTreeMap::from([(side.to_owned(), why.to_string())]);
        }
    }
    let mut found = BTreeMap::new();
    for (group, values) in [theirs, ours].into_iter().flat_map(|side| side.as_object().unwrap()) {
        for name in values.as_object().unwrap().keys() {
            let (theirs, ours) = (&theirs[group][name], &ours[group][name]);
            if theirs != ours {
                found.insert(format!("{group}.{name}"), format!("Patroni {theirs}, hathi {ours}"));
            }
        }
    }
    found
}

#[test]
#[ignore = "needs Patroni; scripts/test runs it"]
fn the_same_documents_put_the_same_values_in_force() {
    let table = include_str!("patroni_peer.txt").lines();
    let table = table.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines =
        table.map(|line| (line, "")).chain(INTENDED.iter().map(|(line, names, _)| (*line, *names)));
    let cases: Vec<_> = lines
        .flat_map(|(line, names)| documents(line).into_iter().map(move |one| (one, names)))
        .collect();
    let dir = tempfile::tempdir().unwrap();
    let path = |index: usize| -> PathBuf { dir.path().join(format!("{index}.yml")) };
    let mut questions = Vec::new();
    for (index, (Document { values, environment, .. }, _)) in cases.iter().enumerate() {
        fs::write(path(index), values["file"].to_string()).unwrap();
        questions.push(
            json!({"path": path(index), "environment": environment, "dynamic": values["config"]}),
        );
    }
    let (theirs, ours) = std::thread::scope(|threads| {
        let theirs = threads.spawn(|| ask_patroni(dir.path(), &questions));
        let ours = cases.iter().enumerate().map(|(index, (one, _))| in_force(&path(index), one));
        let ours: Vec<Value> = ours.collect();
        (theirs.join().expect("Patroni answers"), ours)
    });
    let mut faults = Vec::new();
    for (index, (document, intended)) in cases.iter().enumerate() {
        let found = differences(&theirs["answers"][index], &ours[index]);
        let intended: BTreeSet<&str> = intended.split_whitespace().collect();
        if !found.keys().map(String::as_str).eq(intended.iter().copied()) {
            let found: String =
                found.iter().map(|(name, both)| format!("\n    {name}: {both}")).collect();
            faults.push(format!("{}intended to differ: {intended:?}{found}", document.label));
        }
    }
    assert!(
        faults.is_empty(),
        "{} of {} documents:\n{}",
        faults.len(),
        cases.len(),
        faults.join("\n")
    );
}

#[test]
fn the_book_names_each_intended_difference() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let book = fs::read_to_string(docs.join("patroni.md")).unwrap();
    for (line, _, words) in INTENDED {
        assert!(book.contains(words), "{line}: the book does not say {words:?}");
    }
}

#[test]
#[ignore = "needs Patroni; scripts/test runs it"]
fn every_key_of_patronis_validator_is_known() {
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<Vec<String>> =
        serde_json::from_value(ask_patroni(dir.path(), &[])["keys"].take()).unwrap();
    assert!(paths.len() > 150, "the schema is not understood: {paths:?}");
    let mut file = Value::Null;
    for path in &paths {
        path.iter().fold(&mut file, |at, key| &mut at[key]);
    }
    let unused = |known: keys::KnownKeys, values: &Value| {
        known.unused(values.as_object().unwrap_or(&Map::new()))
    };
    let unknown =
        [unused(keys::local(), &file), unused(keys::dynamic(), &file["bootstrap"]["dcs"])];
    assert_eq!(unknown.concat(), [""; 0]);
}
