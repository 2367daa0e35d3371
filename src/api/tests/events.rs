//! `/events`.

use super::decisions::add;
use super::{Served, WAIT_LIMIT, observation, primary, standby, view};
use crate::Snapshot;
use crate::context::MAX_LISTENERS;
use hathi_dcs::{Role, boottime};
use hathi_model::observation::ServerStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A client of the event stream.
pub struct EventClient {
    stream: TcpStream,
    pub heard: String,
}

impl EventClient {
    async fn new(served: &Served) -> Self {
        Self::asks(served, "/events", "").await
    }

    /// Sends a request for events. Lines in `headers` end with CR LF.
    pub async fn asks(served: &Served, target: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(served.address).await.expect("it listens");
        let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        Self { stream, heard: String::new() }
    }

    pub async fn more(&mut self) -> bool {
        let mut part = [0; 8192];
        let read = tokio::time::timeout(WAIT_LIMIT, self.stream.read(&mut part)).await;
        let n = read.expect("something in time").unwrap_or(0);
        self.heard.push_str(&String::from_utf8_lossy(&part[..n]));
        n > 0
    }

    /// Waits for an event with this text, and forgets the earlier ones.
    pub async fn hears(&mut self, text: &str) {
        loop {
            if let Some(at) = self.heard.find(text) {
                self.heard.drain(..at + text.len());
                return;
            }
            assert!(self.more().await, "the stream ended before {text}: {}", self.heard);
        }
    }

    /// Waits for the next event of this name, and returns its data.
    pub async fn hears_event(&mut self, name: &str) -> serde_json::Value {
        self.hears(&format!("event: {name}\ndata: ")).await;
        while !self.heard.contains("\n\n") {
            assert!(self.more().await, "the stream ended within an event");
        }
        let (data, rest) = self.heard.split_once("\n\n").expect("the end of the event");
        let data = serde_json::from_str(data).expect("JSON");
        self.heard = rest.to_owned();
        data
    }

    async fn hears_the_end(&mut self) {
        while self.more().await {}
    }
}

/// The present state at once, then each change, and nothing twice.
#[tokio::test]
async fn changes_are_sent() {
    let snapshot = primary();
    let decision_log = snapshot.decision_log.clone();
    add(&decision_log, 7, "long ago");
    let served = Served::new(snapshot.clone()).await;
    let mut ear = EventClient::new(&served).await;
    ear.hears("200 OK").await;
    ear.hears("content-type: text/event-stream").await;
    ear.hears("event: cluster\ndata: {\"members\": [{\"name\": \"a\"").await;
    ear.hears("event: status\ndata: {\"name\": \"a\"").await;
    ear.hears("\"leads\": true").await;

    add(&decision_log, 8, "line 8");
    let demoted = Snapshot {
        leader_until: None,
        postgres: observation(Role::Demoted, ServerStatus::Standby(standby())),
        ..snapshot.clone()
    };
    served.snapshots.send_replace(Arc::new(demoted.clone()));
    ear.hears("event: status\n").await;
    ear.hears("\"leads\": false").await;
    ear.hears("event: decision\ndata: {\"number\": 8,").await;
    ear.hears("\"line\": \"line 8\"").await;
    let no_store = Snapshot { view: None, ..demoted.clone() };
    served.snapshots.send_replace(Arc::new(no_store));
    ear.hears("event: cluster\ndata: null\n\n").await;
    let other = view(&[("leader", "z"), ("members/z", r#"{"api_url":"x"}"#)]);
    let other = Snapshot { view: Some((other, boottime())), ..demoted };
    served.snapshots.send_replace(Arc::new(other.clone()));
    ear.hears("event: cluster\ndata: {\"members\": [{\"name\": \"z\"").await;
    // An unchanged state is no event.
    served.snapshots.send_replace(Arc::new(other));
    ear.hears(":\n\n").await;
    assert!(!ear.heard.contains("event: cluster") && !ear.heard.contains("long ago"));
}

/// The next client beyond the limit is refused with a text. A client that leaves makes room, and no client delays the
/// shutdown.
#[tokio::test]
async fn listeners_are_limited_and_end() {
    for _ in 0..10 {
        // Clients that do not leave by themselves are given a second each time.
        if limited_listeners_end().await < Duration::from_millis(900) {
            return;
        }
    }
    panic!("the shutdown waits for the listeners");
}

/// Checks the limit, and returns the duration of the shutdown.
async fn limited_listeners_end() -> Duration {
    let mut served = Served::new(primary()).await;
    let mut ears = Vec::new();
    for _ in 0..MAX_LISTENERS {
        let mut ear = EventClient::new(&served).await;
        ear.hears("event: status").await;
        ears.push(ear);
    }
    assert_eq!(served.get("/events").await.status, 503);
    assert_eq!(served.get("/primary").await.status, 200);
    ears.pop();
    let until = Instant::now() + WAIT_LIMIT;
    loop {
        // The place is free when the server notices the closed connection. It notices when it writes a
        // keepalive.
        let mut ear = EventClient::new(&served).await;
        assert!(ear.more().await);
        if ear.heard.contains("200 OK") {
            break;
        }
        assert!(Instant::now() < until, "no place became free");
        served.snapshots.send_replace(Arc::new(primary()));
    }
    let started = Instant::now();
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
    let took = started.elapsed();
    for mut ear in ears {
        ear.hears_the_end().await;
    }
    took
}
