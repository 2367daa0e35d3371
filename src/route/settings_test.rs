use super::*;

fn loaded(yaml: &str) -> Result<(RouterSettings, Vec<ConfigIssue>), ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("route.yml");
    std::fs::write(&file, yaml).unwrap();
    // The variables of a node beside it change nothing.
    let environment = [("PATRONI_SCOPE".to_owned(), "other".to_owned())].into();
    load(&file, &environment)
}

/// Three lines are enough.
#[test]
fn a_short_file_is_enough() {
    let (settings, warnings) =
        loaded("scope: main\nmembers: 10.0.0.1, 10.0.0.2:8009\nhaproxy: {}\n").unwrap();
    assert_eq!(warnings, []);
    assert_eq!(settings.scope, "main");
    let members: Vec<String> = settings.members.iter().map(ToString::to_string).collect();
    assert_eq!(members, ["http://10.0.0.1:8008", "http://10.0.0.2:8009"]);
    let haproxy = settings.haproxy.unwrap();
    assert_eq!(haproxy.sockets, [RuntimeSocket::Unix(DEBIAN_SOCKET.into())]);
    assert_eq!(haproxy.writes.as_deref(), Some("writes"));
    assert_eq!(haproxy.reads.as_deref(), Some("reads"));
    assert_eq!((settings.pgbouncer, settings.replicas), (None, LagLimit::default()));
}

/// Every key.
#[test]
fn every_key_is_read() {
    let yaml = "
scope: main
citus: {group: 2}
members: ['https://node1:8008', '[::1]:8010', 'https://node1:8008/patroni']
ctl: {authentication: {username: u, password: p}, cacert: /ca.pem}
replicas: {maximum_lag: 1MB, return_after: 2.5}
haproxy: {socket: [/a.sock, 'h:9999'], writes: pg}
pgbouncer:
  admin: {host: 10.0.0.9, port: 6433, user: admin, password: geheim}
  databases_file: /x.ini
  databases:
    app:
    app_ro: {dbname: app, reads: true, pool_size: 5}
  pause_timeout: 3
log: {level: debug}
";
    let (settings, warnings) = loaded(yaml).unwrap();
    assert_eq!(warnings, []);
    assert_eq!((settings.members.len(), settings.group), (2, CitusGroup(2)));
    assert!(settings.members[0].is_https());
    assert_eq!(settings.ctl.authentication.unwrap().username, "u");
    assert_eq!(settings.replicas, LagLimit { maximum: 1024 * 1024, return_after_ms: 2500 });
    let haproxy = settings.haproxy.unwrap();
    let tcp = RuntimeSocket::Tcp(Address { host: "h".to_owned(), port: 9999 });
    assert_eq!(haproxy.sockets, [RuntimeSocket::Unix("/a.sock".into()), tcp]);
    assert_eq!((haproxy.writes.as_deref(), haproxy.reads), (Some("pg"), None));
    let pgbouncer = settings.pgbouncer.unwrap();
    assert_eq!(pgbouncer.admin.password.as_ref().map(Secret::expose), Some("geheim"));
    assert_eq!((pgbouncer.admin.host.as_str(), pgbouncer.admin.port), ("10.0.0.9", 6433));
    assert_eq!(pgbouncer.pause_timeout, Duration::from_secs(3));
    let reads = PoolSettings {
        dbname: Some("app".to_owned()),
        reads: true,
        options: vec![("pool_size".to_owned(), "5".to_owned())],
    };
    let expected = [("app".to_owned(), PoolSettings::default()), ("app_ro".to_owned(), reads)];
    assert_eq!(pgbouncer.databases, expected.into());
    assert_eq!(settings.log.level, tracing::Level::DEBUG);
}

/// Each mistake is one line with file, line and key.
#[test]
fn mistakes_are_named_with_their_place() {
    let yaml = "members: [ftp://a]\nhaproxy: {socket: nonsense}\npgbouncer: {databases: {app: {host: h}}}\n";
    let error = loaded(yaml).unwrap_err().to_string();
    let lines: Vec<&str> = error.lines().collect();
    for (line, expected) in lines.iter().zip([
        ("", "scope: is not defined"),
        ("route.yml:1: ", "members: is \"ftp://a\""),
        ("route.yml:2: ", "haproxy.socket: is \"nonsense\""),
        ("route.yml:3: ", "pgbouncer.databases.app.host: is set by the router"),
    ]) {
        assert!(line.contains(expected.0) && line.contains(expected.1), "{line}: {expected:?}");
    }
    assert_eq!(lines.len(), 4, "{error}");
    let (_, warnings) = loaded("scope: a\nmembers: b\nhaproxy: {sokcet: /x}\n").unwrap();
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0]
            .to_string()
            .ends_with("haproxy.sokcet: unknown key, ignored; did you mean socket?")
    );
    let (_, warnings) = loaded("scope: a\nmembers: b\npostgresql: {data_dir: /x}\n").unwrap();
    assert!(warnings[0].to_string().contains("postgresql: unknown key"), "{warnings:?}");
}

#[test]
fn a_floating_address_follows_the_first_member() {
    let (settings, warnings) =
        loaded("scope: a\nmembers: [b, c]\nfloating_address: fd00::9\n").unwrap();
    let floating = settings.floating().unwrap();
    assert_eq!(format!("{} {}", floating.address, floating.agent), "fd00::9 http://b:8008");
    assert_eq!((warnings, settings.has_balancer()), (vec![], false));
    let error =
        loaded("scope: a\nmembers: b\nfloating_address: 10.0.0.9/24\n").unwrap_err().to_string();
    assert!(
        error.contains("route.yml:3: floating_address: is \"10.0.0.9/24\", an IP address"),
        "{error}"
    );
}

/// The example is understood, and what stands in its comments is, too.
#[test]
fn the_example_shows_every_setting() {
    let example = include_str!("../../config-examples/route.yml");
    let (short, warnings) = loaded(example).unwrap();
    assert_eq!(warnings, []);
    // Prose has one blank after its mark.
    let is_setting =
        |line: &str| line.starts_with('#') && (!line.starts_with("# ") || line.starts_with("#  "));
    let lines = example.lines().filter(|line| !line.starts_with("haproxy: {}"));
    let lines = lines.map(|line| if is_setting(line) { &line[1..] } else { line });
    let (long, warnings) = loaded(&lines.collect::<Vec<_>>().join("\n")).unwrap();
    assert_eq!(warnings, []);
    assert_eq!((&long.haproxy, long.replicas), (&short.haproxy, short.replicas));
    let pgbouncer = long.pgbouncer.unwrap();
    assert_eq!(pgbouncer.databases.len(), 2);
    let default = PgbouncerSettings::default();
    assert_eq!(PgbouncerSettings { databases: default.databases.clone(), ..pgbouncer }, default);
    assert_eq!(long.ctl.authentication.unwrap().username, "admin");
}
