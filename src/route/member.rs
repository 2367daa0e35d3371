//! Follows the REST API of one member: its events, or its answers if it has no events for balancers. (CTL-502,
//! CTL-504)

use super::api_url::ApiUrl;
use super::event_stream::{EventReader, StreamMessage};
use super::report::Report;
use bytes::Bytes;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_rest::client::{HttpAnswer, HttpClient, HttpError, HttpStream};
use http::header::{CONTENT_TYPE, WARNING};
use http::{Method, StatusCode};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// How long a member may take to answer a request, and to send its first event.
const ANSWER_LIMIT_MS: u64 = 3_000;
/// How long a stream may be silent. The agents send a comment every 5 s.
const SILENCE_LIMIT_MS: u64 = 10_000;
/// The time between two requests to a member without events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a member is asked only whether it accepts clients. Patroni reads the DCS to answer `GET /cluster`.
const DOCUMENTS_VALID_MS: u64 = 10_000;
/// The time after which such a member may have been updated, and is asked for events again.
const POLLED_MS: u64 = 60_000;
/// The pause before the first attempt to reconnect, and the longest one; it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// What arrived from a member.
#[derive(Debug)]
pub struct News {
    /// Where it was asked.
    pub url: ApiUrl,
    /// `None`: the last report is still true.
    pub report: Option<Report>,
}

/// The way to one member.
#[derive(Debug)]
pub struct MemberFollower {
    pub url: ApiUrl,
    pub client: HttpClient,
    /// The cluster that it must belong to.
    pub scope: String,
    /// The name under which this router registers as one that pauses its clients. (REST-502)
    pub pauses_as: Option<String>,
    pub news: mpsc::Sender<News>,
}

/// Why a connection, or a time of polling, ended.
#[derive(Debug)]
enum Ended {
    /// The member does not answer, or cannot be used.
    Lost(String),
    /// It answers, but has no events for balancers.
    NoEvents(String),
    /// It was polled for [`POLLED_MS`].
    Polled,
}

/// What was last logged about the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Logged {
    Nothing,
    Follows,
    Polls,
    Lost,
}

impl MemberFollower {
    /// Follows the member until the future is dropped.
    pub async fn follow(self) {
        let (mut logged, mut pause) = (Logged::Nothing, FIRST_PAUSE);
        let mut answers = Answers::default();
        loop {
            let began = boottime();
            let ended = match self.stream(&mut logged).await {
                Ended::NoEvents(why) => self.poll(&mut answers, &mut logged, &why).await,
                ended @ (Ended::Lost(_) | Ended::Polled) => ended,
            };
            let Ended::Lost(why) = ended else { continue };
            if logged == Logged::Lost {
                tracing::debug!("{}: {why}", self.url);
            } else {
                tracing::warn!("{}: {why}; it is tried again", self.url);
                logged = Logged::Lost;
            }
            // A connection that lasted was a good one: the agent may be back in a moment.
            if boottime().since(began) > SILENCE_LIMIT_MS {
                pause = FIRST_PAUSE;
            }
            sleep(pause).await;
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    /// Reads the member's events until the connection ends. (CTL-502, CTL-503)
    async fn stream(&self, logged: &mut Logged) -> Ended {
        let mut path = "events?select=traffic".to_owned();
        if let Some(name) = &self.pauses_as {
            path = format!("{path}&pauses={name}");
        }
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        let mut stream = match self.client.open(&self.url.at(&path), by).await {
            Ok(stream) => stream,
            Err(error) => return Ended::Lost(reason(&error)),
        };
        if !is_event_stream(&stream) {
            return Ended::NoEvents(format!("it answers {} to /events", stream.status.as_u16()));
        }
        let mut reader = EventReader::default();
        let mut silent_at = by;
        let mut has_reported = false;
        loop {
            let piece = match timeout(silent_at.left(), stream.next()).await {
                Ok(Some(Ok(piece))) => piece,
                Ok(Some(Err(error))) => return Ended::Lost(reason(&error)),
                Ok(None) => return Ended::Lost("it ended its events".to_owned()),
                Err(_) => return Ended::Lost("it is silent".to_owned()),
            };
            // After a suspend, or when this process was stopped, what waited in the socket is out of date.
            if silent_at.left().is_zero() {
                return Ended::Lost("its events were not read for too long".to_owned());
            }
            let messages = match reader.read(&piece) {
                Ok(messages) => messages,
                Err(error) => return Ended::NoEvents(error.to_string()),
            };
            if messages.is_empty() {
                continue;
            }
            let is_alive_only = messages.iter().all(|message| *message == StreamMessage::KeepAlive);
            // Only the last report matters if several arrive together.
            let report = match messages.into_iter().rev().find_map(traffic) {
                Some(data) => match Report::of_event(&data) {
                    Ok(report) => Some(report),
                    Err(why) => return Ended::NoEvents(why),
                },
                None if has_reported => None,
                None if is_alive_only => continue,
                None => return Ended::NoEvents("it has no events for balancers".to_owned()),
            };
            if let Some(Err(ended)) = report.as_ref().map(|report| self.check(report)) {
                return ended;
            }
            if !has_reported && *logged != Logged::Follows {
                tracing::info!("follows {}", self.url);
                if let Some(objection) = objection(&stream) {
                    tracing::warn!("{}: {objection}", self.url);
                }
                *logged = Logged::Follows;
            }
            has_reported = true;
            silent_at = Deadline::in_ms(SILENCE_LIMIT_MS);
            self.send(report).await;
        }
    }

    /// Asks the member for some time what it is. `why`: the reason for which it is not followed by its events.
    /// (CTL-504)
    async fn poll(&self, answers: &mut Answers, logged: &mut Logged, why: &str) -> Ended {
        let until = boottime().plus(POLLED_MS);
        answers.read_at = None;
        while boottime() < until {
            let report = match self.ask(answers).await {
                Ok(report) => report,
                Err(ended) => return ended,
            };
            if *logged != Logged::Polls {
                tracing::info!("{}: {why}; it is asked every second instead", self.url);
                *logged = Logged::Polls;
            }
            self.send(report).await;
            sleep(POLL_INTERVAL).await;
        }
        Ended::Polled
    }

    /// Returns a report if the member was asked for more than whether it accepts clients.
    async fn ask(&self, answers: &mut Answers) -> Result<Option<Report>, Ended> {
        let writes = self.says_yes("primary").await?;
        let reads = !writes && self.says_yes("replica").await?;
        let is_new = |at: Millis| boottime().since(at) < DOCUMENTS_VALID_MS;
        if answers.accepts == (writes, reads) && answers.read_at.is_some_and(is_new) {
            return Ok(None);
        }
        let status = self.request(Method::GET, "patroni").await?;
        let cluster = self.request(Method::GET, "cluster").await?;
        // Without the DCS a member does not know its cluster, and may lead it all the same.
        if cluster.status == StatusCode::OK {
            answers.cluster = cluster.body;
        }
        let report = Report::of_answers(&status.body, &answers.cluster, (writes, reads))
            .map_err(Ended::Lost)?;
        self.check(&report)?;
        (answers.accepts, answers.read_at) = ((writes, reads), Some(boottime()));
        Ok(Some(report))
    }

    async fn says_yes(&self, role: &str) -> Result<bool, Ended> {
        Ok(self.request(Method::OPTIONS, role).await?.status == StatusCode::OK)
    }

    async fn request(&self, method: Method, path: &str) -> Result<HttpAnswer, Ended> {
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        let answer = self.client.send(method, &self.url.at(path), None, by).await;
        match answer {
            // An answer that waited while this process was stopped is out of date.
            Ok(_) if by.left().is_zero() => {
                Err(Ended::Lost("its answer was read too late".to_owned()))
            }
            Ok(answer) => Ok(answer),
            Err(error) => Err(Ended::Lost(reason(&error))),
        }
    }

    /// Refuses the reports of another cluster: its member may have got the address of one of ours. (CTL-500)
    fn check(&self, report: &Report) -> Result<(), Ended> {
        if report.scope == self.scope {
            return Ok(());
        }
        let Report { name, scope, .. } = report;
        Err(Ended::Lost(format!("{name} belongs to cluster {scope}, not to {}", self.scope)))
    }

    /// Waits while there is more news than the router can read: the member's own buffers hold the rest.
    async fn send(&self, report: Option<Report>) {
        // An error means that the router ends.
        let _ = self.news.send(News { url: self.url.clone(), report }).await;
    }
}

/// The last answers of a member that is polled.
#[derive(Debug, Default)]
struct Answers {
    /// Whether it accepts writers and readers.
    accepts: (bool, bool),
    cluster: Bytes,
    /// When the documents were read.
    read_at: Option<Millis>,
}

/// Returns the data of a member's report.
fn traffic(message: StreamMessage) -> Option<String> {
    match message {
        StreamMessage::Event { name, data } => (name == "traffic").then_some(data),
        StreamMessage::KeepAlive => None,
    }
}

/// Returns why a member does not wait for our paused clients, if it says so. (REST-502)
fn objection(stream: &HttpStream) -> Option<String> {
    stream.headers.get(WARNING).map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned())
}

fn is_event_stream(stream: &HttpStream) -> bool {
    let kind = stream.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    stream.status == StatusCode::OK
        && kind.is_some_and(|kind| kind.starts_with("text/event-stream"))
}

/// The cause alone; the caller names the address.
fn reason(error: &HttpError) -> String {
    match error {
        HttpError::Url { .. } => "this is no address of a REST API".to_owned(),
        HttpError::NotConnected { why, .. } | HttpError::Unreachable { why, .. } => why.clone(),
        HttpError::TooLate { .. } => "no answer in time".to_owned(),
        HttpError::TooLarge { .. } => "its answer is too large".to_owned(),
    }
}
