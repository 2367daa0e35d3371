//! The calls that make `pg_dist_node` agree with the members, as pure functions.
//!
//! Citus sets the rules, which were read in the source of version 13.2.2. A row keeps its role, and no two rows have
//! the same address. An update reaches no other node: it marks the workers as out of sync, and a background process
//! copies the table to them after the commit. To add or remove a row is a distributed transaction, which fails unless
//! every primary is up and in sync.

#[cfg(test)]
mod tests;

use hathi_dcs::{Address, CitusGroup};
use std::collections::BTreeMap;
use std::fmt;

/// A row of `pg_dist_node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub id: u32,
    pub group: CitusGroup,
    pub address: Address,
    pub is_primary: bool,
    /// The node is an active primary with a copy of the metadata.
    pub has_metadata: bool,
    pub is_synced: bool,
}

/// The row that a member should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Primary,
    Secondary,
    /// The member is stopped and may be restarting: it gets no row, and keeps one that it has.
    Unchanged,
    NoRow,
}

/// A member, as far as the table depends on it.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub address: Address,
    pub wanted: Wanted,
}

/// The members of each group that has records in the DCS.
pub(crate) type Formation = BTreeMap<CitusGroup, Vec<Node>>;

/// A call of one of Citus's functions. `id` is that of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Add { group: CitusGroup, address: Address, is_primary: bool },
    Update { id: u32, address: Address },
    Remove { id: u32 },
}

/// One way in which the table differs from the members.
#[derive(Debug)]
pub(crate) enum Difference<'a> {
    /// The row of a primary has another address than this one.
    Moved(&'a Row, &'a Address),
    Missing(CitusGroup, &'a Node),
    /// No member should have this row of a secondary.
    Surplus(&'a Row),
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Moved(Row { group, address, .. }, new) => {
                write!(f, "the primary of group {group} is {new}, but pg_dist_node has {address}")
            }
            Self::Missing(group, node) => {
                write!(f, "pg_dist_node lacks {} in group {group}", node.address)
            }
            Self::Surplus(Row { group, address, .. }) => {
                write!(f, "pg_dist_node still has the secondary {address} in group {group}")
            }
        }
    }
}

pub(crate) fn primary_row(rows: &[Row], group: CitusGroup) -> Option<&Row> {
    rows.iter().find(|row| row.group == group && row.is_primary)
}

fn primary_node(nodes: &[Node]) -> Option<&Node> {
    nodes.iter().find(|node| node.wanted == Wanted::Primary)
}

/// Returns an address that only this row may have, and that leads to no server.
fn placeholder(row: &Row) -> Address {
    Address { host: format!("node-{}.invalid", row.id), port: 5432 }
}

fn update(row: &Row, address: Address) -> Call {
    Call::Update { id: row.id, address }
}

/// Returns the differences, those of the coordinator first. A group without a primary has none.
pub(crate) fn differences<'a>(rows: &'a [Row], formation: &'a Formation) -> Vec<Difference<'a>> {
    let mut found = Vec::new();
    for (&group, nodes) in formation {
        let Some(primary) = primary_node(nodes) else { continue };
        let own_rows = || rows.iter().filter(move |row| row.group == group);
        let registered = primary_row(rows, group);
        match registered {
            None => found.push(Difference::Missing(group, primary)),
            Some(row) if row.address != primary.address => {
                found.push(Difference::Moved(row, &primary.address));
            }
            Some(_) => {}
        }
        for node in nodes.iter().filter(|node| node.wanted == Wanted::Secondary) {
            if registered.is_some() && own_rows().all(|row| row.address != node.address) {
                found.push(Difference::Missing(group, node));
            }
        }
        let keeps_row = |node: &&Node| match node.wanted {
            // The move of the primary's row gives that row to the former primary.
            Wanted::Primary => registered.is_some(),
            Wanted::Secondary | Wanted::Unchanged => true,
            Wanted::NoRow => false,
        };
        for row in own_rows().filter(|row| !row.is_primary) {
            if nodes.iter().filter(keeps_row).all(|node| node.address != row.address) {
                found.push(Difference::Surplus(row));
            }
        }
    }
    found
}

/// Returns the calls of one transaction that gives the row of this group's primary the address `to`. There are none if
/// the group has no such row, or while a row of another group has that address.
pub(crate) fn move_primary(rows: &[Row], group: CitusGroup, to: &Address) -> Vec<Call> {
    let Some(primary) = primary_row(rows, group) else { return Vec::new() };
    let last = update(primary, to.clone());
    match rows.iter().find(|row| row.address == *to) {
        None => vec![last],
        Some(holder) if holder.is_primary || holder.group != group => Vec::new(),
        Some(holder) if primary.address == placeholder(primary) => {
            vec![update(holder, placeholder(holder)), last]
        }
        Some(holder) => {
            // The primary's row comes first, because only its update ends the sessions that are in the way.
            let first = update(primary, placeholder(primary));
            vec![first, update(holder, primary.address.clone()), last]
        }
    }
}

/// Returns the other calls that are possible now. After one of them the table must be read again.
pub(crate) fn upkeep(rows: &[Row], formation: &Formation) -> Vec<Call> {
    let displaced = rows.iter().filter(|row| is_displaced(row, rows, formation));
    let mut calls: Vec<Call> = displaced.map(|row| update(row, placeholder(row))).collect();
    // A group of which the DCS has no record may be managed by hand.
    let is_up = |row: &Row| {
        let is_at_row = |node: &Node| node.address == row.address;
        formation.get(&row.group).is_none_or(|nodes| primary_node(nodes).is_some_and(is_at_row))
    };
    if rows.iter().any(|row| row.has_metadata && !(row.is_synced && is_up(row))) {
        return calls;
    }
    for difference in differences(rows, formation) {
        match difference {
            Difference::Missing(group, Node { address, wanted }) => {
                let is_free = rows.iter().all(|row| row.address != *address);
                let is_primary = *wanted == Wanted::Primary;
                calls.extend(is_free.then(|| Call::Add {
                    group,
                    address: address.clone(),
                    is_primary,
                }));
            }
            Difference::Surplus(row) => calls.push(Call::Remove { id: row.id }),
            Difference::Moved(..) => {}
        }
    }
    calls
}

/// True if the address of this row has passed to a member of another group, as that of a Pod may.
fn is_displaced(row: &Row, rows: &[Row], formation: &Formation) -> bool {
    let own = formation.get(&row.group).map(Vec::as_slice).unwrap_or_default();
    let needs_address = |node: &Node| {
        node.address == row.address && matches!(node.wanted, Wanted::Primary | Wanted::Secondary)
    };
    let can_move = |node: &Node| !move_primary(rows, row.group, &node.address).is_empty();
    // If the group has no members, its server may still run there, with a wrong group in its file.
    let stays = row.is_primary && (own.is_empty() || primary_node(own).is_some_and(can_move));
    !stays
        && own.iter().all(|node| node.address != row.address)
        && formation.values().flatten().any(needs_address)
}
