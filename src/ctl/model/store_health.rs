//! What the servers of a DCS have answered, as a verdict.

use hathi_dcs::{ServerStatus, Voters};

/// Counts the voters. One that answers this tool and not the store's leader is of no use, as long as there is a leader.
pub fn count_voters(servers: &[ServerStatus]) -> Voters {
    let has_leader = servers.iter().any(|status| status.is_leader);
    let counts = |status: &ServerStatus| {
        status.takes_part() && (!has_leader || status.server.gone_since.is_none())
    };
    Voters::count(servers.iter().filter(|status| status.server.is_voter).map(counts))
}
