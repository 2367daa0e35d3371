//! Follows the REST API of one member: its events, or its answers if it has no events for balancers.

use super::api_url::ApiUrl;
use super::report;
use bytes::Bytes;
use hathi_dcs::{CitusGroup, Deadline, Millis, boottime};
use hathi_pgclient::ping::is_silent;
use hathi_rest::client::{HttpAnswer, HttpClient, HttpError, HttpStream, open_on};
use hathi_rest::event_stream::{EventReader, StreamMessage};
use hathi_rest::floating_address::{Connection, LOST_EVENT, ROUTER_TARGET, agent_socket_name};
use hathi_rest::traffic::TrafficDocument;
use http::header::{CONTENT_TYPE, WARNING};
use http::{Method, StatusCode};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// How long a member may take to answer when it is polled.
const RESPONSE_TIMEOUT_MS: u64 = 3_000;
/// How long a stream may be silent, also before its first event: a new connection would make a late agent later still.
/// The agents send a comment every 5 s.
const SILENCE_TIMEOUT_MS: u64 = 10_000;
/// The time between two requests to a member without events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a member is asked only whether it accepts clients. Patroni reads the DCS to answer `GET /cluster`.
const DOCUMENTS_VALID_MS: u64 = 10_000;
/// The time after which such a member may have been updated, and is asked for events again.
const POLL_PERIOD_MS: u64 = 60_000;
/// Time in which a running program accepts or refuses a connection. The kernel repeats a lost request after a second.
pub const REACTION_TIMEOUT: Duration = Duration::from_millis(1_200);
/// The pause before the first attempt to reconnect, and the longest one; it doubles.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// What arrived from a member.
#[derive(Debug)]
pub struct MemberUpdate {
    /// Where it was asked.
    pub url: ApiUrl,
    pub news: News,
}

#[derive(Debug)]
pub enum News {
    Report(Box<TrafficDocument>),
    /// The last report is still true.
    Unchanged,
    /// These clients of the floating address have lost their server.
    LostConnections(Vec<Connection>),
    /// Neither its agent nor its server reacts, so they will end no session.
    Gone,
}

/// The way to the agent on this machine that needs neither TLS nor the network.
#[derive(Debug)]
pub struct LocalAgent {
    pub address: std::net::IpAddr,
    /// The file with which the router verifies the agent. Its owner could pass for the agent anyway.
    pub authority: std::path::PathBuf,
}

impl LocalAgent {
    /// Connects to the socket. `None`: no process of that owner listens there.
    async fn connect(&self) -> Option<tokio::net::UnixStream> {
        let stream = tokio::net::UnixStream::connect(agent_socket_name(self.address)).await.ok()?;
        (stream.peer_cred().ok()?.uid() == self.authority.metadata().ok()?.uid()).then_some(stream)
    }
}

/// The way to one member.
#[derive(Debug)]
pub struct MemberFollower {
    pub url: ApiUrl,
    pub client: HttpClient,
    /// It is tried before `client`.
    pub local: Option<LocalAgent>,
    /// The cluster that it must belong to.
    pub scope: String,
    /// The Citus group that it must belong to if it names one; `None`: any.
    pub group: Option<CitusGroup>,
    /// The name under which this router registers as one that pauses its clients.
    pub pauses_as: Option<String>,
    pub updates: mpsc::Sender<MemberUpdate>,
}

/// The host and the port of PostgreSQL.
type ServerAddress = (String, u16);

/// Why a connection, or a time of polling, ended.
#[derive(Debug)]
enum EndReason {
    /// The member does not answer, or cannot be used.
    Lost(String),
    /// It answers, but has no events for balancers.
    NoEvents(String),
    /// It was polled for [`POLL_PERIOD_MS`].
    PollPeriodOver,
}

/// What was last logged about the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoggedState {
    Nothing,
    Streaming,
    Polling,
    Lost,
}

impl MemberFollower {
    /// Follows the member until the future is dropped.
    pub async fn follow(self) {
        let (mut logged, mut backoff) = (LoggedState::Nothing, MIN_BACKOFF);
        let (mut poll_state, mut server) = (PollState::default(), None);
        loop {
            let started_at = boottime();
            let end_reason = match self.read_events(&mut logged, &mut server).await {
                EndReason::NoEvents(why) => {
                    self.poll(&mut poll_state, &mut logged, &mut server, &why).await
                }
                end_reason @ (EndReason::Lost(_) | EndReason::PollPeriodOver) => end_reason,
            };
            let EndReason::Lost(why) = end_reason else { continue };
            if logged == LoggedState::Lost {
                tracing::debug!("{}: {why}", self.url);
            } else {
                tracing::warn!("{}: {why}; it is tried again", self.url);
                logged = LoggedState::Lost;
            }
            if self.is_gone(server.as_ref()).await {
                server = None;
                self.send(News::Gone).await;
            }
            // A connection that lasted was a good one: the agent may be back in a moment.
            if boottime().since(started_at) > SILENCE_TIMEOUT_MS {
                backoff = MIN_BACKOFF;
            }
            sleep(backoff).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// The sessions outlast an agent that is busy or down, and a server that is only slow.
    async fn is_gone(&self, server: Option<&ServerAddress>) -> bool {
        let Some(server) = server else { return false };
        let (agent, server) = (self.url.address(), server.clone());
        tokio::join!(is_silent(agent, REACTION_TIMEOUT), is_silent(server, REACTION_TIMEOUT))
            == (true, true)
    }

    /// Returns the stream of events, and for the log the way on which it comes.
    async fn open_events(&self, by: Deadline) -> Result<(HttpStream, &'static str), EndReason> {
        let mut path = "events?select=traffic".to_owned();
        if let Some(name) = &self.pauses_as {
            path = format!("{path}&pauses={name}");
        }
        let local = async { open_on(self.local.as_ref()?.connect().await?, ROUTER_TARGET).await };
        let (opened, way) = match timeout(by.left(), local).await {
            Ok(Some(stream)) if is_event_stream(&stream) => (Ok(stream), " over a local socket"),
            Ok(_) => (self.client.open(&self.url.with_path(&path), by).await, ""),
            Err(_) => return Err(EndReason::Lost("no answer in time".to_owned())),
        };
        let stream = opened.map_err(|error| EndReason::Lost(describe_error(&error)))?;
        if !is_event_stream(&stream) {
            let status = stream.status.as_u16();
            return Err(EndReason::NoEvents(format!("it answers {status} to /events")));
        }
        Ok((stream, way))
    }

    /// Reads the member's events until the connection ends.
    async fn read_events(
        &self,
        logged: &mut LoggedState,
        server: &mut Option<ServerAddress>,
    ) -> EndReason {
        let by = Deadline::in_ms(SILENCE_TIMEOUT_MS);
        let (mut stream, way) = match self.open_events(by).await {
            Ok(opened) => opened,
            Err(end_reason) => return end_reason,
        };
        let mut reader = EventReader::default();
        let mut silence_deadline = by;
        let mut has_reported = false;
        loop {
            let chunk = match timeout(silence_deadline.left(), stream.next()).await {
                Ok(Some(Ok(chunk))) => chunk,
                Ok(Some(Err(error))) => return EndReason::Lost(describe_error(&error)),
                Ok(None) => return EndReason::Lost("it ended its events".to_owned()),
                Err(_) => return EndReason::Lost("it is silent".to_owned()),
            };
            // After a suspend, or when this process was stopped, what waited in the socket is out of date.
            if silence_deadline.left().is_zero() {
                return EndReason::Lost("its events were not read for too long".to_owned());
            }
            let messages = match reader.read(&chunk) {
                Ok(messages) => messages,
                Err(error) => return EndReason::NoEvents(error.to_string()),
            };
            if messages.is_empty() {
                continue;
            }
            let is_alive_only = messages.iter().all(|message| *message == StreamMessage::KeepAlive);
            for data in messages.iter().filter_map(|message| data_of(message, LOST_EVENT)) {
                self.send(News::LostConnections(serde_json::from_str(data).unwrap_or_default()))
                    .await;
            }
            // Only the last report matters if several arrive together.
            let report = match messages.iter().rev().find_map(|message| data_of(message, "traffic"))
            {
                Some(data) => match report::from_event(data) {
                    Ok(report) => Some(report),
                    Err(why) => return EndReason::NoEvents(why),
                },
                None if has_reported => None,
                None if is_alive_only => continue,
                None => return EndReason::NoEvents("it has no events for balancers".to_owned()),
            };
            if let Some(Err(end_reason)) = report.as_ref().map(|report| self.check_scope(report)) {
                return end_reason;
            }
            if !has_reported && *logged != LoggedState::Streaming {
                tracing::info!("follows {}{way}", self.url);
                if let Some(warning) = warning_header(&stream) {
                    tracing::warn!("{}: {warning}", self.url);
                }
                *logged = LoggedState::Streaming;
            }
            has_reported = true;
            silence_deadline = Deadline::in_ms(SILENCE_TIMEOUT_MS);
            self.send_report(report, server).await;
        }
    }

    /// Asks the member for some time what it is. `why`: the reason for which it is not followed by its events.
    async fn poll(
        &self,
        poll_state: &mut PollState,
        logged: &mut LoggedState,
        server: &mut Option<ServerAddress>,
        why: &str,
    ) -> EndReason {
        let until = boottime().plus(POLL_PERIOD_MS);
        poll_state.read_at = None;
        while boottime() < until {
            let report = match self.poll_once(poll_state).await {
                Ok(report) => report,
                Err(end_reason) => return end_reason,
            };
            if *logged != LoggedState::Polling {
                tracing::info!("{}: {why}; it is asked every second instead", self.url);
                *logged = LoggedState::Polling;
            }
            self.send_report(report, server).await;
            sleep(POLL_INTERVAL).await;
        }
        EndReason::PollPeriodOver
    }

    /// Returns a report if the member was asked for more than whether it accepts clients.
    async fn poll_once(
        &self,
        poll_state: &mut PollState,
    ) -> Result<Option<TrafficDocument>, EndReason> {
        let writes = self.has_role("primary").await?;
        let reads = !writes && self.has_role("replica").await?;
        let is_fresh = |at: Millis| boottime().since(at) < DOCUMENTS_VALID_MS;
        if poll_state.accepts == (writes, reads) && poll_state.read_at.is_some_and(is_fresh) {
            return Ok(None);
        }
        let status = self.request(Method::GET, "patroni").await?;
        let cluster = self.request(Method::GET, "cluster").await?;
        // Without the DCS a member does not know its cluster, and may lead it all the same.
        if cluster.status == StatusCode::OK {
            poll_state.cluster = cluster.body;
        }
        let report = report::from_responses(&status.body, &poll_state.cluster, (writes, reads))
            .map_err(EndReason::Lost)?;
        self.check_scope(&report)?;
        (poll_state.accepts, poll_state.read_at) = ((writes, reads), Some(boottime()));
        Ok(Some(report))
    }

    async fn has_role(&self, role: &str) -> Result<bool, EndReason> {
        Ok(self.request(Method::OPTIONS, role).await?.status == StatusCode::OK)
    }

    async fn request(&self, method: Method, path: &str) -> Result<HttpAnswer, EndReason> {
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        let response = self.client.send(method, &self.url.with_path(path), None, by).await;
        match response {
            // An answer that waited while this process was stopped is out of date.
            Ok(_) if by.left().is_zero() => {
                Err(EndReason::Lost("its answer was read too late".to_owned()))
            }
            Ok(response) => Ok(response),
            Err(error) => Err(EndReason::Lost(describe_error(&error))),
        }
    }

    /// Refuses the reports of another cluster: its member may have got the address of one of ours.
    fn check_scope(&self, report: &TrafficDocument) -> Result<(), EndReason> {
        let TrafficDocument { name, scope, citus_group, .. } = report;
        if *scope != self.scope {
            let why = format!("{name} belongs to cluster {scope}, not to {}", self.scope);
            return Err(EndReason::Lost(why));
        }
        match citus_group.zip(self.group) {
            Some((its, ours)) if its != ours => Err(EndReason::Lost(format!(
                "{name} belongs to Citus group {its}, but citus.group in the router's file is {ours}"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Passes a report on, or confirms the last one, and notes where the member's server is.
    async fn send_report(
        &self,
        report: Option<TrafficDocument>,
        server: &mut Option<ServerAddress>,
    ) {
        let Some(report) = report else { return self.send(News::Unchanged).await };
        *server = report.host.clone().zip(report.port);
        self.send(News::Report(Box::new(report))).await;
    }

    /// Waits while there is more news than the router can read: the member's own buffers hold the rest.
    async fn send(&self, news: News) {
        // An error means that the router ends.
        let _ = self.updates.send(MemberUpdate { url: self.url.clone(), news }).await;
    }
}

/// The last answers of a member that is polled.
#[derive(Debug, Default)]
struct PollState {
    /// Whether it accepts writers and readers.
    accepts: (bool, bool),
    cluster: Bytes,
    /// When the documents were read.
    read_at: Option<Millis>,
}

/// Returns the data of an event of this name.
fn data_of<'a>(message: &'a StreamMessage, wanted: &str) -> Option<&'a str> {
    match message {
        StreamMessage::Event { name, data } => (name == wanted).then_some(data),
        StreamMessage::KeepAlive => None,
    }
}

/// Returns why a member does not wait for our paused clients, if it says so.
fn warning_header(stream: &HttpStream) -> Option<String> {
    stream.headers.get(WARNING).map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned())
}

fn is_event_stream(stream: &HttpStream) -> bool {
    let kind = stream.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    stream.status == StatusCode::OK
        && kind.is_some_and(|kind| kind.starts_with("text/event-stream"))
}

/// The cause alone; the caller names the address.
fn describe_error(error: &HttpError) -> String {
    match error {
        HttpError::Url { .. } => "this is not an address of a REST API".to_owned(),
        HttpError::NotConnected { why, .. }
        | HttpError::Tls { why, .. }
        | HttpError::Unreachable { why, .. } => why.clone(),
        HttpError::TooLate { .. } => "no answer in time".to_owned(),
        HttpError::TooLarge { .. } => "its answer is too large".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_owner_of_the_authority_is_believed() {
        let address = std::net::Ipv4Addr::from(std::process::id()).into();
        let _agent = tokio::net::UnixListener::bind(agent_socket_name(address)).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut local = LocalAgent { address, authority: file.path().to_owned() };
        assert!(local.connect().await.is_some());
        // Only root can give a file away, and only for root is `/` its own.
        if std::os::unix::fs::chown(file.path(), Some(54_321), None).is_err() {
            local.authority = "/".into();
        }
        assert!(local.connect().await.is_none());
    }
}
