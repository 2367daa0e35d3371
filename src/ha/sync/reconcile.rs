//! The leader's part of a cycle: brings `/sync` and `synchronous_standby_names` to the wanted
//! state. It makes one change after the other, and each leaves a safe state.

use crate::context::Cycle;
use crate::freshness;
use crate::loop_state::sync::SyncTracking;
use crate::rules::failover_slots::extended_synchronized_slots;
use crate::rules::standby_names::{PLACEHOLDER, StandbyNames};
use crate::rules::sync::{is_configured, is_excluded_by_site, is_requested, is_same_name};
use crate::sync::quorum::{QuorumState, may_keep_voters};
use crate::sync::snapshot::{SyncChange, SyncSnapshot};
use crate::sync::{absent_standbys, candidates, detachment, proof, unknown_standbys};
use hathi_dcs::{DcsError, Expect, Lsn, Member, MemberName, Millis, State, SyncState};
use hathi_model::fast_failover::stall_limit_ms;
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::slots::SlotPlan;

/// Time limit for one change of the names to be in force.
const NAMES_LIMIT_MS: u64 = 3_000;
/// More changes than any state needs. If the standbys change meanwhile, the next cycle goes on.
const MAX_CHANGES: u32 = 12;
/// Time in milliseconds after a promotion or a start in which a primary that has some standbys waits for the others.
const FURTHER_STANDBYS_MS: u64 = 3_000;

/// Runs one pass of a primary that owns the leader lock. Returns when the next cycle should begin,
/// if there is something to wait for.
pub async fn run(cycle: &mut Cycle<'_>) -> Option<Millis> {
    if !is_requested(&cycle.settings) {
        return disable_synchronous_mode(cycle).await;
    }
    cycle.loop_state.sync.is_user_value_restored = false;
    // A standby may have connected while this cycle waited for the DCS.
    if freshness::is_server_observation_old(cycle)
        && candidates::choose(&cycle.settings, &cycle.view, &cycle.pg, &[]).is_empty()
        && !proof::stands_alone(&cycle.view, cycle.my_name())
        && freshness::ensure_fresh(cycle).await.is_some()
    {
        return Some(cycle.now());
    }
    unknown_standbys::report_duplicate_names(cycle);
    // In a long outage of the DCS the records of the standbys have expired with that of this member.
    let has_senders = cycle.pg.replication.senders.iter().any(|sender| sender.streaming);
    if has_senders && cycle.view.member(cycle.my_name()).is_none() {
        cycle.loop_state.sync.promoted_at = Some(cycle.now());
    }
    let silent = absent_standbys::find_silent(cycle);
    let is_alone = candidates::choose(&cycle.settings, &cycle.view, &cycle.pg, &silent).is_empty();
    if is_alone {
        absent_standbys::report_backlogs(cycle);
    }
    if is_alone && cycle.settings.synchronous.strict {
        // Scripts search for these words.
        let line = "No active replication connections from Patroni members and synchronous_mode_strict is \
                    requested: commits wait for a standby";
        cycle.add_warning(Rule::CommitsWait, line);
    }
    let started_at = cycle.now();
    let timing = cycle.settings.timing;
    let end = started_at.plus(timing.loop_wait_ms().min(timing.ttl_ms() / 4));
    // A new agent or a new postmaster gets one attempt at the proof before the voters are given up.
    let has_unproven_voters = |cycle: &Cycle<'_>| {
        proof::is_missing(&cycle.pg) && !proof::stands_alone(&cycle.view, cycle.my_name())
    };
    if cycle.loop_state.sync.is_change_pending || has_unproven_voters(cycle) {
        let again = cycle.pg.replication.names.clone();
        if !apply_names(cycle, &again).await && !has_unproven_voters(cycle) {
            return Some(cycle.now().plus(500));
        }
    }
    let mut read_once = false;
    for _ in 0..MAX_CHANGES {
        let ServerStatus::Primary { lsn, .. } = cycle.pg.server else { return None };
        if detachment::successor(cycle).is_some() {
            return Some(cycle.now());
        }
        record_wal_mark(cycle, lsn);
        if cycle.now() > end || cycle.is_lease_running_out() {
            cycle.add_reason(Rule::SyncPostponed, "the changes take longer than a cycle may");
            return Some(cycle.now().plus(200));
        }
        let mark = cycle.loop_state.sync.mark;
        let Ok(snapshot) = SyncSnapshot::of(&cycle.settings, &cycle.view, &cycle.pg, mark, &silent)
        else {
            let why = "more members than synchronous replication can manage";
            cycle.add_reason(Rule::TooManyMembers, why);
            return None;
        };
        if !has_unproven_voters(cycle) && awaits_standbys_after_promotion(cycle, &snapshot).await {
            return Some(cycle.now().plus(500));
        }
        let mut change = snapshot.next(&cycle.settings);
        if proof::is_missing(&cycle.pg) {
            cycle.add_reason(Rule::UnprovenNames, proof::UNPROVEN);
            let Some(allowed) = proof::restrict(cycle, change) else {
                return Some(cycle.now().plus(500));
            };
            change = allowed;
        }
        // The next reload must not bring names for which the new record does not hold.
        if matches!(&change, SyncChange::Record(record) if !record.voters.is_empty())
            && !cycle.loop_state.sync.has_applied_names
        {
            if !apply_names(cycle, &cycle.pg.replication.names.clone()).await {
                return Some(cycle.now().plus(500));
            }
            continue;
        }
        match change {
            SyncChange::Record(record) => match write_record(cycle, &record).await {
                Ok(()) => {}
                Err(DcsError::Conflict { .. }) if !read_once => {
                    read_once = true; // A refused write is repeated only once in a cycle.
                    // If another leader has written the conflicting value, `/sync` is no longer this
                    // member's. (INV-12)
                    if !cycle.reload_view().await
                        || cycle.view.leader_name() != Some(cycle.my_name())
                    {
                        return Some(cycle.now().plus(500));
                    }
                }
                Err(error) => {
                    let why = format!("/sync was not written: {error}");
                    cycle.add_reason(Rule::SyncPostponed, why);
                    return Some(cycle.now().plus(500));
                }
            },
            SyncChange::Names(names) => {
                if !change_names(cycle, &names).await {
                    return Some(cycle.now().plus(500));
                }
            }
            SyncChange::Wait => return Some(wait_for_standby(cycle, &snapshot)),
            SyncChange::Done => {
                cycle.loop_state.sync.waiting_since = None;
                let QuorumState { sync, num, .. } = snapshot.state;
                let names = snapshot.wanted_names(&cycle.settings, sync, num);
                let text = names.to_text();
                if StandbyNames::parse(&cycle.pg.replication.names).to_text() == text {
                    return None;
                }
                // The same standbys with another method, or `*` for no standby.
                if !change_names(cycle, &names).await {
                    return Some(cycle.now().plus(500));
                }
            }
        }
    }
    Some(cycle.now().plus(200))
}

/// True while the standbys still connect after a promotion or a start. Until then nothing is taken back.
async fn awaits_standbys_after_promotion(cycle: &mut Cycle<'_>, snapshot: &SyncSnapshot) -> bool {
    let now = cycle.now();
    let loop_wait = cycle.settings.timing.loop_wait_ms();
    let longest =
        stall_limit_ms(&cycle.settings, &cycle.view).map_or(loop_wait, |it| it.min(loop_wait));
    let began_at = cycle.loop_state.sync.promoted_at.unwrap_or_default().max(cycle.pg.state_since);
    let (state, facts) = (snapshot.state, snapshot.facts);
    let limit = match facts.active.len() {
        0 => longest,
        // The count can only fall under a `/sync` that needs more votes. If the former leader is dead, one of them is that
        // of this primary, and its death would leave the cluster without a leader.
        connected if connected < state.num.min(facts.wanted) && may_keep_voters(state, facts) => {
            longest.min(FURTHER_STANDBYS_MS)
        }
        _ => 0,
    };
    if now.since(began_at) >= limit {
        cycle.loop_state.sync.not_awaited.clear();
        cycle.loop_state.sync.replay_samples.clear();
        return false;
    }
    let expected = expected_standbys(cycle, snapshot);
    if state.leader != state.me || expected.is_empty() {
        return false;
    }
    if !cycle.settings.synchronous.strict && absent_standbys::are_all_late(cycle, &expected).await {
        cycle.loop_state.sync.not_awaited.extend(expected);
        return false;
    }
    cycle.add_reason(Rule::AwaitsStandbys, "the standbys have not connected yet");
    true
}

/// Returns the members whose connection would end the wait of the commits: the named ones, and those that may replace them.
fn expected_standbys(cycle: &Cycle<'_>, snapshot: &SyncSnapshot) -> Vec<MemberName> {
    let (settings, view, tracking) = (&cycle.settings, &cycle.view, &cycle.loop_state.sync);
    let has = |all: &[MemberName], name: &MemberName| all.iter().any(|it| is_same_name(it, name));
    let mut expected = snapshot.directory.names(snapshot.state.sync.without(snapshot.facts.unfit));
    // A removed member never connects, so commits would wait in vain.
    let removed = view.removed_members();
    expected.retain(|name| !has(&removed, name));
    if expected.is_empty() {
        return expected;
    }
    for Member { name, data } in &view.members {
        let may_be_chosen = *name != settings.me
            && data.fitness().to_confirm().is_ok()
            && !view.is_gone(name)
            && !is_excluded_by_site(settings, view, settings.site.as_deref(), name);
        if may_be_chosen && !has(&expected, name) {
            expected.push(name.clone());
        }
    }
    let (silent, active) =
        (tracking.silent_standbys(), snapshot.directory.names(snapshot.facts.active));
    expected
        .retain(|name| ![&tracking.not_awaited, &silent, &active].iter().any(|it| has(it, name)));
    expected
        .retain(|name| view.member(name).and_then(|it| it.data.state).is_none_or(may_connect_soon));
    expected
}

/// False if a member in this state has no server that could stream in a moment. The agent starts one that is stopped.
fn may_connect_soon(state: State) -> bool {
    use State::*;
    match state {
        Running | Starting | Restarting | Stopping | Stopped | Crashed => true,
        StartFailed
        | RestartFailed
        | StopFailed
        | CreatingReplica
        | Initdb
        | InitdbFailed
        | CustomBootstrap
        | CustomBootstrapFailed
        | BootstrapStarting => false,
    }
}

/// Notes the end of the WAL when the names change: all commits confirmed before end there.
fn record_wal_mark(cycle: &mut Cycle<'_>, lsn: Lsn) {
    let tracking = &mut cycle.loop_state.sync;
    if proof::is_missing(&cycle.pg) {
        // Commits that have not waited may follow.
        tracking.names = None;
    } else if tracking.names.as_ref() != Some(&cycle.pg.replication.names) {
        tracking.names = Some(cycle.pg.replication.names.clone());
        tracking.mark = lsn;
    }
}

/// Returns when to check a standby again that has to catch up: soon at first, then less often.
fn wait_for_standby(cycle: &mut Cycle<'_>, snapshot: &SyncSnapshot) -> Millis {
    let now = cycle.now();
    let since = *cycle.loop_state.sync.waiting_since.get_or_insert(now);
    let missing = snapshot.facts.active.without(snapshot.facts.confirmed);
    let names = snapshot.directory.names(missing);
    let names: Vec<&str> = names.iter().map(MemberName::as_str).collect();
    let why = format!("waiting for {} to catch up", names.join(", "));
    cycle.add_reason(Rule::StandbyCatchesUp, why);
    now.plus((now.since(since) / 2).clamp(100, 2_000))
}

/// Writes `/sync`, if it is still the one that was read, and was read under this member's lock. (INV-12)
pub(crate) async fn write_record(
    cycle: &mut Cycle<'_>,
    record: &SyncState,
) -> Result<(), DcsError> {
    if cycle.has_lock_ended() {
        let holder = cycle.view.leader_name().filter(|name| *name != cycle.my_name()).cloned();
        return Err(DcsError::NotOwner { holder });
    }
    let expect = match &cycle.view.sync {
        Some(stored) => Expect::Version(stored.version),
        None => Expect::Absent,
    };
    let by = cycle.begin_write();
    let version = cycle.ports.dcs.write_sync(record, expect, by).await?;
    cycle.add_reason(Rule::SyncWritten, format!("/sync is now {}", record.to_wire()));
    cycle.set_sync_record(Some((record.clone(), version)));
    Ok(())
}

async fn change_names(cycle: &mut Cycle<'_>, names: &StandbyNames) -> bool {
    let text = names.to_text();
    if !apply_names(cycle, &text).await {
        return false;
    }
    cycle.add_reason(Rule::SyncNames, format!("synchronous_standby_names is now '{text}'"));
    true
}

/// Applies `synchronous_standby_names`, and observes PostgreSQL afterwards. Only after this do
/// commits wait for no other names; the observation shows whether they wait at all.
pub(super) async fn apply_names(cycle: &mut Cycle<'_>, text: &str) -> bool {
    cycle.loop_state.sync.is_change_pending = true;
    let by = cycle.deadline(NAMES_LIMIT_MS);
    if let Err(error) = cycle.ports.postgres.set_sync_names(Some(text), by).await {
        cycle.add_reason(Rule::SyncNames, format!("synchronous_standby_names '{text}': {error}"));
        return false;
    }
    cycle.observe_again().await;
    hold_back_consumers(cycle).await;
    let in_force = match &cycle.pg.server {
        ServerStatus::Primary { .. } => cycle.pg.replication.names == text,
        ServerStatus::Standby(_) => true,
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => false,
    };
    if in_force {
        cycle.loop_state.sync.is_change_pending = false;
        cycle.loop_state.sync.has_applied_names = true;
        // The names are reset even if their text is unchanged: the commits confirmed before end here.
        cycle.loop_state.sync.names = None;
    }
    in_force
}

/// Makes the consumers of failover slots wait for a newly named standby too. The standby enters `/sync` when it has the WAL
/// up to the next observation, and so with all that a consumer has received without it. A failure must not keep commits
/// waiting for a dead standby, so it is left to the end of the cycle.
async fn hold_back_consumers(cycle: &mut Cycle<'_>) {
    let Some(slots) = extended_synchronized_slots(&cycle.settings, &cycle.view, &cycle.pg) else {
        return;
    };
    let plan = SlotPlan { synchronized: Some(slots), ..SlotPlan::default() };
    if let Err(error) = cycle.ports.postgres.set_slots(&plan, cycle.deadline(1_000)).await {
        let why = format!("synchronized_standby_slots was not set: {error}");
        cycle.add_reason(Rule::SynchronizedSlots, why);
    }
    cycle.observe_again().await;
}

/// Turns synchronous mode off. First `/sync` is deleted, from which moment every member may be
/// elected; only then commits stop waiting.
pub(super) async fn disable_synchronous_mode(cycle: &mut Cycle<'_>) -> Option<Millis> {
    let again = Some(cycle.now().plus(1_000));
    if is_configured(&cycle.view) {
        return None;
    }
    if let Some(stored) = cycle.view.sync.clone()
        && stored.value.leader.is_some()
    {
        // A revocation that is still on its way would start an election in which no standby detaches.
        if cycle.pg.is_primary
            && let Err(error) = cycle.lease.rewrite(cycle.ports, cycle.dcs_deadline()).await
        {
            let why = format!("/sync stays until the leader lock is written: {error}");
            cycle.add_reason(Rule::LockNotRewritten, why);
            return again;
        }
        let by = cycle.begin_write();
        if let Err(error) = cycle.ports.dcs.delete_sync(Expect::Version(stored.version), by).await {
            cycle.add_reason(Rule::SyncModeOff, format!("/sync was not deleted: {error}"));
            return again;
        }
        cycle.add_reason(Rule::SyncModeOff, "synchronous mode is off: /sync is deleted");
        cycle.set_sync_record(None);
        cycle.loop_state.sync.is_user_value_restored = false;
    }
    if cycle.loop_state.sync.is_user_value_restored {
        return None;
    }
    let by = cycle.deadline(NAMES_LIMIT_MS);
    match cycle.ports.postgres.set_sync_names(None, by).await {
        Ok(()) => {
            cycle.loop_state.sync =
                SyncTracking { is_user_value_restored: true, ..SyncTracking::default() };
            None
        }
        Err(error) => {
            cycle.add_reason(Rule::SyncModeOff, format!("synchronous_standby_names: {error}"));
            again
        }
    }
}

/// The names for a new cluster: none, or in strict mode, where no commit may go unconfirmed, a name that no server
/// bears.
pub fn initial_names(settings: &HaSettings) -> Option<&'static str> {
    match (is_requested(settings), settings.synchronous.strict) {
        (false, _) => None,
        (true, false) => Some(""),
        (true, true) => Some(PLACEHOLDER),
    }
}
