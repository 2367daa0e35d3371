//! Answers of other members, and the requests and replies of failsafe mode.

use hathi_dcs::{Fitness, Lsn, MemberName, Millis, Timeline};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// The state of another member, as its REST API reports it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerStatus {
    /// False: it is a primary, or was one before it stopped.
    pub in_recovery: bool,
    /// Its last WAL position: received or replayed on a standby, written on a primary.
    pub lsn: Lsn,
    /// The position of the replay on a running standby.
    pub replayed: Option<Lsn>,
    pub timeline: Option<Timeline>,
    /// With the reasons of its tags.
    pub fitness: Fitness,
    pub failover_priority: i64,
    pub site: Option<String>,
    /// Why its own data keep it from leading. `fitness` may follow a cycle later.
    pub ineligible: Option<String>,
    /// The leader has gone on without its WAL, so its timeline says nothing about the cluster's.
    pub is_diverged: bool,
    pub identity: PeerIdentity,
}

impl PeerStatus {
    /// True if it is a candidate in no election.
    pub fn abstains(&self) -> bool {
        self.fitness.to_lead().is_err() || self.ineligible.is_some()
    }
}

/// How a standby appears in the elections of the members that run Patroni.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// As it is.
    #[default]
    Candidate,
    /// It will not lead, and its vote is needed. It claims no priority.
    Voter,
    /// It will not lead, and shows the tag `nofailover`.
    Absent,
}

/// The identity that a member states in its answer. Older versions of Patroni leave some of it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerIdentity {
    pub scope: Option<String>,
    pub name: Option<String>,
    pub system_id: Option<String>,
}

/// The result of asking one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Probe {
    Answered(PeerStatus),
    /// Its PostgreSQL is down or starting; the position is that of its files. It is neither a candidate nor a vote.
    Stopped(PeerStatus),
    /// No answer, or one without positions.
    Unreachable(String),
}

impl Probe {
    /// What the member says of its WAL, whether its PostgreSQL runs or not.
    pub fn status(&self) -> Option<&PeerStatus> {
        match self {
            Self::Answered(status) | Self::Stopped(status) => Some(status),
            Self::Unreachable(_) => None,
        }
    }

    /// The answer of a running PostgreSQL.
    ///
    /// # Errors
    /// Why there is none.
    pub fn running(&self) -> Result<&PeerStatus, &str> {
        match self {
            Self::Answered(status) => Ok(status),
            Self::Stopped(_) => Err("its PostgreSQL does not run"),
            Self::Unreachable(why) => Err(why),
        }
    }
}

/// What the checks of the other members have found, as the member record shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerFindings {
    /// The members whose check has failed for long.
    pub unreachable: Vec<MemberName>,
    /// The round trip in milliseconds to each distant member.
    pub round_trips: BTreeMap<MemberName, u64>,
}

/// The request of a primary that wants to go on without the DCS: the body of POST /failsafe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailsafeRequest {
    pub name: MemberName,
    pub conn_url: String,
    pub api_url: String,
    /// The caller's slots and their positions, to which idle slots here are advanced.
    pub slots: BTreeMap<String, Lsn>,
    /// Time for which the caller relies on the promise, in seconds. Patroni members do not send it,
    /// and ignore it. A member that can read the DCS may know another ttl than one that cannot.
    pub ttl: Option<u32>,
}

impl FailsafeRequest {
    /// Parses a request. `None`: one of the three texts is missing.
    pub fn parse(body: &Map<String, Value>) -> Option<Self> {
        let text = |key: &str| Some(body.get(key)?.as_str()?.to_owned());
        let slots = body.get("slots").and_then(Value::as_object);
        let slots = slots.into_iter().flatten();
        Some(Self {
            name: MemberName::from(text("name").filter(|name| !name.is_empty())?.as_str()),
            conn_url: text("conn_url")?,
            api_url: text("api_url")?,
            slots: slots.filter_map(|(name, at)| Some((name.clone(), Lsn(at.as_u64()?)))).collect(),
            ttl: body.get("ttl").and_then(Value::as_u64).and_then(|ttl| u32::try_from(ttl).ok()),
        })
    }

    /// The JSON body of the request, as Patroni expects it.
    pub fn to_wire(&self) -> Value {
        let slots: Map<String, Value> =
            self.slots.iter().map(|(name, at)| (name.clone(), at.0.into())).collect();
        let mut wire = json!({
            "name": self.name.as_str(),
            "conn_url": self.conn_url,
            "api_url": self.api_url,
            "slots": slots,
        });
        if let (Some(ttl), Some(wire)) = (self.ttl, wire.as_object_mut()) {
            wire.insert("ttl".into(), ttl.into());
        }
        wire
    }
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailsafeReply {
    /// With the last WAL position of the member that answers, if it knows one.
    Accepted {
        lsn: Option<Lsn>,
    },
    Refused(String),
}

/// A promise that was given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    pub call: FailsafeRequest,
    pub at: Millis,
    /// A twentieth longer than the ttl. So a clock that is 5 % fast never makes the promise shorter
    /// than the lease that it extends. (INV-15, INV-28)
    pub until: Millis,
}
