//! Failover slots: logical slots that PostgreSQL 17 and later copy from the primary to the standbys
//! themselves, or else the agents if they are declared.
//!
//! After a failover a consumer continues from its own position. If it had received more than the
//! new primary has, it would miss the changes that follow. So a primary sends changes only after
//! the standbys that `synchronized_standby_slots` lists have them. A listed standby that is gone
//! holds up every consumer.

use crate::rules::standby_names::{StandbyNames, member_of};
use crate::rules::sync;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::collections::BTreeSet;

/// Returns the value that `synchronized_standby_slots` should get; `None`: it is right, or it is not
/// the agent's.
///
/// It lists the slots of the members that may take over: with synchronous replication those that
/// `/sync` names or is about to name, otherwise those that stream.
/// It leaves out the `unwanted` slots, which are about to be dropped. Without
/// failover slots the list is empty. A standby needs none: its configuration is written without the parameter.
pub fn wanted_synchronized_slots(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    unwanted: &[String],
) -> Option<BTreeSet<String>> {
    let failover = &pg.replication.failover;
    let leads = view.leader_name() == Some(&settings.me);
    if !leads || failover.is_set_by_operator || !matches!(pg.server, ServerStatus::Primary { .. }) {
        return None;
    }
    let wanted = if !has_failover_slot(pg) {
        BTreeSet::new()
    } else {
        let stays = |slot: &String| is_usable(pg, slot) && !unwanted.contains(slot);
        let successors = slots_of_successors(settings, view, pg).into_iter();
        successors.chain(slots_of_named_standbys(settings, pg)).filter(stays).collect()
    };
    let in_force: BTreeSet<String> = failover.waits_for.iter().cloned().collect();
    let wanted =
        if is_mutated(Mutation::AbsentStandbyStaysListed) { &wanted | &in_force } else { wanted };
    (wanted != in_force).then_some(wanted)
}

/// Returns the list in force with the slots of the standbys that commits wait for; `None`: it has them, or needs none.
/// Such a standby enters `/sync` without a further change of the list.
pub fn extended_synchronized_slots(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
) -> Option<BTreeSet<String>> {
    let named = &wanted_synchronized_slots(settings, view, pg, &[])?
        & &slots_of_named_standbys(settings, pg);
    let in_force = pg
        .replication
        .failover
        .waits_for
        .iter()
        .filter(|slot| is_usable(pg, slot))
        .cloned()
        .collect();
    (!named.is_subset(&in_force)).then(|| &named | &in_force)
}

/// Returns the slots of the members that the agent has put into `synchronous_standby_names`.
fn slots_of_named_standbys(settings: &HaSettings, pg: &Observation) -> BTreeSet<String> {
    let StandbyNames::List { names, .. } = StandbyNames::parse(&pg.replication.names) else {
        return BTreeSet::new();
    };
    let named = names.iter().filter(|_| sync::is_requested(settings));
    named.map(|name| member_of(name).slot_name()).collect()
}

/// Returns the slots that `synchronized_standby_slots` should list when this standby is promoted, whether or not they
/// exist; `None`: the server has no failover slots, or the list is not the agent's.
pub fn first_synchronized_slots(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
) -> Option<BTreeSet<String>> {
    let failover = &pg.replication.failover;
    // The slot of a former primary is no copy, and yet it serves its consumer after the promotion.
    let has_slot = has_failover_slot(pg) || pg.slots.iter().any(|it| it.unsynced && !it.lost);
    let is_needed = settings.use_slots && !failover.is_set_by_operator && has_slot;
    is_needed.then(|| slots_of_successors(settings, view, pg))
}

/// True if a consumer would wait for `synchronized_standby_slots` on this server.
fn has_failover_slot(pg: &Observation) -> bool {
    let has_copied_one = pg.slots.iter().any(|slot| slot.waits_for_standbys && !slot.lost);
    !pg.replication.failover.ready.is_empty()
        || has_copied_one && !is_mutated(Mutation::CopiedSlotsDoNotWait)
}

/// False beside Patroni, which neither publishes nor copies a failover slot.
pub fn are_supported_by_members(view: &ClusterView) -> bool {
    view.members.iter().all(|it| it.data.agent.is_some())
}

/// True if this server has the slot, and PostgreSQL has not invalidated it.
pub fn is_usable(pg: &Observation, slot: &str) -> bool {
    pg.slots.iter().any(|existing| existing.name == slot && !existing.lost)
}

fn slots_of_successors(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
) -> BTreeSet<String> {
    let streams = |member: &&Member| {
        let slot = member.name.slot_name();
        // A copy reads the slot of its member, too, and confirms only whole segments.
        let mut senders =
            pg.replication.senders.iter().filter(|it| it.name.as_str() != "pg_basebackup");
        senders.any(|sender| sender.streaming && sender.slot.as_ref() == Some(&slot))
    };
    let successors: Vec<&MemberName> = match sync::active_record(settings, view) {
        // A member that `/sync` names may lead even if it has neither a stream nor a record at this moment. If it has the
        // tag `nofailover`, another member may lead with no more than its WAL.
        Some(record) => record.value.voters.iter().chain(&record.value.leader).collect(),
        None => {
            let candidates = view.members.iter().filter(|member| !member.data.nofailover());
            candidates.filter(streams).map(|member| &member.name).collect()
        }
    };
    let others = successors.into_iter().filter(|name| !sync::is_same_name(name, &settings.me));
    others.map(MemberName::slot_name).collect()
}

/// Returns the slots in an operator's own `synchronized_standby_slots` that no standby uses now.
/// Consumers of failover slots wait for them.
pub fn unused_slots_of_users_list(pg: &Observation) -> Vec<&str> {
    let failover = &pg.replication.failover;
    let is_primary = matches!(pg.server, ServerStatus::Primary { .. });
    if !is_primary || !failover.is_set_by_operator || !has_failover_slot(pg) {
        return Vec::new();
    }
    let is_used = |name: &str| pg.slots.iter().any(|slot| slot.name == name && slot.active);
    failover.waits_for.iter().map(String::as_str).filter(|name| !is_used(name)).collect()
}

/// True if PostgreSQL itself brings this declared slot to the standbys, or will: it is a failover slot
/// here or on the leader.
pub fn is_synchronized(view: &ClusterView, pg: &Observation, name: &str) -> bool {
    let leader = view.leader_name().and_then(|leader| view.member(leader));
    // Without PostgreSQL's copies, the agent's old one is better than none.
    let gets_copies =
        matches!(pg.server, ServerStatus::Standby(_)) && !pg.replication.failover.is_copying_off;
    let has = |slots: &[String]| slots.iter().any(|slot| slot == name);
    has(&pg.replication.failover.ready)
        || gets_copies && leader.is_some_and(|leader| has(&leader.data.failover_slots))
}

/// True if this standby lacks failover slots of the leader.
pub fn lacks_slots_of_leader(settings: &HaSettings, view: &ClusterView, pg: &Observation) -> bool {
    let leader = view.leader_name().filter(|leader| **leader != settings.me);
    let slots = leader.and_then(|leader| view.member(leader)).map(|it| &it.data.failover_slots);
    let ready = &pg.replication.failover.ready;
    matches!(pg.server, ServerStatus::Standby(_))
        && slots.is_some_and(|slots| slots.iter().any(|slot| !ready.contains(slot)))
}

/// Names these slots with their consumers: `cdc (read by warehouse), audit`.
pub fn describe_with_consumers(pg: &Observation, slots: &[String]) -> String {
    let named = slots.iter().map(|slot| {
        let mut senders = pg.replication.senders.iter();
        match senders.find(|sender| sender.slot.as_ref() == Some(slot)) {
            Some(sender) => format!("{slot} (read by {})", sender.name),
            None => slot.clone(),
        }
    });
    named.collect::<Vec<_>>().join(", ")
}
