//! A router follows a cluster through a switchover.

use super::configure;
use super::planned::takes_over;
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Node, rest, sql};
use serde_json::{Value, json};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The events of one member.
struct EventStream {
    curl: Child,
    heard: String,
}

impl EventStream {
    fn open(member: &Node, query: &str) -> Self {
        let mut curl = Command::new("curl");
        curl.args(["-sSN", "--noproxy", "*", "--cacert"]).args(member.authority());
        curl.args(["--user", &format!("{}:{}", rest::USER, rest::PASSWORD)]);
        curl.arg(format!("https://{}/events?select=traffic{query}", member.rest()));
        let curl = curl.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("curl");
        Self { curl, heard: String::new() }
    }

    /// Waits for an event of this name whose data `is_it` accepts.
    async fn wait(&mut self, name: &str, is_it: impl Fn(&Value) -> bool) -> Value {
        let begin = format!("event: {name}\ndata: ");
        let found = async {
            loop {
                while let Some(at) = self.heard.find(&begin)
                    && let Some(length) = self.heard[at + begin.len()..].find("\n\n")
                {
                    let data = at + begin.len()..at + begin.len() + length;
                    let event: Value =
                        serde_json::from_str(&self.heard[data.clone()]).expect("JSON");
                    self.heard.drain(..data.end);
                    if is_it(&event) {
                        return event;
                    }
                }
                let mut part = [0; 8192];
                let stream = self.curl.stdout.as_mut().expect("a pipe");
                let length = stream.read(&mut part).await.expect("the stream goes on");
                assert!(length > 0, "the stream ended before {name}");
                self.heard.push_str(&String::from_utf8_lossy(&part[..length]));
            }
        };
        timeout(PATIENCE, found).await.unwrap_or_else(|_| panic!("no such event {name}"))
    }
}

/// The old leader accepts writes until the router has paused its clients. The answer and an event tell how long each
/// step took, and the new leader accepts writes when the answer comes.
async fn a_switchover_waits_for_a_router(test: &mut NetworkTest) -> Expected {
    let (cluster, old, new) = (&test.cluster, test.primary, test.replica());
    configure(cluster, json!({"router_pause_timeout": 10})).await;
    let (from, to) = (&cluster.nodes[old].name, &cluster.nodes[new].name);
    let mut old_events = EventStream::open(&cluster.nodes[old], "&pauses=pool");
    let mut new_events = EventStream::open(&cluster.nodes[new], "");
    old_events.wait("traffic", |event| event["writes"] == true).await;
    new_events.wait("traffic", |event| event["reads"] == true).await;

    let order = json!({"leader": from, "candidate": to});
    let sent = Instant::now();
    let switchover = cluster.send(old, "POST", "/switchover", order);
    let router = async {
        let event = old_events.wait("traffic", |event| !event["switchover"].is_null()).await;
        let announced = &event["switchover"];
        assert_eq!((&announced["from"], &announced["to"]), (&json!(from), &json!(to)));
        assert_eq!(event["writes"], true, "{event}");
        let write = "CREATE TABLE before_the_stop (id int)";
        sql::query(cluster.nodes[old].pg(), write).await.expect("it accepts writes still");
        let paused = json!({"switchover": announced["id"], "router": "pool"});
        let answer = cluster.send(old, "POST", "/switchover/paused", paused).await;
        assert_eq!(answer.expect("an answer").status, 200);
        old_events.wait("traffic", |event| event["writes"] == false).await;
        new_events.wait("traffic", |event| event["writes"] == true).await;
        announced.clone()
    };
    let (answer, announced) = tokio::join!(switchover, router);
    let answer = answer.expect("an answer");
    assert_eq!(answer.status, 200, "{}\n{}", answer.body, cluster.report());
    assert_eq!(answer.body, format!("Successfully switched over to \"{to}\""));
    // An answer waits for three seconds at most, so a later one may precede the end of the promotion.
    let has_waited_in_vain = sent.elapsed() >= Duration::from_secs(3);
    let is_primary = cluster.get(new, "/primary").await.expect("an answer").status == 200;
    assert!(is_primary || has_waited_in_vain, "{}", cluster.report());
    for events in [&mut old_events, &mut new_events] {
        let done = events.wait("switchover", |event| event["id"] == announced["id"]).await;
        assert_eq!((&done["at"], &done["reason"]), (&announced["at"], &announced["reason"]));
        assert_eq!((&done["from"]["name"], &done["to"]["name"]), (&json!(from), &json!(to)));
        assert_eq!(done["reason"], "switchover");
        let steps = done["steps_ms"].as_object().expect("the steps");
        assert_eq!(steps.len(), 6, "{done}");
        let sum: u64 = steps.values().filter_map(Value::as_u64).sum();
        let first = steps["routers_paused"].as_u64().expect("a duration");
        assert_eq!(done["without_writes_ms"], sum - first, "{done}");
    }
    takes_over(test, new).await;
    Expected::NEW_LEADER
}

steps! {
    quick: a_switchover_waits_for_a_router;
}
