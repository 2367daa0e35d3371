//! Registers this member in Consul's catalogue: a service named after the cluster, with the role as a tag,
//! and a health check of the agent's REST API. (DCS-123, CFG-314, CFG-315)
//!
//! The catalogue is only for clients. No decision depends on it, and a failed registration is repeated with
//! the next member record.

use crate::http::{Agents, ConsulRequest};
use crate::session::{Sessions, seconds};
use hathi_dcs::sections::ConsulService;
use hathi_dcs::{Deadline, MemberData, MemberName, Role, State};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::time::Duration;

/// Time limit for the local agent, which only has to note the registration.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest service name that still fits into a DNS label with Consul's additions. (DCS-123)
const MAX_NAME_LENGTH: usize = 230;

/// This member's entry in the catalogue.
pub(crate) struct Service {
    name: String,
    id: String,
    /// The last registration that the agent accepted.
    last_action: Mutex<Option<ServiceAction>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ServiceAction {
    Register(String),
    Deregister,
}

/// Converts a scope to a service name: `My.Cl_1` → `my-cl-1`. Other characters become their Unicode number.
fn service_name(scope: &str) -> String {
    let mut name = String::new();
    for char in scope.to_lowercase().chars() {
        match char {
            'a'..='z' | '0'..='9' | '-' => name.push(char),
            '.' | ' ' | '_' => name.push('-'),
            other => name.push_str(&format!("u{:04}", u32::from(other))),
        }
    }
    name.chars().take(MAX_NAME_LENGTH).collect()
}

/// Returns host and port of a URL.
fn host_and_port(url: &str) -> Option<(String, u16)> {
    let (host, port) = hathi_dcs::url_host_port(url)?;
    Some((host.to_owned(), port?.parse().ok()?))
}

/// Returns the URL with another path.
fn with_path(url: &str, path: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    Some(format!("{scheme}://{authority}/{path}"))
}

impl Service {
    pub fn new(scope: &str, me: &MemberName) -> Self {
        Self {
            name: service_name(scope),
            id: format!("{scope}/{me}"),
            last_action: Mutex::default(),
        }
    }

    /// Returns what the member record requires of the catalogue; `None` leaves the last registration as it
    /// is.
    fn required_action(
        &self,
        config: &ConsulService,
        sessions: &Sessions,
        member: &MemberData,
    ) -> Option<ServiceAction> {
        match member.state.as_ref()? {
            State::Stopped => return Some(ServiceAction::Deregister),
            State::Running => {}
            _ => return None,
        }
        let role = match member.role.as_ref()? {
            Role::Primary => "primary",
            Role::Replica => "replica",
            Role::StandbyLeader => "standby-leader",
            _ => return None,
        };
        let (address, port) = host_and_port(member.conn_url.as_deref()?)?;
        let mut check = json!({
            "HTTP": with_path(member.api_url.as_deref()?, role)?,
            "Interval": config.check_interval,
            "DeregisterCriticalServiceAfter": seconds(sessions.ttls().1 * 10),
        });
        if let (Some(name), Some(check)) = (&config.check_tls_server_name, check.as_object_mut()) {
            check.insert("TLSServerName".to_owned(), Value::from(name.as_str()));
        }
        let mut tags = config.tags.clone();
        tags.push(role.to_owned());
        if role == "primary" {
            tags.push("master".to_owned());
        }
        let body = json!({
            "ID": self.id, "Name": self.name, "Address": address,
            "Port": port, "Tags": tags, "EnableTagOverride": true, "Checks": [check],
        });
        Some(ServiceAction::Register(body.to_string()))
    }

    /// Tells the local agent what changed since the last successful registration.
    pub(crate) async fn register(
        &self,
        agents: &Agents,
        sessions: &Sessions,
        record: &str,
        by: Deadline,
    ) {
        let Some(config) = &agents.config().service else { return };
        let Some(required_action) =
            self.required_action(config, sessions, &MemberData::parse(record))
        else {
            return;
        };
        let last = || self.last_action.lock();
        if last().as_ref() == Some(&required_action) {
            return;
        }
        let call = match &required_action {
            ServiceAction::Register(body) => {
                ConsulRequest::put("/v1/agent/service/register".into(), body.clone())
            }
            ServiceAction::Deregister => {
                let id = utf8_percent_encode(&self.id, NON_ALPHANUMERIC).to_string();
                ConsulRequest::put(format!("/v1/agent/service/deregister/{id}"), "")
            }
        };
        match agents.call_local(by.left().min(REGISTRATION_TIMEOUT), &call).await {
            Ok(response)
                if response.status.is_success() || required_action == ServiceAction::Deregister =>
            {
                tracing::info!("Consul's catalogue has {} as {required_action:?}", self.id);
                *last() = Some(required_action);
            }
            Ok(response) => self.log_failure(&String::from_utf8_lossy(&response.body)),
            Err(error) => self.log_failure(&error.to_string()),
        }
    }

    fn log_failure(&self, why: &str) {
        tracing::warn!("{} is not registered in Consul's catalogue yet: {why}", self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves DCS-123 as far as names and addresses go.
    #[test]
    fn names_and_addresses() {
        assert_eq!(service_name("My.Cl_1 é"), "my-cl-1-u0233");
        assert_eq!(service_name(&"x".repeat(300)).len(), MAX_NAME_LENGTH);
        let expected = Some(("h".to_owned(), 5432));
        assert_eq!(host_and_port("postgres://user:p@h:5432/postgres"), expected);
        assert_eq!(host_and_port("postgres://[::1]:5/postgres"), Some(("::1".to_owned(), 5)));
        assert_eq!(host_and_port("nonsense"), None);
        let url = with_path("https://h:8008/patroni", "replica");
        assert_eq!(url.as_deref(), Some("https://h:8008/replica"));
    }
}
