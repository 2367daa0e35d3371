//! Decides whether a server may give away a lock that it does not have.
//!
//! Redis acknowledges a write before the write is safe. A restarted server may have lost its last writes, and
//! a promoted server may never have had them. Then the lock is missing although its owner has a confirmation,
//! or it is back although it was released. A former owner relies on its lock for at most a ttl. So no member
//! takes a lock from a server before that server has been the writable one for a ttl. Until then, no member
//! continues with a lock that it does not know to hold.
//!
//! With replicas, being the writable server means that enough replicas follow it. As long as they do, they
//! follow no other server, and no other server's writes count.
//!
//! Redlock over independent servers is no alternative: it covers only the lock, and the other records need one server.

use hathi_dcs::{Millis, boottime};
use parking_lot::Mutex;

/// Resolution of `uptime_in_seconds`, milliseconds.
const UPTIME_RESOLUTION_MS: u64 = 1_000;

/// Facts that a server reports about itself by INFO.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerInfo {
    /// Names the process and its replication history. Both are new after a start, the history also after a
    /// promotion.
    pub identity: String,
    pub uptime_ms: u64,
    /// True if the server has been a replica.
    pub promoted: bool,
    pub writable: bool,
    /// It is a part of a Redis Cluster, in which a key can move to a server whose age says nothing about it.
    pub is_cluster: bool,
    /// Number of replicas that are connected.
    pub replicas: u32,
    /// The eviction policy, if the server deletes keys when its memory is full.
    /// It could then delete the lock before the lease has ended.
    pub evicts: Option<String>,
}

impl ServerInfo {
    pub fn parse(info: &str) -> Self {
        let field = |name: &str| {
            let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            line.unwrap_or_default().trim().to_owned()
        };
        let former = field("master_replid2");
        Self {
            identity: format!("{}/{}", field("run_id"), field("master_replid")),
            uptime_ms: field("uptime_in_seconds").parse::<u64>().unwrap_or(0) * 1_000,
            promoted: former.bytes().any(|byte| byte != b'0'),
            writable: field("role") == "master" && field("loading") != "1",
            is_cluster: field("cluster_enabled") == "1",
            replicas: field("connected_slaves").parse().unwrap_or(0),
            evicts: Some(field("maxmemory_policy"))
                .filter(|rule| !rule.is_empty() && rule != "noeviction")
                .filter(|_| field("maxmemory") != "0"),
        }
    }
}

#[derive(Default)]
struct SafetyState {
    identity: String,
    /// Time since which the server is known to be the writable one.
    since: Option<Millis>,
}

#[derive(Default)]
pub(crate) struct FailoverSafety(Mutex<SafetyState>);

impl FailoverSafety {
    /// Notes that a connection to this server begins.
    pub fn record_connection(&self, server: &ServerInfo) {
        let mut state = self.0.lock();
        if state.identity != server.identity {
            state.identity.clone_from(&server.identity);
            state.since = (!server.promoted).then(|| boottime().minus(server.uptime_ms));
        }
    }

    /// True if it is known since when this server is the writable one.
    pub fn knows_primary_since(&self, identity: &str) -> bool {
        let state = self.0.lock();
        state.identity == identity && state.since.is_some()
    }

    /// Notes that this server accepted a write, and that enough replicas have it.
    pub fn record_replicated_write(&self, identity: &str) {
        let mut state = self.0.lock();
        if state.identity == identity {
            state.since.get_or_insert_with(boottime);
        }
    }

    /// Returns how long this server must still be waited for, in milliseconds; 0: its answers can be trusted.
    pub fn untrusted_for_ms(&self, identity: &str, ttl_ms: u64) -> u64 {
        let state = self.0.lock();
        let since = state.since.filter(|_| state.identity == identity);
        match since {
            None => ttl_ms + UPTIME_RESOLUTION_MS,
            Some(since) => (ttl_ms + UPTIME_RESOLUTION_MS).saturating_sub(boottime().since(since)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(run: &str, uptime: u64, former: &str) -> ServerInfo {
        ServerInfo::parse(&format!(
            "# Server\r\nrun_id:{run}\r\nuptime_in_seconds:{uptime}\r\n# Replication\r\nrole:master\r\n\
             master_replid:h\r\nmaster_replid2:{former}\r\nloading:0\r\n"
        ))
    }

    /// After a start or a promotion, the time is waited out in which writes may have been lost.
    #[test]
    fn a_server_is_trusted_after_a_ttl() {
        let safety = FailoverSafety::default();
        assert_eq!(safety.untrusted_for_ms("a/h", 20_000), 21_000, "none was met");
        safety.record_connection(&server("a", 100, "000"));
        assert_eq!(safety.untrusted_for_ms("a/h", 20_000), 0, "it has been there all the time");
        safety.record_connection(&server("b", 3, "000"));
        let left = safety.untrusted_for_ms("b/h", 20_000);
        assert!((8_000..=18_000).contains(&left), "started again: {left}");
        assert_eq!(safety.untrusted_for_ms("a/h", 20_000), 21_000, "it is not the one any more");
        safety.record_connection(&server("c", 100, "5f2"));
        assert_eq!(safety.untrusted_for_ms("c/h", 20_000), 21_000, "promoted, nobody knows when");
        safety.record_replicated_write("b/h");
        assert_eq!(safety.untrusted_for_ms("c/h", 20_000), 21_000, "another's word");
        safety.record_replicated_write("c/h");
        let left = safety.untrusted_for_ms("c/h", 20_000);
        assert!((8_000..=21_000).contains(&left), "counted from its first word: {left}");
    }

    #[test]
    fn a_replica_is_no_place_to_write() {
        assert!(server("a", 1, "0").writable);
        assert!(!ServerInfo::parse("role:slave\r\nloading:0\r\n").writable);
        assert!(!ServerInfo::parse("role:master\r\nloading:1\r\n").writable);
    }
}
