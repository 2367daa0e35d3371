//! Requests to the other members: for the leader race, failsafe mode and fast failover. A refused connection
//! is an answer, too: that member is down. Nothing here decides. (REST-346)

use futures::future::{BoxFuture, Either};
use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use hathi_dcs::{Deadline, Lsn, MemberData, MemberName};
use hathi_model::heartbeat::{Heartbeat, Ping};
use hathi_model::namesake::NamesakeNotice;
use hathi_model::peers::{FailsafeReply, FailsafeRequest, Probe};
use hathi_model::ports::Peers;
use hathi_postgres::PageLsnClient;
use hathi_rest::client::{HttpAnswer, HttpClient, endpoint};
use hathi_rest::cluster::host_and_port;
use hathi_rest::heartbeat::parse_heartbeat;
use hathi_rest::reply::RefusedSettings;
use hathi_rest::status::{StatusDocument, parse_probe};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// How long a request for a heartbeat goes on after its deadline, in milliseconds.
const LATE_HEARTBEAT_MS: u64 = 1_000;

/// The port [`Peers`] over HTTP.
#[derive(Debug)]
pub struct HttpPeers {
    client: Mutex<HttpClient>,
    /// A TLS handshake for each ping would cost an idle agent several times as much as everything else.
    heartbeat_client: Mutex<HttpClient>,
    /// The name of this cluster.
    scope: String,
}

impl HttpPeers {
    pub fn new(client: HttpClient, scope: &str) -> Self {
        Self {
            heartbeat_client: Mutex::new(client.with_kept_connections()),
            client: Mutex::new(client),
            scope: scope.to_owned(),
        }
    }

    /// Uses another client from now on, after a change of the section `ctl`. (CFG-072)
    pub fn use_client(&self, client: HttpClient) {
        *self.heartbeat_client.lock() = client.with_kept_connections();
        *self.client.lock() = client;
    }

    fn client(&self) -> HttpClient {
        self.client.lock().clone()
    }

    /// Returns the paths of the values in a dynamic configuration that this member's PostgreSQL cannot use. `None`: it
    /// does not answer, or its agent does not know the request, as Patroni. (REST-477)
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

    /// Tells a member that the name of this agent is taken. True: an agent has answered. (HA-444)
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

    /// Asks a member which new passwords it has. `None`: it does not answer. (PG-590)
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
        // Patroni answers with its status document, whatever the path. (REST-033)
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
            501 => Err("it is Patroni, or an older hathi".into()),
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
        let path = ping.map_or_else(
            || "heartbeat".to_owned(),
            |Ping { from, has_missed }| {
                let from = utf8_percent_encode(from.as_str(), NON_ALPHANUMERIC);
                format!("heartbeat?from={from}{}", if has_missed { "&missed=1" } else { "" })
            },
        );
        let ask = |(name, url): (MemberName, String)| {
            let (client, scope, url) =
                (self.heartbeat_client.lock().clone(), self.scope.clone(), endpoint(&url, &path));
            async move {
                // A late request goes on, and leaves its connection to the next one. Otherwise a busy machine that
                // has missed one round would need a TLS handshake within each later one. (HA-757)
                let end = Deadline(by.0.plus(LATE_HEARTBEAT_MS));
                let request = tokio::spawn(async move { client.get(&url?, end).await.ok() });
                let response = tokio::time::timeout(by.left(), request).await;
                let response = response.ok().and_then(Result::ok).flatten();
                let answer = response.and_then(|it| parse_heartbeat(&it.body, &scope, &name));
                (name, answer)
            }
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }

    fn accepts_connections(&self, conn_url: &str, by: Deadline) -> BoxFuture<'static, bool> {
        let address = host_and_port(conn_url);
        Box::pin(async move {
            // What cannot be asked is not known to be dead.
            let Some(address) = address else { return true };
            // PostgreSQL logs nothing for a connection that ends without a byte.
            tokio::time::timeout(by.left(), tokio::net::TcpStream::connect(address))
                .await
                .is_ok_and(|it| it.is_ok())
        })
    }

    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        let ask = |(name, url): (MemberName, String)| {
            let client = self.client();
            async move {
                let probe = match client.get(&url, by).await {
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
            // The answer does not tell who gives it, so a stranger at this address has to refuse. (HA-376)
            body["to"] = json!({"scope": self.scope, "name": name.as_str()});
            async move { (name, ask_twice(&client, &url, &body, by).await) }
        };
        members.into_iter().map(ask).collect::<FuturesUnordered<_>>().boxed()
    }
}

/// Sends the request, and sends it again at half the time. A slow network has the whole time for
/// the first attempt, and a member that has just come back gets a second one. (HA-156, HA-306)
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

/// Converts the answer to a failsafe request. Only 200 with exactly `Accepted` is a promise. (REST-347)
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
