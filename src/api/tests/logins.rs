//! What needs a login: whatever changes state, or takes a limited place.

use super::events::EventClient;
use super::transport::LogCapture;
use super::{Served, primary, rest_config};
use crate::context::{MAX_LISTENERS, MAX_ROUTERS};
use crate::routes::openapi::DESCRIPTION;
use crate::routes::{is_readable, segments};
use crate::{AgentCommand, STRANGERS, Snapshot};
use hathi_config::{BasicAuth, RestConfig, Secret};
use hathi_dcs::{Lsn, Role, Timeline, boottime};
use hathi_model::observation::ServerStatus;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::AsyncWriteExt;
use tracing_subscriber::layer::SubscriberExt;

const LOGIN: &str = "Authorization: Basic YWRtaW46ZHVtbXk6cmVzdA==\r\n";
const WRONG_LOGIN: &str = "Authorization: Basic YWRtaW46ZHVtbXk=\r\n";
const AS_MEMBER: &str = "User-Agent: hathi/0.1.0\r\n";
const TRAFFIC: &str = "/events?select=traffic";

/// The routes that answer a reader without a login. Before you add one, make sure that it only reads, or that it asks
/// `routes::caller` before it leaves a trace or takes a place.
const OPEN_TO_READERS: [&str; 14] = [
    "liveness",
    "readiness",
    "patroni",
    "heartbeat",
    "cluster",
    "history",
    "event-log",
    "decisions",
    "config",
    "failsafe",
    "metrics",
    "events",
    "openapi.json",
    "ui",
];

fn with_login() -> RestConfig {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication =
        Some(BasicAuth { username: "admin".into(), password: Secret::new("dummy:rest") });
    config
}

/// Returns the paths of all routes, each without a query and with all parameters that it has, set to `text`.
fn all_targets(text: &str) -> Vec<String> {
    let description: Value = serde_json::from_str(DESCRIPTION).expect("JSON");
    let mut targets: Vec<String> = segments().map(|segment| format!("/{segment}")).collect();
    for (path, operations) in description["paths"].as_object().expect("paths") {
        let operations = operations.as_object().expect("operations").values();
        let parameters = operations.flat_map(|it| it["parameters"].as_array()).flatten();
        let mut pairs: Vec<String> = parameters
            .map(|it| {
                let value = it["schema"]["const"].as_str().unwrap_or(text);
                format!("{}={value}", it["name"].as_str().expect("a name"))
            })
            .collect();
        pairs.sort();
        pairs.dedup();
        targets.push(format!("{}?{}", path.replace("{number}", text), pairs.join("&")));
    }
    targets
}

/// Each route of the table is tried, so also one that is added later.
#[tokio::test]
async fn no_route_lets_a_stranger_change_anything() {
    let log = LogCapture::default();
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(log.clone()));
    let snapshot = primary().with_failsafe_mode();
    let mut served = Served::with(with_login(), snapshot.clone()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let agent = hathi_tasks::spawn(async move {
        while let Some(command) = commands.recv().await {
            assert!(matches!(command, AgentCommand::FreshStatus { .. }), "{command:?}");
        }
    });
    for target in [all_targets("b"), all_targets(&"x".repeat(1000))].concat() {
        let segment = target[1..].split(['/', '?']).next().expect("a segment");
        // A path without a route for readers is a health check.
        let is_open = OPEN_TO_READERS.contains(&segment) || !is_readable(segment);
        let is_open = is_open && !target.contains("/recording");
        for method in ["GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"] {
            let mut talk = served.connect().await;
            let request = format!("{method} {target} HTTP/1.1\r\nHost: x\r\n{AS_MEMBER}\r\n");
            talk.stream.write_all(request.as_bytes()).await.expect("sent");
            // The head alone, because some bodies have no end.
            let status = talk.read("HEAD").await.expect("an answer").status;
            let is_expected = match method {
                "GET" | "HEAD" | "OPTIONS" => (status == 401) != is_open,
                _ => status == 401 || status == 501,
            };
            assert!(is_expected, "{method} {target:.80}: {status}");
            assert!(snapshot.pausing_routers.unpaused_routers("").is_empty(), "{target:.80}");
        }
    }
    served.stop();
    (&mut served.running).await.expect("the server ends");
    agent.await.expect("no command has reached the agent");
    let lines = log.0.lock().expect("the log").clone();
    assert!(lines.iter().any(|(_, line)| line.contains("/heartbeat is refused to 127.0.0.1")));
    for (_, line) in lines
        .iter()
        .filter(|(level, line)| *level != tracing::Level::TRACE && line.contains("xxxx"))
    {
        assert!(line.len() < 300, "{line}");
    }
    assert!(STRANGERS.ends_with("::strangers"), "the log has its limit for that name");
}

#[tokio::test]
async fn secrets_of_the_configuration_need_the_access_checks() {
    let config = r#"{"ttl": 20, "postgresql": {"parameters": {"app.salt": "dummy"}}}"#;
    let snapshot =
        Snapshot { view: Some((super::view(&[("config", config)]), boottime())), ..primary() };
    let served = Served::with(with_login(), snapshot).await;
    assert_eq!(served.ask("GET", "/config", LOGIN, b"").await.body, config);
    let hash = hathi_rest::config_hash::compute(&super::map(config)).to_string();
    for login in ["", WRONG_LOGIN] {
        let reply = served.ask("GET", "/config", login, b"").await;
        assert_eq!(reply.body, config.replace("dummy", "***"));
        assert!(reply.header("warning").is_some_and(|it| it.contains("masked")), "{reply:?}");
        assert_eq!(reply.header("hathi-config-hash"), Some(hash.as_str()));
        assert_eq!(served.ask("GET", "/decisions//1/recording/", login, b"").await.status, 401);
    }
    assert_eq!(served.ask("GET", "/decisions/1/recording", LOGIN, b"").await.status, 404);
}

/// Each of the checks decides whether a ping counts, and each client gets the heartbeat.
#[tokio::test]
async fn a_ping_needs_the_access_checks() {
    let allow = |entry: &str| {
        let mut config = rest_config("127.0.0.1:0");
        config.allowlist = vec![entry.to_owned()];
        config
    };
    for (config, headers, is_refused) in [
        (with_login(), LOGIN, false),
        (with_login(), WRONG_LOGIN, true),
        (with_login(), "", true),
        (allow("127.0.0.1"), "", false),
        (allow("192.0.2.1"), "", true),
        (rest_config("127.0.0.1:0"), "", false),
        (rest_config("127.0.0.1:0"), "Sec-Fetch-Site: cross-site\r\n", true),
    ] {
        let served = Served::with(config, primary()).await;
        for (target, is_refused) in [("/heartbeat?from=b", is_refused), ("/heartbeat", false)] {
            let reply = served.ask("GET", target, headers, b"").await;
            let heartbeat =
                hathi_rest::heartbeat::parse_heartbeat(reply.body.as_bytes(), "demo", &"a".into());
            assert_eq!(heartbeat.map(|it| it.refuses_ping), Some(is_refused), "{target} {headers}");
        }
    }
}

async fn listen(served: &Served, target: &str, headers: &str) -> EventClient {
    let mut client = EventClient::asks(served, target, headers).await;
    client.hears("200 OK").await;
    client
}

#[tokio::test]
async fn strangers_take_no_place_of_a_client_with_a_login() {
    for (target, places) in [("/events", MAX_LISTENERS), (TRAFFIC, MAX_ROUTERS)] {
        let served = Served::with(with_login(), primary()).await;
        let mut clients = Vec::new();
        for (headers, one_more) in [("", WRONG_LOGIN), (LOGIN, LOGIN)] {
            for _ in 0..places {
                clients.push(listen(&served, target, headers).await);
            }
            assert_eq!(served.ask("GET", target, one_more, b"").await.status, 503, "{target}");
        }
    }
}

/// The newer connections of strangers go first, also those that receive events.
#[tokio::test]
async fn strangers_close_no_connection_of_a_client_with_a_login() {
    let mut config = with_login();
    (config.max_connections, config.request_timeout) = (8, super::WAIT_LIMIT);
    let served = Served::with(config, primary()).await;
    let mut page = listen(&served, "/events", LOGIN).await;
    let mut router = listen(&served, TRAFFIC, LOGIN).await;
    let mut standby = served.connect().await;
    assert!(standby.ask("GET", "/heartbeat?from=b", LOGIN, b"").await.is_some());
    let mut strangers = Vec::new();
    for target in [TRAFFIC, "/events", "/heartbeat?from=b"] {
        for _ in 0..20 {
            strangers.push(listen(&served, target, "").await);
        }
    }
    assert!(standby.ask("GET", "/heartbeat?from=b", LOGIN, b"").await.is_some());
    served.snapshots.send_replace(Arc::new(Snapshot { leader_until: None, ..primary() }));
    page.hears("\"leads\": false").await;
    router.hears("\"writes\": false").await;
}

/// Each answer is from an observation after its request, and such observations are 20 ms apart.
#[tokio::test]
async fn a_stranger_that_calls_itself_a_member_is_paced() {
    let mut served = Served::with(with_login(), primary()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let count = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&count);
    hathi_tasks::spawn(async move {
        while let Some(AgentCommand::FreshStatus { reply }) = commands.recv().await {
            let lsn = Lsn(2001 + counted.fetch_add(1, Ordering::Relaxed));
            let server = ServerStatus::Primary { timeline: Timeline(1), lsn };
            let _ = reply.send(super::observation(Role::Primary, server));
        }
    });
    let began = boottime();
    let client = || async {
        for _ in 0..10 {
            let before = 2000 + count.load(Ordering::Relaxed);
            let status = served.ask("GET", "/patroni", AS_MEMBER, b"").await.json();
            assert!(status["xlog"]["location"].as_u64() > Some(before), "{status}");
        }
    };
    hathi_tasks::join_all((0..5).map(|_| client())).await;
    let (observations, took_ms) = (count.load(Ordering::Relaxed), boottime().since(began));
    // Two requests of one millisecond may have one observation each.
    assert!(observations <= 2 * (took_ms / 20 + 1), "{observations} in {took_ms} ms");
}

#[tokio::test]
async fn a_channel_for_pings_needs_the_right_member_and_a_login_that_stays_valid() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let served = Served::with(with_login(), primary()).await;
    let open = async |query: &str, login: &str| {
        let mut stream = served.connect().await.stream;
        let upgrade = "Connection: upgrade\r\nUpgrade: hathi-ping/1\r\n";
        let request = format!("GET /heartbeat?{query} HTTP/1.1\r\n{upgrade}{login}\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("an answer"));
        }
        head.starts_with(b"HTTP/1.1 101 ").then_some(stream)
    };
    for (query, login) in [
        ("from=b&scope=demo&to=a", WRONG_LOGIN),
        ("from=b&scope=demo&to=c", LOGIN),
        ("from=b&scope=other&to=a", LOGIN),
        ("scope=demo&to=a", LOGIN),
    ] {
        assert!(open(query, login).await.is_none(), "{query}");
    }
    let mut channel = open("from=b&scope=demo&to=a", LOGIN).await.expect("a channel");
    for frames in [&[2][..], &[4, 7, 9]] {
        channel.write_all(frames).await.expect("sent");
        assert_eq!(channel.read_u8().await.ok().as_ref(), frames.last());
    }
    let mut config = with_login();
    config.allowlist = vec!["192.0.2.1".to_owned()];
    served.handle.reconfigure(config).await.expect("a reload");
    channel.write_u8(10).await.expect("sent");
    assert!(channel.read_u8().await.is_err());
}
