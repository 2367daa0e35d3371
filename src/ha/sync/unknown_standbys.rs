//! Connections with the name of a member that come from another standby.
//!
//! `synchronous_standby_names` contains nothing but names. If two standbys connect with the same
//! name, PostgreSQL accepts the confirmation of either, and `/sync` would promise that the member
//! has what only the other standby received. The usual case is the leader of a standby cluster
//! elsewhere whose machines have the same names.
//!
//! Such a member is no synchronous standby until it streams under its alias. The primary asks for
//! the alias in its own member record, and commits then wait for the alias. Patroni members do not
//! know aliases.

use crate::context::Cycle;
use crate::rules::sync::is_same_name;
use hathi_dcs::{ClusterView, MemberName};
use hathi_model::observation::{Observation, WalSender};
use hathi_model::rule::Rule;

/// The connections that PostgreSQL may take for this member's, but that are, or may be, another
/// standby's.
///
/// Only a streaming connection can confirm anything, and only then is its slot certain: while a
/// member connects, it has no slot for a moment.
///
/// A member uses the slot that is kept for it. If it has none, two connections cannot be told
/// apart.
pub fn foreign_senders<'a>(pg: &'a Observation, member: &MemberName) -> Vec<&'a WalSender> {
    let slot = member.slot_name();
    let has_slot = pg.slots.iter().any(|existing| existing.name == slot);
    let streaming = || pg.replication.senders.iter().filter(|sender| sender.streaming);
    let named = || streaming().filter(|sender| is_same_name(&sender.name, member));
    let several = named().count() > 1;
    let is_other = |sender: &&WalSender| match &sender.slot {
        Some(used) => *used != slot,
        None => has_slot || several,
    };
    if named().any(|sender| sender.alias) {
        return Vec::new();
    }
    named().filter(is_other).collect()
}

/// True if the confirmations of this connection count for the member. A connection under the plain
/// name does not count while the member streams under its alias.
pub fn counts_for_member(pg: &Observation, sender: &WalSender) -> bool {
    let mut all = pg.replication.senders.iter().filter(|other| other.streaming);
    sender.alias || !all.any(|other| other.alias && is_same_name(&other.name, &sender.name))
}

/// Says why a confirmation under this name would prove nothing about the member. New members with such a name do not
/// start, but Patroni accepts it.
pub fn name_defect(view: &ClusterView, name: &MemberName) -> Option<&'static str> {
    // PostgreSQL cuts the other name too.
    let cut =
        |other: &MemberName| MemberName::from(other.as_str().get(..63).unwrap_or(other.as_str()));
    let mut others = view.members.iter().map(|it| &it.name).filter(|other| *other != name);
    let is_confused = others.any(|other| is_same_name(&cut(other), name));
    name.defect().or(is_confused.then_some("is the same to PostgreSQL as that of another member"))
}

/// Notes and reports which members cannot be synchronous standbys because of their names.
pub fn report_duplicate_names(cycle: &mut Cycle<'_>) {
    let mut lines = Vec::new();
    for member in cycle.view.members.iter().filter(|member| member.name != cycle.settings.me) {
        if let Some(defect) = name_defect(&cycle.view, &member.name) {
            let name = &member.name;
            lines
                .push(format!("{name} is not a synchronous standby: its name {defect}; rename it"));
        }
        let strangers = foreign_senders(&cycle.pg, &member.name);
        if strangers.is_empty() {
            continue;
        }
        let from: Vec<&str> =
            strangers.iter().map(|it| it.address.as_deref().unwrap_or("this machine")).collect();
        lines.push(format!(
            "{name} is not a synchronous standby now: a standby at {from} replicates under its name and not by its \
             slot {slot}, and PostgreSQL cannot tell them apart; give that one another application_name",
            name = member.name,
            from = from.join(", "),
            slot = member.name.slot_name(),
        ));
        if !cycle.loop_state.sync.duplicate_names.contains(&member.name) {
            cycle.loop_state.sync.duplicate_names.push(member.name.clone());
        }
    }
    for line in lines {
        cycle.add_warning(Rule::DuplicateStandbyName, line);
    }
}
