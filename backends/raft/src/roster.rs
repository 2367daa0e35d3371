//! What the store knows about its members besides their addresses and votes, which openraft keeps.
//!
//! It is the value of an ordinary key, so that it needs no new kind of log entry. Only the leader writes it.

use crate::state_machine::StateMachine;
use crate::types::Membership;
use hathi_dcs::{MemberName, StoreRecord, StoreServer, timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The keys of a cluster begin with a slash, so no client can change this one.
pub(crate) const ROSTER_KEY: &str = "roster";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Roster {
    /// Random. Members of two stores refuse each other, even if their names and IDs are the same.
    pub(crate) store_id: Option<u64>,
    pub(crate) seats: BTreeMap<u64, Seat>,
    /// The members that have left, or are to leave. An ID never comes back.
    pub(crate) removed: BTreeMap<u64, Removal>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Seat {
    /// `None` until the member has told it.
    pub(crate) name: Option<String>,
    pub(crate) is_witness: bool,
    /// See [`StoreServer::gone_since`].
    pub(crate) gone_since: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) name: String,
    /// A sentence for the removed member.
    pub(crate) why: String,
}

impl Removal {
    pub(crate) fn now(name: &str, command: &str) -> Self {
        let why = format!(
            "{name} was removed from the store at {} by {command}",
            timestamp::utc(unix_seconds())
        );
        Self { name: name.to_owned(), why }
    }
}

/// Returns the time of day, which is only shown, and ends tokens.
pub(crate) fn unix_seconds() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |age| age.as_secs().cast_signed())
}

impl Roster {
    pub(crate) fn of(machine: &StateMachine) -> Self {
        machine
            .keys
            .get(ROSTER_KEY)
            .and_then(|entry| serde_json::from_str(&entry.value).ok())
            .unwrap_or_default()
    }

    pub(crate) fn name(&self, id: u64) -> Option<&str> {
        self.seats.get(&id)?.name.as_deref()
    }

    /// Describes the members by their IDs.
    pub(crate) fn servers(&self, membership: &Membership) -> BTreeMap<u64, StoreServer> {
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let servers = membership.nodes().map(|(id, node)| {
            let Seat { name, is_witness, gone_since } =
                self.seats.get(id).cloned().unwrap_or_default();
            let (name, address) = (name.unwrap_or_else(|| node.addr.clone()), node.addr.clone());
            (
                *id,
                StoreServer {
                    name,
                    address,
                    is_voter: voters.contains(id),
                    is_witness,
                    gone_since,
                },
            )
        });
        servers.collect()
    }

    /// Returns what the readers of the cluster see as its key `store`.
    pub(crate) fn record(&self, membership: &Membership) -> StoreRecord {
        let mut servers: Vec<_> = self.servers(membership).into_values().collect();
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        let removed: BTreeSet<&str> =
            self.removed.values().map(|removal| removal.name.as_str()).collect();
        let removed =
            removed.into_iter().filter(|name| servers.iter().all(|server| server.name != *name));
        StoreRecord { removed: removed.map(MemberName::from).collect(), servers }
    }
}
