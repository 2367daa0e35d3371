//! The single session of this process. It carries the leader key and this member's record.
//!
//! Consul ends a session between one and two of its TTLs after the last renewal. Every release until now
//! takes exactly two, and a new leading server restarts that time. So this backend requests half of the
//! agent's ttl, as Patroni does.

use crate::http::{Agents, ConsulRequest};
use hathi_dcs::kv::StoreLease;
use hathi_dcs::{DcsError, Deadline, Millis, Timing, boottime};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) struct Sessions {
    pub lease: StoreLease<String>,
    name: String,
    /// The server's minimum, in milliseconds, once it refused a shorter session.
    minimum_ms: AtomicU64,
    /// The server's maximum, in milliseconds, once it refused a longer session; 0 until then.
    maximum_ms: AtomicU64,
}

impl Sessions {
    pub fn new(name: String, timing: Timing) -> Self {
        Self { lease: StoreLease::new(timing), name, minimum_ms: 0.into(), maximum_ms: 0.into() }
    }

    /// Returns the agent's ttl in seconds, and the session's in milliseconds: half of it, or the server's
    /// minimum.
    pub fn ttls(&self) -> (u32, u64) {
        let timing = self.lease.timing();
        (timing.ttl, (timing.ttl_ms() / 2).max(self.minimum_ms.load(Ordering::Relaxed)))
    }

    /// The longest ttl in seconds, which is that of two of the longest sessions. See
    /// [`Dcs::longest_ttl`](hathi_dcs::Dcs::longest_ttl).
    pub fn longest_ttl(&self) -> Option<u32> {
        match self.maximum_ms.load(Ordering::Relaxed) {
            0 => None,
            ms => Some(u32::try_from(2 * ms / 1000).unwrap_or(u32::MAX)),
        }
    }

    /// True if a renewal counts that was answered at `now`, after the previous one was sent at `renewed_at`. A
    /// server that hung for a while finds at the same moment that the session has expired and that a renewal
    /// is waiting. It may confirm the renewal and end the session all the same.
    fn is_renewal_in_time(&self, renewed_at: Millis, now: Millis) -> bool {
        now.since(renewed_at) < 2 * self.ttls().1
    }

    /// Renews the session by a request of this very call, or creates a new one if the old one is gone or may
    /// be ending. A caller that counts the ttl from before this call therefore never counts too long.
    pub(crate) async fn renew_or_create(
        &self,
        agents: &Agents,
        by: Deadline,
    ) -> Result<String, DcsError> {
        if let Some((id, renewed_at)) = self.lease.current_with_renewal_time() {
            let sent_at = boottime();
            let dc = agents.dc();
            let path = format!("/v1/session/renew/{id}?{}", dc.trim_start_matches('&'));
            let response = agents.hedged(by, &ConsulRequest::put(path, "")).await?;
            if response.status.is_success() && self.is_renewal_in_time(renewed_at, boottime()) {
                self.lease.record_renewal(&id, sent_at);
                return Ok(id);
            }
            self.lease.forget(&id);
        }
        self.create_session(agents, by).await
    }

    /// Returns a session that exists, renewing it at most once per loop_wait.
    pub(crate) async fn session_for_member(
        &self,
        agents: &Agents,
        by: Deadline,
    ) -> Result<String, DcsError> {
        match self.lease.recently_renewed() {
            Some(id) => Ok(id),
            None => self.renew_or_create(agents, by).await,
        }
    }

    async fn create_session(&self, agents: &Agents, by: Deadline) -> Result<String, DcsError> {
        let _creation_lock = self.lease.lock_for_creation("consul", by).await?;
        loop {
            if let Some(id) = self.lease.current() {
                return Ok(id);
            }
            let (ttl, ms) = self.ttls();
            // With Consul's default delay, no successor could take the lock for 15 s after the end of a session.
            let body = json!({
                "name": self.name, "checks": agents.config().checks,
                "lockdelay": "0.001s", "behavior": "delete", "ttl": seconds(ms),
            });
            let dc = agents.dc();
            let path = format!("/v1/session/create?{}", dc.trim_start_matches('&'));
            let sent_at = boottime();
            let response = agents.call(by, &ConsulRequest::put(path, body.to_string())).await?;
            let text = String::from_utf8_lossy(&response.body);
            if !response.status.is_success() {
                self.adopt_limits(&text, ms)?;
                continue;
            }
            let created: Option<Value> = serde_json::from_str(&text).ok();
            let id =
                created.as_ref().and_then(|created| created.get("ID")?.as_str().map(str::to_owned));
            let Some(id) = id else {
                return Err(DcsError::unreachable("consul", 0, "a session without name"));
            };
            if self.lease.adopt(id.clone(), ttl, sent_at) {
                return Ok(id);
            }
        }
    }

    /// Adopts the limits that the server named. With a longer minimum, sessions outlive the agent's ttl,
    /// which costs time but no safety. With a shorter maximum, there is no lock until the agent requests a
    /// shorter ttl.
    fn adopt_limits(&self, text: &str, requested_ms: u64) -> Result<(), DcsError> {
        let (minimum_ms, maximum_ms) = limits_ms(text);
        if let Some(maximum_ms) = maximum_ms.filter(|most| *most < requested_ms) {
            self.maximum_ms.store(maximum_ms, Ordering::Relaxed);
            return Err(DcsError::unreachable("consul", 0, text));
        }
        if minimum_ms <= requested_ms {
            // Another error, which a repetition does not solve.
            return Err(DcsError::NotRetriable { store: "consul".into(), why: text.into() });
        }
        tracing::warn!(
            "Consul ends sessions after {minimum_ms} ms at the earliest (session_ttl_min): a dead \
             leader's lock is free after {} ms, not after ttl",
            2 * minimum_ms
        );
        self.minimum_ms.store(minimum_ms, Ordering::Relaxed);
        Ok(())
    }
}

/// Formats a duration as Patroni does: `15.0s`.
pub(crate) fn seconds(ms: u64) -> String {
    let (whole, rest) = (ms / 1000, ms % 1000);
    if rest % 100 == 0 { format!("{whole}.{}s", rest / 100) } else { format!("{whole}.{rest:03}s") }
}

/// Reads the server's limits from "must be between [10s=24h0m0s]". Without such a text the minimum is ten
/// seconds.
fn limits_ms(text: &str) -> (u64, Option<u64>) {
    let range = text.split_once('[').and_then(|(_, range)| range.split_once(']'));
    let range = range.and_then(|(range, _)| range.split_once('='));
    let ms = |text: &str| duration_ns(text).map(|ns| ns / 1_000_000);
    let (least, most) = range.map_or((None, None), |(least, most)| (ms(least), ms(most)));
    (least.unwrap_or(10_000), most)
}

/// Parses a duration as Go prints it: `10s`, `1m30s`.
fn duration_ns(text: &str) -> Option<u64> {
    let mut total = 0_f64;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|char: char| !char.is_ascii_digit() && char != '.')?;
        let number: f64 = rest.get(..end)?.parse().ok()?;
        rest = rest.get(end..)?;
        let unit_end = rest.find(|char: char| char.is_ascii_digit()).unwrap_or(rest.len());
        let ns = match rest.get(..unit_end)? {
            "h" => 3.6e12,
            "m" => 6e10,
            "s" => 1e9,
            "ms" => 1e6,
            "us" | "µs" => 1e3,
            "ns" => 1.0,
            _ => return None,
        };
        total += number * ns;
        rest = rest.get(unit_end..)?;
    }
    Some(total as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_and_read() {
        assert_eq!(seconds(15_000), "15.0s");
        assert_eq!(seconds(10_500), "10.5s");
        assert_eq!(seconds(1_250), "1.250s");
        assert_eq!(duration_ns("10s"), Some(10_000_000_000));
        assert_eq!(duration_ns("1m30s"), Some(90_000_000_000));
        assert_eq!(duration_ns("200ms"), Some(200_000_000));
        assert_eq!(duration_ns("fast"), None);
        let refusal = "Invalid Session TTL '2500000000', must be between [15s=24h0m0s]";
        assert_eq!(limits_ms(refusal), (15_000, Some(86_400_000)));
        assert_eq!(limits_ms("no"), (10_000, None));
    }

    /// The session's ttl is half of the agent's.
    #[test]
    fn a_session_lasts_half_of_the_ttl() {
        let sessions = Sessions::new("b-a".into(), Timing::default());
        assert_eq!(sessions.ttls(), (30, 15_000));
        sessions.minimum_ms.store(20_000, Ordering::Relaxed);
        assert_eq!(sessions.ttls(), (30, 20_000));
    }

    /// A renewal does not count if the session may have been ending already.
    #[test]
    fn a_late_renewal_does_not_count() {
        let sessions = Sessions::new("b-a".into(), Timing::default());
        let late = |ms: u64| sessions.is_renewal_in_time(Millis(5), Millis(5 + ms));
        assert_eq!((late(29_999), late(30_000)), (true, false));
    }
}
