use super::*;
use hathi_test_support::certs::Certs;
use hathi_test_support::process::Process;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{osuser, ports};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering::SeqCst};
use std::time::Instant;

fn cluster(members: &[(&str, &str, &str)], settings: Option<&str>) -> Cluster {
    let member = |(name, host, api_url): &(&str, &str, &str)| serde_json::json!({"name": name, "host": host, "port": 5432, "api_url": api_url});
    let document = serde_json::json!({"scope": "main", "members": members.iter().map(member).collect::<Vec<_>>()});
    let (scope, members) = members_of(&document.to_string()).unwrap();
    let settings = settings.map(|yaml| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        settings::load(file.path(), &Environment::new()).unwrap().0
    });
    let ctl = settings.as_ref().map(|settings| settings.ctl.clone()).unwrap_or_default();
    Cluster { scope, members, settings, ctl }
}

fn members_of(body: &str) -> Result<(String, Vec<Member>), String> {
    parse_members(body.as_bytes())
}

/// HAProxy accepts what is printed, without a warning.
#[test]
#[ignore = "needs HAProxy; scripts/test runs it"]
fn haproxy_accepts_its_configuration() {
    let plain: &[_] = &[
        ("node 1", "10.0.0.1", "http://10.0.0.1:8008/patroni"),
        ("node2", "fd00::2", "http://[fd00::2]:8009/patroni"),
    ];
    let encrypted: &[_] = &[("node1", "10.0.0.1", "https://10.0.0.1:8008/patroni")];
    let authorities = "scope: main\nmembers: x\nctl: {cacert: /etc/ssl/certs/ca-certificates.crt}\n\
                       haproxy: {socket: '127.0.0.1:9999', writes: pg, reads: pg_ro}\n";
    for (members, settings, expected) in [
        (plain, None, "server node_1 10.0.0.1:5432 check port 8008\n"),
        (plain, None, "server node2 [fd00::2]:5432 check port 8009\n"),
        (plain, None, "#   members: ['10.0.0.1:8008', '[fd00::2]:8009']\n"),
        (encrypted, None, "check port 8008 check-ssl verify none\n"),
        (
            encrypted,
            Some(authorities),
            "verify required ca-file /etc/ssl/certs/ca-certificates.crt\n",
        ),
        (encrypted, Some(authorities), "\nlisten pg_ro\n"),
    ] {
        let text = haproxy::configuration(&cluster(members, settings));
        assert!(text.contains(expected), "{expected}: {text}");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("haproxy.cfg");
        std::fs::write(&file, &text).unwrap();
        let checked =
            Command::new("/usr/sbin/haproxy").args(["-c", "-f"]).arg(&file).output().unwrap();
        let stderr = String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success() && !stderr.contains("[WARNING]"), "{stderr}\n{text}");
    }
    // A name that is not known yet is a warning: HAProxy starts all the same.
    let named =
        haproxy::configuration(&cluster(&[("a", "a.invalid", "http://a.invalid:8008")], None));
    assert!(
        named.contains("a.invalid:5432 check port 8008 resolvers system init-addr last,libc,none")
    );
}

#[test]
fn the_containers_have_the_same_timing() {
    let file = include_str!("../../../docker/haproxy.cfg");
    assert!(file.contains(HAPROXY_TIMING) && !file.contains("\n    timeout check"));
}

/// PgBouncer starts with what is printed, and lets no client of a cluster with TLS in without it.
#[test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
fn pgbouncer_starts_with_its_configuration() {
    for (scheme, has_tls) in [("http", false), ("https", true)] {
        let dir = osuser::server_dir("hathi-pgbouncer");
        let (port, databases) = (ports::free_port(), dir.path().join("databases.ini"));
        let certs = Certs::make(dir.path());
        for (from, to) in [(&certs.cert, "server.crt"), (&certs.key, "server.key")] {
            std::fs::copy(from, dir.path().join(to)).unwrap();
            osuser::give(&dir.path().join(to));
        }
        let settings = serde_json::json!({
            "scope": "main", "members": "x", "ctl": {"cacert": certs.ca},
            "pgbouncer": {"admin": {"host": dir.path(), "port": port}, "databases_file": databases},
        });
        let url = format!("{scheme}://10.0.0.1:8008");
        let members = [("a", "10.0.0.1", url.as_str())];
        let text = pgbouncer::configuration(&cluster(&members, Some(&settings.to_string())));
        assert_eq!(text.contains("\nserver_tls_sslmode = verify-ca\n"), has_tls, "{text}");
        std::fs::write(&databases, "[databases]\n* = host=127.0.0.1 port=1\n").unwrap();
        let file = dir.path().join("pgbouncer.ini");
        let text = text.replace("/etc/pgbouncer", &dir.path().to_string_lossy());
        std::fs::write(&file, &text).unwrap();
        let mut command = Command::new("/usr/sbin/pgbouncer");
        let mut process = osuser::as_server(command.arg("-q").arg(&file)).spawn().unwrap();
        let socket = dir.path().join(format!(".s.PGSQL.{port}"));
        let started = Instant::now();
        while UnixStream::connect(&socket).is_err()
            && process.try_wait().unwrap().is_none()
            && started.elapsed() < PATIENCE
        {
            std::thread::sleep(Duration::from_millis(20));
        }
        let answer = TcpStream::connect(("127.0.0.1", port)).and_then(|mut client| {
            client.set_read_timeout(Some(PATIENCE))?;
            client.write_all(b"\0\0\0\x10\0\x03\0\0user\0u\0\0")?;
            BufReader::new(client).fill_buf().map(|it| String::from_utf8_lossy(it).into_owned())
        });
        let _ = process.kill();
        let _ = process.wait();
        assert_eq!(answer.expect(&text).contains("SSL required"), has_tls, "{text}");
    }
}

/// Text from a member becomes no line of its own in a configuration.
#[test]
fn only_addresses_are_taken_over() {
    let body = |scope: &str, host: &str| {
        let member = serde_json::json!({"name": "a\nb", "host": host, "port": 5432, "api_url": "http://h:8008"});
        serde_json::json!({"scope": scope, "members": [member]}).to_string()
    };
    let (_, members) = members_of(&body("main", "h")).unwrap();
    let cluster =
        Cluster { scope: "main".to_owned(), members, settings: None, ctl: Ctl::default() };
    assert!(haproxy::configuration(&cluster).contains("    server a_b h:5432 "));
    assert_eq!(
        members_of(&body("main", "h\nglobal")).unwrap_err(),
        "the cluster has no members yet"
    );
    assert!(members_of(&body("main\nglobal", "h")).is_err());
    assert!(members_of("<html>").unwrap_err().starts_with("the answer is not understood"));
}

/// A replica whose "PostgreSQL" says its name. The number counts the good checks since it lagged; below zero it lags.
fn scripted_replica(name: &'static str) -> (Member, Arc<AtomicI32>) {
    let [api, server] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let url = format!("http://{}", api.local_addr().unwrap());
    let mut member = cluster(&[(name, "127.0.0.1", &url)], None).members.remove(0);
    member.server.port = server.local_addr().unwrap().port();
    let checks = Arc::new(AtomicI32::new(0));
    let counted = checks.clone();
    std::thread::spawn(move || {
        server.incoming().flatten().for_each(|mut client| drop(client.write_all(name.as_bytes())))
    });
    std::thread::spawn(move || {
        for mut client in api.incoming().flatten() {
            let mut request = String::new();
            let _ = BufReader::new(&client).read_line(&mut request);
            let is_close =
                request.contains("/replica?lag=1024 ") && counted.fetch_add(1, SeqCst) >= 0;
            let status = if is_close || request.contains("/replica ") { 200 } else { 503 };
            let _ = client.write_all(format!("HTTP/1.0 {status} x\r\n\r\n").as_bytes());
        }
    });
    (member, checks)
}

/// A replica that lags leaves, returns after several checks, and serves if all lag.
#[test]
#[ignore = "needs HAProxy; scripts/test runs it"]
fn haproxy_takes_a_lagging_replica_out() {
    let dir = osuser::server_dir("hathi-haproxy");
    let ((a, checks_of_a), (b, checks_of_b)) = (scripted_replica("a"), scripted_replica("b"));
    let settings = serde_json::json!({
        "scope": "main", "members": "x", "haproxy": {"socket": dir.path().join("admin")},
        "replicas": {"maximum_lag": "1kB", "return_after": 2},
    });
    let text = haproxy::configuration(&Cluster {
        members: vec![a, b],
        ..cluster(&[("x", "h", "http://h:1")], Some(&settings.to_string()))
    });
    let text = text
        .replace("*:", &format!("{}/", dir.path().display()))
        .replace("    user haproxy\n    group haproxy\n", "");
    std::fs::write(dir.path().join("haproxy.cfg"), text).unwrap();
    let mut command = Command::new("/usr/sbin/haproxy");
    command.args(["-d", "-n", "100", "-f"]).arg(dir.path().join("haproxy.cfg"));
    let haproxy = Process::start(command, &dir.path().join("log"));
    let log = || std::fs::read_to_string(haproxy.log()).unwrap();
    let until = |is_so: &dyn Fn() -> bool| {
        let started = Instant::now();
        while !is_so() {
            assert!(started.elapsed() < PATIENCE, "{}", log());
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let served_by = || {
        UnixStream::connect(dir.path().join("5001"))
            .and_then(std::io::read_to_string)
            .unwrap_or_default()
    };
    checks_of_a.store(i32::MIN, SeqCst);
    until(&|| log().contains("reads/a is DOWN") && (0..6).all(|_| served_by() == "b"));
    checks_of_b.store(i32::MIN, SeqCst);
    until(&|| log().contains("reads/b is DOWN") && served_by() == "a");
    checks_of_a.store(0, SeqCst);
    until(&|| log().contains("reads/a is UP"));
    assert!(checks_of_a.load(SeqCst) >= 4, "{}", log());
}
