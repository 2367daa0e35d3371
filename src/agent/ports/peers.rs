//! Requests to the other members: for the leader race, failsafe mode and fast failover. A refused connection
//! is an answer, too: that member is down. Nothing here decides.

use crate::ports::clock::run_until;
use crate::ports::kept_connections::{KeptConnections, PingChannel, PingOutcome};
use futures::future::{BoxFuture, Either};
use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use hathi_dcs::{CitusGroup, Deadline, Lsn, MemberData, MemberName, boottime};
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_model::namesake::NamesakeNotice;
use hathi_model::peers::{FailsafeReply, FailsafeRequest, Probe};
use hathi_model::ports::Peers;
use hathi_model::profile::Profile;
use hathi_pgclient::ping::{knock, probe_port};
use hathi_postgres::PageLsnClient;
use hathi_rest::citus::CitusEvent;
use hathi_rest::client::{HttpAnswer, HttpClient, HttpError, HttpStream, endpoint};
use hathi_rest::cluster::host_and_port;
use hathi_rest::heartbeat::parse_heartbeat;
use hathi_rest::reply::RefusedSettings;
use hathi_rest::status::{StatusDocument, parse_probe};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Number of slow pings in a row that suggest that the round trips have changed.
const SLOW_PINGS: u64 = 8;

/// Notices a change of the round trips from the pings, which a standby sends anyway.
#[derive(Debug, Default)]
struct PingTimes {
    slow_in_a_row: AtomicU64,
    changed: Notify,
}

impl PingTimes {
    /// Notifies at growing distances while the pings are slow, and once when that ends.
    fn record(&self, is_slow: bool) {
        let is_change = if is_slow {
            let count = self.slow_in_a_row.fetch_add(1, Ordering::Relaxed) + 1;
            count >= SLOW_PINGS && count.is_power_of_two()
        } else {
            self.slow_in_a_row.swap(0, Ordering::Relaxed) >= SLOW_PINGS
        };
        if is_change {
            self.changed.notify_one();
        }
    }
}

/// The reason why the check of a member has failed.
#[derive(Clone, Debug)]
pub(crate) struct CheckFailure {
    pub why: String,
    pub kind: FailureKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The member has not answered. Its agent may be merely down.
    NoAnswer,
    /// One side has refused the TLS handshake.
    Tls,
    /// The access checks have refused this member. It still gets the answers that an election needs.
    Access,
}

/// Returns the path of a request for a heartbeat.
fn heartbeat_path(ping: Option<Ping>, group: Option<CitusGroup>) -> String {
    let of_ping = ping.map(|Ping { from, has_missed }| {
        let from = utf8_percent_encode(from.as_str(), NON_ALPHANUMERIC);
        format!("from={from}{}", if has_missed { "&missed=1" } else { "" })
    });
    let of_group = group.map(|group| format!("group={group}"));
    let query = of_ping.into_iter().chain(of_group).collect::<Vec<_>>().join("&");
    format!("heartbeat{}{query}", if query.is_empty() { "" } else { "?" })
}

/// The name and the `api_url` of a member.
type MemberAddress = (MemberName, String);
type SharedChannel = Arc<tokio::sync::Mutex<PingChannel>>;

/// The port [`Peers`] over HTTP.
pub struct HttpPeers {
    client: Mutex<HttpClient>,
    kept: Mutex<Arc<KeptConnections>>,
    /// The channel to the member that was pinged last.
    channel: Mutex<Option<(MemberAddress, SharedChannel)>>,
    ping_times: Arc<PingTimes>,
    /// The name of this cluster.
    scope: String,
    /// The other groups of a Citus cluster have the same scope.
    group: Option<CitusGroup>,
}

impl HttpPeers {
    pub fn new(client: HttpClient, scope: &str) -> Self {
        Self {
            kept: Mutex::new(Arc::new(KeptConnections::new(&client))),
            channel: Mutex::default(),
            client: Mutex::new(client),
            ping_times: Arc::default(),
            scope: scope.to_owned(),
            group: None,
        }
    }

    /// Takes the members of other Citus groups for strangers.
    #[must_use]
    pub fn with_group(self, group: Option<CitusGroup>) -> Self {
        Self { group, ..self }
    }

    /// Uses another client from now on, after a change of the section `ctl`.
    pub fn use_client(&self, client: HttpClient) {
        *self.kept.lock() = Arc::new(KeptConnections::new(&client));
        *self.channel.lock() = None;
        *self.client.lock() = client;
    }

    fn client(&self) -> HttpClient {
        self.client.lock().clone()
    }

    /// Returns the channel for the pings of this member, `me`. `None`: the other one has no usable address.
    fn channel_to(&self, member: &MemberAddress, me: &MemberName) -> Option<SharedChannel> {
        let mut last = self.channel.lock();
        if let Some((_, channel)) = last.as_ref().filter(|(known, _)| known == member) {
            return Some(channel.clone());
        }
        let path = heartbeat_path(Some(Ping { from: me.clone(), has_missed: true }), self.group);
        let [scope, to] =
            [&self.scope, member.0.as_str()].map(|it| utf8_percent_encode(it, NON_ALPHANUMERIC));
        let url = endpoint(&member.1, &format!("{path}&scope={scope}&to={to}"))?;
        let channel = Arc::new(self.kept.lock().ping_channel(url).into());
        Some(last.insert((member.clone(), channel)).1.clone())
    }

    /// Asks the member `name` over a new connection, with the certificates and the login of this member, `me`.
    pub(crate) async fn check(
        &self,
        me: &MemberName,
        name: &MemberName,
        api_url: &str,
        by: Deadline,
    ) -> Result<(), CheckFailure> {
        let failure = |why: String, kind: FailureKind| CheckFailure { why, kind };
        // Such a ping runs through the access checks, and changes nothing.
        let path = heartbeat_path(Some(Ping { from: me.clone(), has_missed: true }), self.group);
        let url = endpoint(api_url, &path).ok_or_else(|| {
            failure(format!("{api_url:.200} is not a URL"), FailureKind::NoAnswer)
        })?;
        let answer = self.client().get(&url, by).await.map_err(|error| {
            let is_tls = matches!(error, HttpError::Tls { .. });
            let kind = if is_tls { FailureKind::Tls } else { FailureKind::NoAnswer };
            failure(error.to_string().replacen(&url, api_url, 1), kind)
        })?;
        match parse_heartbeat(&answer.body, &self.scope, name) {
            Some(Heartbeat { refuses_ping: true, .. }) => {
                let why = "it refuses the login, the certificate or the address of this member, and its log says which";
                Err(failure(format!("{api_url}: {why}"), FailureKind::Access))
            }
            Some(_) => Ok(()),
            // The address of a member that is gone may have passed to another program.
            None => Err(failure(
                format!("{api_url}: the answer is not that of {name}"),
                FailureKind::NoAnswer,
            )),
        }
    }

    /// Makes the checks of the other members due.
    pub(crate) fn request_recheck(&self) {
        self.ping_times.changed.notify_one();
    }

    /// Waits for that, or until the pings of this standby suggest that the round trips have changed.
    pub(crate) async fn wait_for_recheck(&self) {
        self.ping_times.changed.notified().await;
    }

    /// Returns the paths of the values in a dynamic configuration that this member's PostgreSQL cannot use. `None`: it
    /// does not answer, or its agent does not know the request, as Patroni.
    pub async fn refused_paths(
        &self,
        member: &MemberData,
        document: &Map<String, Value>,
        by: Deadline,
    ) -> Option<BTreeSet<String>> {
        let url = endpoint(member.api_url.as_deref()?, "settings")?;
        let document = Value::Object(document.clone());
        let answer = self.client().post(&url, &document, by).await.ok()?;
        if answer.status != http::StatusCode::OK {
            return None;
        }
        let refused: RefusedSettings = serde_json::from_slice(&answer.body).ok()?;
        Some(refused.paths.into_iter().collect())
    }

    /// Asks a member for its profile.
    pub(crate) async fn profile(
        &self,
        member: &MemberData,
        by: Deadline,
    ) -> Result<Profile, String> {
        let url = member.api_url.as_deref().and_then(|url| endpoint(url, "profile"));
        let url = url.ok_or("the leader has no REST address")?;
        let answer = self.client().get(&url, by).await.map_err(|why| why.to_string())?;
        serde_json::from_slice(&answer.body).map_err(|_| format!("{url}: {}", answer.status))
    }

    /// Asks the holder of the floating address for the events of its client connections.
    pub(crate) async fn open_connections(
        &self,
        api_url: &str,
        by: Deadline,
    ) -> Result<HttpStream, HttpError> {
        let url = endpoint(api_url, "events?select=connections").unwrap_or_default();
        self.client().open(&url, by).await
    }

    /// Tells a member that the name of this agent is taken. True: an agent has answered.
    pub async fn announce_namesake(
        &self,
        url: &str,
        notice: &NamesakeNotice,
        by: Deadline,
    ) -> bool {
        match (endpoint(url, "namesake"), serde_json::to_value(notice)) {
            (Some(url), Ok(body)) => self.client().post(&url, &body, by).await.is_ok(),
            (None, _) | (_, Err(_)) => false,
        }
    }

    /// Checks that an agent answers at this address, with whatever status.
    pub(crate) async fn check_liveness(&self, api_url: &str, by: Deadline) -> Result<(), String> {
        let url = endpoint(api_url, "liveness").ok_or_else(|| format!("{api_url} is not a URL"))?;
        self.client().get(&url, by).await.map(drop).map_err(|why| why.to_string())
    }

    /// Sends an event to the leader of the Citus coordinator, and waits for its answer.
    pub(crate) async fn announce_citus_event(
        &self,
        api_url: &str,
        event: &CitusEvent,
        by: Deadline,
    ) -> Result<(), String> {
        let url = endpoint(api_url, "citus").ok_or_else(|| format!("{api_url} is not a URL"))?;
        let body = event.to_wire();
        let answer = self.client().post(&url, &body, by).await.map_err(|why| why.to_string())?;
        if answer.status == http::StatusCode::OK {
            return Ok(());
        }
        Err(format!("{url}: {} {:.200}", answer.status, String::from_utf8_lossy(&answer.body)))
    }

    /// Asks a member which new passwords it has. `None`: it does not answer.
    pub async fn new_passwords(
        &self,
        member: &MemberData,
        by: Deadline,
    ) -> Option<MemberPasswords> {
        let url = member.api_url.as_deref()?;
        let fetch_status = async |url: &str| -> Option<StatusDocument> {
            let answer = self.client().get(url, by).await.ok()?;
            Some(serde_json::from_slice(&answer.body).unwrap_or_default())
        };
        let StatusDocument { awaited_passwords: awaited, role, .. } = fetch_status(url).await?;
        if !awaited.is_empty() {
            return Some(MemberPasswords::Awaited(awaited));
        }
        if role == "uninitialized" {
            return Some(MemberPasswords::WithoutData);
        }
        // Patroni answers with its status document, whatever the path.
        let other = fetch_status(&endpoint(url, "settings")?).await?;
        Some(match other.patroni {
            Some(_) => MemberPasswords::OfPatroni,
            None => MemberPasswords::Awaited(awaited),
        })
    }
}

/// The new passwords that another member has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberPasswords {
    /// These users have a password in its configuration that is not in force yet.
    Awaited(Vec<String>),
    /// Its agent is Patroni, which does not tell.
    OfPatroni,
    /// It has no data yet, so no password of its own matters.
    WithoutData,
}

#[async_trait::async_trait]
impl PageLsnClient for HttpPeers {
    async fn page_lsns(
        &self,
        api_url: &str,
        request: &Value,
        by: Deadline,
    ) -> Result<Value, String> {
        let url =
            endpoint(api_url, "page_lsns").ok_or_else(|| format!("{api_url} is not a URL"))?;
        let answer = self.client().post(&url, request, by).await.map_err(|why| why.to_string())?;
        match answer.status.as_u16() {
            200 => serde_json::from_slice(&answer.body).map_err(|why| format!("{url}: {why}")),
            501 => Err("it is Patroni".into()),
            status => {
                Err(format!("{url}: {status} {:.200}", String::from_utf8_lossy(&answer.body)))
            }
        }
    }
}

#[async_trait::async_trait]
impl hathi_upgrade::BundleClient for HttpPeers {
    async fn request_piece(
        &self,
        api_url: &str,
        request: &Value,
        by: Deadline,
    ) -> Result<(u16, Vec<u8>), String> {
        let url =
            endpoint(api_url, "upgrade_bundle").ok_or_else(|| format!("{api_url} is not a URL"))?;
        let answer = self.client().post(&url, request, by).await.map_err(|why| why.to_string())?;
        Ok((answer.status.as_u16(), answer.body.into()))
    }
}

impl Peers for HttpPeers {
    fn heartbeats(
        &self,
        members: Vec<(MemberName, String)>,
        ping: Option<Ping>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
        let ping_times = ping.is_some().then(|| self.ping_times.clone());
        // A round that suits the round trip holds two and a half of them.
        let slow_at = Deadline(by.0.minus(by.0.since(boottime()) / 2));
        let ask = |member: MemberAddress| {
            let channel = ping.as_ref().and_then(|ping| self.channel_to(&member, &ping.from));
            let (kept, scope, group) = (self.kept.lock().clone(), self.scope.clone(), self.group);
            let (ping, ping_times, (name, url)) = (ping.clone(), ping_times.clone(), member);
            async move {
                let over_channel = async {
                    let Some((channel, ping)) = channel.zip(ping.as_ref()) else {
                        return PingOutcome::Declined;
                    };
                    channel.lock().await.ping(ping.has_missed).await
                };
                let by_request = async {
                    let url = endpoint(&url, &heartbeat_path(ping.clone(), group))?;
                    parse_heartbeat(&kept.get(url, by).await.ok()?.body, &scope, &name)
                };
                let answer = match run_until(by, over_channel).await {
                    // What a channel does not tell is read the safe way.
                    Some(PingOutcome::Counted { gives_way }) => Some(Heartbeat {
                        has_lease: true,
                        may_write: true,
                        gives_way,
                        ..Heartbeat::default()
                    }),
                    Some(PingOutcome::Declined) => by_request.await,
                    Some(PingOutcome::NoAnswer) | None => None,
                };
                if let Some(ping_times) = ping_times {
                    ping_times.record(slow_at.left().is_zero());
                }
                (name.clone(), answer)
            }
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }

    fn accepts_connections(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        let address = host_and_port(conn_url);
        Box::pin(async move {
            // What cannot be asked is not known to be dead.
            let Some(address) = address else { return true };
            probe_port(address, by.left()).await.is_ok()
        })
    }

    fn reacts_to_connection(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        let address = host_and_port(conn_url);
        Box::pin(async move {
            let Some(address) = address else { return true };
            matches!(run_until(by, knock(address)).await, Some(Ok(())))
        })
    }

    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        let ask = |(name, url): (MemberName, String)| {
            let kept = self.kept.lock().clone();
            async move {
                let probe = match kept.get(url, by).await {
                    Ok(answer) => parse_probe(&answer.body),
                    Err(why) => Probe::Unreachable(why.to_string()),
                };
                (name, probe)
            }
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        let ask = |(name, url): (MemberName, String)| {
            let (client, mut body) = (self.client(), call.to_wire());
            // The answer does not name its sender, so any other agent at this address has to refuse.
            body["to"] = json!({"scope": self.scope, "name": name.as_str()});
            if let Some(group) = self.group {
                body["to"]["group"] = json!(group.0);
            }
            async move { (name, ask_twice(&client, &url, &body, by).await) }
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }
}

/// Sends the request, and sends it again at half the time. A slow network has the whole time for
/// the first attempt, and a member that has just come back gets a second one.
async fn ask_twice(client: &HttpClient, url: &str, body: &Value, by: Deadline) -> FailsafeReply {
    let Some(url) = endpoint(url, "failsafe") else {
        return FailsafeReply::Refused(format!("{url} is not a URL"));
    };
    let first = client.post(&url, body, by);
    let second = async {
        tokio::time::sleep(by.left() / 2).await;
        client.post(&url, body, by).await
    };
    let answer = match futures::future::select(std::pin::pin!(first), std::pin::pin!(second)).await
    {
        Either::Left((Err(_), second)) => second.await,
        Either::Right((Err(_), first)) => first.await,
        Either::Left((answer, _)) | Either::Right((answer, _)) => answer,
    };
    match answer {
        Ok(answer) => failsafe_reply(&answer),
        Err(why) => FailsafeReply::Refused(why.to_string()),
    }
}

/// Converts the answer to a failsafe request. Only 200 with exactly `Accepted` is a promise.
fn failsafe_reply(answer: &HttpAnswer) -> FailsafeReply {
    if answer.status == http::StatusCode::OK && &answer.body[..] == b"Accepted" {
        let lsn = answer.headers.get("lsn").and_then(|lsn| lsn.to_str().ok());
        return FailsafeReply::Accepted {
            lsn: lsn.and_then(|lsn| lsn.trim().parse().ok()).map(Lsn),
        };
    }
    let body_start: String = String::from_utf8_lossy(&answer.body).chars().take(80).collect();
    FailsafeReply::Refused(format!("{} {body_start}", answer.status.as_u16()))
}

#[cfg(test)]
#[path = "peers_test.rs"]
mod tests;
