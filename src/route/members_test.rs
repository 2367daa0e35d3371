use super::*;
use crate::settings;
use hathi_rest::event_stream::MAX_EVENT_BYTES;
use hathi_test_support::wait::PATIENCE;
use serde_json::Value;
use std::sync::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// What a scripted member answers.
#[derive(Clone, Debug, Default)]
struct Script {
    /// Sent on `/events` when it changes, and to each new client; `None`: 404.
    events: Option<String>,
    /// The answers to all other requests, by path; a missing one is 503.
    is_responding: BTreeMap<&'static str, Value>,
    /// Every connection is closed.
    is_gone: bool,
}

/// A member whose answers the test decides.
struct ScriptedMember {
    address: String,
    script: watch::Sender<Script>,
    traffic: Traffic,
    task: tokio::task::JoinHandle<()>,
}

/// What the clients of a member did.
#[derive(Clone, Default)]
struct Traffic {
    /// Whole requests, in the order in which their answers began.
    requests: Arc<Mutex<Vec<String>>>,
    /// Clients that read events.
    listeners: Arc<watch::Sender<usize>>,
}

impl Drop for ScriptedMember {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ScriptedMember {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (script, of_clients) = watch::channel(Script::default());
        let traffic = Traffic::default();
        let recorded = traffic.clone();
        let task = hathi_tasks::spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                clients.spawn(serve(stream, of_clients.clone(), recorded.clone()));
            }
        });
        Self { address, script, traffic, task }
    }

    fn says(&self, event: &str) {
        self.script.send_modify(|script| script.events = Some(event.to_owned()));
    }

    /// Waits until clients have sent so many requests that begin with this text.
    async fn is_asked(&self, times: usize, text: &str) -> String {
        let poll = async {
            loop {
                let requests = self.traffic.requests.lock().unwrap().clone();
                let mut matching = requests.into_iter().filter(|request| request.starts_with(text));
                if let Some(request) = matching.nth(times - 1) {
                    return request;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, poll)
            .await
            .unwrap_or_else(|_| panic!("not {times} times asked for {text}"))
    }

    async fn has_listeners(&self, count: usize) {
        let mut listeners = self.traffic.listeners.subscribe();
        let reached = listeners.wait_for(|now| *now == count);
        timeout(PATIENCE, reached).await.expect("listeners").unwrap();
    }
}

async fn serve(mut stream: TcpStream, mut script: watch::Receiver<Script>, traffic: Traffic) {
    let request = read_request(&mut stream).await;
    let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
    let now = script.borrow_and_update().clone();
    if now.is_gone {
        return;
    }
    let Some(first) = now.events.filter(|_| path.starts_with("/events")) else {
        let body = now.is_responding.get(path.as_str()).map(Value::to_string);
        let head = match body {
            Some(_) => "200 OK",
            None if path.starts_with("/events") => "404 Not Found",
            None => "503 Service Unavailable",
        };
        let text = format!("HTTP/1.0 {head}\r\n\r\n{}", body.unwrap_or_default());
        let _ = stream.write_all(text.as_bytes()).await;
        return traffic.requests.lock().unwrap().push(request);
    };
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
    let _ = stream.write_all(format!("{head}{first}").as_bytes()).await;
    traffic.requests.lock().unwrap().push(request);
    traffic.listeners.send_modify(|count| *count += 1);
    let mut rest = [0; 16];
    loop {
        tokio::select! {
            changed = script.changed() => {
                let now = script.borrow_and_update().clone();
                if changed.is_err() || now.is_gone {
                    break;
                }
                let _ = stream.write_all(now.events.unwrap_or_default().as_bytes()).await;
            }
            read = stream.read(&mut rest) => if matches!(read, Ok(0) | Err(_)) {
                break;
            },
        }
    }
    traffic.listeners.send_modify(|count| *count -= 1);
}

/// Reads the head, and the body if its length is given.
async fn read_request(stream: &mut TcpStream) -> String {
    let mut request = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&request).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            if body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
                return text;
            }
        }
        if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
            return text;
        }
    }
}

/// The event of a member. `members`: the names and addresses that it sees in the DCS.
fn event(name: &str, writes: bool, timeline: u32, members: &[(&str, &ScriptedMember)]) -> String {
    let members = members.iter().map(|(name, member)| {
        let url = format!("http://{}/patroni", member.address);
        json!({"name": name, "host": "127.0.0.1", "port": 5432, "api_url": url})
    });
    let data = json!({
        "name": name, "scope": "main", "host": "127.0.0.1", "port": 5432, "writes": writes, "reads": !writes,
        "timeline": timeline, "lag": null, "switchover": null, "members": members.collect::<Vec<_>>(),
    });
    format!("event: traffic\ndata: {data}\n\n")
}

/// The router's view of these members.
struct Router {
    status: watch::Receiver<Arc<ClusterStatus>>,
    pause_notices: mpsc::Sender<PauseNotice>,
    /// Its end would end the router.
    _settings: watch::Sender<Arc<RouterSettings>>,
    task: tokio::task::JoinHandle<io::Result<()>>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Router {
    fn client_for(members: &[&ScriptedMember]) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        let addresses: Vec<&str> = members.iter().map(|member| member.address.as_str()).collect();
        let yaml =
            json!({"scope": "main", "members": addresses, "pgbouncer": {"databases": ["a"]}});
        std::fs::write(file.path(), yaml.to_string()).unwrap();
        let (loaded, _) = settings::load(file.path(), &Default::default()).unwrap();
        let (settings, in_use) = watch::channel(Arc::new(loaded));
        let (sender, status) = watch::channel(Arc::default());
        let (pause_notices, pauses) = mpsc::channel(1);
        let task = hathi_tasks::spawn(Members::new(in_use, sender, pauses).unwrap().run());
        Self { status, pause_notices, _settings: settings, task }
    }

    async fn sees(
        &mut self,
        what: &str,
        is_it: impl Fn(&ClusterStatus) -> bool,
    ) -> Arc<ClusterStatus> {
        let traffic = timeout(PATIENCE, self.status.wait_for(|status| is_it(status))).await;
        traffic.unwrap_or_else(|_| panic!("{what}: never")).unwrap().clone()
    }

    async fn sees_primary(&mut self, name: &str) {
        let is_it = |status: &ClusterStatus| {
            status.is_known
                && status
                    .primary
                    .as_ref()
                    .is_some_and(|switchover| switchover.name.as_str() == name)
        };
        self.sees(name, is_it).await;
    }
}

/// While two members claim to accept writes, and neither claim is known to be the later one, no
/// server gets writes.
#[tokio::test]
async fn two_members_claim_writes() {
    let (a, b) = (ScriptedMember::new().await, ScriptedMember::new().await);
    let both = [("a", &a), ("b", &b)];
    a.says(&event("a", true, 3, &both));
    b.says(&event("b", true, 4, &both));
    let mut router = Router::client_for(&[&a, &b]);
    router.sees("no primary", |status| status.is_known && status.primary.is_none()).await;
    a.says(&event("a", false, 3, &both));
    router.sees_primary("b").await;
}

/// A member that freezes (its connection stays open, and nothing comes) is asked anew, and
/// when no member answers, the cluster is unknown. It is known again with the first answer of a primary.
#[tokio::test]
async fn a_silent_cluster_is_unknown() {
    let (a, b) = (ScriptedMember::new().await, ScriptedMember::new().await);
    let both = [("a", &a), ("b", &b)];
    a.says(&event("a", true, 3, &both));
    b.says(&event("b", false, 3, &both));
    let mut router = Router::client_for(&[&a, &b]);
    router.sees("both", |status| status.primary.is_some() && status.replicas.len() == 1).await;
    a.says("");
    b.script.send_modify(|script| script.is_gone = true);
    let status = router.sees("unknown", |status| !status.is_known).await;
    assert_eq!((status.primary.as_ref(), status.members.len()), (None, 2));
    a.is_asked(2, "GET /events").await;
    a.says(&event("a", true, 3, &both));
    router.sees_primary("a").await;
}

/// An event in pieces is one event; members are learned from others, and left when the
/// cluster no longer has them.
#[tokio::test]
async fn members_come_and_go() {
    let (a, b) = (ScriptedMember::new().await, ScriptedMember::new().await);
    b.says(&event("b", false, 3, &[]));
    let whole = event("a", true, 3, &[("a", &a), ("b", &b)]);
    let (first, rest) = whole.split_at(40);
    a.says(first);
    let mut router = Router::client_for(&[&a]);
    a.is_asked(1, "GET /events?select=traffic&pauses=").await;
    a.says(rest);
    router.sees("both", |status| status.primary.is_some() && status.replicas.len() == 1).await;
    b.has_listeners(1).await;
    b.says(&event("b", false, 3, &[("a", &a)]));
    a.says(&event("a", true, 3, &[("a", &a)]));
    b.has_listeners(0).await;
    // The address may now belong to another cluster.
    let stranger = event("b", true, 9, &[]).replace("main", "other");
    b.says(&stranger);
    a.says(&event("a", true, 3, &[("a", &a), ("b", &b)]));
    b.is_asked(3, "GET /events").await;
    router.sees_primary("a").await;
}

/// All groups of a Citus formation have one scope.
#[tokio::test]
async fn a_member_of_another_citus_group_is_refused() {
    let (a, b) = (ScriptedMember::new().await, ScriptedMember::new().await);
    for (member, name, group) in [(&a, "a", 0), (&b, "b", 1)] {
        let fields = format!(r#""citus_group":{group},"scope""#);
        member.says(&event(name, true, 3, &[]).replace(r#""scope""#, &fields));
    }
    let mut router = Router::client_for(&[&a, &b]);
    b.is_asked(2, "GET /events").await;
    router.sees_primary("a").await;
}

/// A member without events for balancers, and one with an event that is too large, are asked
/// what they are.
#[tokio::test]
async fn members_without_usable_events_are_polled() {
    let member = |name: &str| json!({"name": name, "host": "10.0.0.1", "port": 5432, "lag": 0});
    let cluster = json!({"members": [member("a"), member("b")]});
    let status = |name: &str| json!({"timeline": 3, "patroni": {"name": name, "scope": "main"}});
    let (a, b) = (ScriptedMember::new().await, ScriptedMember::new().await);
    let is_responding = |name: &str| [("/patroni", status(name)), ("/cluster", cluster.clone())];
    a.script.send_modify(|script| {
        script.is_responding =
            is_responding("a").into_iter().chain([("/primary", json!({}))]).collect();
    });
    b.script.send_modify(|script| {
        script.is_responding =
            is_responding("b").into_iter().chain([("/replica", json!({}))]).collect();
        script.events = Some(format!("data: {}", "x".repeat(MAX_EVENT_BYTES)));
    });
    let mut router = Router::client_for(&[&a, &b]);
    let both = |status: &ClusterStatus| status.primary.is_some() && status.replicas.len() == 1;
    router.sees("both", both).await;
    // The primary steps down: the next question tells.
    a.script.send_modify(|script| {
        script.is_responding.remove("/primary");
    });
    router.sees("no primary", |status| status.is_known && status.primary.is_none()).await;
}

/// The old leader is told that the clients are paused.
#[tokio::test]
async fn the_old_leader_learns_of_paused_clients() {
    let a = ScriptedMember::new().await;
    let switchover = r#""switchover":{"id":"7-a","from":"a","to":null}"#;
    a.says(&event("a", true, 3, &[("a", &a)]).replace(r#""switchover":null"#, switchover));
    let mut router = Router::client_for(&[&a]);
    router.sees("the switchover", |status| status.switchover.is_some()).await;
    // One that is over is of no interest.
    router.pause_notices.send(PauseNotice { switchover: "6-a".to_owned() }).await.unwrap();
    router.pause_notices.send(PauseNotice { switchover: "7-a".to_owned() }).await.unwrap();
    let request = a.is_asked(1, "POST /switchover/paused").await;
    let (_, body) = request.split_once("\r\n\r\n").unwrap();
    let body: Value = serde_json::from_str(body).unwrap();
    assert_eq!((&body["switchover"], &body["router"]), (&"7-a".into(), &router_name().into()));
}
