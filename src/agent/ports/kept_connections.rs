//! The connections over which this agent asks other members again and again.
//!
//! A TLS handshake costs as much as dozens of answers, so a member that got one for each late answer would never catch
//! up.
//! Therefore a request outlives its caller, and the next one of its kind waits for it. The kernel ends a connection
//! whose path is dead.

use crate::ports::clock::run_until;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_rest::client::{HttpAnswer, HttpClient, HttpError};
use hathi_rest::heartbeat::{MISSED_BIT, PING_PROTOCOL};
use hathi_tls::ByteStream;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex as AsyncMutex;

/// Time in milliseconds without an answer after which even a connection to a live machine is given up.
const ANSWER_LIMIT_MS: u64 = 10_000;
/// Time in milliseconds after which a member that has declined a channel for pings gets another offer.
const OFFER_INTERVAL_MS: u64 = 60_000;

/// The kept connections of one client.
#[derive(Debug)]
pub(crate) struct KeptConnections {
    client: HttpClient,
    /// For each URL without its query, the lock that its running request holds.
    turns: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

impl KeptConnections {
    pub fn new(client: &HttpClient) -> Self {
        Self { client: client.with_kept_connections(), turns: Mutex::default() }
    }

    /// Sends a GET request after the last one for this path has ended. The answer is never older than this call.
    ///
    /// # Errors
    /// There is no answer by `by`.
    pub async fn get(&self, url: String, by: Deadline) -> Result<HttpAnswer, HttpError> {
        let late = HttpError::TooLate { url: url.clone() };
        let (turn, client) = (self.turn(&url), self.client.clone());
        let exchange = async {
            let turn = turn.lock_owned().await;
            let request = hathi_tasks::spawn(async move {
                let (_turn, end) = (turn, by.max(Deadline::in_ms(ANSWER_LIMIT_MS)));
                let mut outcome = client.get(&url, end).await;
                // Both kept connections may turn out to be broken.
                for _ in 0..2 {
                    if matches!(outcome, Err(HttpError::Unreachable { .. })) && boottime() < by.0 {
                        outcome = client.get(&url, end).await;
                    }
                }
                outcome
            });
            request.await.ok()
        };
        run_until(by, exchange).await.flatten().unwrap_or(Err(late))
    }

    fn turn(&self, url: &str) -> Arc<AsyncMutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let path = url.split_once('?').map_or(url, |(path, _)| path);
        let known = turns.entry(path.to_owned()).or_default();
        let turn = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&turn);
        turn
    }

    /// Returns a channel that its first ping opens with a request for this URL.
    pub fn ping_channel(&self, url: String) -> PingChannel {
        PingChannel { client: self.client.clone(), url, state: ChannelState::Closed, counter: 0 }
    }
}

/// A standby's connection to its primary, on which a ping and its answer are one byte each.
pub(crate) struct PingChannel {
    client: HttpClient,
    url: String,
    state: ChannelState,
    counter: u8,
}

enum ChannelState {
    Closed,
    Opening(tokio::task::JoinHandle<ChannelState>),
    Open { stream: Box<dyn ByteStream>, heard_at: Millis },
    Declined { at: Millis },
}

/// The outcome of a ping over a channel.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PingOutcome {
    /// The member that is meant has counted the ping.
    Counted {
        gives_way: bool,
    },
    NoAnswer,
    /// The server opens no channel, so the ping has to be an ordinary request.
    Declined,
}

impl PingChannel {
    /// Sends one ping. The caller limits the time; if it drops the future, the connection or the attempt to open it
    /// stays.
    pub async fn ping(&mut self, has_missed: bool) -> PingOutcome {
        self.counter = self.counter.wrapping_add(2 * MISSED_BIT);
        let frame = self.counter | if has_missed { MISSED_BIT } else { 0 };
        let mut has_connected = false;
        loop {
            self.state = match &mut self.state {
                ChannelState::Closed if has_connected => return PingOutcome::NoAnswer,
                ChannelState::Closed => {
                    has_connected = true;
                    ChannelState::Opening(hathi_tasks::spawn(open(
                        self.client.clone(),
                        self.url.clone(),
                    )))
                }
                ChannelState::Opening(attempt) => attempt.await.unwrap_or(ChannelState::Closed),
                ChannelState::Open { stream, heard_at } => {
                    if let Some(answer) = exchange(stream, frame, heard_at).await {
                        return PingOutcome::Counted { gives_way: answer != frame };
                    }
                    ChannelState::Closed
                }
                ChannelState::Declined { at } if boottime().since(*at) < OFFER_INTERVAL_MS => {
                    return PingOutcome::Declined;
                }
                ChannelState::Declined { .. } => ChannelState::Closed,
            };
        }
    }
}

async fn open(client: HttpClient, url: String) -> ChannelState {
    match client.upgrade(&url, PING_PROTOCOL, Deadline::in_ms(ANSWER_LIMIT_MS)).await {
        Ok(Some(stream)) => ChannelState::Open { stream, heard_at: boottime() },
        Ok(None) => ChannelState::Declined { at: boottime() },
        Err(_) => ChannelState::Closed,
    }
}

/// Sends a frame, and reads up to its answer. `None`: the connection is of no more use.
async fn exchange(
    stream: &mut Box<dyn ByteStream>,
    frame: u8,
    heard_at: &mut Millis,
) -> Option<u8> {
    if boottime().since(*heard_at) > ANSWER_LIMIT_MS {
        return None;
    }
    stream.write_all(&[frame]).await.ok()?;
    loop {
        let answer = stream.read_u8().await.ok()?;
        *heard_at = boottime();
        if answer | MISSED_BIT == frame | MISSED_BIT {
            return Some(answer);
        }
    }
}
