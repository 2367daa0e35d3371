//! `hathi route` through the binary, as systemd and an operator run it. The members are scripted; no balancer runs.

use hathi_test_support::process::Process;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{osuser, program};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

/// Starts a member that accepts writes, and returns the address of its REST API. Its threads end with the test.
fn member() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let api = address.clone();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let api = api.clone();
            std::thread::spawn(move || answer(client, &api));
        }
    });
    address
}

fn answer(mut client: TcpStream, api: &str) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        match client.read(&mut byte) {
            Ok(1) => request.push(byte[0]),
            _ => return,
        }
    }
    let members = format!(
        r#"[{{"name": "a", "host": "127.0.0.1", "port": 5432, "api_url": "http://{api}/patroni"}}]"#
    );
    if request.starts_with(b"GET /cluster") {
        let body = format!(r#"{{"scope": "main", "members": {members}}}"#);
        let _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{body}");
        return;
    }
    let event = format!(
        r#"{{"name": "a", "scope": "main", "host": "127.0.0.1", "port": 5432, "writes": true, "reads": false, "timeline": 3, "lag": null, "switchover": null, "members": {members}}}"#
    );
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
    let mut sent = write!(client, "{head}event: traffic\ndata: {event}\n\n");
    while sent.is_ok() {
        std::thread::sleep(Duration::from_secs(1));
        sent = client.write_all(b":\n\n");
    }
}

fn route(arguments: &[&str]) -> Output {
    let mut command = Command::new(crate::hathi());
    command.arg("route").args(arguments).output().unwrap()
}

/// Waits for a notification to systemd that contains this text.
fn notified(socket: &UnixDatagram, text: &str) {
    let mut seen = Vec::new();
    loop {
        let mut message = [0; 4096];
        let length =
            socket.recv(&mut message).unwrap_or_else(|why| panic!("no {text}: {why}; {seen:?}"));
        let message = String::from_utf8_lossy(&message[..length]).into_owned();
        if message.contains(text) {
            return;
        }
        seen.push(message);
    }
}

#[test]
fn signals_and_notifications() {
    let dir = osuser::server_dir("hathi-route-");
    let (file, log) = (dir.path().join("route.yml"), dir.path().join("log"));
    let systemd = dir.path().join("notify");
    let socket = UnixDatagram::bind(&systemd).unwrap();
    osuser::give(&systemd);
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let settings = |more: &str| {
        let haproxy = dir.path().join("no-haproxy.sock");
        let yaml = format!(
            "scope: main\nmembers: {}\nhaproxy: {{socket: {}}}\n{more}",
            member(),
            haproxy.display()
        );
        std::fs::write(&file, yaml).unwrap();
    };
    settings("");
    let hathi = program::executable_by_servers(Path::new(crate::hathi()), dir.path());
    let mut command = Command::new(hathi);
    command.arg("route").arg(&file).env("NOTIFY_SOCKET", &systemd);
    let mut router = Process::start(command, &log);
    notified(&socket, "STATUS=writes: a (127.0.0.1:5432)");
    notified(&socket, "READY=1");

    std::fs::write(&file, "scope: main\n").unwrap();
    router.signal(Signal::HUP);
    notified(&socket, "RELOADING=1");
    notified(&socket, "READY=1");
    settings("replicas: {maximum_lag: 1MB}\n");
    router.signal(Signal::HUP);
    notified(&socket, "RELOADING=1");
    notified(&socket, "READY=1");

    router.signal(Signal::TERM);
    notified(&socket, "STOPPING=1");
    let ended = router.ended();
    let log = std::fs::read_to_string(&log).unwrap();
    assert!(ended.is_some_and(|status| status.success()), "{ended:?}: {log}");
    let expected =
        ["configuration not reloaded", "members: is not defined", "configuration reloaded"];
    assert!(expected.iter().all(|text| log.contains(text)), "{log}");
}

#[test]
fn configurations_are_printed() {
    let address = member();
    for (balancer, expected) in
        [("haproxy", "server a 127.0.0.1:5432 check port"), ("pgbouncer", "[pgbouncer]")]
    {
        let printed = route(&["--config", balancer, &address]);
        let text = String::from_utf8(printed.stdout).unwrap();
        assert!(printed.status.success() && text.contains(expected), "{text}");
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("route.yml");
    std::fs::write(&file, format!("scope: main\nmembers: {address}\n")).unwrap();
    let path = |file: &Path| file.display().to_string();
    for (arguments, expected) in [
        (vec![path(&file)], "there is neither haproxy nor pgbouncer"),
        (vec![path(&dir.path().join("nothing"))], "no such file or directory"),
        (
            vec!["--config".to_owned(), "haproxy".to_owned(), "/nothing".to_owned()],
            "neither a file nor",
        ),
    ] {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let refused = route(&arguments);
        let text = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(1), "{text}");
        assert!(text.contains(expected) && text.lines().count() == 1, "{text}");
    }
}
