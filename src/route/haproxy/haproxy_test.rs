//! The driver with a real HAProxy, and members that only greet and answer HAProxy's checks.

use super::*;
use crate::cluster_status::Server;
use hathi_dcs::MemberName;
use hathi_test_support::haproxy::{READS, WRITES};
use hathi_test_support::wait::{self, PATIENCE};
use hathi_test_support::{Haproxy, HaproxyOptions, ports};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;

/// No check after the first one changes anything: what is seen is the router's work.
const FIRST_CHECK_ONLY: &str = "inter 1h fall 1 rise 1";

/// A server that greets with its name, and a REST API.
struct Member {
    server: Server,
    api: SocketAddr,
    /// What `OPTIONS /primary` and `/replica` are answered with.
    writes: Arc<AtomicBool>,
    /// Answers no check any more.
    is_silent: Arc<AtomicBool>,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Member {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Member {
    async fn start(name: &str, writes: bool) -> Self {
        Self::at(name, writes, (Ipv4Addr::LOCALHOST, ports::free_port(), ports::free_port())).await
    }

    async fn at(name: &str, writes: bool, (host, port, api): (Ipv4Addr, u16, u16)) -> Self {
        let (clients, checks) = (
            TcpListener::bind((host, port)).await.unwrap(),
            TcpListener::bind((host, api)).await.unwrap(),
        );
        let (writes, is_silent) = (Arc::new(AtomicBool::new(writes)), Arc::<AtomicBool>::default());
        let (greeting, answer, silence) = (name.to_owned(), writes.clone(), is_silent.clone());
        let tasks = [
            hathi_tasks::spawn(async move {
                while let Ok((mut client, _)) = clients.accept().await {
                    let greeting = greeting.clone();
                    hathi_tasks::spawn(async move {
                        let _ = client.write_all(greeting.as_bytes()).await;
                        let _ = client.read(&mut [0; 16]).await;
                    });
                }
            }),
            hathi_tasks::spawn(async move {
                let mut unanswered = Vec::new();
                while let Ok((mut client, _)) = checks.accept().await {
                    if silence.load(Ordering::SeqCst) {
                        unanswered.push(client);
                        continue;
                    }
                    let mut request = [0; 1024];
                    let length = client.read(&mut request).await.unwrap_or(0);
                    let wants_primary = request[..length].starts_with(b"OPTIONS /primary");
                    let code =
                        if answer.load(Ordering::SeqCst) == wants_primary { 200 } else { 503 };
                    let head = format!(
                        "HTTP/1.1 {code} .\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                    );
                    let _ = client.write_all(head.as_bytes()).await;
                }
            }),
        ];
        let server = Server {
            name: MemberName::from(name),
            host: host.to_string(),
            port,
            api_port: Some(api),
        };
        Self { server, api: (host, api).into(), writes, is_silent, tasks }
    }

    fn entry(&self) -> (String, SocketAddr, SocketAddr) {
        let server = &self.server;
        (server.name.to_string(), (self.api.ip(), server.port).into(), self.api)
    }
}

/// Members a, b, c; a accepts writes.
async fn members() -> Vec<Member> {
    let mut members = Vec::new();
    for name in ["a", "b", "c"] {
        members.push(Member::start(name, name == "a").await);
    }
    members
}

async fn haproxy(members: &[Member], checks: &'static str) -> Haproxy {
    let servers = members.iter().map(Member::entry).collect();
    Haproxy::start(&HaproxyOptions { checks, ..HaproxyOptions::new(servers) }).await
}

fn status(members: &[Member], primary: Option<&str>) -> Arc<ClusterStatus> {
    let all: Vec<Server> = members.iter().map(|member| member.server.clone()).collect();
    let is_primary = |server: &&Server| Some(server.name.as_str()) == primary;
    Arc::new(ClusterStatus {
        is_known: true,
        primary: all.iter().find(is_primary).cloned(),
        replicas: all.iter().filter(|server| !is_primary(server)).cloned().collect(),
        members: all,
        ..ClusterStatus::default()
    })
}

/// A running driver. Dropped, it ends as if the router were killed.
struct Router {
    status: watch::Sender<Arc<ClusterStatus>>,
    end: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Router {
    fn start(haproxy: &[&Haproxy], first: Arc<ClusterStatus>) -> Self {
        let settings = HaproxySettings {
            sockets: haproxy.iter().map(|one| RuntimeSocket::Unix(one.socket())).collect(),
            writes: Some(WRITES.to_owned()),
            reads: Some(READS.to_owned()),
        };
        let ((status, receiver), (end, ends)) = (watch::channel(first), watch::channel(false));
        Self { status, end, task: hathi_tasks::spawn(drive(settings, receiver, ends)) }
    }

    /// Starts a router while a is the primary, and waits until it has seen every HAProxy.
    async fn started(haproxy: &[&Haproxy], members: &[Member]) -> Self {
        for one in haproxy {
            one.command("set server writes/a health down").unwrap();
        }
        let router = Self::start(haproxy, status(members, Some("a")));
        for one in haproxy {
            one.has_up(WRITES, &["a"]).await;
        }
        router
    }
}

async fn greeting(port: u16) -> (TcpStream, String) {
    let mut client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut text = [0; 16];
    let length = client.read(&mut text).await.unwrap_or(0);
    (client, String::from_utf8_lossy(&text[..length]).into_owned())
}

/// The new primary gets the clients, and the sessions of the old one end.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn the_new_primary_gets_the_clients() {
    let members = members().await;
    let haproxy = haproxy(&members, FIRST_CHECK_ONLY).await;
    let router = Router::started(&[&haproxy], &members).await;
    let (mut old, name) = greeting(haproxy.ports[0]).await;
    assert_eq!(name, "a");
    router.status.send_replace(status(&members, None));
    haproxy.has_up(WRITES, &[]).await;
    assert_eq!(tokio::time::timeout(PATIENCE, old.read(&mut [0])).await.unwrap().unwrap_or(0), 0);
    router.status.send_replace(status(&members, Some("b")));
    haproxy.has_up(WRITES, &["b"]).await;
    assert_eq!(greeting(haproxy.ports[0]).await.1, "b");
    haproxy.has_up(READS, &["a", "b", "c"]).await;
    router.end.send_replace(true);
    wait::until("the end of the driver", || async {
        if router.task.is_finished() { Ok(()) } else { Err("it runs".to_owned()) }
    })
    .await
    .unwrap();
}

/// What a router says that is gone, or wrong, is corrected by the next checks, in both
/// directions.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn checks_overrule_the_router() {
    let members = members().await;
    let haproxy = haproxy(&members, "inter 200ms fall 2 rise 2").await;
    let router = Router::start(&[&haproxy], status(&members, Some("a")));
    haproxy.has_up(WRITES, &["a"]).await;
    // The members' own answers stay as they were.
    router.status.send_replace(status(&members, Some("b")));
    wait::until("the router's word", || async {
        let log = haproxy.log();
        if log.contains("writes/b is UP, changed from CLI") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    drop(router);
    haproxy.has_up(WRITES, &["a"]).await;
}

/// A new process, after a reload or a restart, is told again. It takes every server for
/// good, because no check is answered.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn a_reloaded_haproxy_is_told_again() {
    let members = members().await;
    let servers = members.iter().map(Member::entry).collect();
    let options = HaproxyOptions { more: "    timeout check 1h\n", ..HaproxyOptions::new(servers) };
    let mut haproxy = Haproxy::start(&options).await;
    let _router = Router::start(&[&haproxy], status(&members, Some("a")));
    haproxy.has_up(WRITES, &["a"]).await;
    members.iter().for_each(|member| member.is_silent.store(true, Ordering::SeqCst));
    haproxy.reload().await;
    haproxy.has_up(WRITES, &["a"]).await;
    haproxy.restart().await;
    haproxy.has_up(WRITES, &["a"]).await;
}

/// The router still has the report of a primary whose API is gone, and the reloaded
/// HAProxy has checked it.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn a_reload_brings_no_refused_server_back() {
    let members = members().await;
    // A replica gets a spare server after each reload.
    let options = HaproxyOptions {
        checks: FIRST_CHECK_ONLY,
        spares: Some((1, members[2].server.port, members[2].api.port())),
        ..HaproxyOptions::new(members[..2].iter().map(Member::entry).collect())
    };
    let haproxy = Haproxy::start(&options).await;
    let settings =
        HaproxySettings { sockets: Vec::new(), writes: Some(WRITES.to_owned()), reads: None };
    let (_status, receiver) = watch::channel(status(&members, Some("a")));
    let now = receiver.borrow().clone();
    let mut driver = SocketDriver::new(RuntimeSocket::Unix(haproxy.socket()), settings);
    driver.applied =
        Some(AppliedStatus { process: view_of(&haproxy).process, status: now.clone() });
    members[0].writes.store(false, Ordering::SeqCst);
    haproxy.reload().await;
    haproxy.has_up(WRITES, &[]).await;
    for _ in 0..2 {
        driver.synchronize(&now, &receiver).await.unwrap();
    }
    assert_eq!(haproxy.up(WRITES), Ok(Vec::new()));
}

/// The spare servers are configured with the primary's API, as on one machine.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn a_spare_server_checks_its_own_member() {
    let members = members().await;
    let options = HaproxyOptions {
        checks: "inter 200ms fall 1 rise 1",
        spares: Some((1, members[0].server.port, members[0].api.port())),
        ..HaproxyOptions::new(members[..2].iter().map(Member::entry).collect())
    };
    let haproxy = Haproxy::start(&options).await;
    let _router = Router::start(&[&haproxy], status(&members, Some("a")));
    // The primary's API would refuse readers, and admit writers.
    haproxy.has_up(READS, &["b", "spare1"]).await;
    assert_eq!(haproxy.up(WRITES), Ok(vec!["a".to_owned()]));
}

/// Two routers serve both, and none undoes what the other did.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn two_routers_agree() {
    let members = members().await;
    let both =
        [haproxy(&members, FIRST_CHECK_ONLY).await, haproxy(&members, FIRST_CHECK_ONLY).await];
    let sockets: Vec<&Haproxy> = both.iter().collect();
    let second = Router::started(&sockets, &members).await;
    let first = Router::start(&sockets, status(&members, Some("a")));
    let count_commands = |haproxy: &Haproxy| {
        let log = haproxy.log();
        let lines = log.lines().filter(|line| line.contains(" is UP, changed from CLI"));
        lines.filter(|line| line.contains("Server writes/")).count()
    };
    let before = both.each_ref().map(count_commands);
    for (number, primary) in ["b", "c", "a", "b"].into_iter().enumerate() {
        // One router learns of it later, when the other has done the work. It may still be at that when the next
        // change comes, so it learns of that one first.
        for router in if number % 2 == 0 { [&first, &second] } else { [&second, &first] } {
            router.status.send_replace(status(&members, Some(primary)));
            haproxy_all_up(&both, primary).await;
        }
        assert_eq!(both.each_ref().map(count_commands), before.map(|count| count + number + 1));
    }
}

/// A router that looks in the middle of another one's line does not put the old primary
/// back. The test stands between router and socket, and is that other router.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn half_of_another_routers_line_is_not_undone() {
    let members = members().await;
    let haproxy = haproxy(&members, FIRST_CHECK_ONLY).await;
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("relay.sock");
    let relay = UnixListener::bind(&socket).unwrap();
    let settings =
        HaproxySettings { sockets: Vec::new(), writes: Some(WRITES.to_owned()), reads: None };
    let (_status, receiver) = watch::channel(status(&members, Some("a")));
    let now = receiver.borrow().clone();
    let mut driver = SocketDriver::new(RuntimeSocket::Unix(socket), settings);
    driver.applied =
        Some(AppliedStatus { process: view_of(&haproxy).process, status: now.clone() });
    driver.changing_until = Millis(u64::MAX);
    haproxy.command("set server writes/a health down").unwrap();
    let relaying = async {
        loop {
            let mut client = BufReader::new(relay.accept().await.unwrap().0);
            let mut line = String::new();
            client.read_line(&mut line).await.unwrap();
            let answer = haproxy.command(line.trim_end()).unwrap();
            haproxy.command("set server writes/b health up").unwrap();
            let _ = client.write_all(answer.as_bytes()).await;
        }
    };
    tokio::select! {
        result = driver.synchronize(&now, &receiver) => result.unwrap(),
        () = relaying => {}
    }
    let up = view_of(&haproxy).servers.into_iter().filter(|server| server.is_up);
    assert_eq!(up.map(|server| server.name).collect::<Vec<_>>(), ["b"]);
}

fn view_of(haproxy: &Haproxy) -> HaproxyView {
    let show_commands = view::show_commands([&WRITES.to_owned()].into_iter()).join("; ");
    HaproxyView::parse(&haproxy.command(&show_commands).unwrap()).unwrap()
}

async fn haproxy_all_up(all: &[Haproxy], primary: &str) {
    for haproxy in all {
        haproxy.has_up(WRITES, &[primary]).await;
    }
}

#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn a_new_member_gets_a_spare_server() {
    let mut members = members().await;
    let (port, api) = (ports::free_port(), ports::free_port());
    let servers = members.iter().map(Member::entry).collect();
    let options = HaproxyOptions {
        checks: "inter 200ms fall 2 rise 1",
        spares: Some((2, port, api)),
        ..HaproxyOptions::new(servers)
    };
    let haproxy = Haproxy::start(&options).await;
    let router = Router::start(&[&haproxy], status(&members, Some("a")));
    haproxy.has_up(READS, &["b", "c"]).await;
    // Only the port is common to all members.
    members.push(Member::at("d", false, (Ipv4Addr::new(127, 0, 0, 2), port, api)).await);
    router.status.send_replace(status(&members, Some("a")));
    haproxy.has_up(READS, &["b", "c", "spare1"]).await;
    members[0].writes.store(false, Ordering::SeqCst);
    members[3].writes.store(true, Ordering::SeqCst);
    router.status.send_replace(status(&members, Some("d")));
    haproxy.has_up(WRITES, &["spare1"]).await;
    assert_eq!(greeting(haproxy.ports[0]).await.1, "d");
    haproxy.has_up(READS, &["a", "b", "c"]).await;

    members[0].writes.store(true, Ordering::SeqCst);
    members.pop();
    router.status.send_replace(status(&members, Some("a")));
    wait::until("both servers are spare again", || async {
        let state = haproxy.command("show servers state")?;
        let spare = state.lines().filter(|line| line.contains(" spare1 0.0.0.0 0 5 ")).count();
        if spare == 2 { Ok(()) } else { Err(state) }
    })
    .await
    .unwrap();
    haproxy.has_up(WRITES, &["a"]).await;
}

/// The checks go on, and the reason is told.
#[tokio::test]
#[ignore = "needs HAProxy; scripts/test runs it"]
async fn a_socket_that_refuses_is_told() {
    let members = members().await;
    let servers = members.iter().map(Member::entry).collect();
    let haproxy =
        Haproxy::start(&HaproxyOptions { level: "operator", ..HaproxyOptions::new(servers) }).await;
    let settings =
        HaproxySettings { sockets: Vec::new(), writes: Some(WRITES.to_owned()), reads: None };
    let mut driver = SocketDriver::new(RuntimeSocket::Unix(haproxy.socket()), settings.clone());
    let (_sender, receiver) = watch::channel(Arc::default());
    let refused = driver.synchronize(&status(&members, Some("b")), &receiver).await;
    assert_eq!(refused.unwrap_err(), "the socket needs `level admin`");
    driver.settings.writes = Some("nothing".to_owned());
    let missing = driver.synchronize(&status(&members, Some("b")), &receiver).await;
    let missing = missing.unwrap_err();
    assert!(
        missing.contains("lacks the section ") && missing.contains("haproxy.writes"),
        "{missing}"
    );
    haproxy.has_up(WRITES, &["a"]).await;
}
