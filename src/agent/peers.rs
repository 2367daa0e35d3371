//! Requests to the other members: for the leader race and for failsafe mode. A refused connection
//! is an answer, too: that member is down. Nothing here decides. (REST-346)

pub use crate::agent::http::{
    ClientSettings, HttpAnswer, HttpClient, HttpError, SettingsError, endpoint,
};
use crate::ha::model::peers::{FailsafeReply, FailsafeRequest};
use crate::ha::model::peers::{PeerIdentity, PeerStatus, Probe};
use crate::ha::ports::Peers;
use crate::postgres::PageLsnClient;
use futures::future::Either;
use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use hathi_dcs::{Deadline, Lsn, MemberData, MemberName, Timeline};
use serde_json::{Map, Value, json};
use std::sync::{Mutex, PoisonError};

/// The port [`Peers`] over HTTP.
#[derive(Debug)]
pub struct HttpPeers {
    client: Mutex<HttpClient>,
    /// The name of this cluster.
    scope: String,
}

impl HttpPeers {
    pub fn new(client: HttpClient, scope: &str) -> Self {
        Self { client: Mutex::new(client), scope: scope.to_owned() }
    }

    /// Uses another client from now on, after a change of the section `ctl`. (CFG-072)
    pub fn use_client(&self, client: HttpClient) {
        *self.client.lock().unwrap_or_else(PoisonError::into_inner) = client;
    }

    fn client(&self) -> HttpClient {
        self.client.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl HttpPeers {
    /// Returns what this member's PostgreSQL refuses of a dynamic configuration. `None`: it does not answer, or
    /// its agent does not know the request, as Patroni. (REST-477)
    pub async fn refusals(
        &self,
        member: &MemberData,
        document: &Map<String, Value>,
        by: Deadline,
    ) -> Option<Vec<String>> {
        let url = endpoint(member.api_url.as_deref()?, "settings")?;
        let document = Value::Object(document.clone());
        let answer = self.client().post(&url, &document, by).await.ok()?;
        if answer.status != http::StatusCode::OK {
            return None;
        }
        let body: Value = serde_json::from_slice(&answer.body).ok()?;
        let refused = body.get("refused")?.as_array()?;
        refused.iter().map(|text| text.as_str().map(str::to_owned)).collect()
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

impl HttpPeers {
    /// Asks a member which new passwords it has. `None`: it does not answer. (PG-590)
    pub async fn new_passwords(
        &self,
        member: &MemberData,
        by: Deadline,
    ) -> Option<MemberPasswords> {
        let url = member.api_url.as_deref()?;
        let ask = async |url: &str| -> Option<Value> {
            let answer = self.client().get(url, by).await.ok()?;
            Some(serde_json::from_slice(&answer.body).unwrap_or_default())
        };
        let status = ask(url).await?;
        let awaited = status.get("awaited_passwords").and_then(Value::as_array);
        let awaited: Vec<String> =
            awaited.into_iter().flatten().filter_map(|user| Some(user.as_str()?.into())).collect();
        if !awaited.is_empty() {
            return Some(MemberPasswords::Awaited(awaited));
        }
        if status.get("role").is_some_and(|role| role == "uninitialized") {
            return Some(MemberPasswords::WithoutData);
        }
        // Patroni answers with its status document, whatever the path. (REST-033)
        let other = ask(&endpoint(url, "settings")?).await?;
        Some(match other.get("patroni") {
            Some(_) => MemberPasswords::OfPatroni,
            None => MemberPasswords::Awaited(awaited),
        })
    }
}

#[async_trait::async_trait]
impl PageLsnClient for HttpPeers {
    async fn page_lsns(
        &self,
        api_url: &str,
        request: &Value,
        by: Deadline,
    ) -> Result<Value, String> {
        let url = endpoint(api_url, "page_lsns").ok_or_else(|| format!("{api_url} is no URL"))?;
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

impl Peers for HttpPeers {
    fn probe(
        &self,
        members: Vec<(MemberName, String)>,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, Probe)> {
        members
            .into_iter()
            .map(|(name, url)| {
                let client = self.client();
                async move {
                    let probe = match client.get(&url, by).await {
                        Ok(answer) => read(&answer.body),
                        Err(why) => Probe::Unreachable(why.to_string()),
                    };
                    (name, probe)
                }
            })
            .collect::<FuturesUnordered<_>>()
            .boxed()
    }

    fn failsafe(
        &self,
        members: Vec<(MemberName, String)>,
        call: FailsafeRequest,
        by: Deadline,
    ) -> BoxStream<'static, (MemberName, FailsafeReply)> {
        members
            .into_iter()
            .map(|(name, url)| {
                let (client, mut body) = (self.client(), call.to_wire());
                // The answer does not tell who gives it, so a stranger at this address has to refuse. (HA-376)
                body["to"] = json!({"scope": self.scope, "name": name.as_str()});
                async move { (name, ask_twice(&client, &url, &body, by).await) }
            })
            .collect::<FuturesUnordered<_>>()
            .boxed()
    }
}

/// Sends the request, and sends it again at half the time. A slow network has the whole time for
/// the first attempt, and a member that has just come back gets a second one. (HA-156, HA-306)
async fn ask_twice(client: &HttpClient, url: &str, body: &Value, by: Deadline) -> FailsafeReply {
    let Some(url) = endpoint(url, "failsafe") else {
        return FailsafeReply::Refused(format!("{url} is no URL"));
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
    let said: String = String::from_utf8_lossy(&answer.body).chars().take(80).collect();
    FailsafeReply::Refused(format!("{} {said}", answer.status.as_u16()))
}

/// Reads a status document; the status code does not matter. A member without WAL positions cannot
/// take part in the race. (REST-346)
pub fn read(body: &[u8]) -> Probe {
    let Ok(Value::Object(document)) = serde_json::from_slice(body) else {
        return Probe::Unreachable("the answer is no status document".to_owned());
    };
    let wal = ["wal", "xlog"].iter().find_map(|key| {
        document.get(*key).and_then(Value::as_object).filter(|wal| !wal.is_empty())
    });
    // Only hathi tells the end of the WAL of a server that does not run.
    let stopped = document.get("wal_end").and_then(Value::as_object).filter(|_| wal.is_none());
    let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
    let ineligible = text(document.get("ineligible")).map(|why| format!("{why:.300}"));
    let nothing = Map::new();
    let Some(wal) = wal.or(stopped).or(ineligible.as_ref().map(|_| &nothing)) else {
        let state = document.get("state").and_then(Value::as_str).unwrap_or("unknown");
        return Probe::Unreachable(format!("its PostgreSQL has no position (state: {state})"));
    };
    let runs = stopped.is_none() && !wal.is_empty();
    let lsn = |key: &str| wal.get(key).and_then(Value::as_u64).map_or(Lsn(0), Lsn);
    let location = lsn("location");
    let says_primary = document
        .get("role")
        .and_then(Value::as_str)
        .is_some_and(|role| role == "primary" || role == "master");
    let in_recovery = match runs {
        true => location == Lsn(0) && !says_primary,
        false => document.get("role").is_some_and(|role| role == "replica"),
    };
    let timeline = stopped.unwrap_or(&document).get("timeline").and_then(Value::as_u64);
    let tags = document.get("tags").and_then(Value::as_object).cloned().unwrap_or_default();
    let tags = MemberData { tags, ..MemberData::default() };
    let agent = |key: &str| text(document.get("patroni").and_then(|agent| agent.get(key)));
    let status = PeerStatus {
        in_recovery,
        lsn: location.max(lsn("received_location")).max(lsn("replayed_location")),
        timeline: Timeline(timeline.and_then(|n| u32::try_from(n).ok()).unwrap_or(0)),
        nofailover: tags.nofailover(),
        failover_priority: tags.failover_priority(),
        watchdog_failed: document.get("watchdog_failed").and_then(Value::as_bool).unwrap_or(false),
        ineligible,
        is_diverged: document.get("diverged").and_then(Value::as_bool).unwrap_or(false),
        identity: PeerIdentity {
            scope: agent("scope"),
            name: agent("name"),
            system_id: text(document.get("database_system_identifier")),
        },
    };
    if runs { Probe::Answered(status) } else { Probe::Stopped(status) }
}

#[cfg(test)]
#[path = "peers_test.rs"]
mod tests;
