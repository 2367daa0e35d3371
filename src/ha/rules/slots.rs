//! The replication slots of this server: one for every other member, so that the WAL it needs is
//! kept, and those that the operator declared permanent.
//!
//! [`record_wanted_slots`] records which members slots are kept for, [`plan`] returns what this server needs for
//! that, and [`status`] what the leader publishes about it.

use crate::rules::repeat_backoff::RepeatBackoff;
use crate::rules::{
    cascade, failover_slots, lasting_slots, retained_rows, slot_loss, unknown_slots,
};
use hathi_dcs::{ClusterView, Lsn, Member, MemberName, Millis, Status};
use hathi_model::archive::limit_slot_position;
use hathi_model::decision::Reason;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus, StandbyStatus};
use hathi_model::rule::Rule;
use hathi_model::settings::{ClusterType, PermanentSlot, PermanentSlotKind};
use hathi_model::slot_conditions::SlotCondition;
use hathi_model::slots::{Slot, SlotOrigin, SlotOrigins, SlotPlan, WantedLogicalSlot};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What this member remembers of its replication slots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SlotState {
    last_wanted: SlotLastWanted,
    /// Position of each slot when this member first observed it as the leader.
    inherited_positions: BTreeMap<String, Lsn>,
    /// The slots that this agent keeps here because a member needed them or an operator declared them.
    managed: BTreeSet<String>,
    /// The origins of the slots here; `None`: the note of the last agent has not been read.
    origins: Option<SlotOrigins>,
    /// For each slot that the agent does not know, since when it has had no reader.
    unknown: unknown_slots::IdleSince,
    /// The logical slots that the running task copies.
    being_copied: Vec<String>,
    /// Restarts of the server to copy each logical slot.
    copies: BTreeMap<String, RepeatBackoff>,
    /// The number of declared logical slots that the leader has not published, and since when it is that number.
    unpublished: (usize, Millis),
}

impl SlotState {
    /// Notes the logical slots that the next task copies.
    pub fn on_copy_started(&mut self, names: &[String]) {
        self.being_copied = names.to_vec();
    }

    /// Notes the end of a copy of logical slots. `restarted`: the server was restarted for them, whether or not they
    /// are usable now.
    pub fn on_copy_ended(&mut self, restarted: bool, now: Millis) {
        for name in self.being_copied.drain(..).filter(|_| restarted) {
            self.copies.entry(name).or_default().record_attempt(now);
        }
    }

    /// Forgets the earlier copies, because a rewind or a new copy of the data has removed every slot.
    pub fn forget_copies(&mut self) {
        self.copies.clear();
    }

    pub fn origins(&self) -> &SlotOrigins {
        const NONE: &SlotOrigins = &SlotOrigins::new();
        self.origins.as_ref().unwrap_or(NONE)
    }

    /// Goes on with the origins that the last agent has noted, and returns those that the next one should find.
    pub fn resume_origins(&mut self, pg: &Observation) -> &mut SlotOrigins {
        let noted = || pg.storage.records.as_ref().map(|note| note.slot_origins.clone());
        self.origins.get_or_insert_with(|| noted().unwrap_or_default())
    }

    /// The names of the slots that this agent does not know.
    pub fn unknown_names(&self) -> Vec<String> {
        self.unknown.keys().cloned().collect()
    }
}

/// The result of [`plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedSlots {
    pub slots: SlotPlan,
    /// Logical slots that the leader has and this standby lacks.
    pub to_copy: Vec<String>,
    /// Number of the other logical slots that this standby will have to copy, once the leader has them.
    unpublished: usize,
    /// Failover slots from this standby's time as a primary.
    pub unsynced: Vec<String>,
    /// Logical slots of this standby whose rows the leader may not keep yet.
    pub unproven: Vec<String>,
    /// Declared slots that are impossible, or not possible now.
    pub remarks: Vec<Reason>,
}

/// True if nothing has to be done. A slot that is only a little behind waits for the next
/// cycle.
pub fn is_plan_done(plan: &SlotPlan, pg: &Observation) -> bool {
    let slot = |name: &str| pg.slots.iter().find(|slot| slot.name == name);
    let physical_done = plan.physical.iter().all(|(name, position)| {
        slot(name).is_some_and(|slot| slot.active || is_at_position(slot, *position))
    });
    let logical_done = plan.logical.iter().all(|(name, wanted)| {
        slot(name).is_some_and(|slot| match (&slot.logical, wanted.position) {
            (Some(has), Some(lsn)) => slot.active || has.confirmed >= Some(lsn) && !slot.expires,
            (Some(_), None) => slot.active || !slot.lost,
            (None, _) => false,
        })
    });
    physical_done
        && logical_done
        && plan.to_convert.is_empty()
        && plan.releases.is_empty()
        && plan.unwanted.iter().all(|name| slot(name).is_none_or(|slot| slot.active))
        && !plan.unwanted.iter().any(|name| plan.outdated.contains(name))
        && !plan.unwanted.iter().any(|name| pg.replication.failover.ready.contains(name))
        && plan.unsynced.is_none()
        && plan.unproven.is_none()
        && plan.synchronized.is_none()
        && !plan.copies_failover_slots
}

/// True if this physical slot keeps the WAL from this position on, and, if it is idle, not more. An idle slot that
/// PostgreSQL 18 would soon invalidate is advanced to the position that it has, because that counts as a use.
fn is_at_position(slot: &Slot, position: Option<Lsn>) -> bool {
    let keeps = slot.logical.is_none() && !slot.lost;
    let idle = position.is_some();
    keeps
        && slot.restart_lsn.is_some_and(|restart| position.is_none_or(|lsn| restart >= lsn))
        && !(idle && slot.expires)
}

/// Last time at which the slot of each member was wanted. The slot is kept for a limited time from
/// then on.
pub type SlotLastWanted = BTreeMap<String, Millis>;

/// Notes which members' slots are kept. The leader keeps the slot of a missing member for
/// `member_slots_ttl`, the other members as long as the leader lists it.
pub fn record_wanted_slots(
    settings: &HaSettings,
    view: &ClusterView,
    state: &mut SlotState,
    now: Millis,
) {
    let last_wanted = &mut state.last_wanted;
    let is_leader = view.leader_name() == Some(&settings.me);
    let mut without_reader = BTreeSet::from([settings.me.slot_name()]);
    let mut with_reader = BTreeSet::new();
    for member in view.members.iter().filter(|member| member.name != settings.me) {
        let slot = member.name.slot_name();
        if may_stream_from_here(settings, view, member) {
            with_reader.insert(slot)
        } else {
            without_reader.insert(slot)
        };
    }
    // A removed member does not come back for its WAL.
    without_reader.extend(view.removed_members().iter().map(MemberName::slot_name));
    // A member that never becomes the leader keeps slots only for members that stream from it.
    let published: BTreeSet<&String> =
        view.status.retain_slots.iter().filter(|_| !never_leads(settings, view)).collect();
    for name in &published {
        let at = last_wanted.entry((*name).clone()).or_insert(now);
        if !is_leader {
            *at = now;
        }
    }
    last_wanted.extend(with_reader.iter().map(|slot| (slot.clone(), now)));
    let leader_lists_slots = !is_leader && !published.is_empty();
    last_wanted.retain(|name, at| {
        let wanted = with_reader.contains(name) || !without_reader.contains(name);
        // The leader's own earlier list must not restart the time.
        let listed = published.contains(name);
        wanted
            && !declares_physical(settings, name)
            && (with_reader.contains(name)
                || listed
                || !leader_lists_slots && is_retained(settings, *at, now))
    });
}

/// True if this member needs none of a leader's slots. A member with the tag `nofailover` leads all the same if it got
/// the tag as the leader, or was promoted by hand.
fn never_leads(settings: &HaSettings, view: &ClusterView) -> bool {
    settings.nofailover && view.leader_name() != Some(&settings.me)
}

/// True if this member may stream from this server.
fn may_stream_from_here(settings: &HaSettings, view: &ClusterView, member: &Member) -> bool {
    let upstream = member.data.replicatefrom();
    let from_me = upstream.as_ref() == Some(&settings.me);
    // Without retention each upstream keeps only the slots of the members that stream from it.
    let reads = if never_leads(settings, view) {
        from_me
    } else if settings.member_slots_ttl == 0 {
        let is_leader = view.leader_name() == Some(&settings.me);
        from_me || (is_leader && cascade::upstream(view, &member.name, upstream.as_ref()).is_none())
    } else {
        true
    };
    reads && !member.data.tag_is_truthy("nostream")
}

fn is_retained(settings: &HaSettings, at: Millis, now: Millis) -> bool {
    let retention_ms = u64::from(settings.member_slots_ttl) * 1000;
    now.since(at) <= if is_mutated(Mutation::SlotGoesWithTheRecord) { 0 } else { retention_ms }
}

/// Plans the slots of this server. `are_unknown_judged`: its unknown slots were already judged since its start.
pub fn plan(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    state: &mut SlotState,
    has_joined: bool,
    are_unknown_judged: bool,
    now: Millis,
) -> PlannedSlots {
    let mut plan = PlannedSlots::default();
    let mut declared = BTreeSet::new();
    if settings.use_slots {
        record_wanted_slots(settings, view, state, now);
        record_inherited_positions(settings, view, pg, &mut state.inherited_positions);
        plan_member_slots(settings, view, &state.last_wanted, now, &mut plan);
        declared = plan_permanent_slots(settings, view, pg, state.resume_origins(pg), &mut plan);
        plan.slots.to_convert = lasting_slots::to_convert(settings, view, pg, state.origins());
        delay_repeated_copies(state, now, &mut plan);
        delay_partial_copy(settings, state, now, &mut plan);
    } else if view.leader_name() == Some(&settings.me)
        || matches!(pg.server, ServerStatus::Primary { .. })
    {
        // Only the removal of its declaration drops the slot of a consumer.
        declared.extend(slot_loss::declared(settings).map(|(name, _)| name.clone()));
    }
    exclude_protected_slots(settings, pg, &mut plan);
    plan.slots.releases =
        retained_rows::rows_to_release(settings, pg, &state.last_wanted, now, &plan.slots);
    let wanted = |name: &String| plan.slots.physical.contains_key(name) || declared.contains(name);
    // Without its declaration, the agent's copy of a failover slot looks like the slot of a former primary.
    let was_declared =
        |name: &String| state.managed.contains(name) && !settings.slots.contains_key(name);
    let is_unwanted = |slot: &&Slot| {
        (!slot.unsynced || was_declared(&slot.name))
            && !wanted(&slot.name)
            && !is_ignored(settings, slot)
    };
    let unwanted = pg.slots.iter().filter(is_unwanted);
    // A slot that this agent kept and that is not wanted any more is dropped at once.
    let (known, unknown): (Vec<&Slot>, Vec<&Slot>) =
        unwanted.partition(|slot| state.managed.contains(&slot.name));
    let mut unwanted: Vec<String> = known.iter().map(|slot| slot.name.clone()).collect();
    // Only with a leader, and after the first cycle, it is known which members need slots.
    if view.leader.is_some() && has_joined && !settings.pause {
        let origins = state.resume_origins(pg).clone();
        let since = &mut state.unknown;
        for slot in unknown_slots::record_idle_times(unknown, since, now) {
            let origin = origins.get(&slot.name).copied();
            let is_due = match settings.unknown_slots_ttl {
                _ if slot.active => false,
                Some(ttl) => unknown_slots::has_expired(ttl, slot, since, are_unknown_judged, now),
                None => unknown_slots::is_left_over(settings, view, pg, slot, origin),
            };
            if is_due {
                unwanted.push(slot.name.clone());
            } else if let Some(ttl) = settings.unknown_slots_ttl {
                plan.remarks
                    .push(Reason::warning(Rule::UnknownSlot, unknown_slots::remark(ttl, slot)));
            }
        }
    } else if settings.pause {
        // An operator may drop or declare a slot meanwhile; the status document must not go on naming it.
        state.unknown.retain(|name, _| unknown.iter().any(|slot| slot.name == *name));
    }
    let managed = &mut state.managed;
    let failover = &pg.replication.failover.ready;
    if let ServerStatus::Primary { .. } = &pg.server {
        let is_obsolete = |name: &&String| managed.contains(*name) && !wanted(name);
        unwanted.extend(failover.iter().filter(is_obsolete).cloned());
    }
    if matches!(pg.server, ServerStatus::Primary { .. } | ServerStatus::Standby(_)) {
        let is_here = |name: &String| pg.slots.iter().any(|slot| slot.name == *name);
        managed.retain(|name| is_here(name) || failover.contains(name));
    }
    managed.extend(plan.slots.physical.keys().cloned().chain(declared));
    if is_source(settings, view, pg) {
        managed.retain(|name| settings.slots.get(name).is_none_or(|it| it.found_on.is_none()));
    }
    record_origins(settings, pg, is_source(settings, view, pg), state);
    plan.slots.unwanted.extend(unwanted);
    if let ServerStatus::Standby(_) = &pg.server {
        let stays = |slot: &Slot| !plan.slots.unwanted.contains(&slot.name);
        let unsynced = pg.slots.iter().filter(|slot| slot.unsynced && !slot.active && stays(slot));
        plan.unsynced = unsynced.map(|slot| slot.name.clone()).collect();
    }
    plan.slots.synchronized =
        failover_slots::wanted_synchronized_slots(settings, view, pg, &plan.slots.unwanted);
    for name in failover_slots::unused_slots_of_users_list(pg) {
        let why = format!(
            "consumers of failover slots wait for {name}, a slot that no standby uses: the configured \
             synchronized_standby_slots names it; without that setting the agent keeps the list itself"
        );
        plan.remarks.push(Reason::warning(Rule::MissingSynchronizedSlot, why));
    }
    plan
}

/// True if consumers create and drop their slots on this server.
fn is_source(settings: &HaSettings, view: &ClusterView, pg: &Observation) -> bool {
    matches!(pg.server, ServerStatus::Primary { .. }) || view.leader_name() == Some(&settings.me)
}

/// Notes how each slot has come here, which decides whether a later agent may drop it.
fn record_origins(settings: &HaSettings, pg: &Observation, is_source: bool, state: &mut SlotState) {
    if !matches!(pg.server, ServerStatus::Primary { .. } | ServerStatus::Standby(_)) {
        return;
    }
    let before = std::mem::take(state.resume_origins(pg));
    let origin = |Slot { name, .. }: &Slot| {
        let origin = match before.get(name) {
            _ if state.managed.contains(name) => SlotOrigin::Agent,
            Some(SlotOrigin::Standby) if !is_source => SlotOrigin::Standby,
            _ if settings.slots.contains_key(name) => SlotOrigin::Primary,
            Some(SlotOrigin::Agent) => SlotOrigin::Agent,
            Some(SlotOrigin::Primary) => SlotOrigin::Primary,
            _ if pg.is_primary => SlotOrigin::Primary,
            Some(SlotOrigin::Standby) | None => SlotOrigin::Standby,
        };
        (name.clone(), origin)
    };
    state.origins = Some(pg.slots.iter().map(origin).collect());
}

/// Notes where each slot was when this member became the leader.
fn record_inherited_positions(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    inherited_positions: &mut BTreeMap<String, Lsn>,
) {
    if view.leader_name() != Some(&settings.me) {
        return inherited_positions.clear();
    }
    inherited_positions.retain(|name, _| view.status.slots.contains_key(name));
    for slot in &pg.slots {
        if let Some(lsn) = slot.position() {
            inherited_positions.entry(slot.name.clone()).or_insert(lsn);
        }
    }
}

/// Plans the physical slots of the other members.
fn plan_member_slots(
    settings: &HaSettings,
    view: &ClusterView,
    last_wanted: &SlotLastWanted,
    now: Millis,
    plan: &mut PlannedSlots,
) {
    let is_leader = view.leader_name() == Some(&settings.me);
    let mut read_here = BTreeSet::new();
    let mut published_by_member = BTreeMap::new();
    let mut wanted: BTreeSet<String> = last_wanted
        .iter()
        .filter(|(_, at)| is_retained(settings, **at, now))
        .map(|(name, _)| name.clone())
        .collect();
    for member in view.members.iter().filter(|member| member.name != settings.me) {
        let slot = member.name.slot_name();
        if member.data.replicatefrom().as_ref() == Some(&settings.me) {
            read_here.insert(slot.clone());
        } else if let Some(lsn) = published_position(view, is_leader, member) {
            published_by_member.insert(slot.clone(), lsn);
        }
        // Even if the slot is declared, the member of that name reads it.
        if declares_physical(settings, &slot) && may_stream_from_here(settings, view, member) {
            wanted.insert(slot);
        }
    }
    for name in wanted {
        // Slots that are read here advance with their readers. The other slots follow the leader's;
        // those of members behind another upstream follow the position that the member publishes.
        // Otherwise their WAL would be kept for ever.
        let published = view.status.slots.get(&name).filter(|_| !is_leader).copied();
        let position = published.max(published_by_member.get(&name).copied());
        let position = position.filter(|_| !read_here.contains(&name));
        // The next primary archives what the leader has not archived.
        let position = position
            .map(|lsn| if is_leader { lsn } else { limit_slot_position(&view.status, lsn) });
        plan.slots.physical.insert(name, position);
    }
}

/// The position that a member itself publishes, if its slot does not advance on the leader: it
/// streams from another member, or the leader is a Patroni before 4.0, which publishes permanent
/// slots only. What is replayed is on the member's disk.
fn published_position(view: &ClusterView, is_leader: bool, member: &Member) -> Option<Lsn> {
    let leader = view.leader_name();
    let cascades =
        cascade::upstream(view, &member.name, member.data.replicatefrom().as_ref()).is_some();
    let version = leader.and_then(|name| view.member(name)?.data.version.clone());
    let major = version.and_then(|text| text.split('.').next()?.parse::<u32>().ok());
    let is_old_patroni = !is_leader && major.is_some_and(|major| major < 4);
    (cascades || is_old_patroni).then(|| member.data.replay_lsn.or(member.data.lsn())).flatten()
}

/// Plans the permanent slots. Returns the names of those that belong here, even if they are not
/// possible now.
fn plan_permanent_slots(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    origins: &SlotOrigins,
    plan: &mut PlannedSlots,
) -> BTreeSet<String> {
    let mut declared = BTreeSet::new();
    let is_primary = matches!(pg.server, ServerStatus::Primary { .. });
    // A primary whose leader key has vanished for a moment must not drop the slots of its consumers.
    let gets_no_slots = never_leads(settings, view) && !is_primary;
    let conditions = slot_loss::judge(settings, view, pg);
    let is_leader = view.leader_name() == Some(&settings.me);
    let mine = settings.me.slot_name();
    for (name, slot) in settings.slots.iter().filter(|(name, _)| **name != mine) {
        if !matches_cluster_type(slot, settings) {
            continue;
        }
        // Version 0.1.0 has stored a slot without a position as 0.
        let published = view.status.slots.get(name).copied().filter(|lsn| *lsn > Lsn(0));
        let existing = pg.slots.iter().find(|slot| slot.name == *name && !slot.unsynced);
        let is_usable = existing.is_some_and(|it| it.logical.is_some() && slot.is(it) && !it.lost);
        // A tag keeps a standby from getting a logical slot, and takes none away: it may be the last one.
        if gets_no_slots && !is_usable {
            continue;
        }
        // The slot of a consumer is dropped only if the cluster has gone back behind it.
        if slot.found_on.is_some()
            && is_source(settings, view, pg)
            && conditions.get(name) != Some(&SlotCondition::Outdated)
        {
            if is_usable {
                plan.slots.physical.remove(name);
            }
            declared.insert(name.clone());
            continue;
        }
        // As a copy it would be advanced, and its own consumer would miss changes.
        if slot.found_on.is_some()
            && existing.is_some()
            && origins.get(name) == Some(&SlotOrigin::Standby)
        {
            let why = format!(
                "the leader's slot {name} has no copy here, because a consumer of this standby has a slot of that name"
            );
            plan.remarks.push(Reason::warning(Rule::SlotConflict, why));
            continue;
        }
        match &slot.kind {
            PermanentSlotKind::Physical => {
                let position = published.filter(|_| !is_leader);
                plan.slots.physical.entry(name.clone()).or_insert(position);
            }
            PermanentSlotKind::Logical { .. }
                if plan.slots.physical.contains_key(name) && !is_usable =>
            {
                let why = format!("the slot {name} is a member's, and not logical");
                plan.remarks.push(Reason::warning(Rule::SlotConflict, why));
            }
            PermanentSlotKind::Logical { database, plugin, failover } => {
                let standby = match &pg.server {
                    ServerStatus::Standby(standby) => Some(standby),
                    ServerStatus::Primary { .. }
                    | ServerStatus::Down
                    | ServerStatus::Starting
                    | ServerStatus::Unresponsive(_) => None,
                };
                plan.slots.physical.remove(name);
                let condition = conditions.get(name).copied();
                if condition == Some(SlotCondition::Outdated) {
                    declared.insert(name.clone());
                    // A standby cannot drop PostgreSQL's copy of a failover slot.
                    let is_failover_slot = pg.replication.failover.ready.contains(name);
                    if pg.slots.iter().any(|it| it.name == *name)
                        || (is_primary && is_failover_slot)
                    {
                        plan.slots.unwanted.push(name.clone());
                        plan.slots.outdated.push(name.clone());
                    }
                    continue;
                }
                if standby.is_some() && !gets_logical_slots(settings, view) {
                    // Nothing protects the rows of this copy, so it stays only until another server has the slot.
                    if is_usable && (is_leader || !slot_loss::is_on_leader(view, name)) {
                        declared.insert(name.clone());
                    }
                    continue;
                }
                declared.insert(name.clone());
                // Even a slot that is there stays out of the plan, because it may be gone when the plan is applied.
                if is_primary && condition.is_some_and(|it| it != SlotCondition::Accepted) {
                    continue;
                }
                if failover_slots::is_synchronized(view, pg, name) {
                    // PostgreSQL copies it only if no slot of that name is here.
                    let copied = |slot: &&Slot| slot.name == *name && !slot.unsynced;
                    plan.slots
                        .unwanted
                        .extend(pg.slots.iter().filter(copied).map(|slot| slot.name.clone()));
                    continue;
                }
                if existing.is_some_and(|existing| !slot.is(existing)) {
                    // A later cycle that finds it gone creates it again.
                    plan.slots.unwanted.push(name.clone());
                    continue;
                }
                let wanted = |position| WantedLogicalSlot {
                    database: database.clone(),
                    plugin: plugin.clone(),
                    failover: *failover && failover_slots::are_supported_by_members(view),
                    position,
                };
                match (standby, published) {
                    (None, _) if is_primary => {
                        plan.slots.logical.insert(name.clone(), wanted(None));
                    }
                    (None, _) => {}
                    // Without a published position it is unknown where the slot should start.
                    (Some(_), None) => plan.unpublished += usize::from(existing.is_none()),
                    (Some(standby), Some(lsn)) => {
                        if let Some(existing) = existing.filter(|slot| !slot.lost) {
                            let safe_with =
                                existing.logical.as_ref().and_then(|it| it.safe_with.as_ref());
                            if !is_leader && safe_with != view.leader_name() {
                                plan.unproven.push(name.clone());
                            }
                            let replayed = standby.replayed.unwrap_or_default();
                            let passes = is_mutated(Mutation::SlotPassesItsConsumer);
                            let position = match shared_wal_end(view, is_leader, standby) {
                                _ if passes => replayed,
                                Some(end) => lsn.min(end),
                                None => existing.position().unwrap_or_default(),
                            };
                            plan.slots.logical.insert(name.clone(), wanted(Some(position)));
                        } else if !is_leader {
                            plan.to_copy.push(name.clone());
                        }
                    }
                }
            }
        }
    }
    declared
}

/// Returns the end of the WAL that this standby shares with the writer of `/status`; `None`: unknown.
/// Positions in `/status` have no timeline. A position in the lost WAL of a former leader would move
/// a logical slot past rows that its consumer never received.
fn shared_wal_end(view: &ClusterView, is_leader: bool, standby: &StandbyStatus) -> Option<Lsn> {
    let leader = view.leader_name().filter(|_| !is_leader)?;
    let timeline = view.member(leader).and_then(|member| member.data.timeline);
    let follows = timeline.map_or(standby.streaming, |it| it == standby.timeline);
    let replayed = standby.replayed.filter(|_| follows)?;
    // If `/status` is still the former leader's, this entry is what the new leader had received.
    let of_leader = view.status.slots.get(&leader.slot_name());
    Some(of_leader.map_or(replayed, |lsn| replayed.min(*lsn)))
}

/// Delays a copy while the leader still creates other slots, so that one restart serves for all. A slot that cannot be
/// created delays it only once.
fn delay_partial_copy(
    settings: &HaSettings,
    state: &mut SlotState,
    now: Millis,
    plan: &mut PlannedSlots,
) {
    if state.unpublished.0 != plan.unpublished {
        state.unpublished = (plan.unpublished, now);
    }
    let (count, since) = state.unpublished;
    if count > 0
        && !plan.to_copy.is_empty()
        && now.since(since) < 2 * settings.timing.loop_wait_ms()
    {
        plan.to_copy.clear();
        let why = format!("the copy of logical slots waits for {count} more that the leader lacks");
        plan.remarks.push(Reason::new(Rule::AwaitsLeadersSlots, why));
    }
}

/// Delays repeated copies of a logical slot. Each copy is a restart, and a slot that became
/// unusable again waits longer each time, whatever the reason.
fn delay_repeated_copies(state: &SlotState, now: Millis, plan: &mut PlannedSlots) {
    let remarks = &mut plan.remarks;
    plan.to_copy.retain(|name| {
        let copied = state.copies.get(name).copied().unwrap_or_default();
        let remaining_ms = copied.next_allowed_at(0).since(now);
        if remaining_ms > 0 {
            let (times, seconds) = (copied.attempts(), remaining_ms.div_ceil(1000));
            let why = format!(
                "the slot {name} was copied from the leader and is unusable again ({times} times): not copied \
                 before {seconds} s have passed"
            );
            remarks.push(Reason::new(Rule::UnusableSlotCopy, why));
        }
        remaining_ms == 0
    });
}

/// Removes slots from the plan that must be left alone. A slot that `ignore_slots` names is neither
/// dropped nor created again. In a pause that is also true for a slot whose reader may come back.
fn exclude_protected_slots(settings: &HaSettings, pg: &Observation, plan: &mut PlannedSlots) {
    for slot in &pg.slots {
        let ignored = is_ignored(settings, slot);
        if !ignored && !settings.pause {
            continue;
        }
        let is_broken = slot.lost || slot.restart_lsn.is_none();
        if slot.logical.is_some() || (ignored && is_broken) {
            plan.slots.physical.remove(&slot.name);
        }
        if slot.logical.is_none() || slot.lost {
            plan.slots.logical.remove(&slot.name);
        }
        plan.slots.unwanted.retain(|name| *name != slot.name);
    }
}

pub(super) fn is_ignored(settings: &HaSettings, slot: &Slot) -> bool {
    settings.ignore_slots.iter().any(|ignored| ignored.matches(slot))
}

/// True if a physical slot of this name is declared for this kind of cluster. Then it is not a
/// member's slot, whichever server reads it, and it is dropped with its declaration.
fn declares_physical(settings: &HaSettings, name: &str) -> bool {
    let declared = settings.slots.get(name).filter(|slot| matches_cluster_type(slot, settings));
    declared.is_some_and(|slot| slot.kind == PermanentSlotKind::Physical)
}

/// True if the slot belongs to this kind of cluster. A standby cluster has physical slots only.
fn matches_cluster_type(slot: &PermanentSlot, settings: &HaSettings) -> bool {
    let standby = settings.standby_cluster.is_some();
    let logical = matches!(slot.kind, PermanentSlotKind::Logical { .. });
    match (slot.cluster_type, standby) {
        (_, true) if logical => false,
        (None, _) | (Some(ClusterType::Primary), false) | (Some(ClusterType::Standby), true) => {
            true
        }
        (Some(ClusterType::Primary), true) | (Some(ClusterType::Standby), false) => false,
    }
}

/// True if this standby gets logical slots. Every server from here up to the leader must stream:
/// without a stream the catalog rows that the slots need would not be protected.
fn gets_logical_slots(settings: &HaSettings, view: &ClusterView) -> bool {
    if settings.nostream {
        return false;
    }
    let mut upstream = settings.replicatefrom.clone();
    let mut visited: Vec<MemberName> = vec![settings.me.clone()];
    while let Some(name) = upstream {
        if visited.contains(&name) {
            return false;
        }
        let Some(member) = view.member(&name) else { return true };
        if member.data.tag_is_truthy("nostream") {
            return false;
        }
        upstream = member.data.replicatefrom();
        visited.push(name);
    }
    true
}

/// Builds the `/status` that the leader writes: its position, its slots, and the names of the
/// members' slots that are kept. `None`: the position is unknown.
pub fn status(
    settings: &HaSettings,
    view: &ClusterView,
    pg: &Observation,
    state: &SlotState,
    now: Millis,
) -> Option<Status> {
    let last_wanted = &state.last_wanted;
    let lsn = match &pg.server {
        ServerStatus::Primary { lsn, .. } => *lsn,
        ServerStatus::Standby(standby) if settings.standby_cluster.is_some() => standby.lsn(),
        ServerStatus::Standby(_)
        | ServerStatus::Down
        | ServerStatus::Starting
        | ServerStatus::Unresponsive(_) => return None,
    };
    if !settings.use_slots {
        return Some(Status { optime: lsn, ..Status::default() });
    }
    let is_permanent = |slot: &Slot| {
        let declared = settings.slots.get(&slot.name);
        declared
            .is_some_and(|declared| matches_cluster_type(declared, settings) && declared.is(slot))
    };
    let retained = settings.member_slots_ttl > 0;
    let is_member = |name: &String| {
        retained && last_wanted.get(name).is_some_and(|at| is_retained(settings, *at, now))
    };
    // On a recent copy a member's slot begins after the WAL that the member needs. The standbys may
    // still have that WAL, so the published position stays until the slot is read or moves.
    let position = |slot: &Slot| {
        let local_lsn = slot.position()?;
        let has_moved =
            state.inherited_positions.get(&slot.name).is_some_and(|at| *at != local_lsn);
        let is_unconfirmed = is_member(&slot.name) && !slot.active && !has_moved;
        let published = view.status.slots.get(&slot.name).filter(|_| is_unconfirmed);
        Some(published.map_or(local_lsn, |lsn| local_lsn.min(*lsn)))
    };
    // A lost slot is left out: a standby would copy it, or advance its own slot to a position
    // without WAL.
    let mut slots: BTreeMap<String, Lsn> = pg
        .slots
        .iter()
        .filter(|slot| !slot.lost && (is_member(&slot.name) || is_permanent(slot)))
        .filter_map(|slot| Some((slot.name.clone(), position(slot)?)))
        .collect();
    slots.extend(slot_loss::unrecorded_positions(settings, view, pg));
    if !retained {
        return Some(Status { optime: lsn, slots, ..Status::default() });
    }
    let mine = settings.me.slot_name();
    slots.insert(mine.clone(), lsn);
    let mut retain_slots: BTreeSet<String> =
        last_wanted.keys().filter(|name| is_member(name)).cloned().collect();
    retain_slots.insert(mine);
    let retain_slots = retain_slots.into_iter().filter(|name| !declares_physical(settings, name));
    Some(Status { optime: lsn, slots, retain_slots: retain_slots.collect(), ..Status::default() })
}
