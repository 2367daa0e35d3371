//! Asks an external store for its voters, and finds those that share the machine of a member.

use hathi_dcs::{
    ClusterView, Dcs, DcsError, Deadline, ExternalVoter, Member, MemberName, Millis, ServerStatus,
    StoreServer, Timing, Voters,
};
use hathi_rest::cluster::host_and_port;
use std::net::IpAddr;
use std::sync::Arc;

/// Number of `loop_wait`s between two checks, for each voter. A check of etcd makes a connection to each one.
const CYCLES_PER_VOTER: u64 = 30;
/// Number of `loop_wait`s between two checks while a voter is down.
const CYCLES_WHILE_DOWN: u64 = 6;
/// Number of checks after the loss of a member. Consul needs some seconds to miss a server on the same machine.
const CHECKS_AFTER_LOSS: u32 = 3;

/// Decides when the store is asked.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The members that were alive at the last look.
    members: Vec<MemberName>,
    asked_at: Option<Millis>,
    /// Number of checks that are due with the next cycles.
    owed: u32,
    /// What the last answer has shown.
    voters: u64,
    is_one_down: bool,
}

impl Schedule {
    /// Returns true if a check begins now.
    pub(super) fn is_due(
        &mut self,
        view: &ClusterView,
        silent: &[MemberName],
        timing: Timing,
        now: Millis,
    ) -> bool {
        let names = view.members.iter().map(|member| &member.name);
        let members: Vec<MemberName> = names.filter(|it| !silent.contains(it)).cloned().collect();
        if members != self.members {
            let is_loss = self.members.iter().any(|name| !members.contains(name));
            self.owed = if is_loss { CHECKS_AFTER_LOSS } else { self.owed.max(1) };
            self.members = members;
        }
        let interval_ms = if self.owed > 0 {
            timing.loop_wait_ms() / 2
        } else if self.is_one_down {
            timing.loop_wait_ms() * CYCLES_WHILE_DOWN
        } else {
            timing.loop_wait_ms() * CYCLES_PER_VOTER * self.voters.max(1)
        };
        let is_due = self.asked_at.is_none_or(|at| now.since(at) >= interval_ms);
        if is_due {
            (self.asked_at, self.owed) = (Some(now), self.owed.saturating_sub(1));
        }
        is_due
    }

    /// Takes over the result of a check.
    pub(super) fn record(&mut self, voters: &[ExternalVoter]) {
        self.voters = voters.len() as u64;
        self.is_one_down = voters.iter().any(|voter| voter.is_down);
    }
}

/// Returns the voters; none if the store does not tell them. `None`: it has not answered, and the last result holds.
pub(super) async fn ask(
    dcs: &Arc<dyn Dcs>,
    view: &ClusterView,
    timing: Timing,
) -> Option<Vec<ExternalVoter>> {
    match dcs.servers(Deadline::in_ms(timing.retry_timeout_ms())).await {
        Ok(servers) => Some(voters_of(view, &servers)),
        Err(why) => {
            tracing::debug!("the servers of the store are unknown: {why}");
            (!matches!(why, DcsError::Unreachable { .. })).then(Vec::new)
        }
    }
}

fn voters_of(view: &ClusterView, servers: &[ServerStatus]) -> Vec<ExternalVoter> {
    let voters = servers.iter().filter(|status| status.server.is_voter);
    // The store works, so the majority is out of this member's sight, as behind a proxy.
    if Voters::count(voters.clone().map(ServerStatus::takes_part)).failures_survived().is_none() {
        return Vec::new();
    }
    let describe = |status: &ServerStatus| ExternalVoter {
        machine: find_machine(view, &status.server),
        is_down: !status.takes_part(),
    };
    let mut voters: Vec<ExternalVoter> = voters.map(describe).collect();
    voters.sort_by(|one, other| one.machine.cmp(&other.machine));
    voters
}

/// Returns the name of the only member on the host of this server, or else the server's own name, which may be that of
/// a member too. A loopback address tells no machine.
fn find_machine(view: &ClusterView, server: &StoreServer) -> MemberName {
    let host_of = |url: &str| host_and_port(url).map(|(host, _)| host);
    let is_loopback =
        |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
    let host = host_of(&server.address).or_else(|| host_of(&format!("://{}", server.address)));
    let host = host.filter(|host| !is_loopback(host));
    let is_there = |member: &&Member| {
        let urls = [&member.data.api_url, &member.data.conn_url];
        host.is_some() && urls.into_iter().flatten().any(|url| host_of(url) == host)
    };
    let mut members = view.members.iter().filter(is_there);
    if let (Some(member), None) = (members.next(), members.next()) {
        return member.name.clone();
    }
    // A member of etcd has no name until it has started.
    MemberName::new(if server.name.is_empty() { "an unnamed server" } else { server.name.as_str() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    fn view() -> ClusterView {
        let mut view = ViewBuilder::default();
        for (name, host) in [("a", "h1"), ("b", "h2"), ("c", "h2"), ("d", "127.0.0.1")] {
            let record = format!(r#"{{"api_url":"http://{host}:8008/patroni"}}"#);
            view.put(&format!("members/{name}"), &record, Version(1));
        }
        view.build()
    }

    #[test]
    fn a_voter_is_named_after_the_member_on_its_host() {
        let server = |name: &str, address: &str, answers: bool| ServerStatus {
            server: StoreServer {
                name: name.into(),
                address: address.into(),
                is_voter: name != "learner",
                ..StoreServer::default()
            },
            error: (!answers).then(String::new),
            ..ServerStatus::default()
        };
        let mut servers = [
            server("e1", "https://H1:2379", true),
            server("e2", "h2:8300", true),
            server("e3", "http://127.0.0.1:2379", false),
            server("learner", "h4:8300", true),
        ];
        let voters = voters_of(&view(), &servers);
        let found: Vec<_> = voters.iter().map(|it| (it.machine.as_str(), it.is_down)).collect();
        assert_eq!(found, [("a", false), ("e2", false), ("e3", true)]);
        servers[1].error = Some(String::new());
        assert!(voters_of(&view(), &servers).is_empty());
    }

    #[test]
    fn the_store_is_asked_rarely_unless_a_member_is_lost() {
        let (view, timing) = (view(), Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 });
        let mut schedule = Schedule::default();
        let mut asked = Vec::new();
        for second in (0..1_100_u64).step_by(10) {
            let silent = Vec::from_iter((second >= 1_000).then(|| MemberName::from("b")));
            if schedule.is_due(&view, &silent, timing, Millis(second * 1000)) {
                let voter = |is_down| ExternalVoter { machine: "e".into(), is_down };
                schedule.record(&[false, false, second >= 1_000].map(voter));
                asked.push(second);
            }
        }
        assert_eq!(asked, [0, 900, 1_000, 1_010, 1_020, 1_080]);
    }
}
