//! The YAML section `raft`, checked once.

use crate::credentials::Credentials;
use crate::error::StartError;
use hathi_dcs::sections::RaftSection;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

/// What a member runs with: its name, and the section `raft` with the defaults filled in. Addresses are texts here,
/// because their spelling identifies a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// The node's name; if empty, `self_addr` serves as one.
    pub name: String,
    /// This member runs without PostgreSQL.
    pub is_witness: bool,
    /// `host:port` under which the partners reach this member, spelled as they spell it.
    pub self_addr: String,
    /// Address to listen on; `self_addr` if absent.
    pub bind_addr: Option<String>,
    /// Other members, each spelled as its own `self_addr`. A new store begins with exactly these. Later the store
    /// knows its members, and these addresses only help to find it.
    pub partner_addrs: Vec<String>,
    /// The store exists. Without data this member waits for it, and never begins a new one.
    pub is_existing_store: bool,
    /// Log, vote and snapshots. Created if missing; belongs to one member of one cluster.
    pub data_dir: PathBuf,
    /// Without any, the member listens only on a loopback address.
    pub credentials: Credentials,
    /// Shortest election timeout, milliseconds: how long the leader may be silent before it is replaced.
    pub min_timeout_ms: u64,
    /// Longest election timeout, milliseconds. Each member waits for a random time between both, so that two
    /// members do not stand for election at once.
    pub max_timeout_ms: u64,
    /// Interval between the heartbeats of an idle leader, milliseconds.
    pub append_entries_period_ms: u64,
    /// Time limit for connecting to a partner, and for each of its answers, milliseconds.
    pub connection_timeout_ms: u64,
}

/// Time after a leader's heartbeat during which a member does not help to replace that leader, milliseconds.
/// Less than every permitted `min_timeout`. A leader whose process died is replaced this long after its last
/// heartbeat.
pub(crate) const LEADER_LEASE_MS: u64 = 2_400;

/// Delay after which a missing heartbeat means that the leader is silent, milliseconds. Longer than TCP needs
/// to repeat a packet that was lost twice.
const MISSED_HEARTBEAT_MS: u64 = 1_200;

/// Number of the longest election timeouts that fit into a ttl. A primary that hears neither its standbys nor the store
/// stops after a third of the ttl, and the shortest lease leaves as much for one renewal.
const ELECTIONS_PER_TTL: u64 = 5;

impl RaftConfig {
    /// A member with the default timing: a heartbeat every 2.2 seconds. A silent leader is replaced after 3.5
    /// to 4.7 seconds, a dead one (its connections break) within 2.7 seconds. The timing determines what an
    /// idle agent costs: see docs/speed.md. A short ttl shortens all these times.
    pub fn new(self_addr: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            name: String::new(),
            is_witness: false,
            self_addr: self_addr.into(),
            bind_addr: None,
            partner_addrs: Vec::new(),
            is_existing_store: false,
            data_dir: data_dir.into(),
            credentials: Credentials::default(),
            min_timeout_ms: 3_500,
            max_timeout_ms: 4_700,
            append_entries_period_ms: 2_200,
            connection_timeout_ms: 1_500,
        }
    }

    /// A member without a name, as a section describes it. Blocks on the disk.
    pub fn of(raft: &RaftSection) -> Self {
        let default = Self::new(raft.self_addr.to_string(), &raft.data_dir);
        Self {
            bind_addr: Some(raft.bind_addr.to_string()),
            partner_addrs: raft.partner_addrs.iter().map(ToString::to_string).collect(),
            is_existing_store: raft.is_existing_store,
            credentials: Credentials::of(raft),
            min_timeout_ms: raft.min_timeout_ms.unwrap_or(default.min_timeout_ms),
            max_timeout_ms: raft.max_timeout_ms.unwrap_or(default.max_timeout_ms),
            append_entries_period_ms: raft
                .append_entries_period_ms
                .unwrap_or(default.append_entries_period_ms),
            connection_timeout_ms: raft
                .connection_timeout_ms
                .unwrap_or(default.connection_timeout_ms),
            ..default
        }
    }

    /// Returns the log that Patroni's Raft left in the data directory, until this member has voted in a store of its
    /// own. That file is never read or changed.
    pub fn patroni_journal(&self) -> Option<PathBuf> {
        let journal = self.data_dir.join(format!("{}.journal", self.self_addr));
        (journal.exists() && !self.data_dir.join("vote").exists()).then_some(journal)
    }

    /// Corrects timing values that cannot work, and checks the addresses.
    pub(crate) fn checked(mut self) -> Result<Self, StartError> {
        check_address("self_addr", &self.self_addr)?;
        for partner in &self.partner_addrs {
            check_address("partner_addrs", partner)?;
        }
        if let Some(bind) = &self.bind_addr {
            check_address("bind_addr", bind)?;
        }
        if self.name.is_empty() {
            self.name = self.self_addr.clone();
        }
        let own = self.self_addr.clone();
        self.partner_addrs.retain(|partner| *partner != own);
        self.partner_addrs.sort();
        self.partner_addrs.dedup();
        self.append_entries_period_ms = self.append_entries_period_ms.clamp(50, 10_000);
        self.connection_timeout_ms = self.connection_timeout_ms.clamp(100, 30_000);
        let least =
            (self.append_entries_period_ms + MISSED_HEARTBEAT_MS).max(LEADER_LEASE_MS + 300);
        self.min_timeout_ms = self.min_timeout_ms.max(least);
        self.max_timeout_ms = self.max_timeout_ms.max(self.min_timeout_ms + 300);
        Ok(self)
    }

    /// Shortens a time in the ratio that makes the longest election timeout a fifth of the ttl, if it is longer. All in
    /// milliseconds.
    pub(crate) fn fit_to_ttl(&self, ms: u64, ttl_ms: u64) -> u64 {
        let ttl_ms = ttl_ms.max(u64::from(hathi_dcs::Timing::SHORTEST_TTL) * 1_000);
        let longest = (ttl_ms / ELECTIONS_PER_TTL).min(self.max_timeout_ms);
        (ms.saturating_mul(longest) / self.max_timeout_ms).max(1)
    }

    /// The socket to listen on.
    pub(crate) fn bind(&self) -> Result<SocketAddr, StartError> {
        let (key, text) = match &self.bind_addr {
            Some(bind) => ("bind_addr", bind),
            None => ("self_addr", &self.self_addr),
        };
        let bad = |why: String| StartError::Address { key, text: text.clone(), why };
        text.to_socket_addrs()
            .map_err(|error| bad(error.to_string()))?
            .next()
            .ok_or_else(|| bad("it resolves to nothing".to_owned()))
    }

    /// Checks that these credentials keep other machines out of this member. May block on DNS.
    ///
    /// # Errors
    /// [`StartError::Unprotected`].
    pub fn check_protection(&self, credentials: &Credentials) -> Result<(), StartError> {
        let is_protected = credentials.certificate.is_some()
            || credentials.passwords.iter().any(|password| !password.expose().is_empty())
            || self.bind().is_ok_and(|bind| bind.ip().to_canonical().is_loopback());
        let addr = || self.bind_addr.as_ref().unwrap_or(&self.self_addr).clone();
        if is_protected { Ok(()) } else { Err(StartError::Unprotected { addr: addr() }) }
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.self_addr).chain(&self.partner_addrs)
    }
}

fn check_address(key: &'static str, text: &str) -> Result<(), StartError> {
    let is_valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    is_valid.then_some(()).ok_or_else(|| StartError::Address {
        key,
        text: text.to_owned(),
        why: "it must be host:port".to_owned(),
    })
}

/// Derives the ID of a member that begins a store from its address, which is all that its partners know of it.
pub(crate) fn node_id(addr: &str) -> u64 {
    let digest = openssl::sha::sha256(addr.as_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(first) | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_address_is_named() {
        for bad in ["nonsense", "host:", ":2222", "host:0", "host:70000"] {
            let error = RaftConfig::new(bad, "/x").checked().expect_err(bad).to_string();
            assert!(error.contains("raft.self_addr") && error.contains(bad), "{error}");
        }
        assert!(RaftConfig::new("[::1]:2222", "/x").checked().is_ok());
    }

    #[test]
    fn an_election_takes_a_fifth_of_the_ttl_at_most() {
        let config = RaftConfig::new("a:1", "/x");
        for (ttl_ms, period_ms, longest_ms) in [
            (60_000, 2_200, 4_700),
            (30_000, 2_200, 4_700),
            (20_000, 1_872, 4_000),
            (10_000, 936, 2_000),
            (3_000, 280, 600),
            (1, 280, 600),
        ] {
            let times = [config.append_entries_period_ms, config.max_timeout_ms];
            assert_eq!(times.map(|ms| config.fit_to_ttl(ms, ttl_ms)), [period_ms, longest_ms]);
        }
    }

    #[test]
    fn an_impossible_timing_is_corrected() {
        for period in [1, 2_200, 60_000] {
            let mut config = RaftConfig::new("a:1", "/x");
            config.min_timeout_ms = 1;
            config.max_timeout_ms = 1;
            config.append_entries_period_ms = period;
            config.partner_addrs = vec!["b:1".into(), "a:1".into(), "b:1".into()];
            let config = config.checked().expect("good");
            assert!(config.min_timeout_ms > LEADER_LEASE_MS, "{period}");
            assert!(config.min_timeout_ms >= config.append_entries_period_ms + 1_200, "{period}");
            assert!(config.max_timeout_ms > config.min_timeout_ms, "{period}");
            assert_eq!(config.partner_addrs, ["b:1"]);
        }
        assert_eq!(node_id("a:1"), node_id("a:1"));
        assert_ne!(node_id("a:1"), node_id("b:1"));
    }
}
