//! Misbehaving clients, and the shutdown of the server.

use super::{KeptConnection, Served, WAIT_LIMIT, primary};
use crate::tests::rest_config;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test]
async fn old_clients_get_a_close_and_new_ones_may_stay() {
    let served = Served::new(primary()).await;
    let mut old = TcpStream::connect(served.address).await.expect("it listens");
    old.write_all(b"GET /primary HTTP/1.0\r\n\r\n").await.expect("sent");
    let mut answer = String::new();
    tokio::time::timeout(WAIT_LIMIT, old.read_to_string(&mut answer))
        .await
        .expect("closed")
        .expect("read");
    assert!(answer.starts_with("HTTP/1.0 200 OK\r\n") && answer.ends_with('}'), "{answer}");
    let mut new = served.connect().await;
    for _ in 0..3 {
        let reply = new.ask("GET", "/primary", "", b"").await.expect("an answer");
        assert_eq!(reply.status_line, "HTTP/1.1 200 OK");
    }
}

#[tokio::test]
async fn nonsense_is_refused() {
    let served = Served::new(primary()).await;
    let long_line = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000));
    let long_header = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(300_000));
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(200));
    for (bytes, codes) in [
        ("nonsense\r\n\r\n".to_owned(), vec![400]),
        ("GET / HTTP/9.1\r\n\r\n".to_owned(), vec![400, 505]),
        (long_line, vec![414, 431]),
        (long_header, vec![431]),
        (many, vec![431]),
    ] {
        let mut talk = served.connect().await;
        // The server may close the connection before everything is sent.
        let _ = talk.stream.write_all(bytes.as_bytes()).await;
        if let Some(reply) = talk.read("GET").await {
            assert!(codes.contains(&reply.status), "{} for {:.30}", reply.status_line, bytes);
        }
    }
    assert_eq!(served.get("/primary").await.status, 200);
}

/// Every request target is taken for a path. Without a path warp 0.4.3 panics, and the client gets nothing.
#[tokio::test]
async fn a_target_without_a_path_is_answered() {
    let served = Served::new(primary()).await;
    for (method, target, status) in [
        ("GET", "primary", 200),
        ("GET", "replica", 503),
        ("GET", "host:80", 503),
        ("HEAD", "user@host:80", 503),
        ("PATCH", "config", 411),
        ("POST", "nosuch", 501),
        ("CONNECT", "host:80", 501),
    ] {
        let reply = served.ask(method, target, "", b"").await;
        assert_eq!(reply.status, status, "{method} {target}");
    }
}

/// A client that sends half a request, or nothing, is disconnected. Other clients are not affected.
#[tokio::test]
async fn slow_clients_are_disconnected() {
    let mut config = rest_config("127.0.0.1:0");
    config.request_timeout = Duration::from_secs(2);
    let served = Served::with(config, primary()).await;
    let mut silent = served.connect().await;
    let mut half = served.connect().await;
    half.stream.write_all(b"GET /primary HTTP/1.1\r\nHo").await.expect("sent");
    let mut stalled = served.connect().await;
    let head = b"PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"ttl\"";
    stalled.stream.write_all(head).await.expect("sent");
    assert_eq!(served.get("/primary").await.status, 200);
    assert!(silent.is_closed().await && half.is_closed().await);
    assert_eq!(stalled.read("PATCH").await.expect("an answer").status, 408, "half a body");
}

#[tokio::test]
async fn thousands_of_idle_clients_delay_no_answer() {
    let mut config = rest_config("127.0.0.1:0");
    config.max_connections = 64;
    let served = Served::with(config, primary()).await;
    let median = async || {
        let mut times: Vec<Duration> = Vec::new();
        for _ in 0..50 {
            let started = Instant::now();
            assert_eq!(served.get("/primary").await.status, 200);
            times.push(started.elapsed());
        }
        times.sort();
        times[25]
    };
    let alone = median().await;
    let mut idle = Vec::new();
    for _ in 0..400 {
        idle.push(TcpStream::connect(served.address).await.expect("accepted"));
    }
    let beside = median().await;
    assert!(beside < Duration::from_millis(100).max(10 * alone), "{beside:?}, alone {alone:?}");
    let metrics = served.get("/metrics").await.body;
    let open = metrics.lines().find_map(|line| {
        line.strip_prefix("hathi_rest_open_connections{scope=\"demo\",name=\"a\"} ")
    });
    assert!(open.is_some_and(|open| open.parse::<u32>().is_ok_and(|open| open <= 64)), "{metrics}");
}

/// Idle clients, half-sent requests and a request without an answer do not delay the shutdown.
#[tokio::test]
async fn the_shutdown_does_not_wait_for_clients() {
    let mut config = rest_config("127.0.0.1:0");
    // Clients would delay the shutdown for longer than the test waits.
    config.request_timeout = 10 * WAIT_LIMIT;
    let mut served = Served::with(config, primary()).await;
    let mut idle = served.connect().await;
    let mut kept = served.connect().await;
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
    let mut half = served.connect().await;
    half.stream.write_all(b"GET /primary HTTP/1.1\r\n").await.expect("sent");
    let mut waiting = served.connect().await;
    let body = br#"{"leader":"a"}"#;
    let head =
        format!("POST /switchover HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
    waiting.stream.write_all(head.as_bytes()).await.expect("sent");
    waiting.stream.write_all(body).await.expect("sent");
    let command = served.commands.recv().await.expect("the order");
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("it ends").expect("cleanly");
    assert!(idle.is_closed().await && kept.is_closed().await && half.is_closed().await);
    assert!(waiting.is_closed().await);
    assert!(TcpStream::connect(served.address).await.is_err(), "nobody listens");
    drop(command);
}

/// A request in progress when the shutdown begins is answered within the grace period.
#[tokio::test]
async fn a_running_request_is_answered() {
    let mut served = Served::new(primary()).await;
    let mut talk: KeptConnection<TcpStream> = served.connect().await;
    talk.stream
        .write_all(b"PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{\"ttl\":1}")
        .await
        .expect("sent");
    let command = served.commands.recv().await.expect("the order");
    served.stop();
    let crate::AgentCommand::PatchConfig { reply, .. } = command else { panic!("{command:?}") };
    reply.send(crate::ConfigOutcome::Conflict).expect("it waits");
    assert_eq!(talk.read("PATCH").await.expect("an answer").status, 409);
    (&mut served.running).await.expect("cleanly");
}

#[tokio::test]
async fn startup_errors_are_reported_before_serving() {
    let mut config = rest_config("127.0.0.1:0");
    config.http_extra_headers = vec![("bad name".into(), "x".into())];
    let why = crate::ApiServer::bind(config).await.expect_err("a bad header").to_string();
    assert!(why.contains("bad name"), "{why}");
    let mut config = rest_config("127.0.0.1:0");
    config.certfile = Some("/nowhere/server.pem".into());
    let why = crate::ApiServer::bind(config).await.expect_err("no certificate").to_string();
    assert!(why.contains("restapi.certfile") && why.contains("/nowhere/server.pem"), "{why}");
}

/// A reload applies all of the new configuration or nothing, and open connections continue.
#[tokio::test]
async fn a_reload_is_all_or_nothing() {
    let mut served = Served::new(primary()).await;
    let old = served.address;
    let mut kept = served.connect().await;
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);

    let busy = format!("127.0.0.1:{}", hathi_test_support::ports::free_port());
    let taken = tokio::net::TcpListener::bind(&busy).await.expect("a free port");
    let mut secured = rest_config(&busy);
    secured.authentication = Some(hathi_config::BasicAuth {
        username: "u".into(),
        password: hathi_config::Secret::new("p"),
    });
    let why = served.handle.reconfigure(secured.clone()).await.expect_err("the port is taken");
    assert!(why.to_string().contains("in use"), "{why}");
    assert_eq!(served.ask("POST", "/sigterm", "", b"").await.status, 202, "as it was");

    drop(taken);
    served.handle.reconfigure(secured.clone()).await.expect("it moves");
    served.address = busy.parse().expect("an address");
    assert_eq!(served.ask("POST", "/sigterm", "", b"").await.status, 401, "the new rules");
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
    assert!(TcpStream::connect(old).await.is_err(), "the old address is given up");

    secured.certfile = Some("/nowhere".into());
    let why = served.handle.reconfigure(secured).await.expect_err("no certificate");
    assert!(why.to_string().contains("/nowhere"), "{why}");
    assert_eq!(served.get("/primary").await.status, 200);
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
    let ended = served.handle.reconfigure(rest_config("127.0.0.1:0")).await;
    assert!(matches!(ended, Err(crate::ApiError::Ended)), "{ended:?}");
}

/// Collects the log of this thread, with levels.
#[derive(Clone, Default)]
pub struct LogCapture(pub Arc<Mutex<Vec<(tracing::Level, String)>>>);

impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for LogCapture {
    fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        struct MessageVisitor(String);
        impl tracing::field::Visit for MessageVisitor {
            fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
                self.0.push_str(&format!("{field}={value:?} "));
            }
        }
        let mut words = MessageVisitor(String::new());
        event.record(&mut words);
        if let Ok(mut heard) = self.0.lock() {
            heard.push((*event.metadata().level(), words.0));
        }
    }
}

/// A request is logged at debug level only, with its client and duration. So is a client that disconnects early.
#[tokio::test]
async fn requests_are_logged_at_debug_level() {
    use tracing_subscriber::layer::SubscriberExt;
    let heard = LogCapture::default();
    let registry = tracing_subscriber::registry().with(heard.clone());
    let _guard = tracing::subscriber::set_default(registry);
    let mut served = Served::new(primary()).await;
    // tracing caches for each callsite whether there is a subscriber. Another test may have filled this cache
    // without one, even a moment ago.
    let told = |heard: &LogCapture| {
        let heard = heard.0.lock().expect("the log");
        heard.iter().any(|(_, words)| words.contains("target=/primary?x=1"))
    };
    let asked = std::time::Instant::now();
    while !told(&heard) && asked.elapsed() < WAIT_LIMIT {
        tracing::callsite::rebuild_interest_cache();
        assert_eq!(served.get("/primary?x=1").await.status, 200);
    }
    let mut hung_up = TcpStream::connect(served.address).await.expect("it listens");
    hung_up.write_all(b"GET /primary HTTP/1.1\r\nHo").await.expect("sent");
    drop(hung_up);
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
    let heard = heard.0.lock().expect("the log").clone();
    let ours: Vec<_> = heard.iter().filter(|(_, words)| words.contains("peer=127.0.0.1")).collect();
    assert!(ours.iter().all(|(level, _)| *level >= tracing::Level::DEBUG), "{ours:?}");
    let told = ours.iter().find(|(_, words)| words.contains("target=/primary?x=1"));
    let told = told.unwrap_or_else(|| panic!("not told: {heard:?}"));
    assert!(told.1.contains("status=200") && told.1.contains("took_ms="), "{told:?}");
}
