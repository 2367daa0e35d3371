//! Tables of keys: YAML as an operator writes it, and what the configuration makes of it.
//!
//! A row fails if the key is not read, or if its default changes.

use super::super::*;
use super::{loaded, settings};
use serde_json::{Value, json};
use std::fmt::Debug;

fn shown(value: impl Debug) -> String {
    format!("{value:?}")
}

fn yaml(text: &str) -> Value {
    parse_yaml("table", text).unwrap_or_else(|problem| panic!("{text}: {problem}"))
}

/// The login as text, with its password.
fn login(login: &Option<BasicAuth>) -> String {
    shown(login.as_ref().map(|login| format!("{}:{}", login.username, login.password.expose())))
}

/// YAML that sets a key, the part of the configuration that it changes, and that part without and with the YAML.
type Row<T> = (&'static str, fn(&T) -> String, &'static str, &'static str);

fn check_local_keys(rows: &[Row<Local>]) {
    let (plain, _) = loaded(json!({}));
    for (text, read, default, given) in rows {
        assert_eq!(read(&plain), *default, "the default of {text}");
        assert_eq!(read(&loaded(yaml(text)).0), *given, "{text}");
    }
}

#[test]
fn keys_of_log_restapi_and_ctl() {
    check_local_keys(&[
        // An octal number, as in every YAML 1.1 file.
        ("log: {mode: 0640}", |it| shown(it.log.mode), "None", "Some(416)"),
        (
            "restapi: {authentication: {username: ops, password: dummy}}",
            |it| login(&it.restapi.authentication),
            "None",
            r#"Some("ops:dummy")"#,
        ),
        (
            "restapi: {certfile: /tls/node.pem}",
            |it| format!("{:?} {}", it.restapi.certfile, it.api_url()),
            "None http://10.0.0.1:8008/patroni",
            r#"Some("/tls/node.pem") https://10.0.0.1:8008/patroni"#,
        ),
        (
            "restapi: {certfile: /tls/cert, keyfile: /tls/key, keyfile_password: dummy, cafile: /tls/ca, ciphers: HIGH}",
            |it| {
                let rest = &it.restapi;
                let password = rest.keyfile_password.as_ref().map(Secret::expose);
                shown((&rest.keyfile, password, &rest.cafile, &rest.ciphers))
            },
            "(None, None, None, None)",
            r#"(Some("/tls/key"), Some("dummy"), Some("/tls/ca"), Some("HIGH"))"#,
        ),
        (
            "restapi: {allowlist: [10.2.0.0/16, admin.example, '::1']}",
            |it| shown(&it.restapi.allowlist),
            "[]",
            r#"["10.2.0.0/16", "admin.example", "::1"]"#,
        ),
        (
            "restapi: {allowlist_include_members: yes}",
            |it| shown(it.restapi.allowlist_include_members),
            "false",
            "true",
        ),
        (
            "restapi: {http_extra_headers: {X-Zone: 7}, https_extra_headers: {X-Safe: on}}",
            |it| shown((&it.restapi.http_extra_headers, &it.restapi.https_extra_headers)),
            "([], [])",
            r#"([("X-Zone", "7")], [("X-Safe", "True")])"#,
        ),
        // A login of its own, else that of the REST API.
        (
            "{restapi: {authentication: {username: r, password: one}}, \
              ctl: {authentication: {username: c, password: two}}}",
            |it| login(&it.ctl.authentication),
            "None",
            r#"Some("c:two")"#,
        ),
        (
            "restapi: {authentication: {username: r, password: one}}",
            |it| login(&it.ctl.authentication),
            "None",
            r#"Some("r:one")"#,
        ),
        // The authority is that of the REST API unless there is another one.
        ("restapi: {cafile: /ca}", |it| shown(&it.ctl.cacert), "None", r#"Some("/ca")"#),
        (
            "{restapi: {cafile: /ca}, \
              ctl: {cacert: /other, certfile: /cert, keyfile: /key, keyfile_password: dummy}}",
            |it| {
                let password = it.ctl.keyfile_password.as_ref().map(Secret::expose);
                shown((&it.ctl.cacert, &it.ctl.certfile, &it.ctl.keyfile, password))
            },
            "(None, None, None, None)",
            r#"(Some("/other"), Some("/cert"), Some("/key"), Some("dummy"))"#,
        ),
    ]);
}

#[test]
fn keys_of_bootstrap_watchdog_and_tags() {
    check_local_keys(&[
        // Without the section this node creates no cluster.
        ("bootstrap: ~", |it| shown(it.bootstrap.is_some()), "true", "false"),
        // What stands there is the first dynamic document, with the defaults of a new cluster.
        (
            "bootstrap: {dcs: {ttl: 25, mine: [1, x]}}",
            |it| Value::Object(it.first_dynamic()).to_string(),
            r#"{"synchronous_mode":"quorum","automatic_node_count":1,"check_timeline":true,"fast_failover":"on"}"#,
            r#"{"ttl":25,"mine":[1,"x"],"synchronous_mode":"quorum","automatic_node_count":1,"check_timeline":true,"fast_failover":"on"}"#,
        ),
        (
            "bootstrap: {permit_file: /volume/new}",
            |it| format!("{:?}", it.bootstrap.as_ref().and_then(|it| it.permit_file.as_ref())),
            "None",
            r#"Some("/volume/new")"#,
        ),
        (
            "bootstrap: {database: {name: shop, password: dummy}}",
            |it| {
                let database = it.bootstrap.as_ref().and_then(|it| it.database.as_ref());
                shown(
                    database.map(|(name, password)| (name, password.as_ref().map(Secret::expose))),
                )
            },
            "None",
            r#"Some(("shop", Some("dummy")))"#,
        ),
        (
            "postgresql: {default_parameters: {work_mem: 1MB, temp_buffers: 1MB, max_wal_size: 1GB}, \
             parameters: {temp_buffers: 3MB}}",
            |it| {
                let dynamic = json!({"postgresql": {"parameters": {"Work_Mem": "2MB"}}});
                let all = effective(it, dynamic.as_object().unwrap()).0.postgresql.parameters;
                shown(["work_mem", "temp_buffers", "max_wal_size"].map(|name| all.get(name)))
            },
            r#"[Some("2MB"), None, None]"#,
            r#"[Some("2MB"), Some("3MB"), Some("1GB")]"#,
        ),
        (
            "watchdog: {device: /dev/watchdog7}",
            |it| shown(&it.watchdog.device),
            r#""/dev/watchdog""#,
            r#""/dev/watchdog7""#,
        ),
        // Other members read these two in the member record.
        (
            "tags: {clonefrom: on, noloadbalance: true}",
            |it| Value::Object(it.tags.published.clone()).to_string(),
            "{}",
            r#"{"clonefrom":true,"noloadbalance":true}"#,
        ),
        (
            "tags: {replicatefrom: b}",
            |it| shown(it.tags.replicatefrom.as_ref().map(|name| name.as_str())),
            "None",
            r#"Some("b")"#,
        ),
        ("site: 1", |it| shown(&it.site), "None", r#"Some("1")"#),
        ("tags: {nostream: 'yes'}", |it| shown(it.tags.nostream), "false", "true"),
        // Any other tag is published as it is.
        (
            "tags: {rack: 7, notes: [a, {b: off}]}",
            |it| Value::Object(it.tags.published.clone()).to_string(),
            "{}",
            r#"{"rack":7,"notes":["a",{"b":false}]}"#,
        ),
    ]);
}

#[test]
fn keys_of_postgresql_for_one_node() {
    check_local_keys(&[
        // The first address that PostgreSQL listens on, unless there is another one.
        (
            "postgresql: {connect_address: 'db1.example:6000'}",
            |it| it.postgresql.connect_address.to_string(),
            "10.0.0.1:5432",
            "db1.example:6000",
        ),
        (
            "postgresql: {listen: '*,10.0.0.7:5433', connect_address: ~}",
            |it| it.postgresql.connect_address.to_string(),
            "10.0.0.1:5432",
            "10.0.0.7:5433",
        ),
        (
            "postgresql: {proxy_address: 'pool.example:6432'}",
            |it| shown(it.postgresql.proxy_address.as_ref().map(ToString::to_string)),
            "None",
            r#"Some("pool.example:6432")"#,
        ),
        (
            "postgresql: {config_base_name: main}",
            |it| it.postgresql.config_base_name.clone(),
            "postgresql",
            "main",
        ),
        // Without it the programs are looked up in the PATH.
        (
            "postgresql: {bin_dir: /opt/pg/bin}",
            |it| shown(&it.postgresql.bin_dir),
            "None",
            r#"Some("/opt/pg/bin")"#,
        ),
        (
            "postgresql: {authentication: {superuser: {username: boss, sslmode: require}, \
              replication: {username: copy}}}",
            |it| {
                let users = &it.postgresql.authentication;
                let mode = users.superuser.options.iter().find(|(name, _)| *name == "sslmode");
                let mode = mode.map(|(_, value)| value.expose());
                shown((&users.superuser.username, mode, &users.replication.username))
            },
            r#"(Some("postgres"), None, Some("rep"))"#,
            r#"(Some("boss"), Some("require"), Some("copy"))"#,
        ),
        (
            "postgresql: {authentication: {rewind: {username: rewinder}}}",
            |it| shown(&it.postgresql.authentication.rewind.username),
            r#"Some("postgres")"#,
            r#"Some("rewinder")"#,
        ),
    ]);
}

#[test]
fn keys_of_etcd() {
    let found = |text: &str| match loaded(yaml(text)).0.dcs {
        DcsSection::Etcd3(etcd) => etcd,
        other => panic!("{text}: {other:?}"),
    };
    let plain = found("{raft: ~, etcd3: {host: e}}");
    assert_eq!((plain.username, plain.password), (None, None));
    assert_eq!((plain.cacert, plain.cert, plain.key), (None, None, None));
    let full = found(
        "{raft: ~, etcd3: {host: e, protocol: https, username: u, password: dummy, cacert: /ca, cert: /cert, key: /key}}",
    );
    assert_eq!(full.username.as_deref(), Some("u"));
    assert_eq!(full.password.as_ref().map(Secret::expose), Some("dummy"));
    let files =
        [full.cacert, full.cert, full.key].map(|file| file.map(|it| it.display().to_string()));
    assert_eq!(files, ["/ca", "/cert", "/key"].map(|file| Some(file.to_owned())));
}

#[test]
fn keys_of_kubernetes() {
    let found = |text: &str| {
        let section = format!("{{raft: ~, kubernetes: {{labels: {{app: pg}}, {text}}}}}");
        match loaded(yaml(&section)).0.dcs {
            DcsSection::Kubernetes(kubernetes) => kubernetes,
            other => panic!("{text}: {other:?}"),
        }
    };
    let values = |it: &KubernetesSection| {
        let texts = [&it.roles.leader, &it.roles.follower, &it.roles.standby_leader];
        format!("{texts:?} {:?}", it.roles.tmp_label)
    };
    let rows: &[Row<KubernetesSection>] = &[
        (
            "scope_label: cluster, role_label: duty",
            |it| format!("{} {}", it.scope_label, it.roles.label),
            "cluster-name role",
            "cluster duty",
        ),
        (
            "bootstrap_labels: {phase: new}",
            |it| shown(&it.bootstrap_labels),
            "{}",
            r#"{"phase": "new"}"#,
        ),
        ("use_endpoints: on", |it| shown(it.use_endpoints), "false", "true"),
        ("pod_ip: 10.3.0.4", |it| shown(&it.pod_ip), "None", r#"Some("10.3.0.4")"#),
        (
            "ports: [{name: pg, port: 6000, protocol: TCP}]",
            |it| {
                let port = |it: &KubernetesPort| shown((&it.name, it.port, &it.protocol));
                it.ports.iter().map(port).collect()
            },
            "(None, 5432, None)",
            r#"(Some("pg"), 6000, Some("TCP"))"#,
        ),
        ("bypass_api_service: true", |it| shown(it.bypass_api_service), "false", "true"),
        // Beside those that are always tried again.
        (
            "retriable_http_codes: [401, 403]",
            |it| shown(&it.retriable_http_codes),
            "[]",
            "[401, 403]",
        ),
        ("retriable_http_codes: 429", |it| shown(&it.retriable_http_codes), "[]", "[429]"),
    ];
    let plain = found("context: ~");
    for (text, read, default, given) in rows {
        assert_eq!(read(&plain), *default, "the default of {text}");
        assert_eq!(read(&found(text)), *given, "{text}");
    }
    assert_eq!(values(&plain), r#"["primary", "replica", "primary"] None"#);
    let named = found(
        "leader_label_value: master, follower_label_value: standby, \
         standby_leader_label_value: relay, tmp_role_label: duty",
    );
    assert_eq!(values(&named), r#"["master", "standby", "relay"] Some("duty")"#);
}

/// The times of the embedded store are seconds, with fractions; what Patroni's own store has
/// besides is unknown here.
#[test]
fn keys_of_raft() {
    let text = "raft: {min_timeout: 0.5, max_timeout: 1.5, connection_timeout: 2, \
                append_entries_period: 0.25, leader_fallback_timeout: 30}";
    let (local, warnings) = loaded(yaml(text));
    let DcsSection::Raft(raft) = local.dcs else { panic!("{:?}", local.dcs) };
    assert_eq!((raft.min_timeout_ms, raft.max_timeout_ms), (Some(500), Some(1500)));
    let times = (raft.connection_timeout_ms, raft.append_entries_period_ms);
    assert_eq!(times, (Some(2000), Some(250)));
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("raft.leader_fallback_timeout: unknown key"), "{warnings:?}");
}

/// A witness needs two sections, and the file of a node serves, too.
#[test]
fn a_witness_reads_a_few_keys() {
    let read = |document: Value| {
        let variable = ("PATRONI_CONFIGURATION".to_owned(), document.to_string());
        load_witness(None, &[variable].into()).map(|(witness, _)| witness)
    };
    let short = read(yaml("{scope: batman, raft: {self_addr: '10.0.0.9:2222', data_dir: /r}}"));
    let short = short.expect("both sections");
    assert_eq!(
        (short.name.as_str(), short.scope.prefix().as_str()),
        ("witness", "/service/batman/")
    );
    let node = yaml("{namespace: prod, name: w, log: {level: ERROR}, restapi: {listen: nonsense}}");
    let whole = read(super::with(node)).expect("the other sections do not matter");
    assert_eq!((whole.name.as_str(), whole.scope.prefix().as_str()), ("w", "/prod/batman/"));
    assert_eq!(whole.log.level, tracing::Level::ERROR);
    let error = read(yaml("scope: batman")).expect_err("no store").to_string();
    assert!(error.contains("raft: is not defined"), "{error}");
}

/// A key of `postgresql`, the setting that it changes, its default, and two values, each as YAML and as the
/// setting.
type SharedRow = (
    &'static str,
    fn(&Postgresql) -> String,
    &'static str,
    (&'static str, &'static str),
    (&'static str, &'static str),
);

fn methods(postgresql: &Postgresql) -> String {
    let name = |name: &String| match postgresql.replica_methods.get(name) {
        Some(method) => format!("{name}={}", method.command),
        None => name.clone(),
    };
    postgresql.create_replica_methods.iter().map(name).collect::<Vec<_>>().join(" ")
}

/// Each key has its default, works in the dynamic document, and the value of the file replaces the dynamic one as a
/// whole.
#[test]
fn keys_of_postgresql_for_the_cluster() {
    const ON: (&str, &str) = ("on", "true");
    const OFF: (&str, &str) = ("off", "false");
    let rows: &[SharedRow] = &[
        (
            "bin_name",
            |it| shown(&it.bin_name),
            "{}",
            ("{postgres: postgres17}", r#"{"postgres": "postgres17"}"#),
            ("{initdb: initdb17}", r#"{"initdb": "initdb17"}"#),
        ),
        ("database", |it| it.database.clone(), "postgres", ("app", "app"), ("admin", "admin")),
        ("use_unix_socket", |it| shown(it.use_unix_socket), "false", ON, OFF),
        ("use_unix_socket_repl", |it| shown(it.use_unix_socket_repl), "false", ON, OFF),
        (
            "krbsrvname",
            |it| shown(&it.krbsrvname),
            "None",
            ("pg", r#"Some("pg")"#),
            ("db", r#"Some("db")"#),
        ),
        (
            "pg_hba",
            |it| shown(&it.pg_hba),
            "[]",
            (
                "[local all all peer, local all x reject]",
                r#"["local all all peer", "local all x reject"]"#,
            ),
            ("[local all all scram-sha-256]", r#"["local all all scram-sha-256"]"#),
        ),
        (
            "pg_ident",
            |it| shown(&it.pg_ident),
            "[]",
            ("[ops root postgres]", r#"["ops root postgres"]"#),
            ("[ops admin postgres]", r#"["ops admin postgres"]"#),
        ),
        (
            "pg_hosts",
            |it| shown(&it.pg_hosts),
            "[]",
            ("[a a.crt a.key]", r#"["a a.crt a.key"]"#),
            ("[b b.crt b.key]", r#"["b b.crt b.key"]"#),
        ),
        // The lines of one role.
        (
            "pg_hba_replica",
            |it| shown(it.by_role.get(&ServerRole::Replica).map(|own| &own.pg_hba)),
            "None",
            ("[local all all peer]", r#"Some(["local all all peer"])"#),
            ("local all x reject", r#"Some(["local all x reject"])"#),
        ),
        (
            "pg_ident_standby_leader",
            |it| shown(it.by_role.get(&ServerRole::StandbyLeader).map(|own| &own.pg_ident)),
            "None",
            ("[ops root postgres]", r#"Some(["ops root postgres"])"#),
            ("[ops admin postgres]", r#"Some(["ops admin postgres"])"#),
        ),
        (
            "custom_conf",
            |it| shown(&it.custom_conf),
            "None",
            ("/etc/one.conf", r#"Some("/etc/one.conf")"#),
            ("/etc/two.conf", r#"Some("/etc/two.conf")"#),
        ),
        (
            "recovery_conf",
            |it| shown(&it.recovery_conf),
            "{}",
            ("{restore_command: fetch}", r#"{"restore_command": "fetch"}"#),
            ("{recovery_end_command: told}", r#"{"recovery_end_command": "told"}"#),
        ),
        ("pg_ctl_timeout", |it| shown(it.pg_ctl_timeout), "60", ("90", "90"), ("120", "120")),
        ("use_pg_rewind", |it| shown(it.use_pg_rewind), "false", ON, OFF),
        (
            "remove_data_directory_on_rewind_failure",
            |it| shown(it.remove_data_directory_on_rewind_failure),
            "false",
            ON,
            OFF,
        ),
        (
            "remove_data_directory_on_diverged_timelines",
            |it| shown(it.remove_data_directory_on_diverged_timelines),
            "false",
            ON,
            OFF,
        ),
        (
            "create_replica_methods",
            methods,
            "basebackup",
            ("[walg, basebackup]", "walg=walg basebackup"),
            ("[barman]", "barman=barman"),
        ),
        (
            "basebackup",
            |it| shown(&it.basebackup),
            "[]",
            ("[verbose, {max-rate: 50M}]", r#"[("verbose", None), ("max-rate", Some("50M"))]"#),
            ("{checkpoint: spread}", r#"[("checkpoint", Some("spread"))]"#),
        ),
        // What the agent sets itself is left out.
        (
            "rewind",
            |it| shown(&it.rewind_options),
            "[]",
            (
                "[debug, {sync-method: syncfs}, dry-run]",
                r#"[("debug", None), ("sync-method", Some("syncfs"))]"#,
            ),
            ("{progress: ''}", "[]"),
        ),
        (
            "callbacks",
            |it| {
                let events = ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"];
                events.map(|event| it.callbacks.get(event).map_or("-", String::as_str)).join(" ")
            },
            "- - - - -",
            (
                "{on_start: a, on_stop: b, on_restart: c, on_reload: d, on_role_change: e}",
                "a b c d e",
            ),
            ("{on_reload: f}", "- - - f -"),
        ),
        (
            "pre_promote",
            |it| shown(&it.pre_promote),
            "None",
            ("/fence a", r#"Some("/fence a")"#),
            ("/fence b", r#"Some("/fence b")"#),
        ),
        (
            "before_stop",
            |it| shown(&it.before_stop),
            "None",
            ("/drain a", r#"Some("/drain a")"#),
            ("/drain b", r#"Some("/drain b")"#),
        ),
        ("callback_timeout", |it| shown(it.callback_timeout), "0", ("5", "5"), ("6", "6")),
        ("script_timeout", |it| shown(it.script_timeout), "0", ("5", "5"), ("6", "6")),
        (
            "replica_method_timeout",
            |it| shown(it.replica_method_timeout),
            "0",
            ("5", "5"),
            ("6", "6"),
        ),
        ("delta_copy", |it| shown(it.delta_copy), "Auto", ("off", "Off"), ("required", "Required")),
        (
            "delta_copy_audit_rate",
            |it| shown(it.delta_copy_audit_rate),
            "500",
            ("50", "50"),
            ("60", "60"),
        ),
        ("reinitialize_without_wal", |it| shown(it.reinitialize_without_wal), "true", OFF, ON),
    ];
    let section = |key: &str, value: &str| yaml(&format!("postgresql: {{{key}: {value}}}"));
    for (key, read, default, (one, first), (other, second)) in rows {
        let read = |file: Value, dynamic: Value| read(&settings(file, dynamic).0.postgresql);
        assert_eq!(read(json!({}), json!({})), *default, "the default of {key}");
        // The dynamic document may contain the key.
        assert_eq!(read(json!({}), section(key, one)), *first, "{key} in /config");
        assert_eq!(read(section(key, one), json!({})), *first, "{key} in the file");
        assert_eq!(read(section(key, other), section(key, one)), *second, "{key} in both");
    }
}

#[test]
fn keys_of_the_dynamic_document() {
    let rows: &[Row<Settings>] = &[
        ("postgresql: {use_slots: off}", |it| shown(it.cluster.use_slots), "true", "false"),
        ("max_timelines_history: 20", |it| shown(it.cluster.max_timelines_history), "0", "20"),
        // The older name counts only without the newer one.
        ("primary_start_timeout: 60", |it| shown(it.cluster.primary_start_timeout), "300", "60"),
        ("master_start_timeout: 50", |it| shown(it.cluster.primary_start_timeout), "300", "50"),
        (
            "{primary_start_timeout: 60, master_start_timeout: 50}",
            |it| shown(it.cluster.primary_start_timeout),
            "300",
            "60",
        ),
        ("primary_start_timeout: 2min", |it| shown(it.cluster.primary_start_timeout), "300", "120"),
        ("primary_stop_timeout: 30", |it| shown(it.cluster.primary_stop_timeout), "0", "30"),
        ("master_stop_timeout: 40", |it| shown(it.cluster.primary_stop_timeout), "0", "40"),
        ("synchronous_mode: on", |it| shown(it.synchronous.mode), "Off", "Priority"),
        ("synchronous_mode: 'yes'", |it| shown(it.synchronous.mode), "Off", "Priority"),
        ("synchronous_mode: QUORUM", |it| shown(it.synchronous.mode), "Off", "Quorum"),
        ("synchronous_mode_strict: 'on'", |it| shown(it.synchronous.strict), "false", "true"),
        (
            "synchronous_cross_site: remote_only",
            |it| format!("{:?}", it.synchronous.cross_site),
            "Any",
            "RemoteOnly",
        ),
        ("synchronous_node_count: 2", |it| shown(it.synchronous.node_count), "1", "2"),
        ("failsafe_mode: 'True'", |it| shown(it.cluster.failsafe_mode), "false", "true"),
        ("check_timeline: 1", |it| shown(it.cluster.check_timeline), "false", "true"),
        ("intended_differences: [a, b]", |it| it.cluster.intended_differences.join("+"), "", "a+b"),
        ("pause: 'on'", |it| shown(it.cluster.pause), "false", "true"),
        // A time with units.
        ("member_slots_ttl: 600", |it| shown(it.cluster.member_slots_ttl), "1800", "600"),
        ("member_slots_ttl: 2 h", |it| shown(it.cluster.member_slots_ttl), "1800", "7200"),
        ("member_slots_ttl: 0", |it| shown(it.cluster.member_slots_ttl), "1800", "0"),
        (
            "unknown_slots_ttl: 1h",
            |it| format!("{:?}", it.cluster.unknown_slots_ttl),
            "None",
            "Some(3600)",
        ),
        ("failback_after: 5min", |it| shown(it.cluster.failback_after), "0", "300"),
        (
            "archive_recovery_timeout: 2h",
            |it| shown(it.cluster.archive_recovery_timeout),
            "0",
            "7200",
        ),
        (
            "{postgresql: {walg: {command: fetch-all}}, standby_cluster: {host: far, \
              create_replica_methods: [walg], archive_cleanup_command: tidy, recovery_min_apply_delay: 5min}}",
            |it| {
                let standby = it.standby_cluster.clone().unwrap_or_default();
                assert_eq!(methods(&it.postgresql), "basebackup", "for a copy of a member");
                let remote = it.postgresql.remote_replica_methods.1.iter();
                let method: String =
                    remote.map(|(name, it)| format!("{name}={}", it.command)).collect();
                shown((method, standby.archive_cleanup_command, standby.recovery_min_apply_delay))
            },
            r#"("", None, None)"#,
            r#"("walg=fetch-all", Some("tidy"), Some("5min"))"#,
        ),
        ("primary_race_backoff: 3", |it| shown(it.cluster.primary_race_backoff), "0", "3"),
        ("primary_restart_limit: 2", |it| shown(it.cluster.primary_restart_limit), "0", "2"),
        ("primary_disk_timeout: 9", |it| shown(it.primary_disk_timeout_ms), "0", "9000"),
        ("fast_failover: on", |it| it.cluster.fast_failover.as_str().to_owned(), "off", "on"),
        ("fast_failover: true", |it| it.cluster.fast_failover.as_str().to_owned(), "off", "on"),
        (
            "fast_failover: Observe",
            |it| it.cluster.fast_failover.as_str().to_owned(),
            "off",
            "observe",
        ),
        (
            "fast_failover: yes please",
            |it| it.cluster.fast_failover.as_str().to_owned(),
            "off",
            "off",
        ),
        (
            "fast_failover_timeout: 2.5",
            |it| shown(it.cluster.fast_failover_timeout_ms),
            "1000",
            "2500",
        ),
        (
            "fast_failover_timeout: 0",
            |it| shown(it.cluster.fast_failover_timeout_ms),
            "1000",
            "1000",
        ),
        (
            "fast_failover_timeout: 0.1",
            |it| shown(it.cluster.fast_failover_timeout_ms),
            "1000",
            "500",
        ),
        (
            "fast_failover_timeout: 1000",
            |it| shown(it.cluster.fast_failover_timeout_ms),
            "1000",
            "10000",
        ),
        ("catch_up_timeout: 2min", |it| shown(it.cluster.catch_up_timeout_ms), "45000", "120000"),
        ("catch_up_timeout: 0", |it| shown(it.cluster.catch_up_timeout_ms), "45000", "0"),
        // Seconds with fractions, ten at most.
        ("router_pause_timeout: 2", |it| shown(it.cluster.router_pause_timeout_ms), "0", "2000"),
        ("router_pause_timeout: 0.25", |it| shown(it.cluster.router_pause_timeout_ms), "0", "250"),
        (
            "router_pause_timeout: '1.5'",
            |it| shown(it.cluster.router_pause_timeout_ms),
            "0",
            "1500",
        ),
        ("router_pause_timeout: 60", |it| shown(it.cluster.router_pause_timeout_ms), "0", "10000"),
        ("router_pause_timeout: soon", |it| shown(it.cluster.router_pause_timeout_ms), "0", "0"),
    ];
    let plain = settings(json!({}), json!({})).0;
    for (text, read, default, given) in rows {
        assert_eq!(read(&plain), *default, "the default of {text}");
        assert_eq!(read(&settings(json!({}), yaml(text)).0), *given, "{text}");
        // In the file of a node they are ignored.
        if !text.contains("postgresql") {
            assert_eq!(read(&settings(yaml(text), json!({})).0), *default, "{text} in the file");
        }
    }
}

/// Values that differ only in their type are the same setting, null is no value, and
/// what is not known changes nothing.
#[test]
fn documents_with_equal_settings() {
    let of = |text: &str| settings(json!({}), yaml(text)).0;
    for (one, other) in [
        ("{ttl: 40, pause: on}", "{ttl: '40', pause: 'True'}"),
        (
            "postgresql: {parameters: {work_mem: 4096, jit: 'True'}}",
            "postgresql: {parameters: {work_mem: '4096', jit: on}}",
        ),
        ("{ttl: 40, loop_wait: ~}", "{ttl: 40}"),
        ("{ttl: 40, owner: {team: x}}", "{ttl: 40}"),
    ] {
        assert_eq!(of(one), of(other), "{one} and {other}");
    }
    assert_ne!(of("ttl: 40"), of("ttl: 41"));
}

/// What Patroni's files contain and hathi does not
/// use causes one warning that names the key, and the file is used.
#[test]
fn keys_that_are_accepted_and_not_used() {
    for (text, path) in [
        ("bootstrap: {users: {app: {password: dummy}}}", "bootstrap.users"),
        ("mine: {a: 1}", "mine"),
        ("thread_pool_size: 9", "thread_pool_size"),
        // Patroni accepts a unit, too.
        ("thread_stack_size: 1MB", "thread_stack_size"),
        ("log: {traceback_level: debug}", "log.traceback_level"),
        ("restapi: {thread_pool_size: 8}", "restapi.thread_pool_size"),
    ] {
        let (local, warnings) = loaded(yaml(text));
        assert_eq!(local.name.as_str(), "a", "{text}");
        assert_eq!(warnings.len(), 1, "{text}: {warnings:?}");
        assert!(warnings[0].contains(&format!(" {path}: ")), "{text}: {warnings:?}");
        assert!(!warnings[0].contains("dummy"), "a secret: {warnings:?}");
    }
}

/// Half a login is an error that names the other half.
#[test]
fn a_login_has_both_parts() {
    for part in ["username: u", "password: dummy"] {
        for section in ["restapi", "ctl"] {
            let text = format!("{section}: {{authentication: {{{part}}}}}");
            let file = super::with(yaml(&text)).to_string();
            let error = super::load_text(&file).expect_err(&text).to_string();
            assert!(error.contains("is not defined; add it"), "{text}: {error}");
            assert!(error.contains(&format!("{section}.authentication.")), "{text}: {error}");
        }
    }
}
