//! What a member answers about its PostgreSQL, for a rolling restart. The records in the DCS would be too old: they may
//! still describe the server before the restart.

use crate::connection::Context;
use hathi_dcs::Member;
use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// The part of `GET /patroni` that matters. Members of Patroni answer the same.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    state: String,
    role: String,
    /// The start of the server; `None` if it does not answer.
    pub postmaster_start_time: Option<String>,
    replication_state: Option<String>,
    pub timeline: Option<u64>,
    xlog: Positions,
    pending_restart: bool,
    pending_restart_reason: BTreeMap<String, IgnoredAny>,
}

/// WAL positions in bytes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Positions {
    /// Of a primary.
    location: Option<u64>,
    /// Of a standby.
    replayed_location: Option<u64>,
}

impl MemberStatus {
    /// Asks the member.
    ///
    /// # Errors
    /// Why there is no answer, with the address.
    pub async fn read(context: &Context<'_>, member: &Member) -> Result<Self, String> {
        let answer = context.members.send(member, Method::GET, "patroni", None).await;
        let answer = answer.map_err(|error| error.why)?;
        serde_json::from_slice(&answer.body)
            .map_err(|_| "its answer is no status document".to_owned())
    }

    /// True if the member accepts writes, or leads a standby cluster.
    pub fn leads(&self) -> bool {
        self.is_running() && matches!(self.role.as_str(), "primary" | "master" | "standby_leader")
    }

    pub fn is_running(&self) -> bool {
        self.state == "running"
    }

    /// True if a standby receives WAL from its upstream.
    pub fn streams(&self) -> bool {
        self.is_running() && self.replication_state.as_deref() == Some("streaming")
    }

    /// The state for a sentence, such as `starting` or `in archive recovery`.
    pub fn state(&self) -> &str {
        self.replication_state.as_deref().unwrap_or(&self.state)
    }

    /// The end of the WAL that a primary has written or a standby has replayed; 0 if unknown.
    pub fn position(&self) -> u64 {
        self.xlog.location.or(self.xlog.replayed_location).unwrap_or(0)
    }

    /// The parameters that wait for a restart. Old members do not name them.
    pub fn pending(&self) -> Vec<&str> {
        match self.pending_restart_reason.is_empty() {
            true if self.pending_restart => vec!["a parameter"],
            _ => self.pending_restart_reason.keys().map(String::as_str).collect(),
        }
    }
}
