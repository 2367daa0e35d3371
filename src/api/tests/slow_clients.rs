//! Many slow clients at once: the others get their answers meanwhile. The slow clients have not run into a
//! timeout, and there are more of them than the connection limit.

use super::{KeptConnection, Served, WAIT_LIMIT, primary, replica};
use crate::tests::rest_config;
use crate::{AgentCommand, Snapshot};
use hathi_config::RestConfig;
use hathi_model::command::OperatorReply;
use hathi_test_support::certs::Certs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;

/// More connections than the server keeps, and than a load balancer ever opens.
const CONNECTIONS: usize = 2000;
/// Timeout for each of these clients: longer than any test takes.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(600);

/// A server whose timeouts close no slow connection during a test.
fn patient() -> RestConfig {
    let mut config = rest_config("127.0.0.1:0");
    config.request_timeout = CLIENT_TIMEOUT;
    config.handshake_timeout = CLIENT_TIMEOUT;
    config
}

/// Opens many connections and sends `sends` on each. They stay open.
async fn crowd(address: SocketAddr, sends: &[u8]) -> Vec<TcpStream> {
    let mut crowd = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut stream = TcpStream::connect(address).await.expect("accepted");
        // A connection that was evicted already cannot send.
        let _ = stream.write_all(sends).await;
        crowd.push(stream);
    }
    crowd
}

/// Checks that 50 answers arrive before any of the slow clients reaches its timeout.
async fn answers_come(served: &Served, target: &str, what: &str) {
    let asking = async {
        for _ in 0..50 {
            assert_eq!(served.get(target).await.status, 200, "{what}: {target}");
        }
    };
    assert!(
        tokio::time::timeout(WAIT_LIMIT, asking).await.is_ok(),
        "{what}: {target} waits for them"
    );
}

const OPEN_CONNECTIONS_METRIC: &str = "hathi_rest_open_connections{";

/// Waits until one of the server's own metrics has such a value. The page of metrics may be a moment old.
async fn comes_to(served: &Served, name: &str, wanted: impl Fn(u64) -> bool) {
    let until = Instant::now() + WAIT_LIMIT;
    let mut is = number(served, name).await;
    while !wanted(is) {
        assert!(Instant::now() < until, "{name} is {is}");
        is = number(served, name).await;
    }
}

/// The value of one of the server's own metrics.
async fn number(served: &Served, name: &str) -> u64 {
    let metrics = served.get("/metrics").await.body;
    let line = metrics.lines().find(|line| line.starts_with(name)).expect("a sample");
    line.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a number")
}

/// Thousands of clients that send nothing, half of a header, or half of a body.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_do_not_exclude_others() {
    // A replica in failsafe mode, which reads the body of a failsafe call.
    let served = Served::with(patient(), replica().with_failsafe_mode()).await;
    for (what, sends) in [
        ("nothing", b"".as_slice()),
        ("half a header", b"GET /primary HTTP/1.1\r\nHost: x\r\nX-A: "),
        ("half a body", b"PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 99\r\n\r\n{"),
        (
            "half a large body",
            b"PUT /config HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n{",
        ),
        ("half a failsafe call", b"POST /failsafe HTTP/1.1\r\nContent-Length: 99\r\n\r\n{"),
    ] {
        let crowd = crowd(served.address, sends).await;
        answers_come(&served, "/replica", what).await;
        comes_to(&served, OPEN_CONNECTIONS_METRIC, |held| (400..=512).contains(&held)).await;
        drop(crowd);
    }
    comes_to(&served, "hathi_rest_dropped_connections_total{", |dropped| dropped > 1000).await;
}

/// Thousands of https clients whose TLS handshake does not begin or does not continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_do_not_exclude_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let mut config = patient();
    config.certfile = Some(certs.cert.clone());
    config.keyfile = Some(certs.key.clone());
    let served = Served::with(config, primary()).await;
    // The beginning of a handshake. The rest of its record never comes.
    let mut hello = vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    hello.extend([7; 100]);
    let crowds = [crowd(served.address, b"").await, crowd(served.address, &hello).await];
    let url = format!("https://127.0.0.1:{}/primary", served.address.port());
    let settings = hathi_rest::client::ClientSettings::default();
    let client = hathi_rest::client::HttpClient::new(&settings).expect("a client");
    for _ in 0..20 {
        let answer = client.get(&url, hathi_dcs::Deadline::in_ms(20_000)).await;
        assert_eq!(answer.expect("an answer").status, 200);
    }
    let metrics = url.replace("/primary", "/metrics");
    let page = client.get(&metrics, hathi_dcs::Deadline::in_ms(20_000)).await.expect("an answer");
    let page = String::from_utf8_lossy(&page.body).into_owned();
    let held = page.lines().find_map(|line| line.strip_prefix("hathi_rest_open_connections{"));
    let held = held.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    assert!(held.is_some_and(|held| held > 400), "they are held meanwhile: {held:?}");
    drop(crowds);
}

#[tokio::test]
async fn stalled_handshakes_end() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let mut config = patient();
    config.handshake_timeout = Duration::from_millis(100);
    config.certfile = Some(certs.cert.clone());
    config.keyfile = Some(certs.key.clone());
    let served = Served::with(config, primary()).await;
    for sends in [b"".as_slice(), &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]] {
        let mut talk = served.connect().await;
        talk.stream.write_all(sends).await.expect("sent");
        assert!(talk.is_closed().await, "{} bytes", sends.len());
    }
}

/// Clients that send many requests and read no answer do not block the others. The server renders no more answers than
/// fit into the buffers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_do_not_exclude_others() {
    let mut config = patient();
    config.max_connections = 100;
    let served = Served::with(config, primary()).await;
    let slow = slow_readers(&served, 80).await;
    answers_come(&served, "/primary", "slow readers").await;
    comes_to(&served, OPEN_CONNECTIONS_METRIC, |held| held > 80).await;
    // All of them stall, with 160,000 pages requested.
    let made =
        "hathi_rest_responses_total{scope=\"demo\",name=\"a\",endpoint=\"metrics\",code=\"200\"}";
    let until = Instant::now() + WAIT_LIMIT;
    let mut before = 0;
    loop {
        // Longer than a page of metrics is reused.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let now = number(&served, made).await;
        // One page is the answer to this test.
        if now <= before + 1 {
            break;
        }
        before = now;
        assert!(Instant::now() < until, "{now} pages, and more are made");
    }
    assert!(before < 80 * 400, "{before} pages for nobody");
    drop(slow);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_are_disconnected() {
    let mut config = patient();
    config.request_timeout = Duration::from_secs(3);
    let served = Served::with(config, primary()).await;
    let slow = slow_readers(&served, 20).await;
    comes_to(&served, OPEN_CONNECTIONS_METRIC, |held| held <= 2).await;
    drop(slow);
}

/// A client that pipelines requests and reads the answers gets all of them, in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_are_answered() {
    let served = Served::with(patient(), primary()).await;
    let mut talk = served.connect().await;
    let two = b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\nGET /replica HTTP/1.1\r\nHost: x\r\n\r\n";
    talk.stream.write_all(&two.repeat(100)).await.expect("sent");
    for _ in 0..100 {
        assert_eq!(talk.read("GET").await.expect("an answer").status, 200);
        assert_eq!(talk.read("GET").await.expect("an answer").status, 503);
    }
}

/// The unread half of a connection, and the task that continues to send requests.
type SlowReader = (OwnedReadHalf, JoinHandle<OwnedWriteHalf>);

/// Opens this many connections, each with two thousand requests for a page.
async fn slow_readers(served: &Served, many: usize) -> Vec<SlowReader> {
    let ask = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2000);
    let mut slow = Vec::new();
    for _ in 0..many {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(4096).expect("a small buffer");
        let stream = socket.connect(served.address).await.expect("accepted");
        let (reader, mut writer) = stream.into_split();
        let ask = ask.clone();
        // The task may never finish: the server stops reading while its answers are not read.
        let asking = hathi_tasks::spawn(async move {
            let _ = writer.write_all(&ask).await;
            writer
        });
        slow.push((reader, asking));
    }
    slow
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clients_do_not_delay_the_shutdown() {
    let mut served = Served::with(patient(), primary()).await;
    let mut crowds = Vec::new();
    for sends in [
        b"".as_slice(),
        b"GET /primary HTTP/1.1\r\nX-A: ",
        b"PATCH /config HTTP/1.1\r\nContent-Length: 99\r\n\r\n{",
    ] {
        crowds.push(crowd(served.address, sends).await);
    }
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
}

/// Commands that wait for the agent take no place from readers, and only a limited number from other commands. A
/// refused command was not carried out.
#[tokio::test]
async fn waiting_commands_do_not_exclude_readers() {
    let mut config = rest_config("127.0.0.1:0");
    config.max_connections = 40;
    let mut served = Served::with(config, primary()).await;
    let body = r#"{"leader":"a"}"#;
    let request = format!(
        "POST /switchover HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut waiting, mut replies) = (Vec::new(), Vec::new());
    loop {
        let mut talk = served.connect().await;
        talk.stream.write_all(request.as_bytes()).await.expect("sent");
        tokio::select! {
            command = served.commands.recv() => match command {
                Some(AgentCommand::Manual { reply, .. }) => {
                    waiting.push(talk);
                    replies.push(reply);
                }
                other => panic!("{other:?}"),
            },
            refused = talk.read("POST") => {
                let refused = refused.expect("an answer");
                assert_eq!(refused.status, 503);
                assert!(refused.body.contains("nothing was done"), "{}", refused.body);
                break;
            }
        }
        assert!(waiting.len() < 40, "no bound");
    }
    assert!(waiting.len() >= 16, "{} at once", waiting.len());
    for _ in 0..100 {
        assert_eq!(served.get("/primary").await.status, 200);
    }
    replies.pop().expect("one").send(OperatorReply::new(200, "done")).expect("it waits");
    let done = waiting.pop().expect("one").read("POST").await.expect("an answer");
    assert_eq!((done.status, done.body.as_str()), (200, "done"), "it kept its place");
}

/// Of the readers that wait for a frozen PostgreSQL, the latest ones are answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_wait_for_postgresql_do_not_exclude_others() {
    let mut config = patient();
    config.max_connections = 32;
    let long_ago = hathi_dcs::boottime().minus(60_000);
    let served = Served::with(config, Snapshot { observed_at: long_ago, ..primary() }).await;
    let mut crowd = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect(served.address).await.expect("accepted");
        let _ = stream.write_all(b"GET /patroni HTTP/1.1\r\nHost: x\r\n\r\n").await;
        crowd.push(stream);
    }
    for _ in 0..20 {
        assert_eq!(served.get("/primary").await.status, 200);
    }
    assert_eq!(served.get("/patroni").await.status, 200);
}

/// A primary without its DCS gets its promise while many connections are stalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failsafe_calls_get_through() {
    let served = Served::with(patient(), replica().with_failsafe_mode()).await;
    let crowd =
        crowd(served.address, b"POST /failsafe HTTP/1.1\r\nContent-Length: 99\r\n\r\n{").await;
    let call = r#"{"name":"a","conn_url":"x","api_url":"http://x/patroni"}"#;
    let calling = async {
        for _ in 0..50 {
            let reply = served.send("POST", "/failsafe", call).await;
            assert_eq!((reply.status, reply.body.as_str()), (200, "Accepted"));
        }
    };
    assert!(
        tokio::time::timeout(WAIT_LIMIT, calling).await.is_ok(),
        "the calls wait for the crowd"
    );
    drop(crowd);
}

/// Header, number of headers and body are limited, each with an answer, and the server continues as before.
#[tokio::test]
async fn requests_have_size_limits() {
    let served = Served::new(primary()).await;
    for (bytes, codes) in [
        (format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000)), [414, 431]),
        (format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(300_000)), [431, 431]),
        (format!("GET / HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(200)), [431, 431]),
        ("PUT /config HTTP/1.1\r\nContent-Length: 1048577\r\n\r\n".to_owned(), [413, 413]),
        (format!("PUT /config HTTP/1.1\r\nContent-Length: {}\r\n\r\n", u64::MAX), [413, 431]),
        (
            "PUT /config HTTP/1.1\r\nContent-Length: 99999999999999999999999\r\n\r\n".to_owned(),
            [400, 413],
        ),
        ("PUT /config HTTP/1.1\r\nContent-Length: -1\r\n\r\n".to_owned(), [400, 400]),
    ] {
        let mut talk =
            KeptConnection::new(TcpStream::connect(served.address).await.expect("accepted"));
        let _ = talk.stream.write_all(bytes.as_bytes()).await;
        let mut first = vec![0; 64];
        let read = tokio::time::timeout(WAIT_LIMIT, talk.stream.read(&mut first)).await;
        // A client that is still sending when it is refused may see a reset instead.
        if let Ok(Ok(n)) = read
            && n > 12
        {
            let line = String::from_utf8_lossy(&first[..n]).into_owned();
            let code: u16 = line[9..12].parse().unwrap_or_else(|_| panic!("{line}"));
            assert!(codes.contains(&code), "{line} for {bytes:.60}");
        }
    }
    assert_eq!(served.get("/primary").await.status, 200);
}
