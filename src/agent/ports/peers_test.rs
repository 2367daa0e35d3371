use super::*;
use hathi_dcs::{Fitness, Timeline, Unfit};
use hathi_model::peers::{PeerIdentity, PeerStatus};
use hathi_rest::client::BODY_LIMIT;
use hathi_rest::client::{ClientSettings, HttpError};
use http::{HeaderValue, StatusCode};
use proptest::prelude::*;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

fn client() -> HttpClient {
    HttpClient::new(&ClientSettings::default()).expect("a client")
}

/// A server that answers one connection with these bytes. Its task returns the request.
async fn answering(answer: Vec<u8>) -> (String, tokio::task::JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}/patroni", listener.local_addr().expect("an address"));
    let task = hathi_tasks::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a client");
        let mut request = vec![0; 4096];
        let n = stream.read(&mut request).await.expect("a request");
        // The client may close the connection before the end of a long answer.
        let _ = stream.write_all(&answer).await;
        String::from_utf8_lossy(&request[..n]).into_owned()
    });
    (url, task)
}

fn http(body: &str) -> Vec<u8> {
    // As Patroni answers: HTTP/1.0, no length, closed at the end; the code does not matter.
    format!("HTTP/1.0 503 Service Unavailable\r\nServer: x\r\n\r\n{body}").into_bytes()
}

#[tokio::test]
async fn a_refused_citus_event_is_an_error() {
    let peers = HttpPeers::new(client(), "batman");
    let document = json!({"type": "after_promote", "group": 1, "leader": "a"});
    let event = CitusEvent::parse(document.as_object().expect("an object")).expect("an event");
    for (status, is_accepted) in [("200 OK", true), ("401 Unauthorized", false)] {
        let (url, asked) = answering(format!("HTTP/1.0 {status}\r\n\r\n").into_bytes()).await;
        let outcome = peers.announce_citus_event(&url, &event, Deadline::in_ms(60_000)).await;
        assert_eq!(outcome.is_ok(), is_accepted, "{outcome:?}");
        assert!(asked.await.expect("a request").starts_with("POST /citus "));
    }
}

#[test]
fn a_heartbeat_names_the_citus_group() {
    let ping = || Some(Ping { from: "a".into(), has_missed: true });
    let group = Some(CitusGroup(2));
    assert_eq!(heartbeat_path(None, None), "heartbeat");
    assert_eq!(heartbeat_path(None, group), "heartbeat?group=2");
    assert_eq!(heartbeat_path(ping(), None), "heartbeat?from=a&missed=1");
    assert_eq!(heartbeat_path(ping(), group), "heartbeat?from=a&missed=1&group=2");
}

#[test]
fn a_status_document_is_read() {
    let replica = r#"{"state": "running", "role": "replica", "xlog": {"received_location": 7, "replayed_location": 9, "paused": false}, "timeline": 3, "tags": {"nofailover": true, "failover_priority": 2}, "watchdog_failed": true, "unfit": ["guard", "later"]}"#;
    assert_eq!(
        parse_probe(replica.as_bytes()),
        Probe::Answered(PeerStatus {
            in_recovery: true,
            lsn: Lsn(9),
            replayed: Some(Lsn(9)),
            timeline: Some(Timeline(3)),
            fitness: Fitness::default().with([Unfit::Nofailover, Unfit::Watchdog, Unfit::Guard]),
            failover_priority: 2,
            ..PeerStatus::default()
        })
    );
    let old_primary = r#"{"role": "master", "wal": {"location": 5}, "timeline": null}"#;
    let Probe::Answered(primary) = parse_probe(old_primary.as_bytes()) else {
        panic!("it answered")
    };
    assert_eq!((primary.in_recovery, primary.lsn, primary.timeline), (false, Lsn(5), None));
    for without in [
        r#"{"state": "stopped", "role": "replica"}"#,
        r#"{"state": "running", "xlog": 7}"#,
        r#"{"xlog": {}}"#,
        "[]",
        "",
        "<html>",
    ] {
        assert!(matches!(parse_probe(without.as_bytes()), Probe::Unreachable(_)), "{without}");
    }
}

#[tokio::test]
async fn members_are_asked_concurrently() {
    let settings = ClientSettings {
        credentials: Some(("admin".to_owned(), "dummy-rest".to_owned())),
        ..ClientSettings::default()
    };
    let peers = HttpPeers::new(HttpClient::new(&settings).expect("a client"), "batman");
    let document =
        r#"{"role": "replica", "xlog": {"received_location": 1, "replayed_location": 1}}"#;
    let (good, asked) = answering(http(document)).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let silent_url = format!("http://{}/patroni", silent.local_addr().expect("an address"));
    let gone_url = format!("http://127.0.0.1:{}/patroni", hathi_test_support::ports::free_port());

    let members = vec![
        (MemberName::from("silent"), silent_url),
        (MemberName::from("gone"), gone_url),
        (MemberName::from("good"), good),
        (MemberName::from("odd"), "nonsense".to_owned()),
    ];
    let started = Instant::now();
    let mut probes = peers.probe(members, Deadline::in_ms(5000));
    for _ in 0..3 {
        let (name, probe) = probes.next().await.expect("an outcome");
        assert_ne!(name.as_str(), "silent", "the others waited for it");
        match name.as_str() {
            "good" => assert!(matches!(probe, Probe::Answered(_)), "{probe:?}"),
            "gone" => {
                let Probe::Unreachable(why) = probe else { panic!("nobody listens there") };
                assert!(why.contains("refused"), "{why}");
            }
            _ => assert!(matches!(probe, Probe::Unreachable(_)), "{probe:?}"),
        }
    }
    let (name, probe) = probes.next().await.expect("an outcome");
    assert_eq!(name.as_str(), "silent");
    assert!(matches!(probe, Probe::Unreachable(_)));
    assert!(started.elapsed() < Duration::from_secs(30), "the deadline holds");
    assert!(probes.next().await.is_none());

    let request = asked.await.expect("the server's task");
    assert!(request.starts_with("GET /patroni HTTP/1.1\r\n"), "{request}");
    assert!(request.contains("authorization: Basic YWRtaW46ZHVtbXktcmVzdA=="), "{request}");
}

/// The server answers the first request of each connection, and breaks it at the second one.
#[tokio::test]
async fn a_probe_reuses_a_connection_and_survives_its_break() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}/patroni", listener.local_addr().expect("an address"));
    let breaks = Arc::new(AtomicU64::new(0));
    let serve = |mut stream: tokio::net::TcpStream, breaks: Arc<AtomicU64>| async move {
        let body =
            r#"{"role": "replica", "xlog": {"received_location": 1, "replayed_location": 1}}"#;
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let mut request = vec![0; 4096];
        if stream.read(&mut request).await.is_ok_and(|length| length > 0)
            && stream.write_all(answer.as_bytes()).await.is_ok()
            && stream.read(&mut request).await.is_ok_and(|length| length > 0)
        {
            breaks.fetch_add(1, Ordering::Relaxed);
        }
    };
    let counter = breaks.clone();
    let server = hathi_tasks::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            hathi_tasks::spawn(serve(stream, counter.clone()));
        }
    });
    let peers = HttpPeers::new(client(), "s");
    for _ in 0..20 {
        let members = vec![(MemberName::from("b"), url.clone())];
        let answer = peers.probe(members, Deadline::in_ms(30_000)).next().await;
        assert!(matches!(answer, Some((_, Probe::Answered(_)))), "{answer:?}");
    }
    assert!(breaks.load(Ordering::Relaxed) > 0, "no connection was used twice");
    server.abort();
}

#[tokio::test]
async fn a_check_tells_a_refusal_from_an_absence() {
    let peers = HttpPeers::new(client(), "s");
    let check = async |url: &str| {
        let outcome = peers.check(&"a".into(), &"b".into(), url, Deadline::in_ms(60_000)).await;
        outcome.err().map(|failure| (failure.kind, failure.why))
    };
    for (body, expected) in [
        (r#"{"scope":"s","name":"b","may_write":false}"#, None),
        (r#"{"state":"running","patroni":{"scope":"s","name":"b"}}"#, None),
        (
            r#"{"scope":"s","name":"b","may_write":false,"refuses_ping":true}"#,
            Some(FailureKind::Access),
        ),
        (r#"{"scope":"s","name":"c","may_write":false}"#, Some(FailureKind::NoAnswer)),
    ] {
        let (url, server) = answering(http(body)).await;
        assert_eq!(check(&url).await.map(|(kind, _)| kind), expected, "{body}");
        assert!(server.await.expect("the server").starts_with("GET /heartbeat?from=a&missed=1 "));
    }
    let (url, _server) = answering(http("")).await;
    let url = url.replace("http:", "https:");
    assert_eq!(
        check(&url).await,
        Some((FailureKind::Tls, format!("{url}: it does not speak TLS")))
    );
    let gone = format!("http://127.0.0.1:{}/patroni", hathi_test_support::ports::free_port());
    assert!(matches!(check(&gone).await, Some((FailureKind::NoAnswer, _))));
}

#[test]
fn slow_pings_ask_for_a_measurement_ever_more_rarely() {
    use futures::FutureExt;
    let times = PingTimes::default();
    let notifies = |is_slow: bool| {
        times.record(is_slow);
        times.changed.notified().now_or_never().is_some()
    };
    assert!(!notifies(true) && !notifies(false));
    assert_eq!((1..=40).filter(|_| notifies(true)).collect::<Vec<u32>>(), [8, 16, 32]);
    assert!(notifies(false) && !notifies(false));
}

#[tokio::test]
async fn an_endless_answer_is_cut_off() {
    let (url, server) = answering(http(&"x".repeat(3 * BODY_LIMIT))).await;
    let outcome = client().get(&url, Deadline::in_ms(60_000)).await;
    assert!(matches!(outcome, Err(HttpError::TooLarge { .. })), "{outcome:?}");
    server.await.expect("the server's task");
}

#[tokio::test]
async fn a_document_is_posted() {
    let (url, server) =
        answering(b"HTTP/1.1 200 OK\r\nlsn: 7\r\nContent-Length: 8\r\n\r\nAccepted".to_vec()).await;
    let url = endpoint(&url, "/failsafe").expect("a URL");
    let answer = client()
        .post(&url, &serde_json::json!({"name": "a"}), Deadline::in_ms(60_000))
        .await
        .expect("an answer");
    assert_eq!((answer.status, &answer.body[..]), (StatusCode::OK, &b"Accepted"[..]));
    assert_eq!(answer.headers.get("lsn").map(HeaderValue::as_bytes), Some(&b"7"[..]));
    let request = server.await.expect("the server's task");
    assert!(request.starts_with("POST /failsafe HTTP/1.1\r\n"), "{request}");
    assert!(request.contains("content-length: 12"), "{request}");
}

/// A member tells it in its status document. One with Patroni does not know the question, and answers whatever the path
/// with that document.
#[tokio::test]
async fn members_tell_which_new_passwords_they_have() {
    let peers = HttpPeers::new(client(), "batman");
    let awaited = |users: &[&str]| {
        Some(MemberPasswords::Awaited(users.iter().map(ToString::to_string).collect()))
    };
    for (status, other, expected) in [
        (r#"{"role": "replica", "awaited_passwords": ["superuser"]}"#, "", awaited(&["superuser"])),
        (r#"{"role": "replica"}"#, r#"{"values": {}}"#, awaited(&[])),
        (r#"{"role": "replica"}"#, "no authenticated", awaited(&[])),
        (r#"{"role": "replica"}"#, r#"{"patroni": {}}"#, Some(MemberPasswords::OfPatroni)),
        (r#"{"role": "uninitialized"}"#, "", Some(MemberPasswords::WithoutData)),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/patroni", listener.local_addr().expect("an address"));
        let server = hathi_tasks::spawn(async move {
            for body in [status, other] {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let mut request = vec![0; 4096];
                assert!(stream.read(&mut request).await.expect("a request") > 0);
                stream.write_all(&http(body)).await.expect("a client that reads");
            }
        });
        let member = MemberData { api_url: Some(url), ..MemberData::default() };
        let found = peers.new_passwords(&member, Deadline::in_ms(60_000)).await;
        assert_eq!(found, expected, "{status} {other}");
        server.abort();
    }
    let without_api = MemberData::default();
    assert_eq!(peers.new_passwords(&without_api, Deadline::in_ms(60_000)).await, None);
}

/// 200 and exactly `Accepted` is a promise, with the position if one is given; anything else is none.
#[tokio::test]
async fn only_accepted_is_a_promise() {
    for (answer, failsafe_reply) in [
        ("200 OK\r\nlsn: 7\r\n\r\nAccepted", Ok(Some(Lsn(7)))),
        ("200 OK\r\n\r\nAccepted", Ok(None)),
        ("200 OK\r\nlsn: x\r\n\r\nAccepted", Ok(None)),
        ("200 OK\r\n\r\nAccepted!", Err(())),
        ("202 Accepted\r\n\r\nAccepted", Err(())),
        ("500 Internal Server Error\r\n\r\nRunning as a leader", Err(())),
    ] {
        let (url, server) = answering(format!("HTTP/1.0 {answer}").into_bytes()).await;
        let peers = HttpPeers::new(client(), "batman");
        let call = FailsafeRequest::parse(
            &serde_json::json!({"name": "a", "conn_url": "x", "api_url": "http://x/patroni"})
                .as_object()
                .cloned()
                .unwrap_or_default(),
        )
        .expect("a call");
        let asked = vec![(MemberName::from("b"), url)];
        let mut vows = peers.failsafe(asked, call, Deadline::in_ms(60_000));
        let (_, got) = vows.next().await.expect("an outcome");
        match (got, failsafe_reply) {
            (FailsafeReply::Accepted { lsn }, Ok(expected)) => {
                assert_eq!(lsn, expected, "{answer}")
            }
            (FailsafeReply::Refused(_), Err(())) => {}
            (got, _) => panic!("{answer}: {got:?}"),
        }
        assert!(server.await.expect("the server").starts_with("POST /failsafe "));
    }
}

#[test]
fn other_endpoints_keep_scheme_and_host() {
    assert_eq!(
        endpoint("https://[::1]:8008/patroni", "failsafe").as_deref(),
        Some("https://[::1]:8008/failsafe")
    );
    assert_eq!(endpoint("nonsense", "x"), None);
}

#[test]
fn a_missing_certificate_is_reported() {
    let settings =
        ClientSettings { certfile: Some("/nowhere/c.pem".into()), ..ClientSettings::default() };
    let why = HttpClient::new(&settings).expect_err("no such file").to_string();
    assert!(why.contains("ctl.") && !why.contains('\n'), "{why}");
}

proptest! {
    #[test]
    fn no_answer_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = parse_probe(&body);
    }

    #[test]
    fn odd_types_do_not_panic(
        xlog in r#"(\{"location": (-1|1e99|"x"|null|7)\}|7|null|\[\])"#,
        timeline in r#"(-1|99999999999|"x"|null)"#,
        tags in r#"(\{"nofailover": ("x"|[0-9]|null)\}|\[\]|null)"#,
    ) {
        let body = format!(r#"{{"xlog": {xlog}, "timeline": {timeline}, "tags": {tags}}}"#);
        let _ = parse_probe(body.as_bytes());
    }
}

/// Only a member that knows the request tells what it refuses.
#[tokio::test]
async fn a_member_tells_what_it_refuses() {
    let told = r#"{"refused": ["a: x", "b: y"], "paths": ["a", "b"]}"#;
    let refused = Some(vec!["a".to_owned(), "b".to_owned()]);
    for (status, body, expected) in [
        ("200 OK", told, refused),
        ("200 OK", r#"{"refused": [], "paths": []}"#, Some(Vec::new())),
        ("200 OK", r#"{"refused": ["a: x"]}"#, Some(Vec::new())),
        ("200 OK", "{}", None),
        ("501 Unsupported method", told, None),
        ("401 Unauthorized", told, None),
    ] {
        let answer = format!("HTTP/1.0 {status}\r\n\r\n{body}").into_bytes();
        let (url, server) = answering(answer).await;
        let member = MemberData { api_url: Some(url), ..MemberData::default() };
        let document = Map::from_iter([("ttl".to_owned(), Value::from(20))]);
        let peers = HttpPeers::new(client(), "batman");
        let found = peers.refused_paths(&member, &document, Deadline::in_ms(30_000)).await;
        assert_eq!(found.map(Vec::from_iter), expected, "{status} {body}");
        assert!(server.await.expect("the server").starts_with("POST /settings "));
    }
}

#[test]
fn a_member_without_a_server_tells_its_wal_and_its_name() {
    let stopped = r#"{"state": "stopped", "role": "replica", "wal_end": {"timeline": 4, "location": 70}, "ineligible": "why", "diverged": true, "database_system_identifier": "77", "patroni": {"scope": "s", "name": "n"}}"#;
    let text = |text: &str| Some(text.to_owned());
    let expected = PeerStatus {
        in_recovery: true,
        lsn: Lsn(70),
        timeline: Some(Timeline(4)),
        failover_priority: 1,
        ineligible: text("why"),
        is_diverged: true,
        identity: PeerIdentity { scope: text("s"), name: text("n"), system_id: text("77") },
        ..PeerStatus::default()
    };
    assert_eq!(parse_probe(stopped.as_bytes()), Probe::Stopped(expected));
}

/// Reads the head of a request.
async fn read_head(stream: &mut tokio::net::TcpStream) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    Some(head)
}

/// Answers like the member b, while `is_awake`. A proxy may refuse each offer of a channel.
async fn serve_heartbeats(
    mut stream: tokio::net::TcpStream,
    has_channels: bool,
    mut is_awake: tokio::sync::watch::Receiver<bool>,
) -> Option<()> {
    loop {
        let is_offer = read_head(&mut stream).await?.contains("upgrade: hathi-ping/1");
        is_awake.wait_for(|is| *is).await.ok()?;
        let (status, body) = match (is_offer, has_channels) {
            (true, true) => break,
            (true, false) => (403, ""),
            (false, _) => (200, r#"{"scope":"s","name":"b","may_write":true}"#),
        };
        let answer = format!("HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(answer.as_bytes()).await.ok()?;
    }
    stream.write_all(b"HTTP/1.1 101 \r\nUpgrade: hathi-ping/1\r\n\r\n").await.ok()?;
    loop {
        let frame = stream.read_u8().await.ok()?;
        is_awake.wait_for(|is| *is).await.ok()?;
        stream.write_u8(frame).await.ok()?;
    }
}

/// The member is late at its first request, and again later.
#[tokio::test]
async fn a_late_member_gets_no_new_connections() {
    for (is_ping, has_channels) in [(true, true), (true, false), (false, true)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/patroni", listener.local_addr().expect("an address"));
        let ((awake, is_awake), accepted) =
            (tokio::sync::watch::channel(false), Arc::new(AtomicU64::new(0)));
        let counter = accepted.clone();
        let server = hathi_tasks::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                counter.fetch_add(1, Ordering::Relaxed);
                hathi_tasks::spawn(serve_heartbeats(stream, has_channels, is_awake.clone()));
            }
        });
        let peers = HttpPeers::new(client(), "s");
        for is_awake in [false, true, false, true] {
            awake.send_replace(is_awake);
            for _ in 0..10 {
                let ping = is_ping.then(|| Ping { from: "a".into(), has_missed: false });
                let by = Deadline::in_ms(if is_awake { 60_000 } else { 10 });
                let answer =
                    peers.heartbeats(vec![("b".into(), url.clone())], ping, by).next().await;
                assert_eq!(
                    matches!(answer, Some((_, Some(_)))),
                    is_awake,
                    "{is_ping} {has_channels}"
                );
            }
        }
        // The pool opens its second connection if a request follows before the first one is back in it.
        let most = if is_ping && has_channels { 1 } else { 2 };
        assert!(accepted.load(Ordering::Relaxed) <= most, "{accepted:?} {is_ping} {has_channels}");
        server.abort();
    }
}
