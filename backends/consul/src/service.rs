//! Registers this member in Consul's catalogue: a service named after the cluster, with the role as a tag,
//! and a health check of the agent's REST API.
//!
//! The catalogue is only for clients. No decision depends on it, and a failed registration is repeated with
//! the next member record. Consul's agent may lose a registration, so it is read back now and then.

use crate::http::{Agents, ConsulRequest, ConsulResponse};
use crate::session::{Sessions, seconds};
use hathi_dcs::sections::ConsulService;
use hathi_dcs::{Deadline, MemberData, MemberName, Millis, Role, State, boottime};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::time::Duration;

/// Time limit for the local agent, which only has to note the registration.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest time between two reads of a registration, in milliseconds. A read needs no Consul server.
const VERIFY_INTERVAL_MS: u64 = 5_000;
/// Time in milliseconds, and number of attempts, for which failures are not reported: Consul's agent may be restarting.
const FAILURE_GRACE_MS: u64 = 20_000;
const FAILURE_GRACE_ATTEMPTS: u32 = 3;
/// Longest service name that still fits into a DNS label with Consul's additions.
const MAX_NAME_LENGTH: usize = 230;

/// This member's entry in the catalogue.
pub(crate) struct Service {
    name: String,
    id: String,
    /// The last registration that the agent accepted, and when it was made or a read of it began.
    last_action: Mutex<Option<(ServiceAction, Millis)>>,
    failures: Mutex<Option<Failures>>,
}

/// Attempts that have failed, without a success between them.
struct Failures {
    first: Millis,
    last: Millis,
    count: u32,
    why: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ServiceAction {
    Register(Value),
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
    let parts = hathi_dcs::UrlParts::of(url);
    Some(format!("{}/{path}", parts.scheme.and(url.strip_suffix(parts.tail))?))
}

/// True if the agent's service `found` leads clients where `wanted` does.
fn is_registered(wanted: &Value, found: &Value) -> bool {
    [("Name", "Service"), ("Address", "Address"), ("Port", "Port"), ("Tags", "Tags")]
        .into_iter()
        .all(|(written, read)| wanted[written] == found[read])
}

/// Sends one request to the local agent. The error is a text for the log.
async fn ask(
    agents: &Agents,
    call: &ConsulRequest,
    by: Deadline,
) -> Result<ConsulResponse, String> {
    let limit = by.left().min(REGISTRATION_TIMEOUT);
    agents.call_local(limit, call).await.map_err(|error| error.to_string())
}

impl Service {
    pub fn new(scope: &str, me: &MemberName) -> Self {
        Self {
            name: service_name(scope),
            id: format!("{scope}/{me}"),
            last_action: Mutex::default(),
            failures: Mutex::default(),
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
            "Port": port, "Tags": tags, "Checks": [check],
        });
        Some(ServiceAction::Register(body))
    }

    /// Tells the local agent what changed since the last successful registration, or what it has lost.
    pub(crate) async fn register(
        &self,
        agents: &Agents,
        sessions: &Sessions,
        record: &str,
        by: Deadline,
    ) {
        let Some(config) = &agents.config().service else { return };
        let Some(required) = self.required_action(config, sessions, &MemberData::parse(record))
        else {
            // Nothing is attempted in this state, so no success could end the problem.
            *self.failures.lock() = None;
            return;
        };
        let last = self.last_action.lock().clone();
        let done_at = last.filter(|(action, _)| *action == required).map(|(_, at)| at);
        let now = boottime();
        let outcome = match (&required, done_at) {
            // The write of the member record has used up the time, and its error is reported.
            _ if by.left().is_zero() => return,
            (_, None) => self.perform(agents, &required, by).await,
            (ServiceAction::Deregister, Some(_)) => Ok(()),
            (ServiceAction::Register(_), Some(at)) if now.since(at) < VERIFY_INTERVAL_MS => return,
            (ServiceAction::Register(wanted), Some(_)) => {
                *self.last_action.lock() = Some((required.clone(), now));
                match self.read(agents, by).await {
                    Ok(found) if is_registered(wanted, &found) => Ok(()),
                    Ok(_) => {
                        tracing::warn!("Consul's agent has lost or changed {}", self.id);
                        self.perform(agents, &required, by).await
                    }
                    Err(why) => Err(why),
                }
            }
        };
        self.record_outcome(outcome, boottime());
    }

    fn path(&self, prefix: &str) -> String {
        format!("/v1/agent/service/{prefix}{}", utf8_percent_encode(&self.id, NON_ALPHANUMERIC))
    }

    /// Returns this member's service as the local agent has it; null if there is none.
    async fn read(&self, agents: &Agents, by: Deadline) -> Result<Value, String> {
        let response = ask(agents, &ConsulRequest::get(self.path("")), by).await?;
        // The answer for an unknown service is plain text.
        Ok(serde_json::from_slice(&response.body).unwrap_or_default())
    }

    async fn perform(
        &self,
        agents: &Agents,
        action: &ServiceAction,
        by: Deadline,
    ) -> Result<(), String> {
        let (call, what) = match action {
            ServiceAction::Register(body) => (
                ConsulRequest::put("/v1/agent/service/register".into(), body.to_string()),
                format!("registered with the tags {}", body["Tags"]),
            ),
            ServiceAction::Deregister => {
                (ConsulRequest::put(self.path("deregister/"), ""), "deregistered".to_owned())
            }
        };
        // A request without an answer may have been carried out.
        *self.last_action.lock() = None;
        let response = ask(agents, &call, by).await?;
        if !response.status.is_success() && *action != ServiceAction::Deregister {
            return Err(String::from_utf8_lossy(&response.body).into_owned());
        }
        tracing::info!("the Consul service {} is {what}", self.id);
        *self.last_action.lock() = Some((action.clone(), boottime()));
        Ok(())
    }

    fn record_outcome(&self, outcome: Result<(), String>, now: Millis) {
        let mut failures = self.failures.lock();
        let before = failures.take();
        let Err(why) = outcome else { return };
        let why = format!("the Consul service {} cannot be kept up to date: {why}", self.id);
        tracing::warn!("{why}");
        let (first, count) = before.map_or((now, 0), |before| (before.first, before.count));
        *failures = Some(Failures { first, last: now, count: count.saturating_add(1), why });
    }

    /// Returns the last error, if every attempt has failed for long.
    pub(crate) fn lasting_failure(&self) -> Option<String> {
        let guard = self.failures.lock();
        let failures = guard.as_ref()?;
        let is_lasting = failures.count >= FAILURE_GRACE_ATTEMPTS
            && failures.last.since(failures.first) >= FAILURE_GRACE_MS;
        is_lasting.then(|| failures.why.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which differences lead to another registration.
    #[test]
    fn a_changed_service_is_registered_again() {
        let wanted = json!({"Name": "a", "Address": "h", "Port": 1, "Tags": ["db", "replica"]});
        for (port, tags, expected) in [
            (1, json!(["db", "replica"]), true),
            (1, json!(["db", "replica", "master"]), false),
            (1, json!(["replica"]), false),
            (1, Value::Null, false),
            (2, json!(["db", "replica"]), false),
        ] {
            let found = json!({"Service": "a", "Address": "h", "Port": port, "Tags": tags});
            assert_eq!(is_registered(&wanted, &found), expected, "{found}");
        }
        assert!(!is_registered(&wanted, &Value::Null), "there is no such service");
    }

    /// Failures are reported if they are both several and lasting, until a success.
    #[test]
    fn only_lasting_failures_are_reported() {
        let service = Service::new("a", &MemberName::from("b"));
        for (times, expected) in [
            (&[0, 1_000, 19_999][..], false),
            (&[0, 60_000][..], false),
            (&[0, 10_000, 20_000][..], true),
        ] {
            for at in times {
                service.record_outcome(Err("refused".to_owned()), Millis(*at));
            }
            assert_eq!(service.lasting_failure().is_some(), expected, "{times:?}");
            service.record_outcome(Ok(()), Millis(60_000));
            assert_eq!(service.lasting_failure(), None);
        }
    }

    #[test]
    fn a_service_has_patronis_name_and_address() {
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
