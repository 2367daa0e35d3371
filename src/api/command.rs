//! Commands from the REST API to the agent. Each one carries the channel for its reply.
//!
//! The queue is bounded, and the API waits for each command under a deadline. A command may be
//! dropped if its client disconnects before the command is queued. The API decides nothing: the
//! agent executes.

use hathi_model::command::{MemberCommand, OperatorReply, SwitchoverRequest};
use hathi_model::observation::Observation;
use hathi_rest::citus::CitusEvent;
use hathi_rest::reply::RefusedSettings;
use hathi_secret::Caller;
use hathi_secret::channel::{Request, Response};
use serde_json::{Map, Value};
use std::net::IpAddr;
use tokio::sync::oneshot;

/// One command of a client, with its reply channel. If the agent drops the channel, the client gets
/// 503.
#[derive(Debug)]
pub enum AgentCommand {
    /// Merge `document` into the stored configuration, compare-and-set, then wake the HA loop. `force`: also if
    /// no member can use any of it.
    PatchConfig { document: Map<String, Value>, force: bool, reply: oneshot::Sender<ConfigOutcome> },
    /// Replace the stored configuration; `force` as above.
    PutConfig { document: Map<String, Value>, force: bool, reply: oneshot::Sender<ConfigOutcome> },
    /// Return what this member's PostgreSQL refuses of a dynamic configuration. Nothing changes.
    CheckConfig { document: Map<String, Value>, reply: oneshot::Sender<RefusedSettings> },
    /// Read the LSNs of the pages that the request names.
    ReadPageLsns {
        request: Map<String, Value>,
        reply: oneshot::Sender<Result<Value, OperatorReply>>,
    },
    /// Read a piece of the bundle of a major upgrade.
    ReadUpgradeBundle {
        request: Map<String, Value>,
        reply: oneshot::Sender<Result<Vec<u8>, OperatorReply>>,
    },
    /// List the values in force on this member, with their origins.
    ShowSettings { reply: oneshot::Sender<Result<Value, String>> },
    /// Read the profile of this member. The error tells why PostgreSQL does not answer.
    ShowProfile { reply: oneshot::Sender<Result<Value, String>> },
    /// List the old transactions of the clients.
    ShowTransactions { reply: oneshot::Sender<Result<Value, String>> },
    /// Switchover or failover: the checks that need the DCS ([`hathi_ha::submit_switchover`]), then the wait for the
    /// outcome ([`hathi_ha::await_switchover`]). The agent answers within 2 × max(10, `loop_wait`) seconds plus one
    /// `retry_timeout` and the leader's preparation; the API gives up five seconds after that.
    Manual { request: SwitchoverRequest, reply: oneshot::Sender<OperatorReply> },
    /// Restart, scheduled restart or reinitialize of this member. The member's HA loop answers; a
    /// restart is answered when it is done.
    Member { command: MemberCommand, reply: oneshot::Sender<OperatorReply> },
    /// DELETE /switchover.
    DeleteSchedule { reply: oneshot::Sender<OperatorReply> },
    /// Observe PostgreSQL now, within 500 ms. If PostgreSQL does not answer in time, the
    /// observation says so
    /// ([`ServerStatus::Unresponsive`](hathi_model::observation::ServerStatus::Unresponsive)). The agent
    /// should publish the observation, too. At most one such command is in progress at any time.
    FreshStatus { reply: oneshot::Sender<Observation> },
    /// A request of the client at `address`, which has proved the cluster's secret or a token.
    Secret { request: Request, caller: Caller, address: IpAddr, reply: oneshot::Sender<Response> },
    /// Pass the event of a worker group to the coordinator. The agent answers within [`CitusEvent::wait_ms`].
    Citus { event: CitusEvent, reply: oneshot::Sender<()> },
    /// Read the local configuration again.
    Reload { reply: oneshot::Sender<()> },
}

/// Outcome of a change of the dynamic configuration.
#[derive(Clone, Debug, PartialEq)]
pub enum ConfigOutcome {
    /// `document` is the configuration now.
    Stored {
        document: Map<String, Value>,
        /// Entries that the agents will not apply as written; one sentence each.
        objections: Vec<String>,
    },
    /// Not stored: `restapi.strict_config` is on, and these are the objections. Never empty.
    Refused(Vec<String>),
    /// Not stored: every member's PostgreSQL refuses each value that the change sets, for these reasons.
    RefusedByAll(Vec<String>),
    /// Not stored: it would stop writes in vain, as the text explains.
    Dangerous(String),
    /// Not stored, even if forced: it is too large or carries a mask, as the text explains.
    Unstorable(String),
    /// PATCH: there is no valid configuration to merge into.
    Missing,
    /// PATCH: another client changed the configuration at the same moment.
    Conflict,
    /// The DCS refused a request or did not answer. Without an answer to a write its outcome is
    /// unknown, as the text explains.
    Failed(String),
}
