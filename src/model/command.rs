//! Commands of operators for this member or the cluster, and the replies.

use crate::handover::HandoverTimes;
use hathi_dcs::{Failover, MemberName, Role, timestamp};

use chrono::{DateTime, FixedOffset};
use futures::channel::oneshot;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The conditions of a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartConditions {
    pub role: Option<Role>,
    /// Only a server older than this, as in `server_version_num`.
    pub older_than: Option<u32>,
    /// Only if a changed setting needs a restart.
    pub pending: bool,
    /// Seconds; unset: `primary_start_timeout`.
    pub timeout: Option<u32>,
}

/// A scheduled restart, as the member record shows it. It is lost when the agent restarts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledRestart {
    pub at: DateTime<FixedOffset>,
    pub conditions: RestartConditions,
    /// The accepted request, with the keys in the order in which they were sent.
    pub request: Map<String, Value>,
    /// The start time of the server that it was scheduled for; `None`: unknown.
    pub postmaster_start_time: Option<String>,
}

impl ScheduledRestart {
    /// `scheduled_restart` of the member record.
    pub fn to_wire(&self) -> Value {
        let mut map = self.request.clone();
        let started = self.postmaster_start_time.as_deref().map(timestamp::format_for_status);
        map.insert("postmaster_start_time".into(), started.map_or(Value::Null, Value::String));
        Value::Object(map)
    }
}

/// One command, already checked as far as possible without PostgreSQL and the DCS.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MemberCommand {
    /// POST /restart.
    Restart(RestartConditions),
    /// The same for a later time. `request`: as member record and REST API show it.
    ScheduleRestart {
        at: DateTime<FixedOffset>,
        conditions: RestartConditions,
        request: Map<String, Value>,
    },
    /// DELETE /restart.
    CancelRestart,
    /// POST /reinitialize.
    Reinitialize {
        force: bool,
        from_leader: bool,
        /// No delta copy is tried.
        full: bool,
    },
}

/// A command with the channel for its answer. If `reply` is dropped, the client learns that the
/// agent ends.
#[derive(Debug)]
pub struct PendingCommand {
    pub command: MemberCommand,
    pub reply: oneshot::Sender<OperatorReply>,
}

/// The answer of a cycle to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    Now(OperatorReply),
    /// The command is a restart that begins or waits; its result is the answer.
    WhenDone,
    /// The running task was cancelled; the command is repeated when it has ended.
    Again,
}

/// The operator's request, already parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchoverRequest {
    /// POST /switchover; otherwise POST /failover.
    pub switchover: bool,
    pub failover: Failover,
}

impl SwitchoverRequest {
    /// As in Patroni, a failover request that names the leader is a switchover.
    pub fn is_switchover(&self) -> bool {
        self.switchover || self.failover.leader.is_some()
    }

    pub fn action(&self) -> &'static str {
        if self.is_switchover() { "switchover" } else { "failover" }
    }

    /// The action at the beginning of a sentence.
    pub fn title(&self) -> &'static str {
        if self.is_switchover() { "Switchover" } else { "Failover" }
    }

    /// The operator's text when this member has become the leader.
    pub fn success(&self, leader: &MemberName) -> String {
        let (done, verb) = if self.is_switchover() {
            ("Switched over", "switched over")
        } else {
            ("Failed over", "failed over")
        };
        match &self.failover.candidate {
            Some(candidate) if candidate != leader => {
                format!("{done} to \"{leader}\" instead of \"{candidate}\"")
            }
            Some(_) | None => format!("Successfully {verb} to \"{leader}\""),
        }
    }
}

/// The answer for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorReply {
    pub status: u16,
    /// Exactly Patroni's sentence, if Patroni has one for it: scripts compare it.
    pub text: String,
    /// Further explanations, one sentence each.
    pub reasons: Vec<String>,
    /// How long each step of a switchover took.
    pub times: Option<HandoverTimes>,
}

impl OperatorReply {
    pub fn new(status: u16, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), reasons: Vec::new(), times: None }
    }

    /// Adds explanations.
    pub fn with_reasons(self, reasons: impl IntoIterator<Item = String>) -> Self {
        Self { reasons: self.reasons.into_iter().chain(reasons).collect(), ..self }
    }
}
